//! Ordered keys with revisions, transactions, leases and history. The native and etcd doors share this realm, which has etcd's
//! semantics.
//!
//! Every transaction that changes a key increments the revision. All versions of a key are kept until compaction (see `store`). A
//! read at a revision sees the newest version at or below it. `ops` defines the requests and the layout of replies.

pub mod activity;
mod ageing;
mod auth;
mod bounce;
mod changes;
mod follow;
mod guarded;
mod import;
mod lease;
mod limits;
mod maintenance;
pub mod model;
mod picture;
mod plan;
mod precheck;
mod read;
mod rights;
mod run;
pub mod source;
mod store;
#[cfg(test)]
mod tests;
mod wants;
mod write;

/// The commands and queries of this realm: those of the native protocol, and those that only servers write.
pub mod ops {
    pub use quorate_protocol::ops::*;

    pub use super::auth::{Act, ITSELF, Permission, Users};
    pub use super::guarded::Guarded;
    pub use super::maintenance::{Alarm, Allowance, Keep, Maintain, alarm};
}

use std::cell::Cell;
use std::ops::Bound;

use ageing::Ageing;
pub use changes::{Past, Walk};
pub use follow::put_change;
use guarded::Guarded;
pub use import::Import;
use maintenance::{Keep, Maintenance, alarm};
pub use picture::Picture;
use quorate_base::Nanos;
use quorate_base::planted::{self, Bug};
use quorate_protocol::peek;
use quorate_state::checkpoint::Note;
use quorate_state::table::KEYS_AHEAD;
use quorate_state::{Command, Table, Timers, Trail, Wants};
pub use read::{part, place};
use source::{MOVE, Source};
pub(crate) use store::KEYS;
use store::{LEASES, META, Store};

use super::reply::{self, Status};
use super::{Broken, Effects, Flow, Mark, Realm, Stamp};

/// The feature level that introduces `ops::UPDATE`.
pub const LEVEL: u16 = 2;

/// Records that one turn may visit.
pub const VISITS: usize = 1_000;
/// The visits that the fixed cost of a command covers.
const SMALL_VISITS: usize = 16;
/// The fixed cost of a query, in visits.
const READ_VISITS: usize = 2;
/// Keys that one turn may delete; each costs a look-up and two writes.
const SLICE_DELETES: usize = 250;
/// Changes that one `SLICE` command frees.
const SLICE_FREES: usize = 250;
/// The number of pending `SLICE` commands: enough to keep freeing while one is being replicated.
const SLICES: u32 = 4;
/// Lack of disk space never lowers the history's budget below this size.
const HISTORY_MIN: u64 = 2 << 20;
/// The history's budget in bytes, until a `BUDGET` command changes it.
pub const BUDGET_DEFAULT: u64 = 512 << 20;

pub struct Kv {
    store: Store,
    timers: Timers,
    /// The maximum size of the history, in bytes.
    budget: u64,
    /// Whether compacted history remains to be freed.
    freeing: bool,
    /// The number of lease ids generated so far.
    granted: u64,
    run: Option<run::Run>,
    /// The last finished run, whose buffers the next one reuses.
    ended: run::Run,
    planning: plan::Planning,
    /// The latest known cluster time, from which the remaining time of leases is computed.
    heard_of: Nanos,
    /// The time of the last command. Unlike `heard_of`, it is never ahead of the time of the next one.
    applied_at: Nanos,
    /// The maximum detail that any watcher on this node has requested. Every watch starts with a history query, which raises this
    /// value before it replies. Until the first such query, commands produce no events.
    watched: Cell<Detail>,
    /// The current feature level.
    pub(super) level: u16,
    auth: auth::Auth,
    maintenance: Maintenance,
    source: Source,
    ageing: Ageing,
    leader: Leader,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Detail {
    Nothing,
    Changes,
    /// Events include the previous version.
    Before,
}

/// State that only the leader uses.
#[derive(Default)]
struct Leader {
    /// A local cap on the budget that triggers automatic compaction. `None` disables that compaction.
    compacts: Option<u64>,
    /// The disk space that remains for the history.
    room: u64,
    /// The revision of the last proposed compaction.
    compaction: u64,
    /// Slices proposed and not applied yet.
    slices: u32,
}

impl Default for Kv {
    fn default() -> Kv {
        Kv::new()
    }
}

impl Kv {
    pub fn new() -> Kv {
        Kv {
            store: Store::new(),
            timers: Timers::default(),
            budget: BUDGET_DEFAULT,
            freeing: false,
            granted: 0,
            run: None,
            ended: run::Run::default(),
            planning: plan::Planning::default(),
            heard_of: Nanos(0),
            applied_at: Nanos(0),
            watched: Cell::new(Detail::Nothing),
            level: 1,
            auth: auth::Auth::default(),
            maintenance: Maintenance::default(),
            source: Source::default(),
            ageing: Ageing::new(Keep::default()),
            leader: Leader { compacts: Some(u64::MAX), room: u64::MAX, ..Leader::default() },
        }
    }

