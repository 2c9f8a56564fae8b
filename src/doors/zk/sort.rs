//! Validates request records, and decides which requests can be pending together.

use quorate_realms::tree::acl::{self, Ids};
use quorate_realms::tree::jute::{Malformed, Reader};
use quorate_realms::tree::keeper::{Listing, scans_subtree};
use quorate_realms::tree::ops::{Change, Part, Parts, Watched, op};

/// A request's class determines which other requests can be issued along with it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Class {
    Write,
    /// Answered from this node's state.
    Read,
    /// Answered after a quorum check: sync, and reads behind it.
    Quorum,
    /// A membership change, which runs alone.
    Members,
}

impl Class {
    /// Whether a request of class `other` can join pending requests of which the first has this class.
    pub fn takes(self, other: Class) -> bool {
        match (self, other) {
            (Class::Members, _) | (_, Class::Members) => false,
            (Class::Quorum, other) => other != Class::Write,
            (_, other) => other != Class::Quorum,
        }
    }
}

/// The path to watch, if the read asks for it.
pub fn watched_path(record: &[u8]) -> Option<Box<[u8]>> {
    let read = Watched::read(&mut Reader::new(record)).ok()?;
    if read.watch { read.path.map(Into::into) } else { None }
}

/// How the door handles a request.
pub enum Sort {
    /// A write or read of the realm.
    Asked,
    /// A write that scans a subtree.
    Scan,
    /// An operation on the watch tables. It runs after all earlier requests and before all later ones.
    Table,
    Ping,
    Auth,
    WhoAmI,
    Sasl,
    Unknown,
    /// The request has an ACL that is too long to check on every access.
    LongList,
    /// A `multiRead` that asks for more watches than one turn can set.
    ManyWatches,
}

pub fn is_table(code: i32) -> bool {
    matches!(code, op::ADD_WATCH | op::REMOVE_WATCHES | op::CHECK_WATCHES)
}

/// Whether the response can grow with the number of znodes.
pub fn is_list(code: i32) -> bool {
    matches!(
        code,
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

pub fn class_of(code: i32) -> Class {
    match code {
        op::SYNC => Class::Quorum,
        op::EXISTS
        | op::GET_DATA
        | op::GET_ACL
        | op::GET_CHILDREN
        | op::GET_CHILDREN2
        | op::MULTI_READ
        | op::SET_WATCHES
        | op::SET_WATCHES2
        | op::GET_EPHEMERALS
        | op::GET_ALL_CHILDREN_NUMBER
        | op::FILTERED_LIST
        | op::LIST_WITH_DATA
        | op::LIST_RECURSIVE => Class::Read,
        _ => Class::Write,
    }
}

/// Whether a change has an ACL that is too long for a client with these ids.
fn has_long_list(change: &Change<'_>, ids: Ids<'_>) -> bool {
    let list = match change {
        Change::Create(create) => create.acl,
        Change::SetAcl(set) => set.acl,
        _ => None,
    };
    list.is_some_and(|list| !acl::fits(list, ids))
}

/// Validates a request's record against its opcode, and classifies the request.
pub fn check(code: i32, record: &[u8], ids: Ids<'_>) -> Result<Sort, Malformed> {
    let mut reader = Reader::new(record);
    match code {
        op::PING => return Ok(Sort::Ping),
        op::AUTH => return Ok(Sort::Auth),
        op::SASL => return Ok(Sort::Sasl),
        op::WHO_AM_I => return Ok(Sort::WhoAmI),
        op::ADD_WATCH | op::REMOVE_WATCHES | op::CHECK_WATCHES => {
            reader.bytes()?;
            reader.i32()?;
            return Ok(Sort::Table);
        }
        op::CLOSE_SESSION => {}
        op::CREATE
        | op::CREATE2
        | op::CREATE_CONTAINER
        | op::CREATE_TTL
        | op::DELETE
        | op::SET_DATA
        | op::SET_ACL
        | op::CHECK_NOT_EXISTS..=op::TRY_REMOVE => match Change::read(code, &mut reader)? {
            Some(change) if has_long_list(&change, ids) => return Ok(Sort::LongList),
            Some(change) if scans_subtree(&change) => return Ok(Sort::Scan),
            _ => {}
        },
        op::RECONFIG => {
            for _ in 0..3 {
                reader.bytes()?;
            }
            reader.i64()?;
        }
        op::MULTI => {
            let (mut only_reads, mut is_long, mut scans) = (false, false, false);
            for part in Parts::new(record) {
                match part? {
                    Part::Change(change) => {
                        is_long |= has_long_list(&change, ids);
                        scans |= scans_subtree(&change);
                    }
                    _ => only_reads = true,
                }
            }
            if only_reads {
                return Err(Malformed::Multi(op::GET_DATA));
            }
            if is_long {
                return Ok(Sort::LongList);
            }
            if scans {
                return Ok(Sort::Scan);
            }
        }
        op::MULTI_READ => {
            if !Parts::check(record)? && Parts::new(record).next().is_some() {
                return Err(Malformed::Multi(op::CREATE));
            }
            if super::keeper::has_many_watches(record) {
                return Ok(Sort::ManyWatches);
            }
        }
        op::FILTERED_LIST | op::LIST_WITH_DATA | op::LIST_RECURSIVE => {
            Listing::read(code, &mut reader)?;
        }
        op::EXISTS | op::GET_DATA | op::GET_CHILDREN | op::GET_CHILDREN2 => {
            Watched::read(&mut reader)?;
        }
        op::GET_ACL | op::SYNC | op::GET_EPHEMERALS | op::GET_ALL_CHILDREN_NUMBER => {
            reader.bytes()?;
        }
        op::SET_WATCHES | op::SET_WATCHES2 => {
            reader.i64()?;
            for _ in 0..if code == op::SET_WATCHES2 { 5 } else { 3 } {
                reader.string_vector()?;
            }
        }
        // This includes `check` outside a multi, and `deleteContainer`, which clients may not send.
        _ => return Ok(Sort::Unknown),
    }
    Ok(Sort::Asked)
}
