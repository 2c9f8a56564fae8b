//! Leases during a move. They are not events, so the mover lists them. While this cluster leads it also keeps them alive on etcd:
//! an expiry there would create a revision of its own.

use std::collections::BTreeSet;

use quorate_base::Nanos;
use quorate_base::planted::{self, Bug};
use quorate_realms::kv::Picture;
use quorate_realms::kv::ops::{Grant, Op};
use quorate_realms::kv::source::Move;
use quorate_wire::protobuf::{number_in, put_number};

use crate::hub::{Hub, Result, all, ms};
use crate::old::{KEEP_ALIVE, LEASES, PATIENCE, TIME_TO_LIVE, message};
use crate::translate::{leases_in, request};

/// The number of calls under way at once, and of leases in one command or on one keep-alive stream.
const CALLS_MAX: usize = 128;
const COMMAND_MAX: usize = 500;
const STREAM_MAX: usize = 128;
const STREAMS_MAX: usize = 16;
/// The TTL for a lease that has ended on one side, while the other side still needs it for its keys.
const ENDED_TTL_S: u64 = 60;

fn naming(lease: u64) -> Vec<u8> {
    message(|out| put_number(out, 1, lease))
}

/// The leases that this member has.
pub async fn list(hub: &Hub, member: usize) -> Result<BTreeSet<u64>> {
    Ok(leases_in(&hub.call(member, LEASES, &[]).await?).collect())
}

/// Sets the TTLs of leases in the copy. A TTL of 0 removes a lease.
pub async fn commit(hub: &Hub, leases: &[(u64, u64)]) -> Result<()> {
    for part in leases.chunks(COMMAND_MAX) {
        hub.commit(&Move::Leases(part.to_vec())).await?;
    }
    Ok(())
}

/// Makes the copy's leases equal to this member's, and returns them. The caller must hold `Hub::chores`.
pub async fn copy(hub: &Hub, member: usize) -> Result<BTreeSet<u64>> {
    let known = hub.work.borrow_mut().copied.take();
    let known = match known {
        Some(known) => known,
        None => {
            hub.commit(&Move::Look).await?; // Commands of an attempt that has failed may still be under way.
            hub.picture().await?.leases().map(|(lease, _)| lease).collect()
        }
    };
    let mut listed = list(hub, member).await?;
    let mut changes: Vec<(u64, u64)> = known.difference(&listed).map(|lease| (*lease, 0)).collect();
    for part in listed.difference(&known).copied().collect::<Vec<_>>().chunks(CALLS_MAX) {
        let ask = async |lease: &u64| hub.call(member, TIME_TO_LIVE, &naming(*lease)).await;
        for (lease, response) in part.iter().zip(all(part.iter().map(ask)).await) {
            match number_in(&response?, 4) {
                0 => _ = listed.remove(lease), // It has ended meanwhile.
                ttl_s => changes.push((*lease, ttl_s)),
            }
        }
    }
    commit(hub, &changes).await?;
    hub.work.borrow_mut().copied = Some(listed.clone());
    Ok(listed)
}

/// Gives every key of the copy its lease, when following ends without a fence. Otherwise such a key would never expire.
pub async fn complete(hub: &Hub) -> Result<()> {
    if let Ok(member) = hub.best() {
        let _ = copy(hub, member).await; // The move must be able to end without etcd.
    }
    let picture = hub.picture().await?;
    let attached = std::iter::successors(picture.next_attached(0), |lease| picture.next_attached(*lease));
    let missing = attached.filter(|lease| !picture.has_lease(*lease)).map(|lease| (lease, ENDED_TTL_S));
    commit(hub, &missing.collect::<Vec<_>>()).await
}

/// Keeps exactly these leases alive on etcd from now on. New ones are renewed at once.
pub fn keep(hub: &Hub, leases: &BTreeSet<u64>) {
    let kept = &mut hub.work.borrow_mut().kept;
    let old = kept.take().unwrap_or_default();
    *kept = Some(leases.iter().map(|lease| (*lease, old.get(lease).copied().unwrap_or_default())).collect());
}

/// Waits until every kept lease has been renewed once.
pub async fn await_renewals(hub: &Hub) {
    while hub.work.borrow().kept.iter().flatten().any(|(_, due)| *due == Nanos(0)) {
        hub.sleep(ms(5)).await;
    }
}

