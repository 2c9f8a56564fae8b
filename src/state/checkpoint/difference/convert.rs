//! Turns a snapshot into the parts of a difference while it is being read. So a node can restore a backup that is larger than its
//! memory: the leaves go to a checkpoint as soon as they are built.

use quorate_base::sum::hash64;

use super::Item;
use crate::checkpoint::index::{Entry, Packer};
use crate::checkpoint::manifest::{Manifest, Part, TrailBlock};
use crate::checkpoint::{Home, Note, PartId};
use crate::snapshot::{Loaded, Loader};
use crate::table::{Away, Image};

pub struct Converting {
    /// The snapshot's log index.
    index: u64,
    tables: Vec<(PartId, Option<Note>)>,
    /// The last table whose leaves were all taken.
    done: Option<PartId>,
}

impl Converting {
    pub fn new(index: u64, tables: Vec<(PartId, Option<Note>)>) -> Converting {
        Converting { index, tables, done: None }
    }

    fn note(&self, id: PartId) -> Option<Note> {
        self.tables.iter().find(|table| table.0 == id)?.1
    }

    /// Takes the leaves that the loader has built since the last call.
    pub fn take(&mut self, loader: &mut Loader) -> Vec<u8> {
        let mut part = Vec::new();
        for (realm, place, loaded) in loader.parts() {
            if let (Loaded::Table(table), id) = (loaded, [*realm, *place])
                && self.done < Some(id)
            {
                self.done = Some(id);
                self.put(id, table.images_from(&[], usize::MAX).unwrap_or_default(), &mut part);
            }
        }
        loader.take_leaves().into_iter().for_each(|(id, images)| self.put(id, images, &mut part));
        part
    }

    fn put(&self, id: PartId, images: Vec<Image>, out: &mut Vec<u8>) {
        let (mut bytes, mut notes, mut key) = (Vec::new(), Packer::default(), Vec::new());
        for image in images.into_iter().filter(|image| image.count() > 0) {
            bytes.clear();
            let check = image.write(&mut bytes);
            let away =
                Away { home: Home { at: 0, len: bytes.len() as u32, check }, records: image.count() as u32 };
            notes.describe(id, &image, self.note(id), &mut key);
            let entry = Entry { away, since: self.index, notes: &notes.bytes }.to_vec();
            Item::Leaf { key: &key, entry: &entry, bytes: &bytes }.write(out);
        }
    }

    /// The remaining parts, once the loader is complete and its leaves are taken.
    pub fn finish(&self, loader: &Loader) -> Vec<Vec<u8>> {
        let (mut parts, mut head) = (Vec::new(), Manifest::default());
        for (realm, place, loaded) in loader.parts() {
            let (id, (count, digest)) = ([*realm, *place], loaded.sum());
            if let Loaded::Trail(trail) = loaded {
                parts.extend(trail.freeze().map(|block| {
                    let (bytes, mut part) = ([block.ends.as_flattened(), &block.bytes].concat(), Vec::new());
                    let home = Home { at: 0, len: bytes.len() as u32, check: hash64(&bytes) };
                    let (first, entries) = (block.first, block.ends.len() as u64);
                    Item::Block(TrailBlock { id, first, entries, since: self.index, home }, &bytes)
                        .write(&mut part);
                    part
                }));
            }
            head.parts.push(Part {
                id,
                has_notes: self.note(id).is_some(),
                count,
                bytes: loaded.bytes(),
                digest,
            });
        }
        let mut last = Vec::new();
        [Item::Head(&head.encode()), Item::End].iter().for_each(|item| item.write(&mut last));
        parts.push(last);
        parts
    }
}
