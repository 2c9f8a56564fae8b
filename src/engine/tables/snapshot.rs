//! The format of a snapshot: all tables of all realms at one index, in chunks with checksums.
//!
//! ```text
//! chunk   0 magic u32 | 4 version u16 | 6 kind u16 | 8 index u64 | 16 number u64
//!         24 records u32 | 28 length u32 | 32 crc u32 of the body | 36 crc u32 of bytes 0..36
//!         40 body | zeros up to the next page
//! record  0 realm u8 | 1 table u8 | 2 key length u16 | 4 value length u32 | key | value
//! footer  per table: 0 realm u8 | 1 table u8 | 2 zero u16 | 4 zero u32 | records u64 | digest u128
//! ```
//! Records are sorted by realm, table and key. A chunk ends after `CHUNK_RECORDS` records or once
//! it reaches `CHUNK_BYTES`, regardless of how many records each call of the encoder handles. The
//! same state therefore yields the same bytes on every replica. A realm's history is stored as its
//! table `HISTORY_TABLE`. Each history block is a separate chunk, with the same layout as in
//! memory:
//! ```text
//! block   0 realm u8 | 1 table u8 | 2 zero u16 | 4 zero u32 | 8 number of the first entry u64
//!         per entry its end u32 | bytes
//! ```
//! The last chunk is the footer. It lists every table with its count and digest, which the loader
//! verifies.

mod measure;

pub use measure::SizeCalculator;
use quorate_base::{Block, BlockMut, Index, PAGE, checksum};
use triomphe::Arc;

use super::access::{AlwaysOk, PageAccess, REQUIRED};
use super::history::{self, FrozenHistory, History};
use super::location::PartId;
use super::table::{Builder, FrozenTable, Key, LeafImage, OutOfOrder, Table};

pub const CHUNK_RECORDS: u32 = 4096;
pub const CHUNK_BYTES: usize = 256 << 10;
/// An upper bound on a chunk's body. A body exceeds `CHUNK_BYTES` by at most one record, and
/// records are far smaller than this bound.
const BODY_MAX: usize = 16 << 20;
const HEADER_BYTES: usize = 40;
const RECORD_HEADER_BYTES: usize = 8;
const FOOTER_ENTRY_BYTES: usize = 32;
const MAGIC: u32 = u32::from_le_bytes(*b"QSNP");
/// The version of the snapshot format. Version 2 added the history of keys, version 3 stored
/// histories in blocks, and version 4 added the time of a session's last handshake.
pub const VERSION: u16 = 4;
const KIND_RECORDS: u16 = 1;
const KIND_FOOTER: u16 = 2;
const KIND_BLOCK: u16 = 3;
/// The size of the header that precedes the entry offsets in a history block's chunk.
const BLOCK_HEADER_BYTES: usize = 16;

/// The table number reserved for a realm's history.
pub const HISTORY_TABLE: u8 = 0x80;

/// Returns the format version of the snapshot that starts with `bytes`, or `None` if they are
/// damaged or not a snapshot.
pub fn format_version(bytes: &[u8]) -> Option<u16> {
    match ChunkHeader::decode(bytes.first_chunk()?, 0, 0) {
        Ok(_) => Some(VERSION),
        Err(SnapshotError::UnsupportedVersion { version }) => Some(version),
        Err(_) => None,
    }
}

/// A table or history to write to a snapshot.
pub enum Part {
    Table(FrozenTable),
    History(FrozenHistory),
}

/// A table or history loaded from a snapshot.
#[allow(
    clippy::large_enum_variant,
    reason = "a state has only a few parts, and each is moved once"
)]
pub enum LoadedPart {
    Table(Table),
    History(History),
}

/// Encodes the state at one log index into chunks, incrementally.
pub struct SnapshotEncoder {
    index: Index,
    /// Sorted by realm and table number in descending order, so the next part is the last element.
    parts: Vec<(u8, u8, Part)>,
    footer: Vec<u8>,
    footer_entry_count: u32,
    chunk_number: u64,
    chunk: BlockMut,
    /// The number of records in `chunk`.
    record_count: u32,
    is_done: bool,
}

