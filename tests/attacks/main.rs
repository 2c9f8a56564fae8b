//! The known attacks on memory and CPU, all at once, against the leader of three nodes with `--memory 256M`.
//!
//! Authentication and ACLs are on, and an attack has a token only if it needs one. A well-behaved etcd client at the attackers'
//! address writes and reads meanwhile. The ordinary test checks the memory. The full one also checks that client's latency, so it
//! needs an optimised server and a quiet machine. Both print one line of JSON.
//!
//! ```sh
//! QUORATE_PROGRAM=target/dist/quorate cargo test --test attacks -- --ignored --nocapture
//! ```
//!
//! `QUORATE_SECONDS` sets the duration, `QUORATE_VALUES_MIB` the size of the etcd values, and `QUORATE_CASE` selects attacks by name.

mod attacks;
mod clients;
#[allow(dead_code, reason = "each binary of tests uses its part")]
#[path = "../support/mod.rs"]
mod support;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use clients::{Etcd, LOGIN, PUT, RANGE, SECRET, USER_ADD, consul, multi, pair, record};
use quorate_realms::tree::acl::OPEN;
use quorate_realms::tree::ops::op;
use quorate_wire::protobuf;
use serde_json::{Value, json};
use support::cluster::{Cluster, QUORATE, get};
use support::keeper::Keeper;
use support::{setting, within};

const PEAK_MAX_KIB: u64 = 320 << 10;
const VALUE_BYTES: usize = 500_000;

#[test]
fn all_attacks_at_once_stay_within_the_memory() {
    run(QUORATE, 4_000, 10);
}

#[test]
#[ignore = "needs an optimised server and a quiet machine"]
fn all_attacks_at_once_do_not_delay_a_well_behaved_client() {
    let report = run(&std::env::var("QUORATE_PROGRAM").unwrap_or(QUORATE.into()), 200_000, 60);
    assert_eq!(report["client"]["errors"], json!([]));
    assert!(report["client"]["p99_us"].as_u64().unwrap() < 100_000, "the p99 exceeds 100 ms");
}

fn start(name: &str, program: &Path) -> Cluster {
    let cluster = Cluster::start_by(name, program);
    let secret = cluster.dir.join("consul-token");
    std::fs::write(&secret, SECRET).unwrap();
    cluster.kill(&[1, 2, 3]);
    for id in 1..=3 {
        let file = cluster.dir.join(format!("node-{id}.toml"));
        let settings =
            format!("memory = \"256M\"\nconsul-acl = \"deny\"\nconsul-acl-initial-management = {secret:?}\n");
        std::fs::write(&file, settings + &std::fs::read_to_string(&file).unwrap()).unwrap();
        cluster.restart(id);
    }
    cluster.await_ready(&[1, 2, 3]);
    cluster
}

fn run(program: &str, keys: usize, seconds: u64) -> Value {
    let mut cluster = start(&format!("attacks-{keys}"), Path::new(program));
    let (seconds, values_mib) = (setting("QUORATE_SECONDS", seconds), setting("QUORATE_VALUES_MIB", 20));
    let leader = cluster.node(cluster.leader());
    let doors = BTreeMap::from(["etcd", "consul", "zk"].map(|door| (door, cluster.address(leader.id, door))));
    fill_consul(doors["consul"], keys);
    fill_zookeeper(doors["zk"], keys / 2);
    let mut client = fill_etcd(doors["etcd"], values_mib as usize);
    let (mut attacks, only) =
        (attacks::all(&client.grpc.token), std::env::var("QUORATE_CASE").unwrap_or_default());
    attacks.retain(|attack| attack.name.contains(&only));

    cluster.doing("attacking");
    let peaks = || cluster.nodes().iter().map(|node| node.memory_kib("VmHWM")).collect::<Vec<_>>();
    let (before, until) = (peaks(), Instant::now() + Duration::from_secs(seconds));
    let report = std::thread::scope(|scope| {
        let running = attacks.iter().map(|attack| {
            scope.spawn(|| {
                let (connections, bytes) = attack.run(doors[attack.door], until);
                json!({"name": attack.name, "connections": connections, "bytes": bytes})
            })
        });
        let running: Vec<_> = running.collect();
        let metrics = scope.spawn(|| highest_metrics(leader.admin, until));
        json!({
            "seconds": seconds, "keys": keys, "values_mib": values_mib, "attacked": leader.id,
            "client": behave(&mut client, until),
            "attacks": running.into_iter().map(|thread| thread.join().unwrap()).collect::<Vec<_>>(),
            "highest_metrics": metrics.join().unwrap(),
            "vm_hwm_kib_before": before,
            "vm_hwm_kib": peaks(),
        })
    });
    println!("{report}");
    within(Duration::from_secs(60), || client.call(PUT, &pair(b"good", b"")).ok())
        .expect("the node still serves");
    assert!(peaks().iter().all(|kib| *kib < PEAK_MAX_KIB), "the nodes took {:?} KiB", peaks());
    report
}

