//! Tests of plain HTTP/1.1 and HTTP/2 requests on the gRPC port.

use quorate_codecs::hpack;
use quorate_codecs::http2::{frame, parse_frame, put_frame_header};

use super::*;

/// Returns a server and an HTTP/1.1 connection to it.
fn setup_http() -> (World, ConnId) {
    let mut world = world();
    let conn = world.connect_to(0, CLIENT_LISTENER);
    (world, conn)
}

pub(super) fn exchange(world: &mut World, conn: ConnId, bytes: &[u8]) -> String {
    String::from_utf8_lossy(&world.exchange(conn, bytes)).into_owned()
}

pub(super) fn post(path: &str, body: &str) -> Vec<u8> {
    format!("POST {path} HTTP/1.1\r\nhost: x\r\ncontent-length: {}\r\n\r\n{body}", body.len())
        .into_bytes()
}

#[test]
fn the_json_gateway_serves_the_same_keys() {
    let (mut world, conn) = setup_http();
    let put_response =
        exchange(&mut world, conn, &post("/v3/kv/put", r#"{"key":"aw==","value":"dg=="}"#));
    assert!(
        put_response.starts_with("HTTP/1.1 200") && put_response.contains(r#""revision":"2""#),
        "{put_response}"
    );
    let response =
        exchange(&mut world, conn, &post("/v3/kv/range", r#"{"key":"aw==","sort_order":"SOME"}"#));
    assert!(
        response.contains(r#""value":"dg==""#) && response.contains(r#""count":"1""#),
        "{response}"
    );
    assert!(
        exchange(&mut world, conn, &post("/v3/kv/range", r#"{"key":"#)).starts_with("HTTP/1.1 400")
    );
    let response =
        exchange(&mut world, conn, &post("/v3/lease/keepalive", r#"{"ID":"7"}{"ID":"8"}"#));
    assert!(
        response.matches("result").count() == 2 && response.ends_with("\r\n0\r\n\r\n"),
        "{response}"
    );
    let chunked_request = b"POST /v3/kv/range HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n5\r\n\
        {\"key\r\n8\r\n\":\"aw==\"\r\n1\r\n}\r\n0\r\n\r\n";
    for end in [60, 70, 85] {
        assert_eq!(exchange(&mut world, conn, &chunked_request[..end]), "");
        let response = exchange(&mut world, conn, &chunked_request[end..]);
        assert!(response.contains(r#""value":"dg==""#), "cut at {end}: {response}");
    }
}

/// Checks that unknown paths and methods get the same status codes and bodies as from etcd.
#[test]
fn unknown_paths_and_methods_get_the_responses_of_etcd() {
    let (mut world, conn) = setup_http();
    for (line, status, text) in [
        ("POST /v3/nothing", "404 Not Found", r#"{"code":5,"message":"Not Found"}"#),
        (
            "GET /v3/kv/range",
            "501 Not Implemented",
            r#"{"code":12,"message":"Method Not Allowed"}"#,
        ),
        ("GET /readyz/nothing", "404 Not Found", "404 page not found\n"),
        ("GET /readyz/linearizable_read?verbose", "200 OK", "[+]linearizable_read ok\nok\n"),
        ("POST /readyz", "405 Method Not Allowed", "Method Not Allowed\n"),
        ("GET /health?serializable=true", "200 OK", r#"{"health":"true","reason":""}"#),
        ("HEAD /health", "405 Method Not Allowed", "\r\n\r\n"),
        ("OPTIONS /anything", "200 OK", "\r\n\r\n"),
    ] {
        let response = exchange(&mut world, conn, format!("{line} HTTP/1.1\r\n\r\n").as_bytes());
        assert!(response.starts_with(&format!("HTTP/1.1 {status}\r\n")), "{line}: {response}");
        assert!(response.ends_with(text), "{line}: {response}");
    }
}

#[test]
fn an_ambiguous_body_length_closes_the_connection() {
    for headers in [
        "content-length: +2",
        "content-length: 2\r\ncontent-length: 2",
        "content-length: 2\r\ntransfer-encoding: chunked",
        "transfer-encoding: gzip",
        "transfer-encoding: chunked\r\ntransfer-encoding: identity",
    ] {
        let (mut world, conn) = setup_http();
        let response = exchange(
            &mut world,
            conn,
            format!("POST /v3/kv/range HTTP/1.1\r\n{headers}\r\n\r\n{{}}").as_bytes(),
        );
        assert!(
            response.starts_with("HTTP/1.1 400") && world.net.closed.contains(&conn),
            "{headers}: {response}"
        );
        assert!(response.contains("\r\nConnection: close\r\n"), "{response}");
    }
}

/// Checks that the framing of a request's chunks counts towards its size limit, because the request
/// stays in the input buffer until it is complete.
#[test]
fn a_chunked_request_is_bounded_with_its_framing() {
    let (mut world, conn) = setup_http();
    let chunks = format!("64;{}\r\n{}\r\n", "x".repeat(100), " ".repeat(100)).repeat(25_000);
    let request =
        format!("POST /v3/kv/range HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n{chunks}");
    let response = exchange(&mut world, conn, request.as_bytes());
    assert!(response.starts_with("HTTP/1.1 413") && world.net.closed.contains(&conn), "{response}");
}

/// Checks that an HTTP/1.0 connection closes after the response, unless both sides have agreed on
/// keep-alive.
#[test]
fn a_connection_in_http_1_0_ends_with_the_response() {
    for (header, is_keep_alive) in [("", false), ("Connection: keep-alive\r\n", true)] {
        let (mut world, conn) = setup_http();
        let response =
            exchange(&mut world, conn, format!("GET /version HTTP/1.0\r\n{header}\r\n").as_bytes());
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
        assert_eq!(response.contains("Connection: keep-alive"), is_keep_alive);
        assert_eq!(world.net.closed.contains(&conn), !is_keep_alive);
    }
    // HTTP/1.0 has no chunked encoding, so a streamed response must end by closing the connection,
    // even with keep-alive.
    let (mut world, conn) = setup_http();
    let head =
        "POST /v3/lease/keepalive HTTP/1.0\r\nConnection: keep-alive\r\ncontent-length: 10\r\n\r\n";
    let response = exchange(&mut world, conn, [head, r#"{"ID":"7"}"#].concat().as_bytes());
    assert!(!response.contains("chunked") && response.trim_end().ends_with("}}"), "{response}");
    assert!(world.net.closed.contains(&conn));
}

/// Encodes a client WebSocket text frame with an all-zero mask.
fn text_frame(body: &str) -> Vec<u8> {
    [&[0x81, 0x80 | body.len() as u8, 0, 0, 0, 0], body.as_bytes()].concat()
}

#[test]
fn a_browser_watches_by_websocket() {
    let mut world = world();
    let conn = world.connect_to(0, CLIENT_LISTENER);
    let writer = world.connect_to(1, CLIENT_LISTENER);
    let upgrade_request = "GET /v3/watch HTTP/1.1\r\nUpgrade: websocket\r\nConnection: keep-alive, \
        Upgrade\r\n\
        Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13\r\n\r\n";
    let response = exchange(&mut world, conn, upgrade_request.as_bytes());
    assert!(
        response.starts_with("HTTP/1.1 101") && response.contains("s3pPLMBiTxaQ9kYGzzhZRbK+xOo="),
        "{response}"
    );
    let response = exchange(&mut world, conn, &text_frame(r#"{"create_request":{"key":"aw=="}}"#));
    assert!(
        response.contains(r#"{"result":{"header":{"#) && response.ends_with(r#""created":true}}"#),
        "{response}"
    );
    exchange(&mut world, writer, &post("/v3/kv/put", r#"{"key":"aw==","value":"dg=="}"#));
    assert!(exchange(&mut world, conn, b"").contains(r#""value":"dg==""#));
    assert_eq!(watch_count(&mut world), 1);
    exchange(&mut world, conn, &[0x88, 0x80, 0, 0, 0, 0]);
    assert!(watch_count(&mut world) == 0 && world.net.closed.contains(&conn));
}

/// Checks that the plain HTTP endpoints also work over HTTP/2, which curl and Prometheus choose
/// whenever TLS offers it.
#[test]
fn probes_and_the_gateway_work_over_http_2() {
    let (mut world, mut client) = setup();
    assert_eq!(client.call(&mut world, RANGE, b"\x0a\x01k").1, 0, "gRPC has the first stream");
    let mut exchange = |method: &[u8], path: &str, body: &[u8], stream: u32| {
        let mut out = Vec::new();
        let mut block = Vec::new();
        hpack::put_header(&mut block, (2, b":method"), method);
        hpack::put_header(&mut block, (4, b":path"), path.as_bytes());
        let flags = frame::END_HEADERS | (u8::from(body.is_empty()) * frame::END_STREAM);
        put_frame_header(&mut out, block.len(), frame::HEADERS, flags, stream);
        out.extend_from_slice(&block);
        if !body.is_empty() {
            put_frame_header(&mut out, body.len(), frame::DATA, frame::END_STREAM, stream);
            out.extend_from_slice(body);
        }
        let bytes = world.exchange(client.conn, &out);
        let mut rest = &bytes[..];
        let mut text = Vec::new();
        let mut has_ended = false;
        while let Some(frame) = parse_frame(rest).unwrap() {
            rest = &rest[frame::HEADER_BYTES + frame.body.len()..];
            assert_eq!(frame.stream, stream);
            if frame.kind == frame::DATA {
                text.extend_from_slice(frame.body);
            }
            has_ended |= frame.flags & frame::END_STREAM != 0;
        }
        assert!(has_ended, "{path} is never answered");
        String::from_utf8(text).unwrap()
    };
    assert_eq!(exchange(b"GET", "/readyz", b"", 3), "ok\n");
    assert!(exchange(b"POST", "/v3/kv/put", br#"{"key":"aw=="}"#, 5).contains(r#""revision":"2""#));
    assert!(exchange(b"POST", "/v3/lease/keepalive", br#"{"ID":"7"}"#, 7).ends_with("}}\n"));
}

/// Checks that every call is counted as handled exactly once, because dashboards compute the active
/// streams as the started calls minus the handled calls.
#[test]
fn calls_are_counted_under_etcds_names() {
    let (mut world, mut client) = setup();
    let scraper = world.connect_to(1, CLIENT_LISTENER);
    client.stream(&mut world, WATCH, &[bytes(1, &bytes(1, b"k"))], false);
    client.stream(&mut world, WATCH, &[], false);
    assert_eq!(client.call(&mut world, PUT, b"\x0a\x01k").1, 0);
    assert_eq!(client.call(&mut world, PUT, b"").1, 3);
    let mut scrape_page = || {
        let page = exchange(&mut world, scraper, b"GET /metrics HTTP/1.1\r\n\r\n");
        world.disconnect(client.conn);
        page
    };
    let page_before = scrape_page();
    let page_after = scrape_page();
    let put_labels = r#"grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary""#;
    let watch_labels =
        r#"grpc_method="Watch",grpc_service="etcdserverpb.Watch",grpc_type="bidi_stream""#;
    for (page, line) in [
        (&page_before, "etcd_server_has_leader 0"),
        (&page_before, "etcd_mvcc_db_total_size_in_bytes "),
        (&page_before, "etcd_debugging_mvcc_current_revision 2"),
        (&page_before, "etcd_debugging_mvcc_watcher_total 1"),
        (&page_before, &format!("grpc_server_started_total{{{put_labels}}} 2")),
        (&page_before, &format!(r#"{{grpc_code="OK",{put_labels}}} 1"#)),
        (&page_before, &format!(r#"{{grpc_code="InvalidArgument",{put_labels}}} 1"#)),
        (&page_before, &format!(r#"{{grpc_code="Canceled",{watch_labels}}} 0"#)),
        (&page_after, &format!(r#"{{grpc_code="Canceled",{watch_labels}}} 2"#)),
    ] {
        assert!(
            page.contains(&format!("\n{line}")) || page.contains(&format!("_total{line}\n")),
            "{line}: {page}"
        );
    }
}

#[test]
fn no_json_string_expands_in_memory() {
    let (mut world, conn) = setup_http();
    let hidden_objects = r#"\u007b\"\":0}\u002c"#.repeat(100_000);
    let long_name = "\u{7f}".repeat(900_000);
    let mut usages = Vec::new();
    for body in [
        format!(r#"{{"limit":"\u005b{hidden_objects}0]"}}"#),
        format!(r#"{{"{long_name}":1,"{long_name}":1}}"#),
    ] {
        let request = post("/v3/kv/range", &body);
        let usage = allocation_counter::measure(|| {
            assert!(exchange(&mut world, conn, &request).starts_with("HTTP/1.1 400"));
        });
        usages.push(usage.bytes_max as usize / body.len());
    }
    assert!(usages.iter().all(|factor| *factor < 8), "multiples of the body's size: {usages:?}");
}
