//! Tests that denied requests of etcd and native clients do not enter the log while authentication
//! is enabled.

use quorate_codecs::protobuf::{bytes_field, number_in, put_field};
use quorate_frames::OpenSession;
use quorate_frames::reply::Status;
use quorate_kv::ops::{Op, Put};
use quorate_native::door::wire::{ErrorCode, Hello, RequestKind, ResponseKind};

use super::resource_usage::publish_auth_enabled;
use super::users::enable_auth;
use super::*;
use crate::net::native_frame;

/// Returns a server with authentication enabled and the key `x` on lease 7, and clients for the
/// users `root` and `ann`.
fn world_with_users() -> (World, Client, Client) {
    let mut world = world();
    enable_auth(&mut world);
    let [mut root, ann] = [(0, "CN=root"), (1, "CN=ann")]
        .map(|(slot, subject)| Client::with_subject(&mut world, slot, Some(subject)));
    root.grant_lease(&mut world, 7);
    assert_eq!(root.call(&mut world, PUT, &[pair(b"x", b""), number(3, 7)].concat()).1, 0);
    world.logged_commands.clear();
    (world, root, ann)
}

#[test]
fn denied_calls_are_not_logged() {
    let (mut world, _, ann) = world_with_users();
    let eve = Client::with_subject(&mut world, 2, Some("CN=eve"));
    let anonymous_client = Client::new(&mut world, 3);
    let mut forger = Client::new(&mut world, 4);
    forger.grpc.token = b"1.0.00".to_vec();
    let key_message = || pair(b"x", b"");
    for (mut client, code) in [(ann, 7), (eve, 7), (anonymous_client, 3), (forger, 16)] {
        for (path, message) in [
            (PUT, key_message()),
            (PUT, [pair(b"a", b""), number(3, 7)].concat()),
            ("/etcdserverpb.KV/DeleteRange", key_message()),
            ("/etcdserverpb.KV/Txn", pair(b"", &pair(b"", &key_message()))),
            ("/etcdserverpb.KV/Compact", number(1, 1)),
            ("/etcdserverpb.Lease/LeaseRevoke", number(1, 7)),
            (KEEP_ALIVE, number(1, 7)),
            ("/etcdserverpb.Maintenance/Alarm", [number(1, 1), number(3, 1)].concat()),
            ("/etcdserverpb.Maintenance/Downgrade", number(1, 2)),
            ("/etcdserverpb.Auth/RoleAdd", key_message()),
            ("/etcdserverpb.Auth/UserAdd", key_message()),
            ("/etcdserverpb.Auth/UserGet", key_message()),
            ("/v3lockpb.Lock/Lock", [key_message(), number(2, 7)].concat()),
            ("/v3lockpb.Lock/Unlock", key_message()),
            ("/v3electionpb.Election/Campaign", [key_message(), number(2, 7)].concat()),
            ("/v3electionpb.Election/Proclaim", pair(&pair(b"x", b"x/7"), b"")),
            ("/v3electionpb.Election/Resign", pair(&pair(b"x", b"x/7"), b"")),
        ] {
            assert_eq!(
                (client.call(&mut world, path, &message).1, world.logged_commands.len()),
                (code, 0),
                "{path}"
            );
        }
        client.call(&mut world, "/etcdserverpb.Auth/AuthStatus", b"");
        assert_ne!(client.call(&mut world, "/etcdserverpb.Auth/Authenticate", &key_message()).1, 0);
        assert!(world.logged_commands.is_empty());
        assert_eq!(world.net.authenticated.contains(&client.conn), code == 7);
    }
}

