//! Tests of nodes on small or slow disks. The log must recycle its space. On a full disk, only
//! commands that add data are rejected, with an error that gives the reason.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use quorate_client::{Client, Error, Pipe};
use quorate_frames::reply::Status;
use quorate_zookeeper::realm::ops::{code, op};
use testkit::node::await_agreement;
use testkit::slow_disk::SlowDisk;
use testkit::small_disk::SmallDisk;
use testkit::writers::{WriterPool, audit};
use testkit::zk::{self, ZkClient};
use testkit::{Cluster, Node, env_or, put_op, wait_for};

use crate::checkpoints::checkpoint_counter;

/// Regression test: a node on a 200 MB disk used to stop accepting writes within a minute. Its log
/// filled the disk before the first snapshot, and a half-created segment took the remaining space.
/// No snapshot could be written, and a restart did not help.
#[test]
#[ignore = "needs root and loop devices"]
fn the_log_recycles_its_space_on_a_small_disk() {
    let mut cluster = Cluster::on_small_disks(1, 200);
    let writers = WriterPool::start(&cluster.nodes(), 12, env_or("QUORATE_SEED", 6));
    // Write until the log has used more space in total than the disk has. Each batch takes at least
    // 16 KiB, so 64 batches make a MiB.
    let mut log_mib = 0;
    while log_mib < 300 {
        cluster.set_step(format!("writing, after {log_mib} MiB of log"));
        writers.time_to_ack();
        std::thread::sleep(Duration::from_millis(500));
        let status = cluster.node(1).status();
        let [used_bytes, limit_bytes] =
            ["used_bytes", "limit_bytes"].map(|key| status["disk"][key].as_u64().unwrap());
        assert!(limit_bytes < 200 << 20 && used_bytes <= limit_bytes, "{status}");
        log_mib = status["last"].as_u64().unwrap() >> 6;
    }
    cluster.set_step("starting it again");
    cluster.kill(&[1]);
    cluster.restart_and_wait(&[1]);
    writers.time_to_ack();
    audit(&cluster.nodes(), &writers.finish());
}

/// Fills the disks of all nodes with unrelated files. The native and ZooKeeper doors must then
/// reject new data with an error, and still serve reads, deletions and new sessions. Writes must
/// succeed again once the space is freed.
#[test]
#[ignore = "needs root and loop devices"]
fn full_disks_reject_only_new_data() {
    let mut cluster = Cluster::on_small_disks(3, 250);
    let mut client = Client::connect(cluster.client_config()).unwrap();
    for n in 0..100u32 {
        client.put(&n.to_be_bytes(), &[1; 100]).unwrap();
    }
    let zk_address = cluster.node(1).address("zk");
    let mut zk_client = wait_for("a session", || ZkClient::connect(zk_address));
    assert_eq!(zk_client.create("/before", "data"), Some(code::OK));

    cluster.set_step("filling all disks");
    cluster.disks.iter().for_each(SmallDisk::fill);
    let is_rejected = |client: &mut Client| {
        client.put(b"more", &[2; 100]) == Err(Error::Rejected(Status::DiskFull))
    };
    wait_for("a rejected write", || is_rejected(&mut client).then_some(()));
    cluster.set_step("working on full disks");
    for round in 0..50u32 {
        assert!(is_rejected(&mut client), "round {round}");
        assert!(client.delete(&round.to_be_bytes()).unwrap());
        assert!(client.get(&(round + 50).to_be_bytes()).unwrap().is_some());
    }
    assert_eq!(zk_client.create("/more", "data"), Some(code::SYSTEM_ERROR));
    let mut second_client = wait_for("a new session", || ZkClient::connect(zk_address));
    let any_version = (-1i32).to_be_bytes();
    assert_eq!(
        second_client.call(op::DELETE, &zk::record("/before", &any_version)).unwrap().0,
        code::OK
    );
    let leader_status = cluster.node(cluster.leader()).status();
    assert_eq!(leader_status["disk"]["rejects_writes"], true, "{leader_status}");

    cluster.set_step("writing a checkpoint into the reserved space");
    crate::checkpoints::make_checkpoint(&cluster.node(cluster.leader()), &cluster.node(1));

    cluster.set_step("starting on full disks");
    cluster.kill(&[1, 2, 3]);
    cluster.restart_and_wait(&[1, 2, 3]);
    wait_for("a read after the restart", || client.get(&99u32.to_be_bytes()).ok()?);
    wait_for("a rejected write after the restart", || is_rejected(&mut client).then_some(()));

    cluster.set_step("freeing the space");
    cluster.disks.iter().for_each(SmallDisk::free);
    wait_for("an accepted write", || client.put(b"more", &[2; 100]).ok());
}

