//! Handles DNS queries on one edge. One read of the catalog serves all datagrams that have arrived
//! since the previous read.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;

use quorate_api::door::{
    Consistency, Consumed, Cx, Door, ListenerSpec, Outcome, ReadResult, SessionAccess, StopReason,
    TlsMode, Usage,
};
use quorate_base::ports::{Datagrams, Endpoints, Listener};
use quorate_base::{ConnId, Identity, Nanos, Rng};

use super::answer::{
    build_response, cname_target, truncated_response, wants_addresses, with_cname_target,
};
use super::question::{InvalidQuery, Question};
use super::rate::RateLimiter;
use super::recursors::{Destination, PendingQuery, Recursors};
use super::remote::{self, RemoteResolver};
use super::resolver::Resolver;
use super::session::{DOOR_ID, LISTENER, Session};
use super::types::{Config, Lookup, LookupResult};
use super::{accounts, names};
use crate::door::ops::read_catalog;
use crate::realm::{QUERY_STATE, State};

/// The maximum number of datagrams waiting for the catalog. Further datagrams are dropped, and
/// their clients retry.
const PENDING_MAX: usize = 4096;

/// The DNS door on one edge.
pub struct Dns {
    config: Arc<Config>,
    rng: Rng,
    wall_ms: fn() -> u64,
    pending_datagrams: VecDeque<(Endpoints, Question)>,
    /// Whether a catalog read is in flight for the pending datagrams.
    is_reading: bool,
    /// The result of the catalog read, kept until all pending datagrams are answered.
    state: Option<Arc<State>>,
    resolver: Resolver,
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
            pending_datagrams: VecDeque::new(),
            is_reading: false,
            state: None,
            resolver: Resolver::default(),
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

    /// Returns the response, or `None` if the query was forwarded to a recursor or another
    /// datacenter.
    pub fn resolve(
        &mut self,
        cx: &mut Cx<'_>,
        mut question: Question,
        destination: Destination,
        state: Option<&Arc<State>>,
    ) -> Option<Vec<u8>> {
        accounts::begin_request(cx, &question.lookup, &destination);
        let serial = self.serial();
        let result = match state {
            Some(state) => {
                self.resolver.resolve(&question.lookup, state, &self.config, cx.now, &mut self.rng)
            }
            None => LookupResult::NotFound,
        };
        if let LookupResult::Instances { instances, .. } = &result {
            cx.spend(instances.len() * quorate_base::work::RECORD_COST / 4);
        }

        let config = &self.config;
        let calls = match (&question.lookup, &result, state) {
            (Lookup::Remote(datacenter, lookup), ..) => {
                remote::lookup_calls(datacenter, lookup, config)
            }
            (
                Lookup::PreparedQuery(name),
                LookupResult::Instances { instances, .. },
                Some(state),
            ) if instances.is_empty() => remote::failover_calls(name, state, config),
            _ => None,
        };
        match calls {
            Some(calls) if self.remote.has_capacity(&destination) => {
                let handle = config.datacenters.start(calls, "", destination.address(), cx.now);
                self.remote.push(handle, question, destination, cx.now);
                return None;
            }
            Some(_) => question.fail(),
            None => {}
        }

        if config.recursors.is_empty() {
            return Some(build_response(&question, &result, config, serial));
        }

        let is_external = matches!(
            (&question.lookup, &result),
            (Lookup::External | Lookup::Reverse(_), LookupResult::NotFound)
        );
        let alias = cname_target(&question, &result, config).filter(|alias| {
            // Never forward a name in this server's own domain: the recursor could send the query
            // back here.
            wants_addresses(question.rtype)
                && names::parse(&alias.name, question.rtype, config) == Lookup::External
        });
        if !is_external && alias.is_none() {
            return Some(build_response(&question, &result, config, serial));
        }

        let pending = PendingQuery::new(question, destination, alias);
        let outcome = self.recursors.forward(cx, &config.recursors, pending);
        outcome.err().map(|pending| self.failure_response(pending))
    }

    fn serial(&self) -> u32 {
        ((self.wall_ms)() / 1000) as u32
    }

