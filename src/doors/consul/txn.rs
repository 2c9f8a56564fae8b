//! `/v1/txn`: atomic operations on keys, nodes, services and checks. A read-only transaction bypasses the log.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use quorate_realms::catalog::fields::Fields;
use quorate_realms::catalog::ops::{Found, Op, Verb};
use quorate_realms::catalog::records::{Entry, Node};
use quorate_realms::catalog::{State, look};
use serde_json::{Map, Value};

use crate::catalog::{CheckParts, ServiceParts};
use crate::context::Context;
use crate::cursor::ListCursor;
use crate::definitions::Registrant;
use crate::json::{Object, put_list};
use crate::kv::VALUE_MAX;
use crate::lists::{BYTES, SCANS};
use crate::ops::{Applied, Ops, Plan, WriteResult};
use crate::progress::{Progress, ReadResult, ready};
use crate::records::{parse_uuid, put_check, put_entry, put_node, put_service};
use crate::refusal::Refused;
use crate::reply::Reply;
use crate::request::Request;
use crate::rights::On;
use crate::shapes;

const OPS_MAX: usize = 128;

fn verb(name: &str) -> Option<Verb> {
    Some(match name {
        "get" => Verb::Get,
        "set" => Verb::Set,
        "cas" => Verb::Cas,
        "delete" => Verb::Delete,
        "delete-cas" => Verb::DeleteCas,
        "delete-tree" => Verb::DeleteTree,
        "lock" => Verb::Lock,
        "unlock" => Verb::Unlock,
        "get-or-empty" => Verb::GetOrEmpty,
        "get-tree" => Verb::GetTree,
        "check-session" => Verb::CheckSession,
        "check-index" => Verb::CheckIndex,
        "check-not-exists" => Verb::CheckNotExists,
        _ => return None,
    })
}

pub fn run(request: &Request, context: &Context<'_>, ops: &mut Ops) -> WriteResult {
    let Parsed { only_reads, failures } = read(request, context, ops)?;
    if !failures.is_empty() {
        let mut reply = Reply::default();
        put_failures(&mut reply, failures.iter().map(|(nth, why)| (*nth, &why[..])));
        reply.body.push(b'}');
        return Ok(Plan::Respond(reply.into()));
    }
    ops.report();
    Ok(if only_reads { Plan::NeedsState } else { Plan::Commit(finish) })
}

struct Parsed {
    only_reads: bool,
    /// The number and error text of each invalid operation.
    failures: Vec<(u32, String)>,
}

/// Parses the body and appends its valid operations to `ops`.
fn read(request: &Request, context: &Context<'_>, ops: &mut Ops) -> Result<Parsed, Refused> {
    let bad = |why: String| Refused::new(400, format!("Failed to parse body: {why}"));
    let all: Vec<Value> = match serde_json::from_slice(&request.body) {
        Ok(all) => all,
        Err(_) if request.body.is_empty() => return Err(bad("EOF".into())),
        Err(why) => return Err(bad(why.to_string())),
    };
    if all.len() > OPS_MAX {
        let text = format!("Transaction contains too many operations ({} > {OPS_MAX})", all.len());
        return Err(Refused::new(413, text));
    }
    let (mut only_reads, mut failures) = (true, Vec::new());
    for (nth, one) in all.iter().enumerate() {
        let Some(object) = one.as_object() else {
            return Err(bad("json: an operation is not an object".into()));
        };
        let kinds = ["KV", "Node", "Service", "Check"];
        let kind = kinds.into_iter().find_map(|kind| Some((kind, shapes::get(object, kind).as_object()?)));
        let Some((kind, fields)) = kind else {
            let what = object
                .keys()
                .next()
                .map_or("no operation specified".into(), |name| format!("json: unknown field {name:?}"));
            return Err(bad(what));
        };
        let name = shapes::text(fields, "Verb").map_err(bad)?;
        let Some(verb) = verb(name).filter(|verb| kind == "KV" || *verb as u8 <= Verb::DeleteCas as u8)
        else {
            failures.push((nth as u32, format!("unknown {kind} verb {name:?}")));
            continue;
        };
        only_reads &= verb.reads_only();
        let done = match kind {
            "KV" => read_key(verb, fields, ops)?,
            "Node" => read_node(verb, fields, context.datacenter(), ops)?,
            "Service" => read_service(verb, fields, ops)?,
            _ => {
                read_check(verb, fields, Registrant { is_local: false, ..context.registrant(request) }, ops)?
            }
        };
        failures.extend(done.err().map(|why| (nth as u32, why)));
    }
    Ok(Parsed { only_reads, failures })
}

