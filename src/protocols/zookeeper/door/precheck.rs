//! Keeps writes that the client has no permission for out of the log.
//!
//! While ACLs are in use, the door checks the permission for each write of a connection with a
//! linearizable read, called a precheck. Once a write is permitted, the client could fill the log
//! anyway, so the door skips the prechecks until a write is denied. A precheck waits for all
//! earlier requests, because they may grant the permission. Meanwhile the door reads no later
//! request, so the write stays the last item of the queue.

use quorate_api::door::{Consistency, Cx};
use quorate_base::Nanos;

use super::classify::RequestClass;
use super::queue::{QueuedRequest, RequestState};
use super::{Session, Zk, wire};
use crate::realm::ops::op;
use crate::realm::read::{Query, internal_op};
use crate::realm::{HAS_ACLS_GAUGE, Tree, precheck};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PrecheckState {
    /// The next write needs a precheck if ACLs are in use.
    Needed,
    /// A write needs a precheck, which is issued once all earlier requests have completed.
    Queued,
    /// The precheck has been issued and awaits its result.
    Pending,
    /// A write has been permitted, so later writes skip the precheck.
    Passed,
}

impl PrecheckState {
    pub fn blocks_input(self) -> bool {
        matches!(self, PrecheckState::Queued | PrecheckState::Pending)
    }
}

impl Session {
    /// Returns true if a new request must wait for a precheck, and queues that precheck.
    #[inline]
    pub(super) fn hold_for_precheck(&mut self, door: &Zk, cx: &Cx<'_>, opcode: i32) -> bool {
        let must_hold = self.precheck == PrecheckState::Needed
            && (door.has_denied_write
                || cx.cluster_view().live.gauges(Tree::ID).get(HAS_ACLS_GAUGE) != 0)
            && self.class_of(opcode) == RequestClass::Write
            && opcode != op::CLOSE_SESSION;
        if must_hold {
            self.precheck = PrecheckState::Queued;
        }
        must_hold
    }

    /// Issues the queued precheck if all earlier requests have their responses.
    pub(super) fn begin_precheck(&mut self, cx: &mut Cx<'_>) {
        if self.precheck == PrecheckState::Queued
            && self.queue.len() == 1
            && let QueuedRequest { opcode, state: RequestState::Deferred(record), .. } =
                &self.queue[0]
        {
            let record = &precheck::encode_record(*opcode, record);
            let query = Query {
                session: self.replicated_id(),
                ids: self.ids.bytes(),
                opcode: internal_op::PRECHECK,
                record,
            };
            cx.read(Tree::ID, Consistency::Linearizable, 0, |out| query.write(out));
            self.precheck = PrecheckState::Pending;
        }
    }

    pub(super) fn on_precheck(&mut self, door: &mut Zk, cx: &mut Cx<'_>, response: &[u8]) {
        let Some(reply) = precheck::decode_reply(response) else {
            self.precheck = PrecheckState::Passed;
            return self.process_queue(door, cx);
        };
        self.precheck = PrecheckState::Needed;
        self.last_reply_zxid = door.observe_reply(reply);
        let request = self.queue.pop_front().expect("the write is in the queue");
        self.request_bytes -= request.memory_bytes;
        self.record_reply(door, &request, cx.now);
        let reply = door.audit_reply(self, cx.now, request.opcode, reply);
        wire::write_reply(self.out(cx), request.xid, reply);
    }

    /// Writes a denial to the audit log if the reply to an applied write reports one. Returns the
    /// reply without the denied path that the realm has appended. After a denial, the next write
    /// needs a precheck.
    #[inline]
    pub(super) fn record_denial<'a>(
        &mut self,
        door: &mut Zk,
        now: Nanos,
        opcode: i32,
        bytes: &'a [u8],
    ) -> &'a [u8] {
        let reply = door.audit_reply(self, now, opcode, bytes);
        // The reply is shorter only after a denial, because `audit_reply` then removes the denied
        // path that the realm appended.
        if reply.len() < bytes.len() {
            door.has_denied_write = true;
            if self.precheck == PrecheckState::Passed {
                self.precheck = PrecheckState::Needed;
            }
        }
        reply
    }
}
