//! A simulated computer: a disk, clocks, and at most one process, which runs the production stages
//! on virtual ports.

pub(crate) mod credentials;
pub(crate) mod outcalls;
mod scheduler;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use credentials::FakeAdmin;
use quorate_api::door::{AnyDoor, Doors, NodeAdmission, RequestLimits};
use quorate_api::register::{self, Registers};
use quorate_base::channel::noop_waker;
use quorate_base::ports::{Datagrams, Disk, File, Listener, Net, NetEvent};
use quorate_base::{
    Block, BootCount, ChangeOutcome, ClusterId, ConnId, Incarnation, Index, MemberId, Nanos,
    NodeId, Origin, Rng,
};
use quorate_checker::RegisterOp;
use quorate_consul::door as consul;
use quorate_etcd::door as etcd;
use quorate_etcd::door::Etcd;
use quorate_kv::ops::{Retention, StoragePolicy};
use quorate_native::door as native;
use quorate_pipeline::edge::{ConnectionLimits, Edge, EdgeChannels};
use quorate_pipeline::layout::Stage;
use quorate_pipeline::message::{EdgeIn, Proposals, ReadItem, Reads};
use quorate_pipeline::node::{AdminChannels, CoreStages, Tuning};
use quorate_pipeline::order::OrderLimits;
use quorate_pipeline::stage_group::Ports;
use quorate_replica::Replica;
use quorate_state_machine::RequestDoor;
use quorate_tables::Envelope;
use quorate_wal::{self as wal, ExpectedOwner, OpenError, RecoveryReport};
use quorate_zookeeper::door as zk;
use quorate_zookeeper::door::{Config, ServerStats, Zk};
use quorate_zookeeper::realm::Settings;
pub use scheduler::IoEvent;
use scheduler::Scheduler;

use crate::clients::{InFlight, Request};
use crate::cores::SimThreads;
use crate::cores::timed::TimedTurn;
use crate::disk::VirtualDisk;
use crate::faults::SwarmConfig;
use crate::net::{
    DNS_CLIENT, FIRST_CONSUL_CLIENT, FIRST_ETCD_CLIENT, FIRST_ZK_CLIENT, NodeNet, OwnedNetEvent,
    STATE_MACHINE_CLIENTS, VirtualNet, address, as_caller, as_session_client, node_at,
};
use crate::state_machine::{self, Tickets};

pub const CLUSTER: ClusterId = ClusterId(0x51a7);

/// The owner that a data directory of `node` must record.
pub fn expected_owner(node: NodeId) -> ExpectedOwner {
    ExpectedOwner { cluster: Some(CLUSTER), node: Some(node) }
}

/// A host's clocks. The monotonic clock can drift, and the wall clock can jump.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    /// The world's true time at the last change of `rate_per_mille`.
    changed_at: Nanos,
    /// This clock's reading at `changed_at`.
    reading_at_change: Nanos,
    /// The clock's speed in thousandths of the true speed. A clock with 1000 is exact.
    rate_per_mille: u64,
    wall_offset_ms: i64,
}

impl Default for Clock {
    fn default() -> Clock {
        Clock {
            changed_at: Nanos(0),
            reading_at_change: Nanos(0),
            rate_per_mille: 1000,
            wall_offset_ms: 1_700_000_000_000,
        }
    }
}

impl Clock {
    pub fn local(&self, now: Nanos) -> Nanos {
        Nanos(self.reading_at_change.0 + (now.0 - self.changed_at.0) / 1000 * self.rate_per_mille)
    }

    /// Converts a reading of this clock to world time, rounded up. Saturates on overflow.
    pub fn global(&self, local: Nanos) -> Nanos {
        let elapsed = (local.0.saturating_sub(self.reading_at_change.0) / self.rate_per_mille)
            .saturating_mul(1000);
        Nanos(
            self.changed_at
                .0
                .saturating_add(elapsed)
                .saturating_add(1_000_000 / self.rate_per_mille + 1000),
        )
    }

