//! One figure of one workload: each system's values, and the system that is ahead.

use std::collections::BTreeSet;

use super::group::{Entry, Group, Kind};
use crate::results::flaw::LATE_PERCENT_MAX;
use crate::results::report::folder::{Run, Summary};
use crate::results::report::tables::format_number;
use crate::results::verdict::{PAIRS_MIN, Ratio, TOLERANCE_PERCENT, Verdict};

/// A figure of `result.json`.
#[derive(Clone, Debug, PartialEq)]
pub struct Metric {
    pub field: String,
    /// The name that sentences use.
    pub name: String,
    pub unit: &'static str,
    /// Converts the stored value to the unit.
    divisor: f64,
    pub is_higher_better: bool,
    /// Whether the sentences omit the figure.
    pub is_detail: bool,
    /// The reason why the figure is shown, but not compared.
    obstacle: Option<&'static str>,
    /// A larger share of late sends could move the figure.
    late_percent_max: f64,
}

impl Metric {
    fn new(field: &str, name: &str, unit: &'static str) -> Metric {
        Metric {
            field: field.into(),
            name: name.into(),
            unit,
            divisor: 1.0,
            is_higher_better: false,
            is_detail: false,
            obstacle: None,
            late_percent_max: LATE_PERCENT_MAX,
        }
    }

    fn latency(field: &str, name: &str) -> Metric {
        let late_percent_max = match field.rsplit('/').next() {
            Some("p50_us") => 5.0,
            Some("p999_us") => 0.1,
            _ => 1.0,
        };
        Metric { divisor: 1e3, late_percent_max, ..Metric::new(field, name, "ms") }
    }

    fn rate(field: &str, name: &str, unit: &'static str) -> Metric {
        Metric { is_higher_better: true, ..Metric::new(field, name, unit) }
    }

    fn detail(self) -> Metric {
        Metric { is_detail: true, ..self }
    }

    fn compared_if(self, is_comparable: bool) -> Metric {
        let obstacle = (!is_comparable).then_some("the systems did not run at one fixed rate");
        Metric { obstacle, ..self }
    }

    pub fn is_cost(&self) -> bool {
        COSTS.iter().any(|(field, ..)| *field == self.field)
    }

    fn value(&self, run: &Run) -> Option<f64> {
        // A ladder stores null if no rate has met its objective.
        let is_ladder_rate = run.result.get(&self.field).is_some() && self.is_ladder_rate();
        let value = run.metric(&self.field).or(is_ladder_rate.then_some(0.0))?;
        Some(value / self.divisor)
    }

    pub fn is_ladder_rate(&self) -> bool {
        ["within_per_s", "times_recorded"].contains(&&*self.field)
    }
}

/// The field, the name, the unit and the divisor of each cost.
const COSTS: [(&str, &str, &str, f64); 3] = [
    ("server_cpu_us_per_op", "CPU time per operation", "µs", 1.0),
    ("rss_mb_per_node", "memory use per node", "MB", 1.0),
    ("disk_bytes_per_op", "disk traffic per operation", "kB", 1e3),
];

/// The figures that a workload can show. Costs appear only at one fixed rate.
fn metrics(group: &Group) -> Vec<Metric> {
    let p50 = Metric::latency("p50_us", "median latency");
    let p99 = Metric::latency("p99_us", "p99 latency");
    let throughput = Metric::rate("ops_per_s", "throughput", "ops/s");
    let errors = Metric::new("errors", "number of failed operations", "");

    match group.kind {
        Kind::SameRate => {
            let p999 = Metric::latency("p999_us", "p99.9 latency").detail();
            let costs = COSTS.map(|(field, name, unit, divisor)| Metric {
                divisor,
                ..Metric::new(field, name, unit)
            });
            let differing = Metric {
                obstacle: Some("it shows how faithful the replay was"),
                ..Metric::new("replay/differing_percent", "outcomes unlike the recording", "%")
            };
            [p50, p99, p999].into_iter().chain(costs).chain([errors, differing]).collect()
        }
        Kind::Ladder => vec![
            Metric::rate("times_recorded", "multiple of the recorded traffic", "times"),
            Metric::rate("within_per_s", "highest rate", "ops/s"),
            Metric::rate("closed_ops_per_s", "highest rate at any latency", "ops/s").detail(),
        ],
        Kind::ClosedLoop => vec![throughput, p99.compared_if(false), errors],
        Kind::OwnRates => vec![throughput.compared_if(false), p99.compared_if(false)],
        Kind::Scripted if !group.sample["plan"]["job"]["neighbour"].is_null() => vec![
            Metric { name: "throughput of the heavy client".into(), ..throughput },
            Metric { name: "p99 latency of the light clients".into(), ..p99.compared_if(false) },
        ],
        Kind::Scripted => vec![
            throughput,
            Metric::new("last_ms", "time until the last client knows", "ms"),
            Metric::new("gone_after_due_ms", "delay of the expiry", "ms"),
            Metric::new("writes_after_ms", "time until the first write", "ms"),
            p99.compared_if(group.has_fixed_rate()),
        ],
        Kind::Fault => vec![
            Metric::new("max_gap_ms", "longest write gap", "ms").compared_if(group.has_one_rate),
            Metric::latency("p99_during_us", "p99 latency during the fault")
                .compared_if(group.has_fixed_rate()),
            errors.compared_if(group.has_one_rate),
        ],
    }
}

