//! The oracle for ZooKeeper sessions in a cluster (invariants 22 to 25). It tracks which sessions
//! are alive, when servers received their heartbeats, and which nodes are partitioned.

use std::collections::BTreeMap;

use anyhow::{Result, anyhow, bail};
use quorate_base::{Epoch, Index, Nanos, NodeId};
use quorate_zookeeper::realm::Tree;

use crate::cluster::Cluster;
use crate::faults::{Fault, SwarmConfig};
use crate::host::Host;
use crate::net::VirtualNet;
use crate::oracles::Oracles;

/// How late a session may expire in the absence of faults. This covers a round of heartbeats and a
/// commit.
const EXPIRY_TOLERANCE: Nanos = Nanos(1_000_000_000);
/// The time within which a proposal is applied if there are no faults.
const COMMIT_DELAY_MAX: Nanos = Nanos(300_000_000);
/// After a pause, a node may respond to queued requests for this long before it notices a
/// partition.
const RESUME_GRACE: Nanos = Nanos(200_000_000);

/// A heartbeat of a session: `node` received bytes from the session while its link to `leader` was
/// healthy.
#[derive(Clone, Copy)]
struct Heartbeat {
    time: Nanos,
    node: NodeId,
    leader: NodeId,
    epoch: Epoch,
    /// The values of `VirtualNet::disturbances` for `node` and `leader` at `time`.
    disturbances: (u64, u64),
}

#[derive(Default)]
struct SessionRecord {
    /// Whether the session has been seen in a node's state, so that its absence from a later state
    /// means that it has ended.
    is_confirmed: bool,
    /// Whether the client has sent a request to close the session.
    is_closing: bool,
    /// When the client sent its last successful handshake.
    handshake_at: Nanos,
    /// When any server last received bytes from the session.
    last_contact: Nanos,
    heartbeats: Vec<Heartbeat>,
    /// The cluster time of the session's last handshake in the log. It can be much later than
    /// `handshake_at`, because a partitioned server may have delayed the handshake (seed 70).
    logged_handshake: Option<Nanos>,
}

#[derive(Default)]
pub struct SessionOracle {
    timeout: Nanos,
    /// The shortest true time that can pass while a drifting clock measures `timeout`.
    min_timeout: Nanos,
    /// When a leader's log was last full.
    log_full_at: Nanos,
    /// The longest time that a heartbeat takes to reach the leader.
    max_heartbeat_delay: Nanos,
    election_timeout: Nanos,
    /// The zxid and log index of the newest state on any node.
    zxid: u64,
    index: Index,
    /// The leader of each epoch, and when the oracle first saw that leader.
    leaderships: BTreeMap<Epoch, (NodeId, Nanos)>,
    sessions: BTreeMap<u64, SessionRecord>,
    /// For each ended session, a zxid at or after its end.
    pub end_zxids: BTreeMap<u64, i64>,
    /// The nodes that cannot reach a majority, each with the time at which it lost contact.
    isolated_since: BTreeMap<NodeId, Nanos>,
    link_change_count: u64,
    pub expired_count: u64,
}

impl SessionOracle {
    pub fn new(timeout: Nanos, swarm: &SwarmConfig) -> SessionOracle {
        let has_fault = |kind| swarm.enabled_faults.contains(&kind);
        let has_drift = has_fault(Fault::ClockDrift);
        let has_loss = swarm.net_options.loss_chance > 0.0;
        let min_timeout = if has_drift { timeout.0 / 10 * 9 } else { timeout.0 };
        SessionOracle {
            timeout,
            min_timeout: Nanos(min_timeout - 3_000_000),
            max_heartbeat_delay: Nanos::from_millis(if has_loss { 1_300 } else { 100 }),
            election_timeout: Nanos::from_millis(swarm.election_timeout_ms),
            ..SessionOracle::default()
        }
    }

    /// Records a successful handshake that was sent at `handshake_at`.
    pub fn on_open(&mut self, id: u64, handshake_at: Nanos) {
        if self.end_zxids.contains_key(&id) {
            return;
        }
        let record = self.sessions.entry(id).or_default();
        record.handshake_at = record.handshake_at.max(handshake_at);
        record.last_contact = record.last_contact.max(handshake_at);
    }

    pub fn on_close_request(&mut self, id: u64) {
        if let Some(record) = self.sessions.get_mut(&id) {
            record.is_closing = true;
        }
    }

