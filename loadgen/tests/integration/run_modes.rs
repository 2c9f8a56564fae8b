//! Tests multi-process runs, phases, `--ladder` and `loadgen compare` against null servers.

use std::process::{Command, Output};

use crate::{LOADGEN, NullServer, assert_output, json, run_command, stderr_of};

fn run(target: &str, server: &str, flags: &str) -> Output {
    crate::run(target, server, &format!("--keys 100 {flags}"))
}

#[test]
fn processes_share_the_load_and_their_metrics_add_up() {
    let null_server = NullServer::start("zk");
    let open_loop = json(&run(
        "zk",
        &null_server.address,
        "--procs 2 --threads 2 --conns 6 --depth 8 --rate 2000 --secs 2",
    ));
    assert_eq!(
        (&open_loop["samples"], &open_loop["errors"]),
        (&4000.into(), &0.into()),
        "{open_loop}"
    );
    assert_eq!(open_loop["series"].as_array().map(Vec::len), Some(2));
    let gap_ms = open_loop["max_gap_ms"].as_f64().expect("a number");
    assert!((0.2..1900.0).contains(&gap_ms), "{gap_ms}");

    let folder = tempfile::tempdir().expect("scratch");
    let history = folder.path().join("h.jsonl");
    let flags =
        format!("--procs 3 --conns 3 --depth 1 --secs 1 --check --history {}", history.display());
    let closed_loop = json(&run("zk", &null_server.address, &flags));
    assert!(closed_loop["client_cores"].as_f64() > Some(0.0), "{closed_loop}");
    let lines = std::fs::read_to_string(&history).expect("kept");
    for client in 0..3 {
        assert!(lines.contains(&format!("{{\"client\":{client},")), "no line of client {client}");
    }
    let write_count = lines.lines().filter(|line| line.contains("\"op\":\"write\"")).count() as u64;
    assert!(
        write_count >= closed_loop["write"]["ops"].as_u64().expect("a number"),
        "{write_count}"
    );
    assert_eq!(std::fs::read_dir(folder.path()).expect("there").count(), 1, "the parts are gone");
}

#[test]
fn dns_lookups_use_udp() {
    let null_server = NullServer::start("dns");
    let flags = "--no-preload --record srv --conns 4 --depth 8 --rate 2000 --secs 1";
    let result = json(&run("dns", &null_server.address, flags));
    assert_eq!((&result["samples"], &result["errors"]), (&2000.into(), &0.into()), "{result}");
    // On a busy machine, some responses arrive after the window. They count as samples but not
    // towards `ops`.
    let ops = result["read"]["ops"].as_u64().expect("a number");
    assert!((1..=2000).contains(&ops), "{result}");
    let stderr = stderr_of(&run("dns", "127.0.0.1:1", "--no-preload --secs 1"));
    assert!(stderr.contains("refused"), "{stderr}");
}

#[test]
fn child_processes_report_errors_to_their_parent() {
    assert_output(&run("zk", "127.0.0.1:1", "--procs 2 --secs 1"), 3, &["refused"]);
}

#[test]
fn each_phase_reports_its_own_metrics() {
    let samples = samples_of_three_phases();
    // No phase can count an operation that a later phase starts.
    assert!(samples[0] <= 500 && samples[0] + samples[1] <= 4500, "{samples:?}");
}

#[test]
#[ignore = "extended: fails if the machine stalls"]
fn each_phase_keeps_its_rate() {
    let samples = samples_of_three_phases();
    assert!(
        (250..=500).contains(&samples[0]) && (3500..=4250).contains(&samples[1]),
        "{samples:?}"
    );
    assert!((90..=600).contains(&samples[2]), "{samples:?}");
}

fn samples_of_three_phases() -> Vec<u64> {
    let null_server = NullServer::start("etcd");
    let result = json(&run(
        "etcd",
        &null_server.address,
        "--conns 2 --depth 16 --phases 1@500,2@2000,1@100",
    ));
    assert_eq!((&result["secs"], &result["errors"]), (&4.0.into(), &0.into()));
    let samples: Vec<u64> = result["phases"]
        .as_array()
        .expect("a list")
        .iter()
        .filter_map(|phase| phase["samples"].as_u64())
        .collect();
    // An operation counts in the phase in which it finishes, so a busy machine shifts samples to
    // the next phase. The total must stay the same.
    let total_samples = samples.iter().sum::<u64>();
    assert!(
        (4597..=4600).contains(&total_samples),
        "a slot at each change of the rate may go: {samples:?}"
    );
    assert_eq!(total_samples, result["samples"].as_u64().expect("a number"));
    samples
}

#[test]
#[ignore = "slow: measures a dozen rates"]
fn ladder_finds_the_highest_passing_rate_or_none() {
    let null_server = NullServer::start("consul");
    let folder = tempfile::tempdir().expect("scratch");
    let dir = folder.path().join("ladder");
    let flags =
        format!("--conns 4 --depth 4 --secs 1 --ladder p99<=5s --results {}", dir.display());
    let result = json(&run("consul", &null_server.address, &flags));
    let max_rate = result["closed_ops_per_s"].as_f64();
    let best_rate = result["within_per_s"].as_f64();
    let steps = result["steps"].as_array().expect("a list");
    let rate = |step: &serde_json::Value| step["rate"].as_f64().expect("a number");
    // Derive the expected rate from the steps' own results, because on a busy machine every step
    // may miss the latency objective.
    let expected_rate = steps.iter().filter(|step| step["kept"] == true).map(rate).reduce(f64::max);
    assert_eq!(best_rate, expected_rate, "{result}");
    assert!(best_rate < max_rate && steps.len() > 2, "{best_rate:?} of {max_rate:?}");
    assert!(
        steps
            .iter()
            .all(|step| (step["kept"] == true)
                == step["misses"].as_array().is_some_and(Vec::is_empty))
    );
    assert!(dir.join("result.json").exists());
    assert_eq!(std::fs::read_dir(dir.join("steps")).expect("there").count(), steps.len() + 1);

    let result = json(&run(
        "consul",
        &null_server.address,
        "--conns 4 --depth 4 --secs 1 --ladder max<=1us",
    ));
    assert!(result["within_per_s"].is_null(), "{}", result["within_per_s"]);
}

