//! Page files, and the root file that makes a checkpoint valid.
//!
//! Page files consist of equally sized *slots*, each of which can hold one extent of a checkpoint.
//! In the order of their numbers, the extents form the checkpoint's *stream* of bytes. The
//! checkpoint's [`Root`] maps its extents to slots. The root file is named `snapshot-INDEX`, and
//! has the same footer as a snapshot. A slot is free if no root on disk lists it.
//!
//! ```text
//! root   0 magic u32 | 4 version u16 | 6 zero u16 | 8 index u64 | 16 extent size u32
//!       20 extents u32 | 24 manifest length u32 | 28 zero u32 | 32 crc u32 of the body
//!       36 crc u32 of bytes 0..36 | 40 extents | manifest
//! extent 0 number u64 | 8 checksum u64 | 16 slot u32
//! ```
//! The root's header has the same magic number and checksum layout as a snapshot's chunks. An older
//! build therefore reports an unknown format instead of damage.
//!
//! A root file has two halves: `root | footer | root | footer`. Each half is enough to open the
//! checkpoint. The last footer covers all that precedes it, so releases that write only one half
//! can read the file.

use quorate_base::ports::File;
use quorate_base::{Block, BlockMut, ClusterId, Index, PAGE, checksum};

use crate::bytes::{u32_at, u64_at};
use crate::layout::Params;
use crate::message::Base;
use crate::snapshot::{Trailer, decode_seal, encode_footer};

const MAGIC: u32 = u32::from_le_bytes(*b"QSNP");
/// The format version of a root. Roots and snapshots share one sequence of format versions.
pub const VERSION: u16 = 6;
const HEADER_BYTES: usize = 40;
const EXTENT_ENTRY_BYTES: usize = 20;

