//! Sends checkpoint deltas to lagging members, and receives a delta when this member lags.

use std::sync::Arc;

use quorate_base::{Index, Nanos, NodeId};
use quorate_journal::message::{Base, StoreIn};
use quorate_journal::pages::Root;
use quorate_state::checkpoint::{CheckpointIndex, CorruptionError};

use super::Apply;
use crate::checkpoints::{CheckpointReceiver, CheckpointSender};
use crate::message::{ApplyOut, ReceiveEvent};

/// A transfer is aborted after the peer has been silent for this long.
const IDLE_TIMEOUT: Nanos = Nanos(30_000_000_000);
/// The idle timeout of a receiver while a local checkpoint is due. It is shorter than `IDLE_TIMEOUT`, because the local
/// checkpoint must wait for the transfer.
const IDLE_TIMEOUT_CHECKPOINT_DUE: Nanos = Nanos(3_000_000_000);
/// The maximum number of concurrent outgoing transfers.
const SENDERS_MAX: usize = 8;
const RECEIVE_STEPS_PER_TURN: usize = 4;

#[derive(Default)]
pub(super) struct Transfers {
    senders: Vec<CheckpointSender>,
    /// The id of the current receive attempt, assigned by the order stage.
    attempt: u32,
    /// The checkpoint to receive in an attempt that has not started yet. The attempt builds on the local checkpoint, so it waits
    /// until that checkpoint is loaded.
    pending_base: Option<Base>,
    receiver: Option<CheckpointReceiver>,
    /// Set after a delta fails, so that the next attempt requests the full state.
    pub needs_full_state: bool,
    /// Whether the local state was dropped to free memory for the received state.
    pub has_dropped_state: bool,
}

impl Transfers {
    pub fn is_receiving(&self) -> bool {
        self.receiver.is_some()
    }

    /// Cancels the current attempt to receive a checkpoint. `next`, if given, holds the id and the target of the next attempt.
    pub fn restart_receive(&mut self, next: Option<(u32, Base)>) {
        self.receiver = None;
        self.pending_base = next.map(|(_, base)| base);
        self.attempt = next.map_or(self.attempt, |(attempt, _)| attempt);
    }

    pub fn on_state_loaded(&mut self) {
        self.has_dropped_state = false;
        self.needs_full_state = false;
    }

    pub fn on_written(&mut self, index: Index) {
        self.receiver.iter_mut().for_each(|receiver| receiver.on_written(index));
    }
}

impl Apply {
    /// Handles a request from peer `to` for one part of a delta: the changes between the peer's checkpoint at `since` and this
    /// node's checkpoint `root`.
    pub(super) fn on_part_request(&mut self, to: NodeId, root: Arc<Root>, since: Index, part: u64) {
        let (now, senders) = (self.now, &mut self.transfers.senders);
        if senders.iter_mut().any(|sender| sender.to == to && sender.request_part(now, &root, since, part)) {
            return;
        }
        senders.retain(|sender| sender.to != to);
        match CheckpointSender::new(to, root.clone(), since) {
            Ok(_) if senders.len() >= SENDERS_MAX => {}
            Ok(mut sender) => {
                sender.request_part(now, &root, since, part);
                senders.push(sender);
            }
            Err(error) => self.on_send_error(&root, &error),
        }
    }

    fn on_send_error(&mut self, root: &Root, error: &CorruptionError) {
        tracing::error!(index = %root.index, "this checkpoint cannot be read for a peer: {error}");
        if let CorruptionError::Checksum { offset } = error {
            root.extent(offset / root.extent_bytes).into_iter().for_each(|extent| self.checkpointer.on_damaged(extent));
        }
        self.notify_order(ApplyOut::CheckpointUnreadable { index: root.index });
    }

    /// Calls `action` for each sender, and drops the senders for which it fails.
    fn for_each_sender(
        &mut self,
        mut action: impl FnMut(&mut Apply, &mut CheckpointSender) -> Result<(), CorruptionError>,
    ) {
        let mut senders = std::mem::take(&mut self.transfers.senders);
        senders.retain_mut(|sender| {
            let Err(error) = action(self, sender) else { return true };
            sender.span.in_scope(|| self.on_send_error(&sender.reads.root, &error));
            false
        });
        self.transfers.senders = senders;
    }

    pub(super) fn on_transfer_read(&mut self, request_id: u64, bytes: &[u8]) {
        self.for_each_sender(|_, sender| sender.reads.on_read(&mut sender.delta, request_id, bytes));
        if let Some(Err(error)) = self.transfers.receiver.as_mut().map(|receiver| receiver.on_read(request_id, bytes)) {
            self.on_receive_error(&error);
        }
    }

    pub(super) fn on_part(&mut self, part: Vec<u8>) {
        self.checkpoint_config.volume.checkpoints.received_bytes.add(part.len() as u64);
        if let Some(receiver) = &mut self.transfers.receiver {
            receiver.push(self.now, part);
        }
    }

