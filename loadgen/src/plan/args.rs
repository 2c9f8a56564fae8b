//! The flags that a plan is made of.

use std::path::PathBuf;

use clap::Args;

use crate::cluster::systems::System;
use crate::plan::Phase;
use crate::plan::keys::Dist;
use crate::plan::workload::Scale;
use crate::wire::access::Credentials;
use crate::words::{Harm, Protocol, ReadMode, Record, Spread};

/// Faults of the servers during the window.
#[derive(Args, Clone, Debug)]
pub struct Fault {
    /// Fault to inject into the servers
    #[arg(long, value_enum, requires = "fault_at")]
    pub fault: Option<Harm>,
    /// A command that injects the fault instead
    #[arg(long, value_name = "CMD", conflicts_with = "fault", requires = "fault_at")]
    pub fault_cmd: Option<String>,
    /// When to inject it, in seconds from the beginning of the window
    #[arg(long, value_name = "S")]
    pub fault_at: Option<f64>,
    /// How long a pause lasts, in seconds
    #[arg(long, value_name = "S", default_value_t = 3.0)]
    pub pause_secs: f64,
    /// Workload restart-snap: a command that makes every server take a snapshot, and returns when they have
    #[arg(long, value_name = "CMD")]
    pub snapshot_cmd: Option<String>,
    /// A command that starts killed servers again, and returns when they have started; $LOADGEN_NODE is the id of the
    /// server, if it is only one
    #[arg(long, value_name = "CMD")]
    pub restart_cmd: Option<String>,
}

impl Place {
    pub fn protocol(&self) -> Protocol {
        self.system.map(System::target).or(self.target).expect("the command line has one of them")
    }
}

/// The servers.
#[derive(Args, Clone, Debug)]
pub struct Place {
    /// The protocol to speak
    #[arg(long, value_enum, required_unless_present = "system")]
    pub target: Option<Protocol>,
    /// A system by name; it is started on fresh data for this run, unless --cluster or --servers name one that runs
    #[arg(long, value_enum, conflicts_with = "target")]
    pub system: Option<System>,

    /// A cluster.json, as `quorate dev` and `scripts/peers` write it: addresses and pids
    #[arg(long, value_name = "FILE", conflicts_with_all = ["servers", "pids"])]
    pub cluster: Option<PathBuf>,
    /// Addresses, separated by commas; clients are spread evenly over them
    #[arg(long, value_name = "LIST", required_unless_present_any = ["cluster", "system"], value_delimiter = ',')]
    pub servers: Vec<String>,
    /// The servers' process ids, to measure their CPU
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    pub pids: Vec<u32>,

    #[command(flatten)]
    pub credentials: Credentials,
}

/// The load.
#[derive(Args, Clone, Debug)]
pub struct Load {
    /// A workload by name, in place of the flags that describe one (see `loadgen list`)
    #[arg(long, value_name = "NAME", conflicts_with_all = ["conns", "depth", "keys", "value_size", "dist"])]
    pub workload: Option<String>,
    /// Size of the workload
    #[arg(long, value_enum, default_value_t = Scale::Small, requires = "workload")]
    pub scale: Scale,
    /// Number of clients, instead of the workload's own
    #[arg(long, value_name = "N", requires = "workload")]
    pub clients: Option<usize>,
    /// Number of connections that the clients share (etcd: watches and leases)
    #[arg(long, value_name = "N", requires = "workload")]
    pub connections: Option<usize>,
    /// Which servers the clients go to
    #[arg(long, value_enum)]
    pub spread: Option<Spread>,

    /// Connections
    #[arg(long, default_value_t = 32)]
    pub conns: usize,
    /// Operations outstanding on each connection
    #[arg(long, default_value_t = 32)]
    pub depth: usize,
    /// Number of additional clients that watch all keys of the load (etcd, native)
    #[arg(long, value_name = "N")]
    pub watchers: Option<usize>,
    /// Threads, each with its share of the connections
    #[arg(long, default_value_t = 1)]
    pub threads: usize,
    /// Processes, each with this many threads and its share of the connections
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub procs: usize,
    /// Operations per second over all connections, started on schedule (open loop); 0: closed loop
    #[arg(long, default_value_t = 0.0)]
    pub rate: f64,
    /// Rates that follow each other in one window, such as 10@5000,5@20000: ten seconds at 5,000/s, then five at 20,000
    #[arg(long, value_name = "SECS@RATE,...", value_delimiter = ',', conflicts_with_all = ["rate", "secs"])]
    pub phases: Vec<Phase>,
    /// Open loop: exponentially distributed gaps instead of constant ones
    #[arg(long)]
    pub poisson: bool,
    /// Open loop: send only every so many microseconds, to save wake-ups. Latencies include the wait for the tick
    #[arg(long, value_name = "US", default_value_t = 0)]
    pub tick_us: u16,

    /// How many keys
    #[arg(long, default_value_t = 10_000)]
    pub keys: u64,
    /// Prefix of all keys [default: /loadgen/k for zk, else loadgen/k]
    #[arg(long)]
    pub prefix: Option<String>,
    /// Length of a key in bytes, prefix included [default: prefix and 8 digits]
    #[arg(long)]
    pub key_size: Option<usize>,
    /// Length of a value in bytes
    #[arg(long, default_value_t = 100)]
    pub value_size: usize,
    /// How keys are chosen
    #[arg(long, value_enum, default_value_t = Dist::Uniform)]
    pub dist: Dist,
    /// Percentage of reads
    #[arg(long, default_value_t = 0.0)]
    pub reads: f64,
    /// Consistency of reads; zk linearizable: sync, then get [default: local for zk, leased for consul, else
    /// linearizable]
    #[arg(long, value_enum)]
    pub read_mode: Option<ReadMode>,
    /// dns: type of the records to ask for
    #[arg(long, value_enum, default_value_t)]
    pub record: Record,
    /// native: number of writes in one request, to neighbouring keys; each counts as an operation
    #[arg(long, default_value_t = 1)]
    pub batch: usize,
    /// Do not create the keys: they exist already
    #[arg(long)]
    pub no_preload: bool,

    /// Length of the measured window in seconds
    #[arg(long, default_value_t = 10)]
    pub secs: u64,
    /// Seconds of the same load before the window, not measured
    #[arg(long, default_value_t = 2)]
    pub warmup: u64,
    /// An operation without an answer for this long has failed
    #[arg(long, default_value_t = 10_000)]
    pub timeout_ms: u64,
    /// Seed of all random choices
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
}
