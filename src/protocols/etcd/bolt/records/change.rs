//! The bucket `key`, which holds all changes of keys that compaction has not removed.

use quorate_codecs::etcd::KeyValue;
use quorate_codecs::protobuf::{bytes_len, fields, number_len, put_bytes, put_number};

use crate::bolt::InvalidRecord;

/// Identifies a change. `main` is the revision that all changes of one transaction share, and `sub`
/// numbers these changes from 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Revision {
    pub main: u64,
    pub sub: u64,
}

/// The size of an encoded revision: main u64 | '_' | sub u64, big-endian.
const REVISION_BYTES: usize = 17;
const TOMBSTONE: u8 = b't';

impl Revision {
    pub fn decode(bytes: &[u8]) -> Result<Revision, InvalidRecord> {
        let parse = || {
            let (main, rest) = bytes.split_first_chunk::<8>()?;
            let sub = rest.strip_prefix(b"_")?.try_into().ok()?;
            Some(Revision { main: u64::from_be_bytes(*main), sub: u64::from_be_bytes(sub) })
        };
        let fits_i64 = |number| i64::try_from(number).is_ok();
        let revision = parse().filter(|revision| fits_i64(revision.main) && fits_i64(revision.sub));
        revision.ok_or(InvalidRecord::Malformed("revision"))
    }

    pub fn encode(self) -> [u8; REVISION_BYTES] {
        let mut bytes = [b'_'; REVISION_BYTES];
        bytes[..8].copy_from_slice(&self.main.to_be_bytes());
        bytes[9..].copy_from_slice(&self.sub.to_be_bytes());
        bytes
    }
}

/// A put or deletion of one key. `etcdutl snapshot restore` can also write a change with an empty
/// key, which only raises the revision.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Change<'a> {
    pub revision: Revision,
    /// Whether the change is a tombstone. If so, the fields after `key` are empty.
    pub is_deletion: bool,
    pub key: &'a [u8],
    pub create_revision: u64,
    /// The same as `revision.main`, except in changes without a key.
    pub mod_revision: u64,
    pub version: u64,
    pub value: &'a [u8],
    /// The lease id, or 0 if the key has no lease.
    pub lease: u64,
}

impl<'a> Change<'a> {
    pub fn decode(key: &'a [u8], value: &'a [u8]) -> Result<Change<'a>, InvalidRecord> {
        let (revision, is_deletion) = match key.split_last() {
            Some((&TOMBSTONE, revision)) if revision.len() == REVISION_BYTES => (revision, true),
            _ => (key, false),
        };
        let revision = Revision::decode(revision)?;
        let mut change = Change { revision, is_deletion, ..Change::default() };
        let mut reader = fields(value);
        for (field, value) in reader.by_ref() {
            match field {
                KeyValue::KEY => change.key = value.bytes(),
                KeyValue::CREATE_REVISION => change.create_revision = value.number(),
                KeyValue::MOD_REVISION => change.mod_revision = value.number(),
                KeyValue::VERSION => change.version = value.number(),
                KeyValue::VALUE => change.value = value.bytes(),
                KeyValue::LEASE => change.lease = value.number(),
                _ => {}
            }
        }
        if reader.is_valid() { Ok(change) } else { Err(InvalidRecord::Malformed("KeyValue")) }
    }

    pub fn put_key(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.revision.encode());
        if self.is_deletion {
            out.push(TOMBSTONE);
        }
    }

    /// Appends the change, encoded as `mvccpb.KeyValue`.
    pub fn put_value(&self, out: &mut Vec<u8>) {
        put_bytes(out, KeyValue::KEY, self.key);
        put_number(out, KeyValue::CREATE_REVISION, self.create_revision);
        put_number(out, KeyValue::MOD_REVISION, self.mod_revision);
        put_number(out, KeyValue::VERSION, self.version);
        put_bytes(out, KeyValue::VALUE, self.value);
        put_number(out, KeyValue::LEASE, self.lease);
    }

    /// The number of bytes that `put_value` appends.
    pub fn value_len(&self) -> usize {
        let integer_fields = [self.create_revision, self.mod_revision, self.version, self.lease];
        bytes_len(self.key)
            + bytes_len(self.value)
            + integer_fields.into_iter().map(number_len).sum::<usize>()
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
            let (key, value) = crate::bolt::tests::to_pair(&change);
            assert_eq!(Change::decode(&key, &value).unwrap(), change);
        }
    }

    #[test]
    fn a_malformed_change_is_an_error() {
        let valid_key = Revision { main: 1, sub: 0 }.encode();
        assert!(Change::decode(&valid_key, b"").is_ok());
        assert!(matches!(
            Change::decode(&valid_key, b"\x0a\x05k"),
            Err(InvalidRecord::Malformed("KeyValue"))
        ));
        let negative_key = Revision { main: 1 << 63, sub: 0 }.encode();
        let bad_marker = [&valid_key[..], b"x"].concat();
        let double_marker = [&valid_key[..], b"tt"].concat();
        let bad_separator = [&valid_key[..8], b"-", &valid_key[9..]].concat();
        for key in [
            &valid_key[..16],
            &negative_key,
            &bad_marker,
            &double_marker,
            &bad_separator,
            b"",
            b"t",
        ] {
            assert!(
                matches!(Change::decode(key, b""), Err(InvalidRecord::Malformed("revision"))),
                "{key:?}"
            );
        }
    }
}
