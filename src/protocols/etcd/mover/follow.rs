//! Keeps the local copy current while etcd is the primary. One watch on all keys delivers the
//! changes. The mover polls etcd for its leases, compactions and users.

use futures_lite::future::or;
use quorate_base::Nanos;
use quorate_codecs::etcd::{WatchResponse, rpc};
use quorate_kv::KeyChange;
use quorate_kv::move_state::{MoveOp, Phase};

use crate::mover::error::{Error, Result};
use crate::mover::feed::Feed;
use crate::mover::load::{self, ChangeBatcher};
use crate::mover::shared::Shared;
use crate::mover::source::{CALL_TIMEOUT, PROBE_KEY, probe_request};
use crate::mover::translate::event_record;
use crate::mover::{fence, history, leases, ms, verification};

/// The watch is reopened if the copy lags and makes no progress for this long.
const STALL_TIMEOUT: Nanos = ms(3000);

/// After a command with several revisions, the mover lets the next ones accumulate. Each command
/// costs every node a write to its log.
const LINGER_PER_REVISION: Nanos = ms(1);
const LINGER_MAX: Nanos = ms(10);

pub async fn run(shared: &Shared) {
    let watch_task = shared.run_periodically("following", ms(0), || follow_one_member(shared));
    let lag_task =
        shared.run_periodically("reading etcd's revision", ms(200), || measure_lag(shared));
    let lease_task = shared.run_periodically("copying leases", ms(1000), || copy_leases(shared));
    let compaction_task = shared.run_periodically("copying compactions", ms(500), async || {
        let _guard = shared.copy_lock.lock(shared).await;
        copy_compaction(shared, shared.best_member()?).await
    });
    let user_task =
        shared.run_periodically("copying users", ms(1000), || copy_changed_users(shared));

    or(
        or(watch_task, lag_task),
        or(or(lease_task, compaction_task), or(user_task, reopen_source(shared))),
    )
    .await;
}

/// Watches one member of etcd until the watch ends or stalls.
async fn follow_one_member(shared: &Shared) -> Result<()> {
    let feed = shared.leader.borrow_mut().feed.take();
    let member = match &feed {
        Some(feed) => feed.member,
        None => shared.wait_for(|| shared.best_member().ok()).await,
    };

    let result = or(watch(shared, member, feed), detect_stall(shared, member)).await;
    if let Err(error @ Error::ChangeTooLarge { .. }) = &result {
        // If this fails, the next attempt reports it.
        let _ = shared.report_surprise(error.to_string()).await;
    }

    let leader = &mut *shared.leader.borrow_mut();
    leader.watch_member = None;
    // Behind a proxy, the end of the watch may be the only sign of a restore. The seal ends the
    // watch too.
    leader.restart_count += u64::from(!shared.move_state().is_sealed);
    result
}

async fn copy_leases(shared: &Shared) -> Result<()> {
    let member = shared.best_member()?;
    let start = shared.now();
    let guard = shared.copy_lock.lock(shared).await;
    leases::copy(shared, member).await?;
    drop(guard);

    // Back off in proportion to the time taken, so that listing many leases does not keep etcd
    // busy.
    shared.sleep(Nanos(shared.now().since(start).0.min(CALL_TIMEOUT.0) * 10)).await;
    Ok(())
}

async fn copy_changed_users(shared: &Shared) -> Result<()> {
    let member = shared.best_member()?;
    if !shared.move_state().is_sealed
        && !has_same_users(shared, member).await?
        && shared.move_state().phase == Phase::Following
    {
        let result = load::copy_users(shared, member).await;
        match &result {
            Err(Error::Call(error)) if error.is_denial() => shared.record_denial(),
            Err(error @ (Error::Spool(_) | Error::UsersTooLarge { .. })) => {
                let reason = format!("etcd's users have changed, and cannot be copied: {error}");
                shared.report_surprise(reason).await?
            }
            _ => {}
        }
        result?;
    }

    shared.leader.borrow_mut().findings.denials = None;
    Ok(())
}

/// Removes the fences, the seal and the seal lock that earlier switches have left on etcd.
pub async fn reopen_source(shared: &Shared) {
    let fence_task = shared.run_periodically("lifting the fence", ms(1000), async || {
        let last_finished_fence = shared
            .move_state()
            .fences
            .saturating_sub(u64::from(shared.move_state().phase != Phase::Following));
        fence::lift(shared, shared.best_member()?, last_finished_fence).await
    });
    let seal_task = shared.run_periodically("removing the seal", ms(1000), async || {
        let _guard = shared.copy_lock.lock(shared).await;
        fence::unseal(shared).await
    });
    let lock_task = shared.run_periodically("releasing the seal lock", ms(1000), || {
        fence::release_unused_lock(shared)
    });
    or(fence_task, or(seal_task, lock_task)).await;
}

