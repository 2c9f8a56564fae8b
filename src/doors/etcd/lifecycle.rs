//! The life of a call: headers, authentication, messages, waiting for capacity, and cancellation.

use quorate_base::Nanos;
use quorate_door::{Cx, LISTS_MAX, Level};
use quorate_realms::kv::ops::Act;
use quorate_realms::reply::{Reply, Status};
use quorate_wire::protobuf::within;

use crate::codec::calls::{Method, Request};
use crate::codec::grpc::{self, AUTH_OLD, NAME_IGNORED, NO_LEADER, Refusal, TIMED_OUT, code, refusal};
use crate::codec::range;
use crate::config::LEVEL;
use crate::jwt::{self, Claims};
use crate::realm::{PRECHECK, RESOLVE, auth_command, kv_write, read_picture};
use crate::services::auth::decode_user;
use crate::state::call::{Call, Phase, left_behind};
use crate::state::lane::Etcd;
use crate::state::session::Session;
use crate::state::users::USER_CACHE_TTL;

/// The maximum size of a received message. As in etcd, this is the request limit plus 512 KiB.
const MESSAGE_MAX: usize = 2 << 20;
/// A request that decompresses to more than this needs a user, and stays compressed until the lane has time and memory for it.
const UNPACKED_AT_ONCE: usize = 16 << 10;
/// The same holds for a request that grows by more than this factor. The messages of a stream cannot wait, and are rejected.
const UNPACKED_RATIO: usize = 32;
/// The work of setting up a decompressor.
const UNPACK_WORK: usize = 16 << 10;
/// The server's timeout for a unary call.
const REQUEST_TIMEOUT: Nanos = Nanos(7_000_000_000);

/// Whether a caller has no user although this node knows that authentication is on.
fn is_unauthenticated(cx: &Cx<'_>, user: u32) -> bool {
    user == 0 && cx.standing().has_users()
}

impl Session {
    pub(crate) fn on_request(
        &mut self,
        door: &mut Etcd,
        cx: &mut Cx<'_>,
        stream: u32,
        mut head: Request,
        end: bool,
    ) {
        let timeout = if head.method.is_some_and(Method::is_patient) { Nanos::MAX } else { REQUEST_TIMEOUT };
        let has_client_deadline = head.timeout.is_some_and(|span| span <= timeout);
        let until = cx.now.plus(head.timeout.unwrap_or(timeout).min(timeout));
        let method = head.method.unwrap_or(Method::Health);
        let (user, lookup) = self.identify(door, cx, stream, method, head.token.as_deref());
        let token = lookup.is_some().then(|| head.token.take().unwrap_or_default());
        let conn = self.conn();
        let call = Call {
            method,
            since: cx.now,
            until,
            has_client_deadline,
            has_leader: head.has_leader,
            begun: false,
            is_packed: head.is_packed,
            user,
            token,
            ended: false,
            renewing: 0,
            unchecked: Default::default(),
            next_id: 0,
            message: Vec::new(),
            phase: Phase::Receiving,
            job: None,
        };
        conn.server.open(stream, end, call);
        if let Some(fault) = head.fault() {
            return conn.server.finish(stream, &fault.refused.headers(fault.status), cx.out());
        }
        if conn.is_counted(stream) {
            conn.counts.start(method);
        }
        let refused = if cx.standing().level < LEVEL && !method.is_local() {
            Some(refusal(code::UNAVAILABLE, "etcdserver: the cluster has not agreed on this release yet"))
        } else {
            (head.has_leader && !cx.serving).then_some(NO_LEADER)
        };
        if let Some(refused) = refused {
            return self.refuse(cx, stream, &refused);
        }
        if let Some(act) = lookup {
            self.conn().is_overdrawn |= !cx.admits();
            let precheck = if matches!(act, Act::Resolve { .. }) { PRECHECK } else { 0 };
            cx.precheck(&auth_command(0), RESOLVE | precheck | u64::from(stream), &act.encode());
        }
        let conn = self.conn();
        if until < conn.alarm {
            conn.alarm = until;
            self.set_alarm(cx);
        }
    }

