//! Tests that kill, freeze and damage real processes under load. No acknowledged write may be lost,
//! and every read is checked.
//!
//! `QUORATE_ROUNDS=30` runs more rounds of kills. `QUORATE_SEED=N` repeats a run.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use quorate_base::Rng;
use quorate_client::{Client, Config, Pipe, Query, Range};
use testkit::node::{incarnation_in, readmit};
use testkit::seccomp::forbid_io_uring;
use testkit::small_disk::SmallDisk;
use testkit::writers::{WriterPool, audit};
use testkit::zk::ZkClient;
use testkit::{
    Cluster, Signal, TIMEOUT, assert_contains, env_or, path_str, poll_until, quorate, run, run_ok,
    signal, wait_for,
};

fn sleep_ms(millis: u64) {
    std::thread::sleep(Duration::from_millis(millis));
}

/// Kills the leader, a follower and all nodes in turn with SIGKILL, and checks that no acknowledged
/// write is lost.
#[test]
fn acknowledged_writes_survive_kills() {
    kill_in_turn(Cluster::start(), env_or("QUORATE_ROUNDS", 3));
}

#[test]
#[ignore = "extended: runs more rounds"]
fn acknowledged_writes_survive_repeated_kills() {
    kill_in_turn(Cluster::start(), 6);
}

/// Checks that SIGKILL also loses no acknowledged write when io_uring is blocked, as it is in
/// containers.
#[test]
fn acknowledged_writes_survive_kills_without_io_uring() {
    let mut program = quorate(&[]);
    forbid_io_uring(&mut program);
    let cluster = Cluster::start_with(program, &[]);
    cluster
        .nodes()
        .iter()
        .for_each(|node| assert_contains(&node.log(), &["io_uring is filtered", "epoll"]));
    kill_in_turn(cluster, env_or("QUORATE_ROUNDS", 3));
}

/// Checks that a ZooKeeper client of a follower stays connected when the leader dies. On a busy
/// machine, a slow election can still close the connection, so the test makes several attempts.
#[test]
fn zookeeper_connection_survives_an_election() {
    let cluster = Cluster::start();
    let has_survived = (0..5).any(|index| {
        let leader = cluster.leader();
        let addr = cluster.node(cluster.follower()).address("zk");
        let mut zk_client = wait_for("a session", || ZkClient::connect(addr));
        cluster.kill(&[leader]);
        let result = zk_client.create(&format!("/after-{index}"), "the kill");
        cluster.restart(leader);
        cluster.await_ready(&[1, 2, 3]);
        result == Some(0)
    });
    assert!(has_survived, "each election closed the connection");
}

fn kill_in_turn(mut cluster: Cluster, rounds: u64) {
    let seed = env_or("QUORATE_SEED", 1);
    let mut rng = Rng::new(seed);
    let writers = WriterPool::start(&cluster.nodes(), 6, rng.next_u64());
    for round in 1..=rounds {
        let victims = match round % 3 {
            1 => vec![cluster.leader()],
            2 => vec![cluster.follower()],
            _ => vec![1, 2, 3],
        };
        cluster.set_step(format!(
            "killing {victims:?} in round {round} of {rounds} (QUORATE_SEED={seed})"
        ));
        sleep_ms(rng.between(200, 600));
        writers.check();
        cluster.kill(&victims);
        if victims.len() < 3 {
            let outage_time = writers.time_to_ack();
            println!("round {round}: {victims:?} killed, writes went on after {outage_time:?}");
        }
        // In some rounds restart the nodes immediately, and in others only after they have fallen
        // behind.
        sleep_ms(rng.below(2) * 300);
        cluster.restart_and_wait(&victims);
        writers.time_to_ack();
    }
    cluster.set_step("auditing the acknowledged writes");
    let ack_count = writers.acks();
    audit(&cluster.nodes(), &writers.finish());
    println!("{ack_count} acknowledged writes are there after {rounds} rounds");
}

/// Freezes the leader with SIGSTOP. The other nodes must elect a new leader. When the old leader
/// resumes, it must not return stale data, and no acknowledged write may be lost.
#[test]
fn a_frozen_leader_is_replaced_and_comes_back_as_a_follower() {
    freeze_leaders(env_or("QUORATE_ROUNDS", 3).div_ceil(3));
}

#[test]
#[ignore = "extended: runs more rounds"]
fn the_successor_of_a_frozen_leader_is_replaced_too() {
    freeze_leaders(2);
}

