//! Authentication by client certificate and by JWT.

use std::sync::Arc;

use quorate_doors::etcd::CALLS;
use quorate_doors::etcd::{Config, Jwt, TokenOptions};
use quorate_wire::client::Heard;
use quorate_wire::hpack;
use quorate_wire::http2::{frame, put_head};
use quorate_wire::protobuf::{put_bytes, put_message, put_number, within};

use super::{Client, planned, world};
use crate::world::World;

const PUT: &str = "/etcdserverpb.KV/Put";
const DENIED: (u8, &str) = (7, "etcdserver: permission denied");

/// Enables authentication. The user `ann` may read and write keys that begin with `a`.
pub(super) fn turn_on(w: &mut World) {
    let mut root = Client::new(w, 90);
    let mut tell = |method: &str, write: &dyn Fn(&mut Vec<u8>)| {
        let mut message = Vec::new();
        write(&mut message);
        let path = format!("/etcdserverpb.Auth/{method}");
        let (_, code, text) = root.call(w, &path, &message);
        assert_eq!(code, 0, "{method}: {text}");
    };
    let named = |name: &'static [u8], more: &'static [u8]| {
        move |out: &mut Vec<u8>| {
            put_bytes(out, 1, name);
            put_bytes(out, 2, more);
        }
    };
    for name in [&b"root"[..], b"ann"] {
        tell("UserAdd", &|out| {
            put_bytes(out, 1, name);
            put_message(out, 3, |out| put_number(out, 1, 1));
        });
    }
    tell("UserGrantRole", &named(b"root", b"root"));
    tell("RoleAdd", &named(b"writer", b""));
    tell("RoleGrantPermission", &|out| {
        put_bytes(out, 1, b"writer");
        put_message(out, 2, |out| {
            put_number(out, 1, 2);
            put_bytes(out, 2, b"a");
            put_bytes(out, 3, b"b");
        });
    });
    tell("UserGrantRole", &named(b"ann", b"writer"));
    tell("AuthEnable", &|_| {});
}

fn put(w: &mut World, client: &mut Client, key: &[u8]) -> (u8, String) {
    let mut message = Vec::new();
    put_bytes(&mut message, 1, key);
    let (_, code, text) = client.call(w, PUT, &message);
    (code, text)
}

#[test]
fn a_certificate_names_its_user() {
    let mut w = world();
    let mut ann = Client::named(&mut w, 0, Some("CN=ann,O=acme"));
    assert_eq!(put(&mut w, &mut ann, b"b").0, 0, "authentication is still disabled");
    turn_on(&mut w);
    assert_eq!(put(&mut w, &mut ann, b"a").0, 3, "the connection had no user; it is now looked up again");
    let (mut eve, mut nobody) = (Client::named(&mut w, 1, Some("CN=eve")), Client::new(&mut w, 2));
    assert_eq!(put(&mut w, &mut ann, b"a"), (0, String::new()));
    assert_eq!(put(&mut w, &mut ann, b"b"), (DENIED.0, DENIED.1.into()));
    assert_eq!(put(&mut w, &mut eve, b"a"), (DENIED.0, DENIED.1.into()));
    assert_eq!(put(&mut w, &mut nobody, b"a"), (3, "etcdserver: user name is empty".into()));
    assert_eq!(eve.call(&mut w, "/etcdserverpb.Auth/AuthStatus", b"").1, 0, "AuthStatus needs no permission");

    let gateway = w.connect_as(3, CALLS, Some("CN=ann"));
    w.bytes(gateway, b"POST /v3/kv/put HTTP/1.1\r\ncontent-length: 14\r\n\r\n{\"key\":\"YQ==\"}");
    w.settle();
    let said = String::from_utf8(w.take_bytes(gateway)).unwrap();
    assert!(said.starts_with("HTTP/1.1 400") && said.contains("CommonName of client"), "{said}");
}

/// As in etcd, listing leases requires permission to read the keys of all leases.
#[test]
fn listing_leases_requires_read_permission_on_their_keys() {
    const LEASES: &str = "/etcdserverpb.Lease/LeaseLeases";
    let mut w = world();
    turn_on(&mut w);
    let (mut root, mut ann) =
        (Client::named(&mut w, 0, Some("CN=root")), Client::named(&mut w, 1, Some("CN=ann")));
    for (lease, key) in [(7, &b"a"[..]), (8, b"b")] {
        let mut grant = Vec::new();
        put_number(&mut grant, 1, 60);
        put_number(&mut grant, 2, lease);
        assert_eq!(root.call(&mut w, "/etcdserverpb.Lease/LeaseGrant", &grant).1, 0);
        let mut put = Vec::new();
        put_bytes(&mut put, 1, key);
        put_number(&mut put, 3, lease);
        assert_eq!(root.call(&mut w, PUT, &put).1, 0);
        let (found, code, text) = ann.call(&mut w, LEASES, b"");
        match lease {
            7 => assert_eq!((code, quorate_wire::protobuf::number_in(within(&found, 2), 1)), (0, 7)),
            _ => assert_eq!((code, text.as_str()), DENIED),
        }
        assert_eq!(root.call(&mut w, LEASES, b"").1, 0);
    }
    let mut nobody = Client::new(&mut w, 2);
    assert_eq!(nobody.call(&mut w, LEASES, b"").1, 3);
}

