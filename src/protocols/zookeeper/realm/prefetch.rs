//! Prefetches the znodes that upcoming commands and queries will look up: into the CPU cache, or
//! from disk if their leaves are evicted. Nearly every request record starts with its path.

use quorate_tables::table::{LeafPrefetcher, ScanRange};
use quorate_tables::{Command, PrefetchSet};

use super::acl::AuthIds;
use super::execution::{Execution, Task, ended_session};
use super::jute::Reader;
use super::ops::{MultiOps, kind, op};
use super::read::internal_op;
use super::store::{PATH_MAX, table, with_key};
use super::{Tree, paths, precheck};

/// The maximum number of znodes prefetched for a child listing, a multi, or the end of a session.
const PREFETCH_NODES_MAX: usize = 1000;

impl Tree {
    /// Warms the CPU cache with the znode that each payload names. `extract_record` returns a
    /// payload's request record.
    pub(super) fn prefetch_keys<'a>(
        &mut self,
        payloads: &[&'a [u8]],
        extract_record: impl Fn(&'a [u8]) -> Option<&'a [u8]>,
    ) {
        let nodes = &mut self.store.tables[table::NODES];
        if !nodes.should_prefetch() {
            return;
        }
        let keys = &mut self.scratch.prefetch_keys;
        keys.resize_with(payloads.len(), Vec::new);
        for (bytes, key) in payloads.iter().zip(keys.iter_mut()) {
            let path = extract_record(bytes).and_then(first_path).unwrap_or_default();
            key.clear();
            key.resize(path.len().max(1), 0);
            paths::fill_key(path, key);
        }
        nodes.prefetch_paths(keys);
    }

    pub(super) fn prefetch_command(&self, command: &Command<'_>, prefetch: &mut PrefetchSet) {
        let prefetcher = &mut self.store.tables[table::NODES].prefetcher(prefetch);
        let payload = command.payload;
        let record = Tree::command_record(command.payload).unwrap_or_default();
        let session = match command.envelope.kind {
            kind::CLOSE_SESSION | kind::EXPIRE_SESSION => ended_session(command).unwrap_or(0),
            kind::REAP => return prefetch_with_parent(payload, prefetcher),
            kind if i32::from(kind) == op::MULTI => {
                // Skip the parts that the unfinished multi has already executed. If `command` is a
                // later multi in the log, this offset is wrong, but that only makes the prefetch
                // less effective.
                let offset = match &self.execution {
                    Some(Execution { task: Task::Multi(multi), .. }) => multi.next_part_offset,
                    _ => 0,
                };
                return prefetch_write(
                    op::MULTI,
                    record.get(offset..).unwrap_or_default(),
                    prefetcher,
                );
            }
            kind => return prefetch_write(kind.into(), record, prefetcher),
        };
        let ephemerals = self.store.ephemerals_of(session, b"").take(PREFETCH_NODES_MAX);
        ephemerals.for_each(|path| prefetch_with_parent(path, prefetcher));
    }

    pub(super) fn prefetch_query(&self, query: &[u8], prefetch: &mut PrefetchSet) {
        let prefetcher = &mut self.store.tables[table::NODES].prefetcher(prefetch);
        let Some((_, rest)) = query.get(8..).and_then(AuthIds::take) else { return };
        let opcode = Reader::new(rest).i32();
        let record = rest.get(4..).unwrap_or_default();
        if matches!(opcode, Ok(internal_op::PRECHECK))
            && let Ok((opcode, record)) = precheck::decode_record(record)
        {
            return prefetch_write(opcode, record, prefetcher);
        }
        if matches!(opcode, Ok(op::MULTI_READ | internal_op::KEEPER_MULTI_READ)) {
            return multi_paths(record).for_each(|path| prefetch_node(path, prefetcher));
        }
        let Some(path) = first_path(record) else { return };
        prefetch_node(path, prefetcher);
        if matches!(
            opcode,
            Ok(op::GET_CHILDREN | op::GET_CHILDREN2 | op::FILTERED_LIST | op::LIST_WITH_DATA)
        ) {
            let [from, end] = [0, 1]
                .map(|byte| [if paths::is_root(path) { &[] } else { path }, &[byte]].concat());
            // Prefetch only the start of the listing. A long listing continues on a read view.
            let node_count = 2 * self.store.tables[table::NODES].visit_limit(PREFETCH_NODES_MAX);
            prefetcher
                .add_range(ScanRange { from: &from, end: Some(&end), reverse: false }, node_count);
        }
    }

    /// Extracts the jute request record from a client command's payload.
    pub(super) fn command_record(payload: &[u8]) -> Option<&[u8]> {
        AuthIds::take(payload).map(|(_, record)| record)
    }

    pub(super) fn query_opcode(query: &[u8]) -> Option<i32> {
        Reader::new(AuthIds::take(query.get(8..)?)?.1).i32().ok()
    }

    /// Extracts the jute request record from a query.
    pub(super) fn query_record(query: &[u8]) -> Option<&[u8]> {
        AuthIds::take(query.get(8..)?)?.1.get(4..)
    }
}

/// Prefetches the znodes that a write names, and their parents.
fn prefetch_write(opcode: i32, record: &[u8], prefetcher: &mut LeafPrefetcher<'_>) {
    if opcode == op::MULTI {
        multi_paths(record).for_each(|path| prefetch_with_parent(path, prefetcher));
    } else if let Some(path) = first_path(record) {
        prefetch_with_parent(path, prefetcher);
    }
}

fn prefetch_with_parent(path: &[u8], prefetcher: &mut LeafPrefetcher<'_>) {
    prefetch_node(path, prefetcher);
    prefetch_node(paths::split(path).0, prefetcher);
}

fn multi_paths(record: &[u8]) -> impl Iterator<Item = &[u8]> {
    MultiOps::new(record).take(PREFETCH_NODES_MAX).filter_map(|part| part.ok()?.path())
}

fn prefetch_node(path: &[u8], prefetcher: &mut LeafPrefetcher<'_>) {
    if path.first().is_none_or(|&first| first == b'/') {
        with_key(path, |key| prefetcher.add_key(key));
    }
}

pub(super) fn first_path(record: &[u8]) -> Option<&[u8]> {
    let (length, rest) = record.split_first_chunk::<4>()?;
    let path = rest.get(..usize::try_from(i32::from_be_bytes(*length)).ok()?)?;
    (path.first() == Some(&b'/') && path.len() <= PATH_MAX).then_some(path)
}
