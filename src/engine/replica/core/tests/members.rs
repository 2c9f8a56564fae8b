//! Tests membership changes, incarnations, and initial members that have not connected yet.

use quorate_base::BootCount;

use super::*;

const OTHER_INCARNATION: Incarnation = Incarnation(33);

impl Cluster {
    /// Delivers `msg` to node `to` and returns the messages that the node sends.
    fn responses_to(&mut self, to: NodeId, from: MemberId, msg: Msg) -> Vec<Msg> {
        let (node, now) = self.node_and_time(to);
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
                    Effect::Wal(WalIn::SaveHardState(hard_state)) => {
                        node.on_hard_state_saved(now, &hard_state)
                    }
                    _ => {}
                }
            }
        }
    }
}

fn add_learner_step(id: u8, incarnation: Incarnation) -> Step {
    Step::AddLearner { id: NodeId(id), incarnation, address: String::new() }
}

fn is_vote_granted(responses: &[Msg]) -> bool {
    responses.iter().any(|msg| {
        matches!(
            msg,
            Msg::VoteResponse { granted: true, .. } | Msg::PreVoteResponse { granted: true, .. }
        )
    })
}

/// Checks that a wiped node does not vote until a configuration lists its new incarnation. The
/// entry that had added its former disk gives no permission, because that disk may already have
/// voted in the epoch.
#[test]
fn wiped_voter_does_not_vote_until_readded() {
    let (mut cluster, leader) = Cluster::with_leader(3);
    let replaced_node = NodeId(if leader == NodeId(3) { 2 } else { 3 });
    // Record the old incarnation in the log, first as a learner and then as a voter again.
    let steps = [
        add_learner_step(replaced_node.0, Incarnation(replaced_node.0.into())),
        Step::Promote { id: replaced_node },
    ];
    cluster.begin_plan(leader, &steps).unwrap();
    cluster.run(300);
    let old_member = member_id(replaced_node.0);
    assert!(cluster.node(leader).config().is_voter(old_member));

    cluster.wipe(replaced_node, OTHER_INCARNATION);
    cluster.run(1_000);
    let epoch = Epoch(50);
    let last_entry = LastEntry { epoch: Epoch(49), index: Index(1 << 20) };
    let candidate = member_id(leader.0);
    for request in [Msg::PreVote { epoch, last_entry }, vote_request(epoch, last_entry, true)] {
        let responses = cluster.responses_to(replaced_node, candidate, request.clone());
        assert!(!is_vote_granted(&responses), "{request:?} was granted: {responses:?}");
    }
    assert!(cluster.node(replaced_node).promised() < epoch, "the node must not promise the epoch");

    // Only a configuration with the new incarnation makes the node a voter.
    cluster
        .begin_plan(
            leader,
            &[
                add_learner_step(replaced_node.0, Incarnation::UNKNOWN),
                Step::Promote { id: replaced_node },
            ],
        )
        .unwrap();
    cluster.run(1_000);
    let new_member = cluster.node(replaced_node).member_id();
    for node in &cluster.nodes {
        assert!(
            node.config().is_voter(new_member) && !node.config().contains(old_member),
            "node {}",
            node.node_id()
        );
    }
    let responses =
        cluster.responses_to(replaced_node, candidate, vote_request(epoch, last_entry, true));
    assert!(is_vote_granted(&responses), "{responses:?}");
}

#[test]
fn acks_from_unknown_incarnation_are_ignored() {
    let (mut cluster, leader) = Cluster::with_leader(3);
    let followers: Vec<NodeId> = other_nodes(3, leader).collect();
    cluster.isolated_nodes = followers.clone();
    let index = cluster.propose(leader);
    cluster.run_until_idle();
    let now = cluster.now;
    let epoch = cluster.node(leader).promised();
    cluster.read(leader, 7);
    cluster.node(leader).flush(now);
    let outsider = MemberId { id: followers[0], incarnation: OTHER_INCARNATION };
    cluster.responses_to(leader, outsider, append_response(epoch, 99, index));
    assert!(
        cluster.node(leader).commit() < index,
        "the acknowledgement of a non-member must not count"
    );
    assert_eq!(cluster.node(leader).stats.outsider_messages, 1);
    // The same message from the member counts.
    cluster.responses_to(leader, member_id(followers[0].0), append_response(epoch, 99, index));
    assert_eq!(cluster.node(leader).commit(), index);
}

