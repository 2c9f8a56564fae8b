//! The state of one connection, and the writing of its responses.

mod admission;
mod dispatch;
mod forward;
mod input;
mod jobs;
mod upload;

use std::net::IpAddr;
use std::sync::Arc;

pub use input::{BODY_MAX, CROSS_SITE_ERROR};
use quorate_api::door::{Cx, RevokedViews, UNSENT_BYTES_MAX, Usage};
use quorate_base::Nanos;
use quorate_codecs::gzip::Compressor;
use quorate_codecs::http1::{RequestReader, insert_close_header};

use crate::door::archive::restore::{Restore, UploadHead};
use crate::door::blocking_queries::BlockingQueries;
use crate::door::config::AclMode;
use crate::door::datacenters::CallHandle;
use crate::door::error::ApiError;
use crate::door::log_tail::LogTail;
use crate::door::long_response::LongResponse;
use crate::door::ops::RespondFn;
use crate::door::reply::{NodeStatus, Reply};
use crate::door::request::Request;

/// The time allowed for receiving a request. A snapshot upload may take longer, but must make
/// progress in each period of this length.
const READ_TIMEOUT: Nanos = Nanos(30_000_000_000);

/// The interval at which the edge recomputes the memory use of a client that is slow to read a
/// shared response. The response's memory is divided among its readers, so that client's share
/// grows as the others finish.
const SHARE_CHECK_INTERVAL: Nanos = Nanos(250_000_000);

/// One HTTP connection, which handles its requests in order. This type is unrelated to Consul's
/// lock sessions, which are in the module `sessions`.
pub struct Session {
    pub(crate) remote_ip: IpAddr,
    acl_mode: AclMode,
    /// Whether the client has sent a token with the current request. The default token does not
    /// count.
    has_sent_token: bool,
    request_reader: RequestReader,
    pending: Pending,
    /// Whether the connection closes after the current response.
    should_close: bool,
    /// Whether a streaming response has started.
    is_streaming: bool,
    /// The position in the server's log, if the response streams that log.
    log_tail: Option<LogTail>,
    /// When the first bytes of the incomplete request arrived, or 0 if no request is incomplete.
    request_started_at: Nanos,
    /// Set if the request's body is a snapshot that has not been read yet.
    upload: Option<UploadHead>,
}

/// The event that the current request is waiting for.
#[derive(Default)]
enum Pending {
    #[default]
    Idle,
    /// Waiting for a leader.
    Leader(Box<Request>),
    /// Waiting for the connection's fair share.
    Delayed(Box<admission::Delayed>),
    /// Waiting for a read of the catalog, or for the outcome of a membership change.
    State(Box<Request>),
    /// Waiting for a write to be applied.
    Outcome(Box<Request>, RespondFn),
    /// Waiting for a batch of session renewals.
    Renewal(Box<Request>),
    /// Waiting for the next round in which the edge sends timer resets of TTL checks. See
    /// `RefreshBatcher`.
    Refresh(Box<Request>),
    /// Waiting as a blocking query. The fields are the id of its group in `BlockingQueries`, and
    /// its deadline.
    Blocked(u32, Nanos),
    /// Writing a long response in parts, as the client reads them.
    LongResponse(Box<LongResponse>),
    /// Sending an encoded response that other connections may share. The number counts the bytes
    /// sent so far.
    SharedResponse(Arc<Vec<u8>>, usize),
    /// Waiting for more bytes of a snapshot.
    Restoring(Box<Restore>),
    /// Waiting for a command with records of an uploaded snapshot to be applied.
    Staged(Box<Restore>),
    /// Waiting for a worker. The flag says whether the response's headers have been sent.
    Worker(bool),
    /// Waiting for a worker to read a part of an upload, with the result of `staging_id`.
    Importing(Option<u64>),
    /// Waiting to send the next part of a streaming response.
    Repeat(Box<Request>),
    /// Waiting for a remote datacenter.
    Forwarded(Box<Forwarded>),
}

/// A request that waits for a call to another datacenter.
struct Forwarded {
    handle: CallHandle,
    request: Request,
    /// The reply to send if the call yields no response.
    fallback: Reply,
}

impl Session {
    pub fn new(remote_ip: IpAddr, acl_mode: AclMode) -> Session {
        Session {
            remote_ip,
            acl_mode,
            has_sent_token: false,
            request_reader: RequestReader::default(),
            pending: Pending::Idle,
            should_close: false,
            is_streaming: false,
            log_tail: None,
            request_started_at: Nanos(0),
            upload: None,
        }
    }