fn freeze_leaders(rounds: u64) {
    let seed = env_or("QUORATE_SEED", 2);
    let mut rng = Rng::new(seed);
    let mut cluster = Cluster::start();
    let writers = WriterPool::start(&cluster.nodes(), 6, rng.next_u64());
    for round in 1..=rounds {
        cluster.set_step(format!(
            "freezing the leader in round {round} of {rounds} (QUORATE_SEED={seed})"
        ));
        sleep_ms(rng.between(200, 600));
        let frozen_node = cluster.node(cluster.leader());
        let other_ids: Vec<u64> = (1..=3).filter(|id| *id != frozen_node.id).collect();
        let mut pinned_client =
            wait_for("a healthy cluster", || Pipe::connect(frozen_node.client_config()).ok());
        // The server list begins with the frozen node: the client must find another server by
        // itself.
        let servers = [frozen_node.id, other_ids[0], other_ids[1]]
            .map(|id| cluster.node(id).address("native").to_string());
        let failover_config = Config::new(servers).timeout(Duration::from_secs(1));
        let mut failover_client =
            wait_for("a healthy cluster", || Client::connect(failover_config.clone()).ok());
        let marker_key = format!("mark/{round}");
        wait_for("a healthy cluster", || {
            failover_client.put(marker_key.as_bytes(), b"before").ok()
        });

        frozen_node.pause();
        let frozen_at = Instant::now();
        let new_leader = wait_for("a new leader", || cluster.leader_among(&other_ids));
        let election_time = frozen_at.elapsed();
        writers.time_to_ack();
        println!(
            "round {round}: node {} frozen, {new_leader} leads after {election_time:?}",
            frozen_node.id
        );
        wait_for("the client to leave the frozen node", || {
            failover_client.put(marker_key.as_bytes(), b"after").ok()
        });
        // This read waits in the frozen node's socket, so the node receives it while it still
        // believes that it is the leader.
        let query =
            Query::Range(Range { key: marker_key.clone().into_bytes(), ..Range::default() });
        let request_id = pinned_client.start_query(&query, false).unwrap();
        pinned_client.flush().unwrap();
        signal(frozen_node.pid, Signal::CONT);
        match pinned_client.finish(request_id) {
            Ok(reply) => {
                assert!(
                    reply.windows(5).any(|part| part == b"after"),
                    "a stale read: {}",
                    reply.escape_ascii()
                )
            }
            Err(error) => println!("round {round}: the old leader answered: {error}"),
        }
        cluster.await_ready(&[frozen_node.id]);
        writers.time_to_ack();
        writers.check();
    }
    cluster.set_step("auditing the acknowledged writes");
    audit(&cluster.nodes(), &writers.finish());
}

/// Checks that a node detects a flipped bit in its log, and repairs the batch with a copy from
/// another node.
#[test]
fn a_flipped_byte_is_repaired_from_the_others() {
    let seed = env_or("QUORATE_SEED", 3);
    let mut cluster = Cluster::start();
    let writers = WriterPool::start(&cluster.nodes(), 4, seed);
    wait_for("many writes", || (writers.acks() > 1_000).then_some(()));
    let histories = writers.finish();
    let victim = cluster.follower();
    cluster.set_step(format!("flipping a byte of node {victim} (QUORATE_SEED={seed})"));
    cluster.kill(&[victim]);
    let acked_writes = &histories[0].acked_writes;
    let (key, (value, _)) = acked_writes.iter().nth(acked_writes.len() / 2).expect("many writes");
    let (file, offset) =
        find_bytes(&cluster.node(victim).data, value).expect("the value is in a segment");
    let (is_intact, text) = inspect_log(&cluster, victim);
    assert!(is_intact, "a log that was only killed counts as damaged:\n{text}");
    flip_bit(&file, offset + 3);
    let (is_intact, text) = inspect_log(&cluster, victim);
    assert!(
        !is_intact && text.contains("UNKNOWN"),
        "`quorate log inspect` does not name the damage:\n{text}"
    );
    cluster.set_step(format!(
        "repairing {} at byte {offset}, in {}",
        String::from_utf8_lossy(key),
        file.display()
    ));
    cluster.restart_and_wait(&[victim]);
    audit(&cluster.nodes(), &histories);
    assert!(cluster.node(victim).log().contains("a peer's copy"), "the damage was never noticed");
    let repaired_location = find_bytes(&cluster.node(victim).data, value);
    assert_eq!(
        repaired_location,
        Some((file, offset)),
        "the batch was not written back to where it belongs"
    );
}

/// Checks that a full disk on one node, whether follower or leader, does not stop the others, and
/// that the node rejoins once space is freed.
#[test]
#[ignore = "needs root and loop devices"]
fn a_full_disk_stops_one_node_only() {
    let seed = env_or("QUORATE_SEED", 4);
    let mut cluster = Cluster::start_large();
    let victim = cluster.follower();
    cluster.set_step(format!("giving node {victim} a small disk"));
    cluster.kill(&[victim]);
    cluster.disks.push(SmallDisk::mount_over(&cluster.node(victim).data));
    cluster.restart_and_wait(&[victim]);
    let writers = WriterPool::start(&cluster.nodes(), 6, seed);
    for is_leader in [false, true] {
        // On a slow machine, another node may become the leader before the disk is full. The victim
        // then fails as a follower instead of as the leader, so try again.
        let has_expected_role = (0..8).any(|_| {
            let role = if is_leader { "leader" } else { "follower" };
            cluster.set_step(format!(
                "filling the disk of node {victim}, the {role} (QUORATE_SEED={seed})"
            ));
            let has_expected_role = fill_disk(&cluster, victim, is_leader) == is_leader;
            writers.time_to_ack();
            println!("the {role}'s disk is full, writes go on");
            cluster.kill(&[victim]);
            cluster.disks[0].free();
            cluster.restart_and_wait(&[victim]);
            has_expected_role
        });
        assert!(has_expected_role, "a leader with a full disk did not transfer leadership");
    }
    cluster.set_step("auditing the acknowledged writes");
    audit(&cluster.nodes(), &writers.finish());
}

