//! Checks that every failure produces a clear message and the documented exit code, and that no
//! measurements are lost.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Output};
use std::thread;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use testkit::{TIMEOUT, poll_until};

use crate::{LOADGEN, NullServer, assert_output, json, run_command};

/// Returns the command for a run with a small load. The run uses 50 keys, unless `flags` contains
/// `--keys`.
fn command(target: &str, server: &str, flags: &str) -> Command {
    let keys = if flags.contains("--keys") { "" } else { "--keys 50" };
    run_command(target, server, &format!("--conns 2 --depth 4 {keys} {flags}"))
}

fn run(target: &str, server: &str, flags: &str) -> Output {
    command(target, server, flags).output().expect("loadgen runs")
}

#[test]
fn an_unreachable_server_is_reported() {
    // Each run retries its connections for five seconds, so start the runs in parallel.
    thread::scope(|scope| {
        for target in ["zk", "native", "etcd", "consul"] {
            scope.spawn(move || {
                assert_output(
                    &run(target, "127.0.0.1:1", "--secs 1"),
                    3,
                    &["127.0.0.1:1", "refused"],
                )
            });
        }
    });
}

#[test]
fn a_protocol_mismatch_suggests_the_right_flag() {
    let protocols = ["zk", "native", "etcd", "consul"];
    thread::scope(|scope| {
        for server_protocol in protocols {
            for client_protocol in
                protocols.into_iter().filter(|client_protocol| *client_protocol != server_protocol)
            {
                scope.spawn(move || {
                    let null_server = NullServer::start(server_protocol);
                    let flag = format!("--target {server_protocol}");
                    // Expect no suggestion for ZooKeeper. loadgen recognizes ZooKeeper by its
                    // four-letter admin commands, which the null server does not support.
                    let fragments: &[&str] = if server_protocol == "zk" {
                        &[&null_server.address]
                    } else {
                        &[&null_server.address, &flag]
                    };
                    assert_output(
                        &run(client_protocol, &null_server.address, "--secs 1"),
                        3,
                        fragments,
                    );
                });
            }
        }
    });
}

/// Starts a server that sends `response` on every connection, and returns its address.
fn spawn_canned_server(response: &'static [u8]) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("bound").to_string();
    thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.expect("a connection");
            let _ = stream.read(&mut [0; 1024]);
            let _ = stream.write_all(response);
            thread::sleep(Duration::from_millis(300));
        }
    });
    address
}

#[test]
fn a_protocol_version_mismatch_is_reported() {
    // A native frame with the unsupported protocol version 9.
    let server =
        spawn_canned_server(&[16, 0, 0, 0, 9, 64, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]);
    assert_output(&run("native", &server, "--secs 1"), 3, &[&server, "version 9"]);
    // etcd 2 spoke only HTTP/1.
    let server = spawn_canned_server(
        b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\nConnection: close\r\n\r\n",
    );
    assert_output(&run("etcd", &server, "--secs 1"), 3, &[&server, "not HTTP/2"]);
}

#[test]
fn measurements_are_kept_when_the_server_dies() {
    let folder = tempfile::tempdir().expect("scratch");
    let results_dir = folder.path().join("run");
    let null_server = NullServer::start("zk");
    let mut command = command("zk", &null_server.address, "--secs 8 --check --timeout-ms 1000");
    let child = command.arg("--results").arg(&results_dir).spawn().expect("loadgen runs");
    null_server.await_load();
    drop(null_server);
    let output = child.wait_with_output().expect("the run ends");
    // Exit code 1 is acceptable, because a null server's history cannot pass the check.
    assert!(matches!(output.status.code(), Some(1 | 4)), "{output:?}");
    let result = json(&output);
    let partial_reasons = result["partial"].to_string();
    assert!(result["ops"].as_u64().expect("a number") > 0, "{result}");
    assert!(
        partial_reasons.contains("nothing succeeded in the last second")
            && partial_reasons.contains("refused"),
        "{partial_reasons}"
    );
    let stored_result = fs::read_to_string(results_dir.join("result.json")).expect("stored");
    assert_eq!(serde_json::from_str::<serde_json::Value>(&stored_result).expect("JSON"), result);
}

