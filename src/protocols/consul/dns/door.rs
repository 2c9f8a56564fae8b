//! Handles DNS queries on one edge. One read of the catalog serves all queries that have arrived
//! since the previous read.
//!
//! A lookup that exhausts its turn starts again on a worker. Later queries for the same records
//! wait for that job, and then find the records in the cache.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;

use quorate_api::door::{
    Consistency, Consumed, Cx, Door, Job, Lane, ListenerSpec, Outcome, ReadResult, SessionAccess,
    StopReason, TlsMode,
};
use quorate_api::{Exhausted, ReadError};
use quorate_base::meter::Rate;
use quorate_base::ports::{Datagrams, Endpoints, Listener};
use quorate_base::{Identity, Nanos, Rng};

use super::answer::{build_response, truncated_response, with_cname_target};
use super::question::{InvalidQuery, Question};
use super::rate::RateLimiter;
use super::recursors::{Destination, PendingQuery, Recursors};
use super::remote::{RemoteResolver, convert_response};

use super::accounts;
use super::cache::{RecordCache, Slot, Subject};
use super::lookups::{Answer, Inputs, answer};
use super::session::{DOOR_ID, LISTENER, Session};
use super::types::{Config, LookupResult};
use crate::door::datacenters::RemoteResponse;
use crate::door::ops::read_catalog;
use crate::door::worker::reserve_result;
use crate::realm::{QUERY_STATE, State};

/// The memory for queries that wait for the catalog or for a job. Further datagrams are dropped,
/// and their clients retry.
const PENDING_BYTES_MAX: usize = 2 << 20;

/// The work of parsing a query, besides its bytes.
const QUERY_COST: usize = 2 << 10;

/// The token of the reads of the catalog. The tokens of jobs are higher.
const STATE_TOKEN: u64 = 0;

struct Query {
    question: Question,
    destination: Destination,
}

/// A lookup that runs on a worker.
struct PendingJob {
    query: Query,
    subject: Option<Subject>,
    /// Whether a snapshot has replaced the state that the job reads.
    is_outdated: bool,
}

/// The DNS door on one edge.
pub struct Dns {
    config: Arc<Config>,
    rng: Rng,
    wall_ms: fn() -> u64,
    pending_queries: VecDeque<Query>,
    /// The size of the queries in `pending_queries`, `jobs` and `waiting_queries`.
    pending_bytes: usize,
    /// The running jobs, by their tokens.
    jobs: BTreeMap<u64, PendingJob>,
    job_count: u64,
    /// The subjects of those jobs, each with the further queries that wait for it.
    waiting_queries: BTreeMap<Subject, Vec<Query>>,
    /// Whether a catalog read is in flight for the pending queries.
    is_reading: bool,
    /// The result of the catalog read, kept until all pending queries are answered.
    state: Option<Arc<State>>,
    cache: RecordCache,
    recursors: Recursors,
    remote: RemoteResolver,
    rate_limiter: Arc<RateLimiter>,
}

fn send_datagram(cx: &mut Cx<'_>, to: Endpoints, response: &[u8]) {
    cx.send_datagram(LISTENER, to, |out| out.extend_from_slice(response));
}

impl Dns {
    pub fn new(config: Arc<Config>, seed: u64, wall_ms: fn() -> u64) -> Dns {
        Dns {
            config,
            rng: Rng::new(seed),
            wall_ms,
            pending_queries: VecDeque::new(),
            pending_bytes: 0,
            jobs: BTreeMap::new(),
            job_count: 0,
            waiting_queries: BTreeMap::new(),
            is_reading: false,
            state: None,
            cache: RecordCache::default(),
            recursors: Recursors::new(&seed.to_le_bytes()),
            remote: RemoteResolver::default(),
            rate_limiter: Arc::default(),
        }
    }

    /// Counts this edge's responses together with those of the other edges.
    pub(super) fn with_rate_limiter(self, rate_limiter: Arc<RateLimiter>) -> Dns {
        Dns { rate_limiter, ..self }
    }

