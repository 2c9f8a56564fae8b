//! Learns what the requests of one connection cost.

use super::{Estimate, TURN};

/// The work assumed for a write of a connection whose writes have never completed. A small request
/// can be expensive, so the smallest window admits only 16 such writes.
const UNKNOWN_WRITE_WORK: u64 = TURN / 16;
const UNKNOWN_WORK_PER_BYTE: u64 = 32;

/// The completed writes predict the cost of a write that is at most this many times as large.
const KNOWN_SIZE_FACTOR: usize = 4;

/// The least work assumed for a write while a write of a new shape is pending on its connection.
/// On a contended node, a pipeline of such writes therefore waits until the first has completed.
const UNPROVEN_WORK: u64 = TURN;

const UNKNOWN_SCAN_WORK: f32 = (TURN / 8) as f32;

/// The weight of the newest request in the averages.
const NEW_WEIGHT: f32 = 0.25;

#[derive(Debug, Default)]
pub(super) struct WriteEstimator {
    /// The moving averages of the completed writes. Both are 0 until the first has completed.
    average_work: f32,
    average_bytes: f32,
    /// The size of the largest completed write.
    largest_bytes: u32,
    /// The edge's own work for each byte of the latest writes.
    edge_work_per_byte: f32,
    /// The size of the writes in the current call.
    call_bytes: u32,
    /// A bit for each shape of the writes. A shape is a kind and a size.
    shapes: u64,
    /// The number of the last write with a new shape, among all writes of the edge.
    unproven_write: u64,
}

impl WriteEstimator {
    /// The estimate for a write of this size, once the edge has completed `completed_count` writes.
    #[inline]
    pub fn estimate(&self, size_bytes: usize, completed_count: u64) -> Estimate {
        let work = if self.average_bytes > 0.0 {
            let work_per_byte = self.average_work / self.average_bytes + self.edge_work_per_byte;
            (size_bytes as f32 * work_per_byte) as u64
        } else {
            UNKNOWN_WRITE_WORK + size_bytes as u64 * UNKNOWN_WORK_PER_BYTE
        };

        // The start of a session, for example, says little about a transaction of a megabyte.
        let unknown_bytes =
            size_bytes.saturating_sub(KNOWN_SIZE_FACTOR * self.largest_bytes as usize);
        let work = work.max(unknown_bytes as u64 * UNKNOWN_WORK_PER_BYTE);

        let work_min = if self.unproven_write > completed_count { UNPROVEN_WORK } else { 1 };
        let work = work.clamp(work_min, u32::MAX.into()) as u32;
        Estimate { work, size_bytes: size_bytes as u32 }
    }

    /// The part of an estimate that only guards against an expensive first write.
    #[inline]
    pub fn margin(&self) -> u32 {
        if self.average_bytes > 0.0 { 0 } else { UNKNOWN_WRITE_WORK as u32 }
    }

    #[inline]
    pub fn on_write(&mut self, number: u64, kind: u8, size_bytes: u32) {
        let shape = 1 << ((u32::from(kind) * 11 + size_bytes.ilog2()) % u64::BITS);
        if self.shapes & shape == 0 {
            self.shapes |= shape;
            self.unproven_write = number;
        }
        self.call_bytes = self.call_bytes.saturating_add(size_bytes);
    }

    /// Learns from the work of a call into the session, if the call has issued writes.
    #[inline]
    pub fn end_call(&mut self, work: usize) {
        if let size_bytes @ 1.. = std::mem::take(&mut self.call_bytes) {
            self.edge_work_per_byte = work as f32 / size_bytes as f32;
        }
    }

    /// Learns from the work of a completed write. Returns that work with the edge's part.
    #[inline]
    pub fn settle(&mut self, size_bytes: u32, work: usize) -> u64 {
        self.largest_bytes = self.largest_bytes.max(size_bytes);
        self.average_work += NEW_WEIGHT * (work as f32 - self.average_work);
        self.average_bytes += NEW_WEIGHT * (size_bytes as f32 - self.average_bytes);
        work as u64 + (size_bytes as f32 * self.edge_work_per_byte) as u64
    }
}

#[derive(Debug)]
pub(super) struct ScanEstimator {
    average_read_work: f32,
    last_step_work: u32,
}

impl Default for ScanEstimator {
    fn default() -> ScanEstimator {
        ScanEstimator { average_read_work: UNKNOWN_SCAN_WORK, last_step_work: TURN as u32 }
    }
}

impl ScanEstimator {
    #[inline]
    pub fn estimate_read(&self, work_min: u64) -> Estimate {
        let work = (self.average_read_work as u32).max(work_min as u32);
        Estimate { work, size_bytes: 0 }
    }

    pub fn estimate_step(&self) -> Estimate {
        Estimate { work: self.last_step_work, size_bytes: 0 }
    }

    /// The average rises at once, because a client tends to repeat an expensive read.
    pub fn settle_read(&mut self, work: usize) {
        let work = work as f32;
        let average = self.average_read_work + NEW_WEIGHT * (work - self.average_read_work);
        self.average_read_work = average.max(work);
    }

    pub fn settle_step(&mut self, work: usize) {
        self.last_step_work = work.try_into().unwrap_or(u32::MAX);
    }
}
