//! Turns a checkpoint into tables and trails. The caller performs the reads, in any order and many at a time.
//!
//! The index alone yields the inner nodes of all tables. With a [`Fetch`], the leaves of tables that have notes stay on disk.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Weak};

use quorate_base::Block;
use quorate_base::planted::{self, Bug};
use quorate_base::sum::hash64;

use super::index::{self, Entry, MALFORMED, Merge};
use super::ledger::Usage;
use super::manifest::{Manifest, Part};
use super::missing::{Buckets, Group, Missing};
use super::{Damaged, Fetch, Home, Ledger, PartId};
use crate::Trail;
use crate::snapshot::{Loaded, TRAIL};
use crate::table::{Away, Builder, FIRST, KEY_MAX, Shelf, Skeleton, Unpacker};

/// Records of the index that one slice of work merges.
const MERGES: usize = 4000;

const NO_STRIP: Damaged = Damaged::Shape("it refers to a strip that it does not list");

/// A read that the opening needs.
pub struct Job(Task);

enum Task {
    /// A piece of the index, by run and position.
    Piece(usize, usize, Home),
    /// A block of a trail, by its position in the manifest.
    Block(usize, Home),
    Leaves(Group),
}

impl Job {
    /// The position and the length of the range of the stream to read.
    pub fn span(&self) -> (u64, usize) {
        match &self.0 {
            Task::Piece(_, _, home) | Task::Block(_, home) => (home.at, home.len as usize),
            Task::Leaves(group) => group.span(),
        }
    }
}

/// A checkpoint that is ready for use.
pub struct Opened {
    /// Sorted by realm and place.
    pub parts: Vec<(u8, u8, Loaded)>,
    /// `None` for a peer's checkpoint.
    pub ledger: Option<Ledger>,
    pub missing: Missing,
}

pub struct Opening {
    manifest: Manifest,
    jobs: VecDeque<Task>,
    in_flight: usize,
    /// The pieces of the index that have arrived.
    pieces: BTreeMap<(usize, usize), Block>,
    /// The number of blocks that the trails have, and the blocks that have arrived before their turn.
    blocks: usize,
    early: BTreeMap<usize, Block>,
    trails: BTreeMap<PartId, Trail>,
    merge: Option<Merge>,
    is_merged: bool,
    is_own: bool,
    /// For the ledger: the runs once more.
    again: Option<Merge>,
    tables: Tables,
    unpacker: Unpacker,
}

/// What is built from the entries of the index.
struct Tables {
    /// One for each part of the manifest, with its notes.
    all: Vec<(Part, Skeleton, Builder)>,
    at: usize,
    /// The key of the previous entry, if its leaf has no other key.
    only: Vec<u8>,
    note: Vec<u8>,
    shelf: Arc<Shelf>,
    leaves: u64,
    usage: Usage,
    /// The leaves that are needed before the state is used.
    needed: Buckets,
    /// The others, each with the position of its strip.
    unsorted: Vec<(usize, Weak<Away>)>,
}

impl Opening {
    /// `strips`: the sorted numbers of the checkpoint's strips. `is_own`: they are on this node's disk, so that the next
    /// checkpoint can build on them.
    pub fn new(
        manifest: &[u8],
        strip_bytes: u64,
        strips: impl Iterator<Item = u64>,
        is_own: bool,
        fetch: Option<Box<dyn Fetch>>,
    ) -> Result<Opening, Damaged> {
        let manifest = Manifest::decode(manifest).ok_or(Damaged::Shape("its manifest is malformed"))?;
        let mut usage = Usage::new(strip_bytes, strips.map(|number| (number, 0)).collect());
        for home in manifest.pieces().chain(manifest.blocks.iter().map(|block| block.home)) {
            usage.add(home).ok_or(NO_STRIP)?;
        }
        let mut jobs = VecDeque::new();
        for (run, pieces) in manifest.runs.iter().enumerate() {
            jobs.extend(pieces.iter().enumerate().map(|(at, home)| Task::Piece(run, at, *home)));
        }
        jobs.extend(manifest.blocks.iter().enumerate().map(|(at, block)| Task::Block(at, block.home)));
        let tables = Tables {
            all: manifest.parts.iter().map(|part| (*part, Skeleton::default(), Builder::new())).collect(),
            at: 0,
            only: Vec::new(),
            note: Vec::new(),
            shelf: Arc::new(Shelf { fetch, arrived: Default::default(), blocking_reads: Default::default() }),
            leaves: 0,
            needed: vec![Vec::new(); usage.strips.len()],
            unsorted: Vec::new(),
            usage,
        };
        Ok(Opening {
            manifest,
            jobs,
            in_flight: 0,
            pieces: BTreeMap::new(),
            blocks: 0,
            early: BTreeMap::new(),
            trails: BTreeMap::new(),
            merge: None,
            is_merged: false,
            is_own,
            again: None,
            tables,
            unpacker: Unpacker::default(),
        })
    }

    /// The next read that can start now.
    pub fn next_job(&mut self) -> Option<Job> {
        let leaves = || self.is_merged.then(|| Group::next(&mut self.tables.needed))?.map(Task::Leaves);
        let task = self.jobs.pop_front().or_else(leaves)?;
        self.in_flight += 1;
        Some(Job(task))
    }

