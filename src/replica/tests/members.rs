//! Membership: incarnations, founders that have not connected yet, plans of changes.

use quorate_base::{BootCount, Member, Membership, Role, Step};

use super::*;

const OTHER: Incarnation = Incarnation(33);

impl Cluster {
    fn member_id(&self, id: u8) -> MemberId {
        self.nodes[usize::from(id) - 1].member_id()
    }

    /// The answers of node `at` to a message from `from`.
    fn answers(&mut self, at: NodeId, from: MemberId, msg: Msg) -> Vec<Msg> {
        let now = self.now;
        let node = self.node(at);
        node.on_message(now, from, msg);
        let mut sent = Vec::new();
        loop {
            let effects: Vec<Effect> = node.poll_effects().collect();
            if effects.is_empty() {
                return sent;
            }
            for effect in effects {
                match effect {
                    Effect::Send { msg, .. } => sent.push(msg),
                    Effect::Store(StoreIn::Mark(marks)) => node.on_marked(now, &marks),
                    _ => {}
                }
            }
        }
    }
}

fn learner(id: u8, incarnation: Incarnation) -> Step {
    Step::Learner { id: NodeId(id), incarnation, address: String::new() }
}

fn grants(sent: &[Msg]) -> bool {
    sent.iter()
        .any(|msg| matches!(msg, Msg::Voted { granted: true, .. } | Msg::PreVoted { granted: true, .. }))
}

/// Regression: a wiped node followed the leader and replayed the entry that had made its former disk a learner. It took that
/// as permission to vote, in an epoch in which its former disk had already voted.
#[test]
fn a_wiped_voter_gives_no_vote_until_the_log_names_its_new_disk() {
    let mut world = Cluster::new(3);
    world.run(3_000);
    let leader = world.leader();
    let third = NodeId(if leader == NodeId(3) { 2 } else { 3 });
    let now = world.now;
    // The log names the former disk: as a learner, then as a voter again.
    let steps = vec![learner(third.0, Incarnation(third.0.into())), Step::Voter { id: third }];
    world.node(leader).begin_plan(now, 0, steps).unwrap();
    world.run(300);
    let former = world.member_id(third.0);
    assert!(world.node(leader).config().is_voter(former));

    world.wipe(third, OTHER);
    world.run(1_000);
    let (epoch, last_entry) = (Epoch(50), LastEntry { history: Epoch(49), last: Index(1 << 20) });
    let asks = [
        Msg::PreVote { epoch, last_entry },
        Msg::Vote(Vote { epoch, last_entry, resolve: false, transfer: true, lost: None }),
    ];
    for ask in asks {
        let from = world.node(leader).member_id();
        let sent = world.answers(third, from, ask.clone());
        assert!(!grants(&sent), "{ask:?} was granted: {sent:?}");
    }
    assert!(world.node(third).promised() < epoch, "it has promised nothing either");

    // Only an entry that names the new disk makes it a voter.
    world
        .node(leader)
        .begin_plan(now, 0, vec![learner(third.0, Incarnation::OPEN), Step::Voter { id: third }])
        .unwrap();
    world.run(1_000);
    let (old, new) = (former, world.member_id(third.0));
    for node in &world.nodes {
        assert!(node.config().is_voter(new) && !node.config().names(old), "node {}", node.me());
    }
    let from = world.node(leader).member_id();
    let sent = world.answers(
        third,
        from,
        Msg::Vote(Vote { epoch, last_entry, resolve: false, transfer: true, lost: None }),
    );
    assert!(grants(&sent), "{sent:?}");
}

