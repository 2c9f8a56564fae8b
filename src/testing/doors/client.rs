//! Tests of the native client against a real door over real sockets, with injected disconnects.

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use futures_lite::future::{block_on, poll_once};
use quorate_api::door::RequestLimits;
use quorate_base::{ConnId, Rng};
use quorate_client::*;
use quorate_kv::Kv;

use crate::world::World;

/// A single-threaded test server that stops on drop.
struct Server {
    address: SocketAddr,
    controls: Arc<Controls>,
    thread: Option<JoinHandle<World>>,
}

/// The settings with which a test steers its server's thread.
#[derive(Default)]
struct Controls {
    should_stop: AtomicBool,
    /// The probability, in thousandths, that the server drops a connection after it has processed
    /// input from it.
    disconnects_per_mille: AtomicU32,
    /// Whether the server holds commands instead of applying them.
    is_paused: AtomicBool,
}

impl Server {
    fn start(seed: u64) -> Server {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let controls = Arc::new(Controls::default());
        let thread_controls = controls.clone();
        Server {
            address,
            controls,
            thread: Some(std::thread::spawn(move || serve(listener, seed, &thread_controls))),
        }
    }

    fn config(&self) -> Config {
        Config::new([self.address.to_string()])
    }

    fn shutdown(mut self) -> World {
        self.controls.should_stop.store(true, Ordering::Relaxed);
        self.thread.take().unwrap().join().unwrap()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.controls.should_stop.store(true, Ordering::Relaxed);
    }
}

fn serve(listener: TcpListener, seed: u64, controls: &Controls) -> World {
    let mut rng = Rng::new(seed);
    let mut world = World::new(RequestLimits::default());
    listener.set_nonblocking(true).unwrap();
    let mut sockets: Vec<(ConnId, TcpStream)> = Vec::new();
    let mut slot = 0;
    let mut buffer = [0; 4096];
    while !controls.should_stop.load(Ordering::Relaxed) {
        if let Ok((socket, _)) = listener.accept() {
            socket.set_nonblocking(true).unwrap();
            sockets.push((world.connect(slot), socket));
            slot += 1;
        }
        let mut has_input = false;
        let mut open_sockets = Vec::new();
        for (conn, mut socket) in sockets {
            let is_open = match socket.read(&mut buffer) {
                Ok(0) => false,
                Ok(count) => {
                    has_input = true;
                    world.send_bytes(conn, &buffer[..count]);
                    true
                }
                Err(error) => error.kind() == ErrorKind::WouldBlock,
            };
            world.turn();
            if !controls.is_paused.load(Ordering::Relaxed) {
                world.apply();
            }
            world.turn();
            // Disconnect before sending the replies, so that the client cannot know which writes
            // were applied.
            let should_break = has_input
                && rng.below(1000)
                    < u64::from(controls.disconnects_per_mille.load(Ordering::Relaxed));
            let out = world.take_bytes(conn);
            socket.set_nonblocking(false).unwrap();
            if is_open
                && !should_break
                && socket.write_all(&out).is_ok()
                && !world.net.closed.contains(&conn)
            {
                socket.set_nonblocking(true).unwrap();
                open_sockets.push((conn, socket));
            } else {
                world.disconnect(conn);
            }
        }
        sockets = open_sockets;
        if !has_input {
            std::thread::sleep(Duration::from_micros(100));
        }
    }
    world
}

fn put(key: &[u8], value: u64) -> Op {
    Op::Put(Put { key: key.to_vec(), value: value.to_le_bytes().to_vec(), ..Put::default() })
}

