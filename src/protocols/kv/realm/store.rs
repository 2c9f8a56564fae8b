//! The multi-version (MVCC) store on which all operations of the realm are built.
//!
//! The `KEYS` table holds the newest version of each key. A write overwrites that version and moves
//! it into the history. History entry n holds the key and revision of the n-th change, and the
//! version that this change superseded. Each record in the table holds the number of the change
//! that wrote it.

use std::sync::Arc;

use quorate_api::Meter;
use quorate_base::work::TURN_BUDGET;
use quorate_frames::reply::Status;
use quorate_tables::access::{Access, AlwaysOk, Cursor, Required, cursor_from_fn};
use quorate_tables::table::{KeyValue, ScanRange};
use quorate_tables::{History, Paged, Table, TableKey};

use super::ops::in_range;
use super::scan_limit::ScanLimit;
use super::tombstones::{Tombstone, Tombstones, records_in, scan_range};
use super::version::{
    CHANGE_NUMBER_BYTES, Change, HAS_SUB_REVISION, Version, append_change, append_recreation,
    entry_revision, split_record, version_header,
};

/// The position of the keys in `Store::tables`. The tables with a plain position stay in memory.
pub const KEYS: Paged = Paged::at(0);
pub const LEASES: usize = 1;
pub const LEASE_KEYS: usize = 2;
pub const META: usize = 3;
pub const DELETED_KEYS: Paged = Paged::at(4);
pub const TABLE_COUNT: usize = 5;

/// Converts a validated key, optionally prefixed with a lease id, to a `TableKey`.
pub(super) fn table_key(key: &[u8]) -> TableKey<'_> {
    TableKey::new(key).expect("a command's keys are checked before it runs")
}

/// If more keys than this were created or deleted since a revision, a count at that revision falls
/// back to a scan.
const COUNT_CHANGES_MAX: usize = 4_096;
/// A query also falls back to a scan if these changes take more work than this.
const COUNT_WORK_MAX: usize = 4 * TURN_BUDGET;
/// A command with a phase falls back to a scan if all changes since the revision are larger than
/// this.
const COUNT_BYTES_MAX: u64 = 2 << 20;

/// What a phase counts for a record that a scan finds in the history. The block of such a record
/// may have to be read from the disk.
const HISTORY_READ_BYTES: usize = 64 << 10;

/// A read at this revision sees the newest version, even one that an unfinished command has
/// written.
pub const LATEST: u64 = u64::MAX;

#[derive(Default)]
pub struct Store {
    /// - `KEYS` maps a key to its change number (u64) and its `Version`. Version number 0 marks a
    ///   deletion that is not yet compacted.
    /// - `LEASES` maps a lease (u64 BE) to its `LeaseRecord`.
    /// - `LEASE_KEYS` lists the keys of each lease; see `attachments`.
    /// - `META` holds the realm's counters, settings, users, roles and range tombstones.
    /// - `DELETED_KEYS` lists the deletions in `KEYS`; see `deleted_keys`.
    pub tables: [Table; TABLE_COUNT],
    /// One entry for each `Change`, linked to the previous change of the same key.
    pub history: History,
    /// A derived index of the deletions that `DELETED_KEYS` lacks.
    pub old_deleted_keys: Table,
    /// A decoded copy of the range tombstones.
    pub tombstones: Arc<Tombstones>,
    /// The revision of the last completed operation.
    pub revision: u64,
    /// The oldest readable revision.
    pub compact_revision: u64,
    /// The changes with numbers below this one have been freed. `history` may release their memory
    /// later.
    pub first_unfreed_change: u64,
    /// The number of keys that exist. `live_bytes` is the size of their records, and of the records
    /// that tombstones cover.
    pub live_keys: u64,
    pub live_bytes: u64,
    /// The total size of the history entries that have not been freed.
    pub change_bytes: u64,
    record_buf: Vec<u8>,
    pub activity: super::activity::Activity,
}

/// A reference to the version that a write replaced.
#[derive(Clone, Copy)]
pub struct PreviousRef {
    pub lease: u64,
    /// The write's change number. The history entry with this number holds the replaced version.
    change: u64,
}

