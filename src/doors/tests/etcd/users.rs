//! Authentication by client certificate and by JWT.

use std::sync::Arc;

use quorate_doors::etcd::CLIENT_LISTENER;
use quorate_doors::etcd::{Config, Jwt, JwtOptions};
use quorate_wire::client::GrpcEvent;
use quorate_wire::hpack;
use quorate_wire::http2::{frame, put_frame_header};
use quorate_wire::protobuf::{bytes_field, put_bytes, put_message, put_number};

use super::{Client, world, world_with_config};
use crate::world::World;

const PUT: &str = "/etcdserverpb.KV/Put";
const DENIED: (u8, &str) = (7, "etcdserver: permission denied");

/// Enables authentication. The user `ann` may read and write keys that begin with `a`.
pub(super) fn enable_auth(world: &mut World) {
    let mut root = Client::new(world, 90);
    let mut call_auth = |method: &str, write: &dyn Fn(&mut Vec<u8>)| {
        let mut message = Vec::new();
        write(&mut message);
        let path = format!("/etcdserverpb.Auth/{method}");
        let (_, code, text) = root.call(world, &path, &message);
        assert_eq!(code, 0, "{method}: {text}");
    };
    let name_pair = |name: &'static [u8], second: &'static [u8]| {
        move |out: &mut Vec<u8>| {
            put_bytes(out, 1, name);
            put_bytes(out, 2, second);
        }
    };
    for name in [&b"root"[..], b"ann"] {
        call_auth("UserAdd", &|out| {
            put_bytes(out, 1, name);
            put_message(out, 3, |out| put_number(out, 1, 1));
        });
    }
    call_auth("UserGrantRole", &name_pair(b"root", b"root"));
    call_auth("RoleAdd", &name_pair(b"writer", b""));
    call_auth("RoleGrantPermission", &|out| {
        put_bytes(out, 1, b"writer");
        put_message(out, 2, |out| {
            put_number(out, 1, 2);
            put_bytes(out, 2, b"a");
            put_bytes(out, 3, b"b");
        });
    });
    call_auth("UserGrantRole", &name_pair(b"ann", b"writer"));
    call_auth("AuthEnable", &|_| {});
}

fn put(world: &mut World, client: &mut Client, key: &[u8]) -> (u8, String) {
    let mut message = Vec::new();
    put_bytes(&mut message, 1, key);
    let (_, code, text) = client.call(world, PUT, &message);
    (code, text)
}

#[test]
fn a_certificate_names_its_user() {
    let mut world = world();
    let mut ann = Client::with_subject(&mut world, 0, Some("CN=ann,O=acme"));
    assert_eq!(put(&mut world, &mut ann, b"b").0, 0, "authentication is still disabled");
    enable_auth(&mut world);
    assert_eq!(put(&mut world, &mut ann, b"a").0, 3, "the connection had no user; it is now looked up again");
    let (mut eve, mut anonymous) = (Client::with_subject(&mut world, 1, Some("CN=eve")), Client::new(&mut world, 2));
    assert_eq!(put(&mut world, &mut ann, b"a"), (0, String::new()));
    assert_eq!(put(&mut world, &mut ann, b"b"), (DENIED.0, DENIED.1.into()));
    assert_eq!(put(&mut world, &mut eve, b"a"), (DENIED.0, DENIED.1.into()));
    assert_eq!(put(&mut world, &mut anonymous, b"a"), (3, "etcdserver: user name is empty".into()));
    assert_eq!(eve.call(&mut world, "/etcdserverpb.Auth/AuthStatus", b"").1, 0, "AuthStatus needs no permission");

    let gateway = world.connect_as(3, CLIENT_LISTENER, Some("CN=ann"));
    world.send_bytes(gateway, b"POST /v3/kv/put HTTP/1.1\r\ncontent-length: 14\r\n\r\n{\"key\":\"YQ==\"}");
    world.run_until_idle();
    let response = String::from_utf8(world.take_bytes(gateway)).unwrap();
    assert!(response.starts_with("HTTP/1.1 400") && response.contains("CommonName of client"), "{response}");
}

