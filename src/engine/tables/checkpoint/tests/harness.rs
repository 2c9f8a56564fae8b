//! A test node with two tables, a history, reference models of the tables, and an in-memory disk.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use quorate_base::ports::TempFile;
use quorate_base::{Block, Rng};

use crate::checkpoint::*;
use crate::history::ChangeKind;
use crate::snapshot::{HISTORY_TABLE, LoadedPart};
use crate::spill::{SpillHost, Spiller};
use crate::table::PrefetchSet;
use crate::{History, Table};

pub const EXTENT_BYTES: u64 = 4096;

pub type Model = BTreeMap<Vec<u8>, Vec<u8>>;

/// Two tables and a history. In the first table, each value that begins with a zero byte has that
/// byte as its summary (see `SummaryFn`).
#[derive(Default)]
pub struct State {
    pub tables: [Table; 2],
    pub history: History,
    pub omits_second_table: bool,
}

impl StateParts for State {
    fn tables(&self) -> Vec<(PartId, Option<SummaryFn>)> {
        let summary_fn: SummaryFn = |_, value| (value.first() == Some(&0)).then_some(1);
        let mut tables = vec![([0, 0], Some(summary_fn))];
        tables.extend((!self.omits_second_table).then_some(([1, 0], None)));
        tables
    }

    fn table(&mut self, id: PartId) -> &mut Table {
        &mut self.tables[usize::from(id[0])]
    }

    fn histories(&self) -> Vec<(PartId, &History)> {
        vec![([0, HISTORY_TABLE], &self.history)]
    }

    fn is_busy(&self) -> bool {
        false
    }
}

#[derive(Clone, Default)]
pub struct Disk {
    /// The extents of the newest checkpoint and of the checkpoint in progress, by number.
    pub extents: BTreeMap<u64, Block>,
    pub blocking_reads: Arc<AtomicU64>,
}

impl Disk {
    pub fn bytes(&self, offset: u64, len: usize) -> Vec<u8> {
        let extents: Vec<&[u8]> = (offset / EXTENT_BYTES
            ..(offset + len as u64).div_ceil(EXTENT_BYTES))
            .map(|n| &self.extents[&n][..])
            .collect();
        extents.concat()[(offset % EXTENT_BYTES) as usize..][..len].to_vec()
    }

    /// Performs all pending reads of `task`, in reverse order.
    pub fn serve_reads(&self, task: &mut impl ReadTask) -> Result<(), CorruptionError> {
        let reads: Vec<ReadRequest> = std::iter::from_fn(|| task.next_read()).collect();
        reads
            .iter()
            .rev()
            .try_for_each(|read| task.on_read(read, &self.bytes(read.offset, read.len)))
    }
}

impl LeafReader for Disk {
    fn read(&self, offset: u64, len: usize) -> Vec<u8> {
        self.blocking_reads.fetch_add(1, Ordering::Relaxed);
        self.bytes(offset, len)
    }

    fn on_fatal_damage(&self, _error: &CorruptionError) {}
}

/// Spilled leaves are read from here once a checkpoint has written them.
impl TempFile for Disk {
    fn append(&self, _: &[u8]) -> Option<u64> {
        None
    }

    fn read(&self, offset: u64, len: usize) -> Option<Vec<u8>> {
        Some(self.bytes(offset, len))
    }

    fn discard(&self, _: u64, _: usize) -> bool {
        false
    }
}

/// The temporary file of a node whose memory is always short.
#[derive(Default)]
pub struct SpillFile {
    /// The appends that are not discarded, by offset.
    regions: Mutex<BTreeMap<u64, Vec<u8>>>,
    len: AtomicU64,
    pub is_full: AtomicBool,
}

impl SpillFile {
    pub fn used_bytes(&self) -> usize {
        self.regions.lock().unwrap().values().map(Vec::len).sum()
    }
}

impl TempFile for SpillFile {
    fn append(&self, bytes: &[u8]) -> Option<u64> {
        if self.is_full.load(Ordering::Relaxed) {
            return None;
        }

        let offset = self.len.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        self.regions.lock().unwrap().insert(offset, bytes.to_vec());
        Some(offset)
    }

    fn read(&self, offset: u64, len: usize) -> Option<Vec<u8>> {
        let regions = self.regions.lock().unwrap();
        let (start, bytes) = regions.range(..=offset).next_back()?;
        Some(bytes.get((offset - start) as usize..)?.get(..len)?.to_vec())
    }

    fn discard(&self, offset: u64, _: usize) -> bool {
        self.regions.lock().unwrap().remove(&offset).is_some()
    }
}

impl SpillHost for Arc<SpillFile> {
    fn is_memory_short(&self) -> bool {
        true
    }

    fn create_file(&self) -> Option<Arc<dyn TempFile>> {
        Some(self.clone())
    }
}

