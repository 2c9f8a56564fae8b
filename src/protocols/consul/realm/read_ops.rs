//! Read-only operations. The realm runs them for a transaction that writes, and an edge runs them
//! for a read-only transaction.

use quorate_tables::access::Access;

use super::errors;
use super::ops::{Op, OpResult, Verb};
use super::permissions::Authorizer;
use super::reader::Reader;
use super::records::Entry;
use super::rules::Resource;

/// Executes a read-only operation, and passes its result to `emit` if the caller may read it. An
/// error fails the transaction. `GetTree` emits nothing here. The realm and the door each read the
/// keys themselves, over several turns. The outer error means that a key is unreadable.
pub fn execute_read<A: Access>(
    state: Reader<'_, A>,
    authorizer: &Authorizer<'_>,
    op: &Op<'_>,
    mut emit: impl FnMut(OpResult<'_>),
) -> Result<Result<(), String>, A::Error> {
    let Op::Key(verb, key, requested) = *op else {
        return Ok(read_catalog(state, authorizer, op, emit));
    };

    let entry = state.stored_entry(key)?;
    if let Err(error) = check_key(entry.map(|entry| entry.head), verb, key, &requested) {
        return Ok(Err(error));
    }

    let result = match (verb, entry) {
        (Verb::Get | Verb::GetOrEmpty, _) if !authorizer.can_read(Resource::Key, key) => None,
        (Verb::Get | Verb::GetOrEmpty, Some(entry)) => Some(state.load(key, entry)?),
        (Verb::GetOrEmpty, None) => Some(requested.head()),
        (Verb::CheckSession | Verb::CheckIndex, Some(entry)) => Some(entry.head),
        _ => None,
    };
    if let Some(entry) = result {
        emit(OpResult::Key(key, entry));
    }
    Ok(Ok(()))
}

/// Finds out whether `execute_read` would fail, without reading a large value.
pub fn check_read<A: Access>(
    state: Reader<'_, A>,
    authorizer: &Authorizer<'_>,
    op: &Op<'_>,
) -> Result<Result<(), String>, A::Error> {
    let Op::Key(verb, key, requested) = *op else {
        return Ok(read_catalog(state, authorizer, op, |_| {}));
    };
    Ok(check_key(state.stored_entry(key)?.map(|entry| entry.head), verb, key, &requested))
}

fn read_catalog<A: Access>(
    state: Reader<'_, A>,
    authorizer: &Authorizer<'_>,
    op: &Op<'_>,
    mut emit: impl FnMut(OpResult<'_>),
) -> Result<(), String> {
    let can_read = |resource, name: &str| authorizer.can_read(resource, name.as_bytes());
    match *op {
        Op::Node(_, requested) => {
            let node = if requested.id.is_empty() {
                state.node(requested.name)
            } else {
                state.node_by_id(requested.id)
            };
            let node = node.ok_or_else(|| format!("node {:?} doesn't exist", requested.name))?;
            if can_read(Resource::Node, node.name) {
                emit(OpResult::Node(node));
            }
        }
        Op::Service(_, node, requested) => {
            let service = state.service(node, requested.id);
            let not_found_error =
                || format!("service {:?} on node {node:?} doesn't exist", requested.id);
            let service = service.ok_or_else(not_found_error)?;
            if can_read(Resource::Service, service.name) {
                emit(OpResult::Service(service));
            }
        }
        Op::Check(_, node, requested) => {
            let not_found_error =
                || format!("check {:?} on node {node:?} doesn't exist", requested.id);
            let check = state.check(node, requested.id).ok_or_else(not_found_error)?;
            let service = state.service(node, check.service);
            let is_visible = match service {
                Some(service) => can_read(Resource::Service, service.name),
                None => {
                    can_read(Resource::Node, node)
                        && can_read(Resource::Node, state.stored_name(node))
                }
            };
            if is_visible {
                emit(OpResult::Check(node, check, service.unwrap_or_default()));
            }
        }
        _ => return Err("unknown operation type".into()),
    }
    Ok(())
}

fn check_key(
    entry: Option<Entry<'_>>,
    verb: Verb,
    key: &[u8],
    requested_entry: &Entry<'_>,
) -> Result<(), String> {
    match (verb, entry) {
        (Verb::Get, None) => Err(format!("key {} doesn't exist", errors::quoted(key))),
        (Verb::Get | Verb::GetOrEmpty | Verb::GetTree, _) | (Verb::CheckNotExists, None) => Ok(()),
        (Verb::CheckNotExists, Some(_)) => Err(format!("key {} exists", errors::quoted(key))),
        (Verb::CheckSession, entry) => errors::check_session(key, entry, requested_entry.session),
        (Verb::CheckIndex, entry) => errors::check_index(key, entry, requested_entry.modify),
        _ => Err("unknown operation type".into()),
    }
}
