//! Runs workload files against quorate and against null servers.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::{Command, Output};
use std::thread;

use quorate_frames::ops::Range;
use serde_json::Value;
use testkit::{Cluster, Process, Signal};

use crate::{LOADGEN, NullServer, assert_output, json, loadgen_in, run, run_command};

const PROTOCOLS: [&str; 4] = ["zk", "etcd", "consul", "native"];

const TWO_GROUPS: &str = r#"description = "Two groups"
keys.a.count = 10
groups = [
  { clients = 3, rate = 30, operations = [{ op = "get" }] },
  { clients = 1, rate = 10, operations = [{ op = "put" }] },
]
"#;

/// Writes a workload file, and returns the flag that selects it.
fn write_workload(dir: &Path, text: &str) -> String {
    fs::write(dir.join("w.toml"), text).unwrap();
    format!("--workload {}/w.toml", dir.display())
}

fn documented_example() -> &'static str {
    let page = include_str!("../../docs/workload-files.md");
    page.split("```").find_map(|block| block.strip_prefix("toml")).expect("an example")
}

/// The keys of the run lie below the name of its protocol.
fn run_on(cluster: &Cluster, target: &str, flags: &str) -> Value {
    let prefix = format!("{}{target}/k", if target == "zk" { "/" } else { "" });
    let mut command = Command::new(LOADGEN);
    command.args(["run", "--json", "--warmup", "0", "--target", target, "--prefix", &prefix]);
    command.arg("--cluster").arg(cluster.file()).args(flags.split_whitespace());
    json(&command.output().unwrap())
}

fn run_on_each_protocol(cluster: &Cluster, flags: &str) -> [Value; 4] {
    thread::scope(|scope| {
        let runs = PROTOCOLS.map(|target| scope.spawn(move || run_on(cluster, target, flags)));
        runs.map(|run| run.join().unwrap())
    })
}

fn range_below(path: &str) -> Range {
    Range { key: format!("{path}/").into(), end: format!("{path}0").into(), ..Range::default() }
}

/// The sizes of the values below a path of the native protocol or of etcd.
fn value_sizes(cluster: &Cluster, path: &str) -> Vec<usize> {
    let found = cluster.node(1).client().range(range_below(path)).unwrap();
    found.kvs.iter().map(|record| record.value.len()).collect()
}

#[track_caller]
fn assert_spread_from_100_to_4000(sizes: &[usize]) {
    let range = (sizes.iter().min(), sizes.iter().max());
    assert!(matches!(range, (Some(100..1000), Some(3000..=4000))), "{range:?}");
}

/// A slow machine may not send all operations before the end. Other errors are real.
#[track_caller]
fn assert_no_errors(result: &Value) {
    assert_eq!(result["errors"], result["unsent"], "{result}");
}

#[test]
fn the_documented_example_runs_on_each_protocol_and_restores_the_starting_state() {
    let cluster = Cluster::start();
    let workload = write_workload(cluster.dir.path(), documented_example());

    for result in run_on_each_protocol(&cluster, &format!("{workload} --secs 1 --threads 2")) {
        assert_no_errors(&result);
        assert_eq!(result["samples"], 410, "{result}");
        assert!(result["events_per_s"].as_f64() > Some(1.0), "{result}");
        for kind in ["get", "list", "log-in", "log-out", "update"] {
            assert!(result["kinds"][kind]["ops"].as_u64() > Some(0), "{kind}: {result}");
        }
    }

    let sizes = value_sizes(&cluster, "native/settings");
    assert_eq!((sizes.len(), value_sizes(&cluster, "native/sessions").len()), (200, 0));
    assert_spread_from_100_to_4000(&sizes);
}

#[test]
fn a_plain_load_writes_values_of_many_sizes() {
    let cluster = Cluster::start();
    let flags = "--value-size 100-4000 --keys 100 --conns 2 --depth 1 --rate 100 --secs 1";
    run_on_each_protocol(&cluster, flags).iter().for_each(assert_no_errors);

    assert_spread_from_100_to_4000(&value_sizes(&cluster, "native"));
    assert_spread_from_100_to_4000(&value_sizes(&cluster, "etcd"));
}

