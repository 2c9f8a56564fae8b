//! Hundreds of clients that watch data but never read their events, at both doors: what they cost their node and all other
//! clients.

#[allow(dead_code, reason = "each binary of tests uses its part")]
mod support;

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use quorate_client::{Client, Config, Op, Pipe, Put};
use quorate_doors::native::wire::{self, Ask, Hello};
use quorate_realms::kv::ops::History;
use support::cluster::{Cluster, Node};
use support::setting;

/// How much more memory a node may take than before these clients connected.
const MEMORY_MIB: u64 = 256;

/// Keys of the watched prefix, and the size of each event.
const KEYS: u64 = 1000;
const BYTES: usize = 1 << 10;

/// How the clients that never read connect, and how the events for them are caused.
struct Way {
    name: &'static str,
    deaf: fn(&Node) -> TcpStream,
    noise: fn(&Node, &Shared),
}

struct Shared {
    over: AtomicBool,
    /// Writes so far.
    written: AtomicU64,
    began: Instant,
    rate: u64,
}

impl Shared {
    /// Waits until another write is due; returns false at the end.
    fn next(&self) -> bool {
        let number = self.written.fetch_add(1, Ordering::SeqCst);
        let due = Duration::from_secs_f64(number as f64 / self.rate as f64);
        std::thread::sleep(due.saturating_sub(self.began.elapsed()));
        !self.over.load(Ordering::SeqCst)
    }
}

#[test]
fn native_watchers_that_never_read_cost_little() {
    run(&Way { name: "native", deaf: native_watcher, noise: native_noise });
}

#[test]
fn zookeeper_watchers_that_never_read_cost_little() {
    run(&Way { name: "zookeeper", deaf: zookeeper_watcher, noise: zookeeper_noise });
}

fn run(way: &Way) {
    let (count, seconds) = (setting("QUORATE_DEAF", 500), setting("QUORATE_SECONDS", 15));
    let rate = setting("QUORATE_RATE", 2000);
    let mut cluster = Cluster::start_with(&format!("deaf-{}", way.name), &["--memory", "512M"]);
    let leader = cluster.node(cluster.leader());
    let quiet = latencies(&leader, Duration::from_secs(3));
    let epochs = epochs(&cluster);
    let before: Vec<u64> = cluster.nodes().iter().map(resident).collect();

    cluster.doing("watching without reading");
    let deaf: Vec<TcpStream> = (0..count).map(|_| (way.deaf)(&leader)).collect();
    let shared = Arc::new(Shared {
        over: AtomicBool::new(false),
        written: AtomicU64::new(0),
        began: Instant::now(),
        rate,
    });
    let mut most = before.clone();
    let loud = std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| (way.noise)(&leader, &shared));
        }
        let good = scope.spawn(|| latencies(&leader, Duration::from_secs(seconds)));
        while !good.is_finished() {
            let now = cluster.nodes().into_iter().map(|node| resident(&node));
            most.iter_mut().zip(now).for_each(|(most, now)| *most = now.max(*most));
            std::thread::sleep(Duration::from_millis(50));
        }
        shared.over.store(true, Ordering::SeqCst);
        good.join().unwrap()
    });
    drop(deaf);
    let more: Vec<u64> = most.iter().zip(&before).map(|(most, before)| most - before).collect();
    let after = self::epochs(&cluster);
    println!(
        "{count} deaf at the {} door, {} writes of {BYTES} bytes in {seconds} s: MiB more {more:?}, epochs {epochs:?} to \
         {after:?}, good client p50 {:?} p99 {:?} max {:?}, before p50 {:?} p99 {:?} max {:?}; {}",
        way.name,
        shared.written.load(Ordering::SeqCst),
        loud.0,
        loud.1,
        loud.2,
        quiet.0,
        quiet.1,
        quiet.2,
        cut(&leader),
    );
    assert_eq!(epochs, after, "an election");
    assert!(more.iter().all(|more| *more < MEMORY_MIB), "{more:?} MiB more than before");
}

/// The node's counters of cut connections and long turns.
fn cut(node: &Node) -> String {
    let page = support::cluster::get(node.admin, "/metrics");
    let wanted =
        |line: &&str| !line.starts_with('#') && (line.contains("_cut_") || line.contains("_longest"));
    page.lines().filter(wanted).collect::<Vec<_>>().join(", ")
}

fn epochs(cluster: &Cluster) -> Vec<Option<u64>> {
    cluster.nodes().iter().map(|node| node.status()?["epoch"].as_u64()).collect()
}

/// In MiB.
fn resident(node: &Node) -> u64 {
    node.memory_kib("VmRSS") >> 10
}

