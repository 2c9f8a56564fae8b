//! Types that all modules use: protocols, read consistency, server faults and scripted workloads.

mod sizes;

use clap::ValueEnum;
use serde::{Deserialize, Serialize};
pub use sizes::{Sizes, pick_weighted};

/// The rates that `--ladder` tries before it bisects, as fractions of the highest throughput.
pub const LADDER_FRACTIONS: [f64; 7] = [0.1, 0.25, 0.5, 0.7, 0.8, 0.9, 0.95];

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Protocol {
    /// ZooKeeper, and servers that speak its protocol
    Zk,
    /// quorate's own protocol
    Native,
    /// etcd's gRPC API
    Etcd,
    /// Consul's HTTP API
    Consul,
    /// Consul's DNS, over UDP: lookups of one service with ten instances
    Dns,
    /// Writes to the NATS JetStream bucket `loadgen`
    Nats,
    /// Writes to the front ends of Dragonboat and Aeron Cluster in loadgen/rivals
    Frames,
    /// Writes to examples/map
    Map,
}

impl Protocol {
    pub fn has_reads(self) -> bool {
        !matches!(self, Protocol::Nats | Protocol::Frames | Protocol::Map)
    }

    /// The key under which `cluster.json` stores a server's address for this protocol.
    pub fn cluster_file_key(self) -> &'static str {
        match self {
            Protocol::Dns => "consul_dns",
            Protocol::Map => "listen",
            _ => self.name(),
        }
    }

    /// The protocol's name as a value of `--target`.
    pub fn name(self) -> &'static str {
        match self {
            Protocol::Zk => "zk",
            Protocol::Native => "native",
            Protocol::Etcd => "etcd",
            Protocol::Consul => "consul",
            Protocol::Dns => "dns",
            Protocol::Nats => "nats",
            Protocol::Frames => "frames",
            Protocol::Map => "map",
        }
    }

    /// `None` if traffic in this protocol cannot be recorded.
    pub fn traced(self) -> Option<loadgen_trace::Protocol> {
        match self {
            Protocol::Zk => Some(loadgen_trace::Protocol::Zk),
            Protocol::Etcd => Some(loadgen_trace::Protocol::Etcd),
            Protocol::Consul => Some(loadgen_trace::Protocol::Consul),
            _ => None,
        }
    }

    /// The default for `--prefix`, the text with which all keys begin.
    pub fn default_prefix(self) -> &'static str {
        match self {
            Protocol::Zk => "/loadgen/k",
            Protocol::Native
            | Protocol::Etcd
            | Protocol::Consul
            | Protocol::Nats
            | Protocol::Frames
            | Protocol::Map => "loadgen/k",
            Protocol::Dns => "loadgen",
        }
    }

    /// The default for `--read-mode`, which matches the system's own clients.
    pub fn default_read_mode(self) -> ReadMode {
        match self {
            Protocol::Zk | Protocol::Dns | Protocol::Nats | Protocol::Frames | Protocol::Map => {
                ReadMode::Local
            }
            Protocol::Native | Protocol::Etcd => ReadMode::Linearizable,
            Protocol::Consul => ReadMode::Leased,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ReadMode {
    /// The contacted server's own state, which may be stale.
    Local,
    /// Reflects every write acknowledged before the read began.
    Linearizable,
    /// Consul's default, in which the leader serves reads under its lease.
    Leased,
}

/// The record type of DNS queries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DnsRecordType {
    /// Addresses
    #[default]
    A,
    /// Addresses and ports
    Srv,
}

/// Selects the servers that the clients connect to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ServerSelection {
    /// Spread the clients evenly over all servers
    #[default]
    All,
    /// Connect all clients to the leader
    Leader,
    /// Spread the clients evenly over the followers
    Followers,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum FaultKind {
    /// Send SIGKILL to the leader
    Kill,
    /// Send SIGSTOP to the leader, and SIGCONT after --pause-secs
    Pause,
    /// For --pause-secs, stop the leader for 400 ms of every 800 ms
    Stutter,
    /// For --pause-secs, stop the leader for 90 ms of every 100 ms, as a small CPU quota does
    Starve,
    /// Stall the leader's disk for --pause-secs. Like the next fault, this needs --storage volume
    DiskPause,
    /// For --pause-secs, stall the leader's disk for 400 ms of every 800 ms
    DiskStutter,
    /// Cut the leader off from the other servers for --pause-secs. Like the next three faults, this
    /// needs a host for each server, with root and nft
    Partition,
    /// Cut the leader off from the other servers and from its clients for --pause-secs
    Unplug,
    /// For --pause-secs, drop a tenth of the packets between the leader and the other servers
    Loss,
    /// Cut only the link between the leader and one follower for --pause-secs
    CutLink,
    /// Inject the faults above in turn, except those of the disk, until the window ends. Faults and
    /// breaks last --pause-secs
    Mixed,
    /// For each server in turn, send SIGTERM, run --restart-cmd and wait until it serves again
    RollingRestart,
    /// For each follower and then the leader, send SIGKILL, run --restart-cmd and wait until it
    /// serves again
    RollingKill,
    /// Send SIGKILL to one follower, run --restart-cmd after --pause-secs and wait until it has
    /// caught up
    FollowerOutage,
}

impl FaultKind {
    pub fn needs_restart(self) -> bool {
        use FaultKind::{FollowerOutage, Mixed, RollingKill, RollingRestart};
        matches!(self, Mixed | RollingRestart | RollingKill | FollowerOutage)
    }

    pub fn kills_servers(self) -> bool {
        self == FaultKind::Kill || self.needs_restart()
    }

    /// Whether `--fault-on` can choose the server.
    pub fn can_hit_any_server(self) -> bool {
        use FaultKind::{CutLink, FollowerOutage, RollingKill, RollingRestart};
        !matches!(self, CutLink | RollingRestart | RollingKill | FollowerOutage)
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    #[default]
    Leader,
    Follower,
}

/// A scripted workload. The `jobs` module has the implementations.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Job {
    /// Synchronous creates with asynchronous deletes, as in the ZooKeeper paper.
    Create,
    /// Measures the time until all watchers of one key are notified.
    Fanout,
    SessionChurn,
    /// Simultaneous expiry of many ZooKeeper sessions.
    SessionExpiry,
    /// A cold start of all servers.
    Restart,
    /// Lock contention in which each contender watches its predecessor.
    LockChain,
    /// Lock contention in which all contenders watch one key.
    LockHerd,
    /// Measures the latency from a write to its watch notification.
    WatchLatency,
    /// Leader election among clients.
    Election,
    /// A reconnection storm after a follower is killed.
    ReconnectStorm,
    /// The phases of the zk-latencies benchmark (create, set, get, delete and so on), with one
    /// request in flight per connection.
    ZkLatencySync,
    /// Like `ZkLatencySync`, with as many requests in flight as possible.
    ZkLatencyAsync,
    KubeLists,
    /// Simultaneous expiry of many leases.
    LeaseExpiry,
    /// Like `LeaseExpiry`, with many keys on each lease.
    LeaseExpiryLarge,
    /// Checks watches and leases during a failover.
    EtcdFailover,
    /// Verifies that Consul's health checks and sessions survive a failover while clients keep
    /// renewing them.
    ConsulFailover,
    /// The health check of a service instance fails, and all clients that watch the service are
    /// notified.
    CheckFailure,
    /// Like `CheckFailure`, but the instance is deregistered from a large catalog.
    Deregistration,
    /// Measures the time and memory that it takes to register many services.
    BulkRegistration,
    ServiceDiscovery,
    /// Light clients write beside a heavy one.
    Neighbour(HeavyLoad),
    /// The same heavy client has the servers to itself.
    Heavy(HeavyLoad),
    /// Two heavy clients share a server, with one connection and with many.
    Shared(HeavyLoad),
    /// Clients with timeouts and retries send five times what the servers can do.
    Surge,
}

/// What the heavy client of a job sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum HeavyLoad {
    Lists,
    Transactions,
    Flood,
    /// One more connection writes the key that the others watch.
    Watchers,
    Reconnects,
}

