//! Limits for non-members: authenticated callers whose incarnation the configuration does not
//! record. Such a caller may be a new member, but anyone with the secret can invent any number of
//! them.

use std::collections::VecDeque;
use std::net::SocketAddr;

use quorate_base::ports::Net;
use quorate_base::{Fingerprint, MEMBERS_MAX, MemberId, Nanos, NodeId};
use quorate_replica::{FRAME_MAX, Msg};

use super::link::{Link, LinkState};
use super::{Inbound, NON_MEMBER_LINKS_MAX, Peers};

/// The maximum number of inbound connections from non-members. It includes `MEMBERS_MAX`, because a
/// joining node treats all members as non-members.
pub const INBOUNDS_MAX: usize = MEMBERS_MAX + NON_MEMBER_LINKS_MAX;
/// The maximum total size of the incomplete frames received from non-members. The same limit
/// applies separately to their messages that wait for the order stage.
const NON_MEMBER_BYTES_MAX: usize = 3 * FRAME_MAX;
/// The extra bytes charged for each batch, because a batch takes whole pages in memory.
const BATCH_PADDING_BYTES: usize = 4096;

#[derive(Debug, Default)]
pub struct NonMemberBudget {
    /// The number of messages sent to the order stage so far, from members and non-members.
    pub message_count: u64,
    /// For each message of a non-member that may still be waiting for the order stage: the value of
    /// `message_count` when it was sent, and its size in bytes.
    queued_messages: VecDeque<(u64, usize)>,
    queued_bytes: usize,
}

impl Peers {
    /// Keeps a link to a caller at the address in its hello, unless the configuration has an
    /// address for its id.
    pub(super) fn link_to_non_member(
        &mut self,
        id: NodeId,
        address: SocketAddr,
        key: Option<Fingerprint>,
    ) {
        let address = address.to_string();
        let has_capacity = self.links.len() < MEMBERS_MAX + NON_MEMBER_LINKS_MAX;
        match self.links.get_mut(&id) {
            Some(link) if link.is_non_member && link.recipient != key => {
                link.address = address;
                link.recipient = key;
                // Abandon a pending dial. It goes to the previous caller's address, and that caller
                // must not get a hello for the new key.
                if let LinkState::Dialling { .. } = link.state {
                    link.state = LinkState::Down { dial_at: Nanos(0) };
                }
            }
            None if has_capacity => {
                self.links.insert(
                    id,
                    Link { is_non_member: true, recipient: key, ..Link::new(address, Nanos(0)) },
                );
            }
            _ => {}
        }
    }

    pub(super) fn is_non_member(&self, node: MemberId) -> bool {
        self.member_list
            .0
            .member(node.id)
            .is_none_or(|member| member.incarnation != node.incarnation)
    }

    /// Enforces the limits on non-members. Closes their oldest connections while there are too
    /// many, and their largest connections while their incomplete frames exceed
    /// `NON_MEMBER_BYTES_MAX`.
    pub(super) fn evict_non_members(&mut self, net: &mut impl Net) {
        loop {
            let is_non_member =
                |inbound: &Inbound| inbound.sender.is_some_and(|sender| self.is_non_member(sender));
            let non_members = || self.inbounds.iter().filter(|(_, inbound)| is_non_member(inbound));
            let victim = if non_members().count() > INBOUNDS_MAX {
                non_members().min_by_key(|(_, inbound)| inbound.accepted_at)
            } else if non_members()
                .map(|(_, inbound)| inbound.partial_frame.capacity())
                .sum::<usize>()
                > NON_MEMBER_BYTES_MAX
            {
                non_members().max_by_key(|(_, inbound)| inbound.partial_frame.capacity())
            } else {
                None
            };
            let Some((&conn, _)) = victim else { return };
            let inbound = self.inbounds.remove(&conn).expect("found above");
            net.close(conn);
            self.on_inbound_closed(&inbound, net);
        }
    }

    /// Counts a non-member's message towards the bytes that wait for the order stage, and fails if
    /// they would exceed `NON_MEMBER_BYTES_MAX`. `length` is the message's size on the wire.
    pub(super) fn charge_non_member(
        &mut self,
        msg: &Msg,
        length: usize,
    ) -> Result<(), &'static str> {
        let budget = &mut self.non_member_budget;
        let pending_count = self.tx.pending_count() as u64;
        while let Some(&(sequence, bytes)) = budget.queued_messages.front()
            && sequence + pending_count < budget.message_count
        {
            budget.queued_messages.pop_front();
            budget.queued_bytes -= bytes;
        }
        let batch_count = if let Msg::Append(append) = msg { append.batches.len() } else { 1 };
        let bytes = length + batch_count * BATCH_PADDING_BYTES;
        if budget.queued_bytes + bytes > NON_MEMBER_BYTES_MAX {
            return Err("too many messages of nodes that are not members are waiting");
        }
        budget.queued_messages.push_back((budget.message_count, bytes));
        budget.queued_bytes += bytes;
        Ok(())
    }
}
