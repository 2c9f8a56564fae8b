//! Parses requests that change keys or leases, and encodes their responses.

use quorate_api::{Meter, Rate};
use quorate_base::work::COMMAND_COST;
use quorate_codecs::etcd::{
    self, CompareResult, CompareTarget, DeleteRangeRequest, DeleteRangeResponse, EmptyResponse,
    LeaseGrantRequest, PutRequest, PutResponse, RangeRequest, RequestOp, ResponseOp, TxnRequest,
    TxnResponse,
};
use quorate_codecs::protobuf::{
    Value, fields, put_message, put_number, put_prefix, repeated_field, varint_len,
};
use quorate_frames::reply::Reply;
use quorate_kv::ops::{
    self, Compare, CompareOp, Delete, Grant, GuardedPut, Node, Op, Put, PutRef, RangeResult,
    Record, Step, TTL_S_MAX, TXN_MAX, Target, Txn, flag, reply_flag,
};

use crate::door::codec::grpc::{
    KEY_NOT_FOUND, LEASE_PROVIDED, LEASE_TOO_LONG, RpcResult, TOO_MANY_OPS, VALUE_PROVIDED, code,
    rpc_error,
};
use crate::door::codec::range::{self, RangeOptions, check_key, check_parsed};
use crate::door::codec::records::{put_record, put_revision};

pub fn parse_put(message: &[u8]) -> RpcResult<PutRef<'_>> {
    let mut put = PutRef::default();
    let mut reader = fields(message);
    for (number, value) in &mut reader {
        let mut set_flag =
            |flag: u16| if value.number() != 0 { put.flags |= flag } else { put.flags &= !flag };
        match number {
            PutRequest::KEY => put.key = value.bytes(),
            PutRequest::VALUE => put.value = value.bytes(),
            PutRequest::LEASE => put.lease = value.number(),
            PutRequest::PREV_KV => set_flag(flag::PREV_KV),
            PutRequest::IGNORE_VALUE => set_flag(flag::KEEP_VALUE),
            PutRequest::IGNORE_LEASE => set_flag(flag::KEEP_LEASE),
            _ => {}
        }
    }
    check_parsed(&reader)?;
    check_key(put.key)?;
    if put.flags & flag::KEEP_VALUE != 0 && !put.value.is_empty() {
        return Err(VALUE_PROVIDED);
    }
    if put.flags & flag::KEEP_LEASE != 0 && put.lease != 0 {
        return Err(LEASE_PROVIDED);
    }
    Ok(put)
}

pub fn parse_delete(message: &[u8]) -> RpcResult<Delete> {
    let mut delete = Delete::default();
    let mut reader = fields(message);
    for (number, value) in &mut reader {
        match number {
            DeleteRangeRequest::KEY => delete.key = value.bytes().to_vec(),
            DeleteRangeRequest::RANGE_END => delete.end = value.bytes().to_vec(),
            DeleteRangeRequest::PREV_KV => {
                delete.flags = u16::from(value.number() != 0) * flag::PREV_KV
            }
            _ => {}
        }
    }
    check_parsed(&reader)?;
    check_key(&delete.key)?;
    Ok(delete)
}

/// Parses a `TxnRequest`. Also charges for encoding and checking its steps.
pub fn parse_txn(message: &[u8], meter: &Meter) -> RpcResult<Txn> {
    let mut nodes = Vec::new();
    let mut step_count = 0;
    let result = parse_node(message, TXN_MAX, &mut nodes, &mut step_count);

    meter.charge_each(Rate::units(COMMAND_COST), step_count.min(ops::TXN_STEPS_MAX));
    result.map(|_| Txn { nodes })
}

