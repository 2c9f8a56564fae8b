//! Encodes a command's changes for the doors, which fire the watches.
//!
//! ```text
//! command = zxid u64, changes until the end
//! change  = 1 created | 2 deleted   path, list of the node, list of its parent
//!         | 3 data changed          path, list of the node
//!         | 10 session ended        session u64
//!         | 11 session moved        session u64, origin u64
//! path, list = length u32, bytes
//! list       = u32::MAX, offset u32: refers to the earlier list at that offset in this command's changes
//! ```
//! Numbers are big-endian. Each list is the ACL at the time of the change, because events go only to clients with read
//! permission. The open ACL is encoded as empty. A long ACL is written only once per command, because a multi may repeat it
//! thousands of times.

use std::collections::BTreeMap;

use quorate_base::sum::hash64;

use super::acl;

/// An ACL of at least this size is written only once per command.
const LONG: usize = 128;

/// The offsets of the long ACLs in a command's changes, by hash.
#[derive(Default)]
pub struct Lists {
    /// Where the command's changes begin.
    start: usize,
    known: BTreeMap<u64, u32>,
}

impl Lists {
    pub fn begin(&mut self, start: usize) {
        self.start = start;
        self.known.clear();
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change<'a> {
    Created {
        path: &'a [u8],
        list: &'a [u8],
        parent_list: &'a [u8],
    },
    Deleted {
        path: &'a [u8],
        list: &'a [u8],
        parent_list: &'a [u8],
    },
    Data {
        path: &'a [u8],
        list: &'a [u8],
    },
    /// The session was closed or has expired. The edge that serves it closes the connection.
    Ended {
        session: u64,
    },
    /// The session has moved to the edge `origin`. Any other edge that serves it closes the connection.
    Moved {
        session: u64,
        origin: u64,
    },
}

impl Change<'_> {
    pub fn write(&self, lists: &mut Lists, out: &mut Vec<u8>) {
        match *self {
            Change::Created { path, list, parent_list } => {
                out.push(1);
                put(path, out);
                put_list(list, lists, out);
                put_list(parent_list, lists, out);
            }
            Change::Deleted { path, list, parent_list } => {
                out.push(2);
                put(path, out);
                put_list(list, lists, out);
                put_list(parent_list, lists, out);
            }
            Change::Data { path, list } => {
                out.push(3);
                put(path, out);
                put_list(list, lists, out);
            }
            Change::Ended { session } => {
                out.push(10);
                out.extend_from_slice(&session.to_be_bytes());
            }
            Change::Moved { session, origin } => {
                out.push(11);
                out.extend_from_slice(&session.to_be_bytes());
                out.extend_from_slice(&origin.to_be_bytes());
            }
        }
    }
}

fn put(bytes: &[u8], out: &mut Vec<u8>) {
    out.extend_from_slice(&(bytes.len() as u32).to_be_bytes());
    out.extend_from_slice(bytes);
}

fn put_list(list: &[u8], lists: &mut Lists, out: &mut Vec<u8>) {
    if list.len() < LONG {
        return put(if list == acl::OPEN { b"" } else { list }, out);
    }
    let (sum, here) = (hash64(list), (out.len() - lists.start) as u32);
    let known = *lists.known.entry(sum).or_insert(here);
    if known != here && take(&mut &out[lists.start + known as usize..]) == list {
        out.extend_from_slice(&[0xff; 4]);
        out.extend_from_slice(&known.to_be_bytes());
    } else {
        put(list, out);
    }
}

/// Returns a command's zxid and an iterator over its changes.
pub fn all(bytes: &[u8]) -> (u64, Changes<'_>) {
    (take_u64(&mut &bytes[..]), Changes { whole: bytes, at: 8 })
}

/// Iterates over one command's changes. The realm wrote these bytes, so they are not validated.
pub struct Changes<'a> {
    whole: &'a [u8],
    /// The offset of the next change. A caller can save it to resume later.
    pub at: usize,
}

impl<'a> Iterator for Changes<'a> {
    type Item = Change<'a>;

    fn next(&mut self) -> Option<Change<'a>> {
        let whole = self.whole;
        let (&what, mut rest) = whole[self.at..].split_first()?;
        let rest = &mut rest;
        let change = match what {
            1 => Change::Created {
                path: take(rest),
                list: take_list(whole, rest),
                parent_list: take_list(whole, rest),
            },
            2 => Change::Deleted {
                path: take(rest),
                list: take_list(whole, rest),
                parent_list: take_list(whole, rest),
            },
            3 => Change::Data { path: take(rest), list: take_list(whole, rest) },
            10 => Change::Ended { session: take_u64(rest) },
            11 => Change::Moved { session: take_u64(rest), origin: take_u64(rest) },
            what => unreachable!("the realm writes no change {what}"),
        };
        self.at = whole.len() - rest.len();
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

fn take<'a>(rest: &mut &'a [u8]) -> &'a [u8] {
    let length = take_u32(rest);
    let (bytes, tail) = rest.split_at(length);
    *rest = tail;
    bytes
}

fn take_list<'a>(whole: &'a [u8], rest: &mut &'a [u8]) -> &'a [u8] {
    if let Some(tail) = rest.strip_prefix(&[0xff; 4]) {
        *rest = tail;
        let at = take_u32(rest);
        return take(&mut &whole[at..]);
    }
    match take(rest) {
        b"" => acl::OPEN,
        list => list,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_round_trip() {
        let (long, other) = ([7; 500], [8; 500]);
        let changes = [
            Change::Created { path: b"/l", list: &long, parent_list: &other },
            Change::Deleted { path: b"/l", list: &other, parent_list: &long },
            Change::Created { path: b"/a", list: acl::OPEN, parent_list: acl::READ_ONLY },
            Change::Deleted { path: b"/a", list: acl::READ_ONLY, parent_list: acl::OPEN },
            Change::Data { path: b"/", list: acl::OPEN },
            Change::Ended { session: 7 },
            Change::Moved { session: 8, origin: 9 },
        ];
        let mut out = 42u64.to_be_bytes().to_vec();
        let mut lists = Lists::default();
        changes.iter().for_each(|change| change.write(&mut lists, &mut out));
        assert!(out.len() < 1_300, "each long list stands there once");
        let (zxid, back) = all(&out);
        assert_eq!((zxid, back.collect::<Vec<_>>()), (42, changes.to_vec()));
    }
}
