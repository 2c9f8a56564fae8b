//! The ordered table that all realms use: byte keys to byte values, in reference-counted pages.
//!
//! A B+tree whose nodes the live table and its frozen views share until the next write: `freeze` copies one
//! pointer, and the first write to a page afterwards copies that page. Pages are only as large as their content
//! (up to 4 KiB), so that tables filled in random order waste as little memory as those filled in key order.
//!
//! Every table maintains the sum of the 128-bit hashes of its records. The sum does not depend on the order of
//! the writes: equal content has an equal digest.
//!
//! For checkpoints, a table tracks its changed leaves (`changes`), and its leaves may be on disk only (`paging`).
//!
//! Not supported: transactions, iterators that survive a write.

mod changes;
mod cursor;
mod foresee;
mod frozen;
mod image;
mod inner;
mod key;
mod leaf;
mod load;
mod page;
mod paging;
#[cfg(test)]
mod tests;
mod tray;
mod wants;

use std::ops::Bound;
use std::sync::Arc;

pub use changes::Changed;
pub(crate) use changes::{FIRST, Keys};
pub use cursor::{Ascend, Descend};
use foresee::Ahead;
pub(crate) use foresee::{fetch, fetch_lines};
pub use frozen::Frozen;
pub(crate) use image::{Image, Unpacker};
use inner::{Children, Inner, Node};
pub use key::{KeyTooLong, TableKey};
use leaf::Leaf;
pub use leaf::{Away, Want, Wants};
pub(crate) use load::Skeleton;
pub use load::{Builder, OutOfOrder};
pub use page::Key;
use page::{Put, View};
pub(crate) use paging::Claim;
use quorate_base::sum::{hash64, hash128_seeded};
use tray::Tray;
pub use wants::{Prefetch, Span};

/// The longest key, in bytes. `TableKey` enforces it.
pub const KEY_MAX: usize = 32 * 1024;
/// The index of a checkpoint is a table, too. Its keys have two more bytes, which name the table.
const STORED_KEY_MAX: usize = KEY_MAX + 2;
/// The maximum number of levels of the tree: with 32 children per node, that is more records than memory can hold.
const DEPTH: usize = 12;

/// The maximum number of keys for `Table::foresee`: with more, prefetched data would be evicted before it is used.
pub const KEYS_AHEAD: usize = 16;

pub struct Table {
    root: Node,
    count: u64,
    bytes: u64,
    digest: u128,
    tray: Tray,
    /// The paths found by the last `foresee`.
    ahead: Option<Box<Ahead>>,
    notes: Option<Box<Table>>,
}

/// A record's contribution to the digest.
fn content(key_sum: u64, value: &[u8]) -> u128 {
    hash128_seeded(value, key_sum)
}

/// The path to a key's leaf (the child to take at each level), and the key's place in the leaf.
#[derive(Clone, Copy)]
struct Way {
    children: [u16; DEPTH],
    level: u8,
    place: Result<usize, usize>,
}

impl Default for Way {
    fn default() -> Way {
        Way { children: [0; DEPTH], level: 0, place: Err(0) }
    }
}

impl Way {
    fn note(&mut self, child: usize) {
        self.children[usize::from(self.level)] = child as u16;
        self.level += 1;
    }

    fn step(&mut self) -> usize {
        self.level += 1;
        usize::from(self.children[usize::from(self.level) - 1])
    }
}

impl Default for Table {
    fn default() -> Table {
        Table::new()
    }
}

impl Table {
    pub fn new() -> Table {
        Table {
            root: Node::Leaf(Leaf::empty()),
            count: 0,
            bytes: 0,
            digest: 0,
            tray: Tray::default(),
            ahead: None,
            notes: None,
        }
    }

    /// The number of records.
    pub fn len(&self) -> u64 {
        self.count
    }

    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Bytes of all keys and values.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Pages that writes had to copy because a frozen view shared them.
    pub fn copied(&self) -> u64 {
        self.tray.copied
    }

    /// The bytes that were replaced or evicted while any view shared them. Its growth since a view was taken bounds the memory
    /// that this view and all later ones keep alive.
    pub fn superseded(&self) -> u64 {
        self.tray.superseded
    }

    /// Equal for tables with equal content.
    pub fn digest(&self) -> u128 {
        self.digest
    }

