//! Tests the realm within a machine: its exactly-once sessions, and the rejection of its commands.

use quorate_api::level::FEATURE_LEVEL;
use quorate_api::reject::is_expired;
use quorate_api::testing::{apply, envelope, reload};
use quorate_api::{ApplyContext, ApplyResult, Effects, Machine, Meter, Realms, core};
use quorate_base::{Nanos, Rng};
use quorate_frames::OpenSession;
use quorate_frames::reply::{Reply, Status};
use quorate_tables::{Command, Envelope, RealmId};

use crate::decode_reply;
use crate::realm::ops::{
    self, Delete, Grant, Node, Op, Put, Query, Range, RangeResult, Step, Txn, Write,
};
use crate::realm::{Kv, Settings, to_status};

fn realms() -> Realms {
    Realms::new([Kv::spec(Settings::default())])
}

#[test]
fn the_statuses_of_the_core_realm_are_native_statuses() {
    use core::reply::Status::*;
    let statuses = [
        Ok,
        Malformed,
        SessionExpired,
        Stale,
        ResultLost,
        TooManySessions,
        DiskFull,
        TooLarge,
        Lost,
    ];
    for status in statuses {
        assert_eq!(format!("{:?}", to_status(status)), format!("{status:?}"));
    }
}

fn write(machine: &mut Machine, envelope: Envelope, value: u64) -> (ApplyResult, Vec<u8>) {
    let put = Put { key: b"key".into(), value: value.to_le_bytes().into(), ..Put::default() };
    apply(machine, envelope, &Op::Put(put).encode()).unwrap()
}

/// Reads the test key. Returns its value and the store's revision.
fn value(machine: &Machine) -> (u64, u64) {
    let mut response = Vec::new();
    let query = Query::Range(Range { key: b"key".into(), ..Range::default() });
    machine.read(Kv::ID, &query.encode(), &mut response);
    let reply = decode_reply(&response);
    let mut bytes = RangeResult::parse(reply.body).unwrap().bytes;
    let record = ops::Record::decode(&mut bytes).unwrap();
    (u64::from_le_bytes(record.value.try_into().unwrap()), reply.revision)
}

fn open_session(machine: &mut Machine, window: u16) -> u64 {
    let payload = OpenSession { window, ttl_ms: 10_000 }.encode();
    let (_, reply) = apply(machine, envelope(RealmId::CORE, core::OPEN_SESSION), &payload).unwrap();
    u64::from_le_bytes(decode_reply(&reply).body[..8].try_into().unwrap())
}

#[test]
fn a_retried_request_gets_its_first_result() {
    let mut machine = Machine::new(&realms());
    let session = open_session(&mut machine, 2);
    let request_envelope = |request| Envelope { session, request, ..envelope(Kv::ID, ops::WRITE) };
    let first_reply = write(&mut machine, request_envelope(1), 10).1;
    let second_reply = write(&mut machine, request_envelope(2), 20).1;
    assert_eq!(write(&mut machine, request_envelope(1), 10).1, first_reply);
    let mut machine = reload(&mut machine);
    assert_eq!(write(&mut machine, request_envelope(2), 20).1, second_reply);
    assert_eq!(decode_reply(&first_reply).revision, 2);
    // The third request pushes the first out of the window.
    assert_eq!(decode_reply(&write(&mut machine, request_envelope(3), 30).1).revision, 4);
    assert_eq!(decode_reply(&write(&mut machine, request_envelope(1), 10).1).status, Status::Stale);
    // A retry after the session's expiry is not executed again.
    let _ =
        apply(&mut machine, envelope(RealmId::CORE, core::EXPIRE), &session.to_le_bytes()).unwrap();
    assert_eq!(
        decode_reply(&write(&mut machine, request_envelope(3), 30).1).status,
        Status::SessionExpired
    );
    assert_eq!(value(&machine), (30, 4));
}

