//! Tells the apply stage which writes of an edge must wait for the queued reads.

use std::sync::atomic::{AtomicU64, Ordering};

/// The sequence number of an edge's last write that follows a pending local read of its connection.
/// That read must not see the write. Once the write is applied, commands may overtake the edge's
/// reads.
///
/// Relaxed ordering is enough: the edge sets the value before it sends the write, and the apply
/// stage reads the value after it has received the write's batch.
#[derive(Debug, Default)]
pub struct ReadBarrier(AtomicU64);

impl ReadBarrier {
    #[inline]
    pub fn set(&self, sequence: u64) {
        self.0.store(sequence, Ordering::Relaxed);
    }

    pub fn sequence(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}
