//! Maintains `/zookeeper/config`, which lists the cluster's members for ZooKeeper clients.
//!
//! Each node announces its client address when it starts serving. The leader compares the znode
//! with the current members, and proposes new text if they differ. In a cluster of one the znode
//! stays empty, as on a standalone ZooKeeper server.

use quorate_api::{ApplyContext, Effects, Member, Meter};
use quorate_base::NodeId;
use quorate_tables::access::{Access, AlwaysOk, Fallible};

use super::Tree;
use super::changes::StoredAcl;
use super::store::table;

pub const PATH: &[u8] = b"/zookeeper/config";

/// The maximum length of an announced address.
const ADDRESS_BYTES_MAX: usize = 255;

fn address_key(node: NodeId) -> [u8; 7] {
    [b'c', b'l', b'i', b'e', b'n', b't', node.0]
}

impl Tree {
    pub(super) fn set_members(&mut self, members: Vec<Member>) {
        self.members = members;
        self.is_config_stale = true;
    }

    pub(super) fn announce(&mut self, node: NodeId, address: &[u8], meter: &Meter) {
        let meta = &mut self.store.tables[table::META];
        if address.is_empty() {
            meta.remove(&address_key(node), meter);
        } else if address.len() <= ADDRESS_BYTES_MAX && address.is_ascii() {
            meta.put(&address_key(node), address, meter);
        }
        self.is_config_stale = true;
    }

    /// Leader only: the new text of `/zookeeper/config`, if the znode is outdated.
    pub(super) fn pending_config(&self, meter: &Meter) -> Option<Vec<u8>> {
        if !self.is_leader || self.members.len() < 2 {
            return None;
        }
        let expected_text = self.render_config(meter);
        // An unreadable znode counts as outdated. The command compares the texts again.
        let is_current = self.is_config_current(&expected_text, Fallible::retry(meter)) == Ok(true);
        (!is_current).then_some(expected_text)
    }

    fn is_config_current<A: Access>(&self, text: &[u8], access: A) -> Result<bool, A::Error> {
        let current_text = self.store.data(PATH, access)?.unwrap_or_default();
        Ok(current_text.strip_prefix(text).is_some_and(|rest| rest.starts_with(b"version=")))
    }

    /// Returns a line `server.ID=HOST:PORT:PORT+1000:ROLE[;CLIENT_ADDRESS]` for every member. A
    /// member has only one peer port. The second port is made up, because the Java client rejects a
    /// line whose quorum and election ports are equal.
    fn render_config(&self, meter: &Meter) -> Vec<u8> {
        let mut text = Vec::new();
        for Member { node, is_voter, address } in &self.members {
            let port =
                address.rsplit(':').next().and_then(|port| port.parse::<u16>().ok()).unwrap_or(0);
            let port = port.checked_add(1000).unwrap_or(port.wrapping_sub(1000));
            let role = if *is_voter { "participant" } else { "observer" };
            text.extend_from_slice(format!("server.{}={address}:{port}:{role}", node.0).as_bytes());
            let client_address = self.store.tables[table::META].get(&address_key(*node), meter);
            if let Some(client_address) = client_address {
                text.push(b';');
                text.extend_from_slice(client_address);
            }
            text.push(b'\n');
        }
        text
    }

    pub(super) fn apply_config(
        &mut self,
        ctx: &ApplyContext,
        text: &[u8],
        effects: &mut Effects,
        meter: &Meter,
    ) {
        let access = self.store.required(meter);
        if self.is_config_current(text, access).always_ok() {
            return; // A leader change can duplicate the proposal.
        }
        let mut meta = self.node_meta(PATH, access).expect("the configuration znode is built in");
        meta.version = -1;
        meta.mzxid = self.zxid;
        meta.mtime = ctx.wall_ms;
        let text = [text, format!("version={:x}", self.zxid).as_bytes()].concat();
        self.store.replace(PATH, &mut meta, Some(&text), meter);

        let acl = StoredAcl::read(&self.store, meta.acl, meter);
        self.scratch.changes.data_changed(PATH, acl, &mut effects.changes);
    }
}

#[cfg(test)]
mod tests {
    use quorate_api::LeaderTasks;
    use quorate_api::testing::{apply_all_turns, due_commands};
    use quorate_base::{Nanos, Origin};
    use quorate_tables::{Command, Envelope};

    use super::*;
    use crate::realm::ops::kind;

    fn apply(tree: &mut Tree, node: u8, kind: u8, payload: &[u8]) {
        let origin = Origin::new(NodeId(node), 0, quorate_base::BootCount(1));
        let envelope = Envelope { kind, origin, ..Envelope::default() };
        apply_all_turns(tree, ApplyContext::default(), Command { envelope, payload });
    }

    #[test]
    fn a_leader_keeps_the_configuration_up_to_date() {
        let member = |node, is_voter| Member {
            node: NodeId(node),
            is_voter,
            address: format!("10.0.0.{node}:2888"),
        };
        let meter = &Meter::unlimited();
        let mut tree = Tree::new();
        tree.set_members(vec![member(1, true), member(2, true), member(3, false)]);
        apply(&mut tree, 1, kind::ANNOUNCE, b"10.0.0.1:2181");
        assert_eq!(due_commands(&mut tree, 1), [], "a follower proposes nothing");
        tree.on_become_leader(Nanos(0), meter);
        assert_eq!(tree.next_deadline(), Nanos(0));
        let text = b"server.1=10.0.0.1:2888:3888:participant;10.0.0.1:2181\n\
            server.2=10.0.0.2:2888:3888:participant\nserver.3=10.0.0.3:2888:3888:observer\n";
        let proposals = due_commands(&mut tree, 1);
        assert_eq!(proposals, [(kind::CONFIG, text.to_vec())]);
        apply(&mut tree, 1, kind::CONFIG, &proposals[0].1);
        let node = tree.store.node(PATH, Fallible::wait(meter)).unwrap().unwrap();
        let stat = node.stat();
        assert_eq!((stat.version, stat.aversion, stat.mzxid), (-1, -1, 1));
        let data = tree.store.data(PATH, Fallible::wait(meter)).unwrap();
        assert_eq!(data.unwrap(), [&text[..], b"version=1"].concat());
        apply(&mut tree, 1, kind::CONFIG, &proposals[0].1);
        assert_eq!(
            tree.store.node(PATH, Fallible::wait(meter)).unwrap().unwrap().stat().mzxid,
            1,
            "a duplicate proposal has no effect"
        );
        assert_eq!((due_commands(&mut tree, 1), tree.next_deadline()), (vec![], Nanos::MAX));
        apply(&mut tree, 2, kind::ANNOUNCE, b"10.0.0.2:2181");
        assert_eq!(due_commands(&mut tree, 1).len(), 1, "the client address of node 2 has changed");

        let mut standalone_tree = Tree::new();
        standalone_tree.set_members(vec![member(1, true)]);
        standalone_tree.on_become_leader(Nanos(0), meter);
        assert_eq!(due_commands(&mut standalone_tree, 1), [], "a standalone server shows nothing");
    }
}
