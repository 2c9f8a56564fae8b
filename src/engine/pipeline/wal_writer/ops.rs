//! Tracks the WAL stage's in-flight disk operations. Each operation is identified by a token, which
//! consists of its position in `DiskOps::slots` (low 32 bits) and the number of times that position
//! was used before (high 32 bits). Therefore a stale completion matches no operation.

use quorate_base::ports::{Disk, File};
use quorate_base::{Block, Index};
use quorate_wal::Write;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Op {
    /// A write of a batch's body or frame, or of the state frame that opens a segment. `fence`
    /// distinguishes batches with the same index before and after a truncation.
    Append {
        fence: u32,
        index: Index,
    },
    /// The write of a state frame (a frame without a batch) that records the log as durable up to
    /// this index.
    Watermark(Index),
    Superblock,
    Repair(Index),
    CreateSegment,
    RemoveSegment,
    Fetch(u64),
}

#[derive(Debug, Default)]
pub struct DiskOps {
    slots: Vec<Slot>,
    free_slots: Vec<u32>,
}

#[derive(Debug, Default)]
struct Slot {
    /// The number of operations that have completed in this slot.
    generation: u32,
    op: Option<Op>,
}

impl DiskOps {
    pub fn is_empty(&self) -> bool {
        self.slots.len() == self.free_slots.len()
    }

    /// Lists the first few operations in flight, for diagnostics.
    pub fn describe(&self) -> String {
        let ops: Vec<Op> = self.slots.iter().filter_map(|slot| slot.op).take(8).collect();
        format!("in flight {ops:?}")
    }

    /// Removes a completed operation. Returns `None` for a stale token.
    pub fn take(&mut self, token: u64) -> Option<Op> {
        let slot = token as u32;
        let generation = (token >> 32) as u32;
        let entry =
            self.slots.get_mut(slot as usize).filter(|entry| entry.generation == generation)?;
        let op = entry.op.take()?;

        entry.generation = entry.generation.wrapping_add(1);
        self.free_slots.push(slot);
        Some(op)
    }

    fn allocate_token(&mut self, op: Op) -> u64 {
        let slot = self.free_slots.pop().unwrap_or_else(|| {
            self.slots.push(Slot::default());
            self.slots.len() as u32 - 1
        });

        let entry = &mut self.slots[slot as usize];
        entry.op = Some(op);
        u64::from(entry.generation) << 32 | u64::from(slot)
    }

    pub fn write(&mut self, op: Op, write: Write, disk: &mut impl Disk) {
        disk.write(self.allocate_token(op), write.file, write.offset, write.block);
    }

    pub fn write_at(
        &mut self,
        op: Op,
        file: File,
        offset: u64,
        block: Block,
        disk: &mut impl Disk,
    ) {
        disk.write(self.allocate_token(op), file, offset, block);
    }

    pub fn read(&mut self, op: Op, file: File, offset: u64, len: usize, disk: &mut impl Disk) {
        disk.read(self.allocate_token(op), file, offset, len);
    }

    pub fn create(&mut self, op: Op, file: File, len: u64, disk: &mut impl Disk) {
        disk.create(self.allocate_token(op), file, len);
    }

    pub fn remove(&mut self, op: Op, file: File, disk: &mut impl Disk) {
        disk.remove(self.allocate_token(op), file);
    }

    fn any(&self, predicate: impl Fn(Op) -> bool) -> bool {
        self.slots.iter().any(|entry| entry.op.is_some_and(&predicate))
    }

    /// Whether any in-flight write targets a segment that a truncation could free.
    pub fn has_log_writes(&self) -> bool {
        self.any(|op| matches!(op, Op::Append { .. } | Op::Watermark(_) | Op::Repair(_)))
    }

    /// Whether any in-flight write may target a segment other than the last segment.
    pub fn has_old_segment_writes(&self) -> bool {
        self.any(|op| matches!(op, Op::Watermark(_) | Op::Repair(_)))
    }

    pub fn has_repairs(&self) -> bool {
        self.any(|op| matches!(op, Op::Repair(_)))
    }

    pub fn has_watermark_write(&self) -> bool {
        self.any(|op| matches!(op, Op::Watermark(_)))
    }

    pub fn is_repairing(&self, index: Index) -> bool {
        self.any(|op| op == Op::Repair(index))
    }
}
