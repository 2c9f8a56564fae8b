//! `loadgen abuse`: runs abusive clients and measures their impact on well-behaved clients.
//! `attacker` runs the abusive connections, `traffic` builds their requests, `servers` monitors the
//! servers, and `verdict` evaluates the results.

mod attacker;
mod servers;
mod traffic;
mod verdict;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};

use anyhow::{Context, Result, anyhow, bail};
use attacker::{AttackConfig, AttackStats, Attacker};
use clap::{Args, ValueEnum};
use serde::Serialize;
use servers::ServerMonitor;
use verdict::Findings;

use super::measure::{Outcome, save_results};
use crate::hosts::inventory::HostArgs;
use crate::load::observer::RunObserver;
use crate::load::pool::{consul, etcd, native, zk};
use crate::load::record::Stats;
use crate::load::run;
use crate::load::shared;
use crate::plan::args::{LoadArgs, TargetArgs};
use crate::plan::{Phase, Plan};
use crate::results::{self, output};
use crate::types::{Exit, Failure, OrExit, Protocol};

const CONNECTIONS_MAX: usize = 100_000;
const DIAL_RATE_MAX: f64 = 100_000.0;
const SECS_MAX: u64 = 3600;

#[derive(Args, Clone, Debug)]
#[command(
    mut_arg("secs", |secs| secs.default_value("30").help("Duration of the attack in seconds")),
    mut_arg("rate", |rate| rate.default_value("5000").help("Requests per second of the well-behaved clients")),
    mut_arg("reads", |reads| reads.default_value("50"))
)]
pub struct AbuseArgs {
    #[command(flatten)]
    attack: AttackArgs,
    #[command(flatten)]
    pub target: TargetArgs,
    #[command(flatten)]
    pub load: LoadArgs,
    #[command(flatten)]
    pub hosts: HostArgs,
    /// Write result.json, histogram logs, percentiles and the time series to this new directory
    #[arg(long, value_name = "DIR")]
    pub results: Option<PathBuf>,
    /// Print one JSON object instead of a table
    #[arg(long)]
    pub json: bool,
}

#[derive(clap::Parser, Clone, Debug)]
pub struct AttackArgs {
    /// The kind of attack
    #[arg(long, value_enum)]
    pub kind: AbuseKind,
    /// Number of concurrent attack connections [default: 10 to 10,000, depending on --kind]
    #[arg(long, value_name = "N")]
    pub attack_conns: Option<usize>,
    /// Attack connections opened per second, including replacements for closed ones [default: 10 to
    /// 1,000, depending on --kind]
    #[arg(long, value_name = "N")]
    pub dial_rate: Option<f64>,
    /// Seconds to run only the well-behaved clients, both before and after the attack
    #[arg(long, value_name = "S", default_value_t = 10)]
    pub baseline_secs: u64,
    /// Seconds after the attack during which latencies are not checked
    #[arg(long, value_name = "S", default_value_t = 10)]
    pub settle_secs: u64,
    /// Fail if the p99 latency exceeds its value before the attack by more than this factor
    #[arg(long, value_name = "TIMES", default_value_t = 2.0)]
    pub max_slowdown: f64,
    /// Fail if a server's resident memory grows by more than this
    #[arg(long, value_name = "MB", default_value_t = 256)]
    pub max_growth_mb: u64,
    /// Allow servers on other hosts. Pass it only if they are yours and have no other users
    #[arg(long)]
    pub allow_remote: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum AbuseKind {
    /// Connections that send nothing, half of them after a handshake
    Idle,
    /// Requests that are sent byte by byte, one byte a second
    Slow,
    /// Clients that watch and send requests, but never read
    NoRead,
    /// One malformed frame per connection, half of them after a handshake
    Malformed,
    /// The most expensive valid requests, one after the other on each connection
    Expensive,
    /// Connections that are closed as soon as they are open, half of them after a handshake
    Flood,
}

impl AbuseKind {
    /// Returns the default values of `--attack-conns` and `--dial-rate`.
    fn defaults(self) -> (usize, f64) {
        match self {
            AbuseKind::Idle => (10_000, 1000.0),
            AbuseKind::Slow => (1000, 500.0),
            AbuseKind::NoRead => (500, 100.0),
            AbuseKind::Malformed => (500, 500.0),
            AbuseKind::Expensive => (10, 10.0),
            AbuseKind::Flood => (1000, 1000.0),
        }
    }
}

/// The validated arguments of `loadgen abuse`.
struct Scenario {
    config: AttackConfig,
    plan: Plan,
    max_slowdown: f64,
    max_growth_mb: u64,
}

impl Scenario {
    fn from_args(args: &AttackArgs, target: &TargetArgs, load: &LoadArgs) -> Result<Scenario> {
        let (connections, dial_rate) = args.kind.defaults();
        let connections = args.attack_conns.unwrap_or(connections);
        let dial_rate = args.dial_rate.unwrap_or(dial_rate);
        if connections == 0 || connections > CONNECTIONS_MAX {
            bail!("--attack-conns {connections} is not between 1 and {CONNECTIONS_MAX}");
        }
        if !(0.1..=DIAL_RATE_MAX).contains(&dial_rate) {
            bail!("--dial-rate {dial_rate} is not between 0.1 and {DIAL_RATE_MAX}");
        }
        let mut load = load.clone();
        if !load.phases.is_empty() || load.rate <= 0.0 {
            bail!(
                "well-behaved clients need a single --rate, because the run has its own phases: \
                 before, during and after the abuse"
            );
        }
        if load.secs == 0
            || load.secs > SECS_MAX
            || args.baseline_secs == 0
            || args.settle_secs == 0
        {
            bail!("--secs must be 1 to {SECS_MAX}, --baseline-secs and --settle-secs at least 1");
        }
        let rate = std::mem::take(&mut load.rate);
        load.phases = [args.baseline_secs, load.secs, args.settle_secs, args.baseline_secs]
            .map(|secs| Phase { secs, rate })
            .into();
        let plan = run::choose_servers(Plan::from_args(target, &load)?)?;
        if plan.job.is_some() || plan.default_fault.is_some() {
            bail!("this workload is scripted; choose a plain read/write workload");
        }
        let remote_server = plan.servers.iter().find(|server| !server.ip().is_loopback());
        if let (Some(remote_server), false) = (remote_server, args.allow_remote) {
            bail!(
                "{remote_server} is not on this machine; if it is your own server and may be \
                 disrupted, pass --allow-remote"
            );
        }
        attacker::raise_file_limit(connections + plan.conns)?;
        let config = AttackConfig::new(args.kind, connections, dial_rate, &plan);
        Ok(Scenario {
            config,
            plan,
            max_slowdown: args.max_slowdown,
            max_growth_mb: args.max_growth_mb,
        })
    }
}

/// The thread that runs the `Attacker`.
struct AttackThread {
    stop_flag: Arc<AtomicBool>,
    thread: JoinHandle<Result<AttackStats>>,
}

impl AttackThread {
    fn start(config: AttackConfig) -> AttackThread {
        let stop_flag = Arc::new(AtomicBool::new(false));
        let thread_flag = stop_flag.clone();
        let thread = thread::spawn(move || {
            let should_stop = || {
                thread_flag.load(Ordering::Relaxed) || shared::stop_flag().load(Ordering::Relaxed)
            };
            match config.target {
                Protocol::Zk => Attacker::<zk::ZkClient>::run(config, should_stop),
                Protocol::Native => Attacker::<native::NativeClient>::run(config, should_stop),
                Protocol::Etcd => Attacker::<etcd::EtcdClient>::run(config, should_stop),
                Protocol::Consul => Attacker::<consul::ConsulClient>::run(config, should_stop),
                other => bail!("abuse does not support {}; choose another --target", other.name()),
            }
            .context("the attack failed")
        });
        AttackThread { stop_flag, thread }
    }

