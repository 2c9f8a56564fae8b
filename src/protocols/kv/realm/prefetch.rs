//! Determines which evicted leaves of `KEYS` and `DELETED_KEYS` a command or query needs, so that they can
//! be loaded before it runs.

use quorate_api::{Meter, Rate};
use quorate_base::work::{RECORDS_PER_TURN, TURN_BUDGET};
use quorate_tables::access::{Cursor, Fallible, ReadError};
use quorate_tables::table::{LeafPrefetcher, ScanRange, search_cost};
use quorate_tables::{Command, PrefetchSet};

use super::guarded_put::GuardedPut;

use super::move_state::{MOVE, MoveOp};
use super::ops::{
    self, ArchivedHistoryQuery, ArchivedOp, ArchivedQuery, ArchivedRange, ArchivedSort,
    ArchivedStep, Query, WriteOps, flag,
};
use super::store::{DELETED_KEYS, KEYS};
use super::tombstones::{Tombstone, scan_range};
use super::version::Change;
use super::{Kv, SCAN_RECORDS_MAX, STEP_DELETIONS_MAX, follow, remaining_range};

struct Prefetcher<'a> {
    kv: &'a Kv,
    leaves: LeafPrefetcher<'a>,
    meter: &'a Meter,
    /// The prefetcher does one slice of work, because the turn cannot do more either.
    work_end: usize,
    /// The number of records that may still be prefetched for ranges.
    remaining_records: usize,
    /// Whether the requested leaves are certain to be all that is needed. This holds as long as
    /// only single keys have been requested.
    is_exact: bool,
    /// Whether a requested key may be deleted or created, which also changes `DELETED_KEYS`.
    may_write: bool,
}

impl<'a> Prefetcher<'a> {
    fn new(kv: &'a Kv, prefetch: &'a mut PrefetchSet, meter: &'a Meter) -> Prefetcher<'a> {
        // With authentication enabled, the requested leaves may be incomplete, because a permission
        // check may read the keys of a lease.
        let is_exact = !kv.auth.is_enabled();
        Prefetcher {
            kv,
            leaves: kv.store.tables[KEYS].prefetcher(prefetch),
            meter,
            work_end: meter.work().saturating_add(TURN_BUDGET),
            remaining_records: RECORDS_PER_TURN,
            is_exact,
            may_write: false,
        }
    }

    fn is_full(&self) -> bool {
        self.leaves.is_full() || self.meter.work() >= self.work_end
    }

    fn add_key(&mut self, key: &[u8]) {
        self.meter.charge(Rate::ITEM.cost(1) + search_cost(key));
        self.leaves.add_key(key);
        if self.may_write {
            self.add_deleted_key(key);
        }
    }

    /// The prefetcher for `DELETED_KEYS`, unless that table is in memory.
    fn deleted_leaves(&mut self) -> Option<LeafPrefetcher<'_>> {
        let table = &self.kv.store.tables[DELETED_KEYS];
        (table.evicted_count() > 0).then(|| self.leaves.for_table(table))
    }

    fn add_deleted_key(&mut self, key: &[u8]) {
        let meter = self.meter;
        if let Some(mut leaves) = self.deleted_leaves() {
            meter.charge(Rate::ITEM.cost(1) + search_cost(key));
            leaves.add_key(key);
        }
    }

    /// Reserves up to `record_count` of the records that may still be prefetched. Returns the
    /// number reserved.
    fn reserve_records(&mut self, record_count: usize) -> usize {
        let granted_records = record_count.min(self.remaining_records);
        self.remaining_records -= granted_records;
        self.is_exact = false;
        granted_records
    }

    /// Requests the leaves for a scan of the newest state.
    fn add_range(&mut self, (from, end): (&[u8], &[u8]), reverse: bool, record_count: usize) {
        if end.is_empty() {
            return self.add_key(from);
        }
        let store = &self.kv.store;
        for (range, tombstone) in
            store.tombstones.split(ScanRange { reverse, ..scan_range((from, end)) })
        {
            match tombstone {
                _ if self.is_full() => return,
                // After an error, the turn reads these leaves itself.
                Some(tombstone) => _ = self.add_indexed_keys(tombstone, range, record_count + 1),
                None => self.add_records(range, record_count),
            }
        }
    }

    fn add_indexed_keys(
        &mut self,
        tombstone: &Tombstone,
        range: ScanRange<'_>,
        record_count: usize,
    ) -> Result<(), ReadError> {
        self.is_exact = false;

        let store = &self.kv.store;
        let mut keys = store.indexed_keys(tombstone, range, Fallible::retry(self.meter))?;
        for _ in 0..record_count.min(self.remaining_records) {
            let Some(key) = keys.try_next()?.filter(|_| !self.is_full()) else { break };
            self.add_key(&key);
            self.remaining_records -= 1;
        }
        Ok(())
    }

