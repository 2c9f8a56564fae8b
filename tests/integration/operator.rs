//! Tests the output and error messages of the operator commands against real nodes.

mod backups;
mod diagnostics;
mod guide;
mod heavy_clients;
mod live_move;
mod weights;

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fmt::Debug;
use std::net::TcpListener;
use std::path::Path;
use std::process::Stdio;

use quorate_client::Client;
use testkit::{
    Cluster, Output, Process, Server, TIMEOUT, assert_contains, free_port, path_str, temp_dir,
    wait_for, wait_for_ok, wait_until,
};

fn quorate<S: AsRef<OsStr>>(args: &[S]) -> Output {
    testkit::run(testkit::quorate(&[]).args(args))
}

/// Returns the output of a command that must succeed.
fn run_ok<S: AsRef<OsStr>>(args: &[S]) -> String {
    testkit::run_ok(testkit::quorate(&[]).args(args))
}

/// Parses a command's output as JSON. Ignores the exit status, because slow disks on a busy machine
/// can make it nonzero.
fn parse_json(output: &Output) -> serde_json::Value {
    serde_json::from_str(&output.stdout).unwrap_or_else(|error| panic!("{error}: {output:?}"))
}

/// Returns the error output of a command that must fail with an error message instead of a panic.
fn run_failing<S: AsRef<OsStr>>(args: &[S]) -> String {
    testkit::run_failing(testkit::quorate(&[]).args(args))
}

/// Repeats a command until it succeeds and prints `expected`, and returns its output. The retries
/// are needed because the cluster sometimes has no leader on a busy machine.
fn retry_until_output<S: AsRef<OsStr> + Debug>(args: &[S], expected: &str) -> String {
    wait_for_ok(&format!("{expected:?} from {args:?}"), || {
        let Output { status, stdout, stderr } = quorate(args);
        let output = stdout + &stderr;
        if status.success() && output.contains(expected) { Ok(output) } else { Err(output) }
    })
}

/// Repeats a failing command until its error output contains all `fragments`.
fn await_failure<S: AsRef<OsStr> + Debug>(args: &[S], fragments: &[&str]) {
    wait_for_ok(&format!("{fragments:?} from {args:?}"), || {
        let output = run_failing(args);
        fragments.iter().all(|expected| output.contains(expected)).then_some(()).ok_or(output)
    });
}

/// Returns a function that appends `--cluster FILE` to the command-line arguments passed to it.
fn cluster_args(cluster: &Cluster) -> impl Fn(&[&str]) -> Vec<String> + use<> {
    let file = cluster.file();
    move |args| {
        [args, &["--cluster", path_str(&file)]].concat().into_iter().map(str::to_owned).collect()
    }
}

