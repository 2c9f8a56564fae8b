//! Tests of single failure scenarios, in worlds without other faults.

mod log_reads;
mod repair;
mod snapshots;
mod worlds;

use quorate_base::ports::File;
use quorate_base::{ChangeOutcome, Index, MemberChange, Membership, Nanos, NodeId, Rng};
use quorate_pipeline::message::EdgeIn;
use quorate_replica::Replica;
use quorate_wal as wal;

use crate::disk::DiskOptions;
use crate::faults::{Fault, SwarmConfig};
use crate::host::{CLUSTER, Process, expected_owner};
use crate::net::{self, NetOptions};
use crate::run::run;
use crate::scenario::Scenario;
use crate::world::World;

/// Creates a world with `voter_count` voters, whose only faults are jumps of the wall clock.
fn fault_free_world(seed: u64, voter_count: u8) -> World {
    let mut rng = Rng::new(seed);
    let mut swarm = SwarmConfig::random(&mut rng);
    swarm.voter_count = voter_count;
    swarm.wipeable_node = None;
    swarm.enabled_faults = vec![Fault::WallJump];
    swarm.disk_options = DiskOptions::default();
    swarm.net_options = NetOptions::default();
    swarm.restores_old_disk = false;
    swarm.loses_all_copies = false;
    // The tests wait for their writes, also across a restart of all members.
    swarm.proposal_timeout = Nanos::MAX;
    swarm.fault_count = u64::MAX; // The fault phase then lasts its full ten seconds.
    World::new(seed, swarm, rng)
}

/// Creates a fault-free world with three voters, and runs it until it has served 100 operations.
fn serving_world(seed: u64) -> World {
    let mut world = fault_free_world(seed, 3);
    run_until(&mut world, "clients are served", |world| world.env.clients.acked_count > 100);
    world
}

fn process_of(world: &World, node: NodeId) -> &Process {
    world.env.cluster[node].process.as_ref().expect("the process runs")
}

/// The index of the log's base in the node's superblock.
fn durable_base(process: &Process) -> Index {
    process.core.wal.log().superblock().hard_state.base.index
}

/// Limits the node's disk to its current size plus `free_bytes`.
fn limit_disk(world: &mut World, node: NodeId, free_bytes: u64) {
    let disk = &mut world.env.cluster[node].disk;
    let used_bytes = disk.contents().values().map(|bytes| bytes.len() as u64).sum::<u64>();
    disk.options.capacity = Some(used_bytes + free_bytes);
}

fn run_until(world: &mut World, description: &str, condition: impl Fn(&World) -> bool) {
    while !condition(world) {
        assert!(
            world.step(),
            "the run ended while waiting for: {description}; {:?}",
            world.env.failure()
        );
    }
}

/// Sends a membership change to this node and waits for the result.
fn change_members(world: &mut World, node: NodeId, change: MemberChange) -> ChangeOutcome {
    let process = world.env.cluster[node].process.as_mut().expect("the process runs");
    process.change_results.clear();
    process.edges[0].to_order.send(EdgeIn::MemberChange { tag: 0, change });
    world.env.wake(node, Nanos(0));
    let first_outcome =
        |world: &World| Some(world.env.cluster[node].process.as_ref()?.change_results.first()?.1);
    run_until(world, "the change has a result", |world| first_outcome(world).is_some());
    first_outcome(world).unwrap()
}

/// Checks that a client of a follower learns that its request to remove the leader has succeeded,
/// although the response comes from a node that is no longer a member.
#[test]
fn a_follower_reports_the_removal_of_the_leader() {
    for seed in 1..=4 {
        let mut world = serving_world(seed);
        let leader = world.env.cluster.leader().expect("the cluster has a leader");
        let follower = NodeId(leader.0 % 3 + 1);
        let change = MemberChange::Remove { node: leader };
        assert_eq!(
            change_members(&mut world, follower, change),
            ChangeOutcome::Done,
            "seed {seed}"
        );
    }
}

/// Checks that a new node that reports itself ready can be promoted at once, and does not block the
/// addition of the next node.
#[test]
fn a_ready_learner_can_be_promoted_immediately() {
    let [node_4, node_5] = [4, 5].map(NodeId);
    for (seed, is_voter) in [(1, false), (2, true), (3, false), (4, true)] {
        let mut world = serving_world(seed);
        let address = |node| net::address(node).to_string();
        let add_member =
            |node, is_voter| MemberChange::Add { node, address: address(node), is_voter };
        assert_eq!(
            change_members(&mut world, NodeId(1), add_member(node_4, is_voter)),
            ChangeOutcome::Done
        );
        world.env.cluster[node_4].should_run = true;
        world.env.format(node_4, Membership::default());
        world.env.start_after(node_4, Nanos(0));
        run_until(&mut world, "the node is ready", |world| {
            let Some(process) = &world.env.cluster[node_4].process else { return false };
            let status = process.core.order.status(world.env.now());
            // This is the condition that `/readyz` checks.
            status.serving
                && status.is_bootstrapped
                && status.leader_commit.0.saturating_sub(status.applied.0) <= 100
        });
        let next_change = if is_voter {
            add_member(node_5, false)
        } else {
            MemberChange::Promote { node: node_4 }
        };
        assert_eq!(
            change_members(&mut world, NodeId(2), next_change),
            ChangeOutcome::Done,
            "seed {seed}"
        );
    }
}

