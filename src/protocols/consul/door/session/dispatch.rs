//! Runs a request: reads the state that it needs, calls its handler, and acts on the handler's
//! outcome.

use std::sync::Arc;

use quorate_api::door::{Consistency, Cx, UNSENT_BYTES_MAX};
use quorate_base::{Nanos, work};
use quorate_codecs::chunks::put_chunk;
use quorate_tables::PAYLOAD_MAX;

use super::{Forwarded, Pending, Session};
use crate::door::archive::restore::Restore;
use crate::door::config::{AclMode, Config};
use crate::door::context::Context;
use crate::door::edge::EdgeState;
use crate::door::error::{ApiError, NO_LEADER, bad_request, server_error};
use crate::door::lists::SLICE_WORK;
use crate::door::long_response::{LongResponse, SLOW_READER_TIMEOUT, run_step};
use crate::door::ops::{ApplyResult, Ops, WritePlan, WriteResult, read_catalog, write_ops};
use crate::door::progress::{Progress, ReadResult};
use crate::door::records::parse_uuid;
use crate::door::reply::{NodeStatus, Reply};
use crate::door::request::{Permission, Request};
use crate::door::routes::{self, Action};
use crate::door::{accounts, log_tail, permissions};
use crate::realm::ops::Op;
use crate::realm::records::Id;
use crate::realm::rules::Resource;
use crate::realm::{ACL_NOT_FOUND, QUERY_AND_WATCH, QUERY_STATE, State};

/// How long a request waits for a leader.
const LEADER_TIMEOUT: Nanos = Nanos(7_000_000_000);

/// The delay before retrying a read that no quorum confirmed.
const RETRY_DELAY: Nanos = Nanos(50_000_000);

/// The work that is charged to the turn for parsing and converting one byte of a JSON body.
pub const JSON_BYTE_COST: usize = work::RECORD_COST / 2;

/// The maximum memory in bytes that a parsed JSON body may use.
pub const PARSED_MAX: usize = 8 << 20;

/// Charges the turn for parsing a request's JSON body. Fails if the body has too many values.
fn charge_for_json(cx: &mut Cx<'_>, request: &Request) -> Result<(), ApiError> {
    if request.route.path == "/v1/kv/" {
        return Ok(());
    }

    cx.spend(request.body.len() * JSON_BYTE_COST);
    if crate::door::json::parsed_size(&request.body) > PARSED_MAX {
        return Err(bad_request("the request has too many JSON values; split it"));
    }
    Ok(())
}

/// Whether a request may renew the session that it names.
enum RenewalCheck {
    Permitted(Id),
    Denied(ApiError),
    /// The id is not a UUID, so no session has it.
    NotFound(ApiError),
    Malformed(ApiError),
}

fn check_renewal(
    request: &Request,
    context: &Context<'_>,
    state: Option<&Arc<State>>,
) -> RenewalCheck {
    let id = match request.required_name("Missing session").map(parse_uuid) {
        Ok(Some(id)) => id,
        Ok(None) => {
            let text = format!("Session id '{}' not found", request.key_text());
            return RenewalCheck::NotFound(ApiError::new(404, text));
        }
        Err(error) => return RenewalCheck::Malformed(error),
    };

    // Renewing a session needs the same permission as destroying it.
    match state.map(|state| state.authorize(&context.authorizer, &Op::DestroySession(id))) {
        Some(Err(error)) => RenewalCheck::Denied(ApiError::new(403, error)),
        _ => RenewalCheck::Permitted(id),
    }
}

