//! A node with two tables and a trail, models of them, and a disk.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use quorate_base::{Block, Rng};

use crate::checkpoint::*;
use crate::snapshot::{Loaded, TRAIL};
use crate::table::Wants;
use crate::trail::Turn;
use crate::{Table, Trail};

pub const STRIP: u64 = 4096;

pub type Model = BTreeMap<Vec<u8>, Vec<u8>>;

/// Two tables and a trail. The first table has notes: of the values that begin with 0.
#[derive(Default)]
pub struct State {
    pub tables: [Table; 2],
    pub trail: Trail,
}

impl Parts for State {
    fn tables(&self) -> Vec<(PartId, Option<Note>)> {
        vec![([0, 0], Some(|_, value| (value.first() == Some(&0)).then_some(1))), ([1, 0], None)]
    }

    fn table(&mut self, id: PartId) -> &mut Table {
        &mut self.tables[usize::from(id[0])]
    }

    fn trails(&self) -> Vec<(PartId, &Trail)> {
        vec![([0, TRAIL], &self.trail)]
    }

    fn is_busy(&self) -> bool {
        false
    }
}

/// The strips by number, and a count of blocking reads. It keeps only the strips of the newest checkpoint and of the next one.
#[derive(Clone, Default)]
pub struct Disk(pub BTreeMap<u64, Block>, pub Arc<AtomicU64>);

impl Disk {
    pub fn bytes(&self, at: u64, len: usize) -> Vec<u8> {
        let all: Vec<&[u8]> =
            (at / STRIP..(at + len as u64).div_ceil(STRIP)).map(|n| &self.0[&n][..]).collect();
        all.concat()[(at % STRIP) as usize..][..len].to_vec()
    }

    /// Performs all reads that can start now, the last one first.
    pub fn serve(&self, work: &mut impl Reading) -> Result<(), Damaged> {
        let reads: Vec<Read> = std::iter::from_fn(|| work.next_read()).collect();
        reads.iter().rev().try_for_each(|read| work.take(read, &self.bytes(read.at, read.len)))
    }
}

impl Fetch for Disk {
    fn read(&self, at: u64, len: usize) -> Vec<u8> {
        self.1.fetch_add(1, Ordering::Relaxed);
        self.bytes(at, len)
    }

    fn give_up(&self, _why: &Damaged) {}
}

pub struct Node {
    pub rng: Rng,
    pub state: State,
    pub models: [Model; 2],
    pub ledger: Ledger,
    pub disk: Disk,
    /// The manifest and the strips of the newest checkpoint.
    pub root: (Vec<u8>, Vec<u64>),
    pub written: u64,
    /// The log index of the newest checkpoint, and that of the state.
    pub saved: u64,
    pub index: u64,
    pub room: u64,
}

impl Node {
    pub fn new(seed: u64) -> Node {
        let (state, models, disk, root) = Default::default();
        Node {
            rng: Rng::new(seed),
            state,
            models,
            ledger: Ledger::new(STRIP),
            disk,
            root,
            written: 0,
            saved: 0,
            index: 0,
            room: u64::MAX,
        }
    }

    pub fn put(&mut self, table: usize, key: Vec<u8>, value: Vec<u8>) {
        self.index += 1;
        self.state.tables[table].put(crate::TableKey::new(&key).unwrap(), &value);
        self.models[table].insert(key, value);
    }

    /// Changes random records, and sometimes rolls a change back.
    pub fn change(&mut self, count: u64, space: u64, removes: f64) {
        for _ in 0..count {
            let (table, n) = (self.rng.below(2) as usize, self.rng.below(space));
            let key = [vec![b'k'; (n % 3 * 20) as usize], n.to_be_bytes()[5..].to_vec()].concat();
            let length = *self.rng.pick(&[0, 5, 40, 40, 40, 200, 200, 1100])
                << (7 * u32::from(self.rng.chance(0.001)));
            let value = vec![self.rng.below(8) as u8; length];
            if self.rng.chance(0.02) {
                let view = self.state.tables[table].view();
                self.state.tables[table].put(crate::TableKey::new(&key).unwrap(), &[1; 3000]);
                self.state.tables[table].roll_back(&view);
            } else if self.rng.chance(removes) {
                self.index += 1;
                assert_eq!(self.state.tables[table].remove(&key), self.models[table].remove(&key).is_some());
            } else {
                self.state.trail.push(None, Turn::Came, &[&value]);
                self.put(table, key, value);
            }
        }
        self.state.trail.let_go(self.state.trail.end().saturating_sub(3_000));
    }

