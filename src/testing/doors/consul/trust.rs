//! Tests that privileges come from tokens, and that a single client cannot exhaust a shared pool.

use quorate_base::meter::Meter;
use quorate_base::{ConnId, Rng};
use quorate_consul::dns;
use quorate_consul::door::Config;
use quorate_consul::door::datacenters::Datacenters;
use quorate_consul::door::local::{Change, Registry};
use quorate_consul::door::permissions::AclMode;
use quorate_consul::door::secrets::Secrets;
use quorate_consul::probe::{Event, Step};
use quorate_consul::realm::permissions::{ANONYMOUS, Caller};
use quorate_consul::realm::{Catalog, QUERY_STATE};
use serde_json::json;

use super::probes::wait_for_probes;
use super::{PROBES, config, connect, parse, receive, setup, setup_with};
use crate::world::World;

const TENANT: &str = "11111111-1111-1111-1111-111111111111";
const REGISTER: &str = "PUT /v1/agent/check/register";
const SCRIPT_CHECK: &str = r#"{"Name":"script","Args":["true"],"Interval":"1s"}"#;
const ADMIN_PORT_CHECK: &str =
    r#"{"Name":"admin","HTTP":"http://127.0.0.1:7470/snapshot","Interval":"1s"}"#;

fn send(world: &mut World, conn: ConnId, token: &str, request: &str, body: &str) {
    let head =
        format!("{request} HTTP/1.1\r\nX-Consul-Token: {token}\r\nContent-Length: {}", body.len());
    world.send_bytes(conn, format!("{head}\r\n\r\n{body}").as_bytes());
}

fn call(world: &mut World, conn: ConnId, token: &str, request: &str, body: &str) -> (u16, String) {
    send(world, conn, token, request, body);
    let (status, body, _) = parse(&receive(world, conn));
    (status, body)
}

/// Returns a server with ACLs enabled, and a connection to it from the loopback address. The token
/// `TENANT` may write all nodes and services.
fn world_with_tenant(config: Config) -> (World, ConnId) {
    let secrets = Secrets { management: "root".into(), ..config.secrets.clone() };
    let (mut world, conn) =
        setup_with(Config { acl_mode: AclMode::Deny, secrets, enable_scripts: true, ..config });
    let rules =
        "node_prefix \"\" { policy = \"write\" }\nservice_prefix \"\" { policy = \"write\" }";
    for (request, body) in [
        ("PUT /v1/acl/policy", json!({ "Name": "tenant", "Rules": rules })),
        ("PUT /v1/acl/token", json!({ "SecretID": TENANT, "Policies": [{ "Name": "tenant" }] })),
    ] {
        assert_eq!(call(&mut world, conn, "root", request, &body.to_string()).0, 200);
    }
    (world, conn)
}

#[test]
fn scripts_and_probes_of_loopback_need_permission_on_the_server() {
    for (token, is_allowed) in [
        (TENANT, false),
        ("root", true),
        (&format!("{TENANT}\r\nX-Quorate-Admin-Token: admin"), true),
    ] {
        let (mut world, conn) = world_with_tenant(config());
        assert_eq!(call(&mut world, conn, token, REGISTER, ADMIN_PORT_CHECK).0, 200);
        assert_eq!(
            wait_for_probes(&mut world, conn, 2)[0].policy.allows_all,
            is_allowed,
            "{token}"
        );
        assert_eq!(
            call(&mut world, conn, token, REGISTER, SCRIPT_CHECK).0 == 200,
            is_allowed,
            "{token}"
        );
    }
}

/// Checks that a connection from the server's own host is not enough to register checks of loopback
/// addresses. Otherwise a proxy on that host would give its remote clients access to all loopback
/// ports.
#[test]
fn without_acls_probes_of_loopback_need_the_admin_token_or_a_setting() {
    for (loopback_checks, token, is_allowed) in
        [(false, "", false), (false, "admin", true), (true, "", true)]
    {
        let (mut world, conn) = setup_with(Config { loopback_checks, ..config() });
        assert_eq!(call(&mut world, conn, token, REGISTER, ADMIN_PORT_CHECK).0, 200);
        assert_eq!(
            wait_for_probes(&mut world, conn, 2)[0].policy.allows_all,
            is_allowed,
            "{loopback_checks} {token}"
        );
    }
}

