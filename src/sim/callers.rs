//! Callers: simulated clients of the native, ZooKeeper, etcd and Consul doors.
//!
//! Each caller has its own machine on the virtual network and sends real protocol bytes to the production edge stage and realms.
//! Responses are checked against the committed log.

mod caller;
mod chores;
mod consul;
mod etcd;
pub mod first_seconds;
mod judge;
mod keeper;
mod wishes;

use std::cell::Cell;
use std::collections::BTreeMap;

use caller::{Caller, Common};
use consul::Consul;
use consul::host::Host;
pub use consul::roll::HOST_PORT;
use consul::roll::Roll;
use consul::watcher::Watcher;
use etcd::Etcd;
use judge::{Verdict, short};
use keeper::Keeper;
use quorate_base::ports::Net;
use quorate_base::{ConnId, Nanos, NodeId, Rng};
use quorate_realms::catalog::STATE;
use quorate_realms::kv::ops::{Query, Range};
use quorate_realms::tree::acl::{OwnIds, Scheme};
use quorate_realms::tree::ops::op;
use quorate_realms::tree::read::Query as TreeQuery;
use quorate_state::RealmId;
use wishes::Taste;

use crate::faults::Swarm;
use crate::net::{CONSULS, ETCDS, KEEPERS, NetNews, address, caller as machine};
use crate::phases::Phase;
use crate::world::{Event, World};

/// How long a client waits for a response before it tries another server.
pub const PATIENCE: Nanos = Nanos(1_500_000_000);
/// After this many responses, clients send fewer requests.
const ENOUGH: u64 = 600;
/// The longest delay of the last watch events. A client may first have to notice that its server is down.
const SOON: Nanos = Nanos(6_000_000_000);
/// In worlds with Consul clients, one server stops `AWAY_AT` into the rest phase and stays down for `AWAY`. The other servers
/// must take over its health checks.
const AWAY_AT: Nanos = Nanos(5_000_000_000);
const AWAY: Nanos = Nanos(9_000_000_000);
/// Consul clients from number `HOSTS` on register services. Those from `WATCHERS` on run blocking queries.
const HOSTS: usize = CONSULS + 5;
const WATCHERS: usize = HOSTS + 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Whereabouts {
    Out,
    Dialling(u64),
    In(ConnId),
}

/// Connection state that the clients of all protocols have.
struct Line {
    at: usize,
    rng: Rng,
    /// The handshake is complete.
    open: bool,
    /// The client wants to close this connection.
    is_off: bool,
    /// The approximate time at which the oldest pending request was sent.
    waits_since: Nanos,
}

impl Line {
    fn new(at: usize, rng: Rng) -> Line {
        Line { at, rng, open: false, is_off: false, waits_since: Nanos(0) }
    }
}

/// The protocol side of a simulated client. The world manages its connection.
trait Talks {
    fn line(&mut self) -> &mut Line;

    /// Whether the client waits for responses, or for a connection on which to resume its watches.
    fn waits(&self) -> bool;

    /// Returns the first bytes to send on a new connection.
    fn connect(&mut self, now: Nanos, common: &mut Common) -> Vec<u8>;

    fn disconnected(&mut self, common: &mut Common);

    /// Returns the bytes to send now. The client starts new operations only if `eager` is set.
    fn talk(&mut self, now: Nanos, common: &mut Common, eager: bool) -> Vec<u8>;

    /// Handles received bytes and returns the bytes to send in response.
    fn hear(&mut self, now: Nanos, bytes: &[u8], common: &mut Common) -> Verdict<Vec<u8>>;

    /// Describes a committed change that one of the client's watches has not received.
    fn lacks(&self, common: &Common) -> Option<String>;
}

struct Seat {
    client: Box<dyn Talks>,
    place: Whereabouts,
    outbox: Vec<u8>,
    sending: bool,
    dials: u64,
    /// When the client last dialled. The attempt needs a timeout, because a server that dies while accepting never responds.
    dialled_at: Nanos,
}

pub struct Callers {
    /// The clients, by machine number.
    list: BTreeMap<usize, Seat>,
    common: Common,
    rest_us: u64,
    /// When the keys or the tree last changed.
    changed_at: Nanos,
    /// Whether `lose_a_server` has had its one attempt. `lost` records which server it stopped, and when.
    has_lost_one: bool,
    lost: Option<(NodeId, Nanos)>,
    /// When all members were first seen intact and equal after the faults ended.
    whole_since: Cell<Option<Nanos>>,
}

