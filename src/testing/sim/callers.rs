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
pub use consul::oracle::{CatalogOracle, HOST_PORT};
use consul::watcher::Watcher;
pub use consul::wire::encode_request as encode_consul_request;
use etcd::EtcdClient;
use etcd::contender::Contender;
use etcd::observer::Observer;
use native::NativeClient;
use native_workload::Workload;
use oracle::abbreviate_bytes;
use quorate_base::{Nanos, NodeId, Rng};
use quorate_consul::realm::{Catalog, QUERY_STATE};
use quorate_kv::Kv;
use quorate_kv::ops::{Query, Range};
use quorate_zookeeper::realm::Tree;
use quorate_zookeeper::realm::acl::{AuthIdSet, Scheme};
use quorate_zookeeper::realm::ops::op;
use quorate_zookeeper::realm::read::Query as TreeQuery;
use shared::SharedState;
use zk::ZkClient;

use crate::cluster::Cluster;
use crate::environment::Environment;
use crate::event::Event;
use crate::faults::SwarmConfig;
use crate::net::{
    ClientSocket, DialState, FIRST_CONSUL_CLIENT, FIRST_ETCD_CLIENT, FIRST_ZK_CLIENT,
    OwnedNetEvent, SocketEvent, VirtualNet, caller_id,
};
use crate::phases::Phase;
use crate::stats::Stats;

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

