//! A simulated client of the native door. It retries its session's pending writes after a reconnect, and checks each response and
//! event against the log.

mod watch;

use std::collections::{BTreeMap, HashSet};
use std::rc::Rc;

use quorate_base::checksum::hash128;
use quorate_base::{Nanos, Rng};
use quorate_doors::native::wire::{self, ErrorCode, Header, Hello, ParseResult, RequestKind, ResponseKind};
use quorate_realms::core::OpenSession;
use quorate_realms::kv::ops::{self, GuardedPut, HistoryQuery, Node, Op, Query, Txn, Write};
use quorate_realms::reply::{Reply, Status};

use super::consul::ConsulHistory;
use super::native_workload::{NativeAction, NativeGenerator, Workload};
use super::oracle::{ModelOracle, Verdict, abbreviate};
use super::{ClientConn, ProtocolClient};

/// Request ids above this value are for requests other than session writes.
const SESSIONLESS_ID_BASE: u64 = 1 << 40;
const TTL_MS: u32 = 2_000;

/// State shared by all clients.
pub struct SharedState {
    pub workload: Workload,
    pub oracle: ModelOracle,
    /// The responses that Consul clients have received.
    pub consul: ConsulHistory,
    /// The highest revision that any client has seen.
    pub acked_revision: u64,
    /// The highest zxid that any client has seen.
    pub acked_zxid: u64,
    /// The hashes of all writes sent so far.
    write_hashes: HashSet<u128>,
    last_id: u64,
    pub stats: CallerStats,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct CallerStats {
    pub replies: u64,
    pub events: u64,
    pub retries: u64,
    pub compacted: u64,
    /// Counters for ZooKeeper clients.
    pub tree_replies: u64,
    pub tree_events: u64,
    /// Counters for etcd clients.
    pub etcd_replies: u64,
    pub etcd_events: u64,
    pub progress: u64,
    pub renewals: u64,
    /// Counters for Consul clients.
    pub consul_replies: u64,
    pub consul_watch_replies: u64,
}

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

/// A watch and its position in the model's list of changes.
struct Watch {
    query: HistoryQuery,
    /// The index of the next change to expect.
    next_change: usize,
}

#[derive(Clone, Copy, Debug)]
struct ClientSession {
    id: u64,
    /// The number of the session's last request.
    last_request: u64,
}

pub struct NativeClient {
    conn: ClientConn,
    input: Vec<u8>,
    pending: BTreeMap<u64, PendingRequest>,
    watches: BTreeMap<u64, Watch>,
    session: Option<ClientSession>,
    /// The session's writes that have no response, to be retried on the next connection.
    writes_to_retry: BTreeMap<u64, (u128, Rc<Vec<u8>>)>,
    leases: Vec<u64>,
    last_request_id: u64,
    /// The highest revision that this client has seen.
    seen_revision: u64,
}

impl SharedState {
    pub fn new(workload: Workload) -> SharedState {
        let (oracle, write_hashes) = (ModelOracle::new(), HashSet::new());
        let (consul, stats) = (ConsulHistory::default(), CallerStats::default());
        SharedState { workload, oracle, consul, acked_revision: 0, acked_zxid: 0, write_hashes, last_id: 1_000, stats }
    }

    pub fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// Registers a write from a client whose writes need not be unique. Returns false if a native client has sent the same bytes,
    /// which must stay unique.
    pub fn try_register_write(&mut self, payload_hash: u128) -> bool {
        if !self.write_hashes.insert(payload_hash) && !self.oracle.send_counts.contains_key(&payload_hash) {
            return false;
        }
        *self.oracle.send_counts.entry(payload_hash).or_default() += 1;
        true
    }

