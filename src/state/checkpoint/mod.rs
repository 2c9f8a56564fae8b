//! Checkpoints: the state at one log index, stored so that the next checkpoint writes only what has changed.
//!
//! All checkpoints of a node append to one *stream* of bytes, which is cut into numbered *strips* of equal size. The stream
//! holds leaves, blocks of trails, and the *index*, which maps the first key of each leaf to its [`Home`] in the stream. A small
//! *manifest* lists the tables and the homes of the blocks and of the index. Each home includes the hash of its bytes, so a lost
//! or misdirected write is noticed. The caller stores the manifest, and the strips that it refers to.
//!
//! Start with [`Ledger`], which describes the newest checkpoint. [`Writing`] makes the next one. [`Opening`] turns a checkpoint
//! into tables, and [`Missing`] brings in the leaves that it has left on disk.

mod index;
mod ledger;
mod manifest;
mod missing;
mod open;
#[cfg(test)]
mod tests;
mod write;

pub use ledger::Ledger;
pub use missing::{Group, Missing};
pub use open::{Job, Opened, Opening};
pub use write::{Step, Writing};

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
    /// Blocks until the bytes are read. Returns none if they cannot be read.
    fn read(&self, home: Home) -> Vec<u8>;
    /// A leaf is damaged, but its table is in use already. The node must start over.
    fn give_up(&self, why: &Damaged);
}

/// A range of the stream, and the hash of its bytes.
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

    /// The numbers of the strips that hold a part of it. The size of a strip is a power of two.
    #[inline]
    fn strips(self, strip_bytes: u64) -> std::ops::Range<u64> {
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
