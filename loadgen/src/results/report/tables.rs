//! Writes the README.md of a results folder. It shows whether each performance target was met,
//! followed by a table per workload.

use std::collections::HashSet;
use std::fmt::Write;

use serde_json::Value;

use super::conclusions;
use super::folder::{Cell, Claim, NOISE_ROUNDS, ResultsFolder, Series, Summary, Workload};
use crate::load::ceiling::CLIENT_BOUND_FRACTION;
use crate::plan::{catalogue, workload};
use crate::results::report::folder::Run;

/// The table columns, as (field in `result.json`, heading, divisor that converts the value to the
/// heading's unit). A column is shown only if some run has that field.
const COLUMNS: [(&str, &str, f64); 51] = [
    ("closed_ops_per_s", "highest ops/s", 1.0),
    ("within_per_s", "ops/s within the objective", 1.0),
    ("ops_per_s", "ops/s", 1.0),
    ("responses_per_s", "responses/s", 1.0),
    ("lone_ops_per_s", "ops/s alone", 1.0),
    ("lesser_over_greater", "lesser rate over greater", 1.0),
    ("rate_over_capacity", "rate over capacity", 1.0),
    ("sessions_lost", "sessions lost", 1.0),
    ("p50_us", "p50 us", 1.0),
    ("p99_us", "p99 us", 1.0),
    ("allowed_p99_us", "allowed p99 us", 1.0),
    ("after/p99_us", "p99 2 s later us", 1.0),
    ("p999_us", "p99.9 us", 1.0),
    ("p99_before_us", "p99 before the fault us", 1.0),
    ("p99_during_us", "p99 during the fault us", 1.0),
    ("p99_settled_us", "p99 from 2 s into it us", 1.0),
    ("p999_during_us", "p99.9 during it us", 1.0),
    ("service_p99_us", "service p99 us", 1.0),
    ("last_ms", "last told ms", 1.0),
    ("last_ms_worst", "worst ms", 1.0),
    ("max_gap_ms", "longest gap ms", 1.0),
    ("elections", "elections", 1.0),
    ("gone_after_due_ms", "gone after due ms", 1.0),
    ("first_early_ms", "early by ms", 1.0),
    ("early", "keys early", 1.0),
    ("missed_events", "events missed", 1.0),
    ("repeated_events", "events repeated", 1.0),
    ("leases_ended_early", "leases ended early", 1.0),
    ("first_put_ms", "first Put ms", 1.0),
    ("peak_mb", "peak MB/node", 1.0),
    ("stall_ms", "stall of others ms", 1.0),
    ("ready_again_ms", "ready again ms", 1.0),
    ("late_percent", "late sends %", 1.0),
    ("reads_after_ms", "reads after ms", 1.0),
    ("writes_after_ms", "writes after ms", 1.0),
    ("fault/in_sync_ms", "in sync ms", 1.0),
    ("written_bytes_all_servers", "written MB", 1e6),
    ("server_cpu_us_per_op", "server CPU us/op", 1.0),
    ("client_cpu_us_per_op", "client CPU us/op", 1.0),
    ("rss_mb_per_node", "RSS MB/node", 1.0),
    ("idle_cpu_percent", "idle CPU %", 1.0),
    ("flushes_per_s", "flushes/s", 1.0),
    ("disk_write_bytes_per_s", "disk MB/s", 1e6),
    ("loopback_bytes_per_s", "loopback MB/s", 1e6),
    ("stolen_percent", "CPU stolen %", 1.0),
    ("machine/paused_ms", "machine paused ms", 1.0),
    ("machine/server_stall_ms", "server stall ms", 1.0),
    ("repeats", "windows repeated", 1.0),
    ("discarded_max_us", "slowest in those ms", 1e3),
    ("errors", "errors", 1.0),
    ("ceiling/ops_per_s", "client's ceiling ops/s", 1.0),
];

