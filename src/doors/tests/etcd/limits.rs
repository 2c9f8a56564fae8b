//! Tests of requests at the largest sizes that the protocol allows.

use quorate_wire::etcd::MemberAddRequest;
use quorate_wire::protobuf::{Message, put_bytes, put_message, put_number};

use super::{Client, world};

const TOO_LARGE: (u8, &str) = (3, "etcdserver: request is too large");

#[test]
fn a_request_that_no_batch_can_hold_is_rejected() {
    let mut world = world();
    let mut client = Client::new(&mut world, 1);
    for (path, field) in [("/etcdserverpb.Auth/RoleRevokePermission", 2), ("/etcdserverpb.KV/DeleteRange", 2)] {
        let mut message = Vec::new();
        put_bytes(&mut message, 1, b"a");
        put_bytes(&mut message, field, &vec![b'x'; (2 << 20) - 16]);
        let (_, code, text) = client.call(&mut world, path, &message);
        assert_eq!((code, &text[..]), TOO_LARGE, "{path}");
    }
}

#[test]
fn a_name_that_no_table_can_hold_is_rejected() {
    let mut world = world();
    let mut client = Client::new(&mut world, 1);
    for method in ["UserAdd", "RoleAdd"] {
        let mut message = Vec::new();
        put_bytes(&mut message, 1, &[b'x'; 33_000]);
        put_message(&mut message, 3, |out| put_number(out, 1, 1));
        let (_, code, text) = client.call(&mut world, &format!("/etcdserverpb.Auth/{method}"), &message);
        assert_eq!((code, &text[..]), TOO_LARGE, "{method}");
    }
}

/// Each empty URL takes two bytes in the request, and would take 24 after decoding.
#[test]
fn a_request_with_very_many_fields_is_rejected() {
    let mut world = world();
    let mut client = Client::new(&mut world, 1);
    let request = MemberAddRequest { peer_urls: vec![String::new(); 100_000], is_learner: false };
    let (_, code, text) = client.call(&mut world, "/etcdserverpb.Cluster/MemberAdd", &request.encode_to_vec());
    assert_eq!((code, &text[..]), TOO_LARGE);
}

/// A transaction returns its complete result or an error, never a partial result.
#[test]
fn the_result_of_a_transaction_is_limited() {
    let mut world = world();
    let mut client = Client::new(&mut world, 1);
    let mut put = Vec::new();
    put_bytes(&mut put, 1, b"a");
    put_bytes(&mut put, 2, &[1; 50_000]);
    client.call(&mut world, "/etcdserverpb.KV/Put", &put);
    let mut txn = Vec::new();
    (0..128).for_each(|_| put_message(&mut txn, 2, |out| put_message(out, 1, |out| put_bytes(out, 1, b"a"))));
    let (_, code, text) = client.call(&mut world, "/etcdserverpb.KV/Txn", &txn);
    assert!(code == 8 && text.contains("took effect"), "{code} {text}");
}
