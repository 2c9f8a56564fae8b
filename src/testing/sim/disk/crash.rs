//! Decides the outcome of the disk operations in flight when a process dies or its machine loses
//! power.

use quorate_base::ports::File;
use quorate_base::{Block, Nanos, PAGE};

use super::countdown::CrashCountdown;
use super::queue::{DiskOp, LateWrite};
use super::{SECTOR, VirtualDisk};

impl VirtualDisk {
    /// Simulates a power loss or a process crash. After a process crash, the kernel may still
    /// finish the pending writes. In both cases, no pending operation reports completion.
    pub fn crash(&mut self, is_power_loss: bool) {
        self.countdown = CrashCountdown::default();

        self.persist_late_writes(self.now);
        if is_power_loss {
            for write in self.queue.take_late_writes(Nanos::MAX) {
                self.persist_at_crash(write.file, write.offset, &write.block);
            }
        }

        // Operations in flight take effect in any order.
        let mut pending_ops = self.queue.cancel_all();
        while !pending_ops.is_empty() {
            let op = pending_ops.swap_remove(self.rng.below(pending_ops.len() as u64) as usize);
            self.interrupt(op, is_power_loss);
        }
    }

    /// Decides the outcome of one operation in flight.
    fn interrupt(&mut self, op: DiskOp, is_power_loss: bool) {
        match op {
            DiskOp::Write { file, offset, block } => {
                if is_power_loss {
                    self.persist_at_crash(file, offset, &block);
                } else if self.rng.chance(0.3) {
                    // The delay is up to about one election timeout, so some of these writes
                    // land after the node has restarted.
                    let persists_at = self.now.plus(Nanos(self.rng.below(500_000_000)));
                    self.fault_stats.late_writes += 1;
                    self.queue.push_late_write(LateWrite { persists_at, file, offset, block });
                } else if self.persists_all_writes || self.rng.chance(0.6) {
                    self.persist(file, offset, block.padded(), |_| true);
                }
            }
            DiskOp::Create { file, len } => {
                // The file appears complete or not at all, because the runtime renames it into
                // place.
                if self.rng.chance(0.5) {
                    self.contents.entry(file).or_insert_with(|| vec![0; len as usize]);
                }
            }
            DiskOp::Remove { file } => {
                if self.rng.chance(0.5) {
                    self.remove_file(file);
                }
            }
            // The truncation may be complete, partial or not started.
            DiskOp::Truncate { file, len } => {
                if let Some(image) = self.contents.get_mut(&file) {
                    let excess_pages = (image.len() as u64).saturating_sub(len) / PAGE as u64;
                    image.truncate(len as usize + self.rng.below(excess_pages + 1) as usize * PAGE);
                }
            }
            DiskOp::Read { .. } | DiskOp::Discard { .. } => {}
        }
    }

    /// Persists the writes of dead processes that are due by `until`.
    pub(super) fn persist_late_writes(&mut self, until: Nanos) {
        for write in self.queue.take_late_writes(until) {
            self.persist(write.file, write.offset, write.block.padded(), |_| true);
        }
    }

    /// Persists all, some or none of the sectors of an interrupted write.
    pub(super) fn persist_at_crash(&mut self, file: File, offset: u64, block: &Block) {
        if self.persists_all_writes {
            self.persist(file, offset, block.padded(), |_| true);
        } else if self.rng.chance(self.options.tear_chance) {
            self.fault_stats.torn_writes += 1;
            let keep_chance = self.rng.next_f64();
            let sector_count = block.padded().len() / SECTOR;
            let kept_sectors: Vec<bool> =
                (0..sector_count).map(|_| self.rng.chance(keep_chance)).collect();
            self.persist(file, offset, block.padded(), |sector| kept_sectors[sector]);
        } else if self.rng.chance(0.5) {
            self.persist(file, offset, block.padded(), |_| true);
        }
    }
}
