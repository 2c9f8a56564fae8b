//! Runs suite files on this machine, with null servers.

use std::fs;
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use serde_json::{Value, json};
use testkit::{Process, wait_until};

use crate::{LOADGEN, assert_output, loadgen_in, stderr_of};

const SUITE: &str = r#"title = "Test"
rounds = 1
flags = "--secs 1 --warmup 0"
systems = [{ name = "a", base = "null", protocol = "etcd" }]
workloads = [{ name = "txn", flags = "--workload etcd-txn-put --clients 2" }]
targets = [{ what = "rate", workload = "txn", figure = "ops_per_s", system = "a", least = 1e9 }]
"#;

#[test]
fn a_suite_reports_a_missed_target_and_repeats_no_run() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("s.toml"), SUITE).unwrap();
    let run = |flags: &str| {
        loadgen_in(dir.path(), &format!("suite s.toml --results out --first-port 25710 {flags}"))
    };
    for is_first in [true, false] {
        let output = run("");
        assert_output(&output, 6, &["**missed**", "out/index.html"]);
        assert!(dir.path().join("out/index.html").exists());
        assert_eq!(stderr_of(&output).contains("txn, a, round 1"), is_first);
    }
    assert_output(&run("-- --secs 2"), 2, &["other flags"]);
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2, "the servers' directory is removed");
}

#[test]
fn mistakes_in_a_suite_are_named() {
    for (right, wrong, code, fragments) in [
        ("rounds", "runds", 2, ["line 2", "runds"]),
        ("--clients", "--klients", 2, ["workload \"txn\"", "--klients"]),
        ("--secs 1", "--secs 0", 2, ["workload \"txn\"", "at least 1"]),
        ("\"null\"", "\"nul\"", 2, ["no system \"nul\"", "zookeeper"]),
        ("system = \"a", "system = \"b", 2, ["s.toml", "no system \"b\""]),
        ("name = \"txn", "name = \"../txn", 2, ["../txn", "letters"]),
        (
            "name = \"txn\"",
            "abuse = '--kind rude', name = \"txn\"",
            2,
            ["workload \"txn\"", "rude"],
        ),
        ("least", "leest", 2, ["line 6", "leest"]),
        (
            "base",
            "start = 'echo no licence', base",
            3,
            ["node 1 of a on localhost has exited", "no licence"],
        ),
    ] {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("s.toml"), SUITE.replace(right, wrong)).unwrap();
        assert_output(
            &loadgen_in(dir.path(), "suite s.toml --results out --first-port 25720"),
            code,
            &fragments,
        );
    }
}

#[test]
fn a_killed_loadgen_leaves_no_server_and_no_data() {
    let dir = tempfile::tempdir().unwrap();
    let is_up = || TcpStream::connect("127.0.0.1:25730").is_ok();
    let args = "run --system null --rate 10 --secs 100 --first-port 25730".split(' ');
    let mut loadgen = Process::spawn(Command::new(LOADGEN).current_dir(&dir).args(args));
    wait_until("the server runs", is_up);
    loadgen.0.kill().unwrap();
    wait_until("everything is gone", || !is_up() && fs::read_dir(&dir).unwrap().count() == 0);
}

#[test]
fn a_killed_loadgen_leaves_no_script() {
    let dir = tempfile::tempdir().unwrap();
    let is_up = || TcpStream::connect("127.0.0.1:25771").is_ok();
    let script = concat!(
        r#"prepare = ['@timeout --foreground 200 "$PROGRAM" null "#,
        "--protocol zk --listen 127.0.0.1:25771']"
    );
    fs::write(dir.path().join("s.toml"), format!("{SUITE}{script}")).unwrap();
    let args = "suite s.toml --results out --first-port 25770".split(' ');
    let mut loadgen = Process::spawn(Command::new(LOADGEN).current_dir(&dir).args(args));
    wait_until("the script runs", is_up);
    loadgen.0.kill().unwrap();
    wait_until("the script has ended", || !is_up());
}

