//! Decodes the realm's replies into the model's results. An error describes the malformed bytes.

use std::rc::Rc;

use super::{Out, Rec};
use crate::kv::ops::*;
use crate::reply::{Reply, Status};

pub type Heard<T> = Result<T, String>;

pub fn rec(record: Record<'_>) -> Rec {
    let Record { modified, create, version, lease, .. } = record;
    Rec { key: record.key.into(), value: record.value.into(), modified, create, version, lease }
}

pub fn recs(bytes: &[u8]) -> Heard<Vec<Rc<Rec>>> {
    let mut rest = bytes;
    let all = std::iter::from_fn(|| Record::take(&mut rest)).map(|record| Rc::new(rec(record))).collect();
    if rest.is_empty() { Ok(all) } else { Err(format!("{} bytes left behind the records", rest.len())) }
}

/// Decodes a range and its continuation key.
pub fn range<'a>(reply: &Reply<'a>) -> Heard<(Out, &'a [u8])> {
    let found = Found::open(reply.body).ok_or("a range's body that is none")?;
    let records = recs(found.bytes)?;
    let whole = reply.flags & reply_flag::PARTIAL == 0;
    if records.len() != found.records as usize || whole != found.next.is_empty() {
        return Err(format!("{} records where {} are promised", records.len(), found.records));
    }
    let more = reply.flags & reply_flag::MORE != 0;
    Ok((Out::Range { count: found.count, records, more, whole }, found.next))
}

fn node(txn: &Txn, at: usize, reply: &Reply<'_>) -> Heard<Out> {
    let succeeded = reply.flags & reply_flag::SUCCEEDED != 0;
    let node_ = &txn.nodes[at];
    let mut rest = reply.body;
    let mut outs = Vec::new();
    for step in if succeeded { &node_.then } else { &node_.otherwise } {
        let reply = Reply::take(&mut rest).ok_or("a step without a reply")?;
        outs.push(match step {
            Step::Put(_) => Out::Put(recs(reply.body)?.pop()),
            Step::Delete(_) => deleted(&reply)?,
            Step::Range(_) => range(&reply)?.0,
            Step::Node(next) => node(txn, *next as usize, &reply)?,
        });
    }
    if rest.is_empty() { Ok(Out::Txn(succeeded, outs)) } else { Err("replies left over".into()) }
}

fn deleted(reply: &Reply<'_>) -> Heard<Out> {
    let (count, records) = reply.body.split_first_chunk().ok_or("a deletion without its count")?;
    let whole = reply.flags & reply_flag::PARTIAL == 0;
    Ok(Out::Deleted { count: u64::from_le_bytes(*count), records: recs(records)?, whole })
}

/// Decodes the result of one operation and the revision after it.
pub fn operation(op: &Op, reply: &Reply<'_>) -> Heard<(Out, u64)> {
    let out = match op {
        _ if reply.status != Status::Ok => Out::Refused(reply.status),
        Op::Put(_) => Out::Put(recs(reply.body)?.pop()),
        Op::Delete(_) | Op::Revoke { .. } => deleted(reply)?,
        Op::Txn(txn) => node(txn, 0, reply)?,
        Op::Grant(_) | Op::Compact { .. } => Out::Done,
    };
    Ok((out, reply.revision))
}

impl Out {
    /// Whether this result matches the model's. A truncated result must match a prefix.
    pub fn agrees(&self, model: &Out) -> bool {
        match (self, model) {
            (Out::Deleted { count, records, whole: false }, Out::Deleted { count: all, records: of, .. }) => {
                count == all && of.starts_with(records)
            }
            (Out::Range { count, records, whole: false, .. }, Out::Range { count: all, records: of, .. }) => {
                count <= all && of.starts_with(records)
            }
            (Out::Txn(went, steps), Out::Txn(goes, of)) => {
                went == goes
                    && steps.len() == of.len()
                    && steps.iter().zip(of).all(|(one, other)| one.agrees(other))
            }
            _ => self == model,
        }
    }
}
