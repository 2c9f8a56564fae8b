//! Contract tests, which run against every I/O runtime.

use std::collections::BTreeMap;
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use quorate_base::channel::{Rx, Tx, channel_with_waker};
use quorate_base::ports::{CloseReason, DiskEvent, Endpoints, File, Listener, NetEvent, Turn};
use quorate_base::{Block, ConnId, Index, Nanos, Rng, SendBuffer, SharedBytes};
use quorate_observe::LoopCounters;
use quorate_pipeline::stage_group::{Ports, StageGroup};
use testkit::{TIMEOUT, wait_for, wait_until};

use crate::Runtime;
use crate::{DataDir, LoopSetup, LoopWaker, run};

mod datagrams;
mod disk;
mod eviction;
mod peers;

const RUNTIMES: [Runtime; 2 + cfg!(feature = "glommio") as usize] = [
    Runtime::IoUring,
    Runtime::Epoll,
    #[cfg(feature = "glommio")]
    Runtime::Glommio,
];

/// The events that a test checks, in order.
#[derive(Clone, Default)]
struct EventLog(Arc<Mutex<Vec<String>>>);

impl EventLog {
    fn push(&self, line: impl Into<String>) {
        self.0.lock().unwrap().push(line.into());
    }

    fn lines(&self) -> Vec<String> {
        self.0.lock().unwrap().clone()
    }

    /// Waits until `count` lines begin with `prefix`.
    fn wait_for(&self, count: usize, prefix: &str) {
        let is_logged =
            || self.lines().iter().filter(|line| line.starts_with(prefix)).count() >= count;
        let result = testkit::poll_until(TIMEOUT, || is_logged().then_some(()));
        assert!(result.is_some(), "not {count} times {prefix:?}: {:?}", self.lines());
    }
}

/// The listener whose connections `TestStage` simply echoes. The constants below name listeners
/// with other behaviours.
const ECHO: Listener = Listener { door: 0, index: 0 };
/// The listener whose connections are echoed, but paused for 50 ms after every 100,000 bytes.
const PAUSING: Listener = Listener { door: 0, index: 1 };
/// The listener whose connections get one response and are then closed. The response has 100 bytes
/// if the first byte of the input is 1, and a megabyte otherwise.
const CLOSING: Listener = Listener { door: 0, index: 2 };
/// The listener whose connections never get a response, and are paused for 100 ms after each input.
const SILENT: Listener = Listener { door: 0, index: 3 };

/// A stage group that exercises the runtime and logs its events.
#[derive(Default)]
struct TestStage {
    conns: BTreeMap<ConnId, Connection>,
    dials: Vec<SocketAddr>,
    /// The address that the stage dials when it first receives bytes from a peer.
    dial_on_peer_data: Option<SocketAddr>,
    /// Disk operations, executed one after the other.
    script: Vec<DiskOp>,
    /// The number of disk operations that must complete before the next step of `script`.
    pending_ops: usize,
    inbox: Option<Rx<u32>>,
    /// The deadline of a one-shot timer.
    timer: Option<Nanos>,
    log: EventLog,
    is_stopping: bool,
    /// The client on whose behalf the stage has sent a datagram to another server.
    relay_client: Option<Endpoints>,
}

#[derive(Default)]
struct Connection {
    listener: Option<Listener>,
    received: Vec<u8>,
    spare_buffer: Option<Vec<u8>>,
    is_sending: bool,
    bytes_since_pause: usize,
    resume_at: Option<Nanos>,
}

enum DiskOp {
    Create(File, u64),
    Write(File, u64, Block),
    Truncate(File, u64),
    /// Concurrent writes, which may complete in any order.
    Writes(Vec<(File, u64, Block)>),
    Read(File, u64, usize),
    Remove(File),
}

impl TestStage {
    fn flush<P: Ports>(&mut self, conn: ConnId, ports: &mut P) {
        let Some(state) = self.conns.get_mut(&conn) else { return };
        if state.is_sending || state.received.is_empty() {
            return;
        }
        let spare_buffer = state.spare_buffer.take().unwrap_or_default();
        assert!(spare_buffer.is_empty(), "the returned buffer is not empty");
        state.is_sending = true;
        // Large input is echoed as a mix of copied and shared slices.
        let page = SharedBytes::from(std::mem::take(&mut state.received));
        let mut buffer = SendBuffer::from(spare_buffer);
        page.chunks(16_500)
            .flat_map(|chunk| chunk.chunks(16_400))
            .for_each(|bytes| buffer.append(bytes, Some(&page)));
        ports.send_vectored(conn, buffer);
    }

