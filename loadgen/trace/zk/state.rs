//! Reads, claims and removes trees of znodes.

use anyhow::{Context, Result};

use super::wire::{Input, Stat, malformed};
use super::{NO_AUTH, NO_NODE, NODE_EXISTS, NOT_EMPTY, Op, OpKind, Request, counter};
use crate::mask::Names;
use crate::record::{self, Name, Response};
use crate::state::{BATCH_LEN, Caller, StartingState, check};

fn single(op: Op) -> record::Request {
    record::Request::Zk(Request::Single(op))
}

/// Visits each znode of a tree after its parent. The `Stat` is `None` if the znode is protected.
fn walk(
    caller: &mut dyn Caller,
    root: &[u8],
    mut visit: impl FnMut(&[u8], Option<Stat>) -> Result<()>,
) -> Result<()> {
    let mut unvisited = vec![root.to_vec()];
    while !unvisited.is_empty() {
        let paths = unvisited.split_off(unvisited.len().saturating_sub(BATCH_LEN));
        let list = |path: &Name| single(Op::new(OpKind::GetChildren2, path.clone()));
        let replies = caller.call_all(0, &Vec::from_iter(paths.iter().map(list)))?;

        for (path, reply) in paths.iter().zip(replies) {
            let reply = check(reply, &[NO_NODE, NO_AUTH], "list the znodes")?;
            if reply.code == NO_AUTH {
                visit(path, None)?;
            } else if reply.code == 0 {
                let input = &mut Input(&reply.body);
                let (children, stat) =
                    input.strings().zip(Stat::take(input)).ok_or_else(malformed)?;
                visit(path, Some(stat))?;

                let parent = path.strip_suffix(b"/").unwrap_or(path);
                unvisited.extend(children.iter().map(|child| [parent, b"/", child].concat()));
            }
        }
    }
    Ok(())
}

/// Ephemeral znodes become persistent, because their sessions began before the recording.
pub fn scan(caller: &mut dyn Caller, state: &mut StartingState<'_>) -> Result<()> {
    walk(caller, b"/", |path, stat| {
        state.denied_count += u64::from(stat.is_none());
        if path == b"/" {
            return Ok(());
        }

        let name = state.masker().key(path);
        let Stat { version, data_len } = stat.unwrap_or(Stat { version: 0, data_len: 0 });
        let response =
            Response { versions: vec![counter(name.clone(), 0, version)], ..Response::default() };
        let create = Op { data_len: Some(data_len), ..Op::new(OpKind::Create, name) };
        state.add(0, single(create), response)
    })
}

/// Creates the root and a znode for each copy. Returns false if the root exists.
pub fn claim(caller: &mut dyn Caller, root: &str, copy_count: usize) -> Result<bool> {
    let create = |path: String| single(Op::new(OpKind::Create, path.into()));
    let action = format!("create {root}");
    if check(caller.call(0, create(root.into()))?, &[NODE_EXISTS], &action)?.code != 0 {
        return Ok(false);
    }

    let requests = Vec::from_iter((0..copy_count).map(|copy| create(format!("{root}/{copy}"))));
    for reply in caller.call_all(0, &requests)? {
        check(reply, &[], &action)?;
    }

    // The other servers must have the znodes before a client reads there.
    for server in 1..caller.server_count() {
        let _ = caller.call(server, single(Op::new(OpKind::Sync, root.into())));
    }
    Ok(true)
}

/// Removes the tree from the leaves upwards. It keeps only the paths of one branch and its siblings.
pub fn remove(caller: &mut dyn Caller, root: &str) -> Result<()> {
    let delete = |path: &Name| single(Op { number: -1, ..Op::new(OpKind::Delete, path.clone()) });
    let mut remaining = vec![Name::from(root)];
    while !remaining.is_empty() {
        let paths = remaining.split_off(remaining.len().saturating_sub(BATCH_LEN));
        let replies = caller.call_all(0, &Vec::from_iter(paths.iter().rev().map(delete)))?;

        for (path, reply) in paths.into_iter().zip(replies.into_iter().rev()) {
            if check(reply, &[NO_NODE, NOT_EMPTY], "delete the znodes")?.code == NOT_EMPTY {
                let children = children_of(caller, &path)?;
                remaining.push(path);
                remaining.extend(children);
            }
        }
    }
    Ok(())
}

fn children_of(caller: &mut dyn Caller, path: &[u8]) -> Result<Vec<Name>> {
    let reply = caller.call(0, single(Op::new(OpKind::GetChildren, path.into())))?;
    let reply = check(reply, &[NO_NODE], "list the znodes")?;
    let children = if reply.code == 0 { Input(&reply.body).strings() } else { Some(Vec::new()) };
    let children = children.context("the list of children is malformed")?;
    Ok(children.iter().map(|child| [path, b"/", child].concat()).collect())
}
