//! Builds a tree from a ZooKeeper server's newest snapshot and the transaction log after it.
//!
//! ZooKeeper's snapshots are fuzzy: they are taken while writes continue, and may already contain
//! some of the log's transactions. Replay must therefore be idempotent. This module does no I/O.
//! `snapshot` and `log` decode bytes and report the offset of any error.

pub mod log;
pub mod snapshot;

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use log::{Entry, Txn};
use quorate_api::Meter;
use quorate_base::Nanos;
use quorate_tables::access::AlwaysOk;

use super::jute::DecodeError;
use super::node::{NodeKind, NodeMeta};
use super::{Tree, acl, paths, store::PATH_MAX};

/// The error for a malformed ZooKeeper snapshot or log file.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("offset {offset}: {reason}")]
pub struct ImportError {
    pub offset: u64,
    pub reason: String,
}

/// The reason why the imported znodes do not form a tree.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidTree {
    #[error("node {path} has no parent")]
    NoParent { path: String },
    #[error("the path {prefix}... has {len} bytes, the limit is {PATH_MAX}")]
    PathTooLong { prefix: String, len: usize },
}

impl ImportError {
    fn new(offset: usize, reason: impl Into<String>) -> ImportError {
        ImportError { offset: offset as u64, reason: reason.into() }
    }

    fn malformed(offset: usize, error: DecodeError) -> ImportError {
        ImportError::new(offset, error.to_string())
    }
}

/// A znode as ZooKeeper stores it. `cversion` counts the children ever created. `owner` is the
/// session id of an ephemeral znode, a special value for a container or TTL znode, and otherwise 0.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Node {
    pub data: Option<Vec<u8>>,
    /// The encoded ACL. It is reference-counted, because many znodes may share one large ACL.
    pub acl: Rc<[u8]>,
    pub czxid: i64,
    pub mzxid: i64,
    pub ctime: i64,
    pub mtime: i64,
    pub version: i32,
    pub cversion: i32,
    pub aversion: i32,
    pub owner: i64,
    pub pzxid: i64,
}

const CONTAINER_OWNER: i64 = i64::MIN;
/// These bits are set in the `owner` of a TTL znode. The low five bytes of such an `owner` hold the
/// TTL in milliseconds.
const TTL_OWNER_MASK: u64 = 0xff << 56;
const TTL_MAX_MS: u64 = (1 << 40) - 1;

/// An ACL that allows nothing. It replaces any ACL that a snapshot refers to by id but does not
/// define.
const DENY_ALL_ACL: &[u8] = b"\0\0\0\x01\0\0\0\0\0\0\0\x05world\0\0\0\x06anyone";

/// A ZooKeeper server's state during the import.
#[derive(Debug, Default)]
pub struct ImportState {
    /// The znodes by path. The root's path is empty.
    pub nodes: BTreeMap<Vec<u8>, Node>,
    /// The timeout in milliseconds of each session, by session id.
    pub sessions: BTreeMap<i64, i32>,
    /// The zxid of the last transaction.
    pub zxid: i64,
    /// The number of transactions applied from the log.
    pub applied_txns: u64,
    /// The last digest that ZooKeeper logged, as (zxid, digest).
    pub digest: Option<(i64, u64)>,
    /// The paths of the ephemeral znodes that each session has created. Some may have been deleted
    /// since, or belong to another session now.
    ephemerals: BTreeMap<i64, BTreeSet<Vec<u8>>>,
}

impl Node {
    fn kind(&self) -> NodeKind {
        match self.owner {
            0 => NodeKind::Persistent,
            CONTAINER_OWNER => NodeKind::Container,
            owner if owner as u64 & TTL_OWNER_MASK == TTL_OWNER_MASK => {
                // Restart the TTL, because the two systems' clocks are not comparable.
                NodeKind::Ttl { ttl_ms: owner as u64 & TTL_MAX_MS, written_at: Nanos(0) }
            }
            owner => NodeKind::Ephemeral { session: owner as u64 },
        }
    }
}

/// The `owner` value with which ZooKeeper stores a znode of this kind.
pub fn ephemeral_owner(kind: NodeKind) -> i64 {
    match kind {
        NodeKind::Persistent => 0,
        NodeKind::Container => CONTAINER_OWNER,
        NodeKind::Ttl { ttl_ms, .. } => (TTL_OWNER_MASK | ttl_ms) as i64,
        NodeKind::Ephemeral { session } => session as i64,
    }
}

/// Converts a path from the log to a key of `ImportState::nodes`. The log calls the root "/", and a
/// snapshot calls it "".
fn key_of(path: &[u8]) -> &[u8] {
    if path == b"/" { b"" } else { path }
}

fn parent_of(path: &[u8]) -> &[u8] {
    paths::split(path).0
}

