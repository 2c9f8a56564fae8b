//! Translates the realm's operations into etcd's requests, and etcd's responses into the realm's replies.

use quorate_etcd::Rejection;
use quorate_realms::kv::ops::{
    Compare, CompareOp, Delete, Op, Put, Range, Record, Step, Target, Txn, flag, reply_flag,
};
use quorate_realms::reply::{self, Status};
use quorate_wire::protobuf::{
    bytes_field, fields, number_in, put_bytes, put_field, put_message, put_number, put_number_always,
};

use crate::source::{COMPACT, GRANT, REVOKE, TXN, header_revision};

/// The field numbers of `RequestOp` and `ResponseOp`.
mod op_field {
    pub const RANGE: u8 = 1;
    pub const PUT: u8 = 2;
    pub const DELETE: u8 = 3;
    pub const TXN: u8 = 4;
}

/// Encodes an operation as an etcd request. Returns the gRPC path and the message.
pub fn encode_request(op: &Op) -> (&'static str, Vec<u8>) {
    let mut message = Vec::new();
    let out = &mut message;
    let path = match op {
        Op::Put(put) => {
            encode_put(out, put);
            "/etcdserverpb.KV/Put"
        }
        Op::Delete(delete) => {
            encode_delete(out, delete);
            "/etcdserverpb.KV/DeleteRange"
        }
        Op::Txn(txn) => {
            encode_txn(out, txn, 0);
            TXN
        }
        Op::Grant(grant) => {
            put_number(out, 1, grant.ttl_s);
            put_number(out, 2, grant.lease);
            GRANT
        }
        Op::Revoke { lease } => {
            put_number(out, 1, *lease);
            REVOKE
        }
        Op::Compact { revision } => {
            put_number(out, 1, *revision);
            COMPACT
        }
    };
    (path, message)
}

fn put_flags(out: &mut Vec<u8>, flags: u16, fields: &[(u8, u16)]) {
    fields.iter().for_each(|&(number, flag)| put_number(out, number, u64::from(flags & flag != 0)));
}

fn encode_put(out: &mut Vec<u8>, put: &Put) {
    put_bytes(out, 1, &put.key);
    put_bytes(out, 2, &put.value);
    put_number(out, 3, put.lease);
    put_flags(out, put.flags, &[(4, flag::PREV_KV), (5, flag::KEEP_VALUE), (6, flag::KEEP_LEASE)]);
}

fn encode_delete(out: &mut Vec<u8>, delete: &Delete) {
    put_bytes(out, 1, &delete.key);
    put_bytes(out, 2, &delete.end);
    put_flags(out, delete.flags, &[(3, flag::PREV_KV)]);
}

/// Encodes a `RangeRequest`. Sets no sort target, because the door always requests key order and sorts the records itself.
fn encode_range(out: &mut Vec<u8>, range: &Range) {
    put_bytes(out, 1, &range.key);
    put_bytes(out, 2, &range.end);
    put_number(out, 3, range.limit.into());
    put_number(out, 4, range.revision);
    put_number(out, 5, if range.flags & flag::DESCEND != 0 { 2 } else { 0 });
    put_flags(out, range.flags, &[(8, flag::KEYS_ONLY), (9, flag::COUNT_ONLY)]);
    for (number, bound) in (10..).zip([range.min_mod, range.max_mod, range.min_create, range.max_create]) {
        put_number(out, number, bound.min(i64::MAX as u64));
    }
}

fn encode_compare(out: &mut Vec<u8>, compare: &Compare) {
    let result = match compare.op {
        CompareOp::Equal => 0,
        CompareOp::Greater => 1,
        CompareOp::Less => 2,
        CompareOp::NotEqual => 3,
    };
    let (target, number) = match compare.target {
        Target::Version(number) => (0, number),
        Target::Create(number) => (1, number),
        Target::Mod(number) => (2, number),
        Target::Value(_) => (3, 0),
        Target::Lease(number) => (4, number),
    };
    put_number(out, 1, result);
    put_number(out, 2, target.into());
    put_bytes(out, 3, &compare.key);
    match &compare.target {
        Target::Value(value) => put_field(out, 4 + target, value),
        _ => put_number_always(out, 4 + target, number),
    }
    put_bytes(out, 64, &compare.end);
}

fn encode_txn(out: &mut Vec<u8>, txn: &Txn, node: usize) {
    let node = &txn.nodes[node];
    node.compares.iter().for_each(|compare| put_message(out, 1, |out| encode_compare(out, compare)));
    for (branch, steps) in [(2, &node.then), (3, &node.otherwise)] {
        for step in steps {
            put_message(out, branch, |out| match step {
                Step::Range(range) => put_message(out, op_field::RANGE, |out| encode_range(out, range)),
                Step::Put(put) => put_message(out, op_field::PUT, |out| encode_put(out, put)),
                Step::Delete(delete) => put_message(out, op_field::DELETE, |out| encode_delete(out, delete)),
                Step::Node(next) => put_message(out, op_field::TXN, |out| encode_txn(out, txn, *next as usize)),
            });
        }
    }
}