pub struct Node {
    pub rng: Rng,
    pub state: State,
    pub models: [Model; 2],
    pub checkpoint: CheckpointIndex,
    pub saved_tables: SavedTables,
    pub disk: Disk,
    /// The manifest and the extent numbers of the newest checkpoint.
    pub manifest: Vec<u8>,
    pub extents: Vec<u64>,
    pub written_bytes: u64,
    pub checkpoint_log_index: u64,
    /// The log index of the in-memory state.
    pub index: u64,
    pub disk_limit: u64,
    pub spiller: Option<Arc<Spiller>>,
    pub spill_file: Arc<SpillFile>,
}

impl Node {
    pub fn new(seed: u64) -> Node {
        let (state, models, disk, manifest, extents) = Default::default();
        Node {
            rng: Rng::new(seed),
            state,
            models,
            checkpoint: CheckpointIndex::new(EXTENT_BYTES),
            saved_tables: SavedTables::default(),
            disk,
            manifest,
            extents,
            written_bytes: 0,
            checkpoint_log_index: 0,
            index: 0,
            disk_limit: u64::MAX,
            spiller: None,
            spill_file: Arc::default(),
        }
    }

    /// Makes the first table spill its changed leaves beyond `held_bytes_min`.
    pub fn enable_spilling(&mut self, held_bytes_min: u64) {
        let spiller = Arc::new(Spiller::new(Box::new(self.spill_file.clone()), held_bytes_min));
        self.state.tables[0].set_spiller(&spiller);
        self.spiller = Some(spiller);
    }

    /// Frees the spilled bytes whose copies lie before the end of extent `number`.
    fn free_copied_spills(&self, writer: &mut CheckpointWriter, number: u64) {
        let copies = writer.copied_spills();
        while let Some(copy) = copies.oldest()
            && copy.positions().end <= (number + 1) * EXTENT_BYTES
        {
            let extents = self.disk.extents.range(copy.positions().start / EXTENT_BYTES..);
            let extents = extents.map(|(number, block)| (*number, block.clone())).collect();
            copy.relocate(Arc::new(Disk { extents, ..Disk::default() }));
            copies.pop_oldest();
        }
    }

    pub fn put(&mut self, table: usize, key: Vec<u8>, value: Vec<u8>) {
        self.index += 1;
        self.state.tables[table].raw_put(crate::TableKey::new(&key).unwrap(), &value);
        self.models[table].insert(key, value);
    }

    /// Changes random records, and sometimes rolls a change back.
    pub fn mutate_randomly(&mut self, count: u64, key_space: u64, remove_rate: f64) {
        for _ in 0..count {
            let table = self.rng.below(2) as usize;
            let n = self.rng.below(key_space);
            let key = [vec![b'k'; (n % 3 * 20) as usize], n.to_be_bytes()[5..].to_vec()].concat();
            let length = *self.rng.pick(&[0, 5, 40, 40, 40, 200, 200, 1100])
                << (7 * u32::from(self.rng.chance(0.001)));
            let value = vec![self.rng.below(8) as u8; length];
            if self.rng.chance(0.02) {
                let view = self.state.tables[table].view();
                self.state.tables[table].raw_put(crate::TableKey::new(&key).unwrap(), &[1; 3000]);
                self.state.tables[table].roll_back(&view);
            } else if self.rng.chance(remove_rate) {
                self.index += 1;
                assert_eq!(
                    self.state.tables[table].raw_remove(&key),
                    self.models[table].remove(&key).is_some()
                );
            } else {
                self.state.history.raw_push(None, ChangeKind::Created, &[&value]);
                self.put(table, key, value);
            }
        }
        self.state.history.truncate_front(self.state.history.end().saturating_sub(3_000));
    }

    /// Writes a checkpoint, calling `on_step` before each step. Abandons the checkpoint if
    /// `on_step` returns false. Returns whether the checkpoint was completed.
    pub fn save_with(&mut self, mut on_step: impl FnMut(&mut Node) -> bool) -> bool {
        self.finish_merge();
        let index = self.index;
        let start = self.saved_tables.begin_checkpoint(&mut self.state);
        let mut writer =
            CheckpointWriter::begin(&mut self.checkpoint, start, index, self.disk_limit);
        while on_step(self) {
            if self.saved_tables.can_collect(&self.state) {
                let Ok(changed) = self.saved_tables.collect(&mut self.state) else { break };
                writer.on_changed(changed);
            }
            self.disk.serve_reads(&mut writer).unwrap();
            match writer.step(&mut self.checkpoint) {
                WriteStep::More | WriteStep::Planned(_) => {}
                WriteStep::Pin(leaves) => {
                    let found = self.saved_tables.pin(&mut self.state, &leaves);
                    self.load_leaves(writer.on_pinned(&self.checkpoint, found));
                }
                WriteStep::Extent(number, block) => {
                    self.written_bytes += EXTENT_BYTES;
                    self.disk.extents.insert(number, block);
                    self.free_copied_spills(&mut writer, number);
                }
                WriteStep::Done { manifest, extents } => {
                    writer.commit(&mut self.checkpoint);
                    self.install_root(index, manifest, extents);
                    self.saved_tables.commit(&mut self.state, Some(Arc::new(self.disk.clone())));
                    return true;
                }
            }
        }
        writer.abandon(&mut self.checkpoint);
        false
    }

