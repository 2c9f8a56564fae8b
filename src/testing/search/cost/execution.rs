//! Executes steps against a node, and measures each step.

use std::collections::BTreeMap;
use std::fs::File;
use std::time::Duration;

use quorate_base::{Rng, work};
use quorate_calls::{Dictionary, RandomClient};
use quorate_harness::fixture::{CATALOG_REQUESTS, MEMORY_BYTES, consul_put};
use quorate_harness::{Event, Node, Protocol, Turn, cpu_time};

use super::child::{Report, Reporter};
use super::finding::{Rule, needs_permission};
use super::measurement::Cost;
use super::program::{Call, Step};
use super::recording;

/// The maximum number of new connections per step. It equals the server's default limit per
/// address.
pub const CONNECTIONS_MAX: usize = 1000;
/// Generated requests are queued, and delivered to the node whenever the queue reaches this size.
pub const QUEUE_BYTES: usize = 2 << 20;
/// An execution ends after this much time, plus `NANOS_PER_BYTE_HELD` for each byte of the node's
/// peak memory.
pub const TIME_BUDGET: Duration = Duration::from_millis(300);
const NANOS_PER_BYTE_HELD: u64 = 8;
/// An execution also ends once the node has written this many bytes to its log, because the node
/// cannot move its state to disk.
const LOGGED_BYTES_MAX: usize = MEMORY_BYTES / 8;

/// How an execution measures its turns, and the time limit per turn.
#[derive(Clone, Copy)]
pub struct Meter {
    /// The time that one turn may take.
    pub turn_limit: Duration,
    /// Whether costs come from counted work instead of CPU time, which makes the search
    /// deterministic.
    pub is_repeatable: bool,
    /// If set, an execution ends at the first step that takes longer than this. The timeout is
    /// extended in proportion to the bytes that the step sends and allocates.
    pub step_timeout: Option<Duration>,
}

impl Meter {
    fn is_overdue(self, cost: &Cost) -> bool {
        let extension = Duration::from_nanos(
            (cost.memory_growth_bytes() + 8 * cost.sent_bytes) as u64 * NANOS_PER_BYTE_HELD,
        );
        self.step_timeout.is_some_and(|timeout| cost.total_time > timeout + extension)
    }

    fn turn_time(self, turn: &Turn) -> Duration {
        if self.is_repeatable {
            nominal_time(turn.work + 4 * work::CALL_COST) * 10
        } else {
            turn.cpu_time
        }
    }
}

/// The time that `amount` units of counted work (see `quorate_base::work`) should take in an
/// optimized build.
pub fn nominal_time(amount: usize) -> Duration {
    Duration::from_nanos((amount * 500_000 / work::TURN_BUDGET) as u64)
}

pub fn to_printable(&byte: &u8) -> char {
    if matches!(byte, b' '..=b'~') { byte.into() } else { '.' }
}

/// Finds the id of a new object in the first response of the Consul door.
pub fn created_id(output: &[u8]) -> Option<&[u8]> {
    const ID_PREFIX: &[u8] = b"\n{\"ID\":\"";
    let start = &output[..output.len().min(1024)];
    start.windows(ID_PREFIX.len() + 36).find_map(|text| text.strip_prefix(ID_PREFIX))
}

fn repetitions(call: &Call) -> usize {
    if call.uses_new_connections { call.repetitions.min(CONNECTIONS_MAX) } else { call.repetitions }
}

/// The generated requests that the node has not received yet.
#[derive(Default)]
struct RequestQueue {
    events: Vec<Event>,
    /// The requests that share the current connection.
    pipelined_bytes: Vec<u8>,
    queued_bytes: usize,
}

impl RequestQueue {
    fn push(&mut self, call: &Call, slot: u32, is_first: bool, mut bytes: Vec<u8>) {
        if call.is_stalled && (is_first || call.uses_new_connections) {
            self.events.push(Event::Stall { slot });
        }

        self.queued_bytes += bytes.len();
        match (call.uses_new_connections, call.protocol) {
            (false, _) => self.pipelined_bytes.extend(bytes),
            (true, Protocol::Dns) => self.events.push(Event::Datagram(bytes.split_off(2))),
            (true, _) => self.events.push(Event::Bytes { slot, bytes }),
        }
    }
}

