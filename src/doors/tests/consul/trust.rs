//! Tests that privileges come from tokens, and that no client takes all of a shared pool.

use quorate_base::ConnId;
use quorate_doors::consul::Config;
use quorate_doors::consul::rights::Guard;
use quorate_doors::consul::secrets::Secrets;
use quorate_doors::probe::{Event, Step};
use serde_json::json;

use super::probes::wait;
use super::{config, connect, guarded, heard, parse};
use crate::world::World;

const TENANT: &str = "11111111-1111-1111-1111-111111111111";
const REGISTER: &str = "PUT /v1/agent/check/register";
const SCRIPT: &str = r#"{"Name":"script","Args":["true"],"Interval":"1s"}"#;
const ADMIN_PORT: &str = r#"{"Name":"admin","HTTP":"http://127.0.0.1:7470/snapshot","Interval":"1s"}"#;

fn send(world: &mut World, conn: ConnId, token: &str, request: &str, body: &str) {
    let head = format!("{request} HTTP/1.1\r\nX-Consul-Token: {token}\r\nContent-Length: {}", body.len());
    world.bytes(conn, format!("{head}\r\n\r\n{body}").as_bytes());
}

fn ask(world: &mut World, conn: ConnId, token: &str, request: &str, body: &str) -> (u16, String) {
    send(world, conn, token, request, body);
    let (status, body, _) = parse(&heard(world, conn));
    (status, body)
}

/// A server with ACLs, and a connection from loopback. `TENANT` may write all nodes and services.
fn with_tenant(config: Config) -> (World, ConnId) {
    let secrets = Secrets { management: "root".into(), ..config.secrets.clone() };
    let mut world = guarded(Config { guard: Guard::Deny, secrets, scripts: true, ..config });
    let conn = connect(&mut world, 1);
    let rules = "node_prefix \"\" { policy = \"write\" }\nservice_prefix \"\" { policy = \"write\" }";
    for (request, body) in [
        ("PUT /v1/acl/policy", json!({ "Name": "tenant", "Rules": rules })),
        ("PUT /v1/acl/token", json!({ "SecretID": TENANT, "Policies": [{ "Name": "tenant" }] })),
    ] {
        assert_eq!(ask(&mut world, conn, "root", request, &body.to_string()).0, 200);
    }
    (world, conn)
}

#[test]
fn scripts_and_probes_of_loopback_need_permission_on_the_server() {
    for (token, may) in
        [(TENANT, false), ("root", true), (&format!("{TENANT}\r\nX-Quorate-Admin-Token: admin"), true)]
    {
        let (mut world, conn) = with_tenant(config());
        assert_eq!(ask(&mut world, conn, token, REGISTER, ADMIN_PORT).0, 200);
        assert_eq!(wait(&mut world, conn, 2)[0].reach.is_local, may, "{token}");
        assert_eq!(ask(&mut world, conn, token, REGISTER, SCRIPT).0 == 200, may, "{token}");
    }
}

/// Regression: a remote client's check called the server's own address, and registered a second check as a local client.
#[test]
fn a_request_from_a_health_check_is_not_local() {
    let hidden = format!("{REGISTER} HTTP/1.1\r\nContent-Length: {}\r\n\r\n{ADMIN_PORT}", ADMIN_PORT.len());
    for (body, headers) in [
        (ADMIN_PORT, json!({ "X-Quorate-Check": [""] })),
        (&hidden, json!({ "Content-Length": ["0"], "Connection": ["keep-alive"] })),
        (
            &format!("0\r\n\r\n{hidden}"),
            json!({ "Transfer-Encoding": ["chunked"], "Connection": ["keep-alive"] }),
        ),
    ] {
        let mut world = super::world();
        let own = connect(&mut world, 1);
        world.from = "10.0.0.7:1".parse().unwrap();
        let remote = connect(&mut world, 2);
        let check = json!({
            "Name": "first", "HTTP": "http://10.0.0.1:8501/v1/agent/check/register", "Method": "PUT", "Body": body,
            "Header": headers, "Interval": "1s",
        });
        assert_eq!(ask(&mut world, remote, "", REGISTER, &check.to_string()).0, 200);
        let Step::Say(request) = wait(&mut world, remote, 2)[0].talk.go_on(Event::Connected) else {
            panic!()
        };
        world.bytes(own, &request);
        assert!(wait(&mut world, remote, 2).iter().all(|probe| !probe.reach.is_local), "{headers}");
    }
}

#[test]
fn without_acls_scripts_and_leave_need_the_admin_token() {
    let mut world = guarded(Config { scripts: true, ..config() });
    let conn = connect(&mut world, 1);
    for (token, may) in [("", false), ("wrong", false), ("admin", true)] {
        assert_eq!(ask(&mut world, conn, token, REGISTER, SCRIPT).0 == 200, may, "{token}");
        assert_eq!(ask(&mut world, conn, token, "PUT /v1/agent/leave", "").0 == 200, may, "{token}");
    }
}
