//! Tests of silent packet loss. The nodes run in separate network namespaces and are partitioned
//! under load. No acknowledged write may be lost, and no read may return stale data.
//!
//! After a partition heals, every node must serve again promptly, regardless of the partition's
//! shape and duration.
//!
//! `QUORATE_ROUNDS=30` runs more rounds. `QUORATE_SEED=N` repeats a run.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use quorate_base::Rng;
use quorate_client::{Client, Config, Error};
use testkit::lan::Lan;
use testkit::node::leader_of;
use testkit::writers::{WriterPool, audit};
use testkit::{Node, env_or, wait_for};

/// How long a leader that is cut off may keep serving. It steps down once no quorum has responded
/// within the election timeout.
const STEP_DOWN_TIME: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug)]
enum PartitionKind {
    /// The leader is disconnected from its peers and its clients.
    LeaderUnplugged,
    /// The leader is cut off from both followers, but its clients can still reach it.
    LeaderIsolated,
    /// Packets from the leader are lost, but packets to the leader arrive.
    LeaderCannotSend,
    /// Packets from followers to the leader do not arrive.
    LeaderCannotReceive,
    /// The leader and one follower cannot reach each other, but both can reach the third node.
    Bridge,
    /// No node reaches any other.
    AllIsolated,
}

const PARTITION_KINDS: [PartitionKind; 6] = [
    PartitionKind::LeaderUnplugged,
    PartitionKind::LeaderIsolated,
    PartitionKind::LeaderCannotSend,
    PartitionKind::LeaderCannotReceive,
    PartitionKind::Bridge,
    PartitionKind::AllIsolated,
];

#[test]
#[ignore = "needs root and iproute2"]
fn no_partition_loses_a_write_or_serves_stale_data() {
    let rounds = env_or("QUORATE_ROUNDS", PARTITION_KINDS.len() as u64);
    let seed = env_or("QUORATE_SEED", 5);
    let mut rng = Rng::new(seed);
    let mut lan = Lan::start();
    let writers = WriterPool::start(&lan.nodes(), 6, rng.next_u64());
    for round in 0..rounds {
        let kind = PARTITION_KINDS[(round % PARTITION_KINDS.len() as u64) as usize];
        lan.set_step(format!("{kind:?}, round {} of {rounds} (QUORATE_SEED={seed})", round + 1));
        std::thread::sleep(Duration::from_millis(rng.between(200, 600)));
        writers.check();
        run_round(&lan, kind, &writers, &format!("mark/{round}"));
        lan.heal();
        lan.await_ready();
        writers.time_to_ack();
    }
    lan.set_step("auditing the acknowledged writes");
    let ack_count = writers.acks();
    audit(&lan.nodes(), &writers.finish());
    println!("{ack_count} acknowledged writes are there after {rounds} rounds");
}

fn connect_with_timeouts(node: &Node, connect_ms: u64, request_ms: u64) -> Result<Client, Error> {
    let [connect_timeout, timeout] = [connect_ms, request_ms].map(Duration::from_millis);
    Client::connect(Config { connect_timeout, timeout, ..node.client_config() })
}

