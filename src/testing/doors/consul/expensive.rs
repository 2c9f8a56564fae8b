//! Tests of patterns and registrations that once took the memory or the time of the whole node.

use quorate_api::level::METER_LEVEL;
use quorate_base::Rng;
use quorate_base::meter::{Meter, TURN_LIMIT};
use quorate_codecs::http1::percent_encode;

use quorate_consul::realm::Catalog;
use serde_json::json;

use super::blocking::raise_level;
use super::lists::split_response;
use super::probes::wait_for_probes;
use super::*;

/// The work that no turn of the edge may reach.
pub(super) const TURN_WORK_MAX: usize = 2 * TURN_LIMIT;

/// Like `World::run_until_idle`, but checks the work of each turn.
pub(super) fn run_in_short_turns(world: &mut World) {
    loop {
        let work_before = world.edge.total_work();
        let is_busy = world.turn();
        let work = world.edge.total_work() - work_before;
        assert!(work < TURN_WORK_MAX, "a turn did {work} units of work");

        if !world.apply() && !is_busy {
            return;
        }
    }
}

/// Returns the body of the response to a GET request.
fn get_in_short_turns(world: &mut World, conn: ConnId, path: &str) -> String {
    send_get(world, conn, path);
    run_in_short_turns(world);
    String::from_utf8(split_response(&world.take_bytes(conn)).1).unwrap()
}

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

/// An event loop cannot compile the patterns of all these events in one turn.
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

/// Registers `count` instances of the service `web` on the node `n`.
pub(super) fn register_instances(world: &mut World, conn: ConnId, count: usize) {
    for id in 0..count {
        register(world, conn, "Service", json!({"ID": id.to_string(), "Service": "web"}));
    }
}

/// Registers `count` checks of the node `n` that have this status.
pub(super) fn register_node_checks(world: &mut World, conn: ConnId, status: &str, count: usize) {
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

    for _ in 0..20 {
        world.now.0 += SECOND / 10;
        run_in_short_turns(&mut world);
    }

    let meter = Meter::unlimited();
    let state = world.machine().realm::<Catalog>().view(&[quorate_consul::realm::QUERY_STATE]);
    for id in 0..40 {
        let alias = state.read(&meter).check("n", &format!("alias-{id}")).unwrap();
        assert_eq!((alias.status, alias.output), ("warning", "Aliased check \"4999\" failing: "));
    }
}

#[test]
fn a_large_alias_is_not_parsed_again_for_each_check_of_its_target() {
    let (mut world, conn) = setup();
    register_node_checks(&mut world, conn, "warning", 1000);
    let definition = json!({"AliasNode": "n", "Body": "x".repeat(400_000)});
    register(&mut world, conn, "Check", json!({"CheckID": "alias", "Definition": definition}));

    let work_before = world.edge.total_work();
    for _ in 0..20 {
        world.now.0 += SECOND / 10;
        run_in_short_turns(&mut world);
    }
    assert!(world.edge.total_work() - work_before < 10 * TURN_WORK_MAX);

    let meter = Meter::unlimited();
    let state = world.machine().realm::<Catalog>().view(&[quorate_consul::realm::QUERY_STATE]);
    assert_eq!(state.read(&meter).check("n", "alias").unwrap().status, "warning");
}

