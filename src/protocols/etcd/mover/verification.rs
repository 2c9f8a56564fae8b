//! Verifies that both clusters hold the same history by comparing their HashKV hashes.
//!
//! An etcd cluster that was restored from a backup can have the same cluster id and revisions as
//! before, but different contents. A restore closes all connections, so a verification is valid
//! only while the connections that existed at its start stay open.

use std::sync::Arc;

use futures_lite::future::try_zip;
use quorate_base::Nanos;
use quorate_codecs::etcd::{HashKvRequest, HashKvResponse, rpc};
use quorate_kv::ReadView;
use quorate_kv::move_state::{MoveOp, Verification};

use crate::door::ViewHasher;
use crate::mover::error::{Error, Result};
use crate::mover::links::LinkId;
use crate::mover::ms;
use crate::mover::shared::Shared;
use crate::mover::source::probe_request;

/// The shortest interval between two periodic verifications.
const INTERVAL_MS: u64 = 300_000;
/// A hash stalls an etcd member, so the interval is at least this multiple of its duration.
const INTERVAL_PER_STALL: u64 = 1000;
/// The timeout of a `HashKV` call. It is long because etcd reads its whole database to compute a
/// hash.
const HASH_TIMEOUT: Nanos = ms(300_000);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemberHash {
    pub value: u32,
    pub revision: u64,
    pub compact_revision: u64,
}

/// Identifies a period of uninterrupted connection to one etcd member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Connection {
    /// A counter that changes whenever the watch fails.
    restart_count: u64,
    link: LinkId,
}

/// A successful verification.
pub struct Verified {
    pub result: Verification,
    /// The time that etcd needed for its hash.
    stall: Nanos,
    /// The connections that were open when it began.
    connections: Vec<Connection>,
}

fn current_connection(shared: &Shared, member: usize) -> Option<Connection> {
    Some(Connection {
        restart_count: shared.leader.borrow().restart_count,
        link: shared.links.borrow().shared_id(member)?,
    })
}

/// The interval between two periodic verifications. A verification expires after two intervals.
pub fn interval_ms(shared: &Shared) -> u64 {
    let stall_ms =
        shared.leader.borrow().verified.as_ref().map_or(0, |verified| verified.stall.as_millis());
    INTERVAL_MS.max(stall_ms * INTERVAL_PER_STALL)
}

fn is_replicating(shared: &Shared) -> bool {
    let leader = shared.leader.borrow();
    leader.watch_member.is_some() || leader.replicated_revision.is_some()
}

/// Whether a verification has succeeded since the connection to `member` was opened.
pub fn is_connection_verified(shared: &Shared, member: usize) -> bool {
    let connection = current_connection(shared, member);
    let leader = shared.leader.borrow();
    connection
        .zip(leader.verified.as_ref())
        .is_some_and(|(connection, verified)| verified.connections.contains(&connection))
}

/// Returns the current connection to `member`, if it is verified and replication is running.
pub fn verified_connection(shared: &Shared, member: usize) -> Option<Connection> {
    let is_valid = is_replicating(shared)
        && shared.move_state().failure().is_none()
        && is_connection_verified(shared, member);
    current_connection(shared, member).filter(|_| is_valid)
}

/// The result to show to the operator. Each change of the primary clears the replicated one.
pub fn last_result(shared: &Shared) -> Option<Verification> {
    let is_valid = shared.best_member().is_ok_and(|member| is_connection_verified(shared, member));
    let own_result = shared
        .leader
        .borrow()
        .verified
        .as_ref()
        .filter(|_| is_valid)
        .map(|verified| verified.result.clone());
    shared.move_state().verification.clone().or(own_result)
}

/// Whether the etcd member that a switch or rollback would use lacks a valid verification.
pub fn is_missing(shared: &Shared) -> bool {
    shared.best_member().is_ok_and(|member| verified_connection(shared, member).is_none())
}

/// Fetches a member's hash at `revision`, or at the member's current revision if `revision` is 0.
pub async fn fetch_hash(shared: &Shared, member: usize, revision: u64) -> Result<MemberHash> {
    shared.source_revision(member).await?; // The linearizable read makes the member catch up.
    // The member may fall silent while it hashes, which closes its shared connection.
    let call = shared.open_stream(member, rpc::HASH_KV, &HashKvRequest { revision });
    let response: HashKvResponse =
        shared.next_message_within(&call, HASH_TIMEOUT).await?.ok_or(Error::SourceTimeout)?;
    Ok(MemberHash {
        value: response.hash,
        revision: if revision == 0 {
            response.header.unwrap_or_default().revision
        } else {
            revision
        },
        compact_revision: response.compact_revision.max(0) as u64,
    })
}