    /// Derives the message ids of forwarded queries from `secret` instead of the seed. The seed
    /// also determines the order of the answers, so clients could infer it and predict the ids.
    pub fn with_secret(self, secret: &[u8]) -> Dns {
        Dns { recursors: Recursors::new(secret), ..self }
    }

    /// Returns the response, or `None` if the query waits for a worker, a recursor or another
    /// datacenter.
    fn resolve(
        &mut self,
        cx: &mut Cx<'_>,
        query: Query,
        state: Option<&Arc<State>>,
    ) -> Option<Vec<u8>> {
        accounts::begin_request(cx, &query.question.lookup, &query.destination);
        let subject = Subject::of(&query.question.lookup);
        if let Some(queries) =
            subject.as_ref().and_then(|subject| self.waiting_queries.get_mut(subject))
        {
            self.pending_bytes += query.question.memory_bytes();
            queries.push(query);
            return None;
        }

        let mut slot = self.cache.slot(subject.as_ref(), cx.now);
        let serial = self.serial();
        let inputs = Inputs {
            config: &self.config,
            serial,
            slot: &mut slot,
            rng: &mut self.rng,
            meter: cx.meter(),
        };
        let result = answer(&query.question, state.map(Arc::as_ref), inputs);
        self.cache.store(subject.as_ref(), &slot, cx.now);

        if let (Err(ReadError::Exhausted(Exhausted::Turn)), Some(state)) = (&result, state) {
            self.submit_job(cx, PendingJob { query, subject, is_outdated: false }, state, slot);
            return None;
        }
        self.on_answer(cx, query, result.ok())
    }

    /// Acts on the result of a lookup, which is `None` after a failure. Returns the response,
    /// unless the query was forwarded.
    fn on_answer(
        &mut self,
        cx: &mut Cx<'_>,
        query: Query,
        answer: Option<Answer>,
    ) -> Option<Vec<u8>> {
        let Query { question, destination } = query;
        match answer {
            Some(Answer::Respond(response)) => Some(response),
            Some(Answer::Remote(calls)) if self.remote.has_capacity(&destination) => {
                let handle =
                    self.config.datacenters.start(calls, "", destination.address(), cx.now);
                self.remote.push(handle, question, destination, cx.now);
                None
            }
            Some(Answer::Recurse(alias)) => {
                let pending = PendingQuery::new(question, destination, alias);
                let outcome = self.recursors.forward(cx, &self.config.recursors, pending);
                outcome.err().map(|pending| self.failure_response(pending))
            }
            Some(Answer::Remote(_)) | None => Some(self.server_failure(question)),
        }
    }

    fn submit_job(
        &mut self,
        cx: &mut Cx<'_>,
        pending: PendingJob,
        state: &Arc<State>,
        mut slot: Slot,
    ) {
        let question = pending.query.question.clone();
        let input_bytes = question.memory_bytes();
        let config = self.config.clone();
        let serial = self.serial();
        let mut rng = Rng::new(self.rng.next_u64());
        let view = state.clone();

        let job = Job::new(Lane::Read, input_bytes, move |meter| {
            let inputs = Inputs { config: &config, serial, slot: &mut slot, rng: &mut rng, meter };
            let answer = answer(&question, Some(&view), inputs).ok();
            reserve_result(meter, slot.new_bytes());
            answer.map(|answer| (answer, slot))
        });
        self.start_job(cx, pending, job.holding(state));
    }

    /// Returns the response to a query whose calls to other datacenters have ended, or `None` if a
    /// worker must build it.
    fn on_remote_response(
        &mut self,
        cx: &mut Cx<'_>,
        query: Query,
        remote: Option<RemoteResponse>,
    ) -> Option<Vec<u8>> {
        accounts::begin_request(cx, &query.question.lookup, &query.destination);
        let config = self.config.clone();
        let serial = self.serial();
        match convert_response(&query.question, remote.as_ref(), &config, serial, cx.meter()) {
            Err(Exhausted::Turn) => {}
            result => return self.on_answer(cx, query, result.ok().map(Answer::Respond)),
        }

        // The remote response still counts against the budget of its call.
        let question = query.question.clone();
        let slot = self.cache.slot(None, cx.now);
        let job = Job::new(Lane::Read, question.memory_bytes(), move |meter| {
            let response = convert_response(&question, remote.as_ref(), &config, serial, meter);
            response.ok().map(|response| (Answer::Respond(response), slot))
        });
        self.start_job(cx, PendingJob { query, subject: None, is_outdated: false }, job);
        None
    }

