//! Lease renewals that the leader confirms.
//!
//! A plain keep-alive may be lost on its way to the leader, so its response does not prove a
//! renewal. With `wire::CONFIRMED`, the door waits until the leader has restarted the lease's
//! timer. If the leader cannot do that, the renewal goes through the log.

use quorate_api::door::{Cx, WriteHeader};
use quorate_frames::reply::{self, Reply, Status};
use quorate_kv::{Kv, KvStatus, lease_requests, ops};

use crate::door::rejection::{Rejection, send_error};
use crate::door::session::Session;
use crate::door::wire::{self, ErrorCode, ResponseKind};

/// A connection with this many pending renewals must wait with further requests.
pub(super) const PENDING_RENEWALS_MAX: usize = 128;

#[derive(Clone, Copy, Debug)]
pub(super) struct Renewal {
    pub request_id: u64,
    pub lease: u64,
}

impl Renewal {
    /// Appends the payload of an `ops::RENEW` command, for the anonymous user.
    fn encode(self, out: &mut Vec<u8>) {
        out.extend_from_slice([self.lease, 0].map(u64::to_le_bytes).as_flattened());
    }

    /// Responds with the result of the leader or of the log. `reply` is `None` if the outcome is
    /// unknown.
    pub fn respond(self, cx: &mut Cx<'_>, reply: Option<Reply<'_>>) {
        let ttl_s = match granted_ttl(reply) {
            Ok(ttl_s) => ttl_s,
            Err(rejection) => return send_error(cx, self.request_id, &rejection),
        };

        // The leader may be ahead, and a later local read must not show an older revision than this
        // response.
        let revision = cx.cluster_view().kv_revision();
        let words = [self.lease, ttl_s, ttl_s.saturating_mul(1000), 0];
        wire::put_frame_with(cx.out(), ResponseKind::Reply as u8, self.request_id, |out| {
            let start = reply::begin(out);
            out.extend_from_slice(words.map(u64::to_le_bytes).as_flattened());
            reply::finish(out, start, Status::Ok, 0, revision);
        });
    }
}

fn granted_ttl(reply: Option<Reply<'_>>) -> Result<u64, Rejection> {
    let reply = reply.ok_or(ErrorCode::Unconfirmed)?;
    if reply.status != Status::Ok {
        return Err(reply.status.into());
    }
    match wire::decode_u64(reply.body).ok_or(ErrorCode::Unconfirmed)? {
        0 => Err(Status::LeaseNotFound.into()),
        ops::DENIED => Err(Status::UserEmpty.into()),
        ttl_s => Ok(ttl_s),
    }
}

impl Session {
    pub(super) fn renew(&mut self, cx: &mut Cx<'_>, renewal: Renewal) {
        let mut request = vec![lease_requests::RENEW];
        renewal.encode(&mut request);
        cx.request_lease(renewal.request_id, request);
        self.confirmations.get_or_insert_default().renewals.push(renewal);
    }

    /// Removes and returns the pending renewal to which the result with this token belongs.
    pub(super) fn take_renewal(&mut self, token: u64) -> Option<Renewal> {
        let renewals = &mut self.confirmations.as_mut()?.renewals;
        let index = renewals.iter().position(|renewal| renewal.request_id == token)?;
        Some(renewals.swap_remove(index))
    }

    pub(super) fn on_leader_reply(&mut self, cx: &mut Cx<'_>, renewal: Renewal, mut bytes: &[u8]) {
        match Reply::decode(&mut bytes) {
            Some(reply) if reply.status == Status::Ok => renewal.respond(cx, Some(reply)),
            _ => self.renew_through_log(cx, renewal),
        }
    }

    fn renew_through_log(&mut self, cx: &mut Cx<'_>, renewal: Renewal) {
        // A client without permission must not fill the log.
        if cx.cluster_view().is_auth_enabled() {
            return renewal.respond(cx, None);
        }

        cx.write(&WriteHeader::new(Kv::ID, ops::RENEW), renewal.request_id, |payload| {
            renewal.encode(payload)
        });
        self.confirmations.get_or_insert_default().renewals.push(renewal);
    }
}
