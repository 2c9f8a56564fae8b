//! Tests the engine against a null server and a scripted server.

use std::io::{Read, Write};
use std::net::TcpListener;
use std::sync::mpsc::channel;
use std::thread;

use super::timers::RETRY_PAUSE;
use super::*;
use crate::drivers::OpKind;
use crate::drivers::consul::ConsulDriver;
use crate::drivers::native::NativeDriver;
use crate::load::source::OpList;
use crate::null;
use crate::types::Protocol;

fn engine<D: Driver>(listener: &TcpListener, protocol: Protocol, conns: usize) -> Engine<D> {
    let settings = EngineSettings {
        servers: vec![listener.local_addr().expect("bound")],
        tls: None,
        conns: 0..conns,
        depth: 64,
        timeout: 60 * SECOND,
        stop_flag: Arc::default(),
    };
    let mut recorder = Recorder::new(true, channel().0, Arc::default(), None);
    recorder.collect_failures();
    let spec = Arc::new(RequestSpec::for_test(protocol, "loadgen/k", 8, 8));
    Engine::new(Clock::start(), settings, &spec, recorder).expect("epoll")
}

/// A source that produces the given number of writes, all of which are already due.
struct OverdueSource(u64);

impl Source for OverdueSource {
    const IS_OPEN_LOOP: bool = true;

    fn next(&mut self, _now: u64) -> NextOp {
        if self.0 == 0 {
            return NextOp::Exhausted;
        }
        self.0 -= 1;
        NextOp::Op(Op { kind: OpKind::Write, key: self.0, stamp: 1 }, 0)
    }
}

/// The engine writes to at most `CONNS_PER_TURN` connections at once, because writing to hundreds
/// delays the next operations.
#[test]
fn due_requests_rotate_over_groups_of_connections() {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let mut engine = engine::<NativeDriver>(&listener, Protocol::Native, 200);
    thread::spawn(move || null::serve(Protocol::Native, listener, 8, None));
    engine.connect(60 * SECOND).expect("all handshakes complete");
    engine.set_depth(Some(64));
    let in_flight = |engine: &Engine<NativeDriver>| {
        engine.links.iter().map(|link| link.slots.in_flight()).collect::<Vec<_>>()
    };
    let links_with = |counts: &[usize], expected: usize| {
        counts.iter().filter(|in_flight| **in_flight == expected).count()
    };
    let now = engine.clock.now();
    engine.issue(&mut OverdueSource(10 * 64), now);
    let first_counts = in_flight(&engine);
    assert_eq!(
        (links_with(&first_counts, 10), links_with(&first_counts, 0)),
        (64, 200 - 64),
        "{first_counts:?}"
    );
    // If few operations are due, each gets its own connection, starting with the connection that
    // has been idle longest.
    engine.issue(&mut OverdueSource(5), now);
    let second_counts = in_flight(&engine);
    assert_eq!(
        (links_with(&second_counts, 10), links_with(&second_counts, 1)),
        (64, 5),
        "{second_counts:?}"
    );
    // If more operations are due than `CONNS_PER_TURN` connections can take, other connections are
    // used as well.
    engine.issue(&mut OverdueSource(70 * 64), now);
    assert_eq!(engine.outstanding_op_count, 80 * 64 + 5);
    assert!(in_flight(&engine).iter().all(|in_flight| *in_flight <= 64));
    engine
        .run(&mut OverdueSource(0), 0, engine.clock.now() + 60 * SECOND)
        .expect("the engine runs");
    assert_eq!((engine.outstanding_op_count, engine.finished_op_count()), (0, 80 * 64 + 5));
}

/// A Consul without a leader rejects requests immediately. Without retries, a closed loop would
/// count thousands of errors per second.
#[test]
fn no_leader_rejection_is_retried_and_not_counted_as_an_error() {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let mut engine = engine::<ConsulDriver>(&listener, Protocol::Consul, 1);
    let server = thread::spawn(move || {
        let (mut stream, _) = listener.accept().expect("a connection");
        for (status, body) in
            [(200, "\"\""), (500, "No cluster leader"), (500, "No cluster leader"), (200, "true")]
        {
            let mut request = Vec::new();
            while !request.windows(4).any(|window| window == b"\r\n\r\n") {
                let mut buf = [0; 1024];
                let count = stream.read(&mut buf).expect("a request");
                assert!(count > 0, "the client hung up");
                request.extend_from_slice(&buf[..count]);
            }
            let length = body.len();
            write!(stream, "HTTP/1.1 {status} OK\r\nContent-Length: {length}\r\n\r\n{body}")
                .expect("sent");
        }
        stream
    });
    engine.connect(60 * SECOND).expect("the handshake completes");
    let start = engine.clock.now();
    engine.recorder.begin(start, start..u64::MAX);
    let mut source = OpList::new(vec![Op { kind: OpKind::Write, key: 1, stamp: 1 }]);
    engine.run(&mut source, u64::MAX, start + 60 * SECOND).expect("the engine runs");
    assert_eq!((engine.outstanding_op_count, engine.finished_op_count()), (0, 1));
    let failures = engine.recorder.take_failures();
    assert!(failures.is_empty(), "{failures:?}");
    assert!(engine.clock.now() - start >= 2 * RETRY_PAUSE, "the engine pauses before each retry");
    assert!(engine.last_error().is_some_and(|error| error.contains("500")));
    drop(server);
}
