//! The stored record of a znode.
//!
//! ```text
//!  0 kind u8 | 1 data_is_null u8 | 2 data_is_large u8 | 4 acl u32 | 8 czxid | 16 mzxid | 24 pzxid
//! 32 ctime | 40 mtime
//! 48 children_created u64 | 56 version i32 | 60 aversion i32 | 64 children u32
//! 68 only in an ephemeral znode: session u64
//! 68 only in a TTL znode: ttl_ms u64 | 76 written_at u64
//! the data follows
//! ```
//! Numbers are little-endian, and fields without a type are u64. `data_is_null` is 1 if the znode's
//! data is jute's null, which differs from empty data. If `data_is_large` is 1, a `LargeValue`
//! takes the place of the data.
//!
//! `children_created` counts the children ever created, and supplies the suffix of sequential
//! names. It has 64 bits, so suffixes grow longer where ZooKeeper's 32-bit counter would overflow.
//! The cversion that clients see is derived from `children_created` and `children`.

use quorate_base::Nanos;
use quorate_tables::{LargeValue, StoredValue};

use super::jute::Stat;

const FIXED_BYTES: usize = 68;

/// The kind of a znode, which determines how long it exists.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum NodeKind {
    /// Exists until a client deletes it.
    #[default]
    Persistent,
    /// Exists until its session ends.
    Ephemeral { session: u64 },
    /// Removed after its last child is deleted.
    Container,
    /// Removed if it has no children and has not been written for `ttl_ms` milliseconds.
    Ttl { ttl_ms: u64, written_at: Nanos },
}

impl NodeKind {
    fn extra_bytes(self) -> usize {
        match self {
            NodeKind::Persistent | NodeKind::Container => 0,
            NodeKind::Ephemeral { .. } => 8,
            NodeKind::Ttl { .. } => 16,
        }
    }
}

/// A znode's record, borrowed from the store.
#[derive(Clone, Copy)]
pub struct Node<'a>(&'a [u8]);

/// A decoded copy of all fields of a znode's record except the data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeMeta {
    pub kind: NodeKind,
    /// The id of the znode's ACL in the ACL table.
    pub acl: u32,
    pub czxid: u64,
    pub mzxid: u64,
    pub pzxid: u64,
    pub ctime: u64,
    pub mtime: u64,
    /// The number of children ever created.
    pub children_created: u64,
    pub version: i32,
    pub aversion: i32,
    pub children: u32,
    /// The length of the data. The record has no such field, so `write` ignores it.
    pub data_len: u32,
}

/// What a write must know about the znode that it replaces.
#[derive(Clone, Copy, Debug)]
pub struct NodeShape {
    pub kind: NodeKind,
    pub data_len: u32,
}

impl NodeShape {
    /// The size of the record if it contains its data.
    pub fn inline_record_len(self) -> u64 {
        (FIXED_BYTES + self.kind.extra_bytes()) as u64 + u64::from(self.data_len)
    }
}

impl<'a> Node<'a> {
    pub fn new(record: &'a [u8]) -> Node<'a> {
        debug_assert!(record.len() >= FIXED_BYTES);
        Node(record)
    }

    /// Like `new`, but returns `None` if the record is too short or has an unknown kind. Used for
    /// records from a snapshot.
    pub fn try_new(record: &'a [u8]) -> Option<Node<'a>> {
        let extra_bytes = match record.first()? {
            0 | 2 => 0,
            1 => 8,
            3 => 16,
            _ => return None,
        };
        let data = record.get(FIXED_BYTES + extra_bytes..)?;
        (record[2] == 0 || data.len() == LargeValue::ENCODED_BYTES).then_some(Node(record))
    }

    fn u64_at(self, offset: usize) -> u64 {
        u64::from_le_bytes(self.0[offset..offset + 8].try_into().unwrap())
    }

    fn u32_at(self, offset: usize) -> u32 {
        u32::from_le_bytes(self.0[offset..offset + 4].try_into().unwrap())
    }

    pub fn kind(self) -> NodeKind {
        match self.0[0] {
            0 => NodeKind::Persistent,
            1 => NodeKind::Ephemeral { session: self.u64_at(FIXED_BYTES) },
            2 => NodeKind::Container,
            3 => NodeKind::Ttl {
                ttl_ms: self.u64_at(FIXED_BYTES),
                written_at: Nanos(self.u64_at(FIXED_BYTES + 8)),
            },
            kind => unreachable!("no node is of kind {kind}"),
        }
    }

    pub fn acl(self) -> u32 {
        self.u32_at(4)
    }

    pub fn children(self) -> u32 {
        self.u32_at(64)
    }

    pub fn meta(self) -> NodeMeta {
        NodeMeta {
            kind: self.kind(),
            acl: self.acl(),
            czxid: self.u64_at(8),
            mzxid: self.u64_at(16),
            pzxid: self.u64_at(24),
            ctime: self.u64_at(32),
            mtime: self.u64_at(40),
            children_created: self.u64_at(48),
            version: self.u32_at(56) as i32,
            aversion: self.u32_at(60) as i32,
            children: self.children(),
            data_len: self.data_len() as u32,
        }
    }

    /// The data as the record holds it, or `None` if it is null. See `Store::load_data`.
    #[inline]
    pub fn data(self) -> Option<StoredValue<'a>> {
        let bytes = &self.0[FIXED_BYTES + self.kind().extra_bytes()..];
        let decode = || StoredValue::decode(bytes, self.0[2] != 0).expect("the record is complete");
        (self.0[1] == 0).then(decode)
    }

    #[inline]
    pub fn data_len(self) -> usize {
        self.data().map_or(0, StoredValue::len)
    }

    pub fn stat(self) -> Stat {
        self.meta().stat()
    }
}

impl NodeMeta {
    #[inline]
    pub fn shape(&self) -> NodeShape {
        NodeShape { kind: self.kind, data_len: self.data_len }
    }

