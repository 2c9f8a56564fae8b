//! The lifecycle of a gRPC call: headers, authentication, messages, backpressure and cancellation.

use quorate_api::door::{Consistency, Cx, PENDING_LISTS_MAX};
use quorate_base::Nanos;
use quorate_codecs::etcd::RangeRequest;
use quorate_codecs::protobuf::bytes_field;
use quorate_frames::reply::{Reply, Status};
use quorate_kv::KvStatus;
use quorate_kv::ops::AuthOp;

use crate::door::accounts;
use crate::door::codec::grpc::{
    self, AUTH_OLD_REVISION, COMMON_NAME_IGNORED, NO_LEADER, Rejection, TIMED_OUT, code, rpc_error,
};
use crate::door::codec::methods::{Method, RequestHeaders};
use crate::door::jwt::{self, Claims};
use crate::door::realm::{TOKEN_PRECHECK, TOKEN_RESOLVE, auth_command, kv_write, request_view};
use crate::door::services::auth::decode_user;
use crate::door::state::call::{Call, Phase, Request, orphaned_key};
use crate::door::state::edge::Etcd;
use crate::door::state::session::Session;
use crate::door::state::users::USER_CACHE_TTL;

/// The maximum size of a received message in bytes. As in etcd, it is the 1.5 MiB limit for a
/// request plus 512 KiB.
const MESSAGE_MAX: usize = 2 << 20;
/// The maximum decompressed size of a request that is decompressed on arrival. A larger request
/// must pass authentication, and stays compressed until the edge has time and memory for it.
const INLINE_DECOMPRESS_MAX: usize = 16 << 10;
/// The maximum compression ratio of a request that is decompressed on arrival. A unary call that
/// exceeds this ratio or `INLINE_DECOMPRESS_MAX` is deferred. A bidirectional stream cannot wait,
/// so it fails.
const DECOMPRESS_RATIO_MAX: usize = 32;
/// The work of setting up a decompressor, in the units of `Cx::spend`.
const DECOMPRESSOR_COST: usize = 16 << 10;
/// The server's timeout for a unary call.
const REQUEST_TIMEOUT: Nanos = Nanos(7_000_000_000);

/// The call on which a message has arrived.
#[derive(Clone, Copy)]
struct Sender {
    stream: u32,
    method: Method,
    user: u32,
    accepts_gzip: bool,
}

impl Session {
    pub(crate) fn on_request(
        &mut self,
        door: &mut Etcd,
        cx: &mut Cx<'_>,
        stream: u32,
        mut request: RequestHeaders,
        end_stream: bool,
    ) {
        let timeout = if request.method.is_some_and(Method::is_long_running) {
            Nanos::MAX
        } else {
            REQUEST_TIMEOUT
        };
        let has_client_deadline = request.timeout.is_some_and(|duration| duration <= timeout);
        let deadline = cx.now.plus(request.timeout.unwrap_or(timeout).min(timeout));

        let method = request.method.unwrap_or(Method::Health);
        let (user, lookup) = self.identify(door, cx, stream, method, request.token.as_deref());
        let token = lookup.is_some().then(|| request.token.take().unwrap_or_default());

        let conn = self.conn();
        let call = Call {
            method,
            started_at: cx.now,
            deadline,
            has_client_deadline,
            requires_leader: request.requires_leader,
            headers_sent: false,
            accepts_gzip: request.is_gzip,
            user,
            token,
            is_half_closed: false,
            pending_renewals: 0,
            unchecked_renewals: Default::default(),
            hash_restarts: 0,
            next_watch_id: 0,
            message: Vec::new(),
            phase: Phase::Receiving,
            job: None,
        };
        conn.server.open(stream, end_stream, call);
        if let Some(error) = request.take_error() {
            let trailers = error.rejection.headers(error.http_status);
            return conn.server.finish(stream, &trailers, cx.out());
        }

        if conn.is_grpc_call(stream) {
            conn.metrics.on_call_start(method);
        }
        if request.requires_leader && !cx.is_serving {
            return self.reject(cx, stream, &NO_LEADER);
        }
        if let Some(op) = lookup {
            self.look_up_user(cx, stream, &op);
        }

        let conn = self.conn();
        if deadline < conn.next_timeout {
            conn.next_timeout = deadline;
            self.set_alarm(cx);
        }
    }

