//! The stages that one thread of the server owns, and their shutdown.

use std::sync::Arc;

use quorate_api::Servers;
use quorate_api::door::NodeState;
use quorate_base::ports::{DiskEvent, NetEvent, Turn};
use quorate_base::{Index, Nanos};
use quorate_checkpoint::CheckpointStage;

use crate::apply::Apply;
use crate::edge::Edge;
use crate::layout::{Endpoint, LoopSpec, Stage};
use crate::node::CoreStages;
use crate::order::Order;
use crate::peer::Peers;
use crate::stage_group::{Ports, StageGroup};
use crate::stages::{LastTurns, Stages};
use crate::wal_writer::WalWriter;

/// How long a loop that is stopping waits for work in progress.
const STOP_TIMEOUT: Nanos = Nanos(1_000_000_000);
/// While the apply stage is idle, the protocols see the node's state at most this often.
const PUBLISH_INTERVAL: Nanos = Nanos(20_000_000);

/// The stages that run in one event loop. They reach the stages of other loops through channels,
/// which wake the receiving loop.
#[derive(Default)]
pub struct LoopStages {
    edge: Option<Edge>,
    order: Option<Order>,
    wal: Option<WalWriter>,
    peers: Option<Peers>,
    apply: Option<Apply>,
    checkpoint: Option<CheckpointStage>,
    last_turns: LastTurns,
    /// Set only in the apply stage's loop, which publishes the state and the cluster view to the
    /// doors.
    doors: Option<Arc<Servers>>,
    published_at: Nanos,
    /// The deadline of a shutdown in progress.
    stop_deadline: Option<Nanos>,
    is_done: bool,
    /// The progress at the last call of `is_quiet`.
    last_progress: Progress,
}

/// The counters of a loop's stages that heartbeats leave unchanged.
#[derive(Clone, Copy, Default, PartialEq)]
struct Progress {
    commit: Index,
    last_index: Index,
    applied: Index,
    edge_activity: u64,
}

impl LoopStages {
    /// Moves each stage to the loop that the layout has chosen for it. Returns one entry for each
    /// of `loops`.
    pub fn distribute(
        loops: &[LoopSpec],
        core: CoreStages,
        edges: Vec<Edge>,
        doors: Arc<Servers>,
    ) -> Vec<LoopStages> {
        let mut stage_groups: Vec<LoopStages> =
            loops.iter().map(|_| LoopStages::default()).collect();
        for (edge_id, edge) in edges.into_iter().enumerate() {
            stage_groups[Endpoint::Edge(edge_id).loop_index(loops)].edge = Some(edge);
        }

        let loop_index = |stage| Endpoint::Stage(stage).loop_index(loops);
        stage_groups[loop_index(Stage::Order)].order = Some(core.order);
        stage_groups[loop_index(Stage::Wal)].wal = Some(core.wal);
        stage_groups[loop_index(Stage::Peer)].peers = Some(core.peers);
        stage_groups[loop_index(Stage::Apply)].apply = Some(core.apply);
        stage_groups[loop_index(Stage::Apply)].doors = Some(doors);
        stage_groups[loop_index(Stage::Checkpoint)].checkpoint = Some(core.checkpoint);
        stage_groups
    }

    /// The reason why the node must stop, if this loop runs the order stage and that stage has
    /// halted.
    pub fn halt_reason(&self) -> Option<&str> {
        self.order.as_ref().and_then(Order::halt_reason)
    }

    /// Whether the order stage has halted because of damaged data.
    pub fn is_data_damaged(&self) -> bool {
        self.order.as_ref().is_some_and(Order::is_data_damaged)
    }

    /// Continues a shutdown after a round whose result was `turn`.
    fn advance_stop(&mut self, now: Nanos, deadline: Nanos, turn: Turn) -> Turn {
        // The order stage transfers leadership first. The other loops keep running until the
        // runtime stops them.
        if self.order.as_ref().is_some_and(|order| !order.is_stopped(now)) {
            self.stop_deadline = Some(now.plus(STOP_TIMEOUT));
            return turn;
        }

        if let Some(wal) = &mut self.wal {
            wal.close();
        }
        self.is_done |= self.wal.as_ref().is_none_or(WalWriter::is_closed) || now >= deadline;
        Turn { has_more_work: !self.is_done, ..turn }
    }

