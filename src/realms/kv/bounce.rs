//! While the old system of a move leads, a client's write or linearizable read is checked for its permissions and then
//! *bounced*: the reply has the status `Moved` and repeats the request, so that the door can pass it on.

use quorate_base::planted::{self, Bug};
use quorate_state::Command;

use super::Kv;
use super::auth::ITSELF;
use super::ops::{ArchivedQuery, Query};
use crate::Effects;
use crate::reply::{self, Status};

/// The kind of a bounced query.
pub const QUERY: u8 = 0;

/// The body of a reply with the status `Moved`: `kind u8 | is_guarded u8 | user u32 | payload`.
#[derive(Clone, Copy, Debug)]
pub struct Bounced<'a> {
    /// The kind of the command, or `QUERY`.
    pub kind: u8,
    /// Authentication was on when the request was permitted.
    pub is_guarded: bool,
    pub user: u32,
    pub payload: &'a [u8],
}

impl<'a> Bounced<'a> {
    pub fn open(body: &'a [u8]) -> Option<Bounced<'a>> {
        let (&[kind, is_guarded, user @ ..], payload) = body.split_first_chunk::<6>()?;
        Some(Bounced { kind, is_guarded: is_guarded != 0, user: u32::from_le_bytes(user), payload })
    }

    pub fn write(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&[self.kind, self.is_guarded.into()]);
        out.extend_from_slice(&self.user.to_le_bytes());
        out.extend_from_slice(self.payload);
    }
}

impl Kv {
    pub(super) fn bounce(&self, kind: u8, user: u32, payload: &[u8], out: &mut Vec<u8>) {
        let start = reply::begin(out);
        Bounced { kind, is_guarded: self.auth.is_on(), user, payload }.write(out);
        reply::finish(out, start, Status::Moved, 0, self.store.revision);
    }

    /// Refuses a command that consists of one operation.
    pub(super) fn refuse_whole(&self, command: &Command<'_>, status: Status, effects: &mut Effects) {
        let envelope = &command.envelope;
        match status == Status::Moved && envelope.session == 0 && effects.is_wanted() {
            true => self.bounce(envelope.kind, envelope.principal, command.payload, &mut effects.reply),
            false => reply::bare(&mut effects.reply, status, self.store.revision),
        }
    }

    /// Bounces a query that needs the old system: a linearizable one, or one for the time that a lease has left.
    #[inline]
    pub fn bounces(&self, user: u32, is_linear: bool, query: &[u8], out: &mut Vec<u8>) -> bool {
        if !self.source.follows() || user == ITSELF || planted::is(Bug::ReadTheCopy) {
            return false;
        }
        let bounces = is_linear
            || matches!(Query::open(query), Some(ArchivedQuery::Lease { lease, .. }) if *lease != 0);
        if bounces {
            self.bounce(QUERY, user, query, out);
        }
        bounces
    }
}
