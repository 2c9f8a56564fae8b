//! The real edge and apply stages of one node, with queues in place of the network and the log. Every turn is timed.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use quorate_base::ports::{Datagrams, Ended, NetEvent};
use quorate_base::{BootCount, Chain, ClusterId, Epoch, Identity, Index, Nanos, NodeId, Origin, Verdict};
use quorate_doors::{Bounds, Standing};
use quorate_journal::parcel::Base;
use quorate_journal::{Builder, flag};
use quorate_pipeline::apply::{Apply, ApplyLanes};
use quorate_pipeline::edge::rig::{Wire, conn};
use quorate_pipeline::edge::{Edge, Lanes, Limits};
use quorate_pipeline::lane::{Rx, Tx, lane};
use quorate_pipeline::parcel::{ApplyIn, ApplyOut, EdgeIn, EdgeOut};
use quorate_realms::Member;
use quorate_realms::machine::{Machine, NEWEST};
use quorate_state::Command;

use super::fixture::{self, Protocol};
use super::recording::Event;

/// The bytes that arrive between two turns of the edge, and the size of one receive buffer.
pub const ROUND_BYTES: usize = 64 << 10;
const BUFFER_BYTES: usize = 8 << 10;
/// The bytes of a round that an event without content takes up.
const EVENT_BYTES: usize = 512;
const TURNS_MAX: usize = 2_000_000;
const BATCH_BYTES: usize = 512 << 10;
/// The virtual time that one round takes.
const ROUND: Nanos = Nanos(100_000);

