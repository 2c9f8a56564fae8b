//! Responds to lease renewals. `state::renewals` batches them.

use quorate_door::{Crowd, Cx, Outcome};
use quorate_realms::kv::ops;
use quorate_realms::reply::{Reply, Status};
use quorate_wire::protobuf::put_number;

use crate::codec::grpc::{self, TIMED_OUT};
use crate::codec::records::{Header, put_lease};
use crate::state::renewals::{Renewal, Renewals};
use crate::state::session::Session;

impl Renewals {
    pub fn on_outcome(&mut self, token: u64, outcome: Outcome<'_>, crowd: &mut impl Crowd<Session>) {
        let all = self.pending.remove(&token).unwrap_or_default();
        let reply = match outcome {
            Outcome::Done { mut reply, .. } => {
                Reply::take(&mut reply).filter(|reply| reply.status == Status::Ok)
            }
            Outcome::Unknown => None,
        };
        let mut granted = reply.map_or(&[][..], |reply| reply.body.as_chunks::<8>().0).iter();
        for Renewal { lease, conn, stream, .. } in all {
            let ttl_s = granted.next().map(|ttl_s| u64::from_le_bytes(*ttl_s));
            let revision = reply.map_or(0, |reply| reply.revision);
            crowd.visit(conn, |session, cx| session.send_renewal(cx, stream, lease, revision, ttl_s));
        }
    }
}

impl Session {
    /// Responds to a renewal. `ttl_s` is 0 if the lease does not exist, and `None` if the outcome is unknown.
    pub fn send_renewal(
        &mut self,
        cx: &mut Cx<'_>,
        stream: u32,
        lease: u64,
        revision: u64,
        ttl_s: Option<u64>,
    ) {
        let Some(call) = self.conn().server.call(stream) else { return };
        call.renewing = call.renewing.saturating_sub(1);
        let Some(ttl_s) = ttl_s else { return self.refuse(cx, stream, &TIMED_OUT) };
        if ttl_s == ops::DENIED {
            let is_nobody = call.user == 0;
            return self.refuse(cx, stream, if is_nobody { &grpc::USER_EMPTY } else { &grpc::DENIED });
        }
        let header = Header::of(cx.standing());
        self.send_message(cx, stream, |out| {
            header.put(out, revision);
            put_lease(out, lease);
            put_number(out, 3, ttl_s);
        });
        self.end_renewals(cx, stream);
    }

    /// Ends a keep-alive stream once the client has half-closed it and all renewals are answered.
    pub(crate) fn end_renewals(&mut self, cx: &mut Cx<'_>, stream: u32) {
        let Some(call) = self.conn().server.call(stream) else { return };
        if call.ended && call.renewing == 0 {
            if !self.conn().web.contains_key(&stream) {
                self.send_data(cx, stream, |_| {}); // Sends the headers if they are still missing.
            }
            self.end(cx, stream);
        }
    }
}
