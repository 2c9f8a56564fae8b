//! A batch is one entry of the log. It has an index, an epoch and any number of commands.
//!
//! A batch has the same encoding on the network, on disk and in the apply stage, so all its copies
//! are identical. Data that differs between nodes, such as the durable index and the batch's
//! location on disk, is stored separately in a `Frame`.

use quorate_base::{Block, BlockMut, Chain, ClusterId, Epoch, Index, Nanos, PAGE, checksum};

use crate::bytes::{u16_at, u32_at, u64_at, u128_at};

/// The size of the header. The commands follow directly, each 16-byte aligned.
pub const BATCH_HEADER_BYTES: usize = 128;

/// The maximum size of a batch in bytes, including the header. Larger batches would take too much
/// of `Params::window_bytes`, and a smaller limit would make disk writes less efficient.
pub const BATCH_MAX: usize = 2 << 20;
const _: () = assert!(BATCH_MAX.is_multiple_of(PAGE));

const MAGIC: u32 = u32::from_le_bytes(*b"QBAT");
const VERSION: u16 = 1;

/// The bits of `BatchHeader::flags`. They tell the consensus code what a batch holds, so that it
/// need not parse the commands.
pub mod flag {
    /// The batch is the first of its epoch, and has no client command.
    pub const EPOCH_START: u16 = 1;
    /// The batch holds exactly one command, which changes the cluster's membership.
    pub const CONFIG: u16 = 2;
    /// Nodes take a snapshot at this batch's index.
    pub const SNAPSHOT: u16 = 4;
    /// The batch holds exactly one command, which drops lost keys. The apply stage needs it ahead
    /// of the earlier batches.
    pub const DROP: u16 = 8;
}

/// The header of a batch. All numbers are encoded little-endian.
///
/// ```text
///  0 magic u32 | 4 version u16 | 6 flags u16 | 8 cluster u128 | 24 epoch u64 | 32 index u64
/// 40 wall_ms u64 | 48 ticks u64 | 56 count u32 | 60 length u32 | 64 prev u128 | 80 chain u128
/// 96 body crc u32 | 100 header crc u32 | 104 zero
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchHeader {
    pub flags: u16,
    pub cluster: ClusterId,
    pub epoch: Epoch,
    pub index: Index,
    /// The leader's wall-clock time when it sealed the batch, in milliseconds since the Unix epoch.
    /// It can jump, so deadlines use `ticks`.
    pub wall_ms: u64,
    /// The cluster time, which is monotonic across leaders. All deadlines use it.
    pub ticks: Nanos,
    /// The number of commands in the body.
    pub count: u32,
    /// The size of header and body in bytes, always a multiple of 16.
    pub length: u32,
    /// The chain hash of the previous batch. `chain` is the hash of the log up to and including
    /// this batch.
    pub prev: Chain,
    pub chain: Chain,
    pub body_crc: u32,
}

/// The reason why some bytes are not a valid batch. If they came from a peer, the connection is
/// closed. If they came from the disk, they indicate damage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BatchError {
    #[error("no batch starts here")]
    Magic,
    #[error("batch format {0}, this build reads up to {VERSION}; start a newer release")]
    Version(u16),
    #[error("batch head fails its checksum")]
    HeaderChecksum,
    #[error("batch body fails its checksum")]
    BodyChecksum,
    #[error("batch claims {claimed} bytes, {actual} are present")]
    Length { claimed: usize, actual: usize },
}

