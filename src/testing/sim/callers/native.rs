//! A simulated client of the native door. It retries its session's pending writes after a
//! reconnect, and checks each response and event against the log.

mod watch;

use std::collections::BTreeMap;
use std::rc::Rc;

use anyhow::{Context, Result, anyhow, bail, ensure};
use quorate_base::Nanos;
use quorate_frames::OpenSession;
use quorate_frames::reply::{self, Reply, Status};
use quorate_kv::ops::{self, Query, Write, reply_flag};
use quorate_native::door::wire;
use quorate_native::door::wire::{
    ErrorCode, Header, Hello, ParseResult, RequestKind, ResponseKind,
};
use watch::Watch;

use super::native_workload::{NativeAction, NativeGenerator};
use super::oracle::{abbreviate, is_descending};
use super::shared::SharedState;
use super::{ClientConn, ProtocolClient};

/// The writes of a session use request ids below this value, and all other requests use higher ids.
const SESSIONLESS_ID_BASE: u64 = 1 << 40;
const SESSION_TTL_MS: u32 = 2_000;

enum PendingRequest {
    Write {
        payload_hash: u128,
        write: Rc<Vec<u8>>,
        is_retry: bool,
    },
    OpenSession,
    /// A query. `min_revision` is the lowest revision that its response may show.
    Read {
        query: Query,
        is_linearizable: bool,
        min_revision: u64,
    },
    Watch(Watch),
    Other,
}

#[derive(Clone, Copy, Debug)]
struct ClientSession {
    id: u64,
    /// The number of the session's last request.
    last_request: u64,
}

#[derive(Default)]
pub struct NativeClient {
    conn: ClientConn,
    /// The frames to send next.
    output: Vec<u8>,
    pending_requests: BTreeMap<u64, PendingRequest>,
    watches: BTreeMap<u64, Watch>,
    session: Option<ClientSession>,
    /// The payload hash and the encoding of each unanswered write of the session, by request id.
    /// The client retries these writes on the next connection.
    writes_to_retry: BTreeMap<u64, (u128, Rc<Vec<u8>>)>,
    leases: Vec<u64>,
    last_request_id: u64,
    /// The highest revision that this client has seen.
    seen_revision: u64,
}

impl NativeClient {
    pub(super) fn new(conn: ClientConn) -> NativeClient {
        NativeClient { conn, last_request_id: SESSIONLESS_ID_BASE, ..NativeClient::default() }
    }

    fn next_request_id(&mut self) -> u64 {
        self.last_request_id += 1;
        self.last_request_id
    }

    fn send(
        &mut self,
        now: Nanos,
        kind: RequestKind,
        request_id: u64,
        body: &[u8],
        pending: PendingRequest,
    ) {
        if self.pending_requests.is_empty() {
            self.conn.waiting_since = now;
        }
        let flags = if request_id.is_multiple_of(2) { wire::ARCHIVED } else { 0 };
        wire::put_flagged_frame(&mut self.output, kind as u8, flags, request_id, body);
        self.pending_requests.insert(request_id, pending);
    }

    /// Sends a request that does not belong to the session.
    fn send_sessionless(
        &mut self,
        now: Nanos,
        kind: RequestKind,
        body: &[u8],
        pending: PendingRequest,
    ) {
        let request_id = self.next_request_id();
        self.send(now, kind, request_id, body, pending);
    }

    fn send_watch(&mut self, now: Nanos, watch: Watch) {
        self.send_sessionless(
            now,
            RequestKind::Watch,
            &watch.query.encode(),
            PendingRequest::Watch(watch),
        );
    }

    fn observe_revision(&mut self, revision: u64, shared: &mut SharedState) {
        self.seen_revision = self.seen_revision.max(revision);
        shared.acked_revision = shared.acked_revision.max(revision);
    }

    fn send_random_request(&mut self, now: Nanos, shared: &mut SharedState) {
        let unique_id = shared.next_id();
        let revision = shared.acked_revision.max(1);
        let compacted = shared.oracle.model.compacted.min(revision);
        let rng = &mut self.conn.rng;
        let workload = &shared.workload;
        let leases = &self.leases;
        let action =
            NativeGenerator { rng, workload, compacted, revision, leases }.generate(unique_id);

        match action {
            NativeAction::Write(write) => self.write(now, shared, write),
            NativeAction::Read(query, is_linearizable) => {
                self.read(now, shared, query, is_linearizable)
            }
            NativeAction::Watch(query) if self.watches.len() < 4 => {
                let next_change = shared.oracle.first_change_at(query.revision);
                self.send_watch(now, Watch { query, next_change });
            }
            NativeAction::Watch(_) | NativeAction::Unwatch => {
                if let Some(&request_id) = self.watches.keys().next() {
                    let body = request_id.to_le_bytes();
                    wire::put_frame(
                        &mut self.output,
                        RequestKind::CancelWatch as u8,
                        request_id,
                        &body,
                    );
                }
            }
            NativeAction::KeepAlive(lease) => {
                let query = Query::Lease { lease, keys: false, from: vec![] };
                let pending = PendingRequest::Read {
                    query,
                    is_linearizable: true,
                    min_revision: shared.acked_revision,
                };
                self.send_sessionless(now, RequestKind::KeepAlive, &lease.to_le_bytes(), pending);
            }
            NativeAction::Ping => {
                self.send_sessionless(now, RequestKind::Ping, &[], PendingRequest::Other)
            }
        }
    }

