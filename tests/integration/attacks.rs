//! Runs all known attacks on memory and CPU at once against the leader of three nodes, each with
//! `--memory 256M`.
//!
//! Authentication and ACLs are enabled, and an attack has a token only if it needs one. Meanwhile,
//! a well-behaved etcd client writes and reads from the attackers' address. The first test checks
//! memory use. The second also checks that client's latency, so it needs an optimised server and an
//! idle machine. Both print one line of JSON.
//!
//! ```sh
//! QUORATE_PROGRAM=target/dist/quorate cargo test --test integration -- \
//!     --ignored --nocapture do_not_delay_a_well
//! ```
//!
//! `QUORATE_SECONDS` sets the duration, `QUORATE_VALUES_MIB` sets the total size of the values
//! stored in etcd, and `QUORATE_CASE` selects attacks by name.

pub mod payloads;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use payloads::{SECRET, USER_ADD, multi};
use quorate_zookeeper::realm::acl::OPEN;
use quorate_zookeeper::realm::ops::op;
use serde_json::{Value, json};
use testkit::etcd::{EtcdClient, PUT, RANGE, Status, encode_pair};
use testkit::zk::{ZkClient, record};
use testkit::{Cluster, Node, env_or, http, quorate, wait_for};

const PEAK_MAX_KIB: u64 = 320 << 10;
const VALUE_BYTES: usize = 500_000;

#[test]
#[ignore = "slow: keeps two cores busy for 20 seconds"]
fn all_attacks_at_once_stay_within_the_memory() {
    run_attacks(4_000, 10);
}

#[test]
#[ignore = "manual: needs an optimised server and a quiet machine"]
fn all_attacks_at_once_do_not_delay_a_well_behaved_client() {
    let report = run_attacks(200_000, 60);
    assert_eq!(report["client"]["errors"], json!([]));
    assert!(report["client"]["p99_us"].as_u64().unwrap() < 100_000, "the p99 exceeds 100 ms");
}

fn start_cluster() -> Cluster {
    let cluster = Cluster::start_with(quorate(&[]), &[]);
    let token_file = cluster.dir.join("consul-token");
    std::fs::write(&token_file, SECRET).unwrap();
    cluster.kill(&[1, 2, 3]);
    for id in 1..=3 {
        let file = cluster.config_file(id);
        let settings = format!(
            "memory = \"256M\"\nconsul-acl = \"deny\"\nconsul-acl-initial-management = \
             {token_file:?}\n"
        );
        std::fs::write(&file, settings + &std::fs::read_to_string(&file).unwrap()).unwrap();
    }
    cluster.restart_and_wait(&[1, 2, 3]);
    cluster
}

fn run_attacks(keys: usize, seconds: u64) -> Value {
    let mut cluster = start_cluster();
    let seconds = env_or("QUORATE_SECONDS", seconds);
    let values_mib = env_or("QUORATE_VALUES_MIB", 20);
    let leader = cluster.node(cluster.leader());
    let doors = BTreeMap::from(["etcd", "consul", "zk"].map(|door| (door, leader.address(door))));
    fill_consul(doors["consul"], keys);
    fill_zookeeper(doors["zk"], keys / 2);
    let mut client = fill_etcd(doors["etcd"], values_mib as usize);
    let name_filter = std::env::var("QUORATE_CASE").unwrap_or_default();
    let mut attacks = payloads::all(&client.grpc.token);
    attacks.retain(|attack| attack.name.contains(&name_filter));

    cluster.set_step("attacking");
    let peak_memory_kib =
        || cluster.nodes().iter().map(|node| node.memory_kib("VmHWM")).collect::<Vec<_>>();
    let peaks_before = peak_memory_kib();
    let deadline = Instant::now() + Duration::from_secs(seconds);
    let report = std::thread::scope(|scope| {
        let threads = attacks.iter().map(|attack| {
            scope.spawn(|| {
                let (connections, bytes) = attack.run(doors[attack.door], deadline);
                json!({"name": attack.name, "connections": connections, "bytes": bytes})
            })
        });
        let threads: Vec<_> = threads.collect();
        let metrics = scope.spawn(|| highest_metrics(&leader, deadline));
        json!({
            "seconds": seconds, "keys": keys, "values_mib": values_mib, "attacked": leader.id,
            "client": measure_latency(&mut client, deadline),
            "attacks": threads.into_iter().map(|thread| thread.join().unwrap()).collect::<Vec<_>>(),
            "highest_metrics": metrics.join().unwrap(),
            "vm_hwm_kib_before": peaks_before,
            "vm_hwm_kib": peak_memory_kib(),
        })
    });
    println!("{report}");
    wait_for("a write after the attacks", || client.put(b"good", b"").ok());
    assert!(
        peak_memory_kib().iter().all(|kib| *kib < PEAK_MAX_KIB),
        "the nodes took {:?} KiB",
        peak_memory_kib()
    );
    report
}

