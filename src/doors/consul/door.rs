//! The `Door` implementation: passes events to the sessions, and answers blocking queries when the catalog changes.

use std::net::SocketAddr;
use std::sync::Arc;

use quorate_base::ports::Listener;
use quorate_base::{ConnId, Identity, Index, Nanos};
use quorate_door::{
    Answer, Client, Crowd, Cx, Door, Level, ListenerSpec, Outcome, Revoked, Taken, Tls, Usage,
};
use quorate_realms::catalog as realm;
use quorate_realms::catalog::ops::{GIVEN_UP, STAGE};
use quorate_realms::catalog::restore::put_stage;
use quorate_realms::catalog::{State, WATCHED};
use quorate_state::RealmId;

use crate::config::Config;
use crate::lane::Lane;
use crate::long::LongResponse;
use crate::ops::{self, LEAVE, MAINTAINER, PROBED, REFRESH, REGISTRATION, RENEWALS, write};
use crate::probes::Maintainer;
use crate::progress::Progress;
use crate::refusal::{LEADERSHIP_LOST, Refused};
use crate::reply::NodeStatus;
use crate::session::Session;
use crate::waits::SharedResult;

const TOO_MANY_CONNECTIONS: &str =
    "Your IP is issuing too many concurrent connections, please rate limit your calls\n";

/// The largest response that is written once and shared by a group.
const SHARED_MAX: usize = 4 << 20;

/// The Consul door on one edge lane. It drives the lane's connections and their blocking queries.
pub struct Consul {
    lane: Lane,
    /// A read of the state is in flight for woken blocking queries.
    is_reading: bool,
    /// The result of that read, kept until all woken groups have been evaluated.
    state: Option<Arc<State>>,
    /// The group whose shared response is being written.
    writing: Option<(u32, LongResponse)>,
    /// A shared response that is being delivered.
    delivery: Option<Delivery>,
    /// The ids of aborted snapshot uploads, whose staged records the catalog must discard.
    aborted_uploads: Vec<u64>,
    /// Only lane 0 has one, because its work is done once for the whole node.
    maintainer: Option<Maintainer>,
}

struct Delivery {
    group: u32,
    result: SharedResult,
    to: Vec<ConnId>,
}

impl Consul {
    pub fn new(lane: u8, config: Arc<Config>) -> Consul {
        Consul {
            lane: Lane::new(lane, config),
            is_reading: false,
            state: None,
            writing: None,
            delivery: None,
            aborted_uploads: Vec::new(),
            maintainer: (lane == 0).then(Maintainer::default),
        }
    }

    /// Requests the current state if a change has woken blocking queries.
    fn read_state(&mut self, crowd: &mut impl Crowd<Session>) {
        if !self.is_reading && self.lane.waits.has_woken() {
            self.is_reading = true;
            crowd.speak(|cx| cx.read(RealmId::Catalog, Level::Local, 0, |out| out.push(WATCHED)));
        }
    }

    /// Answers as many woken blocking queries as the turn has time for.
    fn answer_woken(&mut self, crowd: &mut impl Crowd<Session>) {
        loop {
            while let Some(Delivery { group, result, mut to }) = self.delivery.take() {
                let Some(conn) = to.pop() else { break };
                crowd.visit(conn, |session, cx| session.on_result(&mut self.lane, cx, group, &result));
                let bytes = if let SharedResult::Response(response) = &result { response.len() } else { 0 };
                self.delivery = Some(Delivery { group, result, to });
                if !crowd.has_time(bytes) {
                    return;
                }
            }
            if let Some((group, long)) = self.writing.take() {
                self.write_for(group, long, crowd);
                if !crowd.has_time(0) {
                    return;
                }
                continue;
            }
            let Some(state) = self.state.clone() else { return };
            let Some((group, mut request)) = self.lane.waits.next() else { break };
            request.is_due = self.lane.waits.is_replaced;
            self.writing = Some((group, LongResponse::new(request.into(), state, Nanos(0))));
        }
        (self.state, self.lane.waits.is_replaced) = (None, false);
    }

