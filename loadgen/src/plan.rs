//! `Plan`: the validated parameters of a run, with all addresses resolved.

pub mod args;
mod catalogue;
pub mod keys;
pub mod workload;

use std::net::SocketAddr;
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use anyhow::{Context, Result, bail};
use quorate_base::Rng;
use serde::{Deserialize, Serialize};

use crate::clock::{MILLI, SECOND, unique_run_id};
use crate::cluster::file::read_cluster;
pub use crate::cluster::file::resolve;
use crate::cluster::leader::Node;
use crate::drivers::security::{Credentials, SecurityConfig};
use crate::drivers::{RequestSpec, STAMP_LEN};
use crate::hosts::inventory::LoadHosts;
use crate::hosts::{Host, Process};
use crate::plan::keys::Distribution;
use crate::plan::workload::{Scale, WorkloadKind};
use crate::types::{DnsRecordType, FaultKind, Job, Protocol, ReadMode, ServerSelection, WriteKind};

const KEY_DIGITS: usize = 8;
const CONNS_MAX: usize = 100_000;
const DEPTH_MAX: usize = 1 << 20;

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

/// A fault to inject into the servers during the measurement window.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Fault {
    pub kind: Option<FaultKind>,
    /// The time of the injection, in seconds since the start of the window.
    #[serde(rename = "at")]
    pub at_secs: f64,
    pub pause_secs: f64,
    pub command: Option<String>,
}