    /// Records that `node` has received bytes from this session. `is_current_conn` is true if the
    /// bytes arrived on the session's current connection.
    pub fn on_contact(
        &mut self,
        id: u64,
        is_current_conn: bool,
        node: NodeId,
        now: Nanos,
        cluster: &Cluster,
        net: &VirtualNet,
    ) {
        let Some(record) = self.sessions.get_mut(&id) else { return };
        record.last_contact = now;

        let process = cluster[node].process.as_ref();
        let Some(process) = process.filter(|process| is_current_conn && process.is_serving) else {
            return;
        };
        let replica = process.replica();
        let (Some(leader), epoch) = (replica.leader(), replica.promised()) else { return };

        let is_connected = leader == node || process.core.peers.is_link_up(leader);
        let is_slow = |id: NodeId| {
            cluster[id].scheduler.slowdown_factor() > 1 || cluster[id].scheduler.is_paused(now)
        };
        if is_connected && !is_slow(node) && !is_slow(leader) && !net.is_blocked(node, leader) {
            let disturbances = (net.disturbances(node), net.disturbances(leader));
            record.heartbeats.retain(|heartbeat| now.since(heartbeat.time) < self.timeout);
            record.heartbeats.push(Heartbeat { time: now, node, leader, epoch, disturbances });
        }
    }

    /// Whether a node with the newest state has this session.
    pub fn is_alive(&self, id: u64, cluster: &Cluster) -> bool {
        let trees =
            cluster.processes().map(|(_, process)| process.core.apply.machine().realm::<Tree>());
        id != 0 && trees.filter(|tree| tree.zxid() >= self.zxid).any(|tree| tree.has_session(id))
    }

    /// Checks a node after its turn. `stable_since` is the time of the last disturbance, or `None`
    /// during the fault phase.
    pub fn check_node(
        &mut self,
        host: &Host,
        now: Nanos,
        stable_since: Option<Nanos>,
        oracles: &Oracles,
        net: &VirtualNet,
    ) -> Result<()> {
        let Some(process) = &host.process else { return Ok(()) };
        let replica = process.replica();
        let apply = &process.core.apply;
        if replica.is_leader() {
            self.leaderships.entry(replica.promised()).or_insert((host.id, now));
            if process.core.order.is_log_full() {
                self.log_full_at = now;
            }
        }

        let tree = apply.machine().realm::<Tree>();
        if tree.zxid() > self.zxid {
            tree.check_invariants().map_err(|error| anyhow!("23: node {}: {error}", host.id))?;
            let first_index = self.index.next();
            let last_index = apply.applied().next();
            self.zxid = tree.zxid();
            self.index = apply.applied();

            let ended_sessions: Vec<u64> =
                self.sessions.keys().copied().filter(|&id| !tree.has_session(id)).collect();
            for id in ended_sessions {
                let record = self.sessions.remove(&id).expect("just listed");
                self.end_zxids.insert(id, tree.zxid() as i64);
                self.expired_count += u64::from(!record.is_closing);
                if record.is_confirmed && !record.is_closing {
                    let epochs = (first_index.0..=last_index.0)
                        .filter_map(|index| oracles.epoch(Index(index)))
                        .collect();
                    self.check_not_early(id, &record, epochs, now, net)?;
                }
            }
            self.sessions.values_mut().for_each(|record| record.is_confirmed = true);
        }

        match stable_since {
            Some(stable_since) if replica.leader_epoch().is_some() => {
                for (&id, record) in &mut self.sessions {
                    let logged_handshake = tree.last_handshake(id);
                    if std::mem::replace(&mut record.logged_handshake, logged_handshake)
                        != logged_handshake
                    {
                        record.last_contact = now;
                    }
                }
                self.check_not_overdue(replica.promised(), stable_since, now)
            }
            _ => Ok(()),
        }
    }

