//! The order stage groups commands into batches, runs consensus, and passes committed batches to
//! the apply stage.
//!
//! A batch holds the commands that arrived while earlier batches were in flight. A small batch
//! waits up to a millisecond for more commands. Commands from local edges are kept until they are
//! applied locally, and are resent to every new leader until they expire. The apply stage drops
//! duplicates by origin and sequence.

mod announcer;
mod apply_feed;
mod digests;
mod disk_space;
mod effects;
mod lease_requests;
mod level;
mod loader;
mod losses;
mod member_changes;
mod proposer;
mod queue;
mod reads;
mod reclaim;
mod shutdown;
mod snapshots;
mod status;
mod timings;
mod window;

use std::sync::Arc;

use quorate_base::channel::{self, Rx, Tx};
use quorate_base::ports::Turn;
use quorate_base::{Index, MemberId, Nanos, NodeId};
use quorate_checkpoint::message::{CheckpointIn, CheckpointOut};
use quorate_checkpoint::volume::VolumeStats;
use quorate_observe::Throttle;
use quorate_realms::machine::STORAGE_LEVEL;
use quorate_replica::{Effect, Msg, Replica};
use quorate_wal::Params;
use quorate_wal::message::{Base, WalIn, WalOut};
use quorate_wal::pages::Root;

use self::announcer::AnnouncedState;
use self::apply_feed::ApplyFeed;
use self::digests::Digests;
use self::disk_space::SpaceMonitor;
use self::lease_requests::LeaseRequests;
use self::level::FeatureLevel;
use self::loader::Transfers;
use self::losses::Losses;
use self::member_changes::{ChangeRequest, Requester};
use self::queue::{Proposal, ProposalQueue, UnappliedProposals};
use self::reads::ReadIndexQueue;
use self::reclaim::Reclaimer;
use self::shutdown::Shutdown;
use self::snapshots::SnapshotTracker;
use self::timings::BatchTimings;
use crate::message::{
    AdminRequest, AdminResponse, ApplyError, ApplyIn, ApplyOut, ClusterView, EdgeIn, EdgeOut,
    KeepAlives,
};
use crate::peer::{PeerIn, PeerOut};

/// Limits of the order stage. Some limits depend on the size of the log.
#[derive(Clone, Copy, Debug)]
pub struct OrderLimits {
    /// A batch is closed at this size. A single larger proposal may exceed it.
    pub batch_bytes: usize,
    /// The maximum number of uncommitted batches. A lower limit yields larger batches. A higher
    /// limit keeps the pipeline full during a slow disk write. `Window` raises it for long links.
    pub in_flight_max: u64,
    /// The minimum growth of the log, in bytes, between two checkpoints. The interval approaches
    /// six times the size of a large checkpoint, so that checkpoints add little to the log's write
    /// volume.
    pub snapshot_bytes: u64,
    /// The maximum growth of the log, in bytes, between two checkpoints, so that the log does not
    /// fill up.
    pub snapshot_bytes_max: u64,
    /// Another such maximum, which keeps the replay at a start short. The log may always grow by
    /// the size of the last checkpoint.
    pub replay_bytes: u64,
    /// The number of batches that stay in the log although a checkpoint covers them, so that
    /// lagging members can still fetch them.
    pub retained_batches: u64,
    /// The maximum bytes of log that are kept for a lagging member although a checkpoint covers
    /// them. Fetching batches is faster than fetching a snapshot, and a member that is still
    /// fetching a snapshot cannot help a new leader to commit.
    pub retained_bytes: u64,
    /// Like `retained_bytes`, for a member that is fetching a snapshot. Both that snapshot and the
    /// log after it are retained.
    pub transfer_retained_bytes: u64,
    /// The maximum number of batches in one message to the apply stage.
    pub apply_batches_max: usize,
    /// The maximum bytes of log that are read ahead of the apply stage.
    pub read_ahead_bytes: usize,
    /// A node whose state exceeds this size writes a checkpoint at shutdown, so that the next
    /// startup replays little.
    pub shutdown_checkpoint_bytes: u64,
    /// Linearizable reads fail after this long without a leader.
    pub read_timeout: Nanos,
    /// A write that has waited this long is not sent to a leader again. Its outcome is unknown,
    /// unless the log has it already.
    pub proposal_timeout: Nanos,
    /// How often the node looks for disk space to return.
    pub reclaim_interval: Nanos,
    /// The bytes that an idle node's directory may take beyond twice its state.
    pub idle_disk_bytes: u64,
    /// The size of the log while the state is small.
    pub log_params: Params,
    /// The limits that this node proposes when it becomes the leader.
    pub work_limits: Option<quorate_realms::WorkLimits>,
}

