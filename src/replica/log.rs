//! The log as the agreement code sees it: what is known of every index, and the recent batches themselves.

use std::collections::{BTreeSet, VecDeque};

use quorate_base::planted::{self, Bug};
use quorate_base::{Chain, Epoch, Index, Membership, Nanos, PAGE};
use quorate_journal::parcel::Base;
use quorate_journal::{Batch, BatchHead, SlotState};

use crate::LastEntry;
use crate::report::SlotReport;

/// An index above the base.
#[derive(Clone, Debug)]
struct Slot {
    /// `None`: the disk has a batch here of which not even the head can be read.
    head: Option<BatchHead>,
    /// The batch, while it is cached in memory.
    batch: Option<Batch>,
    /// The memory that all batches up to and including this one take, in bytes. The count starts at an arbitrary value.
    end: u64,
}

#[derive(Clone, Debug)]
pub struct Log {
    base: Base,
    slots: VecDeque<Slot>,
    /// Slots whose content this disk has lost. In elections they count as held; they are never reported absent.
    unknown: BTreeSet<Index>,
    /// Those of them that power loss may have torn before this disk ever had the batch completely.
    torn: BTreeSet<Index>,
    /// Slots whose content is known again, and is being written to the disk.
    mending: BTreeSet<Index>,
    /// Configurations with the index of their entry; the first is the one in force at the base. Never empty.
    configs: Vec<(Index, Membership)>,
    /// `Slot::end` of the base.
    start: u64,
    /// `cached`: bytes of the batches in memory. `evicted`: up to this index no batch is in memory.
    cached: usize,
    evicted: Index,
}

/// The memory that a batch takes: whole pages. When only its bytes were counted, small batches took ten times their
/// budget.
fn memory(batch: &Batch) -> usize {
    batch.block().padded().len()
}

impl Log {
    pub fn new(base: Base, config_at: Index, config: Membership) -> Log {
        Log {
            base,
            slots: VecDeque::new(),
            unknown: BTreeSet::new(),
            torn: BTreeSet::new(),
            mending: BTreeSet::new(),
            configs: vec![(config_at, config)],
            start: 0,
            cached: 0,
            evicted: base.index,
        }
    }

    pub fn base(&self) -> Base {
        self.base
    }

    pub fn last(&self) -> Index {
        Index(self.base.index.0 + self.slots.len() as u64)
    }

    fn slot(&self, index: Index) -> Option<&Slot> {
        self.slots.get(index.0.checked_sub(self.base.index.0 + 1)? as usize)
    }

    fn slot_mut(&mut self, index: Index) -> Option<&mut Slot> {
        self.slots.get_mut(index.0.checked_sub(self.base.index.0 + 1)? as usize)
    }

    fn end(&self, index: Index) -> u64 {
        self.slot(index.min(self.last())).map_or(self.start, |slot| slot.end)
    }

    /// The memory that the batches above `after` and up to `upto` take, whether or not they are cached.
    pub fn bytes(&self, after: Index, upto: Index) -> usize {
        self.end(upto).saturating_sub(self.end(after)) as usize
    }

    /// How many of the last batches, at most `most`, fit into `bytes`.
    pub fn last_within(&self, most: u64, bytes: u64) -> u64 {
        let fits = |count: u64| self.bytes(Index(self.last().0 - count), self.last()) as u64 <= bytes;
        let (mut few, mut many) = (0, most.min(self.slots.len() as u64));
        if fits(many) {
            return many;
        }
        while few + 1 < many {
            let middle = few.midpoint(many);
            *if fits(middle) { &mut few } else { &mut many } = middle;
        }
        few
    }

    pub fn head(&self, index: Index) -> Option<&BatchHead> {
        self.slot(index)?.head.as_ref()
    }

    /// The epoch of the batch at `index`, if it is known.
    pub fn epoch(&self, index: Index) -> Option<Epoch> {
        if index == self.base.index {
            return Some(self.base.epoch);
        }
        self.head(index).map(|head| head.epoch)
    }

