//! Tests of responses that list many records: their streaming, their compression, and their
//! delivery to several waiting clients.

use std::io::Read;

use quorate_codecs::chunks::{Chunk, take_chunk};

use super::*;

/// Writes `key_count` keys, starting at `k/00000`, each with a 300-byte value.
pub(super) fn put_keys(world: &mut World, key_count: usize) {
    let conn = connect(world, 100);
    let value = "eHh4".repeat(100);
    let indexes: Vec<usize> = (0..key_count).collect();
    for chunk in indexes.chunks(128) {
        let set_op =
            |n: &usize| format!(r#"{{"KV":{{"Verb":"set","Key":"k/{n:05}","Value":"{value}"}}}}"#);
        let body = format!("[{}]", chunk.iter().map(set_op).collect::<Vec<_>>().join(","));
        assert_eq!(call(world, conn, "PUT /v1/txn", &body).0, 200);
    }
}

/// Runs enough turns to finish a long list response, which may produce no output for several turns.
pub(super) fn run_turns(world: &mut World) {
    world.run_rounds(100);
}

/// Splits an HTTP response into its head and body. Decodes a chunked body.
pub(super) fn split_response(response: &[u8]) -> (String, Vec<u8>) {
    let body_start =
        response.windows(4).position(|part| part == b"\r\n\r\n").expect("the head is complete") + 4;
    let head = String::from_utf8(response[..body_start].into()).unwrap();
    if head.contains("Content-Length") {
        return (head, response[body_start..].to_vec());
    }
    let mut rest = &response[body_start..];
    let mut body = Vec::new();
    while let Chunk::Bytes(part) = take_chunk(&mut rest, 1 << 20).unwrap() {
        body.extend_from_slice(part);
    }
    assert!(rest.is_empty(), "bytes follow the last chunk");
    (head, body)
}

fn parse_keys(body: &[u8]) -> Vec<String> {
    let entries: Vec<serde_json::Value> = serde_json::from_slice(body).unwrap();
    entries.iter().map(|entry| entry["Key"].as_str().unwrap().to_string()).collect()
}

#[test]
fn a_long_list_is_consistent_and_respects_backpressure() {
    let mut world = world();
    put_keys(&mut world, 3_000);
    let [reader, writer] = [1, 2].map(|slot| connect(&mut world, slot));
    world.net.stalled.push(reader);
    world.send_bytes(
        reader,
        b"GET /v1/kv/k/?recurse HTTP/1.1\r\n\r\nGET /v1/kv/k/00000?raw HTTP/1.1\r\n\r\n",
    );
    run_turns(&mut world);
    let unsent_bytes = world.edge.counters().unsent_bytes.read();
    assert!(
        (100_000..400_000).contains(&unsent_bytes),
        "{unsent_bytes} of 1,500,000 bytes wait for the reader"
    );
    call(&mut world, writer, "DELETE /v1/kv/k/?recurse", "");
    call(&mut world, writer, "PUT /v1/kv/k/00000", "new");
    world.net.stalled.clear();
    run_turns(&mut world);
    let output = world.take_bytes(reader);
    let second_start = output.windows(15).rposition(|part| part == b"HTTP/1.1 200 OK").unwrap();
    let (head, body) = split_response(&output[..second_start]);
    assert!(head.contains("Transfer-Encoding: chunked"), "{head}");
    let expected: Vec<String> = (0..3_000).map(|n| format!("k/{n:05}")).collect();
    assert!(parse_keys(&body) == expected, "the list shows the state at the time of the request");
    assert!(output.ends_with(b"\r\n\r\nnew"), "the next response follows the list");
}

#[test]
fn a_long_list_is_compressed_if_the_client_accepts_gzip() {
    let mut world = world();
    put_keys(&mut world, 1_000);
    let conn = connect(&mut world, 1);
    let mut get = |path: &str| {
        world.send_bytes(
            conn,
            format!("GET {path} HTTP/1.1\r\nAccept-Encoding: gzip\r\n\r\n").as_bytes(),
        );
        run_turns(&mut world);
        world.take_bytes(conn)
    };
    let (head, gzip_body) = split_response(&get("/v1/kv/k/?recurse&pretty"));
    assert!(
        head.contains("Content-Encoding: gzip") && gzip_body.len() < 50_000,
        "{head}{}",
        gzip_body.len()
    );
    let mut body = Vec::new();
    flate2::read::GzDecoder::new(&gzip_body[..]).read_to_end(&mut body).unwrap();
    assert!(
        parse_keys(&body).len() == 1_000
            && body.starts_with(b"[\n    {\n        \"LockIndex\": 0,")
    );
    let short_response = String::from_utf8(get("/v1/kv/k/00000")).unwrap();
    assert!(
        !short_response.contains("Content-Encoding"),
        "a short response is compressed: {short_response}"
    );
}

#[test]
fn folders_are_skipped_and_filters_apply_to_each_row() {
    let mut world = world();
    put_keys(&mut world, 2_000);
    let conn = connect(&mut world, 1);
    call(&mut world, conn, "PUT /v1/kv/a", "");
    call(&mut world, conn, "PUT /v1/kv/z/1", "");
    send_get(&mut world, conn, "/v1/kv/?keys&separator=/");
    run_turns(&mut world);
    assert_eq!(parse(&receive(&mut world, conn)).1, r#"["a","k/","z/"]"#);
    for n in 0..300 {
        let node =
            format!(r#"{{"Node":"n{n}","Address":"10.0.0.{n}","Service":{{"Service":"web"}}}}"#);
        assert_eq!(call(&mut world, conn, "PUT /v1/catalog/register", &node).1, "true");
    }
    send_get(&mut world, conn, "/v1/catalog/service/web?filter=Node==n299");
    run_turns(&mut world);
    let (_, body) = split_response(&world.take_bytes(conn));
    let instances: serde_json::Value = serde_json::from_slice(&body).unwrap();
    assert!(
        instances.as_array().unwrap().len() == 1 && instances[0]["Node"] == "n299",
        "{instances}"
    );
    send_get(&mut world, conn, "/v1/catalog/services");
    run_turns(&mut world);
    let (_, body) = split_response(&world.take_bytes(conn));
    assert_eq!(body, br#"{"consul":[],"web":[]}"#);
}

#[test]
fn all_waiters_receive_a_long_list() {
    let mut world = world();
    put_keys(&mut world, 3_000);
    let [first_conn, second_conn, writer] = [1, 2, 3].map(|slot| connect(&mut world, slot));
    send_get(&mut world, first_conn, "/v1/kv/k/?recurse");
    run_turns(&mut world);
    let (head, _) = split_response(&world.take_bytes(first_conn));
    let index = parse(&head).2;
    for conn in [first_conn, second_conn] {
        send_get(&mut world, conn, &format!("/v1/kv/k/?recurse&index={index}"));
    }
    run_turns(&mut world);
    assert_eq!((world.take_bytes(first_conn), world.take_bytes(second_conn)), (vec![], vec![]));
    call(&mut world, writer, "PUT /v1/kv/k/x", "new");
    run_turns(&mut world);
    let [first_response, second_response] =
        [first_conn, second_conn].map(|conn| world.take_bytes(conn));
    let (_, body, new_index) = parse(&String::from_utf8(first_response.clone()).unwrap());
    assert!(
        new_index > index
            && first_response == second_response
            && parse_keys(body.as_bytes()).len() == 3_001
    );
}

#[test]
fn a_stale_response_reports_its_maximum_age() {
    let mut world = world();
    let cluster_view = cluster_view(1, 2, &[1]);
    cluster_view.live.leader_contact_at.set(world.now.0 - 250_000_000);
    world.send_to_edge(EdgeOut::ClusterView(cluster_view.into()));
    let conn = connect(&mut world, 1);
    let mut get_age = |query: &str| {
        send_get(&mut world, conn, &format!("/v1/catalog/nodes?{query}"));
        let response = receive(&mut world, conn);
        let header_value =
            |name: &str| response.split_once(name).unwrap().1.lines().next().unwrap().to_string();
        (header_value("X-Consul-Effective-Consistency: "), header_value("X-Consul-Lastcontact: "))
    };
    let expected = |level: &str, age: &str| (level.to_string(), age.to_string());
    assert_eq!(get_age("stale"), expected("stale", "250"));
    assert_eq!(get_age("max_stale=300ms"), expected("stale", "250"));
    assert_eq!(get_age("max_stale=200ms"), expected("leader", "0"));
    assert_eq!(get_age("consistent"), expected("consistent", "0"));
}
