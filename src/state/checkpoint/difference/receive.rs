//! Writes a checkpoint from a peer's difference and this node's newest checkpoint, while the parts arrive.
//!
//! The receiver reads this node's index from the disk piece by piece, merges the peer's entries into it, and writes the result as
//! one run. So the receiver needs little memory for a state of any size. If a leaf of this node crosses the border of a kept
//! range, the receiver reads that leaf and keeps only the records inside the range.

use std::collections::{BTreeMap, VecDeque};

use quorate_base::Block;
use quorate_base::sum::hash64;

use super::{Item, MALFORMED};
use crate::checkpoint::index::{self, Entry, PIECE, Packer};
use crate::checkpoint::ledger::Usage;
use crate::checkpoint::manifest::{Manifest, TrailBlock};
use crate::checkpoint::runs::{AHEAD, Next, Runs};
use crate::checkpoint::stream::Appender;
use crate::checkpoint::{Damaged, Ledger, PartId, Read, Reading, Tag, split_key};
use crate::snapshot::TRAIL;
use crate::table::{Away, Unpacker};

/// Items and own entries that one slice of work handles.
const STEPS: usize = 1024;
/// Entries that may wait for leaves that are being cut.
const QUEUE_MAX: usize = 1024;

const DIFFERS: Damaged = Damaged::Shape("the difference does not fit this node's checkpoint");

/// The result of a slice of work.
#[derive(Debug)]
pub enum Receipt {
    More,
    /// A part is used up, so another may be requested.
    Taken,
    Strip(u64, Block),
    /// Like `Step::Done`.
    Done {
        manifest: Vec<u8>,
        strips: Vec<u64>,
    },
}

pub struct Receiving {
    parts: VecDeque<Vec<u8>>,
    /// The offset of the next item in the first part.
    offset: usize,
    own: Own,
    /// The key from which own records are kept, until the next item says where that ends.
    keep: Option<Vec<u8>>,
    /// The entries of the new index in order, and the number of the first one.
    queue: VecDeque<Slot>,
    first: u64,
    reads: VecDeque<Read>,
    /// Nothing can be done until a read completes.
    waits: bool,
    is_ended: bool,
    manifest: Manifest,
    /// By table: the records and the sum of the checks so far.
    sums: BTreeMap<PartId, (u64, u64)>,
    stream: Appender,
    packer: Packer,
    last: Vec<u8>,
    unpacker: Unpacker,
}

/// A position in the own index.
struct Own {
    runs: Runs,
    /// The next two entries, as keys and values.
    entries: VecDeque<(Vec<u8>, Vec<u8>)>,
    blocks: Vec<TrailBlock>,
}

enum Slot {
    Ready(Vec<u8>, Vec<u8>),
    /// The records of an own leaf from `from` on and below `end`. The leaf is being read.
    Cut {
        entry: Vec<u8>,
        from: Vec<u8>,
        end: Vec<u8>,
    },
    /// It had none in that range.
    Empty,
}

/// The least key of the index behind the table of this key.
fn table_end(key: &[u8]) -> Vec<u8> {
    u16::from_be_bytes(split_key(key).0).saturating_add(1).to_be_bytes().to_vec()
}

impl Receiving {
    /// Builds on the newest checkpoint of this ledger. A new ledger has none, and needs the whole state.
    pub fn new(ledger: &Ledger) -> Receiving {
        let Manifest { next_strip, blocks, runs, .. } = &ledger.manifest;
        let unused = ledger.usage.strips.iter().map(|(number, _)| (*number, 0)).collect();
        Receiving {
            parts: VecDeque::new(),
            offset: 0,
            own: Own { runs: Runs::new(runs), entries: VecDeque::new(), blocks: blocks.clone() },
            keep: None,
            queue: VecDeque::new(),
            first: 0,
            reads: VecDeque::new(),
            waits: false,
            is_ended: false,
            manifest: Manifest { runs: vec![Vec::new()], ..Manifest::default() },
            sums: BTreeMap::new(),
            stream: Appender::new(Usage::new(ledger.usage.strip_bytes, unused), *next_strip),
            packer: Packer::default(),
            last: Vec::new(),
            unpacker: Unpacker::default(),
        }
    }

    /// Takes the next part.
    pub fn push(&mut self, part: Vec<u8>) {
        self.parts.push_back(part);
    }

    /// The number of parts that are not used up.
    pub fn queued(&self) -> usize {
        self.parts.len()
    }

