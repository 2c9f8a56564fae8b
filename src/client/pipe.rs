//! Pipelines requests over one connection, and reconnects when it breaks.

mod ranges;

use std::collections::BTreeMap;
use std::io;
use std::net::TcpStream;
use std::time::{Duration, Instant};

use quorate_protocol::OpenSession;
use quorate_protocol::found::Found;
use quorate_protocol::ops::{self, HistoryQuery, Op, Query};
use quorate_protocol::reply::{Reply, Status};
use quorate_protocol::wire::{
    self, ErrorCode, HEADER_BYTES, Hello, KIND_OFFSET, REQUEST_MAX, RequestKind, ResponseKind,
};

use super::config::Config;
use super::connection::Connection;
use super::error::Error;
use super::watch::{Changes, WatchId, Watches};

/// Identifies a started request until its result has been collected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[must_use]
pub struct RequestId(u64);

/// A finished request with its result.
pub type Completion = (RequestId, Result<Vec<u8>, Error>);

/// A pipelined connection that reconnects automatically.
pub struct Pipe {
    pub(crate) config: Config,
    conn: Option<Connection>,
    /// Selects the current server: it is `config.servers[server_index % config.servers.len()]`. Each failure increments it.
    server_index: usize,
    session: Option<ActiveSession>,
    /// The request id for the next write in the exactly-once session. It is not reset for a new session, so that request ids stay
    /// unique.
    next_write_id: u64,
    /// The most recent id given to any request other than a write in the exactly-once session.
    last_sessionless_id: u64,
    pending_requests: BTreeMap<u64, PendingRequest>,
    completed_results: BTreeMap<u64, Result<Vec<u8>, Error>>,
    pub(super) watches: Watches,
    expired_leases: Vec<u64>,
    connect_count: u64,
    /// The highest revision seen in any response. It is sent in the handshake, so that a lagging server does not return older
    /// state than this client has already seen.
    seen_revision: u64,
    /// The id of the read that `finish_ref` waits for. It is cleared when the result is left in the receive buffer.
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
    /// Whether the caller has stopped waiting for the result. The request is still tracked, because a write occupies a slot in
    /// the session's window until it has completed.
    is_abandoned: bool,
}

/// Whether the request may be sent again on another connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Retry {
    Yes,
    /// The request is not idempotent, for example a write outside a session.
    No,
}

/// Writes in the exactly-once session have request ids below this value, and all other requests have ids above it.
const SESSIONLESS_ID_BASE: u64 = REQUEST_MAX / 2;

/// The initial delay between two passes over the server list. It doubles each time, up to `BACKOFF_MAX`.
const BACKOFF_MIN: Duration = Duration::from_millis(5);
const BACKOFF_MAX: Duration = Duration::from_millis(500);

impl Pipe {
    fn new(config: Config) -> Pipe {
        Pipe {
            config,
            conn: None,
            server_index: 0,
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

    /// Starts a write. The operations form one command in the log, but each operation gets its own revision. `finish` returns
    /// their replies, concatenated in order.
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

    /// Starts a request that renews the lease at the leader. The reply has the same format as that of `Query::Lease`.
    pub fn start_keep_alive(&mut self, lease: u64) -> Result<RequestId, Error> {
        self.start_sessionless(RequestKind::KeepAlive, &lease.to_le_bytes(), Retry::Yes)
    }

    /// Starts a ping, which checks that the connected server is alive without involving other servers.
    pub fn start_ping(&mut self) -> Result<RequestId, Error> {
        self.start_sessionless(RequestKind::Ping, &[], Retry::Yes)
    }

    /// Sends the buffered requests.
    pub fn flush(&mut self) -> Result<(), Error> {
        if self.conn.as_mut().is_some_and(|conn| conn.flush().is_err()) {
            self.disconnect();
        }
        self.ensure_connected(self.deadline())
    }

    /// Waits for a request to complete, and returns its encoded replies. `quorate_protocol::reply` describes their format, and
    /// the module `responses` has parsers.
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
            self.wait_for_events(deadline)?;
        }
    }

    /// Returns any completed request, waiting up to `timeout` for one.
    pub fn finish_any(&mut self, timeout: Duration) -> Result<Option<Completion>, Error> {
        let deadline = Instant::now() + timeout;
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

    /// Returns the ids of the leases that the server has reported as expired since the last call. It reports only leases that
    /// this client has renewed.
    pub fn take_expired_leases(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.expired_leases)
    }

