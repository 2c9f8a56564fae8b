//! Callers: simulated clients of the native, ZooKeeper, etcd and Consul doors.
//!
//! Each caller has its own machine on the virtual network and sends real protocol bytes to the production edge stage and realms.
//! Responses are checked against the committed log.

mod consul;
mod etcd;
pub mod first_seconds;
mod native;
mod native_workload;
mod oracle;
mod zk;
mod zk_workload;

use std::cell::Cell;
use std::collections::BTreeMap;

use consul::ConsulClient;
use consul::host::ServiceHost;
use consul::oracle::CatalogOracle;
pub use consul::oracle::HOST_PORT;
use consul::watcher::Watcher;
use etcd::EtcdClient;
use native::{NativeClient, SharedState};
use native_workload::Workload;
use oracle::{Verdict, abbreviate};
use quorate_base::ports::Net;
use quorate_base::{ConnId, Nanos, NodeId, Rng};
use quorate_realms::catalog::QUERY_STATE;
use quorate_realms::kv::ops::{Query, Range};
use quorate_realms::tree::acl::{AuthIdSet, Scheme};
use quorate_realms::tree::ops::op;
use quorate_realms::tree::read::Query as TreeQuery;
use quorate_state::RealmId;
use zk::ZkClient;

use crate::faults::SwarmConfig;
use crate::net::{
    FIRST_CONSUL_CLIENT, FIRST_ETCD_CLIENT, FIRST_ZK_CLIENT, OwnedNetEvent, address, caller_id as machine,
};
use crate::phases::Phase;
use crate::world::{Event, World};

/// How long a client waits for a response before it tries another server.
pub const RESPONSE_TIMEOUT: Nanos = Nanos(1_500_000_000);
/// After this many responses, clients send fewer requests.
const REPLY_TARGET: u64 = 600;
/// The maximum delay of the final watch events. A client may first have to notice that its server is down.
const EVENT_DELAY_MAX: Nanos = Nanos(6_000_000_000);
/// In worlds with Consul clients, one server stops `OUTAGE_START` into `Phase::Converging` and stays down for `OUTAGE_DURATION`.
/// The other servers must take over its health checks.
const OUTAGE_START: Nanos = Nanos(5_000_000_000);
const OUTAGE_DURATION: Nanos = Nanos(9_000_000_000);
/// Consul clients from number `FIRST_HOST` on register services. Those from `FIRST_WATCHER` on run blocking queries.
const FIRST_HOST: usize = FIRST_CONSUL_CLIENT + 5;
const FIRST_WATCHER: usize = FIRST_HOST + 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DialState {
    Disconnected,
    Dialling(u64),
    Connected(ConnId),
}

/// Connection state common to the clients of all protocols.
struct ClientConn {
    client_id: usize,
    rng: Rng,
    /// The handshake is complete.
    is_ready: bool,
    /// The client wants to close this connection.
    should_close: bool,
    /// The approximate time at which the oldest pending request was sent.
    waiting_since: Nanos,
}

impl ClientConn {
    fn new(client_id: usize, rng: Rng) -> ClientConn {
        ClientConn { client_id, rng, is_ready: false, should_close: false, waiting_since: Nanos(0) }
    }
}

/// The protocol side of a simulated client. The world manages its connection.
trait ProtocolClient {
    fn conn(&mut self) -> &mut ClientConn;

    /// Whether the client waits for responses, or for a connection on which to resume its watches.
    fn is_waiting(&self) -> bool;

    /// Returns the first bytes to send on a new connection.
    fn connect(&mut self, now: Nanos, shared: &mut SharedState) -> Vec<u8>;

    fn on_disconnect(&mut self, shared: &mut SharedState);

    /// Returns the bytes to send now. The client starts new operations only if `is_active` is set.
    fn next_requests(&mut self, now: Nanos, shared: &mut SharedState, is_active: bool) -> Vec<u8>;

    /// Handles received bytes and returns the bytes to send in response.
    fn receive(&mut self, now: Nanos, bytes: &[u8], shared: &mut SharedState) -> Verdict<Vec<u8>>;

    /// Describes a committed change that one of the client's watches has not received.
    fn missed_event(&self, shared: &SharedState) -> Option<String>;
}

