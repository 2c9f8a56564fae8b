//! Decides the outcome of the disk operations in flight when a process dies or its machine loses power.

use quorate_base::ports::File;
use quorate_base::{Block, Nanos, PAGE};

use super::{SECTOR, VirtualDisk, Work};

impl VirtualDisk {
    /// Simulates a power loss or, without `power`, the death of the process alone, after which the kernel may still finish its
    /// writes. No pending operation reports completion.
    pub fn crash(&mut self, power: bool) {
        self.outbox.clear();
        self.crashed = false;
        self.crash_in = None;
        self.land_late(self.now);
        if power {
            for (_, file, offset, block) in std::mem::take(&mut self.late) {
                self.land_at_crash(file, offset, &block);
            }
        }
        // Operations in flight take effect in any order.
        let mut flying: Vec<_> =
            std::mem::take(&mut self.flying).into_values().map(|(_, work)| work).collect();
        while !flying.is_empty() {
            let work = flying.swap_remove(self.rng.below(flying.len() as u64) as usize);
            match work {
                Work::Write { file, offset, block } => {
                    if power {
                        self.land_at_crash(file, offset, &block);
                    } else if self.rng.chance(0.3) {
                        // The delay is up to about one election timeout, so half of these writes land after the restart.
                        let due = self.now.plus(Nanos(self.rng.below(500_000_000)));
                        self.misdeeds.late += 1;
                        self.late.push((due, file, offset, block));
                    } else if self.lands_all || self.rng.chance(0.6) {
                        self.land(file, offset, block.padded(), |_| true);
                    }
                }
                Work::Create { file, len } => {
                    // The file appears complete or not at all, because the driver renames it into place.
                    if self.rng.chance(0.5) {
                        self.platter.entry(file).or_insert_with(|| vec![0; len as usize]);
                    }
                }
                Work::Remove { file } => {
                    if self.rng.chance(0.5) {
                        self.take_away(file);
                    }
                }
                // The truncation may be complete, partial or not started.
                Work::End { file, len } => {
                    if let Some(image) = self.platter.get_mut(&file) {
                        let surplus = (image.len() as u64).saturating_sub(len) / PAGE as u64;
                        image.truncate(len as usize + self.rng.below(surplus + 1) as usize * PAGE);
                    }
                }
                Work::Release { file, mut ranges } => {
                    ranges.retain(|_| self.rng.chance(0.5));
                    ranges.into_iter().for_each(|range| self.punch(file, range));
                }
                Work::Read { .. } => {}
            }
        }
    }

    /// Lands the writes of dead processes that are due by `until`.
    pub(super) fn land_late(&mut self, until: Nanos) {
        for (_, file, offset, block) in self.late.extract_if(.., |late| late.0 <= until).collect::<Vec<_>>() {
            self.land(file, offset, block.padded(), |_| true);
        }
    }

    pub(super) fn land_at_crash(&mut self, file: File, offset: u64, block: &Block) {
        if self.lands_all {
            self.land(file, offset, block.padded(), |_| true);
        } else if self.rng.chance(self.habits.tear) {
            self.misdeeds.torn += 1;
            let share = self.rng.unit();
            let sectors = block.padded().len() / SECTOR;
            let chosen: Vec<bool> = (0..sectors).map(|_| self.rng.chance(share)).collect();
            self.land(file, offset, block.padded(), |sector| chosen[sector]);
        } else if self.rng.chance(0.5) {
            self.land(file, offset, block.padded(), |_| true);
        } else {
            self.misdeeds.vanished += 1;
        }
    }
}
