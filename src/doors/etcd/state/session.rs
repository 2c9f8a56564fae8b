//! The state of one connection.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;

use quorate_base::ports::Listener;
use quorate_base::{Identity, Nanos};
use quorate_door::watch::{UNREAD_MAX, Watching};
use quorate_door::{Cx, Numbered};
use quorate_wire::server::Server;

use crate::codec::http1::Http1;
use crate::config::{CALLS, CALLS_CLEAR, DOOR};
use crate::metrics::Counts;
use crate::state::call::{Call, Phase};
use crate::state::users::CertificateUser;
use crate::state::watches::WatchTable;
use crate::state::web::{V2, Web};

/// One client connection. It stays small until the first bytes arrive, because many connections are idle.
pub struct Session {
    pub(crate) from: IpAddr,
    pub(crate) since: Nanos,
    pub(crate) watching: Watching,
    pub(crate) by: Option<Box<CertificateUser>>,
    /// The listener that accepted the connection. Some listeners serve only probes and metrics.
    pub(crate) at: Listener,
    pub(crate) conn: Option<Box<Connection>>,
}

/// The state of a connection whose protocol is known.
pub(crate) struct Connection {
    /// Set for HTTP/1.1. Its requests also get streams in `server`, but these never appear on the wire.
    pub http1: Option<Http1>,
    pub server: Server<Call>,
    /// The streams that carry plain HTTP instead of gRPC.
    pub web: BTreeMap<u32, Web>,
    /// The stream id of the latest HTTP/1.1 request.
    pub last: u32,
    /// Streams whose work waits for a permit, or for their client to read.
    pub parked: VecDeque<u32>,
    /// A request that cannot be parked has run without a permit. Further input waits for one.
    pub is_overdrawn: bool,
    /// The user whose writes need no precheck, and the revision of users and roles for which that holds.
    pub writer: Option<(u32, u64)>,
    pub watches: WatchTable,
    /// Streams whose long range, hash or snapshot is ready to continue.
    pub long: VecDeque<u32>,
    /// The time of the next check for timeouts.
    pub alarm: Nanos,
    pub leaderless_since: Nanos,
    pub counts: Arc<Counts>,
}

impl Session {
    pub fn new(from: IpAddr, since: Nanos, by: Option<&Identity>, at: Listener) -> Session {
        let by = by.and_then(CertificateUser::new).map(Box::new);
        Session { from, since, watching: Watching::default(), by, at, conn: None }
    }

    /// The connection's state. Panics if no bytes have arrived yet.
    pub(crate) fn conn(&mut self) -> &mut Connection {
        self.conn.as_mut().expect("calls begin after the first byte")
    }

    pub(crate) fn set_alarm(&mut self, cx: &mut Cx<'_>) {
        let conn = self.conn();
        // Long calls continue in the next turn, so that other connections can run.
        cx.alarm(if conn.long.is_empty() { conn.alarm.min(conn.watches.due()) } else { cx.now });
    }

    /// Stores the request in its call, because building the response needs it.
    pub(crate) fn keep(&mut self, stream: u32, message: &[u8]) {
        if let Some(call) = self.conn().server.call(stream) {
            call.message = message.to_vec();
        }
    }

    /// Whether this connection's listener serves calls in addition to probes and metrics.
    pub(crate) fn has_calls(&self) -> bool {
        matches!(self.at, CALLS | CALLS_CLEAR)
    }

    /// The pending v2 request on a stream.
    pub(crate) fn v2(&mut self, stream: u32) -> Option<&mut V2> {
        self.conn().web.get_mut(&stream).and_then(Web::v2)
    }

    /// Suspends a long call until its client has read the previous part.
    pub(crate) fn park(&mut self, cx: &mut Cx<'_>, stream: u32) {
        self.conn().parked.push_back(stream);
        cx.alarm_when_read();
    }
}

impl Connection {
    pub fn new(http1: Option<Http1>, counts: Arc<Counts>) -> Connection {
        Connection {
            http1,
            web: BTreeMap::new(),
            last: 0,
            is_overdrawn: false,
            writer: None,
            server: Server::default(),
            parked: VecDeque::new(),
            watches: WatchTable::default(),
            long: VecDeque::new(),
            alarm: Nanos::MAX,
            leaderless_since: Nanos(0),
            counts,
        }
    }

    /// Whether the stream counts as a gRPC call. Probes and other pages do not.
    pub fn is_counted(&self, stream: u32) -> bool {
        self.web.get(&stream).is_none_or(Web::is_call)
    }

    /// Counts a finished call. `now` is `None` if the connection has closed, in which case no latency is recorded.
    pub fn count_end(&mut self, now: Option<Nanos>, stream: u32, code: u8) {
        if self.is_counted(stream)
            && let Some(call) = self.server.call(stream)
        {
            self.counts.end(call.method, code, now.map(|now| now.since(call.since)));
        }
    }

    /// Whether the connection has too much unread output to start another call.
    pub fn is_congested(&self, cx: &Cx<'_>) -> bool {
        self.server.unsent() + cx.out_len() > 4 * UNREAD_MAX
    }

    /// Whether the input must wait for a permit.
    pub fn awaits_permit(&mut self, cx: &Cx<'_>) -> bool {
        self.is_overdrawn = self.is_overdrawn && !cx.admits();
        self.is_overdrawn || cx.has_spent_turn()
    }

    /// Explains why a call has timed out. Returns `None` for methods that may wait indefinitely.
    pub fn timeout_reason(&mut self, stream: u32) -> Option<&'static str> {
        let has_answer = self.server.unsent_of(stream) > 0;
        let call = self.server.call(stream).filter(|call| !call.method.is_patient())?;
        Some(match call.phase {
            _ if has_answer => "the client has not read the response",
            Phase::Receiving => "the client has not sent the whole request",
            Phase::Parked | Phase::Compressed => {
                "the client had too much unread output, or too many requests were pending"
            }
            _ => "the cluster has not answered",
        })
    }
}

impl Numbered for Session {
    const DOOR: u32 = DOOR;
}
