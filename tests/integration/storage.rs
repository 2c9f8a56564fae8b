//! Tests of the promises of storage: damage stays local, memory stays within the budget, and disk
//! space comes back.

use std::fs;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::time::Duration;

use quorate_client::Client;
use quorate_kv::ops::{Delete, Range};
use testkit::etcd::{EtcdClient, RANGE, encode_pair};
use testkit::{Cluster, Node, Server, poll_until, put_op, quorate, temp_dir, wait_until};

use crate::checkpoints::{checkpoint_counter, make_checkpoint};

pub fn value(key: u32, bytes: usize) -> Vec<u8> {
    format!("<value {key:08}>").repeat(bytes / 16).into_bytes()
}

pub fn write_values(client: &mut Client, key_count: u32, bytes: usize) {
    (0..key_count).for_each(|key| _ = client.put(&key.to_be_bytes(), &value(key, bytes)).unwrap());
}

fn check_values(node: &Node, key_count: u32, bytes: usize) {
    let mut client = node.client();
    for key in 0..key_count {
        assert!(
            client.get(&key.to_be_bytes()).unwrap().unwrap().value == value(key, bytes),
            "key {key}"
        );
    }
}

/// Flips bits in every copy of these keys' values in the first page file. The values must have more
/// than 512 bytes.
pub fn damage_values(node: &Node, keys: &[u32]) {
    let mut missed_keys = keys.to_vec();
    for mut file in page_files(&node.data) {
        let mut bytes = Vec::new();
        std::io::Read::read_to_end(&mut file, &mut bytes).unwrap();
        for key in keys {
            let needle = value(*key, 48);
            for offset in (0..bytes.len()).step_by(512) {
                if needle.windows(32).any(|part| bytes[offset..].starts_with(part)) {
                    file.write_all_at(&[bytes[offset] ^ 1], offset as u64).unwrap();
                    missed_keys.retain(|other| other != key);
                }
            }
        }
    }
    assert!(missed_keys.is_empty(), "no page file has {missed_keys:?}");
}

/// Flips a bit in every copy of `needle` in the page files.
pub fn damage_pages(node: &Node, needle: &[u8]) {
    let mut copy_count = 0;
    for mut file in page_files(&node.data) {
        let mut bytes = Vec::new();
        std::io::Read::read_to_end(&mut file, &mut bytes).unwrap();
        for end in (needle.len()..=bytes.len()).filter(|end| bytes[..*end].ends_with(needle)) {
            file.write_all_at(&[bytes[end - 1] ^ 1], end as u64 - 1).unwrap();
            copy_count += 1;
        }
    }
    assert!(copy_count > 0, "no page file has these bytes");
}

pub fn page_files(data: &std::path::Path) -> Vec<fs::File> {
    let open = |number| {
        fs::File::options()
            .read(true)
            .write(true)
            .open(data.join(format!("pages-{number:05}")))
            .ok()
    };
    (0..).map_while(open).collect()
}

fn call_etcd(node: &Node, path: &str, request: &[u8]) -> Vec<u8> {
    EtcdClient::connect(node.address("etcd"), None).unwrap().call(path, request).unwrap()
}

pub fn call_consul(node: &Node, call: &str, body: &[u8]) -> testkit::http::Response {
    let stream = testkit::connect(node.address("consul"), None, Duration::from_secs(60)).unwrap();
    testkit::http::request_on(stream, call, "", body).unwrap()
}

/// Makes the node drop the log that it has now.
pub fn recycle_log(node: &Node) {
    let last_index = node.status()["last"].as_u64();
    call_etcd(node, "/etcdserverpb.Maintenance/Defragment", &[]);
    wait_until("the log is recycled", || node.status()["base"].as_u64() > last_index);
}

pub fn directory_mb(node: &Node) -> u64 {
    let files = fs::read_dir(&node.data).unwrap().filter_map(|file| file.ok()?.metadata().ok());
    files.map(|file| file.blocks() * 512).sum::<u64>() / 1_000_000
}

