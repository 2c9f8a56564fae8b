//! Decides what a checkpoint writes: the changed leaves, and those that the cleaner moves.

use std::ops::Bound;

use super::{Phase, Step, Writing};
use crate::checkpoint::{Home, Ledger, PartId, Parts};
use crate::table::Image;

/// The work of one slice: inner nodes whose leaves are collected, entries that are retired, entries that the cleaner visits.
/// Each takes about a quarter of a millisecond when the table is far larger than the CPU's caches.
const NODES: usize = 64;
const RETIRES: usize = 128;
const VISITS: usize = 4000;
/// Finding a leaf that has to move takes as long as visiting this many entries.
const VISITS_PER_MOVE: usize = 24;

/// For each changed leaf, the cleaner visits so many entries. So a tour ends before an eighth of the leaves have changed.
const VISITS_PER_CHANGE: usize = 8;
/// The cleaner's least quota in one checkpoint: entries, and strips' worth of bytes.
const QUOTA_MIN: (usize, usize) = (64 << 10, 32);

/// The most runs of the index. A start merges all of them.
const RUNS_MAX: usize = 64;
/// An estimate of the size of an entry in a run.
const ENTRY_BYTES: u64 = 48;

/// The leaf of this entry, unless it is away or has changed since the previous checkpoint.
fn unchanged(key: &[u8], ledger: &Ledger, parts: &mut impl Parts) -> Option<(PartId, Image)> {
    let (&id, key) = key.split_first_chunk().expect("a key of the index begins with an id");
    let table = parts.table(id);
    let saved = ledger.saved.get(&id).filter(|_| table.generation() == ledger.generation)?;
    Some((id, table.unchanged(key, *saved)?))
}

impl Writing {
    pub(super) fn collect(&mut self, mut at: usize, ledger: &Ledger, parts: &mut impl Parts) -> Step {
        if parts.is_busy() {
            return Step::More; // The command may still be rolled back.
        }
        for _ in 0..NODES {
            let Some(&(id, _)) = self.tables.get(at) else {
                self.phase = Phase::Retire(0, 0);
                return Step::More;
            };
            let table = parts.table(id);
            if table.generation() != ledger.generation {
                return Step::Overtaken;
            }
            at += usize::from(table.collect(|image| {
                self.leaf_bytes += image.size();
                self.leaves.push_back((id, image));
            }));
        }
        self.phase = Phase::Collect(at);
        Step::More
    }

    /// Removes the entry of this key from the index, if it has one.
    fn retire(&mut self, ledger: &mut Ledger, key: &[u8]) {
        self.set_entry(&mut ledger.index, key, &mut Vec::new());
    }

    pub(super) fn retire_stale(&mut self, mut list: usize, mut at: usize, ledger: &mut Ledger) {
        let mut whole = Vec::new();
        for _ in 0..RETIRES {
            let Some((id, keys)) = ledger.stale.get(list) else { break };
            let Some(key) = keys.get(at) else {
                (list, at) = (list + 1, 0);
                continue;
            };
            whole.clear();
            whole.extend(id.iter().chain(key));
            self.retire(ledger, &whole);
            at += 1;
        }
        self.end_slice();
        self.phase = if list < ledger.stale.len() { Phase::Retire(list, at) } else { Phase::Replace(0) };
    }

    /// Retires all entries of the tables that are written completely.
    pub(super) fn retire_replaced(&mut self, at: usize, ledger: &mut Ledger) -> Step {
        let Some(at) = (at..self.tables.len()).find(|&at| !ledger.saved.contains_key(&self.tables[at].0))
        else {
            return self.finish_plan(ledger);
        };
        let keys: Vec<_> =
            ledger.index.prefixed(&self.tables[at].0).take(RETIRES).map(|(key, _)| key.to_vec()).collect();
        keys.iter().for_each(|key| self.retire(ledger, key));
        self.end_slice();
        self.phase = Phase::Replace(at + usize::from(keys.len() < RETIRES));
        Step::More
    }

