//! The log of `bench hollow`, stored in one file that is used as a ring buffer. As in the server,
//! each batch is written together with a frame, a separate page that repeats the batch's header.

use std::collections::VecDeque;

use quorate_base::ports::{Disk, File};
use quorate_base::{Block, BlockMut, Chain, ClusterId, Epoch, Index, Nanos, PAGE, checksum};
use quorate_wal::{BATCH_HEADER_BYTES, Batch, BatchBuilder};

pub const FILE: File = File::Segment(0);
/// The size of the log file, a power of two. The first `FRAME_SLOTS` pages hold frames, and the
/// remaining pages hold batches.
pub const FILE_BYTES: u64 = 64 << 20;
const FRAME_SLOTS: u64 = 1024;
const FILE_PAGES: u64 = FILE_BYTES / PAGE as u64;

#[derive(Default)]
pub struct Log {
    pub last_index: Index,
    chain: Chain,
    /// The page at which the next batch is written.
    next_page: u64,
    /// The batches that are being written, each with its number of outstanding writes.
    in_flight: VecDeque<(Index, u8)>,
    pub durable_index: Index,
    /// The batches that are not committed yet, oldest first.
    pub batches: VecDeque<Batch>,
    pub commit_index: Index,
}

impl Log {
    pub fn seal(&mut self, commands: &[u8], count: u32, now: Nanos, disk: &mut impl Disk) -> Block {
        let mut builder = BatchBuilder::with_capacity(BATCH_HEADER_BYTES + commands.len());
        builder.push(commands, count);
        let batch =
            builder.seal(ClusterId(1), Epoch(1), self.last_index.next(), self.chain, 0, 0, now);
        let block = batch.block().clone();
        self.append(batch, disk);
        block
    }

    /// Appends a batch on a follower, and validates it as the real server does.
    pub fn append_replicated(&mut self, bytes: &[u8], disk: &mut impl Disk) {
        let batch =
            Batch::from_block(Block::from_slice(bytes)).expect("the leader seals whole batches");
        assert!(batch.index() == self.last_index.next() && batch.header().prev == self.chain);
        self.append(batch, disk);
    }

    fn append(&mut self, batch: Batch, disk: &mut impl Disk) {
        let block = batch.block().clone();
        let page_count = (block.padded().len() / PAGE) as u64;
        if self.next_page < FRAME_SLOTS || self.next_page + page_count > FILE_PAGES {
            self.next_page = FRAME_SLOTS;
        }
        self.last_index = batch.index();
        self.chain = batch.chain();
        let mut frame = BlockMut::zeroed(PAGE);
        frame.bytes_mut()[8..8 + BATCH_HEADER_BYTES].copy_from_slice(&block[..BATCH_HEADER_BYTES]);
        let crc = checksum::crc32c(&frame.bytes()[8..]);
        frame.bytes_mut()[..4].copy_from_slice(&crc.to_le_bytes());
        disk.write(self.last_index.0, FILE, self.next_page * PAGE as u64, block);
        disk.write(
            self.last_index.0,
            FILE,
            self.last_index.0 % FRAME_SLOTS * PAGE as u64,
            frame.freeze(),
        );
        self.next_page += page_count;
        self.in_flight.push_back((self.last_index, 2));
        self.batches.push_back(batch);
    }

    /// Records that one of the two writes of the batch at `index` has completed. Returns whether
    /// the durable index advanced.
    pub fn on_written(&mut self, index: u64) -> bool {
        let durable_before = self.durable_index;
        let first_index = self.in_flight.front().expect("a write is in flight").0.0;
        self.in_flight[(index - first_index) as usize].1 -= 1;
        while let Some((index, 0)) = self.in_flight.front().copied() {
            self.in_flight.pop_front();
            self.durable_index = index;
        }
        self.durable_index > durable_before
    }

    /// Removes and returns the oldest uncommitted batch, if its index is at most `up_to`.
    pub fn pop_committed(&mut self, up_to: Index) -> Option<Batch> {
        if self.commit_index >= up_to.min(self.last_index) {
            return None;
        }
        self.commit_index = self.commit_index.next();
        self.batches.pop_front()
    }
}