/// A version in the chain of a key's changes.
struct ChainedVersion<'a> {
    /// The number of the change that wrote the version.
    change: u64,
    version: Version<'a>,
    /// The number of the tombstone that has deleted the version.
    deleted_by: Option<u64>,
}

/// The revision and sub-revision of a change.
pub type Revision = (u64, u32);

/// The key at which to resume a scan that has reached its limit.
pub type ResumeKey = Option<Vec<u8>>;

/// The revision at which a scan reads.
struct ReadPoint {
    revision: u64,
    /// The first change after that revision, computed on first use.
    first_later_change: Option<u64>,
}

impl ReadPoint {
    fn at(revision: u64) -> ReadPoint {
        ReadPoint { revision, first_later_change: None }
    }

    /// Whether the read sees the change with this revision and number.
    #[inline]
    fn includes(&self, revision: u64, change: u64) -> bool {
        self.first_later_change.map_or(revision <= self.revision, |limit| change < limit)
    }

    /// What a phase counts for reading this record of `KEYS`.
    #[inline]
    fn logical_bytes(&self, key: &[u8], record: &[u8]) -> usize {
        let (change, version) = split_record(record);
        let needs_history = !self.includes(version.mod_revision(), change);
        key.len() + record.len() + usize::from(needs_history) * HISTORY_READ_BYTES
    }
}

impl Store {
    pub fn new() -> Store {
        Store { revision: 1, old_deleted_keys: Table::for_index(), ..Store::default() }
    }

