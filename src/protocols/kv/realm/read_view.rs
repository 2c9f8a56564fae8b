//! A copy-on-write view of the keys at one moment, for long reads. Any thread can read a view while
//! writes continue. Creating a view is cheap, but later writes must copy the pages that they
//! change.

use std::fmt;
use std::ops::Bound;
use std::sync::Arc;

use quorate_api::Meter;
use quorate_base::work::RECORDS_PER_TURN;
use quorate_frames::reply::Status;
use quorate_tables::PagedTable;
use quorate_tables::access::{Access, Cursor, Fallible, ReadError};
use quorate_tables::table::ScanRange;

use super::Kv;
use super::attachments::first_position;
use super::auth::Auth;
use super::lease::LeaseRecord;
use super::ops::{RangeParams, Record, flag};
use super::scan_limit::ScanLimit;
use super::store::{DELETED_KEYS, KEYS, LEASES, ResumeKey, Store};
use super::version::Version;

/// A call that scans does about one slice of work, whatever the limits of its meter are.
pub struct ReadView {
    pub(super) store: Store,
    auth: Arc<Auth>,
    downgrade: u64,
}

impl fmt::Debug for ReadView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a read view at revision {}", self.store.revision)
    }
}

impl Kv {
    pub fn read_view(&self) -> Arc<ReadView> {
        let auth = Arc::clone(&self.auth);
        Arc::new(ReadView { store: self.store.view(), auth, downgrade: self.maintenance.downgrade })
    }
}

/// Settings and revisions.
impl ReadView {
    /// The memory of the view itself, without the pages that it keeps alive.
    pub fn memory_bytes(&self) -> usize {
        size_of::<ReadView>() + self.store.history.view_bytes()
    }

    pub fn revision(&self) -> u64 {
        self.store.revision
    }

    pub fn compacted(&self) -> u64 {
        self.store.compact_revision
    }

    /// Checks that a revision is readable, and resolves 0 to the current revision.
    pub fn resolve_revision(&self, revision: u64) -> Result<u64, Status> {
        self.store.resolve_revision(revision)
    }

    /// The users and roles.
    pub fn auth(&self) -> &Auth {
        &self.auth
    }

    /// The target etcd minor version, if a downgrade is in progress.
    pub fn downgrade(&self) -> Option<u64> {
        (self.downgrade != 0).then_some(self.downgrade)
    }
}

/// Leases.
impl ReadView {
    /// The id and TTL in seconds of every lease, ordered by id.
    pub fn leases(&self, meter: &Meter) -> Result<Vec<(u64, u64)>, ReadError> {
        meter.reserve(self.lease_count() as usize * size_of::<(u64, u64)>())?;
        self.lease_cursor(meter)?.into_vec()
    }

    /// Like `leases`, without a copy.
    pub fn lease_cursor(
        &self,
        meter: &Meter,
    ) -> Result<impl Cursor<Item = (u64, u64), Error = ReadError>, ReadError> {
        let records = self.store.tables[LEASES].ascend(Bound::Unbounded, Fallible::retry(meter))?;
        Ok(records.filter_map_items(|(key, record)| {
            let lease = u64::from_be_bytes(key.to_vec().try_into().ok()?);
            Some((lease, LeaseRecord::decode(record)?.ttl_s))
        }))
    }

    pub fn lease_count(&self) -> u64 {
        self.store.tables[LEASES].len()
    }

    pub fn has_lease(&self, lease: u64, meter: &Meter) -> bool {
        self.store.tables[LEASES].contains(&lease.to_be_bytes(), meter)
    }

    /// The TTL that a lease was granted, in seconds.
    pub fn ttl_s(&self, lease: u64, meter: &Meter) -> Option<u64> {
        let record = self.store.tables[LEASES].get(&lease.to_be_bytes(), meter)?;
        Some(LeaseRecord::decode(record)?.ttl_s)
    }

    /// The lowest lease id above `after` to which a key is attached. During a move, the lease
    /// itself may not exist in this copy.
    pub fn next_attached_lease(&self, after: u64, meter: &Meter) -> Option<u64> {
        let mut attachments = self.store.attachments(first_position(after.checked_add(1)?), meter);
        attachments.find(|(_, key)| !self.store.is_covered(key, meter)).map(|(lease, _)| lease)
    }

    /// The keys attached to a lease. The iterator ends early once `should_continue` returns false.
    pub(crate) fn lease_keys<'a>(
        &'a self,
        lease: u64,
        meter: &'a Meter,
        should_continue: impl Fn() -> bool,
    ) -> impl Iterator<Item = Vec<u8>> {
        let keys = self.store.lease_keys(lease, &[], meter).take_while(move |_| should_continue());
        keys.filter(move |key| !self.store.is_covered(key, meter))
    }
}

/// Keys.
impl ReadView {
    /// The number of records that one step visits, at most `max`. The number is lower if keys must
    /// be read from the disk.
    pub fn visit_budget(&self, max: usize) -> usize {
        self.store.tables[KEYS].visit_limit(max)
    }

    /// Whether a key exists. Blocks while its leaf is being repaired.
    pub fn has_key(&self, key: &[u8], meter: &Meter) -> Result<bool, ReadError> {
        let access = Fallible::wait(meter);
        self.store.run_step(|store| Ok(store.get_at(key, store.revision, access)?.is_some()))
    }

