//! Tests of authentication by client certificate and by JWT.

use std::sync::Arc;

use quorate_codecs::hpack;
use quorate_codecs::http2::{frame, put_frame_header};
use quorate_codecs::protobuf::{bytes_field, fields, number_in};
use quorate_etcd::door::{Config, Jwt, JwtOptions};
use quorate_kv::Kv;

use super::http::{exchange, post};
use super::*;

const DENIED: (u8, &str) = (7, "etcdserver: permission denied");

/// Enables authentication. The user `ann` may read and write keys that begin with `a`.
pub(super) fn enable_auth(world: &mut World) {
    let mut root = Client::new(world, 90);
    let no_password = bytes(3, &number(1, 1));
    let permission = [number(1, 2), bytes(2, b"a"), bytes(3, b"b")].concat();
    for (method, message) in [
        ("UserAdd", [bytes(1, b"root"), no_password.clone()].concat()),
        ("UserAdd", [bytes(1, b"ann"), no_password].concat()),
        ("UserGrantRole", pair(b"root", b"root")),
        ("RoleAdd", bytes(1, b"writer")),
        ("RoleGrantPermission", pair(b"writer", &permission)),
        ("UserGrantRole", pair(b"ann", b"writer")),
        ("AuthEnable", Vec::new()),
    ] {
        let (_, code, text) = root.call(world, &format!("/etcdserverpb.Auth/{method}"), &message);
        assert_eq!(code, 0, "{method}: {text}");
    }
}

fn put(world: &mut World, client: &mut Client, key: &[u8]) -> (u8, String) {
    let (_, code, text) = client.call(world, PUT, &bytes(1, key));
    (code, text)
}

