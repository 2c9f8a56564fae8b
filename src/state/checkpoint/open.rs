//! Turns a checkpoint into tables and trails. The caller performs the reads, in any order and many at a time.
//!
//! The index alone yields the inner nodes of all tables. The leaves of tables that have notes can stay on disk.

use std::collections::BTreeMap;

use quorate_base::planted::{self, Bug};
use quorate_base::sum::hash64;

use super::index::{self, Entry, MALFORMED};
use super::ledger::Usage;
use super::manifest::{Manifest, Part};
use super::runs::{Next, Runs};
use super::{Damaged, Ledger, PartId, Read, Reading, Tag, span_of};
use crate::snapshot::{Loaded, TRAIL};
use crate::table::{Builder, FIRST, KEY_MAX, Skeleton, Unpacker, Want, Wants};
use crate::{Table, Trail};

/// Records of the index that one slice of work merges.
const MERGES: usize = 4000;

const NO_STRIP: Damaged = Damaged::Shape("it refers to a strip that it does not list");

/// What the opening does with the leaves of tables that have notes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Leaves {
    /// They stay on disk.
    Leave,
    /// They are read and checked, and stay on disk.
    Check,
    Load,
}

/// A checkpoint that is ready for use. Its tables must be shelved before a leaf that is away is read.
pub struct Opened {
    /// Sorted by realm and place.
    pub parts: Vec<(u8, u8, Loaded)>,
    pub ledger: Ledger,
}

pub struct Opening {
    manifest: Manifest,
    /// The runs while they are read, and afterwards for the ledger.
    runs: Runs,
    missing_pieces: usize,
    merging: Option<Runs>,
    is_merged: bool,
    /// The number of blocks that were requested, and that the trails have. Others have arrived before their turn.
    asked_blocks: usize,
    blocks: usize,
    early: BTreeMap<usize, Vec<u8>>,
    trails: BTreeMap<PartId, Trail>,
    growing: Growing,
    /// Once the index is merged: one for each part of the manifest.
    tables: Vec<Table>,
    /// The leaves that are being read, by the position of their strip.
    groups: BTreeMap<usize, Wants>,
    unpacker: Unpacker,
}

/// What is built from the entries of the index.
struct Growing {
    /// One for each part of the manifest, with its notes and the sum of its checks.
    all: Vec<(Part, Skeleton, Builder, u64)>,
    at: usize,
    /// The key of the previous entry, if its leaf has no other key.
    only: Vec<u8>,
    key: Vec<u8>,
    usage: Usage,
    leaves: Leaves,
    /// By the position of their strip: the leaves to read before the state is used.
    needed: Vec<Wants>,
}

impl Opening {
    /// `strips`: the sorted numbers of the checkpoint's strips.
    pub fn new(
        manifest: &[u8],
        strip_bytes: u64,
        strips: impl Iterator<Item = u64>,
        leaves: Leaves,
    ) -> Result<Opening, Damaged> {
        let manifest = Manifest::decode(manifest)?;
        let mut usage = Usage::new(strip_bytes, strips.map(|number| (number, 0)).collect());
        for home in manifest.pieces().chain(manifest.blocks.iter().map(|block| block.home)) {
            usage.add(home).ok_or(NO_STRIP)?;
        }
        let growing = Growing {
            all: manifest.parts.iter().map(|part| (*part, Skeleton::default(), Builder::new(), 0)).collect(),
            at: 0,
            only: Vec::new(),
            key: Vec::new(),
            needed: vec![Vec::new(); usage.strips.len()],
            leaves,
            usage,
        };
        Ok(Opening {
            runs: Runs::new(&manifest.runs),
            missing_pieces: manifest.pieces().count(),
            manifest,
            merging: None,
            is_merged: false,
            asked_blocks: 0,
            blocks: 0,
            early: BTreeMap::new(),
            trails: BTreeMap::new(),
            growing,
            tables: Vec::new(),
            groups: BTreeMap::new(),
            unpacker: Unpacker::default(),
        })
    }

