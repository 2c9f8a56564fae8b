//! Executes the reads of one message in order, with a bounded amount of work per turn.

use std::sync::Arc;

use quorate_api::{Meter, Query, QueryCursor, QueryError, QueryStep, Rate};
use quorate_base::work;
use quorate_tables::table::PREFETCH_KEYS_MAX;

use super::context::Context;
use super::paging::{Paging, Readiness};
use super::read_views::IssuedViews;
use crate::account::AbandonedReads;
use crate::message::{EdgeOut, ReadItem, ReadResponses, Reads};

/// The number of records that reads may visit per turn, about half a millisecond of work.
pub const READ_RECORDS_PER_TURN: usize = work::RECORDS_PER_TURN;
/// Buffered responses are sent to the edge once they reach this size.
pub(super) const MESSAGE_BYTES: usize = 256 << 10;
/// The maximum bytes reserved for a response before its size is known.
const RESPONSE_RESERVE_MAX: usize = 16 << 10;

/// Serves one message at a time. The buffered responses belong to that message, and end with a
/// partial response while a query waits for its next turn.
pub(super) struct QueryRunner {
    message: Option<Message>,
    /// The meter of the current read, and where that read continues if it has yielded.
    meter: Meter,
    resume: Option<QueryCursor>,
    /// The part of the meter's work that `turn_work` has included.
    counted_work: usize,
    /// The work that the reads of one turn may usually do.
    slice: usize,
    /// The work that the reads of this turn may do, and the work that they have done.
    turn_work_max: usize,
    turn_work: usize,
    responses: ReadResponses,
    /// The average size of recent responses, used to preallocate the response buffer.
    average_response_bytes: usize,
    /// For each edge, the reads whose connections have closed.
    abandoned_reads: Vec<Arc<AbandonedReads>>,
    issued_views: IssuedViews,
}

/// The reads that are being served.
struct Message {
    reads: Reads,
    /// The position of the first read without a response.
    next: usize,
}

impl Message {
    fn peek(&self) -> Option<(ReadItem, &[u8])> {
        let item = *self.reads.items.get(self.next)?;
        Some((item, self.reads.query(self.next)))
    }
}

impl Default for QueryRunner {
    fn default() -> QueryRunner {
        QueryRunner {
            message: None,
            meter: Meter::for_turn(work::TURN_BUDGET),
            resume: None,
            counted_work: 0,
            slice: work::TURN_BUDGET,
            turn_work_max: work::TURN_BUDGET,
            turn_work: 0,
            responses: ReadResponses::default(),
            average_response_bytes: 0,
            abandoned_reads: Vec::new(),
            issued_views: IssuedViews::default(),
        }
    }
}

impl QueryRunner {
    pub fn set_records_per_turn(&mut self, records_per_turn: usize) {
        self.slice = records_per_turn.saturating_mul(work::RECORD_COST);
    }

    pub fn set_abandoned_reads(&mut self, abandoned_reads: Vec<Arc<AbandonedReads>>) {
        self.abandoned_reads = abandoned_reads;
    }

    pub fn issued_views(&self) -> &IssuedViews {
        &self.issued_views
    }

    /// Whether a message is partly served.
    pub fn is_busy(&self) -> bool {
        self.message.is_some()
    }

    /// The read at which that message continues, with its query.
    pub fn next_read(&self) -> Option<(ReadItem, &[u8])> {
        self.message.as_ref()?.peek()
    }

    /// Whether that read has begun in an earlier turn.
    pub fn is_within_query(&self) -> bool {
        self.resume.is_some()
    }

    /// Revokes old views if necessary, and renews the budget.
    pub fn begin_turn(&mut self, cx: &mut Context) {
        self.issued_views.revoke_old(cx);
        self.turn_work_max = self.slice;
        self.turn_work = 0;
    }

    /// Lets this turn continue the current read, but begin no other.
    pub fn limit_turn_to_one_step(&mut self) {
        self.turn_work_max = 1;
    }

    /// The work since `begin_turn`, in the unit of `quorate_base::work`.
    pub fn turn_work(&self) -> usize {
        self.turn_work
    }

    /// Discards a partial response, so that its read starts over on the new state.
    pub fn on_state_replaced(&mut self) {
        self.issued_views.on_state_replaced();
        if let Some(cursor) = self.resume.take() {
            self.responses.bytes.truncate(cursor.response_offset);
            self.end_read();
        }
    }

    /// Starts serving `reads`. Returns false if some of them must wait for a later turn.
    pub fn start(&mut self, cx: &mut Context, paging: &mut Paging, reads: Reads) -> bool {
        assert!(!self.is_busy(), "reads would be served out of order");
        if reads.items.is_empty() {
            return true;
        }

        self.message = Some(Message { reads, next: 0 });
        self.resume(cx, paging)
    }

    /// Starts serving `reads`, but sends nothing. If all of them run at once and `take_responses`
    /// accepts the result, returns their buffer. Otherwise `resume` continues with them.
    pub fn try_serve(
        &mut self,
        cx: &mut Context,
        paging: &mut Paging,
        reads: Reads,
        take_responses: impl FnOnce(&mut ReadResponses) -> bool,
    ) -> Option<Reads> {
        assert!(!self.is_busy(), "reads would be served out of order");
        let mut message = Message { reads, next: 0 };
        if self.run(cx, paging, &mut message) && take_responses(&mut self.responses) {
            return Some(message.reads);
        }

        self.message = Some(message);
        None
    }

