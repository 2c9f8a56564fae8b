//! A simulated machine: a disk, clocks, and at most one process, which runs the production stages on virtual ports.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;

use quorate_base::ports::{Datagrams, Disk, DiskEvent, File, Listener, Net, NetEvent, Turn};
use quorate_base::{Block, ClusterId, Incarnation, MemberId, Nanos, NodeId, Verdict};
use quorate_base::{ConnId, Origin, Rng};
use quorate_checker::Ask;
use quorate_doors::Bounds;
use quorate_doors::Doors;
use quorate_doors::consul;
use quorate_doors::etcd::{self, Etcd, Passwords};
use quorate_doors::native;
use quorate_doors::zk::{self, Board, Config, Zk};
use quorate_journal::{self as journal, Expect, OpenError, Report};
use quorate_pipeline::edge::{Edge, Lanes, Limits};
use quorate_pipeline::lane::silent;
use quorate_pipeline::layout::Stage;
use quorate_pipeline::node::{AdminEnd, Core, Tuning};
use quorate_pipeline::order::OrderLimits;
use quorate_pipeline::parcel::{EdgeIn, Intake, ReadItem, Reads};
use quorate_pipeline::station::Ports;
use quorate_realms::kv::ops::{Allowance, Keep};
use quorate_realms::register;
use quorate_realms::tree::Settings;
use quorate_replica::Replica;
use quorate_state::{Envelope, RealmId};

use crate::clients::{Request, Ticket, UnderWay};
use crate::cores::Threads;
use crate::disk::VirtualDisk;
use crate::faults::Swarm;
use crate::impostors::{self, Counter};
use crate::net::{
    CONSULS, ETCDS, KEEPERS, NetNews, NodeNet, RESOLVER, address, as_caller, as_guest, node_at,
};
use crate::probes;
use crate::schemes::Sight;

pub const CLUSTER: ClusterId = ClusterId(0x51a7);

/// A machine's clocks. The monotonic clock can drift, and the wall clock can jump.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    since: Nanos,
    local: Nanos,
    /// The clock's speed in thousandths. 1000 is exact.
    rate: u64,
    wall_ms: i64,
}

impl Clock {
    pub fn new(local: Nanos) -> Clock {
        Clock { since: Nanos(0), local, rate: 1000, wall_ms: 1_700_000_000_000 }
    }

    pub fn local(&self, now: Nanos) -> Nanos {
        Nanos(self.local.0 + (now.0 - self.since.0) / 1000 * self.rate)
    }

    /// The world time at which this clock shows `local`, rounded up. Saturates on overflow.
    pub fn global(&self, local: Nanos) -> Nanos {
        let span = (local.0.saturating_sub(self.local.0) / self.rate).saturating_mul(1000);
        Nanos(self.since.0.saturating_add(span).saturating_add(1_000_000 / self.rate + 1000))
    }

    pub fn drift(&mut self, now: Nanos, rate: u64) {
        *self = Clock { local: self.local(now), since: now, rate, ..*self };
    }

    pub fn jump(&mut self, ms: i64) {
        self.wall_ms += ms;
    }

    pub fn wall_ms(&self, now: Nanos) -> u64 {
        (self.wall_ms + now.as_millis() as i64).max(0) as u64
    }
}

/// An I/O event for a process. Events are queued while the process is paused.
#[derive(Debug)]
pub enum News {
    Net(NetNews),
    Disk(DiskEvent),
}

pub struct Process {
    pub core: Core,
    pub under_way: Vec<UnderWay>,
    pub edges: Vec<Lanes>,
    /// The real edge stage with its doors, in worlds that have protocol clients.
    pub front: Option<Edge>,
    /// Set if the machine has several cores.
    threads: Option<Threads>,
    pub admin: AdminEnd,
    /// Receives forwarded orders in worlds with strangers.
    pub counter: Option<Counter>,
    pub serving: bool,
    /// The results of membership changes that a test requested, by tag.
    pub verdicts: Vec<(u64, Verdict)>,
}

