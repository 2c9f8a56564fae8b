//! Tests that a blocking query never sleeps through a change of its result.

use std::collections::BTreeSet;

use quorate_api::core::RAISE_LEVEL;
use quorate_api::level::LOCKS_LEVEL;
use quorate_base::Rng;
use quorate_tables::{Envelope, RealmId};
use serde_json::json;

use super::lists::put_keys;
use super::*;

const NODE_IDS: [&str; 2] =
    ["aaaaaaaa-0000-0000-0000-000000000000", "bbbbbbbb-0000-0000-0000-000000000000"];

/// The queries that the random test keeps open. `{session}` and `{query}` stand for the id of the
/// newest such record.
const QUERIES: &[&str] = &[
    "kv/a/b/1?",
    "kv/?recurse",
    "kv/a/?recurse",
    "kv/a/b/?recurse",
    "kv/a/b/?keys",
    "kv/a/?keys&separator=/",
    "kv/a/?recurse&limit=1",
    "catalog/nodes?",
    "catalog/nodes?node-meta=zone:1",
    "catalog/services?",
    "catalog/services?node-meta=zone:1",
    "catalog/service/web?",
    "catalog/service/web?tag=x",
    "catalog/node/n1?",
    "catalog/node/aaaaaaaa-0000-0000-0000-000000000000?",
    "catalog/node-services/n1?",
    "catalog/node-services/bbbbbbbb-0000-0000-0000-000000000000?",
    "health/service/web?",
    "health/service/db?passing",
    "health/checks/web?",
    "health/checks/db?node-meta=zone:1",
    "health/node/n1?",
    "health/state/any?",
    "health/state/warning?node-meta=zone:1",
    "coordinate/nodes?",
    "coordinate/node/n1?",
    "session/list?",
    "session/node/n1?",
    "session/info/{session}?",
    "query?",
    "query/{query}?",
    "event/list?name=e",
    "acl/policies?",
    "acl/policy/name/p?",
    "acl/roles?",
    "acl/tokens?",
];

/// Makes random changes to a few records of each kind.
struct Writer {
    rng: Rng,
    conn: ConnId,
    session: String,
    query: String,
    policy: String,
}

impl Writer {
    /// Makes one change, and returns its description. The server may reject the change.
    fn write(&mut self, world: &mut World) -> String {
        let (request, body) = self.random_request();
        let separator = if request.contains('?') { '&' } else { '?' };
        let (status, response, _) =
            call(world, self.conn, &format!("{request}{separator}token=root"), &body.to_string());

        let newest_id = match &request[..] {
            "PUT /v1/session/create" => Some(&mut self.session),
            "POST /v1/query" => Some(&mut self.query),
            "PUT /v1/acl/policy" => Some(&mut self.policy),
            _ => None,
        };
        if let Some(id) = newest_id.filter(|_| status == 200) {
            *id = parse_json(&response)["ID"].as_str().unwrap().into();
        }
        format!("{request} {body}")
    }