/// Reads one of the kernel's CPU clocks.
pub fn cpu_time(clock: libc::clockid_t) -> Duration {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the pointer refers to a live `timespec`, and the call writes nothing else.
    assert_eq!(unsafe { libc::clock_gettime(clock, &raw mut time) }, 0, "the kernel has no CPU clock");
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

fn thread_time() -> Duration {
    cpu_time(libc::CLOCK_THREAD_CPUTIME_ID)
}

/// One turn of one stage. A turn of the edge includes the network events before it.
#[derive(Clone, Copy, Debug, Default)]
pub struct Turn {
    pub stage: &'static str,
    pub cpu: Duration,
    /// The work that the stage counted, in the unit of `quorate_base::work`.
    pub work: usize,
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
    edge: Edge,
    apply: Apply,
    net: Wire,
    /// The order stage's ends of its lanes.
    edge_lanes: (Tx<EdgeOut>, Rx<EdgeIn>),
    apply_lanes: (Tx<ApplyIn>, Rx<ApplyOut>),
    now: Nanos,
    last: Index,
    /// Events that the edge has not received, each with the number of its bytes that it has.
    input: VecDeque<(Event, usize)>,
    pub output: BTreeMap<u32, Vec<u8>>,
    pub output_bytes: usize,
    pub turns: Vec<Turn>,
}

impl Node {
    pub fn new(is_guarded: bool) -> Node {
        let (me, boot) = (NodeId(1), BootCount(1));
        let origin = Origin::new(me, 0, boot);
        let ((to_order, intake), (to_edge, from_order)) = (lane(64), lane(4096));
        let ((to_apply, reads), (outcomes, from_apply)) = (lane(64), lane(1024));
        let ((commits, apply_in), (apply_out, progress)) = (lane(256), lane(1024));
        let edge_lanes = Lanes { to_order, to_apply, from_order, from_apply };
        let apply_lanes = ApplyLanes { order: (apply_out, apply_in), edges: vec![(outcomes, reads)] };
        let doors = fixture::doors(origin, is_guarded);
        let mut node = Node {
            edge: Edge::new(origin, Bounds::default(), Limits::default(), doors, edge_lanes),
            apply: Apply::new(Machine::new(), me, boot, Base::default(), 1024, apply_lanes),
            net: Wire::default(),
            edge_lanes: (to_edge, intake),
            apply_lanes: (commits, progress),
            now: Nanos::from_millis(1000),
            last: Index(0),
            input: VecDeque::new(),
            output: BTreeMap::new(),
            output_bytes: 0,
            turns: Vec::new(),
        };
        let members = vec![Member { node: me, votes: true, address: "127.0.0.1:7400".into() }];
        let standing =
            Arc::new(Standing { level: NEWEST, leader: Some(me), me, members, ..Standing::default() });
        node.apply_lanes.0.send(ApplyIn::Standing(standing.clone()));
        node.apply_lanes.0.send(ApplyIn::Leading(Some(Epoch(1))));
        node.apply_lanes.0.send(ApplyIn::Clock { at: node.now, ticks: node.now });
        node.commit(&fixture::commands(is_guarded), flag::OPEN);
        node.run(Nanos(0), |_| true);
        node.edge_lanes.0.send(EdgeOut::Standing(standing));
        node.edge_lanes.0.send(EdgeOut::Serving(true));
        node.run(Nanos(0), |_| true);
        node.turns.clear();
        node
    }

    /// The records and the bytes of the state.
    pub fn stored(&self) -> (u64, u64) {
        self.apply.machine().size()
    }

    pub fn is_open(&self, slot: u32) -> bool {
        self.edge.has(conn(slot))
    }

    /// Queues a network event, or runs the stages. A run ends early when `may_continue`, which sees all turns so far, returns false.
    pub fn play(&mut self, event: &Event, may_continue: impl FnMut(&[Turn]) -> bool) {
        match event {
            Event::Run { millis } => self.run(Nanos::from_millis((*millis).into()), may_continue),
            _ => self.input.push_back((event.clone(), 0)),
        }
    }

    /// Runs rounds until the time has passed and both stages are idle.
    fn run(&mut self, span: Nanos, mut may_continue: impl FnMut(&[Turn]) -> bool) {
        let end = self.now.plus(span);
        while may_continue(&self.turns) {
            self.now = self.now.plus(ROUND);
            let next = self.round();
            assert!(self.turns.len() < TURNS_MAX, "the node never becomes idle");
            if next > end.max(self.now.plus(ROUND)) {
                break;
            }
            self.now = self.now.max(next);
        }
        self.now = self.now.max(end);
    }

    /// Returns the time at which the next round is due.
    fn round(&mut self) -> Nanos {
        let events = self.next_events();
        let (work, start) = (self.edge.work(), thread_time());
        events.iter().for_each(|event| self.deliver(event));
        let edge = self.edge.turn(self.now, &mut self.net);
        self.turns.push(Turn { stage: "edge", cpu: thread_time() - start, work: self.edge.work() - work });
        self.order();
        let (work, start) = (self.apply.work(), thread_time());
        let apply = self.apply.turn(self.now);
        self.turns.push(Turn { stage: "apply", cpu: thread_time() - start, work: self.apply.work() - work });
        let has_sent = self.collect_output();
        let has_input = self.input.iter().any(|(event, _)| !self.is_paused(event));
        let is_busy = edge.again || apply.again || has_sent || has_input || self.edge.has_news();
        if is_busy { self.now } else { edge.deadline.min(apply.deadline) }
    }

    fn is_paused(&self, event: &Event) -> bool {
        matches!(event, Event::Bytes { slot, .. } if self.net.paused.get(slot) == Some(&true))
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
        let (from, mut datagrams) = (SocketAddr::from(([127, 0, 0, 1], 9)), Datagrams::default());
        let event = match *event {
            Event::Connect { slot, protocol } => {
                let identity = Identity { subject: format!("CN={}", fixture::USER), ..Identity::default() };
                NetEvent::Accepted {
                    conn: conn(slot),
                    at: protocol.listener(),
                    from,
                    by: Some(identity.into()),
                }
            }
            Event::Bytes { slot, ref bytes } => NetEvent::Bytes { conn: conn(slot), bytes },
            Event::Close { slot } => NetEvent::Ended { conn: conn(slot), why: Ended::Closed },
            Event::Datagram(ref bytes) => {
                datagrams.push(from, |out| out.extend_from_slice(bytes));
                NetEvent::Datagrams { at: Protocol::Dns.listener(), all: &datagrams }
            }
            Event::Run { .. } => unreachable!("runs are not queued"),
        };
        self.edge.on_net(self.now, event, &mut self.net);
    }

    /// Completes all sends. Returns false if there were none.
    fn collect_output(&mut self) -> bool {
        let before = self.output_bytes;
        self.output_bytes += self.net.datagrams.drain(..).map(|(.., bytes)| bytes.len()).sum::<usize>();
        for (slot, mut buffer) in std::mem::take(&mut self.net.under_way) {
            self.output_bytes += buffer.len();
            // Clients need only the beginning: greetings and new ids.
            let kept = self.output.entry(slot).or_default();
            kept.extend_from_slice(&buffer[..buffer.len().min(BUFFER_BYTES - kept.len())]);
            buffer.clear();
            self.edge.on_net(self.now, NetEvent::Sent { conn: conn(slot), buffer }, &mut self.net);
        }
        self.output_bytes > before
    }

    /// Stands in for the order stage of a leader that commits at once.
    fn order(&mut self) {
        while let Some(parcel) = self.edge_lanes.1.take() {
            match parcel {
                EdgeIn::Intake(intake) => self.commit(&intake.commands, 0),
                EdgeIn::Reads(reads) => {
                    self.apply_lanes.0.send(ApplyIn::ReadAt { index: self.last, reads: vec![reads] })
                }
                EdgeIn::Touches(ids) => {
                    self.apply_lanes.0.send(ApplyIn::Touches { from: NodeId(1), at: self.now, ids })
                }
                EdgeIn::Change { tag, .. } => {
                    self.edge_lanes.0.send(EdgeOut::Changed { tag, verdict: Verdict::Unknown })
                }
            }
        }
        while let Some(parcel) = self.apply_lanes.1.take() {
            match parcel {
                ApplyOut::Due { commands, .. } => self.commit(&commands, 0),
                ApplyOut::Gone { ids, .. } => self.edge_lanes.0.send(EdgeOut::Gone(ids)),
                ApplyOut::Halt(why) => panic!("the apply stage halted: {why}"),
                _ => {}
            }
        }
    }

    fn commit(&mut self, mut commands: &[u8], flags: u16) {
        let mut batches = Vec::new();
        while !commands.is_empty() {
            let (mut builder, all, mut count) = (Builder::default(), commands, 0);
            let mut rest = commands;
            while Command::take(&mut rest).is_some() && (count == 0 || all.len() - rest.len() <= BATCH_BYTES)
            {
                (commands, count) = (rest, count + 1);
            }
            builder.push(&all[..all.len() - commands.len()], count);
            self.last = self.last.next();
            let wall_ms = self.now.0 / 1_000_000;
            batches.push(builder.seal(
                ClusterId(1),
                Epoch(1),
                self.last,
                Chain::default(),
                flags,
                wall_ms,
                self.now,
            ));
        }
        self.apply_lanes.0.send(ApplyIn::Committed(batches));
    }
}
