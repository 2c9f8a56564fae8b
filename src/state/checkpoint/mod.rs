//! Checkpoints: the state at one log index, stored so that the next checkpoint writes only what has changed.
//!
//! All checkpoints of a node append to one *stream* of bytes, which is cut into numbered *strips* of equal size. The stream
//! holds leaves, blocks of trails, and the *index*, which maps the first key of each leaf to its [`Home`] in the stream. A small
//! *manifest* lists the tables and the homes of the blocks and of the index. Each home includes a hash of its contents, so a lost
//! or misdirected write is noticed. The caller stores the manifest, and the strips that it refers to.
//!
//! Start with [`Ledger`], which describes the newest checkpoint. [`Writing`] makes the next one, and [`Opening`] turns one into
//! tables. `memory` moves leaves between the tables and the disk, `repair` replaces damaged ones, and `difference` brings a
//! checkpoint to a peer.

mod difference;
mod index;
mod ledger;
mod manifest;
mod memory;
mod open;
mod repair;
mod runs;
mod stream;
#[cfg(test)]
mod tests;
mod write;

pub use difference::{Converting, Giving, Receipt, Receiving};
pub use ledger::Ledger;
pub use memory::{Bringer, Fill, Hand};
pub use open::{Leaves, Opened, Opening};
pub use repair::Suspect;
pub use write::{Step, Writing};

use crate::table::Want;
use crate::{Key, Table, Trail, varint};

/// A table or trail: its realm, and its number there.
pub type PartId = [u8; 2];

/// Selects the records from which a realm derives indexes, and returns how many bytes of the value it needs. The index of a
/// checkpoint holds a copy of these. Only a table with such a function may be used before its leaves are in memory.
pub type Note = fn(Key<'_>, &[u8]) -> Option<usize>;

/// The state, as a checkpoint sees it.
pub trait Parts {
    /// All tables, sorted by id.
    fn tables(&self) -> Vec<(PartId, Option<Note>)>;
    fn table(&mut self, id: PartId) -> &mut Table;
    fn trails(&self) -> Vec<(PartId, &Trail)>;
    /// Whether a command is partly applied.
    fn is_busy(&self) -> bool;
}

/// Reads leaves for callers that cannot wait in any other way. Any thread may use it.
pub trait Fetch: Send + Sync {
    /// Blocks until this range of the stream is read. Returns no bytes if it cannot be read.
    fn read(&self, at: u64, len: usize) -> Vec<u8>;
    /// The leaf is damaged. Blocks until a peer has supplied its bytes; `None` if that takes too long.
    fn await_repair(&self, _want: Want) -> Option<Vec<u8>> {
        None
    }
    /// A leaf is damaged, but its table is in use already. The node must start over.
    fn give_up(&self, why: &Damaged);
}

/// Work on a checkpoint for which the caller performs the reads, in any order and many at a time.
pub trait Reading {
    /// The next read that can start now.
    fn next_read(&mut self) -> Option<Read>;
    /// Takes the bytes of a read; none if the disk could not read them. After `Damaged::Check`, the caller may repeat the read.
    fn take(&mut self, read: &Read, bytes: &[u8]) -> Result<(), Damaged>;
}

/// A range of the stream to read.
#[derive(Clone, Copy, Debug)]
pub struct Read {
    pub at: u64,
    pub len: usize,
    tag: Tag,
}

#[derive(Clone, Copy, Debug)]
enum Tag {
    /// A piece of the index, by run and position.
    Piece(usize, usize),
    /// A block of a trail, by its position in the manifest.
    Block(usize),
    /// Each reader has its own numbers for them.
    Leaves(u64, usize),
}

/// The position and the length of the shortest range that holds these leaves.
pub fn span_of(wants: &[Want]) -> (u64, usize) {
    let at = wants.iter().map(Want::at).min().unwrap_or(0);
    (at, (wants.iter().map(|want| want.away.home.end()).max().unwrap_or(0) - at) as usize)
}

/// The table and the first key of a leaf, from its key in the index.
fn split_key(key: &[u8]) -> (PartId, &[u8]) {
    let (id, key) = key.split_first_chunk().expect("a key of the index begins with an id");
    (*id, key)
}

/// A range of the stream, and its check: the hash of its bytes, or that of a leaf's records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(Rust, packed(4))] // Millions of leaves that are away have one.
pub struct Home {
    pub at: u64,
    pub len: u32,
    pub check: u64,
}

/// Why a checkpoint must not be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Damaged {
    #[error("its page at position {at} cannot be read, or fails its checksum")]
    Check { at: u64 },
    #[error("{0}")]
    Shape(&'static str),
}

impl Home {
    pub fn end(self) -> u64 {
        self.at + u64::from(self.len)
    }

    /// Whether one read should cover both. The gap is smaller than any strip, so it lies in strips that the two use.
    pub fn is_just_before(self, next: Home) -> bool {
        next.at.checked_sub(self.end()).is_some_and(|gap| gap < quorate_base::PAGE as u64)
    }

    /// Its part of bytes that begin at position `at`; none if they end too early.
    pub(crate) fn within(self, at: u64, bytes: &[u8]) -> &[u8] {
        bytes.get((self.at - at) as usize..(self.end() - at) as usize).unwrap_or_default()
    }

    fn compare(self, check: u64) -> Result<(), Damaged> {
        if check == { self.check } { Ok(()) } else { Err(Damaged::Check { at: self.at }) }
    }

    fn read(self, tag: Tag) -> Read {
        Read { at: self.at, len: self.len as usize, tag }
    }

    /// The numbers of the strips that hold a part of it. The size of a strip is a power of two.
    #[inline]
    pub fn strips(self, strip_bytes: u64) -> std::ops::Range<u64> {
        let bits = strip_bytes.trailing_zeros();
        self.at >> bits..((self.end() - 1) >> bits) + 1
    }

    fn write(self, out: &mut Vec<u8>) {
        varint::write(self.at, out);
        varint::write(self.len.into(), out);
        out.extend_from_slice(&{ self.check }.to_le_bytes());
    }

    #[inline]
    fn take(input: &mut &[u8]) -> Option<Home> {
        let at = varint::take(input).filter(|at| *at < 1 << 62)?;
        let len = u32::try_from(varint::take(input)?).ok().filter(|len| *len > 0)?;
        Some(Home { at, len, check: u64::from_le_bytes(varint::array(input)?) })
    }
}