impl HeavyLoad {
    fn value_size(self) -> usize {
        match self {
            HeavyLoad::Lists => 256,
            HeavyLoad::Transactions => 32,
            HeavyLoad::Flood | HeavyLoad::Watchers | HeavyLoad::Reconnects => 100,
        }
    }
}

impl Job {
    pub fn value_size(self) -> usize {
        match self {
            Job::Create | Job::Restart => 1024,
            Job::Fanout => 256,
            Job::WatchLatency => 32,
            Job::SessionChurn | Job::SessionExpiry | Job::ReconnectStorm => 0,
            Job::LockChain | Job::LockHerd | Job::Election => 16,
            Job::ZkLatencySync | Job::ZkLatencyAsync => 25,
            Job::KubeLists => 2048,
            Job::LeaseExpiry | Job::LeaseExpiryLarge | Job::EtcdFailover => 100,
            Job::BulkRegistration | Job::ConsulFailover => 0,
            Job::CheckFailure | Job::Deregistration => 0,
            Job::ServiceDiscovery => 128,
            Job::Neighbour(load) | Job::Heavy(load) | Job::Shared(load) => load.value_size(),
            Job::Surge => HeavyLoad::Transactions.value_size(),
        }
    }

    /// The default of `--rate` and its maximum, if the job sends something on a schedule.
    pub fn rates(self) -> Option<(f64, f64)> {
        let default_rate = match self {
            // The watches need 300 ms to settle before each write.
            Job::Fanout | Job::CheckFailure | Job::Deregistration => return Some((1.0, 3.0)),
            Job::KubeLists => 1.0,
            Job::ServiceDiscovery => 10.0,
            Job::WatchLatency => 100.0,
            Job::EtcdFailover => 200.0,
            Job::Neighbour(_) | Job::Surge => 400.0,
            Job::SessionExpiry | Job::LeaseExpiry | Job::LeaseExpiryLarge => 1000.0,
            _ => return None,
        };
        Some((default_rate, 100_000.0))
    }

