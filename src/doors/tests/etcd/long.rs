//! Ranges that take several turns.

use quorate_base::ConnId;
use quorate_doors::Revoked;
use quorate_doors::etcd::CALLS;
use quorate_pipeline::account::Account;
use quorate_pipeline::parcel::EdgeOut;
use quorate_realms::kv::ops::{Op, Put};
use quorate_wire::protobuf::{fields, number_in, put_bytes, put_number};
use quorate_wire::response::{Body, HEADERS_MAX, take_head};
use serde_json::Value;

use super::web::post;
use super::{Client, world};
use crate::world::World;

const END: u64 = 3_002;

/// Each key is its own revision. The values alternate.
fn filled() -> World {
    let mut w = world();
    for n in 2..END {
        let put = Put { key: n.to_be_bytes().into(), value: vec![n as u8 % 2; 400], ..Put::default() };
        w.jump(&Op::Put(put).encode());
        w.turn();
    }
    w
}

/// Returns the output of a connection, and checks the work of each turn.
fn run(w: &mut World, conn: ConnId) -> Vec<u8> {
    let (mut all, counters) = (Vec::new(), w.edge.counters());
    for _ in 0..100 {
        w.now.0 += 1000;
        w.turn();
        w.apply();
        assert!(counters.unsent_bytes.read() < 600_000);
        all.append(&mut w.take_bytes(conn));
    }
    all
}

fn range(options: &str) -> String {
    format!(r#"{{"key":"AA==","range_end":"AA=="{options}}}"#)
}

fn by_value_descending() -> impl Iterator<Item = u64> {
    (3..END).step_by(2).chain((2..END).step_by(2))
}

#[test]
fn the_gateway_sends_a_long_range_in_parts() {
    let mut w = filled();
    let conn = w.connect_to(0, CALLS);
    for (options, wanted) in [
        ("", Vec::from_iter(2..END)),
        (r#","limit":1500"#, (2..1502).collect()),
        (r#","max_mod_revision":9"#, (2..10).collect()),
        (r#","min_mod_revision":2990"#, (2990..END).collect()),
        (r#","min_mod_revision":9999"#, vec![]),
        (r#","sort_target":"MOD","sort_order":"ASCEND","limit":2"#, vec![2, 3]),
        (r#","sort_target":"VALUE","sort_order":"DESCEND""#, by_value_descending().collect()),
    ] {
        w.bytes(conn, &post("/v3/kv/range", &range(options)));
        let input = &mut &run(&mut w, conn)[..];
        let mut response = take_head::<HEADERS_MAX>(input).unwrap().unwrap();
        assert!(response.take_body(input, 1 << 30).unwrap() == Body::Complete);
        let json: Value = serde_json::from_slice(&response.body).unwrap();
        let revision = |record: &Value| record["mod_revision"].as_str().unwrap().parse::<u64>().unwrap();
        assert!(json["kvs"].as_array().into_iter().flatten().map(revision).eq(wanted), "{options}");
        assert!(json["count"] == "3000" && json["header"]["revision"] == "3001", "{options}");
        assert_eq!(json["more"] == true, options.contains("limit"));
    }
}

#[test]
fn a_sorted_range_counts_only_the_records_within_its_limit() {
    let mut w = filled();
    w.edge.charge_to(Account::new(2 << 20, 1).into(), 0);
    let (mut client, mut request, mut out) = (Client::new(&mut w, 0), Vec::new(), Vec::new());
    [1, 2].into_iter().for_each(|field| put_bytes(&mut request, field, &[0]));
    put_number(&mut request, 5, 2); // Descending,
    put_number(&mut request, 6, 4); // by value.
    let mut limited = request.clone();
    put_number(&mut limited, 3, 500);
    let (response, ..) = client.call(&mut w, "/etcdserverpb.KV/Range", &limited);
    let records = fields(&response).filter(|(number, _)| *number == 2);
    assert!(records.map(|(_, record)| number_in(record.bytes(), 3)).eq(by_value_descending().take(500)));
    assert_eq!((number_in(&response, 3), number_in(&response, 4)), (1, 3000));
    client.grpc.call(&mut out, "/etcdserverpb.KV/Range", &request);
    client.tell(&mut w, &out);
    assert_eq!(w.net.closed, [client.conn]);
}

fn stalled_reader(w: &mut World, slot: u32) -> ConnId {
    let conn = w.connect_to(slot, CALLS);
    w.net.stuck.push(conn);
    w.bytes(conn, &post("/v3/kv/range", &range("")));
    run(w, conn);
    conn
}

#[test]
fn the_reader_of_a_revoked_picture_is_disconnected() {
    let mut w = filled();
    let conn = stalled_reader(&mut w, 0);
    for (pictures, closed) in [(vec![], vec![]), (w.pictures.clone(), vec![conn])] {
        w.say(EdgeOut::Revoked(Revoked::new(pictures).into()));
        w.turn();
        assert_eq!(w.net.closed, closed);
    }
    assert_eq!(w.pictures[0].strong_count(), 0);
}

#[test]
fn a_slow_reader_of_json_gets_the_end_only_if_the_range_is_complete() {
    for (seconds, is_complete) in [(20, true), (400, false)] {
        let mut w = filled();
        let conn = stalled_reader(&mut w, 0);
        w.now.0 += seconds * 1_000_000_000;
        w.turn();
        w.net.stuck.clear();
        assert_eq!(run(&mut w, conn).ends_with(b"\r\n0\r\n\r\n"), is_complete);
        assert_eq!(w.net.closed.is_empty(), is_complete);
    }
}