#[test]
fn a_certificate_names_its_user() {
    let mut world = world();
    let mut ann = Client::with_subject(&mut world, 0, Some("CN=ann,O=acme"));
    assert_eq!(put(&mut world, &mut ann, b"b").0, 0, "authentication is still disabled");
    enable_auth(&mut world);
    assert_eq!(
        put(&mut world, &mut ann, b"a").0,
        3,
        "the connection had no user; it is now looked up again"
    );
    let mut eve = Client::with_subject(&mut world, 1, Some("CN=eve"));
    let mut anonymous_client = Client::new(&mut world, 2);
    assert_eq!(put(&mut world, &mut ann, b"a"), (0, String::new()));
    assert_eq!(put(&mut world, &mut ann, b"b"), (DENIED.0, DENIED.1.into()));
    assert_eq!(put(&mut world, &mut eve, b"a"), (DENIED.0, DENIED.1.into()));
    assert_eq!(
        put(&mut world, &mut anonymous_client, b"a"),
        (3, "etcdserver: user name is empty".into())
    );
    assert_eq!(
        eve.call(&mut world, "/etcdserverpb.Auth/AuthStatus", b"").1,
        0,
        "AuthStatus needs no permission"
    );

    let gateway_conn = world.connect_as(3, CLIENT_LISTENER, Some("CN=ann"));
    let response = exchange(&mut world, gateway_conn, &post("/v3/kv/put", r#"{"key":"YQ=="}"#));
    assert!(
        response.starts_with("HTTP/1.1 400") && response.contains("CommonName of client"),
        "{response}"
    );
}

/// Checks that, as in etcd, a user may list leases only with permission to read the keys of all
/// leases.
#[test]
fn listing_leases_requires_read_permission_on_their_keys() {
    const LEASES: &str = "/etcdserverpb.Lease/LeaseLeases";
    let mut world = world();
    enable_auth(&mut world);
    let mut root = Client::with_subject(&mut world, 0, Some("CN=root"));
    let mut ann = Client::with_subject(&mut world, 1, Some("CN=ann"));
    for (lease, key) in [(7, &b"a"[..]), (8, b"b")] {
        root.grant_lease(&mut world, lease);
        assert_eq!(root.call(&mut world, PUT, &[bytes(1, key), number(3, lease)].concat()).1, 0);
        let (response, code, text) = ann.call(&mut world, LEASES, b"");
        match lease {
            7 => assert_eq!((code, number_in(bytes_field(&response, 2), 1)), (0, 7)),
            _ => assert_eq!((code, text.as_str()), DENIED),
        }
        assert_eq!(root.call(&mut world, LEASES, b"").1, 0);
    }
    let mut anonymous_client = Client::new(&mut world, 2);
    assert_eq!(anonymous_client.call(&mut world, LEASES, b"").1, 3);
}

/// Sends a put that carries `token`. Returns the gRPC status code and text.
fn put_with_token(world: &mut World, client: &mut Client, token: &[u8]) -> (u8, String) {
    let mut out = Vec::new();
    let stream = client.grpc.start_call(&mut out, PUT);
    // Send the token in a CONTINUATION frame.
    out[4] &= !frame::END_HEADERS;
    let mut block = Vec::new();
    hpack::put_header(&mut block, (0, b"token"), token);
    put_frame_header(&mut out, block.len(), frame::CONTINUATION, frame::END_HEADERS, stream);
    out.extend_from_slice(&block);
    client.grpc.write_message(&mut out, stream, b"\x0a\x01a", true);
    match client.exchange(world, &out).pop() {
        Some(GrpcEvent::Ended(_, code, text)) => (code, text),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_signed_token_is_valid_until_it_expires_or_permissions_change() {
    let options = JwtOptions::parse("jwt,sign-method=HS256,priv-key=f").unwrap().unwrap();
    let new_signer =
        |secret: &[u8]| Arc::new(Jwt::new(&options, None, Some(secret), || 1_000).unwrap());
    let mut world =
        world_with_config(Config { jwt: Some(new_signer(b"secret")), ..Config::default() });
    enable_auth(&mut world);
    let mut client = Client::new(&mut world, 0);
    let (status, ..) = client.call(&mut world, "/etcdserverpb.Auth/AuthStatus", b"");
    let revision = number_in(&status, 3);
    assert!(bytes_field(&status, 1).len() > 1 && revision > 1);
    let sign_token = |secret: &[u8], revision| {
        new_signer(secret).sign("ann", revision, &quorate_api::Meter::unlimited()).unwrap()
    };
    assert_eq!(
        put_with_token(&mut world, &mut client, &sign_token(b"secret", revision)),
        (0, String::new())
    );
    let stale_result =
        put_with_token(&mut world, &mut client, &sign_token(b"secret", revision - 1));
    assert_eq!(stale_result, (3, "etcdserver: revision of auth store is old".into()));
    let forged_result = put_with_token(&mut world, &mut client, &sign_token(b"guess", revision));
    assert_eq!(forged_result, (16, "etcdserver: invalid auth token".into()));

    // With a flow-control window of 0, the rejection of a gateway call cannot be sent, so its
    // stream stays open. The door must not execute a later message on that stream.
    let mut client = Client::new(&mut world, 1);
    let mut out = Vec::new();
    let mut block = Vec::new();
    quorate_codecs::http2::put_settings(&mut out, &[(4, 0)]);
    hpack::put_header(&mut block, (0, b":method"), b"POST");
    hpack::put_header(&mut block, (0, b":path"), b"/v3/kv/put");
    hpack::put_header(&mut block, (0, b"authorization"), &sign_token(b"secret", revision - 1));
    put_frame_header(&mut out, block.len(), frame::HEADERS, frame::END_HEADERS, 1);
    world.exchange(client.conn, &[std::mem::take(&mut out), block].concat());
    let revision_before = world.machine().realm::<Kv>().revision();
    client.grpc.write_message(&mut out, 1, b"\x0a\x01a", true);
    world.exchange(client.conn, &out);
    assert_eq!(world.machine().realm::<Kv>().revision(), revision_before);
}

/// Checks that the limit on buffered input ends a streaming call whose token lookup never
/// completes. Such a call has no timeout.
#[test]
fn a_call_buffers_limited_input_while_its_token_is_looked_up() {
    let (mut world, mut client) = setup();
    client.grpc.token = b"unknown".to_vec();
    let mut out = Vec::new();
    let stream = client.grpc.start_call(&mut out, WATCH);
    for _ in 0..200 {
        client.grpc.write_message(&mut out, stream, &[0; 32_000], false);
        world.send_bytes(client.conn, &std::mem::take(&mut out));
        world.turn();
    }
    let events = client.grpc.receive(&world.take_bytes(client.conn), &mut Vec::new()).unwrap();
    assert!(status_codes(&events).contains(&14));
}

#[test]
fn a_list_of_leases_keeps_its_user_on_later_pages() {
    use quorate_kv::ops::{Grant, Op};
    let mut world = world();
    for lease in 1..=1500 {
        world.install_snapshot(&Op::Grant(Grant { lease, ttl_s: 60 }).encode());
        world.turn();
    }
    enable_auth(&mut world);
    let (response, code, _) = Client::with_subject(&mut world, 0, Some("CN=root")).call(
        &mut world,
        "/etcdserverpb.Lease/LeaseLeases",
        b"",
    );
    assert_eq!((code, fields(&response).filter(|field| field.0 == 2).count()), (0, 1500));
}