#[test]
fn a_window_may_be_used_out_of_order_and_with_gaps() {
    for seed in 0..20 {
        let mut rng = Rng::new(seed);
        let mut machine = Machine::new(&realms());
        let window = rng.between(1, 9);
        let session = open_session(&mut machine, window as u16);
        let mut revisions_by_request = std::collections::BTreeMap::new();
        let mut last_acknowledged = 0;
        let mut max_request = 0;
        for _ in 0..400 {
            // A client never sends beyond its window, but delayed copies of old requests may
            // arrive.
            let request =
                rng.between(1.max(last_acknowledged.max(20u64) - 20), last_acknowledged + window);
            let envelope = Envelope { session, request, ..envelope(Kv::ID, ops::WRITE) };
            let reply = write(&mut machine, envelope, request).1;
            match decode_reply(&reply).status {
                Status::Ok => {
                    let revision = decode_reply(&reply).revision;
                    let first_revision = *revisions_by_request.entry(request).or_insert(revision);
                    assert_eq!(
                        first_revision, revision,
                        "seed {seed}: request {request} was executed twice"
                    );
                }
                Status::Stale => {
                    assert!(request + window <= max_request.max(request), "seed {seed}")
                }
                other => panic!("seed {seed}: {other}"),
            }
            max_request = max_request.max(request);
            while revisions_by_request.contains_key(&(last_acknowledged + 1)) {
                last_acknowledged += 1;
            }
            if rng.chance(0.02) {
                machine = reload(&mut machine);
            }
        }
        assert_eq!(value(&machine).1, revisions_by_request.len() as u64 + 1);
    }
}

#[test]
fn results_are_stored_on_replicas_without_a_waiting_client() {
    let mut replicas = [Machine::new(&realms()), Machine::new(&realms())];
    let session = replicas.each_mut().map(|machine| open_session(machine, 4))[0];
    for request in 1..=600u64 {
        let request_envelope = Envelope { session, request, ..envelope(Kv::ID, ops::WRITE) };
        let payload = Op::Put(Put { key: request.to_be_bytes().into(), ..Put::default() }).encode();
        for (index, machine) in replicas.iter_mut().enumerate() {
            let command = Command { envelope: request_envelope, payload: &payload };
            let result = machine.apply(
                &ApplyContext::default(),
                &command,
                index == 0,
                &mut Effects::default(),
                &Meter::unlimited(),
            );
            assert_eq!(result, Ok(ApplyResult::Done));
            // The digest must not depend on batch sizes.
            if request % (3 + index as u64) == 0 {
                machine.end_batch();
            }
        }
    }
    let [first_replica, second_replica] = &mut replicas;
    assert_eq!(first_replica.digest(), second_replica.digest());
}

#[test]
fn expiry_is_proposed_for_a_silent_session() {
    let mut machine = Machine::new(&realms());
    let session = open_session(&mut machine, 1);
    machine.on_become_leader(Nanos::from_millis(1_000));
    assert!(machine.keep_alive(RealmId::CORE, session, Nanos::from_millis(5_000)));
    let mut out = Vec::new();
    assert_eq!(
        machine.poll_due_commands(Nanos::from_millis(14_999), 10, &mut out, &Meter::unlimited()),
        0
    );
    assert_eq!(
        machine.poll_due_commands(Nanos::from_millis(15_000), 10, &mut out, &Meter::unlimited()),
        1
    );
    assert!(!machine.keep_alive(RealmId::CORE, session, Nanos::from_millis(15_000)));
    let command = Command::decode_all(&out).next().unwrap();
    let _ = apply(&mut machine, command.envelope, command.payload).unwrap();
    assert!(!machine.keep_alive(RealmId::CORE, session, Nanos::from_millis(15_001)));
    assert_eq!(machine.next_deadline(), Nanos::MAX);
}

/// The leader must propose compactions as the internal user. An anonymous user would be denied
/// while authentication is enabled.
#[test]
fn the_leader_compacts_although_authentication_is_on() {
    let mut machine = Machine::new(&realms());
    let raise_level = envelope(RealmId::CORE, core::RAISE_LEVEL);
    let _ = apply(&mut machine, raise_level, &FEATURE_LEVEL.to_le_bytes()).unwrap();
    let _ =
        apply(&mut machine, envelope(Kv::ID, ops::SET_BUDGET), &10_000u64.to_le_bytes()).unwrap();
    while machine.realm::<Kv>().history_bytes().0 < 8_000 {
        let _ = write(&mut machine, envelope(Kv::ID, ops::WRITE), 1);
    }
    let root = || b"root".to_vec();
    let auth_ops = [
        ops::AuthOp::UserAdd { name: root(), hash: Vec::new() },
        ops::AuthOp::UserGrant { name: root(), role: root() },
        ops::AuthOp::Enable { secret: [1; 32] },
    ];
    auth_ops
        .iter()
        .for_each(|op| drop(apply(&mut machine, envelope(Kv::ID, ops::AUTH), &op.encode())));
    let mut commands = Vec::new();
    machine.poll_due_commands(Nanos(1), 10, &mut commands, &Meter::unlimited());
    Command::decode_all(&commands)
        .for_each(|command| drop(apply(&mut machine, command.envelope, command.payload)));
    assert!(
        machine.realm::<Kv>().is_auth_enabled() && machine.realm::<Kv>().compact_revision() > 0
    );
}

