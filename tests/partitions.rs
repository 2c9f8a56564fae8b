//! A network that loses packets without any error: nodes in their own network namespaces, cut off from each other under load. No
//! acknowledged write may be lost, and no read may return old data.
//!
//! Once the network is restored, every node must serve within moments, however it was cut, and for however long.
//!
//! `QUORATE_ROUNDS=30` makes it longer, `QUORATE_SEED=N` repeats a run.

#[allow(dead_code, reason = "each binary of tests uses its part")]
mod support;

use std::sync::Mutex;
use std::time::{Duration, Instant};

use quorate_base::Rng;
use quorate_client::{Client, Config};
use support::crowd::{Crowd, audit};
use support::lan::Lan;
use support::{setting, within};

/// The election timeout is drawn from 0.9 to 1.8 s; the rest is for elections on a slow and busy machine.
const RESUMES: Duration = Duration::from_secs(120);

/// How long a cut-off leader may still serve: it steps down when no quorum has responded within the election timeout.
const DEPOSED: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug)]
enum Cut {
    /// The leader is disconnected from all.
    LeaderGone,
    /// The leader and its clients reach each other; its followers reach only each other.
    LeaderParted,
    /// Packets from the leader do not arrive; packets to it do.
    LeaderMute,
    /// Packets from followers to the leader do not arrive.
    LeaderDeaf,
    /// One follower and the leader do not reach each other; both reach the third node.
    Bridge,
    /// No node reaches any other.
    Shattered,
}

const CUTS: [Cut; 6] =
    [Cut::LeaderGone, Cut::LeaderParted, Cut::LeaderMute, Cut::LeaderDeaf, Cut::Bridge, Cut::Shattered];

#[test]
fn no_partition_loses_a_write_or_serves_stale_data() {
    let (rounds, seed) = (setting("QUORATE_ROUNDS", CUTS.len() as u64), setting("QUORATE_SEED", 5));
    let mut rng = Rng::new(seed);
    let Some(mut lan) = Lan::start("lan") else {
        return println!("skipped: network namespaces take root and `ip`");
    };
    let servers: Vec<String> = lan.nodes().into_iter().map(|node| node.native).collect();
    let crowd = Crowd::start(servers, 6, rng.next_u64());
    for round in 0..rounds {
        let cut = CUTS[(round % CUTS.len() as u64) as usize];
        lan.doing(format!("{cut:?}, round {} of {rounds} (QUORATE_SEED={seed})", round + 1));
        std::thread::sleep(Duration::from_millis(rng.between(200, 600)));
        crowd.check();
        one_round(&lan, cut, &crowd, &format!("mark/{round}"));
        lan.mend();
        lan.await_ready(&[1, 2, 3]);
        crowd.time_to_ack(RESUMES);
    }
    lan.doing("comparing nodes and books after the last round");
    let acks = crowd.acks();
    audit(&lan.nodes(), &crowd.finish());
    println!("{acks} acknowledged writes are there after {rounds} rounds");
}

fn one_round(lan: &Lan, cut: Cut, crowd: &Crowd, mark: &str) {
    let leader = lan.leader();
    let others: Vec<u8> = (1..=3).filter(|id| *id != leader).collect();
    let native = |id: u8| lan.nodes()[usize::from(id) - 1].native.clone();
    let connect = |id: u8| {
        let mut config = Config::new([native(id)]).timeout(Duration::from_millis(1_500));
        config.connect_timeout = Duration::from_millis(500);
        Client::connect(config)
    };
    // Connected before the cut: it continues to ask the old leader.
    let mut faithful = within(RESUMES, || connect(leader).ok()).expect("a healthy cluster");
    within(RESUMES, || faithful.put(mark.as_bytes(), b"before").ok()).expect("a healthy cluster");
    match cut {
        Cut::LeaderGone => lan.unplug(leader),
        Cut::LeaderParted => others.iter().for_each(|other| lan.part(leader, *other)),
        Cut::LeaderMute => others.iter().for_each(|other| lan.mute(leader, *other)),
        Cut::LeaderDeaf => others.iter().for_each(|other| lan.mute(*other, leader)),
        Cut::Bridge => lan.part(leader, others[0]),
        Cut::Shattered => {
            [(1, 2), (1, 3), (2, 3)].into_iter().for_each(|(a, b)| lan.part(a, b));
            std::thread::sleep(DEPOSED);
            // A minority acknowledges no writes and answers no linearizable reads.
            for id in 1..=3 {
                let tried = connect(id).and_then(|mut client| {
                    let read = client.get(mark.as_bytes());
                    assert!(read.is_err(), "node {id}, all alone, answered a linearizable read: {read:?}");
                    client.put(mark.as_bytes(), b"alone")
                });
                assert!(tried.is_err(), "node {id}, all alone, acknowledged a write");
            }
            return;
        }
    }
    crowd.time_to_ack(RESUMES);
    if matches!(cut, Cut::Bridge) {
        return; // Either side may lead: the third node reaches both.
    }
    let heir = within(RESUMES, || lan.leader_of(&others)).expect("a leader among those who reach each other");
    // Only the new leader knows this write. If the old leader answers its client, it must not miss the write.
    let mut mover = within(RESUMES, || connect(heir).ok()).expect("the new leader");
    within(RESUMES, || mover.put(mark.as_bytes(), b"after").ok()).expect("a majority reaches each other");
    match faithful.get(mark.as_bytes()) {
        Ok(found) => {
            let value = found.map(|found| found.value);
            assert_eq!(value.as_deref(), Some(&b"after"[..]), "the old leader answered from the past");
        }
        Err(why) => println!("the old leader answered: {why}"),
    }
    if matches!(cut, Cut::LeaderParted) {
        let told = faithful.put(mark.as_bytes(), b"never");
        assert!(told.is_err(), "a leader without followers acknowledged a write");
    }
}

