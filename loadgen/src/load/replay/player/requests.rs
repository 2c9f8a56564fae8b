//! The life of a replayed request.

use std::sync::Arc;

use loadgen_trace::{Class, Event, Record, Reply, Request, Response};

use super::Player;
use crate::clock::SECOND;
use crate::drivers::{FinishedOp, Op, OpKind, Verdict};
use crate::load::record::code_name;

/// How long after its recorded response a long poll may still return.
const POLL_GRACE_PERIOD: u64 = SECOND;

pub(super) struct PendingRequest {
    record: Arc<Record>,
    pub class: Class,
    copy: usize,
    pub link: usize,
    pub intended_at: u64,
    pub sent_at: Option<u64>,
    /// Its part of the player's backlog.
    pub backlog_bytes: u64,
    /// The tags of the requests that must finish first.
    pub dependencies: Vec<u64>,
    /// The links whose first request waits for this one.
    pub waiting_links: Vec<usize>,
    recorded: Option<Recorded>,
    /// The time of the finish, and the response or one of loadgen's own error codes.
    live: Option<(u64, Result<Response, i32>)>,
}

struct Recorded {
    read_at: u64,
    /// `None` if the trace lacks the response.
    record: Option<Arc<Record>>,
}

impl PendingRequest {
    pub fn request(&self) -> &Request {
        match &self.record.event {
            Event::Request { request, .. } => request,
            _ => unreachable!("only requests are admitted"),
        }
    }

    pub fn is_finished(&self) -> bool {
        self.live.is_some()
    }

    fn recorded_response(&self) -> Option<&Response> {
        match &self.recorded.as_ref()?.record.as_ref()?.event {
            Event::Response { response, .. } => response.as_ref(),
            _ => None,
        }
    }

    /// When the player gives up a long poll that it has sent.
    pub fn poll_deadline(&self) -> Option<u64> {
        let grace_period = if self.recorded_response().is_some() { POLL_GRACE_PERIOD } else { 0 };
        Some(self.recorded.as_ref()?.read_at.max(self.sent_at?) + grace_period)
    }

    /// `None` if there is nothing to compare.
    fn differs(&self) -> Option<bool> {
        let recorded = self.recorded_response()?.outcome;
        Some(match (&self.live.as_ref()?.1, self.class) {
            (Ok(live), Class::LongPoll) => live.outcome.code != recorded.code,
            // Servers add a random time to a poll's timeout.
            (Err(_), Class::LongPoll) => !recorded.is_negative,
            (Ok(live), _) => live.outcome != recorded,
            (Err(_), _) => true,
        })
    }

    fn to_finished_op(&self, finished_at: u64, verdict: Verdict) -> FinishedOp {
        let kind = if self.class == Class::Read { OpKind::Read } else { OpKind::Write };
        FinishedOp {
            client: 0,
            op: Op { kind, key: 0, stamp: 0 },
            intended_at: self.intended_at,
            sent_at: self.sent_at.unwrap_or(finished_at),
            finished_at,
            verdict,
            revision: 0,
            stamp: 0,
        }
    }
}

impl Player<'_> {
    /// Queues a request that is due.
    pub(super) fn admit(&mut self, copy: usize, record: Arc<Record>, intended_at: u64, now: u64) {
        let Event::Request { conn, id, request } = &record.event else { return };
        let class = request.class();
        let link = self.link_for(copy, *conn, class, now);
        self.last_tag += 1;
        let tag = self.last_tag;

        let dependencies = self.copies[copy].dependencies.of(request);
        let backlog_bytes = request.memory_bytes();
        let is_one_way = class == Class::OneWay;
        if !is_one_way && let Some(replaced_tag) = self.copies[copy].tags.insert(*id, tag) {
            self.on_recorded_response(replaced_tag, None, now);
        }

        let request = PendingRequest {
            record,
            class,
            copy,
            link,
            intended_at,
            sent_at: None,
            backlog_bytes,
            dependencies,
            waiting_links: Vec::new(),
            recorded: is_one_way.then_some(Recorded { read_at: now, record: None }),
            live: None,
        };
        self.backlog_bytes += backlog_bytes;
        self.unfinished_write_count += usize::from(class.is_write());
        self.requests.insert(tag, request);
        self.enqueue(link, tag);
    }

    pub(super) fn on_recorded_response(&mut self, tag: u64, record: Option<Arc<Record>>, now: u64) {
        let Some(request) = self.requests.get_mut(&tag) else { return };
        request.recorded = Some(Recorded { read_at: now, record });

        if request.is_finished() {
            self.settle(tag);
        } else if let Some(response) = request.recorded_response() {
            self.copies[request.copy].dependencies.add(tag, request.request(), response);
        }
    }

    /// Ends a request with its reply, or with one of loadgen's own error codes.
    pub(super) fn finish(&mut self, tag: u64, reply: Result<&Reply, i32>, now: u64) {
        let Some(request) = self.requests.get_mut(&tag).filter(|request| !request.is_finished())
        else {
            return;
        };
        let copy = &mut self.copies[request.copy];
        copy.dependencies.remove(tag);
        self.backlog_bytes -= std::mem::take(&mut request.backlog_bytes);
        self.finished_at = now;

        let response = reply.map(|reply| request.request().interpret(reply, &copy.bindings));
        request.live = Some((now, response));
        let waiting_links = std::mem::take(&mut request.waiting_links);
        let is_settled = request.recorded.is_some();

        let has_failed = self.failure_of(&self.requests[&tag]).is_some();
        if self.requests[&tag].class.is_write() {
            self.unfinished_write_count -= 1;
            self.has_last_write_failed = has_failed;
        }

        // Whether a failure counts as an error depends on the recorded response.
        if !has_failed {
            self.measure(tag, Verdict::Ok);
        }
        if is_settled {
            self.settle(tag);
        }
        waiting_links.into_iter().for_each(|link| self.touch(link));
    }

    /// The code with which a finished request has failed, if it has.
    fn failure_of(&self, request: &PendingRequest) -> Option<i32> {
        let protocol = self.run.plan.protocol().traced()?;
        match &request.live.as_ref()?.1 {
            Ok(response) => Some(response.outcome.code).filter(|&code| protocol.is_failure(code)),
            Err(code) => Some(*code),
        }
    }

    fn measure(&mut self, tag: u64, verdict: Verdict) {
        let request = &self.requests[&tag];
        if let Some((finished_at, _)) = request.live
            && request.class.is_timed()
            && self.started_at.is_some()
        {
            let finished_op = request.to_finished_op(finished_at, verdict);
            self.recorder.on_named_end(request.request().kind().0, &finished_op);
        }
    }

    fn settle(&mut self, tag: u64) {
        let request = &self.requests[&tag];
        let differs = request.differs();
        if let Some(code) = self.failure_of(request) {
            if self.started_at.is_none() {
                let (kind, code) =
                    (request.request().kind().0, code_name(self.run.plan.protocol(), code));
                self.setup_error = Some(format!("a request of the kind {kind} has failed: {code}"));
            }
            self.measure(
                tag,
                if differs == Some(false) { Verdict::Ok } else { Verdict::Unknown(code) },
            );
        }

        let request = self.requests.remove(&tag).expect("it was found above");
        let live = request.live.as_ref().and_then(|(_, response)| response.as_ref().ok());
        self.copies[request.copy].bindings.learn(request.recorded_response(), live);
        if let Some(differs) = differs {
            let (name, class) = request.request().kind();
            self.recorder.on_compared(name, class, request.intended_at, differs);
        }
    }
}
