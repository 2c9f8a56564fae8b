//! Executes queries. Each query visits a bounded number of records.

use std::ops::{Bound, ControlFlow};

use quorate_api::{Meter, Rate};
use quorate_frames::reply::{self, Status};
use quorate_tables::access::{Access, Cursor, Fallible, ReadError};

use super::Kv;
use super::maintenance::{Maintenance, write_alarms};
use super::ops::{ArchivedQuery, ArchivedRange, ArchivedSort, Query, Record, flag, reply_flag};
use super::scan_limit::ScanLimit;
use super::store::{LEASES, ResumeKey, Store};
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

/// Whether a range is scanned in descending order.
pub(super) fn is_reversed(range: &ArchivedRange) -> bool {
    range.sort == ArchivedSort::Key && range.flags.to_native() & flag::DESCEND != 0
}

/// The continuation key of a read that has not advanced.
pub(super) fn initial_key(range: &ArchivedRange) -> Vec<u8> {
    if is_reversed(range) { range.end.to_vec() } else { range.key.to_vec() }
}

/// Why a reply takes no further record.
enum Stop {
    Complete,
    /// The reply has reached its maximum size. The client continues at this key.
    Full(Vec<u8>),
    /// The keys from this one on are only counted.
    CountFrom(Vec<u8>),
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
    /// Set once the reply has all its records, if the remaining keys must be counted by a scan.
    is_counting: bool,
}

impl RangeBuilder {
    pub fn begin(out: &mut Vec<u8>) -> RangeBuilder {
        let start = reply::begin(out);
        out.extend_from_slice(&[0; 16]);
        RangeBuilder { start, len_limit: start + RESPONSE_BYTES_MAX, ..RangeBuilder::default() }
    }

    /// Runs one step, starting at the continuation key `from`. Returns the next continuation key,
    /// and whether the reply is full.
    #[expect(clippy::too_many_arguments, reason = "the parts of a turn are borrowed separately")]
    pub fn scan_step<A: Access>(
        &mut self,
        store: &Store,
        request: &ArchivedRange,
        from: Option<&[u8]>,
        revision: u64,
        scan_limit: &mut ScanLimit,
        out: &mut Vec<u8>,
        access: A,
    ) -> Result<(ResumeKey, bool), A::Error> {
        let reverse = is_reversed(request);
        let mut range = remaining_range(&request.key, &request.end, reverse, from);

        let count_from;
        if !self.is_counting {
            let mut stop = None;
            let next_key = store.scan_directed(
                range,
                reverse,
                revision,
                scan_limit,
                access,
                |key, version| {
                    let visit = self.add(request, key, version, out);
                    stop = visit.break_value();
                    stop.is_none()
                },
            )?;
            count_from = match stop {
                None | Some(Stop::Complete) => return Ok((next_key, false)),
                Some(Stop::Full(key)) => return Ok((Some(key), true)),
                Some(Stop::CountFrom(key)) => key,
            };

            range = remaining_range(range.0, range.1, reverse, Some(&count_from));
            if let Some(count) = store.count_by_rank(range, revision, scan_limit, access)? {
                self.count += count;
                return Ok((None, false));
            }
            self.is_counting = true;
            scan_limit.renew(access.meter());
        }

        let (count, next_key) =
            store.count_by_scan(range, reverse, revision, scan_limit, access)?;
        self.count += count;
        Ok((next_key, false))
    }

    /// Counts a key, and adds its record if the reply should have it.
    #[inline]
    fn add(
        &mut self,
        request: &ArchivedRange,
        key: &[u8],
        version: Version<'_>,
        out: &mut Vec<u8>,
    ) -> ControlFlow<Stop> {
        if !matches_filters(request, &version) {
            self.count += 1;
            return ControlFlow::Continue(());
        }

        let flags = request.flags.to_native();
        let limit = request.limit.to_native();
        let is_over_limit =
            request.sort == ArchivedSort::Key && limit > 0 && self.record_count == limit;
        let is_counted_only = is_over_limit || flags & flag::COUNT_ONLY != 0;
        self.has_more |= is_over_limit;

        if is_over_limit && flags & (flag::COUNT | flag::COUNT_ONLY) == 0 {
            return ControlFlow::Break(Stop::Complete);
        }
        if is_counted_only && !request.has_filters() {
            return ControlFlow::Break(Stop::CountFrom(continuation_key(
                key,
                is_reversed(request),
            )));
        }
        if !is_over_limit && out.len() >= self.len_limit {
            return ControlFlow::Break(Stop::Full(continuation_key(key, is_reversed(request))));
        }

        self.count += 1;
        if !is_counted_only {
            // Sorting by value needs the values. `sort` removes them afterwards.
            let with_value = flags & flag::KEYS_ONLY == 0 || request.sort == ArchivedSort::Value;
            version.write_record(key, with_value, 0, out);
            self.record_count += 1;
            if self.record_count == SAMPLE_RECORDS {
                self.reserve(limit, out);
            }
        }
        ControlFlow::Continue(())
    }

