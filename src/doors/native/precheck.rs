//! This protocol has no users, so it cannot write while etcd's authentication is on. A node that has applied that setting checks
//! each write before it logs it. The frame stays in the connection's input meanwhile, which keeps the writes in order.

use quorate_door::{Cx, Write};
use quorate_realms::core;
use quorate_realms::kv::ops;
use quorate_realms::precheck::Precheck;
use quorate_realms::reply::{Reply, Status};
use quorate_state::RealmId;

use crate::exactly_once::core_write;
use crate::session::{Session, say_error};
use crate::wire::{self, Ask, Fault, Head, Say};

/// The token of a precheck. A watch with the highest request number would have the same, and is rejected.
pub const TOKEN: u64 = u64::MAX;

/// The precheck of the next frame.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Progress {
    #[default]
    None,
    /// `may_be_retry` means that an earlier connection may have sent the same write.
    Pending {
        request: u64,
        may_be_retry: bool,
    },
    Permitted,
    /// The client has its response, so the frame is skipped.
    Answered,
}

impl Session {
    /// Starts the precheck of a frame that needs one. Returns true until it has finished.
    #[inline]
    pub(super) fn awaits_precheck(&mut self, cx: &mut Cx<'_>, head: &Head) -> bool {
        if self.precheck == Progress::None && cx.standing().has_users() {
            let (session, request) = (self.client, head.request);
            let write = match Ask::from_byte(head.kind) {
                Some(Ask::Write) if session == 0 || request != 0 => {
                    Write { realm: RealmId::Kv, session, request, ..core_write(ops::WRITE) }
                }
                Some(Ask::OpenSession) => core_write(core::OPEN),
                Some(Ask::CloseSession) => Write { session, ..core_write(core::CLOSE) },
                _ => return false,
            };
            cx.precheck(&write, TOKEN, &[]);
            self.precheck =
                Progress::Pending { request, may_be_retry: self.is_resumed && write.session != 0 };
        }
        matches!(self.precheck, Progress::Pending { .. })
    }

    pub(super) fn on_precheck(&mut self, cx: &mut Cx<'_>, answer: Option<&[u8]>) {
        let Progress::Pending { request, may_be_retry } = self.precheck else { return };
        self.precheck = Progress::Answered;
        let is_denial =
            |mut reply: &[u8]| Reply::take(&mut reply).is_some_and(|reply| reply.status == Status::UserEmpty);
        match answer.and_then(Precheck::open) {
            Some(Precheck::Permitted | Precheck::Writer { .. }) => self.precheck = Progress::Permitted,
            Some(Precheck::Reply(reply)) if !is_denial(reply) => {
                wire::put_frame(cx.out(), Say::Reply as u8, request, reply);
            }
            // The earlier copy may still reach the log, after authentication has been turned off again.
            _ if may_be_retry => say_error(cx, request, &Fault::Unknown.into()),
            Some(_) => say_error(cx, request, &Status::UserEmpty.into()),
            None => say_error(cx, request, &Fault::Unconfirmed.into()),
        }
    }
}
