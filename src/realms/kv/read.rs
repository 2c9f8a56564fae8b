//! Executes queries. Each visits a bounded number of records.

use std::ops::Bound;

use super::maintenance::{Maintenance, put_alarms};
use super::ops::{
    ArchivedHistory, ArchivedQuery, ArchivedRange, ArchivedSort, BEFORE, Query, Record, flag, reply_flag,
    within,
};
use super::store::{ATTACHED, LEASES, Next, Store, Version, emit_deletion};
use super::{Detail, Kv};
use crate::reply::{self, Status};

/// A reply is cut after the record that brings it to this size.
pub const ANSWER_BYTES: usize = 1 << 20;
/// The number of records from which the size of a page is estimated.
const SAMPLE: u32 = 16;
/// The expected number of records if there is no limit.
const PAGE: u32 = 1000;

/// The rest of a range after the continuation key `next`. With `back`, `next` replaces the end instead of the start.
pub fn part<'a>(key: &'a [u8], end: &'a [u8], back: bool, next: Option<&'a [u8]>) -> (&'a [u8], &'a [u8]) {
    match next {
        Some(next) if back => (key, next),
        Some(next) => (next, end),
        None => (key, end),
    }
}

/// The continuation key that makes `key` the next one to be visited.
pub fn place(key: &[u8], back: bool) -> Vec<u8> {
    if back { [key, &[0]].concat() } else { key.to_vec() }
}

/// Builds a range reply: in one slice for a query, or in several within a transaction.
pub(super) struct Gather {
    /// Where the reply begins.
    start: usize,
    /// The length of the output from which the reply takes no further record.
    pub full_at: usize,
    count: u64,
    records: u32,
    more: bool,
    /// Visits that only the count may use, and not the scan.
    reserved: usize,
}

impl Gather {
    pub fn begin(out: &mut Vec<u8>) -> Gather {
        let start = reply::begin(out);
        out.extend_from_slice(&[0; 16]);
        Gather { start, full_at: start + ANSWER_BYTES, count: 0, records: 0, more: false, reserved: 0 }
    }

