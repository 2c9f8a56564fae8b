//! Tests of prepared queries, events, coordinates and the operator endpoints.

use quorate_wire::pattern;

use super::*;

fn json(text: &str) -> serde_json::Value {
    serde_json::from_str(text).unwrap_or_else(|_| panic!("no JSON: {text}"))
}

/// Registers an instance of `web` on the nodes `a`, `b` and `c`. The one on `c` is critical.
fn webs(world: &mut World, conn: ConnId) {
    for (node, tag, status) in [("a", "eu", "passing"), ("b", "us", "warning"), ("c", "eu", "critical")] {
        let body = format!(
            r#"{{"Node":"{node}","Address":"10.0.0.1","Service":{{"Service":"web","Tags":["{tag}"]}},
            "Check":{{"CheckID":"x","ServiceID":"web","Status":"{status}"}}}}"#
        );
        assert_eq!(ask(world, conn, "PUT /v1/catalog/register", &body).1, "true");
    }
}

fn names(body: &str) -> Vec<String> {
    let all = json(body);
    let all = all["Nodes"].as_array().unwrap_or_else(|| panic!("no nodes: {body}"));
    let mut names: Vec<String> =
        all.iter().map(|one| one["Node"]["Node"].as_str().unwrap().to_string()).collect();
    names.sort();
    names
}

