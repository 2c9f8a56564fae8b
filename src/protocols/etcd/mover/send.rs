//! Pipelines requests to etcd so that they take effect in order.
//!
//! etcd starts a goroutine for each request, and may reorder requests that it reads together. A
//! fixed delay between requests does not prevent that on a busy host. Each request is therefore
//! sent together with a trivial call, the *echo*, and the next request waits for the echo's
//! response. That response shows that etcd has read the request, and arrives long before the
//! request commits. If a request still executes too early, it and all later requests fail, and are
//! resent in a new *round*.

use std::collections::VecDeque;

use quorate_base::Nanos;
use quorate_codecs::etcd::{ResponseOp, TxnResponse, header_revision, rpc};
use quorate_codecs::protobuf::{bytes_field, number_in};

use crate::mover::error::{CallError, Error, Result};
use crate::mover::links::{Call, CallSpec};
use crate::mover::ms;
use crate::mover::replay::ReplayRequest;
use crate::mover::shared::Shared;
use crate::mover::source::CALL_TIMEOUT;

/// The maximum number of calls in flight.
const CALLS_MAX: usize = 128;
pub const ECHO: CallSpec<'_> = CallSpec {
    path: rpc::HEALTH_CHECK.path,
    messages: &[&[]],
    token: &[],
    timeout: Some(CALL_TIMEOUT),
};

pub struct QueuedRequest {
    replay: ReplayRequest,
    /// The number of the request's revisions that etcd has not confirmed yet. Each of them has at
    /// most one entry in `calls`.
    unconfirmed_count: usize,
    calls: Vec<Call>,
    sent_at: Nanos,
    round: u64,
}

impl QueuedRequest {
    pub fn new(replay: ReplayRequest) -> QueuedRequest {
        let unconfirmed_count = replay.revisions.clone().count();
        QueuedRequest { replay, unconfirmed_count, calls: Vec::new(), sent_at: Nanos(0), round: 0 }
    }

    /// Returns the revision that `call` has created on etcd, 0 if the call executed too early, or
    /// `None` while it is pending.
    fn outcome(&self, call: &Call) -> Option<Result<u64>> {
        let ReplayRequest { revisions, path, .. } = &self.replay;
        let first_revision = *revisions.start();
        let fatal_errors = ["too large", "too many operations", "duplicate key", "larger than max"];
        let result = call.peek(|response| {
            (*path != rpc::TXN.path || has_succeeded(response), header_revision(response))
        })?;
        Some(match result {
            Ok((true, revision)) if revisions.contains(&revision) => Ok(revision),
            Ok((false, revision)) if revision + 1 < first_revision => Ok(0),
            // etcd already has this revision, perhaps because a request from a lost connection
            // arrived late. The error only restarts replication, which then compares the histories.
            Ok((false, revision)) if revision >= first_revision => {
                Err(Error::AlreadyReplayed(revision))
            }
            Ok(_) => Err(Error::Diverged(crate::mover::monitor::foreign_write(first_revision))),
            Err(failure) if fatal_errors.iter().any(|text| failure.contains(text)) => {
                Err(Error::Diverged(format!(
                    "etcd rejects revision {first_revision}: {}",
                    failure.text
                )))
            }
            Err(failure) => Err(failure.into()),
        })
    }
}

/// Whether the compares succeeded in a transaction or in any transaction nested in its else branch.
fn has_succeeded(response: &[u8]) -> bool {
    let mut txn = response;
    while !txn.is_empty() && number_in(txn, TxnResponse::SUCCEEDED) == 0 {
        txn = bytes_field(bytes_field(txn, TxnResponse::RESPONSES), ResponseOp::TXN);
    }
    !txn.is_empty()
}

pub struct Sender<'a> {
    shared: &'a Shared,
    member: usize,
    round: u64,
    echo: Option<Call>,
}

impl<'a> Sender<'a> {
    pub fn new(shared: &'a Shared, member: usize) -> Sender<'a> {
        Sender { shared, member, round: 0, echo: None }
    }

    /// Collects responses, and sends the next request if possible. Returns the total size of the
    /// requests removed from `queue`.
    pub fn step(&mut self, queue: &mut VecDeque<QueuedRequest>) -> Result<usize> {
        let mut freed_bytes = 0;
        let mut in_flight_count = 0;
        for entry in queue.iter_mut().filter(|entry| !entry.calls.is_empty()) {
            self.collect_responses(entry)?;
            in_flight_count += entry.calls.len();
        }

        while let Some(entry) = queue.front().filter(|entry| entry.unconfirmed_count == 0) {
            freed_bytes += entry.replay.request.len();
            queue.pop_front();
        }

        // A request that was sent in an earlier round blocks all later requests until its calls
        // have completed.
        let next_entry = queue.iter_mut().find(|entry| {
            entry.unconfirmed_count > 0 && (entry.calls.is_empty() || entry.round != self.round)
        });
        let shared = self.shared;
        let member = self.member;
        if let Some(entry) =
            next_entry.filter(|entry| entry.calls.is_empty() && in_flight_count < CALLS_MAX)
            && self.echo.as_ref().is_none_or(|echo| echo.peek(|_| ()).is_some())
            && shared.leader.borrow().replicated_revision >= Some(entry.replay.required_revision)
            && shared.links.borrow().has_capacity(member)
        {
            let ReplayRequest { path, request, .. } = &entry.replay;
            let token = shared.token.borrow();
            let spec =
                CallSpec { path, messages: &[request], token: &token, timeout: Some(ms(10_000)) };
            // Go runs the newest goroutine first, and then the others in order. So the call before
            // the last one starts last.
            entry.calls =
                (1..entry.unconfirmed_count).map(|_| shared.start_call(member, &spec)).collect();
            self.echo = Some(shared.start_call(member, &ECHO));
            entry.calls.push(shared.start_call(member, &spec));

            entry.sent_at = shared.now();
            entry.round = self.round;
        }
        Ok(freed_bytes)
    }

    fn collect_responses(&mut self, entry: &mut QueuedRequest) -> Result<()> {
        for call in std::mem::take(&mut entry.calls) {
            match entry.outcome(&call).transpose()? {
                Some(0) => self.round = self.round.max(entry.round + 1),
                Some(revision) => {
                    entry.unconfirmed_count -= 1;
                    let replicated_revision =
                        &mut self.shared.leader.borrow_mut().replicated_revision;
                    *replicated_revision = (*replicated_revision).max(Some(revision));
                }
                None => {
                    let timeout =
                        CALL_TIMEOUT.plus(Nanos(entry.replay.request.len() as u64 * 2000));
                    if self.shared.is_past(entry.sent_at.plus(timeout)) {
                        return Err(CallError::timed_out(call.url.clone()).into());
                    }
                    entry.calls.push(call);
                }
            }
        }
        Ok(())
    }
}
