//! Commands that take more than one turn. The apply stage serves no queries meanwhile, because they
//! would see a partial result.

use std::collections::BTreeSet;

use quorate_api::{ApplyContext, Effects, LongCommands, Meter, Rate};
use quorate_tables::Command;
use quorate_tables::access::{Access, Required};

use super::apply::{RequestContext, STEP};
use super::changes::{self, StoredAcl};
use super::jute::Reader;
use super::keeper::SubtreeDeletion;
use super::multi::MultiState;
use super::node::NodeMeta;
use super::ops::{Change, kind, op};
use super::store::{Slice, table};
use super::{Tree, paths, quota};

/// A command in progress.
#[derive(Default)]
pub struct Execution {
    /// The offset in `Effects::reply` at which the command's reply begins. `changes_offset` is its
    /// counterpart for `Effects::changes`.
    pub reply_offset: usize,
    pub changes_offset: usize,
    /// Whether the command has taken a zxid.
    pub has_zxid: bool,
    pub task: Task,
}

/// The remaining work of a command.
#[derive(Default)]
pub enum Task {
    /// Only the final steps remain: counting quota usage and the references to ACLs.
    #[default]
    Cleanup,
    /// Deletes the ephemeral znodes of an ended session.
    EndSession { session: u64, ephemerals: BTreeSet<Vec<u8>> },
    /// Executes the remaining parts of a multi, and then commits or discards its changes.
    Multi(MultiState),
    /// Continues a `removeRecursive` that is not part of a multi.
    DeleteSubtree(SubtreeDeletion),
}

/// The end of a session counts as a long command from this many ephemeral znodes on.
const MANY_EPHEMERALS: u64 = 100;

/// The session that a command ends, if it ends one.
pub(super) fn ended_session(command: &Command<'_>) -> Option<u64> {
    match command.envelope.kind {
        kind::CLOSE_SESSION => Some(command.envelope.session),
        kind::EXPIRE_SESSION => command.payload.first_chunk().map(|id| u64::from_be_bytes(*id)),
        _ => None,
    }
}

impl LongCommands for Tree {
    /// Whether a command may delete far more znodes than it names.
    fn may_take_long(&self, command: &Command<'_>, _: &Meter) -> bool {
        super::ops::opcode_of(command.envelope.kind) == op::REMOVE_RECURSIVE
            || ended_session(command)
                .is_some_and(|session| self.store.ephemeral_count_of(session) >= MANY_EPHEMERALS)
    }
}

impl Tree {
    /// Works on the task for one turn. Returns true when it has finished.
    pub(super) fn run_task(
        &mut self,
        ctx: &ApplyContext,
        command: &Command<'_>,
        task: &mut Task,
        effects: &mut Effects,
        meter: &Meter,
    ) -> bool {
        let is_done = match task {
            Task::Cleanup => true,
            Task::EndSession { session, ephemerals } => {
                self.delete_ephemerals(*session, ephemerals, &mut effects.changes, meter)
            }
            Task::Multi(multi) => {
                let (request, record) = RequestContext::parse(ctx, command, self.zxid, meter)
                    .expect("the command was parsed in its first turn");
                self.multi_step(&request, record, multi, effects)
            }
            Task::DeleteSubtree(deletion) => {
                let parsed_command = RequestContext::parse(ctx, command, self.zxid, meter)
                    .and_then(|(request, record)| {
                        Some((
                            request,
                            Change::read(op::REMOVE_RECURSIVE, &mut Reader::new(record)).ok()??,
                        ))
                    });
                let (request, change) =
                    parsed_command.expect("the command was parsed in its first turn");
                self.apply_single(&request, op::REMOVE_RECURSIVE, &change, deletion, effects)
            }
        };
        if is_done {
            *task = Task::Cleanup;
        }
        is_done
            && quota::count_step(&mut self.store, meter)
            && self.store.write_acl_references(meter)
    }

    /// Ends a session. `run_task` deletes its ephemeral znodes as part of the same command.
    pub(super) fn end_session(&mut self, session: u64, meter: &Meter) {
        if self.sessions.close(&mut self.store.tables[table::SESSIONS], session, meter) {
            self.task =
                Task::EndSession { session, ephemerals: self.store.take_ephemerals(session) };
        }
    }

    fn delete_ephemerals(
        &mut self,
        session: u64,
        ephemerals: &mut BTreeSet<Vec<u8>>,
        events: &mut Vec<u8>,
        meter: &Meter,
    ) -> bool {
        let access = self.store.required(meter);
        while let Some(first_path) = ephemerals.first() {
            let awaits_repair = self.store.awaits_repair(access, |access| {
                // Try both leaves, so that their repairs run in parallel.
                let node = self.store.node(first_path, access);
                node.and(self.store.node(paths::split(first_path).0, access))
            });
            if awaits_repair {
                return false;
            }

            self.delete_siblings(ephemerals, events, access);
            if !ephemerals.is_empty() && self.store.should_yield(Slice::of(meter)) {
                return false;
            }
        }

        changes::write_session_ended(session, events);
        true
    }

    /// Deletes the first znode, and the siblings that follow it within this turn. Writes their
    /// parent only once.
    fn delete_siblings(
        &mut self,
        ephemerals: &mut BTreeSet<Vec<u8>>,
        events: &mut Vec<u8>,
        access: Required<'_>,
    ) {
        let meter = access.meter();
        let Some(first_path) = ephemerals.pop_first() else { return };
        let parent_path = paths::split(&first_path).0;
        let mut parent = self.node_meta(parent_path, access).expect("a node has a parent");
        parent.pzxid = parent.pzxid.max(self.zxid);
        self.delete_ephemeral(&first_path, &mut parent, events, access);

        while let Some(path) = ephemerals.first()
            && paths::split(path).0 == parent_path
            && !self.store.should_yield(Slice::of(meter))
            && !self.store.awaits_repair(access, |access| self.store.node(path, access))
        {
            self.delete_ephemeral(path, &mut parent, events, access);
            ephemerals.pop_first();
        }
        self.store.put_meta(parent_path, &parent, meter);
    }

    fn delete_ephemeral(
        &mut self,
        path: &[u8],
        parent: &mut NodeMeta,
        events: &mut Vec<u8>,
        access: Required<'_>,
    ) {
        let meter = access.meter();
        meter.charge(STEP.cost(1) + Rate::PARSE.cost(path.len()));

        let node = self.node_meta(path, access).expect("an indexed ephemeral znode exists");
        let acls = [node.acl, parent.acl].map(|acl| StoredAcl::read(&self.store, acl, meter));
        self.scratch.changes.deleted(path, acls, events);

        self.store.remove_ephemeral(path, &node, meter);
        parent.children -= 1;
        quota::update_usage(&mut self.store, path, -i64::from(node.data_len), -1, meter);
    }
}
