//! Handles DNS queries on one lane. One read of the catalog serves all datagrams that have arrived since the previous read.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;

use quorate_base::ports::{Datagrams, Ends, Listener};
use quorate_base::{ConnId, Identity, Index, Nanos, Rng};
use quorate_door::{Answer, Crowd, Cx, Door, Level, ListenerSpec, Outcome, Stop, Taken, Tls, Usage};
use quorate_realms::catalog::{STATE, State};
use quorate_state::RealmId;

use super::answer::{alias, answer, by_tcp, wants_addresses, with_cname_target};
use super::find::Finder;
use super::names;
use super::question::{Question, Rejected};
use super::rate::Rate;
use super::recursors::{Destination, Recursors, Waiting};
use super::remote::{self, Remote};
use super::session::{LISTENER, Session};
use super::types::{Config, Found, Lookup};

/// The maximum number of datagrams waiting for the catalog. Further ones are dropped, and their clients retry.
const WAITING_MAX: usize = 4096;

/// The DNS door on one edge lane.
pub struct Dns {
    config: Arc<Config>,
    rng: Rng,
    wall_ms: fn() -> u64,
    waiting: VecDeque<(Ends, Question)>,
    /// A read of the catalog is in flight for the waiting datagrams.
    is_reading: bool,
    /// The result of that read, kept until all of them are answered.
    state: Option<Arc<State>>,
    finder: Finder,
    recursors: Recursors,
    remote: Remote,
    rate: Rate,
}

impl Question {
    pub fn needs_catalog(&self) -> bool {
        !matches!(
            self.lookup,
            Lookup::Remote(..) | Lookup::Address(_) | Lookup::Nothing | Lookup::Foreign | Lookup::Refused(_)
        )
    }
}

impl Dns {
    pub fn new(config: Arc<Config>, seed: u64, wall_ms: fn() -> u64) -> Dns {
        Dns {
            config,
            rng: Rng::new(seed),
            wall_ms,
            waiting: VecDeque::new(),
            is_reading: false,
            state: None,
            finder: Finder::default(),
            recursors: Recursors::new(&seed.to_le_bytes()),
            remote: Remote::default(),
            rate: Rate::default(),
        }
    }

    /// Derives the ids of forwarded queries from `secret` instead of the seed, which the order of answers reveals.
    pub fn with_secret(self, secret: &[u8]) -> Dns {
        Dns { recursors: Recursors::new(secret), ..self }
    }

    /// Returns the response, or `None` if the query was forwarded to a recursor or another datacenter.
    pub fn reply(
        &mut self,
        cx: &mut Cx<'_>,
        mut question: Question,
        to: Destination,
        state: Option<&Arc<State>>,
    ) -> Option<Vec<u8>> {
        let serial = self.serial();
        let found = match state {
            Some(state) => self.finder.find(&question.lookup, state, &self.config, cx.now, &mut self.rng),
            None => Found::Nothing,
        };
        if let Found::Instances { all, .. } = &found {
            cx.spend(all.len() * quorate_base::work::RECORD / 4);
        }
        let config = &self.config;
        let calls = match (&question.lookup, &found, state) {
            (Lookup::Remote(to, lookup), ..) => remote::lookup(to, lookup, config),
            (Lookup::Prepared(name), Found::Instances { all, .. }, Some(state)) if all.is_empty() => {
                remote::failover(name, state, config)
            }
            _ => None,
        };
        match calls {
            Some(calls) if self.remote.has_room(&to) => {
                self.remote.start(calls, question, to, config, cx.now);
                return None;
            }
            Some(_) => question.fail(),
            None => {}
        }
        if config.recursors.is_empty() {
            return Some(answer(&question, &found, config, serial));
        }
        let is_foreign =
            matches!((&question.lookup, &found), (Lookup::Foreign | Lookup::Owner(_), Found::Nothing));
        let alias = alias(&question, &found, config).filter(|alias| {
            // Never forward a name in our own domain: the recursor could send the query back here.
            wants_addresses(question.rtype)
                && names::parse(&alias.name, question.rtype, config) == Lookup::Foreign
        });
        if !is_foreign && alias.is_none() {
            return Some(answer(&question, &found, config, serial));
        }
        let waiting = Waiting::new(question, to, alias);
        let sent = self.recursors.forward(cx, &config.recursors, waiting);
        sent.err().map(|waiting| self.failure(waiting))
    }