/// The protocol side of a simulated client. `Callers` manages its connection.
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

    /// Connects, disconnects or sends requests.
    fn step(&mut self, env: &mut Environment, shared: &mut SharedState) {
        let now = env.now();
        let phase = env.phase();
        let ClientConn { client_id, should_close, waiting_since, .. } = *self.client.conn();

        let rng = &mut self.client.conn().rng;
        let should_dial = rng.chance(0.3);
        let should_disconnect = phase == Phase::Faults && rng.chance(0.005);
        let ignores_reply_target = rng.chance(0.1);

        let is_overdue = now.since(waiting_since) > RESPONSE_TIMEOUT && self.client.is_waiting();
        // A write's outcome becomes unknown only when its server fetches a snapshot, which takes
        // longer than `RESPONSE_TIMEOUT`.
        let has_no_timeout =
            env.seed % 4 == 3 && (FIRST_CONSUL_CLIENT..FIRST_HOST).contains(&client_id);
        let keeps_waiting = has_no_timeout && phase < Phase::Converging && self.client.is_waiting();

        match self.socket.state {
            DialState::Connected(_) if keeps_waiting => {}
            DialState::Disconnected if should_dial => {
                let target = *self.client.conn().rng.pick(&env.cluster.members());
                env.log(|| format!("  caller {client_id} connects to node {target}"));
                self.socket.dial(&mut env.net, target);
            }
            DialState::Dialling(_) if now.since(self.socket.dialled_at) > RESPONSE_TIMEOUT => {
                self.socket.close(&mut env.net)
            }
            DialState::Connected(_) if is_overdue || should_disconnect || should_close => {
                self.disconnect(&mut env.net, shared)
            }
            DialState::Connected(_) if self.client.conn().is_ready => {
                // Clients slow down once the run has enough responses.
                let is_active = phase < Phase::Converging
                    && (shared.stats.native_replies < REPLY_TARGET || ignores_reply_target);
                self.socket.send(&mut env.net, &self.client.next_requests(now, shared, is_active));
            }
            _ => {}
        }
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
    /// When a model last changed, or a watch of keys last received events. With small pages, a
    /// watch can take longer than `EVENT_DELAY_MAX` to catch up.
    progress_at: Nanos,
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
        let workload = random_workload(rng, swarm);
        let new_slot = |client_id| (client_id, ClientSlot::new(client_id, rng.fork(), swarm));
        let slots = client_ids(swarm).map(new_slot).collect();

        Callers {
            slots,
            shared: SharedState::new(workload, swarm.is_calm),
            think_time_us: 1 << rng.between(10, 14),
            ..Callers::default()
        }
    }

    /// Starts the clients' machines, and schedules their first steps.
    pub fn start(&self, env: &mut Environment) {
        for &client_id in self.slots.keys() {
            env.net.start(caller_id(client_id));
            env.schedule(Nanos::from_millis(100), Event::Caller(client_id));
        }
    }

    /// Runs one step of a client.
    pub fn step(&mut self, env: &mut Environment, client_id: usize) {
        let now = env.now();
        env.net.now = now;
        self.shared.catalog_oracle.power_lost_at = env.cluster.power_lost_at();

        let slot = self.slots.get_mut(&client_id).expect("only existing clients have events");
        env.fail_on_error(slot.client.check(now, &self.shared));

        let pause_us = slot.client.conn().rng.between(self.think_time_us / 2, self.think_time_us);
        slot.step(env, &mut self.shared);
        env.schedule(Nanos(1_000 * pause_us), Event::Caller(client_id));
    }

    /// Delivers a network event to a client.
    pub fn on_event(&mut self, env: &mut Environment, client_id: usize, event: OwnedNetEvent) {
        let now = env.now();
        let Callers { slots, shared, .. } = self;
        let slot = slots.get_mut(&client_id).expect("each caller's host has a client");
        let event_count =
            |shared: &SharedState| shared.stats.etcd_events + shared.stats.native_events;
        let event_count_before = event_count(shared);

        match slot.socket.on_event(&mut env.net, event) {
            Some(SocketEvent::Connected) => {
                slot.client.conn().should_close = false;
                slot.client.conn().waiting_since = now;
                slot.socket.send(&mut env.net, &slot.client.connect(now, shared));
            }
            Some(SocketEvent::Received(bytes)) => match slot.client.receive(now, &bytes, shared) {
                Err(error) => env.fail(error),
                Ok(_) if slot.client.conn().should_close => slot.disconnect(&mut env.net, shared),
                Ok(out) => slot.socket.send(&mut env.net, &out),
            },
            Some(SocketEvent::Closed) => {
                env.log(|| format!("  caller {client_id} is disconnected"));
                slot.disconnect(&mut env.net, shared);
            }
            None => {}
        }

        if event_count(shared) > event_count_before {
            self.progress_at = now;
        }
    }

    pub fn catalog_oracle(&mut self) -> &mut CatalogOracle {
        &mut self.shared.catalog_oracle
    }

    /// Stops one server once `elapsed`, the time spent in `Phase::Converging`, exceeds
    /// `OUTAGE_START`.
    pub fn stop_one_server(&mut self, env: &mut Environment, elapsed: Nanos) {
        if !checks_catalog(&env.swarm) || elapsed <= OUTAGE_START || self.has_tried_outage {
            return;
        }
        self.has_tried_outage = true;

        let members = env.cluster.members();
        let is_intact =
            env.cluster.replicas().all(|replica| replica.log().first_unknown().is_none());
        if is_intact && members.len() > 2 {
            let node = *env.fault_rng.pick(&members);
            self.healthy_since.set(None);
            self.stopped_server = Some((node, env.now()));
            env.restart(node, OUTAGE_DURATION);
        }
    }

    /// Since when the converging cluster has been healthy and undisturbed.
    fn stable_since(&self, env: &Environment) -> Option<Nanos> {
        let healthy_since = self.healthy_since.get().filter(|_| env.phase() == Phase::Converging);
        healthy_since.map(|since| since.max(env.net.disturbed_at))
    }

    /// Updates the model with the batches that the node has started to apply.
    pub fn update_model(&mut self, env: &mut Environment, node: NodeId) {
        let Some(process) = &mut env.cluster[node].process else { return };
        let batches = process.core.apply.take_recorded_batches();

        let oracle = &mut self.shared.oracle;
        let position_before = (oracle.model.revision, oracle.tree.zxid);
        let result = batches.iter().try_for_each(|batch| oracle.apply_batch(batch));
        if (oracle.model.revision, oracle.tree.zxid) > position_before {
            self.progress_at = env.now();
        }
        env.fail_on_error(result);
    }

    /// Checks the invariants of the Consul catalog after a node's turn.
    pub fn check_catalog(&mut self, env: &mut Environment, node: NodeId) {
        if !checks_catalog(&env.swarm) {
            return;
        }
        let Some(process) = &env.cluster[node].process else { return };
        let stable_since = self.stable_since(env);
        let stopped_server =
            self.stopped_server.filter(|&(node, _)| !env.cluster[node].is_running());

        let SharedState { catalog_oracle: oracle, consul: history, .. } = &mut self.shared;
        oracle.stable_since = stable_since;
        oracle.is_quiescing = env.phase() >= Phase::Converging;
        oracle.server_stopped_at = stopped_server.map(|(_, since)| since);
        if let Some(epoch) = process.replica().leader_epoch() {
            oracle.on_leader(epoch, env.now());
        }

        let state = process.core.apply.machine().realm::<Catalog>().view(&[QUERY_STATE]);
        let result = history.on_state(&state);
        env.fail_on_error(result.and_then(|()| oracle.check_state(node, state, env.now())));
    }

    /// Checks the locks after a node's turn.
    pub fn check_recipes(&mut self, env: &mut Environment, node: NodeId) {
        if !env.swarm.has_lock_recipes {
            return;
        }
        let Some(process) = &env.cluster[node].process else { return };

        self.shared.recipes.stable_since = self.stable_since(env);
        let shared = &mut self.shared;
        shared
            .recipes
            .observe_catalog(process.core.apply.machine().realm::<Catalog>().view(&[QUERY_STATE]));

        let result = shared.recipes.check(&shared.oracle.tree, env.now());
        env.fail_on_error(result);
    }

    /// Describes why the callers keep the run from ending, or returns `None` if they do not.
    pub fn busy_reason(&self, env: &Environment) -> Option<String> {
        if self.healthy_since.get().is_none() {
            // This function runs only while all members are healthy, so its first call marks the
            // start of that period.
            self.healthy_since.set(Some(env.now()));
        }

        let reason = self.slots.iter().find(|(_, slot)| slot.client.is_waiting());
        let reason =
            reason.map(|(client_id, _)| format!("client {client_id} is waiting for a response"));
        let reason = reason.or_else(|| self.shared.catalog_oracle.busy_reason());
        let reason = reason
            .or_else(|| self.shared.recipes.busy_reason().filter(|_| env.swarm.has_lock_recipes));

        // After `EVENT_DELAY_MAX`, an undelivered event counts as lost, and the run stops waiting
        // for it.
        let is_in_grace_period = env.now().since(self.progress_at) < EVENT_DELAY_MAX;
        reason.or_else(|| self.missed_event().filter(|_| is_in_grace_period))
    }

    pub fn check_final_state(&self, cluster: &Cluster) -> Result<()> {
        if let Some(missed_event) = self.missed_event() {
            bail!("26: {missed_event}");
        }

        for (node, process) in cluster.processes() {
            let state = process.core.apply.machine();
            self.check_keys(node, |query, out| state.read(Kv::ID, query, out))?;
            self.check_tree(node, |query, out| state.read(Tree::ID, query, out))?;
        }
        Ok(())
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

/// Whether the world's Consul clients use the catalog that `CatalogOracle` checks.
fn checks_catalog(swarm: &SwarmConfig) -> bool {
    swarm.has_consul_clients && swarm.datacenter.is_none()
}

fn random_workload(rng: &mut Rng, swarm: &SwarmConfig) -> Workload {
    let command_bytes_max =
        swarm.params.batch_max().min(quorate_native::door::wire::BODY_MAX as usize + 512) - 1024;
    let mut workload = Workload {
        bulk_count_max: if rng.chance(0.7) || !swarm.has_large_requests {
            swarm.work_limits.map_or(0, |limits| 10 + 2 * u64::from(limits.tombstone_keys))
        } else {
            (command_bytes_max as u64 / 100).min(600)
        },
        command_bytes_max,
        large_value_chance: if rng.chance(0.5) || !swarm.has_large_requests { 0.0 } else { 0.3 },
        session_chance: *rng.pick(&[0.0, 0.5, 1.0]),
        pipeline_depth: rng.between(1, 12) as usize,
        has_keeper_requests: swarm.has_keeper_requests,
        has_compactions: swarm.has_compactions,
    };

    if swarm.has_elections {
        workload.pipeline_depth = 1;
    }
    workload
}

/// The ids of a world's callers. An id determines the kind of client.
fn client_ids(swarm: &SwarmConfig) -> impl Iterator<Item = usize> {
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

    let contender_ids = recipes::contender_ids().filter(|_| swarm.has_lock_recipes);
    (0..native_count).chain(zk_ids).chain(etcd_ids).chain(consul_ids).chain(contender_ids)
}