impl ImportState {
    /// The state of a new ZooKeeper server.
    pub fn empty() -> ImportState {
        let node = Node { data: Some(Vec::new()), acl: acl::OPEN.into(), ..Node::default() };
        let paths = ["", "/zookeeper", "/zookeeper/quota", "/zookeeper/config"];
        ImportState {
            nodes: paths.map(|path| (path.into(), node.clone())).into(),
            ..ImportState::default()
        }
    }

    /// Applies a log entry if its zxid is greater than the state's.
    pub fn apply(&mut self, entry: &Entry<'_>) {
        if entry.zxid <= self.zxid {
            return;
        }
        self.apply_txn(entry, &entry.txn);
        self.zxid = entry.zxid;
        self.applied_txns += 1;
        self.digest = entry.digest.map(|digest| (entry.zxid, digest)).or(self.digest);
    }

    fn apply_txn(&mut self, entry: &Entry<'_>, txn: &Txn<'_>) {
        match txn {
            Txn::Create { path, data, acl, owner, parent_cversion } => {
                let node = Node {
                    data: data.map(<[u8]>::to_vec),
                    acl: acl[..].into(),
                    czxid: entry.zxid,
                    mzxid: entry.zxid,
                    pzxid: entry.zxid,
                    ctime: entry.time,
                    mtime: entry.time,
                    owner: owner.unwrap_or(entry.session),
                    ..Node::default()
                };
                self.create(path, node, *parent_cversion);
            }
            Txn::Delete { path } => self.delete(path, entry.zxid),
            Txn::SetData { path, data, version } => {
                if let Some(node) = self.nodes.get_mut(key_of(path)) {
                    node.data = data.map(<[u8]>::to_vec);
                    node.version = *version;
                    node.mtime = entry.time;
                    node.mzxid = entry.zxid;
                }
            }
            Txn::SetAcl { path, acl, version } => {
                if let Some(node) = self.nodes.get_mut(key_of(path)) {
                    node.acl = acl[..].into();
                    node.aversion = *version;
                }
            }
            Txn::CreateSession { timeout_ms } => {
                self.sessions.insert(entry.session, *timeout_ms);
            }
            Txn::CloseSession { paths } => {
                self.sessions.remove(&entry.session);
                // After a fuzzy snapshot, the paths in the log entry may differ from the znodes
                // that the session owns. Delete both sets.
                let mut ephemerals = self.ephemerals.remove(&entry.session).unwrap_or_default();
                ephemerals.retain(|path| {
                    self.nodes.get(path).is_some_and(|node| node.owner == entry.session)
                });
                ephemerals.extend(paths.iter().map(|path| path.to_vec()));
                ephemerals.iter().for_each(|path| self.delete(path, entry.zxid));
            }
            // If one part failed, the whole multi had no effect.
            Txn::Multi(parts) if parts.contains(&Txn::Failed) => {}
            Txn::Multi(parts) => parts.iter().for_each(|part| self.apply_txn(entry, part)),
            Txn::Check | Txn::Failed => {}
        }
    }

    fn create(&mut self, path: &[u8], node: Node, parent_cversion: i32) {
        let exists = self.nodes.contains_key(path);
        let Some(parent) = self.nodes.get_mut(parent_of(path)) else { return };
        let cversion =
            if parent_cversion == -1 { parent.cversion.wrapping_add(1) } else { parent_cversion };
        // If the snapshot already contains the znode, that copy is at least as new as this one. The
        // parent may still need to be updated.
        if (parent_cversion != -1 || !exists) && cversion > parent.cversion {
            parent.cversion = cversion;
            parent.pzxid = parent.pzxid.max(node.czxid);
        }
        match self.nodes.get_mut(path) {
            Some(old_node) => old_node.acl = node.acl,
            None => drop(self.insert(path, node)),
        }
    }

    /// Inserts a znode and records its owner. Returns the znode that had this path before.
    fn insert(&mut self, path: &[u8], node: Node) -> Option<Node> {
        if node.owner != 0 {
            self.ephemerals.entry(node.owner).or_default().insert(path.to_vec());
        }
        self.nodes.insert(path.to_vec(), node)
    }

    fn delete(&mut self, path: &[u8], zxid: i64) {
        if paths::is_root(path) {
            return;
        }
        self.nodes.remove(path);
        if let Some(parent) = self.nodes.get_mut(parent_of(path)) {
            parent.pzxid = parent.pzxid.max(zxid);
        }
    }

    /// Removes all sessions and their ephemeral znodes.
    pub fn drop_sessions(&mut self) {
        self.sessions.clear();
        self.drop_orphans();
    }

    /// Removes ephemeral znodes without a session, as ZooKeeper does at startup.
    pub fn drop_orphans(&mut self) {
        let sessions = &self.sessions;
        self.nodes.retain(|_, node| {
            !matches!(node.kind(), NodeKind::Ephemeral { .. }) || sessions.contains_key(&node.owner)
        });
    }

    /// Whether the state matches ZooKeeper's last digest. Returns `None` if there is no digest for
    /// this zxid.
    pub fn digest_matches(&self) -> Option<bool> {
        let (zxid, digest) = self.digest?;
        (zxid == self.zxid).then(|| self.hash() == digest)
    }

