//! Responses that take more than one turn. They are written from one immutable state, as fast as
//! the client reads.

use std::sync::Arc;

use quorate_base::Nanos;
use quorate_base::meter::{Exhausted, REQUEST_LIMIT, Rate};
use quorate_base::work::TURN_BUDGET;

use crate::door::context::Context;
use crate::door::evaluation::run_step;
use crate::door::permissions;
use crate::door::progress::{Progress, ReadResult};
use crate::door::reply::{Encoding, Reply};
use crate::door::request::Request;
use crate::door::routes::{self, Action};
use crate::realm::State;

/// A client is disconnected if its response takes longer than this, because the response keeps an
/// old state in memory.
pub const SLOW_READER_TIMEOUT: Nanos = Nanos(300_000_000_000);

/// After a step with more work than this, a response continues on the workers.
const STEP_WORK_MAX: usize = 4 * TURN_BUDGET;

/// The work that a response may do beyond the request limit, for each byte of the state and of its
/// own body. So only a product of two sizes can fail a list or a snapshot.
const LINEAR_WORK: Rate = Rate::units(128);

pub struct LongResponse {
    pub request: Box<Request>,
    /// The state that the handler reads, or `None` once the body is complete.
    pub state: Option<Arc<State>>,
    pub reply: Reply,
    /// The transfer encoding and compression of the body. It is `None` until the response's headers
    /// have been sent.
    pub encoding: Option<Encoding>,
    pub started_at: Nanos,
    /// The work of all steps so far, and the bytes that they have written.
    work: usize,
    body_bytes: usize,
}

impl LongResponse {
    pub fn new(
        request: Box<Request>,
        state: Option<Arc<State>>,
        reply: Reply,
        now: Nanos,
    ) -> LongResponse {
        LongResponse {
            request,
            state,
            reply,
            encoding: None,
            started_at: now,
            work: 0,
            body_bytes: 0,
        }
    }

    pub fn work(&self) -> usize {
        self.work
    }

    pub fn memory_bytes(&self) -> usize {
        self.request.memory_bytes() + self.reply.memory_bytes()
    }

    /// Runs the handler to produce the next part of the response. Sets `Reply::is_on_worker` if a
    /// worker must run the following steps.
    pub fn step(&mut self, node: &Context<'_>) -> ReadResult {
        let work_before = node.meter.work();
        let len_before = self.reply.body.len();
        let result = self.call_handler(node);

        let step_work = node.meter.work() - work_before;
        self.work = self.work.saturating_add(step_work);
        self.body_bytes += self.reply.body.len().saturating_sub(len_before);

        match result {
            Err(error) if error.needs_worker() => self.reply.is_on_worker = true,
            Ok(Progress::Continue) if self.is_exhausted() => return Err(Exhausted::Work.into()),
            Ok(Progress::Continue) => self.reply.is_on_worker |= step_work > STEP_WORK_MAX,
            result => return result,
        }
        Ok(Progress::Continue)
    }

    fn call_handler(&mut self, node: &Context<'_>) -> ReadResult {
        let LongResponse { request, state, reply, encoding, .. } = self;
        let (Action::Read(handler), Some(state)) = (routes::action(request), state) else {
            return Ok(Progress::Done);
        };

        let context = permissions::authorize(request, node, state.read(node.meter))?;
        run_step(handler, request, &context, state, reply, encoding.is_some())
            .map_err(|error| permissions::restrict_worker(error, request, &context))
    }

    fn is_exhausted(&self) -> bool {
        let state_bytes = self.state.as_ref().map_or(0, |state| state.size_bytes() as usize);
        self.work > REQUEST_LIMIT.saturating_add(LINEAR_WORK.cost(state_bytes + self.body_bytes))
    }
}