pub struct Execution<'a> {
    node: &'a mut Node,
    meter: Meter,
    reporter: &'a Reporter,
    recording: Option<&'a File>,
    /// The time spent in all turns plus the time spent generating the requests.
    pub elapsed: Duration,
    /// The rule that the last step violated.
    pub violated_rule: Option<Rule>,
    pub has_ended: bool,
    /// The cost of the current step so far.
    cost: Cost,
    slowest_turn: Turn,
    /// The bytes that the node wrote to its log during earlier steps.
    logged_bytes: usize,
    /// The open connections (slot and client) that later calls reuse. The key is the protocol and
    /// whether the client is anonymous.
    clients: BTreeMap<(Protocol, bool), (u32, Box<dyn RandomClient>)>,
    next_slot: u32,
    /// The first and the latest id that the Consul door has returned for a newly created object.
    consul_ids: Vec<Vec<u8>>,
}

impl<'a> Execution<'a> {
    pub fn new(
        node: &'a mut Node,
        meter: Meter,
        reporter: &'a Reporter,
        recording: Option<&'a File>,
    ) -> Self {
        Execution {
            node,
            meter,
            reporter,
            recording,
            elapsed: Duration::ZERO,
            violated_rule: None,
            has_ended: false,
            cost: Cost::default(),
            slowest_turn: Turn::default(),
            logged_bytes: 0,
            clients: BTreeMap::new(),
            next_slot: 0,
            consul_ids: Vec::new(),
        }
    }

    pub fn fill_catalog(&mut self) {
        let (slot, _) = self.connect(Protocol::Consul, false);
        self.send(slot, CATALOG_REQUESTS.map(|(path, body)| consul_put(path, body)).concat());
        self.record_id(slot);
    }

    /// The ids of existing objects that requests of `protocol` can refer to. Only Consul has such
    /// ids.
    pub fn object_ids(&self, protocol: Protocol) -> &[Vec<u8>] {
        if protocol == Protocol::Consul { &self.consul_ids } else { &[] }
    }

    pub fn step(&mut self, step: &Step) -> Cost {
        let (record_count, state_bytes) = self.node.state_size();
        self.cost = Cost { state_bytes, allocated_bytes: self.node.allocated(), ..Cost::default() };
        self.slowest_turn = Turn::default();
        let elapsed_before = self.elapsed;
        match step {
            Step::Call(call) => self.call(step, call),
            Step::Wait { millis } => {
                self.begin_step(step, "wait".into(), &[]);
                self.play(Event::Run { millis: *millis });
            }
            Step::Close => {
                self.begin_step(step, "close".into(), &[]);
                let open_slots: Vec<u32> =
                    (0..self.next_slot).filter(|slot| self.node.is_open(*slot)).collect();
                open_slots.into_iter().for_each(|slot| self.play(Event::Close { slot }));
                self.play(Event::Run { millis: 0 });
            }
        }
        self.node.output.clear();
        let mut cost = std::mem::take(&mut self.cost);
        cost.elapsed = self.elapsed - elapsed_before;
        if self.node.has_backlog() || self.node.state_size() != (record_count, state_bytes) {
            cost.wasted_time = Duration::ZERO;
        }
        cost.retained_bytes = self.node.allocated().saturating_sub(cost.allocated_bytes);
        cost.added_records = self.node.state_size().0.saturating_sub(record_count);
        cost.slowest_turn = (self.slowest_turn.cpu_time, self.slowest_turn.to_string());
        // A repeatable search measures counted work instead of time, so the rules about time do not
        // apply here. The parent process checks the CPU time of the turns.
        let is_applicable = |rule| {
            !self.meter.is_repeatable || matches!(rule, Rule::Memory | Rule::LogWithoutPermission)
        };
        self.violated_rule = Rule::ALL.into_iter().find(|rule| {
            is_applicable(*rule) && rule.utilization(&cost, self.meter.turn_limit) > 1.0
        });
        self.has_ended |= self.violated_rule.is_some();
        self.logged_bytes += cost.logged_bytes;
        self.reporter.send(&Report::<(), _>::Ended(&cost));
        cost
    }