#[test]
fn a_session_writes_once_however_often_connections_break() {
    for seed in 0..5 {
        let server = Server::start(seed);
        let mut pipe = Pipe::connect(
            server.config().exactly_once(Session { window: 4, ..Session::default() }),
        )
        .unwrap();
        let watch_query =
            HistoryQuery { key: b"k".to_vec(), revision: 2, ..HistoryQuery::default() };
        let watch = pipe.watch(watch_query).unwrap();
        server.controls.disconnects_per_mille.store(150, Ordering::Relaxed);
        let request_ids: Vec<RequestId> =
            (0..300).map(|n| pipe.start_write(&[put(b"k", n)]).unwrap()).collect();
        for request_id in request_ids {
            let reply = pipe.finish(request_id).unwrap();
            assert!(matches!(
                responses::parse_outcomes(&[put(b"k", 0)], &reply).unwrap()[..],
                [Outcome::Put { .. }]
            ));
        }
        assert!(pipe.reconnects() > 3, "seed {seed}: {} reconnections", pipe.reconnects());
        server.controls.disconnects_per_mille.store(0, Ordering::Relaxed);
        let mut revisions = Vec::new();
        while revisions.len() < 300 {
            let changes =
                pipe.next_changes(watch, Duration::from_secs(60)).unwrap().expect("more changes");
            assert_eq!(changes.changes.len(), 1);
            revisions.push(changes.revision);
        }
        assert_eq!(revisions, (2..302).collect::<Vec<u64>>(), "seed {seed}: every change once");
        pipe.cancel_watch(watch).unwrap();
        pipe.close_session().unwrap();
        assert_eq!(server.shutdown().machine().realm::<Kv>().revision(), 301, "seed {seed}");
    }
}

#[test]
fn without_a_session_an_interrupted_write_has_an_unknown_outcome() {
    let server = Server::start(7);
    let mut pipe = Pipe::connect(server.config()).unwrap();
    server.controls.disconnects_per_mille.store(500, Ordering::Relaxed);
    let mut success_count = 0;
    let mut unknown_count = 0;
    for n in 0..100 {
        let request_id = pipe.start_write(&[put(b"k", n)]).unwrap();
        match pipe.finish(request_id) {
            Ok(_) => success_count += 1,
            Err(error) => {
                assert!(error.is_ambiguous(), "{error}");
                unknown_count += 1;
            }
        }
    }
    assert!(
        success_count > 10 && unknown_count > 10,
        "{success_count} succeeded, {unknown_count} unknown"
    );
    let revision = server.shutdown().machine().realm::<Kv>().revision();
    assert!((success_count..=success_count + unknown_count).contains(&(revision - 1)));
}

/// Checks that a client that reconnects to a lagging server never reads an older state than it has
/// already seen.
#[test]
fn reads_of_a_client_are_monotonic() {
    let first_server = Server::start(1);
    let second_server = Server::start(2);
    let config = Config::new([first_server.address.to_string(), second_server.address.to_string()]);
    // Pings would count as quorum reads.
    let mut pipe = Pipe::connect(config.failover_timeout(Duration::MAX)).unwrap();
    let write_id = pipe.start_write(&[put(b"k", 1)]).unwrap();
    pipe.finish(write_id).unwrap();
    let mut get = || {
        let query = Query::Range(Range { key: b"k".to_vec(), ..Range::default() });
        let request_id = pipe.start_query(&query, true).unwrap();
        pipe.finish(request_id).unwrap();
    };
    get();
    assert_eq!(first_server.shutdown().quorum_reads, 0, "a current server reads locally");
    get();
    assert_eq!(second_server.shutdown().quorum_reads, 1, "a lagging server asks the leader");
}

#[test]
fn calls_time_out() {
    let server = Server::start(8);
    let timeout = Duration::from_millis(500);
    let mut client = Client::connect(server.config().timeout(timeout)).unwrap();
    server.controls.is_paused.store(true, Ordering::Relaxed);
    assert_eq!(client.put(b"k", b"v"), Err(Error::TimedOut(timeout)));
    server.controls.is_paused.store(false, Ordering::Relaxed);
    // Retry, because a response may miss the timeout on a busy machine.
    let get_result = (0..60).find_map(|_| client.get(b"other").ok());
    assert!(get_result.expect("the connection stays usable").is_none());
    let address = server.address;
    server.shutdown();
    let error = client.get(b"k").unwrap_err();
    assert!(matches!(error, Error::Unreachable { .. } | Error::TimedOut(_)), "{error}");
    assert!(
        error.to_string().contains(&address.to_string()) || matches!(error, Error::TimedOut(_))
    );
}