    pub fn drift(&mut self, now: Nanos, rate_per_mille: u64) {
        *self =
            Clock { reading_at_change: self.local(now), changed_at: now, rate_per_mille, ..*self };
    }

    pub fn jump(&mut self, ms: i64) {
        self.wall_offset_ms += ms;
    }

    pub fn wall_ms(&self, now: Nanos) -> u64 {
        (self.wall_offset_ms + now.as_millis() as i64).max(0) as u64
    }
}

pub struct Process {
    pub core: CoreStages,
    pub in_flight: Vec<InFlight>,
    pub edges: Vec<EdgeChannels>,
    /// The production edge stages with their doors. Only worlds with clients that speak a real
    /// protocol have them.
    pub real_edges: Vec<Edge>,
    /// The number of accepted connections. The real edges get them in turn.
    accept_count: usize,
    /// The simulated threads that run the stages, or `None` if the host has only one core.
    threads: Option<SimThreads>,
    /// A copy of `SwarmConfig::is_timed`. A timed process always has `threads`.
    is_timed: bool,
    pub admin: AdminChannels,
    /// Receives forwarded admin commands, if `SwarmConfig::has_outsiders` is set.
    pub fake_admin: Option<FakeAdmin>,
    /// Whether the node has reported to its edges that it serves clients.
    pub is_serving: bool,
    /// The results of the membership changes that a test requested, each with the tag of its
    /// request.
    pub change_results: Vec<(u64, ChangeOutcome)>,
}

#[derive(Default)]
pub struct Host {
    pub id: NodeId,
    /// The incarnation of the current disk.
    pub incarnation: Incarnation,
    pub disk: VirtualDisk,
    /// Set while a script narrows the space for the page files.
    pub page_limit: Option<u64>,
    /// The same for the state.
    pub state_limit: Option<u64>,
    pub process: Option<Process>,
    /// A counter that increases whenever a process starts or ends. Events that carry an older value
    /// are dropped.
    pub boot: u64,
    pub clock: Clock,
    pub scheduler: Scheduler,
    /// Whether the node is a member or is about to join. Such a node is restarted when it dies.
    pub should_run: bool,
    /// The highest feature level that the installed build supports, or 0 before the first start.
    pub max_level: u16,
    /// The disk's error count when the current process started.
    disk_errors_at_start: u64,
    /// The indexes of the root files that existed when the current process started.
    roots_at_start: Vec<Index>,
}

/// The I/O interfaces of one host, borrowed for one call into its stages.
pub struct VirtualPorts<'a> {
    pub disk: &'a mut VirtualDisk,
    pub net: NodeNet<'a>,
    pub wall_ms: u64,
}

impl Net for VirtualPorts<'_> {
    fn send(&mut self, conn: ConnId, buffer: Vec<u8>) {
        self.net.send(conn, buffer);
    }
    fn pause(&mut self, conn: ConnId, is_paused: bool) {
        self.net.pause(conn, is_paused);
    }
    fn close(&mut self, conn: ConnId) {
        self.net.close(conn);
    }
    fn dial(&mut self, token: u64, to: SocketAddr) {
        self.net.dial(token, to);
    }
    fn send_datagrams(&mut self, listener: Listener, datagrams: &Datagrams) {
        self.net.send_datagrams(listener, datagrams);
    }
}

impl Disk for VirtualPorts<'_> {
    fn write(&mut self, token: u64, file: File, offset: u64, block: Block) {
        Disk::write(self.disk, token, file, offset, block);
    }
    fn read(&mut self, token: u64, file: File, offset: u64, len: usize) {
        Disk::read(self.disk, token, file, offset, len);
    }
    fn create(&mut self, token: u64, file: File, len: u64) {
        Disk::create(self.disk, token, file, len);
    }
    fn truncate(&mut self, token: u64, file: File, len: u64) {
        Disk::truncate(self.disk, token, file, len);
    }
    fn discard(&mut self, token: u64, file: File, offset: u64, len: u64) {
        self.disk.discard(token, file, offset, len);
    }

    fn remove(&mut self, token: u64, file: File) {
        Disk::remove(self.disk, token, file);
    }
}