/// Recognises a guarded put: a transaction that puts a key if the key has a given mod revision, and
/// otherwise reads that key or does nothing. The result borrows from `message`. Returns `None` for
/// any other transaction.
pub fn parse_guarded(message: &[u8]) -> Option<GuardedPut<'_>> {
    let [mut compare, mut then, mut otherwise] = [None; 3];
    let mut reader = fields(message);
    for (number, value) in &mut reader {
        let slot = match number {
            TxnRequest::COMPARE => &mut compare,
            TxnRequest::SUCCESS => &mut then,
            TxnRequest::FAILURE => &mut otherwise,
            _ => continue,
        };
        if slot.replace(value.bytes()).is_some() {
            return None;
        }
    }

    let (RequestOp::PUT, put) = parse_oneof(then?)? else { return None };
    let put = parse_put(put).ok()?;

    let mut compare_key = &[][..];
    let mut target = 0;
    let mut revision = 0;
    let mut compare_fields = fields(compare?);
    for (number, value) in &mut compare_fields {
        match number {
            etcd::Compare::RESULT if value.number() == CompareResult::Equal as u64 => {}
            etcd::Compare::TARGET => target = value.number(),
            etcd::Compare::KEY => compare_key = value.bytes(),
            etcd::Compare::MOD_REVISION => revision = value.number(),
            _ => return None,
        }
    }
    if compare_key != put.key || target != CompareTarget::Mod as u64 || (revision as i64) < 0 {
        return None;
    }

    let get_on_failure = match otherwise.map(parse_oneof) {
        None => false,
        Some(Some((RequestOp::RANGE, get))) => {
            let mut get = fields(get);
            let is_same_key = get.next().is_some_and(|(number, value)| {
                number == RangeRequest::KEY && value.bytes() == put.key
            });
            if !is_same_key || get.next().is_some() || !get.is_valid() {
                return None;
            }
            true
        }
        Some(_) => return None,
    };

    let is_valid = reader.is_valid() && compare_fields.is_valid();
    is_valid.then_some(GuardedPut { put, revision, get_on_failure })
}

/// Appends a transaction to `nodes`, followed by its nested transactions, and returns its index in
/// `nodes`. `ops_max` limits the number of its compares and the number of operations in each of its
/// branches.
fn parse_node(
    message: &[u8],
    ops_max: usize,
    nodes: &mut Vec<Node>,
    step_count: &mut usize,
) -> RpcResult<u32> {
    let mut reader = fields(message);
    // The number of compares and of operations in each branch, indexed by field number.
    let mut field_counts = [0; TxnRequest::FAILURE as usize + 1];
    for (number, _) in &mut reader {
        if let Some(count) = field_counts.get_mut(number as usize) {
            *count += 1;
        }
    }
    check_parsed(&reader)?;

    let nested_ops_max =
        ops_max.checked_sub(field_counts.into_iter().max().unwrap_or(0)).ok_or(TOO_MANY_OPS)?;
    *step_count += field_counts[1..].iter().sum::<usize>();
    if *step_count > ops::TXN_STEPS_MAX {
        return Err(TOO_MANY_OPS);
    }

    let index = nodes.len();
    nodes.push(Node::default());
    for compare in repeated_field(message, TxnRequest::COMPARE) {
        nodes[index].compares.push(parse_compare(compare)?);
    }
    for field in [TxnRequest::SUCCESS, TxnRequest::FAILURE] {
        for op in repeated_field(message, field) {
            let step = parse_step(op, nested_ops_max, nodes, step_count)?;
            let node = &mut nodes[index];
            if field == TxnRequest::SUCCESS { &mut node.then } else { &mut node.otherwise }
                .push(step);
        }
    }
    Ok(index as u32)
}

/// Returns the field number and the message of the `oneof` variant that is set in a `RequestOp`.
fn parse_oneof(op: &[u8]) -> Option<(u64, &[u8])> {
    let variants =
        fields(op).filter(|(number, _)| (RequestOp::RANGE..=RequestOp::TXN).contains(number));
    variants.last().map(|(number, value)| (number, value.bytes()))
}

fn parse_step(
    op: &[u8],
    ops_max: usize,
    nodes: &mut Vec<Node>,
    step_count: &mut usize,
) -> RpcResult<Step> {
    Ok(match parse_oneof(op) {
        Some((RequestOp::RANGE, message)) => {
            let (key, end, options) = range::parse(message)?;
            Step::Range(options.to_txn_step(key, end))
        }
        Some((RequestOp::PUT, message)) => {
            let PutRef { key, value, lease, flags } = parse_put(message)?;
            Step::Put(Put { key: key.to_vec(), value: value.to_vec(), lease, flags })
        }
        Some((RequestOp::DELETE_RANGE, message)) => Step::Delete(parse_delete(message)?),
        Some((_, message)) => Step::Node(parse_node(message, ops_max, nodes, step_count)?),
        None => return Err(KEY_NOT_FOUND),
    })
}