    fn write(&mut self, now: Nanos, shared: &mut SharedState, write: Write) {
        let (payload_hash, bytes) = shared.encode_unique(write);
        if self
            .pending_requests
            .values()
            .any(|pending| matches!(pending, PendingRequest::OpenSession))
            || bytes.len() > shared.workload.command_bytes_max + 200
        {
            return;
        }

        let oldest_id = self.pending_requests.keys().next().copied().unwrap_or(u64::MAX);
        let window_end = oldest_id.saturating_add(shared.workload.pipeline_depth as u64);
        let request_id = match &mut self.session {
            // The session has its maximum number of writes in flight, so wait until the
            // oldest one completes.
            Some(session) if session.last_request + 1 >= window_end => return,
            Some(session) => {
                session.last_request += 1;
                session.last_request
            }
            None => self.next_request_id(),
        };
        let pending = PendingRequest::Write { payload_hash, write: bytes.clone(), is_retry: false };
        self.send(now, RequestKind::Write, request_id, &bytes, pending);
    }

    fn read(&mut self, now: Nanos, shared: &SharedState, query: Query, is_linearizable: bool) {
        let kind = if is_linearizable { RequestKind::Read } else { RequestKind::ReadLocal };
        let min_revision = if is_linearizable { shared.acked_revision } else { self.seen_revision };
        let bytes = query.encode();
        self.send_sessionless(
            now,
            kind,
            &bytes,
            PendingRequest::Read { query, is_linearizable, min_revision },
        );
    }

    fn on_frame(
        &mut self,
        now: Nanos,
        header: &Header,
        body: &[u8],
        shared: &mut SharedState,
    ) -> Result<()> {
        let request_id = header.request_id;
        match ResponseKind::from_byte(header.kind).context("a response of an unknown kind")? {
            ResponseKind::Welcome => self.conn.is_ready = true,
            ResponseKind::Pong => drop(self.pending_requests.remove(&request_id)),
            ResponseKind::Event => {
                let watch = self
                    .watches
                    .get_mut(&request_id)
                    .context("26: an event of a watch that is not open")?;
                let revision = watch.on_event(body, shared)?;
                self.observe_revision(revision, shared);
            }
            ResponseKind::WatchEnded => {
                let code = u16::from_le_bytes([body[0], body[1]]);
                let revision = body[8..].try_into().map_or(0, u64::from_le_bytes);
                let pending = match self.pending_requests.remove(&request_id) {
                    Some(PendingRequest::Watch(watch)) => Some(watch),
                    _ => None,
                };
                let watch = self.watches.remove(&request_id).or(pending);
                watch
                    .context("26: the server ended a watch that is not open")?
                    .on_end(code, revision, shared)?;
            }
            ResponseKind::LeaseExpired => {
                let lease = wire::decode_u64(body).context("a lease expiry without a lease id")?;
                self.leases.retain(|id| *id != lease);
            }
            ResponseKind::Error => {
                self.on_error(request_id, u16::from_le_bytes([body[0], body[1]]))?
            }
            ResponseKind::Found => {
                let header = Header { kind: ResponseKind::Reply as u8, ..*header };
                return self.on_frame(
                    now,
                    &header,
                    &archive_to_reply(body).context("an invalid archive")?,
                    shared,
                );
            }
            ResponseKind::Reply => {
                shared.stats.native_replies += 1;
                let pending = self
                    .pending_requests
                    .remove(&request_id)
                    .context("a reply without a request")?;
                self.conn.waiting_since = now;
                return self.on_reply(now, request_id, pending, body, shared);
            }
        }
        Ok(())
    }