struct ClientSlot {
    client: Box<dyn ProtocolClient>,
    state: DialState,
    outbox: Vec<u8>,
    is_sending: bool,
    dial_count: u64,
    /// When the client last dialled. The attempt needs a timeout, because a server that dies while accepting never responds.
    dialled_at: Nanos,
}

/// The callers of a world, which are the simulated clients that use a door's real wire protocol.
pub struct Callers {
    /// The clients, by machine number.
    slots: BTreeMap<usize, ClientSlot>,
    shared: SharedState,
    think_time_us: u64,
    /// When the keys or the tree last changed.
    changed_at: Nanos,
    /// Whether `stop_one_server` has made its single attempt. `stopped_server` records which server it stopped, and when.
    has_tried_outage: bool,
    stopped_server: Option<(NodeId, Nanos)>,
    /// When all members were first seen intact and equal after the faults ended.
    healthy_since: Cell<Option<Nanos>>,
}

impl Callers {
    /// Generates a random swarm configuration whose log segments are large enough for these clients' writes.
    pub fn random_swarm(rng: &mut Rng) -> SwarmConfig {
        let mut swarm = SwarmConfig::random(rng);
        (swarm.loses_all_copies, swarm.restores_old_disk) = (false, false);
        let command_bytes_max: u64 = *rng.pick(&[24 << 10, 24 << 10, 24 << 10, 64 << 10, 64 << 10, 1 << 20]);
        let params = &mut swarm.params;
        let header_bytes = u64::from(params.header_slots) * 4096;
        params.segment_bytes = params.segment_bytes.max(header_bytes + command_bytes_max + 3 * 4096);
        swarm.snapshot_bytes = 1 << rng.between(16, 20);
        swarm
    }

    pub fn new(rng: &mut Rng, swarm: &SwarmConfig) -> Callers {
        let command_bytes_max =
            swarm.params.batch_max().min(quorate_doors::native::wire::BODY_MAX as usize + 512) - 1024;
        let workload = Workload {
            bulk_max: if rng.chance(0.7) { 0 } else { (command_bytes_max as u64 / 100).min(600) },
            command_bytes_max,
            large_value_chance: if rng.chance(0.5) { 0.0 } else { 0.3 },
            session_chance: *rng.pick(&[0.0, 0.5, 1.0]),
            pipeline_depth: rng.between(1, 12) as usize,
        };
        let client = |client_id, rng: &mut Rng| -> Box<dyn ProtocolClient> {
            match client_id {
                ..FIRST_ZK_CLIENT => Box::new(NativeClient::new(client_id, rng.fork())),
                FIRST_ZK_CLIENT..FIRST_ETCD_CLIENT => Box::new(ZkClient::new(client_id, rng.fork())),
                FIRST_ETCD_CLIENT..FIRST_CONSUL_CLIENT => Box::new(EtcdClient::new(client_id, rng.fork())),
                FIRST_CONSUL_CLIENT..FIRST_HOST => Box::new(ConsulClient::new(client_id, rng.fork())),
                FIRST_HOST..FIRST_WATCHER => Box::new(ServiceHost::new(client_id, rng.fork())),
                _ => Box::new(Watcher::new(client_id, rng.fork())),
            }
        };
        let mut slot = |client_id| ClientSlot {
            client: client(client_id, rng),
            state: DialState::Disconnected,
            outbox: Vec::new(),
            is_sending: false,
            dial_count: 0,
            dialled_at: Nanos(0),
        };
        let has_others = swarm.has_zk_clients || swarm.has_etcd_clients || swarm.has_consul_clients;
        let native_count = if has_others { 2 } else { 4 };
        let zk_ids = if swarm.has_zk_clients { FIRST_ZK_CLIENT..FIRST_ZK_CLIENT + 4 } else { 0..0 };
        let etcd_ids = if swarm.has_etcd_clients { FIRST_ETCD_CLIENT..FIRST_ETCD_CLIENT + 4 } else { 0..0 };
        let consul_ids = if swarm.has_consul_clients { FIRST_CONSUL_CLIENT..FIRST_WATCHER + 4 } else { 0..0 };
        let slots = (0..native_count)
            .chain(zk_ids)
            .chain(etcd_ids)
            .chain(consul_ids)
            .map(|client_id| (client_id, slot(client_id)))
            .collect();
        Callers {
            slots,
            shared: SharedState::new(workload),
            think_time_us: 1 << rng.between(10, 14),
            changed_at: Nanos(0),
            has_tried_outage: false,
            stopped_server: None,
            healthy_since: Cell::new(None),
        }
    }

