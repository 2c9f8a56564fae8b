//! Walks the history of a read view in order, for exports. The walk yields each key's version at
//! the compaction revision, and then every later change.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::ops::Bound;

use quorate_api::{Meter, Rate};
use quorate_tables::access::{Cursor, Fallible, ReadError};
use quorate_tables::table::ScanRange;

use super::ops::Record;
use super::read_view::ReadView;
use super::scan_limit::ScanLimit;
use super::store::{KEYS, Revision, Store};
use super::version::{Change, Version, split_record};

/// A change of one key.
#[derive(Clone, Copy, Debug)]
pub struct KeyChange<'a> {
    pub revision: Revision,
    pub is_deletion: bool,
    /// The resulting version. For a deletion, only the key is meaningful.
    pub record: Record<'a>,
    /// The version that this change replaced, unless it has been compacted.
    pub previous: Option<Record<'a>>,
    /// The revision of the key's next change, if there is one. Only walks set this field.
    pub(super) replaced_at: Option<u64>,
}

impl<'a> KeyChange<'a> {
    /// Creates the change that wrote `record` at `revision`. A record with version 0 represents a
    /// deletion.
    pub fn new(revision: Revision, record: Record<'a>) -> KeyChange<'a> {
        KeyChange {
            revision,
            is_deletion: record.is_deletion(),
            record,
            previous: None,
            replaced_at: None,
        }
    }

    pub(super) fn deletion(
        revision: Revision,
        key: &'a [u8],
        previous: Option<Version<'a>>,
    ) -> KeyChange<'a> {
        let record = Record { mod_revision: revision.0, ..Record::from_key(key) };
        KeyChange {
            revision,
            is_deletion: true,
            record,
            previous: previous.map(|version| version.record(key)),
            replaced_at: None,
        }
    }

    /// Whether this change produced the version that its key has at `revision`. Valid only for
    /// changes that a walk yields.
    pub fn is_current_at(&self, revision: u64) -> bool {
        !self.is_deletion
            && self.revision.0 <= revision
            && self.replaced_at.is_none_or(|replaced_at| replaced_at > revision)
    }
}

/// Where a key's version at the compaction revision is stored. The cursor remembers this location,
/// because a search in a read view would take one step for each later change of the key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Location {
    /// The key has not changed since the compaction, so the version is in the table. The key is at
    /// this offset in `HistoryCursor::keys`.
    Table { offset: usize, key_len: u16 },
    /// The change with this number replaced the version, so its history entry holds the version.
    History(u64),
}

/// The position of a walk over the history. The first pass builds an index of the versions, which
/// passes after `rewind` reuse.
#[derive(Debug, Default)]
pub struct HistoryCursor {
    /// The base versions, sorted by revision. A key's base version is the version that it had at
    /// the compaction revision.
    base_versions: Vec<(Revision, Location)>,
    /// The base versions that the first pass has not yielded yet. A heap spreads the cost of
    /// sorting over many calls. The `u64` is the number of the change that wrote the version, and
    /// breaks ties.
    unsorted_versions: BinaryHeap<Reverse<(Revision, u64, Location)>>,
    keys: Vec<u8>,
    /// Whether the walk skips the base versions and yields only later changes.
    skips_base: bool,
    /// For each change after the compaction, how many changes later its key changes again, or 0 if
    /// the key has no later change.
    next_change_distances: Vec<u32>,
    /// The number of the first change after the compaction.
    first_change: u64,
    phase: Phase,
}

#[derive(Clone, Debug, Default)]
enum Phase {
    #[default]
    Begin,
    /// Finds the keys that have not changed since the compaction, starting at this key.
    ScanKeys(Vec<u8>),
    /// Fills `next_change_distances` and finds the base versions of the keys that have changed,
    /// starting at this change.
    LinkChanges(u64),
    /// Yields the base versions, starting at this index in `base_versions`.
    EmitBase(usize),
    /// Yields the changes after the compaction. Holds the number of the next change, and the
    /// position of the last one.
    EmitChanges(u64, Revision),
    /// Like `EmitChanges`, within a range tombstone. Also holds the next key.
    EmitDeletions(u64, Revision, Vec<u8>),
}

impl HistoryCursor {
    /// The memory that the cursor's index uses, in bytes.
    pub fn memory_bytes(&self) -> usize {
        size_of_val(&self.base_versions[..])
            + size_of_val(self.unsorted_versions.as_slice())
            + self.keys.len()
            + size_of_val(&self.next_change_distances[..])
    }

