//! Tests of the v2 API through real sessions and the real realm.

use quorate_base::ConnId;
use quorate_etcd::door::{CLIENT_LISTENER, Config};
use quorate_pipeline::account::MemoryAccount;

use crate::etcd::world_with_config;
use crate::world::World;

/// Returns a server with the v2 API, and a connection to it.
fn setup() -> (World, ConnId) {
    let mut world = world_with_config(Config { has_v2: true, ..Config::default() });
    let conn = world.connect_to(0, CLIENT_LISTENER);
    (world, conn)
}

/// Sends a request. Returns the status, the `X-Etcd-Index` header and the body.
fn send_request(world: &mut World, conn: ConnId, line: &str, body: &str) -> (u16, String, String) {
    let request = format!("{line} HTTP/1.1\r\ncontent-length: {}\r\n\r\n{body}", body.len());
    world.send_bytes(conn, request.as_bytes());
    read_response(world, conn)
}

fn read_response(world: &mut World, conn: ConnId) -> (u16, String, String) {
    world.run_until_idle();
    let response = String::from_utf8(world.take_bytes(conn)).unwrap();
    let (head, body) = response
        .split_once("\r\n\r\n")
        .filter(|(head, _)| head.starts_with("HTTP"))
        .unwrap_or(("", &response));
    let index =
        head.lines().find_map(|line| line.strip_prefix("X-Etcd-Index: ")).unwrap_or_default();
    (
        head.get(9..12).map_or(0, |status| status.parse().unwrap()),
        index.into(),
        body.trim_end().into(),
    )
}

