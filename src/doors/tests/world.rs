//! A test harness with an edge stage and the realms. The log is replaced by a queue that the test advances.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;

use quorate_base::ports::{CloseReason, Datagrams, Listener, Net, NetEvent};
use quorate_base::{BootCount, ConnId, Identity, Index, Nanos, NodeId, Origin, Rng, Verdict};
use quorate_doors::etcd::{self, Etcd, PasswordWorker, metrics};
use quorate_doors::native::{
    self,
    wire::{self, Header, ParseResult},
};
use quorate_doors::{ClusterView, Doors, RequestLimits, consul};
use quorate_pipeline::channel::{Rx, Tx, channel};
use quorate_pipeline::edge::{ConnectionLimits, Edge, EdgeChannels, harness};
use quorate_pipeline::message::{Changes, EdgeIn, EdgeOut, Outcomes, Proposals, Reads};
use quorate_realms::kv::ops;
use quorate_realms::{ApplyContext, ApplyResult, Effects, Machine};
use quorate_state::{Command, Envelope, RealmId};

/// The maximum number of exactly-once sessions per client address.
pub const SESSIONS_MAX: u32 = 100;

/// Records the edge's network calls.
#[derive(Default)]
pub struct FakeNet {
    pub pending_sends: BTreeMap<ConnId, Vec<u8>>,
    pub closed: Vec<ConnId>,
    pub authenticated: Vec<ConnId>,
    /// Sends to these connections do not complete.
    pub stalled: Vec<ConnId>,
    /// Sent datagrams, as (listener, destination, bytes).
    pub datagrams: Vec<(Listener, SocketAddr, Vec<u8>)>,
}

impl Net for FakeNet {
    fn send(&mut self, conn: ConnId, buffer: Vec<u8>) {
        assert!(self.pending_sends.insert(conn, buffer).is_none(), "two sends at once");
    }
    fn pause(&mut self, _conn: ConnId, _paused: bool) {}
    fn close(&mut self, conn: ConnId) {
        self.closed.push(conn);
    }
    fn mark_authenticated(&mut self, conn: ConnId) {
        self.authenticated.push(conn);
    }
    fn dial(&mut self, _token: u64, _to: SocketAddr) {
        panic!("an edge never dials");
    }

    fn send_datagrams(&mut self, listener: Listener, datagrams: &Datagrams) {
        self.datagrams.extend(datagrams.iter().map(|(to, bytes)| (listener, to.remote, bytes.to_vec())));
    }
}

pub struct World {
    pub edge: Edge,
    pub machine: Machine,
    /// The password worker. Tests run its jobs explicitly, on the test thread.
    pub password_worker: Arc<PasswordWorker>,
    pub etcd_counters: Arc<metrics::EdgeMetrics>,
    pub net: FakeNet,
    pub now: Nanos,
    pub index: u64,
    /// Commands that are not applied yet.
    pub log: VecDeque<Proposals>,
    /// A one-line description of each logged command.
    pub logged_commands: Vec<String>,
    order_rx: Rx<EdgeIn>,
    apply_rx: Rx<Reads>,
    from_order: Tx<EdgeOut>,
    from_apply: Tx<EdgeOut>,
    waiting_reads: VecDeque<Reads>,
    pub keep_alives: Vec<(u8, u64)>,
    /// The source address of new connections.
    pub client_address: SocketAddr,
    /// The number of `Reads` messages that needed a quorum check.
    pub quorum_reads: usize,
    /// Weak references to all read views of the kv realm that were sent to the edge.
    pub views: Vec<quorate_doors::WeakView>,
    /// Bytes sent, by connection.
    output: BTreeMap<ConnId, Vec<u8>>,
    generation: u32,
    /// The edge's current cluster view.
    cluster_view: Arc<ClusterView>,
}

impl World {
    pub fn new(limits: RequestLimits) -> World {
        World::with_state(limits, Machine::new(), 1, 0)
    }

    /// Creates a world with existing state, as after a restart of the node.
    pub fn with_state(limits: RequestLimits, machine: Machine, boot: u64, index: u64) -> World {
        World::with_etcd_config(limits, machine, boot, index, etcd::Config::default())
    }

    pub fn with_etcd_config(
        limits: RequestLimits,
        machine: Machine,
        boot: u64,
        index: u64,
        etcd_config: etcd::Config,
    ) -> World {
        World::with_configs(limits, machine, boot, index, etcd_config, consul::Config::default())
    }

