//! Tests with a state so large that a restarted node serves clients before it has loaded all leaves
//! from its checkpoint. They cover kills, damaged pages, backups, a small memory budget, and a
//! lagging member.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;

use quorate_client::Client;
use testkit::{
    Cluster, Node, Server, Signal, assert_contains, path_str, quorate, run, run_ok, signal,
    temp_dir, wait_until,
};

/// The number of keys. Their values of 512 KiB together slightly exceed
/// `CheckpointLimits::large_state_bytes`.
const KEYS: u32 = 560;

fn value(key: u32, round: u8) -> Vec<u8> {
    [key.to_le_bytes(), [round; 4]].concat().repeat(64 << 10)
}

fn write_values(client: &mut Client, keys: impl Iterator<Item = u32>, round: u8) {
    keys.for_each(|key| _ = client.put(&key.to_be_bytes(), &value(key, round)).unwrap());
}

/// Checks the values of all keys. The first `rewritten_keys` keys must have the value of round 1,
/// and the others that of round 0.
fn check_values(client: &mut Client, rewritten_keys: u32) {
    for key in 0..KEYS {
        let stored_kv = client.get(&key.to_be_bytes()).unwrap().expect("the key was written");
        assert!(stored_kv.value == value(key, u8::from(key < rewritten_keys)), "key {key}");
    }
}

pub fn checkpoint_counter(node: &Node, name: &str) -> u64 {
    node.status()["checkpoint"][name].as_u64().unwrap_or_else(|| panic!("no {name} in the status"))
}

/// Asks `leader` to start a checkpoint, and waits until `node` has completed it.
pub fn make_checkpoint(leader: &Node, node: &Node) {
    let index =
        leader.admin("POST /snapshot").and_then(|response| response.json()["index"].as_u64());
    wait_until("the checkpoint is complete", || node.status()["snapshot"].as_u64() >= index);
}

/// Uses the command, because a debug build may take longer to begin a backup than `Node::admin`
/// waits.
fn backup_size_bytes(node: &Node) -> usize {
    let dir = temp_dir();
    let file = dir.join("backup");
    run_ok(&mut quorate(&[
        "snapshot",
        "save",
        "--stale",
        path_str(&file),
        "--admin",
        &node.admin_address(),
    ]));
    fs::metadata(file).unwrap().len() as usize
}

/// Damages a leaf that the first checkpoint wrote and that all later checkpoints share.
fn corrupt_leaf(data: &Path) {
    let file = File::options().write(true).open(data.join("pages-00000")).unwrap();
    file.write_all_at(b"rot", 100 << 20).unwrap();
}

/// Damages every copy of the key's value in the page files. Damage at a fixed offset would not do:
/// after many small checkpoints, it could hit a copy that is no longer used.
fn corrupt_value(data: &Path, key: u32) {
    let needle = &value(key, 0)[..32];
    let mut bytes = [0; 64];
    for file in crate::storage::page_files(data) {
        for offset in (0..file.metadata().unwrap().len()).step_by(64 << 10) {
            file.read_exact_at(&mut bytes, offset).unwrap();
            if let Some(start) = bytes.windows(needle.len()).position(|stored| stored == needle) {
                file.write_all_at(b"rot", offset + start as u64).unwrap();
            }
        }
    }
}

fn start_and_connect(server: &mut Server) -> Client {
    server.set("cores", 2).start();
    server.client()
}

#[test]
#[ignore = "slow: writes a state of 280 MiB"]
fn single_node_checkpoints_incrementally_and_reports_damage() {
    let dir = temp_dir();
    let data = dir.join("node");
    let snapshot = dir.join("saved");
    let mut server = Server::new(&data);
    let mut client = start_and_connect(&mut server);
    write_values(&mut client, 0..KEYS, 0);
    make_checkpoint(&server, &server);
    let written_bytes_before = checkpoint_counter(&server, "written_bytes");
    write_values(&mut client, 0..10, 1);
    make_checkpoint(&server, &server);
    let written_bytes = checkpoint_counter(&server, "written_bytes") - written_bytes_before;
    assert!(
        (10 << 20..12 << 20).contains(&written_bytes),
        "ten values and their history took {written_bytes} bytes"
    );
    assert!(server.metrics().contains("quorate_checkpoint_completed_total"));

    // Write after the checkpoint and kill the node. Replaying these writes then needs leaves that
    // the node has not loaded yet.
    write_values(&mut client, 10..20, 1);
    server.kill();
    let mut client = start_and_connect(&mut server);
    check_values(&mut client, 20);
    assert_eq!(
        (
            checkpoint_counter(&server, "disk_only_leaves"),
            checkpoint_counter(&server, "blocking_reads")
        ),
        (0, 0)
    );

    // A clean shutdown leaves nothing to replay, and a snapshot can be built from the data
    // directory alone.
    server.stop();
    let output = run_ok(&mut quorate(&[
        "snapshot",
        "replay",
        "--log",
        path_str(&data),
        "--to",
        path_str(&snapshot),
    ]));
    assert_contains(&output, &[", 0 batches after"]);
    run_ok(&mut quorate(&["snapshot", "verify", path_str(&snapshot)]));
    assert!(fs::metadata(&snapshot).unwrap().len() > u64::from(KEYS) << 19);

    restore_into_small_memory(&snapshot, &dir.join("small"));

    corrupt_leaf(&data);
    let output = run(&mut quorate(&["log", "inspect", path_str(&data)]));
    assert!(!output.status.success());
    assert_contains(&(output.stdout + &output.stderr), &["fails its checksum"]);
    let mut client = start_and_connect(&mut server);
    wait_until("the damage is found", || checkpoint_counter(&server, "damaged_leaves") == 1);
    assert!(
        server.status()["damaged_locations"][0]
            .as_str()
            .unwrap()
            .starts_with("pages-00000 at offset 104")
    );
    assert_eq!((0..KEYS).filter(|key| client.get(&key.to_be_bytes()).is_err()).count(), 1);
    assert_eq!(checkpoint_counter(&server, "lost_ranges"), 1);
}

