//! Builds a checkpoint from the parts of a peer's delta.

use quorate_base::{Index, Nanos};
use quorate_tables::checkpoint::{CheckpointIndex, CorruptionError, DeltaReceiver, ReceiveStep};
use quorate_wal::message::Base;
use tracing::Span;

use super::IDLE_TIMEOUT;
use crate::checkpointer::Checkpointer;
use crate::message::{CheckpointOut, ReceiveEvent};
use crate::pages::Outcome;
use crate::reads::ReadScheduler;
use crate::stage::Context;

/// Replaces `IDLE_TIMEOUT` while a local checkpoint is due, because that checkpoint must wait for
/// the transfer.
const IDLE_TIMEOUT_CHECKPOINT_DUE: Nanos = Nanos(3_000_000_000);
const STEPS_PER_TURN: usize = 4;

#[derive(Default)]
pub struct Receiver {
    /// The id of the current attempt, assigned by the order stage.
    attempt_id: u32,
    /// The checkpoint to receive in an attempt that has not started yet.
    pending_base: Option<Base>,
    /// A complete transfer stays here until its checkpoint is loaded or discarded, so that no local
    /// checkpoint begins.
    transfer: Option<Transfer>,
    /// Set after a delta fails, so that the next attempt requests the full state.
    pub needs_full_state: bool,
    /// Whether the last attempt that lacked space was a delta. A delta leaves more garbage, but the
    /// whole state needs more free space, so the attempts alternate.
    was_delta_too_large: bool,
}

struct Transfer {
    delta: DeltaReceiver,
    /// Reads the local checkpoint, if the delta builds on one.
    reads: Option<ReadScheduler>,
    /// See `delta_limit`.
    bytes_max: u64,
    is_complete: bool,
    last_part_at: Nanos,
    span: Span,
}

impl Transfer {
    fn has_work(&self, cx: &Context) -> bool {
        !self.is_complete && self.delta.has_work() && cx.pages.can_accept()
    }

    fn step(&mut self, cx: &mut Context) -> Result<Option<ReceiveEvent>, CorruptionError> {
        match self.delta.step()? {
            ReceiveStep::More => {}
            ReceiveStep::PartConsumed => return Ok(Some(ReceiveEvent::PartConsumed)),
            ReceiveStep::Extent(number, block) => cx.pages.push(number, block),
            ReceiveStep::Done { manifest, extents } => {
                self.is_complete = true;
                cx.pages.finish(extents, manifest);
            }
        }
        Ok(self.is_complete.then_some(ReceiveEvent::Received))
    }
}

/// The bytes that a delta may add to the local checkpoint. A delta is not cleaned, so the leaves
/// that it replaces stay as garbage. With too much of that, no later checkpoint would fit.
fn delta_limit(local_bytes: u64, checkpoint_max: u64) -> u64 {
    checkpoint_max.saturating_add(checkpoint_max / 32).saturating_sub(local_bytes)
}

impl Receiver {
    pub fn is_receiving(&self) -> bool {
        self.transfer.is_some()
    }

    /// Ends the current attempt. A root that is already sealed stays on disk.
    pub fn cancel(&mut self, cx: &mut Context) {
        self.pending_base = None;
        if self.transfer.take().is_some() {
            cx.pages.cancel();
        }
    }

    pub fn restart(&mut self, cx: &mut Context, attempt_id: u32, base: Base) {
        self.cancel(cx);
        self.attempt_id = attempt_id;
        self.pending_base = Some(base);
    }

    pub fn on_part(&mut self, cx: &Context, part: Vec<u8>) {
        cx.config.volume.checkpoints.received_bytes.add(part.len() as u64);
        if let Some(transfer) = &mut self.transfer {
            transfer.last_part_at = cx.now;
            transfer.delta.push(part);
        }
    }

    pub fn on_read(&mut self, cx: &mut Context, read_id: u64, bytes: &[u8]) {
        if let Some(Transfer { delta, reads: Some(reads), .. }) = &mut self.transfer
            && let Err(error) = reads.on_read(delta, &mut cx.reads, read_id, bytes)
        {
            self.on_error(cx, &error);
        }
    }

