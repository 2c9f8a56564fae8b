//! Repairs damaged extents. Each affected leaf is loaded from the disk or from a peer, and then
//! rewritten.
//!
//! Leaf boundaries differ between nodes. A node therefore asks a peer for a given number of records
//! starting at a given key, and verifies them against the checksum in its own index. For a history
//! block, the key is the number of its first entry.
//!
//! ```text
//! request  record count | checksum u64 | table id | first key
//! ```

use std::collections::BTreeSet;
use std::ops::Bound;

use quorate_base::checksum::hash64;

use super::index::{Entry, decode_record};
use super::{
    CheckpointIndex, CorruptionError, IndexedLeaf, Location, ReadRequest, ReadTag, ReadTask,
    StateParts, split_key, table_of,
};
use crate::snapshot::HISTORY_TABLE;
use crate::table::{LeafDecoder, LeafRequest, PAGE_MAX, SavedLeaf};
use crate::{Key, varint};

/// The number of index entries that one step of the search visits.
const VISITS_PER_STEP: usize = 8192;
/// An upper bound on the number of records in a leaf.
const RECORDS_MAX: usize = 512;

/// A scan of the index for the leaves in damaged extents.
#[derive(Default)]
pub(super) struct DamageSearch {
    extents: BTreeSet<u64>,
    last_key: Vec<u8>,
    /// The extents that the next scan will look for.
    next_extents: BTreeSet<u64>,
}

impl IndexedLeaf {
    /// If this is a history block, returns the number of its first entry.
    pub fn first_history_entry(&self) -> Option<u64> {
        if self.key[1] != HISTORY_TABLE {
            return None;
        }
        self.first_key().try_into().ok().map(u64::from_be_bytes)
    }

    /// Returns the stored form of this leaf, if the `summaries` in its index entry are a full copy
    /// of its records.
    pub fn rebuild(&self, mut summaries: &[u8]) -> Option<Vec<u8>> {
        let mut key = Vec::new();
        let mut records = Vec::new();
        while let Some(value) = decode_record(&mut summaries, &mut key) {
            records.push((key.clone(), value));
        }
        let records = records.iter().map(|(key, value)| (Key::new(&[], key), *value)).collect();

        let mut bytes = Vec::new();
        LeafDecoder::default().pack(&records)?.encode(&mut bytes);
        self.leaf_request().is_intact(&bytes).then_some(bytes)
    }

    /// Encodes the request that fetches this leaf from a peer.
    pub fn repair_request(&self) -> Vec<u8> {
        let mut request = Vec::new();
        varint::encode(self.leaf_ref.records.into(), &mut request);
        request.extend_from_slice(&{ self.leaf_ref.location.checksum }.to_le_bytes());
        request.extend_from_slice(&self.key);
        request
    }
}

impl CheckpointIndex {
    /// Marks an extent as damaged and schedules a search for its leaves.
    pub fn on_damaged_extent(&mut self, extent: u64) {
        self.damaged_extents.insert(extent);
        self.search.next_extents.insert(extent);
    }

    pub fn on_damaged_leaf(&mut self, location: Location) {
        for extent in location.extents(self.usage.extent_bytes()) {
            self.on_damaged_extent(extent);
        }
    }

    pub fn is_searching(&self) -> bool {
        !self.search.extents.is_empty() || !self.search.next_extents.is_empty()
    }

    /// Runs one step of the search for leaves in damaged extents, and appends the leaves that it
    /// finds to `suspects`.
    pub fn search(&mut self, suspects: &mut Vec<IndexedLeaf>) {
        let search = &mut self.search;
        let extent_size = self.usage.extent_bytes();
        if search.extents.is_empty() {
            search.extents = std::mem::take(&mut search.next_extents);
            search.last_key.clear();
        }

        let entries = self.index.raw_ascend(Bound::Excluded(&search.last_key));
        for (index, (key, value)) in entries.enumerate() {
            let leaf_ref = Entry::decode_trusted(value).leaf_ref;
            let mut extents = leaf_ref.location.extents(extent_size);
            if extents.any(|extent| search.extents.contains(&extent)) {
                suspects.push(IndexedLeaf { key: key.to_vec(), leaf_ref });
            }

            if index == VISITS_PER_STEP {
                return key.copy_to(&mut search.last_key);
            }
        }

        search.extents.clear();
    }
}

