//! Restores the catalog from a Consul snapshot. Operations are staged in a separate table, and one
//! command then rebuilds the catalog from them. Readers see the old state until that command ends.

use quorate_api::{ApplyContext, Effects, Progress};
use quorate_base::meter::Meter;
use quorate_frames::reply::{self, Status};
use quorate_tables::access::{AlwaysOk, Cursor, Required};
use quorate_tables::{Table, Timers};

use super::acl::AclKind;
use super::execution::{Executor, Step};
use super::fields::{FieldReader, FieldWriter};
use super::ops::{ABORT_RESTORE, CONDITION_FAILED, Op, Verb};
use super::permissions::ANONYMOUS;
use super::reader::Reader;
use super::records::{Check, Coordinate, Node, Service};
use super::tables::TableId;
use super::topics::{Notification, TOPIC_COUNT, Topic};
use super::{Catalog, SERF_CHECK_ID, SERVER_SERVICE, State};

/// The key in the `RestoreStaging` table that holds the id of the current restore.
const RESTORE_ID_KEY: &[u8; 1] = b"w";

/// Encodes the operations that register this cluster's servers again after a restore has emptied
/// the catalog.
fn server_ops(state: Reader<'_, Required<'_>>) -> Vec<u8> {
    let mut ops = Vec::new();
    let instances = state.instances(SERVER_SERVICE).always_ok().into_items();
    for (node, service) in instances.filter(|(_, service)| service.id == SERVER_SERVICE) {
        let name = node.name;
        Op::Node(Verb::Set, Node { modify: 0, ..node }).write(&mut ops);
        if let Some(check) = state.check(name, SERF_CHECK_ID) {
            Op::Check(Verb::Set, name, Check { modify: 0, ..check }).write(&mut ops);
        }
        Op::Service(Verb::Set, name, Service { modify: 0, ..service }).write(&mut ops);
        Op::ServerAlive(name).write(&mut ops);
        if let Some(coordinate) = state.coordinate(name) {
            Op::SetCoordinate(Coordinate { modify: 0, ..coordinate }).write(&mut ops);
        }
    }
    ops
}

/// Encodes the operations that recreate the built-in policies and the anonymous token. They have no
/// effect on records that the snapshot contains.
fn builtin_acl_ops(state: Reader<'_, Required<'_>>, index: u64) -> Vec<u8> {
    let mut ops = Vec::new();
    Op::SetIndexes(0, index).write(&mut ops);
    for kind in [AclKind::Policy, AclKind::Token] {
        for (id, grant) in
            state.grants(kind).always_ok().into_items().take_while(|(id, _)| id[..15] == [0; 15])
        {
            Op::Grant(Verb::Cas, kind, id, grant).write(&mut ops);
        }
    }
    ops
}

impl Reader<'_> {
    /// The id of the restore whose operations are staged, and a number that grows with each slice.
    pub fn staged_restore(self) -> Option<(u64, u64)> {
        let id = FieldReader(self.get(TableId::RestoreStaging, RESTORE_ID_KEY)?).number()?;
        Some((id, self.table(TableId::RestoreStaging).len()))
    }
}