    /// Asks the realm for the user of a call. `on_user_resolved` resumes the call.
    fn look_up_user(&mut self, cx: &mut Cx<'_>, stream: u32, op: &AuthOp) {
        self.conn().needs_permit |= !cx.can_admit();
        let precheck_bit =
            if matches!(op, AuthOp::ResolveToken { .. }) { TOKEN_PRECHECK } else { 0 };
        let token = TOKEN_RESOLVE | precheck_bit | u64::from(stream);
        cx.precheck(&auth_command(0), token, &op.encode());
    }

    pub(crate) fn on_data(
        &mut self,
        door: &mut Etcd,
        cx: &mut Cx<'_>,
        stream: u32,
        bytes: &[u8],
        end_stream: bool,
    ) {
        let Some(call) = self.call(stream) else { return };
        if call.token.is_some() {
            if call.message.len() + bytes.len() > 2 * MESSAGE_MAX {
                let text = "etcdserver: too much input before the token was checked; try again";
                return self.fail(door, cx, stream, &rpc_error(code::UNAVAILABLE, text));
            }
            call.message.extend_from_slice(bytes);
            call.is_half_closed |= end_stream;
            return;
        }

        let method = call.method;
        let is_stream = method.is_bidi_stream();
        if !matches!(call.phase, Phase::Receiving) {
            return; // The request is already running. This frame only ends the stream.
        }
        let sender = Sender { stream, method, user: call.user, accepts_gzip: call.accepts_gzip };

        let mut buffer = std::mem::take(&mut call.message);
        if !buffer.is_empty() {
            buffer.extend_from_slice(bytes);
        }
        let mut rest = if buffer.is_empty() { bytes } else { &buffer };
        loop {
            match grpc::take_frame(&mut rest) {
                grpc::ParseResult::Incomplete(length)
                    if length > MESSAGE_MAX + grpc::PREFIX_BYTES =>
                {
                    return self.fail(door, cx, stream, &message_too_large(length));
                }
                grpc::ParseResult::Incomplete(_) => break,
                grpc::ParseResult::Complete(0, message) => {
                    self.on_message(door, cx, stream, method, message)
                }
                grpc::ParseResult::Complete(compression_flag, message) => {
                    if let Err(rejection) =
                        self.on_compressed(door, cx, sender, compression_flag, message)
                    {
                        return self.fail(door, cx, stream, &rejection);
                    }
                }
            }
            if !is_stream {
                return;
            }
        }

        let remainder = (rest.len() != buffer.len()).then(|| rest.to_vec());
        let Some(call) = self.call(stream) else { return };
        call.message = remainder.unwrap_or(buffer);
        if end_stream {
            self.on_end_of_requests(door, cx, stream);
        }
    }

    /// Decompresses and handles a small message. Defers a large one, if its call can wait.
    fn on_compressed(
        &mut self,
        door: &mut Etcd,
        cx: &mut Cx<'_>,
        sender: Sender,
        compression_flag: u8,
        message: &[u8],
    ) -> Result<(), Rejection> {
        let Sender { stream, method, user, accepts_gzip } = sender;
        let is_allowed = user != 0 || !cx.cluster_view().is_auth_enabled();
        let size_max = INLINE_DECOMPRESS_MAX.min(DECOMPRESS_RATIO_MAX * message.len());
        cx.spend(DECOMPRESSOR_COST);

        match grpc::decompress(compression_flag, accepts_gzip, message, size_max) {
            Ok(message) => {
                cx.spend(message.len());
                self.on_message(door, cx, stream, method, &message);
            }
            Err(rejection)
                if rejection.code != code::RESOURCE_EXHAUSTED
                    || method.is_bidi_stream()
                    || method.is_public() =>
            {
                return Err(rejection);
            }
            Err(_) if is_allowed => {
                self.park_message(stream, message, Phase::Compressed);
                cx.alarm_when_admitted();
            }
            Err(_) => {
                cx.precheck(&kv_write(user), TOKEN_PRECHECK | u64::from(stream), &[]);
                self.store_request(stream, message);
                self.set_phase(stream, Phase::Authorizing { is_compressed: true });
            }
        }
        Ok(())
    }

