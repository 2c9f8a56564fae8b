//! Tests of damage that leaves no intact copy of some records.

use std::time::Duration;

use quorate_api::level::FEATURE_LEVEL;
use quorate_client::{Error, Status};
use quorate_kv::ops::{Delete, Grant, Op, Put, Range, flag};
use testkit::etcd::{EtcdClient, RANGE, encode_pair};
use testkit::zk::{self, ZkClient};
use testkit::{
    Cluster, Node, Server, TempDir, assert_contains, path_str, quorate, run, run_ok, temp_dir,
    wait_for, wait_until,
};

use crate::checkpoints::checkpoint_counter;
use crate::storage::{call_consul, damage_pages, damage_values, recycle_log, value, write_values};

/// A value of this size has a leaf of its own.
pub const VALUE_BYTES: usize = 4096;

fn key(number: u32) -> Vec<u8> {
    number.to_be_bytes().into()
}

fn start_server(dir: &TempDir) -> Server {
    let mut server = Server::new(&dir.join("node"));
    server.listen("etcd").listen("zk").listen("consul").set("disk", "200M").start();
    server
}

/// Recycles the log, and waits until no further checkpoint follows.
pub fn save_state(node: &Node) {
    recycle_log(node);
    wait_until("the checkpoints end", || {
        let last_index = node.status()["last"].as_u64();
        std::thread::sleep(Duration::from_millis(800));
        node.status()["last"].as_u64() == last_index
    });
}

pub fn restart_with_damage(server: &mut Server, keys: &[u32]) {
    server.kill();
    damage_values(server, keys);
    server.spawn();
    wait_until("the loss is found", || server.status()["checkpoint"]["lost_ranges"] == keys.len());
}

/// Waits until the listing of `quorate lost` has this text and permits a drop, and then drops the
/// ranges.
pub fn drop_lost(node: &Node, text: &str) {
    let id = wait_for("the listing", || {
        let listing = run(&mut quorate(&["lost", "--admin", &node.admin_address()])).stdout;
        Some(listing.split_once("--drop ").filter(|_| listing.contains(text))?.1.trim().to_owned())
    });
    let output = wait_for("no leadership transfer is in progress", || {
        let output = run(&mut quorate(&["lost", "--drop", &id, "--admin", &node.admin_address()]));
        (!output.stderr.contains("leadership transfer")).then_some(output)
    });
    assert!(output.status.success(), "{}", output.stderr);
}

/// Returns the keys below 20 that do not have their values.
fn missing_keys(node: &Node) -> Vec<u32> {
    let mut client = node.client();
    (0..20)
        .filter(|n| {
            client.get(&key(*n)).ok().flatten().is_none_or(|kv| kv.value != value(*n, VALUE_BYTES))
        })
        .collect()
}

/// Checks the digests and counters of the state by verifying a backup.
fn verify_backup(node: &Node) {
    let dir = temp_dir();
    std::fs::write(dir.join("backup"), node.admin("GET /snapshot").unwrap().body).unwrap();
    run_ok(&mut quorate(&["snapshot", "verify", path_str(&dir.join("backup"))]));
}

#[test]
fn a_single_node_serves_all_other_keys() {
    let dir = temp_dir();
    let mut server = start_server(&dir);
    write_values(&mut server.client(), 20, VALUE_BYTES);
    save_state(&server);
    restart_with_damage(&mut server, &[10]);
    server.await_ready();
    let mut client = server.client();
    let range_text = r#"["\x00\x00\x00\n", "\x00\x00\x00\x0b")"#;
    assert_eq!(missing_keys(&server), [10]);
    assert_contains(&client.get(&key(10)).unwrap_err().to_string(), &[range_text]);
    assert_eq!(client.put(&key(10), b"new"), Err(Error::Rejected(Status::Lost)));
    assert!(
        client.delete_range(Delete { key: key(5), end: key(15), ..Delete::default() }).is_err()
    );
    let old_revision = client.put(b"other", b"new").unwrap();
    let mut etcd = EtcdClient::connect(server.address("etcd"), None).unwrap();
    for (from, end, is_readable) in [(0, 10, true), (11, 20, true), (0, 11, false)] {
        assert_eq!(
            client.range(Range { key: key(from), end: key(end), ..Range::default() }).is_ok(),
            is_readable
        );
        assert_eq!(etcd.call(RANGE, &encode_pair(&key(from), &key(end))).is_ok(), is_readable);
    }
    assert_contains(
        &etcd.call("/etcdserverpb.Maintenance/HashKV", &[]).unwrap_err().to_string(),
        &["are lost"],
    );
    for call in ["GET /snapshot", "GET /data/keys"] {
        assert_contains(&server.admin(call).unwrap().text(), &["are lost"]);
    }
    assert_contains(
        &run(&mut quorate(&["status", "--admin", &server.admin_address()])).stdout,
        &["has lost 1"],
    );
    assert_contains(&server.admin("DELETE /lost/0").unwrap().text(), &["list them again"]);

    drop_lost(&server, range_text);
    assert_eq!(client.get(&key(10)), Ok(None));
    let old_range = Range { key: key(10), revision: old_revision, ..Range::default() };
    assert_eq!(client.range(old_range).err(), Some(Error::Rejected(Status::Compacted)));
    client.put(&key(10), &value(10, VALUE_BYTES)).unwrap();
    assert!(!server.log().contains("starting again"));
    server.kill();
    server.start();
    assert!(missing_keys(&server).is_empty());
    verify_backup(&server);
}

