//! Executes queries. Each query visits a bounded number of records.

use std::ops::Bound;

use quorate_frames::reply::{self, Status};
use quorate_tables::access::{Access, Fallible, ReadError};

use super::Kv;
use super::maintenance::{Maintenance, write_alarms};
use super::ops::{ArchivedQuery, ArchivedRange, ArchivedSort, Query, Record, flag, reply_flag};
use super::store::{LEASE_KEYS, LEASES, ResumeKey, Store};
use super::version::Version;

/// A reply is truncated after the record that brings it to this size.
pub const RESPONSE_BYTES_MAX: usize = 1 << 20;
/// After this many records, a range read estimates the final size of its reply and reserves memory
/// for it.
const SAMPLE_RECORDS: u32 = 16;
/// The number of records that a range read without a limit is assumed to return, when memory is
/// reserved for its reply.
const DEFAULT_PAGE_RECORDS: u32 = 1000;

/// Returns the part of the range `key..end` that remains after a scan has stopped at the
/// continuation key `next`. `next` replaces the start of the range, or its end if `reverse` is set.
pub fn remaining_range<'a>(
    key: &'a [u8],
    end: &'a [u8],
    reverse: bool,
    next: Option<&'a [u8]>,
) -> (&'a [u8], &'a [u8]) {
    match next {
        Some(next) if reverse => (key, next),
        Some(next) => (next, end),
        None => (key, end),
    }
}

/// Returns the continuation key with which a scan resumes at `key`. In a reverse scan this is the
/// exclusive end just above `key`.
pub fn continuation_key(key: &[u8], reverse: bool) -> Vec<u8> {
    if reverse { [key, &[0]].concat() } else { key.to_vec() }
}

/// Builds the reply to a range read. A query does this in one turn, and a step of a transaction may
/// take several turns.
#[derive(Clone, Default)]
pub(super) struct RangeBuilder {
    /// The offset of the reply in the output.
    start: usize,
    /// No more records are added once the output has reached this length.
    pub len_limit: usize,
    count: u64,
    record_count: u32,
    has_more: bool,
    /// The number of record visits that the scan may not use. They remain available for counting
    /// keys after the scan.
    reserved_visits: usize,
}

impl RangeBuilder {
    pub fn begin(out: &mut Vec<u8>) -> RangeBuilder {
        let start = reply::begin(out);
        out.extend_from_slice(&[0; 16]);
        RangeBuilder { start, len_limit: start + RESPONSE_BYTES_MAX, ..RangeBuilder::default() }
    }

    /// Adds the records that one turn can visit, starting at the continuation key `from`. Returns
    /// the next continuation key, and whether the reply is full.
    #[expect(clippy::too_many_arguments, reason = "the parts of a turn are borrowed separately")]
    pub fn scan_step<A: Access>(
        &mut self,
        store: &Store,
        request: &ArchivedRange,
        from: Option<&[u8]>,
        revision: u64,
        visits: &mut usize,
        out: &mut Vec<u8>,
        access: A,
    ) -> Result<(ResumeKey, bool), A::Error> {
        let flags = request.flags.to_native();
        let limit = request.limit.to_native();
        let is_sorted_by_key = request.sort == ArchivedSort::Key;
        let reverse = is_sorted_by_key && flags & flag::DESCEND != 0;
        let expected_records = if limit > 0 { limit } else { DEFAULT_PAGE_RECORDS };
        let needs_count = flags & (flag::COUNT | flag::COUNT_ONLY) != 0;

        // `full_at_key` is the key at which the reply became full. `count_from` is the key from
        // which on keys are only counted.
        let mut full_at_key = None;
        let mut count_from = None;
        let reserved_visits = self.reserved_visits;

        let visit = |key: &[u8], version: Version<'_>| {
            if !matches_filters(request, &version) {
                self.count += 1;
                return true;
            }

            let is_over_limit = is_sorted_by_key && limit > 0 && self.record_count == limit;
            if is_over_limit && !needs_count {
                self.has_more = true;
                return false;
            }
            if (is_over_limit || flags & flag::COUNT_ONLY != 0) && !request.has_filters() {
                self.has_more |= is_over_limit;
                count_from = Some(continuation_key(key, reverse));
                return false;
            }
            if !is_over_limit && out.len() >= self.len_limit {
                full_at_key = Some(continuation_key(key, reverse));
                return false;
            }

            self.count += 1;
            self.has_more |= is_over_limit;
            if !is_over_limit && flags & flag::COUNT_ONLY == 0 {
                // Sorting by value needs the values. `sort` removes them afterwards.
                let with_value =
                    flags & flag::KEYS_ONLY == 0 || request.sort == ArchivedSort::Value;
                version.write_record(key, with_value, 0, out);
                self.record_count += 1;
                if self.record_count == SAMPLE_RECORDS {
                    let record_bytes = (out.len() - self.start) / SAMPLE_RECORDS as usize;
                    let remaining_records =
                        expected_records.saturating_sub(SAMPLE_RECORDS) as usize;
                    out.reserve((record_bytes * remaining_records).min(RESPONSE_BYTES_MAX));
                }
            }
            true
        };

