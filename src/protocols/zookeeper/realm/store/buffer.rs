//! Holds the changes of a multi until it can no longer fail.
//!
//! The buffer has the new metadata of each changed znode, and data only if the request has supplied
//! it. So its size does not depend on the data that the multi replaces or deletes. The tables get
//! each znode once, and never need a rollback. Only the derived indexes change at once.

use std::collections::BTreeMap;
use std::ops::Bound;

use quorate_api::{Meter, Rate};

use super::table::NODES;
use super::{Slice, Store, has_key, with_key};
use crate::realm::node::{NodeMeta, NodeShape};
use crate::realm::paths;

#[derive(Default)]
pub(super) struct WriteBuffer {
    /// Indexed by the keys of `table::NODES`.
    changes: BTreeMap<Vec<u8>, BufferedChange>,
    /// Whether writes go to the buffer. A closed buffer has changes only during a commit.
    is_open: bool,
}

/// What a multi has done to one znode.
pub(super) struct BufferedChange {
    /// The znode in the table, if there is one.
    old: Option<NodeShape>,
    /// `None` if the znode is deleted.
    meta: Option<NodeMeta>,
    data: Data,
}

enum Data {
    Unchanged,
    /// `None` is jute's null.
    New(Option<Box<[u8]>>),
}

impl BufferedChange {
    pub fn meta(&self) -> Option<NodeMeta> {
        self.meta
    }

    /// The data, if the multi has written it. Null data is returned as empty.
    pub fn new_data(&self) -> Option<&[u8]> {
        match &self.data {
            Data::Unchanged => None,
            Data::New(data) => Some(data.as_deref().unwrap_or_default()),
        }
    }

    pub fn write(&mut self, meta: &NodeMeta, data: Option<&[u8]>) {
        self.meta = Some(*meta);
        self.data = Data::New(data.map(Box::from));
    }

    pub fn write_meta(&mut self, meta: &NodeMeta) {
        self.meta = Some(*meta);
    }

    pub fn remove(&mut self) {
        self.meta = None;
        self.data = Data::New(None);
    }
}

impl WriteBuffer {
    #[inline]
    pub fn is_open(&self) -> bool {
        self.is_open
    }

    #[inline]
    pub fn get(&self, path: &[u8], meter: &Meter) -> Option<&BufferedChange> {
        if self.changes.is_empty() || !has_key(path) {
            return None;
        }

        meter.charge_each(Rate::RECORD, 1);
        with_key(path, |key| self.changes.get(key))
    }

    /// The changed keys in a range, each with its new metadata.
    pub fn range<'a>(
        &'a self,
        from: Bound<&[u8]>,
        end: Bound<&[u8]>,
    ) -> impl DoubleEndedIterator<Item = (&'a [u8], Option<NodeMeta>)> + use<'a> {
        self.changes.range::<[u8], _>((from, end)).map(|(key, change)| (&key[..], change.meta))
    }
}

impl Store {
    /// Sends all writes to the buffer, until `commit` or `abort`.
    pub fn begin_multi(&mut self) {
        self.buffer.is_open = true;
    }

    /// The entry of a znode that is about to change. `current` describes that znode, if it exists.
    pub(super) fn buffer_change(
        &mut self,
        key: &[u8],
        current: Option<NodeShape>,
        meter: &Meter,
    ) -> &mut BufferedChange {
        meter.charge_each(Rate::RECORD, 2);
        self.buffer.changes.entry(key.to_vec()).or_insert_with(|| {
            self.work.copies += current.map_or(0, NodeShape::inline_record_len);
            BufferedChange { old: current, meta: None, data: Data::Unchanged }
        })
    }

    /// Writes the buffer to the tables. Returns false if that needs another turn.
    pub fn commit(&mut self, meter: &Meter) -> bool {
        let access = self.required(meter);
        self.buffer.is_open = false;

        while let Some((key, _)) = self.buffer.changes.first_key_value() {
            if self.awaits_repair(access, |access| self.tables[NODES].get(key, access)) {
                return false;
            }

            let (key, change) = self.buffer.changes.pop_first().expect("the buffer is not empty");
            self.commit_change(&key, change, meter);
            if self.should_yield(Slice::of(meter)) {
                break;
            }
        }
        self.buffer.changes.is_empty()
    }

    fn commit_change(&mut self, key: &[u8], change: BufferedChange, meter: &Meter) {
        meter.charge_each(Rate::RECORD, 2);
        match (change.old, change.meta, change.data) {
            (None, None, _) => {}
            (Some(old), None, _) => self.remove_record(key, old, meter),
            (_, Some(meta), Data::Unchanged) => self.write_record_meta(key, &meta, meter),
            (old, Some(meta), Data::New(data)) => {
                self.write_record(key, old, &meta, data.as_deref(), meter)
            }
        }
    }

    /// Discards the buffer, and restores the indexes. Returns false if that needs another turn.
    pub fn abort(&mut self, meter: &Meter) -> bool {
        assert!(self.buffer.is_open, "a multi has failed after its commit");

        while let Some((key, change)) = self.buffer.changes.pop_first() {
            meter.charge(Rate::RECORD.cost(2) + Rate::PARSE.cost(key.len()));
            let path = paths::key_to_new_path(&key);
            if let Some(meta) = change.meta {
                self.remove_from_indexes(&path, meta.kind, meter);
            }
            if let Some(old) = change.old {
                self.add_to_indexes(&path, old.kind, meter);
            }

            if meter.should_yield() {
                return false;
            }
        }

        self.acls.discard_references();
        self.buffer.is_open = false;
        true
    }

    /// The keys that an unfinished commit has yet to write, each with the length of its data. The
    /// length is 0 for a deleted znode.
    pub fn uncommitted_keys(&self) -> impl Iterator<Item = (&[u8], usize)> {
        let changes = self.buffer.changes.iter().take_while(|_| !self.buffer.is_open);
        changes
            .map(|(key, change)| (&key[..], change.meta.map_or(0, |meta| meta.data_len as usize)))
    }
}