    /// Handles the end of a call's input, unless a unary call has already received its request.
    fn on_end_of_requests(&mut self, door: &mut Etcd, cx: &mut Cx<'_>, stream: u32) {
        let Some(call) = self.call(stream) else { return };
        let is_stream = call.method.is_bidi_stream();
        match call.method {
            _ if !is_stream || !call.message.is_empty() => {
                let rejection = grpc::eof_error(is_stream, call.message.len());
                self.fail(door, cx, stream, &rejection);
            }
            Method::KeepAlive => {
                call.is_half_closed = true;
                self.finish_keep_alive_if_done(cx, stream);
            }
            _ => {} // The client has finished sending, but still receives responses.
        }
    }

    /// Handles a complete request message. A unary call is parked, to be resumed by `unpark`, if
    /// the edge cannot admit more requests or the client has too much unread output.
    pub(crate) fn on_message(
        &mut self,
        door: &mut Etcd,
        cx: &mut Cx<'_>,
        stream: u32,
        method: Method,
        message: &[u8],
    ) {
        let conn = self.conn();
        // Limit concurrent range scans, because each one pins a read view.
        let is_at_scan_limit =
            conn.ready_scans.len() >= PENDING_LISTS_MAX && method == Method::Range;
        let is_congested = conn.is_congested(cx)
            || is_at_scan_limit && !bytes_field(message, RangeRequest::RANGE_END).is_empty();
        let is_write = matches!(method, Method::Put | Method::Txn | Method::KeepAlive);
        let is_admitted = if is_write { cx.can_admit_write() } else { cx.can_admit() };
        if !method.is_bidi_stream() && (is_congested || !is_admitted) {
            self.park_message(stream, message, Phase::Parked);
            if is_congested {
                cx.alarm_when_drained()
            } else {
                cx.alarm_when_admitted()
            }
            return;
        }

        let conn = self.conn();
        conn.needs_permit |= method.is_bidi_stream() && !is_admitted;
        conn.metrics.on_request(method, message.len());
        cx.user = conn.server.call_mut(stream).map_or(0, |call| call.user);
        accounts::begin_request(cx, &door.user_names, method, message);
        if cx.user != 0 {
            cx.mark_authenticated();
        }
        if let Err(rejection) =
            self.check_and_execute(door, cx, Request { stream, method, message })
        {
            self.fail(door, cx, stream, &rejection);
        }
    }

    pub(crate) fn park_message(&mut self, stream: u32, message: &[u8], phase: Phase) {
        let conn = self.conn();
        let Some(call) = conn.server.call_mut(stream) else { return };
        call.message = message.to_vec();
        call.phase = phase;
        conn.server.withhold_credit(message.len());
        conn.parked_streams.push_back(stream);
    }

    /// Cleans up after the client has cancelled a call.
    pub(crate) fn cancel(&mut self, door: &mut Etcd, cx: &mut Cx<'_>, stream: u32) {
        self.release_call(door, cx, stream);
        let conn = self.conn();
        conn.record_call_end(Some(cx.now), stream, code::CANCELED);
        conn.server.close(stream);
        conn.http_streams.remove(&stream);
    }

    /// Releases a call's resources and ends it with an error.
    pub(crate) fn fail(
        &mut self,
        door: &mut Etcd,
        cx: &mut Cx<'_>,
        stream: u32,
        rejection: &Rejection,
    ) {
        self.release_call(door, cx, stream);
        self.reject(cx, stream, rejection);
    }

    /// Cancels a call's watches and deletes its lock or election key.
    fn release_call(&mut self, door: &mut Etcd, cx: &mut Cx<'_>, stream: u32) {
        self.cancel_watches(door, stream);
        self.cancel_v2_watch(door, cx.conn, stream);
        let Some(call) = self.call(stream) else { return };
        if let Some(key) = orphaned_key(call) {
            call.phase = Phase::Pending;
            door.delete_orphan(cx, key);
        } else if matches!(call.phase, Phase::Parked | Phase::Compressed) {
            let withheld_bytes = std::mem::take(&mut call.message).len();
            self.conn().server.release_credit(withheld_bytes, cx.out());
        }
    }

