//! Records the steps of a replica, so that the simulator can check them against the specification
//! in `quorate-spec`.

use quorate_base::{Epoch, Index, MemberId, Membership, NodeId};
use quorate_wal::BatchHeader;
use quorate_wal::message::Base;

use crate::msg::Msg;

#[derive(Clone, Debug)]
pub enum TraceEvent {
    Promised(Epoch),
    Voted(MemberId),
    /// The current promise and vote are durable.
    PromiseSaved,
    Queued(NodeId, Msg),
    /// The message that was just queued has left.
    Sent,
    /// All queued messages have left.
    Released,
    Campaigned,
    Followed,
    Appended(BatchHeader, Option<Membership>),
    /// The log now ends at this index.
    Truncated(Index),
    Damaged(Index),
    Repaired(BatchHeader),
    Durable(Index),
    Committed(Index),
    Rebased {
        base: Base,
        keeps_suffix: bool,
    },
    ReadBegan(u64),
    ReadConfirmed {
        reader: MemberId,
        id: u64,
        index: Index,
        has_lease: bool,
    },
    ReadServed {
        id: u64,
        index: Index,
    },
}
