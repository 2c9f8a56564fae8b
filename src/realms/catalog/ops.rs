//! The catalog's operations, and their encoding in commands and replies.
//!
//! A `WRITE` holds a sequence of operations. If any fails, all are rolled back: the reply has the flag `REFUSED`, and its body
//! holds the number and error text of each failed operation. An unmet condition only sets `NOT_DONE`. With the flag `REPORTS`,
//! unmet conditions are failures too, and a successful reply holds the results: see `Found`.
//!
//! Commands carry a token's id. Only the command that creates a token contains its secret.

use super::fields::{Fields, PutFields};
use super::grants::Kind;
use super::records::{Check, Coordinate, Entry, Event, Grant, Id, Node, Query, Service, Session, Setting};
use super::rights::By;

/// Payload: `flags u8`, the caller (see `By`), then operations.
pub const WRITE: u8 = 1;
/// Renews sessions. The payload has a caller and an id for each. The reply has a tag for each: 0 if the session does not exist, 1
/// followed by its record, or 2 followed by a permission error.
pub const RENEW: u8 = 2;
/// The leader expires a session or token. Payload: its id and the time of its last renewal. A later renewal voids the command.
pub const EXPIRE: u8 = 3;

/// Stages a slice of a restore. Payload: the restore's id, the slice's number, operations. Slice 0 starts a new restore. The
/// reply has `NOT_DONE` if another restore has taken over.
pub const STAGE: u8 = 12;
/// The slice number that aborts a restore and discards its slices.
pub const GIVEN_UP: u64 = u64::MAX;
/// Replaces the catalog with the staged operations. Payload: the restore's id and the snapshot's highest index.
pub const RESTORE: u8 = 13;
/// The leader deletes the keys whose TTL has expired.
pub const FADE: u8 = 14;
/// The leader reports a missed heartbeat: see `beats`.
pub const MISSED: u8 = 8;

/// Flags of `WRITE`.
pub const REPORTS: u8 = 1;

/// Flags of a reply.
pub const NOT_DONE: u16 = 1;
pub const REFUSED: u16 = 2;
/// The transaction took effect, but its results were too large. From `LIMITS_LEVEL` on, such a transaction fails instead.
pub const RESULTS_DROPPED: u16 = 4;

/// The action on a record. `Cas` and `DeleteCas` take the expected index from the record's `modify`. For `Cas`, 0 means that the
/// record must not exist.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Verb {
    Get,
    Set,
    Cas,
    Delete,
    DeleteCas,
    // The remaining verbs apply only to keys.
    DeleteTree,
    Lock,
    Unlock,
    GetOrEmpty,
    GetTree,
    CheckSession,
    CheckIndex,
    CheckNotExists,
}

const VERBS: [Verb; 13] = [
    Verb::Get,
    Verb::Set,
    Verb::Cas,
    Verb::Delete,
    Verb::DeleteCas,
    Verb::DeleteTree,
    Verb::Lock,
    Verb::Unlock,
    Verb::GetOrEmpty,
    Verb::GetTree,
    Verb::CheckSession,
    Verb::CheckIndex,
    Verb::CheckNotExists,
];

