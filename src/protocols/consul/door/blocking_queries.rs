//! The table of blocking queries. Identical queries form a group. After a change, the handler runs
//! once for each affected group, and the group shares the response. A waiting query costs only its
//! entry in this table.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_api::accounts::AccountId;
use quorate_api::door::JobGuard;
use quorate_base::ConnId;
use quorate_base::meter::{Meter, Rate};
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
    job_count: u32,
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
    waiters: BTreeMap<ConnId, Waiter>,
    notifications: Vec<Handle>,
    size_bytes: usize,
    /// The token of the job that evaluates the group, and the guard that cancels it.
    job: Option<(u64, JobGuard)>,
    /// Whether the group was woken again while that job was running.
    is_deferred: bool,
}

struct Waiter {
    /// The value of the `?index` parameter.
    seen_index: u64,
    account: AccountId,
}

/// The estimated size in bytes of one entry in the maps of `BlockingQueries`, excluding its key.
const ENTRY_BYTES: usize = 128;

/// Encodes a notification as a key of the interval tree.
fn range_key(notification: &Notification<'_>) -> Vec<u8> {
    let (tag, name) = match *notification {
        Notification::Topic(topic) => return vec![topic],
        Notification::Node(name) => (0x80, name),
        Notification::Service(name) => (0x81, name),
        Notification::AnyService => (0x81, &[][..]),
        Notification::Key(key) | Notification::Tree(key) => (0x82, key),
        Notification::All => (0xff, &[][..]),
    };
    [&[tag], name].concat()
}

