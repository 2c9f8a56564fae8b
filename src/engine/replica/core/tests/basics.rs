//! Tests of elections, replication, reads and repairs.

use super::*;

#[test]
fn one_node_commits_alone() {
    let mut cluster = Cluster::new(1);
    cluster.run(10);
    assert_eq!(cluster.leader(), NodeId(1));
    let index = cluster.propose(NodeId(1));
    cluster.run(10);
    assert_eq!(cluster.nodes[0].commit(), index);
}

#[test]
fn three_nodes_elect_replicate_and_fail_over() {
    let (mut cluster, first_leader) = Cluster::with_leader(3);
    for _ in 0..20 {
        cluster.propose(first_leader);
    }
    cluster.run(300);
    assert!(
        cluster.nodes.iter().all(|node| node.commit() == Index(21) && node.durable() == Index(21))
    );

    cluster.isolated_nodes = vec![first_leader];
    cluster.propose(first_leader); // This batch reaches no other node.
    cluster.run(4_000);
    let second_leader = cluster.leader();
    assert_ne!(first_leader, second_leader);
    assert!(!cluster.node(first_leader).is_leader(), "a leader without a quorum steps down");
    cluster.propose(second_leader);
    cluster.run(300);

    cluster.isolated_nodes.clear();
    cluster.run(3_000);
    cluster.assert_converged();
    assert_eq!(cluster.node(first_leader).stats.truncations, 1);
}

#[test]
fn connection_refused_triggers_immediate_election() {
    let (mut cluster, old_leader) = Cluster::with_leader(3);
    cluster.kill(old_leader);
    cluster.run_until_idle(); // The clock does not advance, so no election timeout expires.
    assert_ne!(cluster.leader(), old_leader);
}

/// Checks that no election timeout is needed if the followers detect the leader's death one after
/// the other. The second follower has then already rejected the first follower's pre-vote.
#[test]
fn staggered_failure_detection_elects_immediately() {
    for is_descending in [true, false] {
        let (mut cluster, old_leader) = Cluster::with_leader(3);
        cluster.isolated_nodes = vec![old_leader];
        let now = cluster.now;
        let mut followers: Vec<NodeId> = other_nodes(3, old_leader).collect();
        if is_descending {
            followers.reverse();
        }
        for id in followers {
            cluster.report_exit(id, old_leader);
            cluster.run_until_idle();
        }
        assert_ne!(cluster.leader(), old_leader);
        assert_eq!(cluster.now, now, "no time has passed");
    }
}

/// Checks that a follower does not accept a killed leader again if that leader's last messages
/// arrive after its death was detected.
#[test]
fn late_messages_of_a_dead_leader_are_ignored() {
    let (mut cluster, old_leader) = Cluster::with_leader(3);
    let [first_follower, second_follower] = followers_of(old_leader);
    let now = cluster.now;
    cluster.propose(old_leader);
    cluster.node(old_leader).flush(now);
    let effects: Vec<Effect> = cluster.node(old_leader).poll_effects().collect();
    cluster.isolated_nodes = vec![old_leader];
    cluster.report_exit(first_follower, old_leader);
    cluster.run_until_idle();
    for effect in effects {
        if let Effect::Send { to, msg } = effect
            && to == first_follower
        {
            cluster.node(first_follower).on_message(now, member_id(old_leader.0), msg);
        }
    }
    cluster.report_exit(second_follower, old_leader);
    cluster.run_until_idle();
    assert_ne!(cluster.leader(), old_leader);
    assert_eq!(cluster.now, now, "no time has passed");
}

#[test]
fn reads_are_confirmed_by_a_quorum_only() {
    let (mut cluster, leader) = Cluster::with_leader(3);
    let follower = other_nodes(3, leader).next().unwrap();
    let commit = cluster.node(leader).commit();
    cluster.read(leader, 1);
    cluster.read(follower, 2);
    cluster.run_until_idle();
    cluster.reads.sort();
    let mut expected = vec![(leader, 1, Some(commit)), (follower, 2, Some(commit))];
    expected.sort();
    assert_eq!(cluster.reads, expected);

    cluster.reads.clear();
    cluster.isolated_nodes = vec![leader];
    cluster.read(leader, 3);
    cluster.run(4_000);
    assert_eq!(cluster.reads, [(leader, 3, None)]);
}

