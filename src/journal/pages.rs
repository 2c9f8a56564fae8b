//! Page files, and the root file that makes a checkpoint valid.
//!
//! Page files consist of *places* of equal size. Each place holds one strip of the checkpoints' stream, or is free. A checkpoint's
//! [`Root`] lists its strips with their places. The root is stored as the snapshot file of its index, so it is sealed, kept and
//! removed like a snapshot. A place is free if no root on the disk lists it.
//!
//! ```text
//! root   0 magic u32 | 4 version u16 | 6 zero u16 | 8 index u64 | 16 strip size u32 | 20 strips u32 | 24 manifest length u32
//!       28 zero u32 | 32 crc u32 of the rest | 36 crc u32 of the head before it | 40 strips | manifest
//! strip  0 number u64 | 8 hash u64 | 16 place u32
//! ```
//! The head has the magic and the checksum of a snapshot's first chunk. So an older build reports a newer format, not damage.

use quorate_base::ports::File;
use quorate_base::{Block, BlockMut, Index, PAGE, sum};

use crate::Params;

const MAGIC: u32 = u32::from_le_bytes(*b"QSNP");
/// The number of this format among those of snapshot files.
pub const VERSION: u16 = 6;
const HEAD: usize = 40;
const STRIP: usize = 20;

/// The largest strip. A synced log write that queues behind one waits about a millisecond on a disk of 250 MB/s.
pub const STRIP_MAX: u64 = 256 << 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Strip {
    pub number: u64,
    /// The hash of all its bytes, including those that are no longer in use.
    pub check: u64,
    pub place: u32,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Root {
    pub index: Index,
    pub strip_bytes: u64,
    /// Sorted by number.
    pub strips: Vec<Strip>,
    /// The state's own description of the checkpoint.
    pub manifest: Vec<u8>,
}

impl Params {
    /// The size of a strip. It follows from the segment size, so a small directory has small strips.
    pub fn strip_bytes(&self) -> u64 {
        (self.segment_bytes / 128).next_power_of_two().clamp(PAGE as u64, STRIP_MAX)
    }
}

/// The number of places in a page file. A file of the largest strips has 1 GiB.
pub fn places_per_file(strip_bytes: u64) -> u32 {
    (strip_bytes / 64) as u32
}

/// The file and the offset of a place.
pub fn locate(place: u32, strip_bytes: u64) -> (File, u64) {
    let per_file = places_per_file(strip_bytes);
    (File::Pages(place / per_file), u64::from(place % per_file) * strip_bytes)
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"))
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"))
}

impl Root {
    pub fn encode(&self) -> Block {
        let mut block = BlockMut::with_capacity(self.length());
        block.grow(HEAD);
        for Strip { number, check, place } in &self.strips {
            [&number.to_le_bytes()[..], &check.to_le_bytes(), &place.to_le_bytes()]
                .iter()
                .for_each(|part| block.extend(part));
        }
        block.extend(&self.manifest);
        let (head, rest) = block.bytes_mut().split_at_mut(HEAD);
        head[0..4].copy_from_slice(&MAGIC.to_le_bytes());
        head[4..6].copy_from_slice(&VERSION.to_le_bytes());
        head[8..16].copy_from_slice(&self.index.0.to_le_bytes());
        head[16..20].copy_from_slice(&(self.strip_bytes as u32).to_le_bytes());
        head[20..24].copy_from_slice(&(self.strips.len() as u32).to_le_bytes());
        head[24..28].copy_from_slice(&(self.manifest.len() as u32).to_le_bytes());
        head[32..36].copy_from_slice(&sum::crc32c(rest).to_le_bytes());
        let crc = sum::crc32c(&head[..36]);
        head[36..40].copy_from_slice(&crc.to_le_bytes());
        block.freeze()
    }

    /// The length of the root that begins with these bytes; `None` if they do not begin with an intact head of a root.
    pub fn length_of(bytes: &[u8]) -> Option<usize> {
        let head = bytes.first_chunk::<HEAD>()?;
        let is_root = u32_at(head, 0) == MAGIC && u32_at(head, 4) == u32::from(VERSION);
        (is_root && u32_at(head, 36) == sum::crc32c(&head[..36]))
            .then(|| HEAD + STRIP * u32_at(head, 20) as usize + u32_at(head, 24) as usize)
    }

    /// `None`: the bytes do not begin with an intact root.
    pub fn decode(bytes: &[u8]) -> Option<Root> {
        let (head, rest) = bytes.get(..Root::length_of(bytes)?)?.split_at(HEAD);
        let (strips, manifest) = rest.split_at(STRIP * u32_at(head, 20) as usize);
        let strip = |bytes: &[u8]| Strip {
            number: u64_at(bytes, 0),
            check: u64_at(bytes, 8),
            place: u32_at(bytes, 16),
        };
        let root = Root {
            index: Index(u64_at(head, 8)),
            strip_bytes: u32_at(head, 16).into(),
            strips: strips.chunks(STRIP).map(strip).collect(),
            manifest: manifest.to_vec(),
        };
        let is_valid = u32_at(head, 32) == sum::crc32c(rest)
            && root.strip_bytes.is_power_of_two()
            && (PAGE as u64..=STRIP_MAX).contains(&root.strip_bytes)
            && root.strips.is_sorted_by(|a, b| a.number < b.number);
        is_valid.then_some(root)
    }

    /// The length of the encoded root.
    fn length(&self) -> usize {
        HEAD + STRIP * self.strips.len() + self.manifest.len()
    }

    /// The size of its strips.
    pub fn bytes(&self) -> u64 {
        self.strips.len() as u64 * self.strip_bytes
    }

    pub fn strip(&self, number: u64) -> Option<Strip> {
        self.strips.binary_search_by_key(&number, |strip| strip.number).ok().map(|at| self.strips[at])
    }

    /// The places of a range of the stream. `None` if the root does not list all of its strips.
    pub fn extents(&self, mut at: u64, len: usize) -> Option<Vec<Extent>> {
        let (size, end, mut extents) = (self.strip_bytes, at + len as u64, Vec::new());
        while at < end {
            let (strip, within) = (self.strip(at / size)?, at % size);
            let len = (size - within).min(end - at) as usize;
            let (file, start) = locate(strip.place, size);
            let skip = within as usize % PAGE;
            let (offset, pages) = (start + within - skip as u64, (skip + len).next_multiple_of(PAGE));
            extents.push(Extent { file, offset, pages, skip, len });
            at += len as u64;
        }
        Some(extents)
    }
}

/// A read of whole pages from one strip, and the part of them that is wanted.
#[derive(Clone, Copy, Debug)]
pub struct Extent {
    pub file: File,
    pub offset: u64,
    /// The length of the read, in bytes.
    pub pages: usize,
    pub skip: usize,
    pub len: usize,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn root() -> Root {
        let strips =
            [(3, 70), (4, 2), (9, 0)].map(|(number, place)| Strip { number, check: number << 40, place });
        Root { index: Index(12), strip_bytes: 8192, strips: strips.to_vec(), manifest: vec![7; 300] }
    }

    #[test]
    fn a_root_round_trips_and_every_flipped_byte_is_noticed() {
        let bytes = root().encode();
        assert_eq!(Root::decode(bytes.padded()), Some(root()));
        for at in 0..bytes.len() {
            let mut bad = bytes.padded().to_vec();
            bad[at] ^= 1;
            assert_eq!(Root::decode(&bad), None, "byte {at}");
        }
    }

    #[test]
    fn a_range_across_two_strips_is_read_from_both_places() {
        let root = root();
        let found = root.extents(4 * 8192 - 100, 4300).unwrap();
        let found: Vec<_> = found.iter().map(|e| (e.file, e.offset, e.pages, e.skip, e.len)).collect();
        let file = File::Pages(0);
        assert_eq!(found, [(file, 70 * 8192 + 4096, 4096, 3996, 100), (file, 2 * 8192, 8192, 0, 4200)]);
        assert!(root.extents(5 * 8192 - 1, 2).is_none());
    }
}
