//! Tests of nodes on small or slow disks. The log must recycle its space. On a full disk, only commands that add data are
//! rejected, with an error that gives the reason. The tests are skipped without root and loop devices or cgroups.

#[allow(dead_code, reason = "each binary of tests uses its part")]
mod support;

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use quorate_client::{Client, Config, Error, Op, Pipe, Put};
use quorate_realms::Status;
use support::cluster::{Cluster, Node, await_agreement};
use support::slow_disk::SlowDisk;
use support::writers::{WriterPool, audit};
use support::{env_or, poll_until};

const TIMEOUT: Duration = Duration::from_secs(60);

fn print_skipped() {
    println!("skipped: mounting a small disk takes root and a loop device");
}

/// Regression: a node on a 200 MB disk accepted writes for less than a minute. Its log filled the disk before the first snapshot,
/// and a half-created segment took the remaining space. No snapshot could be written, and a restart did not help.
#[test]
fn the_log_recycles_its_space_on_a_small_disk() {
    let Some(mut cluster) = Cluster::on_small_disks("small", 1, 200) else { return print_skipped() };
    let writers = WriterPool::start(cluster.servers(), 12, env_or("QUORATE_SEED", 6));
    let disk = |status: &serde_json::Value, key: &str| status["disk"][key].as_u64().unwrap();
    // Write more log than the disk can hold. Each batch takes at least 16 KiB.
    let mut log_mib = 0;
    while log_mib < 300 {
        cluster.set_step(format!("writing, after {log_mib} MiB of log"));
        writers.time_to_ack(TIMEOUT);
        std::thread::sleep(Duration::from_millis(500));
        let status = cluster.node(1).status().expect("it answers");
        assert!(
            disk(&status, "limit_bytes") < 200 << 20 && disk(&status, "used_bytes") <= disk(&status, "limit_bytes"),
            "{status}"
        );
        log_mib = status["last"].as_u64().unwrap() >> 6;
    }
    cluster.set_step("starting it again");
    cluster.kill(&[1]);
    cluster.restart(1);
    cluster.await_ready(&[1]);
    writers.time_to_ack(TIMEOUT);
    audit(&cluster.nodes(), &writers.finish());
}

/// Other files fill all disks. Each door must reject new data with an error that gives the reason, and serve all other requests.
/// Writes must succeed again once space is freed.
#[test]
fn full_disks_reject_only_new_data() {
    let Some(mut cluster) = Cluster::on_small_disks("refuse", 3, 250) else { return print_skipped() };
    let mut client = Client::connect(Config::new(cluster.servers())).unwrap();
    for n in 0..100u32 {
        client.put(&n.to_be_bytes(), &[1; 100]).unwrap();
    }
    let mut zk = ZooKeeper::connect(&cluster);
    assert_eq!(zk.create("/before"), 0);

    cluster.set_step("filling all disks");
    let ballast: Vec<_> = cluster.disks.iter().map(|disk| disk.ballast()).collect();
    ballast.iter().for_each(|ballast| ballast.allocate());
    let is_rejected = |client: &mut Client| client.put(b"more", &[2; 100]) == Err(Error::Rejected(Status::DiskFull));
    poll_until(TIMEOUT, || is_rejected(&mut client).then_some(())).expect("a refusal that says why");
    cluster.set_step("working on full disks");
    let mut removed = 0u32;
    for round in 0..50u32 {
        assert!(is_rejected(&mut client), "round {round}");
        assert!(client.delete(&round.to_be_bytes()).unwrap());
        assert!(client.get(&(round + 50).to_be_bytes()).unwrap().is_some());
        removed += 1;
    }
    assert_eq!(removed, 50);
    assert_eq!(zk.create("/more"), -1, "SYSTEMERROR, which all clients know");
    let mut second_zk = ZooKeeper::connect(&cluster);
    assert_eq!(second_zk.delete("/before"), 0);
    let leader = cluster.node(cluster.leader()).status().unwrap();
    assert_eq!(leader["disk"]["rejects_writes"], true, "{leader}");

    cluster.set_step("starting on full disks");
    cluster.kill(&[1, 2, 3]);
    (1..=3).for_each(|id| cluster.restart(id));
    cluster.await_ready(&[1, 2, 3]);
    poll_until(TIMEOUT, || client.get(&99u32.to_be_bytes()).ok()?).expect("a read after the restart");
    poll_until(TIMEOUT, || is_rejected(&mut client).then_some(())).expect("still refused");

    cluster.set_step("giving the room back");
    ballast.iter().for_each(|ballast| ballast.remove());
    poll_until(TIMEOUT, || client.put(b"more", &[2; 100]).ok()).expect("writes return");
}