#[test]
fn compare_results_can_be_reported() {
    compare_and_report(&[], "A B B A");
    compare_and_report(&["--together"], "at the same time");
}

fn compare_and_report(flags: &[&str], order: &str) {
    let scratch_dir = tempfile::tempdir().expect("scratch");
    let servers = ["zk", "consul"].map(|protocol| {
        let null_server = NullServer::start(protocol);
        let file = scratch_dir.path().join(format!("{protocol}.json"));
        let pid = null_server.process.pid();
        let node = serde_json::json!({ "id": 1, "pid": pid, protocol: (null_server.address) });
        let cluster = serde_json::json!({ "nodes": [node] });
        std::fs::write(&file, cluster.to_string()).expect("written");
        (null_server, format!("{protocol}={}", file.display()))
    });
    let dir = scratch_dir.path().join("out");
    let compare = || {
        Command::new(LOADGEN)
            .args([
                "compare",
                "--a",
                &servers[0].1,
                "--b",
                &servers[1].1,
                "--pairs",
                "1",
                "--secs",
                "1",
            ])
            .args(["--warmup", "0", "--keys", "50", "--conns", "2", "--depth", "2", "--results"])
            .arg(&dir)
            .args(flags)
            .output()
            .expect("loadgen runs")
    };
    let output = compare();
    let stdout = String::from_utf8_lossy(&output.stdout);
    // Exit code 5 is acceptable, because the client may be the bottleneck against null servers.
    assert!(matches!(output.status.code(), Some(0 | 5)), "{output:?}");
    assert!(stdout.contains("cannot tell") && stdout.contains(order), "{stdout}");
    for run in ["zk/1", "consul/1"] {
        assert!(dir.join("runs/load").join(run).join("result.json").exists(), "{run}");
    }
    let report = Command::new(LOADGEN).arg("report").arg(&dir).output().expect("loadgen runs");
    assert!(report.status.success(), "{report:?}");
    let readme = std::fs::read_to_string(dir.join("README.md")).expect("made");
    assert!(readme.contains("## A over B") && readme.contains("| ops_per_s "), "{readme}");
    assert!(readme.contains("| 1 x 1 |"), "{readme}");
    assert_eq!(compare().status.code(), Some(2), "results are never edited");
}

/// Each program stands in for etcd: it prints a version, and serves with a null server.
#[test]
fn two_versions_are_started_from_their_own_programs() {
    let scratch_dir = tempfile::tempdir().expect("scratch");
    let file = |name: &str| scratch_dir.path().join(name);
    for name in ["old", "new"] {
        let serve = format!("exec {LOADGEN} null --protocol etcd --listen $ADDRESS:$PORT");
        std::fs::write(
            file("script"),
            format!("#!/bin/sh\n[ $1 = --version ] || {serve}\necho etcd Version: {name}"),
        )
        .unwrap();
        // Let `install` create the executable. A file that this process has written may still be
        // open for writing in a child that another test forked, and Linux refuses to execute such a
        // file.
        assert!(
            Command::new("install").arg(file("script")).arg(file(name)).status().unwrap().success()
        );
    }
    let compare = |a: &str| {
        let flags = "--b etcd@old --nodes 1 --pairs 1 --secs 1 --warmup 0 --workload etcd-txn-put \
            --clients 2 --first-port 25700";
        crate::loadgen_in(
            scratch_dir.path(),
            &format!(
                "compare --a {a} {flags} --results out --max-regression 5 --summary summary.md"
            ),
        )
    };
    assert_output(&compare("etcd@absent"), 2, &["\"absent\" does not exist"]);
    assert_output(&compare("etcd@new"), 7, &["cannot tell"]);
    let read = |name: &str| std::fs::read_to_string(file(name)).expect("written");
    testkit::assert_contains(
        &read("summary.md"),
        &["ops_per_s, with a limit of 5 %: **cannot tell**"],
    );
    testkit::assert_contains(&read("out/README.md"), &["etcd-a new, etcd-b old"]);
    assert!(file("out/runs/etcd-txn-put/etcd-b/1/lat-write.hgrm").exists());
}

#[test]
fn light_clients_run_without_a_real_time_priority() {
    let null_server = NullServer::start("zk");
    let flags = "--workload neighbour-flood --clients 1 --secs 1 --realtime";

    // With this search path, loadgen finds no `chrt`.
    let mut command = run_command("zk", &null_server.address, flags);
    let output = command.env("PATH", "/nonexistent").output().unwrap();

    let errors = stderr_of(&output);
    assert!(output.status.success(), "{errors}");
    assert_eq!(errors.matches("--realtime has no effect").count(), 1, "{errors}");
}
