//! Pipelines requests over one connection, and reconnects when it breaks.

mod failover;
mod health;
mod hedge;
mod ranges;
mod search;
mod watching;

use std::collections::BTreeMap;
use std::io;
use std::net::TcpStream;
use std::time::{Duration, Instant};

use quorate_frames::OpenSession;
use quorate_frames::found::Found;
use quorate_frames::ops::{self, Op, Query};
use quorate_frames::reply::{Reply, Status};
use quorate_frames::wire::{
    self, ErrorCode, HEADER_BYTES, KIND_OFFSET, REQUEST_MAX, RequestKind, ResponseKind,
};

use self::health::Health;
use self::hedge::Hedge;
use self::search::Search;
use super::config::{Config, deadline_after};
use super::connection::{Connection, PING_ID};
use super::error::Error;
use super::watch::Watches;

/// Identifies a started request until its result has been collected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[must_use]
pub struct RequestId(pub(crate) u64);

/// A finished request with its result.
pub type Completion = (RequestId, Result<Vec<u8>, Error>);

/// A pipelined connection that moves to another server if its own one fails, vanishes or loses its
/// peers.
///
/// It has no background work, so it sends, receives and pings only while one of its methods runs.
pub struct Pipe {
    pub(crate) config: Config,
    conn: Option<Connection>,
    /// The position in `config.servers` of the connected server. Without a connection, the server
    /// to try first, modulo the length.
    pub(crate) server_index: usize,
    /// The search for a server, while there is no connection.
    search: Option<Search>,
    health: Health,
    hedge: Hedge,
    session: Option<ActiveSession>,
    /// The request id for the next write in the exactly-once session. It is not reset for a new
    /// session, so that request ids stay unique.
    next_write_id: u64,
    /// The most recent id given to any request other than a write in the exactly-once session.
    last_sessionless_id: u64,
    pending_requests: BTreeMap<u64, PendingRequest>,
    completed_results: BTreeMap<u64, Result<Vec<u8>, Error>>,
    pub(super) watches: Watches,
    expired_leases: Vec<u64>,
    connect_count: u64,
    /// The highest revision seen in any response. It is sent in the handshake, so that a lagging
    /// server does not return older state than this client has already seen.
    seen_revision: u64,
    /// The id of the read that `finish_ref` waits for. It is cleared when the result is left in the
    /// receive buffer.
    awaited_read: Option<u64>,
    /// The last result of `finish_ref`, unless that result is in the receive buffer.
    lent_result: Vec<u8>,
    /// Empty buffers for small requests.
    spare_buffers: Vec<Vec<u8>>,
}

/// The exactly-once session.
struct ActiveSession {
    id: u64,
    window: u64,
    ttl_ms: u32,
}

struct PendingRequest {
    frame: Vec<u8>,
    flags: u16,
    retry: Retry,
    /// Whether the caller has stopped waiting for the result. The request is still tracked, because
    /// a write occupies a slot in the session's window until it has completed.
    is_abandoned: bool,
}

/// Whether the request may be sent again on another connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Retry {
    Yes,
    /// The request is not idempotent, for example a write outside a session.
    No,
}

/// Writes in the exactly-once session have request ids below this value, and all other requests
/// have ids above it.
const SESSIONLESS_ID_BASE: u64 = REQUEST_MAX / 2;

impl PendingRequest {
    fn needs_quorum(&self) -> bool {
        let kind = RequestKind::from_byte(self.frame[KIND_OFFSET]);
        !matches!(kind, Some(RequestKind::ReadLocal | RequestKind::Watch | RequestKind::Ping))
    }
}

impl Pipe {
    fn new(config: Config) -> Pipe {
        Pipe {
            config,
            conn: None,
            server_index: 0,
            search: None,
            health: Health::new(),
            hedge: Hedge::default(),
            session: None,
            next_write_id: 1,
            last_sessionless_id: SESSIONLESS_ID_BASE,
            pending_requests: BTreeMap::new(),
            completed_results: BTreeMap::new(),
            watches: Watches::default(),
            expired_leases: Vec::new(),
            connect_count: 0,
            seen_revision: 0,
            awaited_read: None,
            lent_result: Vec::new(),
            spare_buffers: Vec::new(),
        }
    }

