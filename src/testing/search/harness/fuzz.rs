//! Runs a fuzzer's input as a sequence of requests against new nodes. `tests/fuzz` has the targets
//! and their corpus.
//!
//! An input consists of records with [`SEPARATOR`] between them. The first record selects the
//! options. In every later record, the first byte selects a connection and an action. For most
//! actions the harness adds the lengths and checksums, so that a mutation seldom breaks the
//! framing.
//!
//! The targets `Wal` and `Parsers` need no node. `decoders.rs` describes their input.

mod clients;
mod cluster;
mod decoders;
mod frames;
mod messages;
mod peer;
mod server;

use quorate_base::Rng;

const SEPARATOR: [u8; 2] = [0xfe, 0xca];
const RECORDS_MAX: usize = 32;
const CONNECTIONS: usize = 4;
const ACTIONS: usize = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    Native,
    Zk,
    Etcd,
    Consul,
    Peer,
    Wal,
    Parsers,
}

/// A bit set of options. Each fuzz target defines the meaning of the bits.
#[derive(Clone, Copy)]
struct Options(u8);

impl Options {
    fn has(self, option: u8) -> bool {
        self.0 & option != 0
    }
}

#[derive(Clone, Copy)]
struct Record<'a> {
    connection: usize,
    action: usize,
    body: &'a [u8],
}

impl<'a> Record<'a> {
    fn decode(bytes: &'a [u8]) -> Option<Record<'a>> {
        let (selector, body) = bytes.split_first()?;
        let selector = usize::from(*selector);
        Some(Record {
            connection: selector % CONNECTIONS,
            action: selector / CONNECTIONS % ACTIONS,
            body,
        })
    }

    fn encode(self) -> Vec<u8> {
        [&[(self.action * CONNECTIONS + self.connection) as u8], self.body].concat()
    }

    /// Splits the body into its first byte, which is the action's argument, and the rest. An empty
    /// body gives the argument 0.
    fn argument(self) -> (u8, &'a [u8]) {
        self.body.split_first().map_or((0, &[]), |(first, rest)| (*first, rest))
    }
}

impl Target {
    /// Runs one fuzzer input against new nodes, and panics if it reveals a defect. Calls `on_ready`
    /// after the nodes have started and before the first record runs.
    pub fn run(self, input: &[u8], on_ready: fn()) {
        let mut records = records(input);
        let options = Options(records.next().and_then(<[u8]>::first).copied().unwrap_or(0));
        let records = records.filter_map(Record::decode).take(RECORDS_MAX);
        match self {
            Target::Peer => peer::run(options, records, on_ready),
            Target::Wal => _ = decoders::run(decoders::WAL, input),
            Target::Parsers => _ = decoders::run(decoders::PARSERS, input),
            _ => _ = clients::run(self, options, records, on_ready),
        }
    }

    /// Derives a new input from `input`. `mutate_bytes` is the fuzzer's own mutator.
    pub fn mutate(
        self,
        input: &[u8],
        seed: u64,
        mutate_bytes: impl FnOnce(&mut Vec<u8>),
    ) -> Vec<u8> {
        let rng = &mut Rng::new(seed);
        match self {
            Target::Wal => decoders::mutate(decoders::WAL, input, rng, mutate_bytes),
            Target::Parsers => decoders::mutate(decoders::PARSERS, input, rng, mutate_bytes),
            _ => self.mutate_records(input, rng, mutate_bytes),
        }
    }

    /// Changes the options or one record of the input, or adds, removes or duplicates a record.
    fn mutate_records(
        self,
        input: &[u8],
        rng: &mut Rng,
        mutate_bytes: impl FnOnce(&mut Vec<u8>),
    ) -> Vec<u8> {
        let mut parts: Vec<Vec<u8>> = records(input).take(1 + RECORDS_MAX).map(Vec::from).collect();
        parts[0].resize(1, 0);
        let part_count = parts.len() as u64;
        // Prefer to mutate later records, because they run on a larger state.
        let index = rng.below(part_count).max(rng.below(part_count)).max(1) as usize;
        match rng.below(if part_count == 1 { 6 } else { 24 }) {
            0 => parts[0][0] ^= 1 << rng.below(8),
            1..=4 => parts.push(self.random_record(rng)),
            5 => parts.insert(index, self.random_record(rng)),
            6..=8 => _ = parts.remove(rng.between(1, part_count - 1) as usize),
            9 => parts.insert(rng.between(1, part_count) as usize, parts[index].clone()),
            10 if !parts[index].is_empty() => parts[index][0] ^= 1 << rng.below(6),
            _ => mutate_bytes(&mut parts[index]),
        }
        parts.join(&SEPARATOR[..])
    }

    fn random_record(self, rng: &mut Rng) -> Vec<u8> {
        match self {
            Target::Peer => peer::random_record(rng),
            _ => clients::random_record(self, rng),
        }
    }
}

/// Inserts up to three consecutive records of `other` into `input`.
pub fn cross_over(input: &[u8], other: &[u8], seed: u64) -> Vec<u8> {
    let rng = &mut Rng::new(seed);
    let mut parts = Vec::from_iter(records(input));
    let [index, from, count] = [parts.len(), records(other).count().max(2) - 1, 3]
        .map(|max| rng.between(1, max as u64) as usize);
    parts.splice(index..index, records(other).skip(from).take(count));
    parts.join(&SEPARATOR[..])
}

fn split_once<'a>(bytes: &'a [u8], separator: &[u8]) -> Option<(&'a [u8], &'a [u8])> {
    let offset = (0..bytes.len())
        .find(|offset| bytes[*offset] == separator[0] && bytes[*offset..].starts_with(separator))?;
    Some((&bytes[..offset], &bytes[offset + separator.len()..]))
}

fn records(input: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut rest = Some(input);
    std::iter::from_fn(move || {
        let unsplit_bytes = rest?;
        let record;
        (record, rest) = split_once(unsplit_bytes, &SEPARATOR).unzip();
        record.or(Some(unsplit_bytes))
    })
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};

    use super::Target::{Consul, Etcd, Native, Parsers, Peer, Wal, Zk};

    #[test]
    fn the_node_survives_a_sample_of_the_corpus() {
        replay_corpus(20);
    }

    #[test]
    #[ignore = "extended: replays all inputs"]
    fn the_node_survives_the_corpus() {
        replay_corpus(1);
    }

    fn replay_corpus(stride: usize) {
        for target in [Native, Zk, Etcd, Consul, Peer, Wal, Parsers] {
            let name = format!("tests/fuzz/corpus/{target:?}.gz").to_lowercase();
            let file =
                std::fs::File::open(format!("{}/../../../../{name}", env!("CARGO_MANIFEST_DIR")))
                    .unwrap();
            for (number, line) in (1..)
                .zip(BufReader::new(flate2::read::GzDecoder::new(file)).lines())
                .step_by(stride)
            {
                let input = hex::decode(line.unwrap()).unwrap();
                assert!(
                    std::panic::catch_unwind(|| target.run(&input, || ())).is_ok(),
                    "line {number} of {name}"
                );
            }
        }
    }
}