/// A constant-rate segment of an open-loop schedule. `interval` is the mean time between
/// operations, and `until` is the end time, both in nanoseconds.
#[derive(Clone, Copy, Debug)]
pub struct RateSegment {
    pub interval: f64,
    pub until: u64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Plan {
    pub workload: Option<String>,
    pub scale: Option<Scale>,
    /// A scripted workload that replaces the plain reads and writes.
    pub job: Option<Job>,
    pub target: Protocol,
    /// The servers that the clients use.
    pub servers: Vec<SocketAddr>,
    #[serde(skip)]
    pub processes: Vec<Process>,
    #[serde(skip)]
    pub load_hosts: LoadHosts,
    /// Which of the servers the clients connect to.
    pub spread: ServerSelection,
    /// All servers that `--cluster` lists. Empty without that flag.
    #[serde(skip)]
    pub nodes: Vec<Node>,
    pub fault: Option<Fault>,
    /// The workload's default fault. A fault on the command line overrides this default.
    pub default_fault: Option<FaultKind>,
    #[serde(skip)]
    pub restart_cmd: Option<String>,
    #[serde(skip)]
    pub snapshot_cmd: Option<String>,
    pub conns: usize,
    /// The maximum number of outstanding operations per connection.
    pub depth: usize,
    /// The number of clients that watch all keys during the run.
    #[serde(default)]
    pub watchers: usize,
    pub threads: usize,
    /// The number of processes on all load hosts together.
    pub procs: usize,
    #[serde(default)]
    pub realtime: bool,
    pub rate: f64,
    pub phases: Vec<Phase>,
    pub poisson: bool,
    #[serde(default)]
    pub tick_us: u16,
    #[serde(default)]
    pub busy_poll_us: u32,
    #[serde(default)]
    pub explain: bool,
    pub keys: u64,
    pub prefix: String,
    pub key_size: usize,
    pub value_size: usize,
    pub dist: Distribution,
    /// The percentage of reads.
    pub reads: f64,
    pub read_mode: ReadMode,
    #[serde(default)]
    pub record: DnsRecordType,
    pub writes: WriteKind,
    /// The number of writes per request.
    pub batch: usize,
    pub preload: bool,
    pub secs: u64,
    pub warmup: u64,
    pub timeout_ms: u64,
    pub seed: u64,
    pub tls: bool,
    pub authenticated: bool,
    #[serde(skip)]
    pub security: SecurityConfig,
    /// The TLS and login flags, from which child processes rebuild `security`.
    #[serde(skip)]
    pub credentials: Credentials,
    /// The servers' names as given on the command line, each with its resolved address.
    #[serde(skip)]
    pub server_names: Vec<(String, SocketAddr)>,
}

impl Plan {
    /// Builds a plan from all flags, including those for faults. If `checks_history` is set, it
    /// also rejects flags that would make the history of the run impossible to check.
    pub fn from_run_args(
        target_args: &args::TargetArgs,
        load: &args::LoadArgs,
        fault: &args::FaultArgs,
        checks_history: bool,
    ) -> Result<Plan> {
        if checks_history && load.value_size < STAMP_LEN {
            bail!(
                "--check needs --value-size {STAMP_LEN} or more: each value carries a unique number"
            );
        }
        if checks_history && load.batch != 1 {
            bail!(
                "--check and --batch cannot be combined: the history records one key per operation"
            );
        }
        if checks_history && load.no_preload {
            bail!(
                "--check needs the preload: every value must have been written within the history"
            );
        }
        let mut plan = Plan::from_args(target_args, load)?;
        if checks_history && (plan.writes != WriteKind::Update || !plan.target.has_reads()) {
            bail!(
                "--check supports only plain writes and reads, which this workload or target does \
                 not have"
            );
        }
        if !(0.0..=86_400.0).contains(&fault.pause_secs) {
            bail!("--pause-secs {} is not between 0 and a day", fault.pause_secs);
        }
        if let Some(at_secs) = fault.fault_at {
            if fault.fault.is_none() && fault.fault_cmd.is_none() {
                bail!("--fault-at needs --fault or --fault-cmd");
            }
            if at_secs < 0.0 || at_secs >= plan.secs as f64 {
                bail!("--fault-at {at_secs} lies outside of the window of {} s", plan.secs);
            }
            if fault.fault.is_some() && plan.nodes.is_empty() {
                bail!("--fault needs the pids from --cluster; otherwise use --fault-cmd");
            }
            let fault_kind = fault.fault;
            let command = fault.fault_cmd.clone();
            let pause_secs = fault.pause_secs;
            plan.fault = Some(Fault { kind: fault_kind, at_secs, pause_secs, command });
        }
        let can_restart = fault.restart_cmd.is_some() || !target_args.nodes.is_empty();
        let fault_kind = plan.fault.as_ref().and_then(|fault| fault.kind).or(plan.default_fault);
        let nodes_min = if fault_kind == Some(FaultKind::FollowerOutage) { 2 } else { 1 };
        if fault_kind.is_some_and(FaultKind::needs_restart)
            && (plan.nodes.len() < nodes_min || !can_restart)
        {
            bail!("this fault needs --cluster with several nodes, and --restart-cmd");
        }
        if let (None, Some(fault_kind)) = (&plan.fault, plan.default_fault) {
            let at_secs = plan.secs as f64 / 10.0;
            plan.fault = Some(Fault {
                kind: Some(fault_kind),
                at_secs,
                pause_secs: fault.pause_secs,
                command: None,
            });
        }
        if plan.workload.as_deref() == Some("compact-load") && fault.fault_cmd.is_none() {
            bail!("this workload needs --fault-at and a --fault-cmd that compacts");
        }
        if plan.job == Some(Job::Restart) && (plan.nodes.is_empty() || !can_restart) {
            bail!("this workload needs --cluster and --restart-cmd");
        }
        if plan.job == Some(Job::ReconnectStorm)
            && plan.nodes.iter().filter(|node| node.process.is_some()).count() < 2
        {
            bail!("this workload kills a follower: it needs --cluster with several nodes");
        }
        plan.restart_cmd = fault.restart_cmd.clone();
        plan.snapshot_cmd = fault.snapshot_cmd.clone();
        if plan.workload.as_deref() == Some("restart-snap") && plan.snapshot_cmd.is_none() {
            bail!("this workload needs --snapshot-cmd");
        }
        Ok(plan)
    }

