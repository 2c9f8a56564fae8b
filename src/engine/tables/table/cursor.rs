//! Iterators over a table in either direction.

use std::ops::Bound;

use super::inner::{Children, Inner, Node};
use super::page::{Key, PageView};
use super::paging::Paging;
use super::{DEPTH_MAX, Table};

/// A leaf and the path to it, as the node and child index at each level.
struct Cursor<'a> {
    path: [Option<(&'a Inner, usize)>; DEPTH_MAX],
    depth: usize,
    page: PageView<'a>,
    paging: &'a Paging,
    /// The cursor enters no leaf whose keys are all beyond this key.
    limit: Option<&'a [u8]>,
}

/// An iterator over records in ascending key order.
pub struct Ascend<'a> {
    cursor: Cursor<'a>,
    /// Index of the next record in the page.
    index: usize,
}

/// An iterator over records in descending key order.
pub struct Descend<'a> {
    cursor: Cursor<'a>,
    /// One past the index of the next record in the page.
    index: usize,
}

/// Which child to descend to.
#[derive(Clone, Copy)]
enum Seek<'k> {
    First,
    Last,
    Key(&'k [u8]),
    Before(&'k [u8]),
}

impl<'a> Cursor<'a> {
    fn new(table: &'a Table, seek: Seek<'_>) -> Cursor<'a> {
        let mut cursor = Cursor {
            path: [None; DEPTH_MAX],
            depth: 0,
            page: PageView(&[]),
            paging: &table.pool.paging,
            limit: None,
        };

        match &table.root {
            Node::Leaf(leaf) => cursor.page = PageView(cursor.paging.page(leaf)),
            Node::Inner(inner) => cursor.descend(inner, seek),
        }
        cursor
    }

    /// Extends the path to the child at `index`. Returns that child if it is an inner node, and
    /// otherwise loads its page.
    #[inline]
    fn enter_child(&mut self, node: &'a Inner, index: usize) -> Option<&'a Inner> {
        self.path[self.depth] = Some((node, index));
        self.depth += 1;
        match &node.children {
            Children::Leaves(leaves) => self.page = PageView(self.paging.page(&leaves[index])),
            Children::Inners(inners) => return Some(&inners[index]),
        }
        None
    }

    fn descend(&mut self, mut node: &'a Inner, seek: Seek<'_>) {
        loop {
            let index = match seek {
                Seek::First => 0,
                Seek::Last => node.children.len() - 1,
                Seek::Key(key) => node.find(key),
                Seek::Before(key) => node.find_before(key),
            };
            match self.enter_child(node, index) {
                Some(child) => node = child,
                None => return,
            }
        }
    }

    /// Moves to the neighbouring leaf; returns false at the end of the table.
    fn step(&mut self, is_forward: bool) -> bool {
        while self.depth > 0 {
            self.depth -= 1;
            let Some((node, index)) = self.path[self.depth] else { return false };
            let last_index = node.children.len() - 1;
            if index == if is_forward { last_index } else { 0 } {
                continue;
            }

            if let Some((limit, separator)) =
                self.limit.zip(node.upper_bound(index - usize::from(!is_forward)))
                && if is_forward { separator >= limit } else { separator <= limit }
            {
                return false;
            }

            let index = if is_forward { index + 1 } else { index - 1 };
            if let Some(child) = self.enter_child(node, index) {
                self.descend(child, if is_forward { Seek::First } else { Seek::Last });
            }
            return true;
        }
        false
    }
}

impl<'a> Ascend<'a> {
    pub(super) fn new(table: &'a Table, from: Bound<&[u8]>) -> Ascend<'a> {
        let seek = match from {
            Bound::Included(key) | Bound::Excluded(key) => Seek::Key(key),
            Bound::Unbounded => Seek::First,
        };
        let cursor = Cursor::new(table, seek);

        let index = match from {
            Bound::Included(key) => cursor.page.find(key).unwrap_or_else(|index| index),
            Bound::Excluded(key) => {
                cursor.page.find(key).map_or_else(|index| index, |index| index + 1)
            }
            Bound::Unbounded => 0,
        };
        Ascend { cursor, index }
    }

    /// Avoids reading leaves that hold only keys from `limit` on. The iterator may still yield some
    /// such keys.
    pub fn within(mut self, limit: Option<&'a [u8]>) -> Self {
        self.cursor.limit = limit;
        self
    }
}

impl<'a> Iterator for Ascend<'a> {
    type Item = (Key<'a>, &'a [u8]);

    fn next(&mut self) -> Option<Self::Item> {
        while self.index == self.cursor.page.count() {
            if !self.cursor.step(true) {
                return None;
            }
            self.index = 0;
        }

        self.index += 1;
        Some((self.cursor.page.key(self.index - 1), self.cursor.page.value(self.index - 1)))
    }
}

impl<'a> Descend<'a> {
    pub(super) fn new(table: &'a Table, from: Bound<&[u8]>) -> Descend<'a> {
        let seek = match from {
            Bound::Included(key) => Seek::Key(key),
            Bound::Excluded(key) => Seek::Before(key),
            Bound::Unbounded => Seek::Last,
        };
        let cursor = Cursor::new(table, seek);

        let index = match from {
            Bound::Included(key) => {
                cursor.page.find(key).map_or_else(|index| index, |index| index + 1)
            }
            Bound::Excluded(key) => cursor.page.find(key).unwrap_or_else(|index| index),
            Bound::Unbounded => cursor.page.count(),
        };
        Descend { cursor, index }
    }

    /// Avoids reading leaves that hold only keys below `limit`. The iterator may still yield some
    /// such keys.
    pub fn within(mut self, limit: Option<&'a [u8]>) -> Self {
        self.cursor.limit = limit;
        self
    }
}

impl<'a> Iterator for Descend<'a> {
    type Item = (Key<'a>, &'a [u8]);

    fn next(&mut self) -> Option<Self::Item> {
        while self.index == 0 {
            if !self.cursor.step(false) {
                return None;
            }
            self.index = self.cursor.page.count();
        }

        self.index -= 1;
        Some((self.cursor.page.key(self.index), self.cursor.page.value(self.index)))
    }
}
