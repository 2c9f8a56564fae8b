//! Encodes the `kv` realm's operations as etcd requests, and decodes etcd responses.

use std::rc::Rc;

use quorate_realms::kv::model::{Out, Rec};
use quorate_realms::kv::ops::{Compare, Delete, Must, Put, Range, Step, Target, Txn, flag};
use quorate_wire::protobuf::{
    Value, fields, number_in, put_bytes, put_field, put_message, put_number, within,
};

/// The field numbers in `RequestOp` and `ResponseOp`.
pub mod arm {
    pub const RANGE: u8 = 1;
    pub const PUT: u8 = 2;
    pub const DELETE: u8 = 3;
    pub const TXN: u8 = 4;
}

pub fn put_range(out: &mut Vec<u8>, range: &Range) {
    put_bytes(out, 1, &range.key);
    put_bytes(out, 2, &range.end);
    put_number(out, 3, range.limit.into());
    put_number(out, 4, range.revision);
    put_number(out, 5, if range.flags & flag::DESCEND != 0 { 2 } else { 0 });
    put_number(out, 8, u64::from(range.flags & flag::KEYS_ONLY != 0));
    put_number(out, 9, u64::from(range.flags & flag::COUNT_ONLY != 0));
}

pub fn put_put(out: &mut Vec<u8>, put: &Put) {
    put_bytes(out, 1, &put.key);
    put_bytes(out, 2, &put.value);
    put_number(out, 3, put.lease);
    for (number, flag) in [(4, flag::BEFORE), (5, flag::KEEP_VALUE), (6, flag::KEEP_LEASE)] {
        put_number(out, number, u64::from(put.flags & flag != 0));
    }
}

pub fn put_delete(out: &mut Vec<u8>, delete: &Delete) {
    put_bytes(out, 1, &delete.key);
    put_bytes(out, 2, &delete.end);
    put_number(out, 3, u64::from(delete.flags & flag::BEFORE != 0));
}

pub fn put_txn(out: &mut Vec<u8>, txn: &Txn, at: usize) {
    let node = &txn.nodes[at];
    node.compares.iter().for_each(|compare| put_message(out, 1, |out| put_compare(out, compare)));
    for (number, steps) in [(2, &node.then), (3, &node.otherwise)] {
        for step in steps {
            put_message(out, number, |out| match step {
                Step::Range(range) => put_message(out, arm::RANGE, |out| put_range(out, range)),
                Step::Put(put) => put_message(out, arm::PUT, |out| put_put(out, put)),
                Step::Delete(delete) => put_message(out, arm::DELETE, |out| put_delete(out, delete)),
                Step::Node(next) => put_message(out, arm::TXN, |out| put_txn(out, txn, *next as usize)),
            });
        }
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

pub fn rec(message: &[u8]) -> Rec {
    let [create, modified, version, lease] = [2, 3, 4, 6].map(|number| number_in(message, number));
    let (key, value) = (within(message, 1).to_vec(), within(message, 5).to_vec());
    Rec { key, value, modified, create, version, lease }
}

fn recs(message: &[u8], number: u64) -> Vec<Rc<Rec>> {
    fields(message)
        .filter(|(field, _)| *field == number)
        .map(|(_, found)| Rc::new(rec(found.bytes())))
        .collect()
}

/// Decodes the response to an operation.
pub fn out(kind: u8, response: &[u8]) -> Out {
    match kind {
        arm::PUT => Out::Put(recs(response, 2).pop()),
        arm::DELETE => {
            Out::Deleted { count: number_in(response, 2), records: recs(response, 3), whole: true }
        }
        arm::RANGE => Out::Range {
            count: number_in(response, 4),
            records: recs(response, 2),
            more: number_in(response, 3) != 0,
            whole: true,
        },
        _ => {
            let steps = fields(response).filter(|(number, _)| *number == 3).filter_map(|(_, step)| {
                let (arm, inner) = fields(step.bytes()).next()?;
                Some(out(arm as u8, if let Value::Bytes(inner) = inner { inner } else { &[] }))
            });
            Out::Txn(number_in(response, 2) != 0, steps.collect())
        }
    }
}

/// Clears the lease ids, as etcd does in a keys-only range.
pub fn leave_out_leases(range: &mut Out) {
    if let Out::Range { records, .. } = range {
        records.iter_mut().for_each(|rec| *rec = Rc::new(Rec { lease: 0, ..Rec::clone(rec) }));
    }
}
