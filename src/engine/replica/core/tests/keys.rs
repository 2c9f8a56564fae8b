//! Tests which keys the configuration records, and when.

use quorate_base::Fingerprint;

use super::*;

pub fn key(id: u8) -> Fingerprint {
    Fingerprint([id; 16])
}

impl Cluster {
    /// Gives every node the keys of all nodes, as if they had connected.
    pub(super) fn exchange_keys(&mut self) {
        let member_ids: Vec<MemberId> = self.nodes.iter().map(Replica::member_id).collect();
        for node in &mut self.nodes {
            member_ids.iter().for_each(|&sender| node.set_key(sender, key(sender.id.0)));
        }
    }

    /// Carries out the `Effect::LookUpKeys` of node `to`, and passes the responses to that node.
    pub(super) fn look_up_keys(&mut self, to: NodeId, members: Vec<(NodeId, String)>) {
        let now = self.now;
        for (id, address) in members {
            if !self.isolated_nodes.contains(&id) {
                let key = self.node(id).incarnations.own_key();
                self.node(to).on_key_report(now, KeyReport::Member { id, address, key });
            }
        }
        if let Some(peer) = self.trusted_peer.filter(|peer| !self.isolated_nodes.contains(peer)) {
            let key = self.node(peer).incarnations.own_key();
            let members = self.node(peer).config().clone();
            self.node(to)
                .on_key_report(now, KeyReport::Trusted { address: String::new(), key, members });
        }
    }

    fn recorded_keys(&self, id: NodeId) -> Vec<(u8, Option<Fingerprint>)> {
        let members = self.nodes[usize::from(id.0) - 1].config().members();
        members.iter().map(|member| (member.id.0, member.key)).collect()
    }
}

#[test]
fn keys_are_recorded_once() {
    let mut cluster = Cluster::new(4);
    cluster.bootstrap(4, &Membership::with_voters(3));
    cluster.run(3_000);
    let leader = cluster.leader();
    cluster.exchange_keys();
    cluster.run(500);
    let expected = [(1, Some(key(1))), (2, Some(key(2))), (3, Some(key(3)))];
    (1..=3).for_each(|id| assert_eq!(cluster.recorded_keys(NodeId(id)), expected));
    let last_index = cluster.node(leader).last_index();
    cluster.run(500);
    assert_eq!(
        cluster.node(leader).last_index(),
        last_index,
        "no further configuration is proposed"
    );

    // A node that is added only as a learner gets its key recorded together with its incarnation,
    // and keeps the key when it is promoted.
    let add_learner = Step::AddLearner {
        id: NodeId(4),
        incarnation: Incarnation::UNKNOWN,
        address: String::new(),
    };
    cluster.begin_plan(leader, &[add_learner]).unwrap();
    cluster.run(1_000);
    assert_eq!(cluster.recorded_keys(leader)[3], (4, Some(key(4))));
    assert_eq!(
        cluster.node(leader).config().member(NodeId(4)).unwrap().incarnation,
        Incarnation(4)
    );
    cluster.begin_plan(leader, &[Step::Promote { id: NodeId(4) }]).unwrap();
    cluster.run(1_000);
    assert_eq!(cluster.recorded_keys(leader)[3], (4, Some(key(4))));
    assert!(cluster.node(leader).config().is_voter(member_id(4)));

    // The key of a removed member is no longer valid.
    let [removed_node, _] = followers_of(leader);
    cluster.begin_plan(leader, &[Step::Remove { id: removed_node }]).unwrap();
    cluster.run(1_000);
    assert!(cluster.node(leader).config().member_by_key(key(removed_node.0)).is_none());
}
