//! Runs a request: reads the state that it needs, calls its handler, and acts on the handler's outcome.

use std::sync::Arc;

use quorate_base::Nanos;
use quorate_base::planted::{self, Bug};
use quorate_base::work;
use quorate_door::watch::UNREAD_MAX;
use quorate_door::{Cx, Level};
use quorate_realms::catalog::rules::On;
use quorate_realms::catalog::{LEVEL, NO_TOKEN, STATE, State, WATCHED, ops};
use quorate_state::{PAYLOAD_MAX, RealmId};
use quorate_wire::chunks::put_chunk;

use super::{Pending, Session};
use crate::archive::restore::Restore;
use crate::config::Guard;
use crate::context::Context;
use crate::lane::Lane;
use crate::lists::SLICE_WORK;
use crate::long::{LongResponse, SLOW_READER_TIMEOUT};
use crate::ops::{Applied, Ops, Plan, WriteResult, write};
use crate::progress::{Progress, ReadResult};
use crate::records::parse_uuid;
use crate::refusal::{NO_LEADER, Refused};
use crate::reply::{NodeStatus, Reply};
use crate::request::Request;
use crate::routes::{self, Action};
use crate::{log_tail, rights};

/// How long a request waits for a leader.
const LEADER_TIMEOUT: Nanos = Nanos(7_000_000_000);

/// The delay before retrying a read that no quorum confirmed.
const RETRY_DELAY: Nanos = Nanos(50_000_000);

/// The work of parsing and converting one byte of a JSON body.
pub const JSON_BYTE: usize = work::RECORD / 2;

/// The most memory that the parsed form of a JSON body may take.
pub const PARSED_MAX: usize = 8 << 20;

impl Session {
    pub(super) fn begin(&mut self, lane: &mut Lane, cx: &mut Cx<'_>, mut request: Box<Request>) {
        if self.guard == Guard::Off && request.route.path.starts_with("/v1/acl/") {
            return self.refuse(cx, &Refused::new(401, "ACL support disabled"));
        }
        let level = match request.level(cx.standing().silence(cx.now)) {
            Ok(_) if request.is_retry => Level::Linearizable,
            Ok(_) if planted::is(Bug::ReadKeyHere) => Level::Local,
            Ok(level) => level,
            Err(refused) => return self.refuse(cx, &refused),
        };
        request.is_stale = level == Level::Local;
        let action = routes::action(&request);
        let is_local = matches!(action, Action::Read(_)) && level == Level::Local;
        if !is_local && !matches!(action, Action::Local(_)) {
            if !cx.serving {
                return self.hold(cx, request);
            }
            if cx.standing().level < LEVEL {
                if cx.now < request.since.plus(LEADER_TIMEOUT) {
                    return self.hold(cx, request); // A new cluster has not agreed on its feature level yet.
                }
                let text =
                    "a member runs a release that does not support Consul's catalog; upgrade all of them";
                return self.refuse(cx, &Refused::new(500, text));
            }
        }
        // Checking permissions requires the state.
        let is_free = request.route.right.0 == On::Nothing && matches!(action, Action::Local(_));
        match action {
            Action::Read(_) => self.read_state(cx, request, level),
            Action::Restore if request.has("stale") => {
                self.refuse(cx, &Refused::new(500, "stale not allowed for restore"));
            }
            Action::Refresh(_) if !request.is_retry => self.read_state(cx, request, Level::Local),
            Action::Change(_) | Action::Refresh(_) | Action::Restore => {
                self.read_state(cx, request, Level::Linearizable);
            }
            _ if self.guard != Guard::Off && !is_free => {
                let level = if request.is_retry { Level::Linearizable } else { Level::Local };
                self.read_state(cx, request, level);
            }
            // Events compile regular expressions. The read moves that work into a part of the turn that has a budget.
            _ if request.route.right.0 == On::Event => self.read_state(cx, request, Level::Local),
            _ => self.run_handler(lane, cx, request, None),
        }
    }

