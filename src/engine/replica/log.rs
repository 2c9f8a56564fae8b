//! The replica's in-memory log, with metadata for every index and a cache of recent batches.

use std::collections::{BTreeSet, VecDeque};

use quorate_base::{Chain, Epoch, Index, Member, Membership, Nanos, PAGE};
use quorate_wal::message::Base;
use quorate_wal::{Batch, BatchHeader, SlotState, flag};

use crate::member::decode_config;
use crate::report::{LastEntry, SlotReport};

/// `Log::free_batches` frees at most this many batches. Thousands at once would take milliseconds.
const FREES_PER_STEP: usize = 64;

/// The log's entry for one index above the base.
#[derive(Clone, Debug)]
struct Slot {
    /// `None` if a batch was written here but not even its header is readable.
    header: Option<BatchHeader>,
    /// The batch, while it is cached in memory.
    batch: Option<Batch>,
    /// The running total of the batches' memory sizes in bytes, including this slot's batch. The
    /// total starts at an arbitrary value.
    end_offset: u64,
}

/// The batches after the base, the configurations among them, and the commit index.
///
/// The slots have no gaps, and each batch continues the chain of its predecessor. The commit index
/// never decreases and never exceeds the last index, and no committed batch is truncated.
#[derive(Clone, Debug)]
pub struct Log {
    base: Base,
    commit: Index,
    slots: VecDeque<Slot>,
    /// Slots whose content this disk has lost. Elections treat them as present, and they are never
    /// reported as absent.
    unknown_slots: BTreeSet<Index>,
    /// The unknown slots that may be incomplete writes, torn by a power loss.
    torn_slots: BTreeSet<Index>,
    /// Slots whose batch has been recovered and is being rewritten to disk.
    repairing_slots: BTreeSet<Index>,
    /// Each configuration with its log index, in ascending order of index. The first is the one in
    /// force at the base, or a later committed one.
    configs: Vec<(Index, Membership)>,
    /// After a restart, the configurations before `configs`, from the one in force at the base.
    /// Only snapshot offers use them. The list is complete or empty.
    earlier_configs: Vec<(Index, Membership)>,
    /// The `Slot::end_offset` of the batch at the base.
    start_offset: u64,
    /// The memory size of the cached batches.
    cached_bytes: usize,
    /// No batch up to this index is cached.
    evicted_index: Index,
    /// Batches below the base that wait to be freed.
    obsolete_batches: Vec<Batch>,
}

/// The memory size of a batch in bytes, rounded up to whole pages. If only the used bytes counted,
/// small batches could take ten times the memory that the cache is allowed.
fn memory_size(batch: &Batch) -> usize {
    batch.block().padded().len()
}

impl Log {
    pub fn new(base: Base, config_index: Index, config: Membership) -> Log {
        Log {
            base,
            commit: base.index,
            slots: VecDeque::new(),
            unknown_slots: BTreeSet::new(),
            torn_slots: BTreeSet::new(),
            repairing_slots: BTreeSet::new(),
            configs: vec![(config_index, config)],
            earlier_configs: Vec::new(),
            start_offset: 0,
            cached_bytes: 0,
            evicted_index: base.index,
            obsolete_batches: Vec::new(),
        }
    }

    pub fn base(&self) -> Base {
        self.base
    }

    pub fn last_index(&self) -> Index {
        Index(self.base.index.0 + self.slots.len() as u64)
    }

    pub(crate) fn commit(&self) -> Index {
        self.commit
    }

    /// Raises the commit index. Returns false if it was at least `commit` already.
    pub(crate) fn commit_to(&mut self, commit: Index) -> bool {
        if commit <= self.commit {
            return false;
        }

        assert!(commit <= self.last_index(), "the commit index {commit} is beyond the log");
        self.commit = commit;
        true
    }

    fn slot(&self, index: Index) -> Option<&Slot> {
        self.slots.get(index.0.checked_sub(self.base.index.0 + 1)? as usize)
    }

