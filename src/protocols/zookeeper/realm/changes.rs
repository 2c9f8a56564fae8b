//! Encodes a command's changes for the doors, which fire the watches.
//!
//! ```text
//! command = zxid u64, changes until the end
//! change  = 1 created | 2 deleted   path, acl of the znode, acl of its parent
//!         | 3 data changed          path, acl of the znode
//!         | 10 session ended        session u64
//!         | 11 session moved        session u64, origin u64
//! path, acl = length u32, bytes
//! acl       = u32::MAX, offset u32: the earlier ACL at that offset in this command's changes
//! ```
//! Numbers are big-endian. A change includes the ACLs in effect at the time, because events go only
//! to clients with read permission. The open ACL is encoded as empty. A long ACL is written only
//! once per command, because a multi may repeat it thousands of times.

use std::collections::BTreeMap;

use quorate_base::checksum::hash64;

use super::acl;
use super::jute::{Reader, Write};

/// An ACL of at least this size counts as long, and is written only once per command. Later changes
/// refer to that copy.
const LONG_ACL_BYTES: usize = 128;

/// The offsets of the long ACLs in a command's changes, keyed by the hash of the ACL.
#[derive(Default)]
pub struct AclOffsets {
    /// The offset at which the command's changes begin.
    start: usize,
    by_hash: BTreeMap<u64, u32>,
}

impl AclOffsets {
    pub fn begin(&mut self, start: usize) {
        self.start = start;
        self.by_hash.clear();
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change<'a> {
    /// A znode was created. `parent_acl` decides which watchers of the parent's children receive an
    /// event.
    Created { path: &'a [u8], acl: &'a [u8], parent_acl: &'a [u8] },
    /// A znode was deleted. `acl` and `parent_acl` are the ACLs at the time of the deletion.
    Deleted { path: &'a [u8], acl: &'a [u8], parent_acl: &'a [u8] },
    /// A znode's data was written, possibly with the same bytes.
    DataChanged { path: &'a [u8], acl: &'a [u8] },
    /// The session was closed or has expired. The edge that serves it closes the connection.
    SessionEnded { session: u64 },
    /// The session has moved to the edge `origin`. Any other edge that serves it closes the
    /// connection.
    SessionMoved { session: u64, origin: u64 },
}

impl Change<'_> {
    pub fn write(&self, acl_offsets: &mut AclOffsets, out: &mut Vec<u8>) {
        match *self {
            Change::Created { path, acl, parent_acl }
            | Change::Deleted { path, acl, parent_acl } => {
                out.push(if matches!(self, Change::Created { .. }) { 1 } else { 2 });
                out.put_bytes(path);
                put_acl(acl, acl_offsets, out);
                put_acl(parent_acl, acl_offsets, out);
            }
            Change::DataChanged { path, acl } => {
                out.push(3);
                out.put_bytes(path);
                put_acl(acl, acl_offsets, out);
            }
            Change::SessionEnded { session } => {
                out.push(10);
                out.extend_from_slice(&session.to_be_bytes());
            }
            Change::SessionMoved { session, origin } => {
                out.push(11);
                out.extend_from_slice(&session.to_be_bytes());
                out.extend_from_slice(&origin.to_be_bytes());
            }
        }
    }
}

fn put_acl(acl: &[u8], acl_offsets: &mut AclOffsets, out: &mut Vec<u8>) {
    if acl.len() < LONG_ACL_BYTES {
        return out.put_bytes(if acl == acl::OPEN { b"" } else { acl });
    }
    let hash = hash64(acl);
    let offset = (out.len() - acl_offsets.start) as u32;
    let first_offset = *acl_offsets.by_hash.entry(hash).or_insert(offset);
    if first_offset != offset && acl_at(&out[acl_offsets.start..], first_offset as usize) == acl {
        out.extend_from_slice(&[0xff; 4]);
        out.extend_from_slice(&first_offset.to_be_bytes());
    } else {
        out.put_bytes(acl);
    }
}

/// Returns a command's zxid and an iterator over its changes.
pub fn parse(bytes: &[u8]) -> (u64, Changes<'_>) {
    (take_u64(&mut Reader::new(bytes)), Changes { bytes, offset: 8 })
}

/// Iterates over one command's changes. The realm wrote these bytes, so they are not validated.
pub struct Changes<'a> {
    bytes: &'a [u8],
    /// The offset of the next change. A caller can save it to resume later.
    pub offset: usize,
}

impl<'a> Iterator for Changes<'a> {
    type Item = Change<'a>;

    fn next(&mut self) -> Option<Change<'a>> {
        let (&tag, rest) = self.bytes[self.offset..].split_first()?;
        let bytes = self.bytes;
        let reader = &mut Reader::new(rest);
        let change = match tag {
            1..=3 => {
                let path = take_bytes(reader).expect("a path is never null");
                let acl = take_acl(bytes, reader);
                match tag {
                    1 => Change::Created { path, acl, parent_acl: take_acl(bytes, reader) },
                    2 => Change::Deleted { path, acl, parent_acl: take_acl(bytes, reader) },
                    _ => Change::DataChanged { path, acl },
                }
            }
            10 => Change::SessionEnded { session: take_u64(reader) },
            11 => Change::SessionMoved { session: take_u64(reader), origin: take_u64(reader) },
            tag => unreachable!("the realm writes no change {tag}"),
        };
        self.offset = bytes.len() - reader.rest().len();
        Some(change)
    }
}

fn take_u64(reader: &mut Reader<'_>) -> u64 {
    reader.i64().expect("the change is complete") as u64
}

fn take_bytes<'a>(reader: &mut Reader<'a>) -> Option<&'a [u8]> {
    reader.bytes().expect("the change is complete")
}

/// Reads an ACL, or a reference to an earlier ACL in `changes`. A reference is jute's encoding of
/// null, followed by an offset.
fn take_acl<'a>(changes: &'a [u8], reader: &mut Reader<'a>) -> &'a [u8] {
    match take_bytes(reader) {
        None => acl_at(changes, reader.i32().expect("the change is complete") as u32 as usize),
        Some(b"") => acl::OPEN,
        Some(acl) => acl,
    }
}

fn acl_at(changes: &[u8], offset: usize) -> &[u8] {
    take_bytes(&mut Reader::new(&changes[offset..])).expect("a reference points to a whole ACL")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_round_trip() {
        let long_acl = [7; 500];
        let other_acl = [8; 500];
        let changes = [
            Change::Created { path: b"/l", acl: &long_acl, parent_acl: &other_acl },
            Change::Deleted { path: b"/l", acl: &other_acl, parent_acl: &long_acl },
            Change::Created { path: b"/a", acl: acl::OPEN, parent_acl: acl::READ_ONLY },
            Change::Deleted { path: b"/a", acl: acl::READ_ONLY, parent_acl: acl::OPEN },
            Change::DataChanged { path: b"/", acl: acl::OPEN },
            Change::SessionEnded { session: 7 },
            Change::SessionMoved { session: 8, origin: 9 },
        ];
        let mut out = 42u64.to_be_bytes().to_vec();
        let mut acl_offsets = AclOffsets::default();
        changes.iter().for_each(|change| change.write(&mut acl_offsets, &mut out));
        assert!(out.len() < 1_300, "each long ACL is written once");
        let (zxid, decoded) = parse(&out);
        assert_eq!((zxid, decoded.collect::<Vec<_>>()), (42, changes.to_vec()));
    }
}