impl Default for OrderLimits {
    fn default() -> OrderLimits {
        OrderLimits::from_params(&Params::default())
    }
}

impl OrderLimits {
    /// Derives the limits from the size of the log.
    pub fn from_params(params: &Params) -> OrderLimits {
        let capacity = params.usable_bytes();
        // Leave space for the batches that arrive while a checkpoint is written. A small log needs
        // half of its capacity for them.
        let headroom = (capacity / 2).min(512 << 20).max(capacity / 8 * 3);
        OrderLimits {
            batch_bytes: 512 << 10,
            in_flight_max: 8,
            snapshot_bytes: 384 << 20,
            snapshot_bytes_max: capacity - headroom,
            replay_bytes: 512 << 20,
            retained_batches: 1024,
            retained_bytes: capacity / 4,
            transfer_retained_bytes: capacity / 2,
            apply_batches_max: 64,
            read_ahead_bytes: 16 << 20,
            shutdown_checkpoint_bytes: 64 << 20,
            reclaim_interval: Nanos::from_millis(5_000),
            idle_disk_bytes: 256 << 20,
            log_params: *params,
            work_limits: None,
            read_timeout: Nanos::from_millis(5_000),
            proposal_timeout: Nanos::from_millis(3_000),
        }
    }
}

/// The channels from and to one edge.
#[derive(Debug)]
pub struct EdgeChannelPair {
    pub rx: Rx<EdgeIn>,
    pub tx: Tx<EdgeOut>,
}

#[derive(Debug)]
pub struct OrderChannels {
    pub edges: Vec<EdgeChannelPair>,
    pub wal: (Tx<WalIn>, Rx<WalOut>),
    pub apply: (Tx<ApplyIn>, Rx<ApplyOut>),
    pub checkpoint: (Tx<CheckpointIn>, Rx<CheckpointOut>),
    pub peer: (Tx<PeerIn>, Rx<PeerOut>),
    pub admin_responses: Tx<(u64, AdminResponse)>,
    pub admin_requests: Rx<(u64, AdminRequest)>,
}

/// The request id of store reads for the local apply stage. Reads for a peer use the peer's node
/// id.
const APPLY_REQUEST_ID: u64 = 0;

/// The order stage. It owns the node's [`Replica`] and connects it to the other stages.
#[derive(Debug)]
pub struct Order {
    replica: Replica,
    limits: OrderLimits,
    channels: OrderChannels,

    // Pending requests.
    queue: ProposalQueue,
    unapplied: UnappliedProposals,
    reads: ReadIndexQueue,
    lease_requests: LeaseRequests,
    /// Admin requests that wait for the last step of a membership plan to commit, as (request id,
    /// log index of the plan).
    plan_waiters: Vec<(u64, Index)>,
    /// Clients' requests to change the members or the leader.
    change_requests: Vec<ChangeRequest>,

    // The state machine and the disk.
    apply_feed: ApplyFeed,
    level: FeatureLevel,
    digests: Digests,
    snapshots: SnapshotTracker,
    transfers: Transfers,
    disk_space: SpaceMonitor,
    reclaimer: Reclaimer,
    losses: Losses,

    // Output.
    /// A buffer for the replica's effects.
    effects: Vec<Effect>,
    outbox: Vec<(NodeId, Msg)>,
    /// The number of `PeerOut::Up` events that this stage has handled. Each event reports a new
    /// link to a peer.
    links_seen: u64,
    /// Whether this turn's messages to the peers only announce the commit index. Such messages are
    /// sent at the end of the round.
    has_only_commit_notices: bool,
    announced: AnnouncedState,
    timings: BatchTimings,
    log_throttle: Throttle<NodeId>,

    /// The time of the next periodic check of timeouts and disk space.
    next_check_at: Nanos,
    halt_reason: Option<String>,
    /// Whether damaged data caused the halt, so that a restart would not help.
    is_data_damaged: bool,
    shutdown: Option<Shutdown>,
}