/// Uses the operator commands to show a cluster's status, transfer leadership, save a snapshot, and
/// restore it as a new cluster. Also checks their errors for a damaged snapshot and for a cluster
/// without a leader.
#[test]
fn an_operator_runs_a_cluster_by_commands() {
    let mut cluster = Cluster::start();
    let with_cluster = cluster_args(&cluster);

    cluster.set_step("asking for the status");
    let leader = cluster.leader();
    wait_for_ok("one leader and two followers", || {
        let text = quorate(&with_cluster(&["status"])).stdout;
        (text.matches("leader").count() == 1 && text.matches("follower").count() == 2)
            .then_some(())
            .ok_or(text)
    });
    // The admin port of any one node is enough to get the status of all nodes.
    let status_json =
        parse_json(&quorate(&["status", "--json", "--admin", &cluster.node(1).admin_address()]));
    assert_eq!(
        (status_json["leader"].as_u64(), status_json["nodes"].as_array().unwrap().len()),
        (Some(leader), 3)
    );
    for key in ["node", "leader", "epoch", "commit", "applied", "lag"] {
        assert!(
            status_json["nodes"].as_array().unwrap().iter().all(|node| node[key].is_u64()),
            "{key}: {status_json}"
        );
    }
    assert_eq!(status_json["nodes"][0]["version"], env!("CARGO_PKG_VERSION"));

    cluster.set_step("handing leadership over");
    let transferee = (1..=3).find(|id| *id != leader).unwrap();
    // Retry the transfer, because the new leader may lose leadership again.
    retry_until_output(&with_cluster(&["transfer", &transferee.to_string()]), "already the leader");
    await_failure(&with_cluster(&["transfer", "9"]), &["no such member"]);
    let leader = cluster.node(transferee);
    let other_node = cluster.node((1..=3).find(|id| *id != transferee).unwrap());
    let redirect_hint = format!("node {transferee} is the leader");
    await_failure(
        &["transfer", "--admin", &other_node.admin_address()],
        &[&redirect_hint, "--admin"],
    );

    cluster.set_step("saving a snapshot");
    let mut client = leader.client();
    for n in 0..100 {
        let key = format!("key-{n}");
        let value = format!("value-{n}");
        wait_for("a write", || client.put(key.as_bytes(), value.as_bytes()).ok());
    }
    let snapshot = cluster.dir.join("saved");
    retry_until_output(&with_cluster(&["snapshot", "save", path_str(&snapshot)]), "");
    assert!(
        run_failing(&with_cluster(&["snapshot", "save", path_str(&snapshot)])).contains("exists")
    );
    assert_contains(&run_ok(&["snapshot", "verify", path_str(&snapshot)]), &["intact"]);
    let second_snapshot = cluster.dir.join("again");
    retry_until_output(
        &with_cluster(&["snapshot", "save", path_str(&second_snapshot), "--stale"]),
        "",
    );

    cluster.set_step("restoring the snapshot as a cluster of one");
    let mut server = Server::new(&cluster.dir.join("restored"));
    let mut restore_command = server.command(&["snapshot", "restore", path_str(&snapshot)]);
    testkit::run_ok(&mut restore_command);
    assert!(testkit::run_failing(&mut restore_command).contains("exists already"));
    server.start();
    let mut client = server.client();
    for n in 0..100 {
        let record =
            client.get(format!("key-{n}").as_bytes()).unwrap().expect("it was in the snapshot");
        assert_eq!(record.value, format!("value-{n}").as_bytes());
    }
    let revision = client.put(b"after", b"the restore").unwrap();
    assert!(revision > 100, "the revision was reset: {revision}");
    assert_ne!(
        server.status()["cluster"],
        status_json["nodes"][0]["cluster"],
        "the restored cluster has the old id"
    );
    // Writes made after the restore must survive a restart.
    server.kill();
    server.start();
    let mut client = server.client();
    assert!(client.get(b"after").unwrap().is_some() && client.get(b"key-7").unwrap().is_some());

    cluster.set_step("damaging a snapshot");
    let original_bytes = std::fs::read(&snapshot).unwrap();
    // The first offset is in the snapshot's data, and the second is in its trailer.
    for (offset, expected) in
        [(700, "damaged"), (original_bytes.len() - 4_000, "not a complete snapshot")]
    {
        let mut corrupted_bytes = original_bytes.clone();
        corrupted_bytes[offset] ^= 4;
        std::fs::write(&second_snapshot, &corrupted_bytes).unwrap();
        assert_contains(
            &run_failing(&["snapshot", "verify", path_str(&second_snapshot)]),
            &[expected, "again"],
        );
        let unused_dir = cluster.dir.join("nowhere");
        run_failing(&[
            "snapshot",
            "restore",
            path_str(&second_snapshot),
            "--data",
            path_str(&unused_dir),
        ]);
        assert!(!unused_dir.exists(), "a damaged snapshot left a directory behind");
    }
    for truncated_bytes in [&original_bytes[..original_bytes.len() - 4096], b"short"] {
        std::fs::write(&second_snapshot, truncated_bytes).unwrap();
        assert!(
            run_failing(&["snapshot", "verify", path_str(&second_snapshot)])
                .contains("not a complete snapshot")
        );
    }
    assert!(run_failing(&["snapshot", "verify", "/nonexistent"]).contains("No such file"));

    cluster.set_step("asking a cluster without a leader");
    let killed_ids: Vec<u64> = (1..=3).filter(|id| *id != other_node.id).collect();
    cluster.kill(&killed_ids);
    // Retry, because a node that dies during the request is reported as a closed connection.
    wait_until("the status reports that no majority responds", || {
        let Output { status, stdout, .. } = quorate(&with_cluster(&["status"]));
        status.code() == Some(1)
            && stdout.contains("1 of 3 voters respond")
            && stdout.contains("its process does not run")
    });
    let output =
        run_failing(&with_cluster(&["snapshot", "save", path_str(&cluster.dir.join("never"))]));
    assert!(output.contains("no leader") && output.contains("1 of 3"), "{output}");
    let stale_snapshot = cluster.dir.join("existing");
    run_ok(&[
        "snapshot",
        "save",
        path_str(&stale_snapshot),
        "--stale",
        "--admin",
        &other_node.admin_address(),
    ]);
}

