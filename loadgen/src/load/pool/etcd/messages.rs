//! Encodes the messages that the pool's etcd client sends, and parses those of its watch stream.

use std::ops::Range;

use quorate_codecs::etcd::{
    self, DeleteRangeRequest, EventType, KeyValue, LeaseGrantRequest, LeaseId, PutRequest,
    RangeRequest, RequestOp, TxnRequest, WatchCancelRequest, WatchCreateRequest, WatchRequest,
    WatchResponse,
};

use crate::drivers::etcd::txn::{self, ExpectedRevision};
use crate::drivers::protobuf::{
    Value, bytes_field, fields, number_in, put_bytes, put_field, put_message, put_number,
    put_number_always,
};
use crate::load::pool::protocol::{Event, MultiOp, prefix_range};

fn message(write_fields: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut out = Vec::new();
    write_fields(&mut out);
    out
}

/// Without `lease`, the server chooses the id.
pub fn grant(ttl_s: u64, lease: Option<u64>) -> Vec<u8> {
    message(|out| {
        put_number_always(out, LeaseGrantRequest::TTL, ttl_s);
        if let Some(lease) = lease {
            put_number_always(out, LeaseGrantRequest::ID, lease);
        }
    })
}

/// The request of a renewal or a revocation.
pub fn lease_id(lease: u64) -> Vec<u8> {
    message(|out| put_number_always(out, LeaseId::ID, lease))
}

pub fn put(key: &str, value: &[u8], lease: u64) -> Vec<u8> {
    message(|out| {
        put_field(out, PutRequest::KEY, key.as_bytes());
        put_field(out, PutRequest::VALUE, value);
        put_number(out, PutRequest::LEASE, lease);
    })
}

pub fn delete(key: &str) -> Vec<u8> {
    message(|out| put_field(out, DeleteRangeRequest::KEY, key.as_bytes()))
}

/// Apart from the key, fields that are zero or empty are omitted.
pub fn range(key: &[u8], end: &[u8], limit: u32, revision: u64, is_stale: bool) -> Vec<u8> {
    message(|out| {
        put_field(out, RangeRequest::KEY, key);
        put_bytes(out, RangeRequest::RANGE_END, end);
        put_number(out, RangeRequest::LIMIT, limit.into());
        put_number(out, RangeRequest::REVISION, revision);
        put_number(out, RangeRequest::SERIALIZABLE, is_stale.into());
    })
}

pub fn list(prefix: &str, limit: u32, is_stale: bool) -> Vec<u8> {
    let keys = prefix_range(prefix);
    range(&keys.start, &keys.end, limit, 0, is_stale)
}

fn put_op(key: &str, value: &[u8], lease: u64) -> Vec<u8> {
    txn::encode_op(RequestOp::PUT, &put(key, value, lease))
}

fn range_op(key: &str, end: &[u8], limit: u32) -> Vec<u8> {
    txn::encode_op(RequestOp::RANGE, &range(key.as_bytes(), end, limit, 0, false))
}

fn unconditional_txn(ops: impl Iterator<Item = Vec<u8>>) -> Vec<u8> {
    message(|out| ops.for_each(|op| put_field(out, TxnRequest::SUCCESS, &op)))
}

