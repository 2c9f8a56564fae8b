//! Tests of the agent endpoints, called from the server's host and from other hosts.

use quorate_base::meter::Meter;
use quorate_consul::realm::{Catalog, QUERY_STATE};
use quorate_observe::recent_log::{self, LogLine};
use quorate_tables::RealmId;
use tracing::Level;

use super::*;

/// Sends a PUT and expects an empty response.
fn put(world: &mut World, conn: ConnId, path: &str, body: &str) {
    assert_eq!(call(world, conn, &format!("PUT /v1/agent/{path}"), body).1, "", "{path}");
}

fn get(world: &mut World, conn: ConnId, path: &str) -> (u16, Value) {
    let (status, body, _) = call(world, conn, &format!("GET /v1/agent/{path}"), "");
    (status, serde_json::from_str(&body).unwrap_or(Value::String(body)))
}

#[test]
fn a_client_agent_can_list_checks_without_the_tags_of_their_services() {
    let (mut world, conn) = setup();
    let service = r#"{"Name":"web","Tags":["a"],"Check":{"TTL":"10s"}}"#;
    put(&mut world, conn, "service/register", service);

    let expected = serde_json::json!({"service:web": {"Status": "critical"}});
    assert_eq!(get(&mut world, conn, "checks?status-only"), (200, expected));
}

