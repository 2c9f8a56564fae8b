//! The tree's tables, and the indexes that are derived from them.
//!
//! All replicated state is in the tables. The indexes of ephemeral znodes, container and TTL
//! znodes, quotas and ACL ids are rebuilt after a snapshot is loaded.
//!
//! - `records` writes znodes to the tables, and keeps large data apart from the metadata.
//! - `buffer` holds the changes of a multi until it can no longer fail.
//! - `acls` stores each ACL once.
//! - `index_size` estimates the memory of the indexes.
//! - `scans` visits children and descendants.

mod acls;
mod buffer;
mod index_size;
mod records;
mod scans;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use acls::AclIndex;
pub use acls::{OPEN_ACL, READ_ONLY_ACL};
use buffer::WriteBuffer;
use index_size::{IndexSize, znode_bytes};
use quorate_api::Meter;
use quorate_api::level::METER_LEVEL;
use quorate_tables::access::{Access, Fallible, ReadError, Required};
use quorate_tables::table::Builder;
use quorate_tables::{Key, StoredValue, Table};
pub use scans::Slice;

use super::node::{Node, NodeKind, NodeMeta, NodeShape};
use super::work::CommandWork;
use super::{config, paths, quota};

/// The maximum length of a path in bytes. It equals the maximum length of a table key.
pub const PATH_MAX: usize = quorate_tables::table::KEY_MAX;

/// The indexes of the realm's tables.
pub mod table {
    use quorate_tables::Paged;

    /// Maps the key of a path to the znode's record.
    pub const NODES: Paged = Paged::at(0);
    /// Maps an ACL id (u32, big-endian) to the ACL's reference count (u64, little-endian) and its
    /// entries.
    pub const ACLS: usize = 1;
    /// Maps a session id to its `Session`.
    pub const SESSIONS: usize = 2;
    /// Counters and settings.
    pub const META: usize = 3;
    /// Maps the key of a path to the znode's data, if that is large. Empty below `METER_LEVEL`.
    pub const VALUES: Paged = Paged::at(4);
    pub const COUNT: usize = 5;
}

use table::{NODES, VALUES};

#[derive(Default)]
pub struct Store {
    pub tables: [Table; table::COUNT],
    /// The ephemeral paths of each session, by session id.
    ephemerals: BTreeMap<u64, BTreeSet<Vec<u8>>>,
    pub ephemeral_count: u64,
    /// The paths of container and TTL znodes.
    pub reapable_paths: BTreeSet<Vec<u8>>,
    pub quotas: quota::QuotaIndex,
    acls: AclIndex,
    /// The size of the indexes other than `acls`.
    index_size: IndexSize,

    buffer: WriteBuffer,
    /// The unfinished usage count of a new quota, if any.
    pub usage_scan: Option<quota::UsageScan>,
    pub work: CommandWork,
    /// Whether the current command may store large data in `table::VALUES`.
    may_split: bool,
    record_buf: Vec<u8>,
}

/// Calls `action` with the key of a path. A path of ordinary length needs no heap allocation.
pub fn with_key<R>(path: &[u8], action: impl FnOnce(&[u8]) -> R) -> R {
    let mut stack_buf = [0; 256];
    if let Some(key) = stack_buf.get_mut(..path.len().max(1)) {
        paths::fill_key(path, key);
        return action(key);
    }
    let mut key = vec![0; path.len()];
    paths::fill_key(path, &mut key);
    action(&key)
}

/// Whether a path can be converted to a table key.
fn has_key(path: &[u8]) -> bool {
    path.len() <= PATH_MAX && path.first().is_none_or(|&byte| byte == b'/')
}