/// Restores the snapshot into `data`, and checks that a node can serve it with a memory budget of
/// half the state's size.
fn restore_into_small_memory(snapshot: &Path, data: &Path) {
    let mut server = Server::new(data);
    run_ok(&mut server.set("memory", "140M").command(&["snapshot", "restore", path_str(snapshot)]));
    for rewritten_keys in [20, KEYS] {
        let mut client = start_and_connect(&mut server);
        check_values(&mut client, rewritten_keys);
        write_values(&mut client, 20..KEYS, 1);
        assert!(backup_size_bytes(&server) > (KEYS as usize) << 19);
        assert!(checkpoint_counter(&server, "disk_only_leaves") > u64::from(KEYS) / 2);
        let peak_kib = server.memory_kib("VmHWM");
        assert!(peak_kib >> 10 <= 147, "{peak_kib} KiB were resident");
        server.kill();
    }
}

#[test]
#[ignore = "slow: writes a state of 280 MiB"]
fn member_fetches_damaged_leaf_and_delta_from_a_peer() {
    let cluster = Cluster::start_with(quorate(&[]), &["--disk", "4500M", "--memory", "200M"]);
    let leader = cluster.leader();
    let follower = cluster.follower();
    let connect = |id| cluster.node(id).client();
    write_values(&mut connect(leader), 0..KEYS, 0);
    make_checkpoint(&cluster.node(leader), &cluster.node(follower));
    cluster.kill(&[follower]);
    corrupt_value(&cluster.node(follower).data, 200);
    cluster.restart_and_wait(&[follower]);
    // The backup is the first reader of the damaged leaf, and must wait until the leaf is repaired.
    assert!(backup_size_bytes(&cluster.node(follower)) > (KEYS as usize) << 19);
    // A background task may read the leaf at the same time. Each reader then requests its own copy.
    let repairs = checkpoint_counter(&cluster.node(follower), "repaired_leaves");
    assert!((1..=2).contains(&repairs), "{repairs} repairs:\n{}", cluster.node(follower).log());
    check_values(&mut connect(follower), 0);

    write_values(&mut connect(leader), 0..1, 1);
    make_checkpoint(&cluster.node(leader), &cluster.node(follower));
    let last_index = cluster.node(follower).status()["last"].as_u64();
    cluster.kill(&[follower]);
    while cluster.node(leader).status()["base"].as_u64() <= last_index {
        write_values(&mut connect(leader), (0..80).map(|index| index % 20), 1);
        make_checkpoint(&cluster.node(leader), &cluster.node(leader));
    }
    cluster.restart(follower);
    wait_until("the follower fetches the delta", || {
        cluster.node(follower).metrics().contains("\nquorate_state_transfers_total 1\n")
    });
    let received_bytes = checkpoint_counter(&cluster.node(follower), "received_bytes");
    assert!(received_bytes < 50 << 20, "twenty values and the history took {received_bytes} bytes");
    check_values(&mut connect(follower), 20);
    cluster.assert_equal_states();
}

#[test]
#[ignore = "slow: waits for 35 s"]
fn a_backup_waits_for_a_slow_node() {
    let dir = temp_dir();
    let mut server = Server::new(&dir.join("node"));
    server.start();
    signal(server.pid, Signal::STOP);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            std::thread::sleep(std::time::Duration::from_secs(35));
            signal(server.pid, Signal::CONT);
        });
        assert!(backup_size_bytes(&server) > 0);
    });
}
