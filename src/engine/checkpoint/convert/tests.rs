//! Tests the conversion of a snapshot into a checkpoint.

use quorate_api::register::{self, Registers};
use quorate_api::{ApplyContext, Effects};
use quorate_base::meter::Meter;
use quorate_base::{Chain, Epoch, Nanos};
use quorate_tables::snapshot::EncodeStep;
use quorate_tables::{Command, Envelope};
use quorate_wal::Params;
use quorate_wal::test_disk::TestDisk;

use super::*;
use crate::snapshot_files;

const CLUSTER: ClusterId = ClusterId(7);
const BASE: Base = Base { index: Index(5), epoch: Epoch(1), chain: Chain(9), ticks: Nanos(0) };
const ROOT_FILE: File = File::Snapshot(BASE.index);

fn machine_with_registers(count: u32) -> Machine {
    let mut machine = Machine::new(&Realms::new([register::spec()]));
    for n in 0..count {
        let envelope =
            Envelope { realm: Registers::ID, kind: register::WRITE, ..Envelope::default() };
        let command = Command { envelope, payload: &register::encode_write(n, n.into()) };
        _ = machine
            .apply(
                &ApplyContext::default(),
                &command,
                false,
                &mut Effects::default(),
                &Meter::unlimited(),
            )
            .unwrap();
    }
    machine
}

fn convert(machine: &mut Machine) -> TestDisk {
    let mut disk = TestDisk::default();
    let mut conversion =
        Conversion::new(machine.specs(), BASE.index, Params::tiny().extent_bytes());

    let mut encoder = machine.freeze(BASE.index);
    loop {
        match encoder.advance(usize::MAX) {
            EncodeStep::More => {}
            EncodeStep::Chunk(block) => conversion.feed(&mut disk, &block).unwrap(),
            EncodeStep::End => break,
        }
    }

    conversion.finish(&mut disk, CLUSTER, ROOT_FILE, BASE).unwrap();
    disk
}

#[test]
fn a_snapshot_becomes_a_checkpoint_with_the_same_state() {
    for register_count in [0, 100_000] {
        let mut machine = machine_with_registers(register_count);
        let mut disk = convert(&mut machine);

        let (base, root) = snapshot_files::read_info(&mut disk, CLUSTER, ROOT_FILE).unwrap();
        let mut loaded = crate::load(machine.specs(), base, &root.unwrap(), |file, offset, buf| {
            disk.read(file, offset, buf)
        })
        .unwrap();
        assert_eq!((base, loaded.digest()), (BASE, machine.digest()));
    }
}
