//! Damages the checkpoints of all members at once.

use quorate_base::ports::BlockingDisk;
use quorate_journal::pages::{Root, locate};
use quorate_state::checkpoint::{IndexScan, ReadTask};

use super::*;
use crate::disk::VirtualDisk;
use crate::oracles::decode_root;

/// Damages the first copy of the checkpoint's index, and half of the leaves of the tables for which `may_lose` returns true.
fn damage_checkpoint(disk: &mut VirtualDisk, root: &Root, rng: &mut Rng, may_lose: impl Fn([u8; 2]) -> bool) {
    let (mut scan, mut offsets) = (IndexScan::new(&root.manifest).unwrap(), Vec::new());
    let mut leaves = Vec::new();
    while !scan.step(|leaf| leaves.push(leaf.leaf_request())).unwrap() {
        while let Some(read) = scan.next_read() {
            let bytes =
                quorate_storage::read_blocking(root, read.offset, read.len, |file, at, buf| disk.read(file, at, buf));
            scan.on_read(&read, &bytes).unwrap();
            offsets.push(read.offset);
        }
    }
    offsets.extend(leaves.iter().filter(|leaf| may_lose(leaf.id) && rng.chance(0.5)).map(|leaf| leaf.offset()));
    for offset in offsets {
        let (file, start) = locate(root.extent(offset / root.extent_bytes).unwrap().slot, root.extent_bytes);
        disk.flip_bit(file, start + offset % root.extent_bytes, 0);
    }
}

/// The index of the newest root on all disks, if that is the same.
fn common_checkpoint(world: &World) -> Option<Index> {
    let newest_index = |node| {
        let machine = &world.machines[NodeId(node)];
        let index = machine.replica().filter(|replica| replica.log().base().index.0 > 0)?.snapshot_index();
        (machine.disk.snapshot_files().last() == Some(&File::Snapshot(index))).then_some(index)
    };
    newest_index(1).filter(|_| (2..=3).all(|node| newest_index(node) == newest_index(1)))
}

#[test]
fn members_recover_if_each_table_is_intact_somewhere() {
    let mut damaged_worlds = 0;
    for seed in 1..=12 {
        let (mut world, mut rng) = (serving_world(seed), Rng::new(seed));
        world.defragment(NodeId(1));
        while common_checkpoint(&world).is_none() && world.clients.acked_count < 1_000 && world.step() {}
        let Some(index) = common_checkpoint(&world) else { continue };
        for node in [1, 2, 3].map(NodeId) {
            world.kill(node, true);
            let disk = &mut world.machines[node].disk;
            let root = decode_root(&disk.contents()[&File::Snapshot(index)]).unwrap();
            damage_checkpoint(disk, &root, &mut rng, |[realm, table]| (realm ^ table ^ seed as u8) % 3 + 1 != node.0);
            // No older checkpoint may stand in.
            let older_roots = disk.snapshot_files().into_iter().filter(|file| *file != File::Snapshot(index));
            older_roots.for_each(|file| disk.flip_bit(file, 0, 0));
            world.start_after(node, Nanos::from_millis(rng.below(20)));
        }
        let target_index = Index(world.oracles.commit_index().0 + 20);
        run_until(&mut world, &format!("all members of world {seed} apply new batches"), |world| {
            world.machines.processes().filter(|(_, process)| process.core.apply.applied() > target_index).count() == 3
        });
        damaged_worlds += 1;
    }
    assert!(damaged_worlds >= 6, "{damaged_worlds}");
}
