//! Plays the clients of a program in a child process, and reports the cost of each step.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_base::Rng;
use quorate_calls::RandomClient;
use quorate_calls::consul::TXN_CALL;
use quorate_calls::responses::ResponseReader;
use quorate_harness::fixture::TOKEN;
use quorate_harness::{Action, Event, Protocol};

use super::cost::Cost;
use super::gauge::{FIRST_SLOT, Gauge};
use super::program::{Call, Flag, Lengths, Step};
use crate::cost::child::{Report, Reporter};
use crate::cost::execution::{CONNECTIONS_MAX, QUEUE_BYTES, created_id, to_printable};

/// A client reads at most this many bytes at once, and stops parsing responses if more arrive.
const OUTPUT_BYTES_MAX: usize = 256 << 10;
const SNAPSHOT_BYTES_MAX: usize = 256 << 20;
/// After a write, the node gets this long for the background work that follows from it.
const SETTLE_MILLIS: u32 = 450;
/// This exceeds the TTLs of the generated sessions and leases, and the intervals of their checks.
const IDLE_MILLIS: u32 = 70_000;
const SAMPLE_CHARS_MAX: usize = 600;
/// A sample keeps this many characters at each end of a very long word.
const SAMPLE_RUN_MAX: usize = 24;

struct Connection {
    slot: u32,
    client: Box<dyn RandomClient>,
    /// Whether the client has missed output, so that it cannot parse the rest.
    has_gap: bool,
}

pub struct Execution<'a> {
    gauge: Gauge<'a>,
    pub reporter: &'a Reporter,
    lengths: Lengths,
    /// The process is killed if a phase, or the work for one `send`, takes longer than this.
    kill_after: Duration,
    /// Whether the reports include the first request of each step.
    pub has_samples: bool,
    /// The bytes that `prepare` has sent.
    prefix_bytes: usize,
    /// The connections that later calls reuse, by protocol and by whether they are anonymous.
    connections: BTreeMap<(Protocol, bool), Connection>,
    next_slot: u32,
    /// The ids of Consul's initial session, and of the latest object that a step has created.
    consul_ids: [Vec<u8>; 2],
}

impl<'a> Execution<'a> {
    pub fn new(
        gauge: Gauge<'a>,
        reporter: &'a Reporter,
        lengths: Lengths,
        kill_after: Duration,
        session_id: &[u8],
    ) -> Self {
        gauge.host.node.output_bytes_max = OUTPUT_BYTES_MAX;
        Execution {
            gauge,
            reporter,
            lengths,
            kill_after,
            has_samples: false,
            prefix_bytes: 0,
            connections: BTreeMap::new(),
            next_slot: FIRST_SLOT,
            consul_ids: [session_id.into(), session_id.into()],
        }
    }

    pub fn has_ended(&self) -> bool {
        self.gauge.has_ended()
    }

    /// Runs a step on which others follow. A checkpoint ends it, so that the next step finds all
    /// leaves unchanged.
    pub fn prepare(&mut self, step: &Step) {
        let mut cost = self.run(step);
        self.prefix_bytes += cost.bytes.sent;
        if cost.bytes.changed > 0 && !self.has_ended() {
            self.gauge.begin_step();
            self.gauge.cost.name = "checkpoint".into();
            self.gauge.play(Action::Checkpoint);
            cost.include_extremes(&self.gauge.end_step());
        }
        self.reporter.send(&Report::<(), _>::Ended(&cost));
    }

    pub fn probe(&mut self, step: &Step) -> Cost {
        let cost = self.run(step);
        self.reporter.send(&Report::<(), _>::Ended(&cost));
        cost
    }

    fn run(&mut self, step: &Step) -> Cost {
        set_cpu_alarm(self.kill_after);
        match step {
            Step::Call(call) => self.call(step, call),
            Step::Disconnect => self.begin_phase(step).disconnect(),
            Step::Idle => {
                self.begin_phase(step).gauge.play_event(Event::Run { millis: IDLE_MILLIS })
            }
            Step::Reimport => self.begin_phase(step).reimport(),
            Step::Restart => self.begin_phase(step).gauge.play(Action::Restart),
            Step::Restore => self.begin_phase(step).gauge.play(Action::Restore),
        }
        self.gauge.cost.bytes.sent_by_earlier_steps = self.prefix_bytes;
        self.gauge.end_step()
    }

    fn begin_phase(&mut self, step: &Step) -> &mut Self {
        self.gauge.begin_step();
        self.announce(step, format!("{step:?}").to_lowercase(), &[]);
        self
    }

