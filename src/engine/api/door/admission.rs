//! Fair admission of writes. See `src/decisions/fair-admission.md`.
//!
//! A write cannot be overtaken once it has a sequence number. So a node admits only as much work as
//! keeps the later queues short (`window`), and the other writes wait at their edge, without a
//! number. The waiting connections are served by weighted fair queueing: clients get equal work,
//! and the connections of a client divide its share.
//!
//! A door asks `Cx::admit_write` before each write. The edge admits a small write at once if its
//! node has no waiting connection and the window has room. Otherwise the connection joins the
//! edge's queue. The edge later gives it a *grant*, which lets it write during a few calls.

mod node;
mod share;
#[cfg(test)]
mod tests;
mod window;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

pub use node::NodeAdmission;
use node::{EdgeReport, Load};
use quorate_base::work::TURN_BUDGET;
use quorate_base::{ConnId, Nanos};
pub use share::Share;
use share::{Grant, Position};

use crate::accounts::ClientId;

/// The work of one turn, which takes about half a millisecond.
const TURN: u64 = TURN_BUDGET as u64;

/// A grant for small writes covers this much work, so that a pipeline is not scheduled write by
/// write.
const GRANT_WORK: u64 = TURN / 8;

/// How often an edge checks for room that other edges have freed, while connections wait.
const POLL_INTERVAL: Nanos = Nanos(100_000);

/// Small and large writes have separate queues, so that a small write need not wait until a large
/// one fits into the window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Size {
    Small,
    Large,
}

impl Size {
    const ALL: [Size; 2] = [Size::Small, Size::Large];

    #[inline]
    fn of(work: u64) -> Size {
        if work < TURN / 4 { Size::Small } else { Size::Large }
    }
}

/// A connection whose next write waits.
#[derive(Clone, Copy, Debug)]
struct Waiter {
    client: ClientId,
    /// The estimated work of that write.
    work: u64,
}

/// What the admission has assumed for a pending write.
#[derive(Clone, Copy, Debug)]
struct Estimate {
    work: u32,
    size_bytes: u32,
}

/// What a write has really taken, apart from the work of its edge.
#[derive(Clone, Copy, Debug)]
pub struct WriteCost {
    pub latency: Nanos,
    pub work: usize,
}

/// One edge's part of the admission.
#[derive(Debug)]
pub struct Admission {
    node: Arc<NodeAdmission>,
    edge_index: usize,
    /// The estimated work of each pending write, oldest first, and their sum.
    estimates: VecDeque<Estimate>,
    load: Load,
    completed_count: u64,
    /// The work of the small writes that may be admitted without a grant.
    free_work: u64,
    /// The waiting connections for each `Size`, by the virtual time at which their write finishes.
    queues: [BTreeMap<(u64, ConnId), Waiter>; 2],
    /// The shortest latency of the writes that have completed since the last report to the node.
    shortest_latency: Option<Nanos>,
    /// Whether the node's view of this edge is out of date.
    has_changed: bool,
}

/// Methods for `Cx`.
impl Admission {
    /// Whether a connection may issue a write of `request_bytes` now. If not, it joins the queue.
    #[inline]
    pub(super) fn admit(
        &mut self,
        conn: ConnId,
        share: &mut Share,
        request_bytes: usize,
        client: impl FnOnce() -> ClientId,
    ) -> bool {
        if share.position.is_some() {
            return false;
        }

        let work = share.estimate(request_bytes, self.completed_count);
        let size = Size::of(work);
        let is_admitted = match share.grant {
            Some(grant) if grant.size == size && grant.free_work > 0 => true,
            _ => size == Size::Small && work <= self.free_work,
        };

        if is_admitted {
            share.admitted_bytes = Some(request_bytes);
        } else {
            self.enqueue(conn, share, Waiter { client: client(), work });
        }
        is_admitted
    }

    #[cold]
    fn enqueue(&mut self, conn: ConnId, share: &mut Share, waiter: Waiter) {
        let mut node = self.node.lock();
        let waiter_count = node.add_waiter(waiter.client);

        // Only a connection that has been waiting all along may lag behind the virtual time.
        if share.grant.take().is_none() {
            share.virtual_time = share.virtual_time.max(node.virtual_time());
        }

        let size = Size::of(waiter.work);
        let finish_time = share.virtual_time + waiter.work * waiter_count;
        share.position = Some(Position { size, finish_time });
        self.queues[size as usize].insert((finish_time, conn), waiter);

        self.free_work = 0;
        self.has_changed = true;
    }