    /// Makes this node, as leader, compact when the history nears its budget or `most` bytes. `None` disables that. Not
    /// replicated.
    pub fn compact_by_itself(&mut self, most: Option<u64>) {
        self.leader.compacts = most;
    }

    pub fn compacts_by_itself(&self) -> Option<u64> {
        self.leader.compacts
    }

    pub fn revision(&self) -> u64 {
        self.store.revision
    }

    /// Whether authentication is enabled.
    pub fn has_users(&self) -> bool {
        self.auth.is_on()
    }

    /// Counts the changes of users and roles.
    pub fn auth_revision(&self) -> u64 {
        self.auth.revision()
    }

    /// The numbers of keys and of leases.
    pub fn counts(&self) -> (u64, u64) {
        (self.store.live, self.store.tables[LEASES].len())
    }

    pub fn compacted(&self) -> u64 {
        self.store.compacted
    }

    /// The number of bytes that compaction could free, and the history's budget.
    pub fn history_bytes(&self) -> (u64, u64) {
        (self.store.history_bytes(), self.budget)
    }

    fn look_ahead<'a>(&mut self, all: &[&'a [u8]], key: impl Fn(&'a [u8]) -> Option<&'a [u8]>) {
        if self.store.tables[KEYS].is_far() {
            let mut keys = [&[][..]; KEYS_AHEAD];
            keys.iter_mut().zip(all).for_each(|(to, bytes)| *to = key(bytes).unwrap_or_default());
            self.store.tables[KEYS].foresee(&keys[..all.len().min(KEYS_AHEAD)]);
        }
    }

    fn compact(&mut self, revision: u64) -> Result<(), Status> {
        if revision <= self.store.compacted {
            return Err(Status::Compacted);
        }
        if revision > self.store.revision {
            return Err(Status::FutureRevision);
        }
        self.store.compacted = revision;
        self.freeing = true;
        Ok(())
    }

    fn free(&mut self, deletions: usize, weight: u64) {
        if self.freeing {
            let below = self.freeable();
            let before = self.store.freed;
            self.freeing = !self.store.free(deletions, weight, below);
            self.store.activity.freed += self.store.freed - before;
        }
    }

    /// Emits a group without its events. Every watch then queries the history, which checks its permissions.
    fn send_watchers_to_history(&self, effects: &mut Effects) {
        if self.watched.get() != Detail::Nothing {
            let start = effects.changes.len();
            effects.changes.extend_from_slice(&[0; 16]);
            write::close_group(self.store.revision + 1, start, ops::EVENTS_UNTOLD, &mut effects.changes);
        }
    }

    /// Leader only: sets the disk space available for history. History is dropped first when space is short.
    pub fn set_history_room(&mut self, bytes: u64) {
        self.leader.room = bytes;
    }

    /// The revision to which the leader should compact now, if any.
    fn wants_compaction(&self) -> Option<u64> {
        let revision = match self.maintenance.allowance.keep {
            Keep::Budget => self.over_budget()?,
            _ => self.ageing.old()?,
        };
        let is_open = self.leader.compaction <= self.store.compacted && !self.maintenance.has(alarm::CORRUPT);
        (revision > self.store.compacted && is_open && self.source.decides()).then_some(revision)
    }

    /// When the history exceeds three quarters of its budget, returns the revision that drops the older half.
    fn over_budget(&self) -> Option<u64> {
        let budget = self.budget.min((self.leader.room / 4 * 3).max(HISTORY_MIN)).min(self.leader.compacts?);
        if self.freeing || self.store.history_bytes() < budget / 4 * 3 {
            return None;
        }
        let kept = self.store.revision - self.store.compacted;
        Some(self.store.compacted + kept.div_ceil(2))
    }
}

impl Realm for Kv {
    fn knows(&self, kind: u8) -> bool {
        (ops::WRITE..=MOVE).contains(&kind)
    }