#[test]
fn scripts_run_on_each_node() {
    let dir = tempfile::tempdir().unwrap();
    let suite = r#"title = "Test"
rounds = 1
flags = "--secs 1 --warmup 0"
prepare = ["@note 7"]
systems = [{ name = "null", nodes = 2, functions = "note() { printf $1 >>notes; }" }]
workloads = [
  { name = "a", flags = "--fault-at 0 --fault-cmd '@note 8'" },
  { name = "b", before = ["@note $NODE"], figures = { notes = "kill -0 $PID; cat notes" } },
]
targets = [{ what = "notes", workload = "b", figure = "notes", system = "null" }]"#;
    fs::write(dir.path().join("s.toml"), suite).unwrap();

    // Each node takes ten ports, so no other test may use those up to 25819.
    assert_output(
        &loadgen_in(dir.path(), "suite s.toml --results out --first-port 25800"),
        0,
        &["782"],
    );
}

#[test]
fn results_are_reused_only_for_the_same_program() {
    let dir = tempfile::tempdir().unwrap();
    let program = dir.path().join("server");
    fs::write(&program, format!("#!/bin/sh\nexec {LOADGEN} \"$@\"\n")).unwrap();
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
    let suite = SUITE.replace("1e9", "1").replace("base =", "program = 'server', base =");
    fs::write(dir.path().join("s.toml"), suite).unwrap();
    let run = || loadgen_in(dir.path(), "suite s.toml --results out --first-port 25780");
    assert!(String::from_utf8_lossy(&run().stdout).contains("reached"));
    let second_output = run();

    fs::write(&program, "#!/bin/sh\nexit 1\n").unwrap();
    assert_output(&run(), 2, &["txn, a, round 1", "another program", "--results"]);
    assert_output(
        &second_output,
        0,
        &["reached", "Reused from an earlier command: txn, a, round 1"],
    );
}

#[test]
fn a_url_is_not_taken_for_a_local_path() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("s.toml"), SUITE).unwrap();
    assert_output(
        &loadgen_in(dir.path(), "suite s.toml --results s3://bucket/q --first-port 25790"),
        2,
        &["is a URL"],
    );
}

/// The test plants spoiled results, and continues the suite.
#[test]
fn spoiled_runs_are_repeated_up_to_the_limit() {
    let dir = tempfile::tempdir().unwrap();
    let suite = r#"title = "Test"
rounds = 2
attempts = 5
flags = "--secs 1 --warmup 0 --rate 1"
systems = [{ name = "null" }]
workloads = [{ name = "twice" }, { name = "always" }, { name = "root" }]
variants = [{ workloads = ["twice", "always"] }, { privileged = true, workloads = ["root"] }]"#;
    fs::write(dir.path().join("s.toml"), suite).unwrap();
    let run = || loadgen_in(dir.path(), "suite s.toml --results out --first-port 26600");
    let result_path =
        |row, round| dir.path().join(format!("out/runs/{row}/null/{round}/result.json"));
    let count = |row| (1..=9).filter(|round| result_path(row, *round).exists()).count();
    run();

    let mut result: Value =
        serde_json::from_slice(&fs::read(result_path("twice", 1)).unwrap()).unwrap();
    let mut plant = |row, round, reasons: &[&str]| {
        (result["invalid"], result["behind"], result["exit"]) =
            (json!(reasons), json!([]), json!(0));
        fs::create_dir_all(result_path(row, round).parent().unwrap()).unwrap();
        fs::write(result_path(row, round), result.to_string()).unwrap();
    };
    fs::remove_dir_all(dir.path().join("out/runs")).unwrap();
    plant("twice", 1, &["late"]);
    plant("twice", 2, &["late"]);
    plant("twice", 3, &[]);
    (1..=4).for_each(|round| plant("always", round, &["late"]));

    // Whether the fourth run of `twice` is valid depends on this machine.
    let output = run();
    assert!(stderr_of(&output).contains("twice, null, round 4"), "{}", stderr_of(&output));
    assert_eq!([count("always"), count("root")], [5, 0]);

    plant("twice", 4, &[]);
    _ = fs::remove_file(result_path("twice", 5));
    assert!(!stderr_of(&run()).contains("round"));
}

#[test]
fn the_example_map_takes_writes() {
    let dir = tempfile::tempdir().unwrap();
    let flags = "--keys 100 --conns 2 --depth 2 --secs 1 --warmup 0 --first-port 26610 --json";
    let result = crate::json(&loadgen_in(dir.path(), &format!("run --system map {flags}")));
    assert!(result["ops_per_s"].as_f64() > Some(0.0) && result["errors"] == 0, "{result}");
}
