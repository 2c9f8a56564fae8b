//! Limits the pending reads of one connection.
//!
//! A read of a few bytes can have a reply of a megabyte, and the apply stage serves reads in order.
//! The expected size of a connection's pending replies is therefore limited to a fixed number of
//! bytes. The estimate is based on the size of the connection's recent replies.

use super::pending::reads::Consistency;

/// The size assumed for the replies of a new connection.
const INITIAL_REPLY_BYTES: u32 = 256 << 10;

/// A query byte counts as this many reply bytes, so that one connection cannot use up
/// `RequestLimits::query_bytes`.
const QUERY_WEIGHT: u64 = 4;

/// Tracks the pending reads of one connection, to estimate how many bytes they will occupy.
#[derive(Debug)]
pub struct ReadWindow {
    read_count: u32,
    /// How many of these reads are local.
    local_count: u32,
    query_bytes: u32,
    /// The exponential moving average of the reply size.
    average_reply_bytes: u32,
}

impl Default for ReadWindow {
    fn default() -> ReadWindow {
        ReadWindow {
            read_count: 0,
            local_count: 0,
            query_bytes: 0,
            average_reply_bytes: INITIAL_REPLY_BYTES,
        }
    }
}

impl ReadWindow {
    pub(crate) fn estimated_bytes(&self) -> u64 {
        u64::from(self.read_count) * u64::from(self.average_reply_bytes)
            + u64::from(self.query_bytes) * QUERY_WEIGHT
    }

    #[inline]
    pub(crate) fn has_local_read(&self) -> bool {
        self.local_count > 0
    }

    pub(crate) fn on_read(&mut self, consistency: Consistency, query_bytes: usize) {
        self.read_count += 1;
        self.local_count += u32::from(consistency == Consistency::Local);
        self.query_bytes += query_bytes as u32;
    }

    pub fn on_response(
        &mut self,
        consistency: Consistency,
        query_bytes: usize,
        reply_bytes: usize,
    ) {
        self.read_count -= 1;
        self.local_count -= u32::from(consistency == Consistency::Local);
        self.query_bytes -= query_bytes as u32;
        self.average_reply_bytes =
            self.average_reply_bytes - self.average_reply_bytes / 8 + (reply_bytes / 8) as u32;
    }
}
