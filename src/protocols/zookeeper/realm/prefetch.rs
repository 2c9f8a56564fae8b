//! Prefetches the znodes that upcoming commands and queries will look up: into the CPU cache, or
//! from disk if their leaves are evicted. Nearly every request record starts with its path.

use std::ops::Bound;

use quorate_api::{Meter, Rate};
use quorate_tables::large_values::INLINE_VALUE_MAX;
use quorate_tables::table::{LeafPrefetcher, ScanRange};
use quorate_tables::{Command, PrefetchSet, StoredValue};

use super::acl::AuthIds;
use super::execution::{Execution, Task, ended_session};
use super::jute::Reader;
use super::node::Node;
use super::ops::{Change, MultiOp, MultiOps, kind, op, opcode_of};
use super::read::internal_op;
use super::store::table::{NODES, VALUES};
use super::store::{PATH_MAX, Store, with_key};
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
        let nodes = &mut self.store.tables[NODES];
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

    pub(super) fn prefetch_command(
        &self,
        command: &Command<'_>,
        prefetch: &mut PrefetchSet,
        meter: &Meter,
    ) {
        let record = Tree::command_record(command.payload).unwrap_or_default();
        Prefetcher::run(&self.store, prefetch, meter, |prefetcher| match command.envelope.kind {
            kind::CLOSE_SESSION | kind::EXPIRE_SESSION => {
                let session = ended_session(command).unwrap_or(0);
                let ephemerals = self.store.ephemerals_of(session, Bound::Unbounded);
                ephemerals.take(PREFETCH_NODES_MAX).for_each(|path| prefetcher.add_family(path));
            }
            kind::REAP => prefetcher.add_family(command.payload),
            kind if i32::from(kind) == op::MULTI => self.prefetch_multi(record, prefetcher),
            kind => prefetcher.add_write(opcode_of(kind), record),
        });
    }

    /// Skips what the unfinished multi has already done. If `record` belongs to a later multi in
    /// the log, that only makes the prefetch less effective.
    fn prefetch_multi(&self, record: &[u8], prefetcher: &mut Prefetcher<'_>) {
        let offset = match &self.execution {
            Some(Execution { task: Task::Multi(multi), .. }) => multi.next_part_offset,
            _ => 0,
        };
        prefetcher.add_write(op::MULTI, record.get(offset..).unwrap_or_default());

        for (key, data_len) in self.store.uncommitted_keys().take(PREFETCH_NODES_MAX) {
            prefetcher.add_key(key, DataUse::Write(data_len));
        }
    }

    pub(super) fn prefetch_query(&self, query: &[u8], prefetch: &mut PrefetchSet, meter: &Meter) {
        let Some(opcode) = Tree::query_opcode(query) else { return };
        let record = Tree::query_record(query).unwrap_or_default();

        Prefetcher::run(&self.store, prefetch, meter, |prefetcher| match opcode {
            internal_op::PRECHECK => {
                let (opcode, record) = precheck::decode_record(record).unwrap_or_default();
                write_paths(opcode, record).for_each(|path| prefetcher.add_family(path));
            }
            op::MULTI_READ | internal_op::KEEPER_MULTI_READ => {
                for part in multi_parts(record) {
                    prefetcher.add_read(part.opcode(), part.path().unwrap_or_default());
                }
            }
            _ => {
                if let Some(path) = first_path(record) {
                    prefetcher.add_read(opcode, path);
                    prefetcher.add_children(opcode, path);
                }
            }
        });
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

/// What a request does with the data of a znode.
#[derive(Clone, Copy)]
enum DataUse {
    None,
    Read,
    /// The znode will have data of this length.
    Write(usize),
}

/// Requests the evicted leaves of znodes, and of their large data where a request needs it.
struct Prefetcher<'a> {
    store: &'a Store,
    nodes: LeafPrefetcher<'a>,
    /// The keys to request from `table::VALUES`.
    value_keys: Vec<Vec<u8>>,
    meter: &'a Meter,
}

