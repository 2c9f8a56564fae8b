//! Tests of the `Maintainer` in a real edge stage. The tests supply the probe results.

use quorate_base::ConnId;
use quorate_doors::probe::{Event, Probe, Step};
use serde_json::Value;

use super::{PROBES, ask, connect, heard, world};
use crate::world::World;

const SECOND: u64 = 1_000_000_000;

fn register(world: &mut World, conn: ConnId, check: &str) {
    let (status, body, _) = ask(world, conn, "PUT /v1/agent/check/register", check);
    assert_eq!((status, &body[..]), (200, ""));
}

/// The status and the output that clients see.
fn status(world: &mut World, conn: ConnId, id: &str) -> (String, String) {
    let (_, body, _) = ask(world, conn, "GET /v1/health/state/any", "");
    let all: Value = serde_json::from_str(&body).unwrap();
    let check = all.as_array().unwrap().iter().find(|check| check["CheckID"] == id).unwrap();
    [&check["Status"], &check["Output"]].map(|text| text.as_str().unwrap().to_owned()).into()
}

/// Advances time in small steps. Returns the probes that started, except host probes.
pub fn wait(world: &mut World, conn: ConnId, seconds: u64) -> Vec<Probe> {
    for _ in 0..10 * seconds {
        world.now.0 += SECOND / 10;
        heard(world, conn);
    }
    let mut all = PROBES.take();
    let is_other = |probe: &mut Probe| match probe.talk.go_on(Event::Begins) {
        Step::Connect(place) => place.port != 8500,
        _ => true,
    };
    all.retain_mut(is_other);
    all
}

#[test]
fn a_check_is_probed_every_interval_and_its_findings_are_written() {
    let mut world = world();
    let conn = connect(&mut world, 1);
    register(&mut world, conn, r#"{"Name":"c","TCP":"10.0.0.9:1","Interval":"5s","Timeout":"3s"}"#);
    let mut all = wait(&mut world, conn, 6);
    assert_eq!(all.len(), 1, "a pending probe is not repeated");
    let probe = all.pop().unwrap();
    assert_eq!(probe.timeout.0, 3 * SECOND);
    (probe.done)("passing", "fine".into());
    heard(&mut world, conn);
    assert_eq!(status(&mut world, conn, "c"), ("passing".into(), "fine".into()));
    world.logged.clear();
    let mut all = wait(&mut world, conn, 6);
    (all.pop().unwrap().done)("passing", "very fine".into());
    heard(&mut world, conn);
    assert!(world.logged.is_empty(), "another output alone can wait");
    let mut all = wait(&mut world, conn, 6);
    let late = all.pop().unwrap();
    register(&mut world, conn, r#"{"Name":"c","TCP":"10.0.0.9:2","Interval":"5s"}"#);
    wait(&mut world, conn, 1);
    (late.done)("critical", "of what it was before".into());
    heard(&mut world, conn);
    assert_eq!(status(&mut world, conn, "c").0, "passing");
}

/// Regression: the client's status stayed for a minute, because the server had already written the same result once.
#[test]
fn a_status_set_by_a_client_lasts_until_the_next_probe() {
    let mut world = world();
    let conn = connect(&mut world, 1);
    let body = r#"{"Node":"m","Address":"10.0.0.9","Check":{"CheckID":"c","Name":"c","Status":"passing",
        "Definition":{"TCP":"10.0.0.9:1","Interval":"5s"}}}"#;
    for _ in 0..2 {
        let (code, _, _) = ask(&mut world, conn, "PUT /v1/catalog/register", body);
        assert_eq!((code, &status(&mut world, conn, "c").0[..]), (200, "passing"));
        let mut all = wait(&mut world, conn, 6);
        (all.pop().unwrap().done)("critical", "refused".into());
        heard(&mut world, conn);
        assert_eq!(status(&mut world, conn, "c").0, "critical");
    }
}

#[test]
fn an_alias_check_follows_the_health_of_its_service() {
    let mut world = world();
    let conn = connect(&mut world, 1);
    let web = r#"{"Name":"web","Check":{"Name":"w","TTL":"60s","Status":"passing"}}"#;
    ask(&mut world, conn, "PUT /v1/agent/service/register", web);
    register(&mut world, conn, r#"{"Name":"a","AliasService":"web"}"#);
    wait(&mut world, conn, 1);
    assert_eq!(status(&mut world, conn, "a"), ("passing".into(), "All checks passing.".into()));
    ask(&mut world, conn, "PUT /v1/agent/check/fail/service:web?note=oh", "");
    wait(&mut world, conn, 1);
    let (now, why) = status(&mut world, conn, "a");
    assert_eq!((&now[..], &why[..]), ("critical", "Aliased check \"w\" failing: oh"));
    ask(&mut world, conn, "PUT /v1/agent/service/deregister/web", "");
    wait(&mut world, conn, 1);
    assert!(status(&mut world, conn, "a").1.contains("could not be found"));
}