    /// Encodes a write with unique bytes, because the oracle identifies writes by their hash. A duplicate gets a fresh prefix,
    /// which the decoder ignores. The server would re-encode a lone `GuardedPut` without that prefix, so such a write also gets
    /// an empty transaction.
    fn encode_unique(&mut self, mut write: Write) -> (u128, Rc<Vec<u8>>) {
        let mut bytes = write.encode();
        if !self.write_hashes.insert(hash128(&bytes)) {
            if Write::open(&bytes).is_some_and(|write| GuardedPut::from_write(write).is_some()) {
                write.ops.push(Op::Txn(Txn { nodes: vec![Node::default()] }));
                bytes = write.encode();
            }
            bytes = [&self.next_id().to_le_bytes()[..], &bytes].concat();
            self.write_hashes.insert(hash128(&bytes));
        }
        (hash128(&bytes), Rc::new(bytes))
    }
}

impl NativeClient {
    pub fn new(client_id: usize, rng: Rng) -> NativeClient {
        NativeClient {
            conn: ClientConn::new(client_id, rng),
            input: Vec::new(),
            pending: BTreeMap::new(),
            watches: BTreeMap::new(),
            session: None,
            writes_to_retry: BTreeMap::new(),
            leases: Vec::new(),
            last_request_id: SESSIONLESS_ID_BASE,
            seen_revision: 0,
        }
    }

    fn next_request_id(&mut self) -> u64 {
        self.last_request_id += 1;
        self.last_request_id
    }

    fn send(
        &mut self,
        now: Nanos,
        out: &mut Vec<u8>,
        kind: RequestKind,
        request_id: u64,
        body: &[u8],
        pending: PendingRequest,
    ) {
        if self.pending.is_empty() {
            self.conn.waiting_since = now;
        }
        wire::put_frame(out, kind as u8, request_id, body);
        self.pending.insert(request_id, pending);
    }

    fn send_random_request(&mut self, now: Nanos, shared: &mut SharedState, out: &mut Vec<u8>) {
        let unique_id = shared.next_id();
        let revision = shared.acked_revision.max(1);
        let compacted = shared.oracle.model.compacted.min(revision);
        let leases = &self.leases;
        let action =
            NativeGenerator { rng: &mut self.conn.rng, workload: &shared.workload, compacted, revision, leases }
                .generate(unique_id);
        match action {
            NativeAction::Write(write) => {
                let (payload_hash, bytes) = shared.encode_unique(write);
                if self.pending.values().any(|pending| matches!(pending, PendingRequest::OpenSession))
                    || bytes.len() > shared.workload.command_bytes_max + 200
                {
                    return;
                }
                let oldest = self.pending.keys().next().copied().unwrap_or(u64::MAX);
                let request_id = match &mut self.session {
                    // The session's window is full until its oldest request completes.
                    Some(session)
                        if session.last_request + 1 >= oldest.saturating_add(shared.workload.pipeline_depth as u64) =>
                    {
                        return;
                    }
                    Some(session) => {
                        session.last_request += 1;
                        session.last_request
                    }
                    None => self.next_request_id(),
                };
                let pending = PendingRequest::Write { payload_hash, write: bytes.clone(), is_retry: false };
                self.send(now, out, RequestKind::Write, request_id, &bytes, pending);
            }
            NativeAction::Read(query, is_linearizable) => self.read(now, shared, out, query, is_linearizable),
            NativeAction::Watch(query) if self.watches.len() < 4 => {
                let request_id = self.next_request_id();
                let next_change = shared.oracle.first_change_at(query.revision);
                self.send(
                    now,
                    out,
                    RequestKind::Watch,
                    request_id,
                    &query.encode(),
                    PendingRequest::Watch(Watch { query, next_change }),
                );
            }
            NativeAction::Watch(_) | NativeAction::Unwatch => {
                if let Some(&request_id) = self.watches.keys().next() {
                    wire::put_frame(out, RequestKind::CancelWatch as u8, request_id, &request_id.to_le_bytes());
                }
            }
            NativeAction::KeepAlive(lease) => {
                let (request_id, min_revision) = (self.next_request_id(), shared.acked_revision);
                let query = Query::Lease { lease, keys: false, from: vec![] };
                let pending = PendingRequest::Read { query, is_linearizable: true, min_revision };
                self.send(now, out, RequestKind::KeepAlive, request_id, &lease.to_le_bytes(), pending);
            }
            NativeAction::Ping => {
                let request_id = self.next_request_id();
                self.send(now, out, RequestKind::Ping, request_id, &[], PendingRequest::Other);
            }
        }
    }

