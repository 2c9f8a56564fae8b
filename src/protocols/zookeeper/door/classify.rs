//! Validates request records, and decides which requests can be pending together.

use crate::realm::acl::{self, AuthIds};
use crate::realm::jute::{DecodeError, Reader};
use crate::realm::keeper::{ListRequest, scans_subtree};
use crate::realm::ops::{Change, MultiOp, MultiOps, WatchedPath, op};

/// The class of a request, which determines the other requests that can be in flight at the same
/// time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestClass {
    Write,
    /// A read served from this node's state.
    Read,
    /// A linearizable read, which needs a quorum. `sync` and the reads that directly follow it have
    /// this class.
    Quorum,
    /// A membership change. No other request of the session runs at the same time.
    Reconfig,
}

impl RequestClass {
    /// Whether a request of class `other` can be issued when the first in-flight request has this
    /// class.
    pub fn can_overlap(self, other: RequestClass) -> bool {
        match (self, other) {
            (RequestClass::Reconfig, _) | (_, RequestClass::Reconfig) => false,
            (RequestClass::Quorum, other) => other != RequestClass::Write,
            (_, other) => other != RequestClass::Quorum,
        }
    }
}

/// Returns the path of a read if its watch flag is set.
pub fn watched_path(record: &[u8]) -> Option<Box<[u8]>> {
    let read = WatchedPath::read(&mut Reader::new(record)).ok()?;
    if read.watch { read.path.map(Into::into) } else { None }
}

/// How the door handles a request.
pub enum RequestKind {
    /// A write or read of the realm.
    Realm,
    /// A request that must wait for its turn; see `scans`.
    Scan,
    /// An operation on the watch tables. It runs after all earlier requests and before all later
    /// requests.
    WatchOp,
    Ping,
    Auth,
    WhoAmI,
    Sasl,
    Unknown,
    /// The request has an ACL that is too long to check on every access.
    AclTooLong,
}

pub fn is_watch_op(opcode: i32) -> bool {
    matches!(opcode, op::ADD_WATCH | op::REMOVE_WATCHES | op::CHECK_WATCHES)
}

/// Whether the response can grow with the number of znodes.
pub fn is_list(opcode: i32) -> bool {
    matches!(
        opcode,
        op::GET_CHILDREN
            | op::GET_CHILDREN2
            | op::GET_ALL_CHILDREN_NUMBER
            | op::GET_EPHEMERALS
            | op::MULTI_READ
            | op::FILTERED_LIST
            | op::LIST_WITH_DATA
            | op::LIST_RECURSIVE
    )
}

pub fn class_of(opcode: i32) -> RequestClass {
    match opcode {
        op::SYNC => RequestClass::Quorum,
        op::EXISTS | op::GET_DATA | op::GET_ACL | op::SET_WATCHES | op::SET_WATCHES2 => {
            RequestClass::Read
        }
        _ if is_list(opcode) => RequestClass::Read,
        _ => RequestClass::Write,
    }
}

/// Whether a change sets an ACL that exceeds the size limit. The size depends on the client's
/// `ids`, to which an `auth` entry expands. It is subtracted from the request's `remaining_bytes`.
fn has_oversized_acl(change: &Change<'_>, ids: AuthIds<'_>, remaining_bytes: &mut usize) -> bool {
    let acl = match change {
        Change::Create(create) => create.acl,
        Change::SetAcl(set) => set.acl,
        _ => None,
    };
    let len =
        acl.map_or(Some(0), |acl| acl::expanded_len(acl, ids)).filter(|len| len <= remaining_bytes);
    *remaining_bytes -= len.unwrap_or(0);
    len.is_none()
}

/// Validates a request's record against its opcode, and classifies the request.
pub fn classify(opcode: i32, record: &[u8], ids: AuthIds<'_>) -> Result<RequestKind, DecodeError> {
    let mut reader = Reader::new(record);
    // ACLs are never evicted, so a small request must not expand to many large ones.
    let mut acl_bytes = 2048 + 8 * record.len();

    match opcode {
        op::PING => return Ok(RequestKind::Ping),
        op::AUTH => return Ok(RequestKind::Auth),
        op::SASL => return Ok(RequestKind::Sasl),
        op::WHO_AM_I => return Ok(RequestKind::WhoAmI),
        op::ADD_WATCH | op::REMOVE_WATCHES | op::CHECK_WATCHES => {
            reader.bytes()?;
            reader.i32()?;
            return Ok(RequestKind::WatchOp);
        }
        op::CLOSE_SESSION => {}
        op::CREATE
        | op::CREATE2
        | op::CREATE_CONTAINER
        | op::CREATE_TTL
        | op::DELETE
        | op::SET_DATA
        | op::SET_ACL
        | op::CHECK_NOT_EXISTS..=op::TRY_REMOVE => match Change::read(opcode, &mut reader)? {
            Some(change) if has_oversized_acl(&change, ids, &mut acl_bytes) => {
                return Ok(RequestKind::AclTooLong);
            }
            Some(change) if scans_subtree(&change) => return Ok(RequestKind::Scan),
            _ => {}
        },
        op::RECONFIG => {
            for _ in 0..3 {
                reader.bytes()?;
            }
            reader.i64()?;
        }
        op::MULTI => {
            return classify_multi(record, ids, acl_bytes);
        }
        op::MULTI_READ => {
            if !MultiOps::check(record)? && MultiOps::new(record).next().is_some() {
                return Err(DecodeError::BadMultiOp(op::CREATE));
            }
        }
        op::FILTERED_LIST | op::LIST_WITH_DATA | op::LIST_RECURSIVE => {
            _ = ListRequest::read(opcode, &mut reader)?
        }
        op::EXISTS | op::GET_DATA | op::GET_CHILDREN | op::GET_CHILDREN2 => {
            _ = WatchedPath::read(&mut reader)?
        }
        op::GET_ACL | op::SYNC | op::GET_ALL_CHILDREN_NUMBER => _ = reader.bytes()?,
        op::GET_EPHEMERALS => {
            reader.bytes()?;
            return Ok(RequestKind::Scan);
        }
        op::SET_WATCHES | op::SET_WATCHES2 => {
            reader.i64()?;
            for _ in 0..if opcode == op::SET_WATCHES2 { 5 } else { 3 } {
                reader.string_vector()?;
            }
        }
        // The unknown opcodes include `check` outside a multi, and `deleteContainer`, which clients
        // may not send.
        _ => return Ok(RequestKind::Unknown),
    }
    Ok(RequestKind::Realm)
}

fn classify_multi(
    record: &[u8],
    ids: AuthIds<'_>,
    mut acl_bytes: usize,
) -> Result<RequestKind, DecodeError> {
    let mut has_reads = false;
    let mut is_acl_too_long = false;
    let mut has_scan = false;
    for part in MultiOps::new(record) {
        match part? {
            MultiOp::Change(change) => {
                is_acl_too_long |= has_oversized_acl(&change, ids, &mut acl_bytes);
                has_scan |= scans_subtree(&change);
            }
            _ => has_reads = true,
        }
    }

    if has_reads {
        return Err(DecodeError::BadMultiOp(op::GET_DATA));
    }
    Ok(if is_acl_too_long {
        RequestKind::AclTooLong
    } else if has_scan {
        RequestKind::Scan
    } else {
        RequestKind::Realm
    })
}
