//! `/v1/txn`: atomic operations on keys, nodes, services and checks. A read-only transaction
//! bypasses the log.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

use crate::door::catalog::{CheckParts, ServiceParts};
use crate::door::cursor::ListCursor;
use crate::door::definitions::Registrant;
use crate::door::json::BODY_BYTE;
use crate::door::kv::VALUE_MAX;
use crate::door::prelude::*;

use crate::door::records::{parse_uuid, put_check, put_entry, put_node, put_service};
use crate::realm::fields::FieldReader;
use crate::realm::ops::OpResult;
use crate::realm::records::{Check, Entry, Node, Service};
use crate::realm::{check_read, execute_read};

const OPS_MAX: usize = 128;

/// Larger results of a transaction that writes are converted to JSON in parts of this size, because
/// escapes can make them six times as large.
const RESULT_PART_BYTES: usize = 256 << 10;

fn parse_verb(name: &str) -> Option<Verb> {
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
    let ParsedTxn { is_read_only, failures } = parse_ops(request, context, ops)?;
    if !failures.is_empty() {
        let mut reply = Reply::default();
        put_failures(&mut reply, failures.iter().map(|(index, error)| (*index, &error[..])));
        reply.body.push(b'}');
        return Ok(WritePlan::Respond(reply.into()));
    }
    ops.enable_txn_mode();
    Ok(if is_read_only { WritePlan::NeedsState } else { WritePlan::Commit(respond) })
}

struct ParsedTxn {
    is_read_only: bool,
    /// The position in the transaction and the error text of each invalid operation.
    failures: Vec<(u32, String)>,
}

/// Parses the body and appends its valid operations to `ops`.
fn parse_ops(
    request: &Request,
    context: &Context<'_>,
    ops: &mut Ops,
) -> Result<ParsedTxn, ApiError> {
    let items: Vec<Value> = match schema::parse_body(&request.body, context.meter)? {
        Ok(items) => items,
        Err(_) if request.body.is_empty() => return Err(parse_error("EOF".into())),
        Err(error) => return Err(parse_error(error.to_string())),
    };

    if items.len() > OPS_MAX {
        let text =
            format!("Transaction contains too many operations ({} > {OPS_MAX})", items.len());
        return Err(ApiError::new(413, text));
    }

    let mut is_read_only = true;
    let mut failures = Vec::new();
    for (index, item) in items.iter().enumerate() {
        let object = item
            .as_object()
            .ok_or_else(|| parse_error("json: an operation is not an object".into()))?;

        let kinds = ["KV", "Node", "Service", "Check"];
        let kind =
            kinds.into_iter().find_map(|kind| Some((kind, schema::get(object, kind).as_object()?)));
        let Some((kind, fields)) = kind else {
            let unknown_field =
                object.keys().next().map(|name| format!("json: unknown field {name:?}"));
            return Err(parse_error(unknown_field.unwrap_or("no operation specified".into())));
        };

        let verb_name = schema::text(fields, "Verb").map_err(parse_error)?;
        let Some(verb) = parse_verb(verb_name)
            .filter(|verb| kind == "KV" || *verb as u8 <= Verb::DeleteCas as u8)
        else {
            failures.push((index as u32, format!("unknown {kind} verb {verb_name:?}")));
            continue;
        };

        is_read_only &= verb.is_read_only();
        let result = match kind {
            "KV" => parse_key_op(verb, fields, ops)?,
            "Node" => parse_node_op(verb, fields, context.datacenter(), ops)?,
            "Service" => parse_service_op(verb, fields, ops)?,
            _ => parse_check_op(
                verb,
                fields,
                Registrant { is_local: false, ..context.registrant(request) },
                ops,
            )?,
        };
        failures.extend(result.err().map(|error| (index as u32, error)));
    }
    Ok(ParsedTxn { is_read_only, failures })
}

/// The result of parsing one operation. The outer error rejects the whole request. The inner error
/// is reported for this operation only.
type ParsedOp = Result<Result<(), String>, ApiError>;

fn parse_error(error: String) -> ApiError {
    bad_request(format!("Failed to parse body: {error}"))
}

