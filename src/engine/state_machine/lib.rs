//! The simple interface for a replicated state machine. Programs get it through the crate
//! `quorate-engine`, whose documentation is the guide.
//!
//! Start with [`StateMachine`]. The module `realm` adapts it to a realm, [`RequestDoor`] carries
//! its requests in the format of [`wire`], and [`register`] adds both to a program's protocols.
//! This crate performs no I/O, and uses the same public interface as every other protocol.

mod door;
mod protocol;
mod realm;
#[cfg(test)]
mod tests;
pub mod wire;

pub use door::{DEFAULT_ADDRESS, LISTENER, LISTENER_NAME, RequestDoor};
pub use protocol::register;
use quorate_api::{ApplyContext, Meter, ReadError};
use quorate_tables::Table;

/// A state machine that the engine replicates.
///
/// The methods have no `self`, because all state lives in tables. The engine can therefore save,
/// compare, repair and transfer the state without help. Commands, queries and replies are bytes in
/// a format of your choice.
///
/// All methods receive a client's bytes unchecked. They must not panic, whatever these bytes are.
pub trait StateMachine: 'static {
    /// The number of tables, from 1 to 128. Each table is an ordered map from bytes to bytes, and
    /// starts empty. The number must not change during the life of a cluster.
    const TABLES: usize;

    /// Applies a committed command, and writes the response for its client to the empty `reply`.
    ///
    /// Every member calls this method with the same commands in the same order. The changes to the
    /// tables must depend only on the arguments. The method must return quickly, because all other
    /// commands and queries wait for it. The engine discards a reply of more than `REPLY_MAX`
    /// bytes, and keeps the changes.
    fn apply(
        ctx: &ApplyContext,
        tables: &mut [Table],
        command: &[u8],
        reply: &mut Vec<u8>,
        meter: &Meter,
    );

    /// Answers a query, and writes the response to the empty `reply`.
    ///
    /// Only the member that has received the query calls this method, between two commands. Pass
    /// the errors of cursors and of `meter` on. A query that takes too long for the event loop then
    /// starts again on a worker thread, with a copy of the tables.
    fn query(
        tables: &[Table],
        query: &[u8],
        reply: &mut Vec<u8>,
        meter: &Meter,
    ) -> Result<(), ReadError>;

    /// Whether a command can make the tables larger. The leader rejects such commands while the
    /// disks are full. Return false for deletions, so that clients can then make room.
    fn adds_data(_command: &[u8]) -> bool {
        true
    }
}
