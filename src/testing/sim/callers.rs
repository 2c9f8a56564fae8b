//! Callers: simulated clients of the native, ZooKeeper, etcd and Consul doors.
//!
//! Each caller has its own machine on the virtual network and sends real protocol bytes to the
//! production edge stage and realms. Responses are checked against the committed log.

mod consul;
mod etcd;
pub mod first_seconds;
mod native;
mod native_workload;
mod oracle;
mod recipes;
mod shared;
mod zk;
mod zk_workload;

use std::cell::Cell;
use std::collections::BTreeMap;

use anyhow::{Result, anyhow, bail, ensure};
use consul::ConsulClient;
use consul::host::ServiceHost;
use consul::oracle::CatalogOracle;
pub use consul::oracle::HOST_PORT;
use consul::watcher::Watcher;
use etcd::EtcdClient;
use etcd::contender::Contender;
use etcd::observer::Observer;
use native::NativeClient;
use native_workload::Workload;
use oracle::abbreviate_bytes;
use quorate_base::{Nanos, NodeId, Rng};
use shared::SharedState;
use zk::ZkClient;
use quorate_kv::ops::{Query, Range};
use quorate_zookeeper::realm::acl::{AuthIdSet, Scheme};
use quorate_zookeeper::realm::ops::op;
use quorate_zookeeper::realm::read::Query as TreeQuery;
use quorate_kv::Kv;
use quorate_consul::realm::{Catalog, QUERY_STATE};
use quorate_zookeeper::realm::Tree;

use crate::faults::SwarmConfig;
use crate::net::{
    ClientSocket, DialState, FIRST_CONSUL_CLIENT, FIRST_ETCD_CLIENT, FIRST_ZK_CLIENT,
    OwnedNetEvent, SocketEvent, VirtualNet, caller_id,
};
use crate::phases::Phase;
use crate::stats::Stats;
use crate::world::{Event, World};

/// How long a client waits for a response before it tries another server.
pub const RESPONSE_TIMEOUT: Nanos = Nanos(1_500_000_000);
/// Once the native clients have received this many responses, all callers send fewer requests.
const REPLY_TARGET: u64 = 600;
/// How long the last watch events of a run may take to arrive. A client may first have to notice
/// that its server is down.
const EVENT_DELAY_MAX: Nanos = Nanos(6_000_000_000);
/// In worlds with Consul clients, one server stops this long after `Phase::Converging` has begun,
/// and stays down for `OUTAGE_DURATION`. The other servers must take over its health checks.
const OUTAGE_START: Nanos = Nanos(5_000_000_000);
const OUTAGE_DURATION: Nanos = Nanos(9_000_000_000);
/// In worlds with elections, the etcd clients from this id on compete for a lock.
const FIRST_CONTENDER: usize = FIRST_ETCD_CLIENT + 1;
/// The id of the etcd client that observes the holders of that lock.
const OBSERVER: usize = FIRST_CONTENDER + 4;
/// The id of the first Consul client that registers services.
const FIRST_HOST: usize = FIRST_CONSUL_CLIENT + 5;
/// The id of the first Consul client that only runs blocking queries.
const FIRST_WATCHER: usize = FIRST_HOST + 3;
const FIRST_AGENT: usize = FIRST_WATCHER + 4;
/// The id of the first Consul client that uses the other datacenter.
const FIRST_REMOTE_CLIENT: usize = FIRST_AGENT + 2;

/// Connection state common to the clients of all protocols.
#[derive(Default)]
struct ClientConn {
    client_id: usize,
    rng: Rng,
    /// Whether the protocol's handshake is complete.
    is_ready: bool,
    /// Whether the client wants to close this connection.
    should_close: bool,
    /// The approximate time at which the oldest pending request was sent.
    waiting_since: Nanos,
    /// Received bytes that do not yet form a complete response.
    input: Vec<u8>,
}

/// The protocol side of a simulated client. The world manages its connection.
trait ProtocolClient {
    fn conn(&mut self) -> &mut ClientConn;

    /// Whether the client waits for responses, or for a connection on which to resume its watches.
    fn is_waiting(&self) -> bool;

    /// Returns the first bytes to send on a new connection. By default, the protocol has no
    /// handshake.
    fn connect(&mut self, _now: Nanos, _shared: &mut SharedState) -> Vec<u8> {
        self.conn().is_ready = true;
        Vec::new()
    }

    fn on_disconnect(&mut self, shared: &mut SharedState);

