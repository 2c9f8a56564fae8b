//! Nodes with full or damaged disks, and what they request from other nodes.

use quorate_base::Membership;

use super::*;

/// Seed 137: a node with a full cache evicted a batch that it had read for a peer before the peer asked again. Three nodes
/// with a damaged batch each waited for one another forever.
#[test]
fn a_batch_that_a_peer_asks_for_goes_out_when_the_disk_has_read_it() {
    let (mut node, batches) = damaged(&[], &[]);
    node.on_message(Nanos(1), FIRST, Msg::Ask { index: Index(5) });
    let fetched = |effect: &Effect| matches!(effect, Effect::Store(StoreIn::Fetch { from: Index(5), .. }));
    assert!(node.poll_effects().any(|effect| fetched(&effect)));
    node.on_fetched(Nanos(2), 1, &batches[4..5]);
    node.evict(Index(9));
    let sent = |effect: &Effect| matches!(effect, Effect::Send { to: NodeId(1), msg: Msg::Have { batch } } if batch.index() == Index(5));
    assert!(node.poll_effects().any(|effect| sent(&effect)));
    node.on_fetched(Nanos(3), 1, &batches[4..5]);
    assert!(!node.poll_effects().any(|effect| sent(&effect)), "the batch is sent only once");
}

/// Seeds 232 and 257: a disk was full when the snapshot was due, and the log filled up to its last segment. The next
/// snapshot came after batches that no longer fitted.
#[test]
fn a_log_that_stays_full_asks_for_a_snapshot_in_its_place() {
    let mut world = Cluster::new(3);
    world.run(4000);
    let leader = world.leader();
    let follower = NodeId(leader.0 % 3 + 1);
    let now = world.now;
    world.node(follower).on_full(now, true);
    let refused = world.propose(leader);
    world.run(2000);
    assert!(world.node(follower).last() < refused);
    assert!(!world.node(leader).is_snapshot_wanted());
    world.run(4000);
    assert!(world.node(leader).is_snapshot_wanted(), "there is none above what the follower has");
}

/// Regression: a node whose snapshot turned out to be damaged during its election led without a state.
#[test]
fn a_candidate_that_loses_its_state_does_not_lead() {
    let mut world = Cluster::new(3);
    world.run(3_000);
    let gone = world.leader();
    world.cut = vec![gone];
    let now = world.now;
    let (first, second) = (NodeId(gone.0 % 3 + 1), NodeId((gone.0 + 1) % 3 + 1));
    world.node(first).on_link_down(now, gone, true);
    world.node(second).on_link_down(now, gone, true);
    let stands = |world: &Cluster| world.nodes.iter().find(|node| node.stands().is_some()).map(Replica::me);
    while stands(&world).is_none() {
        assert!(world.step());
    }
    let candidate = stands(&world).expect("checked above");
    world.node(candidate).on_load_failed(now, Index(0), "it is damaged");
    world.run(1_000);
    assert!(!world.node(candidate).is_leader());
}

/// Regression: the last part of a snapshot arrived after this node had begun to ask for votes, and the grant after
/// that: it campaigned with a log that was about to be replaced.
#[test]
fn a_node_whose_log_is_about_to_be_replaced_does_not_campaign() {
    let (mut node, batches) = damaged(&[], &[]);
    append_from_leader(&mut node, &batches[7..]);
    let base = Base::of(batches[5].head());
    let config = Membership::of_voters(3);
    let offer = Msg::Offer { epoch: Epoch(1), leads: true, base, length: 8, config, config_at: Index(0) };
    node.on_message(Nanos(2), FIRST, offer);
    let later = node.deadline();
    node.on_tick(later);
    assert!(node.is_campaigning());
    let bytes = vec![0; 8];
    node.on_message(later, FIRST, Msg::Part { epoch: Epoch(1), index: base.index, offset: 0, bytes });
    node.on_message(later, FIRST, Msg::PreVoted { epoch: Epoch(2), granted: true });
    assert_eq!((node.promised(), node.stands()), (Epoch(1), None));
}

/// Seed 141: the message that a snapshot had been installed was lost with a connection. Later messages acknowledged less
/// than the snapshot, so the leader waited forever.
#[test]
fn batches_in_a_fetched_snapshot_count_as_received() {
    let (mut node, batches) = damaged(&[], &[]);
    append_from_leader(&mut node, &batches[7..]);
    let base = Base { index: Index(12), ..Base::of(batches[7].head()) };
    let config = Membership::of_voters(3);
    let offer = Msg::Offer { epoch: Epoch(1), leads: true, base, length: 8, config, config_at: Index(0) };
    node.on_message(Nanos(2), FIRST, offer);
    let bytes = vec![0; 8];
    node.on_message(Nanos(3), FIRST, Msg::Part { epoch: Epoch(1), index: base.index, offset: 0, bytes });
    assert!(node.on_fetched_snapshot(Nanos(4), base.index, true));
    node.on_loaded(Nanos(5), base);
    node.on_restarted(Nanos(6));
    node.poll_effects().for_each(drop); // The connection breaks.
    let arrived = |effect: &Effect| matches!(effect, Effect::Send { msg: Msg::Appended { received, .. }, .. } if *received == base.index);
    assert!(append_from_leader(&mut node, &batches[3..4]).iter().any(arrived));
}

