//! Nodes on small file systems: the log recycles its space, and on a full disk only commands that add data are refused, with an
//! error that names the reason. Nodes on a slow disk. The tests need root and loop devices, or control groups, and are skipped
//! without.

#[allow(dead_code, reason = "each binary of tests uses its part")]
mod support;

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use quorate_client::{Client, Config, Error, Op, Pipe, Put};
use quorate_realms::Status;
use support::cluster::{Cluster, Node, await_agreement};
use support::crowd::{Crowd, audit};
use support::slow_disk::SlowDisk;
use support::{setting, within};

const PATIENCE: Duration = Duration::from_secs(60);

fn skipped() {
    println!("skipped: mounting a small disk takes root and a loop device");
}

/// Regression: a node on 200 MB once accepted writes for less than a minute: its log filled the disk before the first snapshot, a
/// half-created segment took the rest, no snapshot found room, and a restart did not help.
#[test]
fn the_log_recycles_its_space_on_a_small_disk() {
    let Some(mut cluster) = Cluster::on_small_disks("small", 1, 200) else { return skipped() };
    let crowd = Crowd::start(cluster.servers(), 12, setting("QUORATE_SEED", 6));
    let disk = |status: &serde_json::Value, key: &str| status["disk"][key].as_u64().unwrap();
    // Each batch takes at least 16 KiB of log: together more than the disk has.
    let mut log = 0;
    while log < 300 {
        cluster.doing(format!("writing, after {log} MiB of log"));
        crowd.time_to_ack(PATIENCE);
        std::thread::sleep(Duration::from_millis(500));
        let status = cluster.node(1).status().expect("it answers");
        assert!(
            disk(&status, "bound") < 200 << 20 && disk(&status, "taken") <= disk(&status, "bound"),
            "{status}"
        );
        log = status["last"].as_u64().unwrap() >> 6;
    }
    cluster.doing("starting it again");
    cluster.kill(&[1]);
    cluster.restart(1);
    cluster.await_ready(&[1]);
    crowd.time_to_ack(PATIENCE);
    audit(&cluster.nodes(), &crowd.finish());
}

/// Other files fill all disks. Each door must refuse new data with an error that says why, and serve everything else. When there
/// is room again, writes are accepted.
#[test]
fn full_disks_refuse_new_data_and_nothing_else() {
    let Some(mut cluster) = Cluster::on_small_disks("refuse", 3, 250) else { return skipped() };
    let mut client = Client::connect(Config::new(cluster.servers())).unwrap();
    for n in 0..100u32 {
        client.put(&n.to_be_bytes(), &[1; 100]).unwrap();
    }
    let mut zk = ZooKeeper::connect(&cluster);
    assert_eq!(zk.create("/before"), 0);

    cluster.doing("filling all disks");
    let ballast: Vec<_> = cluster.disks.iter().map(|disk| disk.ballast()).collect();
    ballast.iter().for_each(|ballast| ballast.load());
    let refused =
        |client: &mut Client| client.put(b"more", &[2; 100]) == Err(Error::Refused(Status::DiskFull));
    within(PATIENCE, || refused(&mut client).then_some(())).expect("a refusal that says why");
    cluster.doing("working on full disks");
    let mut removed = 0u32;
    for round in 0..50u32 {
        assert!(refused(&mut client), "round {round}");
        assert!(client.delete(&round.to_be_bytes()).unwrap());
        assert!(client.get(&(round + 50).to_be_bytes()).unwrap().is_some());
        removed += 1;
    }
    assert_eq!(removed, 50);
    assert_eq!(zk.create("/more"), -1, "SYSTEMERROR, which all clients know");
    let mut another = ZooKeeper::connect(&cluster);
    assert_eq!(another.delete("/before"), 0);
    let leader = cluster.node(cluster.leader()).status().unwrap();
    assert_eq!(leader["disk"]["refuses"], true, "{leader}");

    cluster.doing("starting on full disks");
    cluster.kill(&[1, 2, 3]);
    (1..=3).for_each(|id| cluster.restart(id));
    cluster.await_ready(&[1, 2, 3]);
    within(PATIENCE, || client.get(&99u32.to_be_bytes()).ok()?).expect("a read after the restart");
    within(PATIENCE, || refused(&mut client).then_some(())).expect("still refused");

    cluster.doing("giving the room back");
    ballast.iter().for_each(|ballast| ballast.drop_off());
    within(PATIENCE, || client.put(b"more", &[2; 100]).ok()).expect("writes return");
}

