//! Commands that take more than one turn. Queries wait until such a command has finished, so they never see its partial result.

use std::collections::BTreeSet;

use quorate_base::planted::{self, Bug};
use quorate_state::Command;

use super::apply::Request;
use super::changes::Change as Event;
use super::jute::Reader;
use super::keeper::Pruning;
use super::multi::Multi;
use super::ops::{Change, op};
use super::{Tree, paths, quota};
use crate::{Effects, Stamp};

/// A command in progress.
#[derive(Default)]
pub struct Run {
    /// The offsets at which the command's reply and changes begin.
    pub reply: usize,
    pub changes: usize,
    /// The command has taken a zxid.
    pub counted: bool,
    pub task: Task,
}

/// The remaining work of a command.
#[derive(Default)]
pub enum Task {
    /// Only the final steps remain: counting quota usage and removing unused ACLs.
    #[default]
    Rest,
    /// Deleting the ephemeral znodes of an ended session.
    End {
        session: u64,
        own: BTreeSet<Vec<u8>>,
    },
    Multi(Multi),
    /// Deleting a subtree.
    Prune(Pruning),
}

impl Tree {
    /// Works on the task for one turn. Returns true when it has finished.
    pub(super) fn go_on(
        &mut self,
        at: &Stamp,
        command: &Command<'_>,
        task: &mut Task,
        effects: &mut Effects,
    ) -> bool {
        let through = match task {
            Task::Rest => true,
            Task::End { session, own } => self.end_some(*session, own, effects),
            Task::Multi(multi) => {
                let (request, record) =
                    Request::of(at, command, self.zxid).expect("it was parsed when it began");
                self.multi_on(&request, record, multi, effects)
            }
            Task::Prune(pruning) => {
                let parsed = Request::of(at, command, self.zxid).and_then(|(request, record)| {
                    Some((request, Change::read(op::REMOVE_RECURSIVE, &mut Reader::new(record)).ok()??))
                });
                let (request, change) = parsed.expect("it was parsed when it began");
                self.change_alone(&request, op::REMOVE_RECURSIVE, &change, pruning, effects)
            }
        };
        if through {
            *task = Task::Rest;
        }
        through && quota::count_on(&mut self.store) && self.store.sweep()
    }

    /// Ends a session. `go_on` deletes its ephemeral znodes as part of the same command.
    pub(super) fn end_session(&mut self, session: u64) {
        if self.sessions.close(&mut self.store.tables[super::table::SESSIONS], session)
            && !planted::is(Bug::KeepEphemerals)
        {
            self.task = Task::End { session, own: self.store.disown_all(session) };
        }
    }

    fn end_some(&mut self, session: u64, own: &mut BTreeSet<Vec<u8>>, effects: &mut Effects) -> bool {
        while let Some(first) = own.first() {
            if self.store.is_tired() {
                return false;
            }
            // Update the parent once for each run of siblings.
            let above = paths::split(first).0.to_vec();
            let mut parent = self.head(&above).expect("a node has a parent");
            parent.pzxid = parent.pzxid.max(self.zxid);
            while !self.store.is_tired()
                && let Some(path) = own.first().filter(|path| paths::split(path).0 == above)
            {
                let node = self.store.node(path).expect("ephemerals are listed while they live");
                let (list, held) = (node.acl(), node.data().map_or(0, <[u8]>::len));
                let parent_list = self.store.acl_list(parent.acl);
                Event::Deleted { path, list: self.store.acl_list(list), parent_list }
                    .write(&mut self.scratch.lists, &mut effects.changes);
                self.store.remove_disowned(path, list);
                parent.children -= 1;
                if !planted::is(Bug::KeepQuotaUsage) {
                    quota::account(&mut self.store, path, -(held as i64), -1);
                }
                own.pop_first();
            }
            self.store.put_head(&above, &parent);
        }
        Event::Ended { session }.write(&mut self.scratch.lists, &mut effects.changes);
        true
    }
}