impl BlockingQueries {
    /// Parks a connection until a change matches one of the encoded notifications. Returns the id
    /// of its group.
    pub fn join(
        &mut self,
        request: Request,
        notifications: &[u8],
        conn: ConnId,
        account: AccountId,
    ) -> u32 {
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
            QueryGroup {
                request,
                waiters: BTreeMap::new(),
                notifications,
                size_bytes,
                job: None,
                is_deferred: false,
            }
        });
        group.waiters.insert(conn, Waiter { seen_index, account });
        group_id
    }

    /// The request of a group, and the client that pays for evaluating it. That is one of those
    /// that still wait.
    pub fn payer(&self, group_id: u32) -> Option<(AccountId, &Request)> {
        let group = self.groups.get(&group_id)?;
        Some((group.waiters.values().next()?.account, &group.request))
    }

    /// The memory that a group uses, in bytes. Each waiting connection is charged the full amount,
    /// because a single one is enough to keep the group alive.
    pub fn memory_bytes(&self, group_id: u32) -> usize {
        self.groups.get(&group_id).map_or(0, |group| group.size_bytes)
    }

    /// Removes a connection from its group and returns its request.
    pub fn leave(&mut self, group_id: u32, conn: ConnId) -> Option<Request> {
        let group = self.groups.get_mut(&group_id)?;
        let index = group.waiters.remove(&conn)?.seen_index;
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
    pub fn wake(&mut self, changes: &[u8], meter: &Meter) -> bool {
        if self.groups.is_empty() {
            return false;
        }

        // Many changes can each match many groups. Beyond this number of matches, it is cheaper to
        // wake all groups. Those whose result has not changed keep waiting.
        let visits_max = 4 * self.notifications.len();
        let mut visits = 0;

        for notification in Notification::decode_all(changes) {
            if notification == Notification::All {
                self.has_pending_reset = true;
                self.wake_all(meter);
                return true;
            }

            meter.charge_each(Rate::RECORD, 1);
            if self.woken_groups.len() == self.groups.len() {
                continue;
            }
            if visits > visits_max {
                self.woken_groups.extend(self.groups.keys());
            } else {
                visits += self.wake_matching(&notification, meter);
            }
        }
        !self.woken_groups.is_empty()
    }

    /// Wakes the groups that wait for a notification. Returns the number of subscriptions visited.
    fn wake_matching(&mut self, notification: &Notification<'_>, meter: &Meter) -> usize {
        let BlockingQueries { notifications, woken_groups, .. } = self;
        let key = range_key(notification);
        let mut visits = 0;

        if let Notification::Tree(_) | Notification::AnyService = notification {
            // A change to a whole prefix also wakes all queries for names under that prefix.
            visits += notifications.len();
            meter.charge(visits * (Rate::ITEM.cost(1) + Rate::SCAN.cost(key.len())));
            for (handle, group_id) in notifications.iter() {
                if notifications.range(handle).is_some_and(|(start, _)| start.starts_with(&key)) {
                    woken_groups.insert(*group_id);
                }
            }
        }
        notifications.find(&key, meter, |_, group_id| {
            visits += 1;
            woken_groups.insert(*group_id);
        });

        visits
    }

    /// Wakes a group that may have missed a change.
    pub fn wake_group(&mut self, group_id: u32) {
        self.woken_groups.insert(group_id);
    }

    /// Wakes all groups and discards the evaluations planned for the current state.
    pub fn wake_all(&mut self, meter: &Meter) {
        meter.charge_each(Rate::RECORD, self.groups.len());
        self.groups.values_mut().for_each(|group| group.job = None);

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
    pub fn next_group(&mut self, meter: &Meter) -> Option<(u32, Request)> {
        while let Some(group_id) = self.ready_groups.pop_first() {
            meter.charge_each(Rate::ITEM, 1);
            let Some(group) = self.groups.get_mut(&group_id) else { continue };
            group.is_deferred = group.job.is_some();
            if group.is_deferred {
                continue;
            }

            meter.charge(Rate::ITEM.cost(group.waiters.len()) + Rate::SCAN.cost(group.size_bytes));
            let index = group.waiters.values().map(|waiter| waiter.seen_index).min().unwrap_or(0);
            return Some((group_id, Request { index, ..group.request.clone() }));
        }
        None
    }

    /// Notes that a job evaluates a group. Returns the job's token, which exceeds `u32::MAX`, or
    /// `None` if the group no longer exists.
    pub fn begin_job(&mut self, group_id: u32, guard: JobGuard) -> Option<u64> {
        self.job_count = self.job_count.wrapping_add(1).max(1);
        let token = u64::from(self.job_count) << 32 | u64::from(group_id);
        self.groups.get_mut(&group_id)?.job = Some((token, guard));
        Some(token)
    }

    /// Returns the id of a job's group, unless the job has been cancelled.
    pub fn end_job(&mut self, token: u64) -> Option<u32> {
        let group_id = token as u32;
        let group = self.groups.get_mut(&group_id)?;
        group.job.take_if(|(job_token, _)| *job_token == token)?;

        if std::mem::take(&mut group.is_deferred) {
            self.woken_groups.insert(group_id);
        }
        Some(group_id)
    }

    /// Removes and returns the group's connections whose `?index` is below `index`. If `index` is
    /// `None`, removes all of them.
    pub fn release(&mut self, group_id: u32, index: Option<u64>) -> Vec<ConnId> {
        let Some(group) = self.groups.get_mut(&group_id) else { return Vec::new() };
        let is_newer = |seen_index: u64| index.is_none_or(|index| index > seen_index);
        let released_conns = group
            .waiters
            .extract_if(.., |_, waiter| is_newer(waiter.seen_index))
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

    use quorate_api::accounts::Ledger;
    use quorate_base::Nanos;
    use quorate_codecs::http1::{self, Headers};

    use super::*;

    fn request(target: &str) -> Request {
        let request = http1::Request {
            method: "GET",
            target,
            headers: Headers(&[]),
            body: Default::default(),
            should_close: false,
            is_http10: false,
        };
        let address = IpAddr::from([127, 0, 0, 1]);
        Request::new(request, address, Nanos(0), crate::door::routes::find).unwrap()
    }

    #[test]
    fn a_client_pays_for_its_group_only_while_it_waits() {
        let mut ledger = Ledger::new(1);
        let mut queries = BlockingQueries::default();
        let waiters = [1, 2].map(|number: u8| {
            let connection = ledger.accounts.connect([10, 0, 0, number].into(), None);
            let account = ledger.accounts.of_connection(&connection);
            let conn = ConnId { slot: number.into(), generation: 1 };
            (queries.join(request("/v1/kv/a?index=5"), &[], conn, account), conn, account)
        });

        for (group_id, conn, account) in waiters {
            assert_eq!(queries.payer(group_id).map(|(payer, _)| payer), Some(account));
            queries.leave(group_id, conn);
        }
    }

    #[test]
    fn many_changes_that_match_many_groups_cost_their_sum() {
        let mut queries = BlockingQueries::default();
        for slot in 0..=1000 {
            let mut subscription = Vec::new();
            Notification::Tree(if slot == 0 { b"other" } else { b"" }).write(&mut subscription);
            let request = request(&format!("/v1/kv/?recurse&index=5&{slot}"));
            queries.join(
                request,
                &subscription,
                ConnId { slot, generation: 1 },
                AccountId::default(),
            );
        }

        let mut changes = Vec::new();
        (0..1000).for_each(|_| Notification::Key(b"a").write(&mut changes));
        let meter = Meter::unlimited();
        assert!(queries.wake(&changes, &meter));
        assert!(meter.work() < Rate::RECORD.cost(4000), "{}", meter.work());
    }

    /// Regression test: responding to thousands of queries takes several turns. A query that was
    /// woken during these turns was evaluated against the old state, saw no change, and slept until
    /// its timeout.
    #[test]
    fn a_change_after_the_current_state_is_evaluated_on_the_next_one() {
        let request = request("/v1/kv/a?index=5");
        let mut encoded_change = Vec::new();
        Notification::Key(b"a").write(&mut encoded_change);
        let meter = Meter::unlimited();
        let mut queries = BlockingQueries::default();
        let conn = ConnId { slot: 1, generation: 1 };
        let group = queries.join(request, &encoded_change, conn, AccountId::default());
        assert!(queries.wake(&encoded_change, &meter));
        queries.on_state();
        assert!(queries.wake(&encoded_change, &meter));
        assert_eq!(queries.next_group(&meter).map(|(group, _)| group), Some(group));
        assert!(queries.next_group(&meter).is_none() && queries.has_woken());
        queries.on_state();
        assert_eq!(queries.next_group(&meter).map(|(group, _)| group), Some(group));
    }
}
