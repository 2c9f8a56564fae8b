//! Seeded random tests with malformed input and with arbitrary sequences of valid requests.

use std::collections::BTreeMap;

use quorate_api::door::RequestLimits;
use quorate_base::{ConnId, Nanos, Rng};
use quorate_frames::OpenSession;
use quorate_frames::reply::{Reply, Status};
use quorate_kv::Kv;
use quorate_kv::ops::{
    self, Delete, EventGroup, Grant, HistoryQuery, Op, Put, Query, Range, Record,
};
use quorate_native::door::wire;
use quorate_native::door::wire::{Hello, REQUEST_MAX, RequestKind, ResponseKind};
use quorate_pipeline::message::EdgeOut;

use crate::world::{World, native_frame};

#[test]
fn random_bytes_do_not_crash_the_door() {
    send_random_bytes(0..50);
}

#[test]
#[ignore = "extended: tries more seeds"]
fn random_bytes_do_not_crash_the_door_with_more_seeds() {
    send_random_bytes(50..300);
}

fn send_random_bytes(seeds: std::ops::Range<u64>) {
    for seed in seeds {
        let mut rng = Rng::new(seed);
        let mut world = World::new(RequestLimits {
            writes: 1 + rng.below(20) as usize,
            ..RequestLimits::default()
        });
        for slot in 0..4 {
            let conn = world.connect(slot);
            let mut stream = native_frame(RequestKind::Hello, 0, &Hello::default().encode());
            for n in 1..rng.between(2, 30) {
                let body = random_body(&mut rng);
                let kind = *rng.pick(&[
                    RequestKind::Write,
                    RequestKind::Read,
                    RequestKind::Watch,
                    RequestKind::KeepAlive,
                ]);
                stream.extend(native_frame(kind, n, &body));
                if rng.chance(0.1) {
                    let kind = rng.below(256) as u8;
                    wire::put_frame(&mut stream, kind, rng.next_u64(), &body);
                }
            }
            for _ in 0..rng.below(6) {
                let offset = rng.below(stream.len() as u64) as usize;
                stream[offset] ^= 1 << rng.below(8);
            }
            world.send_fragmented(conn, &stream, &mut rng);
        }
        world.run_until_idle();
        let pending_count = world.edge.counters().writes_pending.read()
            + world.edge.counters().reads_pending.read();
        assert_eq!(pending_count, 0, "seed {seed}: a request was never answered");
    }
}

fn random_body(rng: &mut Rng) -> Vec<u8> {
    let key = vec![b'a' + rng.below(3) as u8];
    let mut body = match rng.below(4) {
        0 => {
            Op::Put(Put { key, value: vec![7; rng.below(200) as usize], ..Put::default() }).encode()
        }
        1 => Query::Range(Range { key, ..Range::default() }).encode(),
        2 => watch_request(&key, rng.below(9)),
        _ => (0..rng.below(60)).map(|_| rng.next_u64() as u8).collect(),
    };
    if rng.chance(0.3) && !body.is_empty() {
        let offset = rng.below(body.len() as u64) as usize;
        body[offset] = rng.next_u64() as u8;
    }
    if rng.chance(0.1) {
        body.truncate(rng.below(body.len() as u64 + 1) as usize);
    }
    body
}

fn watch_request(key: &[u8], revision: u64) -> Vec<u8> {
    HistoryQuery { key: key.to_vec(), end: b"z".to_vec(), revision, ..HistoryQuery::default() }
        .encode()
}

/// A client with an exactly-once session.
#[derive(Default)]
struct Client {
    conn: Option<ConnId>,
    session: u64,
    /// The request id of the last write. Other requests are numbered separately, from
    /// `OTHER_ID_BASE`.
    last_write_id: u64,
    last_other_id: u64,
    /// Pending requests by request id. A retryable request keeps its frame for resending.
    pending_requests: BTreeMap<u64, Option<Vec<u8>>>,
    /// The number of puts to the key that only this client writes.
    put_count: u64,
    /// The request id of the client's watch.
    watch_id: Option<u64>,
    /// The revisions of the watch events that the client has received.
    seen_revisions: Vec<u64>,
    start_revision: u64,
}

