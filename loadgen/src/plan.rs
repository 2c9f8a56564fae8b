//! `Plan`: the validated parameters of a run, with all addresses resolved.
//!
//! Each part of a plan checks its own flags, and `Plan` checks that the parts fit together. All
//! fields are private, so a plan that exists is valid.

pub mod args;
pub mod catalogue;
mod clients;
pub mod faults;
mod key_space;
pub mod keys;
pub mod mix;
mod operations;
pub mod replay;
pub mod schedule;
mod servers;
pub mod workload;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use anyhow::{Result, bail};
use args::{FaultArgs, LoadArgs, TargetArgs};
use clients::Clients;
use faults::Faults;
use key_space::KeySpace;
use mix::Mix;
use operations::Operations;
use quorate_base::Rng;
use replay::Replay;
use schedule::Schedule;
use serde::{Deserialize, Serialize};
use servers::Servers;
use workload::WorkloadKind;

use crate::drivers::security::Credentials;
use crate::drivers::{RequestSpec, STAMP_LEN};
use crate::hosts::Process;
use crate::hosts::inventory::LoadHosts;
use crate::plan::workload::Scale;
use crate::types::{Job, Protocol, WriteKind};

/// The servers' timelines, which `--explain` reads, cover this many seconds.
const EXPLAINED_SECS_MAX: u64 = 75;

/// Result files and worker processes get a plan as one flat JSON object.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Plan {
    workload: Option<String>,
    scale: Option<Scale>,
    job: Option<Job>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    replay: Option<Replay>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    mix: Option<Mix>,
    #[serde(flatten)]
    servers: Servers,
    #[serde(flatten)]
    clients: Clients,
    #[serde(flatten)]
    schedule: Schedule,
    #[serde(flatten)]
    keys: KeySpace,
    #[serde(flatten)]
    ops: Operations,
    #[serde(flatten)]
    faults: Faults,
    explain: bool,
    repeatable: bool,
    seed: u64,
}

impl Plan {
    /// Builds a plan from all flags, including those for faults. If `checks_history` is set, it
    /// also rejects flags that would make the history of the run impossible to check.
    pub fn from_run_args(
        target: &TargetArgs,
        load: &LoadArgs,
        fault: &FaultArgs,
        checks_history: bool,
    ) -> Result<Plan> {
        if checks_history {
            check_history_flags(load)?;
        }

        let mut plan = Plan::from_args(target, load)?;
        let has_plain_ops = plan.ops.write_kind() == WriteKind::Update
            && plan.protocol().has_reads()
            && plan.mix.is_none();
        if checks_history && !has_plain_ops {
            bail!(
                "--check supports only plain writes and reads, which this workload or target does \
                 not have"
            );
        }

        let can_restart = fault.restart_cmd.is_some() || !target.nodes.is_empty();
        plan.faults.schedule(
            fault,
            plan.schedule.secs(),
            plan.servers.nodes().len(),
            can_restart,
        )?;
        plan.check_server_control(fault, can_restart)?;
        Ok(plan)
    }

    /// Builds a plan that injects no fault.
    pub fn from_args(target: &TargetArgs, load: &LoadArgs) -> Result<Plan> {
        let protocol = target.protocol();
        let mut args = load.clone();
        if protocol == Protocol::Dns {
            // The DNS workload is read-only and queries a single service.
            args.keys = 1;
            args.reads = 100.0;
        }

        let replay = load.trace.as_ref().map(|path| Replay::new(path, load, target)).transpose()?;
        if let Some(replay) = &replay {
            replay.apply_to(&mut args);
        }

        let file = args.workload.as_deref().map(catalogue::file).transpose()?.flatten();
        let mix = file.map(|file| file.parse_for(protocol)?.with_flags(&mut args, protocol));
        let mix = mix.transpose()?;

        let name = args.workload.as_deref().filter(|_| mix.is_none());
        let workload = name.map(catalogue::find).transpose()?;
        let (job, default_fault, write_kind) = match workload.map(|workload| workload.kind) {
            Some(WorkloadKind::LoadSpec(load)) => {
                args.apply_load(load);
                (None, load.fault_kind, load.writes)
            }
            Some(WorkloadKind::Job(job, default_clients)) => {
                args.apply_job(job, default_clients)?;
                (Some(job), None, WriteKind::Update)
            }
            Some(WorkloadKind::File(_)) | None => (None, None, WriteKind::Update),
        };

        let servers = Servers::new(target, args.spread.unwrap_or_default())?;
        if protocol == Protocol::Dns
            && (servers.uses_tls() || job.is_some() || write_kind != WriteKind::Update)
        {
            bail!(
                "the DNS target only looks up one service without TLS: it supports neither this \
                 workload nor --tls-ca"
            );
        }

        // A scripted workload runs in one process.
        let hosts = match (job, &target.load_hosts) {
            (None, hosts) => hosts.clone(),
            (Some(job), LoadHosts::Listed(hosts)) if !job.needs_coordinator() => {
                LoadHosts::Listed(hosts[..1].to_vec())
            }
            (Some(_), _) => LoadHosts::Local,
        };
        let clients = Clients::new(&args, hosts)?;
        let ops = Operations::new(&args, write_kind, protocol)?;
        let plan = Plan {
            workload: args.workload_name().map(String::from),
            scale: args.workload.is_some().then_some(args.scale),
            job,
            replay,
            mix,
            servers,
            clients,
            schedule: Schedule::new(&args)?,
            keys: KeySpace::new(&args, protocol, ops.is_insert_only())?,
            ops,
            faults: Faults::with_default(default_fault),
            explain: args.explain,
            repeatable: args.repeatable,
            seed: args.seed,
        };

        plan.check_job()?;
        plan.check_observers()?;
        Ok(plan)
    }