    /// The result of `job` must be an `Option<(Answer, Slot)>`.
    fn start_job(&mut self, cx: &mut Cx<'_>, pending: PendingJob, job: Job) {
        self.job_count += 1;
        cx.submit_job(self.job_count, job.for_address(pending.query.destination.address()));

        self.pending_bytes += pending.query.question.memory_bytes();
        self.waiting_queries.extend(pending.subject.clone().map(|subject| (subject, Vec::new())));
        self.jobs.insert(self.job_count, pending);
    }

    fn on_job_result(
        &mut self,
        token: u64,
        result: ReadResult<'_>,
        sessions: &mut impl SessionAccess<Session>,
    ) {
        let Some(PendingJob { query, subject, is_outdated }) = self.jobs.remove(&token) else {
            return;
        };
        let output = if let ReadResult::Job(output) = result { output.take() } else { None };
        let output: Option<(Answer, Slot)> = output.flatten();

        // If the lookup has failed, the lookups of the waiting queries would fail too.
        let waiting = subject.as_ref().and_then(|subject| self.waiting_queries.remove(subject));
        let mut waiting = waiting.unwrap_or_default();
        if output.is_none() {
            waiting.iter_mut().for_each(|query| query.question.fail());
        }
        self.pending_queries.extend(waiting);
        self.pending_bytes -= query.question.memory_bytes();

        let destination = query.destination;
        let mut response = None;
        sessions.with_door_context(|cx| {
            if let Some((_, slot)) = output.as_ref().filter(|_| !is_outdated) {
                self.cache.store(subject.as_ref(), slot, cx.now);
            }
            response = self.on_answer(cx, query, output.map(|(answer, _)| answer));
        });

        response.into_iter().for_each(|response| Dns::send(destination, &response, sessions));
        self.read_state(sessions);
    }

    fn server_failure(&self, mut question: Question) -> Vec<u8> {
        question.fail();
        build_response(&question, &LookupResult::NotFound, &self.config, self.serial())
    }

    fn serial(&self) -> u32 {
        ((self.wall_ms)() / 1000) as u32
    }

    /// Builds the response for a forwarded query that no recursor has answered.
    fn failure_response(&self, pending: Box<PendingQuery>) -> Vec<u8> {
        if let Some(alias) = &pending.alias {
            return with_cname_target(&pending.question, alias, &[], &self.config);
        }
        self.server_failure(pending.question)
    }

    fn read_state(&mut self, sessions: &mut impl SessionAccess<Session>) {
        if !self.is_reading && self.state.is_none() && !self.pending_queries.is_empty() {
            self.is_reading = true;
            sessions.with_door_context(|cx| {
                read_catalog(cx, Consistency::Local, STATE_TOKEN, QUERY_STATE)
            });
        }
    }

    /// Answers pending queries until the slice is used up.
    fn serve_pending(&mut self, sessions: &mut impl SessionAccess<Session>) {
        while let Some(state) = self.state.clone()
            && let Some(query) = self.pending_queries.pop_front()
        {
            self.pending_bytes -= query.question.memory_bytes();
            self.serve_query(query, Some(&state), sessions);
            if sessions.meter().should_yield() {
                return;
            }
        }
        self.state = None;
    }

    /// Resolves a query in the door's own context, because its job may serve other clients too.
    fn serve_query(
        &mut self,
        query: Query,
        state: Option<&Arc<State>>,
        sessions: &mut impl SessionAccess<Session>,
    ) {
        let destination = query.destination;
        let mut response = None;
        sessions.with_door_context(|cx| {
            response = self.resolve(cx, query, state);
            if let Destination::Datagram(to) = destination
                && let Some(response) = response.take()
            {
                send_datagram(cx, to, &response);
            }
        });
        response.into_iter().for_each(|response| Dns::send(destination, &response, sessions));
    }

