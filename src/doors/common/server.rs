//! What the house asks of a door as the whole node has it: its keys in the configuration, what its lanes share, and what
//! it shows to operators.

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

use super::probe::Probe;
use super::{Door, Standing};

/// One protocol of a node. It makes a `Door` for each edge lane.
pub trait Server: Sized + Send + Sync + 'static {
    /// Keys of the configuration, declared with `keys!`: each is a flag too.
    type Args;
    /// The same, checked and complete.
    type Config: Clone + Debug;
    type Door: Door;

    /// Where its pages begin that the admin door shows, such as `/commands`. What stands behind it names one.
    const PAGES: Option<&'static str> = None;

    /// Where it listens, and how it behaves. Touches nothing.
    fn check(args: &Self::Args, node: &NodeKeys<'_>) -> Result<(Places, Self::Config), BadConfig>;

    /// The node starts.
    fn open(config: &Self::Config, host: &Host) -> Result<Self, BadConfig>;

    /// The lane's door; `origin` stamps what it writes.
    fn lane(&self, origin: Origin) -> Self::Door;

    /// Called after each turn of the loop that has the state, for what is shown of it later.
    fn see(&self, seen: &Seen<'_>) {
        let _ = seen;
    }

    /// Called once, when all lanes are there: for a door that shows the house's numbers by names of its own.
    fn count(&self, house: &Arc<Counted>) {
        let _ = house;
    }

    /// Adds to the admin door's `/metrics`.
    fn numbers(&self, now: Nanos, text: &mut Text) {
        let _ = (now, text);
    }

    /// How clients have to say who they are before they see data, if they have to.
    fn guard(&self) -> Option<&'static str> {
        None
    }

    /// A page's name in the audit, and the right that it takes.
    fn page(&self, name: &str) -> (&'static str, Right) {
        let _ = name;
        ("", Right::ReadAll)
    }

    /// Has the loops make what a page shows; they are woken. `None`: all is there.
    fn ask(&self, name: &str) -> Option<u64> {
        let _ = name;
        None
    }

    /// They have made it.
    fn has_answered(&self, asked: u64) -> bool {
        let _ = asked;
        true
    }

    /// The page, with what is there.
    fn show(&self, name: &str, now: Nanos) -> Page {
        let _ = (name, now);
        Page::default()
    }

    /// For what takes too long for a lane: gets a thread of its own.
    fn worker(&self) -> Option<Worker> {
        None
    }
}

/// Where a door's listeners are.
pub type Places = Vec<(Listener, SocketAddr)>;

/// What doors may want to know of the node's own keys.
pub struct NodeKeys<'a> {
    pub id: NodeId,
    pub data: &'a Path,
    /// Where its peers find it.
    pub peer: Option<SocketAddr>,
    /// It has certificates.
    pub in_tls: bool,
    /// What is said to all doors.
    pub doors: &'a [&'a dyn Any],
}

impl NodeKeys<'_> {
    /// The arguments of another door, found by their type.
    pub fn args_of<T: Any>(&self) -> &T {
        self.doors.iter().find_map(|args| args.downcast_ref()).expect("the door is in the list")
    }
}

/// What a node that starts gives to its doors.
pub struct Host {
    pub lanes: usize,
    /// By the stages' clock.
    pub now: Nanos,
    pub wall_ms: fn() -> u64,
    pub random: fn() -> u64,
    /// Ends the process as the signal TERM does.
    pub stop: fn(),
    /// Starts one.
    pub probe: fn(Probe),
    /// A file that the configuration names, or why it cannot be read.
    pub read: fn(&Path) -> Result<Vec<u8>, String>,
}

/// One view of the node, for all doors.
pub struct Seen<'a> {
    pub now: Nanos,
    pub standing: &'a Standing,
    pub machine: &'a Machine,
}

/// What the house counts.
pub struct Counted {
    /// Writes memory, time and files of the process.
    pub process: fn(&mut Text),
    /// What batches wait for this node's disk, and until they are applied.
    pub disk: Published,
    pub apply: Published,
    /// From the leader to each member and back, by node.
    pub trips: Arc<[Buckets]>,
    pub cluster: ClusterId,
    pub totals: Box<dyn Fn() -> Totals + Send + Sync>,
}

/// Over all lanes, and over all links to peers.
#[derive(Default)]
pub struct Totals {
    pub writes_pending: u64,
    pub writes_unknown: u64,
    pub reads_failed: u64,
    pub peer_bytes_in: u64,
    pub peer_bytes_out: u64,
    pub peer_links_lost: u64,
}

/// What the admin door answers.
#[derive(Default)]
pub struct Page {
    /// MIME type.
    pub kind: &'static str,
    pub body: String,
}

pub struct Worker {
    /// Of its thread.
    pub name: &'static str,
    /// Waits for something to do and does it; returns the lane that is to be woken.
    pub work: Box<dyn FnMut() -> u8 + Send>,
}