#[test]
fn an_unchanged_refresh_is_not_logged() {
    let (mut world, conn) = setup();
    put(&mut world, conn, "service/register", r#"{"Name":"web","Check":{"TTL":"10s"}}"#);
    put(&mut world, conn, "check/pass/service:web?note=fine", "");
    world.become_leader();
    world.logged_commands.clear();
    world.now.0 += 9 * SECOND;
    put(&mut world, conn, "check/pass/service:web?note=fine", "");
    assert!(world.logged_commands.is_empty(), "{:?}", world.logged_commands);
    let server_timer = world
        .machine()
        .realm::<Catalog>()
        .view(&[QUERY_STATE])
        .read(&Meter::unlimited())
        .server_timer("node-1")
        .unwrap();
    let mut keep_alives = std::mem::take(&mut world.keep_alives);
    keep_alives.retain(|(_, timer)| *timer != server_timer);
    let [(realm, timer)] = keep_alives[..] else {
        panic!("expected one keep-alive: {keep_alives:?}")
    };
    assert!(world.apply_stage.machine_mut().keep_alive(RealmId(realm), timer, world.now));
    // The leader now reports that the check's TTL had already expired. The door has acknowledged
    // the update, so it must write the update to the log after all.
    put(&mut world, conn, "check/pass/service:web?note=fine", "");
    world.send_to_edge(EdgeOut::Expired(vec![(Catalog::ID.0, timer)]));
    world.run_until_idle();
    assert_eq!(world.logged_commands.len(), 1, "{:?}", world.logged_commands);
    put(&mut world, conn, "check/warn/service:web", "");
    assert_eq!(world.logged_commands.len(), 2, "a new status is logged");
    assert_eq!(get(&mut world, conn, "checks").1["service:web"]["Status"], "warning");
}

/// The member status that clients see for `node-1`.
fn member_status(world: &mut World, conn: ConnId) -> Value {
    let rows = get(world, conn, "members").1;
    rows.as_array().unwrap().iter().find(|member| member["Name"] == "node-1").unwrap()["Status"]
        .clone()
}

#[test]
fn a_server_that_leaves_gracefully_is_not_marked_as_failed() {
    for (is_graceful, status_before, status_after) in [(true, 2, 3), (false, 1, 4)] {
        let (mut world, conn) = setup();
        if is_graceful {
            put(&mut world, conn, "leave?token=admin", "");
        }
        world.now.0 += SECOND;
        receive(&mut world, conn);
        assert_eq!(member_status(&mut world, conn), status_before);
        // Query another server after the first has stopped.
        world.send_to_edge(EdgeOut::ClusterView(cluster_view(2, 2, &[1, 2]).into()));
        call(
            &mut world,
            conn,
            "PUT /v1/catalog/deregister",
            r#"{"Node":"node-1","ServiceID":"consul"}"#,
        );
        assert_eq!(member_status(&mut world, conn), status_after);
    }
}

#[test]
fn equal_names_on_two_hosts_are_two_services() {
    let (mut world, local_conn) = setup();
    world.client_address = "10.0.0.7:1".parse().unwrap();
    let remote_conn = connect(&mut world, 2);
    for (conn, port) in [(local_conn, 1), (remote_conn, 2)] {
        let service_json =
            format!(r#"{{"Name":"web","Port":{port},"Check":{{"TTL":"10s","Status":"passing"}}}}"#);
        put(&mut world, conn, "service/register", &service_json);
    }
    let rows = parse_json(&call(&mut world, local_conn, "GET /v1/catalog/service/web", "").1);
    assert_eq!((&rows[0]["Node"], &rows[1]["Node"]), (&"ip-10-0-0-7".into(), &"node-1".into()));
    assert_eq!(rows[0]["Address"], "10.0.0.7");
    put(&mut world, remote_conn, "service/deregister/web", "");
    assert_eq!(get(&mut world, local_conn, "services").1["web"]["Port"], 1);
    assert_eq!(get(&mut world, remote_conn, "services").1, serde_json::json!({}));
    assert_eq!(get(&mut world, remote_conn, "self").1["Config"]["NodeName"], "ip-10-0-0-7");
    assert_eq!(get(&mut world, local_conn, "checks?node=ip-10-0-0-7").1, serde_json::json!({}));
    assert_eq!(
        call(&mut world, local_conn, "PUT /v1/agent/check/pass/service:web?node=nobody", "").0,
        404
    );
}

#[test]
fn local_health_is_the_worst_status() {
    let (mut world, conn) = setup();
    let service_json = |id: &str, status: &str| {
        format!(r#"{{"Name":"web","ID":"{id}","Check":{{"TTL":"10s","Status":"{status}"}}}}"#)
    };
    put(&mut world, conn, "service/register", &service_json("w1", "passing"));
    put(&mut world, conn, "service/register", &service_json("w2", "warning"));
    assert_eq!(get(&mut world, conn, "health/service/id/w1?format=text"), (200, "passing".into()));
    let (status, rows) = get(&mut world, conn, "health/service/name/web");
    assert_eq!((status, rows.as_array().unwrap().len()), (429, 2));
    put(&mut world, conn, "service/maintenance/w1?enable=true&reason=new+disk", "");
    assert_eq!(
        get(&mut world, conn, "health/service/name/web?format=text"),
        (503, "maintenance".into())
    );
    assert_eq!(get(&mut world, conn, "checks").1["_service_maintenance:w1"]["Notes"], "new disk");
    put(&mut world, conn, "service/maintenance/w1?enable=false", "");
    put(&mut world, conn, "maintenance?enable=true", "");
    assert_eq!(get(&mut world, conn, "health/service/id/w1").0, 503, "the node is in maintenance");
    assert_eq!(get(&mut world, conn, "health/service/id/w3").0, 404);
}

#[test]
fn a_blocking_service_query_returns_when_the_service_changes() {
    let mut world = world();
    let [writer, reader] = [1, 2].map(|slot| connect(&mut world, slot));
    put(&mut world, writer, "service/register", r#"{"Name":"web","Port":1}"#);
    let (_, service_json) = get(&mut world, reader, "service/web");
    let hash = service_json["ContentHash"].as_str().unwrap();
    send_get(&mut world, reader, &format!("/v1/agent/service/web?hash={hash}"));
    put(&mut world, writer, "service/register", r#"{"Name":"other"}"#);
    assert_eq!(receive(&mut world, reader), "");
    put(&mut world, writer, "service/register", r#"{"Name":"web","Port":2}"#);
    assert!(receive(&mut world, reader).contains(r#""Port":2"#));
}

#[test]
fn invalid_check_is_rejected_with_reason() {
    let (mut world, conn) = setup();
    for (body, status, error) in [
        (r#"{"Name":"c"}"#, 400, "Invalid check: TTL must be > 0 for TTL checks"),
        (r#"{"TTL":"1s"}"#, 400, "Missing check name"),
        (r#"{"Name":"c","TTL":"1s","ServiceID":"no"}"#, 404, "ServiceID \"no\" does not exist"),
        (
            r#"{"Name":"c","Args":["true"],"Interval":"1s"}"#,
            500,
            "Scripts are disabled on this agent",
        ),
        (
            r#"{"Name":"c","DockerContainerID":"x","Args":["a"],"Interval":"1s"}"#,
            500,
            "Docker checks are not",
        ),
        (r#"{"Name":"c","OSService":"x","Interval":"1s"}"#, 500, "checks of OS services are not"),
    ] {
        let (actual_status, text, _) = call(&mut world, conn, "PUT /v1/agent/check/register", body);
        assert!(
            actual_status == status && text.starts_with(error),
            "{body}: {actual_status} {text}"
        );
    }
    put(&mut world, conn, "check/register", r#"{"Name":"c","TCP":"a:1","Interval":"1s"}"#);
    let (status, text, _) = call(&mut world, conn, "PUT /v1/agent/check/pass/c", "");
    assert_eq!((status, &text[..]), (500, "CheckID \"c\" does not have associated TTL"));
}

#[test]
fn the_log_is_streamed_as_it_is_written() {
    let (mut world, conn) = setup();
    let push_line = |level, text: &str| {
        recent_log::push(LogLine { level, time: "now".into(), text: text.into() })
    };
    push_line(Level::WARN, "a house burns");
    send_get(&mut world, conn, "/v1/agent/monitor?loglevel=warn");
    assert!(receive(&mut world, conn).ends_with("Transfer-Encoding: chunked\r\n\r\n"));
    push_line(Level::INFO, "a bird sings");
    push_line(Level::WARN, "a tree falls");
    world.now.0 += SECOND;
    let output = receive(&mut world, conn);
    assert!(output.contains("now [WARN]  agent: a tree falls\n"), "{output}");
    assert!(!output.contains("bird") && !output.contains("burns"), "{output}");
    let other_conn = connect(&mut world, 2);
    assert_eq!(get(&mut world, other_conn, "monitor?loglevel=loud").0, 400);
}

#[test]
fn metrics_are_streamed_periodically() {
    let (mut world, conn) = setup();
    send_get(&mut world, conn, "/v1/agent/metrics/stream");
    let first_chunk = receive(&mut world, conn);
    assert!(first_chunk.contains("Transfer-Encoding: chunked\r\n"));
    assert!(first_chunk.contains("consul.raft.applied_index"));
    world.now.0 += 9 * SECOND;
    assert_eq!(receive(&mut world, conn), "");
    world.now.0 += SECOND;
    let next_chunk = receive(&mut world, conn);
    let (length, body) = next_chunk.split_once("\r\n").unwrap();
    assert_eq!(usize::from_str_radix(length, 16).unwrap() + 2, body.len());
    assert!(serde_json::from_str::<Value>(body).unwrap()["Gauges"].is_array());
    let other_conn = connect(&mut world, 2);
    assert_eq!(get(&mut world, other_conn, "self").1["DebugConfig"]["EnableDebug"], false);
}

#[test]
fn an_unresponsive_node_can_be_removed() {
    let (mut world, conn) = setup();
    let registration =
        r#"{"Node":"n","Address":"10.0.0.8","Check":{"CheckID":"serfHealth","Status":"passing"}}"#;
    for (status, should_remain) in [("passing", true), ("critical", false)] {
        call(
            &mut world,
            conn,
            "PUT /v1/catalog/register",
            &registration.replace("passing", status),
        );
        put(&mut world, conn, "force-leave/n", "");
        let (_, nodes, _) = call(&mut world, conn, "GET /v1/catalog/nodes", "");
        assert_eq!(nodes.contains("10.0.0.8"), should_remain, "{status}");
    }
    put(&mut world, conn, "join/127.0.0.1:1", "");
    assert_eq!(call(&mut world, conn, "PUT /v1/agent/join/10.0.0.8", "").0, 500);
    assert_eq!(get(&mut world, conn, "metrics").1["Samples"], serde_json::json!([]));
}

/// Checks that no endpoint reveals the tokens in the registration of a service or of its sidecar.
#[test]
fn the_tokens_of_a_service_and_its_sidecar_are_not_kept() {
    let (mut world, conn) = setup();
    for sidecar in ["SidecarService", "sidecar_service"] {
        let check = r#"{"HTTP":"http://a","Interval":"10s","Header":{"Authorization":["secret"]}}"#;
        let sidecar = format!(r#"{{"{sidecar}":{{"Token":"secret","Check":{check}}}}}"#);
        let service_json =
            format!(r#"{{"Name":"web","Token":"secret","Check":{check},"Connect":{sidecar}}}"#);
        put(&mut world, conn, "service/register", &service_json);
        for path in [
            "agent/services",
            "agent/service/web",
            "agent/checks",
            "agent/health/service/id/web",
            "catalog/service/web",
            "catalog/node/node-1",
            "health/service/web",
            "health/checks/web",
        ] {
            let (_, body, _) = call(&mut world, conn, &format!("GET /v1/{path}"), "");
            assert!(body.contains("web") && !body.contains("secret"), "{path}: {body}");
        }
    }
}