    /// Whether all parts are used up, and more are needed.
    pub fn is_starved(&self) -> bool {
        self.parts.is_empty() && !self.is_ended
    }

    /// Whether `step` has something to do.
    pub fn has_work(&self) -> bool {
        !self.stream.full.is_empty() || !self.waits && (self.is_ended || !self.parts.is_empty())
    }

    /// Does a slice of work. Must not be called again after `Done` or an error.
    pub fn step(&mut self) -> Result<Receipt, Damaged> {
        for _ in 0..STEPS {
            if let Some((number, block)) = self.stream.full.pop_front() {
                return Ok(Receipt::Strip(number, block));
            }
            if !self.has_work() {
                break;
            }
            if let Some(Slot::Ready(..) | Slot::Empty) = self.queue.front() {
                self.first += 1;
                if let Some(Slot::Ready(key, value)) = self.queue.pop_front() {
                    self.add_entry(&key, &value)?;
                }
            } else if self.queue.len() >= QUEUE_MAX || self.is_ended && !self.queue.is_empty() {
                self.waits = true;
            } else if self.is_ended {
                self.end_piece();
                self.stream.close_strip();
                if self.stream.full.is_empty() {
                    return self.finish();
                }
            } else if self.offset == self.parts[0].len() {
                self.parts.pop_front();
                self.offset = 0;
                return Ok(Receipt::Taken);
            } else {
                let part = std::mem::take(&mut self.parts[0]);
                let taken = self.take_item(&part);
                self.parts[0] = part;
                taken?;
            }
        }
        Ok(Receipt::More)
    }

    /// Handles the next item, or one own entry of the kept range that the item ends.
    fn take_item(&mut self, part: &[u8]) -> Result<(), Damaged> {
        let mut rest = &part[self.offset..];
        let item = Item::take(&mut rest).ok_or(MALFORMED)?;
        if let Some(from) = self.keep.take() {
            let end = match item {
                Item::Keep(key) | Item::Leaf { key, .. } if key[..2] == from[..2] => key.to_vec(),
                _ => table_end(&from),
            };
            self.keep = self.keep_next(&from, end)?.then_some(from);
            return Ok(());
        }
        self.offset = part.len() - rest.len();
        match item {
            Item::Head(manifest) => self.manifest.parts = Manifest::decode(manifest)?.parts,
            Item::Keep(key) => self.keep = Some(key.to_vec()),
            Item::Leaf { key, entry, bytes } => {
                let mut entry = Entry::open(entry).ok_or(MALFORMED)?;
                let records = self.unpacker.check(entry.away, bytes).map_err(|_| MALFORMED)?;
                if records[0].0 != *split_key(key).1 {
                    return Err(MALFORMED);
                }
                entry.away.home = self.stream.append(bytes, entry.away.home.check);
                self.queue.push_back(Slot::Ready(key.to_vec(), entry.to_vec()));
            }
            Item::Block(block, []) => {
                let is_same = |own: &&TrailBlock| {
                    (own.id, own.first, own.home.check) == (block.id, block.first, block.home.check)
                };
                let own = *self.own.blocks.iter().find(is_same).ok_or(DIFFERS)?;
                self.stream.usage.add(own.home).ok_or(DIFFERS)?;
                self.manifest.blocks.push(own);
            }
            Item::Block(block, bytes) => {
                block.home.compare(hash64(bytes)).map_err(|_| MALFORMED)?;
                let home = self.stream.append(bytes, block.home.check);
                self.manifest.blocks.push(TrailBlock { home, ..block });
            }
            Item::End => self.is_ended = true,
        }
        Ok(())
    }

