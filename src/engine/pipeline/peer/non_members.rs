//! Limits for non-members: authenticated callers whose incarnation the configuration does not
//! record. Such a caller may be a new member, but anyone with the secret can invent any number of
//! them.

use std::collections::VecDeque;

use quorate_base::MEMBERS_MAX;
use quorate_replica::{FRAME_MAX, Msg};

/// The maximum number of links to nodes that connect to this node but are not in its configuration.
pub const NON_MEMBER_LINKS_MAX: usize = 4;
/// The maximum number of inbound connections from non-members. It includes `MEMBERS_MAX`, because a
/// joining node treats all members as non-members.
pub const INBOUNDS_MAX: usize = MEMBERS_MAX + NON_MEMBER_LINKS_MAX;
/// The maximum total size of the incomplete frames received from non-members. The same limit
/// applies separately to their messages that wait for the order stage.
pub const NON_MEMBER_BYTES_MAX: usize = 3 * FRAME_MAX;
/// The extra bytes charged for each batch, because a batch takes whole pages in memory.
const BATCH_PADDING_BYTES: usize = 4096;

/// Keeps the non-members' messages that wait for the order stage within `NON_MEMBER_BYTES_MAX`.
#[derive(Debug, Default)]
pub struct NonMemberBudget {
    /// The number of events sent to the order stage so far, about members and non-members.
    event_count: u64,
    /// For each message of a non-member that may still be waiting for the order stage: the value of
    /// `event_count` when it was sent, and its size in bytes.
    queued_messages: VecDeque<(u64, usize)>,
    queued_bytes: usize,
}

impl NonMemberBudget {
    pub fn on_event_sent(&mut self) {
        self.event_count += 1;
    }

    /// Counts the next event, a non-member's message, or fails if it would exceed the budget.
    /// `length` is its size on the wire. The order stage has yet to take `pending_count` events.
    pub fn charge(
        &mut self,
        msg: &Msg,
        length: usize,
        pending_count: usize,
    ) -> Result<(), &'static str> {
        while let Some(&(sequence, bytes)) = self.queued_messages.front()
            && sequence + (pending_count as u64) < self.event_count
        {
            self.queued_messages.pop_front();
            self.queued_bytes -= bytes;
        }

        let batch_count = if let Msg::Append(append) = msg { append.batches.len() } else { 1 };
        let bytes = length + batch_count * BATCH_PADDING_BYTES;
        if self.queued_bytes + bytes > NON_MEMBER_BYTES_MAX {
            return Err("too many messages of nodes that are not members are waiting");
        }

        self.queued_messages.push_back((self.event_count, bytes));
        self.queued_bytes += bytes;
        Ok(())
    }
}