    /// Restarts at the first change and keeps the index.
    pub fn rewind(&mut self) {
        self.phase = Phase::EmitBase(0);
    }

    fn add_base_version(&mut self, version: Version<'_>, change: u64, location: Location) {
        self.unsorted_versions.push(Reverse((
            (version.mod_revision(), version.sub_revision()),
            change,
            location,
        )));
    }

    /// Moves the oldest version from `unsorted_versions` to `base_versions`.
    fn sort_next_version(&mut self) {
        let Some(Reverse((revision, _, location))) = self.unsorted_versions.pop() else { return };
        // Keep the (revision, sub-revision) pairs strictly increasing, because etcd's data file
        // needs a unique pair for each change. Versions from feature level 1 have no sub-revisions
        // and could otherwise collide.
        let min_revision =
            self.base_versions.last().map_or((0, 0), |((main, sub), _)| (*main, sub + 1));
        self.base_versions.push((revision.max(min_revision), location));
    }
}

impl ReadView {
    /// Starts a walk over the changes after `revision`. The walk may begin below the compaction
    /// revision if a live move has kept that part of the history from being freed.
    pub fn walk_after(&self, revision: u64, meter: &Meter) -> Result<HistoryCursor, ReadError> {
        let first_change = self.store.first_change_at(revision + 1, Fallible::wait(meter))?;
        let phase = Phase::LinkChanges(first_change);
        Ok(HistoryCursor { first_change, skips_base: true, phase, ..HistoryCursor::default() })
    }

    /// Passes the next changes to `visitor`, at most `max_changes`. Returns true when the walk is
    /// complete. An error ends the use of `cursor`.
    pub fn walk(
        &self,
        cursor: &mut HistoryCursor,
        max_changes: usize,
        meter: &Meter,
        visitor: impl FnMut(&KeyChange<'_>),
    ) -> Result<bool, ReadError> {
        let limit = ScanLimit::new(self.visit_budget(max_changes), meter);
        self.store.run_step(|store| Walk { store, cursor, limit, meter, visitor }.run())
    }
}

/// A record, and the revision at which it was replaced.
type DatedRecord<'a> = (Record<'a>, Option<u64>);

/// The position of a change in `revision` that follows the change at `last`.
fn next_position(last: Revision, revision: u64) -> Revision {
    (revision, if revision == last.0 { last.1 + 1 } else { 0 })
}

impl Store {
    /// The revision of the tombstone that covers a record, if there is one.
    pub(super) fn covered_at(&self, key: &[u8], change: u64) -> Option<u64> {
        self.tombstones.covering(key, change).map(|tombstone| tombstone.revision)
    }

    /// The revision at which the version that `change` superseded stopped being current. It is 0 if
    /// that was long ago.
    pub(super) fn superseded_at(&self, change: &Change<'_>) -> u64 {
        change.deleted_by.map_or(change.revision, |number| {
            self.tombstones.get(number).map_or(0, |tombstone| tombstone.revision)
        })
    }

    /// Whether the compaction has kept a version that was replaced at this revision.
    pub(super) fn is_retained(&self, replaced_at: Option<u64>) -> bool {
        replaced_at.is_none_or(|revision| revision > self.compact_revision)
    }

