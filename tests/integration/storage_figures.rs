//! Measures the promises of storage at full size. Each test prints its figures as a line of JSON.
//!
//! ```text
//! QUORATE_PROGRAM=target/release/quorate cargo test --test integration -- \
//!     --ignored --nocapture storage_figures
//! ```

use std::io::Write;
use std::net::TcpStream;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::time::{Duration, Instant};

use quorate_base::Rng;
use quorate_client::Client;
use quorate_kv::ops::{Delete, Grant, HistoryQuery, Put, Range};
use serde_json::json;
use testkit::{
    Cluster, Node, Server, env_or, poll_until, put_op, quorate, temp_dir, wait_for_ok, wait_until,
};

use crate::checkpoints::{checkpoint_counter, make_checkpoint};
use crate::storage::{directory_mb, page_files, recycle_log, value};

/// A value of this size has a leaf of its own.
const LEAF_VALUE_BYTES: usize = 4096;

fn write_batches(client: &mut Client, key_count: u32, bytes: usize) {
    for keys in Vec::from_iter(0..key_count).chunks(100) {
        client
            .batch(&Vec::from_iter(
                keys.iter().map(|key| put_op(key.to_be_bytes(), value(*key, bytes))),
            ))
            .unwrap();
    }
}

/// Damages up to ten random values in the page files, and returns their keys. Each key has one
/// member that is always spared.
fn damage_random_values(node: &Node, rng: &mut Rng) -> Vec<u32> {
    let files = page_files(&node.data);
    let try_damage = |_| {
        let file = &files[rng.below(files.len() as u64) as usize];
        let mut bytes = [0; 32];
        let offset = rng.below(file.metadata().unwrap().len().max(1));
        file.read_exact_at(&mut bytes, offset).ok()?;
        let key: u32 =
            str::from_utf8(&bytes).ok()?.split_once("<value ")?.1.get(..8)?.parse().ok()?;
        // An earlier round may have changed a digit of the key.
        let is_intact = bytes[..16] == bytes[16..];
        (is_intact && u64::from(key % 3 + 1) != node.id).then(|| {
            file.write_all_at(&[bytes[0] ^ 1 << rng.below(8)], offset)
                .and_then(|()| file.sync_data())
                .unwrap();
            key
        })
    };
    (0..20_000).filter_map(try_damage).take(10).collect()
}

/// `STATE_MB`, `ROUNDS` and `SEED` change the run. In every second round, the members are stopped
/// during the damage.
#[test]
#[ignore = "manual: needs an optimised server"]
fn members_recover_from_rounds_of_random_damage() {
    let state_mb = env_or("STATE_MB", 1);
    let rounds = env_or("ROUNDS", 100);
    let mut rng = Rng::new(env_or("SEED", 1));
    let cluster = Cluster::start_with(quorate(&[]), &["--memory", "256M"]);
    let key_count = state_mb as u32 * 250;
    write_batches(&mut cluster.node(1).client(), key_count, LEAF_VALUE_BYTES);
    cluster.nodes().iter().for_each(recycle_log);
    let check = |node: &Node, keys: &[u32]| {
        let mut client = node.client();
        for key in keys {
            let record = wait_for_ok("the key is readable", || client.get(&key.to_be_bytes()));
            assert!(record.unwrap().value == value(*key, LEAF_VALUE_BYTES), "key {key}");
        }
    };
    let mut damaged_count = 0;
    let mut repaired_count = 0;
    let mut repair_bytes = 0;
    let mut received_bytes = 0;
    for round in 0..rounds {
        let is_stopped = round % 2 == 0;
        let nodes = cluster.nodes();
        if is_stopped {
            cluster.kill(&[1, 2, 3]);
        }
        let keys =
            Vec::from_iter(nodes.iter().flat_map(|node| damage_random_values(node, &mut rng)));
        damaged_count += keys.len();
        if is_stopped {
            cluster.restart_and_wait(&[1, 2, 3]);
        }
        cluster.node(1).client().put(b"round", &round.to_be_bytes()).unwrap();
        for node in cluster.nodes() {
            check(&node, &keys);
            // The counters begin at zero after each restart.
            if !is_stopped {
                repaired_count += checkpoint_counter(&node, "repaired_leaves");
                repair_bytes += checkpoint_counter(&node, "repair_bytes");
                received_bytes += checkpoint_counter(&node, "received_bytes");
            }
        }
    }
    cluster
        .nodes()
        .iter()
        .for_each(|node| check(node, &Vec::from_iter((0..key_count).step_by(state_mb as usize))));
    // Large backups take so long that their indexes differ. The members also compare their digests
    // after each start.
    if state_mb < 100 {
        cluster.assert_equal_states();
    }
    let figures = json!({
        "state_mb": state_mb, "rounds": rounds, "flipped_bits": damaged_count,
        "repaired_leaves": repaired_count, "repair_bytes": repair_bytes,
        "checkpoint_bytes_received": received_bytes,
    });
    println!("{figures}");
    assert!(repaired_count > 0 && received_bytes == 0);
}

