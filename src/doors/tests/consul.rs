//! Tests of the Consul door with a real edge stage and real realms, but without a log.

use std::cell::RefCell;

use quorate_base::{ConnId, NodeId};
use quorate_doors::probe::Probe;
use quorate_doors::{ClusterView, RequestLimits, etcd};
use quorate_pipeline::message::EdgeOut;
use quorate_realms::Member;

use crate::world::World;

mod agent;
mod archive;
pub mod dns;
mod limits;
mod lists;
mod malformed;
mod misc_endpoints;
mod permissions;
mod probes;
mod trust;

const SECOND: u64 = 1_000_000_000;

thread_local! {
    /// The probes that the server has started.
    pub static PROBES: RefCell<Vec<Probe>> = const { RefCell::new(Vec::new()) };
}

pub fn config() -> quorate_doors::consul::Config {
    let probe = |probe| PROBES.with_borrow_mut(|probes| probes.push(probe));
    let secrets = quorate_doors::consul::secrets::Secrets::default();
    secrets.admin.set("admin");
    quorate_doors::consul::Config {
        secrets,
        loopback_checks: true,
        hooks: Some(quorate_doors::consul::ProcessHooks {
            reload: || (),
            stop: || {},
            probe,
            wall_ms: || 0,
            read_file: |_| Err(String::new()),
        }),
        ..quorate_doors::consul::Config::default()
    }
}

pub fn world() -> World {
    world_with(config())
}

pub fn world_with(config: quorate_doors::consul::Config) -> World {
    let mut world = World::with_configs(RequestLimits::default(), etcd::Config::default(), config);
    world.send_to_edge(EdgeOut::ClusterView(single_node_view().into()));
    world.send_to_edge(EdgeOut::Serving(true));
    world.run_until_idle();
    world
}

/// The view of a single-node cluster.
fn single_node_view() -> ClusterView {
    let member = Member { node: NodeId(1), is_voter: true, address: "127.0.0.1:7400".into() };
    ClusterView { node_id: NodeId(1), leader: Some(NodeId(1)), members: vec![member], ..ClusterView::default() }
}

pub fn connect(world: &mut World, slot: u32) -> ConnId {
    world.connect_to(slot, quorate_doors::consul::LISTENER)
}

pub fn receive(world: &mut World, conn: ConnId) -> String {
    world.run_until_idle();
    String::from_utf8(world.take_bytes(conn)).unwrap()
}

/// Sends a request and returns the response's status, body and index.
pub fn call(world: &mut World, conn: ConnId, request: &str, body: &str) -> (u16, String, u64) {
    world.send_bytes(conn, format!("{request} HTTP/1.1\r\nContent-Length: {}\r\n\r\n{body}", body.len()).as_bytes());
    parse(&receive(world, conn))
}

pub fn parse(response: &str) -> (u16, String, u64) {
    let (head, body) = response.split_once("\r\n\r\n").unwrap_or_else(|| panic!("no response: {response:?}"));
    let index =
        head.split_once("X-Consul-Index: ").map_or(0, |(_, rest)| rest.lines().next().unwrap().parse().unwrap());
    (head[9..12].parse().unwrap(), body.into(), index)
}