    /// Handles an error response, and fails the run if the request must not get this error.
    fn on_error(&mut self, request_id: u64, code: u16) -> Result<()> {
        use ErrorCode::{BadRequestId, Overloaded, ServerBehind, Unconfirmed, UnknownOutcome};
        let pending = self.pending_requests.remove(&request_id);
        let was_pending = pending.is_some();
        let error = ErrorCode::from_code(code);
        let status = Status::from_code(code);
        match (pending, error, status) {
            (Some(PendingRequest::Write { payload_hash, write, .. }), Some(UnknownOutcome), _) => {
                if self.session.is_some() {
                    // Retry on another connection. If the write was applied, the server has kept
                    // its result in the session.
                    self.writes_to_retry.insert(request_id, (payload_hash, write));
                    self.conn.should_close = true;
                }
            }
            (Some(PendingRequest::OpenSession), Some(UnknownOutcome), _)
            // A node that has not yet recovered its users checks each write with a linearizable
            // read.
            | (Some(PendingRequest::Write { .. }), Some(Unconfirmed), _)
            | (Some(PendingRequest::OpenSession), Some(Unconfirmed), _)
            | (Some(PendingRequest::Watch(_)), Some(Unconfirmed), _)
            | (Some(PendingRequest::Read { is_linearizable: true, .. }), Some(Unconfirmed), _)
            | (Some(PendingRequest::Read { is_linearizable: false, .. }), Some(ServerBehind), _) =>
                {}
            (Some(PendingRequest::Write { write, .. }), _, Some(status))
                if Write::open(&write).is_some_and(|write| write.check() == Err(status)) => {}
            // A stalled disk can keep a request waiting for its share for more than a second.
            (Some(_), Some(Overloaded), _) => {}
            (None, Some(BadRequestId), _) => {} // A watch ended before it was cancelled.
            (_, error, status) => {
                bail!("12: request {request_id} (pending: {was_pending}) failed with {error:?}, \
                    {status:?}")
            }
        }
        Ok(())
    }

    fn on_reply(
        &mut self,
        now: Nanos,
        request_id: u64,
        pending: PendingRequest,
        body: &[u8],
        shared: &mut SharedState,
    ) -> Result<()> {
        match pending {
            PendingRequest::Write { payload_hash, write, is_retry } => {
                let session_id = self.session.map_or(0, |session| session.id);
                match shared.oracle.check_write(payload_hash, session_id, is_retry, body)? {
                    Some(revision) => self.observe_revision(revision, shared),
                    // The session has ended, and the results of its other writes are lost.
                    None => {
                        self.session = None;
                        self.conn.should_close = true;
                    }
                }
                self.record_lease(&write);
            }
            PendingRequest::OpenSession => {
                let reply = Reply::decode(&mut &body[..]).context("a session without a reply")?;
                let id = reply.body.first_chunk().map_or(0, |id| u64::from_le_bytes(*id));
                ensure!(
                    shared.oracle.has_session(id),
                    "11: session {id} was opened, but is not in the log"
                );
                self.session = Some(ClientSession { id, last_request: 0 });
            }
            PendingRequest::Read { query, is_linearizable, min_revision } => {
                let (revision, next_key) = shared.oracle.check_read(&query, body)?;
                if revision < min_revision {
                    let (invariant, consistency) =
                        if is_linearizable { (12, "linearizable") } else { (13, "local") };
                    bail!(
                        "{invariant}: a {consistency} read returned revision {revision}, but \
                         {min_revision} was seen before it was sent"
                    );
                }
                if let (Some(next_key), Query::Range(range)) = (next_key, query) {
                    let mut remaining_range = range.clone();
                    remaining_range.revision =
                        if range.revision == 0 { revision } else { range.revision };
                    *(if is_descending(&range) {
                        &mut remaining_range.end
                    } else {
                        &mut remaining_range.key
                    }) = next_key;
                    self.read(now, shared, Query::Range(remaining_range), is_linearizable);
                }
                self.observe_revision(revision, shared);
            }
            PendingRequest::Watch(mut watch) => {
                let reply = Reply::decode(&mut &body[..]).context("a watch without a reply")?;
                if watch.query.revision == 0 {
                    watch.query.revision = reply.revision;
                }
                watch.next_change = shared.oracle.first_change_at(watch.query.revision);
                self.watches.insert(request_id, watch);
            }
            PendingRequest::Other => {}
        }
        Ok(())
    }

    /// Records the lease that a completed write has requested, if any.
    fn record_lease(&mut self, write: &[u8]) {
        if let Some(write) = Write::open(write)
            && let Some(ops::ArchivedOp::Grant(grant)) = write.ops.first()
        {
            self.leases.push(grant.lease.to_native());
            if self.leases.len() > 4 {
                self.leases.remove(0);
            }
        }
    }
}

/// Converts the archive of a range read to the reply that the oracle checks.
fn archive_to_reply(archive: &[u8]) -> Option<Vec<u8>> {
    let found = ops::Found::open(archive)?;
    let mut out = Vec::new();
    let start = reply::begin(&mut out);
    out.extend(found.count.to_native().to_le_bytes());
    out.extend(
        [found.kvs.len(), found.next.len()].map(|len| (len as u32).to_le_bytes()).as_flattened(),
    );
    found.kvs.iter().for_each(|kv| kv.as_record().write(true, &mut out));
    out.extend_from_slice(&found.next);
    let flags = u16::from(found.more) * reply_flag::MORE
        + u16::from(!found.next.is_empty()) * reply_flag::PARTIAL;
    reply::finish(&mut out, start, Status::Ok, flags, found.revision.to_native());
    Some(out)
}