    pub fn machines(&self) -> impl Iterator<Item = usize> {
        self.slots.keys().copied()
    }

    pub fn export_stats(&self, totals: &mut crate::stats::Stats) {
        let (stats, oracle) = (self.shared.stats, &self.shared.oracle);
        totals.caller_replies = stats.replies;
        totals.caller_events = stats.events;
        totals.caller_resent = stats.retries;
        totals.caller_compacted = stats.compacted;
        totals.leases_expired = oracle.expired;
        totals.etcd_replies = stats.etcd_replies;
        totals.etcd_events = stats.etcd_events;
        totals.etcd_progress = stats.progress;
        totals.leases_renewed = stats.renewals;
        totals.consul_replies = stats.consul_replies;
        totals.consul_blocking_replies = stats.consul_watch_replies;
        totals.consul_expired = self.shared.consul.catalog_oracle.expired;
        totals.consul_probes = self.shared.consul.catalog_oracle.probe_count;
        totals.zk_replies = stats.tree_replies;
        totals.zk_events = stats.tree_events;
        totals.nodes_reaped = oracle.tree.reaped;
        totals.multis_failed = oracle.tree.failed_multis;
    }

    /// Invariant 10: the tree equals the model's. Reads every znode as the superuser.
    fn check_tree(&self, node: NodeId, read: impl Fn(&[u8], &mut Vec<u8>)) -> Verdict {
        let tree = &self.shared.oracle.tree;
        let mut ids = AuthIdSet::default();
        ids.add(Scheme::Super, b"");
        for path in tree.paths() {
            for code in [op::GET_DATA, op::GET_CHILDREN, op::GET_ACL] {
                let record = [&(path.len() as u32).to_be_bytes()[..], path, &[0]].concat();
                let (mut query, mut out) = (Vec::new(), Vec::new());
                TreeQuery { session: 0, ids: ids.bytes(), opcode: code, record: &record }.write(&mut query);
                read(&query, &mut out);
                let expected = [&tree.zxid.to_be_bytes()[..], &tree.read(&query, tree.zxid)].concat();
                if out != expected {
                    return Err(format!(
                        "10: node {node} has {} at {}, but the model has {}",
                        abbreviate(&out.escape_ascii().to_string()),
                        path.escape_ascii(),
                        abbreviate(&expected.escape_ascii().to_string())
                    ));
                }
            }
        }
        Ok(())
    }

    /// Invariant 10: the keys equal the model's.
    fn check_keys(&self, node: NodeId, read: impl Fn(&[u8], &mut Vec<u8>)) -> Verdict {
        let mut from = vec![0];
        loop {
            let query = Query::Range(Range { key: from, end: vec![0], ..Range::default() });
            let mut out = Vec::new();
            read(&query.encode(), &mut out);
            let oracle = &self.shared.oracle;
            let (revision, next) =
                oracle.check_read(&query, &out).map_err(|error| format!("10: node {node}: {error}"))?;
            if revision != oracle.model.revision {
                let latest = oracle.model.revision;
                return Err(format!("10: node {node} is at revision {revision}, but the model is at {latest}"));
            }
            let Some(next) = next else { return Ok(()) };
            from = next;
        }
    }
}

impl World {
    /// The oracle for the Consul catalog, if this world has Consul clients.
    pub(super) fn catalog_oracle(&mut self) -> Option<&mut CatalogOracle> {
        let callers = self.callers.as_mut().filter(|_| self.swarm.has_consul_clients)?;
        Some(&mut callers.shared.consul.catalog_oracle)
    }

    /// Stops one server once `elapsed`, the time spent in `Phase::Converging`, exceeds `OUTAGE_START`.
    pub(super) fn stop_one_server(&mut self, elapsed: Nanos) {
        let is_due = self.swarm.has_consul_clients && elapsed > OUTAGE_START;
        let Some(callers) = self.callers.as_mut().filter(|callers| is_due && !callers.has_tried_outage) else {
            return;
        };
        callers.has_tried_outage = true;
        let members = self.endpoints();
        let is_intact = self.replicas().all(|(_, _, replica)| replica.log().first_unknown().is_none());
        if is_intact && members.len() > 2 {
            let (node, now) = (*self.fault_rng.pick(&members), self.now);
            self.callers.iter_mut().for_each(|callers| {
                callers.healthy_since.set(None);
                callers.stopped_server = Some((node, now));
            });
            self.kill(node, false);
            self.start_after(node, OUTAGE_DURATION);
        }
    }

