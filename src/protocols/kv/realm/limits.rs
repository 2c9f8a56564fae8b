//! Limits on the reads within a command. Such reads block other writes, so a small request must not
//! be able to repeat a large read many times. The limits only truncate the reply and set its
//! `PARTIAL` flag. They never change the command's effect on the keys.

use quorate_api::Meter;
use quorate_tables::access::{AlwaysOk, Required};
use quorate_tables::table::ScanRange;

use super::ops::{ArchivedRange, ArchivedSort, GROUP_BYTES, TXN_STEPS_MAX, flag};
use super::scan_limit::ScanLimit;
use super::store::{DELETED_KEYS, KEYS, Store};
use super::tombstones::scan_range;
use super::{Kv, SCAN_RECORDS_MAX};

/// No more records are added to a command's reply once it has reached this size.
pub(super) const REPLY_BYTES_MAX: usize = 4 << 20;

/// Below `METER_LEVEL`, a command starts no more range reads once it has scanned this many records.
pub(super) const SCANNED_RECORDS_MAX: u64 = 100_000;

/// The sizes at which a node splits its work. They change neither the state nor the outcome of a
/// command, so the members need not agree on them. The simulator makes them small, so that a small
/// state needs many pages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PageSizes {
    /// The number of records that one query visits. It must be from 2 to `SCAN_RECORDS_MAX`.
    pub query_records: usize,
    /// The number of records that a transaction compares in one turn.
    pub compared_records: usize,
    /// Watches read a revision from the history if its events are larger than this.
    pub event_bytes: usize,
}

impl Default for PageSizes {
    fn default() -> PageSizes {
        PageSizes {
            query_records: SCAN_RECORDS_MAX,
            compared_records: SCAN_RECORDS_MAX + TXN_STEPS_MAX,
            event_bytes: GROUP_BYTES,
        }
    }
}

impl Store {
    /// See `Table::should_pause`.
    #[inline]
    pub fn should_pause(&self) -> bool {
        self.tables[KEYS].should_pause()
            || self.tables[DELETED_KEYS].should_pause()
            || self.history.should_pause()
    }

    /// Whether some keys or changes are on disk only.
    pub fn is_paged(&self) -> bool {
        self.has_evicted_leaves() || self.history.evicted_bytes() > 0
    }

    #[inline]
    pub fn has_evicted_leaves(&self) -> bool {
        self.tables[KEYS].evicted_count() > 0 || self.tables[DELETED_KEYS].evicted_count() > 0
    }

    /// See `Table::trim_read_cache`.
    #[inline]
    pub fn trim_read_caches(&mut self) -> bool {
        self.tables[KEYS].trim_read_cache()
            | self.tables[DELETED_KEYS].trim_read_cache()
            | self.history.trim_read_cache()
    }

    /// Whether a command that has made progress should continue in the next turn.
    #[inline]
    pub fn should_yield(&self, meter: &Meter) -> bool {
        meter.should_yield() || self.should_pause()
    }

    /// Whether a step must end, because it has reached its limit or has read too much from the
    /// disk. Unless the limit allows no record, a step visits at least one.
    #[inline]
    pub fn is_at_limit(&self, limit: &ScanLimit, meter: &Meter) -> bool {
        limit.is_full()
            || limit.visited_records() > 0 && (limit.is_out_of_time(meter) || self.should_pause())
    }
}

impl Kv {
    /// An upper estimate of the number of records that a range read visits. The estimate depends
    /// only on replicated state, because it can truncate a reply, and the stored replies of
    /// exactly-once sessions must be equal on all members.
    pub(super) fn scan_cost(&self, range: &ArchivedRange, access: Required<'_>) -> u64 {
        let bounds = (&range.key[..], &range.end[..]);
        let record_count = match range.revision == 0 && !self.store.tombstones.is_empty() {
            true => {
                let count = self.store.count_keys(scan_range(bounds), access).always_ok();
                count.live + count.deleted
            }
            false => {
                let ScanRange { from, end, .. } = scan_range(bounds);
                self.store.tables[KEYS].count_range(from, end, access).always_ok()
            }
        };
        let limit = range.limit.to_native();
        let stops_early = limit > 0 && range.sort == ArchivedSort::Key
            || range.flags.to_native() & flag::COUNT_ONLY != 0;
        match stops_early && !range.has_filters() && range.revision == 0 {
            true => {
                let deleted_count =
                    self.store.count_deleted_keys(scan_range(bounds), access).always_ok();
                record_count.min(u64::from(limit) + deleted_count)
            }
            false => record_count,
        }
    }
}
