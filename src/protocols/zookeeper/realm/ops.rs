//! Operation codes and the request records that the realm executes, as clients send them.

use quorate_api::RealmSpec;

use super::acl::{AuthIds, OPEN};
use super::jute::{DecodeError, Reader, Result, Stat};
use super::keeper::ListRequest;
use super::quota;

macro_rules! ops {
    ($($(#[$doc:meta])* $name:ident = $code:literal $text:literal,)*) => {
        /// The operation codes of ZooKeeper's protocol. The code of an operation that changes the
        /// tree also serves as its command kind.
        pub mod op {
            $($(#[$doc])* pub const $name: i32 = $code;)*

            /// Every code with its name in ZooKeeper's API.
            pub const ALL: &[(i32, &str)] = &[$(($code, $text),)*];

            pub fn name(code: i32) -> &'static str {
                let entry = ALL.iter().find(|(known, _)| *known == code);
                entry.map_or("an unknown operation", |(_, name)| name)
            }
        }
    };
}

ops! {
    CREATE = 1 "create",
    DELETE = 2 "delete",
    EXISTS = 3 "exists",
    GET_DATA = 4 "getData",
    SET_DATA = 5 "setData",
    GET_ACL = 6 "getACL",
    SET_ACL = 7 "setACL",
    GET_CHILDREN = 8 "getChildren",
    SYNC = 9 "sync",
    PING = 11 "ping",
    GET_CHILDREN2 = 12 "getChildren2",
    CHECK = 13 "check",
    MULTI = 14 "multi",
    CREATE2 = 15 "create2",
    RECONFIG = 16 "reconfig",
    CHECK_WATCHES = 17 "checkWatches",
    REMOVE_WATCHES = 18 "removeWatches",
    CREATE_CONTAINER = 19 "createContainer",
    DELETE_CONTAINER = 20 "deleteContainer",
    CREATE_TTL = 21 "createTTL",
    MULTI_READ = 22 "multiRead",
    AUTH = 100 "auth",
    SET_WATCHES = 101 "setWatches",
    SASL = 102 "sasl",
    GET_EPHEMERALS = 103 "getEphemerals",
    GET_ALL_CHILDREN_NUMBER = 104 "getAllChildrenNumber",
    SET_WATCHES2 = 105 "setWatches2",
    ADD_WATCH = 106 "addWatch",
    WHO_AM_I = 107 "whoAmI",
    /// Opcodes 500 to 507 are ClickHouse Keeper extensions. See the `keeper` module.
    FILTERED_LIST = 500 "filteredList",
    CHECK_NOT_EXISTS = 501 "checkNotExists",
    CREATE_IF_NOT_EXISTS = 502 "createIfNotExists",
    REMOVE_RECURSIVE = 503 "removeRecursive",
    CHECK_STAT = 504 "checkStat",
    TRY_REMOVE = 505 "tryRemove",
    LIST_WITH_DATA = 506 "filteredListWithStatsAndData",
    LIST_RECURSIVE = 507 "listRecursive",
    CLOSE_SESSION = -11 "closeSession",
    /// Clients never send this code. They open sessions with a handshake.
    OPEN_SESSION = -10 "createSession",
    /// Marks the end of a multi, or a failed result in a multi's reply.
    ERROR = -1 "error",
}

/// Recovers a client's opcode from a command kind, which holds only the opcode's lowest byte.
pub fn opcode_of(kind: u8) -> i32 {
    let keeper_op = i32::from(kind) + 256;
    if (op::CHECK_NOT_EXISTS..=op::TRY_REMOVE).contains(&keeper_op) {
        keeper_op
    } else {
        kind.into()
    }
}

/// The kinds of commands that only the server generates.
pub mod kind {
    /// Opens a session. Payload: the timeout in milliseconds (i32), followed by the byte 1 if
    /// `Session::has_secret` is set. The reply holds the new session's id and timeout.
    pub const OPEN_SESSION: u8 = 200;
    /// Moves a session to the edge that sent the command. Payload: the session id, followed by the
    /// payload of `OPEN_SESSION`.
    pub const ATTACH_SESSION: u8 = 201;
    /// Closes the session named in the command's envelope, at its client's request. No payload.
    pub const CLOSE_SESSION: u8 = 202;
    /// Expires a session that has timed out on the leader. Payload: session id, i64.
    pub const EXPIRE_SESSION: u8 = 203;
    /// Removes a container znode that has become empty, or a TTL znode that has expired. Payload:
    /// its path.
    pub const REAP: u8 = 204;
    /// Updates `/zookeeper/config` after a membership change. Payload: the text without the final
    /// version line, which `apply_config` adds.
    pub const CONFIG: u8 = 205;
    /// Changes the realm's settings. Payload: `Settings` as a byte.
    pub const SETTINGS: u8 = 206;
    /// Announces the address at which the sending node serves clients, for `/zookeeper/config`.
    /// Payload: the address as text.
    pub const ANNOUNCE: u8 = 207;
    /// Turns the local session named in the command's envelope into a replicated session. Payload:
    /// as for `OPEN_SESSION`.
    pub const UPGRADE_SESSION: u8 = 208;
    /// Sets the secret for session passwords, unless it is already set. Payload: 32 random bytes.
    /// The reply holds the current secret.
    pub const SECRET: u8 = 209;
}

/// Error codes of the protocol.
pub mod code {
    pub const OK: i32 = 0;
    /// A general server error. Also used for a full disk, which has no code of its own. All clients
    /// know this code, and no client retries automatically after it. kazoo and old Java clients
    /// disconnect on codes that they do not know, such as `QUOTA_EXCEEDED`.
    pub const SYSTEM_ERROR: i32 = -1;
    pub const RUNTIME_INCONSISTENCY: i32 = -2;
    /// A read needs znodes that are lost.
    pub const DATA_INCONSISTENCY: i32 = -3;
    pub const MARSHALLING_ERROR: i32 = -5;
    pub const UNIMPLEMENTED: i32 = -6;
    pub const BAD_ARGUMENTS: i32 = -8;
    pub const NEW_CONFIG_NO_QUORUM: i32 = -13;
    pub const RECONFIG_IN_PROGRESS: i32 = -14;
    pub const NO_NODE: i32 = -101;
    pub const NO_AUTH: i32 = -102;
    pub const BAD_VERSION: i32 = -103;
    pub const NO_CHILDREN_FOR_EPHEMERALS: i32 = -108;
    pub const NODE_EXISTS: i32 = -110;
    pub const NOT_EMPTY: i32 = -111;
    pub const SESSION_EXPIRED: i32 = -112;
    pub const INVALID_ACL: i32 = -114;
    pub const AUTH_FAILED: i32 = -115;
    pub const SESSION_MOVED: i32 = -118;
    pub const EPHEMERAL_ON_LOCAL_SESSION: i32 = -120;
    pub const NO_WATCHER: i32 = -121;
    pub const RECONFIG_DISABLED: i32 = -123;
    pub const AUTH_REQUIRED: i32 = -124;
    pub const QUOTA_EXCEEDED: i32 = -125;
    pub const THROTTLED_OP: i32 = -127;
}

/// Whether a client's command can grow the tree, because it is or contains a create, `setData` or
/// `setACL`.
pub fn adds_data(kind: u8, payload: &[u8]) -> bool {
    use op::*;
    let is_growing = |change: &Change<'_>| {
        matches!(change, Change::Create(_) | Change::SetData(_) | Change::SetAcl(_))
    };
    match opcode_of(kind) {
        CREATE | CREATE2 | CREATE_CONTAINER | CREATE_TTL | CREATE_IF_NOT_EXISTS | SET_DATA
        | SET_ACL => true,
        MULTI => AuthIds::take(payload).is_some_and(|(_, record)| {
            MultiOps::new(record)
                .any(|part| matches!(part, Ok(MultiOp::Change(change)) if is_growing(&change)))
        }),
        _ => false,
    }
}

/// Whether a client's command is sure to add nothing to the ACLs and to the indexes, which stay in
/// memory.
pub fn adds_only_evictable(kind: u8, payload: &[u8]) -> bool {
    let is_evictable = |change: &Change<'_>| match change {
        Change::Create(create) => is_evictable_znode(create),
        Change::SetAcl(set) => set.acl == Some(OPEN),
        _ => true,
    };

    let Some((_, record)) = AuthIds::take(payload) else { return false };
    match opcode_of(kind) {
        op::MULTI => MultiOps::new(record)
            .all(|part| matches!(part, Ok(MultiOp::Change(change)) if is_evictable(&change))),
        opcode => {
            let change = Change::read(opcode, &mut Reader::new(record));
            matches!(change, Ok(Some(change)) if is_evictable(&change))
        }
    }
}

fn is_evictable_znode(create: &Create<'_>) -> bool {
    // The flags 0 and 2 denote a persistent znode, without and with a sequential name.
    let is_persistent = matches!(create.op, op::CREATE | op::CREATE2 | op::CREATE_IF_NOT_EXISTS)
        && matches!(create.flags, 0 | 2);
    let path = create.path.unwrap_or_default();

    is_persistent
        && create.acl == Some(OPEN)
        && path.len() <= RealmSpec::SHORT_KEY_MAX
        && !path.starts_with(quota::ROOT)
}

/// The request record of any create operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Create<'a> {
    /// The opcode, which determines the format of the reply.
    pub op: i32,
    pub path: Option<&'a [u8]>,
    pub data: Option<&'a [u8]>,
    /// The encoded ACL vector, or `None` for null.
    pub acl: Option<&'a [u8]>,
    pub flags: i32,
    /// The TTL in milliseconds, or -1 if the request has no TTL.
    pub ttl: i64,
}