    fn stop(self) -> Result<AttackStats> {
        self.stop_flag.store(true, Ordering::Relaxed);
        self.thread.join().unwrap_or_else(|_| Err(anyhow!("the attack thread panicked")))
    }
}

/// Starts and stops the attack at fixed times during the run, and monitors the servers.
struct AttackScheduler {
    config: Option<AttackConfig>,
    /// The second of the run at which the attack starts, counted from the start of the warm-up.
    attack_start_second: u64,
    attack_stop_second: u64,
    attack: Option<AttackThread>,
    stats: Option<Result<AttackStats>>,
    monitor: ServerMonitor,
}

impl RunObserver for AttackScheduler {
    fn on_second(&mut self, _: &Plan, elapsed_secs: u64, _: &Stats) {
        self.monitor.sample_memory(self.config.is_some());
        if elapsed_secs >= self.attack_start_second
            && let Some(config) = self.config.take()
        {
            self.monitor.record_term();
            self.attack = Some(AttackThread::start(config));
        }
        if elapsed_secs >= self.attack_stop_second {
            self.stop_attack();
        }
    }
}

impl AttackScheduler {
    fn stop_attack(&mut self) {
        if let Some(attack) = self.attack.take() {
            self.stats = Some(attack.stop());
        }
    }
}

pub fn run_command(args: &AbuseArgs) -> Result<Exit, Failure> {
    let Outcome { json, text, exit } =
        measure(&args.attack, &args.target, &args.load, args.results.as_deref())?;
    super::print_result(args.json, &json, &text);
    Ok(exit)
}

pub fn measure(
    args: &AttackArgs,
    target: &TargetArgs,
    load: &LoadArgs,
    dir: Option<&Path>,
) -> Result<Outcome, Failure> {
    let scenario = Scenario::from_args(args, target, load).or_exit(Exit::Usage)?;
    if let Some(dir) = dir {
        results::prepare_dir(dir).or_exit(Exit::Usage)?;
    }
    let plan = &scenario.plan;
    let attack_start_second = plan.warmup + args.baseline_secs;
    let mut scheduler = AttackScheduler {
        config: Some(scenario.config.clone()),
        attack_start_second,
        attack_stop_second: attack_start_second + load.secs,
        attack: None,
        stats: None,
        monitor: ServerMonitor::new(plan),
    };
    let measurement = run::run(plan, None, &mut scheduler);
    scheduler.stop_attack();
    let measurement = measurement?;
    let stats =
        scheduler.stats.unwrap_or_else(|| Err(anyhow!("the run ended before the abuse began")));
    let findings = Findings::new(&scenario, &measurement, stats, scheduler.monitor.report());
    let mut json = output::run_json(plan, &measurement, None);
    json["abuse"] = findings.to_json(&scenario);
    let save_error = save_results(dir, |dir| results::write(dir, plan, &measurement, &json));
    let exit = if save_error.is_some() { Exit::Partial } else { findings.exit_code() };
    Ok(Outcome { text: findings.to_text(&scenario, &json), json, exit })
}