/// As in etcd, listing leases requires permission to read the keys of all leases.
#[test]
fn listing_leases_requires_read_permission_on_their_keys() {
    const LEASES: &str = "/etcdserverpb.Lease/LeaseLeases";
    let mut world = world();
    enable_auth(&mut world);
    let (mut root, mut ann) =
        (Client::with_subject(&mut world, 0, Some("CN=root")), Client::with_subject(&mut world, 1, Some("CN=ann")));
    for (lease, key) in [(7, &b"a"[..]), (8, b"b")] {
        let mut grant = Vec::new();
        put_number(&mut grant, 1, 60);
        put_number(&mut grant, 2, lease);
        assert_eq!(root.call(&mut world, "/etcdserverpb.Lease/LeaseGrant", &grant).1, 0);
        let mut put = Vec::new();
        put_bytes(&mut put, 1, key);
        put_number(&mut put, 3, lease);
        assert_eq!(root.call(&mut world, PUT, &put).1, 0);
        let (response, code, text) = ann.call(&mut world, LEASES, b"");
        match lease {
            7 => assert_eq!((code, quorate_wire::protobuf::number_in(bytes_field(&response, 2), 1)), (0, 7)),
            _ => assert_eq!((code, text.as_str()), DENIED),
        }
        assert_eq!(root.call(&mut world, LEASES, b"").1, 0);
    }
    let mut anonymous = Client::new(&mut world, 2);
    assert_eq!(anonymous.call(&mut world, LEASES, b"").1, 3);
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
    let new_signer = |secret: &[u8]| Arc::new(Jwt::new(&options, None, Some(secret), || 1_000).unwrap());
    let mut world = world_with_config(Config { jwt: Some(new_signer(b"secret")), ..Config::default() });
    enable_auth(&mut world);
    let mut client = Client::new(&mut world, 0);
    let (status, ..) = client.call(&mut world, "/etcdserverpb.Auth/AuthStatus", b"");
    let revision = quorate_wire::protobuf::number_in(&status, 3);
    assert!(bytes_field(&status, 1).len() > 1 && revision > 1);
    let token = |secret: &[u8], revision| new_signer(secret).sign("ann", revision).unwrap();
    assert_eq!(put_with_token(&mut world, &mut client, &token(b"secret", revision)), (0, String::new()));
    let stale_result = put_with_token(&mut world, &mut client, &token(b"secret", revision - 1));
    assert_eq!(stale_result, (3, "etcdserver: revision of auth store is old".into()));
    let forged_result = put_with_token(&mut world, &mut client, &token(b"guess", revision));
    assert_eq!(forged_result, (16, "etcdserver: invalid auth token".into()));

    // With a flow-control window of 0, a rejected gateway call stays open. The door must not execute a later message on that
    // stream.
    let (mut client, mut out, mut block) = (Client::new(&mut world, 1), Vec::new(), Vec::new());
    quorate_wire::http2::put_settings(&mut out, &[(4, 0)]);
    hpack::put_header(&mut block, (0, b":method"), b"POST");
    hpack::put_header(&mut block, (0, b":path"), b"/v3/kv/put");
    hpack::put_header(&mut block, (0, b"authorization"), &token(b"secret", revision - 1));
    put_frame_header(&mut out, block.len(), frame::HEADERS, frame::END_HEADERS, 1);
    world.send_bytes(client.conn, &[std::mem::take(&mut out), block].concat());
    world.run_until_idle();
    let revision_before = world.machine().kv().revision();
    client.grpc.write_message(&mut out, 1, b"\x0a\x01a", true);
    world.send_bytes(client.conn, &out);
    world.run_until_idle();
    assert_eq!(world.machine().kv().revision(), revision_before);
}

/// Without a quorum the token lookup never completes, and a stream has no timeout, so only the buffer limit ends the call.
#[test]
fn a_call_buffers_limited_input_while_its_token_is_looked_up() {
    let mut world = world();
    let mut client = Client::new(&mut world, 1);
    client.grpc.token = b"unknown".to_vec();
    let mut out = Vec::new();
    let stream = client.grpc.start_call(&mut out, "/etcdserverpb.Watch/Watch");
    for _ in 0..200 {
        client.grpc.write_message(&mut out, stream, &[0; 32_000], false);
        world.send_bytes(client.conn, &std::mem::take(&mut out));
        world.turn();
    }
    let events = client.grpc.receive(&world.take_bytes(client.conn), &mut Vec::new()).unwrap();
    assert!(events.iter().any(|events| matches!(events, GrpcEvent::Ended(_, 14, _))));
}

#[test]
fn a_list_of_leases_keeps_its_user_on_later_pages() {
    use quorate_realms::kv::ops::{Grant, Op};
    let mut world = world();
    for lease in 1..=1500 {
        world.install_snapshot(&Op::Grant(Grant { lease, ttl_s: 60 }).encode());
        world.turn();
    }
    enable_auth(&mut world);
    let (response, code, _) =
        Client::with_subject(&mut world, 0, Some("CN=root")).call(&mut world, "/etcdserverpb.Lease/LeaseLeases", b"");
    assert_eq!((code, quorate_wire::protobuf::fields(&response).filter(|field| field.0 == 2).count()), (0, 1500));
}
