//! Elections, replication, reads and repairs.

use super::*;

#[test]
fn one_node_commits_alone() {
    let mut world = Cluster::new(1);
    world.run(10);
    assert_eq!(world.leader(), NodeId(1));
    let index = world.propose(NodeId(1));
    world.run(10);
    assert_eq!(world.nodes[0].commit(), index);
}

#[test]
fn three_nodes_elect_replicate_and_outlive_their_leader() {
    let mut world = Cluster::new(3);
    world.run(3_000);
    let first = world.leader();
    for _ in 0..20 {
        world.propose(first);
    }
    world.run(300);
    assert!(world.nodes.iter().all(|node| node.commit() == Index(21) && node.durable() == Index(21)));

    world.cut = vec![first];
    world.propose(first); // Reaches no other node.
    world.run(4_000);
    let second = world.leader();
    assert_ne!(first, second);
    assert!(!world.node(first).is_leader(), "a leader without a quorum steps down");
    world.propose(second);
    world.run(300);

    world.cut.clear();
    world.run(3_000);
    let ends: Vec<_> =
        world.nodes.iter().map(|node| (node.commit(), node.log().chain(node.last()))).collect();
    assert!(ends.iter().all(|end| *end == ends[0]), "{ends:?}");
    assert_eq!(world.node(first).counts.cuts, 1);
}

#[test]
fn a_refused_port_starts_an_election_at_once_and_the_higher_claim_wins() {
    let mut world = Cluster::new(3);
    world.run(3_000);
    let gone = world.leader();
    world.cut = vec![gone];
    let now = world.now;
    for id in (1..=3).map(NodeId).filter(|&id| id != gone) {
        world.node(id).on_link_down(now, gone, true);
    }
    world.settle();
    assert_ne!(world.leader(), gone);
    assert_eq!(world.now, now, "no time has passed");
}

/// Regression: a follower often learned of the leader's death only after it had refused the other follower's pre-vote. The other
/// follower then did not yield either, and both waited for their election timeout.
#[test]
fn followers_that_learn_of_the_death_one_after_the_other_elect_at_once_too() {
    for higher_first in [true, false] {
        let mut world = Cluster::new(3);
        world.run(3_000);
        let gone = world.leader();
        world.cut = vec![gone];
        let now = world.now;
        let mut ids: Vec<NodeId> = (1..=3).map(NodeId).filter(|&id| id != gone).collect();
        if higher_first {
            ids.reverse();
        }
        for id in ids {
            world.node(id).on_link_down(now, gone, true);
            world.settle();
        }
        assert_ne!(world.leader(), gone);
        assert_eq!(world.now, now, "no time has passed");
    }
}

/// Found by killing leaders: the last messages of a leader arrived after the news of its death, and it was followed
/// again.
#[test]
fn late_messages_of_a_dead_leader_are_ignored() {
    let mut world = Cluster::new(3);
    world.run(3_000);
    let gone = world.leader();
    let (first, second) = (NodeId(gone.0 % 3 + 1), NodeId((gone.0 + 1) % 3 + 1));
    let now = world.now;
    world.propose(gone);
    world.node(gone).flush(now);
    let sent: Vec<Effect> = world.node(gone).poll_effects().collect();
    world.cut = vec![gone];
    world.node(first).on_link_down(now, gone, true);
    world.settle();
    for effect in sent {
        if let Effect::Send { to, msg } = effect
            && to == first
        {
            let sender = world.node(gone).member_id();
            world.node(first).on_message(now, sender, msg);
        }
    }
    world.node(second).on_link_down(now, gone, true);
    world.settle();
    assert_ne!(world.leader(), gone);
    assert_eq!(world.now, now, "no time has passed");
}

#[test]
fn reads_are_confirmed_by_a_quorum_only() {
    let mut world = Cluster::new(3);
    world.run(3_000);
    let leader = world.leader();
    let follower = (1..=3).map(NodeId).find(|&id| id != leader).unwrap();
    let now = world.now;
    let commit = world.node(leader).commit();
    world.node(leader).read(now, 1);
    world.node(follower).read(now, 2);
    world.settle();
    world.reads.sort();
    let mut want = vec![(leader, 1, Some(commit)), (follower, 2, Some(commit))];
    want.sort();
    assert_eq!(world.reads, want);

    world.reads.clear();
    world.cut = vec![leader];
    world.node(leader).read(now, 3);
    world.run(4_000);
    assert_eq!(world.reads, [(leader, 3, None)]);
}

/// Regression: a question that was lost with a connection stayed at the head of the queue, and no later answer
/// of the same leader was accepted.
#[test]
fn a_lost_read_does_not_hold_up_the_next_ones() {
    let mut world = Cluster::new(3);
    world.run(3_000);
    let leader = world.leader();
    let follower = (1..=3).map(NodeId).find(|&id| id != leader).unwrap();
    let now = world.now;
    world.node(follower).read(now, 1);
    world.node(follower).poll_effects().for_each(drop); // The connection breaks.
    world.node(follower).read(now, 2);
    world.settle();
    let commit = world.node(leader).commit();
    assert_eq!(world.reads, [(follower, 1, None), (follower, 2, Some(commit))]);
    // The last read must not wait forever either.
    world.reads.clear();
    world.node(follower).read(now, 3);
    world.node(follower).poll_effects().for_each(drop);
    world.run(3_000);
    assert_eq!(world.reads, [(follower, 3, None)]);
}

