//! The clients of the fuzz targets that test the doors. Connections 0 and 1 have credentials, and
//! connections 2 and 3 have none.

use quorate_api::register::{self, Registers};
use quorate_base::Rng;
use quorate_base::ports::{Datagrams, NetEvent};

use super::frames::ID_PLACEHOLDER;
use super::server::{RECURSOR, Server};
use super::{ACTIONS, CONNECTIONS, Options, Record, Target, frames, split_once};
use crate::fixture::MEMORY_BYTES;
use crate::{Event, Node, Protocol};

// The following constants are the values of `Record::action`. Any value without a constant sends a
// framed request and then waits until the node is idle. `PIPELINE` sends a framed request without
// waiting.
const PIPELINE: usize = 1;
/// Sends the bytes without framing.
const RAW: usize = 2;
/// Opens a new connection, and sends the bytes in place of the handshake.
const HANDSHAKE: usize = 3;
const CLOSE: usize = 4;
const WAIT: usize = 5;
const STALL: usize = 6;
const DATAGRAM: usize = 7;
/// Sends a request several times at once.
const REPEAT: usize = 8;
const LARGE_WRITE: usize = 9;
/// Depending on the protocol, sends a gRPC call with extra headers, a WebSocket frame, a Consul
/// snapshot, or a handshake that resumes a ZooKeeper session.
const WRAPPED: usize = 10;
/// Depending on the protocol, sends an HTTP/2 request that is not gRPC, requests a ZooKeeper admin
/// page, or responds to the node's health probe or DNS query.
const AUXILIARY: usize = 11;
/// Sends a request in two parts.
const SPLIT: usize = 12;
/// Makes all stalled clients read their responses again.
const RESUME_READING: usize = 13;

/// In a request, this text is replaced with the last token that etcd's gateway has issued.
const TOKEN_PLACEHOLDER: &[u8] = b"$token";
/// In a request sent by `REPEAT`, this text is replaced with a number that differs for each
/// repetition.
const COUNTER_PLACEHOLDER: &[u8] = b"$#";

// These limits apply to the totals of one input, and keep its execution short.
const WAIT_MS_MAX: u32 = 70_000;
const REPETITIONS_MAX: u8 = 80;
const LARGE_BYTES_MAX: usize = 1200 << 10;

impl Target {
    pub(super) fn protocol(self, connection: usize) -> Protocol {
        match self {
            Target::Native | Target::Peer | Target::Wal | Target::Parsers => Protocol::Native,
            Target::Zk => Protocol::Zk,
            Target::Etcd => [Protocol::Etcd, Protocol::Gateway][connection % 2],
            Target::Consul if connection == 3 => Protocol::Dns,
            Target::Consul => Protocol::Consul,
        }
    }

    fn handshake(self, connection: usize) -> Vec<u8> {
        self.protocol(connection).client(connection >= CONNECTIONS / 2).connect(&mut Rng::new(0))
    }
}

struct Clients {
    target: Target,
    server: Server,
    slots: [Option<u32>; CONNECTIONS],
    /// The sequence number of the current request. Slots, stream ids and keys are derived from it.
    sequence: u32,
    /// The ids that the node has returned so far: UUIDs, tokens, or ZooKeeper session ids with
    /// their passwords.
    issued_ids: Vec<Vec<u8>>,
    wait_ms_left: u32,
    repetitions_left: u8,
    large_bytes_left: usize,
}

/// Runs the records against a new node and returns that node. Panics if the node panics, halts,
/// exceeds its memory, never becomes idle, or cannot commit a write afterwards.
pub fn run<'a>(
    target: Target,
    options: Options,
    records: impl Iterator<Item = Record<'a>>,
    on_ready: fn(),
) -> Node {
    let mut clients = Clients {
        target,
        server: Server::new(target, options),
        slots: [None; CONNECTIONS],
        sequence: 0,
        issued_ids: Vec::new(),
        wait_ms_left: WAIT_MS_MAX,
        repetitions_left: REPETITIONS_MAX,
        large_bytes_left: LARGE_BYTES_MAX,
    };
    on_ready();
    for record in records {
        clients.read_responses();
        clients.execute(Record { body: &clients.substitute_placeholders(record.body), ..record });
        if record.action != PIPELINE {
            clients.play(Event::Run { millis: 0 });
        }
    }
    let mut node = clients.server.node;
    node.play_all(clients.slots.into_iter().flatten().map(|slot| Event::Close { slot }));
    node.commit(Registers::ID, &[(register::WRITE, register::encode_write(0, 1))]);
    node
}

