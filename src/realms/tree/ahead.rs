//! Prefetches the znodes that the next commands and queries will look up: from memory, or after a start from the disk. Nearly
//! every record starts with its path.

use quorate_state::table::{Prefetch, Span};
use quorate_state::{Command, Wants};

use super::acl::Ids;
use super::jute::Reader;
use super::ops::{Parts, kind, op};
use super::read::own;
use super::run::{Run, Task};
use super::store::{PATH_MAX, table, with_key};
use super::{Tree, paths, precheck};

/// The most znodes that are named for a listing, for a multi, or for the end of a session.
const NODES_AHEAD: usize = 1000;

impl Tree {
    /// Prefetches the znode of each item in `all`. `record` extracts an item's request record.
    pub(super) fn look_ahead<'a>(&mut self, all: &[&'a [u8]], record: impl Fn(&'a [u8]) -> Option<&'a [u8]>) {
        let nodes = &mut self.store.tables[table::NODES];
        if !nodes.is_far() {
            return;
        }
        let keys = &mut self.scratch.ahead;
        keys.resize_with(all.len(), Vec::new);
        for (bytes, key) in all.iter().zip(keys.iter_mut()) {
            let path = record(bytes).and_then(first_path).unwrap_or_default();
            key.clear();
            key.resize(path.len().max(1), 0);
            paths::fill_key(path, key);
        }
        nodes.foresee(keys);
    }

    pub(super) fn want_command(&self, command: &Command<'_>, wants: &mut Wants) {
        let leaves = &mut self.store.tables[table::NODES].prefetch(wants);
        let mut change =
            |path: &[u8]| [path, paths::split(path).0].into_iter().for_each(|path| want_node(path, leaves));
        let (payload, record) = (command.payload, Tree::record_of(command.payload).unwrap_or_default());
        let session = match command.envelope.kind {
            kind::CLOSE_SESSION => command.envelope.session,
            kind::EXPIRE_SESSION => payload.first_chunk().map_or(0, |id| u64::from_be_bytes(*id)),
            kind::REAP => return change(payload),
            kind if i32::from(kind) == op::MULTI => {
                // For a later multi in the log this offset is wrong, which only weakens the look-ahead.
                let done =
                    if let Some(Run { task: Task::Multi(multi), .. }) = &self.run { multi.done } else { 0 };
                return Parts::new(record.get(done..).unwrap_or_default())
                    .take(NODES_AHEAD)
                    .filter_map(|part| part.ok()?.path())
                    .for_each(change);
            }
            _ => return first_path(record).into_iter().for_each(change),
        };
        self.store.ephemerals_of(session, b"").take(NODES_AHEAD).for_each(change);
    }

    pub(super) fn want_query(&self, query: &[u8], wants: &mut Wants) {
        let leaves = &mut self.store.tables[table::NODES].prefetch(wants);
        let Some((_, rest)) = query.get(8..).and_then(Ids::take) else { return };
        let (code, record) = (Reader::new(rest).i32(), rest.get(4..).unwrap_or_default());
        if matches!(code, Ok(own::PRECHECK))
            && let Ok((_, code, record)) = precheck::open_record(record)
        {
            let change = |path: &[u8]| {
                [path, paths::split(path).0].into_iter().for_each(|path| want_node(path, leaves))
            };
            return match code {
                op::MULTI => {
                    Parts::new(record).take(NODES_AHEAD).filter_map(|part| part.ok()?.path()).for_each(change)
                }
                _ => first_path(record).into_iter().for_each(change),
            };
        }
        if matches!(code, Ok(op::MULTI_READ | own::KEEPER_MULTI_READ)) {
            return Parts::new(record)
                .take(NODES_AHEAD)
                .filter_map(|part| part.ok()?.path())
                .for_each(|path| want_node(path, leaves));
        }
        let Some(path) = first_path(record) else { return };
        want_node(path, leaves);
        if matches!(code, Ok(op::GET_CHILDREN | op::GET_CHILDREN2 | op::FILTERED_LIST | op::LIST_WITH_DATA)) {
            let [from, end] =
                [0, 1].map(|byte| [if paths::is_root(path) { &[] } else { path }, &[byte]].concat());
            // The listing's first slice is short. A longer one continues on a picture.
            let nodes = &self.store.tables[table::NODES];
            leaves.range(Span { from: &from, end: Some(&end), back: false }, 2 * nodes.visits(NODES_AHEAD));
        }
    }

    /// The record of a client's command.
    pub(super) fn record_of(payload: &[u8]) -> Option<&[u8]> {
        Ids::take(payload).map(|(_, record)| record)
    }

    /// The record of a query.
    pub(super) fn record_of_query(query: &[u8]) -> Option<&[u8]> {
        Ids::take(query.get(8..)?)?.1.get(4..)
    }
}

fn want_node(path: &[u8], leaves: &mut Prefetch<'_>) {
    if path.first().is_none_or(|&first| first == b'/') {
        with_key(path, |key| leaves.key(key));
    }
}

fn first_path(record: &[u8]) -> Option<&[u8]> {
    let (length, rest) = record.split_first_chunk::<4>()?;
    let path = rest.get(..usize::try_from(i32::from_be_bytes(*length)).ok()?)?;
    (path.first() == Some(&b'/') && path.len() <= PATH_MAX).then_some(path)
}
