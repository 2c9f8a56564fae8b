//! The runs of one workload: what they measure, and which of them count.

use serde_json::Value;

use crate::results::flaw::Flaw;
use crate::results::report::folder::{Cell, ResultsFolder, Run, Workload};
use crate::results::report::tables::format_number;

/// What a workload can show. The table has this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// An open loop that offers all systems the same load.
    SameRate,
    Ladder,
    ClosedLoop,
    /// An open loop whose rate, or whose accompanying load, differs between the runs.
    OwnRates,
    Scripted,
    Fault,
}

/// The rounds of one system.
pub struct Entry<'a> {
    pub cell: &'a Cell,
    /// The flaw of each round that has one, with its explanation. The worst comes first.
    pub flaws: Vec<(Flaw, &'a str)>,
    /// The runs that may support a conclusion.
    pub counted_runs: Vec<&'a Run>,
}

impl<'a> Entry<'a> {
    fn new(cell: &'a Cell) -> Entry<'a> {
        let failures = cell.failed_rounds.iter().map(|(_, reason)| (Flaw::Failed, reason.as_str()));
        let flaws = cell.rounds().filter_map(|run| Flaw::of(&run.result));
        let mut flaws = Vec::from_iter(flaws.chain(failures));
        flaws.sort_by_key(|(flaw, _)| *flaw);

        let is_disqualified = flaws.iter().any(|(flaw, _)| flaw.disqualifies());
        let is_sound = |run: &Run| Flaw::of(&run.result).is_none_or(|(flaw, _)| flaw == Flaw::Late);
        let counts = |run: &&Run| !is_disqualified && is_sound(run);
        Entry { cell, flaws, counted_runs: cell.rounds().filter(counts).collect() }
    }

    pub fn system(&self) -> &'a str {
        &self.cell.system
    }

    pub fn round_count(&self) -> usize {
        self.cell.rounds().count() + self.cell.failed_rounds.len()
    }

    /// Counts the flaws, as in "1 behind, 2 invalid".
    pub fn describe_flaws(&self) -> String {
        let chunks = self.flaws.chunk_by(|a, b| a.0 == b.0);
        let counts = chunks.map(|chunk| format!("{} {}", chunk.len(), chunk[0].0.name()));
        Vec::from_iter(counts).join(", ")
    }
}

pub struct Group<'a> {
    pub workload: &'a Workload,
    pub kind: Kind,
    pub entries: Vec<Entry<'a>>,
    /// The result of the first run, or null if all runs have failed.
    pub sample: &'a Value,
    /// Whether all runs were offered the same rate. Closed loops all have the rate 0.
    pub has_one_rate: bool,
}

impl<'a> Group<'a> {
    /// Returns `None` if the workload has not run.
    pub fn new(folder: &'a ResultsFolder, workload: &'a Workload) -> Option<Group<'a>> {
        let cells = folder.cells.iter().filter(|cell| cell.workload == workload.name);
        let mut entries = Vec::from_iter(cells.clone().map(Entry::new));
        entries.retain(|entry| entry.round_count() > 0);
        if entries.is_empty() {
            return None;
        }

        let results = Vec::from_iter(cells.flat_map(Cell::rounds).map(|run| &run.result));
        let sample = results.first().copied().unwrap_or(&Value::Null);
        let has_one_rate = results.iter().all(|result| offered(result) == offered(sample));
        let has_other_load = !sample["abuse"].is_null() || !sample["beside-1"].is_null();

        let kind = match &sample["plan"] {
            _ if sample["objective"].is_object() => Kind::Ladder,
            plan if plan["fault"].is_object() => Kind::Fault,
            plan if !plan["job"].is_null() || sample.is_null() => Kind::Scripted,
            _ if !results.iter().any(|result| is_open_loop(result)) => Kind::ClosedLoop,
            _ if has_one_rate && !has_other_load => Kind::SameRate,
            _ => Kind::OwnRates,
        };
        Some(Group { workload, kind, entries, sample, has_one_rate })
    }

    pub fn entry(&self, system: &str) -> Option<&Entry<'a>> {
        self.entries.iter().find(|entry| entry.system() == system)
    }

    pub fn runs(&self) -> impl Iterator<Item = &'a Run> {
        self.entries.iter().flat_map(|entry| entry.cell.rounds())
    }

    /// The number of systems with runs that count.
    pub fn comparable_count(&self) -> usize {
        self.entries.iter().filter(|entry| !entry.counted_runs.is_empty()).count()
    }

    pub fn has_fixed_rate(&self) -> bool {
        self.has_one_rate && is_open_loop(self.sample)
    }

    /// Describes the fault, as in "when the leader is killed".
    pub fn fault(&self) -> Option<String> {
        let fault = self.sample["plan"]["fault"].as_object()?;
        let text = |field| fault.get(field).and_then(Value::as_str);
        let victim = if text("role") == Some("follower") { "a follower" } else { "the leader" };
        let secs = format_number(fault.get("pause_secs").and_then(Value::as_f64).unwrap_or(0.0));

        Some(match text("kind") {
            Some("kill") => format!("when {victim} is killed"),
            Some("pause") => format!("when {victim} freezes for {secs} s"),
            Some(kind) if victim == "the leader" => format!("under the fault `{kind}`"),
            Some(kind) => format!("under the fault `{kind}` on {victim}"),
            None => format!("during the command of `{}`", self.workload.name),
        })
    }

    /// The conditions of the measurement. A sentence can begin with them.
    pub fn heading(&self) -> String {
        let name = &self.workload.name;
        let mut heading = match self.kind {
            Kind::SameRate => self.describe_rate(),
            Kind::Ladder => format!("within {}", self.objective()),
            Kind::ClosedLoop => format!("in the closed loop `{name}`"),
            Kind::OwnRates => format!("under the unequal loads of `{name}`"),
            Kind::Scripted => format!("in the workload `{name}`"),
            Kind::Fault => self.fault().unwrap_or_default(),
        };
        heading[..1].make_ascii_uppercase();
        heading
    }

    fn objective(&self) -> String {
        let text = self.sample["objective"]["text"].as_str().unwrap_or_default();
        let unit_start = text.trim_end_matches(char::is_alphabetic).len();
        let (bound, unit) = text.split_at(unit_start);
        format!("{}\u{a0}{unit}", bound.replace("<=", "\u{a0}≤\u{a0}"))
    }

    /// Describes the offered load, as in "at 2,000 operations per second".
    pub fn describe_rate(&self) -> String {
        let rate = self.sample["plan"]["rate"].as_f64().filter(|rate| *rate > 0.0);
        let Some(rate) = rate.map(format_number) else {
            return "at the same sequence of rates".into();
        };

        let replay = &self.sample["replay"];
        let factor = |field: &str| replay[field].as_f64().unwrap_or(1.0);
        let times = match factor("speed") * factor("copies") {
            _ if !replay.is_object() => return format!("at {rate} operations per second"),
            1.0 => String::new(),
            times => format!("{} times ", format_number(times)),
        };
        format!("with {times}the recorded traffic ({rate} operations per second)")
    }
}

/// The rate and the phases that a run was offered.
fn offered(result: &Value) -> (f64, &[Value]) {
    let plan = &result["plan"];
    (plan["rate"].as_f64().unwrap_or(0.0), plan["phases"].as_array().map_or(&[], Vec::as_slice))
}

fn is_open_loop(result: &Value) -> bool {
    let (rate, phases) = offered(result);
    rate > 0.0 || !phases.is_empty()
}