    fn apply(&mut self, at: &Stamp, command: &Command<'_>, effects: &mut Effects) -> Flow {
        self.heard_of = self.heard_of.max(at.ticks);
        self.applied_at = at.ticks;
        self.level = at.level;
        self.store.tables[KEYS].trim_loans();
        self.ageing.pass(at.ticks, self.store.revision);
        let number = command.payload.try_into().map(u64::from_le_bytes);
        let status = match (command.envelope.kind, number) {
            (ops::WRITE, _) => return self.write(at, command, effects),
            (ops::UPDATE, _) => return self.update(command, effects),
            (ops::AUTH, _) => {
                if self.act(command.envelope.principal, command.payload, at.ticks, effects) {
                    self.send_watchers_to_history(effects);
                }
                return Flow::Done;
            }
            (ops::MAINTAIN, _) => {
                self.maintain(command.envelope.principal, command.payload, &mut effects.reply);
                return Flow::Done;
            }
            (MOVE, _) => {
                self.on_move(at, command.payload, effects);
                return Flow::Done;
            }
            (ops::EXPIRE, _) => return self.on_expire(command.payload, effects),
            (ops::RENEW, _) => {
                effects.work = command.payload.len() / 16 * quorate_base::work::RECORD; // A renewal has 16 bytes.
                return self.renew(command.payload, at.ticks, &mut effects.reply);
            }
            (ops::SLICE, _) => {
                // Level 2 frees more in each slice. At level 1, freeing millions of small writes is so slow that the history
                // exceeds its budget and writes are refused.
                self.free(SLICE_FREES, if self.level > 1 { 32 } else { 1 });
                self.leader.slices = self.leader.slices.saturating_sub(1);
                Status::Ok
            }
            (ops::BUDGET, Ok(bytes)) => {
                self.budget = bytes;
                Status::Ok
            }
            _ => Status::Malformed,
        };
        reply::bare(&mut effects.reply, status, self.store.revision);
        Flow::Done
    }

    fn refuse(&mut self, command: &Command<'_>, effects: &mut Effects) {
        for _ in 0..command.envelope.refused {
            reply::bare(&mut effects.reply, crate::refuse::status(command), self.store.revision);
        }
    }

    fn foresee(&mut self, kind: u8, payloads: &[&[u8]]) {
        match kind {
            ops::WRITE => self.look_ahead(payloads, peek::put_key),
            ops::UPDATE => self.look_ahead(payloads, |update| Some(Guarded::open(update)?.put.key)),
            _ => {}
        }
    }

    fn foresee_reads(&mut self, queries: &[&[u8]]) {
        self.look_ahead(queries, peek::range_key);
    }

    fn wants(&self, command: &Command<'_>, wants: &mut Wants) -> bool {
        self.want_command(command, wants)
    }

    fn query_wants(&self, query: &[u8], wants: &mut Wants) -> bool {
        self.want_query(query, wants)
    }

    fn note(&self, table: usize) -> Option<Note> {
        // Checkpoints note the keys whose record is a deletion.
        (table == KEYS).then_some(|_, record| (!store::opened(record).1.lives()).then_some(0))
    }

    /// Every query finishes in one turn. The client continues a partial reply with another query.
    fn read_on(&self, query: &[u8], mark: &mut Mark, out: &mut Vec<u8>) -> Flow {
        let (before, mut visits) = (out.len(), VISITS);
        self.answer(query, &mut visits, out);
        mark.spend(READ_VISITS + VISITS - visits, out.len() - before);
        Flow::Done
    }

    fn tables(&self) -> &[Table] {
        &self.store.tables
    }

    fn tables_mut(&mut self) -> &mut [Table] {
        &mut self.store.tables
    }

    fn trail(&self) -> Option<&Trail> {
        Some(&self.store.trail)
    }

    fn trail_mut(&mut self) -> Option<&mut Trail> {
        Some(&mut self.store.trail)
    }

    /// Stores the counters under `m`: revision, compacted, live keys, their bytes, budget, granted, freeing (0 or 1), changes
    /// freed, changes.
    fn settle(&mut self) {
        assert!(self.run.is_none(), "a command is under way: its batch is not over");
        let store = &mut self.store;
        let words = [
            store.revision,
            store.compacted,
            store.live,
            store.live_bytes,
            self.budget,
            self.granted,
            u64::from(self.freeing),
            store.freed,
            store.trail.end(),
        ];
        let mut record = [0; 72];
        for (to, word) in record.as_chunks_mut::<8>().0.iter_mut().zip(words) {
            *to = word.to_le_bytes();
        }
        store.tables[META].put(b"m", &record);
    }