    /// Counts a write that has got its sequence number, whether or not its door has asked.
    #[inline]
    pub(super) fn on_write(&mut self, share: &mut Share, kind: u8, command_bytes: usize) {
        let size_bytes = share.admitted_bytes.take().unwrap_or(command_bytes);
        let work = share.estimate(size_bytes, self.completed_count);
        self.estimates.push_back(Estimate { work: work as u32, size_bytes: size_bytes as u32 });
        let number = self.completed_count + self.estimates.len() as u64;
        share.on_write(number, kind, size_bytes, work);

        self.load.add(work);
        self.free_work = self.free_work.saturating_sub(work);
        self.has_changed = true;
    }
}

/// Methods for the edge.
impl Admission {
    pub fn new(node: Arc<NodeAdmission>, edge_index: usize) -> Admission {
        Admission {
            node,
            edge_index,
            estimates: VecDeque::new(),
            load: Load::default(),
            completed_count: 0,
            free_work: 0,
            queues: Default::default(),
            shortest_latency: None,
            has_changed: true,
        }
    }

    /// Ends the oldest pending write. `cost` is `None` if its outcome is unknown, and `share` if
    /// its connection has closed.
    #[inline]
    pub fn on_completed(&mut self, cost: Option<WriteCost>, share: Option<&mut Share>) {
        let estimate = self.estimates.pop_front().expect("each pending write has an estimate");
        self.load.remove(estimate.work.into());
        self.completed_count += 1;
        self.has_changed = true;

        let Some(WriteCost { latency, work }) = cost else { return };
        self.shortest_latency = Some(self.shortest_latency.map_or(latency, |min| min.min(latency)));
        if let Some(share) = share {
            share.settle(estimate.size_bytes, work);
        }
    }

    /// Removes a connection that has closed.
    pub fn on_closed(&mut self, conn: ConnId, share: &mut Share) {
        let Some(Position { size, finish_time }) = share.position.take() else { return };
        let waiter = self.queues[size as usize].remove(&(finish_time, conn));
        self.node.lock().remove_waiter(waiter.expect("the position is valid").client);
        self.has_changed = true;
    }

    pub fn has_waiters(&self) -> bool {
        self.queues.iter().any(|queue| !queue.is_empty())
    }

    pub fn waiters(&self) -> impl Iterator<Item = ConnId> {
        self.queues.iter().flat_map(|queue| queue.keys().map(|(_, conn)| *conn))
    }

    /// Reports this edge's state to the node, and returns the connection that may write next.
    /// Without a leader, all may: the doors then decide how long a write waits.
    ///
    /// `log_time` is the cluster time of the last applied batch.
    pub fn next(&mut self, now: Nanos, log_time: Nanos, has_leader: bool) -> Option<ConnId> {
        if !std::mem::take(&mut self.has_changed) && !self.has_waiters() {
            return None;
        }

        let first = |size: Size| self.queues[size as usize].first_key_value();
        let report = EdgeReport {
            load: self.load,
            first_waiters: Size::ALL
                .map(|size| first(size).map(|(key, waiter)| (key.0, waiter.work))),
        };

        let mut node = self.node.lock();
        node.update(now, log_time, self.edge_index, report, self.shortest_latency.take());
        self.free_work = if has_leader { node.free_work() } else { u64::MAX };

        let may_write = |size: &Size| !has_leader || node.may_write(self.edge_index, *size);
        let candidates = Size::ALL.into_iter().filter(may_write).filter_map(first);
        candidates.map(|(key, _)| *key).min().map(|(_, conn)| conn)
    }

    /// Lets the connection that `next` has returned write, until `end_grant`.
    pub fn begin_grant(&mut self, conn: ConnId, share: &mut Share) {
        let Position { size, finish_time } = share.position.take().expect("the connection waits");
        let waiter = self.queues[size as usize].remove(&(finish_time, conn));
        let Waiter { client, work } = waiter.expect("the position is valid");

        let waiter_count = self.node.lock().on_grant(client, share.virtual_time, work);
        let free_work = if size == Size::Small { GRANT_WORK } else { 1 };
        share.grant = Some(Grant { size, free_work, waiter_count });
        self.has_changed = true;
    }

    /// Whether writes are completing on this node. If so, a waiting client loses nothing by
    /// staying here.
    pub fn is_making_progress(&self, now: Nanos) -> bool {
        self.node.lock().is_making_progress(now)
    }

    /// When to call `next` again, even if nothing happens on this edge.
    pub fn deadline(&self, now: Nanos) -> Nanos {
        let depends_on_others = self.has_waiters() && self.node.edge_count() > 1;
        if depends_on_others { now.plus(POLL_INTERVAL) } else { Nanos::MAX }
    }
}
