//! Reverse replication keeps rollback possible. It replays this cluster's revisions, leases and
//! compactions on etcd.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;

use futures_lite::future::or;
use quorate_base::Nanos;
use quorate_codecs::etcd::{CompactionRequest, rpc};
use quorate_kv::ReadView;
use quorate_kv::move_state::MoveOp;

use crate::mover::error::{Error, Result};
use crate::mover::replay::{OrderGuards, ReplayRequest, RevisionChanges};
use crate::mover::send::{QueuedRequest, Sender};
use crate::mover::shared::{LeaseSync, Shared};
use crate::mover::{fence, follow, history, leases, monitor, ms, verification};

/// The maximum number of queued requests that etcd has not confirmed yet.
const QUEUE_MAX: usize = 128;
/// The minimum interval between two read views. Views are costly, because later writes must copy
/// each page that they change.
const VIEW_INTERVAL_MIN: Nanos = ms(2);
/// The minimum interval between two periodic lease synchronizations.
const LEASE_SYNC_INTERVAL: Nanos = ms(1000);

pub async fn run(shared: &Shared) {
    let fence_task = shared.run_periodically("sealing etcd", ms(1000), async || {
        let member = shared.best_member()?;
        let fence_count = shared.move_state().fences;
        if !shared.move_state().is_sealed {
            // Authentication was enabled on etcd before the move, so forwarded writes carry a valid
            // token, and only the fence (a CORRUPT alarm) stops them. Keep the fence raised long
            // enough to reject the writes that are still in flight.
            shared.sleep(ms(2000)).await;
            shared.commit(&MoveOp::Sealed).await?;
        }
        fence::lift(shared, member, fence_count).await
    });

    let replication_task = shared.run_periodically("replicating to etcd", ms(0), async || {
        let member = shared
            .wait_for(|| shared.best_member().ok().filter(|_| shared.move_state().is_sealed))
            .await;
        let (queue, queued_bytes) = Default::default();
        let result = ReverseReplicator { shared, member, queue, queued_bytes }.run().await;
        shared.leader.borrow_mut().replicated_revision = None;
        match result {
            Err(Error::Diverged(reason)) => shared.report_surprise(reason).await,
            result => result,
        }
    });

    let lag_task = shared.run_periodically("", ms(200), async || {
        let revision = shared.applied().revision;
        shared.record_lag(|| shared.leader.borrow().replicated_revision >= Some(revision)).await;
        Ok(())
    });

    let progress_task = shared.run_periodically("recording etcd's revision", ms(500), async || {
        let revision = shared.leader.borrow().replicated_revision.unwrap_or(0);
        if revision > shared.move_state().replicated_revision {
            shared.commit(&MoveOp::Replicated { revision }).await?;
        }
        Ok(())
    });

    // Copy any compaction that etcd runs on its own, because verification compares hashes, which
    // agree only if both clusters have the same compaction revision.
    let compaction_task = shared.run_periodically("copying compactions", ms(1000), async || {
        follow::copy_compaction(shared, shared.best_member()?).await
    });

    or(
        or(fence_task, or(replication_task, compaction_task)),
        or(or(lag_task, progress_task), verification::run(shared)),
    )
    .await;
}

struct ReverseReplicator<'a> {
    shared: &'a Shared,
    member: usize,
    queue: RefCell<VecDeque<QueuedRequest>>,
    queued_bytes: Cell<usize>,
}

