//! A node over the ideal log: an edge with the ZooKeeper door, and a state machine.

use std::sync::Arc;

use quorate_base::ports::CloseReason;
use quorate_base::{BootCount, Index, Nanos, NodeId, Origin, Rng};
use quorate_doors::Doors;
use quorate_doors::RequestLimits;
use quorate_doors::zk::{self, Config, ServerStats, Zk};
use quorate_pipeline::edge::ConnectionLimits;
use quorate_pipeline::edge::harness::{EdgeHarness, conn};
use quorate_pipeline::message::{EdgeIn, EdgeOut, Outcomes, Proposals, Reads};
use quorate_realms::machine::Machine;
use quorate_state::snapshot::{EncodeStep, Loader};

use super::{Entry, NODES, PlantedBug};

/// How long a node may take to detect that it is partitioned.
const DETECTION_DELAY: Nanos = Nanos(3_000_000);

pub struct Node {
    harness: EdgeHarness,
    pub machine: Machine,
    /// The number of log entries applied.
    pub applied: usize,
    pub partitioned: bool,
    partitioned_at: Nanos,
    pub paused_until: Nanos,
    /// Commands that are not in the log yet, in order.
    pub pending_proposals: Vec<Proposals>,
    pub pending_touches: Vec<Vec<(u8, u64)>>,
    /// Linearizable reads, each with its read index (a log length).
    waiting_reads: Vec<(usize, Reads)>,
    new_reads: Vec<Reads>,
    next_slot: u32,
}

impl Node {
    pub fn new(index: usize, boot: u64) -> Node {
        let origin = Origin::new(NodeId(index as u8 + 1), 0, BootCount(boot));
        let config = Config { timeout_ms: (100, 40_000), per_address_max: 0, ..Config::default() };
        let zk = Zk::new(origin, Arc::new(config), Arc::new(ServerStats::new(1)));
        let doors = Doors { zk: Some(zk), ..Doors::default() };
        let mut node = Node {
            harness: EdgeHarness::new(origin, RequestLimits::default(), ConnectionLimits::default(), doors, 256),
            machine: Machine::new(),
            applied: 0,
            partitioned: false,
            partitioned_at: Nanos(0),
            paused_until: Nanos(0),
            pending_proposals: Vec::new(),
            pending_touches: Vec::new(),
            waiting_reads: Vec::new(),
            new_reads: Vec::new(),
            next_slot: 0,
        };
        node.harness.from_order.send(EdgeOut::Serving(true));
        node.turn(Nanos(1));
        node
    }

    pub fn set_partitioned(&mut self, partitioned: bool, now: Nanos, bug: PlantedBug) {
        (self.partitioned, self.partitioned_at) = (partitioned, now);
        if bug != PlantedBug::PartitionIgnored {
            self.harness.from_order.send(EdgeOut::Serving(!partitioned));
        }
    }

    /// Whether the node is partitioned and has had time to notice.
    pub fn should_know_of_partition(&self, now: Nanos) -> bool {
        self.partitioned
            && self.paused_until <= now
            && now.since(self.partitioned_at.max(self.paused_until)) > DETECTION_DELAY
    }

    pub fn is_serving(&self) -> bool {
        !self.partitioned
    }

    pub fn notify_expired(&mut self, ids: Vec<(u8, u64)>) {
        self.harness.from_order.send(EdgeOut::Expired(ids));
    }

    pub fn connect(&mut self) -> u32 {
        let slot = self.next_slot;
        self.next_slot += 1;
        self.harness.connect(conn(slot), zk::PLAIN_LISTENER);
        slot
    }

    /// Delivers a client's bytes. Returns false if the node is paused or has closed the connection.
    pub fn receive(&mut self, slot: u32, bytes: &[u8], now: Nanos) -> bool {
        if self.paused_until > now || self.harness.net.closed.contains(&slot) {
            return false;
        }
        self.harness.now = now;
        self.harness.receive(slot, bytes);
        true
    }

    /// Breaks a connection from the client's side.
    pub fn disconnect(&mut self, slot: u32) {
        if !self.harness.net.closed.contains(&slot) {
            self.harness.close(slot, CloseReason::Broken);
        }
    }

