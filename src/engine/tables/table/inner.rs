//! An inner node of the tree. It holds separator keys, and children that are either all leaves or
//! all inner nodes.
//!
//! Inner nodes are rare (one per hundred leaves), so they use plain vectors. All separators of a
//! node share a prefix. A separator's *head* is its first eight bytes after that prefix. Heads are
//! stored in a separate vector, and a search reads a full separator only if its head equals the
//! key's.

use triomphe::Arc;

use super::leaf::Leaf;
use super::page::{self, Key, PAGE_MAX, PAGE_MERGE_THRESHOLD, PageView, Put};
use super::page_pool::PagePool;
use super::unevictable::SHORT_KEY_BYTES;
use super::{FIRST_GENERATION, TreePath, prefetch_line, prefetch_lines};
use crate::access::{AlwaysOk, REQUIRED};

/// The maximum number of children of a node. It is kept moderate because the first write after a
/// view was taken copies the node, which increments the reference count of every child.
pub(super) const FANOUT: usize = 128;
/// The maximum number of children of a merged node, so that it does not soon split again.
const MERGED_MAX: usize = FANOUT * 3 / 4;
/// A node with fewer children than this is merged with a sibling, if possible.
const MERGE_THRESHOLD: usize = FANOUT / 4;
/// The increment by which a node's vector of leaves grows. Doubling would waste memory that cannot
/// be evicted.
const GROWTH_STEP: usize = 16;
/// Separators above this total size get no spare capacity, because they are never evicted.
const EXACT_BYTES_MIN: usize = 16 << 10;
/// The number of separator heads per cache line.
const HEADS_PER_LINE: usize = 8;

#[derive(Clone)]
pub(super) enum Node {
    Leaf(Leaf),
    Inner(Arc<Inner>),
}

impl Node {
    /// Marks the leaf at `path` as changed, and returns its page. The caller must not change the
    /// page's keys.
    #[inline]
    pub fn page_mut(&mut self, mut path: TreePath, pool: &mut PagePool) -> &mut page::Page {
        let mut node = match self {
            Node::Leaf(leaf) => return pool.mark_dirty(leaf, false),
            Node::Inner(inner) => inner,
        };

        loop {
            let index = path.next_child();
            match &mut Inner::make_mut(node, pool).children {
                Children::Leaves(leaves) => return pool.mark_dirty(&mut leaves[index], false),
                Children::Inners(inners) => node = &mut inners[index],
            }
        }
    }

    /// The leaf that covers `key`, for a change that does not alter its records. The caller may
    /// raise the leaf's generation up to `generation`.
    pub fn leaf_mut(&mut self, key: &[u8], generation: u32, pool: &mut PagePool) -> &mut Leaf {
        let mut node = match self {
            Node::Leaf(leaf) => return leaf,
            Node::Inner(inner) => inner,
        };

        loop {
            let inner = Inner::unshare(node, pool);
            inner.max_generation = inner.max_generation.max(generation);

            let index = inner.find(key);
            match &mut inner.children {
                Children::Leaves(leaves) => return &mut leaves[index],
                Children::Inners(inners) => node = &mut inners[index],
            }
        }
    }

    /// Writes a record below this root. If the root splits, returns its new siblings, each with
    /// its separator.
    #[inline(always)]
    pub fn put(&mut self, path: TreePath, put: &mut Put<'_>) -> Vec<(Vec<u8>, Node)> {
        match self {
            Node::Leaf(leaf) => {
                let page = put.pool.mark_dirty(leaf, path.slot == Err(0));
                let new_siblings = page::put(page, path.slot, put).into_iter();

                let changes = &mut put.pool.changes;
                new_siblings
                    .map(|(separator, page)| (separator, Node::Leaf(changes.new_leaf(page))))
                    .collect()
            }
            Node::Inner(inner) => {
                let new_siblings = Inner::put(inner, path, put).into_iter();
                new_siblings.map(|(separator, inner)| (separator, Node::Inner(inner))).collect()
            }
        }
    }
}

