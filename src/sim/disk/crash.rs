//! What becomes of the requests under way when a process or its machine ends.

use quorate_base::ports::File;
use quorate_base::{Block, Nanos, PAGE};

use super::{SECTOR, VirtualDisk, Work};

impl VirtualDisk {
    /// The machine loses power, or (`power` false) only the process dies and the kernel finishes what it has.
    /// Nothing of this life completes any more.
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
        // Operations under way have no order among themselves.
        let mut flying: Vec<_> =
            std::mem::take(&mut self.flying).into_values().map(|(_, work)| work).collect();
        while !flying.is_empty() {
            let work = flying.swap_remove(self.rng.below(flying.len() as u64) as usize);
            match work {
                Work::Write { file, offset, block } => {
                    if power {
                        self.land_at_crash(file, offset, &block);
                    } else if self.rng.chance(0.3) {
                        // A patience of the slowest worlds at most: half of them land after the next start.
                        let due = self.now.plus(Nanos(self.rng.below(500_000_000)));
                        self.misdeeds.late += 1;
                        self.late.push((due, file, offset, block));
                    } else if self.lands_all || self.rng.chance(0.6) {
                        self.land(file, offset, block.padded(), |_| true);
                    }
                }
                Work::Create { file, len } => {
                    // The name appears only when the file is whole: a driver renames it into place.
                    if self.rng.chance(0.5) {
                        self.platter.entry(file).or_insert_with(|| vec![0; len as usize]);
                    }
                }
                Work::Remove { file } => {
                    if self.rng.chance(0.5) {
                        self.take_away(file);
                    }
                }
                // A cut piece by piece, or not begun.
                Work::End { file, len } => {
                    if let Some(image) = self.platter.get_mut(&file) {
                        let surplus = (image.len() as u64).saturating_sub(len) / PAGE as u64;
                        image.truncate(len as usize + self.rng.below(surplus + 1) as usize * PAGE);
                    }
                }
                Work::Read { .. } => {}
            }
        }
    }

    /// What a dead process had under way lands, as far as its time has come by then.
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