/// Regression test: a lagging member used to be unable to catch up, because its own page files had
/// taken the disk space that it needed to receive a peer's checkpoint.
#[test]
#[ignore = "needs root and loop devices"]
fn a_member_fetches_the_largest_state_that_its_disk_is_planned_for() {
    let mut cluster = Cluster::on_small_disks(3, 200);
    let leader = cluster.leader();
    let lagging_id = cluster.follower();
    let mut client = cluster.node(leader).client();
    let status_number = |cluster: &Cluster, id, path| {
        wait_for(path, || cluster.node(id).status().pointer(path)?.as_u64())
    };
    let key_count = (status_number(&cluster, leader, "/disk/state_max_bytes") / 100 * 85) >> 15;
    // Retry, because writes are rejected while the leader drops history to free space.
    let mut overwrite = || {
        for key in 0..key_count {
            wait_for("an accepted write", || client.put(&key.to_be_bytes(), &[1; 32 << 10]).ok());
        }
    };
    (0..4).for_each(|_| overwrite());
    let last_index = status_number(&cluster, leader, "/last");
    cluster.set_step("writing without one member");
    cluster.kill(&[lagging_id]);
    (0..4).for_each(|_| overwrite());
    assert!(
        status_number(&cluster, leader, "/base") > last_index,
        "the member could catch up from the log"
    );

    cluster.set_step("fetching the state");
    cluster.restart_and_wait(&[lagging_id]);
    await_agreement(&cluster.nodes());
    cluster.set_step("writing a checkpoint beside the fetched image");
    (0..2).for_each(|_| overwrite());
    wait_for("a checkpoint", || {
        (status_number(&cluster, lagging_id, "/checkpoint/completed") > 0).then_some(())
    });
    await_agreement(&cluster.nodes());
}

/// Sets or clears the immutable attribute of a node's page files. Writes to such a file fail.
fn change_page_files(node: &Node, attribute: &str) {
    let script = format!("chattr {attribute} pages-*");
    testkit::run_ok(std::process::Command::new("sh").args(["-c", &script]).current_dir(&node.data));
}

fn is_full_after_failure(log: &str) -> bool {
    log.rfind("the log is full") > log.rfind("free space again") && log.contains("is abandoned")
}

/// Regression test: a leader whose log was full did not ask the followers for the checkpoint that
/// it needed, if one of its own had just failed. Writes stalled until it transferred leadership,
/// which takes 11 seconds with this state.
#[test]
#[ignore = "needs root for chattr"]
fn writes_resume_when_a_failed_checkpoint_has_been_repeated() {
    const KEY_COUNT: u32 = 1_750;
    let cluster =
        Cluster::start_with(testkit::quorate(&[]), &["--disk", "3000000000", "--cores", "1"]);
    let leader = cluster.node(cluster.leader());
    cluster.kill(&[cluster.follower()]);
    let mut client = leader.client();
    let mut keys = (0..KEY_COUNT).cycle();
    let mut put = || {
        let key = keys.next().unwrap().to_be_bytes();
        wait_for("an accepted write", || client.put(&key, &[1; 200_000]).ok());
    };
    (0..KEY_COUNT + 200).for_each(|_| put());

    let acked_count = AtomicU64::new(0);
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for _ in 0..400 {
                put();
                acked_count.fetch_add(1, Ordering::Relaxed);
            }
        });
        change_page_files(&leader, "+i");
        testkit::poll_until(testkit::TIMEOUT, || {
            is_full_after_failure(&leader.log()).then_some(())
        });
        change_page_files(&leader, "-i");

        let longest_stall = longest_idle_stall(&cluster, &acked_count, || writer.is_finished());
        println!("the longest stall without a running checkpoint took {longest_stall:?}");
        assert!(longest_stall < Duration::from_secs(4));
    });
    assert!(checkpoint_counter(&leader, "abandoned") > 0);
}