/// The znodes of a new tree, in the order of their keys. They have no data.
pub fn builtin_nodes() -> [(&'static [u8], NodeMeta); 4] {
    let meta = |acl, children| NodeMeta { acl, children, ..NodeMeta::default() };
    [
        (b"/", meta(OPEN_ACL, 1)),
        (b"/zookeeper", meta(OPEN_ACL, 2)),
        // This znode stays empty in a cluster of one. Otherwise a `kind::CONFIG` command fills it.
        (config::PATH, NodeMeta { aversion: -1, ..meta(READ_ONLY_ACL, 0) }),
        (quota::ROOT, meta(OPEN_ACL, 0)),
    ]
}

/// Turns and views.
impl Store {
    /// Creates a store that contains only the built-in znodes.
    pub fn with_builtin_nodes() -> Store {
        let mut nodes = Builder::new();
        let mut record = Vec::new();
        for (path, meta) in builtin_nodes() {
            meta.write(Some(StoredValue::default()), &mut record);
            with_key(path, |key| nodes.push(key, &record)).expect("the keys are sorted");
        }

        let mut store = Store::default();
        store.tables[NODES.position()] = nodes.finish();
        store
    }

    /// The access with which a command reads znodes.
    #[inline]
    pub fn required<'m>(&mut self, meter: &'m Meter) -> Required<'m> {
        self.tables[NODES].required(meter)
    }

    /// A read-only view of the tables, without the derived indexes.
    pub fn view(&self) -> Store {
        Store { tables: self.tables.each_ref().map(Table::view), ..Store::default() }
    }

    /// Prepares a turn of a command at this feature level.
    #[inline]
    pub fn begin_turn(&mut self, level: u16) {
        self.may_split = level >= METER_LEVEL;
        self.trim_read_cache();
    }

    /// See `Table::trim_read_cache`.
    #[inline]
    pub fn trim_read_cache(&mut self) -> bool {
        self.tables[NODES].trim_read_cache() | self.tables[VALUES].trim_read_cache()
    }

    /// Whether the turn has used up its slice, or has read too much from the disk.
    #[inline]
    pub fn should_yield(&self, slice: Slice<'_>) -> bool {
        slice.is_used_up()
            || self.tables[NODES].should_pause()
            || self.tables[VALUES].should_pause()
    }

    #[inline]
    pub fn has_evicted_leaves(&self) -> bool {
        self.tables[NODES].evicted_count() > 0 || self.tables[VALUES].evicted_count() > 0
    }

    /// See `Access::awaits_repair`.
    #[inline]
    pub fn awaits_repair<T>(
        &self,
        access: impl Access,
        reads: impl FnOnce(Fallible<'_>) -> Result<T, ReadError>,
    ) -> bool {
        self.tables[NODES].evicted_count() > 0 && access.awaits_repair(reads)
    }
}

/// Reads.
impl Store {
    /// Looks up a znode in the tables, so it misses the changes of an unfinished multi. Returns
    /// `None` for a malformed path, too.
    #[inline]
    pub fn node<A: Access>(&self, path: &[u8], access: A) -> Result<Option<Node<'_>>, A::Error> {
        if !has_key(path) {
            return Ok(None);
        }
        Ok(with_key(path, |key| self.tables[NODES].get(key, access))?.map(Node::new))
    }

    /// The data of a result of `node`, or `None` if it is null.
    #[inline]
    pub fn load_data<'a, A: Access>(
        &'a self,
        path: &[u8],
        node: Node<'a>,
        access: A,
    ) -> Result<Option<&'a [u8]>, A::Error> {
        match node.data() {
            None => Ok(None),
            Some(StoredValue::Inline(data)) => Ok(Some(data)),
            Some(value) => {
                with_key(path, |key| self.tables[VALUES].load_value(key, value, access)).map(Some)
            }
        }
    }

    /// The metadata of a znode, as the current command has left it.
    #[inline]
    pub fn meta<A: Access>(&self, path: &[u8], access: A) -> Result<Option<NodeMeta>, A::Error> {
        match self.buffer.get(path, access.meter()) {
            Some(change) => Ok(change.meta()),
            None => Ok(self.node(path, access)?.map(Node::meta)),
        }
    }

    /// The data of a znode, as the current command has left it. Null data is returned as empty.
    pub fn data<A: Access>(&self, path: &[u8], access: A) -> Result<Option<&[u8]>, A::Error> {
        match self.buffer.get(path, access.meter()) {
            Some(change) if change.meta().is_none() => return Ok(None),
            Some(change) if change.new_data().is_some() => return Ok(change.new_data()),
            _ => {}
        }

        let Some(node) = self.node(path, access)? else { return Ok(None) };
        Ok(Some(self.load_data(path, node, access)?.unwrap_or_default()))
    }
}

