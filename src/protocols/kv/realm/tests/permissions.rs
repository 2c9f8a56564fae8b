//! Tests the result and the cost of checking that a user may write all keys of a lease.

use quorate_api::level::METER_LEVEL;

use super::*;
use crate::realm::permissions::LeaseChecks;

const USER: u32 = 2;
const LEASE: u64 = 7;

/// Returns a realm with authentication enabled, in which `USER` can read and write the ranges in
/// `permissions`. The keys in `leased_keys` exist and are attached to `LEASE`.
fn kv_with_permissions(
    permissions: impl Iterator<Item = (Vec<u8>, Vec<u8>)>,
    leased_keys: &[Vec<u8>],
) -> Kv {
    let mut kv = Kv::new();
    apply(&mut kv, &Op::Grant(Grant { lease: LEASE, ttl_s: 60 }));
    for key in leased_keys {
        apply_all_turns(
            &mut kv,
            at_level(FEATURE_LEVEL),
            command(WRITE, &leased_put(key).encode()),
        );
    }
    let make_user = |name: &str, role: &str| (name.into(), Vec::new(), vec![role.into()]);
    let roles = vec![(
        "writer".into(),
        permissions.map(|(key, end)| Permission { key, end, kind: 2 }).collect(),
    )];
    let users = vec![make_user("root", "root"), make_user("ann", "writer")];
    kv.auth_mut(&Meter::unlimited())
        .replace(ops::AuthSnapshot { enabled: true, revision: 1, users, roles }, [1; 32])
        .unwrap();
    kv
}

fn leased_put(key: &[u8]) -> Op {
    Op::Put(Put { key: key.to_vec(), lease: LEASE, ..Put::default() })
}

fn leased_puts_txn(keys: impl Iterator<Item = Vec<u8>>) -> Op {
    txn(vec![], keys.map(|key| Step::Put(Put { key, lease: LEASE, ..Put::default() })).collect())
}

fn numbered_keys(count: usize) -> Vec<Vec<u8>> {
    (0..count).map(|n| format!("k/{n:06}").into_bytes()).collect()
}

/// Applies a command as `user`. Returns the reply's status and the number of turns.
fn apply_as(kv: &mut Kv, user: u32, kind: u8, payload: &[u8]) -> (Status, u32) {
    let envelope = Envelope { kind, principal: user, ..Envelope::default() };
    let (effects, turns) =
        apply_all_turns(kv, ApplyContext::default(), Command { envelope, payload });
    (decode_reply(&effects.reply).status, turns)
}

/// Many puts on a lease with many keys must be authorized in a few record visits, not with one
/// visit per put and key.
#[test]
fn a_transaction_checks_its_lease_once_instead_of_per_key() {
    let keys = numbered_keys(30_000);
    let kv = kv_with_permissions([(b"k/".to_vec(), b"k0".to_vec())].into_iter(), &keys);
    let payload = leased_puts_txn(keys.into_iter().take(TXN_MAX)).encode();
    let meter = Meter::unlimited();
    let op = &Write::open(&payload).unwrap().ops[0];
    assert_eq!(kv.authorize(USER, op, &mut LeaseChecks::default(), &meter), Ok(Progress::Done));
    assert!(meter.footprint().records_read <= 2, "{:?}", meter.footprint());
}

#[test]
fn a_lease_check_with_many_permissions_takes_several_turns() {
    let keys = numbered_keys(5_000);
    let mut kv = kv_with_permissions(keys.iter().map(|key| (key.clone(), Vec::new())), &keys);
    let first_key = &keys[0];
    let last_key = keys.last().unwrap();
    let encode_update = |lease| {
        let put = PutRef { key: first_key, lease, ..PutRef::default() };
        let mut payload = Vec::new();
        GuardedPut { put, revision: 0, get_on_failure: false }.write(&mut payload);
        payload
    };
    let renewals = [LEASE, u64::from(USER)].map(u64::to_le_bytes).as_flattened().repeat(2);
    let cases = [
        (WRITE, leased_put(first_key).encode(), true),
        (WRITE, leased_puts_txn([first_key.clone(), last_key.clone()].into_iter()).encode(), true),
        (UPDATE, encode_update(LEASE), true),
        (UPDATE, encode_update(0), false),
        (RENEW, renewals, true),
    ];
    for (kind, payload, should_yield) in &cases {
        let (status, turns) = apply_as(&mut kv, USER, *kind, payload);
        assert_eq!((status, turns > 2), (Status::Ok, *should_yield), "kind {kind}");
    }
    // One key without write permission denies the user access to the whole lease.
    assert_eq!(apply_as(&mut kv, 1, WRITE, &leased_put(b"k/000100x").encode()).0, Status::Ok);
    assert_eq!(apply_as(&mut kv, USER, WRITE, &cases[0].1), (Status::Denied, 1));
    assert_eq!(apply_as(&mut kv, USER, UPDATE, &cases[2].1), (Status::Denied, 1));
    assert_eq!(
        apply_as(&mut kv, USER, WRITE, &Op::Revoke { lease: LEASE }.encode()),
        (Status::Denied, 1)
    );
    assert_eq!(
        apply_as(&mut kv, USER, WRITE, &put(first_key.clone(), "").encode()),
        (Status::Ok, 1)
    );
}

