//! Commands that take more than one turn. The apply stage serves no queries meanwhile, because they
//! would see a partial result.

use std::collections::BTreeSet;

use quorate_api::{ApplyContext, Effects};
use quorate_tables::Command;
use quorate_tables::access::AlwaysOk;

use super::apply::RequestContext;
use super::changes::Change as Event;
use super::jute::Reader;
use super::keeper::SubtreeDeletion;
use super::multi::MultiState;
use super::ops::{Change, kind, op};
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
    /// Only the final steps remain: counting quota usage and removing unused ACLs.
    #[default]
    Cleanup,
    /// Deletes the ephemeral znodes of an ended session.
    EndSession { session: u64, ephemerals: BTreeSet<Vec<u8>> },
    /// Executes the remaining parts of a multi, or rolls it back.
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

impl Tree {
    /// Whether a command may delete far more znodes than it names.
    pub(super) fn may_delete_many(&self, command: &Command<'_>) -> bool {
        super::ops::opcode_of(command.envelope.kind) == op::REMOVE_RECURSIVE
            || ended_session(command)
                .is_some_and(|session| self.store.ephemeral_count_of(session) >= MANY_EPHEMERALS)
    }

    /// Works on the task for one turn. Returns true when it has finished.
    pub(super) fn run_task(
        &mut self,
        ctx: &ApplyContext,
        command: &Command<'_>,
        task: &mut Task,
        effects: &mut Effects,
    ) -> bool {
        let is_done = match task {
            Task::Cleanup => true,
            Task::EndSession { session, ephemerals } => {
                self.delete_ephemerals(*session, ephemerals, effects)
            }
            Task::Multi(multi) => {
                let (request, record) = RequestContext::parse(ctx, command, self.zxid)
                    .expect("the command was parsed in its first turn");
                self.multi_step(&request, record, multi, effects)
            }
            Task::DeleteSubtree(deletion) => {
                let parsed_command =
                    RequestContext::parse(ctx, command, self.zxid).and_then(|(request, record)| {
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
        is_done && quota::count_step(&mut self.store) && self.store.remove_unused_acls()
    }

    /// Ends a session. `run_task` deletes its ephemeral znodes as part of the same command.
    pub(super) fn end_session(&mut self, session: u64) {
        if self.sessions.close(&mut self.store.tables[super::table::SESSIONS], session) {
            self.task =
                Task::EndSession { session, ephemerals: self.store.take_ephemerals(session) };
        }
    }

    fn delete_ephemerals(
        &mut self,
        session: u64,
        ephemerals: &mut BTreeSet<Vec<u8>>,
        effects: &mut Effects,
    ) -> bool {
        let access = self.store.required();
        while let Some(first_path) = ephemerals.first() {
            let read_first = |access| {
                // Try both leaves, so that their repairs run in parallel.
                let node = self.store.node(first_path, access);
                node.and(self.store.node(paths::split(first_path).0, access))
            };
            if self.store.is_budget_exhausted() || self.store.awaits_repair(access, read_first) {
                return false;
            }
            // Write the parent's record only once for each group of consecutive siblings.
            let parent_path = paths::split(first_path).0.to_vec();
            let mut parent = self.node_meta(&parent_path, access).expect("a node has a parent");
            parent.pzxid = parent.pzxid.max(self.zxid);
            while !self.store.is_budget_exhausted()
                && let Some(path) =
                    ephemerals.first().filter(|path| paths::split(path).0 == parent_path)
                && !self.store.awaits_repair(access, |access| self.store.node(path, access))
            {
                let node = self
                    .store
                    .node(path, access)
                    .always_ok()
                    .expect("an indexed ephemeral znode exists");
                let acl = node.acl();
                let data_len = node.data().map_or(0, <[u8]>::len);
                let parent_acl = self.store.acl(parent.acl);
                Event::Deleted { path, acl: self.store.acl(acl), parent_acl }
                    .write(&mut self.scratch.acl_offsets, &mut effects.changes);
                self.store.remove_ephemeral(path, acl);
                parent.children -= 1;
                quota::update_usage(&mut self.store, path, -(data_len as i64), -1);
                ephemerals.pop_first();
            }
            self.store.put_meta(&parent_path, &parent);
        }
        Event::SessionEnded { session }.write(&mut self.scratch.acl_offsets, &mut effects.changes);
        true
    }
}
