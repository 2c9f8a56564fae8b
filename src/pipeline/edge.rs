//! The edge stage: connections of clients, their sessions, and the two streams between them and the other stages.
//!
//! It owns the connections, the requests that are not answered yet, and all output that waits to be sent. It knows no protocol
//! (the doors do) and no order of commands beyond its own lane's. Its memory is bounded: permits limit the requests in flight; if
//! a client does not read its output, the edge stops reading from it; if the node's account is full, it closes connections.

mod connections;
mod counters;
mod doors;
mod limits;
pub mod rig;
mod roster;

use std::sync::Arc;

use connections::Connections;
pub use counters::Counters;
pub use doors::Accepted;
pub use limits::Limits;
use quorate_base::ports::{Net, NetEvent, Turn};
use quorate_base::{ConnId, Nanos, Origin};
use quorate_doors::{Answer, Bounds, Doors, Level, NAMES, NOBODY, Outcome, Who};
use quorate_observe::{Latency, Published};
use quorate_state::RealmId;
pub use roster::{Cost, Errand, Listed, Roster, Row};

use crate::account::{Abandoned, Account};
use crate::lane::{self, Rx, Tx};
use crate::parcel::{Answers, EdgeIn, EdgeOut, Intake, Outcomes, Reads};

/// The lanes of one edge. Apply sends outcomes, answers and changes on one lane, so an event never comes after
/// the data that it announces.
pub struct Lanes {
    pub to_order: Tx<EdgeIn>,
    /// Local reads.
    pub to_apply: Tx<Reads>,
    pub from_order: Rx<EdgeOut>,
    pub from_apply: Rx<EdgeOut>,
}

pub struct Edge {
    lane: u8,
    lanes: Lanes,
    doors: Doors,
    connections: Connections,
    /// This node is in contact with a leader that a quorum follows.
    serving: bool,
    /// Parcels wait for room in a lane.
    held_back: bool,
    /// Clients have connected, sent something or disconnected since the last turn.
    has_events: bool,
    /// Parcels taken in.
    taken: u64,
    /// The last parcel from apply, while it is not passed on completely.
    passing: Option<Passing>,
    /// Indexed by door. The last entry is for clients that have disconnected meanwhile.
    latencies: Vec<[Tally; OPS.len()]>,
}

/// A parcel that is being passed on to the sessions. One change may concern thousands of them, so a turn may end in the middle of
/// it.
enum Passing {
    Outcomes { parcel: Outcomes, change: usize, item: usize },
    Answers { parcel: Answers, item: usize },
}

/// Kinds of operations whose latencies are measured separately.
const OPS: [&str; 3] = ["write", "read", "read_local"];
const WRITE: usize = 0;
const READ: usize = 1;
const READ_LOCAL: usize = 2;

/// How long clients of one door have waited for one kind of operation.
pub struct Waited {
    pub door: &'static str,
    pub op: &'static str,
    pub latency: Published,
}

/// Groups of requests in one turn have waited equally long: each group is recorded at once.
#[derive(Default)]
struct Tally {
    latency: Latency,
    span: Nanos,
    count: u64,
}

impl Tally {
    fn took(&mut self, span: Nanos) {
        if span != self.span {
            self.record();
            self.span = span;
        }
        self.count += 1;
    }

    fn record(&mut self) {
        if self.count > 0 {
            self.latency.record_n(self.span, std::mem::take(&mut self.count));
        }
    }

    /// Returns when it has to be called again.
    fn publish(&mut self, now: Nanos) -> Nanos {
        self.record();
        self.latency.publish(now)
    }
}

/// Parcels taken in one turn; the others wait for the next turn, so that sockets are served in between.
const PARCELS_PER_TURN: usize = 16;

impl Edge {
    /// `origin` names this lane for this boot of the node: its commands count from 1 within it.
    pub fn new(origin: Origin, bounds: Bounds, limits: Limits, doors: Doors, lanes: Lanes) -> Edge {
        let connections = Connections::new(origin, bounds, limits);
        Edge {
            lane: origin.lane(),
            lanes,
            doors,
            connections,
            serving: false,
            held_back: false,
            has_events: false,
            taken: 0,
            passing: None,
            latencies: (0..=NAMES.len()).map(|_| Default::default()).collect(),
        }
    }

    /// Charges this lane's clients to the account of the whole node. Until then the lane has an account of its own.
    pub fn charge_to(&mut self, account: Arc<Account>, lane: usize) {
        (self.connections.memory.account, self.connections.memory.lane) = (account, lane);
    }

    /// For `Apply::skip_reads`.
    pub fn abandoned(&self) -> Arc<Abandoned> {
        self.connections.memory.abandoned.clone()
    }

    /// For the metrics page; any thread may read them.
    pub fn counters(&self) -> Arc<Counters> {
        self.connections.counters.clone()
    }