    pub(crate) fn on_content(
        &mut self,
        door: &mut Etcd,
        cx: &mut Cx<'_>,
        stream: u32,
        bytes: &[u8],
        end: bool,
    ) {
        let Some(call) = self.conn().server.call(stream) else { return };
        if call.token.is_some() {
            if call.message.len() + bytes.len() > 2 * MESSAGE_MAX {
                let text = "etcdserver: too much input before the token was checked; try again";
                return self.fail(door, cx, stream, &refusal(code::UNAVAILABLE, text));
            }
            call.message.extend_from_slice(bytes);
            call.ended |= end;
            return;
        }
        let (method, is_stream, is_packed) = (call.method, call.method.is_stream(), call.is_packed);
        if !matches!(call.phase, Phase::Receiving) {
            return; // The request is already running. Only the end of the stream was missing.
        }
        let user = call.user;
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
                    let is_allowed = !method.is_open() && !is_unauthenticated(cx, user);
                    let max = UNPACKED_AT_ONCE.min(UNPACKED_RATIO * message.len());
                    cx.spend(UNPACK_WORK);
                    match grpc::unpack(packed, is_packed, message, max) {
                        Ok(message) => {
                            cx.spend(message.len());
                            self.on_message(door, cx, stream, method, &message);
                        }
                        Err(refused)
                            if refused.code != code::RESOURCE_EXHAUSTED || is_stream || method.is_open() =>
                        {
                            return self.fail(door, cx, stream, &refused);
                        }
                        Err(_) if is_allowed => {
                            self.park_message(stream, message, Phase::Compressed);
                            cx.alarm_when_admitted();
                        }
                        Err(_) => {
                            cx.precheck(&kv_write(user), PRECHECK | u64::from(stream), &[]);
                            self.hold_for_precheck(stream, message, true);
                        }
                    }
                }
            }
            if !is_stream {
                return;
            }
        }
        let left = (rest.len() != kept.len()).then(|| rest.to_vec());
        let Some(call) = self.conn().server.call(stream) else { return };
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
    pub(crate) fn on_message(
        &mut self,
        door: &mut Etcd,
        cx: &mut Cx<'_>,
        stream: u32,
        method: Method,
        message: &[u8],
    ) {
        let conn = self.conn();
        // Each long range in progress holds a picture of the keys.
        let has_lists = conn.long.len() >= LISTS_MAX && method == Method::Range;
        let is_congested = conn.is_congested(cx) || has_lists && !within(message, range::END).is_empty();
        let is_write = matches!(method, Method::Put | Method::Txn | Method::KeepAlive);
        let is_admitted = if is_write { cx.admits_write() } else { cx.admits() };
        if !method.is_stream() && (is_congested || !is_admitted) {
            self.park_message(stream, message, Phase::Parked);
            if is_congested {
                cx.alarm_when_read()
            } else {
                cx.alarm_when_admitted()
            }
            return;
        }
        let conn = self.conn();
        conn.is_overdrawn |= method.is_stream() && !is_admitted;
        conn.counts.on_request(method, message.len());
        cx.user = conn.server.call(stream).map_or(0, |call| call.user);
        if cx.user != 0 {
            cx.mark_authenticated();
        }
        if let Err(refused) = self.check_and_execute(door, cx, stream, method, message) {
            self.fail(door, cx, stream, &refused);
        }
    }

    pub(crate) fn park_message(&mut self, stream: u32, message: &[u8], phase: Phase) {
        let conn = self.conn();
        let Some(call) = conn.server.call(stream) else { return };
        (call.message, call.phase) = (message.to_vec(), phase);
        conn.server.withhold(message.len());
        conn.parked.push_back(stream);
    }

    /// Cleans up after the client has cancelled a call.
    pub(crate) fn cancel(&mut self, door: &mut Etcd, cx: &mut Cx<'_>, stream: u32) {
        self.abandon(door, cx, stream);
        let conn = self.conn();
        conn.count_end(Some(cx.now), stream, code::CANCELED);
        conn.server.close(stream);
        conn.web.remove(&stream);
    }

    /// Releases a call's resources and ends it with an error.
    pub(crate) fn fail(&mut self, door: &mut Etcd, cx: &mut Cx<'_>, stream: u32, refused: &Refusal) {
        self.abandon(door, cx, stream);
        self.refuse(cx, stream, refused);
    }

    /// Cancels a call's watches and deletes its lock or election key.
    fn abandon(&mut self, door: &mut Etcd, cx: &mut Cx<'_>, stream: u32) {
        self.end_watches(door, stream);
        self.cancel_v2_watch(door, cx.conn, stream);
        let Some(call) = self.conn().server.call(stream) else { return };
        if let Some(leftover) = left_behind(call) {
            call.phase = Phase::Pending;
            leftover.remove(cx);
        } else if matches!(call.phase, Phase::Parked | Phase::Compressed) {
            let withheld = std::mem::take(&mut call.message).len();
            self.conn().server.release(withheld, cx.out());
        }
    }

    /// Handles the result of a user lookup and resumes the call that waited for it.
    pub(crate) fn on_resolved(
        &mut self,
        door: &mut Etcd,
        cx: &mut Cx<'_>,
        stream: u32,
        reply: Option<&[u8]>,
    ) {
        let found = reply.map(|mut bytes| Reply::take(&mut bytes));
        let is_certified = self.by.is_some() && self.conn().web.contains_key(&stream);
        let (user, revision) = match found {
            Some(Some(Reply { status: Status::Ok, body, .. })) => decode_user(body),
            Some(Some(_)) if is_certified => return self.refuse(cx, stream, &NAME_IGNORED),
            Some(Some(reply)) => return self.refuse(cx, stream, &reply.status.into()),
            _ => return self.refuse(cx, stream, &TIMED_OUT),
        };
        if is_certified && user != 0 {
            return self.refuse(cx, stream, &NAME_IGNORED);
        }
        let Some(call) = self.conn().server.call(stream) else { return };
        match (call.token.take(), &mut self.by) {
            (Some(token), _) if !token.is_empty() => {
                let is_old = |claims: Claims| claims.revision < revision && user != 0;
                if door.config.jwt.is_some() && jwt::claims(&token).is_some_and(is_old) {
                    return self.refuse(cx, stream, &AUTH_OLD);
                }
                // The reply for a simple token has its age in place of the revision.
                let idle =
                    door.config.idle_tokens.as_ref().filter(|_| door.config.jwt.is_none() && user != 0);
                if idle.is_some_and(|idle| !idle.renew(&token, Nanos(revision), cx.now)) {
                    return self.refuse(cx, stream, &Status::BadToken.into());
                }
                door.tokens.insert(
                    token,
                    user,
                    cx.now,
                    idle.map_or(USER_CACHE_TTL, |idle| idle.cached_for()),
                );
            }
            (_, Some(by)) => (by.user, by.until) = (user, cx.now.plus(USER_CACHE_TTL)),
            _ => {}
        }
        let Some(call) = self.conn().server.call(stream) else { return };
        call.user = user;
        let (bytes, end) = (std::mem::take(&mut call.message), call.ended);
        self.on_content(door, cx, stream, &bytes, end);
    }

    /// Resumes parked calls, oldest first.
    pub(crate) fn unpark(&mut self, door: &mut Etcd, cx: &mut Cx<'_>) {
        for _ in 0..self.conn().parked.len() {
            let conn = self.conn();
            if conn.is_congested(cx) {
                return cx.alarm_when_read();
            }
            if !cx.admits() || cx.has_spent_turn() {
                return cx.alarm_when_admitted();
            }
            let Some(stream) = conn.parked.pop_front() else { return };
            let Some(call) = conn.server.call(stream) else { continue };
            if matches!(call.phase, Phase::Long(_) | Phase::Work(_)) {
                match self.may_work(cx, stream) {
                    true => self.wake(cx, stream),
                    false => self.park(cx, stream), // Waking the call now would make it spin.
                }
                continue;
            }
            let (method, message) = (call.method, std::mem::take(&mut call.message));
            let phase = std::mem::replace(&mut call.phase, Phase::Receiving);
            conn.server.release(message.len(), cx.out());
            if matches!(phase, Phase::Compressed) {
                cx.spend(MESSAGE_MAX);
                match grpc::unpack(1, true, &message, MESSAGE_MAX) {
                    Ok(message) => self.on_message(door, cx, stream, method, &message),
                    Err(refused) => self.fail(door, cx, stream, &refused),
                }
                return cx.alarm_when_admitted(); // The other calls continue in a later turn.
            }
            self.on_message(door, cx, stream, method, &message);
        }
    }

    /// Resumes a long call after its client has read more output.
    fn wake(&mut self, cx: &mut Cx<'_>, stream: u32) {
        let conn = self.conn();
        if let Some(call) = conn.server.call(stream)
            && let Phase::Long(long) = &mut call.phase
            && let Some((key, end)) = long.wake()
        {
            cx.user = call.user;
            return read_picture(cx, Level::Local, u64::from(stream), key, end);
        }
        conn.long.push_back(stream);
    }
}