    /// Holds the request until there is a leader or the wait times out.
    pub(super) fn hold(&mut self, cx: &mut Cx<'_>, request: Box<Request>) {
        let until = request.since.plus(LEADER_TIMEOUT);
        if cx.now >= until {
            return self.refuse(cx, &Refused::new(500, NO_LEADER));
        }
        let again = if cx.serving { cx.now.plus(RETRY_DELAY) } else { until };
        cx.alarm(again.min(until));
        self.pending = Pending::Held(request);
    }

    pub(super) fn read_state(&mut self, cx: &mut Cx<'_>, request: Box<Request>, level: Level) {
        // `WATCHED` also subscribes this lane to all changes after the returned state.
        let query = if request.index > 0 || request.has("hash") { WATCHED } else { STATE };
        cx.read(RealmId::Catalog, level, 0, |out| out.push(query));
        self.pending = Pending::State(request);
    }

    /// Retries with a linearizable read, because the local state may be stale.
    fn retry_linearizable(&mut self, cx: &mut Cx<'_>, mut request: Box<Request>) {
        request.is_retry = true;
        self.read_state(cx, request, Level::Linearizable);
    }

    fn write(
        &mut self,
        lane: &mut Lane,
        cx: &mut Cx<'_>,
        request: Box<Request>,
        planned: &Ops,
        plan: WriteResult,
        state: Option<&Arc<State>>,
    ) {
        match planned.check_size(PAYLOAD_MAX).and(plan) {
            Ok(Plan::Commit(finish)) => {
                let denials = state.map(|state| state.denials(&planned.payload)).unwrap_or_default();
                if !denials.is_empty() || state.is_some_and(|state| state.is_no_op(&planned.payload)) {
                    // A write through another node may have just changed that.
                    if !request.is_retry {
                        return self.retry_linearizable(cx, request);
                    }
                    let (applied, mut reply) = (
                        Applied { done: true, body: &denials, refused: !denials.is_empty() },
                        Reply::default(),
                    );
                    let result = finish(&request, &applied, &mut reply).map(|()| Progress::Done);
                    return self.finish(lane, cx, request, reply, result);
                }
                cx.write(&write(ops::WRITE), 0, |out| out.extend_from_slice(&planned.payload));
                self.pending = Pending::Outcome(request, finish);
            }
            Ok(Plan::Touch(timer)) => {
                lane.refreshes.push(cx.now, cx.conn, timer, &planned.payload);
                self.pending =
                    Pending::Refresh(Request { touched: timer, is_retry: true, ..*request }.into());
            }
            Ok(Plan::Respond(reply)) => self.respond(cx, &request, &reply, &mut lane.press),
            Ok(Plan::NeedsState) => self.begin(lane, cx, Request { needs_state: true, ..*request }.into()),
            Err(refused) => self.finish(lane, cx, request, Reply::default(), Err(refused)),
        }
    }

