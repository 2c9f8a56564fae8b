//! Tests of the mechanisms that keep one client from delaying the others.

use std::time::{Duration, Instant};

use quorate_client::{Client, Config};
use quorate_kv::ops::{Delete, Grant, Op, Put};
use rustix::process::Signal;
use testkit::etcd::EtcdClient;
use testkit::zk::{self, ZkClient};
use testkit::{Cluster, Node, Server, put_op, quorate, run_failing, temp_dir, wait_until};

const LEASE: u8 = 7;

fn grant(client: &mut Client, ttl_s: u64) {
    client.batch(&[Op::Grant(Grant { lease: LEASE.into(), ttl_s })]).unwrap();
}

/// Returns whether the key exists afterwards.
fn attach(client: &mut Client, key: &[u8]) -> bool {
    _ = client.batch(&[Op::Put(Put { key: key.into(), lease: LEASE.into(), ..Put::default() })]);
    client.get(key).unwrap().is_some()
}

#[test]
fn renewals_at_a_follower_bypass_the_log() {
    let cluster = Cluster::start();
    let follower = cluster.node(cluster.follower());
    let mut client = follower.client();
    let mut etcd = EtcdClient::connect(follower.address("etcd"), None).unwrap();
    grant(&mut client, 3);
    assert!(attach(&mut client, b"key"));
    let last_index = || follower.status()["last"].as_u64().unwrap();
    let first_index = last_index();
    for _ in 0..80 {
        let response = etcd.call("/etcdserverpb.Lease/LeaseKeepAlive", &[8, LEASE]).unwrap();
        assert!(response.ends_with(&[16, LEASE, 24, 3]), "{response:?}");
        std::thread::sleep(Duration::from_millis(50));
    }
    let response = etcd.call("/etcdserverpb.Lease/LeaseTimeToLive", &[8, LEASE]).unwrap();
    assert!(matches!(response[..], [.., 24, 1..=3, 32, 3]), "{response:?}");
    assert!(last_index() < first_index + 40);
    wait_until("the lease expires", || client.get(b"key").unwrap().is_none());
}

#[test]
fn the_limit_outlives_its_flag_and_allows_large_ranges() {
    let dir = temp_dir();
    let mut server = Server::new(&dir.join("node"));
    server.set("max-atomic-records", 2).start();
    grant(&mut server.client(), 600);
    (0..50).for_each(|number| _ = server.client().batch(&[put_op([b'k', number], "")]).unwrap());
    server.kill();
    server.unset("max-atomic-records").start();
    let mut client = server.client();
    assert_eq!([b"a", b"b", b"c"].map(|key| attach(&mut client, key)), [true, true, false]);
    client.delete_range(Delete { key: b"k".into(), end: b"l".into(), flags: 0 }).unwrap();
    server.kill();
    server.set("max-atomic-records", 0).start();
    wait_until("the limit is off", || attach(&mut server.client(), b"c"));
    assert!(server.client().get(&[b'k', 9]).unwrap().is_none());
}

#[test]
#[ignore = "extended: creates 60,000 znodes, and compares two durations"]
fn local_reads_continue_during_a_recursive_removal() {
    const CREATE: i32 = 1;
    const REMOVE_RECURSIVE: i32 = 503;
    let dir = temp_dir();
    let mut server = Server::new(&dir.join("node"));
    server.listen("zk").set("cores", 1).start();
    let [mut writer, mut reader] =
        [(); 2].map(|()| ZkClient::connect(server.address("zk")).unwrap());
    writer.create("/t", "");
    for group in 0..300 {
        let record = |number| {
            zk::create_record(&format!("/t/{group}-{number}"), "", &zk::acl("world", "anyone"))
        };
        (0..200).for_each(|number| writer.send(CREATE, &record(number)).unwrap());
        (0..200).for_each(|_| assert_eq!(writer.receive().unwrap().0, 0));
    }
    writer.send(REMOVE_RECURSIVE, &zk::record("/t", &i32::MAX.to_be_bytes()));
    let started_at = Instant::now();
    let mut last_found_after = Duration::ZERO;
    // The removal begins with this znode.
    while reader.get("/t/99-99", false).unwrap().is_ok() {
        last_found_after = started_at.elapsed();
    }
    assert!(
        last_found_after > started_at.elapsed() / 4,
        "{last_found_after:?} of {:?}",
        started_at.elapsed()
    );
    assert!(reader.get("/t", false).unwrap().is_err());
}