impl Ports for VirtualPorts<'_> {
    fn wall_ms(&self) -> u64 {
        self.wall_ms
    }
}

/// The size limits and timeouts of a node in this world.
pub fn tuning(swarm: &SwarmConfig, seed: u64) -> Tuning {
    let mut tuning = Tuning { seed, checkpoints: swarm.checkpoints, ..Tuning::default() };
    if swarm.is_timed {
        // The log is short, so that the virtual disks need little memory.
        let order = OrderLimits { retained_batches: 16, ..OrderLimits::from_params(&swarm.params) };
        return Tuning { order, ..tuning };
    }

    tuning.timing.heartbeat = Nanos::from_millis(swarm.heartbeat_ms);
    tuning.timing.election_timeout = Nanos::from_millis(swarm.election_timeout_ms);
    tuning.timing.margin_min = swarm.margin_ms.map(Nanos::from_millis);
    tuning.timing.lease = swarm.uses_lease;

    tuning.order.batch_bytes = swarm.batch_bytes;
    tuning.order.in_flight_max = swarm.in_flight_max;
    tuning.order.read_ahead_bytes = 4 * swarm.batch_bytes;
    // Segments are so small that, without this minimum, every batch could trigger a snapshot.
    let slot_bytes = swarm.params.segment_bytes / u64::from(swarm.params.slots());
    tuning.order.snapshot_bytes = swarm.snapshot_bytes.max(2 * slot_bytes);
    tuning.order.snapshot_bytes_max = OrderLimits::from_params(&swarm.params).snapshot_bytes_max;
    tuning.order.retained_batches = swarm.retained_batches;
    tuning.order.retained_bytes = swarm.params.usable_bytes() / 4;
    tuning.order.transfer_retained_bytes = swarm.params.usable_bytes() / 2;
    tuning.order.reclaim_interval = Nanos::from_millis(1_000);
    tuning.order.idle_disk_bytes = 512 << 10;
    tuning.order.work_limits = swarm.work_limits;
    tuning.order.proposal_timeout = swarm.proposal_timeout;
    tuning.order.log_params = swarm.params;

    tuning.checkpoints.spare_page_bytes = 8 << 10;
    tuning.window_bytes = 64 << 10;
    tuning.window_count = 8;
    tuning.pending_bytes = 512 << 10;
    tuning.cache_bytes = 64 << 10;
    tuning.digest_interval = 16;
    tuning.read_records_per_turn = 20; // Low enough that half of the listings count as long reads.
    tuning
}

/// A browser runs only the playground, which needs no doors and only the native protocol's realms.
/// Without the others, its page is smaller.
const IS_BROWSER: bool = cfg!(target_family = "wasm");

/// The realms of a node in this world.
pub fn realms(swarm: &SwarmConfig) -> quorate_api::Realms {
    let mut protocols = if IS_BROWSER {
        quorate_api::Protocols::new().with::<quorate_native::Native>()
    } else {
        quorate_all_protocols::protocols()
    };
    if swarm.has_state_machine {
        protocols = quorate_state_machine::register::<Tickets>(protocols, state_machine::REALM);
    }

    let mut configs = protocols.default_configs();
    let kv = &mut configs.get_mut::<quorate_native::Native>().kv;
    kv.page_sizes = swarm.page_sizes;
    if swarm.has_zk_clients {
        kv.auto_compact_limit = Some(32 << 10);
    } else if swarm.is_timed {
        kv.auto_compact_limit = Some(16 << 20);
    }
    if !IS_BROWSER {
        configs.get_mut::<quorate_zookeeper::ZooKeeper>().reap_interval = Nanos::from_millis(300);
    }
    configs.realms()
}