/// The longest time in which no write was acknowledged and no node wrote a checkpoint. It does not
/// depend on the disk's speed.
fn longest_idle_stall(
    cluster: &Cluster,
    acked_count: &AtomicU64,
    is_done: impl Fn() -> bool,
) -> Duration {
    let is_writing_checkpoint =
        |node: &Node| node.status()["checkpoint"]["running_bytes"].as_u64() > Some(0);
    let mut longest_stall = Duration::ZERO;
    let mut progress_at = Instant::now();
    while !is_done() {
        let count_before = acked_count.load(Ordering::Relaxed);
        std::thread::sleep(Duration::from_millis(100));
        if acked_count.load(Ordering::Relaxed) > count_before
            || cluster.nodes().iter().any(is_writing_checkpoint)
        {
            progress_at = Instant::now();
        }
        longest_stall = longest_stall.max(progress_at.elapsed());
    }
    longest_stall
}

/// Regression test: the leader used to replicate to a follower only as fast as the follower's disk
/// could write. With a disk limited to 50 writes per second, the follower's clients got 77
/// responses while those of other nodes got 3,100.
#[test]
#[ignore = "needs root and cgroups"]
fn a_slow_follower_disk_does_not_slow_its_clients() {
    const SECONDS: u64 = 8;
    let mut cluster = Cluster::start_large();
    let slow_id = cluster.follower();
    let _disk = SlowDisk::throttle(&cluster.node(slow_id).data, cluster.node(slow_id).pid, 50)
        .expect("cgroups can limit writes");
    cluster.set_step("writing through all nodes");
    let count_writes = |node: &Node| {
        let mut client = node.client();
        let started_at = Instant::now();
        let mut write_count = 0u64;
        while started_at.elapsed().as_secs() < SECONDS {
            client.put(&[node.id as u8, write_count as u8], &[1; 100]).unwrap();
            write_count += 1;
        }
        write_count
    };
    let nodes = cluster.nodes();
    // Each node serves two clients.
    let write_counts: Vec<u64> = std::thread::scope(|scope| {
        let clients = Vec::from_iter(
            nodes.iter().map(|node| [(); 2].map(|()| scope.spawn(|| count_writes(node)))),
        );
        clients
            .into_iter()
            .map(|pair| pair.map(|client| client.join().unwrap()).iter().sum())
            .collect()
    });
    let leader = cluster.leader();
    let other_id = (1..=3).find(|&id| id != slow_id && id != leader).unwrap();
    let [slow_node_writes, other_node_writes, leader_writes] =
        [slow_id, other_id, leader].map(|id| write_counts[id as usize - 1]);
    println!(
        "{slow_node_writes} responses through the slow node, {other_node_writes} and \
         {leader_writes} through others"
    );
    assert!(
        slow_node_writes * 10 >= other_node_writes * 8,
        "{write_counts:?}; the slow node is {slow_id}"
    );
    await_agreement(&nodes);
}

