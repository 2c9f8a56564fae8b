//! Decides the outcome of the disk operations in flight when a process dies or its machine loses
//! power.

use quorate_base::ports::File;
use quorate_base::{Block, Nanos, PAGE};

use super::{DiskOp, SECTOR, VirtualDisk};

impl VirtualDisk {
    /// Simulates a power loss or a process crash. After a process crash, the kernel may still
    /// finish the pending writes. In both cases, no pending operation reports completion.
    pub fn crash(&mut self, is_power_loss: bool) {
        self.outbox.clear();
        self.has_crashed = false;
        self.writes_until_crash = None;
        self.persist_late_writes(self.now);
        if is_power_loss {
            for (_, file, offset, block) in std::mem::take(&mut self.late_writes) {
                self.persist_at_crash(file, offset, &block);
            }
        }
        // Operations in flight take effect in any order.
        let mut pending_ops: Vec<_> =
            std::mem::take(&mut self.pending_ops).into_values().map(|(_, op)| op).collect();
        while !pending_ops.is_empty() {
            let op = pending_ops.swap_remove(self.rng.below(pending_ops.len() as u64) as usize);
            match op {
                DiskOp::Write { file, offset, block } => {
                    if is_power_loss {
                        self.persist_at_crash(file, offset, &block);
                    } else if self.rng.chance(0.3) {
                        // The delay is up to about one election timeout, so some of these writes
                        // land after the node has restarted.
                        let persists_at = self.now.plus(Nanos(self.rng.below(500_000_000)));
                        self.fault_stats.late_writes += 1;
                        self.late_writes.push((persists_at, file, offset, block));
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
                        image.truncate(
                            len as usize + self.rng.below(excess_pages + 1) as usize * PAGE,
                        );
                    }
                }
                DiskOp::Read { .. } | DiskOp::Discard { .. } => {}
            }
        }
    }

    /// Persists the writes of dead processes that are due by `until`.
    pub(super) fn persist_late_writes(&mut self, until: Nanos) {
        for (_, file, offset, block) in
            self.late_writes.extract_if(.., |write| write.0 <= until).collect::<Vec<_>>()
        {
            self.persist(file, offset, block.padded(), |_| true);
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
