//! Compares two systems, A and B, in interleaved runs (A B B A) or at the same time. Each pair of
//! runs gives a ratio A/B for each metric. A system that loadgen starts gets empty data directories
//! for every run.

mod full;
mod start_gate;

use std::path::PathBuf;

use anyhow::{Result, anyhow, ensure};
use clap::ValueEnum;
use serde_json::{Value, json};
use start_gate::StartGate;

use super::args::MeasureArgs;
use super::cluster;
use super::folder::{ResultsDir, announcement, write_text};
use super::ladder::Objective;
use super::measure::{measure, measure_window};
use super::outcome::{Outcome, print_result};
use crate::cluster::deployment::Deployment;
use crate::cluster::system::{NODES_MAX, PORTS_PER_NODE, System};
use crate::drivers::security::Credentials;
use crate::hosts::Host;
use crate::hosts::inventory::{HostArgs, Inventory, LoadHosts};
use crate::plan::args::TargetArgs;
use crate::plan::{Plan, catalogue};
use crate::results::report::{self, Summary, VERDICTS_FILE};
use crate::results::verdict::{Ratio, TOLERANCE_PERCENT, Verdict};
use crate::types::{Exit, Failure, FaultKind, Job, OrExit, Protocol};

const DEFAULT_PAIRS: u16 = 10;

/// The compared metrics. Each has `Some(true)` if a higher value is better, `Some(false)` if a
/// lower value is better, and `None` if it is reported without a verdict.
const METRICS: [(&str, Option<bool>); 16] = [
    ("ops_per_s", Some(true)),
    ("closed_ops_per_s", Some(true)),
    ("within_per_s", Some(true)),
    ("p50_us", Some(false)),
    ("p99_us", Some(false)),
    ("p999_us", Some(false)),
    ("max_gap_ms", Some(false)),
    ("events_per_s", Some(true)),
    ("last_ms", Some(false)),
    ("gone_after_due_ms", Some(false)),
    ("server_cpu_us_per_op", Some(false)),
    ("client_cpu_us_per_op", None),
    ("server_rss_mb", Some(false)),
    ("disk_bytes_per_op", Some(false)),
    ("wire_bytes_per_op", None),
    ("flushes_per_s", None),
];

#[derive(clap::Args, Debug)]
pub struct CompareArgs {
    /// The system under test. NAME (quorate-native, quorate-zk, quorate-etcd, quorate-consul,
    /// zookeeper, etcd, consul) starts a fresh cluster for every run. NAME@PROGRAM selects the
    /// binary, as in etcd@new/etcd (for ZooKeeper, the directory that contains lib).
    /// TARGET=CLUSTER.json uses a running cluster, as in native=quorate-data/cluster.json
    #[arg(long)]
    a: String,
    /// The baseline, in the same format as --a
    #[arg(long)]
    b: String,
    /// Measure everything for the page: the load at one rate, the highest rate that meets this
    /// objective [default: p99<=10ms], and a killed and a frozen leader. It takes 10 to 15 minutes
    #[arg(long, value_name = "OBJECTIVE", num_args = 0..=1, default_missing_value = "p99<=10ms")]
    #[arg(conflicts_with_all = ["ladder", "phases", "fault", "fault_at", "history", "together"])]
    #[arg(conflicts_with_all = ["max_regression", "summary"])]
    full: Option<Objective>,
    /// Pairs of runs, in the order A B B A [default: 10, or 4 for each stage of --full]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
    pairs: Option<u16>,
    /// Run A and B at the same time, so that a noisy machine disturbs both alike. This suits two
    /// builds of one system
    #[arg(long, conflicts_with_all = ["ladder", "history", "fault", "fault_at", "repeatable"])]
    together: bool,
    /// Exit with status 6 if A is worse than B by more than this, and with 7 if the noise is too
    /// large to tell
    #[arg(long, value_name = "PERCENT")]
    max_regression: Option<f64>,
    /// The figures to which --max-regression applies [default: max_gap_ms with a fault,
    /// within_per_s with a ladder, p99_us in an open loop, otherwise ops_per_s]
    #[arg(long, value_name = "LIST", value_delimiter = ',', requires = "max_regression")]
    figures: Vec<String>,
    /// Also write the verdicts to this file, as Markdown
    #[arg(long, value_name = "FILE")]
    summary: Option<PathBuf>,
    /// The number of nodes that loadgen starts [default: 3]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=i64::from(NODES_MAX)))]
    nodes: Option<u16>,
    /// Start the clusters with mutual TLS for clients and peers, with new certificates
    #[arg(long, conflicts_with = "tls_ca")]
    tls: bool,
    #[command(flatten)]
    credentials: Credentials,
    #[command(flatten)]
    measure: MeasureArgs,
    /// Store the runs, a report and the page index.html in this directory. Without it, only the
    /// page is kept, in ~/.cache/loadgen, until the next comparison
    #[arg(long, value_name = "DIR")]
    results: Option<PathBuf>,
    /// Print one JSON object instead of a table
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    hosts: HostArgs,
}