    fn report_receive_event(&mut self, event: ReceiveEvent) {
        self.notify_order(ApplyOut::ReceiveProgress(self.transfers.attempt, event));
    }

    fn on_receive_error(&mut self, error: &CorruptionError) {
        let _span = self.transfers.receiver.as_ref().map(|receiver| receiver.span.clone().entered());
        tracing::error!("a peer's checkpoint cannot be received: {error}; requesting the whole state");
        let is_malformed = matches!(error, CorruptionError::Malformed(_));
        self.checkpoint_config.volume.checkpoints.failed_deltas.add(is_malformed.into());
        self.transfers.receiver = None;
        self.transfers.needs_full_state = true;
        self.report_receive_event(ReceiveEvent::Failed);
    }

    fn begin_receiving(&mut self, base: Base) {
        if let Some(event) = self.checkpointer.abandon(self.now) {
            self.notify_order(event);
        }
        let can_build_on = |local: &Arc<Root>| local.index <= base.index && !self.transfers.needs_full_state;
        let parent = self.checkpointer.root.clone().filter(can_build_on);
        let since = parent.as_ref().map_or(Index(0), |local| local.index);
        let empty_index = CheckpointIndex::new(self.checkpoint_config.extent_bytes);
        let checkpoint_index = if parent.is_some() { &self.checkpointer.checkpoint_index } else { &empty_index };
        let receiver = CheckpointReceiver::new(self.now, base, checkpoint_index, parent.clone());
        tracing::info!(parent: &receiver.span, %since, "receiving the changes of the state from a peer");
        self.transfers.receiver = Some(receiver);
        let index = base.index;
        let begin_request = StoreIn::CheckpointBegin { index, total_bytes: 0, log_allowance_bytes: None, parent };
        self.report_receive_event(ReceiveEvent::Store(begin_request));
        self.report_receive_event(ReceiveEvent::Store(StoreIn::Unthrottle { index: Some(index) }));
        self.report_receive_event(ReceiveEvent::NeedsChangesSince(since));
    }

    /// Runs a bounded amount of work for each transfer. Returns the time of the next poll.
    pub(super) fn poll_transfers(&mut self) -> Nanos {
        let (now, mut deadline) = (self.now, Nanos::MAX);
        self.transfers.senders.retain(|sender| now < sender.last_request_at.plus(IDLE_TIMEOUT));
        self.for_each_sender(|apply, sender| {
            if sender.delta.has_work() {
                sender.delta.step()?;
            }
            while let Some(read) = sender.reads.next_read(&mut sender.delta, &mut apply.request_ids) {
                apply.notify_order(ApplyOut::Store(read));
            }
            while let Some((part, bytes)) = sender.delta.next_part() {
                apply.checkpoint_config.volume.checkpoints.sent_bytes.add(bytes.len() as u64);
                apply.notify_order(ApplyOut::DeltaPart { to: sender.to, index: sender.reads.root.index, part, bytes });
            }
            let timeout_at = sender.last_request_at.plus(IDLE_TIMEOUT);
            deadline = deadline.min(if sender.delta.has_work() { now } else { timeout_at });
            Ok(())
        });
        if let Some(base) = self.transfers.pending_base.take_if(|_| self.loader.is_none()) {
            self.begin_receiving(base);
        }
        deadline.min(self.poll_receiver())
    }

    fn poll_receiver(&mut self) -> Nanos {
        for _ in 0..RECEIVE_STEPS_PER_TURN {
            let Some(receiver) = self.transfers.receiver.as_mut().filter(|receiver| receiver.has_work()) else {
                break;
            };
            match receiver.step() {
                Ok(event) => event.into_iter().for_each(|event| self.report_receive_event(event)),
                Err(error) => self.on_receive_error(&error),
            }
        }
        while let Some(read) =
            self.transfers.receiver.as_mut().and_then(|receiver| receiver.next_read(&mut self.request_ids))
        {
            self.notify_order(ApplyOut::Store(read));
        }
        let Some(receiver) = &self.transfers.receiver else { return Nanos::MAX };
        if !receiver.needs_input() {
            return if receiver.has_work() { self.now } else { Nanos::MAX };
        }
        let is_checkpoint_due = self.checkpointer.next_start_time(self.applied) < Nanos::MAX;
        let deadline =
            receiver.last_part_at.plus(if is_checkpoint_due { IDLE_TIMEOUT_CHECKPOINT_DUE } else { IDLE_TIMEOUT });
        if self.now < deadline {
            return deadline;
        }
        tracing::debug!(parent: &receiver.span, "the peer has stopped sending");
        self.transfers.receiver = None;
        self.report_receive_event(ReceiveEvent::Failed);
        self.now
    }
}
