//! A frame is a 4 KiB block of log metadata in a segment's header zone.
//!
//! Each batch has a frame, which is written concurrently with the batch's body. The batch is
//! durable once both writes have completed. A frame holds the header and location of its own batch
//! and of the preceding batches, so several frames have a copy of each header.
//!
//! A *state* frame belongs to no batch. It is written when a segment starts, and to record the
//! durable index when no batches are in flight.

use std::collections::VecDeque;

use quorate_base::{Block, BlockMut, BootCount, ClusterId, Index, NodeId, PAGE};

use crate::batch::{BATCH_HEADER_BYTES, BatchHeader};
use crate::bytes::{has_valid_checksum, u16_at, u32_at, u64_at, u128_at, write_checksum};
use crate::layout::BatchLocation;

/// The maximum number of batch headers in a frame.
pub const HEADERS_MAX: usize = 24;

const MAGIC: u32 = u32::from_le_bytes(*b"QFRM");
pub const VERSION: u16 = 1;
const FIXED_BYTES: usize = 128;
const ENTRY_BYTES: usize = BATCH_HEADER_BYTES + 16;
const _: () = assert!(FIXED_BYTES + HEADERS_MAX * ENTRY_BYTES <= PAGE);

/// A batch header and its location, encoded as in a frame.
#[derive(Clone, Copy, Debug)]
pub struct Entry([u8; ENTRY_BYTES]);

impl Entry {
    pub fn new(header: &BatchHeader, location: BatchLocation) -> Entry {
        let mut bytes = [0; ENTRY_BYTES];
        let (header_bytes, location_bytes) = bytes.split_at_mut(BATCH_HEADER_BYTES);
        header_bytes.copy_from_slice(&header.encode());
        location_bytes[0..4].copy_from_slice(&location.file.to_le_bytes());
        location_bytes[4..8].copy_from_slice(&location.slot.to_le_bytes());
        location_bytes[8..12].copy_from_slice(&location.page.to_le_bytes());
        Entry(bytes)
    }
}

/// The fixed part of a frame.
///
/// ```text
///   0 magic u32 | 4 crc u32 over the rest | 8 version u16 | 10 kind u16 | 12 count u32
///  16 cluster u128 | 32 node u8, zero | 40 boot u64 | 48 sequence u64 | 56 file u32 | 60 slot u32
///  64 era u64 | 72 era_start u64 | 80 watermark u64 | 88 index u64 | 96 first_index u64
/// 104 generation u64 | 112 commit u64 | 120 zero
/// 128 entries, newest first, each: header 128 | file u32 | slot u32 | page u32 | zero u32
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Frame {
    pub kind: Kind,
    pub cluster: ClusterId,
    pub node: NodeId,
    /// The boot count of the node when it wrote the frame.
    pub boot: BootCount,
    /// The sequence number of the frame's segment. Each reuse of a file gets a new number.
    pub sequence: u64,
    /// The file for which the frame was written; `slot` is its intended slot. A frame found
    /// anywhere else was misdirected by the disk.
    pub file: u32,
    pub slot: u32,
    /// A new *era* begins whenever the log is opened, truncated or restarted from a snapshot.
    /// Batches above `era_start` that were written in an older era are no longer part of the log.
    pub era: u64,
    pub era_start: Index,
    /// All batches up to this index were durable when the frame was written.
    pub watermark: Index,
    /// The index of the frame's batch. In a state frame, it is the last index of the log.
    pub index: Index,
    /// The index of the first batch in the frame's segment.
    pub first_index: Index,
    /// The superblock's generation when the frame was written. If the superblock on disk has a
    /// lower generation, it was rolled back.
    pub generation: u64,
    /// All batches up to this index were committed and durable when the frame was written.
    pub commit: Index,
    /// The number of batch headers in the frame. `encode` ignores this field, and derives the
    /// number from its `headers` argument.
    pub count: u32,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Kind {
    #[default]
    Batch,
    State,
}

/// Why a block of the header zone is not a frame that this build can read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FrameError {
    /// The block was never written.
    Blank,
    Damaged,
    /// The frame is intact, but this build does not know its format.
    Version(u16),
}

impl Frame {
    /// Encodes the frame with the last `HEADERS_MAX` entries of `headers`, which must be ordered by
    /// ascending index.
    pub fn encode(&self, headers: &VecDeque<Entry>) -> Block {
        let mut block = BlockMut::zeroed(PAGE);
        let out = block.bytes_mut();
        let count = headers.len().min(HEADERS_MAX);
        let kind: u16 = match self.kind {
            Kind::Batch => 1,
            Kind::State => 2,
        };

        out[0..4].copy_from_slice(&MAGIC.to_le_bytes());
        out[8..10].copy_from_slice(&VERSION.to_le_bytes());
        out[10..12].copy_from_slice(&kind.to_le_bytes());
        out[12..16].copy_from_slice(&(count as u32).to_le_bytes());
        out[16..32].copy_from_slice(&self.cluster.0.to_le_bytes());
        out[32] = self.node.0;
        out[40..48].copy_from_slice(&self.boot.0.to_le_bytes());
        out[48..56].copy_from_slice(&self.sequence.to_le_bytes());
        out[56..60].copy_from_slice(&self.file.to_le_bytes());
        out[60..64].copy_from_slice(&self.slot.to_le_bytes());
        out[64..72].copy_from_slice(&self.era.to_le_bytes());
        out[72..80].copy_from_slice(&self.era_start.0.to_le_bytes());
        out[80..88].copy_from_slice(&self.watermark.0.to_le_bytes());
        out[88..96].copy_from_slice(&self.index.0.to_le_bytes());
        out[96..104].copy_from_slice(&self.first_index.0.to_le_bytes());
        out[104..112].copy_from_slice(&self.generation.to_le_bytes());
        out[112..120].copy_from_slice(&self.commit.0.to_le_bytes());

        for (index, entry) in headers.iter().rev().take(count).enumerate() {
            out[FIXED_BYTES + index * ENTRY_BYTES..][..ENTRY_BYTES].copy_from_slice(&entry.0);
        }

        write_checksum(out);
        block.freeze()
    }

