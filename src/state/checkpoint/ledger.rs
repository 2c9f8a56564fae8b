//! What a node remembers of its newest checkpoint, so that the next one can build on it.

use std::collections::{BTreeMap, BTreeSet};

use super::index::unpack;
use super::manifest::Manifest;
use super::repair::Search;
use super::runs::{Next, Runs};
use super::{Home, PartId};
use crate::Table;
use crate::table::{Builder, FIRST, Keys};

/// Records of the runs that one slice of work moves into the index.
const MERGES: usize = 2048;
/// A strip's slot in a tour's filter is its number modulo this.
const SLOTS: usize = 1 << 16;

pub struct Ledger {
    pub(super) manifest: Manifest,
    /// A checkpoint changes it while it is written.
    pub(super) index: Table,
    /// After a start: the runs from which `index` is still being built. Clients need not wait for that.
    pub(super) unloaded: Option<Box<(Runs, Builder)>>,
    /// After an abandoned checkpoint: the former entries of `index`, as packed records. The last piece must be restored first.
    pub(super) undo: Vec<Vec<u8>>,
    pub(super) usage: Usage,
    /// The current generation of all tables. A table with another one has replaced the table that the index describes.
    pub(super) generation: u32,
    /// By table: the newest generation that is on disk. A table that is not listed must be written completely.
    pub(super) saved: BTreeMap<PartId, u32>,
    /// The keys that no leaf may begin with any more. They are kept until a checkpoint succeeds.
    pub(super) stale: Vec<(PartId, Keys)>,
    pub(super) tour: Option<Tour>,
    /// Strips that the disk no longer returns correctly.
    pub(super) damaged: BTreeSet<u64>,
    pub(super) search: Search,
}

/// The cleaner's pass over the index, which may take several checkpoints. It writes the leaves of some strips again, so that
/// these strips become free.
#[derive(Clone)]
pub(super) struct Tour {
    /// Sorted.
    victims: Vec<u64>,
    /// A bit for each slot that a victim has. It rules out most strips without a search.
    slots: Vec<u64>,
    /// The bytes in use in the victims when the tour began.
    pub bytes: u64,
    /// The last key of the index that the cleaner has visited.
    pub after: Vec<u8>,
}

impl Tour {
    fn new(mut victims: Vec<u64>, bytes: u64) -> Tour {
        victims.sort_unstable();
        let mut slots = vec![0; SLOTS / 64];
        victims.iter().for_each(|strip| slots[*strip as usize % SLOTS / 64] |= 1 << (strip % 64));
        Tour { victims, slots, bytes, after: Vec::new() }
    }

    #[inline]
    pub fn empties(&self, home: Home, strip_bytes: u64) -> bool {
        let has_slot = |strip: &u64| self.slots[*strip as usize % SLOTS / 64] >> (strip % 64) & 1 == 1;
        home.strips(strip_bytes).filter(has_slot).any(|strip| self.victims.binary_search(&strip).is_ok())
    }
}

/// How many bytes of each strip are in use.
#[derive(Clone)]
pub(super) struct Usage {
    pub strip_bytes: u64,
    /// Sorted by the strip's number.
    pub strips: Vec<(u64, u64)>,
    /// By the low bits of a number: where that strip was found last. A start looks up the strip of every leaf.
    hints: Vec<u32>,
}

impl Usage {
    pub fn new(strip_bytes: u64, strips: Vec<(u64, u64)>) -> Usage {
        Usage { strip_bytes, hints: vec![0; (4 * strips.len()).next_power_of_two()], strips }
    }

    /// Counts a home as used. Returns the position of its first strip; `None` if a strip is not listed.
    #[inline]
    pub fn add(&mut self, home: Home) -> Option<usize> {
        self.change(home, |used, bytes| *used += bytes)
    }

    pub fn remove(&mut self, home: Home) {
        self.change(home, |used, bytes| *used -= bytes).expect("a strip is listed while it is in use");
    }