    /// Checks the catalog's invariants after a node's turn.
    pub(super) fn check_catalog(&mut self, node: NodeId) {
        let (now, phase) = (self.now, self.phase);
        let healthy_since = self.callers.as_ref().and_then(|callers| callers.healthy_since.get());
        let stable_since = healthy_since
            .filter(|_| phase == Phase::Converging)
            .map(|healthy_since| healthy_since.max(self.net.disturbed_at));
        let stopped_server = self.callers.as_ref().and_then(|callers| callers.stopped_server);
        let stopped_server =
            stopped_server.filter(|(node, _)| self.machines[usize::from(node.0) - 1].process.is_none());
        let Some(process) =
            self.machines[usize::from(node.0) - 1].process.as_ref().filter(|_| self.swarm.has_consul_clients)
        else {
            return;
        };
        let leader_epoch = process.core.order.replica().leader_epoch();
        let state = process.core.apply.machine().catalog_view(&[QUERY_STATE]);
        let Some(catalog_oracle) = self.catalog_oracle() else { return };
        (catalog_oracle.stable_since, catalog_oracle.is_quiescing) = (stable_since, phase >= Phase::Converging);
        catalog_oracle.server_stopped_at = stopped_server.map(|(_, since)| since);
        leader_epoch.into_iter().for_each(|epoch| catalog_oracle.on_leader(epoch, now));
        if let Err(error) = catalog_oracle.check_state(node, state, now) {
            self.fail(error);
        }
    }

    /// Passes the batches that the node has started to apply to the model.
    pub(super) fn update_model(&mut self, node: NodeId) {
        let Some(callers) = &mut self.callers else { return };
        let Some(process) = &mut self.machines[usize::from(node.0) - 1].process else { return };
        let batches = process.core.apply.take_recorded_batches();
        let latest = |callers: &Callers| (callers.shared.oracle.model.revision, callers.shared.oracle.tree.zxid);
        let before = latest(callers);
        let result = batches.iter().try_for_each(|batch| callers.shared.oracle.apply_batch(batch));
        if latest(callers) > before {
            callers.changed_at = self.now;
        }
        if let Err(error) = result {
            self.fail(error);
        }
    }

    pub(super) fn callers_busy_reason(&self) -> Option<String> {
        let callers = self.callers.as_ref()?;
        if callers.healthy_since.get().is_none() {
            // The first call marks that time, because this function runs only when all members are healthy.
            callers.healthy_since.set(Some(self.now));
        }
        let reason = callers.slots.iter().find(|(_, slot)| slot.client.is_waiting());
        let reason = reason.map(|(client_id, _)| format!("client {client_id} is waiting for a response"));
        let reason = reason.or_else(|| callers.shared.consul.catalog_oracle.busy_reason());
        // After `EVENT_DELAY_MAX`, an undelivered event counts as lost, and the run stops waiting for it.
        let is_in_grace_period = self.now.since(callers.changed_at) < EVENT_DELAY_MAX;
        reason.or_else(|| {
            callers
                .slots
                .values()
                .find_map(|slot| slot.client.missed_event(&callers.shared))
                .filter(|_| is_in_grace_period)
        })
    }

    pub(super) fn check_callers(&self) -> Verdict {
        let Some(callers) = &self.callers else { return Ok(()) };
        if let Some(missed_event) = callers.slots.values().find_map(|slot| slot.client.missed_event(&callers.shared)) {
            return Err(format!("26: {missed_event}"));
        }
        for machine in &self.machines {
            if let Some(process) = &machine.process {
                let state = process.core.apply.machine();
                callers.check_keys(machine.id, |query, out| state.read(RealmId::Kv as u8, query, out))?;
                callers.check_tree(machine.id, |query, out| state.read(RealmId::Tree as u8, query, out))?;
            }
        }
        Ok(())
    }

