//! A change of a node, or of one of its own checks, raises the index of each of its services.
//! Thousands of checks can change in a row, so from `METER_LEVEL` on, a node with many services
//! stores that index only once. A read of a service's index then looks at those *crowded* nodes
//! that have an instance of it.

use quorate_api::level::METER_LEVEL;
use quorate_tables::access::Access;

use super::execution::Executor;
use super::fields::FieldReader;
use super::reader::Reader;
use super::state::topic_key;
use super::tables::{TableId, key};
use super::topics::Notification;

/// A node with more services than this is crowded.
const VISITED_SERVICES_MAX: u64 = 256;

/// The tag of a crowded node in the table `Topics`.
const TAG: u8 = b'w';

impl Executor<'_> {
    pub(super) fn is_crowded(&self, node: &str) -> bool {
        // A restore visits each node once, and gives each service its original index.
        if self.execution.level < METER_LEVEL || self.execution.restored_index > 0 {
            return false;
        }

        let services = self.state.table(TableId::Services);
        services.count_prefix(&key(&[node, ""]), self.meter) > VISITED_SERVICES_MAX
    }

    /// Raises the index of each service of a node, and wakes the blocking queries on them.
    pub(super) fn mark_crowded_changed(&mut self, node: &str) {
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