    fn enqueue(&mut self, query: Query) {
        self.pending_bytes += query.question.memory_bytes();
        self.pending_queries.push_back(query);
    }

    fn on_datagram(&mut self, cx: &mut Cx<'_>, from: Endpoints, bytes: &[u8]) {
        cx.meter().charge(QUERY_COST + Rate::PARSE.cost(bytes.len()));
        let question = match Question::parse(bytes, true, &self.config) {
            Ok(question) => question,
            Err(InvalidQuery::Respond(rejection)) => return send_datagram(cx, from, &rejection),
            Err(InvalidQuery::Ignore) => return,
        };
        if self.config.rate_limit > 0
            && !self.rate_limiter.allow(cx.now, from.remote.ip(), self.config.rate_limit)
        {
            send_datagram(cx, from, &truncated_response(&question));
        } else if !question.needs_catalog() {
            let query = Query { question, destination: Destination::Datagram(from) };
            if let Some(response) = self.resolve(cx, query, None) {
                send_datagram(cx, from, &response);
            }
        } else if self.pending_bytes < PENDING_BYTES_MAX {
            self.enqueue(Query { question, destination: Destination::Datagram(from) });
        }
    }

    fn send(destination: Destination, response: &[u8], sessions: &mut impl SessionAccess<Session>) {
        match destination {
            Destination::Datagram(to) => {
                sessions.with_door_context(|cx| send_datagram(cx, to, response))
            }
            Destination::Connection(conn, _) => {
                _ = sessions.with_session(conn, |session, cx| session.respond(cx, response))
            }
        }
    }

    /// Handles a query that arrived over TCP.
    fn serve_session(&mut self, session: &mut Session, cx: &mut Cx<'_>, question: Question) {
        let query =
            Query { question, destination: Destination::Connection(cx.conn, session.remote_ip) };
        let response = match query.question.needs_catalog() {
            // A flood of datagrams must leave room for the queries of connections.
            true if self.pending_bytes < 2 * PENDING_BYTES_MAX => return self.enqueue(query),
            true => Some(self.server_failure(query.question)),
            false => self.resolve(cx, query, None),
        };
        response.into_iter().for_each(|response| session.respond(cx, &response));
    }

    /// Tries the next recursor after an error or a timeout.
    fn forward_to_next(
        &mut self,
        pending: Box<PendingQuery>,
        sessions: &mut impl SessionAccess<Session>,
    ) {
        let mut result = Ok(());
        sessions.with_door_context(|cx| {
            result = self.recursors.forward(cx, &self.config.recursors, pending)
        });
        if let Err(pending) = result {
            Dns::send(pending.destination, &self.failure_response(pending), sessions);
        }
    }
}

impl Door for Dns {
    type Session = Session;