const OTHER_ID_BASE: u64 = REQUEST_MAX / 2;

impl Client {
    fn reconnect(&mut self, world: &mut World, slot: u32) {
        if let Some(conn) = self.conn.take() {
            world.disconnect(conn);
        }
        let conn = world.connect(slot);
        self.conn = Some(conn);
        let hello = Hello { session: self.session, ttl_ms: 5000, last_seen_revision: 0 };
        world.send_frame(conn, RequestKind::Hello, OTHER_ID_BASE, &hello.encode());
        self.pending_requests.retain(|_, retry_frame| retry_frame.is_some());
        self.pending_requests.values().flatten().for_each(|frame| world.send_bytes(conn, frame));
        if self.watch_id.is_some() {
            self.watch(world, self.seen_revisions.last().map_or(1, |revision| revision + 1));
        }
    }

    fn watch(&mut self, world: &mut World, start_revision: u64) {
        self.start_revision = start_revision;
        self.watch_id = Some(self.send_request(
            world,
            RequestKind::Watch,
            &watch_request(b"a", start_revision),
            false,
        ));
    }

    fn send_request(
        &mut self,
        world: &mut World,
        kind: RequestKind,
        body: &[u8],
        is_retryable: bool,
    ) -> u64 {
        let request_id = if is_retryable {
            self.last_write_id += 1;
            self.last_write_id
        } else {
            self.last_other_id += 1;
            OTHER_ID_BASE + self.last_other_id
        };
        let bytes = native_frame(kind, request_id, body);
        world.send_bytes(self.conn.unwrap(), &bytes);
        self.pending_requests.insert(request_id, is_retryable.then_some(bytes));
        request_id
    }

    fn receive(&mut self, world: &mut World, seed: u64) {
        let Some(conn) = self.conn else { return };
        for (header, body) in world.take_frames(conn) {
            match ResponseKind::from_byte(header.kind).unwrap() {
                ResponseKind::Welcome | ResponseKind::LeaseExpired => {}
                ResponseKind::Event => {
                    assert_eq!(Some(header.request_id), self.watch_id, "seed {seed}");
                    for group in EventGroup::decode_all(&body) {
                        self.seen_revisions
                            .extend(Record::decode_all(group.bytes).map(|_| group.revision));
                    }
                }
                kind => {
                    assert!(
                        self.pending_requests.remove(&header.request_id).is_some(),
                        "seed {seed}: {kind:?} comes twice"
                    );
                    if kind == ResponseKind::Reply
                        && self.session == 0
                        && header.request_id > OTHER_ID_BASE
                    {
                        let reply = Reply::decode(&mut &body[..]).unwrap();
                        if reply.status == Status::Ok && reply.body.len() == 16 {
                            self.session = u64::from_le_bytes(*reply.body.first_chunk().unwrap());
                        }
                    }
                    let is_write = header.request_id <= OTHER_ID_BASE;
                    assert!(
                        kind != ResponseKind::Error || !is_write,
                        "seed {seed}: a write failed"
                    );
                }
            }
        }
        assert!(!world.net.closed.contains(&conn), "seed {seed}: the server closed the connection");
    }
}

/// Checks that each put takes effect exactly once while connections break at random: the final
/// version of a client's own key must equal the number of its puts. Also checks that each watch
/// sees every revision once, in order.
#[test]
fn writes_and_events_happen_exactly_once() {
    check_exactly_once(0..15);
}

#[test]
#[ignore = "extended: tries more seeds"]
fn writes_and_events_happen_exactly_once_with_more_seeds() {
    check_exactly_once(15..150);
}

