//! Reads, writes and hashes etcd's data file and its snapshots: a bbolt database with etcd's records. Nothing here
//! accesses a file: a reader is given a `Source`, a writer fills a buffer that its caller empties.
//!
//! ```text
//! file      pages of one size; a snapshot ends in the SHA-256 of all before it
//! pages     0 and 1: meta pages, the newer one counts; then branch, leaf, freelist and free pages in any order
//! database  buckets by name, each a tree of pages whose keys ascend
//! ```
//!
//! Start with [`Database`]. To read, call [`Database::open`], then `bucket(records::KEY)`, then `Cursor::record(Change::decode)`
//! until it returns `None`. To write, pass the same buckets and keys twice: to a [`Plan`], then to the [`Writer`] of its layout.

mod cursor;
mod format;
mod hash;
mod marks;
mod page;
mod reader;
pub mod records;
mod tree;
mod writer;

#[cfg(test)]
mod tests;

use std::io;

pub use cursor::{Cursor, Entry};
pub use hash::HashKv;
pub use reader::Database;
pub use writer::{Layout, Plan, Writer};

/// The bytes of a file.
pub trait Source {
    fn length(&self) -> u64;

    /// Fills `into` with the bytes at `offset`.
    fn read(&mut self, offset: u64, into: &mut [u8]) -> io::Result<()>;
}

impl Source for &[u8] {
    fn length(&self) -> u64 {
        self.len() as u64
    }

    fn read(&mut self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        let from = usize::try_from(offset).ok().and_then(|offset| self.get(offset..)?.get(..into.len()));
        into.copy_from_slice(from.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }
}

/// Why a file cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("reading {length} bytes at offset {offset} failed: {why}")]
    Read { offset: u64, length: usize, why: io::Error },
    #[error("this is not an etcd data file or snapshot: {0}")]
    Foreign(String),
    #[error("the file has {length} bytes, but its pages need {wanted}: it is truncated; copy it again")]
    Cut { length: u64, wanted: u64 },
    #[error(
        "the file does not match the SHA-256 at its end: it is damaged; take another snapshot with `etcdctl snapshot save`"
    )]
    Sum,
    #[error(
        "bucket {bucket}, page {page}: {what}; the file is damaged: take another snapshot with `etcdctl snapshot save`"
    )]
    Damaged { bucket: String, page: u64, what: String },
    #[error("{0} is too long for quorate: delete it, compact etcd, and take another snapshot")]
    TooLong(String),
}
