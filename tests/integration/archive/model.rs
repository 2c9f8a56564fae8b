//! Kills the leader, the archiver and the store under load, and compares restores to random times
//! with a model of the acknowledged writes.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use quorate_base::{Rng, prefix_range_end};
use quorate_client::{Client, Config, Delete, Range, Session};
use quorate_observe::date;
use testkit::s3::S3Server;
use testkit::{Cluster, Server, Signal, TIMEOUT, assert_contains, env_or, signal, wait_for};

use super::Archive;

type State = BTreeMap<Vec<u8>, Vec<u8>>;

enum Change {
    Put(String, String),
    DeletePrefix(String),
}

/// The leader has stamped the write between these two times.
struct Write {
    change: Change,
    sent_ms: u64,
    acknowledged_ms: u64,
}

fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as u64
}

/// Writes one change at a time, so the order is known. The client repeats a write until it is
/// acknowledged, and its session makes it take effect once.
fn write_until(config: Config, mut rng: Rng, should_stop: &AtomicBool) -> Vec<Write> {
    let mut client = wait_for("a client", || Client::connect(config.clone().timeout(TIMEOUT)).ok());
    let mut writes = Vec::new();

    while !should_stop.load(Ordering::Relaxed) {
        let prefix = format!("{}/", rng.below(10));
        let change = match rng.below(50) {
            0 => Change::DeletePrefix(prefix),
            key => Change::Put(format!("{prefix}{key}"), writes.len().to_string()),
        };

        let sent_ms = now_ms();
        match &change {
            Change::Put(key, value) => _ = client.put(key.as_bytes(), value.as_bytes()).unwrap(),
            Change::DeletePrefix(prefix) => {
                let (key, end) = (prefix.as_bytes().into(), prefix_range_end(prefix.as_bytes()));
                client.delete_range(Delete { key, end, ..Delete::default() }).unwrap();
            }
        }
        writes.push(Write { change, sent_ms, acknowledged_ms: now_ms() });
        std::thread::sleep(Duration::from_millis(1));
    }
    writes
}

fn state_after(writes: &[Write]) -> State {
    let mut state = State::new();
    for Write { change, .. } in writes {
        match change {
            Change::Put(key, value) => _ = state.insert(key.clone().into(), value.clone().into()),
            Change::DeletePrefix(prefix) => {
                state.retain(|key, _| !key.starts_with(prefix.as_bytes()))
            }
        }
    }
    state
}

/// Restores a node, and reads all its keys.
fn restored_state(archive: &Archive, point: &str) -> State {
    let dir = testkit::temp_dir();
    let mut server = Server::new(&dir.join("node"));
    archive.restore(server.set("disk", "200M"), &format!("--at {point}"));
    server.start();

    let all = server.client().range(Range { key: vec![0], end: vec![0], ..Range::default() });
    all.unwrap().kvs.into_iter().map(|kv| (kv.key, kv.value)).collect()
}

fn check_random_times(archive: &Archive, writes: &[Write], rng: &mut Rng, count: u64) {
    let first_ms = writes[0].sent_ms;
    let last_ms = writes[writes.len() - 1].sent_ms;

    for _ in 0..count {
        let time_ms = first_ms + rng.below(last_ms - first_ms - 1);
        let certain = writes.partition_point(|write| write.acknowledged_ms <= time_ms);
        let possible = writes.partition_point(|write| write.sent_ms <= time_ms);

        let time = date::format(time_ms);
        let state = restored_state(archive, &time);
        let count = (certain..=possible).find(|count| state == state_after(&writes[..*count]));
        let count = count.unwrap_or_else(|| panic!("{time}: not the state after write {certain}"));
        println!("{time}: {} keys, as after write {count} of {}", state.len(), writes.len());
    }
}

/// Runs `rounds` rounds of faults. `disturb_store` is one of them.
fn check_restores(archive: &Archive, rounds: u64, restores: u64, mut disturb_store: impl FnMut()) {
    let seed = env_or("QUORATE_SEED", now_ms());
    println!("QUORATE_SEED={seed}");
    let mut rng = Rng::new(seed);

    let cluster = Cluster::start();
    let follow = || archive.follow(&cluster.nodes(), "--snapshot-interval 2s");
    let mut archiver = follow();
    archive.await_state(&cluster.node(1));

    let should_stop = AtomicBool::new(false);
    let (config, writer_rng) =
        (cluster.client_config().exactly_once(Session::default()), Rng::new(seed + 1));
    let writes = std::thread::scope(|threads| {
        let writer = threads.spawn(|| write_until(config, writer_rng, &should_stop));
        let _stopper = StopOnDrop(&should_stop);
        let mut pause = || std::thread::sleep(Duration::from_millis(100 + rng.below(500)));

        for _ in 0..rounds {
            pause();
            let leader = cluster.leader();
            cluster.kill(&[leader]);
            pause();
            cluster.restart_and_wait(&[leader]);

            archiver.process.signal(Signal::KILL);
            pause();
            archiver = follow();
            archiver.await_log("continuing");

            // A new archiver begins with the first member.
            cluster.node(1).pause();
            archive.await_state(&cluster.node(2));
            signal(cluster.node(1).pid, Signal::CONT);

            disturb_store();
            archive.await_state(&cluster.node(2));
        }

        should_stop.store(true, Ordering::Relaxed);
        writer.join().unwrap()
    });

    archive.await_state(&cluster.node(cluster.leader()));
    archiver.stop();
    assert_eq!(archive.periods().len(), 1, "the archive has no gap");
    assert_contains(&archive.run("verify"), &["intact"]);

    assert_eq!(restored_state(archive, "latest"), state_after(&writes));
    check_random_times(archive, &writes, &mut rng, restores);
}

/// Ends the writer if the test fails.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
fn restores_from_a_folder_equal_the_acknowledged_writes() {
    check_restores(&Archive::in_folder(), 1, 4, || ());
}

#[test]
#[ignore = "needs SeaweedFS"]
fn restores_from_a_bucket_equal_the_acknowledged_writes() {
    let mut server = S3Server::start(&[]);
    check_restores(&Archive::in_bucket(&server).encrypted(), 3, 20, || server.restart());
}
