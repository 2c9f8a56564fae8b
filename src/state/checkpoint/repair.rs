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
use super::{CheckpointIndex, LeafLoader, Location, StateParts, split_key};
use crate::table::{LeafImage, LeafRef, LeafRequest, SavedLeaf};
use crate::varint;

/// The number of index entries that one step of the search visits.
const VISITS_PER_STEP: usize = 8192;
/// An upper bound on the number of records in a leaf.
const RECORDS_MAX: u64 = 512;

/// A leaf in a damaged extent.
#[derive(Clone, Debug)]
pub struct SuspectLeaf {
    /// The leaf's index key.
    key: Vec<u8>,
    leaf_ref: LeafRef,
}

/// A scan of the index for the leaves in damaged extents.
#[derive(Default)]
pub(super) struct DamageSearch {
    extents: BTreeSet<u64>,
    last_key: Vec<u8>,
    /// The extents that the next scan will look for.
    next_extents: BTreeSet<u64>,
}

impl SuspectLeaf {
    pub fn leaf_request(&self) -> LeafRequest {
        LeafRequest { id: split_key(&self.key).0, leaf_ref: self.leaf_ref }
    }

    /// The leaf's offset in the stream, which identifies the leaf.
    pub fn offset(&self) -> u64 {
        self.leaf_ref.location.offset
    }

    pub fn first_key(&self) -> &[u8] {
        split_key(&self.key).1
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
        location.extents(self.usage.extent_bytes).for_each(|extent| self.on_damaged_extent(extent));
    }

    pub fn is_searching(&self) -> bool {
        !self.search.extents.is_empty() || !self.search.next_extents.is_empty()
    }

    /// Runs one step of the search for leaves in damaged extents, and appends the leaves that it finds to `suspects`.
    pub fn search(&mut self, suspects: &mut Vec<SuspectLeaf>) {
        let (search, extent_size) = (&mut self.search, self.usage.extent_bytes);
        if search.extents.is_empty() {
            search.extents = std::mem::take(&mut search.next_extents);
            search.last_key.clear();
        }
        for (index, (key, value)) in self.index.ascend(Bound::Excluded(&search.last_key)).enumerate() {
            let leaf_ref = Entry::decode_trusted(value).leaf_ref;
            if leaf_ref.location.extents(extent_size).any(|extent| search.extents.contains(&extent)) {
                suspects.push(SuspectLeaf { key: key.to_vec(), leaf_ref });
            }
            if index == VISITS_PER_STEP {
                return key.copy_to(&mut search.last_key);
            }
        }
        search.extents.clear();
    }

    /// Makes the next checkpoint rewrite this leaf. Returns false if the leaf is evicted or a command in progress must finish
    /// first.
    pub fn mark_for_rewrite(&self, parts: &mut impl StateParts, suspect: &SuspectLeaf) -> bool {
        let (id, key) = split_key(&suspect.key);
        // Wait for the command in progress, because a rollback of that command would undo the mark.
        if parts.is_busy() && !parts.table(id).is_attached() {
            return false;
        }
        let Some(saved_generation) = self.saved_generation(id, parts) else { return true };
        match parts.table(id).find_saved(key, suspect.leaf_ref.location, saved_generation) {
            SavedLeaf::Resident(_) => parts.table(id).mark_for_rewrite(key),
            SavedLeaf::Evicted(_) => return false,
            SavedLeaf::Superseded => {}
        }
        true
    }

    /// Answers a peer's repair request with the encoded leaf, or `None` if this node has no matching records. Tries the current
    /// state first, then the newest checkpoint. The checkpoint helps if the peer is blocked on a command that has already changed
    /// these records on this node.
    ///
    /// The call makes a few blocking reads.
    pub fn serve_repair(
        &self,
        parts: &mut impl StateParts,
        loader: &mut LeafLoader,
        mut request: &[u8],
    ) -> Option<Vec<u8>> {
        let records = varint::decode(&mut request).filter(|records| *records <= RECORDS_MAX)? as usize;
        let checksum = u64::from_le_bytes(varint::take_array(&mut request)?);
        let (&id, from) = request.split_first_chunk::<2>()?;
        parts.tables().iter().find(|table| table.0 == id)?;
        let table = &*parts.table(id);
        let mut build_response = |images: Vec<LeafImage>| {
            let candidates = images.iter().flat_map(LeafImage::records).filter(|(key, _)| key.compare(from).is_ge());
            let (image, mut bytes) = (loader.decoder.pack(&candidates.take(records).collect())?, Vec::new());
            (image.encode(&mut bytes) == checksum).then_some(bytes)
        };
        table.images_from(from, records).and_then(&mut build_response).or_else(|| {
            let first_entry = self.index.descend(Bound::Included(request)).next();
            let mut record_count = 0;
            let later_entries = self.index.ascend(Bound::Excluded(request)).take_while(|(_, value)| {
                let is_needed = record_count < records;
                record_count += Entry::decode_trusted(value).leaf_ref.records as usize;
                is_needed
            });
            let entries = first_entry.into_iter().chain(later_entries).filter(|(key, _)| key.starts_with(&id));
            let images = entries.filter_map(|(_, value)| table.read_saved(Entry::decode_trusted(value).leaf_ref));
            build_response(images.collect())
        })
    }
}

impl LeafLoader {
    /// Installs the leaf from a peer's response. Returns true if the response matched `suspect` and the leaf is now in memory.
    pub fn repair(&mut self, parts: &mut impl StateParts, suspect: &SuspectLeaf, bytes: &[u8]) -> bool {
        let LeafRequest { id, leaf_ref } = suspect.leaf_request();
        let image = self.decoder.decode(suspect.leaf_ref, bytes).ok();
        image.is_some_and(|image| parts.table(id).install_leaf(leaf_ref, image, &mut self.key))
    }
}
