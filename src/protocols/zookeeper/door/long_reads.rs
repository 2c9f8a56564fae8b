//! Reads that take more than one turn. They run on a read view of the tree while writes continue.
//!
//! To the client, such a read must appear to happen at the moment when the view was created. Its
//! watch is therefore set at that moment, and all later events and responses of the connection are
//! queued behind its response.

use std::collections::VecDeque;
use std::sync::Arc;

use quorate_api::door::{Cx, PENDING_LISTS_MAX, RevokedViews};
use quorate_api::{Progress, Rate};
use quorate_base::Nanos;
use quorate_base::meter::TURN_LIMIT;

use super::precheck::PrecheckState;
use super::queue::{QueuedRequest, RequestState};
use super::session::Session;
use super::{Zk, wire};
use crate::realm::read::internal_op;
use crate::realm::{ReadProgress, ReadView};

/// Long reads run one after the other, because each response can be megabytes long. After this much
/// work, which lists about half a million znodes, a read moves to the end of the queue after each
/// slice.
const EXCLUSIVE_WORK_MAX: usize = 8 * TURN_LIMIT;

/// A large response grows in steps of this size.
const GROWTH_BYTES: usize = 4 << 20;

/// A connection's long reads, oldest first. The queue is boxed because few connections ever have a
/// long read.
pub(super) type LongReads = Option<Box<VecDeque<LongRead>>>;

/// A long read in progress.
#[derive(Debug)]
pub(super) struct LongRead {
    xid: i32,
    started_at: Nanos,
    /// `internal_op::PRECHECK` for the precheck of a write, which stays in the queue meanwhile.
    opcode: i32,
    view: Arc<ReadView>,
    query: Vec<u8>,
    progress: ReadProgress,
    reply: Vec<u8>,
    /// Output to send after this read's response.
    queued_output: Vec<u8>,
    /// If set, the connection is closed for this reason after `queued_output` is sent.
    close_reason: Option<&'static str>,
}

