//! Keeps writes without permission out of the log.
//!
//! While ACLs are in use, a connection's writes are checked by linearizable reads until one is permitted. Its client could then fill
//! the log anyway, so further writes are logged at once, until one is denied. A precheck waits for all earlier requests, which may
//! grant the permission. The door reads no later request meanwhile, so the write is the last item of the queue.

use quorate_base::Nanos;
use quorate_door::{Cx, Level};
use quorate_realms::tree::ops::op;
use quorate_realms::tree::precheck;
use quorate_realms::tree::read::{Query, own};
use quorate_state::RealmId;

use super::item::{Item, Step};
use super::sort::Class;
use super::{Session, Zk, wire};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Precheck {
    /// The next write needs a precheck if ACLs are in use.
    Needed,
    /// A write waits for the earlier requests.
    Queued,
    Pending,
    Passed,
}

impl Precheck {
    pub fn blocks_input(self) -> bool {
        matches!(self, Precheck::Queued | Precheck::Pending)
    }
}

impl Session {
    /// Decides whether a new request must wait for a precheck.
    #[inline]
    pub(super) fn holds_for_precheck(&mut self, door: &Zk, cx: &Cx<'_>, code: i32) -> bool {
        let holds = self.precheck == Precheck::Needed
            && (door.has_denied_write || cx.standing().pulse.has_acls.read() != 0)
            && self.class_of(code) == Class::Write
            && code != op::CLOSE_SESSION;
        if holds {
            self.precheck = Precheck::Queued;
        }
        holds
    }

    /// Issues the queued precheck if all earlier requests are answered.
    pub(super) fn begin_precheck(&mut self, cx: &mut Cx<'_>) {
        if self.precheck == Precheck::Queued
            && self.queue.len() == 1
            && let Item { code, step: Step::Held(record), .. } = &self.queue[0]
        {
            let record = &precheck::record(cx.standing().level, *code, record);
            let query = Query { session: self.in_log(), ids: self.ids.bytes(), code: own::PRECHECK, record };
            cx.read(RealmId::Tree, Level::Linearizable, 0, |out| query.write(out));
            self.precheck = Precheck::Pending;
        }
    }

    pub(super) fn on_precheck(&mut self, door: &mut Zk, cx: &mut Cx<'_>, answer: &[u8]) {
        let Some(reply) = precheck::reply(answer) else {
            self.precheck = Precheck::Passed;
            return self.pump(door, cx);
        };
        self.precheck = Precheck::Needed;
        self.shown = door.saw(reply);
        let item = self.queue.pop_front().expect("the write is in the queue");
        self.held_bytes -= item.bytes;
        self.count_reply(door, &item, cx.now);
        let reply = door.heed(self, cx.now, item.code, reply);
        wire::write_reply(self.out(cx), item.xid, reply);
    }

    /// Like `Zk::heed`, for a logged write. After a denial, the next write needs a precheck.
    #[inline]
    pub(super) fn note_denial<'a>(
        &mut self,
        door: &mut Zk,
        now: Nanos,
        code: i32,
        noted: &'a [u8],
    ) -> &'a [u8] {
        let reply = door.heed(self, now, code, noted);
        // Only a denial has an audit note.
        if reply.len() < noted.len() {
            door.has_denied_write = true;
            if self.precheck == Precheck::Passed {
                self.precheck = Precheck::Needed;
            }
        }
        reply
    }
}