impl Session {
    pub(super) fn dispatch(
        &mut self,
        edge: &mut EdgeState,
        cx: &mut Cx<'_>,
        mut request: Box<Request>,
    ) {
        if self.acl_mode == AclMode::Off && request.route.path.starts_with("/v1/acl/") {
            return self.reject(cx, &ApiError::new(401, "ACL support disabled"));
        }

        let consistency =
            match request.consistency_level(cx.cluster_view().time_since_leader_contact(cx.now)) {
                Ok(_) if request.is_retry => Consistency::Linearizable,
                Ok(consistency) => consistency,
                Err(error) => return self.reject(cx, &error),
            };
        request.is_stale = consistency == Consistency::Local;

        let action = routes::action(&request);
        let is_local = matches!(action, Action::Read(_)) && consistency == Consistency::Local;
        if !is_local && !matches!(action, Action::Local(_)) && !cx.is_serving {
            return self.wait_for_leader(cx, request);
        }

        // If ACLs are enabled, the permission check needs a read of the state. Only a public route
        // with a `Local` handler skips that read.
        let Permission(resource, _) = request.route.permission;
        let is_public = resource == Resource::Public && matches!(action, Action::Local(_));
        match action {
            Action::Read(_) => self.read_state(cx, request, consistency),
            Action::Restore if request.has_param("stale") => {
                self.reject(cx, &server_error("stale not allowed for restore"));
            }
            Action::Refresh(_) if !request.is_retry => {
                self.read_state(cx, request, Consistency::Local)
            }
            Action::ReadWrite(_) | Action::Refresh(_) | Action::Restore => {
                self.read_state(cx, request, Consistency::Linearizable);
            }
            _ if self.acl_mode != AclMode::Off && !is_public => {
                let consistency =
                    if request.is_retry { Consistency::Linearizable } else { Consistency::Local };
                self.read_state(cx, request, consistency);
            }
            // Handlers for user events compile regular expressions. Reading the state first moves
            // that work to the delivery of read results, where the turn's work budget is enforced.
            _ if resource == Resource::Event => self.read_state(cx, request, Consistency::Local),
            _ => self.run_handler(edge, cx, request, None),
        }
    }

    /// Holds the request until there is a leader or the wait times out.
    pub(super) fn wait_for_leader(&mut self, cx: &mut Cx<'_>, request: Box<Request>) {
        let deadline = request.received_at.plus(LEADER_TIMEOUT);
        if cx.now >= deadline {
            return self.reject(cx, &server_error(NO_LEADER));
        }
        let retry_at = if cx.is_serving { cx.now.plus(RETRY_DELAY) } else { deadline };
        cx.set_alarm(retry_at.min(deadline));
        self.pending = Pending::Leader(request);
    }

    pub(super) fn read_state(
        &mut self,
        cx: &mut Cx<'_>,
        request: Box<Request>,
        consistency: Consistency,
    ) {
        // `QUERY_AND_WATCH` also subscribes this edge to all changes after the returned state.
        let query = if request.index > 0 || request.has_param("hash") {
            QUERY_AND_WATCH
        } else {
            QUERY_STATE
        };
        read_catalog(cx, consistency, 0, query);
        self.pending = Pending::State(request);
    }

    /// Retries with a linearizable read, because the local state may be stale.
    fn retry_linearizable(&mut self, cx: &mut Cx<'_>, mut request: Box<Request>) {
        request.is_retry = true;
        self.read_state(cx, request, Consistency::Linearizable);
    }

