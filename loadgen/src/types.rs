//! Types that all modules use: protocols, read consistency, server faults and scripted workloads.

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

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
}

impl Protocol {
    /// The key of this protocol's address in a `cluster.json`.
    pub fn cluster_file_key(self) -> &'static str {
        if self == Protocol::Dns { "consul_dns" } else { self.name() }
    }

    /// The name that `--target` takes.
    pub fn name(self) -> &'static str {
        match self {
            Protocol::Zk => "zk",
            Protocol::Native => "native",
            Protocol::Etcd => "etcd",
            Protocol::Consul => "consul",
            Protocol::Dns => "dns",
        }
    }

    /// The prefix of keys, unless `--prefix` is given.
    pub fn default_prefix(self) -> &'static str {
        match self {
            Protocol::Zk => "/loadgen/k",
            Protocol::Native | Protocol::Etcd | Protocol::Consul => "loadgen/k",
            Protocol::Dns => "loadgen",
        }
    }

    /// The default for `--read-mode`, which matches the system's own clients.
    pub fn default_read_mode(self) -> ReadMode {
        match self {
            Protocol::Zk | Protocol::Dns => ReadMode::Local,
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

/// The servers that clients use.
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
#[serde(rename_all = "lowercase")]
pub enum FaultKind {
    /// Send SIGKILL to the leader
    Kill,
    /// Send SIGSTOP to the leader, and SIGCONT after --pause-secs
    Pause,
    /// For each server in turn, send SIGTERM, run --restart-cmd and wait until it serves again
    Roll,
    /// For each follower and then the leader, send SIGKILL, run --restart-cmd and wait until it serves again
    Each,
    /// Send SIGKILL to one follower, run --restart-cmd after --pause-secs and wait until it has caught up
    Away,
}

impl FaultKind {
    pub fn needs_restart(self) -> bool {
        matches!(self, FaultKind::Roll | FaultKind::Each | FaultKind::Away)
    }
}

/// A scripted workload. The `jobs` module has the implementations.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Job {
    Create,
    Fanout,
    Churn,
    Expire,
    Restart,
    /// Keep-alives of leases or sessions in a closed loop.
    Keep,
    /// Lock contention in which each contender watches its predecessor.
    Chain,
    /// Lock contention in which all contenders watch one key.
    Herd,
    /// The latency from a write to its watch notification.
    Wake,
    Elect,
    /// A reconnection storm after a follower is killed.
    Storm,
    /// The phases of the zk-latencies benchmark (create, set, get, delete and so on), with one request in flight per connection.
    Phases,
    /// Like `Phases`, with as many requests in flight as possible.
    Flood,
    /// The read-heavy mix of keeper-bench.
    Lists,
    /// The write-heavy mix of keeper-bench.
    Multis,
    /// Read and write transactions, as in etcd's txn-mixed benchmark.
    Mixed,
    /// Like `Mixed`, without reads.
    TxnPut,
    Kube,
    KubeChurn,
    KubeEvents,
    KubeLists,
    /// Scheduled renewal of many leases.
    Renew,
    /// Simultaneous expiry of many leases.
    Lapse,
    /// Like `Lapse`, with many keys on each lease.
    LapseLarge,
    /// Checks watches and leases during a failover.
    Vigil,
    Catalog,
    /// Like `Catalog`, with a check for each instance.
    Register,
    /// Scheduled renewal of many Consul TTL checks.
    Checks,
    /// Checks that renewed Consul checks and sessions survive a failover.
    Flaps,
    /// A service instance fails its check, which notifies all clients that watch the service's health.
    Fails,
    /// Like `Fails`, but the instance leaves a large catalog.
    Leaves,
    Services,
    Discover,
}

impl Job {
    pub fn value_size(self) -> usize {
        match self {
            Job::Create | Job::Restart => 1024,
            Job::Fanout => 256,
            Job::Wake => 32,
            Job::Churn | Job::Expire | Job::Keep | Job::Storm => 0,
            Job::Chain | Job::Herd | Job::Elect | Job::Lists | Job::Multis => 16,
            Job::Phases | Job::Flood => 25,
            Job::Mixed | Job::TxnPut => 256,
            Job::Kube | Job::KubeChurn | Job::KubeLists => 2048,
            Job::KubeEvents => 1024,
            Job::Renew | Job::Lapse | Job::LapseLarge | Job::Vigil => 100,
            Job::Catalog | Job::Register | Job::Services => 0,
            Job::Checks | Job::Flaps | Job::Fails | Job::Leaves => 0,
            Job::Discover => 128,
        }
    }

    /// The default number of connections. Lease, check and service jobs use at most 100, and the others one per client.
    pub fn default_connections(self, clients: usize) -> usize {
        let is_shared = matches!(
            self,
            Job::Renew | Job::Lapse | Job::LapseLarge | Job::Vigil | Job::Checks | Job::Flaps | Job::Services
        );
        if is_shared { clients.min(100) } else { clients }
    }

    /// Whether several clients can share a connection.
    pub fn can_share_connections(self, target: Protocol) -> bool {
        match target {
            Protocol::Etcd => {
                matches!(self, Job::Fanout | Job::Renew | Job::Lapse | Job::LapseLarge | Job::Vigil)
            }
            Protocol::Consul => matches!(self, Job::Checks | Job::Flaps | Job::Services),
            _ => false,
        }
    }

    /// Returns the reason why this job cannot run over `target`, or `None` if it can.
    pub fn unsupported_reason(self, target: Protocol) -> Option<&'static str> {
        let (is_supported, reason) = match self {
            Job::Churn | Job::Expire => (target == Protocol::Zk, "this workload needs ZooKeeper sessions: --target zk"),
            Job::Mixed | Job::TxnPut | Job::Kube | Job::KubeChurn => (
                matches!(target, Protocol::Etcd | Protocol::Native),
                "this workload needs transactions on revisions: --target etcd or native",
            ),
            Job::KubeEvents | Job::KubeLists | Job::Renew | Job::Lapse | Job::LapseLarge | Job::Vigil => {
                (target == Protocol::Etcd, "this workload needs features of etcd: --target etcd")
            }
            Job::Catalog | Job::Register | Job::Checks | Job::Flaps | Job::Fails | Job::Leaves | Job::Services => {
                (target == Protocol::Consul, "this workload needs Consul's catalog: --target consul")
            }
            _ => return None,
        };
        (!is_supported).then_some(reason)
    }
}

/// The kind of write that a workload makes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum WriteKind {
    /// Write a key that exists.
    #[default]
    Update,
    /// Create a new key. Reads favour the newest keys.
    Insert,
    /// Create a new key. Reads are scans of up to 100 consecutive keys.
    ScanInsert,
    /// Read a key, then write it if it has not changed.
    Rmw,
    /// Compare-and-swap against the last seen revision, in one request.
    Guard,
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
}

/// An error that ends a command without a result.
pub struct Failure {
    pub exit: Exit,
    pub reason: String,
}

impl Failure {
    pub fn new(exit: Exit, reason: impl Into<String>) -> Failure {
        Failure { exit, reason: reason.into() }
    }
}
