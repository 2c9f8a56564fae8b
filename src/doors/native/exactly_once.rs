//! The exactly-once session that a connection's writes belong to.
//!
//! A client may disconnect while its session is being opened. The outcome of the opening command therefore goes to the door,
//! which closes the session in that case.

use quorate_base::{ConnId, Nanos};
use quorate_door::{Crowd, Cx, Outcome, Write};
use quorate_realms::core::{self, Open};
use quorate_realms::reply::{Reply, Status};
use quorate_state::RealmId;

use super::Native;
use super::session::{Refusal, Session};
use super::sessions::Room;
use super::wire::{self, Fault};

/// Tokens of the door's own writes: one opens a session, another ends one.
pub const OPENED: u64 = 1;
const ENDED: u64 = 0;

/// A session that is being opened.
#[derive(Debug)]
pub struct Opening {
    conn: ConnId,
    request: u64,
    from: std::net::IpAddr,
}

impl Session {
    /// Attaches the connection to this exactly-once session, or to none if `client` is 0. The first write reveals whether the
    /// session still exists. The door keeps the session alive while the connection is open, without heartbeats from the client.
    pub(super) fn join(&mut self, door: &Native, cx: &mut Cx<'_>, client: u64, ttl_ms: u32) {
        door.sessions.leave(self.client, self.ttl, cx.now);
        door.sessions.join(client);
        self.client = client;
        self.ttl = span(ttl_ms);
        self.set_alarm(cx);
    }

    pub(super) fn on_open(
        &mut self,
        door: &mut Native,
        cx: &mut Cx<'_>,
        request: u64,
        body: &[u8],
    ) -> Result<(), Refusal> {
        Open::decode(body).ok_or(Fault::Malformed)?;
        match door.sessions.open(self.from, door.sessions_max, cx.now) {
            Room::Free => {}
            Room::Of(unused) => end(cx, unused),
            Room::None => return Err(Status::TooManySessions.into()),
        }
        cx.write_for_door::<Session>(&core_write(core::OPEN), OPENED, |out| out.extend_from_slice(body));
        door.opening.push_back(Opening { conn: cx.conn, request, from: self.from });
        Ok(())
    }

    pub(super) fn on_close(
        &mut self,
        door: &Native,
        cx: &mut Cx<'_>,
        request: u64,
        body: &[u8],
    ) -> Result<(), Refusal> {
        let session = wire::number(body).ok_or(Fault::Malformed)?;
        if session != self.client || session == 0 {
            return Err(Fault::NoSession.into());
        }
        door.sessions.closed(session);
        self.client = 0;
        self.set_alarm(cx);
        cx.write(&core_write(core::CLOSE), request, |payload| payload.extend_from_slice(body));
        Ok(())
    }
}

impl Native {
    /// Handles the outcome of the oldest pending command that opens a session.
    pub(super) fn on_opened(&mut self, outcome: Outcome<'_>, crowd: &mut impl Crowd<Session>) {
        let Some(Opening { conn, request, from }) = self.opening.pop_front() else { return };
        let opened = opened(outcome);
        match opened {
            Some((id, ttl_ms)) => self.sessions.opened(from, id, span(ttl_ms), self.now),
            None => self.sessions.failed(from),
        }
        let is_heard = crowd.visit(conn, |session, cx| {
            if let Some((id, ttl_ms)) = opened {
                session.join(self, cx, id, ttl_ms);
                session.is_resumed = false;
            }
            session.on_outcome(cx, request, outcome);
        });
        if let Some((id, _)) = opened.filter(|_| !is_heard) {
            self.sessions.closed(id);
            crowd.speak(|cx| end(cx, id));
        }
    }
}

/// The new session's id and TTL, if it was opened.
fn opened(outcome: Outcome<'_>) -> Option<(u64, u32)> {
    let Outcome::Done { mut reply, .. } = outcome else { return None };
    let body = Reply::take(&mut reply).filter(|reply| reply.status == Status::Ok)?.body;
    let (id, open) = body.split_first_chunk::<8>()?;
    Some((u64::from_le_bytes(*id), Open::decode(open)?.ttl_ms))
}

/// Closes a session on the door's own initiative.
fn end(cx: &mut Cx<'_>, id: u64) {
    cx.write_for_door::<Session>(&core_write(core::CLOSE), ENDED, |out| {
        out.extend_from_slice(&id.to_le_bytes());
    });
}

fn span(ttl_ms: u32) -> Nanos {
    Nanos::from_millis(u64::from(ttl_ms.clamp(core::TTL_MS_MIN, core::TTL_MS_MAX)))
}

pub(super) fn core_write(kind: u8) -> Write {
    Write { realm: RealmId::Core, kind, feature: 0, principal: 0, session: 0, request: 0 }
}
