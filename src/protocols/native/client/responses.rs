//! Parses replies into owned values.

use quorate_frames::found::ArchivedFound;
pub use quorate_frames::found::Kv;
use quorate_frames::ops::reply_flag as flags;
use quorate_frames::ops::{Op, RECORD_HEADER_BYTES, RangeResult, Record, Step, Txn};
use quorate_frames::reply::{Reply, Status};

use super::error::Error;

/// The result of an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The result of a put. `previous` is the key's previous version, if it was requested and the
    /// key existed.
    Put { revision: u64, previous: Option<Kv> },
    /// The result of a delete.
    Deleted(Deleted),
    /// The result of a range read within a transaction.
    Ranged(Ranged),
    /// The result of a transaction. `succeeded` says whether all comparisons held, and `steps` has
    /// the results of the branch that ran.
    Txn { revision: u64, succeeded: bool, steps: Vec<Outcome> },
    /// A lease was granted, with this id and TTL in seconds.
    Granted { lease: u64, ttl_s: u64 },
    /// A lease was revoked. `deleted` is the number of keys that were deleted with it.
    Revoked { deleted: u64 },
    /// The history was compacted.
    Compacted,
    /// The operation was rejected, and changed nothing. Other operations of the same request may
    /// have succeeded.
    Rejected(Status),
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Deleted {
    pub revision: u64,
    pub count: u64,
    /// The deleted keys with their last values, if the request asked for them.
    pub previous: Vec<Kv>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ranged {
    /// The store's revision at the time of the read.
    pub revision: u64,
    /// The total number of keys in the range. If the limit cut the result short, it is exact only
    /// if the request asked for the count.
    pub count: u64,
    pub kvs: Vec<Kv>,
    /// Whether the range has more keys than the limit allowed to be returned.
    pub more: bool,
    /// The key at which to continue, if the server read only part of the range.
    pub next: Option<Vec<u8>>,
}

/// The state of a lease, as reported by the server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lease {
    pub lease: u64,
    /// The TTL that was granted, in seconds.
    pub granted_s: u64,
    /// Only the leader sees all renewals, so another member may report too little.
    pub remaining_ms: u64,
    pub keys: Vec<Vec<u8>>,
}

/// Statistics for the whole store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Totals {
    pub revision: u64,
    /// The revision up to which the history has been compacted.
    pub compacted: u64,
    pub keys: u64,
    pub history_bytes: u64,
    /// The size limit of the history, in bytes.
    pub history_budget: u64,
    pub leases: u64,
}

pub(crate) const MALFORMED_REPLY: Error = Error::Protocol("the response has an unexpected type");

impl From<&ArchivedFound> for Ranged {
    fn from(found: &ArchivedFound) -> Ranged {
        Ranged {
            revision: found.revision.to_native(),
            count: found.count.to_native(),
            kvs: found.kvs.iter().map(|kv| kv.as_record().into()).collect(),
            more: found.more,
            next: (!found.next.is_empty()).then(|| found.next.to_vec()),
        }
    }
}

/// Parses the single reply to a query. A status other than `Ok` becomes an error.
pub fn parse_single(mut bytes: &[u8]) -> Result<Reply<'_>, Error> {
    let reply = Reply::decode(&mut bytes).ok_or(MALFORMED_REPLY)?;
    match reply.status {
        Status::Ok => Ok(reply),
        Status::Lost if !reply.body.is_empty() => {
            Err(Error::Lost(String::from_utf8_lossy(reply.body).into()))
        }
        status => Err(Error::Rejected(status)),
    }
}

/// Parses the replies to a write of `ops`. The operations are needed because each determines the
/// format of its reply.
pub fn parse_outcomes(ops: &[Op], mut bytes: &[u8]) -> Result<Vec<Outcome>, Error> {
    let input = &mut bytes;
    let first_reply = Reply::decode(&mut &input[..]).ok_or(MALFORMED_REPLY)?;
    let outcomes: Result<Vec<Outcome>, Error> =
        ops.iter().map(|op| parse_outcome(op, input)).collect();
    match outcomes {
        // If the request as a whole was rejected, for example because its session has expired,
        // there is only a single reply.
        Err(_) if first_reply.status != Status::Ok => Err(Error::Rejected(first_reply.status)),
        other => other,
    }
}

fn parse_outcome(op: &Op, input: &mut &[u8]) -> Result<Outcome, Error> {
    let reply = Reply::decode(input).ok_or(MALFORMED_REPLY)?;
    if reply.status != Status::Ok {
        return Ok(Outcome::Rejected(reply.status));
    }
    let body = reply.body;
    Ok(match op {
        Op::Put(_) => parse_put(&reply),
        Op::Delete(_) => Outcome::Deleted(parse_delete(&reply)?),
        Op::Txn(request) => parse_txn(request, 0, &reply)?,
        Op::Grant(_) => Outcome::Granted { lease: read_u64(body, 0)?, ttl_s: read_u64(body, 8)? },
        Op::Revoke { .. } => Outcome::Revoked { deleted: read_u64(body, 0)? },
        Op::Compact { .. } => Outcome::Compacted,
    })
}