    fn run_next_op<P: Ports>(&mut self, ports: &mut P) {
        if self.script.is_empty() {
            self.log.push("script done");
            return;
        }
        self.pending_ops = 1;
        match self.script.remove(0) {
            DiskOp::Create(file, len) => ports.create(1, file, len),
            DiskOp::Write(file, offset, block) => ports.write(1, file, offset, block),
            DiskOp::Writes(writes) => {
                self.pending_ops = writes.len();
                (1..).zip(writes).for_each(|(token, (file, offset, block))| {
                    ports.write(token, file, offset, block)
                });
            }
            DiskOp::Read(file, offset, len) => ports.read(1, file, offset, len),
            DiskOp::Truncate(file, len) => ports.truncate(1, file, len),
            DiskOp::Remove(file) => ports.remove(1, file),
        }
    }
}

impl StageGroup for TestStage {
    fn on_net<P: Ports>(&mut self, now: Nanos, event: NetEvent<'_>, ports: &mut P) {
        match event {
            NetEvent::Accepted { conn, listener, from, .. } => {
                assert!(from.ip().is_loopback() && from.port() != 0);
                self.conns
                    .insert(conn, Connection { listener: Some(listener), ..Connection::default() });
                self.log.push(format!("accepted by {}", listener.index));
            }
            NetEvent::Dialled { token, conn, .. } => {
                self.conns.insert(conn, Connection::default());
                self.log.push(format!("dialled {token}"));
                ports.send(conn, b"hello".to_vec());
                self.conns.get_mut(&conn).unwrap().is_sending = true;
            }
            NetEvent::DialFailed { token, reason } => {
                self.log.push(format!("dial {token} {reason:?}"))
            }
            NetEvent::Bytes { conn, bytes } => {
                let state = self.conns.get_mut(&conn).expect("bytes only while open");
                assert!(state.resume_at.is_none(), "bytes during a pause");
                state.received.extend_from_slice(bytes);
                state.bytes_since_pause += bytes.len();
                match state.listener {
                    Some(Listener::PEERS) => self.dials.extend(self.dial_on_peer_data.take()),
                    Some(ECHO) if bytes == b"!" => ports.mark_authenticated(conn),
                    Some(PAUSING) if state.bytes_since_pause > 100_000 => {
                        state.bytes_since_pause = 0;
                        state.resume_at = Some(now.plus(Nanos::from_millis(50)));
                        ports.pause(conn, true);
                    }
                    Some(CLOSING) => {
                        ports.send(conn, vec![7; if bytes[0] == 1 { 100 } else { 1 << 20 }]);
                        ports.close(conn);
                        self.conns.remove(&conn);
                    }
                    Some(SILENT) => {
                        state.resume_at = Some(now.plus(Nanos::from_millis(100)));
                        ports.pause(conn, true);
                    }
                    _ => {}
                }
            }
            NetEvent::Sent { conn, buffer } => {
                let state = self.conns.get_mut(&conn).expect("no event follows `Closed`");
                assert!(buffer.is_empty() && std::mem::take(&mut state.is_sending));
                state.spare_buffer = Some(buffer);
            }
            NetEvent::Datagrams { listener, datagrams } => {
                self.on_datagrams(listener, datagrams, ports)
            }
            NetEvent::Closed { conn, reason } => {
                let state = self.conns.remove(&conn).expect("a connection closes only once");
                let received_bytes =
                    if state.listener == Some(SILENT) { state.received.len() } else { 0 };
                self.log.push(format!("ended {reason:?} {received_bytes}"));
            }
        }
    }

    fn on_disk<P: Ports>(&mut self, _: Nanos, event: DiskEvent, ports: &mut P) {
        let (line, result) = match event {
            DiskEvent::Written { token, result } => (format!("written {token}"), result),
            DiskEvent::Created { result, .. } => ("created".into(), result),
            DiskEvent::Removed { result, .. } => ("removed".into(), result),
            DiskEvent::Read { result: Ok(block), .. } => (
                format!("read {} {:x}", block.len(), quorate_base::checksum::crc32c(&block)),
                Ok(()),
            ),
            DiskEvent::Read { result: Err(e), .. } => ("read".into(), Err(e)),
        };
        self.log.push(result.map_or_else(|e| e.to_string(), |()| line));
        self.pending_ops -= 1;
        if self.pending_ops == 0 {
            self.run_next_op(ports);
        }
    }

