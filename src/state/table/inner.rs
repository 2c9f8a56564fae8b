//! An inner node: children of one kind, and the separators between them.
//!
//! Inner nodes are few (one for a hundred leaves), so they use plain vectors. All separators of a
//! node share a prefix. The first eight bytes after it are stored in a separate vector, and a search reads nothing else
//! unless two of them are equal.

use std::sync::Arc;

use super::leaf::Leaf;
use super::page::{self, PAGE_LOW, PAGE_MAX, Put, View};
use super::tray::Tray;
use super::{FIRST, Way, fetch, fetch_lines};

/// The maximum number of children of a node. The first write after a freeze copies the node, and increments the reference counts
/// of its children.
pub(super) const FANOUT: usize = 128;
/// Incrementing this many reference counts takes as long as copying a page.
const COUNTS_PER_PAGE: usize = 16;
/// The maximum number of children of a merged node, so that it does not soon split again.
const MERGED: usize = FANOUT * 3 / 4;
const LOW: usize = FANOUT / 4;
/// The list of a node's leaves grows by this many. Doubling would waste memory that cannot be evicted.
const GROWTH: usize = 16;
/// Heads in a cache line.
const LINE: usize = 8;

#[derive(Clone)]
pub(super) enum Node {
    Leaf(Leaf),
    Inner(Arc<Inner>),
}

#[derive(Clone)]
pub(super) enum Children {
    Leaves(Vec<Leaf>),
    Inners(Vec<Arc<Inner>>),
}

/// Child `i` holds the keys from separator `i - 1` on, below separator `i`.
#[derive(Clone)]
pub(super) struct Inner {
    separators: Separators,
    pub children: Children,
    /// Records in all leaves below this node.
    pub records: u64,
    /// No leaf below this node has changed in a later generation. So a checkpoint can pass over a cold part of a table.
    pub changed: u32,
}

#[derive(Clone, Default)]
struct Separators {
    /// All separators, back to back.
    bytes: Vec<u8>,
    ends: Vec<u32>,
    /// Length of the prefix that all separators share.
    shared: usize,
    heads: Vec<u64>,
    /// Every eighth head: a search reads these, then eight heads, which are three cache lines.
    sample: Vec<u64>,
}

/// A search of a node that is half done.
#[derive(Clone, Copy)]
pub(super) enum Narrowed {
    /// The child is known already.
    Child(usize),
    /// The key's head is among the `LINE` heads from `start` on.
    Line { head: u64, start: usize },
}

fn head_of(tail: &[u8]) -> u64 {
    if let Some(eight) = tail.first_chunk::<8>() {
        return u64::from_be_bytes(*eight);
    }
    // Avoids a padded copy: reading a word that was just written byte by byte stalls the processor.
    (0..).zip(tail).fold(0, |head, (at, &byte)| head | u64::from(byte) << (56 - 8 * at))
}

impl Separators {
    fn len(&self) -> usize {
        self.ends.len()
    }

    fn start(&self, at: usize) -> usize {
        if at == 0 { 0 } else { self.ends[at - 1] as usize }
    }

    fn at(&self, at: usize) -> &[u8] {
        &self.bytes[self.start(at)..self.ends[at] as usize]
    }

    /// The number of separators that are not greater than `key`, which is the index of the child to search.
    #[inline]
    fn find(&self, key: &[u8]) -> usize {
        self.finish(self.narrow(key), key)
    }

    /// The first half of `find`, which reads only the shared prefix and the sample.
    #[inline]
    fn narrow(&self, key: &[u8]) -> Narrowed {
        if self.ends.is_empty() {
            return Narrowed::Child(0);
        }
        let shared = &self.bytes[..self.shared];
        let Some(tail) = key.strip_prefix(shared) else {
            return Narrowed::Child(if key < shared { 0 } else { self.len() });
        };
        let head = head_of(tail);
        // Not a binary search: this way all cache lines are fetched at once.
        let line = self.sample.iter().map(|&h| usize::from(h < head)).sum::<usize>();
        Narrowed::Line { head, start: line.saturating_sub(1) * LINE }
    }

