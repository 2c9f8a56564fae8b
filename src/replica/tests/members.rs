//! Tests membership changes, incarnations, and initial members that have not connected yet.

use quorate_base::{BootCount, Member, Membership, Role, Step};

use super::*;

const OTHER_INCARNATION: Incarnation = Incarnation(33);

impl Cluster {
    fn member_id(&self, id: u8) -> MemberId {
        self.nodes[usize::from(id) - 1].member_id()
    }

    /// Delivers `msg` to node `to` and returns the messages that the node sends.
    fn responses_to(&mut self, to: NodeId, from: MemberId, msg: Msg) -> Vec<Msg> {
        let now = self.now;
        let node = self.node(to);
        node.on_message(now, from, msg);
        let mut responses = Vec::new();
        loop {
            let effects: Vec<Effect> = node.poll_effects().collect();
            if effects.is_empty() {
                return responses;
            }
            for effect in effects {
                match effect {
                    Effect::Send { msg, .. } => responses.push(msg),
                    Effect::Store(StoreIn::SaveHardState(hard_state)) => node.on_hard_state_saved(now, &hard_state),
                    _ => {}
                }
            }
        }
    }
}

fn learner(id: u8, incarnation: Incarnation) -> Step {
    Step::AddLearner { id: NodeId(id), incarnation, address: String::new() }
}

fn is_vote_granted(responses: &[Msg]) -> bool {
    responses
        .iter()
        .any(|msg| matches!(msg, Msg::VoteResponse { granted: true, .. } | Msg::PreVoteResponse { granted: true, .. }))
}

/// Regression: a wiped node followed the leader and replayed the entry that had made its former disk a learner. It took that
/// as permission to vote, in an epoch in which its former disk had already voted.
#[test]
fn wiped_voter_does_not_vote_until_readded() {
    let mut cluster = Cluster::new(3);
    cluster.run(3_000);
    let leader = cluster.leader();
    let third = NodeId(if leader == NodeId(3) { 2 } else { 3 });
    let now = cluster.now;
    // Record the old incarnation in the log, first as a learner and then as a voter again.
    let steps = vec![learner(third.0, Incarnation(third.0.into())), Step::Promote { id: third }];
    cluster.node(leader).begin_plan(now, 0, steps).unwrap();
    cluster.run(300);
    let old_member = cluster.member_id(third.0);
    assert!(cluster.node(leader).config().is_voter(old_member));

    cluster.wipe(third, OTHER_INCARNATION);
    cluster.run(1_000);
    let (epoch, last_entry) = (Epoch(50), LastEntry { epoch: Epoch(49), index: Index(1 << 20) });
    let requests = [
        Msg::PreVote { epoch, last_entry },
        Msg::Vote(Vote { epoch, last_entry, resolve_only: false, transfer: true, lost_index: None }),
    ];
    for request in requests {
        let from = cluster.node(leader).member_id();
        let responses = cluster.responses_to(third, from, request.clone());
        assert!(!is_vote_granted(&responses), "{request:?} was granted: {responses:?}");
    }
    assert!(cluster.node(third).promised() < epoch, "it has promised nothing either");

    // Only a configuration with the new incarnation makes the node a voter.
    cluster
        .node(leader)
        .begin_plan(now, 0, vec![learner(third.0, Incarnation::UNKNOWN), Step::Promote { id: third }])
        .unwrap();
    cluster.run(1_000);
    let (old, new) = (old_member, cluster.member_id(third.0));
    for node in &cluster.nodes {
        assert!(node.config().is_voter(new) && !node.config().contains(old), "node {}", node.node_id());
    }
    let from = cluster.node(leader).member_id();
    let responses = cluster.responses_to(
        third,
        from,
        Msg::Vote(Vote { epoch, last_entry, resolve_only: false, transfer: true, lost_index: None }),
    );
    assert!(is_vote_granted(&responses), "{responses:?}");
}

#[test]
fn acks_from_unknown_incarnation_are_ignored() {
    let mut cluster = Cluster::new(3);
    cluster.run(3_000);
    let leader = cluster.leader();
    let others: Vec<NodeId> = (1..=3).map(NodeId).filter(|&id| id != leader).collect();
    cluster.isolated = others.clone();
    let index = cluster.propose(leader);
    cluster.run_until_idle();
    let (now, epoch) = (cluster.now, cluster.node(leader).promised());
    let snapshot = Index(0);
    let ack = |read_round| Msg::AppendResponse {
        epoch,
        read_round,
        received: index,
        durable: index,
        snapshot,
        lease_ms: 0,
        capacity: 0,
    };
    cluster.node(leader).read(now, 7);
    cluster.node(leader).flush(now);
    let outsider = MemberId { id: others[0], incarnation: OTHER_INCARNATION };
    cluster.responses_to(leader, outsider, ack(99));
    assert!(cluster.node(leader).commit() < index, "committed by a stranger");
    assert_eq!(cluster.node(leader).stats.outsider_messages, 1);
    // The same message from the member counts.
    let member = cluster.member_id(others[0].0);
    cluster.responses_to(leader, member, ack(99));
    assert_eq!(cluster.node(leader).commit(), index);
}

