//! ZooKeeper's two watch tables, for data and for children, indexed by path and by connection.
//!
//! A watch belongs to its connection, not to the session, and ends with the connection. A connection gets one event per change
//! and table, even if it watches in several modes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_base::ConnId;
use quorate_realms::tree::paths;

/// The memory of a watch without its path.
const WATCH_BYTES: usize = 192;

/// Watch modes, as bits that can be combined.
pub mod mode {
    /// Removed when it fires.
    pub const ONCE: u8 = 1;
    pub const PERSISTENT: u8 = 2;
    /// Persistent, and also covers all descendants.
    pub const RECURSIVE: u8 = 4;
    pub const ANY: u8 = 7;
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Data,
    Child,
}

/// The paths that one connection watches in either table. Most have one.
#[derive(Debug, Default)]
enum Paths {
    #[default]
    None,
    One(Arc<[u8]>),
    /// The paths and their total length.
    Many(BTreeSet<Arc<[u8]>>, usize),
}

/// The watchers of one path. Most paths have one.
#[derive(Debug)]
enum Watchers {
    One(ConnId, u8),
    Many(BTreeMap<ConnId, u8>),
}

#[derive(Debug, Default)]
struct Table {
    paths: BTreeMap<Arc<[u8]>, Watchers>,
    /// The number of registrations.
    count: usize,
}

#[derive(Debug, Default)]
pub struct Watches {
    data: Table,
    child: Table,
    /// The number of recursive watches by path length. Only ancestors with these lengths need a lookup.
    recursive: BTreeMap<usize, usize>,
    by_seat: BySeat,
    /// The watched paths of closed connections that have not been removed yet.
    left: Vec<(ConnId, Paths)>,
}

/// Each connection's watched paths. Indexed by slot, so that an event for thousands of watchers needs no search for each.
#[derive(Debug, Default)]
struct BySeat {
    slots: Vec<(u32, Paths)>,
    /// The number of slots that have paths.
    count: usize,
}

impl Paths {
    fn shared(&self, path: &[u8]) -> Option<&Arc<[u8]>> {
        match self {
            Paths::None => None,
            Paths::One(one) => (**one == *path).then_some(one),
            Paths::Many(many, _) => many.get(path),
        }
    }

    fn insert(&mut self, path: Arc<[u8]>) {
        match self {
            Paths::None => *self = Paths::One(path),
            Paths::One(one) if *one == path => {}
            Paths::One(one) => {
                let length = one.len() + path.len();
                *self = Paths::Many(BTreeSet::from([one.clone(), path]), length);
            }
            Paths::Many(many, length) => {
                *length += path.len() * usize::from(many.insert(path));
            }
        }
    }

    fn pop(&mut self) -> Option<Arc<[u8]>> {
        match self {
            Paths::Many(many, length) => many.pop_first().inspect(|path| *length -= path.len()),
            _ => match std::mem::take(self) {
                Paths::One(one) => Some(one),
                _ => None,
            },
        }
    }

    /// Removes a path. Returns true if none remain.
    fn remove(&mut self, path: &[u8]) -> bool {
        match self {
            Paths::None => return true,
            Paths::One(one) if **one != *path => return false,
            Paths::One(_) => {}
            Paths::Many(many, length) => {
                *length -= path.len() * usize::from(many.remove(path));
                if !many.is_empty() {
                    return false;
                }
            }
        }
        *self = Paths::None;
        true
    }

    fn iter(&self) -> impl Iterator<Item = &Arc<[u8]>> {
        let (one, many) = match self {
            Paths::None => (None, None),
            Paths::One(one) => (Some(one), None),
            Paths::Many(many, _) => (None, Some(many)),
        };
        one.into_iter().chain(many.into_iter().flatten())
    }
}

impl BySeat {
    fn get(&self, conn: ConnId) -> Option<&Paths> {
        let (generation, own) = self.slots.get(conn.slot as usize)?;
        (*generation == conn.generation).then_some(own)
    }

    fn insert(&mut self, conn: ConnId, path: Arc<[u8]>) {
        let at = conn.slot as usize;
        if self.slots.len() <= at {
            self.slots.resize_with(at + 1, Default::default);
        }
        let (generation, own) = &mut self.slots[at];
        if matches!(own, Paths::None) {
            self.count += 1;
            *generation = conn.generation;
        }
        assert_eq!(*generation, conn.generation, "the slot's last connection still watches");
        own.insert(path);
    }

    /// Takes all paths of a connection.
    fn take(&mut self, conn: ConnId) -> Option<Paths> {
        let (generation, own) = self.slots.get_mut(conn.slot as usize)?;
        if *generation != conn.generation || matches!(own, Paths::None) {
            return None;
        }
        self.count -= 1;
        Some(std::mem::take(own))
    }

