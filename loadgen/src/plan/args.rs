//! The command-line flags from which a `Plan` is built.

use std::net::IpAddr;
use std::path::PathBuf;
use std::str::FromStr;

use anyhow::{Context, Result, ensure};
use clap::Args;
use clap::builder::ArgPredicate;
use serde::{Deserialize, Serialize};

use crate::cluster::leader::Node;
use crate::cluster::system::System;
use crate::drivers::security::Credentials;
use crate::hosts::SshArgs;
use crate::hosts::inventory::LoadHosts;
use crate::plan::keys::Distribution;
use crate::plan::workload::{LoadSpec, Scale};
use crate::types::{
    DnsRecordType, FaultKind, Job, Protocol, ReadMode, Role, ServerSelection, Sizes,
};

/// The error if one of these flags is 0.
pub(super) const ZERO_FLAG_ERROR: &str = "--keys, --secs and --timeout-ms must be at least 1";

/// A segment of the measurement window with its own request rate.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Phase {
    pub secs: u64,
    pub rate: f64,
}

impl FromStr for Phase {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Phase> {
        let parse = |(secs, rate): (&str, &str)| {
            Some(Phase { secs: secs.parse().ok()?, rate: rate.parse().ok()? })
        };
        let is_valid = |phase: &Phase| phase.secs > 0 && phase.rate > 0.0 && phase.rate.is_finite();

        let phase = text.split_once('@').and_then(parse).filter(is_valid);
        phase.with_context(|| format!("{text:?} is not SECONDS@RATE, such as 10@5000"))
    }
}

/// Flags for fault injection.
#[derive(Args, Clone, Debug)]
pub struct FaultArgs {
    /// Fault to inject into the servers
    #[arg(long, value_enum, requires = "fault_at")]
    pub fault: Option<FaultKind>,
    /// The server that the fault hits
    #[arg(long, value_enum, value_name = "ROLE", default_value_t, requires = "fault")]
    pub fault_on: Role,
    /// A shell command that injects the fault, instead of --fault
    #[arg(long, value_name = "CMD", conflicts_with = "fault", requires = "fault_at")]
    pub fault_cmd: Option<String>,
    /// When to inject the fault, in seconds from the start of the measurement window
    #[arg(long, value_name = "S")]
    pub fault_at: Option<f64>,
    /// How long a pause or another fault lasts, in seconds
    #[arg(long, value_name = "S", default_value_t = 3.0)]
    pub pause_secs: f64,
    /// For the workload restart-snap: a command that makes every server take a snapshot and waits
    /// for completion
    #[arg(long, value_name = "CMD")]
    pub snapshot_cmd: Option<String>,
    /// A command that restarts killed servers and waits until they have started. If only one server
    /// is to be restarted, $LOADGEN_NODE is its id
    #[arg(long, value_name = "CMD")]
    pub restart_cmd: Option<String>,
}

/// Flags that select the servers under test.
#[derive(Args, Clone, Debug, Default)]
pub struct TargetArgs {
    /// The protocol to speak
    #[arg(long, value_enum, required_unless_present = "system")]
    pub target: Option<Protocol>,
    /// Start this system with fresh data: quorate-native, quorate-zk, quorate-etcd, quorate-consul,
    /// zookeeper, etcd or consul. NAME@PROGRAM selects its binary
    #[arg(long, value_name = "NAME", value_parser = System::parse)]
    #[arg(conflicts_with_all = ["target", "cluster", "servers"])]
    pub system: Option<System>,

    /// A cluster.json with addresses and pids, as written by `quorate dev` and `loadgen start`
    #[arg(long, value_name = "FILE", conflicts_with_all = ["servers", "pids"])]
    pub cluster: Option<PathBuf>,
    /// Addresses, separated by commas; clients are spread evenly over them
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    #[arg(required_unless_present_any = ["cluster", "system"])]
    pub servers: Vec<String>,
    /// The servers' process ids, to measure their CPU
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    pub pids: Vec<u32>,

    #[command(flatten)]
    pub credentials: Credentials,

    /// The nodes that loadgen has started.
    #[arg(skip)]
    pub nodes: Vec<Node>,
    #[arg(skip)]
    pub load_hosts: LoadHosts,
    #[arg(skip)]
    pub ssh: SshArgs,
}

impl TargetArgs {
    pub fn protocol(&self) -> Protocol {
        let system_protocol = self.system.as_ref().map(|system| system.protocol);
        system_protocol.or(self.target).expect("the command line has one of them")
    }
}

