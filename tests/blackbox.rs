//! Real processes, killed, frozen and damaged under load. No acknowledged write may be lost, and every read is checked.
//!
//! `QUORATE_ROUNDS=30` makes the killing longer, `QUORATE_SEED=N` repeats a run.

#[allow(dead_code, reason = "each binary of tests uses its part")]
mod support;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use quorate_base::Rng;
use quorate_client::{Client, Config, Pipe, Query, Range};
use support::cluster::{Cluster, QUORATE};
use support::crowd::{Crowd, audit};
use support::small_disk::{Ballast, SmallDisk};
use support::{setting, within};

/// How long it may take until writes continue. An election takes one message if the leader died, and 0.9 to 1.8 s if it is silent
/// (`scripts/bench failover` measures both); the rest is for a slow and busy machine.
const RESUMES: Duration = Duration::from_secs(120);

fn pause(millis: u64) {
    std::thread::sleep(Duration::from_millis(millis));
}

/// Goal: `kill -9` of the leader, of a follower, and of all nodes, in turn, loses no data.
#[test]
fn acknowledged_writes_outlive_kills() {
    kill_in_turn(Cluster::start("kills"), setting("QUORATE_ROUNDS", 6));
}

/// Goal: the same holds in containers.
#[test]
fn acknowledged_writes_outlive_kills_where_io_uring_is_forbidden() {
    let cluster = Cluster::start_without_io_uring("forbidden");
    for id in 1..=3 {
        let said = cluster.log_of(id);
        assert!(said.contains("io_uring is filtered") && said.contains("epoll"), "{said}");
    }
    kill_in_turn(cluster, setting("QUORATE_ROUNDS", 3));
}

/// Goal: a ZooKeeper client of a follower does not notice the death of the leader. On a busy machine, an election may take too long
/// for that, so there are several attempts.
#[test]
fn a_zookeeper_connection_outlasts_an_election() {
    let cluster = Cluster::start("zk-election");
    let has_outlasted = (0..5).any(|nth| {
        let (leader, at) = (cluster.leader(), cluster.node(cluster.follower()).zk.unwrap());
        let mut keeper = within(RESUMES, || support::keeper::Keeper::connect(at)).expect("a session");
        cluster.kill(&[leader]);
        let result = keeper.create(&format!("/after-{nth}"), "the kill");
        cluster.restart(leader);
        cluster.await_ready(&[1, 2, 3]);
        result == Some(0)
    });
    assert!(has_outlasted, "each election closed the connection");
}

fn kill_in_turn(mut cluster: Cluster, rounds: u64) {
    let seed = setting("QUORATE_SEED", 1);
    let mut rng = Rng::new(seed);
    let crowd = Crowd::start(cluster.servers(), 6, rng.next_u64());
    for round in 1..=rounds {
        let victims = match round % 3 {
            1 => vec![cluster.leader()],
            2 => vec![cluster.follower()],
            _ => vec![1, 2, 3],
        };
        cluster.doing(format!("killing {victims:?} in round {round} of {rounds} (QUORATE_SEED={seed})"));
        pause(rng.between(200, 600));
        crowd.check();
        cluster.kill(&victims);
        if victims.len() < 3 {
            let gap = crowd.time_to_ack(RESUMES);
            println!("round {round}: {victims:?} killed, writes went on after {gap:?}");
        }
        // Some nodes return at once, others after they have missed much.
        pause(rng.below(2) * 300);
        victims.iter().for_each(|id| cluster.restart(*id));
        cluster.await_ready(&victims);
        crowd.time_to_ack(RESUMES);
    }
    cluster.doing("comparing nodes and books after the last round");
    let acks = crowd.acks();
    audit(&cluster.nodes(), &crowd.finish());
    println!("{acks} acknowledged writes are there after {rounds} rounds");
}

