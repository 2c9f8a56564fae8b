//! The node-wide part of a door: its configuration, the state that its lanes share, and its admin pages and metrics.

use std::any::Any;
use std::fmt::Debug;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use quorate_base::keys::BadConfig;
use quorate_base::ports::Listener;
use quorate_base::{ClusterId, Nanos, NodeId, Origin, Right};
use quorate_observe::{Buckets, Published, Text};
use quorate_realms::Machine;

use super::exchange::Exchange;
use super::probe::Probe;
use super::{Door, Standing};

/// One protocol of a node. It makes a `Door` for each edge lane.
pub trait Server: Sized + Send + Sync + 'static {
    /// Keys of the configuration, declared with `keys!`: each is a flag too.
    type Args;
    /// The validated configuration, with defaults filled in.
    type Config: Clone + Debug;
    type Door: Door;

    /// The path prefix of this door's admin pages, such as `/commands`. The rest of a path is the page's name.
    const PAGES: Option<&'static str> = None;

    /// Validates the arguments and returns the listen addresses and the configuration. Has no side effects.
    fn check(args: &Self::Args, node: &NodeKeys<'_>) -> Result<(Places, Self::Config), BadConfig>;

    /// Creates the server when the node starts.
    fn open(config: &Self::Config, host: &Host) -> Result<Self, BadConfig>;

    /// Creates the door of one lane. `origin` identifies that lane's writes.
    fn lane(&self, origin: Origin) -> Self::Door;

    /// Called after each turn of the apply stage's loop, to collect data for pages and metrics.
    fn see(&self, seen: &Seen<'_>) {
        let _ = seen;
    }

    /// Called once after all lanes exist. Lets a door publish the node's metrics under its own names.
    fn count(&self, house: &Arc<Counted>) {
        let _ = house;
    }

    /// Adds to the admin door's `/metrics`.
    fn numbers(&self, now: Nanos, text: &mut Text) {
        let _ = (now, text);
    }

    /// A page's name in the audit log, and the permission that it requires.
    fn page(&self, name: &str) -> (&'static str, Right) {
        let _ = name;
        ("", Right::ReadAll)
    }

    /// Requests a page's data from the event loops, which the caller then wakes. Returns the request's number, or `None` if no
    /// data is needed.
    fn ask(&self, name: &str) -> Option<u64> {
        let _ = name;
        None
    }

    /// Whether the loops have supplied the data for this request.
    fn has_answered(&self, asked: u64) -> bool {
        let _ = asked;
        true
    }

    /// Builds the page from the available data.
    fn show(&self, name: &str, now: Nanos) -> Page {
        let _ = (name, now);
        Page::default()
    }

    /// An optional worker with its own thread, for jobs that are too slow for a lane.
    fn worker(&self) -> Option<Worker> {
        None
    }
}

/// The addresses of a door's listeners.
pub type Places = Vec<(Listener, SocketAddr)>;

/// The parts of the node's configuration that doors may need.
pub struct NodeKeys<'a> {
    pub id: NodeId,
    pub data: &'a Path,
    /// The node's peer address.
    pub peer: Option<SocketAddr>,
    /// The node has TLS certificates.
    pub in_tls: bool,
    /// The arguments of all doors.
    pub doors: &'a [&'a dyn Any],
}

impl NodeKeys<'_> {
    /// The arguments of another door, found by their type.
    pub fn args_of<T: Any>(&self) -> &T {
        self.doors.iter().find_map(|args| args.downcast_ref()).expect("the door is in the list")
    }
}

/// The services that a starting node provides to its doors.
pub struct Host {
    pub lanes: usize,
    /// The current time on the stages' monotonic clock.
    pub now: Nanos,
    pub wall_ms: fn() -> u64,
    pub random: fn() -> u64,
    /// Ends the process as the signal TERM does.
    pub stop: fn(),
    /// Makes it read its files again, as the signal HUP does.
    pub reload: fn(),
    /// Starts a health probe.
    pub probe: fn(Probe),
    /// Reads a file that the configuration names.
    pub read: fn(&Path) -> Result<Vec<u8>, String>,
    /// The way to the node's mover, if it is configured for a move.
    pub exchange: Option<Arc<Exchange>>,
    /// The memory for requests that other systems answer.
    pub forwarded: crate::Budget,
}

/// One view of the node, for all doors.
pub struct Seen<'a> {
    pub now: Nanos,
    pub standing: &'a Standing,
    pub machine: &'a Machine,
}

/// The node's own metrics, for doors that republish them.
pub struct Counted {
    /// Writes the process's metrics for memory, CPU time and files.
    pub process: fn(&mut Text),
    /// Latency histograms of batches: until durable on this node's disk, and until applied.
    pub disk: Published,
    pub apply: Published,
    /// Round-trip times from the leader to each member, by node.
    pub trips: Arc<[Buckets]>,
    /// The traffic with each member, by node.
    pub traffic: Arc<[Traffic]>,
    /// How long this node's checkpoints have taken.
    pub checkpoints: Arc<Buckets>,
    pub cluster: ClusterId,
    pub totals: Box<dyn Fn() -> Totals + Send + Sync>,
}

impl Debug for Counted {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Counted").finish_non_exhaustive()
    }
}

/// Counters summed over all lanes and peer links.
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
        /// 1 while the link to it is up.
        is_up: Gauge,
        /// The monotonic time in nanoseconds at which the link came up.
        up_since: Gauge,
        /// Bytes from it.
        bytes_in: Total,
        /// Bytes to it.
        bytes_out: Total,
        /// Times that the link to it was lost.
        links_lost: Total,
    }
);

/// A response of the admin door.
#[derive(Default)]
pub struct Page {
    /// MIME type.
    pub kind: &'static str,
    pub body: String,
}

pub struct Worker {
    /// The name of the worker's thread.
    pub name: &'static str,
    /// Waits for a job, runs it, and returns the lane to wake.
    pub work: Box<dyn FnMut() -> u8 + Send>,
}
