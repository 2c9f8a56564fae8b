//! Tests with malformed and abusive requests. The sender gets an error or is disconnected; other
//! clients are unaffected.

use super::*;

/// Sends `bytes` on a new connection. Returns the response and whether the connection stays open.
/// Also checks that the server announces a close in the response, because the client would
/// otherwise reuse the connection.
fn exchange(world: &mut World, bytes: &[u8]) -> (String, bool) {
    let conn = connect(world, 7);
    world.send_bytes(conn, bytes);
    let response = receive(world, conn);
    let is_open = !world.net.closed.contains(&conn);
    assert_eq!(response.contains("\r\nConnection: close\r\n"), !is_open, "{response}");
    world.disconnect(conn);
    (response, is_open)
}

fn statuses(response: &str) -> Vec<&str> {
    response.split("HTTP/1.1 ").skip(1).map(|response| &response[..3]).collect()
}

#[test]
fn ambiguous_framing_closes_the_connection() {
    let mut world = world();
    let put_request = |headers: &str| {
        format!("PUT /v1/kv/a HTTP/1.1\r\n{headers}\r\n\r\n5\r\nhello\r\n0\r\n\r\n")
    };
    for (bytes, code) in [
        (put_request("Content-Length: 0\r\nTransfer-Encoding: chunked"), "400"),
        (put_request("Content-Length: 5\r\nContent-Length: 6"), "400"),
        (put_request("Content-Length: -1"), "400"),
        (put_request("Content-Length: 99999999999"), "413"),
        (
            put_request("Transfer-Encoding: chunked")
                .replace("5\r\nhello", "ffffffffffffffff\r\nhello"),
            "400",
        ),
        (put_request(&"A: b\r\n".repeat(200)), "431"),
        (put_request(&format!("A: {}", "b".repeat(20_000))), "431"),
        ("\x16\x03\x01\x02\0\x01".into(), "400"),
    ] {
        let (response, is_open) = exchange(&mut world, bytes.as_bytes());
        assert_eq!((statuses(&response), is_open), (vec![code], false), "{:.80}", bytes);
    }
    let (response, _) = exchange(&mut world, b"GET /v1/kv/a HTTP/1.1\r\n\r\n");
    assert_eq!(statuses(&response), ["404"], "no request was executed");
}

/// Checks that a request head that arrives in parts is not parsed again for every byte, which would
/// stall the edge for a second or more.
#[test]
#[ignore = "extended: measures time"]
fn a_split_head_is_parsed_only_a_few_times() {
    let mut world = world();
    let start = std::time::Instant::now();
    let head = format!("GET /v1/kv/a HTTP/1.1\r\nA: {}\r\n\r\n", "x".repeat(16_000));
    for _ in 0..20 {
        let conn = connect(&mut world, 1);
        world.send_bytes(conn, &head.as_bytes()[..10]);
        world.send_bytes(conn, &head.as_bytes()[10..]);
        assert_eq!(statuses(&receive(&mut world, conn)), ["404"]);
        world.disconnect(conn);
    }
    assert!(start.elapsed().as_secs() < 5, "it took {:?}", start.elapsed());
}

#[test]
fn an_incomplete_request_times_out() {
    let mut world = world();
    let idle_conns = [1, 2].map(|slot| connect(&mut world, slot));
    for prefix in ["PUT /v1/k", "PUT /v1/kv/a HTTP/1.1\r\nContent-Length: 9\r\n\r\n1234"] {
        let slow_conn = connect(&mut world, 3);
        for byte in prefix.bytes() {
            world.send_bytes(slow_conn, &[byte]);
            world.now.0 += SECOND / 4;
            assert_eq!(receive(&mut world, slow_conn), "");
        }
        world.now.0 += 30 * SECOND;
        let response = receive(&mut world, slow_conn);
        assert_eq!(
            (statuses(&response), world.net.closed.contains(&slow_conn)),
            (vec!["408"], true)
        );
        assert!(response.contains("\r\nConnection: close\r\n"), "{response}");
        world.disconnect(slow_conn);
    }
    // Idle connections stay open, because clients pool them.
    world.now.0 += 3600 * SECOND;
    assert_eq!(idle_conns.map(|conn| call(&mut world, conn, "GET /v1/kv/?keys", "").0), [200, 200]);
}

#[test]
fn equivalent_spellings_of_a_path_are_treated_alike() {
    let (mut world, conn) = setup();
    call(&mut world, conn, "PUT /v1/kv/b", "x");
    for (path, code) in [
        ("/v1/kv/b", 200),
        ("/v1/k%76/b", 200),
        ("http://consul:8500/v1/kv/b", 200),
        ("/v1/kv/a/../b", 307),
        ("/v1/kv/a/%2e%2e/b", 307),
        ("/v1/kv/a%2F..%2fb", 307),
        ("/v1//kv/b", 307),
        ("/v1/kv/%00", 400),
        ("/v1/kv/%zz", 400),
        ("/v1/kv/b?index=-1", 400),
        ("/v1/kv/b?index=1&wait=soon", 400),
        ("/v1/kv/b?cas=99999999999999999999999", 200),
    ] {
        assert_eq!(call(&mut world, conn, &format!("GET {path}"), "").0, code, "{path}");
    }
    call(&mut world, conn, "PUT /v1/kv/empty", "");
    for key in ["b", "empty"] {
        send_get(&mut world, conn, &format!("/v1/kv/{key}?raw"));
        let response = receive(&mut world, conn);
        for header in [
            "Content-Type: text/plain",
            "X-Content-Type-Options: nosniff",
            "Content-Security-Policy: sandbox",
        ] {
            assert!(
                response.contains(header),
                "a browser would execute the stored value: {response}"
            );
        }
    }
}