#[test]
fn a_writer_needs_one_precheck_until_a_denial_or_a_change_of_roles() {
    let (mut world, mut root, mut ann) = world_with_users();
    // Makes a call as `ann`. Returns its status code, and how many linearizable reads and logged
    // commands it caused.
    let mut call = |world: &mut World, path: &str, key: &[u8]| {
        world.quorum_reads = 0;
        world.logged_commands.clear();
        (ann.call(world, path, &pair(key, b"")).1, world.quorum_reads, world.logged_commands.len())
    };
    let results = [b"a", b"a", b"x", b"x", b"a", b"a"].map(|key| call(&mut world, PUT, key));
    assert_eq!(results, [(0, 2, 1), (0, 0, 1), (7, 0, 1), (7, 1, 0), (0, 1, 1), (0, 0, 1)]);
    assert_eq!(
        root.call(&mut world, "/etcdserverpb.Auth/UserRevokeRole", &pair(b"ann", b"writer")).1,
        0
    );
    assert_eq!(call(&mut world, PUT, b"a"), (7, 1, 0));
    assert_eq!(
        call(&mut world, "/v3lockpb.Lock/Lock", b"a"),
        (7, 2, 1),
        "any user may grant the lease"
    );
}

#[test]
fn renewals_stay_in_order_behind_a_precheck() {
    let (mut world, mut root, mut ann) = world_with_users();
    for _ in ["as a writer", "without a role"] {
        let mut events =
            ann.stream(&mut world, KEEP_ALIVE, &[1, 2, 3].map(|lease| number(1, lease)), true);
        world.now.0 += 100_000_000;
        events.extend(ann.exchange(&mut world, b""));
        let renewed_lease = |event: &GrpcEvent| {
            if let GrpcEvent::Message(_, body) = event { Some(number_in(body, 2)) } else { None }
        };
        assert!(
            events.iter().filter_map(renewed_lease).eq(1..=3)
                && matches!(events.last(), Some(GrpcEvent::Ended(_, 0, _)))
        );
        root.call(&mut world, "/etcdserverpb.Auth/UserRevokeRole", &pair(b"ann", b"writer"));
    }
}

#[test]
fn a_denied_renewal_ends_its_stream_after_the_earlier_responses() {
    let (mut world, mut root, mut ann) = world_with_users();
    root.call(&mut world, "/etcdserverpb.Auth/UserRevokeRole", &pair(b"ann", b"writer"));
    let mut events =
        ann.stream(&mut world, KEEP_ALIVE, &[1, 2, 7].map(|lease| number(1, lease)), false);
    world.now.0 += 100_000_000;
    events.extend(ann.exchange(&mut world, b""));
    assert_eq!(events.iter().filter(|event| matches!(event, GrpcEvent::Message(..))).count(), 2);
    assert!(matches!(events.last(), Some(GrpcEvent::Ended(_, 7, _))));
}

/// Checks that a request with a password and an empty `hashedPassword` field gets its password
/// hashed, instead of creating a user without a password.
#[test]
fn an_empty_hash_does_not_replace_the_password() {
    let (mut world, mut root, _) = world_with_users();
    let mut request = pair(b"bob", b"secret");
    let mut out = Vec::new();
    put_field(&mut request, 4, b"");
    root.grpc.call(&mut out, "/etcdserverpb.Auth/UserAdd", &request);
    world.edge.workers().attach();
    root.exchange(&mut world, &out);
    assert!(world.edge.workers().has_jobs());
}

/// Checks that a permission whose type is not read, write or read-write cannot be granted.
#[test]
fn a_permission_of_an_unknown_type_is_rejected() {
    let (mut world, mut root, _) = world_with_users();
    let mut grant = |permission_type: u8| {
        let request = pair(b"writer", &[0x08, permission_type, 0x12, 1, b'z']);
        root.call(&mut world, "/etcdserverpb.Auth/RoleGrantPermission", &request).1
    };
    assert_eq!((grant(2), grant(3)), (0, 3), "OK, then INVALID_ARGUMENT");
}

