//! Tests of range requests whose response takes several turns.

use quorate_api::door::RevokedViews;
use quorate_codecs::protobuf::{fields, number_in};
use quorate_codecs::response::{BodyStatus, HEADERS_MAX, take_head};
use quorate_kv::ops::{Op, Put};
use serde_json::Value;

use super::http::post;
use super::*;

const END_REVISION: u64 = 3_002;

/// Returns a server with 3,000 keys. Each key is the big-endian number of the revision that created
/// it. Each value has 400 bytes, which are all 0 or all 1 in alternating keys.
fn populated_world() -> World {
    let mut world = world();
    for n in 2..END_REVISION {
        let put =
            Put { key: n.to_be_bytes().into(), value: vec![n as u8 % 2; 400], ..Put::default() };
        world.install_snapshot(&Op::Put(put).encode());
        world.turn();
    }
    world
}

/// Runs 100 turns and returns the output of `conn`. Checks after each turn that the unsent output
/// stays bounded.
fn run_and_collect_output(world: &mut World, conn: ConnId) -> Vec<u8> {
    let mut output = Vec::new();
    let counters = world.edge.counters();
    for _ in 0..100 {
        world.now.0 += 1000;
        world.turn();
        world.apply();
        assert!(counters.unsent_bytes.read() < 600_000);
        output.append(&mut world.take_bytes(conn));
    }
    output
}

fn range_request(options: &str) -> String {
    format!(r#"{{"key":"AA==","range_end":"AA=="{options}}}"#)
}

fn by_value_descending() -> impl Iterator<Item = u64> {
    (3..END_REVISION).step_by(2).chain((2..END_REVISION).step_by(2))
}

#[test]
fn the_gateway_sends_a_long_range_in_parts() {
    let mut world = populated_world();
    let conn = world.connect_to(0, CLIENT_LISTENER);
    for (options, expected) in [
        ("", Vec::from_iter(2..END_REVISION)),
        (r#","limit":1500"#, (2..1502).collect()),
        (r#","max_mod_revision":9"#, (2..10).collect()),
        (r#","min_mod_revision":2990"#, (2990..END_REVISION).collect()),
        (r#","min_mod_revision":9999"#, vec![]),
        (r#","sort_target":"MOD","sort_order":"ASCEND","limit":2"#, vec![2, 3]),
        (r#","sort_target":"VALUE","sort_order":"DESCEND""#, by_value_descending().collect()),
    ] {
        world.send_bytes(conn, &post("/v3/kv/range", &range_request(options)));
        let input = &mut &run_and_collect_output(&mut world, conn)[..];
        let mut response = take_head::<HEADERS_MAX>(input).unwrap().unwrap();
        assert!(response.take_body(input, 1 << 30).unwrap() == BodyStatus::Complete);
        let json: Value = serde_json::from_slice(&response.body).unwrap();
        let mod_revision_of =
            |record: &Value| record["mod_revision"].as_str().unwrap().parse::<u64>().unwrap();
        assert!(
            json["kvs"].as_array().into_iter().flatten().map(mod_revision_of).eq(expected),
            "{options}"
        );
        assert!(json["count"] == "3000" && json["header"]["revision"] == "3001", "{options}");
        assert_eq!(json["more"] == true, options.contains("limit"));
    }
}

/// The event loop may sleep for milliseconds after rounds without pending requests.
#[test]
fn a_long_range_is_pending_between_its_steps() {
    let mut world = populated_world();
    let conn = world.connect_to(0, CLIENT_LISTENER);
    world.send_bytes(conn, &post("/v3/kv/range", &range_request("")));
    while world.take_bytes(conn).is_empty() {
        world.run_rounds(1);
    }

    // The query has completed, and only steps on the edge remain.
    let mut is_pending = || {
        world.turn();
        world.edge.has_pending_requests()
    };
    assert!((0..100).any(|_| is_pending()));
    assert!((0..100).any(|_| !is_pending()));
}

#[test]
fn a_sorted_range_counts_only_the_records_within_its_limit() {
    let mut world = populated_world();
    world.edge.set_account(MemoryAccount::new(2 << 20, 1).into(), 0);
    let mut client = Client::new(&mut world, 0);
    // Read all keys, with `sort_order` descending and `sort_target` value.
    let request = [pair(&[0], &[0]), number(5, 2), number(6, 4)].concat();
    let (response, ..) =
        client.call(&mut world, RANGE, &[request.clone(), number(3, 500)].concat());
    let records = fields(&response).filter(|(number, _)| *number == 2);
    assert!(
        records.map(|(_, record)| number_in(record.bytes(), 3)).eq(by_value_descending().take(500))
    );
    assert_eq!((number_in(&response, 3), number_in(&response, 4)), (1, 3000));
    let out = client.encode_calls(RANGE, &request, 1);
    client.exchange(&mut world, &out);
    assert_eq!(world.net.closed, [client.conn]);
}

fn stalled_reader(world: &mut World, slot: u32) -> ConnId {
    let conn = world.connect_to(slot, CLIENT_LISTENER);
    world.net.stalled.push(conn);
    world.send_bytes(conn, &post("/v3/kv/range", &range_request("")));
    run_and_collect_output(world, conn);
    conn
}

#[test]
fn reader_of_a_revoked_view_is_disconnected() {
    let mut world = populated_world();
    let conn = stalled_reader(&mut world, 0);
    for (views, closed) in [(vec![], vec![]), (world.views.clone(), vec![conn])] {
        world.send_to_edge(EdgeOut::Revoked(RevokedViews::new(views).into()));
        world.turn();
        assert_eq!(world.net.closed, closed);
    }
    assert_eq!(world.views[0].strong_count(), 0);
}

#[test]
fn a_slow_reader_of_json_gets_the_end_only_if_the_range_is_complete() {
    for (seconds, is_complete) in [(20, true), (400, false)] {
        let mut world = populated_world();
        let conn = stalled_reader(&mut world, 0);
        world.now.0 += seconds * 1_000_000_000;
        world.turn();
        world.net.stalled.clear();
        assert_eq!(
            run_and_collect_output(&mut world, conn).ends_with(b"\r\n0\r\n\r\n"),
            is_complete
        );
        assert_eq!(world.net.closed.is_empty(), is_complete);
    }
}