    /// A key's record in the table.
    fn stored_record<'a>(
        &'a self,
        key: &'a [u8],
        access: Fallible<'_>,
    ) -> Result<Option<DatedRecord<'a>>, ReadError> {
        let record = self.tables[KEYS].get(key, access)?.map(split_record);
        Ok(record.map(|(change, version)| (version.record(key), self.covered_at(key, change))))
    }

    /// Like `stored_record`, for the record in a history entry.
    fn superseded_record(
        &self,
        number: u64,
        access: Fallible<'_>,
    ) -> Result<Option<DatedRecord<'_>>, ReadError> {
        let Some(change) = self.change(number, access)? else { return Ok(None) };
        let record = change.superseded().map(|version| version.record(change.key));
        Ok(record.map(|record| (record, Some(self.superseded_at(&change)))))
    }

    /// Reads what the walk's next step needs from the disk, and may lower `limit` to match.
    /// Returns false while some of that data is being repaired.
    fn load_next_step(
        &self,
        cursor: &mut HistoryCursor,
        limit: &mut ScanLimit,
        meter: &Meter,
    ) -> Result<bool, ReadError> {
        let keys = &self.tables[KEYS];
        let history = &self.history;
        Ok(match cursor.phase {
            Phase::Begin => true,
            Phase::ScanKeys(ref from) | Phase::EmitDeletions(.., ref from) => {
                let range = ScanRange { from, end: None, reverse: false };
                limit.lower_to(keys.record_limit(range, limit.records_left()));
                keys.cache_range(range, limit.records_left(), meter)
            }
            Phase::LinkChanges(position) => {
                limit.lower_to(history.evicted_run_len(position));
                history.cache_entry(position, meter)
            }
            Phase::EmitBase(position) => {
                cursor.sort_next_version();
                cursor.base_versions.get(position).is_none_or(|(_, location)| match *location {
                    Location::Table { offset, key_len } => {
                        keys.cache_key(&cursor.keys[offset..][..key_len.into()], meter)
                    }
                    Location::History(number) => history.cache_entry(number, meter),
                })
            }
            Phase::EmitChanges(position, _) => {
                let distance =
                    cursor.next_change_distances.get((position - cursor.first_change) as usize);
                let load_written_version = |change: Change<'_>| match distance {
                    _ if change.is_deletion => true,
                    Some(&distance @ 1..) => {
                        history.cache_entry(position + u64::from(distance), meter)
                    }
                    _ => keys.cache_key(change.key, meter),
                };
                history.cache_entry(position, meter)
                    && self
                        .change(position, Fallible::retry(meter))?
                        .is_none_or(load_written_version)
            }
        })
    }
}

/// One call of `ReadView::walk`. Each step returns the next phase.
///
/// A history entry stores only the version that the change replaced. The written version is
/// therefore in the key's next change, or in the table if the key has no later change. The first
/// phases link the changes of each key, so that the last phase finds the written version in one
/// step.
struct Walk<'a, V> {
    store: &'a Store,
    cursor: &'a mut HistoryCursor,
    limit: ScanLimit,
    meter: &'a Meter,
    visitor: V,
}