#[test]
fn stopped_members_repair_each_other() {
    let cluster = Cluster::start_with(quorate(&[]), &["--disk", "600M"]);
    write_values(&mut cluster.node(1).client(), 200, 1024);
    cluster.nodes().iter().for_each(recycle_log);
    cluster.kill(&[1, 2, 3]);
    for (id, keys) in [(1, [10, 20]), (2, [20, 30]), (3, [30, 10])] {
        damage_values(&cluster.node(id), &keys);
    }
    cluster.restart_and_wait(&[1, 2, 3]);
    for node in cluster.nodes() {
        check_values(&node, 200, 1024);
        assert_eq!(
            ["repaired_leaves", "received_bytes"].map(|name| checkpoint_counter(&node, name)),
            [2, 0]
        );
    }
}

#[test]
#[ignore = "slow: writes a state of 125 MiB"]
fn long_reads_and_transfers_repair_the_leaves_that_they_need() {
    let cluster =
        Cluster::start_with(quorate(&[]), &["--disk", "3G", "--memory", "128M", "--cores", "1"]);
    let leader = cluster.node(cluster.leader());
    let absent_id = cluster.follower();
    let follower = cluster.node(6 - leader.id - absent_id);
    cluster.kill(&[absent_id]);
    write_values(&mut leader.client(), 2000, 64 << 10);
    make_checkpoint(&leader, &follower);
    for (path, request, keys) in [
        (RANGE, encode_pair(&160u32.to_be_bytes(), &205u32.to_be_bytes()), [200]),
        ("/etcdserverpb.Maintenance/HashKV", Vec::new(), [400]),
    ] {
        let repaired_count = checkpoint_counter(&follower, "repaired_leaves");
        damage_values(&follower, &keys);
        call_etcd(&follower, path, &request);
        // A background task may read the leaf at the same time. Each reader then requests its own
        // copy.
        let repairs = checkpoint_counter(&follower, "repaired_leaves") - repaired_count;
        assert!((1..=2).contains(&repairs), "{path}: {repairs} repairs");
    }

    damage_values(&leader, &[500, 700, 900, 1100, 1300]);
    damage_values(&follower, &[600, 800]);
    cluster.restart_and_wait(&[absent_id]);
    check_values(&cluster.node(absent_id), 2000, 64 << 10);
    let received_mib = checkpoint_counter(&cluster.node(absent_id), "received_bytes") >> 20;
    assert!((1..140).contains(&received_mib), "{received_mib} MiB");
    assert!(cluster.nodes().iter().all(|node| !node.log().contains("starting again")));
}

#[test]
#[ignore = "slow: writes a state of 400 MiB"]
fn deletions_keep_the_memory_budget_and_free_the_disk() {
    let dir = temp_dir();
    let mut server = Server::new(&dir.join("node"));
    server.set("memory", "160M").set("kv-auto-compact", false).start();
    let mut client = server.client();
    write_values(&mut client, 6400, 64 << 10);
    let revision = client.put(b"other", b"").unwrap();
    // The last deletion alone is larger than the budget.
    for bounds in (0..3000u32).step_by(100).map(|first| [first, first + 100]).chain([[3000, 6400]])
    {
        let [key, end] = bounds.map(|key| key.to_be_bytes().to_vec());
        client.delete_range(Delete { key, end, ..Delete::default() }).unwrap();
    }
    for _ in 0..2 {
        for key in (0..6400u32).step_by(7) {
            let range = Range { key: key.to_be_bytes().to_vec(), revision, ..Range::default() };
            assert!(client.range(range).unwrap().kvs[0].value == value(key, 64 << 10), "key {key}");
        }
        let peak_mib = server.memory_kib("VmHWM") >> 10;
        assert!(peak_mib <= 184, "{peak_mib} MiB were resident");
        server.kill();
        server.start();
        client = server.client();
    }

    assert!(directory_mb(&server) > 400);
    client.compact(revision + 31).unwrap();
    let has_shrunk =
        poll_until(Duration::from_secs(60), || (directory_mb(&server) < 300).then_some(()));
    assert!(has_shrunk.is_some(), "{} MB", directory_mb(&server));
    server.kill();
    server.start();
    write_values(&mut server.client(), 2000, 64 << 10);
    check_values(&server, 2000, 64 << 10);
}

