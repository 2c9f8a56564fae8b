//! Threads whose work takes virtual time, for the worlds that check latencies.
//!
//! A round of a thread takes half a nanosecond for each unit of work that its stages count, plus
//! fixed costs for its events and sends. Events wait while the thread is busy, and the round's
//! output leaves when the round ends. Only messages to other threads arrive at once.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::Ordering;

use quorate_base::ports::Turn;
use quorate_base::{ConnId, Nanos};
use quorate_checkpoint::CheckpointStage;
use quorate_pipeline::edge::Edge;
use quorate_pipeline::layout::{Endpoint, Stage};
use quorate_pipeline::node::CoreStages;
use quorate_pipeline::stages::Stages;

use super::{SimThread, SimThreads};
use crate::host::{IoEvent, VirtualPorts, with_event};
use crate::net::{NodeNet, OwnedNetEvent, as_caller, node_at};

/// The costs that no stage counts, in the unit of `quorate_base::work`. Each byte that a thread
/// receives or sends adds one unit.
const ROUND_COST: usize = 4_000;
const EVENT_COST: usize = 1_000;
const SEND_COST: usize = 4_000;

/// A round receives at most `ROUND_BYTES`. The connections take turns with `BUFFER_BYTES` each.
const ROUND_BYTES: usize = 128 << 10;
const BUFFER_BYTES: usize = 8 << 10;

/// The time that `work` takes.
pub fn work_time(work: usize) -> Nanos {
    Nanos(work as u64 / 2)
}

/// The events that wait for a thread's next round.
#[derive(Default)]
pub struct Inbox {
    /// All events except received bytes.
    events: VecDeque<IoEvent>,
    /// The unread bytes of each connection that has any.
    bytes: BTreeMap<ConnId, VecDeque<u8>>,
    /// The keys of `bytes`, in the order in which the thread reads them.
    readable: VecDeque<ConnId>,
}

impl Inbox {
    fn push(&mut self, event: IoEvent) {
        match event {
            IoEvent::Net(OwnedNetEvent::Bytes { conn, bytes }) => {
                if !self.bytes.contains_key(&conn) {
                    self.readable.push_back(conn);
                }
                self.bytes.entry(conn).or_default().extend(&bytes);
            }
            // The connection's slot is free again, so its end must precede the next accept.
            IoEvent::Net(OwnedNetEvent::Closed { conn, .. }) => {
                if let Some(bytes) = self.bytes.remove(&conn) {
                    self.readable.retain(|other| *other != conn);
                    let bytes = OwnedNetEvent::Bytes { conn, bytes: bytes.into() };
                    self.events.push_back(IoEvent::Net(bytes));
                }
                self.events.push_back(event);
            }
            _ => self.events.push_back(event),
        }
    }

    fn has_input(&self, net: &NodeNet<'_>) -> bool {
        !self.events.is_empty() || self.readable.iter().any(|conn| !net.is_paused(*conn))
    }

    /// Takes the next event. Received bytes count towards `received_bytes`.
    fn pop(&mut self, net: &NodeNet<'_>, received_bytes: &mut usize) -> Option<IoEvent> {
        if !self.events.is_empty() || *received_bytes >= ROUND_BYTES {
            return self.events.pop_front();
        }

        let position = self.readable.iter().position(|conn| !net.is_paused(*conn))?;
        self.readable.rotate_left(position + 1);
        let conn = *self.readable.back().expect("not empty");

        let unread = self.bytes.get_mut(&conn).expect("a readable connection has bytes");
        let (front, _) = unread.as_slices();
        let bytes = front[..front.len().min(BUFFER_BYTES)].to_vec();
        unread.drain(..bytes.len());
        if unread.is_empty() {
            self.bytes.remove(&conn);
            self.readable.pop_back();
        }

        *received_bytes += bytes.len();
        Some(IoEvent::Net(OwnedNetEvent::Bytes { conn, bytes }))
    }
}

/// The result of `SimThreads::timed_turn`.
pub struct TimedTurn {
    pub turn: Turn,
    /// The time after which the output of the turn leaves.
    pub duration: Nanos,
}

impl SimThread {
    fn next_round_at(&self, net: &NodeNet<'_>) -> Nanos {
        let has_input = self.waker.0.load(Ordering::Relaxed) || self.inbox.has_input(net);
        if has_input { self.busy_until } else { self.busy_until.max(self.deadline) }
    }