/// A soak test, run by `scripts/soak disk [SECONDS]`. Three nodes with disks of 512 MB take 10,000
/// writes per second, which repeatedly overwrite the same 50 MB of data. No write may be rejected.
#[test]
#[ignore = "manual: scripts/soak disk"]
fn small_disks_sustain_writes() {
    const KEYS: u64 = 50_000;
    const WRITERS: u64 = 8;
    let seconds = env_or("QUORATE_SECONDS", 300);
    let rate = env_or("QUORATE_RATE", 10_000);
    let cluster = Cluster::on_small_disks(3, 512);
    let is_stopping = AtomicBool::new(false);
    let completed_writes = AtomicU64::new(0);
    let max_wait_ms = AtomicU64::new(0);
    let started_at = Instant::now();
    std::thread::scope(|scope| {
        for writer in 0..WRITERS {
            let cluster = &cluster;
            let is_stopping = &is_stopping;
            let completed_writes = &completed_writes;
            let max_wait_ms = &max_wait_ms;
            scope.spawn(move || {
                let mut pipe = Pipe::connect(cluster.client_config()).unwrap();
                let mut sent_count = 0u64;
                while !is_stopping.load(Ordering::Relaxed) {
                    // Send the writes in bursts, one every ten milliseconds.
                    let due_count =
                        started_at.elapsed().as_millis() as u64 / 10 * rate / 100 / WRITERS;
                    let mut request_ids = Vec::new();
                    while sent_count < due_count && request_ids.len() < 256 {
                        let key = (sent_count * WRITERS + writer) * 7_919 % KEYS;
                        request_ids.push(
                            pipe.start_write(&[put_op(
                                key.to_be_bytes(),
                                [sent_count as u8; 1_000],
                            )])
                            .unwrap(),
                        );
                        sent_count += 1;
                    }
                    let sent_at = Instant::now();
                    for request_id in request_ids {
                        let reply = pipe.finish(request_id).expect("no write is lost");
                        assert_eq!(reply[..2], [0, 0], "refused after {:?}", started_at.elapsed());
                        completed_writes.fetch_add(1, Ordering::Relaxed);
                    }
                    max_wait_ms.fetch_max(sent_at.elapsed().as_millis() as u64, Ordering::Relaxed);
                    std::thread::sleep(Duration::from_millis(2));
                }
            });
        }
        while started_at.elapsed().as_secs() < seconds {
            std::thread::sleep(Duration::from_secs(10));
            let disk_statuses: Vec<String> =
                cluster.nodes().iter().map(|node| node.status()["disk"].to_string()).collect();
            let completed_writes = completed_writes.load(Ordering::Relaxed);
            let max_wait_ms = max_wait_ms.swap(0, Ordering::Relaxed);
            let elapsed_s = started_at.elapsed().as_secs();
            println!(
                "{elapsed_s:>5} s, {completed_writes} writes, longest wait {max_wait_ms} ms; {}",
                disk_statuses.join(" ")
            );
        }
        is_stopping.store(true, Ordering::Relaxed);
    });
    let writes_per_second =
        completed_writes.load(Ordering::Relaxed) / started_at.elapsed().as_secs();
    println!("{writes_per_second} writes/s over {seconds} s, none refused");
    assert!(
        writes_per_second * 10 > rate * 8,
        "the machine is too slow for {rate} writes/s: pass QUORATE_RATE"
    );
}

#[test]
#[ignore = "needs root for a mount"]
fn a_directory_works_without_direct_io() {
    use std::os::unix::fs::FileExt;

    use quorate_base::ports::File::Superblock;
    use quorate_runtime::DataDir;

    let dir = testkit::temp_dir();
    let run = |words: &[&str]| {
        assert!(
            std::process::Command::new(words[0])
                .args(&words[1..])
                .arg(dir.path())
                .status()
                .unwrap()
                .success()
        )
    };
    run(&["mount", "-t", "ramfs", "none"]);
    let result = (|| {
        let data = DataDir::open(dir.path())?;
        data.create(Superblock, 4096)?;
        data.open_file(Superblock)?.write_all_at(&[7; 4096], 0)?;
        drop(data);
        let data = DataDir::open_read_only(dir.path())?;
        let mut bytes = [0; 1];
        data.open_file(Superblock)?.read_exact_at(&mut bytes, 0)?;
        anyhow::Ok((data.uses_direct_io(), bytes))
    })();
    run(&["umount", "--lazy"]);
    assert_eq!(result.unwrap(), (false, [7]));
}