#[test]
fn busy_polling_needs_a_cpu_for_each_loop() {
    let dir = temp_dir();
    for runtime in ["io_uring", "epoll"] {
        let mut server = Server::new(&dir.join(runtime));
        server.set("busy-poll-us", 200).set("cores", 1).set("runtime", runtime).start();
        let mut client = Client::connect(Config {
            busy_poll: Duration::from_micros(200),
            ..server.client_config()
        })
        .unwrap();
        client.put(b"key", b"value").unwrap();
        assert_eq!(client.get(b"key").unwrap().unwrap().value, b"value");
    }
    let mut command = std::process::Command::new("taskset");
    command.args(["-c", "0"]).arg(quorate(&[]).get_program());
    command.args(["serve", "--cores=2", "--busy-poll-us=200", "--data"]).arg(dir.join("shared"));
    assert!(run_failing(&mut command).contains("needs its own CPU"));
}

#[test]
#[ignore = "extended: hashes 20,000 keys 60 times"]
fn concurrent_hashes_keep_the_memory_budget() {
    let dir = temp_dir();
    let mut server = Server::new(&dir.join("node"));
    server.set("memory", "128M").listen("etcd").start();
    let mut client = server.client();
    for high in 0..80u8 {
        client.batch(&Vec::from_iter((0..=255).map(|low| put_op([high, low], "")))).unwrap();
    }
    let peak_kib = server.memory_kib("VmHWM");
    std::thread::scope(|scope| {
        for _ in 0..60 {
            let stream = testkit::connect(server.address("etcd"), None, testkit::TIMEOUT).unwrap();
            let hash = || {
                testkit::http::request_on(stream, "POST /v3/maintenance/hashkv", "", b"{}").unwrap()
            };
            scope.spawn(|| assert_eq!(hash().status, 200));
        }
    });
    assert!(server.memory_kib("VmHWM") < peak_kib + (16 << 10));
}

#[test]
fn a_compaction_empties_a_lease_whose_keys_were_deleted_last() {
    let dir = temp_dir();
    let mut server = Server::new(&dir.join("node"));
    server.set("max-atomic-records", 2).start();
    let mut client = server.client();
    grant(&mut client, 600);
    assert!(attach(&mut client, b"ka") && attach(&mut client, b"kb"));
    let revision = (0..50).map(|number| client.put(&[b'k', number], b"").unwrap()).max().unwrap();
    client.delete_range(Delete { key: b"k".into(), end: b"l".into(), flags: 0 }).unwrap();
    client.compact(revision + 1).unwrap();
    wait_until("the lease accepts another key", || attach(&mut client, b"c"));
}

#[test]
fn a_leader_without_a_quorum_acknowledges_no_renewal() {
    let cluster = Cluster::start();
    let leader = cluster.node(cluster.leader());
    wait_until("renewals bypass the log", || leader.status()["level"].as_u64() >= Some(5));
    grant(&mut leader.client(), 600);
    let followers = Vec::from_iter(cluster.nodes().into_iter().filter(|node| node.id != leader.id));
    let mut etcd = EtcdClient::connect(leader.address("etcd"), None).unwrap();

    followers.iter().for_each(Node::pause);
    let renewal = std::thread::spawn(move || {
        etcd.call("/etcdserverpb.Lease/LeaseKeepAlive", &[8, LEASE]).is_ok()
    });
    std::thread::sleep(Duration::from_secs(1));
    let is_acknowledged = renewal.is_finished() && renewal.join().unwrap();
    followers.iter().for_each(|node| testkit::signal(node.pid, Signal::CONT));
    assert!(!is_acknowledged);
}