impl Host {
    pub fn new(id: NodeId, disk: VirtualDisk, uptime: Nanos) -> Host {
        let clock = Clock { reading_at_change: uptime, ..Clock::default() };
        Host { id, disk, clock, ..Host::default() }
    }

    pub fn is_running(&self) -> bool {
        self.process.is_some()
    }

    pub fn replica(&self) -> Option<&Replica> {
        self.process.as_ref().map(Process::replica)
    }

    /// Describes the node's current activity.
    pub fn describe_progress(&self) -> String {
        self.process.as_ref().map(|process| process.core.describe_progress()).unwrap_or_default()
    }

    pub fn has_disk_failed_since_start(&self) -> bool {
        self.disk.fault_stats.errors != self.disk_errors_at_start
    }

    /// Whether an earlier process wrote the root file at `index`.
    pub fn had_root_at_start(&self, index: Index) -> bool {
        self.roots_at_start.contains(&index)
    }

    /// Returns the process, if it is running, with the ports for one call into its stages.
    pub fn process_with_ports<'a>(
        &'a mut self,
        now: Nanos,
        net: &'a mut VirtualNet,
    ) -> Option<(&'a mut Process, VirtualPorts<'a>)> {
        let process = self.process.as_mut()?;
        self.disk.now = now;
        let wall_ms = self.clock.wall_ms(now);
        Some((process, VirtualPorts { disk: &mut self.disk, net: net.for_node(self.id), wall_ms }))
    }

    /// Ends the process and its disk operations. Returns the process, if one was running.
    pub fn kill(&mut self, now: Nanos, is_power_loss: bool) -> Option<Process> {
        self.boot += 1;
        self.scheduler.on_kill();

        let process = self.process.take()?;
        self.disk.now = now;
        self.disk.crash(is_power_loss);
        Some(process)
    }

    /// Opens the data directory, connects the stages, and returns the recovery report.
    pub fn open(
        &mut self,
        now: Nanos,
        swarm: &SwarmConfig,
        seed: u64,
        peer_addresses: Vec<String>,
    ) -> Result<RecoveryReport, OpenError> {
        self.disk.now = now;
        self.disk_errors_at_start = self.disk.fault_stats.errors;
        self.roots_at_start =
            self.disk.contents().keys().filter_map(|file| file.snapshot_index()).collect();

        let opened_log = wal::open(&mut self.disk, &swarm.params, expected_owner(self.id), seed)?;
        let report = opened_log.report.clone();
        let boot = opened_log.hard_state.boot;
        let local_now = self.clock.local(now);
        let tuning = Tuning { max_level: self.max_level, ..tuning(swarm, seed) };

        let has_doors = swarm.has_door_clients || swarm.datacenter.is_some();
        let threads = (swarm.cores > 1 || swarm.is_timed)
            .then(|| SimThreads::new(swarm.cores, usize::from(swarm.edge_count)));
        let real_edge_count =
            threads.as_ref().map_or(usize::from(has_doors), SimThreads::real_edge_count);
        let channel_count = usize::from(swarm.edge_count) + real_edge_count;

        let waker =
            |from, to| threads.as_ref().map_or_else(noop_waker, |threads| threads.waker(from, to));
        let (mut core, mut edges, admin) = CoreStages::with_wakers(
            local_now,
            opened_log,
            &mut self.disk,
            &tuning,
            &realms(swarm),
            channel_count,
            waker,
        )?;

        let fake_admin = self.configure_peers(&mut core, swarm, seed);
        core.peers.set_join_peers(peer_addresses);
        // Pauses halve the number of checkpoints in a world, so only some processes make them.
        let is_paced = (boot.0 + u64::from(self.id.0)).is_multiple_of(3);
        core.order.volume().pacer.is_disabled.store(!is_paced, Ordering::Relaxed);

        let real_channels = edges.split_off(swarm.edge_count.into());
        let real_edges =
            if IS_BROWSER { Vec::new() } else { self.build_real_edges(real_channels, swarm, boot) };
        let mut barriers = Vec::new();
        barriers.resize_with(edges.len(), Arc::default);
        barriers.extend(real_edges.iter().map(Edge::read_barrier));
        core.apply.set_read_barriers(barriers);

        let in_flight =
            (0..swarm.edge_count).map(|edge_id| InFlight::new(self.id, edge_id, boot)).collect();
        self.process = Some(Process {
            core,
            in_flight,
            edges,
            real_edges,
            accept_count: 0,
            threads,
            is_timed: swarm.is_timed,
            admin,
            fake_admin,
            is_serving: false,
            change_results: Vec::new(),
        });
        Ok(report)
    }

    /// Gives the peer stage its keys and its port. Returns the receiver of forwarded admin
    /// commands, if the world has outsiders.
    fn configure_peers(
        &self,
        core: &mut CoreStages,
        swarm: &SwarmConfig,
        seed: u64,
    ) -> Option<FakeAdmin> {
        let member_id = MemberId { id: self.id, incarnation: self.incarnation };
        core.set_signing_key(
            swarm.has_signing_keys.then(|| credentials::dir_key(member_id)),
            [seed as u8; 32],
        );
        if swarm.has_secret {
            core.peers.set_secrets(credentials::secrets());
        }

        let fake_admin = swarm.has_outsiders.then(|| {
            let (fake_admin, mailbox) = FakeAdmin::new();
            core.peers.set_mailbox(mailbox);
            fake_admin
        });
        core.peers.set_listen_port(address(self.id).port());
        fake_admin
    }

    /// Builds the production edges. Their ids follow those of the virtual edges.
    fn build_real_edges(
        &self,
        channels: Vec<EdgeChannels>,
        swarm: &SwarmConfig,
        boot: BootCount,
    ) -> Vec<Edge> {
        let channel_count = usize::from(swarm.edge_count) + channels.len();
        let zk_stats = Arc::new(ServerStats::new(channel_count as u8));
        let admission = Arc::new(NodeAdmission::new(channels.len()));

        let build = |(index, channels)| {
            let origin = Origin::new(self.id, swarm.edge_count + index as u8, boot);
            let mut edge = build_edge(origin, channels, swarm, zk_stats.clone());
            edge.set_admission(admission.clone(), index);
            edge
        };
        channels.into_iter().enumerate().map(build).collect()
    }
}

