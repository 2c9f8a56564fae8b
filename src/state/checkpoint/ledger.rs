//! What a node remembers of its newest checkpoint, so that the next one can build on it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use super::index::{MALFORMED, Merge};
use super::manifest::Manifest;
use super::{Home, PartId};
use crate::Table;
use crate::table::{Builder, FIRST, Keys};

/// Entries that one slice of work moves into the index.
const MERGES: usize = 128;

pub struct Ledger {
    pub(super) manifest: Manifest,
    pub(super) index: Table,
    /// After a start: the runs from which `index` is still being built. Clients need not wait for that.
    pub(super) unloaded: Option<Box<(Merge, Builder)>>,
    /// The changes of the newest checkpoint that `index` does not have yet, and the last key that it has taken.
    pub(super) unmerged: Option<(Table, Vec<u8>)>,
    pub(super) usage: Usage,
    /// The current generation of all tables. A table with another one has replaced the table that the index describes.
    pub(super) generation: u32,
    /// By table: the newest generation that is on disk. A table that is not listed must be written completely.
    pub(super) saved: BTreeMap<PartId, u32>,
    /// The keys of entries whose leaves have changed. They are kept until a checkpoint succeeds.
    pub(super) stale: Vec<(PartId, Keys)>,
    pub(super) tour: Option<Tour>,
    /// Strips that the disk no longer returns correctly.
    pub(super) damaged: BTreeSet<u64>,
}

/// The cleaner's pass over the index, which may take several checkpoints. It writes the leaves of some strips again, so that
/// these strips become free.
#[derive(Clone)]
pub(super) struct Tour {
    /// Sorted.
    victims: Vec<u64>,
    /// The last key of the index that the cleaner has visited.
    pub after: Vec<u8>,
}

impl Tour {
    pub fn empties(&self, home: Home, strip_bytes: u64) -> bool {
        home.strips(strip_bytes).any(|strip| self.victims.binary_search(&strip).is_ok())
    }
}

/// How many bytes of each strip are in use.
#[derive(Clone)]
pub(super) struct Usage {
    pub strip_bytes: u64,
    /// Sorted by the strip's number.
    pub strips: Vec<(u64, u64)>,
}

impl Usage {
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
        let first = self.strips.binary_search_by_key(&numbers.start, |strip| strip.0).ok()?;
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
            unmerged: None,
            usage: Usage { strip_bytes, strips: Vec::new() },
            generation: FIRST,
            saved: BTreeMap::new(),
            stale: Vec::new(),
            tour: None,
            damaged: BTreeSet::new(),
        }
    }

    /// The size of the strips that the newest checkpoint uses.
    pub fn bytes(&self) -> u64 {
        self.usage.strips.len() as u64 * self.usage.strip_bytes
    }

    /// The next checkpoints write the contents of this strip again, from memory.
    pub fn on_damaged(&mut self, strip: u64) {
        self.damaged.insert(strip);
    }

    /// The number of damaged strips that the newest checkpoint uses.
    pub fn damaged(&self) -> usize {
        let is_used =
            |number: &&u64| self.usage.strips.binary_search_by_key(*number, |strip| strip.0).is_ok();
        self.damaged.iter().filter(is_used).count()
    }

    /// Whether `merge` has work. The next checkpoint can begin only after that.
    pub fn is_merging(&self) -> bool {
        self.unloaded.is_some() || self.unmerged.is_some()
    }

    /// Moves some entries of the newest checkpoint into the index.
    pub fn merge(&mut self) {
        if let Some(mut unloaded) = self.unloaded.take() {
            let (merge, index) = &mut *unloaded;
            let merged = merge.run(16 * MERGES, |key, value| index.push(key, value).map_err(|_| MALFORMED));
            match merged.expect("the opening has checked these runs") {
                true => self.index = unloaded.1.finish(),
                false => self.unloaded = Some(unloaded),
            }
        }
        let Some((changes, last)) = &mut self.unmerged else { return };
        let mut merged = 0;
        for (key, value) in changes.ascend(Bound::Excluded(last)).take(MERGES) {
            key.copy_to(last);
            _ = if value.is_empty() { self.index.remove(last) } else { self.index.put(last, value) };
            merged += 1;
        }
        if merged < MERGES {
            self.unmerged = None;
        }
    }

    /// Chooses the strips to empty: damaged ones, and then the emptiest until the rest takes at most `room` bytes. The rest may
    /// take 1.8 times the bytes in use, which costs a third more writes under random overwrites. Below 1.25 times, cleaning
    /// would take all of the disk's time.
    pub(super) fn plan_tour(&self, room: u64) -> Option<Tour> {
        let size = self.usage.strip_bytes;
        let used: u64 = self.usage.strips.iter().map(|strip| strip.1).sum();
        let mut surplus = self.bytes().saturating_sub(room.clamp(used / 4 * 5, used / 5 * 9 + 4));
        let mut victims: Vec<u64> = self.damaged.iter().copied().collect();
        if surplus >= size {
            // The index is replaced only as a whole, so its strips would not become free.
            let held: BTreeSet<u64> = self.manifest.pieces().flat_map(|home| home.strips(size)).collect();
            let mut strips = self.usage.strips.clone();
            strips.sort_unstable_by_key(|&(number, used)| (used, number));
            for (number, used) in strips.into_iter().filter(|(number, _)| !held.contains(number)) {
                if surplus == 0 || used > size / 4 * 3 {
                    break;
                }
                surplus = surplus.saturating_sub(size - used);
                victims.push(number);
            }
        }
        victims.sort_unstable();
        (!victims.is_empty()).then(|| Tour { victims, after: Vec::new() })
    }
}