/// Regression: the page files had taken the space that the image of a peer's checkpoint needs, so the member never caught up.
#[test]
fn a_member_fetches_the_largest_state_that_its_disk_is_planned_for() {
    let Some(mut cluster) = Cluster::on_small_disks("fetch", 3, 200) else { return print_skipped() };
    let (leader, lagging) = (cluster.leader(), cluster.follower());
    let mut client = Client::connect(Config::new([cluster.node(leader).native])).unwrap();
    let status_number = |cluster: &Cluster, id, path| {
        poll_until(TIMEOUT, || cluster.node(id).status()?.pointer(path)?.as_u64()).expect(path)
    };
    let keys = (status_number(&cluster, leader, "/disk/state_max") / 100 * 85) >> 15;
    // Retry, because writes are rejected while the leader drops history to free space.
    let mut overwrite = || {
        for key in 0..keys {
            poll_until(TIMEOUT, || client.put(&key.to_be_bytes(), &[1; 32 << 10]).ok()).expect("room for a write");
        }
    };
    (0..4).for_each(|_| overwrite());
    let last = status_number(&cluster, leader, "/last");
    cluster.set_step("writing without one member");
    cluster.kill(&[lagging]);
    (0..4).for_each(|_| overwrite());
    assert!(status_number(&cluster, leader, "/base") > last, "the member could catch up from the log");

    cluster.set_step("fetching the state");
    cluster.restart(lagging);
    cluster.await_ready(&[lagging]);
    await_agreement(&cluster.nodes());
    cluster.set_step("writing a checkpoint beside the fetched image");
    (0..2).for_each(|_| overwrite());
    poll_until(TIMEOUT, || (status_number(&cluster, lagging, "/checkpoint/completed") > 0).then_some(()))
        .expect("a checkpoint");
    await_agreement(&cluster.nodes());
}

/// Regression: with a follower's disk limited to 50 writes per second, its clients got 77 responses while others got 3,100. The
/// leader replicated to that follower only as fast as its disk could write.
#[test]
fn a_slow_follower_disk_does_not_slow_its_clients() {
    const SECONDS: u64 = 8;
    let mut cluster = Cluster::start("slow");
    let slow = cluster.follower();
    let Some(_disk) = SlowDisk::throttle(&cluster.data_dir(slow), cluster.node(slow).pid, 50) else {
        return println!("skipped: slowing a disk down takes root and control groups");
    };
    cluster.set_step("writing through all nodes");
    let count_writes = |node: &Node| {
        let mut client = Client::connect(Config::new(vec![node.native.clone()])).unwrap();
        let (started_at, mut completed) = (Instant::now(), 0u64);
        while started_at.elapsed().as_secs() < SECONDS {
            client.put(&[node.id as u8, completed as u8], &[1; 100]).unwrap();
            completed += 1;
        }
        completed
    };
    let nodes = cluster.nodes();
    let counts: Vec<(u64, u64)> = std::thread::scope(|scope| {
        let spawn_client = |node| scope.spawn(move || count_writes(node));
        let clients: Vec<_> =
            nodes.iter().flat_map(|node| [(node.id, spawn_client(node)), (node.id, spawn_client(node))]).collect();
        clients.into_iter().map(|(id, client)| (id, client.join().unwrap())).collect()
    });
    let leader = cluster.leader();
    let writes_via = |id: u64| counts.iter().filter(|(node, _)| *node == id).map(|(_, count)| count).sum::<u64>();
    let other = (1..=3).find(|&id| id != slow && id != leader).unwrap();
    println!(
        "{} answers through the slow node, {} and {} through others",
        writes_via(slow),
        writes_via(other),
        writes_via(leader)
    );
    assert!(writes_via(slow) * 10 >= writes_via(other) * 8, "{counts:?}; the slow one is {slow}");
    await_agreement(&nodes);
}