impl Verb {
    pub fn reads_only(self) -> bool {
        use Verb::*;
        matches!(self, Get | GetOrEmpty | GetTree | CheckSession | CheckIndex | CheckNotExists)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Op<'a> {
    Key(Verb, &'a [u8], Entry<'a>),
    Node(Verb, Node<'a>),
    /// Acts on a service of the named node.
    Service(Verb, &'a str, Service<'a>),
    Check(Verb, &'a str, Check<'a>),
    /// Updates only a check's status and output.
    Status(&'a str, Check<'a>),
    /// Starts the heartbeat timer of the server on this node: see `beats`.
    Lives(&'a str),
    /// A probe result: server, node and check. It is ignored unless the server owns the check: see `owners`.
    Probed(&'a str, &'a str, Check<'a>),
    Open(Id, Session<'a>),
    End(Id),
    /// Sets a node's network coordinate.
    Locate(Coordinate<'a>),
    /// `Set` creates a prepared query, `Cas` updates one, and `Delete` removes one.
    Query(Verb, Id, Query<'a>),
    Fire(Event<'a>),
    Setting(Verb, Setting<'a>),
    /// Sets the create and modify indexes for the following operations of a restore.
    At(u64, u64),
    /// Gives a key a TTL in nanoseconds, if all earlier conditions held. The next write of the key clears it.
    Fades(&'a [u8], u64),
    /// Registers a client's host with its `serfHealth` check, unless it has a node. This needs no permission of its own.
    Host(Node<'a>, Check<'a>),
    /// `Cas` creates a policy, role or token, and `Set` updates one. A token keeps its secret.
    Grant(Verb, Kind, Id, Grant<'a>),
    /// Creates a management token, if the number is the index of the last bootstrap.
    Bootstrap(u64, Id, Grant<'a>),
}

const KEY: u8 = 1;
const NODE: u8 = 2;
const SERVICE: u8 = 3;
const CHECK: u8 = 4;
const STATUS: u8 = 5;
const OPEN: u8 = 6;
const END: u8 = 7;
const LOCATE: u8 = 20;
const QUERY: u8 = 21;
const FIRE: u8 = 22;
const SETTING: u8 = 23;
const AT: u8 = 24;
const FADES: u8 = 25;
const HOST: u8 = 8;
const GRANT: u8 = 9;
const BOOTSTRAP: u8 = 10;
const LIVES: u8 = 16;
const PROBED: u8 = 17;

impl<'a> Op<'a> {
    pub fn take(fields: &mut Fields<'a>) -> Option<Op<'a>> {
        let kind = fields.byte()?;
        let verb = |fields: &mut Fields<'a>| VERBS.get(usize::from(fields.byte()?)).copied();
        Some(match kind {
            KEY => Op::Key(verb(fields)?, fields.bytes()?, Entry::open(fields.bytes()?)?),
            NODE => Op::Node(verb(fields)?, Node::take(fields)?),
            SERVICE => Op::Service(verb(fields)?, fields.text()?, Service::take(fields)?),
            CHECK => Op::Check(verb(fields)?, fields.text()?, Check::take(fields)?),
            STATUS => Op::Status(fields.text()?, Check::take(fields)?),
            OPEN => Op::Open(fields.array()?, Session::take(fields)?),
            END => Op::End(fields.array()?),
            LOCATE => Op::Locate(Coordinate::take(fields)?),
            QUERY => Op::Query(verb(fields)?, fields.array()?, Query::take(fields)?),
            FIRE => Op::Fire(Event::take(fields)?),
            SETTING => Op::Setting(verb(fields)?, Setting::take(fields)?),
            AT => Op::At(fields.number()?, fields.number()?),
            FADES => Op::Fades(fields.bytes()?, fields.number()?),
            HOST => Op::Host(Node::take(fields)?, Check::take(fields)?),
            GRANT => Op::Grant(verb(fields)?, Kind::take(fields)?, fields.array()?, Grant::take(fields)?),
            BOOTSTRAP => Op::Bootstrap(fields.number()?, fields.array()?, Grant::take(fields)?),
            LIVES => Op::Lives(fields.text()?),
            PROBED => Op::Probed(fields.text()?, fields.text()?, Check::take(fields)?),
            _ => return None,
        })
    }

    pub fn write(&self, out: &mut Vec<u8>) {
        match self {
            Op::Key(verb, key, entry) => {
                out.extend([KEY, *verb as u8]);
                out.put_bytes(key);
                put_entry(entry, out);
            }
            Op::Node(verb, node) => {
                out.extend([NODE, *verb as u8]);
                node.write(out);
            }
            Op::Service(verb, node, service) => {
                out.extend([SERVICE, *verb as u8]);
                out.put_text(node);
                service.write(out);
            }
            Op::Check(verb, node, check) => {
                out.extend([CHECK, *verb as u8]);
                out.put_text(node);
                check.write(out);
            }
            Op::Status(node, check) => {
                out.push(STATUS);
                out.put_text(node);
                check.write(out);
            }
            Op::Open(id, session) => {
                out.push(OPEN);
                out.extend_from_slice(id);
                session.write(out);
            }
            Op::End(id) => {
                out.push(END);
                out.extend_from_slice(id);
            }
            Op::Locate(coordinate) => {
                out.push(LOCATE);
                coordinate.write(out);
            }
            Op::Query(verb, id, query) => {
                out.extend([QUERY, *verb as u8]);
                out.extend_from_slice(id);
                query.write(out);
            }
            Op::Fire(event) => {
                out.push(FIRE);
                event.write(out);
            }
            Op::Setting(verb, setting) => {
                out.extend([SETTING, *verb as u8]);
                setting.write(out);
            }
            Op::At(create, modify) => {
                out.push(AT);
                out.put_number(*create);
                out.put_number(*modify);
            }
            Op::Fades(key, span) => {
                out.push(FADES);
                out.put_bytes(key);
                out.put_number(*span);
            }
            Op::Host(node, check) => {
                out.push(HOST);
                node.write(out);
                check.write(out);
            }
            Op::Grant(verb, kind, id, grant) => {
                out.extend([GRANT, *verb as u8, *kind as u8]);
                out.extend_from_slice(id);
                grant.write(out);
            }
            Op::Bootstrap(last, id, grant) => {
                out.push(BOOTSTRAP);
                out.put_number(*last);
                out.extend_from_slice(id);
                grant.write(out);
            }
            Op::Lives(node) => {
                out.push(LIVES);
                out.put_text(node);
            }
            Op::Probed(by, node, check) => {
                out.push(PROBED);
                out.put_text(by);
                out.put_text(node);
                check.write(out);
            }
        }
    }

    pub fn reads_only(&self) -> bool {
        match self {
            Op::Key(verb, ..) | Op::Node(verb, _) | Op::Service(verb, ..) | Op::Check(verb, ..) => {
                verb.reads_only()
            }
            _ => false,
        }
    }

    /// Whether the operation can make the state larger.
    fn adds(&self) -> bool {
        match self {
            Op::Key(verb, ..)
            | Op::Node(verb, _)
            | Op::Service(verb, ..)
            | Op::Check(verb, ..)
            | Op::Grant(verb, ..) => matches!(verb, Verb::Set | Verb::Cas | Verb::Lock | Verb::Unlock),
            Op::Query(verb, ..) => *verb != Verb::Delete,
            Op::Status(..) | Op::Open(..) | Op::Host(..) | Op::Bootstrap(..) => true,
            Op::Locate(_) | Op::Fire(_) | Op::Setting(..) => true,
            Op::Lives(_) | Op::Probed(..) => true,
            Op::End(_) | Op::At(..) | Op::Fades(..) => false,
        }
    }
}

/// Decodes the header of a `WRITE`: its flags and its caller.
pub fn take_head(fields: &mut Fields<'_>) -> Option<(u8, Option<By>)> {
    Some((fields.byte()?, By::take(fields)?))
}

/// Appends the error of the `nth` operation to the body of a reply.
pub fn put_error(out: &mut Vec<u8>, nth: u32, error: &str) {
    out.extend_from_slice(&nth.to_le_bytes());
    out.put_text(error);
}

/// The number of replies owed if this command is refused for lack of space. 0 if it cannot grow the state.
pub fn adds(kind: u8, payload: &[u8]) -> u32 {
    let mut fields = Fields(payload);
    if kind == STAGE {
        return u32::from(fields.number().and_then(|_| fields.number()) != Some(GIVEN_UP));
    }
    let has_head = kind == WRITE && take_head(&mut fields).is_some();
    let mut all = std::iter::from_fn(|| Op::take(&mut fields));
    u32::from(has_head && all.any(|op| op.adds()))
}

fn put_entry(entry: &Entry<'_>, out: &mut Vec<u8>) {
    let start = out.len();
    out.put_bytes(&[]);
    entry.write(out);
    let length = (out.len() - start - 4) as u32;
    out[start..start + 4].copy_from_slice(&length.to_le_bytes());
}

/// A record in a reply, which an operation has read or written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Found<'a> {
    Key(&'a [u8], Entry<'a>),
    Node(Node<'a>),
    Service(Service<'a>),
    /// A check with its node's name and its service.
    Check(&'a str, Check<'a>, Service<'a>),
    /// The last field holds the names of the linked policies and roles. A deleted one has an empty name.
    Grant(Kind, Id, Grant<'a>, &'a [u8]),
}

impl<'a> Found<'a> {
    pub fn take(fields: &mut Fields<'a>) -> Option<Found<'a>> {
        Some(match fields.byte()? {
            KEY => Found::Key(fields.bytes()?, Entry::open(fields.bytes()?)?),
            NODE => Found::Node(Node::take(fields)?),
            SERVICE => Found::Service(Service::take(fields)?),
            CHECK => Found::Check(fields.text()?, Check::take(fields)?, Service::take(fields)?),
            GRANT => {
                Found::Grant(Kind::take(fields)?, fields.array()?, Grant::take(fields)?, fields.bytes()?)
            }
            _ => return None,
        })
    }

    pub fn write(&self, out: &mut Vec<u8>) {
        match self {
            Found::Key(key, entry) => {
                out.push(KEY);
                out.put_bytes(key);
                put_entry(entry, out);
            }
            Found::Node(node) => {
                out.push(NODE);
                node.write(out);
            }
            Found::Service(service) => {
                out.push(SERVICE);
                service.write(out);
            }
            Found::Check(node, check, service) => {
                out.push(CHECK);
                out.put_text(node);
                check.write(out);
                service.write(out);
            }
            Found::Grant(kind, id, grant, names) => {
                out.extend([GRANT, *kind as u8]);
                out.extend_from_slice(id);
                grant.write(out);
                out.put_bytes(names);
            }
        }
    }
}
