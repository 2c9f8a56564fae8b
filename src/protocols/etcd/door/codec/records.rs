//! Encodes response headers, key-value records and events.

use quorate_api::door::ClusterView;
use quorate_codecs::etcd::{EmptyResponse, Event, EventType, KeyValue, ResponseHeader};
use quorate_codecs::protobuf::{
    bytes_len, number_len, put_bytes, put_message, put_number, put_prefix,
};
use quorate_kv::ops::Record;

/// The fields of a `ResponseHeader` that identify the responding member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Header {
    pub cluster: u64,
    pub member: u64,
    pub term: u64,
}

impl Header {
    pub fn new(cluster_view: &ClusterView) -> Header {
        // etcd clients must never see the id 0.
        let cluster = (cluster_view.cluster.0 as u64).max(1);
        Header {
            cluster,
            member: member_id(cluster, cluster_view.node_id.0),
            term: cluster_view.epoch.0,
        }
    }

    /// Builds the `header` field of a response that prost encodes. `revision` is the store's
    /// revision.
    pub fn to_message(self, revision: u64) -> Option<ResponseHeader> {
        Some(ResponseHeader {
            cluster_id: self.cluster,
            member_id: self.member,
            revision,
            raft_term: self.term,
        })
    }

    /// Appends the header. `revision` is the store's revision at the time of the reply.
    pub fn put(&self, out: &mut Vec<u8>, revision: u64) {
        put_message(out, EmptyResponse::HEADER, |out| {
            put_number(out, ResponseHeader::CLUSTER_ID, self.cluster);
            put_number(out, ResponseHeader::MEMBER_ID, self.member);
            put_number(out, ResponseHeader::REVISION, revision);
            put_number(out, ResponseHeader::RAFT_TERM, self.term);
        });
    }
}

/// Appends the header of the response to one operation of a transaction. Such a header holds only
/// the revision.
pub fn put_revision(out: &mut Vec<u8>, revision: u64) {
    put_message(out, EmptyResponse::HEADER, |out| {
        put_number(out, ResponseHeader::REVISION, revision)
    });
}

/// The member id that etcd clients see. It is never 0 and is stable for the lifetime of the
/// cluster.
pub fn member_id(cluster: u64, node: u8) -> u64 {
    let hash = (cluster ^ u64::from(node)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (hash ^ hash >> 32).max(1)
}

/// Appends an `mvccpb.KeyValue` as field `field`.
pub fn put_record(out: &mut Vec<u8>, field: u64, record: &Record<'_>) {
    let Record { key, value, mod_revision, create_revision, version, lease, .. } = *record;
    let number_fields_len = number_len(create_revision)
        + number_len(mod_revision)
        + number_len(version)
        + number_len(lease);
    put_prefix(out, field, bytes_len(key) + bytes_len(value) + number_fields_len);
    put_bytes(out, KeyValue::KEY, key);
    put_number(out, KeyValue::CREATE_REVISION, create_revision);
    put_number(out, KeyValue::MOD_REVISION, mod_revision);
    put_number(out, KeyValue::VERSION, version);
    put_bytes(out, KeyValue::VALUE, value);
    put_number(out, KeyValue::LEASE, lease);
}

/// Appends the fields of an `mvccpb.Event`. Returns the number of bytes that precede `prev_kv`,
/// which is the last field.
pub fn put_event(out: &mut Vec<u8>, event: &Record<'_>, prev_kv: Option<&Record<'_>>) -> usize {
    let start = out.len();
    if event.is_deletion() {
        put_number(out, Event::TYPE, EventType::Delete as u64);
        put_record(out, Event::KV, &Record { create_revision: 0, lease: 0, value: &[], ..*event });
    } else {
        put_record(out, Event::KV, event);
    }
    let length = out.len() - start;
    if let Some(prev_kv) = prev_kv {
        put_record(out, Event::PREV_KV, prev_kv);
    }
    length
}

#[cfg(test)]
mod tests {
    use quorate_codecs::protobuf::Message;

    use super::*;

    #[test]
    fn a_record_has_the_same_bytes_as_with_prost() {
        for (value, lease) in [(&b""[..], 0), (b"v", 1), (&[7; 200], u64::MAX)] {
            let record = Record {
                key: b"key",
                value,
                mod_revision: 300,
                create_revision: 1,
                version: 128,
                lease,
                flags: 0,
            };
            let mut out = Vec::new();
            put_record(&mut out, Event::KV, &record);
            let kv = KeyValue {
                key: "key".into(),
                value: value.into(),
                mod_revision: 300,
                create_revision: 1,
                version: 128,
                lease,
            };
            assert_eq!(out, Event { kv: Some(kv), ..Event::default() }.encode_to_vec());
        }
    }

    #[test]
    fn member_ids_are_unique() {
        let ids: std::collections::BTreeSet<u64> =
            (1..=255).map(|node| member_id(77, node)).collect();
        assert_eq!(ids.len(), 255);
    }
}