/// Writes. None of them updates the znode's parent. `meta` must come from `Store::meta`, except in
/// `insert`.
impl Store {
    /// Inserts a znode that must not exist. Sets `meta.data_len`.
    pub fn insert(&mut self, path: &[u8], meta: &mut NodeMeta, data: Option<&[u8]>, meter: &Meter) {
        self.write(path, None, meta, data, meter);
        self.add_to_indexes(path, meta.kind, meter);
        self.count_acl_reference(meta.acl, 1, meter);
    }

    /// Replaces the metadata and the data of a znode, but not its kind and its ACL. Updates
    /// `meta.data_len`.
    #[inline]
    pub fn replace(
        &mut self,
        path: &[u8],
        meta: &mut NodeMeta,
        data: Option<&[u8]>,
        meter: &Meter,
    ) {
        self.write(path, Some(meta.shape()), meta, data, meter);
    }

    #[inline]
    fn write(
        &mut self,
        path: &[u8],
        old: Option<NodeShape>,
        meta: &mut NodeMeta,
        data: Option<&[u8]>,
        meter: &Meter,
    ) {
        meta.data_len = data.map_or(0, <[u8]>::len) as u32;
        with_key(path, |key| {
            if self.buffer.is_open() {
                self.buffer_change(key, old, meter).write(meta, data);
            } else {
                self.write_record(key, old, meta, data, meter);
            }
        });
    }

    /// Replaces the metadata of a znode, but not its kind and its ACL.
    pub fn put_meta(&mut self, path: &[u8], meta: &NodeMeta, meter: &Meter) {
        self.work.copies += meta.shape().inline_record_len();
        with_key(path, |key| {
            if self.buffer.is_open() {
                self.buffer_change(key, Some(meta.shape()), meter).write_meta(meta);
            } else {
                self.write_record_meta(key, meta, meter);
            }
        });
    }

    /// Like `put_meta`, for a znode that had the ACL `old_acl`.
    pub fn put_acl(&mut self, path: &[u8], meta: &NodeMeta, old_acl: u32, meter: &Meter) {
        self.put_meta(path, meta, meter);
        self.count_acl_reference(meta.acl, 1, meter);
        self.count_acl_reference(old_acl, -1, meter);
    }

    pub fn remove(&mut self, path: &[u8], meta: &NodeMeta, meter: &Meter) {
        self.remove_from_indexes(path, meta.kind, meter);
        self.remove_unindexed(path, meta, meter);
    }

    /// Removes a znode that `take_ephemerals` has returned.
    pub fn remove_ephemeral(&mut self, path: &[u8], meta: &NodeMeta, meter: &Meter) {
        self.index_size.remove(znode_bytes(path, meta.kind), meter);
        if let Some(path) = quota::limited_path(path) {
            self.quotas.remove(path, meter);
        }
        self.remove_unindexed(path, meta, meter);
    }

    fn remove_unindexed(&mut self, path: &[u8], meta: &NodeMeta, meter: &Meter) {
        with_key(path, |key| {
            if self.buffer.is_open() {
                self.buffer_change(key, Some(meta.shape()), meter).remove();
            } else {
                self.remove_record(key, meta.shape(), meter);
            }
        });
        self.count_acl_reference(meta.acl, -1, meter);
    }
}

/// The derived indexes.
impl Store {
    /// Takes a session's ephemeral paths out of the index. Call `remove_ephemeral` for each to
    /// delete the znodes.
    pub fn take_ephemerals(&mut self, session: u64) -> BTreeSet<Vec<u8>> {
        let paths = self.ephemerals.remove(&session).unwrap_or_default();
        self.ephemeral_count -= paths.len() as u64;
        paths
    }

    pub fn ephemeral_count_of(&self, session: u64) -> u64 {
        self.ephemerals.get(&session).map_or(0, |paths| paths.len() as u64)
    }

    /// See `Realm::derived_bytes`.
    pub fn derived_bytes(&self) -> u64 {
        self.index_size.bytes() + self.acls.size.bytes()
    }

