//! ZooKeeper's two watch tables, for data and for children, indexed by path and by connection.
//!
//! A watch belongs to its connection, not to the session, and ends with the connection. A
//! connection gets one event per change and table, even if it watches in several modes.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hasher};
use std::ops::Bound;
use std::sync::Arc;

use quorate_api::{Meter, Rate};
use quorate_base::ConnId;

use crate::realm::paths;

/// The estimated memory use of a watch, excluding its path.
const WATCH_BYTES: usize = 192;

/// Adding or removing one watch, without the comparisons of its path.
pub const UPDATE: Rate = Rate::units(1 << 10);

/// Searching a table for a path, for each byte. Paths with a long common prefix are compared often.
const SEARCH: Rate = Rate::units(1);

/// Watch modes, as bits that can be combined.
pub mod mode {
    /// The watch is removed when it fires.
    pub const ONCE: u8 = 1;
    pub const PERSISTENT: u8 = 2;
    /// The watch is persistent, and also covers all descendants.
    pub const RECURSIVE: u8 = 4;
    pub const ANY: u8 = 7;
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WatchKind {
    Data,
    Child,
}

/// The paths that one connection watches in either table. Most connections watch a single path.
#[derive(Debug, Default)]
enum PathSet {
    #[default]
    None,
    One(Arc<[u8]>),
    /// The paths, and the sum of their lengths in bytes.
    Many(BTreeSet<Arc<[u8]>>, usize),
}

/// The connections that watch one path, each with its `mode` bits. Most paths have a single
/// watcher.
#[derive(Debug)]
enum Watchers {
    One(ConnId, u8),
    Many(BTreeMap<ConnId, u8>),
}

#[derive(Debug, Default)]
struct Table {
    paths: BTreeMap<Arc<[u8]>, Watchers>,
    /// The number of watches in this table. Each pair of a path and a connection counts once.
    count: usize,
}

#[derive(Debug, Default)]
pub struct Watches {
    data_table: Table,
    child_table: Table,
    /// The number of recursive watches, by the hash of their path. After a change, only the
    /// ancestors whose paths have one of these hashes need to be looked up.
    recursive_counts: BTreeMap<u64, usize>,
    by_conn: PathsByConn,
    /// The watched paths of closed connections that have not been removed yet.
    closed_conns: Vec<(ConnId, PathSet)>,
}

/// Each connection's watched paths. They are indexed by `ConnId::slot`, so that an event for
/// thousands of watchers needs no search per watcher.
#[derive(Debug, Default)]
struct PathsByConn {
    /// The generation of the connection in each slot, and its paths.
    slots: Vec<(u32, PathSet)>,
    /// The number of slots that have paths.
    count: usize,
}

fn hash_of(path: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write(path);
    hasher.finish()
}

/// The length and the `hash_of` of each ancestor, in one pass over the path. This relies on the
/// hasher treating its input as a stream, which a test checks.
fn ancestor_hashes(path: &[u8]) -> impl Iterator<Item = (usize, u64)> {
    let mut hasher = DefaultHasher::new();
    let mut hashed_len = 0;
    let lengths = (0..path.len()).filter(move |&length| length == 1 || path[length] == b'/');

    lengths.map(move |length| {
        hasher.write(&path[hashed_len..length]);
        hashed_len = length;
        (length, hasher.finish())
    })
}

impl PathSet {
    fn get(&self, path: &[u8]) -> Option<&Arc<[u8]>> {
        match self {
            PathSet::None => None,
            PathSet::One(only_path) => (**only_path == *path).then_some(only_path),
            PathSet::Many(set, _) => set.get(path),
        }
    }

    fn insert(&mut self, path: Arc<[u8]>) {
        match self {
            PathSet::None => *self = PathSet::One(path),
            PathSet::One(only_path) if *only_path == path => {}
            PathSet::One(only_path) => {
                let length = only_path.len() + path.len();
                *self = PathSet::Many(BTreeSet::from([only_path.clone(), path]), length);
            }
            PathSet::Many(set, length) => *length += path.len() * usize::from(set.insert(path)),
        }
    }