#[test]
#[ignore = "manual: needs an optimised server"]
fn deleting_a_million_evicted_values_keeps_the_budget() {
    let dir = temp_dir();
    let mut server = Server::new(&dir.join("node"));
    server.set("memory", "256M").start();
    let mut client = server.client();
    write_batches(&mut client, 1_200_000, 1024);
    for first in (0..1_200_000u32).step_by(10_000) {
        let [key, end] = [first, first + 10_000].map(|key| key.to_be_bytes().to_vec());
        client.delete_range(Delete { key, end, ..Delete::default() }).unwrap();
    }
    // The history may exceed its limit now. The node then rejects new data until a compaction runs.
    let start = Instant::now();
    let revision = wait_for_ok("a put succeeds", || client.put(b"other", b""));
    let put_ms = start.elapsed().as_millis();
    client.compact(revision).unwrap();
    let start = Instant::now();
    poll_until(Duration::from_secs(60), || (directory_mb(&server) <= 300).then_some(()));
    let peak_mib = server.memory_kib("VmHWM") >> 10;
    let size_mb = directory_mb(&server);
    println!(
        "{}",
        json!({
            "budget_mib": 256,
            "peak_mib": peak_mib,
            "next_put_ms": put_ms,
            "directory_mb": size_mb,
            "after_s": start.elapsed().as_secs(),
        })
    );
    assert!(peak_mib <= 294 && size_mb <= 300);
}

#[test]
#[ignore = "manual: needs an optimised server"]
fn a_node_at_its_budget_hashes_a_gigabyte() {
    let dir = temp_dir();
    let mut server = Server::new(&dir.join("node"));
    server.set("memory", "256M").listen("etcd").start();
    write_batches(&mut server.client(), 1_000_000, 1024);
    let hash = || {
        let stream =
            testkit::connect(server.address("etcd"), None, Duration::from_secs(60)).unwrap();
        assert_eq!(
            testkit::http::request_on(stream, "POST /v3/maintenance/hashkv", "", b"{}")
                .unwrap()
                .status,
            200
        );
    };
    std::thread::scope(|scope| {
        let hashes = scope.spawn(|| (0..4).for_each(|_| hash()));
        let mut client = server.client();
        while !hashes.is_finished() {
            client.put(b"other", &[0; 1024]).unwrap();
            std::thread::sleep(Duration::from_millis(1));
        }
    });
    assert!(server.memory_kib("VmHWM") >> 10 <= 294);
}

#[test]
#[ignore = "manual: needs an optimised server"]
fn watches_keep_the_budget() {
    let dir = temp_dir();
    let mut server = Server::new(&dir.join("node"));
    server.set("memory", "160M").start();
    let mut clients = Vec::from_iter((0..100).map(|_| server.client()));
    let query =
        |n: usize| HistoryQuery { key: format!("{n:040}").into(), ..HistoryQuery::default() };
    let accepted_count =
        (0..400_000).filter(|n| clients[n / 4000].watch(query(*n)).is_ok()).count();
    let peak_mib = server.memory_kib("VmHWM") >> 10;
    println!(
        "{}",
        json!({ "budget_mib": 160, "peak_mib": peak_mib, "accepted_watches": accepted_count })
    );
    assert!(peak_mib <= 184);
}