#[test]
#[ignore = "slow: writes a state of 400 MiB"]
fn large_values_after_small_ones_keep_the_memory_budget() {
    let dir = temp_dir();
    let mut server = Server::new(&dir.join("node"));
    server.set("memory", "256M").start();
    let mut client = server.client();

    // Evicting the small values leaves holes in the heap, into which no large value fits.
    for first in (1000..150_000u32).step_by(100) {
        let puts = (first..first + 100).map(|key| put_op(key.to_be_bytes(), value(key, 1024)));
        client.batch(&puts.collect::<Vec<_>>()).unwrap();
    }
    write_values(&mut client, 250, 1_000_000);

    let peak_mib = server.memory_kib("VmHWM") >> 10;
    assert!(peak_mib <= 282, "{peak_mib} MiB were resident");
}

#[test]
#[ignore = "slow: writes a state of 250 MiB"]
fn a_follower_that_cannot_write_checkpoints_keeps_the_memory_budget() {
    let cluster = Cluster::start_with(quorate(&[]), &["--memory", "128M"]);
    let leader = cluster.node(cluster.leader());
    let follower = cluster.node(cluster.follower());
    // Unlike a full disk, this obstacle lets the log grow.
    let obstacle = follower.data.join("pages-00000");
    fs::create_dir(&obstacle).unwrap();
    write_values(&mut leader.client(), 4000, 64 << 10);
    follower.await_log("applies no writes until a checkpoint succeeds");
    fs::remove_dir(&obstacle).unwrap();
    wait_until("the follower catches up", || {
        follower.status()["applied"] == leader.status()["applied"]
    });
    check_values(&follower, 4000, 64 << 10);
    let peak_mib = follower.memory_kib("VmHWM") >> 10;
    assert!(peak_mib <= 147, "{peak_mib} MiB were resident");
}

#[test]
#[ignore = "slow: writes a state of 300 MiB"]
fn consul_keys_are_evicted() {
    let dir = temp_dir();
    let mut server = Server::new(&dir.join("node"));
    server.listen("consul").set("memory", "160M").start();
    for key in 0..2400 {
        assert_eq!(
            call_consul(&server, &format!("PUT /v1/kv/a/{key}"), &value(key, 128 << 10)).text(),
            "true"
        );
    }
    let failing_txn =
        br#"[{"KV":{"Verb":"delete-tree","Key":"a/"}},{"KV":{"Verb":"get","Key":"missing"}}]"#;
    for round in 0..2 {
        assert!(call_consul(&server, "PUT /v1/txn", failing_txn).ok().is_none());
        for key in (0..2400).step_by(3) {
            assert!(
                call_consul(&server, &format!("GET /v1/kv/a/{key}?raw"), b"").body
                    == value(key, 128 << 10)
            );
        }
        assert_eq!(
            call_consul(&server, "GET /v1/kv/a/?keys", b"").text().matches("a/").count(),
            2400
        );
        if round == 1 {
            assert_eq!(call_consul(&server, "DELETE /v1/kv/a/?recurse", b"").text(), "true");
        }
        let peak_mib = server.memory_kib("VmHWM") >> 10;
        assert!(peak_mib <= 184, "{peak_mib} MiB were resident");
        server.kill();
        server.start();
    }
}

/// Each batch takes a large aligned block for a while, and leaves a few small records that stay.
/// These records used to keep glibc from reusing the blocks.
#[test]
#[ignore = "extended: writes 400 MB"]
fn the_heap_does_not_grow_with_the_number_of_batches() {
    let dir = temp_dir();
    let mut server = Server::new(&dir.join("node"));
    server.set("memory", "2G").start();
    let mut client = server.client();

    for batch in 0..2_000u32 {
        let mut ops = vec![put_op(batch.to_be_bytes(), value(batch, 1024))];
        ops.push(put_op("large", value(batch, 200_000)));
        client.batch(&ops).unwrap();
        if batch % 20 == 19 {
            let revision = client.put(b"other", b"").unwrap();
            client.compact(revision).unwrap();
        }
    }

    let allocated_mib = checkpoint_counter(&server, "memory_used_bytes") >> 20;
    let resident_mib = server.memory_kib("RssAnon") >> 10;
    println!("{resident_mib} MiB are resident, and {allocated_mib} are allocated");
    assert!(resident_mib <= allocated_mib + 56);
}