    /// Builds the response for a forwarded query that no recursor has answered.
    fn failure_response(&self, mut pending: Box<PendingQuery>) -> Vec<u8> {
        if let Some(alias) = &pending.alias {
            return with_cname_target(&pending.question, alias, &[], &self.config);
        }
        pending.question.fail();
        build_response(&pending.question, &LookupResult::NotFound, &self.config, self.serial())
    }

    fn read_state(&mut self, sessions: &mut impl SessionAccess<Session>) {
        if !self.is_reading && self.state.is_none() && !self.pending_datagrams.is_empty() {
            self.is_reading = true;
            sessions.with_door_context(|cx| read_catalog(cx, Consistency::Local, 0, QUERY_STATE));
        }
    }

    /// Answers pending datagrams until the work budget of this turn runs out.
    fn serve_pending(&mut self, sessions: &mut impl SessionAccess<Session>) {
        while let Some(state) = self.state.clone()
            && let Some((from, question)) = self.pending_datagrams.pop_front()
        {
            let mut response_len = 0;
            sessions.with_door_context(|cx| {
                if let Some(response) =
                    self.resolve(cx, question, Destination::Datagram(from), Some(&state))
                {
                    response_len = response.len();
                    send_datagram(cx, from, &response);
                }
            });
            if !sessions.has_budget(response_len) {
                return;
            }
        }
        self.state = None;
    }

    fn on_datagram(&mut self, cx: &mut Cx<'_>, from: Endpoints, bytes: &[u8]) {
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
            if let Some(response) = self.resolve(cx, question, Destination::Datagram(from), None) {
                send_datagram(cx, from, &response);
            }
        } else if self.pending_datagrams.len() < PENDING_MAX {
            self.pending_datagrams.push_back((from, question));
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

    /// Resolves a query that arrived over TCP, and responds unless the query was forwarded.
    fn serve_session(
        &mut self,
        session: &mut Session,
        cx: &mut Cx<'_>,
        question: Question,
        state: Option<&Arc<State>>,
    ) {
        let destination = Destination::Connection(cx.conn, session.remote_ip);
        if let Some(response) = self.resolve(cx, question, destination, state) {
            session.respond(cx, &response);
        }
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
            match Question::parse(message, false, &self.config) {
                Ok(question) => {
                    session.has_pending_query = true;
                    if question.needs_catalog() {
                        read_catalog(cx, Consistency::Local, 0, QUERY_STATE);
                        session.question = Some(question);
                    } else {
                        self.serve_session(session, cx, question, None);
                    }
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

    fn on_read_result(
        &mut self,
        session: &mut Session,
        cx: &mut Cx<'_>,
        _: u64,
        response: ReadResult<'_>,
    ) {
        let Some((question, state)) = session.question.take().zip(response.view::<State>()) else {
            return cx.close("the catalog cannot be read");
        };
        self.serve_session(session, cx, question, Some(&state));
    }

    fn on_internal_read(
        &mut self,
        _: u64,
        response: ReadResult<'_>,
        sessions: &mut impl SessionAccess<Session>,
    ) {
        self.is_reading = false;
        match response.view() {
            Some(state) => self.state = Some(state),
            None => self.pending_datagrams.clear(), // The clients will retry.
        }
        self.serve_pending(sessions);
    }

    fn on_alarm(&mut self, session: &mut Session, cx: &mut Cx<'_>) {
        session.on_alarm(cx);
    }

    fn memory_usage(&self, _session: &mut Session, _conn: ConnId) -> Usage {
        Usage::default() // A session holds at most one question of a few hundred bytes.
    }

    fn on_snapshot_restored(&mut self, _: &mut impl SessionAccess<Session>) {
        self.resolver = Resolver::default();
    }

    fn deadline(&self) -> Nanos {
        if self.state.is_some() {
            Nanos(0)
        } else {
            self.recursors.deadline().min(self.remote.deadline())
        }
    }

    fn on_deadline(&mut self, now: Nanos, sessions: &mut impl SessionAccess<Session>) {
        self.serve_pending(sessions);
        self.read_state(sessions);
        while now >= self.remote.deadline()
            && let Some((destination, response)) =
                self.remote.pop_finished(&self.config, self.serial(), now)
        {
            Dns::send(destination, &response, sessions);
            if !sessions.has_budget(response.len()) {
                break;
            }
        }
        while let Some(pending) = self.recursors.pop_expired(now) {
            self.forward_to_next(pending, sessions);
        }
    }
}
