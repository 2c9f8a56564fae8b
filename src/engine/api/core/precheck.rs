//! Encodes the query that asks whether a command may be logged.
//!
//! The result of a precheck may hold a password hash, so clients must not be able to request a
//! precheck. A precheck is therefore a query of the `core` realm, because clients cannot choose the
//! bytes of such queries.
//!
//! ```text
//! 0 `p` | 1 realm u8 | 2 kind u8 | 3 user u64 | 11 session u64 | 19 request u64 | 27 payload
//! ```

use quorate_tables::{Command, Envelope, RealmId};

const PRECHECK: u8 = b'p';
const HEADER_BYTES: usize = 27;

pub fn write_query(command: &Command<'_>, out: &mut Vec<u8>) {
    let Envelope { realm, kind, principal, session, request, .. } = command.envelope;
    let words = [principal.into(), session, request].map(u64::to_le_bytes);

    out.extend_from_slice(&[PRECHECK, realm.0, kind]);
    out.extend_from_slice(words.as_flattened());
    out.extend_from_slice(command.payload);
}

/// Returns the command to check, if the query is a precheck.
#[inline]
pub fn decode_query(realm: RealmId, query: &[u8]) -> Option<Command<'_>> {
    if realm != RealmId::CORE {
        return None;
    }

    let (header, payload) = query.split_first_chunk::<HEADER_BYTES>()?;
    let &[PRECHECK, realm, kind, ref words @ ..] = header else { return None };
    let (words, _) = words.as_chunks();

    let envelope = Envelope {
        realm: RealmId(realm),
        kind,
        principal: u64::from_le_bytes(words[0]) as u32,
        session: u64::from_le_bytes(words[1]),
        request: u64::from_le_bytes(words[2]),
        ..Envelope::default()
    };
    Some(Command { envelope, payload })
}