/// The maximum size of an extent, in bytes. It is small enough that a log write queued behind an
/// extent waits only about a millisecond on a 250 MB/s disk.
pub const EXTENT_MAX: u64 = 256 << 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Extent {
    pub number: u64,
    /// The checksum of the whole extent, including any leaves in it that later checkpoints have
    /// replaced.
    pub checksum: u64,
    pub slot: u32,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Root {
    pub index: Index,
    pub extent_bytes: u64,
    /// The extents, sorted by number.
    pub extents: Vec<Extent>,
    /// The description of the checkpoint's contents, which the crate `tables` encodes. It is
    /// opaque to this crate.
    pub manifest: Vec<u8>,
}

impl Params {
    /// The extent size. It is derived from the segment size, so a small directory has small
    /// extents.
    pub fn extent_bytes(&self) -> u64 {
        (self.segment_bytes / 128).next_power_of_two().clamp(PAGE as u64, EXTENT_MAX)
    }
}

/// The number of slots in a page file. With the largest extents, a file holds 1 GiB.
pub fn slots_per_file(extent_bytes: u64) -> u32 {
    (extent_bytes / 64) as u32
}

/// The file and byte offset of a slot.
pub fn locate(slot: u32, extent_bytes: u64) -> (File, u64) {
    let file_slots = slots_per_file(extent_bytes);
    (File::Pages(slot / file_slots), u64::from(slot % file_slots) * extent_bytes)
}

impl Root {
    pub fn encode(&self) -> Block {
        let mut block = BlockMut::with_capacity(self.encoded_len());
        block.grow(HEADER_BYTES);
        for Extent { number, checksum, slot } in &self.extents {
            block.extend(&number.to_le_bytes());
            block.extend(&checksum.to_le_bytes());
            block.extend(&slot.to_le_bytes());
        }
        block.extend(&self.manifest);

        let (header, rest) = block.bytes_mut().split_at_mut(HEADER_BYTES);
        header[0..4].copy_from_slice(&MAGIC.to_le_bytes());
        header[4..6].copy_from_slice(&VERSION.to_le_bytes());
        header[8..16].copy_from_slice(&self.index.0.to_le_bytes());
        header[16..20].copy_from_slice(&(self.extent_bytes as u32).to_le_bytes());
        header[20..24].copy_from_slice(&(self.extents.len() as u32).to_le_bytes());
        header[24..28].copy_from_slice(&(self.manifest.len() as u32).to_le_bytes());

        header[32..36].copy_from_slice(&checksum::crc32c(rest).to_le_bytes());
        let crc = checksum::crc32c(&header[..36]);
        header[36..40].copy_from_slice(&crc.to_le_bytes());
        block.freeze()
    }

    /// Returns the contents of the root's file, up to the last footer.
    pub fn encode_twice(&self, cluster: ClusterId, base: &Base) -> Block {
        let root = self.encode();
        let footer = encode_footer(cluster, base, root.padded());
        Block::from_slice(&[root.padded(), &footer, root.padded()].concat())
    }

    /// Decodes one half of a root file.
    pub fn decode_half(cluster: ClusterId, half: &[u8]) -> Option<(Base, Root)> {
        let (root, footer) = half.split_last_chunk::<{ 2 * PAGE }>()?;
        let trailer = Trailer::decode(&footer[PAGE..]).ok()??;
        let seal = footer.get(..trailer.seal_length as usize)?;
        if trailer.cluster != cluster || checksum::hash128(seal) != trailer.seal_hash {
            return None;
        }

        let base = decode_seal(seal)?;
        let root = Root::decode(root)?;
        (base.index == root.index).then_some((base, root))
    }

    /// Returns the encoded length of the root, or `None` if `bytes` does not start with a valid
    /// root header.
    pub fn peek_len(bytes: &[u8]) -> Option<usize> {
        let header = bytes.first_chunk::<HEADER_BYTES>()?;
        let is_root = u32_at(header, 0) == MAGIC && u32_at(header, 4) == u32::from(VERSION);
        let is_intact = is_root && u32_at(header, 36) == checksum::crc32c(&header[..36]);

        let extent_count = u32_at(header, 20) as usize;
        let manifest_len = u32_at(header, 24) as usize;
        is_intact.then(|| HEADER_BYTES + EXTENT_ENTRY_BYTES * extent_count + manifest_len)
    }

    /// Returns `None` if `bytes` does not start with a valid root.
    pub fn decode(bytes: &[u8]) -> Option<Root> {
        let (header, rest) = bytes.get(..Root::peek_len(bytes)?)?.split_at(HEADER_BYTES);
        let (extents, manifest) = rest.split_at(EXTENT_ENTRY_BYTES * u32_at(header, 20) as usize);

        let decode_extent = |bytes: &[u8]| Extent {
            number: u64_at(bytes, 0),
            checksum: u64_at(bytes, 8),
            slot: u32_at(bytes, 16),
        };
        let root = Root {
            index: Index(u64_at(header, 8)),
            extent_bytes: u32_at(header, 16).into(),
            extents: extents.chunks(EXTENT_ENTRY_BYTES).map(decode_extent).collect(),
            manifest: manifest.to_vec(),
        };

        let is_valid = u32_at(header, 32) == checksum::crc32c(rest)
            && root.extent_bytes.is_power_of_two()
            && (PAGE as u64..=EXTENT_MAX).contains(&root.extent_bytes)
            && root.extents.is_sorted_by(|a, b| a.number < b.number);
        is_valid.then_some(root)
    }

    fn encoded_len(&self) -> usize {
        HEADER_BYTES + EXTENT_ENTRY_BYTES * self.extents.len() + self.manifest.len()
    }

    /// The total size of the checkpoint's extents.
    pub fn total_bytes(&self) -> u64 {
        self.extents.len() as u64 * self.extent_bytes
    }

    pub fn extent(&self, number: u64) -> Option<Extent> {
        let position = self.extents.binary_search_by_key(&number, |extent| extent.number).ok()?;
        Some(self.extents[position])
    }

    /// Maps `len` bytes at `position` in the checkpoint's stream to disk reads. Returns `None` if
    /// the range overlaps an extent that this root does not list.
    pub fn plan_reads(&self, mut position: u64, len: usize) -> Option<Vec<AlignedRead>> {
        let extent_bytes = self.extent_bytes;
        let end = position + len as u64;
        let mut reads = Vec::new();

        while position < end {
            let extent = self.extent(position / extent_bytes)?;
            let extent_offset = position % extent_bytes;
            let len = (extent_bytes - extent_offset).min(end - position) as usize;

            let (file, start) = locate(extent.slot, extent_bytes);
            let skip = extent_offset as usize % PAGE;
            let offset = start + extent_offset - skip as u64;
            let aligned_len = (skip + len).next_multiple_of(PAGE);
            reads.push(AlignedRead { file, offset, aligned_len, skip, len });
            position += len as u64;
        }
        Some(reads)
    }
}

/// A page-aligned read within one extent. The requested data is the `len` bytes after the first
/// `skip` bytes.
#[derive(Clone, Copy, Debug)]
pub struct AlignedRead {
    pub file: File,
    pub offset: u64,
    /// The length of the disk read in bytes, which is a multiple of the page size.
    pub aligned_len: usize,
    pub skip: usize,
    pub len: usize,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_disk::assert_detects_bit_flips;

    fn root() -> Root {
        let extents = [(3, 70), (4, 2), (9, 0)].map(|(number, slot)| Extent {
            number,
            checksum: number << 40,
            slot,
        });
        Root {
            index: Index(12),
            extent_bytes: 8192,
            extents: extents.to_vec(),
            manifest: vec![7; 300],
        }
    }

    #[test]
    fn root_round_trips_and_detects_every_flipped_byte() {
        let bytes = root().encode();
        assert_eq!(Root::decode(bytes.padded()), Some(root()));
        assert_detects_bit_flips(&bytes, |bytes| {
            Root::decode(Block::from_slice(bytes).padded()).is_none()
        });
    }

    #[test]
    fn range_across_two_extents_reads_both_slots() {
        let root = root();
        let reads = root.plan_reads(4 * 8192 - 100, 4300).unwrap();
        let reads: Vec<_> =
            reads.iter().map(|e| (e.file, e.offset, e.aligned_len, e.skip, e.len)).collect();
        let file = File::Pages(0);
        assert_eq!(
            reads,
            [(file, 70 * 8192 + 4096, 4096, 3996, 100), (file, 2 * 8192, 8192, 0, 4200)]
        );
        assert!(root.plan_reads(5 * 8192 - 1, 2).is_none());
    }
}
