//! Runs the stages that share a loop.
//!
//! [`Stages`] borrows the stages and runs one round. The server and the simulator both use it.

use quorate_base::Nanos;
use quorate_base::ports::{DiskEvent, NetEvent, Turn};
use quorate_checkpoint::CheckpointStage;

use crate::apply::Apply;
use crate::edge::Edge;
use crate::layout::Stage;
use crate::order::Order;
use crate::peer::Peers;
use crate::stage_group::Ports;
use crate::wal_writer::WalWriter;

/// The result of each stage's last turn. A stage without new input is skipped until its deadline.
/// Skipping matters because even an empty turn costs microseconds in cache misses, and a single
/// write takes four rounds of each node's loop.
#[derive(Clone, Copy, Debug)]
pub struct LastTurns {
    edge: Turn,
    order: Turn,
    wal: Turn,
    peers: Turn,
    apply: Turn,
    checkpoint: Turn,
}

impl Default for LastTurns {
    /// Returns results that make every stage run in the next round.
    fn default() -> LastTurns {
        let immediate_turn = Turn { has_more_work: true, deadline: Nanos(0) };
        LastTurns {
            edge: immediate_turn,
            order: immediate_turn,
            wal: immediate_turn,
            peers: immediate_turn,
            apply: immediate_turn,
            checkpoint: immediate_turn,
        }
    }
}

/// The stages of one loop, borrowed for one call.
pub struct Stages<'a> {
    pub edge: Option<&'a mut Edge>,
    pub order: Option<&'a mut Order>,
    pub wal: Option<&'a mut WalWriter>,
    pub peers: Option<&'a mut Peers>,
    pub apply: Option<&'a mut Apply>,
    pub checkpoint: Option<&'a mut CheckpointStage>,
    pub last_turns: &'a mut LastTurns,
}

