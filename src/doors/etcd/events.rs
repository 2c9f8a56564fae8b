//! Routes a session's events: client input, replies of the realms, and timers.

use quorate_base::planted::{self, Bug};
use quorate_base::{ConnId, Nanos};
use quorate_door::{Answer, Cx, Outcome, Stop, Taken, watch};
use quorate_wire::http2::PREFACE;
use quorate_wire::server::Event;

use crate::codec::calls::Request;
use crate::codec::grpc::{self, NO_LEADER, TIMED_OUT, code, refusal};
use crate::codec::http1::{Http1, HttpRequest};
use crate::config::LEVEL;
use crate::realm::{IGNORED, LOGIN, PRECHECK, PROBE, RESOLVE, V2_API};
use crate::respond::room;
use crate::services::watch::OF_WATCHES;
use crate::state::call::{Phase, left_behind};
use crate::state::lane::Etcd;
use crate::state::recipe::Leftover;
use crate::state::session::{Connection, Session};
use crate::state::waits::Waits;

/// How long a new connection waits for the cluster to reach this door's feature level, and how often it checks.
const LEVEL_TIMEOUT: Nanos = Nanos(5_000_000_000);
const LEVEL_POLL: Nanos = Nanos(20_000_000);
/// Calls that require a leader fail after this long without one.
const NO_LEADER_TIMEOUT: Nanos = Nanos(3_000_000_000);

impl Session {
    pub fn on_bytes(&mut self, door: &mut Etcd, cx: &mut Cx<'_>, bytes: &[u8]) -> Taken {
        if self.conn.is_none() {
            // A new cluster reaches the level quickly. A rolling upgrade takes longer, so the wait is bounded.
            if cx.standing().level < LEVEL && cx.now.since(self.since) < LEVEL_TIMEOUT {
                cx.alarm(cx.now.plus(LEVEL_POLL));
                return Taken { bytes: 0, stop: Stop::Session };
            }
            let known = bytes.len().min(3);
            let is_grpc = bytes[..known] == PREFACE[..known];
            if is_grpc && known < 3 {
                return Taken { bytes: 0, stop: Stop::Frame(3) };
            }
            let http1 = (!is_grpc).then(Http1::default);
            self.conn = Some(Box::new(Connection::new(http1, door.counts.clone())));
            self.conn().server.streams_max = door.config.streams_max;
        }
        if self.conn().http1.is_some() {
            return self.on_http1(door, cx, bytes);
        }
        let (mut rest, mut has_room) = (bytes, false);
        let stop = loop {
            if self.conn().awaits_permit(cx) {
                break Stop::Permits;
            }
            match self.conn().server.next::<Request>(&mut rest, cx.out()) {
                Ok(Event::Need(bytes)) => break Stop::Frame(bytes),
                Ok(Event::Request { stream, mut head, end }) => match head.as_http() {
                    // This listener serves no gRPC: respond with 404.
                    None if !self.has_calls() => self.on_head(door, cx, stream, HttpRequest::default(), end),
                    None => {
                        self.on_request(door, cx, stream, head, end);
                        if end {
                            self.on_content(door, cx, stream, &[], end);
                        }
                    }
                    Some(asked) => {
                        self.on_head(door, cx, stream, asked, end);
                        if end {
                            self.on_body(door, cx, stream, &[], end);
                        }
                    }
                },
                Ok(Event::Content { stream, bytes, end }) if self.conn().web.contains_key(&stream) => {
                    self.on_body(door, cx, stream, bytes, end);
                }
                Ok(Event::Content { stream, bytes, end }) => self.on_content(door, cx, stream, bytes, end),
                Ok(Event::Reset { stream }) => self.cancel(door, cx, stream),
                Ok(Event::Window) => has_room = true, // Flush once after the loop: there may be many updates.
                Ok(Event::Refused) => door.counts.limits.streams_refused.add(1),
                Err(fault) => {
                    self.conn().server.say_goodbye(&fault, cx.out());
                    cx.hang_up("the client violated the HTTP/2 protocol");
                    break Stop::Session;
                }
            }
        };
        if has_room {
            self.pump(door, cx);
        }
        Taken { bytes: bytes.len() - rest.len(), stop }
    }

    /// Sends buffered output as far as flow control allows, then resumes the calls and watches that waited for room.
    fn pump(&mut self, door: &mut Etcd, cx: &mut Cx<'_>) {
        let room = room(cx);
        if self.conn().server.pump(room, cx.out()) {
            cx.alarm_when_read();
        }
        if !self.conn().parked.is_empty() {
            self.unpark(door, cx);
        }
        door.watches.go_on(self, cx);
    }

    /// Cleans up after the connection has closed. Returns the lock and election keys to delete.
    pub fn leave(&mut self, waits: &mut Waits, id: ConnId) -> Vec<Leftover> {
        let Some(conn) = &mut self.conn else { return Vec::new() };
        let waiters = conn.web.iter_mut().filter_map(|(stream, web)| web.v2()?.waiter(id, *stream));
        waiters.for_each(|waiter| waits.remove(&waiter));
        let streams: Vec<u32> = conn.server.calls().map(|(stream, _)| stream).collect();
        streams.into_iter().for_each(|stream| conn.count_end(None, stream, code::CANCELED));
        conn.server.calls().filter_map(|(_, call)| left_behind(call)).collect()
    }