    fn take_block(&mut self, nth: usize, bytes: &[u8]) -> Result<(), Damaged> {
        self.manifest.blocks[nth].home.compare(hash64(bytes))?;
        self.early.insert(nth, bytes.to_vec());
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

    fn take_leaves(&mut self, strip: usize, at: u64, bytes: &[u8]) -> Result<(), Damaged> {
        let group = self.groups.get_mut(&strip).expect("a group stays until its leaves have arrived");
        while let Some(&Want { id, away }) = group.last() {
            let nth = self.manifest.parts.partition_point(|part| part.id < id);
            let bytes = away.home.within(at, bytes);
            if self.manifest.parts[nth].has_notes && self.growing.leaves == Leaves::Check {
                self.unpacker.check(away, bytes)?;
            } else if !self.tables[nth].bring(away, self.unpacker.unpack(away, bytes)?, &mut self.growing.key)
            {
                return Err(Damaged::Shape("a leaf differs from its entry in the index"));
            }
            group.pop();
        }
        self.groups.remove(&strip);
        Ok(())
    }

    /// Whether `work` has something to do.
    pub fn has_work(&self) -> bool {
        !self.is_merged && self.missing_pieces == 0
    }

    /// Builds some inner nodes.
    pub fn work(&mut self) -> Result<(), Damaged> {
        let runs = self.merging.get_or_insert_with(|| self.runs.clone());
        for _ in 0..MERGES {
            let Next::Entry = runs.advance()? else { return self.finish_tables() };
            let (key, value) = runs.entry();
            self.growing.push(key, value)?;
        }
        Ok(())
    }

    fn finish_tables(&mut self) -> Result<(), Damaged> {
        for (part, skeleton, notes, sum) in std::mem::take(&mut self.growing.all) {
            let kept = if planted::is(Bug::DigestAnew) { 0 } else { part.digest };
            let mut table =
                skeleton.finish(part.id, part.bytes, kept, part.has_notes.then(|| notes.finish()));
            if part.id[1] != TRAIL && (table.len(), sum) != (part.count, part.digest as u64) {
                return Err(Damaged::Shape("its leaves do not match the digests of their tables"));
            }
            table.begin_generation(FIRST + 1, None);
            self.tables.push(table);
        }
        self.is_merged = true;
        Ok(())
    }

    /// Whether `finish` may be called. Ask after `next_read` has returned `None`.
    pub fn is_ready(&self) -> bool {
        let has_leaves = self.groups.is_empty() && self.growing.needed.is_empty();
        self.is_merged && has_leaves && self.blocks == self.manifest.blocks.len()
    }

    pub fn finish(mut self) -> Result<Opened, Damaged> {
        let usage = self.growing.usage;
        if usage.strips.iter().any(|(_, used)| *used == 0) {
            return Err(Damaged::Shape("it lists a strip that it does not use"));
        }
        let (mut parts, mut saved) = (Vec::new(), BTreeMap::new());
        for (part, table) in self.manifest.parts.iter().zip(self.tables) {
            let [realm, place] = part.id;
            if place == TRAIL {
                let trail = self.trails.remove(&part.id).unwrap_or_default();
                if (trail.len(), trail.digest()) != (part.count, part.digest) {
                    return Err(Damaged::Shape("its history differs from the manifest"));
                }
                parts.push((realm, place, Loaded::Trail(trail)));
            } else {
                saved.insert(part.id, FIRST);
                parts.push((realm, place, Loaded::Table(table)));
            }
        }
        let empty = Ledger::new(usage.strip_bytes);
        let unloaded = Some(Box::new((self.runs, Builder::new())));
        let ledger =
            Ledger { unloaded, generation: FIRST + 1, saved, manifest: self.manifest, usage, ..empty };
        Ok(Opened { parts, ledger })
    }
}

impl Reading for Opening {
    fn next_read(&mut self) -> Option<Read> {
        if let Some(read) = self.runs.next_read(usize::MAX) {
            return Some(read);
        }
        if let Some(block) = self.manifest.blocks.get(self.asked_blocks) {
            self.asked_blocks += 1;
            return Some(block.home.read(Tag::Block(self.asked_blocks - 1)));
        }
        let needed = &mut self.growing.needed;
        let group =
            std::iter::from_fn(|| self.is_merged.then(|| needed.pop())?).find(|group| !group.is_empty())?;
        let ((at, len), strip) = (span_of(&group), needed.len());
        self.groups.insert(strip, group);
        Some(Read { at, len, tag: Tag::Leaves(strip as u64, 0) })
    }

    fn take(&mut self, read: &Read, bytes: &[u8]) -> Result<(), Damaged> {
        match read.tag {
            Tag::Piece(run, nth) => self.runs.take(run, nth, bytes).map(|()| self.missing_pieces -= 1),
            Tag::Block(nth) => self.take_block(nth, bytes),
            Tag::Leaves(strip, _) => self.take_leaves(strip as usize, read.at, bytes),
        }
    }
}

impl Growing {
    #[inline]
    fn push(&mut self, whole: &[u8], value: &[u8]) -> Result<(), Damaged> {
        let (&id, key) =
            whole.split_first_chunk::<2>().filter(|(_, key)| key.len() <= KEY_MAX).ok_or(MALFORMED)?;
        let Entry { away, mut notes, .. } = Entry::open(value).ok_or(MALFORMED)?;
        while self.all.get(self.at).ok_or(MALFORMED)?.0.id != id {
            self.at += 1;
            self.only.clear();
        }
        let (part, skeleton, noted, sum) = &mut self.all[self.at];
        let strip = self.usage.add(away.home).ok_or(NO_STRIP)?;
        if !part.has_notes || self.leaves != Leaves::Leave {
            self.needed[strip].push(Want { id, away });
        }
        *sum = sum.wrapping_add(away.home.check);
        // A shorter separator is enough if the previous leaf's last key is known.
        let length = if self.only.is_empty() { key.len() } else { index::shared(&self.only, key) + 1 };
        skeleton.push(&key[..length], away);
        self.only.clear();
        self.only.extend_from_slice(if away.records == 1 { key } else { &[] });
        while !notes.is_empty() {
            let value = index::unpack(&mut notes, &mut self.key).ok_or(MALFORMED)?;
            noted.push(&self.key, value).map_err(|_| MALFORMED)?;
        }
        Ok(())
    }
}