    /// Returns the bytes to send now. The client starts new operations only if `is_active` is set.
    fn next_requests(&mut self, now: Nanos, shared: &mut SharedState, is_active: bool) -> Vec<u8>;

    /// Handles received bytes and returns the bytes to send in response.
    fn receive(&mut self, now: Nanos, bytes: &[u8], shared: &mut SharedState) -> Result<Vec<u8>>;

    /// Checks the invariants that can break while the client receives nothing. Called before each
    /// of its steps.
    fn check(&mut self, _now: Nanos, _shared: &SharedState) -> Result<()> {
        Ok(())
    }

    /// Describes a committed change that one of the client's watches has not received.
    fn missed_event(&self, _shared: &SharedState) -> Option<String> {
        None
    }
}

struct ClientSlot {
    client: Box<dyn ProtocolClient>,
    socket: ClientSocket,
}

impl ClientSlot {
    fn new(client_id: usize, rng: Rng, swarm: &SwarmConfig) -> ClientSlot {
        let conn = ClientConn { client_id, rng, ..ClientConn::default() };
        let client: Box<dyn ProtocolClient> = match client_id {
            _ if recipes::is_contender(client_id) => recipes::new_contender(conn),
            ..FIRST_ZK_CLIENT => Box::new(NativeClient::new(conn)),
            FIRST_ZK_CLIENT..FIRST_ETCD_CLIENT => Box::new(ZkClient::new(conn)),
            FIRST_CONTENDER..OBSERVER if swarm.has_elections => Box::new(Contender::new(conn)),
            OBSERVER => Box::new(Observer::new(conn)),
            FIRST_ETCD_CLIENT..FIRST_CONSUL_CLIENT => Box::new(EtcdClient::new(conn)),
            FIRST_CONSUL_CLIENT..FIRST_HOST => Box::new(ConsulClient::new(conn)),
            FIRST_HOST..FIRST_WATCHER => Box::new(ServiceHost::new(conn)),
            FIRST_WATCHER..FIRST_AGENT => Box::new(Watcher::new(conn)),
            FIRST_AGENT..FIRST_REMOTE_CLIENT => Box::new(consul::agent::Agent::new(conn)),
            _ => Box::new(consul::remote::RemoteClient::new(conn)),
        };
        ClientSlot { client, socket: ClientSocket::new(caller_id(client_id)) }
    }

    fn disconnect(&mut self, net: &mut VirtualNet, shared: &mut SharedState) {
        self.socket.close(net);
        let conn = self.client.conn();
        conn.is_ready = false;
        conn.input.clear();
        self.client.on_disconnect(shared);
    }
}

/// The callers of a world, which are the simulated clients that use a door's real wire protocol.
#[derive(Default)]
pub struct Callers {
    /// The clients and their sockets, by client id.
    slots: BTreeMap<usize, ClientSlot>,
    shared: SharedState,
    think_time_us: u64,
    /// When the model of the key-value store or of the ZooKeeper tree last changed.
    changed_at: Nanos,
    /// Whether `stop_one_server` has made its single attempt.
    has_tried_outage: bool,
    /// The server that `stop_one_server` stopped, and when.
    stopped_server: Option<(NodeId, Nanos)>,
    /// When all members were first seen with intact, equal logs after the faults ended.
    healthy_since: Cell<Option<Nanos>>,
}

impl Callers {
    /// Generates random parameters for a world, with log segments that are large enough for the
    /// callers' writes.
    pub fn random_swarm(rng: &mut Rng) -> SwarmConfig {
        let mut swarm = SwarmConfig::random(rng);
        swarm.loses_all_copies = false;
        swarm.restores_old_disk = false;
        let command_bytes_max: u64 =
            *rng.pick(&[24 << 10, 24 << 10, 24 << 10, 64 << 10, 64 << 10, 1 << 20]);
        let params = &mut swarm.params;
        let header_bytes = u64::from(params.header_slots) * 4096;
        params.segment_bytes =
            params.segment_bytes.max(header_bytes + command_bytes_max + 3 * 4096);
        swarm.snapshot_bytes = 1 << rng.between(16, 20);
        swarm
    }

