//! A change of a node, or of one of its own checks, raises the index of each of its services.
//! Thousands of checks can change in a row, so from `METER_LEVEL` on, a node with many services
//! stores that index only once. A read of a service's index then looks at those *crowded* nodes
//! that have an instance of it.

use quorate_api::level::METER_LEVEL;
use quorate_tables::access::Access;

use super::execution::Executor;
use super::fields::FieldReader;
use super::reader::Reader;
use super::records::ServiceHead;
use super::state::topic_key;
use super::tables::{TableId, key};
use super::topics::Notification;

/// A node with more services than this is crowded.
const VISITED_SERVICES_MAX: u64 = 256;

/// A node is also crowded if the keys and names of its services exceed this size.
const VISITED_BYTES_MAX: usize = 64 << 10;

/// The tag of a crowded node in the table `Topics`.
const TAG: u8 = b'w';

/// The progress of a command through the services of a node that it has changed.
pub(super) struct ServiceWalk {
    node: String,
    next_key: Vec<u8>,
    visited_bytes: usize,
}

impl ServiceWalk {
    pub fn new(node: &str) -> ServiceWalk {
        ServiceWalk { node: node.into(), next_key: Vec::new(), visited_bytes: 0 }
    }
}

impl Executor<'_> {
    /// Raises the index of the next service. Returns `None` if no service remains.
    pub(super) fn notify_next_service(&mut self, walk: &mut ServiceWalk) -> Option<()> {
        let prefix = key(&[&walk.node, ""]);
        if self.is_crowded(walk, &prefix) {
            self.mark_crowded_changed(&walk.node);
            return None;
        }

        let from = (&walk.next_key).max(&prefix);
        let (service_key, name) = self.state.read().first_service_name(&prefix, from)?;
        walk.visited_bytes += service_key.len() + name.len();
        walk.next_key = [&service_key[..], &[0]].concat();

        self.mark_named_changed(b's', &name);
        Some(())
    }

    fn is_crowded(&self, walk: &ServiceWalk, prefix: &[u8]) -> bool {
        // A restore visits each node once, and gives each service its original index.
        if self.execution.level < METER_LEVEL || self.execution.restored_index > 0 {
            return false;
        }
        if !walk.next_key.is_empty() {
            return walk.visited_bytes > VISITED_BYTES_MAX;
        }

        self.state.table(TableId::Services).count_prefix(prefix, self.meter) > VISITED_SERVICES_MAX
    }

    /// Raises the index of each service of a node, and wakes the blocking queries on them.
    fn mark_crowded_changed(&mut self, node: &str) {
        let index = self.execution.index.to_le_bytes();
        self.state.put(TableId::Topics, &topic_key(TAG, node), &index);
        self.notify(Notification::AnyService);
    }

    /// Forgets a deleted node. The deletion of its services raises their own indexes.
    pub(super) fn forget_crowded(&mut self, node: &str) {
        if self.execution.level >= METER_LEVEL {
            self.state.remove(TableId::Topics, &topic_key(TAG, node));
        }
    }
}

impl<A: Access> Reader<'_, A> {
    /// Like `first_from`, but returns only the service's name, and decodes none of its long texts.
    fn first_service_name(self, prefix: &[u8], from: &[u8]) -> Option<(Vec<u8>, String)> {
        let services = self.state().table(TableId::Services);
        let (service_key, record) = services.first_from(from, self.meter())?;
        if !service_key.starts_with(prefix) {
            return None;
        }

        let name = ServiceHead::open(record).map_or("", |service| service.name);
        Some((service_key.to_vec(), name.into()))
    }

    /// Raises the index of a service to that of each crowded node that has an instance of it. The
    /// two tables skip ahead in turn, so the shorter one determines the work.
    pub(super) fn include_crowded(self, service: &str, mut index: u64) -> u64 {
        let mut next = self.first_from(TableId::Topics, &[TAG], &[TAG]);
        while let Some((topic, record)) = next
            && let Some(node_key) = self.next_node_with(service, &topic[1..])
        {
            let mut from = [&[TAG][..], &node_key].concat();
            if from == topic {
                index = index.max(FieldReader(record).number().unwrap_or(0));
                from.push(0);
            }
            next = self.first_from(TableId::Topics, &[TAG], &from);
        }
        index
    }

    /// The key of the first node, starting at `node_key`, that has an instance of the service.
    fn next_node_with(self, service: &str, node_key: &[u8]) -> Option<Vec<u8>> {
        let prefix = key(&[service, ""]);
        let from = [&prefix[..], node_key].concat();
        let (instance_key, _) = self.first_from(TableId::Instances, &prefix, &from)?;
        instance_key[prefix.len()..].split(|byte| *byte == 0).next().map(<[u8]>::to_vec)
    }
}