impl<'a, V: FnMut(&KeyChange<'_>)> Walk<'a, V> {
    /// Advances the cursor through its phases, up to the limit. Returns true when the walk is
    /// complete.
    fn run(mut self) -> Result<bool, ReadError> {
        let store = self.store;
        while !self.is_at_limit()
            && (!store.is_paged()
                || store.load_next_step(self.cursor, &mut self.limit, self.meter)?)
        {
            match self.step()? {
                Some(phase) => self.cursor.phase = phase,
                None => return Ok(true),
            }
        }
        Ok(false)
    }

    fn is_at_limit(&self) -> bool {
        self.store.is_at_limit(&self.limit, self.meter)
    }

    fn access(&self) -> Fallible<'a> {
        Fallible::retry(self.meter)
    }

    /// Passes a change to the visitor, which will copy it.
    fn emit(&mut self, change: &KeyChange<'_>) {
        self.meter.charge_each(Rate::TRANSFER, change.record.key.len() + change.record.value.len());
        (self.visitor)(change);
    }

    /// Returns `None` when the walk is complete.
    fn step(&mut self) -> Result<Option<Phase>, ReadError> {
        let next_phase = match std::mem::take(&mut self.cursor.phase) {
            Phase::Begin => {
                let first_revision = self.store.compact_revision + 1;
                self.cursor.first_change =
                    self.store.first_change_at(first_revision, self.access())?;
                Phase::ScanKeys(Vec::new())
            }
            Phase::ScanKeys(start_key) => self.scan_keys(&start_key)?,
            Phase::LinkChanges(position) => self.link_changes(position)?,
            Phase::EmitBase(position) => self.emit_base(position)?,
            Phase::EmitDeletions(position, last, from) => {
                self.emit_deletions(position, last, &from)?
            }
            Phase::EmitChanges(position, last) => {
                match self.store.change(position, self.access())? {
                    // Later revisions belong to an unfinished command.
                    Some(change) if change.revision <= self.store.revision => {
                        self.emit_change(position, last, &change)?
                    }
                    _ => return Ok(None),
                }
            }
        };
        Ok(Some(next_phase))
    }

    fn scan_keys(&mut self, start_key: &[u8]) -> Result<Phase, ReadError> {
        let store = self.store;
        let mut records = store.tables[KEYS].ascend(Bound::Included(start_key), self.access())?;
        let mut key = Vec::new();

        while let Some((stored_key, record)) = records.try_next()? {
            stored_key.copy_to(&mut key);
            if self.is_at_limit() {
                return Ok(Phase::ScanKeys(key));
            }
            self.limit.on_record(0);

            let (change, version) = split_record(record);
            if version.is_live()
                && version.mod_revision() <= store.compact_revision
                && store.is_retained(store.covered_at(&key, change))
            {
                let offset = self.cursor.keys.len();
                let location = Location::Table { offset, key_len: key.len() as u16 };
                self.cursor.add_base_version(version, change, location);
                self.cursor.keys.extend_from_slice(&key);
            }
        }
        Ok(Phase::LinkChanges(self.cursor.first_change))
    }

    fn link_changes(&mut self, mut position: u64) -> Result<Phase, ReadError> {
        let store = self.store;
        let mut entries = store.history.entries_from(position, self.access());

        while !self.is_at_limit()
            && let Some(entry) = entries.try_next()?
        {
            let cursor = &mut *self.cursor;
            cursor.next_change_distances.push(0);

            // If the key's previous change is after the compaction, link the previous change to the
            // current change. Otherwise the current entry holds the key's base version.
            let predecessor =
                entry.previous.and_then(|number| number.checked_sub(cursor.first_change));
            if let Some(predecessor) = predecessor {
                cursor.next_change_distances[predecessor as usize] =
                    (entry.number - cursor.first_change - predecessor) as u32;
            } else if let Some((version, change)) =
                Change::parse(entry).superseded().zip(entry.previous)
                && store.is_retained(Some(store.superseded_at(&Change::parse(entry))))
                && !cursor.skips_base
            {
                cursor.add_base_version(version, change, Location::History(entry.number));
            }

            position = entry.number + 1;
            self.limit.on_record(0);
        }

        let is_done = position >= store.history.end();
        Ok(if is_done { Phase::EmitBase(0) } else { Phase::LinkChanges(position) })
    }

    fn emit_base(&mut self, position: usize) -> Result<Phase, ReadError> {
        let cursor = &mut *self.cursor;
        cursor.sort_next_version();
        let Some(&(revision, location)) = cursor.base_versions.get(position) else {
            cursor.unsorted_versions.shrink_to_fit();
            return Ok(Phase::EmitChanges(cursor.first_change, (0, 0)));
        };
        self.limit.on_record(0);

        let store = self.store;
        let key;
        let base_record = match location {
            Location::Table { offset, key_len } => {
                key = self.cursor.keys[offset..][..key_len.into()].to_vec();
                store.stored_record(&key, self.access())?
            }
            Location::History(number) => store.superseded_record(number, self.access())?,
        };
        if let Some((record, replaced_at)) = base_record {
            self.emit(&KeyChange { replaced_at, ..KeyChange::new(revision, record) });
        }
        Ok(Phase::EmitBase(position + 1))
    }

    fn emit_deletions(
        &mut self,
        position: u64,
        mut last: Revision,
        from: &[u8],
    ) -> Result<Phase, ReadError> {
        let store = self.store;
        let tombstone = store.tombstones.get(position).expect("the previous phase has found it");
        let access = self.access();
        let next_key =
            store.scan_deleted(tombstone, from, &mut self.limit, access, |key, version| {
                last = next_position(last, tombstone.revision);
                (self.visitor)(&KeyChange::deletion(last, key, Some(version)));
                true
            })?;

        Ok(match next_key {
            Some(key) => Phase::EmitDeletions(position, last, key),
            None => Phase::EmitChanges(position + 1, last),
        })
    }

    fn emit_change(
        &mut self,
        position: u64,
        last: Revision,
        change: &Change<'_>,
    ) -> Result<Phase, ReadError> {
        if change.is_tombstone {
            return Ok(match self.store.tombstones.get(position) {
                Some(tombstone) => Phase::EmitDeletions(position, last, tombstone.start.to_vec()),
                None => Phase::EmitChanges(position + 1, last),
            });
        }

        self.limit.on_record(0);
        let revision = next_position(last, change.revision);
        let next_phase = Phase::EmitChanges(position + 1, revision);
        let key = change.key;
        if change.is_deletion {
            self.emit(&KeyChange::deletion(revision, key, change.previous()));
            return Ok(next_phase);
        }

        let store = self.store;
        let index = (position - self.cursor.first_change) as usize;
        let written_record = match self.cursor.next_change_distances[index] {
            0 => store.stored_record(key, self.access())?,
            distance => store.superseded_record(position + u64::from(distance), self.access())?,
        };
        if let Some((record, replaced_at)) = written_record {
            let previous = change.previous().map(|version| version.record(key));
            self.emit(&KeyChange { revision, is_deletion: false, record, previous, replaced_at });
        }
        Ok(next_phase)
    }
}