    /// Watches a key range, starting at the revision in `query`. If that revision is 0, only future changes are reported. The
    /// watch resumes after a reconnect.
    pub fn watch(&mut self, query: HistoryQuery) -> Result<WatchId, Error> {
        let request_id = self.start_sessionless(RequestKind::Watch, &query.encode(), Retry::Yes)?;
        let RequestId(id) = request_id;
        self.watches.open(id, query);
        let result = self.finish(request_id);
        if result.is_err() {
            self.watches.remove(id);
        }
        result.map(|_| WatchId(id))
    }

    /// Cancels a watch. After this call it delivers no more events.
    pub fn cancel_watch(&mut self, watch: WatchId) -> Result<(), Error> {
        if self.watches.is_live(watch.0) {
            // A cancellation has no reply of its own. The server confirms it by ending the watch.
            let request_id = self.start_sessionless(RequestKind::CancelWatch, &watch.0.to_le_bytes(), Retry::No)?;
            self.pending_requests.remove(&request_id.0);
            let deadline = self.deadline();
            while self.watches.is_live(watch.0) && Instant::now() < deadline {
                let connect_count = self.connect_count;
                self.wait_for_events(deadline)?;
                if self.connect_count != connect_count {
                    return self.cancel_watch(watch); // The new connection has opened the watch again.
                }
            }
        }
        self.watches.remove(watch.0);
        Ok(())
    }

    /// Returns the next changes of a watch, or `None` if none arrive within `timeout`.
    pub fn next_changes(&mut self, watch: WatchId, timeout: Duration) -> Result<Option<Changes>, Error> {
        let deadline = Instant::now() + timeout;
        loop {
            match self.watches.take(watch.0) {
                // The server ended the watch because this client read too slowly. All buffered changes have now been consumed, so
                // reopen the watch.
                Some(Err(Error::Door(ErrorCode::WatchTooSlow))) => self.reopen_watch(watch)?,
                Some(result) => return result.map(Some),
                None => {}
            }
            if Instant::now() >= deadline {
                return Ok(None);
            }
            self.wait_for_events(deadline)?;
        }
    }

    fn reopen_watch(&mut self, watch: WatchId) -> Result<(), Error> {
        let Some(query) = self.watches.reopen(watch.0) else { return Ok(()) };
        let request_id = self.start(RequestKind::Watch, 0, watch.0, &query.encode(), Retry::Yes)?;
        if let Some(pending) = self.pending_requests.get_mut(&request_id.0) {
            pending.is_abandoned = true;
        }
        Ok(())
    }

    /// Waits for pending writes, then closes the exactly-once session. The server discards the session's stored results.
    pub fn close_session(&mut self) -> Result<(), Error> {
        self.config.session = None;
        let deadline = self.deadline();
        while self.pending_requests.first_key_value().is_some_and(|(oldest, _)| *oldest < SESSIONLESS_ID_BASE) {
            if Instant::now() >= deadline {
                return Err(Error::TimedOut(self.config.timeout));
            }
            self.wait_for_events(deadline)?;
        }
        let Some(session) = self.session.take() else { return Ok(()) };
        let request_id = self.start_sessionless(RequestKind::CloseSession, &session.id.to_le_bytes(), Retry::No)?;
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
        if self.conn.as_mut().is_some_and(|conn| conn.flush().is_err()) || self.process_frames().is_err() {
            self.disconnect();
        }
    }

    fn is_full(&self) -> bool {
        self.pending_requests.len() >= self.config.outstanding_max
    }