pub fn readme(folder: &ResultsFolder) -> String {
    let mut text = format_intro(folder) + &conclusions::markdown(folder);
    if !folder.series.claims.is_empty() {
        let _ = writeln!(text, "## Wanted and measured\n\n{}", claims_table(folder));
    }
    if let Some(comparison) = &folder.verdicts {
        let _ = writeln!(text, "## A over B\n\n{}", verdicts_table(comparison));
    }

    write_legend(folder, &mut text);
    let mut unmeasured = Vec::new();
    for workload in &folder.series.workloads {
        match &Vec::from_iter(cells_with_runs(folder, &workload.name))[..] {
            [] => unmeasured.push(workload.name.as_str()),
            cells => write_workload(workload, cells, &mut text),
        }
    }
    if !unmeasured.is_empty() {
        let _ = writeln!(text, "\nNot measured in this folder: {}.", unmeasured.join(", "));
    }

    if !folder.read_errors.is_empty() {
        text.push_str("\n## Files that could not be read\n\n");
        for error in folder.relative_read_errors() {
            let _ = writeln!(text, "- {error}");
        }
    }
    text
}

fn format_intro(folder: &ResultsFolder) -> String {
    let Series { title, description, command, date, .. } = &folder.series;
    let mut text = format!("# {title}\n\n");
    for paragraph in
        [description, &describe_machine(&folder.env), &format_versions(&folder.versions)]
    {
        if !paragraph.is_empty() {
            let _ = writeln!(text, "{paragraph}\n");
        }
    }

    let preposition = if date.is_empty() { "" } else { " on " };
    let _ = writeln!(
        text,
        "Made by `{command}`{preposition}{date}; every figure is the median of its rounds with the \
         least and the greatest beside it, from the raw files in `runs` or `runs.tar.gz`. `loadgen \
         report` regenerates this page.\n"
    );
    text
}

fn write_legend(folder: &ResultsFolder, text: &mut String) {
    text.push_str("## Rows\n\n");
    text.push_str(LEGEND);

    if folder.cells.iter().any(|cell| cell_flags(cell).contains(FLAG_RATE_SHORTFALL)) {
        text.push_str(SHORTFALL_NOTE);
    }
    for (field, note) in [("stolen_percent", STEAL_NOTE), ("repeats", REPEAT_NOTE)] {
        let mut runs = folder.cells.iter().flat_map(Cell::rounds);
        if runs.any(|run| run.result[field].is_number()) {
            text.push_str(note);
        }
    }
}

fn write_workload(workload: &Workload, cells: &[&Cell], text: &mut String) {
    let _ = writeln!(text, "\n### {}\n\n{}.", workload.name, workload.description);
    if let Ok(workload::Workload { published_results: Some(results), source, .. }) =
        catalogue::find(&workload.base)
    {
        let _ = writeln!(text, "Published: {results} ({source}).");
    }
    let _ = write!(text, "\n{}", format_table(cells));

    for Cell { system, failed_rounds, .. } in cells {
        for (round, last_line) in failed_rounds {
            let reason = last_line.replace('`', "'");
            let _ = writeln!(text, "\n{system}, round {round}: failed, `{reason}`.");
        }
    }
}

/// Returns a workload's cells that have at least one run, successful or failed. A cell holds the
/// runs of one system.
fn cells_with_runs<'a>(
    folder: &'a ResultsFolder,
    workload: &str,
) -> impl Iterator<Item = &'a Cell> {
    let cells =
        folder.series.systems.iter().filter_map(move |system| folder.cell(workload, system));
    cells.filter(|cell| !cell.runs.is_empty() || !cell.failed_rounds.is_empty())
}

const LEGEND: &str = "Closed loops measure capacity: their latencies are service times. Open loops \
    count from the intended start. Marks: `c` the client was the limit (more than half of what it \
    does against a null server), `!` an invalid run is among them (late sends, or the client used \
    its whole core), `p` a partial one, `x` one whose history failed its check. A/A: two runs of \
    one system, one right behind the other, and their ratio. CPU is that of all servers. Flushes, \
    disk and loopback are those of their whole machines.\n";

const SHORTFALL_NOTE: &str = "Mark `b`: an open loop whose servers did less than it asked for; \
    latencies are of a queue that grows.\n";

const STEAL_NOTE: &str = "CPU stolen: the share of this machine's CPU time that its host withheld \
    while programs had work to do. Nothing runs in such a moment, neither servers nor client, so \
    in a row with more than a few percent the tails are the host's.\n";

const REPEAT_NOTE: &str = "A window was repeated if the machine had disturbed it and no server had \
    stalled; the folders `discarded-N` have the earlier ones. Mark `d`: a disturbed window counts, \
    because a server stalled in it or no repeat was left.\n";

const FLAG_RATE_SHORTFALL: char = 'b';
const FLAG_DISTURBED: char = 'd';