/// Flags that describe the load.
#[derive(Args, Clone, Debug)]
pub struct LoadArgs {
    /// A predefined workload (see `loadgen list`) or a workload file, instead of the individual
    /// load flags
    #[arg(long, value_name = "NAME|FILE.toml")]
    #[arg(conflicts_with_all = ["conns", "depth", "keys", "dist"])]
    pub workload: Option<String>,
    /// Replay a trace of `loadgen record`, instead of a workload
    #[arg(long, value_name = "FILE")]
    #[arg(conflicts_with_all = ["workload", "conns", "depth", "keys", "key_size", "value_size"])]
    #[arg(conflicts_with_all = ["dist", "reads", "read_mode", "watchers", "batch", "phases"])]
    #[arg(conflicts_with_all = ["poisson", "explain", "no_preload"])]
    pub trace: Option<PathBuf>,
    /// Replay the trace this many times as fast
    #[arg(long, value_name = "X", default_value_t = 1.0, requires = "trace")]
    pub speed: f64,
    /// Replay this many copies of the trace at once, each with its own connections and keys
    #[arg(
        long,
        value_name = "N",
        default_value_t = 1,
        requires = "trace",
        conflicts_with = "rate"
    )]
    pub copies: usize,
    /// Leave the data of the replay on the servers
    #[arg(long, requires = "trace")]
    pub keep_data: bool,
    /// Size of the workload
    #[arg(long, value_enum, default_value_t = Scale::Small, requires = "workload")]
    pub scale: Scale,
    /// Number of clients, overriding the workload's default
    #[arg(long, value_name = "N", requires = "workload")]
    pub clients: Option<usize>,
    /// Number of connections that the clients share (etcd: watches and leases)
    #[arg(long, value_name = "N", requires = "workload")]
    pub connections: Option<usize>,
    /// Another address of the load host, for the workloads on fairness [default: 127.0.0.2]
    #[arg(long, value_name = "IP", requires = "workload")]
    pub second_address: Option<IpAddr>,
    /// Which servers the clients connect to
    #[arg(long, value_enum)]
    pub spread: Option<ServerSelection>,

    /// Number of connections
    #[arg(long, default_value_t = 32)]
    pub conns: usize,
    /// Operations outstanding on each connection
    #[arg(long, default_value_t = 32)]
    pub depth: usize,
    /// Number of additional clients that watch all keys of the load (etcd, native)
    #[arg(long, value_name = "N")]
    pub watchers: Option<usize>,
    /// Number of threads per process. The connections are divided among them
    #[arg(long, default_value_t = 1)]
    pub threads: usize,
    /// Number of processes on each load host. The connections are divided among them
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub procs: usize,
    /// Total operations per second of an open loop, or 0 for a closed loop
    #[arg(long, default_value_t = 0.0)]
    pub rate: f64,
    /// A sequence of open-loop rates. For example, 10@5000,5@20000 runs ten seconds at 5,000/s,
    /// then five at 20,000/s
    #[arg(long, value_name = "SECS@RATE,...", value_delimiter = ',')]
    #[arg(conflicts_with_all = ["rate", "secs"])]
    pub phases: Vec<Phase>,
    /// Use Poisson arrivals instead of constant intervals (open loop only)
    #[arg(long)]
    pub poisson: bool,
    /// Send only at multiples of this many microseconds, to save wake-ups (open loop only).
    /// Latencies include the delay
    #[arg(long, value_name = "US", default_value_t = 0)]
    pub tick_us: u16,
    /// Run an open loop with real-time priority, which needs root or `ulimit -r 1`. Use this if the
    /// servers share the client's cores
    #[arg(long)]
    pub realtime: bool,
    /// Spin for this many microseconds before sleeping. Each thread needs an idle CPU
    #[arg(long, value_name = "US", default_value_t = 0)]
    pub busy_poll_us: u32,
    /// Attribute each write above the p99 to a cause, with the traces of a quorate cluster on this
    /// host (see docs/tuning.md)
    #[arg(long)]
    pub explain: bool,
    /// Warm up, wait until the machines are quiet, record their pauses, and repeat a window that
    /// they have disturbed. Recording pauses needs root or `ulimit -r 2`
    #[arg(long)]
    pub repeatable: bool,

    /// Number of keys
    #[arg(long, default_value_t = 10_000)]
    pub keys: u64,
    /// Prefix of all keys [default: /loadgen/k for zk, else loadgen/k]
    #[arg(long)]
    pub prefix: Option<String>,
    /// Length of a key in bytes, prefix included [default: prefix and 8 digits]
    #[arg(long)]
    pub key_size: Option<usize>,
    /// Length of a value in bytes, a range such as 100-4000, or several of them with weights, such
    /// as 100:9,1000-4000:1 [default: 100, or that of the workload]
    #[arg(long, value_name = "BYTES")]
    pub value_size: Option<Sizes>,
    /// How keys are chosen
    #[arg(long, value_enum, default_value_t = Distribution::Uniform)]
    pub dist: Distribution,
    /// Percentage of reads
    #[arg(long, default_value_t = 0.0)]
    pub reads: f64,
    /// Read consistency. A linearizable zk read is a sync followed by a get [default: local for zk,
    /// leased for consul, otherwise linearizable]
    #[arg(long, value_enum)]
    pub read_mode: Option<ReadMode>,
    /// Record type to query (dns only)
    #[arg(long, value_enum, default_value_t)]
    pub record: DnsRecordType,
    /// Number of writes to consecutive keys per request (native only). Each write counts as an
    /// operation
    #[arg(long, default_value_t = 1)]
    pub batch: usize,
    /// Skip creating the keys, which must already exist
    #[arg(long)]
    pub no_preload: bool,

    /// Length of the measured window in seconds. With --trace, the default is the whole trace, or
    /// 20 s for each step of --ladder
    #[arg(long, default_value_t = 10, default_value_if("trace", ArgPredicate::IsPresent, "0"))]
    pub secs: u64,
    /// Seconds of unmeasured load before the measurement window. With --trace, the default is 0
    #[arg(long, default_value_t = 2, default_value_if("trace", ArgPredicate::IsPresent, "0"))]
    pub warmup: u64,
    /// Timeout of an operation in milliseconds
    #[arg(long, default_value_t = 10_000)]
    pub timeout_ms: u64,
    /// Seed of all random choices
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// Whether `--ladder` will choose the rates.
    #[arg(skip)]
    pub is_ladder: bool,
}

