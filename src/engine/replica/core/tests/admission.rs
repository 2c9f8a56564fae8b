//! Tests of admission. A node rejects removed members, unknown incarnations and implausible epochs.
//! It accepts the members of a newer configuration, even if it missed the change.

use quorate_base::MemberChange;

use super::keys::key;
use super::*;

impl Cluster {
    fn deliver(&mut self, to: NodeId, from: MemberId, msg: Msg) {
        let now = self.now;
        self.node(to).on_message(now, from, msg);
        self.run_until_idle();
    }

    /// Closes and reopens all connections, as after a long partition.
    fn reconnect_all(&mut self) {
        let node_count = self.nodes.len() as u8;
        for from in (1..=node_count).map(NodeId) {
            other_nodes(node_count, from).for_each(|to| self.reconnect(from, to));
        }
    }

    fn change_config(&mut self, update: impl Fn(&Membership) -> Membership) {
        let leader = self.leader();
        let next_config = update(self.node(leader).config());
        self.propose_config(leader, &next_config).unwrap();
        self.run(3_000);
    }
}

/// All messages that can raise a node's epoch.
fn epoch_raising_messages(epoch: Epoch) -> Vec<Msg> {
    let last_entry = LastEntry { epoch, index: Index(1 << 40) };
    let read_round = 1;
    vec![
        vote_request(epoch, last_entry, true),
        Msg::Vote(Vote {
            epoch,
            last_entry,
            is_resolve_only: true,
            is_transfer: true,
            lost_index: None,
        }),
        Msg::VoteResponse {
            epoch,
            granted: true,
            report: LogReport { last_entry, ..LogReport::default() },
        },
        Msg::Append(Append { epoch, read_round, needs_response: true, ..Append::default() }),
        append_response(epoch, read_round, Index(1)),
        Msg::AppendRejected { epoch, read_round, hint: Index(0), hint_epoch: Epoch(0) },
        Msg::SnapshotOffer {
            epoch,
            is_leader: true,
            base: Base { index: Index(1 << 40), epoch, ..Base::default() },
            length: 77,
            config: Membership::with_voters(3),
            config_index: Index(1),
        },
        Msg::TimeoutNow { epoch, reason: ChangeReason::Requested },
    ]
}

/// Checks that neither a removed member nor an unknown incarnation can depose the leader. A single
/// accepted vote request in epoch 2^64 - 1 would disable the cluster permanently, because no later
/// epoch exists.
#[test]
fn non_member_cannot_raise_the_epoch() {
    let (mut cluster, _) = Cluster::with_leader(4);
    cluster.change_config(|config| config.without_member(NodeId(4)));
    let leader = cluster.leader();
    let epoch_before = cluster.node(leader).promised();
    let unknown_incarnation =
        MemberId { id: NodeId(leader.0 % 3 + 1), incarnation: Incarnation(77) };
    for sender in [NODE_4, unknown_incarnation, MemberId { incarnation: Incarnation(9), ..NODE_4 }]
    {
        for epoch in [epoch_before.0 + 1, 1 << 30, 1 << 62, u64::MAX] {
            for msg in epoch_raising_messages(Epoch(epoch)) {
                (1..=3).for_each(|id| cluster.deliver(NodeId(id), sender, msg.clone()));
            }
        }
    }
    cluster.run(1_000);
    assert_eq!((cluster.leader(), cluster.node(leader).promised()), (leader, epoch_before));
    cluster.assert_logged("ignoring node 4 (0000000000000004)");
}

/// Checks that the leader rejects membership changes from a removed member, even if that member
/// advertises a forged configuration that lists it.
#[test]
fn removed_member_cannot_change_membership_with_forged_config() {
    let (mut cluster, _) = Cluster::with_leader(4);
    cluster.change_config(|config| config.without_member(NodeId(4)));
    let leader = cluster.leader();
    let now = cluster.now;
    let member = cluster.node(NodeId(leader.0 % 3 + 1)).member_id();
    cluster.deliver(leader, NODE_4, forged_membership());
    let change_request =
        || Msg::MemberChange { id: 1, change: MemberChange::Remove { node: NodeId(2) } };
    assert!(cluster.node(leader).on_message(now, NODE_4, change_request()).is_none());
    assert!(cluster.node(leader).on_message(now, member, change_request()).is_some());
}