/// The values of one system.
pub struct Sample<'a> {
    pub entry: &'a Entry<'a>,
    /// The value of each round that counts. If none counts, those of all rounds.
    pub values: Vec<(&'a str, f64)>,
    pub summary: Summary,
    /// Whether a ladder may have ended before it reached the system's limit.
    is_lower_bound: bool,
    counts: bool,
}

impl<'a> Sample<'a> {
    fn new(entry: &'a Entry<'a>, metric: &Metric) -> Option<Sample<'a>> {
        let is_invalid = |run: &Run| run.result["invalid"][0].is_string();
        let is_too_late = |run: &Run| {
            is_invalid(run) && run.metric("late_percent") > Some(metric.late_percent_max)
        };

        let mut runs = entry.counted_runs.clone();
        runs.retain(|run| !is_too_late(run));
        let counts = !runs.is_empty();
        if !counts {
            runs.extend(entry.cell.rounds());
        }

        let is_cut_short = |run: &&Run| run.result["is_lower_bound"] == true || is_invalid(run);
        let is_lower_bound = metric.is_ladder_rate() && runs.iter().any(is_cut_short);
        let value_of = |run: &'a Run| Some((run.round.as_str(), metric.value(run)?));
        let values = Vec::from_iter(runs.into_iter().filter_map(value_of));

        let summary = Summary::from_values(&Vec::from_iter(values.iter().map(|pair| pair.1)))?;
        Some(Sample { entry, values, summary, is_lower_bound, counts })
    }

    pub fn system(&self) -> &'a str {
        self.entry.system()
    }

    pub fn format_median(&self, metric: &Metric) -> String {
        let prefix = if self.is_lower_bound { "at least " } else { "" };
        let text = format!("{prefix}{}\u{a0}{}", format_number(self.summary.median), metric.unit);
        text.trim_end().into()
    }

    pub fn counts(&self) -> bool {
        self.counts
    }
}

/// The comparison of the system with the best median with another one, round by round.
pub struct Duel<'a> {
    pub rival: &'a Sample<'a>,
    pub pair_count: usize,
    /// The larger value over the smaller one, unless a value is zero or the pairs are too few.
    pub factor: Option<Ratio>,
    verdict: Verdict,
}

impl<'a> Duel<'a> {
    fn new(best: &Sample, rival: &'a Sample<'a>, is_higher_better: bool) -> Duel<'a> {
        let pair_of = |(round, value): &(&str, f64)| {
            Some((*value, rival.values.iter().find(|other| other.0 == *round)?.1))
        };
        let pairs = Vec::from_iter(best.values.iter().filter_map(pair_of));

        // A zero has no ratio. Adding 1 to all values keeps their order.
        let has_zero = pairs.iter().any(|(a, b)| *a <= 0.0 || *b <= 0.0);
        let shift = if has_zero { 1.0 } else { 0.0 };
        let quotient = |(best, rival): &(f64, f64)| match is_higher_better {
            true => (best + shift) / (rival + shift),
            false => (rival + shift) / (best + shift),
        };
        let ratio = Ratio::from_pairs(&Vec::from_iter(pairs.iter().map(quotient)));

