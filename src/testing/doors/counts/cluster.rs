//! A cluster without faults, on a virtual clock. Each node runs all real stages in one loop. One
//! client writes through the native door.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use quorate_api::door::Doors;
use quorate_api::level::ADVERTISED_LEVEL;
use quorate_base::ports::{DiskEvent, Listener, NetEvent};
use quorate_base::{BootCount, ClusterId, ConnId, Membership, Nanos, NodeId, Rng};
use quorate_harness::MemoryPorts;
use quorate_harness::builder::{self, EdgeBuilder, NodeBuilder, voter};
use quorate_kv::ops::{Op, Put};
use quorate_native::door as native;
use quorate_native::door::wire::{self, Hello, ParseResult, RequestKind, ResponseKind};
use quorate_pipeline::edge::Edge;
use quorate_pipeline::message::AdminRequest;
use quorate_pipeline::node::{AdminChannels, CoreStages};
use quorate_wal::Params;

use super::disk::{DiskModel, TimedPorts};
use crate::net::native_frame;

/// The time that every round of a loop takes.
const ROUND_TIME: Nanos = Nanos(20_000);
/// The time that bytes take from one process to another.
pub const HOP_TIME: Nanos = Nanos(40_000);
/// The time that the client needs to handle a response and send its next write.
const CLIENT_TIME: Nanos = Nanos(15_000);
const TIMEOUT: Nanos = Nanos(60_000_000_000);

/// The client's connection. The generation of a connection between nodes is 0 at the node that
/// has opened it, and 1 at the other.
const CLIENT_CONN: ConnId = ConnId { slot: 0, generation: 2 };

/// What the nodes have done.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counts {
    pub disk_writes: u64,
    pub written_bytes: u64,
    pub disk_reads: u64,
    pub read_bytes: u64,
    /// The sends to other nodes.
    pub messages: u64,
    pub allocations: u64,
}

impl Counts {
    fn plus(self, other: Counts) -> Counts {
        Counts {
            disk_writes: self.disk_writes + other.disk_writes,
            written_bytes: self.written_bytes + other.written_bytes,
            disk_reads: self.disk_reads + other.disk_reads,
            read_bytes: self.read_bytes + other.read_bytes,
            messages: self.messages + other.messages,
            allocations: self.allocations + other.allocations,
        }
    }
}

/// The result of a load.
pub struct Report {
    /// The sum for all nodes.
    pub counts: Counts,
    pub batches: u64,
    /// The latency of each write, in ascending order.
    latencies: Vec<Nanos>,
}

impl Report {
    pub fn writes(&self) -> u64 {
        self.latencies.len() as u64
    }

    pub fn percentile_us(&self, percent: usize) -> u64 {
        self.latencies[(self.latencies.len() - 1) * percent / 100].0 / 1000
    }

    pub fn per_batch(&self, count: u64) -> f64 {
        count as f64 / self.batches as f64
    }
}

impl std::fmt::Display for Report {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Report { counts, batches, .. } = self;
        let writes = self.writes();
        let [p50, p99] = [50, 99].map(|percent| self.percentile_us(percent));
        write!(f, "{writes} writes in {batches} batches, p50 {p50} us, p99 {p99} us, {counts:?}")
    }
}

enum Input {
    Disk(DiskEvent),
    Bytes(ConnId, Vec<u8>),
}

struct Node {
    core: CoreStages,
    edge: Edge,
    admin: AdminChannels,
    ports: TimedPorts,
    /// The future input, by its time and then in the order of its creation.
    inputs: BTreeMap<(Nanos, u64), Input>,
    input_count: u64,
    /// When the stages need a round without input.
    deadline: Nanos,
    busy_until: Nanos,
}

impl Node {
    fn start(builder: &NodeBuilder, mut memory: MemoryPorts, disk: DiskModel) -> Node {
        let (core, [channels], admin) =
            builder.open(memory.now, &mut memory).expect("an intact disk");
        let doors = Doors::default().with(native::Native::default());
        let edge = EdgeBuilder { doors, ..EdgeBuilder::default() }
            .build(builder::origin(&core, 0), channels);

        Node {
            core,
            edge,
            admin,
            inputs: BTreeMap::new(),
            input_count: 0,
            deadline: memory.now,
            busy_until: memory.now,
            ports: TimedPorts::new(memory, disk),
        }
    }

    fn schedule(&mut self, time: Nanos, input: Input) {
        self.input_count += 1;
        self.inputs.insert((time, self.input_count), input);
    }

    fn next_round_at(&self) -> Nanos {
        let input_at = self.inputs.first_key_value().map_or(Nanos::MAX, |((time, _), _)| *time);
        input_at.min(self.deadline).max(self.busy_until)
    }

    fn on_net(&mut self, now: Nanos, event: NetEvent<'_>) {
        self.core.stages(Some(&mut self.edge)).on_net(now, event, &mut self.ports);
        self.deadline = self.deadline.min(now);
    }

