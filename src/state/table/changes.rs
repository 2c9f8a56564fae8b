//! Tracks which leaves have changed, so that a checkpoint writes only those.
//!
//! Each checkpoint ends a *generation*, and each leaf knows the generation of its last change. A checkpoint does not freeze the
//! table, because every later write would then copy an inner node. It collects the changed leaves in key order while writes
//! continue. A write to a leaf that is not collected yet hands over the old page first.

use quorate_base::planted::{self, Bug};

use super::image::Image;
use super::inner::{Children, Node};
use super::leaf::{Leaf, Resident};
use super::page::{Page, View};
use super::{Table, fetch};

/// The generation of a new table, and of leaves that were loaded.
pub(crate) const FIRST: u32 = 1;

pub(super) struct Changes {
    pub generation: u32,
    /// Keys that were first in a leaf when this generation began, and have lost that place. The index must drop their entries.
    stale: Keys,
    /// An estimate of the leaves that have changed in this generation.
    changed: Changed,
    collecting: Option<Collecting>,
    /// Pages that writes have handed over to the collector.
    handed: Vec<Image>,
    /// In a view: the lengths of the original's `stale` and `handed` when the view was taken.
    taken_at: (usize, usize),
}

/// An amount of changed leaves.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Changed {
    pub leaves: u64,
    pub bytes: u64,
}

struct Collecting {
    /// Leaves of this generation or an earlier one are on disk already.
    saved: u32,
    /// Leaves whose first key is less than this were collected.
    from: Vec<u8>,
}

/// Keys in one buffer.
#[derive(Default)]
pub(crate) struct Keys {
    bytes: Vec<u8>,
    ends: Vec<usize>,
}

impl Keys {
    pub fn get(&self, at: usize) -> Option<&[u8]> {
        let end = *self.ends.get(at)?;
        Some(&self.bytes[at.checked_sub(1).map_or(0, |before| self.ends[before])..end])
    }

    fn truncate(&mut self, count: usize) {
        self.ends.truncate(count);
        self.bytes.truncate(self.ends.last().copied().unwrap_or(0));
    }
}

impl Default for Changes {
    fn default() -> Changes {
        Changes {
            generation: FIRST,
            stale: Keys::default(),
            changed: Changed::default(),
            collecting: None,
            handed: Vec::new(),
            taken_at: (0, 0),
        }
    }
}

impl Changes {
    pub fn for_view(&self) -> Changes {
        Changes { taken_at: (self.stale.ends.len(), self.handed.len()), ..Changes::default() }
    }

    /// See `Tray::touch`.
    #[inline]
    pub fn touch<'a>(&mut self, leaf: &'a mut Resident, renames: bool) -> &'a mut Page {
        if leaf.generation != self.generation {
            self.touch_first(leaf);
        }
        if renames && leaf.renamed != self.generation {
            self.rename(leaf);
        }
        &mut leaf.page
    }

    #[cold]
    fn touch_first(&mut self, leaf: &mut Resident) {
        self.count(&leaf.page);
        if self.is_owed(leaf) && !planted::is(Bug::CollectLaterChange) {
            self.handed.push(Image(leaf.page.clone()));
        }
        leaf.generation = self.generation;
    }

    #[cold]
    fn rename(&mut self, leaf: &mut Resident) {
        if View(&leaf.page).count() > 0 && !planted::is(Bug::KeepRemovedLeaf) {
            View(&leaf.page).key(0).append_to(&mut self.stale.bytes);
            self.stale.ends.push(self.stale.bytes.len());
        }
        leaf.renamed = self.generation;
    }

    /// Makes a leaf of a page that a split has created.
    pub fn adopt(&mut self, page: Page) -> Leaf {
        self.count(&page);
        Leaf::new(page, if planted::is(Bug::ForgetSplit) { FIRST } else { self.generation })
    }

    fn count(&mut self, page: &[u8]) {
        self.changed.leaves += 1;
        self.changed.bytes += page.len() as u64;
    }

    /// Whether the checkpoint in progress has yet to collect this leaf.
    fn is_owed(&self, leaf: &Resident) -> bool {
        let Some(Collecting { saved, from }) = &self.collecting else { return false };
        let is_later = leaf.generation == self.generation && !planted::is(Bug::CollectLaterChange);
        let page = View(&leaf.page);
        leaf.generation > *saved && !is_later && page.count() > 0 && page.key(0).order(from).is_ge()
    }
}

