//! Tests of single failure scenarios, in worlds without other faults.

mod snapshots;
mod worlds;

use quorate_base::ports::File;
use quorate_base::{Index, MemberChange, Membership, Nanos, NodeId, Rng, Verdict};
use quorate_journal::{self as journal, ExpectedOwner};
use quorate_pipeline::message::EdgeIn;

use crate::disk::DiskOptions;
use crate::faults::{Fault, SwarmConfig};
use crate::machine::CLUSTER;
use crate::net::{self, NetOptions};
use crate::run::{Scenario, run};
use crate::world::World;

/// A world with three voters whose only faults are jumps of the wall clock.
fn fault_free_world(seed: u64) -> World {
    fault_free_world_with(seed, 3)
}

fn fault_free_world_with(seed: u64, voters: u8) -> World {
    let mut rng = Rng::new(seed);
    let mut swarm = SwarmConfig::random(&mut rng);
    (swarm.voters, swarm.wipeable_node, swarm.enabled_faults) = (voters, None, vec![Fault::WallJump]);
    (swarm.disk_options, swarm.net_options) = (DiskOptions::default(), NetOptions::default());
    (swarm.restores_old_disk, swarm.loses_all_copies) = (false, false);
    swarm.fault_count = u64::MAX; // The fault phase then lasts its full ten seconds.
    World::from_swarm(seed, swarm, rng)
}

fn run_until(world: &mut World, description: &str, condition: impl Fn(&World) -> bool) {
    while !condition(world) {
        assert!(world.step(), "the run ended while waiting for: {description}; {:?}", world.failure);
    }
}

/// Sends a membership change to this node and waits for the result.
fn change_members(world: &mut World, node: NodeId, change: MemberChange) -> Verdict {
    let process = world.machine(node).process.as_mut().expect("the process runs");
    process.change_results.clear();
    process.edges[0].to_order.send(EdgeIn::MemberChange { tag: 0, change });
    world.wake(node, Nanos(0));
    let verdicts = |world: &World| {
        let process = world.machines[usize::from(node.0) - 1].process.as_ref();
        process.map(|process| process.change_results.clone()).unwrap_or_default()
    };
    run_until(world, "the change has an answer", |world| !verdicts(world).is_empty());
    verdicts(world)[0].1
}

/// Regression: the removed leader's response was lost or ignored. The change succeeded, but after five seconds the client
/// received "outcome unknown".
#[test]
fn a_follower_reports_the_removal_of_the_leader() {
    for seed in 1..=4 {
        let mut world = fault_free_world(seed);
        run_until(&mut world, "clients are served", |world| world.clients.acked > 100);
        let leader = world.leader().expect("it serves");
        let other = NodeId(leader.0 % 3 + 1);
        assert_eq!(
            change_members(&mut world, other, MemberChange::Remove { node: leader }),
            Verdict::Done,
            "seed {seed}"
        );
    }
}

/// Regression: for a moment after a new node reported ready, it could not be promoted and blocked the addition of the next node.
#[test]
fn a_learner_that_is_ready_can_vote_at_once() {
    let [fourth, fifth] = [4, 5].map(NodeId);
    for (seed, is_voter) in [(1, false), (2, true), (3, false), (4, true)] {
        let mut world = fault_free_world(seed);
        run_until(&mut world, "clients are served", |world| world.clients.acked > 100);
        let address = |node| net::address(node).to_string();
        let add = |node, is_voter| MemberChange::Add { node, address: address(node), is_voter };
        assert_eq!(change_members(&mut world, NodeId(1), add(fourth, is_voter)), Verdict::Done);
        world.machine(fourth).should_run = true;
        world.format(fourth, Membership::default());
        world.start_after(fourth, Nanos(0));
        run_until(&mut world, "the node is ready", |world| {
            let status = world.machines[3].process.as_ref().map(|process| process.core.order.status(world.now));
            // The same condition as in `/readyz`.
            status
                .is_some_and(|s| s.serving && s.is_bootstrapped && s.leader_commit.0.saturating_sub(s.applied.0) <= 100)
        });
        let next = if is_voter { add(fifth, false) } else { MemberChange::Promote { node: fourth } };
        assert_eq!(change_members(&mut world, NodeId(2), next), Verdict::Done, "seed {seed}");
    }
}

