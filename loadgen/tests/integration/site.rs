//! Tests the static site, generated both from small synthetic results and from the committed
//! results.

use std::fs;
use std::path::Path;
use std::process::{Command, Output};

use serde_json::{Value, json};

use crate::{LOADGEN, assert_output};

const PAGES: [&str; 5] = ["index", "latency", "connections", "state", "failover"];

fn write(path: &Path, text: impl ToString) {
    fs::create_dir_all(path.parent().expect("below")).expect("a folder");
    fs::write(path, text.to_string()).expect("written");
}

fn report(dir: &Path, flags: &[&str]) -> Output {
    Command::new(LOADGEN).current_dir(dir).arg("report").args(flags).output().expect("loadgen runs")
}

fn env() -> Value {
    json!({ "kernel": "6.1", "cpu": { "model": "Testium", "online": 4 } })
}

/// Writes three rounds of results for two systems, and archives them as the benchmark scripts do.
/// The second system is ten times slower.
fn write_series(dir: &Path, versions: &Value) {
    let names = ["few", "many", "large", "kill"];
    let workloads = names.map(|name| json!({ "name": name, "what": "<b>writes</b>" }));
    let systems = ["quorate-etcd", "etcd"];
    let series =
        json!({ "title": "T", "command": "c", "systems": systems, "workloads": workloads });
    write(&dir.join("series.json"), series);
    write(&dir.join("env.json"), env());
    write(&dir.join("versions.json"), versions);
    for (name, conns, size) in
        [("few", 1, 100), ("many", 50, 100), ("large", 70, 4096), ("kill", 9, 100)]
    {
        for (system, slowdown) in systems.into_iter().zip([1, 10]) {
            for round in 1..=3 {
                let fault = if name == "kill" { json!({ "what": "kill" }) } else { Value::Null };
                let result = json!({
                    "plan": { "conns": conns, "depth": 1, "value_size": size, "fault": fault },
                    "fault": fault,
                    "ops_per_s": conns * round * 100 / slowdown, "max_gap_ms": 7 * round * slowdown,
                    "invalid": if slowdown == 1 { json!([]) } else { json!(["late"]) },
                });
                let run = dir.join(format!("runs/{name}/{system}/{round}"));
                write(&run.join("result.json"), result);
                write(
                    &run.join("lat-write.hgrm"),
                    format!("{slowdown} 0 1 1\n{} 0.99 99 100\n", slowdown * round * 2),
                );
            }
        }
    }
    let tar_status =
        Command::new("tar").current_dir(dir).args(["-czf", "runs.tar.gz", "runs"]).status();
    assert!(tar_status.expect("tar runs").success());
    fs::remove_dir_all(dir.join("runs")).expect("removed");
}

/// Creates a temporary project with a `results` folder, and generates its site.
fn project() -> tempfile::TempDir {
    let scratch_dir = tempfile::tempdir().expect("scratch");
    let results_dir = scratch_dir.path().join("results");
    write_series(&results_dir.join("1-old"), &json!({}));
    write_series(
        &results_dir.join("2-new"),
        &json!({ "commit": "c0ffee", "etcd": { "version": "3.7" } }),
    );
    let workloads = ["500000", "2000000"].map(|keys| json!({ "name": keys, "what": "writes" }));
    write(
        &results_dir.join("3-state/series.json"),
        json!({ "title": "T", "command": "c", "systems": ["quorate"], "workloads": workloads }),
    );
    write(&results_dir.join("3-state/env.json"), env());
    write(&results_dir.join("3-state/versions.json"), json!({ "commit": "aaa111" }));
    for (keys, rate) in [(500_000, 4321), (2_000_000, 1234)] {
        let plan = json!({ "keys": keys, "value_size": 1000 });
        let result = json!({ "plan": plan, "ops_per_s": rate, "max_gap_ms": 5 });
        write(&results_dir.join(format!("3-state/runs/{keys}/quorate/1/result.json")), result);
    }
    let output = report(scratch_dir.path(), &["--site", "site"]);
    assert!(output.status.success(), "{output:?}");
    scratch_dir
}

fn page(project: &Path, name: &str) -> String {
    fs::read_to_string(project.join(format!("site/{name}.html"))).expect("a page")
}

/// Returns each substring between `open` and the next `close`.
fn between<'a>(text: &'a str, open: &str, close: &str) -> Vec<&'a str> {
    text.split(open).skip(1).filter_map(|rest| Some(rest.split_once(close)?.0)).collect()
}

/// Returns the text content of each chart on a page.
fn charts(page: &str) -> Vec<String> {
    let text_of = |svg: &str| {
        between(svg, ">", "<").join(" ").split_whitespace().collect::<Vec<_>>().join(" ")
    };
    between(page, "<svg", "</svg>").into_iter().map(|svg| text_of(&format!("{svg}<"))).collect()
}

#[test]
fn charts_show_the_figures_of_the_raw_files() {
    let project = project();
    let gap_chart = &charts(&page(project.path(), "failover"))[0];
    assert!(gap_chart.contains("quorate-etcd: median 14 ms, n = 3"), "{gap_chart}");
    assert!(
        gap_chart.contains("etcd 3.7 [!]: median 140 ms")
            && gap_chart.contains("[!]: the client was late"),
        "{gap_chart}"
    );

    let connections_page = page(project.path(), "connections");
    assert!(
        connections_page.contains("<td>quorate-etcd</td><td>50</td><td>10,000</td>"),
        "{connections_page}"
    );
    assert!(
        !connections_page.contains("<td>70</td>") && !connections_page.contains("<td>9</td>"),
        "other loads are no part of the curve"
    );

    let state_page = page(project.path(), "state");
    assert!(state_page.contains("<td>0.5</td><td>4,321</td>"), "{state_page}");
}