fn run_round(lan: &Lan, kind: PartitionKind, writers: &WriterPool, marker_key: &str) {
    let leader = lan.leader();
    let follower_ids: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    let connect = |id: u64| connect_with_timeouts(&lan.node(id), 500, 1_500);
    // This client connects before the partition and keeps using the old leader.
    let mut old_client = wait_for("a healthy cluster", || connect(leader).ok());
    wait_for("a healthy cluster", || old_client.put(marker_key.as_bytes(), b"before").ok());
    match kind {
        PartitionKind::LeaderUnplugged => lan.unplug(leader),
        PartitionKind::LeaderIsolated => {
            follower_ids.iter().for_each(|other| lan.partition(leader, *other))
        }
        PartitionKind::LeaderCannotSend => {
            follower_ids.iter().for_each(|other| lan.drop_packets(leader, *other))
        }
        PartitionKind::LeaderCannotReceive => {
            follower_ids.iter().for_each(|other| lan.drop_packets(*other, leader))
        }
        PartitionKind::Bridge => lan.partition(leader, follower_ids[0]),
        PartitionKind::AllIsolated => {
            [(1, 2), (1, 3), (2, 3)].into_iter().for_each(|(a, b)| lan.partition(a, b));
            std::thread::sleep(STEP_DOWN_TIME);
            // A minority must neither acknowledge writes nor serve linearizable reads.
            for id in 1..=3 {
                let result = connect(id).and_then(|mut client| {
                    let read = client.get(marker_key.as_bytes());
                    assert!(
                        read.is_err(),
                        "node {id}, all alone, answered a linearizable read: {read:?}"
                    );
                    client.put(marker_key.as_bytes(), b"alone")
                });
                assert!(result.is_err(), "node {id}, all alone, acknowledged a write");
            }
            return;
        }
    }
    writers.time_to_ack();
    if matches!(kind, PartitionKind::Bridge) {
        return; // Either side may lead, because the third node reaches both.
    }
    let new_leader = wait_for("a leader in the majority", || {
        leader_of(follower_ids.iter().map(|id| lan.node(*id)))
    });
    // Write through the new leader. If the old leader still serves a read, the result must include
    // this write.
    let mut new_client = wait_for("the new leader", || connect(new_leader.id).ok());
    wait_for("a write in the majority", || new_client.put(marker_key.as_bytes(), b"after").ok());
    match old_client.get(marker_key.as_bytes()) {
        Ok(record) => assert_eq!(
            record.unwrap_or_default().value,
            b"after",
            "the old leader served a stale read"
        ),
        Err(error) => println!("the old leader answered: {error}"),
    }
    if matches!(kind, PartitionKind::LeaderIsolated) {
        let result = old_client.put(marker_key.as_bytes(), b"never");
        assert!(result.is_err(), "a leader without followers acknowledged a write");
    }
}

/// The time within which all nodes must serve again after a partition heals, on an idle machine.
/// The soak test uses this limit.
const HEAL_TIME_IDLE: Duration = Duration::from_secs(2);

/// The same limit for a machine that also runs other builds and tests. It is still far below the 40
/// s that waiting for TCP's retransmission would take.
const HEAL_TIME_BUSY: Duration = Duration::from_secs(10);

/// Returns how long it takes, from now, until each of the nodes `ids` reports that it is ready and
/// has acknowledged a new write.
fn time_to_serve(lan: &Lan, ids: &[u64]) -> Duration {
    let started_at = Instant::now();
    std::thread::scope(|scope| {
        for node in lan.nodes().into_iter().filter(|node| ids.contains(&node.id)) {
            scope.spawn(move || {
                let key = format!("mark/{}", node.id);
                let write =
                    || connect_with_timeouts(&node, 250, 500)?.put(key.as_bytes(), b"healed");
                wait_for(&format!("node {} to serve", node.id), || {
                    write().ok().filter(|_| node.is_ready())
                });
            });
        }
    });
    started_at.elapsed()
}

/// Regression test: after a partition had healed, TCP's exponential backoff used to keep the link
/// between the two surviving nodes silent, so they accepted no writes for up to 49 s.
#[test]
#[ignore = "needs root and iproute2"]
fn a_healed_link_is_usable_promptly() {
    let mut lan = Lan::start();
    let writers = WriterPool::paced(&lan.nodes(), 2, 1, Duration::from_millis(20));
    let leader = lan.leader();
    let follower_ids: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    let isolated_id = follower_ids[0];
    lan.set_step("a follower is cut off from the others for a minute");
    lan.partition(isolated_id, leader);
    lan.partition(isolated_id, follower_ids[1]);
    std::thread::sleep(Duration::from_secs(60));
    lan.set_step("the network is whole, and one of the others dies");
    lan.heal();
    lan.kill(leader);
    let elapsed = time_to_serve(&lan, &follower_ids);
    println!("two connected nodes served after {elapsed:?}");
    assert!(elapsed <= HEAL_TIME_BUSY, "two connected nodes took no writes for {elapsed:?}");
    drop(writers);
}