/// A replica whose state differs from all others halts with instructions for the operator.
#[test]
fn a_replica_whose_state_differs_is_quarantined() {
    let run_tampered = |seed| {
        let mut world = fault_free_world(seed);
        run_until(&mut world, "clients are served", |world| world.clients.acked > 100);
        world.machine(NodeId(2)).process.as_mut().expect("the process runs").core.apply.tamper();
        while world.step() {}
        world.failure.expect("it stops")
    };
    // Try several seeds. If a checkpoint comes before the nodes next compare their digests, the simulator's own check
    // (invariant 10) notices the difference first.
    let error = (7..20).map(run_tampered).find(|error| !error.starts_with("10: ")).expect("the nodes notice it");
    for expected in ["node 2 halted", "this replica's state differs from that of 2 others", "quarantined", "wipe it"] {
        assert!(error.contains(expected), "{error}");
    }
}

/// Removed members that still know the secret send admin commands and impersonate members. See `impostors`.
#[test]
fn commands_of_removed_members_are_rejected() {
    let mut rejected = 0;
    for seed in 1..=5 {
        let run = run(Scenario::Outsiders, seed, false);
        assert_eq!(run.failure, None, "seed {seed}");
        rejected += run.stats.admin_commands_rejected;
    }
    assert!(rejected > 0, "no admin command was rejected");
}

/// Invariant 34: a leader that cannot write steps down within one election timeout and reports the failure.
#[test]
fn a_leader_whose_disk_fails_hands_over() {
    for seed in 1..=8 {
        let mut world = fault_free_world(seed);
        run_until(&mut world, "clients are served", |world| world.clients.acked > 100 && world.leader().is_some());
        let old_leader = world.leader().expect("just seen");
        world.machine(old_leader).disk.options.is_dead = true;
        let start = world.now;
        let election_timeout = Nanos::from_millis(world.swarm.election_timeout_ms);
        run_until(&mut world, "it stops with its disk", |world| world.stats.halts == 1);
        assert!(world.now.since(start) < Nanos(2 * election_timeout.0), "seed {seed}");
        run_until(&mut world, "another leads", |world| world.leader().is_some_and(|leader| leader != old_leader));
        assert!(world.now.since(start) < Nanos(10 * 2 * election_timeout.0), "seed {seed}");
        assert_eq!(world.failure, None, "seed {seed}");
    }
}

/// All members are killed and one restarts. It must apply the batches that it knew to be committed, even without a leader.
/// Regression: it knew only the commit index of the last election, and showed an empty state.
#[test]
fn an_isolated_member_knows_its_commit_index() {
    for seed in 1..=8 {
        let mut world = fault_free_world(seed);
        run_until(&mut world, "clients are served", |world| world.clients.acked > 100);
        let deadline = world.now.plus(Nanos::from_millis(1_000));
        world.quiet_until = deadline;
        run_until(&mut world, "time passes", |world| world.now > deadline);
        let committed = world.oracles.commit_index();
        (1..=3).for_each(|id| world.kill(NodeId(id), seed % 2 == 0));
        world.start_after(NodeId(2), Nanos::from_millis(10));
        let deadline = world.now.plus(Nanos::from_millis(500));
        run_until(&mut world, "it has started", |world| world.now > deadline);
        let process = world.machine(NodeId(2)).process.as_ref().expect("the process runs");
        let applied = process.core.apply.applied();
        assert!(applied >= committed, "seed {seed}: {applied} of {committed}");
        assert_eq!(world.leader(), None);
    }
}

