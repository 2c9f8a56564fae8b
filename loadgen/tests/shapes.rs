//! Load shapes against a null server: several processes, phases, the ladder.

mod support;

use std::process::{Command, Output};

use support::{LOADGEN, Null};

fn run(target: &str, server: &str, flags: &str) -> Output {
    let words = ["run", "--json", "--warmup", "0", "--keys", "100", "--target", target, "--servers", server];
    Command::new(LOADGEN).args(words).args(flags.split_whitespace()).output().expect("loadgen runs")
}

fn json(output: &Output) -> serde_json::Value {
    let said = String::from_utf8_lossy(&output.stderr);
    serde_json::from_slice(&output.stdout).unwrap_or_else(|error| panic!("{error}: {said}"))
}

#[test]
fn processes_share_the_load_and_their_figures_add_up() {
    let null = Null::start("zk");
    let open = json(&run("zk", &null.1, "--procs 2 --threads 2 --conns 6 --depth 8 --rate 2000 --secs 2"));
    assert_eq!((&open["samples"], &open["errors"]), (&4000.into(), &0.into()), "{open}");
    assert_eq!(open["series"].as_array().map(Vec::len), Some(2));
    let gap = open["max_gap_ms"].as_f64().expect("a number");
    assert!((0.2..1900.0).contains(&gap), "{gap}");

    let folder = tempfile::tempdir().expect("scratch");
    let history = folder.path().join("h.jsonl");
    let flags = format!("--procs 3 --conns 3 --depth 1 --secs 1 --check --history {}", history.display());
    let closed = json(&run("zk", &null.1, &flags));
    assert!(closed["client_cores"].as_f64() > Some(0.0), "{closed}");
    let lines = std::fs::read_to_string(&history).expect("kept");
    for client in 0..3 {
        assert!(lines.contains(&format!("{{\"client\":{client},")), "no line of client {client}");
    }
    let writes = lines.lines().filter(|line| line.contains("\"op\":\"write\"")).count() as u64;
    assert!(writes >= closed["write"]["ops"].as_u64().expect("a number"), "{writes}");
    assert_eq!(std::fs::read_dir(folder.path()).expect("there").count(), 1, "the parts are gone");
}

#[test]
fn lookups_go_out_and_come_back_as_datagrams() {
    let null = Null::start("dns");
    let flags = "--no-preload --record srv --conns 4 --depth 8 --rate 2000 --secs 1";
    let found = json(&run("dns", &null.1, flags));
    assert_eq!((&found["samples"], &found["errors"]), (&2000.into(), &0.into()), "{found}");
    // Answers after the window are samples, but not operations of the window: on a busy machine there are some.
    let ops = found["read"]["ops"].as_u64().expect("a number");
    assert!((1000..=2000).contains(&ops), "{found}");
    let said = run("dns", "127.0.0.1:1", "--no-preload --secs 1").stderr;
    assert!(String::from_utf8_lossy(&said).contains("refused"), "{}", String::from_utf8_lossy(&said));
}

#[test]
fn child_processes_report_errors_to_their_parent() {
    let output = run("zk", "127.0.0.1:1", "--procs 2 --secs 1");
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(3) && said.contains("refused"), "{said}");
}

#[test]
fn phases_follow_each_other_each_with_its_figures() {
    let null = Null::start("etcd");
    let found = json(&run("etcd", &null.1, "--conns 2 --depth 16 --phases 1@500,2@2000,1@100"));
    assert_eq!((&found["secs"], &found["errors"]), (&4.0.into(), &0.into()));
    let samples: Vec<u64> = found["phases"]
        .as_array()
        .expect("a list")
        .iter()
        .filter_map(|one| one["samples"].as_u64())
        .collect();
    // An operation that ends in the next phase counts there; on a busy machine more of them do. None is lost, and each
    // phase has its own length and rate.
    let all = samples.iter().sum::<u64>();
    assert!((4597..=4600).contains(&all), "a slot at each change of the rate may go: {samples:?}");
    assert!((250..=500).contains(&samples[0]) && (3500..=4250).contains(&samples[1]), "{samples:?}");
    assert!((90..=600).contains(&samples[2]), "{samples:?}");
    assert_eq!(all, found["samples"].as_u64().expect("a number"));
}