    /// Decodes a page of a header zone. The caller must compare `file` and `slot` with the page's
    /// location to detect a misdirected write.
    pub fn decode(page: &[u8]) -> Result<Frame, FrameError> {
        let Some(page) = page.first_chunk::<PAGE>() else { return Err(FrameError::Damaged) };
        if u32_at(page, 0) != MAGIC {
            let is_blank = page.iter().all(|&byte| byte == 0);
            return Err(if is_blank { FrameError::Blank } else { FrameError::Damaged });
        }
        if !has_valid_checksum(page) {
            return Err(FrameError::Damaged);
        }
        if u16_at(page, 8) != VERSION {
            return Err(FrameError::Version(u16_at(page, 8)));
        }

        let kind = match u16_at(page, 10) {
            1 => Kind::Batch,
            2 => Kind::State,
            _ => return Err(FrameError::Damaged),
        };
        let count = u32_at(page, 12);
        if count as usize > HEADERS_MAX || (kind == Kind::Batch && count == 0) {
            return Err(FrameError::Damaged);
        }

        Ok(Frame {
            kind,
            cluster: ClusterId(u128_at(page, 16)),
            node: NodeId(page[32]),
            boot: BootCount(u64_at(page, 40)),
            sequence: u64_at(page, 48),
            file: u32_at(page, 56),
            slot: u32_at(page, 60),
            era: u64_at(page, 64),
            era_start: Index(u64_at(page, 72)),
            watermark: Index(u64_at(page, 80)),
            index: Index(u64_at(page, 88)),
            first_index: Index(u64_at(page, 96)),
            generation: u64_at(page, 104),
            commit: Index(u64_at(page, 112)),
            count,
        })
    }

    /// Iterates over the batch headers, newest first. `page` must be the page from which this frame
    /// was decoded.
    pub fn headers<'a>(
        &self,
        page: &'a [u8],
    ) -> impl Iterator<Item = (BatchHeader, BatchLocation)> + 'a {
        let entries = &page[FIXED_BYTES..FIXED_BYTES + self.count as usize * ENTRY_BYTES];
        entries.as_chunks::<ENTRY_BYTES>().0.iter().filter_map(|entry| {
            let header = BatchHeader::decode(entry).ok()?;
            let location = BatchLocation {
                file: u32_at(entry, BATCH_HEADER_BYTES),
                slot: u32_at(entry, BATCH_HEADER_BYTES + 4),
                page: u32_at(entry, BATCH_HEADER_BYTES + 8),
            };
            Some((header, location))
        })
    }

    pub fn new(kind: Kind, index: Index) -> Frame {
        Frame { kind, index, ..Frame::default() }
    }
}

#[cfg(test)]
mod tests {
    use quorate_base::{Chain, Epoch, Nanos};

    use super::*;
    use crate::BatchBuilder;
    use crate::test_disk::assert_detects_bit_flips;

    fn headers(count: u64) -> VecDeque<Entry> {
        let make_entry = |n| {
            let batch = BatchBuilder::default().seal(
                ClusterId(1),
                Epoch(1),
                Index(n),
                Chain(0),
                0,
                0,
                Nanos(0),
            );
            Entry::new(batch.header(), BatchLocation { file: 3, slot: n as u32, page: 7 })
        };
        (1..=count).map(make_entry).collect()
    }

    fn sample() -> Frame {
        Frame {
            cluster: ClusterId(1),
            node: NodeId(2),
            sequence: 9,
            file: 3,
            slot: 30,
            era: 4,
            era_start: Index(5),
            watermark: Index(6),
            first_index: Index(1),
            generation: 8,
            commit: Index(5),
            ..Frame::new(Kind::Batch, Index(30))
        }
    }

    #[test]
    fn frame_round_trips_with_newest_headers_first() {
        let page = sample().encode(&headers(30));
        let decoded = Frame::decode(&page).unwrap();
        assert_eq!(decoded, Frame { count: HEADERS_MAX as u32, ..sample() });
        let indexes: Vec<u64> = decoded.headers(&page).map(|(header, _)| header.index.0).collect();
        assert_eq!(indexes, (7..=30).rev().collect::<Vec<_>>());
        assert_eq!(
            decoded.headers(&page).next().unwrap().1,
            BatchLocation { file: 3, slot: 30, page: 7 }
        );
    }

    #[test]
    fn every_flipped_byte_is_detected() {
        let page = sample().encode(&headers(3));
        assert_detects_bit_flips(&page, |bytes| Frame::decode(bytes) == Err(FrameError::Damaged));
        assert_eq!(Frame::decode(&[0; PAGE]), Err(FrameError::Blank));
    }
}
