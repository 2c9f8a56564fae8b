//! Runs a suite file: starts each system, measures each workload, cleans up, and writes the report.
//! One system runs at a time, and each round begins with another one. A run that has a result is
//! not repeated, so the same command continues after an interruption. That requires the same suite,
//! flags and programs.

mod file;
mod programs;

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, ensure};
use file::{Suite, Variant, Workload};
use programs::Programs;
use serde_json::{Value, json};

use super::abuse;
use super::args::parse_flags;
use super::cluster::{self, check_interrupt};
use super::folder::{ResultsDir, run_dir, write_text};
use super::measure::{Outcome, measure};
use crate::cluster::deployment::Deployment;
use crate::cluster::system::System;
use crate::hosts::inventory::{HostArgs, Inventory};
use crate::hosts::{in_parallel, quote};
use crate::load::fault::{run_on_servers, run_shell};
use crate::results::output::format_cells;
use crate::results::{self, report};
use crate::types::{Exit, Failure, OrExit};

#[derive(clap::Args, Debug)]
pub struct SuiteArgs {
    /// The suite; loadgen/suites has examples and explains the format
    file: PathBuf,
    /// The folder for the raw files and the report. An unfinished one is continued, if the programs
    /// are the same
    #[arg(long, value_name = "DIR")]
    results: PathBuf,
    /// Run at most this many rounds
    #[arg(long, value_name = "N")]
    max_rounds: Option<usize>,
    /// Run only these systems
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    systems: Vec<String>,
    /// Run only the workloads whose names contain one of these words
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    workloads: Vec<String>,
    /// Flags of `loadgen run` that override those of the file, as in `-- --secs 3`
    #[arg(last = true)]
    flags: Vec<String>,
    #[command(flatten)]
    hosts: HostArgs,
}

impl SuiteArgs {
    fn selects_system(&self, system: &System) -> bool {
        self.systems.is_empty() || self.systems.contains(&system.name)
    }

    fn selects_row(&self, name: &str) -> bool {
        self.workloads.is_empty() || self.workloads.iter().any(|word| name.contains(word))
    }

    /// Returns the suite, and the text that identifies its measurements.
    fn read_suite(&self) -> Result<(Suite, String)> {
        let flags = Vec::from_iter(self.flags.iter().map(|flag| quote(flag))).join(" ");
        let suite = Suite::read(&self.file, flags.clone())?;
        for name in &self.systems {
            ensure!(
                suite.systems.iter().any(|system| system.name == *name),
                "--systems: the suite has no {name}"
            );
        }
        for word in &self.workloads {
            ensure!(
                suite.rows().any(|(name, _)| name.contains(word)),
                "--workloads: no name contains {word:?}"
            );
        }
        suite
            .systems
            .iter()
            .filter(|system| self.selects_system(system))
            .try_for_each(System::check_installed)?;
        let text = format!("# Overriding flags: {flags}\n{}", fs::read_to_string(&self.file)?);
        let text = results::redact::PathRedactor::from_env().redact_text(&text);
        let is_same =
            fs::read_to_string(self.results.join("suite.toml")).is_ok_and(|saved| saved == text);
        let is_new = !self.results.join("runs").exists();
        ensure!(
            !self.results.join("runs.tar.gz").exists(),
            "{} is archived; pass another --results",
            self.results.display()
        );
        ensure!(
            is_same || is_new,
            "{} has results of another suite or other flags; pass another --results",
            self.results.display()
        );
        Ok((suite, text))
    }

    /// Returns the labels of the runs that already have a result. Fails if other programs have
    /// produced one of them.
    fn find_reusable_runs(&self, suite: &Suite, programs: &Programs) -> Result<Vec<String>> {
        let mut labels = Vec::new();
        for (name, workload) in suite.rows() {
            let rounds = 1..=workload.rounds.unwrap_or(suite.rounds);
            for (round, system) in
                rounds.flat_map(|round| suite.systems.iter().map(move |system| (round, system)))
            {
                let Some(result) =
                    finished_result(&run_dir(&self.results, &name, &system.name, round))
                else {
                    continue;
                };

                let label = run_label(&name, system, round);
                programs.check_result(system, &result).map_err(|error| {
                    anyhow!(
                        "{} has a result for {label}, but {error}; pass another --results",
                        self.results.display()
                    )
                })?;
                labels.push(label);
            }
        }
        Ok(labels)
    }
}

/// The result of the run in `dir`, if `Runner::save` has completed it.
fn finished_result(dir: &Path) -> Option<Value> {
    report::read_json(&dir.join("result.json")).ok().filter(|result| result.get("exit").is_some())
}