    pub(crate) fn usage(&self, blocking_queries: &BlockingQueries) -> Usage {
        let (request_bytes, responses) = match &self.pending {
            // The queue of the workers counts the memory of a job.
            Pending::Idle | Pending::Blocked(..) | Pending::Worker(_) | Pending::Importing(_) => {
                (0, 0)
            }
            Pending::Leader(request)
            | Pending::State(request)
            | Pending::Outcome(request, _)
            | Pending::Renewal(request)
            | Pending::Refresh(request)
            | Pending::Repeat(request) => (request.memory_bytes(), 0),
            Pending::Delayed(delayed) => (delayed.memory_bytes(), 0),
            Pending::LongResponse(long_response) => {
                (long_response.request.memory_bytes(), long_response.reply.memory_bytes())
            }
            Pending::SharedResponse(response, _) => {
                (0, response.capacity() / Arc::strong_count(response))
            }
            Pending::Restoring(restore) | Pending::Staged(restore) => (restore.memory_bytes(), 0),
            // Count the request twice, because the call to the other datacenter holds a copy of it.
            Pending::Forwarded(forwarded) => {
                (2 * forwarded.request.memory_bytes(), forwarded.fallback.memory_bytes())
            }
        };

        let blocking_queries = self.group().map_or(0, |group| blocking_queries.memory_bytes(group));
        Usage {
            requests: request_bytes + self.request_reader.memory_bytes(),
            responses,
            watches: 0,
            blocking_queries,
        }
    }

    pub(crate) fn holds_revoked_view(&self, revoked: &RevokedViews) -> bool {
        match &self.pending {
            Pending::LongResponse(response) => {
                response.state.as_ref().is_some_and(|state| revoked.contains(state))
            }
            Pending::Delayed(delayed) => delayed.holds_revoked_view(revoked),
            _ => false,
        }
    }

    fn respond(
        &mut self,
        cx: &mut Cx<'_>,
        request: &Request,
        reply: &Reply,
        compressor: &mut Compressor,
    ) {
        let now = cx.now;
        let meter = cx.meter();
        let (out, cluster_view) = cx.out_and_cluster_view();
        let start = out.len();
        reply.write(
            request,
            NodeStatus { cluster_view, now, acl_mode: self.acl_mode, meter },
            compressor,
            out,
        );
        self.add_close_header(out, start);
        self.finish_request(cx);
    }

    pub fn reject(&mut self, cx: &mut Cx<'_>, error: &ApiError) {
        if self.is_streaming {
            return cx.close("a streaming response failed");
        }
        let start = cx.out().len();
        error.write(self.acl_mode, cx.out());
        self.add_close_header(cx.out(), start);
        self.finish_request(cx);
    }

    /// Adds `Connection: close` to the response at `start` if the connection will close.
    fn add_close_header(&self, out: &mut Vec<u8>, start: usize) {
        if self.should_close {
            insert_close_header(out, start);
        }
    }

    /// Sends an error and closes the connection.
    pub fn reject_and_close(&mut self, cx: &mut Cx<'_>, error: &ApiError) {
        self.should_close = true;
        self.reject(cx, error);
    }

    /// Ends the request after its whole response has been written.
    fn finish_request(&mut self, cx: &mut Cx<'_>) {
        cx.set_alarm(Nanos::MAX);
        self.pending = Pending::Idle;
        if self.should_close {
            cx.close("the client requested to close the connection");
        }
    }

    /// Sends the response from `offset` on, until the connection has `UNSENT_BYTES_MAX` bytes of
    /// unsent output. The rest follows as the client reads.
    fn send_shared(&mut self, cx: &mut Cx<'_>, response: Arc<Vec<u8>>, offset: usize) {
        let end = response.len().min(offset + UNSENT_BYTES_MAX.saturating_sub(cx.out_len()));
        let start = cx.out().len();
        cx.out().extend_from_slice(&response[offset..end]);
        if offset == 0 {
            self.add_close_header(cx.out(), start);
        }
        if end == response.len() {
            return self.finish_request(cx);
        }
        cx.alarm_when_drained();
        cx.set_alarm(cx.now.plus(SHARE_CHECK_INTERVAL));
        self.pending = Pending::SharedResponse(response, end);
    }

    /// The id of this connection's snapshot upload, if some of its records have already been
    /// logged.
    pub fn staging_id(&self) -> Option<u64> {
        match &self.pending {
            Pending::Restoring(restore) | Pending::Staged(restore) => restore.staging_id(),
            Pending::Importing(id) => *id,
            _ => None,
        }
    }

    /// The id of the group in `BlockingQueries` in which this connection's blocking query waits.
    pub fn group(&self) -> Option<u32> {
        if let Pending::Blocked(group, _) = self.pending { Some(group) } else { None }
    }
}

/// This door's id, which must be unique among all doors.
pub const DOOR_ID: u32 = 3;