    fn read(&mut self, now: Nanos, shared: &SharedState, out: &mut Vec<u8>, query: Query, is_linearizable: bool) {
        let request_id = self.next_request_id();
        let kind = if is_linearizable { RequestKind::Read } else { RequestKind::ReadLocal };
        let min_revision = if is_linearizable { shared.acked_revision } else { self.seen_revision };
        let bytes = query.encode();
        self.send(now, out, kind, request_id, &bytes, PendingRequest::Read { query, is_linearizable, min_revision });
    }

    fn on_frame(
        &mut self,
        now: Nanos,
        header: &Header,
        body: &[u8],
        shared: &mut SharedState,
        out: &mut Vec<u8>,
    ) -> Verdict {
        let request_id = header.request_id;
        match ResponseKind::from_byte(header.kind).ok_or("a response of an unknown kind")? {
            ResponseKind::Welcome => self.conn.is_ready = true,
            ResponseKind::Pong => drop(self.pending.remove(&request_id)),
            ResponseKind::Event => {
                let Some(watch) = self.watches.get_mut(&request_id) else {
                    return Err("26: an event arrived for a watch that is not open".into());
                };
                let observed = watch.on_event(body, shared)?;
                self.seen_revision = self.seen_revision.max(observed);
                shared.acked_revision = shared.acked_revision.max(observed);
            }
            ResponseKind::WatchEnded => {
                let code = u16::from_le_bytes([body[0], body[1]]);
                let revision = body[8..].try_into().map_or(0, u64::from_le_bytes);
                let pending = match self.pending.remove(&request_id) {
                    Some(PendingRequest::Watch(watch)) => Some(watch),
                    _ => None,
                };
                let watch = self
                    .watches
                    .remove(&request_id)
                    .or(pending)
                    .ok_or("26: the server ended a watch that is not open")?;
                watch.on_end(code, revision, shared)?;
            }
            ResponseKind::LeaseExpired => {
                let lease = wire::decode_u64(body).ok_or("a lease expiry without a lease id")?;
                self.leases.retain(|id| *id != lease);
            }
            ResponseKind::Error => {
                let code = u16::from_le_bytes([body[0], body[1]]);
                self.on_error(code, self.pending.contains_key(&request_id), request_id)?;
            }
            ResponseKind::Reply => {
                shared.stats.replies += 1;
                let pending = self.pending.remove(&request_id).ok_or("a reply without a request")?;
                self.conn.waiting_since = now;
                return self.on_reply(now, request_id, pending, body, shared, out);
            }
        }
        Ok(())
    }

    fn on_error(&mut self, code: u16, was_pending: bool, request_id: u64) -> Verdict {
        let pending = self.pending.remove(&request_id);
        match (pending, ErrorCode::from_code(code), Status::from_code(code)) {
            (Some(PendingRequest::Write { .. }), Some(ErrorCode::UnknownOutcome), _) if self.session.is_none() => {
                Ok(())
            }
            (Some(PendingRequest::Write { payload_hash, write, .. }), Some(ErrorCode::UnknownOutcome), _) => {
                // Retry on another connection. The session keeps the result.
                self.writes_to_retry.insert(request_id, (payload_hash, write));
                self.conn.should_close = true;
                Ok(())
            }
            (Some(PendingRequest::OpenSession), Some(ErrorCode::UnknownOutcome), _) => Ok(()),
            (
                Some(PendingRequest::Read { is_linearizable: true, .. } | PendingRequest::Watch(_)),
                Some(ErrorCode::Unconfirmed),
                _,
            ) => Ok(()),
            (Some(PendingRequest::Read { is_linearizable: false, .. }), Some(ErrorCode::ServerBehind), _) => Ok(()),
            (Some(PendingRequest::Write { write, .. }), _, Some(status))
                if Write::open(&write).is_some_and(|write| write.check() == Err(status)) =>
            {
                Ok(())
            }
            (None, Some(ErrorCode::BadRequestId), _) => Ok(()), // A watch that ended before it was cancelled.
            (_, fault, status) => {
                Err(format!("12: request {request_id} (pending: {was_pending}) failed with {fault:?}, {status:?}"))
            }
        }
    }

