//! Encodes etcd's compare-and-swap transactions and parses their responses.

use crate::wire::protobuf::{bytes_field, number_in, put_field, put_varint};

/// The expected create revision or mod revision of a key.
#[derive(Clone, Copy)]
pub enum ExpectedRevision {
    /// A create revision of 0 means that the key does not exist.
    Created(u64),
    Modified(u64),
}

/// Encodes a transaction that runs `on_success` if the key has the `expected` revision, and otherwise `on_failure`. Build both
/// with `encode_op`.
pub fn encode_cas(message: &mut Vec<u8>, key: &[u8], expected: ExpectedRevision, on_success: &[u8], on_failure: &[u8]) {
    let (target, field, revision) = match expected {
        ExpectedRevision::Created(revision) => (1, 5, revision),
        ExpectedRevision::Modified(revision) => (2, 6, revision),
    };
    let mut compare = vec![0x10, target];
    put_field(&mut compare, 3, key);
    compare.push(field << 3);
    put_varint(&mut compare, revision);
    put_field(message, 1, &compare);
    put_field(message, 2, on_success);
    if !on_failure.is_empty() {
        put_field(message, 3, on_failure);
    }
}

pub fn succeeded(response: &[u8]) -> bool {
    number_in(response, 2) == 1
}

/// Returns the key's current revision. It comes from the header on success, and from the failure branch's range response
/// otherwise.
pub fn revision(response: &[u8]) -> u64 {
    match succeeded(response) {
        true => number_in(bytes_field(response, 1), 3),
        false => number_in(bytes_field(bytes_field(bytes_field(response, 3), 1), 2), 3),
    }
}

/// Wraps `request` in a RequestOp of a transaction.
pub fn encode_op(field: u64, request: &[u8]) -> Vec<u8> {
    let mut op = Vec::with_capacity(request.len() + 4);
    put_field(&mut op, field, request);
    op
}

/// The field numbers of the request types in a RequestOp.
pub const RANGE: u64 = 1;
pub const PUT: u64 = 2;
pub const DELETE: u64 = 3;
