use std::fs;
use std::path::Path;

use serde_json::{Value, json};

use super::*;

/// Renders one row with the runs of `ours` and of `theirs`. Five rounds may take ten attempts.
fn render(figure: &str, runs: [Vec<Value>; 2]) -> String {
    markdown(&write_folder(tempfile::tempdir().unwrap().path(), figure, 5, runs))
}

fn write_folder(dir: &Path, figure: &str, rounds: usize, runs: [Vec<Value>; 2]) -> ResultsFolder {
    let write = |name: &str, value: &Value| {
        let path = dir.join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, value.to_string()).unwrap();
    };

    let systems = ["ours", "theirs"];
    let rows =
        ["load", "skipped"].map(|name| json!({ "what": name, "workload": name, "figure": figure }));
    let series = json!({
        "title": "T", "command": "c", "systems": systems,
        "workloads": [{ "name": "load", "what": "" }],
        "rounds": { "valid": rounds, "attempts": if rounds == 1 { 1 } else { 2 * rounds } },
        "conclusions": {
            "subject": "it", "pairs": [systems], "questions": [{ "title": "Q?", "rows": rows }],
        },
    });
    write("series.json", &series);
    write("env.json", &json!({}));
    write("versions.json", &json!({}));

    for (system, results) in systems.iter().zip(runs) {
        for (round, result) in (1..).zip(results) {
            write(&format!("runs/load/{system}/{round}/result.json"), &result);
        }
    }
    ResultsFolder::read(dir).unwrap()
}

fn valid(values: impl IntoIterator<Item = u64>) -> Vec<Value> {
    let to_result = |value| json!({ "ops_per_s": value, "max_gap_ms": value, "rss_mb_per_node": value, "errors": 0 });
    values.into_iter().map(to_result).collect()
}

fn with(field: &str, mut results: Vec<Value>) -> Vec<Value> {
    results.iter_mut().for_each(|result| result[field] = json!(["a reason"]));
    results
}

#[track_caller]
fn assert_has(text: &str, fragments: &[&str]) {
    assert!(fragments.iter().all(|fragment| text.contains(fragment)), "{text}");
}

#[test]
fn the_figure_decides_which_system_is_ahead() {
    let runs = || [valid(600..605), valid(200..205)];
    assert_has(
        &render("ops_per_s", runs()),
        &["1 of 1 comparisons, by a factor of 3.0.**", "| **602** | 202 |", "None of those"],
    );
    assert_has(
        &render("max_gap_ms", runs()),
        &["0 of 1 comparisons.**", "| 602 | **202** |", "ours: 602; theirs: 202.\n", "skipped."],
    );
}

#[test]
fn overlapping_runs_give_no_clear_lead() {
    let text = render("ops_per_s", [valid(103..108), valid(100..105)]);
    assert_has(&text, &["Noise could explain that.**", "| 105 | 102 |"]);
}

#[test]
fn a_spoiled_run_supports_nothing() {
    let spoiled = |count| with("invalid", valid(vec![9000; count]));
    for (runs, cell) in [
        ([spoiled(5), valid(200..205)], "| **602** | 202 |"),
        ([spoiled(6), valid(200..204)], "| 602 | *not measurable* |"),
        ([spoiled(5), valid(200..204)], "| 602 | *unfinished* |"),
    ] {
        assert_has(&render("ops_per_s", [valid(600..605), runs.concat()]), &[cell]);
    }
}

#[test]
fn the_first_disturbed_runs_support_a_cost_but_no_time() {
    let mut disturbed = valid(200..210);
    disturbed.iter_mut().for_each(|result| result["machine"] = json!({ "disturbed": "paused" }));
    let runs = || [valid(600..605), disturbed.clone()];

    assert_has(&render("rss_mb_per_node", runs()), &["| 602 | **202** |"]);
    assert_has(&render("max_gap_ms", runs()), &["| 602 | *not measurable* |"]);
}

#[test]
fn one_failed_run_loses_the_row() {
    let ours = [valid(600..604), with("behind", valid([600]))].concat();
    let text = render("ops_per_s", [ours, valid(200..205)]);
    assert_has(&text, &["0 of 1 comparisons", "ours: *behind in 1 of 5*; theirs: 202."]);
}

#[test]
fn only_the_legend_mentions_noise_after_one_round() {
    let dir = tempfile::tempdir().unwrap();
    for figure in ["ops_per_s", "max_gap_ms"] {
        let text = markdown(&write_folder(dir.path(), figure, 1, [valid([900]), valid([3])]));
        assert_eq!(text.to_lowercase().matches("noise").count(), 1, "{text}");
    }
}

#[test]
fn a_single_spoiled_run_is_shown_but_not_compared() {
    let dir = tempfile::tempdir().unwrap();
    let runs = [valid([900]), with("invalid", valid([300]))];

    let text = markdown(&write_folder(dir.path(), "ops_per_s", 1, runs));
    assert_has(&text, &["No row has figures to compare", "| 900 | (300) |"]);
}

#[test]
fn the_folder_with_the_runs_answers_a_question() {
    let dir = tempfile::tempdir().unwrap();
    let folder = |name, runs| write_folder(&dir.path().join(name), "ops_per_s", 5, runs);
    let empty = folder("empty", Default::default());
    let full = folder("full", [valid(600..605), valid(200..205)]);

    let text = markdown_for_parent(&[&empty, &full]);
    assert_has(&text, &["| **602** | 202 |", "(full/question-1.svg)"]);
}
