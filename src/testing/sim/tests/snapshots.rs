//! Tests that a node deletes no snapshot before it has loaded another.

use quorate_base::ports::{BlockingDisk, DiskFault};
use quorate_base::{Block, checksum};
use quorate_wal::pages::{VERSION, locate};

use super::*;

const NODE_1: NodeId = NodeId(1);

/// Creates a world with `voter_count` voters, and kills node 1 while it has a verified snapshot
/// that is newer than its base. Returns the world, the index of the base, and the index of the
/// newer snapshot.
fn world_with_two_snapshots(voter_count: u8) -> (World, Index, Index) {
    let snapshot_indexes = |world: &World| {
        let process = world.env.cluster[NODE_1].process.as_ref()?;
        let base = durable_base(process);
        let newest_index = process.replica().snapshots().last()?.index;
        (base.0 > 0 && newest_index > base).then_some((base, newest_index))
    };
    let try_seed = |seed| {
        let mut world = fault_free_world(seed, voter_count);
        while snapshot_indexes(&world).is_none() {
            if !world.step() {
                return None;
            }
        }
        let (base, newest_index) = snapshot_indexes(&world)?;
        world.env.kill(NODE_1, false);
        Some((world, base, newest_index))
    };
    (1..50).find_map(try_seed).expect("one of the seeds leads to two snapshots")
}

/// Restarts node 1 and waits until it applies new batches and clients are served.
fn restart_and_await_progress(world: &mut World) {
    let commit_before = world.env.oracles.commit_index();
    let target_acks = world.env.clients.acked_count + 50;
    world.env.start_after(NODE_1, Nanos::from_millis(1));
    run_until(world, "the node makes progress", |world| {
        let process = world.env.cluster[NODE_1].process.as_ref();
        world.env.clients.acked_count > target_acks
            && process.is_some_and(|process| process.core.apply.applied() > commit_before)
    });
}

/// Checks that a node whose base snapshot is corrupt starts from its newer snapshot, without
/// fetching one from a peer.
#[test]
fn a_sealed_snapshot_replaces_a_corrupt_one() {
    for voter_count in [1, 3] {
        let (mut world, base, newest_index) = world_with_two_snapshots(voter_count);
        world.env.cluster[NODE_1].disk.damage_root(File::Snapshot(base), 100, 3);
        restart_and_await_progress(&mut world);
        let replica_stats = world.env.cluster[NODE_1].replica().expect("the process runs").stats;
        assert_eq!(
            (replica_stats.installs, replica_stats.refetches),
            (0, 0),
            "{voter_count} voters: no snapshot is fetched"
        );

        // Conversely, the older snapshot and the log replace a damaged newer snapshot.
        let (mut world, _, _) = world_with_two_snapshots(voter_count);
        world.env.cluster[NODE_1].disk.damage_root(File::Snapshot(newest_index), 100, 3);
        restart_and_await_progress(&mut world);
    }
}

/// Checks that a single node keeps running if a damaged batch is covered by its newer snapshot.
#[test]
fn a_newer_snapshot_covers_a_damaged_batch() {
    for damages_newest in [false, true] {
        let (mut world, base, newest_index) = world_with_two_snapshots(1);
        let disk = &mut world.env.cluster[NODE_1].disk;
        let log = wal::examine(disk, &world.env.swarm.params, expected_owner(NODE_1))
            .expect("the log is intact")
            .log;
        for index in
            [Some(base.next()), damages_newest.then_some(newest_index)].into_iter().flatten()
        {
            let location = log.location(index).expect("the batch is in the log");
            disk.flip_bit(File::Segment(location.file), location.body_offset(), 0);
        }
        restart_and_await_progress(&mut world);
    }
}