impl Callers {
    /// Draws a swarm whose log segments are large enough for these clients' writes.
    pub fn swarm(rng: &mut Rng) -> Swarm {
        let mut swarm = Swarm::draw(rng);
        (swarm.is_doomed, swarm.puts_back) = (false, false);
        let largest: u64 = *rng.pick(&[24 << 10, 24 << 10, 24 << 10, 64 << 10, 64 << 10, 1 << 20]);
        let params = &mut swarm.params;
        let headers = u64::from(params.header_slots) * 4096;
        params.segment_bytes = params.segment_bytes.max(headers + largest + 3 * 4096);
        swarm.snapshot_bytes = 1 << rng.between(16, 20);
        swarm
    }

    pub fn new(rng: &mut Rng, swarm: &Swarm) -> Callers {
        let largest =
            swarm.params.batch_max().min(quorate_doors::native::wire::BODY_MAX as usize + 512) - 1024;
        let taste = Taste {
            bulk: if rng.chance(0.7) { 0 } else { (largest as u64 / 100).min(600) },
            largest,
            huge: if rng.chance(0.5) { 0.0 } else { 0.3 },
            exact: *rng.pick(&[0.0, 0.5, 1.0]),
            depth: rng.between(1, 12) as usize,
        };
        let client = |at, rng: &mut Rng| -> Box<dyn Talks> {
            match at {
                ..KEEPERS => Box::new(Caller::new(at, rng.fork())),
                KEEPERS..ETCDS => Box::new(Keeper::new(at, rng.fork())),
                ETCDS..CONSULS => Box::new(Etcd::new(at, rng.fork())),
                CONSULS..HOSTS => Box::new(Consul::new(at, rng.fork())),
                HOSTS..WATCHERS => Box::new(Host::new(at, rng.fork())),
                _ => Box::new(Watcher::new(at, rng.fork())),
            }
        };
        let mut seat = |at| Seat {
            client: client(at, rng),
            place: Whereabouts::Out,
            outbox: Vec::new(),
            sending: false,
            dials: 0,
            dialled_at: Nanos(0),
        };
        let has_others = swarm.has_keepers || swarm.has_etcds || swarm.has_consuls;
        let natives = if has_others { 2 } else { 4 };
        let keepers = if swarm.has_keepers { KEEPERS..KEEPERS + 4 } else { 0..0 };
        let etcds = if swarm.has_etcds { ETCDS..ETCDS + 4 } else { 0..0 };
        let consuls = if swarm.has_consuls { CONSULS..WATCHERS + 4 } else { 0..0 };
        let list = (0..natives).chain(keepers).chain(etcds).chain(consuls).map(|at| (at, seat(at))).collect();
        Callers {
            list,
            common: Common::new(taste),
            rest_us: 1 << rng.between(10, 14),
            changed_at: Nanos(0),
            has_lost_one: false,
            lost: None,
            whole_since: Cell::new(None),
        }
    }

    pub fn machines(&self) -> impl Iterator<Item = usize> {
        self.list.keys().copied()
    }

    pub fn close(&self, sum: &mut crate::tally::Tally) {
        let (tally, judge) = (self.common.tally, &self.common.judge);
        sum.caller_replies = tally.replies;
        sum.caller_events = tally.events;
        sum.caller_resent = tally.resent;
        sum.caller_compacted = tally.compacted;
        sum.leases_expired = judge.expired;
        sum.etcd_replies = tally.etcd_replies;
        sum.etcd_events = tally.etcd_events;
        sum.etcd_progress = tally.progress;
        sum.leases_renewed = tally.renewals;
        sum.consul_replies = tally.consul_replies;
        sum.consul_news = tally.consul_news;
        sum.consul_expired = self.common.consul.roll.expired;
        sum.consul_probes = self.common.consul.roll.probed;
        sum.keeper_replies = tally.tree_replies;
        sum.keeper_events = tally.tree_events;
        sum.nodes_reaped = judge.tree.reaped;
        sum.multis_failed = judge.tree.failed;
    }

    /// Invariant 10: the tree equals the model's. Reads every znode as the superuser.
    fn judge_tree(&self, node: NodeId, read: impl Fn(&[u8], &mut Vec<u8>)) -> Verdict {
        let tree = &self.common.judge.tree;
        let mut ids = OwnIds::default();
        ids.add(Scheme::Super, b"");
        for path in tree.paths() {
            for code in [op::GET_DATA, op::GET_CHILDREN, op::GET_ACL] {
                let record = [&(path.len() as u32).to_be_bytes()[..], path, &[0]].concat();
                let (mut query, mut out) = (Vec::new(), Vec::new());
                TreeQuery { session: 0, ids: ids.bytes(), code, record: &record }.write(&mut query);
                read(&query, &mut out);
                let expected = [&tree.zxid.to_be_bytes()[..], &tree.read(&query, tree.zxid)].concat();
                if out != expected {
                    return Err(format!(
                        "10: node {node} has {} at {}, by the log it is {}",
                        short(&out.escape_ascii().to_string()),
                        path.escape_ascii(),
                        short(&expected.escape_ascii().to_string())
                    ));
                }
            }
        }
        Ok(())
    }