#[test]
fn an_implausibly_high_epoch_is_ignored() {
    let (mut cluster, leader) = Cluster::with_leader(3);
    let epoch_before = cluster.node(leader).promised();
    let member = cluster.node(NodeId(leader.0 % 3 + 1)).member_id();
    for msg in epoch_raising_messages(Epoch(1 << 62)) {
        cluster.deliver(leader, member, msg);
    }
    assert_eq!((cluster.leader(), cluster.node(leader).promised()), (leader, epoch_before));
    cluster.assert_logged("implausibly far ahead");
}

/// Checks that a node votes for members that were added while it was isolated. If nodes accepted
/// only the members in their own log, this cluster would never elect a leader again.
#[test]
fn a_node_that_missed_membership_changes_votes_for_new_members() {
    let mut cluster = Cluster::new(5);
    cluster.bootstrap(5, &Membership::with_voters(3));
    cluster.run(3_000);
    if cluster.leader() == NodeId(3) {
        cluster.transfer_leadership(NodeId(3), NodeId(1)).unwrap();
        cluster.run(1_000);
    }
    cluster.isolated_nodes = vec![NodeId(3)];
    for (new, old) in [(4, 2), (5, 1)] {
        cluster.change_config(|config| config.with_member(member(new, Role::Learner)));
        cluster.change_config(|config| config.with_member(member(new, Role::Voter)));
        cluster.change_config(|config| config.without_member(NodeId(old)));
    }
    let leader = cluster.leader();
    assert!(leader >= NodeId(4), "{leader}");
    assert_eq!(cluster.node(NodeId(3)).config(), &Membership::with_voters(3));
    // Isolate the leader, so that a majority needs node 3, which missed the changes.
    cluster.isolated_nodes = vec![NodeId(1), NodeId(2), leader];
    cluster.reconnect_all();
    cluster.run(5_000);
    assert_eq!(cluster.leader(), NodeId(9 - leader.0));
    let index = cluster.propose(NodeId(9 - leader.0));
    cluster.run(500);
    assert_eq!(cluster.node(NodeId(3)).commit(), index);
}

/// Creates a cluster of three with recorded keys. Nodes 4 and 5 are running but are not members.
fn cluster_with_keys() -> Cluster {
    let mut cluster = Cluster::new(5);
    cluster.bootstrap(5, &Membership::with_voters(3));
    cluster.exchange_keys();
    cluster.run(3_000);
    assert!(cluster.node(NodeId(3)).config().has_keys());
    cluster
}

const NODE_4: MemberId = member_id(4);

fn forged_membership() -> Msg {
    Msg::Membership { epoch: Epoch(99), index: Index(99), config: Membership::with_voters(4) }
}

impl Cluster {
    /// Whether node `to` accepts any request from node `from` for the log or the state.
    fn serves_data(&mut self, to: NodeId, from: MemberId) -> bool {
        let now = self.now;
        let node = self.node(to);
        let index = Index(1);
        let epoch = node.promised();
        let requests = [
            Msg::BatchRequest { index },
            Msg::FetchSnapshot { epoch, index, offset: 0 },
            Msg::FetchDelta { epoch, index, since: Index(0), offset: 0 },
        ];
        requests.into_iter().any(|request| node.on_message(now, from, request).is_some())
            || node
                .output
                .clone()
                .drain()
                .any(|effect| matches!(effect, Effect::Send { msg: Msg::BatchResponse { .. }, .. }))
    }