/// The position of an event in etcd's history.
#[derive(Clone, Copy)]
struct Position {
    revision: u64,
    /// The number of earlier events in the same revision.
    index: u32,
}

/// Turns the events of one watch into commands for the log. The commands hold each change that the
/// copy lacks once, in etcd's order.
struct EventCopier<'a> {
    shared: &'a Shared,
    batcher: ChangeBatcher<'a>,
    /// The first change that the copy lacked when the watch began.
    first_missing: Position,
    /// The position of the next event.
    next_position: Position,
    complete_revision: u64,
    // Where the last proposed command ends: the last complete revision, and the number of changes
    // that it has of the next revision.
    proposed_end: (u64, u32),
}

impl<'a> EventCopier<'a> {
    fn new(shared: &'a Shared, revision: u64, applied_changes: u32) -> EventCopier<'a> {
        EventCopier {
            shared,
            batcher: ChangeBatcher::default(),
            first_missing: Position { revision: revision + 1, index: applied_changes },
            next_position: Position { revision: revision + 1, index: 0 },
            complete_revision: revision,
            proposed_end: (revision, applied_changes),
        }
    }

    /// Collects the events of a response from `url`, and proposes each command that becomes full.
    async fn add(&mut self, response: &WatchResponse, url: &str) -> Result<()> {
        let first_missing = self.first_missing;
        // A watch that began before the load repeats some revisions of the snapshot.
        let records = response.events.iter().map(event_record);
        for record in records.filter(|record| record.mod_revision >= first_missing.revision) {
            if record.mod_revision == self.next_position.revision + 1 {
                self.end_revision();
            }
            if record.mod_revision != self.next_position.revision {
                return Err(Error::RevisionGap {
                    url: url.into(),
                    revision: record.mod_revision,
                    previous: self.complete_revision,
                });
            }

            let Position { revision, index } = self.next_position;
            let change = KeyChange::new((revision, index), record);
            // The watch restarts at the beginning of a revision, so skip the changes that the copy
            // already has.
            if revision > first_missing.revision || index >= first_missing.index {
                if self.batcher.is_full_for(&change)? {
                    self.propose().await?;
                }
                self.batcher.push(&change);
            }
            self.next_position.index += 1;
        }

        // A response contains only complete revisions, unless it is a fragment.
        if !response.fragment {
            self.end_revision();
        }
        Ok(())
    }

    /// Marks the current revision as complete, if it has any events.
    fn end_revision(&mut self) {
        if self.next_position.index > 0 {
            self.complete_revision = self.next_position.revision;
            self.next_position = Position { revision: self.complete_revision + 1, index: 0 };
        }
    }

    /// Whether changes are collected, and they end with a complete revision.
    fn has_complete_batch(&self) -> bool {
        !self.batcher.is_empty() && self.next_position.index == 0
    }

    async fn propose(&mut self) -> Result<()> {
        let complete_revision = self.complete_revision;
        let end = (complete_revision, self.next_position.index);
        let after = std::mem::replace(&mut self.proposed_end, end);
        let make_command = |changes| MoveOp::Follow { after, changes, complete_revision };
        self.batcher.propose(self.shared, make_command).await
    }

    /// Returns only if a proposed command fails.
    async fn wait_for_failure<T>(&mut self) -> Result<T> {
        self.batcher.wait_for_pending(0).await?;
        std::future::pending().await
    }
}

/// Watches all keys on an etcd member and applies the events to the local copy, until the watch
/// fails.
async fn watch(shared: &Shared, member: usize, feed: Option<Feed>) -> Result<()> {
    let revision = shared.commit(&MoveOp::ClearVerification).await?.revision;
    // The linearizable read makes the member catch up, and gets a token if needed.
    if shared.source_revision(member).await? < revision {
        return Err(Error::SourceInDoubt); // The monitor reports this.
    }
    let is_uninterrupted = feed.is_some() || verification::is_connection_verified(shared, member);
    let mut feed = feed.unwrap_or_else(|| Feed::open(shared, member, revision + 1));
    if !is_uninterrupted && !history::is_equal(shared, member, revision, revision).await? {
        let reason = format!("etcd has another history up to revision {revision}: it was restored");
        return shared.report_surprise(reason).await;
    }

    let applied_changes = shared.move_state().partial_changes;
    shared.leader.borrow_mut().resume_revision = revision + u64::from(applied_changes > 0);
    let mut last_proposed_revision = revision;
    let mut copier = EventCopier::new(shared, revision, applied_changes);

    loop {
        let response = or(feed.next(shared), copier.wait_for_failure()).await?;
        let call = &feed.call;

        if response.compact_revision != 0 {
            let revision = copier.complete_revision + 1;
            tracing::warn!(
                "move: etcd has compacted revision {revision} before it was copied, so it is \
                 loaded again"
            );
            let cluster_id = shared.move_state().cluster_id;
            return shared.commit(&MoveOp::Start { cluster_id }).await.map(drop);
        }
        if response.canceled {
            return Err(Error::WatchCancelled {
                url: call.url.clone(),
                reason: response.cancel_reason,
            });
        }

        if response.created {
            shared.leader.borrow_mut().watch_member = Some(member);
            shared.clear_error("following");
        }
        copier.add(&response, &call.url).await?;

        // Collect more changes into the same command while further responses are waiting.
        if !feed.has_response() && copier.has_complete_batch() {
            copier.propose().await?;
            let revision_count = copier.complete_revision - last_proposed_revision;
            last_proposed_revision = copier.complete_revision;
            let linger =
                Nanos(LINGER_PER_REVISION.0 * revision_count.saturating_sub(1)).min(LINGER_MAX);
            feed.call.pause_input(true);
            shared.sleep(linger).await;
            feed.call.pause_input(false);
        }
    }
}

/// Returns an error once the copy lags and makes no progress, or once the etcd member stops
/// responding.
async fn detect_stall(shared: &Shared, member: usize) -> Result<()> {
    let copy_position = || (shared.applied().revision, shared.applied().move_state.partial_changes);
    let stall = async {
        loop {
            let old_position = copy_position();
            let start = shared.now();
            shared.sleep(STALL_TIMEOUT).await;
            if copy_position() == old_position
                && shared.leader.borrow().lagging_since.is_some_and(|since| since <= start)
            {
                return Err(Error::WatchStalled);
            }
        }
    };
    let member_loss = async {
        shared.wait_until(|| shared.usable_members().all(|other| other != member)).await;
        Err(Error::MemberLost(shared.config.servers[member].url()))
    };
    or(stall, member_loss).await
}

/// Measures how long the copy needs to reach etcd's current revision.
async fn measure_lag(shared: &Shared) -> Result<()> {
    let revision =
        async { Ok::<_, Error>(shared.source_revision(shared.best_member()?).await?) }.await;
    let revision = revision.inspect_err(|_| shared.leader.borrow_mut().lag = None)?;
    shared.record_lag(|| shared.applied().revision >= revision).await;
    Ok(())
}

impl Shared {
    /// Measures and records how long the secondary cluster takes to catch up with the primary.
    /// `has_caught_up` tells when it has.
    pub async fn record_lag(&self, has_caught_up: impl FnMut() -> bool) {
        let start = self.now();
        self.leader.borrow_mut().lagging_since = Some(start);
        self.wait_until(has_caught_up).await;
        let leader = &mut *self.leader.borrow_mut();
        leader.lag = Some(self.now().since(start));
        leader.lagging_since = None;
    }
}

/// Compacts the copy to etcd's compaction revision. A compaction produces no watch event, so this
/// function learns the revision by starting a watch at a compacted revision, which etcd rejects
/// with its compaction revision.
pub async fn copy_compaction(shared: &Shared, member: usize) -> Result<()> {
    let compact_revision = shared.applied().compacted.max(1);
    match shared.call(member, rpc::RANGE, &probe_request(compact_revision)).await {
        Err(error) if error.is_compacted() => {}
        // etcd is the secondary and lags.
        Err(error) if error.contains("future revision") => return Ok(()),
        result => return Ok(result.map(drop)?),
    }
    let call = shared.watch(member, (PROBE_KEY, &[]), compact_revision);
    while let Some(response) =
        shared.next_message_within::<WatchResponse>(&call, CALL_TIMEOUT).await?
    {
        let revision = response.compact_revision;
        if revision > 0 {
            let catch_up = shared.wait_until(|| shared.applied().revision >= revision);
            shared.timeout(CALL_TIMEOUT, catch_up).await.ok_or(Error::CopyBehind)?;
            shared.commit(&MoveOp::Compact { revision }).await?;
            shared.wait_until(|| shared.applied().compacted >= revision).await;
            return Ok(());
        }
    }
    Err(Error::NoCompactRevision(call.url.clone()))
}

/// Whether the copy has the same users and roles as etcd. While authentication is off on both
/// sides, the auth revisions are not compared, because etcd's changes when the mover creates its
/// own user there.
pub async fn has_same_users(shared: &Shared, member: usize) -> Result<bool> {
    let status = shared.auth_status(member).await?;
    let applied_state = shared.applied();
    Ok(status.enabled == applied_state.is_auth_enabled
        && (!status.enabled || status.auth_revision == applied_state.auth_revision))
}
