//! Writes a checkpoint in slices of work, while commands continue.
//!
//! It first plans: it collects the changed leaves, and drops the entries of leaves that are gone. It then appends to the stream:
//! the changed leaves, those that the cleaner takes from sparse strips, the new blocks of the trails, and a run of the index.
//! Nearly all work is in that second part, in step with the bytes written, because the caller can pace only by bytes.
//!
//! A checkpoint can be abandoned at any point. It changes the ledger's index in place, and keeps the former entries for that case.

mod plan;

use std::collections::VecDeque;
use std::ops::Bound;
use std::sync::Arc;

use quorate_base::Block;
use quorate_base::planted::{self, Bug};
use quorate_base::sum::hash64;

use super::index::{Entry, PIECE, Packer};
use super::ledger::{Ledger, Tour, Usage};
use super::manifest::{Manifest, Part, TrailBlock};
use super::stream::Appender;
use super::{Home, Note, PartId, Parts};
use crate::table::{Away, Image, KEYS_AHEAD, Wants};
use crate::{Table, trail};

/// A slice of work ends with the group that reaches so many leaves, or bytes.
const LEAVES: usize = 96;
const LEAF_BYTES: usize = 128 << 10;

/// The result of a slice of work.
#[derive(Debug)]
pub enum Step {
    More,
    /// Planning is over. The strips that follow take about this many bytes.
    Planned(u64),
    /// The cleaner needs these leaves. If the first value is true, nothing can be done until one of them has arrived.
    Wants(bool, Wants),
    /// The next strip, with its number.
    Strip(u64, Block),
    /// All strips were returned. The checkpoint consists of this manifest and these strips, both old and new.
    Done {
        manifest: Vec<u8>,
        strips: Vec<u64>,
    },
    /// A command has replaced a table before its leaves were collected. The checkpoint must be abandoned.
    Overtaken,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// At this position in the list of tables.
    Collect(usize),
    /// At this position in the ledger's stale keys.
    Retire(usize, usize),
    /// At this position in the list of tables, of which some are written completely.
    Replace(usize),
    /// The changed leaves, and then those that the cleaner adds.
    Leaves,
    Blocks,
    Index,
    Done,
}

pub struct Writing {
    phase: Phase,
    tables: Vec<(PartId, Option<Note>)>,
    /// The generation that this checkpoint has ended.
    generation: u32,
    /// The log index of the state.
    index: u64,
    manifest: Manifest,
    stream: Appender,
    tour: Option<Tour>,
    /// How many more entries the cleaner may visit, and how many more bytes it may move.
    quota: (usize, usize),
    /// The leaves to write. One that is only moved keeps the index of its last change.
    leaves: VecDeque<(PartId, Image, u64)>,
    /// The keys in the index of leaves that the cleaner moves once they are in memory.
    movers: VecDeque<Vec<u8>>,
    leaf_bytes: usize,
    blocks: VecDeque<(PartId, Arc<trail::Block>, u64)>,
    /// The changes of the index, for a run that is not whole.
    changes: Table,
    /// The former entries of the index: those that earlier slices have changed, and those of this slice.
    undo: Vec<Vec<u8>>,
    former: Packer,
    /// The new run replaces all earlier ones.
    is_whole: bool,
    /// The last key of the run so far.
    after: Vec<u8>,
    packer: Packer,
    key: Vec<u8>,
    scratch: Vec<u8>,
}

