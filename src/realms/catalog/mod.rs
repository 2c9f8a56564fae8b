//! The catalog realm: Consul's nodes, services, checks, sessions and keys. [`Catalog`] applies commands and [`State`] serves
//! reads.
//!
//! | module | purpose |
//! |---|---|
//! | `tables`, `records`, `fields` | the tables, their records and the encoding |
//! | `state`, `look` | lookups and read-only operations |
//! | `topics` | change notifications for blocking queries |
//! | `ops` | commands, operations and replies |
//! | `work` | executes a command over several turns |
//! | `keys`, `sessions`, `nodes`, `services`, `queries`, `events` | the operations on each kind of record |
//! | `limits` | the limits of a transaction that writes |
//! | `fading` | keys with a TTL |
//! | `restore` | restores a Consul snapshot |
//! | `grants` | policies, roles and tokens |
//! | `rules`, `rights` | ACL rules and permission checks |
//! | `beats` | heartbeat timers of checks and servers |
//! | `owners` | assigns checks to servers |
//! | `numbered` | a table indexed by key and by number |
//! | `refusals` | error texts |
//!
//! Clients see the realm's index as `X-Consul-Index`. It grows by one with each command that changes something.

mod beats;
mod events;
mod fading;
pub mod fields;
pub mod grants;
mod keys;
mod limits;
mod look;
mod nodes;
mod numbered;
pub mod ops;
pub mod owners;
mod queries;
pub mod records;
mod refusals;
pub mod restore;
pub mod rights;
pub mod rules;
mod services;
mod sessions;
mod state;
pub mod tables;
#[cfg(test)]
mod tests;
pub mod topics;
mod work;

use std::cell::{Cell, RefCell};
use std::ops::Bound;
use std::sync::Arc;

use grants::Kind;
pub use look::look;
use quorate_base::Nanos;
use quorate_base::planted::{self, Bug};
use quorate_state::{Command, Table, Timers};
use records::Session;
pub use refusals::{NO_TOKEN, uuid};
pub use state::State;
use tables::Place;
use work::Work;

use super::reply::{self, Status};
use super::{Broken, Effects, Flow, Mark, Realm, Stamp};

/// The first feature level that has this realm.
pub const LEVEL: u16 = 2;

/// The id of the check that reports whether a node's host is reachable.
pub const HOST: &str = "serfHealth";

/// The service under which the servers register.
pub const SERVERS: &str = "consul";

/// The query for the current state. `WATCHED` also enables change notices from then on.
pub const STATE: u8 = 1;
pub const WATCHED: u8 = 2;

#[derive(Default)]
pub struct Catalog {
    state: State,
    timers: Timers,
    beats: Timers,
    work: Work,
    /// This leader has proposed a `FADE` that has not been applied yet.
    fading: bool,
    /// A reader on this node has subscribed to changes. The flag is never cleared.
    watched: Cell<bool>,
    /// The copy of the state that readers share until the next command.
    view: RefCell<Option<Arc<State>>>,
    /// A scratch buffer for encoding records.
    record: Vec<u8>,
}

impl Catalog {
    /// The state for a reader. It never includes part of a running command.
    pub fn view(&self, query: &[u8]) -> Arc<State> {
        if query == [WATCHED] {
            self.watched.set(true);
        }
        if let Some(before) = self.before() {
            return before.clone();
        }
        self.view.borrow_mut().get_or_insert_with(|| Arc::new(self.state.view())).clone()
    }

    /// Continues the steps of a command whose reply has no body.
    fn finish(&mut self, effects: &mut Effects) -> Flow {
        let mut left = work::STEPS;
        if !self.follow(&mut left) {
            return Flow::Again;
        }
        effects.work = work::work_of(work::STEPS - left);
        self.end(effects);
        reply::bare(&mut effects.reply, Status::Ok, self.state.index);
        Flow::Done
    }
}

impl Realm for Catalog {
    fn knows(&self, kind: u8) -> bool {
        matches!(kind, ops::WRITE..=ops::EXPIRE | ops::MISSED | ops::STAGE..=ops::FADE)
    }