    pub fn on_outcome(&mut self, door: &mut Etcd, cx: &mut Cx<'_>, token: u64, outcome: Outcome<'_>) {
        if token & IGNORED != 0 {
            return;
        }
        let stream = token as u32;
        let reply = if let Outcome::Done { reply, .. } = outcome { Some(reply) } else { None };
        if token & V2_API != 0 {
            return self.on_v2_reply(door, cx, stream, reply);
        }
        if token & RESOLVE != 0 {
            return self.on_resolved(door, cx, stream, reply);
        }
        let result = match reply {
            Some(reply) => self.on_reply(door, cx, stream, token & LOGIN != 0, reply),
            None if planted::is(Bug::UnknownRefused) => Err(grpc::KEY_NOT_FOUND),
            None => Err(TIMED_OUT),
        };
        if let Err(refused) = result {
            self.refuse(cx, stream, &refused);
        }
    }

    pub fn on_answer(&mut self, door: &mut Etcd, cx: &mut Cx<'_>, token: u64, answer: Answer<'_>) {
        let found = if let Answer::Found(bytes) = answer { Some(bytes) } else { None };
        if token & watch::OURS != 0 {
            return door.watches.on_answer(self, cx, token, found);
        }
        if token & OF_WATCHES != 0 {
            return self.on_totals_of_watches(door, cx, token, found.unwrap_or_default());
        }
        let stream = token as u32;
        if token & PROBE != 0 {
            return self.on_probed(door, cx, stream, found);
        }
        if token & V2_API != 0 {
            return self.on_v2_reply(door, cx, stream, found);
        }
        if token & RESOLVE != 0 {
            return self.on_lookup(door, cx, stream, token & PRECHECK != 0, found);
        }
        let result = match answer {
            Answer::Found(answer) if token & PRECHECK != 0 => self.on_precheck(door, cx, stream, answer),
            Answer::Found(reply) => self.on_found(door, cx, stream, reply),
            Answer::Picture(picture) => self.on_picture(cx, stream, picture),
            Answer::Changed(verdict) => self.on_changed(door, cx, stream, verdict),
            Answer::Unconfirmed | Answer::Catalog(_) | Answer::Tree(..) => Err(TIMED_OUT),
        };
        if let Err(refused) = result {
            self.fail(door, cx, stream, &refused);
        }
    }

    pub fn on_alarm(&mut self, door: &mut Etcd, cx: &mut Cx<'_>) {
        let Some(conn) = &mut self.conn else { return };
        if conn.alarm <= cx.now {
            self.expire_calls(door, cx);
        }
        self.on_tick(door, cx);
        self.step_long(cx);
        self.pump(door, cx);
        self.set_alarm(cx);
    }

    /// Fails calls that have passed their deadline, and calls that require a leader if there has been none for too long.
    fn expire_calls(&mut self, door: &mut Etcd, cx: &mut Cx<'_>) {
        let (now, conn) = (cx.now, self.conn());
        let is_lost = now.since(conn.leaderless_since) >= NO_LEADER_TIMEOUT && !cx.serving;
        let mut next = Nanos::MAX;
        let (mut late, mut visited) = (Vec::new(), 0);
        for (stream, call) in conn.server.calls() {
            visited += 1;
            if call.until <= now {
                let text = "context deadline exceeded";
                let is_own = !call.has_client_deadline;
                late.push((stream, if is_own { TIMED_OUT } else { refusal(code::DEADLINE_EXCEEDED, text) }));
            } else if is_lost && call.has_leader {
                late.push((stream, NO_LEADER));
            } else {
                let wants_leader = call.has_leader && !cx.serving;
                let timeout =
                    if wants_leader { conn.leaderless_since.plus(NO_LEADER_TIMEOUT) } else { Nanos::MAX };
                next = next.min(call.until).min(timeout);
            }
            if let Phase::Long(long) = &mut call.phase {
                next = next.min(long.release_if_stalled(now).unwrap_or(Nanos::MAX));
            }
        }
        // A scan visits every call, so a connection with many calls waits longer for the next one: 39 ms at the limit of streams.
        conn.alarm = next.max(now.plus(Nanos::from_millis(visited / 256)));
        cx.spend(visited as usize * quorate_base::work::RECORD / 8);
        for (stream, refused) in late {
            if self.conn().server.is_answered(stream) {
                continue;
            }
            if let Some(why) = self.conn().timeout_reason(stream).filter(|_| refused != NO_LEADER) {
                cx.timed_out(why);
            }
            self.fail(door, cx, stream, &refused);
        }
    }

    pub fn on_serving(&mut self, cx: &mut Cx<'_>) {
        let Some(conn) = &mut self.conn else { return };
        if !cx.serving {
            conn.leaderless_since = cx.now;
            conn.alarm = conn.alarm.min(cx.now.plus(NO_LEADER_TIMEOUT));
            self.set_alarm(cx);
        }
    }

    /// Passes the outcome of a key's write to its call. Returns false if the call has already ended.
    pub(crate) fn on_entered(
        &mut self,
        door: &mut Etcd,
        cx: &mut Cx<'_>,
        stream: u32,
        outcome: Outcome<'_>,
    ) -> bool {
        let call = self.conn().server.call(stream);
        let waits = call.is_some_and(|call| matches!(&call.phase, Phase::Recipe(recipe) if recipe.waits()));
        if waits {
            self.on_outcome(door, cx, u64::from(stream), outcome);
        }
        waits
    }
}