#[test]
fn a_ladder_ends_at_a_rate_that_keeps_its_objective_or_says_that_none_does() {
    let null = Null::start("consul");
    let folder = tempfile::tempdir().expect("scratch");
    let dir = folder.path().join("ladder");
    let flags = format!("--conns 4 --depth 4 --secs 1 --ladder p99<=5s --results {}", dir.display());
    let found = json(&run("consul", &null.1, &flags));
    let (most, within) = (found["closed_ops_per_s"].as_f64(), found["within_per_s"].as_f64());
    let steps = found["steps"].as_array().expect("a list");
    let kept = |wanted: bool| steps.iter().filter(move |step| step["kept"] == wanted);
    let rate = |step: &serde_json::Value| step["rate"].as_f64().expect("a number");
    // On an idle machine some step keeps the objective; on a busy one perhaps none.
    let lowest_missed = kept(false).map(rate).fold(f64::INFINITY, f64::min);
    let expected = kept(true).map(rate).filter(|rate| *rate < lowest_missed).reduce(f64::max);
    assert_eq!(within, expected, "{found}");
    assert!(within < most && steps.len() > 2, "{within:?} of {most:?}");
    assert!(
        steps
            .iter()
            .all(|step| (step["kept"] == true) == step["misses"].as_array().is_some_and(Vec::is_empty))
    );
    assert!(dir.join("result.json").exists());
    assert_eq!(std::fs::read_dir(dir.join("steps")).expect("there").count(), steps.len() + 1);

    let found = json(&run("consul", &null.1, "--conns 4 --depth 4 --secs 1 --ladder max<=1us"));
    assert!(found["within_per_s"].is_null(), "{}", found["within_per_s"]);
}

#[test]
fn a_comparison_leaves_a_folder_that_makes_a_report() {
    let scratch = tempfile::tempdir().expect("scratch");
    let nulls = ["zk", "consul"].map(|protocol| {
        let null = Null::start(protocol);
        let file = scratch.path().join(format!("{protocol}.json"));
        let cluster = serde_json::json!({ "nodes": [{ "id": 1, "pid": (null.0.id()), protocol: (null.1) }] });
        std::fs::write(&file, cluster.to_string()).expect("written");
        (null, format!("{protocol}={}", file.display()))
    });
    let dir = scratch.path().join("out");
    let compare = || {
        Command::new(LOADGEN)
            .args(["compare", "--a", &nulls[0].1, "--b", &nulls[1].1, "--pairs", "1", "--secs", "1"])
            .args(["--warmup", "0", "--keys", "50", "--conns", "2", "--depth", "2", "--results"])
            .arg(&dir)
            .output()
            .expect("loadgen runs")
    };
    let output = compare();
    let said = String::from_utf8_lossy(&output.stdout);
    // The client may have been the limit: its peers are null servers.
    assert!(matches!(output.status.code(), Some(0 | 5)), "{output:?}");
    assert!(said.contains("1 pairs: their interval"), "{said}");
    for run in ["zk/1", "consul/1", "zk/noise-1", "zk/noise-2"] {
        assert!(dir.join("runs/load").join(run).join("result.json").exists(), "{run}");
    }
    let report = Command::new(LOADGEN).arg("report").arg(&dir).output().expect("loadgen runs");
    assert!(report.status.success(), "{report:?}");
    let readme = std::fs::read_to_string(dir.join("README.md")).expect("made");
    assert!(readme.contains("## A over B") && readme.contains("| ops_per_s |"), "{readme}");
    assert!(readme.contains("| zk A/A |") && readme.contains("| 1 x 1 |"), "{readme}");
    assert_eq!(compare().status.code(), Some(2), "results are never edited");
}

/// A stand-in for `scripts/peers`: it reports the program as the version, and every cluster is the same null server.
const PEERS: &str = r#"#!/bin/sh
case $1 in
  versions) echo "{\"version\": \"$4\"}" ;;
  start) echo "$7 $8" >>started; cp cluster.json "$4" ;;
esac
"#;

#[test]
fn two_versions_are_started_from_their_own_programs() {
    let (null, scratch) = (Null::start("etcd"), tempfile::tempdir().expect("scratch"));
    let file = |name: &str| scratch.path().join(name);
    let cluster = serde_json::json!({ "nodes": [{ "id": 1, "etcd": (null.1) }] }).to_string();
    for (name, text) in [("script", PEERS), ("cluster.json", &cluster), ("old", ""), ("new", "")] {
        std::fs::write(file(name), text).expect("written");
    }
    // A file that this process has written may still be open in a forked child, and then it cannot be executed.
    let installed = Command::new("install").arg(file("script")).arg(file("peers")).status();
    assert!(installed.expect("install runs").success());
    let compare = |b: &str| {
        Command::new(LOADGEN)
            .current_dir(scratch.path())
            .args(["compare", "--a", "etcd@old", "--b", b, "--peers", "./peers", "--results", "out"])
            .args(["--workload", "etcd-txn-put", "--clients", "2", "--pairs", "1", "--no-noise"])
            .args(["--secs", "1", "--warmup", "0"])
            .output()
            .expect("loadgen runs")
    };
    let output = compare("etcd@absent");
    assert!(String::from_utf8_lossy(&output.stderr).contains("\"absent\" does not exist"), "{output:?}");
    let output = compare("etcd@new");
    assert!(output.status.success(), "{output:?}");
    let read = |name: &str| std::fs::read_to_string(file(name)).expect("written");
    assert_eq!(read("started"), "--etcd-bin old\n--etcd-bin new\n");
    let versions: serde_json::Value = serde_json::from_str(&read("out/versions.json")).expect("JSON");
    assert_eq!([&versions["etcd-a"]["version"], &versions["etcd-b"]["version"]], ["old", "new"]);
    assert!(file("out/runs/etcd-txn-put/etcd-b/1/lat-job.hgrm").exists());
}