/// Every instance depends on all checks of its node.
#[test]
fn the_checks_of_a_node_are_not_read_again_for_each_instance() {
    let (mut world, conn) = setup();
    register_instances(&mut world, conn, 250);
    register_node_checks(&mut world, conn, "passing", 2000);
    register(&mut world, conn, "Check", json!({"CheckID": "last", "Status": "critical"}));
    call(&mut world, conn, "POST /v1/query", r#"{"Name":"q","Service":{"Service":"web"}}"#);

    for path in ["health/service/web?passing", "query/q/execute"] {
        let work_before = world.edge.total_work();
        assert!(!get_in_short_turns(&mut world, conn, &format!("/v1/{path}")).contains("CheckID"));
        assert!(world.edge.total_work() - work_before < 2 * TURN_WORK_MAX, "{path}");
    }
}

#[test]
fn a_list_pays_for_each_record_only_for_the_parameters_that_it_decodes() {
    let (mut world, conn) = setup();
    register_instances(&mut world, conn, 200);

    let [ignored_work, decoded_work] = ["unknown", "tag"].map(|name| {
        let work_before = world.edge.total_work();
        let path = format!("/v1/health/service/web?{name}={}", "a".repeat(15_000));
        get_in_short_turns(&mut world, conn, &path);
        world.edge.total_work() - work_before
    });
    assert!(ignored_work < 200 * 2 * 15_000, "{ignored_work}");
    assert!(decoded_work > 200 * 3 * 15_000, "{decoded_work}");
}

#[test]
fn the_results_of_a_transaction_that_writes_are_escaped_in_short_turns() {
    let (mut world, conn) = setup();
    let output = "<".repeat(100_000);
    register(&mut world, conn, "Check", json!({"CheckID": "c", "Output": output}));
    let mut ops =
        vec![json!({"Check": {"Verb": "get", "Check": {"Node": "n", "CheckID": "c"}}}); 20];
    ops.push(json!({"KV": {"Verb": "set", "Key": "a"}}));

    send(&mut world, conn, "PUT /v1/txn", &json!(ops).to_string());
    run_in_short_turns(&mut world);
    let body: Value = serde_json::from_slice(&split_response(&world.take_bytes(conn)).1).unwrap();
    assert!(body["Results"][19]["Check"]["Output"] == output);
    assert_eq!(body["Results"][20]["KV"]["Key"], "a");
}

#[test]
fn a_check_of_a_crowded_node_ends_only_the_waits_for_its_services() {
    let (mut world, conn) = setup();
    raise_level(&mut world, METER_LEVEL);
    register_instances(&mut world, conn, 300);

    let waiters = [(2, "web"), (3, "consul")].map(|(slot, service)| {
        let path = format!("/v1/catalog/service/{service}");
        let index = call(&mut world, conn, &format!("GET {path}"), "").2;
        let waiter = connect(&mut world, slot);
        start_blocking_query(&mut world, waiter, &format!("{path}?index={index}"));
        waiter
    });

    register_node_checks(&mut world, conn, "passing", 1);
    assert_eq!(waiters.map(|waiter| receive(&mut world, waiter).is_empty()), [false, true]);
}

#[test]
fn aliases_do_not_copy_a_large_output() {
    let (mut world, conn) = setup();
    let check = json!({"CheckID": "a", "Status": "critical", "Output": "x".repeat(200_000)});
    register(&mut world, conn, "Check", check);
    let alias = |id| json!({"CheckID": format!("alias-{id}"), "Definition": {"AliasNode": "n"}});
    register(&mut world, conn, "Checks", (0..500).map(alias).collect());

    let usage = allocation_counter::measure(|| drop(wait_for_probes(&mut world, conn, 2)));
    assert!(usage.bytes_max < 500 * 4096, "{} bytes", usage.bytes_max);
    let checks = get_in_short_turns(&mut world, conn, "/v1/health/node/n");
    assert_eq!(checks.matches("failing: xxx").count(), 500);
}

/// The pattern builds a new state of its automaton for almost each byte of a long output.
const SLOW_FILTER: &str = "filter=Output+matches+%60a[ab]{50}c%60";

/// Registers 30 checks that `SLOW_FILTER` accepts. Each tenth has a long output.
fn register_outputs(world: &mut World, conn: ConnId) {
    let mut rng = Rng::new(1);
    for id in 0..30 {
        let len = if id % 10 == 9 { 15_000 } else { 0 };
        let noise: String = (0..len).map(|_| ['a', 'b'][rng.below(2) as usize]).collect();
        let output = format!("{noise}{}c", "a".repeat(51));
        register(world, conn, "Check", json!({"CheckID": format!("{id:02}"), "Output": output}));
    }
}

fn check_ids(body: &str) -> Vec<String> {
    let rows = parse_json(body);
    rows.as_array().unwrap().iter().map(|row| row["CheckID"].as_str().unwrap().into()).collect()
}

#[test]
fn a_slow_filter_continues_on_a_worker() {
    let (mut world, conn) = setup();
    register_outputs(&mut world, conn);

    let body = get_in_short_turns(&mut world, conn, &format!("/v1/health/node/n?{SLOW_FILTER}"));
    assert_eq!(check_ids(&body), Vec::from_iter((0..30).map(|id| format!("{id:02}"))));
}

#[test]
fn a_list_that_has_been_partly_sent_continues_on_a_worker() {
    let (mut world, conn) = setup();
    register_outputs(&mut world, conn);
    let output = "a".repeat(51) + "c";
    let early_check = |id| json!({"CheckID": format!("-{id:03}"), "Output": output});
    register(&mut world, conn, "Checks", (0..600).map(early_check).collect());

    let body = get_in_short_turns(&mut world, conn, &format!("/v1/health/node/n?{SLOW_FILTER}"));
    let ids = check_ids(&body);
    assert!(ids.len() == 630 && ids.is_sorted_by(|a, b| a < b), "{ids:?}");
}

#[test]
fn blocking_queries_with_a_slow_filter_share_a_worker() {
    let (mut world, conn) = setup();
    register_outputs(&mut world, conn);
    let index = call(&mut world, conn, "GET /v1/health/node/n", "").2;
    let waiters = [2, 3].map(|slot| connect(&mut world, slot));
    for waiter in waiters {
        let path = format!("/v1/health/node/n?{SLOW_FILTER}&index={index}");
        start_blocking_query(&mut world, waiter, &path);
    }

    let body = json!({"Node": "n", "CheckID": "00"}).to_string();
    send(&mut world, conn, "PUT /v1/catalog/deregister", &body);
    run_in_short_turns(&mut world);
    for waiter in waiters {
        assert_eq!(check_ids(&parse(&receive(&mut world, waiter)).1).len(), 29);
    }
}

#[test]
fn a_caller_without_permissions_gets_no_worker() {
    let (mut world, conn) = setup_with(acl_config());
    let request = "GET /v1/catalog/nodes?filter=Node+matches+%60(%3Fi)[%5CWa]%60";
    assert_eq!(call(&mut world, conn, request, "").0, 403);
    assert_eq!(call(&mut world, conn, &format!("{request}&token=root"), "").0, 200);
}