    fn apply(&mut self, at: &Stamp, command: &Command<'_>, effects: &mut Effects) -> Flow {
        let goes_on = self.is_running();
        if !goes_on {
            self.view.take();
            self.begin(at);
        }
        match command.envelope.kind {
            ops::WRITE => return self.write(command.payload, effects),
            ops::EXPIRE | ops::FADE | ops::MISSED if goes_on => return self.finish(effects),
            ops::FADE => {
                self.keep_before();
                self.work.then(work::Step::Fade);
                return self.finish(effects);
            }
            ops::STAGE => self.stage(command.payload, effects),
            ops::RESTORE => return self.restore_all(command.payload, goes_on, effects),
            ops::EXPIRE => return self.expire(command.payload, effects),
            ops::MISSED => return self.miss(command.payload, effects),
            ops::RENEW => self.renew(command.payload, at.ticks, effects),
            _ => reply::bare(&mut effects.reply, Status::Malformed, self.state.index),
        }
        self.end(effects);
        Flow::Done
    }

    /// Not used: readers get the state itself from `view`.
    fn read_on(&self, _query: &[u8], mark: &mut Mark, out: &mut Vec<u8>) -> Flow {
        mark.spend(1, 0);
        reply::bare(out, Status::Malformed, self.state.index);
        Flow::Done
    }

    fn tables(&self) -> &[Table] {
        &self.state.tables
    }

    fn tables_mut(&mut self) -> &mut [Table] {
        &mut self.state.tables
    }

    fn settle(&mut self) {
        self.state.write_counters();
    }

    fn rebuild(&mut self) -> Result<(), Broken> {
        let state = std::mem::take(&mut self.state);
        *self = Catalog { state, watched: self.watched.clone(), ..Catalog::default() };
        let broken = |what: &str| Broken { realm: "catalog", what: what.into() };
        self.state.read_counters().ok_or_else(|| broken("its counters"))?;
        for (id, token) in self.state.grants(Kind::Token).filter(|(_, token)| token.span > 0) {
            self.timers.set(work::timer(&id), Nanos(token.span), Nanos(token.since));
        }
        for (id, record) in self.state.tables[Place::Sessions as usize].ascend(Bound::Unbounded) {
            let id = id.to_vec().try_into().map_err(|_| broken("a session's id"))?;
            let session = Session::open(record).ok_or_else(|| broken("a session's record"))?;
            if session.span > 0 && !planted::is(Bug::LoseSpansByLoad) {
                self.timers.set(work::timer(&id), Nanos(session.span), Nanos(session.renewed));
            }
        }
        self.rebuild_beats();
        Ok(())
    }

    /// Resets a heartbeat timer. Sessions are renewed by commands instead.
    fn touch(&mut self, id: u64, now: Nanos) -> bool {
        self.beats.touch(id, now)
    }

    fn lead(&mut self, now: Nanos) {
        self.timers.lead(now);
        self.fading = false;
        self.beats.lead(now);
    }

    fn due(&mut self, now: Nanos, limit: usize, out: &mut Vec<(u8, Vec<u8>)>) {
        let (mut run_out, room) = (Vec::new(), limit.saturating_sub(out.len()));
        self.timers.due(now, room, |timer| run_out.push(timer));
        out.extend(run_out.drain(..).filter_map(|timer| Some((ops::EXPIRE, self.expiry(timer)?))));
        self.beats.due(now, limit.saturating_sub(out.len()), |beat| run_out.push(beat));
        out.extend(run_out.into_iter().map(|beat| (ops::MISSED, beat.to_le_bytes().to_vec())));
        if out.len() < limit && self.fades_at() <= now {
            self.fading = true;
            out.push((ops::FADE, Vec::new()));
        }
    }

    fn next_due(&self) -> Nanos {
        self.timers.next_due().min(self.beats.next_due()).min(self.fades_at())
    }
}
