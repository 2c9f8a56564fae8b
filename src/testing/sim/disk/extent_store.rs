//! Undamaged copies of the extents that a disk has reported as written.
//!
//! The oracles read checkpoints from this store, so that a bug in the node is never mistaken for a
//! disk fault. Blocking reads through `PageReader` also use the store. They meet only the damage of
//! `--storage`, because a command that blocks on damage would terminate the simulator's own
//! process. All other reads are subject to the disk's faults.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use quorate_base::Block;
use quorate_base::ports::{CommandPosition, DiskFault, File, PageReader, TempFile};

use super::fault;

pub type Extents = BTreeMap<(File, u64), Block>;

#[derive(Default)]
pub struct ExtentStore {
    extents: Mutex<Extents>,
    damaged_bytes: Mutex<BTreeSet<(File, u64)>>,
    /// Whether the process has requested a restart. The next process must then verify its whole
    /// checkpoint.
    is_restart_requested: AtomicBool,
    needs_full_check: AtomicBool,
    interrupted_command: Mutex<Option<CommandPosition>>,
    are_temp_files_full: Arc<AtomicBool>,
}

/// A temporary file whose appends fail while `is_full` is set.
struct SpillFile {
    content: Mutex<Vec<u8>>,
    is_full: Arc<AtomicBool>,
}

impl TempFile for SpillFile {
    fn append(&self, bytes: &[u8]) -> Option<u64> {
        if self.is_full.load(Ordering::Relaxed) { None } else { self.content.append(bytes) }
    }

    fn read(&self, offset: u64, len: usize) -> Option<Vec<u8>> {
        self.content.read(offset, len)
    }

    fn discard(&self, offset: u64, len: usize) -> bool {
        self.content.discard(offset, len)
    }
}

impl ExtentStore {
    pub fn extents(&self) -> std::sync::MutexGuard<'_, Extents> {
        self.extents.lock().expect("a world has one thread")
    }

    pub fn set_temp_files_full(&self, is_full: bool) {
        self.are_temp_files_full.store(is_full, Ordering::Relaxed);
    }

    pub fn is_restart_requested(&self) -> bool {
        self.is_restart_requested.load(Ordering::Relaxed)
    }

    pub fn on_start(&self) {
        self.needs_full_check
            .store(self.is_restart_requested.swap(false, Ordering::Relaxed), Ordering::Relaxed);
    }

    /// The bytes that blocking reads find damaged.
    pub fn damaged_bytes(&self) -> std::sync::MutexGuard<'_, BTreeSet<(File, u64)>> {
        self.damaged_bytes.lock().expect("a world has one thread")
    }

    pub fn on_written(&self, file: File, offset: u64, block: &Block) {
        self.extents().insert((file, offset), block.clone());
        self.damaged_bytes()
            .extract_if((file, offset)..(file, offset + block.len() as u64), |_| true)
            .count();
    }

    pub fn read_intact(&self, file: File, offset: u64, buf: &mut [u8]) -> Result<(), DiskFault> {
        let extents = self.extents();
        let entry = extents.range((file, 0)..=(file, offset)).next_back();
        let bytes = entry.and_then(|((_, start), extent)| {
            extent.get((offset - start) as usize..)?.get(..buf.len())
        });
        buf.copy_from_slice(bytes.ok_or_else(|| fault("read", file, offset, "never written"))?);
        Ok(())
    }
}

impl PageReader for ExtentStore {
    fn read(&self, file: File, offset: u64, buf: &mut [u8]) -> Result<(), DiskFault> {
        self.read_intact(file, offset, buf)?;
        for (_, position) in
            self.damaged_bytes().range((file, offset)..(file, offset + buf.len() as u64))
        {
            buf[(position - offset) as usize] ^= 1;
        }
        Ok(())
    }

    fn needs_full_check(&self) -> bool {
        self.needs_full_check.load(Ordering::Relaxed)
    }

    fn create_temp_file(&self) -> Option<Arc<dyn TempFile>> {
        let is_full = self.are_temp_files_full.clone();
        Some(Arc::new(SpillFile { content: Mutex::default(), is_full }))
    }

    fn interrupted_command(&self) -> Option<CommandPosition> {
        self.interrupted_command.lock().ok()?.filter(|_| self.needs_full_check())
    }

    fn restart(&self, _reason: &str, command: Option<CommandPosition>) {
        *self.interrupted_command.lock().expect("a world has one thread") = command;
        self.is_restart_requested.store(true, Ordering::Relaxed);
    }
}