    fn check_job(&self) -> Result<()> {
        let Some(job) = self.job else { return Ok(()) };

        let schedule = &self.schedule;
        let is_uneven =
            !schedule.phases().is_empty() || schedule.is_poisson() || schedule.tick_us() > 0;
        if self.clients.total_threads() > 1 || is_uneven {
            bail!(
                "this workload is scripted and accepts no --threads, --procs, --phases, --poisson \
                 or --tick-us"
            );
        }
        if self.clients.depth() > 1 && !job.can_share_connections(self.protocol()) {
            bail!("--connections applies only to etcd watches and leases, and to Consul checks");
        }
        let is_remote = self.servers.addresses().iter().any(|server| !server.ip().is_loopback());
        if job.needs_second_address() && is_remote && self.clients.second_address().is_loopback() {
            bail!(
                "the clients of this workload connect from two addresses; give the load host \
                 another one, and pass it as --second-address"
            );
        }
        if let Some(reason) = job.unsupported_reason(self.protocol()) {
            bail!(reason);
        }
        Ok(())
    }

    /// Checks the needs of `--explain` and `--watchers`.
    fn check_observers(&self) -> Result<()> {
        if self.explain && self.schedule.secs() > EXPLAINED_SECS_MAX {
            bail!(
                "--explain needs --secs of at most {EXPLAINED_SECS_MAX}, because the servers keep \
                 no longer timeline"
            );
        }

        let has_watchers = self.clients.watchers() > 0;
        if has_watchers && !matches!(self.protocol(), Protocol::Etcd | Protocol::Native) {
            bail!("--watchers needs prefix watches: --target etcd or native");
        }
        if has_watchers && self.keys.parent().is_none() {
            bail!(
                "--watchers needs a parent directory to watch, but --prefix {:?} contains no /",
                self.keys.prefix()
            );
        }
        Ok(())
    }

    /// Checks that loadgen can compact, kill or restart the servers, if the workload does that.
    fn check_server_control(&self, fault: &FaultArgs, can_restart: bool) -> Result<()> {
        let nodes = self.servers.nodes();
        let process_count = nodes.iter().filter(|node| node.process.is_some()).count();

        if self.workload() == Some("compact-load") && fault.fault_cmd.is_none() {
            bail!("this workload needs --fault-at and a --fault-cmd that compacts");
        }
        if self.job == Some(Job::Restart) && (nodes.is_empty() || !can_restart) {
            bail!("this workload needs --cluster and --restart-cmd");
        }
        if self.job == Some(Job::ReconnectStorm) && process_count < 2 {
            bail!("this workload kills a follower: it needs --cluster with several nodes");
        }
        if self.workload() == Some("restart-snap") && fault.snapshot_cmd.is_none() {
            bail!("this workload needs --snapshot-cmd");
        }
        Ok(())
    }

    /// The name of the predefined workload or of the workload file, if the run uses one.
    pub fn workload(&self) -> Option<&str> {
        self.workload.as_deref()
    }

    /// The scripted workload that replaces the plain reads and writes, if there is one.
    pub fn job(&self) -> Option<Job> {
        self.job
    }