/// A partition to inject. Bit `i` of `links` is set if packets on `LINKS[i]` are dropped.
#[derive(Clone, Copy, Debug)]
struct Partition {
    links: u8,
    duration: Duration,
}

const LINKS: [(u64, u64); 6] = [(1, 2), (2, 1), (1, 3), (3, 1), (2, 3), (3, 2)];

/// Checks that all nodes serve again within `HEAL_TIME_IDLE` after partitions of random links and
/// durations. Several clusters run concurrently, each under a light load whose writes are verified.
#[test]
#[ignore = "manual: scripts/soak partitions"]
fn partitions_of_every_shape_and_length_heal() {
    let rounds = env_or("QUORATE_ROUNDS", 200);
    let seed = env_or("QUORATE_SEED", 1);
    let cluster_count = env_or("QUORATE_CLUSTERS", 12);
    let mut rng = Rng::new(seed);
    let mut untried_shapes = Vec::new();
    let mut random_partition = || {
        if untried_shapes.is_empty() {
            untried_shapes = (1..1 << LINKS.len()).collect();
        }
        let links = untried_shapes.swap_remove(rng.below(untried_shapes.len() as u64) as usize);
        // Choose a duration between 1 and 300 s, uniformly on a logarithmic scale.
        let duration = Duration::from_secs_f64((rng.next_f64() * 300f64.ln()).exp());
        Partition { links, duration }
    };
    let mut remaining_partitions: Vec<Partition> =
        (0..rounds).map(|_| random_partition()).collect();
    // Partitions are popped from the end, so the longest run first, and all clusters finish at
    // about the same time.
    remaining_partitions.sort_by_key(|partition| partition.duration);
    let remaining_partitions = Mutex::new(remaining_partitions);
    let heal_times = Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        for _ in 0..cluster_count.min(rounds) {
            let mut lan = Lan::start();
            let remaining_partitions = &remaining_partitions;
            let heal_times = &heal_times;
            let seed = rng.next_u64();
            scope.spawn(move || {
                let writers = WriterPool::paced(&lan.nodes(), 2, seed, Duration::from_millis(50));
                loop {
                    let Some(partition) = remaining_partitions.lock().unwrap().pop() else { break };
                    lan.set_step(format!("{partition:?}"));
                    let links =
                        LINKS.iter().enumerate().filter(|(bit, _)| partition.links & 1 << bit != 0);
                    links.for_each(|(_, &(from, to))| lan.drop_packets(from, to));
                    std::thread::sleep(partition.duration);
                    lan.heal();
                    let elapsed = time_to_serve(&lan, &[1, 2, 3]);
                    println!(
                        "{elapsed:>8.3?} after {:06b} for {:.1?}",
                        partition.links, partition.duration
                    );
                    heal_times.lock().unwrap().push(elapsed);
                    writers.check();
                    std::thread::sleep(Duration::from_secs(1));
                }
                lan.set_step("auditing the acknowledged writes");
                audit(&lan.nodes(), &writers.finish());
            });
        }
    });
    let mut heal_times = heal_times.into_inner().unwrap();
    heal_times.sort();
    let late_count = heal_times.iter().filter(|elapsed| **elapsed > HEAL_TIME_IDLE).count();
    let (Some(worst_time), median_time) = (heal_times.last(), heal_times.get(heal_times.len() / 2))
    else {
        return;
    };
    println!(
        "{} partitions: every node served again after {median_time:?} (median), {worst_time:?} \
         (worst)",
        heal_times.len()
    );
    assert_eq!(late_count, 0, "so many took longer than {HEAL_TIME_IDLE:?} (QUORATE_SEED={seed})");
}