    const ID: u32 = DOOR_ID;
    const NAME: &'static str = "consul_dns";
    const LISTENERS: &'static [ListenerSpec] = &[ListenerSpec {
        name: "consul-dns",
        tls: TlsMode::Off,
        http2: false,
        dev_port: Some(8600),
        datagrams: true,
    }];

    fn open(
        &mut self,
        cx: &mut Cx<'_>,
        _: Listener,
        from: SocketAddr,
        _: Option<&Identity>,
    ) -> Session {
        Session::open(cx, from.ip())
    }

    fn on_bytes(&mut self, session: &mut Session, cx: &mut Cx<'_>, bytes: &[u8]) -> Consumed {
        let mut rest = bytes;
        let stop = loop {
            if session.has_pending_query || cx.is_closing() {
                break StopReason::SessionBusy;
            }
            let Some((length, tail)) = rest.split_first_chunk() else {
                break StopReason::NeedBytes(2);
            };
            let length = usize::from(u16::from_be_bytes(*length));
            let Some((message, tail)) = tail.split_at_checked(length) else {
                break StopReason::NeedBytes(2 + length);
            };

            if !cx.can_admit() {
                break StopReason::NoPermits;
            }
            rest = tail;
            cx.meter().charge(QUERY_COST + Rate::PARSE.cost(message.len()));
            match Question::parse(message, false, &self.config) {
                Ok(question) => {
                    session.has_pending_query = true;
                    self.serve_session(session, cx, question);
                }
                Err(InvalidQuery::Respond(rejection)) => session.respond(cx, &rejection),
                Err(InvalidQuery::Ignore) => cx.close("the message is not a DNS query"),
            }
        };
        Consumed { bytes: bytes.len() - rest.len(), stop }
    }

    fn on_datagrams(
        &mut self,
        listener: Listener,
        datagrams: &Datagrams,
        sessions: &mut impl SessionAccess<Session>,
    ) {
        if !listener.is_outbound() {
            sessions.with_door_context(|cx| {
                datagrams.iter().for_each(|(from, bytes)| self.on_datagram(cx, from, bytes))
            });
            return self.read_state(sessions);
        }
        for (from, bytes) in datagrams.iter() {
            match self.recursors.on_response(from.remote, bytes, &self.config.recursors) {
                Some((pending, true)) => {
                    let response = match &pending.alias {
                        Some(alias) => {
                            with_cname_target(&pending.question, alias, bytes, &self.config)
                        }
                        None => [&pending.question.bytes()[..2], &bytes[2..]].concat(),
                    };
                    Dns::send(pending.destination, &response, sessions);
                }
                Some((pending, false)) => self.forward_to_next(pending, sessions),
                None => {}
            }
        }
    }

    fn on_outcome(&mut self, _: &mut Session, _: &mut Cx<'_>, _: u64, _: Outcome<'_>) {}

    fn on_read_result(&mut self, _: &mut Session, _: &mut Cx<'_>, _: u64, _: ReadResult<'_>) {}

    fn on_internal_read(
        &mut self,
        token: u64,
        response: ReadResult<'_>,
        sessions: &mut impl SessionAccess<Session>,
    ) {
        if token != STATE_TOKEN {
            return self.on_job_result(token, response, sessions);
        }

        self.is_reading = false;
        self.state = response.view();
        if self.state.is_some() {
            return self.serve_pending(sessions);
        }

        for Query { question, destination } in std::mem::take(&mut self.pending_queries) {
            self.pending_bytes -= question.memory_bytes();
            Dns::send(destination, &self.server_failure(question), sessions);
        }
    }

    fn on_alarm(&mut self, session: &mut Session, cx: &mut Cx<'_>) {
        session.on_alarm(cx);
    }

    fn on_snapshot_restored(&mut self, _: &mut impl SessionAccess<Session>) {
        self.cache.clear();
        self.jobs.values_mut().for_each(|job| job.is_outdated = true);
    }

    fn shed_caches(&mut self) {
        self.cache.clear();
    }

    fn deadline(&self) -> Nanos {
        if self.state.is_some() || !self.is_reading && !self.pending_queries.is_empty() {
            Nanos(0)
        } else {
            self.recursors.deadline().min(self.remote.deadline())
        }
    }

    fn on_deadline(&mut self, now: Nanos, sessions: &mut impl SessionAccess<Session>) {
        self.serve_pending(sessions);
        self.read_state(sessions);
        while now >= self.remote.deadline()
            && let Some((destination, question, remote)) =
                self.remote.pop_finished(now, &sessions.meter())
        {
            let mut response = None;
            sessions.with_door_context(|cx| {
                response = self.on_remote_response(cx, Query { question, destination }, remote);
            });
            response.into_iter().for_each(|response| Dns::send(destination, &response, sessions));
            if sessions.meter().should_yield() {
                break;
            }
        }
        while let Some(pending) = self.recursors.pop_expired(now) {
            self.forward_to_next(pending, sessions);
            if sessions.meter().should_yield() {
                break;
            }
        }
    }
}