/// The outer error rejects the whole request. The inner error is reported for the one invalid operation.
type ParsedOp = Result<Result<(), String>, Refused>;

fn decode_error(why: String) -> Refused {
    Refused::new(400, format!("Failed to parse body: {why}"))
}

fn read_key(verb: Verb, fields: &Map<String, Value>, ops: &mut Ops) -> ParsedOp {
    let key = shapes::text(fields, "Key").map_err(decode_error)?;
    let value = shapes::text(fields, "Value").map_err(decode_error)?;
    let value = STANDARD.decode(value).map_err(|why| decode_error(format!("illegal base64 data: {why}")))?;
    if value.len() > VALUE_MAX {
        let text = format!("Value for key {key:?} is too large ({} > {VALUE_MAX} bytes)", value.len());
        return Err(Refused::new(413, text));
    }
    if key.is_empty() && !matches!(verb, Verb::DeleteTree | Verb::GetTree) {
        return Ok(Err("Must provide key".into()));
    }
    let session = shapes::text(fields, "Session").map_err(decode_error)?;
    let known = parse_uuid(session);
    if known.is_none() && !session.is_empty() {
        return Ok(Err(format!("invalid session {session:?}")));
    }
    let number = |name| shapes::get(fields, name).as_u64().unwrap_or(0);
    let (flags, modify) = (number("Flags"), number("Index"));
    ops.push(&Op::Key(
        verb,
        key.as_bytes(),
        Entry { flags, modify, session: known, value: &value, ..Entry::default() },
    ));
    Ok(Ok(()))
}

/// Returns an operation's node, service or check, and its expected `ModifyIndex`.
fn operand(fields: &Map<String, Value>, name: &str) -> (Map<String, Value>, u64) {
    let operand = shapes::get(fields, name).as_object().cloned().unwrap_or_default();
    let index = shapes::get(&operand, "ModifyIndex").as_u64().unwrap_or(0);
    (operand, index)
}

fn read_node(verb: Verb, fields: &Map<String, Value>, datacenter: &str, ops: &mut Ops) -> ParsedOp {
    let (mut node, modify) = operand(fields, "Node");
    if shapes::text(&node, "Datacenter").is_ok_and(str::is_empty) {
        node.insert("Datacenter".into(), datacenter.into());
    }
    let text = |name| shapes::text(&node, name).map_err(decode_error);
    let (name, id, address) = (text("Node")?, text("ID")?, text("Address")?);
    let body = shapes::node_body(&node).map_err(decode_error)?;
    ops.push(&Op::Node(verb, Node { modify, name, id, address, body: &body, ..Node::default() }));
    Ok(Ok(()))
}

fn read_service(verb: Verb, fields: &Map<String, Value>, ops: &mut Ops) -> ParsedOp {
    let (service, modify) = operand(fields, "Service");
    let parts = ServiceParts::read(&service, "Service")?;
    let node = shapes::text(fields, "Node").map_err(decode_error)?;
    let mut record = parts.record();
    record.modify = modify;
    ops.push(&Op::Service(verb, node, record));
    Ok(Ok(()))
}

fn read_check(verb: Verb, fields: &Map<String, Value>, by: Registrant, ops: &mut Ops) -> ParsedOp {
    let (check, modify) = operand(fields, "Check");
    let node = shapes::text(&check, "Node").map_err(decode_error)?;
    let parts = CheckParts::read(&check, by)?;
    let mut record = parts.record(&check)?;
    record.modify = modify;
    ops.push(&Op::Check(verb, node, record));
    Ok(Ok(()))
}

fn put_failures<'a>(reply: &mut Reply, failures: impl Iterator<Item = (u32, &'a str)>) {
    reply.status = 409;
    reply.body.clear();
    reply.body.extend_from_slice(b"{\"Results\":null,\"Errors\":");
    put_list(&mut reply.body, failures, |out, (nth, why)| {
        let mut object = Object::begin(out);
        object.number("OpIndex", nth.into());
        object.text("What", why);
        object.end();
    });
}

