//! Relays client requests while etcd is the primary. The realm has already checked their
//! permissions.
//!
//! A write goes to etcd and is acknowledged once this node has applied its revision. A linearizable
//! read waits until this node has reached etcd's current revision. A request that etcd rejects
//! during a switch (see the module `fence`) waits until this cluster is the primary.

use futures_lite::future::or;
use quorate_api::door::{Budget, Charge};
use quorate_base::Nanos;
use quorate_codecs::etcd::{
    LeaseId, LeaseKeepAliveResponse, LeaseTimeToLiveRequest, header_revision, rpc,
};
use quorate_codecs::protobuf::Message;
use quorate_frames::reply::Status;
use quorate_kv::move_state::{ForwardedRequest, Phase, QUERY};
use quorate_kv::ops::{self, ArchivedQuery, GuardedPut, Op, PlainPut, Query, Write};

use crate::exchange::RelayResult;
use crate::mover::error::CallError;
use crate::mover::links::SMALL_RESPONSE_MAX;
use crate::mover::ms;
use crate::mover::shared::Shared;
use crate::mover::translate::{self, build_reply, put_u64s};

/// The maximum time that a request waits while etcd is unreachable.
const DISCONNECTED_WAIT_MAX: Nanos = ms(1000);
/// The maximum time that a request waits for any other reason.
const WAIT_MAX: Nanos = ms(5000);
/// The time that a write waits for a rollback to finish before it is retried through the log.
const ROLLBACK_WAIT_MAX: Nanos = ms(1000);
/// The retry interval for a request that etcd has rejected with a transient error.
const RETRY_INTERVAL: Nanos = ms(10);

/// Batches linearizable reads into numbered rounds. One read of etcd's revision serves all client
/// reads that arrived before the round started.
#[derive(Default)]
pub struct ReadBarrier {
    is_requested: bool,
    last_started_round: u64,
    /// The last round that has finished, successfully or not.
    last_finished_round: u64,
    last_successful_round: u64,
    /// The revision that the last successful round has read.
    revision: u64,
}

/// Bounds the responses to writes that wait until the local copy has their revisions. The copy may
/// lag for seconds, and a small write can have a large response.
pub struct ResponseBudget(pub Budget);

impl ResponseBudget {
    /// Returns `None` if there is no room for the response.
    fn hold(&self, response: &[u8]) -> Option<Charge> {
        let mut charge = self.0.charge();
        let fits = response.len() <= SMALL_RESPONSE_MAX || charge.grow_to(response.len());
        fits.then_some(charge)
    }
}

/// etcd's responses to a call, and the value of `MoveState::switches` when the call was sent.
struct SourceResponse {
    responses: Vec<Vec<u8>>,
    switches: u64,
}

fn rejection(status: Status) -> RelayResult {
    RelayResult::Reply(build_reply(status, 0, |_| {}))
}

/// Relays one client request to etcd. Its time limits count from `received_at`.
pub async fn relay(shared: &Shared, received_at: Nanos, request: &[u8]) -> RelayResult {
    let Some(request) = ForwardedRequest::parse(request) else {
        return rejection(Status::Malformed);
    };
    let relay = Relay { shared, received_at, request };
    let result = match request.kind {
        QUERY => relay.query().await,
        ops::RENEW => relay.renew().await,
        _ => relay.write().await,
    };
    result.unwrap_or_else(|result| result)
}

struct Relay<'a> {
    shared: &'a Shared,
    received_at: Nanos,
    request: ForwardedRequest<'a>,
}