    fn forget(&mut self, conn: ConnId, path: &[u8]) {
        if let Some((generation, own)) = self.slots.get_mut(conn.slot as usize)
            && *generation == conn.generation
            && !matches!(own, Paths::None)
            && own.remove(path)
        {
            self.count -= 1;
        }
    }

    fn iter(&self) -> impl Iterator<Item = (ConnId, &Paths)> {
        (0..)
            .zip(&self.slots)
            .map(|(slot, (generation, own))| (ConnId { slot, generation: *generation }, own))
    }
}

impl Watchers {
    fn modes(&self, conn: ConnId) -> u8 {
        match self {
            Watchers::One(one, modes) if *one == conn => *modes,
            Watchers::One(..) => 0,
            Watchers::Many(many) => many.get(&conn).copied().unwrap_or(0),
        }
    }

    /// Sets a connection's modes. Returns true if no watchers remain.
    fn set(&mut self, conn: ConnId, modes: u8) -> bool {
        match self {
            Watchers::One(one, old) if *one == conn => {
                *old = modes;
                modes == 0
            }
            Watchers::One(one, old) => {
                if modes != 0 {
                    *self = Watchers::Many(BTreeMap::from([(*one, *old), (conn, modes)]));
                }
                false
            }
            Watchers::Many(many) => {
                if modes == 0 {
                    many.remove(&conn);
                } else {
                    many.insert(conn, modes);
                }
                many.is_empty()
            }
        }
    }

    /// Consumes the one-time watches. Calls `f` with each connection and whether it has no modes left. Returns false if no
    /// watchers remain.
    fn spend(&mut self, mut f: impl FnMut(ConnId, bool)) -> bool {
        match self {
            Watchers::One(conn, modes) => {
                *modes &= !mode::ONCE;
                f(*conn, *modes == 0);
                *modes != 0
            }
            // Usually all watches are one-time. Dropping the whole map avoids rebalancing it for each.
            Watchers::Many(many) if many.values().all(|modes| *modes == mode::ONCE) => {
                std::mem::take(many).into_keys().for_each(|conn| f(conn, true));
                false
            }
            Watchers::Many(many) => {
                many.retain(|&conn, modes| {
                    *modes &= !mode::ONCE;
                    f(conn, *modes == 0);
                    *modes != 0
                });
                true
            }
        }
    }

    fn each(&self, mut f: impl FnMut(ConnId, u8)) {
        match self {
            Watchers::One(conn, modes) => f(*conn, *modes),
            Watchers::Many(many) => many.iter().for_each(|(&conn, &modes)| f(conn, modes)),
        }
    }
}

impl Table {
    fn modes(&self, path: &[u8], conn: ConnId) -> u8 {
        self.paths.get(path).map_or(0, |watchers| watchers.modes(conn))
    }

