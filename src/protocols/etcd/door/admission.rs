//! Holds the calls that wait for their connection's fair share. The other calls of the connection
//! go on.

use std::collections::VecDeque;

use quorate_api::Rate;
use quorate_api::door::{Cx, DELAY_MAX, Resource};
use quorate_base::Nanos;

use crate::door::codec::grpc::TOO_MANY_REQUESTS;
use crate::door::state::call::{Call, Phase};
use crate::door::state::edge::Etcd;
use crate::door::state::session::Session;

/// A call may be old because its client has sent it slowly. It is rejected only after a delay of
/// this length, or of half its timeout.
const DELAY_MIN: Nanos = Nanos(100_000_000);

/// The delayed calls of one connection for each `Resource`, oldest first. A queue may name calls that
/// have ended.
pub(crate) type DelayedCalls = [VecDeque<DelayedCall>; 2];

#[derive(Clone, Copy, Debug)]
pub(crate) struct DelayedCall {
    stream: u32,
    since: Nanos,
}

impl DelayedCall {
    /// A call that is served just before its deadline would be served in vain.
    fn is_overdue(self, cx: &Cx<'_>, call: &Call, resource: Resource) -> bool {
        let age_max = DELAY_MAX.min(Nanos(call.deadline.since(call.started_at).0 / 2));
        cx.delay_since(resource, call.started_at) >= age_max
            && cx.now.since(self.since) >= DELAY_MIN.min(age_max)
    }
}

impl Session {
    pub(crate) fn delay_message(
        &mut self,
        cx: &Cx<'_>,
        stream: u32,
        message: &[u8],
        resource: Resource,
    ) {
        if !self.hold_message(stream, message, Phase::Parked { is_list: false }) {
            return;
        }

        // Remove the cancelled calls before the queue grows.
        let conn = self.conn();
        let queue = &mut conn.delayed_calls[resource as usize];
        if queue.len() == queue.capacity() {
            cx.meter().charge_each(Rate::ITEM, queue.len());
            queue.retain(|delayed| conn.server.call_mut(delayed.stream).is_some());
            queue.reserve(queue.len());
        }
        queue.push_back(DelayedCall { stream, since: cx.now });
    }

    /// Continues what has waited for the connection's turn.
    pub(crate) fn on_admitted(&mut self, door: &mut Etcd, cx: &mut Cx<'_>) {
        self.step_next_scan(cx);
        self.reject_overdue_calls(door, cx);
        self.resume_delayed_calls(door, cx, Resource::Writes);
        self.resume_delayed_calls(door, cx, Resource::Scans);

        self.flush(door, cx);
        self.set_alarm(cx);
    }

    fn resume_delayed_calls(&mut self, door: &mut Etcd, cx: &mut Cx<'_>, resource: Resource) {
        for _ in 0..self.conn().delayed_calls[resource as usize].len() {
            let conn = self.conn();
            let queue = &mut conn.delayed_calls[resource as usize];
            let Some(&DelayedCall { stream, .. }) = queue.front() else { return };

            let is_admitted = |call: &mut Call| match resource {
                Resource::Writes => cx.admit_write(call.message.len()),
                Resource::Scans => cx.admit_scan(),
            };
            if !conn.server.call_mut(stream).is_none_or(is_admitted) {
                return;
            }

            queue.pop_front();
            cx.meter().charge_each(Rate::ITEM, 1);
            self.resume_call(door, cx, stream);
        }
    }

    pub(crate) fn reject_overdue_calls(&mut self, door: &mut Etcd, cx: &mut Cx<'_>) {
        for resource in [Resource::Writes, Resource::Scans] {
            while let Some(stream) = self.take_overdue_call(cx, resource) {
                cx.count_rejection();
                self.fail(door, cx, stream, &TOO_MANY_REQUESTS);
            }
        }
    }

    /// Returns `None` if the first delayed call may wait longer, or if this turn has no time left.
    fn take_overdue_call(&mut self, cx: &Cx<'_>, resource: Resource) -> Option<u32> {
        let conn = self.conn();
        let queue = &mut conn.delayed_calls[resource as usize];
        while !cx.meter().should_yield() {
            let delayed = *queue.front()?;
            let is_overdue = conn
                .server
                .call_mut(delayed.stream)
                .map(|call| delayed.is_overdue(cx, call, resource));
            if is_overdue == Some(false) {
                break;
            }

            queue.pop_front();
            cx.meter().charge_each(Rate::ITEM, 1);
            if is_overdue.is_some() {
                return Some(delayed.stream);
            }
        }
        None
    }
}
