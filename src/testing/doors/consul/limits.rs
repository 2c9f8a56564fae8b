//! Tests of small requests that would expand into large commands, keys or responses.

use serde_json::json;

use super::lists::{put_keys, run_turns, split_response};
use super::*;

#[test]
fn a_registration_that_expands_beyond_a_command_is_rejected() {
    let (mut world, conn) = setup();
    let checks = vec![json!({"Name": "c"}); 600];
    let body = json!({"Node": "n".repeat(4000), "Address": "10.0.0.1", "Checks": checks});
    world.logged_commands.clear();
    assert_eq!(call(&mut world, conn, "PUT /v1/catalog/register", &body.to_string()).0, 413);
    assert!(world.logged_commands.is_empty());
}

#[test]
fn a_query_name_that_no_table_can_hold_is_rejected() {
    let (mut world, conn) = setup();
    let body = json!({"Name": "q".repeat(33_000), "Service": {"Service": "web"}});
    assert_ne!(call(&mut world, conn, "POST /v1/query", &body.to_string()).0, 200);
    assert_eq!(call(&mut world, conn, "GET /v1/query", "").1, "[]");
}

/// Checks that a huge session is rejected. Sessions must be small, because every member copies a
/// session's record for each renewal.
#[test]
fn a_huge_session_is_rejected() {
    let (mut world, conn) = setup();
    let body = json!({"Name": "s".repeat(100_000)});
    assert_eq!(call(&mut world, conn, "PUT /v1/session/create", &body.to_string()).0, 413);
}

#[test]
fn a_session_cannot_repeat_a_long_node_name() {
    let (mut world, conn) = setup();
    let body = json!({"Node": "n".repeat(4000), "NodeChecks": vec!["c"; 900]});
    assert_eq!(call(&mut world, conn, "PUT /v1/session/create", &body.to_string()).0, 413);
}

#[test]
fn a_read_only_transaction_is_built_as_the_client_reads() {
    let mut world = world();
    put_keys(&mut world, 1000);
    let conn = connect(&mut world, 1);
    let mut ops = vec![json!({"KV": {"Verb": "get-tree", "Key": "k/"}}); 5];
    ops.insert(2, json!({"KV": {"Verb": "get", "Key": "k/00007"}}));
    let body = json!(ops).to_string();
    world.net.stalled.push(conn);
    send(&mut world, conn, "PUT /v1/txn", &body);
    run_turns(&mut world);
    assert!(world.net.pending_sends[&conn].len() < 256 << 10);
    world.net.stalled.clear();
    for _ in 0..20 {
        world.now.0 += 1000;
        run_turns(&mut world);
    }
    let response: Value =
        serde_json::from_slice(&split_response(&world.take_bytes(conn)).1).unwrap();
    let keys = response["Results"]
        .as_array()
        .unwrap()
        .iter()
        .map(|row| row["KV"]["Key"].as_str().unwrap());
    let expected = (0..2000).chain([7]).chain(0..3000).map(|n| format!("k/{:05}", n % 1000));
    assert!(keys.eq(expected));
}