impl ProtocolClient for NativeClient {
    fn conn(&mut self) -> &mut ClientConn {
        &mut self.conn
    }

    /// Whether the client has pending requests, writes to retry, or watches to resume. Watches
    /// count because the run could otherwise end just after a disconnection, before their missed
    /// events arrive (seed 592).
    fn is_waiting(&self) -> bool {
        let needs_resume = !self.conn.is_ready && !self.watches.is_empty();
        !self.pending_requests.is_empty() || !self.writes_to_retry.is_empty() || needs_resume
    }

    /// Like a real client library, sends retries and watches right after the `Hello` frame.
    fn connect(&mut self, now: Nanos, shared: &mut SharedState) -> Vec<u8> {
        let session = self.session.map_or(0, |session| session.id);
        let hello =
            Hello { session, ttl_ms: SESSION_TTL_MS, last_seen_revision: self.seen_revision };
        wire::put_frame(&mut self.output, RequestKind::Hello as u8, 0, &hello.encode());
        for (request_id, (payload_hash, write)) in std::mem::take(&mut self.writes_to_retry) {
            shared.stats.native_retries += 1;
            let pending =
                PendingRequest::Write { payload_hash, write: write.clone(), is_retry: true };
            self.send(now, RequestKind::Write, request_id, &write, pending);
        }
        for watch in std::mem::take(&mut self.watches).into_values() {
            self.send_watch(now, watch);
        }
        std::mem::take(&mut self.output)
    }

    /// Drops all pending requests except watches and the session's writes.
    fn on_disconnect(&mut self, shared: &mut SharedState) {
        for (request_id, pending) in std::mem::take(&mut self.pending_requests) {
            match pending {
                PendingRequest::Write { payload_hash, write, .. }
                    if request_id < SESSIONLESS_ID_BASE && self.session.is_some() =>
                {
                    self.writes_to_retry.insert(request_id, (payload_hash, write));
                }
                PendingRequest::Watch(watch) => drop(self.watches.insert(request_id, watch)),
                _ => {}
            }
        }
        if self.session.is_none() {
            self.writes_to_retry.clear();
        }
        // Resume at the last revision seen, because some of its events may be missing.
        for watch in self.watches.values_mut() {
            let changes = &shared.oracle.model.changes;
            if watch.next_change > 0 && watch.query.revision > 0 {
                watch.query.revision =
                    watch.query.revision.max(changes[watch.next_change - 1].mod_revision);
            }
        }
    }

    fn next_requests(&mut self, now: Nanos, shared: &mut SharedState, is_active: bool) -> Vec<u8> {
        if is_active
            && self.session.is_none()
            && self.conn.rng.chance(shared.workload.session_chance * 0.2)
        {
            let is_write = |pending: &_| {
                matches!(pending, PendingRequest::OpenSession | PendingRequest::Write { .. })
            };
            if !self.pending_requests.values().any(is_write) {
                let open_request = OpenSession {
                    window: shared.workload.pipeline_depth as u16,
                    ttl_ms: SESSION_TTL_MS,
                };
                self.send_sessionless(
                    now,
                    RequestKind::OpenSession,
                    &open_request.encode(),
                    PendingRequest::OpenSession,
                );
            }
            return std::mem::take(&mut self.output);
        }
        while is_active && self.pending_requests.len() < shared.workload.pipeline_depth {
            self.send_random_request(now, shared);
            if self.conn.rng.chance(0.5) {
                break;
            }
        }
        std::mem::take(&mut self.output)
    }

    fn receive(&mut self, now: Nanos, bytes: &[u8], shared: &mut SharedState) -> Result<Vec<u8>> {
        let input = [&self.conn.input, bytes].concat();
        let mut rest = &input[..];
        while !self.conn.should_close
            && let ParseResult::Frame(header, body) = wire::take_frame(&mut rest, u32::MAX)
                .map_err(|error| anyhow!("client {}: {error}", self.conn.client_id))?
        {
            self.on_frame(now, &header, body, shared)
                .map_err(|error| anyhow!("{error} (native client {})", self.conn.client_id))?;
        }
        self.conn.input = rest.to_vec();
        Ok(std::mem::take(&mut self.output))
    }

    fn missed_event(&self, shared: &SharedState) -> Option<String> {
        let first_missed = |watch: &Watch| {
            shared.oracle.next_change(watch.next_change, |record| watch.matches(record)).0
        };
        let missed_change = self.watches.values().find_map(first_missed)?;
        Some(format!(
            "the watch of client {} did not receive {}",
            self.conn.client_id,
            abbreviate(missed_change)
        ))
    }
}