impl Process {
    pub fn replica(&self) -> &Replica {
        self.core.order.replica()
    }

    pub fn on_event<P: Ports>(&mut self, now: Nanos, io_event: IoEvent, ports: &mut P) {
        if let Some(threads) = self.threads.as_mut().filter(|_| self.is_timed) {
            return threads.enqueue(io_event);
        }

        match io_event {
            IoEvent::Disk(event) => {
                self.wake(&[if quorate_checkpoint::CheckpointStage::owns(&event) {
                    Stage::Checkpoint
                } else {
                    Stage::Wal
                }]);
                self.core.stages(None).on_disk(now, event, ports);
            }
            IoEvent::Net(io_event) => with_event(io_event, |event| {
                let edge_index = self.edge_for(&event);
                self.core.stages(self.real_edges.get_mut(edge_index)).on_net(now, event, ports);
                self.threads.iter().for_each(|threads| threads.wake_edge(edge_index));
                self.wake(&[Stage::Peer]);
            }),
        }
    }

    /// Returns the index of the real edge that gets a network event, unless the peer stage takes
    /// it.
    fn edge_for(&mut self, event: &NetEvent<'_>) -> usize {
        if let NetEvent::Accepted { .. } = event {
            self.accept_count += 1;
            return self.accept_count % self.real_edges.len().max(1);
        }
        event
            .conn()
            .and_then(|conn| self.real_edges.iter().position(|edge| edge.has_connection(conn)))
            .unwrap_or(0)
    }

