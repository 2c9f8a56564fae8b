//! Builds and maintains the copy of the source system's keys during a move. A small command may
//! replace many large values, so it yields between two keys by setting `Kv::execution`.

use quorate_api::{ApplyContext, Effects, Meter};
use quorate_base::Nanos;
use quorate_frames::reply::Status;
use quorate_tables::History;
use quorate_tables::access::AlwaysOk;

use super::changes::KeyChange;
use super::execution::Execution;
use super::lease::{LeaseRecord, TIMER_BYTES, ttl_nanos};
use super::move_state::Verification;
use super::ops::{KEY_MAX, PutRef, Record, reply_flag};
use super::store::{KEYS, LEASE_KEYS, LEASES};
use super::{Kv, WatchDetail};

/// The number of records that one `MoveOp::Clear` removes from each table. This is a rule of the
/// replicated state.
pub(super) const CLEARED_RECORDS_MAX: usize = 250;

/// Appends a change for `MoveOp::Load` or `MoveOp::Follow`, encoded as `sub-revision u64 | record`.
pub fn put_change(change: &KeyChange<'_>, out: &mut Vec<u8>) {
    let version = if change.is_deletion { 0 } else { change.record.version };
    out.extend_from_slice(&u64::from(change.revision.1).to_le_bytes());
    Record { mod_revision: change.revision.0, version, ..change.record }.write(true, out);
}

/// Decodes the changes that `put_change` wrote. Callers decode all changes before they apply any,
/// so that a malformed command changes nothing.
pub(super) fn parse_changes(mut bytes: &[u8]) -> Result<Vec<KeyChange<'_>>, Status> {
    let mut changes = Vec::new();
    while let Some((sub_revision, rest)) = bytes.split_first_chunk() {
        bytes = rest;
        let record =
            Record::decode(&mut bytes).filter(|record| (1..=KEY_MAX).contains(&record.key.len()));
        let record = record.ok_or(Status::Malformed)?;
        changes.push(KeyChange::new(
            (record.mod_revision, u64::from_le_bytes(*sub_revision) as u32),
            record,
        ));
    }
    Ok(changes)
}

impl Kv {
    /// Removes a bounded number of keys and leases. Returns the reply flag `MORE` if it must be
    /// called again. The last call clears the history and returns 0.
    pub(super) fn clear(&mut self, meter: &Meter) -> u16 {
        let mut execution = self.execution.take().unwrap_or_else(|| self.begin_execution());
        while execution.op_index < CLEARED_RECORDS_MAX
            && let Some(key) = self.first_key_of(KEYS.position(), meter)
        {
            self.store.purge(&key, meter);
            execution.op_index += 1;
            if self.store.should_yield(meter) {
                self.execution = Some(execution);
                return reply_flag::MORE;
            }
        }

        let had_leases = self.clear_leases(meter);
        self.is_freeing_history = false;
        if execution.op_index > 0 || had_leases {
            return reply_flag::MORE;
        }

        let store = &mut self.store;
        store.clear_tombstones(meter);
        if store.needs_cleanup(meter) {
            store.clean_up(CLEARED_RECORDS_MAX, meter);
            return reply_flag::MORE;
        }

        store.first_unfreed_change = std::mem::take::<History>(&mut store.history).end();
        store.history.start_at(store.first_unfreed_change);
        store.revision = 1;
        store.compact_revision = 0;
        store.change_bytes = 0;
        self.move_state.partial_changes = 0;
        self.release_all_history();
        0
    }

    /// Removes some leases and attachments. Returns false if there were none.
    fn clear_leases(&mut self, meter: &Meter) -> bool {
        let is_empty =
            self.store.tables[LEASE_KEYS].is_empty() && self.store.tables[LEASES].is_empty();
        for _ in 0..CLEARED_RECORDS_MAX {
            if let Some(key) = self.first_key_of(LEASE_KEYS, meter) {
                self.store.tables[LEASE_KEYS].remove(&key, meter);
            }
            if let Some(Ok(lease)) = self.first_key_of(LEASES, meter).map(<[u8; 8]>::try_from) {
                self.remove_lease(u64::from_be_bytes(lease), meter);
            }
        }
        !is_empty
    }

    fn first_key_of(&mut self, table: usize, meter: &Meter) -> Option<Vec<u8>> {
        let access = self.store.required(meter);
        let first_record = self.store.tables[table].as_paged().first_from(&[], access).always_ok();
        first_record.map(|(key, _)| key.to_vec())
    }

    /// Adds one version from a snapshot. Versions must arrive in the order of their revisions.
    pub(super) fn import(&mut self, change: &KeyChange<'_>, meter: &Meter) {
        let record = &change.record;
        self.store.revision = self.store.revision.max(change.revision.0);
        let lease = if change.is_deletion { 0 } else { record.lease };
        let metadata = Some((record.create_revision, record.version));
        let previous_ref = match change.is_deletion {
            true => self.store.delete(self.level, change.revision.0, record.key, meter),
            false => {
                self.store.put(change.revision, record.key, record.value, lease, metadata, meter)
            }
        };
        self.attach(
            record.key,
            previous_ref.map_or(0, |previous_ref| previous_ref.lease),
            lease,
            meter,
        );
    }

