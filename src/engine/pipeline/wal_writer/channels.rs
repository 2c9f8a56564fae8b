//! The WAL stage's channels from and to the order stage.

use std::collections::VecDeque;

use quorate_base::Nanos;
use quorate_base::channel::{self, Rx, Tx};
use quorate_base::ports::DiskFault;
use quorate_wal::message::{WalIn, WalOut};

/// The stage stops accepting input when this many responses are waiting for a slot in the channel
/// to the order stage.
const OUTBOX_MAX: usize = 64;

/// Keeps requests and responses in order, although either may have to wait.
pub struct Channels {
    rx: Rx<WalIn>,
    /// A request that must wait for in-flight operations. It blocks all requests behind it.
    blocked_request: Option<WalIn>,
    tx: Tx<WalOut>,
    outbox: VecDeque<WalOut>,
}

impl Channels {
    pub fn new(rx: Rx<WalIn>, tx: Tx<WalOut>) -> Channels {
        Channels { rx, blocked_request: None, tx, outbox: VecDeque::new() }
    }

    /// Returns the oldest request, unless too many responses are waiting.
    pub fn next_request(&mut self) -> Option<WalIn> {
        if self.outbox.len() >= OUTBOX_MAX {
            return None;
        }
        self.blocked_request.take().or_else(|| self.rx.try_recv())
    }

    /// Puts back the request that `next_request` has just returned.
    pub fn block(&mut self, request: WalIn) {
        self.blocked_request = Some(request);
    }

    pub fn has_requests(&self) -> bool {
        self.blocked_request.is_some() || !self.rx.is_empty()
    }

    /// Whether a truncation or a log reset waits for writes in flight.
    pub fn has_blocked_truncation(&self) -> bool {
        matches!(self.blocked_request, Some(WalIn::Truncate { .. } | WalIn::ResetLog { .. }))
    }

    pub fn describe_blocked(&self) -> String {
        format!("{:?}", self.blocked_request).chars().take(80).collect()
    }

    /// Queues a response for the next `flush`.
    pub fn respond(&mut self, response: WalOut) {
        self.outbox.push_back(response);
    }

    /// Reports a failed write, which supersedes all unsent responses.
    pub fn report_failure(&mut self, fault: DiskFault) {
        self.blocked_request = None;
        self.outbox.clear();

        self.respond(WalOut::Failed(fault));
        self.flush();
    }

    pub fn flush(&mut self) {
        while self.tx.free_slots() > 0
            && let Some(response) = self.outbox.pop_front()
        {
            self.tx.send(response);
        }
    }

    /// When to flush again, or `Nanos::MAX` if no response is waiting.
    pub fn retry_at(&self, now: Nanos) -> Nanos {
        if self.outbox.is_empty() { Nanos::MAX } else { now.plus(channel::RETRY_INTERVAL) }
    }

    pub fn is_empty(&self) -> bool {
        !self.has_requests() && self.outbox.is_empty()
    }

    /// Whether a new request has arrived, or a waiting response can be sent.
    pub fn has_work(&self) -> bool {
        !self.rx.is_empty() || !self.outbox.is_empty() && self.tx.free_slots() > 0
    }

    /// Whether another turn would make progress without a disk completion.
    pub fn can_continue(&self, accepts_requests: bool) -> bool {
        let can_receive = accepts_requests && self.blocked_request.is_none() && !self.rx.is_empty();
        (can_receive || !self.outbox.is_empty()) && self.tx.free_slots() > 0
    }
}