    fn stages<'a>(
        &'a mut self,
        core: &'a mut CoreStages,
        edge: Option<&'a mut Edge>,
    ) -> Stages<'a> {
        Stages { last_turns: &mut self.last_turns, ..core.stages(edge) }.retain(&self.stages)
    }

    /// Handles the waiting events and runs the stages. Returns the time that this takes.
    fn run_round(
        &mut self,
        core: &mut CoreStages,
        mut edge: Option<&mut Edge>,
        now: Nanos,
        ports: &mut VirtualPorts<'_>,
    ) -> Nanos {
        let work_before = total_work(core, edge.as_deref(), ports);
        self.waker.0.store(false, Ordering::Relaxed);

        let mut event_count = 0;
        let mut received_bytes = 0;
        while let Some(event) = self.inbox.pop(&ports.net, &mut received_bytes) {
            event_count += 1;
            let stages = self.stages(core, edge.as_deref_mut());
            match event {
                IoEvent::Disk(event) => stages.on_disk(now, event, ports),
                IoEvent::Net(event) => with_event(event, |event| stages.on_net(now, event, ports)),
            }
        }

        let turn = self.stages(core, edge.as_deref_mut()).run_round(now, ports);
        self.deadline = if turn.has_more_work { now } else { turn.deadline };

        let work = total_work(core, edge.as_deref(), ports) - work_before;
        work_time(ROUND_COST + event_count * EVENT_COST + received_bytes + work)
    }
}

/// A counter that grows with the work of the stages and with the sends of the node.
fn total_work(core: &CoreStages, edge: Option<&Edge>, ports: &VirtualPorts<'_>) -> usize {
    let (send_count, sent_bytes) = ports.net.sent();
    core.apply.total_work() + edge.map_or(0, Edge::total_work) + send_count * SEND_COST + sent_bytes
}

impl SimThreads {
    /// Queues an event for the thread that must handle it.
    pub fn enqueue(&mut self, event: IoEvent) {
        let index = match &event {
            IoEvent::Disk(event) if CheckpointStage::owns(event) => {
                self.thread_of(Stage::Checkpoint)
            }
            IoEvent::Disk(_) => self.thread_of(Stage::Wal),
            IoEvent::Net(event) => self.thread_for(event),
        };
        self.threads[index].inbox.push(event);
    }

    pub fn stall(&mut self, stage: Stage, until: Nanos) {
        let index = self.thread_of(stage);
        self.threads[index].busy_until = until;
    }

    fn thread_of(&self, stage: Stage) -> usize {
        self.thread_index(Endpoint::Stage(stage)).expect("the layout places every stage")
    }

    /// The edges get the connections of clients in turn.
    fn thread_for(&mut self, event: &OwnedNetEvent) -> usize {
        let (conn, index) = match *event {
            OwnedNetEvent::Accepted { conn, from }
                if node_at(from).and_then(as_caller).is_some() =>
            {
                self.accept_count += 1;
                (conn, self.accept_count % self.real_edge_count())
            }
            OwnedNetEvent::Accepted { conn, .. } | OwnedNetEvent::Dialled { conn, .. } => {
                (conn, self.thread_of(Stage::Peer))
            }
            OwnedNetEvent::Bytes { conn, .. }
            | OwnedNetEvent::Sent { conn, .. }
            | OwnedNetEvent::Closed { conn, .. } => return self.thread_by_slot[&conn.slot],
            OwnedNetEvent::DialFailed { .. } => return self.thread_of(Stage::Peer),
            OwnedNetEvent::Datagrams { .. } => return 0,
        };

        self.thread_by_slot.insert(conn.slot, index);
        index
    }

    /// Runs one round of the thread that has waited longest, if any thread is due.
    pub fn timed_turn(
        &mut self,
        core: &mut CoreStages,
        edges: &mut [Edge],
        now: Nanos,
        ports: &mut VirtualPorts<'_>,
    ) -> TimedTurn {
        let mut duration = Nanos(0);
        let (due_at, index) = self.next_round(&ports.net);
        if due_at <= now {
            let thread = &mut self.threads[index];
            duration = thread.run_round(core, edges.get_mut(index), now, ports);
            thread.busy_until = now.plus(duration);
        }

        let (deadline, _) = self.next_round(&ports.net);
        TimedTurn { turn: Turn { has_more_work: false, deadline }, duration }
    }

    /// The time of the next round, and the index of its thread.
    fn next_round(&self, net: &NodeNet<'_>) -> (Nanos, usize) {
        let times = self.threads.iter().map(|thread| thread.next_round_at(net));
        times.zip(0..).min().expect("a process has a thread")
    }
}
