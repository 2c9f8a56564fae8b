//! Admission: a node refuses removed members, other disks of members, and epochs that no elections explain. It accepts nodes
//! that a newer configuration names, even if it was down during the change.

use quorate_base::{Member, MemberChange, Membership, Role};

use super::*;

impl Cluster {
    fn tell(&mut self, at: NodeId, from: MemberId, msg: Msg) {
        let now = self.now;
        self.node(at).on_message(now, from, msg);
        self.settle();
    }

    /// Renews all connections, as after a partition that outlasted them.
    fn relink(&mut self) {
        let ids: Vec<NodeId> = self.nodes.iter().map(Replica::me).collect();
        for &a in &ids {
            for &b in ids.iter().filter(|&&b| b != a) {
                let now = self.now;
                self.node(a).on_link_down(now, b, false);
                self.node(a).on_link_up(now, b);
            }
        }
    }

    fn change(&mut self, config: impl Fn(&Membership) -> Membership) {
        let (leader, now) = (self.leader(), self.now);
        let next = config(self.node(leader).config());
        self.node(leader).propose_config(now, 0, &next).unwrap();
        self.run(3_000);
    }
}

/// All messages that can raise a node's epoch.
fn messages(epoch: Epoch) -> Vec<Msg> {
    let last_entry = LastEntry { history: epoch, last: Index(1 << 40) };
    let (probe, binds, capacity) = (1, 0, 0);
    vec![
        Msg::Vote(Vote { epoch, last_entry, resolve: false, transfer: true, lost: None }),
        Msg::Vote(Vote { epoch, last_entry, resolve: true, transfer: true, lost: None }),
        Msg::Voted { epoch, granted: true, report: LogReport { last_entry, ..LogReport::default() } },
        Msg::Append(Append { epoch, probe, answer: true, ..Append::default() }),
        Msg::Appended {
            epoch,
            probe,
            received: Index(1),
            durable: Index(1),
            snapshot: Index(0),
            binds,
            capacity,
        },
        Msg::Mismatch { epoch, probe, hint: Index(0), hint_epoch: Epoch(0) },
        Msg::Offer {
            epoch,
            leads: true,
            base: Base { index: Index(1 << 40), epoch, ..Base::default() },
            length: 77,
            config: Membership::of_voters(3),
            config_at: Index(1),
        },
        Msg::TakeOver { epoch },
    ]
}

/// A single vote in epoch 2^64 - 1 ended a cluster for good: no leader could follow, and a restart did not help. A removed
/// member, or another disk of a member, could depose the leader as often as it liked.
#[test]
fn a_stranger_cannot_raise_the_epoch() {
    let mut world = Cluster::new(4);
    world.run(3_000);
    world.change(|config| config.without(NodeId(4)));
    let leader = world.leader();
    let before = world.node(leader).promised();
    let removed = MemberId { id: NodeId(4), incarnation: Incarnation(4) };
    let other_disk = MemberId { id: NodeId(leader.0 % 3 + 1), incarnation: Incarnation(77) };
    for sender in [removed, other_disk, MemberId { id: NodeId(4), incarnation: Incarnation(9) }] {
        for epoch in [before.0 + 1, 1 << 30, 1 << 62, u64::MAX] {
            for msg in messages(Epoch(epoch)) {
                (1..=3).for_each(|id| world.tell(NodeId(id), sender, msg.clone()));
            }
        }
    }
    world.run(1_000);
    assert_eq!((world.leader(), world.node(leader).promised()), (leader, before));
    assert!(
        world.logged.iter().any(|sent| sent.contains("ignoring node 4 (0000000000000004)")),
        "{:?}",
        world.logged
    );
}