/// Fills three disks, overwrites random keys while a member is down, lets that member fetch the
/// state, and deletes everything.
#[test]
#[ignore = "manual: needs an optimised server"]
fn the_state_takes_two_fifths_of_the_disk() {
    const LIMIT_MB: u64 = 1_000;
    let cluster =
        Cluster::start_with(quorate(&[]), &["--disk", &(3 * LIMIT_MB * 1_000_000).to_string()]);
    let mut client = cluster.node(cluster.leader()).client();
    let nodes = cluster.nodes();
    let mut rng = Rng::new(1);
    let mut peak_mb = 0;
    let mut key_count = 0;
    let mut measure = || peak_mb = nodes.iter().map(directory_mb).fold(peak_mb, u64::max);
    let put = |key: u32| put_op(key.to_be_bytes(), value(key, 1024));
    while client.put(b"probe", b"").is_ok() {
        _ = client.batch(&Vec::from_iter((key_count..key_count + 100).map(put)));
        key_count += 100;
        measure();
    }
    let disk_status = cluster.node(1).status()["disk"].clone();
    let kept_count = key_count / 10 * 9;
    client
        .delete_range(Delete {
            key: kept_count.to_be_bytes().into(),
            end: vec![0],
            ..Delete::default()
        })
        .unwrap();
    wait_for_ok("writes resume", || client.put(b"probe", b""));
    let follower = cluster.follower();
    for round in 0..4_000 {
        if round == 2_000 {
            cluster.kill(&[follower]);
        }
        _ = client
            .batch(&Vec::from_iter((0..100).map(|_| put(rng.below(kept_count.into()) as u32))));
        measure();
    }
    let checkpoint_mb =
        checkpoint_counter(&cluster.node(cluster.leader()), "used_bytes") / 1_000_000;
    assert!(checkpoint_mb <= LIMIT_MB / 2, "the cleaner leaves a checkpoint of {checkpoint_mb} MB");
    let last_index = cluster.node(cluster.leader()).status()["last"].as_u64();
    cluster.restart_with(follower, &[]);
    wait_until("the member catches up", || {
        measure();
        cluster.node(follower).status()["applied"].as_u64() >= last_index
    });
    // The log grows again after a deletion, while the page files are still large.
    client.delete_range(Delete { key: vec![0], end: vec![0], ..Delete::default() }).unwrap();
    for _ in 0..2_000 {
        let revision = wait_for_ok("writes resume", || client.put(b"probe", &[0; 400_000]));
        _ = client.compact(revision);
        measure();
    }
    println!(
        "{}",
        json!({
            "limit_mb": LIMIT_MB,
            "keys": key_count,
            "checkpoint_mb": checkpoint_mb,
            "disk": disk_status,
            "peak_directory_mb": peak_mb,
        })
    );
    assert!(peak_mb <= LIMIT_MB);
}

/// Each stalled snapshot keeps the extents of another checkpoint.
#[test]
#[ignore = "manual: needs an optimised server"]
fn long_reads_end_at_the_disk_limit() {
    let dir = temp_dir();
    let mut server = Server::new(&dir.join("node"));
    server.set("disk", "400000000").listen("etcd").start();
    let node = server.node();
    let mut client = server.client();
    let mut readers = Vec::new();
    for _ in 0..8 {
        for key in 0..400u32 {
            let revision =
                wait_for_ok("writes resume", || client.put(&key.to_be_bytes(), &[1; 200_000]));
            _ = client.compact(revision);
            assert!(directory_mb(&node) <= 400);
        }
        make_checkpoint(&node, &node);
        let mut reader = TcpStream::connect(node.address("etcd")).unwrap();
        reader
            .write_all(
                b"POST /v3/maintenance/snapshot HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\n{}",
            )
            .unwrap();
        reader.peek(&mut [0]).unwrap();
        readers.push(reader);
    }
    assert!(server.log().contains("its long read keeps old data"), "{}", server.log());
}

