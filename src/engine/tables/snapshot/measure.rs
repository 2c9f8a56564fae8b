//! Computes the length of a snapshot without writing it.

use quorate_base::PAGE;

use super::{
    BLOCK_HEADER_BYTES, CHUNK_BYTES, CHUNK_RECORDS, HEADER_BYTES, Part, RECORD_HEADER_BYTES,
    SnapshotEncoder, exceeds_read_budget,
};
use crate::access::{Fallible, ReadError};

/// Computes the length of a snapshot in steps. It ends chunks by the same rules as
/// `SnapshotEncoder::advance`, but copies no record.
pub struct SizeCalculator {
    parts: Vec<(u8, u8, Part)>,
    snapshot_bytes: u64,
    /// The record count and the body size of the chunk that is being measured.
    record_count: u32,
    body_bytes: usize,
}

fn padded_len(body_bytes: usize) -> u64 {
    (HEADER_BYTES + body_bytes).next_multiple_of(PAGE) as u64
}

impl SizeCalculator {
    /// Creates a calculator for the snapshot that `encoder` would write. `encoder` must not have
    /// been advanced.
    pub fn new(encoder: SnapshotEncoder) -> SizeCalculator {
        SizeCalculator {
            snapshot_bytes: padded_len(encoder.footer.len()),
            parts: encoder.parts,
            record_count: 0,
            body_bytes: 0,
        }
    }

    /// Measures up to `max_records` more records. Returns the total length when finished.
    pub fn advance(
        &mut self,
        max_records: usize,
        access: Fallible<'_>,
    ) -> Result<Option<u64>, ReadError> {
        let mut blocking_reads = 0;
        for _ in 0..max_records {
            let Some((_, _, part)) = self.parts.last_mut() else {
                self.finish_chunk();
                return Ok(Some(self.snapshot_bytes));
            };

            match part {
                Part::Table(table) if exceeds_read_budget(table, &mut blocking_reads) => break,
                Part::Table(table) => {
                    match table.try_next(access)?.map(|(key, value)| key.len() + value.len()) {
                        Some(bytes) => self.add_record(bytes),
                        None => drop(self.parts.pop()),
                    }
                }
                Part::History(history) => {
                    for block in &history.blocks {
                        self.snapshot_bytes += padded_len(BLOCK_HEADER_BYTES + block.stored_len());
                    }
                    self.parts.pop();
                    self.finish_chunk();
                }
            }
        }
        Ok(None)
    }

    fn add_record(&mut self, bytes: usize) {
        self.body_bytes += RECORD_HEADER_BYTES + bytes;
        self.record_count += 1;
        if self.record_count == CHUNK_RECORDS || self.body_bytes >= CHUNK_BYTES {
            self.finish_chunk();
        }
    }

    fn finish_chunk(&mut self) {
        if self.record_count > 0 {
            self.snapshot_bytes += padded_len(self.body_bytes);
        }
        self.record_count = 0;
        self.body_bytes = 0;
    }
}
