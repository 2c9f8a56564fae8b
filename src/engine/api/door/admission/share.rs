//! What the admission knows about one connection.

use super::{Size, TURN};

/// The work assumed for a write of a connection whose writes have never completed. A small request
/// can be expensive, so the smallest window admits only 32 such writes.
const UNKNOWN_WORK: u64 = TURN / 16;
const UNKNOWN_WORK_PER_BYTE: u64 = 32;

/// The least work assumed for a write while a write of a new shape is pending on its connection.
/// A pipeline of such writes therefore waits until the first has shown its cost.
const UNPROVEN_WORK: u64 = TURN;

/// The estimates fit into 32 bits, and stand for at most two seconds.
const ESTIMATE_MAX: u64 = u32::MAX as u64;

/// The weight of the newest write in the averages.
const NEW_WEIGHT: f32 = 0.25;

#[derive(Debug, Default)]
pub struct Share {
    /// The work that the connection has got in its grants, each write multiplied by the number of
    /// its client's waiting connections.
    pub(super) virtual_time: u64,
    /// Set while the connection waits.
    pub(super) position: Option<Position>,
    pub(super) grant: Option<Grant>,
    /// The size of the request that was admitted last, until its write is issued. The door may
    /// encode it into a command of another size.
    pub(super) admitted_bytes: Option<usize>,
    /// The size of the writes in the current call.
    call_bytes: usize,
    /// The moving averages of the completed writes. Both are 0 until the first has completed.
    average_work: f32,
    average_bytes: f32,
    /// The edge's own work for each byte of the connection's latest writes.
    edge_work_per_byte: f32,
    /// A bit for each shape of the connection's writes. A shape is a kind and a size.
    shapes: u64,
    /// The number of its last write with a new shape, among all writes of the edge.
    unproven_write: u64,
}

/// A connection's place in the queues of its edge.
#[derive(Clone, Copy, Debug)]
pub(super) struct Position {
    pub size: Size,
    pub finish_time: u64,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Grant {
    pub size: Size,
    /// The connection may issue another write while this is above 0.
    pub free_work: u64,
    /// The number of waiting connections among which the client's share is divided.
    pub waiter_count: u64,
}

impl Share {
    /// Whether the connection waits for a grant.
    #[inline]
    pub fn is_waiting(&self) -> bool {
        self.position.is_some()
    }

    pub fn end_grant(&mut self) {
        self.grant = None;
    }

    /// The expected work of a write of this size, once the edge has completed `completed_count`
    /// writes.
    #[inline]
    pub(super) fn estimate(&self, size_bytes: usize, completed_count: u64) -> u64 {
        let work = if self.average_bytes > 0.0 {
            (size_bytes as f32 * self.average_work / self.average_bytes) as u64
        } else {
            UNKNOWN_WORK + size_bytes as u64 * UNKNOWN_WORK_PER_BYTE
        };
        let edge_work = (size_bytes as f32 * self.edge_work_per_byte) as u64;
        let work_min = if self.unproven_write > completed_count { UNPROVEN_WORK } else { 1 };
        work.saturating_add(edge_work).clamp(work_min, ESTIMATE_MAX)
    }

    #[inline]
    pub(super) fn on_write(&mut self, number: u64, kind: u8, size_bytes: usize, work: u64) {
        let shape = 1 << ((u32::from(kind) * 11 + size_bytes.ilog2()) % u64::BITS);
        if self.shapes & shape == 0 {
            self.shapes |= shape;
            self.unproven_write = number;
        }

        self.call_bytes += size_bytes;
        if let Some(grant) = &mut self.grant {
            grant.free_work = grant.free_work.saturating_sub(work);
            self.virtual_time += work * grant.waiter_count;
        }
    }

    /// Learns from the work of a call into the session, if the call has issued writes.
    #[inline]
    pub fn end_call(&mut self, work: usize) {
        if let size_bytes @ 1.. = std::mem::take(&mut self.call_bytes) {
            self.edge_work_per_byte = work as f32 / size_bytes as f32;
        }
    }

    /// Learns from the real work of a completed write.
    #[inline]
    pub(super) fn settle(&mut self, size_bytes: u32, work: usize) {
        self.average_work += NEW_WEIGHT * (work as f32 - self.average_work);
        self.average_bytes += NEW_WEIGHT * (size_bytes as f32 - self.average_bytes);
    }
}