impl LoadArgs {
    /// The name of the workload or of the trace. That of a file has no directory.
    pub fn workload_name(&self) -> Option<&str> {
        let trace = self.trace.as_ref().and_then(|path| path.to_str());
        self.workload.as_deref().or(trace)?.rsplit('/').next()
    }

    /// Replaces the flags that a predefined read/write workload determines.
    pub(super) fn apply_load(&mut self, load: LoadSpec) {
        let load = load.scaled(self.scale);
        self.depth = load.depth;
        self.keys = load.keys;
        self.dist = load.dist;
        self.reads = load.reads.unwrap_or(self.reads);

        // For the other settings, the command line takes precedence.
        self.conns = self.clients.unwrap_or(load.conns);
        self.value_size.get_or_insert(Sizes::fixed(load.value_size));
        self.key_size = self.key_size.or(load.key_size);
        self.watchers = self.watchers.or(load.watchers);
        self.read_mode = self.read_mode.or(load.read_mode);
        self.spread = self.spread.or(Some(load.spread));
        if self.rate == 0.0 && self.phases.is_empty() && !self.is_ladder {
            self.rate = load.rate;
        }
    }

    /// Replaces the flags that a scripted workload determines.
    pub(super) fn apply_job(&mut self, job: Job, default_clients: usize) -> Result<()> {
        ensure!(self.value_size.is_none(), "this workload is scripted and accepts no --value-size");
        self.apply_job_rate(job)?;

        let clients = self.clients.unwrap_or(default_clients);
        self.conns = self.connections.unwrap_or(job.default_connections(clients)).max(1);
        self.depth = clients.div_ceil(self.conns);
        self.value_size = Some(Sizes::fixed(job.value_size()));
        Ok(())
    }

    fn apply_job_rate(&mut self, job: Job) -> Result<()> {
        const RATE_MIN: f64 = 0.01;
        let Some((default_rate, rate_max)) = job.rates() else {
            ensure!(
                self.rate == 0.0,
                "this workload is scripted and has no rate; leave --rate out"
            );
            return Ok(());
        };

        if self.rate == 0.0 {
            self.rate = default_rate;
        }
        ensure!(
            (RATE_MIN..=rate_max).contains(&self.rate),
            "this workload needs a --rate between {RATE_MIN} and {rate_max}"
        );
        Ok(())
    }
}