    fn slot_mut(&mut self, index: Index) -> Option<&mut Slot> {
        self.slots.get_mut(index.0.checked_sub(self.base.index.0 + 1)? as usize)
    }

    fn end_offset(&self, index: Index) -> u64 {
        self.slot(index.min(self.last_index())).map_or(self.start_offset, |slot| slot.end_offset)
    }

    /// The memory size of the batches after `after` and up to `up_to`, whether or not they are
    /// cached.
    pub fn bytes_between(&self, after: Index, up_to: Index) -> usize {
        self.end_offset(up_to).saturating_sub(self.end_offset(after)) as usize
    }

    /// The number of batches at the end of the log that together fit into `bytes` of memory, up to
    /// `max_count`.
    pub fn tail_len_within(&self, max_count: u64, bytes: u64) -> u64 {
        let fits = |count: u64| {
            let before_tail = Index(self.last_index().0 - count);
            self.bytes_between(before_tail, self.last_index()) as u64 <= bytes
        };

        let mut low = 0;
        let mut high = max_count.min(self.slots.len() as u64);
        if fits(high) {
            return high;
        }

        while low + 1 < high {
            let middle = low.midpoint(high);
            if fits(middle) {
                low = middle;
            } else {
                high = middle;
            }
        }
        low
    }

    pub fn header(&self, index: Index) -> Option<&BatchHeader> {
        self.slot(index)?.header.as_ref()
    }

    /// The epoch of the batch at `index`, if it is known.
    pub fn epoch(&self, index: Index) -> Option<Epoch> {
        if index == self.base.index {
            return Some(self.base.epoch);
        }
        self.header(index).map(|header| header.epoch)
    }

    pub fn chain(&self, index: Index) -> Option<Chain> {
        if index == self.base.index {
            return Some(self.base.chain);
        }
        self.header(index).map(|header| header.chain)
    }

    /// The batch at `index`, if it is cached in memory.
    pub fn batch(&self, index: Index) -> Option<&Batch> {
        self.slot(index)?.batch.as_ref()
    }

    /// The disk space that the bodies and frames of the batches above `index` occupy.
    pub fn bytes_above(&self, index: Index) -> u64 {
        let batch_count = self.last_index().0.saturating_sub(index.0) as usize;
        let body_size = |slot: &Slot| {
            slot.header.map_or(0, |header| header.length as usize).next_multiple_of(PAGE)
        };
        self.slots.iter().rev().take(batch_count).map(|slot| (body_size(slot) + PAGE) as u64).sum()
    }

    /// The cluster time of the last batch whose header is readable, or of the base if there is
    /// none.
    pub fn ticks(&self) -> Nanos {
        let last_header = self.slots.iter().rev().find_map(|slot| slot.header);
        last_header.map_or(self.base.ticks, |header| header.ticks)
    }

    /// Appends a batch. The caller has checked that it continues the chain.
    pub fn push(&mut self, batch: Batch) {
        assert_eq!(batch.index(), self.last_index().next(), "a batch would leave a gap in the log");
        if let Some(epoch) = self.epoch(self.last_index()) {
            assert!(
                batch.header().epoch >= epoch,
                "batch {} has an older epoch than its predecessor",
                batch.index()
            );
        }
        if let Some(chain) = self.chain(self.last_index()) {
            assert_eq!(
                batch.header().prev,
                chain,
                "batch {} does not continue the log",
                batch.index()
            );
        }

        self.record_config(&batch);
        let bytes = memory_size(&batch);
        self.cached_bytes += bytes;
        let end_offset = self.end_offset(self.last_index()) + bytes as u64;
        self.slots.push_back(Slot {
            header: Some(*batch.header()),
            batch: Some(batch),
            end_offset,
        });
    }

