//! Locks and elections whose clients disconnect.

use quorate_base::ConnId;
use quorate_doors::etcd::CLIENT_LISTENER;
use quorate_wire::protobuf::{bytes_field, number_in, put_bytes, put_message, put_number};

use super::users::enable_auth;
use super::{Client, World, world};

const LEASE: u64 = 0xbeef;

fn lock_request(number: u64, key: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    put_bytes(&mut out, 1, key);
    put_number(&mut out, 2, number);
    out
}

/// Counts the keys with the prefix `{name}/`.
fn count_keys(world: &mut World, client: &mut Client, name: &str) -> u64 {
    let mut range = Vec::new();
    put_bytes(&mut range, 1, format!("{name}/").as_bytes());
    put_bytes(&mut range, 2, format!("{name}0").as_bytes());
    let (response, code, text) = client.call(world, "/etcdserverpb.KV/Range", &range);
    assert_eq!(code, 0, "{text}");
    number_in(&response, 4)
}

fn grant_lease(world: &mut World, client: &mut Client, lease: u64) {
    let mut request = Vec::new();
    put_number(&mut request, 1, 60);
    put_number(&mut request, 2, lease);
    assert_eq!(client.call(world, "/etcdserverpb.Lease/LeaseGrant", &request).1, 0);
}

/// Sends a request through the gateway. `name` is in base64.
fn send_via_gateway(world: &mut World, slot: u32, path: &str, name: &str) -> ConnId {
    let conn = world.connect_to(slot, CLIENT_LISTENER);
    let body = format!(r#"{{"name":"{name}","lease":"{LEASE}"}}"#);
    let head = format!("POST {path} HTTP/1.1\r\nhost: x\r\ncontent-length: {}\r\n\r\n", body.len());
    world.send_bytes(conn, (head + &body).as_bytes());
    conn
}

/// Regression: after a caller disconnected, the door deleted the lock key with the server's permissions, without knowing whether
/// the caller had created that key.
#[test]
fn a_denied_lock_deletes_nothing() {
    for path in ["/v3/lock/lock", "/v3/election/campaign"] {
        for has_response in [false, true] {
            let mut world = world();
            enable_auth(&mut world);
            let mut root = Client::with_subject(&mut world, 1, Some("CN=root"));
            let put = lock_request(0, b"app/secret/beef");
            assert_eq!(root.call(&mut world, "/etcdserverpb.KV/Put", &put).1, 0);
            let anonymous = send_via_gateway(&mut world, 2, path, "YXBwL3NlY3JldA==");
            while world.turn() {}
            if has_response {
                world.run_until_idle();
            }
            world.disconnect(anonymous);
            world.run_until_idle();
            assert_eq!(count_keys(&mut world, &mut root, "app/secret"), 1, "{path}");
        }
    }
}

/// Regression: a user who could write the key but not read the range got an error, yet the key stayed and blocked the lock.
#[test]
fn a_partially_denied_lock_leaves_no_key() {
    let mut world = world();
    enable_auth(&mut world);
    let mut root = Client::with_subject(&mut world, 1, Some("CN=root"));
    grant_lease(&mut world, &mut root, LEASE);
    let mut grant_request = Vec::new();
    put_bytes(&mut grant_request, 1, b"writer");
    put_message(&mut grant_request, 2, |out| {
        put_number(out, 1, 2);
        put_bytes(out, 2, b"k/beef");
    });
    assert_eq!(root.call(&mut world, "/etcdserverpb.Auth/RoleGrantPermission", &grant_request).1, 0);
    let mut ann = Client::with_subject(&mut world, 2, Some("CN=ann"));
    assert_eq!(ann.call(&mut world, "/v3lockpb.Lock/Lock", &lock_request(LEASE, b"k")).1, 7);
    assert_eq!(count_keys(&mut world, &mut root, "k"), 0);
}

#[test]
fn the_key_of_a_disconnected_caller_is_removed() {
    // The client disconnects either before its key is written or while it waits for the lock.
    for is_waiting in [false, true] {
        let mut world = world();
        let mut other_client = Client::new(&mut world, 1);
        grant_lease(&mut world, &mut other_client, LEASE);
        grant_lease(&mut world, &mut other_client, 7);
        if is_waiting {
            assert_eq!(other_client.call(&mut world, "/v3lockpb.Lock/Lock", &lock_request(7, b"k")).1, 0);
        }
        let caller = send_via_gateway(&mut world, 2, "/v3/lock/lock", "aw==");
        while world.turn() {}
        if is_waiting {
            world.run_until_idle();
            assert_eq!(count_keys(&mut world, &mut other_client, "k"), 2);
        }
        world.disconnect(caller);
        world.run_until_idle();
        assert_eq!(count_keys(&mut world, &mut other_client, "k"), u64::from(is_waiting), "waits: {is_waiting}");
    }
}

/// Two calls with the same lease share a key. The key belongs to the call that created it.
#[test]
fn a_disconnected_caller_does_not_release_the_lock_of_another_call() {
    let mut world = world();
    let mut holder = Client::new(&mut world, 1);
    grant_lease(&mut world, &mut holder, LEASE);
    assert_eq!(holder.call(&mut world, "/v3lockpb.Lock/Lock", &lock_request(LEASE, b"k")).1, 0);
    let caller = send_via_gateway(&mut world, 2, "/v3/lock/lock", "aw==");
    while world.turn() {}
    world.disconnect(caller);
    world.run_until_idle();
    assert_eq!(count_keys(&mut world, &mut holder, "k"), 1);
}

#[test]
fn the_leader_is_the_oldest_candidate_of_all_pages() {
    let mut world = world();
    let mut client = Client::with_subject(&mut world, 1, None);
    for number in (0..150).rev() {
        let mut put = lock_request(0, format!("e/{number:03}").as_bytes());
        put_bytes(&mut put, 2, &[b'x'; 10_000]);
        assert_eq!(client.call(&mut world, "/etcdserverpb.KV/Put", &put).1, 0);
    }
    let (response, ..) = client.call(&mut world, "/v3electionpb.Election/Leader", &lock_request(0, b"e"));
    assert_eq!(bytes_field(bytes_field(&response, 2), 1), b"e/149");
}
