//! What all parts of the apply stage work on.

use std::sync::Arc;

use quorate_api::Machine;
use quorate_base::Nanos;
use quorate_base::ports::CommandPosition;
use quorate_checkpoint::CheckpointConfig;
use quorate_wal::message::Base;

use super::batches::BatchQueue;
use super::edges::Edges;
use super::links::{ApplyChannels, CheckpointLink, OrderLink, RESERVED_SLOTS};
use crate::gate::Gate;
use crate::message::{ApplyError, ApplyOut, ClusterView};

/// The state, its position in the log, and the way to the other stages.
pub(super) struct Context {
    /// The time of this turn.
    pub now: Nanos,
    pub machine: Gate,
    pub batches: BatchQueue,
    pub config: CheckpointConfig,
    /// This node's view of the cluster, which the doors report together with the state.
    pub cluster_view: Arc<ClusterView>,

    pub order: OrderLink,
    pub checkpoint: CheckpointLink,
    pub edges: Edges,

    /// Whether the checkpoint stage is loading a checkpoint that will replace the state.
    pub is_paused: bool,
    /// Whether the state is missing, because no checkpoint has been loaded yet or the state was
    /// dropped.
    pub is_stateless: bool,
    is_halted: bool,
}

impl Context {
    pub fn new(machine: Machine, base: Base, channels: ApplyChannels) -> Context {
        Context {
            now: Nanos(0),
            machine: Gate::new(machine),
            batches: BatchQueue::new(base),
            config: CheckpointConfig::default(),
            cluster_view: Arc::default(),
            order: OrderLink::new(channels.order),
            checkpoint: CheckpointLink::new(channels.checkpoint),
            edges: Edges::new(channels.edges),
            is_paused: false,
            is_stateless: base.index.0 > 0,
            is_halted: false,
        }
    }

    /// Whether the stage may apply commands and serve reads, which requires a state that is not
    /// being replaced.
    pub fn is_serving(&self) -> bool {
        !self.is_paused && !self.is_stateless && !self.is_halted && !self.edges.has_unsent_resets()
    }

    /// Whether the channels to the edges and to the order stage have capacity for a batch's output.
    pub fn has_output_capacity(&self) -> bool {
        self.order.free_slots() > RESERVED_SLOTS && self.edges.has_output_capacity()
    }

    pub fn set_cluster_view(&mut self, cluster_view: Arc<ClusterView>) {
        if cluster_view.members != self.cluster_view.members {
            self.machine.set_members(cluster_view.members.clone());
        }
        self.cluster_view = cluster_view;
    }

    /// Updates the values that the doors read without a query.
    pub fn publish_live_status(&self) {
        let is_recovered = !self.is_stateless && self.batches.is_recovered();
        self.machine.publish(&self.cluster_view.live, is_recovered);
    }

    /// If no batch is left to apply, sends a view to each edge that wants one.
    pub fn open_views_if_idle(&mut self) {
        if self.batches.is_empty() {
            let now = self.now;
            self.open_views(|subscribed_until| now < subscribed_until);
        }
    }

    /// Sends a view to each edge. Call this between two commands.
    pub fn open_views_for_all(&mut self) {
        self.open_views(|_| true);
    }

    fn open_views(&mut self, is_wanted: impl Fn(Nanos) -> bool) {
        if self.is_serving() && self.batches.is_recovered() {
            self.edges.send_views(&mut self.machine, self.batches.applied(), is_wanted);
        }
    }

    pub fn is_halted(&self) -> bool {
        self.is_halted
    }

    /// Stops the stage for good.
    pub fn halt(&mut self, error: ApplyError) {
        self.is_halted = true;
        self.machine.close_views();
        self.order.notify(ApplyOut::Halt(error));
    }

    /// Restarts the node because of a damaged leaf. The next process waits just before `command`.
    /// If this returns, the stage must halt with the returned error.
    pub fn restart(&self, command: Option<CommandPosition>) -> ApplyError {
        if let Some(reader) = &self.config.reader {
            reader.restart(&ApplyError::DamagedLeaf.to_string(), command);
        }
        ApplyError::DamagedLeaf
    }

    pub fn restart_or_halt(&mut self) {
        self.halt(self.restart(None));
    }
}
