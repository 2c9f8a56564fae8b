//! Makes the parts of a difference from a checkpoint on disk. The state in memory plays no part in it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use quorate_base::sum::hash64;

use super::Item;
use crate::checkpoint::index::{Entry, MALFORMED};
use crate::checkpoint::manifest::Manifest;
use crate::checkpoint::runs::{AHEAD, Next, Runs};
use crate::checkpoint::{Damaged, Home, PartId, Read, Reading, Tag};
use crate::table::{Away, Unpacker};

/// Entries of the index that one slice of work visits.
const VISITS: usize = 4096;

/// The parts depend only on the checkpoint and on `since`. So a new `Giving` can continue where another one has ended.
pub struct Giving {
    manifest: Manifest,
    since: u64,
    /// A part ends at this size, or after a quarter as many entries: the receiver must see progress.
    part_bytes: usize,
    runs: Runs,
    /// A piece of the index is missing.
    waits: bool,
    /// The table in which the last item has begun a range to keep.
    keeps: Option<PartId>,
    /// The number of blocks that were planned; `None` while leaves are planned.
    blocks: Option<usize>,
    is_ended: bool,
    /// The part that is being planned, its number, and the entries that were visited for it.
    open: Plan,
    number: u64,
    visited: usize,
    wanted: BTreeSet<u64>,
    /// Parts that wait for their reads.
    planned: BTreeMap<u64, Plan>,
    reads: VecDeque<Read>,
    zeros: Vec<u8>,
    unpacker: Unpacker,
}

#[derive(Default)]
struct Plan {
    bytes: Vec<u8>,
    /// The places in `bytes` that reads have to fill. A block has no records.
    holes: Vec<(Away, usize)>,
    reads: usize,
}

impl Giving {
    pub fn new(manifest: &[u8], strip_bytes: u64, since: u64) -> Result<Giving, Damaged> {
        let (manifest, mut open) = (Manifest::decode(manifest)?, Plan::default());
        Item::Head(&Manifest { parts: manifest.parts.clone(), ..Manifest::default() }.encode())
            .write(&mut open.bytes);
        Ok(Giving {
            runs: Runs::new(&manifest.runs),
            manifest,
            since,
            part_bytes: strip_bytes as usize,
            waits: false,
            keeps: None,
            blocks: None,
            is_ended: false,
            open,
            number: 0,
            visited: 0,
            wanted: BTreeSet::new(),
            planned: BTreeMap::new(),
            reads: VecDeque::new(),
            zeros: Vec::new(),
            unpacker: Unpacker::default(),
        })
    }

    /// Asks for a part. Returns false if that part is behind this `Giving`.
    pub fn want(&mut self, number: u64) -> bool {
        if number >= self.number {
            self.wanted.insert(number);
        }
        number >= self.number || self.planned.contains_key(&number)
    }

    /// The number of parts that were asked for and not returned yet.
    pub fn owed(&self) -> usize {
        self.wanted.len() + self.planned.len()
    }

    /// Whether `work` has something to do.
    pub fn has_work(&self) -> bool {
        !self.wanted.is_empty() && !self.waits && !self.is_ended
    }

    /// Plans a slice of the next part.
    pub fn work(&mut self) -> Result<(), Damaged> {
        for _ in 0..VISITS {
            match self.blocks {
                None => self.plan_leaf()?,
                Some(nth) => self.plan_block(nth),
            }
            if self.waits {
                break;
            }
            if self.open.bytes.len() >= self.part_bytes
                || 4 * self.visited >= self.part_bytes
                || self.is_ended
            {
                self.close();
                break;
            }
        }
        Ok(())
    }

    fn plan_leaf(&mut self) -> Result<(), Damaged> {
        match self.runs.advance()? {
            Next::Wait => self.waits = true,
            Next::End => self.blocks = Some(0),
            Next::Entry => {
                let (key, entry) = self.runs.entry();
                let (Entry { away, since, .. }, id) =
                    (Entry::open(entry).ok_or(MALFORMED)?, key.first_chunk());
                self.visited += 1;
                if since > self.since {
                    self.keeps = None;
                    self.zeros.resize(away.home.len as usize, 0);
                    self.open.push(&Item::Leaf { key, entry, bytes: &self.zeros }, away);
                } else if std::mem::replace(&mut self.keeps, id.copied()) != id.copied() {
                    Item::Keep(key).write(&mut self.open.bytes);
                }
            }
        }
        Ok(())
    }

    fn plan_block(&mut self, nth: usize) {
        self.blocks = Some(nth + 1);
        match self.manifest.blocks.get(nth) {
            Some(&block) if block.since > self.since => {
                self.zeros.resize(block.home.len as usize, 0);
                self.open.push(&Item::Block(block, &self.zeros), Away { home: block.home, records: 0 });
            }
            Some(&block) => Item::Block(block, &[]).write(&mut self.open.bytes),
            None => {
                Item::End.write(&mut self.open.bytes);
                self.is_ended = true;
            }
        }
    }

    /// Ends the open part. It is read only if it is wanted.
    fn close(&mut self) {
        let (mut plan, number) = (std::mem::take(&mut self.open), self.number);
        (self.number, self.visited) = (number + 1, 0);
        if !self.wanted.remove(&number) {
            return;
        }
        plan.holes.sort_unstable_by_key(|(away, _)| away.home.at);
        let mut first = 0;
        for run in plan.holes.chunk_by(|one, next| one.0.home.is_just_before(next.0.home)) {
            let (at, end) = (run[0].0.home.at, run[run.len() - 1].0.home.end());
            self.reads.push_back(Read { at, len: (end - at) as usize, tag: Tag::Leaves(number, first) });
            (first, plan.reads) = (first + run.len(), plan.reads + 1);
        }
        self.planned.insert(number, plan);
    }

    /// The next part that is complete, with its number.
    pub fn next_part(&mut self) -> Option<(u64, Vec<u8>)> {
        let (number, plan) =
            self.planned.first_entry().filter(|first| first.get().reads == 0)?.remove_entry();
        Some((number, plan.bytes))
    }
}

impl Plan {
    fn push(&mut self, item: &Item<'_>, away: Away) {
        item.write(&mut self.bytes);
        self.holes.push((away, self.bytes.len() - away.home.len as usize));
    }
}

impl Reading for Giving {
    fn next_read(&mut self) -> Option<Read> {
        self.runs.next_read(AHEAD).or_else(|| self.reads.pop_front())
    }

    fn take(&mut self, read: &Read, bytes: &[u8]) -> Result<(), Damaged> {
        let (number, first) = match read.tag {
            Tag::Piece(run, nth) => return self.runs.take(run, nth, bytes).map(|()| self.waits = false),
            Tag::Leaves(number, first) => (number, first),
            Tag::Block(_) => unreachable!("blocks are read like leaves"),
        };
        let plan = self.planned.get_mut(&number).expect("a part stays until its reads have completed");
        let is_read = |home: Home| home.at < read.at + read.len as u64;
        for &(away, offset) in plan.holes[first..].iter().take_while(|(away, _)| is_read(away.home)) {
            let bytes = away.home.within(read.at, bytes);
            match away.records {
                0 => away.home.compare(hash64(bytes))?,
                _ => drop(self.unpacker.check(away, bytes)?),
            }
            plan.bytes[offset..][..bytes.len()].copy_from_slice(bytes);
        }
        plan.reads -= 1;
        Ok(())
    }
}