    fn submit_write(
        &mut self,
        edge: &mut EdgeState,
        cx: &mut Cx<'_>,
        request: Box<Request>,
        ops: &Ops,
        plan: WriteResult,
        state: Option<&Arc<State>>,
    ) {
        match ops.check_size(PAYLOAD_MAX).and(plan) {
            Ok(WritePlan::Commit(respond)) => {
                let denials = state.map(|state| state.denials(&ops.payload)).unwrap_or_default();
                if !denials.is_empty() || state.is_some_and(|state| state.is_no_op(&ops.payload)) {
                    // A write that would be denied or would change nothing is not logged. Confirm
                    // this with a linearizable read first, because the local state may be stale.
                    if !request.is_retry {
                        return self.retry_linearizable(cx, request);
                    }

                    let apply_result = ApplyResult {
                        succeeded: true,
                        body: &denials,
                        is_rejected: !denials.is_empty(),
                    };
                    let mut reply = Reply::default();
                    let result =
                        respond(&request, &apply_result, &mut reply).map(|()| Progress::Done);
                    return self.finish(edge, cx, request, reply, result);
                }

                accounts::set_written_key(cx, &request, &ops.payload);
                write_ops(cx, 0, &ops.payload);
                self.pending = Pending::Outcome(request, respond);
            }
            Ok(WritePlan::ResetTimer(timer)) => {
                edge.refreshes.push(cx.now, cx.conn, timer, &ops.payload);
                self.pending = Pending::Refresh(
                    Request { reset_timer: timer, is_retry: true, ..*request }.into(),
                );
            }
            Ok(WritePlan::Respond(reply)) => {
                self.respond(cx, &request, &reply, &mut edge.compressor)
            }
            Ok(WritePlan::NeedsState) => {
                self.dispatch(edge, cx, Request { needs_state: true, ..*request }.into())
            }
            Err(error) => self.finish(edge, cx, request, Reply::default(), Err(error)),
        }
    }

    /// Authorizes the request and runs its handler. `state` is present if the action or the ACL
    /// check needs it.
    pub(super) fn run_handler(
        &mut self,
        edge: &mut EdgeState,
        cx: &mut Cx<'_>,
        request: Box<Request>,
        state: Option<&Arc<State>>,
    ) {
        let action = routes::action(&request);
        // Generating an id costs an HMAC, so skip it for the most frequent requests, which need no
        // id.
        let needs_id =
            request.route.path != "/v1/kv/" && !matches!(action, Action::Read(_) | Action::Renew);
        let new_id = if needs_id { edge.generate_id() } else { [0; 16] };

        if let Err(error) = charge_for_json(cx, &request) {
            return self.reject(cx, &error);
        }

        let authorization = self.authorize(&edge.config, cx, &request, state);
        let is_write = matches!(action, Action::Refresh(_) | Action::Write(_));
        let context = match authorization {
            Ok(context) => context,
            // Retry before rejecting, because the local state may lack a token or a rule that was
            // just created through another node.
            Err(error) if !request.is_retry && (error.text == ACL_NOT_FOUND || is_write) => {
                return self.retry_linearizable(cx, request);
            }
            Err(error) => return self.reject(cx, &error),
        };

        let mut reply = Reply::default();
        let caller = context.caller;
        let mut ops = Ops::new(new_id, caller);
        match (action, state) {
            (Action::Local(handler), _) => {
                let result = handler(&request, &context, &mut reply);
                self.finish(edge, cx, request, reply, result);
            }
            (Action::Read(handler), Some(state)) => {
                let result =
                    run_step(state, &mut reply, false, caller.is_some(), |state, reply| {
                        handler(&request, &context, state, reply)
                    });
                reply.report_filtered(&request, &context);
                self.on_first_read_step(edge, cx, request, state, reply, result);
            }
            (Action::Write(handler), _) => {
                let write_plan = handler(&request, &context, &mut ops);
                self.submit_write(edge, cx, request, &ops, write_plan, state);
            }
            (Action::ReadWrite(handler), Some(state)) => {
                let write_plan = handler(&request, &context, state, &mut ops);
                self.submit_write(edge, cx, request, &ops, write_plan, Some(state));
            }
            (Action::Refresh(handler), Some(state)) => {
                let write_plan = handler(&request, &context, state, &mut ops);
                if !request.is_retry && !matches!(write_plan, Ok(WritePlan::ResetTimer(_))) {
                    return self.retry_linearizable(cx, request);
                }
                self.submit_write(edge, cx, request, &ops, write_plan, Some(state));
            }
            (Action::Renew, _) => match check_renewal(&request, &context, state) {
                RenewalCheck::Permitted(id) => {
                    edge.renewals.push(cx.conn, caller, id);
                    self.pending = Pending::Renewal(request);
                }
                RenewalCheck::Denied(_) if !request.is_retry => {
                    self.retry_linearizable(cx, request)
                }
                RenewalCheck::Denied(error) | RenewalCheck::NotFound(error) => {
                    self.reject(cx, &error)
                }
                RenewalCheck::Malformed(error) => self.finish(edge, cx, request, reply, Err(error)),
            },
            (Action::Members(handler), _) => match handler(&request, &context) {
                Ok(change) => {
                    cx.change_members(change, 0);
                    self.pending = Pending::State(request);
                }
                Err(error) => self.reject(cx, &error),
            },
            (Action::Restore, Some(state)) => match self.upload.take() {
                Some(upload) => {
                    let restore = Restore::new(request, upload, &context, state, new_id);
                    self.continue_upload(cx, restore.into());
                }
                // The session recognizes an upload by the undecoded path, before it reads the body.
                // This request has encoded the path differently, so its body was not streamed.
                None => {
                    self.reject(cx, &bad_request("upload snapshots to the exact path /v1/snapshot"))
                }
            },
            (
                Action::Read(_) | Action::ReadWrite(_) | Action::Refresh(_) | Action::Restore,
                None,
            ) => {
                unreachable!("these actions always read the state")
            }
        }
    }

