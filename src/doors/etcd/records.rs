//! Records of the `kv` realm as etcd's messages have them, and what stands in front of every response.

use quorate_base::ClusterId;
use quorate_door::Standing;
use quorate_realms::kv::ops::Record;
use quorate_wire::protobuf::{bytes_len, number_len, put_bytes, put_message, put_number, put_varint};

/// Who answers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Header {
    pub cluster: u64,
    pub member: u64,
    pub term: u64,
}

impl Header {
    pub fn of(standing: &Standing) -> Header {
        let cluster = cluster_id(standing.cluster);
        Header { cluster, member: member_id(cluster, standing.me.0), term: standing.epoch.0 }
    }

    /// `revision`: the state's, when it answered.
    pub fn put(&self, out: &mut Vec<u8>, revision: u64) {
        put_message(out, 1, |out| {
            put_number(out, 1, self.cluster);
            put_number(out, 2, self.member);
            put_number(out, 3, revision);
            put_number(out, 4, self.term);
        });
    }
}

/// A header within a transaction's responses.
pub fn put_revision(out: &mut Vec<u8>, revision: u64) {
    put_message(out, 1, |out| put_number(out, 3, revision));
}

/// A cluster's name among etcd's clients, never 0.
pub fn cluster_id(cluster: ClusterId) -> u64 {
    (cluster.0 as u64).max(1)
}

/// A member's name among etcd's clients: never 0, the same for as long as the cluster lives.
pub fn member_id(cluster: u64, node: u8) -> u64 {
    let mixed = (cluster ^ u64::from(node)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (mixed ^ mixed >> 32).max(1)
}

/// A lease's id, also the one that is 0.
pub fn put_lease(out: &mut Vec<u8>, lease: u64) {
    if lease != 0 {
        out.push(2 << 3);
        put_varint(out, lease);
    }
}

/// `mvccpb.KeyValue`, as field `number`.
pub fn put_record(out: &mut Vec<u8>, number: u8, record: &Record<'_>) {
    let Record { key, value, modified, create, version, lease, .. } = *record;
    let numbers = number_len(create) + number_len(modified) + number_len(version) + number_len(lease);
    out.push(number << 3 | 2);
    put_varint(out, (bytes_len(key) + bytes_len(value) + numbers) as u64);
    put_bytes(out, 1, key);
    put_number(out, 2, create);
    put_number(out, 3, modified);
    put_number(out, 4, version);
    put_bytes(out, 5, value);
    put_number(out, 6, lease);
}

/// The fields of `mvccpb.Event`. Returns their length without what was there before, which comes last.
pub fn put_event(out: &mut Vec<u8>, event: &Record<'_>, before: Option<&Record<'_>>) -> usize {
    let start = out.len();
    if event.is_deletion() {
        put_number(out, 1, 1);
        put_record(out, 2, &Record { create: 0, lease: 0, value: &[], ..*event });
    } else {
        put_record(out, 2, event);
    }
    let length = out.len() - start;
    if let Some(before) = before {
        put_record(out, 3, before);
    }
    length
}

#[cfg(test)]
mod tests {
    use quorate_wire::protobuf::{Value, fields};

    use super::*;

    #[test]
    fn a_records_length_is_told_in_front_of_it() {
        for (value, lease) in [(&b""[..], 0), (b"v", 1), (&[7; 200], u64::MAX)] {
            let record =
                Record { key: b"key", value, modified: 300, create: 1, version: 128, lease, flags: 0 };
            let mut out = Vec::new();
            put_record(&mut out, 2, &record);
            let mut all = fields(&out);
            let Some((2, Value::Bytes(body))) = all.next() else { panic!("no message") };
            assert!(all.next().is_none() && all.is_sound(), "its length is that of its fields");
            let found: Vec<_> = fields(body).collect();
            assert_eq!(found[0], (1, Value::Bytes(b"key")));
            assert_eq!(found[2], (3, Value::Number(300)));
        }
    }

    #[test]
    fn members_have_names_of_their_own() {
        let mut all: Vec<u64> = (1..=255).map(|node| member_id(77, node)).collect();
        all.sort_unstable();
        all.dedup();
        assert_eq!(all.len(), 255);
    }
}
