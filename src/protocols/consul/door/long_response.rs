//! Responses that take more than one turn. They are written from one immutable state, as fast as
//! the client reads.

use std::sync::Arc;

use quorate_api::door::ClusterView;
use quorate_api::loss::ReadError;
use quorate_base::Nanos;

use crate::door::config::Config;
use crate::door::error::ApiError;
use crate::door::permissions;
use crate::door::progress::{Progress, ReadResult};
use crate::door::reply::{Encoding, Reply};
use crate::door::request::Request;
use crate::door::routes::{self, Action};
use crate::realm::State;

/// A client is disconnected if its response takes longer than this, because the response keeps an
/// old state in memory.
pub const SLOW_READER_TIMEOUT: Nanos = Nanos(300_000_000_000);

pub struct LongResponse {
    pub request: Box<Request>,
    pub state: Arc<State>,
    pub reply: Reply,
    /// The transfer encoding and compression of the body. It is `None` until the response's headers
    /// have been sent.
    pub encoding: Option<Encoding>,
    pub started_at: Nanos,
}

impl LongResponse {
    pub fn new(request: Box<Request>, state: Arc<State>, now: Nanos) -> LongResponse {
        LongResponse { request, state, reply: Reply::default(), encoding: None, started_at: now }
    }

    /// Runs the handler to produce the next part of the response.
    pub fn step(&mut self, config: &Config, cluster_view: &ClusterView) -> ReadResult {
        let Action::Read(handler) = routes::action(&self.request) else {
            return Ok(Progress::Done);
        };
        let context = permissions::authorize(&self.request, config, cluster_view, &self.state)?;
        let result = run_step(
            &self.state,
            &mut self.reply,
            self.encoding.is_some(),
            context.caller.is_some(),
            |state, reply| handler(&self.request, &context, state, reply),
        );
        self.reply.report_filtered(&self.request, &context);
        result
    }
}

/// Runs one step of a read handler. If it meets a damaged page, the response starts again after the
/// repair, unless a part of it has been sent.
pub fn run_step(
    state: &State,
    reply: &mut Reply,
    is_partly_sent: bool,
    has_acls: bool,
    handler: impl FnOnce(&State, &mut Reply) -> ReadResult,
) -> ReadResult {
    let result = state.read_step(|state| handler(state, reply));
    let Err(ApiError { read_error: Some(error), .. }) = result else { return result };

    *reply = Reply::default();
    match error {
        ReadError::Repairing if !is_partly_sent => Ok(Progress::Continue),
        error => Err(ApiError::new(500, error.for_client(has_acls).to_string())),
    }
}
