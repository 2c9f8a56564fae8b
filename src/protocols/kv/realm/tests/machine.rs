use quorate_base::{BootCount, NodeId, Origin, Rng};
use quorate_tables::snapshot::{EncodeStep, Loader};

use super::*;
use crate::core::{self, OpenSession};
use crate::kv::ops::{self, Op, Put, Query, Range, RangeResult};
use crate::register;
use crate::reply::Status;
use crate::tests::decode_reply;

fn envelope(realm: RealmId, kind: u8) -> Envelope {
    Envelope { realm: realm as u8, kind, ..Envelope::default() }
}

/// Applies one command and returns its reply.
fn apply(
    machine: &mut Machine,
    envelope: Envelope,
    payload: &[u8],
) -> Result<(ApplyResult, Vec<u8>), HaltError> {
    let mut effects = Effects::new(true);
    let result = machine.apply(
        &ApplyContext::default(),
        &Command { envelope, payload },
        true,
        &mut effects,
    )?;
    Ok((result, effects.reply))
}

fn write(machine: &mut Machine, envelope: Envelope, value: u64) -> (ApplyResult, Vec<u8>) {
    let put = Put { key: b"key".into(), value: value.to_le_bytes().into(), ..Put::default() };
    apply(machine, envelope, &Op::Put(put).encode()).unwrap()
}

/// Reads the test key. Returns its value and the store's revision.
fn value(machine: &Machine) -> (u64, u64) {
    let mut response = Vec::new();
    let query = Query::Range(Range { key: b"key".into(), ..Range::default() });
    machine.read(RealmId::Kv as u8, &query.encode(), &mut response);
    let reply = decode_reply(&response);
    let mut bytes = RangeResult::parse(reply.body).unwrap().bytes;
    let record = ops::Record::decode(&mut bytes).unwrap();
    (u64::from_le_bytes(record.value.try_into().unwrap()), reply.revision)
}

fn open_session(machine: &mut Machine, window: u16) -> u64 {
    let payload = OpenSession { window, ttl_ms: 10_000 }.encode();
    let (_, reply) = apply(machine, envelope(RealmId::Core, core::OPEN_SESSION), &payload).unwrap();
    u64::from_le_bytes(decode_reply(&reply).body[..8].try_into().unwrap())
}

/// Saves a snapshot of the machine and loads the snapshot into a new machine.
fn reload(machine: &mut Machine) -> Machine {
    let digest = machine.digest();
    let mut encoder = machine.freeze(Index(1));
    let mut loader = Loader::new(Index(1));
    loop {
        match encoder.advance(1_000) {
            EncodeStep::More => {}
            EncodeStep::Chunk(block) => drop(loader.feed(block.padded()).unwrap()),
            EncodeStep::End => break,
        }
    }
    let mut loaded_machine = Machine::new();
    loaded_machine.install(loader.finish().unwrap()).unwrap();
    assert_eq!(loaded_machine.digest(), digest);
    loaded_machine
}

#[test]
fn an_unknown_command_halts_the_machine() {
    let mut machine = Machine::new();
    let future_envelope =
        Envelope { feature: FEATURE_LEVEL + 1, ..envelope(RealmId::Register, register::WRITE) };
    let error = HaltError::UnsupportedLevel { needed: FEATURE_LEVEL + 1, max_level: FEATURE_LEVEL };
    assert_eq!(apply(&mut machine, future_envelope, &[]), Err(error));
    for (realm, kind) in [(RealmId::Register as u8, 99), (9, 1), (RealmId::Catalog as u8, 99)] {
        let unknown_envelope = Envelope { realm, kind, ..Envelope::default() };
        assert_eq!(
            apply(&mut machine, unknown_envelope, &[]),
            Err(HaltError::UnknownCommand { realm, kind })
        );
    }
}

fn write_from_origin(machine: &mut Machine, boot: u64, sequence: u64) -> ApplyResult {
    let origin = Origin::new(NodeId(1), 0, BootCount(boot));
    write(machine, Envelope { origin, sequence, ..envelope(RealmId::Kv, ops::WRITE) }, 5).0
}

#[test]
fn commands_of_an_origin_apply_in_sequence() {
    let mut machine = Machine::new();
    let assert_result = |machine: &mut Machine, boot, sequence, expected| {
        assert_eq!(
            write_from_origin(machine, boot, sequence),
            expected,
            "boot {boot}, sequence {sequence}"
        );
    };
    assert_result(&mut machine, 1, 2, ApplyResult::Dropped(Admission::OutOfOrder));
    assert_result(&mut machine, 1, 1, ApplyResult::Done);
    assert_result(&mut machine, 1, 1, ApplyResult::Dropped(Admission::Duplicate));
    assert_result(&mut machine, 1, 3, ApplyResult::Dropped(Admission::OutOfOrder));
    let mut machine = reload(&mut machine);
    assert_result(&mut machine, 1, 2, ApplyResult::Done);
    // A command from the node's next boot fences the previous boot on all edges.
    assert_result(&mut machine, 2, 1, ApplyResult::Done);
    assert_result(&mut machine, 1, 3, ApplyResult::Dropped(Admission::Fenced));
    let mut machine = reload(&mut machine);
    assert_result(&mut machine, 1, 3, ApplyResult::Dropped(Admission::Fenced));
    assert_result(&mut machine, 2, 2, ApplyResult::Done);
}