    pub fn new(rng: &mut Rng, swarm: &SwarmConfig) -> Callers {
        let command_bytes_max =
            swarm.params.batch_max().min(quorate_doors::native::wire::BODY_MAX as usize + 512)
                - 1024;
        let mut workload = Workload {
            bulk_count_max: if rng.chance(0.7) || !swarm.has_large_requests {
                swarm.work_limits.map_or(0, |limits| 10 + 2 * u64::from(limits.tombstone_keys))
            } else {
                (command_bytes_max as u64 / 100).min(600)
            },
            command_bytes_max,
            large_value_chance: if rng.chance(0.5) || !swarm.has_large_requests {
                0.0
            } else {
                0.3
            },
            session_chance: *rng.pick(&[0.0, 0.5, 1.0]),
            pipeline_depth: rng.between(1, 12) as usize,
            has_keeper_requests: swarm.has_keeper_requests,
            has_compactions: swarm.has_compactions,
        };
        if swarm.has_elections {
            workload.pipeline_depth = 1;
        }
        let has_other_doors =
            swarm.has_zk_clients || swarm.has_etcd_clients || swarm.has_consul_clients;
        let native_count = match has_other_doors {
            _ if swarm.has_elections => 0,
            _ if swarm.has_lock_recipes => 2,
            true => 2,
            false => 4,
        };
        let zk_ids = if swarm.has_zk_clients { FIRST_ZK_CLIENT..FIRST_ZK_CLIENT + 4 } else { 0..0 };
        let etcd_ids = match swarm.has_etcd_clients {
            true if swarm.has_elections => FIRST_ETCD_CLIENT..OBSERVER + 1,
            true => FIRST_ETCD_CLIENT..FIRST_ETCD_CLIENT + 4,
            false => 0..0,
        };
        let consul_ids = match swarm.datacenter {
            Some(_) => FIRST_AGENT..FIRST_REMOTE_CLIENT + 3,
            None if swarm.has_consul_clients => FIRST_CONSUL_CLIENT..FIRST_AGENT,
            None => 0..0,
        };
        let client_ids = (0..native_count).chain(zk_ids).chain(etcd_ids).chain(consul_ids);
        let client_ids =
            client_ids.chain(recipes::contender_ids().filter(|_| swarm.has_lock_recipes));
        Callers {
            slots: client_ids
                .map(|client_id| (client_id, ClientSlot::new(client_id, rng.fork(), swarm)))
                .collect(),
            shared: SharedState::new(workload, swarm.is_calm),
            think_time_us: 1 << rng.between(10, 14),
            ..Callers::default()
        }
    }

    pub fn machines(&self) -> impl Iterator<Item = usize> {
        self.slots.keys().copied()
    }

    pub fn export_stats(&self, totals: &mut Stats) {
        let SharedState { stats, oracle, catalog_oracle, .. } = &self.shared;
        totals.add(stats);
        totals.leases_expired = oracle.expired_count;
        totals.consul_expiries = catalog_oracle.expired_count;
        totals.consul_probes = catalog_oracle.probe_count;
        totals.znodes_reaped = oracle.tree.reaped;
        totals.multis_failed = oracle.tree.failed_multis;
    }

    fn missed_event(&self) -> Option<String> {
        self.slots.values().find_map(|slot| slot.client.missed_event(&self.shared))
    }

    /// Invariant 10: the node's ZooKeeper tree equals the model's. Reads every znode as the
    /// superuser. `read` runs a query on the node's state.
    fn check_tree(&self, node: NodeId, read: impl Fn(&[u8], &mut Vec<u8>)) -> Result<()> {
        let tree = &self.shared.oracle.tree;
        let mut ids = AuthIdSet::default();
        ids.add(Scheme::Super, b"");
        for path in tree.paths() {
            for code in [op::GET_DATA, op::GET_CHILDREN, op::GET_ACL] {
                let record = [&(path.len() as u32).to_be_bytes()[..], path, &[0]].concat();
                let mut query = Vec::new();
                let mut out = Vec::new();
                TreeQuery { session: 0, ids: ids.bytes(), opcode: code, record: &record }
                    .write(&mut query);
                read(&query, &mut out);
                let expected =
                    [&tree.zxid.to_be_bytes()[..], &tree.read(&query, tree.zxid)].concat();
                if out != expected {
                    let path = path.escape_ascii();
                    let actual = abbreviate_bytes(&out);
                    let expected = abbreviate_bytes(&expected);
                    bail!("10: node {node} has {actual} at {path}, but the model has {expected}");
                }
            }
        }
        Ok(())
    }

