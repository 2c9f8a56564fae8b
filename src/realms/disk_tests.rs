//! A test helper that moves all leaves of a table to a disk in memory.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use quorate_state::checkpoint::{
    self, CheckpointIndex, CheckpointWriter, CorruptionError, EvictionCursor, LeafLoader, LeafReader, PartId,
    StateParts, SummaryFn,
};
use quorate_state::{History, PrefetchSet, Table};

const EXTENT_BYTES: u64 = 4096;

struct KeysTable<'a>(&'a mut Table);

impl StateParts for KeysTable<'_> {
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

pub struct Stream {
    bytes: Vec<u8>,
    bytes_read: AtomicUsize,
}

impl LeafReader for Stream {
    fn read(&self, offset: u64, len: usize) -> Vec<u8> {
        self.bytes_read.fetch_add(len, Ordering::Relaxed);
        self.bytes[offset as usize..][..len].to_vec()
    }
    fn on_fatal_damage(&self, _: &CorruptionError) {}
}

impl Stream {
    pub fn evict(table: &mut Table) -> Arc<Stream> {
        let (mut keys, mut index) = (KeysTable(table), CheckpointIndex::new(EXTENT_BYTES));
        let (mut writer, mut stream) = (CheckpointWriter::begin(&mut index, &mut keys, 1, u64::MAX), Vec::new());
        loop {
            match writer.step(&mut index, &mut keys) {
                checkpoint::WriteStep::Extent(_, block) => stream.extend_from_slice(&block),
                checkpoint::WriteStep::Done { .. } => break writer.commit(&mut index),
                _ => {}
            }
        }
        let (stream, mut cursor) =
            (Arc::new(Stream { bytes: stream, bytes_read: 0.into() }), EvictionCursor::default());
        index.attach(&mut keys, &(stream.clone() as Arc<dyn LeafReader>));
        (0..2).for_each(|_| while !index.evict(&mut cursor, &mut keys) {});
        stream
    }

    pub fn load_leaves(&self, table: &mut Table, requests: PrefetchSet) {
        for request in requests {
            let bytes = self.read(request.offset(), request.leaf_ref.location.len as usize);
            LeafLoader::default().load(&mut KeysTable(table), request, request.offset(), &bytes).unwrap();
        }
    }

    /// Asserts that less than 16 MiB were read since the last call.
    pub fn end_turn(&self) {
        let bytes_read = self.bytes_read.swap(0, Ordering::Relaxed);
        assert!(bytes_read < 16 << 20, "one turn has read {} MiB", bytes_read >> 20);
    }
}