    fn pop(&mut self) -> Option<Arc<[u8]>> {
        match self {
            PathSet::Many(set, length) => set.pop_first().inspect(|path| *length -= path.len()),
            _ => match std::mem::take(self) {
                PathSet::One(only_path) => Some(only_path),
                _ => None,
            },
        }
    }

    /// Removes a path. Returns true if no paths remain.
    fn remove(&mut self, path: &[u8]) -> bool {
        match self {
            PathSet::None => return true,
            PathSet::One(only_path) if **only_path != *path => return false,
            PathSet::One(_) => {}
            PathSet::Many(set, length) => {
                *length -= path.len() * usize::from(set.remove(path));
                if !set.is_empty() {
                    return false;
                }
            }
        }
        *self = PathSet::None;
        true
    }

    /// The paths that sort after `after`, in order.
    fn iter_after<'a>(&'a self, after: Option<&[u8]>) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        let range = (after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
        let (only_path, paths) = match self {
            PathSet::One(path) if Some(&path[..]) > after => (Some(path), None),
            PathSet::None | PathSet::One(_) => (None, None),
            PathSet::Many(set, _) => (None, Some(set.range::<[u8], _>(range))),
        };
        only_path.into_iter().chain(paths.into_iter().flatten()).map(|path| &path[..])
    }
}

impl PathsByConn {
    fn get(&self, conn: ConnId) -> Option<&PathSet> {
        let (generation, paths) = self.slots.get(conn.slot as usize)?;
        (*generation == conn.generation).then_some(paths)
    }

    fn insert(&mut self, conn: ConnId, path: Arc<[u8]>) {
        let index = conn.slot as usize;
        if self.slots.len() <= index {
            self.slots.resize_with(index + 1, Default::default);
        }
        let (generation, paths) = &mut self.slots[index];
        if matches!(paths, PathSet::None) {
            self.count += 1;
            *generation = conn.generation;
        }
        assert_eq!(*generation, conn.generation, "the slot's last connection still watches");
        paths.insert(path);
    }

    /// Takes all paths of a connection.
    fn take(&mut self, conn: ConnId) -> Option<PathSet> {
        let (generation, paths) = self.slots.get_mut(conn.slot as usize)?;
        if *generation != conn.generation || matches!(paths, PathSet::None) {
            return None;
        }
        self.count -= 1;
        Some(std::mem::take(paths))
    }

    fn remove(&mut self, conn: ConnId, path: &[u8]) {
        if let Some((generation, paths)) = self.slots.get_mut(conn.slot as usize)
            && *generation == conn.generation
            && !matches!(paths, PathSet::None)
            && paths.remove(path)
        {
            self.count -= 1;
        }
    }

    fn starting_at(&self, slot: u32) -> impl Iterator<Item = (ConnId, &PathSet)> {
        (slot..)
            .zip(self.slots.iter().skip(slot as usize))
            .map(|(slot, (generation, paths))| (ConnId { slot, generation: *generation }, paths))
    }
}

impl Watchers {
    fn modes(&self, conn: ConnId) -> u8 {
        match self {
            Watchers::One(watcher, modes) if *watcher == conn => *modes,
            Watchers::One(..) => 0,
            Watchers::Many(map) => map.get(&conn).copied().unwrap_or(0),
        }
    }

    /// Sets a connection's modes. Returns true if no watchers remain.
    fn set(&mut self, conn: ConnId, modes: u8) -> bool {
        match self {
            Watchers::One(watcher, old_modes) if *watcher == conn => {
                *old_modes = modes;
                modes == 0
            }
            Watchers::One(watcher, old_modes) => {
                if modes != 0 {
                    *self = Watchers::Many(BTreeMap::from([(*watcher, *old_modes), (conn, modes)]));
                }
                false
            }
            Watchers::Many(map) => {
                if modes == 0 {
                    map.remove(&conn);
                } else {
                    map.insert(conn, modes);
                }
                map.is_empty()
            }
        }
    }

