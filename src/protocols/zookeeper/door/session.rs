//! One connection's state and its queue of requests.
//!
//! Responses are sent in request order. Reads and writes can be in flight together, because each
//! read runs after all earlier writes and before all later writes. A `sync` waits until all earlier
//! requests have completed. Writes that follow a `sync` wait for it, whereas reads that follow it
//! are issued at once as linearizable reads.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};

use quorate_api::Rate;
use quorate_api::door::{
    Consistency, Consumed, Cx, DELAY_MAX, Outcome, PENDING_LISTS_MAX, ReadResult, Resource,
    StopReason, UNSENT_BYTES_MAX,
};
use quorate_base::Nanos;

use super::classify::{
    RequestClass, RequestKind, class_of, classify, is_list, is_watch_op, watched_path,
};
use super::conn_stats::{CompletedRequest, ConnStats};
use super::local_sessions::{Scope, UPGRADE_TOKEN};
use super::long_reads::LongReads;
use super::precheck::PrecheckState;
use super::queue::{QueuedRequest, RequestState, awaits_only_writes_and_close};
use super::reconfig::Reconfig;
use super::scans::ScanKind;
use super::watch_ops::CHUNKS_IN_FLIGHT_MAX;
use super::{DOOR_ID, Zk, accounts, keeper, scans, watch_ops, wire, words, write_header};
use crate::realm::acl::{AuthIdSet, AuthIds, Scheme};
use crate::realm::jute::DecodeError;
use crate::realm::ops::{code, kind, op};
use crate::realm::read::{Query, internal_op};
use crate::realm::{ReadView, Tree};

/// The time limit for a new connection to open its session.
const HANDSHAKE_TIMEOUT: Nanos = Nanos(10_000_000_000);

/// The door stops reading from a connection whose queue holds this many requests, or
/// `QUEUED_BYTES_MAX` bytes.
const QUEUED_REQUESTS_MAX: usize = 16 << 10;
const QUEUED_BYTES_MAX: usize = 4 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// The first frame has not arrived yet.
    AwaitingHandshake,
    /// A four-letter word waits for data from the realm.
    FourLetterWord(words::Word),
    /// The session is being opened or attached.
    Opening,
    Open,
    /// A pending request will close the connection. Further input is discarded.
    Closing,
}

/// The state of one client connection, including its queue of requests.
pub struct Session {
    pub(super) phase: Phase,
    pub(super) id: u64,
    pub(super) scope: Scope,
    /// For a local session, a token that lives while this connection owns the session.
    pub(super) owner_token: Weak<u8>,
    /// A strong reference to `owner_token` while a write is in flight.
    pub(super) write_guard: Option<Arc<u8>>,
    pub(super) timeout_ms: i32,
    pub(super) stats: Arc<ConnStats>,
    pub(super) ids: AuthIdSet,
    /// The nonce of the SASL login in progress.
    pub(super) nonce: Option<Box<str>>,
    /// A copy of `Config::reconfig`.
    pub(super) is_reconfig_enabled: bool,
    /// Whether the client has read ClickHouse Keeper's feature flags, and therefore expects
    /// Keeper's format for `multiRead`.
    is_keeper: bool,
    pub(super) last_received_at: Nanos,
    pub(super) precheck: PrecheckState,
    pub(super) queue: VecDeque<QueuedRequest>,
    /// Reads in progress that take several turns. Their responses precede the responses to all
    /// requests in `queue`.
    pub(super) long_reads: LongReads,
    /// The index in `queue` of the next request to issue. All earlier requests have been issued or
    /// are answered by the door.
    issued_count: usize,
    /// The class of the request that was issued when no other was in flight. It decides which
    /// further requests can be issued.
    in_flight_class: RequestClass,
    /// The number of chunks of a `setWatches` request that are not issued yet. All later requests
    /// wait for them.
    unissued_chunk_count: u32,
    /// The number of issued requests that await a result.
    in_flight_count: u32,
    /// The number of in-flight requests whose response can grow with the number of znodes (see
    /// `is_list`).
    in_flight_list_count: u32,
    /// The sequence number that the edge gave this connection's last write, or 0 if it has issued
    /// no write.
    last_write_sequence: u64,
    /// The zxid of the last response from the realm.
    pub(super) last_reply_zxid: u64,
    /// The sum of `QueuedRequest::memory_bytes` over the queue.
    pub(super) request_bytes: usize,
    /// The last zxid that the client has seen, from its handshake request.
    pub(super) last_zxid: i64,
    /// Whether the client's handshake included the optional `readOnly` field. The response includes
    /// it only in that case.
    pub(super) has_read_only_flag: bool,
    /// Whether the session's password is derived from the cluster's secret.
    pub(super) has_secret: bool,
    /// Whether the session moved or ended before its handshake completed.
    pub(super) is_lost: bool,
}