#[test]
fn a_failed_history_check_is_reported_with_the_figures() {
    // A null server ignores writes and returns the same value for every read.
    let null_server = NullServer::start("zk");
    let output = run("zk", &null_server.address, "--secs 1 --check --reads 50");
    assert_output(&output, 1, &[]);
    let result = json(&output);
    assert!(result["ops"].as_u64() > Some(0) && result["check"]["passed"] == false, "{result}");
}

#[test]
fn late_sends_invalidate_the_run() {
    let null_server = NullServer::start("zk");
    let child =
        command("zk", &null_server.address, "--secs 2 --rate 1000").spawn().expect("loadgen runs");
    thread::sleep(Duration::from_millis(1000));
    kill_process(Pid::from_child(&child), Signal::STOP).expect("the process runs");
    thread::sleep(Duration::from_millis(400));
    kill_process(Pid::from_child(&child), Signal::CONT).expect("the process runs");
    let output = child.wait_with_output().expect("the run ends");
    assert_output(&output, 5, &["of the sends were more than 1 ms late"]);
    assert_eq!(json(&output)["samples"], 2000, "no start is skipped");
}

#[test]
fn a_rate_too_high_for_the_server_is_reported_but_does_not_fail_the_run() {
    let null_server = NullServer::start_with("etcd", &["--stall-at", "0.5", "--stall-ms", "1000"]);
    let output = run("etcd", &null_server.address, "--secs 1 --rate 500");
    let result = json(&output);
    assert!(
        result["behind"][0].as_str().is_some_and(|error| error.contains("of 500 operations")),
        "{result}"
    );
    let is_late = result["late_percent"].as_f64() > Some(0.1);
    assert_output(&output, if is_late { 5 } else { 0 }, &[]);

    let null_server = NullServer::start("etcd");
    let result = json(&run("etcd", &null_server.address, "--secs 1 --rate 500"));
    // On a busy machine even a null server may fall behind, so derive the expected report from the
    // measured throughput.
    let is_behind = result["ops"].as_u64() < Some(470);
    assert_eq!(result["behind"] == serde_json::json!([]), !is_behind, "{result}");
}

#[test]
fn server_death_during_preload_ends_the_run() {
    let null_server = NullServer::start("consul");
    let flags = "--secs 1 --timeout-ms 500 --keys 20000000";
    let mut child = command("consul", &null_server.address, flags).spawn().expect("loadgen runs");
    null_server.await_load();
    drop(null_server);
    poll_until(TIMEOUT, || child.try_wait().expect("a child process"));
    let _ = child.kill();
    assert_output(
        &child.wait_with_output().expect("the run ends"),
        3,
        &["could not be", "refused"],
    );
}

#[test]
fn measurements_are_kept_after_an_interrupt() {
    let null_server = NullServer::start("etcd");
    let child = command("etcd", &null_server.address, "--secs 30").spawn().expect("loadgen runs");
    null_server.await_load();
    thread::sleep(Duration::from_millis(1000));
    kill_process(Pid::from_child(&child), Signal::INT).expect("the process runs");
    let output = child.wait_with_output().expect("the run ends");
    assert_output(&output, 4, &["was interrupted after", "of 30 s"]);
    let result = json(&output);
    assert!(result["ops_per_s"].as_f64().expect("a number") > 0.0);
    // The result reports the actual duration, not the planned 30 s.
    assert!(
        (0.9..30.0).contains(&result["secs"].as_f64().expect("a number")),
        "{}",
        result["secs"]
    );
}

#[test]
fn unwritable_folder_is_rejected_before_the_load() {
    let null_server = NullServer::start("zk");
    let file = tempfile::NamedTempFile::new().expect("scratch");
    let dir = file.path().join("run").display().to_string();
    assert_output(
        &run("zk", &null_server.address, &format!("--secs 1 --results {dir}")),
        2,
        &[&dir, "nothing was measured"],
    );
}

