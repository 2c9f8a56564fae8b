//! A cluster of real members without doors, connected by an in-memory network. The members have a
//! peer secret and directory keys.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, LazyLock};

use quorate_api::register::{self, Registers};
use quorate_base::channel::{Rx, channel};
use quorate_base::ports::{CloseReason, Listener, NetEvent};
use quorate_base::{
    BootCount, ConnId, Incarnation, Member, MemberId, Membership, Nanos, NodeId, Origin, Role,
};
use quorate_pipeline::edge::EdgeChannels;
use quorate_pipeline::message::{AdminRequest, EdgeIn, Proposals};
use quorate_pipeline::node::{AdminChannels, CoreStages, Tuning};
use quorate_pipeline::order::OrderLimits;
use quorate_pipeline::peer::{AdminQuery, DirKey, Mailbox, Secrets};
use quorate_replica::Replica;
use quorate_tables::Envelope;
use quorate_wal::{ExpectedOwner, Params};

use crate::fixture::CLUSTER;
use crate::ports::MemoryPorts;

const ROUND_DURATION: Nanos = Nanos(100_000);
const ROUNDS_MAX: usize = 100_000;

pub static KEYS: LazyLock<[Arc<DirKey>; 3]> =
    LazyLock::new(|| [1, 2, 3].map(|seed| DirKey::from_seed(&[seed; 32]).into()));
pub static SECRETS: LazyLock<Secrets> = LazyLock::new(|| {
    Secrets::new(b"the secret of this cluster", false).expect("it is long enough")
});

pub fn member_id(index: usize) -> MemberId {
    MemberId { id: NodeId(index as u8 + 1), incarnation: Incarnation(index as u64 + 1) }
}

pub fn address(index: usize) -> SocketAddr {
    ([192, 0, 2, index as u8 + 1], 7400).into()
}

pub fn member(index: usize) -> Member {
    let MemberId { id, incarnation } = member_id(index);
    let key = Some(KEYS[index.min(2)].fingerprint());
    Member { key, ..Member::new(id, incarnation, Role::Voter, address(index).to_string()) }
}

fn wal_params() -> Params {
    Params { segment_bytes: 128 << 10, header_slots: 12, ..Params::tiny() }
}

pub struct Process {
    pub core: CoreStages,
    /// The requests for admin pages that the peer port has accepted and forwarded to the admin
    /// server.
    pub page_requests: Rx<(ConnId, AdminQuery)>,
    ports: MemoryPorts,
    channels: EdgeChannels,
    admin: AdminChannels,
    sequence: u64,
}

impl Process {
    fn start(index: usize, mut ports: MemoryPorts) -> Process {
        let opened_wal = quorate_wal::open(&mut ports, &wal_params(), ExpectedOwner::default(), 0)
            .expect("an intact disk");
        // Retain no batches below a snapshot, so that a member that lags behind the snapshot has to
        // fetch the whole state.
        let order = OrderLimits {
            retained_batches: 0,
            retained_bytes: 0,
            ..OrderLimits::from_params(&wal_params())
        };
        let tuning = Tuning {
            order,
            seed: index as u64,
            digest_interval: 4,
            cache_bytes: 1024,
            ..Tuning::default()
        };
        let (mut core, mut channels, admin) = CoreStages::new(
            ports.now,
            opened_wal,
            &mut ports,
            &tuning,
            &quorate_all_protocols::realms(),
            1,
        )
        .expect("an intact log");
        let (requests, page_requests) = channel(1);
        core.set_signing_key(Some(KEYS[index].clone()), [index as u8; 32]);
        core.peers.set_secrets(SECRETS.clone());
        core.peers.set_mailbox(Mailbox { requests, responses: channel(1).1 });
        Process { core, page_requests, ports, channels: channels.remove(0), admin, sequence: 0 }
    }

    pub fn replica(&self) -> &Replica {
        self.core.order.replica()
    }

    pub fn send_admin_request(&mut self, request: AdminRequest) {
        if self.admin.requests.free_slots() > 0 {
            self.admin.requests.send((0, request));
        }
    }

