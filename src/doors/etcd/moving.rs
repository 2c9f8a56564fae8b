//! The door's part in a move. It passes bounced requests to the mover, and delivers their results as if the realm had sent them.
//! The services therefore work unchanged while etcd leads.

use quorate_base::Index;
use quorate_door::exchange::{Relayed, ToLane, ToMover};
use quorate_door::{Answer, Crowd, Cx, Level, Outcome, Write};
use quorate_realms::kv::ops::{self, ITSELF};
use quorate_realms::kv::source::{self, Bounced, MOVE, QUERY};
use quorate_realms::reply::{Reply, Status};
use quorate_state::RealmId;

use crate::realm::{MOVER, kv_command};
use crate::state::lane::Etcd;
use crate::state::relays::Caller;
use crate::state::session::Session;

impl Etcd {
    /// Returns true if the reply is a bounce that the mover has taken. Its result comes later.
    #[inline]
    pub(crate) fn relays(&mut self, caller: Caller, mut reply: &[u8]) -> bool {
        reply.starts_with(&(Status::Moved as u16).to_le_bytes())
            && Reply::take(&mut reply).is_some_and(|reply| self.relays.pass_on(caller, reply.body))
    }

    /// Passes the answer to one of the mover's own queries on.
    pub(crate) fn tell_mover(&self, id: u32, answer: Answer<'_>) {
        self.relays.tell(match answer {
            Answer::Picture(picture) => ToMover::Picture { id, picture: picture.clone() },
            _ => ToMover::Outcome { id, reply: None },
        });
    }

    pub(crate) fn serve_mover(&mut self, crowd: &mut impl Crowd<Session>) {
        while self.relays.has_mail() && crowd.has_time(0) {
            match self.relays.next_mail() {
                Some(ToLane::Relayed { ticket, result }) => {
                    if let Some((caller, request)) = self.relays.take(ticket)
                        && let Some(request) = Bounced::open(&request)
                    {
                        self.deliver(caller, &request, &result, crowd);
                    }
                }
                Some(ToLane::Write { id, payload }) => crowd.speak(|cx| {
                    let write = Write { feature: source::LEVEL, ..kv_command(MOVE) };
                    cx.write(&write, MOVER | u64::from(id), |out| out.extend_from_slice(&payload));
                    cx.spend(payload.len());
                }),
                Some(ToLane::Picture { id }) => crowd.speak(|cx| {
                    cx.user = ITSELF;
                    cx.read(RealmId::Kv, Level::Local, MOVER | u64::from(id), |out| out.push(ops::PICTURE));
                }),
                None => break,
            }
        }
    }

    fn deliver(
        &mut self,
        caller: Caller,
        request: &Bounced<'_>,
        result: &Relayed,
        crowd: &mut impl Crowd<Session>,
    ) {
        let Caller { conn, token } = caller;
        let outcome = match result {
            Relayed::Reply(reply) => Outcome::Done { at: Index(0), reply },
            Relayed::Unknown => Outcome::Unknown,
            Relayed::Again | Relayed::Current => {
                let level = if *result == Relayed::Current { Level::Local } else { Level::Linearizable };
                match conn {
                    Some(conn) => _ = crowd.visit(conn, |_, cx| reissue(cx, token, request, level)),
                    None if request.kind == ops::RENEW => self.renewals.repeat(token),
                    None => crowd.speak(|cx| reissue(cx, token, request, level)),
                }
                return;
            }
        };
        let Some(conn) = conn else { return self.on_own_result(token, outcome, crowd) };
        crowd.visit(conn, |session, cx| match outcome {
            _ if request.kind != QUERY => session.on_outcome(self, cx, token, outcome),
            Outcome::Done { reply, .. } => session.on_answer(self, cx, token, Answer::Found(reply)),
            Outcome::Unknown => session.on_answer(self, cx, token, Answer::Unconfirmed),
        });
    }
}

fn reissue(cx: &mut Cx<'_>, token: u64, request: &Bounced<'_>, level: Level) {
    let payload = |out: &mut Vec<u8>| out.extend_from_slice(request.payload);
    cx.user = request.user;
    match request.kind {
        QUERY => cx.read(RealmId::Kv, level, token, payload),
        kind => _ = cx.write(&Write { principal: request.user, ..kv_command(kind) }, token, payload),
    }
}
