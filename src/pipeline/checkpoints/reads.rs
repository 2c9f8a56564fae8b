//! Reads checkpoint data, either asynchronously through the store stage or with blocking calls.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use quorate_base::ports::{DiskFault, File, PageReader};
use quorate_base::{BlockMut, Nanos};
use quorate_journal::message::StoreIn;
use quorate_journal::pages::Root;
use quorate_state::checkpoint::{CorruptionError, LeafReader, ReadRequest, ReadTask};
use quorate_state::table::LeafRequest;

use super::{CheckpointConfig, RequestIds};
use crate::volume::VolumeStats;

const READS_IN_FLIGHT_MAX: usize = 64;
const BYTES_IN_FLIGHT_MAX: usize = 8 << 20;
/// How many times a blocked reader polls for a repaired leaf.
const REPAIR_POLLS_MAX: usize = 1500;
const REPAIR_POLL_INTERVAL: Nanos = Nanos(2_000_000);

/// Schedules the reads of one `ReadTask`. A failed read is retried once, because the error may be transient.
pub struct ReadScheduler {
    pub root: Arc<Root>,
    /// Reads in flight, keyed by request id. The flag is true for a retry.
    in_flight: BTreeMap<u64, (ReadRequest, bool)>,
    in_flight_bytes: usize,
    retries: Vec<ReadRequest>,
}

impl ReadScheduler {
    pub fn new(root: Arc<Root>) -> ReadScheduler {
        ReadScheduler { root, in_flight: BTreeMap::new(), in_flight_bytes: 0, retries: Vec::new() }
    }

    /// The next read to start, if any.
    pub fn next_read(&mut self, task: &mut impl ReadTask, request_ids: &mut RequestIds) -> Option<StoreIn> {
        if self.in_flight.len() >= READS_IN_FLIGHT_MAX || self.in_flight_bytes >= BYTES_IN_FLIGHT_MAX {
            return None;
        }
        let is_retry = !self.retries.is_empty();
        let (read, request_id) = (self.retries.pop().or_else(|| task.next_read())?, request_ids.next());
        self.in_flight.insert(request_id, (read, is_retry));
        self.in_flight_bytes += read.len;
        Some(StoreIn::PagesRead { request_id, root: self.root.clone(), offset: read.offset, len: read.len })
    }

    /// Passes a completed read to `task`. Ignores reads that this scheduler did not issue.
    pub fn on_read(&mut self, task: &mut impl ReadTask, request_id: u64, bytes: &[u8]) -> Result<(), CorruptionError> {
        let Some((read, is_retry)) = self.in_flight.remove(&request_id) else { return Ok(()) };
        self.in_flight_bytes -= read.len;
        match task.on_read(&read, bytes) {
            Err(CorruptionError::Checksum { .. }) if !is_retry => self.retries.push(read),
            result => result?,
        }
        Ok(())
    }
}

/// Reads `len` bytes at offset `position` of a checkpoint's byte stream with blocking calls. `read` fills a buffer from an offset
/// in a page file. Returns an empty vector if a read fails.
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

/// Reads evicted leaves for tables and their views. The store stage does not reuse the root's extents while this reader holds the
/// root.
struct BlockingLeafReader {
    root: Arc<Root>,
    reader: Arc<dyn PageReader>,
    volume: Arc<VolumeStats>,
    sleep: fn(Nanos),
}

impl CheckpointConfig {
    /// Creates a blocking reader for the leaves of `root`. Returns `None` if this node has no page reader, and therefore cannot
    /// evict leaves.
    pub fn leaf_reader(&self, root: &Arc<Root>) -> Option<Arc<dyn LeafReader>> {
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
        read_blocking(&self.root, position, len, |file, offset, buf| self.reader.read(file, offset, buf))
    }

    /// Reports the damaged leaf and polls for its repair. Times out if this thread also runs a stage that the repair needs.
    fn await_repair(&self, leaf: LeafRequest) -> Option<Vec<u8>> {
        let find_repaired = || {
            let damage = self.volume.damage();
            damage.repaired.iter().find(|(repaired_leaf, _)| *repaired_leaf == leaf).map(|(_, bytes)| bytes.clone())
        };
        find_repaired().or_else(|| {
            self.volume.damage().reported.push(leaf);
            self.volume.has_damage_reports.store(true, Ordering::Release);
            (0..REPAIR_POLLS_MAX).find_map(|_| {
                (self.sleep)(REPAIR_POLL_INTERVAL);
                find_repaired()
            })
        })
    }

    fn on_fatal_damage(&self, error: &CorruptionError) {
        self.reader.restart(&format!("the checkpoint at {} is damaged: {error}", self.root.index));
    }
}
