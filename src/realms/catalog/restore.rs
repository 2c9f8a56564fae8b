//! Restores the catalog from a Consul snapshot. Operations are staged in a separate table, and one command then rebuilds the
//! catalog from them. Readers see the old state until that command ends.

use quorate_state::{Table, Timers};

use super::fields::{Fields, PutFields};
use super::grants::Kind;
use super::ops::{GIVEN_UP, NOT_DONE, Op, Verb};
use super::records::{Check, Coordinate, Node, Service};
use super::rights::ANONYMOUS;
use super::tables::Place;
use super::topics::{Notice, TOPICS, Topic};
use super::work::Step;
use super::{Catalog, HOST, SERVERS, State};
use crate::reply::{self, Status};
use crate::{Effects, Flow, Stamp};

/// The key that holds the id of the current restore.
const WHO: &[u8; 1] = b"w";

/// Operations that register this cluster's servers again.
fn servers(state: &State) -> Vec<u8> {
    let mut ops = Vec::new();
    for (node, service) in state.instances(SERVERS).filter(|(_, service)| service.id == SERVERS) {
        let name = node.name;
        Op::Node(Verb::Set, Node { modify: 0, ..node }).write(&mut ops);
        if let Some(check) = state.check(name, HOST) {
            Op::Check(Verb::Set, name, Check { modify: 0, ..check }).write(&mut ops);
        }
        Op::Service(Verb::Set, name, Service { modify: 0, ..service }).write(&mut ops);
        Op::Lives(name).write(&mut ops);
        if let Some(coordinate) = state.coordinate(name) {
            Op::Locate(Coordinate { modify: 0, ..coordinate }).write(&mut ops);
        }
    }
    ops
}

/// Operations that recreate the built-in policies and the anonymous token, unless the snapshot has them.
fn built_in(state: &State, index: u64) -> Vec<u8> {
    let mut ops = Vec::new();
    Op::At(0, index).write(&mut ops);
    for kind in [Kind::Policy, Kind::Token] {
        for (id, grant) in state.grants(kind).filter(|(id, _)| id[..15] == [0; 15]) {
            Op::Grant(Verb::Cas, kind, id, grant).write(&mut ops);
        }
    }
    ops
}

impl Catalog {
    /// See `ops::STAGE`.
    pub(super) fn stage(&mut self, payload: &[u8], effects: &mut Effects) {
        let mut fields = Fields(payload);
        let (who, nth) = (fields.number().unwrap_or(0), fields.number().unwrap_or(0));
        let staged = self.state.table_mut(Place::Staged);
        if nth == 0 {
            *staged = Table::new();
            staged.put(WHO, &who.to_le_bytes());
        }
        let is_theirs = staged.get(WHO) == Some(&who.to_le_bytes()[..]);
        if is_theirs && nth == GIVEN_UP {
            *staged = Table::new();
        } else if is_theirs {
            self.state.put(Place::Staged, &[&b"o"[..], &nth.to_be_bytes()].concat(), fields.0);
        }
        let start = reply::begin(&mut effects.reply);
        let flags = if is_theirs { 0 } else { NOT_DONE };
        reply::finish(&mut effects.reply, start, Status::Ok, flags, self.state.index);
    }

    /// See `ops::RESTORE`. `goes_on` is true after the first turn.
    pub(super) fn restore_all(&mut self, payload: &[u8], goes_on: bool, effects: &mut Effects) -> Flow {
        let mut fields = Fields(payload);
        let (who, last) = (fields.number().unwrap_or(0), fields.number().unwrap_or(0));
        if !goes_on {
            if self.state.table(Place::Staged).get(WHO) != Some(&who.to_le_bytes()[..]) {
                self.end(effects);
                reply::bare(&mut effects.reply, Status::Malformed, self.state.index);
                return Flow::Done;
            }
            self.keep_before();
            // The index must not go backwards for the clients of either cluster.
            self.work.restored = self.work.index.max(last.saturating_add(1));
            let servers = servers(&self.state);
            let built_in = built_in(&self.state, self.work.restored);
            let staged = std::mem::take(self.state.table_mut(Place::Staged));
            self.state = State { index: self.state.index, ..State::default() };
            (self.timers, self.beats) = (Timers::default(), Timers::default());
            // Steps run in reverse order.
            self.work.then(Step::Replay { ops: built_in, at: 0 });
            self.work.then(Step::Staged(staged.into()));
            self.work.then(Step::Replay { ops: servers, at: 0 });
        }
        let mut left = super::work::STEPS;
        if !self.follow(&mut left) {
            return Flow::Again;
        }
        let index = self.work.restored;
        self.work.index = index;
        self.work.changed = true;
        (self.state.topics, self.state.forgotten) = ([index; TOPICS], index);
        if !self.state.grants(Kind::Token).any(|(id, _)| id != ANONYMOUS) {
            self.state.topics[Topic::Bootstrap as usize] = 0; // Without tokens, a new bootstrap must be possible.
        }
        self.tell(Notice::All);
        self.end(effects);
        reply::bare(&mut effects.reply, Status::Ok, index);
        Flow::Done
    }

    /// Schedules the next staged slice. Returns false if none is left.
    pub(super) fn take_staged(&mut self, staged: &mut Table) -> bool {
        let Some((key, ops)) = staged.first_from(b"o") else { return false };
        let (key, ops) = (key.to_vec(), ops.to_vec());
        staged.remove(&key);
        if key.starts_with(b"o") {
            self.work.then(Step::Replay { ops, at: 0 });
        }
        true
    }

    /// Applies one restored operation. Failures are ignored, such as a lock whose session no longer exists.
    pub(super) fn replay(&mut self, ops: &[u8], at: &mut usize) -> bool {
        let mut fields = Fields(&ops[*at..]);
        let Some(op) = Op::take(&mut fields) else { return false };
        *at = ops.len() - fields.0.len();
        let _ = self.operate(&op, false);
        self.work.found.clear();
        true
    }
}

/// Builds a catalog offline from another system's data.
#[derive(Default)]
pub struct Import {
    catalog: Catalog,
    nth: u64,
}

impl Import {
    /// Adds a slice of operations.
    pub fn take(&mut self, ops: &[u8]) {
        let mut payload = Vec::new();
        put_stage(&mut payload, 0, self.nth, ops);
        self.nth += 1;
        self.catalog.stage(&payload, &mut Effects::default());
    }

    /// `last` is the highest index of the source system.
    pub fn finish(mut self, last: u64) -> Catalog {
        let payload = [0, last].map(u64::to_le_bytes).concat();
        let (mut effects, mut goes_on) = (Effects::default(), false);
        self.catalog.begin(&Stamp::default());
        while self.catalog.restore_all(&payload, goes_on, &mut effects) == Flow::Again {
            goes_on = true;
        }
        self.catalog
    }
}

/// A `STAGE`'s payload.
pub fn put_stage(out: &mut Vec<u8>, who: u64, nth: u64, ops: &[u8]) {
    out.put_number(who);
    out.put_number(nth);
    out.extend_from_slice(ops);
}