#[test]
fn a_lease_check_that_fits_into_one_turn_counts_as_work() {
    let keys = numbered_keys(500);
    let mut kv = kv_with_permissions(keys.iter().map(|key| (key.clone(), Vec::new())), &keys);
    let put = PutRef { key: &keys[0], lease: LEASE, ..PutRef::default() };
    let mut update = Vec::new();
    GuardedPut { put, revision: 0, get_on_failure: false }.write(&mut update);
    let renewal = [LEASE, u64::from(USER)].map(u64::to_le_bytes).concat();
    for (kind, payload) in
        [(WRITE, &leased_put(&keys[0]).encode()), (UPDATE, &update), (RENEW, &renewal)]
    {
        let envelope = Envelope { kind, principal: USER, ..Envelope::default() };
        let work = work_of(&mut kv, Command { envelope, payload });
        assert!(work >= keys.len() * RECORD_COST, "kind {kind} counts {work}");
    }
}

/// The lease check skips keys. Its result must still equal that of checking every key.
#[test]
fn the_lease_check_agrees_with_checking_each_key() {
    let mut rng = Rng::new(9);
    let mut allowed_count = 0;
    let mut random_suffix = |max: u64| vec![b'a' + rng.below(max) as u8; 1 + rng.below(2) as usize];
    for round in 0..300 {
        // The attachments of long keys with a common prefix are not in the order of their keys.
        let prefix = vec![b'p'; [0, 511, 600][round % 3]];
        let mut random_key = |max: u64| [prefix.clone(), random_suffix(max)].concat();
        let keys: Vec<Vec<u8>> = (0..3).map(|_| random_key(8)).collect();
        let permissions: Vec<(Vec<u8>, Vec<u8>)> = (0..4)
            .map(|_| (random_key(8), random_key(9)))
            .map(|(key, end)| if end > key { (key, end) } else { (key, Vec::new()) })
            .collect();
        let mut kv = kv_with_permissions(permissions.iter().cloned(), &keys);
        let is_allowed =
            |key: &Vec<u8>| permissions.iter().any(|(from, end)| in_range(key, from, end));
        let expected = if keys.iter().all(is_allowed) { Status::Ok } else { Status::Denied };
        allowed_count += u32::from(expected == Status::Ok);
        let status = apply_as(&mut kv, USER, WRITE, &Op::Revoke { lease: LEASE }.encode()).0;
        assert_eq!(status, expected, "{keys:?} {permissions:?}");
    }
    assert!((30..270).contains(&allowed_count), "{allowed_count}");
}

fn apply_auth(kv: &mut Kv, op: &AuthOp) {
    assert_eq!(
        decode_reply(&apply_kind(kv, AUTH, &op.encode()).reply).status,
        Status::Ok,
        "{op:?}"
    );
}

/// Each user once had a copy of the ranges of its roles, which each change of a role computed
/// again.
#[test]
fn a_change_of_a_role_does_not_visit_its_users() {
    let work_with = |user_count: u32| {
        let mut kv = Kv::new();
        let role = || b"role".to_vec();
        apply_auth(&mut kv, &AuthOp::RoleAdd { name: role() });
        for name in (0..user_count).map(|n| n.to_string().into_bytes()) {
            apply_auth(&mut kv, &AuthOp::UserAdd { name: name.clone(), hash: Vec::new() });
            apply_auth(&mut kv, &AuthOp::UserGrant { name, role: role() });
        }

        let permission = Some(Permission { key: vec![1; 100_000], ..Permission::default() });
        work_of(&mut kv, command(AUTH, &AuthOp::RoleGrant { name: role(), permission }.encode()))
    };
    // Only the lookups in the larger table may cost more.
    assert!(work_with(200) < work_with(1) + 1000);
}