fn parse_key_op(verb: Verb, fields: &JsonObject, ops: &mut Ops) -> ParsedOp {
    let key = schema::text(fields, "Key").map_err(parse_error)?;
    let value = schema::text(fields, "Value").map_err(parse_error)?;
    let value = STANDARD
        .decode(value)
        .map_err(|error| parse_error(format!("illegal base64 data: {error}")))?;
    if value.len() > VALUE_MAX {
        let text =
            format!("Value for key {key:?} is too large ({} > {VALUE_MAX} bytes)", value.len());
        return Err(ApiError::new(413, text));
    }
    if key.is_empty() && !matches!(verb, Verb::DeleteTree | Verb::GetTree) {
        return Ok(Err("Must provide key".into()));
    }
    let session = schema::text(fields, "Session").map_err(parse_error)?;
    let session_id = parse_uuid(session);
    if session_id.is_none() && !session.is_empty() {
        return Ok(Err(format!("invalid session {session:?}")));
    }
    let read_number = |name| schema::get(fields, name).as_u64().unwrap_or(0);
    let flags = read_number("Flags");
    let modify = read_number("Index");
    let entry = Entry { flags, modify, session: session_id, value: &value, ..Entry::default() };
    ops.push(&Op::Key(verb, key.as_bytes(), entry));
    Ok(Ok(()))
}

/// Returns the node, service or check in the field `name` of an operation, and the `ModifyIndex`
/// that the operation expects.
fn operand(fields: &JsonObject, name: &str) -> (JsonObject, u64) {
    let operand = schema::get(fields, name).as_object().cloned().unwrap_or_default();
    let index = schema::get(&operand, "ModifyIndex").as_u64().unwrap_or(0);
    (operand, index)
}

fn parse_node_op(verb: Verb, fields: &JsonObject, datacenter: &str, ops: &mut Ops) -> ParsedOp {
    let (mut node, modify) = operand(fields, "Node");
    if schema::text(&node, "Datacenter").is_ok_and(str::is_empty) {
        node.insert("Datacenter".into(), datacenter.into());
    }
    let text = |name| schema::text(&node, name).map_err(parse_error);
    let name = text("Node")?;
    let id = text("ID")?;
    let address = text("Address")?;
    let body = schema::normalize(schema::NODE, &node).map_err(parse_error)?;
    ops.push(&Op::Node(verb, Node { modify, name, id, address, body: &body, ..Node::default() }));
    Ok(Ok(()))
}

fn parse_service_op(verb: Verb, fields: &JsonObject, ops: &mut Ops) -> ParsedOp {
    let (service, modify) = operand(fields, "Service");
    let parts = ServiceParts::parse(&service, "Service")?;
    let node = schema::text(fields, "Node").map_err(parse_error)?;
    ops.push(&Op::Service(verb, node, Service { modify, ..parts.record() }));
    Ok(Ok(()))
}

fn parse_check_op(
    verb: Verb,
    fields: &JsonObject,
    registrant: Registrant,
    ops: &mut Ops,
) -> ParsedOp {
    let (check, modify) = operand(fields, "Check");
    let node = schema::text(&check, "Node").map_err(parse_error)?;
    let parts = CheckParts::parse(&check, registrant)?;
    ops.push(&Op::Check(verb, node, Check { modify, ..parts.record(&check)? }));
    Ok(Ok(()))
}

fn put_failures<'a>(reply: &mut Reply, failures: impl Iterator<Item = (u32, &'a str)>) {
    reply.status = 409;
    reply.body.clear();
    reply.body.extend_from_slice(b"{\"Results\":null,\"Errors\":");
    put_list(&mut reply.body, failures, |out, (index, error)| {
        let mut object = ObjectWriter::begin(out);
        object.number("OpIndex", index.into());
        object.text("What", error);
        object.end();
    });
}

fn put_result(out: &mut Vec<u8>, result: OpResult<'_>) {
    let mut object = ObjectWriter::begin(out);
    match result {
        OpResult::Key(key, entry) => put_entry(object.field("KV"), key, &entry),
        OpResult::Node(node) => put_node(object.field("Node"), &node),
        OpResult::Service(service) => put_service(object.field("Service"), &service),
        OpResult::Check(node, check, service) => {
            put_check(object.field("Check"), node, &check, &service)
        }
        OpResult::Grant(..) => {} // Transactions have no ACL operations.
    }
    object.end();
}

fn respond(_: &Request, result: &ApplyResult<'_>, reply: &mut Reply) -> Result<(), ApiError> {
    if result.is_rejected {
        put_failures(reply, result.failures());
        reply.body.push(b'}');
        return Ok(());
    }

    reply.body.extend_from_slice(b"{\"Results\":[");
    reply.cursor.results = result.body.to_vec();
    if result.body.len() <= RESULT_PART_BYTES {
        put_results_up_to(reply, usize::MAX);
    }
    Ok(())
}

/// Writes the next part of a response whose results `respond` has left in the cursor.
pub fn put_pending_results(reply: &mut Reply, meter: &Meter) {
    let start = reply.body.len();
    put_results_up_to(reply, start + RESULT_PART_BYTES);
    meter.charge_each(BODY_BYTE, reply.body.len() - start);
}

