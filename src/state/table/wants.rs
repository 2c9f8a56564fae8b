//! Names the leaves that a reader is going to need and that are still on disk.

use super::Table;
use super::inner::{Children, Inner, Node};
use super::leaf::{Leaf, Wants};

/// The records that one slice of a scan may visit if each of them may cost a blocking read.
const VISITS_AWAY: usize = 32;

/// The keys from `from` to `end`, both included.
#[derive(Clone, Copy)]
pub struct Span<'a> {
    pub from: &'a [u8],
    pub end: Option<&'a [u8]>,
    /// The scan begins at the end.
    pub back: bool,
}

impl Table {
    /// Names the leaf of `key`, if it is away.
    pub fn want(&self, key: &[u8], wants: &mut Wants) {
        self.want_range(Span { from: key, end: Some(key), back: false }, 0, wants);
    }

    /// Names the away leaves that a scan visits until it has seen `records` records. Returns how many it sees at least.
    pub fn want_range(&self, span: Span<'_>, records: usize, wants: &mut Wants) -> usize {
        let mut seen = None;
        let mut each = |leaf: &Leaf| {
            leaf.want(wants);
            // The scan may begin behind all records of the first leaf.
            *seen.insert(seen.map_or(0, |seen| seen + leaf.records())) < records
        };
        match &self.root {
            Node::Leaf(leaf) => each(leaf),
            Node::Inner(inner) => visit(inner, span, &mut each),
        };
        seen.unwrap_or(0)
    }

    /// Limits the visits of one slice of a scan that has not named its leaves, so that its thread stays responsive. The result
    /// depends on which leaves are in memory. So only queries may use it, and only to decide where they pause.
    pub fn visits(&self, most: usize) -> usize {
        if self.may_be_away { most.min(VISITS_AWAY) } else { most }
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