/// The result of [`SnapshotEncoder::advance`].
#[derive(Debug)]
pub enum EncodeStep {
    /// The chunk is not full yet.
    More,
    /// The next chunk, padded to whole pages.
    Chunk(Block),
    /// All chunks have been returned.
    End,
}

/// Why a snapshot must not be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SnapshotError {
    #[error("no chunk of a snapshot starts at byte {offset}")]
    BadMagic { offset: u64 },
    #[error("it has format {version}, this build reads format {VERSION}")]
    UnsupportedVersion { version: u16 },
    #[error("chunk {chunk_number} of the snapshot fails its checksum")]
    Checksum { chunk_number: u64 },
    #[error("chunk {chunk_number} of the snapshot is out of place")]
    Misplaced { chunk_number: u64 },
    #[error("chunk {chunk_number} of the snapshot: {source}")]
    OutOfOrder { chunk_number: u64, source: OutOfOrder },
    #[error("chunk {chunk_number} of the snapshot does not match its header")]
    Malformed { chunk_number: u64 },
    #[error("table {table} of realm {realm} does not match the count or digest in the snapshot")]
    DigestMismatch { realm: u8, table: u8 },
    #[error("the snapshot ends before its closing chunk")]
    Truncated,
}

/// Increments `blocking_reads` if the table's next record needs a blocking read. Returns true if
/// the count then exceeds the limit for one step, in which case the step should end before that
/// record.
fn exceeds_read_budget(table: &FrozenTable, blocking_reads: &mut usize) -> bool {
    const READS_MAX: usize = 32;
    *blocking_reads += usize::from(table.may_block());
    *blocking_reads > READS_MAX
}

impl From<FrozenTable> for Part {
    fn from(table: FrozenTable) -> Part {
        Part::Table(table)
    }
}

impl Part {
    fn count_and_digest(&self) -> (u64, u128) {
        match self {
            Part::Table(table) => (table.count, table.digest),
            Part::History(history) => (history.count, history.digest),
        }
    }
}

impl LoadedPart {
    /// The number of records, and their digest.
    pub fn count_and_digest(&self) -> (u64, u128) {
        match self {
            LoadedPart::Table(table) => (table.len(), table.digest()),
            LoadedPart::History(history) => (history.len(), history.digest()),
        }
    }

    pub fn size_bytes(&self) -> u64 {
        match self {
            LoadedPart::Table(table) => table.size_bytes(),
            LoadedPart::History(history) => history.size_bytes(),
        }
    }
}

impl SnapshotEncoder {
    /// Creates an encoder for the state at log index `index`. `parts` must be sorted by realm and
    /// table number.
    pub fn new(index: Index, mut parts: Vec<(u8, u8, Part)>) -> SnapshotEncoder {
        assert!(parts.is_sorted_by_key(|(realm, table_number, _)| (*realm, *table_number)));

        let mut footer = Vec::new();
        for (realm, table_number, part) in &parts {
            let (count, digest) = part.count_and_digest();
            footer.extend_from_slice(&[*realm, *table_number, 0, 0, 0, 0, 0, 0]);
            footer.extend_from_slice(&count.to_le_bytes());
            footer.extend_from_slice(&digest.to_le_bytes());
        }

        let footer_entry_count = parts.len() as u32;
        parts.reverse();
        let chunk = BlockMut::with_capacity(0);
        SnapshotEncoder {
            index,
            parts,
            footer,
            footer_entry_count,
            chunk_number: 0,
            chunk,
            record_count: 0,
            is_done: false,
        }
    }

    pub fn index(&self) -> Index {
        self.index
    }

    /// Encodes up to `max_records` more records. Reads evicted pages as a command does, so a node
    /// must use `try_advance` instead.
    pub fn advance(&mut self, max_records: usize) -> EncodeStep {
        self.try_advance(max_records, REQUIRED).always_ok()
    }

