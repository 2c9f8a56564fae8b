//! Implements `Door`: the entry point for all events of an edge lane.

use std::net::SocketAddr;

use quorate_base::planted::{self, Bug};
use quorate_base::ports::Listener;
use quorate_base::{ConnId, Identity, Index, Nanos};
use quorate_door::exchange::ToMover;
use quorate_door::{Answer, Client, Crowd, Cx, Door, ListenerSpec, Outcome, Revoked, Taken, Tls, Usage};
use quorate_realms::kv::ops::reply_flag;
use quorate_realms::reply::{Reply, Status};
use quorate_state::RealmId;

use crate::config::LEVEL;
use crate::realm::{ENTERED, IGNORED, MOVER, V2_API, announce};
use crate::services::status;
use crate::state::lane::Etcd;
use crate::state::recipe::{Entry, Leftover};
use crate::state::relays::Caller;
use crate::state::session::Session;

/// The maximum number of steps that one turn spends on removing the watches of closed connections.
const LEAVING: usize = 500;

impl Door for Etcd {
    type Session = Session;

    const LISTENERS: &'static [ListenerSpec] = &[
        ListenerSpec {
            name: "etcd",
            tls: Tls::Identity,
            http2: true,
            dev_port: Some(2379),
            datagrams: false,
        },
        ListenerSpec { name: "etcd", tls: Tls::Off, http2: true, dev_port: None, datagrams: false },
        ListenerSpec { name: "metrics", tls: Tls::Identity, http2: true, dev_port: None, datagrams: false },
        ListenerSpec { name: "metrics", tls: Tls::Off, http2: true, dev_port: None, datagrams: false },
    ];

    fn open(&mut self, cx: &mut Cx<'_>, at: Listener, from: SocketAddr, by: Option<&Identity>) -> Session {
        let (count, most) = (self.addresses.come(from.ip()), self.config.per_address_max);
        if most > 0 && count > most {
            self.counts.limits.connections_refused.add(1);
            cx.hang_up("too many connections from this address");
        }
        Session::new(from.ip(), cx.now, by, at)
    }

    fn on_bytes(&mut self, session: &mut Session, cx: &mut Cx<'_>, bytes: &[u8]) -> Taken {
        session.on_bytes(self, cx, bytes)
    }

    fn on_outcome(&mut self, session: &mut Session, cx: &mut Cx<'_>, token: u64, outcome: Outcome<'_>) {
        let caller = Caller { conn: Some(cx.conn), token };
        if !matches!(outcome, Outcome::Done { reply, .. } if token & V2_API == 0 && self.relays(caller, reply))
        {
            session.on_outcome(self, cx, token, outcome);
        }
    }

    fn on_answer(&mut self, session: &mut Session, cx: &mut Cx<'_>, token: u64, answer: Answer<'_>) {
        let caller = Caller { conn: Some(cx.conn), token };
        if !matches!(answer, Answer::Found(reply) if token & V2_API == 0 && self.relays(caller, reply)) {
            session.on_answer(self, cx, token, answer);
        }
    }

    fn on_alarm(&mut self, session: &mut Session, cx: &mut Cx<'_>) {
        session.on_alarm(self, cx);
    }

    fn on_serving(&mut self, session: &mut Session, cx: &mut Cx<'_>) {
        session.on_serving(cx);
    }

    fn usage(&self, session: &mut Session, _conn: ConnId) -> Usage {
        session.usage()
    }

    fn holds(&self, session: &mut Session, pictures: &Revoked) -> bool {
        session.holds(pictures)
    }

    fn on_ended(&mut self, session: &mut Session, conn: ConnId) {
        self.addresses.go(session.from);
        self.watches.leave(&mut session.watching);
        self.leftovers.append(&mut session.leave(&mut self.waits, conn));
    }

    fn announce(&mut self, cx: &mut Cx<'_>) {
        if cx.standing().leader.is_some() && self.epoch != cx.standing().epoch {
            self.epoch = cx.standing().epoch;
            self.counts.leaders.add(1);
        }
        if cx.standing().level >= LEVEL && !std::mem::replace(&mut self.announced, true) {
            announce(cx, &self.config);
            self.config.allowance.into_iter().for_each(|allowance| status::allow(cx, allowance));
        }
    }

    fn client(&self, session: &Session, _conn: ConnId) -> Client {
        Client { watches: session.watching.len(), ..Client::default() }
    }

    fn gauges(&self) -> (usize, usize) {
        self.counts.limits.watches.set(self.watches.len() as u64);
        (self.watches.len(), 0)
    }

    fn deadline(&self) -> Nanos {
        let has_work = self.watches.has_left()
            || self.waits.has_woken()
            || !self.leftovers.is_empty()
            || self.relays.has_mail()
            || self.passwords.has_done(self.lane);
        if has_work { Nanos(0) } else { self.renewals.due() }
    }

    fn on_deadline(&mut self, now: Nanos, crowd: &mut impl Crowd<Session>) {
        self.serve_mover(crowd);
        if self.renewals.due() <= now {
            crowd.speak(|cx| self.renewals.write(cx));
        }
        while !self.leftovers.is_empty() && crowd.has_time(0) {
            let Some(leftover) = self.leftovers.pop() else { break };
            crowd.speak(|cx| match planted::is(Bug::CleanUpAsServer) {
                true => leftover.remove_as_server(cx),
                false => leftover.remove(cx),
            });
        }
        let signs = self.config.jwt.is_some();
        for (caller, hash) in self.passwords.take(self.lane) {
            crowd.visit(caller.conn, |session, cx| session.on_job_done(cx, caller.stream, hash, signs));
        }
        while self.waits.has_woken() && crowd.has_time(0) {
            let Some((conn, stream)) = self.waits.next() else { break };
            crowd.visit(conn, |session, cx| session.poll_v2_watch(cx, stream));
        }
        for _ in 0..LEAVING {
            if !self.watches.has_left() || !crowd.has_time(0) {
                break;
            }
            self.watches.forget_some();
        }
    }

    fn on_own_outcome(&mut self, token: u64, outcome: Outcome<'_>, crowd: &mut impl Crowd<Session>) {
        let reply = if let Outcome::Done { reply, .. } = outcome { Some(reply) } else { None };
        if token & MOVER != 0 {
            self.relays.tell(ToMover::Outcome { id: token as u32, reply: reply.map(<[u8]>::to_vec) });
        } else if !reply.is_some_and(|reply| self.relays(Caller { conn: None, token }, reply)) {
            self.on_own_result(token, outcome, crowd);
        }
    }

    fn on_own_answer(&mut self, token: u64, answer: Answer<'_>, _crowd: &mut impl Crowd<Session>) {
        self.tell_mover(token as u32, answer);
    }

    fn on_changes(
        &mut self,
        _at: Index,
        realm: RealmId,
        changes: &[u8],
        crowd: &mut impl Crowd<Session>,
    ) -> bool {
        if realm == RealmId::V2 {
            self.waits.on_changes(changes);
            return true;
        }
        self.watches.on_changes(changes, crowd)
    }

    fn on_jump(&mut self, crowd: &mut impl Crowd<Session>) {
        self.waits.on_jump();
        self.watches.on_jump(crowd);
    }

    fn on_gone(&mut self, _realm: RealmId, _id: u64, _crowd: &mut impl Crowd<Session>) {} // Renewal replies report expired leases.

    fn serves(&self, realm: RealmId) -> bool {
        matches!(realm, RealmId::Kv | RealmId::V2)
    }
}

