//! Tests of long, compressed and shared list responses.

use std::io::Read;

use quorate_wire::chunks::{Chunk, take_chunk};

use super::*;

/// Keys `k/00000` and up, each of 300 bytes.
pub(super) fn fill(world: &mut World, keys: usize) {
    let conn = connect(world, 100);
    let value = "eHh4".repeat(100);
    let all: Vec<usize> = (0..keys).collect();
    for some in all.chunks(128) {
        let set = |n: &usize| format!(r#"{{"KV":{{"Verb":"set","Key":"k/{n:05}","Value":"{value}"}}}}"#);
        let body = format!("[{}]", some.iter().map(set).collect::<Vec<_>>().join(","));
        assert_eq!(ask(world, conn, "PUT /v1/txn", &body).0, 200);
    }
}

/// Runs enough turns to finish a long list, which may produce no output for several turns.
pub(super) fn run(world: &mut World) {
    for _ in 0..100 {
        world.turn();
        world.apply();
    }
}

/// Head and body of a response, whether it came in chunks or not.
pub(super) fn unchunked(response: &[u8]) -> (String, Vec<u8>) {
    let at = response.windows(4).position(|part| part == b"\r\n\r\n").expect("a whole head") + 4;
    let head = String::from_utf8(response[..at].into()).unwrap();
    if head.contains("Content-Length") {
        return (head, response[at..].to_vec());
    }
    let (mut rest, mut body) = (&response[at..], Vec::new());
    while let Chunk::Bytes(part) = take_chunk(&mut rest, 1 << 20).unwrap() {
        body.extend_from_slice(part);
    }
    assert!(rest.is_empty(), "the last chunk ends it");
    (head, body)
}

fn keys(body: &[u8]) -> Vec<String> {
    let all: Vec<serde_json::Value> = serde_json::from_slice(body).unwrap();
    all.iter().map(|one| one["Key"].as_str().unwrap().to_string()).collect()
}

#[test]
fn a_long_list_is_consistent_and_respects_backpressure() {
    let mut world = world();
    fill(&mut world, 3_000);
    let [reader, writer] = [1, 2].map(|slot| connect(&mut world, slot));
    world.net.stuck.push(reader);
    world.bytes(reader, b"GET /v1/kv/k/?recurse HTTP/1.1\r\n\r\nGET /v1/kv/k/00000?raw HTTP/1.1\r\n\r\n");
    run(&mut world);
    let unread = world.edge.counters().unsent_bytes.read();
    assert!((100_000..400_000).contains(&unread), "{unread} of 1,500,000 bytes wait for the reader");
    ask(&mut world, writer, "DELETE /v1/kv/k/?recurse", "");
    ask(&mut world, writer, "PUT /v1/kv/k/00000", "new");
    world.net.stuck.clear();
    let buffer = world.net.sending.remove(&reader).unwrap();
    world.net.sending.insert(reader, buffer);
    run(&mut world);
    let all = world.take_bytes(reader);
    let second = all.windows(15).rposition(|part| part == b"HTTP/1.1 200 OK").unwrap();
    let (head, body) = unchunked(&all[..second]);
    assert!(head.contains("Transfer-Encoding: chunked"), "{head}");
    let wanted: Vec<String> = (0..3_000).map(|n| format!("k/{n:05}")).collect();
    assert!(keys(&body) == wanted, "all as it was when it was asked");
    assert!(all.ends_with(b"\r\n\r\nnew"), "the next request is answered behind it");
}

#[test]
fn a_long_list_is_compressed_if_the_client_accepts_gzip() {
    let mut world = world();
    fill(&mut world, 1_000);
    let conn = connect(&mut world, 1);
    let mut get = |path: &str| {
        world.bytes(conn, format!("GET {path} HTTP/1.1\r\nAccept-Encoding: gzip\r\n\r\n").as_bytes());
        run(&mut world);
        world.take_bytes(conn)
    };
    let (head, packed) = unchunked(&get("/v1/kv/k/?recurse&pretty"));
    assert!(head.contains("Content-Encoding: gzip") && packed.len() < 50_000, "{head}{}", packed.len());
    let mut body = Vec::new();
    flate2::read::GzDecoder::new(&packed[..]).read_to_end(&mut body).unwrap();
    assert!(keys(&body).len() == 1_000 && body.starts_with(b"[\n    {\n        \"LockIndex\": 0,"));
    let short = String::from_utf8(get("/v1/kv/k/00000")).unwrap();
    assert!(!short.contains("Content-Encoding"), "it is not worth it: {short}");
}

#[test]
fn folders_are_skipped_and_filters_apply_to_each_row() {
    let mut world = world();
    fill(&mut world, 2_000);
    let conn = connect(&mut world, 1);
    ask(&mut world, conn, "PUT /v1/kv/a", "");
    ask(&mut world, conn, "PUT /v1/kv/z/1", "");
    world.bytes(conn, b"GET /v1/kv/?keys&separator=/ HTTP/1.1\r\n\r\n");
    run(&mut world);
    assert_eq!(parse(&heard(&mut world, conn)).1, r#"["a","k/","z/"]"#);
    for n in 0..300 {
        let node = format!(r#"{{"Node":"n{n}","Address":"10.0.0.{n}","Service":{{"Service":"web"}}}}"#);
        assert_eq!(ask(&mut world, conn, "PUT /v1/catalog/register", &node).1, "true");
    }
    world.bytes(conn, b"GET /v1/catalog/service/web?filter=Node==n299 HTTP/1.1\r\n\r\n");
    run(&mut world);
    let (_, body) = unchunked(&world.take_bytes(conn));
    let found: serde_json::Value = serde_json::from_slice(&body).unwrap();
    assert!(found.as_array().unwrap().len() == 1 && found[0]["Node"] == "n299", "{found}");
    world.bytes(conn, b"GET /v1/catalog/services HTTP/1.1\r\n\r\n");
    run(&mut world);
    let (_, body) = unchunked(&world.take_bytes(conn));
    assert_eq!(body, br#"{"consul":[],"web":[]}"#);
}

#[test]
fn all_waiters_receive_a_long_list() {
    let mut world = world();
    fill(&mut world, 3_000);
    let [first, second, writer] = [1, 2, 3].map(|slot| connect(&mut world, slot));
    world.bytes(first, b"GET /v1/kv/k/?recurse HTTP/1.1\r\n\r\n");
    run(&mut world);
    let (head, _) = unchunked(&world.take_bytes(first));
    let index = parse(&head).2;
    for conn in [first, second] {
        world.bytes(conn, format!("GET /v1/kv/k/?recurse&index={index} HTTP/1.1\r\n\r\n").as_bytes());
    }
    run(&mut world);
    assert_eq!((world.take_bytes(first), world.take_bytes(second)), (vec![], vec![]));
    ask(&mut world, writer, "PUT /v1/kv/k/x", "new");
    run(&mut world);
    let [one, other] = [first, second].map(|conn| world.take_bytes(conn));
    let (_, body, now) = parse(&String::from_utf8(one.clone()).unwrap());
    assert!(now > index && one == other && keys(body.as_bytes()).len() == 3_001);
}

#[test]
fn a_stale_response_reports_its_maximum_age() {
    let mut world = world();
    let me = Member { node: NodeId(1), votes: true, address: "127.0.0.1:7400".into() };
    let standing = Standing {
        level: quorate_doors::consul::LEVEL,
        me: NodeId(1),
        leader: Some(NodeId(2)),
        members: vec![me],
        ..Standing::default()
    };
    standing.pulse.heard.set(world.now.0 - 250_000_000);
    world.say(EdgeOut::Standing(standing.into()));
    let conn = connect(&mut world, 1);
    let mut age = |query: &str| {
        world.bytes(conn, format!("GET /v1/catalog/nodes?{query} HTTP/1.1\r\n\r\n").as_bytes());
        let response = heard(&mut world, conn);
        let of = |name: &str| response.split_once(name).unwrap().1.lines().next().unwrap().to_string();
        (of("X-Consul-Effective-Consistency: "), of("X-Consul-Lastcontact: "))
    };
    let said = |level: &str, age: &str| (level.to_string(), age.to_string());
    assert_eq!(age("stale"), said("stale", "250"));
    assert_eq!(age("max_stale=300ms"), said("stale", "250"));
    assert_eq!(age("max_stale=200ms"), said("leader", "0"));
    assert_eq!(age("consistent"), said("consistent", "0"));
}