/// Returns the one-character warning flags that apply to any round of a cell.
pub fn cell_flags(cell: &Cell) -> String {
    let any_round =
        |predicate: &dyn Fn(&Value) -> bool| cell.rounds().any(|run| predicate(&run.result));
    let has_entries = |field: &'static str| {
        move |result: &Value| result[field].as_array().is_some_and(|list| !list.is_empty())
    };

    // The ceiling is loadgen's rate against a null server. Only one round measures it, so compare
    // all rounds with that value.
    let ceiling = cell.runs.iter().find_map(|run| run.metric("ceiling/ops_per_s"));
    let is_client_bound = ceiling.is_some_and(|ceiling| {
        cell.metric_values("ops_per_s").iter().any(|ops| *ops > ceiling * CLIENT_BOUND_FRACTION)
    });

    let conditions = [
        ('c', is_client_bound),
        ('!', any_round(&has_entries("invalid"))),
        ('p', any_round(&has_entries("partial"))),
        (FLAG_RATE_SHORTFALL, any_round(&has_entries("behind"))),
        (FLAG_DISTURBED, any_round(&|result| result["machine"]["disturbed"].is_string())),
        ('x', any_round(&|result| result["check"]["passed"] == false)),
    ];
    conditions.into_iter().filter_map(|(flag, is_set)| is_set.then_some(flag)).collect()
}

fn format_table(cells: &[&Cell]) -> String {
    let is_shown = |field: &str| {
        let mut values = cells.iter().flat_map(|cell| cell.metric_values(field));
        values.any(|value| value > 0.0 || field != "errors")
    };
    let columns: Vec<_> = COLUMNS.iter().filter(|(field, ..)| is_shown(field)).collect();

    let headings: String = columns.iter().map(|(_, heading, _)| format!(" {heading} |")).collect();
    let mut text = format!(
        "| system | marks | rounds x s |{headings}\n|---|---|---|{}\n",
        "---:|".repeat(columns.len())
    );

    for cell in cells {
        let secs = cell.runs.first().and_then(|run| run.metric("plan/secs").or(run.metric("secs")));
        let rounds = cell.rounds().count();
        let secs = secs.map_or("-".into(), format_number);
        let _ = write!(text, "| {} | {} | {rounds} x {secs} |", cell.system, cell_flags(cell));

        for (field, _, divisor) in &columns {
            let values: Vec<f64> =
                cell.metric_values(field).iter().map(|value| value / divisor).collect();
            let summary = Summary::from_values(&values).map_or("-".into(), format_summary);
            let _ = write!(text, " {summary} |");
        }
        text.push('\n');
        if let Some(noise) = format_noise(cell) {
            let _ = writeln!(text, "| {} A/A | | | {noise} |", cell.system);
        }
    }
    text
}

/// Formats the verdicts of `loadgen compare` as a Markdown table.
pub fn verdicts_table(comparison: &Value) -> String {
    let format_row = |[metric, a, b, ratio, interval, verdict]: [&str; 6]| {
        format!(
            "| {metric:<20} | {a:>10} | {b:>10} | {ratio:>6} | {interval:>16} | {verdict:<13} |\n"
        )
    };

    let mut text =
        format_row(["figure", "A median", "B median", "A/B", "99 % interval", "verdict"]);
    text += &format_row(["---", "--:", "--:", "--:", "--:", "---"]);
    for row in comparison["figures"].as_array().into_iter().flatten() {
        let [a, b, ratio, low, high] =
            ["a", "b", "ratio", "low", "high"].map(|field| row[field].as_f64().map(format_number));
        let interval = low.zip(high).map(|(low, high)| format!("{low} to {high}"));
        let [a, b, ratio, interval] =
            [&a, &b, &ratio, &interval].map(|cell| cell.as_deref().unwrap_or("-"));
        let [metric, verdict] =
            ["figure", "verdict"].map(|field| row[field].as_str().unwrap_or_default());
        text += &format_row([metric, a, b, ratio, interval, verdict]);
    }

    for note in comparison["notes"].as_array().into_iter().flatten().filter_map(Value::as_str) {
        let _ = writeln!(text, "\n{note}");
    }
    if let Some(error) = comparison["partial"].as_str() {
        let _ = writeln!(text, "\nPartial: {error}.");
    }
    text
}