    /// Runs a group's handler for one step. Once the response is ready, starts delivering it.
    fn write_for(&mut self, group: u32, mut long: LongResponse, crowd: &mut impl Crowd<Session>) {
        crowd.speak(|cx| {
            // This checks permissions again: they may have been revoked during the wait.
            let outcome = long.step(&self.lane.config, cx.standing());
            cx.spend(std::mem::take(&mut long.reply.work));
            match &outcome {
                Ok(Progress::Wait(_)) => return,
                Ok(Progress::Continue) if long.reply.body.len() < SHARED_MAX => {
                    cx.spend(crate::lists::SLICE_WORK);
                    self.writing = Some((group, long));
                    return;
                }
                _ => {}
            }
            let to =
                self.lane.waits.release(group, long.reply.index().filter(|_| !self.lane.waits.is_replaced));
            let result = match outcome {
                Ok(Progress::Continue) => SharedResult::State(long.request, long.state),
                outcome => {
                    if let Err(refused) = outcome {
                        long.reply.refuse(refused);
                    }
                    let (mut response, at) = (
                        Vec::new(),
                        NodeStatus { standing: cx.standing(), now: cx.now, guard: self.lane.config.guard },
                    );
                    long.reply.write(&long.request, at, &mut self.lane.press, &mut response);
                    SharedResult::Response(response.into())
                }
            };
            cx.spend(long.reply.body.len());
            self.delivery = Some(Delivery { group, result, to });
        });
    }

    /// Continues as many long responses as the turn has time for.
    fn continue_long(&mut self, crowd: &mut impl Crowd<Session>) {
        for _ in 0..self.lane.long.len() {
            let Some(conn) = self.lane.long.pop_front() else { return };
            crowd.visit(conn, |session, cx| session.continue_long(&mut self.lane, cx));
            if !crowd.has_time(0) {
                return;
            }
        }
    }
}

impl Door for Consul {
    type Session = Session;