#[test]
fn a_malformed_body_fails_only_its_request() {
    let (mut world, conn) = setup();
    let deep_json =
        format!("{{\"Name\":\"a\",\"Meta\":{}1{}}}", "[".repeat(100_000), "]".repeat(100_000));
    let txn_json =
        |value: &str| format!(r#"[{{"KV":{{"Verb":"set","Key":"a","Value":"{value}"}}}}]"#);
    for (request, body, code) in [
        ("PUT /v1/agent/service/register", &deep_json[..], 400),
        ("PUT /v1/agent/service/register", r#"{"Name":"a","Port":1e999}"#, 400),
        ("PUT /v1/agent/service/register", r#"{"Name":"a","Port":99999999999999999999}"#, 400),
        ("PUT /v1/agent/service/register", "{\"Name\":\"\u{1}\"}", 400),
        ("PUT /v1/catalog/register", "\u{feff}{}", 400),
        ("PUT /v1/txn", &txn_json("no base64!"), 400),
        ("PUT /v1/txn", &txn_json(&"AAAA".repeat(200_000)), 413),
        ("PUT /v1/kv/a", &"x".repeat((512 << 10) + 1), 413),
        ("PUT /v1/session/create", r#"{"TTL":"1s"}"#, 500),
        ("PUT /v1/session/create", r#"{"TTL":"25h"}"#, 500),
    ] {
        let (actual_code, response, _) = call(&mut world, conn, request, body);
        assert_eq!(actual_code, code, "{request} {:.80}: {response:.200}", body);
    }
    // For a duplicate field the last value wins, as in Consul.
    assert_eq!(
        call(&mut world, conn, "PUT /v1/agent/service/register", r#"{"Name":"a","Name":"b"}"#).0,
        200
    );
    assert_eq!(call(&mut world, conn, "GET /v1/catalog/services", "").1, r#"{"b":[],"consul":[]}"#);
}

/// Checks that a web page that is opened in a browser on the server's host cannot change the
/// catalog.
#[test]
fn cross_site_requests_are_rejected() {
    const BROWSER: &str = "User-Agent: Mozilla/5.0";
    let mut world = world();
    for (headers, code) in [
        ("Host: evil.example:8500\r\nUser-Agent: curl/8", "200"),
        ("Host: localhost:8500\r\nUser-Agent: Mozilla/5.0", "200"),
        ("Host: [::1]:8500\r\nOrigin: http://[::1]:8500", "200"),
        ("Host: 127.0.0.1:8500\r\nOrigin: http://evil.example", "403"),
        ("Host: 127.0.0.1:8500\r\nOrigin: null", "403"),
        ("Host: evil.example:8500\r\nOrigin: http://evil.example:8500", "403"),
        (&format!("Host: evil.example:8500\r\n{BROWSER}"), "403"),
    ] {
        let put_request =
            format!("PUT /v1/kv/a HTTP/1.1\r\n{headers}\r\nContent-Length: 1\r\n\r\nx");
        assert_eq!(statuses(&exchange(&mut world, put_request.as_bytes()).0), [code], "{headers}");
    }
}

#[test]
fn connections_per_address_are_limited() {
    let mut world = world_with(Config { per_address_max: 2, ..config() });
    let [first_conn, _, third_conn] = [1, 2, 3].map(|slot| connect(&mut world, slot));
    assert_eq!(statuses(&receive(&mut world, third_conn)), ["429"]);
    assert!(world.net.closed.contains(&third_conn));
    world.disconnect(first_conn);
    let fourth_conn = connect(&mut world, 4);
    assert_eq!(call(&mut world, fourth_conn, "GET /v1/kv/?keys", "").0, 200);
}

/// Checks that the server closes the connection when it rejects a snapshot upload. Otherwise the
/// unread archive would be parsed as requests.
#[test]
fn rejected_snapshot_closes_connection() {
    let hidden_request = "PUT /v1/kv/a HTTP/1.1\r\nContent-Length: 1\r\n\r\nx";
    for (acl_mode, path, code) in [
        (AclMode::Deny, "/v1/snapshot", "403"),
        (AclMode::Off, "/v1/snapshot?dc=x", "400"),
        (AclMode::Off, "/v1/snapshot?stale", "500"),
        (AclMode::Off, "/v1/snapshots", "404"),
    ] {
        let mut world = world_with(Config { acl_mode, ..config() });
        let put_request = format!(
            "PUT {path} HTTP/1.1\r\nContent-Length: {}\r\n\r\n{hidden_request}",
            hidden_request.len()
        );
        let (response, is_open) = exchange(&mut world, put_request.as_bytes());
        assert_eq!((statuses(&response), is_open), (vec![code], false), "{path}");
    }
}
