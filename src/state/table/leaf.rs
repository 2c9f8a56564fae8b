//! A leaf as its parent holds it: a page in memory, or the place of that page in a checkpoint.
//!
//! After a start, the leaves of large tables are *away*: on disk, and not yet in memory. The apply stage brings them in before
//! a command needs them, and all others in the background. A reader that still meets one reads it with a blocking call. So no
//! result depends on which leaves are in memory.

use std::ops::Deref;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use quorate_base::sum::hash64;

use super::changes::FIRST;
use super::image::Unpacker;
use super::page::{self, Page, View};
use crate::checkpoint::{Damaged, Fetch, Home};

#[derive(Clone)]
pub(super) struct Leaf {
    body: Body,
    /// The generation in which the leaf was last changed.
    pub generation: u32,
    /// The generation in which it was created, or has last lost its first key.
    pub renamed: u32,
}

#[derive(Clone)]
enum Body {
    Here(Page),
    /// Shared with all views of the table, so that the page is read once.
    Away(Arc<Away>),
}

/// A leaf of the checkpoint from which its table was opened.
pub struct Away {
    home: Home,
    records: u32,
    page: OnceLock<Page>,
    shelf: Arc<Shelf>,
}

/// Leaves that a command or query will need, and that are not in memory.
pub type Wants = Vec<Arc<Away>>;

/// What the leaves of one checkpoint share.
pub(crate) struct Shelf {
    /// `None`: all leaves are brought in before the tables are used.
    pub fetch: Option<Box<dyn Fetch>>,
    /// The number and the digest of the leaves that have arrived.
    pub arrived: Mutex<(u64, u128)>,
    pub blocking_reads: AtomicU64,
}

impl Leaf {
    pub fn new(page: Page, generation: u32) -> Leaf {
        Leaf { body: Body::Here(page), generation, renamed: generation }
    }

    pub fn empty() -> Leaf {
        Leaf::new(page::empty(), FIRST)
    }

    pub fn away(away: Arc<Away>) -> Leaf {
        Leaf { body: Body::Away(away), generation: FIRST, renamed: FIRST }
    }

    /// The page. Blocks if it is away.
    #[inline]
    pub fn page(&self) -> &Page {
        match &self.body {
            Body::Here(page) => page,
            Body::Away(away) => away.page(),
        }
    }

    /// The page, unless it is away.
    #[inline]
    pub fn here(&self) -> Option<&Page> {
        match &self.body {
            Body::Here(page) => Some(page),
            Body::Away(away) => away.page.get(),
        }
    }

    pub fn want(&self, wants: &mut Wants) {
        match &self.body {
            Body::Away(away) if !away.is_here() => wants.push(away.clone()),
            _ => {}
        }
    }

    /// The number of records, without a read.
    pub fn records(&self) -> usize {
        match &self.body {
            Body::Here(page) => View(page).count(),
            Body::Away(away) => away.records as usize,
        }
    }

    /// The page, now held directly. Blocks if it is away. A caller that changes it must use `Changes::touch` instead.
    #[inline]
    pub fn settle(&mut self) -> &mut Page {
        if let Body::Away(away) = &self.body {
            self.body = Body::Here(away.page().clone());
        }
        let Body::Here(page) = &mut self.body else { unreachable!("set above") };
        page
    }
}

impl Deref for Leaf {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        self.page()
    }
}

impl Away {
    pub(crate) fn new(home: Home, records: u32, shelf: Arc<Shelf>) -> Away {
        Away { home, records, page: OnceLock::new(), shelf }
    }

    pub fn home(&self) -> Home {
        self.home
    }

    pub fn is_here(&self) -> bool {
        self.page.get().is_some()
    }

    /// Checks the bytes that were read from the leaf's home, and makes them its page.
    pub(crate) fn bring(&self, bytes: &[u8], unpacker: &mut Unpacker) -> Result<(), Damaged> {
        if !self.is_here() {
            let unpacked = self.unpack(bytes, unpacker)?;
            self.page.get_or_init(|| self.count(unpacked));
        }
        Ok(())
    }

    fn unpack(&self, bytes: &[u8], unpacker: &mut Unpacker) -> Result<(Page, u128), Damaged> {
        let at = self.home.at;
        if hash64(bytes) != self.home.check {
            return Err(Damaged::Check { at });
        }
        let unpacked = unpacker.unpack(bytes).filter(|(page, _)| View(page).count() == self.records as usize);
        unpacked.ok_or(Damaged::Shape("a leaf differs from its entry in the index"))
    }

    fn count(&self, (page, digest): (Page, u128)) -> Page {
        let mut arrived = self.shelf.arrived.lock().expect("no holder of this lock can panic");
        *arrived = (arrived.0 + 1, arrived.1.wrapping_add(digest));
        page
    }

    /// The caller cannot handle an error, and must not continue without the records. So a leaf that is damaged in two reads
    /// ends the process.
    #[cold]
    fn page(&self) -> &Page {
        self.page.get_or_init(|| {
            let fetch = self.shelf.fetch.as_ref().expect("the leaf was read before its table was used");
            self.shelf.blocking_reads.fetch_add(1, Ordering::Relaxed);
            let read = || self.unpack(&fetch.read(self.home), &mut Unpacker::default());
            match read().or_else(|_| read()) {
                Ok(unpacked) => self.count(unpacked),
                Err(why) => {
                    fetch.give_up(&why);
                    panic!("the checkpoint is damaged: {why}");
                }
            }
        })
    }
}