/// The table of deleted keys only repeats what the table of keys says.
#[test]
fn a_drop_restores_the_list_of_deleted_keys() {
    let dir = temp_dir();
    let mut server = start_server(&dir);
    let mut client = server.client();
    wait_until("the level is current", || server.status()["level"] == FEATURE_LEVEL);
    for key in ["k/first", "k/live", "k/second of the deleted keys"] {
        client.put(key.as_bytes(), b"value").unwrap();
    }
    for key in ["k/first", "k/second of the deleted keys"] {
        client.delete_range(Delete { key: key.into(), ..Delete::default() }).unwrap();
    }
    save_state(&server);

    // Only there, a key without the common prefix follows a value length of 0.
    server.kill();
    damage_pages(&server, b"\0second of the deleted keys");
    server.spawn();
    wait_until("the loss is found", || server.status()["checkpoint"]["lost_ranges"] == 1);
    drop_lost(&server, "k/first");

    let flags = flag::COUNT | flag::COUNT_ONLY;
    let all_keys = Range { key: "k/".into(), end: "k0".into(), flags, ..Range::default() };
    let mut client = server.client();
    assert_eq!(client.range(all_keys).unwrap().count, 1);
    assert!(client.get(b"k/live").unwrap().is_some());
    verify_backup(&server);
}

/// In the second round, the log has a compaction that needs the lost block.
#[test]
fn a_single_node_serves_all_keys_without_their_history() {
    let dir = temp_dir();
    let mut server = start_server(&dir);
    for has_compaction in [false, true] {
        write_values(&mut server.client(), 21, VALUE_BYTES);
        let revision = server.client().put(&key(20), b"new").unwrap();
        save_state(&server);
        if has_compaction {
            server.client().compact(revision).unwrap();
        }
        server.client().put(b"later", b"").unwrap();
        restart_with_damage(&mut server, &[20]);
        if !has_compaction {
            server.await_ready();
            assert!(missing_keys(&server).is_empty());
            let mut client = server.client();
            client.put(&key(20), b"newer").unwrap();
            let old_range = Range { key: key(20), revision: revision - 1, ..Range::default() };
            assert_contains(&client.range(old_range).unwrap_err().to_string(), &["are lost"]);
            assert_eq!(client.compact(revision).err(), Some(Error::Rejected(Status::Lost)));
        }
        drop_lost(&server, if has_compaction { "All writes wait" } else { "the old versions" });
        server.await_ready();
        assert!(missing_keys(&server).is_empty());
        verify_backup(&server);
    }
}

#[test]
#[ignore = "extended: outlasts a lease of eight seconds"]
fn the_expiry_of_a_lost_key_waits_for_the_drop() {
    let dir = temp_dir();
    let mut server = start_server(&dir);
    write_values(&mut server.client(), 10, VALUE_BYTES);
    let lease = server.client().grant(Grant { ttl_s: 8, ..Grant::default() }).unwrap().0;
    let put =
        |n| Op::Put(Put { key: key(n), value: value(n, VALUE_BYTES), lease, ..Put::default() });
    server.client().batch(&Vec::from_iter((10..20).map(put))).unwrap();
    save_state(&server);
    restart_with_damage(&mut server, &[15]);
    std::thread::sleep(Duration::from_secs(9));
    server.client().put(b"other", b"").unwrap();
    assert_eq!(missing_keys(&server), [15]);
    drop_lost(&server, "records: 1");
    wait_until("the lease expires", || missing_keys(&server).len() == 10);
}

