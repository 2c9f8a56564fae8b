//! Runs a suite file: starts each system, measures each workload, cleans up, and writes the report.
//! One system runs at a time, and each round begins with another one. A run that has a result is
//! not repeated, so the same command continues after an interruption. That requires the same suite,
//! flags and programs.

mod file;
mod programs;

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, bail, ensure};
use file::{Suite, Variant, Workload};
use programs::Programs;
use serde_json::{Value, json};

use super::args::{MeasureArgs, parse_flags};
use super::cluster::{self, check_interrupt};
use super::folder::{ResultsDir, announcement, run_dir, write_text};
use super::measure::measure_window;
use super::outcome::Outcome;
use super::{abuse, repeat};
use crate::cluster::deployment::Deployment;
use crate::cluster::system::System;
use crate::hosts::inventory::{HostArgs, Inventory};
use crate::hosts::storage::Storage;
use crate::hosts::{in_parallel, quote};
use crate::load::fault::{run_on_servers, run_shell};
use crate::load::progress::Progress;
use crate::plan::args::TargetArgs;
use crate::results::flaw::Attempt;
use crate::results::redact::PathRedactor;
use crate::results::report::Rounds;
use crate::results::text::format_cells;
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
    /// Also run the variants that need root, and an --inventory with a host for each node
    #[arg(long, requires = "inventory")]
    privileged: bool,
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
        ensure!(self.hosts.storage == Storage::Disk, "set `storage` in the suite, not --storage");

        let flags = Vec::from_iter(self.flags.iter().map(|flag| quote(flag))).join(" ");
        let suite = Suite::read(&self.file, flags.clone())?;
        self.check_selection(&suite)?;

        let text = format!("# Overriding flags: {flags}\n{}", fs::read_to_string(&self.file)?);
        let text = PathRedactor::from_env().redact_text(&(text + &suite.quote_workload_files()));
        self.check_results_dir(&text)?;
        Ok((suite, text))
    }

    fn check_selection(&self, suite: &Suite) -> Result<()> {
        for name in &self.systems {
            let exists = suite.systems.iter().any(|system| system.name == *name);
            ensure!(exists, "--systems: the suite has no {name}");
        }
        for word in &self.workloads {
            let exists = suite.rows().any(|(name, _)| name.contains(word));
            ensure!(exists, "--workloads: no name contains {word:?}");
        }

        let mut systems = suite.systems.iter().filter(|system| self.selects_system(system));
        systems.try_for_each(System::check_installed)
    }

    /// Checks that the folder is new, or continues the measurements that `suite_text` identifies.
    fn check_results_dir(&self, suite_text: &str) -> Result<()> {
        let dir = self.results.display();
        let is_archived = self.results.join("runs.tar.gz").exists();
        ensure!(!is_archived, "{dir} is archived; pass another --results");

        let saved_text = fs::read_to_string(self.results.join("suite.toml"));
        let is_same = saved_text.is_ok_and(|text| text == suite_text);
        let is_new = !self.results.join("runs").exists();
        ensure!(
            is_same || is_new,
            "{dir} has results of another suite or other flags; pass another --results"
        );
        Ok(())
    }

    /// Returns the labels of the runs that already have a result. Fails if other programs have
    /// produced one of them.
    fn find_reusable_runs(&self, suite: &Suite, programs: &Programs) -> Result<Vec<String>> {
        let mut labels = Vec::new();
        for (name, workload) in suite.rows() {
            for round in 1..=suite.rounds(Some(workload), None).attempts {
                for system in &suite.systems {
                    let dir = run_dir(&self.results, &name, &system.name, round);
                    let Some(result) = finished_result(&dir) else { continue };

                    let label = run_label(&name, system, round);
                    if let Err(error) = programs.check_result(system, &result) {
                        let dir = self.results.display();
                        bail!(
                            "{dir} has a result for {label}, but {error}; pass another --results"
                        );
                    }
                    labels.push(label);
                }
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

    let inventory = Inventory { storage: suite.storage, ..Inventory::connect(&args.hosts, true)? };
    if inventory.network_command.is_none() && suite.variants.iter().any(Variant::sets_network) {
        let reason =
            "the suite sets the network, so it needs an --inventory with a `network` command";
        return Err(anyhow!(reason)).or_exit(Exit::Usage);
    }

    check_same_machine(&args.results, &inventory).or_exit(Exit::Usage)?;
    let series = suite.series(args.max_rounds);
    let folder = ResultsDir::open(&args.results, series, &inventory).or_exit(Exit::Usage)?;
    write_text(&args.results.join("suite.toml"), &text).or_exit(Exit::Usage)?;

    let mut runner =
        Runner { args, suite: &suite, programs, inventory, folder, exit: Exit::Success };
    let result = runner.run_rounds().and(runner.set_network(&Variant::default()));
    let summary = report::write_folder(&args.results).or_exit(Exit::Partial);
    let report::Conclusion { targets, exit, .. } = result.and(summary)?;

    print!("{targets}");
    reused_runs.iter().for_each(|label| println!("Reused from an earlier command: {label}"));
    println!("The report is {}.", args.results.join("README.md").display());
    println!("{}", announcement(&args.results.join(report::PAGE_FILE)));
    Ok(runner.exit.or_worse(exit))
}

/// The runs of one folder are compared with each other, so they need the same processors.
fn check_same_machine(results: &Path, inventory: &Inventory) -> Result<()> {
    let Ok(old_env) = report::read_json(&results.join("env.json")) else { return Ok(()) };
    let new_env = inventory.describe()?;

    let is_same = ["model", "online"].iter().all(|key| old_env["cpu"][key] == new_env["cpu"][key]);
    ensure!(
        is_same || !results.join("runs").exists(),
        "{} has results from {} cores of {}; pass another --results",
        results.display(),
        old_env["cpu"]["online"],
        old_env["cpu"]["model"]
    );
    Ok(())
}

/// The largest number that a script prints on any node.
fn read_figure(name: &str, script: &str, cluster: &Deployment) -> Result<f64> {
    let mut max = f64::MIN;
    for text in run_on_servers(name, script, &cluster.processes())? {
        let context = || format!("the script of {name} printed {text:?}, which is no number");
        max = max.max(text.trim().parse().with_context(context)?);
    }
    Ok(max)
}

/// One workload on a running cluster.
struct Run<'a> {
    workload: &'a Workload,
    variant: &'a Variant,
    cluster: &'a Deployment,
    dir: &'a Path,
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
    fn rounds_of(&self, workload: &Workload) -> Rounds {
        self.suite.rounds(Some(workload), self.args.max_rounds)
    }

    /// Whether a system lacks a result for this round, and its earlier rounds leave a need for one.
    fn is_due(&self, workload: &Workload, row_name: &str, system: &System, round: usize) -> bool {
        let result = |round| finished_result(&self.folder.run_dir(row_name, &system.name, round));
        let is_repeated = |result: &Value| Attempt::of(result).is_repeated();
        let repeat_count = (1..round).filter_map(result).filter(is_repeated).count();

        let Rounds { valid, attempts } = self.rounds_of(workload);
        round <= attempts.min(valid + repeat_count) && result(round).is_none()
    }

    fn run_rounds(&mut self) -> Result<(), Failure> {
        let mut systems = Vec::from_iter(
            self.suite.systems.iter().filter(|system| self.args.selects_system(system)),
        );
        let rounds = self.suite.workloads.iter().map(|workload| self.rounds_of(workload));
        let round_count = rounds.map(|rounds| rounds.attempts).max().unwrap_or(0);
        let is_allowed = |variant: &&Variant| self.args.privileged || !variant.privileged;

        for round in 1..=round_count {
            for variant in self.suite.variants.iter().filter(is_allowed) {
                systems.iter().try_for_each(|system| self.run_system(system, variant, round))?;
            }
            systems.rotate_left(1);
        }
        Ok(())
    }

    fn set_network(&self, variant: &Variant) -> Result<(), Failure> {
        let Some(command) = &self.inventory.network_command else { return Ok(()) };
        let Variant { rtt_ms, jitter_ms, loss_percent, .. } = variant;
        let command = format!(
            "export RTT_MS={rtt_ms} JITTER_MS={jitter_ms} LOSS_PERCENT={loss_percent}\n{command}"
        );
        run_shell("the inventory's network command", &command, None).or_exit(Exit::CannotConnect)
    }

    fn run_system(
        &mut self,
        system: &System,
        variant: &Variant,
        round: usize,
    ) -> Result<(), Failure> {
        let mut reusable_cluster = None;
        let is_wanted = |workload: &&Workload| variant.runs(workload, system);
        for workload in self.suite.workloads.iter().filter(is_wanted) {
            let name = variant.row_name(&workload.name);
            let dir = self.folder.run_dir(&name, &system.name, round);
            if !self.args.selects_row(&name) || !self.is_due(workload, &name, system, round) {
                continue;
            }

            let reused_cluster = reusable_cluster.take().filter(|_| !workload.new_cluster);
            let is_new = reused_cluster.is_none();
            let cluster = match reused_cluster {
                Some(cluster) => cluster,
                None => self.start_cluster(system, variant, workload)?,
            };
            self.folder.add_version(&system.name, &cluster).or_exit(Exit::Partial)?;

            _ = fs::remove_dir_all(&dir);
            results::prepare_dir(&dir).or_exit(Exit::Partial)?;
            let run = Run { workload, variant, cluster: &cluster, dir: &dir };
            let result = self.run_workload(&run, is_new);
            check_interrupt().inspect_err(|_| _ = fs::remove_dir_all(&dir))?;

            let label = run_label(&name, system, round);
            let is_healthy = self.save(&label, result, &cluster, &dir).or_exit(Exit::Partial)?;
            reusable_cluster = Some(cluster).filter(|cluster| {
                is_healthy && !workload.new_cluster && cluster.check_running().is_ok()
            });
        }
        Ok(())
    }

    fn start_cluster(
        &self,
        system: &System,
        variant: &Variant,
        workload: &Workload,
    ) -> Result<Deployment, Failure> {
        self.programs.check_unchanged(system).or_exit(Exit::Partial)?;
        self.set_network(variant)?;

        let nodes = variant.nodes.unwrap_or(system.nodes);
        let warmup_secs = if workload.new_cluster { 0 } else { system.warmup_secs };
        let inventory =
            Inventory { storage: self.suite.storage_of(variant), ..self.inventory.clone() };
        let tls = system.tls || variant.tls;
        cluster::start(&System { nodes, warmup_secs, tls, ..system.clone() }, &inventory)
    }

    fn run_workload(&self, run: &Run<'_>, is_new_cluster: bool) -> Result<Outcome> {
        let &Run { workload, cluster, .. } = run;
        let flags = self.main_flags(run)?;

        for step in self.suite.prepare.iter().filter(|_| is_new_cluster).chain(&workload.before) {
            match step.strip_prefix('@') {
                Some(script) => {
                    _ = run_on_servers("a preparing script", script, &cluster.processes())?
                }
                None => _ = self.run_other_load(run, step)?,
            }
        }

        let (target, args) = self.parse_load(run, &flags)?;
        let measure_window = |args: &MeasureArgs| self.run_loads(run, &target, args);
        let outcome = repeat::measure(&target, &args, Some(run.dir), measure_window);

        let mut outcome = outcome.map_err(|failure| failure.error)?;
        outcome.json["storage"] = json!(self.suite.storage_of(run.variant).to_string());
        outcome.json["startup_ms"] = json!(cluster.startup_time.as_millis() as u64);
        for (name, script) in &workload.figures {
            outcome.json[name] = json!(read_figure(name, script, cluster)?);
        }
        Ok(outcome)
    }

    /// The workload's flags, with its rate if that depends on an earlier run.
    fn main_flags(&self, run: &Run<'_>) -> Result<String> {
        let Workload { flags, rate, .. } = run.workload;
        let Some(rate) = rate else { return Ok(flags.clone()) };

        let system = rate.system.as_ref().unwrap_or(&run.cluster.system.name);
        let source_dir = self.folder.run_dir(&run.variant.row_name(&rate.workload), system, 1);
        let source = report::read_json(&source_dir.join("result.json"))?;
        let throughput = source["ops_per_s"].as_f64().filter(|rate| *rate > 0.0);
        let throughput = throughput.context("the source of the rate has no throughput")?;

        Ok(format!("{flags} --rate {}", (rate.fraction * throughput).ceil()))
    }

    /// Runs the main load and those of `beside` at the same time, and merges their outcomes.
    fn run_loads(
        &self,
        run: &Run<'_>,
        target: &TargetArgs,
        args: &MeasureArgs,
    ) -> Result<Outcome, Failure> {
        let (outcome, others) = std::thread::scope(|scope| {
            let beside = &run.workload.beside;
            let others =
                scope.spawn(|| in_parallel(beside, |flags| self.run_other_load(run, flags)));
            (run_main_load(run, target, args), others.join().expect("a load does not panic"))
        });

        let mut outcome = outcome?;
        for (number, other) in (1..).zip(others) {
            let other = other.with_context(|| format!("load {number} of `beside`"));
            let other = other.or_exit(Exit::Partial)?;
            outcome.json[format!("beside-{number}")] = other.json;
            outcome.exit = outcome.exit.or_worse(other.exit);
        }
        Ok(outcome)
    }

    /// Runs a load that prepares or accompanies the main one. It has no folder and no probe.
    fn run_other_load(&self, run: &Run<'_>, flags: &str) -> Result<Outcome> {
        let (target, mut args) = self.parse_load(run, flags)?;
        args.load.repeatable = false;
        measure_window(&target, &args, None, &mut Progress::new()).map_err(|failure| failure.error)
    }

    fn parse_load(&self, run: &Run<'_>, flags: &str) -> Result<(TargetArgs, MeasureArgs)> {
        let flags = flags.replace("{run}", &quote(&run.dir.to_string_lossy()));
        let flags = run.variant.flags(&run.cluster.system, &flags);
        let (target, args) = self.suite.load(&run.cluster.system, &flags)?;
        Ok((cluster::attach(&target, &self.inventory, Some(run.cluster))?, args))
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
                print_summary(label, &json, exit);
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

        for (id, log) in (1..).zip(cluster.logs()) {
            write_text(&dir.join(format!("server-{id}.log")), &log)?;
        }
        Ok(false)
    }
}

fn run_main_load(
    run: &Run<'_>,
    target: &TargetArgs,
    args: &MeasureArgs,
) -> Result<Outcome, Failure> {
    let Some(attack) = &run.workload.abuse else {
        return measure_window(target, args, Some(run.dir), &mut Progress::new());
    };
    abuse::measure(&parse_flags(attack).or_exit(Exit::Usage)?, target, &args.load, Some(run.dir))
}

fn print_summary(label: &str, result: &Value, exit: Exit) {
    // The summary of a ladder is that of its closed loop.
    let result = result.get("closed").unwrap_or(result);
    let [rate, p50, p99] = format_cells(result, ["ops_per_s", "p50_us", "p99_us"]);
    let remark = if exit == Exit::Success { String::new() } else { format!(" ({exit:?})") };
    eprintln!("{label}: {rate} ops/s, p50 {p50} us, p99 {p99} us{remark}");
}
