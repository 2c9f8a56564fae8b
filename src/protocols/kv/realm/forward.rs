//! Forwards requests while the source system of a move is the primary. The realm checks the
//! permissions of a client's write or linearizable read, but does not execute it. The reply has the
//! status `Moved` and repeats the request, so that the door can send it to the source.

use quorate_api::Effects;
use quorate_frames::reply::{self, Status};
use quorate_tables::Command;

use super::Kv;
use super::auth::INTERNAL_USER;
use super::ops::{ArchivedQuery, Query};

/// The `ForwardedRequest::kind` of a query.
pub const QUERY: u8 = 0;

/// The body of a reply with the status `Moved`: `kind u8 | is_auth_enabled u8 | user u32 |
/// payload`.
#[derive(Clone, Copy, Debug)]
pub struct ForwardedRequest<'a> {
    /// The kind of the command, or `QUERY`.
    pub kind: u8,
    /// Whether authentication was enabled when the request was authorized.
    pub is_auth_enabled: bool,
    pub user: u32,
    pub payload: &'a [u8],
}

impl<'a> ForwardedRequest<'a> {
    pub fn parse(body: &'a [u8]) -> Option<ForwardedRequest<'a>> {
        let (&[kind, is_auth_enabled, user @ ..], payload) = body.split_first_chunk::<6>()?;
        Some(ForwardedRequest {
            kind,
            is_auth_enabled: is_auth_enabled != 0,
            user: u32::from_le_bytes(user),
            payload,
        })
    }

    pub fn write(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&[self.kind, self.is_auth_enabled.into()]);
        out.extend_from_slice(&self.user.to_le_bytes());
        out.extend_from_slice(self.payload);
    }
}

impl Kv {
    pub(super) fn write_forward_reply(
        &self,
        kind: u8,
        user: u32,
        payload: &[u8],
        out: &mut Vec<u8>,
    ) {
        let start = reply::begin(out);
        ForwardedRequest { kind, is_auth_enabled: self.auth.is_enabled(), user, payload }
            .write(out);
        reply::finish(out, start, Status::Moved, 0, self.store.revision);
    }

    /// Rejects a command that consists of one operation. If the status is `Moved` and the command
    /// has no session, the reply repeats the request so that the door can forward it.
    pub(super) fn reject_command(
        &self,
        command: &Command<'_>,
        status: Status,
        effects: &mut Effects,
    ) {
        let envelope = &command.envelope;
        match status == Status::Moved && envelope.session == 0 && effects.needs_reply() {
            true => self.write_forward_reply(
                envelope.kind,
                envelope.principal,
                command.payload,
                &mut effects.reply,
            ),
            false => reply::write_status(&mut effects.reply, status, self.store.revision),
        }
    }

    /// If the source system must serve the query, writes a reply with the status `Moved` and
    /// returns true. The source serves linearizable queries and queries for a lease's remaining
    /// time.
    #[inline]
    pub(super) fn try_forward_query(
        &self,
        user: u32,
        is_linearizable: bool,
        query: &[u8],
        out: &mut Vec<u8>,
    ) -> bool {
        if !self.move_state.is_following() || user == INTERNAL_USER {
            return false;
        }

        let names_lease = || match Query::open(query) {
            Some(ArchivedQuery::Lease { lease, .. }) => *lease != 0,
            _ => false,
        };
        let should_forward = is_linearizable || names_lease();
        if should_forward {
            self.write_forward_reply(QUERY, user, query, out);
        }
        should_forward
    }
}
