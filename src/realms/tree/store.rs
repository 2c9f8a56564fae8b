//! The tree's tables, the indexes derived from them, and the undo log for multis.
//!
//! All replicated state is in the tables. The indexes of ephemeral znodes, container and TTL znodes, quotas and ACL numbers are
//! derived, and are rebuilt after a snapshot is loaded.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::atomic::{AtomicUsize, Ordering};

use quorate_base::planted::{self, Bug};
use quorate_state::{Key, Table};

use super::node::{Head, Kind, Node};
use super::{acl, paths, quota, work};
use crate::{BYTES_PER_VISIT, Resume};

/// Built-in ACL numbers, which need no table entry. Nearly every znode has the first.
pub const OPEN_ACL: u32 = 0;
const READ_ONLY_ACL: u32 = 1;
const FIRST_OWN_ACL: u32 = 2;

/// The maximum length of a path, which is the tables' limit for keys.
pub const PATH_MAX: usize = quorate_state::table::KEY_MAX;

/// The indexes of the realm's tables.
pub mod table {
    /// Maps the key of a path to the znode's record.
    pub const NODES: usize = 0;
    /// Maps an ACL's number (u32, big-endian) to its reference count (u64, little-endian) and the ACL.
    pub const ACLS: usize = 1;
    /// See `session`.
    pub const SESSIONS: usize = 2;
    /// Counters and settings.
    pub const META: usize = 3;
    pub const COUNT: usize = 4;
}

use table::{ACLS, NODES};

#[derive(Default)]
pub struct Store {
    pub tables: [Table; table::COUNT],
    /// By session: paths of its ephemerals.
    ephemerals: BTreeMap<u64, BTreeSet<Vec<u8>>>,
    ephemeral_count: u64,
    /// Paths of containers and TTL nodes.
    mortals: BTreeSet<Vec<u8>>,
    /// The paths that have a quota.
    quotas: BTreeSet<Vec<u8>>,
    acl_numbers: BTreeMap<Vec<u8>, u32>,
    /// ACLs whose reference count was 0 at some point during this command.
    unused: Vec<u32>,
    /// During a multi: the previous record of each key that it has changed.
    undo: Option<BTreeMap<Vec<u8>, Option<Vec<u8>>>>,
    /// A quota's usage that is being counted.
    pub counting: Option<quota::Counting>,
    record: Vec<u8>,
    /// The turn's remaining budget, in records written. Atomic only because pictures are shared between threads.
    left: AtomicUsize,
    pub work: work::Meter,
}

/// The budget of one turn, in records written: about half a millisecond. Other work is charged in proportion.
pub const WRITES: usize = 400;

fn table_key(key: &[u8]) -> quorate_state::TableKey<'_> {
    quorate_state::TableKey::new(key).expect("a path is checked before its znode is created")
}

/// Calls `f` with the key of a path, without touching the heap for ordinary paths.
pub fn with_key<R>(path: &[u8], f: impl FnOnce(&[u8]) -> R) -> R {
    let mut near = [0; 256];
    let mut far = Vec::new();
    let key: &mut [u8] = match near.get_mut(..path.len().max(1)) {
        Some(near) => near,
        None => {
            far.resize(path.len(), 0);
            &mut far
        }
    };
    paths::fill_key(path, key);
    f(key)
}

impl Store {
    /// A tree with the nodes that every server has.
    pub fn founded() -> Store {
        let mut store = Store::default();
        let head = |acl, children| Head {
            kind: Kind::Plain,
            acl,
            czxid: 0,
            mzxid: 0,
            pzxid: 0,
            ctime: 0,
            mtime: 0,
            created: 0,
            version: 0,
            aversion: 0,
            children,
        };
        store.put(b"/", &head(OPEN_ACL, 1), Some(b""));
        store.put(b"/zookeeper", &head(OPEN_ACL, 2), Some(b""));
        store.put(b"/zookeeper/quota", &head(OPEN_ACL, 0), Some(b""));
        // Stays empty in a cluster of one. Otherwise `kind::CONFIG` fills it.
        let config = Head { aversion: -1, ..head(READ_ONLY_ACL, 0) };
        store.put(b"/zookeeper/config", &config, Some(b""));
        store
    }