/// Runs a verification whenever no verification is valid, or the last verification is older than
/// `interval_ms`.
pub async fn run(shared: &Shared) {
    shared.run_periodically("verification", ms(50), || verify_if_due(shared)).await;
}

async fn verify_if_due(shared: &Shared) -> Result<()> {
    let is_due = last_result(shared).is_none_or(|verification| {
        verification.failure.is_none()
            && (is_missing(shared)
                || shared.wall_ms.get().abs_diff(verification.wall_ms) >= interval_ms(shared))
    });
    if !is_due || !is_replicating(shared) || shared.best_member().is_err() {
        return Ok(());
    }
    let start = shared.now();
    let result = verify(shared).await;
    shared.leader.borrow_mut().is_verifying = false;
    // A hash is expensive for etcd, so a failed attempt is not repeated at once.
    shared.sleep(if result.is_err() { shared.now().since(start) } else { Nanos(0) }).await;
    result
}

/// Whether `revision` is the member's compaction revision. Two reads show this much faster than a
/// hash would.
async fn has_compacted_to(shared: &Shared, member: usize, revision: u64) -> Result<bool> {
    let is_compacted =
        async |revision| match shared.call(member, rpc::RANGE, &probe_request(revision)).await {
            Err(error) if !error.is_compacted() => Err(error),
            result => Ok(result.is_err()),
        };
    Ok(!is_compacted(revision.max(1)).await?
        && (revision < 2 || is_compacted(revision - 1).await?))
}

/// The memory for the local hash. It suffices for one pass over a million versions.
const HASH_BYTES_MAX: usize = 32 << 20;

async fn verify(shared: &Shared) -> Result<()> {
    let member = shared.best_member()?;
    let restart_count = shared.leader.borrow().restart_count;
    let members: Vec<usize> = shared.usable_members().collect();
    let connections =
        members.iter().filter_map(|member| current_connection(shared, *member)).collect();
    let view = shared.read_view().await?;
    let compact_revision = view.compacted();
    let revision =
        shared.leader.borrow().replicated_revision.unwrap_or(u64::MAX).min(view.revision());
    if revision < shared.leader.borrow().resume_revision {
        return Ok(()); // The hash would omit changes that an earlier watch has delivered.
    }
    if revision < compact_revision || !has_compacted_to(shared, member, compact_revision).await? {
        return Ok(()); // One cluster has a compaction that the other has not copied yet.
    }

    // If `revision` is the compaction revision, ask for the current revision (0) instead. Otherwise
    // etcd would return the hash that it stored during that compaction.
    let requested_revision = if revision == compact_revision { 0 } else { revision };
    let member = choose_hashing_member(shared, members, member);

    let etcd_task = async {
        let start = shared.now();
        let hash = fetch_hash(shared, member, requested_revision).await?;
        let is_comparable = (hash.revision, hash.compact_revision) == (revision, compact_revision);
        if is_comparable {
            Ok((hash.value, shared.now().since(start)))
        } else {
            Err(Error::CompactionsDiffer)
        }
    };
    let local_task = hash_view(shared, view, revision);

    shared.leader.borrow_mut().is_verifying = true;
    let ((etcd_hash, stall), local_hash) = try_zip(etcd_task, local_task).await?;
    if etcd_hash != local_hash {
        let url = shared.config.servers[member].url();
        let reason = format!(
            "at revision {revision}, {url} has the hash {etcd_hash} and this cluster has \
             {local_hash}"
        );
        return shared.report_surprise(reason).await;
    }

    if shared.leader.borrow().restart_count == restart_count {
        shared.commit(&MoveOp::Verified { revision, failure: None }).await?;
        let result = Verification { revision, wall_ms: shared.wall_ms.get(), failure: None };
        shared.leader.borrow_mut().verified = Some(Verified { result, stall, connections });
    }
    Ok(())
}

/// A member applies no writes while it hashes. So the mover asks only one, and spares
/// `best_member`, to which the movers send their requests.
fn choose_hashing_member(shared: &Shared, members: Vec<usize>, best_member: usize) -> usize {
    let others = Vec::from_iter(members.into_iter().filter(|other| *other != best_member));
    let index = (shared.services.random)() as usize % others.len().max(1);
    others.get(index).copied().unwrap_or(best_member)
}

async fn hash_view(shared: &Shared, view: Arc<ReadView>, revision: u64) -> Result<u32> {
    let mut hasher = ViewHasher::new(&view, revision, HASH_BYTES_MAX);
    loop {
        match hasher.step(&view, &shared.new_meter()) {
            Err(error) => return Err(Error::Unreadable(error.to_string())),
            Ok(Some(hash)) => return Ok(hash),
            Ok(None) => shared.yield_now().await,
        }
    }
}