    fn begin_step(&mut self, step: &Step, name: String, request: &[u8]) {
        let sample = request.iter().take(240).map(to_printable).collect();
        self.reporter.send(&Report::<_, ()>::Started(step, name.clone(), sample));
        self.cost.name = name;
    }

    fn call(&mut self, step: &Step, call: &Call) {
        let Call { protocol, is_anonymous, .. } = *call;
        let dict = call.dictionary(self.object_ids(protocol));
        let open_client = self
            .clients
            .remove(&(protocol, is_anonymous))
            .filter(|(slot, _)| self.node.is_open(*slot));
        let (mut slot, mut client) =
            open_client.unwrap_or_else(|| self.connect(protocol, is_anonymous));

        let mut queue = RequestQueue::default();
        let repetitions = repetitions(call);
        let mut handshake_bytes = self.cost.received_bytes;
        for index in 0..repetitions {
            if call.uses_new_connections && protocol != Protocol::Dns {
                let received_before = self.cost.received_bytes;
                (slot, client) = self.connect(protocol, is_anonymous);
                handshake_bytes += self.cost.received_bytes - received_before;
            }

            let bytes = self.generate_request(step, call, &dict, &mut *client, index);
            queue.push(call, slot, index == 0, bytes);

            // Stop generating requests early enough to leave half of `TIME_BUDGET` for the node.
            let is_last = index + 1 == repetitions
                || self.elapsed > time_budget(self.cost.peak_bytes) - TIME_BUDGET / 2;
            if is_last || queue.queued_bytes >= QUEUE_BYTES {
                self.flush(&mut queue, slot);
            }
            if is_last || self.has_ended || !self.node.is_open(slot) {
                break;
            }
        }

        // An HTTP/1.1 request that waits, an unfinished request or a stalled client blocks the
        // connection, so the next step must open a new one.
        let is_blocked = matches!(protocol, Protocol::Consul | Protocol::Gateway)
            || call.is_stalled
            || call.is_unfinished;
        if self.node.is_open(slot) && (call.uses_new_connections || !is_blocked) {
            self.cost.pending_requests =
                self.cost.requests.saturating_sub(self.cost.received_bytes - handshake_bytes);
        }
        self.record_id(slot);
        if !is_blocked {
            self.clients.insert((protocol, is_anonymous), (slot, client));
        }
    }

    /// Generates one repetition of a call, and counts its cost. The first one begins the step.
    fn generate_request(
        &mut self,
        step: &Step,
        call: &Call,
        dict: &Dictionary,
        client: &mut dyn RandomClient,
        index: usize,
    ) -> Vec<u8> {
        let Call { protocol, is_anonymous, .. } = *call;
        let mut bytes = Vec::new();
        let start = cpu_time(libc::CLOCK_THREAD_CPUTIME_ID);
        let name = client.write_call(
            &mut Rng::new(call.seed),
            &dict.advanced(index * dict.width.max(1)),
            &mut bytes,
        );

        // Leave the connection's last request unfinished by dropping its last byte. The etcd
        // client is exempt: it uses HTTP/2, and leaves each of its streams unfinished by
        // itself.
        let is_last_on_connection = call.uses_new_connections || index + 1 == repetitions(call);
        if call.is_unfinished && protocol != Protocol::Etcd && is_last_on_connection {
            bytes.pop();
        }
        if index == 0 {
            self.cost.lacks_permission =
                self.node.has_auth && is_anonymous && needs_permission(protocol, &name);
            self.begin_step(step, name, &bytes);
        }

        self.cost.requests += 1;
        self.cost.sent_bytes += bytes.len();
        self.elapsed += match self.meter.is_repeatable {
            true => {
                let text_bytes: usize = dict.texts.iter().map(Vec::len).sum();
                Duration::from_nanos(
                    (10 * bytes.len() + text_bytes + 2000 * dict.width.max(1)) as u64,
                )
            }
            false => cpu_time(libc::CLOCK_THREAD_CPUTIME_ID) - start,
        };
        bytes
    }

