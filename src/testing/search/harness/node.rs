//! A single-voter node with all stages and the password worker in one thread. It measures the time
//! and memory of each turn.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use quorate_api::level::ADVERTISED_LEVEL;
use quorate_base::ports::{self, CloseReason, Datagrams, NetEvent};
use quorate_base::{ConnId, Identity, Nanos, Origin};
use quorate_etcd::door::JobQueue;
use quorate_kv::Kv;
use quorate_pipeline::edge::{Edge, EdgeChannels};
use quorate_pipeline::layout::Stage;
use quorate_pipeline::message::{EdgeIn, EdgeOut, Proposals};
use quorate_pipeline::node::CoreStages;
use quorate_pipeline::stages::LastTurns;
use quorate_tables::{Envelope, RealmId};

use crate::fixture::{self, Protocol, Setup};
use crate::ports::MemoryPorts;
use crate::{builder, heap};

/// The maximum number of bytes that the edge receives in one round. They arrive in chunks of up to
/// `BUFFER_BYTES`.
pub const ROUND_BYTES: usize = 64 << 10;
const BUFFER_BYTES: usize = 8 << 10;
/// The minimum number of bytes that an event counts against `ROUND_BYTES`.
const EVENT_BYTES: usize = 512;
const ROUNDS_MAX: usize = 1_000_000;
/// The virtual time that one round takes.
const ROUND_DURATION: Nanos = Nanos(100_000);
/// The virtual time that one job of the password worker takes.
const JOB_DURATION: Nanos = Nanos(50_000_000);
/// The `ConnId::generation` that marks connections which the node itself has opened.
const OUTBOUND_GENERATION: u32 = u32::MAX;

const STAGES: [(Stage, &str); 6] = [
    (Stage::Edge, "edge"),
    (Stage::Order, "order"),
    (Stage::Wal, "store"),
    (Stage::Peer, "peer"),
    (Stage::Checkpoint, "storage"),
    (Stage::Apply, "apply"),
];

/// The names of the jobs that serve no request. `Host` runs them.
const HARNESS_JOBS: [&str; 4] = [PROBES_JOB, STARTUP_JOB, BACKUP_JOB, RESTORE_JOB];
pub(crate) const PROBES_JOB: &str = "probes";
pub(crate) const STARTUP_JOB: &str = "startup";
pub(crate) const BACKUP_JOB: &str = "backup";
pub(crate) const RESTORE_JOB: &str = "restore";

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// A client connects. An anonymous client has a remote address and no certificate.
    Connect { slot: u32, protocol: Protocol, is_anonymous: bool },
    /// Bytes arrive from a client.
    Bytes { slot: u32, bytes: Vec<u8> },
    /// A DNS query arrives over UDP.
    Datagram(Vec<u8>),
    /// The client stops reading.
    Stall { slot: u32 },
    /// The client disconnects.
    Close { slot: u32 },
    /// The node runs for `millis` of virtual time, and then until it is idle.
    Run { millis: u32 },
}

/// Anonymous clients share 255 addresses. Only slot 0 has one of its own.
fn remote_address(slot: u32) -> SocketAddr {
    let host = slot.checked_sub(1).map_or(0, |number| 1 + number % 255);
    SocketAddr::from(([192, 0, 2, host as u8], 9))
}

/// Reads one of the kernel's CPU clocks.
pub fn cpu_time(clock: libc::clockid_t) -> Duration {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the pointer refers to a live `timespec`, and the call writes nothing else.
    assert_eq!(
        unsafe { libc::clock_gettime(clock, &raw mut time) },
        0,
        "the kernel has no CPU clock"
    );
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

/// The measurements of one turn of a stage, or of one job of the password worker. A turn includes
/// the delivery of its I/O events.
#[derive(Clone, Copy, Debug, Default)]
pub struct Turn {
    pub stage: &'static str,
    pub cpu_time: Duration,
    /// The work that the stage counted, in the unit of `quorate_base::work`.
    pub work: usize,
    /// The node's peak allocation during the turn, in bytes, excluding its initial state.
    pub peak_bytes: usize,
    /// The sum of the turn's allocations, including those that it has freed again.
    pub allocated_bytes: usize,
    /// Whether committed writes were waiting for the apply stage when the turn began.
    pub has_backlog: bool,
}

impl Turn {
    /// Whether the turn holds an event loop. Other work runs on a thread of its own.
    pub fn is_on_loop(&self) -> bool {
        STAGES.iter().any(|(_, name)| *name == self.stage)
    }

    /// Whether the node should charge a client for this turn.
    pub fn is_chargeable(&self) -> bool {
        let is_worker = !self.is_on_loop() && !HARNESS_JOBS.contains(&self.stage);
        is_worker || matches!(self.stage, "edge" | "apply")
    }
}

impl std::fmt::Display for Turn {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let budgets = self.work as f64 / quorate_base::work::TURN_BUDGET as f64;
        write!(
            f,
            "{} turn of {:.1} ms, counted as {budgets:.2} budgets",
            self.stage,
            self.cpu_time.as_secs_f64() * 1e3
        )
    }
}

