//! A cluster in one thread: the server's stages and all its doors on the simulator's clock, disks
//! and network. The same seed gives the same run.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use quorate_all_protocols::protocols;
use quorate_api::door::{Doors, Host, NodeSettings, NodeState};
use quorate_api::{Machine, Servers};
use quorate_base::ports::{Listener, Net, NetEvent};
use quorate_base::{BootCount, ClusterId, ConnId, Membership, Nanos, NodeId, Origin, Rng};
use quorate_consul::{dns as consul_dns, door as consul};
use quorate_etcd::door as etcd;
use quorate_etcd::exchange::MoverChannels;
use quorate_harness::builder::{self, AdminMailbox, EdgeBuilder, NodeBuilder, voter};
use quorate_kv::Kv;
use quorate_native::door as native;
use quorate_pipeline::apply::Apply;
use quorate_pipeline::edge::Edge;
use quorate_pipeline::node::{AdminChannels, CoreStages};
use quorate_pipeline::peer::{DirKey, Secrets};
use quorate_sim::atlas::FaultAtlas;
use quorate_sim::disk::{self, VirtualDisk};
use quorate_sim::host::{VirtualPorts, with_event};
use quorate_sim::net::{NetTask, OwnedNetEvent, VirtualNet, address, caller_id};
use quorate_wal::Params;
use quorate_zookeeper::door as zk;

use super::{Buffers, Cluster, Conn, INITIAL_NODES, Port, Settings};

/// The time that one turn of a node takes.
const TURN_DURATION: Nanos = Nanos(50_000);

/// The wall-clock time at which the simulation starts, in milliseconds since the Unix epoch.
pub const WALL_MS: u64 = 1_700_000_000_000;

