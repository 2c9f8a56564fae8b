//! The two ends of a delta transfer. The sender reads one of its checkpoints, and the receiver writes a new checkpoint.

use std::sync::Arc;

use quorate_base::{Index, Nanos, NodeId};
use quorate_journal::message::{Base, StoreIn};
use quorate_journal::pages::Root;
use quorate_state::checkpoint::{CheckpointIndex, CorruptionError, DeltaReceiver, DeltaSender, ReceiveStep};
use tracing::Span;

use super::reads::ReadScheduler;
use super::{EXTENTS_IN_FLIGHT_MAX, RequestIds};
use crate::message::ReceiveEvent;

/// Further requests from a peer are ignored while this many of the delta parts that it has requested are not sent yet.
const PENDING_PARTS_MAX: usize = 64;

/// Produces the parts of a delta for one peer.
pub struct CheckpointSender {
    pub to: NodeId,
    since: Index,
    pub delta: DeltaSender,
    pub reads: ReadScheduler,
    /// The time of the peer's last request.
    pub last_request_at: Nanos,
    pub span: Span,
}

impl CheckpointSender {
    pub fn new(to: NodeId, root: Arc<Root>, since: Index) -> Result<CheckpointSender, CorruptionError> {
        let delta = DeltaSender::new(&root.manifest, root.extent_bytes, since.0)?;
        let span = tracing::error_span!("transfer", index = %root.index, %to);
        tracing::debug!(parent: &span, %since, "sending the changes of the state to a peer");
        Ok(CheckpointSender { to, since, delta, reads: ReadScheduler::new(root), last_request_at: Nanos(0), span })
    }

    /// Handles the peer's request for `part`. Returns false if the caller must create a new sender to serve it.
    pub fn request_part(&mut self, now: Nanos, root: &Arc<Root>, since: Index, part: u64) -> bool {
        self.last_request_at = now;
        let is_same = Arc::ptr_eq(root, &self.reads.root) && since == self.since;
        is_same && (self.delta.pending_parts() >= PENDING_PARTS_MAX || self.delta.request_part(part))
    }
}

/// Writes the checkpoint at `base` from the parts of a delta that a peer sends.
pub struct CheckpointReceiver {
    base: Base,
    delta: DeltaReceiver,
    /// Reads the local checkpoint, if the delta builds on one.
    reads: Option<ReadScheduler>,
    /// The number of extents that are not yet durable.
    extents_in_flight: usize,
    /// The write of the root, held back until all extents are durable.
    pending_root: Option<StoreIn>,
    is_done: bool,
    /// When the last part arrived.
    pub last_part_at: Nanos,
    pub span: Span,
}

impl CheckpointReceiver {
    /// Creates a receiver that builds on the local checkpoint `root`, which `checkpoint_index` describes. If `root` is `None`, it
    /// receives the full state.
    pub fn new(
        now: Nanos,
        base: Base,
        checkpoint_index: &CheckpointIndex,
        root: Option<Arc<Root>>,
    ) -> CheckpointReceiver {
        CheckpointReceiver {
            base,
            delta: DeltaReceiver::new(checkpoint_index),
            reads: root.map(ReadScheduler::new),
            extents_in_flight: 0,
            pending_root: None,
            is_done: false,
            last_part_at: now,
            span: tracing::error_span!("transfer", index = %base.index),
        }
    }

    pub fn push(&mut self, now: Nanos, part: Vec<u8>) {
        self.last_part_at = now;
        self.delta.push(part);
    }

    pub fn on_written(&mut self, index: Index) {
        self.extents_in_flight = self.extents_in_flight.saturating_sub(usize::from(index == self.base.index));
    }

    /// Whether the receiver is blocked until the next part arrives.
    pub fn needs_input(&self) -> bool {
        !self.is_done && self.delta.is_starved()
    }

    pub fn has_work(&self) -> bool {
        match self.is_done {
            true => self.pending_root.is_some() && self.extents_in_flight == 0,
            false => self.delta.has_work() && self.extents_in_flight < EXTENTS_IN_FLIGHT_MAX,
        }
    }

    /// Runs one bounded step. Returns an event for the order stage, if any.
    pub fn step(&mut self) -> Result<Option<ReceiveEvent>, CorruptionError> {
        if self.is_done {
            return Ok(self.pending_root.take().map(ReceiveEvent::Store));
        }
        Ok(match self.delta.step()? {
            ReceiveStep::More => None,
            ReceiveStep::PartConsumed => Some(ReceiveEvent::PartConsumed),
            ReceiveStep::Extent(number, block) => {
                self.extents_in_flight += 1;
                Some(ReceiveEvent::Store(StoreIn::WriteExtent { index: self.base.index, number, block }))
            }
            ReceiveStep::Done { manifest, extents } => {
                self.is_done = true;
                self.pending_root = Some(StoreIn::CheckpointRoot { base: self.base, extents, manifest });
                None
            }
        })
    }

    pub fn next_read(&mut self, request_ids: &mut RequestIds) -> Option<StoreIn> {
        self.reads.as_mut()?.next_read(&mut self.delta, request_ids)
    }

    pub fn on_read(&mut self, request_id: u64, bytes: &[u8]) -> Result<(), CorruptionError> {
        self.reads.as_mut().map_or(Ok(()), |reads| reads.on_read(&mut self.delta, request_id, bytes))
    }
}
