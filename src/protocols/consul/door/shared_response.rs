//! Builds the response that a group of identical blocking queries shares.

use std::sync::Arc;

use quorate_api::door::{Cx, Job};
use quorate_base::Nanos;
use quorate_base::meter::TURN_LIMIT;
use quorate_codecs::gzip::Compressor;

use crate::door::blocking_queries::SharedResult;
use crate::door::config::Config;
use crate::door::context::Context;
use crate::door::error::ApiError;
use crate::door::long_response::LongResponse;
use crate::door::progress::Progress;
use crate::door::reply::{NodeStatus, Reply};
use crate::door::request::Request;
use crate::door::worker;
use crate::realm::State;

/// The maximum size in bytes of a response that is encoded once and shared.
const SHARED_RESPONSE_MAX: usize = 4 << 20;

pub struct GroupEvaluation {
    response: LongResponse,
    /// Whether all waiting connections get the response, regardless of their index.
    ends_all_waits: bool,
}

/// The result of one step of a `GroupEvaluation`.
pub enum GroupStep {
    Continue(Box<GroupEvaluation>),
    /// The group keeps waiting.
    Wait,
    /// The result for the connections whose `?index` is below the number, or for all of them.
    Done(Option<u64>, SharedResult),
}

impl worker::JobResult for GroupStep {
    fn memory_bytes(&self) -> usize {
        match self {
            GroupStep::Continue(evaluation) => evaluation.response.memory_bytes(),
            GroupStep::Wait => 0,
            GroupStep::Done(_, SharedResult::Response(response)) => response.capacity(),
            GroupStep::Done(_, SharedResult::State(request, _)) => request.memory_bytes(),
        }
    }
}

impl GroupStep {
    /// The result for a group whose job has not run.
    pub fn busy(config: &Config) -> GroupStep {
        let mut response = Vec::new();
        ApiError::busy().write(config.acl_mode, &mut response);
        GroupStep::Done(None, SharedResult::Response(response.into()))
    }
}

impl GroupEvaluation {
    /// `is_replaced` is true for the first state after the catalog was replaced.
    pub fn new(request: Request, state: Arc<State>, is_replaced: bool) -> Box<GroupEvaluation> {
        let request = Request { is_wait_over: is_replaced, ..request };
        let response = LongResponse::new(request.into(), Some(state), Reply::default(), Nanos(0));
        Box::new(GroupEvaluation { response, ends_all_waits: is_replaced })
    }

    /// Whether a worker must run the next step. An edge evaluates its groups one after the other,
    /// so a long evaluation would delay all others.
    pub fn needs_worker(&self) -> bool {
        self.response.reply.is_on_worker || self.response.work() > TURN_LIMIT
    }

    /// Creates the job for the next step. Its result is a `GroupStep`.
    pub fn into_job(mut self: Box<Self>, config: &Arc<Config>, cx: &Cx<'_>) -> Job {
        self.response.reply.is_on_worker = true;
        let address = self.response.request.first_client_ip();
        let input_bytes = self.response.memory_bytes();
        let state = self.response.state.clone();

        let now = cx.now;
        let step = move |node: Context<'_>| self.step(&node, now, &mut Compressor::default());
        worker::job(config, cx.cluster_view(), input_bytes, state.as_ref(), step)
            .for_address(address)
    }

    /// Runs one step of the handler. It checks the permissions again, because they may have been
    /// revoked during the wait.
    pub fn step(
        mut self: Box<Self>,
        node: &Context<'_>,
        now: Nanos,
        compressor: &mut Compressor,
    ) -> GroupStep {
        let result = self.response.step(node);
        let is_shareable = self.response.reply.body.len() < SHARED_RESPONSE_MAX;

        // An error's index may be lower than those that the connections have seen.
        self.ends_all_waits |= result.is_err();
        let index = self.response.reply.index().filter(|_| !self.ends_all_waits);
        match (result, self.response.state.take()) {
            (Ok(Progress::Wait(_)), _) => return GroupStep::Wait,
            (Ok(Progress::Continue), Some(state)) if is_shareable => {
                self.response.state = Some(state);
                return GroupStep::Continue(self);
            }
            (Ok(Progress::Continue), Some(state)) => {
                return GroupStep::Done(index, SharedResult::State(self.response.request, state));
            }
            (Err(error), _) => self.response.reply.set_error(error),
            (Ok(_), _) => {}
        }

        let LongResponse { request, reply, .. } = &mut self.response;
        if !reply.is_on_worker && !reply.can_write_at_once(request, node.meter) {
            reply.is_on_worker = true;
            return GroupStep::Continue(self);
        }

        let Context { config, cluster_view, meter, .. } = *node;
        let status = NodeStatus { cluster_view, now, acl_mode: config.acl_mode, meter };
        let mut response = Vec::new();
        reply.write(request, status, compressor, &mut response);
        GroupStep::Done(index, SharedResult::Response(response.into()))
    }
}