impl Table {
    /// The leaves that have changed since the last checkpoint began. Before the first one, that is the whole table.
    pub fn changed(&self) -> Changed {
        match self.tray.changes.generation {
            FIRST => Changed { leaves: self.count.min(self.bytes.div_ceil(2 << 10)), bytes: self.bytes },
            _ => self.tray.changes.changed,
        }
    }

    /// Returns to a view of this table that the current command has taken. Unlike an assignment, this keeps track of the
    /// changed leaves.
    pub fn roll_back(&mut self, view: &Table) {
        (self.root, self.count) = (view.root.clone(), view.count);
        (self.bytes, self.digest, self.tray.paging.away) = (view.bytes, view.digest, view.away());
        let (stale, handed) = view.tray.changes.taken_at;
        self.tray.changes.stale.truncate(stale);
        self.tray.changes.handed.truncate(handed);
    }

    pub(crate) fn generation(&self) -> u32 {
        self.tray.changes.generation
    }

    /// Begins generation `next`, and returns the stale keys of the previous one. With `saved`, also begins to collect the leaves
    /// that have changed after that generation.
    pub(crate) fn begin_generation(&mut self, next: u32, saved: Option<u32>) -> Keys {
        let collecting = saved.map(|saved| Collecting { saved, from: Vec::new() });
        let fresh = Changes { generation: next, collecting, ..Changes::default() };
        std::mem::replace(&mut self.tray.changes, fresh).stale
    }

    /// Collects the changed leaves below one inner node. Returns true when all are collected. No command may be in progress.
    pub(crate) fn collect(&mut self, mut each: impl FnMut(Image)) -> bool {
        let changes = &self.tray.changes;
        let Some(collecting) = &changes.collecting else { return true };
        let (leaves, next) = self.changed_from(&collecting.from, collecting.saved);
        let changed =
            || leaves.iter().filter_map(Leaf::resident).filter(|leaf| leaf.generation > collecting.saved);
        changed().for_each(|leaf| fetch(leaf.page.as_ptr()));
        changed().filter(|leaf| changes.is_owed(leaf)).for_each(|leaf| each(Image(leaf.page.clone())));
        let collecting = next.map(|from| Collecting { saved: collecting.saved, from: from.to_vec() });
        self.tray.changes.handed.drain(..).for_each(each);
        self.tray.changes.collecting = collecting;
        self.tray.changes.collecting.is_none()
    }

    /// The leaves of one inner node, from the one that holds `key` on; and the upper bound of that node.
    #[inline]
    pub(super) fn node_from(&self, key: &[u8]) -> (&[Leaf], Option<&[u8]>) {
        self.changed_from(key, 0)
    }

    /// Like `node_from`. But if a node above `key` has not changed after generation `saved`, returns no leaves and its bound.
    #[inline]
    fn changed_from(&self, key: &[u8], saved: u32) -> (&[Leaf], Option<&[u8]>) {
        let mut node = match &self.root {
            Node::Leaf(leaf) => return (std::slice::from_ref(leaf), None),
            Node::Inner(inner) => inner,
        };
        let mut upper = None;
        loop {
            if node.changed <= saved {
                return (&[], upper);
            }
            let at = node.find(key);
            match &node.children {
                Children::Leaves(leaves) => return (&leaves[at..], upper),
                Children::Inners(inners) => (upper, node) = (node.upper(at).or(upper), &inners[at]),
            }
        }
    }
}