#[test]
fn keys_are_written_and_read() {
    let mut world = world();
    let conn = connect(&mut world, 1);
    assert_eq!(call(&mut world, conn, "PUT /v1/kv/a?flags=7", "hello").1, "true");
    let (status, body, index) = call(&mut world, conn, "GET /v1/kv/a", "");
    let entry = format!(
        r#"[{{"LockIndex":0,"Key":"a","Flags":7,"Value":"aGVsbG8=","CreateIndex":{index},"ModifyIndex":{index}}}]"#
    );
    assert_eq!((status, body), (200, entry));
    assert_eq!(call(&mut world, conn, "PUT /v1/kv/a?cas=1", "x").1, "false");
    assert_eq!(call(&mut world, conn, "GET /v1/kv/b", "").0, 404);
    assert_eq!(call(&mut world, conn, "GET /v1/kv/?keys", "").1, r#"["a"]"#);
    assert_eq!(call(&mut world, conn, "POST /v1/kv/a", "").0, 405);
}

#[test]
fn pipelined_requests_are_answered_in_order() {
    let mut world = world();
    let conn = connect(&mut world, 1);
    let put = "PUT /v1/kv/a HTTP/1.1\r\nContent-Length: 1\r\n\r\n1";
    world.send_bytes(
        conn,
        format!("{put}GET /v1/kv/a?raw HTTP/1.1\r\n\r\nGET /nix HTTP/1.1\r\nConnection: close\r\n\r\n").as_bytes(),
    );
    let output = receive(&mut world, conn);
    let statuses: Vec<&str> = output.split("HTTP/1.1 ").skip(1).map(|part| &part[..3]).collect();
    assert_eq!(statuses, ["200", "200", "404"]);
    assert!(world.net.closed.contains(&conn));
}

/// Responses never announce keep-alive, so an HTTP/1.0 client waits for the connection to close.
#[test]
fn a_connection_in_http_1_0_ends_with_the_response() {
    for header in ["", "Connection: keep-alive\r\n"] {
        let mut world = world();
        let conn = connect(&mut world, 1);
        world.send_bytes(conn, format!("GET /v1/status/leader HTTP/1.0\r\n{header}\r\n").as_bytes());
        assert!(receive(&mut world, conn).starts_with("HTTP/1.1 200"));
        assert!(world.net.closed.contains(&conn), "{header}");
    }
}

#[test]
fn a_blocking_query_wakes_only_on_relevant_changes() {
    let mut world = world();
    let [writer, first, second, missing] = [1, 2, 3, 4].map(|slot| connect(&mut world, slot));
    call(&mut world, writer, "PUT /v1/kv/a/1", "x");
    let (_, _, index) = call(&mut world, first, "GET /v1/kv/a/?recurse", "");
    for conn in [first, second] {
        world.send_bytes(conn, format!("GET /v1/kv/a/?recurse&index={index} HTTP/1.1\r\n\r\n").as_bytes());
        assert_eq!(receive(&mut world, conn), "");
    }
    let (_, _, missing_index) = call(&mut world, missing, "GET /v1/kv/b", "");
    world.send_bytes(missing, format!("GET /v1/kv/b?index={missing_index} HTTP/1.1\r\n\r\n").as_bytes());
    assert_eq!(receive(&mut world, missing), "");
    call(&mut world, writer, "PUT /v1/kv/c", "x");
    assert_eq!([first, second, missing].map(|conn| receive(&mut world, conn)), ["", "", ""]);
    call(&mut world, writer, "DELETE /v1/kv/a/1", "");
    for conn in [first, second] {
        let (status, _, new_index) = parse(&receive(&mut world, conn));
        assert!(status == 404 && new_index > index, "a deletion is news, too");
    }
    assert_eq!(receive(&mut world, missing), "");
    call(&mut world, writer, "PUT /v1/kv/b", "x");
    assert_eq!(parse(&receive(&mut world, missing)).0, 200);
}

#[test]
fn a_query_on_an_empty_folder_wakes_on_changes_in_sibling_folders() {
    let mut world = world();
    let [writer, reader] = [1, 2].map(|slot| connect(&mut world, slot));
    call(&mut world, writer, "PUT /v1/kv/config/app/a", "1");
    for (other, should_wake) in [("config/app/a", true), ("config/b", true), ("other", false)] {
        let (_, _, index) = call(&mut world, reader, "GET /v1/kv/config/empty/?recurse", "");
        let blocking_request = format!("GET /v1/kv/config/empty/?recurse&index={index}&wait=1s HTTP/1.1\r\n\r\n");
        world.send_bytes(reader, blocking_request.as_bytes());
        assert_eq!(receive(&mut world, reader), "");
        call(&mut world, writer, &format!("PUT /v1/kv/{other}"), "2");
        assert_eq!(!receive(&mut world, reader).is_empty(), should_wake, "{other}");
    }
}

#[test]
fn a_blocking_query_wakes_when_its_record_is_deleted() {
    let mut world = world();
    let [writer, reader] = [1, 2].map(|slot| connect(&mut world, slot));
    for path in ["kv/a", "session/info/"] {
        let (path, delete_request) = match path {
            "kv/a" => {
                call(&mut world, writer, "PUT /v1/kv/a", "x");
                (path.to_owned(), "DELETE /v1/kv/a".to_owned())
            }
            _ => {
                let (_, created, _) = call(&mut world, writer, "PUT /v1/session/create", "");
                let id = created.split('"').nth(3).unwrap();
                (format!("{path}{id}"), format!("PUT /v1/session/destroy/{id}"))
            }
        };
        let (_, _, index) = call(&mut world, reader, &format!("GET /v1/{path}"), "");
        world.send_bytes(reader, format!("GET /v1/{path}?index={index} HTTP/1.1\r\n\r\n").as_bytes());
        assert_eq!(receive(&mut world, reader), "");
        call(&mut world, writer, &delete_request, "");
        assert!(parse(&receive(&mut world, reader)).2 > index, "{path}");
    }
}

#[test]
fn a_blocking_query_without_changes_returns_at_its_timeout() {
    let mut world = world();
    let conn = connect(&mut world, 1);
    let (_, _, index) = call(&mut world, conn, "GET /v1/catalog/nodes", "");
    world.send_bytes(conn, format!("GET /v1/catalog/nodes?index={index}&wait=16s HTTP/1.1\r\n\r\n").as_bytes());
    world.now.0 += 16 * SECOND - 1;
    assert_eq!(receive(&mut world, conn), "");
    world.now.0 += SECOND + 1;
    assert_eq!(parse(&receive(&mut world, conn)).2, index);
    assert_eq!(call(&mut world, conn, "GET /v1/catalog/nodes", "").0, 200, "the connection goes on");
}

#[test]
fn a_service_is_registered_on_the_host_of_the_caller() {
    let mut world = world();
    let conn = connect(&mut world, 1);
    let web = r#"{"name":"web","port":80,"Check":{"TTL":"10s"}}"#;
    assert_eq!(call(&mut world, conn, "PUT /v1/agent/service/register", web).1, "");
    assert_eq!(call(&mut world, conn, "GET /v1/catalog/services", "").1, r#"{"consul":[],"web":[]}"#);
    let (_, body, _) = call(&mut world, conn, "GET /v1/health/service/web", "");
    let instances: serde_json::Value = serde_json::from_str(&body).unwrap();
    assert_eq!((&instances[0]["Node"]["Node"], &instances[0]["Service"]["Port"]), (&"node-1".into(), &80.into()));
    assert_eq!(instances[0]["Checks"][1]["CheckID"], "service:web");
    assert_eq!(call(&mut world, conn, "GET /v1/health/service/web?passing", "").1, "[]");
    assert_eq!(call(&mut world, conn, "PUT /v1/agent/service/deregister/web", "").0, 200);
    assert_eq!(call(&mut world, conn, "PUT /v1/agent/service/deregister/web", "").0, 404);
}

#[test]
fn sessions_are_created_renewed_and_destroyed() {
    let mut world = world();
    let conn = connect(&mut world, 1);
    let (_, body, _) = call(&mut world, conn, "PUT /v1/session/create", r#"{"TTL":"15s","LockDelay":"0s"}"#);
    let id = body[7..43].to_string();
    assert_eq!(call(&mut world, conn, &format!("PUT /v1/kv/l?acquire={id}"), "x").1, "true");
    let (status, renewed, _) = call(&mut world, conn, &format!("PUT /v1/session/renew/{id}"), "");
    assert!(status == 200 && renewed.contains(&id) && renewed.contains(r#""TTL":"15s""#), "{renewed}");
    assert_eq!(call(&mut world, conn, &format!("PUT /v1/session/destroy/{id}"), "").1, "true");
    world.now.0 += SECOND; // Skip the minimum interval between two batches of renewals.
    assert_eq!(call(&mut world, conn, &format!("PUT /v1/session/renew/{id}"), "").0, 404);
    assert!(!call(&mut world, conn, "GET /v1/kv/l", "").1.contains("Session"));
}

#[test]
fn a_transaction_is_atomic() {
    let mut world = world();
    let conn = connect(&mut world, 1);
    let run = |world: &mut World, body: &str| call(world, conn, "PUT /v1/txn", body);
    let set = r#"{"KV":{"Verb":"set","Key":"a","Value":"eA=="}}"#;
    assert_eq!(run(&mut world, &format!("[{set}]")).0, 200);
    let (status, body, _) = run(&mut world, &format!(r#"[{set},{{"KV":{{"Verb":"get","Key":"b"}}}}]"#));
    assert_eq!(
        (status, &body[..]),
        (409, r#"{"Results":null,"Errors":[{"OpIndex":1,"What":"key \"b\" doesn't exist"}]}"#)
    );
    let (status, body, _) = run(&mut world, r#"[{"KV":{"Verb":"get","Key":"a"}}]"#);
    assert!(status == 200 && body.contains(r#""Value":"eA==""#) && body.contains("KnownLeader"), "{body}");
}

#[test]
fn request_without_leader_waits_then_fails() {
    let mut world = world();
    let conn = connect(&mut world, 1);
    world.send_to_edge(EdgeOut::Serving(false));
    world.run_until_idle();
    world.send_bytes(conn, b"PUT /v1/kv/a HTTP/1.1\r\n\r\n");
    assert_eq!(receive(&mut world, conn), "");
    world.now.0 += 7 * SECOND;
    let (status, body, _) = parse(&receive(&mut world, conn));
    assert_eq!((status, &body[..]), (500, "No cluster leader"));
    world.send_bytes(conn, b"PUT /v1/kv/a HTTP/1.1\r\n\r\n");
    world.send_to_edge(EdgeOut::Serving(true));
    assert_eq!(parse(&receive(&mut world, conn)).1, "true");
}