    fn random_request(&mut self) -> (String, Value) {
        let Writer { rng, session, query, policy, .. } = self;
        let key = *rng.pick(&["a/1", "a/b/1", "a/b/2", "c"]);
        let node = *rng.pick(&["n1", "n1", "N1", "n2"]);
        let service_id = *rng.pick(&["s1", "s2"]);
        let check_id = *rng.pick(&["c1", "c2"]);
        let number = rng.below(2);
        let register = |field: &str, record: Value| {
            (
                "PUT /v1/catalog/register".into(),
                json!({"Node": node, "SkipNodeUpdate": true, field: record}),
            )
        };

        match rng.below(30) {
            0..=2 => (format!("PUT /v1/kv/{key}"), number.into()),
            3 => (format!("PUT /v1/kv/{key}?acquire={session}"), number.into()),
            4 => (format!("DELETE /v1/kv/{key}"), Value::Null),
            5 => (format!("DELETE /v1/kv/{}?recurse", rng.pick(&["", "a", "a/b/"])), Value::Null),
            6..=8 => {
                let id = *rng.pick(&["", NODE_IDS[0], NODE_IDS[1]]);
                let meta = json!({"zone": number.to_string()});
                (
                    "PUT /v1/catalog/register".into(),
                    json!({"Node": node, "ID": id, "Address": "10.0.0.1", "NodeMeta": meta}),
                )
            }
            9..=12 => {
                let name = rng.pick(&["web", "WEB", "db"]);
                register(
                    "Service",
                    json!({"ID": service_id, "Service": name, "Tags": [rng.pick(&["x", "y"])]}),
                )
            }
            13..=17 => {
                let owner = *rng.pick(&["", service_id, service_id]);
                let status = rng.pick(&["passing", "warning", "critical"]);
                register(
                    "Check",
                    json!({"CheckID": check_id, "ServiceID": owner, "Status": status}),
                )
            }
            18 => ("PUT /v1/catalog/deregister".into(), json!({"Node": node})),
            19 => (
                "PUT /v1/catalog/deregister".into(),
                json!({"Node": node, "ServiceID": service_id}),
            ),
            20 => ("PUT /v1/catalog/deregister".into(), json!({"Node": node, "CheckID": check_id})),
            21 => {
                let coordinate = json!({"Vec": [number, 0, 0, 0, 0, 0, 0, 0]});
                ("PUT /v1/coordinate/update".into(), json!({"Node": node, "Coord": coordinate}))
            }
            22 => {
                let behavior = rng.pick(&["release", "delete"]);
                let body = json!({
                    "Node": node,
                    "NodeChecks": [],
                    "LockDelay": "0s",
                    "Behavior": behavior,
                });
                ("PUT /v1/session/create".into(), body)
            }
            23 => (format!("PUT /v1/session/destroy/{session}"), Value::Null),
            24 => ("POST /v1/query".into(), json!({"Name": "q", "Service": {"Service": "web"}})),
            25 => (format!("DELETE /v1/query/{query}"), Value::Null),
            26 => ("PUT /v1/event/fire/e".into(), number.into()),
            27 => ("PUT /v1/acl/policy".into(), json!({"Name": "p"})),
            28 => (
                format!("PUT /v1/acl/{}", rng.pick(&["role", "token"])),
                json!({"Name": "r", "Policies": [{"Name": "p"}]}),
            ),
            _ => (format!("DELETE /v1/acl/policy/{policy}"), Value::Null),
        }
    }
}

/// A client that keeps one blocking query open.
struct Waiter {
    template: &'static str,
    conn: ConnId,
    path: String,
    /// The status, body and index of the last response.
    seen: (u16, String, u64),
}

impl Waiter {
    /// Reads the current result, and waits for the next one. Returns `None` if the query does not
    /// block in this state.
    fn start(world: &mut World, template: &'static str, writer: &Writer) -> Option<Waiter> {
        let path = template.replace("{session}", &writer.session).replace("{query}", &writer.query);
        let path = format!("/v1/{path}&token=root");
        let seen = call(world, writer.conn, &format!("GET {path}"), "");
        if template.starts_with("query/") && seen.0 == 404 {
            return None;
        }

        let conn = connect(world, world.unused_slot() + 1);
        start_blocking_query(world, conn, &format!("{path}&index={}", seen.2));
        Some(Waiter { template, conn, path, seen })
    }

    /// Returns whether the query still waits, or an error if it has missed a change.
    fn check(&self, world: &mut World, reader: ConnId) -> Result<bool, &'static str> {
        let response = receive(world, self.conn);
        let (status, body, index) = call(world, reader, &format!("GET {}", self.path), "");
        if (status, &body) == (self.seen.0, &self.seen.1) {
            return Ok(response.is_empty());
        }

        // As in Consul, the index of the events is a hash, and a missing prepared query has the
        // index 1.
        let is_ordered =
            !self.template.starts_with("event/") && !self.template.starts_with("query/");
        match () {
            () if is_ordered && index <= self.seen.2 => Err("the index did not rise"),
            () if response.is_empty() => Err("the query did not wake"),
            () if parse(&response) != (status, body, index) => {
                Err("the query returned another result")
            }
            () => Ok(false),
        }
    }
}

pub(super) fn raise_level(world: &mut World, level: u16) {
    let envelope = Envelope { realm: RealmId::CORE, kind: RAISE_LEVEL, ..Envelope::default() };
    world.apply_command(envelope, &level.to_le_bytes());
}

