//! A cluster in one thread: the server's stages and all its doors on the simulator's clock, disks and network. The same seed
//! gives the same run.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use quorate_base::ports::{Listener, Net, NetEvent};
use quorate_base::{
    BootCount, ConnId, Incarnation, Member, MemberId, Membership, Nanos, NodeId, Origin, Rng, Role,
};
use quorate_doors::etcd::{self, Etcd, Passwords};
use quorate_doors::exchange::Exchange;
use quorate_doors::{Args, Host, NodeKeys, Seen, Servers, consul, consul_dns, native, zk};
use quorate_journal::{self as journal, Expect, Params};
use quorate_pipeline::apply::Apply;
use quorate_pipeline::edge::{Edge, Limits};
use quorate_pipeline::lane::{Rx, Tx, lane};
use quorate_pipeline::node::{AdminEnd, Core, Tuning};
use quorate_pipeline::order::OrderLimits;
use quorate_pipeline::peer::{Asked, Desk, DirKey, Secrets};
use quorate_realms::Machine;
use quorate_sim::atlas::Atlas;
use quorate_sim::disk::{self, VirtualDisk};
use quorate_sim::machine::{CLUSTER, VirtualPorts, with_event};
use quorate_sim::net::{NetNews, NetWork, VirtualNet, address, caller};

use super::{Buffers, Cluster, Conn, FOUNDERS, Port, Settings};

/// The time that one turn of a node takes.
const TURN: Nanos = Nanos(50_000);

/// The wall clock at the start.
pub const WALL_MS: u64 = 1_700_000_000_000;

