//! Checkpoints: the state at one log index, stored so that the next checkpoint writes only what has
//! changed.
//!
//! All checkpoints of a node append to one byte *stream*, which is divided into numbered *extents*
//! of equal size. The stream holds leaves, history blocks, and the *index*, which maps the first
//! key of each leaf to its [`Location`]. A small *manifest* lists the tables and the locations of
//! the history blocks and of the index. Each location includes a checksum, so a lost or misdirected
//! write is detected. The caller stores the manifest and the referenced extents.
//!
//! Start with [`CheckpointIndex`], which describes the newest checkpoint. [`CheckpointWriter`]
//! writes the next checkpoint, and [`CheckpointOpener`] loads a checkpoint into tables. `memory`
//! evicts and loads leaves, `repair` replaces damaged leaves, and `delta` transfers a checkpoint to
//! a peer. These types never touch a table that is in use; [`SavedTables`] does that for them.

mod checkpoint_index;
mod delta;
mod index;
mod manifest;
mod memory;
mod open;
mod repair;
mod runs;
mod saved_tables;
mod scan;
mod stream;
#[cfg(test)]
mod tests;
mod undo;
mod usage;
mod write;

pub use checkpoint_index::{CheckpointIndex, IndexedLeaf};
pub use delta::{DeltaReceiver, DeltaSender, ReceiveStep, SnapshotConverter};
pub use memory::{ColdLeaves, LeafLoader, LoadedLeaves, Preloader};
pub use open::{CheckpointOpener, LeafMode, OpenedCheckpoint};
pub use repair::{RepairRequest, RepairResponder, RepairSource};
pub use saved_tables::{ChangedLeaves, CheckpointStart, FoundLeaves, SavedTables, TableReplaced};
pub use scan::IndexScan;
pub use write::{CheckpointWriter, WriteStep};

pub use crate::location::{CorruptionError, Location, PartId};
pub use crate::table::LeafReader;
use crate::table::LeafRequest;
use crate::{History, Key, Table};

/// A function that returns the length of a record's *summary*, or `None` if the record has no
/// summary. A summary is the prefix of the value that a realm needs to rebuild its derived indexes.
/// The checkpoint index stores all summaries, so a table that has a `SummaryFn` can be used before
/// its leaves are loaded. Other tables must be loaded in full before use.
pub type SummaryFn = fn(Key<'_>, &[u8]) -> Option<usize>;

/// The `SummaryFn` of an evictable table from which its realm derives nothing.
pub const NO_SUMMARY: SummaryFn = |_, _| None;

/// A node cannot start without the tables that have no `SummaryFn`. Up to this size, the index
/// therefore holds a copy of each.
const COPIED_TABLE_BYTES_MAX: u64 = 2 << 20;
const WHOLE_RECORD: SummaryFn = |_, value| Some(value.len());

/// The tables and histories that a checkpoint stores.
pub trait StateParts {
    /// The id and the summary function of each table, sorted by id.
    fn tables(&self) -> Vec<(PartId, Option<SummaryFn>)>;
    fn table(&mut self, id: PartId) -> &mut Table;
    fn histories(&self) -> Vec<(PartId, &History)>;
    /// Whether a command is partly applied.
    fn is_busy(&self) -> bool;
}

/// A task that reads from a checkpoint. The caller performs the reads, concurrently and in any
/// order.
pub trait ReadTask {
    /// The next read that can start now.
    fn next_read(&mut self) -> Option<ReadRequest>;
    /// Completes a read. `bytes` is empty if the read failed. After `CorruptionError::Checksum`,
    /// the caller may retry the read.
    fn on_read(&mut self, read: &ReadRequest, bytes: &[u8]) -> Result<(), CorruptionError>;
}

/// A request to read a byte range of the checkpoint stream.
#[derive(Clone, Copy, Debug)]
pub struct ReadRequest {
    pub offset: u64,
    pub len: usize,
    /// The offset of a second copy of these bytes.
    copy_offset: Option<u64>,
    tag: ReadTag,
}

impl ReadRequest {
    fn new(location: Location, tag: ReadTag) -> ReadRequest {
        ReadRequest { offset: location.offset, len: location.len as usize, copy_offset: None, tag }
    }

    /// The same read from the second copy, if there is one.
    pub fn second_copy(self) -> Option<ReadRequest> {
        Some(ReadRequest { offset: self.copy_offset?, copy_offset: None, ..self })
    }

    /// Whether peers can supply these bytes. They cannot supply the index, because each node has
    /// its own.
    pub fn is_replicated(&self) -> bool {
        !matches!(self.tag, ReadTag::IndexChunk(..))
    }
}

#[derive(Clone, Copy, Debug)]
enum ReadTag {
    /// A chunk of the index, identified by the number of its sorted run and its position in that
    /// run.
    IndexChunk(usize, usize),
    /// A history block, by its position in the manifest.
    Block(usize),
    /// A group of leaves. Each `ReadTask` defines the meaning of the two numbers.
    Leaves(u64, usize),
}

/// The offset and length of the smallest range that covers `leaves`.
pub fn covering_range(leaves: &[LeafRequest]) -> (u64, usize) {
    let offset = leaves.iter().map(LeafRequest::offset).min().unwrap_or(0);
    let end = leaves.iter().map(|leaf| leaf.leaf_ref.location.end()).max().unwrap_or(0);
    (offset, (end - offset) as usize)
}

/// Splits an index key into the table id and the leaf's first key.
fn split_key(key: &[u8]) -> (PartId, &[u8]) {
    let (id, key) = key.split_first_chunk().expect("a key of the index begins with an id");
    (*id, key)
}

/// The table id at the start of an index key.
fn table_of(key: &[u8]) -> PartId {
    let (id, _) = split_key(key);
    id
}

/// Looks up the summary function of a table in the result of `StateParts::tables`.
fn summary_fn_of(tables: &[(PartId, Option<SummaryFn>)], id: PartId) -> Option<SummaryFn> {
    let (_, summary_fn) = tables.iter().find(|(other, _)| *other == id)?;
    *summary_fn
}
