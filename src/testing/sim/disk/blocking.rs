//! The virtual disk's blocking interface, which recovery uses. The machine may die during a write.

use std::sync::Arc;

use quorate_base::ports::{BlockingDisk, DiskFault, File, PageReader};
use quorate_base::{Block, Nanos, PAGE};

use super::{VirtualDisk, fault};

impl BlockingDisk for VirtualDisk {
    /// Persists the previous process's pending writes without advancing time, as if the node had
    /// started later.
    fn wait_for_prior_writes(&mut self) -> Result<(), DiskFault> {
        self.persist_late_writes(Nanos::MAX);
        Ok(())
    }

    fn files(&mut self) -> Result<Vec<(File, u64)>, DiskFault> {
        Ok(self.contents.iter().map(|(file, image)| (*file, image.len() as u64)).collect())
    }

    fn read(&mut self, file: File, offset: u64, buf: &mut [u8]) -> Result<(), DiskFault> {
        if self.countdown.has_crashed() {
            return Err(fault("read", file, offset, "the machine is down"));
        }
        self.finish_read(file, offset, buf)
    }

    fn write(&mut self, file: File, offset: u64, block: &Block) -> Result<(), DiskFault> {
        assert!(
            offset.is_multiple_of(PAGE as u64),
            "{file}: a direct write at {offset} is not aligned to a page"
        );
        if !self.countdown.has_crashed() && self.countdown.count_write() {
            self.persist_at_crash(file, offset, block);
        }
        if self.countdown.has_crashed() {
            return Err(fault("write", file, offset, "the machine is down"));
        }
        self.finish_write(file, offset, block)
    }

    fn create(&mut self, file: File, len: u64) -> Result<(), DiskFault> {
        if self.countdown.has_crashed() || self.countdown.count_write() {
            return Err(fault("create", file, 0, "the machine is down"));
        }
        self.finish_create(file, len)
    }

    fn remove(&mut self, file: File) -> Result<(), DiskFault> {
        if self.countdown.has_crashed() || self.countdown.count_write() {
            return Err(fault("remove", file, 0, "the machine is down"));
        }
        self.contents.remove(&file);
        Ok(())
    }

    fn page_reader(&mut self) -> Option<Arc<dyn PageReader>> {
        self.extent_store.on_start();
        Some(self.extent_store.clone())
    }
}