    /// Invariant 10: the node's key-value store equals the model's. `read` runs a query on the
    /// node's state.
    fn check_keys(&self, node: NodeId, read: impl Fn(&[u8], &mut Vec<u8>)) -> Result<()> {
        let mut start_key = vec![0];
        loop {
            let query = Query::Range(Range { key: start_key, end: vec![0], ..Range::default() });
            let mut out = Vec::new();
            read(&query.encode(), &mut out);
            let oracle = &self.shared.oracle;
            let (revision, next_key) = oracle
                .check_read(&query, &out)
                .map_err(|error| anyhow!("10: node {node}: {error}"))?;
            let model_revision = oracle.model.revision;
            ensure!(
                revision == model_revision,
                "10: node {node} is at revision {revision}, but the model is at {model_revision}"
            );
            let Some(next_key) = next_key else { return Ok(()) };
            start_key = next_key;
        }
    }
}

impl World {
    /// The oracle for the Consul catalog, if this world has Consul clients.
    pub(super) fn catalog_oracle(&mut self) -> Option<&mut CatalogOracle> {
        let callers = self.callers.as_mut().filter(|_| self.swarm.has_consul_clients)?;
        Some(&mut callers.shared.catalog_oracle)
    }

    /// Stops one server once `elapsed`, the time spent in `Phase::Converging`, exceeds
    /// `OUTAGE_START`.
    pub(super) fn stop_one_server(&mut self, elapsed: Nanos) {
        let is_due = self.swarm.has_consul_clients
            && self.swarm.datacenter.is_none()
            && elapsed > OUTAGE_START;
        let Some(callers) =
            self.callers.as_mut().filter(|callers| is_due && !callers.has_tried_outage)
        else {
            return;
        };
        callers.has_tried_outage = true;
        let members = self.machines.members();
        let is_intact =
            self.machines.replicas().all(|replica| replica.log().first_unknown().is_none());
        if is_intact && members.len() > 2 {
            let node = *self.fault_rng.pick(&members);
            callers.healthy_since.set(None);
            callers.stopped_server = Some((node, self.now));
            self.kill(node, false);
            self.start_after(node, OUTAGE_DURATION);
        }
    }

    /// Checks the invariants of the Consul catalog after a node's turn.
    pub(super) fn check_catalog(&mut self, node: NodeId) {
        let has_oracle = self.swarm.has_consul_clients && self.swarm.datacenter.is_none();
        let Some(callers) = self.callers.as_mut().filter(|_| has_oracle) else { return };
        let Some(process) = &self.machines[node].process else { return };
        let healthy_since = callers.healthy_since.get().filter(|_| self.phase == Phase::Converging);
        let stopped_server =
            callers.stopped_server.filter(|&(node, _)| self.machines[node].process.is_none());
        let oracle = &mut callers.shared.catalog_oracle;
        oracle.stable_since = healthy_since.map(|since| since.max(self.net.disturbed_at));
        oracle.is_quiescing = self.phase >= Phase::Converging;
        oracle.server_stopped_at = stopped_server.map(|(_, since)| since);
        if let Some(epoch) = process.replica().leader_epoch() {
            oracle.on_leader(epoch, self.now);
        }
        let state = process.core.apply.machine().realm::<Catalog>().view(&[QUERY_STATE]);
        if let Err(error) = callers
            .shared
            .consul
            .on_state(&state)
            .and_then(|()| oracle.check_state(node, state, self.now))
        {
            self.fail(error);
        }
    }

    /// Updates the model with the batches that the node has started to apply.
    pub(super) fn update_model(&mut self, node: NodeId) {
        let Some(callers) = &mut self.callers else { return };
        let Some(process) = &mut self.machines[node].process else { return };
        let batches = process.core.apply.take_recorded_batches();
        let model_position = |callers: &Callers| {
            (callers.shared.oracle.model.revision, callers.shared.oracle.tree.zxid)
        };
        let position_before = model_position(callers);
        let result = batches.iter().try_for_each(|batch| callers.shared.oracle.apply_batch(batch));
        if model_position(callers) > position_before {
            callers.changed_at = self.now;
        }
        if let Err(error) = result {
            self.fail(error);
        }
    }

    /// Describes why the callers keep the run from ending, or returns `None` if they do not.
    pub(super) fn callers_busy_reason(&self) -> Option<String> {
        let callers = self.callers.as_ref()?;
        if callers.healthy_since.get().is_none() {
            // This function runs only while all members are healthy, so its first call marks the
            // start of that period.
            callers.healthy_since.set(Some(self.now));
        }
        let reason = callers.slots.iter().find(|(_, slot)| slot.client.is_waiting());
        let reason =
            reason.map(|(client_id, _)| format!("client {client_id} is waiting for a response"));
        let reason = reason.or_else(|| callers.shared.catalog_oracle.busy_reason());
        let reason = reason.or_else(|| {
            callers.shared.recipes.busy_reason().filter(|_| self.swarm.has_lock_recipes)
        });
        // After `EVENT_DELAY_MAX`, an undelivered event counts as lost, and the run stops waiting
        // for it.
        let is_in_grace_period = self.now.since(callers.changed_at) < EVENT_DELAY_MAX;
        reason.or_else(|| callers.missed_event().filter(|_| is_in_grace_period))
    }