/// One of the two compared systems.
struct Side {
    label: String,
    target: TargetArgs,
    plan: Plan,
}

impl CompareArgs {
    fn side(&self, text: &str, measure: &MeasureArgs) -> Result<Side> {
        let mut target =
            TargetArgs { credentials: self.credentials.clone(), ..TargetArgs::default() };
        let running = text.split_once('=').filter(|(name, _)| !name.contains('@'));
        if let Some((name, _)) = running {
            let protocol = Protocol::from_str(name, true);
            target.target = Some(protocol.map_err(|_| anyhow!("{name} is not a known protocol"))?);
        } else {
            let system = System::parse(text)?;
            let nodes = self.nodes.unwrap_or(system.nodes);
            target.system = Some(System { tls: self.tls, nodes, ..system });
        }

        let plan = Plan::from_args(&target, &measure.load_args())?;
        let is_steady = matches!(plan.job(), None | Some(Job::Heavy(_)));
        ensure!(
            !self.together || is_steady && plan.faults().default_kind().is_none(),
            "--together supports only read/write workloads without faults, and heavy-*"
        );
        if let Some((_, file)) = running {
            ensure!(
                !self.kills_servers(&plan),
                "this load kills servers, so loadgen must start them; name a system instead of \
                 {text}"
            );
            ensure!(
                !self.tls,
                "--tls is for systems that loadgen starts; pass --tls-ca for {text}"
            );
            target.cluster = Some(file.into());
        }

        let label =
            target.system.as_ref().map_or(plan.protocol().name(), |system| &system.name).into();
        Ok(Side { label, target, plan })
    }

    fn fault_kind(&self, plan: &Plan) -> Option<FaultKind> {
        self.measure.fault.fault.or(plan.faults().default_kind())
    }

    fn kills_servers(&self, plan: &Plan) -> bool {
        self.fault_kind(plan).is_some_and(FaultKind::kills_servers)
            || matches!(plan.job(), Some(Job::Restart | Job::ReconnectStorm))
    }

    fn sides(&self, measure: &MeasureArgs) -> Result<[Side; 2]> {
        let names =
            Vec::from_iter(METRICS.iter().filter_map(|(name, direction)| direction.map(|_| *name)));
        ensure!(
            self.figures.iter().all(|name| names.contains(&&**name)),
            "--figures takes some of {}",
            names.join(", ")
        );
        ensure!(
            self.max_regression.is_none_or(|percent| percent > 0.0),
            "--max-regression must be above 0"
        );
        if let Some(dir) = &self.results {
            ensure!(
                !dir.join("series.json").exists(),
                "{} already contains results; pass another --results",
                dir.display()
            );
        }

        let [mut a, mut b] = [self.side(&self.a, measure)?, self.side(&self.b, measure)?];
        if a.label == b.label {
            a.label += "-a";
            b.label += "-b";
        }
        Ok([a, b])
    }