/// Regression: the disk had space for snapshots but not for a third segment, so the log stayed full. The leader accepted no
/// writes, did not step down, and triggered one snapshot after another. Its followers kept all these snapshots.
#[test]
#[ignore = "slow: fills the logs of three clusters"]
fn a_leader_whose_log_stays_full_hands_over() {
    for seed in 1..=3 {
        let mut world = fault_free_world(seed);
        run_until(&mut world, "clients are served", |world| world.clients.acked > 0 && world.leader().is_some());
        let old_leader = world.leader().expect("just seen");
        let segment = world.swarm.params.segment_bytes;
        let disk = &mut world.machine(old_leader).disk;
        let used_bytes = disk.contents().values().map(|bytes| bytes.len() as u64).sum::<u64>();
        disk.options.capacity = Some(used_bytes + segment - 4096);
        let snapshot_count = |world: &World, node: NodeId| {
            let files = world.machines[usize::from(node.0) - 1].disk.contents().keys();
            files.filter(|file| file.snapshot_index().is_some()).count()
        };
        let (mut max_snapshots, served) = (0, world.clients.acked);
        while world.step() {
            max_snapshots =
                max_snapshots.max((1..=3).map(|id| snapshot_count(&world, NodeId(id))).max().unwrap_or_default());
        }
        let served = world.clients.acked - served;
        assert!(served > 2_000, "seed {seed}: {served} operations in ten seconds");
        assert!(max_snapshots <= 5, "seed {seed}: {max_snapshots} snapshots on a disk");
        assert_eq!(world.failure, None, "seed {seed}");
    }
}

/// All members restart, one with an old copy of its disk. Regression: that member repeated a boot count, so the cluster dropped
/// its clients' writes as duplicates.
#[test]
fn an_old_disk_copy_is_accepted_after_all_nodes_restart() {
    let serve = |world: &mut World| {
        let target = world.clients.acked + 60;
        run_until(world, "clients are served", |world| world.clients.acked > target);
    };
    for seed in 1..=6 {
        let mut world = fault_free_world(seed);
        (world.swarm.fault_count, world.stats.crashes) = (0, 1); // End the fault phase after enough responses.
        serve(&mut world);
        let copy = world.machine(NodeId(2)).disk.capture_image();
        world.kill(NodeId(2), false);
        world.start_after(NodeId(2), Nanos::from_millis(10));
        serve(&mut world);
        // The restore would lose a batch that only node 2 and one other node have stored.
        run_until(&mut world, "both other nodes have the log of node 2", |world| {
            let replicas = [0, 1, 2].map(|position| world.machines[position].replica());
            matches!(replicas, [Some(one), Some(two), Some(three)] if one.durable().min(three.durable()) >= two.last_index())
        });
        (1..=3).for_each(|id| world.kill(NodeId(id), true));
        world.oracles.forget(NodeId(2));
        world.machine(NodeId(2)).disk.restore(copy);
        (1..=3).for_each(|id| world.start_after(NodeId(id), Nanos::from_millis(10)));
        serve(&mut world);
        world.run();
        assert_eq!(world.failure, None, "seed {seed}");
    }
}

/// No disk has space for another file. Regression: leadership moved between the equally full nodes once a second.
#[test]
fn leadership_is_stable_when_all_disks_are_full() {
    for seed in 1..=3 {
        let mut world = fault_free_world(seed);
        run_until(&mut world, "clients are served", |world| world.clients.acked > 0 && world.leader().is_some());
        for id in 1..=3 {
            let disk = &mut world.machine(NodeId(id)).disk;
            let used_bytes = disk.contents().values().map(|bytes| bytes.len() as u64).sum::<u64>();
            disk.options.capacity = Some(used_bytes);
        }
        let is_full = |world: &World| {
            world.machines.iter().filter_map(|machine| machine.replica()).all(|replica| replica.is_log_full())
        };
        run_until(&mut world, "all logs are full", is_full);
        let epoch = |world: &World| world.machines.iter().filter_map(|m| Some(m.replica()?.promised())).max();
        let (before, deadline) = (epoch(&world), world.now.plus(Nanos::from_millis(5_000)));
        let rejected = world.stats.rejected_disk_full;
        run_until(&mut world, "time passes", |world| world.now > deadline);
        assert_eq!((epoch(&world), &world.failure), (before, &None), "seed {seed}");
        assert!(world.stats.rejected_disk_full > rejected, "seed {seed}: no write was rejected");
    }
}

