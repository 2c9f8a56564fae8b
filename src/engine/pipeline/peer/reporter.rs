//! Reports what happens on the connections: to the order stage, to the metrics, and to the log.

use std::net::IpAddr;
use std::sync::Arc;

use quorate_api::door::Traffic;
use quorate_base::channel::{self, Tx};
use quorate_base::{Fingerprint, MemberId, Nanos, NodeId};
use quorate_observe::{Buckets, Throttle};
use quorate_replica::Msg;

use super::counters::PeerCounters;
use super::link_stats::LinkStats;
use super::message::PeerOut;
use super::non_members::NonMemberBudget;

/// Every event for the order stage passes through this type, which can therefore tell how many of
/// the waiting messages come from non-members. Each total in the metrics changes together with the
/// counter of its peer.
#[derive(Debug)]
pub struct Reporter {
    tx: Tx<PeerOut>,
    non_member_budget: NonMemberBudget,
    counters: Arc<PeerCounters>,
    /// The traffic counters of each peer, indexed by node id.
    traffic: Arc<[Traffic]>,
    link_stats: LinkStats,
    log_throttle: Throttle<Option<IpAddr>>,
}

impl Reporter {
    pub fn new(tx: Tx<PeerOut>) -> Reporter {
        Reporter {
            tx,
            non_member_budget: NonMemberBudget::default(),
            counters: Arc::default(),
            traffic: (0..=u8::MAX).map(|_| Traffic::default()).collect(),
            link_stats: LinkStats::default(),
            log_throttle: Throttle::default(),
        }
    }

    // The order stage.

    pub fn notify_order(&mut self, event: PeerOut) {
        self.non_member_budget.on_event_sent();
        self.tx.send_or_queue(event);
    }

    /// Passes a peer's message to the order stage.
    pub fn deliver(&mut self, now: Nanos, from: MemberId, key: Option<Fingerprint>, msg: Msg) {
        self.link_stats.on_received(now, from.id, &msg);
        self.notify_order(PeerOut::Message { from, key, msg });
    }

    /// Must precede the delivery of a non-member's message. See `NonMemberBudget::charge`.
    pub fn charge_non_member(&mut self, msg: &Msg, length: usize) -> Result<(), &'static str> {
        self.non_member_budget.charge(msg, length, self.tx.pending_count())
    }

    /// Whether events are waiting for a slot in the channel.
    pub fn is_backlogged(&self) -> bool {
        self.tx.has_overflow()
    }

    pub fn can_flush(&self) -> bool {
        self.tx.can_flush()
    }

    pub fn flush(&mut self) {
        self.tx.flush();
    }

    /// When to flush again, or `Nanos::MAX` if no event is waiting.
    pub fn retry_at(&self, now: Nanos) -> Nanos {
        if self.is_backlogged() { now.plus(channel::RETRY_INTERVAL) } else { Nanos::MAX }
    }

    // Links.

    pub fn on_link_up(&mut self, id: NodeId) {
        self.link_stats.reset(id);
        self.notify_order(PeerOut::Up(id));
    }

    /// Reports a lost connection or a failed dial.
    pub fn on_link_lost(&mut self, id: NodeId, was_up: bool, refused: bool) {
        if was_up {
            self.counters.links_lost.add(1);
            self.traffic_of(id).links_lost.add(1);
        }
        if was_up || refused {
            self.notify_order(PeerOut::Down { id, refused });
        }
    }

    pub fn publish_link(&self, now: Nanos, id: NodeId, is_up: bool) {
        let traffic = self.traffic_of(id);
        if traffic.is_up.read() != u64::from(is_up) {
            traffic.up_since.set(now.0);
            traffic.is_up.set(u64::from(is_up));
        }
    }

    /// Sets the gauges of all links. `outbox_bytes` is the size of the largest outbox.
    pub fn publish_totals(
        &self,
        link_count: usize,
        up_count: usize,
        outbox_bytes: usize,
        outbox_bytes_max: usize,
    ) {
        self.counters.links.set(link_count as u64);
        self.counters.links_up.set(up_count as u64);
        self.counters.outbox_bytes.set(outbox_bytes as u64);
        self.counters.outbox_bytes_max.set(outbox_bytes_max as u64);
    }

    // Traffic.

    pub fn on_message_queued(&mut self, now: Nanos, to: NodeId, msg: &Msg) {
        self.link_stats.on_sent(now, to, msg);
    }

    pub fn on_bytes_sent(&self, to: NodeId, count: usize) {
        self.counters.bytes_out.add(count as u64);
        self.traffic_of(to).bytes_out.add(count as u64);
    }

    /// `from` is `None` during a handshake.
    pub fn on_bytes_received(&self, from: Option<NodeId>, count: usize) {
        self.counters.bytes_in.add(count as u64);
        if let Some(from) = from {
            self.traffic_of(from).bytes_in.add(count as u64);
        }
    }

    fn traffic_of(&self, id: NodeId) -> &Traffic {
        &self.traffic[usize::from(id.0)]
    }

    pub fn counters(&self) -> Arc<PeerCounters> {
        self.counters.clone()
    }

    pub fn traffic(&self) -> Arc<[Traffic]> {
        self.traffic.clone()
    }

    pub fn round_trips(&self) -> Arc<[Buckets]> {
        self.link_stats.round_trips()
    }

    // The log.

    /// Returns `None` if an event should not be logged, and otherwise the number of similar events
    /// that were suppressed.
    pub fn throttle(&mut self, now: Nanos, kind: &'static str, ip: Option<IpAddr>) -> Option<u64> {
        self.log_throttle.record(now, kind, ip)
    }

    /// Reports why an accepted connection is closed.
    pub fn on_invalid_input(
        &mut self,
        now: Nanos,
        address: Option<IpAddr>,
        peer: Option<MemberId>,
        reason: &'static str,
    ) {
        self.counters.malformed.add(1);
        if let Some(suppressed) = self.throttle(now, reason, address) {
            tracing::warn!(?address, ?peer, reason, suppressed, "closing a peer's connection");
        }
    }
}