pub struct Node {
    /// Whether the node was set up with access control.
    pub has_auth: bool,
    pub(crate) core: CoreStages,
    edge: Edge,
    passwords: Arc<JobQueue>,
    /// When the password worker finishes its current job.
    job_ends_at: Option<Nanos>,
    pub ports: MemoryPorts,
    /// The channels of a second edge, on which the harness submits its own commands.
    pub(crate) channels: EdgeChannels,
    submitted_commands: u64,
    completed_commands: u64,
    conn_generation: u32,
    pub(crate) allocated_bytes: isize,
    /// The last reading of the thread's CPU clock, or `None` if turns are not timed.
    last_cpu_time: Option<Duration>,
    pub(crate) stalled_conns: BTreeSet<ConnId>,
    /// Events not yet delivered to the edge, each with the number of its bytes delivered so far.
    pub(crate) input: VecDeque<(Event, usize)>,
    /// The first `output_bytes_max` bytes that the node has sent on each connection, by slot. The
    /// rest is dropped, because most clients need only handshake responses and new ids.
    pub output: BTreeMap<u32, Vec<u8>>,
    pub output_bytes_max: usize,
}

impl Node {
    pub fn new(setup: Setup) -> Node {
        Node::with_edge(setup, |_, origin, passwords, channels| {
            // This node drops the probes of health checks, so a probe never returns a result.
            fixture::build_edge(origin, setup.has_auth, drop, passwords, channels)
        })
    }

    pub(crate) fn with_edge(
        setup: Setup,
        edge: impl FnOnce(&CoreStages, Origin, Arc<JobQueue>, EdgeChannels) -> Edge,
    ) -> Node {
        let mut ports = MemoryPorts::default();
        ports.now = Nanos::from_millis(1000);
        let (core, channels) = fixture::build_core(setup, ports.now, &mut ports);

        let mut node = Node::from_stages(setup, ports, core, channels, edge);
        node.write_initial_state(setup);
        node.allocated_bytes = 0;
        node
    }

    pub(crate) fn from_stages(
        setup: Setup,
        ports: MemoryPorts,
        core: CoreStages,
        [edge_channels, channels]: [EdgeChannels; 2],
        edge: impl FnOnce(&CoreStages, Origin, Arc<JobQueue>, EdgeChannels) -> Edge,
    ) -> Node {
        let passwords = builder::password_queue();
        let mut node = Node {
            edge: edge(&core, builder::origin(&core, 0), passwords.clone(), edge_channels),
            has_auth: setup.has_auth,
            core,
            passwords,
            job_ends_at: None,
            ports,
            channels,
            submitted_commands: 0,
            completed_commands: 0,
            conn_generation: 1,
            allocated_bytes: 0,
            last_cpu_time: (!setup.is_quick).then_some(Duration::ZERO),
            stalled_conns: BTreeSet::new(),
            input: VecDeque::new(),
            output: BTreeMap::new(),
            output_bytes_max: BUFFER_BYTES,
        };
        node.core.apply.set_abandoned_reads(vec![node.edge.abandoned_reads()]);
        node
    }

    pub(crate) fn write_initial_state(&mut self, setup: Setup) {
        self.run_until("reach the newest feature level", |node| {
            node.core.order.level() == ADVERTISED_LEVEL
        });
        self.commit(Kv::ID, &fixture::setup_commands(setup.has_auth));
        if let Some((protocol, count)) = setup.keys {
            crate::keys::write(self, protocol, count, setup.value_bytes);
        }
        self.output.clear();
        self.conn_generation += 1;
    }