/// Renews the kept leases that are due.
pub async fn renew_due(hub: &Hub) -> Result<()> {
    let now = hub.now();
    let due: Vec<u64> = hub
        .work
        .borrow()
        .kept
        .iter()
        .flatten()
        .filter(|(_, due)| **due <= now)
        .map(|(lease, _)| *lease)
        .collect();
    if due.is_empty() || planted::is(Bug::LetLeasesLapse) && !hub.source().follows() {
        return Ok(());
    }
    let renewed = renew(hub, hub.best()?, &due).await;
    for (lease, ttl_s) in &renewed.0 {
        if let Some(due) = hub.work.borrow_mut().kept.as_mut().and_then(|kept| kept.get_mut(lease)) {
            *due = if *ttl_s == 0 {
                Nanos::MAX
            } else {
                now.plus(Nanos(ttl_s.saturating_mul(1_000_000_000) / 4))
            };
        }
    }
    renewed.1
}

/// Returns the TTL of each lease that etcd has answered for, and the first failure. A TTL of 0 means that the lease has ended.
pub async fn renew(hub: &Hub, member: usize, leases: &[u64]) -> (Vec<(u64, u64)>, Result<()>) {
    let stream = async |part: &[u64]| {
        let requests: Vec<Vec<u8>> = part.iter().copied().map(naming).collect();
        hub.call_many(member, KEEP_ALIVE, &requests.iter().map(Vec::as_slice).collect::<Vec<_>>(), PATIENCE)
            .await
    };
    let (mut renewed, mut result) = (Vec::new(), Ok(()));
    for round in leases.chunks(STREAM_MAX * STREAMS_MAX) {
        for responses in all(round.chunks(round.len().div_ceil(STREAMS_MAX)).map(stream)).await {
            let ttl =
                |response: &Vec<u8>| (number_in(response, 2), (number_in(response, 3) as i64).max(0) as u64);
            match responses {
                Ok(responses) => renewed.extend(responses.iter().map(ttl)),
                Err(failure) => result = result.and(Err(failure.into())),
            }
        }
        if result.is_err() {
            break;
        }
    }
    (renewed, result)
}

/// Grants those of these leases on etcd that it lacks.
pub async fn grant(
    hub: &Hub,
    member: usize,
    picture: &Picture,
    leases: impl Iterator<Item = u64>,
) -> Result<()> {
    let is_missing = |lease: &u64| {
        *lease != 0 && hub.work.borrow().kept.as_ref().is_none_or(|kept| !kept.contains_key(lease))
    };
    let missing: BTreeSet<u64> = leases.filter(is_missing).collect();
    let grant = async |lease: &u64| {
        let (path, request) =
            request(&Op::Grant(Grant { lease: *lease, ttl_s: picture.ttl_s(*lease).unwrap_or(ENDED_TTL_S) }));
        hub.call(member, path, &request).await.or_else(|failure| failure.unless("lease already exists"))?;
        hub.work.borrow_mut().kept.get_or_insert_default().insert(*lease, hub.now().plus(ms(500)));
        Ok::<_, String>(())
    };
    for part in Vec::from_iter(missing).chunks(CALLS_MAX) {
        all(part.iter().map(grant)).await.into_iter().collect::<Result<()>>()?;
    }
    Ok(())
}

/// Makes etcd's leases equal to the picture's. etcd must be at the picture's revision, so that an ended lease has no keys.
pub async fn mirror(hub: &Hub, member: usize, picture: &Picture) -> Result<()> {
    let ended: Vec<u64> = hub
        .work
        .borrow()
        .kept
        .iter()
        .flatten()
        .map(|(lease, _)| *lease)
        .filter(|lease| !picture.has_lease(*lease))
        .collect();
    let revoke = async |lease: &u64| {
        let (path, request) = request(&Op::Revoke { lease: *lease });
        hub.call(member, path, &request).await.or_else(|failure| failure.unless("lease not found"))?;
        hub.work.borrow_mut().kept.get_or_insert_default().remove(lease);
        Ok::<_, String>(())
    };
    for part in ended.chunks(CALLS_MAX) {
        all(part.iter().map(revoke)).await.into_iter().collect::<Result<()>>()?;
    }
    // A lease without keys may have expired on etcd while the link was lost.
    hub.work.borrow_mut().kept.get_or_insert_default().retain(|_, due| *due != Nanos::MAX);
    grant(hub, member, picture, picture.leases().map(|(lease, _)| lease)).await
}
