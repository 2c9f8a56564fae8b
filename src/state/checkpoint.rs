//! Checkpoints: the state at one log index, stored so that the next checkpoint writes only what has changed.
//!
//! All checkpoints of a node append to one byte *stream*, which is divided into numbered *extents* of equal size. The stream
//! holds leaves, history blocks, and the *index*, which maps the first key of each leaf to its [`Location`]. A small *manifest*
//! lists the tables and the locations of the history blocks and of the index. Each location includes a checksum, so a lost or
//! misdirected write is detected. The caller stores the manifest and the extents that it references.
//!
//! Start with [`CheckpointIndex`], which describes the newest checkpoint. [`CheckpointWriter`] writes the next checkpoint, and
//! [`CheckpointOpener`] loads a checkpoint into tables. `memory` evicts and loads leaves, `repair` replaces damaged leaves, and
//! `delta` transfers a checkpoint to a peer.

mod checkpoint_index;
mod delta;
mod index;
mod manifest;
mod memory;
mod open;
mod repair;
mod runs;
mod stream;
#[cfg(test)]
mod tests;
mod write;

pub use checkpoint_index::CheckpointIndex;
pub use delta::{DeltaReceiver, DeltaSender, ReceiveStep, SnapshotConverter};
pub use memory::{EvictionCursor, LeafLoader, Preloader};
pub use open::{CheckpointOpener, LeafMode, OpenedCheckpoint};
pub use repair::SuspectLeaf;
pub use write::{CheckpointWriter, WriteStep};

use crate::table::LeafRequest;
use crate::{History, Key, Table, varint};

/// Identifies a *part* of the state, which is a table or a history, by its realm and its number within the realm.
pub type PartId = [u8; 2];

/// Returns the length of a record's *summary*, or `None` if the record has none. A summary is the prefix of the value that a
/// realm needs to rebuild its derived indexes. The checkpoint index stores all summaries, so a table with this function can be
/// used before its leaves are loaded. Other tables must be loaded first.
pub type SummaryFn = fn(Key<'_>, &[u8]) -> Option<usize>;

/// The tables and histories that a checkpoint stores.
pub trait StateParts {
    /// All tables, sorted by id.
    fn tables(&self) -> Vec<(PartId, Option<SummaryFn>)>;
    fn table(&mut self, id: PartId) -> &mut Table;
    fn histories(&self) -> Vec<(PartId, &History)>;
    /// Whether a command is partly applied.
    fn is_busy(&self) -> bool;
}

/// Reads leaves synchronously, for callers that cannot suspend. Usable from any thread.
pub trait LeafReader: Send + Sync {
    /// Reads a range of the stream, blocking. Returns an empty vector on failure.
    fn read(&self, offset: u64, len: usize) -> Vec<u8>;
    /// Blocks until a peer has supplied the bytes of a damaged leaf. Returns `None` on timeout.
    fn await_repair(&self, _leaf: LeafRequest) -> Option<Vec<u8>> {
        None
    }
    /// Reports a damaged leaf in a table that is already in use. The node must restart.
    fn on_fatal_damage(&self, error: &CorruptionError);
}

/// A task that reads from a checkpoint. The caller performs the reads, concurrently and in any order.
pub trait ReadTask {
    /// The next read that can start now.
    fn next_read(&mut self) -> Option<ReadRequest>;
    /// Completes a read. `bytes` is empty if the read failed. After `CorruptionError::Checksum`, the caller may retry the read.
    fn on_read(&mut self, read: &ReadRequest, bytes: &[u8]) -> Result<(), CorruptionError>;
}

/// A range of the stream to read.
#[derive(Clone, Copy, Debug)]
pub struct ReadRequest {
    pub offset: u64,
    pub len: usize,
    tag: ReadTag,
}

#[derive(Clone, Copy, Debug)]
enum ReadTag {
    /// A chunk of the index, by run and position in the run.
    IndexChunk(usize, usize),
    /// A history block, by its position in the manifest.
    Block(usize),
    /// A group of leaves. Each `ReadTask` defines the meaning of the two numbers.
    Leaves(u64, usize),
}

/// The offset and length of the smallest range that covers `leaves`.
pub fn covering_range(leaves: &[LeafRequest]) -> (u64, usize) {
    let offset = leaves.iter().map(LeafRequest::offset).min().unwrap_or(0);
    (offset, (leaves.iter().map(|leaf| leaf.leaf_ref.location.end()).max().unwrap_or(0) - offset) as usize)
}

/// Splits an index key into the table id and the leaf's first key.
fn split_key(key: &[u8]) -> (PartId, &[u8]) {
    let (id, key) = key.split_first_chunk().expect("a key of the index begins with an id");
    (*id, key)
}

/// A range of the stream with its checksum. The checksum of a leaf covers its records. Other checksums cover the raw bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(Rust, packed(4))] // Packed to save memory: each of millions of evicted leaves stores one.
pub struct Location {
    pub offset: u64,
    pub len: u32,
    pub checksum: u64,
}

/// Why a checkpoint must not be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CorruptionError {
    #[error("its page at position {offset} cannot be read, or fails its checksum")]
    Checksum { offset: u64 },
    #[error("{0}")]
    Malformed(&'static str),
}

impl Location {
    pub fn end(self) -> u64 {
        self.offset + u64::from(self.len)
    }

    /// Whether one read should cover both `self` and `next`. The gap between them must be smaller than a page. Such a gap cannot
    /// contain a whole extent, so the read touches only the extents of the two ranges.
    pub fn can_coalesce(self, next: Location) -> bool {
        next.offset.checked_sub(self.end()).is_some_and(|gap| gap < quorate_base::PAGE as u64)
    }

    /// Extracts this range from `bytes`, which start at stream position `offset`. Returns an empty slice if `bytes` is too short.
    pub(crate) fn slice(self, offset: u64, bytes: &[u8]) -> &[u8] {
        bytes.get((self.offset - offset) as usize..(self.end() - offset) as usize).unwrap_or_default()
    }

    fn verify_checksum(self, checksum: u64) -> Result<(), CorruptionError> {
        if checksum == { self.checksum } { Ok(()) } else { Err(CorruptionError::Checksum { offset: self.offset }) }
    }

    fn read_request(self, tag: ReadTag) -> ReadRequest {
        ReadRequest { offset: self.offset, len: self.len as usize, tag }
    }

    /// The numbers of the extents that this range overlaps. `extent_bytes` must be a power of two.
    #[inline]
    pub fn extents(self, extent_bytes: u64) -> std::ops::Range<u64> {
        let bits = extent_bytes.trailing_zeros();
        self.offset >> bits..((self.end() - 1) >> bits) + 1
    }

    fn encode(self, out: &mut Vec<u8>) {
        varint::encode(self.offset, out);
        varint::encode(self.len.into(), out);
        out.extend_from_slice(&{ self.checksum }.to_le_bytes());
    }

    #[inline]
    fn decode(input: &mut &[u8]) -> Option<Location> {
        let offset = varint::decode(input).filter(|offset| *offset < 1 << 62)?;
        let len = u32::try_from(varint::decode(input)?).ok().filter(|len| *len > 0)?;
        Some(Location { offset, len, checksum: u64::from_le_bytes(varint::take_array(input)?) })
    }
}