    /// Like `add_range`, but includes the records that tombstones cover.
    fn add_records(&mut self, range: ScanRange<'_>, record_count: usize) {
        // Counting reads the leaves at both ends.
        for key in range.end.into_iter().chain([range.from]) {
            self.add_key(key);
            self.add_deleted_key(key);
        }

        let granted_records = self.reserve_records(record_count);
        if self.may_write
            && let Some(mut leaves) = self.deleted_leaves()
        {
            leaves.add_range(range, granted_records);
        }
        self.remaining_records +=
            granted_records.saturating_sub(self.leaves.add_range(range, granted_records));
    }

    /// Requests the leaves for a range read. `next_key` is the key at which the read resumes, if an
    /// earlier turn began it.
    fn add_read(&mut self, range: &ArchivedRange, next_key: Option<&[u8]>) {
        if range.end.is_empty() {
            return self.add_key(&range.key);
        }
        let limit = range.limit.to_native() as usize;
        let is_sorted_by_key = range.sort == ArchivedSort::Key;
        let reverse = is_sorted_by_key && range.flags.to_native() & flag::DESCEND != 0;
        // The scan may visit more than `limit` records, because it skips keys that are deleted,
        // filtered out or newer than its revision.
        let deleted_count = self.deleted_count_max(scan_range((&range.key, &range.end)));
        let is_limited =
            limit > 0 && is_sorted_by_key && !range.has_filters() && range.revision == 0;
        let record_count = if is_limited {
            SCAN_RECORDS_MAX.min(limit + 1 + deleted_count)
        } else {
            SCAN_RECORDS_MAX
        };
        let bounds = remaining_range(&range.key, &range.end, reverse, next_key);
        let revision = range.revision.to_native();
        match revision == 0 || revision >= self.kv.store.revision {
            true => self.add_range(bounds, reverse, record_count),
            false => self.add_records(ScanRange { reverse, ..scan_range(bounds) }, record_count),
        }
    }

    /// The number of deleted keys in a range, or an upper bound if counting would read from the disk.
    fn deleted_count_max(&self, range: ScanRange<'_>) -> usize {
        let store = &self.kv.store;
        let is_in_memory = |key| store.is_deleted_in_memory(key, self.meter).is_some();
        let can_count = store.tables[DELETED_KEYS].evicted_count() == 0
            || range.end.into_iter().chain([range.from]).all(is_in_memory);

        let count = can_count.then(|| store.count_deleted_keys(range, Fallible::retry(self.meter)));
        count.and_then(Result::ok).unwrap_or(store.deleted_key_count()) as usize
    }

    fn add_step(&mut self, step: &ArchivedStep, next_key: Option<&[u8]>) {
        match step {
            _ if self.is_full() => {}
            ArchivedStep::Put(put) => self.add_key(&put.key),
            ArchivedStep::Delete(delete) => self.add_range(
                remaining_range(&delete.key, &delete.end, false, next_key),
                false,
                SCAN_RECORDS_MAX,
            ),
            ArchivedStep::Range(range) => self.add_read(range, next_key),
            ArchivedStep::Node(_) => {}
        }
    }

    /// Requests the leaves for up to `max_keys` keys of a lease, starting at the key `from`.
    fn add_lease_keys(&mut self, lease: u64, from: &[u8], max_keys: usize) {
        let store = &self.kv.store;
        let meter = self.meter;
        for key in store.lease_keys(lease, from, meter).take(self.reserve_records(max_keys)) {
            if self.is_full() {
                break;
            }
            if !store.is_covered(&key, meter) {
                self.add_key(&key);
            }
        }
    }

    /// Looks at the next `change_count` changes that compaction will free, and requests the leaves
    /// of the keys that they deleted.
    fn add_compacted_keys(&mut self, change_count: usize) {
        let kv = self.kv;
        let meter = self.meter;
        if kv.store.history.last_lost_block().is_some() {
            self.is_exact = false;
        } else if kv.is_freeing_history {
            let history = &kv.store.history;
            let first = kv.store.first_unfreed_change;
            // Read at most one evicted block, and none that is known to hold no deletion.
            let has_deletions = || {
                history.skip_entries(first, 1, |_| true).is_none()
                    && history.cache_entry(first, meter)
            };
            let limit = history
                .evicted_run_len(first)
                .map_or(usize::MAX, |len| if has_deletions() { len } else { 0 });
            let change_count = self.reserve_records(change_count.min(limit));
            self.for_each_change(first, change_count, |prefetcher, change| {
                if change.is_deletion {
                    prefetcher.add_compacted_key(change.key);
                }
            });
        }
    }

