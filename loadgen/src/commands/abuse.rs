//! `loadgen abuse`: runs abusive clients and measures their impact on well-behaved clients.
//! `attacker` runs the abusive connections, `traffic` builds their requests, `servers` monitors the
//! servers, and `verdict` evaluates the results.

pub mod args;
mod attacker;
mod scenario;
mod servers;
mod traffic;
mod verdict;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};

use anyhow::{Context, Result, anyhow, bail};
use args::AttackArgs;
use attacker::{AttackConfig, AttackStats, Attacker};
use clap::Args;
use scenario::Scenario;
use servers::ServerMonitor;
use verdict::Findings;

use super::outcome::{Outcome, print_result, save_results};
use crate::hosts::inventory::HostArgs;
use crate::load::observer::RunObserver;
use crate::load::pool::{consul, etcd, native, zk};
use crate::load::record::Stats;
use crate::load::run;
use crate::load::shared::is_interrupted;
use crate::plan::Plan;
use crate::plan::args::{LoadArgs, TargetArgs};
use crate::results;
use crate::results::output::run_json;
use crate::types::{Exit, Failure, OrExit, Protocol};

#[derive(Args, Clone, Debug)]
#[command(
    mut_arg("secs", |secs| secs.default_value("30").help("Duration of the attack in seconds")),
    mut_arg("rate", |rate| rate.default_value("5000")),
    mut_arg("rate", |rate| rate.help("Requests per second of the well-behaved clients")),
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
            let should_stop = || thread_flag.load(Ordering::Relaxed) || is_interrupted();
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
    print_result(args.json, &json, &text);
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
    let attack_start_second = plan.schedule().warmup_secs() + args.baseline_secs;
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
    let mut json = run_json(plan, &measurement, None);
    json["abuse"] = findings.to_json(&scenario);

    let save_error = save_results(dir, |dir| results::write(dir, plan, &measurement, &json));
    let exit = if save_error.is_some() { Exit::Partial } else { findings.exit_code() };
    Ok(Outcome { text: findings.to_text(&scenario, &json), json, exit })
}
