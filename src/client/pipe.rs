//! Many concurrent requests over one connection, which is replaced when it breaks.

use std::collections::BTreeMap;
use std::io;
use std::net::TcpStream;
use std::time::{Duration, Instant};

use quorate_protocol::Open;
use quorate_protocol::ops::{self, History, Op, Query};
use quorate_protocol::reply::{Reply, Status};
use quorate_protocol::wire::{self, Ask, Fault, HEAD, Hello, KIND, REQUEST_MAX, Say};

use super::config::Config;
use super::error::Error;
use super::link::Link;
use super::watch::{Changes, WatchId, Watches};

/// Identifies a request until it is finished.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[must_use]
pub struct Ticket(u64);

/// A finished request with its result.
pub type Finished = (Ticket, Result<Vec<u8>, Error>);

/// A connection with any number of concurrent requests.
pub struct Pipe {
    config: Config,
    link: Option<Link>,
    /// The next server to try.
    server: usize,
    session: Option<Opened>,
    /// The number of the session's next write. It keeps growing in later sessions, so that tickets are unique.
    next: u64,
    /// The last number of a request that is not a write of the session.
    free: u64,
    outstanding: BTreeMap<u64, Sent>,
    done: BTreeMap<u64, Result<Vec<u8>, Error>>,
    pub(super) watches: Watches,
    gone_leases: Vec<u64>,
    connections: u64,
    /// The highest revision that any server has shown. Answers with an older state are not accepted.
    seen: u64,
}

/// The exactly-once session.
struct Opened {
    id: u64,
    window: u64,
    ttl_ms: u32,
}

struct Sent {
    frame: Vec<u8>,
    again: Again,
    /// The caller has given up. The entry stays, since a slot of the session may be reused only when its write is known to have
    /// ended.
    abandoned: bool,
}

/// Whether the request may be sent again on another connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Again {
    Yes,
    /// A write without a session.
    No,
}

/// The first number of requests that are not writes of the session.
const FREE: u64 = REQUEST_MAX / 2;

/// The first pause between two rounds over all servers. It doubles each time, up to the second value.
const PAUSE: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_millis(500);

impl Pipe {
    fn new(config: Config) -> Pipe {
        Pipe {
            config,
            link: None,
            server: 0,
            session: None,
            next: 1,
            free: FREE,
            outstanding: BTreeMap::new(),
            done: BTreeMap::new(),
            watches: Watches::default(),
            gone_leases: Vec::new(),
            connections: 0,
            seen: 0,
        }
    }

    /// Connects, and opens the exactly-once session if the configuration asks for one.
    pub fn connect(config: Config) -> Result<Pipe, Error> {
        let mut pipe = Pipe::new(config);
        let deadline = pipe.deadline();
        pipe.ensure_link(deadline)?;
        pipe.ensure_session()?;
        Ok(pipe)
    }

    /// Starts one command: its operations are carried out together in the log, each with its own revision. `finish` returns their
    /// replies, one after the other.
    pub fn start_write(&mut self, ops: &[Op]) -> Result<Ticket, Error> {
        self.start_write_bytes(&ops::Write { ops: ops.to_vec() }.encode())
    }

    /// The same, with the archive of a `Write`.
    pub fn start_write_bytes(&mut self, archive: &[u8]) -> Result<Ticket, Error> {
        self.ensure_session()?;
        if self.session.is_none() {
            let number = self.free_number();
            return self.start(Ask::Write, number, archive, Again::No);
        }
        self.wait_while(|pipe| pipe.window_is_full() || pipe.is_full())?;
        self.ensure_session()?; // It may have expired during the wait.
        let number = self.next;
        let ticket = self.start(Ask::Write, number, archive, Again::Yes)?;
        self.next = number + 1;
        Ok(ticket)
    }

    /// Starts a query. `local`: the server answers from its own state, which may lag behind.
    pub fn start_query(&mut self, query: &Query, local: bool) -> Result<Ticket, Error> {
        let number = self.free_number();
        let ask = if local { Ask::ReadLocal } else { Ask::Read };
        self.start(ask, number, &query.encode(), Again::Yes)
    }

