//! Copies and renews leases during a move. Leases produce no watch events, so the mover polls
//! etcd's list of leases. While this cluster is the primary, the mover also keeps the leases alive
//! on etcd, because an expiry there would create a conflicting revision.

use std::collections::BTreeSet;

use quorate_base::Nanos;
use quorate_codecs::etcd::{
    EmptyRequest, LeaseGrantRequest, LeaseId, LeaseKeepAliveResponse, LeaseTimeToLiveRequest, rpc,
};
use quorate_codecs::protobuf::Message;
use quorate_kv::ReadView;
use quorate_kv::move_state::MoveOp;

use crate::mover::error::{Error, Result};
use crate::mover::ms;
use crate::mover::shared::{Shared, join_all};
use crate::mover::source::CALL_TIMEOUT;

/// The maximum number of lease calls in flight.
const CALLS_MAX: usize = 128;
const LEASES_PER_COMMAND: usize = 500;
const LEASES_PER_STREAM: usize = 128;
const STREAMS_MAX: usize = 16;
/// The TTL for a lease that has ended in one cluster while keys in the other cluster still need it.
const ENDED_TTL_S: u64 = 60;

/// Lists the lease ids on an etcd member.
pub async fn list(shared: &Shared, member: usize) -> Result<BTreeSet<u64>> {
    Ok(shared
        .call(member, rpc::LEASE_LEASES, &EmptyRequest {})
        .await?
        .leases
        .iter()
        .map(|lease| lease.id)
        .collect())
}

fn local_ids(shared: &Shared, view: &ReadView) -> Result<impl Iterator<Item = u64> + use<>> {
    let leases = view.leases(&shared.new_meter());
    let leases = leases.map_err(|error| Error::Unreadable(error.to_string()))?;
    Ok(leases.into_iter().map(|(lease, _)| lease))
}

/// Sets the TTLs of leases in the local copy. Each pair holds a lease id and a TTL in seconds, and
/// a TTL of 0 removes the lease.
pub async fn commit(shared: &Shared, leases: &[(u64, u64)]) -> Result<()> {
    for chunk in leases.chunks(LEASES_PER_COMMAND) {
        shared.commit(&MoveOp::SetLeases(chunk.to_vec())).await?;
    }
    Ok(())
}

/// Copies the leases of an etcd member to the local copy, and returns their ids. The caller must
/// hold `Shared::copy_lock`.
pub async fn copy(shared: &Shared, member: usize) -> Result<BTreeSet<u64>> {
    let local_leases = shared.leader.borrow_mut().copied_leases.take();
    let local_leases = match local_leases {
        Some(local_leases) => local_leases,
        None => {
            // Wait for any commands of a failed attempt that are still in flight.
            shared.commit(&MoveOp::GetState).await?;
            local_ids(shared, &*shared.read_view().await?)?.collect()
        }
    };

    let mut etcd_leases = list(shared, member).await?;
    let mut changes: Vec<(u64, u64)> =
        local_leases.difference(&etcd_leases).map(|lease| (*lease, 0)).collect();

    for chunk in
        etcd_leases.difference(&local_leases).copied().collect::<Vec<_>>().chunks(CALLS_MAX)
    {
        let fetch_ttl = async |&id: &u64| {
            shared
                .call(member, rpc::LEASE_TIME_TO_LIVE, &LeaseTimeToLiveRequest { id, keys: false })
                .await
        };
        for (lease, response) in chunk.iter().zip(join_all(chunk.iter().map(fetch_ttl)).await) {
            match response?.granted_ttl {
                0 => _ = etcd_leases.remove(lease), // The lease has ended since it was listed.
                ttl_s => changes.push((*lease, ttl_s)),
            }
        }
    }

    commit(shared, &changes).await?;
    shared.leader.borrow_mut().copied_leases = Some(etcd_leases.clone());
    Ok(etcd_leases)
}

/// Creates each lease that a key of the copy refers to but that is missing from the copy. Otherwise
/// those keys would never expire. This step is needed when the move ends while etcd still accepts
/// writes.
pub async fn create_missing(shared: &Shared) -> Result<()> {
    if let Ok(member) = shared.best_member() {
        let _ = copy(shared, member).await; // Ignore errors, so that the move can end without etcd.
    }
    let view = shared.read_view().await?;
    let meter = shared.new_meter();
    let next_lease = |lease: &u64| view.next_attached_lease(*lease, &meter);
    let attached_leases = std::iter::successors(next_lease(&0), next_lease);
    let missing_leases = attached_leases
        .filter(|lease| !view.has_lease(*lease, &meter))
        .map(|lease| (lease, ENDED_TTL_S));
    commit(shared, &missing_leases.collect::<Vec<_>>()).await
}

/// Replaces the set of leases that the mover keeps alive on etcd. New leases are due for renewal
/// immediately.
pub fn keep_alive(shared: &Shared, leases: &BTreeSet<u64>) {
    let renewals = &mut shared.leader.borrow_mut().lease_renewals;
    let old_renewals = renewals.take().unwrap_or_default();
    *renewals = Some(
        leases
            .iter()
            .map(|&lease| (lease, old_renewals.get(&lease).copied().unwrap_or_default()))
            .collect(),
    );
}

/// Waits until every lease in `LeaderState::lease_renewals` has been renewed once.
pub async fn await_renewals(shared: &Shared) {
    while shared
        .leader
        .borrow()
        .lease_renewals
        .iter()
        .flatten()
        .any(|(_, renew_at)| *renew_at == Nanos(0))
    {
        shared.sleep(ms(5)).await;
    }
}