// This state is thread-local, because `Host` takes plain functions, which cannot borrow from the
// cluster.
thread_local! {
    static RANDOM: RefCell<Rng> = RefCell::new(Rng::new(0));
    static FILES: RefCell<Vec<(&'static str, String)>> = const { RefCell::new(Vec::new()) };
}

enum Event {
    Net(NetTask),
    /// A disk operation completes. The fields are the node and the id of the operation.
    Disk(u8, u64),
}

struct Process {
    core: CoreStages,
    edge: Edge,
    servers: Servers,
    mailbox: AdminMailbox,
    _admin: AdminChannels,
    /// The channels to the node's mover, and whether the node has woken the mover.
    mover: Option<(Arc<MoverChannels>, Arc<AtomicBool>)>,
}

struct Node {
    disk: VirtualDisk,
    process: Option<Process>,
    next_turn_at: Nanos,
}

#[derive(Default)]
struct Link {
    buffers: Buffers,
    id: Option<ConnId>,
    is_sending: bool,
}

pub struct SimCluster {
    settings: Settings,
    has_movers: bool,
    now: Nanos,
    /// The scheduled events, ordered by time and then by a serial number.
    events: BTreeMap<(Nanos, u64), Event>,
    last_serial: u64,
    net: VirtualNet,
    nodes: Vec<Node>,
    links: BTreeMap<Conn, Link>,
    conns_by_id: BTreeMap<ConnId, Conn>,
}

fn node_builder() -> NodeBuilder {
    NodeBuilder::new(Params {
        segment_bytes: 2 << 20,
        header_slots: 258,
        window_bytes: 1 << 20,
        segments_max: 16,
        ..Params::default()
    })
}

/// Creates the channels to a node's mover, and the flag that is set when the node wakes it.
fn new_mover() -> (Arc<MoverChannels>, Arc<AtomicBool>) {
    let is_woken = Arc::new(AtomicBool::new(false));
    let woken_flag = is_woken.clone();
    (Arc::new(MoverChannels::new(1, move || woken_flag.store(true, Ordering::Relaxed))), is_woken)
}

pub fn random() -> u64 {
    RANDOM.with_borrow_mut(Rng::next_u64)
}

fn read_file(path: &Path) -> Result<Vec<u8>, String> {
    FILES.with_borrow(|files| {
        let file = files.iter().find(|(name, _)| Path::new(name) == path);
        file.map(|(_, text)| text.clone().into_bytes())
            .ok_or(format!("{} does not exist", path.display()))
    })
}

/// Maps a simulated port number, which is an index into `Port::ALL`, to its listener.
fn listener_for(port: u16) -> Listener {
    match Port::ALL.get(usize::from(port)) {
        Some(Port::Native) => native::LISTENER,
        Some(Port::Zk | Port::ZkTls) => zk::PLAIN_LISTENER,
        Some(Port::Etcd) => etcd::CLIENT_LISTENER,
        Some(Port::Consul | Port::ConsulTls) => consul::LISTENER,
        Some(Port::Dns) => consul_dns::LISTENER,
        Some(Port::Admin | Port::Peer) | None => Listener::PEERS,
    }
}

impl SimCluster {
    /// Starts the nodes. If `has_movers` is true, the nodes are configured for a live move, and the
    /// caller must run their movers.
    pub fn new(
        id: ClusterId,
        settings: Settings,
        seed: u64,
        has_movers: bool,
    ) -> Result<SimCluster> {
        let mut rng = Rng::new(seed);
        RANDOM.set(rng.fork());
        FILES.set(settings.files.clone());
        let voters = (1..=INITIAL_NODES).map(|node| voter(node, address(NodeId(node))));
        let members = Membership::new(voters.collect());
        let mut nodes = Vec::new();
        for node in 1..=INITIAL_NODES {
            let mut disk = VirtualDisk::new(rng.fork(), FaultAtlas::none());
            node_builder().format(&mut disk, id, &members, NodeId(node), BootCount(1));
            nodes.push(Node { disk, process: None, next_turn_at: Nanos::MAX });
        }
        let mut net = VirtualNet::new(rng);
        net.start(caller_id(0));
        let (events, links, conns_by_id) = Default::default();
        let mut cluster = SimCluster {
            settings,
            has_movers,
            now: Nanos(1),
            events,
            last_serial: 0,
            net,
            nodes,
            links,
            conns_by_id,
        };
        (1..=INITIAL_NODES).try_for_each(|node| cluster.start(node))?;
        Ok(cluster)
    }

    fn node(&mut self, node: u8) -> &mut Node {
        &mut self.nodes[usize::from(node) - 1]
    }

    fn open_process(&mut self, id: NodeId) -> Result<Process> {
        let now = self.now;
        let key = self.dir_key(id.0)?;
        let disk = &mut self.node(id.0).disk;
        disk.now = now;

        let mut builder = node_builder();
        builder.wal_seed = random();
        builder.tuning.seed = random();
        let (mut core, [edge_channels], _admin) = builder.open(now, disk)?;
        core.set_signing_key(Some(key), std::array::from_fn(|_| random() as u8));
        core.peers.set_secrets(Secrets::new(self.settings.peer_secret.as_bytes(), false)?);
        core.peers.set_listen_port(address(id).port());
        let mailbox = AdminMailbox::attach(&mut core, 64);

        let origin = builder::origin(&core, 0);
        let mover = self.has_movers.then(new_mover);
        let channels = mover.as_ref().map(|(channels, _)| channels.clone());
        let (servers, doors) = self.open_doors(id, origin, channels)?;
        let edge = EdgeBuilder { doors, ..EdgeBuilder::default() }.build(origin, edge_channels);
        Ok(Process { core, edge, servers, mailbox, _admin, mover })
    }

    /// Opens the servers of all doors. Also returns their edge's doors.
    fn open_doors(
        &self,
        id: NodeId,
        origin: Origin,
        channels: Option<Arc<MoverChannels>>,
    ) -> Result<(Servers, Doors)> {
        let args =
            protocols().args_from_toml(&self.settings.doors_toml).map_err(anyhow::Error::msg)?;
        let data_dir = Path::new("data");
        let doors = &args.per_door();
        let node_settings = NodeSettings {
            id,
            data_dir,
            peer: Some(address(id)),
            has_tls: false,
            memory_budget: u64::MAX,
            doors,
        };
        let (addresses, mut configs) = args.validate(&node_settings).map_err(anyhow::Error::msg)?;
        configs.get_mut::<quorate_etcd::Etcd>().mover.clone_from(&channels);

        let stop = || panic!("a client has stopped a node");
        let host = Host {
            edge_count: 1,
            wake_edges: Arc::new(|| ()),
            now: self.now,
            wall_ms: || WALL_MS,
            random,
            stop,
            reload: || (),
            read_file,
            forward_budget: Default::default(),
            services: Default::default(),
        };
        let servers = Servers::open(&configs, &addresses, &host).map_err(anyhow::Error::msg)?;

        // Replace the etcd door with one that hashes passwords quickly.
        let mut doors = servers.new_door(origin);
        let config = etcd::Config { has_v2: true, ..configs.get::<quorate_etcd::Etcd>().clone() };
        doors.insert(builder::etcd_door(config));
        Ok((servers, doors))
    }

    /// Calls `action` with the node's process and I/O ports, and schedules the node's next turn.
    /// Returns `None` if the node is stopped.
    fn with_process<T>(
        &mut self,
        id: u8,
        action: impl FnOnce(&mut Process, &mut VirtualPorts<'_>) -> T,
    ) -> Option<T> {
        let Node { disk, process, next_turn_at } = &mut self.nodes[usize::from(id) - 1];
        let process = process.as_mut()?;
        disk.now = self.now;
        *next_turn_at = self.now.plus(TURN_DURATION).min(*next_turn_at);
        let wall_ms = WALL_MS + self.now.as_millis();
        Some(action(
            process,
            &mut VirtualPorts { disk, net: self.net.for_node(NodeId(id)), wall_ms },
        ))
    }

    fn turn(&mut self, id: u8) -> Result<()> {
        let now = self.now;
        let due_at = self.with_process(id, |process, ports| {
            let mut turn = process.core.stages(Some(&mut process.edge)).run_round(now, ports);
            let apply = &process.core.apply;
            process.servers.observe(&NodeState {
                now,
                cluster_view: apply.cluster_view(),
                machine: apply.machine(),
            });
            // The real admin server trusts every request that the peer port forwards, so the
            // simulation does too.
            while let Some((conn, _)) = process.mailbox.requests.try_recv() {
                process.mailbox.responses.send((conn, b"{}".to_vec()));
                turn.has_more_work = true;
            }
            match process.core.order.halt_reason() {
                Some(error) => Err(anyhow!("node {id} has halted: {error}")),
                None => Ok(if turn.has_more_work { now } else { turn.deadline }),
            }
        });
        self.node(id).next_turn_at = due_at.unwrap_or(Ok(Nanos::MAX))?.max(now.plus(TURN_DURATION));
        Ok(())
    }

    fn handle_event(&mut self, event: Event) -> Option<()> {
        let now = self.now;
        match event {
            Event::Disk(id, operation) => {
                let completion = self.node(id).disk.complete(operation)?;
                self.with_process(id, |process, ports| {
                    process.core.stages(Some(&mut process.edge)).on_disk(now, completion, ports)
                })
            }
            Event::Net(task) => {
                let (id, event) = self.net.run_task(task)?;
                if id == caller_id(0) {
                    return self.on_client_event(event);
                }
                self.with_process(id.0, |process, ports| {
                    with_event(event, |mut event| {
                        if let (NetEvent::Accepted { listener, .. }, NetTask::Syn { to, .. }) =
                            (&mut event, task)
                        {
                            *listener = listener_for(to.port());
                        }
                        process.core.stages(Some(&mut process.edge)).on_net(now, event, ports);
                    });
                })
            }
        }
    }

    fn on_client_event(&mut self, event: OwnedNetEvent) -> Option<()> {
        let link_id = match &event {
            OwnedNetEvent::Dialled { token, .. } | OwnedNetEvent::DialFailed { token, .. } => {
                *token
            }
            OwnedNetEvent::Bytes { conn, .. }
            | OwnedNetEvent::Sent { conn, .. }
            | OwnedNetEvent::Closed { conn, .. } => *self.conns_by_id.get(conn)?,
            _ => return None,
        };
        let link = self.links.get_mut(&link_id)?;
        match event {
            OwnedNetEvent::Dialled { conn, .. } => {
                link.id = Some(conn);
                self.conns_by_id.insert(conn, link_id);
            }
            OwnedNetEvent::Bytes { bytes, .. } => link.buffers.input.extend(bytes),
            OwnedNetEvent::Sent { .. } => link.is_sending = false,
            _ => link.buffers.is_ended = true,
        }
        self.flush(link_id);
        Some(())
    }

    /// Sends a connection's pending output. Removes a closed connection once its output is sent or
    /// the server has ended it.
    fn flush(&mut self, conn: Conn) {
        let Some(Link { buffers, id, is_sending }) = self.links.get_mut(&conn) else { return };
        let mut net = self.net.for_node(caller_id(0));
        if let Some(id) = id.filter(|_| !*is_sending && !buffers.output.is_empty()) {
            *is_sending = true;
            net.send(id, std::mem::take(&mut buffers.output));
        }
        if buffers.closed_at.is_some()
            && (buffers.is_ended || id.is_some() && buffers.output.is_empty())
        {
            if let Some(id) = *id {
                net.close(id);
                self.conns_by_id.remove(&id);
            }
            self.links.remove(&conn);
        }
    }

    /// Schedules an event for each new network or disk request.
    fn schedule_io(&mut self) {
        let net_events = self.net.outbox.drain(..).map(|(due_at, task)| (due_at, Event::Net(task)));
        let disk_events = (1..).zip(&mut self.nodes).flat_map(|(id, node)| {
            node.disk
                .take_started_ops()
                .into_iter()
                .map(move |(due_at, operation)| (due_at, Event::Disk(id, operation)))
        });
        for (due_at, event) in net_events.chain(disk_events) {
            self.last_serial += 1;
            self.events.insert((due_at, self.last_serial), event);
        }
    }
}

/// Access to the nodes' internals, for simulating a move.
impl SimCluster {
    fn process(&self, id: u8) -> Option<&Process> {
        self.nodes[usize::from(id) - 1].process.as_ref()
    }

    fn apply_stages(&self) -> impl Iterator<Item = &Apply> {
        (1..=INITIAL_NODES).filter_map(|id| Some(&self.process(id)?.core.apply))
    }

    /// The state machines of the running nodes.
    pub fn machines(&self) -> impl Iterator<Item = &Machine> {
        self.apply_stages().map(Apply::machine)
    }

    /// The state machine of the running node with the highest applied index.
    pub fn newest_state(&self) -> &Machine {
        let progress = |apply: &&Apply| (apply.applied(), apply.machine().realm::<Kv>().revision());
        self.apply_stages().max_by_key(progress).expect("a node runs").machine()
    }

    pub fn leader(&self) -> Option<u8> {
        self.apply_stages()
            .map(Apply::cluster_view)
            .max_by_key(|view| view.epoch)?
            .leader
            .map(|id| id.0)
    }

    /// Cuts or restores a node's links to its peers.
    pub fn isolate(&mut self, id: u8, is_cut: bool) {
        for other in (1..=INITIAL_NODES).filter(|other| *other != id) {
            self.net.set_cut(NodeId(id), NodeId(other), is_cut);
            self.net.set_cut(NodeId(other), NodeId(id), is_cut);
        }
    }

    pub fn back_up(&self) -> Vec<disk::DiskImage> {
        self.nodes.iter().map(|node| node.disk.capture_image()).collect()
    }

    /// Stops all nodes, replaces their disks with the images in `backup`, and starts them again.
    pub fn restore(&mut self, backup: Vec<disk::DiskImage>) -> Result<()> {
        for (id, image) in (1..).zip(backup) {
            self.kill(id);
            self.node(id).disk.restore(image);
        }
        (1..=INITIAL_NODES).try_for_each(|id| self.start(id))
    }

    pub fn mover_channels(&self, id: u8) -> Option<Arc<MoverChannels>> {
        Some(self.process(id)?.mover.as_ref()?.0.clone())
    }

    /// Whether the node has woken its mover since the last call.
    pub fn take_wake(&self, id: u8) -> bool {
        let mover = self.process(id).and_then(|process| process.mover.as_ref());
        mover.is_some_and(|(_, is_woken)| is_woken.swap(false, Ordering::Relaxed))
    }

    /// Schedules a turn of the node if messages from its mover are waiting.
    pub fn deliver_mover_messages(&mut self, id: u8) {
        if self.mover_channels(id).is_some_and(|channels| channels.has_messages(0)) {
            self.with_process(id, |process, _| process.core.last_turns = Default::default());
        }
    }
}

impl Cluster for SimCluster {
    fn is_simulated(&self) -> bool {
        true
    }

    fn now(&self) -> Duration {
        Duration::from_nanos(self.now.0)
    }

    fn wait(&mut self, duration: Duration) -> Result<()> {
        let end = self.now.plus(Nanos(duration.as_nanos() as u64));
        loop {
            self.schedule_io();
            let (next_turn_at, id) = self
                .nodes
                .iter()
                .map(|node| node.next_turn_at)
                .zip(1..)
                .min()
                .expect("there are nodes");
            let next_event_at =
                self.events.first_key_value().map_or(Nanos::MAX, |((due_at, _), _)| *due_at);
            self.now = self.now.max(next_turn_at.min(next_event_at).min(end));
            self.net.now = self.now;
            if next_turn_at.min(next_event_at) > end {
                return Ok(());
            } else if next_turn_at < next_event_at {
                self.turn(id)?;
            } else if let Some((_, event)) = self.events.pop_first() {
                self.handle_event(event);
            }
        }
    }

    fn connect(&mut self, node: u8, port: Port) -> Conn {
        self.last_serial += 1;
        self.net
            .for_node(caller_id(0))
            .dial(self.last_serial, SocketAddr::new(address(NodeId(node)).ip(), port as u16));
        self.links.insert(self.last_serial, Link::default());
        self.last_serial
    }

    fn send(&mut self, conn: Conn, bytes: &[u8]) {
        self.links.entry(conn).and_modify(|link| link.buffers.output.extend_from_slice(bytes));
        self.flush(conn);
    }

    fn receive(&mut self, conn: Conn) -> Option<Vec<u8>> {
        self.links.get_mut(&conn)?.buffers.take_input()
    }

    fn close(&mut self, conn: Conn) {
        let now = self.now();
        self.links.entry(conn).and_modify(|link| link.buffers.closed_at = Some(now));
        self.flush(conn);
    }

    fn kill(&mut self, id: u8) {
        self.schedule_io();
        self.events.retain(|_, event| !matches!(event, Event::Disk(node, _) if *node == id));
        self.net.stop(NodeId(id), false);
        let node = self.node(id);
        node.process = None;
        node.disk.crash(false);
    }

    fn start(&mut self, id: u8) -> Result<()> {
        let process =
            self.open_process(NodeId(id)).with_context(|| format!("cannot start node {id}"))?;
        self.net.start(NodeId(id));
        let node = self.node(id);
        node.process = Some(process);
        node.next_turn_at = Nanos(0);
        Ok(())
    }

    fn dir_key(&self, node: u8) -> Result<Arc<DirKey>> {
        Ok(Arc::new(DirKey::from_seed(&[node; DirKey::SEED_LEN])))
    }

    fn digests(&mut self, nodes: &[u8]) -> Result<Vec<u128>> {
        for _ in 0..1000 {
            self.wait(Duration::from_millis(20))?;
            let index_and_digest = |id: &u8| {
                let apply = &mut self.node(*id).process.as_mut()?.core.apply;
                Some((apply.applied(), apply.digest()?))
            };
            let digests: Option<Vec<_>> = nodes.iter().map(index_and_digest).collect();
            if let Some(digests) =
                digests.filter(|digests| digests.iter().all(|(index, _)| *index == digests[0].0))
            {
                return Ok(digests.into_iter().map(|(_, digest)| digest).collect());
            }
        }
        Err(anyhow!("the members have not reached the same log index within 20 s"))
    }
}