    fn turn<P: Ports>(&mut self, now: Nanos, ports: &mut P) -> Turn {
        (0..)
            .zip(std::mem::take(&mut self.dials))
            .for_each(|(token, address)| ports.dial(token, address));
        if !self.script.is_empty() && self.log.0.lock().unwrap().is_empty() {
            self.log.push("script");
            self.run_next_op(ports);
        }
        while let Some(n) = self.inbox.as_mut().and_then(Rx::try_recv) {
            self.log.push(format!("message {n}"));
        }
        if self.timer.is_some_and(|time| time <= now) {
            self.timer = None;
            self.log.push("timer");
        }
        let mut deadline = self.timer.unwrap_or(Nanos::MAX);
        for conn in self.conns.keys().copied().collect::<Vec<_>>() {
            let state = self.conns.get_mut(&conn).unwrap();
            match state.resume_at {
                Some(time) if time <= now => {
                    state.resume_at = None;
                    ports.pause(conn, false);
                }
                Some(time) => deadline = deadline.min(time),
                None => {}
            }
            if state.listener != Some(SILENT) {
                self.flush(conn, ports);
            }
        }
        Turn { has_more_work: false, deadline }
    }

    fn on_wake(&mut self) {}

    fn is_quiet(&mut self) -> bool {
        false
    }

    fn is_blocked_on_send(&self) -> bool {
        self.conns.values().any(|state| state.is_sending && !state.received.is_empty())
    }

    fn on_stop(&mut self, _: Nanos) {
        self.is_stopping = true;
    }

    fn is_done(&self) -> bool {
        self.is_stopping
            || self.log.0.lock().unwrap().last().is_some_and(|line| line == "script done")
    }
}

/// A `TestStage` on its own thread, with a listener of each kind.
struct Harness {
    waker: Arc<LoopWaker>,
    echo: SocketAddr,
    pausing: SocketAddr,
    closing: SocketAddr,
    silent: SocketAddr,
    log: EventLog,
    thread: JoinHandle<TestStage>,
}

fn start_harness(
    runtime: Runtime,
    stage: TestStage,
    configure: impl FnOnce(&mut LoopSetup),
) -> Harness {
    let waker = LoopWaker::new().unwrap();
    let mut setup = LoopSetup::new(waker.clone());
    let [echo, pausing, closing, silent] = [ECHO, PAUSING, CLOSING, SILENT].map(|listener_id| {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        setup.listeners.push((listener_id, listener));
        address
    });
    configure(&mut setup);
    let log = stage.log.clone();
    let thread = std::thread::spawn(move || run(runtime, setup, stage).unwrap());
    Harness { waker, echo, pausing, closing, silent, log, thread }
}

impl Harness {
    fn stop(self) -> Vec<String> {
        self.waker.stop();
        self.thread.join().unwrap().log.lines()
    }
}

fn connect(address: SocketAddr) -> TcpStream {
    let stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream
}

fn random_bytes(seed: u64, len: usize) -> Vec<u8> {
    let mut rng = Rng::new(seed);
    (0..len).map(|_| rng.next_u64() as u8).collect()
}

/// Writes on a separate thread while reading the echo, so that the buffers in both directions fill
/// up.
fn round_trip(address: SocketAddr, bytes: &[u8]) {
    let mut stream = connect(address);
    std::thread::scope(|s| {
        let mut writer = stream.try_clone().unwrap();
        s.spawn(move || writer.write_all(bytes).unwrap());
        let mut echo = vec![0; bytes.len()];
        stream.read_exact(&mut echo).unwrap();
        assert!(echo == bytes, "bytes were lost, repeated or swapped");
    });
}

/// Returns a connection that the stage serves. Retries because the slots of earlier connections may
/// not be free yet.
fn connect_until_served(address: SocketAddr) -> TcpStream {
    wait_for("a connection that is not rejected", || {
        let mut stream = connect(address);
        stream.write_all(b"x").and_then(|()| stream.read_exact(&mut [0])).ok().map(|()| stream)
    })
}

