//! The events of a connection: bytes from the client, results from the pipeline, and alarms.

use quorate_base::Nanos;
use quorate_base::planted::{self, Bug};
use quorate_door::{Answer, Cx, Level, Outcome, Stop, Taken};
use quorate_wire::gzip::Press;
use quorate_wire::http1::{EMPTY_HEADERS, Front, take_head};
use quorate_wire::pattern;

use super::{Pending, READ_TIMEOUT, Session, forward};
use crate::archive::restore::UploadHead;
use crate::config::Guard;
use crate::lane::Lane;
use crate::long::LongResponse;
use crate::ops::Applied;
use crate::progress::Progress;
use crate::refusal::{LEADERSHIP_LOST, NO_LEADER, Refused};
use crate::reply::Reply;
use crate::request::{Request, Via, is_cross_site};
use crate::waits::SharedResult;
use crate::{log_tail, operator, routes};

/// The largest request body. It fits a transaction with a maximal value in base64.
pub const BODY_MAX: usize = 1 << 20;

/// The start of a snapshot upload, the only request whose body is unbounded.
const ARCHIVE: &[u8] = b"PUT /v1/snapshot";
pub const CROSS_SITE: &str =
    "requests from web pages of other hosts are refused; enable ACLs (--consul-acl) and send a token";

impl Session {
    pub(crate) fn on_bytes(&mut self, lane: &mut Lane, cx: &mut Cx<'_>, bytes: &[u8]) -> Taken {
        let mut rest = bytes;
        let stop = loop {
            if let Pending::Restoring(_) = self.pending
                && let Some(stop) = self.take_archive(cx, &mut rest)
            {
                break stop;
            }
            if cx.is_hanging_up() || !matches!(self.pending, Pending::Nothing) {
                break Stop::Session;
            }
            if !cx.admits() {
                break Stop::Permits;
            }
            let mut headers = EMPTY_HEADERS;
            let mut length = None;
            let is_archive = rest.starts_with(ARCHIVE);
            let front = if is_archive {
                let (front, found) = take_head(&mut rest, &mut headers, cx.out());
                length = found;
                front
            } else {
                self.requests.take(&mut rest, &mut headers, BODY_MAX, cx.out())
            };
            match front {
                Front::Need(bytes) => {
                    if !rest.is_empty() && self.since == Nanos(0) {
                        self.since = cx.now;
                        cx.alarm(cx.now.plus(READ_TIMEOUT));
                    }
                    break Stop::Frame(bytes);
                }
                Front::Bad(status, text) => {
                    self.closes = true;
                    self.refuse(cx, &Refused::new(status, text));
                }
                Front::Whole(request) => {
                    self.since = Nanos(0);
                    // Like Consul, this door does not offer keep-alive to HTTP/1.0 clients.
                    let closes = request.closes || request.is_old;
                    self.upload = is_archive.then_some(UploadHead { length, closes });
                    // If the upload fails early, close the connection, so that its body is not parsed as requests.
                    self.closes = closes || is_archive;
                    if self.guard == Guard::Off && self.from.is_loopback() && is_cross_site(request.headers) {
                        self.refuse(cx, &Refused::new(403, CROSS_SITE));
                        continue;
                    }
                    match Request::new(request, self.from, cx.now, routes::find) {
                        Ok(request) => self.route(lane, cx, request.into()),
                        Err(refused) => self.refuse(cx, &refused),
                    }
                }
            }
        };
        Taken { bytes: bytes.len() - rest.len(), stop }
    }

    fn route(&mut self, lane: &mut Lane, cx: &mut Cx<'_>, mut request: Box<Request>) {
        self.has_sent_token = !request.token.is_empty();
        // An agent has a default token of its own.
        if self.guard != Guard::Off && request.token.is_empty() && request.via == Via::Direct {
            request.token = lane.config.secrets.default.get();
        }
        match forward::destination(cx, &request, &lane.config.datacenters) {
            Some(to) => self.forward(lane, cx, request, &to),
            None => self.begin(lane, cx, request),
        }
    }

    /// Continues a TTL check update after its round. The timer reset reaches the leader before this read does.
    pub(crate) fn on_refresh(&mut self, cx: &mut Cx<'_>) {
        let level = if planted::is(Bug::RefreshHere) { Level::Local } else { Level::Linearizable };
        match std::mem::take(&mut self.pending) {
            Pending::Refresh(request) => self.read_state(cx, request, level),
            other => self.pending = other,
        }
    }

