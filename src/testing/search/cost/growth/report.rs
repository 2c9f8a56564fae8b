//! Confirms and prints findings, and writes the raw results.
//!
//! | file | one row for each |
//! |---|---|
//! | `findings.tsv` | broken rule |
//! | `growth.tsv` | examined program, with its costs for each byte and the sizes that multiply |
//! | `charges.tsv` | call and scale, with the CPU time and the charge of its accepted requests |
//! | `elites.tsv` | call and metric whose score is unusual |
//! | `run.tsv` | run |

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Seek, Write};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use flate2::Compression;
use flate2::write::GzEncoder;
use quorate_harness::Protocol;
use regex::Regex;

use super::Args;
use super::archive::Archive;
use super::cost::{CHARGE_FACTOR, Cost, Metric, Rule};
use super::examine::Product;
use super::lab::{Lab, Mode, Outcome, Trial};
use super::program::{Program, Scale, Step};
use crate::cost::finding::Finding;
use crate::cost::recording;
use crate::planted;

/// The search reports at most this many programs for each problem of a call.
const SIMILAR_FINDINGS_MAX: usize = 3;
/// A problem must occur again this many times, because the machine adds noise to CPU times.
const CONFIRMATIONS: usize = 2;

const FILES: [(&str, &str); 5] = [
    (
        "findings",
        "found_s problem steps product sizes sent_bytes heap_bytes turn_us stage wait_us requests \
         cpu_us charged_us recording",
    ),
    (
        "growth",
        "found_s metric steps product sizes sent_bytes ns_per_byte uncharged_ns_per_byte \
         turn_ns_per_byte uncharged_turn_ns_per_byte allocated_per_byte peak_per_byte \
         retained_per_byte changed_per_byte extra_stored_per_byte",
    ),
    ("charges", "call scale requests cpu_us charged_us median_factor"),
    ("elites", "call scale metric score examined"),
    ("run", "protocols seed debug_assertions cpu_s executions steps builders findings"),
];

/// What is wrong with a step.
#[derive(Clone, Copy)]
enum Problem<'a> {
    Crash(&'a Finding),
    Broken(Rule),
}

impl Problem<'_> {
    fn is_binding(self) -> bool {
        !matches!(self, Problem::Broken(rule) if !rule.is_binding())
    }

    fn name(self) -> String {
        match self {
            Problem::Crash(finding) => finding.to_string(),
            Problem::Broken(rule) => rule.to_string(),
        }
    }

    fn occurs_in(self, trial: &Trial, lab: &Lab) -> bool {
        match self {
            Problem::Crash(_) => {
                trial.crash.as_ref().is_some_and(|crash| crash.to_string() == self.name())
            }
            Problem::Broken(rule) => lab.limits.utilization(rule, &trial.cost) > 1.0,
        }
    }
}

#[derive(Default)]
struct Charge {
    requests: usize,
    cpu_time: Duration,
    charged_time: Duration,
    /// The charge of each step, as a multiple of its CPU time.
    factors: Vec<f64>,
}

impl Charge {
    /// The factor of a typical request. A few absurd patterns can dominate the sums.
    fn median_factor(&self) -> f64 {
        let mut factors = self.factors.clone();
        factors.sort_by(f64::total_cmp);
        factors[factors.len() / 2]
    }
}

pub struct Report {
    protocols: Vec<Protocol>,
    seed: u64,
    directory: Option<PathBuf>,
    only: Option<Regex>,
    /// The steps and the problem of each finding that has been confirmed, before and after its
    /// simplification.
    known_signatures: BTreeSet<String>,
    findings: BTreeSet<String>,
    /// The number of findings that fail the search.
    binding_count: usize,
    charges: BTreeMap<(String, Scale), Charge>,
}

impl Report {
    pub fn new(args: &Args) -> Result<Report> {
        if let Some(directory) = &args.keep {
            let create_files = || {
                std::fs::create_dir_all(directory)?;
                FILES.iter().try_for_each(|(name, columns)| {
                    let header = columns.replace(' ', "\t") + "\n";
                    std::fs::write(directory.join(format!("{name}.tsv")), header)
                })
            };
            create_files().with_context(|| {
                format!("cannot write to {}; check --keep", directory.display())
            })?;
        }

        Ok(Report {
            protocols: args.protocol.clone(),
            seed: args.seed,
            directory: args.keep.clone(),
            only: args.only.clone(),
            known_signatures: BTreeSet::new(),
            findings: BTreeSet::new(),
            binding_count: 0,
            charges: BTreeMap::new(),
        })
    }