    /// Removes the one-time watches. Calls `visit` for each watcher, with its connection and with
    /// true if it has no watch left. Returns false if no watchers remain.
    fn consume(&mut self, mut visit: impl FnMut(ConnId, bool)) -> bool {
        match self {
            Watchers::One(conn, modes) => {
                *modes &= !mode::ONCE;
                visit(*conn, *modes == 0);
                *modes != 0
            }
            // Usually all watches are one-time. Dropping the whole map avoids rebalancing it after
            // each removal.
            Watchers::Many(map) if map.values().all(|modes| *modes == mode::ONCE) => {
                std::mem::take(map).into_keys().for_each(|conn| visit(conn, true));
                false
            }
            Watchers::Many(map) => {
                map.retain(|&conn, modes| {
                    *modes &= !mode::ONCE;
                    visit(conn, *modes == 0);
                    *modes != 0
                });
                true
            }
        }
    }

    fn for_each(&self, mut visit: impl FnMut(ConnId, u8)) {
        match self {
            Watchers::One(conn, modes) => visit(*conn, *modes),
            Watchers::Many(map) => map.iter().for_each(|(&conn, &modes)| visit(conn, modes)),
        }
    }
}

impl Table {
    fn modes(&self, path: &[u8], conn: ConnId) -> u8 {
        self.paths.get(path).map_or(0, |watchers| watchers.modes(conn))
    }

    fn set(&mut self, path: Arc<[u8]>, conn: ConnId, modes: u8) {
        self.paths.entry(path).or_insert(Watchers::One(conn, modes)).set(conn, modes);
    }

    fn clear(&mut self, path: &[u8], conn: ConnId) {
        if let Some(watchers) = self.paths.get_mut(path)
            && watchers.set(conn, 0)
        {
            self.paths.remove(path);
        }
    }
}