    /// Tells the parent which step runs, in case the node crashes in it.
    fn announce(&mut self, step: &Step, name: String, request: &[u8]) {
        let sample = if self.has_samples { sample(request) } else { String::new() };
        self.reporter.send(&Report::<_, ()>::Started(step, name.clone(), sample));
        self.gauge.cost.name = name;
    }

    fn call(&mut self, step: &Step, call: &Call) {
        let key = (call.protocol, call.has(Flag::Anonymous));
        let is_reusable = |connection: &Connection| self.gauge.host.node.is_open(connection.slot);
        let is_shared = !call.has(Flag::NewConnections);
        let open_connection =
            is_shared.then(|| self.connections.remove(&key)).flatten().filter(is_reusable);
        let mut connection = open_connection.unwrap_or_else(|| {
            self.gauge.begin_step();
            self.connect(call)
        });

        // The step begins after the handshake, because a new session is no effect of the call.
        self.gauge.begin_step();
        let changed_bytes = self.gauge.host.totals().changed_bytes;
        self.send_requests(step, call, &mut connection);
        if self.gauge.host.totals().changed_bytes > changed_bytes {
            self.gauge.play_event(Event::Run { millis: SETTLE_MILLIS });
        }
        self.receive(&mut connection);

        // An HTTP/1.1 request that waits would block the later ones.
        let may_be_blocked = matches!(call.protocol, Protocol::Consul | Protocol::Gateway)
            || call.has(Flag::Stalled)
            || call.has(Flag::ClosedWindows);
        if is_shared && !may_be_blocked {
            self.connections.insert(key, connection);
        }
    }

    /// Sends the first request alone. Unless the node rejects it, pipelines the others.
    fn send_requests(&mut self, step: &Step, call: &Call, connection: &mut Connection) {
        let ids = if call.protocol == Protocol::Consul { &self.consul_ids[..] } else { &[] };
        let mut dict = call.dictionary(self.lengths, ids);
        let is_datagram = call.has(Flag::NewConnections) && call.protocol == Protocol::Dns;
        let reconnects = call.has(Flag::NewConnections) && !is_datagram;
        let count =
            if reconnects { call.repetitions.min(CONNECTIONS_MAX) } else { call.repetitions };

        let mut queue = Vec::new();
        for index in 0..count {
            if reconnects && index > 0 {
                *connection = self.connect(call);
            }
            if call.has(Flag::Stalled) && (index == 0 || reconnects) {
                self.gauge.play_event(Event::Stall { slot: connection.slot });
            }

            let name = connection.client.write_call(&mut Rng::new(call.seed), &dict, &mut queue);
            let is_meant_to_fail = dict.fails_at_end && name == TXN_CALL;
            dict.advance(dict.width.max(1));
            self.gauge.cost.requests += 1;
            if index == 0 {
                self.announce(step, name, &queue);
            }
            if is_datagram {
                self.gauge.play_event(Event::Datagram(std::mem::take(&mut queue).split_off(2)));
            }

            if index == 0 || index + 1 == count || reconnects || queue.len() >= QUEUE_BYTES {
                let rejected_count = connection.client.response_counts().rejected;
                self.exchange(connection, std::mem::take(&mut queue));
                let is_rejected = connection.client.response_counts().rejected > rejected_count;
                self.gauge.cost.is_rejected |= index == 0 && is_rejected && !is_meant_to_fail;

                let is_closed = !reconnects && !self.gauge.host.node.is_open(connection.slot);
                if self.gauge.cost.is_rejected || is_closed || self.has_ended() {
                    break;
                }
            }
        }
    }

    fn connect(&mut self, call: &Call) -> Connection {
        let is_anonymous = call.has(Flag::Anonymous);
        let slot = self.open_slot(call.protocol, is_anonymous);
        let mut client = call.protocol.client(is_anonymous);
        let handshake = client.connect(&mut Rng::new(0));

        let mut connection = Connection { slot, client, has_gap: false };
        if !handshake.is_empty() {
            self.exchange(&mut connection, handshake);
        }
        connection
    }

    fn open_slot(&mut self, protocol: Protocol, is_anonymous: bool) -> u32 {
        let slot = self.next_slot;
        self.next_slot += 1;
        self.gauge.play_event(Event::Connect { slot, protocol, is_anonymous });
        // The client asks whether its connection is open, so the node must see it first.
        self.gauge.play_event(Event::Run { millis: 0 });
        slot
    }

    /// Sends the bytes, runs the node until it is idle, and reads its responses.
    fn exchange(&mut self, connection: &mut Connection, bytes: Vec<u8>) {
        self.send(connection.slot, bytes);
        self.receive(connection);
    }