    pub fn with_configs(
        limits: RequestLimits,
        machine: Machine,
        boot: u64,
        index: u64,
        etcd_config: etcd::Config,
        consul: consul::Config,
    ) -> World {
        let (to_order, order_rx) = channel(64);
        let (to_apply, apply_rx) = channel(64);
        let (from_order, order_in) = channel(64);
        let (from_apply, apply_in) = channel(64);
        let channels = EdgeChannels { to_order, to_apply, from_order: order_in, from_apply: apply_in };
        let origin = Origin::new(NodeId(1), 0, BootCount(boot));
        let password_worker = Arc::new(PasswordWorker::new(4, 1));
        let etcd_door = Etcd::new(0, Arc::new(etcd_config), Arc::default(), password_worker.clone());
        let edge_metrics = [etcd_door.metrics()];
        let etcd_counters = edge_metrics[0].clone();
        password_worker.set_metrics_callback(Box::new(move |text, _| metrics::write(text, &edge_metrics)));
        let native = Some(native::Native::default().limit_sessions(Arc::default(), SESSIONS_MAX));
        let consul = Some(consul::Consul::new(0, consul.into()));
        let consul_dns = Some(crate::consul::dns::door());
        let doors = Doors { native, etcd: Some(etcd_door), consul, consul_dns, ..Doors::default() };
        World {
            edge: Edge::new(origin, limits, ConnectionLimits::default(), doors, channels),
            machine,
            password_worker,
            etcd_counters,
            net: FakeNet::default(),
            now: Nanos(1_000_000_000),
            index,
            log: VecDeque::new(),
            logged_commands: Vec::new(),
            order_rx,
            apply_rx,
            from_order,
            from_apply,
            waiting_reads: VecDeque::new(),
            keep_alives: Vec::new(),
            client_address: "127.0.0.1:9".parse().unwrap(),
            quorum_reads: 0,
            views: Vec::new(),
            output: BTreeMap::new(),
            generation: 0,
            cluster_view: Arc::default(),
        }
    }

    pub fn connect(&mut self, slot: u32) -> ConnId {
        self.connect_to(slot, native::LISTENER)
    }

    pub fn connect_to(&mut self, slot: u32, listener: Listener) -> ConnId {
        self.connect_as(slot, listener, None)
    }

    /// Opens a connection to `listener`. If `subject` is given, the client presents a certificate with that subject.
    pub fn connect_as(&mut self, slot: u32, listener: Listener, subject: Option<&str>) -> ConnId {
        self.generation += 1;
        let conn = ConnId { slot, generation: self.generation };
        let client_address = self.client_address;
        let identity = subject.map(|subject| Arc::new(Identity { subject: subject.into(), ..Identity::default() }));
        self.edge.on_net(
            self.now,
            NetEvent::Accepted { conn, listener, from: client_address, identity },
            &mut self.net,
        );
        conn
    }

    pub fn send_bytes(&mut self, conn: ConnId, bytes: &[u8]) {
        self.edge.on_net(self.now, NetEvent::Bytes { conn, bytes }, &mut self.net);
    }

    pub fn send_datagrams(&mut self, listener: Listener, datagrams: &Datagrams) {
        self.edge.on_net(self.now, NetEvent::Datagrams { listener, datagrams }, &mut self.net);
    }

    /// Delivers bytes in fragments of random size, and sometimes runs until idle between fragments.
    pub fn send_fragmented(&mut self, conn: ConnId, mut stream: &[u8], rng: &mut Rng) {
        while !stream.is_empty() && !self.net.closed.contains(&conn) {
            let (piece, tail) = stream.split_at(rng.between(1, stream.len() as u64) as usize);
            self.send_bytes(conn, piece);
            stream = tail;
            if rng.chance(0.3) {
                self.run_until_idle();
            }
        }
    }

    pub fn disconnect(&mut self, conn: ConnId) {
        self.edge.on_net(self.now, NetEvent::Closed { conn, reason: CloseReason::Closed }, &mut self.net);
        self.output.remove(&conn);
        self.net.pending_sends.remove(&conn);
    }

    /// Runs one turn of the edge and completes its sends, except to stalled connections. Returns true if the edge may have more
    /// work.
    pub fn turn(&mut self) -> bool {
        let turn = self.edge.turn(self.now, &mut self.net);
        let is_writable = |conn: &ConnId| !self.net.stalled.contains(conn);
        let conns: Vec<ConnId> = self.net.pending_sends.keys().copied().filter(is_writable).collect();
        for &conn in &conns {
            let mut buffer = self.net.pending_sends.remove(&conn).unwrap();
            self.output.entry(conn).or_default().extend_from_slice(&buffer);
            buffer.clear();
            self.edge.on_net(self.now, NetEvent::Sent { conn, buffer }, &mut self.net);
        }
        self.drain_channels();
        turn.has_more_work || turn.deadline <= self.now || !conns.is_empty()
    }

