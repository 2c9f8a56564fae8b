//! Creates, truncates and removes the files of a virtual disk.

use std::ops::Range;

use quorate_base::PAGE;
use quorate_base::ports::{DiskFault, File};

use super::{VirtualDisk, fault};

impl VirtualDisk {
    /// The bytes that all files take, without the holes in the page files.
    pub fn allocated_bytes(&self) -> u64 {
        let other_files = self.contents.iter().filter(|(file, _)| !matches!(file, File::Pages(_)));
        let extents = self.extent_store.extents();
        let extent_bytes = extents.len() * extents.values().next().map_or(0, |extent| extent.len());
        (other_files.map(|(_, bytes)| bytes.len()).sum::<usize>() + extent_bytes) as u64
    }

    /// Flips the same bit in both halves of a root file.
    pub fn damage_root(&mut self, file: File, byte: u64, bit: usize) {
        let half_len = self.contents.get(&file).map_or(0, Vec::len) as u64 / 2;
        [byte, half_len + byte].into_iter().for_each(|byte| self.flip_bit(file, byte, bit));
    }

    pub(super) fn finish_create(&mut self, file: File, len: u64) -> Result<(), DiskFault> {
        // A new snapshot reuses a removed snapshot file (`spare_file`) if there is one, and then
        // needs no extra space.
        let reuses_spare = self.spare_file.is_some() && file.snapshot_index().is_some();
        if !reuses_spare && !self.has_space((len as usize).max(PAGE)) {
            return Err(fault("create", file, 0, "no space left on device"));
        }
        if self.options.is_dead {
            self.fault_stats.errors += 1;
            return Err(fault("create", file, 0, "input/output error"));
        }
        let spare_file = self.spare_file.take_if(|_| file.snapshot_index().is_some());
        self.contents.insert(file, spare_file.unwrap_or_else(|| vec![0; len as usize]));
        Ok(())
    }

    pub(super) fn finish_truncate(&mut self, file: File, len: u64) -> Result<(), DiskFault> {
        if self.options.is_dead {
            self.fault_stats.errors += 1;
            return Err(fault("end", file, len, "input/output error"));
        }
        let image =
            self.contents.get_mut(&file).ok_or_else(|| fault("end", file, len, "no such file"))?;
        image.truncate(len as usize);
        Ok(())
    }

    pub(super) fn erase(&mut self, file: File, range: Range<u64>) {
        self.extent_store
            .extents()
            .retain(|(other, offset), _| *other != file || !range.contains(offset));
        if let Some(image) = self.contents.get_mut(&file) {
            let [start, end] =
                [range.start, range.end].map(|offset| image.len().min(offset as usize));
            image[start..end].fill(0);
        }
    }

    /// Removes a file. Like the real runtime, the disk keeps one removed snapshot file for reuse,
    /// and invalidates that file by cutting off its last page.
    pub(super) fn remove_file(&mut self, file: File) {
        let Some(mut image) = self.contents.remove(&file) else { return };
        self.bad_pages.retain(|(other, _)| *other != file);
        if file.snapshot_index().is_some() && self.spare_file.is_none() {
            image.truncate(image.len().saturating_sub(PAGE));
            self.spare_file = Some(image);
        }
    }
}