/// Checks that a replica whose state differs from that of all others halts with instructions for
/// the operator.
#[test]
fn a_replica_whose_state_differs_is_quarantined() {
    let run_tampered = |seed| {
        let mut world = serving_world(seed);
        world.env.cluster[NodeId(2)]
            .process
            .as_mut()
            .expect("the process runs")
            .core
            .apply
            .tamper();
        world.run();
        world.env.failure().expect("the run fails").to_owned()
    };
    // Try several seeds. If a checkpoint comes before the nodes next compare their digests, the
    // simulator's own check (invariant 10) notices the difference first.
    let error = (7..20)
        .map(run_tampered)
        .find(|error| !error.starts_with("10: "))
        .expect("the nodes notice it");
    for expected in [
        "node 2 halted",
        "this replica's state differs from that of 2 others",
        "quarantined",
        "wipe it",
    ] {
        assert!(error.contains(expected), "{error}");
    }
}

/// Checks that admin commands from removed members that still know the cluster secret are rejected.
/// See the module `impostors`.
#[test]
fn commands_of_removed_members_are_rejected() {
    let mut rejected_count = 0;
    for seed in 1..=5 {
        let run = run(Scenario::Outsiders, seed, false);
        assert_eq!(run.failure, None, "seed {seed}");
        rejected_count += run.stats.admin_commands_rejected;
    }
    assert!(rejected_count > 0, "no admin command was rejected");
}

/// Invariant 34: a leader whose disk fails halts within two election timeouts, and another node
/// takes over.
#[test]
fn a_leader_whose_disk_fails_is_replaced() {
    for seed in 1..=8 {
        let mut world = fault_free_world(seed, 3);
        run_until(&mut world, "clients are served", |world| {
            world.env.clients.acked_count > 100 && world.env.cluster.leader().is_some()
        });
        let old_leader = world.env.cluster.leader().expect("the cluster has a leader");
        world.env.cluster[old_leader].disk.options.is_dead = true;
        let start = world.env.now();
        let election_timeout = Nanos::from_millis(world.env.swarm.election_timeout_ms);
        run_until(&mut world, "the leader halts", |world| world.env.stats.halts == 1);
        assert!(world.env.now().since(start) < Nanos(2 * election_timeout.0), "seed {seed}");
        run_until(&mut world, "another node leads", |world| {
            world.env.cluster.leader().is_some_and(|leader| leader != old_leader)
        });
        assert!(world.env.now().since(start) < Nanos(10 * 2 * election_timeout.0), "seed {seed}");
        assert_eq!(world.env.failure(), None, "seed {seed}");
    }
}

/// Checks that a member that restarts alone, after all members were killed, applies the batches
/// that it knew to be committed. There is no leader that could tell it the commit index.
#[test]
fn an_isolated_member_knows_its_commit_index() {
    for seed in 1..=8 {
        let mut world = serving_world(seed);
        let deadline = world.env.now().plus(Nanos::from_millis(1_000));
        world.env.clients.paused_until = deadline;
        run_until(&mut world, "time passes", |world| world.env.now() > deadline);
        let commit_index = world.env.oracles.commit_index();
        (1..=3).for_each(|id| world.env.kill(NodeId(id), seed % 2 == 0));
        world.env.start_after(NodeId(2), Nanos::from_millis(10));
        let deadline = world.env.now().plus(Nanos::from_millis(500));
        run_until(&mut world, "the node has started", |world| world.env.now() > deadline);
        let applied = process_of(&world, NodeId(2)).core.apply.applied();
        assert!(applied >= commit_index, "seed {seed}: {applied} of {commit_index}");
        assert_eq!(world.env.cluster.leader(), None);
    }
}

