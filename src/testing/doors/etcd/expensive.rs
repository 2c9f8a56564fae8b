//! Tests of requests whose cost could grow with the product of two sizes.

use quorate_base::work::TURN_BUDGET;
use quorate_codecs::etcd::WatchResponse;
use quorate_codecs::http2::{put_settings, setting};
use quorate_codecs::protobuf::{bytes_field, number_in, put_field, repeated_field};
use quorate_etcd::bolt::Database;
use quorate_etcd::mover::snapshot::read_leases;

use super::http::{exchange, post};
use super::*;

/// Opens a stream with `count` watches on the key `k`.
fn open_watches(world: &mut World, client: &mut Client, count: usize, start_revision: u64) -> u32 {
    let create = bytes(1, &[bytes(1, b"k"), number(3, start_revision)].concat());
    create_watches(world, client, count, &create)
}

fn create_watches(world: &mut World, client: &mut Client, count: usize, create: &[u8]) -> u32 {
    let mut out = Vec::new();
    let stream = client.grpc.start_call(&mut out, WATCH);
    (0..count).for_each(|_| client.grpc.write_message(&mut out, stream, create, false));

    let events = exchange_with_window(world, client, &out);
    assert_eq!(messages(events).len(), count);
    stream
}

fn progress_requests(client: &mut Client, stream: u32, count: usize) -> Vec<u8> {
    let mut request = Vec::new();
    put_field(&mut request, 3, b"");

    let mut out = Vec::new();
    (0..count).for_each(|_| client.grpc.write_message(&mut out, stream, &request, false));
    out
}

/// Like `Client::exchange`, but also returns flow-control credit to the server.
fn exchange_with_window(world: &mut World, client: &mut Client, bytes: &[u8]) -> Vec<GrpcEvent> {
    let mut events = Vec::new();
    let mut input = bytes.to_vec();
    for _ in 0..200 {
        world.now.0 += 1000;
        let output = world.exchange(client.conn, &std::mem::take(&mut input));
        events.extend(client.grpc.receive(&output, &mut input).expect("valid server output"));
    }
    events
}

fn messages(events: Vec<GrpcEvent>) -> Vec<Vec<u8>> {
    let to_message =
        |event| if let GrpcEvent::Message(_, bytes) = event { Some(bytes) } else { None };
    events.into_iter().filter_map(to_message).collect()
}

/// Delivers bytes, and runs until idle. Returns the work of the edge's longest step.
fn largest_step(world: &mut World, conn: ConnId, bytes: &[u8]) -> usize {
    let mut work_before = world.edge.total_work();
    world.send_bytes(conn, bytes);

    let mut largest_work = 0;
    let mut is_busy = true;
    while is_busy {
        let work = world.edge.total_work();
        largest_work = largest_work.max(work - std::mem::replace(&mut work_before, work));
        is_busy = world.turn() | world.apply();
    }
    largest_work
}

#[test]
fn a_progress_request_costs_the_same_with_many_watches_as_with_one() {
    let [one, many] = [1, 2_000].map(|watch_count| {
        let (mut world, mut client) = setup();
        let stream = open_watches(&mut world, &mut client, watch_count, 0);
        let requests = progress_requests(&mut client, stream, 200);

        let work_before = world.edge.total_work();
        assert_eq!(messages(client.exchange(&mut world, &requests)).len(), 200);
        world.edge.total_work() - work_before
    });
    assert!(many < 2 * one, "{many} and {one}");
}

#[test]
fn a_put_does_not_visit_the_watches_that_ignore_puts() {
    let create = bytes(1, &[bytes(1, b"k"), bytes(5, &[0])].concat());
    let [one, many] = [1, 2_000].map(|watch_count| {
        let (mut world, mut client) = setup();
        create_watches(&mut world, &mut client, watch_count, &create);

        let work_before = world.edge.total_work();
        client.call(&mut world, PUT, &pair(b"k", b""));
        world.edge.total_work() - work_before
    });
    assert!(many < 2 * one, "{many} and {one}");
}

/// The edge's work for one put.
fn put_work(world: &mut World, client: &mut Client, key: &[u8]) -> usize {
    let work_before = world.edge.total_work();
    assert_eq!(client.call(world, PUT, &pair(key, b"")).1, 0);
    world.edge.total_work() - work_before
}

