//! The state of one connection, and the writing of its responses.

mod dispatch;
mod forward;
mod input;
mod upload;

pub use input::{BODY_MAX, CROSS_SITE};

use std::net::IpAddr;
use std::sync::Arc;

use quorate_base::Nanos;
use quorate_door::watch::UNREAD_MAX;
use quorate_door::{Cx, Numbered, Revoked, Usage};
use quorate_wire::gzip::Press;
use quorate_wire::http1::{Requests, put_close};

use crate::archive::restore::{Restore, UploadHead};
use crate::config::Guard;
use crate::datacenters::Ticket;
use crate::log_tail::LogTail;
use crate::long::LongResponse;
use crate::ops::Finish;
use crate::refusal::Refused;
use crate::reply::{NodeStatus, Reply};
use crate::request::Request;
use crate::waits::Waits;

/// The time allowed for receiving a request. A snapshot upload must make progress in each such period.
const READ_TIMEOUT: Nanos = Nanos(30_000_000_000);

/// How often a slow reader of a shared response is measured again. Its share grows as the other readers finish.
const SHARE_CHECK: Nanos = Nanos(250_000_000);

/// One HTTP connection, which handles its requests in order. Consul's lock sessions are in `sessions`.
pub struct Session {
    pub(crate) from: IpAddr,
    guard: Guard,
    /// The current request has a token of its own, and not the default one.
    has_sent_token: bool,
    requests: Requests,
    pending: Pending,
    /// The connection closes after the current response.
    closes: bool,
    /// An endless response has started.
    streams: bool,
    /// When the first bytes of an incomplete request arrived, or 0.
    since: Nanos,
    /// Set if the request's body is a snapshot that has not been read yet.
    upload: Option<UploadHead>,
}

/// The event that the current request is waiting for.
#[derive(Default)]
enum Pending {
    #[default]
    Nothing,
    /// Waiting for a leader.
    Held(Box<Request>),
    /// Waiting for a read of the catalog, or for the verdict on a membership change.
    State(Box<Request>),
    /// Waiting for a write to be applied.
    Outcome(Box<Request>, Finish),
    /// Waiting for a batch of session renewals.
    Renewal(Box<Request>),
    /// Waiting for the next round of TTL check updates.
    Refresh(Box<Request>),
    /// A blocking query, with its group and deadline.
    Blocked(u32, Nanos),
    /// Writing a long response in parts, as the client reads them.
    LongResponse(Box<LongResponse>),
    /// Sending a shared response, with the number of bytes sent so far.
    Copied(Arc<Vec<u8>>, usize),
    /// Waiting for more bytes of a snapshot.
    Restoring(Box<Restore>),
    /// Waiting for a slice of a snapshot to be applied.
    Staged(Box<Restore>),
    /// Streaming log lines until the client disconnects.
    Lines(Box<LogTail>),
    /// Waiting to send the next part of an endless response.
    Repeat(Box<Request>),
    /// Waiting for another datacenter, with the reply to send if it does not answer.
    Forwarded(Box<(Ticket, Request, Reply)>),
}

impl Session {
    pub fn new(from: IpAddr, guard: Guard) -> Session {
        let (requests, pending) = (Requests::default(), Pending::Nothing);
        let (closes, streams, since, upload) = (false, false, Nanos(0), None);
        Session { from, guard, has_sent_token: false, requests, pending, closes, streams, since, upload }
    }

    /// Whether a blocking query is waiting on this connection.
    pub fn is_blocked(&self) -> bool {
        matches!(self.pending, Pending::Blocked(..))
    }

    pub(crate) fn usage(&self, waits: &Waits) -> Usage {
        let (request, responses) = match &self.pending {
            Pending::Nothing | Pending::Lines(_) | Pending::Blocked(..) => (0, 0),
            Pending::Held(request)
            | Pending::State(request)
            | Pending::Outcome(request, _)
            | Pending::Renewal(request)
            | Pending::Refresh(request)
            | Pending::Repeat(request) => (request.memory(), 0),
            Pending::LongResponse(long) => (long.request.memory(), long.reply.memory()),
            Pending::Copied(response, _) => (0, response.capacity() / Arc::strong_count(response)),
            Pending::Restoring(restore) | Pending::Staged(restore) => {
                (restore.request.memory() + restore.reader.memory(), 0)
            }
            // The call to the other datacenter has a copy of the request.
            Pending::Forwarded(waiting) => (2 * waiting.1.memory(), waiting.2.memory()),
        };
        let parked = self.group().map_or(0, |group| waits.memory(group));
        Usage { requests: request + self.requests.memory(), responses, watches: 0, parked }
    }

    pub(crate) fn holds(&self, pictures: &Revoked) -> bool {
        matches!(&self.pending, Pending::LongResponse(long) if pictures.contains(&long.state))
    }

    fn respond(&mut self, cx: &mut Cx<'_>, request: &Request, reply: &Reply, press: &mut Press) {
        let now = cx.now;
        let (out, standing) = cx.out_and_standing();
        let start = out.len();
        reply.write(request, NodeStatus { standing, now, guard: self.guard }, press, out);
        self.announce_close(out, start);
        self.end(cx);
    }

    pub fn refuse(&mut self, cx: &mut Cx<'_>, refused: &Refused) {
        if self.streams {
            return cx.hang_up("a streaming response failed");
        }
        let start = cx.out().len();
        refused.write(self.guard, cx.out());
        self.announce_close(cx.out(), start);
        self.end(cx);
    }

    /// Adds `Connection: close` to the response at `start` if the connection will close.
    fn announce_close(&self, out: &mut Vec<u8>, start: usize) {
        if self.closes {
            put_close(out, start);
        }
    }

    /// Sends an error and closes the connection.
    pub fn refuse_all(&mut self, cx: &mut Cx<'_>, refused: &Refused) {
        self.closes = true;
        self.refuse(cx, refused);
    }

    /// Ends the request after its whole response has been written.
    fn end(&mut self, cx: &mut Cx<'_>) {
        cx.alarm(Nanos::MAX);
        self.pending = Pending::Nothing;
        if self.closes {
            cx.hang_up("the client requested to close the connection");
        }
    }

    /// Sends as much of a shared response as the output buffer's limit allows.
    fn copy(&mut self, cx: &mut Cx<'_>, response: Arc<Vec<u8>>, from: usize) {
        let end = response.len().min(from + UNREAD_MAX.saturating_sub(cx.out_len()));
        let start = cx.out().len();
        cx.out().extend_from_slice(&response[from..end]);
        if from == 0 {
            self.announce_close(cx.out(), start);
        }
        if end == response.len() {
            return self.end(cx);
        }
        cx.alarm_when_read();
        cx.alarm(cx.now.plus(SHARE_CHECK));
        self.pending = Pending::Copied(response, end);
    }

    /// The id of this connection's snapshot upload, if the catalog holds staged records for it.
    pub fn staged(&self) -> Option<u64> {
        if let Pending::Restoring(restore) | Pending::Staged(restore) = &self.pending {
            restore.staged()
        } else {
            None
        }
    }

    /// The group of this connection's blocking query.
    pub fn group(&self) -> Option<u32> {
        if let Pending::Blocked(group, _) = self.pending { Some(group) } else { None }
    }
}

impl Numbered for Session {
    const DOOR: u32 = 3;
}