#[test]
fn the_client_supports_all_operations_of_the_realm() {
    let server = Server::start(9);
    let mut client = Client::connect(server.config()).unwrap();
    let puts: Vec<Op> = (0..2500).map(|n: u64| put(format!("n{n:04}").as_bytes(), n)).collect();
    for ops in puts.chunks(500) {
        assert_eq!(client.batch(ops).unwrap().len(), 500);
    }
    // Read ranges that span several replies: in both directions, with and without a limit, and
    // sorted by revision.
    let full_range = Range { key: b"n".to_vec(), end: b"o".to_vec(), ..Range::default() };
    let result = client.range(full_range.clone()).unwrap();
    assert_eq!((result.kvs.len(), result.more, result.count), (2500, false, 2500));
    assert!(result.kvs.is_sorted_by(|a, b| a.key < b.key));
    let result =
        client.range(Range { flags: flag::DESCEND, limit: 1700, ..full_range.clone() }).unwrap();
    assert_eq!(
        (result.kvs.len(), result.more, &result.kvs[0].key[..]),
        (1700, true, &b"n2499"[..])
    );
    assert!(result.kvs.is_sorted_by(|a, b| a.key > b.key));
    let result = client.range(Range { limit: 2500, ..full_range.clone() }).unwrap();
    assert_eq!((result.kvs.len(), result.more), (2500, false));
    let result = client
        .range(Range { sort: Sort::Mod, flags: flag::DESCEND, limit: 3, ..full_range })
        .unwrap();
    assert!(result.kvs.iter().map(|kv| kv.modified).eq([2501, 2500, 2499]));

    let (lease, ttl_s) = client.grant(Grant { lease: 0, ttl_s: 60 }).unwrap();
    client.put_with(Put { key: b"l".to_vec(), lease, ..Put::default() }).unwrap();
    assert_eq!(client.keep_alive(lease).unwrap().granted_s, ttl_s);
    assert_eq!(client.lease(lease, true).unwrap().keys, [b"l".to_vec()]);
    assert_eq!(client.leases().unwrap(), [lease]);
    assert_eq!(client.revoke(lease).unwrap(), 1);
    assert_eq!(client.keep_alive(lease), Err(Error::Rejected(Status::LeaseNotFound)));

    let (_, previous_kv) = client
        .put_with(Put { key: b"n0000".to_vec(), flags: flag::PREV_KV, ..Put::default() })
        .unwrap();
    assert_eq!(previous_kv.unwrap().value, 0u64.to_le_bytes());
    let absence_check = Compare {
        key: b"t".to_vec(),
        end: Vec::new(),
        op: CompareOp::Equal,
        target: Target::Version(0),
    };
    let then = vec![
        Step::Put(Put { key: b"t".to_vec(), ..Put::default() }),
        Step::Range(Range { key: b"t".to_vec(), ..Range::default() }),
    ];
    let txn =
        Txn { nodes: vec![Node { compares: vec![absence_check], then, otherwise: Vec::new() }] };
    let (succeeded, steps) = client.txn(txn.clone()).unwrap();
    assert!(
        succeeded && matches!(&steps[1], Outcome::Ranged(result) if result.kvs[0].version == 1),
        "{steps:?}"
    );
    assert_eq!(client.txn(txn).unwrap(), (false, vec![]));

    let revision = client.totals().unwrap().revision;
    client.compact(revision).unwrap();
    assert_eq!(client.compact(revision), Err(Error::Rejected(Status::Compacted)));
    assert_eq!(client.totals().unwrap().compacted, revision);
    let compacted_watch =
        HistoryQuery { key: b"n".to_vec(), revision: 1, ..HistoryQuery::default() };
    assert_eq!(client.watch(compacted_watch).map(|_| ()), Err(Error::Rejected(Status::Compacted)));
    assert!(client.delete(b"t").unwrap());
    assert!(!client.delete(b"t").unwrap());
    assert_eq!(client.put(b"", b"v"), Err(Error::Rejected(Status::KeyLength)));
    let result = client.put(b"k", &vec![0; 2 << 20]);
    assert!(matches!(result, Err(Error::TooLong { .. })), "{result:?}");
    client.local_reads(true);
    assert!(client.get(b"n0001").unwrap().is_some());
}

