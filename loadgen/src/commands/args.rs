//! The command line.

use std::path::PathBuf;

use clap::{Args, Parser, Subcommand};

use crate::cluster::systems::Where;
use crate::commands::ladder::Objective;
use crate::plan::args::{Fault, Load, Place};
use crate::words::Protocol;

/// Loads ZooKeeper, etcd, Consul and quorate over their own protocols, and measures honestly.
#[derive(Parser, Debug)]
#[command(name = "loadgen", version, after_help = EXIT_CODES)]
pub struct Cli {
    #[command(subcommand)]
    pub command: Command,
}

const EXIT_CODES: &str = "Exit codes: 0 done, 1 a check failed, 2 usage, 3 cannot connect, \
4 partial (what was measured is printed), 5 invalid run (late sends, or the client was the limit)";

#[derive(Subcommand, Debug)]
pub enum Command {
    /// Put load on a cluster and measure it
    Run(Box<Run>),
    /// List the named workloads, with their sources and published figures
    List,
    /// Compare two systems, or two versions of one, in interleaved runs, with a confidence interval
    Compare(Box<Compare>),
    /// Make tables, charts or a static site from the raw files of results
    Report(crate::results::report::Report),
    /// Describe this machine, as the env.json of a results folder does
    Env(Env),
    /// Check a stored history again
    Verify(Verify),
    /// Measure the cost of thousands of idle ZooKeeper sessions
    Idle(Box<crate::sessions::Idle>),
    /// Run clients that misbehave, and see whether good clients notice
    Abuse(Box<crate::commands::abuse::Abuse>),
    /// Run a null server with constant valid responses, to find the client's maximum rate
    Null(Null),
    /// One process of a run with --procs
    #[command(hide = true)]
    Part,
}

#[derive(Args, Clone, Debug)]
pub struct Run {
    #[command(flatten)]
    pub place: Place,
    #[command(flatten)]
    pub load: Load,

    /// Record the history and check it: lost writes, revisions, real-time order, linearizability
    #[arg(long)]
    pub check: bool,
    /// Keep the history in this file, for `loadgen verify`
    #[arg(long, value_name = "FILE", requires = "check")]
    pub history: Option<PathBuf>,

    #[command(flatten)]
    pub fault: Fault,
    #[command(flatten)]
    pub programs: Where,

    /// First measure this client's maximum rate against a null server, for this many seconds
    #[arg(long, value_name = "SECS", default_value_t = 0)]
    pub ceiling: u64,
    /// Write result.json, histogram logs, percentiles and the series into this new folder
    #[arg(long, value_name = "DIR")]
    pub results: Option<PathBuf>,

    /// Find the highest rate that keeps this objective, such as p99<=5ms: a closed loop first, then open loops at shares
    /// of its rate
    #[arg(long, value_name = "OBJECTIVE", conflicts_with_all = ["rate", "phases", "check", "fault", "fault_cmd", "ceiling"])]
    pub ladder: Option<Objective>,

    /// Print one JSON object instead of a table
    #[arg(long)]
    pub json: bool,
}

#[derive(Args, Debug)]
pub struct Env {
    /// Folder for the servers' data; its disk is described
    #[arg(long, default_value = ".")]
    pub data: PathBuf,
}

#[derive(Args, Debug)]
pub struct Compare {
    /// One system: a name (quorate-native, quorate-zk, zookeeper, etcd, consul), which is then started on fresh data
    /// for every run; NAME@PROGRAM for a version of your choice, as in etcd@old/etcd (ZooKeeper: the folder that
    /// contains lib); or TARGET=CLUSTER.json of one that runs, as in native=quorate-data/cluster.json
    #[arg(long)]
    pub a: String,
    /// The other system, given in the same way
    #[arg(long)]
    pub b: String,
    /// Pairs of runs, in the order A B B A
    #[arg(long, default_value_t = 5)]
    pub pairs: usize,
    /// Leave out the two runs of A that show how much noise there is
    #[arg(long)]
    pub no_noise: bool,
    #[command(flatten)]
    pub load: Load,
    #[command(flatten)]
    pub place: Where,
    /// Keep each run's folder below this one, as runs/WORKLOAD/SYSTEM/PAIR
    #[arg(long, value_name = "DIR")]
    pub results: Option<PathBuf>,
    /// Print one JSON object instead of a table
    #[arg(long)]
    pub json: bool,
}

#[derive(Args, Debug)]
pub struct Verify {
    /// JSON lines: client, op, key, value, start_ns, end_ns, outcome, revision
    pub file: PathBuf,
    /// Print one JSON object
    #[arg(long)]
    pub json: bool,
}

#[derive(Args, Debug)]
pub struct Null {
    #[arg(long, value_enum)]
    pub protocol: Protocol,
    /// Address to listen on; with port 0 a free port is taken and printed
    #[arg(long, default_value = "127.0.0.1:0")]
    pub listen: String,
    /// Bytes of the value that reads return
    #[arg(long, default_value_t = 100)]
    pub value_size: usize,
    /// Stop answering once, this many seconds after the first operation
    #[arg(long, value_name = "S", requires = "stall_ms")]
    pub stall_at: Option<f64>,
    /// Milliseconds without answers
    #[arg(long, value_name = "N", requires = "stall_at")]
    pub stall_ms: Option<u64>,
}