    /// Checks the permission that the request's route needs. A valid token also marks the
    /// connection as authenticated.
    fn authorize<'a>(
        &self,
        config: &'a Config,
        cx: &'a mut Cx<'_>,
        request: &Request,
        state: Option<&'a Arc<State>>,
    ) -> Result<Context<'a>, ApiError> {
        let own_state = state.filter(|_| self.has_sent_token);
        let token = own_state.and_then(|state| permissions::own_token(request, config, state));
        accounts::set_token(cx, token);
        if token.is_some() {
            cx.mark_authenticated();
        }

        match state {
            Some(state) => permissions::authorize(request, config, cx.cluster_view(), state),
            None => Ok(Context::new(config, cx.cluster_view())),
        }
    }

    /// Finishes a read, or queues it if its handler needs more turns.
    fn on_first_read_step(
        &mut self,
        edge: &mut EdgeState,
        cx: &mut Cx<'_>,
        request: Box<Request>,
        state: &Arc<State>,
        mut reply: Reply,
        result: ReadResult,
    ) {
        cx.spend(std::mem::take(&mut reply.work));
        if let Ok(Progress::Continue) = result {
            cx.spend(SLICE_WORK);
            let mut long_response = LongResponse::new(request, state.clone(), cx.now);
            long_response.reply = reply;
            return self.queue_long_response(edge, cx, long_response.into());
        }
        self.finish(edge, cx, request, reply, result);
    }

    /// Acts on a handler's result: responds, starts a stream, or parks a blocking query.
    pub(super) fn finish(
        &mut self,
        edge: &mut EdgeState,
        cx: &mut Cx<'_>,
        mut request: Box<Request>,
        mut reply: Reply,
        result: ReadResult,
    ) {
        match result {
            Ok(Progress::Done | Progress::Continue) => {}
            Err(error) => reply.set_error(error),
            Ok(Progress::StreamLog(tail)) => {
                let lines = self.log_tail.get_or_insert(tail).poll();
                return self.continue_stream(cx, request, &lines, log_tail::POLL_INTERVAL);
            }
            Ok(Progress::Repeat(interval)) => {
                return self.continue_stream(cx, request, &reply.body, interval);
            }
            Ok(Progress::Forward(calls)) => {
                let handle =
                    edge.config.datacenters.start(*calls, &request.token, self.remote_ip, cx.now);
                let forwarded = Forwarded { handle, request: *request, fallback: reply };
                return self.await_forwarded(edge, cx, forwarded.into());
            }
            Ok(Progress::Wait(notifications)) => {
                let wait = request.wait_timeout().unwrap_or(LEADER_TIMEOUT);
                // Jitter keeps clients that arrived together from timing out together.
                let jitter = (cx.now.0
                    ^ u64::from(cx.conn.slot).wrapping_mul(0x9e37_79b9_7f4a_7c15))
                    % (wait.0 / 16).max(1);
                let deadline = request.received_at.plus(wait).plus(Nanos(jitter));

                cx.set_alarm(deadline);
                request.was_missing = reply.is_missing;
                let group = edge.blocking_queries.join(*request, &notifications, cx.conn);
                self.pending = Pending::Blocked(group, deadline);
                return;
            }
        }
        self.respond(cx, &request, &reply, &mut edge.compressor);
    }

    /// Sends a part of an endless response. The request is authorized and run again after
    /// `interval`.
    fn continue_stream(
        &mut self,
        cx: &mut Cx<'_>,
        request: Box<Request>,
        part: &[u8],
        interval: Nanos,
    ) {
        if !std::mem::replace(&mut self.is_streaming, true) {
            Reply::begin_stream(self.acl_mode, cx.out());
        }
        if !part.is_empty() {
            put_chunk(cx.out(), part);
        }
        self.pending = Pending::Repeat(request);
        cx.set_alarm(cx.now.plus(interval));
    }

    /// Queues a response that takes several turns. The door calls `continue_long_response` whenever
    /// a turn has time left.
    pub(super) fn queue_long_response(
        &mut self,
        edge: &mut EdgeState,
        cx: &mut Cx<'_>,
        long_response: Box<LongResponse>,
    ) {
        cx.suspend_request(0);
        self.pending = Pending::LongResponse(long_response);
        edge.long_responses.push_back(cx.conn);
    }

    /// Writes the next part of a long response.
    pub(crate) fn continue_long_response(&mut self, edge: &mut EdgeState, cx: &mut Cx<'_>) {
        let mut long_response = match std::mem::take(&mut self.pending) {
            Pending::LongResponse(long_response) => long_response,
            other => return self.pending = other,
        };

        if cx.out_len() > UNSENT_BYTES_MAX {
            let deadline = long_response.started_at.plus(SLOW_READER_TIMEOUT);
            if cx.now >= deadline {
                return cx.close("the client reads a list too slowly");
            }
            cx.set_alarm(deadline);
            cx.alarm_when_drained();
            return self.pending = Pending::LongResponse(long_response);
        }

        cx.resume_request(0);
        let result = long_response.step(&edge.config, cx.cluster_view());
        cx.spend(SLICE_WORK + std::mem::take(&mut long_response.reply.work));
        let is_last = !matches!(result, Ok(Progress::Continue));
        if is_last && long_response.encoding.is_none() {
            let LongResponse { request, reply, .. } = *long_response;
            self.finish(edge, cx, request, reply, result);
            // The handler has read one state for several turns. If the query now waits, it may have
            // missed a change already.
            return self
                .group()
                .into_iter()
                .for_each(|group| edge.blocking_queries.wake_group(group));
        }

        if result.is_err() {
            return cx.close("the rest of the response cannot be read");
        }
        let LongResponse { request, reply, encoding, .. } = &mut *long_response;
        if reply.has_started() {
            let now = cx.now;
            let (out, cluster_view) = cx.out_and_cluster_view();
            let status = NodeStatus { cluster_view, now, acl_mode: edge.config.acl_mode };
            let start = out.len();
            let is_first = encoding.is_none();
            reply.write_part(request, status, encoding, is_last, &mut edge.compressor, out);
            if is_first {
                // HTTP/1.0 has no chunks: closing the connection ends the body.
                self.should_close |= request.is_http10;
                self.add_close_header(out, start);
            }
        }

        if is_last {
            return self.finish_request(cx);
        }
        self.queue_long_response(edge, cx, long_response);
    }
}