    fn add_to_indexes(&mut self, path: &[u8], kind: NodeKind, meter: &Meter) {
        self.index_size.add(znode_bytes(path, kind), meter);
        match kind {
            NodeKind::Persistent => {}
            NodeKind::Ephemeral { session } => {
                self.ephemerals.entry(session).or_default().insert(path.to_vec());
                self.ephemeral_count += 1;
            }
            NodeKind::Container | NodeKind::Ttl { .. } => {
                self.reapable_paths.insert(path.to_vec());
            }
        }
        if let Some(path) = quota::limited_path(path) {
            self.quotas.insert(path, meter);
        }
    }

    fn remove_from_indexes(&mut self, path: &[u8], kind: NodeKind, meter: &Meter) {
        self.index_size.remove(znode_bytes(path, kind), meter);
        match kind {
            NodeKind::Persistent => {}
            NodeKind::Ephemeral { session } => {
                let paths =
                    self.ephemerals.get_mut(&session).expect("ephemerals are listed by session");
                paths.remove(path);
                if paths.is_empty() {
                    self.ephemerals.remove(&session);
                }
                self.ephemeral_count -= 1;
            }
            NodeKind::Container | NodeKind::Ttl { .. } => {
                self.reapable_paths.remove(path);
            }
        }
        if let Some(path) = quota::limited_path(path) {
            self.quotas.remove(path, meter);
        }
    }

    /// A session's ephemeral paths in order, starting at `from`.
    pub fn ephemerals_of(&self, session: u64, from: Bound<&[u8]>) -> impl Iterator<Item = &[u8]> {
        let range = (from, Bound::Unbounded);
        let paths = self.ephemerals.get(&session);
        paths.into_iter().flat_map(move |paths| paths.range::<[u8], _>(range)).map(Vec::as_slice)
    }

    /// The ephemeral paths of `session` that sort after `path`, followed by those of all sessions
    /// with higher ids.
    pub fn ephemerals_after(
        &self,
        session: u64,
        path: &[u8],
    ) -> impl Iterator<Item = (u64, &[u8])> {
        let later_paths = self.ephemerals.range((Bound::Excluded(session), Bound::Unbounded));
        let later_paths = later_paths
            .flat_map(|(session, paths)| paths.iter().map(|path| (*session, path.as_slice())));
        let own_paths = self.ephemerals_of(session, Bound::Excluded(path));
        own_paths.map(move |path| (session, path)).chain(later_paths)
    }

    pub fn ephemeral_owners(&self) -> impl ExactSizeIterator<Item = (u64, &BTreeSet<Vec<u8>>)> {
        self.ephemerals.iter().map(|(&session, paths)| (session, paths))
    }

    /// Rebuilds the derived indexes from the tables.
    pub fn rebuild(&mut self, meter: &Meter) -> Result<(), &'static str> {
        let mut tables = std::mem::take(&mut self.tables);
        let summaries = tables[NODES].take_summaries();
        *self = Store::default();

        let mut key_buf = Vec::new();
        let mut path = Vec::new();
        let mut records = summaries.as_ref().unwrap_or(&tables[NODES.position()]).freeze();
        while let Some((key, record)) = records.next() {
            key.copy_to(&mut key_buf);
            if !key_buf.contains(&0) {
                return Err("a znode's key is malformed");
            }
            let node = Node::try_new(record).ok_or("a node's record is short")?;
            paths::key_to_path(&key_buf, &mut path);
            self.add_to_indexes(&path, node.kind(), meter);
        }

        self.acls = AclIndex::from_table(&mut tables[table::ACLS], meter)?;
        self.tables = tables;
        Ok(())
    }
}

/// Returns the length of the record's prefix that `Store::rebuild` needs (see `SummaryFn`): the
/// record without its inline data. Returns `None` for a znode that belongs in no derived index.
pub fn summary_len(key: Key<'_>, record: &[u8]) -> Option<usize> {
    let node = Node::new(record);
    let is_indexed = node.kind() != NodeKind::Persistent || key.starts_with(quota::ROOT);
    is_indexed.then(|| match node.data() {
        Some(StoredValue::Inline(data)) => record.len() - data.len(),
        _ => record.len(),
    })
}