impl Default for Node {
    /// The root of an empty table.
    fn default() -> Node {
        Node::Leaf(Leaf::new(page::empty(), FIRST_GENERATION))
    }
}

#[derive(Clone)]
pub(super) enum Children {
    Leaves(Vec<Leaf>),
    Inners(Vec<Arc<Inner>>),
}

/// Child `i` holds the keys from separator `i - 1` (inclusive) to separator `i` (exclusive).
#[derive(Clone)]
pub(super) struct Inner {
    separators: Separators,
    pub children: Children,
    /// The number of records in all leaves below this node.
    pub record_count: u64,
    /// An upper bound on the generations of the leaves below this node. It lets a checkpoint skip
    /// clean subtrees.
    pub max_generation: u32,
}

#[derive(Clone, Default)]
struct Separators {
    /// All separators, back to back.
    bytes: Vec<u8>,
    ends: Vec<u32>,
    /// Length of the prefix that all separators share.
    prefix_len: usize,
    /// For each separator, the first eight bytes after the shared prefix. See `key_head`.
    heads: Vec<u64>,
    /// Every eighth element of `heads`. A search scans this sample and then only eight of `heads`,
    /// about three cache lines in total.
    sample: Vec<u64>,
}

/// The state of a search between `begin_find` and `finish_find`.
#[derive(Clone, Copy)]
pub(super) enum PartialSearch {
    /// The shared prefix alone determines the child.
    Child(usize),
    /// The search continues among the `HEADS_PER_LINE` separator heads that begin at position
    /// `start`. `head` is the key's head.
    Line { head: u64, start: usize },
}

/// The first eight bytes of `tail`, zero-padded. They are read big-endian, so that integer order
/// agrees with key order.
#[inline]
fn key_head(tail: &[u8]) -> u64 {
    if let Some(bytes) = tail.first_chunk::<8>() {
        return u64::from_be_bytes(*bytes);
    }
    // Shift the bytes in instead of copying them to a padded buffer. Reading a word that was just
    // written byte by byte stalls the processor.
    (0..).zip(tail).fold(0, |head, (index, &byte)| head | u64::from(byte) << (56 - 8 * index))
}

impl Separators {
    fn len(&self) -> usize {
        self.ends.len()
    }

    fn start(&self, index: usize) -> usize {
        if index == 0 { 0 } else { self.ends[index - 1] as usize }
    }

    fn get(&self, index: usize) -> &[u8] {
        &self.bytes[self.start(index)..self.ends[index] as usize]
    }

    /// The number of separators that are not greater than `key`, which is the index of the child to
    /// search.
    #[inline]
    fn find(&self, key: &[u8]) -> usize {
        self.finish_find(self.begin_find(key), key)
    }

    /// The first half of `find`, which reads only the shared prefix and `self.sample`.
    #[inline]
    fn begin_find(&self, key: &[u8]) -> PartialSearch {
        if self.ends.is_empty() {
            return PartialSearch::Child(0);
        }
        let prefix = &self.bytes[..self.prefix_len];
        let Some(tail) = key.strip_prefix(prefix) else {
            return PartialSearch::Child(if key < prefix { 0 } else { self.len() });
        };

        let head = key_head(tail);
        // Unlike a binary search, a linear scan fetches all cache lines in parallel.
        let line = self.sample.iter().map(|&other| usize::from(other < head)).sum::<usize>();
        PartialSearch::Line { head, start: line.saturating_sub(1) * HEADS_PER_LINE }
    }

    /// The second half of `find`.
    #[inline]
    fn finish_find(&self, partial: PartialSearch, key: &[u8]) -> usize {
        let (head, start) = match partial {
            PartialSearch::Child(index) => return index,
            PartialSearch::Line { head, start } => (head, start),
        };

        let rest = &self.heads[start..];
        let count_lower = |heads: &[u64]| heads.iter().filter(|other| **other < head).count();
        // The compiler unrolls the loop over a full line.
        let mut index = start
            + match rest.first_chunk::<HEADS_PER_LINE>() {
                Some(line) => count_lower(line),
                None => count_lower(rest),
            };
        if self.heads.get(index) != Some(&head) {
            return index;
        }

        let mut equal_head_count = self.heads[index..].partition_point(|&other| other == head);
        while equal_head_count > 0 {
            let half = equal_head_count / 2;
            if self.get(index + half) <= key {
                index += half + 1;
                equal_head_count -= half + 1;
            } else {
                equal_head_count = half;
            }
        }
        index
    }