    /// Invariant 10: the keys equal the model's.
    fn judge_state(&self, node: NodeId, read: impl Fn(&[u8], &mut Vec<u8>)) -> Verdict {
        let mut from = vec![0];
        loop {
            let query = Query::Range(Range { key: from, end: vec![0], ..Range::default() });
            let mut out = Vec::new();
            read(&query.encode(), &mut out);
            let judge = &self.common.judge;
            let (revision, next) =
                judge.judge_read(&query, &out).map_err(|why| format!("10: node {node}: {why}"))?;
            if revision != judge.model.revision {
                let newest = judge.model.revision;
                return Err(format!("10: node {node} is at revision {revision}, by the log it is {newest}"));
            }
            let Some(next) = next else { return Ok(()) };
            from = next;
        }
    }
}

impl World {
    /// The oracle for the Consul catalog, if this world has Consul clients.
    pub(super) fn roll(&mut self) -> Option<&mut Roll> {
        let callers = self.callers.as_mut().filter(|_| self.swarm.has_consuls)?;
        Some(&mut callers.common.consul.roll)
    }

    /// Stops one server once `spent`, the time in the rest phase, exceeds `AWAY_AT`.
    pub(super) fn lose_a_server(&mut self, spent: Nanos) {
        let has_time = self.swarm.has_consuls && spent > AWAY_AT;
        let Some(callers) = self.callers.as_mut().filter(|callers| has_time && !callers.has_lost_one) else {
            return;
        };
        callers.has_lost_one = true;
        let all = self.doors();
        let is_whole = self.replicas().all(|(_, _, replica)| replica.log().first_unknown().is_none());
        if is_whole && all.len() > 2 {
            let (node, now) = (*self.dice.pick(&all), self.now);
            self.callers.iter_mut().for_each(|callers| {
                callers.whole_since.set(None);
                callers.lost = Some((node, now));
            });
            self.kill(node, false);
            self.start_after(node, AWAY);
        }
    }

    /// Checks the catalog's invariants after a node's turn.
    pub(super) fn judge_catalog(&mut self, node: NodeId) {
        let (now, phase) = (self.now, self.phase);
        let whole = self.callers.as_ref().and_then(|callers| callers.whole_since.get());
        let calm = whole.filter(|_| phase == Phase::Rest).map(|whole| whole.max(self.net.shaken_at));
        let lost = self.callers.as_ref().and_then(|callers| callers.lost);
        let lost = lost.filter(|(node, _)| self.machines[usize::from(node.0) - 1].process.is_none());
        let Some(process) =
            self.machines[usize::from(node.0) - 1].process.as_ref().filter(|_| self.swarm.has_consuls)
        else {
            return;
        };
        let leads = process.core.order.replica().leads();
        let state = process.core.apply.machine().catalog(&[STATE]);
        let Some(roll) = self.roll() else { return };
        (roll.calm, roll.is_silent) = (calm, phase >= Phase::Rest);
        roll.lost = lost.map(|(_, since)| since);
        leads.into_iter().for_each(|epoch| roll.reigns(epoch, now));
        if let Err(why) = roll.look(node, state, now) {
            self.fail(why);
        }
    }

    /// Passes the batches that the node has started to apply to the model.
    pub(super) fn witness(&mut self, node: NodeId) {
        let Some(callers) = &mut self.callers else { return };
        let Some(process) = &mut self.machines[usize::from(node.0) - 1].process else { return };
        let seen = process.core.apply.take_witnessed();
        let newest =
            |callers: &Callers| (callers.common.judge.model.revision, callers.common.judge.tree.zxid);
        let before = newest(callers);
        let heard = seen.iter().try_for_each(|batch| callers.common.judge.hear(batch));
        if newest(callers) > before {
            callers.changed_at = self.now;
        }
        if let Err(why) = heard {
            self.fail(why);
        }
    }

    pub(super) fn callers_unrest(&self) -> Option<String> {
        let callers = self.callers.as_ref()?;
        if callers.whole_since.get().is_none() {
            callers.whole_since.set(Some(self.now)); // `unrest` has already checked the members.
        }
        let busy = callers.list.iter().find(|(_, seat)| seat.client.waits());
        let busy = busy.map(|(at, _)| format!("client {at} waits for an answer"));
        let busy = busy.or_else(|| callers.common.consul.roll.unrest());
        // After `SOON`, an undelivered event counts as lost, and the run stops waiting for it.
        let late = self.now.since(callers.changed_at) < SOON;
        busy.or_else(|| {
            callers.list.values().find_map(|seat| seat.client.lacks(&callers.common)).filter(|_| late)
        })
    }