    /// Whether the search has the finding that `--only` asks for.
    pub fn is_complete(&self) -> bool {
        self.only.is_some() && !self.findings.is_empty()
    }

    fn is_wanted(&self, signature: &str) -> bool {
        self.only.as_ref().is_none_or(|pattern| pattern.is_match(signature))
    }

    fn write_row(&self, name: &str, fields: &[&dyn ToString]) -> Result<()> {
        let Some(directory) = &self.directory else { return Ok(()) };
        let path = directory.join(format!("{name}.tsv"));
        let row = Vec::from_iter(fields.iter().map(|field| field.to_string())).join("\t");
        let result = File::options().append(true).open(&path);
        result
            .and_then(|mut file| writeln!(file, "{row}"))
            .with_context(|| format!("cannot write {}", path.display()))
    }

    pub fn count_charge(&mut self, scale: Scale, cost: &Cost) {
        if cost.requests > 0 && !cost.is_rejected && !cost.is_cut {
            let charge = self.charges.entry((cost.name.clone(), scale)).or_default();
            charge.requests += cost.requests;
            charge.cpu_time += cost.times.chargeable;
            charge.charged_time += cost.times.charged;
            charge.factors.push(cost.times.charged.div_duration_f64(cost.times.chargeable));
        }
    }

    /// Adds a simplified program at its small sizes. `cost` is that of its last step.
    pub fn add_growth(
        &self,
        names: &str,
        program: &Program,
        cost: &Cost,
        metric: Metric,
        product: Option<Product>,
        lab: &Lab,
    ) -> Result<()> {
        let found_s = lab.cpu_time().as_secs();
        let product = describe(product);
        let metric = format!("{metric:?}");
        let per_byte = Metric::ALL.map(|metric| format!("{:.1}", metric.per_byte(cost))).join("\t");
        self.write_row(
            "growth",
            &[&found_s, &metric, &names, &product, program, &cost.bytes.sent, &per_byte],
        )
    }

    /// Reports each new problem of `outcome` that occurs again. `product` belongs to the last call
    /// of `program`. Returns the rules that this call has broken.
    pub fn judge(
        &mut self,
        program: &Program,
        outcome: &Outcome,
        product: Option<Product>,
        lab: &mut Lab,
    ) -> Result<Vec<Rule>> {
        let phase_count =
            if program.steps.ends_with(Step::PHASES) { Step::PHASES.len() } else { 0 };
        let target_index = program.steps.len() - phase_count - 1;
        let mut target_rules = Vec::new();

        for (index, trial) in outcome.trials.iter().enumerate() {
            let rules: Vec<Rule> = lab.limits.broken_rules(&trial.cost).collect();
            let crash = trial.crash.as_ref().map(Problem::Crash);
            // The rules are in the order of their gravity. A long turn, for example, is also a
            // wait.
            let problem = crash.or(rules.first().copied().map(Problem::Broken));

            let product = product.filter(|_| index == target_index);
            if let Some(problem) = problem {
                self.confirm(program.prefix(index + 1), outcome, problem, product, lab)?;
            }
            if index == target_index {
                target_rules = rules;
            }
        }
        Ok(target_rules)
    }

    fn confirm(
        &mut self,
        mut program: Program,
        first_outcome: &Outcome,
        problem: Problem<'_>,
        product: Option<Product>,
        lab: &mut Lab,
    ) -> Result<()> {
        let first_signature = signature(&first_outcome.trials[..program.steps.len()], problem);

        // Many programs lead to the same problem of a call, and each confirmation takes seconds.
        let last_part = first_signature.rsplit(" > ").next().unwrap_or_default();
        let similar_count = self.findings.iter().filter(|known| known.ends_with(last_part)).count();
        let is_known = self.known_signatures.contains(&first_signature);
        if is_known || similar_count >= SIMILAR_FINDINGS_MAX || !self.is_wanted(&first_signature) {
            return Ok(());
        }

        let found_s = lab.cpu_time().as_secs();
        let reproduce = |program: &Program, mode: Mode<'_>, lab: &mut Lab| {
            let outcome = lab.run(program, mode);
            let trial = outcome.trials.get(program.steps.len() - 1)?;
            problem.occurs_in(trial, lab).then_some(outcome)
        };

        // The steps before a product are known to be necessary.
        let needs_reduction = product.is_none() && problem.is_binding();
        for index in (0..program.steps.len() - 1).rev().filter(|_| needs_reduction) {
            if reproduce(&program.without_step(index), Mode::Judge, lab).is_some() {
                program = program.without_step(index);
            }
        }