#[test]
fn a_drop_needs_all_members_and_works_while_a_command_waits() {
    let cluster = Cluster::start_with(quorate(&[]), &["--disk", "600M"]);
    let mut client = cluster.node(1).client();
    write_values(&mut client, 20, VALUE_BYTES);
    cluster.nodes().iter().for_each(recycle_log);
    save_state(&cluster.node(1));
    client.put(&key(10), &value(10, VALUE_BYTES)).unwrap();
    client.put(b"later", b"kept").unwrap();
    cluster.kill(&[1, 2, 3]);
    cluster.nodes().iter().for_each(|node| damage_values(node, &[10, 15]));
    [1, 2].into_iter().for_each(|id| cluster.restart_with(id, &[]));
    cluster.node(1).await_log("waiting for the others");
    assert_eq!(checkpoint_counter(&cluster.node(1), "lost_ranges"), 0);

    cluster.restart_with(3, &[]);
    wait_until("the loss is found", || {
        cluster.nodes().iter().all(|node| node.status()["checkpoint"]["lost_ranges"] == 2)
    });
    cluster.kill(&[3]);
    assert_contains(
        &cluster.node(1).admin("GET /lost").unwrap().text(),
        &["node 3 does not respond"],
    );
    cluster.restart_with(3, &[]);
    drop_lost(&cluster.node(3), "All writes wait");
    for _ in 0..2 {
        cluster.await_ready(&[1, 2, 3]);
        cluster.nodes().iter().for_each(|node| assert_eq!(missing_keys(node), [15]));
        assert!(cluster.node(2).client().get(b"later").unwrap().is_some());
        cluster.assert_equal_states();
        cluster.kill(&[1, 2, 3]);
        cluster.restart_and_wait(&[1, 2, 3]);
    }
}

#[test]
fn a_member_without_a_state_prevents_neither_a_start_nor_a_drop() {
    let cluster = Cluster::start_with(quorate(&[]), &["--disk", "600M"]);
    write_values(&mut cluster.node(1).client(), 20, VALUE_BYTES);
    cluster.nodes().iter().for_each(recycle_log);
    save_state(&cluster.node(1));
    cluster.kill(&[1, 2, 3]);
    [1, 2].into_iter().for_each(|id| damage_values(&cluster.node(id), &[10]));
    std::fs::write(cluster.node(3).data.join("pages-00000"), b"").unwrap();
    cluster.restart_with(3, &[]);
    cluster.restart_and_wait(&[1, 2]);
    assert_eq!(missing_keys(&cluster.node(1)), [10]);
    drop_lost(&cluster.node(1), "records: 1");
    cluster.assert_equal_states();
}

#[test]
fn copies_that_are_damaged_in_different_places_are_merged() {
    let cluster = Cluster::start_with(quorate(&[]), &["--disk", "600M"]);
    let mut client = cluster.node(1).client();
    write_values(&mut client, 20, VALUE_BYTES);
    let revision = client.put(b"other", b"").unwrap();
    client.delete_range(Delete { key: key(0), end: key(20), ..Delete::default() }).unwrap();
    cluster.nodes().iter().for_each(recycle_log);
    save_state(&cluster.node(1));
    cluster.kill(&[1, 2, 3]);
    cluster.nodes().iter().for_each(|node| damage_values(node, &[node.id as u32]));
    cluster.restart_and_wait(&[1, 2, 3]);
    for node in cluster.nodes() {
        let found =
            node.client().range(Range { key: key(2), revision, ..Range::default() }).unwrap();
        assert!(found.kvs[0].value == value(2, VALUE_BYTES));
    }
}

/// The deletion of keys waits halfway. Consul's deletion does not announce its leaves, and meets
/// the lost one unexpectedly.
#[test]
fn a_command_that_has_begun_starts_again_after_the_drop() {
    for is_consul in [false, true] {
        let dir = temp_dir();
        let mut server = start_server(&dir);
        let small_puts = (0..3000).map(|n| testkit::put_op([&key(5)[..], &key(n)].concat(), "v"));
        Vec::from_iter(small_puts)
            .chunks(100)
            .for_each(|puts| _ = server.client().batch(puts).unwrap());
        write_values(&mut server.client(), 20, VALUE_BYTES);
        (30..40).for_each(|n| {
            _ = call_consul(&server, &format!("PUT /v1/kv/a/{n}"), &value(n, VALUE_BYTES))
        });
        save_state(&server);
        server
            .client()
            .delete_range(Delete { key: key(5), end: key(8), ..Delete::default() })
            .unwrap();
        call_consul(&server, "DELETE /v1/kv/a/?recurse", b"");
        restart_with_damage(&mut server, &[if is_consul { 35 } else { 7 }]);
        drop_lost(&server, "All writes wait");
        server.await_ready();
        assert_eq!(server.log().matches("starting again").count(), 1);
        assert_eq!(missing_keys(&server), [5, 6, 7]);
        assert!(call_consul(&server, "GET /v1/kv/a/?keys", b"").ok().is_none());
        verify_backup(&server);
    }
}