    /// The access with which a command reads the keys and the history.
    #[inline]
    pub fn required<'m>(&mut self, meter: &'m Meter) -> Required<'m> {
        self.tables[KEYS].required(meter)
    }

    /// A copy-on-write view of the current state.
    pub fn view(&self) -> Store {
        Store { history: self.history.view(), ..self.view_of_keys() }
    }

    /// Like `view`, but without the history. Only the current revision is readable.
    pub fn view_of_keys(&self) -> Store {
        Store {
            tables: self.tables.each_ref().map(Table::view),
            history: History::default(),
            old_deleted_keys: self.old_deleted_keys.view(),
            tombstones: self.tombstones.clone(),
            record_buf: Vec::new(),

            ..*self
        }
    }

    /// The bytes that compaction could free: deletion records and history entries. See also
    /// `covered_bytes`.
    pub fn history_bytes(&self) -> u64 {
        self.tables[KEYS].size_bytes() - self.live_bytes + self.change_bytes
    }

    /// The size of all versions of all keys, and of the leases.
    pub fn size_bytes(&self) -> u64 {
        let lease_bytes = self.tables[LEASES].size_bytes() + self.tables[LEASE_KEYS].size_bytes();
        self.tables[KEYS].size_bytes() + lease_bytes + self.change_bytes
    }

    /// Checks that a revision is readable, and resolves 0 to the current revision.
    pub fn resolve_revision(&self, revision: u64) -> Result<u64, Status> {
        match revision {
            0 => Ok(self.revision),
            _ if revision > self.revision => Err(Status::FutureRevision),
            _ if revision < self.compact_revision => Err(Status::Compacted),
            _ => Ok(revision),
        }
    }

    /// The version of `key` at a revision, if the key existed then.
    pub fn get_at<A: Access>(
        &self,
        key: &[u8],
        revision: u64,
        access: A,
    ) -> Result<Option<Version<'_>>, A::Error> {
        let Some(record) = self.tables[KEYS].get(key, access)? else { return Ok(None) };
        self.version_at(key, record, &mut ReadPoint::at(revision), access)
    }

    /// Like `get_at`, but starts from a record of the `KEYS` table.
    #[inline]
    fn version_at<'a, A: Access>(
        &'a self,
        key: &[u8],
        record: &'a [u8],
        point: &mut ReadPoint,

        access: A,
    ) -> Result<Option<Version<'a>>, A::Error> {
        let (change, version) = split_record(record);
        if point.includes(version.mod_revision(), change) {
            let is_deleted = self
                .tombstones
                .covering(key, change)
                .is_some_and(|tombstone| point.includes(tombstone.revision, tombstone.change));
            return Ok((version.is_live() && !is_deleted).then_some(version));
        }

        // The key's first change after the read revision holds the version that was current at that
        // revision.
        let limit = match point.first_later_change {
            Some(limit) => limit,
            None => self
                .history
                .partition_point(access, |body| entry_revision(body) <= point.revision)?,
        };
        point.first_later_change = Some(limit);

        let next_number = self.history.walk_back(change, limit, access.meter());
        let next_change = self.change(next_number, access)?;
        Ok(next_change.and_then(|next| {
            next.superseded().filter(|_| next.deleted_by.is_none_or(|tombstone| tombstone >= limit))
        }))
    }

    /// Writes a new version of a key, and returns a reference to the previous version if the key
    /// existed. The caller must update the `LEASE_KEYS` table. Imports pass `metadata` to set the
    /// create revision and the version number.
    pub fn put(
        &mut self,
        (revision, sub_revision): Revision,
        key: &[u8],
        value: &[u8],
        lease: u64,
        metadata: Option<(u64, u64)>,
        meter: &Meter,
    ) -> Option<PreviousRef> {
        let change = self.history.end();
        let history = &mut self.history;
        let tombstones = &*self.tombstones;
        let mut covered_lease = 0;
        let mut previous = None;
        let mut old_size_bytes = 0;
        let mut entry_bytes = 0;
        let mut was_deleted = false;

        self.tables[KEYS].put_with(table_key(key), &mut self.record_buf, meter, |old, record| {
            let stored = old.map(split_record).filter(|(_, version)| version.is_live());
            let tombstone = stored.and_then(|(change, _)| tombstones.covering(key, change));
            let old_version = stored.map(|(_, version)| version).filter(|_| tombstone.is_none());
            let next_metadata = old_version.map_or((revision, 1), |old_version| {
                (old_version.create_revision(), old_version.version() + 1)
            });
            let (create_revision, version) = metadata.unwrap_or(next_metadata);
            let sub_revision_flag = if sub_revision > 0 { HAS_SUB_REVISION } else { 0 };
            was_deleted = old.is_some() && stored.is_none();
            previous =
                old_version.map(|old_version| PreviousRef { lease: old_version.lease(), change });
            old_size_bytes =
                stored.map_or(0, |(_, version)| key.len() + CHANGE_NUMBER_BYTES + version.0.len());

            record.clear();
            record.extend_from_slice(&change.to_le_bytes());
            record.extend_from_slice(&version_header(
                revision,
                create_revision,
                version | sub_revision_flag,
                lease,
            ));
            if sub_revision > 0 {
                record.extend_from_slice(&sub_revision.to_le_bytes());
            }
            record.extend_from_slice(value);

            // Write the history entry after the record. The record is read again soon, and its
            // stores would otherwise queue behind the cache misses of the history.
            entry_bytes = match tombstone.zip(old) {
                Some((tombstone, old)) => {
                    covered_lease = split_record(old).1.lease();
                    append_recreation(history, revision, key, tombstone.change, old, meter)
                }
                None => append_change(history, revision, key, false, old, meter),
            };
        });

        if previous.is_none() && !self.tombstones.is_empty() {
            self.detach(key, covered_lease, meter);
            self.index_key(key, true, meter);
        }
        if was_deleted {
            self.remove_deleted_key(key, meter);
        }
        self.change_bytes += entry_bytes;

        self.live_keys += u64::from(previous.is_none());
        self.activity.puts += 1;
        self.activity.put_bytes += (key.len() + value.len()) as u64;
        self.live_bytes =
            self.live_bytes + (key.len() + self.record_buf.len()) as u64 - old_size_bytes as u64;
        previous
    }

    /// Marks a key as deleted and returns the previous version. Does nothing if the key does not
    /// exist.
    pub fn delete(
        &mut self,
        level: u16,
        revision: u64,
        key: &[u8],
        meter: &Meter,
    ) -> Option<PreviousRef> {
        let access = self.required(meter);
        let record = self.tables[KEYS].get(key, access).always_ok()?;
        let version = self.current_version(key, record)?;
        let previous = PreviousRef { lease: version.lease(), change: self.history.end() };
        self.live_keys -= 1;
        self.activity.deletions += 1;
        self.live_bytes -= (key.len() + record.len()) as u64;
        let entry_bytes =
            append_change(&mut self.history, revision, key, true, Some(record), meter);
        self.change_bytes += entry_bytes;

        let mut record = std::mem::take(&mut self.record_buf);
        record.clear();
        record.extend_from_slice(&previous.change.to_le_bytes());
        self.add_deleted_key(level, revision, key, &mut record, meter);
        self.tables[KEYS].put(table_key(key), &record, meter);
        self.record_buf = record;

        self.index_key(key, false, meter);
        Some(previous)
    }

    /// The version in a record of `KEYS`, unless the key is deleted.
    #[inline(always)]
    pub fn current_version<'a>(&self, key: &[u8], record: &'a [u8]) -> Option<Version<'a>> {
        let (change, version) = split_record(record);
        (version.is_live() && self.tombstones.covering(key, change).is_none()).then_some(version)
    }

    /// The version that `put` wrote last.
    pub fn last_written(&self) -> Version<'_> {
        Version(&self.record_buf[CHANGE_NUMBER_BYTES..])
    }

    /// The version that a write replaced, unless it has been freed.
    pub fn previous_version<A: Access>(
        &self,
        previous: PreviousRef,
        access: A,
    ) -> Result<Option<Version<'_>>, A::Error> {
        Ok(self.change(previous.change, access)?.and_then(|change| change.previous()))
    }

    /// Calls `visitor` with the change numbers and versions of a key, including deletions, newest
    /// first, until it returns false. If `before_change` is given, the first version is the one
    /// that the change with that number replaced.
    pub fn for_each_version<A: Access>(
        &self,
        key: &[u8],
        before_change: Option<u64>,
        access: A,
        mut visitor: impl FnMut(u64, Version<'_>) -> bool,
    ) -> Result<(), A::Error> {
        let mut next_version = match before_change {
            Some(limit) if self.tombstones.get(limit).is_some() => match self
                .newest_version(key, access)?
            {
                Some(ChainedVersion { change, .. }) if change > limit => self.replaced_version(
                    key,
                    self.history.walk_back(change, limit, access.meter()),
                    access,
                )?,
                newest => newest,
            },
            Some(change) => self.replaced_version(key, change, access)?,
            None => self.newest_version(key, access)?,
        };

        while let Some(ChainedVersion { change, version, deleted_by }) = next_version {
            let mut visit_deletion = |tombstone: &Tombstone| {
                visitor(tombstone.change, Version(&version_header(tombstone.revision, 0, 0, 0)))
            };
            let deleted_by = deleted_by.filter(|_| deleted_by != before_change);
            if deleted_by
                .is_some_and(|number| !self.tombstones.get(number).is_some_and(&mut visit_deletion))
                || !visitor(change, version)
            {
                break;
            }
            next_version = self.replaced_version(key, change, access)?;
        }
        Ok(())
    }

    fn newest_version<A: Access>(
        &self,
        key: &[u8],
        access: A,
    ) -> Result<Option<ChainedVersion<'_>>, A::Error> {
        let Some(record) = self.tables[KEYS].get(key, access)? else { return Ok(None) };
        let (change, version) = split_record(record);
        let tombstone = self.tombstones.covering(key, change).filter(|_| version.is_live());
        let deleted_by = tombstone.map(|tombstone| tombstone.change);
        Ok(Some(ChainedVersion { change, version, deleted_by }))
    }

    /// The version of `key` that the change with this number has replaced.
    fn replaced_version<A: Access>(
        &self,
        key: &[u8],
        number: u64,
        access: A,
    ) -> Result<Option<ChainedVersion<'_>>, A::Error> {
        let Some(entry) = self.history.entry(number, access)? else { return Ok(None) };
        let Change { key: changed_key, previous, deleted_by, .. } = Change::parse(entry);
        let change = entry.previous.filter(|_| changed_key == key);
        Ok(change.map(|change| ChainedVersion { change, version: Version(previous), deleted_by }))
    }

    /// The number of the first change at or after `revision`.
    pub fn first_change_at<A: Access>(&self, revision: u64, access: A) -> Result<u64, A::Error> {
        self.history.partition_point(access, |body| entry_revision(body) < revision)
    }

    /// The change with this number, unless it has been freed.
    pub fn change<A: Access>(
        &self,
        number: u64,
        access: A,
    ) -> Result<Option<Change<'_>>, A::Error> {
        Ok(self.history.entry(number, access)?.map(Change::parse))
    }

    /// The changes whose numbers are `from` or higher, in order, each with its number.
    pub fn changes<A: Access>(
        &self,
        from: u64,
        access: A,
    ) -> impl Cursor<Item = (u64, Change<'_>), Error = A::Error> {
        let mut entries = self.history.entries_from(from, access);
        cursor_from_fn(move || {
            Ok(entries.try_next()?.map(|entry| (entry.number, Change::parse(entry))))
        })
    }

    /// Whether all changes from `revision` on are in memory.
    pub fn has_resident_changes(&self, revision: u64) -> bool {
        self.history.last_evicted_prefix().is_none_or(|body| entry_revision(body) < revision)
    }

    /// The version that a change wrote, which may be a deletion.
    pub fn version_written_by<A: Access>(
        &self,
        number: u64,
        change: &Change<'_>,
        access: A,
    ) -> Result<Option<Version<'_>>, A::Error> {
        Ok(match self.history.successor(number) {
            Some(next) => self.change(next, access)?.map(|next| Version(next.previous)),
            None => self.tables[KEYS].get(change.key, access)?.map(|record| split_record(record).1),
        })
    }

    /// Scans a range at a revision in key order, until `visitor` returns false. If the step reaches
    /// its limit first, returns the key at which to continue.
    pub fn scan<A: Access>(
        &self,
        range: (&[u8], &[u8]),
        revision: u64,
        limit: &mut ScanLimit,
        access: A,
        visitor: impl FnMut(&[u8], Version<'_>) -> bool,
    ) -> Result<ResumeKey, A::Error> {
        self.scan_directed(range, false, revision, limit, access, visitor)
    }

    /// Like `scan`, but in descending order if `reverse` is set. In that case the returned key is
    /// the end of the remaining range.
    pub fn scan_directed<A: Access>(
        &self,
        (from, end): (&[u8], &[u8]),
        reverse: bool,
        revision: u64,
        limit: &mut ScanLimit,
        access: A,
        mut visitor: impl FnMut(&[u8], Version<'_>) -> bool,
    ) -> Result<ResumeKey, A::Error> {
        if end.is_empty() {
            let mut point = ReadPoint::at(revision);
            let record = self.tables[KEYS].get(from, access)?;
            limit.on_record(record.map_or(0, |record| point.logical_bytes(from, record)));

            if let Some(record) = record
                && let Some(version) = self.version_at(from, record, &mut point, access)?
            {
                visitor(from, version);
            }
            return Ok(None);
        }

        let range = ScanRange { reverse, ..scan_range((from, end)) };
        let point = ReadPoint::at(revision);
        let mut next_key = if self.can_skip_covered(revision, access)? {
            self.scan_records(self.uncovered_records(range, access), point, limit, access, visitor)?
        } else {
            let records = records_in(&self.tables[KEYS], range, access)?;
            self.scan_records(records, point, limit, access, visitor)?
        };

        if reverse && let Some(key) = &mut next_key {
            key.push(0); // The end is exclusive, and this key is still unvisited.
        }
        Ok(next_key)
    }

    /// Like `scan`, for the versions that a tombstone has deleted, from the key `from` on.
    pub fn scan_deleted<A: Access>(
        &self,
        tombstone: &Tombstone,
        from: &[u8],
        limit: &mut ScanLimit,
        access: A,
        visitor: impl FnMut(&[u8], Version<'_>) -> bool,
    ) -> Result<ResumeKey, A::Error> {
        let point =
            ReadPoint { revision: tombstone.revision, first_later_change: Some(tombstone.change) };
        let records =
            records_in(&self.tables[KEYS], ScanRange { from, ..tombstone.range() }, access)?;
        self.scan_records(records, point, limit, access, visitor)
    }

    /// Visits the version of each record at `point`. Returns the first unvisited key if the step
    /// reaches its limit.
    fn scan_records<'a, A: Access>(
        &'a self,
        mut records: impl Cursor<Item = KeyValue<'a>, Error = A::Error>,
        mut point: ReadPoint,
        limit: &mut ScanLimit,
        access: A,
        mut visitor: impl FnMut(&[u8], Version<'_>) -> bool,
    ) -> Result<ResumeKey, A::Error> {
        let mut key = Vec::new();
        while let Some((stored_key, record)) = records.try_next()? {
            stored_key.copy_to(&mut key);
            if self.is_at_limit(limit, access.meter()) {
                return Ok(Some(key));
            }

            limit.on_record(point.logical_bytes(&key, record));
            let version = self.version_at(&key, record, &mut point, access)?;
            if version.is_some_and(|version| !visitor(&key, version)) {
                break;
            }
        }
        Ok(None)
    }

    /// Counts the keys of a range at a revision. If the count is incomplete, also returns the key
    /// at which to continue.
    pub fn count_by_scan<A: Access>(
        &self,
        range: (&[u8], &[u8]),
        reverse: bool,
        revision: u64,
        limit: &mut ScanLimit,
        access: A,
    ) -> Result<(u64, ResumeKey), A::Error> {
        let mut count = 0;
        let next_key = self.scan_directed(range, reverse, revision, limit, access, |_, _| {
            count += 1;
            true
        })?;
        Ok((count, next_key))
    }

    /// Counts without a scan: the current keys, minus those created after `revision`, plus those
    /// deleted after it. Returns `None` if the caller must scan instead.
    pub fn count_by_rank<A: Access>(
        &self,
        (from, end): (&[u8], &[u8]),
        revision: u64,
        limit: &mut ScanLimit,
        access: A,
    ) -> Result<Option<u64>, A::Error> {
        let range = scan_range((from, end));
        let is_later_deletion =
            |tombstone: &Tombstone| tombstone.revision > revision && tombstone.overlaps(range);
        if end.is_empty() || self.tombstones.iter().any(is_later_deletion) {
            return Ok(None);
        }
        let Some(first_change) = self.first_change_to_undo(revision, limit, access)? else {
            return Ok(None);
        };

        let mut count = self.count_keys(range, access)?.live as i64;
        let work_end = access.meter().work().saturating_add(COUNT_WORK_MAX);
        let mut entries = self.history.lifecycle_entries(first_change, access);
        let mut change_count = 0;
        while let Some(entry) = entries.try_next()? {
            change_count += 1;
            let is_slow = change_count > COUNT_CHANGES_MAX || access.meter().work() > work_end;
            if is_slow && !limit.phase.has_limit() {
                return Ok(None);
            }

            let change = Change::parse(entry);
            if !change.is_tombstone && in_range(change.key, from, end) {
                count += i64::from(change.is_deletion);
                count -= i64::from(!change.is_deletion && change.previous().is_none());
            }
        }
        Ok(Some(count.max(0) as u64))
    }

    /// The first change after `revision`, unless a count should not read these changes. With a
    /// phase, all members must decide alike, so only logical sizes count.
    fn first_change_to_undo<A: Access>(
        &self,
        revision: u64,
        limit: &mut ScanLimit,
        access: A,
    ) -> Result<Option<u64>, A::Error> {
        let next_revision = revision.saturating_add(1);
        if !limit.phase.has_limit() {
            let is_resident = self.has_resident_changes(next_revision);
            return is_resident.then(|| self.first_change_at(next_revision, access)).transpose();
        }

        let first_change = self.first_change_at(next_revision, access)?;
        let change_count = (self.history.end() - first_change) as usize;
        if change_count > COUNT_CHANGES_MAX {
            return Ok(None);
        }
        let bytes = self.history.bytes_from(first_change);
        if bytes > COUNT_BYTES_MAX {
            return Ok(None);
        }

        limit.phase.add(change_count, bytes as usize);
        Ok(Some(first_change))
    }
}