    /// The number of sends to clients that the real edges have started.
    pub fn send_count(&self) -> u64 {
        self.real_edges.iter().map(|edge| edge.counters().sends.read()).sum()
    }

    /// In a timed world, keeps the thread of a stage busy until this time of the host's clock.
    pub fn stall(&mut self, stage: Stage, until: Nanos) {
        self.threads.as_mut().expect("a timed process has threads").stall(stage, until);
    }

    /// Wakes stages that have received an external event.
    pub fn wake(&self, stages: &[Stage]) {
        self.threads
            .iter()
            .for_each(|threads| stages.iter().for_each(|stage| threads.wake(*stage)));
    }

    pub fn turn(&mut self, now: Nanos, ports: &mut VirtualPorts<'_>, rng: &mut Rng) -> TimedTurn {
        let Process { core, real_edges, .. } = self;
        let turn = match &mut self.threads {
            Some(threads) if self.is_timed => {
                return threads.timed_turn(core, real_edges, now, ports);
            }
            Some(threads) => threads.turn(core, real_edges, now, ports, rng),
            None => core.stages(real_edges.first_mut()).run_round(now, ports),
        };
        TimedTurn { turn, duration: Nanos(0) }
    }

    /// Sends a client's request on the channel of a virtual edge. Returns false, without any
    /// effect, if the channel is full.
    pub fn submit(&mut self, request: &Request) -> bool {
        let edge_index = request.client % self.in_flight.len();
        let in_flight = &mut self.in_flight[edge_index];
        let channels = &mut self.edges[edge_index];

        let (kind, payload) = match request.op {
            RegisterOp::Read => return submit_read(in_flight, channels, request),
            RegisterOp::Write(value) => {
                (register::WRITE, register::encode_write(request.register, value))
            }
            RegisterOp::CompareAndSwap { from, to } => {
                (register::SWAP, register::encode_swap(request.register, from, to))
            }
        };
        submit_write(in_flight, channels, request, kind, &payload)
    }
}

fn submit_read(in_flight: &mut InFlight, channels: &mut EdgeChannels, request: &Request) -> bool {
    let free_slots = if request.is_local {
        channels.to_apply.free_slots()
    } else {
        channels.to_order.free_slots()
    };
    if free_slots == 0 {
        return false;
    }

    let tag = in_flight.begin_read(request);
    let queries = register::encode_query(request.register);
    let realm = Registers::ID;
    let end = queries.len() as u32;
    let item = ReadItem { tag, realm, end, ..ReadItem::default() };
    let reads = Reads {
        edge_id: in_flight.origin.edge_id(),
        wants_views: false,
        items: vec![item],
        queries,
    };

    match request.is_local {
        true => channels.to_apply.send(reads),
        false => channels.to_order.send(EdgeIn::Reads { reads, keep_alives: Vec::new() }),
    }
    true
}

fn submit_write(
    in_flight: &mut InFlight,
    channels: &mut EdgeChannels,
    request: &Request,
    kind: u8,
    payload: &[u8],
) -> bool {
    if channels.to_order.free_slots() == 0 {
        return false;
    }

    let sequence = in_flight.begin_write(request);
    let envelope = Envelope {
        realm: Registers::ID,
        kind,
        origin: in_flight.origin,
        sequence,
        session: if request.sequence > 0 { request.client as u64 + 1 } else { 0 },
        request: request.sequence,
        ..Envelope::default()
    };
    let mut commands = Vec::new();
    envelope.write(payload, &mut commands);

    let proposals =
        Proposals { origin: in_flight.origin, first_sequence: sequence, count: 1, commands };
    channels.to_order.send(EdgeIn::Proposals(proposals));
    true
}