    pub fn chain(&self, index: Index) -> Option<Chain> {
        if index == self.base.index {
            return Some(self.base.chain);
        }
        self.head(index).map(|head| head.chain)
    }

    /// The batch, if it is cached.
    pub fn batch(&self, index: Index) -> Option<&Batch> {
        self.slot(index)?.batch.as_ref()
    }

    /// Disk space of the batches above `index`: bodies and frames.
    pub fn bytes_above(&self, index: Index) -> u64 {
        let above = self.last().0.saturating_sub(index.0) as usize;
        let length = |slot: &Slot| slot.head.map_or(0, |head| head.length as usize).next_multiple_of(PAGE);
        self.slots.iter().rev().take(above).map(|slot| (length(slot) + PAGE) as u64).sum()
    }

    /// Cluster time of the last batch.
    pub fn ticks(&self) -> Nanos {
        self.slots.iter().rev().find_map(|slot| slot.head).map_or(self.base.ticks, |head| head.ticks)
    }

    /// Appends a batch. The caller has checked that it continues the chain.
    pub fn push(&mut self, batch: Batch) {
        assert_eq!(batch.index(), self.last().next(), "the log has no gaps");
        if let Some(chain) = self.chain(self.last()) {
            assert_eq!(batch.head().prev, chain, "the log is one chain");
        }
        self.note_config(&batch);
        let bytes = memory(&batch);
        self.cached += bytes;
        let end = self.end(self.last()) + bytes as u64;
        self.slots.push_back(Slot { head: Some(*batch.head()), batch: Some(batch), end });
    }

    /// Adds the next slot as recovery found it.
    pub fn restore(&mut self, head: Option<BatchHead>, state: SlotState) {
        let bytes = head.map_or(0, |head| u64::from(head.length).next_multiple_of(PAGE as u64));
        let end = self.end(self.last()) + bytes;
        self.slots.push_back(Slot { head, batch: None, end });
        if let SlotState::Unknown { torn } = state {
            self.unknown.insert(self.last());
            self.torn.extend(torn.then_some(self.last()));
        }
        self.evicted = self.last();
    }

    /// If the batch holds a configuration, notes it.
    pub fn note_config(&mut self, batch: &Batch) {
        // The superblock, or the offer of a snapshot, may contain a later configuration. Then that one is committed, and
        // this one outdated.
        if batch.has(quorate_journal::flag::CONFIG) && self.config_at() < batch.index() {
            let config = crate::member::config_of(batch);
            self.configs.push((batch.index(), config));
        }
    }

    /// Drops all batches above `after`.
    pub fn cut(&mut self, after: Index) {
        assert!(after >= self.base.index, "a cut must not go below the base");
        while self.last() > after {
            let slot = self.slots.pop_back().expect("the log is longer than `after`");
            self.cached -= slot.batch.as_ref().map_or(0, memory);
        }
        self.unknown.split_off(&after.next());
        self.torn.split_off(&after.next());
        self.mending.split_off(&after.next());
        self.configs.retain(|&(at, _)| at <= after || planted::is(Bug::KeepTruncatedConfig));
        assert!(!self.configs.is_empty(), "the base's configuration is never cut");
        self.evicted = self.evicted.min(after);
    }

    /// Makes a newer snapshot the base of the log, and drops the batches that it covers.
    pub fn rebase(&mut self, base: Base) {
        if base.index <= self.base.index {
            return;
        }
        while self.base.index < base.index {
            let Some(slot) = self.slots.pop_front() else { break };
            self.base.index = self.base.index.next();
            self.start = slot.end;
            self.cached -= slot.batch.as_ref().map_or(0, memory);
        }
        self.base = base;
        self.unknown = self.unknown.split_off(&base.index.next());
        self.torn = self.torn.split_off(&base.index.next());
        self.mending = self.mending.split_off(&base.index.next());
        let in_force = self.configs.iter().rposition(|&(at, _)| at <= base.index).unwrap_or(0);
        self.configs.drain(..in_force);
        self.evicted = self.evicted.max(base.index);
    }

