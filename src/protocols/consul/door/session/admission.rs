//! Holds a request until it is its connection's turn.

use std::sync::Arc;

use quorate_api::door::{Cx, DELAY_MAX, Resource, RevokedViews};
use quorate_base::Nanos;

use super::{Pending, Session};
use crate::door::accounts;
use crate::door::edge::EdgeState;
use crate::door::error::ApiError;
use crate::door::ops::{RespondFn, write_ops};
use crate::door::request::Request;
use crate::door::routes::{self, Action};
use crate::realm::State;

const OVERLOADED: &str =
    "the server is overloaded, and the request had no effect; send fewer requests";

pub(super) struct Delayed {
    request: Box<Request>,
    since: Nanos,
    next_step: NextStep,
}

/// Where a delayed request continues.
pub(super) enum NextStep {
    /// A read begins again.
    Read,
    /// The handler of a write runs. Parsing the body can be most of its work.
    RunHandler(Option<Arc<State>>),
    /// A write that a worker has prepared goes to the log.
    Write(Vec<u8>, RespondFn),
}

impl Delayed {
    pub fn memory_bytes(&self) -> usize {
        let payload_bytes = match &self.next_step {
            NextStep::Write(payload, _) => payload.capacity(),
            _ => 0,
        };
        self.request.memory_bytes() + payload_bytes
    }

    pub fn holds_revoked_view(&self, revoked: &RevokedViews) -> bool {
        matches!(&self.next_step, NextStep::RunHandler(Some(state)) if revoked.contains(state))
    }
}

/// Whether a request may go on to write. Renewals and the updates of TTL checks are heartbeats, so
/// they never wait.
#[inline]
pub(super) fn admit_write(cx: &mut Cx<'_>, request: &Request) -> bool {
    let is_write = matches!(routes::action(request), Action::Write(_) | Action::ReadWrite(_));
    !is_write || cx.admit_write(request.body.len())
}

impl Session {
    pub(super) fn delay(&mut self, cx: &mut Cx<'_>, request: Box<Request>, next_step: NextStep) {
        cx.suspend_request(0);
        self.pending = Pending::Delayed(Delayed { request, since: cx.now, next_step }.into());
    }

    pub(super) fn write_or_delay(
        &mut self,
        cx: &mut Cx<'_>,
        request: Box<Request>,
        payload: Vec<u8>,
        respond: RespondFn,
    ) {
        if !admit_write(cx, &request) {
            return self.delay(cx, request, NextStep::Write(payload, respond));
        }

        accounts::set_written_key(cx, &request, &payload);
        write_ops(cx, 0, &payload);
        self.pending = Pending::Outcome(request, respond);
    }

    pub(crate) fn on_admitted(&mut self, edge: &mut EdgeState, cx: &mut Cx<'_>) {
        match std::mem::take(&mut self.pending) {
            Pending::Delayed(delayed) => self.resume(edge, cx, *delayed),
            Pending::LongResponse(response) if cx.admit_step() => {
                self.continue_long_response(edge, cx, response)
            }
            other => self.pending = other,
        }
    }

    fn resume(&mut self, edge: &mut EdgeState, cx: &mut Cx<'_>, delayed: Delayed) {
        let Delayed { request, since, next_step } = delayed;
        cx.resume_request(0);
        match next_step {
            NextStep::Read => self.dispatch(edge, cx, request),
            NextStep::RunHandler(state) => self.run_handler(edge, cx, request, state),
            NextStep::Write(payload, respond) => self.write_or_delay(cx, request, payload, respond),
        }

        if let Pending::Delayed(delayed) = &mut self.pending {
            delayed.since = since;
        }
    }

    /// The status codes are those of Consul's rate limits.
    pub(crate) fn reject_if_overdue(&mut self, cx: &mut Cx<'_>) {
        let Pending::Delayed(delayed) = &self.pending else { return };
        let (resource, status) = match delayed.next_step {
            NextStep::Read => (Resource::Scans, 429),
            _ => (Resource::Writes, 503),
        };
        if cx.delay_since(resource, delayed.since) < DELAY_MAX || self.is_streaming {
            return;
        }

        let mut error = ApiError::new(status, OVERLOADED);
        error.header = Some(("Retry-After", "1".into()));
        self.pending = Pending::Idle;

        cx.resume_request(0);
        cx.count_rejection();
        self.reject(cx, &error);
    }
}
