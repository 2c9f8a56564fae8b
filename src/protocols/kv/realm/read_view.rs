//! A copy-on-write view of the keys at one moment, for long reads. Any thread can read a view while
//! writes continue. Creating a view is cheap, but later writes must copy the pages that they
//! change.

use std::fmt;
use std::ops::Bound;
use std::sync::Arc;

use quorate_frames::reply::Status;
use quorate_tables::access::{Fallible, ReadError};
use quorate_tables::table::ScanRange;

use super::Kv;
use super::auth::Auth;
use super::lease::LeaseRecord;
use super::ops::{RangeParams, Record, flag};
use super::store::{KEYS, LEASE_KEYS, LEASES, META, ResumeKey, Store};
use super::version::{Version, entry_revision};

/// The access with which the steps of a long read run.
pub(super) const ACCESS: Fallible = Fallible::RETRY;

pub struct ReadView {
    pub(super) store: Store,
}

impl fmt::Debug for ReadView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a read view at revision {}", self.store.revision)
    }
}

impl Kv {
    pub fn read_view(&self) -> Arc<ReadView> {
        Arc::new(ReadView { store: self.store.view() })
    }
}

impl ReadView {
    /// A view that can serve history queries from `revision` on.
    pub(super) fn for_watches(store: &Store, revision: u64) -> ReadView {
        let mut view = store.view_of_keys();
        view.history = store.history.view_with_links(|body| entry_revision(body) < revision);
        ReadView { store: view }
    }

    pub fn revision(&self) -> u64 {
        self.store.revision
    }

    pub fn compacted(&self) -> u64 {
        self.store.compact_revision
    }

    /// The number of keys that one step of a scan should visit, at most `max`. The number is lower
    /// if keys must be read from the disk.
    pub fn visit_budget(&self, max: usize) -> usize {
        self.store.tables[KEYS].visit_limit(max)
    }

    /// Runs one step of a long read. The leaves that the step reads from the disk are freed when it
    /// ends.
    pub(super) fn with_store<R>(&self, read: impl FnOnce(&Store) -> R) -> R {
        if self.store.is_paged() { read(&self.store.view()) } else { read(&self.store) }
    }

    /// The id and TTL in seconds of every lease, ordered by id.
    pub fn leases(&self) -> impl Iterator<Item = (u64, u64)> {
        self.store.tables[LEASES].ascend(Bound::Unbounded).filter_map(|(key, record)| {
            let lease = u64::from_be_bytes(key.to_vec().try_into().ok()?);
            Some((lease, LeaseRecord::decode(record)?.ttl_s))
        })
    }

    pub fn lease_count(&self) -> u64 {
        self.store.tables[LEASES].len()
    }

    pub fn has_lease(&self, lease: u64) -> bool {
        self.store.tables[LEASES].contains(&lease.to_be_bytes())
    }

    /// The TTL that a lease was granted, in seconds.
    pub fn ttl_s(&self, lease: u64) -> Option<u64> {
        Some(LeaseRecord::decode(self.store.tables[LEASES].get(&lease.to_be_bytes())?)?.ttl_s)
    }

    /// The lowest lease id above `after` to which a key is attached. During a move, the lease
    /// itself may not exist in this copy.
    pub fn next_attached_lease(&self, after: u64) -> Option<u64> {
        let from = after.checked_add(1)?.to_be_bytes();
        self.store.tables[LEASE_KEYS].ascend(Bound::Included(&from[..])).find_map(
            |(attachment, _)| {
                let attachment = attachment.to_vec();
                let (lease, key) = attachment.split_first_chunk()?;
                (!self.store.is_covered(key)).then(|| u64::from_be_bytes(*lease))
            },
        )
    }

    /// The keys attached to a lease.
    pub fn lease_keys(&self, lease: u64) -> impl Iterator<Item = Vec<u8>> {
        let start = lease.to_be_bytes();
        let keys = self.store.tables[LEASE_KEYS]
            .ascend(Bound::Included(&start[..]))
            .map(|(key, _)| key.to_vec());
        let keys = keys
            .take_while(move |key| key.starts_with(&start))
            .map(|key| key[size_of::<u64>()..].to_vec());
        keys.filter(|key| !self.store.is_covered(key))
    }

    /// The current version of a key. Blocks while its leaf is being repaired.
    pub fn record<'a>(&'a self, key: &'a [u8]) -> Result<Option<Record<'a>>, ReadError> {
        let version = self.store.get_at(key, self.store.revision, Fallible::WAIT)?;
        Ok(version.map(|version| version.record(key)))
    }

