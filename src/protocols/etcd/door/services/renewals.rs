//! Responds to lease renewals. `state::renewals` batches them.

use quorate_api::door::{Cx, Outcome, SessionAccess};
use quorate_codecs::etcd::LeaseKeepAliveResponse;
use quorate_codecs::protobuf::put_number;
use quorate_frames::reply::Reply;
use quorate_kv::{KvStatus, ops};

use crate::door::codec::grpc::{self, TIMED_OUT};
use crate::door::codec::records::Header;
use crate::door::realm::{ok_reply, reply_of};
use crate::door::state::renewals::{Renewal, RenewalBatcher};
use crate::door::state::session::Session;

impl RenewalBatcher {
    pub fn on_outcome(
        &mut self,
        token: u64,
        outcome: Outcome<'_>,
        sessions: &mut impl SessionAccess<Session>,
    ) {
        let batch = self.pending_batches.remove(&token).unwrap_or_default();
        RenewalBatcher::respond(
            batch,
            reply_of(outcome).and_then(|reply| ok_reply(reply).ok()),
            sessions,
        );
    }

    pub fn on_leader_reply(&mut self, reply: &[u8], sessions: &mut impl SessionAccess<Session>) {
        match ok_reply(reply) {
            Ok(mut reply) => {
                // The leader may be ahead, and a later local read must not show an older revision
                // than this response.
                sessions.with_door_context(|cx| reply.revision = cx.cluster_view().kv_revision());
                RenewalBatcher::respond(
                    std::mem::take(&mut self.requested_batch),
                    Some(reply),
                    sessions,
                );
            }
            Err(_) => sessions.with_door_context(|cx| self.propose(cx)),
        }
    }

    fn respond(
        batch: Vec<Renewal>,
        reply: Option<Reply<'_>>,
        sessions: &mut impl SessionAccess<Session>,
    ) {
        let mut ttls = reply.map_or(&[][..], |reply| reply.body.as_chunks::<8>().0).iter();
        for Renewal { lease, conn, stream, .. } in batch {
            let ttl_s = ttls.next().map(|ttl_s| u64::from_le_bytes(*ttl_s));
            let revision = reply.map_or(0, |reply| reply.revision);
            sessions.with_session(conn, |session, cx| {
                session.send_renewal(cx, stream, lease, revision, ttl_s)
            });
        }
    }
}

impl Session {
    /// Responds to a renewal. `ttl_s` is 0 if the lease does not exist, and `None` if the outcome
    /// is unknown.
    pub fn send_renewal(
        &mut self,
        cx: &mut Cx<'_>,
        stream: u32,
        lease: u64,
        revision: u64,
        ttl_s: Option<u64>,
    ) {
        let Some(call) = self.call(stream) else { return };
        call.pending_renewals = call.pending_renewals.saturating_sub(1);
        let Some(ttl_s) = ttl_s else { return self.reject(cx, stream, &TIMED_OUT) };
        if ttl_s == ops::DENIED {
            let is_anonymous = call.user == 0;
            return self.reject(
                cx,
                stream,
                if is_anonymous { &grpc::USER_EMPTY } else { &grpc::DENIED },
            );
        }
        let header = Header::new(cx.cluster_view());
        self.send_message(cx, stream, |out| {
            header.put(out, revision);
            put_number(out, LeaseKeepAliveResponse::ID, lease);
            put_number(out, LeaseKeepAliveResponse::TTL, ttl_s);
        });
        self.finish_keep_alive_if_done(cx, stream);
    }

    /// Ends a keep-alive stream once the client has half-closed it and no renewals are pending.
    pub(crate) fn finish_keep_alive_if_done(&mut self, cx: &mut Cx<'_>, stream: u32) {
        let Some(call) = self.call(stream) else { return };
        if call.is_half_closed && call.pending_renewals == 0 {
            if !self.is_http(stream) {
                // Send the response headers, unless they have been sent already.
                self.send_data(cx, stream, |_| {});
            }
            self.finish_call(cx, stream);
        }
    }
}
