//! A file as a whole: its meta pages, its checksum, its buckets.

use std::collections::VecDeque;

use ring::digest;

use super::format::{BUCKET, HEADER, META, Meta, SUM};
use super::marks::Marks;
use super::{Cursor, Error, Source};

/// Bytes that are hashed at a time.
const CHUNK: usize = 1 << 16;

/// An opened file. Buckets may be walked in any order, and more than once.
pub struct Database<S> {
    source: S,
    meta: Meta,
    has_sum: bool,
}

impl<S: Source> Database<S> {
    /// Reads only the meta pages.
    pub fn open(mut source: S) -> Result<Database<S>, Error> {
        // The same test as in etcd: pages are multiples of 512 bytes.
        let has_sum = source.length() % 512 == SUM as u64;
        let length = source.length() - if has_sum { SUM as u64 } else { 0 };
        let meta = newest_meta(&mut source, length)?;
        match meta.pages.checked_mul(u64::from(meta.page_size)) {
            Some(wanted) if wanted <= length => Ok(Database { source, meta, has_sum }),
            wanted => Err(Error::Cut { length, wanted: wanted.unwrap_or(u64::MAX) }),
        }
    }

    /// Compares the SHA-256 at the end with all before it. False: the file has none, like a server's own file.
    pub fn check_sum(&mut self) -> Result<bool, Error> {
        if !self.has_sum {
            return Ok(false);
        }
        let end = self.source.length() - SUM as u64;
        let mut sum = digest::Context::new(&digest::SHA256);
        let mut chunk = vec![0; CHUNK];
        for start in (0..end).step_by(CHUNK) {
            let length = (end - start).min(CHUNK as u64) as usize;
            self.read(start, &mut chunk[..length])?;
            sum.update(&chunk[..length]);
        }
        let mut told = [0; SUM];
        self.read(end, &mut told)?;
        if sum.finish().as_ref() == told { Ok(true) } else { Err(Error::Sum) }
    }

    /// Reads all buckets, including nested ones. Finds any damage that would fail a later walk, and pages that belong to two
    /// buckets. Returns the number of keys.
    pub fn check(&mut self) -> Result<u64, Error> {
        let mut keys = 0;
        let mut seen = Marks::new(self.meta.pages);
        let mut left = VecDeque::from([(ROOT.to_vec(), self.root_value().to_vec(), 0)]);
        while let Some((name, value, page)) = left.pop_front() {
            let mut cursor = Cursor::new(self, &name, &value, page, seen)?;
            while let Some(entry) = cursor.next()? {
                if entry.is_bucket {
                    let (name, value) = (entry.key.to_vec(), entry.value.to_vec());
                    left.push_back((name, value, cursor.page()));
                } else {
                    keys += 1;
                }
            }
            seen = cursor.into_seen();
        }
        Ok(keys)
    }

    /// Iterates over the names of the buckets.
    pub fn root(&mut self) -> Result<Cursor<'_, S>, Error> {
        let (value, seen) = (self.root_value(), Marks::new(self.meta.pages));
        Cursor::new(self, ROOT, &value, 0, seen)
    }

    /// Iterates over the bucket of this name. `None`: there is none.
    pub fn bucket(&mut self, name: &str) -> Result<Option<Cursor<'_, S>>, Error> {
        let mut root = self.root()?;
        while let Some(entry) = root.next()? {
            if entry.key == name.as_bytes() {
                return root.enter().map(Some);
            }
        }
        Ok(None)
    }

    pub(super) fn meta(&self) -> Meta {
        self.meta
    }

    pub(super) fn read(&mut self, offset: u64, into: &mut [u8]) -> Result<(), Error> {
        let length = into.len();
        self.source.read(offset, into).map_err(|why| Error::Read { offset, length, why })
    }

    fn root_value(&self) -> [u8; BUCKET] {
        let mut value = [0; BUCKET];
        value[..8].copy_from_slice(&self.meta.root.to_le_bytes());
        value
    }
}

/// The name of the list of buckets in errors.
const ROOT: &[u8] = b"(root)";

/// Returns the newest valid meta page. `length`: of the file's pages.
fn newest_meta(source: &mut impl Source, length: u64) -> Result<Meta, Error> {
    let mut read = |page: u64| {
        let (offset, mut bytes) = (page + HEADER as u64, [0; META]);
        if offset + META as u64 > length {
            return Ok(Err("the file ends before its first pages do"));
        }
        match source.read(offset, &mut bytes) {
            Ok(()) => Ok(Meta::decode(&bytes)),
            Err(why) => Err(Error::Read { offset, length: META, why }),
        }
    };
    let first = read(0)?;
    let mut second = Err("");
    match first {
        Ok(meta) => second = read(u64::from(meta.page_size))?,
        // Only the first meta page tells the page size, and thus the place of the second, so all sizes are tried.
        Err(_) => {
            for size in (10..=24).map(|bits| 1 << bits) {
                second = read(size)?.and_then(|meta| {
                    if u64::from(meta.page_size) == size {
                        Ok(meta)
                    } else {
                        Err("its offset does not match its page size")
                    }
                });
                if second.is_ok() {
                    break;
                }
            }
        }
    }
    match (first, second) {
        (Ok(first), Ok(second)) => Ok(if first.txid > second.txid { first } else { second }),
        (Ok(meta), Err(_)) | (Err(_), Ok(meta)) => Ok(meta),
        (Err(why), Err(_)) => Err(Error::Foreign(format!("neither of two meta pages is valid ({why})"))),
    }
}
