//! Translates the realm's operations into etcd's requests, and etcd's responses into the realm's
//! replies.
//!
//! Responses are read field by field, because a client controls their size and nesting depth. If
//! they were decoded into prost structs, they could take many times the memory that the module
//! `links` allows for them.

use quorate_codecs::etcd::{
    self, CompactionRequest, CompareResult, CompareTarget, DeleteRangeRequest, DeleteRangeResponse,
    Event, EventType, KeyValue, LeaseGrantRequest, LeaseGrantResponse, LeaseId,
    LeaseLeasesResponse, LeaseTimeToLiveResponse, PutRequest, PutResponse, RangeRequest,
    RangeResponse, RequestOp, ResponseOp, SortOrder, TxnRequest, TxnResponse, header_revision, rpc,
};
use quorate_codecs::protobuf::{fields, number_in, repeated_field};
use quorate_frames::reply::{self, Status};
use quorate_kv::ops::{
    Compare, CompareOp, Delete, Op, Put, Range, Record, Step, Target, Txn, flag, reply_flag,
};

use crate::door::Rejection;

/// Encodes an operation as an etcd request. Returns the gRPC path and the message.
pub fn encode_request(op: &Op) -> (&'static str, Vec<u8>) {
    match op {
        Op::Put(put) => rpc::PUT.encode(&put_request(put)),
        Op::Delete(delete) => rpc::DELETE_RANGE.encode(&delete_request(delete)),
        Op::Txn(txn) => rpc::TXN.encode(&txn_request(txn, 0)),
        Op::Grant(grant) => {
            rpc::LEASE_GRANT.encode(&LeaseGrantRequest { ttl: grant.ttl_s, id: grant.lease })
        }
        &Op::Revoke { lease } => rpc::LEASE_REVOKE.encode(&LeaseId { id: lease }),
        &Op::Compact { revision } => {
            rpc::COMPACT.encode(&CompactionRequest { revision, physical: false })
        }
    }
}

fn put_request(put: &Put) -> PutRequest {
    PutRequest {
        key: put.key.clone(),
        value: put.value.clone(),
        lease: put.lease,
        prev_kv: put.flags & flag::PREV_KV != 0,
        ignore_value: put.flags & flag::KEEP_VALUE != 0,
        ignore_lease: put.flags & flag::KEEP_LEASE != 0,
    }
}

fn delete_request(delete: &Delete) -> DeleteRangeRequest {
    let prev_kv = delete.flags & flag::PREV_KV != 0;
    DeleteRangeRequest { key: delete.key.clone(), range_end: delete.end.clone(), prev_kv }
}

/// Converts a range into etcd's request. The request has no sort target, because the door always
/// asks for key order and sorts the records itself.
pub fn range_request(range: &Range) -> RangeRequest {
    let clamp = |revision: u64| revision.min(i64::MAX as u64);
    RangeRequest {
        key: range.key.clone(),
        range_end: range.end.clone(),
        limit: range.limit.into(),
        revision: range.revision,
        sort_order: if range.flags & flag::DESCEND != 0 {
            SortOrder::Descend
        } else {
            SortOrder::None
        }
        .into(),
        keys_only: range.flags & flag::KEYS_ONLY != 0,
        count_only: range.flags & flag::COUNT_ONLY != 0,
        min_mod_revision: clamp(range.min_mod),
        max_mod_revision: clamp(range.max_mod),
        min_create_revision: clamp(range.min_create),
        max_create_revision: clamp(range.max_create),
        ..RangeRequest::default()
    }
}

fn to_etcd_compare(compare: &Compare) -> etcd::Compare {
    let result = match compare.op {
        CompareOp::Equal => CompareResult::Equal,
        CompareOp::Greater => CompareResult::Greater,
        CompareOp::Less => CompareResult::Less,
        CompareOp::NotEqual => CompareResult::NotEqual,
    };
    let base_compare = |target: CompareTarget| etcd::Compare {
        result: result.into(),
        target: target.into(),
        key: compare.key.clone(),
        range_end: compare.end.clone(),
        ..etcd::Compare::default()
    };

    match &compare.target {
        &Target::Version(version) => {
            etcd::Compare { version: Some(version), ..base_compare(CompareTarget::Version) }
        }
        &Target::Create(revision) => {
            etcd::Compare { create_revision: Some(revision), ..base_compare(CompareTarget::Create) }
        }
        &Target::Mod(revision) => {
            etcd::Compare { mod_revision: Some(revision), ..base_compare(CompareTarget::Mod) }
        }
        Target::Value(value) => {
            etcd::Compare { value: Some(value.clone()), ..base_compare(CompareTarget::Value) }
        }
        &Target::Lease(lease) => {
            etcd::Compare { lease: Some(lease), ..base_compare(CompareTarget::Lease) }
        }
    }
}

fn txn_request(txn: &Txn, node: usize) -> TxnRequest {
    let to_request_op = |step: &Step| match step {
        Step::Range(range) => {
            RequestOp { range: Some(range_request(range)), ..RequestOp::default() }
        }
        Step::Put(put) => RequestOp { put: Some(put_request(put)), ..RequestOp::default() },
        Step::Delete(delete) => {
            RequestOp { delete_range: Some(delete_request(delete)), ..RequestOp::default() }
        }
        Step::Node(next) => {
            RequestOp { txn: Some(txn_request(txn, *next as usize)), ..RequestOp::default() }
        }
    };
    let node = &txn.nodes[node];
    TxnRequest {
        compare: node.compares.iter().map(to_etcd_compare).collect(),
        success: node.then.iter().map(to_request_op).collect(),
        failure: node.otherwise.iter().map(to_request_op).collect(),
    }
}