/// The median, the 99th percentile and the maximum latency of a client that writes and reads now and then.
fn latencies(node: &Node, span: Duration) -> (Duration, Duration, Duration) {
    let config = Config::new([node.native.clone()]).timeout(Duration::from_secs(30));
    let (mut client, begin, mut all) = (Client::connect(config).unwrap(), Instant::now(), Vec::new());
    while begin.elapsed() < span {
        let sent = Instant::now();
        client.put(b"good", b"client").unwrap();
        client.get(b"good").unwrap();
        all.push(sent.elapsed());
        std::thread::sleep(Duration::from_millis(3));
    }
    all.sort();
    (all[all.len() / 2], all[all.len() * 99 / 100], all[all.len() - 1])
}

fn native_watcher(node: &Node) -> TcpStream {
    let mut stream = TcpStream::connect(&node.native).unwrap();
    let mut out = Vec::new();
    wire::put_frame(&mut out, Ask::Hello as u8, 0, &Hello::default().encode());
    let all = History { key: b"big/".to_vec(), end: b"big0".to_vec(), ..History::default() };
    wire::put_frame(&mut out, Ask::Watch as u8, 1, &all.encode());
    stream.write_all(&out).unwrap();
    stream.read_exact(&mut [0; 32]).unwrap(); // The welcome; the rest is never read.
    stream
}

fn native_noise(node: &Node, shared: &Shared) {
    let mut pipe =
        Pipe::connect(Config::new([node.native.clone()]).timeout(Duration::from_secs(30))).unwrap();
    let mut under_way = std::collections::VecDeque::new();
    while shared.next() {
        let key = format!("big/{:04}", shared.written.load(Ordering::SeqCst) % KEYS).into_bytes();
        let put = Put { key, value: vec![b'x'; BYTES], ..Put::default() };
        under_way.extend(pipe.start_write(&[Op::Put(put)]));
        if under_way.len() > 64 {
            let _ = pipe.finish(under_way.pop_front().unwrap());
        }
    }
}

/// Jute, encoded by hand: a length, then numbers and strings.
fn record(parts: &[&[u8]]) -> Vec<u8> {
    let body = parts.concat();
    [&(body.len() as i32).to_be_bytes(), &body[..]].concat()
}

fn int(n: i32) -> [u8; 4] {
    n.to_be_bytes()
}

fn text(text: &[u8]) -> Vec<u8> {
    [&int(text.len() as i32), text].concat()
}

/// Opens a session of 40 seconds.
fn zookeeper(node: &Node) -> TcpStream {
    let zk = node.native.parse::<std::net::SocketAddr>().unwrap();
    let port = zk.port() - 7411 + 2181;
    let mut stream = TcpStream::connect((zk.ip(), port)).unwrap();
    let hello = record(&[&int(0), &[0; 8], &int(40_000), &[0; 8], &text(&[0; 16]), &[0]]);
    stream.write_all(&hello).unwrap();
    answer(&mut stream);
    stream
}

fn answer(stream: &mut TcpStream) -> Vec<u8> {
    let mut length = [0; 4];
    stream.read_exact(&mut length).unwrap();
    let mut body = vec![0; i32::from_be_bytes(length) as usize];
    stream.read_exact(&mut body).unwrap();
    body
}

/// An event contains only its path, so the path is long.
fn long_path(number: u64) -> Vec<u8> {
    let mut path = format!("/{:04}", number % KEYS).into_bytes();
    path.resize(BYTES, b'x');
    path
}

fn zookeeper_watcher(node: &Node) -> TcpStream {
    let mut stream = zookeeper(node);
    // addWatch: persistent and recursive, from the root on.
    stream.write_all(&record(&[&int(1), &int(106), &text(b"/"), &int(1)])).unwrap();
    answer(&mut stream);
    stream
}

fn zookeeper_noise(node: &Node, shared: &Shared) {
    let mut stream = zookeeper(node);
    let open = [&int(1)[..], &int(31), &text(b"world"), &text(b"anyone")].concat();
    let mut under_way = 0;
    while shared.next() {
        let path = text(&long_path(shared.written.load(Ordering::SeqCst)));
        // If the node exists, the create fails and the write succeeds.
        let create = record(&[&int(1), &int(1), &path, &text(b"x"), &open, &int(0)]);
        let set = record(&[&int(1), &int(5), &path, &text(b"x"), &int(-1)]);
        stream.write_all(&[create, set].concat()).unwrap();
        under_way += 2;
        while under_way > 64 {
            answer(&mut stream);
            under_way -= 1;
        }
    }
}