/// Checks that a remote client cannot gain the privileges of a local one by registering a health
/// check that calls the server's own address.
#[test]
fn a_request_from_a_health_check_is_not_local() {
    let hidden_request = format!(
        "{REGISTER} HTTP/1.1\r\nContent-Length: {}\r\n\r\n{ADMIN_PORT_CHECK}",
        ADMIN_PORT_CHECK.len()
    );
    for (body, headers) in [
        (ADMIN_PORT_CHECK, json!({ "X-Quorate-Check": [""] })),
        (&hidden_request, json!({ "Content-Length": ["0"], "Connection": ["keep-alive"] })),
        (
            &format!("0\r\n\r\n{hidden_request}"),
            json!({ "Transfer-Encoding": ["chunked"], "Connection": ["keep-alive"] }),
        ),
    ] {
        let (mut world, local_conn) = setup();
        world.client_address = "10.0.0.7:1".parse().unwrap();
        let remote_conn = connect(&mut world, 2);
        let check = json!({
            "Name": "first",
            "HTTP": "http://10.0.0.1:8501/v1/agent/check/register",
            "Method": "PUT",
            "Body": body,
            "Header": headers, "Interval": "1s",
        });
        assert_eq!(call(&mut world, remote_conn, "", REGISTER, &check.to_string()).0, 200);
        let Step::Http(request) =
            wait_for_probes(&mut world, remote_conn, 2)[0].protocol.on_event(Event::Connected)
        else {
            panic!()
        };
        let headers: String =
            request.headers.iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect();
        let method = request.method;
        let target = request.target;
        let length = request.body.len();
        let head =
            format!("{method} {target} HTTP/1.1\r\n{headers}Content-Length: {length}\r\n\r\n");
        world.send_bytes(local_conn, &[head.as_bytes(), &request.body].concat());
        assert!(
            wait_for_probes(&mut world, remote_conn, 2)
                .iter()
                .all(|probe| !probe.policy.allows_all),
            "{headers}"
        );
    }
}

#[test]
fn without_acls_scripts_and_leave_need_the_admin_token() {
    let (mut world, conn) = setup_with(Config { enable_scripts: true, ..config() });
    for (token, is_allowed) in [("", false), ("wrong", false), ("admin", true)] {
        assert_eq!(
            call(&mut world, conn, token, REGISTER, SCRIPT_CHECK).0 == 200,
            is_allowed,
            "{token}"
        );
        assert_eq!(
            call(&mut world, conn, token, "PUT /v1/agent/leave", "").0 == 200,
            is_allowed,
            "{token}"
        );
    }
}

#[test]
fn a_script_that_is_registered_through_the_catalog_never_runs() {
    let (mut world, conn) = setup_with(Config { enable_scripts: true, ..config() });
    let check = json!({ "Name": "x", "Definition": { "Args": ["true"], "Interval": "1s" } });
    let body = json!({ "Node": "node-1", "SkipNodeUpdate": true, "Check": check });
    assert_eq!(call(&mut world, conn, "", "PUT /v1/catalog/register", &body.to_string()).0, 200);
    assert!(wait_for_probes(&mut world, conn, 2).is_empty());
}