/// Checks that a node that has voted for a candidate rejects another incarnation of that candidate
/// in the same epoch.
#[test]
fn a_vote_is_for_an_incarnation() {
    let mut cluster = Cluster::new(5);
    let epoch = Epoch(9);
    let last_entry = LastEntry { epoch: Epoch(8), index: Index(9) };
    let vote = vote_request(epoch, last_entry, true);
    let candidate = member_id(3);
    assert!(is_vote_granted(&cluster.responses_to(NodeId(5), candidate, vote.clone())));
    assert!(
        is_vote_granted(&cluster.responses_to(NodeId(5), candidate, vote.clone())),
        "a repeated request is granted"
    );
    let other_incarnation = MemberId { incarnation: OTHER_INCARNATION, ..candidate };
    assert!(!is_vote_granted(&cluster.responses_to(NodeId(5), other_incarnation, vote)));
}

/// Checks that the leader rejects the messages of a node whose disk was restored from an old copy,
/// because that node has forgotten promises and batches.
#[test]
fn rolled_back_disk_is_rejected() {
    let (mut cluster, leader) = Cluster::with_leader(3);
    let [follower, _] = followers_of(leader);
    for _ in 0..5 {
        cluster.propose(leader);
    }
    cluster.run(500);
    let sender = member_id(follower.0);
    let epoch = cluster.node(leader).promised();
    let current_state =
        PeerState { boot: BootCount(7), promised: epoch, last_index: Index(6), max_level: 1 };
    cluster.node(leader).on_hello(sender, current_state, None).unwrap();
    for stale_state in [
        PeerState { boot: BootCount(6), ..current_state },
        PeerState { promised: Epoch(epoch.0 - 1), ..current_state },
        PeerState { last_index: Index(4), ..current_state },
    ] {
        let error = cluster.node(leader).on_hello(sender, stale_state, None).unwrap_err();
        assert!(error.to_string().contains("restored from an old copy"), "{error}");
        let commit = cluster.node(leader).commit();
        let now = cluster.now;
        cluster.isolated_nodes = vec![NodeId(1), NodeId(2), NodeId(3)];
        cluster.propose(leader);
        cluster.run_until_idle();
        cluster.node(leader).on_message(now, sender, append_response(epoch, 1, commit.next()));
        assert_eq!(
            cluster.node(leader).commit(),
            commit,
            "the acknowledgement of a rejected node must not count"
        );
        cluster.isolated_nodes.clear();
        let follower_last_index = cluster.node(follower).last_index();
        cluster
            .node(leader)
            .on_hello(sender, PeerState { last_index: follower_last_index, ..current_state }, None)
            .unwrap();
        cluster.run(200);
    }
    // A new disk of the same node has another incarnation, so no earlier state applies to it.
    let new_state =
        PeerState { boot: BootCount(8), promised: Epoch(0), last_index: Index(0), max_level: 1 };
    cluster
        .node(leader)
        .on_hello(MemberId { incarnation: OTHER_INCARNATION, ..sender }, new_state, None)
        .unwrap();
}

/// Checks that founding members that were formatted separately elect no leader until all of them
/// have connected, and that the log then records their incarnations.
#[test]
fn bootstrap_with_unknown_incarnations_needs_all_voters() {
    let new_founder = |id| Member::new(NodeId(id), Incarnation::UNKNOWN, Role::Voter, "");
    let initial_config = Membership::new((1..=3).map(new_founder).collect());
    let mut cluster = Cluster::new(3);
    cluster.bootstrap(3, &initial_config);
    cluster.isolated_nodes = vec![NodeId(3)];
    cluster.run(5_000);
    assert!(
        cluster.nodes.iter().all(|node| node.leader_epoch().is_none()),
        "the first election needs all voters"
    );
    cluster.isolated_nodes.clear();
    cluster.run(5_000);
    let leader = cluster.leader();
    for node in &cluster.nodes {
        assert_eq!(node.config().members(), Membership::with_voters(3).members());
    }
    // From here on two of three are a majority, and a founder that lost its disk no longer counts.
    let replaced_node = NodeId(if leader == NodeId(3) { 2 } else { 3 });
    *cluster.node(replaced_node) =
        cluster.new_replica(replaced_node, OTHER_INCARNATION, initial_config, 3);
    let index = cluster.propose(leader);
    cluster.run(300);
    assert_eq!(cluster.node(leader).commit(), index);
    assert!(cluster.node(leader).stats.outsider_messages > 0);
}

