//! Chooses the next random call. Prefers calls whose requests have many different forms, and calls
//! that have been cheap so far.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_base::Rng;
use quorate_calls::Dictionary;
use quorate_harness::Protocol;

use super::program::InitialKeys;

/// The number of random requests that are generated for each call to estimate `Entry::variety`.
const SAMPLES: u64 = 48;
/// A call whose average time exceeds this value is chosen less often.
const CHEAP_CALL_MAX: Duration = Duration::from_millis(2);

struct Entry {
    protocol: Protocol,
    call_index: usize,
    /// The call's base weight. It grows with the number of distinct lengths among its sample
    /// requests.
    variety: f64,
    /// How often this call has run and its total time. Index 1 is for states with many keys, and
    /// index 0 for all other states.
    runs_and_time: [(u32, Duration); 2],
}

pub struct Weights(Vec<Entry>);

impl Weights {
    pub fn new(target: Protocol) -> Weights {
        let mut entries = Vec::new();
        for protocol in BTreeSet::from([target, target.write_protocol()]) {
            let mut client = protocol.client(true);
            for call_index in 0..client.call_names().len() {
                let dict = Dictionary { call_index: Some(call_index), ..Dictionary::default() };
                let request_length = |seed| {
                    let mut bytes = Vec::new();
                    client.connect(&mut Rng::new(0));
                    client.write_call(&mut Rng::new(seed), &dict, &mut bytes);
                    bytes.len()
                };
                let distinct_lengths =
                    (0..SAMPLES).map(request_length).collect::<BTreeSet<_>>().len();
                let share = if protocol == target { 1.0 } else { 0.01 };
                let variety = share * (25 + distinct_lengths * distinct_lengths) as f64;
                entries.push(Entry {
                    protocol,
                    call_index,
                    variety,
                    runs_and_time: Default::default(),
                });
            }
        }
        Weights(entries)
    }

    /// Returns a protocol and an index into its `RandomClient::call_names`.
    pub fn choose(&self, keys: InitialKeys, rng: &mut Rng) -> (Protocol, usize) {
        let weight = |entry: &Entry| {
            let (count, time) = entry.runs_and_time[usize::from(keys == InitialKeys::Many)];
            entry.variety / (time / (count + 10)).max(CHEAP_CALL_MAX).as_secs_f64()
        };
        let mut remaining_weight = rng.next_f64() * self.0.iter().map(weight).sum::<f64>();
        let entry = self.0.iter().find(|entry| {
            remaining_weight -= weight(entry);
            remaining_weight < 0.0
        });
        let Entry { protocol, call_index, .. } = entry.unwrap_or(&self.0[0]);
        (*protocol, *call_index)
    }

    pub fn charge(&mut self, call: (Protocol, usize), keys: InitialKeys, time: Duration) {
        if let Some(entry) =
            self.0.iter_mut().find(|entry| (entry.protocol, entry.call_index) == call)
        {
            let runs_and_time = &mut entry.runs_and_time[usize::from(keys == InitialKeys::Many)];
            *runs_and_time = (runs_and_time.0 + 1, runs_and_time.1 + time);
        }
    }
}