/// A peer's request for the records of a leaf that is damaged on its disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RepairRequest {
    records: usize,
    checksum: u64,
    /// The table id and the first key.
    key: Vec<u8>,
}

/// The leaves or the history block that may hold the records of a `RepairRequest`.
#[derive(Default)]
pub struct RepairSource {
    leaves: Vec<SavedLeaf>,
    block: Option<StoredBlock>,
}

/// A history block in its stored form.
struct StoredBlock {
    entry_count: usize,
    bytes: Vec<u8>,
}

impl StoredBlock {
    /// The stored form of a block that has only the first `count` entries.
    fn prefix(&self, count: usize) -> Option<Vec<u8>> {
        let (ends, entries) = self.bytes.split_at_checked(4 * self.entry_count)?;
        let (ends, _) = ends.as_chunks::<4>();

        let ends = ends.get(..count)?;
        let entries = entries.get(..u32::from_le_bytes(*ends.last()?) as usize)?;
        Some([ends.as_flattened(), entries].concat())
    }
}

impl RepairRequest {
    pub fn decode(mut bytes: &[u8]) -> Option<RepairRequest> {
        let records = u32::try_from(varint::decode(&mut bytes)?).ok()? as usize;
        let checksum = u64::from_le_bytes(varint::take_array(&mut bytes)?);

        let request =
            (bytes.len() >= 2).then(|| RepairRequest { records, checksum, key: bytes.to_vec() });
        request.filter(|request| records <= RECORDS_MAX || request.is_for_history())
    }

    fn is_for_history(&self) -> bool {
        self.key[1] == HISTORY_TABLE
    }

    /// Finds the requested records in the current state.
    pub fn find_in_state(&self, parts: &mut impl StateParts) -> RepairSource {
        let (id, from) = split_key(&self.key);
        let mut source = RepairSource::default();

        if parts.tables().iter().any(|(other, _)| *other == id) {
            source.leaves = parts.table(id).find_leaves(from, self.records);
            return source;
        }

        let histories = parts.histories();
        let Some((_, history)) = histories.into_iter().find(|(other, _)| *other == id) else {
            return source;
        };
        let Ok(first) = from.try_into().map(u64::from_be_bytes) else { return source };

        match history.resident_block(first) {
            Some(block) => {
                let mut bytes = Vec::new();
                block.store(&mut bytes);
                source.block = Some(StoredBlock { entry_count: block.ends.len(), bytes });
            }
            None => source.leaves.extend(history.locate_evicted(first).map(SavedLeaf::Evicted)),
        }
        source
    }

    /// Adds `leaf` to `source` if it may hold requested records. Call this for each entry of an
    /// `IndexScan`.
    pub fn find_in_scan(&self, leaf: &IndexedLeaf, source: &mut RepairSource) {
        if leaf.key[..2] != self.key[..2] || self.is_for_history() && leaf.key != self.key {
            return;
        }
        if leaf.key <= self.key {
            source.leaves.clear();
        }

        let record_count = |leaf: &SavedLeaf| {
            if let SavedLeaf::Evicted(leaf) = leaf { leaf.leaf_ref.records } else { 0 }
        };
        let later_records: u32 = source.leaves.iter().skip(1).map(record_count).sum();
        if (later_records as usize) < self.records {
            source.leaves.push(SavedLeaf::Evicted(leaf.leaf_request()));
        }
    }

    /// Finds the requested records in the newest checkpoint. That helps if the peer is blocked on a
    /// command that has already changed them on this node.
    pub fn find_in_checkpoint(&self, checkpoint: &CheckpointIndex) -> RepairSource {
        let mut source = RepairSource::default();
        if self.is_for_history() {
            for block in &checkpoint.manifest.blocks {
                self.find_in_scan(&block.as_leaf(), &mut source);
            }
            return source;
        }

        let mut record_count = 0;
        let first_entry = checkpoint.index.raw_descend(Bound::Included(&self.key)).next();
        let later_entries =
            checkpoint.index.raw_ascend(Bound::Excluded(&self.key)).take_while(|(_, value)| {
                let is_needed = record_count < self.records;
                record_count += Entry::decode_trusted(value).leaf_ref.records as usize;
                is_needed
            });

        let id = table_of(&self.key);
        let entries =
            first_entry.into_iter().chain(later_entries).filter(|(key, _)| key.starts_with(&id));
        let leaves = entries
            .map(|(_, value)| LeafRequest { id, leaf_ref: Entry::decode_trusted(value).leaf_ref });
        source.leaves.extend(leaves.map(SavedLeaf::Evicted));
        source
    }
}