fn parse_put(reply: &Reply<'_>) -> Outcome {
    Outcome::Put {
        revision: reply.revision,
        previous: Record::decode_all(reply.body).next().map(Kv::from),
    }
}

fn parse_delete(reply: &Reply<'_>) -> Result<Deleted, Error> {
    let count = read_u64(reply.body, 0)?;
    let previous = Record::decode_all(&reply.body[8..]).map(Kv::from).collect();
    Ok(Deleted { revision: reply.revision, count, previous })
}

pub fn parse_range(reply: &Reply<'_>) -> Result<Ranged, Error> {
    let result = RangeResult::parse(reply.body).ok_or(MALFORMED_REPLY)?;
    let kvs: Vec<Kv> = Record::decode_all(result.bytes).map(Kv::from).collect();
    if kvs.len() != result.record_count as usize
        || result.bytes.len() < kvs.len() * RECORD_HEADER_BYTES
    {
        return Err(MALFORMED_REPLY);
    }
    let is_partial = reply.flags & flags::PARTIAL != 0;
    Ok(Ranged {
        revision: reply.revision,
        count: result.count,
        kvs,
        more: reply.flags & flags::MORE != 0,
        next: is_partial.then(|| result.next_key.to_vec()),
    })
}

fn parse_txn(request: &Txn, node: usize, reply: &Reply<'_>) -> Result<Outcome, Error> {
    let succeeded = reply.flags & flags::SUCCEEDED != 0;
    let node = request.nodes.get(node).ok_or(MALFORMED_REPLY)?;
    let mut input = reply.body;
    let mut steps = Vec::new();
    for step in if succeeded { &node.then } else { &node.otherwise } {
        let reply = Reply::decode(&mut input).ok_or(MALFORMED_REPLY)?;
        steps.push(match step {
            _ if reply.status != Status::Ok => Outcome::Rejected(reply.status),
            Step::Put(_) => parse_put(&reply),
            Step::Delete(_) => Outcome::Deleted(parse_delete(&reply)?),
            Step::Range(_) => Outcome::Ranged(parse_range(&reply)?),
            Step::Node(next) => parse_txn(request, *next as usize, &reply)?,
        });
    }
    Ok(Outcome::Txn { revision: reply.revision, succeeded, steps })
}

/// Parses the reply to a lease query. If its list of keys is incomplete, also returns the key at
/// which to continue.
pub fn parse_lease(reply: &Reply<'_>) -> Result<(Lease, Option<Vec<u8>>), Error> {
    let body = reply.body;
    let tail = body.get(32..).ok_or(MALFORMED_REPLY)?;
    let next_len = (read_u64(body, 24)? >> 32) as usize;
    let (records, next_key) = tail
        .split_at_checked(tail.len().checked_sub(next_len).ok_or(MALFORMED_REPLY)?)
        .ok_or(MALFORMED_REPLY)?;
    let keys = Record::decode_all(records).map(|record| record.key.to_vec()).collect();
    let lease = Lease {
        lease: read_u64(body, 0)?,
        granted_s: read_u64(body, 8)?,
        remaining_ms: read_u64(body, 16)?,
        keys,
    };
    Ok((lease, (!next_key.is_empty()).then(|| next_key.to_vec())))
}

/// Parses a page of lease ids. If the list is incomplete, also returns the id after which to
/// continue.
pub fn parse_leases(reply: &Reply<'_>) -> Result<(Vec<u64>, Option<u64>), Error> {
    // The first word is the total number of leases.
    let words = reply.body.get(8..).ok_or(MALFORMED_REPLY)?;
    let (words, []) = words.as_chunks::<8>() else { return Err(MALFORMED_REPLY) };
    let leases: Vec<u64> = words.iter().map(|word| u64::from_le_bytes(*word)).collect();
    let continue_after = leases.last().copied().filter(|_| reply.flags & flags::PARTIAL != 0);
    Ok((leases, continue_after))
}

pub fn parse_totals(reply: &Reply<'_>) -> Result<Totals, Error> {
    let body = reply.body;
    Ok(Totals {
        revision: reply.revision,
        compacted: read_u64(body, 0)?,
        keys: read_u64(body, 8)?,
        history_bytes: read_u64(body, 16)?,
        history_budget: read_u64(body, 24)?,
        leases: read_u64(body, 32)?,
    })
}

fn read_u64(body: &[u8], offset: usize) -> Result<u64, Error> {
    body.get(offset..offset + 8)
        .and_then(|word| word.try_into().ok())
        .map(u64::from_le_bytes)
        .ok_or(MALFORMED_REPLY)
}