#[test]
fn only_the_right_password_and_its_token_reach_the_log() {
    let (mut world, mut root, _) = world_with_users();
    let call_with_password =
        |world: &mut World, client: &mut Client, method: &str, password: &[u8]| {
            let out = client.encode_calls(
                &format!("/etcdserverpb.Auth/{method}"),
                &pair(b"ann", password),
                1,
            );
            client.exchange(world, &out).into_iter().find_map(|event| match event {
                GrpcEvent::Message(_, response) => Some(bytes_field(&response, 2).to_vec()),
                _ => None,
            })
        };
    call_with_password(&mut world, &mut root, "UserChangePassword", b"right").unwrap();
    world.logged_commands.clear();
    let mut ann = Client::new(&mut world, 2);
    assert_eq!(
        (
            call_with_password(&mut world, &mut ann, "Authenticate", b"wrong"),
            world.logged_commands.len()
        ),
        (None, 0)
    );
    ann.grpc.token = call_with_password(&mut world, &mut ann, "Authenticate", b"right").unwrap();
    assert_eq!(ann.call(&mut world, PUT, &pair(b"a", b"")).1, 0);
    assert_eq!(world.logged_commands.len(), 3, "the login, the lookup and the put");

    // Two users take turns on one connection. Only their first writes need a precheck.
    for round in 0..2 {
        world.quorum_reads = 0;
        for token in [ann.grpc.token.clone(), Vec::new()] {
            root.grpc.token = token;
            assert_eq!(root.call(&mut world, PUT, &pair(b"a", b"")).1, 0);
        }
        assert_eq!(world.quorum_reads > 0, round == 0);
    }
}

/// Checks that a range on a key that begins with the byte `READ_VIEW` is not mistaken for a request
/// to open a read view.
#[test]
fn a_key_may_begin_with_any_byte() {
    let (mut world, mut client) = setup();
    let key = [quorate_kv::ops::READ_VIEW, 1];
    client.call(&mut world, PUT, &pair(&key, b"value"));
    let (response, _, error) = client.call(&mut world, RANGE, &pair(&key, b""));
    assert_eq!(bytes_field(bytes_field(&response, 2), 5), b"value", "{error}");
}

/// Sends native frames at once. Returns the status or the error code of each response.
fn native_statuses(
    world: &mut World,
    conn: ConnId,
    frames: &[(RequestKind, u64, &[u8])],
) -> Vec<u16> {
    let out: Vec<u8> = frames
        .iter()
        .flat_map(|&(kind, request, body)| native_frame(kind, request, body))
        .collect();
    world.send_bytes(conn, &out);
    world.run_until_idle();
    let responses = world
        .take_frames(conn)
        .into_iter()
        .filter(|(header, _)| header.kind != ResponseKind::Welcome as u8);
    responses.map(|(_, body)| u16::from_le_bytes([body[0], body[1]])).collect()
}

#[test]
fn denied_native_requests_are_not_logged() {
    let mut world = world();
    let [first_conn, plain_conn, resumed_conn, forged_conn] =
        [(0, 0), (1, 0), (2, 1), (3, 9)].map(|(slot, session)| {
            let conn = world.connect(slot);
            let hello = Hello { session, ..Hello::default() }.encode();
            native_statuses(&mut world, conn, &[(RequestKind::Hello, 0, &hello)]);
            conn
        });
    let put = Op::Put(Put { key: b"a".into(), ..Put::default() }).encode();
    let write_frame = |request| (RequestKind::Write, request, &put[..]);
    let open_frame =
        (RequestKind::OpenSession, 9, &OpenSession { window: 8, ttl_ms: 9000 }.encode()[..]);
    publish_auth_enabled(&mut world);
    // The door believes that authentication is enabled, but the realm has it disabled, so the
    // writes must succeed.
    assert_eq!(native_statuses(&mut world, plain_conn, &[write_frame(1), write_frame(2)]), [0, 0]);
    assert_eq!(
        [open_frame, write_frame(1)].map(|frame| native_statuses(&mut world, first_conn, &[frame])),
        [[0], [0]]
    );
    enable_auth(&mut world);
    world.logged_commands.clear();
    for conn in [first_conn, plain_conn] {
        assert_eq!(
            native_statuses(&mut world, conn, &[write_frame(2), open_frame]),
            [Status::UserEmpty as u16; 2]
        );
    }
    assert_eq!(
        native_statuses(&mut world, resumed_conn, &[write_frame(1), write_frame(3)]),
        [0, ErrorCode::UnknownOutcome as u16]
    );
    let close_frame = (RequestKind::CloseSession, 2, &9u64.to_le_bytes()[..]);
    assert_eq!(
        native_statuses(&mut world, forged_conn, &[write_frame(1), close_frame]),
        [Status::SessionExpired as u16; 2]
    );
    assert!(world.logged_commands.is_empty());
}