    /// The work that the node has charged so far, in the unit of `quorate_base::work`. The searches
    /// read all charges through this function.
    fn charged_work(&self) -> usize {
        self.edge.total_work() + self.core.apply.total_work()
    }

    /// The number of reads and writes that the edge has completed.
    pub fn completed_operations(&self) -> usize {
        let counters = self.edge.counters();
        (counters.reads.read() + counters.writes.read()) as usize
    }

    /// The size of the state, in records and in bytes.
    pub fn state_size(&self) -> (u64, u64) {
        let size = self.core.apply.machine().size();
        (size.records, size.bytes)
    }

    /// The bytes that the node has allocated, excluding its initial state.
    pub fn allocated(&self) -> usize {
        self.allocated_bytes.max(0) as usize
    }

    /// Whether there are committed writes that the apply stage has not applied yet.
    pub fn has_backlog(&self) -> bool {
        self.core.apply.applied() < self.core.order.replica().commit()
    }

    pub fn is_open(&self, slot: u32) -> bool {
        self.edge.has_connection(self.conn(slot))
    }

    /// Runs the stages if `event` is `Event::Run`, and otherwise queues it for the next run. A run
    /// calls `should_continue` after each turn, and ends early if that returns false.
    pub fn play(&mut self, event: Event, mut should_continue: impl FnMut(Turn) -> bool) {
        match event {
            Event::Run { millis } => {
                self.run(Nanos::from_millis(millis.into()), &mut should_continue)
            }
            _ => self.input.push_back((event, 0)),
        }
    }

    /// Plays the events, and runs until the node is idle.
    pub(crate) fn play_all(&mut self, events: impl IntoIterator<Item = Event>) {
        events
            .into_iter()
            .chain([Event::Run { millis: 0 }])
            .for_each(|event| self.play(event, |_| true));
    }

    /// Submits one command to `realm` for each pair of kind and payload, and runs until they are
    /// applied. Panics if they never are.
    pub(crate) fn commit(&mut self, realm: RealmId, payloads: &[(u8, Vec<u8>)]) {
        let origin = builder::origin(&self.core, 1);
        let first_sequence = self.submitted_commands + 1;
        let mut commands = Vec::new();
        for (sequence, (kind, payload)) in (first_sequence..).zip(payloads) {
            let envelope = Envelope { realm, kind: *kind, origin, sequence, ..Envelope::default() };
            envelope.write(payload, &mut commands);
            self.submitted_commands = sequence;
        }
        let count = payloads.len() as u32;
        self.channels.to_order.send(EdgeIn::Proposals(Proposals {
            origin,
            first_sequence,
            count,
            commands,
        }));
        self.run_until("apply a write", |node| node.completed_commands == node.submitted_commands);
    }

    fn run_until(&mut self, goal: &str, is_reached: impl Fn(&Node) -> bool) {
        let has_succeeded = (0..200).any(|millis| {
            self.play(Event::Run { millis }, |_| true);
            is_reached(self)
        });
        assert!(has_succeeded, "the node does not {goal}: {}", self.core.describe_progress());
    }

    fn conn(&self, slot: u32) -> ConnId {
        ConnId { slot, generation: self.conn_generation }
    }

    /// Runs rounds until `duration` of virtual time has passed and all stages are idle.
    fn run(&mut self, duration: Nanos, should_continue: &mut dyn FnMut(Turn) -> bool) {
        let end = self.ports.now.plus(duration);
        let has_ended = (0..ROUNDS_MAX).any(|_| !self.advance(end, should_continue));
        assert!(has_ended, "the node never becomes idle: {}", self.core.describe_progress());
    }

    /// Runs one round, and sets the clock to the time of the next. Returns false if the stages are
    /// idle until `end`, or if `should_continue` has ended the run.
    pub(crate) fn advance(
        &mut self,
        end: Nanos,
        should_continue: &mut dyn FnMut(Turn) -> bool,
    ) -> bool {
        self.ports.now = self.ports.now.plus(ROUND_DURATION);
        let Some(next_round_at) = self.round(should_continue) else { return false };

        let is_idle = self.job_ends_at.is_none()
            && next_round_at > end.max(self.ports.now.plus(ROUND_DURATION));
        self.ports.now = self.ports.now.max(if is_idle { end } else { next_round_at });
        !is_idle
    }

