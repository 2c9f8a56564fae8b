//! Checks writes before they are logged. The native protocol has no users, so its clients cannot
//! write while etcd's authentication is on. If authentication is on in this node's applied state,
//! the door therefore checks each write first. The frame stays in the connection's input during the
//! check, which keeps the writes in order.

use quorate_api::core;
use quorate_api::door::{Cx, WriteHeader};
use quorate_frames::reply::{Reply, Status};
use quorate_kv::{Kv, KvStatus, PrecheckResult, ops};

use crate::door::exactly_once::core_header;
use crate::door::rejection::send_error;
use crate::door::session::{PRECHECK_TOKEN, PrecheckState, Session};
use crate::door::wire::{self, ErrorCode, Header, RequestKind, ResponseKind};

impl Session {
    /// Starts the permission check if this frame needs one before it is logged. Returns true while
    /// the check is pending.
    #[inline]
    pub(super) fn awaits_precheck(&mut self, cx: &mut Cx<'_>, header: &Header) -> bool {
        if self.precheck == PrecheckState::None && cx.cluster_view().is_auth_enabled() {
            let session = self.session_id;
            let request = header.request_id;
            let write_header = match RequestKind::from_byte(header.kind) {
                Some(RequestKind::Write) if session == 0 || request != 0 => {
                    WriteHeader { session, request, ..WriteHeader::new(Kv::ID, ops::WRITE) }
                }
                Some(RequestKind::OpenSession) => core_header(core::OPEN_SESSION),
                Some(RequestKind::CloseSession) => {
                    WriteHeader { session, ..core_header(core::CLOSE_SESSION) }
                }
                _ => return false,
            };
            cx.precheck(&write_header, PRECHECK_TOKEN, &[]);
            self.precheck = PrecheckState::Pending {
                request,
                may_be_retry: self.is_resumed && write_header.session != 0,
            };
        }
        matches!(self.precheck, PrecheckState::Pending { .. })
    }

    pub(super) fn on_precheck(&mut self, cx: &mut Cx<'_>, response: Option<&[u8]>) {
        let PrecheckState::Pending { request, may_be_retry } = self.precheck else { return };
        self.precheck = PrecheckState::Responded;
        let is_denial = |mut reply: &[u8]| {
            Reply::decode(&mut reply).is_some_and(|reply| reply.status == Status::UserEmpty)
        };
        match response.and_then(PrecheckResult::decode) {
            Some(PrecheckResult::Permitted | PrecheckResult::Writer { .. }) => {
                self.precheck = PrecheckState::Permitted
            }
            Some(PrecheckResult::Reply(reply)) if !is_denial(reply) => {
                wire::put_frame(cx.out(), ResponseKind::Reply as u8, request, reply);
            }
            // Do not report a definite failure for a write that may be a retry. The original, sent
            // on an earlier connection, may still reach the log after authentication has been
            // turned off again.
            _ if may_be_retry => send_error(cx, request, &ErrorCode::UnknownOutcome.into()),
            Some(_) => send_error(cx, request, &Status::UserEmpty.into()),
            None => send_error(cx, request, &ErrorCode::Unconfirmed.into()),
        }
    }
}