    fn run_round(&mut self, now: Nanos) {
        self.ports.memory.now = now;
        self.busy_until = now.plus(ROUND_TIME);

        let usage = allocation_counter::measure(|| {
            while let Some(entry) = self.inputs.first_entry().filter(|entry| entry.key().0 <= now) {
                match entry.remove() {
                    Input::Disk(event) => {
                        self.core.stages(None).on_disk(now, event, &mut self.ports)
                    }
                    Input::Bytes(conn, bytes) => {
                        self.on_net(now, NetEvent::Bytes { conn, bytes: &bytes })
                    }
                }
            }
            let turn = self.core.stages(Some(&mut self.edge)).run_round(now, &mut self.ports);
            self.deadline = if turn.has_more_work { now } else { turn.deadline };
        });
        self.ports.counts.allocations += usage.count_total;

        assert_eq!(self.core.order.halt_reason(), None);
        for (time, event) in std::mem::take(&mut self.ports.completions) {
            self.schedule(time, Input::Disk(event));
        }
    }
}

/// Writes random keys below `key_count`, or all keys in turn.
pub struct Client {
    pub key_count: u64,
    pub value_bytes: usize,
    pub is_sequential: bool,
    node_index: usize,
    rng: Rng,
    write_count: u64,
    /// When each pending write was sent, by its request id.
    pending: BTreeMap<u64, Nanos>,
    latencies: Vec<Nanos>,
    /// The number of writes that a closed loop has yet to send.
    unsent_count: u64,
    busy_until: Nanos,
}

impl Client {
    fn new() -> Client {
        Client {
            key_count: 1000,
            value_bytes: 100,
            is_sequential: false,
            node_index: 0,
            rng: Rng::new(1),
            write_count: 0,
            pending: BTreeMap::new(),
            latencies: Vec::new(),
            unsent_count: 0,
            busy_until: Nanos(0),
        }
    }

    fn write(&mut self, time: Nanos, nodes: &mut [Node]) {
        self.write_count += 1;
        self.pending.insert(self.write_count, time);

        let number = if self.is_sequential { self.write_count } else { self.rng.next_u64() };
        let key = format!("key/{:08}", number % self.key_count).into();
        let put = Op::Put(Put { key, value: vec![1; self.value_bytes], ..Put::default() });
        let frame = native_frame(RequestKind::Write, self.write_count, &put.encode());
        nodes[self.node_index].schedule(time.plus(HOP_TIME), Input::Bytes(CLIENT_CONN, frame));
    }

    /// Sends the next write of a closed loop, if one is left.
    fn write_next(&mut self, time: Nanos, nodes: &mut [Node]) {
        if self.unsent_count > 0 {
            self.unsent_count -= 1;
            self.busy_until = self.busy_until.max(time).plus(CLIENT_TIME);
            self.write(self.busy_until, nodes);
        }
    }

    fn on_bytes(&mut self, time: Nanos, mut bytes: &[u8], nodes: &mut [Node]) {
        while let Ok(ParseResult::Frame(header, _)) = wire::take_frame(&mut bytes, u32::MAX) {
            if let Some(sent_at) = self.pending.remove(&header.request_id) {
                assert_eq!(header.kind, ResponseKind::Reply as u8, "a write has failed");
                self.latencies.push(time.since(sent_at));
                self.write_next(time, nodes);
            }
        }
    }
}

pub struct Cluster {
    pub client: Client,
    nodes: Vec<Node>,
    /// The indexes of the two nodes of each connection, by its slot.
    links: Vec<[usize; 2]>,
    builder: NodeBuilder,
    disk: DiskModel,
    now: Nanos,
}

fn address(node_index: usize) -> SocketAddr {
    ([192, 0, 2, node_index as u8 + 1], 7400).into()
}

impl Cluster {
    /// Starts the nodes, and waits for a leader. Every state counts as large, so it loads lazily.
    pub fn new(size: u8, disk: DiskModel) -> Cluster {
        let now = Nanos::from_millis(1000);
        let members = (1..=size).map(|id| voter(id, address(usize::from(id) - 1)));
        let members = Membership::new(members.collect());
        let mut builder = NodeBuilder::new(Params::default());
        builder.tuning.checkpoints.large_state_bytes = 0;

        let mut nodes = Vec::new();
        for id in 1..=size {
            let mut memory = MemoryPorts::with_page_reader(now);
            builder.tuning.seed = id.into();
            builder.format(&mut memory, ClusterId(1), &members, NodeId(id), BootCount(0));
            nodes.push(Node::start(&builder, memory, disk));
        }

        let client = Client::new();
        let mut cluster = Cluster { client, nodes, links: Vec::new(), builder, disk, now };
        cluster.run_until("elect a leader", |cluster| {
            cluster.nodes.iter().all(|node| node.core.order.level() == ADVERTISED_LEVEL)
        });
        cluster
    }

    fn leader_index(&self) -> usize {
        self.nodes.iter().position(|node| node.core.order.replica().is_leader()).expect("a leader")
    }

    pub fn connect_to_leader(&mut self) {
        self.connect(self.leader_index());
    }

    pub fn connect_to_follower(&mut self) {
        self.connect((self.leader_index() + 1) % self.nodes.len());
    }

