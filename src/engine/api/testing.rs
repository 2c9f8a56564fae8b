//! Helpers for the tests of realms.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use quorate_base::meter::Meter;
use quorate_base::work::TURN_BUDGET;
use quorate_base::{Index, Nanos};
use quorate_tables::checkpoint::{
    self, CheckpointIndex, CheckpointWriter, ColdLeaves, CorruptionError, LeafLoader, LeafReader,
    PartId, SavedTables, StateParts, SummaryFn,
};
use quorate_tables::snapshot::{EncodeStep, Loader};
use quorate_tables::table::Builder;
use quorate_tables::{Command, Envelope, History, PrefetchSet, RealmId, Table};

use crate::{ApplyContext, ApplyResult, Effects, HaltError, LeaderTasks, Machine, Progress, Realm};

const EXTENT_BYTES: u64 = 4096;

pub fn command(kind: u8, payload: &[u8]) -> Command<'_> {
    Command { envelope: Envelope { kind, ..Envelope::default() }, payload }
}

/// Applies a command completely. Returns its effects and the number of turns.
pub fn apply_all_turns(
    realm: &mut impl Realm,
    ctx: ApplyContext,
    command: Command<'_>,
) -> (Effects, u32) {
    let mut effects = Effects::new(true);
    let mut meter = Meter::for_command();
    let mut turns = 1;
    while realm.apply(&ctx, &command, &mut effects, &meter) == Progress::Pending {
        meter.begin_turn(TURN_BUDGET);
        turns += 1;
    }
    (effects, turns)
}

pub fn envelope(realm: RealmId, kind: u8) -> Envelope {
    Envelope { realm, kind, ..Envelope::default() }
}

/// Applies one command and returns its reply.
pub fn apply(
    machine: &mut Machine,
    envelope: Envelope,
    payload: &[u8],
) -> Result<(ApplyResult, Vec<u8>), HaltError> {
    let mut effects = Effects::new(true);
    let result = machine.apply(
        &ApplyContext::default(),
        &Command { envelope, payload },
        true,
        &mut effects,
        &Meter::unlimited(),
    )?;
    Ok((result, effects.reply))
}

/// Saves a snapshot of the machine and loads the snapshot into a new machine.
pub fn reload(machine: &mut Machine) -> Machine {
    let digest = machine.digest();
    let mut encoder = machine.freeze(Index(1));
    let mut loader = Loader::new(Index(1));
    loop {
        match encoder.advance(1_000) {
            EncodeStep::More => {}
            EncodeStep::Chunk(block) => drop(loader.feed(block.padded()).unwrap()),
            EncodeStep::End => break,
        }
    }
    let mut loaded_machine = Machine::new(machine.specs());
    loaded_machine.install(loader.finish().unwrap()).unwrap();
    assert_eq!(loaded_machine.digest(), digest);
    loaded_machine
}

/// Returns up to 1,024 commands that are due at `now_ms`, as (kind, payload).
pub fn due_commands(realm: &mut impl LeaderTasks, now_ms: u64) -> Vec<(u8, Vec<u8>)> {
    let mut commands = Vec::new();
    realm.poll_due_commands(Nanos::from_millis(now_ms), 1024, &mut commands, &Meter::unlimited());
    commands
}

/// Copies the tables of one realm into another, record by record, as loading a snapshot does.
pub fn copy_tables(source: &impl Realm, target: &mut impl Realm) {
    for (table, copy) in source.tables().iter().zip(target.tables_mut()) {
        let mut frozen_table = table.freeze();
        let mut builder = Builder::new();
        while let Some((key, value)) = frozen_table.next() {
            builder.push(&key.to_vec(), value).unwrap();
        }
        *copy = builder.finish();
    }
}

struct SingleTable<'a>(&'a mut Table);

impl StateParts for SingleTable<'_> {
    fn tables(&self) -> Vec<(PartId, Option<SummaryFn>)> {
        vec![([0, 0], Some(|_, _| None))]
    }
    fn table(&mut self, _: PartId) -> &mut Table {
        self.0
    }
    fn histories(&self) -> Vec<(PartId, &History)> {
        Vec::new()
    }
    fn is_busy(&self) -> bool {
        false
    }
}

/// An in-memory stand-in for the disk. It holds the evicted leaves of one table.
pub struct MemoryDisk {
    bytes: Vec<u8>,
    bytes_read: AtomicUsize,
}

impl LeafReader for MemoryDisk {
    fn read(&self, offset: u64, len: usize) -> Vec<u8> {
        self.bytes_read.fetch_add(len, Ordering::Relaxed);
        self.bytes[offset as usize..][..len].to_vec()
    }
    fn on_fatal_damage(&self, _: &CorruptionError) {}
}

impl MemoryDisk {
    /// Writes a checkpoint of `table` to a new disk, and evicts all leaves.
    pub fn evict(table: &mut Table) -> Arc<MemoryDisk> {
        let mut parts = SingleTable(table);
        let mut index = CheckpointIndex::new(EXTENT_BYTES);
        let mut saved_tables = SavedTables::default();
        let mut bytes = Vec::new();

        let mut writer = CheckpointWriter::begin(
            &mut index,
            saved_tables.begin_checkpoint(&mut parts),
            1,
            u64::MAX,
        );
        while saved_tables.can_collect(&parts) {
            writer.on_changed(saved_tables.collect(&mut parts).unwrap());
        }

        loop {
            match writer.step(&mut index) {
                checkpoint::WriteStep::Extent(_, block) => bytes.extend_from_slice(&block),
                checkpoint::WriteStep::Done { .. } => break writer.commit(&mut index),
                _ => {}
            }
        }

        let disk = Arc::new(MemoryDisk { bytes, bytes_read: 0.into() });
        let mut cold = ColdLeaves::default();
        saved_tables.commit(&mut parts, Some(disk.clone()));
        (0..2).for_each(|_| while !saved_tables.find_cold(&mut parts, &mut cold) {});
        index.locate(&mut cold);
        saved_tables.evict(&mut parts, &cold);
        disk
    }

    pub fn load_leaves(&self, table: &mut Table, requests: PrefetchSet) {
        let mut loader = LeafLoader::default();
        for request in requests {
            let bytes = self.read(request.offset(), request.leaf_ref.location.len as usize);
            loader.load(request, request.offset(), &bytes).unwrap();
        }
        loader.take_loaded().install(&mut SingleTable(table));
    }

    /// Asserts that less than 16 MiB were read since the last call.
    pub fn end_turn(&self) {
        let bytes_read = self.bytes_read.swap(0, Ordering::Relaxed);
        assert!(bytes_read < 16 << 20, "one turn has read {} MiB", bytes_read >> 20);
    }
}