fn parse_compare(message: &[u8]) -> RpcResult<Compare> {
    let mut key = &[][..];
    let mut end = &[][..];
    let mut result = 0;
    let mut target = 0;
    let mut operand_field = 0;
    let mut operand = Value::Varint(0);
    let mut reader = fields(message);
    for (number, value) in &mut reader {
        match number {
            etcd::Compare::RESULT => result = value.number() as i32,
            etcd::Compare::TARGET => target = value.number() as i32,
            etcd::Compare::KEY => key = value.bytes(),
            etcd::Compare::VERSION..=etcd::Compare::LEASE => {
                operand_field = number;
                operand = value;
            }
            etcd::Compare::RANGE_END => end = value.bytes(),
            _ => {}
        }
    }
    check_parsed(&reader)?;
    check_key(key)?;

    // Each comparison target has its own variant in the operand's `oneof`. An operand in another
    // variant counts as zero.
    let value_in = |field| if operand_field == field { operand } else { Value::Varint(0) };
    let (op, target) = translate_compare(result, target, value_in);
    Ok(Compare { key: key.to_vec(), end: end.to_vec(), op, target })
}

/// Translates etcd's codes for an operator and a target. `value_in` returns the operand that a
/// field holds.
fn translate_compare<'a>(
    result: i32,
    target: i32,
    value_in: impl Fn(u64) -> Value<'a>,
) -> (CompareOp, Target) {
    let op = CompareResult::try_from(result).map(|result| match result {
        CompareResult::Equal => CompareOp::Equal,
        CompareResult::Greater => CompareOp::Greater,
        CompareResult::Less => CompareOp::Less,
        CompareResult::NotEqual => CompareOp::NotEqual,
    });

    // Versions and revisions are never negative, so a negative operand gives the same result for
    // every key.
    let unsigned_compare =
        |op, field, make_target: fn(u64) -> Target| match value_in(field).number() {
            number if (number as i64) < 0 => {
                constant_compare(matches!(op, CompareOp::Greater | CompareOp::NotEqual))
            }
            number => (op, make_target(number)),
        };

    match (op, CompareTarget::try_from(target)) {
        // A comparison with an unknown operator is true, except that a comparison of values is
        // false for a missing key.
        (Err(_), Ok(CompareTarget::Value)) => (CompareOp::NotEqual, Target::Version(0)),
        (Err(_), _) => constant_compare(true),
        (Ok(op), Ok(CompareTarget::Version)) => {
            unsigned_compare(op, etcd::Compare::VERSION, Target::Version)
        }
        (Ok(op), Ok(CompareTarget::Create)) => {
            unsigned_compare(op, etcd::Compare::CREATE_REVISION, Target::Create)
        }
        (Ok(op), Ok(CompareTarget::Mod)) => {
            unsigned_compare(op, etcd::Compare::MOD_REVISION, Target::Mod)
        }
        (Ok(op), Ok(CompareTarget::Value)) => {
            (op, Target::Value(value_in(etcd::Compare::VALUE).bytes().to_vec()))
        }
        (Ok(op), Ok(CompareTarget::Lease)) => {
            (op, Target::Lease(value_in(etcd::Compare::LEASE).number()))
        }
        (Ok(op), Err(_)) => constant_compare(op == CompareOp::Equal),
    }
}

/// Builds a comparison that always yields `result`, by comparing with a version that no key has.
fn constant_compare(result: bool) -> (CompareOp, Target) {
    (if result { CompareOp::NotEqual } else { CompareOp::Equal }, Target::Version(u64::MAX))
}

/// Encodes an operation as a command payload. Also runs the checks that need no state, such as the
/// check for duplicate keys.
pub fn encode(op: Op) -> RpcResult<Vec<u8>> {
    let payload = op.encode();
    match ops::Write::open(&payload).map(ops::ArchivedWrite::check_for_etcd) {
        Some(Ok(())) => Ok(payload),
        Some(Err(status)) => Err(status.into()),
        None => Err(rpc_error(code::INTERNAL, "the request could not be encoded as a command")),
    }
}

/// Encodes a put, delete or transaction request as a command payload. `op_field` is its field
/// number in a `RequestOp`.
pub fn encode_command(op_field: u64, message: &[u8], meter: &Meter) -> RpcResult<Vec<u8>> {
    match op_field {
        RequestOp::PUT => {
            let PutRef { key, value, lease, flags } = parse_put(message)?;
            let mut payload = Vec::new();
            ops::write_put(&mut payload, key, value, lease, flags);
            Ok(payload)
        }
        RequestOp::DELETE_RANGE => encode(Op::Delete(parse_delete(message)?)),
        _ => encode(Op::Txn(parse_txn(message, meter)?)),
    }
}

