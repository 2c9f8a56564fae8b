//! Operations on nodes.

use super::ops::{Found, Verb};
use super::records::{CRITICAL, Node};
use super::state::{by_address, by_id, topic_key};
use super::tables::{Place, is_name, key};
use super::topics::{Notice, Topic};
use super::work::{Done, Refusal, Step};
use super::{Catalog, HOST};

impl Catalog {
    pub(super) fn on_node(&mut self, verb: Verb, asked: Node<'_>) -> Done {
        let old =
            if asked.id.is_empty() { self.state.node(asked.name) } else { self.state.node_by_id(asked.id) };
        let modified = old.map(|old| old.modify);
        match verb {
            Verb::Set => self.put_node(asked)?,
            Verb::Cas if self.state.node(asked.name).map_or(0, |old| old.modify) == asked.modify => {
                self.put_node(asked)?;
            }
            Verb::Delete => {
                self.drop_node(asked.name);
                return Ok(true);
            }
            Verb::DeleteCas => {
                let is_it = modified == Some(asked.modify);
                if is_it {
                    self.drop_node(asked.name);
                }
                return Ok(is_it);
            }
            _ => return Ok(false),
        }
        if let Some(node) = self.state.node(asked.name) {
            Found::Node(node).write(&mut self.work.found);
        }
        Ok(true)
    }

    pub(super) fn put_node(&mut self, asked: Node<'_>) -> Result<(), Refusal> {
        if asked.name.is_empty() || ![asked.name, asked.id, asked.address].into_iter().all(is_name) {
            return Err("Must provide node".into());
        }
        if !asked.id.is_empty() {
            let known = self.state.node_by_id(asked.id).map(|known| known.name.to_string());
            self.check_name(&asked, known.is_none())?;
            if let Some(former) = known.filter(|known| !known.eq_ignore_ascii_case(asked.name)) {
                self.drop_node(&former); // The node was renamed.
            }
        }
        let record = self.state.table(Place::Nodes).get(&key(&[asked.name])).map(<[u8]>::to_vec);
        let old = record.as_deref().and_then(Node::open);
        if old.is_some_and(|old| old.says_the_same(&asked)) {
            return Ok(());
        }
        let index = self.work.index;
        let node = Node { create: self.work.created(old.map(|old| old.create)), modify: index, ..asked };
        if let Some(old) = old {
            self.forget_node(&old);
        }
        let name = key(&[node.name]);
        let mut record = Vec::new();
        node.write(&mut record);
        self.state.put(Place::Nodes, &name, &record);
        self.state.put(Place::NodesBy, &by_address(node.address, Some(node.create)), &name);
        if !node.id.is_empty() {
            self.state.put(Place::NodesBy, &by_id(node.id), &name);
        }
        self.change(Topic::Nodes);
        self.touch_named(b'n', node.name);
        self.work.touch_services(node.name);
        Ok(())
    }

    /// Fails if another node with a healthy host holds the name. With `may_adopt`, a node without an id can be taken over.
    fn check_name(&self, asked: &Node<'_>, may_adopt: bool) -> Result<(), Refusal> {
        let Some(holder) =
            self.state.node(asked.name).filter(|holder| !holder.id.eq_ignore_ascii_case(asked.id))
        else {
            return Ok(());
        };
        let lives = self.state.check(holder.name, HOST).is_some_and(|check| check.status != CRITICAL);
        if !lives || holder.id.is_empty() && may_adopt {
            return Ok(());
        }
        let Node { name, id, address, .. } = holder;
        Err(format!(
            "Error while renaming Node ID: {:?}: Node name {} is reserved by node {id} with name {name} ({address})",
            asked.id, asked.name
        ))
    }

    fn forget_node(&mut self, node: &Node<'_>) {
        let found_by = self.state.table_mut(Place::NodesBy);
        found_by.remove(&by_address(node.address, Some(node.create)));
        if !node.id.is_empty() {
            found_by.remove(&by_id(node.id));
        }
    }

    /// Deletes a node. Later steps delete its services, checks and sessions.
    fn drop_node(&mut self, name: &str) {
        let record = self.state.table(Place::Nodes).get(&key(&[name])).map(<[u8]>::to_vec);
        let Some(node) = record.as_deref().and_then(Node::open) else { return };
        self.forget_node(&node);
        self.state.table_mut(Place::Nodes).remove(&key(&[name]));
        self.trust(name);
        self.state.table_mut(Place::Topics).remove(&topic_key(b'n', name));
        self.tell(Notice::Node(&key(&[name])));
        if self.state.table_mut(Place::Coordinates).remove(&key(&[name])) {
            self.change(Topic::Coordinates);
        }
        self.change(Topic::Nodes);
        self.change(Topic::NodesGone);
        self.work.then(Step::EndBound(key(&[name, ""])));
        self.work.then(Step::DropChecks { node: name.into(), start: key(&[name, ""]) });
        self.work.then(Step::DropServices(name.into()));
    }
}