    /// Continues serving the current message. Returns true once all its reads are served.
    pub fn resume(&mut self, cx: &mut Context, paging: &mut Paging) -> bool {
        let has_room = |message: &mut Message| cx.edges.has_room(message.reads.edge_id);
        let Some(mut message) = self.message.take_if(has_room) else { return !self.is_busy() };

        let read_count = (message.reads.items.len() - message.next).min(READ_RECORDS_PER_TURN);
        self.responses.bytes.reserve((self.average_response_bytes * read_count).min(MESSAGE_BYTES));
        self.responses.costs.reserve(read_count);
        let mut is_done = self.run(cx, paging, &mut message);
        while !is_done && self.is_full() && cx.edges.has_room(message.reads.edge_id) {
            self.send_responses(cx, message.reads.edge_id);
            is_done = self.run(cx, paging, &mut message);
        }

        if !self.is_within_query() {
            let average_bytes = self.responses.bytes.len() / self.responses.items.len().max(1);
            self.average_response_bytes = average_bytes.min(RESPONSE_RESERVE_MAX);
            self.send_responses(cx, message.reads.edge_id);
        }
        if !is_done {
            self.message = Some(message);
        }
        is_done
    }

    /// Whether the responses must be sent before the next read begins.
    fn is_full(&self) -> bool {
        self.responses.bytes.len() >= MESSAGE_BYTES && !self.is_within_query()
    }

    /// Executes reads until one of them must wait. Returns true if none is left.
    fn run(&mut self, cx: &mut Context, paging: &mut Paging, message: &mut Message) -> bool {
        while let Some((item, query)) = message.peek() {
            if paging.trim_read_cache(cx) {
                self.turn_work = self.turn_work.max(self.slice);
            }
            if self.turn_work >= self.turn_work_max || self.is_full() {
                return false;
            }

            match self.prepare(cx, paging, message) {
                Readiness::Blocked => return false,
                Readiness::Parked => {
                    self.count_work();
                    self.end_read();
                    message.next += 1;
                    continue;
                }
                Readiness::Ready => {}
            }

            let result = self.execute(cx, message.reads.edge_id, &item, query);
            self.count_work();
            match result {
                Ok(QueryStep::Done) => self.responses.finish(item.tag),
                Ok(QueryStep::View(view)) => {
                    self.issued_views.add(&cx.machine, item.realm, &view);
                    self.responses.finish_with_view(item.tag, view);
                }
                Ok(QueryStep::Pending) => continue,
                Err(QueryError::Exhausted) => self.responses.finish_exhausted(item.tag),
                Err(QueryError::Repairing) => {
                    // The attempts must not add up to the request limit.
                    self.end_read();
                    return false;
                }
            }

            self.responses.costs.push(self.meter.cost());
            self.end_read();
            message.next += 1;
        }
        true
    }

    /// Adds the new work of the current read to that of the turn, with a fixed cost for the step.
    #[inline]
    fn count_work(&mut self) {
        self.meter.charge(work::RECORD_COST);
        self.turn_work += self.meter.work() - self.counted_work;
        self.counted_work = self.meter.work();
    }

    #[inline]
    fn end_read(&mut self) {
        self.meter = Meter::for_turn(self.slice);
        self.resume = None;
        self.counted_work = 0;
    }

    /// Fetches the records that the next read needs.
    #[inline]
    fn prepare(&mut self, cx: &mut Context, paging: &mut Paging, message: &Message) -> Readiness {
        if self.is_within_query() {
            return Readiness::Ready;
        }

        let Message { reads, next } = message;
        if next.is_multiple_of(PREFETCH_KEYS_MAX) {
            let machine = cx.machine.unshared_mut();
            reads.prefetch_group(*next, |realm, queries| machine.prefetch_reads(realm, queries));
        }
        paging.prepare_query(&cx.machine, reads, *next, &self.meter)
    }

    #[inline]
    fn execute(
        &mut self,
        cx: &Context,
        edge_id: u8,
        item: &ReadItem,
        query: &[u8],
    ) -> Result<QueryStep, QueryError> {
        if !self.is_within_query() && self.is_abandoned(edge_id, item) {
            // The edge still needs an empty response to free the read's slot.
            return Ok(QueryStep::Done);
        }

        self.meter.begin_turn(self.slice);
        let query = Query { door_slice: Some(self.slice), ..item.query(query, &self.meter) };
        let out = &mut self.responses.bytes;
        let len_before = out.len();
        let result = cx.machine.query(item.realm, &query, &mut self.resume, out);

        self.meter
            .charge_each(Rate::SCAN, query.bytes.len() + out.len().saturating_sub(len_before));
        result
    }

    #[inline]
    fn is_abandoned(&self, edge_id: u8, item: &ReadItem) -> bool {
        let abandoned_reads = self.abandoned_reads.get(usize::from(edge_id));
        abandoned_reads.is_some_and(|reads| reads.contains(item.tag as u32))
    }

    fn send_responses(&mut self, cx: &mut Context, edge_id: u8) {
        let mut responses = std::mem::take(&mut self.responses);
        responses.index = cx.batches.applied();
        if !responses.items.is_empty() {
            cx.edges.send(edge_id, EdgeOut::ReadResponses(responses));
        }
    }
}