/// Uses the `member` commands to add a node, promote it to a voter, and remove it.
#[test]
fn a_member_joins_is_promoted_and_leaves() {
    let mut cluster = Cluster::start();
    let with_cluster = cluster_args(&cluster);
    assert_eq!(
        retry_until_output(&with_cluster(&["member", "list"]), "").matches("voter").count(),
        3
    );
    let status = cluster.node(1).status();
    let peers: Vec<_> = status["members"].as_array().unwrap().iter().collect();
    let first_address = peers[0]["address"].as_str().unwrap();

    cluster.set_step("sending invalid changes");
    await_failure(&with_cluster(&["member", "add", "2", "127.0.0.1:9"]), &["already a member"]);
    await_failure(&with_cluster(&["member", "promote", "4"]), &["not a member"]);
    await_failure(&with_cluster(&["member", "remove", "4"]), &["not a member"]);
    assert!(
        run_failing(&with_cluster(&["member", "add", "0", "127.0.0.1:9"]))
            .contains("0 is not in 1..")
    );
    assert!(run_failing(&with_cluster(&["member", "add", "4", "nowhere"])).contains("invalid"));

    cluster.set_step("letting node 4 join");
    let mut server = Server::new(&cluster.dir.join("node-4"));
    let peer = format!("localhost:{}", server.listen("peer").address("peer").port());
    let members: Vec<String> =
        peers.iter().map(|m| format!("{}={}", m["id"], m["address"].as_str().unwrap())).collect();
    let members = format!("{},4={peer}", members.join(","));
    server
        .set("node", 4)
        .set("cluster", status["cluster"].as_str().unwrap())
        .set("members", members);
    testkit::run_ok(&mut server.set("peer-secret", "peer.secret").command(&["format", "--join"]));
    server.spawn();
    let text = run_ok(&with_cluster(&["member", "add", "4", &peer]));
    assert!(
        text.contains("learner") && text.contains(&peer) && text.contains(first_address),
        "{text}"
    );
    wait_until("the learner is promoted", || {
        quorate(&with_cluster(&["member", "promote", "4"])).status.success()
    });
    assert_eq!(run_ok(&with_cluster(&["member", "list"])).matches("voter").count(), 4);
    let admin_addresses: Vec<String> =
        cluster.nodes().iter().map(|node| node.admin_address()).collect();
    let admin_addresses = format!("{},{}", admin_addresses.join(","), server.address("admin"));
    let status_of_all = || {
        Some(quorate(&["status", "--json", "--admin", &admin_addresses]))
            .filter(|run| run.status.success())
    };
    assert_eq!(parse_json(&wait_for("four nodes to agree", status_of_all))["nodes"][3]["node"], 4);
    retry_until_output(&with_cluster(&["member", "remove", "4"]), "");
    assert!(!run_ok(&with_cluster(&["member", "list"])).contains(&peer));
}

/// One metric family of a page in Prometheus' text format.
struct Family {
    kind: String,
    /// Each sample's name with its labels, and its value.
    samples: Vec<(String, f64)>,
}

/// Parses a metrics page as strictly as Prometheus' own checker. Each name must have one block,
/// with help and type before the samples. Names and labels must be valid, and no sample may appear
/// twice.
fn parse_metrics(page: &str) -> BTreeMap<String, Family> {
    let mut families = BTreeMap::<String, Family>::new();
    let mut seen_series = BTreeSet::new();
    let mut family_name = String::new();
    let mut help_name = String::new();
    let is_name = |name: &str| {
        let is_name_start = |c: char| c.is_ascii_alphabetic() || c == '_';
        name.starts_with(is_name_start)
            && name.chars().all(|c| is_name_start(c) || c.is_ascii_digit())
    };
    for line in page.lines() {
        if let Some(help) = line.strip_prefix("# HELP ") {
            let (name, text) = help.split_once(' ').expect("help has a text");
            assert!(
                is_name(name) && !text.is_empty() && !families.contains_key(name),
                "{name} appears twice"
            );
            help_name = name.to_owned();
        } else if let Some(kind) = line.strip_prefix("# TYPE ") {
            let (name, kind) = kind.split_once(' ').unwrap();
            assert!(
                name == help_name && matches!(kind, "counter" | "gauge" | "histogram"),
                "{line}"
            );
            // Metric names from other systems need not follow the `_total` rule.
            let is_foreign = !name.starts_with("quorate_");
            assert!(is_foreign || (kind == "counter") == name.ends_with("_total"), "{name}");
            family_name = name.to_owned();
            families
                .insert(family_name.clone(), Family { kind: kind.to_owned(), samples: Vec::new() });
        } else {
            let (series, value) = line.rsplit_once(' ').expect("a sample has a value");
            let (name, labels) = series.split_once('{').map_or((series, ""), |(name, rest)| {
                (name, rest.strip_suffix('}').expect("labels end"))
            });
            let value: f64 = value.parse().unwrap_or_else(|_| panic!("{line}"));
            assert!(
                value.is_finite() && is_name(name) && seen_series.insert(series.to_owned()),
                "{line}"
            );
            for label in labels.split(',').filter(|label| !label.is_empty()) {
                let (key, text) = label.split_once('=').unwrap_or_else(|| panic!("{line}"));
                assert!(
                    is_name(key) && text.starts_with('"') && text.ends_with('"') && text.len() >= 2,
                    "{line}"
                );
            }
            let family = families.get_mut(&family_name).expect("a type comes first");
            let suffixes: &[&str] =
                if family.kind == "histogram" { &["_bucket", "_sum", "_count"] } else { &[] };
            let base_name =
                suffixes.iter().find_map(|suffix| name.strip_suffix(suffix)).unwrap_or(name);
            assert_eq!(base_name, family_name, "{line} is in another family");
            family.samples.push((series.to_owned(), value));
        }
    }
    families
}

