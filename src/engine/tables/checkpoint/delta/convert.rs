//! Converts a snapshot into a delta while the snapshot is being read. Leaves and history blocks go
//! to a checkpoint as soon as they are built, so a backup that is larger than the memory can be
//! restored.

use std::collections::BTreeMap;

use quorate_base::checksum::hash64;
use triomphe::Arc;

use super::Item;
use crate::checkpoint::index::{Entry, RecordEncoder};
use crate::checkpoint::manifest::{HistoryBlock, Manifest, Part};
use crate::checkpoint::{
    COPIED_TABLE_BYTES_MAX, Location, PartId, SummaryFn, WHOLE_RECORD, summary_fn_of,
};
use crate::history;
use crate::snapshot::{LoadedPart, Loader};
use crate::table::{LeafImage, LeafRef, Table};

pub struct SnapshotConverter {
    /// The snapshot's log index.
    index: u64,
    /// All tables that the snapshot may have.
    tables: Vec<(PartId, Option<SummaryFn>)>,
    /// The tables that every checkpoint lists.
    required_tables: Vec<PartId>,
    /// The id of the last table or history that `convert` has converted completely.
    last_finished_part: Option<PartId>,
    /// The bytes of each table that are converted.
    table_bytes: BTreeMap<PartId, u64>,
}

impl SnapshotConverter {
    pub fn new(
        index: u64,
        tables: Vec<(PartId, Option<SummaryFn>)>,
        required_tables: Vec<PartId>,
    ) -> SnapshotConverter {
        let table_bytes = BTreeMap::new();
        SnapshotConverter { index, tables, required_tables, last_finished_part: None, table_bytes }
    }

    fn summary_fn(&self, id: PartId) -> Option<SummaryFn> {
        summary_fn_of(&self.tables, id)
    }

    /// Returns a delta part with the leaves and history blocks that the loader has built since the
    /// last call, and frees their memory in the loader.
    pub fn convert(&mut self, loader: &mut Loader) -> Vec<u8> {
        let mut part = Vec::new();
        for (realm, table_number, loaded_part) in loader.parts() {
            let id = [*realm, *table_number];
            if self.last_finished_part >= Some(id) {
                continue;
            }

            self.last_finished_part = Some(id);
            match loaded_part {
                LoadedPart::Table(table) => self.encode_leaves(id, table.images(), &mut part),
                LoadedPart::History(history) => {
                    self.encode_blocks(id, history.resident_blocks(), &mut part);
                }
            }
        }

        if let Some((id, images)) = loader.take_leaves() {
            self.encode_leaves(id, images, &mut part);
        }
        if let Some((id, blocks)) = loader.take_blocks() {
            self.encode_blocks(id, blocks, &mut part);
        }
        part
    }

    fn encode_leaves(&mut self, id: PartId, images: Vec<LeafImage>, out: &mut Vec<u8>) {
        let mut bytes = Vec::new();
        let mut summaries = RecordEncoder::default();
        let mut key = Vec::new();

        for image in images.into_iter().filter(|image| image.count() > 0) {
            bytes.clear();
            let checksum = image.encode(&mut bytes);
            let location = Location { offset: 0, len: bytes.len() as u32, checksum };
            let leaf_ref = LeafRef { location, records: image.count() as u32 };

            let table_bytes = self.table_bytes.entry(id).or_default();
            *table_bytes += bytes.len() as u64;
            let copy_fn = (*table_bytes <= COPIED_TABLE_BYTES_MAX).then_some(WHOLE_RECORD);
            summaries.summarize_leaf(id, &image, self.summary_fn(id).or(copy_fn), &mut key);

            let entry = Entry { leaf_ref, modified_index: self.index, summaries: &summaries.bytes };
            Item::Leaf { key: &key, entry: &entry.to_vec(), bytes: &bytes }.encode(out);
        }
    }

    fn encode_blocks(&self, id: PartId, blocks: Vec<Arc<history::Block>>, out: &mut Vec<u8>) {
        let mut bytes = Vec::new();
        for block in blocks {
            block.store(&mut bytes);
            let checksum = hash64(&bytes);
            let location = Location { offset: 0, len: bytes.len() as u32, checksum };
            Item::Block(HistoryBlock::new(id, &block, self.index, location), &bytes).encode(out);
        }
    }

    /// Returns the last delta part. `loaded_parts` holds the tables and histories that the snapshot's
    /// `Loader` returned after the last call of `convert`.
    pub fn finish(&self, mut loaded_parts: Vec<(u8, u8, LoadedPart)>) -> Vec<u8> {
        self.add_missing_tables(&mut loaded_parts);

        let mut manifest = Manifest::default();
        for (realm, table_number, contents) in &loaded_parts {
            let id = [*realm, *table_number];
            let has_summaries = self.summary_fn(id).is_some();
            let (count, digest) = contents.count_and_digest();
            let bytes = contents.size_bytes();
            manifest.parts.push(Part { id, has_summaries, count, bytes, digest });
        }

        let mut last_part = Vec::new();
        Item::Header(&manifest.encode()).encode(&mut last_part);
        Item::End.encode(&mut last_part);
        last_part
    }

    /// A snapshot taken near the start of the log lacks some realms.
    fn add_missing_tables(&self, loaded_parts: &mut Vec<(u8, u8, LoadedPart)>) {
        for &id in &self.required_tables {
            let search =
                loaded_parts.binary_search_by_key(&id, |(realm, number, _)| [*realm, *number]);
            if let Err(position) = search {
                let [realm, number] = id;
                loaded_parts.insert(position, (realm, number, LoadedPart::Table(Table::new())));
            }
        }
    }
}