    /// The newest configuration in the log: it is in force as soon as it is appended.
    pub fn config(&self) -> &Membership {
        &self.configs.last().expect("never empty").1
    }

    pub fn config_at(&self) -> Index {
        self.configs.last().expect("never empty").0
    }

    /// The configuration in force at an index, and the index of its entry.
    pub fn config_of(&self, index: Index) -> &(Index, Membership) {
        let at = self.configs.iter().rposition(|&(at, _)| at <= index).unwrap_or(0);
        &self.configs[at]
    }

    pub fn configs(&self) -> &[(Index, Membership)] {
        &self.configs
    }

    pub fn first_unknown(&self) -> Option<Index> {
        self.unknown.first().copied()
    }

    /// The first slot whose batch this disk should have, but does not have intact.
    pub fn first_missing(&self) -> Option<Index> {
        self.first_unknown().into_iter().chain(self.mending.first().copied()).min()
    }

    pub fn all_missing(&self) -> impl Iterator<Item = Index> {
        self.unknown.iter().chain(&self.mending).copied()
    }

    /// The disk has the batch again.
    pub fn mended(&mut self, index: Index) {
        self.mending.remove(&index);
    }

    pub fn unknown_count(&self) -> u64 {
        self.unknown.len() as u64
    }

    /// Marks a slot as unknown because its content is damaged. Its head stays known.
    pub fn lose(&mut self, index: Index) {
        self.unknown.insert(index);
        self.torn.remove(&index);
    }

    /// Whether power loss may have torn the first unknown slot: it is above everything that this disk is known to have
    /// held.
    pub fn is_first_torn(&self) -> bool {
        self.first_unknown().is_some_and(|index| self.torn.contains(&index))
    }

    /// Reports on this log's copy of a batch that another node has lost.
    pub fn copied(&self, index: Index) -> SlotReport {
        match index {
            _ if index > self.last() => SlotReport::Absent,
            _ if self.torn.contains(&index) => SlotReport::Torn,
            _ if self.unknown.contains(&index) => SlotReport::Damaged,
            _ => SlotReport::Held,
        }
    }

    /// Whether the slot's content is known again, but not yet on the disk.
    pub fn is_mending(&self, index: Index) -> bool {
        self.mending.contains(&index)
    }

    pub fn is_unknown(&self, index: Index) -> bool {
        self.unknown.contains(&index)
    }

    /// Whether `batch` is certainly the one that was in the slot: according to the slot's head, or to both neighbours.
    pub fn fits(&self, batch: &Batch) -> bool {
        let index = batch.index();
        if let Some(chain) = self.chain(index) {
            return chain == batch.chain();
        }
        let before = self.chain(index.prev()) == Some(batch.head().prev);
        let after = self.head(index.next()).is_some_and(|head| head.prev == batch.chain());
        before && after
    }

    /// Whether `batch` is certainly the one that was lost in an unknown slot.
    pub fn mends(&self, batch: &Batch) -> bool {
        self.is_unknown(batch.index()) && self.fits(batch)
    }

    /// Whether `batch` cannot be the one that was in the unknown slot. The batch comes from the leader, and both logs
    /// are equal before it.
    pub fn contradicts(&self, batch: &Batch) -> bool {
        let index = batch.index();
        self.chain(index).is_some_and(|chain| chain != batch.chain())
            || self.chain(index.prev()).is_some_and(|chain| chain != batch.head().prev)
            || self.head(index.next()).is_some_and(|next| next.prev != batch.chain())
    }

    /// Whether this log, as far as it can be read, continues from `base`.
    pub fn continues(&self, base: &Base) -> bool {
        match self.chain(base.index) {
            Some(chain) => chain == base.chain,
            None => match self.head(base.index.next()) {
                Some(next) => next.prev == base.chain,
                // Unreadable, so nothing contradicts it: the batches after it are not given up.
                None => base.index <= self.last(),
            },
        }
    }

    /// The slot's content is being written to the disk.
    pub fn mend(&mut self, index: Index) {
        self.mending.insert(index);
    }