/// Converts results until the body has the length `end_len`. Ends the body after the last one.
fn put_results_up_to(reply: &mut Reply, end_len: usize) {
    let Reply { cursor: ListCursor { results, result_offset, .. }, body, .. } = reply;
    while body.len() < end_len {
        let mut fields = FieldReader(&results[*result_offset..]);
        let Some(result) = OpResult::take(&mut fields) else {
            *results = Vec::new();
            return body.extend_from_slice(b"],\"Errors\":null}");
        };

        body.extend((*result_offset > 0).then_some(b','));
        put_result(body, result);
        *result_offset = results.len() - fields.0.len();
    }
}

/// Runs a read-only transaction. Its response is written over several turns, as fast as the client
/// reads it.
pub fn run_read_only(
    request: &Request,
    context: &Context<'_>,
    state: Reader<'_>,
    reply: &mut Reply,
) -> ReadResult {
    if !reply.cursor.has_started {
        let mut ops = Ops::without_header();
        parse_ops(request, context, &mut ops)?;
        reply.add_header("X-Consul-Knownleader", "true");
        reply.add_header("X-Consul-Lastcontact", "0");

        let mut fields = FieldReader(&ops.payload);
        let mut failures = Vec::new();
        for (index, op) in (0..).zip(std::iter::from_fn(|| Op::take(&mut fields))) {
            // A separate view frees the evicted leaf of each operation.
            let view = state.should_pause().then(|| state.view());
            let state = view.as_ref().map_or(state, |view| view.read(context.meter));
            context.meter.check()?;

            let result = match state.authorize(&context.authorizer, &op) {
                Ok(()) => check_read(state, &context.authorizer, &op)?,
                denial => denial,
            };
            failures.extend(result.err().map(|error| (index, error)));
        }
        if !failures.is_empty() {
            put_failures(reply, failures.iter().map(|(index, error)| (*index, &error[..])));
            return end_read_only(request, reply);
        }

        reply.cursor.ops = ops.payload;
        reply.cursor.has_started = true;
        reply.body.extend_from_slice(b"{\"Results\":[");
    }

    let progress = put_next_results(context, state, reply);
    reply.cursor.has_filtered |= context.authorizer.has_filtered();
    ready!(progress?);
    reply.body.extend_from_slice(b"],\"Errors\":null");
    end_read_only(request, reply)
}

/// Writes as many results as one turn allows. No operation can fail here, because `run_read_only`
/// has already checked each of them against this state.
fn put_next_results(
    context: &Context<'_>,
    state: Reader<'_>,
    reply: &mut Reply,
) -> Result<Progress, ReadError> {
    let mut step_limit = reply.step_limit(state);
    let Reply { cursor: ListCursor { ops, op_offset, next_key, row_count, .. }, body, .. } = reply;
    let mut append_result = |body: &mut Vec<u8>, result: OpResult<'_>| {
        let start = body.len();
        body.extend((*row_count > 0).then_some(b','));
        *row_count += 1;
        put_result(body, result);
        context.meter.charge_each(BODY_BYTE, body.len() - start);
    };

    // The cursor follows each result, so that a worker can continue after any error.
    let mut fields = FieldReader(&ops[*op_offset..]);
    while let Some(op) = Op::take(&mut fields) {
        if let Op::Key(Verb::GetTree, prefix, _) = op {
            // If the caller may read no key under the prefix, visit only the first key. That is
            // enough to record that ACLs filtered the results.
            let limit = if context.authorizer.can_read_any_under(prefix) { usize::MAX } else { 1 };
            let mut entries = state.entries(prefix, next_key)?;
            for _ in 0..limit {
                let Some((key, entry)) = entries.try_next()? else { break };
                if step_limit.is_reached(body.len()) {
                    return Ok(Progress::Continue);
                }
                if context.can_read(Resource::Key, &key) {
                    append_result(body, OpResult::Key(&key, state.load(&key, entry)?));
                }
                *next_key = key;
                next_key.push(0);
            }
        } else if step_limit.is_reached(body.len()) {
            return Ok(Progress::Continue);
        } else {
            let emit = |result: OpResult<'_>| append_result(body, result);
            _ = execute_read(state, &context.authorizer, &op, emit)?;
        }

        next_key.clear();
        *op_offset = ops.len() - fields.0.len();
    }
    Ok(Progress::Done)
}

fn end_read_only(request: &Request, reply: &mut Reply) -> ReadResult {
    let trailer = concat!(
        r#","Index":1,"LastContact":0,"KnownLeader":true,"ConsistencyLevel":"","#,
        r#""NotModified":false,"Backend":0,"ResultsFilteredByACLs":"#,
    );
    reply.body.extend_from_slice(trailer.as_bytes());
    reply.put_bool(reply.cursor.has_filtered && !request.token.is_empty());
    reply.body.push(b'}');
    Ok(Progress::Done)
}
