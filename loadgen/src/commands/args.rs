//! Command-line arguments.

use std::path::PathBuf;

use clap::{Args, Parser, Subcommand};

use crate::cluster::systems::ProgramPaths;
use crate::commands::ladder::Objective;
use crate::plan::args::{FaultArgs, LoadArgs, TargetArgs};
use crate::types::Protocol;

/// Benchmarks ZooKeeper, etcd, Consul and quorate over their own protocols.
#[derive(Parser, Debug)]
#[command(name = "loadgen", version, after_help = EXIT_CODES)]
pub struct Cli {
    #[command(subcommand)]
    pub command: Command,
}

const EXIT_CODES: &str = "Exit codes: 0 success, 1 a check failed, 2 usage error, 3 cannot connect, \
4 partial run (the measurements so far are printed), 5 invalid run (late sends, or the client was the bottleneck)";

#[derive(Subcommand, Debug)]
pub enum Command {
    /// Run a workload against a cluster and measure it
    Run(Box<RunArgs>),
    /// List the named workloads, with their sources and published results
    List,
    /// Compare two systems, or two versions of one, in interleaved runs, with a confidence interval
    Compare(Box<CompareArgs>),
    /// Generate tables, charts or a static site from raw result files
    Report(crate::results::report::ReportArgs),
    /// Print this machine's properties, in the format of env.json in a results directory
    Env(EnvArgs),
    /// Check a stored history again
    Verify(VerifyArgs),
    /// Measure the cost of thousands of idle ZooKeeper sessions
    Idle(Box<crate::sessions::IdleArgs>),
    /// Run abusive clients and measure their impact on well-behaved clients
    Abuse(Box<crate::commands::abuse::AbuseArgs>),
    /// Run a null server with constant valid responses, to find the client's maximum rate
    Null(NullArgs),
    /// Run as a child process of a run with --procs
    #[command(hide = true)]
    Worker,
}

#[derive(Args, Clone, Debug)]
pub struct RunArgs {
    #[command(flatten)]
    pub target: TargetArgs,
    #[command(flatten)]
    pub load: LoadArgs,

    /// Record the history and check it: lost writes, revisions, real-time order, linearizability
    #[arg(long)]
    pub check: bool,
    /// Keep the history in this file, for `loadgen verify`
    #[arg(long, value_name = "FILE", requires = "check")]
    pub history: Option<PathBuf>,

    #[command(flatten)]
    pub fault: FaultArgs,
    #[command(flatten)]
    pub programs: ProgramPaths,

    /// First measure this client's maximum rate against a null server, for this many seconds
    #[arg(long, value_name = "SECS", default_value_t = 0)]
    pub ceiling: u64,
    /// Write result.json, histogram logs, percentiles and the time series to this new directory
    #[arg(long, value_name = "DIR")]
    pub results: Option<PathBuf>,

    /// Find the highest rate that meets this objective, such as p99<=5ms. Runs a closed loop first, then open loops at fractions
    /// of its rate
    #[arg(long, value_name = "OBJECTIVE", conflicts_with_all = ["rate", "phases", "check", "fault", "fault_cmd", "ceiling"])]
    pub ladder: Option<Objective>,

    /// Print one JSON object instead of a table
    #[arg(long)]
    pub json: bool,
}

#[derive(Args, Debug)]
pub struct EnvArgs {
    /// Directory for the servers' data. Selects the disk to describe
    #[arg(long, default_value = ".")]
    pub data: PathBuf,
}

#[derive(Args, Debug)]
pub struct CompareArgs {
    /// The first system. NAME (quorate-native, quorate-zk, quorate-etcd, quorate-consul, zookeeper, etcd, consul) starts a fresh
    /// cluster for every run.
    /// NAME@PROGRAM selects the binary, as in etcd@old/etcd (for ZooKeeper, the directory that contains lib). TARGET=CLUSTER.json
    /// uses a running cluster, as in native=quorate-data/cluster.json
    #[arg(long)]
    pub a: String,
    /// The second system, in the same format as --a
    #[arg(long)]
    pub b: String,
    /// Pairs of runs, in the order A B B A
    #[arg(long, default_value_t = 5)]
    pub pairs: usize,
    /// Skip the two extra runs of A that estimate the noise
    #[arg(long)]
    pub no_noise: bool,
    #[command(flatten)]
    pub load: LoadArgs,
    #[command(flatten)]
    pub programs: ProgramPaths,
    /// Store each run's results in this directory, as runs/WORKLOAD/SYSTEM/PAIR
    #[arg(long, value_name = "DIR")]
    pub results: Option<PathBuf>,
    /// Print one JSON object instead of a table
    #[arg(long)]
    pub json: bool,
}

#[derive(Args, Debug)]
pub struct VerifyArgs {
    /// The history file, as JSON lines with the fields client, op, key, value, start_ns, end_ns, outcome, revision
    pub file: PathBuf,
    /// Print one JSON object
    #[arg(long)]
    pub json: bool,
}

#[derive(Args, Debug)]
pub struct NullArgs {
    #[arg(long, value_enum)]
    pub protocol: Protocol,
    /// Address to listen on; with port 0 a free port is taken and printed
    #[arg(long, default_value = "127.0.0.1:0")]
    pub listen: String,
    /// Size in bytes of the value that reads return
    #[arg(long, default_value_t = 100)]
    pub value_size: usize,
    /// Stall once, this many seconds after the first operation
    #[arg(long, value_name = "S", requires = "stall_ms")]
    pub stall_at: Option<f64>,
    /// Duration of the stall in milliseconds
    #[arg(long, value_name = "N", requires = "stall_at")]
    pub stall_ms: Option<u64>,
}