    /// Adds one slice of the range, continuing at `from`. Returns the next continuation key, and whether the reply is full.
    pub fn slice(
        &mut self,
        store: &Store,
        want: &ArchivedRange,
        from: Option<&[u8]>,
        at: u64,
        visits: &mut usize,
        out: &mut Vec<u8>,
    ) -> (Next, bool) {
        let flags = want.flags.to_native();
        let (limit, by_key) = (want.limit.to_native(), want.sort == ArchivedSort::Key);
        let back = by_key && flags & flag::DESCEND != 0;
        let expected = if limit > 0 { limit } else { PAGE };
        let counts = flags & (flag::COUNT | flag::COUNT_ONLY) != 0;
        // `full` is where the reply filled up. From `rest` on, keys are only counted.
        let (mut full, mut rest, reserved) = (None, None, self.reserved);
        let each = |key: &[u8], version: Version<'_>| {
            if !self.passes(want, &version) {
                self.count += 1;
                return true;
            }
            let over = by_key && limit > 0 && self.records == limit;
            if over && !counts {
                self.more = true;
                return false;
            }
            if (over || flags & flag::COUNT_ONLY != 0) && !want.filters() {
                self.more |= over;
                rest = Some(place(key, back));
                return false;
            }
            if !over && out.len() >= self.full_at {
                full = Some(place(key, back));
                return false;
            }
            self.count += 1;
            self.more |= over;
            if !over && flags & flag::COUNT_ONLY == 0 {
                // Sorting by value needs the values. `sort` removes them afterwards.
                let with_value = flags & flag::KEYS_ONLY == 0 || want.sort == ArchivedSort::Value;
                version.emit(key, with_value, 0, out);
                self.records += 1;
                if self.records == SAMPLE {
                    let each = (out.len() - self.start) / SAMPLE as usize;
                    out.reserve((each * expected.saturating_sub(SAMPLE) as usize).min(ANSWER_BYTES));
                }
            }
            true
        };
        let range = part(want.key.as_slice(), want.end.as_slice(), back, from);
        *visits -= reserved;
        let mut next = store.scan_either(range, back, at, visits, each);
        *visits += reserved;
        if let Some(rest) = rest {
            let range = part(range.0, range.1, back, Some(&rest));
            let counted = store.count(range, back, at, visits);
            self.count += counted.0;
            next = counted.1;
        }
        let cut = full.is_some();
        (full.or(next), cut)
    }

    fn passes(&self, want: &ArchivedRange, version: &Version<'_>) -> bool {
        let (create, modified) = (version.create(), version.modified());
        let below = |max: u64, n: u64| max == 0 || n <= max;
        below(want.max_mod.to_native(), modified)
            && below(want.max_create.to_native(), create)
            && modified >= want.min_mod.to_native()
            && create >= want.min_create.to_native()
    }

    /// Completes the reply.
    pub fn finish(mut self, want: &ArchivedRange, next: Next, revision: u64, out: &mut Vec<u8>) {
        if want.sort != ArchivedSort::Key {
            self.sort(want, out);
        }
        let flags = u16::from(self.more) * reply_flag::MORE + u16::from(next.is_some()) * reply_flag::PARTIAL;
        let next = next.unwrap_or_default();
        out.extend_from_slice(&next);
        let body = self.start + reply::HEAD;
        out[body..body + 8].copy_from_slice(&self.count.to_le_bytes());
        out[body + 8..body + 12].copy_from_slice(&self.records.to_le_bytes());
        out[body + 12..body + 16].copy_from_slice(&(next.len() as u32).to_le_bytes());
        reply::finish(out, self.start, Status::Ok, flags, revision);
    }

    fn sort(&mut self, want: &ArchivedRange, out: &mut Vec<u8>) {
        let flags = want.flags.to_native();
        let gathered = out.split_off(self.start + reply::HEAD + 16);
        let mut rest = &gathered[..];
        let mut records = Vec::with_capacity(self.records as usize);
        while let Some(record) = Record::take(&mut rest) {
            records.push(record);
        }
        match want.sort {
            ArchivedSort::Key => {}
            ArchivedSort::Version => records.sort_by_key(|record| record.version),
            ArchivedSort::Create => records.sort_by_key(|record| record.create),
            ArchivedSort::Mod => records.sort_by_key(|record| record.modified),
            ArchivedSort::Value => records.sort_by(|a, b| a.value.cmp(b.value)),
        }
        if flags & flag::DESCEND != 0 {
            records.reverse();
        }
        let limit = want.limit.to_native() as usize;
        if limit > 0 && records.len() > limit {
            records.truncate(limit);
            self.more = true;
        }
        self.records = records.len() as u32;
        for record in records {
            record.write(flags & flag::KEYS_ONLY == 0, out);
        }
    }
}

impl Kv {
    /// The revision that a query reads at.
    pub(super) fn readable(&self, revision: u64) -> Result<u64, Status> {
        match revision {
            0 => Ok(self.store.revision),
            // Negative revisions of etcd clients. Feature level 1 treats them as future revisions.
            r if self.level > 1 && r == u64::MAX && self.store.compacted == 0 => Ok(self.store.revision),
            r if self.level > 1 && (r as i64) < 0 => Err(Status::Compacted),
            r if r > self.store.revision => Err(Status::FutureRevision),
            r if r < self.store.compacted => Err(Status::Compacted),
            r => Ok(r),
        }
    }