/// Checks that the cluster keeps serving writes, and that snapshots do not pile up, if the leader's
/// log stays full. The leader's disk has space for snapshots, but not for another log segment.
#[test]
#[ignore = "slow: fills the logs of three clusters"]
fn a_leader_whose_log_stays_full_is_replaced() {
    for seed in 1..=3 {
        let mut world = fault_free_world(seed, 3);
        run_until(&mut world, "clients are served", |world| {
            world.env.clients.acked_count > 0 && world.env.cluster.leader().is_some()
        });
        let old_leader = world.env.cluster.leader().expect("the cluster has a leader");
        let free_bytes = world.env.swarm.params.segment_bytes - 4096;
        limit_disk(&mut world, old_leader, free_bytes);
        let mut max_snapshots = 0;
        let acked_before = world.env.clients.acked_count;
        while world.step() {
            let snapshot_counts =
                (1..=3).map(|id| world.env.cluster[NodeId(id)].disk.snapshot_files().len());
            max_snapshots = snapshot_counts.fold(max_snapshots, usize::max);
        }
        let served_ops = world.env.clients.acked_count - acked_before;
        assert!(served_ops > 2_000, "seed {seed}: {served_ops} operations in ten seconds");
        assert!(max_snapshots <= 5, "seed {seed}: {max_snapshots} snapshots on a disk");
        assert_eq!(world.env.failure(), None, "seed {seed}");
    }
}

/// Checks that the cluster keeps working if all members restart, one of them with an old copy of
/// its disk. If that member repeated a boot count, the cluster would drop its clients' writes as
/// duplicates.
#[test]
fn an_old_disk_copy_is_accepted_after_all_nodes_restart() {
    let serve_clients = |world: &mut World| {
        let target_acks = world.env.clients.acked_count + 60;
        run_until(world, "clients are served", |world| world.env.clients.acked_count > target_acks);
    };
    for seed in 1..=6 {
        let mut world = fault_free_world(seed, 3);
        // Require no further faults or crashes, so that the fault phase ends once enough operations
        // are acknowledged.
        world.env.swarm.fault_count = 0;
        world.env.stats.crashes = 1;
        serve_clients(&mut world);
        let disk_image = world.env.cluster[NodeId(2)].disk.capture_image();
        world.env.kill(NodeId(2), false);
        world.env.start_after(NodeId(2), Nanos::from_millis(10));
        serve_clients(&mut world);
        // Restoring the old copy would otherwise destroy one of the only two copies of a committed
        // batch.
        run_until(&mut world, "both other nodes have the log of node 2", |world| {
            let replicas = [1, 2, 3].map(|id| world.env.cluster[NodeId(id)].replica());
            let [Some(one), Some(two), Some(three)] = replicas else { return false };
            one.durable().min(three.durable()) >= two.last_index()
        });
        (1..=3).for_each(|id| world.env.kill(NodeId(id), true));
        world.env.oracles.forget(NodeId(2));
        world.env.end_trace_check();
        world.env.cluster[NodeId(2)].disk.restore(disk_image);
        (1..=3).for_each(|id| world.env.start_after(NodeId(id), Nanos::from_millis(10)));
        serve_clients(&mut world);
        world.run();
        assert_eq!(world.env.failure(), None, "seed {seed}");
    }
}

/// Checks that leadership does not keep moving between nodes if none of their disks has space for
/// another file.
#[test]
fn leadership_is_stable_when_all_disks_are_full() {
    for seed in 1..=3 {
        let mut world = fault_free_world(seed, 3);
        run_until(&mut world, "clients are served", |world| {
            world.env.clients.acked_count > 0 && world.env.cluster.leader().is_some()
        });
        (1..=3).for_each(|id| limit_disk(&mut world, NodeId(id), 0));
        run_until(&mut world, "all logs are full", |world| {
            world.env.cluster.replicas().all(Replica::is_log_full)
        });
        // A transfer may have begun while the last node still had space.
        let settled_at = world.env.now().plus(Nanos::from_millis(100));
        run_until(&mut world, "that transfer ends", |world| world.env.now() > settled_at);
        let highest_epoch =
            |world: &World| world.env.cluster.replicas().map(Replica::promised).max();
        let epoch_before = highest_epoch(&world);
        let deadline = world.env.now().plus(Nanos::from_millis(5_000));
        let rejected_count = world.env.stats.rejected_disk_full;
        run_until(&mut world, "time passes", |world| world.env.now() > deadline);
        assert_eq!(
            (highest_epoch(&world), world.env.failure()),
            (epoch_before, None),
            "seed {seed}"
        );
        assert!(
            world.env.stats.rejected_disk_full > rejected_count,
            "seed {seed}: no write was rejected"
        );
    }
}

