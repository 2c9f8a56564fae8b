//! Reads checkpoint data asynchronously. A read that fails its checksum is repeated once, and then
//! repaired.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use quorate_base::Block;
use quorate_tables::checkpoint::{CorruptionError, IndexedLeaf, ReadRequest, ReadTask};
use quorate_wal::pages::{AlignedRead, Extent, Root};

use crate::disk::{DiskQueue, Op, OpResult, Request};

const READS_IN_FLIGHT_MAX: usize = 64;
const BYTES_IN_FLIGHT_MAX: usize = 8 << 20;

/// The asynchronous reads of byte ranges from checkpoints. The components that use the bytes verify
/// them.
#[derive(Default)]
pub struct PageReads {
    /// Ids are never reused, so a late result cannot match a newer read.
    next_id: u64,
    /// The reads from this id on are not in the disk queue yet.
    first_unsubmitted_id: u64,
    in_flight: BTreeMap<u64, RangeRead>,
    completed: VecDeque<(u64, Vec<u8>)>,
    /// The new repairs and their ids. The `Fetcher` drains this list.
    pub repairs: Vec<(u64, DamagedRange)>,
    /// The extents in which reads have found damage. The next checkpoint replaces them.
    pub damaged_extents: BTreeSet<Extent>,
    /// The offsets of the leaves whose records every member has reported as damaged. A load resets
    /// this set.
    pub lost_offsets: BTreeSet<u64>,
}

/// A byte range of a checkpoint that holds at least one damaged leaf or history block.
pub struct DamagedRange {
    pub root: Arc<Root>,
    pub offset: u64,
    /// What the disk has returned, or zeros.
    pub bytes: Vec<u8>,
    /// The only leaf in the range, if the caller knows its key.
    pub leaf: Option<IndexedLeaf>,
}

/// A read of a byte range, with one part for each extent that it spans.
struct RangeRead {
    /// Holding the root keeps its slots in the page files from being reused during the read.
    _root: Arc<Root>,
    parts: Vec<PartRead>,
    pending_part_count: usize,
}

struct PartRead {
    range: AlignedRead,
    /// Set once the read has succeeded.
    block: Option<Block>,
}

impl PartRead {
    fn bytes(&self) -> Option<&[u8]> {
        self.block.as_ref()?.get(self.range.skip..self.range.skip + self.range.len)
    }
}

impl PageReads {
    /// Starts reading `len` bytes at `offset` from the checkpoint `root`. Returns the id of the
    /// read.
    pub fn start(&mut self, root: &Arc<Root>, offset: u64, len: usize) -> u64 {
        let id = self.next_id;
        self.next_id += 1;

        let ranges = root.plan_reads(offset, len).into_iter().flatten();
        let parts = Vec::from_iter(ranges.map(|range| PartRead { range, block: None }));
        if parts.is_empty() {
            self.completed.push_back((id, Vec::new()));
        } else {
            let read = RangeRead { _root: root.clone(), pending_part_count: parts.len(), parts };
            self.in_flight.insert(id, read);
        }
        id
    }

    /// Starts a repair, which completes like a read. Damage for which no intact copy is found
    /// remains in the result.
    pub fn repair(&mut self, range: DamagedRange) -> u64 {
        let id = self.next_id;
        self.next_id += 1;
        self.repairs.push((id, range));
        id
    }

    pub fn complete(&mut self, id: u64, bytes: Vec<u8>) {
        self.completed.push_back((id, bytes));
    }

    pub fn on_damage(&mut self, root: &Root, offset: u64, len: usize) {
        let numbers = offset / root.extent_bytes..(offset + len as u64).div_ceil(root.extent_bytes);
        self.damaged_extents.extend(numbers.filter_map(|number| root.extent(number)));
    }