    /// The second half of `find`.
    #[inline]
    fn finish(&self, narrowed: Narrowed, key: &[u8]) -> usize {
        let (head, start) = match narrowed {
            Narrowed::Child(at) => return at,
            Narrowed::Line { head, start } => (head, start),
        };
        let rest = &self.heads[start..self.heads.len().min(start + LINE)];
        let mut at = start + rest.iter().map(|&h| usize::from(h < head)).sum::<usize>();
        if self.heads.get(at) != Some(&head) {
            return at;
        }
        let mut alike = self.heads[at..].partition_point(|&h| h == head);
        while alike > 0 {
            let half = alike / 2;
            if self.at(at + half) <= key {
                at += half + 1;
                alike -= half + 1;
            } else {
                alike = half;
            }
        }
        at
    }

    fn insert(&mut self, at: usize, separator: &[u8]) {
        let start = self.start(at);
        self.bytes.splice(start..start, separator.iter().copied());
        self.ends.insert(at, start as u32);
        self.ends[at..].iter_mut().for_each(|end| *end += separator.len() as u32);
        if self.len() > 1 && separator.starts_with(&self.at(usize::from(at == 0))[..self.shared]) {
            self.heads.insert(at, head_of(&separator[self.shared..]));
            self.take_sample();
        } else {
            self.respell();
        }
    }

    fn remove(&mut self, at: usize) {
        let (start, end) = (self.start(at), self.ends[at] as usize);
        self.bytes.drain(start..end);
        self.ends.remove(at);
        self.ends[at..].iter_mut().for_each(|e| *e -= (end - start) as u32);
        self.heads.remove(at);
        if self.ends.is_empty() {
            self.shared = 0;
        }
        self.take_sample();
    }

    fn take_sample(&mut self) {
        self.sample.clear();
        self.sample.extend(self.heads.iter().step_by(LINE));
    }

    /// Moves the separators from `at` on to the returned value.
    fn split_off(&mut self, at: usize) -> Separators {
        let mut right = Separators::default();
        for i in at..self.len() {
            right.push(self.at(i));
        }
        right.respell();
        self.bytes.truncate(self.start(at));
        self.ends.truncate(at);
        self.respell();
        self.shrink();
        right
    }

    fn shrink(&mut self) {
        self.bytes.shrink_to_fit();
        self.ends.shrink_to_fit();
        self.heads.shrink_to_fit();
    }

    fn push(&mut self, separator: &[u8]) {
        self.bytes.extend_from_slice(separator);
        self.ends.push(self.bytes.len() as u32);
    }

    /// Recomputes the shared prefix and the heads.
    fn respell(&mut self) {
        self.heads.clear();
        self.shared = 0;
        self.sample.clear();
        let Some(last) = self.len().checked_sub(1) else { return };
        let same = |(a, b): &(&u8, &u8)| a == b;
        let shared = self.at(0).iter().zip(self.at(last)).take_while(same).count();
        self.shared = shared;
        for at in 0..=last {
            let head = head_of(&self.at(at)[shared..]);
            self.heads.push(head);
        }
        self.take_sample();
    }
}

impl Children {
    pub fn len(&self) -> usize {
        match self {
            Children::Leaves(pages) => pages.len(),
            Children::Inners(inners) => inners.len(),
        }
    }

    /// Records in the first `upto` children.
    pub fn records(&self, upto: usize) -> u64 {
        match self {
            Children::Leaves(pages) => pages[..upto].iter().map(|leaf| leaf.records() as u64).sum(),
            Children::Inners(inners) => inners[..upto].iter().map(|inner| inner.records).sum(),
        }
    }

    fn split_off(&mut self, at: usize) -> Children {
        match self {
            Children::Leaves(pages) => {
                let right = pages.split_off(at);
                pages.shrink_to_fit();
                Children::Leaves(right)
            }
            Children::Inners(inners) => Children::Inners(inners.split_off(at)),
        }
    }
}

impl Inner {
    /// `nodes` in key order, each with the separator before it; that of the first is ignored.
    pub fn new(nodes: Vec<(Vec<u8>, Node)>) -> Inner {
        let mut separators = Separators::default();
        let (mut pages, mut inners) = (Vec::new(), Vec::new());
        for (at, (separator, node)) in nodes.into_iter().enumerate() {
            if at > 0 {
                separators.push(&separator);
            }
            match node {
                Node::Leaf(page) => pages.push(page),
                Node::Inner(inner) => inners.push(inner),
            }
        }
        separators.respell();
        assert!(pages.is_empty() || inners.is_empty(), "all leaves have the same depth");
        let leaves = pages.iter().filter_map(Leaf::resident).map(|leaf| leaf.generation);
        let changed = leaves.chain(inners.iter().map(|inner| inner.changed)).fold(FIRST, u32::max);
        let children = if inners.is_empty() { Children::Leaves(pages) } else { Children::Inners(inners) };
        let records = children.records(children.len());
        Inner { separators, children, records, changed }
    }