/// Formats the throughput ratio of two consecutive runs of the same system, which indicates the
/// measurement noise.
fn format_noise(cell: &Cell) -> Option<String> {
    let rate = |round: &str| cell.runs.iter().find(|run| run.round == round)?.metric("ops_per_s");
    let (first_rate, second_rate) = match rate(NOISE_ROUNDS[1]) {
        Some(second_rate) => (rate(NOISE_ROUNDS[0])?, second_rate),
        None => (rate("1")?, rate(NOISE_ROUNDS[0])?),
    };
    Some(format!(
        "{} / {} = {:.3}",
        format_number(first_rate),
        format_number(second_rate),
        first_rate / second_rate
    ))
}

/// The measured value for a performance target, and whether it meets that target.
struct ClaimOutcome {
    ratio: Option<Summary>,
    is_met: Option<bool>,
    flags: String,
}

fn evaluate_claim(folder: &ResultsFolder, claim: &Claim) -> ClaimOutcome {
    let cell = folder.cell(&claim.workload, &claim.system);
    let baseline_workload = claim.baseline_workload.as_ref().unwrap_or(&claim.workload);
    let baseline =
        claim.baseline_system.as_ref().and_then(|system| folder.cell(baseline_workload, system));
    let baseline_metric = claim.baseline_metric.as_ref().unwrap_or(&claim.metric);

    // Pair the runs by round, because runs of the same round were measured back to back.
    let ratio_of = |run: &Run| {
        let baseline_run = baseline?.rounds().find(|other| other.round == run.round)?;
        let denominator = baseline_run.metric(baseline_metric).filter(|value| *value > 0.0)?;
        Some(run.metric(&claim.metric)? / denominator)
    };
    let values = match (cell, &claim.baseline_system) {
        (Some(cell), None) => cell.metric_values(&claim.metric),
        (Some(cell), Some(_)) => cell.rounds().filter_map(ratio_of).collect(),
        (None, _) => Vec::new(),
    };
    let ratio = Summary::from_values(&values);
    let is_met = ratio.and_then(|ratio| meets_target(claim, ratio));

    let mut flags: String = [cell, baseline].into_iter().flatten().map(cell_flags).collect();
    let mut seen_flags = HashSet::new();
    flags.retain(|flag| seen_flags.insert(flag));
    ClaimOutcome { ratio, is_met, flags }
}

/// Returns `None` if the claim sets no bound.
fn meets_target(claim: &Claim, measured: Summary) -> Option<bool> {
    let checks = [
        claim.min_median.map(|min| measured.median >= min),
        claim.max_median.map(|max| measured.median <= max),
        claim.max_per_round.map(|max| measured.max <= max),
    ];
    checks.into_iter().flatten().reduce(|a, b| a && b)
}

/// Whether a target is missed, or names a figure that its runs do not have.
pub fn misses_target(folder: &ResultsFolder) -> bool {
    folder.series.claims.iter().any(|claim| {
        let lacks_figure =
            |cell: &Cell| !cell.runs.is_empty() && cell.metric_values(&claim.metric).is_empty();
        evaluate_claim(folder, claim).is_met == Some(false)
            || folder.cell(&claim.workload, &claim.system).is_some_and(lacks_figure)
    })
}

/// A performance target with its outcome, formatted for a report.
pub struct ClaimRow<'a> {
    pub claim: &'a Claim,
    pub wanted: String,
    pub measured: String,
    pub is_met: Option<bool>,
    pub flags: String,
}

impl ClaimRow<'_> {
    pub fn verdict(&self) -> &'static str {
        self.is_met.map_or("-", |is_met| if is_met { "reached" } else { "**missed**" })
    }
}

/// The performance targets whose workloads were measured in this folder.
pub fn claim_rows(folder: &ResultsFolder) -> Vec<ClaimRow<'_>> {
    let is_measured = |claim: &&Claim| cells_with_runs(folder, &claim.workload).next().is_some();
    let to_row = |claim| {
        let ClaimOutcome { ratio, is_met, flags } = evaluate_claim(folder, claim);
        let measured = ratio.map_or("not measured".into(), format_ratio);
        ClaimRow { claim, wanted: format_target(claim), measured, is_met, flags }
    };
    folder.series.claims.iter().filter(is_measured).map(to_row).collect()
}