    fn order(&self) -> &str {
        if self.together { "at the same time" } else { "in the order A B B A" }
    }

    fn workload(&self) -> &str {
        self.measure.load.workload_name().unwrap_or("load")
    }

    /// The contents of `series.json`, for the stages with these names.
    fn series(&self, [a, b]: &[Side; 2], stages: &[&str]) -> Value {
        let [a, b] = [&a.label, &b.label];
        let name = self.workload();
        let description = self.measure.load.workload.as_deref().and_then(catalogue::description);
        let is_trace = self.measure.load.trace.is_some();
        let fallback = if is_trace { "recorded traffic" } else { "custom workload" };
        let description = description.as_deref().unwrap_or(fallback);
        let describe = |stage| json!({ "name": stage, "of": name, "what": description });

        json!({
            "title": format!("{a} against {b}: {name}"),
            "about": format!("A is {a}, B is {b}; runs {}.", self.order()),
            "systems": [a, b],
            "workloads": Vec::from_iter(stages.iter().map(describe)),
        })
    }

    /// The figures that decide the exit status.
    fn deciding_figures(&self, plan: &Plan) -> Vec<&str> {
        match self.max_regression {
            None => Vec::new(),
            _ if !self.figures.is_empty() => self.figures.iter().map(String::as_str).collect(),
            _ if self.fault_kind(plan).is_some() => vec!["max_gap_ms"],
            _ if self.measure.ladder.is_some() => vec!["within_per_s"],
            _ => vec![if plan.schedule().is_open_loop() { "p99_us" } else { "ops_per_s" }],
        }
    }
}

/// One measurement that both systems repeat.
struct Stage {
    /// The name of its folder.
    name: String,
    measure: MeasureArgs,
    pair_count: u16,
}

struct Comparison<'a> {
    args: &'a CompareArgs,
    sides: [Side; 2],
    inventory: Inventory,
    folder: ResultsDir,
    /// The pairs of the current stage.
    pairs: Vec<[Value; 2]>,
    exit: Exit,
}

pub fn run_command(args: &CompareArgs) -> Result<Exit, Failure> {
    if let Some(objective) = &args.full {
        return full::run(args, objective);
    }

    let stage = Stage {
        name: args.workload().into(),
        measure: args.measure.clone(),
        pair_count: args.pairs.unwrap_or(DEFAULT_PAIRS),
    };
    let sides = args.sides(&stage.measure).or_exit(Exit::Usage)?;
    let mut comparison = Comparison::open(args, sides, &[&stage.name])?;

    let abort_reason = match (0..stage.pair_count).try_for_each(|_| comparison.run_pair(&stage)) {
        Err(failure) if comparison.pairs.is_empty() => return Err(failure),
        result => result.err().map(|failure| format!("{:#}", failure.error)),
    };
    comparison.finish(abort_reason).or_exit(Exit::Partial)
}

/// The comparison of one metric.
struct Figure {
    metric: &'static str,
    verdict: Option<Verdict>,
    row: Value,
}

/// A side whose servers are running.
struct PreparedRun {
    target: TargetArgs,
    dir: PathBuf,
    _cluster: Option<Deployment>,
}

impl<'a> Comparison<'a> {
    /// Connects to the hosts, and creates the folder for the stages with these names.
    fn open(args: &'a CompareArgs, sides: [Side; 2], stages: &[&str]) -> Result<Self, Failure> {
        let starts_servers = sides.iter().any(|side| side.target.system.is_some());
        let mut inventory = Inventory::connect(&args.hosts, starts_servers)?;
        let is_scripted = sides[0].plan.job().is_some();
        if args.together && !is_scripted && matches!(inventory.load, LoadHosts::Local) {
            // Each load gets a process of its own, so that its CPU time can be measured.
            inventory.load = LoadHosts::Listed(vec![Host::local()]);
        }

        let series = args.series(&sides, stages);
        let folder = match &args.results {
            Some(dir) => ResultsDir::open(dir, series, &inventory),
            None => ResultsDir::temporary(series, &inventory),
        };
        let folder = folder.or_exit(Exit::Usage)?;
        Ok(Comparison { args, sides, inventory, folder, pairs: Vec::new(), exit: Exit::Success })
    }