/// Checks that a `ReadIndex` request that is lost with a connection fails, and does not block the
/// responses to later requests.
#[test]
fn lost_read_does_not_block_later_reads() {
    let (mut cluster, leader) = Cluster::with_leader(3);
    let follower = other_nodes(3, leader).next().unwrap();
    cluster.read(follower, 1);
    cluster.node(follower).poll_effects().for_each(drop); // The connection breaks.
    cluster.read(follower, 2);
    cluster.run_until_idle();
    let commit = cluster.node(leader).commit();
    assert_eq!(cluster.reads, [(follower, 1, None), (follower, 2, Some(commit))]);
    // A lost read must time out even if no later read follows.
    cluster.reads.clear();
    cluster.read(follower, 3);
    cluster.node(follower).poll_effects().for_each(drop);
    cluster.run(3_000);
    assert_eq!(cluster.reads, [(follower, 3, None)]);
}

/// Checks that a read that arrives before a new leader's first commit fails, and is not forgotten,
/// when that leader is deposed.
#[test]
fn deferred_read_fails_when_leader_steps_down() {
    let (mut cluster, old_leader) = Cluster::with_leader(3);
    cluster.kill(old_leader);
    // Isolate the new leader before any other node has its first batch.
    for _ in 0..8 {
        if cluster.nodes.iter().any(|node| node.is_leader() && node.node_id() != old_leader) {
            break;
        }
        cluster.step();
    }
    let new_leader = cluster
        .nodes
        .iter()
        .find(|node| node.is_leader() && node.node_id() != old_leader)
        .expect("elected")
        .node_id();
    assert!(cluster.node(new_leader).leader_epoch().is_none());
    cluster.read(new_leader, 7);
    cluster.isolated_nodes = vec![old_leader, new_leader];
    cluster.run(3_000);
    assert_eq!(cluster.reads, [(new_leader, 7, None)]);
}

/// Checks that a batch that is damaged on disk but still cached is rewritten from memory. The WAL
/// stage acknowledges no further writes until that repair.
#[test]
fn a_damaged_batch_that_is_still_in_memory_is_written_back() {
    let (mut cluster, leader) = Cluster::with_leader(3);
    let index = cluster.propose(leader);
    cluster.run(300);
    let now = cluster.now;
    cluster.node(leader).on_damage(now, index);
    assert_eq!(cluster.node(leader).durable(), index.prev());
    assert!(cluster.node(leader).is_leader());
    cluster.run_until_idle();
    assert_eq!((cluster.node(leader).durable(), cluster.node(leader).stats.repairs), (index, 1));
}

#[test]
fn leadership_transfer_is_immediate() {
    let (mut cluster, old_leader) = Cluster::with_leader(3);
    let transferee = cluster.node(old_leader).best_transferee().unwrap();
    cluster.propose(old_leader);
    cluster.transfer_leadership(old_leader, transferee).unwrap();
    cluster.run_until_idle();
    assert_eq!(cluster.leader(), transferee);
    assert!(cluster.node(transferee).promised() > Epoch(1));
}

/// Checks that a leader with a stalled disk transfers leadership and logs the reason, although the
/// followers can commit without it.
#[test]
fn leader_with_stalled_disk_transfers_leadership() {
    let (mut cluster, slow_leader) = Cluster::with_leader(3);
    cluster.stalled_disk = Some(slow_leader);
    let index = cluster.propose(slow_leader);
    cluster.run(300);
    let commit = cluster.node(slow_leader).commit();
    let durable = cluster.node(slow_leader).durable();
    assert!(
        commit >= index && durable < index,
        "batch {index}, committed {commit}, durable {durable}"
    );
    assert_eq!(cluster.leader(), slow_leader, "a short stall must not cause a transfer");
    cluster.run(1_500);
    assert_ne!(cluster.leader(), slow_leader);
    assert!(
        cluster.log_lines[0].contains(&format!("batch {index} has waited")),
        "{:?}",
        cluster.log_lines
    );
}

#[test]
fn a_learner_joins_and_becomes_a_voter() {
    let (mut cluster, leader) = Cluster::with_leader(3);
    let follower = other_nodes(3, leader).next().unwrap();
    let member = cluster.node(leader).config().member(follower).unwrap().clone();
    let sender = member.member_id();
    let demoted_config =
        cluster.node(leader).config().with_member(Member { role: Role::Learner, ..member.clone() });
    cluster.propose_config(leader, &demoted_config).unwrap();
    assert_eq!(cluster.propose_config(leader, &demoted_config), Err(ProposeError::ChangePending));
    cluster.run_until_idle();
    assert_eq!(cluster.node(follower).config().majority(), 2);
    assert!(!cluster.node(follower).config().is_voter(sender));
    let promoted_config = demoted_config.with_member(member);
    cluster.propose_config(leader, &promoted_config).unwrap();
    cluster.run(300);
    assert!(cluster.node(follower).config().is_voter(sender));
}

