//! Tests the conversion of a data directory that holds a snapshot instead of a checkpoint.

use quorate_api::register::{self, Registers};
use quorate_api::{ApplyContext, Effects};
use quorate_base::{BootCount, Chain, Epoch, Incarnation, MemberId, Membership, Nanos, NodeId};
use quorate_tables::snapshot::EncodeStep;
use quorate_tables::{Command, Envelope};
use quorate_wal::test_disk::TestDisk;
use quorate_wal::{ExpectedOwner, OpenError, Params};

use super::*;
use crate::snapshot_files;

const CLUSTER: ClusterId = ClusterId(7);
const BASE: Base = Base { index: Index(5), epoch: Epoch(1), chain: Chain(9), ticks: Nanos(0) };

fn realms() -> Realms {
    Realms::new([register::spec()])
}

/// Returns a data directory like the one that a restore creates in release 0.3.1, and the digest of
/// its state. The state results from writes to `register_count` registers.
fn directory_with_snapshot(register_count: u32) -> (TestDisk, u128) {
    let mut machine = Machine::new(&realms());
    let mut disk = TestDisk::default();
    for n in 0..register_count {
        let envelope =
            Envelope { realm: Registers::ID, kind: register::WRITE, ..Envelope::default() };
        let command = Command { envelope, payload: &register::encode_write(n, n.into()) };
        _ = machine
            .apply(&ApplyContext::default(), &command, false, &mut Effects::default())
            .unwrap();
    }
    let mut encoder = machine.freeze(BASE.index);
    let chunks = std::iter::from_fn(|| {
        loop {
            match encoder.advance(usize::MAX) {
                EncodeStep::More => {}
                EncodeStep::Chunk(block) => return Some(block),
                EncodeStep::End => return None,
            }
        }
    });
    snapshot::write(&mut disk, CLUSTER, File::Snapshot(BASE.index), chunks, BASE).unwrap();
    let member = (CLUSTER, MemberId { id: NodeId(1), incarnation: Incarnation(1) });
    quorate_wal::format_at_base(
        &mut disk,
        member,
        Membership::with_voters(1),
        BootCount(0),
        BASE,
        &Params::tiny(),
    )
    .unwrap();
    (disk, machine.digest())
}

/// Scans the directory in the same way as a node at startup. Returns the digest of the newest
/// usable checkpoint.
fn scan_like_startup(disk: &mut TestDisk) -> Result<Option<u128>, OpenError> {
    let log = quorate_wal::examine(disk, &Params::tiny(), ExpectedOwner::default())?.log;
    let newest = snapshot_files::scan(disk, &realms(), CLUSTER, &log)?.usable.pop();
    Ok(newest.map(|(base, root)| {
        assert_eq!(base, BASE);
        crate::load(&realms(), base, &root, |file, offset, buf| disk.read(file, offset, buf))
            .unwrap()
            .digest()
    }))
}

#[test]
fn a_snapshot_becomes_a_checkpoint_with_the_same_state() {
    for register_count in [0, 100_000] {
        let (mut disk, digest) = directory_with_snapshot(register_count);
        assert_eq!(scan_like_startup(&mut disk), Ok(Some(digest)));
        assert!(!disk.files.contains_key(&File::Snapshot(BASE.index)));
        let writes = disk.writes;
        assert_eq!(
            (scan_like_startup(&mut disk), disk.writes),
            (Ok(Some(digest)), writes),
            "the next start converts nothing"
        );
    }
}

#[test]
fn a_crash_at_any_write_of_the_conversion_loses_nothing() {
    let (original, digest) = directory_with_snapshot(2_500);
    for writes_left in 1.. {
        let mut disk = TestDisk { writes_left: Some(writes_left), ..original.clone() };
        let is_complete = scan_like_startup(&mut disk).is_ok();
        disk.writes_left = None;
        assert_eq!(scan_like_startup(&mut disk), Ok(Some(digest)), "after {writes_left} writes");
        if is_complete {
            return assert!(writes_left > 5);
        }
    }
}

#[test]
fn a_damaged_snapshot_is_kept_but_not_used() {
    let (mut disk, _) = directory_with_snapshot(2_500);
    disk.files.get_mut(&File::Snapshot(BASE.index)).unwrap()[5_000] ^= 1;
    assert_eq!(scan_like_startup(&mut disk), Ok(None));
    assert!(disk.files.contains_key(&File::Snapshot(BASE.index)));
}