/// Regression: the page files had taken the space that the image of a peer's checkpoint needs, so the member never caught up.
#[test]
fn a_member_fetches_the_largest_state_that_its_disk_is_planned_for() {
    let Some(mut cluster) = Cluster::on_small_disks("fetch", 3, 200) else { return skipped() };
    let (leader, away) = (cluster.leader(), cluster.follower());
    let mut client = Client::connect(Config::new([cluster.node(leader).native])).unwrap();
    let figure = |cluster: &Cluster, id, path| {
        within(PATIENCE, || cluster.node(id).status()?.pointer(path)?.as_u64()).expect(path)
    };
    let keys = (figure(&cluster, leader, "/disk/state_max") / 100 * 85) >> 15;
    // A write is refused while the leader drops history to make room.
    let mut overwrite = || {
        for key in 0..keys {
            within(PATIENCE, || client.put(&key.to_be_bytes(), &[1; 32 << 10]).ok())
                .expect("room for a write");
        }
    };
    (0..4).for_each(|_| overwrite());
    let last = figure(&cluster, leader, "/last");
    cluster.doing("writing without one member");
    cluster.kill(&[away]);
    (0..4).for_each(|_| overwrite());
    assert!(figure(&cluster, leader, "/base") > last, "the member could catch up from the log");

    cluster.doing("fetching the state");
    cluster.restart(away);
    cluster.await_ready(&[away]);
    await_agreement(&cluster.nodes());
    cluster.doing("writing a checkpoint beside the fetched image");
    (0..2).for_each(|_| overwrite());
    within(PATIENCE, || (figure(&cluster, away, "/checkpoint/completed") > 0).then_some(()))
        .expect("a checkpoint");
    await_agreement(&cluster.nodes());
}

/// Regression: with a follower's disk at 50 writes a second, its clients once got 77 answers where others got 3,100, since the
/// leader sent it only what its disk could take.
#[test]
fn a_slow_follower_disk_does_not_slow_its_clients() {
    const SECONDS: u64 = 8;
    let mut cluster = Cluster::start("slow");
    let slow = cluster.follower();
    let Some(_disk) = SlowDisk::under(&cluster.data_of(slow), cluster.node(slow).pid, 50) else {
        return println!("skipped: slowing a disk down takes root and control groups");
    };
    cluster.doing("writing through all nodes");
    let served = |node: &Node| {
        let mut client = Client::connect(Config::new(vec![node.native.clone()])).unwrap();
        let (begun, mut done) = (Instant::now(), 0u64);
        while begun.elapsed().as_secs() < SECONDS {
            client.put(&[node.id as u8, done as u8], &[1; 100]).unwrap();
            done += 1;
        }
        done
    };
    let nodes = cluster.nodes();
    let counts: Vec<(u64, u64)> = std::thread::scope(|scope| {
        let one = |node| scope.spawn(move || served(node));
        let clients: Vec<_> =
            nodes.iter().flat_map(|node| [(node.id, one(node)), (node.id, one(node))]).collect();
        clients.into_iter().map(|(id, client)| (id, client.join().unwrap())).collect()
    });
    let leader = cluster.leader();
    let of = |id: u64| counts.iter().filter(|(node, _)| *node == id).map(|(_, count)| count).sum::<u64>();
    let other = (1..=3).find(|&id| id != slow && id != leader).unwrap();
    println!("{} answers through the slow node, {} and {} through others", of(slow), of(other), of(leader));
    assert!(of(slow) * 10 >= of(other) * 8, "{counts:?}; the slow one is {slow}");
    await_agreement(&nodes);
}