impl Clients {
    fn play(&mut self, event: Event) {
        self.server.node.play(event, |turn| {
            assert!(
                turn.peak_bytes <= MEMORY_BYTES,
                "the {} stage exceeds the memory budget",
                turn.stage
            );
            true
        });
    }

    /// Returns the slot of `connection`, and opens the connection if necessary. If `is_raw` is
    /// true, always opens a new connection and omits the handshake.
    fn connect(&mut self, connection: usize, is_raw: bool) -> u32 {
        if let Some(slot) =
            self.slots[connection].filter(|slot| !is_raw && self.server.node.is_open(*slot))
        {
            return slot;
        }
        let slot = self.sequence;
        let protocol = self.target.protocol(connection);
        // The gateway rejects client certificates if authentication is on.
        let is_anonymous = connection >= CONNECTIONS / 2 || protocol == Protocol::Gateway;
        self.play(Event::Connect { slot, protocol, is_anonymous });
        if !is_raw {
            self.play(Event::Bytes { slot, bytes: self.target.handshake(connection) });
        }
        self.play(Event::Run { millis: 0 });
        *self.slots[connection].insert(slot)
    }

    fn execute(&mut self, record: Record<'_>) {
        self.sequence += 1;
        let Record { connection, action, body } = record;
        let (argument, rest) = record.argument();
        let protocol = self.target.protocol(connection);
        let sequence = self.sequence;
        let slot = self.connect(
            connection,
            action == HANDSHAKE || (action, protocol) == (WRAPPED, Protocol::Zk),
        );

        let bytes = match (action, protocol) {
            (CLOSE, _) => return self.play(Event::Close { slot }),
            (STALL, _) => return self.play(Event::Stall { slot }),
            (RESUME_READING, _) => return self.server.node.stalled_conns.clear(),
            (WAIT, _) => {
                let millis = u32::from(argument).pow(2).min(self.wait_ms_left);
                self.wait_ms_left -= millis;
                return self.play(Event::Run { millis });
            }
            (DATAGRAM, Protocol::Dns) => return self.play(Event::Datagram(body.into())),
            (AUXILIARY, Protocol::Zk) => return self.server.render_page(argument),
            (AUXILIARY, Protocol::Consul) => return self.server.respond_to_probe(argument, rest),
            (AUXILIARY, Protocol::Dns) => return self.respond_as_recursor(body),
            (RAW | HANDSHAKE, _) => body.into(),
            (REPEAT, _) => self.repeat_request(protocol, argument, rest),
            (LARGE_WRITE, _) => {
                let size = (usize::from(argument).pow(2) * 8).min(self.large_bytes_left);
                self.large_bytes_left -= size;
                frames::large_write(protocol, sequence, size)
            }
            (WRAPPED | AUXILIARY, Protocol::Etcd) => {
                let (headers, content) = split_once(body, b"\n\n").unwrap_or((b"", body));
                (if action == WRAPPED { frames::grpc_frames } else { frames::http2_frames })(
                    sequence, headers, content,
                )
            }
            (WRAPPED, Protocol::Gateway) => frames::websocket_frame(argument, rest),
            (WRAPPED, Protocol::Consul) => frames::restore_request(body),
            (WRAPPED, Protocol::Zk) => {
                let timeout_ms = (u32::from(argument) * 100).to_be_bytes();
                frames::frame(
                    protocol,
                    sequence,
                    &[&[0; 12][..], &timeout_ms, self.issued_id(argument)].concat(),
                )
            }
            (SPLIT, _) => {
                self.send_first_part(slot, frames::frame(protocol, sequence, rest), argument)
            }
            _ => frames::frame(protocol, sequence, body),
        };
        self.play(Event::Bytes { slot, bytes });
    }

    fn repeat_request(&mut self, protocol: Protocol, count: u8, rest: &[u8]) -> Vec<u8> {
        let sequence = self.sequence;
        let count = count.min(self.repetitions_left);
        self.repetitions_left -= count;
        self.sequence += u32::from(count);
        let build_request = |sequence| {
            let body =
                replace_first(rest, COUNTER_PLACEHOLDER, format!("{sequence:02x}").as_bytes());
            frames::frame(protocol, sequence, &body)
        };
        Vec::from_iter((sequence..self.sequence).map(build_request)).concat()
    }

