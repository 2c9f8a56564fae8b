//! Reads batches from the log for lagging members and for the apply stage. Every batch is verified
//! against its header in memory. A batch that fails this check twice becomes an unknown slot, which
//! is not served until an intact copy is found.

use quorate_base::ports::{Disk, File};
use quorate_base::{Block, Index, PAGE};
use quorate_wal::message::WalOut;
use quorate_wal::{Batch, BatchHeader};

use super::WalWriter;
use super::ops::Op;

/// Adjacent batches are read together, up to this size.
const READ_BYTES_MAX: usize = 1 << 20;

/// The maximum number of fetches in flight. Further fetches wait in the channel. Each fetch may
/// hold a megabyte. The apply stage uses up to eight fetches, which leaves the rest for peers.
const FETCHES_MAX: usize = 16;

#[derive(Debug, Default)]
pub struct Fetches {
    active: Vec<Fetch>,
    last_id: u64,
}

impl Fetches {
    pub fn is_full(&self) -> bool {
        self.active.len() >= FETCHES_MAX
    }
}

/// A fetch in progress. Each run of adjacent batches takes one disk read.
#[derive(Debug, Default)]
struct Fetch {
    /// A unique id, because several fetches with the same `request_id` may be in flight.
    id: u64,
    request_id: u64,
    next_index: Index,
    remaining_bytes: usize,
    batches: Vec<Batch>,
    /// The expected headers of the adjacent batches that the current disk read covers.
    run_headers: Vec<BatchHeader>,
    /// Whether the current disk read is the second attempt at a batch.
    is_retry: bool,
}

impl WalWriter {
    pub(super) fn fetch(
        &mut self,
        request_id: u64,
        from: Index,
        max_bytes: usize,
        disk: &mut impl Disk,
    ) {
        self.fetches.last_id += 1;
        let id = self.fetches.last_id;
        self.fetches.active.push(Fetch {
            id,
            request_id,
            next_index: from,
            remaining_bytes: max_bytes,
            ..Fetch::default()
        });
        self.read_run(self.fetches.active.len() - 1, READ_BYTES_MAX, disk);
    }

    /// Starts one disk read of up to `max_bytes` for the next adjacent batches of the fetch at
    /// `position` in `Fetches::active`. Completes the fetch if no further batch can be read.
    fn read_run(&mut self, position: usize, max_bytes: usize, disk: &mut impl Disk) {
        let fetch = &mut self.fetches.active[position];
        fetch.run_headers.clear();
        let mut start = None;
        let mut run_bytes = 0;
        while run_bytes < fetch.remaining_bytes.min(max_bytes) {
            let index = Index(fetch.next_index.0 + fetch.run_headers.len() as u64);
            // Batches in flight cannot be read back yet. A damaged batch is tried again if a fetch
            // begins with it.
            let location = self.log.locate_present(index).or_else(|| {
                let is_retry = index == fetch.next_index
                    && fetch.batches.is_empty()
                    && fetch.run_headers.is_empty();
                self.log
                    .locate(index)
                    .filter(|_| is_retry && !self.damage.repairs.contains_key(&index))
            });
            let Some((header, file, page)) =
                location.filter(|_| index <= self.in_flight.written_index())
            else {
                break;
            };
            let (run_file, run_page) = *start.get_or_insert((file, page));
            let padded_len = (header.length as usize).next_multiple_of(PAGE);
            let is_adjacent =
                file == run_file && page as usize == run_page as usize + run_bytes / PAGE;
            if !is_adjacent || (run_bytes > 0 && run_bytes + padded_len > max_bytes) {
                break;
            }
            fetch.run_headers.push(header);
            run_bytes += padded_len;
        }
        match start {
            Some((file, page)) => {
                let op = Op::Fetch(fetch.id);
                let offset = u64::from(page) * PAGE as u64;
                self.ops.read(op, File::Segment(file), offset, run_bytes, disk);
            }
            None => {
                let damaged = Some(fetch.next_index)
                    .filter(|index| self.damage.unknown_slots.contains(index));
                self.finish_fetch(position, damaged);
            }
        }
    }

    pub(super) fn on_fetched(&mut self, id: u64, block: Option<Block>, disk: &mut impl Disk) {
        let Some(position) = self.fetches.active.iter().position(|fetch| fetch.id == id) else {
            return;
        };
        let mut offset = 0;
        let run_headers = std::mem::take(&mut self.fetches.active[position].run_headers);
        for header in &run_headers {
            let length = header.length as usize;
            let bytes = block.as_ref().and_then(|block| block.get(offset..offset + length));
            let batch = bytes.and_then(|bytes| Batch::from_block(Block::from_slice(bytes)).ok());
            // The batch may have been truncated or recycled during the read. The fetch then ends
            // without reporting damage.
            let is_in_log = self
                .log
                .slot(header.index)
                .is_some_and(|slot| slot.header.as_ref() == Some(header));
            let is_retry = &mut self.fetches.active[position].is_retry;
            match batch.filter(|batch| batch.header() == header) {
                _ if !is_in_log => return self.finish_fetch(position, None),
                Some(batch) => {
                    if !self.damage.repairs.contains_key(&header.index)
                        && self.damage.unknown_slots.remove(&header.index)
                    {
                        self.log.set_present(header.index);
                        self.advance_durable();
                    }
                    let fetch = &mut self.fetches.active[position];
                    fetch.batches.push(batch);
                    fetch.next_index = header.index.next();
                    fetch.remaining_bytes =
                        fetch.remaining_bytes.saturating_sub(length.next_multiple_of(PAGE));
                    fetch.is_retry = false;
                }
                // Retry this batch alone, because the error may be transient or belong to a
                // neighbouring batch.
                None if !*is_retry => {
                    *is_retry = true;
                    return self.read_run(position, 1, disk);
                }
                None => {
                    self.damage.unknown_slots.insert(header.index);
                    self.log.set_unknown(header.index);
                    return self.finish_fetch(position, Some(header.index));
                }
            }
            offset += length.next_multiple_of(PAGE);
        }
        if self.fetches.active[position].remaining_bytes == 0 {
            return self.finish_fetch(position, None);
        }
        self.read_run(position, READ_BYTES_MAX, disk);
    }

    fn finish_fetch(&mut self, position: usize, damaged: Option<Index>) {
        let Fetch { request_id, batches, .. } = self.fetches.active.remove(position);
        self.outbox.push_back(WalOut::Fetched { request_id, batches, damaged });
    }
}
