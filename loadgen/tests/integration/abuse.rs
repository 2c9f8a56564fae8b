//! Runs each kind of attack against three quorate nodes and checks that well-behaved clients are
//! unaffected. A failed attempt is retried, because a busy machine can cause a spurious failure,
//! whereas a harmful attack fails every time.

use std::process::{Command, Output};

use anyhow::{Context, bail};
use serde_json::Value;
use testkit::Cluster;

use crate::{LOADGEN, NullServer, assert_output, json, stderr_of};

const ATTEMPTS_MAX: usize = 3;

/// Short attacks that a server must withstand. The test checks errors, elections and memory. It
/// ignores latencies because other programs share the machine.
const ATTACKS: &[&str] = &[
    "--kind idle --attack-conns 2000 --dial-rate 2000",
    "--kind slow --attack-conns 300",
    "--kind no-read --attack-conns 100",
    "--kind malformed --dial-rate 300",
    // The history keeps the large transactions, so a fast machine needs hundreds of megabytes for
    // them.
    "--kind expensive --attack-conns 3 --max-growth-mb 2048",
    "--kind flood --dial-rate 500",
];
const SHORT_RUN_FLAGS: &str = "--json --keys 1000 --warmup 0 --baseline-secs 1 --settle-secs 1 \
    --secs 4 --rate 500 --max-slowdown 1e9";

fn run_abuse(target_args: &[&str], flags: &str) -> Output {
    let mut command = Command::new(LOADGEN);
    command
        .arg("abuse")
        .args(target_args)
        .args(SHORT_RUN_FLAGS.split_whitespace())
        .args(flags.split_whitespace());
    command.output().expect("loadgen starts")
}

/// Runs one attack. Fails if the attack did not run properly, or if it caused harm in every
/// attempt.
fn check_attack(cluster: &Cluster, target: &str, flags: &str) -> anyhow::Result<()> {
    let mut last_failure = String::new();
    for _ in 0..ATTEMPTS_MAX {
        cluster.await_ready(&[1, 2, 3]);
        let file = cluster.file();
        let output =
            run_abuse(&["--target", target, "--cluster", file.to_str().expect("text")], flags);
        let result: Value =
            serde_json::from_slice(&output.stdout).with_context(|| stderr_of(&output))?;
        let report = &result["abuse"];
        println!("{target} {flags}: {} {}", report["attack"], report["servers"]);
        if report["attack"]["opened"].as_u64() < Some(3) || report["partial"][0].is_string() {
            bail!("the attack opened too few connections: {report}");
        }
        if report["kind"] == "expensive"
            && ["errors", "closed_by_server"].iter().any(|key| report["attack"][key] != 0)
        {
            bail!("valid requests of the attacker failed: {report}");
        }
        // Exit code 5 means that loadgen sent requests late, which does not matter here.
        if matches!(output.status.code(), Some(0 | 5)) {
            return Ok(());
        }
        last_failure = format!("{} {}", report["violations"], result["error_codes"]);
    }
    bail!(last_failure)
}

/// A server stall of 1.5 s during an attack is reported as harm to the well-behaved clients.
#[test]
fn stall_is_reported() {
    let null_server = NullServer::start_with("zk", &["--stall-at", "2.5", "--stall-ms", "1500"]);
    let flags = "--kind idle --attack-conns 20 --timeout-ms 1000";
    let output = run_abuse(&["--target", "zk", "--servers", &null_server.address], flags);
    let result = json(&output);
    let violation = result["abuse"]["violations"][0].as_str().unwrap_or_default();
    let is_reported = output.status.code() == Some(1)
        && violation.contains("requests of well-behaved clients failed");
    assert!(is_reported, "{:?}: {}", output.status, result["abuse"]);
}

#[test]
fn remote_server_is_rejected() {
    let output = run_abuse(&["--target", "etcd", "--servers", "192.0.2.1:2379"], "--kind flood");
    assert_output(&output, 2, &["--allow-remote"]);
}

#[test]
#[ignore = "slow: runs twelve attacks of six seconds"]
fn quorate_withstands_each_attack() {
    let cluster = Cluster::start_large();
    let mut failures = Vec::new();
    for target in ["native", "zk"] {
        for flags in ATTACKS {
            if let Err(error) = check_attack(&cluster, target, flags) {
                failures.push(format!("{target} {flags}: {error:#}"));
            }
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}
