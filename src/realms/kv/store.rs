//! The multi-version (MVCC) store on which all operations of the realm are built.
//!
//! The `KEYS` table holds the newest version of each key. A write overwrites that version and moves it into the history. History
//! entry n holds the key and revision of the n-th change, and the version that this change superseded. Each record in the table
//! holds the number of the change that wrote it.

use std::ops::Bound;

use quorate_state::history::{ChangeKind, Entry};
use quorate_state::table;
use quorate_state::{History, Key, Table, TableKey};

use super::limits::count_records;
use super::ops::{KEY_MAX, RECORD_HEADER_BYTES, Record, in_range};
use crate::reply::Status;

/// The index of the table of keys in `Store::tables`. The indexes of the other tables follow.
pub const KEYS: usize = 0;
pub const LEASES: usize = 1;
pub const LEASE_KEYS: usize = 2;
pub const META: usize = 3;
pub const TABLE_COUNT: usize = 4;

/// The size of the change number that precedes the version in a record of `KEYS`.
const CHANGE_NUMBER_BYTES: usize = 8;
/// The size of a version's header: `mod_revision u64 | create_revision u64 | version u64 | lease u64`. A record in a reply starts
/// with the same fields.
const VERSION_HEADER_BYTES: usize = 32;
/// This flag in a header's `version` field means that a u32 sub-revision follows the header. A sub-revision of 0 is not stored.
const HAS_SUB_REVISION: u64 = 1 << 63;
const SUB_REVISION_BYTES: usize = 4;
/// The size of a history entry's header: revision u64 | key length u16. The length may include `DELETION_FLAG`.
const ENTRY_HEADER_BYTES: usize = 10;
/// Set in the key length of a history entry if the change was a deletion.
const DELETION_FLAG: u16 = 1 << 15;

const _: () = assert!(8 + KEY_MAX <= table::KEY_MAX && KEY_MAX < DELETION_FLAG as usize);

/// Converts a validated key, optionally prefixed with a lease id, to a `TableKey`.
pub(super) fn table_key(key: &[u8]) -> TableKey<'_> {
    TableKey::new(key).expect("a command's keys are checked before it runs")
}

/// If more keys than this were created or deleted since a revision, a count at that revision falls back to a scan.
const COUNT_CHANGES_MAX: usize = 4_096;
/// When keys are counted, examining this many creations and deletions in the history costs as much as one record visit.
const COUNT_CHANGES_PER_VISIT: usize = 8;

/// A read at this revision sees the newest version, even one that an unfinished command has written.
pub const LATEST: u64 = u64::MAX;

#[derive(Default)]
pub struct Store {
    /// - `KEYS` maps a key to its change number (u64) and its `Version`. Version number 0 marks a deletion that is not yet
    ///   compacted.
    /// - `LEASES` maps a lease (u64 BE) to its `LeaseRecord`.
    /// - `LEASE_KEYS` has keys that consist of a lease (u64 BE) and a key, with empty values.
    /// - `META` holds the realm's counters, settings, users and roles.
    pub tables: [Table; TABLE_COUNT],
    /// One entry for each `Change`, linked to the previous change of the same key.
    pub history: History,
    /// The set of keys whose record is a deletion. This derived index allows counting a range without a scan.
    pub deleted_keys: Table,
    /// The revision of the last completed operation.
    pub revision: u64,
    /// The oldest readable revision.
    pub compact_revision: u64,
    /// The changes with numbers below this one have been freed. `history` may release their memory later.
    pub first_unfreed_change: u64,
    /// The number of keys that exist. `live_bytes` is the size of their records.
    pub live_keys: u64,
    pub live_bytes: u64,
    /// The total size of the history entries that have not been freed.
    pub change_bytes: u64,
    record_buf: Vec<u8>,
    /// The number of bytes that recent writes have copied. `Kv::take_copy_cost` converts it to record visits and resets it.
    pub copied_bytes: usize,
    pub activity: super::activity::Activity,
}

/// One stored version of a key, in a record of `KEYS` or in a history entry.
#[derive(Clone, Copy)]
pub struct Version<'a>(&'a [u8]);

