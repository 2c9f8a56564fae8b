//! Handles lost keys. See `quorate_api::loss`.

use quorate_api::Meter;
use quorate_api::loss::{KeyRange, Loss, LostRange};
use quorate_tables::access::{AlwaysOk, Cursor};
use quorate_tables::table::ScanRange;
use quorate_tables::{Command, Table};

use super::Kv;
use super::deleted_keys::is_old_deletion;
use super::ops::{self, ArchivedOp, ArchivedStep, GuardedPut, Write};
use super::store::{DELETED_KEYS, KEYS, table_key};
use super::version::split_record;

/// Whether the lost leaf only lists deleted keys. A drop of such a leaf loses no data.
pub(super) fn is_deleted_keys(range: &LostRange) -> bool {
    usize::from(range.table[1]) == DELETED_KEYS.position()
}

pub(super) fn is_blocked_by(command: &Command<'_>, loss: &Loss) -> bool {
    let is_history = loss.range.is_history();
    // The range of a leaf of `DELETED_KEYS` names only its first key.
    let lost_keys =
        if is_deleted_keys(&loss.range) { &loss.neighbourhood } else { &loss.range.keys };
    let has_key = |key: &[u8]| !is_history && lost_keys.contains(key);
    let has_range = |key: &[u8], end: &[u8]| match end {
        _ if is_history => false,
        [] => has_key(key),
        [0] => loss.neighbourhood.overlaps(key, &[]),
        _ => {
            loss.neighbourhood.overlaps(key, end)
                || loss.neighbourhood.contains(end)
                || has_key(key)
        }
    };
    let blocks_step = |step: &ArchivedStep| match step {
        ArchivedStep::Put(put) => has_key(&put.key),
        ArchivedStep::Delete(delete) => has_range(&delete.key, &delete.end),
        ArchivedStep::Range(range) => {
            has_range(&range.key, &range.end) || is_history && range.revision != 0
        }
        ArchivedStep::Node(_) => false,
    };
    let blocks_op = |op: &ArchivedOp| match op {
        ArchivedOp::Put(put) => has_key(&put.key),
        ArchivedOp::Delete(delete) => has_range(&delete.key, &delete.end),
        ArchivedOp::Revoke { lease } => loss.owners.contains(&lease.to_native()),
        ArchivedOp::Grant(_) => false,
        ArchivedOp::Compact { .. } => loss.blocks_cleanup,
        ArchivedOp::Txn(txn) => txn.nodes.iter().any(|node| {
            node.compares.iter().any(|compare| has_range(&compare.key, &compare.end))
                || node.then.iter().chain(node.otherwise.iter()).any(blocks_step)
        }),
    };
    match command.envelope.kind {
        ops::WRITE => {
            Write::open(command.payload).is_some_and(|write| write.ops.iter().any(blocks_op))
        }
        ops::PUT => ops::PlainPut::parse_key(command.payload).is_some_and(has_key),
        ops::UPDATE => {
            GuardedPut::parse(command.payload).is_some_and(|update| has_key(update.put.key))
        }
        ops::COMPACT_STEP => loss.blocks_cleanup,
        ops::EXPIRE => command
            .payload
            .first_chunk()
            .is_some_and(|id| loss.owners.contains(&u64::from_le_bytes(*id))),
        _ => false,
    }
}

impl Kv {
    /// Whether the cleanup of a range tombstone reads a leaf in this range.
    pub(super) fn has_range_tombstone_in(&self, keys: &KeyRange) -> bool {
        let mut ranges = self.store.tombstones.iter().map(|tombstone| tombstone.range());
        ranges.any(|range| {
            keys.overlaps(range.from, range.end.unwrap_or_default())
                || range.end.is_some_and(|end| keys.contains(end))
        })
    }

    /// The keys in a range that are attached to a lease, each with its lease.
    pub(super) fn attachments_in(
        &self,
        keys: &KeyRange,
        meter: &Meter,
    ) -> impl Iterator<Item = (u64, Vec<u8>)> {
        self.store.attachments(Vec::new(), meter).filter(|(_, key)| keys.contains(key))
    }

    pub(super) fn recount(&mut self, dropped_ranges: &[LostRange], meter: &Meter) {
        let attachments =
            dropped_ranges.iter().flat_map(|range| self.attachments_in(&range.keys, meter));
        for (lease, key) in Vec::from_iter(attachments) {
            self.store.detach(&key, lease, meter);
        }

        let store = &mut self.store;
        let access = store.required(meter);
        for LostRange { keys, .. } in dropped_ranges {
            let tombstones = store.tombstones.clone();
            let end = (!keys.end.is_empty()).then_some(&keys.end[..]);
            for (range, tombstone) in
                tombstones.split(ScanRange { from: &keys.start, end, reverse: false })
            {
                let Some(tombstone) = tombstone else { continue };
                let keys =
                    store.indexed_keys(tombstone, range, access).always_ok().into_vec().always_ok();
                keys.iter().for_each(|key| store.index_key(key, false, meter));
            }
        }

        store.live_keys = 0;
        store.live_bytes = 0;
        store.old_deleted_keys = Table::for_index();

        let keys = store.tables[KEYS.position()].view();
        keys.as_paged()
            .for_each_record(access, |key, record| match split_record(record) {
                (change, version) if version.is_live() => {
                    store.live_keys += u64::from(store.tombstones.covering(key, change).is_none());
                    store.live_bytes += (key.len() + record.len()) as u64;
                }
                (_, version) if is_old_deletion(version) => {
                    store.old_deleted_keys.put(table_key(key), &[], meter);
                }
                _ => _ = store.tables[DELETED_KEYS].put(table_key(key), &[], meter),
            })
            .always_ok();
    }

    /// Raises the revision, and compacts the whole history. During a move, the revisions must
    /// remain etcd's.
    pub(super) fn bump_and_compact(&mut self, distance: u64) {
        if self.move_state.is_primary() && !self.move_state.is_reverse_replicating() {
            self.store.revision += distance;
            self.compact(self.store.revision).expect("the revision is new");
        }
    }

    /// Has the effect of a complete compaction, but does not read the history.
    pub(super) fn discard_history(&mut self, meter: &Meter) {
        self.store.history.clear();
        self.store.first_unfreed_change = self.store.history.end();
        self.store.change_bytes = 0;
        self.store.compact_revision = self.store.revision;
        self.is_freeing_history = self.store.needs_cleanup(meter);
        self.store.purge_deleted_keys(meter);
    }
}
