//! The first phases of a checkpoint, which decide what it writes.

use std::ops::Bound;

use super::{Phase, Step, Writing};
use crate::checkpoint::index::Entry;
use crate::checkpoint::ledger::Tour;
use crate::checkpoint::{Home, Ledger, PartId, Parts};
use crate::table::{Image, KEYS_AHEAD};

/// The work of one slice: inner nodes whose leaves are collected, entries that are retired, entries that the cleaner visits.
/// Each takes about a quarter of a millisecond when the table is far larger than the CPU's caches.
const NODES: usize = 64;
const RETIRES: usize = 128;
const VISITS: usize = 1500;
/// Moving a leaf takes as long as visiting this many entries.
const VISITS_PER_MOVE: usize = 24;

/// For each changed leaf, the cleaner visits so many entries. So a tour ends before a twelfth of the leaves have changed.
const VISITS_PER_CHANGE: usize = 12;
/// The cleaner's least quota in one checkpoint: entries, and strips' worth of bytes.
const QUOTA_MIN: (usize, usize) = (64 << 10, 32);

/// The most runs of the index. A start merges all of them.
const RUNS_MAX: usize = 64;
/// An estimate of the size of an entry in a run.
const ENTRY_BYTES: u64 = 48;

fn home_of(value: &[u8]) -> Home {
    Entry::open(value).expect("the index in memory was checked").home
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
            at += usize::from(table.collect(|image| self.add_leaf(id, image)));
        }
        self.phase = Phase::Collect(at);
        Step::More
    }

    fn add_leaf(&mut self, id: PartId, image: Image) {
        self.leaf_bytes += image.size();
        self.leaves.push_back((id, image));
    }

    /// Removes the entry with the key `self.key` from the index, unless that was done already.
    fn retire(&mut self, value: &[u8]) {
        if !self.changes.put(&self.key, &[]) {
            self.usage.remove(home_of(value));
        }
    }

    pub(super) fn retire_stale(&mut self, mut list: usize, mut at: usize, ledger: &mut Ledger) {
        let mut group: [Vec<u8>; KEYS_AHEAD] = Default::default();
        for _ in 0..RETIRES / KEYS_AHEAD {
            let Some((id, keys)) = ledger.stale.get(list) else {
                self.phase = Phase::Replace(0);
                return;
            };
            let mut count = 0;
            for (whole, key) in group.iter_mut().zip((at..).map_while(|at| keys.get(at))) {
                whole.clear();
                whole.extend_from_slice(id);
                whole.extend_from_slice(key);
                count += 1;
            }
            (list, at) = if count < KEYS_AHEAD { (list + 1, 0) } else { (list, at + count) };
            // The keys are in the order in which their leaves changed, so each lookup would miss the caches.
            ledger.index.foresee(&group[..count]);
            for key in &group[..count] {
                if let Some(value) = ledger.index.get(key) {
                    self.key.clone_from(key);
                    self.retire(value);
                }
            }
        }
        self.phase = Phase::Retire(list, at);
    }

    /// Retires all entries of the tables that are written completely.
    pub(super) fn retire_replaced(&mut self, at: usize, ledger: &Ledger) {
        let Some(at) = (at..self.tables.len()).find(|&at| !ledger.saved.contains_key(&self.tables[at].0))
        else {
            let least = QUOTA_MIN.1 * self.usage.strip_bytes as usize;
            self.quota = match ledger.damaged.is_empty() {
                true => {
                    (QUOTA_MIN.0.max(VISITS_PER_CHANGE * self.leaves.len()), least.max(3 * self.leaf_bytes))
                }
                false => (usize::MAX, usize::MAX),
            };
            self.phase = Phase::Clean;
            return;
        };
        let id = self.tables[at].0;
        let from = if self.after.starts_with(&id) {
            Bound::Excluded(&self.after[..])
        } else {
            Bound::Included(&id[..])
        };
        let mut retired = 0;
        for (key, value) in
            ledger.index.ascend(from).take_while(|(key, _)| key.starts_with(&id)).take(RETIRES)
        {
            key.copy_to(&mut self.key);
            self.retire(value);
            retired += 1;
        }
        if retired > 0 {
            self.after.clone_from(&self.key);
        }
        self.phase = Phase::Replace(at + usize::from(retired < RETIRES));
    }

    /// Continues the tour. The cleaner takes each leaf from memory, so it reads nothing from the disk. It skips a leaf that has
    /// changed since the checkpoint began: the next checkpoint retires that one anyway.
    pub(super) fn clean(&mut self, ledger: &Ledger, parts: &mut impl Parts) -> Step {
        let Some(mut tour) = self.tour.take() else { return self.finish_plan(ledger, None) };
        let mut work = 0;
        for (key, value) in ledger.index.ascend(Bound::Excluded(&tour.after)) {
            work += 1;
            if tour.empties(home_of(value), self.usage.strip_bytes) {
                work += VISITS_PER_MOVE;
                key.copy_to(&mut self.key);
                self.move_leaf(value, ledger, parts);
            }
            self.quota.0 -= 1;
            let is_spent = self.quota.0 == 0 || self.quota.1 == 0;
            if is_spent || work >= VISITS {
                key.copy_to(&mut tour.after);
                self.tour = Some(tour.clone());
                return if is_spent { self.finish_plan(ledger, Some(&tour)) } else { Step::More };
            }
        }
        self.finish_plan(ledger, Some(&tour))
    }

    fn move_leaf(&mut self, value: &[u8], ledger: &Ledger, parts: &mut impl Parts) {
        let (&id, key) = self.key.split_first_chunk().expect("a key of the index begins with an id");
        let table = parts.table(id);
        let saved = ledger.saved.get(&id).filter(|_| table.generation() == ledger.generation);
        if !self.changes.contains(&self.key)
            && let Some(image) = saved.and_then(|saved| table.unchanged(key, *saved))
        {
            self.quota.1 = self.quota.1.saturating_sub(image.size());
            self.retire(value);
            self.add_leaf(id, image);
        }
    }

    /// Decides which blocks of the trails to write, and whether to write the whole index.
    fn finish_plan(&mut self, ledger: &Ledger, tour: Option<&Tour>) -> Step {
        let size = self.usage.strip_bytes;
        let mut old = std::mem::take(&mut self.manifest.blocks).into_iter().peekable();
        for (id, block) in std::mem::take(&mut self.blocks) {
            while let Some(dropped) = old.next_if(|old| (old.id, old.first) < (id, block.first)) {
                self.usage.remove(dropped.home);
            }
            // Entries are only appended, so a block with the same entries has the same bytes.
            let same = old.next_if(|old| {
                (old.id, old.first, old.entries) == (id, block.first, block.ends.len() as u64)
                    && !tour.is_some_and(|tour| tour.empties(old.home, size))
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
        let new = ENTRY_BYTES * self.changes.len().max(self.leaves.len() as u64);
        let is_damaged = |home: Home| home.strips(size).any(|strip| ledger.damaged.contains(&strip));
        self.is_whole = later + new.max(size) > first / 2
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
        Step::Planned((self.leaf_bytes + blocks) as u64 + new + if self.is_whole { first } else { 0 })
    }
}