    pub fn submit(&mut self, disk: &mut DiskQueue) {
        for (id, read) in self.in_flight.range(self.first_unsubmitted_id..) {
            for (part, PartRead { range, .. }) in read.parts.iter().enumerate() {
                let request = Request::Read { offset: range.offset, len: range.aligned_len };
                disk.push(Op::Read(*id, part), range.file, request);
            }
        }
        self.first_unsubmitted_id = self.next_id;
    }

    pub fn on_part_read(&mut self, id: u64, part: usize, result: OpResult) {
        let read = self.in_flight.get_mut(&id).expect("a read stays until all its parts complete");
        read.pending_part_count -= 1;
        read.parts[part].block = result.ok().flatten();

        if read.pending_part_count == 0 {
            let parts: Option<Vec<_>> = read.parts.iter().map(PartRead::bytes).collect();
            self.completed.push_back((id, parts.unwrap_or_default().concat()));
            self.in_flight.remove(&id);
        }
    }

    /// Whether a result or a new repair waits for the next turn.
    pub fn has_work(&self) -> bool {
        !self.completed.is_empty() || !self.repairs.is_empty()
    }

    /// Returns the id and the bytes of a completed read. The bytes are empty if the read has
    /// failed.
    pub fn pop_completed(&mut self) -> Option<(u64, Vec<u8>)> {
        self.completed.pop_front()
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Attempt {
    First,
    /// The first error may have been transient.
    Retry,
    Repair,
}

/// Schedules the reads of one `ReadTask`.
pub struct ReadScheduler {
    pub root: Arc<Root>,
    /// Whether damaged leaves and history blocks are repaired.
    pub repairs: bool,
    /// Reads in flight, keyed by their ids.
    in_flight: BTreeMap<u64, (ReadRequest, Attempt)>,
    in_flight_bytes: usize,
}

impl ReadScheduler {
    pub fn new(root: Arc<Root>) -> ReadScheduler {
        ReadScheduler { root, repairs: true, in_flight: BTreeMap::new(), in_flight_bytes: 0 }
    }

    /// Starts as many of the task's reads as the limits allow.
    pub fn start_reads(&mut self, task: &mut impl ReadTask, reads: &mut PageReads) {
        while self.in_flight.len() < READS_IN_FLIGHT_MAX
            && self.in_flight_bytes < BYTES_IN_FLIGHT_MAX
        {
            let Some(read) = task.next_read() else { return };
            self.start(read, Attempt::First, reads);
        }
    }

    fn start(&mut self, read: ReadRequest, attempt: Attempt, reads: &mut PageReads) {
        self.track(reads.start(&self.root, read.offset, read.len), read, attempt);
    }

    fn track(&mut self, id: u64, read: ReadRequest, attempt: Attempt) {
        self.in_flight.insert(id, (read, attempt));
        self.in_flight_bytes += read.len;
    }

    /// Passes a completed read to `task`. Ignores reads that this scheduler did not issue. Fails if
    /// no attempt is left.
    pub fn on_read(
        &mut self,
        task: &mut impl ReadTask,
        reads: &mut PageReads,
        read_id: u64,
        bytes: &[u8],
    ) -> Result<(), CorruptionError> {
        let Some((read, attempt)) = self.in_flight.remove(&read_id) else { return Ok(()) };
        self.in_flight_bytes -= read.len;

        let error = match task.on_read(&read, bytes) {
            Err(error @ CorruptionError::Checksum { .. }) => error,
            result => return result,
        };

        match attempt {
            Attempt::First => self.start(read, Attempt::Retry, reads),
            Attempt::Retry if read.is_replicated() && self.repairs => {
                let bytes = if bytes.is_empty() { vec![0; read.len] } else { bytes.to_vec() };
                let root = self.root.clone();
                let range = DamagedRange { root, offset: read.offset, bytes, leaf: None };
                self.track(reads.repair(range), read, Attempt::Repair);
            }
            Attempt::Retry | Attempt::Repair => {
                reads.on_damage(&self.root, read.offset, read.len);
                self.start(read.second_copy().ok_or(error)?, Attempt::First, reads);
            }
        }
        Ok(())
    }
}
