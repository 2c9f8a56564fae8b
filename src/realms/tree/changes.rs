//! Encodes a command's changes for the doors, which fire the watches.
//!
//! ```text
//! command = zxid u64, changes until the end
//! change  = 1 created | 2 deleted   path, acl of the znode, acl of its parent
//!         | 3 data changed          path, acl of the znode
//!         | 10 session ended        session u64
//!         | 11 session moved        session u64, origin u64
//! path, acl = length u32, bytes
//! acl       = u32::MAX, offset u32: refers to the earlier ACL at that offset in this command's changes
//! ```
//! Numbers are big-endian. A change includes the ACLs in effect at the time, because events go only to clients with read
//! permission. The open ACL is encoded as empty. A long ACL is written only once per command, because a multi may repeat it
//! thousands of times.

use std::collections::BTreeMap;

use quorate_base::checksum::hash64;

use super::acl;

/// An ACL of at least this size is written only once per command.
const LONG_ACL_BYTES: usize = 128;

/// The offsets of the long ACLs in a command's changes, by hash.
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
    Created {
        path: &'a [u8],
        acl: &'a [u8],
        parent_acl: &'a [u8],
    },
    Deleted {
        path: &'a [u8],
        acl: &'a [u8],
        parent_acl: &'a [u8],
    },
    DataChanged {
        path: &'a [u8],
        acl: &'a [u8],
    },
    /// The session was closed or has expired. The edge that serves it closes the connection.
    SessionEnded {
        session: u64,
    },
    /// The session has moved to the edge `origin`. Any other edge that serves it closes the connection.
    SessionMoved {
        session: u64,
        origin: u64,
    },
}

impl Change<'_> {
    pub fn write(&self, acl_offsets: &mut AclOffsets, out: &mut Vec<u8>) {
        match *self {
            Change::Created { path, acl, parent_acl } => {
                out.push(1);
                put_bytes(path, out);
                put_acl(acl, acl_offsets, out);
                put_acl(parent_acl, acl_offsets, out);
            }
            Change::Deleted { path, acl, parent_acl } => {
                out.push(2);
                put_bytes(path, out);
                put_acl(acl, acl_offsets, out);
                put_acl(parent_acl, acl_offsets, out);
            }
            Change::DataChanged { path, acl } => {
                out.push(3);
                put_bytes(path, out);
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

fn put_bytes(bytes: &[u8], out: &mut Vec<u8>) {
    out.extend_from_slice(&(bytes.len() as u32).to_be_bytes());
    out.extend_from_slice(bytes);
}

fn put_acl(acl: &[u8], acl_offsets: &mut AclOffsets, out: &mut Vec<u8>) {
    if acl.len() < LONG_ACL_BYTES {
        return put_bytes(if acl == acl::OPEN { b"" } else { acl }, out);
    }
    let (hash, offset) = (hash64(acl), (out.len() - acl_offsets.start) as u32);
    let first_offset = *acl_offsets.by_hash.entry(hash).or_insert(offset);
    if first_offset != offset && take_bytes(&mut &out[acl_offsets.start + first_offset as usize..]) == acl {
        out.extend_from_slice(&[0xff; 4]);
        out.extend_from_slice(&first_offset.to_be_bytes());
    } else {
        put_bytes(acl, out);
    }
}

/// Returns a command's zxid and an iterator over its changes.
pub fn parse(bytes: &[u8]) -> (u64, Changes<'_>) {
    (take_u64(&mut &bytes[..]), Changes { bytes, offset: 8 })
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
        let bytes = self.bytes;
        let (&tag, mut rest) = bytes[self.offset..].split_first()?;
        let rest = &mut rest;
        let change = match tag {
            1 => Change::Created {
                path: take_bytes(rest),
                acl: take_acl(bytes, rest),
                parent_acl: take_acl(bytes, rest),
            },
            2 => Change::Deleted {
                path: take_bytes(rest),
                acl: take_acl(bytes, rest),
                parent_acl: take_acl(bytes, rest),
            },
            3 => Change::DataChanged { path: take_bytes(rest), acl: take_acl(bytes, rest) },
            10 => Change::SessionEnded { session: take_u64(rest) },
            11 => Change::SessionMoved { session: take_u64(rest), origin: take_u64(rest) },
            tag => unreachable!("the realm writes no change {tag}"),
        };
        self.offset = bytes.len() - rest.len();
        Some(change)
    }
}

fn take_u64(rest: &mut &[u8]) -> u64 {
    let (head, tail) = rest.split_first_chunk::<8>().expect("eight bytes of a change");
    *rest = tail;
    u64::from_be_bytes(*head)
}

fn take_u32(rest: &mut &[u8]) -> usize {
    let (head, tail) = rest.split_first_chunk::<4>().expect("a length in a change");
    *rest = tail;
    u32::from_be_bytes(*head) as usize
}

fn take_bytes<'a>(rest: &mut &'a [u8]) -> &'a [u8] {
    let length = take_u32(rest);
    let (bytes, tail) = rest.split_at(length);
    *rest = tail;
    bytes
}

fn take_acl<'a>(bytes: &'a [u8], rest: &mut &'a [u8]) -> &'a [u8] {
    if let Some(tail) = rest.strip_prefix(&[0xff; 4]) {
        *rest = tail;
        let offset = take_u32(rest);
        return take_bytes(&mut &bytes[offset..]);
    }
    match take_bytes(rest) {
        b"" => acl::OPEN,
        acl => acl,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_round_trip() {
        let (long, other) = ([7; 500], [8; 500]);
        let changes = [
            Change::Created { path: b"/l", acl: &long, parent_acl: &other },
            Change::Deleted { path: b"/l", acl: &other, parent_acl: &long },
            Change::Created { path: b"/a", acl: acl::OPEN, parent_acl: acl::READ_ONLY },
            Change::Deleted { path: b"/a", acl: acl::READ_ONLY, parent_acl: acl::OPEN },
            Change::DataChanged { path: b"/", acl: acl::OPEN },
            Change::SessionEnded { session: 7 },
            Change::SessionMoved { session: 8, origin: 9 },
        ];
        let mut out = 42u64.to_be_bytes().to_vec();
        let mut acl_offsets = AclOffsets::default();
        changes.iter().for_each(|change| change.write(&mut acl_offsets, &mut out));
        assert!(out.len() < 1_300, "each long list stands there once");
        let (zxid, decoded) = parse(&out);
        assert_eq!((zxid, decoded.collect::<Vec<_>>()), (42, changes.to_vec()));
    }
}