#[test]
fn a_put_does_not_visit_a_watch_before_its_start_revision() {
    let [one, many] = [1, 2_000].map(|watch_count| {
        let (mut world, mut client) = setup();
        let mut writer = Client::new(&mut world, 1);
        open_watches(&mut world, &mut client, watch_count, 3);
        let work = put_work(&mut world, &mut writer, b"k");

        put_work(&mut world, &mut writer, b"k");
        let events = exchange_with_window(&mut world, &mut client, &[]);
        assert_eq!(messages(events).len(), watch_count);
        work
    });
    assert!(many < 2 * one, "{many} and {one}");
}

#[test]
fn a_put_does_not_visit_suspended_watches() {
    let [few, many] = [20, 2_000].map(|watch_count| {
        let (mut world, mut client) = setup();
        let mut writer = Client::new(&mut world, 1);
        open_watches(&mut world, &mut client, watch_count, 0);

        // The stream has no window, so the first event fills it.
        let mut settings = Vec::new();
        put_settings(&mut settings, &[(setting::INITIAL_WINDOW_SIZE, 0)]);
        world.exchange(client.conn, &settings);
        writer.call(&mut world, PUT, &pair(b"k", &[0; 500_000]));
        put_work(&mut world, &mut writer, b"k");
        put_work(&mut world, &mut writer, b"k")
    });
    assert!(many < 2 * few, "{many} and {few}");
}

/// Starts `count` calls that do not end.
fn start_calls(world: &mut World, client: &mut Client, path: &str, message: &[u8], count: usize) {
    let calls = client.encode_calls(path, message, count);
    assert!(status_codes(&exchange_with_window(world, client, &calls)).is_empty());
}

#[test]
fn a_put_does_not_visit_the_contenders_that_wait_for_its_key() {
    let [one, many] = [1, 500].map(|call_count| {
        let (mut world, mut client) = setup();
        let mut writer = Client::new(&mut world, 1);
        writer.grant_lease(&mut world, 7);
        put_work(&mut world, &mut writer, b"l/1");

        let lock = [bytes(1, b"l"), number(2, 7)].concat();
        start_calls(&mut world, &mut client, "/v3lockpb.Lock/Lock", &lock, call_count);
        put_work(&mut world, &mut writer, b"l/1")
    });
    assert!(many < 2 * one, "{many} and {one}");
}

#[test]
fn a_candidate_that_does_not_lead_visits_no_observer() {
    let [one, many] = [1, 500].map(|call_count| {
        let (mut world, mut client) = setup();
        let mut writer = Client::new(&mut world, 1);
        let path = "/v3electionpb.Election/Observe";
        start_calls(&mut world, &mut client, path, &bytes(1, b"e"), call_count);

        put_work(&mut world, &mut writer, b"e/1");
        assert_eq!(messages(exchange_with_window(&mut world, &mut client, &[])).len(), call_count);
        put_work(&mut world, &mut writer, b"e/2")
    });
    assert!(many < 2 * one, "{many} and {one}");
}

#[test]
fn the_observers_of_an_election_do_not_search_all_at_once() {
    const COUNT: usize = 500;
    let (mut world, mut client) = setup();
    let mut writer = Client::new(&mut world, 1);
    put_work(&mut world, &mut writer, b"e/1");
    put_work(&mut world, &mut writer, b"e/2");
    start_calls(&mut world, &mut client, "/v3electionpb.Election/Observe", &bytes(1, b"e"), COUNT);

    let deletion = writer.encode_calls("/etcdserverpb.KV/DeleteRange", &bytes(1, b"e/1"), 1);
    world.send_bytes(writer.conn, &deletion);
    world.run_rounds(1);
    (0..20).for_each(|_| _ = world.turn());

    let read_count: usize = world.local_reads.iter().map(|reads| reads.items.len()).sum();
    assert!((1..COUNT / 2).contains(&read_count), "a write waits for {read_count} reads");
    assert_eq!(messages(exchange_with_window(&mut world, &mut client, &[])).len(), COUNT);
}

#[test]
fn an_event_is_charged_although_its_streams_have_no_window() {
    let (mut world, mut client) = setup();
    let mut out = Vec::new();
    put_settings(&mut out, &[(setting::INITIAL_WINDOW_SIZE, 0)]);
    for _ in 0..20 {
        let stream = client.grpc.start_call(&mut out, WATCH);
        client.grpc.write_message(&mut out, stream, &bytes(1, &bytes(1, b"k")), false);
    }
    world.exchange(client.conn, &out);

    let mut writer = Client::new(&mut world, 1);
    let work_before = world.edge.total_work();
    writer.call(&mut world, PUT, &pair(b"k", &[0; 200_000]));
    assert!(world.edge.total_work() - work_before > 20 * 200_000);
}

