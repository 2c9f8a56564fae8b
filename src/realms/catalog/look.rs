//! Read-only operations. They run in the realm for a writing transaction, and at an edge for a read-only one.

use super::ops::{Found, Op, Verb};
use super::records::Entry;
use super::rights::Rights;
use super::rules::On;
use super::{State, refusals};

/// Emits the result, if the caller may read it. An error fails the transaction. `GetTree` emits nothing here, because the realm
/// and the door each bound its work in their own way.
pub fn look(
    state: &State,
    rights: &Rights<'_>,
    op: &Op<'_>,
    mut emit: impl FnMut(Found<'_>),
) -> Result<(), String> {
    let sees = |on, name: &str| rights.sees(on, name.as_bytes());
    match *op {
        Op::Key(verb, key, asked) => return look_at_key(state, rights, verb, key, &asked, emit),
        Op::Node(_, asked) => {
            let node = if asked.id.is_empty() { state.node(asked.name) } else { state.node_by_id(asked.id) };
            let node = node.ok_or_else(|| format!("node {:?} doesn't exist", asked.name))?;
            if sees(On::Node, node.name) {
                emit(Found::Node(node));
            }
        }
        Op::Service(_, node, asked) => {
            let service = state.service(node, asked.id);
            let missing = || format!("service {:?} on node {node:?} doesn't exist", asked.id);
            let service = service.ok_or_else(missing)?;
            if sees(On::Service, service.name) {
                emit(Found::Service(service));
            }
        }
        Op::Check(_, node, asked) => {
            let missing = || format!("check {:?} on node {node:?} doesn't exist", asked.id);
            let check = state.check(node, asked.id).ok_or_else(missing)?;
            let service = state.service(node, check.service);
            if service.map_or_else(
                || sees(On::Node, node) && sees(On::Node, state.stored_name(node)),
                |service| sees(On::Service, service.name),
            ) {
                emit(Found::Check(node, check, service.unwrap_or_default()));
            }
        }
        _ => return Err("unknown operation type".into()),
    }
    Ok(())
}

fn look_at_key(
    state: &State,
    rights: &Rights<'_>,
    verb: Verb,
    key: &[u8],
    asked: &Entry<'_>,
    mut emit: impl FnMut(Found<'_>),
) -> Result<(), String> {
    let old = state.entry(key);
    let sees = |key: &[u8]| rights.sees(On::Key, key);
    match (verb, old) {
        (Verb::Get, None) => return Err(refusals::no_key(key)),
        (Verb::Get | Verb::GetOrEmpty, _) if !sees(key) => {}
        (Verb::Get | Verb::GetOrEmpty, Some(old)) => emit(Found::Key(key, old)),
        (Verb::GetOrEmpty, None) => emit(Found::Key(key, Entry { value: &[], ..*asked })),
        (Verb::GetTree, _) | (Verb::CheckNotExists, None) => {}
        (Verb::CheckNotExists, Some(_)) => return Err(refusals::key_exists(key)),
        (Verb::CheckSession, old) => refusals::check_session(key, old, asked.session)?,
        (Verb::CheckIndex, old) => refusals::check_index(key, old, asked.modify)?,
        _ => return Err("unknown operation type".into()),
    }
    if let (Verb::CheckSession | Verb::CheckIndex, Some(old)) = (verb, old) {
        emit(Found::Key(key, Entry { value: &[], ..old }));
    }
    Ok(())
}