    fn serial(&self) -> u32 {
        ((self.wall_ms)() / 1000) as u32
    }

    /// The response when no recursor has answered.
    fn failure(&self, mut waiting: Box<Waiting>) -> Vec<u8> {
        if let Some(alias) = &waiting.alias {
            return with_cname_target(&waiting.question, alias, &[], &self.config);
        }
        waiting.question.fail();
        answer(&waiting.question, &Found::Nothing, &self.config, self.serial())
    }

    fn read_state(&mut self, crowd: &mut impl Crowd<Session>) {
        if !self.is_reading && self.state.is_none() && !self.waiting.is_empty() {
            self.is_reading = true;
            crowd.speak(|cx| cx.read(RealmId::Catalog, Level::Local, 0, |out| out.push(STATE)));
        }
    }

    /// Answers as many waiting datagrams as the turn has time for.
    fn answer_waiting(&mut self, crowd: &mut impl Crowd<Session>) {
        while let Some(state) = self.state.clone()
            && let Some((from, question)) = self.waiting.pop_front()
        {
            let mut length = 0;
            crowd.speak(|cx| {
                if let Some(answer) = self.reply(cx, question, Destination::Datagram(from), Some(&state)) {
                    length = answer.len();
                    cx.send_datagram(LISTENER, from, |out| out.extend_from_slice(&answer));
                }
            });
            if !crowd.has_time(length) {
                return;
            }
        }
        self.state = None;
    }

    fn on_datagram(&mut self, cx: &mut Cx<'_>, from: Ends, bytes: &[u8]) {
        let question = match Question::read(bytes, true, &self.config) {
            Ok(question) => question,
            Err(Rejected::Respond(refusal)) => {
                return cx.send_datagram(LISTENER, from, |out| out.extend_from_slice(&refusal));
            }
            Err(Rejected::Ignore) => return,
        };
        if self.config.rate > 0 && !self.rate.admits(cx.now, from.remote.ip(), self.config.rate) {
            cx.send_datagram(LISTENER, from, |out| out.extend_from_slice(&by_tcp(&question)));
        } else if !question.needs_catalog() {
            if let Some(answer) = self.reply(cx, question, Destination::Datagram(from), None) {
                cx.send_datagram(LISTENER, from, |out| out.extend_from_slice(&answer));
            }
        } else if self.waiting.len() < WAITING_MAX {
            self.waiting.push_back((from, question));
        }
    }

    fn send(to: Destination, answer: &[u8], crowd: &mut impl Crowd<Session>) {
        match to {
            Destination::Datagram(to) => {
                crowd.speak(|cx| cx.send_datagram(LISTENER, to, |out| out.extend_from_slice(answer)));
            }
            Destination::Connection(conn, _) => {
                crowd.visit(conn, |session, cx| session.respond(cx, answer));
            }
        }
    }

    /// Tries the next recursor after an error or a timeout.
    fn forward_to_next(&mut self, waiting: Box<Waiting>, crowd: &mut impl Crowd<Session>) {
        let mut failed = None;
        crowd.speak(|cx| {
            failed = self.recursors.forward(cx, &self.config.recursors, waiting).err();
        });
        if let Some(waiting) = failed {
            Dns::send(waiting.to, &self.failure(waiting), crowd);
        }
    }
}

impl Door for Dns {
    type Session = Session;

