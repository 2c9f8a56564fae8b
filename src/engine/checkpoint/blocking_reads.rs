//! Reads checkpoint data with blocking calls, for tools and for readers on other threads.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use quorate_base::ports::{CommandPosition, DiskFault, File, PageReader};
use quorate_base::{BlockMut, Index, Nanos};
use quorate_tables::access::{OnDamage, ReadError};
use quorate_tables::checkpoint::{CorruptionError, LeafReader};
use quorate_tables::table::LeafRequest;
use quorate_wal::pages::Root;

use crate::CheckpointConfig;
use crate::volume::VolumeStats;

/// How many times a blocked reader polls for a repaired leaf.
const REPAIR_POLLS_MAX: usize = 1500;
const REPAIR_POLL_INTERVAL: Nanos = Nanos(2_000_000);

/// Reads `len` bytes at offset `position` of a checkpoint's byte stream with blocking calls. `read`
/// fills a buffer from an offset in a page file. Returns an empty vector if a read fails.
pub fn read_blocking(
    root: &Root,
    position: u64,
    len: usize,
    mut read: impl FnMut(File, u64, &mut [u8]) -> Result<(), DiskFault>,
) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(len);
    for extent in root.plan_reads(position, len).unwrap_or_default() {
        let mut pages = BlockMut::zeroed(extent.aligned_len);
        if read(extent.file, extent.offset, pages.bytes_mut()).is_err() {
            return Vec::new();
        }
        bytes.extend_from_slice(&pages.bytes()[extent.skip..extent.skip + extent.len]);
    }
    bytes
}

/// Reads evicted leaves for tables and their views. The checkpoint stage does not reuse the root's
/// extents while this reader holds the root.
struct BlockingLeafReader {
    root: Arc<Root>,
    reader: Arc<dyn PageReader>,
    volume: Arc<VolumeStats>,
    sleep: fn(Nanos),
}

impl CheckpointConfig {
    /// Creates a blocking reader for the leaves of `root`. Returns `None` if this node has no page
    /// reader, and therefore cannot evict leaves.
    pub(crate) fn leaf_reader(&self, root: &Arc<Root>) -> Option<Arc<dyn LeafReader>> {
        Some(Arc::new(BlockingLeafReader {
            root: root.clone(),
            reader: self.reader.clone()?,
            volume: self.volume.clone(),
            sleep: self.limits.sleep,
        }))
    }
}

impl LeafReader for BlockingLeafReader {
    fn read(&self, position: u64, len: usize) -> Vec<u8> {
        self.volume.blocking_reads.fetch_add(1, Ordering::Relaxed);
        read_blocking(&self.root, position, len, |file, offset, buf| {
            self.reader.read(file, offset, buf)
        })
    }

    fn repair(&self, leaf: LeafRequest, on_damage: OnDamage) -> Option<Result<Vec<u8>, ReadError>> {
        for _ in 0..REPAIR_POLLS_MAX {
            let result = self.volume.poll_repair(&self.root, leaf);
            if result != Some(Err(ReadError::Repairing)) || on_damage == OnDamage::Retry {
                return result;
            }
            (self.sleep)(REPAIR_POLL_INTERVAL);
        }
        None
    }

    fn on_fatal_damage(&self, error: &CorruptionError) {
        let command = CommandPosition {
            index: Index(self.volume.command_index.read()),
            offset: self.volume.command_offset.read(),
        };
        let reason = format!("the checkpoint at {} is damaged: {error}", self.root.index);
        self.reader.restart(&reason, (command.index > Index(0)).then_some(command));
    }
}