pub fn multi(ops: &[MultiOp<'_>], value: &[u8]) -> Vec<u8> {
    unconditional_txn(ops.iter().map(|op| match *op {
        MultiOp::Get(key) => range_op(key, &[], 0),
        MultiOp::Page(key, limit) => range_op(key, &[0], limit),
        MultiOp::Create(key) | MultiOp::Put(key) => put_op(key, value, 0),
    }))
}

/// A transaction that puts one key below `prefix` for each of `numbers`.
pub fn put_numbered(prefix: &str, numbers: Range<u64>, value: &[u8], lease: u64) -> Vec<u8> {
    unconditional_txn(numbers.map(|number| put_op(&format!("{prefix}/{number:010}"), value, lease)))
}

/// A transaction that puts the key if it has the `expected` revision.
pub fn put_if(key: &str, value: &[u8], lease: u64, expected: ExpectedRevision) -> Vec<u8> {
    message(|out| txn::encode_cas(out, key.as_bytes(), expected, &put_op(key, value, lease), &[]))
}

/// A transaction that changes the key if it is at `revision`, and otherwise reads it. Without a
/// value, the change is a deletion.
pub fn compare_and_swap(key: &str, value: Option<&[u8]>, revision: u64) -> Vec<u8> {
    let on_success = match value {
        Some(value) => put_op(key, value, 0),
        None => txn::encode_op(RequestOp::DELETE_RANGE, &delete(key)),
    };
    let on_failure = range_op(key, &[], 0);

    let expected = ExpectedRevision::Modified(revision);
    message(|out| txn::encode_cas(out, key.as_bytes(), expected, &on_success, &on_failure))
}

/// A transaction that puts the key if all keys below `prefix` have a version above 0.
pub fn check_all_and_put(prefix: &str, key: &str, value: &[u8]) -> Vec<u8> {
    let keys = prefix_range(prefix);
    let compare = message(|out| {
        put_number(out, etcd::Compare::RESULT, etcd::CompareResult::Greater as u64);
        put_field(out, etcd::Compare::KEY, &keys.start);
        put_number_always(out, etcd::Compare::VERSION, 0);
        put_field(out, etcd::Compare::RANGE_END, &keys.end);
    });

    message(|out| {
        put_field(out, TxnRequest::COMPARE, &compare);
        put_field(out, TxnRequest::SUCCESS, &put_op(key, value, 0));
    })
}

pub fn watch_key(key: &str) -> Vec<u8> {
    let request = message(|out| put_field(out, WatchCreateRequest::KEY, key.as_bytes()));
    message(|out| put_field(out, WatchRequest::CREATE, &request))
}

pub fn watch_prefix(prefix: &str, start_revision: Option<u64>) -> Vec<u8> {
    let keys = prefix_range(prefix);
    let request = message(|out| {
        put_field(out, WatchCreateRequest::KEY, &keys.start);
        put_field(out, WatchCreateRequest::RANGE_END, &keys.end);
        if let Some(revision) = start_revision {
            put_number_always(out, WatchCreateRequest::START_REVISION, revision);
        }
    });
    message(|out| put_field(out, WatchRequest::CREATE, &request))
}

pub fn cancel_watch(watch_id: u64) -> Vec<u8> {
    let write_id =
        |out: &mut Vec<u8>| put_number_always(out, WatchCancelRequest::WATCH_ID, watch_id);
    message(|out| put_message(out, WatchRequest::CANCEL, write_id))
}

/// A watch response without the contents of its events.
#[derive(Default)]
pub struct WatchSummary {
    pub watch_id: u64,
    pub is_created: bool,
    pub is_cancelled: bool,
    pub event_count: usize,
}

impl WatchSummary {
    pub fn parse(response: &[u8]) -> WatchSummary {
        let mut summary = WatchSummary::default();
        for field in fields(response) {
            match field {
                (WatchResponse::WATCH_ID, value) => summary.watch_id = value.number(),
                (WatchResponse::CREATED, Value::Varint(1)) => summary.is_created = true,
                (WatchResponse::CANCELED, Value::Varint(1)) => summary.is_cancelled = true,
                (WatchResponse::EVENTS, Value::Bytes(_)) => summary.event_count += 1,
                _ => {}
            }
        }
        summary
    }
}

/// Converts an event of a watch response to `Event::KeyChanged`.
pub fn parse_event(event: &[u8]) -> Event {
    let record = bytes_field(event, etcd::Event::KV);
    let key = bytes_field(record, KeyValue::KEY);
    let digits = key.rsplit(|byte| !byte.is_ascii_digit()).next().unwrap_or_default();
    let push_digit =
        |number: u64, digit: &u8| number.wrapping_mul(10).wrapping_add(u64::from(digit - b'0'));

    Event::KeyChanged {
        key_number: digits.iter().fold(0, push_digit),
        revision: number_in(record, KeyValue::MOD_REVISION),
        is_deleted: number_in(event, etcd::Event::TYPE) == EventType::Delete as u64,
    }
}