// `Host` takes plain functions, which cannot borrow from the cluster.
thread_local! {
    static RANDOM: RefCell<Rng> = RefCell::new(Rng::new(0));
    static FILES: RefCell<Vec<(&'static str, String)>> = const { RefCell::new(Vec::new()) };
}

enum Event {
    Net(NetWork),
    /// A disk operation of a node completes.
    Disk(u8, u64),
}

struct Process {
    core: Core,
    edge: Edge,
    servers: Servers,
    passwords: Arc<Passwords>,
    /// Requests that the peer port passes on to the admin door, and the responses.
    requests: Rx<(ConnId, Asked)>,
    responses: Tx<(ConnId, Vec<u8>)>,
    _admin: AdminEnd,
    /// The way to the node's mover, and whether the node has woken it.
    mover: Option<(Arc<Exchange>, Arc<AtomicBool>)>,
}

struct Node {
    disk: VirtualDisk,
    process: Option<Process>,
    next_turn: Nanos,
}

#[derive(Default)]
struct Link {
    buffers: Buffers,
    id: Option<ConnId>,
    is_sending: bool,
}

pub struct Simulated {
    settings: Settings,
    has_movers: bool,
    now: Nanos,
    /// Ordered by time, then by a serial number.
    events: BTreeMap<(Nanos, u64), Event>,
    serial: u64,
    net: VirtualNet,
    nodes: Vec<Node>,
    links: BTreeMap<Conn, Link>,
    by_id: BTreeMap<ConnId, Conn>,
}

fn params() -> Params {
    Params {
        segment_bytes: 2 << 20,
        header_slots: 258,
        window_bytes: 1 << 20,
        segments_max: 16,
        ..Params::default()
    }
}

pub fn random() -> u64 {
    RANDOM.with_borrow_mut(Rng::next_u64)
}

fn read_file(path: &Path) -> Result<Vec<u8>, String> {
    FILES.with_borrow(|files| {
        let file = files.iter().find(|(name, _)| Path::new(name) == path);
        file.map(|(_, text)| text.clone().into_bytes()).ok_or(format!("{} does not exist", path.display()))
    })
}

/// Clients dial the position of a port in `Port::ALL`.
fn listener(port: u16) -> Listener {
    match Port::ALL.get(usize::from(port)) {
        Some(Port::Native) => native::LISTENER,
        Some(Port::Zk | Port::ZkTls) => zk::PLAIN,
        Some(Port::Etcd) => etcd::CALLS,
        Some(Port::Consul | Port::ConsulTls) => consul::LISTENER,
        Some(Port::Dns) => consul_dns::LISTENER,
        Some(Port::Admin | Port::Peer) | None => Listener::PEERS,
    }
}

impl Simulated {
    pub fn new(settings: Settings, seed: u64) -> Result<Simulated, String> {
        Simulated::found(settings, seed, false)
    }

    /// A cluster that is configured for a move. The caller drives the movers.
    pub fn moving(settings: Settings, seed: u64) -> Result<Simulated, String> {
        Simulated::found(settings, seed, true)
    }

    fn found(settings: Settings, seed: u64, has_movers: bool) -> Result<Simulated, String> {
        let mut rng = Rng::new(seed);
        RANDOM.set(rng.fork());
        FILES.set(settings.files.clone());
        let ids = (1..=FOUNDERS).map(|id| MemberId { id: NodeId(id), incarnation: Incarnation(id.into()) });
        let founder =
            |me: MemberId| Member::new(me.id, me.incarnation, Role::Voter, address(me.id).to_string());
        let members = Membership::new(ids.clone().map(founder).collect());
        let mut nodes = Vec::new();
        for me in ids {
            let mut disk = VirtualDisk::new(rng.fork(), Atlas::none());
            journal::format(&mut disk, CLUSTER, me, members.clone(), BootCount(1), &params())
                .map_err(|why| why.to_string())?;
            nodes.push(Node { disk, process: None, next_turn: Nanos::MAX });
        }
        let mut net = VirtualNet::new(rng);
        net.start(caller(0));
        let (events, links, by_id) = Default::default();
        let mut cluster =
            Simulated { settings, has_movers, now: Nanos(1), events, serial: 0, net, nodes, links, by_id };
        (1..=FOUNDERS).try_for_each(|node| cluster.start(node))?;
        Ok(cluster)
    }

    fn node(&mut self, node: u8) -> &mut Node {
        &mut self.nodes[usize::from(node) - 1]
    }

    fn open(&mut self, id: NodeId) -> Result<Process, Box<dyn std::error::Error>> {
        let (now, key) = (self.now, self.key(id.0)?);
        let disk = &mut self.node(id.0).disk;
        disk.now = now;
        let opened =
            journal::open(disk, &params(), Expect { cluster: Some(CLUSTER), node: Some(id) }, random())?;
        let origin = Origin::new(id, 0, opened.marks.boot);
        let tuning = Tuning { seed: random(), order: OrderLimits::of(&params()), ..Tuning::default() };
        let (mut core, mut edges, _admin) = Core::new(now, opened, disk, &tuning, 1)?;
        core.sign_with(Some(key), std::array::from_fn(|_| random() as u8));
        core.peers.believe_only(Secrets::new(self.settings.peer_secret.as_bytes(), false)?);
        core.peers.listen_at(address(id).port());
        let ((asked, requests), (responses, said)) = (lane(64), lane(64));
        core.peers.answer_by(Desk { asked, said });

        let args = Args::from_toml(&self.settings.doors)?;
        let keys = NodeKeys {
            id,
            data: Path::new("data"),
            peer: Some(address(id)),
            in_tls: false,
            doors: &args.each(),
        };
        let (places, mut configs) = args.check(&keys)?;
        let stop = || panic!("a client has stopped a node");
        let mover = self.has_movers.then(|| {
            let is_woken = Arc::new(AtomicBool::new(false));
            let flag = is_woken.clone();
            (Arc::new(Exchange::new(1, move || flag.store(true, Ordering::Relaxed))), is_woken)
        });
        let exchange = mover.as_ref().map(|(exchange, _)| exchange.clone());
        configs.etcd.exchange.clone_from(&exchange);
        let host = Host {
            lanes: 1,
            now,
            wall_ms: || WALL_MS,
            random,
            stop,
            reload: || (),
            probe: drop,
            read: read_file,
            forwarded: Default::default(),
            exchange,
        };
        let servers = Servers::open(&configs, &places, &host)?;
        // A server hashes passwords in a thread. Here `turn` does it, at the lowest cost.
        let passwords = Arc::new(Passwords::new(4, 1));
        let mut doors = servers.lane(origin);
        configs.etcd.has_v2 = true;
        doors.etcd = Some(Etcd::new(0, Arc::new(configs.etcd), Arc::default(), passwords.clone()));
        let edge = Edge::new(origin, Default::default(), Limits::default(), doors, edges.remove(0));
        Ok(Process { core, edge, servers, passwords, requests, responses, _admin, mover })
    }

    /// Runs `work` in a node's process, if it has one, and schedules a turn.
    fn run<T>(&mut self, id: u8, work: impl FnOnce(&mut Process, &mut VirtualPorts<'_>) -> T) -> Option<T> {
        let Node { disk, process, next_turn } = &mut self.nodes[usize::from(id) - 1];
        let process = process.as_mut()?;
        disk.now = self.now;
        *next_turn = self.now.plus(TURN).min(*next_turn);
        let wall_ms = WALL_MS + self.now.as_millis();
        Some(work(process, &mut VirtualPorts { disk, net: self.net.of(NodeId(id)), wall_ms }))
    }

    fn turn(&mut self, id: u8) -> Result<(), String> {
        let now = self.now;
        let due = self.run(id, |process, ports| {
            let mut turn = process.core.stages(Some(&mut process.edge)).round(now, ports);
            let apply = &process.core.apply;
            process.servers.see(&Seen { now, standing: apply.standing(), machine: apply.machine() });
            while process.passwords.has_tasks() {
                process.passwords.work();
                turn.again = true;
            }
            // The admin door trusts every request that the peer port passes on.
            while let Some((conn, _)) = process.requests.take() {
                process.responses.send((conn, b"{}".to_vec()));
                turn.again = true;
            }
            match process.core.order.halted() {
                Some(why) => Err(format!("node {id} has halted: {why}")),
                None => Ok(if turn.again { now } else { turn.deadline }),
            }
        });
        self.node(id).next_turn = due.unwrap_or(Ok(Nanos::MAX))?.max(now.plus(TURN));
        Ok(())
    }

    fn happen(&mut self, event: Event) -> Option<()> {
        let now = self.now;
        match event {
            Event::Disk(id, operation) => {
                let done = self.node(id).disk.complete(operation)?;
                self.run(id, |process, ports| {
                    process.core.stages(Some(&mut process.edge)).on_disk(now, done, ports)
                })
            }
            Event::Net(work) => {
                let (id, news) = self.net.fire(work)?;
                if id == caller(0) {
                    return self.on_client_event(news);
                }
                self.run(id.0, |process, ports| {
                    with_event(news, |mut event| {
                        if let (NetEvent::Accepted { at, .. }, NetWork::Syn { to, .. }) = (&mut event, work) {
                            *at = listener(to.port());
                        }
                        process.core.stages(Some(&mut process.edge)).on_net(now, event, ports);
                    });
                })
            }
        }
    }

    fn on_client_event(&mut self, news: NetNews) -> Option<()> {
        let number = match &news {
            NetNews::Dialled { token, .. } | NetNews::DialFailed { token, .. } => *token,
            NetNews::Bytes { conn, .. } | NetNews::Sent { conn, .. } | NetNews::Ended { conn, .. } => {
                *self.by_id.get(conn)?
            }
            _ => return None,
        };
        let link = self.links.get_mut(&number)?;
        match news {
            NetNews::Dialled { conn, .. } => {
                link.id = Some(conn);
                self.by_id.insert(conn, number);
            }
            NetNews::Bytes { bytes, .. } => link.buffers.input.extend(bytes),
            NetNews::Sent { .. } => link.is_sending = false,
            _ => link.buffers.is_ended = true,
        }
        self.flush(number);
        Some(())
    }

    /// Sends a connection's output, and removes the connection if the client is done with it.
    fn flush(&mut self, conn: Conn) {
        let Some(Link { buffers, id, is_sending }) = self.links.get_mut(&conn) else { return };
        let mut net = self.net.of(caller(0));
        if let Some(id) = id.filter(|_| !*is_sending && !buffers.output.is_empty()) {
            *is_sending = true;
            net.send(id, std::mem::take(&mut buffers.output));
        }
        if buffers.closed.is_some() && (buffers.is_ended || id.is_some() && buffers.output.is_empty()) {
            if let Some(id) = *id {
                net.close(id);
                self.by_id.remove(&id);
            }
            self.links.remove(&conn);
        }
    }

    /// Schedules the new requests to the network and the disks.
    fn gather(&mut self) {
        let net = self.net.outbox.drain(..).map(|(due, work)| (due, Event::Net(work)));
        let disks = (1..).zip(&mut self.nodes).flat_map(|(id, node)| {
            node.disk.outbox.drain(..).map(move |(due, operation)| (due, Event::Disk(id, operation)))
        });
        for (due, event) in net.chain(disks) {
            self.serial += 1;
            self.events.insert((due, self.serial), event);
        }
    }
}

/// What the simulation of a move needs beyond a client's view.
impl Simulated {
    fn process(&self, id: u8) -> Option<&Process> {
        self.nodes[usize::from(id) - 1].process.as_ref()
    }

    fn applies(&self) -> impl Iterator<Item = &Apply> {
        (1..=FOUNDERS).filter_map(|id| Some(&self.process(id)?.core.apply))
    }

    /// The states of the running nodes.
    pub fn machines(&self) -> impl Iterator<Item = &Machine> {
        self.applies().map(Apply::machine)
    }

    /// The state of the node that has applied most.
    pub fn newest(&self) -> &Machine {
        let progress = |apply: &&Apply| (apply.applied(), apply.machine().kv().revision());
        self.applies().max_by_key(progress).expect("a node runs").machine()
    }

    pub fn leader(&self) -> Option<u8> {
        self.applies().map(Apply::standing).max_by_key(|standing| standing.epoch)?.leader.map(|id| id.0)
    }

    /// Cuts or restores a node's links to its peers.
    pub fn isolate(&mut self, id: u8, is_cut: bool) {
        for other in (1..=FOUNDERS).filter(|other| *other != id) {
            self.net.set_cut(NodeId(id), NodeId(other), is_cut);
            self.net.set_cut(NodeId(other), NodeId(id), is_cut);
        }
    }

    pub fn back_up(&self) -> Vec<disk::Copy> {
        self.nodes.iter().map(|node| node.disk.copy()).collect()
    }

    /// Stops all nodes, and starts them with the disks of the backup.
    pub fn restore(&mut self, backup: Vec<disk::Copy>) -> Result<(), String> {
        for (id, copy) in (1..).zip(backup) {
            self.kill(id);
            self.node(id).disk.put_back(copy);
        }
        (1..=FOUNDERS).try_for_each(|id| self.start(id))
    }

    pub fn exchange(&self, id: u8) -> Option<Arc<Exchange>> {
        Some(self.process(id)?.mover.as_ref()?.0.clone())
    }

    /// Whether the node has woken its mover since the last call.
    pub fn take_wake(&self, id: u8) -> bool {
        let mover = self.process(id).and_then(|process| process.mover.as_ref());
        mover.is_some_and(|(_, is_woken)| is_woken.swap(false, Ordering::Relaxed))
    }

    /// Schedules a turn of the node if its mover has sent it something.
    pub fn deliver_mail(&mut self, id: u8) {
        if self.exchange(id).is_some_and(|exchange| exchange.has_mail(0)) {
            self.run(id, |process, _| process.core.last_turns = Default::default());
        }
    }
}

impl Cluster for Simulated {
    fn is_simulated(&self) -> bool {
        true
    }

    fn now(&self) -> Duration {
        Duration::from_nanos(self.now.0)
    }

    fn wait(&mut self, span: Duration) -> Result<(), String> {
        let end = self.now.plus(Nanos(span.as_nanos() as u64));
        loop {
            self.gather();
            let (turn, id) =
                self.nodes.iter().map(|node| node.next_turn).zip(1..).min().expect("there are nodes");
            let event = self.events.first_key_value().map_or(Nanos::MAX, |((due, _), _)| *due);
            self.now = self.now.max(turn.min(event).min(end));
            self.net.now = self.now;
            if turn.min(event) > end {
                return Ok(());
            } else if turn < event {
                self.turn(id)?;
            } else if let Some((_, event)) = self.events.pop_first() {
                self.happen(event);
            }
        }
    }

    fn connect(&mut self, node: u8, port: Port) -> Conn {
        self.serial += 1;
        self.net.of(caller(0)).dial(self.serial, SocketAddr::new(address(NodeId(node)).ip(), port as u16));
        self.links.insert(self.serial, Link::default());
        self.serial
    }

    fn send(&mut self, conn: Conn, bytes: &[u8]) {
        self.links.entry(conn).and_modify(|link| link.buffers.output.extend_from_slice(bytes));
        self.flush(conn);
    }

    fn receive(&mut self, conn: Conn) -> Option<Vec<u8>> {
        self.links.get_mut(&conn)?.buffers.take()
    }

    fn close(&mut self, conn: Conn) {
        let now = self.now();
        self.links.entry(conn).and_modify(|link| link.buffers.closed = Some(now));
        self.flush(conn);
    }

    fn kill(&mut self, id: u8) {
        self.gather();
        self.events.retain(|_, event| !matches!(event, Event::Disk(node, _) if *node == id));
        self.net.stop(NodeId(id), false);
        let node = self.node(id);
        node.process = None;
        node.disk.crash(false);
    }

    fn start(&mut self, id: u8) -> Result<(), String> {
        let process = self.open(NodeId(id)).map_err(|why| format!("node {id} does not start: {why}"))?;
        self.net.start(NodeId(id));
        let node = self.node(id);
        (node.process, node.next_turn) = (Some(process), Nanos(0));
        Ok(())
    }

    fn key(&self, node: u8) -> Result<Arc<DirKey>, String> {
        Ok(Arc::new(DirKey::from_seed(&[node; DirKey::SEED])))
    }

    fn digests(&mut self, nodes: &[u8]) -> Result<Vec<u128>, String> {
        for _ in 0..1000 {
            self.wait(Duration::from_millis(20))?;
            let digest = |id: &u8| {
                let apply = &mut self.node(*id).process.as_mut()?.core.apply;
                Some((apply.applied(), apply.digest()?))
            };
            let all: Option<Vec<_>> = nodes.iter().map(digest).collect();
            if let Some(all) = all.filter(|all| all.iter().all(|(index, _)| *index == all[0].0)) {
                return Ok(all.into_iter().map(|(_, digest)| digest).collect());
            }
        }
        Err("the members have not reached the same log index within 20 s".into())
    }
}