/// Checks that the next leader completes a plan to replace a member if the leader fails after the
/// plan's first step.
#[test]
fn membership_plan_survives_leader_change() {
    let mut cluster = Cluster::new(4);
    cluster.bootstrap(4, &Membership::with_voters(3));
    cluster.wipe(NodeId(4), Incarnation(4));
    cluster.run(3_000);
    let leader = cluster.leader();
    let [removed_node, _] = followers_of(leader);
    cluster.isolated_nodes = vec![NodeId(4)];
    let steps = [
        add_learner_step(4, Incarnation::UNKNOWN),
        Step::Promote { id: NodeId(4) },
        Step::Remove { id: removed_node },
    ];
    let plan_index = cluster.begin_plan(leader, &steps).unwrap();
    assert_eq!(cluster.begin_plan(leader, &steps), Err(ProposeError::ChangePending));
    cluster.run(300);
    assert_eq!(cluster.node(leader).plan_progress(plan_index), PlanProgress::Started);
    cluster.isolated_nodes.push(leader);
    cluster.run(4_000);
    let next_leader = cluster.leader();
    assert_ne!(next_leader, leader);
    cluster.isolated_nodes = vec![];
    cluster.run(5_000);
    let final_leader = cluster.leader();
    let voter_ids: Vec<u8> =
        cluster.node(final_leader).config().voters().map(|member| member.id.0).collect();
    let expected: Vec<u8> = (1..=4).filter(|&id| id != removed_node.0).collect();
    assert_eq!(voter_ids, expected);
    let remaining_nodes: Vec<&Replica> =
        cluster.nodes.iter().filter(|node| node.node_id() != removed_node).collect();
    assert!(
        remaining_nodes.iter().all(|node| node.plan_progress(plan_index) == PlanProgress::Done)
    );
    assert!(remaining_nodes.iter().all(|node| node.config().plan.steps.is_empty()));
}

#[test]
fn invalid_plan_is_rejected_and_pending_plan_can_be_cancelled() {
    let (mut cluster, leader) = Cluster::with_leader(3);
    let remove_step = |id| Step::Remove { id: NodeId(id) };
    assert_eq!(
        cluster.begin_plan(leader, &[remove_step(1), remove_step(2), remove_step(3)]),
        Err(ProposeError::InvalidVoterChange)
    );
    assert_eq!(
        cluster.begin_plan(leader, &[Step::Promote { id: NodeId(9) }]),
        Err(ProposeError::MemberNotReady)
    );
    let join_steps = [add_learner_step(9, Incarnation::UNKNOWN), Step::Promote { id: NodeId(9) }];
    let plan_index = cluster.begin_plan(leader, &join_steps).unwrap();
    cluster.run(300);
    let empty_plan = cluster.begin_plan(leader, &[]).unwrap();
    cluster.run(300);
    assert_eq!(cluster.node(leader).plan_progress(plan_index), PlanProgress::Replaced);
    assert_eq!(cluster.node(leader).plan_progress(empty_plan), PlanProgress::Done);
}

/// Checks that while one of three voters is down, that voter can be removed but a running one
/// cannot.
#[test]
fn removal_that_breaks_quorum_is_rejected() {
    let (mut cluster, leader) = Cluster::with_leader(3);
    let [dead_node, live_node] = followers_of(leader);
    cluster.isolated_nodes = vec![dead_node];
    cluster.run(3_000);
    let mut begin_removal = |id| cluster.begin_plan(leader, &[Step::Remove { id }]);
    assert_eq!(begin_removal(live_node), Err(ProposeError::WouldLoseQuorum));
    assert!(begin_removal(dead_node).is_ok());
}

/// Checks that a removed node learns of its removal, whether it stays connected or reconnects
/// later, and that a non-member cannot convince a member that it was removed.
#[test]
fn a_member_learns_of_its_removal() {
    for is_isolated in [false, true] {
        let (mut cluster, leader) = Cluster::with_leader(4);
        let removed_node = NodeId(leader.0 % 4 + 1);
        let outsider = MemberId { id: NodeId(9), incarnation: OTHER_INCARNATION };
        let config =
            Membership::new(vec![Member::new(outsider.id, OTHER_INCARNATION, Role::Voter, "")]);
        cluster.responses_to(
            removed_node,
            outsider,
            Msg::Membership { epoch: Epoch(99), index: Index(99), config },
        );
        assert!(!cluster.node(removed_node).is_removed());
        if is_isolated {
            cluster.isolated_nodes = vec![removed_node];
            cluster.run(300);
        }
        cluster.begin_plan(leader, &[Step::Remove { id: removed_node }]).unwrap();
        cluster.run(300);
        cluster.isolated_nodes.clear();
        cluster.run(5_000);
        for id in (1..=4).map(NodeId) {
            assert_eq!(
                cluster.node(id).is_removed(),
                id == removed_node,
                "node {id}, isolated: {is_isolated}"
            );
        }
    }
}

