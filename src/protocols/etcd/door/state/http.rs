//! The state of plain HTTP requests.

use quorate_api::door::JobGuard;
use quorate_base::ConnId;

use crate::door::codec::http1::ExtraHeader;
use crate::door::codec::probes::Probe;
use crate::door::codec::schema::GatewayRoute;
use crate::door::codec::v2_request::KeyRequest;
use crate::door::state::v2_waiters::Waiter;
use crate::v2::ops::flag;

/// The state of a plain HTTP request.
pub(crate) struct HttpStream {
    pub route: Route,
    /// The part of the body received so far.
    pub body: Vec<u8>,
    /// Whether this is a HEAD request.
    pub is_head: bool,
    /// Additional response headers.
    pub headers: Vec<ExtraHeader>,
}

pub enum Route {
    /// An immediate response: status, content type and body.
    Immediate(u16, &'static str, String),
    /// A health check. It responds after `Query::Totals` has returned the active alarms.
    Probe(Probe),
    /// The metrics page. It is rendered after `Query::Totals` has returned the store's statistics.
    Metrics,
    /// A call through the JSON gateway.
    Call { call: GatewayRoute, output: JsonOutput },
    /// A request of the v2 API.
    V2(Box<V2Request>),
}

/// The responses of a gateway call.
#[derive(Default)]
pub struct JsonOutput {
    pub headers_sent: bool,
    /// The JSON of a unary call's response, until the call ends.
    pub response: Option<String>,
    /// The job that converts large messages to JSON.
    pub job: Option<JobGuard>,
    /// The messages that must follow those of `job`, and their total size.
    pub queued_messages: Vec<Vec<u8>>,
    pub queued_bytes: usize,
    /// Whether the call ends after its queued messages.
    pub is_finished: bool,
}

impl HttpStream {
    pub fn json_output(&mut self) -> Option<&mut JsonOutput> {
        if let Route::Call { output, .. } = &mut self.route { Some(output) } else { None }
    }

    /// Whether the request maps to a gRPC call.
    pub fn is_call(&self) -> bool {
        matches!(self.route, Route::Call { .. })
    }

    pub fn v2_request(&mut self) -> Option<&mut V2Request> {
        if let Route::V2(v2) = &mut self.route { Some(v2) } else { None }
    }
}

/// The state of a v2 request.
pub(crate) struct V2Request {
    pub method: String,
    pub target: String,
    pub request: Option<KeyRequest>,
    /// For a watch, the v2 index of the first write after the watch began. It is set when the
    /// response headers are sent.
    pub watch_start_index: Option<u64>,
}

impl V2Request {
    /// The memory that the request uses, including its entry in `V2Waiters`.
    pub fn memory_bytes(&self) -> usize {
        let parsed_bytes = match &self.request {
            Some(KeyRequest::Write { payload, .. }) => payload.capacity(),
            Some(KeyRequest::Get { path, .. } | KeyRequest::Wait { path, .. }) => 2 * path.len(),
            None => 0,
        };
        size_of::<V2Request>() + self.method.len() + self.target.len() + parsed_bytes
    }

    pub fn new(method: &str, target: &str) -> V2Request {
        V2Request {
            method: method.into(),
            target: target.into(),
            request: None,
            watch_start_index: None,
        }
    }

    /// Whether the request is exempt from the request timeout.
    pub fn is_long_poll(&self) -> bool {
        self.target.contains("wait=")
    }

    /// The request's entry in `V2Waiters`, if it is a watch.
    pub fn waiter(&self, conn: ConnId, stream: u32) -> Option<Waiter> {
        let Some(KeyRequest::Wait { path, flags, .. }) = &self.request else { return None };
        Some((path.clone(), flags & flag::RECURSIVE != 0, conn, stream))
    }
}
