//! Opens a database file, verifies its checksum and looks up its buckets.

use std::collections::VecDeque;

use ring::digest;

use super::format::{BUCKET_BYTES, CHECKSUM_BYTES, HEADER_BYTES, META_BYTES, Meta};
use super::page_set::PageSet;
use super::{Cursor, Error, InvalidMeta, Source};

/// The number of bytes that are read at a time while the checksum is verified.
const CHUNK_BYTES: usize = 1 << 16;

/// An open database file. Its buckets may be scanned in any order, and more than once.
pub struct Database<S> {
    source: S,
    meta: Meta,
    has_checksum: bool,
}

impl<S: Source> Database<S> {
    /// Opens a database. Reads only the meta pages.
    pub fn open(mut source: S) -> Result<Database<S>, Error> {
        // Detect a trailing checksum as etcd does. The page size is a multiple of 512 bytes, so a
        // remainder of 32 bytes must be the checksum.
        let has_checksum = source.length() % 512 == CHECKSUM_BYTES as u64;
        let length = source.length() - if has_checksum { CHECKSUM_BYTES as u64 } else { 0 };
        let meta = newest_meta(&mut source, length)?;
        match meta.page_count.checked_mul(u64::from(meta.page_size)) {
            Some(expected)
                if expected <= length && (1..CHECKSUM_BYTES as u64).contains(&(length % 512)) =>
            {
                Err(Error::Truncated {
                    length,
                    expected: length / 512 * 512 + CHECKSUM_BYTES as u64,
                })
            }
            Some(expected) if expected <= length => Ok(Database { source, meta, has_checksum }),
            expected => Err(Error::Truncated { length, expected: expected.unwrap_or(u64::MAX) }),
        }
    }

    /// Verifies the SHA-256 at the end of a snapshot. Returns false if the file has no checksum, as
    /// is the case for a server's data file.
    pub fn verify_checksum(&mut self) -> Result<bool, Error> {
        if !self.has_checksum {
            return Ok(false);
        }
        let end = self.source.length() - CHECKSUM_BYTES as u64;
        let mut hasher = digest::Context::new(&digest::SHA256);
        let mut chunk = vec![0; CHUNK_BYTES];
        for start in (0..end).step_by(CHUNK_BYTES) {
            let length = (end - start).min(CHUNK_BYTES as u64) as usize;
            self.read(start, &mut chunk[..length])?;
            hasher.update(&chunk[..length]);
        }
        let mut stored_checksum = [0; CHECKSUM_BYTES];
        self.read(end, &mut stored_checksum)?;
        if hasher.finish().as_ref() == stored_checksum {
            Ok(true)
        } else {
            Err(Error::ChecksumMismatch)
        }
    }

    /// Scans all buckets, including nested ones. Detects any corruption that would fail a later
    /// scan, and pages that belong to two buckets. Returns the number of keys.
    pub fn validate(&mut self) -> Result<u64, Error> {
        let mut key_count = 0;
        let mut visited_pages = PageSet::new(self.meta.page_count);
        let mut bucket_queue =
            VecDeque::from([(ROOT_NAME.to_vec(), self.root_value().to_vec(), 0)]);
        while let Some((name, value, page)) = bucket_queue.pop_front() {
            let mut cursor = Cursor::new(self, &name, &value, page, visited_pages)?;
            while let Some(entry) = cursor.next()? {
                if entry.is_bucket {
                    let name = entry.key.to_vec();
                    let value = entry.value.to_vec();
                    bucket_queue.push_back((name, value, cursor.page_id()));
                } else {
                    key_count += 1;
                }
            }
            visited_pages = cursor.into_visited_pages();
        }
        Ok(key_count)
    }

    /// Returns a cursor over the root bucket, which lists the top-level buckets.
    pub fn root(&mut self) -> Result<Cursor<'_, S>, Error> {
        let value = self.root_value();
        let visited_pages = PageSet::new(self.meta.page_count);
        Cursor::new(self, ROOT_NAME, &value, 0, visited_pages)
    }

    /// Returns a cursor over the bucket `name`, or `None` if it does not exist.
    pub fn bucket(&mut self, name: &str) -> Result<Option<Cursor<'_, S>>, Error> {
        let mut root = self.root()?;
        while let Some(entry) = root.next()? {
            if entry.key == name.as_bytes() {
                return root.enter_bucket().map(Some);
            }
        }
        Ok(None)
    }

    pub(super) fn meta(&self) -> Meta {
        self.meta
    }

    pub(super) fn read(&mut self, offset: u64, buf: &mut [u8]) -> Result<(), Error> {
        let length = buf.len();
        self.source.read(offset, buf).map_err(|error| Error::Read { offset, length, error })
    }

    fn root_value(&self) -> [u8; BUCKET_BYTES] {
        let mut value = [0; BUCKET_BYTES];
        value[..8].copy_from_slice(&self.meta.root.to_le_bytes());
        value
    }
}

/// The name of the root bucket in error messages.
const ROOT_NAME: &[u8] = b"(root)";

/// Returns the newest valid meta page. `length` is the file size without the checksum.
fn newest_meta(source: &mut impl Source, length: u64) -> Result<Meta, Error> {
    let mut read = |page_offset: u64| {
        let offset = page_offset + HEADER_BYTES as u64;
        let mut bytes = [0; META_BYTES];
        if offset + META_BYTES as u64 > length {
            return Ok(Err(InvalidMeta::Missing));
        }
        match source.read(offset, &mut bytes) {
            Ok(()) => Ok(Meta::decode(&bytes)),
            Err(error) => Err(Error::Read { offset, length: META_BYTES, error }),
        }
    };

    // The second meta page follows the first, so its offset equals the page size.
    let error = match read(0)? {
        Ok(first_meta) => {
            return Ok(read(first_meta.page_size.into())?
                .ok()
                .filter(|second_meta| second_meta.txid >= first_meta.txid)
                .unwrap_or(first_meta));
        }
        Err(error) => error,
    };

    // The page size is unknown without the first meta page, so try all sizes.
    for page_size in (10..=24).map(|bits| 1 << bits) {
        if let Ok(second_meta) = read(page_size)?
            && u64::from(second_meta.page_size) == page_size
        {
            return Ok(second_meta);
        }
    }
    Err(Error::NotEtcdFile(error))
}