    /// Does a bounded amount of work. Returns the time of the next poll.
    pub fn poll(&mut self, cx: &mut Context, checkpointer: &mut Checkpointer) -> Nanos {
        if let Some(base) = self.pending_base.take() {
            self.begin(cx, checkpointer, base);
        }

        self.follow_writes(cx);
        self.run_steps(cx);

        let Some(transfer) = self.transfer.as_mut().filter(|transfer| !transfer.is_complete) else {
            return Nanos::MAX;
        };
        if cx.pages.written_bytes() > transfer.bytes_max {
            tracing::info!(
                parent: &transfer.span,
                "the changes would take too much disk space; requesting the whole state"
            );
            self.was_delta_too_large = true;
            self.fail(cx);
            return Nanos::MAX;
        }

        if let Some(reads) = &mut transfer.reads {
            reads.start_reads(&mut transfer.delta, &mut cx.reads);
        }
        if !transfer.delta.is_starved() {
            return if transfer.has_work(cx) { cx.now } else { Nanos::MAX };
        }

        let is_checkpoint_due = checkpointer.schedule.due_at() < Nanos::MAX;
        let timeout = if is_checkpoint_due { IDLE_TIMEOUT_CHECKPOINT_DUE } else { IDLE_TIMEOUT };
        let deadline = transfer.last_part_at.plus(timeout);
        if cx.now >= deadline {
            tracing::debug!(parent: &transfer.span, "the peer has stopped sending");
            self.fail(cx);
        }
        deadline
    }

    /// Reports the end of the transfer if its root is sealed or a write has failed.
    fn follow_writes(&mut self, cx: &mut Context) {
        if self.transfer.is_none() {
            return;
        }

        match cx.pages.take_outcome() {
            Some(Outcome::Sealed { root, .. }) => {
                self.was_delta_too_large = false;
                self.report(cx, ReceiveEvent::Sealed(root));
            }
            Some(Outcome::Failed) => {
                self.was_delta_too_large ^= cx.pages.is_disk_full;
                self.fail(cx);
            }
            None => {}
        }
    }

    fn run_steps(&mut self, cx: &mut Context) {
        for _ in 0..STEPS_PER_TURN {
            let Some(transfer) = self.transfer.as_mut().filter(|transfer| transfer.has_work(cx))
            else {
                break;
            };

            match transfer.step(cx) {
                Ok(Some(event)) => self.report(cx, event),
                Ok(None) => {}
                Err(error) => self.on_error(cx, &error),
            }
        }
    }

    fn begin(&mut self, cx: &mut Context, checkpointer: &mut Checkpointer, base: Base) {
        checkpointer.abandon(cx);

        let wants_delta = !self.needs_full_state && !self.was_delta_too_large;
        let parent =
            checkpointer.root.clone().filter(|local| local.index <= base.index && wants_delta);
        let (since, delta) = match &parent {
            Some(local) => (local.index, DeltaReceiver::new(&checkpointer.index)),
            None => (Index(0), DeltaReceiver::new(&CheckpointIndex::new(cx.config.extent_bytes))),
        };
        let reads = parent.clone().map(ReadScheduler::new);

        let span = tracing::error_span!("transfer", index = %base.index);
        tracing::info!(parent: &span, %since, "receiving the changes of the state from a peer");

        let bytes_max = match &parent {
            Some(local) if !cx.pages.is_disk_full => {
                delta_limit(local.total_bytes(), cx.config.volume.checkpoint_max())
            }
            _ => u64::MAX,
        };
        self.transfer = Some(Transfer {
            delta,
            reads,
            bytes_max,
            is_complete: false,
            last_part_at: cx.now,
            span,
        });

        cx.pages.begin(cx.now, base, parent, None);
        self.report(cx, ReceiveEvent::NeedsChangesSince(since));
    }

    fn report(&self, cx: &mut Context, event: ReceiveEvent) {
        cx.send_to_order(CheckpointOut::ReceiveProgress(self.attempt_id, event));
    }

    fn on_error(&mut self, cx: &mut Context, error: &CorruptionError) {
        let _span = self.transfer.as_ref().map(|transfer| transfer.span.clone().entered());
        tracing::error!(
            "a peer's checkpoint cannot be received: {error}; requesting the whole state"
        );

        let is_mismatch = matches!(error, CorruptionError::Malformed(_));
        cx.config.volume.checkpoints.failed_deltas.add(is_mismatch.into());
        self.needs_full_state = true;
        self.fail(cx);
    }

    fn fail(&mut self, cx: &mut Context) {
        self.cancel(cx);
        self.report(cx, ReceiveEvent::Failed);
    }
}
