//! Decides what a checkpoint writes: the changed leaves, and those that the cleaner moves.

use std::ops::Bound;

use quorate_base::planted::{self, Bug};

use super::{Phase, Step, Writing};
use crate::checkpoint::index::Entry;
use crate::checkpoint::{Home, Ledger, Parts, split_key};
use crate::table::{Claim, Wants};

/// The work of one slice: inner nodes whose leaves are collected, entries that are retired, entries that the cleaner visits.
/// Each takes about a quarter of a millisecond when the table is far larger than the CPU's caches.
const NODES: usize = 64;
const RETIRES: usize = 128;
const VISITS: usize = 4000;
/// Finding a leaf that has to move takes as long as visiting this many entries.
const VISITS_PER_MOVE: usize = 24;
/// The cleaner pauses while it waits for so many leaves.
const MOVERS_MAX: usize = 128;

/// For each changed leaf, the cleaner visits so many entries. So a tour ends before an eighth of the leaves have changed.
const VISITS_PER_CHANGE: usize = 8;
/// The cleaner's least quota in one checkpoint: entries, and strips' worth of bytes.
const QUOTA_MIN: (usize, usize) = (64 << 10, 32);

/// The most runs of the index. A start merges all of them.
const RUNS_MAX: usize = 64;
/// An estimate of the size of an entry in a run.
const ENTRY_BYTES: u64 = 48;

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
                self.leaves.push_back((id, image, self.index));
            }));
        }
        self.phase = Phase::Collect(at);
        Step::More
    }

    /// Removes the entry of this key from the index, if it has one.
    fn retire(&mut self, ledger: &mut Ledger, key: &[u8]) {
        self.set_entry(&mut ledger.index, key, &mut Vec::new());
    }

    /// The entry before this one is about to take over its range. That counts as a change, or a difference would omit it.
    fn pass_range_on(&mut self, ledger: &mut Ledger, key: &[u8]) {
        let mut entries = ledger.index.descend(Bound::Included(key));
        let before = entries.next().filter(|(found, _)| *found == *key).and_then(|_| entries.next());
        let Some((before, value)) = before.filter(|(before, _)| before.starts_with(&key[..2])) else {
            return;
        };
        let (before, entry) = (before.to_vec(), Entry::of(value));
        if entry.since != self.index && !planted::is(Bug::RemoveWithoutTrace) {
            self.stream.usage.add(entry.away.home);
            let mut value = Entry { since: self.index, ..entry }.to_vec();
            self.set_entry(&mut ledger.index, &before, &mut value);
        }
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
            self.pass_range_on(ledger, &whole);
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

    /// Continues the tour. The changed leaves must be written by now. The cleaner takes each leaf from memory, and asks for those
    /// that are away. It skips a leaf that has changed since the checkpoint began: the next checkpoint writes that one.
    pub(super) fn clean(&mut self, ledger: &Ledger, parts: &mut impl Parts) -> Step {
        let has_toured = self.tour_some(ledger);
        let mut wants = Wants::new();
        self.movers.retain(|whole| {
            let (id, key) = split_key(whole);
            let Entry { away, since, .. } =
                Entry::of(ledger.index.get(whole).expect("the tour has found it"));
            let Some(saved) = ledger.saved(id, parts) else { return false };
            // A repair takes care of a damaged strip. It may take long.
            let is_damaged =
                || away.home.strips(ledger.usage.strip_bytes).any(|strip| ledger.damaged.contains(&strip));
            match parts.table(id).find_saved(key, away.home, saved) {
                Claim::Here(image) => {
                    parts.table(id).hold(key, self.generation);
                    self.leaves.push_back((id, image, since));
                }
                Claim::Away(want) if !is_damaged() => {
                    wants.push(want);
                    return true;
                }
                Claim::Away(_) | Claim::Gone => {}
            }
            false
        });
        let is_idle = !has_toured && self.leaves.is_empty();
        if !wants.is_empty() {
            return Step::Wants(is_idle && (self.movers.len() >= MOVERS_MAX || !self.may_tour()), wants);
        }
        if is_idle && !self.may_tour() {
            self.phase = Phase::Blocks;
        }
        Step::More
    }

    fn may_tour(&self) -> bool {
        self.tour.is_some() && self.quota.0 > 0 && self.quota.1 > 0
    }

    /// Visits some entries, and lists the leaves to move. Returns false if the tour cannot continue now.
    fn tour_some(&mut self, ledger: &Ledger) -> bool {
        let may = self.may_tour() && self.movers.len() < MOVERS_MAX;
        let Some(tour) = self.tour.as_mut().filter(|_| may) else { return false };
        let mut work = 0;
        for (key, value) in ledger.index.ascend(Bound::Excluded(&tour.after)) {
            (work, self.quota.0) = (work + 1, self.quota.0 - 1);
            let home = Home::take(&mut &*value).expect("the index in memory was checked");
            if tour.empties(home, self.stream.usage.strip_bytes) {
                work += VISITS_PER_MOVE;
                self.quota.1 = self.quota.1.saturating_sub(home.len as usize);
                self.movers.push_back(key.to_vec());
            }
            if self.quota.0 == 0 || self.quota.1 == 0 || work >= VISITS {
                key.copy_to(&mut tour.after);
                return true;
            }
        }
        self.tour = None;
        true
    }

    /// Sets the cleaner's quota, and returns the bytes that it is expected to move. It gets the same share of both parts of its
    /// work: of the entries to visit, and of the bytes to move.
    fn plan_cleaning(&mut self, ledger: &Ledger) -> u64 {
        let Some(tour) = &self.tour else { return 0 };
        let visits = QUOTA_MIN.0.max(VISITS_PER_CHANGE * self.leaves.len());
        let share = u128::from(tour.bytes) * visits as u128 / u128::from(ledger.index.len().max(1));
        let bytes = (share.min(tour.bytes.into()) as usize).min(3 * self.leaf_bytes);
        // Leaves are not spread evenly over the index, so the quota has a margin.
        self.quota = (visits, (bytes / 2 * 3).max(QUOTA_MIN.1 * self.stream.usage.strip_bytes as usize));
        bytes as u64
    }

    /// Decides which blocks of the trails to write, and whether to write the whole index.
    fn finish_plan(&mut self, ledger: &Ledger) -> Step {
        let (size, moved) = (self.stream.usage.strip_bytes, self.plan_cleaning(ledger));
        let mut old = std::mem::take(&mut self.manifest.blocks).into_iter().peekable();
        let is_damaged = |home: Home| home.strips(size).any(|strip| ledger.damaged.contains(&strip));
        for (id, block, since) in std::mem::take(&mut self.blocks) {
            while let Some(dropped) = old.next_if(|old| (old.id, old.first) < (id, block.first)) {
                self.stream.usage.remove(dropped.home);
            }
            // Entries are only appended, so a block with the same entries has the same bytes.
            let same = old.next_if(|old| {
                (old.id, old.first, old.entries) == (id, block.first, block.ends.len() as u64)
            });
            let moves =
                |home| is_damaged(home) || self.tour.as_ref().is_some_and(|tour| tour.empties(home, size));
            match same {
                Some(same) if moves(same.home) => {
                    self.stream.usage.remove(same.home);
                    self.blocks.push_back((id, block, same.since));
                }
                Some(same) => self.manifest.blocks.push(same),
                None => self.blocks.push_back((id, block, since)),
            }
        }
        old.for_each(|dropped| self.stream.usage.remove(dropped.home));

        // A run keeps a strip in use, however short it is.
        let length = |run: &Vec<Home>| run.iter().map(|home| u64::from(home.len)).sum::<u64>();
        let first = self.manifest.runs.first().map_or(0, length);
        let later: u64 = self.manifest.runs.iter().skip(1).map(|run| length(run).max(size)).sum();
        let new = ENTRY_BYTES * (self.changes.len() + self.leaves.len() as u64);
        self.is_whole = later + new.max(size) > first / 4
            || self.manifest.runs.len() >= RUNS_MAX
            || self.manifest.pieces().any(is_damaged);
        if self.is_whole {
            std::mem::take(&mut self.manifest.runs)
                .into_iter()
                .flatten()
                .for_each(|home| self.stream.usage.remove(home));
        }
        self.phase = Phase::Leaves;
        let blocks: usize =
            self.blocks.iter().map(|(_, block, _)| block.bytes.len() + 4 * block.ends.len()).sum();
        Step::Planned((self.leaf_bytes + blocks) as u64 + moved + new + if self.is_whole { first } else { 0 })
    }
}