pub fn parse_grant(message: &[u8]) -> RpcResult<Grant> {
    let mut ttl_s = 0;
    let mut lease = 0;
    let mut reader = fields(message);
    for (number, value) in &mut reader {
        match number {
            LeaseGrantRequest::TTL => ttl_s = value.number() as i64,
            LeaseGrantRequest::ID => lease = value.number(),
            _ => {}
        }
    }
    check_parsed(&reader)?;
    if ttl_s > TTL_S_MAX as i64 {
        return Err(LEASE_TOO_LONG);
    }
    Ok(Grant { lease, ttl_s: ttl_s.max(0) as u64 })
}

/// Appends the fields of a `PutResponse` that follow the header.
pub fn write_put_response(out: &mut Vec<u8>, reply: &Reply<'_>) {
    if let Some(prev_kv) = Record::decode_all(reply.body).next() {
        put_record(out, PutResponse::PREV_KV, &prev_kv);
    }
}

/// Appends the fields of a `DeleteRangeResponse` that follow the header.
pub fn write_delete_response(out: &mut Vec<u8>, reply: &Reply<'_>) {
    let (deleted_count, records) = reply.body.split_first_chunk::<8>().unwrap_or((&[0; 8], &[]));
    put_number(out, DeleteRangeResponse::DELETED, u64::from_le_bytes(*deleted_count));
    Record::decode_all(records)
        .for_each(|prev_kv| put_record(out, DeleteRangeResponse::PREV_KVS, &prev_kv));
}

/// Appends the fields of a `TxnResponse` that follow the header. `request` determines the type of
/// each step's reply.
pub fn write_txn_response(out: &mut Vec<u8>, request: &[u8], reply: &Reply<'_>) {
    let mut prefixes = Vec::new();
    write_steps(out, &mut prefixes, request, reply);
    let Some(start) = prefixes.first().map(|prefix| prefix.offset) else { return };

    let rest = out.split_off(start);
    let mut copied_len = 0;
    for Prefix { offset, field, length } in prefixes {
        out.extend_from_slice(&rest[copied_len..offset - start]);
        copied_len = offset - start;
        put_prefix(out, field, length);
    }
    out.extend_from_slice(&rest[copied_len..]);
}

/// The tag and the length of a nested transaction's response, which belong at `offset` of the
/// output. They are inserted at the end, because each insertion moves the nested bytes.
#[derive(Clone, Copy)]
struct Prefix {
    offset: usize,
    field: u64,
    length: usize,
}

/// Writes a `TxnResponse` without its `prefixes`. Returns the total size of these prefixes.
fn write_steps(
    out: &mut Vec<u8>,
    prefixes: &mut Vec<Prefix>,
    request: &[u8],
    reply: &Reply<'_>,
) -> usize {
    let succeeded = reply.flags & reply_flag::SUCCEEDED != 0;
    put_number(out, TxnResponse::SUCCEEDED, u64::from(succeeded));

    let branch = if succeeded { TxnRequest::SUCCESS } else { TxnRequest::FAILURE };
    let mut rest = reply.body;
    let mut prefix_bytes = 0;
    for (op_field, request) in repeated_field(request, branch).filter_map(parse_oneof) {
        let Some(step) = Reply::decode(&mut rest) else { break };
        if op_field == RequestOp::TXN {
            prefix_bytes += write_nested_txn(out, prefixes, request, &step);
            continue;
        }
        put_message(out, TxnResponse::RESPONSES, |out| {
            put_message(out, op_field, |out| write_op_response(out, op_field, request, &step))
        });
    }
    prefix_bytes
}

/// Like `write_steps`, for a step that is a transaction.
fn write_nested_txn(
    out: &mut Vec<u8>,
    prefixes: &mut Vec<Prefix>,
    request: &[u8],
    reply: &Reply<'_>,
) -> usize {
    let offset = out.len();
    let index = prefixes.len();
    let new_prefix = |field| Prefix { offset, field, length: 0 };
    prefixes.extend([TxnResponse::RESPONSES, ResponseOp::TXN].map(new_prefix));

    put_message(out, EmptyResponse::HEADER, |_| {});
    let mut prefix_bytes = write_steps(out, prefixes, request, reply);

    for prefix in prefixes[index..index + 2].iter_mut().rev() {
        prefix.length = out.len() - offset + prefix_bytes;
        prefix_bytes += 1 + varint_len(prefix.length as u64);
    }
    prefix_bytes
}