impl BatchHeader {
    /// Decodes and verifies a header, without reading the body.
    pub fn decode(bytes: &[u8]) -> Result<BatchHeader, BatchError> {
        let Some(header) = bytes.first_chunk::<BATCH_HEADER_BYTES>() else {
            return Err(BatchError::Length { claimed: BATCH_HEADER_BYTES, actual: bytes.len() });
        };

        if u32_at(header, 0) != MAGIC {
            return Err(BatchError::Magic);
        }
        if u32_at(header, 100) != checksum::crc32c(&header[..100]) || header[104..] != [0; 24] {
            return Err(BatchError::HeaderChecksum);
        }
        if u16_at(header, 4) != VERSION {
            return Err(BatchError::Version(u16_at(header, 4)));
        }

        let length = u32_at(header, 60) as usize;
        if !(BATCH_HEADER_BYTES..=BATCH_MAX).contains(&length) || !length.is_multiple_of(16) {
            return Err(BatchError::Length { claimed: length, actual: bytes.len() });
        }

        Ok(BatchHeader {
            flags: u16_at(header, 6),
            cluster: ClusterId(u128_at(header, 8)),
            epoch: Epoch(u64_at(header, 24)),
            index: Index(u64_at(header, 32)),
            wall_ms: u64_at(header, 40),
            ticks: Nanos(u64_at(header, 48)),
            count: u32_at(header, 56),
            length: u32_at(header, 60),
            prev: Chain(u128_at(header, 64)),
            chain: Chain(u128_at(header, 80)),
            body_crc: u32_at(header, 96),
        })
    }

    pub fn encode(&self) -> [u8; BATCH_HEADER_BYTES] {
        let mut header = [0; BATCH_HEADER_BYTES];
        header[0..4].copy_from_slice(&MAGIC.to_le_bytes());
        header[4..6].copy_from_slice(&VERSION.to_le_bytes());
        header[6..8].copy_from_slice(&self.flags.to_le_bytes());
        header[8..24].copy_from_slice(&self.cluster.0.to_le_bytes());
        header[24..32].copy_from_slice(&self.epoch.0.to_le_bytes());
        header[32..40].copy_from_slice(&self.index.0.to_le_bytes());
        header[40..48].copy_from_slice(&self.wall_ms.to_le_bytes());
        header[48..56].copy_from_slice(&self.ticks.0.to_le_bytes());
        header[56..60].copy_from_slice(&self.count.to_le_bytes());
        header[60..64].copy_from_slice(&self.length.to_le_bytes());
        header[64..80].copy_from_slice(&self.prev.0.to_le_bytes());
        header[80..96].copy_from_slice(&self.chain.0.to_le_bytes());
        header[96..100].copy_from_slice(&self.body_crc.to_le_bytes());

        let crc = checksum::crc32c(&header[..100]);
        header[100..104].copy_from_slice(&crc.to_le_bytes());
        header
    }

    /// Computes the value that `chain` must have for this header and `body`.
    fn chain_hash(&self, body: &[u8]) -> Chain {
        // Hash only the header fields before `chain`. The checksums after it are derived from the
        // rest.
        checksum::chain_hash(self.prev, &self.encode()[..80], body)
    }
}

/// An immutable, verified batch. Clones share its memory.
#[derive(Clone, Debug)]
pub struct Batch {
    header: BatchHeader,
    block: Block,
}

impl Batch {
    /// Parses a batch from a disk or a peer. Verifies the header, the length, the body checksum and
    /// the chain hash.
    pub fn from_block(block: Block) -> Result<Batch, BatchError> {
        Ok(Batch { header: Batch::verify(&block)?, block })
    }

    /// Runs the same checks as `from_block` on borrowed bytes, and returns the header.
    pub fn verify(bytes: &[u8]) -> Result<BatchHeader, BatchError> {
        let header = BatchHeader::decode(bytes)?;
        let claimed = header.length as usize;
        if claimed != bytes.len() {
            return Err(BatchError::Length { claimed, actual: bytes.len() });
        }

        let body = &bytes[BATCH_HEADER_BYTES..];
        if checksum::crc32c(body) != header.body_crc || header.chain_hash(body) != header.chain {
            return Err(BatchError::BodyChecksum);
        }
        Ok(header)
    }

    pub fn header(&self) -> &BatchHeader {
        &self.header
    }