    /// Handles the next own entry for the kept range from `from` to `end`. Returns false at the end of that range.
    fn keep_next(&mut self, from: &[u8], end: Vec<u8>) -> Result<bool, Damaged> {
        let Own { runs, entries, .. } = &mut self.own;
        while entries.len() < 2 {
            match runs.advance()? {
                Next::Entry => entries.push_back((runs.entry().0.to_vec(), runs.entry().1.to_vec())),
                Next::End => break,
                Next::Wait => {
                    self.waits = true;
                    return Ok(true);
                }
            }
        }
        let Some((key, value)) = entries.front().filter(|(key, _)| *key < end) else { return Ok(false) };
        let away = Entry::open(value).ok_or(index::MALFORMED)?.away;
        // All keys of the leaf are less than this one.
        let upper = match entries.get(1) {
            _ if away.records == 1 => [key, &[0][..]].concat(),
            Some((next, _)) if next[..2] == key[..2] => next.clone(),
            _ => table_end(key),
        };
        if &key[..] >= from && upper <= end {
            self.stream.usage.add(away.home).ok_or(DIFFERS)?;
            self.queue.extend(entries.pop_front().map(|(key, value)| Slot::Ready(key, value)));
            return Ok(true);
        }
        // A leaf that reaches beyond this range may also reach into the next one.
        let is_through = upper <= end;
        if &upper[..] > from {
            self.reads.push_back(away.home.read(Tag::Leaves(self.first + self.queue.len() as u64, 0)));
            self.queue.push_back(Slot::Cut { entry: value.clone(), from: from.to_vec(), end });
        }
        if is_through {
            entries.pop_front();
        }
        Ok(is_through)
    }

    /// Makes a leaf of those records of an own leaf that lie in a kept range.
    fn cut(&mut self, nth: usize, bytes: &[u8]) -> Result<(), Damaged> {
        let Slot::Cut { entry, from, end } = &self.queue[nth] else { unreachable!("a read is for a cut") };
        let (Entry { away, since, mut notes }, (id, from)) = (Entry::of(entry), split_key(from));
        let end = end.strip_prefix(&id);
        let mut records = self.unpacker.check(away, bytes)?;
        records.retain(|(key, _)| key.order(from).is_ge() && end.is_none_or(|end| key.order(end).is_lt()));
        let Some(image) = self.unpacker.pack(&records) else {
            self.queue[nth] = Slot::Empty;
            return Ok(());
        };
        let (mut kept, mut key, mut bytes) = (Packer::default(), Vec::new(), Vec::new());
        while let Some(note) = index::unpack(&mut notes, &mut key) {
            if &key[..] >= from && end.is_none_or(|end| &key[..] < end) {
                kept.push(&key, note);
            }
        }
        let check = image.write(&mut bytes);
        let away = Away { home: self.stream.append(&bytes, check), records: image.count() as u32 };
        let key = [&id, &image.first_key().to_vec()[..]].concat();
        self.queue[nth] = Slot::Ready(key, Entry { away, since, notes: &kept.bytes }.to_vec());
        Ok(())
    }

    fn add_entry(&mut self, key: &[u8], value: &[u8]) -> Result<(), Damaged> {
        if key <= &self.last[..] {
            return Err(MALFORMED);
        }
        key.clone_into(&mut self.last);
        let (away, sums) = (Entry::of(value).away, self.sums.entry(split_key(key).0).or_default());
        *sums = (sums.0 + u64::from(away.records), sums.1.wrapping_add(away.home.check));
        self.packer.push(key, value);
        if self.packer.bytes.len() >= PIECE {
            self.end_piece();
        }
        Ok(())
    }

    fn end_piece(&mut self) {
        if !self.packer.bytes.is_empty() {
            self.manifest.runs[0].push(self.stream.append(&self.packer.bytes, hash64(&self.packer.bytes)));
            self.packer.clear();
        }
    }

    /// Compares each table with the giver's.
    fn finish(&mut self) -> Result<Receipt, Damaged> {
        let mut tables = self.manifest.parts.iter().filter(|part| part.id[1] != TRAIL);
        let is_equal = tables
            .all(|part| self.sums.remove(&part.id).unwrap_or_default() == (part.count, part.digest as u64));
        if !is_equal || !self.sums.is_empty() {
            return Err(DIFFERS);
        }
        self.manifest.runs.retain(|run| !run.is_empty());
        self.manifest.next_strip = self.stream.next_strip;
        Ok(Receipt::Done { manifest: self.manifest.encode(), strips: self.stream.used_strips() })
    }
}

impl Reading for Receiving {
    fn next_read(&mut self) -> Option<Read> {
        self.own.runs.next_read(AHEAD).or_else(|| self.reads.pop_front())
    }

    fn take(&mut self, read: &Read, bytes: &[u8]) -> Result<(), Damaged> {
        self.waits = false;
        match read.tag {
            Tag::Piece(run, nth) => self.own.runs.take(run, nth, bytes),
            Tag::Leaves(number, _) => self.cut((number - self.first) as usize, bytes),
            Tag::Block(_) => unreachable!("own blocks are not read"),
        }
    }
}