    pub fn turn(&mut self, now: Nanos) {
        self.harness.now = now;
        self.harness.turn();
        while let Some(message) = self.harness.order.try_recv() {
            match message {
                EdgeIn::Proposals(proposals) => self.pending_proposals.push(proposals),
                EdgeIn::KeepAlives(ids) => self.pending_touches.push(ids),
                EdgeIn::Reads(reads) => self.new_reads.push(reads),
                EdgeIn::MemberChange { .. } => unreachable!("ZooKeeper's clients change no members"),
            }
        }
    }

    /// Returns the bytes sent to a client, and whether the node has closed the connection.
    pub fn take_output(&mut self, slot: u32) -> (Vec<u8>, bool) {
        (self.harness.deliver(slot), self.harness.net.closed.contains(&slot))
    }

    fn has_capacity(&self) -> bool {
        self.harness.from_apply.free_slots() > 512
    }

    pub fn apply_next(&mut self, log: &[Entry], bug: PlantedBug, rng: &mut Rng) {
        let Some(entry) = log.get(self.applied) else { return };
        if !self.has_capacity() {
            return;
        }
        if bug != PlantedBug::ReadsLate {
            self.harness.serve_local_reads(&self.machine);
        }
        let Entry { ctx, origin, first_sequence, commands } = entry;
        let messages = self.harness.apply(&mut self.machine, ctx, *origin, *first_sequence, commands);
        self.applied += 1;
        for message in messages {
            match message {
                EdgeOut::Outcomes(outcomes) if bug == PlantedBug::RepliesFirst => {
                    let changes_only =
                        Outcomes { index: outcomes.index, changes: outcomes.changes.clone(), ..Outcomes::default() };
                    let replies_only = Outcomes { changes: Arc::default(), ..outcomes };
                    self.harness.from_apply.send(EdgeOut::Outcomes(replies_only));
                    self.harness.from_apply.send(EdgeOut::Outcomes(changes_only));
                }
                EdgeOut::Outcomes(outcomes) if bug == PlantedBug::ChangeLost && rng.chance(0.02) => {
                    let without_changes = Outcomes { changes: Arc::default(), ..outcomes };
                    self.harness.from_apply.send(EdgeOut::Outcomes(without_changes));
                }
                message => self.harness.from_apply.send(message),
            }
        }
    }

    /// Installs a snapshot of the state at the end of the log.
    pub fn install_snapshot(&mut self, reference: &mut Machine, log_len: usize, bug: PlantedBug) {
        if !self.has_capacity() {
            return;
        }
        let mut encoder = reference.freeze(Index(log_len as u64));
        let mut loader = Loader::new(Index(log_len as u64));
        loop {
            match encoder.advance(usize::MAX) {
                EncodeStep::More => {}
                EncodeStep::Chunk(block) => {
                    loader.feed(&block).expect("its own chunks");
                }
                EncodeStep::End => break,
            }
        }
        let mut machine = Machine::new();
        machine.install(loader.finish().expect("a whole snapshot")).expect("a state that was one");
        machine.on_become_leader(self.harness.now);
        (self.machine, self.applied) = (machine, log_len);
        self.pending_proposals
            .retain(|proposals| proposals.first_sequence > self.machine.core().applied_sequence(proposals.origin));
        let applied_sequence = self.machine.core().applied_sequence(self.harness.edge.origin());
        match bug {
            PlantedBug::SnapshotNotSignaled => self.harness.catch_up(&self.machine, applied_sequence),
            _ => self.harness.restore_snapshot(&self.machine, applied_sequence),
        }
    }

    /// Serves local reads immediately. A linearizable read waits until the node has applied all entries that were in the log when
    /// the read arrived.
    pub fn serve_reads(&mut self, is_connected: bool, log_len: usize) {
        if !self.has_capacity() {
            return;
        }
        self.harness.serve_local_reads(&self.machine);
        if is_connected {
            self.waiting_reads.extend(std::mem::take(&mut self.new_reads).into_iter().map(|reads| (log_len, reads)));
        }
        let applied = self.applied;
        let (ready, pending) =
            std::mem::take(&mut self.waiting_reads).into_iter().partition(|(index, _)| *index <= applied);
        self.waiting_reads = pending;
        let ready: Vec<(usize, Reads)> = ready;
        ready.iter().for_each(|(_, reads)| self.harness.serve_reads(&self.machine, reads));
    }
}

const _: () = assert!(NODES < 255);
