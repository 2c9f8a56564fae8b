//! Tests of requests at the largest sizes that the protocol allows.

use quorate_codecs::etcd::MemberAddRequest;
use quorate_codecs::protobuf::Message;

use super::*;

const TOO_LARGE: (u8, &str) = (3, "etcdserver: request is too large");

#[test]
fn a_request_that_no_batch_can_hold_is_rejected() {
    let (mut world, mut client) = setup();
    for path in ["/etcdserverpb.Auth/RoleRevokePermission", "/etcdserverpb.KV/DeleteRange"] {
        let (_, code, text) =
            client.call(&mut world, path, &pair(b"a", &vec![b'x'; (2 << 20) - 16]));
        assert_eq!((code, &text[..]), TOO_LARGE, "{path}");
    }
}

#[test]
fn a_name_that_no_table_can_hold_is_rejected() {
    let (mut world, mut client) = setup();
    for method in ["UserAdd", "RoleAdd"] {
        let message = [bytes(1, &[b'x'; 33_000]), bytes(3, &number(1, 1))].concat();
        let (_, code, text) =
            client.call(&mut world, &format!("/etcdserverpb.Auth/{method}"), &message);
        assert_eq!((code, &text[..]), TOO_LARGE, "{method}");
    }
}

#[test]
fn the_value_of_a_candidate_has_the_size_limit_of_a_put() {
    let (mut world, mut client) = setup();
    let request = [bytes(1, b"election"), bytes(3, &vec![0; 3 << 19])].concat();
    let (_, code, text) = client.call(&mut world, "/v3electionpb.Election/Campaign", &request);
    assert_eq!((code, &text[..]), TOO_LARGE);
}

/// Each empty URL takes two bytes in the request, but would take 24 bytes after decoding.
#[test]
fn a_request_with_very_many_fields_is_rejected() {
    let (mut world, mut client) = setup();
    let request = MemberAddRequest { peer_urls: vec![String::new(); 100_000], is_learner: false };
    let (_, code, text) =
        client.call(&mut world, "/etcdserverpb.Cluster/MemberAdd", &request.encode_to_vec());
    assert_eq!(code, 8, "{text}");
}

/// Checks that a transaction whose result is too large returns an error instead of a partial
/// result.
#[test]
fn the_result_of_a_transaction_is_limited() {
    let (mut world, mut client) = setup();
    client.call(&mut world, PUT, &pair(b"a", &[1; 50_000]));
    let txn = bytes(2, &bytes(1, &bytes(1, b"a"))).repeat(128);
    let (_, code, text) = client.call(&mut world, "/etcdserverpb.KV/Txn", &txn);
    assert!(code == 8 && text.contains("took effect"), "{code} {text}");
}
