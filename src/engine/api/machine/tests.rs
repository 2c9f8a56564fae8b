//! Tests a machine whose only realm is the register realm. The tests of exactly-once sessions are
//! in the realm that uses them.

use quorate_base::{BootCount, NodeId, Origin};

use super::*;
use crate::register::{self, Registers};
use crate::testing::{apply, envelope, reload};

fn new_machine() -> Machine {
    Machine::new(&Realms::new([register::spec()]))
}

fn write_from_origin(machine: &mut Machine, boot: u64, sequence: u64) -> ApplyResult {
    let origin = Origin::new(NodeId(1), 0, BootCount(boot));
    let envelope = Envelope { origin, sequence, ..envelope(Registers::ID, register::WRITE) };
    let (result, _) = apply(machine, envelope, &register::encode_write(0, 5)).unwrap();
    result
}

#[test]
fn an_unknown_command_halts_the_machine() {
    let mut machine = new_machine();
    let future_envelope =
        Envelope { feature: FEATURE_LEVEL + 1, ..envelope(Registers::ID, register::WRITE) };
    let error = HaltError::UnsupportedLevel { needed: FEATURE_LEVEL + 1, max_level: FEATURE_LEVEL };
    assert_eq!(apply(&mut machine, future_envelope, &[]), Err(error));

    for (id, kind) in [(0, 99), (9, 1), (15, 99), (200, 1)] {
        let realm = RealmId(id);
        let result = apply(&mut machine, envelope(realm, kind), &[]);
        assert_eq!(result, Err(HaltError::UnknownCommand { realm, kind }));
    }
}

#[test]
#[should_panic = "the id 15 of the realm `register` is taken"]
fn two_realms_cannot_share_an_id() {
    Realms::new([register::spec(), register::spec()]);
}

#[test]
fn commands_of_an_origin_apply_in_sequence() {
    let mut machine = new_machine();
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
    let mut machine = new_machine();
    let mut write = |boot, sequence| write_from_origin(&mut machine, boot, sequence);
    assert_eq!(write(1_000_000, 1), ApplyResult::Done);
    assert_eq!(write(7, 1), ApplyResult::Done);
    assert_eq!(write(7, 2), ApplyResult::Done);
    assert_eq!(write(1_000_000, 2), ApplyResult::Dropped(Admission::Fenced));
}

#[test]
fn a_command_below_the_oldest_level_halts_the_machine() {
    let mut machine = new_machine();
    machine.refuse_obsolete_levels();
    let digest = machine.digest();
    let write = |machine: &mut Machine| {
        apply(machine, envelope(Registers::ID, register::WRITE), &register::encode_write(1, 2))
    };
    assert_eq!(write(&mut machine), Err(HaltError::ObsoleteLevel { level: 1 }));
    assert_eq!(machine.digest(), digest);

    let raise_level = envelope(RealmId::CORE, crate::core::RAISE_LEVEL);
    assert!(apply(&mut machine, raise_level, &OLDEST_LEVEL.to_le_bytes()).is_ok());
    assert!(write(&mut machine).is_ok());
}