    fn insert(&mut self, index: usize, separator: &[u8]) {
        if self.bytes.len() > EXACT_BYTES_MIN {
            self.bytes.reserve_exact(separator.len());
        }

        let start = self.start(index);
        self.bytes.splice(start..start, separator.iter().copied());
        self.ends.insert(index, start as u32);
        self.ends[index..].iter_mut().for_each(|end| *end += separator.len() as u32);

        if self.len() > 1
            && separator.starts_with(&self.get(usize::from(index == 0))[..self.prefix_len])
        {
            self.heads.insert(index, key_head(&separator[self.prefix_len..]));
            self.rebuild_sample();
        } else {
            self.rebuild_heads();
        }
    }

    fn remove(&mut self, index: usize) {
        let start = self.start(index);
        let end = self.ends[index] as usize;
        self.bytes.drain(start..end);
        if self.bytes.capacity() - self.bytes.len() > EXACT_BYTES_MIN {
            self.bytes.shrink_to_fit();
        }
        self.ends.remove(index);
        self.ends[index..].iter_mut().for_each(|later_end| *later_end -= (end - start) as u32);

        self.heads.remove(index);
        if self.ends.is_empty() {
            self.prefix_len = 0;
        }
        self.rebuild_sample();
    }

    /// Replaces a long separator by the first key after it, if that is shorter. Otherwise a deleted
    /// key would keep memory that no client pays for. Returns true if it has done so.
    fn shorten(&mut self, index: usize, first_key: Key<'_>) -> bool {
        let is_too_long = self.get(index).len() > first_key.len().max(SHORT_KEY_BYTES);
        if is_too_long {
            self.remove(index);
            self.insert(index, &first_key.to_vec());
        }
        is_too_long
    }

    fn rebuild_sample(&mut self) {
        self.sample.clear();
        self.sample.extend(self.heads.iter().step_by(HEADS_PER_LINE));
    }

    /// Removes and returns the separators from `index` on.
    fn split_off(&mut self, index: usize) -> Separators {
        let mut right = Separators::default();
        (index..self.len()).for_each(|moved| right.push(self.get(moved)));
        right.rebuild_heads();
        right.shrink();

        self.bytes.truncate(self.start(index));
        self.ends.truncate(index);
        self.rebuild_heads();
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
    fn rebuild_heads(&mut self) {
        self.heads.clear();
        self.prefix_len = 0;
        self.sample.clear();

        let Some(last) = self.len().checked_sub(1) else { return };
        self.prefix_len =
            self.get(0).iter().zip(self.get(last)).take_while(|(a, b)| a == b).count();
        for index in 0..=last {
            self.heads.push(key_head(&self.get(index)[self.prefix_len..]));
        }
        self.rebuild_sample();
    }
}

impl Children {
    pub fn len(&self) -> usize {
        match self {
            Children::Leaves(leaves) => leaves.len(),
            Children::Inners(inners) => inners.len(),
        }
    }

    /// The number of records below the first `child_count` children.
    pub fn record_count(&self, child_count: usize) -> u64 {
        match self {
            Children::Leaves(leaves) => {
                leaves[..child_count].iter().map(|leaf| leaf.record_count() as u64).sum()
            }
            Children::Inners(inners) => {
                inners[..child_count].iter().map(|inner| inner.record_count).sum()
            }
        }
    }