    /// Calls `visitor` for the readable versions of a key, newest first, until it returns false.
    /// `visitor` receives the change number, the revision and the record (`None` for a deletion).
    /// If `before_change` is given, the first version is the one that the change with that number
    /// replaced.
    pub fn for_each_version(
        &self,
        key: &[u8],
        mut before_change: Option<u64>,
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
        let mut has_paused = true;
        while std::mem::take(&mut has_paused) {
            self.with_store(|store| {
                store.for_each_version(key, before_change, ACCESS, |change, version| {
                    let should_continue = visit(change, version);
                    before_change = Some(change);
                    has_paused = should_continue && store.should_pause();
                    should_continue && !has_paused
                })
            })?;
        }
        Ok(())
    }

    /// Decodes the users and roles. Returns `None` if their records are malformed.
    pub fn auth(&self) -> Option<Auth> {
        Auth::rebuild(&self.store.tables[META])
    }

    /// Checks that a revision is readable, and resolves 0 to the current revision.
    pub fn resolve_revision(&self, revision: u64) -> Result<u64, Status> {
        self.store.resolve_revision(revision)
    }

    /// Counts the keys of a range at the revision in `params`, usually without a scan. If `visits`
    /// runs out, also returns the key at which to continue, as `scan` does.
    pub fn count(
        &self,
        range: (&[u8], &[u8]),
        params: &RangeParams,
        visits: &mut usize,
    ) -> Result<(u64, Option<Vec<u8>>), ReadError> {
        let reverse = params.flags & flag::DESCEND != 0;
        let mut total_count = 0;
        let mut from = None::<Vec<u8>>;
        loop {
            let rest = super::remaining_range(range.0, range.1, reverse, from.as_deref());
            let (count, next_key) = self.with_store(|store| {
                match [rest.0, rest.1].iter().all(|bound| store.tables[KEYS].cache_key(bound)) {
                    true => store.count(rest, reverse, params.revision, visits, ACCESS),
                    false => Ok((0, retry_later(rest, reverse, visits))),
                }
            })?;
            total_count += count;
            from = next_key;
            if from.is_none() || *visits == 0 {
                return Ok((total_count, from));
            }
        }
    }

    /// Scans a range at the revision and in the direction that `params` gives, until `visitor`
    /// returns false. `visitor` receives each record, and whether the record passes the filters in
    /// `params`. If `visits` runs out, returns the start of the remaining range, or its end in a
    /// descending scan.
    pub fn scan(
        &self,
        (key, end): (&[u8], &[u8]),
        params: &RangeParams,
        visits: &mut usize,
        mut visitor: impl FnMut(&Record<'_>, bool) -> bool,
    ) -> Result<ResumeKey, ReadError> {
        let visit = |key: &[u8], version: Version<'_>| {
            let is_match =
                params.matches_filters(version.mod_revision(), version.create_revision());
            visitor(&version.record(key), is_match)
        };
        let reverse = params.flags & flag::DESCEND != 0;

        self.with_store(|store| {
            let initial_visits = *visits;
            if !store.cache_scan((key, end), reverse, params.revision, visits)? {
                return Ok(retry_later((key, end), reverse, visits));
            }

            let reserved_visits = initial_visits - *visits;
            let next_key =
                store.scan_directed((key, end), reverse, params.revision, visits, ACCESS, visit)?;
            *visits += reserved_visits;
            Ok(next_key)
        })
    }
}

impl Store {
    /// Reads the evicted leaves of a scan's next step, and may lower `visits` to match. Returns
    /// false while one of them is being repaired.
    fn cache_scan(
        &self,
        (key, end): (&[u8], &[u8]),
        reverse: bool,
        revision: u64,
        visits: &mut usize,
    ) -> Result<bool, ReadError> {
        let keys = &self.tables[KEYS];
        if keys.evicted_count() == 0 || end.is_empty() {
            return Ok(true);
        }

        // The scan skips covered records, so their leaves are not needed.
        let range = ScanRange { from: key, end: Some(end).filter(|end| *end != [0]), reverse };
        if self.can_skip_covered(revision, ACCESS)?
            && let (fragment, Some(tombstone)) = self.tombstones.split(range)[0]
        {
            let mut first_keys = self.indexed_keys(tombstone, fragment).take(2);
            return Ok(first_keys.all(|key| keys.cache_key(&key)));
        }

        if let Some(max) = keys.record_limit(range, keys.visit_limit(*visits)) {
            *visits = max.min(*visits);
        }
        Ok(keys.cache_range(range, keys.visit_limit(*visits)))
    }
}

/// Ends a step that needs a leaf which is being repaired. Returns the key at which the next step
/// begins.
fn retry_later((key, end): (&[u8], &[u8]), reverse: bool, visits: &mut usize) -> Option<Vec<u8>> {
    *visits = 0;
    Some(if reverse { end } else { key }.to_vec())
}
