//! Parses requests that change keys or leases, and encodes their responses.

use quorate_base::planted::{self, Bug};
use quorate_realms::kv::ops::{
    self, Compare, Delete, Found, Grant, Guarded, Must, Node, Op, Put, PutRef, Record, Step, TTL_S_MAX,
    TXN_MAX, Target, Txn, flag, reply_flag,
};
use quorate_realms::reply::Reply;
use quorate_wire::protobuf::{Value, fields, put_message, put_number};

use crate::codec::grpc::{
    KEY_NOT_FOUND, LEASE_PROVIDED, LEASE_TOO_LONG, Refusal, TOO_MANY_OPS, VALUE_PROVIDED, code, refusal,
};
use crate::codec::range::{self, RangeOptions, check_key, check_parsed};
use crate::codec::records::{put_record, put_revision};

pub fn parse_put(message: &[u8]) -> Result<PutRef<'_>, Refusal> {
    let mut put = PutRef::default();
    let mut all = fields(message);
    for (number, value) in &mut all {
        let mut set = |flag: u16| if value.number() != 0 { put.flags |= flag } else { put.flags &= !flag };
        match number {
            1 => put.key = value.bytes(),
            2 => put.value = value.bytes(),
            3 => put.lease = value.number(),
            4 => set(flag::BEFORE),
            5 => set(flag::KEEP_VALUE),
            6 => set(flag::KEEP_LEASE),
            _ => {}
        }
    }
    check_parsed(&all)?;
    check_key(put.key)?;
    if put.flags & flag::KEEP_VALUE != 0 && !put.value.is_empty() {
        return Err(VALUE_PROVIDED);
    }
    if put.flags & flag::KEEP_LEASE != 0 && put.lease != 0 {
        return Err(LEASE_PROVIDED);
    }
    Ok(put)
}

pub fn parse_delete(message: &[u8]) -> Result<Delete, Refusal> {
    let mut delete = Delete::default();
    let mut all = fields(message);
    for (number, value) in &mut all {
        match number {
            1 => delete.key = value.bytes().to_vec(),
            2 => delete.end = value.bytes().to_vec(),
            3 => delete.flags = u16::from(value.number() != 0) * flag::BEFORE,
            _ => {}
        }
    }
    check_parsed(&all)?;
    check_key(&delete.key)?;
    Ok(delete)
}

/// Adds the number of compares and operations to `steps`, even if it fails.
pub fn parse_txn(message: &[u8], steps: &mut usize) -> Result<Txn, Refusal> {
    let mut nodes = Vec::new();
    parse_node(message, TXN_MAX, &mut nodes, steps)?;
    let txn = Txn { nodes };
    Ok(txn)
}

/// Recognises, without copying, a transaction that puts a key if it has a given mod revision and optionally reads it otherwise.
/// Returns `None` for any other message.
pub fn parse_guarded(message: &[u8]) -> Option<Guarded<'_>> {
    let [mut compare, mut then, mut otherwise] = [None; 3];
    let mut all = fields(message);
    for (number, value) in &mut all {
        let place = match number {
            COMPARE => &mut compare,
            THEN => &mut then,
            OTHERWISE => &mut otherwise,
            _ => continue,
        };
        if place.replace(value.bytes()).is_some() {
            return None;
        }
    }
    let (arm::PUT, put) = arm_of(then?)? else { return None };
    let put = parse_put(put).ok()?;
    let (mut of, mut target, mut revision) = (&[][..], 0, 0);
    let mut guard = fields(compare?);
    for (number, value) in &mut guard {
        match number {
            1 if value.number() == 0 => {} // The comparison must be EQUAL.
            2 => target = value.number(),
            3 => of = value.bytes(),
            6 => revision = value.number(),
            _ => return None,
        }
    }
    if of != put.key || target != 2 || (revision as i64) < 0 {
        return None;
    }
    let gets = match otherwise.map(arm_of) {
        None => false,
        Some(Some((arm::RANGE, get))) => {
            let mut get = fields(get);
            let is_key = get.next().is_some_and(|(number, value)| number == 1 && value.bytes() == put.key);
            if !is_key || get.next().is_some() || !get.is_sound() {
                return None;
            }
            true
        }
        Some(_) => return None,
    };
    let is_sound = all.is_sound() && guard.is_sound();
    is_sound.then_some(Guarded { put, revision, gets })
}