    fn run_pair(&mut self, stage: &Stage) -> Result<(), Failure> {
        // The order alternates, so that a gradual change in the machine's speed favours neither
        // system.
        let first = self.pairs.len() % 2;
        let mut outcomes = match self.args.together {
            true => self.run_together(stage, first, 1 - first)?,
            false => [self.run_alone(stage, first)?, self.run_alone(stage, 1 - first)?],
        };
        cluster::check_interrupt()?;

        outcomes.rotate_left(first);
        self.exit = outcomes.iter().fold(self.exit, |exit, outcome| exit.or_worse(outcome.exit));
        self.pairs.push(outcomes.map(|outcome| outcome.json));
        Ok(())
    }

    fn prepare(
        &mut self,
        stage: &Stage,
        index: usize,
        port_offset: u16,
    ) -> Result<PreparedRun, Failure> {
        cluster::check_interrupt()?;
        let Side { label, target, .. } = &self.sides[index];
        let inventory = Inventory {
            first_port: self.inventory.first_port + port_offset,
            ..self.inventory.clone()
        };

        let cluster =
            target.system.as_ref().map(|system| cluster::start(system, &inventory)).transpose()?;
        if let Some(cluster) = &cluster {
            self.folder.add_version(label, cluster).or_exit(Exit::Partial)?;
        }

        let target = cluster::attach(target, &inventory, cluster.as_ref()).or_exit(Exit::Usage)?;
        let round = self.pairs.len() + 1;
        let dir = self.folder.run_dir(&stage.name, label, round);
        Ok(PreparedRun { target, dir, _cluster: cluster })
    }

    fn run_alone(&mut self, stage: &Stage, index: usize) -> Result<Outcome, Failure> {
        let run = self.prepare(stage, index, 0)?;
        measure(&run.target, &stage.measure, Some(&run.dir))
    }

    fn run_together(
        &mut self,
        stage: &Stage,
        first: usize,
        second: usize,
    ) -> Result<[Outcome; 2], Failure> {
        let first_system = self.sides[first].target.system.as_ref();
        let port_offset = first_system.map_or(0, |system| system.nodes * PORTS_PER_NODE);
        let runs = [self.prepare(stage, first, 0)?, self.prepare(stage, second, port_offset)?];

        let measure = |run: &PreparedRun, mut gate: StartGate| {
            measure_window(&run.target, &stage.measure, Some(&run.dir), &mut gate)
        };
        let [first_gate, second_gate] = StartGate::pair();
        std::thread::scope(|scope| {
            let thread = scope.spawn(|| measure(&runs[1], second_gate));
            Ok([measure(&runs[0], first_gate)?, thread.join().expect("a run does not panic")?])
        })
    }

    fn figure(&self, metric: &'static str, is_higher_better: Option<bool>) -> Option<Figure> {
        let value_of = |result: &Value| result[metric].as_f64().filter(|value| *value > 0.0);
        let (a, b): (Vec<f64>, Vec<f64>) =
            self.pairs.iter().filter_map(|[a, b]| value_of(a).zip(value_of(b))).unzip();
        let ratios = Vec::from_iter(a.iter().zip(&b).map(|(a, b)| a / b));
        let ratio = Ratio::from_pairs(&ratios);

        let tolerance = self.args.max_regression.unwrap_or(TOLERANCE_PERCENT);
        // The runs without a value may have been the worst ones.
        let is_complete = ratios.len() == self.pairs.len();
        let verdict = is_higher_better.map(|is_higher_better| {
            if is_complete {
                ratio.verdict(is_higher_better, tolerance / 100.0)
            } else {
                Verdict::Unknown
            }
        });

        let row = json!({
            "figure": metric,
            "a": Summary::from_values(&a)?.median,
            "b": Summary::from_values(&b)?.median,
            "ratio": ratio.mean,
            "low": ratio.low,
            "high": ratio.high,
            "ratios": ratios,
            "verdict": verdict,
        });
        Some(Figure { metric, verdict, row })
    }