pub fn claims_table(folder: &ResultsFolder) -> String {
    let mut text =
        "| what | wanted | measured (least to greatest) | | marks |\n|---|---|---|---|---|\n"
            .to_string();

    for row @ ClaimRow { claim, wanted, measured, flags, .. } in &claim_rows(folder) {
        let what = &claim.description;
        let _ = writeln!(text, "| {what} | {wanted} | {measured} | {} | {flags} |", row.verdict());
    }
    text
}

fn format_target(claim: &Claim) -> String {
    let bounds = [
        (">=", claim.min_median),
        ("<=", claim.max_median),
        ("worst <=", claim.max_per_round),
        ("aim", claim.stretch_goal),
    ];
    let parts = bounds
        .into_iter()
        .filter_map(|(label, bound)| Some(format!("{label} {}", format_number(bound?))));
    parts.collect::<Vec<_>>().join(", ")
}

fn format_ratio(summary: Summary) -> String {
    format!(
        "{} ({} to {})",
        format_number(summary.median),
        format_number(summary.min),
        format_number(summary.max)
    )
}

pub fn format_summary(summary: Summary) -> String {
    if summary.min == summary.max {
        format_number(summary.median)
    } else {
        format!(
            "{} ({}-{})",
            format_number(summary.median),
            format_number(summary.min),
            format_number(summary.max)
        )
    }
}

/// Formats a number with about three significant digits, or as an integer with thousands separators
/// from 1,000 up.
pub fn format_number(value: f64) -> String {
    let magnitude = value.abs();
    if magnitude >= 1000.0 {
        return format_with_separators(value);
    }

    let decimals = match magnitude {
        _ if value.fract() == 0.0 => 0,
        100.0.. => 0,
        10.0.. => 1,
        1.0.. => 2,
        _ => 3,
    };
    format!("{value:.decimals$}")
}

