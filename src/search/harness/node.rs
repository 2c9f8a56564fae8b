//! The stages and the password worker of a single voter. The node measures the time and the memory of each turn.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use quorate_base::ports::{self, Datagrams, Ended, Listener, NetEvent};
use quorate_base::{ConnId, Identity, Nanos, Origin};
use quorate_doors::etcd::Passwords;
use quorate_pipeline::edge::{Edge, Lanes};
use quorate_pipeline::layout::Stage;
use quorate_pipeline::node::Core;
use quorate_pipeline::parcel::{EdgeIn, EdgeOut, Intake};
use quorate_pipeline::stages::LastTurns;
use quorate_realms::machine::NEWEST;
use quorate_state::{Envelope, RealmId};

use crate::fixture::{self, Protocol, Setup};
use crate::heap;
use crate::ports::MemoryPorts;

/// The bytes that arrive between two turns of the edge, and the size of one receive buffer.
pub const ROUND_BYTES: usize = 64 << 10;
const BUFFER_BYTES: usize = 8 << 10;
/// The bytes of a round that an event without content takes up.
const EVENT_BYTES: usize = 512;
const ROUNDS_MAX: usize = 1_000_000;
/// The virtual time that one round takes.
const ROUND: Nanos = Nanos(100_000);
/// The virtual time that one job of the password worker takes.
const JOB: Nanos = Nanos(50_000_000);
/// The generation of the connections that the node has dialled.
const DIALLED: u32 = u32::MAX;

const STAGES: [(Stage, &str); 5] = [
    (Stage::Edge, "edge"),
    (Stage::Order, "order"),
    (Stage::Store, "store"),
    (Stage::Peer, "peer"),
    (Stage::Apply, "apply"),
];

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// A stranger has a remote address and no certificate.
    Connect {
        slot: u32,
        protocol: Protocol,
        is_stranger: bool,
    },
    ConnectPeer {
        slot: u32,
    },
    Bytes {
        slot: u32,
        bytes: Vec<u8>,
    },
    Datagram(Vec<u8>),
    /// The client stops reading.
    Stall {
        slot: u32,
    },
    Close {
        slot: u32,
    },
    /// The node runs for this much virtual time, and then until it is idle.
    Run {
        millis: u32,
    },
}

/// Reads one of the kernel's CPU clocks.
pub fn cpu_time(clock: libc::clockid_t) -> Duration {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the pointer refers to a live `timespec`, and the call writes nothing else.
    assert_eq!(unsafe { libc::clock_gettime(clock, &raw mut time) }, 0, "the kernel has no CPU clock");
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

/// One turn of a stage, including the events before it, or one job of a worker.
#[derive(Clone, Copy, Debug, Default)]
pub struct Turn {
    pub stage: &'static str,
    pub cpu: Duration,
    /// The work that the stage counted, in the unit of `quorate_base::work`.
    pub work: usize,
    /// The most bytes that the node had allocated during the turn, beyond those of its initial state.
    pub peak: usize,
    /// Whether committed writes were waiting for the apply stage when the turn began.
    pub has_backlog: bool,
}

impl std::fmt::Display for Turn {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let budgets = self.work as f64 / quorate_base::work::TURN as f64;
        write!(
            f,
            "{} turn of {:.1} ms, counted as {budgets:.2} budgets",
            self.stage,
            self.cpu.as_secs_f64() * 1e3
        )
    }
}

pub struct Node {
    pub(crate) core: Core,
    edge: Edge,
    passwords: Arc<Passwords>,
    /// When the password worker finishes its current job.
    job_ends: Option<Nanos>,
    pub(crate) ports: MemoryPorts,
    /// A second edge lane, on which the harness submits commands of its own.
    pub(crate) lanes: Lanes,
    origin: Origin,
    submitted: u64,
    answered: u64,
    generation: u32,
    allocated: isize,
    /// The last reading of the CPU clock, if turns are timed.
    clock: Option<Duration>,
    pub(crate) stalled: BTreeSet<ConnId>,
    /// Events that the edge has not received, each with the number of its bytes that it has.
    input: VecDeque<(Event, usize)>,
    /// The beginning of each connection's output. Clients need only greetings and new ids.
    pub output: BTreeMap<u32, Vec<u8>>,
}

