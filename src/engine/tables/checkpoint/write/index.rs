//! Updates the index during a checkpoint, and writes its new run.

use std::borrow::Cow;
use std::ops::Bound;

use crate::checkpoint::index::{
    CHUNK_BYTES, Entry, RecordEncoder, expand_summaries, shorten_summaries,
};
use crate::checkpoint::manifest::Manifest;
use crate::checkpoint::runs::{RunWriter, distinct_runs};
use crate::checkpoint::stream::Appender;
use crate::checkpoint::undo::{UndoLog, distinguishing_prefix};
use crate::checkpoint::usage::ExtentUsage;
use crate::checkpoint::{CheckpointIndex, Location};
use crate::{Table, TableKey};

/// The maximum number of runs in the index. Startup has to merge all of them.
const RUNS_MAX: usize = 64;
/// An estimate of the size of an entry in a run.
const ENTRY_BYTES: u64 = 48;
/// See `IndexWriter::limit_changes`. Tests have small tables.
const CHANGED_BYTES_MIN: u64 = if cfg!(test) { 4 << 10 } else { 1 << 20 };

/// Makes all of a checkpoint's changes to the in-memory index. Each change is in the undo log and
/// in the new run, and releases the place of the leaf that it replaces.
#[derive(Default)]
pub struct IndexWriter {
    /// The log index of the state that the checkpoint saves.
    log_index: u64,
    /// The changed entries, which form the new run unless `is_full_run` is set.
    changes: Table,
    undo: UndoLog,
    /// Whether the new run holds the whole index and replaces all earlier runs.
    is_full_run: bool,
    run: RunWriter,
    /// The last key that was written to the new run.
    last_key: Vec<u8>,
    chunk: RecordEncoder,
    key: Vec<u8>,
}

impl IndexWriter {
    pub fn new(log_index: u64) -> IndexWriter {
        IndexWriter { log_index, changes: Table::for_index(), ..IndexWriter::default() }
    }

    /// Sets an entry, or removes it if `value` is empty. The step must then call `end_step`.
    pub fn set_entry(
        &mut self,
        index: &mut Table,
        usage: &mut ExtentUsage,
        key: &[u8],
        value: &mut Vec<u8>,
    ) {
        if let Cow::Owned(short_value) = shorten_summaries(key, value) {
            *value = short_value;
        }

        let is_removal = value.is_empty();
        let undo_key = if is_removal { key } else { distinguishing_prefix(index, key) };
        let mut record_undo = |old: Option<&[u8]>| {
            self.undo.push(undo_key, is_removal, old.unwrap_or_default());
            if let Some(old) = old {
                usage.remove(Entry::decode_trusted(old).leaf_ref.location);
            }
        };

        if !is_removal {
            index.raw_put_with(TableKey::for_index(key), value, |old, _| record_undo(old));
        } else if let Some(old) = index.raw_get(key) {
            record_undo(Some(old));
            index.raw_remove(key);
        } else {
            return;
        }

        if !self.is_full_run {
            self.changes.raw_put(TableKey::for_index(key), value);
        }
    }

    /// Removes `key` from the index, if present. Call this only before `plan`.
    pub fn remove_entry(&mut self, index: &mut Table, usage: &mut ExtentUsage, key: &[u8]) {
        self.set_entry(index, usage, key, &mut Vec::new());
        self.limit_changes(index, 0);
    }

    /// Switches to a full run if `changes` would grow beyond an eighth of the index, with
    /// `added_bytes` more. The memory quota allows for no second copy of the keys.
    /// Call this only before `plan`.
    pub fn limit_changes(&mut self, index: &Table, added_bytes: u64) {
        if self.changes.size_bytes() + added_bytes > CHANGED_BYTES_MIN.max(index.size_bytes() / 8) {
            self.is_full_run = true;
            self.changes = Table::for_index();
        }
    }

    /// Marks the entry before `key` as modified. The entry of `key` is about to be removed, which
    /// extends the key range of the previous entry. Otherwise a delta would miss the removal.
    pub fn extend_previous_range(
        &mut self,
        index: &mut Table,
        usage: &mut ExtentUsage,
        key: &[u8],
    ) {
        let mut entries = index.raw_descend(Bound::Included(key));
        if entries.next().is_none_or(|(found_key, _)| found_key != *key) {
            return;
        }
        let previous = entries.next().filter(|(previous, _)| previous.starts_with(&key[..2]));
        let Some((previous_key, value)) = previous else { return };

        let previous_key = previous_key.to_vec();
        let entry = Entry::decode_trusted(value);
        if entry.modified_index != self.log_index {
            // `set_entry` releases the old entry's location, but this leaf stays where it is. Add
            // the location once more to compensate.
            usage.add(entry.leaf_ref.location);
            let mut value = Entry { modified_index: self.log_index, ..entry }.to_vec();
            self.set_entry(index, usage, &previous_key, &mut value);
        }
    }

    pub fn end_step(&mut self) {
        self.undo.end_chunk();
    }

    pub fn into_undo_log(self) -> UndoLog {
        self.undo
    }

    /// Decides whether to rewrite the whole index, and if so, drops the old runs from `manifest`.
    /// `leaf_count` more entries will change. Returns an estimate of the bytes to write.
    pub fn plan(
        &mut self,
        checkpoint: &CheckpointIndex,
        manifest: &mut Manifest,
        usage: &mut ExtentUsage,
        leaf_count: usize,
    ) -> u64 {
        let run_bytes = |equal_runs: &[Vec<Location>]| -> u64 {
            equal_runs[0].iter().map(|chunk| u64::from(chunk.len)).sum()
        };
        let run_sizes = Vec::from_iter(distinct_runs(&manifest.runs).map(run_bytes));
        let first_run_bytes = run_sizes.first().copied().unwrap_or(0);
        let new_run_bytes = ENTRY_BYTES * (self.changes.len() + leaf_count as u64);

        // Even a short run keeps an extent in use, so it counts as at least one extent.
        let later_runs = run_sizes.iter().skip(1).chain([&new_run_bytes]);
        let later_bytes: u64 = later_runs.map(|bytes| usage.extent_bytes().max(*bytes)).sum();
        self.is_full_run |= later_bytes > first_run_bytes / 4
            || run_sizes.len() >= RUNS_MAX
            || manifest.index_chunks().any(|chunk| checkpoint.is_damaged(chunk));

        let mut bytes = new_run_bytes;
        if self.is_full_run {
            manifest.runs.drain(..).flatten().for_each(|chunk| usage.remove(chunk));
            bytes += first_run_bytes;
        }
        2 * bytes // Each run is stored twice.
    }

    /// Writes the next chunk of the new run. Returns false if no entry was left.
    pub fn write_chunk(&mut self, index: &Table, stream: &mut Appender) -> bool {
        let entries = if self.is_full_run { index } else { &self.changes };

        self.chunk.clear();
        for (key, value) in entries.raw_ascend(Bound::Excluded(&self.last_key)) {
            key.copy_to(&mut self.key);
            self.chunk.push(&self.key, &expand_summaries(&self.key, value));
            if self.chunk.bytes.len() >= CHUNK_BYTES {
                break;
            }
        }
        if self.chunk.bytes.is_empty() {
            return false;
        }

        self.last_key.clone_from(&self.chunk.last_key);
        self.run.push(&self.chunk.bytes, stream);
        true
    }

    /// Completes the new run, and adds it to `runs`.
    pub fn finish(&mut self, stream: &mut Appender, runs: &mut Vec<Vec<Location>>) {
        self.run.finish(stream, runs);
    }
}
