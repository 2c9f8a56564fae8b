//! Returns the space of free extent slots to the file system while a peer's snapshot is on this disk.
//!
//! Page files normally keep their space, because freeing it delays log writes. However, they may fill the whole disk budget for
//! the state, and a peer's snapshot needs a separate file.

use std::ops::Range;

use quorate_base::ports::{Disk, DiskFault, File};
use quorate_journal::pages::{locate, slots_per_file};

use super::Step;
use crate::store::Store;
use crate::store::ops::Op;

impl Store {
    pub(super) fn on_snapshot_removed(&mut self, file: File, disk: &mut impl Disk) {
        self.pages.on_removed(file);
        if self.pages.has_fetched {
            self.release_free_slots(disk);
        }
    }

    pub(super) fn release_free_slots(&mut self, disk: &mut impl Disk) {
        let pages = &mut self.pages;
        let (size, mut free_slots) = (pages.extent_bytes, pages.unused_slots());
        let file_of = |slot: u32| slot / slots_per_file(size);
        free_slots.reverse();
        for slots in free_slots.chunk_by(|slot, next| file_of(*slot) == file_of(*next)) {
            let (file_number, (file, _)) = (file_of(slots[0]), locate(slots[0], size));
            if pages.files.contains(&file_number) {
                pages.releases_in_flight += 1;
                let byte_range = |run: &[u32]| -> Range<u64> {
                    let (_, start) = locate(run[0], size);
                    start..start + run.len() as u64 * size
                };
                let ranges = slots.chunk_by(|slot, next| slot + 1 == *next).map(byte_range).collect();
                self.ops.punch_holes(Op::Pages(Step::Release), file, ranges, disk);
            }
        }
    }

    pub(super) fn on_released(&mut self, fault: Option<DiskFault>) {
        self.pages.releases_in_flight -= 1;
        if let Some(fault) = fault {
            tracing::warn!("{fault}; this node needs more disk space while it fetches the state of a peer");
        }
    }
}