impl Writing {
    /// Begins a checkpoint of the current state, which is that at this log index. No command may be in progress. The cleaner
    /// tries to keep the strips in use within `room` bytes.
    pub fn begin(ledger: &mut Ledger, parts: &mut impl Parts, index: u64, room: u64) -> Writing {
        assert!(!ledger.is_merging() && !parts.is_busy(), "a checkpoint begins too early");
        let (tables, generation) = (parts.tables(), ledger.generation);
        ledger.generation += 1;
        let mut manifest = Manifest { parts: Vec::new(), ..ledger.manifest.clone() };
        let mut changed = 0;
        for &(id, note) in &tables {
            let table = parts.table(id);
            changed += table.changed().bytes;
            if table.generation() != generation {
                ledger.saved.remove(&id);
            }
            let saved = ledger.saved.get(&id).copied().unwrap_or(0);
            ledger.stale.push((id, table.begin_generation(ledger.generation, Some(saved))));
            let (count, bytes, digest) = (table.len(), table.bytes(), table.digest());
            manifest.parts.push(Part { id, has_notes: note.is_some(), count, bytes, digest });
        }
        let mut blocks = VecDeque::new();
        for (id, trail) in parts.trails() {
            let trail = trail.freeze();
            let (count, bytes, digest) = (trail.len(), trail.bytes(), trail.digest());
            manifest.parts.push(Part { id, has_notes: false, count, bytes, digest });
            blocks.extend(trail.map(|block| (id, block, index)));
        }
        manifest.parts.sort_by_key(|part| part.id);
        // A checkpoint that changes much makes a whole tour anyway, so it plans a new one.
        let tour = ledger.tour.clone().filter(|_| changed < ledger.bytes() / 8);
        Writing {
            phase: Phase::Collect(0),
            tables,
            generation,
            index,
            stream: Appender::new(
                Usage::new(ledger.usage.strip_bytes, ledger.usage.strips.clone()),
                manifest.next_strip,
            ),
            manifest,
            tour: tour.or_else(|| ledger.plan_tour(room, changed)),
            quota: (0, 0),
            leaves: VecDeque::new(),
            movers: VecDeque::new(),
            leaf_bytes: 0,
            blocks,
            changes: Table::new(),
            undo: Vec::new(),
            former: Packer::default(),
            is_whole: false,
            after: Vec::new(),
            packer: Packer::default(),
            key: Vec::new(),
            scratch: Vec::new(),
        }
    }

    /// Does a slice of work. Must not be called again after `Done` or `Overtaken`.
    pub fn step(&mut self, ledger: &mut Ledger, parts: &mut impl Parts) -> Step {
        if self.stream.full.is_empty() {
            match self.phase {
                Phase::Collect(at) => return self.collect(at, ledger, parts),
                Phase::Retire(list, at) => self.retire_stale(list, at, ledger),
                Phase::Replace(at) => return self.retire_replaced(at, ledger),
                Phase::Leaves if !self.leaves.is_empty() => self.write_leaves(ledger),
                Phase::Leaves => return self.clean(ledger, parts),
                Phase::Blocks => self.write_block(),
                Phase::Index => self.write_piece(ledger),
                Phase::Done => {
                    self.manifest.next_strip = self.stream.next_strip;
                    return Step::Done {
                        manifest: self.manifest.encode(),
                        strips: self.stream.used_strips(),
                    };
                }
            }
        }
        self.stream.full.pop_front().map_or(Step::More, |(number, block)| Step::Strip(number, block))
    }

    /// The checkpoint is durable. The next one builds on it.
    pub fn commit(self, ledger: &mut Ledger) {
        assert_eq!(self.phase, Phase::Done, "an unfinished checkpoint is committed");
        ledger.saved = self.tables.iter().map(|(id, _)| (*id, self.generation)).collect();
        ledger.stale.clear();
        let is_used =
            |number: &u64| self.stream.usage.strips.binary_search_by_key(number, |strip| strip.0).is_ok();
        ledger.damaged.retain(is_used);
        (ledger.manifest, ledger.usage, ledger.tour) = (self.manifest, self.stream.usage, self.tour);
    }

    /// The checkpoint has failed. The next one writes its leaves, too.
    pub fn abandon(self, ledger: &mut Ledger) {
        if planted::is(Bug::FreeWhenAbandoned) {
            let is_freed = |number| self.stream.usage.strips.contains(&(number, 0));
            ledger.usage.strips.retain(|strip| !is_freed(strip.0));
        }
        ledger.undo = self.undo;
    }

    /// Sets an entry of the index; an empty value removes it. A slice must set each key at most once, and then call `end_slice`.
    fn set_entry(&mut self, index: &mut Table, key: &[u8], value: &mut Vec<u8>) {
        let mut note = |old: Option<&[u8]>, value: &mut Vec<u8>| {
            self.former.push(key, old.unwrap_or_default());
            let Some(old) = old.map(Entry::of) else { return };
            self.stream.usage.remove(old.away.home);
            if planted::is(Bug::KeepOldNotes) || planted::is(Bug::KeepOldCount) {
                spoil(&old, value);
            }
        };
        if !value.is_empty() {
            index.put_over(crate::TableKey::in_index(key), value, note);
        } else if let Some(old) = index.get(key) {
            note(Some(old), value);
            index.remove(key);
        } else {
            return;
        }
        if !self.is_whole {
            self.changes.put(crate::TableKey::in_index(key), value);
        }
    }

