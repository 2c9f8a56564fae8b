//! The operations that a virtual disk has accepted but not completed.

use std::collections::BTreeMap;
use std::ops::Range;

use quorate_base::ports::File;
use quorate_base::{Block, Nanos};

#[derive(Debug)]
pub enum DiskOp {
    Write { file: File, offset: u64, block: Block },
    Read { file: File, offset: u64, len: usize },
    Create { file: File, len: u64 },
    Truncate { file: File, len: u64 },
    Discard { file: File, range: Range<u64> },
    Remove { file: File },
}

/// A write of a dead process that is still in flight.
pub struct LateWrite {
    pub persists_at: Nanos,
    pub file: File,
    pub offset: u64,
    pub block: Block,
}

/// Each operation has a unique id and leaves the queue at most once. No conflict between two
/// operations goes unnoticed.
#[derive(Default)]
pub struct IoQueue {
    /// The operations in flight, by id, each with its caller's token.
    pending_ops: BTreeMap<u64, (u64, DiskOp)>,
    last_op_id: u64,
    /// The completion time and id of each operation that the world has not scheduled yet.
    started_ops: Vec<(Nanos, u64)>,
    late_writes: Vec<LateWrite>,
    conflict: Option<String>,
}

impl IoQueue {
    pub fn push(&mut self, token: u64, op: DiskOp, completes_at: Nanos) {
        if let Some(conflict) = self.find_conflict(&op) {
            self.conflict = Some(conflict);
        }

        self.last_op_id += 1;
        self.pending_ops.insert(self.last_op_id, (token, op));
        self.started_ops.push((completes_at, self.last_op_id));
    }

    fn find_conflict(&self, op: &DiskOp) -> Option<String> {
        match op {
            DiskOp::Write { file, offset, block } => {
                let end = offset + block.padded().len() as u64;
                let overlaps = |other: Range<u64>| other.start < end && *offset < other.end;
                self.writes_to(*file).any(overlaps).then(|| format!("{file} at offset {offset}"))
            }
            DiskOp::Remove { file } => {
                self.writes_to(*file).next().map(|_| format!("{file}, which is removed"))
            }
            _ => None,
        }
    }

    /// The byte ranges of the writes in flight to a file.
    fn writes_to(&self, target: File) -> impl Iterator<Item = Range<u64>> {
        self.pending_ops.values().filter_map(move |(_, op)| match op {
            DiskOp::Write { file, offset, block } if *file == target => {
                Some(*offset..offset + block.padded().len() as u64)
            }
            _ => None,
        })
    }

    pub fn conflict(&self) -> Option<&str> {
        self.conflict.as_deref()
    }

    pub fn take_started_ops(&mut self) -> Vec<(Nanos, u64)> {
        std::mem::take(&mut self.started_ops)
    }

    /// Removes an operation, and returns it with its caller's token.
    pub fn remove(&mut self, op_id: u64) -> Option<(u64, DiskOp)> {
        self.pending_ops.remove(&op_id)
    }

    /// Removes all operations of a dead process, oldest first.
    pub fn cancel_all(&mut self) -> Vec<DiskOp> {
        self.started_ops.clear();
        std::mem::take(&mut self.pending_ops).into_values().map(|(_, op)| op).collect()
    }

    pub fn push_late_write(&mut self, write: LateWrite) {
        self.late_writes.push(write);
    }

    /// Removes the writes of dead processes that are due by `until`.
    pub fn take_late_writes(&mut self, until: Nanos) -> Vec<LateWrite> {
        self.late_writes.extract_if(.., |write| write.persists_at <= until).collect()
    }

    /// Drops all operations without an effect, because the disk is replaced.
    pub fn clear(&mut self) {
        self.pending_ops.clear();
        self.late_writes.clear();
    }
}
