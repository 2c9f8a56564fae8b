//! A copy-on-write view of the keys at one moment, for long reads. Any thread can read a picture while writes continue. Taking
//! one is cheap, but later writes must copy the pages that they change.

use std::fmt;
use std::ops::Bound;
use std::sync::Arc;

use quorate_state::table::Span;

use super::Kv;
use super::auth::Auth;
use super::lease::Term;
use super::ops::{Bounds, Record, flag};
use super::store::{ATTACHED, KEYS, LEASES, META, Store, Version};
use crate::reply::Status;

pub struct Picture {
    pub(super) store: Store,
}

impl fmt::Debug for Picture {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a picture of revision {}", self.store.revision)
    }
}

impl Kv {
    pub fn picture(&self) -> Arc<Picture> {
        Arc::new(Picture { store: self.store.view() })
    }
}

impl Picture {
    pub fn revision(&self) -> u64 {
        self.store.revision
    }

    pub fn compacted(&self) -> u64 {
        self.store.compacted
    }

    /// How many keys one slice of a scan should visit, up to `most`. Each may have to be read from disk.
    pub fn visits(&self, most: usize) -> usize {
        self.store.tables[KEYS].visits(most)
    }

    /// Runs one slice of a long read. The leaves that it reads from the disk are freed when it ends.
    pub(super) fn slice<R>(&self, read: impl FnOnce(&Store) -> R) -> R {
        if self.store.tables[KEYS].away() > 0 { read(&self.store.view()) } else { read(&self.store) }
    }

    /// All leases with their times to live in seconds, in the order of their ids.
    pub fn leases(&self) -> impl Iterator<Item = (u64, u64)> {
        self.store.tables[LEASES].ascend(Bound::Unbounded).filter_map(|(key, term)| {
            let lease = u64::from_be_bytes(key.to_vec().try_into().ok()?);
            Some((lease, Term::decode(term)?.ttl_s))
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
        Some(Term::decode(self.store.tables[LEASES].get(&lease.to_be_bytes())?)?.ttl_s)
    }

    /// The lowest lease above `after` to which a key is attached. During a move, that lease may be missing.
    pub fn next_attached(&self, after: u64) -> Option<u64> {
        let from = after.checked_add(1)?.to_be_bytes();
        let (key, _) = self.store.tables[ATTACHED].ascend(Bound::Included(&from[..])).next()?;
        key.to_vec().first_chunk().map(|lease| u64::from_be_bytes(*lease))
    }

    /// The keys attached to a lease.
    pub fn keys_of(&self, lease: u64) -> impl Iterator<Item = Vec<u8>> {
        let start = lease.to_be_bytes();
        let all =
            self.store.tables[ATTACHED].ascend(Bound::Included(&start[..])).map(|(key, _)| key.to_vec());
        all.take_while(move |key| key.starts_with(&start)).map(|key| key[size_of::<u64>()..].to_vec())
    }

    /// The current version of a key.
    pub fn record<'a>(&'a self, key: &'a [u8]) -> Option<Record<'a>> {
        self.store.at(key, self.store.revision).map(|version| version.record(key))
    }

    /// Calls `each` for the readable versions of a key, newest first, until it returns false. The arguments are the change
    /// number, the revision and the record (`None` for a deletion). With `behind`, starts at the version that this change
    /// superseded.
    pub fn past(
        &self,
        key: &[u8],
        behind: Option<u64>,
        mut each: impl FnMut(u64, u64, Option<Record<'_>>) -> bool,
    ) {
        let Store { revision, compacted, .. } = self.store;
        self.store.versions(key, behind, |change, version| {
            if version.modified() > revision {
                return true; // Skip the version of an unfinished command.
            }
            let goes_on = each(change, version.modified(), version.lives().then(|| version.record(key)));
            goes_on && version.modified() > compacted
        });
    }

    /// Users and roles.
    pub fn auth(&self) -> Option<Auth> {
        Auth::rebuild(&self.store.tables[META])
    }

    /// Checks that a revision is readable, and resolves 0 to the current one.
    pub fn readable(&self, revision: u64) -> Result<u64, Status> {
        match revision {
            0 => Ok(self.store.revision),
            r if r > self.store.revision => Err(Status::FutureRevision),
            r if r < self.store.compacted => Err(Status::Compacted),
            r => Ok(r),
        }
    }

    /// Counts the keys of a range at a revision, usually without a scan. Also returns a continuation key like `scan`.
    pub fn count(
        &self,
        range: (&[u8], &[u8]),
        bounds: &Bounds,
        visits: &mut usize,
    ) -> (u64, Option<Vec<u8>>) {
        let (back, mut total, mut from) = (bounds.flags & flag::DESCEND != 0, 0, None::<Vec<u8>>);
        loop {
            let rest = super::part(range.0, range.1, back, from.as_deref());
            let (count, next) = self.slice(|store| store.count(rest, back, bounds.revision, visits));
            (total, from) = (total + count, next);
            if from.is_none() || *visits == 0 {
                return (total, from);
            }
        }
    }

    /// Scans a range at the revision and in the direction of `bounds`, until `each` returns false. `each` gets every key, and
    /// whether it passes the filters. If `visits` runs out, returns the next start key, or the next end key in a descending scan.
    pub fn scan(
        &self,
        (key, end): (&[u8], &[u8]),
        bounds: &Bounds,
        visits: &mut usize,
        mut each: impl FnMut(&Record<'_>, bool) -> bool,
    ) -> Option<Vec<u8>> {
        let look = |key: &[u8], version: Version<'_>| {
            let passes = bounds.passes(version.modified(), version.create());
            each(&version.record(key), passes)
        };
        let back = bounds.flags & flag::DESCEND != 0;
        self.slice(|store| {
            let keys = &store.tables[KEYS];
            let mut spared = 0;
            if keys.away() > 0 && !end.is_empty() {
                let span = Span { from: key, end: Some(end).filter(|end| *end != [0]), back };
                spared =
                    keys.affordable(span, keys.visits(*visits)).map_or(0, |most| visits.saturating_sub(most));
                *visits -= spared;
                keys.borrow_range(span, keys.visits(*visits));
            }
            let next = store.scan_either((key, end), back, bounds.revision, visits, look);
            *visits += spared;
            next
        })
    }
}