fn put(key: &[u8]) -> Op {
    Op::Put(Put { key: key.to_vec(), value: vec![1; 40], ..Put::default() })
}

fn encode_write(ops: Vec<Op>, sequence: u64) -> Vec<u8> {
    let mut out = Vec::new();
    let origin = quorate_base::Origin(1);
    let envelope =
        Envelope { realm: Kv::ID, kind: ops::WRITE, origin, sequence, ..Envelope::default() };
    envelope.write(&Write { ops }.encode(), &mut out);
    out
}

#[test]
fn commands_that_add_data_are_recognized() {
    let delete = || Op::Delete(Delete { key: b"a".into(), ..Delete::default() });
    let txn =
        |step| Op::Txn(Txn { nodes: vec![Node { otherwise: vec![step], ..Node::default() }] });
    let Op::Put(inner_put) = put(b"a") else { unreachable!() };
    let Op::Delete(deletion) = delete() else { unreachable!() };
    for (ops, count) in [
        (vec![put(b"a")], 1),
        (vec![delete(), put(b"a")], 2),
        (vec![Op::Grant(Grant::default())], 1),
        (vec![txn(Step::Put(inner_put))], 1),
        (vec![txn(Step::Delete(deletion))], 0),
        (vec![delete(), Op::Compact { revision: 1 }, Op::Revoke { lease: 1 }], 0),
    ] {
        let commands = encode_write(ops, 1);
        let actual = realms().reject_growing_commands(&commands).map_or(0, |rewritten| {
            Command::decode_all(&rewritten).next().unwrap().envelope.rejected_replies
        });
        assert_eq!(actual, count);
    }
}

#[test]
fn an_expired_command_has_no_effect_and_leaves_no_gap() {
    let mut machine = Machine::new(&realms());
    let mut effects = Effects::default();
    let commands = [
        realms().expire_commands(&encode_write(vec![put(b"a")], 1)),
        encode_write(vec![put(b"b")], 2),
    ]
    .concat();

    for (command, revision) in Command::decode_all(&commands).zip([1, 2]) {
        let result = machine.apply(
            &ApplyContext::default(),
            &command,
            true,
            &mut effects,
            &Meter::unlimited(),
        );
        assert_eq!(result, Ok(ApplyResult::Done));
        assert_eq!(is_expired(&command), revision == 1);
        assert_eq!(machine.realm::<Kv>().revision(), revision);
    }
}

/// A rejection entry advances only the origin's sequence number, and produces one reply per
/// operation.
#[test]
fn command_after_a_rejection_is_executed() {
    let mut machine = Machine::new(&realms());
    let mut run = |commands: &[u8]| {
        let mut effects = Effects::default();
        let command = Command::decode_all(commands).next().unwrap();
        let result = machine
            .apply(&ApplyContext::default(), &command, true, &mut effects, &Meter::unlimited())
            .unwrap();
        assert_eq!(result, ApplyResult::Done);
        let mut rest = &effects.reply[..];
        let statuses: Vec<_> =
            std::iter::from_fn(|| Reply::decode(&mut rest)).map(|reply| reply.status).collect();
        (statuses, machine.realm::<Kv>().revision())
    };
    let rejection =
        realms().reject_growing_commands(&encode_write(vec![put(b"a"), put(b"b")], 1)).unwrap();
    assert_eq!(run(&rejection), (vec![Status::DiskFull; 2], 1));
    assert_eq!(run(&encode_write(vec![put(b"a")], 2)), (vec![Status::Ok], 2));
}