/// A soak test, run by `scripts/soak disk [SECONDS]`. Three nodes with 512 MB each take 10,000 writes per second, which overwrite
/// 50 MB of data. No write may be rejected.
#[test]
#[ignore = "takes as long as it is told to"]
fn small_disks_sustain_writes() {
    const KEYS: u64 = 50_000;
    const WRITERS: u64 = 8;
    let (seconds, rate) = (env_or("QUORATE_SECONDS", 300), env_or("QUORATE_RATE", 10_000));
    let Some(cluster) = Cluster::on_small_disks("soak", 3, 512) else { return print_skipped() };
    let (stop, completed, max_wait_ms) = (AtomicBool::new(false), AtomicU64::new(0), AtomicU64::new(0));
    let started_at = Instant::now();
    std::thread::scope(|scope| {
        for writer in 0..WRITERS {
            let (cluster, stop, completed, max_wait_ms) = (&cluster, &stop, &completed, &max_wait_ms);
            scope.spawn(move || {
                let mut pipe = Pipe::connect(Config::new(cluster.servers())).unwrap();
                let mut sent = 0u64;
                while !stop.load(Ordering::Relaxed) {
                    // Send the writes in bursts, one every ten milliseconds.
                    let due_count = started_at.elapsed().as_millis() as u64 / 10 * rate / 100 / WRITERS;
                    let mut request_ids = Vec::new();
                    while sent < due_count && request_ids.len() < 256 {
                        let key = (sent * WRITERS + writer) * 7_919 % KEYS;
                        let put =
                            Put { key: key.to_be_bytes().to_vec(), value: vec![sent as u8; 1_000], ..Put::default() };
                        request_ids.push(pipe.start_write(&[Op::Put(put)]).unwrap());
                        sent += 1;
                    }
                    let sent_at = Instant::now();
                    for request_id in request_ids {
                        let reply = pipe.finish(request_id).expect("no write is lost");
                        assert_eq!(reply[..2], [0, 0], "refused after {:?}", started_at.elapsed());
                        completed.fetch_add(1, Ordering::Relaxed);
                    }
                    max_wait_ms.fetch_max(sent_at.elapsed().as_millis() as u64, Ordering::Relaxed);
                    std::thread::sleep(Duration::from_millis(2));
                }
            });
        }
        while started_at.elapsed().as_secs() < seconds {
            std::thread::sleep(Duration::from_secs(10));
            let disks: Vec<String> =
                cluster.nodes().iter().filter_map(|node| Some(node.status()?["disk"].to_string())).collect();
            let (completed, max_wait_ms) = (completed.load(Ordering::Relaxed), max_wait_ms.swap(0, Ordering::Relaxed));
            println!(
                "{:>5} s, {completed} writes, longest wait {max_wait_ms} ms; {}",
                started_at.elapsed().as_secs(),
                disks.join(" ")
            );
        }
        stop.store(true, Ordering::Relaxed);
    });
    let per_second = completed.load(Ordering::Relaxed) / started_at.elapsed().as_secs();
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
        let addr = value["nodes"][0]["zk"].as_str().unwrap().to_owned();
        let hello = [&[0; 12][..], &10_000i32.to_be_bytes(), &[0; 8], &16i32.to_be_bytes(), &[0; 16], &[0]].concat();
        let session = poll_until(TIMEOUT, || {
            let socket = TcpStream::connect(&addr).ok()?;
            socket.set_read_timeout(Some(TIMEOUT)).ok()?;
            let mut zk = ZooKeeper { socket, xid: 0 };
            zk.send(&hello).ok()?;
            // A valid session has an id other than 0.
            (zk.receive().ok()?[8..16] != [0; 8]).then_some(zk)
        });
        session.expect("a session")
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

    /// Sends a request and returns the error code of the response.
    fn call(&mut self, code: i32, record: &[u8]) -> i32 {
        self.xid += 1;
        self.send(&[&self.xid.to_be_bytes()[..], &code.to_be_bytes(), record].concat()).unwrap();
        let response = self.receive().unwrap();
        assert_eq!(response[..4], self.xid.to_be_bytes());
        i32::from_be_bytes(response[12..16].try_into().unwrap())
    }

    fn create(&mut self, path: &str) -> i32 {
        let text = |text: &str| [&(text.len() as i32).to_be_bytes()[..], text.as_bytes()].concat();
        let acl = [&[0, 0, 0, 1, 0, 0, 0, 31][..], &text("world"), &text("anyone")].concat();
        self.call(1, &[text(path), text("data"), acl, vec![0; 4]].concat())
    }

    fn delete(&mut self, path: &str) -> i32 {
        self.call(2, &[&(path.len() as i32).to_be_bytes()[..], path.as_bytes(), &(-1i32).to_be_bytes()].concat())
    }
}
