//! The strips that a disk has confirmed, without any damage.
//!
//! The oracles read checkpoints from here, so a mistake of the node is never taken for a fault of the disk. Blocking reads of
//! leaves also come from here: a damaged one would end the simulator's own process. All other reads meet the disk's faults.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use quorate_base::Block;
use quorate_base::ports::{DiskFault, File, PageReader};

use super::fault;

pub type Strips = BTreeMap<(File, u64), Block>;

#[derive(Default)]
pub struct Written {
    strips: Mutex<Strips>,
    /// The process has asked to start over. The next one is then a suspect.
    starts_over: AtomicBool,
    is_suspect: AtomicBool,
}

impl Written {
    pub fn strips(&self) -> std::sync::MutexGuard<'_, Strips> {
        self.strips.lock().expect("a world has one thread")
    }

    pub fn starts_over(&self) -> bool {
        self.starts_over.load(Ordering::Relaxed)
    }

    pub fn on_start(&self) {
        self.is_suspect.store(self.starts_over.swap(false, Ordering::Relaxed), Ordering::Relaxed);
    }
}

impl PageReader for Written {
    fn read(&self, file: File, offset: u64, into: &mut [u8]) -> Result<(), DiskFault> {
        let strips = self.strips();
        let found = strips.range((file, 0)..=(file, offset)).next_back();
        let bytes =
            found.and_then(|((_, start), strip)| strip.get((offset - start) as usize..)?.get(..into.len()));
        into.copy_from_slice(bytes.ok_or_else(|| fault("read", file, offset, "never written"))?);
        Ok(())
    }

    fn is_suspect(&self) -> bool {
        self.is_suspect.load(Ordering::Relaxed)
    }

    fn start_over(&self, _why: &str) {
        self.starts_over.store(true, Ordering::Relaxed);
    }
}
