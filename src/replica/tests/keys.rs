//! Which keys the configuration records, and when.

use quorate_base::{Fingerprint, Step};

use super::*;

pub fn key(id: u8) -> Fingerprint {
    Fingerprint([id; 16])
}

impl Cluster {
    /// All nodes have connected, and know each other's keys.
    pub(super) fn show_keys(&mut self) {
        let voters: Vec<MemberId> = self.nodes.iter().map(Replica::member_id).collect();
        for node in &mut self.nodes {
            voters.iter().for_each(|&sender| node.note_key(sender, key(sender.id.0)));
        }
    }

    /// Passes the keys of these members, and the trusted peer's members, to node `to`.
    pub(super) fn look_up(&mut self, to: NodeId, members: Vec<(NodeId, String)>) {
        let now = self.now;
        for (id, address) in members {
            if !self.cut.contains(&id) {
                let key = self.node(id).key;
                self.node(to).on_key_report(now, KeyReport::Member { id, address, key });
            }
        }
        if let Some(peer) = self.trusted.filter(|peer| !self.cut.contains(peer)) {
            let (key, members) = (self.node(peer).key, self.node(peer).config().clone());
            self.node(to).on_key_report(now, KeyReport::Trusted { address: String::new(), key, members });
        }
    }

    fn recorded(&self, at: NodeId) -> Vec<(u8, Option<Fingerprint>)> {
        let members = self.nodes[usize::from(at.0) - 1].config().members();
        members.iter().map(|member| (member.id.0, member.key)).collect()
    }
}

#[test]
fn keys_are_recorded_once_all_builds_know_of_them() {
    let mut world = Cluster::new(4);
    world.found(4, &Membership::of_voters(3));
    world.run(3_000);
    let leader = world.leader();
    world.show_keys();
    world.run(500);
    assert_eq!(world.recorded(leader), [(1, None), (2, None), (3, None)]);
    world.nodes.iter_mut().for_each(|node| node.level = 2);
    world.run(500);
    let all = [(1, Some(key(1))), (2, Some(key(2))), (3, Some(key(3)))];
    (1..=3).for_each(|id| assert_eq!(world.recorded(NodeId(id)), all));
    let (at, last) = (world.node(leader).log().config_at(), world.node(leader).last());
    world.run(500);
    assert_eq!(
        (world.node(leader).log().config_at(), world.node(leader).last()),
        (at, last),
        "once is enough"
    );

    // The key of a learner that stays one is recorded with its incarnation; that of a future voter when it
    // becomes one.
    let now = world.now;
    let join = Step::Learner { id: NodeId(4), incarnation: Incarnation::OPEN, address: String::new() };
    world.node(leader).begin_plan(now, 0, vec![join]).unwrap();
    world.run(1_000);
    assert_eq!(world.recorded(leader)[3], (4, Some(key(4))));
    assert_eq!(world.node(leader).config().member(NodeId(4)).unwrap().incarnation, Incarnation(4));
    let now = world.now;
    world.node(leader).begin_plan(now, 0, vec![Step::Voter { id: NodeId(4) }]).unwrap();
    world.run(1_000);
    assert_eq!(world.recorded(leader)[3], (4, Some(key(4))));
    let fourth = world.node(NodeId(4)).member_id();
    assert!(world.node(leader).config().is_voter(fourth));

    // Another disk has another key, and the previous key is no longer valid.
    let gone = NodeId(leader.0 % 3 + 1);
    let now = world.now;
    world.node(leader).begin_plan(now, 0, vec![Step::Remove { id: gone }]).unwrap();
    world.run(1_000);
    assert!(world.node(leader).config().of_key(key(gone.0)).is_none());
}