    /// The trace that replaces the plain reads and writes, if there is one.
    pub fn replay(&self) -> Option<&Replay> {
        self.replay.as_ref()
    }

    /// The contents of the workload file that replaces the plain reads and writes, if there is one.
    pub fn mix(&self) -> Option<&Mix> {
        self.mix.as_ref()
    }

    pub fn protocol(&self) -> Protocol {
        self.servers.protocol()
    }

    pub fn servers(&self) -> &Servers {
        &self.servers
    }

    pub fn clients(&self) -> &Clients {
        &self.clients
    }

    pub fn schedule(&self) -> &Schedule {
        &self.schedule
    }

    pub fn keys(&self) -> &KeySpace {
        &self.keys
    }

    pub fn ops(&self) -> &Operations {
        &self.ops
    }

    pub fn faults(&self) -> &Faults {
        &self.faults
    }

    /// Whether the run attributes its slowest writes to causes.
    pub fn explains_tail(&self) -> bool {
        self.explain
    }

    /// Whether the run records the pauses of its machines.
    pub fn is_repeatable(&self) -> bool {
        self.repeatable
    }

    pub fn seed(&self) -> u64 {
        self.seed
    }

    pub fn is_full_scale(&self) -> bool {
        self.scale == Some(Scale::Full)
    }

    /// Converts a count for `Scale::Small` to this plan's scale.
    pub fn scale_up(&self, count: u64) -> u64 {
        if self.is_full_scale() { count * 10 } else { count }
    }

    pub fn request_spec(&self, records_history: bool) -> Arc<RequestSpec> {
        let mut rng = Rng::new(self.seed ^ 0x76616c7565);
        let value = (0..self.keys.value_size()).map(|_| b'a' + rng.below(26) as u8).collect();

        let seen_revisions = match self.ops.write_kind() {
            WriteKind::CompareAndSwap => {
                (0..self.keys.count()).map(|_| AtomicU64::new(0)).collect()
            }
            _ => Arc::default(),
        };

        Arc::new(RequestSpec {
            protocol: self.protocol(),
            prefix: self.keys.prefix().into(),
            key_digits: self.keys.digits(),
            key_count: self.keys.count(),
            value,
            value_sizes: self.keys.value_sizes().clone(),
            read_mode: self.ops.read_mode(),
            dns_record_type: self.ops.dns_record_type(),
            records_history,
            batch_size: self.ops.batch_size(),
            seen_revisions,
            security: self.servers.security().clone(),
        })
    }
}

/// The plans that derive from another. Each change keeps the plan valid.
impl Plan {
    /// Restricts the clients to the leader or to the followers, if `--spread` asks for that.
    pub fn choose_servers(mut self) -> Result<Plan> {
        self.servers.apply_spread()?;
        Ok(self)
    }

    /// Loads the TLS and login settings in a worker process, because a serialized plan omits them.
    pub fn reload_security(
        &mut self,
        credentials: &Credentials,
        server_names: &[(String, SocketAddr)],
    ) -> Result<()> {
        self.servers.reload_security(credentials, server_names)
    }

    /// Names the servers' processes on a load host, because a serialized plan omits them.
    pub fn set_processes(&mut self, processes: Vec<Process>) {
        self.servers.set_processes(processes);
    }

    pub fn without_preload(&self) -> Plan {
        let mut plan = self.clone();
        plan.keys.skip_preload();
        plan
    }

    /// The same load as an open loop, on keys that already exist.
    pub fn at_rate(&self, rate: f64) -> Plan {
        if let Some(replay) = &self.replay {
            return self.with_replay(replay.at_rate(rate));
        }

        let mut plan = self.without_preload();
        plan.schedule.set_rate(rate);
        plan
    }

    /// The same trace with other settings. The schedule follows them.
    pub fn with_replay(&self, replay: Replay) -> Plan {
        let mut plan = self.clone();
        if self.replay.as_ref().is_some_and(|old| old.times() != replay.times()) {
            plan.schedule.set_window(replay.rate(), replay.secs());
        }
        Plan { replay: Some(replay), ..plan }
    }

    /// A plan that contacts only `server`, and reads that server's local state.
    pub fn for_server(&self, server: SocketAddr) -> Plan {
        let mut plan = self.clone();
        plan.servers.restrict_to(server);
        plan.ops.read_locally();
        plan
    }