    #[inline]
    fn change(&mut self, home: Home, change: impl Fn(&mut u64, u64)) -> Option<usize> {
        let (numbers, size) = (home.strips(self.strip_bytes), self.strip_bytes);
        let slot = numbers.start as usize & (self.hints.len() - 1);
        let hint = &mut self.hints[slot];
        if self.strips.get(*hint as usize).is_none_or(|strip| strip.0 != numbers.start) {
            *hint = self.strips.binary_search_by_key(&numbers.start, |strip| strip.0).ok()? as u32;
        }
        let first = *hint as usize;
        for (at, number) in (first..).zip(numbers) {
            let (_, used) = self.strips.get_mut(at).filter(|strip| strip.0 == number)?;
            change(used, home.end().min((number + 1) * size) - home.at.max(number * size));
        }
        Some(first)
    }
}

impl Ledger {
    /// The ledger of a state that has no checkpoint yet.
    pub fn new(strip_bytes: u64) -> Ledger {
        Ledger {
            manifest: Manifest::default(),
            index: Table::new(),
            unloaded: None,
            undo: Vec::new(),
            usage: Usage::new(strip_bytes, Vec::new()),
            generation: FIRST,
            saved: BTreeMap::new(),
            stale: Vec::new(),
            tour: None,
            damaged: BTreeSet::new(),
            search: Search::default(),
        }
    }

    /// The size of the strips that the newest checkpoint uses.
    pub fn bytes(&self) -> u64 {
        self.usage.strips.len() as u64 * self.usage.strip_bytes
    }

    /// The number of damaged strips that the newest checkpoint uses.
    pub fn damaged(&self) -> usize {
        let is_used =
            |number: &&u64| self.usage.strips.binary_search_by_key(*number, |strip| strip.0).is_ok();
        self.damaged.iter().filter(is_used).count()
    }

    /// Whether `merge` has work. The next checkpoint can begin only after that.
    pub fn is_merging(&self) -> bool {
        self.unloaded.is_some() || !self.undo.is_empty()
    }

    /// Brings some entries of the index up to date with the newest checkpoint.
    pub fn merge(&mut self) {
        if let Some(mut unloaded) = self.unloaded.take() {
            let (runs, index) = &mut *unloaded;
            let is_left = (0..MERGES).all(|_| {
                let is_entry = matches!(runs.advance().expect("the opening has checked them"), Next::Entry);
                is_entry && index.push(runs.entry().0, runs.entry().1).is_ok()
            });
            match is_left {
                true => self.unloaded = Some(unloaded),
                false => self.index = unloaded.1.finish(),
            }
        }
        let (piece, mut key) = (self.undo.pop().unwrap_or_default(), Vec::new());
        let mut rest = &piece[..];
        while let Some(value) = unpack(&mut rest, &mut key) {
            _ = if value.is_empty() {
                self.index.remove(&key)
            } else {
                self.index.put(crate::TableKey::in_index(&key), value)
            };
        }
    }

    /// Chooses the strips to empty: the emptiest ones, until the rest takes at most `room` bytes. The rest may
    /// take 1.8 times the bytes in use, which costs a third more writes under random overwrites. Below 1.25 times, cleaning
    /// would take all of the disk's time.
    ///
    /// The next checkpoint writes `changed` bytes of leaves. Where space is tight, the plan allows for the gaps that this leaves.
    pub(super) fn plan_tour(&self, room: u64, changed: u64) -> Option<Tour> {
        let size = self.usage.strip_bytes;
        let used: u64 = self.usage.strips.iter().map(|strip| strip.1).sum();
        let changed = if self.bytes() + changed > room { changed.min(used) } else { 0 };
        let stays = |bytes: u64| bytes - bytes * changed / used.max(1);
        let mut surplus = (self.bytes() + changed).saturating_sub(room.clamp(used / 4 * 5, used / 5 * 9 + 4));
        let (mut victims, mut bytes) = (Vec::new(), 0);
        if surplus >= size {
            // The index is replaced only as a whole, so its strips would not become free.
            let held: BTreeSet<u64> = self.manifest.pieces().flat_map(|home| home.strips(size)).collect();
            let mut strips = self.usage.strips.clone();
            strips.sort_unstable_by_key(|&(number, used)| (used, number));
            for (number, used) in strips.into_iter().filter(|(number, _)| !held.contains(number)) {
                let used = stays(used);
                if surplus == 0 || used > size / 4 * 3 {
                    break;
                }
                surplus = surplus.saturating_sub(size - used);
                victims.push(number);
                bytes += used;
            }
        }
        (!victims.is_empty()).then(|| Tour::new(victims, bytes))
    }
}