    /// Compaction reads the record of a key only if that key is still deleted.
    fn add_compacted_key(&mut self, key: &[u8]) {
        match self.kv.store.is_deleted_in_memory(key, self.meter) {
            Some(true) => self.add_key(key),
            Some(false) => {}
            None => self.add_deleted_key(key),
        }
    }

    /// Visits the `count` changes from number `first` on.
    fn for_each_change(
        &mut self,
        first: u64,
        count: usize,
        visit: impl Fn(&mut Self, &Change<'_>),
    ) {
        let kv = self.kv;
        let mut changes = kv.store.changes(first, Fallible::retry(self.meter));
        for _ in 0..count {
            match changes.try_next() {
                Ok(Some((_, change))) => visit(self, &change),
                // After an error, the command or query meets the same block itself.
                Ok(None) | Err(_) => break,
            }
        }
    }

    /// Requests the leaves for a history query.
    fn add_events(&mut self, request: &ArchivedHistoryQuery) {
        let store = &self.kv.store;
        let revision = request.revision.to_native();
        let event = store.find_event(
            revision,
            request.sub_revision.to_native(),
            Fallible::retry(self.meter),
        );
        let Ok((first_change, position)) = event else { return };

        if let Some(tombstone) = store.tombstones.get(first_change)
            && let Some((_, from)) = tombstone.resume_point(request, position)
        {
            return self
                .add_records(ScanRange { from: &from, ..tombstone.range() }, SCAN_RECORDS_MAX);
        }
        self.for_each_change(first_change, SCAN_RECORDS_MAX, |prefetcher, change| {
            if ops::in_range(change.key, &request.key, &request.end) {
                prefetcher.add_key(change.key);
            }
        });
    }

    fn add_written_key(&mut self, user: u32, key: Option<&[u8]>) {
        if let Some(key) =
            key.filter(|key| self.kv.authorize_key_write(user, key, self.meter).is_ok())
        {
            self.add_key(key);
        }
    }

    fn add_op(&mut self, user: u32, op: &ArchivedOp, next_key: Option<&[u8]>) {
        // A denied operation reads nothing, so it must not make the log wait for the disk.
        if self.kv.is_denied_at_once(user, op, self.meter) {
            return;
        }
        match op {
            ArchivedOp::Put(put) => self.add_key(&put.key),
            ArchivedOp::Delete(delete) => self.add_range(
                remaining_range(&delete.key, &delete.end, false, next_key),
                false,
                SCAN_RECORDS_MAX,
            ),
            ArchivedOp::Revoke { lease } => {
                self.add_lease_keys(lease.to_native(), &[], STEP_DELETIONS_MAX)
            }
            ArchivedOp::Grant(_) => {}
            ArchivedOp::Compact { .. } => self.is_exact = false,
            ArchivedOp::Txn(txn) => {
                for node in txn.nodes.iter() {
                    for compare in node.compares.iter() {
                        self.add_range(
                            (&compare.key, &compare.end),
                            false,
                            self.kv.page_sizes.compared_records.max(SCAN_RECORDS_MAX),
                        );
                    }
                    node.then
                        .iter()
                        .chain(node.otherwise.iter())
                        .for_each(|step| self.add_step(step, None));
                }
            }
        }
    }

    /// Requests the leaves for the next turn of a write. While an earlier write is unfinished, this
    /// may request too few leaves for a later write. That is harmless, because the leaves of each
    /// write are requested again just before it runs.
    fn add_write(&mut self, user: u32, ops: WriteOps<'_>) {
        let kv = self.kv;
        if let Some(compare) = &kv.plan_state.paused_compare {
            self.add_range(
                (&compare.next_key, &compare.end),
                false,
                kv.page_sizes.compared_records,
            );
        }

        let execution = self.kv.execution.as_ref();
        let first_index = execution.map_or(0, |execution| execution.op_index);
        let mut rest = (first_index..ops.count()).map_while(|index| ops.get(index));
        let (items, mut next_key) =
            execution.map_or((&[][..], None), |execution| execution.remaining());
        match rest.next() {
            Some(op @ ArchivedOp::Txn(_)) if !items.is_empty() => {
                for step in items.iter().filter_map(|item| item.step(op)) {
                    self.add_step(step, next_key.take());
                }
            }
            Some(op) => self.add_op(user, op, next_key),
            None => {}
        }

        while let Some(op) = rest.next().filter(|_| !self.is_full()) {
            self.meter.charge_each(Rate::ITEM, 1);
            self.add_op(user, op, None);
        }
    }
}

impl Kv {
    /// The number of records that a range query may visit. The number is lower if the records are
    /// large, because all visited records must fit in memory at once.
    pub(super) fn page_records(&self, range: &ArchivedRange) -> usize {
        if range.end.is_empty() || range.sort != ArchivedSort::Key {
            return SCAN_RECORDS_MAX;
        }
        let limit = range.limit.to_native() as usize;
        let reverse = range.flags.to_native() & flag::DESCEND != 0;
        let record_count = if limit > 0 && !range.has_filters() {
            SCAN_RECORDS_MAX.min(limit + 1)
        } else {
            SCAN_RECORDS_MAX
        };
        let range = ScanRange {
            from: &range.key,
            end: Some(&range.end[..]).filter(|end| *end != [0]),
            reverse,
        };
        self.store.tables[KEYS]
            .record_limit(range, record_count)
            .map_or(SCAN_RECORDS_MAX, |max| max.min(SCAN_RECORDS_MAX))
    }