#[test]
fn bytes_come_back_in_order_also_when_sends_are_partial() {
    for runtime in RUNTIMES {
        let harness = start_harness(runtime, TestStage::default(), |_| {});
        let bytes = random_bytes(1, 8 << 20);
        std::thread::scope(|s| {
            for n in 0..4 {
                let bytes = &bytes;
                let echo = harness.echo;
                s.spawn(move || round_trip(echo, &bytes[..bytes.len() >> n]));
            }
        });
        harness.stop();
    }
}

#[test]
fn few_receive_buffers_are_enough() {
    for runtime in RUNTIMES {
        let harness = start_harness(runtime, TestStage::default(), |setup| setup.buffer_count = 2);
        let bytes = random_bytes(2, 1 << 20);
        std::thread::scope(|s| {
            (0..8).for_each(|_| drop(s.spawn(|| round_trip(harness.echo, &bytes))));
        });
        harness.stop();
    }
}

#[test]
fn pausing_delays_input_without_losing_it() {
    for runtime in RUNTIMES {
        let harness = start_harness(runtime, TestStage::default(), |_| {});
        let started_at = Instant::now();
        round_trip(harness.pausing, &random_bytes(3, 2 << 20));
        assert!(started_at.elapsed() > Duration::from_millis(100), "the connection was not paused");
        harness.stop();
    }
}

#[test]
fn a_paused_connection_delivers_all_bytes_before_it_ends() {
    for runtime in RUNTIMES {
        let harness = start_harness(runtime, TestStage::default(), |_| {});
        let mut stream = connect(harness.silent);
        for _ in 0..50 {
            stream.write_all(&[1; 1000]).unwrap();
        }
        drop(stream);
        harness.log.wait_for(1, "ended");
        let log = harness.stop();
        assert_eq!(log, ["accepted by 3", "ended Closed 50000"]);
    }
}

#[test]
fn a_close_flushes_pending_output() {
    for runtime in RUNTIMES {
        let harness = start_harness(runtime, TestStage::default(), |_| {});
        for _ in 0..20 {
            let mut stream = connect(harness.closing);
            // Send more than the stage reads. Unread bytes must not turn the close into a reset.
            stream.write_all(&[0; 50_000]).unwrap();
            let mut input = Vec::new();
            stream.read_to_end(&mut input).unwrap();
            assert_eq!(input.len(), 1 << 20);
        }
        let log = harness.stop();
        assert!(
            log.iter().all(|line| line == "accepted by 2"),
            "an event followed the close: {log:?}"
        );
    }
}

#[test]
fn a_connection_closes_right_after_a_short_final_message() {
    for runtime in RUNTIMES {
        let harness = start_harness(runtime, TestStage::default(), |_| {});
        let time_close = || {
            let mut stream = connect(harness.closing);
            stream.write_all(&[1]).unwrap();
            let mut received = Vec::new();
            let started_at = Instant::now();
            stream.read_to_end(&mut received).unwrap();
            assert_eq!(received.len(), 100);
            started_at.elapsed()
        };
        // If the close waited for another event, every attempt would be slow. Several attempts
        // allow for a busy machine.
        wait_until("a close does not wait for another event", || {
            time_close() < Duration::from_millis(4)
        });
        harness.stop();
    }
}

/// Echoing a message takes about one system call. The kernel posts a completion for each send,
/// usually before the loop sleeps, and that completion alone must not cause another loop iteration.
#[test]
fn a_round_trip_costs_one_io_uring_enter() {
    if !io_uring::IoUring::new(1).is_ok_and(|ring| ring.params().is_feature_min_timeout()) {
        return; // Requires Linux 6.12 or later.
    }
    let counters = Arc::new(LoopCounters::default());
    let harness = start_harness(Runtime::IoUring, TestStage::default(), |setup| {
        setup.counters = counters.clone()
    });
    let mut stream = connect(harness.echo);
    stream.set_nodelay(true).unwrap();
    for n in 0..200u8 {
        stream.write_all(&[n; 100]).unwrap();
        let mut echo = [0; 100];
        stream.read_exact(&mut echo).unwrap();
        assert_eq!(echo, [n; 100]);
    }
    harness.stop();
    assert!(counters.syscalls.read() < 300, "{} calls for 200 messages", counters.syscalls.read());
}

