//! Verifies that both clusters hold the same history by comparing their HashKV hashes.
//!
//! An etcd cluster that was restored from a backup can have the same cluster id and revisions as before, but different contents.
//! A restore closes all connections, so a verification is valid only while the connections that existed at its start stay open.

use quorate_base::Nanos;
use quorate_etcd::ViewHasher;
use quorate_realms::kv::move_state::MoveOp;
use quorate_wire::etcd::{HashKvRequest, rpc};

use crate::error::{Error, Result};
use crate::links::LinkId;
use crate::ms;
use crate::shared::{Shared, join_all};
use crate::source::probe_request;

/// The interval between two verifications.
const INTERVAL_MS: u64 = 300_000;
/// The age at which a verification expires.
pub const AGE_MAX_MS: u64 = 600_000;
/// The timeout of a `HashKV` call. It is long because etcd reads its whole database to compute a hash.
const HASH_TIMEOUT: Nanos = ms(120_000);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemberHash {
    pub value: u32,
    pub revision: u64,
    pub compact_revision: u64,
}

/// Identifies a period of uninterrupted connection to one etcd member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Connection {
    /// A counter that changes whenever the watch or reverse replication restarts.
    restart_count: u64,
    pub link: LinkId,
}

/// The current connection to `member`. Returns `None` if the member is not connected, or if neither the watch nor reverse
/// replication is running.
fn current_connection(shared: &Shared, member: usize) -> Option<Connection> {
    let leader = shared.leader.borrow();
    let link = shared.links.borrow().shared_id(member)?;
    (leader.watch_member.is_some() || leader.replicated_revision.is_some())
        .then_some(Connection { restart_count: leader.restart_count, link })
}

/// Returns the current connection to `member`, if a verification has succeeded since that connection was opened.
pub fn verified_connection(shared: &Shared, member: usize) -> Option<Connection> {
    let has_passed =
        shared.move_state().verification.as_ref().is_some_and(|verification| verification.failure.is_none());
    current_connection(shared, member)
        .filter(|connection| has_passed && shared.leader.borrow().verified_connections.contains(connection))
}

/// Whether the etcd member that a switch or rollback would use lacks a valid verification.
pub fn is_missing(shared: &Shared) -> bool {
    shared.best_member().is_ok_and(|member| verified_connection(shared, member).is_none())
}

/// Fetches a member's hash at `revision`, or at the member's current revision if `revision` is 0.
pub async fn fetch_hash(shared: &Shared, member: usize, revision: u64) -> Result<MemberHash> {
    shared.source_revision(member).await?; // The linearizable read makes the member catch up.
    let response = shared.call_within(member, rpc::HASH_KV, &HashKvRequest { revision }, HASH_TIMEOUT).await?;
    Ok(MemberHash {
        value: response.hash,
        revision: if revision == 0 { response.header.unwrap_or_default().revision } else { revision },
        compact_revision: response.compact_revision.max(0) as u64,
    })
}

/// Runs a verification whenever no verification is valid, or the last verification is older than `INTERVAL_MS`.
pub async fn run(shared: &Shared) {
    shared.run_periodically("verification", ms(50), || verify_if_due(shared)).await;
}

async fn verify_if_due(shared: &Shared) -> Result<()> {
    let is_due = shared.move_state().verification.as_ref().is_none_or(|verification| {
        verification.failure.is_none()
            && (is_missing(shared) || shared.wall_ms.get().abs_diff(verification.wall_ms) >= INTERVAL_MS)
    });
    if !is_due || !shared.best_member().is_ok_and(|member| current_connection(shared, member).is_some()) {
        return Ok(());
    }
    let start = shared.now();
    let result = verify(shared).await;
    // A hash is expensive for etcd, so a failed attempt is not repeated at once.
    shared.sleep(if result.is_err() { shared.now().since(start) } else { Nanos(0) }).await;
    result
}

/// Whether `revision` is the member's compaction revision. Two reads show this much faster than a hash would.
async fn has_compacted_to(shared: &Shared, member: usize, revision: u64) -> Result<bool> {
    let is_compacted = async |revision| match shared.call(member, rpc::RANGE, &probe_request(revision)).await {
        Err(error) if !error.is_compacted() => Err(error),
        result => Ok(result.is_err()),
    };
    Ok(!is_compacted(revision.max(1)).await? && (revision < 2 || is_compacted(revision - 1).await?))
}

/// The memory for the local hash. It suffices for one pass over a million versions.
const HASH_BYTES_MAX: usize = 32 << 20;

async fn verify(shared: &Shared) -> Result<()> {
    let member = shared.best_member()?;
    let restart_count = shared.leader.borrow().restart_count;
    let members: Vec<usize> = shared.usable_members().collect();
    let connections = members.iter().filter_map(|member| current_connection(shared, *member)).collect();
    let view = shared.read_view().await?;
    let compact_revision = view.compacted();
    let revision = shared.leader.borrow().replicated_revision.unwrap_or(u64::MAX).min(view.revision());
    if revision < shared.leader.borrow().resume_revision {
        return Ok(()); // The hash would omit changes that an earlier watch has delivered.
    }
    if revision < compact_revision || !has_compacted_to(shared, member, compact_revision).await? {
        return Ok(()); // One cluster has a compaction that the other has not copied yet.
    }
    // If `revision` is the compaction revision, ask for the current revision (0) instead. Otherwise etcd would return the hash
    // that it stored during that compaction.
    let requested_revision = if revision == compact_revision { 0 } else { revision };
    let requests = members.iter().map(|member| fetch_hash(shared, *member, requested_revision));
    let etcd_hashes = join_all(requests).await.into_iter().collect::<Result<Vec<MemberHash>>>()?;
    if etcd_hashes.is_empty()
        || etcd_hashes.iter().any(|hash| (hash.revision, hash.compact_revision) != (revision, compact_revision))
    {
        return Err(Error::CompactionsDiffer);
    }
    let mut hasher = ViewHasher::new(&view, revision, HASH_BYTES_MAX);
    let local_hash = loop {
        match (hasher.step(&view), view.error()) {
            (_, Some(error)) => return Err(Error::Unreadable(error.to_string())),
            (Some(hash), _) => break hash,
            (None, _) => shared.yield_now().await,
        }
    };
    let failure = members.iter().zip(&etcd_hashes).find(|(_, hash)| hash.value != local_hash).map(|(member, hash)| {
        let url = shared.config.servers[*member].url();
        format!("at revision {revision}, {url} has the hash {} and this cluster has {local_hash}", hash.value)
    });
    if let Some(error) = &failure {
        tracing::error!("move: verification has failed: {error}");
    }
    // Record a mismatch even if the watch has restarted, because a divergent copy can make the watch fail repeatedly.
    if shared.leader.borrow().restart_count == restart_count || failure.is_some() && shared.move_state().is_following()
    {
        shared.commit(&MoveOp::Verified { revision, failure }).await?;
        shared.leader.borrow_mut().verified_connections = connections;
    }
    Ok(())
}
