//! Measures the round-trip time to each peer. A probe is an append that requires an immediate
//! response, which does not wait for the disk. The round trip ends with the first response whose
//! `read_round` field is at least that of the probe.

use std::sync::Arc;

use quorate_base::{Epoch, Nanos, NodeId};
use quorate_doors::Traffic;
use quorate_observe::Buckets;
use quorate_replica::{Append, Msg};

/// The bucket bounds of the round-trip histograms. They are the same as in etcd, and range from a
/// tenth of a millisecond to three seconds.
const BUCKET_BOUNDS: &[Nanos] = &{
    let mut bounds = [Nanos(100_000); 16];
    let mut index = 1;
    while index < bounds.len() {
        bounds[index] = Nanos(bounds[index - 1].0 * 2);
        index += 1;
    }
    bounds
};

#[derive(Debug)]
pub struct LinkStats {
    pub now: Nanos,
    /// The outstanding probe of each node, as (epoch, read round, send time).
    pending_probes: Vec<Option<(Epoch, u64, Nanos)>>,
    round_trips: Arc<[Buckets]>,
    /// The traffic counters of each peer, indexed by node id. Any thread may read them.
    pub traffic: Arc<[Traffic]>,
}

impl Default for LinkStats {
    fn default() -> LinkStats {
        let node_ids = 0..=usize::from(u8::MAX);
        LinkStats {
            now: Nanos(0),
            pending_probes: node_ids.clone().map(|_| None).collect(),
            traffic: node_ids.clone().map(|_| Traffic::default()).collect(),
            round_trips: node_ids.map(|_| Buckets::new(BUCKET_BOUNDS)).collect(),
        }
    }
}

impl LinkStats {
    /// The round-trip histograms, indexed by node. Any thread may read them.
    pub fn round_trips(&self) -> Arc<[Buckets]> {
        self.round_trips.clone()
    }

    pub fn on_sent(&mut self, to: NodeId, msg: &Msg) {
        let Msg::Append(Append { epoch, read_round, needs_response: true, .. }) = msg else {
            return;
        };
        let pending_probe = &mut self.pending_probes[usize::from(to.0)];
        // Read rounds restart in each epoch, so replace a probe from an older epoch.
        if pending_probe.is_none_or(|(sent_epoch, ..)| sent_epoch < *epoch) {
            *pending_probe = Some((*epoch, *read_round, self.now));
        }
    }

    pub fn on_received(&mut self, from: NodeId, msg: &Msg) {
        let (Msg::AppendResponse { epoch, read_round, .. }
        | Msg::HeartbeatResponse { epoch, read_round, .. }) = msg
        else {
            return;
        };
        let pending_probe = &mut self.pending_probes[usize::from(from.0)];
        if let Some((.., sent_at)) = pending_probe
            .take_if(|(sent_epoch, sent_round, _)| sent_epoch == epoch && read_round >= sent_round)
        {
            self.round_trips[usize::from(from.0)].record(self.now.since(sent_at));
        }
    }

    /// Forgets the outstanding probe, because a probe on an earlier connection may never get a
    /// response.
    pub fn reset(&mut self, id: NodeId) {
        self.pending_probes[usize::from(id.0)] = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_matching_response_ends_a_round_trip() {
        const PEER: NodeId = NodeId(2);
        let mut stats = LinkStats::default();
        let send = |stats: &mut LinkStats, time: u64, epoch: u64, read_round: u64| {
            stats.now = Nanos(time);
            let append = Append {
                epoch: Epoch(epoch),
                read_round,
                needs_response: true,
                ..Append::default()
            };
            stats.on_sent(PEER, &Msg::Append(append));
        };
        let receive = |stats: &mut LinkStats, time: u64, epoch: u64, read_round: u64| {
            stats.now = Nanos(time);
            stats.on_received(
                PEER,
                &Msg::HeartbeatResponse { epoch: Epoch(epoch), read_round, lease_ms: 0 },
            );
            let (_, count, seconds) = Buckets::aggregate(stats.round_trips[2..3].iter());
            (count, (seconds * 1e9).round() as u64)
        };
        send(&mut stats, 10, 1, 5);
        assert_eq!(receive(&mut stats, 20, 1, 4), (0, 0));
        send(&mut stats, 30, 1, 6);
        assert_eq!(receive(&mut stats, 40, 1, 6), (1, 30));
        // The last probe of epoch 1 gets no response, and read rounds restart in epoch 2.
        send(&mut stats, 50, 1, 7);
        send(&mut stats, 1_000, 2, 1);
        assert_eq!(receive(&mut stats, 1_005, 2, 1), (2, 35));
    }
}