fn check_exactly_once(seeds: std::ops::Range<u64>) {
    for seed in seeds {
        let mut rng = Rng::new(seed);
        let mut world = World::new(RequestLimits {
            writes: 1 + rng.below(12) as usize,
            ..RequestLimits::default()
        });
        let mut clients: Vec<Client> = (0..3).map(|_| Client::default()).collect();
        for (slot, client) in clients.iter_mut().enumerate() {
            client.reconnect(&mut world, slot as u32);
            let request = OpenSession { window: 64, ttl_ms: 5000 }.encode();
            client.send_request(&mut world, RequestKind::OpenSession, &request, false);
            world.run_until_idle();
            client.receive(&mut world, seed);
            assert!(client.session > 0);
        }
        for _ in 0..200 {
            let slot = rng.below(3) as usize;
            let client = &mut clients[slot];
            let key = vec![b'a' + slot as u8];
            match rng.below(12) {
                0..5 if client.pending_requests.len() < 40 => {
                    let put = Op::Put(Put { key, value: vec![1; 20], ..Put::default() });
                    let ops = vec![put; rng.between(1, 3) as usize];
                    client.put_count += ops.len() as u64;
                    client.send_request(
                        &mut world,
                        RequestKind::Write,
                        &ops::Write { ops }.encode(),
                        true,
                    );
                }
                5 => {
                    let query = Query::Range(Range { key, ..Range::default() }).encode();
                    let kind = *rng.pick(&[RequestKind::Read, RequestKind::ReadLocal]);
                    client.send_request(&mut world, kind, &query, false);
                }
                6 if client.watch_id.is_none() => client.watch(&mut world, rng.between(1, 4)),
                7 => {
                    let delete = Delete { key: b"x".to_vec(), ..Delete::default() };
                    client.send_request(
                        &mut world,
                        RequestKind::Write,
                        &Op::Delete(delete).encode(),
                        true,
                    );
                }
                8 => {
                    let grant = Op::Grant(Grant { lease: 0, ttl_s: 5 });
                    client.send_request(&mut world, RequestKind::Write, &grant.encode(), true);
                    client.send_request(
                        &mut world,
                        RequestKind::KeepAlive,
                        &rng.below(5).to_le_bytes(),
                        false,
                    );
                    world.send_to_edge(EdgeOut::Expired(vec![(1, rng.below(5))]));
                }
                9 if rng.chance(0.5) => client.reconnect(&mut world, slot as u32),
                10 => world.now = world.now.plus(Nanos::from_millis(rng.below(100))),
                _ => _ = world.turn(),
            }
            if rng.chance(0.3) {
                world.apply();
            }
            clients.iter_mut().for_each(|client| client.receive(&mut world, seed));
        }
        world.run_until_idle();
        for (slot, client) in clients.iter_mut().enumerate() {
            client.receive(&mut world, seed);
            assert!(
                client.pending_requests.is_empty(),
                "seed {seed}: no answer to {:?}",
                client.pending_requests.keys()
            );
            let query =
                Query::Range(Range { key: vec![b'a' + slot as u8], ..Range::default() }).encode();
            let mut reply = Vec::new();
            world.machine().read(Kv::ID, &query, &mut reply);
            let body = Reply::decode(&mut &reply[..]).unwrap().body;
            let version = Record::decode_all(&body[16..]).next().map_or(0, |record| record.version);
            assert_eq!(version, client.put_count, "seed {seed} client {slot}");
            if client.watch_id.is_some() {
                let first_revision = *client.seen_revisions.first().unwrap_or(&2);
                let expected: Vec<u64> =
                    (first_revision..=world.machine().realm::<Kv>().revision()).collect();
                assert_eq!(
                    client.seen_revisions, expected,
                    "seed {seed} client {slot}: events lost or repeated"
                );
                assert!(
                    first_revision <= 4 || client.start_revision > 1,
                    "seed {seed}: events before {first_revision} are missing"
                );
            }
        }
        let counters = world.edge.counters();
        assert_eq!(
            (counters.writes_pending.read(), counters.reads_pending.read()),
            (0, 0),
            "seed {seed}"
        );
    }
}