    /// Sends `share` 256ths of a request, and returns the rest.
    fn send_first_part(&mut self, slot: u32, mut bytes: Vec<u8>, share: u8) -> Vec<u8> {
        let second_part = bytes.split_off(bytes.len() * usize::from(share) / 256);
        self.play(Event::Bytes { slot, bytes });
        self.play(Event::Run { millis: 0 });
        second_part
    }

    /// Acts as the upstream DNS server: sends `response` to the node, prefixed with the id of the
    /// node's last query.
    fn respond_as_recursor(&mut self, response: &[u8]) {
        let Some((listener, query)) = self.server.node.ports.upstream_query.take() else { return };
        let mut datagrams = Datagrams::default();
        datagrams.push(RECURSOR, |out| out.extend([&query[..2], response].concat()));
        self.server.node.on_net(NetEvent::Datagrams { listener, datagrams: &datagrams });
    }

    /// Collects the ids and tokens in the node's responses. The fuzzer cannot guess them, so later
    /// requests take them from `issued_ids`.
    fn read_responses(&mut self) {
        for output in std::mem::take(&mut self.server.node.output).into_values() {
            let value_after =
                |name: &[u8]| Some(split_once(split_once(&output, name)?.1, b"\"")?.0);
            let ids = match self.target {
                Target::Zk => {
                    vec![output.get(12..40).filter(|session| session[8..12] == [0, 0, 0, 16])]
                }
                Target::Etcd => vec![value_after(b"token\":\"")],
                Target::Consul => [value_after(b"ID\":\""), value_after(b"SecretID\":\"")]
                    .map(|id| id.filter(|id| id.len() == ID_PLACEHOLDER.len() + 1))
                    .into(),
                _ => Vec::new(),
            };
            for value in ids.into_iter().flatten() {
                if !self.issued_ids.iter().any(|existing| existing == value) {
                    self.issued_ids.push(value.into());
                }
            }
        }
    }

    fn issued_id(&self, age: u8) -> &[u8] {
        self.issued_ids.iter().rev().cycle().nth(usize::from(age % 8)).map_or(&[], |value| value)
    }

    fn substitute_placeholders(&self, mut body: &[u8]) -> Vec<u8> {
        let mut out = Vec::new();
        while let Some((prefix, [digit, rest @ ..])) = split_once(body, ID_PLACEHOLDER.as_bytes()) {
            out.extend([prefix, self.issued_id(*digit)].concat());
            body = rest;
        }
        [out, replace_first(body, TOKEN_PLACEHOLDER, self.issued_id(0))].concat()
    }
}

fn replace_first(bytes: &[u8], old: &[u8], new: &[u8]) -> Vec<u8> {
    split_once(bytes, old)
        .map_or_else(|| bytes.into(), |(prefix, rest)| [prefix, new, rest].concat())
}

/// Generates a random record for the mutator to add, so that the fuzzer need not guess valid
/// requests. For most `WRAPPED` and `AUXILIARY` actions the body is only one byte, because the
/// corpus already has real examples of these actions.
pub fn random_record(target: Target, rng: &mut Rng) -> Vec<u8> {
    let connection = rng.below(CONNECTIONS as u64).min(rng.below(2 * CONNECTIONS as u64)) as usize;
    let action =
        if rng.chance(0.7) { rng.chance(0.2).into() } else { rng.below(ACTIONS as u64) as usize };
    let argument = vec![rng.next_u64() as u8 >> rng.below(5)];
    let body = match (action, target.protocol(connection)) {
        (WRAPPED, Protocol::Etcd) => {
            let headers = [
                "token $token",
                "grpc-encoding gzip",
                "grpc-timeout 1u",
                "grpc-timeout 1S",
                "hasleader true",
            ];
            let header = rng.pick(&headers);
            [header.as_bytes(), b"\n\n", &frames::random_body(Protocol::Etcd, rng)].concat()
        }
        (CLOSE | WAIT | STALL | RESUME_READING | LARGE_WRITE | WRAPPED | AUXILIARY, _) => argument,
        (HANDSHAKE, _) => target.handshake(connection),
        (RAW, Protocol::Etcd) => frames::random_request(Protocol::Http2, rng),
        (RAW, protocol) => frames::random_request(protocol, rng),
        (REPEAT | SPLIT, protocol) => [argument, frames::random_body(protocol, rng)].concat(),
        (_, protocol) => frames::random_body(protocol, rng),
    };
    Record { connection, action, body: &body }.encode()
}
