//! Parses replies into owned values.

use quorate_protocol::ops::reply_flag as flags;
use quorate_protocol::ops::{Found, Op, RECORD, Record, Step, Txn};
use quorate_protocol::reply::{Reply, Status};

use super::error::Error;

/// A key and its value at some revision.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Kv {
    pub key: Vec<u8>,
    pub value: Vec<u8>,
    /// The revisions of the last put, and of the key's creation.
    pub modified: u64,
    pub created: u64,
    /// The number of puts since the key was created.
    pub version: u64,
    /// 0: none.
    pub lease: u64,
}

/// The result of an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// `before` is the key before the put, if that was requested and the key existed.
    Put {
        revision: u64,
        before: Option<Kv>,
    },
    Deleted(Deleted),
    Ranged(Ranged),
    /// Which branch of a transaction ran, and the results of its steps.
    Txn {
        revision: u64,
        succeeded: bool,
        steps: Vec<Outcome>,
    },
    Granted {
        lease: u64,
        ttl_s: u64,
    },
    Revoked {
        deleted: u64,
    },
    Compacted,
    /// The operation changed nothing; others in the same frame may have.
    Refused(Status),
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Deleted {
    pub revision: u64,
    pub count: u64,
    /// The deleted keys, if requested.
    pub before: Vec<Kv>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ranged {
    /// The store's revision when it answered.
    pub revision: u64,
    /// The number of keys in the range, if that was requested or the limit was not reached.
    pub count: u64,
    pub kvs: Vec<Kv>,
    /// The range has more keys than the limit.
    pub more: bool,
    /// The server has read only a part of the range: continue at this key.
    pub next: Option<Vec<u8>>,
}

/// A lease as the server knows it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lease {
    pub lease: u64,
    pub granted_s: u64,
    pub left_ms: u64,
    pub keys: Vec<Vec<u8>>,
}

/// Totals of the whole store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Totals {
    pub revision: u64,
    pub compacted: u64,
    pub keys: u64,
    pub history_bytes: u64,
    pub history_budget: u64,
    pub leases: u64,
}

const STRANGE: Error = Error::Protocol("a reply of another shape");

impl From<Record<'_>> for Kv {
    fn from(record: Record<'_>) -> Kv {
        Kv {
            key: record.key.to_vec(),
            value: record.value.to_vec(),
            modified: record.modified,
            created: record.create,
            version: record.version,
            lease: record.lease,
        }
    }
}

/// The only reply to a query.
pub fn one(mut bytes: &[u8]) -> Result<Reply<'_>, Error> {
    let reply = Reply::take(&mut bytes).ok_or(STRANGE)?;
    if reply.status == Status::Ok { Ok(reply) } else { Err(Error::Refused(reply.status)) }
}

/// The replies to a command's operations. The operations determine the replies' formats.
pub fn outcomes(ops: &[Op], mut bytes: &[u8]) -> Result<Vec<Outcome>, Error> {
    let input = &mut bytes;
    let first = Reply::take(&mut &input[..]).ok_or(STRANGE)?;
    let outcomes: Result<Vec<Outcome>, Error> = ops.iter().map(|op| outcome(op, input)).collect();
    match outcomes {
        // One refusal for the whole frame, due to its session or its format.
        Err(_) if first.status != Status::Ok => Err(Error::Refused(first.status)),
        other => other,
    }
}

fn outcome(op: &Op, input: &mut &[u8]) -> Result<Outcome, Error> {
    let reply = Reply::take(input).ok_or(STRANGE)?;
    if reply.status != Status::Ok {
        return Ok(Outcome::Refused(reply.status));
    }
    let body = reply.body;
    Ok(match op {
        Op::Put(_) => put(&reply),
        Op::Delete(_) => Outcome::Deleted(deleted(&reply)?),
        Op::Txn(ask) => txn(ask, 0, &reply)?,
        Op::Grant(_) => Outcome::Granted { lease: word(body, 0)?, ttl_s: word(body, 8)? },
        Op::Revoke { .. } => Outcome::Revoked { deleted: word(body, 0)? },
        Op::Compact { .. } => Outcome::Compacted,
    })
}