/// A reference to the version that a write replaced.
#[derive(Clone, Copy)]
pub struct PreviousRef {
    pub lease: u64,
    /// The write's change number. The history entry with this number holds the replaced version.
    change: u64,
}

/// A parsed history entry.
#[derive(Clone, Copy)]
pub struct Change<'a> {
    pub revision: u64,
    pub key: &'a [u8],
    pub is_deletion: bool,
    /// The superseded version, which may be a deletion. Empty if the key had no earlier version.
    previous: &'a [u8],
}

impl<'a> Change<'a> {
    pub fn parse(entry: Entry<'a>) -> Change<'a> {
        let (header, rest) = entry.body.split_at(ENTRY_HEADER_BYTES);
        let key_len_field = u16::from_le_bytes([header[8], header[9]]);
        let (key, previous) = rest.split_at(usize::from(key_len_field & !DELETION_FLAG));
        Change { revision: entry_revision(entry.body), key, is_deletion: key_len_field & DELETION_FLAG != 0, previous }
    }

    /// The previous version, if the key existed.
    pub fn previous(&self) -> Option<Version<'a>> {
        (!self.previous.is_empty()).then_some(Version(self.previous)).filter(Version::is_live)
    }
}

impl<'a> Version<'a> {
    #[inline]
    fn read_u64(&self, offset: usize) -> u64 {
        self.0[offset..offset + 8].try_into().map_or(0, u64::from_le_bytes)
    }

    pub fn mod_revision(&self) -> u64 {
        self.read_u64(0)
    }

    pub fn create_revision(&self) -> u64 {
        self.read_u64(8)
    }

    pub fn version(&self) -> u64 {
        self.read_u64(16) & !HAS_SUB_REVISION
    }

    fn has_sub_revision(&self) -> bool {
        self.read_u64(16) & HAS_SUB_REVISION != 0
    }

    /// The sub-revision: the position of this change within its revision.
    pub fn sub_revision(&self) -> u32 {
        let bytes = self.0[VERSION_HEADER_BYTES..].first_chunk().filter(|_| self.has_sub_revision());
        bytes.map_or(0, |bytes| u32::from_le_bytes(*bytes))
    }

    pub fn lease(&self) -> u64 {
        self.read_u64(24)
    }

    pub fn value(&self) -> &'a [u8] {
        let sub_revision_bytes = if self.has_sub_revision() { SUB_REVISION_BYTES } else { 0 };
        &self.0[VERSION_HEADER_BYTES + sub_revision_bytes..]
    }

    pub fn is_live(&self) -> bool {
        self.version() != 0
    }

    pub fn record(&self, key: &'a [u8]) -> Record<'a> {
        let (mod_revision, create_revision, version) = (self.mod_revision(), self.create_revision(), self.version());
        Record { key, value: self.value(), mod_revision, create_revision, version, lease: self.lease(), flags: 0 }
    }

    /// Appends this version in the record format of replies, padded to a multiple of 8 bytes.
    #[inline]
    pub fn write_record(&self, key: &[u8], with_value: bool, flags: u16, out: &mut Vec<u8>) {
        let value = if with_value { self.value() } else { &[] };
        let mut header = [0; RECORD_HEADER_BYTES];
        header[..VERSION_HEADER_BYTES].copy_from_slice(&self.0[..VERSION_HEADER_BYTES]);
        header[23] &= 0x7f; // Clear `HAS_SUB_REVISION`.
        header[32..34].copy_from_slice(&(key.len() as u16).to_le_bytes());
        header[34..36].copy_from_slice(&flags.to_le_bytes());
        header[36..40].copy_from_slice(&(value.len() as u32).to_le_bytes());
        out.extend_from_slice(&header);
        out.extend_from_slice(key);
        out.extend_from_slice(value);
        let body_len = key.len() + value.len();
        out.extend_from_slice(&[0; 7][..body_len.next_multiple_of(8) - body_len]);
    }
}

/// Appends the record of a deletion event.
pub fn write_deletion(key: &[u8], revision: u64, out: &mut Vec<u8>) {
    Version(&version_header(revision, 0, 0, 0)).write_record(key, true, 0, out);
}

/// The revision and sub-revision of a change.
pub type Revision = (u64, u32);