impl Stages<'_> {
    /// Leaves out every stage that is not listed in `stages`.
    pub fn retain(mut self, stages: &[Stage]) -> Self {
        let is_included = |stage| stages.contains(&stage);
        self.edge = self.edge.filter(|_| is_included(Stage::Edge));
        self.order = self.order.filter(|_| is_included(Stage::Order));
        self.wal = self.wal.filter(|_| is_included(Stage::Wal));
        self.peers = self.peers.filter(|_| is_included(Stage::Peer));
        self.apply = self.apply.filter(|_| is_included(Stage::Apply));
        self.checkpoint = self.checkpoint.filter(|_| is_included(Stage::Checkpoint));
        self
    }

    /// Dispatches a network event. Most events are for client connections, which the edge
    /// recognizes by their connection id.
    pub fn on_net<P: Ports>(self, now: Nanos, event: NetEvent<'_>, ports: &mut P) {
        let is_client = event
            .conn()
            .is_some_and(|conn| self.edge.as_ref().is_some_and(|edge| edge.has_connection(conn)));

        if let Some(peers) = self.peers.filter(|_| !is_client)
            && peers.on_net(now, &event, ports)
        {
            if let NetEvent::Sent { conn, buffer } = event {
                peers.on_sent(conn, buffer);
            }
        } else if let Some(edge) = self.edge {
            edge.on_net(now, event, ports);
        }
    }

    pub fn on_disk<P: Ports>(self, now: Nanos, event: DiskEvent, ports: &mut P) {
        const MESSAGE: &str = "a disk operation completes in the loop that has started it";
        if CheckpointStage::owns(&event) {
            self.checkpoint.expect(MESSAGE).on_disk(event);
        } else {
            self.wal.expect(MESSAGE).on_disk(now, event, ports);
        }
    }

    /// Runs one round of the loop, visiting the stages in the order in which a write passes through
    /// them. The server, the simulator and `bench core` all use this function.
    ///
    /// The WAL stage and edge stages run last, so that results go out in the same round. They also
    /// run first if they have input for the order stage, which shortens a request's latency by one
    /// round.
    pub fn run_round<P: Ports>(mut self, now: Nanos, ports: &mut P) -> Turn {
        let has_order_stage = self.order.is_some();
        let runs_edge_early = has_order_stage && self.edge_has_work();
        if runs_edge_early {
            self.run_edge(now, ports);
        }
        if has_order_stage && self.wal.as_ref().is_some_and(|wal| wal.has_work()) {
            self.run_wal(now, ports);
        }
        self.run_order(now, ports);

        // If the peers must act on the new messages, send them before the local writes and replies.
        // Messages that only announce a commit are less urgent, and are sent at the end of the
        // round.
        let runs_peers_early =
            self.order.as_ref().is_none_or(|order| !order.sent_only_commit_notices());
        if runs_peers_early {
            self.run_peers(now, ports);
        }

        self.run_checkpoint(now, ports);
        self.run_apply(now, ports);
        self.run_wal(now, ports);

        if !runs_edge_early || self.edge_has_work() {
            self.run_edge(now, ports);
        }
        if !runs_peers_early {
            self.run_peers(now, ports);
        }
        self.next_turn()
    }

    fn edge_has_work(&self) -> bool {
        self.edge.as_ref().is_some_and(|edge| edge.has_work())
    }

    fn run_edge<P: Ports>(&mut self, now: Nanos, ports: &mut P) {
        if let Some(edge) = &mut self.edge
            && (edge.has_work() || self.last_turns.edge.is_due(now))
        {
            self.last_turns.edge = edge.turn(now, ports);
        }
    }

    fn run_order<P: Ports>(&mut self, now: Nanos, ports: &mut P) {
        if let Some(order) = &mut self.order
            && (order.has_work() || self.last_turns.order.is_due(now))
        {
            self.last_turns.order = order.turn(now, ports.wall_ms());
        }
    }

    fn run_wal<P: Ports>(&mut self, now: Nanos, ports: &mut P) {
        if let Some(wal) = &mut self.wal
            && (wal.has_work() || self.last_turns.wal.is_due(now))
        {
            self.last_turns.wal = wal.turn(now, ports);
        }
    }

    fn run_peers<P: Ports>(&mut self, now: Nanos, ports: &mut P) {
        if let Some(peers) = &mut self.peers
            && (peers.has_work() || self.last_turns.peers.is_due(now))
        {
            self.last_turns.peers = peers.turn(now, ports);
        }
    }

    fn run_checkpoint<P: Ports>(&mut self, now: Nanos, ports: &mut P) {
        if let Some(checkpoint) = &mut self.checkpoint
            && (checkpoint.has_work() || self.last_turns.checkpoint.is_due(now))
        {
            self.last_turns.checkpoint = checkpoint.turn(now, ports);
        }
    }

    fn run_apply<P: Ports>(&mut self, now: Nanos, ports: &mut P) {
        let Some(apply) = &mut self.apply else { return };
        if !apply.has_work() && !self.last_turns.apply.is_due(now) {
            return;
        }

        // Start the next batches' writes and messages before this node spends time on applying the
        // committed batches.
        if self.wal.is_some() && apply.has_large_batch() {
            self.run_wal(now, ports);
            ports.submit();
        }

        let apply = self.apply.as_mut().expect("checked above");
        self.last_turns.apply = apply.turn(now);
    }

    /// Combines the last results of all stages in this loop.
    fn next_turn(&self) -> Turn {
        let LastTurns { edge, order, wal, peers, apply, checkpoint } = *self.last_turns;
        let turns = [
            self.edge.as_ref().map(|_| edge),
            self.order.as_ref().map(|_| order),
            self.wal.as_ref().map(|_| wal),
            self.peers.as_ref().map(|_| peers),
            self.apply.as_ref().map(|_| apply),
            self.checkpoint.as_ref().map(|_| checkpoint),
            Some(Turn { has_more_work: self.has_pending_input(), ..Turn::IDLE }),
        ];
        turns.into_iter().flatten().fold(Turn::IDLE, Turn::merge)
    }

    /// Whether the order, apply, checkpoint or peer stage has input. The check runs at the end of a
    /// round, because a stage that ran early may have received input since.
    fn has_pending_input(&self) -> bool {
        let Stages { order, peers, apply, checkpoint, .. } = self;
        let order = order.as_deref();
        if order.is_some_and(|order| order.halt_reason().is_some()) {
            return false;
        }

        order.is_some_and(|order| order.has_pending_messages() || order.can_resume_feed())
            || apply.as_ref().is_some_and(|apply| apply.has_pending_messages())
            || checkpoint.as_ref().is_some_and(|checkpoint| checkpoint.has_work())
            || peers.as_ref().is_some_and(|peers| peers.has_pending_messages())
    }
}