    /// Submits a command as a door would. A follower forwards the command to the leader.
    pub fn submit(&mut self, envelope: Envelope, payload: &[u8]) {
        self.sequence += 1;
        let origin = Origin::new(self.replica().node_id(), 0, self.replica().boot());
        let mut proposals =
            Proposals { origin, first_sequence: self.sequence, count: 1, commands: Vec::new() };
        Envelope { origin, sequence: self.sequence, ..envelope }
            .write(payload, &mut proposals.commands);
        self.channels.to_order.send(EdgeIn::Proposals(proposals));
    }

    pub fn write(&mut self, register: u32) {
        let envelope =
            Envelope { realm: Registers::ID, kind: register::WRITE, ..Envelope::default() };
        self.submit(envelope, &register::encode_write(register, 1));
    }

    fn on_net(&mut self, event: NetEvent<'_>) {
        self.core.stages(None).on_net(self.ports.now, event, &mut self.ports);
    }

    /// Runs each stage of this member once. Returns the time at which the next round is due.
    fn run_round(&mut self, now: Nanos) -> Nanos {
        self.ports.now = now;
        if self.core.order.halt_reason().is_some() {
            return Nanos::MAX;
        }
        for event in std::mem::take(&mut self.ports.completions) {
            self.core.stages(None).on_disk(now, event, &mut self.ports);
        }
        let turn = self.core.stages(None).run_round(now, &mut self.ports);
        while self
            .channels
            .from_apply
            .try_recv()
            .or_else(|| self.channels.from_order.try_recv())
            .is_some()
        {}
        while self.admin.responses.try_recv().is_some() {}
        if turn.has_more_work || !self.ports.completions.is_empty() { now } else { turn.deadline }
    }
}

// The indexes into `Connection::ends`. The `ConnId` of each end stores this index in its
// `generation` field.
pub const CALLER: usize = 0;
pub const CALLEE: usize = 1;

#[derive(Default)]
pub struct Connection {
    /// The index of the process at each end, or `None` for an outsider, which is a non-member
    /// played by the fuzzer.
    pub ends: [Option<usize>; 2],
    /// The bytes that the outsider has received.
    pub received_bytes: Vec<u8>,
    pub is_closed: bool,
}

/// Modifies the bytes that one member sends to another. The cluster calls it for each send, and
/// discards it once it returns true.
pub type TamperFn = Box<dyn Fn(&mut Vec<u8>) -> bool>;

#[derive(Default)]
pub struct Cluster {
    pub processes: Vec<Process>,
    pub connections: BTreeMap<u32, Connection>,
    pub tamper: Option<TamperFn>,
    isolated_member: Option<usize>,
    now: Nanos,
}

impl Cluster {
    pub fn new(size: usize) -> Cluster {
        let members = Membership::new((0..size).map(member).collect());
        let now = Nanos::from_millis(1000);
        let start_process = |index| {
            let mut ports = MemoryPorts::default();
            ports.now = now;
            ports.closed_conns = Some(Vec::new());
            quorate_wal::format(
                &mut ports,
                CLUSTER,
                member_id(index),
                members.clone(),
                BootCount(0),
                &wal_params(),
            )
            .expect("an empty disk");
            Process::start(index, ports)
        };
        Cluster { processes: (0..size).map(start_process).collect(), now, ..Cluster::default() }
    }

    pub fn restart(&mut self, index: usize) {
        let mut ports = self.stop(index).ports;
        ports.completions.clear();
        self.processes.insert(index, Process::start(index, ports));
    }

    pub fn stop(&mut self, index: usize) -> Process {
        self.disconnect(index);
        self.processes.remove(index)
    }

    pub fn isolate(&mut self, index: Option<usize>) {
        self.isolated_member = index;
        index.into_iter().for_each(|index| self.disconnect(index));
    }

    fn disconnect(&mut self, index: usize) {
        self.open_slots(|ends| ends.contains(&Some(index)))
            .into_iter()
            .for_each(|slot| self.close(slot));
    }

    /// The slots of the open connections whose ends satisfy `predicate`.
    pub fn open_slots(&self, predicate: impl Fn([Option<usize>; 2]) -> bool) -> Vec<u32> {
        let open_connections = self
            .connections
            .iter()
            .filter(|(_, connection)| !connection.is_closed && predicate(connection.ends));
        open_connections.map(|(slot, _)| *slot).collect()
    }