    /// The child that contains `key`, if any does.
    #[inline]
    pub fn find(&self, key: &[u8]) -> usize {
        self.separators.find(key)
    }

    /// Prefetches what `narrow` reads.
    #[inline]
    pub fn fetch_sample(&self) {
        let Separators { bytes, sample, .. } = &self.separators;
        fetch(bytes.as_ptr());
        fetch_lines(sample.as_ptr().cast(), 3);
    }

    /// The first half of `find`. It prefetches what `finish` reads.
    #[inline]
    pub fn narrow(&self, key: &[u8]) -> Narrowed {
        let narrowed = self.separators.narrow(key);
        if let Narrowed::Line { start, .. } = narrowed {
            fetch_lines(self.separators.heads.as_ptr().wrapping_add(start).cast(), 2);
        }
        narrowed
    }

    /// The second half of `find`. It prefetches the node's entry for the child.
    #[inline]
    pub fn finish(&self, narrowed: Narrowed, key: &[u8]) -> usize {
        let at = self.separators.finish(narrowed, key);
        match &self.children {
            Children::Leaves(leaves) => {
                let leaf = leaves.as_ptr().wrapping_add(at).cast::<u8>();
                fetch(leaf);
                fetch(leaf.wrapping_add(size_of::<Leaf>() - 1)); // It may span two cache lines.
            }
            Children::Inners(inners) => fetch(inners.as_ptr().wrapping_add(at).cast()),
        }
        at
    }

    /// A node without children, for `push`.
    pub fn of_leaves(capacity: usize) -> Inner {
        let children = Children::Leaves(Vec::with_capacity(capacity));
        Inner { separators: Separators::default(), children, records: 0, changed: FIRST }
    }

    /// Appends a leaf. The separator of the first one is ignored. Call `seal` after the last one.
    pub fn push(&mut self, separator: &[u8], leaf: Leaf) {
        let Children::Leaves(leaves) = &mut self.children else {
            unreachable!("the node is made for leaves")
        };
        if !leaves.is_empty() {
            self.separators.push(separator);
        }
        self.records += leaf.records() as u64;
        leaves.push(leaf);
    }

    pub fn seal(mut self) -> Node {
        self.separators.respell();
        self.separators.shrink();
        Node::Inner(Arc::new(self))
    }

    /// The separator after a child; `None` for the last one.
    pub fn upper(&self, child: usize) -> Option<&[u8]> {
        (child < self.separators.len()).then(|| self.separators.at(child))
    }