    /// A read-only view of the tables, without the derived indexes.
    pub fn view(&self) -> Store {
        Store { tables: self.tables.each_ref().map(Table::view), ..Store::default() }
    }

    /// Looks up a znode by path. Returns `None` for a malformed path, too.
    pub fn node(&self, path: &[u8]) -> Option<Node<'_>> {
        if path.len() > PATH_MAX || path.first().is_some_and(|&b| b != b'/') {
            return None;
        }
        with_key(path, |key| self.tables[NODES].get(key)).map(Node::new)
    }

    /// Looks up the metadata of many znodes. It visits them in key order, so it need not keep the leaves that it reads from the disk.
    pub fn heads<'a>(&self, paths: impl Iterator<Item = &'a [u8]>) -> BTreeMap<&'a [u8], Head> {
        let (mut paths, mut view) = (Vec::from_iter(paths), self.view());
        paths.sort_by_cached_key(|path| path.starts_with(b"/").then(|| with_key(path, <[u8]>::to_vec)));
        let head = |path| {
            view.tables[NODES].trim_loans();
            Some((path, view.node(path)?.head()))
        };
        paths.into_iter().filter_map(head).collect()
    }

    pub fn acl_list(&self, number: u32) -> &[u8] {
        match number {
            OPEN_ACL => acl::OPEN,
            READ_ONLY_ACL => acl::READ_ONLY,
            _ => &self.tables[ACLS].get(&number.to_be_bytes()).expect("a node's list is in the table")[8..],
        }
    }

    /// Finds or allocates the number of an ACL. A new ACL has no references until a znode is written with it.
    pub fn acl_number(&mut self, list: &[u8]) -> u32 {
        if list == acl::OPEN {
            return OPEN_ACL;
        }
        if list == acl::READ_ONLY {
            return READ_ONLY_ACL;
        }
        if let Some(&number) = self.acl_numbers.get(list) {
            return number;
        }
        let number = self.free_acl();
        self.tables[ACLS].put(&number.to_be_bytes(), &[&[0; 8], list].concat());
        self.acl_numbers.insert(list.to_vec(), number);
        self.unused.push(number);
        number
    }

    /// The number after the highest in use, or the first gap if the highest is `u32::MAX`.
    fn free_acl(&self) -> u32 {
        let highest = self.tables[ACLS].descend(Bound::Unbounded).next().map(|(key, _)| acl_of(&key));
        let Some(highest) = highest else { return FIRST_OWN_ACL };
        if highest < u32::MAX {
            return highest + 1;
        }
        let mut free = FIRST_OWN_ACL;
        for (key, _) in self.tables[ACLS].ascend(Bound::Unbounded) {
            if acl_of(&key) != free {
                break;
            }
            free += 1;
        }
        free
    }

    fn count_acl(&mut self, number: u32, up: bool) {
        if number < FIRST_OWN_ACL {
            return;
        }
        let value = self.tables[ACLS].get(&number.to_be_bytes()).expect("a node's list is in the table");
        self.spend(1 + value.len() / BYTES_PER_VISIT);
        self.work.add(value.len() as u64);
        let mut value = value.to_vec();
        let users = u64::from_le_bytes(value[..8].try_into().unwrap());
        let users = if up { users + 1 } else { users - 1 };
        if users == 0 {
            self.unused.push(number);
        }
        value[..8].copy_from_slice(&users.to_le_bytes());
        self.tables[ACLS].put(&number.to_be_bytes(), &value);
    }

    /// Removes unreferenced ACLs. Runs only at the end of a command, because a rollback may need them. Returns false if it needs
    /// another turn.
    pub fn sweep(&mut self) -> bool {
        while let Some(number) = self.unused.pop() {
            if self.is_tired() {
                self.unused.push(number);
                return false;
            }
            self.spend(1);
            let key = number.to_be_bytes();
            let Some(value) = self.tables[ACLS].get(&key) else { continue };
            if value[..8] == [0; 8] {
                self.acl_numbers.remove(&value[8..]);
                self.tables[ACLS].remove(&key);
            }
        }
        true
    }

    pub fn begin_turn(&mut self) {
        self.left.store(WRITES, Ordering::Relaxed);
        self.tables[NODES].trim_loans();
    }

    pub fn spend(&self, writes: usize) {
        let left = self.left.load(Ordering::Relaxed);
        self.left.store(left.saturating_sub(writes), Ordering::Relaxed);
    }

    /// Whether the turn's budget is used up.
    pub fn is_tired(&self) -> bool {
        self.left.load(Ordering::Relaxed) == 0 || self.tables[NODES].should_pause()
    }

    /// Charges a write to the budget and, during a multi, saves the znode's previous record.
    fn remember(&mut self, key: &[u8]) {
        // Estimate the cost from the size of the last record written.
        self.spend(1 + self.record.len() / BYTES_PER_VISIT);
        if let Some(undo) = &mut self.undo
            && !undo.contains_key(key)
        {
            let old = self.tables[NODES].get(key);
            self.work.add(old.map_or(0, <[u8]>::len) as u64);
            undo.insert(key.to_vec(), old.map(<[u8]>::to_vec));
        }
    }

    /// Inserts or replaces a znode and updates the indexes. Does not update its parent.
    pub fn put(&mut self, path: &[u8], head: &Head, data: Option<&[u8]>) {
        with_key(path, |key| {
            let old = self.tables[NODES].get(key).map(Node::new);
            let (known, old_acl) = (old.is_some(), old.map(Node::acl));
            self.remember(key);
            head.write(data, &mut self.record);
            self.tables[NODES].put(table_key(key), &self.record);
            if !known {
                self.adopt(path, head.kind);
            }
            if old_acl != Some(head.acl) {
                self.count_acl(head.acl, true);
                if let Some(old) = old_acl {
                    self.count_acl(old, false);
                }
            }
        });
    }

    /// Inserts a znode that must not exist.
    pub fn insert(&mut self, path: &[u8], head: &Head, data: Option<&[u8]>) {
        with_key(path, |key| {
            self.remember(key);
            head.write(data, &mut self.record);
            let known = self.tables[NODES].put(table_key(key), &self.record);
            assert!(!known, "an insert found a node in its place");
        });
        self.adopt(path, head.kind);
        self.count_acl(head.acl, true);
    }

    /// Replaces an existing znode. Its kind and ACL must stay the same.
    pub fn replace(&mut self, path: &[u8], head: &Head, data: Option<&[u8]>) {
        with_key(path, |key| {
            self.remember(key);
            head.write(data, &mut self.record);
            let known = self.tables[NODES].put(table_key(key), &self.record);
            assert!(known, "a replacement found no node");
        });
    }

    /// Replaces the metadata of an existing znode and keeps its data.
    pub fn put_head(&mut self, path: &[u8], head: &Head) {
        with_key(path, |key| {
            self.remember(key);
            let old = self.tables[NODES].get(key).expect("the node is there");
            self.work.add(old.len() as u64);
            head.write(Node::new(old).data(), &mut self.record);
            self.tables[NODES].put(table_key(key), &self.record);
        });
    }

    pub fn remove(&mut self, path: &[u8]) {
        with_key(path, |key| {
            self.remember(key);
            let node = Node::new(self.tables[NODES].get(key).expect("the node is there"));
            let (kind, list) = (node.kind(), node.acl());
            self.tables[NODES].remove(key);
            self.disown(path, kind);
            self.count_acl(list, false);
        });
    }

    /// Takes a session's ephemeral paths out of the index. Call `remove_disowned` for each to delete the znodes.
    pub fn disown_all(&mut self, session: u64) -> BTreeSet<Vec<u8>> {
        let own = self.ephemerals.remove(&session).unwrap_or_default();
        self.ephemeral_count -= own.len() as u64;
        own
    }

    /// Deletes a znode returned by `disown_all`. `list` is its ACL number. Must not be called during a multi.
    pub fn remove_disowned(&mut self, path: &[u8], list: u32) {
        assert!(self.undo.is_none(), "a session ends in the middle of a multi");
        self.spend(1);
        let known = with_key(path, |key| self.tables[NODES].remove(key));
        assert!(known, "an ephemeral was listed and not there");
        if let Some(path) = quota::limited_path(path) {
            self.quotas.remove(path);
        }
        self.count_acl(list, false);
    }

    fn adopt(&mut self, path: &[u8], kind: Kind) {
        match kind {
            Kind::Plain => {}
            Kind::Ephemeral { session } => {
                self.ephemerals.entry(session).or_default().insert(path.to_vec());
                self.ephemeral_count += 1;
            }
            Kind::Container | Kind::Ttl { .. } => {
                self.mortals.insert(path.to_vec());
            }
        }
        if let Some(path) = quota::limited_path(path) {
            self.quotas.insert(path.to_vec());
        }
    }

    fn disown(&mut self, path: &[u8], kind: Kind) {
        match kind {
            Kind::Plain => {}
            Kind::Ephemeral { session } => {
                let own = self.ephemerals.get_mut(&session).expect("ephemerals are listed by session");
                own.remove(path);
                if own.is_empty() {
                    self.ephemerals.remove(&session);
                }
                self.ephemeral_count -= 1;
            }
            Kind::Container | Kind::Ttl { .. } => {
                self.mortals.remove(path);
            }
        }
        if let Some(path) = quota::limited_path(path) {
            self.quotas.remove(path);
        }
    }

    /// Starts recording changes for a rollback.
    pub fn begin(&mut self) {
        self.undo = Some(BTreeMap::new());
    }

    /// Stops recording changes, because the multi can no longer fail.
    pub fn drop_undo(&mut self) {
        self.undo = None;
    }

    /// Keeps the changes since `begin` or, with `back`, rolls them back. Returns false if it needs another turn.
    pub fn end(&mut self, back: bool) -> bool {
        let Some(mut undo) = self.undo.take() else {
            assert!(!back, "a multi failed after it had dropped its undo log");
            return true;
        };
        while let Some((key, old)) = undo.pop_first() {
            if back {
                self.spend(1 + old.as_ref().map_or(0, Vec::len) / BYTES_PER_VISIT);
                self.restore(&key, old);
            }
            if self.is_tired() {
                self.undo = Some(undo);
                return false;
            }
        }
        true
    }

    fn restore(&mut self, key: &[u8], old: Option<Vec<u8>>) {
        let mut path = Vec::new();
        paths::path_of(key, &mut path);
        let facts = |record: &[u8]| (Node::new(record).kind(), Node::new(record).acl());
        let new = self.tables[NODES].get(key).map(facts);
        match &old {
            Some(old) => drop(self.tables[NODES].put(table_key(key), old)),
            None => drop(self.tables[NODES].remove(key)),
        }
        let old = old.as_deref().map(facts);
        if old.map(|old| old.0) != new.map(|new| new.0) {
            new.inspect(|&(kind, _)| self.disown(&path, kind));
            old.inspect(|&(kind, _)| self.adopt(&path, kind));
        }
        if old.map(|old| old.1) != new.map(|new| new.1) {
            if let Some((_, list)) = old
                && (new.is_some() || !planted::is(Bug::ForgetListUser))
            {
                self.count_acl(list, true);
            }
            new.inspect(|&(_, list)| self.count_acl(list, false));
        }
    }

    /// A session's ephemeral paths after `after`, in order.
    pub fn ephemerals_of(&self, session: u64, after: &[u8]) -> impl Iterator<Item = &[u8]> {
        let behind = (Bound::Excluded(after), Bound::Unbounded);
        let own = self.ephemerals.get(&session);
        own.into_iter().flat_map(move |own| own.range::<[u8], _>(behind)).map(Vec::as_slice)
    }

    /// This session's ephemeral paths after `path`, followed by those of all later sessions.
    pub fn ephemerals_after(&self, session: u64, path: &[u8]) -> impl Iterator<Item = (u64, &[u8])> {
        let later = self.ephemerals.range((Bound::Excluded(session), Bound::Unbounded));
        let later = later.flat_map(|(session, own)| own.iter().map(|path| (*session, path.as_slice())));
        self.ephemerals_of(session, path).map(move |path| (session, path)).chain(later)
    }

    pub fn ephemeral_owners(&self) -> impl Iterator<Item = (u64, &BTreeSet<Vec<u8>>)> {
        self.ephemerals.iter().map(|(&session, paths)| (session, paths))
    }

    pub fn ephemeral_count(&self) -> u64 {
        self.ephemeral_count
    }

    pub fn mortals(&self) -> &BTreeSet<Vec<u8>> {
        &self.mortals
    }

    pub fn quotas(&self) -> &BTreeSet<Vec<u8>> {
        &self.quotas
    }

    /// Visits the znodes whose keys extend the prefix `start`, resuming from `place` and charging each to `visits`. Returns true
    /// when it has finished. Otherwise it has visited at least one znode. `each` returns its own cost in visits.
    pub fn visit(
        &self,
        start: &[u8],
        place: &mut Resume,
        visits: &mut usize,
        mut each: impl FnMut(&mut Resume, Key<'_>, Node<'_>) -> usize,
    ) -> bool {
        let from =
            if place.key.is_empty() { Bound::Included(start) } else { Bound::Excluded(&place.key[..]) };
        for (key, record) in self.tables[NODES].ascend(from) {
            if !key.starts_with(start) {
                break;
            }
            if key.len() > start.len().max(1) {
                let cost = each(place, key, Node::new(record));
                place.scanned += 1 + cost as u64 / 8;
                *visits = visits.saturating_sub(1 + cost + key.len() / BYTES_PER_VISIT);
                if *visits == 0 || self.tables[NODES].should_pause() {
                    *visits = 0;
                    key.copy_to(&mut place.key);
                    return false;
                }
            }
        }
        place.key.clear();
        true
    }

    /// Visits the names of a znode's children in byte order. See `visit`.
    pub fn children(
        &self,
        path: &[u8],
        place: &mut Resume,
        visits: &mut usize,
        mut each: impl FnMut(&[u8]),
    ) -> bool {
        let (start, mut name) = (paths::children_start(path), Vec::new());
        self.visit(&start, place, visits, |_, key, _| {
            key.copy_to(&mut name);
            each(&name[start.len()..]);
            0
        })
    }

    /// Visits a znode's children after the name `after`, until `each` returns false.
    pub fn children_after(&self, path: &[u8], after: &[u8], mut each: impl FnMut(&[u8], Node<'_>) -> bool) {
        let start = paths::children_start(path);
        let from = [&start, after].concat();
        let mut name = Vec::new();
        // Exclude `from`, which is the root itself or the last child on the previous page.
        for (key, record) in self.tables[NODES].ascend(Bound::Excluded(&from)) {
            key.copy_to(&mut name);
            if !name.starts_with(&start) || !each(&name[start.len()..], Node::new(record)) {
                return;
            }
        }
    }

    /// Counts a znode's descendants and the bytes of their data. See `visit`.
    pub fn below(&self, path: &[u8], place: &mut Resume, visits: &mut usize) -> bool {
        for start in paths::descendants_starts(path).iter().skip(place.part) {
            let through = self.visit(start, place, visits, |place, _, node| {
                place.count += 1;
                place.bytes += node.data().map_or(0, <[u8]>::len) as u64;
                0
            });
            if !through {
                return false;
            }
            place.part += 1;
        }
        true
    }

    /// Rebuilds the derived indexes from the tables.
    pub fn rebuild(&mut self) -> Result<(), &'static str> {
        let mut tables = std::mem::take(&mut self.tables);
        let noted = tables[NODES].take_notes();
        *self = Store::default();
        let (mut flat, mut path) = (Vec::new(), Vec::new());
        for (key, record) in noted.as_ref().unwrap_or(&tables[NODES]).ascend(Bound::Unbounded) {
            key.copy_to(&mut flat);
            if !flat.contains(&0) {
                return Err("a znode's key is malformed");
            }
            let node = Node::checked(record).ok_or("a node's record is short")?;
            paths::path_of(&flat, &mut path);
            self.adopt(&path, node.kind());
        }
        if planted::is(Bug::LoseQuotasByLoad) {
            self.quotas.clear();
        }
        for (key, value) in tables[ACLS].ascend(Bound::Unbounded) {
            if key.len() != 4 || value.len() < 12 {
                return Err("an access list's record is short");
            }
            self.acl_numbers.insert(value[8..].to_vec(), acl_of(&key));
        }
        self.tables = tables;
        Ok(())
    }
}

/// Checkpoints note the znodes that `adopt` puts into an index, without their data.
pub fn note_indexed(key: Key<'_>, record: &[u8]) -> Option<usize> {
    let node = Node::new(record);
    (node.kind() != Kind::Plain || key.starts_with(quota::ROOT))
        .then(|| record.len() - node.data().map_or(0, <[u8]>::len))
}

fn acl_of(key: &quorate_state::Key<'_>) -> u32 {
    u32::from_be_bytes(key.to_vec().try_into().expect("numbers of lists have four bytes"))
}
