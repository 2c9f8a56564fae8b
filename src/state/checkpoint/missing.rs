//! The leaves of an opened checkpoint that are not in memory yet.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use super::{Damaged, PartId, Parts};
use crate::table::{Away, Shelf, Unpacker};

/// Inner nodes that one slice of work settles.
const SETTLES: usize = 32;
/// Leaves that one slice of work sorts into their buckets.
const SORTS: usize = 4096;

/// By strip: the leaves that begin in it. A leaf that was brought in and then changed is gone.
pub(super) type Buckets = Vec<Vec<Weak<Away>>>;

/// Leaves that one read brings in.
pub struct Group {
    leaves: Vec<Arc<Away>>,
    span: (u64, usize),
}

impl Group {
    /// `None` if all of these leaves are in memory.
    pub fn of(mut leaves: Vec<Arc<Away>>) -> Option<Group> {
        leaves.retain(|leaf| !leaf.is_here());
        let at = leaves.iter().map(|leaf| leaf.home().at).min()?;
        let end = leaves.iter().map(|leaf| leaf.home().end()).max()?;
        Some(Group { leaves, span: (at, (end - at) as usize) })
    }

    pub(super) fn next(buckets: &mut Buckets) -> Option<Group> {
        let mut rest = std::iter::from_fn(|| buckets.pop());
        rest.find_map(|bucket| Group::of(bucket.iter().filter_map(Weak::upgrade).collect()))
    }

    /// The position and the length of the range to read.
    pub fn span(&self) -> (u64, usize) {
        self.span
    }

    /// Takes the bytes of the range; none if it could not be read. That is no error if the leaves have arrived meanwhile.
    pub(super) fn bring(&self, bytes: &[u8], unpacker: &mut Unpacker) -> Result<(), Damaged> {
        self.leaves.iter().try_for_each(|leaf| {
            let (home, at) = (leaf.home(), self.span.0);
            leaf.bring(
                bytes.get((home.at - at) as usize..(home.end() - at) as usize).unwrap_or_default(),
                unpacker,
            )
        })
    }
}

/// Hands out the remaining reads, newest strip first. Once all leaves have arrived, it checks their digest and settles the tables.
pub struct Missing {
    /// Leaves that are not in their buckets yet. Clients need not wait for that.
    pub(super) unsorted: Vec<(usize, Weak<Away>)>,
    pub(super) buckets: Buckets,
    pub(super) shelf: Arc<Shelf>,
    pub(super) unpacker: Unpacker,
    /// The number and the digest of all leaves.
    pub(super) expected: (u64, u128),
    /// The tables that are not settled yet, and the position in the last of them.
    pub(super) unsettled: Vec<PartId>,
    pub(super) from: Vec<u8>,
}

impl Missing {
    /// The number of leaves that are not in memory.
    pub fn count(&self) -> u64 {
        self.expected.0 - self.arrived().0
    }

    fn arrived(&self) -> (u64, u128) {
        *self.shelf.arrived.lock().expect("no holder of this lock can panic")
    }

    /// How often a thread has met a leaf that was away, and has read it itself.
    pub fn blocking_reads(&self) -> u64 {
        self.shelf.blocking_reads.load(Ordering::Relaxed)
    }

    /// Does a slice of the work that must precede `next_group`. Returns true if more is left.
    pub fn sort(&mut self) -> bool {
        let rest = self.unsorted.len().saturating_sub(SORTS);
        self.unsorted.drain(rest..).for_each(|(strip, leaf)| self.buckets[strip].push(leaf));
        if rest == 0 {
            self.unsorted = Vec::new();
        }
        rest > 0
    }

    pub fn next_group(&mut self) -> Option<Group> {
        self.unsorted.is_empty().then(|| Group::next(&mut self.buckets))?
    }

    /// Takes the bytes that were read for a group.
    pub fn bring(&mut self, group: &Group, bytes: &[u8]) -> Result<(), Damaged> {
        group.bring(bytes, &mut self.unpacker)
    }

    /// Once all leaves have arrived: checks that they add up to the digests in the manifest.
    pub fn verify(&self) -> Result<(), Damaged> {
        let is_right = self.arrived() == self.expected;
        if is_right {
            Ok(())
        } else {
            Err(Damaged::Shape("its leaves do not match the digests of their tables"))
        }
    }

    /// See `Fetch::give_up`.
    pub fn give_up(&self, why: &Damaged) {
        self.shelf.fetch.iter().for_each(|fetch| fetch.give_up(why));
    }

    /// Once all leaves have arrived: frees some of the memory that was needed to find them. Returns true when all is freed.
    pub fn settle(&mut self, parts: &mut impl Parts) -> bool {
        for _ in 0..SETTLES {
            let Some(&id) = self.unsettled.last() else { break };
            self.from = parts.table(id).settle_from(&self.from).unwrap_or_else(|| {
                self.unsettled.pop();
                Vec::new()
            });
        }
        // Leaves that were wanted early are still listed here.
        if self.sort() {
            return false;
        }
        self.buckets.truncate(self.buckets.len().saturating_sub(SETTLES));
        self.unsettled.is_empty() && self.buckets.is_empty()
    }
}
