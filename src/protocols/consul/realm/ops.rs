//! The catalog's operations, and their encoding in commands and replies.
//!
//! A `WRITE` holds a sequence of operations. If any operation fails, the whole command is rolled
//! back. The reply then has the flag `REJECTED`, and its body holds the position and error text of
//! each failed operation. An unmet condition only sets `CONDITION_FAILED`. With the flag
//! `FLAG_TXN`, unmet conditions are failures too, and a successful reply holds the results (see
//! `OpResult`).
//!
//! A command identifies its caller by the token's id. Only the command that creates a token
//! contains the token's secret.

use quorate_api::RealmSpec;

use super::acl::AclKind;
use super::fields::{FieldReader, FieldWriter};
use super::permissions::Caller;
use super::records::{
    AutopilotConfig, Check, Coordinate, Entry, Event, Grant, Id, Node, Query, Service, Session,
};

/// Applies a sequence of operations. Payload: `flags u8`, the caller (see `Caller::write`), then
/// the operations.
pub const WRITE: u8 = 1;
/// Renews sessions. The payload holds a caller and an id per session. The reply holds one tag per
/// session: 0 if the session does not exist, 1 followed by its record, or 2 followed by a
/// permission error.
pub const RENEW: u8 = 2;
/// Expires a session or token. Payload: its id, and the time of its last renewal or of its issue.
/// The command has no effect if the session has been renewed since.
pub const EXPIRE: u8 = 3;

/// Stores one slice (a numbered group of operations) for a later `RESTORE`. Payload: the restore's
/// id, the slice's number, operations. Slice 0 starts a new restore. The reply has
/// `CONDITION_FAILED` if another restore has taken over.
pub const STAGE_RESTORE: u8 = 12;
/// The slice number that aborts a restore and discards its slices.
pub const ABORT_RESTORE: u64 = u64::MAX;
/// Replaces the catalog with the result of the operations that `STAGE_RESTORE` has stored. Payload:
/// the restore's id and the snapshot's highest index.
pub const RESTORE: u8 = 13;
/// Deletes the keys whose TTL has expired, and expired lock delays. Only the leader proposes this
/// command.
pub const EXPIRE_KEYS: u8 = 14;
/// Reports a missed heartbeat. Only the leader proposes this command. See the module `heartbeats`.
pub const HEARTBEAT_MISSED: u8 = 8;

/// The flag that makes a `WRITE` a transaction.
pub const FLAG_TXN: u8 = 1;

/// A reply flag: the condition of an operation, such as the index of a `Cas`, did not hold.
pub const CONDITION_FAILED: u16 = 1;
pub const REJECTED: u16 = 2;
/// A reply flag: the transaction took effect, but its results were too large to return. From the
/// feature level `LIMITS_LEVEL` on, such a transaction fails instead.
pub const RESULTS_DROPPED: u16 = 4;

/// While memory is short, each check may still get an output of this size. It is small compared
/// with the memory that the check already takes.
pub const SHORT_OUTPUT_MAX: usize = 256;

