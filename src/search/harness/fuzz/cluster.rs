//! Real members without doors, on a network in memory. They have a peer secret and directory keys.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, LazyLock};

use quorate_base::ports::{Ended, Listener, NetEvent};
use quorate_base::{
    BootCount, ConnId, Incarnation, Member, MemberId, Membership, Nanos, NodeId, Origin, Role,
};
use quorate_journal::{Expect, Params};
use quorate_pipeline::edge::Lanes;
use quorate_pipeline::lane::{Rx, lane};
use quorate_pipeline::node::{AdminEnd, Core, Tuning};
use quorate_pipeline::order::OrderLimits;
use quorate_pipeline::parcel::{Ask, EdgeIn, Intake};
use quorate_pipeline::peer::{Asked, Desk, DirKey, Secrets};
use quorate_realms::register;
use quorate_replica::Replica;
use quorate_state::{Envelope, RealmId};

use crate::fixture::CLUSTER;
use crate::ports::MemoryPorts;

const ROUND: Nanos = Nanos(100_000);
const ROUNDS_MAX: usize = 100_000;

pub static KEYS: LazyLock<[Arc<DirKey>; 3]> =
    LazyLock::new(|| [1, 2, 3].map(|seed| DirKey::from_seed(&[seed; 32]).into()));
pub static SECRETS: LazyLock<Secrets> =
    LazyLock::new(|| Secrets::new(b"the secret of this cluster", false).expect("it is long enough"));

pub fn member_id(nth: usize) -> MemberId {
    MemberId { id: NodeId(nth as u8 + 1), incarnation: Incarnation(nth as u64 + 1) }
}

pub fn address(nth: usize) -> SocketAddr {
    ([192, 0, 2, nth as u8 + 1], 7400).into()
}

pub fn member(nth: usize) -> Member {
    let MemberId { id, incarnation } = member_id(nth);
    let key = Some(KEYS[nth.min(2)].fingerprint());
    Member { key, ..Member::new(id, incarnation, Role::Voter, address(nth).to_string()) }
}

fn params() -> Params {
    Params { segment_bytes: 128 << 10, header_slots: 12, ..Params::tiny() }
}

pub struct Process {
    pub core: Core,
    /// The requests that the peer port has passed to the admin door.
    pub pages: Rx<(ConnId, Asked)>,
    ports: MemoryPorts,
    lanes: Lanes,
    admin: AdminEnd,
    sequence: u64,
}

impl Process {
    fn start(nth: usize, mut ports: MemoryPorts) -> Process {
        let opened =
            quorate_journal::open(&mut ports, &params(), Expect::default(), 0).expect("an intact disk");
        // A member that misses a snapshot has to fetch the state.
        let order = OrderLimits { keep: 0, keep_bytes: 0, ..OrderLimits::of(&params()) };
        let tuning =
            Tuning { order, seed: nth as u64, digest_every: 4, cache_bytes: 1024, ..Tuning::default() };
        let (mut core, mut lanes, admin) =
            Core::new(ports.now, opened, &mut ports, &tuning, 1).expect("an intact log");
        let (asked, pages) = lane(1);
        core.sign_with(Some(KEYS[nth].clone()), [nth as u8; 32]);
        core.peers.believe_only(SECRETS.clone());
        core.peers.answer_by(Desk { asked, said: lane(1).1 });
        Process { core, pages, ports, lanes: lanes.remove(0), admin, sequence: 0 }
    }

    pub fn replica(&self) -> &Replica {
        self.core.order.replica()
    }

    pub fn ask(&mut self, ask: Ask) {
        if self.admin.asks.room() > 0 {
            self.admin.asks.send((0, ask));
        }
    }

    /// Submits a command as a door would. A follower forwards it.
    pub fn submit(&mut self, envelope: Envelope, payload: &[u8]) {
        self.sequence += 1;
        let (origin, first, mut commands) =
            (Origin::new(self.replica().me(), 0, self.replica().boot()), self.sequence, Vec::new());
        Envelope { origin, sequence: first, ..envelope }.write(payload, &mut commands);
        self.lanes.to_order.send(EdgeIn::Intake(Intake { origin, first, count: 1, commands }));
    }

    pub fn write(&mut self, register: u32) {
        let envelope =
            Envelope { realm: RealmId::Register as u8, kind: register::WRITE, ..Envelope::default() };
        self.submit(envelope, &register::write(register, 1));
    }

    fn on_net(&mut self, event: NetEvent<'_>) {
        self.core.stages(None).on_net(self.ports.now, event, &mut self.ports);
    }

    /// Returns the time at which the next round is due.
    fn round(&mut self, now: Nanos) -> Nanos {
        self.ports.now = now;
        if self.core.order.halted().is_some() {
            return Nanos::MAX;
        }
        for event in std::mem::take(&mut self.ports.completions) {
            self.core.store.on_disk(now, event, &mut self.ports);
        }
        let turn = self.core.stages(None).round(now, &mut self.ports);
        while self.lanes.from_apply.take().or_else(|| self.lanes.from_order.take()).is_some() {}
        while self.admin.answers.take().is_some() {}
        if turn.again || !self.ports.completions.is_empty() { now } else { turn.deadline }
    }
}

// The two ends of a connection. They are the generations of its ids.
pub const CALLER: usize = 0;
pub const CALLEE: usize = 1;

#[derive(Default)]
pub struct Connection {
    /// The process at each end, or `None` for an outsider.
    pub ends: [Option<usize>; 2],
    /// The bytes that the outsider has received.
    pub received: Vec<u8>,
    pub is_closed: bool,
}

/// Changes the bytes that one member sends to another. Returns true when it is done.
pub type Tamper = Box<dyn Fn(&mut Vec<u8>) -> bool>;

