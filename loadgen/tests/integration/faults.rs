//! Injects the faults that slow a server down or drop its packets, into null servers.

use std::process::Command;

use crate::{LOADGEN, assert_output, json, loadgen_in, stderr_of};

/// Node 1 counts as the leader. Node 2 starts late, and the load must wait for it.
const SUITE: &str = r#"
title = "A fault"
rounds = 1
flags = "--warmup 0 --keys 10 --conns 3 --rate 100 --secs 3 --fault-at 0"
workloads = [{ name = "fault", flags = "" }]

[[systems]]
name = "null"
nodes = 3
is_leader = '[ "$NODE" = 1 ]'
start = '[ "$NODE" != 2 ] || sleep 0.5; exec "$PROGRAM" null --protocol native --listen "$ADDRESS:$PORT"'
"#;

/// Returns the result of a run with these flags.
fn run_on_this_machine(first_port: u16, flags: &str) -> serde_json::Value {
    run_suite(SUITE, first_port, flags)
}

fn run_suite(suite: &str, first_port: u16, flags: &str) -> serde_json::Value {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("suite.toml"), suite).unwrap();
    let command = format!("suite suite.toml --results out --first-port {first_port} -- {flags}");
    let output = loadgen_in(dir.path(), &command);

    let text = std::fs::read_to_string(dir.path().join("out/runs/fault/null/1/result.json"));
    serde_json::from_str(&text.unwrap_or_else(|_| panic!("{}", stderr_of(&output)))).unwrap()
}

#[test]
fn a_stuttering_leader_still_pauses_after_two_seconds() {
    let result = run_on_this_machine(25_900, "--fault stutter --spread leader");

    assert_eq!(result["fault"]["node"], 1, "{result}");
    assert!(result["p99_settled_us"].as_f64() > Some(300_000.0), "{result}");
}

#[test]
fn a_starved_follower_delays_most_requests() {
    let result = run_on_this_machine(
        25_930,
        "--fault starve --fault-on follower --conns 1 --spread followers",
    );

    assert_eq!(result["fault"]["node"], 2, "{result}");
    assert!(result["p50_us"].as_f64() > Some(10_000.0), "{result}");
}

#[test]
fn a_network_fault_refuses_servers_on_one_host() {
    let result = run_on_this_machine(25_960, "--fault loss --secs 1");
    assert!(result["partial"].to_string().contains("a host of its own"), "{result}");
}

#[test]
fn a_disk_fault_refuses_a_shared_file_system() {
    let result = run_on_this_machine(25_990, "--fault disk-pause --secs 1");
    assert!(result["partial"].to_string().contains("the storage `volume`"), "{result}");
}

#[test]
#[ignore = "needs root"]
fn a_disk_fault_stalls_the_synced_writes_of_one_server() {
    let suite = r#"
        title = "A disk fault"
        rounds = 1
        storage = "volume"
        flags = "--warmup 0 --keys 10 --conns 3 --rate 100 --secs 4 --fault-at 0"
        prepare = ["""@for _ in $(seq 100); do
            start=$(date +%s%3N)
            dd if=/dev/zero of=probe count=1 conv=fsync
            echo $(($(date +%s%3N) - start)) >>times
            sleep 0.05
        done >/dev/null 2>&1 &"""]
        systems = [{ name = "null", nodes = 3, is_leader = '[ "$NODE" = 1 ]' }]

        [[workloads]]
        name = "fault"
        flags = "--fault disk-pause --pause-secs 3"
        figures.leader_ms = 'if [ "$NODE" = 1 ]; then sort -n times | tail -1; else echo 0; fi'
        figures.follower_ms = 'if [ "$NODE" != 1 ]; then sort -n times | tail -1; else echo 0; fi'
    "#;

    let result = run_suite(suite, 26_020, "");
    assert!(result["leader_ms"].as_f64() > Some(2_000.0), "{result}");
    assert!(result["follower_ms"].as_f64() < Some(2_000.0), "{result}");
}

#[test]
fn a_cut_link_has_no_single_victim() {
    let flags = "run --system null --fault cut-link --fault-at 1 --fault-on follower";
    assert_output(&loadgen_in(".".as_ref(), flags), 2, &["remove --fault-on"]);
}

/// Runs the suite on three hosts. Returns whether `all`, `some` or `none` of a few dozen connections
/// succeed during the fault: from node 2 to 1, from 3 to 1, from 2 to 3, and from a client to 1.
fn connections_during(fault: &str) -> serde_json::Value {
    let script = r#"
        $0 suite suite.toml --results out --inventory /run/lab/inventory.toml --first-port 7000 \
            -- --fault $1 --secs 100 --pause-secs 90 >&2 &
        timeout 60 sh -c 'until ip netns exec server-1 nft list table ip loadgen
                          do sleep 0.1; done' >/dev/null 2>&1
        sleep 1

        # A lost packet delays a connection by at least a second.
        probe() {
            local count=$(for _ in $(seq 50); do
                "${@:2}" timeout 0.9 bash -c "echo </dev/tcp/$1" &
            done | wc -l)
            case $count in 0) echo '"none"' ;; 50) echo '"all"' ;; *) echo '"some"' ;; esac
        }
        echo "[$(probe 10.77.0.1/7000 ip netns exec server-2),
               $(probe 10.77.0.1/7000 ip netns exec server-3),
               $(probe 10.77.0.3/7020 ip netns exec server-2),
               $(probe 10.77.0.1/7000)]""#;

    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("suite.toml"), SUITE).unwrap();
    let lab = concat!(env!("CARGO_MANIFEST_DIR"), "/../scripts/lab");
    let args = ["3", "0", "bash", "-c", script, LOADGEN, fault];
    json(&Command::new(lab).current_dir(&dir).args(args).output().unwrap())
}

#[test]
#[ignore = "needs root"]
fn each_network_fault_drops_only_its_own_packets() {
    for (fault, expected) in [
        ("partition", ["none", "none", "all", "all"]),
        ("unplug", ["none", "none", "all", "none"]),
        ("loss", ["some", "some", "all", "all"]),
        ("cut-link", ["none", "all", "all", "all"]),
    ] {
        assert_eq!(connections_during(fault), serde_json::json!(expected), "{fault}");
    }
}