        let range = remaining_range(request.key.as_slice(), request.end.as_slice(), reverse, from);
        *visits -= reserved_visits;
        let result = store.scan_directed(range, reverse, revision, visits, access, visit);
        *visits += reserved_visits;
        let mut next_key = result?;

        if let Some(count_from) = count_from {
            let range = remaining_range(range.0, range.1, reverse, Some(&count_from));
            // The scan may have used up all visits for its first key. The count must pass that key.
            *visits = (*visits).max(1);
            let (count, resume_key) = store.count(range, reverse, revision, visits, access)?;
            self.count += count;
            next_key = resume_key;
        }

        let is_truncated = full_at_key.is_some();
        Ok((full_at_key.or(next_key), is_truncated))
    }

    /// Sorts the records if requested, appends the continuation key and fills in the header.
    pub fn finish(
        mut self,
        request: &ArchivedRange,
        next_key: ResumeKey,
        revision: u64,
        out: &mut Vec<u8>,
    ) {
        if request.sort != ArchivedSort::Key {
            self.sort(request, out);
        }
        let flags = u16::from(self.has_more) * reply_flag::MORE
            + u16::from(next_key.is_some()) * reply_flag::PARTIAL;
        let next_key = next_key.unwrap_or_default();
        out.extend_from_slice(&next_key);
        let body_offset = self.start + reply::HEADER_BYTES;
        out[body_offset..body_offset + 8].copy_from_slice(&self.count.to_le_bytes());
        out[body_offset + 8..body_offset + 12].copy_from_slice(&self.record_count.to_le_bytes());
        out[body_offset + 12..body_offset + 16]
            .copy_from_slice(&(next_key.len() as u32).to_le_bytes());
        reply::finish(out, self.start, Status::Ok, flags, revision);
    }

    fn sort(&mut self, request: &ArchivedRange, out: &mut Vec<u8>) {
        let flags = request.flags.to_native();
        let unsorted_bytes = out.split_off(self.start + reply::HEADER_BYTES + 16);
        let mut records: Vec<_> = Record::decode_all(&unsorted_bytes).collect();
        records.sort_by(|a, b| match request.sort {
            ArchivedSort::Key => std::cmp::Ordering::Equal,
            ArchivedSort::Version => a.version.cmp(&b.version),
            ArchivedSort::Create => a.create_revision.cmp(&b.create_revision),
            ArchivedSort::Mod => a.mod_revision.cmp(&b.mod_revision),
            ArchivedSort::Value => a.value.cmp(b.value),
        });
        if flags & flag::DESCEND != 0 {
            records.reverse();
        }
        let limit = request.limit.to_native() as usize;
        if limit > 0 && records.len() > limit {
            records.truncate(limit);
            self.has_more = true;
        }
        self.record_count = records.len() as u32;
        for record in records {
            record.write(flags & flag::KEYS_ONLY == 0, out);
        }
    }
}

fn matches_filters(request: &ArchivedRange, version: &Version<'_>) -> bool {
    let is_within =
        |revision: u64, min: u64, max: u64| revision >= min && (max == 0 || revision <= max);
    is_within(version.mod_revision(), request.min_mod.to_native(), request.max_mod.to_native())
        && is_within(
            version.create_revision(),
            request.min_create.to_native(),
            request.max_create.to_native(),
        )
}

impl Kv {
    /// Checks that the requested revision is readable, and returns the revision to read at. 0
    /// stands for the current revision.
    pub(super) fn resolve_revision(&self, revision: u64) -> Result<u64, Status> {
        match revision {
            // etcd clients can send negative revisions. They count as compacted, except that -1
            // reads the current revision until the first compaction.
            u64::MAX if self.store.compact_revision == 0 => Ok(self.store.revision),
            _ if (revision as i64) < 0 => Err(Status::Compacted),
            _ => self.store.resolve_revision(revision),
        }
    }

    /// Executes a query and subtracts the visited records from `visits`.
    pub(super) fn execute_query(
        &self,
        query: &[u8],
        visits: &mut usize,
        out: &mut Vec<u8>,
        access: Fallible,
    ) -> Result<(), ReadError> {
        match Query::open(query) {
            None => self.write_failure(Status::Malformed, out),
            Some(ArchivedQuery::Range(request)) => {
                self.query_range(request, visits, out, access)?
            }
            Some(ArchivedQuery::HistoryQuery(request)) => {
                self.query_history(request, visits, out, access)?
            }
            Some(ArchivedQuery::Lease { lease, keys, from }) => {
                self.query_lease(lease.to_native(), *keys, from, visits, out, access)?
            }
            Some(ArchivedQuery::Leases { after }) => {
                self.query_leases(after.to_native(), visits, out)
            }
            Some(ArchivedQuery::Totals) => self.query_totals(out),
        }
        Ok(())
    }

