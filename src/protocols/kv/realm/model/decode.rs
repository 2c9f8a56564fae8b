//! Decodes the realm's replies into the model's results.

use std::rc::Rc;

use quorate_frames::reply::{Reply, Status};

use super::{ModelRecord, OpResult};
use crate::realm::ops::*;

/// The error for a reply that does not have the documented format.
#[derive(Debug, thiserror::Error)]
pub enum MalformedReply {
    #[error("{0} bytes follow the last record or reply")]
    TrailingBytes(usize),
    #[error(
        "a range has {actual} records, but its header says {expected}, or its continuation key \
         contradicts its flags"
    )]
    InconsistentRange { actual: usize, expected: usize },
    #[error("the reply lacks {0}")]
    Missing(&'static str),
}

pub type DecodeResult<T> = Result<T, MalformedReply>;

pub fn to_model_record(record: Record<'_>) -> ModelRecord {
    let Record { mod_revision, create_revision, version, lease, .. } = record;
    ModelRecord {
        key: record.key.into(),
        value: record.value.into(),
        mod_revision,
        create_revision,
        version,
        lease,
    }
}

pub fn parse_records(bytes: &[u8]) -> DecodeResult<Vec<Rc<ModelRecord>>> {
    let mut rest = bytes;
    let records = std::iter::from_fn(|| Record::decode(&mut rest))
        .map(|record| Rc::new(to_model_record(record)))
        .collect();
    if rest.is_empty() { Ok(records) } else { Err(MalformedReply::TrailingBytes(rest.len())) }
}

/// Decodes the reply to a range read. Returns the result, and the key at which a partial read
/// continues.
pub fn range<'a>(reply: &Reply<'a>) -> DecodeResult<(OpResult, &'a [u8])> {
    let result =
        RangeResult::parse(reply.body).ok_or(MalformedReply::Missing("the body of a range"))?;
    let records = parse_records(result.bytes)?;
    let is_complete = reply.flags & reply_flag::PARTIAL == 0;
    if records.len() != result.record_count as usize || is_complete != result.next_key.is_empty() {
        return Err(MalformedReply::InconsistentRange {
            actual: records.len(),
            expected: result.record_count as usize,
        });
    }
    let more = reply.flags & reply_flag::MORE != 0;
    Ok((OpResult::Range { count: result.count, records, more, is_complete }, result.next_key))
}

fn txn_node(txn: &Txn, index: usize, reply: &Reply<'_>) -> DecodeResult<OpResult> {
    let succeeded = reply.flags & reply_flag::SUCCEEDED != 0;
    let node = &txn.nodes[index];
    let mut rest = reply.body;
    let mut results = Vec::new();
    for step in if succeeded { &node.then } else { &node.otherwise } {
        let reply =
            Reply::decode(&mut rest).ok_or(MalformedReply::Missing("the result of a step"))?;
        results.push(match step {
            Step::Put(_) => OpResult::Put(parse_records(reply.body)?.pop()),
            Step::Delete(_) => deletion(&reply)?,
            Step::Range(_) => range(&reply)?.0,
            Step::Node(next) => txn_node(txn, *next as usize, &reply)?,
        });
    }
    if rest.is_empty() {
        Ok(OpResult::Txn(succeeded, results))
    } else {
        Err(MalformedReply::TrailingBytes(rest.len()))
    }
}

fn deletion(reply: &Reply<'_>) -> DecodeResult<OpResult> {
    let (count, records) =
        reply.body.split_first_chunk().ok_or(MalformedReply::Missing("the count of a deletion"))?;
    let is_complete = reply.flags & reply_flag::PARTIAL == 0;
    Ok(OpResult::Deleted {
        count: u64::from_le_bytes(*count),
        records: parse_records(records)?,
        is_complete,
    })
}

/// Decodes the reply to one operation. Returns the result, and the store's revision after the
/// operation.
pub fn operation(op: &Op, reply: &Reply<'_>) -> DecodeResult<(OpResult, u64)> {
    let result = match op {
        _ if reply.status != Status::Ok => OpResult::Rejected(reply.status),
        Op::Put(_) => OpResult::Put(parse_records(reply.body)?.pop()),
        Op::Delete(_) | Op::Revoke { .. } => deletion(reply)?,
        Op::Txn(txn) => txn_node(txn, 0, reply)?,
        Op::Grant(_) | Op::Compact { .. } => OpResult::Done,
    };
    Ok((result, reply.revision))
}

impl OpResult {
    /// Whether this result equals the model's. If this result is truncated, its records must be a
    /// prefix of the model's records.
    pub fn matches(&self, model: &OpResult) -> bool {
        match (self, model) {
            (
                OpResult::Deleted { count, records, is_complete: false },
                OpResult::Deleted { count: expected_count, records: expected, .. },
            ) => count == expected_count && expected.starts_with(records),
            (
                OpResult::Range { count, records, is_complete: false, .. },
                OpResult::Range { count: expected_count, records: expected, .. },
            ) => count <= expected_count && expected.starts_with(records),
            (OpResult::Txn(succeeded, steps), OpResult::Txn(expected_succeeded, expected)) => {
                succeeded == expected_succeeded
                    && steps.len() == expected.len()
                    && steps
                        .iter()
                        .zip(expected)
                        .all(|(step, expected_step)| step.matches(expected_step))
            }
            _ => self == model,
        }
    }
}