/// For long runs: three nodes on 512 MB each, with 10,000 writes a second that overwrite 50 MB of data. None may be refused.
/// `scripts/soak disk [SECONDS]`.
#[test]
#[ignore = "takes as long as it is told to"]
fn small_disks_sustain_writes() {
    const KEYS: u64 = 50_000;
    const WRITERS: u64 = 8;
    let (seconds, rate) = (setting("QUORATE_SECONDS", 300), setting("QUORATE_RATE", 10_000));
    let Some(cluster) = Cluster::on_small_disks("soak", 3, 512) else { return skipped() };
    let (over, done, longest) = (AtomicBool::new(false), AtomicU64::new(0), AtomicU64::new(0));
    let begun = Instant::now();
    std::thread::scope(|scope| {
        for writer in 0..WRITERS {
            let (cluster, over, done, longest) = (&cluster, &over, &done, &longest);
            scope.spawn(move || {
                let mut pipe = Pipe::connect(Config::new(cluster.servers())).unwrap();
                let mut sent = 0u64;
                while !over.load(Ordering::Relaxed) {
                    // Sends the writes of ten milliseconds at a time.
                    let due = begun.elapsed().as_millis() as u64 / 10 * rate / 100 / WRITERS;
                    let mut tickets = Vec::new();
                    while sent < due && tickets.len() < 256 {
                        let key = (sent * WRITERS + writer) * 7_919 % KEYS;
                        let put = Put {
                            key: key.to_be_bytes().to_vec(),
                            value: vec![sent as u8; 1_000],
                            ..Put::default()
                        };
                        tickets.push(pipe.start_write(&[Op::Put(put)]).unwrap());
                        sent += 1;
                    }
                    let asked = Instant::now();
                    for ticket in tickets {
                        let reply = pipe.finish(ticket).expect("no write is lost");
                        assert_eq!(reply[..2], [0, 0], "refused after {:?}", begun.elapsed());
                        done.fetch_add(1, Ordering::Relaxed);
                    }
                    longest.fetch_max(asked.elapsed().as_millis() as u64, Ordering::Relaxed);
                    std::thread::sleep(Duration::from_millis(2));
                }
            });
        }
        while begun.elapsed().as_secs() < seconds {
            std::thread::sleep(Duration::from_secs(10));
            let disks: Vec<String> =
                cluster.nodes().iter().filter_map(|node| Some(node.status()?["disk"].to_string())).collect();
            let (done, longest) = (done.load(Ordering::Relaxed), longest.swap(0, Ordering::Relaxed));
            println!(
                "{:>5} s, {done} writes, longest wait {longest} ms; {}",
                begun.elapsed().as_secs(),
                disks.join(" ")
            );
        }
        over.store(true, Ordering::Relaxed);
    });
    let per_second = done.load(Ordering::Relaxed) / begun.elapsed().as_secs();
    println!("{per_second} writes/s over {seconds} s, none refused");
    assert!(per_second * 10 > rate * 8, "the machine is too slow for {rate} writes/s: pass QUORATE_RATE");
}

/// A minimal ZooKeeper client.
struct ZooKeeper {
    socket: TcpStream,
    xid: i32,
}

impl ZooKeeper {
    fn connect(cluster: &Cluster) -> ZooKeeper {
        let text = std::fs::read_to_string(cluster.dir.join("cluster.json")).unwrap();
        let value: serde_json::Value = serde_json::from_str(&text).unwrap();
        let at = value["nodes"][0]["zk"].as_str().unwrap().to_owned();
        let hello =
            [&[0; 12][..], &10_000i32.to_be_bytes(), &[0; 8], &16i32.to_be_bytes(), &[0; 16], &[0]].concat();
        let joined = within(PATIENCE, || {
            let socket = TcpStream::connect(&at).ok()?;
            socket.set_read_timeout(Some(PATIENCE)).ok()?;
            let mut zk = ZooKeeper { socket, xid: 0 };
            zk.send(&hello).ok()?;
            // A valid session has an id other than 0.
            (zk.receive().ok()?[8..16] != [0; 8]).then_some(zk)
        });
        joined.expect("a session")
    }

    fn send(&mut self, bytes: &[u8]) -> std::io::Result<()> {
        self.socket.write_all(&[&(bytes.len() as i32).to_be_bytes()[..], bytes].concat())
    }

    fn receive(&mut self) -> std::io::Result<Vec<u8>> {
        let mut length = [0; 4];
        self.socket.read_exact(&mut length)?;
        let mut bytes = vec![0; i32::from_be_bytes(length) as usize];
        self.socket.read_exact(&mut bytes)?;
        Ok(bytes)
    }

    /// Returns the error code of the answer.
    fn ask(&mut self, code: i32, record: &[u8]) -> i32 {
        self.xid += 1;
        self.send(&[&self.xid.to_be_bytes()[..], &code.to_be_bytes(), record].concat()).unwrap();
        let answer = self.receive().unwrap();
        assert_eq!(answer[..4], self.xid.to_be_bytes());
        i32::from_be_bytes(answer[12..16].try_into().unwrap())
    }

    fn create(&mut self, path: &str) -> i32 {
        let text = |text: &str| [&(text.len() as i32).to_be_bytes()[..], text.as_bytes()].concat();
        let acl = [&[0, 0, 0, 1, 0, 0, 0, 31][..], &text("world"), &text("anyone")].concat();
        self.ask(1, &[text(path), text("data"), acl, vec![0; 4]].concat())
    }

    fn delete(&mut self, path: &str) -> i32 {
        self.ask(
            2,
            &[&(path.len() as i32).to_be_bytes()[..], path.as_bytes(), &(-1i32).to_be_bytes()].concat(),
        )
    }
}
