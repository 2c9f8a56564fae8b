//! Builds the parts of a delta from a checkpoint on disk, without using the in-memory state.

mod parts;

use parts::{PartPlan, RequestedParts};

use super::Item;
use crate::checkpoint::index::{Entry, MALFORMED};
use crate::checkpoint::manifest::Manifest;
use crate::checkpoint::runs::{MergeStep, READ_AHEAD, RunMerger};
use crate::checkpoint::{CorruptionError, PartId, ReadRequest, ReadTag, ReadTask};
use crate::table::LeafRef;

/// The maximum number of index entries that one step visits.
const VISITS_PER_STEP: usize = 4096;

/// Produces the parts of a delta on request. The parts depend only on the checkpoint and
/// `base_index`, so a new sender can resume an interrupted transfer.
#[derive(Default)]
pub struct DeltaSender {
    manifest: Manifest,
    base_index: u64,
    /// The target size of a part. A part also ends after `part_bytes / 4` visited entries, so that
    /// the receiver sees progress.
    part_bytes: usize,
    runs: RunMerger,
    /// Whether the sender is waiting for the read of an index chunk.
    is_waiting_for_read: bool,
    /// If the last item was an `Item::Keep`, the id of its table. Consecutive unchanged leaves of a
    /// table share one such item.
    keep_table: Option<PartId>,
    /// The number of history blocks planned so far. `None` until all leaves are planned.
    planned_block_count: Option<usize>,
    is_finished: bool,
    /// The part that is being planned, and the index entries that were visited for it.
    current_part: PartPlan,
    visited_entry_count: usize,
    parts: RequestedParts,
    /// The placeholder for the bytes of a leaf or block.
    zeros: Vec<u8>,
}

impl DeltaSender {
    pub fn new(
        manifest: &[u8],
        extent_bytes: u64,
        base_index: u64,
    ) -> Result<DeltaSender, CorruptionError> {
        let manifest = Manifest::decode(manifest)?;
        let header = Manifest { parts: manifest.parts.clone(), ..Manifest::default() };
        let mut current_part = PartPlan::default();
        current_part.push(&Item::Header(&header.encode()));

        Ok(DeltaSender {
            runs: RunMerger::new(&manifest.runs),
            manifest,
            base_index,
            part_bytes: extent_bytes as usize,
            current_part,
            ..DeltaSender::default()
        })
    }

    /// Requests a part. Returns false if it is too late, because the sender has already returned or
    /// skipped that part.
    pub fn request_part(&mut self, part_number: u64) -> bool {
        self.parts.request(part_number)
    }

    /// The number of parts that were requested but not yet returned.
    pub fn pending_parts(&self) -> usize {
        self.parts.pending_count()
    }

    /// Whether `step` has something to do.
    pub fn has_work(&self) -> bool {
        self.parts.has_unplanned() && !self.is_waiting_for_read && !self.is_finished
    }

    /// Adds a bounded number of items to the current part. The bytes of their leaves and history
    /// blocks are read later.
    pub fn step(&mut self) -> Result<(), CorruptionError> {
        for _ in 0..VISITS_PER_STEP {
            match self.planned_block_count {
                None => self.plan_leaf()?,
                Some(index) => self.plan_block(index),
            }
            if self.is_waiting_for_read {
                break;
            }

            let planned_bytes = self.current_part.size_bytes().max(4 * self.visited_entry_count);
            let is_full = planned_bytes >= self.part_bytes;
            if is_full || self.is_finished {
                self.parts.add(std::mem::take(&mut self.current_part));
                self.visited_entry_count = 0;
                break;
            }
        }
        Ok(())
    }

    fn plan_leaf(&mut self) -> Result<(), CorruptionError> {
        match self.runs.advance()? {
            MergeStep::Wait => self.is_waiting_for_read = true,
            MergeStep::End => self.planned_block_count = Some(0),
            MergeStep::Entry => {
                let (key, entry) = self.runs.entry();
                let Entry { leaf_ref, modified_index, .. } =
                    Entry::decode(entry).ok_or(MALFORMED)?;
                let id = key.first_chunk().copied();
                self.visited_entry_count += 1;

                if modified_index > self.base_index {
                    self.keep_table = None;
                    self.zeros.resize(leaf_ref.location.len as usize, 0);
                    let item = Item::Leaf { key, entry, bytes: &self.zeros };
                    self.current_part.push_with_gap(&item, leaf_ref);
                } else if self.keep_table != id {
                    self.keep_table = id;
                    self.current_part.push(&Item::Keep(key));
                }
            }
        }
        Ok(())
    }

    fn plan_block(&mut self, index: usize) {
        self.planned_block_count = Some(index + 1);

        match self.manifest.blocks.get(index) {
            Some(&block) if block.modified_index > self.base_index => {
                self.zeros.resize(block.location.len as usize, 0);
                let source = LeafRef { location: block.location, records: 0 };
                self.current_part.push_with_gap(&Item::Block(block, &self.zeros), source);
            }
            Some(&block) => self.current_part.push(&Item::Block(block, &[])),
            None => {
                self.current_part.push(&Item::End);
                self.is_finished = true;
            }
        }
    }

    /// The next part that is complete, with its number.
    pub fn next_part(&mut self) -> Option<(u64, Vec<u8>)> {
        self.parts.pop_complete()
    }
}

impl ReadTask for DeltaSender {
    fn next_read(&mut self) -> Option<ReadRequest> {
        self.runs.next_read(READ_AHEAD).or_else(|| self.parts.next_read())
    }

    fn on_read(&mut self, read: &ReadRequest, bytes: &[u8]) -> Result<(), CorruptionError> {
        match read.tag {
            ReadTag::IndexChunk(run, index) => {
                self.runs.on_read(run, index, bytes)?;
                self.is_waiting_for_read = false;
                Ok(())
            }
            ReadTag::Leaves(number, first_gap) => self.parts.fill(number, first_gap, read, bytes),
            ReadTag::Block(_) => unreachable!("blocks are read like leaves"),
        }
    }
}