    fn rebuild(&mut self) -> Result<(), Broken> {
        let broken = |what: &str| Broken { realm: "kv", what: what.into() };
        let (tables, trail) = (std::mem::take(&mut self.store.tables), std::mem::take(&mut self.store.trail));
        let (compacts, room, watched) = (self.leader.compacts, self.leader.room, self.watched.get());
        *self = Kv { level: self.level, ..Kv::new() };
        (self.leader.compacts, self.leader.room) = (compacts, room);
        self.watched.set(watched);
        (self.store.tables, self.store.trail) = (tables, trail);
        let Some(meta) = self.store.tables[META].get(b"m") else {
            let empty = self.store.tables.iter().all(Table::is_empty) && self.store.trail.is_empty();
            return if empty { Ok(()) } else { Err(broken("its counters are missing")) };
        };
        let (words, []) = meta.as_chunks::<8>() else { return Err(broken("its counters' size")) };
        let mut words = words.iter().map(|word| u64::from_le_bytes(*word));
        let mut next = || words.next().ok_or_else(|| broken("its counters' size"));
        self.auth = auth::Auth::rebuild(&self.store.tables[META]).ok_or_else(|| broken("users and roles"))?;
        let maintenance = Maintenance::rebuild(&self.store.tables[META]);
        self.maintenance = maintenance.ok_or_else(|| broken("alarms and allowance"))?;
        self.source =
            Source::rebuild(&self.store.tables[META]).ok_or_else(|| broken("the record of a move"))?;
        self.ageing = Ageing::new(self.maintenance.allowance.keep);
        self.store.revision = next()?;
        self.store.compacted = next()?;
        self.store.live = next()?;
        self.store.live_bytes = next()?;
        self.budget = next()?;
        self.granted = next()?;
        self.freeing = next()? == 1;
        self.store.freed = next()?;
        let end = next()?;
        if self.store.trail.is_empty() {
            self.store.trail.start_at(end);
        }
        let trail = &self.store.trail;
        if trail.end() != end || !(trail.first()..=end).contains(&self.store.freed) {
            return Err(broken("the numbers of its changes"));
        }
        self.store.past_bytes = trail.bytes_from(self.store.freed);
        self.store.find_deleted();
        if !self.store.counts_agree() {
            return Err(broken("the number of its deleted keys"));
        }
        if self.store.revision < self.store.compacted {
            return Err(broken("its revision is below the compacted one"));
        }
        let mut id = Vec::new();
        for (key, value) in self.store.tables[LEASES].ascend(Bound::Unbounded) {
            key.copy_to(&mut id);
            let lease = id.as_slice().try_into().map(u64::from_be_bytes);
            let (Ok(lease), Some(term)) = (lease, lease::Term::decode(value)) else {
                return Err(broken("a lease's record"));
            };
            self.timers.set(lease, lease::span(term.ttl_s), term.renewed);
        }
        Ok(())
    }

    /// Touches name no user, so they renew nothing once authentication is on: `RENEW` does, and checks rights.
    fn touch(&mut self, id: u64, now: Nanos) -> bool {
        self.heard_of = self.heard_of.max(now);
        (self.auth.is_on() && !planted::is(Bug::RenewBeforeRights)) || self.timers.touch(id, now)
    }

    fn lead(&mut self, now: Nanos) {
        self.heard_of = now;
        self.timers.lead(now);
        let Leader { compacts, room, .. } = self.leader;
        self.leader = Leader { compacts, room, ..Leader::default() };
    }

    fn due(&mut self, now: Nanos, limit: usize, out: &mut Vec<(u8, Vec<u8>)>) {
        self.heard_of = self.heard_of.max(now);
        self.ageing.pass(now, self.store.revision);
        let room = limit.saturating_sub(out.len());
        let (mut run_out, level) = (Vec::new(), self.level);
        if self.ends_leases() {
            self.timers.due(now, room, |lease| run_out.push(lease));
        }
        let renewed = |lease| self.term(lease).filter(|_| level > 1).map(|term| term.renewed.0);
        out.extend(run_out.into_iter().map(|lease| {
            let words = [Some(lease), renewed(lease)];
            (ops::EXPIRE, words.into_iter().flatten().flat_map(u64::to_le_bytes).collect())
        }));
        if let Some(revision) = self.wants_compaction()
            && out.len() < limit
        {
            self.leader.compaction = revision;
            self.ageing.rest();
            out.push((ops::WRITE, ops::Op::Compact { revision }.encode()));
        }
        while self.freeing && self.leader.slices < SLICES && out.len() < limit {
            self.leader.slices += 1;
            out.push((ops::SLICE, Vec::new()));
        }
    }

    fn next_due(&self) -> Nanos {
        let frees = self.freeing && self.leader.slices < SLICES;
        let is_due = frees || self.wants_compaction().is_some();
        let expiry = if self.ends_leases() { self.timers.next_due() } else { Nanos::MAX };
        if is_due { Nanos(0) } else { expiry.min(self.ageing.next()) }
    }
}