    fn flush(&mut self, queue: &mut RequestQueue, slot: u32) {
        queue.events.drain(..).for_each(|event| self.play(event));
        self.send(slot, std::mem::take(&mut queue.pipelined_bytes));
        queue.queued_bytes = 0;
    }

    /// Opens a connection and completes the protocol's handshake.
    fn connect(&mut self, protocol: Protocol, is_anonymous: bool) -> (u32, Box<dyn RandomClient>) {
        let slot = self.next_slot;
        let mut client = protocol.client(is_anonymous);
        self.next_slot += 1;
        self.play(Event::Connect { slot, protocol, is_anonymous });
        let mut out = client.connect(&mut Rng::new(0));
        loop {
            self.send(slot, std::mem::take(&mut out));
            let response = self.node.output.remove(&slot).unwrap_or_default();
            // The error can be ignored: if the handshake fails, the node ignores the calls that
            // follow.
            let _ = client.receive(&response, &mut out, &mut Vec::new());
            if out.is_empty() {
                return (slot, client);
            }
        }
    }

    fn record_id(&mut self, slot: u32) {
        if let Some(id) = self.node.output.get(&slot).and_then(|output| created_id(output)) {
            self.consul_ids.truncate(1);
            self.consul_ids.resize(2, id.into());
        }
    }

    /// Sends the bytes, and runs the node until it is idle.
    fn send(&mut self, slot: u32, bytes: Vec<u8>) {
        if !bytes.is_empty() {
            self.play(Event::Bytes { slot, bytes });
        }
        self.play(Event::Run { millis: 0 });
    }

    fn play(&mut self, event: Event) {
        let Execution { node, meter, elapsed, has_ended, cost, slowest_turn, .. } = self;
        if *has_ended {
            return;
        }
        // Record the event before it runs, so that the recording is complete even if the node
        // panics.
        if let Some(file) = self.recording {
            recording::write_event(file, &event).expect("cannot write a temporary file");
        }
        let received_before = node.ports.sent_bytes;
        let logged_bytes = node.ports.logged_bytes;
        node.play(event, |turn| {
            let time = meter.turn_time(&turn);
            *elapsed += time;
            cost.total_time += time;
            if turn.has_backlog && turn.stage == "apply" {
                cost.wasted_time += time;
                cost.write_time += time;
            }
            // If the step is a single write, give it extra time to finish, so that we can tell
            // whether it changed the state.
            let grace_time = if cost.requests == 1 {
                cost.wasted_time.min(3 * TIME_BUDGET) * 2
            } else {
                Duration::ZERO
            };
            cost.work += turn.work;
            if turn.is_on_loop() {
                cost.longest_turn = cost.longest_turn.max(time);
                *slowest_turn = std::cmp::max_by_key(*slowest_turn, turn, |turn| turn.cpu_time);
            }
            cost.peak_bytes = cost.peak_bytes.max(turn.peak_bytes);
            *has_ended = *elapsed > time_budget(cost.peak_bytes) + grace_time
                || turn.peak_bytes > MEMORY_BYTES
                || meter.is_overdue(cost)
                || !meter.is_repeatable && turn.loop_time() > meter.turn_limit;
            !*has_ended
        });
        cost.received_bytes += node.ports.sent_bytes - received_before;
        cost.logged_bytes += node.ports.logged_bytes - logged_bytes;
        *has_ended |= self.logged_bytes + cost.logged_bytes > LOGGED_BYTES_MAX;
    }
}

fn time_budget(peak_bytes: usize) -> Duration {
    TIME_BUDGET + Duration::from_nanos(peak_bytes as u64 * NANOS_PER_BYTE_HELD)
}