fn format_with_separators(value: f64) -> String {
    let digits = format!("{:.0}", value.abs());
    let mut text = String::from(if value < 0.0 { "-" } else { "" });
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && digit.is_ascii_digit() && (digits.len() - index).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

fn describe_machine(env: &Value) -> String {
    let hardware = describe_hardware(env);
    if let Some(count @ 2..) = env["machines"].as_u64() {
        return format!("{count} machines. The first server has {hardware}.");
    }
    format!(
        "One machine for servers and clients: {hardware}. Absolute figures are not those of a \
         cluster."
    )
}

/// The servers' storage according to an `env.json`, unless it is the plain disk.
pub fn special_storage(env: &Value) -> Option<&str> {
    env["storage"].as_str().filter(|storage| *storage != "disk")
}

/// Summarizes the hardware, the kernel and the storage that the contents of an `env.json` describe.
pub fn describe_hardware(env: &Value) -> String {
    let field = |pointer: &str| match env.pointer(pointer) {
        Some(Value::String(field)) => field.clone(),
        Some(Value::Null) | None => "?".into(),
        Some(other) => other.to_string(),
    };
    let memory_gib = env["memory_kb"].as_f64().unwrap_or(0.0) / 1024.0 / 1024.0;
    // Include the frequency, because a hypervisor may report the same model name for several CPU
    // generations.
    let mhz = field("/cpu/mhz").parse::<f64>();
    let frequency = mhz.map_or(String::new(), |mhz| format!(" at {:.2} GHz", mhz / 1000.0));
    let storage = special_storage(env)
        .map_or(String::new(), |storage| format!("; the servers' storage is `{storage}`"));

    format!(
        "{} cores of {}{frequency}{}, {memory_gib:.0} GiB, Linux {}, {} on a disk with a {} \
         cache{}{storage}",
        field("/cpu/online"),
        field("/cpu/model"),
        if env["cpu"]["virtual"] == true { " (virtual)" } else { "" },
        field("/kernel"),
        field("/disk/file_system/type"),
        field("/disk/write_cache"),
        if field("/disk/fua") == "0" { " without FUA" } else { "" },
    )
}

pub fn format_versions(versions: &Value) -> String {
    let Some(entries) = versions.as_object() else { return String::new() };
    let format_entry = |(name, value): (&String, &Value)| match value {
        Value::String(version) => Some(format!("{name} {version}")),
        Value::Object(fields) => {
            let version = fields.get("version")?.as_str()?;
            match fields.get("runtime").and_then(Value::as_str) {
                Some(runtime) => Some(format!("{name} {version} ({runtime})")),
                None => Some(format!("{name} {version}")),
            }
        }
        _ => None,
    };

    let list: Vec<String> = entries.iter().filter_map(format_entry).collect();
    format!("Versions: {}.", list.join(", "))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use serde_json::json;

    use super::*;

    fn write(dir: &Path, name: &str, value: &Value) {
        let path = dir.join(name);
        fs::create_dir_all(path.parent().expect("below")).expect("a folder");
        fs::write(path, value.to_string()).expect("written");
    }

    fn folder() -> (tempfile::TempDir, ResultsFolder) {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path();
        write(path, "env.json", &json!({ "kernel": "6.18", "cpu": { "model": "X", "online": 2 } }));
        write(path, "versions.json", &json!({ "quorate": "0.1" }));
        let claim = json!({
            "what": "throughput", "workload": "w", "figure": "ops_per_s",
            "system": "a", "over": "b", "least": 12,
        });
        let workload = json!({ "name": "w", "what": "writes", "of": "etcd-put-1" });
        let series = json!({
            "title": "T", "command": "c", "systems": ["a", "b"],
            "workloads": [workload], "claims": [claim],
        });
        write(path, "series.json", &series);
        for (round, a, b) in [("1", 1000, 100), ("2", 1300, 100), ("3", 1200, 80)] {
            let ceiling = if round == "1" { json!({ "ops_per_s": 2500 }) } else { Value::Null };
            let result =
                json!({ "ops_per_s": a, "ceiling": ceiling, "invalid": [], "plan": { "secs": 5 } });
            write(path, &format!("runs/w/a/{round}/result.json"), &result);
            let lagging_result = json!({ "ops_per_s": b, "behind": ["80 of 100"] });
            write(path, &format!("runs/w/b/{round}/result.json"), &lagging_result);
        }
        let folder = ResultsFolder::read(path).expect("whole");
        (dir, folder)
    }

    #[test]
    fn claim_is_evaluated_on_the_median_of_its_pairs() {
        let (_dir, folder) = folder();
        let outcome = evaluate_claim(&folder, &folder.series.claims[0]);
        assert_eq!(outcome.ratio, Some(Summary { median: 13.0, min: 10.0, max: 15.0 }));
        assert_eq!((outcome.is_met, outcome.flags.as_str()), (Some(true), "cb"));
        let text = readme(&folder);
        assert!(text.contains("| throughput | >= 12 | 13 (10 to 15) | reached | cb |"), "{text}");
        assert!(text.contains("| a | c | 3 x 5 | 1,200 (1,000-1,300) |"), "{text}");
        assert!(
            text.contains("| b | b | 3 x - |") && text.contains("Mark `b`: an open loop"),
            "{text}"
        );
        assert!(text.contains("Published: 583/s, 1.6 ms"), "{text}");
    }

    #[test]
    fn a_corrupt_result_is_reported_and_skipped() {
        let (dir, _) = folder();
        fs::write(dir.path().join("runs/w/a/2/result.json"), "{\"ops_per_s\": 1").expect("written");
        let folder = ResultsFolder::read(dir.path()).expect("the rest");
        assert_eq!(folder.cell("w", "a").expect("a cell").runs.len(), 2);
        let text = readme(&folder);
        assert!(text.contains("runs/w/a/2/result.json is corrupt"), "{text}");
    }

    #[test]
    fn a_failed_round_is_reported() {
        let (dir, _) = folder();
        let path = dir.path().join("runs/w/b/4");
        fs::create_dir_all(&path).expect("a folder");
        fs::write(path.join("failed.txt"), "first\nloadgen: b: refused\n").expect("written");
        let folder = ResultsFolder::read(dir.path()).expect("whole");
        assert_eq!(folder.cell("w", "b").expect("a cell").rounds().count(), 3);
        let text = readme(&folder);
        assert!(text.contains("b, round 4: failed, `loadgen: b: refused`."), "{text}");
    }

    #[test]
    fn numbers_keep_three_digits() {
        for (value, text) in [
            (1_234_567.0, "1,234,567"),
            (999.4, "999"),
            (12.34, "12.3"),
            (1.5, "1.50"),
            (0.0833, "0.083"),
            (3.0, "3"),
        ] {
            assert_eq!(format_number(value), text);
        }
    }
}