    #[inline]
    fn page<'a>(&'a self, leaf: &'a Leaf) -> &'a [u8] {
        self.tray.paging.page(leaf)
    }

    #[inline]
    pub fn get(&self, key: &[u8]) -> Option<&[u8]> {
        let mut node = match &self.root {
            Node::Leaf(page) => return found(self.page(page), key),
            Node::Inner(inner) => inner,
        };
        loop {
            let at = node.find(key);
            match &node.children {
                Children::Leaves(pages) => return found(self.page(&pages[at]), key),
                Children::Inners(inners) => node = &inners[at],
            }
        }
    }

    /// The first record whose key is not less than `key`.
    #[inline]
    pub fn first_from(&self, key: &[u8]) -> Option<(Key<'_>, &[u8])> {
        let mut node = match &self.root {
            Node::Leaf(page) => return first_in(self.page(page), key),
            Node::Inner(inner) => inner,
        };
        loop {
            let at = node.find(key);
            match &node.children {
                // If `key` is after the last record of its page, the result is the first record of the next
                // page, found with an iterator.
                Children::Leaves(pages) => {
                    return first_in(self.page(&pages[at]), key)
                        .or_else(|| self.ascend(Bound::Included(key)).next());
                }
                Children::Inners(inners) => node = &inners[at],
            }
        }
    }

    /// The number of records with keys less than `key`, without visiting them.
    pub fn rank(&self, key: &[u8]) -> u64 {
        let below = |leaf: &Leaf| View(self.page(leaf)).find(key).unwrap_or_else(|at| at) as u64;
        let mut node = match &self.root {
            Node::Leaf(page) => return below(page),
            Node::Inner(inner) => inner,
        };
        let mut rank = 0;
        loop {
            let at = node.find(key);
            rank += node.children.records(at);
            match &node.children {
                Children::Leaves(pages) => return rank + below(&pages[at]),
                Children::Inners(inners) => node = &inners[at],
            }
        }
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        self.get(key).is_some()
    }

    /// The path to `key`, or to where it would be inserted.
    #[inline]
    fn locate(&self, key: &[u8]) -> Way {
        let mut way = Way::default();
        let (mut node, mut leaf) = match &self.root {
            Node::Leaf(page) => (None, View(self.page(page))),
            Node::Inner(inner) => (Some(inner), View(&[])),
        };
        while let Some(inner) = node.take() {
            let at = inner.find(key);
            way.note(at);
            match &inner.children {
                Children::Leaves(pages) => leaf = View(self.page(&pages[at])),
                Children::Inners(inners) => node = Some(&inners[at]),
            }
        }
        (way.level, way.place) = (0, leaf.find(key));
        way
    }

    /// The leaf at the end of a path, which may be outdated.
    #[inline]
    fn leaf(&self, mut way: Way) -> Option<&Leaf> {
        let mut node = match &self.root {
            Node::Leaf(page) => return Some(page),
            Node::Inner(inner) => inner,
        };
        loop {
            let at = way.step();
            match &node.children {
                Children::Leaves(pages) => return pages.get(at),
                Children::Inners(inners) => node = inners.get(at)?,
            }
        }
    }