/// The field numbers of a `TxnRequest`.
const COMPARE: u64 = 1;
const THEN: u64 = 2;
const OTHERWISE: u64 = 3;
/// The oneof field numbers of `RequestOp` and `ResponseOp`.
pub(crate) mod arm {
    pub const RANGE: u64 = 1;
    pub const PUT: u64 = 2;
    pub const DELETE: u64 = 3;
    pub const TXN: u64 = 4;
}

/// Appends a transaction to `nodes`, followed by its nested ones. `budget` limits the operations at this level.
fn parse_node(
    message: &[u8],
    budget: usize,
    nodes: &mut Vec<Node>,
    steps: &mut usize,
) -> Result<u32, Refusal> {
    let mut all = fields(message);
    let mut widths = [0; 4];
    for (number, _) in &mut all {
        if let Some(width) = widths.get_mut(number as usize) {
            *width += 1;
        }
    }
    check_parsed(&all)?;
    let left = budget.checked_sub(widths.into_iter().max().unwrap_or(0)).ok_or(TOO_MANY_OPS)?;
    *steps += widths[1..].iter().sum::<usize>();
    if *steps > ops::TXN_STEPS_MAX {
        return Err(TOO_MANY_OPS);
    }
    let at = nodes.len();
    nodes.push(Node::default());
    let of = |wanted: u64| fields(message).filter(move |(number, _)| *number == wanted);
    for (_, compare) in of(COMPARE) {
        nodes[at].compares.push(parse_compare(compare.bytes())?);
    }
    for wanted in [THEN, OTHERWISE] {
        for (_, op) in of(wanted) {
            let step = parse_step(op.bytes(), left, nodes, steps)?;
            let node = &mut nodes[at];
            if wanted == THEN { &mut node.then } else { &mut node.otherwise }.push(step);
        }
    }
    Ok(at as u32)
}

/// Returns the oneof field number of an operation and the message in that field.
fn arm_of(op: &[u8]) -> Option<(u64, &[u8])> {
    let arms = fields(op).filter(|(number, _)| (arm::RANGE..=arm::TXN).contains(number));
    arms.last().map(|(number, value)| (number, value.bytes()))
}

fn parse_step(op: &[u8], budget: usize, nodes: &mut Vec<Node>, steps: &mut usize) -> Result<Step, Refusal> {
    Ok(match arm_of(op) {
        Some((arm::RANGE, message)) => {
            let (key, end, options) = range::parse(message)?;
            Step::Range(options.step(key, end))
        }
        Some((arm::PUT, message)) => {
            let PutRef { key, value, lease, flags } = parse_put(message)?;
            Step::Put(Put { key: key.to_vec(), value: value.to_vec(), lease, flags })
        }
        Some((arm::DELETE, message)) => Step::Delete(parse_delete(message)?),
        Some((_, message)) => Step::Node(parse_node(message, budget, nodes, steps)?),
        None => return Err(KEY_NOT_FOUND),
    })
}

fn parse_compare(message: &[u8]) -> Result<Compare, Refusal> {
    let (mut key, mut end, mut result, mut target) = (&[][..], &[][..], 0, 0);
    let mut against = (0, Value::Number(0));
    let mut all = fields(message);
    for (number, value) in &mut all {
        match number {
            1 => result = value.number() as i32,
            2 => target = value.number() as i32,
            3 => key = value.bytes(),
            4..=8 => against = (number, value),
            64 => end = value.bytes(),
            _ => {}
        }
    }
    check_parsed(&all)?;
    check_key(key)?;
    // Each target has its own oneof field. A value in another field counts as zero.
    let arm = if (0..=4).contains(&target) { [4, 5, 6, 7, 8][target as usize] } else { 0 };
    let value = if against.0 == arm { against.1 } else { Value::Number(0) };
    let must_be = match result {
        0 => Must::Equal,
        1 => Must::Greater,
        2 => Must::Less,
        _ => Must::NotEqual,
    };
    let number = value.number();
    // Versions and revisions are never negative. Lease ids can be.
    let is_below = target != 4 && (number as i64) < 0;
    let (must_be, target) = match target {
        3 if !(0..=3).contains(&result) => (Must::NotEqual, Target::Version(0)), // An absent key fails any value test.
        _ if !(0..=3).contains(&result) => always(true),
        3 => (must_be, Target::Value(value.bytes().to_vec())),
        4 => (must_be, Target::Lease(number)),
        _ if is_below => always(matches!(must_be, Must::Greater | Must::NotEqual)),
        0 => (must_be, Target::Version(number)),
        1 => (must_be, Target::Create(number)),
        2 => (must_be, Target::Mod(number)),
        _ => always(must_be == Must::Equal),
    };
    Ok(Compare { key: key.to_vec(), end: end.to_vec(), must_be, target })
}

