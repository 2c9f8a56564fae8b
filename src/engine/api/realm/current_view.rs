//! Lets an edge serve short reads without the apply stage.

use quorate_base::SendBuffer;

use super::query::Query;

/// A view of a realm's current records. It has no history, and never reads from the disk. It must
/// be cheap to create, because the apply stage replaces it after every batch.
#[allow(unused_variables, reason = "the default methods ignore their arguments")]
pub trait CurrentView: Send {
    /// Appends the reply that `Realm::query` would give. Returns false if only the apply stage can
    /// execute the query, or if the meter is exhausted. The engine then discards `out`.
    fn read(&self, query: &Query<'_>, out: &mut Vec<u8>) -> bool;

    /// Serves a query of `Cx::read_in_place` without a copy, by calling `deliver` once. Returns
    /// false, without that call, if the query needs `read`.
    fn lend(&self, query: &Query<'_>, deliver: &mut dyn FnMut(&dyn BorrowedReply)) -> bool {
        false
    }

    /// Warms the CPU cache with the records that these queries will read.
    fn prefetch(&mut self, queries: &[&[u8]]) {}
}

/// A reply whose data is still in the pages of a table.
pub trait BorrowedReply {
    /// The number of bytes that `append_to` appends.
    fn size_bytes(&self) -> usize;

    /// The version of the state that was read, in the realm's own numbering.
    fn revision(&self) -> u64;

    /// Appends the reply to a connection's output, which may refer to the pages until it is sent.
    fn append_to(&self, out: &mut SendBuffer);
}
