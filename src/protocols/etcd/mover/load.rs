//! Loads an etcd snapshot into the local copy through the log, in commands of bounded size.

use std::collections::VecDeque;
use std::pin::Pin;

use futures_lite::future::or;
use quorate_codecs::etcd::{EmptyRequest, SnapshotResponse, rpc};
use quorate_kv::move_state::MoveOp;
use quorate_kv::ops::{KEY_MAX, reply_flag};
use quorate_kv::{KeyChange, put_change};

use crate::bolt::Database;
use crate::bolt::records::{self, Change};
use crate::mover::error::{Error, Result};
use crate::mover::feed::Feed;
use crate::mover::shared::{CommitReply, LoadProgress, Shared};
use crate::mover::snapshot::{self, ChecksumVerifier, Spool};
use crate::mover::{leases, ms};

/// The maximum number of changes and of bytes in one command, which keep the time to apply it
/// short. A command with a single change may exceed `BYTES_MAX`.
const CHANGES_MAX: usize = 250;
const BYTES_MAX: usize = 256 << 10;
/// The size in bytes of the largest change, or list of users, that fits into a batch of the log.
const CHANGE_BYTES_MAX: usize = (2 << 20) - (32 << 10);
/// The maximum number of commands that are proposed but not yet applied.
const PENDING_MAX: usize = 8;

/// Batches changes into commands, and keeps several commands in flight.
#[derive(Default)]
pub struct ChangeBatcher<'a> {
    changes: Vec<u8>,
    change_count: usize,
    pending_commits: VecDeque<Pin<Box<dyn Future<Output = Result<CommitReply>> + 'a>>>,
}

impl<'a> ChangeBatcher<'a> {
    /// Whether the collected changes must be proposed before `key_change` is added. Fails if the
    /// change is too large for any command.
    pub fn is_full_for(&self, key_change: &KeyChange<'_>) -> Result<bool> {
        let key_bytes = key_change.record.key.len();
        let value_bytes = key_change.record.value.len();
        let change_bytes = key_bytes + value_bytes;
        if key_bytes > KEY_MAX || change_bytes > CHANGE_BYTES_MAX {
            let revision = key_change.revision.0;
            return Err(Error::ChangeTooLarge {
                revision,
                key_bytes,
                value_bytes,
                limit: CHANGE_BYTES_MAX,
            });
        }
        Ok(self.change_count >= CHANGES_MAX
            || self.change_count > 0 && self.changes.len() + change_bytes > BYTES_MAX)
    }

    pub fn is_empty(&self) -> bool {
        self.change_count == 0
    }

    pub fn push(&mut self, key_change: &KeyChange<'_>) {
        put_change(key_change, &mut self.changes);
        self.change_count += 1;
    }

    /// Builds a command from the collected changes and proposes it. Waits if too many commands are
    /// in flight.
    pub async fn propose(
        &mut self,
        shared: &'a Shared,
        make_command: impl FnOnce(Vec<u8>) -> MoveOp,
    ) -> Result<()> {
        self.change_count = 0;
        self.pending_commits
            .push_back(Box::pin(shared.commit(&make_command(std::mem::take(&mut self.changes)))));
        self.wait_for_pending(PENDING_MAX - 1).await
    }

    /// Waits until at most `pending_max` commands are pending.
    pub async fn wait_for_pending(&mut self, pending_max: usize) -> Result<()> {
        while self.pending_commits.len() > pending_max
            && let Some(oldest_commit) = self.pending_commits.front_mut()
        {
            oldest_commit.await?;
            self.pending_commits.pop_front();
        }
        Ok(())
    }
}

/// Removes all keys and leases of the copy.
pub async fn clear(shared: &Shared) -> Result<()> {
    while shared.commit(&MoveOp::Clear).await?.flags & reply_flag::MORE != 0 {}
    Ok(())
}

pub async fn run(shared: &Shared) -> Result<()> {
    shared.leader.borrow_mut().load_progress =
        LoadProgress { step: "clearing", bytes: 0, total_bytes: 0 };
    clear(shared).await?;
    let member = shared.best_member()?;
    let mut feed = Feed::open(shared, member, shared.source_revision(member).await? + 1);
    let loaded = or(feed.store(shared), copy_snapshot(shared, member)).await?;
    shared.leader.borrow_mut().feed = Some(feed);
    shared.commit(&loaded).await.map(drop)
}

/// Returns the command that completes the load.
async fn copy_snapshot(shared: &Shared, member: usize) -> Result<MoveOp> {
    let (mut database, total_bytes) = download(shared, member).await?;
    shared.clear_error("loading");
    commit_users(shared, &mut database).await?;
    leases::commit(shared, &snapshot::read_leases(&mut database)?).await?;

    let mut batcher = ChangeBatcher::default();
    let mut revision = 1;
    let mut bytes = 0;
    if let Some(mut changes) = database.bucket(records::KEY)? {
        while let Some(change) = changes.next_record(Change::decode)? {
            revision = change.revision.main.max(revision);
            let key_change = snapshot::to_key_change(&change);
            if batcher.is_full_for(&key_change)? {
                shared.leader.borrow_mut().load_progress =
                    LoadProgress { step: "replicating", bytes, total_bytes };
                batcher.propose(shared, |changes| MoveOp::Load { changes }).await?;
            }
            if !change.key.is_empty() {
                bytes += change.value_len() as u64;
                batcher.push(&key_change);
            }
        }
    }

    batcher.propose(shared, |changes| MoveOp::Load { changes }).await?;
    batcher.wait_for_pending(0).await?;
    let compacted = snapshot::read_compact_revision(&mut database)?;
    Ok(MoveOp::Loaded { revision, compacted })
}

/// Copies etcd's users and roles. This requires downloading a whole snapshot, because etcd reveals
/// password hashes nowhere else.
pub async fn copy_users(shared: &Shared, member: usize) -> Result<()> {
    commit_users(shared, &mut download(shared, member).await?.0).await
}

async fn commit_users(shared: &Shared, database: &mut Database<Box<dyn Spool>>) -> Result<()> {
    let command =
        MoveOp::SetAuth { users: snapshot::read_users(database)?, secret: shared.random_bytes() };
    if command.encode(0).len() > CHANGE_BYTES_MAX {
        return Err(Error::UsersTooLarge { limit: CHANGE_BYTES_MAX });
    }
    shared.commit(&command).await.map(drop)
}

/// Downloads a snapshot that contains all writes acknowledged so far. Returns the snapshot and its
/// size.
async fn download(shared: &Shared, member: usize) -> Result<(Database<Box<dyn Spool>>, u64)> {
    // A snapshot reflects only the member's local state, so first make the member catch up by
    // sending it a linearizable read.
    shared.source_revision(member).await?;
    let mut spool = (shared.services.create_spool)().map_err(Error::Spool)?;
    let mut checksum = ChecksumVerifier::default();
    let call = shared.open_stream(member, rpc::SNAPSHOT, &EmptyRequest {});
    while let Some(response) =
        shared.next_message_within::<SnapshotResponse>(&call, ms(10_000)).await?
    {
        spool.append(&response.blob).map_err(Error::Spool)?;
        checksum.update(&response.blob);
        let bytes = spool.length();
        let total_bytes = spool.length() + response.remaining_bytes;
        shared.leader.borrow_mut().load_progress =
            LoadProgress { step: "downloading", bytes, total_bytes };
    }
    if !checksum.is_valid() {
        return Err(Error::SnapshotChecksum(call.url.clone()));
    }
    let length = spool.length();
    Ok((Database::open(spool)?, length))
}
