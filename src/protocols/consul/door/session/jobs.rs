//! The parts of a request that run on a worker. A connection has at most one job at a time.

use std::sync::Arc;

use quorate_api::door::{Cx, ReadResult};

use super::{Pending, Session};
use crate::door::archive::restore::Restore;
use crate::door::context::Context;
use crate::door::edge::EdgeState;
use crate::door::error::ApiError;
use crate::door::evaluation::{Verdict, evaluate};
use crate::door::long_response::LongResponse;
use crate::door::ops::abort_restore;
use crate::door::request::Request;
use crate::door::{progress, worker};
use crate::realm::State;
use crate::realm::records::Id;

/// A request with what its evaluation needs.
pub(super) struct Call {
    pub request: Box<Request>,
    /// Present if the action or the ACL check needs it.
    pub state: Option<Arc<State>>,
    /// An unused id, for a record that the request creates.
    pub new_id: Id,
}

/// The result of a job.
enum Finished {
    Call(Call, Box<Result<Verdict, ApiError>>),
    Step(Box<LongResponse>, progress::ReadResult),
    Import(Box<Restore>, Result<(), ApiError>),
}

impl worker::JobResult for Finished {
    fn memory_bytes(&self) -> usize {
        match self {
            Finished::Call(call, verdict) => {
                call.request.memory_bytes() + (**verdict).as_ref().map_or(0, Verdict::memory_bytes)
            }
            Finished::Step(response, _) => response.memory_bytes(),
            Finished::Import(restore, _) => restore.memory_bytes(),
        }
    }
}

impl Session {
    /// Evaluates a request again, after it has exhausted its turn.
    pub(super) fn submit_call(&mut self, edge: &EdgeState, cx: &mut Cx<'_>, call: Call) {
        let input_bytes = call.request.memory_bytes();
        let state = call.state.clone();
        let run = move |node: Context<'_>| {
            let mut verdict = evaluate(&call.request, node, call.state.as_deref(), call.new_id);
            if let Ok(Verdict::Read(reply, _)) = &mut verdict {
                reply.is_on_worker = true;
            }
            Finished::Call(call, verdict.into())
        };

        let job = worker::job(&edge.config, cx.cluster_view(), input_bytes, state.as_ref(), run);
        cx.submit_job(0, job);
        self.pending = Pending::Worker(false);
    }

    pub(super) fn submit_step(
        &mut self,
        edge: &EdgeState,
        cx: &mut Cx<'_>,
        mut response: Box<LongResponse>,
    ) {
        self.pending = Pending::Worker(response.encoding.is_some());
        let input_bytes = response.memory_bytes();
        let state = response.state.clone();
        let run = move |node: Context<'_>| {
            let result = response.step(&node);
            Finished::Step(response, result)
        };

        let job = worker::job(&edge.config, cx.cluster_view(), input_bytes, state.as_ref(), run);
        cx.submit_job(0, job);
    }

    pub(super) fn submit_import(
        &mut self,
        edge: &EdgeState,
        cx: &mut Cx<'_>,
        mut restore: Box<Restore>,
    ) {
        self.pending = Pending::Importing(restore.staging_id());
        let input_bytes = restore.memory_bytes();
        let run = move |node: Context<'_>| {
            let result = restore.import(node.meter);
            Finished::Import(restore, result)
        };

        let job = worker::job(&edge.config, cx.cluster_view(), input_bytes, None, run);
        cx.submit_job(0, job);
    }

    pub(super) fn on_job_result(
        &mut self,
        edge: &mut EdgeState,
        cx: &mut Cx<'_>,
        result: ReadResult<'_>,
    ) {
        let pending = std::mem::take(&mut self.pending);
        let finished = if let ReadResult::Job(output) = result { output.take() } else { None };

        match (finished, pending) {
            (Some(Finished::Call(call, verdict)), _) => {
                self.on_verdict(edge, cx, call, *verdict);
                self.recheck_group(edge);
            }
            (Some(Finished::Step(response, result)), _) => self.on_step(edge, cx, response, result),
            (Some(Finished::Import(restore, result)), _) => {
                self.on_imported(edge, cx, restore, result)
            }
            (None, Pending::Worker(true)) => cx.close("no worker could continue the response"),
            (None, Pending::Importing(staging_id)) => {
                staging_id.into_iter().for_each(|id| abort_restore(cx, id));
                self.reject_and_close(cx, &ApiError::busy());
            }
            (None, _) => self.reject(cx, &ApiError::busy()),
        }
    }
}