impl Node {
    pub fn new(setup: Setup) -> Node {
        Node::with_edge(setup, |_, origin, passwords, lanes| {
            fixture::edge(origin, setup.is_guarded, passwords, lanes)
        })
    }

    pub(crate) fn with_edge(
        setup: Setup,
        edge: impl FnOnce(&Core, Origin, Arc<Passwords>, Lanes) -> Edge,
    ) -> Node {
        let mut ports = MemoryPorts::default();
        ports.now = Nanos::from_millis(1000);
        let (core, [front, lanes]) = fixture::core(setup, ports.now, &mut ports);
        let [first, origin] =
            [0, 1].map(|lane| Origin::new(fixture::ME.id, lane, core.order.replica().boot()));
        let passwords = Arc::new(Passwords::new(fixture::PASSWORD_COST, 1));
        let mut node = Node {
            edge: edge(&core, first, passwords.clone(), front),
            core,
            passwords,
            job_ends: None,
            ports,
            lanes,
            origin,
            submitted: 0,
            answered: 0,
            generation: 1,
            allocated: 0,
            clock: (!setup.is_quick).then_some(Duration::ZERO),
            stalled: BTreeSet::new(),
            input: VecDeque::new(),
            output: BTreeMap::new(),
        };
        node.core.apply.skip_reads(vec![node.edge.abandoned()]);
        node.run_until("reach the newest feature level", |node| node.core.order.level() == NEWEST);
        node.commit(RealmId::Kv, &fixture::commands(setup.is_guarded));
        if let Some((protocol, count)) = setup.keys {
            crate::keys::write(&mut node, protocol, count, setup.value_bytes);
        }
        node.output.clear();
        node.generation += 1;
        node.allocated = 0;
        node
    }

    /// The records and the bytes of the state.
    pub fn stored(&self) -> (u64, u64) {
        self.core.apply.machine().size()
    }

    /// The bytes that the node has allocated beyond those of its initial state.
    pub fn allocated(&self) -> usize {
        self.allocated.max(0) as usize
    }

    pub fn sent_bytes(&self) -> usize {
        self.ports.sent_bytes
    }

    pub fn logged_bytes(&self) -> usize {
        self.ports.logged_bytes
    }

    /// Whether committed writes wait for the apply stage.
    pub fn has_backlog(&self) -> bool {
        self.core.apply.applied() < self.core.order.replica().commit()
    }

    pub fn is_open(&self, slot: u32) -> bool {
        self.edge.has(self.conn(slot))
    }

    /// Queues a network event, or runs the stages. A run ends early when `may_continue`, which sees each turn, returns false.
    pub fn play(&mut self, event: Event, mut may_continue: impl FnMut(Turn) -> bool) {
        match event {
            Event::Run { millis } => self.run(Nanos::from_millis(millis.into()), &mut may_continue),
            _ => self.input.push_back((event, 0)),
        }
    }

    /// Plays the events, and runs until the node is idle.
    pub(crate) fn play_all(&mut self, events: impl IntoIterator<Item = Event>) {
        events.into_iter().chain([Event::Run { millis: 0 }]).for_each(|event| self.play(event, |_| true));
    }

    /// Submits commands, given by kind and payload. Panics unless the node applies them.
    pub(crate) fn commit(&mut self, realm: RealmId, all: &[(u8, Vec<u8>)]) {
        let (origin, first, mut commands) = (self.origin, self.submitted + 1, Vec::new());
        for (sequence, (kind, payload)) in (first..).zip(all) {
            let envelope =
                Envelope { realm: realm as u8, kind: *kind, origin, sequence, ..Envelope::default() };
            envelope.write(payload, &mut commands);
            self.submitted = sequence;
        }
        self.lanes.to_order.send(EdgeIn::Intake(Intake { origin, first, count: all.len() as u32, commands }));
        self.run_until("apply a write", |node| node.answered == node.submitted);
    }