/// The leader sends no more batches to such a node. A restart has the same effect.
#[test]
fn a_member_that_has_logged_its_removal_learns_of_the_commit() {
    let (mut cluster, leader) = Cluster::with_leader(3);
    let [removed_node, _] = followers_of(leader);
    cluster.begin_plan(leader, &[Step::Remove { id: removed_node }]).unwrap();
    while cluster.node(removed_node).config().member(removed_node).is_some() {
        assert!(cluster.step());
    }
    cluster.isolated_nodes = vec![removed_node];
    cluster.run(300);
    assert!(!cluster.node(removed_node).is_removed());
    cluster.isolated_nodes.clear();
    cluster.run(5_000);
    assert!(cluster.node(removed_node).is_removed());
}

/// Only the leader, which has logged its removal, and a node without a state have logs that are
/// long enough to win (simulator seed 72009558).
#[test]
fn a_voter_that_has_logged_its_removal_leads_if_no_other_can() {
    let (mut cluster, leader) = Cluster::with_leader(4);
    let followers: Vec<NodeId> = other_nodes(4, leader).collect();
    cluster.isolated_nodes = followers[1..].to_vec();
    cluster.propose(leader);
    cluster.run_until_idle();

    cluster.isolated_nodes = followers.clone();
    cluster.begin_plan(leader, &[Step::Remove { id: leader }]).unwrap();
    let (stateless_node, now) = cluster.node_and_time(followers[0]);
    stateless_node.on_state_dropped(now);
    cluster.run(3_000);

    cluster.isolated_nodes.clear();
    cluster.run(20_000);
    assert!(cluster.node(leader).is_removed());
    assert_ne!(cluster.leader(), leader);
}

/// Interrupts the removal of each voter, after each subset of the followers has logged it. With two
/// voters, the follower needs the vote of the removed leader, whose log is longer.
#[test]
fn every_interrupted_removal_ends_with_a_leader() {
    for count in 2..=4 {
        for removed_node in (1..=count).map(NodeId) {
            for subset in 0..1 << (count - 1) {
                interrupt_removal(count, removed_node, subset);
            }
        }
    }
}

/// The bits of `subset` select the followers that do not get the removal.
fn interrupt_removal(count: u8, removed_node: NodeId, subset: u32) {
    let (mut cluster, leader) = Cluster::with_leader(count);
    let followers = other_nodes(count, leader).enumerate();
    cluster.isolated_nodes =
        followers.filter(|(bit, _)| subset >> bit & 1 == 1).map(|(_, id)| id).collect();
    cluster.begin_plan(leader, &[Step::Remove { id: removed_node }]).unwrap();
    cluster.run_until_idle();

    cluster.isolated_nodes = (1..=count).map(NodeId).collect();
    cluster.run(3_000);
    cluster.isolated_nodes.clear();
    cluster.run(10_000);

    let leader = cluster.leader();
    let index = cluster.propose(leader);
    cluster.run(300);
    assert!(cluster.node(leader).commit() >= index, "{count} voters, {removed_node}, {subset:b}");
}

#[test]
fn pending_learner_can_be_removed_and_address_change_keeps_the_vote() {
    let (mut cluster, leader) = Cluster::with_leader(3);
    let join_steps = [add_learner_step(9, Incarnation::UNKNOWN), Step::Promote { id: NodeId(9) }];
    cluster.begin_plan(leader, &join_steps).unwrap();
    cluster.run(300);
    let mut begin_plan = |step| cluster.begin_plan(leader, &[step]);
    assert_eq!(begin_plan(Step::Remove { id: NodeId(1) }), Err(ProposeError::ChangePending));
    let removal_index = begin_plan(Step::Remove { id: NodeId(9) }).unwrap();
    cluster.run(300);
    assert_eq!(cluster.node(leader).plan_progress(removal_index), PlanProgress::Done);
    let address = "b:2".to_owned();
    cluster
        .begin_plan(leader, &[Step::UpdateAddress { id: NodeId(2), address: address.clone() }])
        .unwrap();
    cluster.run(300);
    let config = cluster.node(leader).config();
    assert_eq!((config.members().len(), config.voters().count()), (3, 3));
    assert_eq!(config.member(NodeId(2)).unwrap().address, address);
}

