//! Cursors over a table in either direction. Those that cannot fail are also iterators.

use std::convert::Infallible;
use std::ops::Bound;

use quorate_base::work::RECORD_COST;

use super::inner::{Children, Inner, Node};
use super::leaf::Leaf;
use super::page::PageView;
use super::paging::Paging;
use super::{DEPTH_MAX, KeyValue, Table};
use crate::access::{AlwaysOk, Cursor, PageAccess};

/// A leaf and the path to it, as the node and child index at each level.
struct Position<'a, A> {
    path: [Option<(&'a Inner, usize)>; DEPTH_MAX],
    depth: usize,
    page: PageView<'a>,
    paging: &'a Paging,
    access: A,
    /// Set if the path leads to a leaf that could not be read. `page` is then the previous page.
    unread_leaf: Option<&'a Leaf>,
    /// The cursor enters no leaf whose keys are all beyond this key.
    limit: Option<&'a [u8]>,
}

/// A cursor over records in ascending key order.
pub struct Ascend<'a, A> {
    position: Position<'a, A>,
    /// Index of the next record in the page.
    index: usize,
}

/// A cursor over records in descending key order.
pub struct Descend<'a, A> {
    position: Position<'a, A>,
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

impl Seek<'_> {
    #[inline]
    fn child_of(self, node: &Inner) -> usize {
        match self {
            Seek::First => 0,
            Seek::Last => node.children.len() - 1,
            Seek::Key(key) => node.find(key),
            Seek::Before(key) => node.find_before(key),
        }
    }
}

impl<'a, A: PageAccess> Position<'a, A> {
    fn new(table: &'a Table, seek: Seek<'_>, access: A) -> Result<Self, A::Error> {
        access.on_work(RECORD_COST)?;

        let mut position = Position {
            path: [None; DEPTH_MAX],
            depth: 0,
            page: PageView(&[]),
            paging: &table.pool.paging,
            access,
            unread_leaf: None,
            limit: None,
        };

        let leaf = match &table.root {
            Node::Leaf(leaf) => leaf,
            Node::Inner(inner) => position.descend(inner, seek.child_of(inner), seek),
        };
        position.load(leaf)?;
        Ok(position)
    }

    /// Extends the path to the child at `index`, and from there to the leaf that `seek` selects.
    #[inline]
    fn descend(&mut self, mut node: &'a Inner, mut index: usize, seek: Seek<'_>) -> &'a Leaf {
        loop {
            self.path[self.depth] = Some((node, index));
            self.depth += 1;
            match &node.children {
                Children::Leaves(leaves) => return &leaves[index],
                Children::Inners(inners) => node = &inners[index],
            }
            index = seek.child_of(node);
        }
    }

    #[inline]
    fn load(&mut self, leaf: &'a Leaf) -> Result<(), A::Error> {
        let page = self.paging.page(leaf, self.access);
        self.page = page.inspect_err(|_| self.unread_leaf = Some(leaf))?;
        Ok(())
    }

    /// Charges the record at `index` of the page, and returns it.
    #[inline]
    fn record(&self, index: usize) -> Result<KeyValue<'a>, A::Error> {
        let (key, value) = (self.page.key(index), self.page.value(index));
        self.access.on_record(key.len() + value.len())?;
        Ok((key, value))
    }

    /// Moves to the neighbouring leaf; returns false at the end of the table.
    fn step(&mut self, is_forward: bool) -> Result<bool, A::Error> {
        match self.unread_leaf.take().or_else(|| self.neighbour(is_forward)) {
            Some(leaf) => self.load(leaf).map(|()| true),
            None => Ok(false),
        }
    }

    /// Moves the path to the neighbouring leaf, and returns that leaf.
    fn neighbour(&mut self, is_forward: bool) -> Option<&'a Leaf> {
        while self.depth > 0 {
            self.depth -= 1;
            let (node, index) = self.path[self.depth]?;
            let last_index = node.children.len() - 1;
            if index == if is_forward { last_index } else { 0 } {
                continue;
            }

            if let Some((limit, separator)) =
                self.limit.zip(node.upper_bound(index - usize::from(!is_forward)))
                && if is_forward { separator >= limit } else { separator <= limit }
            {
                return None;
            }

            let index = if is_forward { index + 1 } else { index - 1 };
            let seek = if is_forward { Seek::First } else { Seek::Last };
            return Some(self.descend(node, index, seek));
        }
        None
    }
}