impl Order {
    /// Creates the stage. `checkpoints` lists the checkpoints that the state can be loaded from,
    /// oldest first.
    pub fn new(
        replica: Replica,
        limits: OrderLimits,
        channels: OrderChannels,
        checkpoints: Vec<(Base, Arc<Root>)>,
    ) -> Order {
        let base = replica.log().base();
        let newest_snapshot = checkpoints.last().map(|(base, ..)| base.index);
        let mut order = Order {
            limits,
            channels,
            queue: ProposalQueue::default(),
            unapplied: UnappliedProposals::default(),
            reads: ReadIndexQueue::new(replica.boot()),
            lease_requests: LeaseRequests::default(),
            plan_waiters: Vec::new(),
            change_requests: Vec::new(),
            apply_feed: ApplyFeed::new(base.index),
            level: FeatureLevel::INITIAL,
            digests: Digests::default(),
            snapshots: SnapshotTracker::new(checkpoints, replica.log().bytes_above(base.index)),
            transfers: Transfers::default(),
            disk_space: SpaceMonitor::new(),
            reclaimer: Reclaimer::default(),
            losses: Losses::default(),
            effects: Vec::new(),
            outbox: Vec::new(),
            links_seen: 0,
            has_only_commit_notices: false,
            announced: AnnouncedState::new(replica.commit()),
            timings: BatchTimings::new(replica.log().last_index()),
            log_throttle: Throttle::default(),
            next_check_at: Nanos(0),
            halt_reason: None,
            is_data_damaged: false,
            shutdown: None,
            replica,
        };
        order.publish_peer_counts();
        if let Some(newest_snapshot) = newest_snapshot.filter(|_| order.load_next_snapshot()) {
            order.replica.begin_loading(newest_snapshot);
        }
        order
    }

    #[cfg(feature = "testing")]
    pub fn take_trace(&mut self) -> Vec<quorate_replica::TraceEvent> {
        self.replica.take_trace()
    }

    pub fn replica(&self) -> &Replica {
        &self.replica
    }

    pub fn cluster_view(&self) -> &ClusterView {
        self.announced.cluster_view()
    }

    /// The feature level as of this node's applied index.
    pub fn level(&self) -> u16 {
        self.level.current()
    }

    pub fn halt_reason(&self) -> Option<&str> {
        self.halt_reason.as_deref()
    }

    pub fn is_data_damaged(&self) -> bool {
        self.is_data_damaged
    }

    /// The shared statistics through which the runtime reports disk space.
    pub fn volume(&self) -> Arc<VolumeStats> {
        self.disk_space.volume.clone()
    }

    pub fn applied(&self) -> Index {
        self.apply_feed.applied
    }

    /// Whether a channel has input, or has a free slot for overflow messages. Input from the apply
    /// stage does not count, because that stage requests a turn itself for urgent messages.
    pub fn has_pending_messages(&self) -> bool {
        let OrderChannels { edges, wal, apply, checkpoint, peer, admin_requests, .. } =
            &self.channels;
        !(wal.1.is_empty()
            && checkpoint.1.is_empty()
            && peer.1.is_empty()
            && admin_requests.is_empty())
            || wal.0.can_flush()
            || apply.0.can_flush()
            || checkpoint.0.can_flush()
            || peer.0.can_flush()
            || edges.iter().any(|edge| !edge.rx.is_empty() || edge.tx.can_flush())
    }

    /// Whether there is anything to do in the next turn.
    pub fn has_work(&self) -> bool {
        self.has_pending_messages() || !self.channels.apply.1.is_empty()
    }

    /// Whether this stage has stopped sending batches because the apply stage was too far behind,
    /// and that stage has since sent a message.
    pub fn can_resume_feed(&self) -> bool {
        self.apply_feed.is_at_limit && !self.channels.apply.1.is_empty()
    }

