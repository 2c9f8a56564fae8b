//! Moves leaves between memory and the disk.
//!
//! The apply stage brings a leaf in before a command needs it. A reader that still meets an away leaf reads it with a blocking
//! call, and keeps the page as a *loan*. So no result depends on which leaves are in memory.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use elsa::sync::FrozenMap;
use quorate_base::planted::{self, Bug};

use super::image::{Image, Unpacker};
use super::inner::{Children, Node};
use super::leaf::{Away, Leaf, Resident, Want};
use super::page::{Key, Page, View};
use super::{FIRST, Table};
use crate::checkpoint::{Damaged, Fetch, Home, PartId};

/// The bytes that one turn may read with blocking calls. Each read counts as at least `LOAN_BYTES_MIN`.
const LOAN_BYTES_MAX: usize = 4 << 20;
const LOAN_BYTES_MIN: usize = 64 << 10;

#[derive(Default)]
pub(super) struct Paging {
    pub id: PartId,
    /// Reads the checkpoint that holds the away leaves. That checkpoint's strips stay intact while any table refers to it.
    pub fetch: Option<Arc<dyn Fetch>>,
    /// The number of away leaves.
    pub away: u64,
    /// By position in the stream. Each view has loans of its own, which end with the view.
    loans: OnceLock<Box<FrozenMap<u64, Page>>>,
    /// The bytes of the loans that were not read in advance.
    loan_bytes: AtomicUsize,
}

/// What the table has in place of a leaf of the index.
pub(crate) enum Claim {
    Here(Image),
    Away(Want),
    /// The leaf has changed or was removed, so the next checkpoint replaces its entry.
    Gone,
}

impl Paging {
    pub fn new(id: PartId, fetch: Option<Arc<dyn Fetch>>, away: u64) -> Paging {
        Paging { id, fetch, away, ..Paging::default() }
    }

    pub fn for_view(&self) -> Paging {
        Paging::new(self.id, self.fetch.clone(), self.away)
    }

    /// The leaf's page. Blocks if it is away.
    #[inline]
    pub fn page<'a>(&'a self, leaf: &'a Leaf) -> &'a [u8] {
        match leaf {
            Leaf::Here(resident) => &resident.page,
            Leaf::Away(away) => self.borrow(*away),
        }
    }

    #[cold]
    fn borrow(&self, away: Away) -> &[u8] {
        let (loans, at) = (self.loans.get_or_init(Box::default), away.home.at);
        loans.get(&at).unwrap_or_else(|| {
            self.loan_bytes.fetch_add(LOAN_BYTES_MIN.max(away.home.len as usize), Ordering::Relaxed);
            loans.insert(at, self.read(&[away]).remove(0))
        })
    }

    /// Reads these leaves in advance, so that adjacent ones share a read.
    pub fn borrow_all(&self, leaves: &[Away]) {
        let loans = self.loans.get_or_init(Box::default);
        leaves.iter().zip(self.read(leaves)).for_each(|(away, page)| _ = loans.insert(away.home.at, page));
    }

    /// The leaf, now in memory. Blocks if it is away.
    #[inline]
    pub fn settle<'a>(&mut self, leaf: &'a mut Leaf) -> &'a mut Resident {
        if let Leaf::Away(away) = leaf {
            *leaf = Leaf::new(self.borrow(*away).into(), FIRST);
            self.away -= 1;
        }
        let Leaf::Here(resident) = leaf else { unreachable!("set above") };
        resident
    }

    /// The caller cannot handle an error, and must not continue without the records. So it waits for the repair of a damaged
    /// leaf. If that does not come, the process ends.
    pub fn read(&self, leaves: &[Away]) -> Vec<Page> {
        let fetch = self.fetch.as_deref().expect("a table with away leaves can read them");
        let repaired = |away: Away| {
            let bytes = fetch.await_repair(Want { id: self.id, away }).unwrap_or_default();
            Unpacker::default().unpack(away, &bytes).unwrap_or_else(|why| {
                fetch.give_up(&why);
                panic!("the checkpoint is damaged: {why}");
            })
        };
        let alone = |away: &Away| {
            self.try_read(&[*away]).map_or_else(|_| repaired(*away).0, |mut pages| pages.remove(0))
        };
        self.try_read(leaves).unwrap_or_else(|_| leaves.iter().map(alone).collect())
    }

    pub fn try_read(&self, leaves: &[Away]) -> Result<Vec<Page>, Damaged> {
        let (mut unpacker, mut pages) = (Unpacker::default(), Vec::with_capacity(leaves.len()));
        for run in leaves.chunk_by(|one, next| one.home.is_just_before(next.home)) {
            let (at, end) = (run[0].home.at, run[run.len() - 1].home.end());
            let bytes = self.fetch.as_ref().map_or(Vec::new(), |fetch| fetch.read(at, (end - at) as usize));
            for away in run {
                pages.push(unpacker.unpack(*away, away.home.within(at, &bytes))?.0);
            }
        }
        Ok(pages)
    }
}

impl Table {
    /// The number of leaves that are on disk only.
    pub fn away(&self) -> u64 {
        self.tray.paging.away
    }

    /// The number of pages that blocking reads have left.
    pub fn loans(&self) -> usize {
        self.tray.paging.loans.get().map_or(0, |loans| loans.len())
    }