#[test]
fn a_deleted_role_is_revoked_in_the_table_too() {
    let mut kv = kv_with_permissions([(b"k/".to_vec(), b"k0".to_vec())].into_iter(), &[]);
    kv.store_auth(&Meter::unlimited());
    let write = put("k/a", "").encode();
    assert_eq!(apply_as(&mut kv, USER, WRITE, &write).0, Status::Ok);

    for op in [
        AuthOp::RoleDelete { name: b"writer".into() },
        AuthOp::RoleAdd { name: b"writer".into() },
        AuthOp::RoleGrant {
            name: b"writer".into(),
            permission: Some(Permission { key: b"k/a".into(), end: Vec::new(), kind: 2 }),
        },
    ] {
        assert_eq!(apply_as(&mut kv, 1, AUTH, &op.encode()).0, Status::Ok);
    }
    assert_eq!(apply_as(&mut kv, USER, WRITE, &write).0, Status::Denied);

    let old_digests = digests(&mut kv);
    kv.store_auth(&Meter::unlimited());
    assert_eq!(digests(&mut kv), old_digests);
}

/// A native keep-alive carries no user. If it renewed the lease, an unauthorised client could keep
/// a dead holder's lock alive.
#[test]
fn keep_alive_does_not_renew_with_auth_enabled() {
    for is_auth_enabled in [false, true] {
        let mut kv = Kv::new();
        apply(&mut kv, &Op::Grant(Grant { lease: 7, ttl_s: 10 }));
        if is_auth_enabled {
            let root = || b"root".to_vec();
            apply_auth(&mut kv, &AuthOp::UserAdd { name: root(), hash: Vec::new() });
            apply_auth(&mut kv, &AuthOp::UserGrant { name: root(), role: root() });
            apply_auth(&mut kv, &AuthOp::Enable { secret: [7; 32] });
        }
        kv.on_become_leader(Nanos(0), &Meter::unlimited());
        assert!(kv.keep_alive(7, Nanos::from_millis(5_000)), "the lease is not reported as gone");
        assert_eq!(
            due_commands(&mut kv, 10_000).len(),
            usize::from(is_auth_enabled),
            "authentication: {is_auth_enabled}"
        );
    }
}

#[test]
fn a_plain_put_equals_its_write() {
    let new_kv =
        || kv_with_permissions([(b"k/".to_vec(), b"k0".to_vec())].into_iter(), &numbered_keys(1));
    let mut put_kv = new_kv();
    let mut write_kv = new_kv();
    let mut rng = Rng::new(1);
    assert_eq!(query_history(&put_kv, 0), query_history(&write_kv, 0));
    let long_key = [b'k'; 65_535];
    for _ in 0..300 {
        let key = *rng.pick(&[&b""[..], b"k/000000", b"k/a", b"other", &long_key]);
        let principal = rng.below(4) as u32;
        let put = PutRef { key, value: &long_key[..rng.below(3) as usize], ..PutRef::default() };
        let put = ops::PlainPut::new(put).unwrap();
        let mut payload = Vec::new();
        put.write(&mut payload);
        let run = |kv: &mut Kv, kind, payload: &[u8]| {
            let envelope = Envelope { kind, principal, ..Envelope::default() };
            let (effects, _) =
                apply_all_turns(kv, at_level(FEATURE_LEVEL), Command { envelope, payload });
            (effects.reply, effects.changes)
        };
        assert_eq!(
            run(&mut put_kv, ops::PUT, &payload),
            run(&mut write_kv, WRITE, &put.to_op().encode())
        );
    }
    assert_eq!(digests(&mut put_kv), digests(&mut write_kv));
    assert_eq!(apply_as(&mut put_kv, USER, ops::PUT, &[9, 0, 1]).0, Status::Malformed);
}

#[test]
fn an_imported_inverted_range_has_its_old_effect_at_old_levels() {
    let ranges = [(b"d".to_vec(), b"z".to_vec()), (b"m".to_vec(), b"c".to_vec())];
    let mut kv = kv_with_permissions(ranges.into_iter(), &[]);
    let envelope = Envelope { kind: WRITE, principal: USER, ..Envelope::default() };

    for (level, key, expected) in [
        (METER_LEVEL - 1, "e", Status::Ok),
        (METER_LEVEL - 1, "n", Status::Denied),
        (METER_LEVEL, "n", Status::Ok),
    ] {
        let payload = put(key, "").encode();
        let command = Command { envelope, payload: &payload };
        let (effects, _) = apply_all_turns(&mut kv, at_level(level), command);
        assert_eq!(decode_reply(&effects.reply).status, expected, "{key} at level {level}");
    }
}