#[test]
fn a_latency_chart_shows_every_round_and_the_median_in_bold() {
    let project = project();
    let page = page(project.path(), "latency");
    assert!(page.contains("&lt;b&gt;writes") && !page.contains("<b>writes"), "texts are escaped");
    let lines = between(between(&page, "<svg", "</svg>")[0], "<polyline", "/>");
    // The y coordinate of a line's last point. In SVG, y grows downwards.
    let end_y = |line: &str| {
        line.rsplit(',').next().and_then(|y| y.trim_end_matches('"').parse::<f64>().ok())
    };
    assert_eq!(lines.iter().filter(|line| line.contains("opacity")).count(), 4);
    let end_heights: Vec<f64> = lines.iter().map(|line| end_y(line).expect("a point")).collect();
    let [quorate_best, quorate_worst, etcd_best, etcd_worst, quorate, etcd, ..] = end_heights[..]
    else {
        panic!("{end_heights:?}")
    };
    assert!(
        [etcd_worst, etcd, etcd_best, quorate_worst, quorate, quorate_best].is_sorted(),
        "{end_heights:?}"
    );
}

#[test]
fn charts_name_their_commit_and_machine() {
    let project = project();
    for name in PAGES {
        for chart in charts(&page(project.path(), name)) {
            let origins =
                ["1-old, commit not recorded.", "2-new, commit c0ffee.", "3-state, commit aaa111."];
            assert!(origins.iter().any(|origin| chart.contains(origin)), "{chart}");
            assert!(chart.contains("Machine: 4 cores of Testium"), "{chart}");
        }
    }
    let featured_charts = charts(&page(project.path(), "index"));
    assert!(
        featured_charts.len() == 4 && featured_charts.iter().all(|chart| !chart.contains("1-old")),
        "{featured_charts:?}"
    );
}

#[test]
#[ignore = "slow: draws all committed results"]
fn generated_site_is_self_contained() {
    let scratch_dir = tempfile::tempdir().expect("scratch");
    let results_dir = concat!(env!("CARGO_MANIFEST_DIR"), "/../results");
    let output = report(scratch_dir.path(), &["--site", "site", results_dir]);
    assert!(output.status.success(), "{output:?}");
    for name in PAGES {
        let page = page(scratch_dir.path(), name);
        for forbidden_text in ["<script", " src=", "url(", "@import", "NaN"] {
            assert!(!page.contains(forbidden_text), "{name} contains {forbidden_text}");
        }
        for link in between(&page, "href=\"", "\"") {
            let is_relative = !link.starts_with(['/', '.']);
            assert!(
                is_relative && scratch_dir.path().join("site").join(link).is_file(),
                "{name}: {link}"
            );
        }
        for figure in between(&page, "<figure>", "</figure>") {
            assert!(figure.contains("<td class=\"files\"><a href=\"raw/"), "{figure}");
        }
    }
}

#[test]
fn a_check_finds_a_stale_page() {
    let project = project();
    let dir = project.path();
    assert!(report(dir, &["--claims", "results"]).status.success());
    assert!(report(dir, &["--claims", "--check", "results"]).status.success());

    let page = dir.join("results/targets.md");
    write(&page, fs::read_to_string(&page).expect("made").replace("c0ffee", "decaf"));
    assert_output(&report(dir, &["--claims", "--check", "results"]), 1, &["targets.md"]);
}

#[test]
fn a_chart_names_storage_that_is_not_the_disk() {
    let project = project();
    let dir = project.path();
    let mut memory_env = env();
    memory_env["storage"] = json!("memory");
    write(&dir.join("results/2-new/env.json"), memory_env);

    assert!(report(dir, &["--site", "site"]).status.success());
    let charts = charts(&page(dir, "index"));
    assert!(charts.iter().any(|chart| chart.contains("`memory`")), "{charts:?}");
}

#[test]
fn the_overview_prefers_latencies_on_the_disk_to_newer_ones_in_memory() {
    let project = project();
    let systems = ["quorate", "etcd"];
    for (folder, storage) in [("4-disk", "disk"), ("5-memory", "memory")] {
        let dir = project.path().join("results").join(folder);
        let workloads = [json!({ "name": "open", "what": "writes" })];
        let series =
            json!({ "title": "T", "command": "c", "systems": systems, "workloads": workloads });
        write(&dir.join("series.json"), series);
        write(&dir.join("env.json"), json!({ "storage": storage }));
        write(&dir.join("versions.json"), json!({}));

        for system in systems {
            let run = dir.join(format!("runs/open/{system}/1"));
            write(&run.join("result.json"), json!({ "plan": { "rate": 10 }, "ops_per_s": 10 }));
            write(&run.join("lat-write.hgrm"), "1 0 1 1\n2 0.99 99 100\n");
        }
    }

    assert!(report(project.path(), &["--site", "site"]).status.success());
    let charts = charts(&page(project.path(), "index"));
    assert!(charts.iter().any(|chart| chart.contains("4-disk")), "{charts:?}");
}

#[test]
fn usage_errors_are_explained() {
    let project = project();
    assert_output(&report(project.path(), &["--site", "results"]), 2, &["name another folder"]);
    assert_output(
        &report(project.path(), &["--site", "out", "nothing"]),
        2,
        &["has no results to draw"],
    );
    write(&project.path().join("results/3-state/runs/500000/quorate/1/result.json"), "{");
    assert_output(&report(project.path(), &["--site", "site"]), 4, &["result.json is corrupt"]);
}