    /// An unknown slot has its content again. It counts as durable when it is on the disk: see `mended`.
    pub fn resolve(&mut self, batch: &Batch) {
        let index = batch.index();
        assert!(self.unknown.remove(&index), "only an unknown slot is resolved");
        self.torn.remove(&index);
        self.mend(index);
        let slot = self.slot_mut(index).expect("an unknown slot is in the log");
        slot.head = Some(*batch.head());
        if batch.has(quorate_journal::flag::CONFIG) && self.lacks_config(index) {
            self.configs.push((index, crate::member::config_of(batch)));
            self.configs.sort_by_key(|&(at, _)| at);
        }
    }

    /// Whether a configuration at this index would be news. If the superblock named a later one, that one is committed, and with
    /// it all earlier ones, which are no longer needed.
    fn lacks_config(&self, index: Index) -> bool {
        index > self.configs[0].0 && !self.configs.iter().any(|&(at, _)| at == index)
    }

    /// Takes the committed configuration that a peer has named with a snapshot. It replaces all earlier ones.
    pub fn adopt_config(&mut self, index: Index, config: Membership) {
        if self.lacks_config(index) {
            self.configs.retain(|&(at, _)| at > index);
            self.configs.insert(0, (index, config));
        }
    }

    /// Whether a lost batch up to this index may have changed the members. A snapshot does not hold the configuration.
    pub fn may_hide_config(&self, upto: Index) -> bool {
        let may_be =
            |index| self.head(index).is_none_or(|head| head.flags & quorate_journal::flag::CONFIG != 0);
        self.unknown.range(..=upto).any(|&index| may_be(index) && self.lacks_config(index))
    }

    /// The last entry that this node claims in elections. An unknown slot counts as held.
    pub fn last_entry(&self, promised: Epoch) -> LastEntry {
        // Epochs only grow along a log, so the last batch has the newest epoch even if earlier batches are lost.
        LastEntry { history: self.epoch(self.last()).unwrap_or(promised), last: self.last() }
    }

    /// The highest index at or below `from` whose epoch is at most `epoch`.
    pub fn last_at_most(&self, from: Index, epoch: Epoch) -> Index {
        let mut index = from.min(self.last());
        while index > self.base.index && self.epoch(index).is_none_or(|here| here > epoch) {
            index = index.prev();
        }
        index
    }

    /// Caches a batch that was read from the disk.
    pub fn remember(&mut self, batch: &Batch) {
        let index = batch.index();
        if self.chain(index) != Some(batch.chain()) || index == self.base.index {
            return; // The log has changed since the request.
        }
        let bytes = memory(batch);
        let slot = self.slot_mut(index).expect("its chain was just read");
        if slot.batch.is_none() {
            slot.batch = Some(batch.clone());
            self.cached += bytes;
            self.evicted = self.evicted.min(index.prev());
        }
    }

    /// Removes batches up to `upto` from the cache until it has at most `budget` bytes.
    pub fn evict(&mut self, upto: Index, budget: usize) {
        while self.cached > budget && self.evicted < upto {
            self.evicted = self.evicted.next();
            self.forget(self.evicted);
        }
    }

    pub fn forget(&mut self, index: Index) {
        if let Some(batch) = self.slot_mut(index).and_then(|slot| slot.batch.take()) {
            self.cached -= memory(&batch);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::unknown::chain_of;

    /// On a disk of 512 MB, a thousand batches kept for lagging members filled the whole log.
    #[test]
    fn the_retained_log_is_bounded_in_bytes() {
        let mut log = Log::new(Base::default(), Index(0), Membership::of_voters(3));
        chain_of(8).into_iter().for_each(|batch| log.push(batch));
        let within = |most, pages: usize| log.last_within(most, (pages * PAGE) as u64);
        assert_eq!(
            [within(100, 8), within(2, 8), within(100, 3), within(4, 3), within(100, 0)],
            [8, 2, 3, 3, 0]
        );
    }
}