/// The key at which to resume a scan that has used up its visit budget.
pub type ResumeKey = Option<Vec<u8>>;

/// The revision at which a scan reads.
struct ReadPoint {
    revision: u64,
    /// The first change after that revision, computed on first use.
    first_later_change: Option<u64>,
}

fn version_header(mod_revision: u64, create_revision: u64, version: u64, lease: u64) -> [u8; VERSION_HEADER_BYTES] {
    let words = [mod_revision, create_revision, version, lease].map(u64::to_le_bytes);
    let mut header = [0; VERSION_HEADER_BYTES];
    header.copy_from_slice(words.as_flattened());
    header
}

fn entry_revision(body: &[u8]) -> u64 {
    body.first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes))
}

/// Splits a record of `KEYS` into its change number and its version.
#[inline]
pub(super) fn split_record(record: &[u8]) -> (u64, Version<'_>) {
    let (change, version) = record.split_at(CHANGE_NUMBER_BYTES);
    (change.try_into().map_or(0, u64::from_le_bytes), Version(version))
}

/// Appends a change to the history and returns the entry's size in bytes.
fn append_change(history: &mut History, revision: u64, key: &[u8], is_deletion: bool, previous: Option<&[u8]>) -> u64 {
    let mut header = [0; ENTRY_HEADER_BYTES];
    header[..8].copy_from_slice(&revision.to_le_bytes());
    let key_len_field = key.len() as u16 | if is_deletion { DELETION_FLAG } else { 0 };
    header[8..].copy_from_slice(&key_len_field.to_le_bytes());
    let previous = previous.map(split_record);
    let (predecessor, bytes) = previous.map_or((None, &[][..]), |(change, version)| (Some(change), version.0));
    let kind = match previous {
        _ if is_deletion => ChangeKind::Deleted,
        Some((_, version)) if version.is_live() => ChangeKind::Updated,
        _ => ChangeKind::Created,
    };
    history.push(predecessor, kind, &[&header, key, bytes]) as u64
}