    fn drain_channels(&mut self) {
        while let Some(message) = self.order_rx.try_recv() {
            match message {
                EdgeIn::Proposals(proposals) => {
                    for command in Command::decode_all(&proposals.commands) {
                        let envelope = command.envelope;
                        self.logged_commands.push(format!(
                            "log {}: realm {} kind {} session {} request {}, {} bytes",
                            envelope.sequence,
                            envelope.realm,
                            envelope.kind,
                            envelope.session,
                            envelope.request,
                            command.payload.len()
                        ));
                    }
                    self.log.push_back(proposals);
                }
                EdgeIn::Reads(reads) => {
                    self.quorum_reads += 1;
                    self.waiting_reads.push_back(reads);
                }
                EdgeIn::KeepAlives(ids) => self.keep_alives.extend(ids),
                EdgeIn::MemberChange { tag, .. } => {
                    self.send_to_edge(EdgeOut::MemberChangeResult { tag, verdict: Verdict::Unknown })
                }
            }
        }
        while let Some(reads) = self.apply_rx.try_recv() {
            self.waiting_reads.push_back(reads);
        }
    }

    /// Applies one `Proposals` message and executes all pending reads. Returns false if there was nothing to do.
    pub fn apply(&mut self) -> bool {
        let mut made_progress = false;
        if let Some(proposals) = self.log.pop_front() {
            self.apply_proposals(&proposals);
            made_progress = true;
        }
        while let Some(reads) = self.waiting_reads.pop_front() {
            let responses = harness::execute_reads(&self.machine, &reads);
            self.views.extend(responses.kv_views.iter().map(|(_, view)| Arc::downgrade(view) as _));
            self.from_apply.send(EdgeOut::ReadResponses(responses));
            made_progress = true;
        }
        made_progress
    }

    fn apply_proposals(&mut self, proposals: &Proposals) {
        self.index += 1;
        let index = Index(self.index);
        let ctx = ApplyContext { index, wall_ms: 0, ticks: self.now, ..ApplyContext::default() };
        let mut outcomes = Outcomes { index, ..Outcomes::default() };
        let mut changes = Changes::default();
        for command in Command::decode_all(&proposals.commands) {
            let mut effects = Effects::new(true);
            let applied = loop {
                match self.machine.apply(&ctx, &command, true, &mut effects).expect("commands of this build") {
                    ApplyResult::Pending => {}
                    applied => break applied,
                }
            };
            assert_eq!(applied, ApplyResult::Done, "stamps are gapless");
            outcomes.replies.extend_from_slice(&effects.reply);
            outcomes.items.push((command.envelope.sequence, outcomes.replies.len() as u32));
            if !effects.changes.is_empty() {
                changes.bytes.extend_from_slice(&effects.changes);
                changes.items.push((command.envelope.realm, changes.bytes.len() as u32));
            }
        }
        self.machine.end_batch();
        self.cluster_view.live.publish_access_control(&self.machine);
        outcomes.changes = Arc::new(changes);
        self.from_apply.send(EdgeOut::Outcomes(outcomes));
    }

    /// Simulates the installation of a snapshot that also contains this write.
    pub fn install_snapshot(&mut self, write: &[u8]) {
        self.index += 1;
        let ctx = ApplyContext { index: Index(self.index), wall_ms: 0, ticks: self.now, ..ApplyContext::default() };
        let envelope = Envelope { realm: RealmId::Kv as u8, kind: ops::WRITE, ..Envelope::default() };
        let mut effects = Effects::default();
        let applied = self.machine.apply(&ctx, &Command { envelope, payload: write }, false, &mut effects);
        assert_eq!(applied, Ok(ApplyResult::Done));
        self.from_apply.send(EdgeOut::OutcomesUnknown { below_sequence: 1 });
    }

    pub fn send_to_edge(&mut self, message: EdgeOut) {
        if let EdgeOut::ClusterView(cluster_view) = &message {
            self.cluster_view = cluster_view.clone();
        }
        self.from_order.send(message);
    }

    /// Runs the edge and the log until both are idle.
    pub fn run_until_idle(&mut self) {
        for _ in 0..10_000 {
            let is_busy = self.turn();
            if !self.apply() && !is_busy {
                return;
            }
        }
        panic!("it never comes to rest");
    }

    pub fn take_bytes(&mut self, conn: ConnId) -> Vec<u8> {
        self.output.remove(&conn).unwrap_or_default()
    }

    pub fn take_frames(&mut self, conn: ConnId) -> Vec<(Header, Vec<u8>)> {
        let bytes = self.take_bytes(conn);
        let mut rest = &bytes[..];
        let mut frames = Vec::new();
        while let Ok(ParseResult::Frame(header, body)) = wire::take_frame(&mut rest, u32::MAX) {
            frames.push((header, body.to_vec()));
        }
        assert!(rest.is_empty(), "the server sent half a frame");
        frames
    }
}