#[test]
fn keys_are_written_listed_and_compared() {
    let (mut world, conn) = setup();
    let mut check = |line: &str, body: &str, status: u16, index: &str, text: &str| {
        assert_eq!(
            send_request(&mut world, conn, line, body),
            (status, index.into(), text.into()),
            "{line}"
        );
    };
    check(
        "GET /v2/keys/a",
        "",
        404,
        "0",
        r#"{"cause":"/a","errorCode":100,"index":0,"message":"Key not found"}"#,
    );
    let text = concat!(
        r#"{"action":"set","node":{"modifiedIndex":1,"createdIndex":1,"key":"/a/b c","#,
        r#""value":"x+y z"}}"#,
    );
    check("PUT /v2/keys/a/b%20c?ttl=", "value=x%2By+z", 201, "1", text);
    let node =
        r#"{"modifiedIndex":2,"createdIndex":2,"key":"/a/00000000000000000002","value":"1"}"#;
    check(
        "POST /v2/keys/a",
        "value=1",
        201,
        "2",
        &format!(r#"{{"action":"create","node":{node}}}"#),
    );

    let text = r#"{"cause":"[n != x+y z]","errorCode":101,"index":2,"message":"Compare failed"}"#;
    check("PUT /v2/keys/a/b%20c?prevValue=n&noValueOnSuccess=true", "value=y", 412, "2", text);
    let text = r#"{"action":"compareAndSwap"}"#;
    check("PUT /v2/keys/a/b%20c?prevIndex=1&noValueOnSuccess=true", "value=y", 200, "3", text);

    let swapped_node = r#"{"modifiedIndex":3,"createdIndex":1,"key":"/a/b c","value":"y"}"#;
    let nodes = format!("[{node},{swapped_node}]");
    let dir =
        format!(r#"{{"modifiedIndex":1,"createdIndex":1,"key":"/a","dir":true,"nodes":{nodes}}}"#);
    let text = format!(r#"{{"action":"get","node":{{"dir":true,"nodes":[{dir}]}}}}"#);
    check("GET /v2/keys/?recursive=true&quorum=true", "", 200, "3", &text);

    check(
        "DELETE /v2/keys/a",
        "",
        403,
        "3",
        r#"{"cause":"/a","errorCode":102,"index":3,"message":"Not a file"}"#,
    );
    let text = r#"{"cause":"/","errorCode":107,"index":3,"message":"Root is read only"}"#;
    check("DELETE /v2/keys/?recursive=true", "", 400, "3", text);
    let text = concat!(
        r#"{"cause":"invalid value for \"ttl\"","errorCode":202,"index":0,"#,
        r#""message":"The given TTL in POST form is not a number"}"#,
    );
    check("PUT /v2/keys/a?ttl=x", "", 400, "0", text);
    let text = concat!(
        r#"{"cause":"invalid URL escape \"%4\"","errorCode":210,"index":0,"#,
        r#""message":"Invalid POST form"}"#,
    );
    check("GET /v2/keys/%4", "", 400, "0", text);
    check("PATCH /v2/keys/a", "", 405, "", "Method Not Allowed");
    check("GET /v2/nothing", "", 404, "", "404 page not found");
    let range_body =
        send_request(&mut world, conn, "POST /v3/kv/range", r#"{"key":"AA==","range_end":"AA=="}"#)
            .2;
    assert!(
        range_body.contains(r#""revision":"1""#) && !range_body.contains("kvs"),
        "v2 keys are visible in v3: {range_body}"
    );
}

#[test]
fn a_waiter_receives_the_next_change() {
    let (mut world, writer) = setup();
    let [key_watcher, stream_watcher, history_watcher] =
        [1, 2, 3].map(|slot| world.connect_to(slot, CLIENT_LISTENER));
    assert_eq!(
        send_request(&mut world, key_watcher, "GET /v2/keys/d/a?wait=true", ""),
        (200, "0".into(), "".into())
    );
    let watch_request = "GET /v2/keys/d?wait=true&recursive=true";
    assert_eq!(
        send_request(&mut world, stream_watcher, &format!("{watch_request}&stream=true"), "").0,
        200
    );
    for key in ["d/_hidden", "d/b", "d/a", "d/c"] {
        assert_eq!(
            send_request(&mut world, writer, &format!("PUT /v2/keys/{key}"), "value=v").0,
            201
        );
    }
    let events = read_response(&mut world, key_watcher).2;
    assert!(
        events.contains(r#""key":"/d/a""#) && events.ends_with("\r\n0"),
        "one event, and the end: {events}"
    );
    let events = read_response(&mut world, stream_watcher).2;
    let keys: Vec<_> = events.split(r#""key":"/d/"#).skip(1).map(|rest| &rest[..1]).collect();
    assert_eq!(keys, ["b", "a", "c"], "{events}");
    assert!(
        send_request(&mut world, history_watcher, &format!("{watch_request}&waitIndex=3"), "")
            .2
            .contains("/d/a")
    );
    // Two watches have completed. The streaming watch ends when its client disconnects.
    assert!(
        send_request(&mut world, writer, "GET /v2/stats/store", "").2.contains(r#""watchers":1"#)
    );
    world.disconnect(stream_watcher);
    assert!(
        send_request(&mut world, writer, "GET /v2/stats/store", "").2.contains(r#""watchers":0"#)
    );
}

#[test]
fn a_node_reports_its_remaining_ttl() {
    let (mut world, conn) = setup();
    assert!(
        send_request(&mut world, conn, "PUT /v2/keys/a", "value=v&ttl=7").2.contains(r#""ttl":7"#)
    );
    assert!(send_request(&mut world, conn, "GET /v2/keys/", "").2.contains(r#""ttl":7"#));
    let (.., body) =
        send_request(&mut world, conn, "PUT /v2/keys/a", "refresh=true&ttl=9&prevExist=true");
    assert!(body.contains(r#""value":"v""#));
}

#[test]
fn the_v2_api_is_off_by_default() {
    let mut world = world_with_config(Config::default());
    let conn = world.connect_to(0, CLIENT_LISTENER);
    let response = send_request(&mut world, conn, "PUT /v2/keys/a", "value=v");
    assert_eq!(response, (404, "".into(), "404 page not found".into()));
}

/// Checks the limit on the depth of a path. Each ancestor becomes a record with its whole path, so
/// a path of 8,000 levels would store 64 MB.
#[test]
fn a_very_deep_path_is_rejected() {
    let (mut world, conn) = setup();
    for (levels, status) in [(64, 201), (65, 400)] {
        let line = format!("PUT /v2/keys{}", format!("/{levels}").repeat(levels));
        assert_eq!(send_request(&mut world, conn, &line, "value=1").0, status);
    }
}

#[test]
fn a_write_cannot_store_a_long_name_in_many_ancestors() {
    let (mut world, conn) = setup();
    let name = "n".repeat(15_000);
    for (levels, status) in [(4, 201), (5, 400)] {
        let line = format!("PUT /v2/keys/{levels}{name}{}", "/a".repeat(levels));
        assert_eq!(send_request(&mut world, conn, &line, "value=1").0, status);
    }
}

#[test]
fn a_listing_above_the_memory_of_a_turn_is_built_by_a_worker() {
    let (mut world, conn) = setup();
    world.edge.set_account(MemoryAccount::new(512 << 20, 1).into(), 0);
    let body = format!("value={}", "v".repeat(1 << 20));
    for n in 0..17 {
        let line = format!("PUT /v2/keys/d/{n}?noValueOnSuccess=true");
        assert_eq!(send_request(&mut world, conn, &line, &body).0, 201);
    }

    let (status, _, listing) = send_request(&mut world, conn, "GET /v2/keys/d", "");
    assert!(status == 200 && listing.len() > 17 << 20 && listing.ends_with("]}}"));
    assert_eq!(world.views.len(), 1);
}

#[test]
fn a_form_with_very_many_parameters_is_rejected() {
    let (mut world, conn) = setup();
    let (status, _, text) = send_request(&mut world, conn, "PUT /v2/keys/a", &"a&".repeat(200_000));
    assert!(status == 500 && text.contains("too expensive"), "{status} {text}");
}

#[test]
fn a_worker_escapes_a_long_run_of_control_characters() {
    let (mut world, conn) = setup();
    let body = format!("value={}", "\u{1}".repeat(600_000));
    assert_eq!(
        send_request(&mut world, conn, "PUT /v2/keys/a?noValueOnSuccess=true", &body).0,
        201
    );

    let workers = world.edge.workers().clone();
    workers.attach();
    assert_eq!(send_request(&mut world, conn, "GET /v2/keys/a", "").0, 0);
    assert!(workers.has_jobs());
}