/// Among the leases that the mover keeps alive on etcd, returns the ids of those for which
/// `predicate` is true. Its arguments are a lease's id and next renewal time.
fn find_leases(shared: &Shared, predicate: impl Fn(u64, Nanos) -> bool) -> Vec<u64> {
    let renewals = &shared.leader.borrow().lease_renewals;
    renewals
        .iter()
        .flatten()
        .filter_map(|(&lease, &renew_at)| predicate(lease, renew_at).then_some(lease))
        .collect()
}

/// Renews the leases that are due on etcd, and schedules the next renewal of each for a quarter of
/// its TTL later.
pub async fn renew_due(shared: &Shared) -> Result<()> {
    let now = shared.now();
    let due_leases = find_leases(shared, |_, renew_at| renew_at <= now);
    if due_leases.is_empty() {
        return Ok(());
    }
    let Renewed { ttls, result } = renew(shared, shared.best_member()?, &due_leases).await;
    let renewals = &mut shared.leader.borrow_mut().lease_renewals;
    for (lease, ttl_s) in ttls {
        if let Some(renew_at) = renewals.as_mut().and_then(|renewals| renewals.get_mut(&lease)) {
            *renew_at = if ttl_s == 0 {
                Nanos::MAX
            } else {
                now.plus(Nanos(ttl_s.saturating_mul(1_000_000_000) / 4))
            };
        }
    }
    result
}

pub struct Renewed {
    /// The id and TTL from each response. A TTL of 0 means that the lease has ended.
    ttls: Vec<(u64, u64)>,
    /// The first error, if there was one.
    pub result: Result<()>,
}

/// Renews leases on etcd.
pub async fn renew(shared: &Shared, member: usize, leases: &[u64]) -> Renewed {
    let renew_chunk = async |chunk: &[u64]| {
        let requests: Vec<Vec<u8>> =
            chunk.iter().map(|&id| LeaseId { id }.encode_to_vec()).collect();
        let requests: Vec<&[u8]> = requests.iter().map(Vec::as_slice).collect();
        let responses =
            shared.call_many(member, rpc::LEASE_KEEP_ALIVE.path, &requests, CALL_TIMEOUT).await?;
        let responses = responses.iter().map(|response| shared.decode(member, response));
        responses.collect::<Result<Vec<LeaseKeepAliveResponse>, _>>()
    };

    let mut ttls = Vec::new();
    let mut result = Ok(());
    for round in leases.chunks(LEASES_PER_STREAM * STREAMS_MAX) {
        for responses in
            join_all(round.chunks(round.len().div_ceil(STREAMS_MAX)).map(renew_chunk)).await
        {
            match responses {
                Ok(responses) => ttls.extend(
                    responses.iter().map(|response| (response.id, response.ttl.max(0) as u64)),
                ),
                Err(failure) => result = result.and(Err(failure.into())),
            }
        }
        if result.is_err() {
            break;
        }
    }
    Renewed { ttls, result }
}

/// Grants each of `leases` on etcd, unless etcd already has it.
pub async fn grant(
    shared: &Shared,
    member: usize,
    view: &ReadView,
    leases: impl Iterator<Item = u64>,
) -> Result<()> {
    let is_missing = |lease: &u64| {
        *lease != 0
            && shared
                .leader
                .borrow()
                .lease_renewals
                .as_ref()
                .is_none_or(|renewals| !renewals.contains_key(lease))
    };
    let missing_leases: BTreeSet<u64> = leases.filter(is_missing).collect();
    let grant = async |lease: &u64| {
        let ttl = view.ttl_s(*lease, &shared.new_meter()).unwrap_or(ENDED_TTL_S);
        let request = LeaseGrantRequest { id: *lease, ttl };
        let result = shared.call(member, rpc::LEASE_GRANT, &request).await;
        result.or_else(|error| error.ignore("lease already exists"))?;
        shared
            .leader
            .borrow_mut()
            .lease_renewals
            .get_or_insert_default()
            .insert(*lease, shared.now().plus(ms(500)));
        Ok(())
    };
    call_for_each(&Vec::from_iter(missing_leases), grant).await
}

/// Runs `call` for each lease, with at most `CALLS_MAX` calls in flight.
async fn call_for_each(leases: &[u64], call: impl AsyncFn(&u64) -> Result<()>) -> Result<()> {
    for chunk in leases.chunks(CALLS_MAX) {
        join_all(chunk.iter().map(async |lease| call(lease).await))
            .await
            .into_iter()
            .collect::<Result<()>>()?;
    }
    Ok(())
}

/// Makes etcd's leases match those of `view`. etcd must be at the view's revision, so that revoking
/// a lease deletes no keys.
pub async fn sync_to_source(shared: &Shared, member: usize, view: &ReadView) -> Result<()> {
    let revoke = async |lease: &u64| {
        let request = LeaseId { id: *lease };
        shared
            .call(member, rpc::LEASE_REVOKE, &request)
            .await
            .or_else(|error| error.ignore("lease not found"))?;
        shared.leader.borrow_mut().lease_renewals.get_or_insert_default().remove(lease);
        Ok(())
    };
    let meter = shared.new_meter();
    call_for_each(&find_leases(shared, |lease, _| !view.has_lease(lease, &meter)), revoke).await?;

    // A lease without keys may have expired on etcd while the mover was disconnected. Forget such a
    // lease, so that it is granted again.
    shared
        .leader
        .borrow_mut()
        .lease_renewals
        .get_or_insert_default()
        .retain(|_, renew_at| *renew_at != Nanos::MAX);
    grant(shared, member, view, local_ids(shared, view)?).await
}
