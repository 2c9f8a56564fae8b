//! The bucket `key`: all changes of keys that are not compacted.

use quorate_wire::protobuf::{bytes_len, fields, number_len, put_bytes, put_number};

use super::sound;

/// Identifies a change: all changes of a transaction have the same `main`, and count `sub` from 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Revision {
    pub main: u64,
    pub sub: u64,
}

/// Bytes of a revision: main u64 | '_' | sub u64, big-endian.
const REVISION: usize = 17;
const TOMBSTONE: u8 = b't';

impl Revision {
    pub fn decode(bytes: &[u8]) -> Result<Revision, String> {
        let parts = || {
            let (main, rest) = bytes.split_first_chunk::<8>()?;
            let sub = rest.strip_prefix(b"_")?.try_into().ok()?;
            Some(Revision { main: u64::from_be_bytes(*main), sub: u64::from_be_bytes(sub) })
        };
        let is_number = |number| i64::try_from(number).is_ok();
        let found = parts().filter(|revision| is_number(revision.main) && is_number(revision.sub));
        found.ok_or_else(|| "it is not a revision".to_owned())
    }

    pub fn encode(self) -> [u8; REVISION] {
        let mut bytes = [b'_'; REVISION];
        bytes[..8].copy_from_slice(&self.main.to_be_bytes());
        bytes[9..].copy_from_slice(&self.sub.to_be_bytes());
        bytes
    }
}

/// A key was put or deleted. A change without a key only raises the revision; `etcdutl snapshot restore` writes one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Change<'a> {
    pub revision: Revision,
    /// The key was deleted: the fields below `key` are empty.
    pub is_deletion: bool,
    pub key: &'a [u8],
    pub create_revision: u64,
    /// The same as `revision.main`, except in changes without a key.
    pub mod_revision: u64,
    pub version: u64,
    pub value: &'a [u8],
    /// 0: none.
    pub lease: u64,
}

impl<'a> Change<'a> {
    pub fn decode(key: &'a [u8], value: &'a [u8]) -> Result<Change<'a>, String> {
        let (revision, is_deletion) = match key.split_last() {
            Some((&TOMBSTONE, revision)) if revision.len() == REVISION => (revision, true),
            _ => (key, false),
        };
        let revision = Revision::decode(revision)?;
        let mut change = Change { revision, is_deletion, ..Change::default() };
        let mut all = fields(value);
        for (field, value) in all.by_ref() {
            match field {
                1 => change.key = value.bytes(),
                2 => change.create_revision = value.number(),
                3 => change.mod_revision = value.number(),
                4 => change.version = value.number(),
                5 => change.value = value.bytes(),
                6 => change.lease = value.number(),
                _ => {}
            }
        }
        sound(&all, "KeyValue").map(|()| change)
    }

    pub fn put_key(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.revision.encode());
        if self.is_deletion {
            out.push(TOMBSTONE);
        }
    }

    /// Appends `mvccpb.KeyValue`.
    pub fn put_value(&self, out: &mut Vec<u8>) {
        put_bytes(out, 1, self.key);
        put_number(out, 2, self.create_revision);
        put_number(out, 3, self.mod_revision);
        put_number(out, 4, self.version);
        put_bytes(out, 5, self.value);
        put_number(out, 6, self.lease);
    }

    /// Bytes that `put_value` appends.
    pub fn value_len(&self) -> usize {
        let numbers = [self.create_revision, self.mod_revision, self.version, self.lease];
        bytes_len(self.key) + bytes_len(self.value) + numbers.into_iter().map(number_len).sum::<usize>()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_round_trips() {
        let revision = Revision { main: 300, sub: 2 };
        let put = Change {
            revision,
            is_deletion: false,
            key: b"k",
            create_revision: 7,
            mod_revision: 300,
            version: 200,
            value: &[7; 300],
            lease: u64::MAX >> 1,
        };
        let deletion = Change { revision, is_deletion: true, key: b"k", ..Change::default() };
        for change in [put, deletion, Change { revision, ..Change::default() }] {
            let (mut key, mut value) = (Vec::new(), Vec::new());
            change.put_key(&mut key);
            change.put_value(&mut value);
            assert_eq!(Change::decode(&key, &value), Ok(change));
            assert_eq!(value.len(), change.value_len());
        }
    }

    #[test]
    fn a_malformed_change_is_an_error() {
        let good = Revision { main: 1, sub: 0 }.encode();
        assert!(Change::decode(&good, b"").is_ok());
        assert_eq!(Change::decode(&good, b"\x0a\x05k"), Err("its value is not a valid KeyValue".to_owned()));
        let negative = Revision { main: 1 << 63, sub: 0 }.encode();
        let marked = [&good[..], b"x"].concat();
        let twice = [&good[..], b"tt"].concat();
        let split = [&good[..8], b"-", &good[9..]].concat();
        for key in [&good[..16], &negative, &marked, &twice, &split, b"", b"t"] {
            assert_eq!(Change::decode(key, b""), Err("it is not a revision".to_owned()), "{key:?}");
        }
    }
}