    /// Connects, and opens the exactly-once session if the configuration asks for one.
    pub fn connect(config: Config) -> Result<Pipe, Error> {
        let mut pipe = Pipe::new(config);
        pipe.ensure_connected(pipe.deadline())?;
        pipe.ensure_session()?;
        Ok(pipe)
    }

    /// Starts a write. The operations form one command in the log, but each operation gets its own
    /// revision. `finish` returns their replies, concatenated in order.
    pub fn start_write(&mut self, ops: &[Op]) -> Result<RequestId, Error> {
        self.start_write_bytes(&ops::Write { ops: ops.to_vec() }.encode())
    }

    /// Like `start_write`, but takes an encoded `Write`.
    pub fn start_write_bytes(&mut self, encoded: &[u8]) -> Result<RequestId, Error> {
        self.ensure_session()?;
        if self.session.is_none() {
            return self.start_sessionless(RequestKind::Write, encoded, Retry::No);
        }
        self.wait_while(|pipe| pipe.is_window_full() || pipe.is_full())?;
        self.ensure_session()?; // The session may have expired during the wait.
        let id = self.next_write_id;
        let request_id = self.start(RequestKind::Write, 0, id, encoded, Retry::Yes)?;
        self.next_write_id = id + 1;
        Ok(request_id)
    }

    /// Starts a query. If `local` is true, the server reads its own state, which may be stale.
    pub fn start_query(&mut self, query: &Query, local: bool) -> Result<RequestId, Error> {
        let kind = if local { RequestKind::ReadLocal } else { RequestKind::Read };
        self.start_sessionless(kind, &query.encode(), Retry::Yes)
    }

    /// Starts a request that renews the lease at the leader. The reply has the same format as that
    /// of `Query::Lease`.
    pub fn start_keep_alive(&mut self, lease: u64) -> Result<RequestId, Error> {
        self.await_capacity()?;
        Ok(self.enqueue_keep_alive(lease))
    }

    /// Like `start_keep_alive`, but waits neither for a connection nor for other requests.
    pub(crate) fn enqueue_keep_alive(&mut self, lease: u64) -> RequestId {
        self.last_sessionless_id += 1;
        let id = self.last_sessionless_id;
        self.enqueue(RequestKind::KeepAlive, wire::CONFIRMED, id, &lease.to_le_bytes(), Retry::Yes)
    }

    /// Starts a ping, which checks that the connected server is alive without involving other
    /// servers.
    pub fn start_ping(&mut self) -> Result<RequestId, Error> {
        self.start_sessionless(RequestKind::Ping, &[], Retry::Yes)
    }

    /// Sends the buffered requests.
    pub fn flush(&mut self) -> Result<(), Error> {
        self.ensure_connected(self.deadline())?;
        if self.conn.as_mut().is_some_and(|conn| conn.flush().is_err()) {
            self.disconnect();
        }
        self.wait_while(|pipe| pipe.conn.as_ref().is_none_or(|conn| conn.is_blocked))
    }

    /// Waits for a request to complete, and returns its encoded replies. `quorate_frames::reply`
    /// describes their format, and the module `responses` has parsers.
    pub fn finish(&mut self, request_id: RequestId) -> Result<Vec<u8>, Error> {
        let deadline = self.deadline();
        loop {
            if let Some(result) = self.completed_results.remove(&request_id.0) {
                return result;
            }
            if !self.pending_requests.contains_key(&request_id.0) {
                return Err(Error::Protocol("the request has already completed"));
            }
            if Instant::now() >= deadline {
                return Err(self.abandon(request_id));
            }
            self.wait_for_events(deadline).inspect_err(|_| _ = self.abandon(request_id))?;
        }
    }

    /// Returns any completed request, waiting up to `timeout` for one.
    pub fn finish_any(&mut self, timeout: Duration) -> Result<Option<Completion>, Error> {
        let deadline = deadline_after(timeout);
        while self.completed_results.is_empty() && Instant::now() < deadline {
            self.wait_for_events(deadline)?;
        }
        Ok(self.completed_results.pop_first().map(|(id, result)| (RequestId(id), result)))
    }

    /// Returns the number of requests that have no response yet.
    pub fn outstanding(&self) -> usize {
        self.pending_requests.len()
    }

    /// Returns the id of the exactly-once session, if one is open.
    pub fn session(&self) -> Option<u64> {
        self.session.as_ref().map(|session| session.id)
    }

    /// The number of times that the pipe has reconnected.
    pub fn reconnects(&self) -> u64 {
        self.connect_count.saturating_sub(1)
    }

