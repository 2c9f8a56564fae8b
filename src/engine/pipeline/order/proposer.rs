//! Proposes commands to the log, and requests read indexes for linearizable reads.

use quorate_base::{Index, Nanos};
use quorate_realms::CurrentView;
use quorate_replica::Msg;
use quorate_wal::{BatchBuilder, flag};

use crate::message::{ApplyIn, EdgeOut, Reads};
use crate::order::{Order, Proposal};

/// The maximum bytes of commands in a batch that requests a snapshot while the log is full. Such a
/// batch is proposed about once per second, so the space that the log reserves for these batches
/// lasts many minutes.
const FULL_LOG_BATCH_BYTES: usize = 32 << 10;

impl Order {
    /// Queues the proposal if this node is the leader, and otherwise forwards it to the leader.
    pub(super) fn submit(&mut self, proposal: Proposal) {
        let node_id = self.replica.node_id();
        match self.replica.leader() {
            Some(leader) if leader == node_id => self.admit(proposal),
            // Forward commands only if this node is a member. The leader would drop the commands of
            // a non-member, and would not notice the gap when later commands arrive.
            Some(leader) if self.announced.is_member() => {
                let epoch = self.replica.promised();
                let Proposal { origin, first_sequence, count, commands, .. } = proposal;
                self.outbox.push((
                    leader,
                    Msg::Forward { epoch, origin, first_sequence, count, commands },
                ));
            }
            // `resubmit` sends the proposal once there is a leader and this node is a member.
            _ => {}
        }
    }

    /// Resubmits, in order, all local proposals that are not yet applied. Old writes expire first,
    /// because their clients have probably timed out and gone on at another member.
    pub(super) fn resubmit(&mut self, now: Nanos) {
        self.unapplied.expire(now.since(self.limits.proposal_timeout));
        for proposal in self.unapplied.to_vec() {
            self.submit(proposal);
        }
    }

    pub(super) fn propose(&mut self, now: Nanos, wall_ms: u64) {
        // Propose no ordinary batches while the log is nearly full. The log then accepts only a
        // batch that requests a snapshot, because a snapshot lets it free space.
        while !self.queue.is_empty()
            && !self.disk_space.is_log_full
            && !self.is_writing_final_checkpoint()
            && self.replica.can_propose()
            && self.timings.window.has_room(&self.limits, self.replica.uncommitted_count(), || {
                self.replica.uncommitted_bytes()
            })
            && !self.replica.is_disk_backlogged()
            && self.linger_deadline(now).is_none()
        {
            let queue_time = self.queue.oldest_wait(now);
            let body =
                self.queue.take_body(self.limits.batch_bytes, self.disk_space.rejects_writes);
            let index =
                self.replica.propose(now, wall_ms, body, 0).expect("`can_propose` was checked");
            self.execute_effects(now);
            self.timings.on_proposed(now, index, queue_time);
        }
        let needs_space = self.disk_space.is_log_full && self.can_snapshot_free_log();
        let needs_snapshot =
            needs_space || self.disk_space.is_exhausted() || self.replica.is_snapshot_requested();
        if needs_snapshot
            && self.snapshots.can_request(now, self.disk_space.is_exhausted())
            // When the log is full, wait for in-flight batches to commit, because one of them may
            // already request a snapshot.
            && (!self.disk_space.is_log_full || self.replica.uncommitted_count() == 0)
            && self.replica.can_propose()
        {
            self.snapshots.is_requested = true;
            if self.disk_space.is_exhausted() {
                // A majority had no space for the last snapshot or for more log. This snapshot
                // probes whether space is available now.
                self.snapshots.not_before = now.plus(self.disk_space.snapshot_backoff());
            }
            // If no disk has space for the snapshot either, no other batch can enter the log. This
            // batch therefore also carries the queued commands. Those that add data are replaced
            // with rejections, and the deletions shrink the next snapshot.
            let includes_commands = self.disk_space.is_log_full
                && self.disk_space.rejects_writes
                && !self.queue.is_empty();
            let body = if includes_commands {
                self.queue.replace_with_rejections();
                self.queue.take_body(FULL_LOG_BATCH_BYTES, true)
            } else {
                BatchBuilder::default()
            };
            self.replica
                .propose(now, wall_ms, body, flag::SNAPSHOT)
                .expect("`can_propose` was checked");
            self.execute_effects(now);
        }
    }

    /// The time until which the queued commands wait to fill a batch, or `None` if they do not
    /// wait.
    pub(super) fn linger_deadline(&self, now: Nanos) -> Option<Nanos> {
        self.queue.linger_deadline(now, self.timings.window.linger(&self.limits), || {
            self.replica.uncommitted_bytes()
        })
    }

    pub(super) fn request_read_index(&mut self, now: Nanos) {
        if self.replica.leader().is_some() {
            if self.reads.has_unsent() {
                let (request_id, keep_alives) = self.reads.start_request();
                self.send_keep_alives(now, keep_alives);
                self.replica.read(now, request_id);
            }
            return;
        }
        for reads in self.reads.take_expired(now, self.limits.read_timeout) {
            let tags = reads.items.iter().map(|item| item.tag).collect();
            self.channels.edges[reads.edge_id as usize]
                .tx
                .send_or_queue(EdgeOut::ReadsFailed(tags));
        }
    }

    /// Passes confirmed reads on. All reads of one realm take the same path, so they keep their
    /// order.
    pub(super) fn release_reads(&mut self, index: Index, mut reads: Vec<Reads>) {
        for edge_reads in reads.iter_mut().filter(|reads| reads.wants_views) {
            if let Some(reads) = edge_reads.extract(|item| CurrentView::covers(item.realm)) {
                self.channels.edges[usize::from(reads.edge_id)]
                    .tx
                    .send_or_queue(EdgeOut::ReadAt { index, reads });
            }
        }
        reads.retain(|reads| !reads.items.is_empty());
        if !reads.is_empty() {
            self.send_to_apply(ApplyIn::ReadAt { index, reads });
        }
    }
}
