//! The exactly-once session that a connection's writes belong to.
//!
//! A client may disconnect while its session is being opened. The outcome of the `OPEN_SESSION`
//! command therefore goes to the door instead of the connection. The door closes the new session if
//! the client is gone.

use quorate_api::core;
use quorate_api::door::{Cx, Outcome, SessionAccess, WriteHeader};
use quorate_base::{ConnId, Nanos};
use quorate_frames::OpenSession;
use quorate_frames::reply::{Reply, Status};
use quorate_kv::ops::{ArchivedOp, ArchivedStep, ArchivedWrite, flag};
use quorate_tables::RealmId;

use super::rejection::Rejection;
use super::session::Session;
use super::sessions::Reservation;
use super::wire::{self, ErrorCode};
use super::{DOOR_ID, Native};

/// The token of the door's own writes that open a session. Writes that close a session carry
/// `CLOSE_TOKEN`.
pub const OPEN_TOKEN: u64 = 1;
const CLOSE_TOKEN: u64 = 0;

/// A session that is being opened.
#[derive(Debug)]
pub struct PendingOpen {
    conn: ConnId,
    request_id: u64,
    remote_ip: std::net::IpAddr,
}

impl Session {
    /// Attaches the connection to this exactly-once session, or detaches it if `session_id` is 0.
    /// The first write reveals whether the session still exists. The door keeps the session alive
    /// while the connection is open, without heartbeats from the client.
    pub(super) fn attach(&mut self, door: &Native, cx: &mut Cx<'_>, session_id: u64, ttl_ms: u32) {
        door.sessions.detach(self.session_id, self.ttl, cx.now);
        door.sessions.attach(session_id);
        self.session_id = session_id;
        self.ttl = clamp_ttl(ttl_ms);
        self.set_alarm(cx);
    }

    pub(super) fn on_open(
        &mut self,
        door: &mut Native,
        cx: &mut Cx<'_>,
        request_id: u64,
        body: &[u8],
    ) -> Result<(), Rejection> {
        OpenSession::decode(body).ok_or(ErrorCode::Malformed)?;

        let pending_count = door.pending_opens.len();
        let limit = door.sessions.current_limit(door.sessions_max, cx.memory_use(), pending_count);
        match door.sessions.reserve(self.remote_ip, limit, cx.now) {
            Reservation::Granted => {}
            Reservation::Evict(idle_session) => close_session(cx, idle_session),
            Reservation::LimitReached => return Err(Status::TooManySessions.into()),
        }
        cx.write_for_door(DOOR_ID, &core_header(core::OPEN_SESSION), OPEN_TOKEN, |out| {
            out.extend_from_slice(body)
        });
        door.pending_opens.push_back(PendingOpen {
            conn: cx.conn,
            request_id,
            remote_ip: self.remote_ip,
        });
        Ok(())
    }

    pub(super) fn on_close(
        &mut self,
        door: &Native,
        cx: &mut Cx<'_>,
        request_id: u64,
        body: &[u8],
    ) -> Result<(), Rejection> {
        let session = wire::decode_u64(body).ok_or(ErrorCode::Malformed)?;
        if session != self.session_id || session == 0 {
            return Err(ErrorCode::NoSession.into());
        }
        door.sessions.on_closed(session);
        self.session_id = 0;
        self.set_alarm(cx);
        cx.write(&core_header(core::CLOSE_SESSION), request_id, |payload| {
            payload.extend_from_slice(body)
        });
        Ok(())
    }
}

impl Native {
    /// Handles the outcome of the oldest pending `OPEN_SESSION` command.
    pub(super) fn on_opened(
        &mut self,
        outcome: Outcome<'_>,
        sessions: &mut impl SessionAccess<Session>,
    ) {
        let Some(PendingOpen { conn, request_id, remote_ip }) = self.pending_opens.pop_front()
        else {
            return;
        };
        let new_session = parse_open_reply(outcome);
        match new_session {
            Some((id, ttl_ms)) => {
                self.sessions.on_opened(remote_ip, id, clamp_ttl(ttl_ms), self.now)
            }
            None => self.sessions.cancel_reservation(remote_ip),
        }
        let is_connected = sessions.with_session(conn, |session, cx| {
            if let Some((id, ttl_ms)) = new_session {
                session.attach(self, cx, id, ttl_ms);
                session.is_resumed = false;
            }
            session.on_outcome(cx, request_id, outcome);
        });
        if let Some((id, _)) = new_session.filter(|_| !is_connected) {
            self.sessions.on_closed(id);
            sessions.with_door_context(|cx| close_session(cx, id));
        }
    }
}

/// Whether the result of a write may contain keys or values.
pub(super) fn may_return_records(write: &ArchivedWrite) -> bool {
    let wants_previous = |flags: u16| flags & flag::PREV_KV != 0;
    let is_reading_step = |step: &ArchivedStep| match step {
        ArchivedStep::Put(put) => wants_previous(put.flags.to_native()),
        ArchivedStep::Delete(delete) => wants_previous(delete.flags.to_native()),
        ArchivedStep::Range(_) => true,
        ArchivedStep::Node(_) => false,
    };

    write.ops.iter().any(|op| match op {
        ArchivedOp::Put(put) => wants_previous(put.flags.to_native()),
        ArchivedOp::Delete(delete) => wants_previous(delete.flags.to_native()),
        ArchivedOp::Txn(txn) => txn
            .nodes
            .iter()
            .flat_map(|node| node.then.iter().chain(node.otherwise.iter()))
            .any(is_reading_step),
        ArchivedOp::Grant(_) | ArchivedOp::Revoke { .. } | ArchivedOp::Compact { .. } => false,
    })
}

/// Returns the new session's id and its TTL in milliseconds, or `None` if the command failed or its
/// outcome is unknown.
fn parse_open_reply(outcome: Outcome<'_>) -> Option<(u64, u32)> {
    let body =
        outcome.reply().and_then(Reply::parse).filter(|reply| reply.status == Status::Ok)?.body;
    let (id, open_bytes) = body.split_first_chunk::<8>()?;
    Some((u64::from_le_bytes(*id), OpenSession::decode(open_bytes)?.ttl_ms))
}

/// Closes a session without a request from its client.
fn close_session(cx: &mut Cx<'_>, id: u64) {
    cx.write_for_door(DOOR_ID, &core_header(core::CLOSE_SESSION), CLOSE_TOKEN, |out| {
        out.extend(id.to_le_bytes())
    });
}

fn clamp_ttl(ttl_ms: u32) -> Nanos {
    Nanos::from_millis(u64::from(ttl_ms.clamp(core::TTL_MS_MIN, core::TTL_MS_MAX)))
}

pub(super) fn core_header(kind: u8) -> WriteHeader {
    WriteHeader::new(RealmId::CORE, kind)
}
