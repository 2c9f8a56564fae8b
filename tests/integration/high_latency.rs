//! A test of distant nodes, with a round-trip time of 10 ms, a gigabyte of state, and a high load.

#[allow(dead_code, reason = "each binary of tests uses its part")]
mod support;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use quorate_client::{Config, Op, Pipe, Put};
use support::cluster::{Node, QUORATE, request};
use support::delay_proxy::spawn_delay_proxy;
use support::ports::free_port;
use support::{env_or, poll_until};

const TIMEOUT: Duration = Duration::from_secs(300);
const VALUE_BYTES: usize = 1000;
const WRITERS: u64 = 8;

struct Server {
    child: Child,
    dir: PathBuf,
    args: Vec<String>,
    node: Node,
}

impl Server {
    /// Formats and starts a server that listens for peers on `peer`. `members` lists the advertised addresses of all members.
    fn new(root: &Path, id: u64, peer: SocketAddr, members: &str) -> Server {
        let dir = root.join(format!("node-{id}"));
        let (native, admin) = (free_port(), free_port());
        let flags = [
            ("node", id.to_string()),
            ("data", dir.display().to_string()),
            ("members", members.into()),
            ("cluster", "0123456789abcdef0123456789abcdef".into()),
            ("peer", peer.to_string()),
            ("native", native.to_string()),
            ("admin", admin.to_string()),
            ("zk", "off".into()),
            ("cores", "1".into()),
        ];
        let args: Vec<String> = flags.into_iter().flat_map(|(flag, value)| [format!("--{flag}"), value]).collect();
        format(&args, false);
        let child = serve(&args, &dir);
        let node = Node { id, pid: child.id() as i32, native: native.to_string(), admin, zk: None };
        Server { child, dir, args, node }
    }