    /// Invariant 24: a session does not expire within one timeout of the start of the leader's
    /// epoch, of its last handshake, or of its last heartbeat.
    fn check_not_early(
        &self,
        id: u64,
        record: &SessionRecord,
        epochs: Vec<Epoch>,
        now: Nanos,
        net: &VirtualNet,
    ) -> Result<()> {
        let leaderships: Option<Vec<(NodeId, Nanos)>> =
            epochs.iter().map(|epoch| self.leaderships.get(epoch).copied()).collect();
        let early_error = |event: &str, since: Nanos| {
            let elapsed = now.since(since).as_millis();
            let timeout_ms = self.timeout.as_millis();
            Err(anyhow!(
                "24: session {id:x} with a timeout of {timeout_ms} ms expired {elapsed} ms after \
                 {event}"
            ))
        };

        if let Some((leader, since)) =
            leaderships.into_iter().flatten().min_by_key(|leadership| leadership.1)
            && now.since(since) < self.min_timeout
        {
            return early_error(&format!("node {leader} became the leader"), since);
        }
        if now.since(record.handshake_at) < self.min_timeout {
            return early_error("its handshake was sent", record.handshake_at);
        }

        let was_delivered = |heartbeat: &&Heartbeat| {
            let elapsed = now.since(heartbeat.time);
            epochs.iter().all(|epoch| *epoch == heartbeat.epoch)
                && (net.disturbances(heartbeat.node), net.disturbances(heartbeat.leader))
                    == heartbeat.disturbances
                && elapsed < self.min_timeout
                && elapsed > self.max_heartbeat_delay.plus(COMMIT_DELAY_MAX)
        };
        match record.heartbeats.iter().rev().find(was_delivered) {
            Some(&Heartbeat { node, leader, time, .. }) => early_error(
                &format!("its heartbeat at node {node}, which was connected to leader {leader}"),
                time,
            ),
            None => Ok(()),
        }
    }

    /// Invariant 24: without faults, a silent session expires at most `EXPIRY_TOLERANCE` after its
    /// timeout.
    fn check_not_overdue(&self, epoch: Epoch, stable_since: Nanos, now: Nanos) -> Result<()> {
        let Some(&(leader, since)) = self.leaderships.get(&epoch) else { return Ok(()) };
        let earliest_start = since.max(stable_since).max(self.log_full_at);
        let is_overdue = |record: &SessionRecord| {
            now > record.last_contact.max(earliest_start).plus(self.timeout).plus(EXPIRY_TOLERANCE)
        };
        match self.sessions.iter().find(|(_, record)| record.is_confirmed && is_overdue(record)) {
            None => Ok(()),
            Some((id, record)) => Err(anyhow!(
                "24: session {id:x} with a timeout of {} ms still exists {} ms after its last \
                 heartbeat, {} ms into the epoch of node {leader}",
                self.timeout.as_millis(),
                now.since(record.last_contact).as_millis(),
                now.since(since).as_millis()
            )),
        }
    }

    /// Updates the set of nodes that cannot reach a majority, even through other nodes.
    pub fn track_partitions(&mut self, net: &VirtualNet, voter_count: u8, now: Nanos) {
        if self.link_change_count == net.link_change_count {
            return;
        }
        self.link_change_count = net.link_change_count;

        for node in (1..=voter_count).map(NodeId) {
            let mut reachable_nodes = vec![node];
            let mut next_position = 0;
            while let Some(&current) = reachable_nodes.get(next_position) {
                next_position += 1;
                let is_linked =
                    |other: &NodeId| !(net.is_cut(current, *other) && net.is_cut(*other, current));
                let neighbours: Vec<NodeId> = (1..=voter_count)
                    .map(NodeId)
                    .filter(|other| !reachable_nodes.contains(other) && is_linked(other))
                    .collect();
                reachable_nodes.extend(neighbours);
            }

            if reachable_nodes.len() * 2 > usize::from(voter_count) {
                self.isolated_since.remove(&node);
            } else {
                self.isolated_since.entry(node).or_insert(now);
            }
        }
    }

    /// Invariant 25: a node that has had time to notice that it cannot reach a majority sends
    /// nothing to clients.
    pub fn check_silent_if_isolated(&self, host: &Host, now: Nanos) -> Result<()> {
        let Some(&since) = self.isolated_since.get(&host.id) else { return Ok(()) };
        let detection_delay = Nanos(self.election_timeout.0 * 3).plus(RESUME_GRACE);
        let running_time = now.since(since.max(host.scheduler.paused_until()));
        if host.scheduler.slowdown_factor() == 1
            && now.since(since) > detection_delay
            && running_time > RESUME_GRACE
        {
            let node = host.id;
            let elapsed_ms = now.since(since).as_millis();
            bail!(
                "25: node {node} has been partitioned for {elapsed_ms} ms, but still responds to \
                 clients"
            );
        }
        Ok(())
    }
}