    pub(super) fn check_callers(&self) -> Result<()> {
        let Some(callers) = &self.callers else { return Ok(()) };
        if let Some(missed_event) = callers.missed_event() {
            bail!("26: {missed_event}");
        }
        for (node, process) in self.machines.processes() {
            let state = process.core.apply.machine();
            callers.check_keys(node, |query, out| state.read(Kv::ID, query, out))?;
            callers.check_tree(node, |query, out| state.read(Tree::ID, query, out))?;
        }
        Ok(())
    }

    /// Runs one step of a client.
    pub(super) fn step_caller(&mut self, client_id: usize) {
        let Some(mut callers) = self.callers.take() else { return };
        let now = self.now;
        let members = self.machines.members();
        let phase = self.phase;
        self.net.now = now;
        let Callers { slots, shared, think_time_us, .. } = &mut *callers;
        let slot = slots.get_mut(&client_id).expect("only existing clients have events");
        if let Err(error) = slot.client.check(now, shared) {
            self.fail(error);
        }
        let should_close = slot.client.conn().should_close;
        let rng = &mut slot.client.conn().rng;
        let pause = Nanos(1_000 * rng.between(*think_time_us / 2, *think_time_us));
        let should_dial = rng.chance(0.3);
        let should_disconnect = phase == Phase::Faults && rng.chance(0.005);
        let ignores_reply_target = rng.chance(0.1);
        let is_overdue = now.since(slot.client.conn().waiting_since) > RESPONSE_TIMEOUT
            && slot.client.is_waiting();
        // A write's outcome becomes unknown only when its server fetches a snapshot, which takes
        // longer than `RESPONSE_TIMEOUT`.
        let has_no_timeout =
            self.seed % 4 == 3 && (FIRST_CONSUL_CLIENT..FIRST_HOST).contains(&client_id);
        let keeps_waiting = has_no_timeout && phase < Phase::Converging && slot.client.is_waiting();
        match slot.socket.state {
            DialState::Connected(_) if keeps_waiting => {}
            DialState::Disconnected if should_dial => {
                let target = *slot.client.conn().rng.pick(&members);
                self.log(|| format!("  caller {client_id} connects to node {target}"));
                slot.socket.dial(&mut self.net, target);
            }
            DialState::Dialling(_) if now.since(slot.socket.dialled_at) > RESPONSE_TIMEOUT => {
                slot.socket.close(&mut self.net)
            }
            DialState::Connected(_) if is_overdue || should_disconnect || should_close => {
                slot.disconnect(&mut self.net, shared)
            }
            DialState::Connected(_) if slot.client.conn().is_ready => {
                // Clients slow down once the run has enough responses.
                let is_active = phase < Phase::Converging
                    && (shared.stats.native_replies < REPLY_TARGET || ignores_reply_target);
                slot.socket.send(&mut self.net, &slot.client.next_requests(now, shared, is_active));
            }
            _ => {}
        }
        self.callers = Some(callers);
        self.schedule(pause, Event::Caller(client_id));
    }

    /// Delivers a network event to a client.
    pub(super) fn deliver_to_caller(&mut self, client_id: usize, event: OwnedNetEvent) {
        let Some(mut callers) = self.callers.take() else { return };
        let Callers { slots, shared, .. } = &mut *callers;
        let slot = slots.get_mut(&client_id).expect("each caller's machine has a client");
        match slot.socket.on_event(&mut self.net, event) {
            Some(SocketEvent::Connected) => {
                slot.client.conn().should_close = false;
                slot.client.conn().waiting_since = self.now;
                slot.socket.send(&mut self.net, &slot.client.connect(self.now, shared));
            }
            Some(SocketEvent::Received(bytes)) => match slot
                .client
                .receive(self.now, &bytes, shared)
            {
                Err(error) => self.fail(error),
                Ok(_) if slot.client.conn().should_close => slot.disconnect(&mut self.net, shared),
                Ok(out) => slot.socket.send(&mut self.net, &out),
            },
            Some(SocketEvent::Closed) => {
                self.log(|| format!("  caller {client_id} is disconnected"));
                slot.disconnect(&mut self.net, shared);
            }
            None => {}
        }
        self.callers = Some(callers);
    }
}
