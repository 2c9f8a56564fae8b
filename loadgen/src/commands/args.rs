//! The command-line arguments of `run`, which `compare` and `suite` share, and of the small
//! commands.

use std::path::PathBuf;

use anyhow::{Context, Result, anyhow};
use clap::{Args, Parser};

use crate::commands::ladder::Objective;
use crate::drivers::security::Credentials;
use crate::hosts::inventory::HostArgs;
use crate::plan::Plan;
use crate::plan::args::{FaultArgs, LoadArgs, TargetArgs};
use crate::types::{Exit, Failure, OrExit, Protocol};

#[derive(Args, Clone, Debug)]
pub struct RunArgs {
    #[command(flatten)]
    pub target: TargetArgs,
    #[command(flatten)]
    pub measure: MeasureArgs,
    /// Write result.json, histogram logs, percentiles and the time series to this new directory
    #[arg(long, value_name = "DIR")]
    pub results: Option<PathBuf>,

    /// Print one JSON object instead of a table
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    pub hosts: HostArgs,
    /// Run nothing, but print a Kubernetes Job with this image, in which --procs pods generate the
    /// load
    #[arg(long, value_name = "IMAGE")]
    #[arg(conflicts_with_all = ["hosts", "inventory", "system", "cluster"])]
    #[arg(conflicts_with_all = ["user", "token", "results"])]
    pub print_job: Option<String>,
    /// The address of the first pod of that Job
    #[arg(long, hide = true)]
    pub job_coordinator: Option<String>,
}

/// The flags of one load in a suite file. A later flag overrides an earlier one.
#[derive(Parser)]
#[command(args_override_self = true, disable_help_flag = true)]
pub struct LoadLine {
    #[arg(long)]
    target: Option<Protocol>,
    #[command(flatten)]
    credentials: Credentials,
    #[command(flatten)]
    measure: MeasureArgs,
}

/// Parses flags from a suite file.
pub fn parse_flags<T: Parser>(flags: &str) -> Result<T> {
    let words = shlex::split(flags).with_context(|| format!("{flags:?} has an unclosed quote"))?;
    T::try_parse_from([String::new()].into_iter().chain(words)).map_err(|error| {
        let text = error.to_string();
        let reason = text.split("\n\nUsage").next().unwrap_or_default();
        anyhow!("{}", reason.trim_start_matches("error: "))
    })
}

impl LoadLine {
    pub fn parse_for(protocol: Protocol, flags: &str) -> Result<(TargetArgs, MeasureArgs)> {
        let LoadLine { target, credentials, mut measure } = parse_flags(flags)?;
        let target = target.or(Some(protocol));

        if target == Some(Protocol::Zk)
            && let Some(prefix) = &mut measure.load.prefix
            && !prefix.starts_with('/')
        {
            prefix.insert(0, '/');
        }
        Ok((TargetArgs { target, credentials, ..TargetArgs::default() }, measure))
    }
}

/// What one measurement does.
#[derive(Args, Clone, Debug)]
pub struct MeasureArgs {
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

    /// First measure this client's maximum rate against a null server, for this many seconds
    #[arg(long, value_name = "SECS", default_value_t = 0)]
    pub ceiling: u64,

    /// Find the highest rate that meets this objective, such as p99<=5ms. Runs a closed loop first,
    /// then open loops at fractions of its rate
    #[arg(long, value_name = "OBJECTIVE")]
    #[arg(conflicts_with_all = ["rate", "phases", "check", "fault", "fault_cmd", "ceiling"])]
    pub ladder: Option<Objective>,

    /// With --repeatable: run the load for this long before the first wait for quiet machines
    #[arg(long, value_name = "S", default_value_t = 5, requires = "repeatable")]
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    pub first_warmup_secs: u64,
    /// With --repeatable: repeat a disturbed window at most this many times
    #[arg(long, value_name = "N", default_value_t = 4, requires = "repeatable")]
    pub max_repeats: usize,
    /// With --repeatable: wait at most this long for quiet machines before each window
    #[arg(long, value_name = "S", default_value_t = 60, requires = "repeatable")]
    pub max_wait_secs: u64,
}

impl MeasureArgs {
    pub fn load_args(&self) -> LoadArgs {
        LoadArgs { is_ladder: self.ladder.is_some(), ..self.load.clone() }
    }

    pub fn plan(&self, target: &TargetArgs) -> Result<Plan, Failure> {
        let plan = Plan::from_run_args(target, &self.load_args(), &self.fault, self.check);
        plan.and_then(Plan::choose_servers).or_exit(Exit::Usage)
    }
}

#[derive(Args, Debug)]
pub struct EnvArgs {
    /// Directory for the servers' data. Selects the disk to describe
    #[arg(long, default_value = ".")]
    pub data: PathBuf,
}

#[derive(Args, Debug)]
pub struct VerifyArgs {
    /// The history file, as JSON lines with the fields client, op, key, value, start_ns, end_ns,
    /// outcome, revision
    pub file: PathBuf,
    /// Check nothing, but print the history in this format
    #[arg(long, value_name = "FORMAT", conflicts_with = "json")]
    pub export: Option<crate::check::export::Format>,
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