/// Alternates puts and linearizable reads. A latency counts from when its request was due, so a stall counts for all that it delays.
fn behave(client: &mut Etcd, until: Instant) -> Value {
    let (mut due, mut all, mut errors) = (Instant::now(), Vec::new(), Vec::new());
    while Instant::now() < until {
        std::thread::sleep(due.saturating_duration_since(Instant::now()));
        let (path, value) = if all.len() % 2 == 0 { (PUT, &b"client"[..]) } else { (RANGE, &b""[..]) };
        errors.extend(client.call(path, &pair(b"good", value)).err());
        all.push(due.elapsed().as_micros() as u64);
        due += Duration::from_millis(47); // No attack has this period.
    }
    let mut sorted = all.clone();
    sorted.sort_unstable();
    let at = |percent: usize| sorted[(sorted.len() * percent).div_ceil(100) - 1];
    json!({"p50_us": at(50), "p99_us": at(99), "max_us": at(100), "errors": errors, "latencies_us": all})
}

fn highest_metrics(admin: SocketAddr, until: Instant) -> BTreeMap<String, u64> {
    let mut highest = BTreeMap::new();
    while Instant::now() < until {
        for (name, value) in get(admin, "/metrics").lines().filter_map(|line| line.split_once(' ')) {
            if ["client_memory", "cut_crowded", "longest_round"].iter().any(|part| name.contains(part)) {
                let most: &mut u64 = highest.entry(name.to_owned()).or_default();
                *most = value.parse::<u64>().unwrap().max(*most);
            }
        }
        std::thread::sleep(Duration::from_millis(300));
    }
    highest
}

fn fill_consul(at: SocketAddr, keys: usize) {
    let ask = |request: &str, body: String| {
        within(Duration::from_secs(30), || consul(at, request, &body).then_some(())).expect(request);
    };
    ask("PUT /v1/kv/key", String::new());
    assert!(get(at, "/v1/kv/key").starts_with("HTTP/1.1 403"), "ACLs are on");
    (0..8).for_each(|n| ask(&format!("PUT /v1/kv/big/{n}"), "x".repeat(VALUE_BYTES)));
    for first in (0..keys).step_by(125) {
        let set = |n| json!({"KV": {"Verb": "set", "Key": format!("many/{n}")}});
        ask("PUT /v1/txn", Value::from_iter((first..first + 125).map(set)).to_string());
    }
    let service = json!({"Service": "${name.full}".repeat(4000)});
    ask(
        "POST /v1/query",
        json!({"Name": "t", "Template": {"Type": "name_prefix_match"}, "Service": service}).to_string(),
    );
}

fn fill_zookeeper(at: SocketAddr, znodes: usize) {
    let mut keeper = Keeper::connect(at).unwrap();
    assert_eq!(keeper.create("/big", &"x".repeat(VALUE_BYTES)), Some(0));
    assert_eq!(keeper.create("/many", ""), Some(0));
    let empty = [&[0; 4][..], OPEN, &[0; 4]].concat();
    for first in (0..znodes).step_by(500) {
        let create = |n| (op::CREATE, record(&format!("/many/{n}"), &empty));
        keeper.call(op::MULTI, &multi((first..first + 500).map(create))).unwrap();
    }
    assert!(keeper.get(&format!("/many/{}", znodes - 1), false).unwrap().is_ok());
}

/// Also turns authentication on, and returns a client that has logged in.
fn fill_etcd(at: SocketAddr, mib: usize) -> Etcd {
    let (mut client, root) = (Etcd::connect(at), pair(b"root", b"root"));
    for n in 0..(mib << 20) / VALUE_BYTES {
        client.call(PUT, &pair(format!("big/{n}").as_bytes(), &vec![b'x'; VALUE_BYTES])).unwrap();
    }
    client.call(USER_ADD, &root).unwrap();
    client.call("/etcdserverpb.Auth/UserGrantRole", &root).unwrap();
    client.call("/etcdserverpb.Auth/AuthEnable", b"").unwrap();
    client.grpc.token = protobuf::within(&client.call(LOGIN, &root).unwrap(), 2).to_vec();
    client
}