    fn split_off(&mut self, index: usize) -> Children {
        match self {
            Children::Leaves(leaves) => {
                let right = leaves.split_off(index);
                leaves.shrink_to_fit();
                Children::Leaves(right)
            }
            Children::Inners(inners) => Children::Inners(inners.split_off(index)),
        }
    }
}

impl Inner {
    /// Builds a node from (separator, child) pairs in key order. The first separator is ignored.
    pub fn new(nodes: Vec<(Vec<u8>, Node)>) -> Inner {
        let mut separators = Separators::default();
        let mut leaves = Vec::new();
        let mut inners = Vec::new();
        for (index, (separator, node)) in nodes.into_iter().enumerate() {
            if index > 0 {
                separators.push(&separator);
            }
            match node {
                Node::Leaf(page) => leaves.push(page),
                Node::Inner(inner) => inners.push(inner),
            }
        }
        separators.rebuild_heads();
        separators.shrink();
        assert!(leaves.is_empty() || inners.is_empty(), "all leaves have the same depth");

        let generations = leaves.iter().map(Leaf::generation);
        let max_generation = generations
            .chain(inners.iter().map(|inner| inner.max_generation))
            .fold(FIRST_GENERATION, u32::max);

        let children =
            if inners.is_empty() { Children::Leaves(leaves) } else { Children::Inners(inners) };
        let record_count = children.record_count(children.len());
        Inner { separators, children, record_count, max_generation }
    }

    /// The index of the child whose range covers `key`.
    #[inline]
    pub fn find(&self, key: &[u8]) -> usize {
        self.separators.find(key)
    }

    /// The index of the child whose range covers the keys just below `key`.
    pub fn find_before(&self, key: &[u8]) -> usize {
        let index = self.find(key);
        index - usize::from(index > 0 && self.separators.get(index - 1) == key)
    }

    /// Prefetches the memory that `begin_find` reads.
    #[inline]
    pub fn prefetch_sample(&self) {
        let Separators { bytes, sample, .. } = &self.separators;
        prefetch_line(bytes.as_ptr());
        prefetch_lines(sample.as_ptr().cast(), 3);
    }

    /// The first half of `find`. It prefetches the memory that `finish_find` reads.
    #[inline]
    pub fn begin_find(&self, key: &[u8]) -> PartialSearch {
        let partial = self.separators.begin_find(key);
        if let PartialSearch::Line { start, .. } = partial {
            prefetch_lines(self.separators.heads.as_ptr().wrapping_add(start).cast(), 2);
        }
        partial
    }

    /// The second half of `find`. It prefetches the node's entry for the child.
    #[inline]
    pub fn finish_find(&self, partial: PartialSearch, key: &[u8]) -> usize {
        let index = self.separators.finish_find(partial, key);
        match &self.children {
            Children::Leaves(leaves) => {
                let leaf = leaves.as_ptr().wrapping_add(index).cast::<u8>();
                prefetch_line(leaf);
                // The entry may span two cache lines.
                prefetch_line(leaf.wrapping_add(size_of::<Leaf>() - 1));
            }
            Children::Inners(inners) => prefetch_line(inners.as_ptr().wrapping_add(index).cast()),
        }
        index
    }

    /// Creates a node without children. Fill it with `push`.
    pub fn with_leaf_capacity(capacity: usize) -> Inner {
        let children = Children::Leaves(Vec::with_capacity(capacity));
        Inner {
            separators: Separators::default(),
            children,
            record_count: 0,
            max_generation: FIRST_GENERATION,
        }
    }

    /// Appends a leaf. The first leaf's separator is ignored. Call `seal` after the last leaf.
    pub fn push(&mut self, separator: &[u8], leaf: Leaf) {
        let Children::Leaves(leaves) = &mut self.children else {
            unreachable!("the node is made for leaves")
        };

        if !leaves.is_empty() {
            self.separators.push(separator);
        }
        self.record_count += leaf.record_count() as u64;
        leaves.push(leaf);
    }

    pub fn seal(mut self) -> Node {
        self.separators.rebuild_heads();
        self.separators.shrink();
        Node::Inner(Arc::new(self))
    }

    /// The total size of the separators.
    pub fn separator_bytes(&self) -> usize {
        self.separators.bytes.len()
    }

