//! Names the leaves that a reader is going to need and that are on disk only.

use std::sync::atomic::Ordering;

use super::Table;
use super::image::Image;
use super::inner::{Children, Inner, Node};
use super::leaf::{Away, Leaf, Want, Wants};

/// The records that one slice of a scan may visit if each of them may cost a blocking read.
const VISITS_AWAY: usize = 32;

/// The bytes of leaves that one slice of a scan may bring into memory.
const BYTES_AWAY: usize = 2 << 20;

/// The bytes of leaves that one command or query may name.
const NAMED_BYTES: usize = 8 << 20;

/// The keys from `from` to `end`, both included.
#[derive(Clone, Copy)]
pub struct Span<'a> {
    pub from: &'a [u8],
    pub end: Option<&'a [u8]>,
    /// The scan begins at the end.
    pub back: bool,
}

/// Names the leaves for one turn of a command or query. All of them must fit in memory at once, so it stops at `NAMED_BYTES`.
/// A turn that needs more reads them with blocking calls, until `Table::should_pause`.
pub struct Prefetch<'a> {
    table: &'a Table,
    wants: &'a mut Wants,
    /// Resident leaves count too. Otherwise each repetition would name further ones.
    bytes: usize,
}

impl Prefetch<'_> {
    /// Names the leaf of `key`, if it is away. Otherwise marks it as used, which delays its eviction.
    pub fn key(&mut self, key: &[u8]) {
        let table = self.table;
        self.name(table.foreseen(key).map_or_else(|| &table.node_from(key).0[0], |found| found.1));
    }

    /// Like `key`, for the leaves that a scan visits until it has seen `records` records. Returns how many it sees at least.
    pub fn range(&mut self, span: Span<'_>, records: usize) -> usize {
        self.table.leaves(span, records, |leaf| self.name(leaf))
    }

    /// Whether it ignores further leaves.
    pub fn is_full(&self) -> bool {
        self.bytes >= NAMED_BYTES
    }

    #[inline]
    fn name(&mut self, leaf: &Leaf) {
        if self.is_full() {
            return;
        }
        self.bytes += leaf.bytes();
        match leaf {
            Leaf::Here(resident) => resident.is_used.store(true, Ordering::Relaxed),
            Leaf::Away(away) => self.wants.push(Want { id: self.table.tray.paging.id, away: *away }),
        }
    }
}

impl Table {
    pub fn prefetch<'a>(&'a self, wants: &'a mut Wants) -> Prefetch<'a> {
        Prefetch { table: self, wants, bytes: 0 }
    }

    #[cfg(test)]
    pub fn is_away(&self, key: &[u8]) -> bool {
        self.node_from(key).0[0].here().is_none()
    }

    /// Reads the away leaves of a scan with blocking calls, as few as possible. For a view that is dropped after the scan.
    pub fn borrow_range(&self, span: Span<'_>, records: usize) {
        let mut leaves = Vec::new();
        self.leaves(span, records, |leaf| {
            if let Leaf::Away(away) = leaf {
                leaves.push(*away);
            }
        });
        leaves.sort_unstable_by_key(|away| away.home.at);
        self.tray.paging.borrow_all(&leaves);
    }

    /// The leaves with the first `records` records from `from` on. Blocks for those that are away; `None` if one is damaged.
    pub(crate) fn images_from(&self, from: &[u8], records: usize) -> Option<Vec<Image>> {
        let mut images = Vec::new();
        self.leaves(Span { from, end: None, back: false }, records, |leaf| {
            images.push(match leaf {
                Leaf::Here(resident) => Some(Image(resident.page.clone())),
                Leaf::Away(away) => self.read_saved(*away),
            });
        });
        images.into_iter().collect()
    }

    /// Reads a leaf of the newest checkpoint with a blocking call.
    pub(crate) fn read_saved(&self, away: Away) -> Option<Image> {
        self.tray.paging.try_read(&[away]).ok()?.pop().map(Image)
    }

    fn leaves(&self, span: Span<'_>, records: usize, mut each: impl FnMut(&Leaf)) -> usize {
        let mut seen = None;
        let mut each = |leaf: &Leaf| {
            each(leaf);
            // The scan may begin behind all records of the first leaf.
            *seen.insert(seen.map_or(0, |seen| seen + leaf.records())) < records
        };
        match &self.root {
            Node::Leaf(leaf) => each(leaf),
            Node::Inner(inner) => visit(inner, span, &mut each),
        };
        seen.unwrap_or(0)
    }

    /// If the first `records` records of a scan are large, returns how many of them one slice should visit. Like `visits`, this
    /// is only for queries.
    pub fn affordable(&self, span: Span<'_>, records: usize) -> Option<usize> {
        let (mut bytes, mut count) = (0, 0);
        if self.away() > 0 {
            self.leaves(span, records, |leaf| {
                count += if bytes < BYTES_AWAY { leaf.records() } else { 0 };
                bytes += leaf.bytes();
            });
        }
        (bytes > BYTES_AWAY).then_some(count.max(2))
    }

    /// Limits the visits of one slice of a scan that has not named its leaves, so that its thread stays responsive. The result
    /// depends on which leaves are in memory. So only queries may use it, and only to decide where they pause.
    pub fn visits(&self, most: usize) -> usize {
        if self.away() > 0 { most.min(VISITS_AWAY) } else { most }
    }
}

/// Calls `each` for the leaves of a span, in its order. Returns false as soon as `each` does.
fn visit(node: &Inner, span: Span<'_>, each: &mut impl FnMut(&Leaf) -> bool) -> bool {
    let first = node.find(span.from);
    let last = span.end.map_or(node.children.len() - 1, |end| node.find(end)).max(first);
    (0..=last - first).map(|nth| if span.back { last - nth } else { first + nth }).all(|at| {
        match &node.children {
            Children::Leaves(leaves) => each(&leaves[at]),
            Children::Inners(inners) => visit(&inners[at], span, each),
        }
    })
}
