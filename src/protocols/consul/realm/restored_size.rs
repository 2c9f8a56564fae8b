//! Estimates the memory that the operations of a restore need. A name occurs in the keys of several
//! tables, so the records can be many times as large as the operations.

use quorate_tables::Table;
use quorate_tables::large_values::INLINE_VALUE_MAX;

use super::fields::FieldReader;
use super::ops::Op;
use super::records::{Check, Id, Session};
use super::state::CHECK_DERIVED_BYTES;

/// The memory that these encoded operations take, first while they are staged and then as records.
pub fn restored_bytes(ops: &[u8]) -> u64 {
    let mut fields = FieldReader(ops);
    let decoded_ops = std::iter::from_fn(|| Op::take(&mut fields));
    let key_bytes: usize = decoded_ops.map(|op| key_bytes_of(&op)).sum();
    (ops.len() + key_bytes) as u64
}

/// The memory of the records that an operation writes, without the value that it carries.
fn key_bytes_of(op: &Op<'_>) -> usize {
    match *op {
        Op::Key(_, key, entry) => {
            let lock_bytes = entry.session.map_or(0, |id| record_bytes(id.len() + key.len()));
            lock_bytes + Table::unevictable_key_bytes_max(key.len())
        }
        Op::Node(_, node) => {
            let index_bytes = record_bytes(node.address.len()) + record_bytes(node.id.len());
            index_bytes + 2 * (node.name.len() + record_bytes(node.name.len()))
        }
        Op::Service(_, node, service) => {
            let key_len = node.len() + service.id.len();
            let name_len = service.name.len();
            record_bytes(key_len) + record_bytes(name_len + key_len) + record_bytes(name_len)
        }
        Op::Check(_, node, check) => check_bytes(node, &check),
        Op::CreateSession(_, session) => session_bytes(&session),
        Op::SetCoordinate(coordinate) => record_bytes(coordinate.node.len()),
        Op::Query(_, _, query) => {
            2 * (record_bytes(size_of::<Id>()) + record_bytes(query.name.len()))
        }
        Op::Grant(.., grant) => record_bytes(size_of::<Id>()) + record_bytes(grant.name.len()),
        _ => 0,
    }
}

fn check_bytes(node: &str, check: &Check<'_>) -> usize {
    let texts = [check.output, check.probe, check.body];
    let long_text_count = texts.iter().filter(|text| text.len() > INLINE_VALUE_MAX).count();
    let timer_count = usize::from(check.ttl > 0) + usize::from(check.deregister_after > 0);
    let record_count = 1 + long_text_count + 2 * timer_count;

    let key_len = node.len() + check.id.len();
    let index_bytes = record_bytes(key_len + check.service.len());
    record_count * record_bytes(key_len) + index_bytes + CHECK_DERIVED_BYTES as usize
}

fn session_bytes(session: &Session<'_>) -> usize {
    let binding_bytes =
        |check: &str| record_bytes(session.node.len() + check.len() + size_of::<Id>());
    let check_bytes: usize = session.check_ids().map(binding_bytes).sum();
    record_bytes(size_of::<Id>()) + binding_bytes("") + check_bytes
}

fn record_bytes(key_len: usize) -> usize {
    Table::unevictable_record_bytes_max(key_len)
}