    pub(super) fn prefetch_command(
        &self,
        command: &Command<'_>,
        prefetch: &mut PrefetchSet,
        meter: &Meter,
    ) -> bool {
        let mut prefetcher =
            Prefetcher { may_write: true, ..Prefetcher::new(self, prefetch, meter) };
        let payload = command.payload;
        let user = command.envelope.principal;
        match command.envelope.kind {
            ops::WRITE => self
                .open_write(payload)
                .into_iter()
                .for_each(|write| prefetcher.add_write(user, write)),
            ops::PUT => prefetcher.add_written_key(user, ops::PlainPut::parse_key(payload)),
            ops::UPDATE => prefetcher
                .add_written_key(user, GuardedPut::parse(payload).map(|update| update.put.key)),
            ops::EXPIRE => {
                if let Some(lease) = payload.first_chunk() {
                    prefetcher.add_lease_keys(u64::from_le_bytes(*lease), &[], STEP_DELETIONS_MAX);
                }
            }
            ops::COMPACT_STEP => match self.store.compacted_tombstone() {
                Some(tombstone) => {
                    prefetcher.add_records(tombstone.range(), self.cleanup_records())
                }
                None => prefetcher.add_compacted_keys(2 * SCAN_RECORDS_MAX),
            },
            MOVE => {
                match MoveOp::decode(payload).map(|(_, op)| op) {
                    Some(MoveOp::Load { changes } | MoveOp::Follow { changes, .. }) => {
                        let changes = follow::parse_changes(&changes).unwrap_or_default();
                        let done_count = self.execution.as_ref().map_or(0, |done| done.op_index);
                        for change in changes.iter().skip(done_count).take(RECORDS_PER_TURN) {
                            prefetcher.add_key(change.record.key);
                        }
                    }
                    Some(MoveOp::Clear) => prefetcher
                        .add_records(scan_range((&[0], &[0])), follow::CLEARED_RECORDS_MAX),
                    _ => {}
                }
                return false;
            }
            _ => return prefetcher.is_exact,
        }
        prefetcher.add_compacted_keys(2); // Every write also frees some compacted history.
        prefetcher.is_exact && !prefetcher.is_full()
    }

    /// Adds the leaves that a query needs to `prefetch`. Returns true if the query reads a single
    /// key.
    pub(super) fn prefetch_query(
        &self,
        query: &[u8],
        prefetch: &mut PrefetchSet,
        meter: &Meter,
    ) -> bool {
        let mut prefetcher = Prefetcher::new(self, prefetch, meter);
        match Query::open(ops::strip_view_prefix(query).unwrap_or(query)) {
            Some(ArchivedQuery::Range(range)) => {
                prefetcher.remaining_records = self.page_records(range);
                prefetcher.add_read(range, None);
                return range.end.is_empty() && ops::strip_view_prefix(query).is_none();
            }
            Some(ArchivedQuery::Lease { lease, keys: true, from }) => {
                prefetcher.add_lease_keys(lease.to_native(), from, SCAN_RECORDS_MAX)
            }
            // A history query also reads `KEYS`, because the newest version of each key is stored
            // there.
            Some(ArchivedQuery::HistoryQuery(history))
                if history.revision > 0
                    && self.store.has_resident_changes(history.revision.to_native()) =>
            {
                prefetcher.add_events(history)
            }
            _ => {}
        }
        false
    }
}