    /// Processes all input, proposes new batches, and sends the output. Returns the time at which
    /// the next turn is due if no input arrives.
    pub fn turn(&mut self, now: Nanos, wall_ms: u64) -> Turn {
        if self.halt_reason.is_some() {
            return Turn::IDLE;
        }
        self.flush_channels();
        self.announce_members(now);
        // Read all input before proposing. Acknowledgements may free space for another batch, and
        // that batch should hold every command that has arrived.
        self.drain_peer_events(now);
        self.drain_wal_events(now);
        self.drain_apply_events(now);
        self.drain_checkpoint_events(now);
        self.drain_edge_requests(now);
        self.handle_admin_requests(now, wall_ms);
        if now >= self.replica.deadline() {
            self.replica.on_tick(now);
        }
        self.execute_effects(now);
        self.replica.advance_plan(now, wall_ms);
        self.propose(now, wall_ms);
        self.respond_to_plan_waiters();
        self.advance_changes(now, wall_ms);
        self.request_read_index(now);
        self.expire_lease_requests(now);
        self.replica.flush(now);
        self.execute_effects(now);
        self.send_committed_batches(now);
        self.maintain(now);
        self.announce_members(now); // The peer stage needs new keys before the next peer connects.
        self.timings.on_committed(now, self.replica.commit());
        let next_publish_at = self.timings.publish(now);
        // All messages of this turn go to the peer stage in one channel message.
        self.has_only_commit_notices = self.outbox.iter().all(|(_, msg)| msg.is_commit_notice());
        if !self.outbox.is_empty() {
            let messages = std::mem::take(&mut self.outbox);
            let peer_state = self.replica.peer_state();
            self.send_to_peer(PeerIn::Send { messages, peer_state, links_seen: self.links_seen });
        }
        let has_waiters = self.reads.has_unsent() || !self.change_requests.is_empty();
        let check_deadline = if has_waiters { self.next_check_at } else { Nanos::MAX };
        let retry_at =
            if self.flush_channels() { Nanos::MAX } else { now.plus(channel::RETRY_INTERVAL) };
        let linger_deadline = self.linger_deadline(now).unwrap_or(Nanos::MAX);
        let deadline = self
            .replica
            .deadline()
            .min(check_deadline)
            .min(next_publish_at)
            .min(linger_deadline)
            .min(retry_at);
        Turn { has_more_work: false, deadline: deadline.min(self.lease_requests.deadline()) }
    }

    /// Flushes the overflow queues, and returns true if all are empty. A channel can overflow
    /// because a follower may have thousands of clients, and each can cause a separate message.
    fn flush_channels(&mut self) -> bool {
        let channels = &mut self.channels;
        let are_edges_flushed =
            channels.edges.iter_mut().fold(true, |all_flushed, edge| edge.tx.flush() & all_flushed);
        channels.wal.0.flush()
            & channels.apply.0.flush()
            & channels.checkpoint.0.flush()
            & channels.peer.0.flush()
            & are_edges_flushed
    }

    fn send_to_apply(&mut self, message: ApplyIn) {
        self.channels.apply.0.send_or_queue(message);
    }

    fn send_to_wal(&mut self, message: WalIn) {
        self.channels.wal.0.send_or_queue(message);
    }

    fn send_to_peer(&mut self, message: PeerIn) {
        self.channels.peer.0.send_or_queue(message);
    }

    // Input from the channels.

    fn drain_peer_events(&mut self, now: Nanos) {
        while let Some(event) = self.channels.peer.1.try_recv() {
            match event {
                PeerOut::Message { from, key, msg } => {
                    // Set the sender's key again. The replica learned it from the sender's hello
                    // message, but may have forgotten it if many other nodes have connected since.
                    key.into_iter().for_each(|key| self.replica.set_key(from, key));
                    self.on_message(now, from, msg);
                }
                PeerOut::Keys(report) => self.replica.on_key_report(now, report),
                PeerOut::Up(id) => {
                    self.links_seen += 1;
                    self.replica.on_link_up(now, id);
                    if self.replica.leader() == Some(id) {
                        self.outbox.retain(|(_, msg)| !matches!(msg, Msg::Forward { .. }));
                        // Commands that were forwarded over the old link may have been lost.
                        self.resubmit(now);
                    }
                }
                PeerOut::Down { id, refused } => self.replica.on_link_down(now, id, refused),
                PeerOut::Hello { from, peer_state, key } => {
                    self.on_hello(now, from, peer_state, key)
                }
            }
            self.execute_effects(now);
        }
    }

