//! The apply stage's ends of its channels to the edges.

use std::ops::Range;
use std::sync::Arc;

use quorate_api::door::RevokedViews;
use quorate_base::channel::{Rx, Tx};
use quorate_base::{Index, Nanos};

use super::links::RESERVED_SLOTS;
use crate::gate::{Gate, SUBSCRIPTION_TIME};
use crate::message::{EdgeOut, Reads};

/// An edge that has this many unread messages gets no further views.
const VIEW_BACKLOG_MAX: usize = 32;

/// The edges of this node. No message to an edge is ever queued outside its channel, so a sender
/// must check for room first.
pub(super) struct Edges {
    /// Indexed by edge id.
    links: Vec<EdgeLink>,
    unsent_resets: Vec<Reset>,
}

struct EdgeLink {
    tx: Tx<EdgeOut>,
    rx: Rx<Reads>,
    /// Until this time, the edge gets a view whenever the stage is idle.
    subscribed_until: Nanos,
}

/// Tells an edge that the state has changed without events.
struct Reset {
    edge_id: u8,
    /// The first sequence number that may still get an outcome.
    next_sequence: u64,
}

impl Edges {
    pub fn new(channels: Vec<(Tx<EdgeOut>, Rx<Reads>)>) -> Edges {
        let new_link = |(tx, rx)| EdgeLink { tx, rx, subscribed_until: Nanos(0) };
        Edges { links: channels.into_iter().map(new_link).collect(), unsent_resets: Vec::new() }
    }

    pub fn ids(&self) -> Range<u8> {
        0..self.links.len() as u8
    }

    /// Whether every edge has room for the output of a batch.
    pub fn has_output_capacity(&self) -> bool {
        self.links.iter().all(|link| link.tx.free_slots() > RESERVED_SLOTS)
    }

    /// Whether an edge has room for responses to its reads.
    pub fn has_room(&self, edge_id: u8) -> bool {
        self.links[usize::from(edge_id)].tx.free_slots() > 1
    }

    pub fn send(&mut self, edge_id: u8, message: EdgeOut) {
        self.links[usize::from(edge_id)].tx.send(message);
    }

    // Reads.

    pub fn has_reads(&self) -> bool {
        self.links.iter().any(|link| !link.rx.is_empty())
    }

    /// The number of messages in the channel from each edge.
    pub fn message_counts(&self) -> impl Iterator<Item = usize> {
        self.links.iter().map(|link| link.rx.len())
    }

    /// Takes an edge's next reads, and renews its subscription to views if it asks for that.
    pub fn try_recv(&mut self, edge_id: u8, now: Nanos) -> Option<Reads> {
        let link = &mut self.links[usize::from(edge_id)];
        let reads = link.rx.try_recv()?;
        if reads.wants_views {
            link.subscribed_until = now.plus(SUBSCRIPTION_TIME);
        }
        Some(reads)
    }

    // Views.

    /// Sends a view of the state at `index` to each edge that has none. `is_wanted` receives the
    /// end of an edge's subscription.
    pub fn send_views(&mut self, gate: &mut Gate, index: Index, is_wanted: impl Fn(Nanos) -> bool) {
        for (edge_id, link) in self.links.iter_mut().enumerate() {
            if is_wanted(link.subscribed_until)
                && link.tx.free_slots() > RESERVED_SLOTS
                && link.tx.pending_count() < VIEW_BACKLOG_MAX
                && let Some(view) = gate.open_view(edge_id, index)
            {
                link.tx.send(EdgeOut::View(view));
            }
        }
    }

    /// Skips the edges whose channel is nearly full, so the caller must repeat the call later.
    pub fn revoke_views(&mut self, views: RevokedViews) {
        let views = Arc::new(views);
        for link in self.links.iter_mut().filter(|link| link.tx.free_slots() > RESERVED_SLOTS) {
            link.tx.send(EdgeOut::Revoked(views.clone()));
        }
    }

    /// Like `revoke_views`, for the doors' caches.
    pub fn shed_caches(&mut self) {
        for link in self.links.iter_mut().filter(|link| link.tx.free_slots() > RESERVED_SLOTS) {
            link.tx.send(EdgeOut::ShedCaches);
        }
    }

    // Resets.

    /// Queues the notice that the state has changed without events, and that the edge's commands
    /// below `next_sequence` get no outcome. No further outcome may be sent before that notice.
    pub fn reset(&mut self, edge_id: u8, next_sequence: u64) {
        self.unsent_resets.push(Reset { edge_id, next_sequence });
    }

    pub fn has_unsent_resets(&self) -> bool {
        !self.unsent_resets.is_empty()
    }

    /// Sends the queued resets, except to edges whose channel is full.
    pub fn send_resets(&mut self) {
        self.unsent_resets.retain(|reset| {
            let tx = &mut self.links[usize::from(reset.edge_id)].tx;
            let is_full = tx.free_slots() == 0;
            if !is_full {
                tx.send(EdgeOut::OutcomesUnknown { below_sequence: reset.next_sequence });
            }
            is_full
        });
    }
}