    fn set(&mut self, path: Arc<[u8]>, conn: ConnId, modes: u8) {
        match self.paths.get_mut(&path) {
            Some(watchers) => {
                watchers.set(conn, modes);
            }
            None => {
                self.paths.insert(path, Watchers::One(conn, modes));
            }
        }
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
    /// Registrations, each path and connection counting once per table.
    pub fn len(&self) -> usize {
        self.data.count + self.child.count
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// How many paths a connection watches.
    pub fn paths_of(&self, conn: ConnId) -> usize {
        self.by_seat.get(conn).map_or(0, |own| match own {
            Paths::None => 0,
            Paths::One(_) => 1,
            Paths::Many(many, _) => many.len(),
        })
    }

    /// The memory of a connection's watches. A path counts for each of its watchers, although they share it.
    pub fn bytes_of(&self, conn: ConnId) -> usize {
        self.by_seat.get(conn).map_or(0, |own| match own {
            Paths::None => 0,
            Paths::One(path) => WATCH_BYTES + path.len(),
            Paths::Many(many, length) => many.len() * WATCH_BYTES + length,
        })
    }

    /// The numbers of data watches, watching connections and watched paths. ZooKeeper reports only the data table, but this count
    /// of connections includes those that have only child watches.
    pub fn breadth(&self) -> (usize, usize, usize) {
        (self.data.count, self.by_seat.count, self.data.paths.len())
    }

    fn table(&self, kind: Kind) -> &Table {
        match kind {
            Kind::Data => &self.data,
            Kind::Child => &self.child,
        }
    }

    pub fn modes(&self, kind: Kind, path: &[u8], conn: ConnId) -> u8 {
        self.table(kind).modes(path, conn)
    }

    fn set(&mut self, kind: Kind, path: &[u8], conn: ConnId, modes: u8) {
        let old = self.modes(kind, path, conn);
        if old == modes {
            return;
        }
        match (old & mode::RECURSIVE != 0, modes & mode::RECURSIVE != 0) {
            (false, true) => *self.recursive.entry(path.len()).or_default() += 1,
            (true, false) => {
                let count = self.recursive.get_mut(&path.len()).expect("it was counted");
                *count -= 1;
                if *count == 0 {
                    self.recursive.remove(&path.len());
                }
            }
            _ => {}
        }
        let table = if kind == Kind::Data { &mut self.data } else { &mut self.child };
        table.count += usize::from(old == 0);
        table.count -= usize::from(modes == 0);
        if modes != 0 {
            let known = self.by_seat.get(conn).and_then(|own| own.shared(path));
            // All watchers of a path share one copy of it.
            let known = known.or_else(|| table.paths.get_key_value(path).map(|(shared, _)| shared));
            let shared: Arc<[u8]> = known.cloned().unwrap_or_else(|| path.into());
            self.by_seat.insert(conn, shared.clone());
            return table.set(shared, conn, modes);
        }
        table.clear(path, conn);
        if self.data.modes(path, conn) == 0 && self.child.modes(path, conn) == 0 {
            self.by_seat.forget(conn, path);
        }
    }

    /// Adds modes to a connection's watch on a path.
    pub fn add(&mut self, kind: Kind, path: &[u8], conn: ConnId, modes: u8) {
        // Otherwise clients could add watches faster than those of closed connections are removed.
        let mut freed = 0;
        while freed < WATCH_BYTES + path.len() && self.has_left() {
            freed += self.forget_on();
        }
        self.set(kind, path, conn, self.modes(kind, path, conn) | modes);
    }

    /// Removes modes. Returns true if the connection had any of them.
    pub fn remove(&mut self, kind: Kind, path: &[u8], conn: ConnId, modes: u8) -> bool {
        let old = self.modes(kind, path, conn);
        self.set(kind, path, conn, old & !modes);
        old & modes != 0
    }

    /// Queues a closed connection's watches for gradual removal by `forget_on`, because there may be thousands.
    pub fn forget(&mut self, conn: ConnId) {
        self.left.extend(self.by_seat.take(conn).map(|own| (conn, own)));
    }

    /// Whether `forget_on` has work to do.
    pub fn has_left(&self) -> bool {
        !self.left.is_empty()
    }

    /// Removes one watched path of a closed connection, and returns its memory.
    pub fn forget_on(&mut self) -> usize {
        let Some((conn, path)) = self.left.last_mut().and_then(|(conn, own)| Some((*conn, own.pop()?)))
        else {
            self.left.pop();
            return 0;
        };
        self.set(Kind::Data, &path, conn, 0);
        self.set(Kind::Child, &path, conn, 0);
        WATCH_BYTES + path.len()
    }

    /// Appends each connection that must be notified of a change at `path` to `told`, once. Consumes one-time watches.
    pub fn fire(&mut self, kind: Kind, path: &[u8], told: &mut Vec<ConnId>) {
        let start = told.len();
        let (table, other) = match kind {
            Kind::Data => (&mut self.data, &self.child),
            Kind::Child => (&mut self.child, &self.data),
        };
        if let Some(watchers) = table.paths.get_mut(path) {
            // Collect and remove the watchers in one pass, because there may be thousands.
            let elsewhere = other.paths.get(path);
            let (by_seat, mut spent) = (&mut self.by_seat, 0);
            let is_left = watchers.spend(|conn, is_spent| {
                told.push(conn);
                spent += usize::from(is_spent);
                if is_spent && elsewhere.is_none_or(|watchers| watchers.modes(conn) == 0) {
                    by_seat.forget(conn, path);
                }
            });
            if !is_left {
                table.paths.remove(path);
            }
            table.count -= spent;
        }
        if kind == Kind::Data && !self.recursive.is_empty() {
            self.fire_above(path, told);
            let mut once = told.split_off(start);
            once.sort_unstable();
            once.dedup();
            told.append(&mut once);
        }
    }

    fn fire_above(&self, path: &[u8], told: &mut Vec<ConnId>) {
        if paths::is_root(path) {
            return;
        }
        for &length in self.recursive.range(..path.len()).map(|(length, _)| length).rev() {
            let is_above = length == 1 || path[length] == b'/';
            if let Some(watchers) = self.data.paths.get(&path[..length]).filter(|_| is_above) {
                watchers.each(|conn, modes| {
                    if modes & mode::RECURSIVE != 0 {
                        told.push(conn);
                    }
                });
            }
        }
    }

    /// Each connection with the paths that it watches in the data table.
    pub fn by_seat(&self) -> impl Iterator<Item = (ConnId, impl Iterator<Item = &[u8]>)> {
        self.by_seat.iter().filter(|(_, own)| !matches!(own, Paths::None)).map(move |(conn, own)| {
            (conn, own.iter().map(|path| &path[..]).filter(move |path| self.data.modes(path, conn) != 0))
        })
    }

    /// Each path in the data table with the connections that watch it.
    pub fn by_path(&self) -> impl Iterator<Item = (&[u8], Vec<ConnId>)> {
        self.data.paths.iter().map(|(path, watchers)| {
            let mut conns = Vec::new();
            watchers.each(|conn, _| conns.push(conn));
            (&path[..], conns)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn conn(slot: u32) -> ConnId {
        ConnId { slot, generation: 1 }
    }

    fn fire(watches: &mut Watches, kind: Kind, path: &str) -> Vec<u32> {
        let mut told = Vec::new();
        watches.fire(kind, path.as_bytes(), &mut told);
        told.iter().map(|conn| conn.slot).collect()
    }

    #[test]
    fn one_time_watches_fire_once_and_persistent_watches_remain() {
        let mut watches = Watches::default();
        watches.add(Kind::Data, b"/a", conn(1), mode::ONCE);
        watches.add(Kind::Data, b"/a", conn(1), mode::ONCE);
        watches.add(Kind::Data, b"/a", conn(2), mode::ONCE);
        watches.add(Kind::Data, b"/a", conn(2), mode::PERSISTENT);
        assert_eq!(watches.len(), 2);
        assert_eq!(fire(&mut watches, Kind::Child, "/a"), [0; 0]);
        assert_eq!(fire(&mut watches, Kind::Data, "/a"), [1, 2]);
        assert_eq!(fire(&mut watches, Kind::Data, "/a"), [2]);
        assert!(watches.remove(Kind::Data, b"/a", conn(2), mode::PERSISTENT));
        assert!(!watches.remove(Kind::Data, b"/a", conn(2), mode::ANY));
        assert!(watches.is_empty() && watches.by_seat.count == 0 && watches.data.paths.is_empty());
    }

    /// Compares random operations with a plain list of registrations.
    #[test]
    fn tables_agree_with_a_list() {
        let mut rng = quorate_base::Rng::new(5);
        let (mut watches, mut list) = (Watches::default(), BTreeMap::<(bool, String, u32), u8>::new());
        for _ in 0..20_000 {
            let (data, path, slot) = (rng.below(2) == 0, format!("/{}", rng.below(3)), rng.below(6) as u32);
            let kind = if data { Kind::Data } else { Kind::Child };
            let modes = if rng.below(4) == 0 { mode::PERSISTENT } else { mode::ONCE };
            match rng.below(8) {
                0..4 => {
                    watches.add(kind, path.as_bytes(), conn(slot), modes);
                    *list.entry((data, path, slot)).or_default() |= modes;
                }
                4 => {
                    watches.remove(kind, path.as_bytes(), conn(slot), modes);
                    list.entry((data, path, slot)).and_modify(|held| *held &= !modes);
                }
                5 => {
                    watches.forget(conn(slot));
                    while watches.has_left() {
                        watches.forget_on();
                    }
                    list.retain(|(_, _, other), _| *other != slot);
                }
                _ => {
                    let at = |key: &(bool, String, u32)| key.0 == data && key.1 == path;
                    let told: Vec<u32> = list.keys().filter(|key| at(key)).map(|key| key.2).collect();
                    assert_eq!(fire(&mut watches, kind, &path), told);
                    list.iter_mut().filter(|(key, _)| at(key)).for_each(|(_, held)| *held &= !mode::ONCE);
                }
            }
            list.retain(|_, held| *held != 0);
            assert_eq!(watches.len(), list.len());
            let conns: BTreeSet<u32> = list.keys().map(|key| key.2).collect();
            assert_eq!(watches.breadth().1, conns.len());
        }
    }

    #[test]
    fn recursive_watchers_get_one_event_for_each_change_in_their_subtree() {
        let mut watches = Watches::default();
        watches.add(Kind::Data, b"/", conn(1), mode::RECURSIVE);
        watches.add(Kind::Data, b"/a", conn(1), mode::RECURSIVE);
        watches.add(Kind::Data, b"/a", conn(2), mode::PERSISTENT);
        assert_eq!(fire(&mut watches, Kind::Data, "/a/b/c"), [1]);
        assert_eq!(fire(&mut watches, Kind::Data, "/ab"), [1]);
        assert_eq!(fire(&mut watches, Kind::Data, "/a"), [1, 2]);
        assert_eq!(fire(&mut watches, Kind::Data, "/"), [1]);
        watches.forget(conn(1));
        while watches.has_left() {
            watches.forget_on();
        }
        assert!(watches.recursive.is_empty());
        assert_eq!(fire(&mut watches, Kind::Data, "/a/b"), [0; 0]);
        assert_eq!(watches.len(), 1);
    }
}