    /// Like `advance`, with the given access.
    pub fn try_advance<A: PageAccess>(
        &mut self,
        max_records: usize,
        access: A,
    ) -> Result<EncodeStep, A::Error> {
        let mut blocking_reads = 0;
        for _ in 0..max_records {
            let Some((realm, table_number, part)) = self.parts.last_mut() else {
                return Ok(self.finish());
            };

            let next_record = match part {
                Part::Table(table) if exceeds_read_budget(table, &mut blocking_reads) => break,
                Part::Table(table) => table.try_next(access)?,
                // History blocks get their own chunks, so seal the open chunk first.
                Part::History(_) if self.record_count > 0 => {
                    return Ok(EncodeStep::Chunk(self.seal(KIND_RECORDS)));
                }
                Part::History(history) => {
                    if let Some(block) = history.try_next(access)? {
                        let id = [*realm, *table_number];
                        return Ok(EncodeStep::Chunk(self.encode_block(id, &block)));
                    }
                    None
                }
            };
            let Some((key, value)) = next_record else {
                self.parts.pop();
                continue;
            };

            if self.record_count == 0 {
                self.chunk = BlockMut::with_capacity(CHUNK_BYTES + 8 * PAGE);
                self.chunk.grow(HEADER_BYTES);
            }

            append_record(&mut self.chunk, [*realm, *table_number], key, value);
            self.record_count += 1;
            if self.record_count == CHUNK_RECORDS || self.chunk.len() >= HEADER_BYTES + CHUNK_BYTES
            {
                return Ok(EncodeStep::Chunk(self.seal(KIND_RECORDS)));
            }
        }
        Ok(EncodeStep::More)
    }

    /// Returns the last chunk of records, then the footer, and then `End`.
    fn finish(&mut self) -> EncodeStep {
        if self.record_count > 0 {
            return EncodeStep::Chunk(self.seal(KIND_RECORDS));
        }
        if std::mem::replace(&mut self.is_done, true) {
            return EncodeStep::End;
        }

        self.record_count = self.footer_entry_count;
        self.chunk = BlockMut::with_capacity(HEADER_BYTES + self.footer.len());
        self.chunk.grow(HEADER_BYTES);
        self.chunk.extend(&self.footer);
        EncodeStep::Chunk(self.seal(KIND_FOOTER))
    }

    fn encode_block(&mut self, id: PartId, block: &history::Block) -> Block {
        let ends = block.ends.as_flattened();
        self.chunk =
            BlockMut::with_capacity(HEADER_BYTES + BLOCK_HEADER_BYTES + block.stored_len());
        self.chunk.grow(HEADER_BYTES);

        let mut header = [0; BLOCK_HEADER_BYTES];
        header[..2].copy_from_slice(&id);
        header[8..].copy_from_slice(&block.first.to_le_bytes());
        [&header[..], ends, &block.bytes].into_iter().for_each(|piece| self.chunk.extend(piece));

        self.record_count = block.ends.len() as u32;
        self.seal(KIND_BLOCK)
    }

    fn seal(&mut self, kind: u16) -> Block {
        let mut chunk = std::mem::replace(&mut self.chunk, BlockMut::with_capacity(0));
        let body = &chunk.bytes()[HEADER_BYTES..];
        let length = body.len() as u32;
        let crc = checksum::crc32c(body);

        let header = &mut chunk.bytes_mut()[..HEADER_BYTES];
        header[0..4].copy_from_slice(&MAGIC.to_le_bytes());
        header[4..6].copy_from_slice(&VERSION.to_le_bytes());
        header[6..8].copy_from_slice(&kind.to_le_bytes());
        header[8..16].copy_from_slice(&self.index.0.to_le_bytes());
        header[16..24].copy_from_slice(&self.chunk_number.to_le_bytes());
        header[24..28].copy_from_slice(&self.record_count.to_le_bytes());
        header[28..32].copy_from_slice(&length.to_le_bytes());
        header[32..36].copy_from_slice(&crc.to_le_bytes());
        let crc = checksum::crc32c(&header[..36]);
        header[36..40].copy_from_slice(&crc.to_le_bytes());

        self.chunk_number += 1;
        self.record_count = 0;
        let padding = chunk.len().next_multiple_of(PAGE) - chunk.len();
        chunk.grow(padding); // Chunks start on page boundaries.
        chunk.freeze()
    }
}