fn build_edge(
    origin: Origin,
    channels: EdgeChannels,
    swarm: &SwarmConfig,
    zk_stats: Arc<ServerStats>,
) -> Edge {
    let settings =
        swarm.has_zk_clients.then_some(Settings { enforce_quota: true, ..Settings::default() });
    let config =
        Config { timeout_ms: (100, 40_000), per_address_max: 0, settings, ..Config::default() };
    let zk = Zk::new(origin, Arc::new(config), zk_stats);

    // Leaders compact revisions older than this.
    let retention = Retention::Period(Nanos::from_millis(500).0);
    let is_compacting = swarm.has_etcd_clients && swarm.has_compactions;
    let policy = is_compacting.then_some(StoragePolicy { retention, ..StoragePolicy::default() });
    let config = etcd::Config { storage_policy: policy, ..etcd::Config::default() };
    let etcd = Etcd::new(origin.edge_id(), Arc::new(config), Arc::default());

    let native = Some(native::Native::default());
    let hooks = consul::ProcessHooks {
        stop: || {},
        reload: || {},
        probe: outcalls::start_probe,
        wall_ms: || 0,
        read_file: |_| Err(String::new()),
    };
    let consul_config = || consul::Config {
        seed: origin.0,
        hooks: Some(hooks),
        loopback_checks: true,
        datacenters: outcalls::datacenters(swarm),
        ..consul::Config::default()
    };
    let has_consul = swarm.is_timed || swarm.has_consul_clients || swarm.has_lock_recipes;
    let consul = has_consul.then(|| {
        consul::Consul::new(origin.edge_id() - swarm.edge_count, Arc::new(consul_config()))
    });
    let consul_dns =
        swarm.has_dns.then(|| quorate_consul::dns::Dns::new(Arc::default(), origin.0, || 0));

    let mut doors = Doors::default().with(zk).with(etcd);
    let optional_doors =
        [native.map(AnyDoor::new), consul.map(AnyDoor::new), consul_dns.map(AnyDoor::new)];
    optional_doors.into_iter().flatten().for_each(|door| doors.insert(door));
    if swarm.has_state_machine {
        doors.insert(RequestDoor::new(state_machine::REALM));
    }

    Edge::new(
        origin,
        RequestLimits::default(),
        ConnectionLimits::default(),
        doors,
        &realms(swarm),
        channels,
    )
}

/// Converts `event` to a `NetEvent` that borrows the bytes, and calls `handler` with the result.
pub fn with_event<R>(event: OwnedNetEvent, handler: impl FnOnce(NetEvent<'_>) -> R) -> R {
    match event {
        OwnedNetEvent::Accepted { conn, from } => {
            let client = node_at(from).unwrap_or_default();
            let listener = match as_caller(client) {
                _ if as_session_client(client).is_some() => zk::PLAIN_LISTENER,
                Some(DNS_CLIENT) => quorate_consul::dns::LISTENER,
                Some(FIRST_CONSUL_CLIENT..) => consul::LISTENER,
                Some(FIRST_ETCD_CLIENT..) => etcd::CLIENT_LISTENER,
                Some(FIRST_ZK_CLIENT..) => zk::PLAIN_LISTENER,
                Some(index) if STATE_MACHINE_CLIENTS.contains(&index) => {
                    quorate_state_machine::LISTENER
                }
                Some(_) => native::LISTENER,
                None => Listener::PEERS,
            };
            handler(NetEvent::Accepted { conn, listener, from, identity: None })
        }
        OwnedNetEvent::Dialled { token, conn } => {
            handler(NetEvent::Dialled { token, conn, identity: None })
        }
        OwnedNetEvent::DialFailed { token, reason } => {
            handler(NetEvent::DialFailed { token, reason })
        }
        OwnedNetEvent::Bytes { conn, bytes } => handler(NetEvent::Bytes { conn, bytes: &bytes }),
        OwnedNetEvent::Sent { conn, buffer } => handler(NetEvent::Sent { conn, buffer }),
        OwnedNetEvent::Closed { conn, reason } => handler(NetEvent::Closed { conn, reason }),
        OwnedNetEvent::Datagrams { listener, datagrams } => {
            handler(NetEvent::Datagrams { listener, datagrams: &datagrams })
        }
    }
}