#[test]
fn an_event_is_charged_although_a_worker_converts_it() {
    let (mut world, mut writer) = setup();
    for slot in 1..=10 {
        let conn = world.connect_to(slot, CLIENT_LISTENER);
        world.exchange(conn, &post("/v3/watch", r#"{"create_request":{"key":"aw=="}}"#));
    }

    let put = writer.encode_calls(PUT, &pair(b"k", &[0; 600_000]), 1);
    world.send_bytes(writer.conn, &put);
    while world.turn() {}
    world.apply();
    world.turn();

    // The response follows the events, which do not fit into one turn.
    let events = writer.grpc.receive(&world.take_bytes(writer.conn), &mut Vec::new());
    assert!(status_codes(&events.expect("valid server output")).is_empty());
    assert_eq!(status_codes(&writer.exchange(&mut world, &[])), [0]);
}

#[test]
fn a_new_watch_does_not_visit_the_suspended_watches_of_a_full_stream() {
    let (mut world, mut client) = setup();
    client.call(&mut world, PUT, &pair(b"k", &[0; 500_000]));

    // The stream has no window, so the first event fills it.
    let mut out = Vec::new();
    put_settings(&mut out, &[(setting::INITIAL_WINDOW_SIZE, 0)]);
    let create = bytes(1, &[bytes(1, b"k"), number(3, 1)].concat());
    let stream = client.grpc.start_call(&mut out, WATCH);
    let mut add_watches = |count: usize| {
        (0..count).for_each(|_| client.grpc.write_message(&mut out, stream, &create, false));
        let work_before = world.edge.total_work();
        world.exchange(client.conn, &std::mem::take(&mut out));
        world.edge.total_work() - work_before
    };

    let [_, with_few, _, with_many] = [20, 20, 2_000, 20].map(&mut add_watches);
    assert!(with_many < 2 * with_few, "{with_many} and {with_few}");
    assert_eq!(watch_count(&mut world), 2_060);
}

#[test]
fn a_watch_in_the_future_holds_back_only_the_progress_of_its_own_stream() {
    let (mut world, mut client) = setup();
    let future_stream = open_watches(&mut world, &mut client, 1, 3);
    let current_stream = open_watches(&mut world, &mut client, 1, 0);
    let count_responses = |world: &mut World, client: &mut Client, stream| {
        let request = progress_requests(client, stream, 1);
        messages(client.exchange(world, &request)).len()
    };

    assert_eq!(count_responses(&mut world, &mut client, future_stream), 0);
    assert_eq!(count_responses(&mut world, &mut client, current_stream), 1);
    client.call(&mut world, PUT, &pair(b"other", b""));
    assert_eq!(count_responses(&mut world, &mut client, future_stream), 1);
}

#[test]
fn a_cancelled_watch_holds_back_only_the_progress_of_its_own_stream() {
    let (mut world, mut client) = setup();
    (0..3).for_each(|_| _ = client.call(&mut world, PUT, &pair(b"k", b"")));
    assert_eq!(client.call(&mut world, "/etcdserverpb.KV/Compact", &number(1, 3)).1, 0);
    let streams = [(); 2].map(|()| open_watches(&mut world, &mut client, 1, 0));

    // The progress requests arrive while a new watch reads the compacted history.
    let create = bytes(1, &[bytes(1, b"k"), number(3, 1)].concat());
    let mut out = Vec::new();
    client.grpc.write_message(&mut out, streams[0], &create, false);
    world.send_bytes(client.conn, &out);
    world.run_rounds(1);
    world.turn();
    let requests = streams.map(|stream| progress_requests(&mut client, stream, 1)).concat();
    let events = client.exchange(&mut world, &requests);

    let streams_with = |field, value| {
        Vec::from_iter(events.iter().filter_map(|event| match event {
            GrpcEvent::Message(stream, body) if number_in(body, field) == value => Some(*stream),
            _ => None,
        }))
    };
    assert_eq!(streams_with(WatchResponse::CANCELED, 1), [streams[0]]);
    assert_eq!(streams_with(WatchResponse::WATCH_ID, u64::MAX), [streams[1]]);
}

#[test]
fn the_watches_of_a_reset_stream_are_cancelled_in_slices() {
    let (mut world, mut client) = setup();
    let stream = open_watches(&mut world, &mut client, 12_000, 0);
    assert_eq!(watch_count(&mut world), 12_000);

    let mut reset = Vec::new();
    client.grpc.cancel(&mut reset, stream);
    assert!(largest_step(&mut world, client.conn, &reset) < 4 * TURN_BUDGET);
    assert_eq!(watch_count(&mut world), 0);
}

#[test]
fn the_messages_of_one_json_body_are_handled_in_slices() {
    const COUNT: usize = 12_000;
    let mut world = world();
    let conn = world.connect_to(0, CLIENT_LISTENER);
    world.send_bytes(
        conn,
        &post("/v3/watch", &r#"{"create_request":{"key":"aw=="}}"#.repeat(COUNT)),
    );

    let counters = world.edge.counters();
    while counters.native_watches.read() == 0 {
        world.turn();
    }
    assert!(counters.native_watches.read() < COUNT as u64 / 4);
    assert_eq!(watch_count(&mut world), COUNT as u64);
}

#[test]
fn workers_convert_large_json_in_both_directions() {
    let mut world = world();
    let [conn, watcher] = [0, 1].map(|slot| world.connect_to(slot, CLIENT_LISTENER));
    exchange(&mut world, watcher, &post("/v3/watch", r#"{"create_request":{"key":"aw=="}}"#));
    let value = "dmFs".repeat(300_000);

    let put = post("/v3/kv/put", &format!(r#"{{"key":"aw==","value":"{value}"}}"#));
    let small_put = post("/v3/kv/put", r#"{"key":"aw==","value":"bGFzdA==","prev_kv":true}"#);
    assert!(largest_step(&mut world, conn, &[put, small_put].concat()) < 8 * TURN_BUDGET);

    let responses = exchange(&mut world, conn, b"");
    assert!(responses.matches("HTTP/1.1 200").count() == 2 && responses.contains(&value));
    let events = exchange(&mut world, watcher, b"");
    let positions = [&value[..], "bGFzdA=="].map(|text| events.find(text));
    assert!(positions[0].is_some() && positions[0] < positions[1], "the events keep their order");
}

#[test]
fn the_fields_of_a_request_are_charged() {
    let (mut world, mut client) = setup();
    let unknown_field = number(15, 1);
    for (field_count, expected_code) in [(20_000, 0), (500_000, 8)] {
        let request = [bytes(1, b"k"), unknown_field.repeat(field_count)].concat();
        let work_before = world.edge.total_work();
        assert_eq!(client.call(&mut world, PUT, &request).1, expected_code);
        assert!(world.edge.total_work() - work_before > 10 * request.len());
    }
}

#[test]
fn a_request_cannot_add_keys_to_the_listing_of_a_lease() {
    let (mut world, mut client) = setup();
    client.grant_lease(&mut world, 7);
    client.call(&mut world, PUT, &[bytes(1, b"k"), number(3, 7)].concat());

    let request = [number(1, 7), number(2, 1), bytes(15, b"unknown field")].concat();
    let (response, ..) = client.call(&mut world, "/etcdserverpb.Lease/LeaseTimeToLive", &request);
    assert_eq!(Vec::from_iter(repeated_field(&response, 5)), [b"k"]);
    assert_eq!(number_in(&response, 4), 60);
}

#[test]
fn workers_write_many_snapshots_for_one_connection() {
    const LEASE_COUNT: usize = 600;
    let (mut world, mut client) = setup();
    let grants = client.encode_calls("/etcdserverpb.Lease/LeaseGrant", &number(1, 60), LEASE_COUNT);
    exchange_with_window(&mut world, &mut client, &grants);
    client.call(&mut world, PUT, &pair(b"k", b"v"));

    let mut out = Vec::new();
    let streams =
        [(); 6].map(|()| client.grpc.call(&mut out, "/etcdserverpb.Maintenance/Snapshot", b""));
    let events = exchange_with_window(&mut world, &mut client, &out);
    assert_eq!(status_codes(&events), [0; 6]);

    let blobs = events.iter().filter_map(|event| match event {
        GrpcEvent::Message(stream, message) if *stream == streams[5] => {
            Some(bytes_field(message, 3))
        }
        _ => None,
    });
    let file = Vec::from_iter(blobs).concat();
    let mut database = Database::open(&file[..]).unwrap();
    database.verify_checksum().unwrap();
    assert_eq!(read_leases(&mut database).unwrap().len(), LEASE_COUNT);
}