#[test]
fn updates_conflict_within_a_process_but_not_between_processes() {
    let cluster = Cluster::start();
    let text = "keys.a.count = 2\ngroups = [{ clients = 2, operations = [{ op = 'update' }] }]";
    let workload = write_workload(cluster.dir.path(), text);

    let apart = format!("{workload} --secs 1 --procs 2 --rate 100");
    for result in run_on_each_protocol(&cluster, &apart) {
        assert_no_errors(&result);
        assert_eq!((&result["samples"], &result["retries"]), (&100.into(), &0.into()), "{result}");
    }

    // At least three updates of the two keys are due at once.
    let together = format!("{workload} --secs 1 --clients 5 --rate 50 --tick-us 65000");
    for result in run_on_each_protocol(&cluster, &together) {
        assert_no_errors(&result);
        assert!(result["retries"].as_u64() > Some(0), "{result}");
    }
}

#[test]
fn a_shared_lease_is_replaced_when_it_is_full() {
    let cluster = Cluster::start();
    let text = "keys.a = {}\ngroups = [{ clients = 2, rate = 100, operations = [{ op = 'create', \
        leased = true }], lease = { ttl_secs = 600, max_keys = 10 } }]";
    let flags = format!("{} --secs 100", write_workload(cluster.dir.path(), text));
    let address = cluster.node(1).address("etcd").to_string();
    let _load = Process::spawn(&mut run_command("etcd", &address, &flags));

    let records = testkit::wait_for("100 keys exist", || {
        let records = cluster.node(1).client().range(range_below("loadgen")).ok()?.kvs;
        (records.len() >= 100).then_some(records)
    });
    let leases = BTreeSet::from_iter(records.iter().map(|record| record.lease));
    assert!((5..=1 + records.len() / 10).contains(&leases.len()), "{leases:?}");
    assert!(!leases.contains(&0));
}

#[test]
fn groups_share_the_rate_and_latency_counts_from_the_schedule() {
    let server = NullServer::start_with("zk", &["--stall-at", "0.5", "--stall-ms", "500"]);
    let dir = tempfile::tempdir().unwrap();
    let flags =
        format!("{} --rate 400 --secs 2 --no-preload", write_workload(dir.path(), TWO_GROUPS));
    let result = json(&run("zk", &server.address, &flags));

    assert_eq!(result["read"]["samples"], 600, "{result}");
    assert_eq!(result["write"]["samples"], 200, "{result}");
    // A quarter of the operations is due during the stall, although only four are in flight.
    assert!(result["p90_us"].as_f64() > Some(250_000.0), "{result}");
}

#[test]
fn clients_leave_a_server_that_dies_or_freezes() {
    let dir = tempfile::tempdir().unwrap();
    let text = "keys.a.count = 9\ngroups = [{ clients = 1, operations = [{ op = 'put' }] }]";
    let flags = format!("{} --secs 100 --timeout-ms 400", write_workload(dir.path(), text));

    let check = |signal| {
        let servers = ["etcd"; 2].map(NullServer::start);
        let addresses = format!("{},{}", servers[0].address, servers[1].address);
        let load = run_command("etcd", &addresses, &flags).spawn().unwrap();
        servers[0].await_load();
        servers[0].process.signal(signal);

        servers[1].await_load();
        testkit::signal(load.id() as i32, Signal::INT);
        let result = json(&load.wait_with_output().unwrap());
        assert!(result["reconnects"].as_u64() > Some(0), "{result}");
    };
    check(Signal::KILL);
    check(Signal::STOP);
}

#[test]
#[ignore = "extended: fails if the machine stalls"]
fn leases_and_watches_outlast_their_ttl_and_a_server() {
    let cluster = Cluster::start();
    let text = "keys.a = {}\ngroups = [{ clients = 1, watch = {} }, { clients = 3, rate = 20, \
        lease.ttl_secs = 2, operations = [{ op = 'create', leased = true }] }]";
    let workload = write_workload(cluster.dir.path(), text);

    // The only watcher connects to the first server, which dies when the window begins.
    let kill = format!("kill${{IFS}}-9${{IFS}}{}", cluster.node(1).pid);
    let flags = format!("{workload} --secs 6 --fault-at 0 --fault-cmd {kill}");
    let result = run_on(&cluster, "etcd", &flags);

    assert!(result["events_per_s"].as_f64() > Some(10.0), "{result}");
    assert_eq!(result["series"][5]["errors"], 0, "{result}");
}