    /// Executes a query and subtracts the visited records from `visits`.
    pub(super) fn answer(&self, query: &[u8], visits: &mut usize, out: &mut Vec<u8>) {
        let start = out.len();
        let result = match Query::open(query) {
            None => Err(Status::Malformed),
            Some(ArchivedQuery::Range(want)) => self.range(want, visits, out),
            Some(ArchivedQuery::History(want)) => self.history(want, visits, out),
            Some(ArchivedQuery::Lease { lease, keys, from }) => {
                self.lease(lease.to_native(), *keys, from, visits, out);
                Ok(())
            }
            Some(ArchivedQuery::Leases { after }) => {
                self.leases(after.to_native(), visits, out);
                Ok(())
            }
            Some(ArchivedQuery::Totals) => {
                self.totals(out);
                Ok(())
            }
        };
        if let Err(status) = result {
            out.truncate(start);
            reply::bare(out, status, self.store.revision);
        }
    }

    fn range(&self, want: &ArchivedRange, visits: &mut usize, out: &mut Vec<u8>) -> Result<(), Status> {
        want.check()?;
        let at = self.readable(want.revision.to_native())?;
        let mut gather = Gather::begin(out);
        gather.reserved = visits.saturating_sub(self.visits_of(want));
        let (next, _) = gather.slice(&self.store, want, None, at, visits, out);
        gather.finish(want, next, self.store.revision, out);
        Ok(())
    }

    fn history(&self, want: &ArchivedHistory, visits: &mut usize, out: &mut Vec<u8>) -> Result<(), Status> {
        let (first, sub) = (want.revision.to_native(), want.sub.to_native());
        let wanted = want.flags.to_native() & BEFORE != 0;
        let detail = if wanted { Detail::Before } else { Detail::Changes };
        self.watched.set(self.watched.get().max(detail));
        let first = if first == 0 { self.store.revision + 1 } else { first };
        if first < self.store.compacted {
            return Err(Status::Compacted);
        }
        if first > self.store.revision + 1 {
            return Err(Status::FutureRevision);
        }
        let (from, end) = (want.key.as_slice(), want.end.as_slice());
        let start = reply::begin(out);
        out.extend_from_slice(&[0; 16]);
        let mut group: Option<(u64, usize, u32)> = None;
        let mut next = (self.store.revision + 1, 0);
        let mut partial = false;
        let begin = self.store.first_of(first);
        for (number, change) in self.store.changes(begin + u64::from(sub)) {
            let revision = change.revision;
            if revision > self.store.revision {
                break; // The change belongs to an unfinished command.
            }
            let new = group.is_none_or(|(current, _, _)| current != revision);
            if new {
                close_group(group.take(), out);
            }
            if *visits == 0 || out.len() - start >= ANSWER_BYTES {
                // Stop between two revisions, unless the first one alone exceeds a turn.
                next = match group.take() {
                    Some((current, at, _)) if current != first => {
                        out.truncate(at);
                        (current, 0)
                    }
                    open => {
                        close_group(open, out);
                        // Only `first` can be partly sent. Any other revision restarts at its first event.
                        (revision, if revision == first { (number - begin) as u32 } else { 0 })
                    }
                };
                partial = true;
                break;
            }
            *visits -= 1;
            if new {
                group = Some((revision, out.len(), 0));
                out.extend_from_slice(&[0; 16]);
            }
            if !within(change.key, from, end) {
                continue;
            }
            match self.store.made(number, &change) {
                _ if change.deletion => emit_deletion(change.key, revision, out),
                Some(version) => version.emit(change.key, true, 0, out),
                None => continue,
            }
            if wanted
                && revision > self.store.compacted
                && let Some(before) = change.before()
                && let Some(before) = match before.modified() == revision {
                    true => self.store.at(change.key, revision - 1), // The key changed twice in this revision.
                    false => Some(before),
                }
            {
                before.emit(change.key, true, BEFORE, out);
            }
            if let Some((_, _, events)) = &mut group {
                *events += 1;
            }
        }
        close_group(group, out);
        let body = start + reply::HEAD;
        out[body..body + 8].copy_from_slice(&next.0.to_le_bytes());
        out[body + 8..body + 12].copy_from_slice(&next.1.to_le_bytes());
        reply::finish(out, start, Status::Ok, u16::from(partial) * reply_flag::PARTIAL, self.store.revision);
        Ok(())
    }

