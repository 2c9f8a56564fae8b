//! The node-wide part of a door: its configuration, the state that its edges share, and its admin
//! pages and metrics.

use std::any::Any;
use std::fmt::Debug;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use quorate_base::keys::ConfigError;
use quorate_base::ports::Listener;
use quorate_base::{ClusterId, Nanos, NodeId, Origin, Permission};
use quorate_observe::{Buckets, MetricsWriter, SharedHistogram};

use super::Door;
use super::budget::Budget;
use super::cluster_view::ClusterView;
use super::probe::Probe;
use crate::machine::Machine;

/// The node-wide state of one protocol. It creates a `Door` for each edge.
#[allow(unused_variables, reason = "the default methods ignore their arguments")]
pub trait Server: Sized + Send + Sync + 'static {
    /// The configuration keys, declared with `keys!`. Each key is also a command-line flag.
    type Args;
    /// The validated configuration, with defaults filled in.
    type Config: Clone + Debug;
    type Door: Door;

    /// The path prefix of this door's admin pages, such as `/commands`. The rest of a path is the
    /// page's name.
    const PAGE_PREFIX: Option<&'static str> = None;

    /// Validates the arguments and returns the listen addresses and the configuration. Has no side
    /// effects.
    fn validate(
        args: &Self::Args,
        node: &NodeSettings<'_>,
    ) -> Result<(ListenAddresses, Self::Config), ConfigError>;

    /// Creates the server when the node starts.
    fn open(config: &Self::Config, host: &Host) -> Result<Self, ConfigError>;

    /// Creates the door for one edge. `origin` identifies that edge's writes.
    fn new_door(&self, origin: Origin) -> Self::Door;

    /// Collects data for pages and metrics. Called after each turn of the apply stage.
    fn observe(&self, state: &NodeState<'_>) {}

    /// Called once after all edges have been created. Lets a door publish the node's metrics under
    /// its own names.
    fn set_node_metrics(&self, metrics: &Arc<NodeMetrics>) {}

    /// Appends this door's metrics to `/metrics` on the admin port.
    fn write_metrics(&self, now: Nanos, writer: &mut MetricsWriter) {}

    /// Returns the name under which the audit log records a page, and the permission that the page
    /// requires.
    fn page_permission(&self, name: &str) -> (&'static str, Permission) {
        ("", Permission::ReadAll)
    }

    /// Asks the event loops for the data of a page. The caller must then wake the loops. Returns a
    /// request id, or `None` if the page needs no data from them.
    fn request_page_data(&self, name: &str) -> Option<u64> {
        None
    }

    /// Whether the event loops have supplied the data for this request.
    fn is_page_ready(&self, request_id: u64) -> bool {
        true
    }

    /// Builds the page from the available data.
    fn render_page(&self, name: &str, now: Nanos) -> Page {
        Page::default()
    }

    /// Workers with their own threads, for jobs that are too slow to run on an edge.
    fn workers(&self) -> Vec<Worker> {
        Vec::new()
    }
}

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
    /// Starts a health probe.
    pub probe: fn(Probe),
    /// Reads a file that the configuration refers to.
    pub read_file: fn(&Path) -> Result<Vec<u8>, String>,
    /// Limits the memory of the requests that this node forwards to other systems.
    pub forward_budget: Budget,
    /// The number of forwarded requests that `probe` can run at once, if it is limited.
    pub forward_threads: Option<usize>,
    /// The same for health checks.
    pub check_threads: Option<usize>,
}

/// The node's current state, passed to `Server::observe`.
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

pub struct Worker {
    /// The name of the worker's thread.
    pub name: &'static str,
    /// Whether the thread pauses after each job while the log is being written.
    pub is_paced: bool,
    /// Waits for a job, runs it, and returns the index of the edge to wake.
    pub work: Box<dyn FnMut() -> u8 + Send>,
}