    /// Responds to a pending session renewal.
    pub(crate) fn on_renewed(&mut self, cx: &mut Cx<'_>, reply: &Reply) {
        if let Pending::Renewal(request) = std::mem::take(&mut self.pending) {
            self.respond(cx, &request, reply, &mut Press::default());
        }
    }

    pub(crate) fn on_answer(&mut self, lane: &mut Lane, cx: &mut Cx<'_>, answer: Answer<'_>) {
        let Pending::State(mut request) = std::mem::take(&mut self.pending) else { return };
        if let Answer::Changed(verdict) = answer {
            let mut reply = Reply::default();
            let result = operator::changed(&request, verdict, &mut reply).map(|()| Progress::Done);
            return self.finish(lane, cx, request, reply, result);
        }
        let Answer::Catalog(state) = answer else {
            request.touched = 0; // The next leader has not received the timer reset.
            return self.hold(cx, request);
        };
        let built = pattern::built();
        self.run_handler(lane, cx, request, Some(state));
        // Compiling a regular expression can take a whole turn.
        cx.spend((pattern::built() - built) * quorate_base::work::TURN);
    }

    /// Delivers a group's result to this connection's blocking query.
    pub(crate) fn on_result(&mut self, lane: &mut Lane, cx: &mut Cx<'_>, group: u32, result: &SharedResult) {
        if !matches!(self.pending, Pending::Blocked(of, _) if of == group) {
            return;
        }
        cx.alarm(Nanos::MAX);
        match result {
            SharedResult::Response(response) => self.copy(cx, response.clone(), 0),
            SharedResult::State(request, state) => {
                self.begin_long(lane, cx, LongResponse::new(request.clone(), state.clone(), cx.now).into());
            }
        }
    }

    pub(crate) fn on_outcome(&mut self, lane: &mut Lane, cx: &mut Cx<'_>, outcome: Outcome<'_>) {
        let (request, finish) = match std::mem::take(&mut self.pending) {
            Pending::Outcome(request, finish) => (request, finish),
            Pending::Staged(restore) => return self.on_staged(lane, cx, restore, outcome),
            _ => return,
        };
        let mut reply = Reply::default();
        let result = match outcome {
            Outcome::Done { reply: bytes, .. } => {
                Applied::open(bytes).and_then(|applied| finish(&request, &applied, &mut reply))
            }
            Outcome::Unknown if planted::is(Bug::LostIsUndone) => Err(Refused::new(500, NO_LEADER)),
            Outcome::Unknown => Err(Refused::new(500, LEADERSHIP_LOST)),
        };
        result.err().into_iter().for_each(|refused| reply.refuse(refused));
        self.respond(cx, &request, &reply, &mut lane.press);
    }

    pub(crate) fn on_alarm(&mut self, lane: &mut Lane, cx: &mut Cx<'_>) {
        match std::mem::take(&mut self.pending) {
            Pending::Held(request) => self.begin(lane, cx, request),
            Pending::Blocked(group, until) if cx.now >= until => {
                let Some(request) = lane.waits.leave(group, cx.conn) else { return };
                self.begin(lane, cx, Request { is_due: true, since: cx.now, ..request }.into());
            }
            Pending::Copied(response, from) => self.copy(cx, response, from),
            Pending::Forwarded(waiting) => self.await_forwarded(lane, cx, waiting),
            Pending::LongResponse(long) => self.begin_long(lane, cx, long),
            Pending::Nothing if self.since > Nanos(0) => {
                let until = self.since.plus(READ_TIMEOUT);
                if cx.now < until {
                    return cx.alarm(until);
                }
                self.closes = true;
                self.refuse(cx, &Refused::early(408, "timed out waiting for the rest of the request"));
            }
            Pending::Restoring(restore) => self.check_upload_progress(cx, restore),
            Pending::Lines(mut monitor) => {
                let unread = cx.out_len();
                monitor.poll(unread, cx.out());
                cx.alarm(cx.now.plus(log_tail::PAUSE));
                self.pending = Pending::Lines(monitor);
            }
            Pending::Repeat(request) if cx.out_len() == 0 => self.read_state(cx, request, Level::Local),
            Pending::Repeat(request) => {
                self.pending = Pending::Repeat(request);
                cx.alarm(cx.now.plus(log_tail::PAUSE)); // The client has not read the previous part yet.
            }
            other => self.pending = other,
        }
    }

    pub(crate) fn on_serving(&mut self, lane: &mut Lane, cx: &mut Cx<'_>) {
        if cx.serving && matches!(self.pending, Pending::Held(_)) {
            self.on_alarm(lane, cx);
        }
    }
}