    /// Writes a checkpoint without interruptions.
    pub fn save(&mut self) {
        assert!(self.save_with(|_| true));
    }

    fn finish_merge(&mut self) {
        while self.checkpoint.is_merging() {
            self.checkpoint.merge();
        }
    }

    /// Loads the newest checkpoint in full.
    pub fn saved_state(&self) -> State {
        self.open(LeafMode::Load).unwrap().0
    }

    pub fn install_root(&mut self, index: u64, manifest: Vec<u8>, extents: Vec<u64>) {
        self.disk.extents.retain(|number, _| extents.binary_search(number).is_ok());
        self.checkpoint_log_index = index;
        self.manifest = manifest;
        self.extents = extents;
    }

    pub fn attach(&mut self) {
        self.state.tables[0].attach([0, 0], Arc::new(self.disk.clone()));
    }

    /// Loads `leaves` and returns the damaged ones.
    pub fn load_leaves(&mut self, mut leaves: PrefetchSet) -> PrefetchSet {
        let mut loader = LeafLoader::default();
        leaves.retain(|leaf| {
            let bytes = self.disk.bytes(leaf.offset(), leaf.leaf_ref.location.len as usize);
            loader.load(*leaf, leaf.offset(), &bytes).is_err()
        });
        loader.take_loaded().install(&mut self.state);
        leaves
    }

    /// Runs eviction passes. Each pass evicts the clean leaves that were not used since the
    /// previous pass.
    pub fn evict(&mut self, passes: usize) {
        for _ in 0..passes {
            let cold = self.find_cold();
            self.saved_tables.evict(&mut self.state, &cold);
        }
    }

    /// Runs one sweep over all leaves, and returns the candidates for eviction.
    pub fn find_cold(&mut self) -> ColdLeaves {
        let mut cold = ColdLeaves::default();
        while !self.saved_tables.find_cold(&mut self.state, &mut cold) {}
        while !self.saved_tables.find_saved_spills(&mut self.state, &mut cold) {}
        self.checkpoint.locate(&mut cold);
        cold
    }

    /// Answers a peer's request for a leaf.
    pub fn serve_repair(&mut self, leaf: &IndexedLeaf) -> Option<Vec<u8>> {
        let request = RepairRequest::decode(&leaf.repair_request()).unwrap();
        [request.find_in_checkpoint(&self.checkpoint), request.find_in_state(&mut self.state)]
            .into_iter()
            .find_map(|found| {
                let mut responder = RepairResponder::new(&request, found);
                self.disk.serve_reads(&mut responder).unwrap();
                responder.response(&request)
            })
    }

    /// Marks the leaves of damaged extents for rewriting. Returns the leaves that could not be
    /// read.
    pub fn repair(&mut self) -> Vec<IndexedLeaf> {
        let mut suspects = Vec::new();
        self.finish_merge();
        while self.checkpoint.is_searching() {
            self.checkpoint.search(&mut suspects);
        }
        suspects.retain(|suspect| !self.saved_tables.mark_for_rewrite(&mut self.state, suspect));
        self.load_leaves(suspects.iter().map(IndexedLeaf::leaf_request).collect());
        suspects.retain(|suspect| !self.saved_tables.mark_for_rewrite(&mut self.state, suspect));
        suspects
    }

    /// Simulates a restart: reopens the newest checkpoint without loading the evictable leaves.
    pub fn restart(&mut self) {
        (self.state, self.checkpoint, self.saved_tables) = self.open(LeafMode::Lazy).unwrap();
        self.attach();
        self.spiller.iter().for_each(|spiller| self.state.tables[0].set_spiller(spiller));
    }

    pub fn open(
        &self,
        leaf_mode: LeafMode,
    ) -> Result<(State, CheckpointIndex, SavedTables), CorruptionError> {
        let mut opener = CheckpointOpener::new(
            &self.manifest,
            EXTENT_BYTES,
            self.extents.iter().copied(),
            leaf_mode,
        )?;
        while !opener.is_ready() {
            if opener.has_work() {
                opener.step()?;
            }
            self.disk.serve_reads(&mut opener)?;
        }
        let OpenedCheckpoint { parts, checkpoint, saved_tables } = opener.finish()?;
        let mut state = State::default();
        for (realm, _, part) in parts {
            match part {
                LoadedPart::Table(table) => state.tables[usize::from(realm)] = table,
                LoadedPart::History(history) => state.history = history,
            }
        }
        Ok((state, checkpoint, saved_tables))
    }
}

pub fn records(table: &Table) -> Model {
    table.raw_ascend(Bound::Unbounded).map(|(key, value)| (key.to_vec(), value.to_vec())).collect()
}