/// Checks that a node reports the election deadlock if one node has lost a batch, another has lost
/// the snapshot that covers it, and the third never had either. Each loss alone is repairable, but
/// the combination is not.
#[test]
fn a_cluster_without_an_electable_node_reports_it() {
    let [log_holder, snapshot_holder, lagging_node] = [1, 2, 3].map(NodeId);
    let (mut world, lost_index) = (1..50)
        .find_map(|seed| world_with_data_loss(seed, [log_holder, snapshot_holder, lagging_node]))
        .expect("one of the seeds is suitable");
    world.run();
    assert_eq!(world.env.failure(), None);
    assert_eq!((world.env.stats.election_deadlocks, world.env.cluster.leader()), (1, None));
    let report = world
        .env
        .cluster
        .replicas()
        .find_map(Replica::election_deadlock)
        .expect("a node reports the deadlock");
    let fragments = [
        format!("node {log_holder} has lost batch {lost_index}"),
        format!("node {snapshot_holder} has lost the checkpoint"),
        format!("the log of node {lagging_node} ends"),
    ];
    assert!(fragments.iter().all(|expected| report.contains(expected)), "{report}");
}

/// Builds a world in which `log_holder` has lost a batch, `snapshot_holder` has lost the snapshot
/// that covers it, and `lagging_node` never had either. Restarts the nodes, and returns the world
/// and the batch's index. Returns `None` unless `log_holder` ends up with an older base than
/// `snapshot_holder`.
fn world_with_data_loss(
    seed: u64,
    [log_holder, snapshot_holder, lagging_node]: [NodeId; 3],
) -> Option<(World, Index)> {
    let mut world = fault_free_world(seed, 3);
    run_until(&mut world, "clients are served", |world| {
        world.env.clients.acked_count > 100 && world.env.cluster.leader().is_some()
    });
    world.env.kill(lagging_node, false); // A power loss could tear the node's last batches.
    let lagging_last_index = world.env.cluster[snapshot_holder].replica()?.last_index();
    world.env.cluster[log_holder].disk.options.latency_factor = 20;
    let base_of = |world: &World, node| durable_base(process_of(world, node));
    run_until(&mut world, "the two nodes must have different bases", |world| {
        base_of(world, log_holder) > lagging_last_index
            && base_of(world, snapshot_holder) > base_of(world, log_holder)
    });
    let lost_index = base_of(&world, snapshot_holder);
    let location =
        world.env.cluster[log_holder].process.as_ref()?.core.wal.log().location(lost_index)?;
    world.env.kill(log_holder, true);
    world.env.kill(snapshot_holder, true);
    let disk = &mut world.env.cluster[log_holder].disk;
    disk.options.latency_factor = 1;
    let recovery = wal::examine(disk, &world.env.swarm.params, expected_owner(log_holder)).ok()?;
    let is_present = recovery.log.slot(lost_index).is_some_and(|slot| slot.is_present());
    disk.flip_bit(File::Segment(location.file), location.body_offset(), 0);
    // Damage the newer snapshots too, since any of them would repair the loss.
    for (node, from) in [
        (log_holder, recovery.superblock.hard_state.base.index.next()),
        (snapshot_holder, Index(0)),
    ] {
        let disk = &mut world.env.cluster[node].disk;
        let newer_files =
            disk.snapshot_files().into_iter().filter(|file| file.snapshot_index() >= Some(from));
        newer_files.for_each(|file| disk.damage_root(file, 0, 0));
    }
    [log_holder, snapshot_holder, lagging_node]
        .into_iter()
        .for_each(|node| world.env.start_after(node, Nanos::from_millis(10)));
    (recovery.superblock.hard_state.base.index < lost_index && is_present)
        .then_some((world, lost_index))
}

/// A single member may skip a lost batch that its checkpoint covers. No checkpoint may therefore
/// cover a membership change that the superblock lacks.
#[test]
fn a_single_voter_saves_a_membership_change_before_it_applies_it() {
    let [node, learner] = [1, 2].map(NodeId);
    for seed in 1..=4 {
        let mut world = fault_free_world(seed, 1);
        run_until(&mut world, "clients are served", |world| world.env.clients.acked_count > 100);
        let change = MemberChange::Add {
            node: learner,
            address: net::address(learner).to_string(),
            is_voter: false,
        };
        world.env.cluster[node].process.as_mut().unwrap().edges[0]
            .to_order
            .send(EdgeIn::MemberChange { tag: 0, change });
        run_until(&mut world, "the change is applied", |world| {
            let process = process_of(world, node);
            process
                .replica()
                .log()
                .config_for(process.core.apply.applied())
                .1
                .member(learner)
                .is_some()
        });
        world.env.kill(node, true);
        let recovery = wal::examine(
            &mut world.env.cluster[node].disk,
            &world.env.swarm.params,
            expected_owner(node),
        )
        .unwrap();
        assert!(recovery.superblock.hard_state.config.member(learner).is_some(), "seed {seed}");
    }
}
