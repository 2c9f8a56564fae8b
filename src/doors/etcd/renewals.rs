//! Batches lease renewals and replicates them through the log.
//!
//! Every later leader therefore knows each acknowledged renewal, and a deposed leader cannot acknowledge one. A command holds all
//! renewals that the lane has received since the previous command. On an idle lane, a renewal is proposed at once.

use std::collections::VecDeque;

use quorate_base::{ConnId, Nanos};
use quorate_door::{Crowd, Cx, Outcome, Write};
use quorate_realms::kv::ops;
use quorate_realms::reply::{Reply, Status};
use quorate_state::RealmId;
use quorate_wire::protobuf::put_number;

use super::grpc::{self, TIMED_OUT};
use super::records::{Header, put_lease};
use super::session::Session;

/// The minimum interval between two commands.
const PAUSE: Nanos = Nanos(40_000_000);

#[derive(Clone, Copy, Debug)]
struct Renewal {
    lease: u64,
    user: u32,
    conn: ConnId,
    stream: u32,
}

#[derive(Debug, Default)]
pub struct Renewals {
    next: Vec<Renewal>,
    /// The batches of the pending commands, oldest first.
    asked: VecDeque<Vec<Renewal>>,
    /// The earliest time for the next command.
    rest: Nanos,
}

impl Renewals {
    /// Adds a renewal on behalf of `user` to the next batch.
    pub fn ask(&mut self, conn: ConnId, stream: u32, lease: u64, user: u32) {
        self.next.push(Renewal { lease, user, conn, stream });
    }

    /// When the next command is due.
    pub fn due(&self) -> Nanos {
        if self.next.is_empty() { Nanos::MAX } else { self.rest }
    }

    pub fn write(&mut self, cx: &mut Cx<'_>) {
        let all = std::mem::take(&mut self.next);
        cx.write(&write(ops::RENEW), 0, |out| {
            for Renewal { lease, user, .. } in &all {
                out.extend_from_slice(&lease.to_le_bytes());
                out.extend_from_slice(&u64::from(*user).to_le_bytes());
            }
        });
        self.asked.push_back(all);
        self.rest = cx.now.plus(PAUSE);
    }

    pub fn on_outcome(&mut self, outcome: Outcome<'_>, crowd: &mut impl Crowd<Session>) {
        let all = self.asked.pop_front().unwrap_or_default();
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
            crowd.visit(conn, |session, cx| session.say_renewed(cx, stream, lease, revision, ttl_s));
        }
    }
}

impl Session {
    /// Responds to a renewal. `ttl_s` is 0 if the lease does not exist, and `None` if the outcome is unknown.
    pub fn say_renewed(
        &mut self,
        cx: &mut Cx<'_>,
        stream: u32,
        lease: u64,
        revision: u64,
        ttl_s: Option<u64>,
    ) {
        let Some(call) = self.grpc().server.call(stream) else { return };
        call.renewing = call.renewing.saturating_sub(1);
        let Some(ttl_s) = ttl_s else { return self.refuse(cx, stream, &TIMED_OUT) };
        if ttl_s == ops::DENIED {
            let is_nobody = call.user == 0;
            return self.refuse(cx, stream, if is_nobody { &grpc::USER_EMPTY } else { &grpc::DENIED });
        }
        let header = Header::of(cx.standing());
        self.say(cx, stream, |out| {
            header.put(out, revision);
            put_lease(out, lease);
            put_number(out, 3, ttl_s);
        });
        self.end_renewals(cx, stream);
    }

    /// Ends a keep-alive stream once the client has half-closed it and all renewals are answered.
    pub(super) fn end_renewals(&mut self, cx: &mut Cx<'_>, stream: u32) {
        let Some(call) = self.grpc().server.call(stream) else { return };
        if call.ended && call.renewing == 0 {
            if !self.grpc().web.contains_key(&stream) {
                self.say_content(cx, stream, |_| {}); // Sends the headers if they are still missing.
            }
            self.end(cx, stream);
        }
    }
}

/// A command for the `kv` realm that requires this door's feature level.
pub fn write(kind: u8) -> Write {
    Write { realm: RealmId::Kv, kind, feature: super::LEVEL, principal: 0, session: 0, request: 0 }
}
