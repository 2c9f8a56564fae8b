//! Reads a suite file, and finds its mistakes before anything is started.
//! `loadgen/suites/README.md` describes the format.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use clap::ValueEnum;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::cluster::system::{Catalogue, NODES_MAX, System};
use crate::commands::abuse::args::AttackArgs;
use crate::commands::args::{LoadLine, MeasureArgs, parse_flags};
use crate::hosts::inventory::read_toml;
use crate::hosts::storage::Storage;
use crate::plan::args::TargetArgs;
use crate::plan::mix::MixFile;
use crate::plan::{Plan, catalogue};
use crate::results::report::{Claim, Conclusions, Rounds};
use crate::types::Protocol;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Suite {
    title: String,
    #[serde(default)]
    about: String,
    rounds: usize,
    /// Spoiled runs are repeated until `rounds` are valid, but only this many runs are made.
    attempts: Option<usize>,
    #[serde(default)]
    pub flags: String,
    #[serde(default)]
    pub storage: Storage,
    #[serde(default)]
    pub prepare: Vec<String>,
    #[serde(rename = "systems")]
    system_tables: Vec<toml::Table>,
    #[serde(skip)]
    pub systems: Vec<System>,
    pub workloads: Vec<Workload>,
    #[serde(default)]
    pub variants: Vec<Variant>,
    #[serde(default)]
    targets: Vec<Claim>,
    conclusions: Option<Conclusions>,
    /// The flags from the command line, which override all others.
    #[serde(skip)]
    overrides: String,
    /// The directory of the file.
    #[serde(skip)]
    dir: PathBuf,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Workload {
    pub name: String,
    what: Option<String>,
    #[serde(default)]
    pub flags: String,
    systems: Option<Vec<String>>,
    rounds: Option<usize>,
    #[serde(default)]
    pub new_cluster: bool,
    #[serde(default)]
    pub before: Vec<String>,
    #[serde(default)]
    pub beside: Vec<String>,
    pub rate: Option<RelativeRate>,
    pub abuse: Option<String>,
    #[serde(default)]
    pub figures: BTreeMap<String, String>,
}

/// A fraction of the throughput in the first round of another workload.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RelativeRate {
    pub fraction: f64,
    pub workload: String,
    pub system: Option<String>,
}

/// A size of the cluster, a storage and a network.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Variant {
    pub name: String,
    /// The workloads that run in this variant. The default is all.
    workloads: Option<Vec<String>>,
    /// The same for the systems.
    systems: Option<Vec<String>>,
    pub nodes: Option<u16>,
    storage: Option<Storage>,
    pub rtt_ms: f64,
    /// Each packet's delay varies by up to this much, upwards and downwards.
    pub jitter_ms: f64,
    pub loss_percent: f64,
    pub tls: bool,
    /// Whether the variant needs root, and a host for each node.
    pub privileged: bool,
    flags: String,
    /// Further flags for the systems of one protocol, by its name.
    flags_for: BTreeMap<String, String>,
}

impl Variant {
    /// The variant's flags, followed by those of a load.
    pub fn flags(&self, system: &System, load_flags: &str) -> String {
        let protocol_flags = self.flags_for.get(system.protocol.name()).map_or("", String::as_str);
        [&self.flags, protocol_flags, load_flags].join(" ")
    }

    pub fn sets_network(&self) -> bool {
        self.rtt_ms + self.loss_percent > 0.0
    }

    fn includes(&self, workload: &Workload) -> bool {
        self.workloads.as_ref().is_none_or(|names| names.contains(&workload.name))
    }

    pub fn runs(&self, workload: &Workload, system: &System) -> bool {
        let is_listed = |names: &Option<Vec<String>>| {
            names.as_ref().is_none_or(|names| names.contains(&system.name))
        };
        self.includes(workload) && is_listed(&self.systems) && is_listed(&workload.systems)
    }

    fn is_valid(&self) -> bool {
        self.nodes.is_none_or(|count| (1..=NODES_MAX).contains(&count))
            && (0.0..=self.rtt_ms / 2.0).contains(&self.jitter_ms)
            && (0.0..100.0).contains(&self.loss_percent)
    }

    pub fn row_name(&self, workload: &str) -> String {
        if self.name.is_empty() { workload.into() } else { format!("{workload}-{}", self.name) }
    }
}

/// The names of a suite's systems or workloads. They are unique and can name directories.
struct Names<'a> {
    kind: &'static str,
    names: Vec<&'a String>,
}

impl<'a> Names<'a> {
    fn new(kind: &'static str, names: impl Iterator<Item = &'a String>) -> Result<Names<'a>> {
        let names = Vec::from_iter(names);
        ensure!(!names.is_empty(), "the suite has no {kind}");

