//! Checks the permission for a command of the `kv` or `core` realm before it is logged.
//! `tree::precheck` checks the commands of the tree realm.
//!
//! The result of a precheck may hold a password hash, so clients must not be able to request a
//! precheck. A precheck is therefore a query of the `core` realm, because clients cannot choose the
//! bytes of such queries.

use quorate_tables::{Command, Envelope, RealmId};

use crate::core::{self, RequestState};
use crate::{Machine, QueryBudget, Status, reply};

/// The first byte of a precheck query. `write_query` shows the fields that follow it.
const PRECHECK: u8 = b'p';

/// The result of a precheck.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PrecheckResult<'a> {
    /// The command must not be logged. The field holds its reply.
    Reply(&'a [u8]),
    /// The command may be logged.
    Permitted,
    /// The command may be logged, and its user may write at least one key as long as users and
    /// roles stay at `auth_revision`.
    Writer { auth_revision: u64 },
}

impl PrecheckResult<'_> {
    fn write(self, out: &mut Vec<u8>) {
        match self {
            PrecheckResult::Reply(reply) => out.extend([0].iter().chain(reply)),
            PrecheckResult::Permitted => out.push(1),
            PrecheckResult::Writer { auth_revision } => {
                out.extend([2].iter().chain(&auth_revision.to_le_bytes()))
            }
        }
    }

    pub fn decode(response: &[u8]) -> Option<PrecheckResult<'_>> {
        match response.split_first()? {
            (0, reply) => Some(PrecheckResult::Reply(reply)),
            (1, _) => Some(PrecheckResult::Permitted),
            (_, revision_bytes) => Some(PrecheckResult::Writer {
                auth_revision: u64::from_le_bytes(revision_bytes.try_into().ok()?),
            }),
        }
    }
}

pub fn write_query(command: &Command<'_>, out: &mut Vec<u8>) {
    let Envelope { realm, kind, principal, session, request, .. } = command.envelope;
    out.extend_from_slice(&[PRECHECK, realm, kind]);
    out.extend_from_slice(
        [principal.into(), session, request].map(u64::to_le_bytes).as_flattened(),
    );
    out.extend_from_slice(command.payload);
}

/// Returns the command to check, if the query is a precheck.
#[inline]
pub(crate) fn decode_query(realm: u8, query: &[u8]) -> Option<Command<'_>> {
    if realm != RealmId::Core as u8 {
        return None;
    }
    let (&[PRECHECK, realm, kind, ref words @ ..], payload) = query.split_first_chunk::<27>()?
    else {
        return None;
    };
    let [user, session, request] =
        [0, 1, 2].map(|index| u64::from_le_bytes(words.as_chunks().0[index]));
    let envelope =
        Envelope { realm, kind, principal: user as u32, session, request, ..Envelope::default() };
    Some(Command { envelope, payload })
}

impl Machine {
    pub(crate) fn precheck(
        &self,
        command: &Command<'_>,
        query_budget: &mut QueryBudget,
        out: &mut Vec<u8>,
    ) {
        let Envelope { realm, kind, session, request, .. } = command.envelope;
        let kv = self.kv();
        let mut buffer = Vec::new();
        query_budget.spend(2 + command.payload.len() / 64, 0);
        let is_core = realm == RealmId::Core as u8;
        let result = match self.core().find_request(session, request) {
            _ if !is_core && session == 0 => kv.precheck(command, query_budget, &mut buffer),
            _ if !kv.is_auth_enabled() => Ok(PrecheckResult::Permitted),
            // Exactly-once sessions have no user, so clients cannot open such sessions while
            // authentication is enabled.
            _ if session == 0 => Err(Status::UserEmpty),
            RequestState::Rejected(Status::SessionExpired) => Err(Status::SessionExpired),
            _ if is_core && kind == core::CLOSE_SESSION => Ok(PrecheckResult::Permitted),
            RequestState::Cached(result) => Ok(PrecheckResult::Reply(result)),
            RequestState::Rejected(status) => Err(status),
            RequestState::New => Err(Status::UserEmpty),
        };
        match result {
            Ok(response) => response.write(out),
            Err(status) => {
                buffer.clear();
                reply::write_status(&mut buffer, status, 0);
                PrecheckResult::Reply(&buffer).write(out);
            }
        }
    }
}
