//! Tests that a node deletes no snapshot before it has loaded another.

use quorate_base::ports::{BlockingDisk, DiskFault};
use quorate_base::{Block, checksum};
use quorate_journal::pages::{VERSION, locate};

use super::*;

const NODE_1: NodeId = NodeId(1);

/// Kills node 1 while it has a sealed snapshot newer than its base. Returns the world and the indexes of both snapshots.
fn with_two_snapshots(voters: u8) -> (World, Index, Index) {
    (1..50)
        .find_map(|seed| {
            let mut world = fault_free_world_with(seed, voters);
            let snapshot_indexes = |world: &World| {
                let process = world.machines[0].process.as_ref()?;
                let base = process.core.store.log().superblock().hard_state.base.index;
                let newest = process.core.order.replica().snapshots().last()?.index;
                (base.0 > 0 && newest > base).then_some((base, newest))
            };
            while snapshot_indexes(&world).is_none() {
                if !world.step() {
                    return None;
                }
            }
            let (base, newest) = snapshot_indexes(&world)?;
            world.kill(NODE_1, false);
            Some((world, base, newest))
        })
        .expect("one of these worlds has two")
}

/// Restarts node 1 and waits until it applies new batches and clients are served.
fn restart_and_await_progress(world: &mut World) {
    let (commit_before, target_acks) = (world.oracles.commit_index(), world.clients.acked + 50);
    world.start_after(NODE_1, Nanos::from_millis(1));
    run_until(world, "it goes on", |world| {
        let process = world.machines[0].process.as_ref();
        world.clients.acked > target_acks && process.is_some_and(|process| process.core.apply.applied() > commit_before)
    });
}

/// Regression: the node deleted the newer snapshot without reading it, and halted if no peer could send one.
#[test]
fn a_sealed_snapshot_replaces_a_corrupt_one() {
    for voters in [1, 3] {
        let (mut world, base, newest) = with_two_snapshots(voters);
        world.machine(NODE_1).disk.flip_bit(File::Snapshot(base), 100, 3);
        restart_and_await_progress(&mut world);
        let counts = world.machines[0].replica().expect("the process runs").stats;
        assert_eq!((counts.installs, counts.refetches), (0, 0), "{voters} voters: no snapshot is fetched");

        // Conversely, the older snapshot and the log replace a damaged newer snapshot.
        let (mut world, _, _) = with_two_snapshots(voters);
        world.machine(NODE_1).disk.flip_bit(File::Snapshot(newest), 100, 3);
        restart_and_await_progress(&mut world);
    }
}

/// Regression: a single node halted on a damaged batch although its newer snapshot covered that batch.
#[test]
fn a_newer_snapshot_covers_a_damaged_batch() {
    for damage_newest in [false, true] {
        let (mut world, base, newest) = with_two_snapshots(1);
        let owner = ExpectedOwner { cluster: Some(CLUSTER), node: Some(NODE_1) };
        let params = world.swarm.params;
        let disk = &mut world.machine(NODE_1).disk;
        let log = journal::examine(disk, &params, owner).expect("it was left in order").log;
        for index in [Some(base.next()), damage_newest.then_some(newest)].into_iter().flatten() {
            let location = log.location(index).expect("the log goes on from its base");
            disk.flip_bit(File::Segment(location.file), location.body_offset(), 0);
        }
        restart_and_await_progress(&mut world);
    }
}

/// The next checkpoints must build on the older root, whose extents the newer root may no longer list.
#[test]
fn a_node_falls_back_to_the_older_checkpoint_and_builds_on_it() {
    let (mut world, base, newest) = with_two_snapshots(1);
    let disk = &mut world.machine(NODE_1).disk;
    let [old, new] = [base, newest].map(|index| {
        let info = quorate_pipeline::snapshot_files::read_info(disk, CLUSTER, File::Snapshot(index));
        info.expect("it is sealed").1.expect("it is a checkpoint")
    });
    for extent in new.extents.iter().filter(|extent| old.extent(extent.number).is_none()) {
        let (file, offset) = locate(extent.slot, new.extent_bytes);
        disk.flip_bit(file, offset, 0);
    }
    restart_and_await_progress(&mut world);
    run_until(&mut world, "a later checkpoint is the base", |world| {
        let process = world.machines[0].process.as_ref();
        process.is_some_and(|process| process.core.store.log().superblock().hard_state.base.index > newest)
    });
    world.kill(NODE_1, false);
    restart_and_await_progress(&mut world);
}