/// A node votes once per epoch, and another incarnation of the same node is a different candidate.
#[test]
fn a_vote_is_for_an_incarnation() {
    let mut cluster = Cluster::new(5);
    let (epoch, last_entry) = (Epoch(9), LastEntry { epoch: Epoch(8), index: Index(9) });
    let vote = Msg::Vote(Vote { epoch, last_entry, resolve_only: false, transfer: true, lost_index: None });
    let first = MemberId { id: NodeId(3), incarnation: Incarnation(3) };
    assert!(is_vote_granted(&cluster.responses_to(NodeId(5), first, vote.clone())));
    assert!(is_vote_granted(&cluster.responses_to(NodeId(5), first, vote.clone())), "the same vote, asked for again");
    let second = MemberId { incarnation: OTHER_INCARNATION, ..first };
    assert!(!is_vote_granted(&cluster.responses_to(NodeId(5), second, vote)));
}

/// A node whose disk was restored from an old copy has forgotten promises and batches, so its messages are rejected.
#[test]
fn rolled_back_disk_is_rejected() {
    let mut cluster = Cluster::new(3);
    cluster.run(3_000);
    let leader = cluster.leader();
    let other = NodeId(leader.0 % 3 + 1);
    for _ in 0..5 {
        cluster.propose(leader);
    }
    cluster.run(500);
    let (sender, epoch) = (cluster.member_id(other.0), cluster.node(leader).promised());
    let current_state = PeerState { boot: BootCount(7), promised: epoch, last_index: Index(6), max_level: 1 };
    cluster.node(leader).on_hello(sender, current_state, None).unwrap();
    for stale_state in [
        PeerState { boot: BootCount(6), ..current_state },
        PeerState { promised: Epoch(epoch.0 - 1), ..current_state },
        PeerState { last_index: Index(4), ..current_state },
    ] {
        let error = cluster.node(leader).on_hello(sender, stale_state, None).unwrap_err();
        assert!(error.contains("restored from an old copy"), "{error}");
        let commit = cluster.node(leader).commit();
        let now = cluster.now;
        cluster.isolated = vec![NodeId(1), NodeId(2), NodeId(3)];
        cluster.propose(leader);
        cluster.run_until_idle();
        let (received, durable) = (commit.next(), commit.next());
        let msg = Msg::AppendResponse {
            epoch,
            read_round: 1,
            received,
            durable,
            snapshot: Index(0),
            lease_ms: 0,
            capacity: 0,
        };
        cluster.node(leader).on_message(now, sender, msg);
        assert_eq!(cluster.node(leader).commit(), commit, "it was refused and counts all the same");
        cluster.isolated.clear();
        let last = cluster.node(other).last_index();
        cluster.node(leader).on_hello(sender, PeerState { last_index: last, ..current_state }, None).unwrap();
        cluster.run(200);
    }
    // A new disk of the same node has another incarnation, for which nothing is remembered.
    let new_state = PeerState { boot: BootCount(8), promised: Epoch(0), last_index: Index(0), max_level: 1 };
    cluster.node(leader).on_hello(MemberId { incarnation: OTHER_INCARNATION, ..sender }, new_state, None).unwrap();
}

/// If the founders were formatted separately, no node leads until all have connected. The log then records their incarnations.
#[test]
fn bootstrap_with_unknown_incarnations_needs_all_voters() {
    let founder = |id| Member::new(NodeId(id), Incarnation::UNKNOWN, Role::Voter, "");
    let mut cluster = Cluster::new(3);
    cluster.bootstrap(3, &Membership::new((1..=3).map(founder).collect()));
    cluster.isolated = vec![NodeId(3)];
    cluster.run(5_000);
    assert!(cluster.nodes.iter().all(|node| node.leader_epoch().is_none()), "two of three would do for a wiped third");
    cluster.isolated.clear();
    cluster.run(5_000);
    let leader = cluster.leader();
    let expected = Membership::with_voters(3);
    assert!(
        cluster.nodes.iter().all(|node| node.config().members() == expected.members()),
        "{:?}",
        cluster.nodes[0].config()
    );
    // From here on two of three are a majority, and a founder that lost its disk no longer counts.
    let third = NodeId(if leader == NodeId(3) { 2 } else { 3 });
    *cluster.node(third) =
        cluster.new_replica(third, OTHER_INCARNATION, Membership::new((1..=3).map(founder).collect()), 3);
    let index = cluster.propose(leader);
    cluster.run(300);
    assert_eq!(cluster.node(leader).commit(), index);
    assert!(cluster.node(leader).stats.outsider_messages > 0);
}

