//! Executes steps against a fresh node, records the network events, and measures each step.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_base::{Rng, work};
use quorate_calls::RandomClient;

use super::fixture::{CATALOG, Protocol, TOKEN};
use super::node::{Node, Turn};
use super::program::{Call, Step};
use super::recording::{Event, Recording};

/// The limits of one step: bytes sent, and new connections (the default limit for one address).
const STEP_BYTES: usize = 2 << 20;
const CONNECTIONS_MAX: usize = 1000;
/// An execution ends when its turns have taken this long in total.
const BUDGET: Duration = Duration::from_millis(400);

/// How an execution judges its turns.
#[derive(Clone, Copy)]
pub struct Meter {
    pub limit: Duration,
    /// Whether costs come from counted work instead of CPU time, which makes the search deterministic.
    pub is_repeatable: bool,
}

impl Meter {
    fn time(self, turn: &Turn) -> Duration {
        if self.is_repeatable { nominal_time(turn.work + 16 * work::CALL) * 10 } else { turn.cpu }
    }
}

/// The time that an amount of work should take in an optimized build.
pub fn nominal_time(amount: usize) -> Duration {
    Duration::from_micros(500).mul_f64(amount as f64 / work::TURN as f64)
}

/// The measurements of one step.
#[derive(Clone, Debug, Default)]
pub struct Cost {
    pub name: String,
    pub longest: Duration,
    pub total: Duration,
    pub work: usize,
    pub sent: usize,
    pub received: usize,
    /// The bytes of state before the step, and the records that the step added.
    pub stored: u64,
    pub added: u64,
    /// The requests that got no response although their connection is still open.
    pub pending: usize,
    /// The beginning of the first request.
    pub sample: Vec<u8>,
}

pub struct Execution {
    pub node: Node,
    pub recording: Recording,
    pub spent: Duration,
    /// Whether a turn has exceeded the limit, which ends the execution.
    pub is_over_limit: bool,
    meter: Meter,
    /// The connection that each protocol's next call uses.
    clients: BTreeMap<Protocol, (u32, Box<dyn RandomClient>)>,
    slots: u32,
    /// The first and the latest id that Consul has returned for a new object.
    ids: Vec<Vec<u8>>,
}

impl Execution {
    pub fn new(protocol: Protocol, is_guarded: bool, meter: Meter) -> Execution {
        let mut execution = Execution {
            node: Node::new(is_guarded),
            recording: Recording { is_guarded, events: Vec::new() },
            spent: Duration::ZERO,
            is_over_limit: false,
            meter,
            clients: BTreeMap::new(),
            slots: 0,
            ids: Vec::new(),
        };
        if protocol.writer() == Protocol::Consul {
            let (slot, _) = execution.connect(Protocol::Consul);
            for (path, body) in CATALOG {
                let headers = format!("X-Consul-Token: {TOKEN}\r\nContent-Length: {}", body.len());
                execution.send(slot, format!("PUT /v1/{path} HTTP/1.1\r\n{headers}\r\n\r\n{body}").into());
            }
            execution.play(Event::Run { millis: 0 });
            execution.note_id(slot);
        }
        execution
    }

    pub fn has_ended(&self) -> bool {
        self.is_over_limit || self.spent > BUDGET
    }

    pub fn step(&mut self, step: &Step) -> Cost {
        let (records, stored) = self.node.stored();
        let mut cost = Cost { stored, ..Cost::default() };
        let (first, received) = (self.node.turns.len(), self.node.output_bytes);
        match step {
            Step::Call(call) => self.call(call, &mut cost),
            Step::Wait { millis } => {
                cost.name = "wait".into();
                self.play(Event::Run { millis: *millis });
            }
            Step::Close => {
                cost.name = "close".into();
                let open: Vec<u32> = (0..self.slots).filter(|slot| self.node.is_open(*slot)).collect();
                open.into_iter().for_each(|slot| self.play(Event::Close { slot }));
                self.play(Event::Run { millis: 0 });
            }
        }
        for turn in &self.node.turns[first..] {
            cost.longest = cost.longest.max(self.meter.time(turn));
            cost.total += self.meter.time(turn);
            cost.work += turn.work;
        }
        cost.received = self.node.output_bytes - received;
        cost.added = self.node.stored().0.saturating_sub(records);
        self.node.output.clear();
        cost
    }