    pub fn from_args(target_args: &args::TargetArgs, load_args: &args::LoadArgs) -> Result<Plan> {
        let mut args = load_args.clone();
        let target = target_args.protocol();
        if target == Protocol::Dns {
            // The DNS workload is read-only and queries a single service.
            args.keys = 1;
            args.reads = 100.0;
        }
        let mut job = None;
        let mut fault_kind = None;
        let mut writes = WriteKind::default();
        match load_args
            .workload
            .as_deref()
            .map(workload::find)
            .transpose()?
            .map(|workload| workload.kind)
        {
            Some(WorkloadKind::LoadSpec(load)) => {
                let load = load.scaled(load_args.scale);
                args.conns = load_args.clients.unwrap_or(load.conns);
                args.depth = load.depth;
                args.keys = load.keys;
                args.value_size = load.value_size;
                args.dist = load.dist;
                args.key_size = load_args.key_size.or(load.key_size);
                args.watchers = load_args.watchers.or(load.watchers);
                args.reads = load.reads.unwrap_or(load_args.reads);
                args.read_mode = load_args.read_mode.or(load.read_mode);
                args.spread = load_args.spread.or(Some(load.spread));
                fault_kind = load.fault_kind;
                writes = load.writes;
                if args.rate == 0.0 && args.phases.is_empty() {
                    args.rate = load.rate;
                }
            }
            Some(WorkloadKind::Job(job_kind, clients)) => {
                let clients = load_args.clients.unwrap_or(clients);
                args.conns =
                    load_args.connections.unwrap_or(job_kind.default_connections(clients)).max(1);
                args.depth = clients.div_ceil(args.conns);
                args.value_size = job_kind.value_size();
                job = Some(job_kind);
            }
            None => {}
        }
        let (nodes, processes) = match &target_args.cluster {
            Some(file) => read_cluster(file, target, &target_args.ssh)?,
            None => {
                let local =
                    target_args.pids.iter().map(|pid| Process::existing(Host::local(), *pid, None));
                let started = target_args.nodes.iter().filter_map(|node| node.process.clone());
                (target_args.nodes.clone(), started.chain(local).collect())
            }
        };
        let named_servers = target_args.servers.iter().map(|name| resolve(name));
        let servers: Vec<SocketAddr> = named_servers
            .chain(nodes.iter().map(|node| Ok(node.address)))
            .collect::<Result<_>>()?;
        let server_names: Vec<(String, SocketAddr)> =
            target_args.servers.iter().cloned().zip(servers.iter().copied()).collect();
        let security = SecurityConfig::load(&target_args.credentials, target, &server_names)?;
        let mut prefix = args.prefix.clone().unwrap_or_else(|| target.default_prefix().into());
        if is_insert_only(writes, args.reads) {
            // Give each run its own prefix, so that its keys are new. Shorten the run id to whole
            // seconds, because longer keys would affect the results.
            prefix.push_str(&format!("{}-", unique_run_id() / 1_000_000));
        }
        let min_key_digits = args.keys.saturating_sub(1).max(1).ilog10() as usize + 1;
        let key_size = args.key_size.unwrap_or(prefix.len() + KEY_DIGITS.max(min_key_digits));
        // A scripted workload runs in this process, and a load with few connections uses only the
        // first hosts.
        let mut load_hosts =
            if job.is_some() { LoadHosts::Local } else { target_args.load_hosts.clone() };
        if let LoadHosts::Listed(hosts) = &mut load_hosts {
            hosts.truncate((args.conns / (args.procs * args.threads).max(1)).max(1));
        }
        let plan = Plan {
            workload: args.workload.clone(),
            scale: args.workload.is_some().then_some(args.scale),
            job,
            target,
            servers,
            processes,
            spread: args.spread.unwrap_or_default(),
            nodes,
            fault: None,
            default_fault: fault_kind,
            restart_cmd: None,
            snapshot_cmd: None,
            conns: args.conns,
            depth: args.depth,
            watchers: args.watchers.unwrap_or(0),
            threads: args.threads,
            procs: args.procs
                * if let LoadHosts::Listed(hosts) = &load_hosts { hosts.len() } else { 1 },
            load_hosts,
            realtime: args.realtime,
            rate: args.rate,
            phases: args.phases.clone(),
            poisson: args.poisson,
            tick_us: args.tick_us,
            busy_poll_us: args.busy_poll_us,
            explain: args.explain,
            keys: args.keys,
            key_size,
            value_size: args.value_size,
            dist: args.dist,
            reads: args.reads,
            read_mode: args.read_mode.unwrap_or(target.default_read_mode()),
            record: args.record,
            writes,
            batch: args.batch,
            preload: !args.no_preload,
            secs: if args.phases.is_empty() {
                args.secs
            } else {
                args.phases.iter().map(|phase| phase.secs).sum()
            },
            warmup: args.warmup,
            timeout_ms: args.timeout_ms,
            seed: args.seed,
            tls: security.tls.is_some(),
            authenticated: security.user.is_some() || security.token.is_some(),
            security,
            credentials: target_args.credentials.clone(),
            server_names,
            prefix,
        };
        plan.validate(min_key_digits, args.is_ladder)?;
        Ok(plan)
    }

