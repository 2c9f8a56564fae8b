//! Reads, writes and hashes etcd's data file and snapshots, which are bbolt databases. This module
//! performs no I/O. The reader takes a `Source`, and the writer fills a buffer that the caller
//! drains.
//!
//! ```text
//! file      pages of equal size; a snapshot ends with the SHA-256 of all preceding bytes
//! pages     0 and 1 are meta pages, and the newer one is used;
//!           then branch, leaf, freelist and free pages in any order
//! database  named buckets, each a B+ tree of pages with ascending keys
//! ```
//!
//! Start with [`Database`]. To read, call [`Database::open`], then `bucket(records::KEY)`, then
//! `Cursor::next_record(Change::decode)` until it returns `None`. To write, pass the same buckets
//! and keys twice: first to a [`LayoutPlanner`], then to a [`Writer`] that is created from the
//! planner's layout.

mod cursor;
mod error;
mod format;
mod hash;
mod page;
mod page_set;
mod reader;
pub mod records;
mod tree;
mod writer;

#[cfg(test)]
mod tests;

use std::io;

pub use cursor::{Cursor, Entry};
pub use error::{Corruption, Error, InvalidMeta, InvalidRecord};
pub use hash::{HashKv, HashStep};
pub use reader::Database;
pub use writer::{Layout, LayoutPlanner, Writer};

/// Random read access to a database file.
pub trait Source {
    fn length(&self) -> u64;

    /// Fills `buf` with the bytes at `offset`.
    fn read(&mut self, offset: u64, buf: &mut [u8]) -> io::Result<()>;
}

impl Source for &[u8] {
    fn length(&self) -> u64 {
        self.len() as u64
    }

    fn read(&mut self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        let bytes =
            usize::try_from(offset).ok().and_then(|offset| self.get(offset..)?.get(..buf.len()));
        buf.copy_from_slice(bytes.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }
}
