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
    /// etcd's gRPC
    Etcd,
    /// Consul's HTTP
    Consul,
    /// Consul's DNS, over UDP: lookups of one service with ten instances
    Dns,
}

impl Protocol {
    /// The key of this door in a `cluster.json`.
    pub fn door(self) -> &'static str {
        if self == Protocol::Dns { "consul_dns" } else { self.key() }
    }

    /// The name that `--target` takes.
    pub fn key(self) -> &'static str {
        match self {
            Protocol::Zk => "zk",
            Protocol::Native => "native",
            Protocol::Etcd => "etcd",
            Protocol::Consul => "consul",
            Protocol::Dns => "dns",
        }
    }

    /// The prefix of keys, unless `--prefix` is given.
    pub fn prefix(self) -> &'static str {
        match self {
            Protocol::Zk => "/loadgen/k",
            Protocol::Native | Protocol::Etcd | Protocol::Consul => "loadgen/k",
            Protocol::Dns => "loadgen",
        }
    }

    /// The consistency of reads, unless `--read-mode` is given: the default of the system's own clients.
    pub fn read_mode(self) -> ReadMode {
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
    /// Consul's default: the leader answers under its lease.
    Leased,
}

/// The type of the records that DNS is asked for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Record {
    /// Addresses
    #[default]
    A,
    /// Addresses and ports
    Srv,
}

/// The servers that clients use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Spread {
    /// Evenly over all servers
    #[default]
    All,
    /// All to the leader
    Leader,
    /// Evenly over all but the leader
    Followers,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Harm {
    /// SIGKILL
    Kill,
    /// SIGSTOP, and SIGCONT after --pause-secs
    Pause,
    /// Every server in turn: SIGTERM, then --restart-cmd, until it answers again
    Roll,
    /// The followers in turn, then the leader: SIGKILL, then --restart-cmd, until it answers again
    Each,
    /// One follower: SIGKILL, then --restart-cmd after --pause-secs, until it has caught up
    Away,
}

impl Harm {
    pub fn needs_restart(self) -> bool {
        matches!(self, Harm::Roll | Harm::Each | Harm::Away)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Job {
    Create,
    Fanout,
    Churn,
    Expire,
    Restart,
    Keep,
    Chain,
    Herd,
    Wake,
    Elect,
    Storm,
    /// Phases of one request at a time, or of all at once.
    Phases,
    Flood,
    Lists,
    Multis,
    Mixed,
    /// Like `Mixed`, without reads.
    TxnPut,
    Kube,
    KubeChurn,
    KubeEvents,
    KubeLists,
    /// Leases that are renewed, or that all expire at once.
    Renew,
    Lapse,
    /// Like `Lapse`, with many keys on each lease.
    LapseLarge,
    Vigil,
    Catalog,
    /// Like `Catalog`, with a check for each instance.
    Register,
    /// Consul's checks: what renewing them costs, and whether one fails during a fail-over.
    Checks,
    Flaps,
    /// An instance fails, or leaves, and all clients that watch the service's health are notified.
    Fails,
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

    /// The default number of connections: each client has its own, except for leases and checks, which share them.
    pub fn connections(self, clients: usize) -> usize {
        let share = matches!(
            self,
            Job::Renew | Job::Lapse | Job::LapseLarge | Job::Vigil | Job::Checks | Job::Flaps | Job::Services
        );
        if share { clients.min(100) } else { clients }
    }

    /// Whether several clients can share a connection.
    pub fn shares(self, target: Protocol) -> bool {
        match target {
            Protocol::Etcd => {
                matches!(self, Job::Fanout | Job::Renew | Job::Lapse | Job::LapseLarge | Job::Vigil)
            }
            Protocol::Consul => matches!(self, Job::Checks | Job::Flaps | Job::Services),
            _ => false,
        }
    }

    /// Why it cannot run over this protocol.
    pub fn refuses(self, target: Protocol) -> Option<&'static str> {
        let (speaks, why) = match self {
            Job::Churn | Job::Expire => {
                (target == Protocol::Zk, "this workload needs ZooKeeper sessions: --target zk")
            }
            Job::Mixed | Job::TxnPut | Job::Kube | Job::KubeChurn => (
                matches!(target, Protocol::Etcd | Protocol::Native),
                "this workload needs transactions on revisions: --target etcd or native",
            ),
            Job::KubeEvents | Job::KubeLists | Job::Renew | Job::Lapse | Job::LapseLarge | Job::Vigil => {
                (target == Protocol::Etcd, "this workload needs features of etcd: --target etcd")
            }
            Job::Catalog
            | Job::Register
            | Job::Checks
            | Job::Flaps
            | Job::Fails
            | Job::Leaves
            | Job::Services => {
                (target == Protocol::Consul, "this workload needs Consul's catalog: --target consul")
            }
            _ => return None,
        };
        (!speaks).then_some(why)
    }
}

/// The kind of write that a workload makes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Writes {
    /// Write a key that exists.
    #[default]
    Update,
    /// Create a key; reads are of the newest ones.
    Insert,
    /// Create a key; reads are of up to a hundred neighbours.
    ScanInsert,
    /// Read a key, then write it if it has not changed.
    Rmw,
    /// Write a key if it has the revision seen last, in one request.
    Guard,
}

/// The exit codes, which scripts rely on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    Done = 0,
    CheckFailed = 1,
    Usage = 2,
    CannotConnect = 3,
    Partial = 4,
    Invalid = 5,
}

/// Why there is no result at all.
pub struct Failure {
    pub exit: Exit,
    pub why: String,
}

impl Failure {
    pub fn new(exit: Exit, why: impl Into<String>) -> Failure {
        Failure { exit, why: why.into() }
    }
}