/// A comparison with a constant result. It compares with a version that no key has.
fn always(holds: bool) -> (Must, Target) {
    (if holds { Must::NotEqual } else { Must::Equal }, Target::Version(u64::MAX))
}

/// Encodes an operation as a command payload, and runs the realm's static checks, such as that for duplicate keys.
pub fn encode(op: Op) -> Result<Vec<u8>, Refusal> {
    let payload = op.encode();
    match ops::Write::open(&payload).map(ops::ArchivedWrite::check_for_etcd) {
        Some(Ok(())) => Ok(payload),
        Some(Err(status)) => Err(status.into()),
        None => Err(refusal(code::INTERNAL, "the request could not be encoded as a command")),
    }
}

/// Encodes a put, delete or transaction request as a command payload. `arm` is its field number in a `RequestOp`.
pub fn command(arm: u64, message: &[u8]) -> Result<Vec<u8>, Refusal> {
    match arm {
        arm::PUT => {
            let PutRef { key, value, lease, flags } = parse_put(message)?;
            let mut payload = Vec::new();
            ops::write_put(&mut payload, key, value, lease, flags);
            Ok(payload)
        }
        arm::DELETE => encode(Op::Delete(parse_delete(message)?)),
        _ => encode(Op::Txn(parse_txn(message, &mut 0)?)),
    }
}

pub fn parse_grant(message: &[u8]) -> Result<Grant, Refusal> {
    let (mut ttl_s, mut lease) = (0, 0);
    let mut all = fields(message);
    for (number, value) in &mut all {
        match number {
            1 => ttl_s = value.number() as i64,
            2 => lease = value.number(),
            _ => {}
        }
    }
    check_parsed(&all)?;
    if ttl_s > TTL_S_MAX as i64 {
        return Err(LEASE_TOO_LONG);
    }
    Ok(Grant { lease, ttl_s: ttl_s.max(0) as u64 })
}

/// Appends the fields of a `PutResponse` that follow the header.
pub fn put_put(out: &mut Vec<u8>, reply: &Reply<'_>) {
    if let Some(before) = Record::all(reply.body).next() {
        put_record(out, 2, &before);
    }
}

/// Appends the fields of a `DeleteRangeResponse` that follow the header.
pub fn put_delete(out: &mut Vec<u8>, reply: &Reply<'_>) {
    let (deleted, records) = reply.body.split_first_chunk::<8>().unwrap_or((&[0; 8], &[]));
    put_number(out, 2, u64::from_le_bytes(*deleted));
    Record::all(records).for_each(|before| put_record(out, 3, &before));
}

/// Appends the fields of a `TxnResponse` that follow the header. `request` determines the type of each step's reply.
pub fn put_txn(out: &mut Vec<u8>, request: &[u8], reply: &Reply<'_>) {
    let succeeded = reply.flags & reply_flag::SUCCEEDED != 0 || planted::is(Bug::SaySucceeded);
    put_number(out, 2, u64::from(succeeded));
    let (branch, mut rest) = (if succeeded { THEN } else { OTHERWISE }, reply.body);
    for (_, op) in fields(request).filter(|(number, _)| *number == branch) {
        let Some((arm, request)) = arm_of(op.bytes()) else { continue };
        let Some(step) = Reply::take(&mut rest) else { return };
        put_message(out, 3, |out| put_message(out, arm as u8, |out| put_step(out, arm, request, &step)));
    }
}

/// Whether the realm has cut the result of any step of a transaction.
pub fn is_txn_partial(request: &[u8], reply: &Reply<'_>) -> bool {
    let branch = if reply.flags & reply_flag::SUCCEEDED != 0 { THEN } else { OTHERWISE };
    let mut steps =
        fields(request).filter(|(number, _)| *number == branch).filter_map(|(_, op)| arm_of(op.bytes()));
    let mut rest = reply.body;
    steps.any(|(arm, request)| {
        Reply::take(&mut rest).is_some_and(|step| {
            step.flags & reply_flag::PARTIAL != 0 || arm == arm::TXN && is_txn_partial(request, &step)
        })
    })
}

