//! Tests of single failure scenarios, in worlds without other faults.

mod snapshots;

use quorate_base::ports::File;
use quorate_base::{Index, MemberChange, Membership, Nanos, NodeId, Rng, Verdict};
use quorate_journal::{self as journal, Expect};
use quorate_pipeline::parcel::EdgeIn;

use crate::disk::Habits;
use crate::faults::{Fault, Swarm};
use crate::machine::CLUSTER;
use crate::net::{self, Weather};
use crate::run::{Scheme, run};
use crate::world::World;

/// A world with three voters whose only faults are jumps of the wall clock.
fn calm(seed: u64) -> World {
    calm_of(seed, 3)
}

fn calm_of(seed: u64, voters: u8) -> World {
    let mut rng = Rng::new(seed);
    let mut swarm = Swarm::draw(&mut rng);
    (swarm.voters, swarm.cursed, swarm.kinds) = (voters, None, vec![Fault::WallJump]);
    (swarm.habits, swarm.weather) = (Habits::default(), Weather::default());
    (swarm.puts_back, swarm.is_doomed) = (false, false);
    swarm.faults = u64::MAX; // The storm then lasts its full ten seconds.
    World::of(seed, swarm, rng)
}

fn until(world: &mut World, what: &str, is_so: impl Fn(&World) -> bool) {
    while !is_so(world) {
        assert!(world.step(), "the run ended, and still not: {what}; {:?}", world.failure);
    }
}

/// Sends a membership change to this node and waits for the result.
fn change(world: &mut World, node: NodeId, change: MemberChange) -> Verdict {
    let process = world.machine(node).process.as_mut().expect("the process runs");
    process.verdicts.clear();
    process.edges[0].to_order.send(EdgeIn::Change { tag: 0, change });
    world.wake(node, Nanos(0));
    let verdicts = |world: &World| {
        let process = world.machines[usize::from(node.0) - 1].process.as_ref();
        process.map(|process| process.verdicts.clone()).unwrap_or_default()
    };
    until(world, "the change has an answer", |world| !verdicts(world).is_empty());
    verdicts(world)[0].1
}

/// Regression: the removed leader's response was lost or ignored. The change succeeded, but after five seconds the client
/// received "outcome unknown".
#[test]
fn a_follower_reports_the_removal_of_the_leader() {
    for seed in 1..=4 {
        let mut world = calm(seed);
        until(&mut world, "clients are served", |world| world.clients.acked > 100);
        let leader = world.leader().expect("it serves");
        let other = NodeId(leader.0 % 3 + 1);
        assert_eq!(
            change(&mut world, other, MemberChange::Remove { node: leader }),
            Verdict::Done,
            "seed {seed}"
        );
    }
}

/// Regression: for a moment after a new node reported ready, it could not be promoted and blocked the addition of the next node.
#[test]
fn a_learner_that_is_ready_can_vote_at_once() {
    let [fourth, fifth] = [4, 5].map(NodeId);
    for (seed, votes) in [(1, false), (2, true), (3, false), (4, true)] {
        let mut world = calm(seed);
        until(&mut world, "clients are served", |world| world.clients.acked > 100);
        let address = |node| net::address(node).to_string();
        let add = |node, votes| MemberChange::Add { node, address: address(node), votes };
        assert_eq!(change(&mut world, NodeId(1), add(fourth, votes)), Verdict::Done);
        world.machine(fourth).wanted = true;
        world.format(fourth, Membership::default());
        world.start_after(fourth, Nanos(0));
        until(&mut world, "the node is ready", |world| {
            let status =
                world.machines[3].process.as_ref().map(|process| process.core.order.status(world.now));
            // The same condition as in `/readyz`.
            status.is_some_and(|s| s.serving && s.founded && s.decided.0.saturating_sub(s.applied.0) <= 100)
        });
        let next = if votes { add(fifth, false) } else { MemberChange::Promote { node: fourth } };
        assert_eq!(change(&mut world, NodeId(2), next), Verdict::Done, "seed {seed}");
    }
}

/// A replica whose state differs from all others halts with instructions for the operator.
#[test]
fn a_replica_whose_state_differs_is_quarantined() {
    let tampered = |seed| {
        let mut world = calm(seed);
        until(&mut world, "clients are served", |world| world.clients.acked > 100);
        world.machine(NodeId(2)).process.as_mut().expect("the process runs").core.apply.tamper();
        while world.step() {}
        world.failure.expect("it stops")
    };
    // If a checkpoint comes before the next comparison of digests, invariant 10 notices the difference first.
    let why = (7..20).map(tampered).find(|why| !why.starts_with("10: ")).expect("the nodes notice it");
    for word in
        ["node 2 halts", "this replica's state differs from that of 2 others", "quarantined", "wipe it"]
    {
        assert!(why.contains(word), "{why}");
    }
}