fn put(reply: &Reply<'_>) -> Outcome {
    Outcome::Put { revision: reply.revision, before: Record::all(reply.body).next().map(Kv::from) }
}

fn deleted(reply: &Reply<'_>) -> Result<Deleted, Error> {
    let count = word(reply.body, 0)?;
    let before = Record::all(&reply.body[8..]).map(Kv::from).collect();
    Ok(Deleted { revision: reply.revision, count, before })
}

pub fn ranged(reply: &Reply<'_>) -> Result<Ranged, Error> {
    let found = Found::open(reply.body).ok_or(STRANGE)?;
    let kvs: Vec<Kv> = Record::all(found.bytes).map(Kv::from).collect();
    if kvs.len() != found.records as usize || found.bytes.len() < kvs.len() * RECORD {
        return Err(STRANGE);
    }
    let partial = reply.flags & flags::PARTIAL != 0;
    Ok(Ranged {
        revision: reply.revision,
        count: found.count,
        kvs,
        more: reply.flags & flags::MORE != 0,
        next: partial.then(|| found.next.to_vec()),
    })
}

fn txn(ask: &Txn, node: usize, reply: &Reply<'_>) -> Result<Outcome, Error> {
    let succeeded = reply.flags & flags::SUCCEEDED != 0;
    let node = ask.nodes.get(node).ok_or(STRANGE)?;
    let mut input = reply.body;
    let mut steps = Vec::new();
    for step in if succeeded { &node.then } else { &node.otherwise } {
        let reply = Reply::take(&mut input).ok_or(STRANGE)?;
        steps.push(match step {
            _ if reply.status != Status::Ok => Outcome::Refused(reply.status),
            Step::Put(_) => put(&reply),
            Step::Delete(_) => Outcome::Deleted(deleted(&reply)?),
            Step::Range(_) => Outcome::Ranged(ranged(&reply)?),
            Step::Node(next) => txn(ask, *next as usize, &reply)?,
        });
    }
    Ok(Outcome::Txn { revision: reply.revision, succeeded, steps })
}

/// A lease, and the key at which the list of its keys continues.
pub fn lease(reply: &Reply<'_>) -> Result<(Lease, Option<Vec<u8>>), Error> {
    let body = reply.body;
    let tail = body.get(32..).ok_or(STRANGE)?;
    let next = (word(body, 24)? >> 32) as usize;
    let (records, next) =
        tail.split_at_checked(tail.len().checked_sub(next).ok_or(STRANGE)?).ok_or(STRANGE)?;
    let keys = Record::all(records).map(|record| record.key.to_vec()).collect();
    let lease = Lease { lease: word(body, 0)?, granted_s: word(body, 8)?, left_ms: word(body, 16)?, keys };
    Ok((lease, (!next.is_empty()).then(|| next.to_vec())))
}

/// Leases, and the id after which the list continues.
pub fn leases(reply: &Reply<'_>) -> Result<(Vec<u64>, Option<u64>), Error> {
    let words = reply.body.get(8..).ok_or(STRANGE)?; // The first word is the total number of leases.
    let (words, []) = words.as_chunks::<8>() else { return Err(STRANGE) };
    let leases: Vec<u64> = words.iter().map(|word| u64::from_le_bytes(*word)).collect();
    let partial = reply.flags & flags::PARTIAL != 0;
    let last = leases.last().copied();
    Ok((leases, if partial { last } else { None }))
}

pub fn totals(reply: &Reply<'_>) -> Result<Totals, Error> {
    let body = reply.body;
    Ok(Totals {
        revision: reply.revision,
        compacted: word(body, 0)?,
        keys: word(body, 8)?,
        history_bytes: word(body, 16)?,
        history_budget: word(body, 24)?,
        leases: word(body, 32)?,
    })
}

fn word(body: &[u8], at: usize) -> Result<u64, Error> {
    body.get(at..at + 8).and_then(|word| word.try_into().ok()).map(u64::from_le_bytes).ok_or(STRANGE)
}