/// Alternates puts and linearizable reads. Latency is measured from each request's scheduled time,
/// to avoid coordinated omission.
fn measure_latency(client: &mut EtcdClient, deadline: Instant) -> Value {
    let mut due_at = Instant::now();
    let mut latencies = Vec::new();
    let mut errors = Vec::new();
    while Instant::now() < deadline {
        std::thread::sleep(due_at.saturating_duration_since(Instant::now()));
        let (path, value) =
            if latencies.len() % 2 == 0 { (PUT, &b"client"[..]) } else { (RANGE, &b""[..]) };
        if let Err(error) = client.call(path, &encode_pair(b"good", value)) {
            errors.push(
                error.downcast::<Status>().expect("the well-behaved client stays connected").0,
            );
        }
        latencies.push(due_at.elapsed().as_micros() as u64);
        // This period differs from those of all attacks, to avoid aliasing.
        due_at += Duration::from_millis(47);
    }
    let mut sorted_latencies = latencies.clone();
    sorted_latencies.sort_unstable();
    let percentile =
        |percent: usize| sorted_latencies[(sorted_latencies.len() * percent).div_ceil(100) - 1];
    json!({
        "p50_us": percentile(50),
        "p99_us": percentile(99),
        "max_us": percentile(100),
        "errors": errors,
        "latencies_us": latencies,
    })
}

fn highest_metrics(node: &Node, deadline: Instant) -> BTreeMap<String, u64> {
    let mut max_values = BTreeMap::new();
    while Instant::now() < deadline {
        for (name, value) in node.metrics().lines().filter_map(|line| line.split_once(' ')) {
            if ["client_memory", "disconnects_memory", "longest_iteration"]
                .iter()
                .any(|part| name.contains(part))
            {
                let max: &mut u64 = max_values.entry(name.to_owned()).or_default();
                *max = value.parse::<u64>().unwrap().max(*max);
            }
        }
        std::thread::sleep(Duration::from_millis(300));
    }
    max_values
}

fn fill_consul(addr: SocketAddr, keys: usize) {
    let header = format!("X-Consul-Token: {SECRET}\r\n");
    let send = |request: &str, body: String| {
        wait_for(request, || http::request(addr, None, request, &header, body.as_bytes())?.ok());
    };
    send("PUT /v1/kv/key", String::new());
    assert_eq!(
        http::request(addr, None, "GET /v1/kv/key", "", b"").unwrap().status,
        403,
        "ACLs are on"
    );
    (0..8).for_each(|n| send(&format!("PUT /v1/kv/big/{n}"), "x".repeat(VALUE_BYTES)));
    for first_key in (0..keys).step_by(125) {
        let set_op = |n| json!({"KV": {"Verb": "set", "Key": format!("many/{n}")}});
        send("PUT /v1/txn", Value::from_iter((first_key..first_key + 125).map(set_op)).to_string());
    }
    let service = json!({"Service": "${name.full}".repeat(4000)});
    let query = json!({"Name": "t", "Template": {"Type": "name_prefix_match"}, "Service": service});
    send("POST /v1/query", query.to_string());
}

fn fill_zookeeper(addr: SocketAddr, znodes: usize) {
    let mut zk_client = ZkClient::connect(addr).unwrap();
    assert_eq!(zk_client.create("/big", &"x".repeat(VALUE_BYTES)), Some(0));
    assert_eq!(zk_client.create("/many", ""), Some(0));
    let empty_znode_fields = [&[0; 4][..], OPEN, &[0; 4]].concat();
    for first_znode in (0..znodes).step_by(500) {
        let create_op = |n| (op::CREATE, record(&format!("/many/{n}"), &empty_znode_fields));
        zk_client.call(op::MULTI, &multi((first_znode..first_znode + 500).map(create_op))).unwrap();
    }
    assert!(zk_client.get(&format!("/many/{}", znodes - 1), false).unwrap().is_ok());
}

/// Writes `mib` MiB of values through the etcd door, enables authentication, and returns a client
/// that has logged in.
fn fill_etcd(addr: SocketAddr, mib: usize) -> EtcdClient {
    let mut client = EtcdClient::connect(addr, None).unwrap();
    let root = encode_pair(b"root", b"root");
    for n in 0..(mib << 20) / VALUE_BYTES {
        client.put(format!("big/{n}").as_bytes(), &vec![b'x'; VALUE_BYTES]).unwrap();
    }
    client.call(USER_ADD, &root).unwrap();
    client.call("/etcdserverpb.Auth/UserGrantRole", &root).unwrap();
    client.call("/etcdserverpb.Auth/AuthEnable", b"").unwrap();
    client.log_in("root", "root").unwrap();
    client
}
