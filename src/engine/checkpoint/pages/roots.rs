//! Writes and removes the root files of checkpoints. Each file is written, read back, and then
//! sealed. The disk has therefore returned every byte of a sealed file correctly at least once.
//!
//! A new root never overwrites an old root with the same index, because the old root may be the
//! only copy of a state. Each index therefore has two file names. `keep` removes the old file once
//! the new root is known to be good.

use std::collections::{BTreeMap, BTreeSet};

use quorate_base::ports::File;
use quorate_base::{Block, ClusterId, Index};
use quorate_wal::message::Base;
use quorate_wal::pages::Root;
use quorate_wal::snapshot::encode_footer;

use crate::disk::{DiskQueue, Op, OpResult, Request};

/// An operation on a root file. The steps of a write are listed in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Removes a left-over file before it is created again.
    RemoveStale,
    Create,
    Write,
    Verify,
    /// Truncates the file, because a reused file may be longer than the root.
    Truncate,
    Seal,
    VerifySeal,
    /// Removes a file permanently.
    Remove(File),
}

pub struct RootFiles {
    cluster: ClusterId,
    /// The valid file for each index. `keep` replaces it with the newly written file from
    /// `new_files`.
    files: BTreeMap<Index, File>,
    new_files: BTreeMap<Index, File>,
    /// The unused file of each index that had two files at startup.
    duplicates: BTreeSet<File>,
    writers: BTreeMap<Index, FileWriter>,
    /// Files that are being removed. Their names are not reused until the removal completes.
    pending_removals: BTreeSet<File>,
    unsubmitted: Vec<(Step, File, Request)>,
}

/// A root file that is being written. It always has exactly one operation in flight.
#[derive(Debug)]
struct FileWriter {
    name: File,
    /// See `Root::encode_twice`.
    data: Block,
    /// The bytes that follow the root in the file: the seal, which records the checkpoint's log
    /// position, and the trailer.
    footer: Block,
    /// Whether the write was cancelled. If so, the file is removed when the operation in flight
    /// completes. An earlier removal could let a late write land in the next root, which may reuse
    /// the file.
    is_aborted: bool,
}

impl RootFiles {
    /// Starts tracking the existing `files`. If two files have the same index, the later entry is
    /// used, and the earlier file may be overwritten.
    pub fn new(cluster: ClusterId, files: &[File]) -> RootFiles {
        let mut by_index = BTreeMap::new();
        let mut duplicates = BTreeSet::new();
        for &file in files {
            duplicates.extend(file.snapshot_index().and_then(|index| by_index.insert(index, file)));
        }

        RootFiles {
            cluster,
            files: by_index,
            duplicates,
            new_files: BTreeMap::new(),
            writers: BTreeMap::new(),
            pending_removals: BTreeSet::new(),
            unsubmitted: Vec::new(),
        }
    }

    pub fn submit(&mut self, disk: &mut DiskQueue) {
        for (step, file, request) in self.unsubmitted.drain(..) {
            let index = file.snapshot_index().expect("a root file has an index");
            disk.push(Op::Write(super::Step::Root(index, step)), file, request);
        }
    }

    /// Lists the root files that are being written or removed, for diagnostics.
    pub fn describe(&self) -> String {
        format!("writing roots {:?}, removing {:?}", self.writers.keys(), self.pending_removals)
    }

    /// Each log index has two possible names for its root file. Returns the name that the valid
    /// file for `index` does not use.
    pub fn unused_name(&self, index: Index) -> File {
        match self.files.get(&index) {
            Some(File::Snapshot(_)) => File::AltSnapshot(index),
            _ => File::Snapshot(index),
        }
    }

    /// Keeps the newest file for this index, and removes the older file.
    pub fn keep(&mut self, index: Index) {
        let old_files =
            self.new_files.remove(&index).and_then(|new_file| self.files.insert(index, new_file));
        let duplicates =
            self.duplicates.extract_if(.., |file| file.snapshot_index() == Some(index));
        let old_files: Vec<File> = old_files.into_iter().chain(duplicates).collect();
        old_files.into_iter().for_each(|name| self.remove_file(name));
    }