#[test]
fn a_prepared_query_returns_healthy_instances() {
    let mut world = world();
    let conn = connect(&mut world, 1);
    webs(&mut world, conn);
    let (_, body, _) = ask(&mut world, conn, "POST /v1/query", r#"{"Name":"q","Service":{"Service":"web"}}"#);
    let id = json(&body)["ID"].as_str().unwrap().to_string();
    let mut run = |request: &str, body: &str| ask(&mut world, conn, request, body);
    assert_eq!(names(&run("GET /v1/query/q/execute", "").1), ["a", "b"]);
    assert_eq!(names(&run("GET /v1/query/Q/execute?limit=1", "").1).len(), 1);
    let strict = r#"{"Name":"q","Service":{"Service":"web","OnlyPassing":true,"Tags":["!us"]}}"#;
    assert_eq!(run(&format!("PUT /v1/query/{id}"), strict).0, 200);
    assert_eq!(names(&run(&format!("GET /v1/query/{id}/execute"), "").1), ["a"]);
    let again = run("POST /v1/query", r#"{"Name":"Q","Service":{"Service":"x"}}"#);
    assert_eq!((again.0, &again.1[..]), (500, "raft apply failed: name 'Q' aliases an existing query name"));
    assert_eq!(run(&format!("DELETE /v1/query/{id}"), "").0, 200);
    assert_eq!((run("GET /v1/query/q/execute", "").0, &run("GET /v1/query", "").1[..]), (404, "[]"));
}

#[test]
fn the_template_with_the_longest_matching_prefix_is_used() {
    let mut world = world();
    let conn = connect(&mut world, 1);
    webs(&mut world, conn);
    let mut run = |request: &str, body: &str| ask(&mut world, conn, request, body);
    for (name, service, tag) in [("", "none", ""), ("geo-", "${match(1)}", "${match(2)}")] {
        let template = r#"{"Type":"name_prefix_match","Regexp":"^geo-(.*)-([^-]+)$","RemoveEmptyTags":true}"#;
        let service = format!(r#"{{"Service":"{service}","Tags":["{tag}"]}}"#);
        let query = format!(r#"{{"Name":"{name}","Template":{template},"Service":{service}}}"#);
        assert_eq!(run("POST /v1/query", &query).0, 200);
    }
    assert_eq!(names(&run("GET /v1/query/geo-web-eu/execute", "").1), ["a"]);
    assert_eq!(json(&run("GET /v1/query/other/explain", "").1)["Query"]["Service"]["Service"], "none");
    let bad = run("POST /v1/query", r#"{"Name":"x","Template":{"Type":"y"},"Service":{"Service":"a"}}"#).1;
    assert_eq!(bad, "raft apply failed: failed compiling template: Bad Template.Type 'y'");
}

#[test]
fn a_query_ends_with_its_session() {
    let mut world = world();
    let conn = connect(&mut world, 1);
    let session =
        json(&ask(&mut world, conn, "PUT /v1/session/create", "").1)["ID"].as_str().unwrap().to_string();
    let query = format!(r#"{{"Session":"{session}","Service":{{"Service":"web"}}}}"#);
    assert_eq!(ask(&mut world, conn, "POST /v1/query", &query).0, 200);
    ask(&mut world, conn, &format!("PUT /v1/session/destroy/{session}"), "");
    assert_eq!(ask(&mut world, conn, "GET /v1/query", "").1, "[]");
    assert!(
        ask(&mut world, conn, "POST /v1/query", &query).1.starts_with("raft apply failed: invalid session")
    );
}

#[test]
fn lists_are_sorted_by_distance() {
    let mut world = world();
    let conn = connect(&mut world, 1);
    webs(&mut world, conn);
    let mut run = |request: &str, body: &str| ask(&mut world, conn, request, body);
    for (node, at) in [("a", 3), ("b", 1)] {
        let body = format!(
            r#"{{"Node":"{node}","Coord":{{"Vec":[{at},0,0,0,0,0,0,0],"Error":1.5,"Adjustment":0,"Height":1e-5}}}}"#
        );
        assert_eq!(run("PUT /v1/coordinate/update", &body).0, 200);
    }
    let at = r#"[{"Node":"b","Segment":"","Coord":{"Vec":[1,0,0,0,0,0,0,0],"Error":1.5,"Adjustment":0,"Height":0.00001}}]"#;
    assert_eq!(run("GET /v1/coordinate/node/b", "").1, at);
    assert_eq!((run("GET /v1/coordinate/node/c", "").0, run("GET /v1/coordinate/node/x", "").0), (404, 404));
    let mut order = |near: &str| {
        let all = json(&run(&format!("GET /v1/catalog/service/web?near={near}"), "").1);
        all.as_array()
            .unwrap()
            .iter()
            .map(|one| one["Node"].as_str().unwrap().to_string())
            .collect::<String>()
    };
    assert_eq!(["a", "b", "_agent", "c", ""].map(&mut order), ["abc", "bac", "bac", "abc", "abc"]);
    let bad = run("PUT /v1/coordinate/update", r#"{"Node":"a","Coord":{"Vec":[1]}}"#);
    assert_eq!((bad.0, &bad.1[..]), (500, "incompatible coordinate"));
}

#[test]
fn events_match_their_filters_and_wake_blocking_queries() {
    let mut world = world();
    let [conn, waiter] = [1, 2].map(|slot| connect(&mut world, slot));
    let (_, nothing, index) = ask(&mut world, conn, "GET /v1/event/list", "");
    assert_eq!((&nothing[..], index), ("[]", 1));
    let fired = json(&ask(&mut world, conn, "PUT /v1/event/fire/deploy", "hi").1);
    assert_eq!((&fired["Payload"], &fired["LTime"]), (&"aGk=".into(), &0.into()));
    let (_, body, index) = ask(&mut world, waiter, "GET /v1/event/list", "");
    assert!(body.contains(fired["ID"].as_str().unwrap()) && index > 1, "{body}");
    world.bytes(waiter, format!("GET /v1/event/list?index={index} HTTP/1.1\r\n\r\n").as_bytes());
    assert_eq!(heard(&mut world, waiter), "");
    ask(&mut world, conn, "PUT /v1/event/fire/other?node=nobody", "");
    ask(&mut world, conn, "PUT /v1/event/fire/third?node=^node-&service=cons", "");
    let (_, body, now) = parse(&heard(&mut world, waiter));
    assert!(now != index && body.contains("third") && !body.contains("other"), "{body}");
    assert_eq!(ask(&mut world, conn, "GET /v1/event/list?name=x", "").1, "[]");
    assert_eq!(ask(&mut world, conn, "PUT /v1/event/fire/x?tag=y", "").0, 400);
}

#[test]
fn operators_see_the_servers_and_change_them() {
    let mut world = world();
    let conn = connect(&mut world, 1);
    let id =
        json(&ask(&mut world, conn, "GET /v1/operator/raft/configuration", "").1)["Servers"][0]["ID"].clone();
    let remove = format!("DELETE /v1/operator/raft/peer?id={} HTTP/1.1\r\n\r\n", id.as_str().unwrap());
    world.bytes(conn, remove.as_bytes());
    world.settle(); // The request goes to the leader, and its outcome is unknown.
    assert_eq!(parse(&heard(&mut world, conn)).1, "leadership lost while committing log");
    let mut run = |request: &str, body: &str| ask(&mut world, conn, request, body);
    let servers = json(&run("GET /v1/operator/raft/configuration", "").1);
    let server = &servers["Servers"][0];
    assert_eq!((&server["Node"], &server["Leader"]), (&"node-1".into(), &true.into()));
    let health = run("GET /v1/operator/autopilot/health", "");
    assert_eq!((health.0, &json(&health.1)["Healthy"]), (200, &true.into()));
    assert_eq!(
        run("DELETE /v1/operator/raft/peer?id=x", "").1,
        r#"id "x" was not found in the Raft configuration"#
    );
    let config = json(&run("GET /v1/operator/autopilot/configuration", "").1);
    assert_eq!((&config["MaxTrailingLogs"], &config["LastContactThreshold"]), (&250.into(), &"200ms".into()));
    assert_eq!(run("PUT /v1/operator/autopilot/configuration", r#"{"MaxTrailingLogs":7}"#).1, "true");
    assert_eq!(run("PUT /v1/operator/autopilot/configuration?cas=1", "{}").1, "false");
    assert_eq!(json(&run("GET /v1/operator/autopilot/configuration", "").1)["MaxTrailingLogs"], 7);
    assert_eq!(run("GET /v1/connect/ca/roots", "").0, 500);
    assert_eq!(run("GET /v1/config/service-defaults", "").1, "[]");
    assert_eq!(run("GET /v1/kv/a?ns=x", "").0, 400);
}

/// Regression: all waiting hosts received the first host's response, which lacked events meant for the others.
#[test]
fn each_host_that_waits_for_events_gets_its_own() {
    let mut world = world();
    let here = connect(&mut world, 1);
    world.from = "10.0.0.7:1".parse().unwrap();
    let there = connect(&mut world, 2);
    ask(&mut world, here, "PUT /v1/event/fire/for-all", "");
    let (_, _, index) = ask(&mut world, here, "GET /v1/event/list", "");
    for conn in [here, there] {
        world.bytes(conn, format!("GET /v1/event/list?index={index}&wait=16s HTTP/1.1\r\n\r\n").as_bytes());
        assert_eq!(heard(&mut world, conn), "");
    }
    let firing = connect(&mut world, 3);
    ask(&mut world, firing, "PUT /v1/event/fire/for-one?node=^ip-10-0-0-7$", "");
    assert!(parse(&heard(&mut world, there)).1.contains("for-one"));
    assert_eq!(heard(&mut world, here), "", "there is nothing new for this host");
    world.now.0 += 17 * SECOND;
    assert!(!parse(&heard(&mut world, here)).1.contains("for-one"));
}

#[test]
fn each_waiting_host_receives_its_own_service() {
    let mut world = world();
    let here = connect(&mut world, 1);
    world.from = "10.0.0.7:1".parse().unwrap();
    let [there, other] = [2, 3].map(|slot| connect(&mut world, slot));
    for conn in [here, there] {
        ask(&mut world, conn, "PUT /v1/agent/service/register", r#"{"Name":"web","Port":1}"#);
        let hash = json(&ask(&mut world, conn, "GET /v1/agent/service/web", "").1)["ContentHash"].clone();
        let get = format!("GET /v1/agent/service/web?hash={} HTTP/1.1\r\n\r\n", hash.as_str().unwrap());
        world.bytes(conn, get.as_bytes());
        assert_eq!(heard(&mut world, conn), "");
    }
    ask(&mut world, other, "PUT /v1/agent/service/register", r#"{"Name":"web","Port":2}"#);
    assert_eq!(json(&parse(&heard(&mut world, there)).1)["Port"], 2);
    assert_eq!(heard(&mut world, here), "");
}

/// Regression: every request compiled all patterns again, without a size limit, and stalled the node for seconds.
#[test]
fn patterns_have_a_bound_and_are_compiled_once() {
    let mut world = world();
    let conn = connect(&mut world, 1);
    webs(&mut world, conn);
    let mut run = |request: &str, body: &str| ask(&mut world, conn, request, body);
    let template = |pattern: &str| {
        let template = serde_json::json!({ "Type": "name_prefix_match", "Regexp": pattern });
        let service = serde_json::json!({ "Service": "${match(1)}" });
        serde_json::json!({ "Name": "geo-", "Template": template, "Service": service }).to_string()
    };
    for n in 0..15 {
        let fire = format!("PUT /v1/event/fire/x?node=%5Cw%7B{n}%7D&service=%5Ew{n}");
        assert_eq!(run(&fire, "").0, 200);
    }
    assert_eq!(run("POST /v1/query", &template(r"^geo-(\w{1,200})$")).0, 200);
    let built = pattern::built();
    for _ in 0..3 {
        assert_eq!(run("GET /v1/event/list", "").0, 200);
        assert_eq!(names(&run("GET /v1/query/geo-web/execute", "").1), ["a", "b"]);
        assert_eq!(run("GET /v1/query/geo-other/execute", "").0, 200);
    }
    assert_eq!(pattern::built(), built);
    let (status, why, _) = run("PUT /v1/event/fire/x?node=%5CpL%7B900%7D", "");
    assert!(status == 500 && why.starts_with("Invalid node filter: the pattern is too large"), "{why}");
    let (status, why, _) = run("POST /v1/query", &template(r"\pL{900}"));
    let wanted = "raft apply failed: failed compiling template: Bad Regexp: the pattern is too large";
    assert!(status == 500 && why.starts_with(wanted), "{why}");
}

/// A lane that did not receive the events itself has not compiled their patterns.
#[test]
fn an_event_list_compiles_its_patterns_over_several_turns() {
    let mut world = world();
    let conn = connect(&mut world, 1);
    for n in 0..40 {
        ask(&mut world, conn, &format!("PUT /v1/event/fire/x?node=%7Cn{n}"), "");
    }
    (0..2000).for_each(|n| drop(pattern::compile(&format!("evicts-{n}"))));
    world.bytes(conn, b"GET /v1/event/list HTTP/1.1\r\nHost: localhost\r\n\r\n");
    for _ in 0..200 {
        let built = pattern::built();
        world.turn();
        world.apply();
        assert!(pattern::built() - built <= 3);
    }
    assert_eq!(String::from_utf8_lossy(&world.take_bytes(conn)).matches("NodeFilter").count(), 40);
}