/// Answers of a disk that the configuration does not name are never counted.
#[test]
fn acknowledgements_and_answers_of_a_stranger_count_for_nothing() {
    let mut world = Cluster::new(3);
    world.run(3_000);
    let leader = world.leader();
    let others: Vec<NodeId> = (1..=3).map(NodeId).filter(|&id| id != leader).collect();
    world.cut = others.clone();
    let index = world.propose(leader);
    world.settle();
    let (now, epoch) = (world.now, world.node(leader).promised());
    let snapshot = Index(0);
    let acked = |probe| Msg::Appended {
        epoch,
        probe,
        received: index,
        durable: index,
        snapshot,
        binds: 0,
        capacity: 0,
    };
    world.node(leader).read(now, 7);
    world.node(leader).flush(now);
    let stranger = MemberId { id: others[0], incarnation: OTHER };
    world.answers(leader, stranger, acked(99));
    assert!(world.node(leader).commit() < index, "committed by a stranger");
    assert_eq!(world.node(leader).counts.strangers, 1);
    // The same message from the member counts.
    let member = world.member_id(others[0].0);
    world.answers(leader, member, acked(99));
    assert_eq!(world.node(leader).commit(), index);
}

/// One vote per epoch: another disk of the same node is another candidate.
#[test]
fn a_vote_is_for_an_incarnation() {
    let mut world = Cluster::new(5);
    let (epoch, last_entry) = (Epoch(9), LastEntry { history: Epoch(8), last: Index(9) });
    let vote = Msg::Vote(Vote { epoch, last_entry, resolve: false, transfer: true, lost: None });
    let first = MemberId { id: NodeId(3), incarnation: Incarnation(3) };
    assert!(grants(&world.answers(NodeId(5), first, vote.clone())));
    assert!(grants(&world.answers(NodeId(5), first, vote.clone())), "the same vote, asked for again");
    let second = MemberId { incarnation: OTHER, ..first };
    assert!(!grants(&world.answers(NodeId(5), second, vote)));
}

/// A disk was restored from an old copy: its node has forgotten promises and batches, and its messages are refused.
#[test]
fn an_old_copy_of_a_disk_is_refused() {
    let mut world = Cluster::new(3);
    world.run(3_000);
    let leader = world.leader();
    let other = NodeId(leader.0 % 3 + 1);
    for _ in 0..5 {
        world.propose(leader);
    }
    world.run(500);
    let (sender, epoch) = (world.member_id(other.0), world.node(leader).promised());
    let good = Standing { boot: BootCount(7), promised: epoch, last: Index(6), newest: 1 };
    world.node(leader).on_hello(sender, good, None).unwrap();
    for bad in [
        Standing { boot: BootCount(6), ..good },
        Standing { promised: Epoch(epoch.0 - 1), ..good },
        Standing { last: Index(4), ..good },
    ] {
        let why = world.node(leader).on_hello(sender, bad, None).unwrap_err();
        assert!(why.contains("restored from an old copy"), "{why}");
        let commit = world.node(leader).commit();
        let now = world.now;
        world.cut = vec![NodeId(1), NodeId(2), NodeId(3)];
        world.propose(leader);
        world.settle();
        let (received, durable) = (commit.next(), commit.next());
        let msg =
            Msg::Appended { epoch, probe: 1, received, durable, snapshot: Index(0), binds: 0, capacity: 0 };
        world.node(leader).on_message(now, sender, msg);
        assert_eq!(world.node(leader).commit(), commit, "it was refused and counts all the same");
        world.cut.clear();
        let last = world.node(other).last();
        world.node(leader).on_hello(sender, Standing { last, ..good }, None).unwrap();
        world.run(200);
    }
    // A new disk of the same node has another incarnation, for which nothing is remembered.
    let fresh = Standing { boot: BootCount(8), promised: Epoch(0), last: Index(0), newest: 1 };
    world.node(leader).on_hello(MemberId { incarnation: OTHER, ..sender }, fresh, None).unwrap();
}

/// Founders that were formatted separately: no node leads before all have connected; then the log records their
/// incarnations.
#[test]
fn founders_with_unknown_incarnations_meet_first() {
    let open = |id| Member::new(NodeId(id), Incarnation::OPEN, Role::Voter, "");
    let mut world = Cluster::new(3);
    world.found(3, &Membership::new((1..=3).map(open).collect()));
    world.cut = vec![NodeId(3)];
    world.run(5_000);
    assert!(world.nodes.iter().all(|node| node.leads().is_none()), "two of three would do for a wiped third");
    world.cut.clear();
    world.run(5_000);
    let leader = world.leader();
    let named = Membership::of_voters(3);
    assert!(
        world.nodes.iter().all(|node| node.config().members() == named.members()),
        "{:?}",
        world.nodes[0].config()
    );
    // From here on two of three are a majority, and a founder that lost its disk no longer counts.
    let third = NodeId(if leader == NodeId(3) { 2 } else { 3 });
    *world.node(third) = world.formatted(third, OTHER, Membership::new((1..=3).map(open).collect()), 3);
    let index = world.propose(leader);
    world.run(300);
    assert_eq!(world.node(leader).commit(), index);
    assert!(world.node(leader).counts.strangers > 0);
}

