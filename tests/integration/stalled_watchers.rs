//! Measures what hundreds of stalled watchers, which never read their events, cost their node and the other clients. Covers the
//! native and ZooKeeper doors.

#[allow(dead_code, reason = "each binary of tests uses its part")]
mod support;

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use quorate_client::{Client, Config, Op, Pipe, Put};
use quorate_doors::native::wire::{self, Hello, RequestKind};
use quorate_realms::kv::ops::HistoryQuery;
use support::cluster::{Cluster, Node};
use support::env_or;

/// The limit for a node's memory growth after the stalled watchers connect.
const GROWTH_MAX_MIB: u64 = 256;

/// The number of keys under the watched prefix.
const KEYS: u64 = 1000;
const EVENT_BYTES: usize = 1 << 10;

/// How to connect a stalled watcher and how to generate its events, for one protocol.
struct Scenario {
    name: &'static str,
    connect_watcher: fn(&Node) -> TcpStream,
    generate_load: fn(&Node, &Shared),
}

struct Shared {
    stop: AtomicBool,
    /// Writes so far.
    written: AtomicU64,
    started_at: Instant,
    rate: u64,
}

impl Shared {
    /// Waits until the next write is due. Returns false when the test is stopping.
    fn await_next_write(&self) -> bool {
        let number = self.written.fetch_add(1, Ordering::SeqCst);
        let due_at = Duration::from_secs_f64(number as f64 / self.rate as f64);
        std::thread::sleep(due_at.saturating_sub(self.started_at.elapsed()));
        !self.stop.load(Ordering::SeqCst)
    }
}

#[test]
fn native_watchers_that_never_read_cost_little() {
    run(&Scenario { name: "native", connect_watcher: native_watcher, generate_load: native_load });
}

#[test]
fn zookeeper_watchers_that_never_read_cost_little() {
    run(&Scenario { name: "zookeeper", connect_watcher: zookeeper_watcher, generate_load: zookeeper_load });
}

fn run(scenario: &Scenario) {
    let (count, seconds) = (env_or("QUORATE_DEAF", 500), env_or("QUORATE_SECONDS", 15));
    let rate = env_or("QUORATE_RATE", 2000);
    let mut cluster = Cluster::start_with(&format!("deaf-{}", scenario.name), &["--memory", "512M"]);
    let leader = cluster.node(cluster.leader());
    let baseline = latencies(&leader, Duration::from_secs(3));
    let epochs = epochs(&cluster);
    let before: Vec<u64> = cluster.nodes().iter().map(resident_mib).collect();

    cluster.set_step("watching without reading");
    let watchers: Vec<TcpStream> = (0..count).map(|_| (scenario.connect_watcher)(&leader)).collect();
    let shared =
        Arc::new(Shared { stop: AtomicBool::new(false), written: AtomicU64::new(0), started_at: Instant::now(), rate });
    let mut peak = before.clone();
    let under_load = std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| (scenario.generate_load)(&leader, &shared));
        }
        let measurement = scope.spawn(|| latencies(&leader, Duration::from_secs(seconds)));
        while !measurement.is_finished() {
            let current = cluster.nodes().into_iter().map(|node| resident_mib(&node));
            peak.iter_mut().zip(current).for_each(|(peak, current)| *peak = current.max(*peak));
            std::thread::sleep(Duration::from_millis(50));
        }
        shared.stop.store(true, Ordering::SeqCst);
        measurement.join().unwrap()
    });
    drop(watchers);
    let growth: Vec<u64> = peak.iter().zip(&before).map(|(peak, before)| peak - before).collect();
    let after = self::epochs(&cluster);
    println!(
        "{count} deaf at the {} door, {} writes of {EVENT_BYTES} bytes in {seconds} s: MiB more {growth:?}, epochs {epochs:?} to \
         {after:?}, good client p50 {:?} p99 {:?} max {:?}, before p50 {:?} p99 {:?} max {:?}; {}",
        scenario.name,
        shared.written.load(Ordering::SeqCst),
        under_load.0,
        under_load.1,
        under_load.2,
        baseline.0,
        baseline.1,
        baseline.2,
        disconnect_metrics(&leader),
    );
    assert_eq!(epochs, after, "an election");
    assert!(growth.iter().all(|growth| *growth < GROWTH_MAX_MIB), "{growth:?} MiB more than before");
}

/// The node's metrics for forced disconnects and long turns.
fn disconnect_metrics(node: &Node) -> String {
    let page = support::cluster::get(node.admin, "/metrics");
    let is_relevant = |line: &&str| !line.starts_with('#') && (line.contains("_cut_") || line.contains("_longest"));
    page.lines().filter(is_relevant).collect::<Vec<_>>().join(", ")
}

fn epochs(cluster: &Cluster) -> Vec<Option<u64>> {
    cluster.nodes().iter().map(|node| node.status()?["epoch"].as_u64()).collect()
}

fn resident_mib(node: &Node) -> u64 {
    node.memory_kib("VmRSS") >> 10
}