/// Found with a full disk on a slow machine: a snapshot that could not be written was fetched again at once, 130 times a
/// second.
#[test]
fn a_snapshot_that_cannot_be_written_is_not_fetched_again_at_once() {
    let (mut node, batches) = damaged(&[6], &[]);
    let base = Base::of(batches[5].head());
    let fetched = |node: &mut Replica, now: Nanos| {
        let config = Membership::of_voters(3);
        let offer = Msg::Offer { epoch: Epoch(1), leads: true, base, length: 8, config, config_at: Index(0) };
        node.on_message(now, FIRST, offer);
        let wanted = |effect| matches!(effect, Effect::Send { msg: Msg::Want { .. }, .. });
        node.poll_effects().any(wanted)
    };
    append_from_leader(&mut node, &batches[7..]);
    assert!(fetched(&mut node, Nanos(2)));
    assert!(node.on_fetched_snapshot(Nanos(3), base.index, false));
    assert!(!fetched(&mut node, Nanos(4)));
    let rested = Nanos(3).plus(node.options.timing.patience);
    assert!(fetched(&mut node, rested));
}

/// Regression: when too many disks were known, that of the lowest node id was forgotten, even if it was a member. An
/// old copy of it would then have been accepted.
#[test]
fn non_members_do_not_displace_a_member() {
    let mut world = Cluster::new(3);
    world.run(3_000);
    let member = world.nodes[0].member_id();
    let node = &mut world.nodes[2];
    let standing = |promised| Standing {
        boot: quorate_base::BootCount(9),
        promised: Epoch(promised),
        last: Index(1_000),
        newest: 1,
    };
    assert!(node.on_hello(member, standing(90), None).is_ok());
    for stranger in 1..200 {
        let sender = MemberId { id: NodeId(9), incarnation: Incarnation(stranger) };
        assert!(node.on_hello(sender, standing(1), None).is_ok());
    }
    assert!(node.on_hello(member, standing(80), None).is_err(), "an old copy of its disk was put back");
}

/// Regression: a disk restored from an old copy voted again in an epoch that had a leader. For the second leader, this
/// node cut batches that it had acknowledged to the first.
#[test]
fn a_node_halts_on_two_leaders_of_one_epoch() {
    let halts = |effects: Vec<Effect>| {
        let reports = |effect| match effect {
            Effect::Halt(why) => Some(why),
            Effect::Store(StoreIn::Cut { after, .. }) => panic!("cuts behind {after}"),
            _ => None,
        };
        effects.into_iter().find_map(reports)
    };
    let append = |prev: &quorate_journal::Batch, batches: &[quorate_journal::Batch]| {
        let prev = LogPoint { index: prev.index(), epoch: prev.head().epoch, chain: prev.chain() };
        let batches = batches.to_vec();
        Msg::Append(Append { epoch: Epoch(1), probe: 2, prev, answer: true, batches, ..Append::default() })
    };
    let (mut node, batches) = damaged(&[], &[]);
    node.on_message(Nanos(1), FIRST, append(&batches[7], &[]));
    assert_eq!(halts(node.poll_effects().collect()), None);
    let second = MemberId { id: NodeId(3), incarnation: Incarnation(3) };
    node.on_message(Nanos(2), second, append(&batches[7], &[]));
    let why = halts(node.poll_effects().collect()).unwrap();
    assert!(why.contains("node 1 and node 3 both lead epoch 1") && why.contains("replace"), "{why}");

    // After a restart the node does not know which leader it followed, but its log shows that it was another one.
    let (mut node, _) = damaged(&[], &[]);
    let other = Builder::default().seal(ClusterId(7), Epoch(1), Index(8), batches[6].chain(), 0, 5, Nanos(9));
    node.on_message(Nanos(1), second, append(&batches[6], &[other]));
    assert!(halts(node.poll_effects().collect()).unwrap().contains("another node and node 3"));
}

/// Regression: a leader that stopped because of its disk announced it. Therefore the others ignored its refused port,
/// and waited as long as for a silent leader.
#[test]
fn a_leader_that_announces_its_shutdown_is_replaced_at_once() {
    let mut world = Cluster::new(3);
    world.run(3_000);
    let gone = world.leader();
    let (now, sender) = (world.now, world.node(gone).member_id());
    world.cut = vec![gone];
    for id in (1..=3).map(NodeId).filter(|&id| id != gone) {
        world.node(id).on_message(now, sender, Msg::Leaving);
    }
    world.run(20);
    assert_ne!(world.leader(), gone);
}

/// A follower got no more batches than its disk had written, so its clients were served at the pace of that disk. The
/// batches that it has in memory are limited nevertheless, and do not count for a majority.
#[test]
fn a_follower_with_a_slow_disk_receives_new_batches() {
    let mut world = Cluster::new(3);
    world.run(3_000);
    let leader = world.leader();
    let slow = NodeId(leader.0 % 3 + 1);
    world.stuck = Some(slow);
    for _ in 0..100 {
        world.propose(leader);
        world.settle();
    }
    world.run(300);
    let node = world.node(slow);
    assert_eq!((node.commit(), node.last(), node.durable()), (Index(101), Index(101), Index(1)));
    let place = world.node(leader).peers.iter().position(|peer| peer.id == slow).expect("a member");
    assert_eq!(world.node(leader).peers[place].matched, Index(1), "only durable batches count");
    for _ in 0..400 {
        world.propose(leader);
        world.settle();
    }
    world.run(5_000);
    let bound = world.node(slow).options.owed_bytes;
    let (owes, last) = (world.node(slow).unwritten_bytes(), world.node(slow).last());
    assert!(owes <= bound && owes > bound - 2 * 4096, "{owes} bytes wait for the disk, up to {last}");
    // The disk works again.
    world.stuck = None;
    let now = world.now;
    world.node(slow).on_durable(now, last);
    world.run(3_000);
    assert_eq!(world.node(slow).durable(), Index(501));
}
