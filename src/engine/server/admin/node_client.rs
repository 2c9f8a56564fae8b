//! The admin thread's client for the `order` stage. Several requests may be pending at once. A
//! membership change, for example, gets its response only when its last step commits, and must not
//! block other requests until then.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_base::Nanos;
use quorate_base::channel::{ChannelWaker, Rx, Tx};
use quorate_pipeline::message::{AdminRequest, AdminResponse, Status};
use quorate_runtime::LoopWaker;
use tokio::time;

use super::response_cache::ResponseCache;

/// The timeout for an ordinary request.
const TIMEOUT: Duration = Duration::from_secs(1);

/// The timeout for a membership change. It is long because a new member must first receive all
/// data. After the timeout, the error message refers the operator to `/status`.
const PLAN_TIMEOUT: Duration = Duration::from_secs(600);

/// The lifetime of the cached status.
const STATUS_MAX_AGE: Nanos = Nanos(20_000_000);

/// The upper limit of the polling interval for a response. The interval starts small and doubles
/// after each poll.
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(20);

#[derive(Clone, Copy, Debug, thiserror::Error)]
pub enum NodeError {
    #[error("the node does not respond")]
    Unresponsive,
    #[error("the plan is still in progress; /status shows its steps")]
    PlanPending,
    #[error("the node sent an unexpected response")]
    UnexpectedResponse,
}

pub struct NodeClient {
    requests: RefCell<Tx<(u64, AdminRequest)>>,
    responses: RefCell<Rx<(u64, AdminResponse)>>,
    /// Wakes the event loop that runs the `order` stage.
    waker: Arc<LoopWaker>,
    last_request_id: Cell<u64>,
    /// The requests whose caller is still waiting, by request id. An entry holds the response once
    /// the response has arrived.
    pending_requests: RefCell<BTreeMap<u64, Option<AdminResponse>>>,
    /// The node's most recent status, which concurrent probes share.
    cached_status: ResponseCache<Result<Status, NodeError>>,
}

/// Removes a request from `NodeClient::pending_requests` when its caller stops waiting.
struct PendingGuard<'a> {
    client: &'a NodeClient,
    request_id: u64,
}

impl Drop for PendingGuard<'_> {
    fn drop(&mut self) {
        self.client.pending_requests.borrow_mut().remove(&self.request_id);
    }
}

impl NodeClient {
    pub fn new(
        requests: Tx<(u64, AdminRequest)>,
        responses: Rx<(u64, AdminResponse)>,
        waker: Arc<LoopWaker>,
    ) -> NodeClient {
        NodeClient {
            requests: RefCell::new(requests),
            responses: RefCell::new(responses),
            waker,
            last_request_id: Cell::new(0),
            pending_requests: RefCell::default(),
            cached_status: ResponseCache::new(STATUS_MAX_AGE),
        }
    }

    /// Returns the node's status, which may be up to `STATUS_MAX_AGE` old.
    pub async fn cached_status(&self) -> Result<Status, NodeError> {
        self.cached_status.get_or_fetch(async || self.status().await).await
    }

    pub async fn status(&self) -> Result<Status, NodeError> {
        match self.call(AdminRequest::Status).await? {
            AdminResponse::Status(status) => Ok(*status),
            _ => Err(NodeError::UnexpectedResponse),
        }
    }

    pub async fn call(&self, request: AdminRequest) -> Result<AdminResponse, NodeError> {
        let (timeout, timeout_error) = match request {
            AdminRequest::ChangeMembers(_) => (PLAN_TIMEOUT, NodeError::PlanPending),
            _ => (TIMEOUT, NodeError::Unresponsive),
        };

        let pending = self.send(request)?;
        self.wait_for_response(pending.request_id, timeout).await.ok_or(timeout_error)
    }

    fn send(&self, request: AdminRequest) -> Result<PendingGuard<'_>, NodeError> {
        let request_id = self.last_request_id.get() + 1;
        self.last_request_id.set(request_id);
        if self.requests.borrow().free_slots() == 0 {
            return Err(NodeError::Unresponsive);
        }

        self.pending_requests.borrow_mut().insert(request_id, None);
        self.requests.borrow_mut().send((request_id, request));
        self.waker.wake();
        Ok(PendingGuard { client: self, request_id })
    }

    /// Polls for the response to a pending request. Returns `None` after `timeout`.
    async fn wait_for_response(&self, request_id: u64, timeout: Duration) -> Option<AdminResponse> {
        let mut elapsed = Duration::ZERO;
        let mut interval = Duration::from_micros(100);
        loop {
            self.dispatch_responses();
            let response =
                self.pending_requests.borrow_mut().get_mut(&request_id).and_then(Option::take);
            if response.is_some() || elapsed >= timeout {
                return response;
            }

            time::sleep(interval).await;
            elapsed += interval;
            interval = (interval * 2).min(POLL_INTERVAL_MAX);
        }
    }

    /// Delivers received responses to their callers. Drops a response if its caller has stopped
    /// waiting.
    fn dispatch_responses(&self) {
        let mut responses = self.responses.borrow_mut();
        while let Some((request_id, response)) = responses.try_recv() {
            if let Some(slot) = self.pending_requests.borrow_mut().get_mut(&request_id) {
                *slot = Some(response);
            }
        }
    }
}