    pub fn connect(&mut self, ends: [Option<usize>; 2]) -> u32 {
        let slot = self.connections.len() as u32;
        let from = address(ends[CALLER].unwrap_or(9));
        self.connections.insert(slot, Connection { ends, ..Connection::default() });
        self.notify(slot, CALLEE, |conn| NetEvent::Accepted {
            conn,
            listener: Listener::PEERS,
            from,
            identity: None,
        });
        slot
    }

    pub fn deliver(&mut self, slot: u32, end: usize, bytes: &[u8]) {
        match self.connections.get_mut(&slot) {
            Some(connection) if connection.ends[end].is_none() => {
                connection.received_bytes.extend(bytes)
            }
            _ => self.notify(slot, end, |conn| NetEvent::Bytes { conn, bytes }),
        }
    }

    pub fn close(&mut self, slot: u32) {
        for end in [CALLER, CALLEE] {
            self.notify(slot, end, |conn| NetEvent::Closed { conn, reason: CloseReason::Closed });
        }
        self.connections.entry(slot).and_modify(|connection| connection.is_closed = true);
    }

    fn notify<'a>(&mut self, slot: u32, end: usize, event: impl FnOnce(ConnId) -> NetEvent<'a>) {
        let connection = &self.connections[&slot];
        if let Some(index) = connection.ends[end].filter(|_| !connection.is_closed) {
            self.processes[index].on_net(event(ConnId { slot, generation: end as u32 }));
        }
    }

    /// Carries out the dials, sends and closes that a process has requested. Returns whether there
    /// were any.
    fn transmit(&mut self, index: usize) -> bool {
        let ports = &mut self.processes[index].ports;
        let dials = std::mem::take(&mut ports.dials);
        let sends = std::mem::take(&mut ports.sends);
        let closed_conns = ports.closed_conns.replace(Vec::new()).unwrap_or_default();
        let is_busy = dials.len() + sends.len() + closed_conns.len() > 0;
        for (token, to) in dials {
            let ends = [Some(index), (0..self.processes.len()).find(|other| address(*other) == to)];
            if self.isolated_member.is_none() || !ends.contains(&self.isolated_member) {
                let slot = self.connect(ends);
                self.notify(slot, CALLER, |conn| NetEvent::Dialled { token, conn, identity: None });
            }
        }
        for (ConnId { slot, generation }, mut buffer) in sends {
            self.tamper.take_if(|tamper| tamper(&mut buffer));
            self.deliver(slot, 1 - generation as usize, &buffer);
            buffer.clear();
            self.notify(slot, generation as usize, |conn| NetEvent::Sent { conn, buffer });
        }
        closed_conns.into_iter().for_each(|conn| self.close(conn.slot));
        is_busy
    }

    /// Runs the cluster until `millis` milliseconds have passed and all processes are idle.
    pub fn run(&mut self, millis: u64) {
        let end = self.now.plus(Nanos::from_millis(millis));
        for _ in 0..ROUNDS_MAX {
            self.now = self.now.plus(ROUND_DURATION);
            let mut next_round_at = Nanos::MAX;
            for index in 0..self.processes.len() {
                next_round_at = next_round_at.min(self.processes[index].run_round(self.now));
                if self.transmit(index) {
                    next_round_at = self.now;
                }
            }
            if next_round_at > end.max(self.now.plus(ROUND_DURATION)) {
                self.now = self.now.max(end);
                return;
            }
            self.now = self.now.max(next_round_at);
        }
        panic!("the members never become idle: {}", self.describe());
    }

    pub fn run_until(&mut self, goal: &str, is_reached: impl Fn(&Process) -> bool) {
        let has_succeeded = (0..100).any(|attempt| {
            self.run(attempt * 20);
            self.processes.iter().all(&is_reached)
        });
        assert!(has_succeeded, "the members do not {goal}: {}", self.describe());
    }

    fn describe(&self) -> String {
        let cores = self.processes.iter().map(|process| &process.core);
        cores
            .map(|core| {
                format!("\nhalted: {:?}; {}", core.order.halt_reason(), core.describe_progress())
            })
            .collect()
    }
}
