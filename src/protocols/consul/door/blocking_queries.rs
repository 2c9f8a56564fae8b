//! The table of blocking queries. Identical queries form a group. After a change, the handler runs
//! once for each affected group, and the group shares the response. A waiting query costs only its
//! entry in this table.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_base::ConnId;
use quorate_kv::watch::{Handle, IntervalTree};

use crate::door::lists::prefix_end;
use crate::door::request::Request;
use crate::realm::State;
use crate::realm::topics::Notification;

#[derive(Default)]
pub struct BlockingQueries {
    groups: BTreeMap<u32, QueryGroup>,
    group_ids_by_key: BTreeMap<Vec<u8>, u32>,
    /// Maps ranges of notification keys (see `range_key`) to the ids of the groups that wait for
    /// them.
    notifications: IntervalTree<u32>,
    last_group_id: u32,
    /// The groups affected by changes that the edge's current copy of the catalog does not include
    /// yet.
    woken_groups: BTreeSet<u32>,
    /// Whether a snapshot replaced the catalog after the current state was read.
    pub has_pending_reset: bool,
    /// The groups whose handler must run against the current state.
    ready_groups: BTreeSet<u32>,
    /// Whether the current state is the first one read after the catalog was replaced. If so, every
    /// waiting query gets a response.
    pub is_replaced: bool,
}

struct QueryGroup {
    request: Request,
    /// The waiting connections, each with the value of its `?index` parameter.
    waiters: BTreeMap<ConnId, u64>,
    notifications: Vec<Handle>,
    size_bytes: usize,
}

/// The estimated size in bytes of one entry in the maps of `BlockingQueries`, excluding its key.
const ENTRY_BYTES: usize = 128;

/// Encodes a notification as a key of the interval tree.
fn range_key(notification: &Notification<'_>) -> Vec<u8> {
    let (tag, name) = match *notification {
        Notification::Topic(topic) => return vec![topic],
        Notification::Node(name) => (0x80, name),
        Notification::Service(name) => (0x81, name),
        Notification::Key(key) | Notification::Tree(key) => (0x82, key),
        Notification::All => (0xff, &[][..]),
    };
    [&[tag], name].concat()
}

