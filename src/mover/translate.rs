//! Translates the realm's operations into etcd's requests, and etcd's responses into the realm's replies.

use quorate_etcd::Refusal;
use quorate_realms::kv::ops::{
    Compare, Delete, Must, Op, Put, Range, Record, Step, Target, Txn, flag, reply_flag,
};
use quorate_realms::reply::{self, Status};
use quorate_wire::protobuf::{
    fields, number_in, put_bytes, put_field, put_message, put_number, put_whole_number, within,
};

use crate::old::{COMPACT, GRANT, REVOKE, TXN, revision_in};

/// The field numbers of `RequestOp` and `ResponseOp`.
mod arm {
    pub const RANGE: u8 = 1;
    pub const PUT: u8 = 2;
    pub const DELETE: u8 = 3;
    pub const TXN: u8 = 4;
}

/// The path and the message of the request for an operation.
pub fn request(op: &Op) -> (&'static str, Vec<u8>) {
    let mut message = Vec::new();
    let out = &mut message;
    let path = match op {
        Op::Put(put) => {
            put_put(out, put);
            "/etcdserverpb.KV/Put"
        }
        Op::Delete(delete) => {
            put_delete(out, delete);
            "/etcdserverpb.KV/DeleteRange"
        }
        Op::Txn(txn) => {
            put_txn(out, txn, 0);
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

fn put_put(out: &mut Vec<u8>, put: &Put) {
    put_bytes(out, 1, &put.key);
    put_bytes(out, 2, &put.value);
    put_number(out, 3, put.lease);
    put_flags(out, put.flags, &[(4, flag::BEFORE), (5, flag::KEEP_VALUE), (6, flag::KEEP_LEASE)]);
}

fn put_delete(out: &mut Vec<u8>, delete: &Delete) {
    put_bytes(out, 1, &delete.key);
    put_bytes(out, 2, &delete.end);
    put_flags(out, delete.flags, &[(3, flag::BEFORE)]);
}

/// The door always asks in key order, and sorts the records itself.
fn put_range(out: &mut Vec<u8>, range: &Range) {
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

fn put_compare(out: &mut Vec<u8>, compare: &Compare) {
    let result = match compare.must_be {
        Must::Equal => 0,
        Must::Greater => 1,
        Must::Less => 2,
        Must::NotEqual => 3,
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
        _ => put_whole_number(out, 4 + target, number),
    }
    put_bytes(out, 64, &compare.end);
}

fn put_txn(out: &mut Vec<u8>, txn: &Txn, node: usize) {
    let node = &txn.nodes[node];
    node.compares.iter().for_each(|compare| put_message(out, 1, |out| put_compare(out, compare)));
    for (branch, steps) in [(2, &node.then), (3, &node.otherwise)] {
        for step in steps {
            put_message(out, branch, |out| match step {
                Step::Range(range) => put_message(out, arm::RANGE, |out| put_range(out, range)),
                Step::Put(put) => put_message(out, arm::PUT, |out| put_put(out, put)),
                Step::Delete(delete) => put_message(out, arm::DELETE, |out| put_delete(out, delete)),
                Step::Node(next) => put_message(out, arm::TXN, |out| put_txn(out, txn, *next as usize)),
            });
        }
    }
}

/// The values of a repeated field.
pub fn repeated(message: &[u8], number: u64) -> impl Iterator<Item = &[u8]> {
    fields(message).filter(move |(field, _)| *field == number).map(|(_, value)| value.bytes())
}

/// Parses an `mvccpb.KeyValue`.
pub fn record(message: &[u8]) -> Record<'_> {
    let mut record = Record::of(&[]);
    for (number, value) in fields(message) {
        match number {
            1 => record.key = value.bytes(),
            2 => record.create = value.number(),
            3 => record.modified = value.number(),
            4 => record.version = value.number(),
            5 => record.value = value.bytes(),
            6 => record.lease = value.number(),
            _ => {}
        }
    }
    record
}

pub fn put_words(out: &mut Vec<u8>, words: impl IntoIterator<Item = u64>) {
    out.extend(words.into_iter().flat_map(u64::to_le_bytes));
}

/// Builds a reply without flags.
pub fn reply(status: Status, revision: u64, body: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut out = Vec::new();
    reply::begin(&mut out);
    body(&mut out);
    reply::finish(&mut out, 0, status, 0, revision);
    out
}

/// The realm's reply for etcd's response to `request(op)`.
pub fn reply_to(op: &Op, response: &[u8]) -> Vec<u8> {
    let arm = match op {
        Op::Put(_) => arm::PUT,
        Op::Delete(_) => arm::DELETE,
        Op::Txn(_) => arm::TXN,
        Op::Grant(_) => {
            let granted = [2, 3].map(|field| number_in(response, field));
            return reply(Status::Ok, revision_in(response), |out| put_words(out, granted));
        }
        Op::Revoke { .. } | Op::Compact { .. } => return reply(Status::Ok, revision_in(response), |_| {}),
    };
    let mut out = Vec::new();
    put_reply(&mut out, arm, response);
    out
}

fn put_reply(out: &mut Vec<u8>, arm: u8, response: &[u8]) {
    let (start, mut flags) = (reply::begin(out), 0);
    let put_records =
        |out: &mut Vec<u8>, field| repeated(response, field).for_each(|kv| record(kv).write(true, out));
    match arm {
        arm::RANGE => {
            put_words(out, [number_in(response, 4), repeated(response, 2).count() as u64]);
            put_records(out, 2);
        }
        arm::PUT => put_records(out, 2),
        arm::DELETE => {
            put_words(out, [number_in(response, 2)]);
            put_records(out, 3);
        }
        _ => {
            flags = u16::from(number_in(response, 2) != 0) * reply_flag::SUCCEEDED;
            for (arm, step) in repeated(response, 3).filter_map(|step| fields(step).next()) {
                put_reply(out, arm as u8, step.bytes());
            }
        }
    }
    reply::finish(out, start, Status::Ok, flags, revision_in(response));
}

/// The reply to `Query::Lease` for a `LeaseTimeToLiveResponse`.
pub fn lease_reply(response: &[u8]) -> Vec<u8> {
    let [lease, left_s, granted_s] = [2, 3, 4].map(|field| number_in(response, field));
    let status = if granted_s == 0 { Status::LeaseNotFound } else { Status::Ok };
    reply(status, revision_in(response), |out| {
        let left_ms = (left_s as i64).max(0) as u64 * 1000;
        put_words(out, [lease, granted_s, left_ms, repeated(response, 5).count() as u64]);
        repeated(response, 5).for_each(|key| Record::of(key).write(false, out));
    })
}

/// The ids in a `LeaseLeasesResponse`.
pub fn leases_in(response: &[u8]) -> impl Iterator<Item = u64> {
    repeated(response, 2).map(|lease| number_in(lease, 1))
}

/// The key and the value of an event, or only the key of a deletion.
pub fn event(message: &[u8]) -> Record<'_> {
    let record = record(within(message, 2));
    if number_in(message, 1) == 0 {
        record
    } else {
        Record { modified: record.modified, ..Record::of(record.key) }
    }
}

/// The status for which the door sends this error, if it means that the request has had no effect.
pub fn status_of(text: &str) -> Option<Status> {
    (Status::KeyLength as u16..=Status::RangeTooLarge as u16)
        .filter_map(Status::from_code)
        .find(|status| Refusal::from(*status).text == text)
}