/// Checks that a node whose newest checkpoint is damaged starts from the older one. Its next
/// checkpoints must build on the older checkpoint, whose extents the damaged one may no longer
/// list.
#[test]
fn a_node_falls_back_to_the_older_checkpoint_and_builds_on_it() {
    let (mut world, base, newest_index) = world_with_two_snapshots(1);
    let disk = &mut world.env.cluster[NODE_1].disk;
    let [old_root, new_root] = [base, newest_index].map(|index| {
        let snapshot_info =
            quorate_checkpoint::snapshot_files::read_info(disk, CLUSTER, File::Snapshot(index));
        snapshot_info.expect("it is sealed").1.expect("it is a checkpoint")
    });
    for extent in new_root.extents.iter().filter(|extent| old_root.extent(extent.number).is_none())
    {
        let (file, offset) = locate(extent.slot, new_root.extent_bytes);
        disk.flip_bit(file, offset, 0);
    }
    restart_and_await_progress(&mut world);
    run_until(&mut world, "a later checkpoint is the base", |world| {
        world.env.cluster[NODE_1]
            .process
            .as_ref()
            .is_some_and(|process| durable_base(process) > newest_index)
    });
    world.env.kill(NODE_1, false);
    restart_and_await_progress(&mut world);
}

/// A disk on which the first read of one file fails.
struct FlakyDisk<'a, D>(&'a mut D, Option<File>);

impl<D: BlockingDisk> BlockingDisk for FlakyDisk<'_, D> {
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

/// Checks that one failed read at startup does not make the node prefer the damaged file of a
/// snapshot to the intact one. The node would then overwrite the intact file.
#[test]
fn a_failed_read_does_not_decide_between_two_files_of_a_snapshot() {
    let (mut world, base, _) = world_with_two_snapshots(1);
    let disk = &mut world.env.cluster[NODE_1].disk;
    let log = wal::examine(disk, &world.env.swarm.params, expected_owner(NODE_1))
        .expect("the log is intact")
        .log;
    let intact_file = File::Snapshot(base);
    let damaged_file = File::AltSnapshot(base);
    let copy = disk.contents()[&intact_file].clone();
    disk.contents_mut().insert(damaged_file, copy);
    disk.damage_root(damaged_file, 100, 3);
    let scan_result = quorate_checkpoint::snapshot_files::scan(
        &mut FlakyDisk(disk, Some(intact_file)),
        CLUSTER,
        &log,
    );
    let files = scan_result.expect("the disk is readable").pages.root_files;
    assert_eq!(
        files.into_iter().rfind(|file| file.snapshot_index() == Some(base)),
        Some(intact_file)
    );
}

/// Sets the format version in the header at the start of a snapshot file, and updates the header's
/// checksum.
fn change_format(world: &mut World, file: File, version: u16) {
    let disk = &mut world.env.cluster[NODE_1].disk;
    let old = disk.contents()[&file][..40].to_vec();
    let mut new = old.clone();
    new[4..6].copy_from_slice(&version.to_le_bytes());
    let crc = checksum::crc32c(&new[..36]);
    new[36..40].copy_from_slice(&crc.to_le_bytes());
    for (offset, (old, new)) in old.iter().zip(&new).enumerate() {
        (0..8)
            .filter(|bit| (old ^ new) >> bit & 1 == 1)
            .for_each(|bit| disk.flip_bit(file, offset as u64, bit));
    }
}

/// Checks that a node keeps a snapshot in a format that it cannot read, and names the format in its
/// error. If it deleted the snapshot, a rollback to the other build could not help.
#[test]
fn snapshot_of_another_build_is_kept_and_reported() {
    let (mut world, _, _) = world_with_two_snapshots(1);
    let original_contents = world.env.cluster[NODE_1].disk.contents().clone();
    let files = world.env.cluster[NODE_1].disk.snapshot_files();
    files.iter().for_each(|&file| change_format(&mut world, file, VERSION + 1));
    let contents_before = world.env.cluster[NODE_1].disk.contents().clone();
    let env = &mut world.env;
    let result = env.cluster[NODE_1].open(env.timeline.now(), &env.swarm, 1, Vec::new());
    let error = result.unwrap_err().to_string();
    let build_text = format!("written by quorate {}", env!("CARGO_PKG_VERSION"));
    for expected in
        [&format!("format {}", VERSION + 1), &format!("reads format {VERSION}"), &build_text]
    {
        assert!(error.contains(expected), "{error}");
    }
    let contents_after = world.env.cluster[NODE_1].disk.contents();
    assert!(
        files.iter().all(|file| contents_before.get(file) == contents_after.get(file)),
        "the files must be unchanged"
    );
    for file in files {
        change_format(
            &mut world,
            file,
            u16::from_le_bytes([original_contents[&file][4], original_contents[&file][5]]),
        );
    }
    restart_and_await_progress(&mut world);
}