impl Session {
    pub fn new(cx: &mut Cx<'_>, remote_addr: SocketAddr) -> Session {
        cx.set_alarm(cx.now.plus(HANDSHAKE_TIMEOUT));
        let mut ids = AuthIdSet::default();
        ids.add(Scheme::Ip, remote_addr.ip().to_canonical().to_string().as_bytes());

        Session {
            phase: Phase::AwaitingHandshake,
            id: 0,
            scope: Scope::Global,
            owner_token: Weak::new(),
            write_guard: None,
            timeout_ms: 0,
            stats: Arc::new(ConnStats::new(remote_addr, cx.now.as_millis())),
            ids,
            nonce: None,
            is_reconfig_enabled: false,
            is_keeper: false,
            last_received_at: cx.now,
            precheck: PrecheckState::Needed,
            queue: VecDeque::new(),
            long_reads: None,
            issued_count: 0,
            in_flight_class: RequestClass::Read,
            unissued_chunk_count: 0,
            in_flight_count: 0,
            in_flight_list_count: 0,
            last_write_sequence: 0,
            last_reply_zxid: 0,
            request_bytes: 0,
            last_zxid: 0,
            has_read_only_flag: false,
            has_secret: false,
            is_lost: false,
        }
    }

    pub fn ids(&self) -> AuthIds<'_> {
        self.ids.ids()
    }

    /// Handles the end of the session, or its move to another connection.
    pub fn on_session_lost(&mut self, cx: &mut Cx<'_>, reason: &'static str) {
        match self.phase {
            // `on_connected` sees this flag when the handshake's reply arrives, and closes the
            // connection.
            Phase::Opening => self.is_lost = true,
            // The last response may wait behind a long read.
            Phase::Closing if self.queue.is_empty() => {}
            Phase::Closing if awaits_only_writes_and_close(&self.queue) => {}
            _ => cx.close(reason),
        }
    }

    pub fn on_bytes(&mut self, door: &mut Zk, cx: &mut Cx<'_>, bytes: &[u8]) -> Consumed {
        let mut consumed_bytes = 0;
        let stop_reason = loop {
            let rest = &bytes[consumed_bytes..];
            if cx.is_closing() || self.phase == Phase::Closing || self.close_if_replaced(cx) {
                consumed_bytes = bytes.len();
                break StopReason::NeedBytes(1);
            }
            if (cx.is_serving || self.phase == Phase::Open) && self.awaits_leader(door, cx) {
                break StopReason::SessionBusy;
            }
            if self.phase == Phase::AwaitingHandshake
                && let Some(word) = rest.first_chunk::<4>().and_then(words::Word::parse)
            {
                self.on_word(door, cx, word);
                consumed_bytes = bytes.len();
                break StopReason::SessionBusy;
            }

            let (body, size) = match wire::take_frame(rest, door.config.frame_max) {
                Err(_) => {
                    cx.close("invalid frame length");
                    continue;
                }
                Ok(None) => break StopReason::NeedBytes(wire::frame_size(rest)),
                Ok(Some(frame)) => frame,
            };

            let is_output_full = cx.out_len() + self.queued_output_len() >= UNSENT_BYTES_MAX;
            if is_output_full {
                cx.alarm_when_drained();
            }
            let is_waiting = matches!(self.phase, Phase::Opening | Phase::FourLetterWord(_));
            if is_output_full || is_waiting || self.is_queue_full() {
                break StopReason::SessionBusy;
            }
            if !cx.can_admit() {
                break StopReason::NoPermits;
            }
            let is_overdue = door.config.throttled_ops && cx.is_overdue(consumed_bytes);
            if cx.is_write_delayed() && !(is_overdue && self.phase == Phase::Open)
                || self.is_new_session(body) && !cx.admit_write(size)
            {
                break StopReason::SessionBusy;
            }

            consumed_bytes += size;
            self.stats.packets_received.add(1);
            match self.phase {
                Phase::AwaitingHandshake => self.on_connect(door, cx, body),
                _ if is_overdue => self.on_request(door, cx, body, cx.now.since(DELAY_MAX)),
                _ => self.on_request(door, cx, body, cx.now),
            }
        };

        if consumed_bytes > 0 && self.phase == Phase::Open {
            self.last_received_at = cx.now;
            if self.scope == Scope::Global {
                cx.keep_alive(Tree::ID, self.id);
            }
        }
        Consumed { bytes: consumed_bytes, stop: stop_reason }
    }

    /// Whether a frame is a handshake that opens a session, instead of resuming one.
    #[inline]
    fn is_new_session(&self, body: &[u8]) -> bool {
        self.phase == Phase::AwaitingHandshake
            && wire::ConnectRequest::read(body).is_ok_and(|request| request.session == 0)
    }

    /// Keeps the session alive while its requests wait, because its pings wait behind them. Clients
    /// accept the response to a ping at any time.
    pub fn on_delayed(&mut self, door: &mut Zk, cx: &mut Cx<'_>) {
        if self.phase != Phase::Open || !cx.is_serving {
            return;
        }

        self.last_received_at = cx.now;
        if self.scope == Scope::Global {
            cx.keep_alive(Tree::ID, self.id);
        }
        if door.config.throttled_ops {
            self.process_queue(door, cx);
        }

        let first_request_at = || self.queue.front().map(|request| request.received_at);
        let silent_since = self.long_read_started_at().or_else(first_request_at).unwrap_or(cx.now);
        if cx.out_len() == 0
            && cx.now.since(silent_since) >= Nanos::from_millis(self.timeout_ms as u64 / 6)
        {
            // The events behind a long read may be older than the last response.
            let zxid = if self.long_reads.is_some() { -1 } else { self.last_reply_zxid as i64 };
            wire::write_response(cx.out(), wire::xid::PING, zxid, code::OK, &[]);
        }
    }

    fn is_queue_full(&self) -> bool {
        self.queue.len() >= QUEUED_REQUESTS_MAX
            || self.request_bytes >= QUEUED_BYTES_MAX
            || self.in_flight_list_count as usize >= PENDING_LISTS_MAX
            || self.queue.back().is_some_and(QueuedRequest::is_deferred_read_scan)
            || self.precheck.blocks_input()
            || self.is_at_long_read_limit()
    }

    fn on_request(&mut self, door: &mut Zk, cx: &mut Cx<'_>, body: &[u8], received_at: Nanos) {
        door.edge_stats().packets_received.add(1);
        let Ok((header, record)) = wire::RequestHeader::split(body) else {
            return cx.close("the request header is incomplete");
        };

        let is_login = matches!(header.opcode, op::AUTH | op::SASL);
        let is_authenticated = is_login || self.has_required_auth(door);
        if header.opcode == op::PING
            && is_authenticated
            && self.queue.is_empty()
            && self.long_reads.is_none()
        {
            return self.on_ping(door, cx, header.xid);
        }

        door.edge_stats().outstanding_requests.add(1);
        let request = QueuedRequest {
            xid: header.xid,
            opcode: header.opcode,
            received_at,
            memory_bytes: record.len(),
            state: RequestState::Disconnect,
            is_scan: false,
        };
        self.enqueue(door, cx, request, record, is_authenticated);
    }

    /// Queues a request. Issues it at once if it goes to the realm and nothing holds it back.
    fn enqueue(
        &mut self,
        door: &mut Zk,
        cx: &mut Cx<'_>,
        mut request: QueuedRequest,
        record: &[u8],
        is_authenticated: bool,
    ) {
        let opcode = request.opcode;
        let ready_state =
            |err, close_after| RequestState::Ready { err, body: Vec::new(), close_after };
        let flags_response =
            keeper::feature_flags_response(opcode, record).filter(|_| door.config.keeper);

        let state = match classify(opcode, record, self.ids()) {
            _ if !is_authenticated => {
                let reason = "zk-required-auth is not satisfied";
                door.log_denial(self, cx.now, op::name(opcode), b"", reason);
                ready_state(code::AUTH_REQUIRED, true)
            }
            Ok(_) if flags_response.is_some() => {
                self.is_keeper = true;
                let body = flags_response.unwrap_or_default();
                RequestState::Ready { err: code::OK, body, close_after: false }
            }
            Ok(_) if self.is_keeper_multi(opcode) && keeper::has_too_many_watches(record) => {
                ready_state(code::BAD_ARGUMENTS, false)
            }
            Ok(RequestKind::Realm) if opcode == op::CLOSE_SESSION && self.scope == Scope::Local => {
                door.stats.local_sessions.close(self.id);
                ready_state(code::OK, true)
            }
            Ok(request_kind @ (RequestKind::Realm | RequestKind::Scan)) => {
                request.is_scan = matches!(request_kind, RequestKind::Scan);
                if self.prepare_for_realm(door, cx, &request, record) {
                    let state = self.issue(cx, opcode, record, false);
                    self.push(QueuedRequest { state, ..request });
                    self.issued_count += 1;
                    return;
                }
                RequestState::Deferred(record.into())
            }
            Ok(RequestKind::WatchOp) => RequestState::Deferred(record.into()),
            Ok(RequestKind::Ping) => ready_state(code::OK, false),
            Ok(RequestKind::AclTooLong) => ready_state(code::INVALID_ACL, false),
            Ok(RequestKind::WhoAmI) => {
                RequestState::Ready { err: code::OK, body: self.who_am_i(), close_after: false }
            }
            Ok(RequestKind::Auth) => match self.on_auth(door, cx, record) {
                true => ready_state(code::OK, false),
                false => {
                    door.edge_stats().auth_failures.add(1);
                    ready_state(code::AUTH_FAILED, true)
                }
            },
            Ok(RequestKind::Sasl) => {
                let (err, body) = self.on_sasl(door, cx, record);
                RequestState::Ready { err, body, close_after: err != code::OK }
            }
            Ok(RequestKind::Unknown) => ready_state(code::UNIMPLEMENTED, true),
            Err(DecodeError::BadLength { .. }) => RequestState::Disconnect,
            Err(DecodeError::Truncated | DecodeError::BadMultiOp(_)) => {
                ready_state(code::MARSHALLING_ERROR, false)
            }
        };

        if matches!(state, RequestState::Ready { close_after: true, .. } | RequestState::Disconnect)
        {
            self.phase = Phase::Closing;
        }
        self.push(QueuedRequest { state, ..request });
        self.process_queue(door, cx);
    }

    /// Upgrades a local session and queues a precheck, if the request needs them. Returns whether
    /// the request can be issued at once.
    fn prepare_for_realm(
        &mut self,
        door: &mut Zk,
        cx: &mut Cx<'_>,
        request: &QueuedRequest,
        record: &[u8],
    ) -> bool {
        if self.scope == Scope::Local {
            self.upgrade_if_needed(door, cx, request.opcode, record);
        }
        let is_held = self.hold_for_precheck(door, cx, request.opcode) || request.is_scan;
        self.issued_count == self.queue.len()
            && self.can_issue(request.opcode)
            && !is_held
            && is_admitted(cx, request.opcode, record)
    }

    fn push(&mut self, request: QueuedRequest) {
        let memory_bytes = match &request.state {
            RequestState::Issued(None) => 0,
            RequestState::Ready { body, .. } => body.capacity(),
            _ => request.memory_bytes,
        };
        self.request_bytes += memory_bytes;
        self.queue.push_back(QueuedRequest { memory_bytes, ..request });
    }

    /// The memory used by the queue and the client's ids, in bytes.
    pub(super) fn queue_bytes(&self) -> usize {
        self.request_bytes
            + self.queue.capacity() * size_of::<QueuedRequest>()
            + self.ids.bytes().len()
    }

    /// Responds to a ping on an idle connection. This is the most common request, so it bypasses
    /// the queue.
    fn on_ping(&self, door: &Zk, cx: &mut Cx<'_>, xid: i32) {
        door.edge_stats().packets_sent.add(1);
        door.edge_stats().latencies.record(0);
        let now_ms = cx.now.as_millis();
        self.stats.record_response(CompletedRequest {
            xid,
            opcode: op::PING,
            zxid: door.zxid,
            now_ms,
            latency_us: 0,
        });
        let mut reply = [0; 20];
        reply[3] = 16;
        reply[4..8].copy_from_slice(&xid.to_be_bytes());
        reply[8..16].copy_from_slice(&door.zxid.to_be_bytes());
        cx.out().extend_from_slice(&reply);
    }

    /// Whether a request with this opcode can be issued along with the pending requests. A
    /// `getEphemerals` waits for them, because it would hold the lock for scans meanwhile.
    fn can_issue(&self, opcode: i32) -> bool {
        self.in_flight_count == 0
            || self.in_flight_class.can_overlap(self.class_of(opcode))
                && self.unissued_chunk_count == 0
                && !matches!(opcode, op::SET_WATCHES | op::SET_WATCHES2 | op::GET_EPHEMERALS)
    }

    /// Returns the class of a request. While membership changes are disabled, a `reconfig` counts
    /// as an ordinary write, which the realm rejects.
    pub(super) fn class_of(&self, opcode: i32) -> RequestClass {
        if opcode == op::RECONFIG && self.is_reconfig_enabled {
            RequestClass::Reconfig
        } else {
            class_of(opcode)
        }
    }

    fn issue(
        &mut self,
        cx: &mut Cx<'_>,
        opcode: i32,
        record: &[u8],
        is_scan: bool,
    ) -> RequestState {
        accounts::begin_request(cx, opcode, record);
        let class = self.class_of(opcode);
        if self.in_flight_count == 0 {
            self.in_flight_class = class;
        }
        self.in_flight_count += 1;
        self.in_flight_list_count += u32::from(is_list(opcode));

        match class {
            RequestClass::Reconfig => {
                self.read_config(cx);
                RequestState::Reconfig(Box::new(Reconfig::new(record, cx.now, self.timeout_ms)))
            }
            RequestClass::Write => {
                self.issue_write(cx, opcode, record, is_scan);
                RequestState::Issued(None)
            }
            RequestClass::Read | RequestClass::Quorum => self.issue_read(cx, opcode, record),
        }
    }

    fn issue_write(&mut self, cx: &mut Cx<'_>, opcode: i32, record: &[u8], is_scan: bool) {
        self.write_guard = self.owner_token.upgrade();
        if self.close_if_replaced(cx) {
            return;
        }

        let kind = if opcode == op::CLOSE_SESSION { kind::CLOSE_SESSION } else { opcode as u8 };
        let header = write_header(kind, self.replicated_id());
        if opcode == op::CLOSE_SESSION {
            self.phase = Phase::Closing;
        }

        let write_payload = |out: &mut Vec<u8>| {
            if opcode != op::CLOSE_SESSION {
                out.extend_from_slice(self.ids.bytes());
                out.extend_from_slice(record);
            }
        };
        self.last_write_sequence = match is_scan {
            true => cx.write_for_door(DOOR_ID, &header, scans::SCAN_TOKEN, write_payload),
            false => cx.write(&header, 0, write_payload),
        };
    }

    fn issue_read(&mut self, cx: &mut Cx<'_>, opcode: i32, record: &[u8]) -> RequestState {
        if matches!(opcode, op::SET_WATCHES | op::SET_WATCHES2) {
            let chunks = watch_ops::split_set_watches(record);
            chunks
                .iter()
                .take(CHUNKS_IN_FLIGHT_MAX)
                .for_each(|chunk| self.issue_query(cx, opcode, chunk));
            self.unissued_chunk_count = chunks.len().saturating_sub(CHUNKS_IN_FLIGHT_MAX) as u32;
            return RequestState::SetWatches(chunks);
        }

        let is_keeper_multi = self.is_keeper_multi(opcode);
        self.issue_query(
            cx,
            if is_keeper_multi { internal_op::KEEPER_MULTI_READ } else { opcode },
            record,
        );
        RequestState::Issued(match opcode {
            op::EXISTS
            | op::GET_DATA
            | op::GET_CHILDREN
            | op::GET_CHILDREN2
            | op::FILTERED_LIST
            | op::LIST_WITH_DATA => watched_path(record),
            _ if is_keeper_multi && keeper::has_watches(record) => Some(record.into()),
            _ => None,
        })
    }

    /// Whether a request is a `multiRead` of a client of ClickHouse Keeper, which may set watches.
    fn is_keeper_multi(&self, opcode: i32) -> bool {
        opcode == op::MULTI_READ && self.is_keeper
    }

    fn issue_query(&self, cx: &mut Cx<'_>, opcode: i32, record: &[u8]) {
        let query = Query { session: self.id, ids: self.ids.bytes(), opcode, record };
        match self.in_flight_class == RequestClass::Quorum {
            true => cx.read(Tree::ID, Consistency::Linearizable, 0, |out| query.write(out)),
            false => cx.read_after(Tree::ID, self.last_write_sequence, 0, |out| query.write(out)),
        }
    }

    pub fn on_outcome(&mut self, door: &mut Zk, cx: &mut Cx<'_>, token: u64, outcome: Outcome<'_>) {
        let Outcome::Done { reply, .. } = outcome else {
            return cx.close("the outcome of a write is unknown");
        };
        if token == UPGRADE_TOKEN {
            self.scope = Scope::Global;
            if reply.get(8..12) != Some(&[0; 4]) {
                cx.close("the session id is in use, or there is no memory for the session");
            }
            return;
        }
        if self.phase == Phase::Opening {
            return self.on_handshake_reply(door, cx, reply);
        }
        self.last_reply_zxid = door.observe_reply(reply);
        let request = self.complete_front(door, cx.now);
        let reply = self.record_denial(door, cx.now, request.opcode, reply);
        if wire::error_code(reply) == code::SESSION_MOVED {
            return cx.close("the session has moved to another connection");
        }
        wire::write_reply(self.out(cx), request.xid, reply);
        if request.opcode == op::CLOSE_SESSION {
            return self.close_after_output(cx, "the client closed its session");
        }
        self.process_queue(door, cx);
    }

    pub fn on_read_result(&mut self, door: &mut Zk, cx: &mut Cx<'_>, result: ReadResult<'_>) {
        if self.reconfig().is_some() {
            return self.continue_reconfig(door, cx, result);
        }
        if let Phase::FourLetterWord(words::Word::Wchc | words::Word::Wchp) = self.phase {
            return self.on_watch_lists(door, cx, result);
        }

        match result {
            ReadResult::Reply(reply) => self.on_read_reply(door, cx, reply),
            ReadResult::View(view, query) => {
                let view = view.downcast::<ReadView>().expect("the tree has one kind of view");
                self.last_reply_zxid = door.observe_zxid(view.zxid());
                self.start_long_read(door, cx, &view, query);
                self.process_queue(door, cx);
            }
            ReadResult::Exhausted => self.on_read_exhausted(door, cx),
            _ => cx.close("no quorum confirmed a read"),
        }
    }

    /// Responds with `SYSTEM_ERROR` to a read that was too expensive.
    #[cold]
    fn on_read_exhausted(&mut self, door: &mut Zk, cx: &mut Cx<'_>) {
        // A handshake has no such error, and clients ignore the result of `setWatches`.
        let front = self.queue.front().map(|request| &request.state);
        if matches!(front, None | Some(RequestState::SetWatches(_))) {
            return cx.close("a read is too expensive");
        }

        let zxid = self.last_reply_zxid.to_be_bytes();
        self.on_read_reply(door, cx, &[&zxid[..], &code::SYSTEM_ERROR.to_be_bytes()].concat());
    }

    fn on_read_reply(&mut self, door: &mut Zk, cx: &mut Cx<'_>, reply: &[u8]) {
        if self.phase == Phase::Opening {
            return self.on_handshake_reply(door, cx, reply);
        }
        if self.precheck == PrecheckState::Pending {
            return self.on_precheck(door, cx, reply);
        }

        let zxid = door.observe_reply(reply);
        if let Phase::FourLetterWord(word) = self.phase {
            words::write_response(word, door, zxid, &reply[12..], cx.out());
            cx.meter().charge_each(Rate::ENCODE, cx.out_len().saturating_sub(reply.len()));
            return cx.close("a four-letter word");
        }
        self.last_reply_zxid = zxid;

        if let Some(QueuedRequest { state: RequestState::SetWatches(chunks), opcode, .. }) =
            self.queue.front_mut()
        {
            let opcode = *opcode;
            let chunk = chunks.pop_front().expect("a response to a chunk");
            let is_last = chunks.is_empty();
            if let Some(next_chunk) = chunks.get(CHUNKS_IN_FLIGHT_MAX - 1).cloned() {
                self.issue_query(cx, opcode, &next_chunk);
                self.unissued_chunk_count -= 1;
            }
            self.restore_watches(door, cx, opcode, &chunk, &reply[12..]);
            if is_last {
                let request = self.complete_front(door, cx.now);
                wire::write_reply(self.out(cx), request.xid, &reply[..12]);
                self.process_queue(door, cx);
            }
            return;
        }

        let request = self.complete_front(door, cx.now);
        let reply = door.audit_reply(self, cx.now, request.opcode, reply);
        if let RequestState::Issued(Some(watch_target)) = request.state {
            door.set_read_watches(cx, request.opcode, &watch_target, Some(reply));
        }
        wire::write_reply(self.out(cx), request.xid, reply);
        self.process_queue(door, cx);
    }

    /// The membership change at the front of the queue, if any.
    pub(super) fn reconfig(&mut self) -> Option<&mut Reconfig> {
        match self.queue.front_mut() {
            Some(QueuedRequest { state: RequestState::Reconfig(change), .. }) => Some(change),
            _ => None,
        }
    }

    /// Removes the first request from the queue when its result has arrived.
    pub(super) fn complete_front(&mut self, door: &Zk, now: Nanos) -> QueuedRequest {
        let request = self.queue.pop_front().expect("a response to a request");
        self.request_bytes -= request.memory_bytes;
        assert!(request.state.is_issued(), "a completed request never stays at the front");
        self.issued_count -= 1;
        self.in_flight_count -= 1;
        self.write_guard.take_if(|_| self.in_flight_count == 0);
        self.in_flight_list_count -= u32::from(is_list(request.opcode));
        self.record_reply(door, &request, now);
        request
    }

    /// Responds to the finished requests at the front of the queue, and issues as many deferred
    /// requests as possible.
    pub(super) fn process_queue(&mut self, door: &mut Zk, cx: &mut Cx<'_>) {
        loop {
            // The door answers a watch operation itself, as soon as the operation reaches the front
            // of the queue.
            let is_answered_by_door = |request: &QueuedRequest| match request.state {
                RequestState::Deferred(_) => is_watch_op(request.opcode),
                _ => !request.state.is_issued(),
            };
            while self.queue.front().is_some_and(is_answered_by_door)
                && let Some(request) = self.queue.pop_front()
            {
                self.request_bytes -= request.memory_bytes;
                self.issued_count = self.issued_count.saturating_sub(1);
                self.respond_locally(door, cx, request);
            }
            if !self.issue_next(door, cx) {
                return;
            }
        }
    }

    /// Issues the next request. Returns false if no request can be issued now.
    fn issue_next(&mut self, door: &mut Zk, cx: &mut Cx<'_>) -> bool {
        let Some(opcode) = self.queue.get(self.issued_count).map(|next| next.opcode) else {
            return false;
        };
        if self.precheck.blocks_input() && self.issued_count + 1 == self.queue.len() {
            self.begin_precheck(cx);
            return false;
        }

        let can_issue = !is_watch_op(opcode) && self.can_issue(opcode);
        // A scan that has taken the node's lock must be issued, so the connection must remain the
        // session's owner until then.
        let _owner_guard =
            self.queue[self.issued_count].is_scan.then(|| self.owner_token.upgrade());
        if self.close_if_replaced(cx) {
            return false;
        }

        let scan_kind = if is_list(opcode) { ScanKind::Read } else { ScanKind::Write };
        let next_request = &mut self.queue[self.issued_count];
        match &mut next_request.state {
            RequestState::Issued(_) | RequestState::SetWatches(_) | RequestState::Reconfig(_) => {
                unreachable!("this request has not been submitted")
            }
            RequestState::Ready { .. } | RequestState::Disconnect => {
                // A finished request does not block the requests behind it.
                self.issued_count += 1;
                true
            }
            // The request must wait. It is tried again when the next result arrives.
            RequestState::Deferred(_)
                if !can_issue || self.in_flight_count > 0 && !cx.can_admit() =>
            {
                false
            }
            RequestState::Deferred(record) if !is_admitted(cx, opcode, record) => {
                let resource = if is_list(opcode) { Resource::Scans } else { Resource::Writes };
                let is_overdue = cx.delay_since(resource, next_request.received_at) >= DELAY_MAX;
                let is_rejected = is_overdue && door.config.throttled_ops;
                if is_rejected {
                    cx.count_rejection();
                    let (err, body) = (code::THROTTLED_OP, Vec::new());
                    next_request.state = RequestState::Ready { err, body, close_after: false };
                }
                is_rejected
            }
            RequestState::Deferred(_)
                if next_request.is_scan
                    && !door.scans.try_begin(cx.conn, scan_kind, &door.stats.scan_lock) =>
            {
                false
            }
            RequestState::Deferred(record) => {
                let record = std::mem::take(record);
                let is_scan = next_request.is_scan;
                let state = self.issue(cx, opcode, &record, is_scan);
                self.queue[self.issued_count].state = state;
                self.issued_count += 1;
                true
            }
        }
    }

    /// Responds to a request that does not involve the realm.
    fn respond_locally(&mut self, door: &mut Zk, cx: &mut Cx<'_>, request: QueuedRequest) {
        self.record_reply(door, &request, cx.now);
        let (err, body, close_after) = match request.state {
            RequestState::Disconnect => {
                return self.close_after_output(cx, "invalid length in a request record");
            }
            RequestState::Ready { err, body, close_after } => (err, body, close_after),
            RequestState::Deferred(record) => {
                let (err, body) = self.on_watch_op(door, cx, request.opcode, &record);
                (err, body, false)
            }
            RequestState::Issued(_) | RequestState::SetWatches(_) | RequestState::Reconfig(_) => {
                unreachable!("the request is pending")
            }
        };

        let zxid = match request.opcode {
            op::AUTH | op::SASL => 0,
            _ if err == code::AUTH_REQUIRED => 0,
            // ZooKeeper sends this zxid for a request that it did not process.
            _ if err == code::UNIMPLEMENTED => -1,
            // The zxids of responses must not decrease, and the edge's zxid may be higher than
            // those of the responses that are still to come.
            _ if self.in_flight_count > 0 => self.last_reply_zxid as i64,
            _ => door.zxid as i64,
        };

        wire::write_response(self.out(cx), request.xid, zxid, err, &body);
        if close_after {
            self.close_after_output(cx, "a request that ends the connection");
        }
    }

    pub(super) fn record_reply(&self, door: &Zk, request: &QueuedRequest, now: Nanos) {
        let edge_stats = door.edge_stats();
        let latency_us = now.since(request.received_at).0 / 1000;
        edge_stats.packets_sent.add(1);
        edge_stats.outstanding_requests.sub(1);
        edge_stats.latencies.record(latency_us);
        let QueuedRequest { xid, opcode, .. } = *request;
        let now_ms = now.as_millis();
        self.stats.record_response(CompletedRequest {
            xid,
            opcode,
            zxid: door.zxid,
            now_ms,
            latency_us,
        });
    }
}

/// Whether it is the connection's turn for this request. Reads of a single znode and the end of a
/// session never wait.
#[inline]
fn is_admitted(cx: &mut Cx<'_>, opcode: i32, record: &[u8]) -> bool {
    match class_of(opcode) {
        RequestClass::Write => opcode == op::CLOSE_SESSION || cx.admit_write(record.len()),
        _ => !is_list(opcode) || cx.admit_scan(),
    }
}