    pub fn stat(&self) -> Stat {
        Stat {
            czxid: self.czxid as i64,
            mzxid: self.mzxid as i64,
            ctime: self.ctime as i64,
            mtime: self.mtime as i64,
            version: self.version,
            // ZooKeeper's cversion counts the creations and the deletions of children. The
            // deletions are the creations minus the current children.
            cversion: (self.children_created as i32)
                .wrapping_mul(2)
                .wrapping_sub(self.children as i32),
            aversion: self.aversion,
            ephemeral_owner: match self.kind {
                NodeKind::Ephemeral { session } => session as i64,
                _ => 0,
            },
            data_length: self.data_len as i32,
            num_children: self.children as i32,
            pzxid: self.pzxid as i64,
        }
    }

    /// Encodes the record into `out`, replacing its contents.
    pub fn write(&self, data: Option<StoredValue<'_>>, out: &mut Vec<u8>) {
        out.clear();
        let mut header = [0; FIXED_BYTES];
        header[0] = match self.kind {
            NodeKind::Persistent => 0,
            NodeKind::Ephemeral { .. } => 1,
            NodeKind::Container => 2,
            NodeKind::Ttl { .. } => 3,
        };
        header[1] = data.is_none().into();
        header[2] = data.and_then(StoredValue::large).is_some().into();
        header[4..8].copy_from_slice(&self.acl.to_le_bytes());
        let words =
            [self.czxid, self.mzxid, self.pzxid, self.ctime, self.mtime, self.children_created];
        header[8..56].copy_from_slice(words.map(u64::to_le_bytes).as_flattened());
        header[56..60].copy_from_slice(&self.version.to_le_bytes());
        header[60..64].copy_from_slice(&self.aversion.to_le_bytes());
        header[64..68].copy_from_slice(&self.children.to_le_bytes());
        out.extend_from_slice(&header);
        match self.kind {
            NodeKind::Persistent | NodeKind::Container => {}
            NodeKind::Ephemeral { session } => out.extend_from_slice(&session.to_le_bytes()),
            NodeKind::Ttl { ttl_ms, written_at } => {
                out.extend_from_slice(&ttl_ms.to_le_bytes());
                out.extend_from_slice(&written_at.0.to_le_bytes());
            }
        }
        data.unwrap_or_default().append_to(out);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_keeps_every_field_of_every_kind() {
        let kinds = [
            NodeKind::Persistent,
            NodeKind::Ephemeral { session: 0x0100_0000_0000_0007 },
            NodeKind::Container,
            NodeKind::Ttl { ttl_ms: 5000, written_at: Nanos(77) },
        ];
        for kind in kinds {
            let large = LargeValue::from_bytes(&[1; LargeValue::ENCODED_BYTES]);
            let inline = |bytes: &'static [u8]| Some(StoredValue::Inline(bytes));
            for data in [None, inline(b""), inline(b"some data"), large.map(StoredValue::Large)] {
                let meta = NodeMeta {
                    kind,
                    acl: 9,
                    czxid: 1,
                    mzxid: 2,
                    pzxid: 3,
                    ctime: 4,
                    mtime: 5,
                    children_created: 6,
                    version: 7,
                    aversion: -8,
                    children: 2,
                    data_len: data.map_or(0, StoredValue::len) as u32,
                };
                let mut record = Vec::new();
                meta.write(data, &mut record);
                let node = Node::new(&record);
                assert_eq!((node.meta(), node.data()), (meta, data));
                assert_eq!(node.stat().cversion, 10);
            }
        }
    }
}