    fn run_until(&mut self, goal: &str, is_reached: impl Fn(&Node) -> bool) {
        let has_succeeded = (0..200).any(|millis| {
            self.play(Event::Run { millis }, |_| true);
            is_reached(self)
        });
        assert!(has_succeeded, "the node does not {goal}: {}", self.core.doing());
    }

    fn conn(&self, slot: u32) -> ConnId {
        ConnId { slot, generation: self.generation }
    }

    /// Runs rounds until the time has passed and all stages are idle.
    fn run(&mut self, span: Nanos, may_continue: &mut dyn FnMut(Turn) -> bool) {
        let end = self.ports.now.plus(span);
        for _ in 0..ROUNDS_MAX {
            self.ports.now = self.ports.now.plus(ROUND);
            let Some(next) = self.round(may_continue) else { return };
            if self.job_ends.is_none() && next > end.max(self.ports.now.plus(ROUND)) {
                self.ports.now = self.ports.now.max(end);
                return;
            }
            self.ports.now = self.ports.now.max(next);
        }
        panic!("the node never becomes idle: {}", self.core.doing());
    }

    /// Returns the time at which the next round is due, or `None` if the run must end.
    fn round(&mut self, may_continue: &mut dyn FnMut(Turn) -> bool) -> Option<Nanos> {
        let (now, events, mut next) = (self.ports.now, self.next_events(), ports::Turn::IDLE);
        self.lap();
        if self.job_ends.take_if(|end| *end <= now).is_some() && self.passwords.has_tasks() {
            may_continue(self.measure("passwords", |node| _ = node.passwords.work())).then_some(())?;
            self.core.last_turns = LastTurns::default();
        }
        for (stage, name) in STAGES {
            let turn = self.measure(name, |node| next = next.and(node.turn(stage, &events)));
            may_continue(turn).then_some(())?;
        }
        if let Some(why) = self.core.order.halted() {
            panic!("the node halted: {why}");
        }
        if self.passwords.has_tasks() {
            next.deadline = next.deadline.min(*self.job_ends.get_or_insert(now.plus(JOB)));
        }
        let is_busy = next.again
            || self.edge.has_news()
            || self.core.order.pending()
            || !(self.ports.completions.is_empty() && self.ports.dials.is_empty())
            || self.ports.sends.iter().any(|(conn, _)| !self.stalled.contains(conn))
            || self.input.iter().any(|(event, _)| !self.is_paused(event));
        Some(if is_busy { now } else { next.deadline })
    }

    /// Returns the CPU time since the last call.
    fn lap(&mut self) -> Duration {
        let Some(last) = &mut self.clock else { return Duration::ZERO };
        let now = cpu_time(libc::CLOCK_THREAD_CPUTIME_ID);
        now.saturating_sub(std::mem::replace(last, now))
    }

    fn measure(&mut self, stage: &'static str, f: impl FnOnce(&mut Node)) -> Turn {
        let work = |node: &Node| node.edge.work() + node.core.apply.work();
        let (before, has_backlog) = (work(self), self.has_backlog());
        let ((), growth) = heap::count(|| f(self));
        let peak = (self.allocated + growth.peak).max(0) as usize;
        self.allocated += growth.net;
        Turn { stage, cpu: self.lap(), work: work(self) - before, peak, has_backlog }
    }