/// The request record of `delete` and `check`: a path and the expected version, or -1 for any
/// version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VersionedPath<'a> {
    pub path: Option<&'a [u8]>,
    pub version: i32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SetData<'a> {
    pub path: Option<&'a [u8]>,
    pub data: Option<&'a [u8]>,
    pub version: i32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SetAcl<'a> {
    pub path: Option<&'a [u8]>,
    pub acl: Option<&'a [u8]>,
    pub version: i32,
}

/// The request record of `exists`, `getData` and `getChildren`: a path and whether to watch it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WatchedPath<'a> {
    pub path: Option<&'a [u8]>,
    pub watch: bool,
}

/// An operation that changes the tree, or a check that a multi can combine with such operations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change<'a> {
    Create(Create<'a>),
    Delete(VersionedPath<'a>),
    SetData(SetData<'a>),
    SetAcl(SetAcl<'a>),
    Check(VersionedPath<'a>),
    /// Fails if the znode exists with this version.
    CheckAbsent(VersionedPath<'a>),
    /// Like `Check`, but also compares the fields of the Stat that are not -1.
    CheckStat(VersionedPath<'a>, Stat),
    /// Like `Delete`, but succeeds without effect if the znode is missing, has another version or
    /// has children.
    TryDelete(VersionedPath<'a>),
    /// Deletes a znode and its descendants, unless their number exceeds the given limit.
    DeleteTree(Option<&'a [u8]>, u32),
}

impl<'a> Change<'a> {
    /// Decodes the request record for an opcode. Returns `None` if the opcode is not a single write
    /// or check.
    pub fn read(opcode: i32, reader: &mut Reader<'a>) -> Result<Option<Change<'a>>> {
        let read_target = |reader: &mut Reader<'a>| {
            Ok(VersionedPath { path: reader.bytes()?, version: reader.i32()? })
        };
        Ok(Some(match opcode {
            op::CREATE
            | op::CREATE2
            | op::CREATE_CONTAINER
            | op::CREATE_TTL
            | op::CREATE_IF_NOT_EXISTS => Change::Create(Create {
                op: opcode,
                path: reader.bytes()?,
                data: reader.bytes()?,
                acl: reader.acl_vector()?,
                flags: reader.i32()?,
                ttl: if opcode == op::CREATE_TTL { reader.i64()? } else { -1 },
            }),
            op::DELETE => Change::Delete(read_target(reader)?),
            op::SET_DATA => Change::SetData(SetData {
                path: reader.bytes()?,
                data: reader.bytes()?,
                version: reader.i32()?,
            }),
            op::SET_ACL => Change::SetAcl(SetAcl {
                path: reader.bytes()?,
                acl: reader.acl_vector()?,
                version: reader.i32()?,
            }),
            op::CHECK => Change::Check(read_target(reader)?),
            op::CHECK_NOT_EXISTS => Change::CheckAbsent(read_target(reader)?),
            op::CHECK_STAT => Change::CheckStat(read_target(reader)?, Stat::read(reader)?),
            op::TRY_REMOVE => Change::TryDelete(read_target(reader)?),
            op::REMOVE_RECURSIVE => Change::DeleteTree(reader.bytes()?, reader.i32()? as u32),
            _ => return Ok(None),
        }))
    }

    pub fn path(&self) -> Option<&'a [u8]> {
        match self {
            Change::Create(create) => create.path,
            Change::Delete(versioned)
            | Change::Check(versioned)
            | Change::CheckAbsent(versioned)
            | Change::CheckStat(versioned, _)
            | Change::TryDelete(versioned) => versioned.path,
            Change::DeleteTree(path, _) => *path,
            Change::SetData(set) => set.path,
            Change::SetAcl(set) => set.path,
        }
    }
}

impl<'a> WatchedPath<'a> {
    pub fn read(reader: &mut Reader<'a>) -> Result<WatchedPath<'a>> {
        Ok(WatchedPath { path: reader.bytes()?, watch: reader.bool()? })
    }
}

/// One operation of a multi.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MultiOp<'a> {
    Change(Change<'a>),
    GetData(WatchedPath<'a>),
    GetChildren(WatchedPath<'a>),
    /// Only clients of ClickHouse Keeper use `Exists` and `List` in a multi.
    Exists(WatchedPath<'a>),
    List(ListRequest<'a>),
}

impl<'a> MultiOp<'a> {
    pub fn path(&self) -> Option<&'a [u8]> {
        match self {
            MultiOp::Change(change) => change.path(),
            MultiOp::GetData(read) | MultiOp::GetChildren(read) | MultiOp::Exists(read) => {
                read.path
            }
            MultiOp::List(listing) => listing.target.path,
        }
    }

    /// The opcode with which the multi's reply reports this operation's result.
    pub fn opcode(&self) -> i32 {
        match self {
            MultiOp::Change(change) => super::multi::result_opcode(change),
            MultiOp::GetData(_) => op::GET_DATA,
            MultiOp::GetChildren(_) => op::GET_CHILDREN,
            MultiOp::Exists(_) => op::EXISTS,
            MultiOp::List(listing) => listing.op,
        }
    }
}

/// An iterator over a multi's operations. It ends at the multi's end marker, or after the first
/// error.
pub struct MultiOps<'a> {
    reader: Reader<'a>,
    is_read: Option<bool>,
    is_done: bool,
}

impl<'a> MultiOps<'a> {
    pub fn new(record: &'a [u8]) -> MultiOps<'a> {
        MultiOps { reader: Reader::new(record), is_read: None, is_done: false }
    }

    /// The unread bytes. Pass them to `new` to resume.
    pub fn rest(&self) -> &'a [u8] {
        self.reader.rest()
    }

    /// Validates a whole multi before any part is executed. Returns true if its parts are reads,
    /// and false if they are changes or it has none.
    pub fn check(record: &'a [u8]) -> Result<bool> {
        let mut parts = MultiOps::new(record);
        for part in &mut parts {
            part?;
        }
        Ok(parts.is_read == Some(true))
    }

    fn parse_next(&mut self) -> Result<Option<MultiOp<'a>>> {
        let opcode = self.reader.i32()?;
        let is_done = self.reader.bool()?;
        self.reader.i32()?;
        if is_done {
            return Ok(None);
        }
        let part = match opcode {
            op::GET_DATA => MultiOp::GetData(WatchedPath::read(&mut self.reader)?),
            op::GET_CHILDREN => MultiOp::GetChildren(WatchedPath::read(&mut self.reader)?),
            op::EXISTS => MultiOp::Exists(WatchedPath::read(&mut self.reader)?),
            op::GET_CHILDREN2 | op::FILTERED_LIST | op::LIST_WITH_DATA | op::LIST_RECURSIVE => {
                MultiOp::List(ListRequest::read(opcode, &mut self.reader)?)
            }
            op::SET_ACL => return Err(DecodeError::BadMultiOp(opcode)),
            _ => match Change::read(opcode, &mut self.reader)?
                .ok_or(DecodeError::BadMultiOp(opcode))?
            {
                // ZooKeeper rejects invalid flags, a null ACL and a null path during decoding.
                Change::Create(create)
                    if create.op != op::CREATE_TTL
                        && (!(0..=4).contains(&create.flags) || create.acl.is_none()) =>
                {
                    return Err(DecodeError::BadMultiOp(opcode));
                }
                change if change.path().is_none() => return Err(DecodeError::BadMultiOp(opcode)),
                change => MultiOp::Change(change),
            },
        };
        let is_read = !matches!(part, MultiOp::Change(_));
        if *self.is_read.get_or_insert(is_read) != is_read {
            return Err(DecodeError::BadMultiOp(opcode));
        }
        Ok(Some(part))
    }
}

impl<'a> Iterator for MultiOps<'a> {
    type Item = Result<MultiOp<'a>>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.is_done {
            return None;
        }
        let item = self.parse_next().transpose();
        self.is_done = !matches!(item, Some(Ok(_)));
        item
    }
}