pub struct Machine {
    pub id: NodeId,
    /// The incarnation of the current disk.
    pub incarnation: Incarnation,
    pub disk: VirtualDisk,
    pub process: Option<Process>,
    /// Increases whenever a process starts or ends. Events that carry an older value are dropped.
    pub life: u64,
    pub clock: Clock,
    pub paused_until: Nanos,
    /// Multiplies the duration of each turn.
    pub slowness: u64,
    /// When the next turn is due.
    pub wake: Nanos,
    /// The disk's error count when the current process started.
    pub complaints: u64,
    /// The number of consecutive turns that requested another turn immediately.
    pub spins: u32,
    pub backlog: VecDeque<News>,
    /// The replica's state when the traps were last checked.
    pub sight: Sight,
    /// The node is a member or is about to join, so it is restarted when it dies.
    pub wanted: bool,
    /// The newest feature level that the build installed here knows; 0 before the first start.
    pub newest: u16,
    /// The setting `members`: the peer addresses of all machines.
    pub peer_addresses: Vec<String>,
}

/// The ports of one machine for one call.
pub struct VirtualPorts<'a> {
    pub disk: &'a mut VirtualDisk,
    pub net: NodeNet<'a>,
    pub wall_ms: u64,
}

impl Net for VirtualPorts<'_> {
    fn send(&mut self, conn: ConnId, buffer: Vec<u8>) {
        self.net.send(conn, buffer);
    }
    fn pause(&mut self, conn: ConnId, paused: bool) {
        self.net.pause(conn, paused);
    }
    fn close(&mut self, conn: ConnId) {
        self.net.close(conn);
    }
    fn dial(&mut self, token: u64, to: SocketAddr) {
        self.net.dial(token, to);
    }
    fn send_datagrams(&mut self, by: Listener, all: &Datagrams) {
        self.net.send_datagrams(by, all);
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
    fn end(&mut self, token: u64, file: File, len: u64) {
        Disk::end(self.disk, token, file, len);
    }
    fn release(&mut self, token: u64, file: File, ranges: Vec<Range<u64>>) {
        Disk::release(self.disk, token, file, ranges);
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
pub fn tuning(swarm: &Swarm, seed: u64) -> Tuning {
    let mut tuning = Tuning { seed, checkpoints: swarm.checkpoints, ..Tuning::default() };
    tuning.timing.heartbeat = Nanos::from_millis(swarm.heartbeat_ms);
    tuning.timing.patience = Nanos::from_millis(swarm.patience_ms);
    tuning.timing.lease = swarm.lease;
    tuning.order.batch_bytes = swarm.batch_bytes;
    tuning.order.in_flight = swarm.in_flight;
    tuning.order.feed_bytes = 4 * swarm.batch_bytes;
    // Segments are so small that, without this minimum, every batch could trigger a snapshot.
    let slot = swarm.params.segment_bytes / u64::from(swarm.params.slots());
    tuning.order.snapshot_bytes = swarm.snapshot_bytes.max(2 * slot);
    tuning.order.snapshot_most = OrderLimits::of(&swarm.params).snapshot_most;
    tuning.order.keep = swarm.keep;
    tuning.order.keep_bytes = swarm.params.usable_bytes() / 4;
    tuning.order.hold_bytes = swarm.params.usable_bytes() / 2;
    tuning.window_bytes = 64 << 10;
    tuning.window_count = 8;
    tuning.owed_bytes = 512 << 10;
    tuning.cache_bytes = 64 << 10;
    tuning.digest_every = 16;
    if swarm.has_keepers {
        tuning.kv_compacts = Some(32 << 10);
    }
    tuning.reap_every = Nanos::from_millis(300);
    tuning.read_visits = 20; // Low enough that half of the listings count as long reads.
    tuning
}

impl Machine {
    pub fn new(id: NodeId, disk: VirtualDisk, clock: Clock) -> Machine {
        Machine {
            id,
            incarnation: Incarnation::OPEN,
            disk,
            process: None,
            life: 0,
            clock,
            paused_until: Nanos(0),
            slowness: 1,
            wake: Nanos::MAX,
            complaints: 0,
            spins: 0,
            backlog: VecDeque::new(),
            sight: Sight::default(),
            wanted: true,
            newest: 0,
            peer_addresses: Vec::new(),
        }
    }

    pub fn replica(&self) -> Option<&Replica> {
        self.process.as_ref().map(|process| process.core.order.replica())
    }

    /// Opens the data directory, connects the stages, and returns the recovery report. With `guests`, the node also gets a real
    /// edge with doors.
    pub fn open(&mut self, now: Nanos, swarm: &Swarm, seed: u64, guests: bool) -> Result<Report, OpenError> {
        let expect = Expect { cluster: Some(CLUSTER), node: Some(self.id) };
        self.disk.now = now;
        self.complaints = self.disk.complaints();
        let opened = journal::open(&mut self.disk, &swarm.params, expect, seed)?;
        let report = opened.report.clone();
        let life = opened.marks.boot;
        let local = self.clock.local(now);
        let lanes = usize::from(swarm.lanes) + usize::from(guests);
        let tuning = Tuning { newest: self.newest, ..tuning(swarm, seed) };
        let threads = (swarm.cores > 1).then(|| Threads::new(swarm.cores, usize::from(swarm.lanes)));
        let bell = |from, to| threads.as_ref().map_or_else(silent, |threads| threads.bell(from, to));
        let (mut core, mut edges, admin) = Core::across(local, opened, &mut self.disk, &tuning, lanes, bell)?;
        let disk = MemberId { id: self.id, incarnation: self.incarnation };
        core.sign_with(Some(impostors::dir_key(disk)), [seed as u8; 32]);
        if swarm.has_secret {
            core.peers.believe_only(impostors::secrets());
        }
        let counter = swarm.has_strangers.then(|| {
            let (counter, desk) = Counter::open();
            core.peers.answer_by(desk);
            counter
        });
        core.peers.listen_at(address(self.id).port());
        core.peers.trust_while_joining(self.peer_addresses.clone());
        let front = if guests { edges.pop() } else { None };
        let front = front.map(|lanes| front_door(Origin::new(self.id, swarm.lanes, life), lanes, swarm));
        let under_way = (0..swarm.lanes).map(|lane| UnderWay::new(self.id, lane, life)).collect();
        self.process = Some(Process {
            core,
            under_way,
            edges,
            front,
            threads,
            admin,
            counter,
            serving: false,
            verdicts: Vec::new(),
        });
        Ok(report)
    }
}

impl Process {
    pub fn on_news<P: Ports>(&mut self, now: Nanos, news: News, ports: &mut P) {
        let stages = self.core.stages(self.front.as_mut());
        match news {
            News::Disk(event) => {
                stages.on_disk(now, event, ports);
                self.ring(&[Stage::Store]);
            }
            News::Net(news) => {
                with_event(news, |event| stages.on_net(now, event, ports));
                self.ring(&[Stage::Edge, Stage::Peer]);
            }
        }
    }

    /// Wakes stages that have received an external event.
    pub fn ring(&self, places: &[Stage]) {
        self.threads.iter().for_each(|threads| places.iter().for_each(|place| threads.ring(*place)));
    }

    pub fn turn<P: Ports>(&mut self, now: Nanos, ports: &mut P, rng: &mut Rng) -> Turn {
        let (core, front) = (&mut self.core, self.front.as_mut());
        match &mut self.threads {
            Some(threads) => threads.turn(core, front, now, ports, rng),
            None => core.stages(front).round(now, ports),
        }
    }

    /// Puts a client's request into a lane. Returns false, without any effect, if the lane is full.
    pub fn submit(&mut self, request: &Request) -> bool {
        let place = request.client % self.under_way.len();
        let ticket = Ticket { client: request.client, ticket: request.ticket };
        let (under_way, lanes) = (&mut self.under_way[place], &mut self.edges[place]);
        let (kind, payload) = match request.ask {
            Ask::Read => {
                let room = if request.local { lanes.to_apply.room() } else { lanes.to_order.room() };
                if room == 0 {
                    return false;
                }
                let tag = under_way.next_tag;
                under_way.next_tag += 1;
                under_way.reads.insert(tag, ticket);
                let queries = register::query(request.register);
                let item = ReadItem {
                    is_linear: true,
                    tag,
                    realm: RealmId::Register as u8,
                    end: queries.len() as u32,
                    after: 0,
                    user: 0,
                };
                let reads = Reads { lane: under_way.lane, items: vec![item], queries };
                match request.local {
                    true => lanes.to_apply.send(reads),
                    false => lanes.to_order.send(EdgeIn::Reads(reads)),
                }
                return true;
            }
            Ask::Write(value) => (register::WRITE, register::write(request.register, value)),
            Ask::Swap { from, to } => (register::SWAP, register::swap(request.register, from, to)),
        };
        if lanes.to_order.room() == 0 {
            return false;
        }
        let sequence = under_way.next;
        under_way.next += 1;
        under_way.commands.insert(sequence, ticket);
        let envelope = Envelope {
            realm: RealmId::Register as u8,
            kind,
            origin: under_way.origin,
            sequence,
            session: if request.number > 0 { request.client as u64 + 1 } else { 0 },
            request: request.number,
            ..Envelope::default()
        };
        let mut commands = Vec::new();
        envelope.write(&payload, &mut commands);
        let intake = Intake { origin: under_way.origin, first: sequence, count: 1, commands };
        lanes.to_order.send(EdgeIn::Intake(intake));
        true
    }
}

fn front_door(origin: Origin, lanes: Lanes, swarm: &Swarm) -> Edge {
    let settings = swarm.has_keepers.then_some(Settings { enforce_quota: true, ..Settings::default() });
    let config = Config { timeout_ms: (100, 40_000), per_address_max: 0, settings, ..Config::default() };
    let zk = Zk::new(origin, Arc::new(config), Arc::new(Board::new(origin.lane() + 1)));
    let passwords = Passwords::new(4, usize::from(origin.lane()) + 1);
    // Leaders compact revisions older than this.
    let keep = Keep::Span(Nanos::from_millis(500).0);
    let allowance = swarm.has_etcds.then_some(Allowance { keep, ..Allowance::default() });
    let config = etcd::Config { allowance, ..etcd::Config::default() };
    let etcd = Etcd::new(origin.lane(), Arc::new(config), Arc::default(), Arc::new(passwords));
    let native = Some(native::Native::default());
    let world = consul::World {
        stop: || {},
        reload: || {},
        probe: probes::begin,
        wall_ms: || 0,
        read: |_| Err(String::new()),
    };
    let config = || consul::Config {
        seed: origin.0,
        world: Some(world),
        loopback_checks: true,
        ..consul::Config::default()
    };
    let consul = swarm.has_consuls.then(|| consul::Consul::new(0, Arc::new(config())));
    let consul_dns = swarm.has_dns.then(|| consul::dns::Dns::new(Arc::default(), origin.0, || 0));
    let doors = Doors { native, zk: Some(zk), etcd: Some(etcd), consul, consul_dns, ..Doors::default() };
    Edge::new(origin, Bounds::default(), Limits::default(), doors, lanes)
}

/// Converts `news` to a `NetEvent` that borrows its bytes, and passes it to `call`.
pub fn with_event<R>(news: NetNews, call: impl FnOnce(NetEvent<'_>) -> R) -> R {
    match news {
        NetNews::Accepted { conn, from } => {
            let is = |client: fn(NodeId) -> Option<usize>| node_at(from).and_then(client);
            let at = match (is(as_guest), is(as_caller)) {
                (Some(_), _) => zk::PLAIN,
                (_, Some(RESOLVER)) => consul::dns::LISTENER,
                (_, Some(at)) if at >= CONSULS => consul::LISTENER,
                (_, Some(at)) if at >= ETCDS => etcd::CALLS,
                (_, Some(at)) if at >= KEEPERS => zk::PLAIN,
                (_, Some(_)) => native::LISTENER,
                _ => Listener::PEERS,
            };
            call(NetEvent::Accepted { conn, at, from, by: None })
        }
        NetNews::Dialled { token, conn } => call(NetEvent::Dialled { token, conn, by: None }),
        NetNews::DialFailed { token, why } => call(NetEvent::DialFailed { token, why }),
        NetNews::Bytes { conn, bytes } => call(NetEvent::Bytes { conn, bytes: &bytes }),
        NetNews::Sent { conn, buffer } => call(NetEvent::Sent { conn, buffer }),
        NetNews::Ended { conn, why } => call(NetEvent::Ended { conn, why }),
        NetNews::Datagrams { at, all } => call(NetEvent::Datagrams { at, all: &all }),
    }
}