    const LISTENERS: &'static [ListenerSpec] = &[
        ListenerSpec { name: "consul", tls: Tls::Off, http2: false, dev_port: Some(8500), datagrams: false },
        ListenerSpec {
            name: "consul-tls",
            tls: Tls::Secrecy,
            http2: false,
            dev_port: None,
            datagrams: false,
        },
    ];

    fn open(&mut self, cx: &mut Cx<'_>, _: Listener, from: SocketAddr, _: Option<&Identity>) -> Session {
        let (count, most) = (self.lane.config.addresses.come(from.ip()), self.lane.config.per_address_max);
        let mut session = Session::new(from.ip(), self.lane.config.guard);
        if most > 0 && count > most {
            session.refuse_all(cx, &Refused::early(429, TOO_MANY_CONNECTIONS));
        }
        session
    }

    fn on_bytes(&mut self, session: &mut Session, cx: &mut Cx<'_>, bytes: &[u8]) -> Taken {
        session.on_bytes(&mut self.lane, cx, bytes)
    }

    fn on_outcome(&mut self, session: &mut Session, cx: &mut Cx<'_>, _token: u64, outcome: Outcome<'_>) {
        session.on_outcome(&mut self.lane, cx, outcome);
    }

    fn on_answer(&mut self, session: &mut Session, cx: &mut Cx<'_>, _token: u64, answer: Answer<'_>) {
        session.on_answer(&mut self.lane, cx, answer);
    }

    fn client(&self, session: &Session, _conn: ConnId) -> Client {
        Client { watches: usize::from(session.is_blocked()), ..Client::default() }
    }

    fn on_alarm(&mut self, session: &mut Session, cx: &mut Cx<'_>) {
        session.on_alarm(&mut self.lane, cx);
    }

    fn on_serving(&mut self, session: &mut Session, cx: &mut Cx<'_>) {
        session.on_serving(&mut self.lane, cx);
    }

    fn usage(&self, session: &mut Session, _conn: ConnId) -> Usage {
        session.usage(&self.lane.waits)
    }

    fn holds(&self, session: &mut Session, pictures: &Revoked) -> bool {
        session.holds(pictures)
    }

    fn on_ended(&mut self, session: &mut Session, conn: ConnId) {
        self.lane.config.addresses.go(session.from);
        self.aborted_uploads.extend(session.staged());
        session.group().into_iter().for_each(|group| drop(self.lane.waits.leave(group, conn)));
    }

    fn on_changes(&mut self, _: Index, _: RealmId, changes: &[u8], crowd: &mut impl Crowd<Session>) -> bool {
        let had_jumped = self.lane.waits.has_jumped;
        if self.lane.waits.wake(changes) {
            if self.lane.waits.has_jumped && !had_jumped {
                (self.state, self.writing) = (None, None);
            }
            self.read_state(crowd);
        }
        true
    }

    fn on_own_answer(&mut self, token: u64, answer: Answer<'_>, crowd: &mut impl Crowd<Session>) {
        let fresh = self.lane.fresh_id();
        if let Some(maintainer) = self.maintainer.as_mut().filter(|_| token == MAINTAINER) {
            let state = if let Answer::Catalog(state) = answer { Some(state) } else { None };
            return maintainer.on_state(state, fresh, &self.lane.config, crowd);
        }
        self.is_reading = false;
        match answer {
            Answer::Catalog(state) => {
                self.state = Some(state.clone());
                self.lane.waits.on_state();
            }
            _ => self.read_state(crowd),
        }
    }

    fn on_own_outcome(&mut self, token: u64, outcome: Outcome<'_>, crowd: &mut impl Crowd<Session>) {
        match (token, &mut self.maintainer) {
            (RENEWALS, _) => self.lane.renewals.on_outcome(outcome, |conn, reply| {
                crowd.visit(conn, |session, cx| match reply {
                    Some(reply) => session.on_renewed(cx, &reply),
                    None => session.refuse(cx, &Refused::new(500, LEADERSHIP_LOST)),
                });
            }),
            (REGISTRATION, Some(maintainer)) => maintainer.on_registered(),
            (LEAVE, Some(maintainer)) => maintainer.stop(&self.lane.config),
            (PROBED, Some(maintainer)) => {
                let is_there = |reply| ops::Applied::open(reply).is_ok();
                maintainer
                    .on_results_written(matches!(outcome, Outcome::Done { reply, .. } if is_there(reply)));
            }
            _ => {}
        }
    }

    fn on_jump(&mut self, crowd: &mut impl Crowd<Session>) {
        (self.lane.waits.has_jumped, self.state, self.writing) = (true, None, None);
        self.lane.waits.wake_all();
        self.read_state(crowd);
    }

    fn on_gone(&mut self, realm: RealmId, timer: u64, crowd: &mut impl Crowd<Session>) {
        if realm == RealmId::Catalog
            && let Some(payload) = self.lane.refreshes.take(timer)
        {
            crowd.speak(|cx| {
                cx.write(&write(realm::ops::WRITE), REFRESH, |out| out.extend_from_slice(&payload));
            });
        }
    }

    fn serves(&self, realm: RealmId) -> bool {
        realm == RealmId::Catalog
    }

    fn announce(&mut self, _: &mut Cx<'_>) {
        self.maintainer.iter_mut().for_each(Maintainer::wake);
    }

    fn deadline(&self) -> Nanos {
        if self.state.is_some()
            || self.delivery.is_some()
            || !self.lane.long.is_empty()
            || !self.aborted_uploads.is_empty()
        {
            return Nanos(0);
        }
        let maintainer =
            self.maintainer.as_ref().map_or(Nanos::MAX, |maintainer| maintainer.due(&self.lane.config));
        self.lane.renewals.due().min(self.lane.refreshes.due()).min(maintainer)
    }

    fn on_deadline(&mut self, now: Nanos, crowd: &mut impl Crowd<Session>) {
        if self.lane.renewals.due() <= now {
            crowd.speak(|cx| self.lane.renewals.write(cx));
        }
        if self.lane.refreshes.due() <= now {
            let round = self.lane.refreshes.round(now);
            crowd.speak(|cx| round.iter().for_each(|(_, timer)| cx.touch(RealmId::Catalog, *timer)));
            for (conn, _) in round {
                crowd.visit(conn, |session, cx| session.on_refresh(cx));
            }
        }
        for id in self.aborted_uploads.drain(..) {
            crowd.speak(|cx| {
                cx.write(&write(STAGE), 0, |out| put_stage(out, id, GIVEN_UP, &[]));
            });
        }
        self.continue_long(crowd);
        if let Some(maintainer) =
            self.maintainer.as_mut().filter(|maintainer| maintainer.due(&self.lane.config) <= now)
        {
            maintainer.on_deadline(now, &self.lane.config, crowd);
        }
        self.answer_woken(crowd);
        if self.state.is_none() {
            self.read_state(crowd);
        }
    }
}
