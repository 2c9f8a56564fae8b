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
//! to clients with read permission. The open ACL is encoded as empty. A large command writes each
//! ACL only once, because it may change thousands of znodes with that ACL.

use std::collections::BTreeMap;

use quorate_api::Meter;

use super::acl;
use super::jute::{Reader, Write};
use super::store::{OPEN_ACL, Store};

/// A command writes its ACLs in full, without remembering them, while its changes fit into this
/// size.
const SMALL_CHANGES_BYTES: usize = 1 << 10;

const CREATED: u8 = 1;
const DELETED: u8 = 2;
const DATA_CHANGED: u8 = 3;
const SESSION_ENDED: u8 = 10;
const SESSION_MOVED: u8 = 11;

/// Writes the changes of the current command.
#[derive(Default)]
pub(super) struct ChangeWriter {
    /// The offset at which the command's changes begin.
    start: usize,
    /// The offsets of the ACLs to which later changes may refer, by ACL id.
    acl_offsets: BTreeMap<u32, u32>,
}

/// An ACL with its id.
#[derive(Clone, Copy)]
pub(super) struct StoredAcl<'a> {
    id: u32,
    bytes: &'a [u8],
}

impl<'a> StoredAcl<'a> {
    #[inline]
    pub fn read(store: &'a Store, id: u32, meter: &Meter) -> StoredAcl<'a> {
        StoredAcl { id, bytes: store.acl(id, meter) }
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

/// `acls` are those of the znode and of its parent.
impl ChangeWriter {
    pub fn begin(&mut self, start: usize) {
        self.start = start;
        self.acl_offsets.clear();
    }

    pub fn created(&mut self, path: &[u8], acls: [StoredAcl<'_>; 2], out: &mut Vec<u8>) {
        self.put_change(CREATED, path, &acls, out);
    }

    pub fn deleted(&mut self, path: &[u8], acls: [StoredAcl<'_>; 2], out: &mut Vec<u8>) {
        self.put_change(DELETED, path, &acls, out);
    }

    pub fn data_changed(&mut self, path: &[u8], acl: StoredAcl<'_>, out: &mut Vec<u8>) {
        self.put_change(DATA_CHANGED, path, &[acl], out);
    }

    #[inline]
    fn put_change(&mut self, tag: u8, path: &[u8], acls: &[StoredAcl<'_>], out: &mut Vec<u8>) {
        out.push(tag);
        out.put_bytes(path);
        acls.iter().for_each(|acl| self.put_acl(*acl, out));
    }

    #[inline]
    fn put_acl(&mut self, acl: StoredAcl<'_>, out: &mut Vec<u8>) {
        if acl.id == OPEN_ACL {
            return out.put_bytes(b"");
        }

        let offset = out.len() - self.start;
        if offset + acl.bytes.len() <= SMALL_CHANGES_BYTES {
            return out.put_bytes(acl.bytes);
        }

        let first_offset = *self.acl_offsets.entry(acl.id).or_insert(offset as u32);
        if first_offset == offset as u32 {
            out.put_bytes(acl.bytes);
        } else {
            out.put_nullable(None);
            out.extend_from_slice(&first_offset.to_be_bytes());
        }
    }
}

pub(super) fn write_session_ended(session: u64, out: &mut Vec<u8>) {
    out.push(SESSION_ENDED);
    out.extend_from_slice(&session.to_be_bytes());
}

pub(super) fn write_session_moved(session: u64, origin: u64, out: &mut Vec<u8>) {
    out.push(SESSION_MOVED);
    out.extend_from_slice(&session.to_be_bytes());
    out.extend_from_slice(&origin.to_be_bytes());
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
            CREATED | DELETED | DATA_CHANGED => {
                let path = take_bytes(reader).expect("a path is never null");
                let acl = take_acl(bytes, reader);
                match tag {
                    CREATED => Change::Created { path, acl, parent_acl: take_acl(bytes, reader) },
                    DELETED => Change::Deleted { path, acl, parent_acl: take_acl(bytes, reader) },
                    _ => Change::DataChanged { path, acl },
                }
            }
            SESSION_ENDED => Change::SessionEnded { session: take_u64(reader) },
            SESSION_MOVED => {
                Change::SessionMoved { session: take_u64(reader), origin: take_u64(reader) }
            }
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
        let long = StoredAcl { id: 7, bytes: &[7; 2000] };
        let other = StoredAcl { id: 8, bytes: &[8; 2000] };
        let open = StoredAcl { id: OPEN_ACL, bytes: acl::OPEN };
        let read_only = StoredAcl { id: 1, bytes: acl::READ_ONLY };

        let mut out = 42u64.to_be_bytes().to_vec();
        let mut writer = ChangeWriter::default();
        writer.created(b"/a", [open, read_only], &mut out);
        writer.created(b"/l", [long, other], &mut out);
        writer.deleted(b"/l", [other, long], &mut out);
        writer.deleted(b"/a", [read_only, open], &mut out);
        writer.data_changed(b"/", open, &mut out);
        write_session_ended(7, &mut out);
        write_session_moved(8, 9, &mut out);
        assert!(out.len() < 4_300, "each long ACL is written once");

        let expected = [
            Change::Created { path: b"/a", acl: acl::OPEN, parent_acl: acl::READ_ONLY },
            Change::Created { path: b"/l", acl: long.bytes, parent_acl: other.bytes },
            Change::Deleted { path: b"/l", acl: other.bytes, parent_acl: long.bytes },
            Change::Deleted { path: b"/a", acl: acl::READ_ONLY, parent_acl: acl::OPEN },
            Change::DataChanged { path: b"/", acl: acl::OPEN },
            Change::SessionEnded { session: 7 },
            Change::SessionMoved { session: 8, origin: 9 },
        ];
        let (zxid, decoded) = parse(&out);
        assert_eq!((zxid, decoded.collect::<Vec<_>>()), (42, expected.to_vec()));
    }
}
