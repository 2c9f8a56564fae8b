//! Measures the round-trip time to each peer. A probe is an append that requires an immediate
//! response, which does not wait for the disk. The round trip ends with the first response whose
//! `read_round` field is at least that of the probe.

use std::sync::Arc;

use quorate_base::{Epoch, Nanos, NodeId};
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

/// Times at most one probe to each node. Both lists are indexed by node id.
#[derive(Debug)]
pub struct LinkStats {
    pending_probes: Vec<Option<Probe>>,
    round_trips: Arc<[Buckets]>,
}

#[derive(Clone, Copy, Debug)]
struct Probe {
    epoch: Epoch,
    read_round: u64,
    sent_at: Nanos,
}

impl Default for LinkStats {
    fn default() -> LinkStats {
        LinkStats {
            pending_probes: (0..=u8::MAX).map(|_| None).collect(),
            round_trips: (0..=u8::MAX).map(|_| Buckets::new(BUCKET_BOUNDS)).collect(),
        }
    }
}

impl LinkStats {
    pub fn round_trips(&self) -> Arc<[Buckets]> {
        self.round_trips.clone()
    }

    pub fn on_sent(&mut self, now: Nanos, to: NodeId, msg: &Msg) {
        let Msg::Append(Append { epoch, read_round, needs_response: true, .. }) = *msg else {
            return;
        };

        // Read rounds restart in each epoch, so replace a probe from an older epoch.
        let pending_probe = &mut self.pending_probes[usize::from(to.0)];
        if pending_probe.is_none_or(|probe| probe.epoch < epoch) {
            *pending_probe = Some(Probe { epoch, read_round, sent_at: now });
        }
    }

    pub fn on_received(&mut self, now: Nanos, from: NodeId, msg: &Msg) {
        let (Msg::AppendResponse { epoch, read_round, .. }
        | Msg::HeartbeatResponse { epoch, read_round, .. }) = *msg
        else {
            return;
        };

        let index = usize::from(from.0);
        let is_answered =
            |probe: &mut Probe| probe.epoch == epoch && read_round >= probe.read_round;
        if let Some(probe) = self.pending_probes[index].take_if(is_answered) {
            self.round_trips[index].record(now.since(probe.sent_at));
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
            let append = Append {
                epoch: Epoch(epoch),
                read_round,
                needs_response: true,
                ..Append::default()
            };
            stats.on_sent(Nanos(time), PEER, &Msg::Append(append));
        };
        let receive = |stats: &mut LinkStats, time: u64, epoch: u64, read_round: u64| {
            stats.on_received(
                Nanos(time),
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