fn find_missed_changes(seed: u64, step_count: usize) {
    let (mut world, conn) = setup_with(acl_config());
    raise_level(&mut world, LOCKS_LEVEL);
    let unknown_id = || NODE_IDS[0].to_owned();
    let mut writer = Writer {
        rng: Rng::new(seed),
        conn,
        session: unknown_id(),
        query: unknown_id(),
        policy: unknown_id(),
    };

    let mut waiters: Vec<Option<Waiter>> = QUERIES.iter().map(|_| None).collect();
    let mut failed_queries = BTreeSet::new();
    let mut failures = Vec::new();
    for step in 0..step_count {
        for (waiter, template) in
            waiters.iter_mut().zip(QUERIES).filter(|(waiter, _)| waiter.is_none())
        {
            *waiter = Waiter::start(&mut world, template, &writer);
        }

        let change = writer.write(&mut world);
        for slot in &mut waiters {
            let Some(waiter) = slot.take() else { continue };
            let result = waiter.check(&mut world, conn);
            if let Err(reason) = result
                && failed_queries.insert(waiter.template)
            {
                failures.push(format!("step {step}, {}: {reason} after {change}", waiter.template));
            }

            // A query by id moves on to the newest record.
            if result == Ok(true) && !waiter.template.contains('{') {
                *slot = Some(waiter);
            } else {
                world.disconnect(waiter.conn);
            }
        }
    }
    assert!(failures.is_empty(), "seed {seed}:\n{}", failures.join("\n"));
}

#[test]
fn every_change_of_a_result_wakes_its_query_and_raises_its_index() {
    find_missed_changes(1, 60);
}

#[test]
#[ignore = "extended: makes 500 random changes"]
fn no_query_misses_a_change_in_a_long_run() {
    find_missed_changes(1, 500);
}

#[test]
#[ignore = "slow: makes 3,000 random changes"]
fn no_query_misses_a_change_in_many_runs() {
    (2..8).for_each(|seed| find_missed_changes(seed, 500));
}

/// The index of a service is replicated, so members of release 0.4.0 must see no difference.
#[test]
fn a_check_that_moves_to_another_service_wakes_its_old_service() {
    for level in [LOCKS_LEVEL - 1, LOCKS_LEVEL] {
        let (mut world, writer) = setup();
        raise_level(&mut world, level);
        let register = |world: &mut World, service: &str| {
            let check = json!({"CheckID": "c", "ServiceID": service});
            let body = json!({
                "Node": "n",
                "Address": "10.0.0.1",
                "Service": {"Service": service},
                "Check": check,
            });
            assert_eq!(
                call(world, writer, "PUT /v1/catalog/register", &body.to_string()).1,
                "true"
            );
        };
        register(&mut world, "web");
        let reader = connect(&mut world, 2);
        let index = call(&mut world, reader, "GET /v1/health/service/web", "").2;
        start_blocking_query(&mut world, reader, &format!("/v1/health/service/web?index={index}"));

        register(&mut world, "db");
        assert_eq!(!receive(&mut world, reader).is_empty(), level == LOCKS_LEVEL);
    }
}

/// The client has seen the key at another member. This member has not applied its creation yet.
#[test]
fn a_member_that_never_saw_a_key_reports_its_deletion() {
    let (mut world, writer) = setup();
    let reader = connect(&mut world, 2);
    call(&mut world, writer, "PUT /v1/kv/other", "x");
    let creation_index = call(&mut world, writer, "GET /v1/kv/other", "").2 + 1;
    start_blocking_query(&mut world, reader, &format!("/v1/kv/a?stale&index={creation_index}"));

    call(&mut world, writer, "PUT /v1/kv/a", "x");
    assert_eq!(receive(&mut world, reader), "", "the client knows this version");
    call(&mut world, writer, "DELETE /v1/kv/a", "");
    let (status, _, index) = parse(&receive(&mut world, reader));
    assert_eq!((status, index), (404, creation_index + 1));
}

/// Finding the index of a large prefix takes several turns, all of which read the same old state.
#[test]
fn a_change_during_the_first_scan_of_a_prefix_wakes_the_query() {
    let mut world = world();
    put_keys(&mut world, 4000);
    let [writer, reader] = [1, 2].map(|slot| connect(&mut world, slot));
    for delay in 0..5 {
        let index = call(&mut world, writer, "GET /v1/kv/k/?keys&limit=1", "").2;
        send_get(&mut world, reader, &format!("/v1/kv/k?keys&separator=/&index={index}"));
        world.run_rounds(delay);
        call(&mut world, writer, "PUT /v1/kv/k/00000", &format!("version {delay}"));
        assert!(parse(&receive(&mut world, reader)).2 > index, "after {delay} rounds");
    }
}
