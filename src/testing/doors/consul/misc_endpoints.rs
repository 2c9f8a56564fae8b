//! Tests of prepared queries, events, coordinates and the operator endpoints.

use super::*;

/// Registers an instance of `web` on the nodes `a`, `b` and `c`. The instance on `c` is critical.
fn register_web_instances(world: &mut World, conn: ConnId) {
    for (node, tag, status) in
        [("a", "eu", "passing"), ("b", "us", "warning"), ("c", "eu", "critical")]
    {
        let body = format!(
            r#"{{"Node":"{node}","Address":"10.0.0.1",
            "Service":{{"Service":"web","Tags":["{tag}"]}},
            "Check":{{"CheckID":"x","ServiceID":"web","Status":"{status}"}}}}"#
        );
        assert_eq!(call(world, conn, "PUT /v1/catalog/register", &body).1, "true");
    }
}

fn node_names(body: &str) -> Vec<String> {
    let instances = parse_json(body);
    let instances = instances["Nodes"].as_array().unwrap_or_else(|| panic!("no nodes: {body}"));
    let mut names: Vec<String> = instances
        .iter()
        .map(|instance| instance["Node"]["Node"].as_str().unwrap().to_string())
        .collect();
    names.sort();
    names
}

#[test]
fn a_prepared_query_returns_healthy_instances() {
    let (mut world, conn) = setup();
    register_web_instances(&mut world, conn);
    let (_, body, _) =
        call(&mut world, conn, "POST /v1/query", r#"{"Name":"q","Service":{"Service":"web"}}"#);
    let id = parse_json(&body)["ID"].as_str().unwrap().to_string();
    let mut call = |request: &str, body: &str| call(&mut world, conn, request, body);
    assert_eq!(node_names(&call("GET /v1/query/q/execute", "").1), ["a", "b"]);
    assert_eq!(node_names(&call("GET /v1/query/Q/execute?limit=1", "").1).len(), 1);
    let strict_query =
        r#"{"Name":"q","Service":{"Service":"web","OnlyPassing":true,"Tags":["!us"]}}"#;
    assert_eq!(call(&format!("PUT /v1/query/{id}"), strict_query).0, 200);
    assert_eq!(node_names(&call(&format!("GET /v1/query/{id}/execute"), "").1), ["a"]);
    let duplicate_response = call("POST /v1/query", r#"{"Name":"Q","Service":{"Service":"x"}}"#);
    assert_eq!(
        (duplicate_response.0, &duplicate_response.1[..]),
        (500, "raft apply failed: name 'Q' aliases an existing query name")
    );
    assert_eq!(call(&format!("DELETE /v1/query/{id}"), "").0, 200);
    assert_eq!(
        (call("GET /v1/query/q/execute", "").0, &call("GET /v1/query", "").1[..]),
        (404, "[]")
    );
}

#[test]
fn the_template_with_the_longest_matching_prefix_is_used() {
    let (mut world, conn) = setup();
    register_web_instances(&mut world, conn);
    let mut call = |request: &str, body: &str| call(&mut world, conn, request, body);
    for (name, service, tag) in [("", "none", ""), ("geo-", "${match(1)}", "${match(2)}")] {
        let template =
            r#"{"Type":"name_prefix_match","Regexp":"^geo-(.*)-([^-]+)$","RemoveEmptyTags":true}"#;
        let service = format!(r#"{{"Service":"{service}","Tags":["{tag}"]}}"#);
        let query = format!(r#"{{"Name":"{name}","Template":{template},"Service":{service}}}"#);
        assert_eq!(call("POST /v1/query", &query).0, 200);
    }
    assert_eq!(node_names(&call("GET /v1/query/geo-web-eu/execute", "").1), ["a"]);
    assert_eq!(
        parse_json(&call("GET /v1/query/other/explain", "").1)["Query"]["Service"]["Service"],
        "none"
    );
    let rejection =
        call("POST /v1/query", r#"{"Name":"x","Template":{"Type":"y"},"Service":{"Service":"a"}}"#)
            .1;
    assert_eq!(rejection, "raft apply failed: failed compiling template: Bad Template.Type 'y'");
}

#[test]
fn a_query_ends_with_its_session() {
    let (mut world, conn) = setup();
    let session = parse_json(&call(&mut world, conn, "PUT /v1/session/create", "").1)["ID"]
        .as_str()
        .unwrap()
        .to_string();
    let query = format!(r#"{{"Session":"{session}","Service":{{"Service":"web"}}}}"#);
    assert_eq!(call(&mut world, conn, "POST /v1/query", &query).0, 200);
    call(&mut world, conn, &format!("PUT /v1/session/destroy/{session}"), "");
    assert_eq!(call(&mut world, conn, "GET /v1/query", "").1, "[]");
    assert!(
        call(&mut world, conn, "POST /v1/query", &query)
            .1
            .starts_with("raft apply failed: invalid session")
    );
}

#[test]
fn lists_are_sorted_by_distance() {
    let (mut world, conn) = setup();
    register_web_instances(&mut world, conn);
    let mut call = |request: &str, body: &str| call(&mut world, conn, request, body);
    for (node, coordinate) in [("a", 3), ("b", 1)] {
        let body = format!(
            r#"{{"Node":"{node}",
            "Coord":{{"Vec":[{coordinate},0,0,0,0,0,0,0],"Error":1.5,"Adjustment":0,"Height":1e-5}}
            }}"#
        );
        assert_eq!(call("PUT /v1/coordinate/update", &body).0, 200);
    }
    let coordinate = concat!(
        r#"[{"Node":"b","Segment":"","Coord":{"Vec":[1,0,0,0,0,0,0,0],"Error":1.5,"#,
        r#""Adjustment":0,"Height":0.00001}}]"#,
    );
    assert_eq!(call("GET /v1/coordinate/node/b", "").1, coordinate);
    assert_eq!(
        (call("GET /v1/coordinate/node/c", "").0, call("GET /v1/coordinate/node/x", "").0),
        (404, 404)
    );
    let mut list_nodes_near = |near: &str| {
        let instances =
            parse_json(&call(&format!("GET /v1/catalog/service/web?near={near}"), "").1);
        let rows = instances.as_array().unwrap();
        rows.iter().map(|row| row["Node"].as_str().unwrap()).collect::<String>()
    };
    assert_eq!(
        ["a", "b", "_agent", "c", ""].map(&mut list_nodes_near),
        ["abc", "bac", "bac", "abc", "abc"]
    );
    let rejection = call("PUT /v1/coordinate/update", r#"{"Node":"a","Coord":{"Vec":[1]}}"#);
    assert_eq!((rejection.0, &rejection.1[..]), (500, "incompatible coordinate"));
}

#[test]
fn events_match_their_filters_and_wake_blocking_queries() {
    let mut world = world();
    let [conn, waiter] = [1, 2].map(|slot| connect(&mut world, slot));
    let (_, empty_list, index) = call(&mut world, conn, "GET /v1/event/list", "");
    assert_eq!((&empty_list[..], index), ("[]", 1));
    let event = parse_json(&call(&mut world, conn, "PUT /v1/event/fire/deploy", "hi").1);
    assert_eq!((&event["Payload"], &event["LTime"]), (&"aGk=".into(), &0.into()));
    let (_, body, index) = call(&mut world, waiter, "GET /v1/event/list", "");
    assert!(body.contains(event["ID"].as_str().unwrap()) && index > 1, "{body}");
    start_blocking_query(&mut world, waiter, &format!("/v1/event/list?index={index}"));
    call(&mut world, conn, "PUT /v1/event/fire/other?node=nobody", "");
    call(&mut world, conn, "PUT /v1/event/fire/third?node=^node-&service=cons", "");
    let (_, body, new_index) = parse(&receive(&mut world, waiter));
    assert!(new_index != index && body.contains("third") && !body.contains("other"), "{body}");
    assert_eq!(call(&mut world, conn, "GET /v1/event/list?name=x", "").1, "[]");
    assert_eq!(call(&mut world, conn, "PUT /v1/event/fire/x?tag=y", "").0, 400);
}

#[test]
fn operators_see_the_servers_and_change_them() {
    let (mut world, conn) = setup();
    let id =
        parse_json(&call(&mut world, conn, "GET /v1/operator/raft/configuration", "").1)["Servers"]
            [0]["ID"]
            .clone();
    let remove_request =
        format!("DELETE /v1/operator/raft/peer?id={} HTTP/1.1\r\n\r\n", id.as_str().unwrap());
    world.send_bytes(conn, remove_request.as_bytes());
    world.run_until_idle(); // The request goes to the leader, and its outcome is unknown.
    assert_eq!(parse(&receive(&mut world, conn)).1, "leadership lost while committing log");
    let mut call = |request: &str, body: &str| call(&mut world, conn, request, body);
    let servers = parse_json(&call("GET /v1/operator/raft/configuration", "").1);
    let server = &servers["Servers"][0];
    assert_eq!((&server["Node"], &server["Leader"]), (&"node-1".into(), &true.into()));
    let health = call("GET /v1/operator/autopilot/health", "");
    assert_eq!((health.0, &parse_json(&health.1)["Healthy"]), (200, &true.into()));
    assert_eq!(
        call("DELETE /v1/operator/raft/peer?id=x", "").1,
        r#"id "x" was not found in the Raft configuration"#
    );
    let config = parse_json(&call("GET /v1/operator/autopilot/configuration", "").1);
    assert_eq!(
        (&config["MaxTrailingLogs"], &config["LastContactThreshold"]),
        (&250.into(), &"200ms".into())
    );
    assert_eq!(
        call("PUT /v1/operator/autopilot/configuration", r#"{"MaxTrailingLogs":7}"#).1,
        "true"
    );
    assert_eq!(call("PUT /v1/operator/autopilot/configuration?cas=1", "{}").1, "false");
    assert_eq!(
        parse_json(&call("GET /v1/operator/autopilot/configuration", "").1)["MaxTrailingLogs"],
        7
    );
    assert_eq!(call("GET /v1/connect/ca/roots", "").0, 500);
    assert_eq!(call("GET /v1/config/service-defaults", "").1, "[]");
    assert_eq!(call("GET /v1/kv/a?ns=x", "").0, 400);
}

/// Checks that the blocking queries of two hosts each get the events that are meant for their own
/// host, instead of one shared response.
#[test]
fn each_waiting_host_receives_its_own_events() {
    let (mut world, local_conn) = setup();
    world.client_address = "10.0.0.7:1".parse().unwrap();
    let remote_conn = connect(&mut world, 2);
    call(&mut world, local_conn, "PUT /v1/event/fire/for-all", "");
    let (_, _, index) = call(&mut world, local_conn, "GET /v1/event/list", "");
    for conn in [local_conn, remote_conn] {
        start_blocking_query(&mut world, conn, &format!("/v1/event/list?index={index}&wait=16s"));
    }
    let sender_conn = connect(&mut world, 3);
    call(&mut world, sender_conn, "PUT /v1/event/fire/for-one?node=^ip-10-0-0-7$", "");
    assert!(parse(&receive(&mut world, remote_conn)).1.contains("for-one"));
    assert_eq!(receive(&mut world, local_conn), "", "the event is not meant for this host");
    world.now.0 += 17 * SECOND;
    assert!(!parse(&receive(&mut world, local_conn)).1.contains("for-one"));
}

#[test]
fn each_waiting_host_receives_its_own_service() {
    let (mut world, local_conn) = setup();
    world.client_address = "10.0.0.7:1".parse().unwrap();
    let [remote_conn, writer_conn] = [2, 3].map(|slot| connect(&mut world, slot));
    for conn in [local_conn, remote_conn] {
        call(&mut world, conn, "PUT /v1/agent/service/register", r#"{"Name":"web","Port":1}"#);
        let hash =
            parse_json(&call(&mut world, conn, "GET /v1/agent/service/web", "").1)["ContentHash"]
                .clone();
        start_blocking_query(
            &mut world,
            conn,
            &format!("/v1/agent/service/web?hash={}", hash.as_str().unwrap()),
        );
    }
    call(&mut world, writer_conn, "PUT /v1/agent/service/register", r#"{"Name":"web","Port":2}"#);
    assert_eq!(parse_json(&parse(&receive(&mut world, remote_conn)).1)["Port"], 2);
    assert_eq!(receive(&mut world, local_conn), "");
}

/// Checks that regular expressions have a size limit and are not compiled again for each request,
/// which would stall the node for seconds.
#[test]
fn patterns_are_size_limited_and_compiled_once() {
    let (mut world, conn) = setup();
    register_web_instances(&mut world, conn);
    let mut call = |request: &str, body: &str| call(&mut world, conn, request, body);
    let template_query = |pattern: &str| {
        let template = serde_json::json!({ "Type": "name_prefix_match", "Regexp": pattern });
        let service = serde_json::json!({ "Service": "${match(1)}" });
        serde_json::json!({ "Name": "geo-", "Template": template, "Service": service }).to_string()
    };
    for n in 0..15 {
        let request = format!("PUT /v1/event/fire/x?node=%5Cw%7B{n}%7D&service=%5Ew{n}");
        assert_eq!(call(&request, "").0, 200);
    }
    assert_eq!(call("POST /v1/query", &template_query(r"^geo-(\w{1,200})$")).0, 200);

    for _ in 0..3 {
        assert_eq!(call("GET /v1/event/list", "").0, 200);
        assert_eq!(node_names(&call("GET /v1/query/geo-web/execute", "").1), ["a", "b"]);
        assert_eq!(call("GET /v1/query/geo-other/execute", "").0, 200);
    }

    let (status, error, _) = call("PUT /v1/event/fire/x?node=%5CpL%7B900%7D", "");
    assert!(
        status == 500 && error.starts_with("Invalid node filter: the pattern is too large"),
        "{error}"
    );
    let (status, error, _) = call("POST /v1/query", &template_query(r"\pL{900}"));
    let expected =
        "raft apply failed: failed compiling template: Bad Regexp: the pattern is too large";
    assert!(status == 500 && error.starts_with(expected), "{error}");
}