/// Checks that the entry that removes a voter also needs a majority of the previous voters. A
/// majority of the remaining voters could be a minority of the previous ones.
#[test]
fn voter_change_needs_old_and_new_majority() {
    let (mut cluster, leader) = Cluster::with_leader(4);
    let followers: Vec<NodeId> = other_nodes(4, leader).collect();
    cluster.isolated_nodes = followers[1..].to_vec();
    // Remove one of four voters. The leader and its one reachable follower are a majority of the
    // remaining three, but not of all four.
    let index = cluster.begin_plan(leader, &[Step::Remove { id: followers[2] }]).unwrap();
    cluster.run_until_idle();
    assert!(cluster.node(leader).commit() < index);
    cluster.isolated_nodes.clear();
    cluster.run(300);
    assert!(cluster.node(leader).commit() >= index);
}

/// Checks that the superblock records a membership change that was committed before it became
/// durable on the local disk. Otherwise the node would need a majority of the previous members to
/// commit the change again after a restart.
#[test]
fn committed_config_reaches_superblock_once_locally_durable() {
    let (mut cluster, slow_leader) = Cluster::with_leader(3);
    cluster.stalled_disk = Some(slow_leader);
    let config_with_learner =
        cluster.node(slow_leader).config().with_member(member(4, Role::Learner));
    let index = cluster.propose_config(slow_leader, &config_with_learner).unwrap();
    cluster.run(300);
    let (node, now) = cluster.node_and_time(slow_leader);
    assert!(node.commit() >= index && node.durable() < index);
    assert!(node.hard_state().config_index < index);
    node.on_durable(now, index);
    let saves_config = |effect: &Effect| match effect {
        Effect::Wal(WalIn::SaveHardState(hard_state)) => hard_state.config_index == index,
        _ => false,
    };
    assert_eq!(node.poll_effects().filter(saves_config).count(), 1);
    node.on_durable(now, index);
    assert_eq!(
        node.poll_effects().filter(saves_config).count(),
        0,
        "the configuration is saved only once"
    );
}

/// Starts a node from `hard_state`, with the batches that `node` has above that base.
fn restarted(node: &Replica, hard_state: HardState) -> Replica {
    let indexes = hard_state.base.index.0 + 1..=node.last_index().0;
    let batches = Vec::from_iter(indexes.map(|index| node.batch(Index(index)).unwrap().clone()));
    let headers = intact_slots(&batches);
    let configs =
        batches.into_iter().filter(|batch| batch.has_flag(quorate_wal::flag::CONFIG)).collect();
    let recovered = RecoveredState { hard_state, headers, configs, ..RecoveredState::default() };
    restart(node.node_id().0, 3, recovered)
}

/// Returns the index and the size of the configuration that `node` offers with its snapshot at
/// `base`.
fn offered_config(node: &mut Replica, base: Base) -> (Index, usize) {
    node.snapshots.replace_all(base);
    node.follower.on_leader_report(base.index, Index(0));
    let requester = followers_of(node.node_id())[0];
    node.on_snapshot_request(Nanos(1), requester, node.promised(), Index(0));
    let as_offer = |msg| match msg {
        Msg::SnapshotOffer { config, config_index, .. } => {
            Some((config_index, config.members().len()))
        }
        _ => None,
    };
    sent_messages(node).into_iter().find_map(as_offer).expect("the node offers its snapshot")
}

#[test]
fn a_restarted_node_offers_the_configuration_of_its_snapshot() {
    let (mut cluster, leader) = Cluster::with_leader(3);
    let mut snapshots = Vec::new();
    for new_id in 4..=6 {
        let index = cluster.propose(leader);
        cluster.run(300);
        let node = cluster.node(leader);
        snapshots.push((
            base_at(node, index.0),
            (node.log().config_index(), node.config().members().len()),
        ));

        cluster.isolated_nodes.push(NodeId(new_id));
        let config = cluster.node(leader).config().with_member(member(new_id, Role::Learner));
        cluster.propose_config(leader, &config).unwrap();
        cluster.run(300);
    }

    let original = cluster.node(leader);
    let mut node = restarted(original, original.hard_state());
    for (position, (base, _)) in snapshots.iter().enumerate() {
        node.snapshots.replace_all(*base);
        node.rebase(Nanos(1), *base);
        node = restarted(original, node.hard_state());
        for (snapshot, expected) in &snapshots[position..] {
            assert_eq!(
                offered_config(&mut node, *snapshot),
                *expected,
                "with the base {}",
                base.index
            );
        }
    }
}
