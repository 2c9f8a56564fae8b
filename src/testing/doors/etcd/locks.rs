//! Tests of locks and elections, mostly with clients that disconnect or lack permissions.

use quorate_api::door::RequestLimits;
use quorate_codecs::protobuf::{bytes_field, number_in};
use quorate_kv::Kv;
use quorate_kv::ops::{Op, Put, WRITE};
use quorate_tables::Envelope;

use super::http::post;
use super::users::enable_auth;
use super::*;

const LOCK: &str = "/v3lockpb.Lock/Lock";
const LEASE: u64 = 0xbeef;

fn lock_request(lease: u64, name: &[u8]) -> Vec<u8> {
    [bytes(1, name), number(2, lease)].concat()
}

/// Counts the keys with the prefix `{name}/`.
fn count_keys(world: &mut World, client: &mut Client, name: &str) -> u64 {
    let range = pair(format!("{name}/").as_bytes(), format!("{name}0").as_bytes());
    let (response, code, text) = client.call(world, RANGE, &range);
    assert_eq!(code, 0, "{text}");
    number_in(&response, 4)
}

/// Sends a lock or campaign request through the JSON gateway. `name` is the name of the lock or
/// election, in base64.
fn send_via_gateway(world: &mut World, slot: u32, path: &str, name: &str) -> ConnId {
    let conn = world.connect_to(slot, CLIENT_LISTENER);
    world.send_bytes(conn, &post(path, &format!(r#"{{"name":"{name}","lease":"{LEASE}"}}"#)));
    conn
}

/// Checks that the cleanup after a denied caller does not delete an existing key that has the name
/// of the caller's lock key.
#[test]
fn a_denied_lock_deletes_nothing() {
    for path in ["/v3/lock/lock", "/v3/election/campaign"] {
        for has_response in [false, true] {
            let mut world = world();
            enable_auth(&mut world);
            let mut root = Client::with_subject(&mut world, 1, Some("CN=root"));
            assert_eq!(root.call(&mut world, PUT, &bytes(1, b"app/secret/beef")).1, 0);
            let anonymous_conn = send_via_gateway(&mut world, 2, path, "YXBwL3NlY3JldA==");
            while world.turn() {}
            if has_response {
                world.run_until_idle();
            }
            world.disconnect(anonymous_conn);
            world.run_until_idle();
            assert_eq!(count_keys(&mut world, &mut root, "app/secret"), 1, "{path}");
        }
    }
}

/// Checks that a user who may write the lock key, but may not read the other contenders' keys,
/// leaves no key behind that would block the lock.
#[test]
fn a_partially_denied_lock_leaves_no_key() {
    let mut world = world();
    enable_auth(&mut world);
    let mut root = Client::with_subject(&mut world, 1, Some("CN=root"));
    root.grant_lease(&mut world, LEASE);
    let grant_request = pair(b"writer", &[number(1, 2), bytes(2, b"k/beef")].concat());
    assert_eq!(
        root.call(&mut world, "/etcdserverpb.Auth/RoleGrantPermission", &grant_request).1,
        0
    );
    let mut ann = Client::with_subject(&mut world, 2, Some("CN=ann"));
    assert_eq!(ann.call(&mut world, LOCK, &lock_request(LEASE, b"k")).1, 7);
    assert_eq!(count_keys(&mut world, &mut root, "k"), 0);
}

#[test]
fn the_key_of_a_disconnected_caller_is_removed() {
    // The client disconnects either before its key is written or while it waits for the lock.
    for is_waiting in [false, true] {
        let (mut world, mut other_client) = setup();
        other_client.grant_lease(&mut world, LEASE);
        other_client.grant_lease(&mut world, 7);
        if is_waiting {
            assert_eq!(other_client.call(&mut world, LOCK, &lock_request(7, b"k")).1, 0);
        }
        let caller_conn = send_via_gateway(&mut world, 2, "/v3/lock/lock", "aw==");
        while world.turn() {}
        if is_waiting {
            world.run_until_idle();
            assert_eq!(count_keys(&mut world, &mut other_client, "k"), 2);
        }
        world.disconnect(caller_conn);
        world.run_until_idle();
        assert_eq!(
            count_keys(&mut world, &mut other_client, "k"),
            u64::from(is_waiting),
            "waits: {is_waiting}"
        );
    }
}

/// Checks that a disconnect deletes a lock key only if the same call has created it. Two calls with
/// the same lease share one key.
#[test]
fn a_disconnected_caller_does_not_release_the_lock_of_another_call() {
    let (mut world, mut holder) = setup();
    holder.grant_lease(&mut world, LEASE);
    assert_eq!(holder.call(&mut world, LOCK, &lock_request(LEASE, b"k")).1, 0);
    let caller_conn = send_via_gateway(&mut world, 2, "/v3/lock/lock", "aw==");
    while world.turn() {}
    world.disconnect(caller_conn);
    world.run_until_idle();
    assert_eq!(count_keys(&mut world, &mut holder, "k"), 1);
}

#[test]
fn the_leader_is_the_oldest_candidate_of_all_pages() {
    let (mut world, mut client) = setup();
    for index in (0..150).rev() {
        assert_eq!(
            client
                .call(&mut world, PUT, &pair(format!("e/{index:03}").as_bytes(), &[b'x'; 10_000]))
                .1,
            0
        );
    }
    let (response, ..) = client.call(&mut world, "/v3electionpb.Election/Leader", &bytes(1, b"e"));
    assert_eq!(bytes_field(bytes_field(&response, 2), 1), b"e/149");
}

/// Checks that the deletion for a cancelled call does not take the key from a retry with the same
/// lease.
#[test]
fn a_cancelled_call_leaves_the_key_to_its_retry() {
    let (mut world, mut holder) = setup();
    holder.grant_lease(&mut world, LEASE);
    holder.grant_lease(&mut world, 7);
    assert_eq!(holder.call(&mut world, LOCK, &lock_request(7, b"k")).1, 0);

    let first_call = send_via_gateway(&mut world, 2, "/v3/lock/lock", "aw==");
    world.run_until_idle();
    let retry = send_via_gateway(&mut world, 3, "/v3/lock/lock", "aw==");
    world.run_until_idle();
    world.disconnect(first_call);
    world.run_until_idle();
    assert_eq!(count_keys(&mut world, &mut holder, "k"), 2);

    // The retry has taken over the key, so its end deletes it.
    world.disconnect(retry);
    world.run_until_idle();
    assert_eq!(count_keys(&mut world, &mut holder, "k"), 1);
}

/// Checks that an `Unlock` which enters the log after a later `Lock` does not release that lock.
#[test]
fn a_late_unlock_does_not_release_a_later_lock() {
    let (mut world, mut client) = setup();
    client.grant_lease(&mut world, LEASE);
    assert_eq!(client.call(&mut world, LOCK, &lock_request(LEASE, b"k")).1, 0);

    let unlock = client.encode_calls("/v3lockpb.Lock/Unlock", &bytes(1, b"k/beef"), 1);
    world.send_bytes(client.conn, &unlock);
    while world.turn() {}
    world.apply();

    // The put stands for the claim of a `Lock` at another member. It enters the log after `Unlock`
    // has read the revision.
    let claim = Op::Put(Put { key: b"k/beef".to_vec(), ..Put::default() });
    world.apply_command(
        Envelope { realm: Kv::ID, kind: WRITE, ..Envelope::default() },
        &claim.encode(),
    );
    assert_eq!(status_codes(&client.exchange(&mut world, &[])), [14]);
    assert_eq!(count_keys(&mut world, &mut client, "k"), 1);
}

#[test]
fn unlock_needs_no_permission_to_read() {
    let mut world = world();
    enable_auth(&mut world);
    let mut root = Client::with_subject(&mut world, 1, Some("CN=root"));
    assert_eq!(root.call(&mut world, PUT, &bytes(1, b"x/beef")).1, 0);
    let grant_request = pair(b"writer", &[number(1, 1), bytes(2, b"x/beef")].concat());
    assert_eq!(
        root.call(&mut world, "/etcdserverpb.Auth/RoleGrantPermission", &grant_request).1,
        0
    );

    let mut ann = Client::with_subject(&mut world, 2, Some("CN=ann"));
    assert_eq!(ann.call(&mut world, "/v3lockpb.Lock/Unlock", &bytes(1, b"x/beef")).1, 0);
    assert_eq!(count_keys(&mut world, &mut root, "x"), 0);
}

/// The write of a campaign's value can follow a small request: a lease grant, or a read of the queue.
#[test]
fn the_later_writes_of_campaigns_wait_for_permits() {
    const VALUE: [u8; 3000] = [7; 3000];
    let limits = RequestLimits { write_bytes: 2000, ..RequestLimits::default() };
    let mut world = World::with_configs(limits, Default::default(), Default::default());
    world.send_to_edge(EdgeOut::Serving(true));
    let mut clients = Vec::from_iter((0..8).map(|slot| Client::new(&mut world, slot)));
    clients[0].grant_lease(&mut world, LEASE);

    // In the third round, the keys exist, so each call must claim its key.
    for (prefix, lease) in [(b'a', 0), (b'b', LEASE), (b'b', LEASE)] {
        for (number, client) in (0..).zip(&mut clients) {
            let request = [lock_request(lease, &[prefix, number]), bytes(3, &VALUE)].concat();
            let call = client.encode_calls("/v3electionpb.Election/Campaign", &request, 1);
            world.send_bytes(client.conn, &call);
        }

        for _ in 0..100 {
            while world.turn() {}
            let unapplied_bytes: usize = world.log.iter().map(|write| write.commands.len()).sum();
            assert!(unapplied_bytes < 2 * VALUE.len(), "{unapplied_bytes} bytes are in flight");

            // The reads of all calls return together.
            if !world.apply_writes() {
                world.apply();
            }
            world.now.0 += 1000;
        }
        for client in &mut clients {
            assert_eq!(status_codes(&client.exchange(&mut world, &[])), [0]);
        }
    }
}
