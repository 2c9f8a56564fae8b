//! The statistics for the four-letter words, admin pages and metrics, per edge and for the whole
//! node.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, Mutex};

use quorate_api::door::{ConnectionCounts, NodeState};
use quorate_base::ConnId;

use super::conn_stats::{ConnStats, Counter, Latencies};
use super::listings::{Dump, Listings};
use super::local_sessions::LocalSessions;
use super::scans::ScanLock;
use crate::realm::Tree;

/// The node's current role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Mode {
    /// The node has no peers.
    Standalone = 0,
    Leader = 1,
    Follower = 2,
    Observer = 3,
}

impl Mode {
    pub fn name(self) -> &'static str {
        match self {
            Mode::Standalone => "standalone",
            Mode::Leader => "leader",
            Mode::Follower => "follower",
            Mode::Observer => "observer",
        }
    }
}

/// One edge's counters, aligned to avoid false sharing.
#[derive(Debug, Default)]
#[repr(align(128))]
pub struct EdgeStats {
    pub packets_received: Counter,
    pub packets_sent: Counter,
    pub connections: Counter,
    pub rejected_connections: Counter,
    pub outstanding_requests: Counter,
    pub watches: Counter,
    pub auth_failures: Counter,
    pub latencies: Latencies,
    /// The number of data watches, of connections that have a watch, and of paths that have a data
    /// watch.
    pub data_watches: Counter,
    pub watching_conns: Counter,
    pub watched_paths: Counter,
    /// The edge's connections. The lock is taken only to add, remove or list connections.
    conns: Mutex<BTreeMap<ConnId, Arc<ConnStats>>>,
}

impl EdgeStats {
    pub fn add_conn(&self, conn: ConnId, stats: Arc<ConnStats>) {
        self.conns.lock().expect("the lock is not poisoned").insert(conn, stats);
    }

    pub fn remove_conn(&self, conn: ConnId) {
        self.conns.lock().expect("the lock is not poisoned").remove(&conn);
    }
}

/// The last zxid and the size of the tree, as of the end of the apply stage's latest turn.
#[derive(Debug, Default)]
pub struct TreeStats {
    pub zxid: Counter,
    /// The number of znodes. ZooKeeper reports one more, because it counts the root twice.
    pub nodes: Counter,
    pub ephemerals: Counter,
    pub bytes: Counter,
    pub sessions: Counter,
}

/// The node's view of the ensemble.
#[derive(Debug, Default)]
pub struct EnsembleStats {
    /// The number of voters. 0 or 1 on a standalone node.
    pub voters: Counter,
    /// The leader's id, or 0 if there is no leader.
    pub leader: Counter,
    /// The number of members that are in contact with this node if it is the leader, and
    /// otherwise 0.
    pub followers: Counter,
    /// The monotonic time at which this node became the leader. It is meaningful only while the
    /// node leads.
    pub leading_since_ms: Counter,
}

#[derive(Debug)]
pub struct ServerStats {
    edges: Vec<EdgeStats>,
    mode: AtomicU8,
    pub addresses: ConnectionCounts,
    pub tree: TreeStats,
    pub listings: Listings,
    pub ensemble: EnsembleStats,
    pub local_sessions: LocalSessions,
    pub(super) scan_lock: ScanLock,
    /// The monotonic time at which the node started.
    pub started_ms: Counter,
    /// The offset that converts a monotonic time to wall-clock time when it is added.
    pub wall_offset_ms: Counter,
}

impl ServerStats {
    pub fn new(edge_count: u8) -> ServerStats {
        ServerStats {
            edges: (0..edge_count.max(1)).map(|_| EdgeStats::default()).collect(),
            mode: AtomicU8::new(Mode::Standalone as u8),
            addresses: ConnectionCounts::default(),
            tree: TreeStats::default(),
            listings: Listings::new(usize::from(edge_count.max(1))),
            ensemble: EnsembleStats::default(),
            scan_lock: ScanLock::default(),
            local_sessions: LocalSessions::default(),
            started_ms: Counter::default(),
            wall_offset_ms: Counter::default(),
        }
    }

