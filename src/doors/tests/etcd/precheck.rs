//! While authentication is on, denied requests of etcd and native clients do not grow the log.

use quorate_base::ConnId;
use quorate_doors::native::wire::{self, Ask, Fault, Hello, Say};
use quorate_realms::Status;
use quorate_realms::core::Open;
use quorate_realms::kv::ops::{Op, Put};
use quorate_wire::client::Heard;
use quorate_wire::protobuf::{number_in, put_number, within};

use super::users::turn_on;
use super::work::{pair, publish_users};
use super::{Client, world};
use crate::world::World;

const PUT: &str = "/etcdserverpb.KV/Put";
const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";

fn number(field: u8, value: u64) -> Vec<u8> {
    let mut message = Vec::new();
    put_number(&mut message, field, value);
    message
}

/// Returns a world with the key `x` on lease 7, and the clients of root and ann.
fn with_users() -> (World, Client, Client) {
    let mut w = world();
    turn_on(&mut w);
    let (mut root, ann) =
        (Client::named(&mut w, 0, Some("CN=root")), Client::named(&mut w, 1, Some("CN=ann")));
    assert_eq!(
        root.call(&mut w, "/etcdserverpb.Lease/LeaseGrant", &[number(1, 60), number(2, 7)].concat()).1,
        0
    );
    assert_eq!(root.call(&mut w, PUT, &[pair(b"x", b""), number(3, 7)].concat()).1, 0);
    w.logged.clear();
    (w, root, ann)
}

#[test]
fn denied_calls_are_not_logged() {
    let (mut w, _, ann) = with_users();
    let (eve, nobody, mut forger) =
        (Client::named(&mut w, 2, Some("CN=eve")), Client::new(&mut w, 3), Client::new(&mut w, 4));
    forger.grpc.token = b"1.0.00".to_vec();
    let key = || pair(b"x", b"");
    for (mut client, code) in [(ann, 7), (eve, 7), (nobody, 3), (forger, 16)] {
        for (path, message) in [
            (PUT, key()),
            (PUT, [pair(b"a", b""), number(3, 7)].concat()),
            ("/etcdserverpb.KV/DeleteRange", key()),
            ("/etcdserverpb.KV/Txn", pair(b"", &pair(b"", &key()))),
            ("/etcdserverpb.KV/Compact", number(1, 1)),
            ("/etcdserverpb.Lease/LeaseRevoke", number(1, 7)),
            (KEEP_ALIVE, number(1, 7)),
            ("/etcdserverpb.Maintenance/Alarm", [number(1, 1), number(3, 1)].concat()),
            ("/etcdserverpb.Maintenance/Downgrade", number(1, 2)),
            ("/etcdserverpb.Auth/RoleAdd", key()),
            ("/etcdserverpb.Auth/UserAdd", key()),
            ("/etcdserverpb.Auth/UserGet", key()),
            ("/v3lockpb.Lock/Lock", [key(), number(2, 7)].concat()),
            ("/v3lockpb.Lock/Unlock", key()),
            ("/v3electionpb.Election/Campaign", [key(), number(2, 7)].concat()),
            ("/v3electionpb.Election/Proclaim", pair(&pair(b"x", b"x/7"), b"")),
            ("/v3electionpb.Election/Resign", pair(&pair(b"x", b"x/7"), b"")),
        ] {
            assert_eq!((client.call(&mut w, path, &message).1, w.logged.len()), (code, 0), "{path}");
        }
        client.call(&mut w, "/etcdserverpb.Auth/AuthStatus", b"");
        assert_ne!(client.call(&mut w, "/etcdserverpb.Auth/Authenticate", &key()).1, 0);
        assert!(w.logged.is_empty());
        assert_eq!(w.net.authenticated.contains(&client.conn), code == 7);
    }
}

#[test]
fn a_writer_needs_one_precheck_until_a_denial_or_a_change_of_roles() {
    let (mut w, mut root, mut ann) = with_users();
    // Returns the status, and the numbers of linearizable reads and of commands.
    let mut call = |w: &mut World, path: &str, key: &[u8]| {
        (w.checked, w.logged) = (0, Vec::new());
        (ann.call(w, path, &pair(key, b"")).1, w.checked, w.logged.len())
    };
    let results = [b"a", b"a", b"x", b"x", b"a", b"a"].map(|key| call(&mut w, PUT, key));
    assert_eq!(results, [(0, 2, 1), (0, 0, 1), (7, 0, 1), (7, 1, 0), (0, 1, 1), (0, 0, 1)]);
    assert_eq!(root.call(&mut w, "/etcdserverpb.Auth/UserRevokeRole", &pair(b"ann", b"writer")).1, 0);
    assert_eq!(call(&mut w, PUT, b"a"), (7, 1, 0));
    assert_eq!(call(&mut w, "/v3lockpb.Lock/Lock", b"a"), (7, 2, 1), "any user may grant the lease");
}