impl<'a, A: PageAccess> Ascend<'a, A> {
    pub(super) fn new(table: &'a Table, from: Bound<&[u8]>, access: A) -> Result<Self, A::Error> {
        let seek = match from {
            Bound::Included(key) | Bound::Excluded(key) => Seek::Key(key),
            Bound::Unbounded => Seek::First,
        };
        let position = Position::new(table, seek, access)?;

        let index = match from {
            Bound::Included(key) => position.page.find(key).unwrap_or_else(|index| index),
            Bound::Excluded(key) => {
                position.page.find(key).map_or_else(|index| index, |index| index + 1)
            }
            Bound::Unbounded => 0,
        };
        Ok(Ascend { position, index })
    }

    /// Avoids reading leaves that hold only keys from `limit` on. The cursor may still yield some
    /// such keys.
    pub fn within(mut self, limit: Option<&'a [u8]>) -> Self {
        self.position.limit = limit;
        self
    }
}

impl<'a, A: PageAccess> Cursor for Ascend<'a, A> {
    type Item = KeyValue<'a>;
    type Error = A::Error;

    #[inline]
    fn try_next(&mut self) -> Result<Option<KeyValue<'a>>, A::Error> {
        while self.index == self.position.page.count() {
            if !self.position.step(true)? {
                return Ok(None);
            }
            self.index = 0;
        }

        let record = self.position.record(self.index)?;
        self.index += 1;
        Ok(Some(record))
    }
}

impl<'a, A: PageAccess<Error = Infallible>> Iterator for Ascend<'a, A> {
    type Item = KeyValue<'a>;

    fn next(&mut self) -> Option<KeyValue<'a>> {
        self.try_next().always_ok()
    }
}

impl<'a, A: PageAccess> Descend<'a, A> {
    pub(super) fn new(table: &'a Table, from: Bound<&[u8]>, access: A) -> Result<Self, A::Error> {
        let seek = match from {
            Bound::Included(key) => Seek::Key(key),
            Bound::Excluded(key) => Seek::Before(key),
            Bound::Unbounded => Seek::Last,
        };
        let position = Position::new(table, seek, access)?;

        let index = match from {
            Bound::Included(key) => {
                position.page.find(key).map_or_else(|index| index, |index| index + 1)
            }
            Bound::Excluded(key) => position.page.find(key).unwrap_or_else(|index| index),
            Bound::Unbounded => position.page.count(),
        };
        Ok(Descend { position, index })
    }

    /// Avoids reading leaves that hold only keys below `limit`. The cursor may still yield some
    /// such keys.
    pub fn within(mut self, limit: Option<&'a [u8]>) -> Self {
        self.position.limit = limit;
        self
    }
}

impl<'a, A: PageAccess> Cursor for Descend<'a, A> {
    type Item = KeyValue<'a>;
    type Error = A::Error;

    #[inline]
    fn try_next(&mut self) -> Result<Option<KeyValue<'a>>, A::Error> {
        while self.index == 0 {
            if !self.position.step(false)? {
                return Ok(None);
            }
            self.index = self.position.page.count();
        }

        let record = self.position.record(self.index - 1)?;
        self.index -= 1;
        Ok(Some(record))
    }
}

impl<'a, A: PageAccess<Error = Infallible>> Iterator for Descend<'a, A> {
    type Item = KeyValue<'a>;

    fn next(&mut self) -> Option<KeyValue<'a>> {
        self.try_next().always_ok()
    }
}