    /// Handles the result of a user lookup and resumes the call that waited for it.
    pub(crate) fn on_user_resolved(
        &mut self,
        door: &mut Etcd,
        cx: &mut Cx<'_>,
        stream: u32,
        reply: Option<&[u8]>,
    ) {
        let has_certificate = self.cert_user.is_some() && self.is_http(stream);
        let (user, revision) = match reply.and_then(|mut bytes| Reply::decode(&mut bytes)) {
            Some(Reply { status: Status::Ok, body, .. }) => decode_user(body),
            Some(_) if has_certificate => return self.reject(cx, stream, &COMMON_NAME_IGNORED),
            Some(reply) => return self.reject(cx, stream, &reply.status.into()),
            None => return self.reject(cx, stream, &TIMED_OUT),
        };
        if has_certificate && user != 0 {
            return self.reject(cx, stream, &COMMON_NAME_IGNORED);
        }

        let Some(call) = self.call(stream) else { return };
        match (call.token.take(), &mut self.cert_user) {
            (Some(token), _) if !token.is_empty() => {
                let is_stale = |claims: Claims| claims.revision < revision && user != 0;
                if door.config.jwt.is_some() && jwt::unverified_claims(&token).is_some_and(is_stale)
                {
                    return self.reject(cx, stream, &AUTH_OLD_REVISION);
                }
                // For a simple (non-JWT) token, `revision` holds the token's age in nanoseconds
                // instead of a revision.
                let idle_tokens = door
                    .config
                    .idle_tokens
                    .as_ref()
                    .filter(|_| door.config.jwt.is_none() && user != 0);
                if idle_tokens
                    .is_some_and(|idle_tokens| !idle_tokens.renew(&token, Nanos(revision), cx.now))
                {
                    return self.reject(cx, stream, &Status::BadToken.into());
                }
                let ttl = idle_tokens.map_or(USER_CACHE_TTL, |idle_tokens| idle_tokens.cache_ttl());
                door.tokens.insert(token, user, cx.now, ttl);
            }
            (_, Some(cert_user)) => {
                cert_user.user = user;
                cert_user.expires_at = cx.now.plus(USER_CACHE_TTL);
            }
            _ => {}
        }

        let Some(call) = self.call(stream) else { return };
        call.user = user;
        let bytes = std::mem::take(&mut call.message);
        let end_stream = call.is_half_closed;
        self.on_data(door, cx, stream, &bytes, end_stream);
    }

    /// Resumes parked calls, oldest first.
    pub(crate) fn unpark(&mut self, door: &mut Etcd, cx: &mut Cx<'_>) {
        for _ in 0..self.conn().parked_streams.len() {
            let conn = self.conn();
            if conn.is_congested(cx) {
                return cx.alarm_when_drained();
            }
            if !cx.can_admit() || cx.has_spent_turn() {
                return cx.alarm_when_admitted();
            }

            let Some(stream) = conn.parked_streams.pop_front() else { return };
            let Some(call) = conn.server.call_mut(stream) else { continue };
            if matches!(call.phase, Phase::RangeScan(_) | Phase::HistoryScan(_)) {
                match self.can_continue_scan(cx, stream) {
                    true => self.resume_scan(cx, stream),
                    // Resuming the scan now would cause a busy loop.
                    false => self.park(cx, stream),
                }
                continue;
            }

            let method = call.method;
            let message = std::mem::take(&mut call.message);
            let phase = std::mem::replace(&mut call.phase, Phase::Receiving);
            conn.server.release_credit(message.len(), cx.out());
            if matches!(phase, Phase::Compressed) {
                cx.spend(MESSAGE_MAX);
                match grpc::decompress(1, true, &message, MESSAGE_MAX) {
                    Ok(message) => self.on_message(door, cx, stream, method, &message),
                    Err(rejection) => self.fail(door, cx, stream, &rejection),
                }
                return cx.alarm_when_admitted(); // The other calls continue in a later turn.
            }
            self.on_message(door, cx, stream, method, &message);
        }
    }

    /// Resumes a range or history scan after its client has read more output.
    fn resume_scan(&mut self, cx: &mut Cx<'_>, stream: u32) {
        let conn = self.conn();
        if let Some(call) = conn.server.call_mut(stream)
            && let Phase::RangeScan(scan) = &mut call.phase
            && let Some((key, end)) = scan.clear_stall()
        {
            cx.user = call.user;
            return request_view(cx, Consistency::Local, u64::from(stream), key, end);
        }
        conn.ready_scans.push_back(stream);
    }
}

/// The error for a message whose frame has `length` bytes, including the prefix.
fn message_too_large(length: usize) -> Rejection {
    let length = length - grpc::PREFIX_BYTES;
    let text = format!("grpc: received message larger than max ({length} vs. {MESSAGE_MAX})");
    rpc_error(code::RESOURCE_EXHAUSTED, text)
}
