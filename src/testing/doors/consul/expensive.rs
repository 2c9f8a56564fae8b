//! Tests of patterns and registrations that once took the memory or the time of the whole node.

use quorate_codecs::http1::percent_encode;
use quorate_consul::codecs::pattern;
use quorate_consul::realm::Catalog;
use serde_json::json;

use super::probes::wait_for_probes;
use super::*;

/// The CPU time in milliseconds that no turn of these tests may reach, even in a development build.
const TURN_MS_MAX: f64 = 1000.0;

const ALPHANUMERICS: &str = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789";

#[test]
fn the_patterns_of_anonymous_clients_take_little_memory() {
    let (mut world, conn) = setup_with(acl_config());
    let usage = allocation_counter::measure(|| {
        for number in 0..200 {
            let filter = format!("Node matches `^({number})(?:{ALPHANUMERICS}){{10}}`");
            let request =
                format!("GET /v1/catalog/nodes?filter={}", percent_encode(filter.as_bytes()));
            assert_eq!(call(&mut world, conn, &request, "").1, "[]");
        }
    });
    assert!(usage.bytes_max < 8 << 20, "{} bytes", usage.bytes_max);
}

#[test]
fn matching_leaves_little_memory_behind() {
    let usage = allocation_counter::measure(|| {
        for number in 0..40 {
            let text = format!("{}[a-z]{{1,200}}{number}", "(a?)".repeat(60));
            assert!(
                pattern::compile(&text)
                    .unwrap()
                    .captures(&format!("{}{number}", "a".repeat(70)))
                    .is_some()
            );
        }
    });
    assert!(usage.bytes_current < 8 << 20, "{} bytes", usage.bytes_current);
}

#[test]
fn no_spelling_hides_an_expensive_pattern() {
    let equal_branches = format!("(?:{}){{300}}", ["ab"; 1000].join("|"));
    for text in [
        r"(?P<a[>)(?i)][\x{0}-\x{10ffff}]",
        r"(?<a[>)(?i:\p{Any})",
        r"(?P<a[>)(?x)a",
        &"(a)".repeat(500),
        &equal_branches,
        &format!(r"[\pL{}]", r"\d".repeat(2000)),
    ] {
        assert!(pattern::compile(text).is_err(), "{text:.80}");
    }
}

/// The cache cannot hold the patterns of all these events at once.
#[test]
fn events_with_large_patterns_are_listed() {
    let (mut world, conn) = setup();
    for number in 0..200 {
        let node_pattern = percent_encode(format!("node|{number}[a-z]{{1,300}}").as_bytes());
        assert_eq!(
            call(&mut world, conn, &format!("PUT /v1/event/fire/e?node={node_pattern}"), "").0,
            200
        );
    }
    assert_eq!(
        call(&mut world, conn, "GET /v1/event/list", "").1.matches("NodeFilter").count(),
        200
    );
}

fn register(world: &mut World, conn: ConnId, field: &str, records: Value) {
    let body = json!({"Node": "n", "Address": "10.0.0.1", field: records});
    assert_eq!(call(world, conn, "PUT /v1/catalog/register", &body.to_string()).1, "true");
}

/// Registers `count` checks of the node `n` that have this status.
fn register_node_checks(world: &mut World, conn: ConnId, status: &str, count: usize) {
    let ids: Vec<usize> = (0..count).collect();
    for ids in ids.chunks(1000) {
        let checks = ids.iter().map(|id| {
            json!({"CheckID": format!("check-{id:05}"), "Name": id.to_string(), "Status": status})
        });
        register(world, conn, "Checks", checks.collect());
    }
}

#[test]
fn aliases_of_many_checks_are_evaluated_in_short_turns() {
    let (mut world, conn) = setup();
    register_node_checks(&mut world, conn, "warning", 5000);
    let alias = |id| {
        json!({
            "CheckID": format!("alias-{id}"),
            "Status": "passing",
            "Definition": {"AliasNode": "n"},
        })
    };
    register(&mut world, conn, "Checks", (0..40).map(alias).collect());

    world.cost = Default::default();
    wait_for_probes(&mut world, conn, 1);
    assert!(world.cost.longest_ms() < TURN_MS_MAX, "{}", world.cost);

    let state = world.machine().realm::<Catalog>().view(&[quorate_consul::realm::QUERY_STATE]);
    for id in 0..40 {
        let alias = state.check("n", &format!("alias-{id}")).unwrap();
        assert_eq!((alias.status, alias.output), ("warning", "Aliased check \"4999\" failing: "));
    }
}

/// Every instance depends on all checks of its node.
#[test]
fn the_checks_of_a_node_are_not_read_again_for_each_instance() {
    let (mut world, conn) = setup();
    for id in 0..250 {
        register(&mut world, conn, "Service", json!({"ID": id.to_string(), "Service": "web"}));
    }
    register_node_checks(&mut world, conn, "passing", 5000);
    register(&mut world, conn, "Check", json!({"CheckID": "last", "Status": "critical"}));
    call(&mut world, conn, "POST /v1/query", r#"{"Name":"q","Service":{"Service":"web"}}"#);

    let mut slow_paths = Vec::new();
    for path in
        ["health/service/web?passing", "query/q/execute", "agent/health/service/name/web?node=n"]
    {
        world.cost = Default::default();
        call(&mut world, conn, &format!("GET /v1/{path}"), "");
        slow_paths.extend(
            (world.cost.longest_ms() >= TURN_MS_MAX).then(|| format!("{path}: {}", world.cost)),
        );
    }
    assert_eq!(slow_paths, [""; 0]);
}