/// The median, 99th percentile and maximum latency of a client that periodically writes and reads a key.
fn latencies(node: &Node, duration: Duration) -> (Duration, Duration, Duration) {
    let config = Config::new([node.native.clone()]).timeout(Duration::from_secs(30));
    let (mut client, start, mut samples) = (Client::connect(config).unwrap(), Instant::now(), Vec::new());
    while start.elapsed() < duration {
        let sent_at = Instant::now();
        client.put(b"good", b"client").unwrap();
        client.get(b"good").unwrap();
        samples.push(sent_at.elapsed());
        std::thread::sleep(Duration::from_millis(3));
    }
    samples.sort();
    (samples[samples.len() / 2], samples[samples.len() * 99 / 100], samples[samples.len() - 1])
}

fn native_watcher(node: &Node) -> TcpStream {
    let mut stream = TcpStream::connect(&node.native).unwrap();
    let mut out = Vec::new();
    wire::put_frame(&mut out, RequestKind::Hello as u8, 0, &Hello::default().encode());
    let watch = HistoryQuery { key: b"big/".to_vec(), end: b"big0".to_vec(), ..HistoryQuery::default() };
    wire::put_frame(&mut out, RequestKind::Watch as u8, 1, &watch.encode());
    stream.write_all(&out).unwrap();
    stream.read_exact(&mut [0; 32]).unwrap(); // Read the `Welcome` frame and nothing after it.
    stream
}

fn native_load(node: &Node, shared: &Shared) {
    let mut pipe = Pipe::connect(Config::new([node.native.clone()]).timeout(Duration::from_secs(30))).unwrap();
    let mut in_flight = std::collections::VecDeque::new();
    while shared.await_next_write() {
        let key = format!("big/{:04}", shared.written.load(Ordering::SeqCst) % KEYS).into_bytes();
        let put = Put { key, value: vec![b'x'; EVENT_BYTES], ..Put::default() };
        in_flight.extend(pipe.start_write(&[Op::Put(put)]));
        if in_flight.len() > 64 {
            let _ = pipe.finish(in_flight.pop_front().unwrap());
        }
    }
}

/// Builds a ZooKeeper frame: a length prefix, followed by the Jute-encoded parts.
fn zk_frame(parts: &[&[u8]]) -> Vec<u8> {
    let body = parts.concat();
    [&(body.len() as i32).to_be_bytes(), &body[..]].concat()
}

fn int(n: i32) -> [u8; 4] {
    n.to_be_bytes()
}

fn text(text: &[u8]) -> Vec<u8> {
    [&int(text.len() as i32), text].concat()
}

/// Opens a session with a timeout of 40 seconds.
fn connect_zookeeper(node: &Node) -> TcpStream {
    let native_addr = node.native.parse::<std::net::SocketAddr>().unwrap();
    let port = native_addr.port() - 7411 + 2181;
    let mut stream = TcpStream::connect((native_addr.ip(), port)).unwrap();
    let hello = zk_frame(&[&int(0), &[0; 8], &int(40_000), &[0; 8], &text(&[0; 16]), &[0]]);
    stream.write_all(&hello).unwrap();
    read_response(&mut stream);
    stream
}

fn read_response(stream: &mut TcpStream) -> Vec<u8> {
    let mut length = [0; 4];
    stream.read_exact(&mut length).unwrap();
    let mut body = vec![0; i32::from_be_bytes(length) as usize];
    stream.read_exact(&mut body).unwrap();
    body
}

/// Returns a path of `EVENT_BYTES`. A ZooKeeper event has no value, so only its path can make it large.
fn long_path(number: u64) -> Vec<u8> {
    let mut path = format!("/{:04}", number % KEYS).into_bytes();
    path.resize(EVENT_BYTES, b'x');
    path
}

fn zookeeper_watcher(node: &Node) -> TcpStream {
    let mut stream = connect_zookeeper(node);
    // addWatch on the root, persistent and recursive.
    stream.write_all(&zk_frame(&[&int(1), &int(106), &text(b"/"), &int(1)])).unwrap();
    read_response(&mut stream);
    stream
}

fn zookeeper_load(node: &Node, shared: &Shared) {
    let mut stream = connect_zookeeper(node);
    let open_acl = [&int(1)[..], &int(31), &text(b"world"), &text(b"anyone")].concat();
    let mut in_flight = 0;
    while shared.await_next_write() {
        let path = text(&long_path(shared.written.load(Ordering::SeqCst)));
        // Send both requests, so that an event fires in any case. If the znode exists, `create` fails, but `setData` succeeds.
        let create = zk_frame(&[&int(1), &int(1), &path, &text(b"x"), &open_acl, &int(0)]);
        let set = zk_frame(&[&int(1), &int(5), &path, &text(b"x"), &int(-1)]);
        stream.write_all(&[create, set].concat()).unwrap();
        in_flight += 2;
        while in_flight > 64 {
            read_response(&mut stream);
            in_flight -= 1;
        }
    }
}