/// Whether the realm has truncated the result of any step of a transaction.
pub fn is_txn_partial(request: &[u8], reply: &Reply<'_>) -> bool {
    let branch = if reply.flags & reply_flag::SUCCEEDED != 0 {
        TxnRequest::SUCCESS
    } else {
        TxnRequest::FAILURE
    };
    let mut steps = repeated_field(request, branch).filter_map(parse_oneof);
    let mut rest = reply.body;
    steps.any(|(op_field, request)| {
        Reply::decode(&mut rest).is_some_and(|step| {
            step.flags & reply_flag::PARTIAL != 0
                || op_field == RequestOp::TXN && is_txn_partial(request, &step)
        })
    })
}

/// Appends the fields of the `TxnResponse` for a transaction that `parse_guarded` has recognised.
pub fn write_guarded_response(out: &mut Vec<u8>, reply: &Reply<'_>) {
    let succeeded = reply.flags & reply_flag::SUCCEEDED != 0;
    put_number(out, TxnResponse::SUCCEEDED, u64::from(succeeded));
    let Some(step) = Reply::decode(&mut &reply.body[..]) else { return };
    let op_field = if succeeded { ResponseOp::PUT } else { ResponseOp::RANGE };
    put_message(out, TxnResponse::RESPONSES, |out| {
        put_message(out, op_field, |out| {
            put_revision(out, step.revision);
            match RangeResult::parse(step.body).filter(|_| !succeeded) {
                Some(result) => {
                    RangeOptions::default().put_response(out, result.bytes, result.count)
                }
                None => write_put_response(out, &step),
            }
        });
    });
}