    /// Writes a record. Returns true if it replaced one.
    pub fn put<'k>(&mut self, key: impl Into<TableKey<'k>>, value: &[u8]) -> bool {
        let TableKey(key) = key.into();
        let way = self.way_to(key);
        self.put_at(way, key, value)
    }

    /// Writes a record that `make` computes from the one that it replaces, if any, with a single look-up.
    pub fn put_over(
        &mut self,
        TableKey(key): TableKey<'_>,
        value: &mut Vec<u8>,
        make: impl FnOnce(Option<&[u8]>, &mut Vec<u8>),
    ) {
        let way = self.way_to(key);
        make(way.place.ok().and_then(|at| Some(View(self.page(self.leaf(way)?)).value(at))), value);
        self.put_at(way, key, value);
    }

    fn put_at(&mut self, way: Way, key: &[u8], value: &[u8]) -> bool {
        let key_sum = hash64(key);
        let mut put = Put { key, value, key_sum, replaced: None, tray: &mut self.tray };
        let split: Vec<(Vec<u8>, Node)> = match &mut self.root {
            Node::Leaf(leaf) => {
                let split = page::put(put.tray.touch(leaf, way.place == Err(0)), way.place, &mut put);
                split.into_iter().map(|(s, page)| (s, Node::Leaf(put.tray.changes.adopt(page)))).collect()
            }
            Node::Inner(inner) => {
                let split = inner.put(way, &mut put);
                split.into_iter().map(|(s, i)| (s, Node::Inner(i))).collect()
            }
        };
        let replaced = put.replaced;
        if !split.is_empty() {
            let old = std::mem::replace(&mut self.root, Node::Leaf(Leaf::empty()));
            let nodes = std::iter::once((Vec::new(), old)).chain(split).collect();
            self.root = Node::Inner(Arc::new(Inner::new(nodes)));
        }
        self.digest = self.digest.wrapping_add(content(key_sum, value));
        match replaced {
            Some((sum, len)) => {
                self.digest = self.digest.wrapping_sub(sum);
                self.bytes = self.bytes + value.len() as u64 - len as u64;
            }
            None => {
                self.count += 1;
                self.bytes += (key.len() + value.len()) as u64;
            }
        }
        replaced.is_some()
    }

    /// Removes a record. Returns false if there was none.
    pub fn remove(&mut self, key: &[u8]) -> bool {
        let Some(value) = self.get(key) else { return false };
        let (sum, len) = (content(hash64(key), value), key.len() + value.len());
        match &mut self.root {
            Node::Leaf(leaf) => {
                let at = View(self.tray.paging.page(leaf)).find(key).expect("just seen");
                page::remove(self.tray.touch(leaf, at == 0), at, &mut self.tray);
            }
            Node::Inner(inner) => {
                inner.remove(key, &mut self.tray);
                self.lower();
            }
        }
        self.digest = self.digest.wrapping_sub(sum);
        self.count -= 1;
        self.bytes -= len as u64;
        true
    }

    /// Replaces a root that has a single child by that child.
    fn lower(&mut self) {
        loop {
            let Node::Inner(inner) = &self.root else { return };
            self.root = match &inner.children {
                Children::Leaves(pages) if pages.len() == 1 => Node::Leaf(pages[0].clone()),
                Children::Inners(inners) if inners.len() == 1 => Node::Inner(inners[0].clone()),
                children if children.len() == 0 => Node::Leaf(Leaf::empty()),
                _ => return,
            };
        }
    }

    /// Records in ascending order of keys.
    pub fn ascend(&self, from: Bound<&[u8]>) -> Ascend<'_> {
        Ascend::new(self, from)
    }

    /// Records in descending order of keys, from `from` down.
    pub fn descend(&self, from: Bound<&[u8]>) -> Descend<'_> {
        Descend::new(self, from)
    }

    /// The records whose keys start with `start`.
    pub fn prefixed<'a>(&'a self, start: &'a [u8]) -> impl Iterator<Item = (Key<'a>, &'a [u8])> {
        self.ascend(Bound::Included(start)).take_while(move |(key, _)| key.starts_with(start))
    }

    /// A copy of the current table that can be read in any way. Takes the same time for any size.
    pub fn view(&self) -> Table {
        let Table { root, count, bytes, digest, .. } = self;
        let tray = self.tray.for_view();
        Table {
            root: root.clone(),
            count: *count,
            bytes: *bytes,
            digest: *digest,
            tray,
            ahead: None,
            notes: None,
        }
    }

    /// If the table was just opened from a checkpoint: the records that its realm has asked to note (`checkpoint::Note`). The
    /// realm derives its indexes from them, without reading any leaf.
    pub fn take_notes(&mut self) -> Option<Table> {
        self.notes.take().map(|notes| *notes)
    }

    /// A frozen view of the current table, to be read once. Takes the same time for any size.
    pub fn freeze(&self) -> Frozen {
        Frozen::new(self)
    }
}

#[inline]
fn found<'a>(page: &'a [u8], key: &[u8]) -> Option<&'a [u8]> {
    let view = View(page);
    view.find(key).ok().map(|at| view.value(at))
}

#[inline]
fn first_in<'a>(page: &'a [u8], key: &[u8]) -> Option<(Key<'a>, &'a [u8])> {
    let view = View(page);
    let at = view.find(key).unwrap_or_else(|at| at);
    (at < view.count()).then(|| (view.key(at), view.value(at)))
}