/// The made-up configuration made others accept its messages, and the leader carried out its orders.
#[test]
fn a_removed_member_cannot_order_anything_by_a_configuration_that_it_has_made_up() {
    let mut world = Cluster::new(4);
    world.run(3_000);
    world.change(|config| config.without(NodeId(4)));
    let (leader, now) = (world.leader(), world.now);
    let removed = MemberId { id: NodeId(4), incarnation: Incarnation(4) };
    let member = world.node(NodeId(leader.0 % 3 + 1)).member_id();
    let config = Membership::of_voters(4);
    world.tell(leader, removed, Msg::Membership { epoch: Epoch(99), at: Index(99), config });
    let order = || Msg::Change { id: 1, change: MemberChange::Remove { node: NodeId(2) } };
    assert!(world.node(leader).on_message(now, removed, order()).is_none());
    assert!(world.node(leader).on_message(now, member, order()).is_some());
}

#[test]
fn an_implausibly_high_epoch_is_ignored() {
    let mut world = Cluster::new(3);
    world.run(3_000);
    let (leader, before) = (world.leader(), world.node(world.leader()).promised());
    let member = world.node(NodeId(leader.0 % 3 + 1)).member_id();
    for msg in messages(Epoch(1 << 62)) {
        world.tell(leader, member, msg);
    }
    assert_eq!((world.leader(), world.node(leader).promised()), (leader, before));
    assert!(world.logged.iter().any(|sent| sent.contains("implausibly far ahead")), "{:?}", world.logged);
}

/// If nodes accepted only the members that their own log names, such a cluster would stay without a leader for good.
#[test]
fn a_node_that_missed_membership_changes_votes_for_new_members() {
    let mut world = Cluster::new(5);
    world.found(5, &Membership::of_voters(3));
    world.run(3_000);
    if world.leader() == NodeId(3) {
        let now = world.now;
        world.node(NodeId(3)).transfer(now, NodeId(1)).unwrap();
        world.run(1_000);
    }
    world.cut = vec![NodeId(3)];
    for (new, old) in [(4, 2), (5, 1)] {
        let member = |role| Member::new(NodeId(new), Incarnation(new.into()), role, "");
        world.change(|config| config.with(member(Role::Learner)));
        world.change(|config| config.with(member(Role::Voter)));
        world.change(|config| config.without(NodeId(old)));
    }
    let leader = world.leader();
    assert!(leader >= NodeId(4), "{leader}");
    assert_eq!(world.node(NodeId(3)).config(), &Membership::of_voters(3));
    // The leader is now cut off, so a majority needs the voter that was down.
    world.cut = vec![NodeId(1), NodeId(2), leader];
    world.relink();
    world.run(5_000);
    assert_eq!(world.leader(), NodeId(9 - leader.0));
    let index = world.propose(NodeId(9 - leader.0));
    world.run(500);
    assert_eq!(world.node(NodeId(3)).commit(), index);
}

/// A cluster of three with recorded keys. Nodes 4 and 5 run, but are no members.
fn with_keys() -> Cluster {
    let mut world = Cluster::new(5);
    world.found(5, &Membership::of_voters(3));
    world.show_keys();
    world.nodes.iter_mut().for_each(|node| node.level = 2);
    world.run(3_000);
    assert!(world.node(NodeId(3)).config().has_keys());
    world
}

const FOURTH: MemberId = MemberId { id: NodeId(4), incarnation: Incarnation(4) };

fn forged_membership() -> Msg {
    Msg::Membership { epoch: Epoch(99), at: Index(99), config: Membership::of_voters(4) }
}

impl Cluster {
    /// Whether the node answers or passes on any request of this sender for its log or its state.
    fn serves_data(&mut self, at: NodeId, from: MemberId) -> bool {
        let (now, node, index) = (self.now, self.node(at), Index(1));
        let epoch = node.promised();
        let requests = [
            Msg::Ask { index },
            Msg::Want { epoch, index, offset: 0 },
            Msg::Pull { epoch, index, since: Index(0), offset: 0 },
        ];
        requests.into_iter().any(|request| node.on_message(now, from, request).is_some())
            || node.out.iter().any(|effect| matches!(effect, Effect::Send { msg: Msg::Have { .. }, .. }))
    }

