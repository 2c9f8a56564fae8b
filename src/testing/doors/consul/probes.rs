//! Tests of the `Maintainer` in a real edge stage. The tests supply the probe results.

use quorate_consul::probe::{Event, Step};

use super::*;

fn register(world: &mut World, conn: ConnId, check: &str) {
    let (status, body, _) = call(world, conn, "PUT /v1/agent/check/register", check);
    assert_eq!((status, &body[..]), (200, ""));
}

/// Returns the status and the output of a check, as clients see them.
fn check_status(world: &mut World, conn: ConnId, id: &str) -> (String, String) {
    let checks = parse_json(&call(world, conn, "GET /v1/health/state/any", "").1);
    let check = checks.as_array().unwrap().iter().find(|check| check["CheckID"] == id).unwrap();
    [&check["Status"], &check["Output"]].map(|text| text.as_str().unwrap().to_owned()).into()
}

/// Advances time by `seconds`, in small steps. Returns the probes that have started, except those
/// that connect to port 8500.
pub fn wait_for_probes(world: &mut World, conn: ConnId, seconds: u64) -> Vec<Probe> {
    for _ in 0..10 * seconds {
        world.now.0 += SECOND / 10;
        receive(world, conn);
    }
    let mut probes = PROBES.take();
    let is_check_probe = |probe: &mut Probe| match probe.protocol.on_event(Event::Started) {
        Step::Connect(target) => target.port != 8500,
        _ => true,
    };
    probes.retain_mut(is_check_probe);
    probes
}

#[test]
fn a_check_is_probed_every_interval_and_its_result_is_written() {
    let (mut world, conn) = setup();
    register(&mut world, conn, r#"{"Name":"c","TCP":"10.0.0.9:1","Interval":"5s","Timeout":"3s"}"#);
    let mut probes = wait_for_probes(&mut world, conn, 6);
    assert_eq!(probes.len(), 1, "a pending probe is not repeated");
    let probe = probes.pop().unwrap();
    assert_eq!(probe.timeout.0, 3 * SECOND);
    (probe.on_done)("passing", "fine".into());
    receive(&mut world, conn);
    assert_eq!(check_status(&mut world, conn, "c"), ("passing".into(), "fine".into()));
    world.logged_commands.clear();
    let mut probes = wait_for_probes(&mut world, conn, 6);
    (probes.pop().unwrap().on_done)("passing", "very fine".into());
    receive(&mut world, conn);
    assert!(world.logged_commands.is_empty(), "a change of only the output is not logged at once");
    let mut probes = wait_for_probes(&mut world, conn, 6);
    let stale_probe = probes.pop().unwrap();
    register(&mut world, conn, r#"{"Name":"c","TCP":"10.0.0.9:2","Interval":"5s"}"#);
    wait_for_probes(&mut world, conn, 1);
    (stale_probe.on_done)("critical", "of what it was before".into());
    receive(&mut world, conn);
    assert_eq!(check_status(&mut world, conn, "c").0, "passing");
}

#[test]
fn the_output_of_a_probe_is_cut_off_while_memory_is_short() {
    for (budget, output_len) in [(1 << 20, 4000), (256 << 10, 256)] {
        let (mut world, conn) = setup();
        world.apply_stage.set_memory(budget, || 0);
        register(&mut world, conn, r#"{"Name":"c","TCP":"10.0.0.9:1","Interval":"5s"}"#);
        let service = serde_json::json!({"Name": "web", "Tags": ["x".repeat(140_000)]});
        call(&mut world, conn, "PUT /v1/agent/service/register", &service.to_string());

        let mut probes = wait_for_probes(&mut world, conn, 6);
        (probes.pop().unwrap().on_done)("passing", "x".repeat(4000));
        receive(&mut world, conn);
        assert_eq!(check_status(&mut world, conn, "c").1.len(), output_len);
    }
}

/// Checks that a probe's result replaces a status that a client has set, even if the server has
/// written the same result before.
#[test]
fn a_status_set_by_a_client_lasts_until_the_next_probe() {
    let (mut world, conn) = setup();
    let body = r#"{"Node":"m","Address":"10.0.0.9",
        "Check":{"CheckID":"c","Name":"c","Status":"passing",
        "Definition":{"TCP":"10.0.0.9:1","Interval":"5s"}}}"#;
    for _ in 0..2 {
        let (code, _, _) = call(&mut world, conn, "PUT /v1/catalog/register", body);
        assert_eq!((code, &check_status(&mut world, conn, "c").0[..]), (200, "passing"));
        let mut probes = wait_for_probes(&mut world, conn, 6);
        (probes.pop().unwrap().on_done)("critical", "refused".into());
        receive(&mut world, conn);
        assert_eq!(check_status(&mut world, conn, "c").0, "critical");
    }
}

/// Registers the passing service `web`, and the check `a` as its alias.
fn setup_alias() -> (World, ConnId) {
    let (mut world, conn) = setup();
    let service_json = r#"{"Name":"web","Check":{"Name":"w","TTL":"60s","Status":"passing"}}"#;
    call(&mut world, conn, "PUT /v1/agent/service/register", service_json);
    register(&mut world, conn, r#"{"Name":"a","AliasService":"web"}"#);
    wait_for_probes(&mut world, conn, 1);
    (world, conn)
}

#[test]
fn an_alias_check_follows_the_health_of_its_service() {
    let (mut world, conn) = setup_alias();
    assert_eq!(
        check_status(&mut world, conn, "a"),
        ("passing".into(), "All checks passing.".into())
    );
    call(&mut world, conn, "PUT /v1/agent/check/fail/service:web?note=oh", "");
    wait_for_probes(&mut world, conn, 1);
    let (alias_status, output) = check_status(&mut world, conn, "a");
    assert_eq!((&alias_status[..], &output[..]), ("critical", "Aliased check \"w\" failing: oh"));
    call(&mut world, conn, "PUT /v1/agent/service/deregister/web", "");
    wait_for_probes(&mut world, conn, 1);
    assert!(check_status(&mut world, conn, "a").1.contains("could not be found"));
}

#[test]
fn an_alias_result_is_written_again_if_its_write_expires() {
    let (mut world, conn) = setup_alias();
    call(&mut world, conn, "PUT /v1/agent/check/fail/service:web", "");

    world.now.0 += SECOND / 2;
    world.turn();
    while world.log.is_empty() {
        assert!(world.apply(), "the server writes the alias's result");
        world.turn();
    }
    world.log[0].commands = quorate_all_protocols::realms().expire_commands(&world.log[0].commands);
    world.run_until_idle();
    assert_eq!(check_status(&mut world, conn, "a").0, "passing");

    wait_for_probes(&mut world, conn, 2);
    assert_eq!(check_status(&mut world, conn, "a").0, "critical");
}