    /// Authorizes the request and runs its handler. `state` is present if the action or the ACL check needs it.
    pub(super) fn run_handler(
        &mut self,
        lane: &mut Lane,
        cx: &mut Cx<'_>,
        request: Box<Request>,
        state: Option<&Arc<State>>,
    ) {
        let action = routes::action(&request);
        // An id costs a signature, and the most frequent requests need none.
        let needs_id = request.route.path != "/v1/kv/" && !matches!(action, Action::Read(_) | Action::Renew);
        let fresh = if needs_id { lane.fresh_id() } else { [0; 16] };
        if request.route.path != "/v1/kv/" {
            cx.spend(request.body.len() * JSON_BYTE);
            if crate::json::parsed_size(&request.body) > PARSED_MAX {
                return self.refuse(cx, &Refused::new(400, "the request has too many JSON values; split it"));
            }
        }
        if self.has_sent_token
            && !cx.is_authenticated()
            && state.is_some_and(|state| rights::has_own_token(&request, &lane.config, state))
        {
            cx.mark_authenticated();
        }
        let admitted = match state {
            Some(state) => rights::admit(&request, &lane.config, cx.standing(), state),
            None => Ok(Context::new(&lane.config, cx.standing())),
        };
        let context = match admitted {
            Ok(context) => context,
            // The token may have just been created through another node.
            Err(refused)
                if !request.is_retry
                    && (refused.text == NO_TOKEN || matches!(action, Action::Refresh(_))) =>
            {
                return self.retry_linearizable(cx, request);
            }
            Err(refused) => return self.refuse(cx, &refused),
        };
        let (mut reply, mut ops) = (Reply::default(), Ops::new(fresh, context.by));
        match (action, state) {
            (Action::Local(handler), _) => {
                let result = handler(&request, &context, &mut reply);
                self.finish(lane, cx, request, reply, result);
            }
            // Reading the state again gives other clients a turn between two compilations.
            (Action::Read(_), Some(state))
                if request.route.right.0 == On::Event && crate::events::compile_next(state) =>
            {
                self.read_state(cx, request, Level::Local);
            }
            (Action::Read(read), Some(state)) => {
                let result = read(&request, &context, state, &mut reply);
                reply.report_hidden(&request, &context);
                cx.spend(std::mem::take(&mut reply.work));
                if let Ok(Progress::Continue) = result {
                    cx.spend(SLICE_WORK);
                    let mut long = LongResponse::new(request, state.clone(), cx.now);
                    long.reply = reply;
                    return self.begin_long(lane, cx, long.into());
                }
                self.finish(lane, cx, request, reply, result);
            }
            (Action::Write(plan), _) => {
                let planned = plan(&request, &context, &mut ops);
                self.write(lane, cx, request, &ops, planned, state);
            }
            (Action::Change(plan), Some(state)) => {
                let planned = plan(&request, &context, state, &mut ops);
                self.write(lane, cx, request, &ops, planned, Some(state));
            }
            (Action::Refresh(plan), Some(state)) => {
                let planned = plan(&request, &context, state, &mut ops);
                if !request.is_retry && !matches!(planned, Ok(Plan::Touch(_))) {
                    return self.retry_linearizable(cx, request);
                }
                self.write(lane, cx, request, &ops, planned, Some(state));
            }
            (Action::Renew, _) => match request.name("Missing session").map(parse_uuid) {
                Ok(Some(id)) => {
                    // Renewing a session needs the same permission as destroying it.
                    match state.map(|state| state.judge(&context.rights, &ops::Op::End(id))) {
                        Some(Err(_)) if !request.is_retry => return self.retry_linearizable(cx, request),
                        Some(Err(error)) => return self.refuse(cx, &Refused::new(403, error)),
                        _ => {}
                    }
                    let by = context.by;
                    lane.renewals.push(cx.conn, by, id);
                    self.pending = Pending::Renewal(request);
                }
                Ok(None) => {
                    let id = String::from_utf8_lossy(request.key()).into_owned();
                    self.refuse(cx, &Refused::new(404, format!("Session id '{id}' not found")));
                }
                Err(refused) => self.finish(lane, cx, request, reply, Err(refused)),
            },
            (Action::Members(plan), _) => match plan(&request, &context) {
                Ok(change) => {
                    cx.change_members(change, 0);
                    self.pending = Pending::State(request);
                }
                Err(refused) => self.refuse(cx, &refused),
            },
            (Action::Restore, Some(state)) => match self.upload.take() {
                Some(upload) => {
                    let restore = Restore::new(request, upload, &context, state, fresh);
                    self.begin_archive(cx, restore.into());
                }
                // Uploads are recognized by their literal path, before the body is read.
                None => {
                    self.refuse(cx, &Refused::new(400, "upload snapshots to the exact path /v1/snapshot"))
                }
            },
            (Action::Read(_) | Action::Change(_) | Action::Refresh(_) | Action::Restore, None) => {
                unreachable!("these actions always read the state")
            }
        }
    }