/// A replacement in one request: the leader that began it fails after the first step, and the next leader continues.
#[test]
fn a_plan_outlives_its_leader() {
    let mut world = Cluster::new(4);
    world.found(4, &Membership::of_voters(3));
    world.wipe(NodeId(4), Incarnation(4));
    world.run(3_000);
    let leader = world.leader();
    let gone = NodeId(leader.0 % 3 + 1);
    let now = world.now;
    world.cut = vec![NodeId(4)];
    let steps = vec![learner(4, Incarnation::OPEN), Step::Voter { id: NodeId(4) }, Step::Remove { id: gone }];
    let plan = world.node(leader).begin_plan(now, 0, steps.clone()).unwrap();
    assert_eq!(world.node(leader).begin_plan(now, 0, steps), Err(Refusal::Pending));
    world.run(300);
    assert_eq!(world.node(leader).plan_progress(plan), Progress::Begun);
    world.cut.push(leader);
    world.run(4_000);
    let next = world.leader();
    assert_ne!(next, leader);
    world.cut = vec![];
    world.run(5_000);
    let heir = world.leader();
    let ids: Vec<u8> = world.node(heir).config().voters().map(|member| member.id.0).collect();
    let wanted: Vec<u8> = (1..=4).filter(|&id| id != gone.0).collect();
    assert_eq!(ids, wanted);
    let stays: Vec<&Replica> = world.nodes.iter().filter(|node| node.me() != gone).collect();
    assert!(stays.iter().all(|node| node.plan_progress(plan) == Progress::Done));
    assert!(stays.iter().all(|node| node.config().plan.steps.is_empty()));
}

#[test]
fn an_impossible_plan_is_refused_whole_and_one_under_way_can_be_given_up() {
    let mut world = Cluster::new(3);
    world.run(3_000);
    let (leader, now) = (world.leader(), world.now);
    let node = world.node(leader);
    let remove = |id| Step::Remove { id: NodeId(id) };
    assert_eq!(node.begin_plan(now, 0, vec![remove(1), remove(2), remove(3)]), Err(Refusal::TwoAtOnce));
    assert_eq!(node.begin_plan(now, 0, vec![Step::Voter { id: NodeId(9) }]), Err(Refusal::NotReady));
    let newcomer = vec![learner(9, Incarnation::OPEN), Step::Voter { id: NodeId(9) }];
    let plan = node.begin_plan(now, 0, newcomer).unwrap();
    world.run(300);
    let now = world.now;
    let end = world.node(leader).begin_plan(now, 0, vec![]).unwrap();
    world.run(300);
    assert_eq!(world.node(leader).plan_progress(plan), Progress::Replaced);
    assert_eq!(world.node(leader).plan_progress(end), Progress::Done);
}

/// If one of three voters is dead, a living one cannot be removed, but the dead one can.
#[test]
fn a_removal_that_breaks_the_quorum_is_refused() {
    let mut world = Cluster::new(3);
    world.run(3_000);
    let leader = world.leader();
    let [dead, alive] = [leader.0 % 3 + 1, (leader.0 + 1) % 3 + 1].map(NodeId);
    world.cut = vec![dead];
    world.run(3_000);
    let now = world.now;
    let mut remove = |id| world.node(leader).begin_plan(now, 0, vec![Step::Remove { id }]);
    assert_eq!(remove(alive), Err(Refusal::TooFewLeft));
    assert!(remove(dead).is_ok());
}

