//! One connection: its calls, from their first byte to their last.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;

use quorate_base::planted::{self, Bug};
use quorate_base::ports::Listener;
use quorate_base::{ConnId, Identity, Nanos};
use quorate_door::watch::{self, UNREAD_MAX, Watching};
use quorate_door::{Answer, Cx, LISTS_MAX, Outcome, Stop, Taken};
use quorate_wire::http2::PREFACE;
use quorate_wire::protobuf::within;
use quorate_wire::server::{Event, Server};

use super::ask::{LOGIN, RESOLVE, UNHEARD};
use super::auth::{self, Certified};
use super::calls::{Method, Request};
use super::changes::Changing;
use super::entries::Leftover;
use super::grpc::{self, NO_LEADER, Refusal, TIMED_OUT, USER_EMPTY, code, refusal};
use super::long::Long;
use super::maintain::Work;
use super::metrics::Counts;
use super::plain::{Asked, Plain};
use super::range::{self, Want};
use super::recipes::{Recipe, left_behind};
use super::watch::{OF_WATCHES, Told};
use super::web::Web;
use super::{Etcd, v2};

/// The maximum size of a received message. As in etcd, this is the request limit plus 512 KiB.
const MESSAGE_MAX: usize = 2 << 20;
/// The server's timeout for a unary call.
const PATIENCE: Nanos = Nanos(7_000_000_000);
/// Token bit: the read belongs to a probe or a metrics scrape.
pub(super) const PROBE: u64 = 1 << 33;

/// How long a new connection waits for the cluster to reach this door's feature level, and how often it checks.
const AGREEMENT: Nanos = Nanos(5_000_000_000);
const AGREEMENT_LOOK: Nanos = Nanos(20_000_000);
/// Calls that require a leader fail after this long without one.
const LEADERLESS: Nanos = Nanos(3_000_000_000);

/// One client connection. It stays small until the first bytes arrive, because many connections are idle.
pub struct Session {
    pub(super) from: IpAddr,
    since: Nanos,
    pub(super) watching: Watching,
    pub(super) by: Option<Box<Certified>>,
    /// The listener that accepted the connection. Some listeners serve only probes and metrics.
    pub(super) at: Listener,
    talk: Talk,
}

enum Talk {
    Unknown,
    Known(Box<Grpc>),
}

/// The state of a connection whose protocol is known.
pub(super) struct Grpc {
    /// Set for HTTP/1.1. Its requests also get streams in `server`, but these never appear on the wire.
    pub plain: Option<Plain>,
    pub server: Server<Call>,
    /// The streams that carry plain HTTP instead of gRPC.
    pub web: BTreeMap<u32, Web>,
    /// The stream id of the latest HTTP/1.1 request.
    pub last: u32,
    /// Streams whose work waits for a permit, or for their client to read.
    pub parked: VecDeque<u32>,
    pub told: Told,
    /// Streams whose long range, hash or snapshot is ready to continue.
    pub long: VecDeque<u32>,
    /// The time of the next check for timeouts.
    pub alarm: Nanos,
    leaderless_since: Nanos,
    pub counts: Arc<Counts>,
}

/// The state of one call.
pub(super) struct Call {
    pub method: Method,
    pub since: Nanos,
    until: Nanos,
    /// Whether the client chose the deadline `until`.
    is_clients: bool,
    has_leader: bool,
    /// Whether the response headers have been sent.
    begun: bool,
    /// Whether the client may compress messages with gzip.
    is_packed: bool,
    /// The authenticated user, or 0. While `token` awaits its lookup, all input of the call is buffered.
    pub user: u32,
    pub token: Option<Vec<u8>>,
    /// Whether the client has half-closed the stream.
    pub ended: bool,
    /// The number of pending renewals.
    pub renewing: u32,
    /// The next watch id to assign on a watch stream.
    pub next_id: i64,
    /// An incomplete message. Later holds the request, if building the response needs it.
    pub message: Vec<u8>,
    pub doing: Doing,
}

