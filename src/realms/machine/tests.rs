use quorate_base::{BootCount, NodeId, Origin, Rng};
use quorate_state::snapshot::{EncodeStep, Loader};

use super::*;
use crate::core::{self, OpenSession};
use crate::kv::ops::{self, Op, Put, Query, Range, RangeResult};
use crate::register;
use crate::reply::{Reply, Status};

fn envelope(realm: RealmId, kind: u8) -> Envelope {
    Envelope { realm: realm as u8, kind, ..Envelope::default() }
}

/// Applies one command and returns its reply.
fn apply(machine: &mut Machine, envelope: Envelope, payload: &[u8]) -> Result<(ApplyResult, Vec<u8>), HaltError> {
    let mut effects = Effects::new(true);
    let applied = machine.apply(&ApplyContext::default(), &Command { envelope, payload }, true, &mut effects)?;
    Ok((applied, effects.reply))
}

fn write(machine: &mut Machine, envelope: Envelope, value: u64) -> (ApplyResult, Vec<u8>) {
    let put = Put { key: b"key".into(), value: value.to_le_bytes().into(), ..Put::default() };
    apply(machine, envelope, &Op::Put(put).encode()).unwrap()
}

fn revision(reply: &[u8]) -> u64 {
    Reply::decode(&mut &reply[..]).unwrap().revision
}

/// Reads the test key. Returns its value and the store's revision.
fn value(machine: &Machine) -> (u64, u64) {
    let mut response = Vec::new();
    let query = Query::Range(Range { key: b"key".into(), ..Range::default() });
    machine.read(RealmId::Kv as u8, &query.encode(), &mut response);
    let reply = Reply::decode(&mut &response[..]).unwrap();
    let mut bytes = RangeResult::parse(reply.body).unwrap().bytes;
    let record = ops::Record::decode(&mut bytes).unwrap();
    (u64::from_le_bytes(record.value.try_into().unwrap()), reply.revision)
}

fn status(reply: &[u8]) -> Status {
    Reply::decode(&mut &reply[..]).unwrap().status
}

fn open_session(machine: &mut Machine, window: u16) -> u64 {
    let payload = OpenSession { window, ttl_ms: 10_000 }.encode();
    let (_, reply) = apply(machine, envelope(RealmId::Core, core::OPEN_SESSION), &payload).unwrap();
    let body = Reply::decode(&mut &reply[..]).unwrap().body;
    u64::from_le_bytes(body[..8].try_into().unwrap())
}

/// Saves a snapshot of the machine and loads it into a new one.
fn reload(machine: &mut Machine) -> Machine {
    let digest = machine.digest();
    let (mut encoder, mut loader) = (machine.freeze(Index(1)), Loader::new(Index(1)));
    loop {
        match encoder.advance(1_000) {
            EncodeStep::More => {}
            EncodeStep::Chunk(block) => drop(loader.feed(block.padded()).unwrap()),
            EncodeStep::End => break,
        }
    }
    let mut loaded = Machine::new();
    loaded.install(loader.finish().unwrap()).unwrap();
    assert_eq!(loaded.digest(), digest);
    loaded
}

#[test]
fn an_unknown_command_halts_the_machine() {
    let mut machine = Machine::new();
    let feature = Envelope { feature: FEATURE_LEVEL + 1, ..envelope(RealmId::Register, register::WRITE) };
    assert_eq!(
        apply(&mut machine, feature, &[]),
        Err(HaltError::UnsupportedLevel { needed: FEATURE_LEVEL + 1, max_level: FEATURE_LEVEL })
    );
    for (realm, kind) in [(RealmId::Register as u8, 99), (9, 1), (RealmId::Catalog as u8, 99)] {
        let unknown = Envelope { realm, kind, ..Envelope::default() };
        assert_eq!(apply(&mut machine, unknown, &[]), Err(HaltError::UnknownCommand { realm, kind }));
    }
}

#[test]
fn commands_of_an_origin_apply_in_sequence() {
    let mut machine = Machine::new();
    let envelope_for = |boot, sequence| Envelope {
        origin: Origin::new(NodeId(1), 0, BootCount(boot)),
        sequence,
        ..envelope(RealmId::Kv, ops::WRITE)
    };
    let expect = |machine: &mut Machine, boot, sequence, applied| {
        assert_eq!(write(machine, envelope_for(boot, sequence), 5).0, applied, "boot {boot}, sequence {sequence}");
    };
    expect(&mut machine, 1, 2, ApplyResult::Dropped(Admission::OutOfOrder));
    expect(&mut machine, 1, 1, ApplyResult::Done);
    expect(&mut machine, 1, 1, ApplyResult::Dropped(Admission::Duplicate));
    expect(&mut machine, 1, 3, ApplyResult::Dropped(Admission::OutOfOrder));
    let mut machine = reload(&mut machine);
    expect(&mut machine, 1, 2, ApplyResult::Done);
    // A command from the node's next boot fences the previous boot on all edges.
    expect(&mut machine, 2, 1, ApplyResult::Done);
    expect(&mut machine, 1, 3, ApplyResult::Dropped(Admission::Fenced));
    let mut machine = reload(&mut machine);
    expect(&mut machine, 1, 3, ApplyResult::Dropped(Admission::Fenced));
    expect(&mut machine, 2, 2, ApplyResult::Done);
}