impl ReverseReplicator<'_> {
    async fn run(&self) -> Result<()> {
        let shared = self.shared;
        let member = self.member;
        let fence_count = shared.move_state().fences;
        fence::lift(shared, member, fence_count).await?;
        let etcd_revision = shared.source_revision(member).await?;
        leases::keep_alive(shared, &leases::list(shared, member).await?);
        let local_revision = shared.commit(&MoveOp::ClearVerification).await?.revision;
        let replicated_revision = shared.move_state().replicated_revision;
        if !(replicated_revision..=local_revision).contains(&etcd_revision) {
            return Err(Error::Diverged(format!(
                "etcd is at revision {etcd_revision}, but it should be between \
                 {replicated_revision} and {local_revision}"
            )));
        }
        // The newest revisions may come from an earlier attempt, or from another client.
        let is_untouched = etcd_revision == shared.move_state().switch_revision;
        if !is_untouched
            && !history::is_equal(shared, member, replicated_revision, etcd_revision).await?
        {
            return Err(Error::Diverged(monitor::foreign_write(etcd_revision)));
        }
        shared.leader.borrow_mut().replicated_revision = Some(etcd_revision);
        or(self.enqueue_loop(etcd_revision), self.send_loop()).await
    }

    /// Queues a request for each revision after `last_queued_revision`, and periodically
    /// synchronizes leases and compactions.
    async fn enqueue_loop(&self, mut last_queued_revision: u64) -> Result<()> {
        let shared = self.shared;
        let mut guards = OrderGuards::default();
        let mut compact_revision = 0;
        let mut next_sync_at = Nanos(0);
        let is_sync_requested = || {
            shared.leader.borrow().lease_sync_requests
                > shared.leader.borrow().last_lease_sync.request
        };

        loop {
            let has_work = || {
                shared.applied().revision > last_queued_revision
                    || is_sync_requested()
                    || shared.is_past(next_sync_at)
            };
            shared.wait_until(has_work).await;

            let sync_request = shared.leader.borrow().lease_sync_requests;
            let start = shared.now();
            let must_sync = is_sync_requested() || next_sync_at <= start;
            let view = shared.read_view().await?;
            self.enqueue_revisions(&view, last_queued_revision, &mut guards).await?;
            last_queued_revision = view.revision();

            if must_sync {
                shared.wait_until(|| self.queue.borrow().is_empty()).await;
                let start = shared.now();
                leases::sync_to_source(shared, self.member, &view).await?;
                if view.compacted() > compact_revision {
                    compact_revision = view.compacted();
                    let request = CompactionRequest { revision: compact_revision, physical: false };
                    let result = shared.call(self.member, rpc::COMPACT, &request).await;
                    result.or_else(|error| error.ignore("has been compacted"))?;
                }
                shared.leader.borrow_mut().last_lease_sync =
                    LeaseSync { request: sync_request, revision: last_queued_revision };
                shared.clear_error("replicating to etcd");
                next_sync_at = shared
                    .now()
                    .plus(LEASE_SYNC_INTERVAL.max(Nanos(shared.now().since(start).0 * 10)));
            }

            drop(view);
            shared.wait_until(|| shared.is_past(start.plus(VIEW_INTERVAL_MIN))).await;
        }
    }

    async fn enqueue_revisions(
        &self,
        view: &ReadView,
        last_queued_revision: u64,
        guards: &mut OrderGuards,
    ) -> Result<()> {
        let shared = self.shared;
        let cursor = view.walk_after(last_queued_revision, &shared.new_meter());
        let mut cursor = cursor.map_err(|_| Error::UnreadableHistory)?;
        let mut next_revision = last_queued_revision + 1;
        let mut revisions = Vec::<RevisionChanges>::new();
        let mut is_done = false;
        // The newest request. It is not queued yet, because later revisions may still be joined to
        // it.
        let mut open_request = None::<ReplayRequest>;
        let bytes_max = shared.config.queue_bytes_max();
        let has_capacity =
            || self.queue.borrow().len() < QUEUE_MAX && self.queued_bytes.get() < bytes_max;

        while !is_done {
            let meter = shared.new_meter();
            let step = view.walk(&mut cursor, 256, &meter, |change| {
                if revisions.last().is_none_or(|last| last.number != change.revision.0) {
                    revisions.push(RevisionChanges::default());
                }
                revisions.last_mut().into_iter().for_each(|revision| revision.add(change));
            });
            is_done = step.map_err(|_| Error::UnreadableHistory)?;

            // Hold back the last revision, because the next slice of the walk may add changes to
            // it.
            let complete_count = revisions.len().saturating_sub(usize::from(!is_done));
            let leases = revisions[..complete_count].iter().flat_map(RevisionChanges::leases);
            leases::grant(shared, self.member, view, leases).await?;

            for revision in revisions.drain(..complete_count) {
                if revision.number != next_revision {
                    break;
                }
                let replay = revision.into_request(view, guards, &meter).ok_or_else(|| {
                    Error::Diverged(format!("revision {next_revision} is too large for etcd"))
                })?;
                let replicated_revision = shared.leader.borrow().replicated_revision.unwrap_or(0);
                if !open_request
                    .as_mut()
                    .is_some_and(|request| request.try_join(&replay, replicated_revision))
                {
                    open_request.replace(replay).into_iter().for_each(|request| self.push(request));
                    shared.wait_until(has_capacity).await;
                }
                next_revision += 1;
            }

            if let Some(unfinished) = revisions.last_mut() {
                unfinished.shrink(view, guards, &meter);
            }
            if !is_done {
                shared.yield_now().await;
            }
        }

        open_request.into_iter().for_each(|request| self.push(request));
        if next_revision <= view.revision() {
            return Err(Error::Diverged(format!(
                "this cluster no longer has the changes of revision {next_revision}"
            )));
        }
        Ok(())
    }

    fn push(&self, replay: ReplayRequest) {
        self.queued_bytes.set(self.queued_bytes.get() + replay.request.len());
        self.queue.borrow_mut().push_back(QueuedRequest::new(replay));
    }

    /// Sends the queued requests in order, and removes those that etcd has confirmed.
    async fn send_loop(&self) -> Result<()> {
        let mut sender = Sender::new(self.shared, self.member);
        loop {
            let poll_sender = || {
                sender
                    .step(&mut self.queue.borrow_mut())
                    .map(|bytes| (bytes > 0).then_some(bytes))
                    .transpose()
            };
            let freed_bytes = self.shared.wait_for(poll_sender).await?;
            self.queued_bytes.set(self.queued_bytes.get() - freed_bytes);
        }
    }
}