/// The values of a repeated field.
pub fn repeated_field(message: &[u8], number: u64) -> impl Iterator<Item = &[u8]> {
    fields(message).filter(move |(field, _)| *field == number).map(|(_, value)| value.bytes())
}

/// Parses an `mvccpb.KeyValue`.
pub fn decode_record(message: &[u8]) -> Record<'_> {
    let mut record = Record::from_key(&[]);
    for (number, value) in fields(message) {
        match number {
            1 => record.key = value.bytes(),
            2 => record.create_revision = value.number(),
            3 => record.mod_revision = value.number(),
            4 => record.version = value.number(),
            5 => record.value = value.bytes(),
            6 => record.lease = value.number(),
            _ => {}
        }
    }
    record
}

pub fn put_u64s(out: &mut Vec<u8>, values: impl IntoIterator<Item = u64>) {
    out.extend(values.into_iter().flat_map(u64::to_le_bytes));
}

/// Builds a reply without flags.
pub fn build_reply(status: Status, revision: u64, body: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut out = Vec::new();
    reply::begin(&mut out);
    body(&mut out);
    reply::finish(&mut out, 0, status, 0, revision);
    out
}

/// Converts etcd's response to `encode_request(op)` into the realm's reply.
pub fn translate_response(op: &Op, response: &[u8]) -> Vec<u8> {
    let op_field = match op {
        Op::Put(_) => op_field::PUT,
        Op::Delete(_) => op_field::DELETE,
        Op::Txn(_) => op_field::TXN,
        Op::Grant(_) => {
            let granted = [2, 3].map(|field| number_in(response, field));
            return build_reply(Status::Ok, header_revision(response), |out| put_u64s(out, granted));
        }
        Op::Revoke { .. } | Op::Compact { .. } => {
            return build_reply(Status::Ok, header_revision(response), |_| {});
        }
    };
    let mut out = Vec::new();
    put_reply(&mut out, op_field, response);
    out
}

fn put_reply(out: &mut Vec<u8>, op_field: u8, response: &[u8]) {
    let (start, mut flags) = (reply::begin(out), 0);
    let put_records =
        |out: &mut Vec<u8>, field| repeated_field(response, field).for_each(|kv| decode_record(kv).write(true, out));
    match op_field {
        op_field::RANGE => {
            put_u64s(out, [number_in(response, 4), repeated_field(response, 2).count() as u64]);
            put_records(out, 2);
        }
        op_field::PUT => put_records(out, 2),
        op_field::DELETE => {
            put_u64s(out, [number_in(response, 2)]);
            put_records(out, 3);
        }
        _ => {
            flags = u16::from(number_in(response, 2) != 0) * reply_flag::SUCCEEDED;
            for (op_field, step) in repeated_field(response, 3).filter_map(|step| fields(step).next()) {
                put_reply(out, op_field as u8, step.bytes());
            }
        }
    }
    reply::finish(out, start, Status::Ok, flags, header_revision(response));
}

/// Converts a `LeaseTimeToLiveResponse` into the reply to `Query::Lease`.
pub fn lease_reply(response: &[u8]) -> Vec<u8> {
    let [lease, remaining_s, granted_s] = [2, 3, 4].map(|field| number_in(response, field));
    let status = if granted_s == 0 { Status::LeaseNotFound } else { Status::Ok };
    build_reply(status, header_revision(response), |out| {
        let remaining_ms = (remaining_s as i64).max(0) as u64 * 1000;
        put_u64s(out, [lease, granted_s, remaining_ms, repeated_field(response, 5).count() as u64]);
        repeated_field(response, 5).for_each(|key| Record::from_key(key).write(false, out));
    })
}

/// The ids in a `LeaseLeasesResponse`.
pub fn lease_ids(response: &[u8]) -> impl Iterator<Item = u64> {
    repeated_field(response, 2).map(|lease| number_in(lease, 1))
}

/// Decodes a watch event. The record of a deletion has only the key and the mod revision.
pub fn decode_event(message: &[u8]) -> Record<'_> {
    let record = decode_record(bytes_field(message, 2));
    if number_in(message, 1) == 0 {
        record
    } else {
        Record { mod_revision: record.mod_revision, ..Record::from_key(record.key) }
    }
}

/// Maps an etcd error text to the realm's status. Covers only errors that mean that the request had no effect.
pub fn status_for_error(text: &str) -> Option<Status> {
    (Status::KeyLength as u16..=Status::RangeTooLarge as u16)
        .filter_map(Status::from_code)
        .find(|status| Rejection::from(*status).text == text)
}