#[inline]
fn append_record(chunk: &mut BlockMut, id: PartId, key: Key<'_>, value: &[u8]) {
    let mut header = [0; RECORD_HEADER_BYTES];
    header[..2].copy_from_slice(&id);
    header[2..4].copy_from_slice(&(key.len() as u16).to_le_bytes());
    header[4..8].copy_from_slice(&(value.len() as u32).to_le_bytes());

    let (prefix, tail) = key.parts();
    for piece in [&header[..], prefix, tail, value] {
        chunk.extend(piece);
    }
}

/// Builds the tables of a snapshot from its bytes, as they arrive.
#[derive(Default)]
pub struct Loader {
    index: Index,
    /// The bytes received so far of an incomplete chunk.
    partial_chunk: Vec<u8>,
    /// The offset of the current chunk in the snapshot.
    offset: u64,
    chunk_number: u64,
    parts: Vec<(u8, u8, LoadedPart)>,
    current_part: Option<(u8, u8, PartBuilder)>,
    is_complete: bool,
}

#[allow(clippy::large_enum_variant, reason = "there is one for each table that is being loaded")]
enum PartBuilder {
    Table(Builder),
    History(History),
}

struct ChunkHeader {
    kind: u16,
    index: Index,
    chunk_number: u64,
    records: u32,
    length: usize,
    crc: u32,
}

impl ChunkHeader {
    /// The size of the chunk, including header and padding.
    fn padded_len(&self) -> usize {
        (HEADER_BYTES + self.length).next_multiple_of(PAGE)
    }

    fn decode(
        header: &[u8; HEADER_BYTES],
        offset: u64,
        expected_number: u64,
    ) -> Result<ChunkHeader, SnapshotError> {
        let u16_at = |offset: usize| u16::from_le_bytes([header[offset], header[offset + 1]]);
        let u32_at =
            |offset: usize| u32::from_le_bytes(header[offset..offset + 4].try_into().unwrap());
        let u64_at =
            |offset: usize| u64::from_le_bytes(header[offset..offset + 8].try_into().unwrap());

        if u32_at(0) != MAGIC {
            return Err(SnapshotError::BadMagic { offset });
        }
        if u32_at(36) != checksum::crc32c(&header[..36]) {
            return Err(SnapshotError::Checksum { chunk_number: expected_number });
        }
        if u16_at(4) != VERSION {
            return Err(SnapshotError::UnsupportedVersion { version: u16_at(4) });
        }
        let length = u32_at(28) as usize;
        if length > BODY_MAX {
            return Err(SnapshotError::Malformed { chunk_number: expected_number });
        }

        let kind = u16_at(6);
        let index = Index(u64_at(8));
        Ok(ChunkHeader {
            kind,
            index,
            chunk_number: u64_at(16),
            records: u32_at(24),
            length,
            crc: u32_at(32),
        })
    }
}

impl Loader {
    /// Creates a loader that expects the snapshot of log index `index`.
    pub fn new(index: Index) -> Loader {
        Loader { index, ..Loader::default() }
    }

    /// Consumes the next bytes, in pieces of any size. Returns true once the footer has arrived and
    /// all tables match it.
    pub fn feed(&mut self, mut bytes: &[u8]) -> Result<bool, SnapshotError> {
        // First complete a chunk that began in an earlier call. Only such split chunks are copied.
        while !self.is_complete && !self.partial_chunk.is_empty() {
            let mut partial_chunk = std::mem::take(&mut self.partial_chunk);
            let decoded_header = partial_chunk
                .first_chunk()
                .map(|header| ChunkHeader::decode(header, self.offset, self.chunk_number));
            let needed_len =
                decoded_header.transpose()?.map_or(HEADER_BYTES, |header| header.padded_len());

            let (piece, rest) = bytes.split_at(bytes.len().min(needed_len - partial_chunk.len()));
            partial_chunk.extend_from_slice(piece);
            bytes = rest;

            let consumed_bytes = self.load_chunks(&partial_chunk)?;
            if consumed_bytes < partial_chunk.len() {
                self.partial_chunk = partial_chunk;
            }
            if bytes.is_empty() {
                return Ok(self.is_complete);
            }
        }

        let consumed_bytes = self.load_chunks(bytes)?;
        self.partial_chunk.extend_from_slice(&bytes[consumed_bytes..]);
        Ok(self.is_complete)
    }