    /// Tells the leader that the lease's holder is alive. The reply is that to `Query::Lease`.
    pub fn start_keep_alive(&mut self, lease: u64) -> Result<Ticket, Error> {
        let number = self.free_number();
        self.start(Ask::KeepAlive, number, &lease.to_le_bytes(), Again::Yes)
    }

    /// Checks that the connected server is alive, without involving other servers.
    pub fn start_ping(&mut self) -> Result<Ticket, Error> {
        let number = self.free_number();
        self.start(Ask::Ping, number, &[], Again::Yes)
    }

    /// Sends the buffered requests.
    pub fn flush(&mut self) -> Result<(), Error> {
        if let Some(link) = &mut self.link
            && link.flush().is_err()
        {
            self.lose_link();
        }
        let deadline = self.deadline();
        self.ensure_link(deadline)
    }

    /// Waits for the replies of a request: see `quorate_protocol::reply` and `responses`.
    pub fn finish(&mut self, ticket: Ticket) -> Result<Vec<u8>, Error> {
        let deadline = self.deadline();
        loop {
            if let Some(result) = self.done.remove(&ticket.0) {
                return result;
            }
            if !self.outstanding.contains_key(&ticket.0) {
                return Err(Error::Protocol("the ticket was finished before"));
            }
            if Instant::now() >= deadline {
                return Err(self.abandon(ticket));
            }
            self.wait_for_news(deadline)?;
        }
    }

    /// Returns a request that has ended, waiting up to `timeout` for one.
    pub fn finish_any(&mut self, timeout: Duration) -> Result<Option<Finished>, Error> {
        let deadline = Instant::now() + timeout;
        while self.done.is_empty() && Instant::now() < deadline {
            self.wait_for_news(deadline)?;
        }
        Ok(self.done.pop_first().map(|(number, result)| (Ticket(number), result)))
    }

    /// Requests without an answer.
    pub fn outstanding(&self) -> usize {
        self.outstanding.len()
    }

    /// The exactly-once session's id; `None` without one.
    pub fn session(&self) -> Option<u64> {
        self.session.as_ref().map(|session| session.id)
    }

    /// The number of times that the connection was replaced.
    pub fn reconnects(&self) -> u64 {
        self.connections.saturating_sub(1)
    }

