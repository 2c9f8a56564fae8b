//! Sends checkpoint deltas to lagging members.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_base::{Index, Nanos, NodeId};
use quorate_observe::Task;
use quorate_tables::checkpoint::{CorruptionError, DeltaSender};
use quorate_wal::pages::Root;
use tracing::Span;

use super::IDLE_TIMEOUT;
use crate::message::CheckpointOut;
use crate::pages::PageWriter;
use crate::reads::ReadScheduler;
use crate::stage::Context;

/// The maximum number of concurrent outgoing transfers.
const SENDERS_MAX: usize = 8;
/// Further requests from a peer are ignored while this many of the delta parts that it has
/// requested are not sent yet.
const PENDING_PARTS_MAX: usize = 64;
/// The pause after a part is computed from this rate. It is high, because a transfer must outrun
/// the log.
const SEND_BYTES_PER_SEC: u64 = 1 << 30;

#[derive(Default)]
pub struct Senders {
    by_peer: BTreeMap<NodeId, Sender>,
    paused_until: Nanos,
}

/// Produces the parts of a delta for one peer.
struct Sender {
    since: Index,
    delta: DeltaSender,
    reads: ReadScheduler,
    timeout_at: Nanos,
    span: Span,
}

impl Sender {
    /// Runs one step, and sends the complete parts. Returns their size.
    fn step(&mut self, cx: &mut Context, to: NodeId) -> Result<u64, CorruptionError> {
        if self.delta.has_work() {
            self.delta.step()?;
        }
        self.reads.start_reads(&mut self.delta, &mut cx.reads);

        let index = self.reads.root.index;
        let mut sent_bytes = 0;
        while let Some((part, bytes)) = self.delta.next_part() {
            sent_bytes += bytes.len() as u64;
            cx.send_to_order(CheckpointOut::DeltaPart { to, index, part, bytes });
        }
        Ok(sent_bytes)
    }
}

impl Senders {
    pub fn on_request(
        &mut self,
        cx: &mut Context,
        to: NodeId,
        root: Arc<Root>,
        since: Index,
        part: u64,
    ) {
        let timeout_at = cx.now.plus(IDLE_TIMEOUT);
        if let Some(sender) = self.by_peer.get_mut(&to)
            && Arc::ptr_eq(&root, &sender.reads.root)
            && since == sender.since
            && (sender.delta.pending_parts() >= PENDING_PARTS_MAX
                || sender.delta.request_part(part))
        {
            sender.timeout_at = timeout_at;
            return;
        }

        self.by_peer.remove(&to);
        match DeltaSender::new(&root.manifest, root.extent_bytes, since.0) {
            Ok(_) if self.by_peer.len() >= SENDERS_MAX => {}
            Ok(mut delta) => {
                let span = tracing::error_span!("transfer", index = %root.index, %to);
                tracing::debug!(
                    parent: &span,
                    %since,
                    "sending the changes of the state to a peer"
                );

                delta.request_part(part);
                let reads = ReadScheduler::new(root);
                self.by_peer.insert(to, Sender { since, delta, reads, timeout_at, span });
            }
            Err(error) => report_error(cx, &root, &error),
        }
    }

    /// Ends the transfers of checkpoints that the node has given up, and which keep their extents
    /// only for these transfers.
    pub fn end_obsolete(&mut self, pages: &PageWriter) {
        self.by_peer.retain(|_, sender| pages.has_root_file(&sender.reads.root));
    }

    pub fn on_read(&mut self, cx: &mut Context, read_id: u64, bytes: &[u8]) {
        self.for_each(cx, |cx, _, sender| {
            sender.reads.on_read(&mut sender.delta, &mut cx.reads, read_id, bytes)
        });
    }

    /// Runs one step of each transfer. Returns the time of the next poll.
    pub fn poll(&mut self, cx: &mut Context) -> Nanos {
        if cx.now < self.paused_until {
            return self.paused_until;
        }
        self.by_peer.retain(|_, sender| cx.now < sender.timeout_at);

        let mut deadline = Nanos::MAX;
        let mut sent_bytes = 0;
        self.for_each(cx, |cx, to, sender| {
            sent_bytes += sender.step(cx, to)?;
            let poll_at = if sender.delta.has_work() { cx.now } else { sender.timeout_at };
            deadline = deadline.min(poll_at);
            Ok(())
        });

        if sent_bytes > 0 {
            let volume = &cx.config.volume;
            volume.checkpoints.sent_bytes.add(sent_bytes);
            volume.pacer.mark(Task::Transfer, cx.now);

            let work = Nanos::for_bytes(sent_bytes, SEND_BYTES_PER_SEC);
            self.paused_until = cx.now.plus(volume.pacer.pause_after(cx.now, work));
        }
        deadline
    }

    /// Calls `action` for each sender, and drops the senders for which it fails.
    fn for_each(
        &mut self,
        cx: &mut Context,
        mut action: impl FnMut(&mut Context, NodeId, &mut Sender) -> Result<(), CorruptionError>,
    ) {
        self.by_peer.retain(|to, sender| {
            let Err(error) = action(cx, *to, sender) else { return true };
            sender.span.in_scope(|| report_error(cx, &sender.reads.root, &error));
            false
        });
    }
}

/// Reports that `root` cannot be sent.
fn report_error(cx: &mut Context, root: &Root, error: &CorruptionError) {
    tracing::error!(index = %root.index, "this checkpoint cannot be read for a peer: {error}");
    cx.send_to_order(CheckpointOut::CheckpointUnreadable { index: root.index });
}