    /// Appends a slot in the state that recovery reported for it.
    pub fn restore(&mut self, header: Option<BatchHeader>, state: SlotState) {
        let bytes =
            header.map_or(0, |header| u64::from(header.length).next_multiple_of(PAGE as u64));
        let end_offset = self.end_offset(self.last_index()) + bytes;
        self.slots.push_back(Slot { header, batch: None, end_offset });

        if let SlotState::Unknown { torn } = state {
            self.unknown_slots.insert(self.last_index());
            self.torn_slots.extend(torn.then_some(self.last_index()));
        }
        self.evicted_index = self.last_index();
    }

    /// Records the configuration in `batch`, if it has one.
    pub fn record_config(&mut self, batch: &Batch) {
        // The superblock or a snapshot offer may already have supplied a later, committed
        // configuration, which supersedes the configuration in `batch`.
        if batch.has_flag(flag::CONFIG) && self.config_index() < batch.index() {
            let config = decode_config(batch);
            self.configs.push((batch.index(), config));
        }
    }

    /// Restores the configurations between the base and the superblock's configuration, unless a
    /// lost batch may hold one. `batches` are the readable batches with a configuration.
    pub fn restore_earlier_configs(&mut self, base_config: (Index, Membership), batches: &[Batch]) {
        let first_index = self.first_config_index();
        let may_lack_config =
            self.unknown_slots.range(..first_index).any(|&index| self.may_be_config(index));
        if may_lack_config || self.last_index().next() < first_index {
            return;
        }

        let earlier_batches = batches.iter().filter(|batch| batch.index() < first_index);
        self.earlier_configs = vec![base_config];
        self.earlier_configs
            .extend(earlier_batches.map(|batch| (batch.index(), decode_config(batch))));
    }

    /// Drops all batches above `after`.
    pub fn truncate(&mut self, after: Index) {
        assert!(
            after >= self.commit,
            "the log is truncated after {after}, below the commit index {}",
            self.commit
        );
        assert!(
            after >= self.base.index,
            "the log is truncated after {after}, below its base {}",
            self.base.index
        );

        while self.last_index() > after {
            let slot = self.slots.pop_back().expect("the log is longer than `after`");
            self.cached_bytes -= slot.batch.as_ref().map_or(0, memory_size);
        }
        self.evicted_index = self.evicted_index.min(after);

        self.unknown_slots.split_off(&after.next());
        self.torn_slots.split_off(&after.next());
        self.repairing_slots.split_off(&after.next());

        // The first configuration is committed. If it came with a snapshot, its index may be above
        // `after`.
        let kept_count = self.configs.partition_point(|&(config_index, _)| config_index <= after);
        self.configs.truncate(kept_count.max(1));
    }

    /// Makes a newer snapshot the base of the log, and drops the batches that it covers.
    pub fn rebase(&mut self, base: Base) {
        if base.index <= self.base.index {
            return;
        }

        while self.base.index < base.index {
            let Some(slot) = self.slots.pop_front() else { break };
            self.base.index = self.base.index.next();
            self.start_offset = slot.end_offset;
            self.cached_bytes -= slot.batch.as_ref().map_or(0, memory_size);
            self.obsolete_batches.extend(slot.batch);
        }
        self.base = base;
        self.evicted_index = self.evicted_index.max(base.index);

        self.unknown_slots = self.unknown_slots.split_off(&base.index.next());
        self.torn_slots = self.torn_slots.split_off(&base.index.next());
        self.repairing_slots = self.repairing_slots.split_off(&base.index.next());

        self.configs.drain(..self.config_position(base.index));
        if self.first_config_index() <= base.index {
            self.earlier_configs.clear();
        }
    }

    /// The newest configuration in the log. A configuration takes effect as soon as it is appended.
    pub fn config(&self) -> &Membership {
        let (_, config) = self.configs.last().expect("never empty");
        config
    }

    pub fn config_index(&self) -> Index {
        let (index, _) = self.configs.last().expect("never empty");
        *index
    }

    fn first_config_index(&self) -> Index {
        let (index, _) = self.configs[0];
        index
    }

    /// The position in `configs` of the configuration in force at `index`.
    fn config_position(&self, index: Index) -> usize {
        self.configs.iter().rposition(|&(config_index, _)| config_index <= index).unwrap_or(0)
    }