/// The recovery time that operators can expect on idle machines. The long test uses this limit.
const SERVES_AGAIN: Duration = Duration::from_secs(2);

/// For a machine that builds and tests other things at the same time. TCP alone would take 40 s.
const HEALS: Duration = Duration::from_secs(10);

/// The time until each of these nodes reports ready and has acknowledged a write that was sent after the call.
fn time_to_serve(lan: &Lan, ids: &[u8]) -> Duration {
    let begun = Instant::now();
    std::thread::scope(|scope| {
        for node in lan.nodes().into_iter().filter(|node| ids.contains(&(node.id as u8))) {
            scope.spawn(move || {
                let write = || {
                    let mut config = Config::new([node.native.clone()]).timeout(Duration::from_millis(500));
                    config.connect_timeout = Duration::from_millis(250);
                    Client::connect(config)?.put(format!("mark/{}", node.id).as_bytes(), b"whole again")
                };
                let served = within(RESUMES, || write().ok().filter(|_| node.is_ready()));
                served.unwrap_or_else(|| panic!("node {} does not serve after {RESUMES:?}", node.id));
            });
        }
    });
    begun.elapsed()
}

/// The two remaining nodes had a link that TCP retried at ever longer intervals, and accepted no writes for up to 49 s.
#[test]
fn a_healed_link_is_usable_promptly() {
    let Some(mut lan) = Lan::start("healed") else {
        return println!("skipped: network namespaces take root and `ip`");
    };
    let servers = lan.nodes().into_iter().map(|node| node.native).collect();
    let crowd = Crowd::paced(servers, 2, 1, Duration::from_millis(20));
    let leader = lan.leader();
    let others: Vec<u8> = (1..=3).filter(|id| *id != leader).collect();
    let cut_off = others[0];
    lan.doing("a follower is cut off from the others for a minute");
    lan.part(cut_off, leader);
    lan.part(cut_off, others[1]);
    std::thread::sleep(Duration::from_secs(60));
    lan.doing("the network is whole, and one of the others dies");
    lan.mend();
    lan.kill(leader);
    let took = time_to_serve(&lan, &others);
    println!("two connected nodes served after {took:?}");
    assert!(took <= HEALS, "two connected nodes took no writes for {took:?}");
    drop(crowd);
}

/// Which of the six directions between three nodes are cut, as bits, and for how long.
#[derive(Clone, Copy, Debug)]
struct Partition {
    ways: u8,
    lasts: Duration,
}

const WAYS: [(u8, u8); 6] = [(1, 2), (2, 1), (1, 3), (3, 1), (2, 3), (3, 2)];

/// `scripts/soak partitions`. Several clusters run at the same time, each with a little load and its records.
#[test]
#[ignore = "takes a quarter of an hour"]
fn partitions_of_every_shape_and_length_heal() {
    let (rounds, seed) = (setting("QUORATE_ROUNDS", 200), setting("QUORATE_SEED", 1));
    let clusters = setting("QUORATE_CLUSTERS", 12);
    let mut rng = Rng::new(seed);
    let mut shapes = Vec::new();
    let mut draw = || {
        if shapes.is_empty() {
            shapes = (1..1 << WAYS.len()).collect();
        }
        let ways = shapes.swap_remove(rng.below(shapes.len() as u64) as usize);
        // From 1 to 300 s, uniform on a logarithmic scale.
        let lasts = Duration::from_secs_f64((rng.unit() * 300f64.ln()).exp());
        Partition { ways, lasts }
    };
    let mut left: Vec<Partition> = (0..rounds).map(|_| draw()).collect();
    left.sort_by_key(|partition| partition.lasts); // The longest go first, so that no cluster ends much later.
    let (left, done) = (Mutex::new(left), Mutex::new(Vec::new()));
    std::thread::scope(|scope| {
        for _ in 0..clusters.min(rounds) {
            let Some(mut lan) = Lan::start("soak") else {
                return println!("skipped: network namespaces take root and `ip`");
            };
            let (left, done, seed) = (&left, &done, rng.next_u64());
            scope.spawn(move || {
                let servers = lan.nodes().into_iter().map(|node| node.native).collect();
                let crowd = Crowd::paced(servers, 2, seed, Duration::from_millis(50));
                loop {
                    let Some(partition) = left.lock().unwrap().pop() else { break };
                    lan.doing(format!("{partition:?}"));
                    let ways = WAYS.iter().enumerate().filter(|(bit, _)| partition.ways & 1 << bit != 0);
                    ways.for_each(|(_, &(from, to))| lan.mute(from, to));
                    std::thread::sleep(partition.lasts);
                    lan.mend();
                    let took = time_to_serve(&lan, &[1, 2, 3]);
                    println!("{took:>8.3?} after {:06b} for {:.1?}", partition.ways, partition.lasts);
                    done.lock().unwrap().push(took);
                    crowd.check();
                    std::thread::sleep(Duration::from_secs(1));
                }
                lan.doing("comparing nodes and books after the last round");
                audit(&lan.nodes(), &crowd.finish());
            });
        }
    });
    let mut done = done.into_inner().unwrap();
    done.sort();
    let late = done.iter().filter(|took| **took > SERVES_AGAIN).count();
    let (Some(worst), median) = (done.last(), done.get(done.len() / 2)) else { return };
    println!(
        "{} partitions: every node served again after {median:?} (median), {worst:?} (worst)",
        done.len()
    );
    assert_eq!(late, 0, "so many took longer than {SERVES_AGAIN:?} (QUORATE_SEED={seed})");
}
