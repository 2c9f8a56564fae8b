//! Tests that a node deletes no snapshot before it has loaded another.

use quorate_base::ports::{DiskFault, Media};
use quorate_base::{Block, sum};
use quorate_journal::pages::{VERSION, locate};

use super::*;

const ONE: NodeId = NodeId(1);

/// Kills node 1 while it has a sealed snapshot newer than its base. Returns the world and the indexes of both snapshots.
fn with_two(voters: u8) -> (World, Index, Index) {
    with_two_from(0, voters)
}

/// The same, in a world with at least this feature level.
fn with_two_from(level: u16, voters: u8) -> (World, Index, Index) {
    (1..50)
        .find_map(|seed| {
            let mut world = Some(calm_of(seed, voters)).filter(|world| world.swarm.level >= level)?;
            let both = |world: &World| {
                let process = world.machines[0].process.as_ref()?;
                let base = process.core.store.log().sup().marks.base.index;
                let newest = process.core.order.replica().snapshots().last()?.index;
                (base.0 > 0 && newest > base).then_some((base, newest))
            };
            while both(&world).is_none() {
                if !world.step() {
                    return None;
                }
            }
            let (base, newest) = both(&world)?;
            world.kill(ONE, false);
            Some((world, base, newest))
        })
        .expect("one of these worlds has two")
}

/// Restarts node 1 and waits until it applies new batches and clients are served.
fn goes_on(world: &mut World) {
    let (before, served) = (world.oracles.decided(), world.clients.acked + 50);
    world.start_after(ONE, Nanos::from_millis(1));
    until(world, "it goes on", |world| {
        let process = world.machines[0].process.as_ref();
        world.clients.acked > served && process.is_some_and(|process| process.core.apply.applied() > before)
    });
}

/// Regression: the node deleted the newer snapshot without reading it, and halted if no peer could send one.
#[test]
fn a_sealed_snapshot_replaces_a_corrupt_one() {
    for voters in [1, 3] {
        let (mut world, base, newest) = with_two(voters);
        world.machine(ONE).disk.flip(File::Snapshot(base), 100, 3);
        goes_on(&mut world);
        let counts = world.machines[0].replica().expect("the process runs").counts;
        assert_eq!((counts.installs, counts.refetches), (0, 0), "{voters} voters: no snapshot is fetched");

        // Conversely, the older snapshot and the log replace a damaged newer snapshot.
        let (mut world, _, _) = with_two(voters);
        world.machine(ONE).disk.flip(File::Snapshot(newest), 100, 3);
        goes_on(&mut world);
    }
}

/// Regression: a single node halted on a damaged batch although its newer snapshot covered that batch.
#[test]
fn a_newer_snapshot_covers_a_damaged_batch() {
    for newest_too in [false, true] {
        let (mut world, base, newest) = with_two(1);
        let expect = Expect { cluster: Some(CLUSTER), node: Some(ONE) };
        let params = world.swarm.params;
        let disk = &mut world.machine(ONE).disk;
        let log = journal::examine(disk, &params, expect).expect("it was left in order").log;
        for index in [Some(base.next()), newest_too.then_some(newest)].into_iter().flatten() {
            let lies = log.place(index).expect("the log goes on from its base");
            disk.flip(File::Segment(lies.file), lies.body_offset(), 0);
        }
        goes_on(&mut world);
    }
}

/// The next checkpoints must build on the older root, whose strips the newer one may no longer list.
#[test]
fn a_node_falls_back_to_the_older_checkpoint_and_builds_on_it() {
    let (mut world, base, newest) = with_two_from(quorate_realms::machine::CHECKPOINT_LEVEL, 1);
    let disk = &mut world.machine(ONE).disk;
    let [old, new] = [base, newest].map(|index| {
        let found = quorate_pipeline::snapshot_files::sealed(disk, CLUSTER, File::Snapshot(index));
        found.expect("it is sealed").2.expect("it is a checkpoint")
    });
    for strip in new.strips.iter().filter(|strip| old.strip(strip.number).is_none()) {
        let (file, offset) = locate(strip.place, new.strip_bytes);
        disk.flip(file, offset, 0);
    }
    goes_on(&mut world);
    until(&mut world, "a later checkpoint is the base", |world| {
        let process = world.machines[0].process.as_ref();
        process.is_some_and(|process| process.core.store.log().sup().marks.base.index > newest)
    });
    world.kill(ONE, false);
    goes_on(&mut world);
}