    /// Returns the ids of the leases that the server has reported as expired since the last call.
    /// It reports only leases that this client has renewed.
    pub fn take_expired_leases(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.expired_leases)
    }

    /// Waits for pending writes, then closes the exactly-once session. The server discards the
    /// session's stored results.
    pub fn close_session(&mut self) -> Result<(), Error> {
        self.config.session = None;
        let deadline = self.deadline();
        while self
            .pending_requests
            .first_key_value()
            .is_some_and(|(oldest, _)| *oldest < SESSIONLESS_ID_BASE)
        {
            if Instant::now() >= deadline {
                return Err(Error::TimedOut(self.config.timeout));
            }
            self.wait_for_events(deadline)?;
        }
        let Some(session) = self.session.take() else { return Ok(()) };
        let request_id = self.start_sessionless(
            RequestKind::CloseSession,
            &session.id.to_le_bytes(),
            Retry::No,
        )?;
        self.finish(request_id).map(|_| ())
    }

    /// Gives up on a request that has timed out, and returns the error to report for it.
    pub(super) fn abandon(&mut self, request_id: RequestId) -> Error {
        if let Some(pending) = self.pending_requests.get_mut(&request_id.0) {
            pending.is_abandoned = true;
        }
        self.disconnect_if_silent();
        Error::TimedOut(self.config.timeout)
    }

    /// Whether a request can start without waiting.
    pub(super) fn has_capacity(&self) -> bool {
        self.conn.is_some() && !self.is_full() && !self.is_window_full()
    }

    pub(super) fn has_output(&self) -> bool {
        self.conn.as_ref().is_some_and(Connection::has_output)
    }

    pub(super) fn stream(&self) -> Option<&TcpStream> {
        self.conn.as_ref().map(Connection::stream)
    }

    /// Sends the buffered requests and handles the frames that were already received.
    pub(super) fn flush_and_process(&mut self) {
        if self.conn.as_mut().is_some_and(|conn| conn.flush().is_err())
            || self.process_frames().is_err()
        {
            self.disconnect();
        }
    }

    fn is_full(&self) -> bool {
        let is_blocked = self.conn.as_ref().is_some_and(|conn| conn.is_blocked);
        is_blocked || self.pending_requests.len() >= self.config.outstanding_max
    }

    /// Whether the session's window is full, so that the next write must wait. The window spans
    /// `window` consecutive ids, starting at the oldest pending write.
    fn is_window_full(&self) -> bool {
        let oldest_id = self.pending_requests.keys().next();
        self.session
            .as_ref()
            .zip(oldest_id)
            .is_some_and(|(session, oldest_id)| oldest_id + session.window <= self.next_write_id)
    }

    fn wait_while(&mut self, is_blocked: fn(&Pipe) -> bool) -> Result<(), Error> {
        let deadline = self.deadline();
        while is_blocked(self) {
            if Instant::now() >= deadline {
                self.disconnect_if_silent();
                return Err(Error::TimedOut(self.config.timeout));
            }
            self.wait_for_events(deadline)?;
        }
        Ok(())
    }

    fn deadline(&self) -> Instant {
        deadline_after(self.config.timeout)
    }

    fn start_sessionless(
        &mut self,
        kind: RequestKind,
        body: &[u8],
        retry: Retry,
    ) -> Result<RequestId, Error> {
        self.last_sessionless_id += 1;
        self.start(kind, 0, self.last_sessionless_id, body, retry)
    }

    fn start(
        &mut self,
        kind: RequestKind,
        flags: u16,
        id: u64,
        body: &[u8],
        retry: Retry,
    ) -> Result<RequestId, Error> {
        self.check_length(body)?;
        self.await_capacity()?;
        Ok(self.enqueue(kind, flags, id, body, retry))
    }

    fn check_length(&self, body: &[u8]) -> Result<(), Error> {
        let max = self.conn.as_ref().map_or(wire::BODY_MAX as usize, |conn| conn.body_max);
        if body.len() > max { Err(Error::TooLong { length: body.len(), max }) } else { Ok(()) }
    }

    fn await_capacity(&mut self) -> Result<(), Error> {
        self.wait_while(Pipe::is_full)?;
        self.ensure_connected(self.deadline())
    }

    /// Adds a pending request. Without a connection, it is sent on the next one.
    fn enqueue(
        &mut self,
        kind: RequestKind,
        flags: u16,
        id: u64,
        body: &[u8],
        retry: Retry,
    ) -> RequestId {
        let mut frame = self.spare_buffers.pop().unwrap_or_default();
        frame.reserve(HEADER_BYTES + body.len());
        wire::put_flagged_frame(&mut frame, kind as u8, flags, id, body);
        let result = self.conn.as_mut().map_or(Ok(()), |conn| conn.write_frame(&frame));
        self.pending_requests
            .insert(id, PendingRequest { frame, flags, retry, is_abandoned: false });
        if result.is_err() {
            self.disconnect();
        }
        RequestId(id)
    }

    fn ensure_session(&mut self) -> Result<(), Error> {
        let (None, Some(session_config)) = (&self.session, self.config.session) else {
            return Ok(());
        };
        let ttl_ms = u32::try_from(session_config.ttl.as_millis()).unwrap_or(u32::MAX);
        let params = OpenSession { window: session_config.window, ttl_ms };
        let deadline = self.deadline();
        loop {
            let request_id =
                self.start_sessionless(RequestKind::OpenSession, &params.encode(), Retry::No)?;
            match self.finish(request_id) {
                Ok(reply) => {
                    let (session_id, params) = parse_session_reply(&reply)?;
                    self.session = Some(ActiveSession {
                        id: session_id,
                        window: u64::from(params.window),
                        ttl_ms: params.ttl_ms,
                    });
                    return Ok(());
                }
                // The response was lost, so retry. If the lost request did open a session, that
                // session expires unused.
                Err(Error::Unknown) if Instant::now() < deadline => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Reconnects if necessary, sends the buffered requests and handles incoming frames. It may
    /// return before anything has happened.
    pub(super) fn wait_for_events(&mut self, deadline: Instant) -> Result<(), Error> {
        if !self.reconnect(deadline)? {
            return Ok(());
        }
        self.check_health();
        if self.exchange(deadline.min(self.next_check_at())).is_err() {
            // The caller retries until its deadline, and the next call reconnects.
            self.disconnect();
        }
        Ok(())
    }

    fn exchange(&mut self, deadline: Instant) -> io::Result<()> {
        let Some(conn) = &mut self.conn else { return Ok(()) };
        let was_blocked = conn.is_blocked;
        conn.flush()?;
        // The caller may be waiting to send, and not for a response.
        let deadline = if was_blocked || conn.is_blocked { Instant::now() } else { deadline };

        if self.process_frames()? > 0 {
            return Ok(());
        }
        if let Some(conn) = &mut self.conn {
            conn.receive(deadline)?;
        }
        self.process_frames().map(|_| ())
    }

    fn process_frames(&mut self) -> io::Result<usize> {
        let mut count = 0;
        while let Some(conn) = &mut self.conn
            && let Some((header, body)) = conn.next_frame()?
        {
            count += 1;
            let is_result = header.kind == ResponseKind::Reply as u8
                || header.kind == ResponseKind::Found as u8;
            if header.request_id == PING_ID {
                let reply =
                    Reply::decode(&mut &body[..]).filter(|_| header.flags & wire::PROGRESS != 0);
                let progress =
                    reply.filter(|reply| reply.status == Status::Ok).map(|reply| reply.revision);
                self.on_ping_response(is_result, progress);
                continue;
            }

            if is_result
                && self
                    .pending_requests
                    .get(&header.request_id)
                    .is_some_and(PendingRequest::needs_quorum)
            {
                self.health.on_quorum();
            }
            if header.kind == ResponseKind::Found as u8 {
                self.seen_revision =
                    self.seen_revision.max(Found::peek_revision(body).unwrap_or(0));
                if self.awaited_read.take_if(|id| *id == header.request_id).is_some() {
                    // `finish_ref` lends this frame from the receive buffer, so it must remain the
                    // last one.
                    self.complete(header.request_id, Ok(Vec::new()));
                    break;
                }
            }

            let body = body.to_vec();
            self.on_frame(&header, body);
        }
        Ok(count)
    }

    fn on_frame(&mut self, header: &wire::Header, body: Vec<u8>) {
        let decode_error = || {
            Error::from_code(body.first_chunk().map_or(u16::MAX, |code| u16::from_le_bytes(*code)))
        };
        match ResponseKind::from_byte(header.kind) {
            // The confirmation of a watch names the revision at which it starts, which may not
            // exist yet.
            Some(ResponseKind::Reply) if self.watches.on_opened(header.request_id, &body) => {
                self.complete(header.request_id, Ok(body))
            }
            Some(ResponseKind::Reply | ResponseKind::Pong) => {
                let mut replies = &body[..];
                while let Some(reply) = Reply::decode(&mut replies) {
                    self.seen_revision = self.seen_revision.max(reply.revision);
                }
                self.complete(header.request_id, self.convert_reply(header.request_id, body));
            }
            Some(ResponseKind::Found) => self.complete(header.request_id, Ok(body)),
            Some(ResponseKind::Error) if decode_error() == Error::Door(ErrorCode::ServerBehind) => {
                self.retry_with_quorum(header.request_id)
            }
            Some(ResponseKind::Error) if self.pending_requests.contains_key(&header.request_id) => {
                self.complete(header.request_id, Err(decode_error()));
            }
            // An error without a pending request means that a watch could not be resumed after a
            // reconnect.
            Some(ResponseKind::Error) => self.watches.on_ended(header.request_id, decode_error()),
            Some(ResponseKind::Event) => {
                self.seen_revision =
                    self.seen_revision.max(self.watches.on_event(header.request_id, &body))
            }
            Some(ResponseKind::WatchEnded) => {
                let error = decode_error();
                // Fail the watch request if it is still pending.
                self.complete(header.request_id, Err(error.clone()));
                self.watches.on_ended(header.request_id, error);
            }
            Some(ResponseKind::LeaseExpired) => self.expired_leases.extend(wire::decode_u64(&body)),
            // Ignore a second welcome and unknown kinds of frames.
            Some(ResponseKind::Welcome) | None => {}
        }
    }

    /// Resends a local read as a linearizable read. This is necessary when the server's state is
    /// older than a revision that this client has already seen.
    fn retry_with_quorum(&mut self, id: u64) {
        let Some(pending) = self.pending_requests.get_mut(&id) else { return };
        pending.frame[KIND_OFFSET] = RequestKind::Read as u8;
        if self.conn.as_mut().is_some_and(|conn| conn.write_frame(&pending.frame).is_err()) {
            self.disconnect();
        }
    }

    fn complete(&mut self, id: u64, result: Result<Vec<u8>, Error>) {
        let Some(pending) = self.pending_requests.remove(&id) else { return };
        self.hedge.reset();

        let is_expired = match &result {
            Ok(bytes) => Reply::decode(&mut &bytes[..])
                .is_some_and(|reply| reply.status == Status::SessionExpired),
            Err(error) => *error == Error::SessionExpired,
        };
        let is_session_write = id < SESSIONLESS_ID_BASE;
        if is_expired && is_session_write && pending.retry == Retry::Yes {
            self.session = None;
            // The server has forgotten which of the session's other writes it has applied, so
            // resending one of them could apply it twice.
            self.pending_requests
                .range_mut(..SESSIONLESS_ID_BASE)
                .for_each(|(_, write)| write.retry = Retry::No);
        }
        if !pending.is_abandoned {
            let result =
                if is_expired && is_session_write { Err(Error::SessionExpired) } else { result };
            self.completed_results.insert(id, result);
        }
        self.recycle(pending.frame);
    }
}

fn parse_session_reply(mut reply: &[u8]) -> Result<(u64, OpenSession), Error> {
    let malformed_error = Error::Protocol("the response lacks the session id");
    let reply = Reply::decode(&mut reply).ok_or(malformed_error.clone())?;
    if reply.status != Status::Ok {
        return Err(Error::Rejected(reply.status));
    }
    let (id, params) = reply.body.split_first_chunk::<8>().ok_or(malformed_error.clone())?;
    Ok((u64::from_le_bytes(*id), OpenSession::decode(params).ok_or(malformed_error)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_of_an_expired_session_are_not_resent() {
        let mut pipe = Pipe::new(Config::new(["127.0.0.1:1"]));
        for id in [1, 2] {
            pipe.pending_requests.insert(
                id,
                PendingRequest {
                    frame: Vec::new(),
                    flags: 0,
                    retry: Retry::Yes,
                    is_abandoned: false,
                },
            );
        }
        pipe.complete(1, Err(Error::SessionExpired));
        pipe.disconnect();
        assert_eq!(pipe.completed_results.get(&2), Some(&Err(Error::Unknown)));
    }
}
