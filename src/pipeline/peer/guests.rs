//! Limits for guests: authenticated callers whose incarnation the configuration does not record. A guest may be a new member, but
//! anyone with the secret can invent any number of them.

use std::collections::VecDeque;

use quorate_base::ports::Net;
use quorate_base::{MEMBERS_MAX, MemberId};
use quorate_replica::{FRAME_MAX, Msg};

use super::{GUESTS_MAX, Peers};

/// All members are guests of a joining node.
pub const INLETS_MAX: usize = MEMBERS_MAX + GUESTS_MAX;
/// The limit for the incomplete frames of all guests, and again for their messages that wait for the order stage.
const BYTES_MAX: usize = 3 * FRAME_MAX;
/// A batch takes whole pages in memory.
const BATCH_PADDING: usize = 4096;

#[derive(Debug, Default)]
pub struct Guests {
    lane_capacity: usize,
    /// Counts all parcels for the order stage.
    pub parcels: u64,
    /// The parcel numbers and sizes of the guests' waiting messages, and the sum of the sizes.
    queued: VecDeque<(u64, usize)>,
    queued_bytes: usize,
}

impl Guests {
    pub fn new(lane_capacity: usize) -> Guests {
        Guests { lane_capacity, ..Guests::default() }
    }
}

impl Peers {
    pub(super) fn is_guest(&self, node: MemberId) -> bool {
        self.roll.0.member(node.id).is_none_or(|member| member.incarnation != node.incarnation)
    }

    /// Closes the oldest connections while there are too many, and the largest while they hold too much.
    pub(super) fn evict_guests(&mut self, net: &mut impl Net) {
        loop {
            let guests =
                || self.inlets.iter().filter(|(_, inlet)| inlet.from.is_some_and(|from| self.is_guest(from)));
            let evicted = if guests().count() > INLETS_MAX {
                guests().min_by_key(|(_, inlet)| inlet.since)
            } else if guests().map(|(_, inlet)| inlet.partial.capacity()).sum::<usize>() > BYTES_MAX {
                guests().max_by_key(|(_, inlet)| inlet.partial.capacity())
            } else {
                None
            };
            let Some((&conn, _)) = evicted else { return };
            let inlet = self.inlets.remove(&conn).expect("found above");
            net.close(conn);
            self.on_inlet_lost(&inlet, net);
        }
    }

    /// Accounts for a guest's message, which becomes the next parcel. `length` is its size on the wire.
    pub(super) fn charge_guest(&mut self, msg: &Msg, length: usize) -> Result<(), &'static str> {
        let guests = &mut self.guests;
        let waiting = guests.lane_capacity.saturating_sub(self.tx.room()) + self.backlog.len();
        while let Some(&(number, bytes)) = guests.queued.front()
            && number + (waiting as u64) < guests.parcels
        {
            guests.queued.pop_front();
            guests.queued_bytes -= bytes;
        }
        let batches = if let Msg::Append(append) = msg { append.batches.len() } else { 1 };
        let bytes = length + batches * BATCH_PADDING;
        if guests.queued_bytes + bytes > BYTES_MAX {
            return Err("too many messages of nodes that are not members are waiting");
        }
        guests.queued.push_back((guests.parcels, bytes));
        guests.queued_bytes += bytes;
        Ok(())
    }
}