        let mut seen = BTreeSet::new();
        for name in &names {
            let is_valid = name.starts_with(char::is_alphanumeric)
                && name.chars().all(|c| c.is_alphanumeric() || "-_.".contains(c));
            ensure!(
                is_valid,
                "{kind} {name:?}: a name consists of letters, digits, '-', '_' and '.'"
            );
            ensure!(seen.insert(*name), "{kind} {name:?} appears twice");
        }
        Ok(Names { kind, names })
    }

    fn position(&self, name: &String) -> Result<usize> {
        let Names { kind, names } = self;
        let position = names.iter().position(|other| *other == name);
        position.with_context(|| format!("there is no {kind} {name:?}; the suite has {names:?}"))
    }

    fn check_known<'b>(&self, names: impl IntoIterator<Item = &'b String>) -> Result<()> {
        names.into_iter().try_for_each(|name| self.position(name).map(drop))
    }
}

impl Suite {
    pub fn read(path: &Path, overrides: String) -> Result<Suite> {
        let mut suite = Suite { overrides, dir: path.with_file_name(""), ..read_toml(path)? };
        let mut catalogue = Catalogue::built_in();
        for table in std::mem::take(&mut suite.system_tables) {
            let system = catalogue.add(table).with_context(|| path.display().to_string())?;
            let program = suite.dir.join(&system.program);
            suite.systems.push(System { program, ..system });
        }
        if suite.variants.is_empty() {
            suite.variants.push(Variant::default());
        }

        suite.validate().with_context(|| path.display().to_string()).map(|()| suite)
    }

    /// Combines a workload's flags with those of the suite, the system and the command line.
    pub fn load(&self, system: &System, flags: &str) -> Result<(TargetArgs, MeasureArgs)> {
        let flags = [&self.flags, flags, &system.flags, &self.overrides].join(" ");
        let (target, mut args) = LoadLine::parse_for(system.protocol, &flags)?;

        if let Some(path) = args.load.workload.as_mut().filter(|name| MixFile::is_path(name)) {
            *path = self.dir.join(&path).to_string_lossy().into_owned();
        }
        args.load.trace = args.load.trace.map(|path| self.dir.join(path));
        Ok((target, args))
    }

    /// The files of the measured workloads as TOML comments. They are part of the suite's identity.
    pub fn quote_workload_files(&self) -> String {
        let mut paths = BTreeSet::new();
        for workload in &self.workloads {
            let loads = self.systems.iter().flat_map(|system| self.load(system, &workload.flags));
            paths.extend(loads.filter_map(|(_, args)| args.load.workload));
        }

        let files =
            paths.iter().filter(|path| MixFile::is_path(path)).flat_map(|path| MixFile::read(path));
        files
            .map(|file| format!("\n# A workload file:\n# {}\n", file.text.replace('\n', "\n# ")))
            .collect()
    }

    /// The rounds of a workload, or of the suite. `--max-rounds` reduces the attempts in proportion.
    /// `--max-rounds 1` asks for a quick look, which repeats nothing.
    pub fn rounds(&self, workload: Option<&Workload>, rounds_max: Option<usize>) -> Rounds {
        let planned = workload.and_then(|workload| workload.rounds).unwrap_or(self.rounds);
        let valid = planned.min(rounds_max.unwrap_or(usize::MAX));
        let attempts = self.attempts.filter(|_| rounds_max != Some(1));
        let attempts = attempts.map_or(valid, |count| (count * valid).div_ceil(self.rounds));
        Rounds { valid, attempts }
    }

    pub fn storage_of(&self, variant: &Variant) -> Storage {
        variant.storage.unwrap_or(self.storage)
    }

    pub fn rows(&self) -> impl Iterator<Item = (String, &Workload)> {
        self.workloads.iter().flat_map(|workload| {
            let variants = self.variants.iter().filter(|variant| variant.includes(workload));
            variants.map(move |variant| (variant.row_name(&workload.name), workload))
        })
    }

