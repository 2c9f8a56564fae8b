//! Reads under the leader's lease, and what must not happen meanwhile.

use super::*;
use crate::core::State;
use crate::lease::LeaseContact;

const MS: u64 = 1_000_000;

impl Cluster {
    /// Three nodes with the lease switched on: the leader, which has the lease, and the other two.
    fn leased() -> (Cluster, NodeId, [NodeId; 2]) {
        let mut world = Cluster::new(3);
        world.nodes.iter_mut().for_each(|node| node.options.timing.lease = true);
        world.run(4000);
        let leader = world.leader();
        let soon = Nanos(world.now.0 + 100 * MS);
        assert!(world.node(leader).has_lease(soon));
        let others = [1, 2, 3].map(NodeId).into_iter().filter(|&id| id != leader);
        (world, leader, others.collect::<Vec<_>>().try_into().unwrap())
    }

    /// Whether `at` answers read `id` without any message from another node.
    fn reads_alone(&mut self, at: NodeId, id: u64) -> bool {
        let now = self.now;
        self.node(at).read(now, id);
        self.node(at).on_tick(Nanos(now.0 + 1));
        self.node(at)
            .poll_effects()
            .any(|effect| matches!(effect, Effect::ReadReady { id: of, .. } if of == id))
    }
}

#[test]
fn a_leader_reads_locally_until_its_lease_expires() {
    let (mut world, leader, _) = Cluster::leased();
    world.cut = vec![leader]; // From here on it receives no messages.
    assert!(world.reads_alone(leader, 1));
    world.now = Nanos(world.now.0 + 500 * MS);
    assert!(world.reads_alone(leader, 2));
    world.now = Nanos(world.now.0 + 200 * MS); // Three quarters of 900 ms have passed since the last answer.
    assert!(!world.reads_alone(leader, 3));
}

/// A leader that was paused between reading the clock and the socket would answer reads that arrived after its lease
/// had ended.
#[test]
fn a_read_waits_for_a_fresh_clock_reading() {
    let (mut world, leader, _) = Cluster::leased();
    let now = world.now;
    let node = world.node(leader);
    node.read(now, 1);
    node.on_tick(now);
    let ready = |effect: &Effect| matches!(effect, Effect::ReadReady { .. });
    assert!(!node.poll_effects().any(|effect| ready(&effect)));
    assert_eq!(node.deadline(), now.plus(Nanos(1)), "it asks for that look");
    node.on_tick(now.plus(Nanos(1)));
    assert!(node.poll_effects().any(|effect| ready(&effect)));
}

#[test]
fn a_refused_connection_does_not_release_a_follower_from_the_lease() {
    let (mut world, leader, [one, two]) = Cluster::leased();
    world.cut = vec![leader];
    let last_contact = world.now;
    for follower in [one, two] {
        world.node(follower).on_link_down(last_contact, leader, true);
    }
    world.run(700);
    assert!(world.nodes.iter().all(|node| node.me() == leader || !node.is_leader()), "{:?}", world.now);
    world.run(1200);
    assert_ne!(world.leader(), leader);
}

/// Without the lease, a refused port leads to a new leader at once.
#[test]
fn without_the_lease_a_refused_port_starts_an_election() {
    let mut world = Cluster::new(3);
    world.run(4000);
    let leader = world.leader();
    world.cut = vec![leader];
    let now = world.now;
    for follower in [1, 2, 3].map(NodeId).into_iter().filter(|&id| id != leader) {
        world.node(follower).on_link_down(now, leader, true);
    }
    world.run(100);
    assert_ne!(world.leader(), leader);
}

#[test]
fn a_restarted_node_waits_before_it_votes() {
    let (mut world, leader, [one, two]) = Cluster::leased();
    let now = world.now;
    world.cut = vec![leader];
    // After a restart the node knows of no leader; the other one has waited long enough, and asks for its vote.
    world.nodes[one.0 as usize - 1].lease_contact = LeaseContact::at_start(now);
    let (epoch, last_entry) = (Epoch(world.node(two).promised().0 + 1), world.node(two).last_entry());
    let sender = world.node(two).member_id();
    let ask = Msg::Vote(Vote { epoch, last_entry, resolve: false, transfer: false, lost: None });
    world.node(one).state = State::Follower { leader: None };
    world.node(one).on_message(now, sender, ask.clone());
    assert!(world.node(one).promised() < epoch, "a lease from before the restart may still apply");
    world.node(one).on_tick(Nanos(now.0 + 10 * MS));
    world.node(one).on_message(Nanos(now.0 + 1000 * MS), sender, ask);
    assert_eq!(world.node(one).promised(), epoch);
}

/// Regression: a candidate was refused only if its epoch was new to this node. If another node had already
/// announced the epoch, the candidate got the vote, and led while the previous leader still answered reads by its
/// lease.
#[test]
fn a_bound_node_does_not_vote_even_in_a_promised_epoch() {
    let (mut world, leader, [one, two]) = Cluster::leased();
    let now = world.now;
    world.cut = vec![leader];
    let epoch = Epoch(world.node(two).promised().0 + 1);
    let (last_entry, sender) = (world.node(two).last_entry(), world.node(two).member_id());
    let report =
        Msg::Voted { epoch, granted: false, report: LogReport { last_entry, ..LogReport::default() } };
    world.node(one).on_message(now, sender, report);
    assert_eq!(world.node(one).promised(), epoch);
    let ask = |transfer| Msg::Vote(Vote { epoch, last_entry, resolve: false, transfer, lost: None });
    world.node(one).on_message(now, sender, ask(false));
    assert_eq!(world.node(one).vote(), None);
    world.node(one).on_message(now, sender, ask(true));
    assert_eq!(world.node(one).vote(), Some(sender), "the leader has sent this one");
}

#[test]
fn a_transfer_ends_the_lease() {
    let (mut world, leader, [heir, _]) = Cluster::leased();
    let now = world.now;
    let node = world.node(leader);
    node.transfer(now, heir).unwrap();
    node.flush(now);
    assert!(node.poll_effects().any(|e| matches!(e, Effect::Send { msg: Msg::TakeOver { .. }, .. })));
    // The message is on its way: its receiver may campaign, even much later, because followers release it from the
    // lease.
    assert!(!world.reads_alone(leader, 1));
    world.run(100);
    assert!(!world.node(leader).has_lease(Nanos(now.0 + 100 * MS)), "nor is it renewed");
}

#[test]
fn a_node_with_the_lease_off_is_not_bound() {
    let (mut world, leader, [one, two]) = Cluster::leased();
    for follower in [one, two] {
        world.node(follower).options.timing.lease = false;
    }
    world.run(1000);
    assert!(!world.reads_alone(leader, 1));
    // Asked with a probe, the followers still confirm the read.
    world.run(10);
    assert!(world.reads.iter().any(|&(at, id, index)| (at, id) == (leader, 1) && index.is_some()));
}

/// Seed 352: a read that arrived under the lease, and was processed after the lease had expired, asked for a new
/// clock reading again and again.
#[test]
fn a_read_needs_a_probe_after_the_lease_expires() {
    let (mut world, leader, _) = Cluster::leased();
    world.cut = vec![leader];
    let later = Nanos(world.now.0 + 800 * MS);
    let now = world.now;
    let node = world.node(leader);
    node.read(now, 1);
    node.on_tick(later);
    node.flush(later);
    assert!(node.deadline() > later, "{:?}", node.deadline());
}
