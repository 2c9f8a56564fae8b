//! Encodes response headers, key-value records and events.

use quorate_base::ClusterId;
use quorate_door::ClusterView;
use quorate_realms::kv::ops::Record;
use quorate_wire::protobuf::{bytes_len, number_len, put_bytes, put_message, put_number, put_varint};

/// The fields of a `ResponseHeader` that identify the responding member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Header {
    pub cluster: u64,
    pub member: u64,
    pub term: u64,
}

impl Header {
    pub fn new(cluster_view: &ClusterView) -> Header {
        let cluster = cluster_id(cluster_view.cluster);
        Header { cluster, member: member_id(cluster, cluster_view.node_id.0), term: cluster_view.epoch.0 }
    }

    /// Appends the header. `revision` is the store's revision at the time of the reply.
    pub fn put(&self, out: &mut Vec<u8>, revision: u64) {
        put_message(out, 1, |out| {
            put_number(out, 1, self.cluster);
            put_number(out, 2, self.member);
            put_number(out, 3, revision);
            put_number(out, 4, self.term);
        });
    }
}

/// Appends the header of a response inside a transaction, which holds only the revision.
pub fn put_revision(out: &mut Vec<u8>, revision: u64) {
    put_message(out, 1, |out| put_number(out, 3, revision));
}

/// The cluster id that etcd clients see. It is never 0.
pub fn cluster_id(cluster: ClusterId) -> u64 {
    (cluster.0 as u64).max(1)
}

/// The member id that etcd clients see. It is never 0 and is stable for the life of the cluster.
pub fn member_id(cluster: u64, node: u8) -> u64 {
    let mixed = (cluster ^ u64::from(node)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (mixed ^ mixed >> 32).max(1)
}

/// Appends a lease id as field 2, unless it is 0.
pub fn put_lease(out: &mut Vec<u8>, lease: u64) {
    if lease != 0 {
        out.push(2 << 3);
        put_varint(out, lease);
    }
}

/// Appends an `mvccpb.KeyValue` as field `field`.
pub fn put_record(out: &mut Vec<u8>, field: u8, record: &Record<'_>) {
    let Record { key, value, mod_revision, create_revision, version, lease, .. } = *record;
    let numbers_len = number_len(create_revision) + number_len(mod_revision) + number_len(version) + number_len(lease);
    out.push(field << 3 | 2);
    put_varint(out, (bytes_len(key) + bytes_len(value) + numbers_len) as u64);
    put_bytes(out, 1, key);
    put_number(out, 2, create_revision);
    put_number(out, 3, mod_revision);
    put_number(out, 4, version);
    put_bytes(out, 5, value);
    put_number(out, 6, lease);
}

/// Appends the fields of an `mvccpb.Event`. Returns their length without `prev_kv`, which comes last.
pub fn put_event(out: &mut Vec<u8>, event: &Record<'_>, previous: Option<&Record<'_>>) -> usize {
    let start = out.len();
    if event.is_deletion() {
        put_number(out, 1, 1);
        put_record(out, 2, &Record { create_revision: 0, lease: 0, value: &[], ..*event });
    } else {
        put_record(out, 2, event);
    }
    let length = out.len() - start;
    if let Some(previous) = previous {
        put_record(out, 3, previous);
    }
    length
}

#[cfg(test)]
mod tests {
    use quorate_wire::protobuf::{Value, fields};

    use super::*;

    #[test]
    fn a_record_is_prefixed_with_its_length() {
        for (value, lease) in [(&b""[..], 0), (b"v", 1), (&[7; 200], u64::MAX)] {
            let record =
                Record { key: b"key", value, mod_revision: 300, create_revision: 1, version: 128, lease, flags: 0 };
            let mut out = Vec::new();
            put_record(&mut out, 2, &record);
            let mut reader = fields(&out);
            let Some((2, Value::Bytes(body))) = reader.next() else { panic!("no message") };
            assert!(reader.next().is_none() && reader.is_valid(), "its length is that of its fields");
            let decoded: Vec<_> = fields(body).collect();
            assert_eq!(decoded[0], (1, Value::Bytes(b"key")));
            assert_eq!(decoded[2], (3, Value::Varint(300)));
        }
    }

    #[test]
    fn member_ids_are_unique() {
        let mut ids: Vec<u64> = (1..=255).map(|node| member_id(77, node)).collect();
        ids.sort_unstable();
        ids.dedup();
        assert_eq!(ids.len(), 255);
    }
}