    /// Acts on a handler's result: responds, starts a stream, or parks a blocking query.
    pub(super) fn finish(
        &mut self,
        lane: &mut Lane,
        cx: &mut Cx<'_>,
        mut request: Box<Request>,
        mut reply: Reply,
        result: ReadResult,
    ) {
        match result {
            Ok(Progress::Done | Progress::Continue) => {}
            Err(refused) => reply.refuse(refused),
            Ok(Progress::Follow(monitor)) => {
                reply.begin_stream(self.guard, cx.out());
                self.pending = Pending::Lines(monitor.into());
                return cx.alarm(cx.now.plus(log_tail::PAUSE));
            }
            Ok(Progress::Repeat(span)) => {
                if !std::mem::replace(&mut self.streams, true) {
                    reply.begin_stream(self.guard, cx.out());
                }
                put_chunk(cx.out(), &reply.body);
                self.pending = Pending::Repeat(request);
                return cx.alarm(cx.now.plus(span));
            }
            Ok(Progress::Forward(calls)) => {
                let ticket = lane.config.datacenters.start(*calls, &request.token, self.from, cx.now);
                return self.await_forwarded(lane, cx, Box::new((ticket, *request, reply)));
            }
            Ok(Progress::Wait(notices)) => {
                let wait = request.wait().unwrap_or(LEADER_TIMEOUT);
                // Jitter keeps clients that arrived together from timing out together.
                let jitter = (cx.now.0 ^ u64::from(cx.conn.slot).wrapping_mul(0x9e37_79b9_7f4a_7c15))
                    % (wait.0 / 16).max(1);
                let until = request.since.plus(wait).plus(Nanos(jitter));
                cx.alarm(until);
                request.was_missing = reply.is_missing;
                self.pending = Pending::Blocked(lane.waits.join(*request, &notices, cx.conn), until);
                return;
            }
        }
        self.respond(cx, &request, &reply, &mut lane.press);
    }

    /// Queues the response. The door calls `continue_long` whenever a turn has time left.
    pub(super) fn begin_long(&mut self, lane: &mut Lane, cx: &Cx<'_>, long: Box<LongResponse>) {
        self.pending = Pending::LongResponse(long);
        lane.long.push_back(cx.conn);
    }

    /// Writes the next part of a long response.
    pub(crate) fn continue_long(&mut self, lane: &mut Lane, cx: &mut Cx<'_>) {
        let mut long = match std::mem::take(&mut self.pending) {
            Pending::LongResponse(long) => long,
            other => return self.pending = other,
        };
        if cx.out_len() > UNREAD_MAX {
            let end = long.since.plus(SLOW_READER_TIMEOUT);
            if cx.now >= end {
                return cx.hang_up("the client reads a list too slowly");
            }
            cx.alarm(end);
            cx.alarm_when_read();
            return self.pending = Pending::LongResponse(long);
        }
        let result = long.step(&lane.config, cx.standing());
        cx.spend(SLICE_WORK);
        let is_last = !matches!(result, Ok(Progress::Continue));
        if is_last && long.encoding.is_none() {
            let LongResponse { request, reply, .. } = *long;
            return self.finish(lane, cx, request, reply, result);
        }
        let LongResponse { request, reply, encoding, .. } = &mut *long;
        if reply.has_begun() {
            let now = cx.now;
            let (out, standing) = cx.out_and_standing();
            let at = NodeStatus { standing, now, guard: lane.config.guard };
            let (start, is_first) = (out.len(), encoding.is_none());
            reply.write_part(request, at, encoding, is_last, &mut lane.press, out);
            if is_first {
                self.closes |= request.is_old; // HTTP/1.0 has no chunks: closing the connection ends the body.
                self.announce_close(out, start);
            }
        }
        if is_last {
            return self.end(cx);
        }
        self.begin_long(lane, cx, long);
    }
}
