//! Builds the parts of a delta from a checkpoint on disk, without using the in-memory state.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use quorate_base::checksum::hash64;

use super::Item;
use crate::checkpoint::index::{Entry, MALFORMED};
use crate::checkpoint::manifest::Manifest;
use crate::checkpoint::runs::{MergeStep, READ_AHEAD, RunMerger};
use crate::checkpoint::{CorruptionError, PartId, ReadRequest, ReadTag, ReadTask};
use crate::table::{LeafDecoder, LeafRef};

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
    /// The part that is being planned. `part_number` and `visited_entry_count` refer to this part.
    current_part: PartPlan,
    part_number: u64,
    visited_entry_count: usize,
    requested_parts: BTreeSet<u64>,
    /// Parts that wait for their reads.
    planned_parts: BTreeMap<u64, PartPlan>,
    reads: VecDeque<ReadRequest>,
    zeros: Vec<u8>,
    decoder: LeafDecoder,
}

#[derive(Default)]
struct PartPlan {
    bytes: Vec<u8>,
    /// The gaps in `bytes` that reads must fill, as (leaf to read, offset of the gap). A `LeafRef`
    /// with zero records stands for a history block.
    gaps: Vec<(LeafRef, usize)>,
    pending_read_count: usize,
}

impl DeltaSender {
    pub fn new(
        manifest: &[u8],
        extent_bytes: u64,
        base_index: u64,
    ) -> Result<DeltaSender, CorruptionError> {
        let manifest = Manifest::decode(manifest)?;
        let mut current_part = PartPlan::default();
        Item::Header(&Manifest { parts: manifest.parts.clone(), ..Manifest::default() }.encode())
            .encode(&mut current_part.bytes);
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
        if part_number >= self.part_number {
            self.requested_parts.insert(part_number);
        }
        part_number >= self.part_number || self.planned_parts.contains_key(&part_number)
    }

    /// The number of parts that were requested but not yet returned.
    pub fn pending_parts(&self) -> usize {
        self.requested_parts.len() + self.planned_parts.len()
    }

    /// Whether `step` has something to do.
    pub fn has_work(&self) -> bool {
        !self.requested_parts.is_empty() && !self.is_waiting_for_read && !self.is_finished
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
            let is_full =
                self.current_part.bytes.len().max(4 * self.visited_entry_count) >= self.part_bytes;
            if is_full || self.is_finished {
                self.finish_part();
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
                    self.current_part
                        .push(&Item::Leaf { key, entry, bytes: &self.zeros }, leaf_ref);
                } else if std::mem::replace(&mut self.keep_table, id) != id {
                    Item::Keep(key).encode(&mut self.current_part.bytes);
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
                self.current_part.push(
                    &Item::Block(block, &self.zeros),
                    LeafRef { location: block.location, records: 0 },
                );
            }
            Some(&block) => Item::Block(block, &[]).encode(&mut self.current_part.bytes),
            None => {
                Item::End.encode(&mut self.current_part.bytes);
                self.is_finished = true;
            }
        }
    }

    /// Ends the current part. Queues its reads if the part was requested, and otherwise discards
    /// it.
    fn finish_part(&mut self) {
        let mut plan = std::mem::take(&mut self.current_part);
        let part_number = self.part_number;
        self.part_number += 1;
        self.visited_entry_count = 0;
        if !self.requested_parts.remove(&part_number) {
            return;
        }
        plan.gaps.sort_unstable_by_key(|(leaf_ref, _)| leaf_ref.location.offset);
        let mut first_gap = 0;
        for run in
            plan.gaps.chunk_by(|previous, next| previous.0.location.can_coalesce(next.0.location))
        {
            let offset = run[0].0.location.offset;
            let end = run[run.len() - 1].0.location.end();
            let tag = ReadTag::Leaves(part_number, first_gap);
            self.reads.push_back(ReadRequest {
                offset,
                len: (end - offset) as usize,
                copy_offset: None,
                tag,
            });
            first_gap += run.len();
            plan.pending_read_count += 1;
        }
        self.planned_parts.insert(part_number, plan);
    }

    /// The next part that is complete, with its number.
    pub fn next_part(&mut self) -> Option<(u64, Vec<u8>)> {
        let (part_number, plan) = self
            .planned_parts
            .first_entry()
            .filter(|first| first.get().pending_read_count == 0)?
            .remove_entry();
        Some((part_number, plan.bytes))
    }
}

impl PartPlan {
    fn push(&mut self, item: &Item<'_>, leaf_ref: LeafRef) {
        item.encode(&mut self.bytes);
        self.gaps.push((leaf_ref, self.bytes.len() - leaf_ref.location.len as usize));
    }
}

impl ReadTask for DeltaSender {
    fn next_read(&mut self) -> Option<ReadRequest> {
        self.runs.next_read(READ_AHEAD).or_else(|| self.reads.pop_front())
    }

    fn on_read(&mut self, read: &ReadRequest, bytes: &[u8]) -> Result<(), CorruptionError> {
        let (part_number, first_gap) = match read.tag {
            ReadTag::IndexChunk(run, index) => {
                return self
                    .runs
                    .on_read(run, index, bytes)
                    .map(|()| self.is_waiting_for_read = false);
            }
            ReadTag::Leaves(part_number, first_gap) => (part_number, first_gap),
            ReadTag::Block(_) => unreachable!("blocks are read like leaves"),
        };
        let plan = self
            .planned_parts
            .get_mut(&part_number)
            .expect("a part stays until its reads have completed");
        let end = read.offset + read.len as u64;
        for &(leaf_ref, gap_offset) in
            plan.gaps[first_gap..].iter().take_while(|gap| gap.0.location.offset < end)
        {
            let bytes = leaf_ref.location.slice(read.offset, bytes);
            match leaf_ref.records {
                0 => leaf_ref.location.verify_checksum(hash64(bytes))?,
                _ => drop(self.decoder.verify(leaf_ref, bytes)?),
            }
            plan.bytes[gap_offset..][..bytes.len()].copy_from_slice(bytes);
        }
        plan.pending_read_count -= 1;
        Ok(())
    }
}
