//! Reads checkpoint data, either asynchronously or with blocking calls.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use quorate_base::ports::{DiskFault, File, PageReader};
use quorate_base::{Block, BlockMut, Nanos};
use quorate_journal::pages::{AlignedRead, Root};
use quorate_state::checkpoint::{CorruptionError, LeafReader, ReadRequest, ReadTask};
use quorate_state::table::LeafRequest;

use crate::CheckpointConfig;
use crate::disk::{DiskQueue, Op, OpResult, Request};
use crate::volume::VolumeStats;

const READS_IN_FLIGHT_MAX: usize = 64;
const BYTES_IN_FLIGHT_MAX: usize = 8 << 20;
/// How many times a blocked reader polls for a repaired leaf.
const REPAIR_POLLS_MAX: usize = 1500;
const REPAIR_POLL_INTERVAL: Nanos = Nanos(2_000_000);

/// The asynchronous reads of byte ranges from checkpoints. The components that use the bytes verify them.
#[derive(Default)]
pub struct PageReads {
    /// Ids are never reused, so a late result cannot match a newer read.
    next_id: u64,
    /// The reads from this id on are not in the disk queue yet.
    first_unsubmitted_id: u64,
    in_flight: BTreeMap<u64, RangeRead>,
    completed: VecDeque<(u64, Vec<u8>)>,
}

/// A read of a byte range, with one part for each extent that it spans.
struct RangeRead {
    /// Holding the root keeps its slots in the page files from being reused during the read.
    _root: Arc<Root>,
    parts: Vec<(AlignedRead, Option<Block>)>,
    pending_part_count: usize,
}

impl PageReads {
    /// Starts reading `len` bytes at `offset` from the checkpoint `root`. Returns the id of the read.
    pub fn start(&mut self, root: &Arc<Root>, offset: u64, len: usize) -> u64 {
        let id = self.next_id;
        self.next_id += 1;
        let parts = Vec::from_iter(root.plan_reads(offset, len).into_iter().flatten().map(|range| (range, None)));
        match parts.len() {
            0 => self.completed.push_back((id, Vec::new())),
            pending_part_count => {
                _ = self.in_flight.insert(id, RangeRead { _root: root.clone(), parts, pending_part_count })
            }
        }
        id
    }

    pub fn submit(&mut self, disk: &mut DiskQueue) {
        for (id, read) in self.in_flight.range(std::mem::replace(&mut self.first_unsubmitted_id, self.next_id)..) {
            for (part, (range, _)) in read.parts.iter().enumerate() {
                disk.push(
                    Op::Read(*id, part),
                    range.file,
                    Request::Read { offset: range.offset, len: range.aligned_len },
                );
            }
        }
    }

    pub fn on_part_read(&mut self, id: u64, part: usize, result: OpResult) {
        let read = self.in_flight.get_mut(&id).expect("a read stays until all its parts complete");
        read.pending_part_count -= 1;
        read.parts[part].1 = result.inspect_err(|fault| tracing::warn!("{fault}")).ok().flatten();
        if read.pending_part_count == 0 {
            let parts = read.parts.iter().map(|(range, block)| block.as_ref()?.get(range.skip..range.skip + range.len));
            self.completed.push_back((id, parts.collect::<Option<Vec<_>>>().unwrap_or_default().concat()));
            self.in_flight.remove(&id);
        }
    }

    pub fn has_completed(&self) -> bool {
        !self.completed.is_empty()
    }

    /// Returns the id and the bytes of a completed read. The bytes are empty if the read has failed.
    pub fn pop_completed(&mut self) -> Option<(u64, Vec<u8>)> {
        self.completed.pop_front()
    }
}

/// Schedules the reads of one `ReadTask`. A failed read is retried once, because the error may be transient.
pub struct ReadScheduler {
    pub root: Arc<Root>,
    /// Reads in flight, keyed by their ids. The flag is true for a retry.
    in_flight: BTreeMap<u64, (ReadRequest, bool)>,
    in_flight_bytes: usize,
    retries: Vec<ReadRequest>,
}

impl ReadScheduler {
    pub fn new(root: Arc<Root>) -> ReadScheduler {
        ReadScheduler { root, in_flight: BTreeMap::new(), in_flight_bytes: 0, retries: Vec::new() }
    }

    /// Starts as many of the task's reads as the limits allow.
    pub fn start_reads(&mut self, task: &mut impl ReadTask, reads: &mut PageReads) {
        while self.in_flight.len() < READS_IN_FLIGHT_MAX && self.in_flight_bytes < BYTES_IN_FLIGHT_MAX {
            let is_retry = !self.retries.is_empty();
            let Some(read) = self.retries.pop().or_else(|| task.next_read()) else { return };
            self.in_flight.insert(reads.start(&self.root, read.offset, read.len), (read, is_retry));
            self.in_flight_bytes += read.len;
        }
    }

    /// Passes a completed read to `task`. Ignores reads that this scheduler did not issue.
    pub fn on_read(&mut self, task: &mut impl ReadTask, read_id: u64, bytes: &[u8]) -> Result<(), CorruptionError> {
        let Some((read, is_retry)) = self.in_flight.remove(&read_id) else { return Ok(()) };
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

/// Reads evicted leaves for tables and their views. The storage stage does not reuse the root's extents while this reader holds the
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