/// A disk on which the first read of one file fails.
struct FailsOnce<'a, M>(&'a mut M, Option<File>);

impl<M: BlockingDisk> BlockingDisk for FailsOnce<'_, M> {
    fn files(&mut self) -> Result<Vec<(File, u64)>, DiskFault> {
        self.0.files()
    }

    fn read(&mut self, file: File, offset: u64, buf: &mut [u8]) -> Result<(), DiskFault> {
        // Make the read fail by redirecting it past the end of the file.
        let offset = self.1.take_if(|failing| *failing == file).map_or(offset, |_| 1 << 40);
        self.0.read(file, offset, buf)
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

/// Regression: one failed read at startup ranked the intact file below the damaged file of the same snapshot. The node then
/// overwrote the intact file.
#[test]
fn a_failed_read_does_not_decide_between_two_files_of_a_snapshot() {
    let (mut world, base, _) = with_two_snapshots(1);
    let (params, owner) = (world.swarm.params, ExpectedOwner { cluster: Some(CLUSTER), node: Some(NODE_1) });
    let disk = &mut world.machine(NODE_1).disk;
    let log = journal::examine(disk, &params, owner).expect("it was left in order").log;
    let (intact, damaged) = (File::Snapshot(base), File::AltSnapshot(base));
    let copy = disk.contents()[&intact].clone();
    disk.contents_mut().insert(damaged, copy);
    disk.flip_bit(damaged, 100, 3);
    let info = quorate_pipeline::snapshot_files::scan(&mut FailsOnce(disk, Some(intact)), CLUSTER, &log);
    let files = info.expect("the disk is readable").files;
    assert_eq!(files.into_iter().rfind(|file| file.snapshot_index() == Some(base)), Some(intact));
}

/// Sets the format version in a snapshot's first chunk.
fn change_format(world: &mut World, file: File, version: u16) {
    let disk = &mut world.machine(NODE_1).disk;
    let old = disk.contents()[&file][..40].to_vec();
    let mut new = old.clone();
    new[4..6].copy_from_slice(&version.to_le_bytes());
    let crc = checksum::crc32c(&new[..36]);
    new[36..40].copy_from_slice(&crc.to_le_bytes());
    for (offset, (old, new)) in old.iter().zip(&new).enumerate() {
        (0..8).filter(|bit| (old ^ new) >> bit & 1 == 1).for_each(|bit| disk.flip_bit(file, offset as u64, bit));
    }
}

/// Regression: after a format change, every node deleted its only snapshot, so a rollback to the old build did not help.
#[test]
fn snapshot_of_another_build_is_kept_and_reported() {
    let (mut world, _, _) = with_two_snapshots(1);
    let original = world.machine(NODE_1).disk.contents().clone();
    let files: Vec<File> =
        world.machine(NODE_1).disk.contents().keys().copied().filter(|file| file.snapshot_index().is_some()).collect();
    files.iter().for_each(|&file| change_format(&mut world, file, VERSION + 1));
    let before = world.machine(NODE_1).disk.contents().clone();
    let (now, swarm) = (world.now, world.swarm.clone());
    let error = world.machine(NODE_1).open(now, &swarm, 1, false).expect_err("it cannot read its state").to_string();
    let build = format!("written by quorate {}", env!("CARGO_PKG_VERSION"));
    for expected in [&format!("format {}", VERSION + 1), &format!("reads format {VERSION}"), &build] {
        assert!(error.contains(expected), "{error}");
    }
    let after = world.machine(NODE_1).disk.contents();
    assert!(files.iter().all(|file| before.get(file) == after.get(file)), "nothing is lost");
    for file in files {
        change_format(&mut world, file, u16::from_le_bytes([original[&file][4], original[&file][5]]));
    }
    restart_and_await_progress(&mut world);
}