fn write_op_response(out: &mut Vec<u8>, op_field: u64, request: &[u8], step: &Reply<'_>) {
    put_revision(out, step.revision);
    match op_field {
        RequestOp::PUT => write_put_response(out, step),
        RequestOp::DELETE_RANGE => write_delete_response(out, step),
        _ => {
            if let (Ok((_, _, options)), Some(result)) =
                (range::parse(request), RangeResult::parse(step.body))
            {
                options.put_response(out, result.bytes, result.count);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_base::Rng;
    use quorate_codecs::protobuf::{Message, put_bytes};
    use quorate_frames::reply::{self, Status};
    use quorate_kv::ops::{RECORD_HEADER_BYTES, Write};

    use super::*;

    /// Generates a Kubernetes-style transaction, sometimes with an extra, missing or changed field.
    fn random_txn(rng: &mut Rng) -> Vec<u8> {
        let mut message = Vec::new();
        let random_key =
            |rng: &mut Rng| if rng.chance(0.9) { &b"/registry/pods/a"[..] } else { &b"b"[..] };
        let is_rare_case = |rng: &mut Rng| rng.chance(0.05);
        put_message(&mut message, TxnRequest::COMPARE, |out| {
            put_number(out, etcd::Compare::RESULT, u64::from(is_rare_case(rng)));
            put_number(
                out,
                etcd::Compare::TARGET,
                if is_rare_case(rng) { rng.below(5) } else { CompareTarget::Mod as u64 },
            );
            put_bytes(out, etcd::Compare::KEY, random_key(rng));
            let operand = if is_rare_case(rng) {
                etcd::Compare::VERSION
            } else {
                etcd::Compare::MOD_REVISION
            };
            put_number(out, operand, if is_rare_case(rng) { u64::MAX } else { rng.below(9) });
            put_bytes(out, etcd::Compare::RANGE_END, if is_rare_case(rng) { b"c" } else { b"" });
        });
        for _ in 0..if is_rare_case(rng) { 2 } else { 1 } {
            put_message(&mut message, TxnRequest::SUCCESS, |out| {
                put_message(
                    out,
                    if is_rare_case(rng) { RequestOp::DELETE_RANGE } else { RequestOp::PUT },
                    |out| {
                        put_bytes(out, PutRequest::KEY, random_key(rng));
                        put_bytes(out, PutRequest::VALUE, &vec![7; rng.below(300) as usize]);
                        put_number(out, PutRequest::LEASE, rng.below(2));
                        put_number(
                            out,
                            PutRequest::PREV_KV + rng.below(3),
                            u64::from(is_rare_case(rng)),
                        );
                    },
                );
            });
        }
        if rng.chance(0.7) {
            put_message(&mut message, TxnRequest::FAILURE, |out| {
                put_message(out, RequestOp::RANGE, |out| {
                    put_bytes(out, RangeRequest::KEY, random_key(rng));
                    put_number(
                        out,
                        RangeRequest::LIMIT + rng.below(6),
                        u64::from(is_rare_case(rng)),
                    );
                });
            });
        }
        if is_rare_case(rng) {
            message.truncate(rng.below(message.len() as u64) as usize);
        }
        message
    }

    #[test]
    fn nested_responses_have_the_same_bytes_as_with_prost() {
        let put = PutRequest { key: b"k".into(), ..PutRequest::default() };
        let put = RequestOp { put: Some(put), ..RequestOp::default() };
        let header = Some(etcd::ResponseHeader { revision: 9, ..Default::default() });
        let put_response = PutResponse { header, ..PutResponse::default() };
        let put_response = ResponseOp { put: Some(put_response), ..ResponseOp::default() };
        let wrap_reply = |body: &[u8]| {
            let mut out = Vec::new();
            reply::begin(&mut out);
            out.extend_from_slice(body);
            reply::finish(&mut out, 0, Status::Ok, reply_flag::SUCCEEDED, 9);
            out
        };

        let mut request = TxnRequest::default();
        let mut expected = TxnResponse { succeeded: true, ..TxnResponse::default() };
        let mut reply = wrap_reply(&[]);
        for _ in 0..20 {
            let nested = RequestOp { txn: Some(request), ..RequestOp::default() };
            let success = vec![put.clone(), nested, put.clone()];
            request = TxnRequest { success, ..TxnRequest::default() };

            expected.header = Some(etcd::ResponseHeader::default());
            let nested = ResponseOp { txn: Some(expected), ..ResponseOp::default() };
            let responses = vec![put_response.clone(), nested, put_response.clone()];
            expected = TxnResponse { header: None, succeeded: true, responses };
            reply = wrap_reply(&[wrap_reply(&[]), reply, wrap_reply(&[])].concat());
        }

        let mut actual = Vec::new();
        write_txn_response(&mut actual, &request.encode_to_vec(), &crate::decode_reply(&reply));
        assert_eq!(actual, expected.encode_to_vec());
    }

    #[test]
    fn a_guarded_put_equals_its_transaction() {
        let mut rng = Rng::new(8);
        let mut guarded_count = 0;
        for _ in 0..20_000 {
            let message = random_txn(&mut rng);
            let Some(guarded_put) = parse_guarded(&message) else { continue };
            let txn = Op::Txn(parse_txn(&message, &Meter::unlimited()).unwrap());
            assert_eq!(
                GuardedPut::from_write(Write::open(&encode(txn).unwrap()).unwrap()),
                Some(guarded_put)
            );
            guarded_count += 1;

            // The encoders for guarded puts and for general transactions must produce the same
            // response, for either branch.
            let mut body = Vec::new();
            let has_succeeded = rng.chance(0.5);
            let mut record = vec![0; RECORD_HEADER_BYTES];
            record.extend_from_slice(b"k");
            record[32] = 1;
            record[8] = 5;
            record.resize(RECORD_HEADER_BYTES + 8, 0);
            if has_succeeded || guarded_put.get_on_failure {
                let start = reply::begin(&mut body);
                if !has_succeeded {
                    body.extend_from_slice(&[1, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0]);
                }
                if !has_succeeded || guarded_put.put.flags != 0 {
                    body.extend_from_slice(&record);
                }
                reply::finish(&mut body, start, Status::Ok, 0, 9);
            }
            let flags = if has_succeeded { reply_flag::SUCCEEDED } else { 0 };
            let reply = Reply { status: Status::Ok, flags, revision: 9, body: &body };
            let [mut actual, mut expected] = [Vec::new(), Vec::new()];
            write_guarded_response(&mut actual, &reply);
            write_txn_response(&mut expected, &message, &reply);
            assert_eq!(actual, expected);
        }
        assert!(
            (5_000..18_000).contains(&guarded_count),
            "{guarded_count} transactions were guarded puts"
        );
    }
}