/// The leader fails after the first step of a plan that replaces a member. The next leader completes the plan.
#[test]
fn membership_plan_survives_leader_change() {
    let mut cluster = Cluster::new(4);
    cluster.bootstrap(4, &Membership::with_voters(3));
    cluster.wipe(NodeId(4), Incarnation(4));
    cluster.run(3_000);
    let leader = cluster.leader();
    let removed = NodeId(leader.0 % 3 + 1);
    let now = cluster.now;
    cluster.isolated = vec![NodeId(4)];
    let steps = vec![learner(4, Incarnation::UNKNOWN), Step::Promote { id: NodeId(4) }, Step::Remove { id: removed }];
    let plan = cluster.node(leader).begin_plan(now, 0, steps.clone()).unwrap();
    assert_eq!(cluster.node(leader).begin_plan(now, 0, steps), Err(ProposeError::ChangePending));
    cluster.run(300);
    assert_eq!(cluster.node(leader).plan_progress(plan), PlanProgress::Started);
    cluster.isolated.push(leader);
    cluster.run(4_000);
    let next = cluster.leader();
    assert_ne!(next, leader);
    cluster.isolated = vec![];
    cluster.run(5_000);
    let final_leader = cluster.leader();
    let ids: Vec<u8> = cluster.node(final_leader).config().voters().map(|member| member.id.0).collect();
    let expected: Vec<u8> = (1..=4).filter(|&id| id != removed.0).collect();
    assert_eq!(ids, expected);
    let remaining: Vec<&Replica> = cluster.nodes.iter().filter(|node| node.node_id() != removed).collect();
    assert!(remaining.iter().all(|node| node.plan_progress(plan) == PlanProgress::Done));
    assert!(remaining.iter().all(|node| node.config().plan.steps.is_empty()));
}

#[test]
fn invalid_plan_is_rejected_and_pending_plan_can_be_cancelled() {
    let mut cluster = Cluster::new(3);
    cluster.run(3_000);
    let (leader, now) = (cluster.leader(), cluster.now);
    let node = cluster.node(leader);
    let remove = |id| Step::Remove { id: NodeId(id) };
    assert_eq!(node.begin_plan(now, 0, vec![remove(1), remove(2), remove(3)]), Err(ProposeError::InvalidVoterChange));
    assert_eq!(node.begin_plan(now, 0, vec![Step::Promote { id: NodeId(9) }]), Err(ProposeError::MemberNotReady));
    let join_steps = vec![learner(9, Incarnation::UNKNOWN), Step::Promote { id: NodeId(9) }];
    let plan = node.begin_plan(now, 0, join_steps).unwrap();
    cluster.run(300);
    let now = cluster.now;
    let empty_plan = cluster.node(leader).begin_plan(now, 0, vec![]).unwrap();
    cluster.run(300);
    assert_eq!(cluster.node(leader).plan_progress(plan), PlanProgress::Replaced);
    assert_eq!(cluster.node(leader).plan_progress(empty_plan), PlanProgress::Done);
}

/// If one of three voters is dead, a living one cannot be removed, but the dead one can.
#[test]
fn removal_that_breaks_quorum_is_rejected() {
    let mut cluster = Cluster::new(3);
    cluster.run(3_000);
    let leader = cluster.leader();
    let [dead, alive] = [leader.0 % 3 + 1, (leader.0 + 1) % 3 + 1].map(NodeId);
    cluster.isolated = vec![dead];
    cluster.run(3_000);
    let now = cluster.now;
    let mut remove = |id| cluster.node(leader).begin_plan(now, 0, vec![Step::Remove { id }]);
    assert_eq!(remove(alive), Err(ProposeError::WouldLoseQuorum));
    assert!(remove(dead).is_ok());
}

