//! Repairs damaged extents. Each affected leaf is loaded from the disk or from a peer, and then rewritten.
//!
//! Leaf boundaries differ between nodes. A node therefore asks a peer for a given number of records starting at a given key, and
//! verifies them against the checksum in its own index.
//!
//! ```text
//! request  record count | checksum u64 | table id | first key
//! ```

use std::collections::BTreeSet;
use std::ops::Bound;

use super::index::Entry;
use super::{
    CheckpointIndex, CorruptionError, FoundLeaves, IndexedLeaf, Location, ReadRequest, ReadTag, ReadTask, StateParts,
    split_key,
};
use crate::table::{LeafDecoder, LeafRequest, PAGE_MAX, SavedLeaf};
use crate::varint;

/// The number of index entries that one step of the search visits.
const VISITS_PER_STEP: usize = 8192;
/// An upper bound on the number of records in a leaf.
const RECORDS_MAX: u64 = 512;

/// A scan of the index for the leaves in damaged extents.
#[derive(Default)]
pub(super) struct DamageSearch {
    extents: BTreeSet<u64>,
    last_key: Vec<u8>,
    /// The extents that the next scan will look for.
    next_extents: BTreeSet<u64>,
}

impl IndexedLeaf {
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
        location.extents(self.usage.extent_bytes).for_each(|extent| self.on_damaged_extent(extent));
    }

    pub fn is_searching(&self) -> bool {
        !self.search.extents.is_empty() || !self.search.next_extents.is_empty()
    }

    /// Runs one step of the search for leaves in damaged extents, and appends the leaves that it finds to `suspects`.
    pub fn search(&mut self, suspects: &mut Vec<IndexedLeaf>) {
        let (search, extent_size) = (&mut self.search, self.usage.extent_bytes);
        if search.extents.is_empty() {
            search.extents = std::mem::take(&mut search.next_extents);
            search.last_key.clear();
        }
        for (index, (key, value)) in self.index.ascend(Bound::Excluded(&search.last_key)).enumerate() {
            let leaf_ref = Entry::decode_trusted(value).leaf_ref;
            if leaf_ref.location.extents(extent_size).any(|extent| search.extents.contains(&extent)) {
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

impl RepairRequest {
    pub fn decode(mut bytes: &[u8]) -> Option<RepairRequest> {
        let records = varint::decode(&mut bytes).filter(|records| *records <= RECORDS_MAX)? as usize;
        let checksum = u64::from_le_bytes(varint::take_array(&mut bytes)?);
        (bytes.len() >= 2).then(|| RepairRequest { records, checksum, key: bytes.to_vec() })
    }

    /// Finds the leaves of the current state that hold the requested keys.
    pub fn find_in_state(&self, parts: &mut impl StateParts) -> FoundLeaves {
        let (id, from) = split_key(&self.key);
        let has_table = parts.tables().iter().any(|table| table.0 == id);
        FoundLeaves(if has_table { parts.table(id).find_leaves(from, self.records) } else { Vec::new() })
    }

    /// Finds the leaves of the newest checkpoint that hold the requested keys. They help if the peer is blocked on a command that
    /// has already changed these records on this node.
    pub fn find_in_checkpoint(&self, checkpoint: &CheckpointIndex) -> FoundLeaves {
        let (id, mut record_count) = (split_key(&self.key).0, 0);
        let first_entry = checkpoint.index.descend(Bound::Included(&self.key)).next();
        let later_entries = checkpoint.index.ascend(Bound::Excluded(&self.key)).take_while(|(_, value)| {
            let is_needed = record_count < self.records;
            record_count += Entry::decode_trusted(value).leaf_ref.records as usize;
            is_needed
        });
        let entries = first_entry.into_iter().chain(later_entries).filter(|(key, _)| key.starts_with(&id));
        let leaves = entries.map(|(_, value)| LeafRequest { id, leaf_ref: Entry::decode_trusted(value).leaf_ref });
        FoundLeaves(leaves.map(SavedLeaf::Evicted).collect())
    }
}

/// Reads the leaves that were found for a `RepairRequest`, and builds the response.
pub struct RepairResponder {
    leaves: Vec<SavedLeaf>,
    /// The position in `leaves` up to which the reads have started.
    read_position: usize,
    decoder: LeafDecoder,
}

impl RepairResponder {
    pub fn new(request: &RepairRequest, FoundLeaves(mut leaves): FoundLeaves) -> RepairResponder {
        // A large record has a leaf of its own, so it cannot be among several requested records. This bounds the reads.
        let is_large = |leaf: &LeafRequest| leaf.leaf_ref.location.len as usize > 2 * PAGE_MAX;
        leaves.retain(|leaf| request.records == 1 || !matches!(leaf, SavedLeaf::Evicted(leaf) if is_large(leaf)));
        RepairResponder { leaves, read_position: 0, decoder: LeafDecoder::default() }
    }

    /// Whether all reads have completed.
    pub fn is_ready(&self) -> bool {
        !self.leaves.iter().any(|leaf| matches!(leaf, SavedLeaf::Evicted(_)))
    }

    /// Returns the encoded leaf, or `None` if the records differ from the requested ones.
    pub fn response(&mut self, request: &RepairRequest) -> Option<Vec<u8>> {
        let images = self
            .leaves
            .iter()
            .filter_map(|leaf| if let SavedLeaf::Resident(image) = leaf { Some(image) } else { None });
        let from = split_key(&request.key).1;
        let records = images.flat_map(|image| image.records()).filter(|(key, _)| key.compare(from).is_ge());
        let (image, mut bytes) = (self.decoder.pack(&records.take(request.records).collect())?, Vec::new());
        (image.encode(&mut bytes) == request.checksum).then_some(bytes)
    }
}

impl ReadTask for RepairResponder {
    fn next_read(&mut self) -> Option<ReadRequest> {
        self.leaves.iter().enumerate().skip(self.read_position).find_map(|(position, leaf)| {
            let SavedLeaf::Evicted(leaf) = leaf else { return None };
            self.read_position = position + 1;
            Some(ReadRequest::new(leaf.leaf_ref.location, ReadTag::Leaves(0, position)))
        })
    }

    /// Skips a damaged leaf, because the other leaves may hold all requested records.
    fn on_read(&mut self, read: &ReadRequest, bytes: &[u8]) -> Result<(), CorruptionError> {
        if let ReadTag::Leaves(_, position) = read.tag
            && let SavedLeaf::Evicted(leaf) = self.leaves[position]
        {
            self.leaves[position] =
                self.decoder.decode(leaf.leaf_ref, bytes).map_or(SavedLeaf::Superseded, SavedLeaf::Resident);
        }
        Ok(())
    }
}
