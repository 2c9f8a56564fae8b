//! Proves that both systems hold the same history, by etcd's own hash.
//!
//! A restored etcd can have the same cluster id and the same revisions with other contents. A restore ends all connections, so
//! a proof is valid only as long as the connections that existed when it began.

use quorate_base::Nanos;
use quorate_bolt::HashKv;
use quorate_etcd::hash_slice;
use quorate_realms::kv::Walk;
use quorate_realms::kv::source::Move;
use quorate_wire::protobuf::{number_in, put_number};

use crate::hub::{Hub, Result, all, ms};
use crate::links::LinkId;
use crate::old::{RANGE, message, probe, revision_in};

/// The time between two proofs, and the age up to which one counts.
const EVERY_MS: u64 = 300_000;
pub const AGE_MAX_MS: u64 = 600_000;
/// etcd reads its whole database for a hash.
const PATIENCE: Nanos = ms(120_000);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hash {
    pub value: u64,
    pub revision: u64,
    pub compacted: u64,
}

/// An uninterrupted contact with one etcd member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Contact {
    /// Changes whenever the watch or the feed starts again.
    doubts: u64,
    pub link: LinkId,
}

/// `None` unless the member is connected and the watch or the feed is running.
fn contact(hub: &Hub, member: usize) -> Option<Contact> {
    let work = hub.work.borrow();
    let link = hub.links.borrow().shared_id(member)?;
    (work.watching.is_some() || work.fed.is_some()).then_some(Contact { doubts: work.doubts, link })
}

/// The current contact with this member, if the hashes were equal during it.
pub fn proven(hub: &Hub, member: usize) -> Option<Contact> {
    let is_equal = hub.source().proof.as_ref().is_some_and(|proof| proof.failure.is_none());
    contact(hub, member).filter(|contact| is_equal && hub.work.borrow().proven.contains(contact))
}

/// Whether the member that a switch or a return would use has no valid proof.
pub fn is_missing(hub: &Hub) -> bool {
    hub.best().is_ok_and(|member| proven(hub, member).is_none())
}

/// A member's hash at this revision, or at its current one if it is 0.
pub async fn ask(hub: &Hub, member: usize, revision: u64) -> Result<Hash> {
    hub.revision(member).await?; // The member catches up.
    let request = message(|out| put_number(out, 1, revision));
    let response =
        hub.call_many(member, "/etcdserverpb.Maintenance/HashKV", &[&request], PATIENCE).await?.concat();
    Ok(Hash {
        value: number_in(&response, 2),
        revision: if revision == 0 { revision_in(&response) } else { revision },
        compacted: (number_in(&response, 3) as i64).max(0) as u64,
    })
}

/// Makes a proof whenever there is no valid one, or the last one is old.
pub async fn run(hub: &Hub) {
    hub.repeat("the proof", ms(50), async || {
        let is_due = hub.source().proof.as_ref().is_none_or(|proof| {
            proof.failure.is_none()
                && (is_missing(hub) || hub.wall_ms.get().abs_diff(proof.wall_ms) >= EVERY_MS)
        });
        if is_due && hub.best().is_ok_and(|member| contact(hub, member).is_some()) {
            let begin = hub.now();
            let result = prove(hub).await;
            // A hash is expensive for etcd, so a failed attempt is not repeated at once.
            hub.sleep(Nanos(hub.now().since(begin).0 * u64::from(result.is_err()))).await;
            result?;
        }
        Ok(())
    })
    .await;
}

/// Whether this is the member's compaction revision. Two reads tell that much faster than a hash.
async fn has_compacted_to(hub: &Hub, member: usize, revision: u64) -> Result<bool> {
    let is_gone = async |revision| match hub.call(member, RANGE, &probe(revision)).await {
        Err(failure) if !failure.is_compacted() => Err(failure),
        result => Ok(result.is_err()),
    };
    Ok(!is_gone(revision.max(1)).await? && (revision < 2 || is_gone(revision - 1).await?))
}

async fn prove(hub: &Hub) -> Result<()> {
    let member = hub.best()?;
    let doubts = hub.work.borrow().doubts;
    let members: Vec<usize> = hub.usable().collect();
    let contacts = members.iter().filter_map(|member| contact(hub, *member)).collect();
    let picture = hub.picture().await?;
    let compacted = picture.compacted();
    let revision = hub.work.borrow().fed.unwrap_or(u64::MAX).min(picture.revision());
    if revision < hub.work.borrow().resumed_at {
        return Ok(()); // The hash would omit changes that an earlier watch has delivered.
    }
    if revision < compacted || !has_compacted_to(hub, member, compacted).await? {
        return Ok(()); // The follower has yet to repeat a compaction.
    }
    // For the compaction revision itself, etcd returns the hash that it stored during that compaction.
    let asked =
        members.iter().map(|member| ask(hub, *member, if revision == compacted { 0 } else { revision }));
    let theirs = all(asked).await.into_iter().collect::<Result<Vec<Hash>>>()?;
    if theirs.is_empty() || theirs.iter().any(|hash| (hash.revision, hash.compacted) != (revision, compacted))
    {
        return Err("the compaction revisions differ for the moment".into());
    }
    let (mut hash, mut walk) =
        (HashKv::new(Some(compacted).filter(|revision| *revision > 0), revision), Walk::default());
    while !hash_slice(&picture, &mut walk, &mut hash, revision) {
        hub.pause().await;
    }
    let own = u64::from(hash.finish());
    let failure = members.iter().zip(&theirs).find(|(_, hash)| hash.value != own).map(|(member, hash)| {
        format!(
            "at revision {revision}, {} has the hash {} and this cluster has {own}",
            hub.config.servers[*member].url(),
            hash.value
        )
    });
    if let Some(why) = &failure {
        tracing::error!("move: the proof has failed: {why}");
    }
    // A copy that differs can make the watch fail again and again. That must not hide the difference.
    if hub.work.borrow().doubts == doubts || failure.is_some() && hub.source().follows() {
        hub.commit(&Move::Proved { revision, failure }).await?;
        hub.work.borrow_mut().proven = contacts;
    }
    Ok(())
}