    fn on_message(&mut self, now: Nanos, sender: MemberId, msg: Msg) {
        let from = sender.id;
        if let Msg::AppendResponse { durable, .. } = msg {
            self.timings.traces.on_follower_ack(now, from, durable);
        }
        let Some(msg) = self.replica.on_message(now, sender, msg) else { return };
        match msg {
            Msg::Forward { epoch, origin, first_sequence, count, commands } => {
                let proposal =
                    Proposal { origin, first_sequence, count, commands, arrived_at: now };
                if epoch == self.replica.promised()
                    && self.replica.is_leader()
                    && proposal.is_well_formed()
                {
                    self.admit(proposal);
                }
            }
            Msg::KeepAlives { ids } if self.replica.is_leader() => {
                self.on_keep_alives(now, from, ids)
            }
            Msg::KeepAlives { .. } => {}
            Msg::LeaseRequest { epoch, id, request } => {
                self.on_lease_request(now, from, epoch, id, request)
            }
            Msg::LeaseReply { id, reply } => self.advance_lease_request(id, Some(reply)),
            Msg::MemberChange { id, change } => {
                self.on_change_request(now, Requester::Node { node: from, id }, change)
            }
            Msg::MemberChangeResult { id, outcome } => self.on_change_response(id, outcome),
            Msg::Expired { ids } => self.notify_edges(|| EdgeOut::Expired(ids.clone())),
            Msg::Digest { index, digest } => self.compare_digest(from, index, digest),
            Msg::FetchSnapshot { index, .. } => self.replica.on_fetch_progress(now, from, index),
            Msg::FetchDelta { index, since, offset, .. } => {
                self.on_delta_request(now, from, index, since, offset)
            }
            Msg::LeafRequest { id, request } => {
                self.send_to_checkpoint(CheckpointIn::LeafRequest { from, id, request })
            }
            Msg::LeafResponse { id, bytes } => {
                self.send_to_checkpoint(CheckpointIn::LeafResponse { from, id, bytes })
            }
            msg => unreachable!("the replica handles {msg:?}"),
        }
    }

    fn drain_wal_events(&mut self, now: Nanos) {
        while let Some(event) = self.channels.wal.1.try_recv() {
            match event {
                WalOut::Durable { up_to, used_bytes, .. } => {
                    self.snapshots.on_log_growth(used_bytes);
                    self.disk_space.volume.pacer.on_log_write(
                        now,
                        self.timings.disk_lag(now).1,
                        used_bytes,
                    );
                    self.timings.on_durable(now, up_to);
                    self.replica.on_durable(now, up_to);
                }
                WalOut::HardStateSaved(hard_state) => {
                    self.replica.on_hard_state_saved(now, &hard_state);
                    self.recycle(hard_state.base.index);
                }
                WalOut::Truncated { after, .. } => self.replica.on_truncated(now, after),
                WalOut::Fetched { request_id, batches, damaged } => {
                    if request_id == APPLY_REQUEST_ID {
                        self.apply_feed.on_fetched();
                    }
                    if let Some(index) = damaged {
                        tracing::error!(%index, "a batch of the log is damaged on the disk: it needs a peer's copy");
                        self.replica.on_damage(now, index);
                    }
                    self.replica.on_fetched(now, request_id, &batches);
                }
                WalOut::Repaired { index } => self.replica.on_repaired(now, index),
                WalOut::LogReset { .. } => self.replica.on_log_reset(now),
                WalOut::CheckpointDue { attempt_id, bytes } => {
                    self.send_to_checkpoint(CheckpointIn::CheckpointDue { attempt_id, bytes })
                }
                WalOut::LogFull(full) => {
                    self.disk_space.set_log_full(now, full);
                    self.replica.on_log_full(now, full);
                }
                WalOut::DiskFull(is_full) => self.disk_space.lacks_segment_space = is_full,
                WalOut::Failed(fault) => {
                    self.halt(format!(
                        "{fault}; the node stops, check the disk and start it again"
                    ));
                }
            }
            self.execute_effects(now);
        }
    }