#[test]
fn znodes_and_consul_keys_are_lost_and_dropped_like_other_keys() {
    const DELETE: i32 = 2;
    let dir = temp_dir();
    let mut server = start_server(&dir);
    let connect =
        |server: &Server| wait_for("a session", || ZkClient::connect(server.address("zk")));
    let mut client = connect(&server);
    let text = |n| String::from_utf8(value(n, VALUE_BYTES)).unwrap();
    for (n, path) in (0..).zip(["/a", "/a/1", "/a/2", "/a/3", "/b", "/b/1", "/c"]) {
        assert_eq!(client.create(path, &text(n)), Some(0));
        call_consul(&server, &format!("PUT /v1/kv/{n}"), &value(10 + n, VALUE_BYTES));
    }
    save_state(&server);
    restart_with_damage(&mut server, &[2, 4, 13]);
    client = connect(&server);
    assert_eq!(
        ["/a/2", "/b/1"].map(|path| client.get(path, false).unwrap()),
        [Err(-3), Ok(text(5))]
    );
    assert_eq!(["/b/2", "/c/1"].map(|path| client.create(path, "").unwrap()), [-1, 0]);
    for call in [
        "GET /v1/kv/3",
        "GET /v1/kv/?recurse",
        "PUT /v1/kv/3",
        "DELETE /v1/kv/?recurse",
        "GET /v1/snapshot",
    ] {
        assert_contains(&call_consul(&server, call, b"").text(), &["are lost"]);
    }
    assert!(call_consul(&server, "GET /v1/kv/4?raw", b"").body == value(14, VALUE_BYTES));

    drop_lost(&server, r#"the znodes in ["/b", "/c")"#);
    client = connect(&server);
    assert_eq!(
        ["/a/2", "/b"].map(|path| client.get(path, false).unwrap()),
        [Err(-101), Ok(String::new())]
    );
    let codes = ["/b", "/b/1", "/b", "/a/1", "/a", "/a/3", "/a"]
        .map(|path| client.call(DELETE, &zk::record(path, &[255; 4])).unwrap().0);
    assert_eq!(codes, [-111, 0, 0, 0, -111, 0, 0]);
    assert_eq!(
        call_consul(&server, "GET /v1/kv/?keys", b"").text(),
        r#"["0","1","2","4","5","6"]"#
    );
    verify_backup(&server);
}

#[test]
fn a_large_value_can_be_dropped_twice() {
    let dir = temp_dir();
    let mut server = start_server(&dir);
    let put = |server: &Server, n: u32| {
        let call = format!("PUT /v1/kv/{n}");
        let body = value(n, 2 * VALUE_BYTES);
        wait_until("a write succeeds", || call_consul(server, &call, &body).status == 200);
    };
    (0..3).for_each(|n| put(&server, n));

    for _ in 0..2 {
        save_state(&server);
        restart_with_damage(&mut server, &[1]);
        drop_lost(&server, "Consul keys");
        wait_until("the key is gone", || call_consul(&server, "GET /v1/kv/1", b"").status == 404);
        put(&server, 1);
    }
    verify_backup(&server);
}

#[test]
fn salvage_saves_what_is_readable() {
    let dir = temp_dir();
    let mut server = start_server(&dir);
    let mut client = server.client();
    write_values(&mut client, 21, VALUE_BYTES);
    client.delete_range(Delete { key: key(20), ..Delete::default() }).unwrap();
    save_state(&server);
    client.put(b"later", b"kept").unwrap();
    server.kill();
    // The value of key 20 is in the history.
    for (damaged_key, finding) in [(10, "lost: the keys in"), (20, "lost: the old versions")] {
        damage_values(&server, &[damaged_key]);
        let backup = dir.join(format!("backup-{damaged_key}"));
        let output =
            run(&mut quorate(&["salvage", path_str(&server.data), "--to", path_str(&backup)]));
        assert_contains(&(output.stdout + &output.stderr), &[finding]);
        assert_eq!(output.status.code(), Some(3));
        let mut restored = Server::new(&backup.with_extension("node"));
        run_ok(&mut restored.set("disk", "200M").command(&[
            "snapshot",
            "restore",
            path_str(&backup),
        ]));
        restored.start();
        assert_eq!(missing_keys(&restored), [10]);
        assert!(restored.client().get(b"later").unwrap().is_some());
    }
}