#[test]
fn a_suite_and_a_comparison_find_the_file_and_use_its_description() {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir(dir.path().join("sub")).unwrap();
    write_workload(&dir.path().join("sub"), TWO_GROUPS);
    let suite = "title = 'Test'\nrounds = 1\nsystems = [{ name = 'null', protocol = 'zk' }]\n\
        workloads = [{ name = 'w', flags = '--workload w.toml' }]";
    fs::write(dir.path().join("sub/s.toml"), suite).unwrap();

    let commands = [
        ("suite sub/s.toml --results a --first-port 26100 --", "a/runs/w/null/1"),
        (
            "compare --a null --b null --pairs 1 --workload sub/w.toml --results b \
             --first-port 26100",
            "b/runs/w.toml/null-a/1",
        ),
    ];
    for (command, run_dir) in commands {
        assert_output(&loadgen_in(dir.path(), &format!("{command} --secs 1 --warmup 0")), 0, &[]);
        let read = |path: String| fs::read_to_string(dir.path().join(path)).unwrap();
        testkit::assert_contains(&read(format!("{run_dir}/result.json")), &["\"kinds\""]);
        testkit::assert_contains(&read(format!("{}/README.md", &run_dir[..1])), &["Two groups"]);
    }

    // A suite does not continue with another workload.
    write_workload(&dir.path().join("sub"), &TWO_GROUPS.replace("30", "31"));
    let command = format!("{} --secs 1 --warmup 0", commands[0].0);
    assert_output(&loadgen_in(dir.path(), &command), 2, &["results of another suite"]);
}

#[test]
fn a_printed_workload_is_a_file_whose_errors_name_the_line() {
    let dir = tempfile::tempdir().unwrap();
    let text = testkit::run_ok(Command::new(LOADGEN).args(["list", "k8s-mix"]));
    let line = 1 + text.lines().position(|line| line.contains("limit")).unwrap();

    let output = run("zk", "127.0.0.1:1", &write_workload(dir.path(), &text));
    assert_output(&output, 2, &[&format!("w.toml:{line}: "), "--target etcd or native"]);
    assert_output(&run("zk", "127.0.0.1:1", "--workload absent.toml"), 2, &["cannot read"]);
    assert_output(&loadgen_in(dir.path(), "list fanout"), 2, &["not a workload file"]);
}

/// Runs a load with `--hosts one,two`. A script stands in for ssh, and runs its command here.
fn run_on_two_hosts(dir: &Path, target: &str, server: &NullServer, flags: &str) -> Output {
    fs::write(dir.join("ssh"), "until [ $1 = -- ]; do shift; done; shift 2; eval \"$*\"").unwrap();
    let mut command = run_command(target, &server.address, flags);
    command.args(["--hosts", "one,two", "--ssh", "sh ssh", "--remote-loadgen", LOADGEN]);
    command.args(["--pids", &server.process.pid().to_string()]).current_dir(dir).output().unwrap()
}

#[test]
fn the_hosts_divide_the_clients_of_a_file() {
    let dir = tempfile::tempdir().unwrap();
    let flags = format!("{} --secs 1 --rate 120", write_workload(dir.path(), TWO_GROUPS));
    let result = json(&run_on_two_hosts(dir.path(), "zk", &NullServer::start("zk"), &flags));

    // The first host has two of the three readers.
    let sends = [0, 1].map(|worker| result["workers"][worker]["sends"].as_u64());
    assert_eq!(sends, [Some(60), Some(60)], "{result}");
}

#[test]
fn a_scripted_workload_follows_the_rate_on_the_first_host() {
    let dir = tempfile::tempdir().unwrap();
    let flags = "--workload consul-fanout --clients 2 --rate 3 --secs 1";
    let output = run_on_two_hosts(dir.path(), "consul", &NullServer::start("consul"), flags);
    assert_output(&output, 0, &["runs on one alone"]);

    let result = json(&output);
    assert_eq!((&result["writes"], &result["load_host"]), (&3.into(), &"one".into()));
    assert!(result["servers"][0]["rss_kb"].as_u64() > Some(0), "{result}");
}