/// A removed node learns of its removal, whether it was connected or comes back later. Messages from non-members never convince a
/// member that it was removed.
#[test]
fn a_member_learns_of_its_removal() {
    for is_isolated in [false, true] {
        let mut cluster = Cluster::new(4);
        cluster.run(3_000);
        let leader = cluster.leader();
        let removed = NodeId(leader.0 % 4 + 1);
        let outsider = MemberId { id: NodeId(9), incarnation: OTHER_INCARNATION };
        let config = Membership::new(vec![Member::new(outsider.id, OTHER_INCARNATION, Role::Voter, "")]);
        cluster.responses_to(removed, outsider, Msg::Membership { epoch: Epoch(99), index: Index(99), config });
        assert!(!cluster.node(removed).is_removed());
        if is_isolated {
            cluster.isolated = vec![removed];
            cluster.run(300);
        }
        let now = cluster.now;
        cluster.node(leader).begin_plan(now, 0, vec![Step::Remove { id: removed }]).unwrap();
        cluster.run(300);
        cluster.isolated.clear();
        cluster.run(5_000);
        for id in (1..=4).map(NodeId) {
            assert_eq!(cluster.node(id).is_removed(), id == removed, "node {id}, away: {is_isolated}");
        }
    }
}

#[test]
fn an_absent_joiner_can_be_removed_and_a_moved_member_keeps_its_vote() {
    let mut cluster = Cluster::new(3);
    cluster.run(3_000);
    let (leader, now) = (cluster.leader(), cluster.now);
    let join_steps = vec![learner(9, Incarnation::UNKNOWN), Step::Promote { id: NodeId(9) }];
    cluster.node(leader).begin_plan(now, 0, join_steps).unwrap();
    cluster.run(300);
    let now = cluster.now;
    let mut begin = |step| cluster.node(leader).begin_plan(now, 0, vec![step]);
    assert_eq!(begin(Step::Remove { id: NodeId(1) }), Err(ProposeError::ChangePending));
    let removal = begin(Step::Remove { id: NodeId(9) }).unwrap();
    cluster.run(300);
    assert_eq!(cluster.node(leader).plan_progress(removal), PlanProgress::Done);
    let (now, address) = (cluster.now, "b:2".to_owned());
    cluster
        .node(leader)
        .begin_plan(now, 0, vec![Step::UpdateAddress { id: NodeId(2), address: address.clone() }])
        .unwrap();
    cluster.run(300);
    let config = cluster.node(leader).config();
    assert_eq!((config.members().len(), config.voters().count()), (3, 3));
    assert_eq!(config.member(NodeId(2)).unwrap().address, address);
}

/// The entry that removes a voter also needs a majority of the previous voters: the remaining ones alone could be a
/// minority of them.
#[test]
fn voter_change_needs_old_and_new_majority() {
    let mut cluster = Cluster::new(4);
    cluster.run(3_000);
    let leader = cluster.leader();
    let others: Vec<NodeId> = (1..=4).map(NodeId).filter(|&id| id != leader).collect();
    let now = cluster.now;
    cluster.isolated = others[1..].to_vec();
    // One of four voters is removed. The leader and one more are a majority of the three that remain, but not of the
    // four.
    let index = cluster.node(leader).begin_plan(now, 0, vec![Step::Remove { id: others[2] }]).unwrap();
    cluster.run_until_idle();
    assert!(cluster.node(leader).commit() < index);
    cluster.isolated.clear();
    cluster.run(300);
    assert!(cluster.node(leader).commit() >= index);
}

/// Regression: if the others had committed a change before this disk had it, the superblock never recorded it, and
/// after a restart a majority of the earlier members was needed to prove it.
#[test]
fn committed_config_reaches_superblock_once_locally_durable() {
    let mut cluster = Cluster::new(3);
    cluster.run(3_000);
    let slow_leader = cluster.leader();
    cluster.stalled_disk = Some(slow_leader);
    let with_learner =
        cluster.node(slow_leader).config().with_member(Member::new(NodeId(4), Incarnation(4), Role::Learner, ""));
    let now = cluster.now;
    let index = cluster.node(slow_leader).propose_config(now, 0, &with_learner).unwrap();
    cluster.run(300);
    let node = cluster.node(slow_leader);
    assert!(node.commit() >= index && node.durable() < index);
    assert!(node.hard_state().config_index < index);
    node.on_durable(now, index);
    let saves_config = |effect: &Effect| matches!(effect, Effect::Store(StoreIn::SaveHardState(hard_state)) if hard_state.config_index == index);
    assert_eq!(node.poll_effects().filter(saves_config).count(), 1);
    node.on_durable(now, index);
    assert_eq!(node.poll_effects().filter(saves_config).count(), 0, "once is enough");
}