impl Relay<'_> {
    /// Returns the result for a request that can no longer be sent to etcd, or `None` if it can
    /// still be sent. It must be called only for a request that has not taken effect.
    fn abort_result(&self) -> Option<RelayResult> {
        let shared = self.shared;
        let phase = self.shared.applied().move_state.phase;
        let has_elapsed = |duration| shared.is_past(self.received_at.plus(duration));
        match phase {
            Phase::None | Phase::Leading => Some(RelayResult::Retry),
            Phase::Returning if self.request.kind == QUERY => Some(RelayResult::Retry),
            // Retry after a timeout instead of waiting for the phase to change. A rollback may be
            // aborted and restarted between two polls, in which case this node would see no change.
            Phase::Returning if has_elapsed(ROLLBACK_WAIT_MAX) => Some(RelayResult::Retry),
            Phase::Loading => Some(rejection(Status::Loading)),
            _ if shared.applied().move_state.is_diverged() => Some(rejection(Status::Diverged)),
            _ if has_elapsed(WAIT_MAX) => Some(rejection(Status::Moved)),
            Phase::Following
                if has_elapsed(DISCONNECTED_WAIT_MAX) && shared.best_member().is_err() =>
            {
                Some(rejection(Status::Moved))
            }
            _ => None,
        }
    }

    /// Sends a call to etcd, after waiting until etcd is the primary. Retries as long as etcd
    /// rejects the call without executing it.
    async fn send(&self, path: &str, messages: &[&[u8]]) -> Result<SourceResponse, RelayResult> {
        let shared = self.shared;
        let is_auth_enabled = self.request.is_auth_enabled;
        loop {
            let is_following = || shared.applied().move_state.phase == Phase::Following;
            let ready_member = || shared.best_member().ok().filter(|_| is_following());
            let member =
                shared.wait_for(|| self.abort_result().map(Err).or(ready_member().map(Ok))).await?;

            let switches = shared.applied().move_state.switches;
            // Send the mover's token only if authentication was enabled when the realm permitted
            // the request. Otherwise a delayed request could take effect after a switch has locked
            // clients out of etcd, or an unauthenticated request could act as root.
            let token = if is_auth_enabled { shared.token.borrow().clone() } else { Vec::new() };
            let failure = match shared.call_once(member, path, messages, &token, WAIT_MAX).await {
                Ok(responses) => return Ok(SourceResponse { responses, switches }),
                Err(failure) => failure,
            };

            if let Some(status) = translate::status_for_error(&failure.text) {
                return Err(rejection(status));
            }
            let can_retry = self.request.kind == QUERY || self.request.kind == ops::RENEW;
            if !can_retry && !was_not_executed(&failure) {
                return Err(RelayResult::Unknown);
            }

            if is_auth_enabled && failure.needs_login() {
                // The status report shows a failed login.
                let _ = shared.log_in(member, &token, failure).await;
            }
            shared.sleep(RETRY_INTERVAL).await;
        }
    }

    async fn write(&self) -> Result<RelayResult, RelayResult> {
        let shared = self.shared;
        let payload = self.request.payload;
        let op = match self.request.kind {
            ops::PUT => PlainPut::parse(payload).map(PlainPut::to_op),
            ops::UPDATE => GuardedPut::parse(payload).map(GuardedPut::to_op),
            _ => Write::decode(payload).and_then(|mut write| write.ops.pop()),
        };
        let op = op.ok_or_else(|| rejection(Status::Malformed))?;

        let (path, request) = translate::encode_request(&op);
        let local_revision = shared.applied().revision;
        let SourceResponse { responses, switches } = self.send(path, &[&request]).await?;
        let response = responses.into_iter().next().unwrap_or_default();
        let _charge = shared.response_budget.hold(&response).ok_or(RelayResult::Unknown)?;
        let revision = header_revision(&response);
        if matches!(self.request.kind, ops::PUT | ops::UPDATE) && revision < local_revision {
            // etcd was restored, and the leader has not noticed that yet.
            return Err(RelayResult::Unknown);
        }

        let compact_revision = if let Op::Compact { revision } = op { revision } else { 0 };
        // Acknowledge the write only once the local copy has its revision. If this cluster has
        // become the primary meanwhile, it has etcd's revisions only up to `switch_revision`, and a
        // write with a later revision is lost.
        let is_copied = || {
            let applied_state = shared.applied();
            let has_write =
                applied_state.revision >= revision && applied_state.compacted >= compact_revision;
            match applied_state.move_state.switches.wrapping_sub(switches) {
                0 if applied_state.move_state.is_diverged() => Some(false),
                0 => (applied_state.move_state.is_following() && has_write).then_some(true),
                switch_count => {
                    Some(switch_count == 1 && revision <= applied_state.move_state.switch_revision)
                }
            }
        };

        match shared.timeout(WAIT_MAX, shared.wait_for(is_copied)).await {
            Some(true) => Ok(RelayResult::Reply(translate::translate_response(&op, &response))),
            _ => Err(RelayResult::Unknown),
        }
    }

    async fn renew(&self) -> Result<RelayResult, RelayResult> {
        let words: Vec<u64> = self
            .request
            .payload
            .as_chunks()
            .0
            .iter()
            .map(|word| u64::from_le_bytes(*word))
            .collect();

        // Each renewal consists of two words: a lease id, and the result of the realm's permission
        // check.
        let renewals = words.as_chunks::<2>().0;
        let leases = renewals
            .iter()
            .filter(|[_, permission]| *permission != ops::DENIED)
            .map(|[lease, _]| *lease);
        let requests: Vec<Vec<u8>> = leases.map(|id| LeaseId { id }.encode_to_vec()).collect();
        let requests: Vec<&[u8]> = requests.iter().map(Vec::as_slice).collect();

        let path = rpc::LEASE_KEEP_ALIVE.path;
        let responses = if requests.is_empty() {
            Vec::new()
        } else {
            self.send(path, &requests).await?.responses
        };
        if responses.len() != requests.len() {
            return Err(RelayResult::Unknown);
        }

        let responses =
            responses.iter().map(|response| LeaseKeepAliveResponse::decode(&response[..]));
        let responses: Vec<_> =
            responses.collect::<Result<_, _>>().map_err(|_| RelayResult::Unknown)?;

        let mut ttls = responses.iter().map(|response| response.ttl.max(0) as u64);
        let ttl_or_denial = |&[_, permission]: &[u64; 2]| {
            if permission == ops::DENIED { Some(permission) } else { ttls.next() }
        };
        let write_body =
            |out: &mut Vec<u8>| put_u64s(out, renewals.iter().filter_map(ttl_or_denial));
        Ok(RelayResult::Reply(build_reply(Status::Ok, self.shared.applied().revision, write_body)))
    }

    async fn query(&self) -> Result<RelayResult, RelayResult> {
        match Query::open(self.request.payload) {
            Some(ArchivedQuery::Lease { lease, keys, .. }) if *lease != 0 => {
                let request =
                    LeaseTimeToLiveRequest { id: lease.to_native(), keys: *keys }.encode_to_vec();
                let response =
                    self.send(rpc::LEASE_TIME_TO_LIVE.path, &[&request]).await?.responses.concat();
                Ok(RelayResult::Reply(translate::lease_reply(&response)))
            }
            // With authentication enabled, the local copy lists the leases instead of etcd, because
            // the realm must check the user's permissions for each page of the list.
            Some(ArchivedQuery::Leases { .. }) if !self.request.is_auth_enabled => {
                let response = self.send(rpc::LEASE_LEASES.path, &[&[]]).await?.responses.concat();
                Ok(RelayResult::Reply(translate::leases_reply(&response)))
            }
            _ => Ok(or(self.catch_up(), self.shared.wait_for(|| self.abort_result())).await),
        }
    }

    async fn catch_up(&self) -> RelayResult {
        let shared = self.shared;
        // A round that has already started may miss a write that was acknowledged before this read,
        // so wait for the next round.
        let next_round = shared.barrier.borrow().last_started_round + 1;
        let poll_barrier = || {
            let barrier = &mut *shared.barrier.borrow_mut();
            let ready_revision =
                (barrier.last_successful_round >= next_round).then_some(barrier.revision);
            barrier.is_requested |= ready_revision.is_none()
                && (barrier.last_started_round < next_round
                    || barrier.last_started_round == barrier.last_finished_round);
            ready_revision
        };
        let revision = shared.wait_for(poll_barrier).await;
        shared
            .wait_until(|| {
                shared.applied().move_state.is_following() && shared.applied().revision >= revision
            })
            .await;
        RelayResult::CaughtUp
    }
}