    /// The same operations in a closed loop of `secs` seconds against a null server.
    pub fn for_null_server(&self, address: SocketAddr, process: Process, secs: u64) -> Plan {
        let mut plan = Plan {
            job: None,
            replay: None,
            schedule: Schedule::closed_loop(secs),
            faults: Faults::default(),
            explain: false,
            repeatable: false,
            ..self.without_preload()
        };
        plan.servers.replace(address, process);
        plan.clients.remove_watchers();
        plan
    }

    /// The same load for `secs` seconds, without a fault.
    pub fn for_warmup(&self, secs: u64) -> Plan {
        Plan {
            schedule: self.schedule.for_warmup(secs),
            faults: Faults::default(),
            explain: false,
            repeatable: false,
            ..self.clone()
        }
    }

    /// Plain writes in a closed loop, with which a job fills the servers' logs.
    pub fn for_filling(&self, depth: usize) -> Plan {
        let schedule = Schedule::closed_loop(self.schedule.secs());
        let mut plan = Plan { job: None, schedule, ..self.clone() };
        plan.clients.set_depth(depth);
        plan.ops.remove_reads();
        plan
    }
}

fn check_history_flags(load: &LoadArgs) -> Result<()> {
    if load.trace.is_some() {
        bail!("--check and --trace cannot be combined: a replay compares outcomes instead");
    }
    if load.value_size.as_ref().is_some_and(|sizes| sizes.smallest() < STAMP_LEN) {
        bail!("--check needs --value-size {STAMP_LEN} or more: each value carries a unique number");
    }
    if load.batch != 1 {
        bail!("--check and --batch cannot be combined: the history records one key per operation");
    }
    if load.no_preload {
        bail!("--check needs the preload: every value must have been written within the history");
    }
    Ok(())
}

#[cfg(test)]
pub mod tests {
    use clap::Parser;

    use super::*;
    use crate::commands::{Cli, Command};

    pub fn plan(flags: &str) -> Result<Plan> {
        let command_line = format!("loadgen run --target zk --servers 127.0.0.1:2181 {flags}");
        let cli = Cli::try_parse_from(command_line.split_whitespace())?;
        let Command::Run(run) = cli.command else { panic!("not a run") };
        Plan::from_run_args(&run.target, &run.measure.load, &run.measure.fault, run.measure.check)
    }

    #[test]
    fn default_flags_give_a_valid_closed_loop_plan() {
        let plan = plan("").expect("valid");
        assert_eq!((plan.clients().conns(), plan.clients().depth()), (32, 32));
        assert_eq!(plan.keys().digits(), 8);
        assert!(!plan.schedule().is_open_loop());
    }

    #[test]
    fn a_serialized_plan_keeps_the_fields_of_the_result_files() {
        let fields = "authenticated batch busy_poll_us conns default_fault depth dist explain \
            fault job key_size keys phases poisson prefix preload procs rate read_mode reads \
            realtime record repeatable scale secs seed servers spread target threads tick_us \
            timeout_ms tls value_size warmup watchers workload writes";
        let plan = plan("--phases 2@5,3@7.5 --fault-at 1 --fault-cmd true").expect("valid");
        let json = serde_json::json!(plan);
        let names = json.as_object().expect("an object").keys();
        assert_eq!(Vec::from_iter(names), Vec::from_iter(fields.split(' ')));

        let copy: Plan = serde_json::from_str(&json.to_string()).expect("a worker can read it");
        assert_eq!(serde_json::json!(copy), json);
    }

    #[test]
    fn insert_only_run_has_a_unique_prefix() {
        let insert_plan = plan("--workload dbt-write-1 --prefix /a/k").expect("valid");
        assert!(
            insert_plan.ops().is_insert_only()
                && insert_plan.keys().prefix().len() > "/a/k".len() + 9,
            "{}",
            insert_plan.keys().prefix()
        );
        let mixed_plan = plan("--workload ycsb-d --prefix /a/k").expect("valid");
        assert!(
            !mixed_plan.ops().is_insert_only() && mixed_plan.keys().prefix() == "/a/k",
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
            ("--workload lock-chain --rate 5", "has no rate"),
            ("--workload fanout --rate 5", "between 0.01 and 3"),
            ("--workload discover --poisson", "is scripted"),
            ("--workload k8s-mix", "--target etcd"),
            ("--value-size 4-100 --check", "--value-size 8 or more"),
            ("--workload reconnect-storm", "--cluster with several nodes"),
        ] {
            let error = plan(flags).expect_err(flags).to_string();
            assert!(error.contains(expected), "{flags}: {error}");
        }
    }
}