    /// Gives each stage one turn. Returns the time at which the next round is due, or `None` if
    /// `should_continue` has ended the run.
    fn round(&mut self, should_continue: &mut dyn FnMut(Turn) -> bool) -> Option<Nanos> {
        let now = self.ports.now;
        let events = self.next_events();
        let stalled_count = self.hold_stalled_sends();
        let mut merged_turn = ports::Turn::IDLE;
        self.cpu_time_since_last_call();
        if self.job_ends_at.take_if(|end| *end <= now).is_some() && self.passwords.has_tasks() {
            should_continue(self.measure("passwords", |node| _ = node.passwords.run_next_job()))
                .then_some(())?;
            self.core.last_turns = LastTurns::default();
        }
        for (stage, name) in STAGES {
            let turn = self.measure(name, |node| {
                merged_turn = merged_turn.merge(node.turn(stage, &events, stalled_count))
            });
            should_continue(turn).then_some(())?;
        }
        if let Some(error) = self.core.order.halt_reason() {
            panic!("the node halted: {error}");
        }
        if self.passwords.has_tasks() {
            merged_turn.deadline =
                merged_turn.deadline.min(*self.job_ends_at.get_or_insert(now.plus(JOB_DURATION)));
        }
        let is_busy = merged_turn.has_more_work
            || self.edge.has_work()
            || self.core.checkpoint.has_work()
            || self.core.order.has_pending_messages()
            || !(self.ports.completions.is_empty() && self.ports.dials.is_empty())
            || self.ports.sends.iter().any(|(conn, _)| !self.stalled_conns.contains(conn))
            || self.input.iter().any(|(event, _)| !self.is_paused(event));
        Some(if is_busy { now } else { merged_turn.deadline })
    }

    /// Returns the CPU time since the previous call, or zero if turns are not timed.
    fn cpu_time_since_last_call(&mut self) -> Duration {
        let Some(last_reading) = &mut self.last_cpu_time else { return Duration::ZERO };
        let now = cpu_time(libc::CLOCK_THREAD_CPUTIME_ID);
        now.saturating_sub(std::mem::replace(last_reading, now))
    }

    /// Measures work that the node does between two rounds.
    pub(crate) fn measure_job(&mut self, name: &'static str, f: impl FnOnce(&mut Node)) -> Turn {
        self.cpu_time_since_last_call();
        self.measure(name, f)
    }

    fn measure(&mut self, stage: &'static str, f: impl FnOnce(&mut Node)) -> Turn {
        let work_before = self.charged_work();
        let has_backlog = self.has_backlog();
        heap::set_base(self.allocated_bytes);
        let ((), growth) = heap::measure(|| f(self));
        let peak_bytes = (self.allocated_bytes + growth.peak_bytes).max(0) as usize;
        self.allocated_bytes += growth.net_bytes;
        Turn {
            stage,
            cpu_time: self.cpu_time_since_last_call(),
            work: self.charged_work() - work_before,
            peak_bytes,
            allocated_bytes: growth.total_bytes,
            has_backlog,
        }
    }

    fn turn(&mut self, stage: Stage, events: &[Event], stalled_count: usize) -> ports::Turn {
        let now = self.ports.now;
        match stage {
            Stage::Edge => {
                self.complete_sends(stalled_count);
                events.iter().for_each(|event| self.deliver(event));
                while let Some(message) = self
                    .channels
                    .from_apply
                    .try_recv()
                    .or_else(|| self.channels.from_order.try_recv())
                {
                    if let EdgeOut::Outcomes(outcomes) = message {
                        self.completed_commands += outcomes.items.len() as u64;
                    }
                }
            }
            Stage::Wal => {
                for event in std::mem::take(&mut self.ports.completions) {
                    self.core.stages(None).on_disk(now, event, &mut self.ports);
                }
            }
            Stage::Peer => {
                for (token, _) in std::mem::take(&mut self.ports.dials) {
                    let conn = ConnId { slot: token as u32, generation: OUTBOUND_GENERATION };
                    self.on_net(NetEvent::Dialled { token, conn, identity: None });
                }
            }
            Stage::Order | Stage::Checkpoint | Stage::Apply => {}
        }
        self.core.stages(Some(&mut self.edge)).retain(&[stage]).run_round(now, &mut self.ports)
    }