/// Between two checkpoints, the writes change most leaves of a nearly full disk. One member misses
/// some of them.
#[test]
#[ignore = "manual: needs an optimised server"]
fn nearly_full_disks_survive_random_overwrites() {
    const KEY_COUNT: u32 = 1_100_000;
    let cluster = Cluster::start_with(quorate(&[]), &["--disk", "3000000000"]);
    let mut client = cluster.node(cluster.leader()).client();
    let nodes = cluster.nodes();
    let mut rng = Rng::new(1);
    write_batches(&mut client, KEY_COUNT, 290);
    let mut peak_mb = 0;
    for batch_count in [2_000, 3_000] {
        let follower = cluster.follower();
        let leader = cluster.node(cluster.leader());
        let mut client = leader.client();
        cluster.kill(&[follower]);
        for batch in 0..batch_count + 2_000 {
            if batch == batch_count {
                cluster.restart_with(follower, &[]);
            }
            let keys = (0..100).map(|_| rng.below(KEY_COUNT.into()) as u32);
            _ = client
                .batch(&Vec::from_iter(keys.map(|key| put_op(key.to_be_bytes(), value(key, 290)))));
            peak_mb = nodes.iter().map(directory_mb).fold(peak_mb, u64::max);
        }
        wait_for_ok("writes resume", || client.put(b"probe", b""));
        cluster
            .nodes()
            .iter()
            .for_each(|node| make_checkpoint(&cluster.node(cluster.leader()), node));
    }
    println!(
        "{}",
        json!({ "disk": cluster.node(1).status()["disk"], "peak_directory_mb": peak_mb })
    );
    assert!(peak_mb <= 1_000);
    assert!(nodes.iter().any(|node| node.log().contains("requesting the whole state")));
}

/// One command deletes the largest state that the disk allows, which is far larger than the memory.
#[test]
#[ignore = "manual: needs an optimised server"]
fn a_spilled_deletion_keeps_both_limits() {
    const VALUE_BYTES: usize = 100_000;
    const KEY_COUNT: u32 = 3_800;
    let dir = temp_dir();
    let mut server = Server::new(&dir.join("node"));
    server.set("disk", "1000000000").set("memory", "128M").set("kv-auto-compact", false).start();
    let node = server.node();
    let mut client = server.client();
    // A range would get a tombstone instead.
    let (lease, _) = client.grant(Grant { ttl_s: 600, ..Grant::default() }).unwrap();
    let put = |key: u32| {
        let put = || Put {
            key: key.to_be_bytes().into(),
            value: value(key, VALUE_BYTES),
            lease,
            ..Put::default()
        };
        let (revision, _) = wait_for_ok("writes resume", || client.put_with(put()));
        _ = client.compact(revision);
        revision
    };
    // The overwrites leave garbage and free slots in the page files.
    let revision = (0..KEY_COUNT).chain((0..KEY_COUNT).step_by(2)).map(put).max().unwrap();
    let spill_mb = || {
        let files = std::fs::read_dir(format!("/proc/{}/fd", node.pid))
            .unwrap()
            .filter_map(|fd| fd.ok()?.path().metadata().ok());
        files.filter(|file| file.nlink() == 0).map(|file| file.blocks() * 512).sum::<u64>()
            / 1_000_000
    };
    let mut peak_mb = 0;
    let mut peak_spill_mb = 0;
    std::thread::scope(|scope| {
        let worker = scope.spawn(|| {
            client.revoke(lease).unwrap();
            // These reads meet the blocks while they move into the checkpoint.
            for key in (0..KEY_COUNT).step_by(3) {
                let range = Range { key: key.to_be_bytes().into(), revision, ..Range::default() };
                assert!(
                    client.range(range).unwrap().kvs[0].value == value(key, VALUE_BYTES),
                    "key {key}"
                );
            }
            wait_until("the spill file is gone", || spill_mb() == 0);
            wait_for_ok("writes resume", || client.put(b"other", b""));
        });
        while !worker.is_finished() {
            peak_mb = peak_mb.max(directory_mb(&node) + spill_mb());
            peak_spill_mb = peak_spill_mb.max(spill_mb());
            std::thread::sleep(Duration::from_millis(10));
        }
    });
    let peak_mib = server.memory_kib("VmHWM") >> 10;
    println!(
        "{}",
        json!({
            "keys": KEY_COUNT,
            "peak_directory_mb": peak_mb,
            "peak_spill_mb": peak_spill_mb,
            "peak_mib": peak_mib,
        })
    );
    assert!(peak_spill_mb > 250 && peak_mb <= 1_000 && peak_mib <= 147);
    assert!(!server.log().contains("ERROR"), "{}", server.log());
}