    pub(super) fn judge_callers(&self) -> Verdict {
        let Some(callers) = &self.callers else { return Ok(()) };
        if let Some(lacks) = callers.list.values().find_map(|seat| seat.client.lacks(&callers.common)) {
            return Err(format!("26: {lacks}"));
        }
        for machine in &self.machines {
            if let Some(process) = &machine.process {
                let state = process.core.apply.machine();
                callers.judge_state(machine.id, |query, out| state.read(RealmId::Kv as u8, query, out))?;
                callers.judge_tree(machine.id, |query, out| state.read(RealmId::Tree as u8, query, out))?;
            }
        }
        Ok(())
    }

    /// Runs one step of a client.
    pub(super) fn step_caller(&mut self, at: usize) {
        let Some(mut callers) = self.callers.take() else { return };
        let (now, doors, phase) = (self.now, self.doors(), self.phase);
        self.net.now = now;
        let Callers { list, common, rest_us, .. } = &mut *callers;
        let seat = list.get_mut(&at).expect("its own event");
        let rng = &mut seat.client.line().rng;
        let pause = Nanos(1_000 * rng.between(*rest_us / 2, *rest_us));
        let (dials, leaves) = (rng.chance(0.3), phase == Phase::Storm && rng.chance(0.005));
        let awake = rng.chance(0.1);
        match seat.place {
            Whereabouts::Out if dials => {
                let to = *rng.pick(&doors);
                seat.dials += 1;
                seat.dialled_at = now;
                seat.place = Whereabouts::Dialling(seat.dials);
                self.say(|| format!("  caller {at} turns to node {to}"));
                self.net.of(machine(at)).dial(seat.dials, address(to));
            }
            Whereabouts::Dialling(_) if now.since(seat.dialled_at) > PATIENCE => {
                seat.place = Whereabouts::Out
            }
            Whereabouts::In(_)
                if seat.client.waits() && now.since(seat.client.line().waits_since) > PATIENCE =>
            {
                self.hang_up(seat, common);
            }
            Whereabouts::In(_) if leaves => self.hang_up(seat, common),
            Whereabouts::In(_) if seat.client.line().open => {
                // Clients slow down once the run has enough responses.
                let eager = phase < Phase::Rest && (common.tally.replies < ENOUGH || awake);
                let out = seat.client.talk(now, common, eager);
                seat.outbox.extend_from_slice(&out);
                self.push_caller(seat);
            }
            _ => {}
        }
        self.callers = Some(callers);
        self.schedule(pause, Event::Caller(at));
    }

    fn push_caller(&mut self, seat: &mut Seat) {
        if let Whereabouts::In(conn) = seat.place
            && !seat.sending
            && !seat.outbox.is_empty()
        {
            seat.sending = true;
            self.net.of(machine(seat.client.line().at)).send(conn, std::mem::take(&mut seat.outbox));
        }
    }

    fn hang_up(&mut self, seat: &mut Seat, common: &mut Common) {
        if let Whereabouts::In(conn) = seat.place {
            self.net.of(machine(seat.client.line().at)).close(conn);
        }
        seat.leave(common);
    }

    /// Delivers a network event to a client.
    pub(super) fn tell_caller(&mut self, at: usize, news: NetNews) {
        let Some(mut callers) = self.callers.take() else { return };
        let now = self.now;
        self.net.now = now;
        let Callers { list, common, .. } = &mut *callers;
        let seat = list.get_mut(&at).expect("its own machine");
        match news {
            NetNews::Dialled { token, conn } if seat.place == Whereabouts::Dialling(token) => {
                seat.place = Whereabouts::In(conn);
                seat.outbox = seat.client.connect(now, common);
                self.push_caller(seat);
            }
            NetNews::Dialled { conn, .. } => self.net.of(machine(at)).close(conn),
            NetNews::DialFailed { token, .. } if seat.place == Whereabouts::Dialling(token) => {
                seat.place = Whereabouts::Out
            }
            NetNews::Sent { conn, .. } if seat.place == Whereabouts::In(conn) => {
                seat.sending = false;
                self.push_caller(seat);
            }
            NetNews::Bytes { conn, bytes } if seat.place == Whereabouts::In(conn) => {
                match seat.client.hear(now, &bytes, common) {
                    Ok(out) => seat.outbox.extend_from_slice(&out),
                    Err(why) => self.fail(why),
                }
                if seat.client.line().is_off {
                    self.hang_up(seat, common);
                } else {
                    self.push_caller(seat);
                }
            }
            NetNews::Ended { conn, .. } if seat.place == Whereabouts::In(conn) => {
                self.say(|| format!("  caller {at} is cut off"));
                seat.leave(common);
            }
            _ => {}
        }
        self.callers = Some(callers);
    }
}

impl Seat {
    fn leave(&mut self, common: &mut Common) {
        self.place = Whereabouts::Out;
        (self.sending, self.outbox) = (false, Vec::new());
        self.client.disconnected(common);
    }
}
