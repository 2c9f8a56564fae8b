//! The manifest of a checkpoint, which holds everything needed to locate and verify the rest.
//!
//! ```text
//! number of the next extent | parts | blocks | runs, each a list of locations
//! part   id, 2 bytes | 1 if it has summaries | records | bytes | digest u128
//! block  history id | number of its first entry | entries | log index of its last change
//!        | location
//! ```
//! Each list begins with its length. Numbers without a type are `varint`s.

use super::{CorruptionError, IndexedLeaf, Location, PartId};
use crate::table::LeafRef;
use crate::{history, varint};

#[derive(Clone, Debug, Default)]
pub struct Manifest {
    pub next_extent: u64,
    /// Sorted by id.
    pub parts: Vec<Part>,
    /// Sorted by history id and first entry.
    pub blocks: Vec<HistoryBlock>,
    /// The sorted runs of the index, oldest first. Each run is a list of the locations of its
    /// chunks.
    pub runs: Vec<Vec<Location>>,
}

/// The metadata of one table or history.
#[derive(Clone, Copy, Debug)]
pub struct Part {
    pub id: PartId,
    pub has_summaries: bool,
    /// The number of records in the table, or of entries in the history.
    pub count: u64,
    pub bytes: u64,
    pub digest: u128,
}

/// A block of history entries. It is stored as the end offsets of the entries, followed by their
/// bytes.
#[derive(Clone, Copy, Debug)]
pub struct HistoryBlock {
    pub id: PartId,
    pub first_entry: u64,
    /// The number of entries in the block.
    pub entries: u64,
    pub modified_index: u64,
    pub location: Location,
}

impl HistoryBlock {
    pub fn new(
        id: PartId,
        block: &history::Block,
        modified_index: u64,
        location: Location,
    ) -> HistoryBlock {
        HistoryBlock {
            id,
            first_entry: block.first,
            entries: block.ends.len() as u64,
            modified_index,
            location,
        }
    }

    /// Reads and repairs treat a block like a leaf whose key is the number of its first entry.
    pub fn as_leaf(&self) -> IndexedLeaf {
        let leaf_ref = LeafRef { location: self.location, records: self.entries as u32 };
        IndexedLeaf { key: [&self.id[..], &self.first_entry.to_be_bytes()].concat(), leaf_ref }
    }

    pub fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.id);
        for number in [self.first_entry, self.entries, self.modified_index] {
            varint::encode(number, out);
        }
        self.location.encode(out);
    }

    pub fn decode(input: &mut &[u8]) -> Option<HistoryBlock> {
        let id = varint::take_array(input)?;
        let first_entry = varint::decode(input)?;
        let entries = varint::decode(input)?;
        let modified_index = varint::decode(input)?;
        let location = Location::decode(input)?;
        Some(HistoryBlock { id, first_entry, entries, modified_index, location })
    }
}

impl Part {
    fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.id);
        for number in [self.has_summaries.into(), self.count, self.bytes] {
            varint::encode(number, out);
        }
        out.extend_from_slice(&self.digest.to_le_bytes());
    }

    fn decode(input: &mut &[u8]) -> Option<Part> {
        let id = varint::take_array(input)?;
        let has_summaries = varint::decode(input)? == 1;
        let count = varint::decode(input)?;
        let bytes = varint::decode(input)?;
        let digest = u128::from_le_bytes(varint::take_array(input)?);
        Some(Part { id, has_summaries, count, bytes, digest })
    }
}

impl Manifest {
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        varint::encode(self.next_extent, &mut out);
        encode_list(&self.parts, &mut out, Part::encode);
        encode_list(&self.blocks, &mut out, HistoryBlock::encode);
        encode_list(&self.runs, &mut out, |run, out| {
            encode_list(run, out, |location, out| location.encode(out))
        });
        out
    }

    pub fn decode(bytes: &[u8]) -> Result<Manifest, CorruptionError> {
        Manifest::parse(bytes).ok_or(CorruptionError::Malformed("its manifest is malformed"))
    }

    fn parse(mut bytes: &[u8]) -> Option<Manifest> {
        let input = &mut bytes;
        let next_extent = varint::decode(input)?;
        let parts = decode_list(input, Part::decode)?;
        let blocks = decode_list(input, HistoryBlock::decode)?;
        let runs = decode_list(input, |input| decode_list(input, Location::decode))?;

        let is_valid = input.is_empty() && parts.is_sorted_by(|a, b| a.id < b.id);
        is_valid.then_some(Manifest { next_extent, parts, blocks, runs })
    }

    pub fn index_chunks(&self) -> impl Iterator<Item = Location> {
        self.runs.iter().flatten().copied()
    }
}

fn encode_list<T>(items: &[T], out: &mut Vec<u8>, encode: impl Fn(&T, &mut Vec<u8>)) {
    varint::encode(items.len() as u64, out);
    items.iter().for_each(|item| encode(item, out));
}

fn decode_list<T>(input: &mut &[u8], decode: impl Fn(&mut &[u8]) -> Option<T>) -> Option<Vec<T>> {
    (0..varint::decode(input)?).map(|_| decode(input)).collect()
}
