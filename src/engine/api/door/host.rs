//! What a node passes to its protocols, and what they return for its admin pages and threads.

use std::any::Any;
use std::fmt::Debug;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use quorate_base::ports::Listener;
use quorate_base::{ClusterId, Nanos, NodeId};
use quorate_observe::{Buckets, MetricsWriter, SharedHistogram};

use super::budget::Budget;
use super::cluster_view::ClusterView;
use super::services::Services;
use crate::machine::Machine;

/// The addresses of a door's listeners.
pub type ListenAddresses = Vec<(Listener, SocketAddr)>;

/// The parts of the node's configuration that doors may need.
pub struct NodeSettings<'a> {
    pub id: NodeId,
    pub data_dir: &'a Path,
    /// The address on which the node listens for other members.
    pub peer: Option<SocketAddr>,
    /// Whether the node has TLS certificates.
    pub has_tls: bool,
    /// The memory that the process may use, in bytes.
    pub memory_budget: u64,
    /// The arguments of all doors.
    pub doors: &'a [&'a dyn Any],
}

impl NodeSettings<'_> {
    /// The arguments of another door, found by their type.
    pub fn args_of<T: Any>(&self) -> &T {
        self.doors.iter().find_map(|args| args.downcast_ref()).expect("the door is in the list")
    }
}

/// The services that a starting node provides to its doors.
pub struct Host {
    pub edge_count: usize,
    /// Makes every edge run a turn soon.
    pub wake_edges: Arc<dyn Fn() + Send + Sync>,
    /// The current time on the stages' monotonic clock.
    pub now: Nanos,
    pub wall_ms: fn() -> u64,
    pub random: fn() -> u64,
    /// Shuts the process down, like SIGTERM.
    pub stop: fn(),
    /// Makes the process reload its files, like SIGHUP.
    pub reload: fn(),
    /// Reads a file that the configuration refers to.
    pub read_file: fn(&Path) -> Result<Vec<u8>, String>,
    /// Limits the memory of the requests that this node forwards to other systems.
    pub forward_budget: Budget,
    /// The services that plug-ins provide to their own protocols.
    pub services: Services,
}

/// The node's current state, passed to `Protocol::observe`.
pub struct NodeState<'a> {
    pub now: Nanos,
    pub cluster_view: &'a ClusterView,
    pub machine: &'a Machine,
}

/// The node's own metrics, for doors that republish them.
pub struct NodeMetrics {
    /// Writes the process's metrics for memory, CPU time and files.
    pub process: fn(&mut MetricsWriter),
    /// The time until a batch is durable on this node's disk.
    pub disk_latency: SharedHistogram,
    /// The time until a batch is applied.
    pub apply_latency: SharedHistogram,
    /// The round-trip times from the leader to each member, indexed by node id.
    pub round_trips: Arc<[Buckets]>,
    /// The traffic with each member, indexed by node id.
    pub traffic: Arc<[Traffic]>,
    /// The durations of this node's checkpoints.
    pub checkpoints: Arc<Buckets>,
    pub cluster: ClusterId,
    pub totals: Box<dyn Fn() -> Totals + Send + Sync>,
}

impl Debug for NodeMetrics {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NodeMetrics").finish_non_exhaustive()
    }
}

/// Counters summed over all edges and peer links.
#[derive(Default)]
pub struct Totals {
    pub writes_pending: u64,
    pub writes_unknown: u64,
    pub reads_failed: u64,
    pub disk_bytes: u64,
    pub is_receiving_state: bool,
}

quorate_observe::counters!(
    /// The traffic with one other member.
    Traffic {
        /// 1 while the link to the member is up.
        is_up: Gauge,
        /// The monotonic time in nanoseconds at which the link came up.
        up_since: Gauge,
        /// Bytes received from the member.
        bytes_in: Total,
        /// Bytes sent to the member.
        bytes_out: Total,
        /// The number of times that the link to the member was lost.
        links_lost: Total,
    }
);

/// A page served on the admin port.
#[derive(Default)]
pub struct Page {
    /// The MIME type of the body.
    pub content_type: &'static str,
    pub body: String,
}

/// A thread for a protocol's own background work. Work for a request belongs in a `Job`.
pub struct Worker {
    /// The name of the worker's thread.
    pub name: &'static str,
    /// Waits for a job, runs it, and returns the index of the edge to wake.
    pub work: Box<dyn FnMut() -> u8 + Send>,
}