#[test]
fn reused_slots_get_new_ids() {
    for runtime in RUNTIMES {
        let harness =
            start_harness(runtime, TestStage::default(), |setup| setup.limit_connections(3));
        (0..50).for_each(|_| drop(connect_until_served(harness.echo)));
        let log = harness.stop();
        assert_eq!(log.iter().filter(|line| *line == "accepted by 0").count(), 50);
    }
}

#[test]
fn a_full_table_rejects_connections_and_recovers() {
    for runtime in RUNTIMES {
        let harness =
            start_harness(runtime, TestStage::default(), |setup| setup.limit_connections(2));
        let first_clients =
            [connect_until_served(harness.echo), connect_until_served(harness.echo)];
        let mut third_client = connect(harness.echo);
        let result = third_client.read(&mut [0]).map_err(|error| error.kind());
        assert!(
            matches!(result, Ok(0) | Err(ErrorKind::ConnectionReset)),
            "a third client was accepted: {result:?}"
        );
        drop(first_clients);
        connect_until_served(harness.echo);
        harness.stop();
    }
}

#[test]
fn dials_distinguish_refused_from_lost() {
    for runtime in RUNTIMES {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let closed_port = testkit::free_port();
        // A listener with a full backlog ignores new connections, like an unreachable host.
        let (unreachable_address, _listener, _backlog) = full_listener();
        let dials = vec![listener.local_addr().unwrap(), closed_port, unreachable_address];
        let stage = TestStage { dials, ..TestStage::default() };
        let harness =
            start_harness(runtime, stage, |setup| setup.dial_timeout = Nanos::from_millis(300));
        let (mut stream, _) = listener.accept().unwrap();
        let mut hello = [0; 5];
        stream.read_exact(&mut hello).unwrap();
        assert_eq!(&hello, b"hello");
        drop(stream);
        harness.log.wait_for(4, "");
        let mut log = harness.stop();
        log.sort();
        assert_eq!(log, ["dial 1 Refused", "dial 2 Broken", "dialled 0", "ended Closed 0"]);
    }
}

fn full_listener() -> (SocketAddr, TcpListener, Vec<TcpStream>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    rustix::net::listen(&listener, 0).unwrap(); // Listening again only shortens the backlog.
    let address = listener.local_addr().unwrap();
    let connect = || TcpStream::connect_timeout(&address, Duration::from_millis(100)).ok();
    (address, listener, std::iter::from_fn(connect).collect())
}

#[test]
fn a_reset_counts_as_a_close_by_the_peer() {
    for runtime in RUNTIMES {
        let harness = start_harness(runtime, TestStage::default(), |_| {});
        let mut stream = connect(harness.echo);
        stream.write_all(&[5; 100_000]).unwrap();
        assert_eq!(stream.peek(&mut [0]).unwrap(), 1);
        drop(stream); // Closing with unread bytes sends a reset, as when a process is killed.
        harness.log.wait_for(1, "ended");
        assert_eq!(
            harness.stop(),
            ["accepted by 0", format!("ended {:?} 0", CloseReason::Closed).as_str()]
        );
    }
}

#[test]
fn messages_and_deadlines_wake_the_loop() {
    for runtime in RUNTIMES {
        let waker = LoopWaker::new().unwrap();
        let (mut tx, rx): (Tx<u32>, Rx<u32>) = channel_with_waker(1024, waker.clone());
        let timer = Some(crate::now().plus(Nanos::from_millis(200)));
        let stage = TestStage { inbox: Some(rx), timer, ..TestStage::default() };
        let log = stage.log.clone();
        let mut setup = LoopSetup::new(waker.clone());
        setup.buffer_count = 2;
        let thread = std::thread::spawn(move || run(runtime, setup, stage).unwrap());
        for n in 0..500 {
            tx.send(n);
            if n % 10 == 0 {
                wait_until("a message wakes the loop", || tx.free_slots() == 1024);
            }
        }
        log.wait_for(1, "timer");
        waker.stop();
        thread.join().unwrap();
        let log = log.lines();
        assert_eq!(log.iter().filter(|line| line.starts_with("message")).count(), 500);
        assert_eq!(log.iter().filter(|line| *line == "timer").count(), 1);
    }
}