    fn connect(&mut self, node_index: usize) {
        self.client.node_index = node_index;
        let node = &mut self.nodes[node_index];
        let listener = native::LISTENER;
        let from = address(9);
        node.on_net(
            self.now,
            NetEvent::Accepted { conn: CLIENT_CONN, listener, from, identity: None },
        );

        let hello = native_frame(RequestKind::Hello, 0, &Hello::default().encode());
        node.schedule(self.now, Input::Bytes(CLIENT_CONN, hello));
        let end = self.now.plus(Nanos::from_millis(2000));
        self.run_until("become idle", |cluster| cluster.now >= end);
    }

    /// Each of `writers` sends its next write after the previous response, `count` in all.
    pub fn run_closed_loop(&mut self, writers: u64, count: u64) -> Report {
        self.client.unsent_count = count;
        (0..writers).for_each(|_| self.client.write_next(self.now, &mut self.nodes));
        self.measure()
    }

    /// Sends `count` writes with Poisson arrivals.
    pub fn run_open_loop(&mut self, rate: u64, count: u64) -> Report {
        let mut time = self.now;
        for _ in 0..count {
            let gap_secs = -(1.0 - self.client.rng.next_f64()).ln() / rate as f64;
            time = time.plus(Nanos((gap_secs * 1e9) as u64));
            self.client.write(time, &mut self.nodes);
        }
        self.measure()
    }

    fn measure(&mut self) -> Report {
        let commit = |cluster: &Cluster| cluster.nodes[0].core.order.replica().commit().0;
        let first_commit = commit(self);
        self.take_counts();
        self.run_until("respond", |cluster| cluster.client.pending.is_empty());

        let mut latencies = std::mem::take(&mut self.client.latencies);
        latencies.sort();
        Report { counts: self.take_counts(), batches: commit(self) - first_commit, latencies }
    }

    fn take_counts(&mut self) -> Counts {
        let counts = self.nodes.iter_mut().map(|node| std::mem::take(&mut node.ports.counts));
        counts.fold(Counts::default(), Counts::plus)
    }

    /// Asks all nodes for a checkpoint.
    pub fn request_checkpoint(&mut self) {
        let leader_index = self.leader_index();
        let leader = &mut self.nodes[leader_index];
        leader.admin.requests.send((0, AdminRequest::Snapshot));
        leader.deadline = self.now;
    }

    /// The number of checkpoints that all nodes have completed.
    pub fn checkpoint_count(&self) -> u64 {
        let count = |node: &Node| node.core.order.volume().checkpoints.completed.read();
        self.nodes.iter().map(count).min().expect("a node")
    }

    /// Kills and starts a single node. Returns what it has done until it has replayed its log,
    /// without the scan of the log's frames.
    pub fn restart(&mut self) -> Counts {
        let [node] = &mut self.nodes[..] else { panic!("only a single node can restart") };
        let applied = node.core.apply.applied();
        *node = Node::start(&self.builder, node.ports.memory.with_same_disk(), self.disk);

        self.run_until("start", |cluster| cluster.nodes[0].core.apply.applied() >= applied);
        self.take_counts()
    }

    pub fn run_until(&mut self, goal: &str, is_reached: impl Fn(&Cluster) -> bool) {
        let deadline = self.now.plus(TIMEOUT);
        while !is_reached(self) {
            let rounds = self.nodes.iter().map(Node::next_round_at).zip(0..);
            let (time, index) = rounds.min().expect("a node");
            let core = &self.nodes[index].core;
            assert!(time < deadline, "the nodes do not {goal}: {}", core.describe_progress());

            self.now = self.now.max(time);
            self.nodes[index].run_round(self.now);
            self.open_links(index);
            self.transmit(index);
        }
    }

    fn open_links(&mut self, index: usize) {
        for (token, to) in std::mem::take(&mut self.nodes[index].ports.memory.dials) {
            let callee = (0..self.nodes.len()).find(|other| address(*other) == to).expect("a node");
            let slot = self.links.len() as u32;
            self.links.push([index, callee]);

            let conn = ConnId { slot, generation: 0 };
            self.nodes[index].on_net(self.now, NetEvent::Dialled { token, conn, identity: None });

            let conn = ConnId { slot, generation: 1 };
            let from = address(index);
            let event =
                NetEvent::Accepted { conn, listener: Listener::PEERS, from, identity: None };
            self.nodes[callee].on_net(self.now, event);
        }
    }

    /// Sends the output of a node's last round.
    fn transmit(&mut self, index: usize) {
        let arrival = self.now.plus(ROUND_TIME).plus(HOP_TIME);
        for (conn, mut buffer) in std::mem::take(&mut self.nodes[index].ports.memory.sends) {
            if conn == CLIENT_CONN {
                self.client.on_bytes(arrival, &buffer, &mut self.nodes);
            } else {
                let remote = ConnId { generation: 1 - conn.generation, ..conn };
                let receiver = self.links[conn.slot as usize][remote.generation as usize];
                self.nodes[receiver].schedule(arrival, Input::Bytes(remote, buffer.clone()));
                self.nodes[index].ports.counts.messages += 1;
            }

            buffer.clear();
            self.nodes[index].on_net(self.now, NetEvent::Sent { conn, buffer });
        }
    }
}
