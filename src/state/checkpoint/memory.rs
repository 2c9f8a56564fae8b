//! Decides which leaves leave memory, and brings leaves back.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use super::index::Entry;
use super::{Damaged, Fetch, Ledger, PartId, Parts, split_key};
use crate::table::{Unpacker, Want, Wants};

/// Entries of the index that one slice of work sorts by strip.
const SORTS: usize = 4096;

/// Puts leaves that were read into their tables.
#[derive(Default)]
pub struct Bringer {
    pub(super) unpacker: Unpacker,
    pub(super) key: Vec<u8>,
}

impl Bringer {
    /// `bytes` begin at position `at` of the stream. It is no error if the table no longer needs the leaf.
    pub fn bring(
        &mut self,
        parts: &mut impl Parts,
        want: Want,
        at: u64,
        bytes: &[u8],
    ) -> Result<(), Damaged> {
        let image = self.unpacker.unpack(want.away, want.away.home.within(at, bytes))?;
        parts.table(want.id).bring(want.away, image, &mut self.key);
        Ok(())
    }
}

/// The position of eviction, which passes all leaves in key order, like the hand of a clock.
#[derive(Default)]
pub struct Hand {
    table: usize,
    from: Vec<u8>,
}

/// After a start: lists all leaves by strip, so that they can be read in the order of the disk.
#[derive(Default)]
pub struct Fill {
    /// The last key of the index that was listed; `None` when all are.
    after: Option<Vec<u8>>,
    strips: BTreeMap<u64, Wants>,
}

impl Ledger {
    /// The tables whose leaves may be away.
    pub fn paged(&self) -> impl Iterator<Item = PartId> {
        self.manifest.parts.iter().filter(|part| part.has_notes).map(|part| part.id)
    }

    /// Lets the tables read their away leaves from the newest checkpoint.
    pub fn shelve(&self, parts: &mut impl Parts, fetch: &Arc<dyn Fetch>) {
        self.paged().for_each(|id| parts.table(id).shelve(id, fetch.clone()));
    }

    /// The newest generation of this table that is on disk; `None` if the index does not describe the table.
    pub(super) fn saved(&self, id: PartId, parts: &mut impl Parts) -> Option<u32> {
        self.saved.get(&id).copied().filter(|_| parts.table(id).generation() == self.generation)
    }

    /// Whether the index is in memory. Eviction, fills and repairs need it.
    pub fn has_index(&self) -> bool {
        self.unloaded.is_none()
    }

    /// Moves the hand over one inner node. Returns true if that ends a lap.
    pub fn evict(&self, hand: &mut Hand, parts: &mut impl Parts) -> bool {
        let Some(id) = self.paged().nth(hand.table) else {
            *hand = Hand::default();
            return true;
        };
        let (saved, mut whole) = (self.saved(id, parts), Vec::new());
        let table = parts.table(id);
        let next = saved.filter(|_| table.is_shelved()).and_then(|saved| {
            table.evict_from(&hand.from, saved, |key| {
                whole.clear();
                whole.extend_from_slice(&id);
                key.append_to(&mut whole);
                Some(Entry::of(self.index.get(&whole)?).away)
            })
        });
        hand.table += usize::from(next.is_none());
        hand.from = next.unwrap_or_default();
        false
    }
}

impl Fill {
    pub fn new() -> Fill {
        Fill { after: Some(Vec::new()), strips: BTreeMap::new() }
    }

    /// Does a slice of the work that precedes `next_group`. Returns true if more is left.
    pub fn sort(&mut self, ledger: &Ledger) -> bool {
        let Some(after) = self.after.take() else { return false };
        let paged: Vec<PartId> = ledger.paged().collect();
        for (nth, (key, value)) in ledger.index.ascend(Bound::Excluded(&after)).enumerate() {
            let id = split_key(&key.to_vec()).0;
            if paged.contains(&id) {
                let want = Want { id, away: Entry::of(value).away };
                self.strips.entry(want.at() / ledger.usage.strip_bytes).or_default().push(want);
            }
            if nth == SORTS {
                self.after = Some(key.to_vec());
                break;
            }
        }
        self.after.is_some()
    }

    /// The leaves that begin in the next strip, the newest strip first. Some may be in memory already.
    pub fn next_group(&mut self) -> Option<Wants> {
        Some(self.after.is_none().then(|| self.strips.pop_last())??.1)
    }

    pub fn is_done(&self) -> bool {
        self.after.is_none() && self.strips.is_empty()
    }
}