    fn on_reply(
        &mut self,
        now: Nanos,
        number: u64,
        pending: PendingRequest,
        body: &[u8],
        shared: &mut SharedState,
        out: &mut Vec<u8>,
    ) -> Verdict {
        let mut observed = 0;
        match pending {
            PendingRequest::Write { payload_hash, write, is_retry } => {
                let session_id = self.session.map_or(0, |session| session.id);
                match shared.oracle.check_write(payload_hash, session_id, is_retry, body)? {
                    Some(revision) => observed = revision,
                    // The session has ended, and the results of its other writes are lost.
                    None => (self.session, self.conn.should_close) = (None, true),
                }
                self.record_lease(&write);
            }
            PendingRequest::OpenSession => {
                let reply = Reply::decode(&mut &body[..]).ok_or("a session without a reply")?;
                let id = reply.body.first_chunk().map_or(0, |id| u64::from_le_bytes(*id));
                if !shared.oracle.has_session(id) {
                    return Err(format!("11: session {id} was opened, but is not in the log"));
                }
                self.session = Some(ClientSession { id, last_request: 0 });
            }
            PendingRequest::Read { query, is_linearizable, min_revision } => {
                let (revision, next_key) = shared.oracle.check_read(&query, body)?;
                if revision < min_revision {
                    let (number, consistency) = if is_linearizable { (12, "linearizable") } else { (13, "local") };
                    return Err(format!(
                        "{number}: a {consistency} read returned revision {revision}, but {min_revision} was seen before it was sent"
                    ));
                }
                observed = revision;
                if let (Some(next_key), Query::Range(range)) = (next_key, query) {
                    let mut rest = range.clone();
                    rest.revision = if range.revision == 0 { revision } else { range.revision };
                    let is_descending = range.flags & ops::flag::DESCEND != 0 && range.sort == ops::Sort::Key;
                    *(if is_descending { &mut rest.end } else { &mut rest.key }) = next_key;
                    self.read(now, shared, out, Query::Range(rest), is_linearizable);
                }
            }
            PendingRequest::Watch(mut watch) => {
                let reply = Reply::decode(&mut &body[..]).ok_or("a watch without a reply")?;
                if watch.query.revision == 0 {
                    watch.query.revision = reply.revision;
                }
                watch.next_change = shared.oracle.first_change_at(watch.query.revision);
                self.watches.insert(number, watch);
            }
            PendingRequest::Other => {}
        }
        self.seen_revision = self.seen_revision.max(observed);
        shared.acked_revision = shared.acked_revision.max(observed);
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

impl ProtocolClient for NativeClient {
    fn conn(&mut self) -> &mut ClientConn {
        &mut self.conn
    }

    /// Whether the client has pending requests, writes to retry, or watches to resume. Watches count because the run could
    /// otherwise end just after a disconnect (seed 592).
    fn is_waiting(&self) -> bool {
        let needs_resume = !self.conn.is_ready && !self.watches.is_empty();
        !self.pending.is_empty() || !self.writes_to_retry.is_empty() || needs_resume
    }

    /// Like a real client library, sends retries and watches right after the `Hello` frame.
    fn connect(&mut self, now: Nanos, shared: &mut SharedState) -> Vec<u8> {
        let (mut out, session_id) = (Vec::new(), self.session.map_or(0, |session| session.id));
        (self.conn.is_ready, self.conn.should_close, self.conn.waiting_since) = (false, false, now);
        wire::put_frame(
            &mut out,
            RequestKind::Hello as u8,
            0,
            &Hello { session: session_id, ttl_ms: TTL_MS, last_seen_revision: self.seen_revision }.encode(),
        );
        for (request_id, (payload_hash, write)) in std::mem::take(&mut self.writes_to_retry) {
            shared.stats.retries += 1;
            let pending = PendingRequest::Write { payload_hash, write: write.clone(), is_retry: true };
            self.send(now, &mut out, RequestKind::Write, request_id, &write, pending);
        }
        for watch in std::mem::take(&mut self.watches).into_values() {
            let request_id = self.next_request_id();
            self.send(
                now,
                &mut out,
                RequestKind::Watch,
                request_id,
                &watch.query.encode(),
                PendingRequest::Watch(watch),
            );
        }
        out
    }

    /// Drops all pending requests except watches and the session's writes.
    fn on_disconnect(&mut self, shared: &mut SharedState) {
        (self.conn.is_ready, self.conn.should_close) = (false, true);
        self.input.clear();
        for (request_id, pending) in std::mem::take(&mut self.pending) {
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
                watch.query.revision = watch.query.revision.max(changes[watch.next_change - 1].mod_revision);
            }
        }
    }

    fn next_requests(&mut self, now: Nanos, shared: &mut SharedState, is_active: bool) -> Vec<u8> {
        let mut out = Vec::new();
        if !is_active {
            return out;
        }
        if self.session.is_none() && self.conn.rng.chance(shared.workload.session_chance * 0.2) {
            if !self
                .pending
                .values()
                .any(|pending| matches!(pending, PendingRequest::OpenSession | PendingRequest::Write { .. }))
            {
                let request_id = self.next_request_id();
                let open = OpenSession { window: shared.workload.pipeline_depth as u16, ttl_ms: TTL_MS };
                self.send(
                    now,
                    &mut out,
                    RequestKind::OpenSession,
                    request_id,
                    &open.encode(),
                    PendingRequest::OpenSession,
                );
            }
            return out;
        }
        while self.pending.len() < shared.workload.pipeline_depth {
            self.send_random_request(now, shared, &mut out);
            if self.conn.rng.chance(0.5) {
                break;
            }
        }
        out
    }

    fn receive(&mut self, now: Nanos, bytes: &[u8], shared: &mut SharedState) -> Verdict<Vec<u8>> {
        self.input.extend_from_slice(bytes);
        let (input, mut out) = (std::mem::take(&mut self.input), Vec::new());
        let mut rest = &input[..];
        while !self.conn.should_close
            && let ParseResult::Frame(header, body) = wire::take_frame(&mut rest, u32::MAX)
                .map_err(|error| format!("client {}: {error}", self.conn.client_id))?
        {
            self.on_frame(now, &header, body, shared, &mut out)
                .map_err(|error| format!("{error} (native client {})", self.conn.client_id))?;
        }
        self.input = rest.to_vec();
        Ok(out)
    }

    fn missed_event(&self, shared: &SharedState) -> Option<String> {
        let missed_event = |watch: &Watch| {
            let changes = shared.oracle.model.changes.get(watch.next_change..)?;
            let missed = changes.iter().find(|rec| watch.matches(rec))?;
            Some(format!("the watch of client {} did not receive {}", self.conn.client_id, abbreviate(missed)))
        };
        self.watches.values().find_map(missed_event)
    }
}

impl ModelOracle {
    /// The index of the first change at or after `revision`.
    pub fn first_change_at(&self, revision: u64) -> usize {
        self.model.changes.partition_point(|rec| rec.mod_revision < revision)
    }
}
