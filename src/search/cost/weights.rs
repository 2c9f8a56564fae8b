//! Chooses the next random call. It prefers calls with many forms, and calls that have been cheap so far.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_base::Rng;
use quorate_calls::Words;
use quorate_harness::Protocol;

/// The number of requests from which a call's variety is estimated.
const SAMPLES: u64 = 48;
/// A call that takes longer than this on average is chosen less often.
const CHEAP: Duration = Duration::from_millis(2);

struct Entry {
    protocol: Protocol,
    nth: usize,
    variety: f64,
    /// The number of steps and their time, on small and on large states.
    spent: [(u32, Duration); 2],
}

pub struct Weights(Vec<Entry>);

impl Weights {
    pub fn new(searched: Protocol) -> Weights {
        let mut entries = Vec::new();
        for protocol in BTreeSet::from([searched, searched.writer()]) {
            let mut client = protocol.client(true);
            for nth in 0..client.names().len() {
                let words = Words { call: Some(nth), ..Words::default() };
                let length = |seed| {
                    let mut bytes = Vec::new();
                    client.connect(&mut Rng::new(0));
                    client.call(&mut Rng::new(seed), &words, &mut bytes);
                    bytes.len()
                };
                let forms = (0..SAMPLES).map(length).collect::<BTreeSet<_>>().len();
                let share = if protocol == searched { 1.0 } else { 0.01 };
                entries.push(Entry {
                    protocol,
                    nth,
                    variety: share * (25 + forms * forms) as f64,
                    spent: Default::default(),
                });
            }
        }
        Weights(entries)
    }

    /// Returns a protocol, and a position among the names of its calls.
    pub fn choose(&self, is_large: bool, rng: &mut Rng) -> (Protocol, usize) {
        let weight = |entry: &Entry| {
            let (count, time) = entry.spent[usize::from(is_large)];
            entry.variety / (time / (count + 10)).max(CHEAP).as_secs_f64()
        };
        let mut left = rng.unit() * self.0.iter().map(weight).sum::<f64>();
        let entry = self.0.iter().find(|entry| {
            left -= weight(entry);
            left < 0.0
        });
        let Entry { protocol, nth, .. } = entry.unwrap_or(&self.0[0]);
        (*protocol, *nth)
    }

    pub fn charge(&mut self, call: (Protocol, usize), is_large: bool, time: Duration) {
        if let Some(entry) = self.0.iter_mut().find(|entry| (entry.protocol, entry.nth) == call) {
            let spent = &mut entry.spent[usize::from(is_large)];
            *spent = (spent.0 + 1, spent.1 + time);
        }
    }
}
