//! The limits on the reads within a command. Other writes wait for them, so a small request must not repeat a large read. These
//! limits only cut the reply, which then has the flag `PARTIAL`. They never change the command's effect on the keys.

use quorate_state::Table;

use super::Kv;
use super::ops::{ArchivedRange, ArchivedSort, flag};
use super::store::{KEYS, Store};

/// A command's reply takes no further record once it has this size.
pub(super) const REPLY_BYTES: usize = 4 << 20;

/// A command begins no further range once its reads have spanned this many records.
pub(super) const SCANNED_MAX: u64 = 100_000;

/// The number of records in a range that has an end.
pub(super) fn records_in(table: &Table, (key, end): (&[u8], &[u8])) -> u64 {
    let upto = if end == [0] { table.len() } else { table.rank(end) };
    upto.saturating_sub(table.rank(key))
}

impl Store {
    /// See `Table::should_pause`.
    #[inline]
    pub fn should_pause(&self) -> bool {
        self.tables[KEYS].should_pause()
    }

    /// Whether a scan stops with `left` of its `granted` visits. Blocking reads never stop it before its first record.
    #[inline]
    pub fn pauses(&self, left: usize, granted: usize) -> bool {
        left == 0 || left < granted && self.should_pause()
    }
}

impl Kv {
    /// The records that a read of a range may visit. This depends only on the replicated state, as exactly-once replies require.
    pub(super) fn scan_cost(&self, range: &ArchivedRange) -> u64 {
        let bounds = (&range.key[..], &range.end[..]);
        let all = records_in(&self.store.tables[KEYS], bounds);
        let limit = range.limit.to_native();
        let stops_early =
            limit > 0 && range.sort == ArchivedSort::Key || range.flags.to_native() & flag::COUNT_ONLY != 0;
        match stops_early && !range.filters() && range.revision == 0 {
            true => all.min(u64::from(limit) + records_in(&self.store.deleted, bounds)),
            false => all,
        }
    }

    /// Whether a range that has an end holds only deleted keys.
    pub(super) fn is_all_deleted(&self, bounds: (&[u8], &[u8])) -> bool {
        records_in(&self.store.tables[KEYS], bounds) == records_in(&self.store.deleted, bounds)
    }
}