    /// The connections of all edges.
    pub fn conns(&self) -> Vec<Arc<ConnStats>> {
        let edge_conns = |edge: &EdgeStats| -> Vec<Arc<ConnStats>> {
            edge.conns.lock().expect("the lock is not poisoned").values().cloned().collect()
        };
        self.edges.iter().flat_map(edge_conns).collect()
    }

    /// The mean and maximum request latency in milliseconds.
    pub fn latency_ms(&self) -> (f64, u64) {
        let response_count = self.sum(|edge| &edge.latencies.count).max(1) as f64;
        let mean = self.sum(|edge| &edge.latencies.total_us) as f64 / response_count / 1000.0;
        let max_us = self.edges.iter().map(|edge| edge.latencies.max_us.get()).max().unwrap_or(0);
        (mean, (max_us + 500) / 1000)
    }

    /// Updates the statistics. The apply stage calls this function after each turn.
    pub fn observe(&self, state: &NodeState<'_>) {
        let cluster_view = state.cluster_view;
        // A single node reports itself as standalone.
        if cluster_view.members.len() > 1 {
            let is_leader = cluster_view.leader == Some(cluster_view.node_id);
            let is_voter = cluster_view
                .members
                .iter()
                .any(|member| member.node == cluster_view.node_id && member.is_voter);
            let mode = match (is_leader, is_voter) {
                (true, _) => Mode::Leader,
                (false, true) => Mode::Follower,
                (false, false) => Mode::Observer,
            };
            if mode != self.mode() {
                self.ensemble.leading_since_ms.set(state.now.as_millis());
            }
            let voter_count = cluster_view.members.iter().filter(|member| member.is_voter).count();
            self.ensemble.leader.set(cluster_view.leader.map_or(0, |node| u64::from(node.0)));
            self.ensemble.voters.set(voter_count as u64);
            self.ensemble.followers.set(if is_leader {
                cluster_view.live.followers.read()
            } else {
                0
            });
            self.mode.store(mode as u8, Ordering::Relaxed);
        }

        let tree = state.machine.realm::<Tree>();
        let [nodes, ephemerals, bytes, sessions] = tree.stats();
        self.tree.zxid.set(tree.zxid());
        self.tree.nodes.set(nodes);
        self.tree.ephemerals.set(ephemerals);
        self.tree.bytes.set(bytes);
        self.tree.sessions.set(sessions);

        self.listings.dump.fill(self.listings.last_dump_request(), || {
            let to_text = |path: &[u8]| String::from_utf8_lossy(path).into_owned();
            let ephemerals =
                tree.ephemerals().map(|(session, paths)| (session, paths.map(to_text).collect()));
            Dump { expiries: tree.session_deadlines().collect(), ephemerals: ephemerals.collect() }
        });
    }

    /// The counters of an edge. An out-of-range index maps to the last edge.
    pub fn edge(&self, edge_index: u8) -> &EdgeStats {
        &self.edges[usize::from(edge_index).min(self.edges.len() - 1)]
    }

    pub fn mode(&self) -> Mode {
        match self.mode.load(Ordering::Relaxed) {
            1 => Mode::Leader,
            2 => Mode::Follower,
            3 => Mode::Observer,
            _ => Mode::Standalone,
        }
    }

    pub fn sum(&self, counter: impl Fn(&EdgeStats) -> &Counter) -> u64 {
        self.edges.iter().fold(0, |total, edge| total.wrapping_add(counter(edge).get()))
    }

    /// Resets the per-connection statistics, for the four-letter word `crst`.
    pub fn reset_conns(&self) {
        self.conns().iter().for_each(|conn| conn.reset());
    }

    /// Resets the server statistics, for the four-letter word `srst`.
    pub fn reset(&self) {
        for edge in &self.edges {
            edge.packets_received.set(0);
            edge.packets_sent.set(0);
            edge.latencies.reset();
        }
    }
}
