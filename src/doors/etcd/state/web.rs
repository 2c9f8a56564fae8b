//! The state of plain HTTP requests.

use quorate_base::ConnId;
use quorate_realms::v2::ops::flag;

use crate::codec::probes::Probe;
use crate::codec::schema::Call;
use crate::codec::v2_request::KeyRequest;
use crate::state::waits::Waiter;

/// The state of a plain HTTP request.
pub(crate) struct Web {
    pub route: Route,
    /// The part of the body received so far.
    pub body: Vec<u8>,
    /// Whether this is a HEAD request.
    pub is_head: bool,
    /// Additional response headers.
    pub headers: Vec<(&'static str, String)>,
}

pub enum Route {
    /// An immediate response: status, content type and body.
    Immediate(u16, &'static str, String),
    /// A health check, answered after a read of the totals.
    Probe(Probe),
    /// The metrics page, rendered after a read of the totals.
    Metrics,
    /// A gateway call. `begun` is set once the headers are sent. `response` holds a unary response until the call ends.
    Call { call: Call, begun: bool, response: Option<String> },
    /// A request of the v2 API.
    V2(Box<V2>),
}

impl Web {
    /// Whether the request maps to a gRPC call.
    pub fn is_call(&self) -> bool {
        matches!(self.route, Route::Call { .. })
    }

    pub fn v2(&mut self) -> Option<&mut V2> {
        if let Route::V2(v2) = &mut self.route { Some(v2) } else { None }
    }
}

/// The state of a v2 request.
pub(crate) struct V2 {
    pub verb: String,
    pub target: String,
    pub request: Option<KeyRequest>,
    /// For a watch, the first index after it started. Set once the response headers are sent.
    pub live: Option<u64>,
}

impl V2 {
    /// The bytes of the request, and of its entry in `Waits`.
    pub fn memory(&self) -> usize {
        let parsed = match &self.request {
            Some(KeyRequest::Change { payload, .. }) => payload.capacity(),
            Some(KeyRequest::Node { path, .. } | KeyRequest::Wait { path, .. }) => 2 * path.len(),
            None => 0,
        };
        size_of::<V2>() + self.verb.len() + self.target.len() + parsed
    }

    pub fn new(verb: &str, target: &str) -> V2 {
        V2 { verb: verb.into(), target: target.into(), request: None, live: None }
    }

    /// Whether the request is exempt from the request timeout.
    pub fn is_patient(&self) -> bool {
        self.target.contains("wait=")
    }

    /// The request's entry in `Waits`, if it is a watch.
    pub fn waiter(&self, conn: ConnId, stream: u32) -> Option<Waiter> {
        let Some(KeyRequest::Wait { path, flags, .. }) = &self.request else { return None };
        Some((path.clone(), flags & flag::RECURSIVE != 0, conn, stream))
    }
}