    /// Reserves memory for the records that are expected after the sample.
    fn reserve(&self, limit: u32, out: &mut Vec<u8>) {
        let expected_records = if limit > 0 { limit } else { DEFAULT_PAGE_RECORDS };
        let remaining_records = expected_records.saturating_sub(SAMPLE_RECORDS) as usize;
        let record_bytes = (out.len() - self.start) / SAMPLE_RECORDS as usize;
        out.reserve((record_bytes * remaining_records).min(RESPONSE_BYTES_MAX));
    }

    /// If a range has no record yet, forgets its progress, and returns the key at which it begins.
    pub fn rewind_if_empty(&mut self, request: &ArchivedRange) -> ResumeKey {
        if self.record_count > 0 || request.end.is_empty() {
            return None;
        }
        self.count = 0;
        Some(initial_key(request))
    }

    /// Sorts the records if requested, appends the continuation key and fills in the header.
    pub fn finish(
        mut self,
        request: &ArchivedRange,
        next_key: ResumeKey,
        revision: u64,
        out: &mut Vec<u8>,
        meter: &Meter,
    ) {
        if request.sort != ArchivedSort::Key {
            meter.charge_each(Rate::RECORD, self.record_count as usize);
            meter.charge_each(Rate::TRANSFER, out.len() - self.start);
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

impl Store {
    /// Writes the reply to a range query, which visits at most `max_records` records.
    #[inline]
    pub(super) fn write_range_page(
        &self,
        request: &ArchivedRange,
        revision: u64,
        max_records: usize,
        out: &mut Vec<u8>,
        access: Fallible<'_>,
    ) -> Result<(), ReadError> {
        let mut limit = ScanLimit::new(max_records, access.meter());
        let mut builder = RangeBuilder::begin(out);
        let (next_key, _) =
            builder.scan_step(self, request, None, revision, &mut limit, out, access)?;
        builder.finish(request, next_key, self.revision, out, access.meter());
        Ok(())
    }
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

    /// Executes a query, without a check of permissions.
    pub(super) fn execute_query(
        &self,
        query: &[u8],

        out: &mut Vec<u8>,
        access: Fallible<'_>,
    ) -> Result<(), ReadError> {
        match Query::open(query) {
            None => self.write_failure(Status::Malformed, out),
            Some(ArchivedQuery::Range(request)) => self.query_range(request, out, access)?,
            Some(ArchivedQuery::HistoryQuery(request)) => {
                self.query_history(request, out, access)?
            }
            Some(ArchivedQuery::Lease { lease, keys, from }) => {
                self.query_lease(lease.to_native(), *keys, from, out, access)?
            }
            Some(ArchivedQuery::Leases { after }) => {
                self.query_leases(after.to_native(), out, access)?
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

        out: &mut Vec<u8>,
        access: Fallible<'_>,
    ) -> Result<(), ReadError> {
        match request.check().and_then(|()| self.resolve_revision(request.revision.to_native())) {
            Ok(revision) => {
                let max_records = self.page_records(request).min(self.page_sizes.query_records);
                self.store.write_range_page(request, revision, max_records, out, access)?;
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

        out: &mut Vec<u8>,
        access: Fallible<'_>,
    ) -> Result<(), ReadError> {
        let Some(ttl_s) = self.lease_ttl(id, access.meter()) else {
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
            (count, next_key) = self.write_lease_keys(id, from, out, access)?;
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

    /// Appends a page of a lease's keys. Returns their number, and the first key of the next page,
    /// which is empty after the last page.
    fn write_lease_keys(
        &self,
        lease: u64,
        from: &[u8],
        out: &mut Vec<u8>,
        access: Fallible<'_>,
    ) -> Result<(u32, Vec<u8>), ReadError> {
        let meter = access.meter();
        let len_limit = out.len() + RESPONSE_BYTES_MAX;
        let mut limit = ScanLimit::new(self.page_sizes.query_records, meter);
        let mut count = 0;

        for key in self.store.lease_keys(lease, from, meter) {
            if self.store.is_at_limit(&limit, meter) || out.len() >= len_limit {
                return Ok((count, key));
            }

            limit.on_record(0);
            if !self.store.is_covered(&key, meter)
                && let Some(version) = self.store.get_at(&key, self.store.revision, access)?
            {
                version.write_record(&key, false, 0, out);
                count += 1;
            }
        }
        Ok((count, Vec::new()))
    }

    fn query_leases(
        &self,
        after: u64,
        out: &mut Vec<u8>,
        access: Fallible<'_>,
    ) -> Result<(), ReadError> {
        let table = &self.store.tables[LEASES];
        let start = reply::begin(out);
        out.extend_from_slice(&table.len().to_le_bytes());

        let mut leases = table.ascend(Bound::Excluded(&after.to_be_bytes()), access)?;
        for _ in 0..self.page_sizes.query_records {
            let Some((key, _)) = leases.try_next()? else { break };
            // The table has the id in big-endian order.
            let (head, tail) = key.parts();
            out.extend(head.iter().chain(tail).rev());
        }

        let flags = u16::from(leases.try_next()?.is_some()) * reply_flag::PARTIAL;
        reply::finish(out, start, Status::Ok, flags, self.store.revision);
        Ok(())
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