    pub(super) fn load(&mut self, bytes: &[u8], meter: &Meter) -> Result<(), Status> {
        let changes = parse_changes(bytes)?;
        let mut execution = self.execution.take().unwrap_or_else(|| self.begin_execution());

        while let Some(change) = changes.get(execution.op_index) {
            self.import(change, meter);
            execution.op_index += 1;
            if self.store.should_yield(meter) {
                self.execution = Some(execution);
                break;
            }
        }
        Ok(())
    }

    /// Applies the source's changes with their original revisions. A revision may span several
    /// commands, and becomes visible when `complete_revision` reaches it. Fails with `Stale` unless
    /// the copy is at `expected_position` and the changes continue it without a gap.
    pub(super) fn apply_source_changes(
        &mut self,
        ctx: &ApplyContext,
        expected_position: (u64, u32),
        bytes: &[u8],
        complete_revision: u64,
        effects: &mut Effects,
        meter: &Meter,
    ) -> Result<(), Status> {
        let changes = parse_changes(bytes)?;
        let mut execution = match self.execution.take() {
            Some(execution) => execution,
            None if self.is_gapless(expected_position, &changes, complete_revision) => {
                self.begin_following(effects)
            }
            None => return Err(Status::Stale),
        };

        while let Some(change) = changes.get(execution.op_index) {
            let (revision, sub_revision) = change.revision;
            if sub_revision == 0 {
                self.commit(&mut execution, effects);
                execution.reset(execution.op_index);
            }
            if !self.apply_source_change(change, &mut execution, effects, meter) {
                execution.totals.inconsistent_revision.get_or_insert(revision);
            }

            execution.sub_revision = sub_revision + 1;
            execution.op_index += 1;
            if self.store.should_yield(meter) {
                self.execution = Some(execution);
                return Ok(());
            }
        }

        if let Some(revision) = execution.totals.inconsistent_revision {
            let failure = Some(format!(
                "revision {revision} does not continue the copy's version of its key"
            ));
            self.record_verification(Verification { revision, wall_ms: ctx.wall_ms, failure });
        }

        self.move_state.partial_changes = execution.sub_revision;
        if complete_revision > self.store.revision {
            self.commit(&mut execution, effects);
            self.move_state.partial_changes = 0;
        } else if let Some(start) = execution.group_offset {
            effects.changes.truncate(start);
        }

        self.spare_execution = Some(execution);
        self.free_history(2 * changes.len(), 1, meter);
        Ok(())
    }

    fn begin_following(&mut self, effects: &mut Effects) -> Box<Execution> {
        let mut execution = self.begin_execution();
        execution.sub_revision = self.move_state.partial_changes;
        if execution.sub_revision > 0 && self.watch_detail.get() != WatchDetail::Off {
            super::write::begin_group(&mut execution, effects);
            // An earlier command began this revision, and its events were not kept.
            execution.has_omitted_events = true;
        }
        execution
    }

    /// Whether `changes` continue the copy, and end within or at `complete_revision`.
    fn is_gapless(
        &self,
        expected_position: (u64, u32),
        changes: &[KeyChange<'_>],
        complete_revision: u64,
    ) -> bool {
        // `position` holds the last complete revision, and how many changes of the next revision
        // have been applied. Each change must either continue that next revision or begin the
        // revision after it.
        let mut position = (self.store.revision, self.move_state.partial_changes);
        let mut is_gapless = position == expected_position;
        for change in changes {
            let (revision, sub_revision) = change.revision;
            is_gapless &= (revision, sub_revision) == (position.0 + 1, position.1)
                || position.1 > 0 && (revision, sub_revision) == (position.0 + 2, 0);
            position = (revision.saturating_sub(1), sub_revision + 1);
        }
        is_gapless &= complete_revision == position.0
            || position.1 > 0 && complete_revision == position.0 + 1;
        is_gapless
    }

    /// Returns false if the change does not continue the copy's version of its key.
    fn apply_source_change(
        &mut self,
        change: &KeyChange<'_>,
        execution: &mut Execution,
        effects: &mut Effects,
        meter: &Meter,
    ) -> bool {
        let (_, sub_revision) = change.revision;
        let record = change.record;
        if change.is_deletion {
            self.delete_key(record.key, false, execution, effects, meter);
            execution.sub_revision > sub_revision
        } else {
            let put =
                PutRef { key: record.key, value: record.value, lease: record.lease, flags: 0 };
            self.put(&put, execution, effects, meter);
            let new_version = self.store.last_written();
            (new_version.create_revision(), new_version.version())
                == (record.create_revision, record.version)
        }
    }

    /// Copies the source's leases, given as (id, TTL in seconds). A TTL of 0 removes the lease but
    /// keeps its keys, because the source reports their deletions separately.
    pub(super) fn copy_leases(&mut self, leases: &[(u64, u64)], now: Nanos, meter: &Meter) {
        for &(lease, ttl_s) in leases {
            self.remove_lease(lease, meter);
            if ttl_s > 0 {
                self.add_lease(lease, ttl_s, now, meter);
            }
        }
    }

    pub(super) fn add_lease(&mut self, lease: u64, ttl_s: u64, now: Nanos, meter: &Meter) {
        LeaseRecord { ttl_s, renewed_at: Nanos(0) }.put(
            lease,
            &mut self.store.tables[LEASES],
            meter,
        );
        self.timers.set(lease, ttl_nanos(ttl_s), now);
        meter.count_unevictable(TIMER_BYTES as i64);
    }
}