/// Boot counts start from the wall clock, so a disk that was formatted while the clock was behind
/// has a lower count than the old disk. The node's commands must still be applied.
#[test]
fn a_new_disk_may_have_a_lower_boot_count() {
    let mut machine = Machine::new();
    let mut write = |boot, sequence| write_from_origin(&mut machine, boot, sequence);
    assert_eq!(write(1_000_000, 1), ApplyResult::Done);
    assert_eq!(write(7, 1), ApplyResult::Done);
    assert_eq!(write(7, 2), ApplyResult::Done);
    assert_eq!(write(1_000_000, 2), ApplyResult::Dropped(Admission::Fenced));
}

#[test]
fn a_retried_request_gets_its_first_result() {
    let mut machine = Machine::new();
    let session = open_session(&mut machine, 2);
    let request_envelope =
        |request| Envelope { session, request, ..envelope(RealmId::Kv, ops::WRITE) };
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
        apply(&mut machine, envelope(RealmId::Core, core::EXPIRE), &session.to_le_bytes()).unwrap();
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
        let mut machine = Machine::new();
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
            let envelope = Envelope { session, request, ..envelope(RealmId::Kv, ops::WRITE) };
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
    let mut replicas = [Machine::new(), Machine::new()];
    let session = replicas.each_mut().map(|machine| open_session(machine, 4))[0];
    for request in 1..=600u64 {
        let request_envelope = Envelope { session, request, ..envelope(RealmId::Kv, ops::WRITE) };
        let payload = Op::Put(Put { key: request.to_be_bytes().into(), ..Put::default() }).encode();
        for (index, machine) in replicas.iter_mut().enumerate() {
            let command = Command { envelope: request_envelope, payload: &payload };
            let result = machine.apply(
                &ApplyContext::default(),
                &command,
                index == 0,
                &mut Effects::default(),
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
    let mut machine = Machine::new();
    let session = open_session(&mut machine, 1);
    machine.on_become_leader(Nanos::from_millis(1_000));
    assert!(machine.keep_alive(RealmId::Core as u8, session, Nanos::from_millis(5_000)));
    let mut out = Vec::new();
    assert_eq!(machine.poll_due_commands(Nanos::from_millis(14_999), 10, &mut out), 0);
    assert_eq!(machine.poll_due_commands(Nanos::from_millis(15_000), 10, &mut out), 1);
    assert!(!machine.keep_alive(RealmId::Core as u8, session, Nanos::from_millis(15_000)));
    let command = Command::decode_all(&out).next().unwrap();
    let _ = apply(&mut machine, command.envelope, command.payload).unwrap();
    assert!(!machine.keep_alive(RealmId::Core as u8, session, Nanos::from_millis(15_001)));
    assert_eq!(machine.next_deadline(), Nanos::MAX);
}

/// The leader must propose compactions as the internal user. An anonymous user would be denied
/// while authentication is enabled.
#[test]
fn the_leader_compacts_although_authentication_is_on() {
    let mut machine = Machine::new();
    machine.core.raise_level(FEATURE_LEVEL);
    let _ = apply(&mut machine, envelope(RealmId::Kv, ops::SET_BUDGET), &10_000u64.to_le_bytes())
        .unwrap();
    while machine.kv().history_bytes().0 < 8_000 {
        let _ = write(&mut machine, envelope(RealmId::Kv, ops::WRITE), 1);
    }
    let root = || b"root".to_vec();
    let auth_ops = [
        ops::AuthOp::UserAdd { name: root(), hash: Vec::new() },
        ops::AuthOp::UserGrant { name: root(), role: root() },
        ops::AuthOp::Enable { secret: [1; 32] },
    ];
    auth_ops
        .iter()
        .for_each(|op| drop(apply(&mut machine, envelope(RealmId::Kv, ops::AUTH), &op.encode())));
    let mut commands = Vec::new();
    machine.poll_due_commands(Nanos(1), 10, &mut commands);
    Command::decode_all(&commands)
        .for_each(|command| drop(apply(&mut machine, command.envelope, command.payload)));
    assert!(machine.kv().is_auth_enabled() && machine.kv().compact_revision() > 0);
}