fn run_label(row_name: &str, system: &System, round: usize) -> String {
    format!("{row_name}, {}, round {round}", system.name)
}

pub fn run_command(args: &SuiteArgs) -> Result<Exit, Failure> {
    let (suite, text) = args.read_suite().or_exit(Exit::Usage)?;
    let programs = Programs::read(&suite.systems).or_exit(Exit::Usage)?;
    let reused_runs = args.find_reusable_runs(&suite, &programs).or_exit(Exit::Usage)?;
    let inventory = Inventory::connect(&args.hosts, true)?;
    if inventory.network_command.is_none()
        && suite.variants.iter().any(|variant| variant.rtt_ms + variant.loss_percent > 0.0)
    {
        return Err(anyhow!(
            "the suite sets the network, so it needs an --inventory with a `network` command"
        ))
        .or_exit(Exit::Usage);
    }
    let folder =
        ResultsDir::open(&args.results, suite.series(), &inventory).or_exit(Exit::Usage)?;
    write_text(&args.results.join("suite.toml"), &text).or_exit(Exit::Usage)?;
    let mut runner =
        Runner { args, suite: &suite, programs, inventory, folder, exit: Exit::Success };
    let result = runner.run_rounds().and(runner.set_network(&Variant::default()));
    let summary = report::write_folder(&args.results).or_exit(Exit::Partial);
    let (targets, exit) = result.and(summary)?;
    print!("{targets}");
    reused_runs.iter().for_each(|label| println!("Reused from an earlier command: {label}"));
    println!("The report is {}.", args.results.join("README.md").display());
    Ok(runner.exit.or_worse(exit))
}

/// The largest number that a script prints on any node.
fn read_figure(name: &str, script: &str, cluster: &Deployment) -> Result<f64> {
    run_on_servers(name, script, &cluster.processes())?.iter().try_fold(f64::MIN, |max, text| {
        Ok(max.max(text.trim().parse().with_context(|| {
            format!("the script of {name} printed {text:?}, which is no number")
        })?))
    })
}

struct Runner<'a> {
    args: &'a SuiteArgs,
    suite: &'a Suite,
    programs: Programs,
    inventory: Inventory,
    folder: ResultsDir,
    exit: Exit,
}