    /// Leases that this client kept alive, and of which the leader has since reported the end.
    pub fn take_gone_leases(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.gone_leases)
    }

    /// Watches a range from a revision on; revision 0: from now on. The watch continues after reconnections.
    pub fn watch(&mut self, history: History) -> Result<WatchId, Error> {
        let number = self.free_number();
        let ticket = self.start(Ask::Watch, number, &history.encode(), Again::Yes)?;
        self.watches.open(number, history);
        let result = self.finish(ticket);
        if result.is_err() {
            self.watches.forget(number);
        }
        result.map(|_| WatchId(number))
    }

    /// After this call the watch delivers no more events.
    pub fn cancel_watch(&mut self, watch: WatchId) -> Result<(), Error> {
        if self.watches.is_live(watch.0) {
            let number = self.free_number();
            // The cancellation has no reply of its own. The end of the watch is the answer, and so is a broken connection.
            let ticket = self.start(Ask::CancelWatch, number, &watch.0.to_le_bytes(), Again::No)?;
            self.outstanding.remove(&ticket.0);
            let deadline = self.deadline();
            while self.watches.is_live(watch.0) && Instant::now() < deadline {
                let connections = self.connections;
                self.wait_for_news(deadline)?;
                if self.connections != connections {
                    return self.cancel_watch(watch); // The new connection has opened the watch again.
                }
            }
        }
        self.watches.forget(watch.0);
        Ok(())
    }

    /// The next changes of a watch; `None`: there were none within `timeout`.
    pub fn next_changes(&mut self, watch: WatchId, timeout: Duration) -> Result<Option<Changes>, Error> {
        let deadline = Instant::now() + timeout;
        loop {
            match self.watches.take(watch.0) {
                // The watch ended only because this client did not read. It reads now.
                Some(Err(Error::Door(Fault::WatchTooSlow))) => self.watch_again(watch)?,
                Some(result) => return result.map(Some),
                None => {}
            }
            if Instant::now() >= deadline {
                return Ok(None);
            }
            self.wait_for_news(deadline)?;
        }
    }

    fn watch_again(&mut self, watch: WatchId) -> Result<(), Error> {
        let Some(history) = self.watches.reopen(watch.0) else { return Ok(()) };
        let ticket = self.start(Ask::Watch, watch.0, &history.encode(), Again::Yes)?;
        if let Some(sent) = self.outstanding.get_mut(&ticket.0) {
            sent.abandoned = true;
        }
        Ok(())
    }

    /// Ends the exactly-once session after its pending writes. The server then forgets their results.
    pub fn close_session(&mut self) -> Result<(), Error> {
        self.config.session = None;
        let deadline = self.deadline();
        while self.outstanding.first_key_value().is_some_and(|(oldest, _)| *oldest < FREE) {
            if Instant::now() >= deadline {
                return Err(Error::TimedOut(self.config.timeout));
            }
            self.wait_for_news(deadline)?;
        }
        let Some(session) = self.session.take() else { return Ok(()) };
        let number = self.free_number();
        let ticket = self.start(Ask::CloseSession, number, &session.id.to_le_bytes(), Again::No)?;
        self.finish(ticket).map(|_| ())
    }

    /// Gives up on a request that has timed out.
    pub(super) fn abandon(&mut self, ticket: Ticket) -> Error {
        if let Some(sent) = self.outstanding.get_mut(&ticket.0) {
            sent.abandoned = true;
        }
        self.leave_silent_server();
        Error::TimedOut(self.config.timeout)
    }

    /// Whether a request can start without waiting.
    pub(super) fn has_room(&self) -> bool {
        self.link.is_some() && !self.is_full() && !self.window_is_full()
    }

    pub(super) fn has_output(&self) -> bool {
        self.link.as_ref().is_some_and(Link::has_output)
    }

    pub(super) fn stream(&self) -> Option<&TcpStream> {
        self.link.as_ref().map(Link::stream)
    }

    /// Sends the buffered requests and handles the frames that were already received.
    pub(super) fn pump(&mut self) {
        if self.link.as_mut().is_some_and(|link| link.flush().is_err()) || self.take_frames().is_err() {
            self.lose_link();
        }
    }

    fn is_full(&self) -> bool {
        self.outstanding.len() >= self.config.outstanding
    }

    /// A slot of the session's window is reused only when its last write has ended.
    fn window_is_full(&self) -> bool {
        let oldest = self.outstanding.keys().next();
        self.session
            .as_ref()
            .zip(oldest)
            .is_some_and(|(session, oldest)| oldest + session.window <= self.next)
    }

    fn wait_while(&mut self, blocked: fn(&Pipe) -> bool) -> Result<(), Error> {
        let deadline = self.deadline();
        while blocked(self) {
            if Instant::now() >= deadline {
                self.leave_silent_server();
                return Err(Error::TimedOut(self.config.timeout));
            }
            self.wait_for_news(deadline)?;
        }
        Ok(())
    }

    fn deadline(&self) -> Instant {
        Instant::now() + self.config.timeout
    }

    fn free_number(&mut self) -> u64 {
        self.free += 1;
        self.free
    }

    fn start(&mut self, ask: Ask, number: u64, body: &[u8], again: Again) -> Result<Ticket, Error> {
        let max = self.link.as_ref().map_or(wire::BODY_MAX as usize, |link| link.body_max);
        if body.len() > max {
            return Err(Error::TooLong { length: body.len(), max });
        }
        self.wait_while(Pipe::is_full)?;
        let deadline = self.deadline();
        self.ensure_link(deadline)?;
        let mut frame = Vec::with_capacity(HEAD + body.len());
        wire::put_frame(&mut frame, ask as u8, number, body);
        let result = self.link.as_mut().map_or(Ok(()), |link| link.put(&frame));
        self.outstanding.insert(number, Sent { frame, again, abandoned: false });
        if result.is_err() {
            self.lose_link();
        }
        Ok(Ticket(number))
    }

    fn ensure_session(&mut self) -> Result<(), Error> {
        let (None, Some(wanted)) = (&self.session, self.config.session) else { return Ok(()) };
        let ttl_ms = u32::try_from(wanted.ttl.as_millis()).unwrap_or(u32::MAX);
        let open = Open { window: wanted.window, ttl_ms };
        let deadline = self.deadline();
        loop {
            let number = self.free_number();
            let ticket = self.start(Ask::OpenSession, number, &open.encode(), Again::No)?;
            match self.finish(ticket) {
                Ok(reply) => {
                    let (id, open) = opened(&reply)?;
                    self.session = Some(Opened { id, window: u64::from(open.window), ttl_ms: open.ttl_ms });
                    return Ok(());
                }
                // If the answer was lost, the unused session expires by itself.
                Err(Error::Unknown) if Instant::now() < deadline => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Sends the buffered requests and handles what arrives, on a new connection if necessary.
    pub(super) fn wait_for_news(&mut self, deadline: Instant) -> Result<(), Error> {
        self.ensure_link(deadline)?;
        if self.exchange(deadline).is_err() {
            self.lose_link(); // The caller repeats this until its own deadline.
        }
        Ok(())
    }

    fn exchange(&mut self, deadline: Instant) -> io::Result<()> {
        let Some(link) = &mut self.link else { return Ok(()) };
        link.flush()?;
        if self.take_frames()? > 0 {
            return Ok(());
        }
        if let Some(link) = &mut self.link {
            link.receive(deadline)?;
        }
        self.take_frames().map(|_| ())
    }

    fn take_frames(&mut self) -> io::Result<usize> {
        let mut taken = 0;
        while let Some(link) = &mut self.link
            && let Some((head, body)) = link.next_frame()?
        {
            let body = body.to_vec();
            self.on_frame(&head, body);
            taken += 1;
        }
        Ok(taken)
    }

    fn on_frame(&mut self, head: &wire::Head, body: Vec<u8>) {
        let code = || Error::from_code(body.first_chunk().map_or(u16::MAX, |code| u16::from_le_bytes(*code)));
        match Say::from_byte(head.kind) {
            Some(Say::Reply | Say::Pong) => {
                let mut replies = &body[..];
                while let Some(reply) = Reply::take(&mut replies) {
                    self.seen = self.seen.max(reply.revision);
                }
                self.watches.on_opened(head.request, &body);
                self.on_done(head.request, Ok(body));
            }
            Some(Say::Error) if code() == Error::Door(Fault::Behind) => self.ask_with_quorum(head.request),
            Some(Say::Error) if self.outstanding.contains_key(&head.request) => {
                self.on_done(head.request, Err(code()));
            }
            // The error belongs to a watch that was to be opened again.
            Some(Say::Error) => self.watches.on_ended(head.request, code()),
            Some(Say::Event) => self.seen = self.seen.max(self.watches.on_event(head.request, &body)),
            Some(Say::WatchEnded) => {
                let ended = code();
                self.on_done(head.request, Err(ended.clone())); // If the watch never opened.
                self.watches.on_ended(head.request, ended);
            }
            Some(Say::LeaseGone) => self.gone_leases.extend(wire::number(&body)),
            Some(Say::Welcome) | None => {} // Unexpected here.
        }
    }

    /// The server's own state is older than what another server has shown. So the query is repeated with a quorum check, whose
    /// answer cannot be older.
    fn ask_with_quorum(&mut self, number: u64) {
        let Some(sent) = self.outstanding.get_mut(&number) else { return };
        sent.frame[KIND] = Ask::Read as u8;
        if self.link.as_mut().is_some_and(|link| link.put(&sent.frame).is_err()) {
            self.lose_link();
        }
    }

    fn on_done(&mut self, number: u64, result: Result<Vec<u8>, Error>) {
        let Some(sent) = self.outstanding.remove(&number) else { return };
        let gone = match &result {
            Ok(replies) => {
                matches!(Reply::take(&mut &replies[..]), Some(r) if r.status == Status::SessionGone)
            }
            Err(error) => *error == Error::SessionGone,
        };
        let of_session = number < FREE;
        if gone && of_session && sent.again == Again::Yes {
            self.session = None;
            // The server has forgotten which of the session's other writes it has applied, so a retry could apply one twice.
            self.outstanding.range_mut(..FREE).for_each(|(_, write)| write.again = Again::No);
        }
        if !sent.abandoned {
            let result = if gone && of_session { Err(Error::SessionGone) } else { result };
            self.done.insert(number, result);
        }
    }

    /// A server that has been silent for a whole time-out is frozen or cut off, even if its connection still stands.
    pub(super) fn leave_silent_server(&mut self) {
        if self.link.as_ref().is_some_and(|link| link.heard.elapsed() >= self.config.timeout) {
            self.lose_link();
        }
    }

    fn lose_link(&mut self) {
        self.link = None;
        self.server += 1;
        // Requests that may not be sent again end with an unknown outcome.
        let lost: Vec<u64> =
            self.outstanding.iter().filter(|(_, sent)| sent.again == Again::No).map(|(n, _)| *n).collect();
        for number in lost {
            self.on_done(number, Err(Error::Unknown));
        }
    }

    pub(super) fn ensure_link(&mut self, deadline: Instant) -> Result<(), Error> {
        if self.link.is_some() {
            return Ok(());
        }
        let began = Instant::now();
        let mut pause = PAUSE;
        let mut last = String::from("the list of servers is empty");
        loop {
            for _ in 0..self.config.servers.len() {
                match self.try_server() {
                    Ok(link) => {
                        self.link = Some(link);
                        return Ok(());
                    }
                    Err(error) => {
                        last = error.to_string();
                        self.server += 1;
                    }
                }
            }
            if Instant::now() + pause >= deadline || self.config.servers.is_empty() {
                let waited = began.elapsed();
                return Err(Error::Unreachable { servers: self.config.servers.clone(), waited, last });
            }
            std::thread::sleep(pause);
            pause = (pause * 2).min(PAUSE_MAX);
        }
    }

    /// Connects to a server, and sends all unanswered requests again.
    fn try_server(&mut self) -> io::Result<Link> {
        let server = &self.config.servers[self.server % self.config.servers.len()];
        let (id, ttl_ms) = self.session.as_ref().map_or((0, 0), |session| (session.id, session.ttl_ms));
        let hello = Hello { session: id, ttl_ms, seen: self.seen };
        let tls = self.config.tls.as_ref().map(|tls| &tls.0);
        let mut link = Link::connect(server, tls, hello, self.config.connect_timeout)?;
        self.connections += 1;
        // In the order of their numbers, so a session's writes arrive in their original order.
        for sent in self.outstanding.values() {
            link.put(&sent.frame)?;
        }
        for (number, history) in self.watches.resume() {
            if !self.outstanding.contains_key(&number) {
                let mut frame = Vec::new();
                wire::put_frame(&mut frame, Ask::Watch as u8, number, &history.encode());
                link.put(&frame)?;
            }
        }
        link.flush()?;
        Ok(link)
    }
}

fn opened(mut reply: &[u8]) -> Result<(u64, Open), Error> {
    let strange = Error::Protocol("a session's opening without its id");
    let reply = Reply::take(&mut reply).ok_or(strange.clone())?;
    if reply.status != Status::Ok {
        return Err(Error::Refused(reply.status));
    }
    let (id, open) = reply.body.split_first_chunk::<8>().ok_or(strange.clone())?;
    Ok((u64::from_le_bytes(*id), Open::decode(open).ok_or(strange)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_of_an_expired_session_are_not_resent() {
        let mut pipe = Pipe::new(Config::new(["127.0.0.1:1"]));
        for number in [1, 2] {
            pipe.outstanding.insert(number, Sent { frame: Vec::new(), again: Again::Yes, abandoned: false });
        }
        pipe.on_done(1, Err(Error::SessionGone));
        pipe.lose_link();
        assert_eq!(pipe.done.get(&2), Some(&Err(Error::Unknown)));
    }
}