    /// Computes ZooKeeper's digest of the tree (digest version 2), which is the sum of the hashes
    /// of the znodes.
    pub fn hash(&self) -> u64 {
        let hashed_nodes = self.nodes.iter().filter(|(path, _)| !path.starts_with(b"/zookeeper/"));
        hashed_nodes
            .fold(0, |total, (path, node)| total.wrapping_add(u64::from(node_hash(path, node))))
    }

    /// Converts the state to the tree of a new cluster. All data stays in the records of its
    /// znodes, because a new cluster begins below `METER_LEVEL`.
    pub fn into_tree(self, meter: &Meter) -> Result<Tree, InvalidTree> {
        let mut tree = Tree::new();
        let access = tree.store.required(meter);
        let mut children: BTreeMap<&[u8], u32> = BTreeMap::new();
        for path in self.nodes.keys().filter(|path| !path.is_empty()) {
            let parent = parent_of(path);
            if !self.nodes.contains_key(parent) {
                return Err(InvalidTree::NoParent { path: String::from_utf8_lossy(path).into() });
            }
            *children.entry(parent).or_default() += 1;
        }
        for (path, node) in &self.nodes {
            if path.len() > PATH_MAX {
                let prefix = String::from_utf8_lossy(&path[..60]).into();
                return Err(InvalidTree::PathTooLong { prefix, len: path.len() });
            }
            // Skip the configuration, because the new cluster has different members.
            if path == b"/zookeeper/config" {
                continue;
            }

            let acl = if node.acl.is_empty() { DENY_ALL_ACL } else { &node.acl };
            let mut meta = NodeMeta {
                kind: node.kind(),
                acl: tree.store.intern_acl(acl, meter),
                czxid: node.czxid as u64,
                mzxid: node.mzxid as u64,
                pzxid: node.pzxid as u64,
                ctime: node.ctime as u64,
                mtime: node.mtime as u64,
                children_created: node.cversion as u32 as u64,
                version: node.version,
                aversion: node.aversion,
                children: children.get(&path[..]).copied().unwrap_or(0),
                ..NodeMeta::default()
            };

            let path = if path.is_empty() { b"/" } else { &path[..] };
            if let Some(builtin) = tree.store.meta(path, access).always_ok() {
                tree.store.remove(path, &builtin, meter);
            }
            tree.store.insert(path, &mut meta, node.data.as_deref(), meter);
        }
        while !tree.store.write_acl_references(meter) {}

        for (&id, &timeout_ms) in &self.sessions {
            tree.import_session(id as u64, timeout_ms.max(1) as u32, meter);
        }
        tree.zxid = self.zxid as u64;
        tree.is_config_stale = true;
        Ok(tree)
    }
}

fn node_hash(path: &[u8], node: &Node) -> u32 {
    let i64_fields =
        [node.czxid, node.mzxid, node.pzxid, node.ctime, node.mtime].map(i64::to_be_bytes);
    let i32_fields = [node.version, node.cversion, node.aversion].map(i32::to_be_bytes);
    let data = node.data.as_deref().unwrap_or_default();
    crc32(&[
        path,
        data,
        i64_fields.as_flattened(),
        i32_fields.as_flattened(),
        &node.owner.to_be_bytes(),
    ])
}

/// The standard CRC-32 of the concatenated parts. A slow, bitwise implementation is enough for a
/// one-time import.
fn crc32(parts: &[&[u8]]) -> u32 {
    let mut crc = u32::MAX;
    for &byte in parts.iter().copied().flatten() {
        crc ^= u32::from(byte);
        for _ in 0..8 {
            crc = crc >> 1 ^ (0xedb8_8320 & (crc & 1).wrapping_neg());
        }
    }
    !crc
}

/// An incremental Adler-32, the checksum of ZooKeeper's snapshots and log entries.
pub struct Adler32 {
    low: u32,
    high: u32,
}

impl Default for Adler32 {
    fn default() -> Adler32 {
        Adler32 { low: 1, high: 0 }
    }
}

impl Adler32 {
    pub fn update(&mut self, bytes: &[u8]) {
        // The 32-bit sums cannot overflow within 5552 bytes, so it is enough to reduce them once
        // per chunk.
        for part in bytes.chunks(5552) {
            for &byte in part {
                self.low += u32::from(byte);
                self.high += self.low;
            }
            self.low %= 65521;
            self.high %= 65521;
        }
    }

    pub fn value(&self) -> i64 {
        i64::from(self.high << 16 | self.low)
    }
}

pub fn adler32(bytes: &[u8]) -> i64 {
    let mut checksum = Adler32::default();
    checksum.update(bytes);
    checksum.value()
}

/// Copies an encoded ACL. A null vector becomes the open ACL, which allows everything.
fn acl_or_open(vector: Option<&[u8]>) -> Vec<u8> {
    vector.unwrap_or(acl::OPEN).to_vec()
}

#[cfg(test)]
mod tests;