/// Removed members that still have the secret send orders and impersonate members. See `impostors`.
#[test]
fn orders_of_removed_members_are_refused() {
    let mut refused = 0;
    for seed in 1..=5 {
        let run = run(Scheme::Strangers, seed, false);
        assert_eq!(run.failure, None, "seed {seed}");
        refused += run.tally.orders_refused;
    }
    assert!(refused > 0, "no order was refused");
}

/// Invariant 34: a leader that cannot write steps down within one election timeout and reports the failure.
#[test]
fn a_leader_whose_disk_fails_hands_over() {
    for seed in 1..=8 {
        let mut world = calm(seed);
        until(&mut world, "clients are served", |world| {
            world.clients.acked > 100 && world.leader().is_some()
        });
        let old = world.leader().expect("just seen");
        world.machine(old).disk.habits.dead = true;
        let since = world.now;
        let patience = Nanos::from_millis(world.swarm.patience_ms);
        until(&mut world, "it stops with its disk", |world| world.tally.halts == 1);
        assert!(world.now.since(since) < Nanos(2 * patience.0), "seed {seed}");
        until(&mut world, "another leads", |world| world.leader().is_some_and(|leader| leader != old));
        assert!(world.now.since(since) < Nanos(10 * 2 * patience.0), "seed {seed}");
        assert_eq!(world.failure, None, "seed {seed}");
    }
}

/// All members are killed and one restarts. It must apply the batches that it knew to be committed, even without a leader.
/// Regression: it knew only the commit index of the last election, and showed an empty state.
#[test]
fn an_isolated_member_knows_its_commit_index() {
    for seed in 1..=8 {
        let mut world = calm(seed);
        until(&mut world, "clients are served", |world| world.clients.acked > 100);
        let then = world.now.plus(Nanos::from_millis(1_000));
        world.quiet_until = then;
        until(&mut world, "time passes", |world| world.now > then);
        let decided = world.oracles.decided();
        (1..=3).for_each(|id| world.kill(NodeId(id), seed % 2 == 0));
        world.start_after(NodeId(2), Nanos::from_millis(10));
        let then = world.now.plus(Nanos::from_millis(500));
        until(&mut world, "it has started", |world| world.now > then);
        let process = world.machine(NodeId(2)).process.as_ref().expect("the process runs");
        let applied = process.core.apply.applied();
        assert!(applied >= decided, "seed {seed}: {applied} of {decided}");
        assert_eq!(world.leader(), None);
    }
}

/// Regression: the disk had room for snapshots but not for a third segment, so the log stayed full. The leader accepted no
/// writes, did not step down, and triggered one snapshot after another. Its followers kept them all.
#[test]
fn a_leader_whose_log_stays_full_hands_over() {
    for seed in 1..=3 {
        let mut world = calm(seed);
        until(&mut world, "clients are served", |world| world.clients.acked > 0 && world.leader().is_some());
        let old = world.leader().expect("just seen");
        let segment = world.swarm.params.segment_bytes;
        let disk = &mut world.machine(old).disk;
        let taken = disk.platter().values().map(|bytes| bytes.len() as u64).sum::<u64>();
        disk.habits.capacity = Some(taken + segment - 4096);
        let of = |world: &World, node: NodeId| {
            let files = world.machines[usize::from(node.0) - 1].disk.platter().keys();
            files.filter(|file| file.snapshot().is_some()).count()
        };
        let (mut most, served) = (0, world.clients.acked);
        while world.step() {
            most = most.max((1..=3).map(|id| of(&world, NodeId(id))).max().unwrap_or_default());
        }
        let served = world.clients.acked - served;
        assert!(served > 2_000, "seed {seed}: {served} operations in ten seconds");
        assert!(most <= 5, "seed {seed}: {most} snapshots on a disk");
        assert_eq!(world.failure, None, "seed {seed}");
    }
}

/// All members restart, one with an old copy of its disk. Regression: that member repeated a boot count, so the cluster dropped
/// its clients' writes as duplicates.
#[test]
fn an_old_disk_copy_is_accepted_after_all_nodes_restart() {
    let serve = |world: &mut World| {
        let wanted = world.clients.acked + 60;
        until(world, "clients are served", |world| world.clients.acked > wanted);
    };
    for seed in 1..=6 {
        let mut world = calm(seed);
        (world.swarm.faults, world.tally.crashes) = (0, 1); // End the storm after enough responses.
        serve(&mut world);
        let copy = world.machine(NodeId(2)).disk.copy();
        world.kill(NodeId(2), false);
        world.start_after(NodeId(2), Nanos::from_millis(10));
        serve(&mut world);
        (1..=3).for_each(|id| world.kill(NodeId(id), true));
        world.oracles.forget(NodeId(2));
        world.machine(NodeId(2)).disk.put_back(copy);
        (1..=3).for_each(|id| world.start_after(NodeId(id), Nanos::from_millis(10)));
        serve(&mut world);
        world.run();
        assert_eq!(world.failure, None, "seed {seed}");
    }
}