impl Prefetcher<'_> {
    fn run(
        store: &Store,
        prefetch: &mut PrefetchSet,
        meter: &Meter,
        add_nodes: impl FnOnce(&mut Prefetcher<'_>),
    ) {
        let nodes = store.tables[NODES].prefetcher(prefetch);
        let mut prefetcher = Prefetcher { store, nodes, value_keys: Vec::new(), meter };
        add_nodes(&mut prefetcher);

        let value_keys = prefetcher.value_keys;
        let mut values = store.tables[VALUES].prefetcher(prefetch);
        value_keys.iter().for_each(|key| values.add_key(key));
    }

    /// Adds the znodes that a write names, and their parents.
    fn add_write(&mut self, opcode: i32, record: &[u8]) {
        write_paths(opcode, record).for_each(|path| self.add_family(path));
        if record.len() <= INLINE_VALUE_MAX {
            return;
        }

        let mut add_data = |change| match change {
            Change::Create(create) => self.add_new_data(create.path, create.data),
            Change::SetData(set) => self.add_new_data(set.path, set.data),
            _ => {}
        };
        if opcode == op::MULTI {
            for part in multi_parts(record) {
                if let MultiOp::Change(change) = part {
                    add_data(change);
                }
            }
        } else if let Ok(Some(change)) = Change::read(opcode, &mut Reader::new(record)) {
            add_data(change);
        }
    }

    fn add_new_data(&mut self, path: Option<&[u8]>, data: Option<&[u8]>) {
        if let Some((path, data)) = path.zip(data).filter(|(_, data)| data.len() > INLINE_VALUE_MAX)
        {
            self.add_path(path, DataUse::Write(data.len()));
        }
    }

    /// Adds a znode and its parent.
    fn add_family(&mut self, path: &[u8]) {
        self.add_path(path, DataUse::None);
        self.add_path(paths::split(path).0, DataUse::None);
    }

    fn add_read(&mut self, opcode: i32, path: &[u8]) {
        self.add_path(path, if opcode == op::GET_DATA { DataUse::Read } else { DataUse::None });
    }

    /// Adds only the start of a listing. A long listing continues on a read view.
    fn add_children(&mut self, opcode: i32, path: &[u8]) {
        use op::{FILTERED_LIST, GET_CHILDREN, GET_CHILDREN2, LIST_WITH_DATA};
        if !matches!(opcode, GET_CHILDREN | GET_CHILDREN2 | FILTERED_LIST | LIST_WITH_DATA) {
            return;
        }

        let from = paths::children_prefix(path);
        let end = [&from[..from.len() - 1], &[1]].concat();
        let node_count = 2 * self.store.tables[NODES].visit_limit(PREFETCH_NODES_MAX);
        self.nodes
            .add_range(ScanRange { from: &from, end: Some(&end), reverse: false }, node_count);
    }

    fn add_path(&mut self, path: &[u8], data_use: DataUse) {
        if !self.nodes.is_full() && path.first().is_none_or(|&first| first == b'/') {
            with_key(path, |key| self.add_key(key, data_use));
        }
    }

    fn add_key(&mut self, key: &[u8], data_use: DataUse) {
        self.meter.charge(Rate::RECORD.cost(1) + Rate::STORE.cost(key.len()));
        self.nodes.add_key(key);
        if self.needs_value_leaf(key, data_use) {
            self.value_keys.push(key.to_vec());
        }
    }

    /// A read needs the znode's own large value. The insertion of such a value needs the adjacent
    /// one. If the znode's record is evicted, the engine asks again after it has loaded that.
    fn needs_value_leaf(&self, key: &[u8], data_use: DataUse) -> bool {
        let has_large_value = || {
            let (record, _) = self.store.tables[NODES].get_resident(key, self.meter)?;
            let data = record.and_then(|record| Node::new(record).data());
            Some(matches!(data, Some(StoredValue::Large(_))))
        };

        match data_use {
            _ if self.store.tables[VALUES].is_empty() => false,
            DataUse::None => false,
            DataUse::Read => has_large_value() == Some(true),
            DataUse::Write(len) => len > INLINE_VALUE_MAX && has_large_value() == Some(false),
        }
    }
}

/// The first paths that a write names.
fn write_paths(opcode: i32, record: &[u8]) -> impl Iterator<Item = &[u8]> {
    let (multi, single) = if opcode == op::MULTI { (record, &[][..]) } else { (&[][..], record) };
    multi_parts(multi).filter_map(|part| part.path()).chain(first_path(single))
}

fn multi_parts(record: &[u8]) -> impl Iterator<Item = MultiOp<'_>> {
    MultiOps::new(record).take(PREFETCH_NODES_MAX).flatten()
}

pub(super) fn first_path(record: &[u8]) -> Option<&[u8]> {
    let (length, rest) = record.split_first_chunk::<4>()?;
    let path = rest.get(..usize::try_from(i32::from_be_bytes(*length)).ok()?)?;
    (path.first() == Some(&b'/') && path.len() <= PATH_MAX).then_some(path)
}
