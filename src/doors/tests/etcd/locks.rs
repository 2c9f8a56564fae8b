//! Locks and elections whose clients disconnect.

use quorate_base::ConnId;
use quorate_doors::etcd::CALLS;
use quorate_wire::protobuf::{number_in, put_bytes, put_message, put_number, within};

use super::users::turn_on;
use super::{Client, World, world};

const LEASE: u64 = 0xbeef;

fn message(number: u64, key: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    put_bytes(&mut out, 1, key);
    put_number(&mut out, 2, number);
    out
}

/// Counts the keys under a name.
fn count(w: &mut World, client: &mut Client, name: &str) -> u64 {
    let mut range = Vec::new();
    put_bytes(&mut range, 1, format!("{name}/").as_bytes());
    put_bytes(&mut range, 2, format!("{name}0").as_bytes());
    let (found, code, text) = client.call(w, "/etcdserverpb.KV/Range", &range);
    assert_eq!(code, 0, "{text}");
    number_in(&found, 4)
}

fn grant(w: &mut World, client: &mut Client, lease: u64) {
    let mut grant = Vec::new();
    put_number(&mut grant, 1, 60);
    put_number(&mut grant, 2, lease);
    assert_eq!(client.call(w, "/etcdserverpb.Lease/LeaseGrant", &grant).1, 0);
}

/// Sends a request through the gateway. `name` is in base64.
fn ask(w: &mut World, slot: u32, path: &str, name: &str) -> ConnId {
    let conn = w.connect_to(slot, CALLS);
    let body = format!(r#"{{"name":"{name}","lease":"{LEASE}"}}"#);
    let head = format!("POST {path} HTTP/1.1\r\nhost: x\r\ncontent-length: {}\r\n\r\n", body.len());
    w.bytes(conn, (head + &body).as_bytes());
    conn
}

/// Regression: the door deleted the key with its own permissions, without knowing whether the caller had created it.
#[test]
fn a_refused_lock_deletes_nothing() {
    for path in ["/v3/lock/lock", "/v3/election/campaign"] {
        for is_answered in [false, true] {
            let mut w = world();
            turn_on(&mut w);
            let mut root = Client::named(&mut w, 1, Some("CN=root"));
            let put = message(0, b"app/secret/beef");
            assert_eq!(root.call(&mut w, "/etcdserverpb.KV/Put", &put).1, 0);
            let stranger = ask(&mut w, 2, path, "YXBwL3NlY3JldA==");
            while w.turn() {}
            if is_answered {
                w.settle();
            }
            w.end(stranger);
            w.settle();
            assert_eq!(count(&mut w, &mut root, "app/secret"), 1, "{path}");
        }
    }
}

/// Regression: a user who could write the key but not read the range got an error, yet the key stayed and blocked the lock.
#[test]
fn a_lock_that_is_refused_half_way_leaves_no_key() {
    let mut w = world();
    turn_on(&mut w);
    let mut root = Client::named(&mut w, 1, Some("CN=root"));
    grant(&mut w, &mut root, LEASE);
    let mut permit = Vec::new();
    put_bytes(&mut permit, 1, b"writer");
    put_message(&mut permit, 2, |out| {
        put_number(out, 1, 2);
        put_bytes(out, 2, b"k/beef");
    });
    assert_eq!(root.call(&mut w, "/etcdserverpb.Auth/RoleGrantPermission", &permit).1, 0);
    let mut ann = Client::named(&mut w, 2, Some("CN=ann"));
    assert_eq!(ann.call(&mut w, "/v3lockpb.Lock/Lock", &message(LEASE, b"k")).1, 7);
    assert_eq!(count(&mut w, &mut root, "k"), 0);
}

#[test]
fn the_key_of_a_caller_that_is_gone_is_removed() {
    // The client disconnects either before its key is written or while it waits for the lock.
    for waits in [false, true] {
        let mut w = world();
        let mut other = Client::new(&mut w, 1);
        grant(&mut w, &mut other, LEASE);
        grant(&mut w, &mut other, 7);
        if waits {
            assert_eq!(other.call(&mut w, "/v3lockpb.Lock/Lock", &message(7, b"k")).1, 0);
        }
        let caller = ask(&mut w, 2, "/v3/lock/lock", "aw==");
        while w.turn() {}
        if waits {
            w.settle();
            assert_eq!(count(&mut w, &mut other, "k"), 2);
        }
        w.end(caller);
        w.settle();
        assert_eq!(count(&mut w, &mut other, "k"), u64::from(waits), "waits: {waits}");
    }
}

/// Two calls with the same lease share a key. The key belongs to the call that created it.
#[test]
fn a_disconnected_caller_does_not_release_the_lock_of_another_call() {
    let mut w = world();
    let mut holder = Client::new(&mut w, 1);
    grant(&mut w, &mut holder, LEASE);
    assert_eq!(holder.call(&mut w, "/v3lockpb.Lock/Lock", &message(LEASE, b"k")).1, 0);
    let caller = ask(&mut w, 2, "/v3/lock/lock", "aw==");
    while w.turn() {}
    w.end(caller);
    w.settle();
    assert_eq!(count(&mut w, &mut holder, "k"), 1);
}

#[test]
fn the_leader_is_the_oldest_candidate_of_all_pages() {
    let mut w = world();
    let mut client = Client::named(&mut w, 1, None);
    for number in (0..150).rev() {
        let mut put = message(0, format!("e/{number:03}").as_bytes());
        put_bytes(&mut put, 2, &[b'x'; 10_000]);
        assert_eq!(client.call(&mut w, "/etcdserverpb.KV/Put", &put).1, 0);
    }
    let (response, ..) = client.call(&mut w, "/v3electionpb.Election/Leader", &message(0, b"e"));
    assert_eq!(within(within(&response, 2), 1), b"e/149");
}
