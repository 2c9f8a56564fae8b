//! The `Cluster` trait: a client's interface to a test cluster. `simulated` and `processes`
//! implement it.

pub mod processes;
pub mod simulated;

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use quorate_pipeline::peer::DirKey;

/// The initial cluster size. The permission search removes the last node, which leaves three
/// members.
pub const INITIAL_NODES: u8 = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Port {
    Native,
    Zk,
    ZkTls,
    Etcd,
    Consul,
    ConsulTls,
    Dns,
    Admin,
    Peer,
}

impl Port {
    pub const ALL: [Port; 9] = {
        use Port::*;
        [Native, Zk, ZkTls, Etcd, Consul, ConsulTls, Dns, Admin, Peer]
    };

    /// The configuration key of the port's address.
    pub fn config_key(self) -> &'static str {
        ["native", "zk", "zk-tls", "etcd", "consul", "consul-tls", "consul-dns", "admin", "peer"]
            [self as usize]
    }
}

/// The id of a client connection.
pub type Conn = u64;

/// The configuration that all nodes share.
#[derive(Clone)]
pub struct Settings {
    /// Configuration keys of the doors, in TOML.
    pub doors_toml: String,
    /// The relative path and the content of each file that `doors_toml` refers to.
    pub files: Vec<(&'static str, String)>,
    pub peer_secret: String,
}

/// A cluster under test. Simulated time advances only while the caller waits. Nodes are numbered
/// from 1.
pub trait Cluster {
    /// Whether the cluster is simulated. A simulated cluster has no admin port, and machine load
    /// does not affect its timing.
    fn is_simulated(&self) -> bool;

    /// The time since the cluster started.
    fn now(&self) -> Duration;

    /// Runs the cluster and its connections for `duration`. Fails if a node has stopped
    /// unexpectedly.
    fn wait(&mut self, duration: Duration) -> Result<()>;

    /// Opens a connection. If the attempt fails, `receive` returns `None`.
    fn connect(&mut self, node: u8, port: Port) -> Conn;

    fn send(&mut self, conn: Conn, bytes: &[u8]);

    /// Takes the bytes that have arrived. Returns `None` once the connection has ended and all its
    /// bytes have been taken.
    fn receive(&mut self, conn: Conn) -> Option<Vec<u8>>;

    /// Closes a connection as soon as its output is sent. The caller must close each connection
    /// exactly once.
    fn close(&mut self, conn: Conn);

    fn kill(&mut self, node: u8);

    fn start(&mut self, node: u8) -> Result<()>;

    /// The signing key that is stored in the node's data directory.
    fn dir_key(&self, node: u8) -> Result<Arc<DirKey>>;

    /// Waits until these nodes have digests of their whole state at the same log index, and returns
    /// them.
    fn digests(&mut self, nodes: &[u8]) -> Result<Vec<u128>>;
}

/// Returns the state digest that all `members` share. Fails if their digests differ.
pub fn common_digest(cluster: &mut dyn Cluster, members: &[u8]) -> Result<u128> {
    let digests = cluster.digests(members)?;
    ensure!(
        digests.iter().all(|digest| *digest == digests[0]),
        "the members have different digests: {digests:032x?}"
    );
    Ok(digests[0])
}

/// The buffers of a client connection.
#[derive(Default)]
struct Buffers {
    output: Vec<u8>,
    input: Vec<u8>,
    /// Whether the server has closed the connection, or the connection has failed.
    is_ended: bool,
    /// The time at which the client closed the connection.
    closed_at: Option<Duration>,
}

impl Buffers {
    fn take_input(&mut self) -> Option<Vec<u8>> {
        (!self.is_ended || !self.input.is_empty()).then(|| std::mem::take(&mut self.input))
    }
}
