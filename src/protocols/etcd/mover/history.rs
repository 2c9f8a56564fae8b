//! Compares a few revisions of etcd's history with this cluster's. This takes milliseconds, whereas
//! a hash of a large state takes a minute. It reveals a restore or a foreign write before
//! replication continues on top of it.

use std::hash::{DefaultHasher, Hash, Hasher};

use quorate_codecs::etcd::WatchResponse;
use quorate_kv::KeyChange;

use crate::mover::error::{Error, Result};
use crate::mover::ms;
use crate::mover::shared::Shared;
use crate::mover::translate::event_record;

/// How many revisions are compared although they are believed to be equal. It exceeds the revisions
/// of one `ReplayRequest`.
const OVERLAP: u64 = 32;

fn add_change(hasher: &mut DefaultHasher, change: &KeyChange<'_>) {
    let record = &change.record;
    let version = (!change.is_deletion).then_some((
        record.value,
        record.create_revision,
        record.version,
        record.lease,
    ));
    (change.revision.0, record.key, version).hash(hasher);
}

/// Whether both clusters have the same changes from shortly before `trusted_revision` up to
/// `last_revision`. Both must have reached the latter. Compacted revisions are skipped.
pub async fn is_equal(
    shared: &Shared,
    member: usize,
    trusted_revision: u64,
    last_revision: u64,
) -> Result<bool> {
    // A difference has grave consequences, so it must not rest on one watch.
    Ok(compare(shared, member, trusted_revision, last_revision).await?
        || compare(shared, member, trusted_revision, last_revision).await?)
}

async fn compare(
    shared: &Shared,
    member: usize,
    trusted_revision: u64,
    last_revision: u64,
) -> Result<bool> {
    let view = shared.read_view().await?;
    let mut start =
        trusted_revision.saturating_sub(OVERLAP).max(view.compacted().min(trusted_revision)).max(1);

    let etcd_hash = loop {
        if start >= last_revision {
            return Ok(true);
        }
        match hash_events(shared, member, start, last_revision).await? {
            Events::Hash(hash) => break hash,
            Events::Compacted(revision) => start = revision.max(start + 1),
        }
    };

    let mut hasher = DefaultHasher::new();
    let cursor = view.walk_after(start, &shared.new_meter());
    let mut cursor = cursor.map_err(|_| Error::UnreadableHistory)?;
    let mut is_past_end = false;
    loop {
        let is_done = view.walk(&mut cursor, 1024, &shared.new_meter(), |change| {
            match change.revision.0 > last_revision {
                true => is_past_end = true,
                false => add_change(&mut hasher, change),
            }
        });

        if is_done.map_err(|_| Error::UnreadableHistory)? || is_past_end {
            return Ok(hasher.finish() == etcd_hash);
        }
        shared.yield_now().await;
    }
}

enum Events {
    Hash(u64),
    Compacted(u64),
}

/// Hashes etcd's events after the revision `start`. The watch begins one revision earlier, because
/// etcd may have dropped some events of its compaction revision.
async fn hash_events(
    shared: &Shared,
    member: usize,
    start: u64,
    last_revision: u64,
) -> Result<Events> {
    let call = shared.watch(member, (&[0], &[0]), start);
    let mut hasher = DefaultHasher::new();
    let mut revision = 0;
    while let Some(response) = shared.next_message_within::<WatchResponse>(&call, ms(5000)).await? {
        if response.compact_revision != 0 {
            return Ok(Events::Compacted(response.compact_revision));
        }
        for record in response.events.iter().map(event_record) {
            revision = record.mod_revision;
            if (start + 1..=last_revision).contains(&revision) {
                add_change(&mut hasher, &KeyChange::new((revision, 0), record));
            }
        }
        if revision > last_revision || revision == last_revision && !response.fragment {
            return Ok(Events::Hash(hasher.finish()));
        }
    }
    Err(Error::WatchEnded(call.url.clone()))
}