    /// Removes the newest file for this index, and keeps the older file.
    pub fn discard(&mut self, index: Index) {
        if let Some(writer) = self.writers.get_mut(&index) {
            writer.is_aborted = true;
        } else if let Some(name) = self.new_files.remove(&index) {
            self.remove_file(name);
        }
    }

    /// Removes all files of this index.
    pub fn remove(&mut self, index: Index) {
        self.discard(index);
        self.keep(index);
        if let Some(name) = self.files.remove(&index) {
            self.remove_file(name);
        }
    }

    fn remove_file(&mut self, name: File) {
        self.pending_removals.insert(name);
        self.unsubmitted.push((Step::Remove(name), name, Request::Remove));
    }

    /// Whether a new file for this index can be started now. Aborts any earlier attempt, which must
    /// end first.
    pub fn prepare_write(&mut self, index: Index) -> bool {
        if let Some(writer) = self.writers.get_mut(&index) {
            writer.is_aborted = true;
            return false;
        }
        !self.pending_removals.contains(&self.unused_name(index))
    }

    /// Starts to write and seal `root`, and returns the name of its file. Call `prepare_write`
    /// first.
    pub fn write(&mut self, base: Base, root: &Root) -> File {
        let index = base.index;
        let name = self.unused_name(base.index);
        let data = root.encode_twice(self.cluster, &base);
        let footer = encode_footer(self.cluster, &base, &data);

        let writer = FileWriter { name, data, footer, is_aborted: false };
        assert!(
            self.writers.insert(index, writer).is_none(),
            "the root at {index} is already being written"
        );

        if self.new_files.remove(&index).is_some() || self.duplicates.remove(&name) {
            self.unsubmitted.push((Step::RemoveStale, name, Request::Remove));
        } else {
            self.unsubmitted.push((Step::Create, name, Request::Create));
        }
        name
    }

    /// Handles a completed operation, and starts the next operation. When the write of a root ends,
    /// returns whether the file is sealed and intact. A failed write, for example on a full disk,
    /// fails only the checkpoint and not the log.
    pub fn on_disk(&mut self, index: Index, step: Step, result: OpResult) -> Option<bool> {
        if let Step::Remove(name) = step {
            self.pending_removals.remove(&name);
            return None; // A file that could not be removed is found at the next start.
        }

        let FileWriter { name, data, footer, is_aborted } = self.writers.get(&index)?;
        let name = *name;
        let length = data.len() as u64;
        let read_back = match result {
            _ if *is_aborted => {
                self.abandon(index, name);
                return None;
            }
            Ok(block) => block,
            Err(fault) => {
                tracing::error!("{fault}; the checkpoint at {index} is abandoned, the log is kept");
                self.abandon(index, name);
                return Some(false);
            }
        };

        let matches = |written: &Block| read_back.as_deref() == Some(&written[..]);
        let (next_step, request) = match step {
            Step::RemoveStale => (Step::Create, Request::Create),
            Step::Create => (Step::Write, Request::Write { offset: 0, block: data.clone() }),
            Step::Write => (Step::Verify, Request::Read { offset: 0, len: data.len() }),
            Step::Verify if matches(data) => (Step::Truncate, Request::Truncate { len: length }),
            Step::Verify => return self.finish(index, name, false),
            Step::Truncate => {
                (Step::Seal, Request::Write { offset: length, block: footer.clone() })
            }
            Step::Seal => (Step::VerifySeal, Request::Read { offset: length, len: footer.len() }),
            Step::VerifySeal => return self.finish(index, name, matches(footer)),
            Step::Remove(_) => unreachable!("handled above"),
        };

        self.unsubmitted.push((next_step, name, request));
        None
    }

    fn abandon(&mut self, index: Index, name: File) {
        self.writers.remove(&index);
        self.remove_file(name);
    }

    fn finish(&mut self, index: Index, name: File, is_intact: bool) -> Option<bool> {
        self.writers.remove(&index);
        // A file that failed verification stays until it is discarded, and is never read.
        self.new_files.insert(index, name);
        Some(is_intact)
    }
}