    /// Whether the job controls the servers.
    pub fn needs_coordinator(self) -> bool {
        matches!(self, Job::Restart | Job::ReconnectStorm)
    }

    pub fn needs_second_address(self) -> bool {
        matches!(self, Job::Neighbour(_) | Job::Shared(_) | Job::Surge)
    }

    fn needs_etcd_leases(self) -> bool {
        matches!(self, Job::LeaseExpiry | Job::LeaseExpiryLarge | Job::EtcdFailover)
    }

    fn registers_many_services(self) -> bool {
        matches!(self, Job::ConsulFailover | Job::BulkRegistration)
    }

    /// The default number of connections. Jobs that hold many etcd leases or Consul services use at
    /// most 100 connections. The other jobs use one connection per client.
    pub fn default_connections(self, clients: usize) -> usize {
        if self.needs_etcd_leases() || self.registers_many_services() {
            clients.min(100)
        } else {
            clients
        }
    }

    /// Whether several clients can share a connection.
    pub fn can_share_connections(self, target: Protocol) -> bool {
        match target {
            Protocol::Etcd => self == Job::Fanout || self.needs_etcd_leases(),
            Protocol::Consul => self.registers_many_services(),
            _ => false,
        }
    }

    /// Returns the reason why this job does not support the protocol `target`, or `None` if it
    /// does.
    pub fn unsupported_reason(self, target: Protocol) -> Option<&'static str> {
        let (is_supported, reason) = match self {
            Job::SessionChurn | Job::SessionExpiry => {
                (target == Protocol::Zk, "this workload needs ZooKeeper sessions: --target zk")
            }
            _ if self == Job::KubeLists || self.needs_etcd_leases() => (
                target == Protocol::Etcd,
                "this workload uses requests that only etcd has: --target etcd",
            ),
            Job::Neighbour(HeavyLoad::Watchers) | Job::Heavy(HeavyLoad::Watchers) => (
                matches!(target, Protocol::Etcd | Protocol::Native),
                "this workload needs many watches of one key on a connection: --target etcd or \
                 native",
            ),
            Job::Shared(_) | Job::Surge => (
                target != Protocol::Consul,
                "this workload needs several requests at once on a connection, unlike Consul",
            ),
            Job::ConsulFailover
            | Job::CheckFailure
            | Job::Deregistration
            | Job::BulkRegistration => (
                target == Protocol::Consul,
                "this workload needs Consul's catalog: --target consul",
            ),
            _ => return None,
        };

        (!is_supported).then_some(reason)
    }
}

/// The kind of write that a workload sends.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum WriteKind {
    /// Write a key that exists.
    #[default]
    Update,
    /// Create a new key. The workload's reads favour the newest keys.
    Insert,
    /// Create a new key. The workload's reads are scans of up to 100 consecutive keys.
    ScanInsert,
    /// Read a key, then write it if it has not changed.
    Rmw,
    /// Compare-and-swap against the last seen revision, in one request.
    CompareAndSwap,
}

/// The exit codes, which scripts rely on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    Success = 0,
    CheckFailed = 1,
    Usage = 2,
    CannotConnect = 3,
    Partial = 4,
    Invalid = 5,
    /// A regression, or a missed target of a suite.
    Regression = 6,
    CannotTell = 7,
}

impl Exit {
    /// Combines two codes. The lower code of two failures is the more serious one.
    pub fn or_worse(self, other: Exit) -> Exit {
        std::cmp::min_by_key(self, other, |exit| (*exit == Exit::Success, *exit as u8))
    }

    /// Returns the exit code of a run that produced a result.
    pub fn for_run(is_partial: bool, is_invalid: bool) -> Exit {
        match (is_partial, is_invalid) {
            (true, _) => Exit::Partial,
            (false, true) => Exit::Invalid,
            (false, false) => Exit::Success,
        }
    }
}

/// An error that ends a command without a result.
#[derive(Debug)]
pub struct Failure {
    pub exit: Exit,
    pub error: anyhow::Error,
}

/// Attaches an exit code to an error.
pub trait OrExit<T> {
    fn or_exit(self, exit: Exit) -> Result<T, Failure>;
}

impl<T, E: Into<anyhow::Error>> OrExit<T> for Result<T, E> {
    fn or_exit(self, exit: Exit) -> Result<T, Failure> {
        self.map_err(|error| Failure { exit, error: error.into() })
    }
}
