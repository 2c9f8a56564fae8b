//! Converts a snapshot into a delta while the snapshot is being read. Leaves go to a checkpoint as
//! soon as they are built, so a backup that is larger than the memory can be restored.

use std::collections::BTreeMap;

use quorate_base::checksum::hash64;

use super::Item;
use crate::checkpoint::index::{Entry, RecordEncoder};
use crate::checkpoint::manifest::{HistoryBlock, Manifest, Part};
use crate::checkpoint::{COPIED_TABLE_BYTES_MAX, Location, PartId, SummaryFn, WHOLE_RECORD};
use crate::snapshot::{LoadedPart, Loader};
use crate::table::{LeafImage, LeafRef, Table};

pub struct SnapshotConverter {
    /// The snapshot's log index.
    index: u64,
    tables: Vec<(PartId, Option<SummaryFn>)>,
    /// The id of the last table that `take_leaves` has converted completely.
    last_finished_table: Option<PartId>,
    /// The bytes of each table that are converted.
    table_bytes: BTreeMap<PartId, u64>,
}

impl SnapshotConverter {
    pub fn new(index: u64, tables: Vec<(PartId, Option<SummaryFn>)>) -> SnapshotConverter {
        SnapshotConverter { index, tables, last_finished_table: None, table_bytes: BTreeMap::new() }
    }

    fn summary_fn(&self, id: PartId) -> Option<SummaryFn> {
        self.tables.iter().find(|table| table.0 == id)?.1
    }

    /// Returns a delta part with the leaves that the loader has built since the last call.
    pub fn take_leaves(&mut self, loader: &mut Loader) -> Vec<u8> {
        let mut part = Vec::new();
        for (realm, table_number, loaded_part) in loader.parts() {
            if let (LoadedPart::Table(table), id) = (loaded_part, [*realm, *table_number])
                && self.last_finished_table < Some(id)
            {
                self.last_finished_table = Some(id);
                self.encode_leaves(id, table.images(), &mut part);
            }
        }
        loader
            .take_leaves()
            .into_iter()
            .for_each(|(id, images)| self.encode_leaves(id, images, &mut part));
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
            let entry = Entry { leaf_ref, modified_index: self.index, summaries: &summaries.bytes }
                .to_vec();
            Item::Leaf { key: &key, entry: &entry, bytes: &bytes }.encode(out);
        }
    }

    /// Passes the remaining delta parts to `on_part`. `loaded_parts` holds the tables and histories
    /// that the snapshot's `Loader` returned after the last call of `take_leaves`.
    pub fn finish<E>(
        &self,
        mut loaded_parts: Vec<(u8, u8, LoadedPart)>,
        mut on_part: impl FnMut(Vec<u8>) -> Result<(), E>,
    ) -> Result<(), E> {
        // A checkpoint lists every table, but a snapshot taken near the start of the log lacks some
        // realms.
        for &([realm, table_number], _) in &self.tables {
            if let Err(position) =
                loaded_parts.binary_search_by_key(&(realm, table_number), |part| (part.0, part.1))
            {
                loaded_parts
                    .insert(position, (realm, table_number, LoadedPart::Table(Table::new())));
            }
        }
        let mut manifest = Manifest::default();
        for (realm, table_number, contents) in &loaded_parts {
            let id = [*realm, *table_number];
            let (count, digest) = contents.count_and_digest();
            if let LoadedPart::History(history) = contents {
                for block in history.freeze() {
                    let bytes = [block.ends.as_flattened(), &block.bytes].concat();
                    let mut part = Vec::new();
                    let location =
                        Location { offset: 0, len: bytes.len() as u32, checksum: hash64(&bytes) };
                    Item::Block(HistoryBlock::new(id, &block, self.index, location), &bytes)
                        .encode(&mut part);
                    on_part(part)?;
                }
            }
            let has_summaries = self.summary_fn(id).is_some();
            manifest.parts.push(Part {
                id,
                has_summaries,
                count,
                bytes: contents.size_bytes(),
                digest,
            });
        }
        let mut last_part = Vec::new();
        [Item::Header(&manifest.encode()), Item::End]
            .iter()
            .for_each(|item| item.encode(&mut last_part));
        on_part(last_part)
    }
}
