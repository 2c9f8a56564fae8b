//! A leaf as its parent holds it: a page in memory, or the place of that page in a checkpoint.

use std::sync::atomic::{AtomicBool, Ordering};

use super::changes::FIRST;
use super::page::{self, Page, View};
use crate::checkpoint::{Home, PartId};

#[derive(Clone)]
pub(super) enum Leaf {
    Here(Resident),
    Away(Away),
}

// A large state has tens of millions of them.
const _: () = assert!(size_of::<Leaf>() <= 32);

/// A leaf in memory.
pub(super) struct Resident {
    pub page: Page,
    /// The generation in which the leaf was last changed.
    pub generation: u32,
    /// The generation in which it was created, or has last lost its first key.
    pub renamed: u32,
    /// A command or query has named it since eviction last passed it.
    pub is_used: AtomicBool,
}

/// A leaf that is on disk only. It has not changed since the newest checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Away {
    pub home: Home,
    pub records: u32,
}

/// A leaf that has to be read, and its table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Want {
    pub id: PartId,
    pub away: Away,
}

/// Leaves that a command or query will need, and that are not in memory.
pub type Wants = Vec<Want>;

impl Want {
    /// The leaf's position in the stream, which identifies it.
    pub fn at(&self) -> u64 {
        self.away.home.at
    }
}

impl Clone for Resident {
    fn clone(&self) -> Resident {
        let is_used = self.is_used.load(Ordering::Relaxed).into();
        Resident { page: self.page.clone(), is_used, ..*self }
    }
}

impl Leaf {
    pub fn new(page: Page, generation: u32) -> Leaf {
        Leaf::Here(Resident { page, generation, renamed: generation, is_used: true.into() })
    }

    pub fn empty() -> Leaf {
        Leaf::new(page::empty(), FIRST)
    }

    #[inline]
    pub fn resident(&self) -> Option<&Resident> {
        match self {
            Leaf::Here(resident) => Some(resident),
            Leaf::Away(_) => None,
        }
    }

    /// The page, unless it is away.
    #[inline]
    pub fn here(&self) -> Option<&Page> {
        self.resident().map(|resident| &resident.page)
    }

    /// The approximate size of the page, without a read.
    pub fn bytes(&self) -> usize {
        match self {
            Leaf::Here(resident) => resident.page.len(),
            Leaf::Away(away) => away.home.len as usize,
        }
    }

    /// The number of records, without a read.
    pub fn records(&self) -> usize {
        match self {
            Leaf::Here(resident) => View(&resident.page).count(),
            Leaf::Away(away) => away.records as usize,
        }
    }
}