/// Regression: boot counts start from the wall clock. If a new disk was formatted while the clock was behind, all of that node's
/// commands were dropped.
#[test]
fn a_new_disk_may_have_a_lower_boot_count() {
    let mut machine = Machine::new();
    let mut write = |boot, sequence| {
        let origin = Origin::new(NodeId(1), 0, BootCount(boot));
        super::tests::write(&mut machine, Envelope { origin, sequence, ..envelope(RealmId::Kv, ops::WRITE) }, 5).0
    };
    assert_eq!(write(1_000_000, 1), ApplyResult::Done);
    assert_eq!(write(7, 1), ApplyResult::Done);
    assert_eq!(write(7, 2), ApplyResult::Done);
    assert_eq!(write(1_000_000, 2), ApplyResult::Dropped(Admission::Fenced));
}

#[test]
fn a_retried_request_gets_its_first_result() {
    let mut machine = Machine::new();
    let session = open_session(&mut machine, 2);
    let request_envelope = |request| Envelope { session, request, ..envelope(RealmId::Kv, ops::WRITE) };
    let first = write(&mut machine, request_envelope(1), 10).1;
    let second = write(&mut machine, request_envelope(2), 20).1;
    assert_eq!(write(&mut machine, request_envelope(1), 10).1, first);
    let mut machine = reload(&mut machine);
    assert_eq!(write(&mut machine, request_envelope(2), 20).1, second);
    assert_eq!(revision(&first), 2);
    // The third request pushes the first out of the window.
    assert_eq!(revision(&write(&mut machine, request_envelope(3), 30).1), 4);
    assert_eq!(status(&write(&mut machine, request_envelope(1), 10).1), Status::Stale);
    // A retry after the session's expiry is not executed again.
    let _ = apply(&mut machine, envelope(RealmId::Core, core::EXPIRE), &session.to_le_bytes()).unwrap();
    assert_eq!(status(&write(&mut machine, request_envelope(3), 30).1), Status::SessionExpired);
    assert_eq!(value(&machine), (30, 4));
}

#[test]
fn a_window_may_be_used_out_of_order_and_with_gaps() {
    for seed in 0..20 {
        let mut rng = Rng::new(seed);
        let mut machine = Machine::new();
        let window = rng.between(1, 9);
        let session = open_session(&mut machine, window as u16);
        let (mut executed, mut acknowledged) = (std::collections::BTreeMap::new(), 0);
        let mut max_request = 0;
        for _ in 0..400 {
            // A client never sends beyond its window, but delayed copies of old requests may arrive.
            let request = rng.between(1.max(acknowledged.max(20u64) - 20), acknowledged + window);
            let envelope = Envelope { session, request, ..envelope(RealmId::Kv, ops::WRITE) };
            let reply = write(&mut machine, envelope, request).1;
            match status(&reply) {
                Status::Ok => {
                    let revision = revision(&reply);
                    let first_revision = *executed.entry(request).or_insert(revision);
                    assert_eq!(first_revision, revision, "seed {seed}: request {request} was executed twice");
                }
                Status::Stale => assert!(request + window <= max_request.max(request), "seed {seed}"),
                other => panic!("seed {seed}: {other}"),
            }
            max_request = max_request.max(request);
            while executed.contains_key(&(acknowledged + 1)) {
                acknowledged += 1;
            }
            if rng.chance(0.02) {
                machine = reload(&mut machine);
            }
        }
        assert_eq!(value(&machine).1, executed.len() as u64 + 1);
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
            let mut effects = Effects::default();
            let applied = machine.apply(
                &ApplyContext::default(),
                &Command { envelope: request_envelope, payload: &payload },
                index == 0,
                &mut effects,
            );
            assert_eq!(applied, Ok(ApplyResult::Done));
            // The digest must not depend on batch sizes.
            if request % (3 + index as u64) == 0 {
                machine.end_batch();
            }
        }
    }
    let [first, second] = &mut replicas;
    assert_eq!(first.digest(), second.digest());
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

/// Regression: the leader proposed compactions as an anonymous user, so they were denied when authentication was enabled.
#[test]
fn the_leader_compacts_although_authentication_is_on() {
    let mut machine = Machine::new();
    machine.core.raise_level(FEATURE_LEVEL);
    let _ = apply(&mut machine, envelope(RealmId::Kv, ops::SET_BUDGET), &10_000u64.to_le_bytes()).unwrap();
    while machine.kv().history_bytes().0 < 8_000 {
        let _ = write(&mut machine, envelope(RealmId::Kv, ops::WRITE), 1);
    }
    let root = || b"root".to_vec();
    let auth_ops = [
        ops::AuthOp::UserAdd { name: root(), hash: Vec::new() },
        ops::AuthOp::UserGrant { name: root(), role: root() },
        ops::AuthOp::Enable { secret: [1; 32] },
    ];
    auth_ops.iter().for_each(|op| drop(apply(&mut machine, envelope(RealmId::Kv, ops::AUTH), &op.encode())));
    let mut commands = Vec::new();
    machine.poll_due_commands(Nanos(1), 10, &mut commands);
    Command::decode_all(&commands).for_each(|command| drop(apply(&mut machine, command.envelope, command.payload)));
    assert!(machine.kv().is_auth_enabled() && machine.kv().compact_revision() > 0);
}