/// A disk on which the first read of one file fails.
struct FailsOnce<'a, M>(&'a mut M, Option<File>);

impl<M: Media> Media for FailsOnce<'_, M> {
    fn files(&mut self) -> Result<Vec<(File, u64)>, DiskFault> {
        self.0.files()
    }

    fn read(&mut self, file: File, offset: u64, into: &mut [u8]) -> Result<(), DiskFault> {
        // Nothing lies at this offset.
        let offset = self.1.take_if(|failing| *failing == file).map_or(offset, |_| 1 << 40);
        self.0.read(file, offset, into)
    }

    fn write(&mut self, _: File, _: u64, _: &Block) -> Result<(), DiskFault> {
        unreachable!("the test only reads")
    }

    fn create(&mut self, _: File, _: u64) -> Result<(), DiskFault> {
        unreachable!("the test only reads")
    }

    fn remove(&mut self, _: File) -> Result<(), DiskFault> {
        unreachable!("the test only reads")
    }
}

/// Regression: one failed read at the start ranked the intact file below its damaged twin, and the node then overwrote it.
#[test]
fn a_failed_read_does_not_decide_between_two_files_of_a_snapshot() {
    let (mut world, base, _) = with_two(1);
    let (params, expect) = (world.swarm.params, Expect { cluster: Some(CLUSTER), node: Some(ONE) });
    let disk = &mut world.machine(ONE).disk;
    let log = journal::examine(disk, &params, expect).expect("it was left in order").log;
    let (intact, damaged) = (File::Snapshot(base), File::Twin(base));
    let copy = disk.platter()[&intact].clone();
    disk.platter_mut().insert(damaged, copy);
    disk.flip(damaged, 100, 3);
    let found = quorate_pipeline::snapshot_files::look(&mut FailsOnce(disk, Some(intact)), CLUSTER, &log);
    let files = found.expect("the disk is readable").files;
    assert_eq!(files.into_iter().rfind(|file| file.snapshot() == Some(base)), Some(intact));
}

/// Sets the format version in a snapshot's first chunk.
fn change_format(world: &mut World, file: File, to: u16) {
    let disk = &mut world.machine(ONE).disk;
    let old = disk.platter()[&file][..40].to_vec();
    let mut new = old.clone();
    new[4..6].copy_from_slice(&to.to_le_bytes());
    let crc = sum::crc32c(&new[..36]);
    new[36..40].copy_from_slice(&crc.to_le_bytes());
    for (at, (old, new)) in old.iter().zip(&new).enumerate() {
        (0..8).filter(|bit| (old ^ new) >> bit & 1 == 1).for_each(|bit| disk.flip(file, at as u64, bit));
    }
}

/// Regression: after a format change, every node deleted its only snapshot, so a rollback to the old build did not help.
#[test]
fn a_snapshot_of_another_build_is_left_alone_and_that_build_is_named() {
    let (mut world, _, _) = with_two(1);
    let sound = world.machine(ONE).disk.platter().clone();
    let files: Vec<File> =
        world.machine(ONE).disk.platter().keys().copied().filter(|file| file.snapshot().is_some()).collect();
    files.iter().for_each(|&file| change_format(&mut world, file, VERSION + 1));
    let before = world.machine(ONE).disk.platter().clone();
    let (now, swarm) = (world.now, world.swarm.clone());
    let why =
        world.machine(ONE).open(now, &swarm, 1, false).expect_err("it cannot read its state").to_string();
    let build = format!("written by quorate {}", env!("CARGO_PKG_VERSION"));
    for word in [&format!("format {}", VERSION + 1), &format!("reads format {VERSION}"), &build] {
        assert!(why.contains(word), "{why}");
    }
    let after = world.machine(ONE).disk.platter();
    assert!(files.iter().all(|file| before.get(file) == after.get(file)), "nothing is lost");
    for file in files {
        change_format(&mut world, file, u16::from_le_bytes([sound[&file][4], sound[&file][5]]));
    }
    goes_on(&mut world);
}
