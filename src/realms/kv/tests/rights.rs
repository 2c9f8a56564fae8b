//! The result and the cost of the check that a user may write all keys of a lease.

use super::*;
use crate::kv::rights::Leases;

const USER: u32 = 2;
const LEASE: u64 = 7;

/// Authentication is on, and the second user has these permissions to write.
fn kv_with(permissions: impl Iterator<Item = (Vec<u8>, Vec<u8>)>, leased: &[Vec<u8>]) -> Kv {
    let mut kv = Kv::new();
    apply(&mut kv, &Op::Grant(Grant { lease: LEASE, ttl_s: 60 }));
    for key in leased {
        apply(&mut kv, &leased_put(key));
    }
    let user = |name: &str, role: &str| (name.into(), Vec::new(), vec![role.into()]);
    let roles =
        vec![("writer".into(), permissions.map(|(key, end)| Permission { key, end, kind: 2 }).collect())];
    let users = vec![user("root", "root"), user("ann", "writer")];
    kv.auth.replace(ops::Users { enabled: true, revision: 1, users, roles }, [1; 32]).unwrap();
    kv
}

fn leased_put(key: &[u8]) -> Op {
    Op::Put(Put { key: key.to_vec(), lease: LEASE, ..Put::default() })
}

fn puts(keys: impl Iterator<Item = Vec<u8>>) -> Op {
    let puts = keys.map(|key| Step::Put(Put { key, lease: LEASE, ..Put::default() }));
    Op::Txn(Txn { nodes: vec![Node { then: puts.collect(), ..Node::default() }] })
}

fn numbered(count: usize) -> Vec<Vec<u8>> {
    (0..count).map(|n| format!("k/{n:06}").into_bytes()).collect()
}

/// The reply's status, and the turns that it took.
fn ask_as(kv: &mut Kv, user: u32, kind: u8, payload: &[u8]) -> (Status, u32) {
    let envelope = Envelope { realm: RealmId::Kv as u8, kind, principal: user, ..Envelope::default() };
    let (mut effects, mut turns) = (Effects::of(true), 1);
    while kv.apply(&Stamp::default(), &Command { envelope, payload }, &mut effects) == Flow::Again {
        turns += 1;
    }
    (Reply::take(&mut &effects.reply[..]).unwrap().status, turns)
}

/// Regression: 128 puts on a lease with 30,000 keys visited 3,840,000 keys in one turn.
#[test]
fn a_transaction_checks_its_lease_once_instead_of_per_key() {
    let keys = numbered(30_000);
    let kv = kv_with([(b"k/".to_vec(), b"k0".to_vec())].into_iter(), &keys);
    let payload = puts(keys.into_iter().take(TXN_MAX)).encode();
    let mut visits = 1_000_000_000;
    let op = &Write::open(&payload).unwrap().ops[0];
    assert_eq!(kv.may(USER, op, &mut Leases::default(), &mut visits), Ok(Flow::Done));
    let took = 1_000_000_000 - visits;
    assert!(took <= 2, "{took} visits");
}

#[test]
fn a_lease_check_with_many_permissions_takes_several_turns() {
    let keys = numbered(5 * VISITS);
    let mut kv = kv_with(keys.iter().map(|key| (key.clone(), Vec::new())), &keys);
    let (first, last) = (&keys[0], keys.last().unwrap());
    let update = |lease| {
        let put = PutRef { key: first, lease, ..PutRef::default() };
        let mut payload = Vec::new();
        Guarded { put, revision: 0, gets: false }.write(&mut payload);
        payload
    };
    let renewals = [[LEASE, u64::from(USER)], [LEASE, u64::from(USER)]].as_flattened().to_vec();
    let renewals: Vec<u8> = renewals.into_iter().flat_map(u64::to_le_bytes).collect();
    let asked = [
        (WRITE, leased_put(first).encode(), 6),
        (WRITE, puts([first.clone(), last.clone()].into_iter()).encode(), 6),
        (UPDATE, update(LEASE), 6),
        (UPDATE, update(0), 1),
        (RENEW, renewals, 11),
    ];
    for (kind, payload, turns) in &asked {
        assert_eq!(ask_as(&mut kv, USER, *kind, payload), (Status::Ok, *turns), "kind {kind}");
    }
    // One key without write permission denies the user access to the whole lease.
    assert_eq!(ask_as(&mut kv, 1, WRITE, &leased_put(b"k/000100x").encode()).0, Status::Ok);
    assert_eq!(ask_as(&mut kv, USER, WRITE, &asked[0].1), (Status::Denied, 1));
    assert_eq!(ask_as(&mut kv, USER, UPDATE, &asked[2].1), (Status::Denied, 1));
    assert_eq!(ask_as(&mut kv, USER, WRITE, &Op::Revoke { lease: LEASE }.encode()), (Status::Denied, 1));
    assert_eq!(ask_as(&mut kv, USER, WRITE, &put(first.clone(), "").encode()), (Status::Ok, 1));
}

/// The result must match that of 0.2.0 replicas, which check every key.
#[test]
fn the_lease_check_agrees_with_checking_each_key() {
    let mut rng = Rng::new(9);
    let mut allowed = 0;
    let mut draw = |most: u64| vec![b'a' + rng.below(most) as u8; 1 + rng.below(2) as usize];
    for _ in 0..300 {
        let keys: Vec<Vec<u8>> = (0..3).map(|_| draw(8)).collect();
        let permissions: Vec<(Vec<u8>, Vec<u8>)> = (0..4)
            .map(|_| (draw(8), draw(9)))
            .map(|(key, end)| if end > key { (key, end) } else { (key, Vec::new()) })
            .collect();
        let mut kv = kv_with(permissions.iter().cloned(), &keys);
        let may = |key: &Vec<u8>| permissions.iter().any(|(from, end)| within(key, from, end));
        let expected = if keys.iter().all(may) { Status::Ok } else { Status::Denied };
        allowed += u32::from(expected == Status::Ok);
        let revoked = ask_as(&mut kv, USER, WRITE, &Op::Revoke { lease: LEASE }.encode()).0;
        assert_eq!(revoked, expected, "{keys:?} {permissions:?}");
    }
    assert!((30..270).contains(&allowed), "{allowed}");
}

fn act(kv: &mut Kv, act: &Act) {
    let mut effects = Effects::of(true);
    apply_kind(kv, AUTH, &act.encode(), &mut effects);
    assert_eq!(Reply::take(&mut &effects.reply[..]).unwrap().status, Status::Ok, "{act:?}");
}

/// Native clients renew leases by touches, which name no user: an unauthorised one kept a dead holder's lock alive.
#[test]
fn a_touch_renews_nothing_once_authentication_is_on() {
    for is_on in [false, true] {
        let mut kv = Kv::new();
        apply(&mut kv, &Op::Grant(Grant { lease: 7, ttl_s: 10 }));
        if is_on {
            let root = || b"root".to_vec();
            act(&mut kv, &Act::UserAdd { name: root(), hash: Vec::new() });
            act(&mut kv, &Act::UserGrant { name: root(), role: root() });
            act(&mut kv, &Act::Enable { secret: [7; 32] });
        }
        kv.lead(Nanos(0));
        assert!(kv.touch(7, Nanos::from_millis(5_000)), "the lease is not reported as gone");
        let mut due = Vec::new();
        kv.due(Nanos::from_millis(10_000), 10, &mut due);
        assert_eq!(due.len(), usize::from(is_on), "authentication: {is_on}");
    }
}