/// Like `put_txn`, for a transaction that `parse_guarded` has recognised.
pub fn put_guarded(out: &mut Vec<u8>, reply: &Reply<'_>) {
    let succeeded = reply.flags & reply_flag::SUCCEEDED != 0 || planted::is(Bug::SaySucceeded);
    put_number(out, 2, u64::from(succeeded));
    let Some(step) = Reply::take(&mut &reply.body[..]) else { return };
    let arm = if succeeded { arm::PUT } else { arm::RANGE };
    put_message(out, 3, |out| {
        put_message(out, arm as u8, |out| {
            put_revision(out, step.revision);
            match Found::open(step.body).filter(|_| !succeeded) {
                Some(found) => RangeOptions::default().put(out, found.bytes, found.count),
                None => put_put(out, &step),
            }
        });
    });
}

fn put_step(out: &mut Vec<u8>, arm: u64, request: &[u8], step: &Reply<'_>) {
    if arm == arm::TXN {
        put_message(out, 1, |_| {});
        return put_txn(out, request, step);
    }
    put_revision(out, step.revision);
    match arm {
        arm::PUT => put_put(out, step),
        arm::DELETE => put_delete(out, step),
        _ => {
            if let (Ok((_, _, options)), Some(found)) = (range::parse(request), Found::open(step.body)) {
                options.put(out, found.bytes, found.count);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_base::Rng;
    use quorate_realms::kv::ops::{RECORD, Write};
    use quorate_realms::reply::{self, Status};
    use quorate_wire::protobuf::{put_bytes, put_message};

    use super::*;

    /// Draws a transaction like those of Kubernetes, sometimes with an extra, missing or changed field.
    fn draw(rng: &mut Rng) -> Vec<u8> {
        let mut message = Vec::new();
        let key = |rng: &mut Rng| if rng.chance(0.9) { &b"/registry/pods/a"[..] } else { &b"b"[..] };
        let seldom = |rng: &mut Rng| rng.chance(0.05);
        put_message(&mut message, 1, |out| {
            put_number(out, 1, u64::from(seldom(rng)));
            put_number(out, 2, if seldom(rng) { rng.below(5) } else { 2 });
            put_bytes(out, 3, key(rng));
            put_number(
                out,
                if seldom(rng) { 4 } else { 6 },
                if seldom(rng) { u64::MAX } else { rng.below(9) },
            );
            put_bytes(out, 64, if seldom(rng) { b"c" } else { b"" });
        });
        for _ in 0..if seldom(rng) { 2 } else { 1 } {
            put_message(&mut message, 2, |out| {
                put_message(out, if seldom(rng) { 3 } else { 2 }, |out| {
                    put_bytes(out, 1, key(rng));
                    put_bytes(out, 2, &vec![7; rng.below(300) as usize]);
                    put_number(out, 3, rng.below(2));
                    put_number(out, 4 + rng.below(3) as u8, u64::from(seldom(rng)));
                });
            });
        }
        if rng.chance(0.7) {
            put_message(&mut message, 3, |out| {
                put_message(out, 1, |out| {
                    put_bytes(out, 1, key(rng));
                    put_number(out, 3 + rng.below(6) as u8, u64::from(seldom(rng)));
                });
            });
        }
        if seldom(rng) {
            message.truncate(rng.below(message.len() as u64) as usize);
        }
        message
    }

    #[test]
    fn a_guarded_put_equals_its_transaction() {
        let (mut rng, mut guarded) = (Rng::new(8), 0);
        for _ in 0..20_000 {
            let message = draw(&mut rng);
            let Some(found) = parse_guarded(&message) else { continue };
            let txn = Op::Txn(parse_txn(&message, &mut 0).unwrap());
            assert_eq!(Guarded::of(Write::open(&encode(txn).unwrap()).unwrap()), Some(found));
            guarded += 1;

            // Both encoders produce the same response, for either branch.
            let (mut body, branch) = (Vec::new(), rng.chance(0.5));
            let mut record = vec![0; RECORD];
            record.extend_from_slice(b"k");
            (record[32], record[8]) = (1, 5);
            record.resize(RECORD + 8, 0);
            if branch || found.gets {
                let start = reply::begin(&mut body);
                if !branch {
                    body.extend_from_slice(&[1, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0]);
                }
                if !branch || found.put.flags != 0 {
                    body.extend_from_slice(&record);
                }
                reply::finish(&mut body, start, Status::Ok, 0, 9);
            }
            let flags = if branch { reply_flag::SUCCEEDED } else { 0 };
            let reply = Reply { status: Status::Ok, flags, revision: 9, body: &body };
            let [mut one, mut other] = [Vec::new(), Vec::new()];
            put_guarded(&mut one, &reply);
            put_txn(&mut other, &message, &reply);
            assert_eq!(one, other);
        }
        assert!((5_000..18_000).contains(&guarded), "{guarded} of them");
    }
}