    /// Whether the sender can raise the node's epoch with a forged configuration, within ten seconds.
    fn obeys(&mut self, at: NodeId, from: MemberId) -> bool {
        let config = Membership::new(vec![Member::new(from.id, from.incarnation, Role::Voter, "")]);
        (0..100).any(|_| {
            self.run(100);
            self.tell(at, from, Msg::Membership { epoch: Epoch(99), at: Index(99), config: config.clone() });
            self.tell(at, from, Msg::Append(Append { epoch: Epoch(99), ..Append::default() }));
            self.node(at).promised() >= Epoch(99)
        })
    }

    /// Cuts off node 3, and adds node 4 as a voter.
    fn add_voter_without_third(&mut self) {
        self.cut = vec![NodeId(3)];
        self.run(5_000);
        for role in [Role::Learner, Role::Voter] {
            self.change(|config| config.with(Member::new(FOURTH.id, FOURTH.incarnation, role, "")));
        }
    }
}

#[test]
fn a_forged_configuration_gives_no_access_to_the_log() {
    for cut in [vec![], vec![NodeId(3)]] {
        let mut world = with_keys();
        world.cut = cut;
        for id in (1..=3).map(NodeId).cycle().take(60) {
            world.tell(id, FOURTH, forged_membership());
            assert!(!world.serves_data(id, FOURTH), "node {id}");
            world.run(200);
        }
    }
}

/// As a leader, the stranger could append a configuration that makes it a member.
#[test]
fn a_forged_configuration_does_not_make_a_leader_even_during_elections() {
    let mut world = with_keys();
    for round in 0..300 {
        if round % 100 == 50 {
            world.cut = vec![world.leader()];
        } else if round % 100 == 0 {
            world.cut.clear();
        }
        let connected: Vec<NodeId> = (1..=3).map(NodeId).filter(|id| !world.cut.contains(id)).collect();
        world.run(100);
        for id in connected {
            world.tell(id, FOURTH, forged_membership());
            assert_eq!(world.node(id).contacts().len(), 2, "node {id} dials the stranger");
            messages(Epoch(99)).into_iter().for_each(|msg| world.tell(id, FOURTH, msg));
            assert!(world.node(id).promised() < Epoch(99), "node {id} in round {round}");
        }
    }
}

#[test]
fn a_known_member_confirms_a_new_one_and_its_key() {
    let mut world = with_keys();
    world.add_voter_without_third();
    let (leader, now) = (world.leader(), world.now);
    world.node(leader).transfer(now, FOURTH.id).unwrap();
    world.run(1_000);
    // With another key, the same id and incarnation are rejected.
    world.node(NodeId(3)).note_key(FOURTH, super::keys::key(9));
    world.cut.clear();
    world.relink();
    world.run(500);
    assert!(!world.node(NodeId(3)).config().names(FOURTH) && !world.serves_data(NodeId(3), FOURTH));
    world.show_keys();
    world.run(300);
    assert_eq!(world.node(NodeId(3)).commit(), world.node(FOURTH.id).commit());
}

#[test]
fn a_node_whose_known_members_are_all_gone_needs_a_trusted_peer() {
    let mut world = with_keys();
    world.add_voter_without_third();
    world.change(|config| config.without(NodeId(2)));
    world.cut = vec![NodeId(1), NodeId(2)];
    world.relink();
    world.run(10_000);
    assert!(world.try_propose(FOURTH.id).is_err());
    assert!(world.logged.iter().any(|line| line.contains("`trusted-peers`")), "{:?}", world.logged);
    world.trusted = Some(FOURTH.id);
    world.run(10_000);
    let index = world.propose(FOURTH.id);
    world.run(500);
    assert_eq!(world.node(NodeId(3)).commit(), index);
}

#[test]
fn a_partitioned_node_does_not_follow_an_unconfirmed_leader() {
    let mut world = with_keys();
    world.cut = vec![NodeId(3)];
    assert!(!world.obeys(NodeId(3), FOURTH));
}