/// Checks that a member whose disk was replaced does not count as a voter until the log records its
/// new incarnation, and that its vote counts afterwards.
#[test]
fn a_replaced_disk_votes_again_once_the_log_records_it() {
    let seed = env_or("QUORATE_SEED", 5);
    let mut cluster = Cluster::start();
    let writers = WriterPool::start(&cluster.nodes(), 6, seed);
    let replaced_id = cluster.follower();
    let leader = cluster.leader();
    let member_before =
        wait_for("the list of members", || cluster.node(leader).member(replaced_id));
    cluster.set_step(format!("replacing the disk of node {replaced_id}"));
    cluster.kill(&[replaced_id]);
    std::fs::remove_dir_all(cluster.node(replaced_id).data).unwrap();
    let config = cluster.config_file(replaced_id);
    let incarnation =
        incarnation_in(&run_ok(&mut quorate(&["format", "--join", "--config", path_str(&config)])));
    cluster.restart(replaced_id);
    // If the node wrongly considered itself a voter, its messages would reach the other nodes
    // within this second.
    sleep_ms(1_000);
    let member_after = wait_for("the list of members", || cluster.node(leader).member(replaced_id));
    assert_eq!(member_after, member_before, "the members have changed");
    writers.time_to_ack();

    wait_for("the new disk to become a voter", || {
        readmit(&cluster.nodes(), replaced_id, &incarnation)
    });
    writers.time_to_ack();
    cluster.await_ready(&[replaced_id]);
    // Check that the new disk's vote counts. With another member down, a majority needs that vote.
    cluster.set_step("killing the leader, so that the new disk is needed");
    let killed_id = cluster.leader();
    cluster.kill(&[killed_id]);
    writers.time_to_ack();
    cluster.restart(killed_id);
    cluster.await_ready(&[1, 2, 3]);
    audit(&cluster.nodes(), &writers.finish());
}

/// Fills the disk of node `victim`, and writes until the node reports that its disk is full. If
/// `is_leader` is true, makes the node the leader first. Returns true if the node then handed over
/// its leadership.
fn fill_disk(cluster: &Cluster, victim: u64, is_leader: bool) -> bool {
    if is_leader {
        cluster.make_leader(victim);
    }
    let errors_before = disk_full_count(cluster, victim);
    cluster.disks[0].fill();
    // The node fails only after it has filled its existing log segments, up to half a gigabyte.
    // Large values fill them sooner.
    let mut client =
        wait_for("a healthy cluster", || Client::connect(cluster.client_config()).ok());
    let outcome = poll_until(5 * TIMEOUT, || {
        let _ = client.put(b"mark/filler", &[7; 200_000]);
        // A snapshot may hit the full disk first. The leader then transfers leadership only after
        // the log has used up its last segments.
        let has_stepped_down = is_leader
            && cluster.node(victim).log().contains("disk is full: transferring leadership");
        let has_failed =
            disk_full_count(cluster, victim) > errors_before && cluster.leader() != victim;
        (has_stepped_down || has_failed).then_some(has_stepped_down)
    });
    outcome.expect("the log fills the disk")
}

/// Counts the disk-full errors in a node's output. A follower reports one when it cannot append to
/// its log. A leader reports one when it cannot write a snapshot, or later as a follower, after it
/// has transferred leadership.
fn disk_full_count(cluster: &Cluster, id: u64) -> usize {
    cluster.node(id).log().matches("No space left on device").count()
}

/// Runs `quorate log inspect` on a stopped node. Returns whether the log is intact, and the
/// command's output.
fn inspect_log(cluster: &Cluster, id: u64) -> (bool, String) {
    let output = run(quorate(&["log", "inspect"]).arg(cluster.node(id).data));
    (output.status.success(), output.stdout)
}

/// Searches the files in `dir` for `bytes`, and returns the file and the offset of the first match.
fn find_bytes(dir: &Path, bytes: &[u8]) -> Option<(PathBuf, usize)> {
    let files = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    files.filter(|path| path.is_file()).find_map(|path| {
        let contents = std::fs::read(&path).unwrap();
        let matches_at = |offset: &usize| contents[*offset..].starts_with(bytes);
        // Most of a segment is still zero, and an unoptimised search of it would take seconds.
        let used_pages = contents.chunks(4096).rposition(|page| page != [0; 4096])? + 1;
        let match_offset = (0..contents.len().min(used_pages * 4096))
            .filter(|offset| contents[*offset] == bytes[0])
            .find(matches_at);
        match_offset.map(|offset| (path, offset))
    })
}

fn flip_bit(file: &Path, offset: usize) {
    use std::os::unix::fs::FileExt;
    let file = std::fs::File::options().read(true).write(true).open(file).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset as u64).unwrap();
    file.write_all_at(&[byte[0] ^ 0x10], offset as u64).unwrap();
    file.sync_all().unwrap();
}