/// A removed node learns of its removal, whether it was connected or comes back later. Messages from non-members never convince a
/// member that it was removed.
#[test]
fn a_member_learns_of_its_removal() {
    for is_away in [false, true] {
        let mut world = Cluster::new(4);
        world.run(3_000);
        let leader = world.leader();
        let gone = NodeId(leader.0 % 4 + 1);
        let stranger = MemberId { id: NodeId(9), incarnation: OTHER };
        let config = Membership::new(vec![Member::new(stranger.id, OTHER, Role::Voter, "")]);
        world.answers(gone, stranger, Msg::Membership { epoch: Epoch(99), at: Index(99), config });
        assert!(!world.node(gone).is_removed());
        if is_away {
            world.cut = vec![gone];
            world.run(300);
        }
        let now = world.now;
        world.node(leader).begin_plan(now, 0, vec![Step::Remove { id: gone }]).unwrap();
        world.run(300);
        world.cut.clear();
        world.run(5_000);
        for id in (1..=4).map(NodeId) {
            assert_eq!(world.node(id).is_removed(), id == gone, "node {id}, away: {is_away}");
        }
    }
}

#[test]
fn an_absent_joiner_can_be_removed_and_a_moved_member_keeps_its_vote() {
    let mut world = Cluster::new(3);
    world.run(3_000);
    let (leader, now) = (world.leader(), world.now);
    let newcomer = vec![learner(9, Incarnation::OPEN), Step::Voter { id: NodeId(9) }];
    world.node(leader).begin_plan(now, 0, newcomer).unwrap();
    world.run(300);
    let now = world.now;
    let mut begin = |step| world.node(leader).begin_plan(now, 0, vec![step]);
    assert_eq!(begin(Step::Remove { id: NodeId(1) }), Err(Refusal::Pending));
    let removal = begin(Step::Remove { id: NodeId(9) }).unwrap();
    world.run(300);
    assert_eq!(world.node(leader).plan_progress(removal), Progress::Done);
    let (now, address) = (world.now, "b:2".to_owned());
    world
        .node(leader)
        .begin_plan(now, 0, vec![Step::Move { id: NodeId(2), address: address.clone() }])
        .unwrap();
    world.run(300);
    let config = world.node(leader).config();
    assert_eq!((config.members().len(), config.voters().count()), (3, 3));
    assert_eq!(config.member(NodeId(2)).unwrap().address, address);
}

/// The entry that removes a voter also needs a majority of the previous voters: the remaining ones alone could be a
/// minority of them.
#[test]
fn a_change_of_voters_is_decided_by_both_majorities() {
    let mut world = Cluster::new(4);
    world.run(3_000);
    let leader = world.leader();
    let others: Vec<NodeId> = (1..=4).map(NodeId).filter(|&id| id != leader).collect();
    let now = world.now;
    world.cut = others[1..].to_vec();
    // One of four voters is removed. The leader and one more are a majority of the three that remain, but not of the
    // four.
    let at = world.node(leader).begin_plan(now, 0, vec![Step::Remove { id: others[2] }]).unwrap();
    world.settle();
    assert!(world.node(leader).commit() < at);
    world.cut.clear();
    world.run(300);
    assert!(world.node(leader).commit() >= at);
}

/// Regression: if the others had committed a change before this disk had it, the superblock never recorded it, and
/// after a restart a majority of the earlier members was needed to prove it.
#[test]
fn a_change_that_was_decided_without_this_disk_is_marked_when_the_disk_has_it() {
    let mut world = Cluster::new(3);
    world.run(3_000);
    let slow = world.leader();
    world.stuck = Some(slow);
    let with = world.node(slow).config().with(Member::new(NodeId(4), Incarnation(4), Role::Learner, ""));
    let now = world.now;
    let index = world.node(slow).propose_config(now, 0, &with).unwrap();
    world.run(300);
    let node = world.node(slow);
    assert!(node.commit() >= index && node.durable() < index);
    assert!(node.marks().config_at < index);
    node.on_durable(now, index);
    let marked =
        |effect: &Effect| matches!(effect, Effect::Store(StoreIn::Mark(marks)) if marks.config_at == index);
    assert_eq!(node.poll_effects().filter(marked).count(), 1);
    node.on_durable(now, index);
    assert_eq!(node.poll_effects().filter(marked).count(), 0, "once is enough");
}