    fn validate(&self, min_key_digits: usize, is_ladder: bool) -> Result<()> {
        if self.conns == 0 || self.conns > CONNS_MAX {
            bail!("--conns {} is not between 1 and {CONNS_MAX}", self.conns);
        }
        if self.depth == 0 || self.depth > DEPTH_MAX {
            bail!("--depth {} is not between 1 and {DEPTH_MAX}", self.depth);
        }
        if self.threads == 0 || self.procs == 0 || self.total_threads() > self.conns {
            bail!(
                "--threads {} in --procs {} are not between 1 and --conns {}",
                self.threads,
                self.procs,
                self.conns
            );
        }
        if self.job.is_some() && (self.total_threads() > 1 || self.is_open_loop()) {
            bail!(
                "this workload is scripted and accepts no --threads, --procs, --rate or --phases"
            );
        }
        if self.depth > 1 && self.job.is_some_and(|job| !job.can_share_connections(self.target)) {
            bail!("--connections applies only to etcd watches and leases, and to Consul checks");
        }
        if self.target == Protocol::Dns
            && (self.tls || self.job.is_some() || self.writes != WriteKind::Update)
        {
            bail!(
                "the DNS target only looks up one service without TLS: it supports neither this \
                 workload nor --tls-ca"
            );
        }
        if !self.target.has_reads() && (self.reads > 0.0 || self.writes != WriteKind::Update) {
            bail!("--target {} supports only plain writes", self.target.name());
        }
        if self.target == Protocol::Frames
            && (self.key_size, self.value_size) != crate::drivers::rivals::FRAME_SIZES
        {
            bail!("--target frames needs --key-size 16 --value-size 100");
        }
        if let Some(error) = self.job.and_then(|job| job.unsupported_reason(self.target)) {
            bail!(error);
        }
        if !(0.0..=100.0).contains(&self.reads) {
            bail!("--reads {} is a percentage: 0 to 100", self.reads);
        }
        if self.rate < 0.0 || !self.rate.is_finite() {
            bail!("--rate {} is not a number of operations per second", self.rate);
        }
        if (self.poisson || self.tick_us > 0) && !self.is_open_loop() && !is_ladder {
            bail!("--poisson and --tick-us need an open loop: pass --rate");
        }
        if self.explain && self.secs > 75 {
            bail!(
                "--explain needs --secs of at most 75, because the servers keep no longer timeline"
            );
        }
        if self.keys == 0 || self.secs == 0 || self.timeout_ms == 0 {
            bail!("--keys, --secs and --timeout-ms must be at least 1");
        }
        if self.key_size < self.prefix.len() + min_key_digits {
            bail!(
                "--key-size {} is too small for the prefix {:?} and {min_key_digits} digits",
                self.key_size,
                self.prefix
            );
        }
        if self.batch != 1
            && (self.target != Protocol::Native || self.reads > 0.0 || self.batch == 0)
        {
            bail!("--batch supports only native writes: pass --target native --reads 0");
        }
        if self.writes == WriteKind::CompareAndSwap
            && !matches!(self.target, Protocol::Etcd | Protocol::Native)
        {
            bail!("this workload compares and writes in one request: --target etcd or native");
        }
        if self.watchers > 0 && !matches!(self.target, Protocol::Etcd | Protocol::Native) {
            bail!("--watchers needs prefix watches: --target etcd or native");
        }
        if self.watchers > 0 && !self.prefix.contains('/') {
            bail!(
                "--watchers needs a parent directory to watch, but --prefix {:?} contains no /",
                self.prefix
            );
        }
        if self.read_mode == ReadMode::Leased && self.target != Protocol::Consul {
            bail!("--read-mode leased is only for Consul; use local or linearizable");
        }
        if self.target == Protocol::Zk
            && (!self.prefix.starts_with('/') || self.prefix.contains("//"))
        {
            bail!("--prefix {:?}: a ZooKeeper path begins with one /", self.prefix);
        }
        Ok(())
    }

    /// Returns all servers, from the `--cluster` file if there is one, and otherwise from
    /// `self.servers`.
    pub fn all_nodes(&self) -> Vec<Node> {
        if !self.nodes.is_empty() {
            return self.nodes.clone();
        }
        let to_node =
            |(id, &address)| Node { id, process: None, address, admin: None, agent: None };
        (1..).zip(&self.servers).map(to_node).collect()
    }

    pub fn is_open_loop(&self) -> bool {
        self.rate > 0.0 || !self.phases.is_empty()
    }

    /// Whether every operation creates a new key, so that no keys have to be created before the
    /// run.
    pub fn is_insert_only(&self) -> bool {
        is_insert_only(self.writes, self.reads)
    }

    /// The number of logical clients of a job. Several clients may share one connection.
    pub fn client_count(&self) -> usize {
        self.conns * self.depth
    }

    pub fn total_threads(&self) -> usize {
        self.threads * self.procs
    }