    pub fn index(&self) -> Index {
        self.header.index
    }

    pub fn epoch(&self) -> Epoch {
        self.header.epoch
    }

    pub fn chain(&self) -> Chain {
        self.header.chain
    }

    pub fn has_flag(&self, flag: u16) -> bool {
        self.header.flags & flag != 0
    }

    /// The encoded header and body. They are sent to peers as they are, and padded to whole pages
    /// when written to disk.
    pub fn block(&self) -> &Block {
        &self.block
    }

    /// The encoded commands, one after another.
    pub fn body(&self) -> &[u8] {
        &self.block[BATCH_HEADER_BYTES..]
    }
}

/// Collects the commands of a batch until `seal` completes it.
#[derive(Debug)]
pub struct BatchBuilder {
    block: BlockMut,
    count: u32,
}

impl Default for BatchBuilder {
    fn default() -> Self {
        BatchBuilder::with_capacity(BATCH_HEADER_BYTES)
    }
}

impl BatchBuilder {
    pub fn with_capacity(bytes: usize) -> BatchBuilder {
        let mut block = BlockMut::with_capacity(bytes);
        block.grow(BATCH_HEADER_BYTES);
        BatchBuilder { block, count: 0 }
    }

    /// Appends `commands`, which must consist of `count` encoded commands, each padded to a
    /// multiple of 16 bytes.
    pub fn push(&mut self, commands: &[u8], count: u32) {
        assert!(commands.len().is_multiple_of(16), "commands are padded to 16 bytes");
        assert!(
            self.len() + commands.len() <= BATCH_MAX,
            "a batch holds at most {BATCH_MAX} bytes"
        );

        self.block.extend(commands);
        self.count += count;
    }

    /// The current size of the header and the body, in bytes.
    pub fn len(&self) -> usize {
        self.block.len()
    }

    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// The bytes that the batch has allocated.
    pub fn capacity(&self) -> usize {
        self.block.capacity()
    }

    pub fn count(&self) -> u32 {
        self.count
    }

    /// Finishes the batch by filling in the header, the body checksum and the chain hash.
    #[expect(clippy::too_many_arguments, reason = "each is one field of the header")]
    pub fn seal(
        mut self,
        cluster: ClusterId,
        epoch: Epoch,
        index: Index,
        prev: Chain,
        flags: u16,
        wall_ms: u64,
        ticks: Nanos,
    ) -> Batch {
        let mut header = BatchHeader {
            flags,
            cluster,
            epoch,
            index,
            wall_ms,
            ticks,
            count: self.count,
            length: self.block.len() as u32,
            prev,
            chain: Chain::default(),
            body_crc: checksum::crc32c(&self.block.bytes()[BATCH_HEADER_BYTES..]),
        };

        header.chain = header.chain_hash(&self.block.bytes()[BATCH_HEADER_BYTES..]);
        self.block.bytes_mut()[..BATCH_HEADER_BYTES].copy_from_slice(&header.encode());
        Batch { header, block: self.block.freeze() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_disk::assert_detects_bit_flips;

    fn sample() -> Batch {
        let mut builder = BatchBuilder::default();
        builder.push(&[9; 160], 2);
        builder.seal(ClusterId(5), Epoch(2), Index(7), Chain(3), flag::EPOCH_START, 11, Nanos(12))
    }

    #[test]
    fn a_sealed_batch_round_trips() {
        let batch = sample();
        let decoded = Batch::from_block(Block::from_slice(batch.block())).unwrap();
        assert_eq!(decoded.header(), batch.header());
        assert_eq!(decoded.body(), &[9; 160]);
        assert!(decoded.has_flag(flag::EPOCH_START) && !decoded.has_flag(flag::CONFIG));
    }

    #[test]
    fn every_flipped_byte_is_detected() {
        assert_detects_bit_flips(sample().block(), |bytes| {
            Batch::from_block(Block::from_slice(bytes)).is_err()
        });
    }
}