/// Simulates a full disk with a 12 KiB tmpfs in a private mount namespace.
#[test]
#[ignore = "needs root or user namespaces"]
fn results_are_printed_when_the_disk_is_full() {
    let folder = tempfile::tempdir().expect("scratch");
    let null_server = NullServer::start("zk");
    let dir = folder.path().display();
    let server = &null_server.address;
    let script = format!(
        "mount -t tmpfs -o size=12k none {dir} && exec {LOADGEN} run --json --target zk --servers \
         {server} --keys 50 --conns 2 --warmup 0 --secs 2 --rate 500 --results {dir}/run"
    );
    let output = Command::new("unshare")
        .args(["--user", "--map-root-user", "--mount", "sh", "-c", &script])
        .output();
    let output = output.expect("a shell");
    assert_output(&output, 4, &["No space left", "not saved completely"]);
    assert_eq!(json(&output)["samples"], 1000);
}

#[test]
fn a_corrupt_history_names_the_line() {
    let file = tempfile::NamedTempFile::new().expect("scratch");
    let line = concat!(
        r#"{"client":1,"op":"write","key":1,"value":5,"#,
        r#""start_ns":1,"end_ns":2,"outcome":"ok","revision":1}"#
    );
    fs::write(file.path(), format!("{line}\n{}\n", &line[..40])).expect("written");
    let output =
        Command::new(LOADGEN).arg("verify").arg(file.path()).output().expect("loadgen runs");
    assert_output(&output, 2, &["line 2 is not a history line"]);
}

#[test]
fn a_corrupt_result_is_named_and_the_others_are_reported() {
    let folder = tempfile::tempdir().expect("scratch");
    let dir = folder.path();
    let series =
        r#"{"title":"t","command":"c","systems":["a"],"workloads":[{"name":"w","what":"x"}]}"#;
    fs::write(dir.join("series.json"), series).expect("written");
    fs::write(dir.join("env.json"), "{}").expect("written");
    fs::write(dir.join("versions.json"), "{}").expect("written");
    for (round, text) in [("1", r#"{"ops_per_s":77123}"#), ("2", r#"{"ops_per_"#)] {
        let run = dir.join("runs/w/a").join(round);
        fs::create_dir_all(&run).expect("made");
        fs::write(run.join("result.json"), text).expect("written");
    }
    let output = Command::new(LOADGEN).arg("report").arg(dir).output().expect("loadgen runs");
    assert_output(&output, 4, &["runs/w/a/2/result.json is corrupt", "measure that row again"]);
    assert!(fs::read_to_string(dir.join("README.md")).expect("made").contains("77,123"));
}

#[test]
fn a_single_run_folder_is_distinguished_from_a_report_folder() {
    let folder = tempfile::tempdir().expect("scratch");
    fs::write(folder.path().join("result.json"), "{}").expect("written");
    let output =
        Command::new(LOADGEN).arg("report").arg(folder.path()).output().expect("loadgen runs");
    assert_output(&output, 2, &["contains a single run", "series.json"]);
}

#[test]
fn a_denied_realtime_priority_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let chrt = dir.path().join("chrt");
    fs::write(&chrt, "#!/bin/sh\necho 'chrt: Operation not permitted' >&2; exit 1\n").unwrap();
    fs::set_permissions(&chrt, fs::Permissions::from_mode(0o755)).unwrap();
    let path = format!("{}:{}", dir.path().display(), std::env::var("PATH").unwrap());
    let server = NullServer::start("native");

    for procs in [1, 2] {
        let flags = format!("--secs 1 --rate 100 --realtime --procs {procs}");
        let output =
            command("native", &server.address, &flags).env("PATH", &path).output().unwrap();
        testkit::assert_contains(
            &crate::stderr_of(&output),
            &["--realtime has no effect", "not permitted", "root"],
        );
        testkit::assert_contains(&json(&output)["realtime_error"].to_string(), &["not permitted"]);
    }
}