    /// Whether `from` can raise the epoch of `target` within ten seconds by advertising a forged
    /// configuration.
    fn accepts_forged_config(&mut self, target: NodeId, from: MemberId) -> bool {
        let config = Membership::new(vec![Member::new(from.id, from.incarnation, Role::Voter, "")]);
        (0..100).any(|_| {
            self.run(100);
            self.deliver(
                target,
                from,
                Msg::Membership { epoch: Epoch(99), index: Index(99), config: config.clone() },
            );
            self.deliver(
                target,
                from,
                Msg::Append(Append { epoch: Epoch(99), ..Append::default() }),
            );
            self.node(target).promised() >= Epoch(99)
        })
    }

    fn isolate_node_3_and_add_voter(&mut self) {
        self.isolated_nodes = vec![NodeId(3)];
        self.run(5_000);
        for role in [Role::Learner, Role::Voter] {
            self.change_config(|config| config.with_member(member(4, role)));
        }
    }
}

#[test]
fn a_forged_configuration_gives_no_access_to_the_log() {
    for isolated_nodes in [vec![], vec![NodeId(3)]] {
        let mut cluster = cluster_with_keys();
        cluster.isolated_nodes = isolated_nodes;
        for id in (1..=3).map(NodeId).cycle().take(60) {
            cluster.deliver(id, NODE_4, forged_membership());
            assert!(!cluster.serves_data(id, NODE_4), "node {id}");
            cluster.run(200);
        }
    }
}

/// Checks that a non-member is never accepted as leader. A leader could append a configuration that
/// makes it a member.
#[test]
fn a_forged_configuration_does_not_make_a_leader_even_during_elections() {
    let mut cluster = cluster_with_keys();
    for round in 0..300 {
        if round % 100 == 50 {
            cluster.isolated_nodes = vec![cluster.leader()];
        } else if round % 100 == 0 {
            cluster.isolated_nodes.clear();
        }
        let connected_nodes: Vec<NodeId> =
            (1..=3).map(NodeId).filter(|id| !cluster.isolated_nodes.contains(id)).collect();
        cluster.run(100);
        for id in connected_nodes {
            cluster.deliver(id, NODE_4, forged_membership());
            assert_eq!(
                cluster.node(id).connect_targets().len(),
                2,
                "node {id} dials the non-member"
            );
            epoch_raising_messages(Epoch(99))
                .into_iter()
                .for_each(|msg| cluster.deliver(id, NODE_4, msg));
            assert!(cluster.node(id).promised() < Epoch(99), "node {id} in round {round}");
        }
    }
}

#[test]
fn a_known_member_confirms_a_new_one_and_its_key() {
    let mut cluster = cluster_with_keys();
    cluster.isolate_node_3_and_add_voter();
    cluster.transfer_leadership(cluster.leader(), NODE_4.id).unwrap();
    cluster.run(1_000);
    // Node 3 rejects a sender with the new member's id and incarnation if it presents another key.
    cluster.node(NodeId(3)).set_key(NODE_4, key(9));
    cluster.isolated_nodes.clear();
    cluster.reconnect_all();
    cluster.run(500);
    assert!(
        !cluster.node(NodeId(3)).config().contains(NODE_4)
            && !cluster.serves_data(NodeId(3), NODE_4)
    );
    cluster.exchange_keys();
    cluster.run(300);
    assert_eq!(cluster.node(NodeId(3)).commit(), cluster.node(NODE_4.id).commit());
}

#[test]
fn a_node_that_reaches_no_known_member_needs_a_trusted_peer() {
    let mut cluster = cluster_with_keys();
    cluster.isolate_node_3_and_add_voter();
    cluster.change_config(|config| config.without_member(NodeId(2)));
    cluster.isolated_nodes = vec![NodeId(1), NodeId(2)];
    cluster.reconnect_all();
    cluster.run(10_000);
    assert!(cluster.try_propose(NODE_4.id).is_err());
    cluster.assert_logged("`trusted-peers`");
    cluster.trusted_peer = Some(NODE_4.id);
    cluster.run(10_000);
    let index = cluster.propose(NODE_4.id);
    cluster.run(500);
    assert_eq!(cluster.node(NodeId(3)).commit(), index);
}

