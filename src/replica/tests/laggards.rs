//! Members that were away, and what the others keep for them.

use super::*;

/// A leader, a follower that was away for 40 batches, and the other follower; all batches are committed and applied.
fn one_was_away() -> (Cluster, NodeId, NodeId, NodeId) {
    let mut world = Cluster::new(3);
    world.run(3_000);
    let leader = world.leader();
    let (away, other) = (NodeId(leader.0 % 3 + 1), NodeId((leader.0 + 1) % 3 + 1));
    world.cut = vec![away];
    for _ in 0..40 {
        world.propose(leader);
    }
    world.run(300);
    for id in [leader, other] {
        assert_eq!(world.node(id).commit(), Index(41));
        world.node(id).applied = Index(41);
    }
    (world, leader, away, other)
}

/// Found by killing leaders: batches that were read for a follower were the oldest in a full cache, so they were evicted
/// first, and every message of a few batches cost a read of a megabyte. The leader had no majority for two seconds.
#[test]
fn batches_read_for_a_laggard_survive_a_full_cache() {
    let (mut world, leader, away, _) = one_was_away();
    world.disk =
        (1..=41).map(|index| world.node(leader).batch(Index(index)).expect("in memory").clone()).collect();
    world.node(leader).options.cache_bytes = 0;
    world.node(leader).evict(Index(41));
    assert!(world.node(leader).batch(Index(40)).is_none());
    world.cut.clear();
    world.run(3_000);
    assert_eq!(world.node(away).last(), Index(41));
    assert!(world.fetches <= 2, "{} reads for 40 batches", world.fetches);
}

/// Seed 4296: the message that the follower wanted the snapshot was lost with its connection, while the leader's own
/// connection stayed up, and the leader waited forever.
#[test]
fn a_follower_that_ignores_an_offer_is_probed_again() {
    let (mut world, leader, away, other) = one_was_away();
    let now = world.now;
    for id in [leader, other] {
        let base = Base::of(world.node(id).log().head(Index(20)).expect("it is there"));
        world.node(id).on_snapshot(now, base);
    }
    world.run(300);
    let place = world.node(leader).peers.iter().position(|peer| peer.id == away).expect("a member");
    world.node(leader).peers[place].probe_from(Index(1)); // The follower once reported that it had nothing.
    world.node(leader).offer_snapshot(now, place);
    world.run(10); // The offer does not arrive.
    world.cut.clear();
    world.run(10_000);
    assert_eq!(world.node(away).last(), Index(41));
}

/// Regression: a follower that asked for a snapshot got no time to begin the fetch. After a long silence, its next
/// answer to a heartbeat made the leader believe that the offer was lost.
#[test]
fn a_follower_has_one_timeout_to_fetch_a_requested_snapshot() {
    let (mut world, leader, away, other) = one_was_away();
    for id in [leader, other] {
        let base = Base::of(world.node(id).log().head(Index(20)).expect("it is there"));
        let now = world.now;
        world.node(id).on_snapshot(now, base);
    }
    world.run(1_000); // The nodes learn of each other's snapshots.
    let (now, from) = (world.now, world.node(away).member_id());
    let node = world.node(leader);
    let place = node.peers.iter().position(|peer| peer.id == away).expect("a member");
    (node.peers[place].moved_at, node.peers[place].matched) = (Nanos(0), Index(1));
    let epoch = node.promised();
    node.on_message(now, from, Msg::Need { epoch, above: Index(0) });
    assert_eq!(node.peers[place].mode, crate::peer::Mode::Snapshot(Index(20)));
    let (received, durable, snapshot) = (Index(1), Index(1), Index(0));
    node.on_message(
        now,
        from,
        Msg::Appended { epoch, probe: 0, received, durable, snapshot, binds: 0, capacity: 0 },
    );
    assert_eq!(node.peers[place].mode, crate::peer::Mode::Snapshot(Index(20)), "it fetches that");
    // Leadership was offered to a node with a full disk again and again, and writes had to wait each time.
    assert_eq!(node.transfer(now, away), Err(Refusal::NotReady), "it is not chosen as the heir");
}

#[test]
fn log_that_a_member_lacks_is_retained_while_there_is_room() {
    let (mut world, leader, _, other) = one_was_away();
    let now = world.now;
    for at in [10, 20] {
        for id in [leader, other] {
            let head = *world.node(id).log().head(Index(at)).expect("it is there");
            let base = Base::of(&head);
            world.node(id).on_snapshot(now, base);
        }
    }
    world.run(300);
    for id in [leader, other] {
        let node = world.node(id);
        let next = |node: &Replica, room| node.next_base(0, room).map(|base| base.index);
        assert_eq!((next(node, true), next(node, false)), (None, Some(Index(20))), "node {id}");
        node.set_floor(Index(10), Index(10)); // There is no room for the batches below.
        assert_eq!(next(node, true), Some(Index(10)), "node {id}");
    }
    world.cut.clear();
    world.run(3_000);
    for id in [leader, other] {
        assert_eq!(world.node(id).next_base(0, true).map(|base| base.index), Some(Index(20)), "node {id}");
    }
}

#[test]
fn the_leader_tracks_the_free_space_of_a_majority() {
    let mut world = Cluster::new(3);
    world.run(3_000);
    let leader = world.leader();
    let [one, other] = [1, 2].map(|step| NodeId((leader.0 - 1 + step) % 3 + 1));
    let room = |world: &mut Cluster, sizes: [u64; 3]| {
        for (id, size) in [leader, one, other].into_iter().zip(sizes) {
            world.node(id).set_capacity(size);
        }
        world.run(1_000);
        let now = world.now;
        world.node(leader).capacity_of_majority(now)
    };
    assert_eq!(room(&mut world, [700, 0, 500]), 500, "one full disk does not limit the cluster");
    assert_eq!(room(&mut world, [0, 800, 500]), 500, "the leader's neither");
    assert_eq!(room(&mut world, [700, 0, 0]), 0);
    // A node that is away counts as having no room.
    world.cut = vec![other];
    assert_eq!(room(&mut world, [700, 0, 500]), 0);
}