impl Watches {
    /// The number of watches. Each (path, connection) pair counts once per table.
    pub fn len(&self) -> usize {
        self.data_table.count + self.child_table.count
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// How many paths a connection watches.
    pub fn path_count(&self, conn: ConnId) -> usize {
        self.by_conn.get(conn).map_or(0, |paths| match paths {
            PathSet::None => 0,
            PathSet::One(_) => 1,
            PathSet::Many(set, _) => set.len(),
        })
    }

    /// The estimated memory of a connection's watches, in bytes. A path that several connections
    /// watch counts in full for each of them.
    pub fn conn_bytes(&self, conn: ConnId) -> usize {
        self.by_conn.get(conn).map_or(0, |paths| match paths {
            PathSet::None => 0,
            PathSet::One(path) => WATCH_BYTES + path.len(),
            PathSet::Many(set, length) => set.len() * WATCH_BYTES + length,
        })
    }

    /// Returns the number of data watches, of connections that have a watch, and of paths that have
    /// a data watch. Unlike ZooKeeper, it also counts connections that have only child watches.
    pub fn summary(&self) -> (usize, usize, usize) {
        (self.data_table.count, self.by_conn.count, self.data_table.paths.len())
    }

    pub fn modes(&self, kind: WatchKind, path: &[u8], conn: ConnId) -> u8 {
        let table = if kind == WatchKind::Data { &self.data_table } else { &self.child_table };
        table.modes(path, conn)
    }

    fn set(&mut self, kind: WatchKind, path: &[u8], conn: ConnId, modes: u8, meter: &Meter) {
        meter.charge(Rate::RECORD.cost(1) + SEARCH.cost(path.len()));
        let old_modes = self.modes(kind, path, conn);
        if old_modes == modes {
            return;
        }
        meter.charge(UPDATE.cost(1) + SEARCH.cost(4 * path.len()));

        match (old_modes & mode::RECURSIVE != 0, modes & mode::RECURSIVE != 0) {
            (false, true) => *self.recursive_counts.entry(hash_of(path)).or_default() += 1,
            (true, false) => {
                let hash = hash_of(path);
                let count = self.recursive_counts.get_mut(&hash).expect("the watch was counted");
                *count -= 1;
                if *count == 0 {
                    self.recursive_counts.remove(&hash);
                }
            }
            _ => {}
        }

        let table =
            if kind == WatchKind::Data { &mut self.data_table } else { &mut self.child_table };
        table.count += usize::from(old_modes == 0);
        table.count -= usize::from(modes == 0);

        if modes != 0 {
            let conn_path = self.by_conn.get(conn).and_then(|paths| paths.get(path));
            // All watchers of a path share one copy of it.
            let known_path =
                conn_path.or_else(|| table.paths.get_key_value(path).map(|(path, _)| path));
            let shared_path: Arc<[u8]> = known_path.cloned().unwrap_or_else(|| path.into());
            self.by_conn.insert(conn, shared_path.clone());
            return table.set(shared_path, conn, modes);
        }

        table.clear(path, conn);
        if self.data_table.modes(path, conn) == 0 && self.child_table.modes(path, conn) == 0 {
            self.by_conn.remove(conn, path);
        }
    }

    /// Adds modes to a connection's watch on a path.
    pub fn add(&mut self, kind: WatchKind, path: &[u8], conn: ConnId, modes: u8, meter: &Meter) {
        // Free at least as much memory as the new watch takes. Otherwise clients could add watches
        // faster than the door removes the watches of closed connections.
        let mut freed_bytes = 0;
        while freed_bytes < WATCH_BYTES + path.len() && self.has_pending_cleanup() {
            freed_bytes += self.cleanup_step(meter);
        }
        self.set(kind, path, conn, self.modes(kind, path, conn) | modes, meter);
    }

    /// Removes modes from a connection's watch on a path. Returns true if the watch had any of
    /// them.
    pub fn remove(
        &mut self,
        kind: WatchKind,
        path: &[u8],
        conn: ConnId,
        modes: u8,
        meter: &Meter,
    ) -> bool {
        let old_modes = self.modes(kind, path, conn);
        self.set(kind, path, conn, old_modes & !modes, meter);
        old_modes & modes != 0
    }

    /// Queues a closed connection's watches for gradual removal by `cleanup_step`, because there
    /// may be thousands of them.
    pub fn on_closed(&mut self, conn: ConnId) {
        self.closed_conns.extend(self.by_conn.take(conn).map(|paths| (conn, paths)));
    }

    /// Whether `cleanup_step` has work to do.
    pub fn has_pending_cleanup(&self) -> bool {
        !self.closed_conns.is_empty()
    }

    /// Removes one watched path of a closed connection, and returns the number of bytes freed.
    pub fn cleanup_step(&mut self, meter: &Meter) -> usize {
        let Some((conn, path)) =
            self.closed_conns.last_mut().and_then(|(conn, paths)| Some((*conn, paths.pop()?)))
        else {
            self.closed_conns.pop();
            return 0;
        };
        self.set(WatchKind::Data, &path, conn, 0, meter);
        self.set(WatchKind::Child, &path, conn, 0, meter);
        WATCH_BYTES + path.len()
    }

    /// Appends the connections that must be notified of a change at `path` to `recipients`, without
    /// duplicates. Removes the one-time watches on `path`.
    pub fn fire(
        &mut self,
        kind: WatchKind,
        path: &[u8],
        recipients: &mut Vec<ConnId>,
        meter: &Meter,
    ) {
        meter.charge(Rate::ITEM.cost(1) + SEARCH.cost(path.len()));
        let start = recipients.len();
        let (table, other_table) = match kind {
            WatchKind::Data => (&mut self.data_table, &self.child_table),
            WatchKind::Child => (&mut self.child_table, &self.data_table),
        };

        if let Some(watchers) = table.paths.get_mut(path) {
            // Collect and remove the watchers in one pass, because there may be thousands of them.
            let other_watchers = other_table.paths.get(path);
            let by_conn = &mut self.by_conn;
            let mut removed_count = 0;
            let has_watchers = watchers.consume(|conn, is_removed| {
                recipients.push(conn);
                removed_count += usize::from(is_removed);
                if is_removed && other_watchers.is_none_or(|watchers| watchers.modes(conn) == 0) {
                    by_conn.remove(conn, path);
                }
            });
            if !has_watchers {
                table.paths.remove(path);
            }
            table.count -= removed_count;
            meter.charge_each(Rate::ITEM, recipients.len() - start);
            meter.charge_each(Rate::SCAN, removed_count * path.len());
        }

        if kind == WatchKind::Data && !self.recursive_counts.is_empty() {
            self.fire_recursive(path, recipients, meter);
            let mut conns = recipients.split_off(start);
            conns.sort_unstable();
            conns.dedup();
            recipients.append(&mut conns);
        }
    }

    fn fire_recursive(&self, path: &[u8], recipients: &mut Vec<ConnId>, meter: &Meter) {
        if paths::is_root(path) {
            return;
        }

        meter.charge_each(SEARCH, path.len());
        for (length, hash) in ancestor_hashes(path) {
            meter.charge_each(Rate::ITEM, 2);
            if !self.recursive_counts.contains_key(&hash) {
                continue;
            }

            meter.charge(Rate::RECORD.cost(1) + SEARCH.cost(length));
            let Some(watchers) = self.data_table.paths.get(&path[..length]) else { continue };
            watchers.for_each(|conn, modes| {
                meter.charge_each(Rate::ITEM, 1);
                if modes & mode::RECURSIVE != 0 {
                    recipients.push(conn);
                }
            });
        }
    }

    /// Each connection's paths in either table, ordered by the connection's slot and by the path.
    /// Begins after the given connection and path.
    pub fn paths_after<'a>(
        &'a self,
        after: Option<(ConnId, &'a [u8])>,
    ) -> impl Iterator<Item = (ConnId, &'a [u8])> {
        let first_slot = after.map_or(0, |(conn, _)| conn.slot);
        self.by_conn.starting_at(first_slot).flat_map(move |(conn, paths)| {
            let last_path = after.filter(|(last_conn, _)| *last_conn == conn).map(|(_, path)| path);
            paths.iter_after(last_path).map(move |path| (conn, path))
        })
    }

    pub fn has_data_watch(&self, path: &[u8], conn: ConnId) -> bool {
        self.data_table.modes(path, conn) != 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn conn(slot: u32) -> ConnId {
        ConnId { slot, generation: 1 }
    }

    fn fire(watches: &mut Watches, kind: WatchKind, path: &str) -> Vec<u32> {
        let mut recipients = Vec::new();
        watches.fire(kind, path.as_bytes(), &mut recipients, &Meter::unlimited());
        recipients.iter().map(|conn| conn.slot).collect()
    }

    #[test]
    fn one_time_watches_fire_once_and_persistent_watches_remain() {
        let meter = &Meter::unlimited();
        let mut watches = Watches::default();
        watches.add(WatchKind::Data, b"/a", conn(1), mode::ONCE, meter);
        watches.add(WatchKind::Data, b"/a", conn(1), mode::ONCE, meter);
        watches.add(WatchKind::Data, b"/a", conn(2), mode::ONCE, meter);
        watches.add(WatchKind::Data, b"/a", conn(2), mode::PERSISTENT, meter);
        assert_eq!(watches.len(), 2);
        assert_eq!(fire(&mut watches, WatchKind::Child, "/a"), [0; 0]);
        assert_eq!(fire(&mut watches, WatchKind::Data, "/a"), [1, 2]);
        assert_eq!(fire(&mut watches, WatchKind::Data, "/a"), [2]);
        assert!(watches.remove(WatchKind::Data, b"/a", conn(2), mode::PERSISTENT, meter));
        assert!(!watches.remove(WatchKind::Data, b"/a", conn(2), mode::ANY, meter));
        assert!(
            watches.is_empty() && watches.by_conn.count == 0 && watches.data_table.paths.is_empty()
        );
    }

    /// Runs random operations on the watch tables and on a plain map, and checks that both give the
    /// same results.
    #[test]
    fn tables_agree_with_a_model() {
        let mut rng = quorate_base::Rng::new(5);
        let meter = &Meter::unlimited();
        let mut watches = Watches::default();
        let mut model = BTreeMap::<(bool, String, u32), u8>::new();
        for _ in 0..20_000 {
            let is_data = rng.below(2) == 0;
            let path = format!("/{}", rng.below(3));
            let slot = rng.below(6) as u32;
            let kind = if is_data { WatchKind::Data } else { WatchKind::Child };
            let modes = if rng.below(4) == 0 { mode::PERSISTENT } else { mode::ONCE };
            match rng.below(8) {
                0..4 => {
                    watches.add(kind, path.as_bytes(), conn(slot), modes, meter);
                    *model.entry((is_data, path, slot)).or_default() |= modes;
                }
                4 => {
                    watches.remove(kind, path.as_bytes(), conn(slot), modes, meter);
                    model.entry((is_data, path, slot)).and_modify(|old_modes| *old_modes &= !modes);
                }
                5 => {
                    watches.on_closed(conn(slot));
                    while watches.has_pending_cleanup() {
                        watches.cleanup_step(meter);
                    }
                    model.retain(|(_, _, other_slot), _| *other_slot != slot);
                }
                _ => {
                    let is_match = |key: &(bool, String, u32)| key.0 == is_data && key.1 == path;
                    let recipients: Vec<u32> =
                        model.keys().filter(|key| is_match(key)).map(|key| key.2).collect();
                    assert_eq!(fire(&mut watches, kind, &path), recipients);
                    model
                        .iter_mut()
                        .filter(|(key, _)| is_match(key))
                        .for_each(|(_, modes)| *modes &= !mode::ONCE);
                }
            }
            model.retain(|_, modes| *modes != 0);
            assert_eq!(watches.len(), model.len());
            let conns: BTreeSet<u32> = model.keys().map(|key| key.2).collect();
            assert_eq!(watches.summary().1, conns.len());
        }
    }

    #[test]
    fn a_change_does_not_search_for_each_of_its_ancestors() {
        let meter = &Meter::unlimited();
        let mut watches = Watches::default();
        for depth in 0..1_000 {
            let sibling = "/b".repeat(depth) + "/a";
            watches.add(WatchKind::Data, sibling.as_bytes(), conn(1), mode::RECURSIVE, meter);
        }
        watches.add(WatchKind::Data, &b"/b".repeat(501), conn(2), mode::RECURSIVE, meter);

        let path = b"/b".repeat(1_000);
        let work_before = meter.work();
        let mut recipients = Vec::new();
        watches.fire(WatchKind::Data, &path, &mut recipients, meter);

        assert_eq!(recipients, [conn(2)]);
        assert!(meter.work() - work_before < 100 * path.len());
        assert!(ancestor_hashes(&path).all(|(length, hash)| hash == hash_of(&path[..length])));
    }

    #[test]
    fn recursive_watchers_get_one_event_for_each_change_in_their_subtree() {
        let meter = &Meter::unlimited();
        let mut watches = Watches::default();
        watches.add(WatchKind::Data, b"/", conn(1), mode::RECURSIVE, meter);
        watches.add(WatchKind::Data, b"/a", conn(1), mode::RECURSIVE, meter);
        watches.add(WatchKind::Data, b"/a", conn(2), mode::PERSISTENT, meter);
        assert_eq!(fire(&mut watches, WatchKind::Data, "/a/b/c"), [1]);
        assert_eq!(fire(&mut watches, WatchKind::Data, "/ab"), [1]);
        assert_eq!(fire(&mut watches, WatchKind::Data, "/a"), [1, 2]);
        assert_eq!(fire(&mut watches, WatchKind::Data, "/"), [1]);
        watches.on_closed(conn(1));
        while watches.has_pending_cleanup() {
            watches.cleanup_step(meter);
        }
        assert!(watches.recursive_counts.is_empty());
        assert_eq!(fire(&mut watches, WatchKind::Data, "/a/b"), [0; 0]);
        assert_eq!(watches.len(), 1);
    }
}