    /// Continues the tour. The changed leaves must be written by now. The cleaner takes each leaf from memory, so it reads
    /// nothing from the disk. It skips a leaf that has changed since the checkpoint began: the next checkpoint writes that one.
    pub(super) fn clean(&mut self, ledger: &Ledger, parts: &mut impl Parts) {
        let Some(tour) = self.tour.as_mut().filter(|_| self.quota.0 > 0 && self.quota.1 > 0) else {
            self.phase = Phase::Blocks;
            return;
        };
        let mut work = 0;
        for (key, value) in ledger.index.ascend(Bound::Excluded(&tour.after)) {
            (work, self.quota.0) = (work + 1, self.quota.0 - 1);
            let home = Home::take(&mut &*value).expect("the index in memory was checked");
            if tour.empties(home, self.usage.strip_bytes) {
                work += VISITS_PER_MOVE;
                key.copy_to(&mut self.key);
                if let Some((id, image)) = unchanged(&self.key, ledger, parts) {
                    self.quota.1 = self.quota.1.saturating_sub(image.size());
                    self.leaves.push_back((id, image));
                }
            }
            if self.quota.0 == 0 || self.quota.1 == 0 || work >= VISITS {
                return key.copy_to(&mut tour.after);
            }
        }
        self.tour = None;
    }

    /// Sets the cleaner's quota, and returns the bytes that it is expected to move. It gets the same share of both parts of its
    /// work: of the entries to visit, and of the bytes to move.
    fn plan_cleaning(&mut self, ledger: &Ledger) -> u64 {
        let Some(tour) = &self.tour else { return 0 };
        if !ledger.damaged.is_empty() {
            self.quota = (usize::MAX, usize::MAX);
            return tour.bytes;
        }
        let visits = QUOTA_MIN.0.max(VISITS_PER_CHANGE * self.leaves.len());
        let share = u128::from(tour.bytes) * visits as u128 / u128::from(ledger.index.len().max(1));
        let bytes = (share.min(tour.bytes.into()) as usize).min(3 * self.leaf_bytes);
        // A page in memory is larger than its canonical form.
        self.quota = (visits, (bytes / 2 * 3).max(QUOTA_MIN.1 * self.usage.strip_bytes as usize));
        bytes as u64
    }

    /// Decides which blocks of the trails to write, and whether to write the whole index.
    fn finish_plan(&mut self, ledger: &Ledger) -> Step {
        let (size, moved) = (self.usage.strip_bytes, self.plan_cleaning(ledger));
        let mut old = std::mem::take(&mut self.manifest.blocks).into_iter().peekable();
        for (id, block) in std::mem::take(&mut self.blocks) {
            while let Some(dropped) = old.next_if(|old| (old.id, old.first) < (id, block.first)) {
                self.usage.remove(dropped.home);
            }
            // Entries are only appended, so a block with the same entries has the same bytes.
            let same = old.next_if(|old| {
                (old.id, old.first, old.entries) == (id, block.first, block.ends.len() as u64)
                    && !self.tour.as_ref().is_some_and(|tour| tour.empties(old.home, size))
            });
            match same {
                Some(same) => self.manifest.blocks.push(same),
                None => self.blocks.push_back((id, block)),
            }
        }
        old.for_each(|dropped| self.usage.remove(dropped.home));

        // A run keeps a strip in use, however short it is.
        let length = |run: &Vec<Home>| run.iter().map(|home| u64::from(home.len)).sum::<u64>();
        let first = self.manifest.runs.first().map_or(0, length);
        let later: u64 = self.manifest.runs.iter().skip(1).map(|run| length(run).max(size)).sum();
        let new = ENTRY_BYTES * (self.changes.len() + self.leaves.len() as u64);
        let is_damaged = |home: Home| home.strips(size).any(|strip| ledger.damaged.contains(&strip));
        self.is_whole = later + new.max(size) > first / 4
            || self.manifest.runs.len() >= RUNS_MAX
            || self.manifest.pieces().any(is_damaged);
        if self.is_whole {
            std::mem::take(&mut self.manifest.runs)
                .into_iter()
                .flatten()
                .for_each(|home| self.usage.remove(home));
        }
        self.phase = Phase::Leaves;
        let blocks: usize =
            self.blocks.iter().map(|(_, block)| block.bytes.len() + 4 * block.ends.len()).sum();
        Step::Planned((self.leaf_bytes + blocks) as u64 + moved + new + if self.is_whole { first } else { 0 })
    }
}
