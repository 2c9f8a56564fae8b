//! Operations on nodes.

use super::SERF_CHECK_ID;
use super::execution::{Executor, OpError, OpOutcome, Step};
use super::ops::{OpResult, Verb};
use super::records::{CRITICAL, Node};
use super::state::{node_address_key, node_id_key, topic_key};
use super::tables::{TableId, is_valid_name, key};
use super::topics::{Notification, Topic};

impl Executor<'_> {
    pub(super) fn apply_node_op(&mut self, verb: Verb, requested_node: Node<'_>) -> OpOutcome {
        let old_node = if requested_node.id.is_empty() {
            self.state.read().node(requested_node.name)
        } else {
            self.state.read().node_by_id(requested_node.id)
        };
        let modify_index = old_node.map(|old_node| old_node.modify);
        match verb {
            Verb::Set => self.put_node(requested_node)?,
            Verb::Cas
                if self
                    .state
                    .read()
                    .node(requested_node.name)
                    .map_or(0, |old_node| old_node.modify)
                    == requested_node.modify =>
            {
                self.put_node(requested_node)?;
            }
            Verb::DeleteCas if modify_index != Some(requested_node.modify) => return Ok(false),
            Verb::Delete | Verb::DeleteCas => {
                self.delete_node(requested_node.name);
                return Ok(true);
            }
            _ => return Ok(false),
        }
        if let Some(node) = self.state.read().node(requested_node.name) {
            OpResult::Node(node).write(&mut self.execution.results);
        }
        Ok(true)
    }

    pub(super) fn put_node(&mut self, requested_node: Node<'_>) -> Result<(), OpError> {
        if requested_node.name.is_empty()
            || ![requested_node.name, requested_node.id, requested_node.address]
                .into_iter()
                .all(is_valid_name)
        {
            return Err("Must provide node".into());
        }
        if !requested_node.id.is_empty() {
            let existing_name =
                self.state.read().node_by_id(requested_node.id).map(|node| node.name.to_string());
            self.check_name(&requested_node, existing_name.is_none())?;
            if let Some(old_name) =
                existing_name.filter(|name| !name.eq_ignore_ascii_case(requested_node.name))
            {
                self.delete_node(&old_name); // The node was renamed.
            }
        }
        let record = self.state.copy_record(TableId::Nodes, &key(&[requested_node.name]));
        let old_node = record.as_deref().and_then(Node::open);
        if old_node.is_some_and(|old_node| old_node.same_content(&requested_node)) {
            return Ok(());
        }
        let create = self.execution.create_index_for(old_node.map(|old_node| old_node.create));
        let node = Node { create, modify: self.execution.index, ..requested_node };
        if let Some(old_node) = old_node {
            self.unindex_node(&old_node);
        }
        let name = key(&[node.name]);
        self.state.put(TableId::Nodes, &name, &node.encode());
        self.state.put(
            TableId::NodeIndex,
            &node_address_key(node.address, Some(node.create)),
            &name,
        );
        if !node.id.is_empty() {
            self.state.put(TableId::NodeIndex, &node_id_key(node.id), &name);
        }
        self.mark_changed(Topic::Nodes);
        self.mark_named_changed(b'n', node.name);
        self.execution.notify_services(node.name);
        Ok(())
    }

    /// Fails if the requested name belongs to a node with another id, and that node's `serfHealth`
    /// check is not critical. With `can_adopt`, a node without an id gives up its name.
    fn check_name(&self, requested_node: &Node<'_>, can_adopt: bool) -> Result<(), OpError> {
        let Some(holder) = self
            .state
            .read()
            .node(requested_node.name)
            .filter(|holder| !holder.id.eq_ignore_ascii_case(requested_node.id))
        else {
            return Ok(());
        };
        let is_healthy = self
            .state
            .read()
            .check_head(holder.name, SERF_CHECK_ID)
            .is_some_and(|check| check.status != CRITICAL);
        if !is_healthy || holder.id.is_empty() && can_adopt {
            return Ok(());
        }
        let Node { name, id, address, .. } = holder;
        Err(format!(
            "Error while renaming Node ID: {:?}: Node name {} is reserved by node {id} with name \
             {name} ({address})",
            requested_node.id, requested_node.name
        ))
    }

    fn unindex_node(&mut self, node: &Node<'_>) {
        self.state.remove(TableId::NodeIndex, &node_address_key(node.address, Some(node.create)));
        if !node.id.is_empty() {
            self.state.remove(TableId::NodeIndex, &node_id_key(node.id));
        }
    }

    /// Deletes a node. Later steps delete its services, checks and sessions.
    fn delete_node(&mut self, name: &str) {
        let record = self.state.copy_record(TableId::Nodes, &key(&[name]));
        let Some(node) = record.as_deref().and_then(Node::open) else { return };
        self.unindex_node(&node);
        self.state.remove(TableId::Nodes, &key(&[name]));
        self.clear_suspicions(name);
        self.state.remove(TableId::Topics, &topic_key(b'n', name));
        self.forget_crowded(name);
        self.notify(Notification::Node(&key(&[name])));
        if self.state.remove(TableId::Coordinates, &key(&[name])) {
            self.mark_changed(Topic::Coordinates);
        }
        self.mark_changed(Topic::Nodes);
        self.mark_changed(Topic::NodeDeleted);
        self.execution.push_step(Step::InvalidateSessions(key(&[name, ""])));
        self.execution
            .push_step(Step::DeleteChecks { node: name.into(), prefix: key(&[name, ""]) });
        self.execution.push_step(Step::DeleteServices(name.into()));
    }
}