impl Executor<'_> {
    /// Applies `ops::STAGE_RESTORE`.
    pub(super) fn stage_restore(&mut self, payload: &[u8], effects: &mut Effects) {
        let mut fields = FieldReader(payload);
        let restore_id = fields.number().unwrap_or(0);
        let slice_number = fields.number().unwrap_or(0);
        let staging_table = self.state.table_mut(TableId::RestoreStaging);
        if slice_number == 0 {
            *staging_table = Table::new();
            staging_table.put(RESTORE_ID_KEY, &restore_id.to_le_bytes(), self.meter);
        }
        let is_current =
            staging_table.get(RESTORE_ID_KEY, self.meter) == Some(&restore_id.to_le_bytes()[..]);
        if is_current && slice_number == ABORT_RESTORE {
            *staging_table = Table::new();
        } else if is_current {
            self.state.put(
                TableId::RestoreStaging,
                &[&b"o"[..], &slice_number.to_be_bytes()].concat(),
                fields.0,
            );
        }
        let start = reply::begin(&mut effects.reply);
        let flags = if is_current { 0 } else { CONDITION_FAILED };
        reply::finish(&mut effects.reply, start, Status::Ok, flags, self.state.index);
    }

    /// Applies `ops::RESTORE`. `is_resumed` is true after the first turn.
    pub(super) fn restore_all(
        &mut self,
        payload: &[u8],
        is_resumed: bool,
        effects: &mut Effects,
    ) -> Progress {
        let mut fields = FieldReader(payload);
        let restore_id = fields.number().unwrap_or(0);
        let last_index = fields.number().unwrap_or(0);
        if !is_resumed {
            if self.state.table(TableId::RestoreStaging).get(RESTORE_ID_KEY, self.meter)
                != Some(&restore_id.to_le_bytes()[..])
            {
                self.end_command(effects);
                reply::write_status(&mut effects.reply, Status::Malformed, self.state.index);
                return Progress::Done;
            }
            // The saved state must not keep the slices alive after they have been applied.
            let staging_table = std::mem::take(self.state.table_mut(TableId::RestoreStaging));
            self.save_state();

            // Continue above both this cluster's index and the snapshot's, so that no client sees
            // the index go backwards.
            self.execution.restored_index = self.execution.index.max(last_index.saturating_add(1));
            let server_operations = server_ops(self.state.read());
            let builtin_operations =
                builtin_acl_ops(self.state.read(), self.execution.restored_index);
            *self.state = State { index: self.state.index, ..State::default() };
            *self.timers = Timers::default();
            *self.heartbeats = Timers::default();
            // Steps form a stack, so the servers are restored first and the built-in ACL records
            // last.
            self.execution.push_step(Step::Replay { ops: builtin_operations, offset: 0 });
            self.execution.push_step(Step::ReplayStaged(staging_table.into()));
            self.execution.push_step(Step::Replay { ops: server_operations, offset: 0 });
        }
        if self.run_steps(false) == Ok(Progress::Pending) {
            return Progress::Pending;
        }

        let index = self.execution.restored_index;
        self.execution.index = index;
        self.execution.has_changed = true;
        self.state.topic_indexes = [index; TOPIC_COUNT];
        self.state.reaped_index = index;
        let tokens = self.state.read().grants(AclKind::Token).always_ok();
        if tokens.into_items().all(|(id, _)| id == ANONYMOUS) {
            // Without tokens, a new bootstrap must be possible.
            self.state.topic_indexes[Topic::Bootstrap as usize] = 0;
        }
        self.notify(Notification::All);
        self.end_command(effects);
        reply::write_status(&mut effects.reply, Status::Ok, index);
        Progress::Done
    }

    /// Removes the next slice of operations from `staging_table` and queues a step that applies it.
    /// Returns `None` if no slice remains.
    pub(super) fn schedule_staged_slice(&mut self, staging_table: &mut Table) -> Option<()> {
        let (key, ops) = staging_table.first_from(b"o", self.meter)?;
        let key = key.to_vec();
        let ops = ops.to_vec();
        staging_table.remove(&key, self.meter);
        if key.starts_with(b"o") {
            self.execution.push_step(Step::Replay { ops, offset: 0 });
        }
        Some(())
    }

    /// Applies the operation at `offset` and advances past it. Returns `None` if no operation
    /// remains. Ignores failures, such as a lock whose session no longer exists.
    pub(super) fn replay(&mut self, ops: &[u8], offset: &mut usize) -> Option<()> {
        let mut fields = FieldReader(&ops[*offset..]);
        let op = Op::take(&mut fields)?;
        *offset = ops.len() - fields.0.len();
        let _ = self.apply_op(&op, false);
        self.execution.results.clear();
        Some(())
    }
}

/// Builds a catalog offline from another system's data.
#[derive(Default)]
pub struct CatalogImporter {
    catalog: Catalog,
    slice_number: u64,
}

impl CatalogImporter {
    /// Adds a group of encoded operations. `finish` applies the groups in order.
    pub fn add_slice(&mut self, ops: &[u8], meter: &Meter) {
        let mut payload = Vec::new();
        encode_stage_restore(&mut payload, 0, self.slice_number, ops);
        self.slice_number += 1;
        self.catalog.executor(meter).stage_restore(&payload, &mut Effects::default());
    }

    /// Applies the added operations and returns the catalog. `last_index` is the highest index of
    /// the source system.
    pub fn finish(mut self, last_index: u64, meter: &Meter) -> Catalog {
        let payload = [0, last_index].map(u64::to_le_bytes).concat();
        let mut effects = Effects::default();
        let mut is_resumed = false;
        self.catalog.execution.begin(&ApplyContext::default(), &self.catalog.state);
        while self.catalog.executor(meter).restore_all(&payload, is_resumed, &mut effects)
            == Progress::Pending
        {
            is_resumed = true;
        }
        self.catalog
    }
}

/// Appends the payload of a `STAGE_RESTORE` command.
pub fn encode_stage_restore(out: &mut Vec<u8>, restore_id: u64, slice_number: u64, ops: &[u8]) {
    out.put_number(restore_id);
    out.put_number(slice_number);
    out.extend_from_slice(ops);
}