impl BlockingQueries {
    /// Parks a connection until a change matches one of the encoded notifications. Returns the id
    /// of its group.
    pub fn join(&mut self, request: Request, notifications: &[u8], conn: ConnId) -> u32 {
        let group_key = request.group_key();
        let seen_index = request.index;
        let size_bytes = request.memory_bytes() + group_key.capacity() + 2 * notifications.len();
        let group_id = *self.group_ids_by_key.entry(group_key).or_insert_with(|| {
            self.last_group_id = self.last_group_id.wrapping_add(1);
            self.last_group_id
        });
        let group = self.groups.entry(group_id).or_insert_with(|| {
            let subscribe = |notification: Notification<'_>| {
                let start = range_key(&notification);
                let is_prefix = matches!(notification, Notification::Tree(_));
                let end = if is_prefix { prefix_end(&start) } else { [&start[..], &[0]].concat() };
                self.notifications.insert(&start, Some(&end), group_id)
            };
            let notifications: Vec<_> =
                Notification::decode_all(notifications).map(subscribe).collect();
            let size_bytes = size_bytes + (3 + notifications.len()) * ENTRY_BYTES;
            QueryGroup { request, waiters: BTreeMap::new(), notifications, size_bytes }
        });
        group.waiters.insert(conn, seen_index);
        group_id
    }

    /// The memory that a group uses, in bytes. Each waiting connection is charged the full amount,
    /// because a single one is enough to keep the group alive.
    pub fn memory_bytes(&self, group_id: u32) -> usize {
        self.groups.get(&group_id).map_or(0, |group| group.size_bytes)
    }

    /// Removes a connection from its group and returns its request.
    pub fn leave(&mut self, group_id: u32, conn: ConnId) -> Option<Request> {
        let group = self.groups.get_mut(&group_id)?;
        let index = group.waiters.remove(&conn)?;
        let request = Request { index, ..group.request.clone() };
        if group.waiters.is_empty() {
            self.remove(group_id);
        }
        Some(request)
    }

    fn remove(&mut self, group_id: u32) {
        if let Some(group) = self.groups.remove(&group_id) {
            self.group_ids_by_key.remove(&group.request.group_key());
            for handle in group.notifications {
                self.notifications.remove(handle);
            }
        }
        self.woken_groups.remove(&group_id);
        self.ready_groups.remove(&group_id);
    }

    /// Wakes the groups that a command's changes affect. Returns whether any woken group now needs
    /// a newer state.
    pub fn wake(&mut self, changes: &[u8]) -> bool {
        if self.groups.is_empty() {
            return false;
        }

        for notification in Notification::decode_all(changes) {
            if notification == Notification::All {
                self.has_pending_reset = true;
                self.wake_all();
                return true;
            }

            let key = range_key(&notification);
            let woken_groups = &mut self.woken_groups;
            if let Notification::Tree(_) = notification {
                // A change to a whole prefix also wakes all queries for keys under that prefix.
                for (handle, group_id) in self.notifications.iter() {
                    if self
                        .notifications
                        .range(handle)
                        .is_some_and(|(start, _)| start.starts_with(&key))
                    {
                        woken_groups.insert(*group_id);
                    }
                }
            }
            self.notifications.find(&key, |_, group_id| {
                woken_groups.insert(*group_id);
            });
        }

        !self.woken_groups.is_empty()
    }

    /// Wakes a group that may have missed a change.
    pub fn wake_group(&mut self, group_id: u32) {
        self.woken_groups.insert(group_id);
    }

    /// Wakes all groups and discards the evaluations planned for the current state.
    pub fn wake_all(&mut self) {
        self.woken_groups.extend(self.groups.keys());
        self.ready_groups = BTreeSet::new();
        self.is_replaced = false;
    }

    /// Marks the woken groups as ready. Called when a catalog read returns, because the returned
    /// state includes all changes received so far.
    pub fn on_state(&mut self) {
        self.ready_groups.append(&mut self.woken_groups);
        self.is_replaced |= std::mem::take(&mut self.has_pending_reset);
    }

    pub fn has_woken(&self) -> bool {
        !self.woken_groups.is_empty()
    }

    /// Takes the next group to evaluate, and returns its id and its request. The request carries
    /// the lowest `?index` of the group's connections.
    pub fn next_group(&mut self) -> Option<(u32, Request)> {
        let mut ready_ids = std::iter::from_fn(|| self.ready_groups.pop_first());
        let (group_id, group) = ready_ids.find_map(|id| Some((id, self.groups.get(&id)?)))?;
        let index = group.waiters.values().min().copied().unwrap_or(0);
        Some((group_id, Request { index, ..group.request.clone() }))
    }

    /// Removes and returns the group's connections whose `?index` is below `index`. If `index` is
    /// `None`, removes all of them.
    pub fn release(&mut self, group_id: u32, index: Option<u64>) -> Vec<ConnId> {
        let Some(group) = self.groups.get_mut(&group_id) else { return Vec::new() };
        let is_newer = |seen_index: u64| index.is_none_or(|index| index > seen_index);
        let released_conns = group
            .waiters
            .extract_if(.., |_, seen_index| is_newer(*seen_index))
            .map(|(conn, _)| conn)
            .collect();
        if group.waiters.is_empty() {
            self.remove(group_id);
        }
        released_conns
    }
}

/// The result of a blocking query, which all connections of its group receive.
pub enum SharedResult {
    Response(Arc<Vec<u8>>),
    /// The response is too large to buffer. Each connection writes its own from this state.
    State(Box<Request>, Arc<State>),
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use quorate_base::Nanos;
    use quorate_codecs::http1::{self, Headers};

    use super::*;

    /// Regression test: responding to thousands of queries takes several turns. A query that was
    /// woken during these turns was evaluated against the old state, saw no change, and slept until
    /// its timeout.
    #[test]
    fn a_change_after_the_current_state_is_evaluated_on_the_next_one() {
        let request = http1::Request {
            method: "GET",
            target: "/v1/kv/a?index=5",
            headers: Headers(&[]),
            body: Default::default(),
            should_close: false,
            is_http10: false,
        };
        let request = Request::new(
            request,
            IpAddr::from([127, 0, 0, 1]),
            Nanos(0),
            crate::door::routes::find,
        )
        .unwrap();
        let mut encoded_change = Vec::new();
        Notification::Key(b"a").write(&mut encoded_change);
        let mut queries = BlockingQueries::default();
        let group = queries.join(request, &encoded_change, ConnId { slot: 1, generation: 1 });
        assert!(queries.wake(&encoded_change));
        queries.on_state();
        assert!(queries.wake(&encoded_change));
        assert_eq!(queries.next_group().map(|(group, _)| group), Some(group));
        assert!(queries.next_group().is_none() && queries.has_woken());
        queries.on_state();
        assert_eq!(queries.next_group().map(|(group, _)| group), Some(group));
    }
}