/// Checks that the durable index stays below the first of two damaged batches if the repair of the
/// second one finishes first.
#[test]
fn an_acknowledgement_waits_for_every_repair_before_it() {
    let (mut node, batches) = damaged_replica(&[], &[5, 7]);
    assert_eq!(node.durable(), Index(4));
    let effects = append_from_leader(&mut node, &batches[4..]);
    let repair_count =
        effects.iter().filter(|effect| matches!(effect, Effect::Wal(WalIn::Repair { .. }))).count();
    assert_eq!(repair_count, 2);
    node.on_repaired(Nanos(2), Index(7));
    node.on_durable(Nanos(2), Index(8));
    assert_eq!(node.durable(), Index(4));
    node.on_repaired(Nanos(3), Index(5));
    node.on_durable(Nanos(3), Index(8));
    assert_eq!(node.durable(), Index(8));
}

/// Checks that a follower reports its log as received only up to a batch that it has lost, even if
/// it had verified that batch before. A damage report during the repair must be ignored (simulator
/// seed 2057).
#[test]
fn a_batch_lost_after_verification_is_requested_again() {
    let (mut node, batches) = damaged_replica(&[], &[5]);
    append_from_leader(&mut node, &batches[4..]);
    node.on_damage(Nanos(2), Index(5));
    assert_eq!(node.log().first_unknown(), None, "a report during the repair is ignored");
    node.on_repaired(Nanos(3), Index(5));
    // Empty the cache, or the node would repair the batch from memory.
    node.options.cache_bytes = 0;
    node.evict(Index(8));
    node.on_damage(Nanos(4), Index(5));
    assert_eq!(node.log().first_unknown(), Some(Index(5)));
    let effects = append_from_leader(&mut node, &batches[3..4]);
    let mut received_indexes = effects.iter().filter_map(|effect| match effect {
        Effect::Send { msg: Msg::AppendResponse { received, .. }, .. } => Some(*received),
        _ => None,
    });
    assert_eq!(received_indexes.next_back(), Some(Index(4)));
}

/// Checks that completely unreadable slots at the end of the log are overwritten in place. If the
/// node truncated them first, it would briefly report a possibly acknowledged batch as absent.
#[test]
fn unreadable_log_tail_is_repaired_not_truncated() {
    let (mut node, batches) = damaged_replica(&[7, 8], &[]);
    let effects = append_from_leader(&mut node, &batches[6..]);
    assert!(
        !effects.iter().any(|effect| matches!(effect, Effect::Wal(WalIn::Truncate { .. }))),
        "{effects:?}"
    );
    let repair_count =
        effects.iter().filter(|effect| matches!(effect, Effect::Wal(WalIn::Repair { .. }))).count();
    assert_eq!((repair_count, node.stats.truncations), (2, 0));
}

/// Checks that a node that joined later can commit as leader after a restart, although it knows no
/// configuration for the first batches of its log (simulator seeds 14, 26 and 166).
#[test]
fn leader_without_bootstrap_config_commits() {
    let (mut cluster, leader) = Cluster::with_leader(3);
    for role in [Role::Learner, Role::Voter] {
        let config = cluster.node(leader).config().with_member(member(4, role));
        cluster.propose_config(leader, &config).unwrap();
        cluster.run(300);
    }
    // Build a replica that has the whole log but not the initial configuration.
    let node = cluster.node(leader);
    let batches: Vec<Batch> =
        (1..=node.last_index().0).map(|index| node.batch(Index(index)).unwrap().clone()).collect();
    let mut recovered = recovered_state(4, 0, intact_slots(&batches));
    recovered.configs =
        batches.into_iter().filter(|batch| batch.has_flag(quorate_wal::flag::CONFIG)).collect();
    let mut replica = restart(4, 3, recovered);
    let other_voters = [1, 2, 3].map(member_id);
    replica.on_tick(replica.deadline());
    let epoch = Epoch(replica.promised().0 + 1);
    let last_index = replica.last_index();
    for from in other_voters {
        replica.on_message(Nanos(1), from, Msg::PreVoteResponse { epoch, granted: true });
    }
    let as_hard_state = |effect| match effect {
        Effect::Wal(WalIn::SaveHardState(hard_state)) => Some(hard_state),
        _ => None,
    };
    let hard_state =
        replica.poll_effects().filter_map(as_hard_state).next_back().expect("the node campaigns");
    replica.on_hard_state_saved(Nanos(2), &hard_state);
    for from in other_voters {
        let report = LogReport {
            last_entry: LastEntry { epoch: Epoch(1), index: last_index },
            ..LogReport::default()
        };
        replica.on_message(Nanos(3), from, Msg::VoteResponse { epoch, granted: true, report });
    }
    assert!(replica.is_leader());
    let end = replica.last_index();
    replica.on_durable(Nanos(4), end);
    for from in other_voters {
        replica.on_message(Nanos(5), from, append_response(epoch, 1, end));
    }
    assert_eq!(replica.commit(), end);
}