/// No disk has room for another file. Regression: leadership moved between the equally full nodes once a second.
#[test]
fn a_leader_stays_where_all_disks_are_full() {
    for seed in 1..=3 {
        let mut world = calm(seed);
        until(&mut world, "clients are served", |world| world.clients.acked > 0 && world.leader().is_some());
        for id in 1..=3 {
            let disk = &mut world.machine(NodeId(id)).disk;
            let taken = disk.platter().values().map(|bytes| bytes.len() as u64).sum::<u64>();
            disk.habits.capacity = Some(taken);
        }
        let is_full = |world: &World| {
            world.machines.iter().filter_map(|machine| machine.replica()).all(|replica| replica.is_full())
        };
        until(&mut world, "all logs are full", is_full);
        let epoch = |world: &World| world.machines.iter().filter_map(|m| Some(m.replica()?.promised())).max();
        let (before, then) = (epoch(&world), world.now.plus(Nanos::from_millis(5_000)));
        let refused = world.tally.refused_full;
        until(&mut world, "time passes", |world| world.now > then);
        assert_eq!((epoch(&world), &world.failure), (before, &None), "seed {seed}");
        assert!(world.tally.refused_full > refused, "seed {seed}: clients are told nothing");
    }
}

/// One node loses a batch, another loses the snapshot that covers it, and the third never had either. Each loss alone is
/// repairable, but the combination is not. Regression: no node halted, so none reported the problem.
#[test]
fn a_cluster_without_an_electable_node_reports_it() {
    let [holder, saver, late] = [1, 2, 3].map(NodeId);
    let (mut world, lost) = (1..50).find_map(|seed| bereft(seed, [holder, saver, late])).expect("one fits");
    while world.step() {}
    assert_eq!(world.failure, None);
    assert_eq!((world.tally.impasses, world.leader()), (1, None));
    let said = world.machines.iter().find_map(|machine| machine.replica()?.impasse()).expect("counted");
    let words = [
        format!("node {holder} has lost batch {lost}"),
        format!("node {saver} has lost the snapshot"),
        format!("the log of node {late} ends"),
    ];
    assert!(words.iter().all(|word| said.contains(word)), "{said}");
}

/// Builds the scenario above and restarts the nodes. Returns `None` unless `holder` ends up with an older base than `saver`.
fn bereft(seed: u64, [holder, saver, late]: [NodeId; 3]) -> Option<(World, Index)> {
    let mut world = calm(seed);
    until(&mut world, "clients are served", |world| world.clients.acked > 100 && world.leader().is_some());
    world.kill(late, false); // A loss of power could tear its last batches.
    let place = |node: NodeId| usize::from(node.0) - 1;
    let ended = world.machines[place(saver)].replica()?.last();
    world.machine(holder).disk.habits.slowness = 20;
    let base = |world: &World, node| {
        let store = &world.machines[place(node)].process.as_ref().expect("the process runs").core.store;
        store.log().sup().marks.base.index
    };
    until(&mut world, "one stands on a later snapshot than the other", |world| {
        base(world, holder) > ended && base(world, saver) > base(world, holder)
    });
    let lost = base(&world, saver);
    let lies = world.machines[place(holder)].process.as_ref()?.core.store.log().place(lost)?;
    world.kill(holder, true);
    world.kill(saver, true);
    let expect = Expect { cluster: Some(CLUSTER), node: Some(holder) };
    let params = world.swarm.params;
    let disk = &mut world.machine(holder).disk;
    disk.habits.slowness = 1;
    let found = journal::examine(disk, &params, expect).ok()?;
    let whole = found.log.slot(lost).is_some_and(|slot| slot.is_present());
    disk.flip(File::Segment(lies.file), lies.body_offset(), 0);
    // Damage the newer snapshots too, since any of them would repair the loss.
    for (node, from) in [(holder, found.sup.marks.base.index.next()), (saver, Index(0))] {
        let disk = &mut world.machine(node).disk;
        let files: Vec<File> = disk.platter().keys().copied().collect();
        let newer = files.into_iter().filter(|file| file.snapshot().is_some_and(|index| index >= from));
        newer.for_each(|file| disk.flip(file, 0, 0));
    }
    [holder, saver, late].into_iter().for_each(|node| world.start_after(node, Nanos::from_millis(10)));
    (found.sup.marks.base.index < lost && whole).then_some((world, lost))
}