#[test]
fn a_client_with_many_slow_checks_leaves_threads_for_others() {
    let (mut world, conn) = world_with_tenant(config());
    let register = |world: &mut World, token: &str, index: u32| {
        let definition =
            json!({ "TCP": format!("10.0.0.9:{index}"), "Interval": "1s", "Timeout": "1h" });
        let body = json!({
            "Node": format!("n{index}"),
            "Address": "10.0.0.9",
            "Check": { "Name": "c", "Definition": definition },
        });
        assert_eq!(call(world, conn, token, "PUT /v1/catalog/register", &body.to_string()).0, 200);
    };
    (1..=300).for_each(|index| register(&mut world, TENANT, index));
    let slow_probes = wait_for_probes(&mut world, conn, 2);
    assert!((100..128).contains(&slow_probes.len()), "{}", slow_probes.len());
    register(&mut world, "root", 301);
    let other_probes = wait_for_probes(&mut world, conn, 2);
    assert_eq!(other_probes.len(), 1);
    call(&mut world, conn, "root", "PUT /v1/catalog/deregister", r#"{"Node":"n301"}"#);
    wait_for_probes(&mut world, conn, 1);
    let is_cancelled = [&slow_probes[0], &other_probes[0]]
        .map(|probe| probe.cancel.as_ref().unwrap().is_cancelled());
    assert_eq!(is_cancelled, [false, true]);
    drop(slow_probes);
    assert!(
        wait_for_probes(&mut world, conn, 2).len() >= 100,
        "the checks that had to wait run now"
    );
}

#[test]
fn clients_without_a_token_leave_slots_for_queries_to_other_datacenters() {
    let mut datacenters = Datacenters::new(None, &["dc2=10.0.2.1".into()]).unwrap();
    datacenters.probe = config().hooks.map(|hooks| hooks.probe);
    let (mut world, conn) = world_with_tenant(Config { datacenters, ..config() });
    let query = "GET /v1/kv/a?dc=dc2&index=9&wait=10m";
    for slot in 2..1100 {
        world.client_address = ([127, 0, 0, slot as u8 % 50], 1).into();
        let anonymous_conn = connect(&mut world, slot);
        send(&mut world, anonymous_conn, "", query, "");
    }
    world.run_until_idle();
    let _running_probes = PROBES.take();
    send(&mut world, conn, TENANT, query, "");
    assert_eq!((receive(&mut world, conn), PROBES.take().len()), (String::new(), 1));
}

#[test]
fn a_prepared_query_runs_with_its_own_token() {
    let (mut world, conn) = world_with_tenant(config());
    call(&mut world, conn, "root", "PUT /v1/agent/service/register", r#"{"Name":"web"}"#);
    let unprivileged_token = TENANT.replace('1', "2");
    let unknown_token = TENANT.replace('1', "3");
    call(
        &mut world,
        conn,
        "root",
        "PUT /v1/acl/token",
        &json!({ "SecretID": unprivileged_token }).to_string(),
    );
    for (name, query_token, caller, expected) in [
        ("a", TENANT, "", (200, true)),
        ("b", "", "", (200, false)),
        ("c", &unprivileged_token, "root", (200, false)),
        ("d", &unknown_token, "root", (403, false)),
    ] {
        let query = json!({ "Name": name, "Token": query_token, "Service": { "Service": "web" } });
        assert_eq!(call(&mut world, conn, "root", "POST /v1/query", &query.to_string()).0, 200);
        let (status, body) =
            call(&mut world, conn, caller, &format!("GET /v1/query/{name}/execute"), "");
        assert_eq!((status, body.contains("node-1")), expected, "{name}: {body}");

        let config = dns::Config {
            caller: Some(Caller { token: ANONYMOUS, default_allow: false }),
            ..dns::Config::default()
        };
        let state = world.machine().realm::<Catalog>().view(&[QUERY_STATE]);
        let lookup = dns::Lookup::PreparedQuery(name.into());
        let meter = Meter::unlimited();
        let mut slot = dns::Slot::default();
        let result = dns::resolver::resolve(
            &lookup,
            state.read(&meter),
            &config,
            &mut slot,
            &mut Rng::new(1),
        )
        .unwrap();
        let has_instances = matches!(
            result,
            dns::LookupResult::Instances { instances, .. } if !instances.is_empty()
        );
        assert_eq!(has_instances, expected.1, "{name} in DNS");
    }
}

/// Checks that an agent can load a deeply nested service from its state file. The file nests the
/// registration three levels deeper, which could exceed the JSON parser's depth limit.
#[test]
fn a_deeply_nested_service_does_not_keep_an_agent_from_starting() {
    let service =
        format!(r#"{{"Name":"web","Tags":["\"[["],"x":{}{}}}"#, "[".repeat(126), "]".repeat(126));
    let entry = format!(r#"{{"body":{service},"token":"","is_of_file":false}}"#);
    let saved_json = format!(r#"{{"services":{{"web":{entry}}},"checks":{{}}}}"#);
    assert!(
        Registry::load(saved_json.as_bytes(), false)
            .unwrap()
            .has_target(&Change::DeregisterService("web".into()))
    );
    assert_eq!(
        Change::parse("/v1/agent/service/register", "", service.as_bytes(), &Meter::unlimited())
            .unwrap_err()
            .status,
        400
    );
}

#[test]
fn responses_from_other_datacenters_share_a_budget() {
    let budget = quorate_api::door::Budget::new(1 << 20);
    let mut datacenters = Datacenters::new(None, &["dc2=10.0.2.1".into()]).unwrap();
    datacenters.probe = config().hooks.map(|hooks| hooks.probe);
    datacenters.budget = budget.clone();
    let (mut world, _) = world_with_tenant(Config { datacenters, ..config() });
    for slot in 2..5 {
        let conn = connect(&mut world, slot);
        send(&mut world, conn, TENANT, "GET /v1/kv/a?dc=dc2", "");
    }
    world.run_until_idle();
    let mut probes = PROBES.take();
    for (index, bytes, should_fit) in [(0, 450_000, true), (1, 50_000, false), (2, 20_000, true)] {
        let step = probes[index].protocol.on_event(Event::Received(&vec![0; bytes]));
        assert_eq!(matches!(step, Step::Receive), should_fit, "{bytes}");
    }
    drop(probes);
    assert_eq!(budget.used(), 0);
}

/// Creates a token with these rules and the secret `TENANT`. Returns its accessor id.
fn create_tenant(world: &mut World, conn: ConnId, rules: &str) -> String {
    call(
        world,
        conn,
        "root",
        "PUT /v1/acl/policy",
        &json!({ "Name": "tenant", "Rules": rules }).to_string(),
    );
    let token = json!({ "SecretID": TENANT, "Policies": [{ "Name": "tenant" }] });
    let (_, token) = call(world, conn, "root", "PUT /v1/acl/token", &token.to_string());
    super::parse_json(&token)["AccessorID"].as_str().unwrap().into()
}

#[test]
fn a_deny_rule_protects_a_record_under_every_spelling() {
    let (mut world, conn) = setup_with(super::acl_config());
    let rules = ["service", "node", "agent"].map(|kind| {
        format!(
            "{kind}_prefix \"\" {{ policy = \"read\" }}\n{kind} \"vault\" {{ policy = \"deny\" }}\n"
        )
    });
    create_tenant(&mut world, conn, &rules.concat());
    for service in [json!({ "Service": "vault", "Tags": ["secret"] }), json!({ "Service": "web" })]
    {
        let registration = json!({
            "Node": "vault",
            "Address": "10.0.0.1",
            "NodeMeta": { "note": "secret" },
            "Service": service,
            "Check": { "CheckID": "disk", "Status": "passing", "Output": "secret" },
        });
        assert_eq!(
            call(&mut world, conn, "root", "PUT /v1/catalog/register", &registration.to_string()).0,
            200
        );
    }

    let mut leaks = vec![
        "agent/self?node=VAULT",
        "agent/health/service/name/VAULT?node=vault",
        "agent/health/service/name/web?node=VAULT",
        "agent/health/service/id/web?node=VAULT",
        "agent/checks?node=VAULT",
        "health/service/VAULT",
        "health/node/VAULT",
        "catalog/node/VAULT",
    ];
    leaks.retain(|path| {
        let request = format!("GET /v1/{path}");
        assert!(call(&mut world, conn, "root", &request, "").1.contains("secret"), "{path}");
        call(&mut world, conn, TENANT, &request, "").1.contains("secret")
    });
    assert_eq!(leaks, [""; 0]);
}

#[test]
fn a_stream_ends_when_its_token_is_deleted() {
    for path in ["metrics/stream", "monitor"] {
        let (mut world, conn) = setup_with(super::acl_config());
        let accessor = create_tenant(&mut world, conn, r#"agent_prefix "" { policy = "read" }"#);
        let stream = connect(&mut world, 2);
        send(&mut world, stream, TENANT, &format!("GET /v1/agent/{path}"), "");
        assert!(receive(&mut world, stream).starts_with("HTTP/1.1 200"), "{path}");
        wait_for_probes(&mut world, stream, 11);
        assert!(!world.net.closed.contains(&stream), "{path}");

        assert_eq!(
            call(&mut world, conn, "root", &format!("DELETE /v1/acl/token/{accessor}"), "").0,
            200
        );
        wait_for_probes(&mut world, stream, 11);
        assert!(world.net.closed.contains(&stream), "{path}");
    }
}
