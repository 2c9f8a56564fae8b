//! Read-only operations. The realm runs them for a transaction that writes, and an edge runs them
//! for a read-only transaction.

use quorate_tables::access::Access;

use super::ops::{Op, OpResult, Verb};
use super::permissions::Authorizer;
use super::records::Entry;
use super::rules::Resource;
use super::{State, errors};

/// Executes a read-only operation, and passes its result to `emit` if the caller may read it. An
/// error fails the transaction. `GetTree` emits nothing here. The realm and the door each read the
/// keys themselves, with their own limits. The outer error means that a key is unreadable.
pub fn execute_read<A: Access>(
    state: &State,
    authorizer: &Authorizer<'_>,
    op: &Op<'_>,
    access: A,
    emit: impl FnMut(OpResult<'_>),
) -> Result<Result<(), String>, A::Error> {
    let Op::Key(verb, key, requested) = *op else {
        return Ok(read_catalog(state, authorizer, op, emit));
    };
    let entry = state.entry(key, access)?;
    Ok(read_key(entry, authorizer, verb, key, &requested, emit))
}

fn read_catalog(
    state: &State,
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

fn read_key(
    entry: Option<Entry<'_>>,
    authorizer: &Authorizer<'_>,
    verb: Verb,
    key: &[u8],
    requested_entry: &Entry<'_>,
    mut emit: impl FnMut(OpResult<'_>),
) -> Result<(), String> {
    let can_read = |key: &[u8]| authorizer.can_read(Resource::Key, key);
    match (verb, entry) {
        (Verb::Get, None) => return Err(format!("key {} doesn't exist", errors::quoted(key))),
        (Verb::Get | Verb::GetOrEmpty, _) if !can_read(key) => {}
        (Verb::Get | Verb::GetOrEmpty, Some(entry)) => emit(OpResult::Key(key, entry)),
        (Verb::GetOrEmpty, None) => {
            emit(OpResult::Key(key, Entry { value: &[], ..*requested_entry }))
        }
        (Verb::GetTree, _) | (Verb::CheckNotExists, None) => {}
        (Verb::CheckNotExists, Some(_)) => {
            return Err(format!("key {} exists", errors::quoted(key)));
        }
        (Verb::CheckSession, entry) => errors::check_session(key, entry, requested_entry.session)?,
        (Verb::CheckIndex, entry) => errors::check_index(key, entry, requested_entry.modify)?,
        _ => return Err("unknown operation type".into()),
    }
    if let (Verb::CheckSession | Verb::CheckIndex, Some(entry)) = (verb, entry) {
        emit(OpResult::Key(key, Entry { value: &[], ..entry }));
    }
    Ok(())
}