    fn is_paused(&self, event: &Event) -> bool {
        let Event::Bytes { slot, .. } = event else { return false };
        self.ports.paused_conns.get(&self.conn(*slot)) == Some(&true)
    }

    /// Takes up to about `ROUND_BYTES` of queued input for the next round. Bytes for paused
    /// connections stay in the queue.
    fn next_events(&mut self) -> Vec<Event> {
        let mut events = Vec::new();
        let mut remaining_bytes = ROUND_BYTES;
        let mut index = 0;
        while remaining_bytes > 0 && index < self.input.len() {
            if self.is_paused(&self.input[index].0) {
                index += 1;
                continue;
            }
            if let (Event::Bytes { slot, bytes }, offset) = &mut self.input[index] {
                let chunk = &bytes[*offset..bytes.len().min(*offset + BUFFER_BYTES)];
                events.push(Event::Bytes { slot: *slot, bytes: chunk.into() });
                remaining_bytes = remaining_bytes.saturating_sub(chunk.len().max(EVENT_BYTES));
                *offset += chunk.len();
                if *offset == bytes.len() {
                    self.input.remove(index);
                }
            } else {
                events.extend(self.input.remove(index).map(|(event, _)| event));
                remaining_bytes = remaining_bytes.saturating_sub(EVENT_BYTES);
            }
        }
        events
    }

    fn deliver(&mut self, event: &Event) {
        let local_address = SocketAddr::from(([127, 0, 0, 1], 9));
        let mut datagrams = Datagrams::default();
        let event = match *event {
            Event::Connect { slot, protocol, is_anonymous } => {
                let identity =
                    Identity { subject: format!("CN={}", fixture::USER), ..Identity::default() };
                let (from, identity) = match is_anonymous {
                    true => (remote_address(slot), None),
                    false => (local_address, Some(identity.into())),
                };
                NetEvent::Accepted {
                    conn: self.conn(slot),
                    listener: protocol.listener(),
                    from,
                    identity,
                }
            }
            Event::Bytes { slot, ref bytes } => NetEvent::Bytes { conn: self.conn(slot), bytes },
            Event::Stall { slot } => {
                self.stalled_conns.insert(self.conn(slot));
                return;
            }
            Event::Close { slot } => {
                NetEvent::Closed { conn: self.conn(slot), reason: CloseReason::Closed }
            }
            Event::Datagram(ref bytes) => {
                datagrams.push(local_address, |out| out.extend_from_slice(bytes));
                NetEvent::Datagrams { listener: Protocol::Dns.listener(), datagrams: &datagrams }
            }
            Event::Run { .. } => unreachable!("runs are not queued"),
        };
        self.on_net(event);
    }

    pub(crate) fn on_net(&mut self, event: NetEvent<'_>) {
        self.core.stages(Some(&mut self.edge)).on_net(self.ports.now, event, &mut self.ports);
    }

    /// Moves the sends to stalled clients to the front of the list, and returns their number. This
    /// is no work of the node, so it happens outside the measured turns.
    fn hold_stalled_sends(&mut self) -> usize {
        let Node { ports, stalled_conns, edge, .. } = self;
        let is_stalled = |conn: &ConnId| stalled_conns.contains(conn) && edge.has_connection(*conn);
        ports.sends.sort_by_key(|(conn, _)| !is_stalled(conn));
        ports.sends.partition_point(|(conn, _)| is_stalled(conn))
    }

    fn complete_sends(&mut self, stalled_count: usize) {
        for (conn, mut buffer) in self.ports.sends.split_off(stalled_count) {
            if conn.generation != OUTBOUND_GENERATION {
                heap::exclude(|| self.keep_output(conn.slot, &buffer));
            }
            buffer.clear();
            self.on_net(NetEvent::Sent { conn, buffer });
        }
    }

    fn keep_output(&mut self, slot: u32, bytes: &[u8]) {
        let output = self.output.entry(slot).or_default();
        let free_bytes = self.output_bytes_max.saturating_sub(output.len());
        output.extend_from_slice(&bytes[..bytes.len().min(free_bytes)]);
    }
}