    /// The configuration in force at an index, and the index of its entry.
    pub fn config_for(&self, index: Index) -> &(Index, Membership) {
        &self.configs[self.config_position(index)]
    }

    /// The index of the entry that holds the configuration in force at `index`.
    pub(crate) fn config_index_for(&self, index: Index) -> Index {
        let (config_index, _) = self.config_for(index);
        *config_index
    }

    /// The configuration that belongs to a snapshot at `index`. If that is unknown, returns a later
    /// committed one.
    pub fn config_of_snapshot(&self, index: Index) -> &(Index, Membership) {
        let mut configs = self.earlier_configs.iter().chain(&self.configs);
        configs.rfind(|(config_index, _)| *config_index <= index).unwrap_or(&self.configs[0])
    }

    pub fn configs(&self) -> &[(Index, Membership)] {
        &self.configs
    }

    /// The configuration in force at `index` and all later ones, oldest first.
    pub fn configs_since(&self, index: Index) -> impl DoubleEndedIterator<Item = &Membership> {
        let first_index = self.config_index_for(index);
        let entries = self.configs.iter().filter(move |(index, _)| *index >= first_index);
        entries.map(|(_, config)| config)
    }

    /// The configurations in effect, newest first: all uncommitted ones and the last committed one.
    pub(crate) fn active_configs(&self) -> impl Iterator<Item = &Membership> {
        self.configs_since(self.commit).rev()
    }

    /// The members of all `active_configs`, beginning with the newest configuration.
    pub(crate) fn active_members(&self) -> impl Iterator<Item = &Member> {
        self.active_configs().flat_map(Membership::members)
    }

    /// Whether any configuration in the log satisfies `condition`.
    pub(crate) fn any_config(&self, condition: impl Fn(&Membership) -> bool) -> bool {
        self.configs.iter().any(|(_, config)| condition(config))
    }

    pub fn first_unknown(&self) -> Option<Index> {
        self.unknown_slots.first().copied()
    }

    /// The first slot that is unknown or still being repaired.
    pub fn first_missing(&self) -> Option<Index> {
        self.first_unknown().into_iter().chain(self.repairing_slots.first().copied()).min()
    }

    pub fn all_missing(&self) -> impl Iterator<Item = Index> {
        self.unknown_slots.iter().chain(&self.repairing_slots).copied()
    }

    /// Marks the repair of a slot as durable.
    pub fn finish_repair(&mut self, index: Index) {
        self.repairing_slots.remove(&index);
    }

    pub fn unknown_count(&self) -> u64 {
        self.unknown_slots.len() as u64
    }

    /// Marks a slot as unknown because its body is damaged. The header is kept.
    pub fn mark_unknown(&mut self, index: Index) {
        assert!(self.slot(index).is_some(), "the damaged batch {index} is not in the log");
        self.unknown_slots.insert(index);
        self.torn_slots.remove(&index);
    }

    /// Whether the first unknown slot may be a torn write, because it lies above the index that the
    /// disk had recorded as durable.
    pub fn is_first_torn(&self) -> bool {
        self.first_unknown().is_some_and(|index| self.torn_slots.contains(&index))
    }

    /// Reports on this log's copy of a batch that another node has lost.
    pub fn slot_report(&self, index: Index) -> SlotReport {
        match index {
            _ if index > self.last_index() => SlotReport::Absent,
            _ if self.torn_slots.contains(&index) => SlotReport::Torn,
            _ if self.unknown_slots.contains(&index) => SlotReport::Damaged,
            _ => SlotReport::Present,
        }
    }

    /// Whether the slot's batch has been recovered but is not yet durable.
    pub fn is_repairing(&self, index: Index) -> bool {
        self.repairing_slots.contains(&index)
    }

    pub fn is_unknown(&self, index: Index) -> bool {
        self.unknown_slots.contains(&index)
    }