    /// The separator after a child, or `None` for the last child.
    pub fn upper_bound(&self, child: usize) -> Option<&[u8]> {
        (child < self.separators.len()).then(|| self.separators.get(child))
    }

    /// Returns the node for a write of a record below it.
    #[inline]
    fn make_mut<'a>(node: &'a mut Arc<Inner>, pool: &mut PagePool) -> &'a mut Inner {
        if !node.is_unique() {
            node.count_moved_separators(pool);
        }

        let inner = Inner::unshare(node, pool);
        inner.max_generation = pool.changes.generation;
        inner
    }

    /// Copies the node if a view shares it. Copying touches the reference count of every child,
    /// each in a different cache line.
    #[inline]
    fn unshare<'a>(node: &'a mut Arc<Inner>, pool: &mut PagePool) -> &'a mut Inner {
        if !node.is_unique() {
            // Each child has a `Leaf`, and about as much in the arrays beside its separator.
            let child_bytes = node.children.len() * 2 * size_of::<Leaf>();
            pool.superseded_bytes += (child_bytes + node.separators.bytes.len()) as u64;
        }
        Arc::make_mut(node)
    }

    /// A change of one separator reallocates and shifts all the others. They may take megabytes,
    /// even if the written key is short.
    fn count_moved_separators(&self, pool: &mut PagePool) {
        let bytes = self.separators.bytes.len();
        if bytes > EXACT_BYTES_MIN {
            pool.moved_bytes += bytes as u64;
        }
    }

    /// Writes a record into the leaf at `path`. If this node splits, returns the new sibling with
    /// its separator.
    pub fn put(
        node: &mut Arc<Inner>,
        mut path: TreePath,
        put: &mut Put<'_>,
    ) -> Vec<(Vec<u8>, Arc<Inner>)> {
        let inner = Inner::make_mut(node, put.pool);
        let index = path.next_child();

        match &mut inner.children {
            Children::Leaves(leaves) => {
                let page = put.pool.mark_dirty(&mut leaves[index], path.slot == Err(0));
                let new_siblings = page::put(page, path.slot, put);
                inner.record_count += u64::from(put.replaced.is_none());
                if new_siblings.is_empty() {
                    return Vec::new();
                }

                for (i, (separator, page)) in new_siblings.into_iter().enumerate() {
                    if leaves.len() == leaves.capacity() {
                        leaves.reserve_exact(GROWTH_STEP);
                    }
                    leaves.insert(index + 1 + i, put.pool.changes.new_leaf(page));
                    inner.separators.insert(index + i, &separator);
                }
            }
            Children::Inners(inners) => {
                let new_siblings = Inner::put(&mut inners[index], path, put);
                inner.record_count += u64::from(put.replaced.is_none());
                if new_siblings.is_empty() {
                    return Vec::new();
                }

                for (i, (separator, sibling)) in new_siblings.into_iter().enumerate() {
                    inners.insert(index + 1 + i, sibling);
                    inner.separators.insert(index + i, &separator);
                }
            }
        }

        inner.count_moved_separators(put.pool);
        inner.split_if_full(index)
    }

    /// Splits a node with too many children. `split_child` is the index of the child that has just
    /// split. Returns the new right sibling, if any, with its separator.
    fn split_if_full(&mut self, split_child: usize) -> Vec<(Vec<u8>, Arc<Inner>)> {
        let len = self.children.len();
        if len <= FANOUT {
            return Vec::new();
        }

        // If keys are inserted in ascending order, leave the left node full.
        let split_index = if split_child + 4 >= len { len - 4 } else { len / 2 };
        let children = self.children.split_off(split_index);
        let record_count = children.record_count(children.len());
        self.record_count -= record_count;

        let right = Inner {
            separators: self.separators.split_off(split_index),
            children,
            record_count,
            max_generation: self.max_generation,
        };

        let separator = self.separators.get(split_index - 1).to_vec();
        self.separators.remove(split_index - 1);
        vec![(separator, Arc::new(right))]
    }

    /// Removes a record that is known to exist.
    pub fn remove(node: &mut Arc<Inner>, key: &[u8], pool: &mut PagePool) {
        let inner = Inner::make_mut(node, pool);
        inner.record_count -= 1;

        let index = inner.find(key);
        let separator_count = inner.separators.len();
        let mut has_shortened = false;
        match &mut inner.children {
            Children::Leaves(leaves) => {
                let slot = pool
                    .paging
                    .page(&leaves[index], REQUIRED)
                    .always_ok()
                    .find(key)
                    .expect("looked up before");
                let page = pool.mark_dirty(&mut leaves[index], slot == 0);
                page::remove(page, slot, pool);

                let page = PageView(page);
                let has_new_first_key = slot == 0 && page.count() > 0;
                if has_new_first_key && index > 0 {
                    has_shortened = inner.separators.shorten(index - 1, page.key(0));
                }

                if page.count() == 0 {
                    inner.drop_child(index);
                } else if page.live_bytes() < PAGE_MERGE_THRESHOLD {
                    inner.merge_with_sibling(index, pool);
                }
            }
            Children::Inners(inners) => {
                Inner::remove(&mut inners[index], key, pool);

                let child_count = inners[index].children.len();
                if child_count == 0 {
                    inner.drop_child(index);
                } else if child_count < MERGE_THRESHOLD {
                    inner.merge_with_sibling(index, pool);
                }
            }
        }

        if has_shortened || inner.separators.len() < separator_count {
            inner.count_moved_separators(pool);
        }
    }

    fn drop_child(&mut self, index: usize) {
        match &mut self.children {
            Children::Leaves(leaves) => drop(leaves.remove(index)),
            Children::Inners(inners) => drop(inners.remove(index)),
        }
        if self.separators.len() > 0 {
            self.separators.remove(index.saturating_sub(1));
        }
    }

    /// Merges an underfull child with a sibling, if their contents fit together.
    fn merge_with_sibling(&mut self, index: usize, pool: &mut PagePool) {
        for right in [index + 1, index] {
            if right == 0 || right == self.children.len() {
                continue;
            }

            let left = right - 1;
            match &mut self.children {
                Children::Leaves(leaves) => {
                    // A merge does not justify reading an evicted sibling.
                    let Some(left_page) = leaves[left].resident_page() else { continue };
                    let Some(right_page) = leaves[right].resident_page() else { continue };
                    if PageView(left_page).live_bytes() + PageView(right_page).live_bytes()
                        > PAGE_MAX / 2
                    {
                        continue;
                    }

                    let Some(page) = page::merge(left_page, right_page, pool) else { continue };
                    *pool.mark_dirty(&mut leaves[left], false) = page;
                    pool.mark_dirty(&mut leaves[right], true);
                    leaves.remove(right);
                }
                Children::Inners(inners) => {
                    if inners[left].children.len() + inners[right].children.len() > MERGED_MAX {
                        continue;
                    }

                    let right_node = inners.remove(right);
                    let separator = self.separators.get(left).to_vec();
                    Arc::make_mut(&mut inners[left])
                        .append(&separator, Arc::unwrap_or_clone(right_node));
                }
            }

            self.separators.remove(left);
            return;
        }
    }

    /// Appends all children of the sibling `right`. `separator` is the key that separated the two
    /// nodes in their parent.
    fn append(&mut self, separator: &[u8], right: Inner) {
        self.separators.push(separator);
        for index in 0..right.separators.len() {
            self.separators.push(right.separators.get(index));
        }
        self.separators.rebuild_heads();
        self.separators.shrink();

        self.record_count += right.record_count;
        self.max_generation = self.max_generation.max(right.max_generation);

        match (&mut self.children, right.children) {
            (Children::Leaves(leaves), Children::Leaves(right_children)) => {
                leaves.extend(right_children)
            }
            (Children::Inners(inners), Children::Inners(right_children)) => {
                inners.extend(right_children)
            }
            _ => unreachable!("all leaves have the same depth"),
        }
    }
}