/// Regression: a read that arrived before a new leader had committed was forgotten when that leader was
/// deposed.
#[test]
fn a_read_that_came_too_early_fails_with_its_leader() {
    let mut world = Cluster::new(3);
    world.run(3_000);
    let gone = world.leader();
    world.cut = vec![gone];
    let (now, other) = (world.now, NodeId(gone.0 % 3 + 1));
    let third = NodeId(other.0 % 3 + 1);
    world.node(other).on_link_down(now, gone, true);
    world.node(third).on_link_down(now, gone, true);
    // The new leader is cut off before any node has its first batch.
    for _ in 0..8 {
        if world.nodes.iter().any(|node| node.is_leader() && node.me() != gone) {
            break;
        }
        world.step();
    }
    let new = world.nodes.iter().find(|node| node.is_leader() && node.me() != gone).expect("elected").me();
    assert!(world.node(new).leads().is_none());
    world.node(new).read(now, 7);
    world.cut = vec![gone, new];
    world.run(3_000);
    assert_eq!(world.reads, [(new, 7, None)]);
}

/// Regression: the replica ignored a batch that was damaged on the disk but still in memory. The store waited
/// for its repair, and acknowledged nothing more.
#[test]
fn a_damaged_batch_that_is_still_in_memory_is_written_back() {
    let mut world = Cluster::new(3);
    world.run(3_000);
    let leader = world.leader();
    let index = world.propose(leader);
    world.run(300);
    let now = world.now;
    world.node(leader).on_damage(now, index);
    assert_eq!(world.node(leader).durable(), index.prev());
    assert!(world.node(leader).is_leader());
    world.settle();
    assert_eq!((world.node(leader).durable(), world.node(leader).counts.repairs), (index, 1));
}

#[test]
fn leadership_is_handed_over_without_a_gap() {
    let mut world = Cluster::new(3);
    world.run(3_000);
    let first = world.leader();
    let heir = world.node(first).best_heir().unwrap();
    let now = world.now;
    world.propose(first);
    world.node(first).transfer(now, heir).unwrap();
    world.settle();
    assert_eq!(world.leader(), heir);
    assert!(world.node(heir).promised() > Epoch(1));
}

/// The followers commit without the leader's disk. The leader soon transfers leadership nevertheless, and says why.
#[test]
fn a_leader_with_a_stalled_disk_hands_over() {
    let mut world = Cluster::new(3);
    world.run(3_000);
    let slow = world.leader();
    world.stuck = Some(slow);
    let index = world.propose(slow);
    world.run(300);
    let (commit, durable) = (world.node(slow).commit(), world.node(slow).durable());
    assert!(commit >= index && durable < index, "batch {index}, committed {commit}, durable {durable}");
    assert_eq!(world.leader(), slow, "a short stall must not cause a transfer");
    world.run(1_500);
    assert_ne!(world.leader(), slow);
    assert!(world.logged[0].contains(&format!("batch {index} has waited")), "{:?}", world.logged);
}

#[test]
fn a_learner_joins_and_becomes_a_voter() {
    let mut world = Cluster::new(3);
    world.run(3_000);
    let leader = world.leader();
    let follower = (1..=3).map(NodeId).find(|&id| id != leader).unwrap();
    let now = world.now;
    let member = world.node(leader).config().member(follower).unwrap().clone();
    let sender = world.node(follower).member_id();
    let less = world.node(leader).config().with(Member { role: Role::Learner, ..member.clone() });
    world.node(leader).propose_config(now, 0, &less).unwrap();
    assert_eq!(world.node(leader).propose_config(now, 0, &less), Err(Refusal::Pending));
    world.settle();
    assert_eq!(world.node(follower).config().majority(), 2);
    assert!(!world.node(follower).config().is_voter(sender));
    let again = less.with(member);
    world.node(leader).propose_config(now, 0, &again).unwrap();
    world.run(300);
    assert!(world.node(follower).config().is_voter(sender));
}

/// Regression: the later of two repairs finished first, and everything up to it was acknowledged.
#[test]
fn an_acknowledgement_waits_for_every_repair_before_it() {
    let (mut node, batches) = damaged(&[], &[5, 7]);
    assert_eq!(node.durable(), Index(4));
    let effects = append_from_leader(&mut node, &batches[4..]);
    let repairs = effects.iter().filter(|e| matches!(e, Effect::Store(StoreIn::Repair { .. }))).count();
    assert_eq!(repairs, 2);
    node.on_repaired(Nanos(2), Index(7));
    node.on_durable(Nanos(2), Index(8));
    assert_eq!(node.durable(), Index(4));
    node.on_repaired(Nanos(3), Index(5));
    node.on_durable(Nanos(3), Index(8));
    assert_eq!(node.durable(), Index(8));
}