#[derive(Default)]
pub struct Cluster {
    pub processes: Vec<Process>,
    pub connections: BTreeMap<u32, Connection>,
    pub tamper: Option<Tamper>,
    isolated: Option<usize>,
    now: Nanos,
}

impl Cluster {
    pub fn new(size: usize) -> Cluster {
        let (members, now) = (Membership::new((0..size).map(member).collect()), Nanos::from_millis(1000));
        let start = |nth| {
            let mut ports = MemoryPorts::default();
            (ports.now, ports.closed) = (now, Some(Vec::new()));
            quorate_journal::format(
                &mut ports,
                CLUSTER,
                member_id(nth),
                members.clone(),
                BootCount(0),
                &params(),
            )
            .expect("an empty disk");
            Process::start(nth, ports)
        };
        Cluster { processes: (0..size).map(start).collect(), now, ..Cluster::default() }
    }

    pub fn restart(&mut self, nth: usize) {
        let mut ports = self.stop(nth).ports;
        ports.completions.clear();
        self.processes.insert(nth, Process::start(nth, ports));
    }

    pub fn stop(&mut self, nth: usize) -> Process {
        self.disconnect(nth);
        self.processes.remove(nth)
    }

    pub fn isolate(&mut self, nth: Option<usize>) {
        self.isolated = nth;
        nth.into_iter().for_each(|nth| self.disconnect(nth));
    }

    fn disconnect(&mut self, nth: usize) {
        self.open(|ends| ends.contains(&Some(nth))).into_iter().for_each(|slot| self.close(slot));
    }

    /// The open connections with such ends.
    pub fn open(&self, is_wanted: impl Fn([Option<usize>; 2]) -> bool) -> Vec<u32> {
        let open = self.connections.iter().filter(|(_, one)| !one.is_closed && is_wanted(one.ends));
        open.map(|(slot, _)| *slot).collect()
    }

    pub fn connect(&mut self, ends: [Option<usize>; 2]) -> u32 {
        let (slot, from) = (self.connections.len() as u32, address(ends[CALLER].unwrap_or(9)));
        self.connections.insert(slot, Connection { ends, ..Connection::default() });
        self.notify(slot, CALLEE, |conn| NetEvent::Accepted { conn, at: Listener::PEERS, from, by: None });
        slot
    }

    pub fn deliver(&mut self, slot: u32, end: usize, bytes: &[u8]) {
        match self.connections.get_mut(&slot) {
            Some(connection) if connection.ends[end].is_none() => connection.received.extend(bytes),
            _ => self.notify(slot, end, |conn| NetEvent::Bytes { conn, bytes }),
        }
    }

    pub fn close(&mut self, slot: u32) {
        for end in [CALLER, CALLEE] {
            self.notify(slot, end, |conn| NetEvent::Ended { conn, why: Ended::Closed });
        }
        self.connections.entry(slot).and_modify(|connection| connection.is_closed = true);
    }

    fn notify<'a>(&mut self, slot: u32, end: usize, event: impl FnOnce(ConnId) -> NetEvent<'a>) {
        let connection = &self.connections[&slot];
        if let Some(nth) = connection.ends[end].filter(|_| !connection.is_closed) {
            self.processes[nth].on_net(event(ConnId { slot, generation: end as u32 }));
        }
    }

    /// Carries out the network requests of a process. Returns whether there were any.
    fn transmit(&mut self, nth: usize) -> bool {
        let ports = &mut self.processes[nth].ports;
        let (dials, sends) = (std::mem::take(&mut ports.dials), std::mem::take(&mut ports.sends));
        let closed = ports.closed.replace(Vec::new()).unwrap_or_default();
        let is_busy = dials.len() + sends.len() + closed.len() > 0;
        for (token, to) in dials {
            let ends = [Some(nth), (0..self.processes.len()).find(|other| address(*other) == to)];
            if self.isolated.is_none() || !ends.contains(&self.isolated) {
                let slot = self.connect(ends);
                self.notify(slot, CALLER, |conn| NetEvent::Dialled { token, conn, by: None });
            }
        }
        for (ConnId { slot, generation }, mut buffer) in sends {
            self.tamper.take_if(|tamper| tamper(&mut buffer));
            self.deliver(slot, 1 - generation as usize, &buffer);
            buffer.clear();
            self.notify(slot, generation as usize, |conn| NetEvent::Sent { conn, buffer });
        }
        closed.into_iter().for_each(|conn| self.close(conn.slot));
        is_busy
    }

    /// Runs until the time has passed and all processes are idle.
    pub fn run(&mut self, millis: u64) {
        let end = self.now.plus(Nanos::from_millis(millis));
        for _ in 0..ROUNDS_MAX {
            self.now = self.now.plus(ROUND);
            let mut next = Nanos::MAX;
            for nth in 0..self.processes.len() {
                next = next.min(self.processes[nth].round(self.now));
                if self.transmit(nth) {
                    next = self.now;
                }
            }
            if next > end.max(self.now.plus(ROUND)) {
                self.now = self.now.max(end);
                return;
            }
            self.now = self.now.max(next);
        }
        panic!("the members never become idle: {}", self.describe());
    }

    pub fn run_until(&mut self, goal: &str, is_reached: impl Fn(&Process) -> bool) {
        let has_succeeded = (0..100).any(|nth| {
            self.run(nth * 20);
            self.processes.iter().all(&is_reached)
        });
        assert!(has_succeeded, "the members do not {goal}: {}", self.describe());
    }

    fn describe(&self) -> String {
        self.processes
            .iter()
            .map(|one| format!("\nhalted: {:?}; {}", one.core.order.halted(), one.core.doing()))
            .collect()
    }
}
