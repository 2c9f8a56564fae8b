//! Measures the round-trip time to each other member: from a leader's probe, which is answered without waiting for the disk, to
//! the first answer that confirms it.

use std::sync::Arc;

use quorate_base::{Epoch, Nanos, NodeId};
use quorate_doors::Traffic;
use quorate_observe::Buckets;
use quorate_replica::{Append, Msg};

/// The histogram's bounds, as in etcd: from a tenth of a millisecond to three seconds.
const BOUNDS: &[Nanos] = &{
    let mut bounds = [Nanos(100_000); 16];
    let mut at = 1;
    while at < bounds.len() {
        bounds[at] = Nanos(bounds[at - 1].0 * 2);
        at += 1;
    }
    bounds
};

#[derive(Debug)]
pub struct Trips {
    pub now: Nanos,
    /// By node: the epoch and the number of the probe that is not answered yet, and when it was sent.
    out: Vec<Option<(Epoch, u64, Nanos)>>,
    took: Arc<[Buckets]>,
    /// By node. Any thread may read it.
    pub traffic: Arc<[Traffic]>,
}

impl Default for Trips {
    fn default() -> Trips {
        let all = 0..=usize::from(u8::MAX);
        Trips {
            now: Nanos(0),
            out: all.clone().map(|_| None).collect(),
            traffic: all.clone().map(|_| Traffic::default()).collect(),
            took: all.map(|_| Buckets::new(BOUNDS)).collect(),
        }
    }
}

impl Trips {
    /// The round-trip histograms, indexed by node. Any thread may read them.
    pub fn took(&self) -> Arc<[Buckets]> {
        self.took.clone()
    }

    pub fn ask(&mut self, to: NodeId, msg: &Msg) {
        let Msg::Append(Append { epoch, probe, answer: true, .. }) = msg else { return };
        let out = &mut self.out[usize::from(to.0)];
        // Each epoch numbers its probes from the start.
        if out.is_none_or(|(asked, ..)| asked < *epoch) {
            *out = Some((*epoch, *probe, self.now));
        }
    }

    pub fn hear(&mut self, from: NodeId, msg: &Msg) {
        let (Msg::Appended { epoch, probe, .. } | Msg::Alive { epoch, probe, .. }) = msg else { return };
        let out = &mut self.out[usize::from(from.0)];
        if let Some((.., since)) = out.take_if(|(of, asked, _)| of == epoch && probe >= asked) {
            self.took[usize::from(from.0)].record(self.now.since(since));
        }
    }

    /// A probe on an earlier connection may never be answered.
    pub fn forget(&mut self, id: NodeId) {
        self.out[usize::from(id.0)] = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_matching_response_ends_a_round_trip() {
        const TO: NodeId = NodeId(2);
        let mut trips = Trips::default();
        let ask = |trips: &mut Trips, at: u64, epoch: u64, probe: u64| {
            trips.now = Nanos(at);
            let answer = true;
            trips.ask(TO, &Msg::Append(Append { epoch: Epoch(epoch), probe, answer, ..Append::default() }));
        };
        let hear = |trips: &mut Trips, at: u64, epoch: u64, probe: u64| {
            trips.now = Nanos(at);
            trips.hear(TO, &Msg::Alive { epoch: Epoch(epoch), probe, binds: 0 });
            let (_, count, seconds) = Buckets::read(trips.took[2..3].iter());
            (count, (seconds * 1e9).round() as u64)
        };
        ask(&mut trips, 10, 1, 5);
        assert_eq!(hear(&mut trips, 20, 1, 4), (0, 0));
        ask(&mut trips, 30, 1, 6);
        assert_eq!(hear(&mut trips, 40, 1, 6), (1, 30));
        // That leader's last probe is never answered, and the next epoch numbers its probes from the start.
        ask(&mut trips, 50, 1, 7);
        ask(&mut trips, 1_000, 2, 1);
        assert_eq!(hear(&mut trips, 1_005, 2, 1), (2, 35));
    }
}