/// One node loses a batch, another loses the snapshot that covers it, and the third never had either. Each loss alone is
/// repairable, but the combination is not. Regression: no node halted, so none reported the problem.
#[test]
fn a_cluster_without_an_electable_node_reports_it() {
    let [log_holder, snapshot_holder, laggard] = [1, 2, 3].map(NodeId);
    let (mut world, lost_index) =
        (1..50).find_map(|seed| world_with_data_loss(seed, [log_holder, snapshot_holder, laggard])).expect("one fits");
    while world.step() {}
    assert_eq!(world.failure, None);
    assert_eq!((world.stats.election_deadlocks, world.leader()), (1, None));
    let report = world.machines.iter().find_map(|machine| machine.replica()?.election_deadlock()).expect("counted");
    let fragments = [
        format!("node {log_holder} has lost batch {lost_index}"),
        format!("node {snapshot_holder} has lost the checkpoint"),
        format!("the log of node {laggard} ends"),
    ];
    assert!(fragments.iter().all(|expected| report.contains(expected)), "{report}");
}

/// Builds a world in which `log_holder` has lost a batch, `snapshot_holder` has lost the snapshot that covers it, and `laggard`
/// never had either. Restarts the nodes, and returns the world and the batch's index. Returns `None` unless `log_holder` ends up
/// with an older base than `snapshot_holder`.
fn world_with_data_loss(seed: u64, [log_holder, snapshot_holder, laggard]: [NodeId; 3]) -> Option<(World, Index)> {
    let mut world = fault_free_world(seed);
    run_until(&mut world, "clients are served", |world| world.clients.acked > 100 && world.leader().is_some());
    world.kill(laggard, false); // No power loss, which could tear the node's last batches.
    let index_of = |node: NodeId| usize::from(node.0) - 1;
    let laggard_last = world.machines[index_of(snapshot_holder)].replica()?.last_index();
    world.machine(log_holder).disk.options.latency_factor = 20;
    let base = |world: &World, node| {
        let store = &world.machines[index_of(node)].process.as_ref().expect("the process runs").core.store;
        store.log().superblock().hard_state.base.index
    };
    run_until(&mut world, "the two nodes must have different bases", |world| {
        base(world, log_holder) > laggard_last && base(world, snapshot_holder) > base(world, log_holder)
    });
    let lost_index = base(&world, snapshot_holder);
    let location = world.machines[index_of(log_holder)].process.as_ref()?.core.store.log().location(lost_index)?;
    world.kill(log_holder, true);
    world.kill(snapshot_holder, true);
    let owner = ExpectedOwner { cluster: Some(CLUSTER), node: Some(log_holder) };
    let params = world.swarm.params;
    let disk = &mut world.machine(log_holder).disk;
    disk.options.latency_factor = 1;
    let recovery = journal::examine(disk, &params, owner).ok()?;
    let is_present = recovery.log.slot(lost_index).is_some_and(|slot| slot.is_present());
    disk.flip_bit(File::Segment(location.file), location.body_offset(), 0);
    // Damage the newer snapshots too, since any of them would repair the loss.
    for (node, from) in [(log_holder, recovery.superblock.hard_state.base.index.next()), (snapshot_holder, Index(0))] {
        let disk = &mut world.machine(node).disk;
        let files: Vec<File> = disk.contents().keys().copied().collect();
        let newer = files.into_iter().filter(|file| file.snapshot_index().is_some_and(|index| index >= from));
        newer.for_each(|file| disk.flip_bit(file, 0, 0));
    }
    [log_holder, snapshot_holder, laggard].into_iter().for_each(|node| world.start_after(node, Nanos::from_millis(10)));
    (recovery.superblock.hard_state.base.index < lost_index && is_present).then_some((world, lost_index))
}