    /// Returns the index of the phase that contains the given second of the measurement window.
    pub fn phase_at(&self, second: u64) -> Option<usize> {
        let mut end = 0;
        self.phases.iter().position(|phase| {
            end += phase.secs;
            second < end
        })
    }

    /// Returns the open-loop schedule of one thread, which sends an equal share of the total rate.
    /// The warm-up runs at the rate of the first phase.
    pub fn rate_segments(&self, warmup_start: u64) -> Vec<RateSegment> {
        let interval = |rate: f64| 1e9 * self.total_threads() as f64 / rate;
        let mut until = warmup_start + self.warmup * SECOND;
        if self.phases.is_empty() {
            return vec![RateSegment {
                interval: interval(self.rate),
                until: until + self.secs * SECOND,
            }];
        }
        let to_segment = |phase: &Phase| {
            until += phase.secs * SECOND;
            RateSegment { interval: interval(phase.rate), until }
        };
        self.phases.iter().map(to_segment).collect()
    }

    /// Converts a count for `Scale::Small` to this plan's scale.
    pub fn scale_up(&self, count: u64) -> u64 {
        if self.scale == Some(Scale::Full) { count * 10 } else { count }
    }

    pub fn timeout_ns(&self) -> u64 {
        self.timeout_ms * MILLI
    }

    pub fn request_spec(&self, records_history: bool) -> Arc<RequestSpec> {
        let mut rng = Rng::new(self.seed ^ 0x76616c7565);
        let value = (0..self.value_size).map(|_| b'a' + rng.below(26) as u8).collect();
        Arc::new(RequestSpec {
            protocol: self.target,
            prefix: self.prefix.clone(),
            key_digits: self.key_size - self.prefix.len(),
            key_count: self.keys,
            value,
            read_mode: self.read_mode,
            dns_record_type: self.record,
            records_history,
            batch_size: self.batch,
            seen_revisions: if self.writes == WriteKind::CompareAndSwap {
                (0..self.keys).map(|_| AtomicU64::new(0)).collect()
            } else {
                Arc::default()
            },
            security: self.security.clone(),
        })
    }
}

fn is_insert_only(writes: WriteKind, read_percent: f64) -> bool {
    writes == WriteKind::Insert && read_percent == 0.0
}

#[cfg(test)]
pub mod tests {
    use clap::Parser;

    use super::*;
    use crate::commands::args::{Cli, Command};

    pub fn plan(flags: &str) -> Result<Plan> {
        let command_line = format!("loadgen run --target zk --servers 127.0.0.1:2181 {flags}");
        let cli = Cli::try_parse_from(command_line.split_whitespace())?;
        let Command::Run(run) = cli.command else { panic!("not a run") };
        Plan::from_run_args(&run.target, &run.measure.load, &run.measure.fault, run.measure.check)
    }

    #[test]
    fn default_flags_give_a_valid_closed_loop_plan() {
        let plan = plan("").expect("valid");
        assert_eq!((plan.conns, plan.depth, plan.key_size), (32, 32, "/loadgen/k".len() + 8));
        assert!(!plan.is_open_loop());
    }

    #[test]
    fn insert_only_run_has_a_unique_prefix() {
        let insert_plan = plan("--workload dbt-write-1 --prefix /a/k").expect("valid");
        assert!(
            insert_plan.is_insert_only() && insert_plan.prefix.len() > "/a/k".len() + 9,
            "{}",
            insert_plan.prefix
        );
        let mixed_plan = plan("--workload ycsb-d --prefix /a/k").expect("valid");
        assert!(
            !mixed_plan.is_insert_only() && mixed_plan.prefix == "/a/k",
            "it reads preloaded keys"
        );
    }

    #[test]
    fn invalid_plan_is_rejected_with_a_reason() {
        for (flags, expected) in [
            ("--conns 0", "--conns"),
            ("--reads 101", "percentage"),
            ("--poisson", "--rate"),
            ("--tick-us 500", "--rate"),
            ("--threads 40 --conns 32", "--threads"),
            ("--key-size 5", "--key-size"),
            ("--prefix a/b", "begins with one /"),
            ("--secs 0", "--secs"),
            ("--procs 8 --conns 4", "--procs"),
            ("--phases 5x100", "SECONDS@RATE"),
            ("--phases 5@0", "SECONDS@RATE"),
            ("--workload fanout --procs 2", "is scripted"),
            ("--workload k8s-mix", "--target etcd"),
            ("--workload reconnect-storm", "--cluster with several nodes"),
        ] {
            let error = plan(flags).expect_err(flags).to_string();
            assert!(error.contains(expected), "{flags}: {error}");
        }
    }
}