    pub(super) fn write_failure(&self, status: Status, out: &mut Vec<u8>) {
        reply::write_status(out, status, self.store.revision);
    }

    fn query_range(
        &self,
        request: &ArchivedRange,
        visits: &mut usize,
        out: &mut Vec<u8>,
        access: Fallible,
    ) -> Result<(), ReadError> {
        match request.check().and_then(|()| self.resolve_revision(request.revision.to_native())) {
            Ok(revision) => {
                let mut builder = RangeBuilder::begin(out);
                builder.reserved_visits = visits.saturating_sub(self.visit_budget(request));
                let (next_key, _) =
                    builder.scan_step(&self.store, request, None, revision, visits, out, access)?;
                builder.finish(request, next_key, self.store.revision, out);
            }
            Err(status) => self.write_failure(status, out),
        }
        Ok(())
    }

    fn query_lease(
        &self,
        id: u64,
        with_keys: bool,
        from: &[u8],
        visits: &mut usize,
        out: &mut Vec<u8>,
        access: Fallible,
    ) -> Result<(), ReadError> {
        let Some(ttl_s) = self.lease_ttl(id) else {
            self.write_failure(Status::LeaseNotFound, out);
            return Ok(());
        };
        let start = reply::begin(out);
        let remaining_ms =
            self.timers.remaining(id, self.latest_time).map_or(0, |time| time.as_millis());
        for word in [id, ttl_s, remaining_ms, 0] {
            out.extend_from_slice(&word.to_le_bytes());
        }
        let mut count = 0u32;
        let mut next_key = Vec::new();
        if with_keys && self.execution.is_some() {
            // An unfinished command may be changing the lease's keys, so make the client retry.
            next_key = if from.is_empty() { vec![0] } else { from.to_vec() };
        } else if with_keys {
            let start_key = super::lease::attachment_key(id, from);
            let mut key = Vec::new();
            let attachments = self.store.tables[LEASE_KEYS].ascend(Bound::Included(&start_key));
            for (stored_key, _) in
                attachments.take_while(|(stored_key, _)| stored_key.starts_with(&id.to_be_bytes()))
            {
                stored_key.copy_to(&mut key);
                if *visits == 0 || count > 0 && self.store.should_pause() {
                    next_key = key[8..].to_vec();
                    break;
                }
                *visits -= 1;
                if !self.store.is_covered(&key[8..])
                    && let Some(version) =
                        self.store.get_at(&key[8..], self.store.revision, access)?
                {
                    version.write_record(&key[8..], false, 0, out);
                    count += 1;
                }
            }
        }
        let body_offset = start + reply::HEADER_BYTES;
        out[body_offset + 24..body_offset + 28].copy_from_slice(&count.to_le_bytes());
        out[body_offset + 28..body_offset + 32]
            .copy_from_slice(&(next_key.len() as u32).to_le_bytes());
        out.extend_from_slice(&next_key);
        let flags = u16::from(!next_key.is_empty()) * reply_flag::PARTIAL;
        reply::finish(out, start, Status::Ok, flags, self.store.revision);
        Ok(())
    }

    fn query_leases(&self, after: u64, visits: &mut usize, out: &mut Vec<u8>) {
        let table = &self.store.tables[LEASES];
        let start = reply::begin(out);
        out.extend_from_slice(&table.len().to_le_bytes());
        let mut is_partial = false;
        for (key, _) in table.ascend(Bound::Excluded(&after.to_be_bytes())) {
            if *visits == 0 {
                is_partial = true;
                break;
            }
            *visits -= 1;
            let mut id = [0; 8];
            let (head, tail) = key.parts();
            id.iter_mut().zip(head.iter().chain(tail)).for_each(|(dst, src)| *dst = *src);
            out.extend_from_slice(&u64::from_be_bytes(id).to_le_bytes());
        }
        let flags = u16::from(is_partial) * reply_flag::PARTIAL;
        reply::finish(out, start, Status::Ok, flags, self.store.revision);
    }

    fn query_totals(&self, out: &mut Vec<u8>) {
        let start = reply::begin(out);
        let lease_count = self.store.tables[LEASES].len();
        let Store { compact_revision: compacted, live_keys, live_bytes, .. } = self.store;
        let history_bytes = self.history_bytes().0;
        let total_bytes = self.store.size_bytes();
        let live_bytes = live_bytes - self.store.covered_bytes();
        let Maintenance { alarms, policy, downgrade } = &self.maintenance;
        let quota = policy.quota;
        let downgrade = *downgrade;
        for word in [
            compacted,
            live_keys,
            history_bytes,
            self.history_bytes_max,
            lease_count,
            live_bytes,
            total_bytes,
            quota,
            downgrade,
        ] {
            out.extend_from_slice(&word.to_le_bytes());
        }
        write_alarms(out, alarms.iter());
        // Progress notifications use this revision, so it excludes an unfinished command, whose
        // events are not sent yet.
        let revision = self.command_start_revision.unwrap_or(self.store.revision);
        reply::finish(out, start, Status::Ok, 0, revision);
    }
}
