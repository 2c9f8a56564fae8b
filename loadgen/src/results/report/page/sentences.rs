//! The sentences with which the page begins. Only runs that count support them.

use super::group::{Group, Kind};
use super::row::{Duel, Finding, Metric, Row, Sample};
use super::{Page, count, list};
use crate::results::report::tables::{self, ClaimRow};

/// A sentence names at most this many systems in one list.
const NAMES_MAX: usize = 3;

pub fn all(page: &Page) -> Vec<String> {
    if page.featured.is_empty() {
        return vec!["This folder has no runs.".into()];
    }

    let mut sentences =
        Vec::from_iter(page.featured.iter().flat_map(|group| conclusions(page, group)));
    sentences.extend(missing_rate(page));
    sentences.extend(unfaithful_replay(page));
    sentences.extend(targets(page));
    sentences
}

/// Returns one paragraph for a workload, and a second one for its costs.
fn conclusions(page: &Page, group: &Group) -> Vec<String> {
    let mut rows = Row::all(group);
    rows.retain(|row| !row.metric.is_detail);
    let (costs, rows): (Vec<_>, Vec<_>) = rows.into_iter().partition(|row| row.metric.is_cost());

    let mut clauses = match rows.first() {
        Some(row) if row.metric.is_ladder_rate() => capacity(row),
        _ => compare(&rows),
    };
    if clauses.is_empty() {
        clauses.push(explain_silence(group));
    }
    if group.comparable_count() > 0 {
        clauses.extend(exclusions(group));
    }

    let mut paragraphs = vec![paragraph(&opening(page, group), clauses)];
    let clauses = compare(&costs);
    paragraphs.extend((!clauses.is_empty()).then(|| paragraph("At that rate", clauses)));
    paragraphs
}

/// The heading, with the workload's name if the heading alone could mean another workload.
fn opening(page: &Page, group: &Group) -> String {
    let (heading, name) = (group.heading(), format!("`{}`", group.workload.name));
    let peers =
        page.groups().filter(|other| (other.kind, other.fault()) == (group.kind, group.fault()));
    if peers.count() > 1 && !heading.contains(&name) {
        format!("{heading} in {name}")
    } else {
        heading
    }
}

/// Says why a workload supports no conclusion.
fn explain_silence(group: &Group) -> String {
    let worst_flaw = group.entries.iter().flat_map(|entry| &entry.flaws).min();
    match worst_flaw.filter(|_| group.comparable_count() == 0) {
        Some((flaw, reason)) => format!("no run counts. One is marked {}: {reason}.", flaw.name()),
        None => "the page has no figure to compare.".into(),
    }
}

/// Joins clauses to sentences. The first one follows the opening words.
fn paragraph(opening: &str, mut clauses: Vec<String>) -> String {
    for clause in &mut clauses[1..] {
        clause[..1].make_ascii_uppercase();
    }
    format!("{opening}, {}", clauses.join(" "))
}

fn name(sample: &Sample) -> String {
    format!("**{}**", sample.system())
}

/// Returns one clause for all figures that have the same outcome. Decided outcomes come first.
fn compare(rows: &[Row]) -> Vec<String> {
    let mut findings = Vec::from_iter(rows.iter().map(|row| (&row.metric, row.finding())));
    findings.sort_by_key(|(_, finding)| !matches!(finding, Finding::Ahead { .. }));

    let mut clauses: Vec<(String, Vec<String>)> = Vec::new();
    for (subject, object) in findings.iter().filter_map(|(metric, found)| describe(metric, found)) {
        match clauses.iter_mut().find(|(other, _)| *other == subject) {
            Some((_, objects)) => objects.push(object),
            None => clauses.push((subject, vec![object])),
        }
    }
    clauses.into_iter().map(|(subject, objects)| format!("{subject} {}.", list(objects))).collect()
}

/// Returns the start of a clause, and the words for this figure.
fn describe(metric: &Metric, finding: &Finding) -> Option<(String, String)> {
    let median = |sample: &Sample| sample.format_median(metric);
    let figure = metric.name.clone();

    Some(match finding {
        Finding::NotCompared(_) => return None,
        Finding::Alone(only) => {
            (format!("{} has", name(only)), format!("a {figure} of {}", median(only)))
        }
        Finding::Ahead { best, beaten, level } => {
            let closest = beaten[0].rival;
            let owner =
                if beaten.len() > 1 { format!(" for {}", closest.system()) } else { String::new() };
            let mut values = format!("{} against {}{owner}", median(best), median(closest));
            // Without the closest undecided rival, the lead would look larger than it is.
            if let Some(Duel { rival, .. }) = level.first() {
                values += &format!("; undecided against {} for {}", median(rival), rival.system());
            }

            let subject = format!("{} is ahead of {} in", name(best), rivals(beaten, level));
            (subject, format!("{figure} ({values})"))
        }
        Finding::Equal => ("the systems do not differ in".into(), figure),
        Finding::Undecided { .. } => ("the runs cannot tell which is ahead in".into(), figure),
    })
}