#[test]
fn renewals_stay_in_order_behind_a_precheck() {
    let (mut w, mut root, mut ann) = with_users();
    for _ in ["as a writer", "without a role"] {
        let mut out = Vec::new();
        let stream = ann.grpc.begin(&mut out, KEEP_ALIVE);
        (1..=3).for_each(|lease| ann.grpc.say(&mut out, stream, &number(1, lease), lease == 3));
        let mut heard = ann.tell(&mut w, &out);
        w.now.0 += 100_000_000;
        heard.extend(ann.tell(&mut w, b""));
        let lease =
            |heard: &Heard| if let Heard::Message(_, body) = heard { Some(number_in(body, 2)) } else { None };
        assert!(
            heard.iter().filter_map(lease).eq(1..=3) && matches!(heard.last(), Some(Heard::Ended(_, 0, _)))
        );
        root.call(&mut w, "/etcdserverpb.Auth/UserRevokeRole", &pair(b"ann", b"writer"));
    }
}

#[test]
fn only_the_right_password_and_its_token_reach_the_log() {
    let (mut w, mut root, _) = with_users();
    let with_password = |w: &mut World, client: &mut Client, method: &str, password: &[u8]| {
        let mut out = Vec::new();
        client.grpc.call(&mut out, &format!("/etcdserverpb.Auth/{method}"), &pair(b"ann", password));
        client.tell(w, &out);
        w.passwords.work();
        client.tell(w, b"").into_iter().find_map(|heard| match heard {
            Heard::Message(_, response) => Some(within(&response, 2).to_vec()),
            _ => None,
        })
    };
    with_password(&mut w, &mut root, "UserChangePassword", b"right").unwrap();
    w.logged.clear();
    let mut ann = Client::new(&mut w, 2);
    assert_eq!((with_password(&mut w, &mut ann, "Authenticate", b"wrong"), w.logged.len()), (None, 0));
    ann.grpc.token = with_password(&mut w, &mut ann, "Authenticate", b"right").unwrap();
    assert_eq!((ann.call(&mut w, PUT, &pair(b"a", b"")).1, w.logged.len()), (0, 3), "login, lookup and put");
}

/// Regression: the query for such a key was taken for a request for a picture.
#[test]
fn a_key_may_begin_with_any_byte() {
    let mut w = world();
    let (mut client, key) = (Client::new(&mut w, 0), [quorate_realms::kv::ops::PICTURE, 1]);
    client.call(&mut w, PUT, &pair(&key, b"value"));
    let (response, _, error) = client.call(&mut w, "/etcdserverpb.KV/Range", &pair(&key, b""));
    assert_eq!(within(within(&response, 2), 5), b"value", "{error}");
}

/// Sends native frames at once. Returns the status or the error code of each response.
fn native(w: &mut World, conn: ConnId, frames: &[(Ask, u64, &[u8])]) -> Vec<u16> {
    let mut out = Vec::new();
    frames.iter().for_each(|(ask, request, body)| wire::put_frame(&mut out, *ask as u8, *request, body));
    w.bytes(conn, &out);
    w.settle();
    let responses = w.frames(conn).into_iter().filter(|(head, _)| head.kind != Say::Welcome as u8);
    responses.map(|(_, body)| u16::from_le_bytes([body[0], body[1]])).collect()
}

#[test]
fn denied_native_requests_are_not_logged() {
    let mut w = world();
    let [first, plain, resumed, forged] = [(0, 0), (1, 0), (2, 1), (3, 9)].map(|(slot, session)| {
        let conn = w.connect(slot);
        native(&mut w, conn, &[(Ask::Hello, 0, &Hello { session, ttl_ms: 0, seen: 0 }.encode())]);
        conn
    });
    let put = Op::Put(Put { key: b"a".into(), ..Put::default() }).encode();
    let write = |request| (Ask::Write, request, &put[..]);
    let open = (Ask::OpenSession, 9, &Open { window: 8, ttl_ms: 9000 }.encode()[..]);
    publish_users(&mut w);
    assert_eq!(native(&mut w, plain, &[write(1), write(2)]), [0, 0], "the node lags: authentication is off");
    assert_eq!([open, write(1)].map(|frame| native(&mut w, first, &[frame])), [[0], [0]]);
    turn_on(&mut w);
    w.logged.clear();
    for conn in [first, plain] {
        assert_eq!(native(&mut w, conn, &[write(2), open]), [Status::UserEmpty as u16; 2]);
    }
    assert_eq!(native(&mut w, resumed, &[write(1), write(3)]), [0, Fault::Unknown as u16]);
    let close = (Ask::CloseSession, 2, &9u64.to_le_bytes()[..]);
    assert_eq!(native(&mut w, forged, &[write(1), close]), [Status::SessionGone as u16; 2]);
    assert!(w.logged.is_empty());
}
