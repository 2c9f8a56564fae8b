//! Reads batches from the log for lagging members and for the apply stage. Every batch is verified
//! against its header in memory. A batch that fails this check twice becomes an unknown slot, which
//! is not served until an intact copy is found.

use quorate_base::ports::File;
use quorate_base::{Block, Index, PAGE};
use quorate_wal::{Batch, BatchHeader, Log};

use super::appender::Appender;
use super::repairs::Damage;

/// Adjacent batches are read together, up to this size.
const READ_BYTES_MAX: usize = 1 << 20;

/// The maximum number of fetches in flight. Further fetches wait in the channel. Each fetch may
/// hold a megabyte. The apply stage uses up to eight fetches, which leaves the rest for peers.
const FETCHES_MAX: usize = 16;

/// The fetches in progress. Each has exactly one disk read in flight.
#[derive(Debug, Default)]
pub struct Fetches {
    active: Vec<Fetch>,
    last_id: u64,
}

/// What the stage must do next for a fetch.
pub enum FetchStep {
    /// Read these bytes, and pass them to `Fetches::on_read`.
    Read { id: u64, file: File, offset: u64, bytes: usize },
    /// Send the response.
    Done { request_id: u64, batches: Vec<Batch>, damaged: Option<Index> },
}

impl Fetches {
    pub fn is_full(&self) -> bool {
        self.active.len() >= FETCHES_MAX
    }

    pub fn start(
        &mut self,
        request_id: u64,
        from: Index,
        max_bytes: usize,
        log: &Log,
        damage: &Damage,
        appender: &Appender,
    ) -> FetchStep {
        self.last_id += 1;
        self.active.push(Fetch {
            id: self.last_id,
            request_id,
            next_index: from,
            remaining_bytes: max_bytes,
            ..Fetch::default()
        });

        self.read_run(self.active.len() - 1, READ_BYTES_MAX, log, damage, appender)
    }

    /// Handles a completed read. `block` is `None` if the read has failed.
    pub fn on_read(
        &mut self,
        id: u64,
        block: Option<Block>,
        log: &mut Log,
        damage: &mut Damage,
        appender: &Appender,
    ) -> Option<FetchStep> {
        let position = self.active.iter().position(|fetch| fetch.id == id)?;
        let fetch = &mut self.active[position];

        Some(match fetch.verify_run(block.as_ref(), log, damage, appender) {
            Verdict::Intact if fetch.remaining_bytes == 0 => self.finish(position, None),
            Verdict::Intact => self.read_run(position, READ_BYTES_MAX, log, damage, appender),
            // Retry this batch alone, because the error may be transient or belong to a
            // neighbouring batch.
            Verdict::Suspect => self.read_run(position, 1, log, damage, appender),
            Verdict::Damaged(index) => self.finish(position, Some(index)),
            Verdict::Removed => self.finish(position, None),
        })
    }

    /// Continues the fetch at `position` in `active` with a read of up to `max_bytes`. Completes
    /// the fetch if no further batch can be read.
    fn read_run(
        &mut self,
        position: usize,
        max_bytes: usize,
        log: &Log,
        damage: &Damage,
        appender: &Appender,
    ) -> FetchStep {
        let fetch = &mut self.active[position];
        if let Some(read) = fetch.plan_run(max_bytes, log, damage, appender) {
            return read;
        }

        let damaged = Some(fetch.next_index).filter(|index| damage.contains(*index));
        self.finish(position, damaged)
    }

    fn finish(&mut self, position: usize, damaged: Option<Index>) -> FetchStep {
        let Fetch { request_id, batches, .. } = self.active.remove(position);
        FetchStep::Done { request_id, batches, damaged }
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

/// The result of checking the batches of one disk read. The check ends at the first bad batch.
enum Verdict {
    Intact,
    /// A batch has failed the check for the first time.
    Suspect,
    /// This batch has failed the check twice.
    Damaged(Index),
    /// A batch was truncated or recycled during the read, which is not damage.
    Removed,
}

impl Fetch {
    /// Chooses the adjacent batches for the next disk read. Returns `None` if there are none.
    fn plan_run(
        &mut self,
        max_bytes: usize,
        log: &Log,
        damage: &Damage,
        appender: &Appender,
    ) -> Option<FetchStep> {
        self.run_headers.clear();
        let mut start = None;
        let mut run_bytes = 0;

        while run_bytes < self.remaining_bytes.min(max_bytes) {
            // Batches in flight cannot be read back yet. A damaged batch is tried again if a fetch
            // begins with it.
            let index = Index(self.next_index.0 + self.run_headers.len() as u64);
            let is_first = self.batches.is_empty() && self.run_headers.is_empty();
            let location = log
                .locate_present(index)
                .or_else(|| log.locate(index).filter(|_| is_first && !damage.has_repair(index)));
            let Some((header, file, page)) = location.filter(|_| appender.is_written(index)) else {
                break;
            };

            let (run_file, run_page) = *start.get_or_insert((file, page));
            let padded_len = (header.length as usize).next_multiple_of(PAGE);
            let is_adjacent =
                file == run_file && page as usize == run_page as usize + run_bytes / PAGE;
            if !is_adjacent || (run_bytes > 0 && run_bytes + padded_len > max_bytes) {
                break;
            }

            self.run_headers.push(header);
            run_bytes += padded_len;
        }

        let (file, page) = start?;
        let offset = u64::from(page) * PAGE as u64;
        Some(FetchStep::Read { id: self.id, file: File::Segment(file), offset, bytes: run_bytes })
    }

    /// Keeps the intact batches in `block`, and records in `damage` what the read has shown.
    fn verify_run(
        &mut self,
        block: Option<&Block>,
        log: &mut Log,
        damage: &mut Damage,
        appender: &Appender,
    ) -> Verdict {
        let mut offset = 0;
        for header in &std::mem::take(&mut self.run_headers) {
            let index = header.index;
            if log.slot(index).is_none_or(|slot| slot.header.as_ref() != Some(header)) {
                return Verdict::Removed;
            }

            let Some(batch) = block.and_then(|block| decode_batch(block, offset, header)) else {
                if !std::mem::replace(&mut self.is_retry, true) {
                    return Verdict::Suspect;
                }
                damage.mark_unknown(index, log);
                return Verdict::Damaged(index);
            };
            if damage.mark_readable(index, log) {
                appender.advance_durable(log, damage);
            }

            let padded_len = (header.length as usize).next_multiple_of(PAGE);
            self.batches.push(batch);
            self.next_index = index.next();
            self.remaining_bytes = self.remaining_bytes.saturating_sub(padded_len);
            self.is_retry = false;
            offset += padded_len;
        }
        Verdict::Intact
    }
}

/// Returns the batch at `offset`, if it is intact and has the expected header.
fn decode_batch(block: &Block, offset: usize, header: &BatchHeader) -> Option<Batch> {
    let bytes = block.get(offset..offset + header.length as usize)?;
    let batch = Batch::from_block(Block::from_slice(bytes)).ok()?;
    Some(batch).filter(|batch| batch.header() == header)
}