    /// Returns the node for changes: a copy, if a frozen view shares it. Copying touches the reference count of every
    /// child, each in a different cache line.
    fn own<'a>(self: &'a mut Arc<Self>, tray: &mut Tray) -> &'a mut Inner {
        if Arc::strong_count(self) > 1 {
            tray.copied += (self.children.len() / COUNTS_PER_PAGE) as u64;
            // Each child has a key, too.
            tray.superseded += (self.children.len() * 2 * size_of::<Leaf>()) as u64;
        }
        let inner = Arc::make_mut(self);
        inner.changed = tray.changes.generation;
        inner
    }

    /// Writes a record into the leaf that `way` leads to.
    pub fn put(self: &mut Arc<Self>, mut way: Way, put: &mut Put<'_>) -> Vec<(Vec<u8>, Arc<Inner>)> {
        let inner = self.own(put.tray);
        let at = way.step();
        match &mut inner.children {
            Children::Leaves(pages) => {
                let page = put.tray.touch(&mut pages[at], way.place == Err(0));
                let split = page::put(page, way.place, put);
                inner.records += u64::from(put.replaced.is_none());
                if split.is_empty() {
                    return Vec::new();
                }
                for (i, (separator, page)) in split.into_iter().enumerate() {
                    if pages.len() == pages.capacity() {
                        pages.reserve_exact(GROWTH);
                    }
                    pages.insert(at + 1 + i, put.tray.changes.adopt(page));
                    inner.separators.insert(at + i, &separator);
                }
            }
            Children::Inners(inners) => {
                let split = inners[at].put(way, put);
                inner.records += u64::from(put.replaced.is_none());
                if split.is_empty() {
                    return Vec::new();
                }
                for (i, (separator, new)) in split.into_iter().enumerate() {
                    inners.insert(at + 1 + i, new);
                    inner.separators.insert(at + i, &separator);
                }
            }
        }
        inner.halve(at)
    }

    /// Splits a node with too many children. `grown` is the child that was split last.
    fn halve(&mut self, grown: usize) -> Vec<(Vec<u8>, Arc<Inner>)> {
        let len = self.children.len();
        if len <= FANOUT {
            return Vec::new();
        }
        // If keys are inserted in ascending order, leave the left node full.
        let cut = if grown + 4 >= len { len - 4 } else { len / 2 };
        let children = self.children.split_off(cut);
        let records = children.records(children.len());
        self.records -= records;
        let right =
            Inner { separators: self.separators.split_off(cut), children, records, changed: self.changed };
        let separator = self.separators.at(cut - 1).to_vec();
        self.separators.remove(cut - 1);
        vec![(separator, Arc::new(right))]
    }

    /// Removes a record that is known to exist.
    pub fn remove(self: &mut Arc<Self>, key: &[u8], tray: &mut Tray) {
        let inner = self.own(tray);
        inner.records -= 1;
        let at = inner.find(key);
        match &mut inner.children {
            Children::Leaves(pages) => {
                let place = View(tray.paging.page(&pages[at])).find(key).expect("looked up before");
                let page = tray.touch(&mut pages[at], place == 0);
                page::remove(page, place, tray);
                if View(page).count() == 0 {
                    inner.drop_child(at);
                } else if View(page).live() < PAGE_LOW {
                    inner.merge_near(at, tray);
                }
            }
            Children::Inners(inners) => {
                inners[at].remove(key, tray);
                let left = inners[at].children.len();
                if left == 0 {
                    inner.drop_child(at);
                } else if left < LOW {
                    inner.merge_near(at, tray);
                }
            }
        }
    }

    fn drop_child(&mut self, at: usize) {
        match &mut self.children {
            Children::Leaves(pages) => drop(pages.remove(at)),
            Children::Inners(inners) => drop(inners.remove(at)),
        }
        if self.separators.len() > 0 {
            self.separators.remove(at.saturating_sub(1));
        }
    }

    /// Merges a child that has become small with a neighbour that has room.
    fn merge_near(&mut self, at: usize, tray: &mut Tray) {
        for right in [at + 1, at] {
            if right == 0 || right == self.children.len() {
                continue;
            }
            let left = right - 1;
            match &mut self.children {
                Children::Leaves(pages) => {
                    // A neighbour that is away is not worth a read.
                    let (Some(one), Some(other)) = (pages[left].here(), pages[right].here()) else {
                        continue;
                    };
                    if View(one).live() + View(other).live() > PAGE_MAX / 2 {
                        continue;
                    }
                    let Some(page) = page::merge(one, other, tray) else { continue };
                    *tray.touch(&mut pages[left], false) = page;
                    tray.touch(&mut pages[right], true);
                    pages.remove(right);
                }
                Children::Inners(inners) => {
                    if inners[left].children.len() + inners[right].children.len() > MERGED {
                        continue;
                    }
                    let taken = inners.remove(right);
                    let separator = self.separators.at(left).to_vec();
                    Arc::make_mut(&mut inners[left]).join(&separator, Arc::unwrap_or_clone(taken));
                }
            }
            self.separators.remove(left);
            return;
        }
    }

    /// Appends all children of `right`.
    fn join(&mut self, separator: &[u8], right: Inner) {
        self.separators.push(separator);
        for at in 0..right.separators.len() {
            self.separators.push(right.separators.at(at));
        }
        self.separators.respell();
        (self.records, self.changed) = (self.records + right.records, self.changed.max(right.changed));
        match (&mut self.children, right.children) {
            (Children::Leaves(pages), Children::Leaves(more)) => pages.extend(more),
            (Children::Inners(inners), Children::Inners(more)) => inners.extend(more),
            _ => unreachable!("all leaves have the same depth"),
        }
    }
}
