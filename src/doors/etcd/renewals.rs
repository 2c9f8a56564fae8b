//! Leases that their holders keep alive: renewed through the log, many with one command.
//!
//! So a renewal that was acknowledged is known to every later leader, and none is acknowledged by a leader that was
//! deposed. A command holds the renewals of all connections that have come since the last one; a lone one goes at once.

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

/// Between two commands at the least.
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
    /// In commands that are under way, the oldest first.
    asked: VecDeque<Vec<Renewal>>,
    /// Not before this.
    rest: Nanos,
}

impl Renewals {
    /// On behalf of `user`.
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
    /// A renewal has come through, or not. `ttl_s`: 0 if the lease is gone, `None` if nobody can tell.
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

    /// Once its client has said all and has all answers, a stream of renewals is over.
    pub(super) fn end_renewals(&mut self, cx: &mut Cx<'_>, stream: u32) {
        let Some(call) = self.grpc().server.call(stream) else { return };
        if call.ended && call.renewing == 0 {
            if !self.grpc().web.contains_key(&stream) {
                self.say_content(cx, stream, |_| {}); // Its headers, if nothing was said yet.
            }
            self.end(cx, stream);
        }
    }
}

/// A command of the realm that needs what this door needs.
pub fn write(kind: u8) -> Write {
    Write { realm: RealmId::Kv, kind, feature: super::LEVEL, principal: 0, session: 0, request: 0 }
}