    /// Loads the complete chunks at the start of `bytes`, and returns their size.
    fn load_chunks(&mut self, bytes: &[u8]) -> Result<usize, SnapshotError> {
        let mut consumed_bytes = 0;
        while !self.is_complete
            && let Some(header) = bytes[consumed_bytes..].first_chunk::<HEADER_BYTES>()
        {
            let header = ChunkHeader::decode(header, self.offset, self.chunk_number)?;
            let Some(chunk) = bytes[consumed_bytes..].get(..header.padded_len()) else { break };

            // Check the padding too, so that every byte of the snapshot is verified.
            if chunk[HEADER_BYTES + header.length..].iter().any(|&byte| byte != 0) {
                return Err(SnapshotError::Checksum { chunk_number: self.chunk_number });
            }

            self.load_chunk(&header, &chunk[HEADER_BYTES..HEADER_BYTES + header.length])?;
            self.offset += chunk.len() as u64;
            consumed_bytes += chunk.len();
        }
        Ok(consumed_bytes)
    }

    fn load_chunk(&mut self, header: &ChunkHeader, body: &[u8]) -> Result<(), SnapshotError> {
        let chunk_number = self.chunk_number;
        if checksum::crc32c(body) != header.crc {
            return Err(SnapshotError::Checksum { chunk_number });
        }
        if header.index != self.index || header.chunk_number != chunk_number {
            return Err(SnapshotError::Misplaced { chunk_number });
        }

        self.chunk_number += 1;
        match header.kind {
            KIND_RECORDS => self.load_records(header.records, body, chunk_number),
            KIND_BLOCK => self.load_block(header.records, body, chunk_number),
            KIND_FOOTER => self.load_footer(header.records, body, chunk_number),
            _ => Err(SnapshotError::Malformed { chunk_number }),
        }
    }

    fn load_records(
        &mut self,
        count: u32,
        mut body: &[u8],
        chunk_number: u64,
    ) -> Result<(), SnapshotError> {
        let malformed = || SnapshotError::Malformed { chunk_number };
        for _ in 0..count {
            let (header, rest) =
                body.split_first_chunk::<RECORD_HEADER_BYTES>().ok_or_else(malformed)?;
            let realm = header[0];
            let table_number = header[1];
            let key_len = usize::from(u16::from_le_bytes([header[2], header[3]]));
            let value_len =
                u32::from_le_bytes([header[4], header[5], header[6], header[7]]) as usize;
            let (record, rest) =
                rest.split_at_checked(key_len + value_len).ok_or_else(malformed)?;
            body = rest;

            let Some(PartBuilder::Table(table)) = self.part_builder(realm, table_number) else {
                return Err(SnapshotError::Misplaced { chunk_number });
            };
            let result = table.push(&record[..key_len], &record[key_len..]);
            result.map_err(|source| SnapshotError::OutOfOrder { chunk_number, source })?;
        }
        if body.is_empty() { Ok(()) } else { Err(malformed()) }
    }

    fn load_block(
        &mut self,
        count: u32,
        body: &[u8],
        chunk_number: u64,
    ) -> Result<(), SnapshotError> {
        let malformed = SnapshotError::Malformed { chunk_number };
        let (header, rest) =
            body.split_first_chunk::<BLOCK_HEADER_BYTES>().ok_or(malformed.clone())?;
        let (ends, bytes) = rest.split_at_checked(count as usize * 4).ok_or(malformed)?;
        let (ends, _) = ends.as_chunks();
        let first = u64::from_le_bytes(header[8..].try_into().unwrap());

        let Some(PartBuilder::History(history)) = self.part_builder(header[0], header[1]) else {
            return Err(SnapshotError::Misplaced { chunk_number });
        };
        let result = history.load(first, ends, bytes);
        result.map_err(|source| SnapshotError::OutOfOrder { chunk_number, source })
    }

