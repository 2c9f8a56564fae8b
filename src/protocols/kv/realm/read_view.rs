//! A copy-on-write view of the keys at one moment, for long reads. Any thread can read a view while
//! writes continue. Creating a view is cheap, but later writes must copy the pages that they
//! change.

use std::fmt;
use std::ops::Bound;
use std::sync::{Arc, OnceLock};

use quorate_api::loss::{self, OnDamage, Unreadable};
use quorate_frames::reply::Status;
use quorate_tables::table::ScanRange;

use super::Kv;
use super::auth::Auth;
use super::lease::LeaseRecord;
use super::ops::{RangeParams, Record, flag};
use super::store::{KEYS, LEASE_KEYS, LEASES, META, Store};
use super::version::{Version, entry_revision};

pub struct ReadView {
    pub(super) store: Store,
    error: OnceLock<Unreadable>,
}

impl fmt::Debug for ReadView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a read view at revision {}", self.store.revision)
    }
}

impl Kv {
    pub fn read_view(&self) -> Arc<ReadView> {
        Arc::new(ReadView { store: self.store.view(), error: OnceLock::new() })
    }
}

impl ReadView {
    /// A view that can serve history queries from `revision` on.
    pub(super) fn for_watches(store: &Store, revision: u64) -> ReadView {
        let mut view = store.view_of_keys();
        view.history = store.history.view_with_links(|body| entry_revision(body) < revision);
        ReadView { store: view, error: OnceLock::new() }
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
    pub(super) fn with_store<R>(&self, read: impl FnOnce(&Store) -> R) -> Option<R> {
        if !self.store.is_paged() || self.error().is_some() {
            return self.error().is_none().then(|| read(&self.store));
        }
        loss::catch(OnDamage::Retry, || read(&self.store.view()))
            .map_err(|error| self.error.set(error))
            .ok()
    }

    /// Set once a step has missed records. From then on, no scan, count or walk of this view ends.
    pub fn error(&self) -> Option<&Unreadable> {
        self.error.get()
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

    /// The current version of a key.
    pub fn record<'a>(&'a self, key: &'a [u8]) -> Option<Record<'a>> {
        self.store.get_at(key, self.store.revision).map(|version| version.record(key))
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
    ) {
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
                store.for_each_version(key, before_change, |change, version| {
                    let should_continue = visit(change, version);
                    before_change = Some(change);
                    has_paused = should_continue && store.should_pause();
                    should_continue && !has_paused
                })
            });
        }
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
    ) -> (u64, Option<Vec<u8>>) {
        let reverse = params.flags & flag::DESCEND != 0;
        let mut total_count = 0;
        let mut from = None::<Vec<u8>>;
        loop {
            let rest = super::remaining_range(range.0, range.1, reverse, from.as_deref());
            let step = self.with_store(|store| {
                let is_ready =
                    [rest.0, rest.1].iter().all(|bound| store.tables[KEYS].cache_key(bound));
                is_ready.then(|| store.count(rest, reverse, params.revision, visits))
            });
            let (count, next_key) =
                step.flatten().unwrap_or_else(|| (0, retry_later(rest, reverse, visits)));
            total_count += count;
            from = next_key;
            if from.is_none() || *visits == 0 {
                return (total_count, from);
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
    ) -> Option<Vec<u8>> {
        let visit = |key: &[u8], version: Version<'_>| {
            let is_match =
                params.matches_filters(version.mod_revision(), version.create_revision());
            visitor(&version.record(key), is_match)
        };
        let reverse = params.flags & flag::DESCEND != 0;
        self.with_store(|store| {
            let keys = &store.tables[KEYS];
            let mut reserved_visits = 0;
            if keys.evicted_count() > 0 && !end.is_empty() {
                let range =
                    ScanRange { from: key, end: Some(end).filter(|end| *end != [0]), reverse };
                // The scan skips covered records, so their leaves are not needed.
                let range = match store
                    .can_skip_covered(params.revision)
                    .then(|| store.tombstones.split(range)[0])
                {
                    Some((fragment, Some(tombstone))) => {
                        if !store
                            .indexed_keys(tombstone, fragment)
                            .take(2)
                            .all(|key| keys.cache_key(&key))
                        {
                            return retry_later((key, end), reverse, visits);
                        }
                        return store.scan_directed(
                            (key, end),
                            reverse,
                            params.revision,
                            visits,
                            visit,
                        );
                    }
                    _ => range,
                };
                reserved_visits = keys
                    .record_limit(range, keys.visit_limit(*visits))
                    .map_or(0, |max| visits.saturating_sub(max));
                *visits -= reserved_visits;
                if !keys.cache_range(range, keys.visit_limit(*visits)) {
                    return retry_later((key, end), reverse, visits);
                }
            }
            let next_key = store.scan_directed((key, end), reverse, params.revision, visits, visit);
            *visits += reserved_visits;
            next_key
        })
        .unwrap_or_else(|| retry_later((key, end), reverse, visits))
    }
}

/// Ends a step that needs a leaf which is being repaired. Returns the key at which the next step
/// begins.
fn retry_later((key, end): (&[u8], &[u8]), reverse: bool, visits: &mut usize) -> Option<Vec<u8>> {
    *visits = 0;
    Some(if reverse { end } else { key }.to_vec())
}