/// Goal: a frozen leader is replaced, and when it wakes up it neither returns old data nor loses any.
#[test]
fn a_frozen_leader_is_replaced_and_comes_back_as_a_follower() {
    let (rounds, seed) = (setting("QUORATE_ROUNDS", 6).div_ceil(3), setting("QUORATE_SEED", 2));
    let mut rng = Rng::new(seed);
    let mut cluster = Cluster::start("frozen");
    let crowd = Crowd::start(cluster.servers(), 6, rng.next_u64());
    for round in 1..=rounds {
        cluster.doing(format!("freezing the leader in round {round} of {rounds} (QUORATE_SEED={seed})"));
        pause(rng.between(200, 600));
        let frozen = cluster.node(cluster.leader());
        let others: Vec<u64> = (1..=3).filter(|id| *id != frozen.id).collect();
        let alone = Config::new([frozen.native.clone()]);
        let mut patient = within(RESUMES, || Pipe::connect(alone.clone()).ok()).expect("a healthy cluster");
        // The server list begins with the frozen node: the client must find another server by itself.
        let mut servers = vec![frozen.native.clone()];
        servers.extend(others.iter().map(|id| cluster.node(*id).native));
        let hasty = Config::new(servers).timeout(Duration::from_secs(1));
        let mut mover = within(RESUMES, || Client::connect(hasty.clone()).ok()).expect("a healthy cluster");
        let mark = format!("mark/{round}");
        within(RESUMES, || mover.put(mark.as_bytes(), b"before").ok()).expect("a healthy cluster");

        frozen.signal(libc::SIGSTOP);
        let begin = Instant::now();
        let heir = within(RESUMES, || cluster.leader_of(&others));
        let elected = begin.elapsed();
        let heir = heir.unwrap_or_else(|| panic!("no new leader {RESUMES:?} after node {} froze", frozen.id));
        crowd.time_to_ack(RESUMES);
        println!("round {round}: node {} frozen, {heir} leads after {elected:?}", frozen.id);
        let done = within(RESUMES, || mover.put(mark.as_bytes(), b"after").ok());
        done.expect("a client leaves a server that has fallen silent");
        // This request is in the frozen node's socket when it wakes up, and the node still believes that it leads.
        let query = Query::Range(Range { key: mark.clone().into_bytes(), ..Range::default() });
        let asked = patient.start_query(&query, false).unwrap();
        patient.flush().unwrap();
        frozen.signal(libc::SIGCONT);
        match patient.finish(asked) {
            Ok(reply) => assert!(
                reply.windows(5).any(|part| part == b"after"),
                "a linearizable read from the old leader came from the past: {:?}",
                String::from_utf8_lossy(&reply)
            ),
            Err(error) => println!("round {round}: the old leader answered: {error}"),
        }
        cluster.await_ready(&[frozen.id]);
        crowd.time_to_ack(RESUMES);
        crowd.check();
    }
    cluster.doing("comparing nodes and books after the last round");
    audit(&cluster.nodes(), &crowd.finish());
}

/// Goal: a byte that the disk returns wrong is detected, and the batch is repaired from the other nodes.
#[test]
fn a_flipped_byte_is_repaired_from_the_others() {
    let seed = setting("QUORATE_SEED", 3);
    let mut cluster = Cluster::start("flipped");
    let crowd = Crowd::start(cluster.servers(), 4, seed);
    within(RESUMES, || (crowd.acks() > 1_000).then_some(())).expect("many writes");
    let books = crowd.finish();
    let victim = cluster.follower();
    cluster.doing(format!("flipping a byte of node {victim} (QUORATE_SEED={seed})"));
    cluster.kill(&[victim]);
    let sure = &books[0].sure;
    let (key, (value, _)) = sure.iter().nth(sure.len() / 2).expect("many writes");
    let (file, at) = find(&cluster.data_of(victim), value).expect("the value is in a segment");
    let (sound, said) = inspect(&cluster, victim);
    assert!(sound, "a log that was only killed counts as damaged:\n{said}");
    flip(&file, at + 3);
    let (sound, said) = inspect(&cluster, victim);
    assert!(!sound && said.contains("UNKNOWN"), "`quorate log inspect` does not name the damage:\n{said}");
    cluster.doing(format!("repairing {} at byte {at}, in {}", String::from_utf8_lossy(key), file.display()));
    cluster.restart(victim);
    cluster.await_ready(&[victim]);
    audit(&cluster.nodes(), &books);
    assert!(cluster.log_of(victim).contains("a peer's copy"), "the damage was never noticed");
    let again = find(&cluster.data_of(victim), value);
    assert_eq!(again, Some((file, at)), "the batch was not written back to where it belongs");
}

/// Goal: a node with a full disk delays no other node, as a follower or as the leader, and returns when there is room.
#[test]
fn a_full_disk_stops_one_node_only() {
    let seed = setting("QUORATE_SEED", 4);
    let mut cluster = Cluster::start("full");
    let small = cluster.follower();
    cluster.doing(format!("giving node {small} a small disk"));
    cluster.kill(&[small]);
    let Some(disk) = SmallDisk::under(&cluster.data_of(small), &cluster.dir.join("small.img")) else {
        return println!("skipped: mounting a small disk takes root and a loop device");
    };
    let ballast = disk.ballast();
    cluster.disk = Some(disk);
    cluster.restart(small);
    cluster.await_ready(&[small]);
    let crowd = Crowd::start(cluster.servers(), 6, seed);
    for leads in [false, true] {
        // On a slow machine another node may be elected before the disk is full. Then this node fails as a follower, and the test
        // tries again.
        let seen = (0..8).any(|_| {
            let role = if leads { "leader" } else { "follower" };
            cluster.doing(format!("filling the disk of node {small}, the {role} (QUORATE_SEED={seed})"));
            let seen = fill(&cluster, small, &ballast, leads) == leads;
            crowd.time_to_ack(RESUMES);
            println!("the {role}'s disk is full, writes go on");
            cluster.kill(&[small]);
            ballast.drop_off();
            cluster.restart(small);
            cluster.await_ready(&[small]);
            seen
        });
        assert!(seen, "a leader whose log outgrows its disk makes way");
    }
    cluster.doing("comparing nodes and books, with room on every disk");
    audit(&cluster.nodes(), &crowd.finish());
}