    /// Writes a checkpoint, and calls `between` after each slice. If that returns false, abandons the checkpoint.
    pub fn save(&mut self, mut between: impl FnMut(&mut Node) -> bool) -> bool {
        while self.ledger.is_merging() {
            self.ledger.merge();
        }
        let index = self.index;
        let mut writing = Writing::begin(&mut self.ledger, &mut self.state, index, self.room);
        while between(self) {
            match writing.step(&mut self.ledger, &mut self.state) {
                Step::More | Step::Planned(_) => {}
                Step::Wants(_, wants) => _ = self.bring(wants),
                Step::Strip(number, block) => {
                    self.written += STRIP;
                    self.disk.0.insert(number, block);
                }
                Step::Done { manifest, strips } => {
                    writing.commit(&mut self.ledger);
                    self.keep(index, manifest, strips);
                    self.shelve();
                    return true;
                }
                Step::Overtaken => break,
            }
        }
        writing.abandon(&mut self.ledger);
        false
    }

    pub fn keep(&mut self, index: u64, manifest: Vec<u8>, strips: Vec<u64>) {
        self.disk.0.retain(|number, _| strips.binary_search(number).is_ok());
        (self.saved, self.root) = (index, (manifest, strips));
    }

    pub fn shelve(&mut self) {
        self.ledger.shelve(&mut self.state, &(Arc::new(self.disk.clone()) as Arc<dyn Fetch>));
    }

    /// Returns the leaves that are damaged.
    pub fn bring(&mut self, mut wants: Wants) -> Wants {
        wants.retain(|want| {
            let bytes = self.disk.bytes(want.at(), want.away.home.len as usize);
            Bringer::default().bring(&mut self.state, *want, want.at(), &bytes).is_err()
        });
        wants
    }

    /// Each lap evicts the unchanged leaves that were not used since the one before.
    pub fn evict(&mut self, laps: usize) {
        let mut hand = Hand::default();
        for _ in 0..laps * usize::from(self.ledger.has_index()) {
            while !self.ledger.evict(&mut hand, &mut self.state) {}
        }
    }

    /// Marks the leaves of damaged strips for the next checkpoint. Returns those that the disk cannot return.
    pub fn mend(&mut self) -> Vec<Suspect> {
        let mut suspects = Vec::new();
        while self.ledger.is_merging() {
            self.ledger.merge();
        }
        while self.ledger.is_searching() {
            self.ledger.search(&mut suspects);
        }
        suspects.retain(|suspect| !self.ledger.rewrite(&mut self.state, suspect));
        self.bring(suspects.iter().map(Suspect::want).collect());
        suspects.retain(|suspect| !self.ledger.rewrite(&mut self.state, suspect));
        suspects
    }

    /// Starts from the newest checkpoint, with its leaves on disk.
    pub fn restart(&mut self) {
        (self.state, self.ledger) = self.open(Leaves::Leave).unwrap();
        self.shelve();
    }

    pub fn open(&self, leaves: Leaves) -> Result<(State, Ledger), Damaged> {
        let mut opening = Opening::new(&self.root.0, STRIP, self.root.1.iter().copied(), leaves)?;
        while !opening.is_ready() {
            if opening.has_work() {
                opening.work()?;
            }
            self.disk.serve(&mut opening)?;
        }
        let Opened { parts, ledger } = opening.finish()?;
        let mut state = State::default();
        for (realm, _, part) in parts {
            match part {
                Loaded::Table(table) => state.tables[usize::from(realm)] = table,
                Loaded::Trail(trail) => state.trail = trail,
            }
        }
        Ok((state, ledger))
    }
}

pub fn records(table: &Table) -> Model {
    table.ascend(Bound::Unbounded).map(|(key, value)| (key.to_vec(), value.to_vec())).collect()
}