    /// Frees the pages that blocking reads have left.
    pub fn return_loans(&mut self) {
        self.tray.paging.loans.take();
        *self.tray.paging.loan_bytes.get_mut() = 0;
    }

    /// Whether blocking reads have loaded as much as one turn may. This differs between members. It may decide where a command or
    /// query pauses, but never its result.
    #[inline]
    pub fn should_pause(&self) -> bool {
        self.tray.paging.loan_bytes.load(Ordering::Relaxed) >= LOAN_BYTES_MAX
    }

    /// Frees the loans if they would make the next reader pause. Returns true in that case.
    #[inline]
    pub fn trim_loans(&mut self) -> bool {
        let is_full = self.should_pause();
        if is_full {
            self.return_loans();
        }
        is_full
    }

    /// From now on, away leaves are read from this checkpoint.
    pub fn shelve(&mut self, id: PartId, fetch: Arc<dyn Fetch>) {
        self.tray.paging = Paging::new(id, Some(fetch), self.away());
    }

    pub(crate) fn is_shelved(&self) -> bool {
        self.tray.paging.fetch.is_some()
    }

    /// Puts a leaf that was read in its place. Returns false if the table no longer has that leaf on disk.
    pub(crate) fn bring(&mut self, away: Away, image: Image, key: &mut Vec<u8>) -> bool {
        image.first_key().copy_to(key);
        let leaf = &mut self.node_from_mut(key, FIRST)[0];
        let is_away = matches!(leaf, Leaf::Away(found) if *found == away);
        if is_away {
            *leaf = Leaf::new(image.0, FIRST);
            self.tray.paging.away -= 1;
        }
        is_away
    }

    /// The leaf of the index that has this first key and home, unless it has changed after generation `saved`.
    pub(crate) fn find_saved(&self, key: &[u8], home: Home, saved: u32) -> Claim {
        match &self.node_from(key).0[0] {
            Leaf::Away(away) if away.home == home => {
                Claim::Away(Want { id: self.tray.paging.id, away: *away })
            }
            // If the leaf was removed, `key` leads to a neighbour.
            Leaf::Here(Resident { page, generation, .. })
                if (*generation <= saved || planted::is(Bug::MoveChangedLeaf))
                    && View(page).count() > 0
                    && View(page).key(0) == *key =>
            {
                Claim::Here(Image(page.clone()))
            }
            _ => Claim::Gone,
        }
    }

    /// Keeps the leaf of `key` in memory until the checkpoint of this generation is complete, because that checkpoint moves it.
    pub(crate) fn hold(&mut self, key: &[u8], generation: u32) {
        if self.is_shelved()
            && let Leaf::Here(resident) = &mut self.node_from_mut(key, generation)[0]
        {
            resident.generation = resident.generation.max(generation);
        }
    }

    /// Makes the next checkpoint write the leaf of `key` again.
    pub(crate) fn rewrite(&mut self, key: &[u8]) {
        let mut tray = std::mem::take(&mut self.tray);
        let generation = tray.changes.generation;
        tray.touch(&mut self.node_from_mut(key, generation)[0], false);
        self.tray = tray;
    }

    /// Passes the leaves of one inner node, from `key` on. A leaf that has not changed after generation `saved` leaves memory,
    /// unless it was used since the last pass. Returns the next node's key.
    pub(crate) fn evict_from(
        &mut self,
        key: &[u8],
        saved: u32,
        mut entry_of: impl FnMut(Key<'_>) -> Option<Away>,
    ) -> Option<Vec<u8>> {
        let (leaves, next) = self.node_from(key);
        let (next, mut victims) = (next.map(<[u8]>::to_vec), Vec::new());
        for (at, leaf) in leaves.iter().enumerate().filter_map(|(at, leaf)| Some((at, leaf.resident()?))) {
            if leaf.is_used.load(Ordering::Relaxed) {
                leaf.is_used.store(false, Ordering::Relaxed);
            } else if leaf.generation <= saved || planted::is(Bug::EvictChanged) {
                super::fetch(leaf.page.as_ptr());
                victims.push(at);
            }
        }
        if !victims.is_empty() {
            let (leaves, mut evicted, mut shared) = (self.node_from_mut(key, FIRST), 0, 0);
            for at in victims {
                let page = leaves[at].here().map(|page| View(page)).filter(|page| page.count() > 0);
                if let Some(away) = page.and_then(|page| entry_of(page.key(0))) {
                    shared += leaves[at]
                        .here()
                        .filter(|page| Arc::strong_count(page) > 1)
                        .map_or(0, |page| page.len());
                    leaves[at] = Leaf::Away(away);
                    evicted += 1;
                }
            }
            self.tray.paging.away += evicted;
            self.tray.superseded += shared as u64;
        }
        next
    }

    /// Like `node_from`, for changes that leave the records as they are. They give a leaf at most this generation.
    fn node_from_mut(&mut self, key: &[u8], generation: u32) -> &mut [Leaf] {
        let mut node = match &mut self.root {
            Node::Leaf(leaf) => return std::slice::from_mut(leaf),
            Node::Inner(inner) => Arc::make_mut(inner),
        };
        loop {
            let at = node.find(key);
            node.changed = node.changed.max(generation);
            match &mut node.children {
                Children::Leaves(leaves) => return &mut leaves[at..],
                Children::Inners(inners) => node = Arc::make_mut(&mut inners[at]),
            }
        }
    }
}