    /// Shows the state to the protocols after a turn of the apply stage. Other rounds change only
    /// a few gauges, so most of them skip this.
    fn publish_state(&mut self, now: Nanos) {
        let (Some(doors), Some(apply)) = (&self.doors, &self.apply) else { return };
        if apply.last_turn_at() < now && now.since(self.published_at) < PUBLISH_INTERVAL {
            return;
        }

        self.published_at = now;
        let (cluster_view, machine) = (apply.cluster_view(), apply.machine());
        doors.observe(&NodeState { now, cluster_view, machine });
    }

    fn progress(&self) -> Progress {
        let replica = self.order.as_ref().map(Order::replica);
        Progress {
            commit: replica.map_or(Index(0), |replica| replica.commit()),
            last_index: replica.map_or(Index(0), |replica| replica.log().last_index()),
            applied: self.apply.as_ref().map_or(Index(0), Apply::applied),
            edge_activity: self.edge.as_ref().map_or(0, Edge::activity_count),
        }
    }

    fn stages(&mut self) -> Stages<'_> {
        Stages {
            edge: self.edge.as_mut(),
            order: self.order.as_mut(),
            wal: self.wal.as_mut(),
            peers: self.peers.as_mut(),
            apply: self.apply.as_mut(),
            checkpoint: self.checkpoint.as_mut(),
            last_turns: &mut self.last_turns,
        }
    }
}

impl StageGroup for LoopStages {
    fn on_net<P: Ports>(&mut self, now: Nanos, event: NetEvent<'_>, ports: &mut P) {
        self.stages().on_net(now, event, ports);
    }

    fn on_disk<P: Ports>(&mut self, now: Nanos, event: DiskEvent, ports: &mut P) {
        self.stages().on_disk(now, event, ports);
    }

    fn on_wake(&mut self) {
        self.last_turns = LastTurns::default();
    }

    fn turn<P: Ports>(&mut self, now: Nanos, ports: &mut P) -> Turn {
        if self.stop_deadline.is_some() {
            self.last_turns = LastTurns::default(); // While stopping, run every stage in each turn.
        }
        let turn = self.stages().run_round(now, ports);

        self.publish_state(now);
        if let Some(reason) = self.halt_reason() {
            tracing::error!("stopping: {reason}");
            self.is_done = true;
        }

        match self.stop_deadline {
            Some(deadline) => self.advance_stop(now, deadline, turn),
            None => turn,
        }
    }

    fn is_quiet(&mut self) -> bool {
        if self.peers.is_some() && self.order.is_none() {
            // Only the order stage knows whether the peers' messages were just heartbeats.
            return false;
        }

        let progress = self.progress();
        let has_pending_requests = self.edge.as_ref().is_some_and(Edge::has_pending_requests);
        std::mem::replace(&mut self.last_progress, progress) == progress && !has_pending_requests
    }

    fn is_blocked_on_send(&self) -> bool {
        self.edge.as_ref().is_some_and(Edge::is_blocked_on_send)
            || self.peers.as_ref().is_some_and(Peers::is_blocked_on_send)
    }

    fn describe_work(&self) -> String {
        let apply = self.apply.as_ref().map(Apply::describe_largest_command);
        let edge = self.edge.as_ref().map(Edge::describe_work);
        apply.into_iter().chain(edge).collect::<Vec<_>>().join("; ")
    }

    fn on_stop(&mut self, now: Nanos) {
        self.stop_deadline = Some(now.plus(STOP_TIMEOUT));
        if let Some(order) = &mut self.order {
            order.stop(now);
        }
    }

    fn is_done(&self) -> bool {
        self.is_done
    }
}