    /// Returns the builder for this table, and creates the builder if needed. Returns `None` if the
    /// table is out of order.
    fn part_builder(&mut self, realm: u8, table_number: u8) -> Option<&mut PartBuilder> {
        let current_id = self.current_part.as_ref().map(|(realm, number, _)| (*realm, *number));
        if current_id != Some((realm, table_number)) {
            if current_id.is_some_and(|current_id| current_id > (realm, table_number)) {
                return None;
            }

            self.finish_part();
            let part = match table_number {
                HISTORY_TABLE => PartBuilder::History(History::default()),
                _ => PartBuilder::Table(Builder::new()),
            };
            self.current_part = Some((realm, table_number, part));
        }
        self.current_part.as_mut().map(|(_, _, part)| part)
    }

    fn finish_part(&mut self) {
        let Some((realm, table_number, builder)) = self.current_part.take() else { return };
        let part = match builder {
            PartBuilder::Table(builder) => LoadedPart::Table(builder.finish()),
            PartBuilder::History(history) => LoadedPart::History(history),
        };
        self.parts.push((realm, table_number, part));
    }

    fn load_footer(
        &mut self,
        count: u32,
        body: &[u8],
        chunk_number: u64,
    ) -> Result<(), SnapshotError> {
        self.finish_part();
        if body.len() != count as usize * FOOTER_ENTRY_BYTES {
            return Err(SnapshotError::Malformed { chunk_number });
        }

        let mut verified_parts = Vec::new();
        let mut loaded_parts = std::mem::take(&mut self.parts).into_iter().peekable();
        let (entries, _) = body.as_chunks::<FOOTER_ENTRY_BYTES>();
        for entry in entries {
            let realm = entry[0];
            let table_number = entry[1];
            let count = u64::from_le_bytes(entry[8..16].try_into().unwrap());
            let digest = u128::from_le_bytes(entry[16..32].try_into().unwrap());

            // An empty table or history has no chunk.
            let loaded_part = loaded_parts.next_if(|(other_realm, number, _)| {
                (*other_realm, *number) == (realm, table_number)
            });
            let part = match loaded_part {
                Some((.., part)) => part,
                None if table_number == HISTORY_TABLE => LoadedPart::History(History::default()),
                None => LoadedPart::Table(Table::new()),
            };
            if part.count_and_digest() != (count, digest) {
                return Err(SnapshotError::DigestMismatch { realm, table: table_number });
            }
            verified_parts.push((realm, table_number, part));
        }

        if let Some((realm, table, _)) = loaded_parts.next() {
            return Err(SnapshotError::DigestMismatch { realm, table });
        }

        self.parts = verified_parts;
        self.is_complete = true;
        Ok(())
    }

    /// The tables and histories that are fully loaded.
    pub fn parts(&self) -> &[(u8, u8, LoadedPart)] {
        &self.parts
    }

    /// Removes and returns the completed leaves of the table that is being loaded. That table then
    /// lacks their records, but its record count and digest still include them.
    pub(crate) fn take_leaves(&mut self) -> Option<(PartId, Vec<LeafImage>)> {
        let Some((realm, table_number, PartBuilder::Table(table))) = &mut self.current_part else {
            return None;
        };
        Some(([*realm, *table_number], table.take_leaves()))
    }

    /// Like `take_leaves`, for the history that is being loaded. That history keeps its last block.
    pub(crate) fn take_blocks(&mut self) -> Option<(PartId, Vec<Arc<history::Block>>)> {
        let Some((realm, table_number, PartBuilder::History(history))) = &mut self.current_part
        else {
            return None;
        };
        Some(([*realm, *table_number], history.take_blocks()))
    }

    /// Discards the completed leaves or blocks of the part that is being loaded, to save memory when
    /// the caller only verifies the snapshot. The tables of the core realm keep their leaves.
    pub fn drop_data(&mut self) {
        if self.current_part.as_ref().is_some_and(|(realm, ..)| *realm > 0) {
            self.take_leaves();
            self.take_blocks();
        }
    }

    /// Returns the tables and histories, sorted by realm and table number.
    pub fn finish(self) -> Result<Vec<(u8, u8, LoadedPart)>, SnapshotError> {
        if self.is_complete { Ok(self.parts) } else { Err(SnapshotError::Truncated) }
    }
}

#[cfg(test)]
mod tests;
