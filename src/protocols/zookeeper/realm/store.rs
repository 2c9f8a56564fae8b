//! The tree's tables, the indexes derived from them, and the undo log for multis.
//!
//! All replicated state is in the tables. The indexes of ephemeral znodes, container and TTL
//! znodes, quotas and ACL ids are derived, and are rebuilt after a snapshot is loaded.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::atomic::{AtomicUsize, Ordering};

use quorate_api::{BYTES_PER_VISIT, QueryCursor};
use quorate_tables::access::{Access, AlwaysOk, Cursor, Fallible, ReadError, Required};
use quorate_tables::{Key, Table};

use super::node::{Node, NodeKind, NodeMeta};
use super::{acl, paths, quota, work};

/// The id of the built-in open ACL, which nearly every znode uses. The built-in ACLs have no entry
/// in the ACL table.
pub const OPEN_ACL: u32 = 0;
pub const READ_ONLY_ACL: u32 = 1;
const FIRST_CUSTOM_ACL: u32 = 2;

/// The maximum length of a path in bytes. It equals the maximum length of a table key.
pub const PATH_MAX: usize = quorate_tables::table::KEY_MAX;

/// The indexes of the realm's tables.
pub mod table {
    use quorate_tables::Paged;

    /// Maps the key of a path to the znode's record. The other tables stay in memory.
    pub const NODES: Paged = Paged::at(0);
    /// Maps an ACL id (u32, big-endian) to the ACL's reference count (u64, little-endian) and its
    /// entries.
    pub const ACLS: usize = 1;
    /// Maps a session id to its `Session`.
    pub const SESSIONS: usize = 2;
    /// Counters and settings.
    pub const META: usize = 3;
    pub const COUNT: usize = 4;
}

use table::{ACLS, NODES};

#[derive(Default)]
pub struct Store {
    pub tables: [Table; table::COUNT],
    /// The ephemeral paths of each session, by session id.
    ephemerals: BTreeMap<u64, BTreeSet<Vec<u8>>>,
    pub ephemeral_count: u64,
    /// The paths of container and TTL znodes.
    pub reapable_paths: BTreeSet<Vec<u8>>,
    /// The paths that have a quota.
    pub quotas: BTreeSet<Vec<u8>>,
    acl_ids: BTreeMap<Vec<u8>, u32>,
    /// The ids of the ACLs whose reference count was 0 at some point during the current command.
    unused_acls: Vec<u32>,
    /// The undo log of the current multi, if any. It holds the previous record of each key that the
    /// multi has changed, or `None` if the key did not exist.
    undo_log: Option<BTreeMap<Vec<u8>, Option<Vec<u8>>>>,
    /// The unfinished usage count of a new quota, if any.
    pub usage_scan: Option<quota::UsageScan>,
    record_buf: Vec<u8>,
    /// The work that this turn may still do, counted in record writes. The field is atomic only
    /// because read views are shared between threads.
    remaining_writes: AtomicUsize,
    pub work: work::WorkMeter,
}

/// The work that one turn may do, counted in record writes. This many take about half a
/// millisecond. Other work is converted to an equivalent number of writes.
pub const WRITES_PER_TURN: usize = 400;

fn table_key(key: &[u8]) -> quorate_tables::TableKey<'_> {
    quorate_tables::TableKey::new(key).expect("a path is checked before its znode is created")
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

impl Store {
    /// Creates a store that contains only the built-in znodes.
    pub fn with_builtin_nodes() -> Store {
        let mut store = Store::default();
        let meta = |acl, children| NodeMeta { acl, children, ..NodeMeta::default() };
        store.put(b"/", &meta(OPEN_ACL, 1), Some(b""));
        store.put(b"/zookeeper", &meta(OPEN_ACL, 2), Some(b""));
        store.put(b"/zookeeper/quota", &meta(OPEN_ACL, 0), Some(b""));
        // This znode stays empty in a cluster of one. Otherwise a `kind::CONFIG` command fills it.
        let config = NodeMeta { aversion: -1, ..meta(READ_ONLY_ACL, 0) };
        store.put(b"/zookeeper/config", &config, Some(b""));
        store
    }