/// Checks that the metrics page is in valid Prometheus text format when the node has several event
/// loops, and that its values reflect the requests.
#[test]
fn metrics_are_in_prometheus_text_format() {
    let tmp = temp_dir();
    let mut server = Server::new(&tmp.join("data"));
    server.listen("zk").set("cores", 4).start();
    let mut client = server.client();
    for n in 0..200 {
        client.put(format!("key-{n}").as_bytes(), b"value").unwrap();
        client.get(b"key-0").unwrap();
    }
    let page = || parse_metrics(&server.metrics());
    let sum = |families: &BTreeMap<String, Family>, family: &str, pattern: &str| -> f64 {
        let family = families.get(family).unwrap_or_else(|| panic!("no {family}"));
        let samples = family.samples.iter().filter(|(series, _)| series.contains(pattern));
        samples.map(|(_, value)| value).sum()
    };
    // Poll, because the node publishes its histograms only once a second.
    let families = wait_for("a count of every request", || {
        let page = page();
        let request_count = sum(&page, "quorate_request_seconds", "_count{");
        let write_count = sum(&page, "quorate_request_seconds", "_count{op=\"write\"");
        let commit_count = sum(&page, "quorate_stage_seconds", "_count{stage=\"commit\"");
        (request_count >= 400.0 && write_count >= 200.0 && commit_count > 0.0).then_some(page)
    });
    for (name, min) in [
        ("quorate_edge_writes_total", 200.0),
        ("quorate_edge_reads_total", 200.0),
        ("quorate_commit_index", 1.0),
        ("quorate_edge_writes_pending_max", 1.0),
        ("quorate_edge_connections_max", 1.0),
        ("quorate_queue_capacity", 100.0),
        ("quorate_peer_outbox_bytes_max", 0.0),
        ("quorate_loop_connections_max", 1.0),
        ("quorate_loop_disk_writes_total", 10.0),
        ("process_resident_memory_bytes", 1e6),
        ("process_open_fds", 10.0),
        ("num_alive_connections", 0.0),
        ("outstanding_requests", 0.0),
    ] {
        assert!(sum(&families, name, "") >= min, "{name} is {}", sum(&families, name, ""));
    }
    // This bucket would be empty if the durations had a smaller unit than seconds.
    assert!(sum(&families, "quorate_request_seconds", "le=\"1.048576\"") > 0.0);
    client.put(b"one", b"more").unwrap();
    assert!(
        sum(&page(), "quorate_edge_writes_total", "")
            > sum(&families, "quorate_edge_writes_total", "")
    );
}

#[test]
fn an_unreachable_node_is_reported_with_a_remedy() {
    let unused_addr = free_port().to_string();
    for command in [
        &["status"][..],
        &["member", "list"],
        &["transfer"],
        &["snapshot", "save", "/tmp/never-written"],
    ] {
        let output = run_failing(&[command, &["--admin", &unused_addr]].concat());
        assert!(
            output.contains(&unused_addr) && output.contains("check --admin"),
            "{command:?}: {output}"
        );
    }
    // Point `--admin` at the port of a program that does not speak HTTP.
    let foreign_listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = foreign_listener.local_addr().unwrap().to_string();
    let foreign_server = std::thread::spawn(move || {
        use std::io::{Read, Write};
        let (mut stream, _) = foreign_listener.accept().unwrap();
        let _ = stream.read(&mut [0; 512]);
        let _ = stream.write_all(b"220 mail.example ready\r\n\r\n");
    });
    let output = run_failing(&["status", "--admin", &addr]);
    assert!(output.contains("is not HTTP"), "{output}");
    foreign_server.join().unwrap();
    assert!(run_failing(&["status", "--admin", "nonsense"]).contains("ADDRESS:PORT"));
    assert!(run_failing(&["status", "--cluster", "/nonexistent"]).contains("--cluster"));
    assert!(!Path::new("/tmp/never-written").exists());
}