/// What an operation does with its record. `Cas` and `DeleteCas` take the expected index from the
/// record's `modify` field. For `Cas`, 0 means that the record must not exist.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Verb {
    Get,
    Set,
    Cas,
    Delete,
    DeleteCas,
    // The remaining verbs apply only to keys, except that `Op::Grant` also accepts `CheckIndex`.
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
    pub fn is_read_only(self) -> bool {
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
    CheckStatus(&'a str, Check<'a>),
    /// Starts the heartbeat timer of the server on the given node. See the module `heartbeats`.
    ServerAlive(&'a str),
    /// The result of probing a check, as (probing server, node, check). The realm ignores the
    /// result unless that server owns the check (see `owners`).
    ProbeResult(&'a str, &'a str, Check<'a>),
    CreateSession(Id, Session<'a>),
    DestroySession(Id),
    /// Sets a node's network coordinate.
    SetCoordinate(Coordinate<'a>),
    /// Creates (`Set`), updates (`Cas`) or removes (`Delete`) a prepared query.
    Query(Verb, Id, Query<'a>),
    FireEvent(Event<'a>),
    Autopilot(Verb, AutopilotConfig<'a>),
    /// Sets the create and modify indexes for the following operations of a restore.
    SetIndexes(u64, u64),
    /// Gives a key a TTL in nanoseconds, if the conditions of all earlier operations in the command
    /// held. The next write of the key clears the TTL.
    SetKeyTtl(&'a [u8], u64),
    /// Registers a client's host with its `serfHealth` check, unless the host already has a node.
    /// The operation needs no separate permission.
    RegisterHost(Node<'a>, Check<'a>),
    /// Acts on an ACL record, such as a policy, role or token. `Cas` creates it, `Set` updates it,
    /// `Delete` removes it, and `CheckIndex` verifies that it is unchanged. An updated token keeps
    /// its secret.
    Grant(Verb, AclKind, Id, Grant<'a>),
    /// Creates a management token. The first field must equal the index of the previous ACL
    /// bootstrap, or 0 if there has been none.
    Bootstrap(u64, Id, Grant<'a>),
}

const KEY: u8 = 1;
const NODE: u8 = 2;
const SERVICE: u8 = 3;
const CHECK: u8 = 4;
const CHECK_STATUS: u8 = 5;
const CREATE_SESSION: u8 = 6;
const DESTROY_SESSION: u8 = 7;
const SET_COORDINATE: u8 = 20;
const QUERY: u8 = 21;
const FIRE_EVENT: u8 = 22;
const AUTOPILOT: u8 = 23;
const SET_INDEXES: u8 = 24;
const SET_KEY_TTL: u8 = 25;
const REGISTER_HOST: u8 = 8;
const GRANT: u8 = 9;
const BOOTSTRAP: u8 = 10;
const SERVER_ALIVE: u8 = 16;
const PROBE_RESULT: u8 = 17;

impl<'a> Op<'a> {
    pub fn take(fields: &mut FieldReader<'a>) -> Option<Op<'a>> {
        let kind = fields.byte()?;
        let take_verb =
            |fields: &mut FieldReader<'a>| VERBS.get(usize::from(fields.byte()?)).copied();
        Some(match kind {
            KEY => Op::Key(take_verb(fields)?, fields.bytes()?, Entry::open(fields.bytes()?)?),
            NODE => Op::Node(take_verb(fields)?, Node::take(fields)?),
            SERVICE => Op::Service(take_verb(fields)?, fields.text()?, Service::take(fields)?),
            CHECK => Op::Check(take_verb(fields)?, fields.text()?, Check::take(fields)?),
            CHECK_STATUS => Op::CheckStatus(fields.text()?, Check::take(fields)?),
            CREATE_SESSION => Op::CreateSession(fields.array()?, Session::take(fields)?),
            DESTROY_SESSION => Op::DestroySession(fields.array()?),
            SET_COORDINATE => Op::SetCoordinate(Coordinate::take(fields)?),
            QUERY => Op::Query(take_verb(fields)?, fields.array()?, Query::take(fields)?),
            FIRE_EVENT => Op::FireEvent(Event::take(fields)?),
            AUTOPILOT => Op::Autopilot(take_verb(fields)?, AutopilotConfig::take(fields)?),
            SET_INDEXES => Op::SetIndexes(fields.number()?, fields.number()?),
            SET_KEY_TTL => Op::SetKeyTtl(fields.bytes()?, fields.number()?),
            REGISTER_HOST => Op::RegisterHost(Node::take(fields)?, Check::take(fields)?),
            GRANT => Op::Grant(
                take_verb(fields)?,
                AclKind::take(fields)?,
                fields.array()?,
                Grant::take(fields)?,
            ),
            BOOTSTRAP => Op::Bootstrap(fields.number()?, fields.array()?, Grant::take(fields)?),
            SERVER_ALIVE => Op::ServerAlive(fields.text()?),
            PROBE_RESULT => Op::ProbeResult(fields.text()?, fields.text()?, Check::take(fields)?),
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
            Op::CheckStatus(node, check) => {
                out.push(CHECK_STATUS);
                out.put_text(node);
                check.write(out);
            }
            Op::CreateSession(id, session) => {
                out.push(CREATE_SESSION);
                out.extend_from_slice(id);
                session.write(out);
            }
            Op::DestroySession(id) => {
                out.push(DESTROY_SESSION);
                out.extend_from_slice(id);
            }
            Op::SetCoordinate(coordinate) => {
                out.push(SET_COORDINATE);
                coordinate.write(out);
            }
            Op::Query(verb, id, query) => {
                out.extend([QUERY, *verb as u8]);
                out.extend_from_slice(id);
                query.write(out);
            }
            Op::FireEvent(event) => {
                out.push(FIRE_EVENT);
                event.write(out);
            }
            Op::Autopilot(verb, config) => {
                out.extend([AUTOPILOT, *verb as u8]);
                config.write(out);
            }
            Op::SetIndexes(create, modify) => {
                out.push(SET_INDEXES);
                out.put_number(*create);
                out.put_number(*modify);
            }
            Op::SetKeyTtl(key, ttl) => {
                out.push(SET_KEY_TTL);
                out.put_bytes(key);
                out.put_number(*ttl);
            }
            Op::RegisterHost(node, check) => {
                out.push(REGISTER_HOST);
                node.write(out);
                check.write(out);
            }
            Op::Grant(verb, kind, id, grant) => {
                out.extend([GRANT, *verb as u8, *kind as u8]);
                out.extend_from_slice(id);
                grant.write(out);
            }
            Op::Bootstrap(reset_index, id, grant) => {
                out.push(BOOTSTRAP);
                out.put_number(*reset_index);
                out.extend_from_slice(id);
                grant.write(out);
            }
            Op::ServerAlive(node) => {
                out.push(SERVER_ALIVE);
                out.put_text(node);
            }
            Op::ProbeResult(server, node, check) => {
                out.push(PROBE_RESULT);
                out.put_text(server);
                out.put_text(node);
                check.write(out);
            }
        }
    }

    pub fn is_read_only(&self) -> bool {
        match self {
            Op::Key(verb, ..) | Op::Node(verb, _) | Op::Service(verb, ..) | Op::Check(verb, ..) => {
                verb.is_read_only()
            }
            _ => false,
        }
    }

    /// Whether the operation can make the state larger.
    fn adds_data(&self) -> bool {
        match self {
            Op::Key(verb, ..)
            | Op::Node(verb, _)
            | Op::Service(verb, ..)
            | Op::Check(verb, ..)
            | Op::Grant(verb, ..) => {
                matches!(verb, Verb::Set | Verb::Cas | Verb::Lock | Verb::Unlock)
            }
            Op::Query(verb, ..) => *verb != Verb::Delete,
            Op::CheckStatus(..)
            | Op::CreateSession(..)
            | Op::RegisterHost(..)
            | Op::Bootstrap(..) => true,
            Op::SetCoordinate(_) | Op::FireEvent(_) | Op::Autopilot(..) => true,
            Op::ServerAlive(_) | Op::ProbeResult(..) => true,
            Op::DestroySession(_) | Op::SetIndexes(..) | Op::SetKeyTtl(..) => false,
        }
    }

    /// Whether the operation adds next to nothing to the data that stays in memory.
    pub(super) fn adds_negligible_data(&self) -> bool {
        match self {
            // The key exists, and its value can be evicted.
            Op::Key(Verb::Unlock, ..) => true,
            // The same holds here, because only the index 0 creates a key. This is how a client
            // releases a semaphore.
            Op::Key(Verb::Cas, key, entry) => {
                entry.modify != 0 && key.len() <= RealmSpec::SHORT_KEY_MAX
            }
            // If a check's TTL expires, the sessions that depend on it end.
            Op::CheckStatus(_, check) => check.output.len() <= SHORT_OUTPUT_MAX,
            Op::SetKeyTtl(..) => false,
            _ => !self.adds_data(),
        }
    }
}

/// Decodes the header of a `WRITE`: its flags and its caller.
pub fn take_header(fields: &mut FieldReader<'_>) -> Option<(u8, Option<Caller>)> {
    Some((fields.byte()?, Caller::take(fields)?))
}

/// Appends the error of the operation at `op_index` to the body of a reply.
pub fn put_error(out: &mut Vec<u8>, op_index: u32, error: &str) {
    out.extend_from_slice(&op_index.to_le_bytes());
    out.put_text(error);
}

/// Returns 1 if this command can grow the state and therefore gets an error reply when the disks
/// are full. Returns 0 otherwise.
pub fn no_space_reply_count(kind: u8, payload: &[u8]) -> u32 {
    let mut fields = FieldReader(payload);
    if kind == STAGE_RESTORE {
        return u32::from(fields.number().and_then(|_| fields.number()) != Some(ABORT_RESTORE));
    }
    let has_header = kind == WRITE && take_header(&mut fields).is_some();
    let mut ops = std::iter::from_fn(|| Op::take(&mut fields));
    u32::from(has_header && ops.any(|op| op.adds_data()))
}

fn put_entry(entry: &Entry<'_>, out: &mut Vec<u8>) {
    let start = out.len();
    out.put_bytes(&[]);
    entry.write(out);
    let length = (out.len() - start - 4) as u32;
    out[start..start + 4].copy_from_slice(&length.to_le_bytes());
}

/// A record that an operation has read or written, as it appears in a reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpResult<'a> {
    Key(&'a [u8], Entry<'a>),
    Node(Node<'a>),
    Service(Service<'a>),
    /// The name of a check's node, the check, and its service. The service is empty for a node
    /// check.
    Check(&'a str, Check<'a>, Service<'a>),
    /// An ACL record. The last field holds the names of its linked policies and roles, with an
    /// empty name for each deleted one.
    Grant(AclKind, Id, Grant<'a>, &'a [u8]),
}

impl<'a> OpResult<'a> {
    pub fn take(fields: &mut FieldReader<'a>) -> Option<OpResult<'a>> {
        Some(match fields.byte()? {
            KEY => OpResult::Key(fields.bytes()?, Entry::open(fields.bytes()?)?),
            NODE => OpResult::Node(Node::take(fields)?),
            SERVICE => OpResult::Service(Service::take(fields)?),
            CHECK => OpResult::Check(fields.text()?, Check::take(fields)?, Service::take(fields)?),
            GRANT => OpResult::Grant(
                AclKind::take(fields)?,
                fields.array()?,
                Grant::take(fields)?,
                fields.bytes()?,
            ),
            _ => return None,
        })
    }

    pub fn write(&self, out: &mut Vec<u8>) {
        match self {
            OpResult::Key(key, entry) => {
                out.push(KEY);
                out.put_bytes(key);
                put_entry(entry, out);
            }
            OpResult::Node(node) => {
                out.push(NODE);
                node.write(out);
            }
            OpResult::Service(service) => {
                out.push(SERVICE);
                service.write(out);
            }
            OpResult::Check(node, check, service) => {
                out.push(CHECK);
                out.put_text(node);
                check.write(out);
                service.write(out);
            }
            OpResult::Grant(kind, id, grant, names) => {
                out.extend([GRANT, *kind as u8]);
                out.extend_from_slice(id);
                grant.write(out);
                out.put_bytes(names);
            }
        }
    }
}