/// The progress of a call.
pub(super) enum Doing {
    /// The call awaits more input.
    Listening,
    /// The request is complete and waits for a permit, or for the client to read.
    Parked,
    /// The call awaits one reply from the realm.
    Asked,
    /// The call awaits the read of a single key.
    Get(Want),
    /// The call awaits a transaction that puts a key if it is unchanged, and reads it otherwise.
    Guarded,
    /// The call awaits the first part of a range.
    Range(Want),
    Long(Box<Long>),
    Work(Box<Work>),
    Recipe(Box<Recipe>),
    /// The caller has passed the permission check. The call awaits the members' announcements.
    Permitted,
    /// The call awaits the leader's verdict on a membership change.
    Changing(Box<Changing>),
}

impl Session {
    pub fn new(from: IpAddr, since: Nanos, by: Option<&Identity>, at: Listener) -> Session {
        let by = by.and_then(Certified::new).map(Box::new);
        Session { from, since, watching: Watching::default(), by, at, talk: Talk::Unknown }
    }

    /// The connection's state. Panics if no bytes have arrived yet.
    pub(super) fn grpc(&mut self) -> &mut Grpc {
        let Talk::Known(grpc) = &mut self.talk else { unreachable!("a call before the first byte") };
        grpc
    }

    pub fn on_bytes(&mut self, door: &mut Etcd, cx: &mut Cx<'_>, bytes: &[u8]) -> Taken {
        if let Talk::Unknown = self.talk {
            // A new cluster reaches the level quickly. A rolling upgrade takes longer, so the wait is bounded.
            if cx.standing().level < super::LEVEL && cx.now.since(self.since) < AGREEMENT {
                cx.alarm(cx.now.plus(AGREEMENT_LOOK));
                return Taken { bytes: 0, stop: Stop::Session };
            }
            let known = bytes.len().min(3);
            let is_grpc = bytes[..known] == PREFACE[..known];
            if is_grpc && known < 3 {
                return Taken { bytes: 0, stop: Stop::Frame(3) };
            }
            let plain = (!is_grpc).then(Plain::default);
            self.talk = Talk::Known(Box::new(Grpc::new(plain, door.counts.clone())));
        }
        if self.grpc().plain.is_some() {
            return self.on_plain(door, cx, bytes);
        }
        let (mut rest, mut has_room) = (bytes, false);
        let stop = loop {
            match self.grpc().server.next::<Request>(&mut rest, cx.out()) {
                Ok(Event::Need(bytes)) => break Stop::Frame(bytes),
                Ok(Event::Request { stream, mut head, end }) => match head.as_http() {
                    // This listener serves no gRPC: respond with 404.
                    None if !self.has_calls() => self.on_head(door, cx, stream, Asked::default(), end),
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
                Ok(Event::Content { stream, bytes, end }) if self.grpc().web.contains_key(&stream) => {
                    self.on_body(door, cx, stream, bytes, end);
                }
                Ok(Event::Content { stream, bytes, end }) => self.on_content(door, cx, stream, bytes, end),
                Ok(Event::Reset { stream }) => self.forget(door, cx, stream),
                Ok(Event::Window) => has_room = true, // Flush once after the loop: there may be many updates.
                Ok(Event::Refused) => door.counts.limits.streams_refused.add(1),
                Err(fault) => {
                    self.grpc().server.say_goodbye(&fault, cx.out());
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

    pub(super) fn on_request(
        &mut self,
        door: &mut Etcd,
        cx: &mut Cx<'_>,
        stream: u32,
        mut head: Request,
        end: bool,
    ) {
        let patience = if head.method.is_some_and(Method::is_patient) { Nanos::MAX } else { PATIENCE };
        let is_clients = head.timeout.is_some_and(|span| span <= patience);
        let until = cx.now.plus(head.timeout.unwrap_or(patience).min(patience));
        let method = head.method.unwrap_or(Method::Health);
        let (user, question) = self.identify(door, cx, stream, method, head.token.as_deref());
        let token = question.is_some().then(|| head.token.take().unwrap_or_default());
        let grpc = self.grpc();
        let call = Call {
            method,
            since: cx.now,
            until,
            is_clients,
            has_leader: head.has_leader,
            begun: false,
            is_packed: head.is_packed,
            user,
            token,
            ended: false,
            renewing: 0,
            next_id: 0,
            message: Vec::new(),
            doing: Doing::Listening,
        };
        grpc.server.open(stream, end, call);
        if let Some(fault) = head.fault() {
            return grpc.server.finish(stream, &fault.refused.headers(fault.status), cx.out());
        }
        if grpc.is_counted(stream) {
            grpc.counts.start(method);
        }
        let refused = if cx.standing().level < super::LEVEL && !method.is_local() {
            Some(refusal(code::UNAVAILABLE, "etcdserver: the cluster has not agreed on this release yet"))
        } else {
            (head.has_leader && !cx.serving).then_some(NO_LEADER)
        };
        if let Some(refused) = refused {
            return self.refuse(cx, stream, &refused);
        }
        if let Some(act) = question {
            let payload = act.encode();
            cx.write(&auth::write(0), RESOLVE | u64::from(stream), |out| out.extend_from_slice(&payload));
        }
        let grpc = self.grpc();
        if until < grpc.alarm {
            grpc.alarm = until;
            self.set_alarm(cx);
        }
    }

    pub(super) fn set_alarm(&mut self, cx: &mut Cx<'_>) {
        let grpc = self.grpc();
        // Long calls continue in the next turn, so that other connections can run.
        cx.alarm(if grpc.long.is_empty() { grpc.alarm.min(grpc.told.due()) } else { cx.now });
    }

    pub(super) fn on_content(
        &mut self,
        door: &mut Etcd,
        cx: &mut Cx<'_>,
        stream: u32,
        bytes: &[u8],
        end: bool,
    ) {
        let Some(call) = self.grpc().server.call(stream) else { return };
        if call.token.is_some() {
            call.message.extend_from_slice(bytes);
            call.ended |= end;
            return;
        }
        let (method, is_stream, is_packed) = (call.method, call.method.is_stream(), call.is_packed);
        if !matches!(call.doing, Doing::Listening) {
            return; // The request is already running. Only the end of the stream was missing.
        }
        let mut kept = std::mem::take(&mut call.message);
        if !kept.is_empty() {
            kept.extend_from_slice(bytes);
        }
        let mut rest = if kept.is_empty() { bytes } else { &kept };
        loop {
            match grpc::take(&mut rest) {
                grpc::Front::Part(length) if length > MESSAGE_MAX + grpc::PREFIX => {
                    let length = length - grpc::PREFIX;
                    let text = format!("grpc: received message larger than max ({length} vs. {MESSAGE_MAX})");
                    return self.fail(door, cx, stream, &refusal(code::RESOURCE_EXHAUSTED, text));
                }
                grpc::Front::Part(_) => break,
                grpc::Front::Whole(0, message) => self.on_message(door, cx, stream, method, message),
                grpc::Front::Whole(packed, message) => {
                    match grpc::unpack(packed, is_packed, message, MESSAGE_MAX) {
                        Ok(message) => self.on_message(door, cx, stream, method, &message),
                        Err(refused) => return self.fail(door, cx, stream, &refused),
                    }
                }
            }
            if !is_stream {
                return;
            }
        }
        let left = (rest.len() != kept.len()).then(|| rest.to_vec());
        let Some(call) = self.grpc().server.call(stream) else { return };
        call.message = left.unwrap_or(kept);
        match method {
            _ if !end => {}
            _ if !is_stream || !call.message.is_empty() => {
                let refused = grpc::too_short(is_stream, call.message.len());
                self.fail(door, cx, stream, &refused);
            }
            Method::KeepAlive => {
                call.ended = true;
                self.end_renewals(cx, stream);
            }
            _ => {} // A half-closed stream still receives responses.
        }
    }

    /// Handles a complete message. A unary call is parked if there is no permit or too much unread output.
    pub(super) fn on_message(
        &mut self,
        door: &mut Etcd,
        cx: &mut Cx<'_>,
        stream: u32,
        method: Method,
        message: &[u8],
    ) {
        let grpc = self.grpc();
        // Each long range in progress holds a picture of the keys.
        let has_lists = grpc.long.len() >= LISTS_MAX && method == Method::Range;
        let is_crowded = grpc.is_crowded(cx) || has_lists && !within(message, range::END).is_empty();
        if !method.is_stream() && (is_crowded || !cx.admits()) {
            let Some(call) = grpc.server.call(stream) else { return };
            (call.message, call.doing) = (message.to_vec(), Doing::Parked);
            grpc.server.withhold(message.len());
            grpc.parked.push_back(stream);
            if is_crowded {
                cx.alarm_when_read()
            } else {
                cx.alarm_when_admitted()
            }
            return;
        }
        let grpc = self.grpc();
        grpc.counts.received.add(message.len() as u64);
        cx.user = grpc.server.call(stream).map_or(0, |call| call.user);
        if let Err(refused) = self.ask(door, cx, stream, method, message) {
            self.fail(door, cx, stream, &refused);
        }
    }

    /// Sends buffered output as far as flow control allows, then resumes the calls and watches that waited for room.
    fn pump(&mut self, door: &mut Etcd, cx: &mut Cx<'_>) {
        let room = room(cx);
        if self.grpc().server.pump(room, cx.out()) {
            cx.alarm_when_read();
        }
        if !self.grpc().parked.is_empty() {
            self.unpark(door, cx);
        }
        door.watches.go_on(self, cx);
    }

    /// Sends one response message.
    pub(super) fn say(&mut self, cx: &mut Cx<'_>, stream: u32, write: impl FnOnce(&mut Vec<u8>)) {
        if self.grpc().web.contains_key(&stream) {
            let mut message = Vec::new();
            write(&mut message);
            return self.say_json(cx, stream, &message);
        }
        self.say_content(cx, stream, |out| grpc::put(out, write));
    }

    /// Sends framed messages or a part of one, preceded by the response headers if necessary.
    pub(super) fn say_content(&mut self, cx: &mut Cx<'_>, stream: u32, write: impl FnOnce(&mut Vec<u8>)) {
        let grpc = self.grpc();
        let Some(call) = grpc.server.call(stream) else { return };
        if !std::mem::replace(&mut call.begun, true) {
            grpc.server.begin(stream, grpc::HEADERS, cx.out());
        }
        self.send(cx, stream, write);
    }

    /// Sends body bytes. The response headers must have been sent.
    pub(super) fn send(&mut self, cx: &mut Cx<'_>, stream: u32, write: impl FnOnce(&mut Vec<u8>)) {
        let (room, grpc, mut sent) = (room(cx), self.grpc(), 0);
        grpc.server.send(stream, room, cx.out(), |out| {
            let before = out.len();
            write(out);
            sent = out.len() - before;
        });
        grpc.counts.sent.add(sent as u64);
        if grpc.server.unsent() > 0 {
            cx.alarm_when_read();
        }
    }

    /// Sends the response of a unary call and ends the call.
    pub(super) fn respond(&mut self, cx: &mut Cx<'_>, stream: u32, write: impl FnOnce(&mut Vec<u8>)) {
        self.say(cx, stream, write);
        self.end(cx, stream);
    }

    pub(super) fn end(&mut self, cx: &mut Cx<'_>, stream: u32) {
        let grpc = self.grpc();
        grpc.count_end(Some(cx.now), stream, code::OK);
        match grpc.web.contains_key(&stream) {
            true => self.end_json(cx, stream),
            false => grpc.server.finish(stream, grpc::DONE, cx.out()),
        }
    }

    pub(super) fn refuse(&mut self, cx: &mut Cx<'_>, stream: u32, refused: &Refusal) {
        if let Some(by) = self.by.as_mut().filter(|_| *refused == USER_EMPTY) {
            by.doubt();
        }
        let grpc = self.grpc();
        grpc.count_end(Some(cx.now), stream, refused.code);
        if grpc.web.contains_key(&stream) {
            return self.refuse_json(cx, stream, refused);
        }
        let Some(call) = grpc.server.call(stream) else { return };
        let trailers = refused.trailers(call.begun);
        grpc.server.finish(stream, &trailers, cx.out());
    }

    /// Cleans up after the client has cancelled a call.
    pub(super) fn forget(&mut self, door: &mut Etcd, cx: &mut Cx<'_>, stream: u32) {
        self.abandon(door, cx, stream);
        let grpc = self.grpc();
        grpc.count_end(Some(cx.now), stream, code::CANCELED);
        grpc.server.close(stream);
        grpc.web.remove(&stream);
    }

    /// Releases a call's resources and ends it with an error.
    pub(super) fn fail(&mut self, door: &mut Etcd, cx: &mut Cx<'_>, stream: u32, refused: &Refusal) {
        self.abandon(door, cx, stream);
        self.refuse(cx, stream, refused);
    }

    /// Cancels a call's watches and deletes its lock or election key.
    fn abandon(&mut self, door: &mut Etcd, cx: &mut Cx<'_>, stream: u32) {
        self.end_watches(door, stream);
        self.wait_no_more(door, cx.conn, stream);
        let Some(call) = self.grpc().server.call(stream) else { return };
        if let Some(leftover) = left_behind(call) {
            call.doing = Doing::Asked;
            leftover.remove(cx);
        }
    }

    /// Cleans up after the connection has closed. Returns the lock and election keys to delete.
    pub fn leave(&mut self, waits: &mut v2::Waits, conn: ConnId) -> Vec<Leftover> {
        let Talk::Known(grpc) = &mut self.talk else { return Vec::new() };
        let waiters = grpc.web.iter_mut().filter_map(|(stream, web)| web.v2()?.waiter(conn, *stream));
        waiters.for_each(|waiter| waits.remove(&waiter));
        let streams: Vec<u32> = grpc.server.calls().map(|(stream, _)| stream).collect();
        streams.into_iter().for_each(|stream| grpc.count_end(None, stream, code::CANCELED));
        grpc.server.calls().filter_map(|(_, call)| left_behind(call)).collect()
    }

    pub fn on_outcome(&mut self, door: &mut Etcd, cx: &mut Cx<'_>, token: u64, outcome: Outcome<'_>) {
        if token & UNHEARD != 0 {
            return;
        }
        let stream = token as u32;
        let reply = if let Outcome::Done { reply, .. } = outcome { Some(reply) } else { None };
        if token & v2::OURS != 0 {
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
        if token & v2::OURS != 0 {
            return self.on_v2_reply(door, cx, stream, found);
        }
        let result = match answer {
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
        let Talk::Known(grpc) = &mut self.talk else { return };
        if grpc.alarm <= cx.now {
            self.end_the_late(door, cx);
        }
        self.on_tick(door, cx);
        self.go_on_long(cx);
        self.pump(door, cx);
        self.set_alarm(cx);
    }

    /// Fails calls that have passed their deadline, and calls that require a leader if there has been none for too long.
    fn end_the_late(&mut self, door: &mut Etcd, cx: &mut Cx<'_>) {
        let (now, grpc) = (cx.now, self.grpc());
        let is_lost = now.since(grpc.leaderless_since) >= LEADERLESS && !cx.serving;
        let mut next = Nanos::MAX;
        let mut late = Vec::new();
        for (stream, call) in grpc.server.calls() {
            if call.until <= now {
                let text = "context deadline exceeded";
                let is_own = !call.is_clients;
                late.push((stream, if is_own { TIMED_OUT } else { refusal(code::DEADLINE_EXCEEDED, text) }));
            } else if is_lost && call.has_leader {
                late.push((stream, NO_LEADER));
            } else {
                let wants_leader = call.has_leader && !cx.serving;
                let patience = if wants_leader { grpc.leaderless_since.plus(LEADERLESS) } else { Nanos::MAX };
                next = next.min(call.until).min(patience);
            }
            if let Doing::Long(long) = &mut call.doing {
                next = next.min(long.rest(now).unwrap_or(Nanos::MAX));
            }
        }
        grpc.alarm = next;
        for (stream, refused) in late {
            if self.grpc().server.is_answered(stream) {
                continue;
            }
            if let Some(why) = self.grpc().held_up_by(stream).filter(|_| refused != NO_LEADER) {
                cx.timed_out(why);
            }
            self.fail(door, cx, stream, &refused);
        }
    }

    pub fn on_serving(&mut self, cx: &mut Cx<'_>) {
        let Talk::Known(grpc) = &mut self.talk else { return };
        if !cx.serving {
            grpc.leaderless_since = cx.now;
            grpc.alarm = grpc.alarm.min(cx.now.plus(LEADERLESS));
            self.set_alarm(cx);
        }
    }
}

impl Grpc {
    fn new(plain: Option<Plain>, counts: Arc<Counts>) -> Grpc {
        Grpc {
            plain,
            web: BTreeMap::new(),
            last: 0,
            server: Server::default(),
            parked: VecDeque::new(),
            told: Told::default(),
            long: VecDeque::new(),
            alarm: Nanos::MAX,
            leaderless_since: Nanos(0),
            counts,
        }
    }
}

/// The number of bytes that may still be added to the connection's output.
fn room(cx: &Cx<'_>) -> usize {
    (2 * UNREAD_MAX).saturating_sub(cx.out_len())
}