    /// Runs one step of a client.
    pub(super) fn step_caller(&mut self, client_id: usize) {
        let Some(mut callers) = self.callers.take() else { return };
        let (now, members, phase) = (self.now, self.endpoints(), self.phase);
        self.net.now = now;
        let Callers { slots, shared, think_time_us, .. } = &mut *callers;
        let slot = slots.get_mut(&client_id).expect("its own event");
        let rng = &mut slot.client.conn().rng;
        let pause = Nanos(1_000 * rng.between(*think_time_us / 2, *think_time_us));
        let (should_dial, should_disconnect) = (rng.chance(0.3), phase == Phase::Faults && rng.chance(0.005));
        let is_sampled = rng.chance(0.1);
        match slot.state {
            DialState::Disconnected if should_dial => {
                let target = *rng.pick(&members);
                slot.dial_count += 1;
                slot.dialled_at = now;
                slot.state = DialState::Dialling(slot.dial_count);
                self.log(|| format!("  caller {client_id} connects to node {target}"));
                self.net.for_node(machine(client_id)).dial(slot.dial_count, address(target));
            }
            DialState::Dialling(_) if now.since(slot.dialled_at) > RESPONSE_TIMEOUT => {
                slot.state = DialState::Disconnected
            }
            DialState::Connected(_)
                if slot.client.is_waiting() && now.since(slot.client.conn().waiting_since) > RESPONSE_TIMEOUT =>
            {
                self.disconnect_caller(slot, shared);
            }
            DialState::Connected(_) if should_disconnect => self.disconnect_caller(slot, shared),
            DialState::Connected(_) if slot.client.conn().is_ready => {
                // Clients slow down once the run has enough responses.
                let is_active = phase < Phase::Converging && (shared.stats.replies < REPLY_TARGET || is_sampled);
                let out = slot.client.next_requests(now, shared, is_active);
                slot.outbox.extend_from_slice(&out);
                self.flush_caller(slot);
            }
            _ => {}
        }
        self.callers = Some(callers);
        self.schedule(pause, Event::Caller(client_id));
    }

    fn flush_caller(&mut self, slot: &mut ClientSlot) {
        if let DialState::Connected(conn) = slot.state
            && !slot.is_sending
            && !slot.outbox.is_empty()
        {
            slot.is_sending = true;
            self.net.for_node(machine(slot.client.conn().client_id)).send(conn, std::mem::take(&mut slot.outbox));
        }
    }

    fn disconnect_caller(&mut self, slot: &mut ClientSlot, shared: &mut SharedState) {
        if let DialState::Connected(conn) = slot.state {
            self.net.for_node(machine(slot.client.conn().client_id)).close(conn);
        }
        slot.reset(shared);
    }

    /// Delivers a network event to a client.
    pub(super) fn deliver_to_caller(&mut self, client_id: usize, event: OwnedNetEvent) {
        let Some(mut callers) = self.callers.take() else { return };
        let now = self.now;
        self.net.now = now;
        let Callers { slots, shared, .. } = &mut *callers;
        let slot = slots.get_mut(&client_id).expect("its own machine");
        match event {
            OwnedNetEvent::Dialled { token, conn } if slot.state == DialState::Dialling(token) => {
                slot.state = DialState::Connected(conn);
                slot.outbox = slot.client.connect(now, shared);
                self.flush_caller(slot);
            }
            OwnedNetEvent::Dialled { conn, .. } => self.net.for_node(machine(client_id)).close(conn),
            OwnedNetEvent::DialFailed { token, .. } if slot.state == DialState::Dialling(token) => {
                slot.state = DialState::Disconnected
            }
            OwnedNetEvent::Sent { conn, .. } if slot.state == DialState::Connected(conn) => {
                slot.is_sending = false;
                self.flush_caller(slot);
            }
            OwnedNetEvent::Bytes { conn, bytes } if slot.state == DialState::Connected(conn) => {
                match slot.client.receive(now, &bytes, shared) {
                    Ok(out) => slot.outbox.extend_from_slice(&out),
                    Err(error) => self.fail(error),
                }
                if slot.client.conn().should_close {
                    self.disconnect_caller(slot, shared);
                } else {
                    self.flush_caller(slot);
                }
            }
            OwnedNetEvent::Closed { conn, .. } if slot.state == DialState::Connected(conn) => {
                self.log(|| format!("  caller {client_id} is disconnected"));
                slot.reset(shared);
            }
            _ => {}
        }
        self.callers = Some(callers);
    }
}

impl ClientSlot {
    fn reset(&mut self, shared: &mut SharedState) {
        self.state = DialState::Disconnected;
        (self.is_sending, self.outbox) = (false, Vec::new());
        self.client.on_disconnect(shared);
    }
}