    /// Calls `visitor` for the readable versions of a key, newest first, until it returns false.
    /// `visitor` receives the change number, the revision and the record (`None` for a deletion).
    /// If `before_change` is given, the first version is the one that the change with that number
    /// replaced.
    pub fn for_each_version(
        &self,
        key: &[u8],
        mut before_change: Option<u64>,
        meter: &Meter,
        mut visitor: impl FnMut(u64, u64, Option<Record<'_>>) -> bool,
    ) -> Result<(), ReadError> {
        let Store { revision, compact_revision, .. } = self.store;
        let mut visit = |change, version: Version<'_>| {
            if version.mod_revision() > revision {
                return true; // Skip the version of an unfinished command.
            }
            let should_continue = visitor(
                change,
                version.mod_revision(),
                version.is_live().then(|| version.record(key)),
            );
            should_continue && version.mod_revision() > compact_revision
        };

        let access = Fallible::retry(meter);
        let mut has_paused = true;
        while std::mem::take(&mut has_paused) {
            self.store.run_step(|store| {
                store.for_each_version(key, before_change, access, |change, version| {
                    let should_continue = visit(change, version);
                    before_change = Some(change);
                    has_paused = should_continue && store.should_pause();
                    should_continue && !has_paused
                })
            })?;
        }
        Ok(())
    }

    /// Counts the keys of a range at the revision in `params`, usually without a scan. A scan
    /// visits at most `max_records` records. If the count is incomplete, also returns the key at
    /// which to continue, as `scan` does.
    pub fn count(
        &self,
        range: (&[u8], &[u8]),
        params: &RangeParams,
        max_records: usize,
        meter: &Meter,
    ) -> Result<(u64, ResumeKey), ReadError> {
        let reverse = params.flags & flag::DESCEND != 0;
        let access = Fallible::retry(meter);

        self.store.run_step(|store| {
            let cache_ends = |table: &PagedTable| {
                table.cache_key(range.0, meter) && table.cache_key(range.1, meter)
            };
            if !cache_ends(&store.tables[KEYS]) || !cache_ends(&store.tables[DELETED_KEYS]) {
                return Ok((0, retry_later(range, reverse)));
            }

            let mut limit = ScanLimit::new(max_records, meter);
            if let Some(count) = store.count_by_rank(range, params.revision, &mut limit, access)? {
                return Ok((count, None));
            }
            limit.renew(meter);
            store.count_by_scan(range, reverse, params.revision, &mut limit, access)
        })
    }

    /// Scans a range at the revision and in the direction that `params` gives, until `visitor`
    /// returns false. `visitor` receives each record, and whether the record passes the filters in
    /// `params`. If the step ends first, returns the start of the remaining range, or its end in a
    /// descending scan. While a leaf is being repaired, the step does not advance.
    pub fn scan(
        &self,
        range: (&[u8], &[u8]),
        params: &RangeParams,
        meter: &Meter,
        mut visitor: impl FnMut(&Record<'_>, bool) -> bool,
    ) -> Result<ResumeKey, ReadError> {
        let visit = |key: &[u8], version: Version<'_>| {
            let is_match =
                params.matches_filters(version.mod_revision(), version.create_revision());
            visitor(&version.record(key), is_match)
        };
        let reverse = params.flags & flag::DESCEND != 0;
        let access = Fallible::retry(meter);

        self.store.run_step(|store| {
            let Some(max_records) = store.cache_scan(range, reverse, params.revision, access)?
            else {
                return Ok(retry_later(range, reverse));
            };

            let mut limit = ScanLimit::new(max_records, meter);
            store.scan_directed(range, reverse, params.revision, &mut limit, access, visit)
        })
    }
}

impl Store {
    /// Runs one step of a long read. The leaves that the step reads from the disk are freed when it
    /// ends.
    pub(super) fn run_step<R>(&self, read: impl FnOnce(&Store) -> R) -> R {
        if self.is_paged() { read(&self.view()) } else { read(self) }
    }

    /// Reads the evicted leaves of a scan's next step, and returns the number of records that the
    /// step may visit. Returns `None` while one of the leaves is being repaired.
    fn cache_scan(
        &self,
        (key, end): (&[u8], &[u8]),
        reverse: bool,
        revision: u64,
        access: Fallible<'_>,
    ) -> Result<Option<usize>, ReadError> {
        let keys = &self.tables[KEYS];
        let max_records = keys.visit_limit(RECORDS_PER_TURN);
        if keys.evicted_count() == 0 || end.is_empty() {
            return Ok(Some(max_records));
        }

        // The scan skips covered records, so their leaves are not needed.
        let range = ScanRange { from: key, end: Some(end).filter(|end| *end != [0]), reverse };
        if self.can_skip_covered(revision, access)?
            && let (fragment, Some(tombstone)) = self.tombstones.split(range)[0]
        {
            let mut indexed_keys = self.indexed_keys(tombstone, fragment, access)?;
            let first_keys = [indexed_keys.try_next()?, indexed_keys.try_next()?];
            let is_cached =
                first_keys.iter().flatten().all(|key| keys.cache_key(key, access.meter()));
            return Ok(is_cached.then_some(max_records));
        }

        let max_records =
            keys.record_limit(range, max_records).unwrap_or(usize::MAX).min(max_records);
        Ok(keys.cache_range(range, max_records, access.meter()).then_some(max_records))
    }
}

/// Ends a step that needs a leaf which is being repaired. Returns the key at which the next step
/// begins.
fn retry_later((key, end): (&[u8], &[u8]), reverse: bool) -> ResumeKey {
    Some(if reverse { end } else { key }.to_vec())
}