    /// Restarts the server on an empty disk. Returns the new disk's incarnation.
    fn replace_disk(&mut self) -> String {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
        std::fs::remove_dir_all(&self.dir).unwrap();
        let output = format(&self.args, true);
        self.child = serve(&self.args, &self.dir);
        let incarnation = output.split("this is its incarnation ").nth(1).expect("its name");
        incarnation.lines().next().unwrap().to_owned()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn format(args: &[String], is_joining: bool) -> String {
    let mut command = Command::new(QUORATE);
    command.arg("format").args(is_joining.then_some("--join")).args(args);
    let output = command.output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

fn serve(args: &[String], dir: &Path) -> Child {
    let log = std::fs::File::options().create(true).append(true).open(dir.with_extension("log")).unwrap();
    Command::new(QUORATE).arg("serve").args(args).stdout(Stdio::null()).stderr(log).spawn().unwrap()
}

/// For each write, its scheduled time since the start of the load, and its latency in microseconds.
type LatencySamples = Vec<(Duration, u64)>;

/// Writes values of 100 bytes at a steady rate, regardless of their latency.
fn generate_load(servers: Vec<String>, keys: u64, rate: u64, stop: &AtomicBool, samples: &Mutex<LatencySamples>) {
    let started_at = Instant::now();
    std::thread::scope(|scope| {
        for writer in 0..WRITERS {
            let servers = servers.clone();
            scope.spawn(move || {
                let mut pipe = Pipe::connect(Config::new(servers)).unwrap();
                let (mut sent, mut own_samples) = (0, LatencySamples::new());
                while !stop.load(Ordering::Relaxed) {
                    let due_count = started_at.elapsed().as_millis() as u64 * rate / 1000 / WRITERS;
                    let mut request_ids = Vec::new();
                    while sent < due_count && request_ids.len() < 1024 {
                        let key = (sent * WRITERS + writer) * 7_919 % keys;
                        let put = Put { key: key.to_be_bytes().to_vec(), value: vec![1; 100], ..Put::default() };
                        request_ids.push((sent, pipe.start_write(&[Op::Put(put)]).unwrap()));
                        sent += 1;
                    }
                    for (index, request_id) in request_ids {
                        pipe.finish(request_id).expect("a majority is there");
                        let scheduled_at = Duration::from_micros(index * 1_000_000 * WRITERS / rate);
                        own_samples
                            .push((scheduled_at, started_at.elapsed().saturating_sub(scheduled_at).as_micros() as u64));
                    }
                    std::thread::sleep(Duration::from_millis(1));
                }
                samples.lock().unwrap().extend(own_samples);
            });
        }
    });
}

fn fill(servers: Vec<String>, keys: u64) {
    let mut pipe = Pipe::connect(Config::new(servers)).unwrap();
    let mut in_flight = std::collections::VecDeque::new();
    for first in (0..keys).step_by(200) {
        let put = |key: u64| Put { key: key.to_be_bytes().to_vec(), value: vec![7; VALUE_BYTES], ..Put::default() };
        let ops: Vec<Op> = (first..keys.min(first + 200)).map(|key| Op::Put(put(key))).collect();
        in_flight.push_back(pipe.start_write(&ops).unwrap());
        if in_flight.len() >= 32 {
            pipe.finish(in_flight.pop_front().unwrap()).unwrap();
        }
    }
    in_flight.into_iter().for_each(|request_id| drop(pipe.finish(request_id).unwrap()));
}

fn p99(samples: &LatencySamples, window: std::ops::Range<Duration>) -> u64 {
    let mut latencies: Vec<u64> =
        samples.iter().filter(|(time, _)| window.contains(time)).map(|(_, elapsed)| *elapsed).collect();
    latencies.sort_unstable();
    latencies[latencies.len() * 99 / 100]
}

/// Goal: a node with a replaced disk is a voter again within 3 minutes. Meanwhile the other nodes serve 30,000 writes per second,
/// and their p99 latency at most doubles.
#[test]
#[ignore = "takes minutes, and some gigabytes of disk"]
fn a_disk_is_replaced_under_load_with_high_network_latency() {
    let (rate, megabytes) = (env_or("QUORATE_RATE", 30_000), env_or("QUORATE_MEGABYTES", 1024));
    let delay = Duration::from_millis(env_or("QUORATE_ROUND_TRIP_MS", 10)) / 2;
    let root = tempfile::tempdir_in(concat!(env!("CARGO_MANIFEST_DIR"), "/target")).unwrap();
    let peers: Vec<SocketAddr> = (0..3).map(|_| free_port()).collect();
    let proxies: Vec<SocketAddr> = peers.iter().map(|peer| spawn_delay_proxy(*peer, delay)).collect();
    let members: Vec<String> = proxies.iter().zip(1..).map(|(addr, id)| format!("{id}={addr}")).collect();
    let members = members.join(",");
    let mut servers: Vec<Server> =
        peers.iter().zip(1..).map(|(peer, id)| Server::new(root.path(), id, *peer, &members)).collect();
    let leader = |servers: &[Server]| {
        let is_leader =
            |server: &&Server| server.node.status().is_some_and(|s| s["leader"].as_u64() == Some(server.node.id));
        servers.iter().find(is_leader).map(|server| server.node.id as usize - 1)
    };
    let leader_index = poll_until(TIMEOUT, || leader(&servers)).expect("a leader");
    poll_until(TIMEOUT, || servers.iter().all(|server| server.node.is_ready()).then_some(())).expect("all ready");
    let keys = megabytes * (1 << 20) / VALUE_BYTES as u64;
    let started_at = Instant::now();
    fill(vec![servers[leader_index].node.native.clone()], keys);
    println!("{keys} keys of {VALUE_BYTES} bytes in {:?}", started_at.elapsed());

    let victim = (leader_index + 1) % 3;
    let others: Vec<String> =
        servers.iter().filter(|s| s.node.id as usize != victim + 1).map(|s| s.node.native.clone()).collect();
    let (stop, samples) = (AtomicBool::new(false), Mutex::new(LatencySamples::new()));
    let (baseline, replace_time) = std::thread::scope(|scope| {
        scope.spawn(|| generate_load(others, keys, rate, &stop, &samples));
        let baseline = Duration::from_secs(env_or("QUORATE_SECONDS", 20));
        std::thread::sleep(baseline);
        let started_at = Instant::now();
        let incarnation = servers[victim].replace_disk();
        let rejoin_time = poll_until(TIMEOUT, || {
            let admin = servers[leader(&servers)?].node.admin;
            let (id, address) = (victim + 1, proxies[victim]);
            request(admin, "POST", &format!("/member/{id}?address={address}&incarnation={incarnation}"));
            let status = servers[leader(&servers)?].node.status()?;
            let member = status["members"].as_array()?.iter().find(|m| m["id"].as_u64() == Some(id as u64))?;
            (member["role"] == "voter" && member["incarnation"] == incarnation.as_str()).then(|| started_at.elapsed())
        });
        stop.store(true, Ordering::Relaxed);
        (baseline, rejoin_time)
    });
    let samples = samples.into_inner().unwrap();
    let end = replace_time.map_or(baseline + TIMEOUT, |elapsed| baseline + elapsed);
    // Skip the first quarter as warm-up.
    let p99_before = p99(&samples, baseline / 4..baseline);
    let p99_during = p99(&samples, baseline..end);
    println!(
        "round trips of {:?}, {rate} writes/s, {megabytes} MiB: a voter again after {replace_time:?}; p99 {p99_before} us before, \
         {p99_during} us meanwhile; {} writes",
        delay * 2,
        samples.len()
    );
    assert!(replace_time.is_some_and(|elapsed| elapsed < Duration::from_secs(180)), "{replace_time:?}");
    assert!(p99_during <= 2 * p99_before, "clients of the others wait more than twice as long");
}