/// Parses a `KeyValue` without copying.
fn decode_record(message: &[u8]) -> Record<'_> {
    let mut record = Record::from_key(&[]);
    for (number, value) in fields(message) {
        match number {
            KeyValue::KEY => record.key = value.bytes(),
            KeyValue::CREATE_REVISION => record.create_revision = value.number(),
            KeyValue::MOD_REVISION => record.mod_revision = value.number(),
            KeyValue::VERSION => record.version = value.number(),
            KeyValue::VALUE => record.value = value.bytes(),
            KeyValue::LEASE => record.lease = value.number(),
            _ => {}
        }
    }
    record
}

pub fn put_u64s(out: &mut Vec<u8>, values: impl IntoIterator<Item = u64>) {
    out.extend(values.into_iter().flat_map(u64::to_le_bytes));
}

/// Builds a reply in the realm's format, without flags. `body` appends the reply's body.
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
        Op::Put(_) => ResponseOp::PUT,
        Op::Delete(_) => ResponseOp::DELETE_RANGE,
        Op::Txn(_) => ResponseOp::TXN,
        Op::Grant(_) => {
            let words = [LeaseGrantResponse::ID, LeaseGrantResponse::TTL]
                .map(|field| number_in(response, field));
            return build_reply(Status::Ok, header_revision(response), |out| put_u64s(out, words));
        }
        Op::Revoke { .. } | Op::Compact { .. } => {
            return build_reply(Status::Ok, header_revision(response), |_| {});
        }
    };
    let mut out = Vec::new();
    put_reply(&mut out, op_field, response);
    out
}

fn put_reply(out: &mut Vec<u8>, op_field: u64, response: &[u8]) {
    let start = reply::begin(out);
    let mut flags = 0;
    let put_records = |out: &mut Vec<u8>, field| {
        repeated_field(response, field).for_each(|kv| decode_record(kv).write(true, out))
    };
    match op_field {
        ResponseOp::RANGE => {
            let record_count = repeated_field(response, RangeResponse::KVS).count() as u64;
            put_u64s(out, [number_in(response, RangeResponse::COUNT), record_count]);
            put_records(out, RangeResponse::KVS);
        }
        ResponseOp::PUT => put_records(out, PutResponse::PREV_KV),
        ResponseOp::DELETE_RANGE => {
            put_u64s(out, [number_in(response, DeleteRangeResponse::DELETED)]);
            put_records(out, DeleteRangeResponse::PREV_KVS);
        }
        _ => {
            flags =
                u16::from(number_in(response, TxnResponse::SUCCEEDED) != 0) * reply_flag::SUCCEEDED;
            let steps = repeated_field(response, TxnResponse::RESPONSES)
                .filter_map(|step| fields(step).next());
            steps.for_each(|(op_field, step)| put_reply(out, op_field, step.bytes()));
        }
    }
    reply::finish(out, start, Status::Ok, flags, header_revision(response));
}

/// Converts a `LeaseTimeToLiveResponse` into the reply to `Query::Lease`.
pub fn lease_reply(response: &[u8]) -> Vec<u8> {
    type Response = LeaseTimeToLiveResponse;
    let [lease, remaining_s, granted_s] = [Response::ID, Response::TTL, Response::GRANTED_TTL]
        .map(|field| number_in(response, field));
    let status = if granted_s == 0 { Status::LeaseNotFound } else { Status::Ok };
    build_reply(status, header_revision(response), |out| {
        let remaining_ms = (remaining_s as i64).max(0) as u64 * 1000;
        put_u64s(
            out,
            [
                lease,
                granted_s,
                remaining_ms,
                repeated_field(response, Response::KEYS).count() as u64,
            ],
        );
        repeated_field(response, Response::KEYS)
            .for_each(|key| Record::from_key(key).write(false, out));
    })
}

/// Converts a `LeaseLeasesResponse` into the reply to `Query::Leases`.
pub fn leases_reply(response: &[u8]) -> Vec<u8> {
    let leases = || repeated_field(response, LeaseLeasesResponse::LEASES);
    build_reply(Status::Ok, header_revision(response), |out| {
        put_u64s(out, [leases().count() as u64]);
        put_u64s(out, leases().map(|lease| number_in(lease, LeaseId::ID)));
    })
}

/// Converts a watch event into a record. The record of a deletion has only the key and the mod
/// revision.
pub fn event_record(event: &Event) -> Record<'_> {
    let Some(kv) = &event.kv else { return Record::from_key(&[]) };
    let KeyValue { create_revision, mod_revision, version, lease, .. } = *kv;
    if event.kind == EventType::Put as i32 {
        Record {
            key: &kv.key,
            value: &kv.value,
            create_revision,
            mod_revision,
            version,
            lease,
            flags: 0,
        }
    } else {
        Record { mod_revision, ..Record::from_key(&kv.key) }
    }
}

/// Maps the text of an etcd error to the realm's status. It recognises only errors after which the
/// request is known to have had no effect.
pub fn status_for_error(text: &str) -> Option<Status> {
    (Status::KeyLength as u16..=Status::RangeTooLarge as u16)
        .filter_map(Status::from_code)
        .find(|status| Rejection::from(*status).text == text)
}