impl Runner<'_> {
    fn rounds_of(&self, workload: &Workload) -> usize {
        workload.rounds.unwrap_or(self.suite.rounds).min(self.args.max_rounds.unwrap_or(usize::MAX))
    }

    fn run_rounds(&mut self) -> Result<(), Failure> {
        let mut systems = Vec::from_iter(
            self.suite.systems.iter().filter(|system| self.args.selects_system(system)),
        );
        for round in 1..=self
            .suite
            .workloads
            .iter()
            .map(|workload| self.rounds_of(workload))
            .max()
            .unwrap_or(0)
        {
            for variant in &self.suite.variants {
                systems.iter().try_for_each(|system| self.run_system(system, variant, round))?;
            }
            systems.rotate_left(1);
        }
        Ok(())
    }

    fn set_network(&self, Variant { rtt_ms, loss_percent, .. }: &Variant) -> Result<(), Failure> {
        let Some(command) = &self.inventory.network_command else { return Ok(()) };
        let command = format!("export RTT_MS={rtt_ms} LOSS_PERCENT={loss_percent}\n{command}");
        run_shell("the inventory's network command", &command, None).or_exit(Exit::CannotConnect)
    }

    fn run_system(
        &mut self,
        system: &System,
        variant: &Variant,
        round: usize,
    ) -> Result<(), Failure> {
        let mut reusable_cluster = None;
        for workload in self.suite.workloads.iter().filter(|workload| workload.runs_on(system)) {
            let name = variant.row_name(&workload.name);
            let dir = self.folder.run_dir(&name, &system.name, round);
            if round > self.rounds_of(workload)
                || !self.args.selects_row(&name)
                || finished_result(&dir).is_some()
            {
                continue;
            }
            let is_new = reusable_cluster.is_none() || workload.new_cluster;
            let cluster = match reusable_cluster.take().filter(|_| !workload.new_cluster) {
                Some(cluster) => cluster,
                None => {
                    self.programs.check_unchanged(system).or_exit(Exit::Partial)?;
                    self.set_network(variant)?;
                    let warmup_secs = if workload.new_cluster { 0 } else { system.warmup_secs };
                    let system = System {
                        nodes: variant.nodes.unwrap_or(system.nodes),
                        warmup_secs,
                        ..system.clone()
                    };
                    cluster::start(&system, &self.inventory)?
                }
            };
            self.folder.add_version(&system.name, &cluster).or_exit(Exit::Partial)?;
            _ = fs::remove_dir_all(&dir);
            results::prepare_dir(&dir).or_exit(Exit::Partial)?;
            let result = self.run_workload(workload, variant, &cluster, is_new, &dir);
            check_interrupt().inspect_err(|_| _ = fs::remove_dir_all(&dir))?;
            let label = run_label(&name, system, round);
            let is_healthy = self.save(&label, result, &cluster, &dir).or_exit(Exit::Partial)?;
            reusable_cluster = Some(cluster).filter(|cluster| {
                is_healthy && !workload.new_cluster && cluster.check_running().is_ok()
            });
        }
        Ok(())
    }

    fn run_workload(
        &self,
        workload: &Workload,
        variant: &Variant,
        cluster: &Deployment,
        is_new_cluster: bool,
        dir: &Path,
    ) -> Result<Outcome> {
        let run = |flags: &str, results: Option<&Path>| {
            let flags = format!(
                "{} {}",
                variant.flags,
                flags.replace("{run}", &quote(&dir.to_string_lossy()))
            );
            let (target, args) = self.suite.load(&cluster.system, &flags)?;
            let target = cluster::attach(&target, &self.inventory, Some(cluster))?;
            match workload.abuse.as_ref().filter(|_| results.is_some()) {
                Some(attack) => abuse::measure(&parse_flags(attack)?, &target, &args.load, results),
                None => measure(&target, &args, results),
            }
            .map_err(|failure| failure.error)
        };
        let mut flags = workload.flags.clone();
        if let Some(rate) = &workload.rate {
            let source = self.folder.run_dir(
                &variant.row_name(&rate.workload),
                rate.system.as_ref().unwrap_or(&cluster.system.name),
                1,
            );
            let throughput = report::read_json(&source.join("result.json"))?["ops_per_s"]
                .as_f64()
                .filter(|rate| *rate > 0.0);
            flags += &format!(
                " --rate {}",
                (rate.fraction * throughput.context("the source of the rate has no throughput")?)
                    .ceil()
            );
        }
        for step in self.suite.prepare.iter().filter(|_| is_new_cluster).chain(&workload.before) {
            match step.strip_prefix('@') {
                Some(script) => {
                    _ = run_on_servers("a preparing script", script, &cluster.processes())?
                }
                None => _ = run(step, None)?,
            }
        }
        let loads = Vec::from_iter(
            [(&flags, Some(dir))]
                .into_iter()
                .chain(workload.beside.iter().map(|flags| (flags, None))),
        );
        let mut outcomes = in_parallel(&loads, |(flags, results)| run(flags, *results)).into_iter();
        let mut outcome = outcomes.next().expect("there is a main load")?;
        for (number, other) in (1..).zip(outcomes) {
            let other = other.with_context(|| format!("load {number} of `beside`"))?;
            outcome.json[format!("beside-{number}")] = other.json;
            outcome.exit = outcome.exit.or_worse(other.exit);
        }
        outcome.json["startup_ms"] = json!(cluster.startup_time.as_millis() as u64);
        for (name, script) in &workload.figures {
            outcome.json[name] = json!(read_figure(name, script, cluster)?);
        }
        Ok(outcome)
    }

    /// Stores the result or the failure of a run. Returns whether the cluster is fit for another
    /// run.
    fn save(
        &mut self,
        label: &str,
        result: Result<Outcome>,
        cluster: &Deployment,
        dir: &Path,
    ) -> Result<bool> {
        let exit = match result {
            Ok(Outcome { mut json, exit, .. }) => {
                let [rate, p50, p99] = format_cells(
                    json.get("closed").unwrap_or(&json),
                    ["ops_per_s", "p50_us", "p99_us"],
                );
                let remark =
                    if exit == Exit::Success { String::new() } else { format!(" ({exit:?})") };
                eprintln!("{label}: {rate} ops/s, p50 {p50} us, p99 {p99} us{remark}");
                json["exit"] = json!(exit as u8);
                json["sha256"] = self.programs.to_json(&cluster.system);
                results::write_result(dir, &json)
                    .with_context(|| format!("cannot write to {}", dir.display()))?;
                exit
            }
            Err(error) => {
                eprintln!("{label} failed: {error:#}");
                _ = fs::remove_file(dir.join("result.json"));
                write_text(&dir.join("failed.txt"), &format!("{error:#}"))?;
                Exit::Partial
            }
        };
        self.exit = self.exit.or_worse(exit);
        if matches!(exit, Exit::Success | Exit::Invalid) {
            return Ok(true);
        }
        (1..)
            .zip(cluster.logs())
            .try_for_each(|(id, log)| write_text(&dir.join(format!("server-{id}.log")), &log))
            .map(|()| false)
    }
}
