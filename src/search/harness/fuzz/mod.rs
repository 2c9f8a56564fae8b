//! Runs a fuzzer's input as a sequence of requests against a new node. `tests/fuzz` has the targets and their corpus.
//!
//! An input consists of records with [`SEPARATOR`] between them. The first record selects the setup. The first byte of each other
//! record selects a connection and an action. For most actions the harness adds lengths and checksums, so that a mutation seldom
//! breaks the framing.

mod frames;
mod peer;

use quorate_base::Rng;
use quorate_realms::register;
use quorate_state::RealmId;

use crate::fixture::{CATALOG, consul_put};
use crate::{Event, Node, Protocol, Setup};

const SEPARATOR: [u8; 2] = [0xfe, 0xca];
const RECORDS_MAX: usize = 32;

/// The connections of an input. The second half belongs to strangers.
const CONNECTIONS: usize = 4;

// The actions. All other numbers send a framed request and wait until the node is idle.
const PIPELINE: usize = 1;
/// Sends the bytes without framing.
const RAW: usize = 2;
/// Opens a new connection, and sends the bytes in place of the handshake.
const GREET: usize = 3;
const CLOSE: usize = 4;
const WAIT: usize = 5;
const STALL: usize = 6;
const DATAGRAM: usize = 7;
const ACTIONS: usize = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    Native,
    Zk,
    Etcd,
    Consul,
    Peer,
}

impl Target {
    /// The protocol of a connection, or `None` for the peer port.
    fn protocol(self, connection: usize) -> Option<Protocol> {
        match self {
            Target::Native => Some(Protocol::Native),
            Target::Zk => Some(Protocol::Zk),
            Target::Etcd => Some([Protocol::Etcd, Protocol::Gateway][connection % 2]),
            Target::Consul => Some(if connection == 3 { Protocol::Dns } else { Protocol::Consul }),
            Target::Peer => None,
        }
    }

    /// Panics if the node panics, halts, never becomes idle, or cannot commit a write afterwards.
    pub fn run(self, input: &[u8]) {
        let mut records = records(input);
        let is_guarded = records.next().and_then(<[u8]>::first).is_some_and(|byte| byte % 2 == 1);
        let mut node = Node::new(Setup { is_guarded, is_quick: true, keys: None });
        match self {
            Target::Consul => {
                let bytes = CATALOG.map(|(path, body)| consul_put(path, body)).concat();
                let connect = Event::Connect { slot: 0, protocol: Protocol::Consul, is_stranger: false };
                node.play_all([connect, Event::Bytes { slot: 0, bytes }]);
            }
            Target::Peer if is_guarded => node.core.peers.believe_only(peer::secrets()),
            _ => {}
        }
        let mut slots = [None; CONNECTIONS];
        for (nth, (head, body)) in (1..).zip(records.filter_map(<[u8]>::split_first).take(RECORDS_MAX)) {
            let (connection, action) =
                (usize::from(*head) % CONNECTIONS, usize::from(*head) / CONNECTIONS % ACTIONS);
            let protocol = self.protocol(connection);
            slots[connection].take_if(|slot| action == GREET || protocol.is_some() && !node.is_open(*slot));
            let slot = *slots[connection].get_or_insert_with(|| {
                self.connect(&mut node, connection, nth, action != GREET);
                nth
            });
            let event = match (action, protocol) {
                (CLOSE, _) => {
                    slots[connection] = None;
                    Event::Close { slot }
                }
                (WAIT, _) => Event::Run { millis: body.first().map_or(0, |byte| u32::from(*byte).pow(2)) },
                (STALL, _) => Event::Stall { slot },
                (DATAGRAM, Some(Protocol::Dns)) => Event::Datagram(body.into()),
                (GREET, None) => Event::Bytes { slot, bytes: peer::with_checksum(body) },
                (RAW | GREET, _) => Event::Bytes { slot, bytes: body.into() },
                (_, Some(protocol)) => Event::Bytes { slot, bytes: frames::frame(protocol, nth, body) },
                (_, None) => Event::Bytes { slot, bytes: peer::frame(body) },
            };
            if action == PIPELINE { node.play(event, |_| true) } else { node.play_all([event]) }
        }
        node.play_all(slots.into_iter().flatten().map(|slot| Event::Close { slot }));
        node.commit(RealmId::Register, &[(register::WRITE, register::write(0, 1))]);
    }

    fn connect(self, node: &mut Node, connection: usize, slot: u32, greets: bool) {
        let is_stranger = connection >= CONNECTIONS / 2;
        let connect = |protocol| Event::Connect { slot, protocol, is_stranger };
        let connect = self.protocol(connection).map_or(Event::ConnectPeer { slot }, connect);
        let greeting = greets.then(|| Event::Bytes { slot, bytes: self.greeting(connection) });
        node.play_all([connect].into_iter().chain(greeting));
    }

    fn greeting(self, connection: usize) -> Vec<u8> {
        match self.protocol(connection) {
            Some(protocol) => protocol.client(connection >= CONNECTIONS / 2).connect(&mut Rng::new(0)),
            None => peer::hello(connection),
        }
    }

    /// Returns a random record with its separator. The fuzzer appends such records, so that it need not guess valid requests.
    pub fn random_record(self, seed: u64) -> Vec<u8> {
        let rng = &mut Rng::new(seed);
        let connection = rng.below(CONNECTIONS as u64).min(rng.below(2 * CONNECTIONS as u64)) as usize;
        let action = if rng.chance(0.7) { 0 } else { rng.below(ACTIONS as u64) as usize };
        let body = match (action, self.protocol(connection)) {
            (CLOSE | WAIT | STALL, _) => vec![rng.next_u64() as u8],
            (GREET, None) if rng.chance(0.5) => peer::random_question(rng),
            (GREET, _) => self.greeting(connection),
            (RAW, Some(Protocol::Etcd)) => frames::random_request(Protocol::Http2, rng),
            (RAW, Some(protocol)) => frames::random_request(protocol, rng),
            (_, Some(protocol)) => frames::random_body(protocol, rng),
            (_, None) => peer::random_body(rng),
        };
        [&SEPARATOR[..], &[(action * CONNECTIONS + connection) as u8], &body].concat()
    }
}

fn split_once<'a>(bytes: &'a [u8], separator: &[u8]) -> Option<(&'a [u8], &'a [u8])> {
    let at = (0..bytes.len()).find(|at| bytes[*at] == separator[0] && bytes[*at..].starts_with(separator))?;
    Some((&bytes[..at], &bytes[at + separator.len()..]))
}

fn records(input: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut rest = Some(input);
    std::iter::from_fn(move || {
        let all = rest?;
        let record;
        (record, rest) = split_once(all, &SEPARATOR).unzip();
        record.or(Some(all))
    })
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};

    use super::Target;

    #[test]
    fn the_node_survives_the_corpus() {
        for target in [Target::Native, Target::Zk, Target::Etcd, Target::Consul, Target::Peer] {
            let name = format!("tests/fuzz/corpus/{target:?}.gz").to_lowercase();
            let file =
                std::fs::File::open(format!("{}/../../../{name}", env!("CARGO_MANIFEST_DIR"))).unwrap();
            for (number, line) in (1..).zip(BufReader::new(flate2::read::GzDecoder::new(file)).lines()) {
                let input = hex::decode(line.unwrap()).unwrap();
                assert!(std::panic::catch_unwind(|| target.run(&input)).is_ok(), "line {number} of {name}");
            }
        }
    }
}