    /// For requests of operators.
    pub fn roster(&self) -> Arc<Roster> {
        self.connections.roster.clone()
    }

    /// Latencies from parsing a request to its reply: writes, linearizable reads and local reads of each door.
    pub fn latencies(&self) -> Vec<Waited> {
        let doors = NAMES.iter().copied().chain(["gone"]).zip(&self.latencies);
        let each = |(door, tallies): (&'static str, &[Tally; OPS.len()])| {
            let waited =
                |(op, tally): (&'static str, &Tally)| Waited { door, op, latency: tally.latency.published() };
            OPS.into_iter().zip(tallies).map(waited).collect::<Vec<_>>()
        };
        doors.flat_map(each).collect()
    }

    /// Requests that a door issues itself are not counted as client latency.
    fn took(&mut self, conn: ConnId, op: usize, since: Nanos) {
        if conn.slot != NOBODY {
            let door = self.connections.door_of(conn).unwrap_or(NAMES.len());
            self.latencies[door][op].took(self.connections.now.since(since));
        }
    }

    /// Counts the commands and queries that sessions have issued, accepted connections and parcels taken: it does not change
    /// while clients send only heartbeats.
    pub fn activity(&self) -> u64 {
        self.connections.pending.issued + self.connections.counters.accepted.read() + self.taken
    }

    /// All work that this stage has counted, in the unit of `quorate_base::work`.
    pub fn work(&self) -> usize {
        self.connections.work
    }

    /// Whether a client waits for an answer.
    pub fn is_waited_for(&self) -> bool {
        self.connections.pending.writing().0 + self.connections.pending.reading() > 0
    }

    /// Describes what took most of this round.
    pub fn doing(&self) -> String {
        self.connections.doing()
    }

    /// Whether something waits for a send in flight.
    pub fn awaits_sent(&self) -> bool {
        self.connections.awaits_sent()
    }

    /// The origin of all commands from this lane.
    pub fn origin(&self) -> Origin {
        self.connections.pending.origin()
    }

    /// Whether this connection belongs to one of its clients.
    pub fn has(&self, conn: ConnId) -> bool {
        self.connections.has(conn)
    }

    /// Whether there is anything to do in the next turn.
    pub fn has_news(&self) -> bool {
        self.has_events
            || self.held_back
            || self.passing.is_some()
            || !(self.lanes.from_order.is_empty() && self.lanes.from_apply.is_empty())
            || self.connections.has_kept_input()
    }

    pub fn on_net<N: Net>(&mut self, now: Nanos, event: NetEvent<'_>, net: &mut N) {
        self.connections.now = now;
        let mut is_commit_notice = true;
        match event {
            NetEvent::Accepted { conn, at, from, by } => {
                let come = Accepted { at, from, by };
                self.connections.accept(&mut self.doors, conn, &come, net);
            }
            NetEvent::Bytes { conn, bytes } => self.connections.on_bytes(&mut self.doors, conn, bytes, net),
            NetEvent::Sent { conn, buffer } => is_commit_notice = self.connections.on_sent(conn, buffer),
            NetEvent::Ended { conn, .. } => self.connections.on_ended(&mut self.doors, conn),
            NetEvent::Datagrams { at, all } => self.doors.on_datagrams(at, all, &mut self.connections),
            NetEvent::Dialled { .. } | NetEvent::DialFailed { .. } => {} // Edges never dial.
        }
        self.has_events |= is_commit_notice;
    }

    /// Takes parcels from apply and order, passes on the requests that clients have sent since the last turn, and sends each
    /// connection all its waiting output at once.
    pub fn turn<N: Net>(&mut self, now: Nanos, net: &mut N) -> Turn {
        self.connections.begin_turn(now);
        self.has_events = false;
        self.doors.on_turn(now, &mut self.connections);
        let mut again = self.take_parcels();
        again |= self.connections.walk(&mut self.doors);
        again |= self.connections.serve_operators(&self.doors);
        self.connections.on_alarms(&mut self.doors);
        again |= self.connections.resume(&mut self.doors, net);
        self.send_parcels();
        self.connections.flush(&mut self.doors, net);
        for (by, all) in self.connections.pending.datagrams.iter_mut().filter(|(_, all)| !all.is_empty()) {
            net.send_datagrams(*by, all);
            all.clear();
        }
        self.connections.gauge();
        let Connections { memory, pending, .. } = &self.connections;
        memory.account.publish(memory.lane, memory.usage, pending.bytes(), self.lanes.from_apply.bytes());
        let (watches, leases) = self.doors.gauges();
        self.connections.counters.native_watches.set(watches as u64);
        self.connections.counters.native_leases.set(leases as u64);
        let publish = self.latencies.iter_mut().flatten().map(|tally| tally.publish(now)).min();
        let mut deadline =
            self.connections.deadline().min(self.doors.deadline()).min(publish.unwrap_or(Nanos::MAX));
        if self.held_back {
            deadline = deadline.min(now.plus(lane::RETRY));
        }
        Turn { again, deadline }
    }

    /// Returns true if there may be more parcels.
    fn take_parcels(&mut self) -> bool {
        self.drain_order();
        for _ in 0..PARCELS_PER_TURN {
            if self.passing.is_none() {
                let Some(parcel) = self.lanes.from_apply.take() else { return false };
                self.take_in(parcel);
            }
            if !self.pass_on() {
                break;
            }
        }
        true
    }

    /// Order's lane is bounded and its parcels are small; all of them are taken.
    fn drain_order(&mut self) {
        while let Some(parcel) = self.lanes.from_order.take() {
            self.take_in(parcel);
        }
    }

    fn take_in(&mut self, parcel: EdgeOut) {
        self.taken += 1;
        if let EdgeOut::Outcomes(Outcomes { index, .. }) | EdgeOut::Answers(Answers { index, .. }) = &parcel {
            self.connections.pending.applied = self.connections.pending.applied.max(*index);
        }
        match parcel {
            EdgeOut::Outcomes(parcel) => {
                self.passing = Some(Passing::Outcomes { parcel, change: 0, item: 0 })
            }
            EdgeOut::Answers(parcel) => self.passing = Some(Passing::Answers { parcel, item: 0 }),
            EdgeOut::Serving(serving) => {
                self.connections.on_serving(serving);
                self.serving = serving;
                self.announce();
            }
            EdgeOut::Standing(standing) => {
                self.connections.pending.standing = standing;
                self.announce();
            }
            EdgeOut::ReadsFailed(tags) => {
                self.connections.counters.reads_failed.add(tags.len() as u64);
                tags.into_iter().for_each(|tag| self.answer(tag, Answer::Unconfirmed));
            }
            EdgeOut::Changed { tag, verdict } => self.answer(tag, Answer::Changed(verdict)),
            EdgeOut::Revoked(pictures) => self.connections.memory.revoked = Some(pictures),
            EdgeOut::Gone(ids) => {
                for (realm, id) in ids {
                    if let Some(realm) = RealmId::from_byte(realm) {
                        self.doors.on_gone(realm, id, &mut self.connections);
                    }
                }
            }
            EdgeOut::Unknown { below } => {
                self.doors.on_jump(&mut self.connections);
                while self.connections.pending.oldest() < below && self.connections.pending.writing().0 > 0 {
                    let oldest = self.connections.pending.oldest();
                    self.settle(oldest, Outcome::Unknown);
                }
            }
        }
    }

    /// The first lane announces this for the whole node.
    fn announce(&mut self) {
        if self.serving && self.lane == 0 {
            let doors = &mut self.doors;
            self.connections.speak_for(u32::MAX, |cx| doors.announce(cx));
        }
    }

    /// Passes on as much as this turn may. Returns true when the parcel is done.
    fn pass_on(&mut self) -> bool {
        let Some(mut passing) = self.passing.take() else { return true };
        let through = match &mut passing {
            Passing::Outcomes { parcel, change, item } => {
                self.pass_changes(parcel, change) && self.pass_outcomes(parcel, item)
            }
            Passing::Answers { parcel, item } => self.pass_answers(parcel, item),
        };
        if !through {
            self.passing = Some(passing);
        }
        through
    }

    fn pass_changes(&mut self, outcomes: &Outcomes, at: &mut usize) -> bool {
        let items = &outcomes.changes.items;
        while let Some(&(realm, end)) = items.get(*at) {
            if self.connections.is_budget_spent() {
                return false;
            }
            let changes = &outcomes.changes.bytes[begin(items, *at)..end as usize];
            if let Some(realm) = RealmId::from_byte(realm)
                && !self.doors.on_changes(outcomes.index, realm, changes, &mut self.connections)
            {
                return false;
            }
            *at += 1;
        }
        true
    }

    fn pass_outcomes(&mut self, outcomes: &Outcomes, at: &mut usize) -> bool {
        while let Some(&(sequence, end)) = outcomes.items.get(*at) {
            if self.connections.is_budget_spent() {
                return false;
            }
            let reply = &outcomes.replies[begin(&outcomes.items, *at)..end as usize];
            *at += 1;
            if sequence < self.connections.pending.oldest() {
                continue; // A repeat after a change of leader: the client already has its answer.
            }
            // Apply handles a lane's commands without a gap. If one is skipped, a snapshot's state contains its outcome: this
            // node cannot know it.
            while self.connections.pending.oldest() < sequence {
                let oldest = self.connections.pending.oldest();
                self.settle(oldest, Outcome::Unknown);
            }
            self.settle(sequence, Outcome::Done { at: outcomes.index, reply });
        }
        true
    }

    fn settle(&mut self, sequence: u64, outcome: Outcome<'_>) {
        match outcome {
            Outcome::Done { .. } => self.connections.counters.writes.add(1),
            Outcome::Unknown => self.connections.counters.writes_unknown.add(1),
        }
        let (conn, token, since) = self.connections.pending.settle(sequence);
        self.took(conn, WRITE, since);
        let doors = &mut self.doors;
        if conn.slot == NOBODY {
            return doors.on_own_outcome(conn.generation, token, outcome, &mut self.connections);
        }
        self.connections.with(conn, |session, cx| doors.on_outcome(session, cx, token, outcome));
    }

    fn pass_answers(&mut self, answers: &Answers, at: &mut usize) -> bool {
        while let Some(&(tag, end)) = answers.items.get(*at) {
            if self.connections.is_budget_spent() {
                return false;
            }
            let bytes = &answers.bytes[begin(&answers.items, *at)..end as usize];
            *at += 1;
            let keys = answers.pictures.iter().find(|(of, _)| *of == tag);
            let tree = answers.trees.iter().find(|(of, _)| *of == tag);
            self.answer(
                tag,
                match (keys, tree, &answers.catalog) {
                    (Some((_, picture)), ..) => Answer::Picture(picture),
                    (_, Some((_, picture)), _) => Answer::Tree(picture, bytes),
                    (.., Some(catalog)) if bytes.is_empty() => Answer::Catalog(catalog),
                    _ => Answer::Found(bytes),
                },
            );
        }
        true
    }

    fn answer(&mut self, tag: u64, answer: Answer<'_>) {
        let before = self.connections.pending.bytes();
        let Some(Who { conn, token, since, level }) = self.connections.pending.answered(tag) else { return };
        let reply_bytes = if let Answer::Found(reply) = answer { reply.len() } else { 0 };
        self.connections.end_read(conn, tag, before - self.connections.pending.bytes(), reply_bytes);
        if matches!(answer, Answer::Unconfirmed) {
            self.connections.log_timeout(conn, "no majority of the members has confirmed the read");
        }
        let op = if level == Level::Local { READ_LOCAL } else { READ };
        self.took(conn, op, since);
        self.connections.counters.reads.add(1);
        let doors = &mut self.doors;
        if conn.slot == NOBODY {
            return doors.on_own_answer(conn.generation, token, answer, &mut self.connections);
        }
        self.connections.with(conn, |session, cx| doors.on_answer(session, cx, token, answer));
    }

    /// Local reads go first, so that apply gets them before any write that was issued later. Touches go before linearizable
    /// reads: if a client touches a lease and then reads it, the read must not overtake the touch.
    fn send_parcels(&mut self) {
        let pending = &mut self.connections.pending;
        self.held_back = true;
        if !pending.local.items.is_empty() {
            if self.lanes.to_apply.room() == 0 {
                return;
            }
            self.lanes.to_apply.send(take_reads(&mut pending.local, self.lane));
        }
        if pending.count > 0 {
            if self.lanes.to_order.room() == 0 {
                return;
            }
            let spare = Vec::with_capacity(pending.commands.len());
            let (first, count, commands) = pending.take_commands(spare);
            self.lanes.to_order.send(EdgeIn::Intake(Intake {
                origin: pending.origin(),
                first,
                count,
                commands,
            }));
        }
        if !pending.touches.is_empty() {
            if self.lanes.to_order.room() == 0 {
                return;
            }
            self.lanes.to_order.send(EdgeIn::Touches(std::mem::take(&mut pending.touches)));
        }
        while let Some((tag, change)) = pending.changes.pop() {
            if self.lanes.to_order.room() == 0 {
                return pending.changes.push((tag, change));
            }
            self.lanes.to_order.send(EdgeIn::Change { tag, change });
        }
        if !pending.linear.items.is_empty() {
            if self.lanes.to_order.room() == 0 {
                return;
            }
            self.lanes.to_order.send(EdgeIn::Reads(take_reads(&mut pending.linear, self.lane)));
        }
        self.held_back = false;
    }
}

/// Returns an item's start offset. Items store only their end offsets.
fn begin<T>(items: &[(T, u32)], at: usize) -> usize {
    at.checked_sub(1).map_or(0, |before| items[before].1 as usize)
}

/// Takes the turn's queries. Reserves as much room for those of the next turn.
fn take_reads(queries: &mut quorate_doors::Queries, lane: u8) -> Reads {
    let items = Vec::with_capacity(queries.items.len());
    let bytes = Vec::with_capacity(queries.bytes.len());
    Reads {
        lane,
        items: std::mem::replace(&mut queries.items, items),
        queries: std::mem::replace(&mut queries.bytes, bytes),
    }
}

#[cfg(test)]
mod tests;
