//! Takes commands to the leader, and holds them there until they enter a batch.

use quorate_api::Realms;
use quorate_base::{Epoch, Nanos};
use quorate_replica::{Msg, Replica};
use quorate_wal::BatchBuilder;

use super::batch_budget::{BatchBudget, Pacing};
use super::channels::Channels;
use super::level::FeatureLevel;
use super::limits::OrderLimits;
use super::losses::Losses;
use super::queue::{self, Proposal, ProposalQueue, UnappliedProposals};
use crate::message::{LossReport, Proposals};

/// The maximum bytes of commands in a batch that requests a snapshot while the log is full. Such a
/// batch is proposed about once per second, so the space that the log reserves for these batches
/// lasts many minutes.
const FULL_LOG_BATCH_BYTES: usize = 32 << 10;

/// The commands that are on their way into the log. It keeps each command of a local edge until the
/// command is applied, and sends all of them again, in order, whenever the leader may have missed
/// one.
#[derive(Debug)]
pub struct Proposer {
    /// Leader only: the commands for the next batches.
    queue: ProposalQueue,
    budget: BatchBudget,
    unapplied: UnappliedProposals,
    losses: Losses,
    level: FeatureLevel,
    /// Whether the newest configuration includes this node's incarnation.
    is_member: bool,
    batch_bytes: usize,
    timeout: Nanos,
}

impl Proposer {
    pub fn new(realms: &Realms, limits: &OrderLimits) -> Proposer {
        Proposer {
            queue: ProposalQueue::new(realms),
            budget: BatchBudget::default(),
            unapplied: UnappliedProposals::default(),
            losses: Losses::default(),
            level: FeatureLevel::INITIAL,
            is_member: false,
            batch_bytes: limits.batch_bytes,
            timeout: limits.proposal_timeout,
        }
    }

    // The commands of clients.

    /// Accepts the commands of a local edge.
    pub fn on_proposals(
        &mut self,
        now: Nanos,
        proposals: Proposals,
        replica: &Replica,
        channels: &mut Channels,
    ) {
        for proposal in queue::split_proposals(proposals, self.batch_bytes, now) {
            self.unapplied.push(proposal.clone());
            self.submit(proposal, replica, channels);
        }
    }

    /// Queues the proposal if this node is the leader, and otherwise forwards it to the leader.
    fn submit(&mut self, proposal: Proposal, replica: &Replica, channels: &mut Channels) {
        match replica.leader() {
            Some(leader) if leader == replica.node_id() => self.admit(proposal),
            // Forward commands only if this node is a member. The leader would drop the commands of
            // a non-member, and would not notice the gap when later commands arrive.
            Some(leader) if self.is_member => {
                let epoch = replica.promised();
                let Proposal { origin, first_sequence, count, commands, .. } = proposal;
                let msg = Msg::Forward { epoch, origin, first_sequence, count, commands };
                channels.send_to_node(leader, msg);
            }
            // `resubmit` sends the proposal once there is a leader and this node is a member.
            _ => {}
        }
    }

    /// Accepts the commands that a follower has sent to the leader of `epoch`.
    pub fn on_forwarded(&mut self, epoch: Epoch, proposal: Proposal, replica: &Replica) {
        if epoch == replica.promised() && replica.is_leader() && proposal.is_well_formed() {
            self.admit(proposal);
        }
    }

    /// Leader only: queues the commands of clients.
    fn admit(&mut self, mut proposal: Proposal) {
        self.losses.reject_blocked(&mut proposal, self.queue.realms());
        self.queue.admit(proposal);
    }

    /// Resubmits, in order, all local proposals that are not yet applied. Old writes expire first,
    /// because their clients have probably timed out and gone on at another member.
    pub fn resubmit(&mut self, now: Nanos, replica: &Replica, channels: &mut Channels) {
        self.unapplied.expire(self.queue.realms(), now.since(self.timeout));
        for proposal in self.unapplied.to_vec() {
            self.submit(proposal, replica, channels);
        }
    }

    /// Resubmits the local proposals if this node has just become a member. Until then, the leader
    /// would have ignored them.
    pub fn on_config_changed(&mut self, now: Nanos, replica: &Replica, channels: &mut Channels) {
        let was_member = self.is_member;
        self.is_member = replica.config().contains(replica.member_id());
        if self.is_member && !was_member {
            self.resubmit(now, replica, channels);
        }
    }

    pub fn is_member(&self) -> bool {
        self.is_member
    }

    /// Forgets an edge's commands up to the sequence number `up_to`.
    pub fn on_applied(&mut self, edge_id: u8, up_to: u64) {
        self.unapplied.on_applied(edge_id, up_to);
    }

    pub fn unapplied_count(&self) -> usize {
        self.unapplied.len()
    }

    // The leader's batches.

    /// Called when this node becomes the leader.
    pub fn begin_epoch(&mut self) {
        self.queue.clear();
        self.level.begin_epoch();
    }

    /// Called when this node becomes a follower. The origins send their commands to the next
    /// leader.
    pub fn clear_queue(&mut self) {
        self.queue.clear();
    }

    pub fn has_queued(&self) -> bool {
        !self.queue.is_empty()
    }

    pub fn queued_count(&self) -> usize {
        self.queue.len()
    }

    /// How long the oldest queued command has waited.
    pub fn oldest_wait(&self, now: Nanos) -> Nanos {
        self.queue.oldest_wait(now)
    }

    /// When the queued commands may become a batch. See `BatchBudget::due_at`.
    pub fn batch_due_at(&self, pacing: Pacing) -> Nanos {
        self.queue.backlog().map_or(Nanos::MAX, |backlog| self.budget.due_at(backlog, pacing))
    }

    /// Dequeues the body of the next batch. If `rejects_writes` is true, commands that add data are
    /// replaced with rejections.
    pub fn take_batch(&mut self, now: Nanos, pacing: Pacing, rejects_writes: bool) -> BatchBuilder {
        self.budget.on_sealed(now, self.queue.backlog().unwrap_or_default(), pacing);
        self.queue.take_body(self.batch_bytes, rejects_writes)
    }

    /// Dequeues a small body. Commands that add data are replaced with rejections, and the
    /// deletions shrink the next snapshot.
    pub fn take_batch_for_full_log(&mut self) -> BatchBuilder {
        self.queue.replace_with_rejections();
        self.queue.take_body(FULL_LOG_BATCH_BYTES, true)
    }

    // The leader's own commands.

    pub fn on_timer_commands(
        &mut self,
        now: Nanos,
        count: u32,
        commands: Vec<u8>,
        replica: &Replica,
    ) {
        self.losses.queue_timer_commands(now, count, commands, replica, &mut self.queue);
    }

    pub fn on_loss_report(&mut self, now: Nanos, report: LossReport, replica: &Replica) {
        self.losses.on_report(now, report, replica, &mut self.queue);
    }

    pub fn loss_report(&self) -> &LossReport {
        self.losses.report()
    }

    /// Whether old versions of keys are lost.
    pub fn has_lost_history(&self) -> bool {
        self.losses.includes_history()
    }

    /// The feature level as of this node's applied index.
    pub fn level(&self) -> u16 {
        self.level.current()
    }

    pub fn on_level_applied(&mut self, level: u16, replica: &Replica) {
        self.level.on_applied(level, replica);
    }

    /// Queues the commands that raise the feature level and set the work limits, if they are due.
    pub fn raise_level(&mut self, now: Nanos, limits: &OrderLimits, replica: &Replica) {
        self.level.raise(now, limits, replica, &mut self.queue);
    }
}