#[test]
fn a_partitioned_node_does_not_follow_an_unconfirmed_leader() {
    let mut cluster = cluster_with_keys();
    cluster.isolated_nodes = vec![NodeId(3)];
    assert!(!cluster.accepts_forged_config(NodeId(3), NODE_4));
}

#[test]
fn a_joining_node_follows_only_a_leader_that_its_trusted_peer_confirms() {
    let mut cluster = cluster_with_keys();
    let old_config = cluster.node(NODE_1.id).config().clone();
    let joiner = NodeId(5);
    let removed_node = cluster.node(NodeId(3)).member_id();
    cluster.change_config(|config| config.without_member(removed_node.id));
    cluster.trusted_peer = Some(NODE_1.id);
    // With `old_config`, the joining node has replayed the log up to a configuration that still
    // lists the removed member.
    for config in [old_config, Membership::default()] {
        *cluster.node(joiner) = cluster.new_replica(joiner, Incarnation(5), config, 5);
        cluster.exchange_keys();
        for isolated_nodes in [vec![joiner], vec![]] {
            cluster.isolated_nodes = isolated_nodes;
            assert!(
                !cluster.accepts_forged_config(joiner, removed_node)
                    && !cluster.accepts_forged_config(joiner, NODE_4)
            );
        }
    }
    cluster.change_config(|config| {
        config.with_member(Member::new(joiner, Incarnation::UNKNOWN, Role::Learner, ""))
    });
    assert_eq!(cluster.node(joiner).commit(), cluster.node(NODE_1.id).commit());
    assert!(!cluster.node(joiner).is_joining());
}

#[test]
fn a_new_member_is_authenticated_by_dialling_its_address() {
    for incarnation in [Incarnation::UNKNOWN, NODE_4.incarnation] {
        let mut cluster = cluster_with_keys();
        cluster.nodes[..3].iter_mut().for_each(|node| node.set_key(NODE_4, key(9)));
        cluster.isolated_nodes = vec![NODE_4.id];
        cluster.change_config(|config| {
            config.with_member(Member::new(NODE_4.id, incarnation, Role::Learner, ""))
        });
        for isolated_nodes in [vec![NODE_4.id], vec![]] {
            cluster.isolated_nodes = isolated_nodes;
            for id in (1..=3).map(NodeId) {
                assert!(
                    !cluster.accepts_forged_config(id, NODE_4) && !cluster.serves_data(id, NODE_4)
                );
            }
        }
        cluster.exchange_keys();
        cluster.run(1_000);
        assert_eq!(cluster.node(NODE_1.id).config().member(NODE_4.id).unwrap().key, Some(key(4)));
    }
}

#[test]
fn a_non_member_repairs_a_batch_only_as_a_trusted_peer() {
    let (mut node, batches) = damaged_replica_with_config(
        cluster_with_keys().node(NODE_1.id).config().clone(),
        &[],
        &[4],
    );
    let accepts_repair = |node: &mut Replica| {
        node.on_message(Nanos(1), NODE_4, Msg::BatchResponse { batch: batches[3].clone() });
        node.poll_effects().any(|effect| matches!(effect, Effect::Wal(WalIn::Repair { .. })))
    };
    let key = key(4);
    let members = Membership::default();
    node.set_key(NODE_4, key);
    assert!(!accepts_repair(&mut node));
    node.on_key_report(
        Nanos(1),
        KeyReport::Trusted { address: String::new(), key: Some(key), members },
    );
    assert!(accepts_repair(&mut node));
}

#[test]
fn the_boot_count_of_an_impostor_does_not_lock_a_member_out() {
    let mut node = Cluster::new(3).nodes.remove(0);
    let real_state = node.peer_state();
    let forged_state = PeerState { boot: quorate_base::BootCount(u64::MAX), ..real_state };
    node.on_hello(NODE_4, forged_state, Some(key(9))).unwrap();
    assert_eq!(node.on_hello(NODE_4, real_state, Some(key(4))), Ok(()));
}