/// Goal: a member with a new disk has no vote until the log names that disk, and then it votes again.
#[test]
fn a_replaced_disk_votes_again_once_the_log_names_it() {
    let seed = setting("QUORATE_SEED", 5);
    let mut cluster = Cluster::start("replaced");
    let crowd = Crowd::start(cluster.servers(), 6, seed);
    let (lost, leader) = (cluster.follower(), cluster.leader());
    let member = |cluster: &Cluster, at: u64| {
        let status = cluster.node(at).status()?;
        status["members"].as_array()?.iter().find(|m| m["id"].as_u64() == Some(lost)).cloned()
    };
    let before = within(RESUMES, || member(&cluster, leader)).expect("a member");
    cluster.doing(format!("replacing the disk of node {lost}"));
    cluster.kill(&[lost]);
    std::fs::remove_dir_all(cluster.data_of(lost)).unwrap();
    let mut command = Command::new(QUORATE);
    command.args(["format", "--join", "--config"]).arg(cluster.dir.join(format!("node-{lost}.toml")));
    let output = command.output().unwrap();
    let said = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let name =
        said.split("this is its incarnation ").nth(1).expect("its name").lines().next().unwrap().to_owned();
    cluster.restart(lost);
    // Long enough for the others to receive messages from a node that wrongly considers itself a voter.
    pause(1_000);
    let after = within(RESUMES, || member(&cluster, leader)).expect("a member");
    assert_eq!(after, before, "the members are what they were");
    crowd.time_to_ack(RESUMES);

    let address = before["address"].as_str().unwrap();
    let asked = within(RESUMES, || {
        cluster.post(cluster.leader(), &format!("/member/{lost}?address={address}&incarnation={name}"));
        let member = member(&cluster, cluster.leader())?;
        (member["role"] == "voter" && member["incarnation"] == name.as_str()).then_some(())
    });
    asked.expect("the new disk becomes the voter");
    crowd.time_to_ack(RESUMES);
    cluster.await_ready(&[lost]);
    // Its vote counts: with another member down, the majority needs it.
    cluster.doing("killing the leader, so that the new disk is needed");
    let gone = cluster.leader();
    cluster.kill(&[gone]);
    crowd.time_to_ack(RESUMES);
    cluster.restart(gone);
    cluster.await_ready(&[1, 2, 3]);
    audit(&cluster.nodes(), &crowd.finish());
}

/// Fills a node's disk and writes until the node reports that it is full. Returns true if it led and has handed leadership over.
fn fill(cluster: &Cluster, small: u64, ballast: &Ballast, leads: bool) -> bool {
    if leads {
        // Refused while the node lags, since it has just returned.
        let handed = within(RESUMES, || made_leader(cluster, small).then_some(()));
        handed.expect("leadership is handed over");
    }
    let told = full_times(cluster, small);
    ballast.load();
    // The node first fills its existing segments, up to half a gigabyte: the other writers alone would take long.
    let mut filler =
        within(RESUMES, || Client::connect(Config::new(cluster.servers())).ok()).expect("a healthy cluster");
    let full = within(5 * RESUMES, || {
        let _ = filler.put(b"mark/filler", &[7; 200_000]);
        // A snapshot may be the first to meet the full disk. Then the log uses its last segments, and the leader hands over after
        // these.
        let made_way = leads && cluster.log_of(small).contains("disk is full: transferring leadership");
        let failed = full_times(cluster, small) > told && cluster.leader() != small;
        (made_way || failed).then_some(made_way)
    });
    full.expect("its log outgrows its disk")
}

/// Returns whether a node leads; if not, leadership is transferred to it.
fn made_leader(cluster: &Cluster, id: u64) -> bool {
    let leads = cluster.leader() == id;
    if !leads {
        cluster.transfer_to(id);
        pause(200);
    }
    leads
}

/// A follower fails when it cannot append any more. A leader drops the snapshot that would make room, hands leadership over, and
/// then fails as a follower.
fn full_times(cluster: &Cluster, id: u64) -> usize {
    cluster.log_of(id).matches("No space left on device").count()
}

/// Whether `quorate log inspect` finds a stopped node's log intact, and its output.
fn inspect(cluster: &Cluster, id: u64) -> (bool, String) {
    let mut command = Command::new(QUORATE);
    let output = command.args(["log", "inspect"]).arg(cluster.data_of(id)).output().unwrap();
    (output.status.success(), String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Finds the file and offset of some bytes in a data directory.
fn find(dir: &Path, bytes: &[u8]) -> Option<(PathBuf, usize)> {
    let files = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    files.filter(|path| path.is_file()).find_map(|path| {
        let held = std::fs::read(&path).unwrap();
        let finder = |at: &usize| held[*at..].starts_with(bytes);
        let first = (0..held.len()).filter(|at| held[*at] == bytes[0]).find(finder);
        first.map(|at| (path, at))
    })
}

fn flip(file: &Path, at: usize) {
    use std::os::unix::fs::FileExt;
    let file = std::fs::File::options().read(true).write(true).open(file).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, at as u64).unwrap();
    file.write_all_at(&[byte[0] ^ 0x10], at as u64).unwrap();
    file.sync_all().unwrap();
}