    const LISTENERS: &'static [ListenerSpec] = &[ListenerSpec {
        name: "consul-dns",
        tls: Tls::Off,
        http2: false,
        dev_port: Some(8600),
        datagrams: true,
    }];

    fn open(&mut self, cx: &mut Cx<'_>, _: Listener, from: SocketAddr, _: Option<&Identity>) -> Session {
        Session::open(cx, from.ip())
    }

    fn on_bytes(&mut self, session: &mut Session, cx: &mut Cx<'_>, bytes: &[u8]) -> Taken {
        let mut rest = bytes;
        let stop = loop {
            if session.is_busy || cx.is_hanging_up() {
                break Stop::Session;
            }
            let Some((length, behind)) = rest.split_first_chunk() else { break Stop::Frame(2) };
            let length = usize::from(u16::from_be_bytes(*length));
            let Some((message, behind)) = behind.split_at_checked(length) else {
                break Stop::Frame(2 + length);
            };
            if !cx.admits() {
                break Stop::Permits;
            }
            rest = behind;
            match Question::read(message, false, &self.config) {
                Ok(question) => {
                    session.is_busy = true;
                    if question.needs_catalog() {
                        cx.read(RealmId::Catalog, Level::Local, 0, |out| out.push(STATE));
                        session.question = Some(question);
                    } else if let Some(answer) =
                        self.reply(cx, question, Destination::Connection(cx.conn, session.from), None)
                    {
                        session.respond(cx, &answer);
                    }
                }
                Err(Rejected::Respond(refusal)) => session.respond(cx, &refusal),
                Err(Rejected::Ignore) => cx.hang_up("the message is not a DNS query"),
            }
        };
        Taken { bytes: bytes.len() - rest.len(), stop }
    }

    fn on_datagrams(&mut self, at: Listener, all: &Datagrams, crowd: &mut impl Crowd<Session>) {
        if !at.is_to_ask() {
            crowd.speak(|cx| all.iter().for_each(|(from, bytes)| self.on_datagram(cx, from, bytes)));
            return self.read_state(crowd);
        }
        for (from, bytes) in all.iter() {
            match self.recursors.on_answer(from.remote, bytes, &self.config.recursors) {
                Some((waiting, true)) => {
                    let answer = match &waiting.alias {
                        Some(alias) => with_cname_target(&waiting.question, alias, bytes, &self.config),
                        None => [&waiting.question.bytes()[..2], &bytes[2..]].concat(),
                    };
                    Dns::send(waiting.to, &answer, crowd);
                }
                Some((waiting, false)) => self.forward_to_next(waiting, crowd),
                None => {}
            }
        }
    }

    fn on_outcome(&mut self, _: &mut Session, _: &mut Cx<'_>, _: u64, _: Outcome<'_>) {}

    fn on_answer(&mut self, session: &mut Session, cx: &mut Cx<'_>, _: u64, answer: Answer<'_>) {
        let (Some(question), Answer::Catalog(state)) = (session.question.take(), answer) else {
            return cx.hang_up("the catalog cannot be read");
        };
        if let Some(answer) =
            self.reply(cx, question, Destination::Connection(cx.conn, session.from), Some(state))
        {
            session.respond(cx, &answer);
        }
    }

    fn on_own_answer(&mut self, _: u64, answer: Answer<'_>, crowd: &mut impl Crowd<Session>) {
        self.is_reading = false;
        match answer {
            Answer::Catalog(state) => self.state = Some(state.clone()),
            _ => self.waiting.clear(), // The clients will retry.
        }
        self.answer_waiting(crowd);
    }

    fn on_alarm(&mut self, session: &mut Session, cx: &mut Cx<'_>) {
        session.on_alarm(cx);
    }

    fn on_serving(&mut self, _: &mut Session, _: &mut Cx<'_>) {}

    fn usage(&self, _session: &mut Session, _conn: ConnId) -> Usage {
        Usage::default() // A session holds one question of a few hundred bytes.
    }

    fn on_ended(&mut self, _: &mut Session, _: ConnId) {}

    fn on_changes(&mut self, _: Index, _: RealmId, _: &[u8], _: &mut impl Crowd<Session>) -> bool {
        true
    }

    fn on_gone(&mut self, _: RealmId, _: u64, _: &mut impl Crowd<Session>) {}

    fn on_jump(&mut self, _: &mut impl Crowd<Session>) {
        self.finder.forget();
    }

    fn serves(&self, _: RealmId) -> bool {
        false
    }

    fn deadline(&self) -> Nanos {
        if self.state.is_some() { Nanos(0) } else { self.recursors.deadline().min(self.remote.deadline()) }
    }

    fn on_deadline(&mut self, now: Nanos, crowd: &mut impl Crowd<Session>) {
        self.answer_waiting(crowd);
        self.read_state(crowd);
        while now >= self.remote.deadline()
            && let Some((to, response)) = self.remote.finished(&self.config, self.serial(), now)
        {
            Dns::send(to, &response, crowd);
            if !crowd.has_time(response.len()) {
                break;
            }
        }
        while let Some(waiting) = self.recursors.overdue(now) {
            self.forward_to_next(waiting, crowd);
        }
    }
}