impl Store {
    pub fn new() -> Store {
        Store { revision: 1, ..Store::default() }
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
            deleted_keys: self.deleted_keys.view(),
            record_buf: Vec::new(),
            copied_bytes: 0,
            ..*self
        }
    }

    /// The bytes that compaction could free: tombstones and history entries.
    pub fn history_bytes(&self) -> u64 {
        self.tables[KEYS].size_bytes() - self.live_bytes + self.change_bytes
    }

    /// The size of all versions of all keys, and of the leases.
    pub fn size_bytes(&self) -> u64 {
        let tables = [KEYS, LEASES, LEASE_KEYS].map(|table| self.tables[table].size_bytes());
        tables.iter().sum::<u64>() + self.change_bytes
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
    pub fn get_at(&self, key: &[u8], revision: u64) -> Option<Version<'_>> {
        let record = self.tables[KEYS].get(key)?;
        self.version_at(record, &mut ReadPoint { revision, first_later_change: None }, &mut 0)
    }

    /// Like `get_at`, but starts from a record of the `KEYS` table. Adds the number of skipped versions to `steps`.
    #[inline]
    fn version_at<'a>(&'a self, record: &'a [u8], point: &mut ReadPoint, steps: &mut usize) -> Option<Version<'a>> {
        let (change, version) = split_record(record);
        if version.mod_revision() <= point.revision {
            return Some(version).filter(Version::is_live);
        }
        // The key's first change after the read revision holds the version that was current at that revision.
        let limit = *point
            .first_later_change
            .get_or_insert_with(|| self.history.partition_point(|body| entry_revision(body) <= point.revision));
        let superseding_change = self.history.walk_back(change, limit, steps);
        self.change(superseding_change)?.previous()
    }

    /// Writes a new version of a key, and returns a reference to the previous version if the key existed. The caller must update
    /// the `LEASE_KEYS` table. Imports pass `metadata` to set the create revision and the version number.
    pub fn put(
        &mut self,
        (revision, sub_revision): Revision,
        key: &[u8],
        value: &[u8],
        lease: u64,
        metadata: Option<(u64, u64)>,
    ) -> Option<PreviousRef> {
        let change = self.history.end();
        let history = &mut self.history;
        let (mut previous, mut old_size_bytes, mut entry_bytes, mut was_deleted) = (None, 0, 0, false);
        self.tables[KEYS].put_with(table_key(key), &mut self.record_buf, |old, record| {
            let old_version = old.map(|old| split_record(old).1).filter(Version::is_live);
            let next_metadata = old_version
                .map_or((revision, 1), |old_version| (old_version.create_revision(), old_version.version() + 1));
            let (create_revision, version) = metadata.unwrap_or(next_metadata);
            let sub_revision_flag = if sub_revision > 0 { HAS_SUB_REVISION } else { 0 };
            was_deleted = old.is_some() && old_version.is_none();
            previous = old_version.map(|old_version| PreviousRef { lease: old_version.lease(), change });
            old_size_bytes = old_version.map_or(0, |old_version| key.len() + CHANGE_NUMBER_BYTES + old_version.0.len());
            record.clear();
            record.extend_from_slice(&change.to_le_bytes());
            record.extend_from_slice(&version_header(revision, create_revision, version | sub_revision_flag, lease));
            if sub_revision > 0 {
                record.extend_from_slice(&sub_revision.to_le_bytes());
            }
            record.extend_from_slice(value);
            // Write the history entry after the record. The record is read again soon, and its stores would otherwise queue
            // behind the cache misses of the history.
            entry_bytes = append_change(history, revision, key, false, old);
        });
        if was_deleted {
            self.deleted_keys.remove(key);
        }
        self.change_bytes += entry_bytes;
        self.copied_bytes += entry_bytes as usize + self.record_buf.len();
        self.live_keys += u64::from(previous.is_none());
        self.activity.puts += 1;
        self.activity.put_bytes += (key.len() + value.len()) as u64;
        self.live_bytes = self.live_bytes + (key.len() + self.record_buf.len()) as u64 - old_size_bytes as u64;
        previous
    }

    /// Marks a key as deleted and returns the previous version. Does nothing if the key does not exist.
    pub fn delete(&mut self, revision: u64, key: &[u8]) -> Option<PreviousRef> {
        let record = self.tables[KEYS].get(key)?;
        let version = Some(split_record(record).1).filter(Version::is_live)?;
        let previous = PreviousRef { lease: version.lease(), change: self.history.end() };
        self.live_keys -= 1;
        self.activity.deletions += 1;
        self.live_bytes -= (key.len() + record.len()) as u64;
        let entry_bytes = append_change(&mut self.history, revision, key, true, Some(record));
        self.change_bytes += entry_bytes;
        self.copied_bytes += entry_bytes as usize;
        self.record_buf.clear();
        self.record_buf.extend_from_slice(&previous.change.to_le_bytes());
        self.record_buf.extend_from_slice(&version_header(revision, 0, 0, 0));
        self.tables[KEYS].put(table_key(key), &self.record_buf);
        self.deleted_keys.put(table_key(key), &[]);
        Some(previous)
    }

    /// The version that `put` wrote last.
    pub fn last_written(&self) -> Version<'_> {
        Version(&self.record_buf[CHANGE_NUMBER_BYTES..])
    }

    /// The version that a write replaced, unless it has been freed.
    pub fn previous_version(&self, previous: PreviousRef) -> Option<Version<'_>> {
        self.change(previous.change)?.previous()
    }

    /// Calls `visitor` with the change numbers and versions of a key, including deletions, newest first, until it returns false.
    /// If `before_change` is given, the first version is the one that the change with that number replaced.
    pub fn for_each_version(
        &self,
        key: &[u8],
        before_change: Option<u64>,
        mut visitor: impl FnMut(u64, Version<'_>) -> bool,
    ) {
        let find_predecessor = |change: u64| {
            let entry = self.history.entry(change)?;
            let change = Change::parse(entry);
            Some((entry.previous.filter(|_| change.key == key)?, Version(change.previous)))
        };
        let mut next_version = match before_change {
            Some(change) => find_predecessor(change),
            None => self.tables[KEYS].get(key).map(split_record),
        };
        while let Some((change, version)) = next_version
            && visitor(change, version)
        {
            next_version = find_predecessor(change);
        }
    }

    /// The number of the first change at or after `revision`.
    pub fn first_change_at(&self, revision: u64) -> u64 {
        self.history.partition_point(|body| entry_revision(body) < revision)
    }

    /// The change with this number, unless it has been freed.
    pub fn change(&self, number: u64) -> Option<Change<'_>> {
        self.history.entry(number).map(Change::parse)
    }

    /// The changes whose numbers are `from` or higher, in order, each with its number.
    pub fn changes(&self, from: u64) -> impl Iterator<Item = (u64, Change<'_>)> {
        self.history.iter_from(from).map(|entry| (entry.number, Change::parse(entry)))
    }

    /// Whether all changes from `revision` on are in memory.
    pub fn has_resident_changes(&self, revision: u64) -> bool {
        self.history.last_evicted_prefix().is_none_or(|body| entry_revision(body) < revision)
    }

    /// The version that a change wrote, which may be a deletion.
    pub fn version_written_by(&self, number: u64, change: &Change<'_>) -> Option<Version<'_>> {
        match self.history.successor(number) {
            Some(next) => self.change(next).map(|next| Version(next.previous)),
            None => self.tables[KEYS].get(change.key).map(|record| split_record(record).1),
        }
    }

    /// Scans a range at a revision in key order, until `visitor` returns false. Each visited version decrements `visits`. If
    /// `visits` reaches 0 or `should_yield` stops the scan earlier, returns the key at which to continue.
    pub fn scan(
        &self,
        range: (&[u8], &[u8]),
        revision: u64,
        visits: &mut usize,
        mut visitor: impl FnMut(&[u8], Version<'_>) -> bool,
    ) -> ResumeKey {
        let (from, end) = range;
        if end.is_empty() {
            *visits = visits.saturating_sub(1);
            if let Some(version) = self.get_at(from, revision) {
                visitor(from, version);
            }
            return None;
        }
        let records = self.tables[KEYS].ascend(Bound::Included(from)).within((end != [0]).then_some(end));
        self.scan_records(
            records.take_while(|(key, _)| end == [0] || key.compare(end).is_lt()),
            revision,
            visits,
            visitor,
        )
    }

    /// Like `scan`, but in descending order if `reverse` is set. In that case the returned key is the end of the remaining range.
    pub fn scan_directed(
        &self,
        (from, end): (&[u8], &[u8]),
        reverse: bool,
        revision: u64,
        visits: &mut usize,
        visitor: impl FnMut(&[u8], Version<'_>) -> bool,
    ) -> ResumeKey {
        if !reverse || end.is_empty() {
            return self.scan((from, end), revision, visits, visitor);
        }
        let records = self.tables[KEYS].descend(if end == [0] { Bound::Unbounded } else { Bound::Excluded(end) });
        let records = records.within(Some(from)).take_while(|(key, _)| key.compare(from).is_ge());
        let mut key = self.scan_records(records, revision, visits, visitor)?;
        key.push(0); // The end is exclusive, and this key is still unvisited.
        Some(key)
    }

    /// Visits the version of each record at `revision`. Returns the first unvisited key if the scan must yield.
    fn scan_records<'a>(
        &'a self,
        records: impl Iterator<Item = (Key<'a>, &'a [u8])>,
        revision: u64,
        visits: &mut usize,
        mut visitor: impl FnMut(&[u8], Version<'_>) -> bool,
    ) -> ResumeKey {
        let (mut key, initial_budget) = (Vec::new(), *visits);
        let mut point = ReadPoint { revision, first_later_change: None };
        for (stored_key, record) in records {
            stored_key.copy_to(&mut key);
            if self.should_yield(*visits, initial_budget) {
                return Some(key);
            }
            let mut steps = 1;
            let version = self.version_at(record, &mut point, &mut steps);
            *visits = visits.saturating_sub(steps);
            if version.is_some_and(|version| !visitor(&key, version)) {
                return None;
            }
        }
        None
    }

    /// Counts the keys of a range at a revision. If the count is incomplete, also returns the key at which to continue.
    pub fn count(&self, range: (&[u8], &[u8]), reverse: bool, revision: u64, visits: &mut usize) -> (u64, ResumeKey) {
        if let Some(count) = self.count_by_rank(range, revision, visits) {
            return (count, None);
        }
        let mut count = 0;
        let next_key = self.scan_directed(range, reverse, revision, visits, |_, _| {
            count += 1;
            true
        });
        (count, next_key)
    }

    /// Counts without a scan: the current keys, minus those created after `revision`, plus those deleted after it. Returns `None`
    /// if the caller must scan instead.
    fn count_by_rank(&self, (from, end): (&[u8], &[u8]), revision: u64, visits: &mut usize) -> Option<u64> {
        if end.is_empty() || !self.has_resident_changes(revision.saturating_add(1)) {
            return None;
        }
        let current_count = count_records(&self.tables[KEYS], (from, end))
            .saturating_sub(count_records(&self.deleted_keys, (from, end)));
        let (mut created_count, mut deleted_count, mut steps) = (0, 0, 0);
        for entry in self.history.lifecycle_entries(self.first_change_at(revision.saturating_add(1))) {
            let change = Change::parse(entry);
            steps += 1;
            if steps > COUNT_CHANGES_MAX {
                return None;
            }
            if !in_range(change.key, from, end) {
                continue;
            }
            deleted_count += u64::from(change.is_deletion);
            created_count += u64::from(!change.is_deletion && change.previous().is_none());
        }
        *visits = visits.saturating_sub(1 + steps / COUNT_CHANGES_PER_VISIT);
        Some((current_count + deleted_count).saturating_sub(created_count)) // An unreadable page appears empty.
    }

    /// Rebuilds `deleted_keys` after the tables and the history have been loaded.
    pub fn rebuild_deleted_keys(&mut self) {
        if let Some(summaries) = self.tables[KEYS].take_summaries() {
            self.deleted_keys = summaries;
            return;
        }
        let expected_count = self.tables[KEYS].len() - self.live_keys;
        let mut deleted_keys = Table::new();
        for (number, change) in self.changes(self.first_unfreed_change) {
            if deleted_keys.len() == expected_count {
                break;
            }
            let is_latest = |record: &[u8]| split_record(record).0 == number;
            if change.is_deletion && self.tables[KEYS].get(change.key).is_some_and(is_latest) {
                deleted_keys.put(table_key(change.key), &[]);
            }
        }
        self.deleted_keys = deleted_keys;
    }

    /// Frees the oldest changes below `below_revision`, and returns true once all of them are freed. One call frees at most
    /// `deletions` deletions. Other changes need no key lookup, so `weight` of them count as one deletion.
    ///
    /// A block of the history that is known to hold no deletions is freed without being read. Its changes must still count, or
    /// replicas would diverge, because a replica that has loaded the history from a snapshot has to read that block.
    pub fn free_history(&mut self, deletions: usize, weight: u64, below_revision: u64) -> bool {
        let (mut remaining, mut is_done) = (deletions as u64 * weight, false);
        while remaining > 0 && !is_done {
            if let Some((count, bytes)) = self
                .history
                .skip_entries(self.first_unfreed_change, remaining, |body| entry_revision(body) < below_revision)
            {
                remaining -= count;
                self.first_unfreed_change += count;
                self.change_bytes -= bytes;
                continue;
            }
            self.history.trim_read_cache();
            let Some(entry) = self.history.entry(self.first_unfreed_change) else { break };
            let change = Change::parse(entry);
            is_done = change.revision >= below_revision;
            if !is_done {
                let is_latest = |record: &[u8]| split_record(record).0 == entry.number;
                let is_deleted = change.is_deletion && self.deleted_keys.contains(change.key);
                if is_deleted && self.tables[KEYS].get(change.key).is_some_and(is_latest) {
                    self.tables[KEYS].remove(change.key);
                    self.deleted_keys.remove(change.key);
                }
                remaining = remaining.saturating_sub(if change.is_deletion { weight } else { 1 });
                self.first_unfreed_change += 1;
                self.change_bytes -= entry.bytes as u64;
            }
        }
        self.history.truncate_front(self.first_unfreed_change);
        is_done || self.first_unfreed_change == self.history.end()
    }
}
