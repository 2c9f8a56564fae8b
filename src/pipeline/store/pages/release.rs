//! Returns the space of free places to the file system while a peer's snapshot is on this disk.
//!
//! Page files normally keep their space, because freeing it delays the log. But they may take all that is planned for the state,
//! and a peer's snapshot needs a file of its own.

use std::ops::Range;

use quorate_base::ports::{Disk, DiskFault, File};
use quorate_journal::pages::{locate, places_per_file};

use super::Step;
use crate::store::Store;
use crate::store::ops::Op;

impl Store {
    pub(super) fn on_snapshot_removed(&mut self, file: File, disk: &mut impl Disk) {
        self.pages.on_removed(file);
        if self.pages.has_fetched {
            self.release_free_places(disk);
        }
    }

    pub(super) fn release_free_places(&mut self, disk: &mut impl Disk) {
        let pages = &mut self.pages;
        let (size, mut free) = (pages.strip_bytes, pages.unheld());
        let file_of = |place: u32| place / places_per_file(size);
        free.reverse();
        for places in free.chunk_by(|one, next| file_of(*one) == file_of(*next)) {
            let (nth, (file, _)) = (file_of(places[0]), locate(places[0], size));
            if pages.files.contains(&nth) {
                pages.releases += 1;
                let bytes = |run: &[u32]| -> Range<u64> {
                    let (_, start) = locate(run[0], size);
                    start..start + run.len() as u64 * size
                };
                let ranges = places.chunk_by(|one, next| one + 1 == *next).map(bytes).collect();
                self.ops.release(Op::Pages(Step::Release), file, ranges, disk);
            }
        }
    }

    pub(super) fn on_released(&mut self, fault: Option<DiskFault>) {
        self.pages.releases -= 1;
        if let Some(fault) = fault {
            tracing::warn!("{fault}; this node needs more disk space while it fetches the state of a peer");
        }
    }
}