    /// Whether `batch` provably belongs in its slot, according to the slot's header or to the chain
    /// hashes of both neighbours.
    pub fn matches_slot(&self, batch: &Batch) -> bool {
        let index = batch.index();
        if let Some(chain) = self.chain(index) {
            return chain == batch.chain();
        }

        let matches_prev = self.chain(index.prev()) == Some(batch.header().prev);
        let matches_next =
            self.header(index.next()).is_some_and(|header| header.prev == batch.chain());
        matches_prev && matches_next
    }

    /// Whether `batch` is certainly the one that was lost in an unknown slot.
    pub fn can_repair_with(&self, batch: &Batch) -> bool {
        self.is_unknown(batch.index()) && self.matches_slot(batch)
    }

    /// Whether `batch` provably differs from the batch that was lost in its slot.
    pub fn conflicts_with(&self, batch: &Batch) -> bool {
        let index = batch.index();
        self.chain(index).is_some_and(|chain| chain != batch.chain())
            || self.chain(index.prev()).is_some_and(|chain| chain != batch.header().prev)
            || self.header(index.next()).is_some_and(|next| next.prev != batch.chain())
    }

    /// Whether this log, as far as it can be read, continues from `base`.
    pub fn continues_from(&self, base: &Base) -> bool {
        match self.chain(base.index) {
            Some(chain) => chain == base.chain,
            None => match self.header(base.index.next()) {
                Some(next) => next.prev == base.chain,
                // Both headers are unreadable, so nothing contradicts `base`. Keep the later
                // batches.
                None => base.index <= self.last_index(),
            },
        }
    }

    /// Marks a slot as being rewritten on disk.
    pub fn begin_repair(&mut self, index: Index) {
        assert!(self.slot(index).is_some(), "the repaired batch {index} is not in the log");
        self.repairing_slots.insert(index);
    }

    /// Fills an unknown slot with its recovered batch. The slot counts as durable only after
    /// `finish_repair`.
    pub fn resolve_unknown(&mut self, batch: &Batch) {
        let index = batch.index();
        assert!(self.unknown_slots.remove(&index), "batch {index} replaces a slot that is intact");
        self.torn_slots.remove(&index);
        self.begin_repair(index);

        let slot = self.slot_mut(index).expect("an unknown slot is in the log");
        slot.header = Some(*batch.header());
        if batch.has_flag(flag::CONFIG) && self.lacks_config(index) {
            self.configs.push((index, decode_config(batch)));
            self.configs.sort_unstable_by_key(|&(config_index, _)| config_index);
        }
    }

    /// Whether `configs` would need a new entry for a configuration at `index`. Configurations
    /// before the first known one are superseded, and need no entry.
    fn lacks_config(&self, index: Index) -> bool {
        index > self.first_config_index()
            && !self.configs.iter().any(|&(config_index, _)| config_index == index)
    }

    /// Adopts the committed configuration from a snapshot offer, replacing all earlier
    /// configurations.
    pub fn adopt_config(&mut self, index: Index, config: Membership) {
        if self.lacks_config(index) {
            self.configs.retain(|&(config_index, _)| config_index > index);
            self.configs.insert(0, (index, config));
            self.earlier_configs.clear();
        }
    }

    /// Whether a lost batch at or below `up_to` may hold a configuration that `configs` lacks. A
    /// snapshot cannot supply it, because snapshots do not contain the configuration.
    pub fn may_hide_config(&self, up_to: Index) -> bool {
        self.unknown_slots
            .range(..=up_to)
            .any(|&index| self.may_be_config(index) && self.lacks_config(index))
    }

    fn may_be_config(&self, index: Index) -> bool {
        self.header(index).is_none_or(|header| header.flags & flag::CONFIG != 0)
    }

    /// The last entry that this node claims in elections, including unknown slots. If the entry's
    /// epoch is lost, `promised` serves as a safe upper bound.
    pub fn last_entry(&self, promised: Epoch) -> LastEntry {
        // Epochs only grow along a log, so the last batch has the newest epoch even if earlier
        // batches are lost.
        LastEntry {
            epoch: self.epoch(self.last_index()).unwrap_or(promised),
            index: self.last_index(),
        }
    }