    /// Takes the bytes of a read. After `Damaged::Check`, the caller may repeat the read.
    pub fn take(&mut self, job: &Job, block: Block) -> Result<(), Damaged> {
        match &job.0 {
            Task::Piece(_, _, home) | Task::Block(_, home) if hash64(&block) != home.check => {
                return Err(Damaged::Check { at: home.at });
            }
            Task::Piece(run, at, _) => drop(self.pieces.insert((*run, *at), block)),
            Task::Block(at, _) => drop(self.early.insert(*at, block)),
            Task::Leaves(group) => group.bring(&block, &mut self.unpacker)?,
        }
        self.in_flight -= 1;
        while let Some(bytes) = self.early.remove(&self.blocks) {
            let block = self.manifest.blocks[self.blocks];
            self.blocks += 1;
            let trail = self.trails.entry(block.id).or_default();
            let parts = bytes.split_at_checked((block.entries as usize).saturating_mul(4));
            let loaded =
                parts.and_then(|(ends, bytes)| trail.load(block.first, ends.as_chunks().0, bytes).ok());
            loaded.ok_or(Damaged::Shape("a block of its history is malformed"))?;
        }
        Ok(())
    }

    /// Whether `work` has something to do.
    pub fn has_work(&self) -> bool {
        let expected = || self.manifest.runs.iter().map(Vec::len).sum::<usize>();
        !self.is_merged && (self.merge.is_some() || self.pieces.len() == expected())
    }

    /// Builds some inner nodes.
    pub fn work(&mut self) -> Result<(), Damaged> {
        let merge = match &mut self.merge {
            Some(merge) => merge,
            None => {
                let mut runs = vec![VecDeque::new(); self.manifest.runs.len()];
                std::mem::take(&mut self.pieces)
                    .into_iter()
                    .for_each(|((run, _), piece)| runs[run].push_back(piece));
                self.again = self.is_own.then(|| Merge::new(runs.clone())).transpose()?;
                self.merge.insert(Merge::new(runs)?)
            }
        };
        self.is_merged = merge.run(MERGES, |key, value| self.tables.push(key, value))?;
        Ok(())
    }

    /// Whether `finish` may be called. Ask after `next_job` has returned `None`.
    pub fn is_ready(&self) -> bool {
        self.is_merged && self.in_flight == 0 && self.jobs.is_empty() && self.tables.needed.is_empty()
    }

    pub fn finish(mut self) -> Result<Opened, Damaged> {
        let Tables { all, shelf, leaves, usage, unsorted, .. } = self.tables;
        if usage.strips.iter().any(|(_, used)| *used == 0) {
            return Err(Damaged::Shape("it lists a strip that it does not use"));
        }
        let (mut parts, mut ids, mut digest) = (Vec::new(), Vec::new(), 0u128);
        for (part, skeleton, notes) in all {
            let [realm, place] = part.id;
            let (loaded, is_right) = if place == TRAIL {
                let trail = self.trails.remove(&part.id).unwrap_or_default();
                let is_right = (trail.len(), trail.digest()) == (part.count, part.digest);
                (Loaded::Trail(trail), is_right)
            } else {
                let kept = if planted::is(Bug::DigestAnew) { 0 } else { part.digest };
                let mut table = skeleton.finish(part.bytes, kept, part.has_notes.then(|| notes.finish()));
                if self.is_own {
                    table.begin_generation(FIRST + 1, None);
                }
                ids.push(part.id);
                digest = digest.wrapping_add(part.digest);
                let is_right = table.len() == part.count;
                (Loaded::Table(table), is_right)
            };
            if !is_right {
                return Err(Damaged::Shape("a table or the history differs from the manifest"));
            }
            parts.push((realm, place, loaded));
        }
        let ledger = self.again.map(|merge| Ledger {
            unloaded: Some(Box::new((merge, Builder::new()))),
            generation: FIRST + 1,
            saved: ids.iter().map(|id| (*id, FIRST)).collect(),
            manifest: self.manifest,
            usage: usage.clone(),
            ..Ledger::new(usage.strip_bytes)
        });
        let (unpacker, expected) = (self.unpacker, (leaves, digest));
        let buckets = vec![Vec::new(); usage.strips.len()];
        let missing =
            Missing { unsorted, buckets, shelf, unpacker, expected, unsettled: ids, from: Vec::new() };
        if missing.count() == 0 {
            missing.verify()?;
        }
        Ok(Opened { parts, ledger, missing })
    }
}

impl Tables {
    #[inline]
    fn push(&mut self, whole: &[u8], value: &[u8]) -> Result<(), Damaged> {
        let (id, key) =
            whole.split_first_chunk::<2>().filter(|(_, key)| key.len() <= KEY_MAX).ok_or(MALFORMED)?;
        let Entry { home, records, mut notes } = Entry::open(value).ok_or(MALFORMED)?;
        while self.all.get(self.at).ok_or(MALFORMED)?.0.id != *id {
            self.at += 1;
            self.only.clear();
        }
        let (part, skeleton, noted) = &mut self.all[self.at];
        let strip = self.usage.add(home).ok_or(NO_STRIP)?;
        let away = Arc::new(Away::new(home, records, self.shelf.clone()));
        match part.has_notes && self.shelf.fetch.is_some() {
            true => self.unsorted.push((strip, Arc::downgrade(&away))),
            false => self.needed[strip].push(Arc::downgrade(&away)),
        }
        // A shorter separator is enough if the previous leaf's last key is known.
        let length = if self.only.is_empty() { key.len() } else { index::shared(&self.only, key) + 1 };
        skeleton.push(&key[..length], away);
        self.only.clear();
        self.only.extend_from_slice(if records == 1 { key } else { &[] });
        self.leaves += 1;
        while !notes.is_empty() {
            let value = index::unpack(&mut notes, &mut self.note).ok_or(MALFORMED)?;
            noted.push(&self.note, value).map_err(|_| MALFORMED)?;
        }
        Ok(())
    }
}