impl Etcd {
    /// Handles the result of the door's own write, from the realm or from the mover.
    pub(crate) fn on_own_result(
        &mut self,
        token: u64,
        outcome: Outcome<'_>,
        crowd: &mut impl Crowd<Session>,
    ) {
        if token & ENTERED != 0 {
            self.on_entered(token as u32, outcome, crowd);
        } else if token != IGNORED {
            self.renewals.on_outcome(token, outcome, crowd);
        }
    }

    /// Handles the outcome of the write of a lock or election key.
    fn on_entered(&mut self, number: u32, outcome: Outcome<'_>, crowd: &mut impl Crowd<Session>) {
        let Some(Entry { conn, stream, user, key }) = self.entries.remove(&number) else { return };
        let mut goes_on = false;
        crowd.visit(conn, |session, cx| goes_on = session.on_entered(self, cx, stream, outcome));
        if let Some(created) = created_by(outcome).filter(|_| !goes_on) {
            crowd.speak(|cx| Leftover { key, created, user }.remove(cx));
        }
    }
}

/// The revision at which the write created its key, or `None` if it did not or the outcome is unknown.
fn created_by(outcome: Outcome<'_>) -> Option<u64> {
    let Outcome::Done { mut reply, .. } = outcome else { return None };
    let reply = Reply::take(&mut reply)?;
    (reply.status == Status::Ok && reply.flags & reply_flag::SUCCEEDED != 0).then_some(reply.revision)
}