/// Reads the leaves that were found for a `RepairRequest`, and builds the response.
pub struct RepairResponder {
    source: RepairSource,
    /// The position in `source.leaves` up to which the reads have started.
    read_position: usize,
    decoder: LeafDecoder,
    /// Where the reads have found damage.
    pub damaged_locations: Vec<Location>,
    requested_checksum: u64,
    /// The bytes of a damaged leaf or block that had exactly the requested records.
    pub damaged_copy: Option<Vec<u8>>,
}

impl RepairResponder {
    pub fn new(request: &RepairRequest, mut source: RepairSource) -> RepairResponder {
        // A large record has a leaf of its own, so it cannot be among several requested records.
        // This bounds the reads.
        let is_large = |leaf: &LeafRequest| leaf.leaf_ref.location.len as usize > 2 * PAGE_MAX;
        let may_be_large = request.records == 1 || request.is_for_history();
        source.leaves.retain(|leaf| {
            may_be_large || !matches!(leaf, SavedLeaf::Evicted(leaf) if is_large(leaf))
        });

        RepairResponder {
            source,
            read_position: 0,
            decoder: LeafDecoder::default(),
            damaged_locations: Vec::new(),
            requested_checksum: request.checksum,
            damaged_copy: None,
        }
    }

    /// Whether the source had any records to read. A node that is still loading has none in its
    /// state.
    pub fn has_source(&self) -> bool {
        !self.source.leaves.is_empty() || self.source.block.is_some()
    }

    /// Whether all reads have completed.
    pub fn is_ready(&self) -> bool {
        !self.source.leaves.iter().any(|leaf| matches!(leaf, SavedLeaf::Evicted(_)))
    }

    /// Returns the encoded leaf, or `None` if the records differ from the requested ones.
    pub fn response(&mut self, request: &RepairRequest) -> Option<Vec<u8>> {
        if let Some(block) = &self.source.block {
            // This node's block may have later entries too.
            let bytes = block.prefix(request.records)?;
            return (hash64(&bytes) == request.checksum).then_some(bytes);
        }

        let images = self.source.leaves.iter().filter_map(|leaf| {
            if let SavedLeaf::Resident(image) = leaf { Some(image) } else { None }
        });
        let (_, from) = split_key(&request.key);
        let records =
            images.flat_map(|image| image.records()).filter(|(key, _)| key.compare(from).is_ge());
        let image = self.decoder.pack(&records.take(request.records).collect())?;

        let mut bytes = Vec::new();
        (image.encode(&mut bytes) == request.checksum).then_some(bytes)
    }
}

impl ReadTask for RepairResponder {
    fn next_read(&mut self) -> Option<ReadRequest> {
        self.source.leaves.iter().enumerate().skip(self.read_position).find_map(
            |(position, leaf)| {
                let SavedLeaf::Evicted(leaf) = leaf else { return None };
                self.read_position = position + 1;
                Some(ReadRequest::new(leaf.leaf_ref.location, ReadTag::Leaves(0, position)))
            },
        )
    }

    /// Skips a damaged leaf, because the other leaves may hold all requested records.
    fn on_read(&mut self, read: &ReadRequest, bytes: &[u8]) -> Result<(), CorruptionError> {
        if let ReadTag::Leaves(_, position) = read.tag
            && let SavedLeaf::Evicted(leaf) = self.source.leaves[position]
        {
            self.source.leaves[position] = SavedLeaf::Superseded;

            if !leaf.is_intact(bytes) {
                self.damaged_locations.push(leaf.leaf_ref.location);
                if self.requested_checksum == { leaf.leaf_ref.location.checksum } {
                    self.damaged_copy = Some(bytes.into());
                }
            }

            if leaf.id[1] == HISTORY_TABLE {
                let entry_count = leaf.leaf_ref.records as usize;
                self.source.block = Some(StoredBlock { entry_count, bytes: bytes.to_vec() });
            } else if let Ok(image) = self.decoder.decode(leaf.leaf_ref, bytes) {
                self.source.leaves[position] = SavedLeaf::Resident(image);
            }
        }
        Ok(())
    }
}
