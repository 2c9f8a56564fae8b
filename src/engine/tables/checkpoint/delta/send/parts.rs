//! Fills the requested parts of a delta with the bytes of their leaves and history blocks.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use quorate_base::checksum::hash64;

use crate::checkpoint::delta::Item;
use crate::checkpoint::{CorruptionError, ReadRequest, ReadTag};
use crate::table::{LeafDecoder, LeafRef};

/// The encoded items of one part, with gaps for the bytes that are still on disk.
#[derive(Default)]
pub struct PartPlan {
    bytes: Vec<u8>,
    gaps: Vec<Gap>,
    pending_read_count: usize,
}

struct Gap {
    /// What to read. A `LeafRef` with zero records stands for a history block.
    source: LeafRef,
    /// The offset of the gap in the part.
    offset: usize,
}

impl PartPlan {
    pub fn size_bytes(&self) -> usize {
        self.bytes.len()
    }

    pub fn push(&mut self, item: &Item<'_>) {
        item.encode(&mut self.bytes);
    }

    /// Appends an item that ends with a placeholder for the bytes of `source`.
    pub fn push_with_gap(&mut self, item: &Item<'_>, source: LeafRef) {
        self.push(item);
        self.gaps.push(Gap { source, offset: self.bytes.len() - source.location.len as usize });
    }
}

/// The parts that were requested and not yet returned. Parts are planned in the order of their
/// numbers, so each is in `planned` if its number is below `next_number`, and in `unplanned`
/// otherwise. A part is returned only after all its gaps are filled with verified bytes.
#[derive(Default)]
pub struct RequestedParts {
    /// The number of the part that is being planned.
    next_number: u64,
    unplanned: BTreeSet<u64>,
    planned: BTreeMap<u64, PartPlan>,
    /// The reads that have not started.
    reads: VecDeque<ReadRequest>,
    decoder: LeafDecoder,
}

impl RequestedParts {
    /// Returns false if the part was already returned or skipped.
    pub fn request(&mut self, number: u64) -> bool {
        if number < self.next_number {
            return self.planned.contains_key(&number);
        }

        self.unplanned.insert(number);
        true
    }

    pub fn pending_count(&self) -> usize {
        self.unplanned.len() + self.planned.len()
    }

    pub fn has_unplanned(&self) -> bool {
        !self.unplanned.is_empty()
    }

    /// Takes the plan of the next part. Queues its reads if the part was requested, and otherwise
    /// discards it.
    pub fn add(&mut self, mut plan: PartPlan) {
        let number = self.next_number;
        self.next_number += 1;
        if !self.unplanned.remove(&number) {
            return;
        }

        plan.gaps.sort_unstable_by_key(|gap| gap.source.location.offset);
        let can_coalesce =
            |gap: &Gap, next: &Gap| gap.source.location.can_coalesce(next.source.location);

        let mut first_gap = 0;
        for run in plan.gaps.chunk_by(can_coalesce) {
            let offset = run[0].source.location.offset;
            let len = (run[run.len() - 1].source.location.end() - offset) as usize;
            let tag = ReadTag::Leaves(number, first_gap);
            self.reads.push_back(ReadRequest { offset, len, copy_offset: None, tag });

            first_gap += run.len();
            plan.pending_read_count += 1;
        }
        self.planned.insert(number, plan);
    }

    pub fn next_read(&mut self) -> Option<ReadRequest> {
        self.reads.pop_front()
    }

    /// Verifies the `bytes` of `read`, and copies them into the gaps of part `number` from
    /// `first_gap` on.
    pub fn fill(
        &mut self,
        number: u64,
        first_gap: usize,
        read: &ReadRequest,
        bytes: &[u8],
    ) -> Result<(), CorruptionError> {
        let plan =
            self.planned.get_mut(&number).expect("a part stays until its reads have completed");
        let end = read.offset + read.len as u64;
        let gaps = plan.gaps[first_gap..].iter().take_while(|gap| gap.source.location.offset < end);

        for &Gap { source, offset } in gaps {
            let bytes = source.location.slice(read.offset, bytes);
            match source.records {
                0 => source.location.verify_checksum(hash64(bytes))?,
                _ => drop(self.decoder.verify(source, bytes)?),
            }
            plan.bytes[offset..][..bytes.len()].copy_from_slice(bytes);
        }

        plan.pending_read_count -= 1;
        Ok(())
    }

    /// Removes the first part if it is complete, and returns it with its number.
    pub fn pop_complete(&mut self) -> Option<(u64, Vec<u8>)> {
        let first = self.planned.first_entry()?;
        if first.get().pending_read_count > 0 {
            return None;
        }

        let (number, plan) = first.remove_entry();
        Some((number, plan.bytes))
    }
}