    fn turn(&mut self, stage: Stage, events: &[Event]) -> ports::Turn {
        let now = self.ports.now;
        match stage {
            Stage::Edge => {
                self.complete_sends();
                events.iter().for_each(|event| self.deliver(event));
                while let Some(parcel) = self.lanes.from_apply.take().or_else(|| self.lanes.from_order.take())
                {
                    if let EdgeOut::Outcomes(outcomes) = parcel {
                        self.answered += outcomes.items.len() as u64;
                    }
                }
            }
            Stage::Store => {
                for event in std::mem::take(&mut self.ports.completions) {
                    self.core.store.on_disk(now, event, &mut self.ports);
                }
            }
            Stage::Peer => {
                for (token, _) in std::mem::take(&mut self.ports.dials) {
                    let conn = ConnId { slot: token as u32, generation: DIALLED };
                    self.on_net(NetEvent::Dialled { token, conn, by: None });
                }
            }
            Stage::Order | Stage::Apply => {}
        }
        self.core.stages(Some(&mut self.edge)).of(&[stage]).round(now, &mut self.ports)
    }

    fn is_paused(&self, event: &Event) -> bool {
        matches!(event, Event::Bytes { slot, .. } if self.ports.paused.get(&self.conn(*slot)) == Some(&true))
    }

    /// Takes one round's share of the input. Bytes for paused connections stay in the queue.
    fn next_events(&mut self) -> Vec<Event> {
        let (mut events, mut left, mut at) = (Vec::new(), ROUND_BYTES, 0);
        while left > 0 && at < self.input.len() {
            if self.is_paused(&self.input[at].0) {
                at += 1;
                continue;
            }
            if let (Event::Bytes { slot, bytes }, done) = &mut self.input[at] {
                let piece = &bytes[*done..bytes.len().min(*done + BUFFER_BYTES)];
                events.push(Event::Bytes { slot: *slot, bytes: piece.into() });
                left = left.saturating_sub(piece.len().max(EVENT_BYTES));
                *done += piece.len();
                if *done == bytes.len() {
                    self.input.remove(at);
                }
            } else {
                events.extend(self.input.remove(at).map(|(event, _)| event));
                left = left.saturating_sub(EVENT_BYTES);
            }
        }
        events
    }

    fn deliver(&mut self, event: &Event) {
        let (local, mut datagrams) = (SocketAddr::from(([127, 0, 0, 1], 9)), Datagrams::default());
        let event = match *event {
            Event::Connect { slot, protocol, is_stranger } => {
                let identity = Identity { subject: format!("CN={}", fixture::USER), ..Identity::default() };
                let (from, by) = match is_stranger {
                    true => (SocketAddr::from(([192, 0, 2, slot as u8], 9)), None),
                    false => (local, Some(identity.into())),
                };
                NetEvent::Accepted { conn: self.conn(slot), at: protocol.listener(), from, by }
            }
            Event::ConnectPeer { slot } => {
                NetEvent::Accepted { conn: self.conn(slot), at: Listener::PEERS, from: local, by: None }
            }
            Event::Bytes { slot, ref bytes } => NetEvent::Bytes { conn: self.conn(slot), bytes },
            Event::Stall { slot } => {
                self.stalled.insert(self.conn(slot));
                return;
            }
            Event::Close { slot } => NetEvent::Ended { conn: self.conn(slot), why: Ended::Closed },
            Event::Datagram(ref bytes) => {
                datagrams.push(local, |out| out.extend_from_slice(bytes));
                NetEvent::Datagrams { at: Protocol::Dns.listener(), all: &datagrams }
            }
            Event::Run { .. } => unreachable!("runs are not queued"),
        };
        self.on_net(event);
    }

    pub(crate) fn on_net(&mut self, event: NetEvent<'_>) {
        self.core.stages(Some(&mut self.edge)).on_net(self.ports.now, event, &mut self.ports);
    }

    fn complete_sends(&mut self) {
        for (conn, mut buffer) in std::mem::take(&mut self.ports.sends) {
            if self.stalled.contains(&conn) && self.edge.has(conn) {
                self.ports.sends.push((conn, buffer));
                continue;
            }
            heap::exclude(|| {
                let kept = self.output.entry(conn.slot).or_default();
                kept.extend_from_slice(&buffer[..buffer.len().min(BUFFER_BYTES - kept.len())]);
            });
            buffer.clear();
            self.on_net(NetEvent::Sent { conn, buffer });
        }
    }
}