#[test]
fn a_read_only_transaction_skips_a_prefix_without_readable_keys() {
    let (mut world, conn) = setup_with(acl_config());
    let set_ops =
        Value::from_iter((0..128).map(|n| json!({"KV": {"Verb": "set", "Key": format!("k/{n}")}})));
    assert_eq!(call(&mut world, conn, "PUT /v1/txn?token=root", &set_ops.to_string()).0, 200);
    let read_op = json!({"KV": {"Verb": "get-tree", "Key": "k/"}});
    send(&mut world, conn, "PUT /v1/txn", &json!(vec![&read_op; 128]).to_string());
    run_turns(&mut world);
    let (head, _) = split_response(&world.take_bytes(conn));
    assert!(head.contains("Content-Length"), "the response took several turns: {head}");

    for (name, rules, count) in [
        ("below", r#"key "k/99" { policy = "read" }"#, 1),
        ("above", "key_prefix \"k\" { policy = \"read\" }\nkey \"k/\" { policy = \"deny\" }", 128),
        ("beside", r#"key_prefix "l" { policy = "read" }"#, 0),
    ] {
        let mut put = |path: &str, body: Value| {
            parse_json(&call(&mut world, conn, &format!("PUT /v1/{path}"), &body.to_string()).1)
        };
        put("acl/policy?token=root", json!({"Name": name, "Rules": rules}));
        let token = put("acl/token?token=root", json!({"Policies": [{"Name": name}]}));
        let response =
            put(&format!("txn?token={}", token["SecretID"].as_str().unwrap()), json!([read_op]));
        assert_eq!(response["Results"].as_array().unwrap().len(), count, "{name}");
        assert_eq!(response["ResultsFilteredByACLs"], count < 128, "{name}");
    }
}

#[test]
fn a_role_may_have_many_identities() {
    let (mut world, conn) = setup_with(acl_config());
    let body = json!({"Name": "r", "ServiceIdentities": vec![json!({"ServiceName": "a"}); 1500]});
    assert_eq!(call(&mut world, conn, "PUT /v1/acl/role?token=root", &body.to_string()).0, 200);
}

#[test]
fn a_large_body_is_not_parsed_for_a_caller_without_permissions() {
    let secrets = Secrets { management: "root".into(), ..Secrets::default() };
    let mut world = world_with(Config { acl_mode: AclMode::Deny, secrets, ..config() });
    let conn = connect(&mut world, 1);
    let invalid_json = "x".repeat(10_000);
    for path in ["catalog/register", "txn", "agent/service/register"] {
        assert_eq!(
            call(&mut world, conn, &format!("PUT /v1/{path}"), &invalid_json).0,
            403,
            "{path}"
        );
        assert_eq!(
            call(&mut world, conn, &format!("PUT /v1/{path}?token=root"), &invalid_json).0,
            400,
            "{path}"
        );
    }
}

#[test]
fn a_denied_write_does_not_enter_the_log() {
    let (mut world, conn) = setup_with(acl_config());
    world.logged_commands.clear();
    for (request, body, expected) in [
        ("PUT /v1/txn", r#"[{"KV":{"Verb":"get-tree"}},{"KV":{"Verb":"set","Key":"a"}}]"#, 409),
        ("PUT /v1/kv/a", "value", 403),
        ("DELETE /v1/kv/?recurse", "", 403),
        ("PUT /v1/catalog/register", r#"{"Node":"new","Address":"10.0.0.9"}"#, 403),
        ("PUT /v1/agent/service/register", r#"{"Name":"web"}"#, 403),
        ("PUT /v1/session/create", "{}", 403),
    ] {
        let (status, text, _) = call(&mut world, conn, request, body);
        assert!(
            status == expected && text.contains("Permission denied"),
            "{request}: {status} {text}"
        );
        assert!(world.logged_commands.is_empty(), "{request}");
    }
    let destroy_request = "PUT /v1/session/destroy/11111111-1111-1111-1111-111111111111";
    assert_eq!(call(&mut world, conn, destroy_request, "").1, "true");
    assert!(world.logged_commands.is_empty());
}

#[test]
fn a_template_cannot_repeat_a_long_name() {
    let (mut world, conn) = setup();
    let service = json!({"Service": "${name.full}".repeat(60_000)});
    let body = json!({"Name": "q", "Template": {"Type": "name_prefix_match"}, "Service": service});
    assert_eq!(call(&mut world, conn, "POST /v1/query", &body.to_string()).0, 200);
    let text =
        call(&mut world, conn, &format!("GET /v1/query/{}/explain", "q".repeat(15_000)), "").1;
    assert!(text.contains("too much memory"), "{} bytes", text.len());
}

/// The expansion fits into the memory of a worker, but its JSON is six times as large.
#[test]
fn a_template_leaves_room_for_escapes() {
    let (mut world, conn) = setup();
    let service = json!({"Service": "${name.full}".repeat(3000)});
    let body = json!({"Name": "q", "Template": {"Type": "name_prefix_match"}, "Service": service});
    assert_eq!(call(&mut world, conn, "POST /v1/query", &body.to_string()).0, 200);

    let request = format!("GET /v1/query/q{}/explain", "%3C".repeat(5000));
    let text = call(&mut world, conn, &request, "").1;
    assert!(text.contains("too much memory"), "{} bytes", text.len());
}

#[test]
fn a_service_with_oversized_parts_is_rejected() {
    let (mut world, conn) = setup();
    let header = json!({"h".repeat(1000): vec![""; 100]});
    for body in [
        json!({"Name": "web", "Check": {"HTTP": "http://a", "Interval": "9s", "Header": header}}),
        json!({"Name": "w".repeat(5000)}),
    ] {
        let (status, text, _) =
            call(&mut world, conn, "PUT /v1/agent/service/register", &body.to_string());
        assert!(status / 100 == 4 && text.contains("at most"), "{status} {text}");
    }
}

/// Each check repeats the tags of its service.
#[test]
fn a_health_row_lists_all_checks() {
    let (mut world, conn) = setup();
    let checks = vec![json!({"TTL": "9s"}); 300];
    let body = json!({"Name": "web", "Tags": vec!["a"; 1000], "Checks": checks});
    assert_eq!(call(&mut world, conn, "PUT /v1/agent/service/register", &body.to_string()).0, 200);

    for path in ["health/service", "health/checks", "agent/health/service/id"] {
        send(&mut world, conn, &format!("GET /v1/{path}/web"), "");
        let (_, body) = split_response(receive(&mut world, conn).as_bytes());
        assert_eq!(
            String::from_utf8_lossy(&body).matches(r#""service:web:"#).count(),
            300,
            "{path}"
        );
    }
}

#[test]
fn long_filters_are_accepted() {
    let (mut world, conn) = setup();
    for term in ["Node+matches+a", "Node==a"] {
        let request = format!("GET /v1/catalog/nodes?filter={}", [term; 150].join("+or+"));
        assert_eq!(call(&mut world, conn, &request, "").1, "[]");
    }
}

#[test]
fn session_ids_depend_on_the_secret_of_the_node() {
    let [first, second] = [1, 2].map(|byte| {
        let (mut world, conn) = setup_with(Config {
            secrets: Secrets { seed: [byte; 32], ..Secrets::default() },
            ..config()
        });
        call(&mut world, conn, "PUT /v1/session/create", "").1
    });
    assert_ne!(first, second);
}

#[test]
fn a_page_does_not_reveal_whether_hidden_keys_exist() {
    let (mut world, conn) = setup_with(acl_config());
    assert_eq!(call(&mut world, conn, "PUT /v1/kv/secret?token=root", "").1, "true");
    let [hit, miss] = ["s", "t"]
        .map(|prefix| call(&mut world, conn, &format!("GET /v1/kv/{prefix}?keys&limit=1"), ""));
    assert_eq!(hit, miss);
}

#[test]
fn a_body_with_many_json_values_is_parsed_on_a_worker() {
    let (mut world, conn) = setup();
    let body = json!({"Node": "n", "Address": "10.0.0.1", "X": vec![json!({"": 0}); 20_000]});
    send(&mut world, conn, "PUT /v1/catalog/register", &body.to_string());
    super::expensive::run_in_short_turns(&mut world);
    assert_eq!(parse(&receive(&mut world, conn)).1, "true");
}

#[test]
fn parked_queries_are_charged_to_the_account() {
    let mut world = world();
    world.edge.set_account(quorate_pipeline::account::MemoryAccount::new(1 << 20, 1).into(), 0);
    for slot in 1..=20 {
        let conn = connect(&mut world, slot);
        let head = format!("GET /v1/kv/{slot}?index=99 HTTP/1.1\r\nContent-Length: 100000\r\n\r\n");
        world.send_bytes(conn, (head + &"x".repeat(100_000)).as_bytes());
        run_turns(&mut world);
    }
    assert!((12..16).contains(&world.net.closed.len()), "{:?}", world.net.closed);
}

#[test]
fn a_client_above_its_memory_quota_can_keep_and_release_its_locks() {
    let (mut world, conn) = setup();
    world.apply_stage.set_memory(256 << 10, || 0);
    call(&mut world, conn, "PUT /v1/agent/check/register", r#"{"Name":"c","TTL":"10s"}"#);
    let session = call(&mut world, conn, "PUT /v1/session/create", "").1[7..43].to_string();
    assert_eq!(call(&mut world, conn, &format!("PUT /v1/kv/l?acquire={session}"), "").1, "true");

    call(&mut world, conn, "PUT /v1/kv/semaphore", "held");
    let entries = call(&mut world, conn, "GET /v1/kv/semaphore", "").1;
    let entries: serde_json::Value = serde_json::from_str(&entries).unwrap();
    let index = &entries[0]["ModifyIndex"];

    let service = json!({"Service": "web", "Tags": ["x".repeat(200_000)]});
    let body = json!({"Node": "n", "Address": "10.0.0.1", "Service": service});
    assert_eq!(call(&mut world, conn, "PUT /v1/catalog/register", &body.to_string()).0, 200);

    for (request, status) in [
        (format!("PUT /v1/kv/m?acquire={session}"), 500),
        (format!("PUT /v1/agent/check/pass/c?note={}", "x".repeat(1000)), 500),
        ("PUT /v1/agent/check/pass/c?note=fine".into(), 200),
        (format!("PUT /v1/session/renew/{session}"), 200),
        (format!("PUT /v1/kv/l?release={session}"), 200),
        ("PUT /v1/kv/new?cas=0".into(), 500),
        (format!("PUT /v1/kv/semaphore?cas={index}"), 200),
    ] {
        assert_eq!(call(&mut world, conn, &request, "").0, status, "{request:.40}");
    }
    assert!(!call(&mut world, conn, "GET /v1/kv/l", "").1.contains("Session"));
    assert_eq!(call(&mut world, conn, "GET /v1/kv/semaphore?raw", "").1, "");
}