fn rivals(beaten: &[Duel], level: &[Duel]) -> String {
    match (beaten.len(), level.len()) {
        (1, _) => beaten[0].rival.system().into(),
        (number, 0) => format!("the {number} other systems"),
        (number, rest) => format!("{number} of the {} other systems", number + rest),
    }
}

/// States how much each system carries, and whether the runs decide the order.
fn capacity(row: &Row) -> Vec<String> {
    let ranking = row.ranking();
    let carries = |sample: &&Sample| {
        let amount = sample.format_median(&row.metric);
        match &*row.metric.field {
            _ if sample.summary.median == 0.0 => format!("{} carries no tested rate", name(sample)),
            "times_recorded" => format!("{} carries {amount} the recorded traffic", name(sample)),
            _ => format!("{} carries {amount}", name(sample)),
        }
    };
    let amounts = list(ranking.iter().take(NAMES_MAX).map(carries)) + ".";

    let verdict = match row.finding() {
        _ if ranking.is_empty() => return Vec::new(),
        Finding::NotCompared(_) | Finding::Alone(_) => return vec![amounts],
        Finding::Ahead { best, beaten, level } => {
            format!("{} is ahead of {}.", name(best), rivals(&beaten, &level))
        }
        Finding::Equal => "the systems do not differ.".into(),
        Finding::Undecided { .. } => "the runs cannot tell which is ahead.".into(),
    };
    vec![amounts, verdict]
}

/// Names the systems that have no run that counts.
fn exclusions(group: &Group) -> Option<String> {
    let excluded = group.entries.iter().filter(|entry| entry.counted_runs.is_empty());
    let mut items = Vec::from_iter(excluded.map(|entry| {
        let rounds = count(entry.round_count(), "round");
        format!("{} ({} in {rounds})", entry.system(), entry.describe_flaws())
    }));
    items.sort();

    match items.len() {
        0 => None,
        1..=NAMES_MAX => Some(format!("not compared: {}.", list(items))),
        number => Some(format!("{number} systems are not compared; the table says why.")),
    }
}

fn missing_rate(page: &Page) -> Option<String> {
    let reason = match page.groups().all(|group| group.kind == Kind::ClosedLoop) {
        _ if page.has(Kind::SameRate) => return None,
        true => "This folder has only closed loops, in which each system runs at its own rate.",
        false => "This folder has no plain load at one fixed rate.",
    };
    Some(format!(
        "{reason} The page therefore does not compare normal latency, CPU, memory or disk traffic. \
         `--rate N` and `compare --full` measure them."
    ))
}

fn unfaithful_replay(page: &Page) -> Option<String> {
    let has_differences = page.groups().any(|group| !super::caveats::replay(group).is_empty());
    let text = "The replay had other outcomes than the recording, so the systems may have done \
        other work. The caveats have the figures.";
    has_differences.then(|| text.into())
}

fn targets(page: &Page) -> Option<String> {
    let claims = tables::claim_rows(page.folder);
    let has_flaws = |row: &ClaimRow| {
        let claim = row.claim;
        let baseline_workload = claim.baseline_workload.as_ref().unwrap_or(&claim.workload);
        let baseline = claim.baseline_system.as_ref().map(|system| (baseline_workload, system));

        baseline.into_iter().chain([(&claim.workload, &claim.system)]).any(|(workload, system)| {
            let group = page.groups().find(|group| group.workload.name == *workload);
            group.and_then(|group| group.entry(system)).is_none_or(|entry| !entry.flaws.is_empty())
        })
    };

    let judged = Vec::from_iter(claims.iter().filter(|row| row.is_met.is_some()));
    let (flawed, sound): (Vec<&ClaimRow>, Vec<_>) = judged.iter().partition(|row| has_flaws(row));
    let reached = sound.iter().filter(|row| row.is_met == Some(true)).count();

    let outcomes = [
        (reached, "reached"),
        (sound.len() - reached, "missed"),
        (flawed.len(), "measured with runs that do not count"),
    ];
    let outcomes = outcomes.into_iter().filter(|(number, _)| *number > 0);
    let outcomes = list(outcomes.map(|(number, outcome)| format!("{number} {outcome}")));
    let total = count(judged.len(), "target");
    (!judged.is_empty()).then(|| format!("The suite sets {total}: {outcomes}."))
}
