//! Creates, shortens and removes the files of a virtual disk.

use std::ops::Range;

use quorate_base::PAGE;
use quorate_base::ports::{DiskFault, File};

use super::{VirtualDisk, fault};

impl VirtualDisk {
    pub(super) fn finish_create(&mut self, file: File, len: u64) -> Result<(), DiskFault> {
        // Reusing the spare needs no extra space.
        let is_spare = self.spare.is_some() && file.snapshot().is_some();
        if !is_spare && !self.has_room((len as usize).max(PAGE)) {
            return Err(fault("create", file, 0, "no space left on device"));
        }
        if self.habits.dead {
            self.misdeeds.errors += 1;
            return Err(fault("create", file, 0, "input/output error"));
        }
        let spare = self.spare.take_if(|_| file.snapshot().is_some());
        self.platter.insert(file, spare.unwrap_or_else(|| vec![0; len as usize]));
        Ok(())
    }

    pub(super) fn finish_end(&mut self, file: File, len: u64) -> Result<(), DiskFault> {
        if self.habits.dead {
            self.misdeeds.errors += 1;
            return Err(fault("end", file, len, "input/output error"));
        }
        let image = self.platter.get_mut(&file).ok_or_else(|| fault("end", file, len, "no such file"))?;
        image.truncate(len as usize);
        Ok(())
    }

    /// Removes a file. Like the real driver, keeps a snapshot as the spare and cuts off its last page to invalidate it.
    pub(super) fn take_away(&mut self, file: File) {
        let Some(mut image) = self.platter.remove(&file) else { return };
        if file.snapshot().is_some() && self.spare.is_none() {
            image.truncate(image.len().saturating_sub(PAGE));
            self.spare = Some(image);
        }
    }

    /// Replaces a range of a page file by a hole. The oracles lose its strips, too.
    pub(super) fn punch(&mut self, file: File, range: Range<u64>) {
        let Some(image) = self.platter.get_mut(&file) else { return };
        for (page, bytes) in image.chunks_exact_mut(PAGE).enumerate() {
            if range.contains(&((page * PAGE) as u64)) {
                bytes.fill(0);
                self.holes.insert((file, page));
            }
        }
        self.written.strips().retain(|(of, offset), _| *of != file || !range.contains(offset));
    }
}