    fn validate(&self) -> Result<()> {
        let systems = Names::new("system", self.systems.iter().map(|system| &system.name))?;
        let workloads =
            Names::new("workload", self.workloads.iter().map(|workload| &workload.name))?;
        workloads.check_known(
            self.variants.iter().flat_map(|variant| variant.workloads.iter().flatten()),
        )?;
        systems.check_known(
            self.variants.iter().flat_map(|variant| variant.systems.iter().flatten()),
        )?;
        let row_names = Vec::from_iter(self.rows().map(|(name, _)| name));
        let rows = Names::new("workload", row_names.iter())?;

        ensure!(self.rounds > 0, "rounds must be at least 1");
        ensure!(
            self.attempts.is_none_or(|count| count >= self.rounds),
            "attempts must be at least rounds"
        );
        for name in self.variants.iter().flat_map(|variant| variant.flags_for.keys()) {
            let is_known = Protocol::from_str(name, false).is_ok();
            ensure!(is_known, "flags_for: {name:?} is no value of --target");
        }
        if let Some(Variant { name, .. }) = self.variants.iter().find(|variant| !variant.is_valid())
        {
            bail!("variant {name:?}: nodes, rtt_ms, jitter_ms or loss_percent is out of range");
        }

        for workload in &self.workloads {
            systems.check_known(workload.systems.iter().flatten())?;
            let is_run = |system: &&System| {
                self.variants.iter().any(|variant| variant.runs(workload, system))
            };
            for system in self.systems.iter().filter(is_run) {
                let context = || format!("workload {:?} on {}", workload.name, system.name);
                if let Some(rate) = &workload.rate {
                    // A system runs all its workloads before the next system begins.
                    let rank = |system, workload| {
                        anyhow::Ok((systems.position(system)?, workloads.position(workload)?))
                    };
                    let source_rank =
                        rank(rate.system.as_ref().unwrap_or(&system.name), &rate.workload)?;
                    ensure!(
                        source_rank < rank(&system.name, &workload.name)? && rate.fraction > 0.0,
                        "{}: its rate must be a fraction of an earlier row",
                        context()
                    );
                }
                self.check_loads(workload, system).with_context(context)?;
            }
        }

        for target in &self.targets {
            systems.check_known(target.baseline_system.iter().chain([&target.system]))?;
            rows.check_known(target.baseline_workload.iter().chain([&target.workload]))?;
        }
        if let Some(conclusions) = &self.conclusions {
            let has_own_rounds = self.workloads.iter().any(|workload| workload.rounds.is_some());
            ensure!(!has_own_rounds, "with conclusions, all workloads have the suite's rounds");
            systems.check_known(conclusions.systems())?;
            rows.check_known(conclusions.workloads())?;
        }
        Ok(())
    }

    /// Checks the flags of everything that a workload runs, in all its variants.
    fn check_loads(&self, workload: &Workload, system: &System) -> Result<()> {
        let main_flags =
            workload.flags.clone() + workload.rate.as_ref().map_or("", |_| " --rate 1");
        let steps =
            self.prepare.iter().chain(&workload.before).filter(|step| !step.starts_with('@'));
        for flags in steps.chain(&workload.beside).chain([&main_flags]) {
            for variant in self.variants.iter().filter(|variant| variant.runs(workload, system)) {
                self.check_flags(system, &variant.flags(system, flags))?;
            }
        }

        if let Some(attack) = &workload.abuse {
            parse_flags::<AttackArgs>(attack)?;
        }
        Ok(())
    }

    fn check_flags(&self, system: &System, flags: &str) -> Result<()> {
        let (target, args) = self.load(system, flags)?;
        let protocol = target.protocol();
        ensure!(
            system.ports.contains_key(protocol.cluster_file_key()),
            "the system has no port for {}",
            protocol.name()
        );

        let secs = Plan::from_args(&target, &args.load_args())?.schedule().secs();
        ensure!(
            args.fault.fault_at.is_none_or(|time| time < secs as f64),
            "--fault-at lies outside of the window of {secs} s"
        );
        Ok(())
    }

    /// The contents of `series.json`.
    pub fn series(&self, rounds_max: Option<usize>) -> Value {
        let workloads = self.rows().map(|(name, workload)| self.describe_row(&name, workload));
        json!({
            "title": self.title,
            "about": self.about,
            "systems": Vec::from_iter(self.systems.iter().map(|system| &system.name)),
            "workloads": Vec::from_iter(workloads),
            "claims": self.targets,
            "rounds": self.rounds(None, rounds_max),
            "conclusions": self.conclusions,
        })
    }

    fn describe_row(&self, name: &str, Workload { what, flags, .. }: &Workload) -> Value {
        let load = self.load(&self.systems[0], flags).ok();
        let load = load.map(|(_, args)| args.load);
        let base = load.as_ref().and_then(|load| load.workload_name()).unwrap_or_default();
        let path = load.as_ref().and_then(|load| load.workload.as_deref());
        let base_description = path.and_then(catalogue::description);

        let what = what.as_ref().or(base_description.as_ref()).unwrap_or(flags);
        json!({ "name": name, "of": base, "what": what })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_published_suites_are_valid() {
        for entry in
            std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/suites")).unwrap().flatten()
        {
            if entry.path().extension().is_some_and(|extension| extension == "toml") {
                Suite::read(&entry.path(), String::new()).unwrap();
            }
        }
    }
}