/// Whether etcd rejected a write before it could take effect.
fn was_not_executed(failure: &CallError) -> bool {
    let error_texts =
        ["corrupt cluster", "etcdserver: no leader", "too many requests", "proposal dropped"];
    failure.needs_login() || error_texts.iter().any(|text| failure.contains(text))
}

/// Runs the rounds of `ReadBarrier`: reads etcd's revision whenever a client's linearizable read is
/// waiting for it.
pub async fn run_read_barrier(shared: &Shared) {
    loop {
        let take_request = || std::mem::take(&mut shared.barrier.borrow_mut().is_requested);
        let member = shared.wait_for(|| shared.best_member().ok().filter(|_| take_request())).await;
        let round = shared.barrier.borrow().last_started_round + 1;
        shared.barrier.borrow_mut().last_started_round = round;
        let local_revision = shared.applied().revision;
        match shared.source_revision(member).await {
            Ok(revision) if revision >= local_revision => {
                let barrier = &mut *shared.barrier.borrow_mut();
                barrier.last_successful_round = round;
                barrier.revision = revision;
            }
            _ => shared.sleep(RETRY_INTERVAL).await,
        }
        shared.barrier.borrow_mut().last_finished_round = round;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_large_responses_compete_for_memory() {
        let budget = ResponseBudget(Budget::new(1 << 20));
        let large_response = vec![0; 1 << 20];
        let charge = budget.hold(&large_response).unwrap();
        assert!(budget.hold(&large_response).is_none());
        assert!(budget.hold(b"small").is_some());

        drop(charge);
        assert!(budget.hold(&large_response).is_some());
    }
}