    fn end_slice(&mut self) {
        self.undo.push(self.former.bytes.clone());
        self.former.clear();
    }

    /// Writes leaves in groups, so that the cache misses of a group overlap.
    fn write_leaves(&mut self, ledger: &mut Ledger) {
        let (mut keys, mut values): ([Vec<u8>; KEYS_AHEAD], [Vec<u8>; KEYS_AHEAD]) = Default::default();
        let (mut count, mut bytes) = (0, 0);
        while count < LEAVES && bytes < LEAF_BYTES && !self.leaves.is_empty() {
            let mut group = 0;
            while group < KEYS_AHEAD
                && bytes < LEAF_BYTES
                && let Some((id, image, since)) = self.leaves.pop_front()
            {
                self.leaves.get(1).inspect(|(_, later, _)| later.prefetch());
                self.write_leaf((id, since), &image, &mut keys[group], &mut values[group]);
                (group, bytes) = (group + 1, bytes + image.size());
            }
            ledger.index.foresee(&keys[..group]);
            for (key, value) in keys.iter().zip(&mut values).take(group) {
                self.set_entry(&mut ledger.index, key, value);
            }
            count += group;
        }
        self.end_slice();
    }

    /// Appends a leaf to the stream. `key` and `value` receive its entry.
    fn write_leaf(
        &mut self,
        (id, since): (PartId, u64),
        image: &Image,
        key: &mut Vec<u8>,
        value: &mut Vec<u8>,
    ) {
        self.scratch.clear();
        let check = image.write(&mut self.scratch);
        let away = Away { home: self.stream.append(&self.scratch, check), records: image.count() as u32 };
        let note = self.tables.iter().find(|table| table.0 == id).and_then(|table| table.1);
        self.packer.describe(id, image, note, key);
        value.clear();
        Entry { away, since, notes: &self.packer.bytes }.write(value);
    }

    fn write_block(&mut self) {
        let Some((id, block, since)) = self.blocks.pop_front() else {
            self.manifest.blocks.sort_by_key(|block| (block.id, block.first));
            self.manifest.runs.push(Vec::new());
            self.phase = Phase::Index;
            return;
        };
        self.scratch.clear();
        self.scratch.extend_from_slice(block.ends.as_flattened());
        self.scratch.extend_from_slice(&block.bytes);
        let home = self.append();
        self.manifest.blocks.push(TrailBlock {
            id,
            first: block.first,
            entries: block.ends.len() as u64,
            since,
            home,
        });
    }

    /// Writes the next piece of the run: the changes alone, or the whole index.
    fn write_piece(&mut self, ledger: &Ledger) {
        let entries = if self.is_whole { &ledger.index } else { &self.changes };
        self.packer.clear();
        for (key, value) in entries.ascend(Bound::Excluded(&self.after)) {
            key.copy_to(&mut self.key);
            self.packer.push(&self.key, value);
            if self.packer.bytes.len() >= PIECE {
                break;
            }
        }
        if self.packer.bytes.is_empty() {
            self.manifest.runs.retain(|run| !run.is_empty());
            self.stream.close_strip();
            self.phase = Phase::Done;
            return;
        }
        self.after.clone_from(&self.packer.key);
        std::mem::swap(&mut self.scratch, &mut self.packer.bytes);
        let home = self.append();
        self.manifest.runs.last_mut().expect("the run was begun").push(home);
    }

    /// Appends `scratch` to the stream.
    fn append(&mut self) -> Home {
        self.stream.append(&self.scratch, hash64(&self.scratch))
    }
}

/// For planted bugs: gives a new entry the notes or the count of the old one.
fn spoil(old: &Entry<'_>, value: &mut Vec<u8>) {
    let bytes = std::mem::take(value);
    match Entry::open(&bytes) {
        Some(new) if planted::is(Bug::KeepOldNotes) => Entry { notes: old.notes, ..new }.write(value),
        Some(new) => Entry { away: Away { records: old.away.records, ..new.away }, ..new }.write(value),
        None => {}
    }
}