        Duel {
            rival,
            pair_count: pairs.len(),
            factor: (!has_zero && pairs.len() >= PAIRS_MIN).then_some(ratio),
            verdict: ratio.verdict(true, TOLERANCE_PERCENT / 100.0),
        }
    }
}

pub enum Finding<'a> {
    NotCompared(&'static str),
    /// The only system whose runs count.
    Alone(&'a Sample<'a>),
    /// `best` is certainly ahead of `beaten`, but not of `level`. The closest rivals come first.
    Ahead {
        best: &'a Sample<'a>,
        beaten: Vec<Duel<'a>>,
        level: Vec<Duel<'a>>,
    },
    Equal,
    /// The duel is the one with the worst system.
    Undecided {
        best: &'a Sample<'a>,
        duel: Duel<'a>,
    },
}

pub struct Row<'a> {
    pub metric: Metric,
    pub samples: Vec<Sample<'a>>,
}

impl<'a> Row<'a> {
    /// Returns `None` if no run has the figure.
    fn new(group: &'a Group<'a>, metric: Metric) -> Option<Row<'a>> {
        let samples = group.entries.iter().filter_map(|entry| Sample::new(entry, &metric));
        let samples = Vec::from_iter(samples);

        // A row without errors says nothing. Storage in memory counts no disk writes.
        let hides_zeros = ["errors", "disk_bytes_per_op"].contains(&&*metric.field);
        let is_shown = |sample: &Sample| !hides_zeros || sample.summary.max > 0.0;
        samples.iter().any(is_shown).then_some(Row { metric, samples })
    }

    pub fn all(group: &'a Group<'a>) -> Vec<Row<'a>> {
        metrics(group).into_iter().filter_map(|metric| Row::new(group, metric)).collect()
    }

    /// The median and the p99 of each kind of operation, if the workload names its operations.
    pub fn by_operation(group: &'a Group<'a>) -> Vec<Row<'a>> {
        let kinds = group.runs().filter_map(|run| run.result["kinds"].as_object());
        let names = BTreeSet::from_iter(kinds.flat_map(|kinds| kinds.keys()));

        let metrics = names.into_iter().flat_map(|name| {
            let key = name.replace('~', "~0").replace('/', "~1");
            [("p50_us", "median"), ("p99_us", "p99")].map(|(field, label)| {
                Metric::latency(&format!("kinds/{key}/{field}"), &format!("{label} of `{name}`"))
            })
        });
        metrics.filter_map(|metric| Row::new(group, metric)).collect()
    }

    pub fn sample(&self, system: &str) -> Option<&Sample<'a>> {
        self.samples.iter().find(|sample| sample.system() == system)
    }

    /// The systems whose runs count, from the best median to the worst.
    pub fn ranking(&self) -> Vec<&Sample<'a>> {
        let sign = if self.metric.is_higher_better { -1.0 } else { 1.0 };
        let key = |Summary { median, min, max }| [sign * median, sign * (min + max)];

        let mut ranking = Vec::from_iter(self.samples.iter().filter(|sample| sample.counts()));
        ranking.sort_by(|a, b| {
            key(a.summary).partial_cmp(&key(b.summary)).expect("JSON has only finite numbers")
        });
        ranking
    }

    pub fn finding(&self) -> Finding<'_> {
        if let Some(reason) = self.metric.obstacle {
            return Finding::NotCompared(reason);
        }
        let (best, rivals) = match &self.ranking()[..] {
            [] => return Finding::NotCompared("no run counts"),
            [only] => return Finding::Alone(only),
            [best, rivals @ ..] => (*best, rivals.to_vec()),
        };

        if rivals.iter().any(|rival| rival.is_lower_bound) {
            return Finding::NotCompared(
                "the client may have ended the ladder before the servers did",
            );
        }

        let is_higher_better = self.metric.is_higher_better;
        let duels = rivals.into_iter().map(|rival| Duel::new(best, rival, is_higher_better));
        let (beaten, mut level): (Vec<_>, Vec<_>) =
            duels.partition(|duel| duel.verdict == Verdict::Better);
        if !beaten.is_empty() {
            return Finding::Ahead { best, beaten, level };
        }

        level.retain(|duel| duel.verdict != Verdict::Equal);
        level.pop().map_or(Finding::Equal, |duel| Finding::Undecided { best, duel })
    }
}