    /// The access with which a command reads znodes.
    #[inline]
    pub fn required(&mut self) -> Required {
        self.tables[NODES].required()
    }

    /// A read-only view of the tables, without the derived indexes.
    pub fn view(&self) -> Store {
        Store { tables: self.tables.each_ref().map(Table::view), ..Store::default() }
    }

    /// Looks up a znode by path. Returns `None` for a malformed path, too.
    pub fn node<A: Access>(&self, path: &[u8], access: A) -> Result<Option<Node<'_>>, A::Error> {
        if path.len() > PATH_MAX || path.first().is_some_and(|&b| b != b'/') {
            return Ok(None);
        }
        Ok(with_key(path, |key| self.tables[NODES].get(key, access))?.map(Node::new))
    }

    /// Looks up the metadata of many znodes. The lookups run in key order, so that each leaf read
    /// from the disk can be freed soon afterwards.
    pub fn node_metas<'a>(
        &self,
        paths: impl Iterator<Item = &'a [u8]>,
        access: Fallible,
    ) -> Result<BTreeMap<&'a [u8], NodeMeta>, ReadError> {
        let mut paths = Vec::from_iter(paths);
        let mut view = self.view();
        paths.sort_by_cached_key(|path| {
            path.starts_with(b"/").then(|| with_key(path, <[u8]>::to_vec))
        });

        let mut metas = BTreeMap::new();
        for path in paths {
            view.tables[NODES].trim_read_cache();
            metas.extend(view.node(path, access)?.map(|node| (path, node.meta())));
        }
        Ok(metas)
    }

    pub fn acl(&self, acl_id: u32) -> &[u8] {
        match acl_id {
            OPEN_ACL => acl::OPEN,
            READ_ONLY_ACL => acl::READ_ONLY,
            _ => &self.tables[ACLS]
                .get(&acl_id.to_be_bytes())
                .expect("a znode's ACL is in the table")[8..],
        }
    }

    /// Finds or allocates the id of an ACL. A new ACL has no references until a znode is written
    /// with it.
    pub fn intern_acl(&mut self, acl: &[u8]) -> u32 {
        if acl == acl::OPEN {
            return OPEN_ACL;
        }
        if acl == acl::READ_ONLY {
            return READ_ONLY_ACL;
        }
        if let Some(&acl_id) = self.acl_ids.get(acl) {
            return acl_id;
        }
        let acl_id = self.next_acl_id();
        self.tables[ACLS].put(&acl_id.to_be_bytes(), &[&[0; 8], acl].concat());
        self.acl_ids.insert(acl.to_vec(), acl_id);
        self.unused_acls.push(acl_id);
        acl_id
    }

    /// Returns an unused ACL id: the one after the highest id in use, or the lowest free id if the
    /// highest is `u32::MAX`.
    fn next_acl_id(&self) -> u32 {
        let highest_id =
            self.tables[ACLS].descend(Bound::Unbounded).next().map(|(key, _)| decode_acl_id(&key));
        let Some(highest_id) = highest_id else { return FIRST_CUSTOM_ACL };
        if highest_id < u32::MAX {
            return highest_id + 1;
        }
        let is_free = |acl_id: &u32| !self.tables[ACLS].contains(&acl_id.to_be_bytes());
        (FIRST_CUSTOM_ACL..u32::MAX)
            .find(is_free)
            .expect("fewer than four billion ACLs fit into a table")
    }

    fn update_acl_ref_count(&mut self, acl_id: u32, is_added: bool) {
        if acl_id < FIRST_CUSTOM_ACL {
            return;
        }
        let value =
            self.tables[ACLS].get(&acl_id.to_be_bytes()).expect("a znode's ACL is in the table");
        self.spend(1 + value.len() / BYTES_PER_VISIT);
        self.work.add(value.len() as u64);
        let mut value = value.to_vec();
        let ref_count = u64::from_le_bytes(value[..8].try_into().unwrap());
        let ref_count = if is_added { ref_count + 1 } else { ref_count - 1 };
        if ref_count == 0 {
            self.unused_acls.push(acl_id);
        }
        value[..8].copy_from_slice(&ref_count.to_le_bytes());
        self.tables[ACLS].put(&acl_id.to_be_bytes(), &value);
    }

    /// Removes unreferenced ACLs. Runs only at the end of a command, because a rollback may need
    /// the ACLs. Returns false if the removal needs another turn.
    pub fn remove_unused_acls(&mut self) -> bool {
        while let Some(acl_id) = self.unused_acls.pop() {
            if self.is_budget_exhausted() {
                self.unused_acls.push(acl_id);
                return false;
            }
            self.spend(1);
            let key = acl_id.to_be_bytes();
            let Some(value) = self.tables[ACLS].get(&key) else { continue };
            if value[..8] == [0; 8] {
                self.acl_ids.remove(&value[8..]);
                self.tables[ACLS].remove(&key);
            }
        }
        true
    }

    pub fn begin_turn(&mut self) {
        self.remaining_writes.store(WRITES_PER_TURN, Ordering::Relaxed);
        self.tables[NODES].trim_read_cache();
    }

    pub fn spend(&self, writes: usize) {
        let remaining_writes = self.remaining_writes.load(Ordering::Relaxed);
        self.remaining_writes.store(remaining_writes.saturating_sub(writes), Ordering::Relaxed);
    }

    /// The work that this turn has done, in the unit of `quorate_base::work`. The first few writes
    /// are not counted, because they are part of the fixed cost of every command.
    pub fn turn_work(&self) -> usize {
        const FREE_WRITES: usize = 8;
        let writes = WRITES_PER_TURN - self.remaining_writes.load(Ordering::Relaxed);
        writes.saturating_sub(FREE_WRITES) * (quorate_base::work::TURN_BUDGET / WRITES_PER_TURN)
    }

    /// Whether this turn must end, because it has done its share of work or has read too much from
    /// the disk.
    pub fn is_budget_exhausted(&self) -> bool {
        self.remaining_writes.load(Ordering::Relaxed) == 0 || self.tables[NODES].should_pause()
    }

    /// Counts a write towards this turn's work. During a multi, also saves the znode's previous
    /// record in the undo log.
    fn record_undo(&mut self, key: &[u8]) {
        let access = self.required();
        // Estimate the cost from the size of the last record written.
        self.spend(1 + self.record_buf.len() / BYTES_PER_VISIT);
        if let Some(undo_log) = &mut self.undo_log
            && !undo_log.contains_key(key)
        {
            let old_record = self.tables[NODES].get(key, access).always_ok();
            self.work.add(old_record.map_or(0, <[u8]>::len) as u64);
            undo_log.insert(key.to_vec(), old_record.map(<[u8]>::to_vec));
        }
    }

    /// Writes a znode's record without updating the indexes. Returns whether the znode existed.
    pub(super) fn write(&mut self, path: &[u8], meta: &NodeMeta, data: Option<&[u8]>) -> bool {
        with_key(path, |key| {
            self.record_undo(key);
            meta.write(data, &mut self.record_buf);
            self.tables[NODES].put(table_key(key), &self.record_buf)
        })
    }

    /// Inserts or replaces a znode and updates the indexes. Does not update its parent.
    pub fn put(&mut self, path: &[u8], meta: &NodeMeta, data: Option<&[u8]>) {
        let access = self.required();
        let old_acl = with_key(path, |key| {
            self.tables[NODES].get(key, access).always_ok().map(|record| Node::new(record).acl())
        });
        if !self.write(path, meta, data) {
            self.add_to_indexes(path, meta.kind);
        }
        if old_acl != Some(meta.acl) {
            self.update_acl_ref_count(meta.acl, true);
            if let Some(old_acl) = old_acl {
                self.update_acl_ref_count(old_acl, false);
            }
        }
    }

    /// Inserts a znode that must not exist.
    pub fn insert(&mut self, path: &[u8], meta: &NodeMeta, data: Option<&[u8]>) {
        let existed = self.write(path, meta, data);
        assert!(!existed, "an insert found a node in its place");
        self.add_to_indexes(path, meta.kind);
        self.update_acl_ref_count(meta.acl, true);
    }

    /// Replaces an existing znode. Its kind and ACL must stay the same.
    pub fn replace(&mut self, path: &[u8], meta: &NodeMeta, data: Option<&[u8]>) {
        let existed = self.write(path, meta, data);
        assert!(existed, "a replacement found no node");
    }

    /// Replaces the metadata of an existing znode and keeps its data.
    pub fn put_meta(&mut self, path: &[u8], meta: &NodeMeta) {
        let access = self.required();
        with_key(path, |key| {
            self.record_undo(key);
            let old_record =
                self.tables[NODES].get(key, access).always_ok().expect("the znode exists");
            self.work.add(old_record.len() as u64);
            meta.write(Node::new(old_record).data(), &mut self.record_buf);
            self.tables[NODES].put(table_key(key), &self.record_buf);
        });
    }

    pub fn remove(&mut self, path: &[u8]) {
        let access = self.required();
        with_key(path, |key| {
            self.record_undo(key);
            let node = Node::new(
                self.tables[NODES].get(key, access).always_ok().expect("the znode exists"),
            );
            let kind = node.kind();
            let acl = node.acl();
            self.tables[NODES].remove(key);
            self.remove_from_indexes(path, kind);
            self.update_acl_ref_count(acl, false);
        });
    }

    /// Takes a session's ephemeral paths out of the index. Call `remove_ephemeral` for each to
    /// delete the znodes.
    pub fn take_ephemerals(&mut self, session: u64) -> BTreeSet<Vec<u8>> {
        let paths = self.ephemerals.remove(&session).unwrap_or_default();
        self.ephemeral_count -= paths.len() as u64;
        paths
    }

    /// See `Access::awaits_repair`.
    #[inline]
    pub fn awaits_repair<T>(
        &self,
        access: impl Access,
        reads: impl FnOnce(Fallible) -> Result<T, ReadError>,
    ) -> bool {
        self.tables[NODES].evicted_count() > 0 && access.awaits_repair(reads)
    }

    pub fn ephemeral_count_of(&self, session: u64) -> u64 {
        self.ephemerals.get(&session).map_or(0, |paths| paths.len() as u64)
    }

    /// Deletes a znode returned by `take_ephemerals`. `acl` is the znode's ACL id. Must not be
    /// called during a multi.
    pub fn remove_ephemeral(&mut self, path: &[u8], acl: u32) {
        assert!(self.undo_log.is_none(), "a session ends in the middle of a multi");
        self.spend(1);
        let existed = with_key(path, |key| self.tables[NODES].remove(key));
        assert!(existed, "an ephemeral was listed and not there");
        if let Some(path) = quota::limited_path(path) {
            self.quotas.remove(path);
        }
        self.update_acl_ref_count(acl, false);
    }

    fn add_to_indexes(&mut self, path: &[u8], kind: NodeKind) {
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
            self.quotas.insert(path.to_vec());
        }
    }

    fn remove_from_indexes(&mut self, path: &[u8], kind: NodeKind) {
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
            self.quotas.remove(path);
        }
    }

    /// Starts recording changes for a rollback.
    pub fn begin_txn(&mut self) {
        self.undo_log = Some(BTreeMap::new());
    }

    /// Stops recording changes, because the multi can no longer fail.
    pub fn drop_undo(&mut self) {
        self.undo_log = None;
    }

    /// Commits the changes made since `begin_txn`, or undoes them if `is_rollback` is set. Returns
    /// false if the commit or rollback needs another turn.
    pub fn end_txn(&mut self, is_rollback: bool) -> bool {
        let Some(mut undo_log) = self.undo_log.take() else {
            assert!(!is_rollback, "a multi failed after it had dropped its undo log");
            return true;
        };
        while let Some((key, old)) = undo_log.pop_first() {
            if is_rollback {
                self.spend(1 + old.as_ref().map_or(0, Vec::len) / BYTES_PER_VISIT);
                self.restore(&key, old);
            }
            if self.is_budget_exhausted() {
                self.undo_log = Some(undo_log);
                return false;
            }
        }
        true
    }

    fn restore(&mut self, key: &[u8], old: Option<Vec<u8>>) {
        let access = self.required();
        let path = paths::key_to_new_path(key);
        let kind_and_acl = |record: &[u8]| (Node::new(record).kind(), Node::new(record).acl());
        let new = self.tables[NODES].get(key, access).always_ok().map(kind_and_acl);
        match &old {
            Some(old) => drop(self.tables[NODES].put(table_key(key), old)),
            None => drop(self.tables[NODES].remove(key)),
        }
        let old = old.as_deref().map(kind_and_acl);
        if old.map(|old| old.0) != new.map(|new| new.0) {
            new.inspect(|&(kind, _)| self.remove_from_indexes(&path, kind));
            old.inspect(|&(kind, _)| self.add_to_indexes(&path, kind));
        }
        if old.map(|old| old.1) != new.map(|new| new.1) {
            if let Some((_, acl)) = old {
                self.update_acl_ref_count(acl, true);
            }
            new.inspect(|&(_, acl)| self.update_acl_ref_count(acl, false));
        }
    }

    /// A session's ephemeral paths that sort after the path `after`, in order.
    pub fn ephemerals_of(&self, session: u64, after: &[u8]) -> impl Iterator<Item = &[u8]> {
        let range = (Bound::Excluded(after), Bound::Unbounded);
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
        self.ephemerals_of(session, path).map(move |path| (session, path)).chain(later_paths)
    }

    pub fn ephemeral_owners(&self) -> impl Iterator<Item = (u64, &BTreeSet<Vec<u8>>)> {
        self.ephemerals.iter().map(|(&session, paths)| (session, paths))
    }

    /// Calls `visitor` for the znodes whose keys are longer than `prefix` and start with it,
    /// resuming from `cursor`. Each znode costs one of `visits`, plus the extra visits that
    /// `visitor` returns. Returns true when the scan is complete. A call that returns false has
    /// visited at least one znode.
    pub fn scan_prefix<A: Access>(
        &self,
        prefix: &[u8],
        cursor: &mut QueryCursor,
        visits: &mut usize,
        access: A,
        mut visitor: impl FnMut(&mut QueryCursor, Key<'_>, Node<'_>) -> usize,
    ) -> Result<bool, A::Error> {
        let from = if cursor.key.is_empty() {
            Bound::Included(prefix)
        } else {
            Bound::Excluded(&cursor.key[..])
        };
        let nodes = &self.tables[NODES];
        let read_first_two = |access| {
            let mut records = nodes.ascend(from, access)?;
            records.try_next()?.map_or(Ok(None), |_| records.try_next())
        };
        if self.awaits_repair(access, read_first_two) {
            *visits = 0;
            return Ok(false);
        }

        let mut records = nodes.ascend(from, access)?;
        while let Some((key, record)) = records.try_next()? {
            if !key.starts_with(prefix) {
                break;
            }
            if key.len() > prefix.len().max(1) {
                let cost = visitor(cursor, key, Node::new(record));
                cursor.scanned_records += 1 + cost as u64 / 8;
                *visits = visits.saturating_sub(1 + cost + key.len() / BYTES_PER_VISIT);

                let read_next =
                    |access| nodes.ascend(Bound::Excluded(&key.to_vec()), access)?.try_next();
                if *visits == 0 || nodes.should_pause() || self.awaits_repair(access, read_next) {
                    *visits = 0;
                    key.copy_to(&mut cursor.key);
                    return Ok(false);
                }
            }
        }
        cursor.key.clear();
        Ok(true)
    }

    /// Calls `visitor` with the names of a znode's children, in byte order. Pauses and resumes like
    /// `scan_prefix`.
    pub fn children<A: Access>(
        &self,
        path: &[u8],
        cursor: &mut QueryCursor,
        visits: &mut usize,
        access: A,
        mut visitor: impl FnMut(&[u8]),
    ) -> Result<bool, A::Error> {
        let prefix = paths::children_prefix(path);
        let mut name = Vec::new();
        self.scan_prefix(&prefix, cursor, visits, access, |_, key, _| {
            key.copy_to(&mut name);
            visitor(&name[prefix.len()..]);
            0
        })
    }

    /// Calls `visitor` for the children of a znode whose names sort after `after`, until `visitor`
    /// returns false.
    pub fn children_after<A: Access>(
        &self,
        path: &[u8],
        after: &[u8],
        access: A,
        mut visitor: impl FnMut(&[u8], Node<'_>) -> bool,
    ) -> Result<(), A::Error> {
        let prefix = paths::children_prefix(path);
        let from = [&prefix, after].concat();
        let mut name = Vec::new();
        // Exclude the key `from` itself. It belongs to the child `after`, or to the root if the
        // root is listed from the start.
        let mut records = self.tables[NODES].ascend(Bound::Excluded(&from), access)?;
        while let Some((key, record)) = records.try_next()? {
            key.copy_to(&mut name);
            if !name.starts_with(&prefix) || !visitor(&name[prefix.len()..], Node::new(record)) {
                break;
            }
        }
        Ok(())
    }

    /// Adds the number of a znode's descendants to `cursor.count`, and the size of their data to
    /// `cursor.bytes`. Pauses and resumes like `scan_prefix`.
    pub fn count_descendants<A: Access>(
        &self,
        path: &[u8],
        cursor: &mut QueryCursor,
        visits: &mut usize,
        access: A,
    ) -> Result<bool, A::Error> {
        for prefix in paths::descendant_prefixes(path).iter().skip(cursor.next_part) {
            let is_done = self.scan_prefix(prefix, cursor, visits, access, |cursor, _, node| {
                cursor.count += 1;
                cursor.bytes += node.data().map_or(0, <[u8]>::len) as u64;
                0
            })?;
            if !is_done {
                return Ok(false);
            }
            cursor.next_part += 1;
        }
        Ok(true)
    }

    /// Rebuilds the derived indexes from the tables.
    pub fn rebuild(&mut self) -> Result<(), &'static str> {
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
            self.add_to_indexes(&path, node.kind());
        }
        for (key, value) in tables[ACLS].ascend(Bound::Unbounded) {
            if key.len() != 4 || value.len() < 12 {
                return Err("an access list's record is short");
            }
            self.acl_ids.insert(value[8..].to_vec(), decode_acl_id(&key));
        }
        self.tables = tables;
        Ok(())
    }
}

/// Returns the length of the record's prefix that `Store::rebuild` needs (see `SummaryFn`): the
/// metadata without the data. Returns `None` for a znode that belongs in no derived index.
pub fn summary_len(key: Key<'_>, record: &[u8]) -> Option<usize> {
    let node = Node::new(record);
    (node.kind() != NodeKind::Persistent || key.starts_with(quota::ROOT))
        .then(|| record.len() - node.data().map_or(0, <[u8]>::len))
}

fn decode_acl_id(key: &quorate_tables::Key<'_>) -> u32 {
    u32::from_be_bytes(key.to_vec().try_into().expect("an ACL id has four bytes"))
}
