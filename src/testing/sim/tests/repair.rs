//! Damages the checkpoints of all members at once.

use quorate_api::level::FEATURE_LEVEL;
use quorate_kv::Kv;
use quorate_kv::ops::{self, Op, Put};
use quorate_pipeline::message::{AdminRequest, LossReport, Proposals};
use quorate_tables::Envelope;
use quorate_tables::checkpoint::IndexedLeaf;

use super::*;
use crate::storage::damage::damage_checkpoint;

/// The index of the newest root on all disks, if that is the same.
fn common_checkpoint(world: &World) -> Option<Index> {
    let newest_index = |node| {
        let host = &world.env.cluster[NodeId(node)];
        let index =
            host.replica().filter(|replica| replica.log().base().index.0 > 0)?.snapshot_index();
        (host.disk.snapshot_files().last() == Some(&File::Snapshot(index))).then_some(index)
    };
    newest_index(1).filter(|_| (2..=3).all(|node| newest_index(node) == newest_index(1)))
}

/// Stops all members, and damages their checkpoints at `index`.
fn damage_all(
    world: &mut World,
    index: Index,
    mut is_lost: impl FnMut(NodeId, &IndexedLeaf) -> bool,
) {
    for node in [1, 2, 3].map(NodeId) {
        world.env.kill(node, true);
        let disk = &mut world.env.cluster[node].disk;
        damage_checkpoint(disk, File::Snapshot(index), |leaf| is_lost(node, leaf));
        // No older checkpoint may stand in.
        let older_roots =
            disk.snapshot_files().into_iter().filter(|file| *file != File::Snapshot(index));
        older_roots.for_each(|file| disk.damage_root(file, 0, 0));
    }
}

/// Submits a write of the `kv` realm to node 1, as the first command of an edge that does not
/// exist.
fn submit(world: &mut World, edge_id: u8, op: Op) {
    let process = world.env.cluster[NodeId(1)].process.as_mut().unwrap();
    let origin = quorate_base::Origin::new(NodeId(1), edge_id, process.core.order.replica().boot());
    let mut commands = Vec::new();
    Envelope { realm: Kv::ID, kind: ops::WRITE, origin, sequence: 1, ..Envelope::default() }
        .write(&op.encode(), &mut commands);
    process.edges[0].to_order.send_or_queue(EdgeIn::Proposals(Proposals {
        origin,
        first_sequence: 1,
        count: 1,
        commands,
    }));
    world.env.wake(NodeId(1), Nanos(0));
}

fn on_all(world: &World, condition: impl Fn(&Process) -> bool) -> bool {
    world.env.cluster.processes().filter(|(_, process)| condition(process)).count() == 3
}

fn loss_report(process: &Process) -> LossReport {
    process.core.order.status(Nanos(0)).loss_report
}

/// A put of the lost key races with the discovery of the loss, and crashes race with the drop.
#[test]
#[ignore = "extended: searches dozens of worlds"]
fn members_drop_a_lost_leaf_at_the_same_position() {
    let put =
        |key: u8| Op::Put(Put { key: vec![b'k', key], value: vec![key; 2500], ..Put::default() });
    let key_count = |process: &Process| process.core.apply.machine().realm::<Kv>().counts().0;
    let mut outcomes = [0, 0];
    // Most worlds do not qualify, and any change of timing alters which ones do.
    for seed in 1..=300 {
        if seed > 24 && !outcomes.contains(&0) {
            break;
        }
        let mut world = serving_world(seed);
        let mut rng = Rng::new(seed);
        if world.env.swarm.feature_level < FEATURE_LEVEL || world.env.swarm.has_upgrades {
            continue;
        }
        (0..4).for_each(|key| submit(&mut world, 20 + key, put(key)));
        run_until(&mut world, "the keys exist", |world| {
            on_all(world, |process| key_count(process) == 4)
        });
        let last_index = world.env.oracles.commit_index();
        world.env.defragment(NodeId(1));
        while common_checkpoint(&world) < Some(last_index)
            && world.env.clients.acked_count < 1_000
            && world.step()
        {}
        let Some(index) = common_checkpoint(&world).filter(|index| *index >= last_index) else {
            continue;
        };
        if !on_all(&world, |process| durable_base(process).0 > 0) {
            continue; // A member would rebuild the leaf from its log.
        }
        damage_all(&mut world, index, |_, leaf| leaf.first_key() == b"k\x02");
        (1..=3).for_each(|node| world.env.start_after(NodeId(node), Nanos(0)));
        run_until(&mut world, "all members run", |world| on_all(world, |_| true));
        submit(&mut world, 20, put(2));
        let is_decided = |process: &Process| {
            let is_blocked = loss_report(process).blocked_command.is_some();
            loss_report(process).losses.len() == 1
                && (is_blocked || process.core.apply.applied().0 > index.0 + 100)
        };
        run_until(&mut world, &format!("world {seed} finds the loss"), |world| {
            on_all(world, is_decided) && world.env.cluster.leader().is_some()
        });

        let leader = world.env.cluster.leader().unwrap();
        let process = world.env.cluster[leader].process.as_mut().unwrap();
        let LossReport { losses, blocked_command } = loss_report(process);
        process
            .admin
            .requests
            .send((u64::MAX, AdminRequest::Drop(vec![losses[0].range.clone()], blocked_command)));
        world.env.wake(leader, Nanos(0));
        run_until(&mut world, &format!("world {seed} drops it"), |world| {
            loss_report(process_of(world, leader)).losses.is_empty()
        });
        for node in [1, 2, 3].map(NodeId) {
            (0..rng.below(30)).for_each(|_| _ = world.step());
            world.env.kill(node, false);
            world.env.start_after(node, Nanos::from_millis(rng.below(20)));
        }
        let target_index = Index(world.env.oracles.commit_index().0 + 20);
        run_until(&mut world, &format!("world {seed} serves again"), |world| {
            on_all(world, |process| process.core.apply.applied() > target_index)
        });
        assert!(
            on_all(&world, |process| key_count(process)
                == 3 + u64::from(blocked_command.is_some())),
            "{seed}"
        );
        outcomes[usize::from(blocked_command.is_some())] += 1;
    }
    assert!(outcomes.iter().all(|count| *count > 0), "{outcomes:?}");
}