    fn drain_apply_events(&mut self, now: Nanos) {
        while let Some(event) = self.channels.apply.1.try_recv() {
            match event {
                ApplyOut::Applied { index, applied_sequences, state_size } => {
                    self.disk_space.state_size = state_size;
                    self.apply_feed.on_applied(index);
                    self.replica.applied = self.apply_feed.applied;
                    self.timings.on_applied(now, index, &self.disk_space.volume.pacer);
                    for (edge_id, up_to) in applied_sequences {
                        self.unapplied.on_applied(edge_id, up_to);
                    }
                }
                ApplyOut::TimerCommands { count, commands } => {
                    self.queue_timer_commands(now, count, commands)
                }
                ApplyOut::Losses(report) => self.on_loss_report(now, report),
                ApplyOut::Loaded { base, applied, is_replaced } => {
                    self.apply_feed.on_loaded(applied, is_replaced);
                    self.replica.applied = applied;
                    self.snapshots.load_candidates.clear();
                    self.snapshots
                        .on_started(base.index, self.replica.log().bytes_above(base.index));
                    self.send_to_checkpoint(CheckpointIn::KeepRoot(base.index));
                    self.replica.on_snapshot_loaded(now, base);
                    self.execute_effects(now);
                }
                ApplyOut::Expired { to, ids } if to == self.replica.node_id() => {
                    self.notify_edges(|| EdgeOut::Expired(ids.clone()));
                }
                ApplyOut::Expired { to, ids } => self.outbox.push((to, Msg::Expired { ids })),
                ApplyOut::LeaseReply { to, id, reply } if to == self.replica.node_id() => {
                    self.advance_lease_request(id, Some(reply))
                }
                ApplyOut::LeaseReply { to, id, reply } => {
                    self.outbox.push((to, Msg::LeaseReply { id, reply }))
                }
                ApplyOut::Digest { index, digest } => {
                    self.broadcast(&Msg::Digest { index, digest });
                    self.compare_digest(self.replica.node_id(), index, digest);
                }
                ApplyOut::FeatureLevel(level) => {
                    tracing::info!(node = %self.replica.node_id(), "the cluster is at feature level {level}");
                    self.level.applied = level;
                    if level >= STORAGE_LEVEL {
                        self.replica.reject_old_releases();
                    }
                }
                ApplyOut::Halt(error @ ApplyError::DamagedLeaf) => {
                    self.halt_on_damage(format!("{error}; start the node again"))
                }
                ApplyOut::Halt(error @ ApplyError::MissedDrop { .. }) => {
                    self.halt_on_damage(error.to_string())
                }
                ApplyOut::Halt(error) => self.halt(error.to_string()),
            }
        }
    }

    fn drain_edge_requests(&mut self, now: Nanos) {
        let mut reads = Vec::new();
        let mut keep_alives = Vec::new();
        for edge_id in 0..self.channels.edges.len() {
            while let Some(message) = self.channels.edges[edge_id].rx.try_recv() {
                match message {
                    EdgeIn::Proposals(proposals) => {
                        for proposal in
                            queue::split_proposals(proposals, self.limits.batch_bytes, now)
                        {
                            self.unapplied.push(proposal.clone());
                            self.submit(proposal);
                        }
                    }
                    EdgeIn::Reads { reads: edge_reads, keep_alives: ids } => {
                        keep_alives.extend(ids);
                        if !edge_reads.items.is_empty() {
                            reads.push(edge_reads);
                        }
                    }
                    EdgeIn::LeaseRequests(requests) => {
                        requests.into_iter().for_each(|(tag, request)| {
                            self.send_lease_request(now, edge_id, tag, request)
                        })
                    }
                    EdgeIn::Defragment => self.reclaimer.request(),
                    EdgeIn::MemberChange { tag, change } => {
                        self.on_change_request(
                            now,
                            Requester::Client { edge_id: edge_id as u8, tag },
                            change,
                        );
                    }
                }
            }
        }
        // If reads arrived in the same turn, queue the keep-alives with them. The keep-alives are
        // then sent before each attempt to get a read index for those reads.
        match reads.is_empty() {
            true => self.send_keep_alives(now, keep_alives),
            false => self.reads.push(now, reads, keep_alives),
        }
    }

    fn on_keep_alives(&mut self, now: Nanos, from: NodeId, ids: Vec<(u8, u64)>) {
        let time = self.replica.cluster_time(now);
        let last_index = self.replica.last_index();
        self.send_to_apply(ApplyIn::KeepAlives(KeepAlives { from, time, last_index, ids }));
    }

    /// Forwards keep-alives for these sessions and leases to the leader.
    fn send_keep_alives(&mut self, now: Nanos, ids: Vec<(u8, u64)>) {
        let node_id = self.replica.node_id();
        match self.replica.leader().filter(|_| !ids.is_empty()) {
            Some(leader) if leader == node_id => self.on_keep_alives(now, node_id, ids),
            Some(leader) => self.outbox.push((leader, Msg::KeepAlives { ids })),
            None => {} // Drop the keep-alives: nothing expires while there is no leader.
        }
    }
}