    fn call(&mut self, call: &Call, cost: &mut Cost) {
        let (protocol, mut words) = (call.protocol, call.words());
        if protocol == Protocol::Consul {
            words.texts.extend(self.ids.iter().cloned());
        }
        let known = self.clients.remove(&protocol).filter(|(slot, _)| self.node.is_open(*slot));
        let (mut slot, mut client) = known.unwrap_or_else(|| self.connect(protocol));
        let (mut events, mut pipelined) = (Vec::new(), Vec::new());
        let times = if call.is_spread { call.times.min(CONNECTIONS_MAX) } else { call.times };
        for nth in 0..times {
            if call.is_spread && protocol != Protocol::Dns {
                (slot, client) = self.connect(protocol);
            }
            let mut bytes = Vec::new();
            let name =
                client.call(&mut Rng::new(call.seed), &words.advanced(nth * call.width.max(1)), &mut bytes);
            if nth == 0 {
                (cost.name, cost.sample) = (name, bytes[..bytes.len().min(200)].into());
            }
            cost.sent += bytes.len();
            match (call.is_spread, protocol) {
                (false, _) => pipelined.extend(bytes),
                (true, Protocol::Dns) => events.push(Event::Datagram(bytes.split_off(2))),
                (true, _) => events.push(Event::Bytes { slot, bytes }),
            }
            if cost.sent > STEP_BYTES {
                break;
            }
        }
        events.into_iter().for_each(|event| self.play(event));
        self.send(slot, pipelined);
        let before = self.node.output_bytes;
        self.play(Event::Run { millis: 0 });
        if self.node.is_open(slot)
            && (call.is_spread || !matches!(protocol, Protocol::Consul | Protocol::Gateway))
        {
            cost.pending = times.saturating_sub(self.node.output_bytes - before);
        }
        self.note_id(slot);
        // A waiting HTTP/1.1 request blocks its connection, so the next step opens another.
        if !matches!(protocol, Protocol::Consul | Protocol::Gateway) {
            self.clients.insert(protocol, (slot, client));
        }
    }

    /// Opens a connection and completes the protocol's handshake.
    fn connect(&mut self, protocol: Protocol) -> (u32, Box<dyn RandomClient>) {
        let (slot, mut client) = (self.slots, protocol.client());
        self.slots += 1;
        self.play(Event::Connect { slot, protocol });
        let mut out = client.connect(&mut Rng::new(0));
        while !out.is_empty() {
            self.send(slot, std::mem::take(&mut out));
            self.play(Event::Run { millis: 0 });
            let response = self.node.output.remove(&slot).unwrap_or_default();
            // If the handshake fails, the node ignores the calls that follow.
            let _ = client.hear(&response, &mut out, &mut Vec::new());
        }
        (slot, client)
    }

    fn note_id(&mut self, slot: u32) {
        const START: &[u8] = b"\n{\"ID\":\"";
        let output = self.node.output.get(&slot).map_or(&[][..], |output| &output[..output.len().min(1024)]);
        if let Some(id) = output.windows(START.len() + 36).find_map(|text| text.strip_prefix(START)) {
            self.ids.truncate(1);
            self.ids.push(id.into());
        }
    }

    fn send(&mut self, slot: u32, bytes: Vec<u8>) {
        if !bytes.is_empty() {
            self.play(Event::Bytes { slot, bytes });
        }
    }

    fn play(&mut self, event: Event) {
        let Execution { node, recording, spent, is_over_limit, meter, .. } = self;
        let mut seen = node.turns.len();
        let mut may_continue = |turns: &[Turn]| {
            for turn in &turns[std::mem::replace(&mut seen, turns.len())..] {
                *spent += meter.time(turn);
                *is_over_limit |= !meter.is_repeatable && turn.cpu > meter.limit;
            }
            !*is_over_limit && *spent <= BUDGET
        };
        // The event is recorded first, in case the node panics.
        recording.events.push(event);
        node.play(recording.events.last().expect("just pushed"), &mut may_continue);
        may_continue(&node.turns);
    }
}