#[test]
fn full_window_times_out_without_response() {
    let server = Server::start(1);
    let config = server.config().exactly_once(Session { window: 1, ..Session::default() });
    let mut pipe = Pipe::connect(config.timeout(Duration::from_secs(1))).unwrap();
    server.controls.is_paused.store(true, Ordering::Relaxed);
    let _ = pipe.start_write(&[put(b"k", 0)]).unwrap();
    assert!(matches!(pipe.start_write(&[put(b"k", 1)]), Err(Error::TimedOut(_))));
}

#[test]
fn async_tasks_share_a_connection_that_breaks() {
    let server = Server::start(3);
    let config = server.config().exactly_once(Session { window: 4, ..Session::default() });
    let client = block_on(AsyncClient::connect(config)).unwrap();
    let mut watch =
        block_on(client.watch(HistoryQuery { key: b"k".to_vec(), ..HistoryQuery::default() }))
            .unwrap();
    assert!(
        block_on(poll_once(watch.changes())).is_none(),
        "this dropped call must not take the first change"
    );
    server.controls.disconnects_per_mille.store(100, Ordering::Relaxed);
    std::thread::scope(|threads| {
        for _ in 0..8 {
            let task = async {
                for _ in 0..25 {
                    let revision = client.put(b"k", b"v").await.unwrap();
                    assert!(client.get(b"k").await.unwrap().unwrap().modified >= revision);
                }
            };
            threads.spawn(move || block_on(task)); // This also checks that the futures are `Send`.
        }
    });
    for revision in 2..202 {
        assert_eq!(block_on(watch.changes()).unwrap().revision, revision);
    }
    assert_eq!(
        server.shutdown().machine().realm::<Kv>().revision(),
        201,
        "each write took effect once"
    );
}

#[test]
fn async_calls_time_out_and_do_not_delay_each_other() {
    let server = Server::start(4);
    let client =
        block_on(AsyncClient::connect(server.config().timeout(Duration::from_secs(2)))).unwrap();
    server.controls.is_paused.store(true, Ordering::Relaxed);
    let mut write = std::pin::pin!(client.put(b"k", b"v"));
    assert!(block_on(poll_once(&mut write)).is_none());
    assert_eq!(block_on(client.put(b"", b"v")), Err(Error::Rejected(Status::KeyLength)));
    assert!(
        block_on(poll_once(&mut write)).is_none(),
        "the second call did not wait for the first"
    );
    assert!(matches!(block_on(write), Err(Error::TimedOut(_))));
    server.shutdown();
    assert!(block_on(client.get(b"k")).is_err());
}

#[test]
fn borrowed_reads_do_not_allocate() {
    let server = Server::start(1);
    let mut client = Client::connect(server.config()).unwrap();
    client.local_reads(true);
    for value in [vec![1; 100], vec![2; 64 << 10]] {
        client.put(b"k", &value).unwrap();
        let mut read = || assert!(client.get_ref(b"k").unwrap().unwrap().value == value);
        (0..10).for_each(|_| read());
        // The receive buffer may still grow, depending on how the kernel splits the responses.
        assert!(allocation_counter::measure(|| (0..500).for_each(|_| read())).count_total <= 2);
    }
    assert!(client.get_ref(b"absent").unwrap().is_none());
    let ping_id = client.pipe().start_ping().unwrap();
    client.get_ref(b"k").unwrap();
    assert!(client.pipe().finish_ref(ping_id).is_err(), "a ping has returned the result of a read");
    assert_eq!(client.get_ref(b"").unwrap_err(), Error::Rejected(Status::KeyLength));
}

#[test]
fn borrowed_reads_finish_in_any_order_and_survive_disconnects() {
    let server = Server::start(2);
    let mut rng = Rng::new(2);
    let mut client = Client::connect(server.config()).unwrap();
    let value = |key: u8| vec![key; 1 << key];
    (0..18).for_each(|key| _ = client.put(&[key], &value(key)).unwrap());
    server.controls.disconnects_per_mille.store(200, Ordering::Relaxed);
    for round in 0..30 {
        let pipe = client.pipe();
        let mut reads = Vec::from_iter(
            (0..18).rev().map(|key| (key, pipe.start_get(&[key], round % 2 == 0).unwrap())),
        );
        reads.rotate_left(rng.below(18) as usize);
        for (key, request_id) in reads {
            assert!(pipe.finish_ref(request_id).unwrap().kvs[0].value == value(key));
        }
    }
}