/// Seed 2057: a damage report that arrived after the repair had begun left the slot unknown, while the follower kept
/// acknowledging all later batches as received.
#[test]
fn a_batch_lost_after_verification_is_requested_again() {
    let (mut node, batches) = damaged(&[], &[5]);
    append_from_leader(&mut node, &batches[4..]);
    node.on_damage(Nanos(2), Index(5));
    assert_eq!(node.log().first_unknown(), None, "that was before the repair");
    node.on_repaired(Nanos(3), Index(5));
    node.options.cache_bytes = 0; // While the batch is cached, it is simply written again.
    node.evict(Index(8));
    node.on_damage(Nanos(4), Index(5));
    assert_eq!(node.log().first_unknown(), Some(Index(5)));
    let effects = append_from_leader(&mut node, &batches[3..4]);
    let mut received = effects.iter().filter_map(|effect| match effect {
        Effect::Send { msg: Msg::Appended { received, .. }, .. } => Some(*received),
        _ => None,
    });
    assert_eq!(received.next_back(), Some(Index(4)));
}

/// Regression: a slot of which nothing was left was cut and appended again. In between, this node denied a
/// batch that it may have acknowledged.
#[test]
fn an_unreadable_end_is_replaced_by_the_leaders_and_never_cut() {
    let (mut node, batches) = damaged(&[7, 8], &[]);
    let effects = append_from_leader(&mut node, &batches[6..]);
    assert!(!effects.iter().any(|e| matches!(e, Effect::Store(StoreIn::Cut { .. }))), "{effects:?}");
    let repairs = effects.iter().filter(|e| matches!(e, Effect::Store(StoreIn::Repair { .. }))).count();
    assert_eq!((repairs, node.counts.cuts), (2, 0));
}

/// Found by seeds 14, 26 and 166: a node that had joined became leader after all nodes had lost power. It knew no
/// configuration for its first batches, and never committed again.
#[test]
fn a_joiner_that_leads_commits() {
    let mut world = Cluster::new(3);
    world.run(3_000);
    let leader = world.leader();
    let joiner = world.nodes.iter().map(Replica::me).find(|&id| id != leader).unwrap();
    let node = world.node(leader);
    let four = node.config().with(Member::new(NodeId(4), Incarnation(4), Role::Learner, ""));
    let five = four.with(Member::new(NodeId(4), Incarnation(4), Role::Voter, ""));
    let now = world.now;
    world.node(leader).propose_config(now, 0, &four).unwrap();
    world.run(300);
    let now = world.now;
    world.node(leader).propose_config(now, 0, &five).unwrap();
    world.run(300);
    // A second node with the same log from its first batch on, and without the founding configuration.
    let batches: Vec<quorate_journal::Batch> = {
        let node = world.node(leader);
        (1..=node.last().0).map(|index| node.batch(Index(index)).unwrap().clone()).collect()
    };
    let found = Found {
        marks: Marks { promised: Epoch(1), incarnation: Incarnation(4), ..Marks::default() },
        heads: batches.iter().map(|batch| (Some(*batch.head()), SlotState::Present)).collect(),
        configs: batches.iter().filter(|batch| batch.has(quorate_journal::flag::CONFIG)).cloned().collect(),
        debris: vec![],
        stateless: false,
    };
    let options = Options { me: NodeId(4), ..world.node(joiner).options() };
    let mut twin = Replica::new(options, found, Nanos(0));
    let member_id = |id: u8| MemberId { id: NodeId(id), incarnation: Incarnation(id.into()) };
    let others: Vec<MemberId> = (1..=3).map(member_id).collect();
    others.iter().for_each(|other| twin.on_link_up(Nanos(0), other.id));
    twin.on_tick(twin.deadline());
    let (epoch, last) = (Epoch(twin.promised().0 + 1), twin.last());
    for &from in &others {
        twin.on_message(Nanos(1), from, Msg::PreVoted { epoch, granted: true });
    }
    let marks = |twin: &mut Replica| {
        let wanted = |effect: Effect| match effect {
            Effect::Store(StoreIn::Mark(marks)) => Some(marks),
            _ => None,
        };
        twin.poll_effects().filter_map(wanted).next_back()
    };
    let written = marks(&mut twin).expect("the node campaigns");
    twin.on_marked(Nanos(2), &written);
    for &from in &others {
        let last_entry = LastEntry { history: Epoch(1), last };
        twin.on_message(
            Nanos(3),
            from,
            Msg::Voted { epoch, granted: true, report: LogReport { last_entry, ..LogReport::default() } },
        );
    }
    assert!(twin.is_leader());
    let end = twin.last();
    twin.on_durable(Nanos(4), end);
    for &from in &others {
        let sent = Msg::Appended {
            epoch,
            probe: 1,
            received: end,
            durable: end,
            snapshot: Index(0),
            binds: 0,
            capacity: 0,
        };
        twin.on_message(Nanos(5), from, sent);
    }
    assert_eq!(twin.commit(), end);
}