    fn send(&mut self, slot: u32, bytes: Vec<u8>) {
        // The client's own time must not add up. It may need 15 ms to compress one request.
        set_cpu_alarm(self.kill_after);

        if !bytes.is_empty() {
            self.gauge.play_event(Event::Bytes { slot, bytes });
        }
        self.gauge.play_event(Event::Run { millis: 0 });
    }

    fn receive(&mut self, connection: &mut Connection) {
        let Some(output) = self.gauge.host.node.output.remove(&connection.slot) else { return };
        if let Some(id) = created_id(&output) {
            self.consul_ids[1] = id.into();
        }

        let mut reply = Vec::new();
        connection.has_gap = connection.has_gap
            || connection.client.receive(&output, &mut reply, &mut Vec::new()).is_err()
            || output.len() >= OUTPUT_BYTES_MAX;
        if !reply.is_empty() {
            self.exchange(connection, reply);
        }
    }

    fn disconnect(&mut self) {
        for slot in FIRST_SLOT..self.next_slot {
            if self.gauge.host.node.is_open(slot) {
                self.gauge.play_event(Event::Close { slot });
            }
        }
        self.gauge.play_event(Event::Run { millis: SETTLE_MILLIS });
    }

    fn reimport(&mut self) {
        self.gauge.host.node.output_bytes_max = SNAPSHOT_BYTES_MAX;
        if let Some(snapshot) = self.request_snapshot("GET", &[]) {
            self.request_snapshot("PUT", &snapshot);
        }
        self.gauge.host.node.output_bytes_max = OUTPUT_BYTES_MAX;
    }

    /// Returns the body of the response, or `None` if the execution has ended.
    fn request_snapshot(&mut self, method: &str, body: &[u8]) -> Option<Vec<u8>> {
        let head = format!(
            "{method} /v1/snapshot HTTP/1.1\r\nHost: localhost\r\nX-Consul-Token: {TOKEN}\r\n\
             Content-Length: {}\r\n\r\n",
            body.len()
        );
        let slot = self.open_slot(Protocol::Consul, false);
        self.gauge.cost.requests += 1;
        self.send(slot, [head.as_bytes(), body].concat());

        // The node pauses between the steps of a large scan while the other client writes.
        let mut reader = ResponseReader::default();
        let mut response = Vec::new();
        for _ in 0..IDLE_MILLIS / SETTLE_MILLIS {
            self.gauge.play_event(Event::Run { millis: SETTLE_MILLIS });
            if self.has_ended() {
                return None;
            }

            let output = self.gauge.host.node.output.remove(&slot).unwrap_or_default();
            let is_malformed = reader.read(&output, &mut response).is_err();
            if is_malformed || reader.counts.accepted + reader.counts.rejected > 0 {
                break;
            }
        }

        let is_accepted = reader.counts.accepted == 1;
        let refusals = ["the cluster has no disk space", "the snapshot does not fit"];
        let is_too_large =
            method == "PUT" && refusals.iter().any(|text| response.starts_with(text.as_bytes()));
        assert!(
            is_accepted || is_too_large,
            "{method} /v1/snapshot has failed: {}",
            sample(&response)
        );
        Some(response)
    }
}

/// Makes the kernel end this process after `time` of further CPU time. Nothing else can end a turn.
fn set_cpu_alarm(time: Duration) {
    let it_value =
        libc::timeval { tv_sec: time.as_secs() as _, tv_usec: time.subsec_micros() as _ };
    let timer = libc::itimerval { it_interval: libc::timeval { tv_sec: 0, tv_usec: 0 }, it_value };
    // SAFETY: the first pointer refers to a live value, and the second may be null.
    unsafe { libc::setitimer(libc::ITIMER_PROF, &raw const timer, std::ptr::null_mut()) };
}

/// Returns the start of a request as text. It omits the middle of very long words.
fn sample(request: &[u8]) -> String {
    let is_in_word = |byte: &u8| byte.is_ascii_alphanumeric() || b"%\\\x01".contains(byte);
    let mut text = String::new();
    for word in request.chunk_by(|a, b| is_in_word(a) && is_in_word(b)) {
        if word.len() > SAMPLE_CHARS_MAX {
            text.extend(word[..SAMPLE_RUN_MAX].iter().map(to_printable));
            text += &format!("<{} bytes>", word.len());
            text.extend(word[word.len() - SAMPLE_RUN_MAX..].iter().map(to_printable));
        } else {
            text.extend(word.iter().map(to_printable));
        }
        if text.len() > SAMPLE_CHARS_MAX {
            break;
        }
    }
    text
}