    fn lease(&self, id: u64, keys: bool, from: &[u8], visits: &mut usize, out: &mut Vec<u8>) {
        let Some(ttl) = self.lease_ttl(id) else {
            return reply::bare(out, Status::LeaseNotFound, self.store.revision);
        };
        let start = reply::begin(out);
        let left = self.timers.left(id, self.heard_of).map_or(0, |left| left.as_millis());
        for word in [id, ttl, left, 0] {
            out.extend_from_slice(&word.to_le_bytes());
        }
        let (mut count, mut next) = (0u32, Vec::new());
        if keys && self.run.is_some() {
            // An unfinished command may be changing the lease's keys, so make the client retry.
            next = if from.is_empty() { vec![0] } else { from.to_vec() };
        } else if keys {
            let first = super::lease::attached(id, from);
            let mut key = Vec::new();
            for (stored, _) in self.store.tables[ATTACHED].ascend(Bound::Included(&first)) {
                if !stored.starts_with(&id.to_be_bytes()) {
                    break;
                }
                stored.copy_to(&mut key);
                if *visits == 0 || count > 0 && self.store.should_pause() {
                    next = key[8..].to_vec();
                    break;
                }
                *visits -= 1;
                if let Some(version) = self.store.at(&key[8..], self.store.revision) {
                    version.emit(&key[8..], false, 0, out);
                    count += 1;
                }
            }
        }
        let body = start + reply::HEAD;
        out[body + 24..body + 28].copy_from_slice(&count.to_le_bytes());
        out[body + 28..body + 32].copy_from_slice(&(next.len() as u32).to_le_bytes());
        out.extend_from_slice(&next);
        let flags = u16::from(!next.is_empty()) * reply_flag::PARTIAL;
        reply::finish(out, start, Status::Ok, flags, self.store.revision);
    }

    fn leases(&self, after: u64, visits: &mut usize, out: &mut Vec<u8>) {
        let table = &self.store.tables[LEASES];
        let start = reply::begin(out);
        out.extend_from_slice(&table.len().to_le_bytes());
        let mut partial = false;
        for (key, _) in table.ascend(Bound::Excluded(&after.to_be_bytes())) {
            if *visits == 0 {
                partial = true;
                break;
            }
            *visits -= 1;
            let mut id = [0; 8];
            let (head, tail) = key.parts();
            id.iter_mut().zip(head.iter().chain(tail)).for_each(|(to, from)| *to = *from);
            out.extend_from_slice(&u64::from_be_bytes(id).to_le_bytes());
        }
        let flags = u16::from(partial) * reply_flag::PARTIAL;
        reply::finish(out, start, Status::Ok, flags, self.store.revision);
    }

    fn totals(&self, out: &mut Vec<u8>) {
        let start = reply::begin(out);
        let leases = self.store.tables[LEASES].len();
        let Store { compacted, live, live_bytes, .. } = self.store;
        let (history, held) = (self.store.history_bytes(), self.store.bytes());
        let Maintenance { alarms, allowance, downgrade } = &self.maintenance;
        let (quota, downgrade) = (allowance.quota, *downgrade);
        for word in [compacted, live, history, self.budget, leases, live_bytes, held, quota, downgrade] {
            out.extend_from_slice(&word.to_le_bytes());
        }
        put_alarms(out, alarms.iter());
        // Progress notifications use this revision, so it excludes an unfinished command, whose events are not sent yet.
        let revision = self.run.as_ref().map_or(self.store.revision, |run| run.since);
        reply::finish(out, start, Status::Ok, 0, revision);
    }
}

/// Writes a group's head; one without events is left out.
fn close_group(group: Option<(u64, usize, u32)>, out: &mut Vec<u8>) {
    let Some((revision, at, events)) = group else { return };
    if events == 0 {
        out.truncate(at);
        return;
    }
    super::write::close_group(revision, at, events, out);
}