/// Release 0.3.0 confirms nothing, so a rolling upgrade would otherwise stall.
#[test]
fn a_claim_is_enough_only_while_a_voter_runs_an_old_release() {
    for (newest, level, obeys) in [(3, 3, true), (4, 3, false), (3, 4, false)] {
        let mut world = with_keys();
        let standing = Standing { newest, ..world.node(FIRST.id).standing() };
        world.node(NodeId(3)).on_hello(FIRST, standing, None).unwrap();
        world.node(NodeId(3)).level = level;
        world.show_keys();
        world.cut = vec![NodeId(3)];
        assert_eq!(world.obeys(NodeId(3), FOURTH), obeys, "{newest} {level}");
    }
}

#[test]
fn a_joining_node_follows_only_a_leader_that_its_trusted_peer_confirms() {
    let mut world = with_keys();
    let (old, joiner) = (world.node(FIRST.id).config().clone(), NodeId(5));
    let removed = world.node(NodeId(3)).member_id();
    world.change(|config| config.without(removed.id));
    world.trusted = Some(FIRST.id);
    // In the first case, the node has replayed the log up to a configuration that still has the removed member.
    for config in [old, Membership::default()] {
        *world.node(joiner) = world.formatted(joiner, Incarnation(5), config, 5);
        world.show_keys();
        for cut in [vec![joiner], vec![]] {
            world.cut = cut;
            assert!(!world.obeys(joiner, removed) && !world.obeys(joiner, FOURTH));
        }
    }
    world.change(|config| config.with(Member::new(joiner, Incarnation::OPEN, Role::Learner, "")));
    assert_eq!(world.node(joiner).commit(), world.node(FIRST.id).commit());
    assert!(!world.node(joiner).is_joining());
}

#[test]
fn only_the_node_at_its_address_can_act_as_a_new_member() {
    for incarnation in [Incarnation::OPEN, FOURTH.incarnation] {
        let mut world = with_keys();
        world.nodes[..3].iter_mut().for_each(|node| node.note_key(FOURTH, super::keys::key(9)));
        world.cut = vec![FOURTH.id];
        world.change(|config| config.with(Member::new(FOURTH.id, incarnation, Role::Learner, "")));
        for cut in [vec![FOURTH.id], vec![]] {
            world.cut = cut;
            assert!((1..=3).map(NodeId).all(|id| !world.obeys(id, FOURTH) && !world.serves_data(id, FOURTH)));
        }
        world.show_keys();
        world.run(1_000);
        assert_eq!(world.node(FIRST.id).config().member(FOURTH.id).unwrap().key, Some(super::keys::key(4)));
    }
}

#[test]
fn a_non_member_repairs_a_batch_only_as_a_trusted_peer() {
    let (mut node, batches) = damaged_in(with_keys().node(FIRST.id).config().clone(), &[], &[4]);
    let repairs = |node: &mut Replica| {
        node.on_message(Nanos(1), FOURTH, Msg::Have { batch: batches[3].clone() });
        node.poll_effects().any(|effect| matches!(effect, Effect::Store(StoreIn::Repair { .. })))
    };
    let (key, members) = (super::keys::key(4), Membership::default());
    node.note_key(FOURTH, key);
    assert!(!repairs(&mut node));
    node.on_key_report(Nanos(1), KeyReport::Trusted { address: String::new(), key: Some(key), members });
    assert!(repairs(&mut node));
}

#[test]
fn the_boot_count_of_an_impostor_does_not_lock_a_member_out() {
    let mut node = Cluster::new(3).nodes.remove(0);
    let real = node.standing();
    let forged = Standing { boot: quorate_base::BootCount(u64::MAX), ..real };
    node.on_hello(FOURTH, forged, Some(super::keys::key(9))).unwrap();
    assert_eq!(node.on_hello(FOURTH, real, Some(super::keys::key(4))), Ok(()));
}