fn put_result(out: &mut Vec<u8>, found: Found<'_>) {
    let mut object = Object::begin(out);
    match found {
        Found::Key(key, entry) => put_entry(object.name("KV"), key, &entry),
        Found::Node(node) => put_node(object.name("Node"), &node),
        Found::Service(service) => put_service(object.name("Service"), &service),
        Found::Check(node, check, service) => put_check(object.name("Check"), node, &check, &service),
        Found::Grant(..) => {} // Transactions have no ACL operations.
    }
    object.end();
}

fn put_results(reply: &mut Reply, found: &[u8]) {
    reply.body.extend_from_slice(b"{\"Results\":");
    let mut fields = Fields(found);
    put_list(&mut reply.body, std::iter::from_fn(|| Found::take(&mut fields)), put_result);
    reply.body.extend_from_slice(b",\"Errors\":null");
}

fn finish(_: &Request, applied: &Applied<'_>, reply: &mut Reply) -> Result<(), Refused> {
    if applied.refused {
        put_failures(reply, applied.failures());
    } else {
        put_results(reply, applied.body);
    }
    reply.body.push(b'}');
    Ok(())
}

/// Runs a read-only transaction. Like a list, its response is written over several turns, as fast as the client reads.
pub fn run_read_only(
    request: &Request,
    context: &Context<'_>,
    state: &State,
    reply: &mut Reply,
) -> ReadResult {
    if !reply.cursor.has_begun {
        let mut ops = Ops::bare();
        read(request, context, &mut ops)?;
        reply.header("X-Consul-Knownleader", "true");
        reply.header("X-Consul-Lastcontact", "0");
        let (mut fields, mut failures) = (Fields(&ops.payload), Vec::new());
        for (nth, op) in (0..).zip(std::iter::from_fn(|| Op::take(&mut fields))) {
            let result =
                state.judge(&context.rights, &op).and_then(|()| look(state, &context.rights, &op, |_| {}));
            failures.extend(result.err().map(|error| (nth, error)));
        }
        if !failures.is_empty() {
            put_failures(reply, failures.iter().map(|(nth, error)| (*nth, &error[..])));
            return end_read_only(request, reply);
        }
        (reply.cursor.ops, reply.cursor.has_begun) = (ops.payload, true);
        reply.body.extend_from_slice(b"{\"Results\":[");
    }
    let progress = put_next_results(context, state, reply);
    reply.cursor.has_hidden |= context.rights.has_hidden();
    ready!(progress);
    reply.body.extend_from_slice(b"],\"Errors\":null");
    end_read_only(request, reply)
}

/// Writes one turn's part of the results. No operation can fail, because all have been checked against this state.
fn put_next_results(context: &Context<'_>, state: &State, reply: &mut Reply) -> Progress {
    let Reply { cursor: ListCursor { ops, op_offset, next, rows, .. }, body, work, .. } = reply;
    let mut put = |body: &mut Vec<u8>, found: Found<'_>| {
        body.extend((*rows > 0).then_some(b','));
        *rows += 1;
        put_result(body, found);
    };
    let (mut fields, full, mut visits) = (Fields(&ops[*op_offset..]), body.len() + BYTES, 0);
    while let Some(op) = Op::take(&mut fields) {
        if body.len() >= full {
            return Progress::Continue;
        }
        if let Op::Key(Verb::GetTree, prefix, _) = op {
            // If all keys are hidden, the first one is enough to report that.
            let most = if context.rights.may_read_below(prefix) { usize::MAX } else { 1 };
            for (key, entry) in state.entries(prefix, &std::mem::take(next)).take(most) {
                if visits == SCANS || body.len() >= full {
                    *next = key;
                    return Progress::Continue;
                }
                visits += 1;
                if context.can_read(On::Key, &key) {
                    put(body, Found::Key(&key, entry));
                }
            }
        } else {
            let _ = look(state, &context.rights, &op, |found| put(body, found));
        }
        *op_offset = ops.len() - fields.0.len();
    }
    *work += visits * quorate_base::work::RECORD;
    Progress::Done
}

fn end_read_only(request: &Request, reply: &mut Reply) -> ReadResult {
    let rest = br#","Index":1,"LastContact":0,"KnownLeader":true,"ConsistencyLevel":"","NotModified":false,"Backend":0,"ResultsFilteredByACLs":"#;
    reply.body.extend_from_slice(rest);
    reply.put_bool(reply.cursor.has_hidden && !request.token.is_empty());
    reply.body.push(b'}');
    Ok(Progress::Done)
}