        let sent_bytes = first_outcome.sent_bytes();
        let mut confirmation = None;
        for _ in 0..CONFIRMATIONS {
            let file = tempfile::tempfile().context("cannot create a temporary file")?;
            match reproduce(&program, Mode::Record { file: &file, sent_bytes }, lab) {
                Some(outcome) => confirmation = Some((outcome, file)),
                None => return Ok(()),
            }
        }

        let (outcome, raw_file) = confirmation.expect("a finding needs a confirmation");
        if planted::is_selected()
            && reproduce(&program, Mode::WithoutBug { sent_bytes }, lab).is_some()
        {
            println!("also without the planted bug: {first_signature}");
            return Ok(());
        }

        let signature = signature(&outcome.trials, problem);
        self.known_signatures.extend([first_signature, signature.clone()]);
        if !self.is_wanted(&signature) || !self.findings.insert(signature.clone()) {
            return Ok(());
        }

        self.binding_count += usize::from(problem.is_binding());
        println!("finding after {found_s} s of CPU time: {signature}");
        print_finding(&program, &outcome, product);
        let file_name = recording::file_name(self.protocols[0], &signature);
        self.save_recording(raw_file, &file_name).context("cannot write a recording")?;

        let Cost { requests, times, bytes, .. } = &outcome.trials[program.steps.len() - 1].cost;
        self.write_row(
            "findings",
            &[
                &found_s,
                &problem.name(),
                &outcome.names(),
                &describe(product),
                &program,
                &bytes.sent,
                &bytes.peak_heap,
                &times.longest_turn.0.as_micros(),
                &times.longest_turn.1,
                &times.longest_wait.as_micros(),
                requests,
                &times.chargeable.as_micros(),
                &times.charged.as_micros(),
                &file_name,
            ],
        )
    }

    fn save_recording(&self, mut raw_file: File, name: &str) -> io::Result<()> {
        let Some(directory) = &self.directory else { return Ok(()) };
        raw_file.rewind()?;
        let mut out = GzEncoder::new(File::create(directory.join(name))?, Compression::fast());
        io::copy(&mut raw_file, &mut out)?;
        out.try_finish()
    }

    /// Prints the summary. Returns the number of findings that fail the search.
    pub fn finish(&self, lab: &Lab, archive: &Archive) -> Result<usize> {
        for ((name, scale), charge) in &self.charges {
            let scale = format!("{scale:?}");
            let [cpu_us, charged_us] =
                [charge.cpu_time, charge.charged_time].map(|t| t.as_micros());
            let factor = format!("{:.2}", charge.median_factor());
            self.write_row(
                "charges",
                &[name, &scale, &charge.requests, &cpu_us, &charged_us, &factor],
            )?;

            if charge.median_factor() > CHARGE_FACTOR.into() {
                println!("overcharged: {name} ({scale}): {factor} times");
            }
        }
        for (elite, score, is_examined) in archive.elites() {
            let group = format!("{:?}\t{:?}", elite.scale, elite.metric);
            self.write_row("elites", &[&elite.name, &group, &format!("{score:.1}"), &is_examined])?;
        }

        let protocols =
            Vec::from_iter(self.protocols.iter().map(|protocol| format!("{protocol:?}")));
        let cpu_s = lab.cpu_time().as_secs();
        let finding_count = self.findings.len();
        self.write_row(
            "run",
            &[
                &protocols.join(","),
                &self.seed,
                &cfg!(debug_assertions),
                &cpu_s,
                &lab.executions,
                &lab.steps,
                &archive.builder_count(),
                &finding_count,
            ],
        )?;

        println!("{cpu_s} s of CPU time, {} executions, {finding_count} findings", lab.executions);
        self.findings.iter().for_each(|signature| println!("  {signature}"));
        Ok(self.binding_count)
    }
}

fn signature(trials: &[Trial], problem: Problem<'_>) -> String {
    let names = Vec::from_iter(trials.iter().map(|trial| &trial.cost.name[..]));
    format!("{}: {}", names.join(" > "), problem.name())
}

fn describe(product: Option<Product>) -> String {
    product.map_or("-".into(), |Product(first, second)| format!("{first} times {second}"))
}

fn print_finding(program: &Program, outcome: &Outcome, product: Option<Product>) {
    println!("  {program}");
    if product.is_some() {
        println!("  the cost grows as {}", describe(product));
    }
    for (index, Trial { step, cost, crash }) in outcome.trials.iter().enumerate() {
        println!("  {index}. {} ({step}) {}", cost.name, cost.sample);
        match crash {
            Some(Finding::Panic { message, .. }) => println!("     {message}"),
            Some(_) => {}
            None => println!("     {cost}"),
        }
    }
}
