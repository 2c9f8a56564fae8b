//! Encodes etcd's compare-and-swap transactions and parses their responses.

use quorate_codecs::etcd::{
    Compare, CompareTarget, KeyValue, RangeResponse, ResponseOp, TxnRequest, TxnResponse,
    header_revision,
};

use crate::drivers::protobuf::{bytes_field, number_in, put_field, put_number_always};

/// The expected create revision or mod revision of a key.
#[derive(Clone, Copy)]
pub enum ExpectedRevision {
    /// A create revision of 0 means that the key does not exist.
    Created(u64),
    Modified(u64),
}

/// Encodes a transaction that runs `on_success` if the key has the `expected` revision, and
/// otherwise `on_failure`. Both operations come from `encode_op`, but `on_failure` may also be
/// empty.
pub fn encode_cas(
    message: &mut Vec<u8>,
    key: &[u8],
    expected: ExpectedRevision,
    on_success: &[u8],
    on_failure: &[u8],
) {
    let (target, field, revision) = match expected {
        ExpectedRevision::Created(revision) => {
            (CompareTarget::Create, Compare::CREATE_REVISION, revision)
        }
        ExpectedRevision::Modified(revision) => {
            (CompareTarget::Mod, Compare::MOD_REVISION, revision)
        }
    };

    let mut compare = Vec::new();
    put_number_always(&mut compare, Compare::TARGET, target as u64);
    put_field(&mut compare, Compare::KEY, key);
    put_number_always(&mut compare, field, revision);

    put_field(message, TxnRequest::COMPARE, &compare);
    put_field(message, TxnRequest::SUCCESS, on_success);
    if !on_failure.is_empty() {
        put_field(message, TxnRequest::FAILURE, on_failure);
    }
}

pub fn succeeded(response: &[u8]) -> bool {
    number_in(response, TxnResponse::SUCCEEDED) == 1
}

/// Returns the key's current revision from the response to a compare-and-swap. A successful
/// transaction reports the revision in its header. A failed transaction reports it in the range
/// response of the failure branch.
pub fn revision(response: &[u8]) -> u64 {
    if succeeded(response) {
        return header_revision(response);
    }
    let range = bytes_field(bytes_field(response, TxnResponse::RESPONSES), ResponseOp::RANGE);
    number_in(bytes_field(range, RangeResponse::KVS), KeyValue::MOD_REVISION)
}

/// Wraps the encoded `request` in a `RequestOp` message. `field` selects the kind of request, for
/// example `RequestOp::PUT`.
pub fn encode_op(field: u64, request: &[u8]) -> Vec<u8> {
    let mut op = Vec::with_capacity(request.len() + 4);
    put_field(&mut op, field, request);
    op
}
