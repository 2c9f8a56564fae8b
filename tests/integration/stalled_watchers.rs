//! Hundreds of watchers that never read their events must not exhaust the memory of a node or cause
//! an election.

use std::collections::VecDeque;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use quorate_client::{Client, Pipe};
use quorate_kv::ops::HistoryQuery;
use quorate_native::door::wire;
use quorate_native::door::wire::{Hello, RequestKind};
use quorate_zookeeper::realm::acl::OPEN;
use quorate_zookeeper::realm::ops::op;
use testkit::zk::{self, ZkClient};
use testkit::{Cluster, Node, TIMEOUT, put_op, quorate};

/// How much a node's memory may grow while the stalled watchers are connected.
const GROWTH_MAX_MIB: u64 = 256;

/// The number of keys under the watched prefix.
const KEYS: u64 = 1000;
const EVENT_BYTES: usize = 1 << 10;

const WATCHERS: usize = 500;
const WRITES_PER_SECOND: f64 = 2000.0;
const DURATION: Duration = Duration::from_secs(15);

/// The schedule of the writes, which all writers share.
struct Schedule {
    is_stopping: AtomicBool,
    /// The number of writes that have been scheduled.
    write_count: AtomicU64,
    started_at: Instant,
}

impl Schedule {
    /// Waits until the next write is due, and returns the index of the key to write. Returns `None`
    /// when the test is stopping.
    fn await_next_write(&self) -> Option<u64> {
        let write_number = self.write_count.fetch_add(1, Ordering::SeqCst);
        let due_at = Duration::from_secs_f64(write_number as f64 / WRITES_PER_SECOND);
        std::thread::sleep(due_at.saturating_sub(self.started_at.elapsed()));
        (!self.is_stopping.load(Ordering::SeqCst)).then_some(write_number % KEYS)
    }
}

#[test]
#[ignore = "slow: writes for 15 seconds"]
fn native_watchers_that_never_read_cost_little() {
    check_stalled_watchers(connect_native_watcher, generate_native_load);
}

#[test]
#[ignore = "slow: writes for 15 seconds"]
fn zookeeper_watchers_that_never_read_cost_little() {
    check_stalled_watchers(connect_zookeeper_watcher, generate_zookeeper_load);
}

fn check_stalled_watchers<W>(connect_watcher: fn(&Node) -> W, generate_load: fn(&Node, &Schedule)) {
    let cluster = Cluster::start_with(quorate(&[]), &["--memory", "512M"]);
    let nodes = cluster.nodes();
    let leader = cluster.node(cluster.leader());
    let read_epochs =
        || nodes.iter().map(|node| node.status()["epoch"].as_u64()).collect::<Vec<_>>();
    let epochs_before = read_epochs();
    let resident_kib_before: Vec<u64> = nodes.iter().map(|node| node.memory_kib("VmRSS")).collect();

    let _watchers: Vec<W> = (0..WATCHERS).map(|_| connect_watcher(&leader)).collect();
    let mut client =
        Client::connect(leader.client_config().timeout(Duration::from_secs(30))).unwrap();
    let schedule = Schedule {
        is_stopping: AtomicBool::new(false),
        write_count: AtomicU64::new(0),
        started_at: Instant::now(),
    };
    let result = std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| generate_load(&leader, &schedule));
        }
        let mut result = Ok(None);
        while result.is_ok() && schedule.started_at.elapsed() < DURATION {
            result = client.put(b"good", b"client").and_then(|_| client.get(b"good"));
            std::thread::sleep(Duration::from_millis(3));
        }
        schedule.is_stopping.store(true, Ordering::SeqCst);
        result
    });
    result.expect("a well-behaved client is served");
    assert_eq!(epochs_before, read_epochs(), "the cluster held an election");
    for (node, initial_kib) in nodes.iter().zip(resident_kib_before) {
        let growth_mib = (node.memory_kib("VmHWM") - initial_kib) >> 10;
        assert!(growth_mib < GROWTH_MAX_MIB, "node {} has grown by {growth_mib} MiB", node.id);
    }
}

fn connect_native_watcher(node: &Node) -> TcpStream {
    let mut stream = TcpStream::connect(node.address("native")).unwrap();
    let mut out = Vec::new();
    wire::put_frame(&mut out, RequestKind::Hello as u8, 0, &Hello::default().encode());
    let watch =
        HistoryQuery { key: b"big/".to_vec(), end: b"big0".to_vec(), ..HistoryQuery::default() };
    wire::put_frame(&mut out, RequestKind::Watch as u8, 1, &watch.encode());
    stream.write_all(&out).unwrap();
    stream.read_exact(&mut [0; 32]).unwrap(); // Read the `Welcome` frame and nothing after it.
    stream
}

fn generate_native_load(node: &Node, schedule: &Schedule) {
    let mut pipe = Pipe::connect(node.client_config().timeout(TIMEOUT)).unwrap();
    let mut in_flight = VecDeque::new();
    while let Some(key_number) = schedule.await_next_write() {
        in_flight.extend(
            pipe.start_write(&[put_op(format!("big/{key_number:04}"), [b'x'; EVENT_BYTES])]),
        );
        if in_flight.len() > 64 {
            let _ = pipe.finish(in_flight.pop_front().unwrap());
        }
    }
}

fn connect_zookeeper_watcher(node: &Node) -> ZkClient {
    const PERSISTENT_RECURSIVE: i32 = 1;
    let mut client = ZkClient::connect(node.address("zk")).unwrap();
    client.call(op::ADD_WATCH, &zk::record("/", &PERSISTENT_RECURSIVE.to_be_bytes())).unwrap();
    client
}

fn generate_zookeeper_load(node: &Node, schedule: &Schedule) {
    let mut client = ZkClient::connect(node.address("zk")).unwrap();
    let mut in_flight = 0;
    while let Some(key_number) = schedule.await_next_write() {
        // A ZooKeeper event carries no value, so use a long path to make it large.
        let path = format!("/{key_number:0EVENT_BYTES$}");
        // Send both `create` and `setData`, so that an event fires whether or not the znode already
        // exists.
        client.send(op::CREATE, &zk::create_record(&path, "x", OPEN)).unwrap();
        client.send(op::SET_DATA, &zk::set_record(&path, "x")).unwrap();
        in_flight += 2;
        while in_flight > 64 {
            client.receive().unwrap();
            in_flight -= 1;
        }
    }
}