    /// Whether the session's window is full, so that the next write must wait. The window spans `window` consecutive ids,
    /// starting at the oldest pending write.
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
        Instant::now() + self.config.timeout
    }

    fn start_sessionless(&mut self, kind: RequestKind, body: &[u8], retry: Retry) -> Result<RequestId, Error> {
        self.last_sessionless_id += 1;
        self.start(kind, 0, self.last_sessionless_id, body, retry)
    }

    fn start(&mut self, kind: RequestKind, flags: u16, id: u64, body: &[u8], retry: Retry) -> Result<RequestId, Error> {
        let body_max = self.conn.as_ref().map_or(wire::BODY_MAX as usize, |conn| conn.body_max);
        if body.len() > body_max {
            return Err(Error::TooLong { length: body.len(), max: body_max });
        }
        self.wait_while(Pipe::is_full)?;
        self.ensure_connected(self.deadline())?;
        let mut frame = self.spare_buffers.pop().unwrap_or_default();
        frame.reserve(HEADER_BYTES + body.len());
        wire::put_flagged_frame(&mut frame, kind as u8, flags, id, body);
        let result = self.conn.as_mut().map_or(Ok(()), |conn| conn.write_frame(&frame));
        self.pending_requests.insert(id, PendingRequest { frame, flags, retry, is_abandoned: false });
        if result.is_err() {
            self.disconnect();
        }
        Ok(RequestId(id))
    }

    fn ensure_session(&mut self) -> Result<(), Error> {
        let (None, Some(session_config)) = (&self.session, self.config.session) else { return Ok(()) };
        let ttl_ms = u32::try_from(session_config.ttl.as_millis()).unwrap_or(u32::MAX);
        let params = OpenSession { window: session_config.window, ttl_ms };
        let deadline = self.deadline();
        loop {
            let request_id = self.start_sessionless(RequestKind::OpenSession, &params.encode(), Retry::No)?;
            match self.finish(request_id) {
                Ok(reply) => {
                    let (session_id, params) = parse_session_reply(&reply)?;
                    self.session =
                        Some(ActiveSession { id: session_id, window: u64::from(params.window), ttl_ms: params.ttl_ms });
                    return Ok(());
                }
                // The response was lost, so retry. If the lost request did open a session, that session expires unused.
                Err(Error::Unknown) if Instant::now() < deadline => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Reconnects if necessary, sends the buffered requests and handles incoming frames.
    pub(super) fn wait_for_events(&mut self, deadline: Instant) -> Result<(), Error> {
        self.ensure_connected(deadline)?;
        if self.exchange(deadline).is_err() {
            self.disconnect(); // The caller retries until its deadline, and the next call reconnects.
        }
        Ok(())
    }

    fn exchange(&mut self, deadline: Instant) -> io::Result<()> {
        let Some(conn) = &mut self.conn else { return Ok(()) };
        conn.flush()?;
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
            if header.kind == ResponseKind::Found as u8 {
                self.seen_revision = self.seen_revision.max(Found::peek_revision(body).unwrap_or(0));
                if self.awaited_read.take_if(|id| *id == header.request_id).is_some() {
                    // `finish_ref` lends this frame from the receive buffer, so it must remain the last one.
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
        let decode_error = || Error::from_code(body.first_chunk().map_or(u16::MAX, |code| u16::from_le_bytes(*code)));
        match ResponseKind::from_byte(header.kind) {
            Some(ResponseKind::Reply | ResponseKind::Pong) => {
                let mut replies = &body[..];
                while let Some(reply) = Reply::decode(&mut replies) {
                    self.seen_revision = self.seen_revision.max(reply.revision);
                }
                self.watches.on_opened(header.request_id, &body);
                self.complete(header.request_id, self.convert_reply(header.request_id, body));
            }
            Some(ResponseKind::Found) => self.complete(header.request_id, Ok(body)),
            Some(ResponseKind::Error) if decode_error() == Error::Door(ErrorCode::ServerBehind) => {
                self.retry_with_quorum(header.request_id)
            }
            Some(ResponseKind::Error) if self.pending_requests.contains_key(&header.request_id) => {
                self.complete(header.request_id, Err(decode_error()));
            }
            // An error without a pending request means that a watch could not be resumed after a reconnect.
            Some(ResponseKind::Error) => self.watches.on_ended(header.request_id, decode_error()),
            Some(ResponseKind::Event) => {
                self.seen_revision = self.seen_revision.max(self.watches.on_event(header.request_id, &body))
            }
            Some(ResponseKind::WatchEnded) => {
                let error = decode_error();
                self.complete(header.request_id, Err(error.clone())); // Fail the watch request if it is still pending.
                self.watches.on_ended(header.request_id, error);
            }
            Some(ResponseKind::LeaseExpired) => self.expired_leases.extend(wire::decode_u64(&body)),
            Some(ResponseKind::Welcome) | None => {} // Ignore a second welcome and unknown kinds of frames.
        }
    }

    /// Resends a local read as a linearizable read. This is necessary when the server's state is older than a revision that this
    /// client has already seen.
    fn retry_with_quorum(&mut self, id: u64) {
        let Some(pending) = self.pending_requests.get_mut(&id) else { return };
        pending.frame[KIND_OFFSET] = RequestKind::Read as u8;
        if self.conn.as_mut().is_some_and(|conn| conn.write_frame(&pending.frame).is_err()) {
            self.disconnect();
        }
    }

    fn complete(&mut self, id: u64, result: Result<Vec<u8>, Error>) {
        let Some(pending) = self.pending_requests.remove(&id) else { return };
        let is_expired = match &result {
            Ok(bytes) => Reply::decode(&mut &bytes[..]).is_some_and(|reply| reply.status == Status::SessionExpired),
            Err(error) => *error == Error::SessionExpired,
        };
        let is_session_write = id < SESSIONLESS_ID_BASE;
        if is_expired && is_session_write && pending.retry == Retry::Yes {
            self.session = None;
            // The server has forgotten which of the session's other writes it has applied, so resending one of them could apply
            // it twice.
            self.pending_requests.range_mut(..SESSIONLESS_ID_BASE).for_each(|(_, write)| write.retry = Retry::No);
        }
        if !pending.is_abandoned {
            let result = if is_expired && is_session_write { Err(Error::SessionExpired) } else { result };
            self.completed_results.insert(id, result);
        }
        self.recycle(pending.frame);
    }

    /// Disconnects if the server has sent nothing for a full timeout. Such a server is hung or partitioned, even if the
    /// connection is still open.
    pub(super) fn disconnect_if_silent(&mut self) {
        if self.conn.as_ref().is_some_and(|conn| conn.last_received.elapsed() >= self.config.timeout) {
            self.disconnect();
        }
    }

    fn disconnect(&mut self) {
        self.conn = None;
        self.server_index += 1;
        // Fail the requests that are not safe to resend. Their outcome is unknown.
        let lost_ids: Vec<u64> =
            self.pending_requests.iter().filter(|(_, pending)| pending.retry == Retry::No).map(|(n, _)| *n).collect();
        for id in lost_ids {
            self.complete(id, Err(Error::Unknown));
        }
    }

    pub(super) fn ensure_connected(&mut self, deadline: Instant) -> Result<(), Error> {
        if self.conn.is_some() {
            return Ok(());
        }
        let started_at = Instant::now();
        let mut backoff = BACKOFF_MIN;
        let mut last_error = String::from("the list of servers is empty");
        loop {
            for _ in 0..self.config.servers.len() {
                match self.try_server() {
                    Ok(conn) => {
                        self.conn = Some(conn);
                        return Ok(());
                    }
                    Err(error) => {
                        last_error = error.to_string();
                        self.server_index += 1;
                    }
                }
            }
            if Instant::now() + backoff >= deadline || self.config.servers.is_empty() {
                let waited = started_at.elapsed();
                return Err(Error::Unreachable { servers: self.config.servers.clone(), waited, last_error });
            }
            std::thread::sleep(backoff);
            backoff = (backoff * 2).min(BACKOFF_MAX);
        }
    }

    /// Connects to the current server, resends all pending requests and resumes the watches.
    fn try_server(&mut self) -> io::Result<Connection> {
        let server = &self.config.servers[self.server_index % self.config.servers.len()];
        let (session_id, ttl_ms) = self.session.as_ref().map_or((0, 0), |session| (session.id, session.ttl_ms));
        let hello = Hello { session: session_id, ttl_ms, last_seen_revision: self.seen_revision };
        let tls = self.config.tls.as_ref().map(|tls| &tls.0);
        let mut conn = Connection::connect(server, tls, hello, self.config.connect_timeout)?;
        conn.stall_timeout = self.config.timeout;
        conn.busy_poll = self.config.busy_poll;
        self.connect_count += 1;
        // Resend in id order, so that a session's writes arrive in their original order.
        for pending in self.pending_requests.values() {
            conn.write_frame(&pending.frame)?;
        }
        for (id, query) in self.watches.resume() {
            if !self.pending_requests.contains_key(&id) {
                let mut frame = Vec::new();
                wire::put_frame(&mut frame, RequestKind::Watch as u8, id, &query.encode());
                conn.write_frame(&frame)?;
            }
        }
        conn.flush()?;
        Ok(conn)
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
            pipe.pending_requests
                .insert(id, PendingRequest { frame: Vec::new(), flags: 0, retry: Retry::Yes, is_abandoned: false });
        }
        pipe.complete(1, Err(Error::SessionExpired));
        pipe.disconnect();
        assert_eq!(pipe.completed_results.get(&2), Some(&Err(Error::Unknown)));
    }
}