/// A put with a token.
fn put_as(w: &mut World, client: &mut Client, token: &[u8]) -> (u8, String) {
    let mut out = Vec::new();
    let stream = client.grpc.begin(&mut out, PUT);
    // Send the token in a CONTINUATION frame.
    out[4] &= !frame::END_HEADERS;
    let mut block = Vec::new();
    hpack::put(&mut block, (0, b"token"), token);
    put_head(&mut out, block.len(), frame::CONTINUATION, frame::END_HEADERS, stream);
    out.extend_from_slice(&block);
    client.grpc.say(&mut out, stream, b"\x0a\x01a", true);
    match client.tell(w, &out).pop() {
        Some(Heard::Ended(_, code, text)) => (code, text),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_signed_token_is_valid_until_it_expires_or_permissions_change() {
    let options = TokenOptions::parse("jwt,sign-method=HS256,priv-key=f").unwrap().unwrap();
    let signs = |secret: &[u8]| Arc::new(Jwt::new(&options, None, Some(secret), || 1_000).unwrap());
    let mut w = planned(Config { jwt: Some(signs(b"secret")), ..Config::default() });
    turn_on(&mut w);
    let mut client = Client::new(&mut w, 0);
    let (status, ..) = client.call(&mut w, "/etcdserverpb.Auth/AuthStatus", b"");
    let revision = quorate_wire::protobuf::number_in(&status, 3);
    assert!(within(&status, 1).len() > 1 && revision > 1);
    let token = |secret: &[u8], revision| signs(secret).sign("ann", revision).unwrap();
    assert_eq!(put_as(&mut w, &mut client, &token(b"secret", revision)), (0, String::new()));
    let old = put_as(&mut w, &mut client, &token(b"secret", revision - 1));
    assert_eq!(old, (3, "etcdserver: revision of auth store is old".into()));
    let forged = put_as(&mut w, &mut client, &token(b"guess", revision));
    assert_eq!(forged, (16, "etcdserver: invalid auth token".into()));

    // With a window of 0, a rejected gateway call stays open. It must not run a message that follows.
    let (mut client, mut out, mut block) = (Client::new(&mut w, 1), Vec::new(), Vec::new());
    quorate_wire::http2::put_settings(&mut out, &[(4, 0)]);
    hpack::put(&mut block, (0, b":method"), b"POST");
    hpack::put(&mut block, (0, b":path"), b"/v3/kv/put");
    hpack::put(&mut block, (0, b"authorization"), &token(b"secret", revision - 1));
    put_head(&mut out, block.len(), frame::HEADERS, frame::END_HEADERS, 1);
    w.bytes(client.conn, &[std::mem::take(&mut out), block].concat());
    w.settle();
    let before = w.machine.kv().revision();
    client.grpc.say(&mut out, 1, b"\x0a\x01a", true);
    w.bytes(client.conn, &out);
    w.settle();
    assert_eq!(w.machine.kv().revision(), before);
}

/// Without a quorum the token is never looked up, and a stream has no timeout.
#[test]
fn a_call_buffers_limited_input_while_its_token_is_looked_up() {
    let mut w = world();
    let mut client = Client::new(&mut w, 1);
    client.grpc.token = b"unknown".to_vec();
    let mut out = Vec::new();
    let stream = client.grpc.begin(&mut out, "/etcdserverpb.Watch/Watch");
    for _ in 0..200 {
        client.grpc.say(&mut out, stream, &[0; 32_000], false);
        w.bytes(client.conn, &std::mem::take(&mut out));
        w.turn();
    }
    let heard = client.grpc.hear(&w.take_bytes(client.conn), &mut Vec::new()).unwrap();
    assert!(heard.iter().any(|heard| matches!(heard, Heard::Ended(_, 14, _))));
}

#[test]
fn a_list_of_leases_keeps_its_user_on_later_pages() {
    use quorate_realms::kv::ops::{Grant, Op};
    let mut w = world();
    for lease in 1..=1500 {
        w.jump(&Op::Grant(Grant { lease, ttl_s: 60 }).encode());
        w.turn();
    }
    turn_on(&mut w);
    let (response, code, _) =
        Client::named(&mut w, 0, Some("CN=root")).call(&mut w, "/etcdserverpb.Lease/LeaseLeases", b"");
    assert_eq!(
        (code, quorate_wire::protobuf::fields(&response).filter(|field| field.0 == 2).count()),
        (0, 1500)
    );
}