    /// The highest index at or below `from` whose epoch is at most `epoch`.
    pub fn find_conflict_by_epoch(&self, from: Index, epoch: Epoch) -> Index {
        let mut index = from.min(self.last_index());
        while index > self.base.index
            && self.epoch(index).is_none_or(|slot_epoch| slot_epoch > epoch)
        {
            index = index.prev();
        }
        index
    }

    /// Caches a batch that was read from the disk.
    pub fn cache_batch(&mut self, batch: &Batch) {
        let index = batch.index();
        if self.chain(index) != Some(batch.chain()) || index == self.base.index {
            return; // The log has changed since the request.
        }

        let bytes = memory_size(batch);
        let slot = self.slot_mut(index).expect("its chain was just read");
        if slot.batch.is_none() {
            slot.batch = Some(batch.clone());
            self.cached_bytes += bytes;
            self.evicted_index = self.evicted_index.min(index.prev());
        }
    }

    /// Evicts the oldest batches, none above the index `up_to`, until the cache holds at most
    /// `budget_bytes`.
    pub fn evict(&mut self, up_to: Index, budget_bytes: usize) {
        while self.cached_bytes > budget_bytes && self.evicted_index < up_to {
            self.evicted_index = self.evicted_index.next();
            self.evict_batch(self.evicted_index);
        }
    }

    /// Frees some of the batches that no member needs: those below the base, and those up to
    /// `up_to`.
    pub fn free_batches(&mut self, up_to: Index) {
        let obsolete_count = self.obsolete_batches.len().min(FREES_PER_STEP);
        self.obsolete_batches.truncate(self.obsolete_batches.len() - obsolete_count);

        let step_end = Index(self.evicted_index.0 + (FREES_PER_STEP - obsolete_count) as u64);
        self.evict(up_to.min(step_end), 0);
    }

    pub fn evict_batch(&mut self, index: Index) {
        if let Some(batch) = self.slot_mut(index).and_then(|slot| slot.batch.take()) {
            self.cached_bytes -= memory_size(&batch);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::tests::batch_chain;

    #[test]
    fn a_truncation_keeps_the_configuration_of_a_snapshot_offer() {
        let mut log = Log::new(Base::default(), Index(0), Membership::with_voters(3));
        batch_chain(8).into_iter().for_each(|batch| log.push(batch));
        log.adopt_config(Index(7), Membership::with_voters(4));
        log.truncate(Index(5));
        assert_eq!(log.configs(), [(Index(7), Membership::with_voters(4))]);
    }

    #[test]
    fn batches_are_freed_in_steps() {
        let mut log = Log::new(Base::default(), Index(0), Membership::with_voters(3));
        batch_chain(300).into_iter().for_each(|batch| log.push(batch));
        log.rebase(Base::from_header(log.header(Index(100)).unwrap()));

        let held_counts = [(); 5].map(|()| {
            log.free_batches(Index(250));
            log.obsolete_batches.len() + log.cached_bytes / PAGE
        });
        assert_eq!(held_counts, [236, 172, 108, 50, 50]);
    }

    /// Checks that `tail_len_within` limits bytes as well as the count. Without that, the thousand
    /// batches that are retained for lagging members would fill a 512 MB disk.
    #[test]
    fn the_retained_log_is_bounded_in_bytes() {
        let mut log = Log::new(Base::default(), Index(0), Membership::with_voters(3));
        batch_chain(8).into_iter().for_each(|batch| log.push(batch));
        let tail_len =
            |max_count, pages: usize| log.tail_len_within(max_count, (pages * PAGE) as u64);
        assert_eq!(
            [tail_len(100, 8), tail_len(2, 8), tail_len(100, 3), tail_len(4, 3), tail_len(100, 0)],
            [8, 2, 3, 3, 0]
        );
    }
}
