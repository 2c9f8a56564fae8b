//! Read-only operations. They run in the realm for a writing transaction, and at an edge for a read-only one.

use super::ops::{Found, Op, Verb};
use super::records::Entry;
use super::rights::Rights;
use super::rules::On;
use super::{State, refusals};

/// Appends the results that the caller may read. An error, such as more than `most` keys, fails the transaction.
pub fn look(
    state: &State,
    rights: &Rights<'_>,
    op: &Op<'_>,
    most: usize,
    out: &mut Vec<u8>,
) -> Result<(), String> {
    let sees = |on, name: &str| rights.sees(on, name.as_bytes());
    match *op {
        Op::Key(verb, key, asked) => return look_at_key(state, rights, verb, key, &asked, most, out),
        Op::Node(_, asked) => {
            let node = if asked.id.is_empty() { state.node(asked.name) } else { state.node_by_id(asked.id) };
            let node = node.ok_or_else(|| format!("node {:?} doesn't exist", asked.name))?;
            if sees(On::Node, node.name) {
                Found::Node(node).write(out);
            }
        }
        Op::Service(_, node, asked) => {
            let service = state.service(node, asked.id);
            let missing = || format!("service {:?} on node {node:?} doesn't exist", asked.id);
            let service = service.ok_or_else(missing)?;
            if sees(On::Service, service.name) {
                Found::Service(service).write(out);
            }
        }
        Op::Check(_, node, asked) => {
            let missing = || format!("check {:?} on node {node:?} doesn't exist", asked.id);
            let check = state.check(node, asked.id).ok_or_else(missing)?;
            let service = state.service(node, check.service);
            if service.map_or_else(|| sees(On::Node, node), |service| sees(On::Service, service.name)) {
                Found::Check(node, check, service.unwrap_or_default()).write(out);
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
    most: usize,
    out: &mut Vec<u8>,
) -> Result<(), String> {
    let old = state.entry(key);
    let sees = |key: &[u8]| rights.sees(On::Key, key);
    match (verb, old) {
        (Verb::Get, None) => return Err(refusals::no_key(key)),
        (Verb::Get | Verb::GetOrEmpty, _) if !sees(key) => {}
        (Verb::Get | Verb::GetOrEmpty, Some(old)) => Found::Key(key, old).write(out),
        (Verb::GetOrEmpty, None) => Found::Key(key, Entry { value: &[], ..*asked }).write(out),
        (Verb::GetTree, _) => {
            for (nth, (key, entry)) in state.entries(key, b"").filter(|(key, _)| sees(key)).enumerate() {
                if nth == most {
                    return Err(refusals::tree_too_large(most));
                }
                Found::Key(&key, entry).write(out);
            }
        }
        (Verb::CheckNotExists, None) => {}
        (Verb::CheckNotExists, Some(_)) => return Err(refusals::key_exists(key)),
        (Verb::CheckSession, old) => refusals::check_session(key, old, asked.session)?,
        (Verb::CheckIndex, old) => refusals::check_index(key, old, asked.modify)?,
        _ => return Err("unknown operation type".into()),
    }
    if let (Verb::CheckSession | Verb::CheckIndex, Some(old)) = (verb, old) {
        Found::Key(key, Entry { value: &[], ..old }).write(out);
    }
    Ok(())
}
