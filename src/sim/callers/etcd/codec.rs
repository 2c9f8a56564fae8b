//! Encodes the `kv` realm's operations as etcd requests, and decodes etcd responses.

use std::rc::Rc;

use quorate_realms::kv::model::{ModelRecord, OpResult};
use quorate_realms::kv::ops::{Compare, CompareOp, Delete, Put, Range, Step, Target, Txn, flag};
use quorate_wire::protobuf::{Value, bytes_field, fields, number_in, put_bytes, put_field, put_message, put_number};

/// The field numbers in `RequestOp` and `ResponseOp`.
pub mod op_field {
    pub const RANGE: u8 = 1;
    pub const PUT: u8 = 2;
    pub const DELETE: u8 = 3;
    pub const TXN: u8 = 4;
}

pub fn encode_range(out: &mut Vec<u8>, range: &Range) {
    put_bytes(out, 1, &range.key);
    put_bytes(out, 2, &range.end);
    put_number(out, 3, range.limit.into());
    put_number(out, 4, range.revision);
    put_number(out, 5, if range.flags & flag::DESCEND != 0 { 2 } else { 0 });
    put_number(out, 8, u64::from(range.flags & flag::KEYS_ONLY != 0));
    put_number(out, 9, u64::from(range.flags & flag::COUNT_ONLY != 0));
}

pub fn encode_put(out: &mut Vec<u8>, put: &Put) {
    put_bytes(out, 1, &put.key);
    put_bytes(out, 2, &put.value);
    put_number(out, 3, put.lease);
    for (number, flag) in [(4, flag::PREV_KV), (5, flag::KEEP_VALUE), (6, flag::KEEP_LEASE)] {
        put_number(out, number, u64::from(put.flags & flag != 0));
    }
}

pub fn encode_delete(out: &mut Vec<u8>, delete: &Delete) {
    put_bytes(out, 1, &delete.key);
    put_bytes(out, 2, &delete.end);
    put_number(out, 3, u64::from(delete.flags & flag::PREV_KV != 0));
}

pub fn encode_txn(out: &mut Vec<u8>, txn: &Txn, node_index: usize) {
    let node = &txn.nodes[node_index];
    node.compares.iter().for_each(|compare| put_message(out, 1, |out| encode_compare(out, compare)));
    for (number, steps) in [(2, &node.then), (3, &node.otherwise)] {
        for step in steps {
            put_message(out, number, |out| match step {
                Step::Range(range) => put_message(out, op_field::RANGE, |out| encode_range(out, range)),
                Step::Put(put) => put_message(out, op_field::PUT, |out| encode_put(out, put)),
                Step::Delete(delete) => put_message(out, op_field::DELETE, |out| encode_delete(out, delete)),
                Step::Node(next) => put_message(out, op_field::TXN, |out| encode_txn(out, txn, *next as usize)),
            });
        }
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
    put_number(out, 2, target);
    put_bytes(out, 3, &compare.key);
    match &compare.target {
        Target::Value(value) => put_field(out, 7, value),
        _ => put_number(out, [4, 5, 6, 7, 8][target as usize], number),
    }
    put_bytes(out, 64, &compare.end);
}

/// The revision in a response's header.
pub fn revision(response: &[u8]) -> u64 {
    let headers = fields(response).filter(|(number, _)| *number == 1);
    headers.map(|(_, header)| number_in(header.bytes(), 3)).max().unwrap_or(0)
}

pub fn decode_record(message: &[u8]) -> ModelRecord {
    let [create, modified, version, lease] = [2, 3, 4, 6].map(|number| number_in(message, number));
    let (key, value) = (bytes_field(message, 1).to_vec(), bytes_field(message, 5).to_vec());
    ModelRecord { key, value, mod_revision: modified, create_revision: create, version, lease }
}

fn decode_records(message: &[u8], number: u64) -> Vec<Rc<ModelRecord>> {
    fields(message)
        .filter(|(field, _)| *field == number)
        .map(|(_, value)| Rc::new(decode_record(value.bytes())))
        .collect()
}

/// Decodes the response to an operation.
pub fn decode_result(kind: u8, response: &[u8]) -> OpResult {
    match kind {
        op_field::PUT => OpResult::Put(decode_records(response, 2).pop()),
        op_field::DELETE => {
            OpResult::Deleted { count: number_in(response, 2), records: decode_records(response, 3), is_complete: true }
        }
        op_field::RANGE => OpResult::Range {
            count: number_in(response, 4),
            records: decode_records(response, 2),
            more: number_in(response, 3) != 0,
            is_complete: true,
        },
        _ => {
            let steps = fields(response).filter(|(number, _)| *number == 3).filter_map(|(_, step)| {
                let (field, inner) = fields(step.bytes()).next()?;
                Some(decode_result(field as u8, if let Value::Bytes(inner) = inner { inner } else { &[] }))
            });
            OpResult::Txn(number_in(response, 2) != 0, steps.collect())
        }
    }
}

/// Clears the lease ids, as etcd does in a keys-only range.
pub fn clear_leases(range: &mut OpResult) {
    if let OpResult::Range { records, .. } = range {
        records.iter_mut().for_each(|record| *record = Rc::new(ModelRecord { lease: 0, ..ModelRecord::clone(record) }));
    }
}