impl Session {
    /// Returns the buffer for output to the client. While a long read is pending, this is the
    /// buffer that is sent after that read's response.
    pub(super) fn out<'a>(&'a mut self, cx: &'a mut Cx<'_>) -> &'a mut Vec<u8> {
        match self.last_long_read() {
            Some(read) => &mut read.queued_output,
            None => cx.out(),
        }
    }

    /// Sends an encoded event.
    #[inline]
    pub(super) fn write_event(&mut self, cx: &mut Cx<'_>, event: &[u8]) {
        if self.long_reads.is_some() {
            // The edge charges only for the bytes in its own buffer.
            cx.meter().charge_each(Rate::TRANSFER, event.len());
        }
        self.out(cx).extend_from_slice(event);
    }

    fn long_reads(&self) -> impl Iterator<Item = &LongRead> {
        self.long_reads.iter().flat_map(|reads| reads.iter())
    }

    /// The size in bytes of the unfinished responses to long reads, plus the output that is queued
    /// behind them.
    pub(super) fn queued_output_len(&self) -> usize {
        self.long_reads().map(|read| read.reply.len() + read.queued_output.len()).sum()
    }

    /// The memory that the long reads use, in bytes.
    pub(super) fn long_read_bytes(&self) -> usize {
        let read_bytes = |read: &LongRead| {
            size_of::<ReadView>()
                + read.query.len()
                + read.reply.capacity()
                + read.queued_output.capacity()
        };
        self.long_reads().map(read_bytes).sum()
    }

    pub(super) fn holds_revoked_view(&self, revoked_views: &RevokedViews) -> bool {
        self.long_reads().any(|read| revoked_views.contains(&read.view))
    }

    pub(super) fn is_at_long_read_limit(&self) -> bool {
        self.long_reads.as_ref().is_some_and(|reads| reads.len() >= PENDING_LISTS_MAX)
    }

    fn last_long_read(&mut self) -> Option<&mut LongRead> {
        self.long_reads.as_mut()?.back_mut()
    }

    /// Closes the connection once all queued output has been written.
    pub(super) fn close_after_output(&mut self, cx: &mut Cx<'_>, reason: &'static str) {
        match self.last_long_read() {
            Some(read) => read.close_reason = Some(reason),
            None => cx.close(reason),
        }
    }

    /// Starts a long read on `view` for the request at the front of the queue.
    pub(super) fn start_long_read(
        &mut self,
        door: &mut Zk,
        cx: &mut Cx<'_>,
        view: &Arc<ReadView>,
        query: &[u8],
    ) {
        let (xid, opcode) = match self.precheck {
            PrecheckState::Pending => (self.queue[0].xid, internal_op::PRECHECK),
            _ => self.detach_front(door, cx),
        };

        self.long_reads.get_or_insert_default().push_back(LongRead {
            xid,
            started_at: cx.now,
            opcode,
            view: view.clone(),
            query: query.to_vec(),
            progress: ReadProgress::default(),
            reply: Vec::new(),
            queued_output: Vec::new(),
            close_reason: None,
        });
        cx.request_exclusive_step();
        cx.suspend_request(xid as u64);
    }

    /// Takes a read out of the queue and sets its watches. Returns its xid and its opcode.
    fn detach_front(&mut self, door: &mut Zk, cx: &Cx<'_>) -> (i32, i32) {
        let QueuedRequest { xid, opcode, state, .. } = self.complete_front(door, cx.now);
        let RequestState::Issued(watch_target) = state else {
            unreachable!("only a plain read can be a long read")
        };
        if let Some(target) = watch_target {
            door.set_read_watches(cx, opcode, &target, None);
        }
        (xid, opcode)
    }

    /// When the oldest long read has begun.
    pub(super) fn long_read_started_at(&self) -> Option<Nanos> {
        self.long_reads().next().map(|read| read.started_at)
    }

    /// Works on the oldest long read for one slice, if it is the connection's turn.
    pub(super) fn continue_long_reads(&mut self, door: &mut Zk, cx: &mut Cx<'_>) {
        if self.long_reads.is_none() || !cx.admit_exclusive_step() {
            return;
        }

        if self.step_long_read(door, cx).is_none_or(|work| work >= EXCLUSIVE_WORK_MAX) {
            cx.end_exclusive_scan();
        }
        if self.long_reads.is_some() {
            cx.request_exclusive_step();
        }
    }

    /// Works on the oldest long read for one slice. Returns its work so far if it is unfinished.
    fn step_long_read(&mut self, door: &mut Zk, cx: &mut Cx<'_>) -> Option<usize> {
        let reads = self.long_reads.as_mut()?;
        let read = reads.front_mut().expect("an empty queue is removed");
        cx.resume_request(read.xid as u64);

        // Doubling a large buffer could exceed the memory for clients, although the response fits.
        if read.reply.len() > GROWTH_BYTES
            && read.reply.capacity() - read.reply.len() < GROWTH_BYTES / 2
        {
            read.reply.reserve_exact(GROWTH_BYTES);
        }

        let step =
            read.view.read_step(&read.query, &mut read.progress, &mut read.reply, cx.meter());
        if step == Progress::Pending {
            cx.suspend_request(read.xid as u64);
            return Some(read.progress.work());
        }

        let read = reads.pop_front().expect("not empty");
        if reads.is_empty() {
            self.long_reads = None;
        }
        self.finish_long_read(door, cx, read);
        None
    }

    fn finish_long_read(&mut self, door: &mut Zk, cx: &mut Cx<'_>, read: LongRead) {
        let LongRead { xid, opcode, mut reply, queued_output, close_reason, .. } = read;
        if opcode == internal_op::PRECHECK {
            // No later long read exists, because a precheck blocks the input.
            self.on_precheck(door, cx, &reply);
        } else {
            let reply_len = door.audit_reply(self, cx.now, opcode, &reply).len();
            reply.truncate(reply_len);
            wire::move_reply(cx.out(), xid, reply);
        }

        cx.out().extend_from_slice(&queued_output);
        if let Some(reason) = close_reason {
            cx.close(reason);
        }
    }
}