    /// Describes the first run with each kind of problem.
    fn problems(&self) -> impl Iterator<Item = String> {
        let kinds = [
            ("INVALID", "/invalid/0"),
            ("PARTIAL", "/partial/0"),
            ("BEHIND", "/behind/0"),
            ("FAILED", "/check/report/examples/0"),
        ];
        kinds.into_iter().filter_map(|(kind, pointer)| {
            let mut runs = self.pairs.iter().flat_map(|pair| pair.iter().zip(["A", "B"]));
            runs.find_map(|(run, side)| {
                Some(format!("{kind} run of {side}: {}.", run.pointer(pointer)?.as_str()?))
            })
        })
    }

    fn finish(self, abort_reason: Option<String>) -> Result<Exit> {
        let figures =
            METRICS.iter().filter_map(|(metric, direction)| self.figure(metric, *direction));
        let figures = Vec::from_iter(figures);

        let mut notes = Vec::from_iter(self.problems());
        let mut exit = self.exit.or_worse(Exit::for_run(abort_reason.is_some(), false));
        let limit = self.args.max_regression.unwrap_or_default();
        for name in self.args.deciding_figures(&self.sides[0].plan) {
            let figure = figures.iter().find(|figure| figure.metric == name);
            let (code, text) = judge(figure.and_then(|figure| figure.verdict));
            notes.push(format!("{name}, with a limit of {limit} %: {text}."));
            exit = exit.or_worse(code);
        }

        self.publish(&json!({
            "figures": Vec::from_iter(figures.into_iter().map(|figure| figure.row)),
            "notes": notes,
            "invalid": self.exit == Exit::Invalid,
            "partial": abort_reason,
        }))?;
        Ok(exit)
    }

    /// Prints the verdicts, and writes them to the files that the flags name.
    fn publish(&self, verdicts: &Value) -> Result<()> {
        let args @ CompareArgs { a, b, .. } = self.args;
        let count = self.pairs.len();
        let secs = self.sides[0].plan.schedule().secs();
        let text = format!(
            "A is `{a}`, B is `{b}`: {count} pairs of {secs} s, {}.\n\n{}",
            args.order(),
            report::verdicts_table(verdicts)
        );

        let mut json = verdicts.clone();
        json["pairs"] = self.pairs.iter().map(|[a, b]| json!({ "a": a, "b": b })).collect();
        print_result(args.json, &json, &text);

        if let Some(path) = &args.summary {
            write_text(path, &text)?;
        }
        self.folder.write(VERDICTS_FILE, verdicts)?;
        report::write_folder(&self.folder.dir)?;
        self.announce_page();
        Ok(())
    }

    /// Prints the path of the page. With `--json`, standard output has only the JSON object.
    fn announce_page(&self) {
        match self.folder.keep_page() {
            Ok(path) if self.args.json => eprintln!("{}", announcement(&path)),
            Ok(path) => println!("\n{}", announcement(&path)),
            Err(error) => eprintln!("loadgen: {error:#}; pass --results to get the page"),
        }
    }
}

/// Returns the exit code and the explanation for the verdict on a deciding figure.
fn judge(verdict: Option<Verdict>) -> (Exit, &'static str) {
    match verdict {
        Some(Verdict::Worse) => (Exit::Regression, "**regression**"),
        Some(Verdict::Unknown) => {
            (Exit::CannotTell, "**cannot tell**; use more --pairs or quieter machines")
        }
        Some(_) => (Exit::Success, "no regression"),
        None => {
            (Exit::CannotTell, "**cannot tell**, because the runs lack this figure; pass --figures")
        }
    }
}
