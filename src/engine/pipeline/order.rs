//! The order stage groups commands into batches, runs consensus, and passes committed batches to
//! the apply stage.
//!
//! A batch holds the commands that have arrived since the previous one. Under a high load, it waits
//! briefly for more commands; see the module `batch_budget`. Commands from local edges are kept
//! until they are applied locally, and are resent to every new leader until they expire. The apply
//! stage drops duplicates by origin and sequence.
//!
//! [`Order::turn`] lists the stage's work. A write passes through these methods:
//!
//! | step | method |
//! |---|---|
//! | The write is queued, or forwarded to the leader. | `Proposer::on_proposals` |
//! | The leader puts the queued writes into a batch. | `Order::propose_batches` |
//! | The batch goes to the WAL stage and to the followers. | `Order::execute_effect` |
//! | This disk has the batch. | `Order::on_durable` |
//! | A follower's disk has the batch. | `Order::on_message` |
//! | A majority has the batch, so it is committed. | `Replica::try_commit`, from both calls |
//! | The batch goes to the apply stage. | `ApplyFeed::send_committed` |
//!
//! Each submodule holds one part of the stage. A part owns its state, and borrows the replica and
//! the channels for a call. Only [`Order`] connects the parts and executes the replica's effects.

mod announcer;
mod apply_feed;
mod batch_budget;
mod channels;
mod digests;
mod disk_space;
mod handover;
mod health;
mod lag_tracker;
mod lease_requests;
mod level;
mod limits;
mod loader;
mod log_reads;
mod losses;
mod member_changes;
mod member_reports;
mod outage;
mod pinger;
mod proposer;
mod queue;
mod reads;
mod reclaim;
mod repair;
mod round_trips;
mod shutdown;
mod snapshots;
mod timings;
mod window;

use std::sync::Arc;

use quorate_api::Realms;
use quorate_base::ports::Turn;
use quorate_base::{Epoch, Fingerprint, Index, MemberId, Nanos, NodeId, channel};
use quorate_checkpoint::LoadError;
use quorate_checkpoint::message::{CheckpointIn, CheckpointOut};
use quorate_checkpoint::volume::VolumeStats;
use quorate_observe::SharedHistogram;
use quorate_replica::{Effect, Msg, PART_BYTES, Ping, Replica};
use quorate_wal::message::{Base, WalIn, WalOut};
use quorate_wal::pages::Root;
use quorate_wal::{Batch, BatchBuilder, flag};

use self::announcer::Announcer;
use self::apply_feed::{APPLY_REQUEST_ID, ApplyFeed};
use self::batch_budget::Pacing;
use self::channels::Channels;
pub use self::channels::{ChannelPair, OrderChannels};
use self::disk_space::SpaceMonitor;
use self::handover::Handover;
use self::health::Health;
use self::lag_tracker::LagTracker;
pub use self::limits::OrderLimits;
use self::loader::{Load, StateLoader};
use self::log_reads::{LOG_READ_REQUEST_ID, LogReads, LogSource};
use self::member_changes::{MemberChanges, Requester};
use self::member_reports::SLOW_LAG;
use self::outage::OutageTracker;
use self::pinger::Pinger;
use self::proposer::Proposer;
use self::queue::Proposal;
use self::reads::LinearizableReads;
use self::shutdown::Shutdown;
use self::snapshots::SnapshotTracker;
use self::timings::BatchTimings;
use crate::message::{
    AdminRequest, AdminResponse, ApplyIn, ApplyOut, ClusterView, EdgeIn, EdgeOut, Status,
};
use crate::peer::{PeerIn, PeerOut};

/// The maximum bytes of log that are kept below the newest checkpoint while no member lags. Keeping
/// more would need an older base, and so would keep the extents of more checkpoints on disk.
const RETAINED_BYTES_MAX: u64 = 32 << 20;

/// The order stage. It owns the node's [`Replica`] and connects it to the other stages.
#[derive(Debug)]
pub struct Order {
    replica: Replica,
    /// A buffer for the replica's effects.
    effects: Vec<Effect>,
    limits: OrderLimits,
    channels: Channels,

    // Pending requests.
    proposer: Proposer,
    reads: LinearizableReads,
    member_changes: MemberChanges,
    log_reads: LogReads,

    // The state machine and the disk.
    apply_feed: ApplyFeed,
    snapshots: SnapshotTracker,
    loader: StateLoader,
    disk_space: SpaceMonitor,

    // The condition of the other members.
    pinger: Pinger,
    lag_tracker: LagTracker,
    outages: OutageTracker,
    handover: Handover,

    // The condition of the node.
    announcer: Announcer,
    timings: BatchTimings,
    health: Health,
    shutdown: Option<Shutdown>,
}

impl Order {
    /// Creates the stage. `checkpoints` lists the checkpoints that the state can be loaded from,
    /// oldest first.
    pub fn new(
        replica: Replica,
        realms: &Realms,
        limits: OrderLimits,
        channels: OrderChannels,
        checkpoints: Vec<(Base, Arc<Root>)>,
    ) -> Order {
        let log = replica.log();
        let base = log.base();
        let log_bytes = log.bytes_above(base.index);
        let mut order = Order {
            effects: Vec::new(),
            limits,
            channels: Channels::new(channels),
            proposer: Proposer::new(realms, &limits),
            reads: LinearizableReads::new(realms, replica.boot(), limits.read_timeout),
            member_changes: MemberChanges::new(limits.read_timeout),
            log_reads: LogReads::default(),
            apply_feed: ApplyFeed::new(base.index),
            snapshots: SnapshotTracker::new(&checkpoints, log.last_index(), log_bytes),
            loader: StateLoader::new(&checkpoints),
            disk_space: SpaceMonitor::new(),
            pinger: Pinger::default(),
            lag_tracker: LagTracker::default(),
            outages: OutageTracker::default(),
            handover: Handover::default(),
            announcer: Announcer::new(replica.commit()),
            timings: BatchTimings::new(log.last_index()),
            health: Health::new(replica.node_id()),
            shutdown: None,
            replica,
        };
        repair::publish_sources(order.disk_space.volume(), &order.replica);

        if let Some((newest, _)) = checkpoints.last()
            && order.load_next_snapshot()
        {
            order.replica.begin_loading(newest.index);
        }
        order
    }

    /// Tells the replica the fingerprint of the key with which this node identifies itself to its
    /// peers.
    pub fn set_key(&mut self, key: Fingerprint) {
        self.replica.set_key(self.replica.member_id(), key);
    }

    /// Processes all input, proposes new batches, and sends the output. Returns the time at which
    /// the next turn is due if no input arrives.
    pub fn turn(&mut self, now: Nanos, wall_ms: u64) -> Turn {
        if self.health.halt_reason().is_some() {
            return Turn::IDLE;
        }
        self.channels.flush();
        self.announce_members(now);

        // Read all input before proposing. Acknowledgements may free space for another batch, and
        // that batch should hold every command that has arrived.
        self.drain_peer_events(now);
        self.drain_wal_events(now);
        self.drain_apply_events(now);
        self.drain_checkpoint_events(now);
        self.drain_edge_requests(now);
        self.drain_admin_requests(now, wall_ms);
        if now >= self.replica.deadline() {
            self.replica.on_tick(now);
        }
        self.execute_effects(now);
        self.timings.on_committed(now, self.replica.commit());

        self.replica.advance_plan(now, wall_ms);
        self.propose_batches(now, wall_ms);
        self.propose_snapshot(now, wall_ms);
        self.advance_member_changes(now, wall_ms);
        self.reads.advance(now, &mut self.replica, &mut self.channels);
        self.replica.flush(now);
        self.execute_effects(now);

        self.send_committed_batches(now);
        self.maintain(now);
        self.announce_members(now); // The peer stage needs new keys before the next peer connects.
        let next_publish_at = self.timings.publish(now);

        self.channels.send_outbox(&self.replica);
        let is_flushed = self.channels.flush();
        let retry_at = if is_flushed { Nanos::MAX } else { now.plus(channel::RETRY_INTERVAL) };
        let deadline = self.next_timeout(now).min(next_publish_at).min(retry_at);
        Turn { has_more_work: false, deadline }
    }

    /// The earliest time at which the replica or a pending request needs a turn.
    fn next_timeout(&self, now: Nanos) -> Nanos {
        // These requests have no timers. They are examined as often as the disk space.
        let has_waiters = self.reads.has_unsent() || self.member_changes.has_requests();
        let check_at = if has_waiters { self.disk_space.next_check_at() } else { Nanos::MAX };

        // A batch that is overdue waits for something else than time.
        let batch_at = Some(self.batch_due_at()).filter(|time| *time > now).unwrap_or(Nanos::MAX);
        let request_deadline = check_at.min(batch_at).min(self.reads.lease_deadline());
        let health_deadline = self.pinger.deadline().min(self.outages.deadline());
        self.replica.deadline().min(health_deadline).min(request_deadline)
    }

    /// Whether there is anything to do in the next turn.
    pub fn has_work(&self) -> bool {
        self.has_pending_messages() || self.channels.has_apply_input()
    }

    /// Whether a channel has input, or has a free slot for overflow messages. Input from the apply
    /// stage does not count, because that stage requests a turn itself for urgent messages.
    pub fn has_pending_messages(&self) -> bool {
        self.channels.has_pending_messages()
    }

    /// Whether this stage has stopped sending batches because the apply stage was too far behind,
    /// and that stage has since sent a message.
    pub fn can_resume_feed(&self) -> bool {
        self.apply_feed.is_at_limit() && self.channels.has_apply_input()
    }

    /// Whether the last turn sent the peers nothing but announcements of the commit index, which
    /// are not urgent.
    pub fn sent_only_commit_notices(&self) -> bool {
        self.channels.sent_only_commit_notices()
    }

    // Requests from the edges, and new batches.

    fn drain_edge_requests(&mut self, now: Nanos) {
        let Order { replica, channels, proposer, reads, member_changes, disk_space, .. } = self;
        let mut new_reads = Vec::new();
        let mut new_keep_alives = Vec::new();
        let mut has_requests = false;

        for edge_id in channels.edge_ids() {
            while let Some(message) = channels.recv_from_edge(edge_id) {
                has_requests = true;
                match message {
                    EdgeIn::Proposals(proposals) => {
                        proposer.on_proposals(now, proposals, replica, channels);
                    }
                    EdgeIn::Reads { reads, keep_alives } => {
                        new_keep_alives.extend(keep_alives);
                        if !reads.items.is_empty() {
                            new_reads.push(reads);
                        }
                    }
                    EdgeIn::LeaseRequests(requests) => {
                        reads.send_lease_requests(now, edge_id, requests, replica, channels);
                    }
                    EdgeIn::Defragment => disk_space.request_reclaim(),
                    EdgeIn::MemberChange { tag, change } => {
                        member_changes.on_request(now, Requester::Client { edge_id, tag }, change);
                    }
                }
            }
        }

        reads.submit(now, new_reads, new_keep_alives, replica, channels);
        self.announcer.announce_clients(now, has_requests, replica, channels);
    }

    /// Leader only: turns the queued commands into batches, and appends these to the log.
    fn propose_batches(&mut self, now: Nanos, wall_ms: u64) {
        while self.is_batch_due(now) {
            let queue_time = self.proposer.oldest_wait(now);
            let rejects_writes = self.disk_space.rejects_writes();
            let body = self.proposer.take_batch(now, self.pacing(), rejects_writes);

            let index =
                self.replica.propose(now, wall_ms, body, 0).expect("`can_propose` was checked");
            self.execute_effects(now);
            self.timings.on_proposed(now, index, queue_time);
        }
    }

    fn is_batch_due(&self, now: Nanos) -> bool {
        // Propose no ordinary batches while the log is nearly full. The log then accepts only a
        // batch that requests a snapshot, because a snapshot lets it free space.
        self.batch_due_at() <= now
            && !self.disk_space.is_log_full()
            && !self.is_writing_final_checkpoint()
            && self.replica.can_propose()
            && self.has_room_in_window()
            && !self.replica.is_disk_backlogged()
    }

    fn has_room_in_window(&self) -> bool {
        let count = self.replica.uncommitted_count();
        self.timings.window().has_room(&self.limits, count, || self.replica.uncommitted_bytes())
    }

    fn pacing(&self) -> Pacing {
        let window = self.timings.window();
        let is_idle = self.replica.uncommitted_count() == 0;
        Pacing {
            interval: window.batch_interval(&self.limits),
            idle_since: is_idle.then(|| window.committed_at()),
            in_flight_bytes: self.replica.uncommitted_bytes(),
        }
    }

    fn batch_due_at(&self) -> Nanos {
        self.proposer.batch_due_at(self.pacing())
    }

    /// Leader only: proposes a batch that asks all members for a snapshot, if one is needed.
    fn propose_snapshot(&mut self, now: Nanos, wall_ms: u64) {
        if !self.is_snapshot_due(now) {
            return;
        }

        self.snapshots.on_proposed();
        if self.disk_space.is_exhausted() {
            // A majority had no space for the last snapshot or for more log. This snapshot probes
            // whether space is available now.
            self.snapshots.back_off(now.plus(self.disk_space.snapshot_backoff()));
        }

        // If no disk has space for the snapshot either, no other batch can enter the log. This
        // batch therefore also carries the queued commands.
        let includes_commands = self.disk_space.is_log_full()
            && self.disk_space.rejects_writes()
            && self.proposer.has_queued();
        let body = if includes_commands {
            self.proposer.take_batch_for_full_log()
        } else {
            BatchBuilder::default()
        };

        self.replica
            .propose(now, wall_ms, body, flag::SNAPSHOT)
            .expect("`can_propose` was checked");
        self.execute_effects(now);
    }

    fn is_snapshot_due(&self, now: Nanos) -> bool {
        let is_log_full = self.disk_space.is_log_full();
        let is_exhausted = self.disk_space.is_exhausted();
        let needs_space = is_log_full && self.snapshots.could_free_log(&self.replica);
        let is_needed = needs_space || is_exhausted || self.replica.is_snapshot_requested();

        is_needed
            && self.snapshots.can_propose(now, is_exhausted)
            // When the log is full, wait for in-flight batches to commit, because one of them may
            // already request a snapshot.
            && (!is_log_full || self.replica.uncommitted_count() == 0)
            && self.replica.can_propose()
    }

    fn advance_member_changes(&mut self, now: Nanos, wall_ms: u64) {
        let Order { member_changes, replica, channels, proposer, reads, .. } = self;
        member_changes.respond_to_plan_waiters(replica, channels);

        let is_member = proposer.is_member();
        member_changes.advance(now, wall_ms, is_member, reads.request_ids(), replica, channels);
    }

    fn send_committed_batches(&mut self, now: Nanos) {
        let Order { apply_feed, replica, limits, channels, timings, snapshots, log_reads, .. } =
            self;
        apply_feed.send_committed(replica, limits, channels, |batch, log| {
            timings.on_sent_to_apply(now, batch.index());
            log_reads.on_committed(now, batch, limits.read_ahead_bytes);
            if batch.has_flag(flag::SNAPSHOT) {
                snapshots.on_started(batch.index(), log.bytes_above(batch.index()));
            }
        });
    }

    // The replica's effects.

    fn execute_effects(&mut self, now: Nanos) {
        let mut effects = std::mem::take(&mut self.effects);
        effects.extend(self.replica.poll_effects());
        for effect in effects.drain(..) {
            self.execute_effect(now, effect);
        }
        self.effects = effects;
    }

    fn execute_effect(&mut self, now: Nanos, effect: Effect) {
        let channels = &mut self.channels;
        match effect {
            // Drop the offer of a checkpoint whose root this node does not have. The leader will
            // probe the follower again.
            Effect::Send { msg: Msg::SnapshotOffer { base, .. }, .. }
                if self.snapshots.root(base.index).is_none() => {}
            Effect::Send { to, msg } => channels.send_to_node(to, msg),
            Effect::Wal(request) => {
                if let WalIn::Append { batch, .. } = &request {
                    self.timings.on_appended(now, batch, self.replica.is_leader());
                }
                channels.send_to_wal(request);
            }
            // `send_committed_batches` reads the commit index once per turn.
            Effect::Committed(_) => {}

            Effect::BecameLeader { epoch } => self.on_became_leader(now, epoch),
            Effect::BecameFollower { leader } => self.on_became_follower(now, leader),
            Effect::ReadReady { id, index } => self.reads.on_confirmed(id, index, channels),
            Effect::ReadFailed { id } => self.reads.on_failed(id),

            Effect::ReceiveDelta(base) => self.loader.begin_receiving(base, channels),
            Effect::DeltaPart(bytes) => channels.send_to_checkpoint(CheckpointIn::DeltaPart(bytes)),
            Effect::LoadSnapshot(base) => {
                let load = self.loader.take_received(base);
                self.begin_load(load);
            }
            Effect::Rebased { base, obsolete } => self.snapshots.on_rebased(base, obsolete),
            Effect::RemoveSnapshot(index) => {
                self.snapshots.remove(index);
                channels.send_to_checkpoint(CheckpointIn::RemoveRoot(index));
            }
            Effect::DiscardSnapshot(index) => {
                self.snapshots.remove(index);
                self.loader.discard_received(index, channels);
            }

            Effect::LookUpKeys { members } => channels.send_to_peer(PeerIn::LookUpKeys(members)),
            Effect::Disconnect(id) => channels.send_to_peer(PeerIn::Disconnect(id)),
            Effect::Log(message) => tracing::warn!(node = %self.replica.node_id(), "{message}"),
            Effect::Alarm(reason) => tracing::error!(node = %self.replica.node_id(), "{reason}"),
            Effect::Halt(reason) => self.health.halt_on_damage(reason, channels),
        }
    }

    fn on_became_leader(&mut self, now: Nanos, epoch: Epoch) {
        self.announcer.enable_local_reads(&self.replica, &mut self.channels);
        tracing::info!(node = %self.replica.node_id(), %epoch, "leading");

        self.proposer.begin_epoch();
        // A new cluster must reach `BASE_LEVEL` before the first command of a client.
        self.proposer.raise_level(now, &self.limits, &self.replica);
        self.snapshots.forget_proposal();
        self.disk_space.schedule_check(now);
        self.timings.on_leader_change();

        let ticks = self.replica.cluster_time(now);
        self.channels.send_to_apply(ApplyIn::Leading(Some(epoch)));
        self.channels.send_to_apply(ApplyIn::Clock { local_time: now, ticks });
        self.proposer.resubmit(now, &self.replica, &mut self.channels);
    }

    fn on_became_follower(&mut self, now: Nanos, leader: Option<NodeId>) {
        self.proposer.clear_queue();
        self.timings.on_leader_change();
        self.channels.send_to_apply(ApplyIn::Leading(None));

        let Some(leader) = leader else { return };
        let epoch = self.replica.promised();
        tracing::info!(node = %self.replica.node_id(), %leader, %epoch, "following");
        self.announcer.enable_local_reads(&self.replica, &mut self.channels);
        self.proposer.resubmit(now, &self.replica, &mut self.channels);
    }

    // Input from the WAL stage.

    fn drain_wal_events(&mut self, now: Nanos) {
        while let Some(event) = self.channels.recv_from_wal() {
            self.on_wal_event(now, event);
            self.execute_effects(now);
        }
    }

    fn on_wal_event(&mut self, now: Nanos, event: WalOut) {
        match event {
            WalOut::Durable { up_to, used_bytes, .. } => self.on_durable(now, up_to, used_bytes),
            WalOut::HardStateSaved(hard_state) => {
                self.replica.on_hard_state_saved(now, &hard_state);
                self.snapshots.recycle(hard_state.base.index, &mut self.channels);
            }
            WalOut::Truncated { after, .. } => self.replica.on_truncated(now, after),
            WalOut::Fetched { request_id, batches, damaged } => {
                self.on_fetched(now, request_id, &batches, damaged);
            }
            WalOut::Repaired { index } => self.replica.on_repaired(now, index),
            WalOut::LogReset { .. } => self.replica.on_log_reset(now),
            WalOut::CheckpointDue { attempt_id, bytes } => {
                self.channels.send_to_checkpoint(CheckpointIn::CheckpointDue { attempt_id, bytes });
            }
            WalOut::LogFull(is_full) => {
                self.disk_space.set_log_full(now, is_full);
                self.replica.on_log_full(now, is_full);
            }
            WalOut::DiskFull(is_full) => self.disk_space.set_lacks_segment_space(is_full),
            WalOut::Failed(fault) => {
                let reason = format!("{fault}; the node stops, check the disk and start it again");
                self.health.halt(reason, &mut self.channels);
            }
        }
    }

    /// This node's disk has all batches up to `up_to`. A follower's replica now acknowledges them.
    /// The leader's replica commits them if that completes a majority.
    fn on_durable(&mut self, now: Nanos, up_to: Index, log_bytes: u64) {
        self.snapshots.on_log_growth(up_to, log_bytes);
        self.disk_space.io_pacer().on_log_write(now, self.timings.disk_lag(now), log_bytes);
        self.timings.on_durable(now, up_to);

        self.replica.on_durable(now, up_to);
    }

    fn on_fetched(
        &mut self,
        now: Nanos,
        request_id: u64,
        batches: &[Batch],
        damaged: Option<Index>,
    ) {
        if request_id == APPLY_REQUEST_ID {
            self.apply_feed.on_fetched();
        }
        if let Some(index) = damaged {
            tracing::error!(
                %index,
                "a batch of the log is damaged on the disk: it needs a peer's copy"
            );
            self.replica.on_damage(now, index);
        }

        self.replica.on_fetched(now, request_id, batches);
        if request_id == LOG_READ_REQUEST_ID {
            let (log_reads, source, channels) = self.borrow_log_reads();
            log_reads.on_fetched(&source, channels);
        }
    }

    // Input from the peer stage.

    fn drain_peer_events(&mut self, now: Nanos) {
        while let Some(event) = self.channels.recv_from_peer() {
            self.on_peer_event(now, event);
            self.execute_effects(now);
        }
    }

    fn on_peer_event(&mut self, now: Nanos, event: PeerOut) {
        match event {
            PeerOut::Message { from, key, msg } => {
                // Set the sender's key again. The replica learned it from the sender's hello
                // message, but may have forgotten it if many other nodes have connected since.
                if let Some(key) = key {
                    self.replica.set_key(from, key);
                }
                self.on_message(now, from, msg);
            }
            PeerOut::PartialMessage(from) => self.replica.on_partial_message(now, from),
            PeerOut::Keys(report) => self.replica.on_key_report(now, report),
            PeerOut::Up(id) => self.on_link_up(now, id),
            PeerOut::Down { id, refused } => self.replica.on_link_down(now, id, refused),
            PeerOut::Hello { from, peer_state, key } => {
                if let Err(reason) = self.replica.on_hello(from, peer_state, key) {
                    self.health.log_ignored_peer(now, from.id, reason);
                }
            }
        }
    }

    fn on_link_up(&mut self, now: Nanos, id: NodeId) {
        self.replica.on_link_up(now, id);

        // Commands that were forwarded over the old link may have been lost.
        if self.replica.leader() == Some(id) {
            self.channels.drop_forwarded_commands();
            self.proposer.resubmit(now, &self.replica, &mut self.channels);
        }
    }

    /// Passes a message to the replica, which returns those that are not about consensus.
    fn on_message(&mut self, now: Nanos, sender: MemberId, msg: Msg) {
        match &msg {
            Msg::Append(append) => self.pinger.on_append(sender.id, append),
            Msg::AppendResponse { durable, .. } => {
                self.timings.on_follower_ack(now, sender.id, *durable);
            }
            _ => {}
        }

        if let Some(msg) = self.replica.on_message(now, sender, msg) {
            self.on_stage_message(now, sender.id, msg);
        }
    }

    fn on_stage_message(&mut self, now: Nanos, from: NodeId, msg: Msg) {
        let Order { replica, channels, .. } = self;
        match msg {
            Msg::Forward { epoch, origin, first_sequence, count, commands } => {
                let proposal =
                    Proposal { origin, first_sequence, count, commands, arrived_at: now };
                self.proposer.on_forwarded(epoch, proposal, replica);
            }

            Msg::KeepAlives { ids } if replica.is_leader() => {
                reads::accept_keep_alives(now, from, ids, replica, channels);
            }
            Msg::KeepAlives { .. } => {}
            Msg::Contention => self.announcer.on_peer_contention(now),
            Msg::Expired { ids } => channels.notify_edges(|| EdgeOut::Expired(ids.clone())),
            Msg::LeaseRequest { epoch, id, request } => {
                lease_requests::accept(now, from, epoch, id, request, replica, channels);
            }
            Msg::LeaseReply { id, reply, work } => {
                self.reads.on_lease_reply(id, reply, work, channels);
            }

            Msg::Ping(ping) => self.on_ping(now, from, ping),
            Msg::Pong { ping_sent_at, last_index, seeks_successor, is_lagging } => {
                self.pinger.on_pong(now, from, ping_sent_at, last_index, replica);
                if seeks_successor {
                    self.pinger.ping_all(now);
                }
                if replica.leader() == Some(from) {
                    self.outages.set_lagging(now, is_lagging);
                }
            }

            Msg::MemberChange { id, change } => {
                self.member_changes.on_request(now, Requester::Node { node: from, id }, change);
            }
            Msg::MemberChangeResult { id, outcome } => {
                self.member_changes.on_response(id, outcome, channels);
            }

            Msg::Digest { index, digest } => self.health.on_digest(from, index, digest, channels),
            Msg::FetchSnapshot { index, .. } => replica.on_fetch_progress(now, from, index),
            Msg::FetchDelta { index, since, offset, .. } => {
                self.on_delta_request(now, from, index, since, offset);
            }
            Msg::LeafRequest { id, request } => {
                channels.send_to_checkpoint(CheckpointIn::LeafRequest { from, id, request });
            }
            Msg::LeafResponse { id, bytes } => {
                channels.send_to_checkpoint(CheckpointIn::LeafResponse { from, id, bytes });
            }
            msg => unreachable!("the replica handles {msg:?}"),
        }
    }

    fn on_ping(&mut self, now: Nanos, from: NodeId, ping: Ping) {
        let lags = self.timings.lags(now);
        let seeks_successor = self.replica.is_leader() && lags.apply >= SLOW_LAG;
        let is_lagging = self.replica.is_leader() && self.judge_lag(now, from, ping.applied);
        let last_index = self.replica.last_index();
        let pong =
            Msg::Pong { ping_sent_at: ping.sent_at, last_index, seeks_successor, is_lagging };
        self.channels.send_to_node(from, pong);

        if self.replica.is_leader() && self.replica.timing().margin_min.is_some() {
            self.handover.set_long_command_at(self.announcer.long_command_at());
            self.handover.on_ping(now, from, ping, lags, &mut self.replica);
        } else if ping.lacks_leader {
            self.pinger.ping_all(now);
        }
    }

    /// Leader only: returns whether a member that has applied this index should send its clients away.
    fn judge_lag(&mut self, now: Nanos, id: NodeId, applied: Index) -> bool {
        let Order { lag_tracker, replica, apply_feed, .. } = self;
        lag_tracker.record(now, replica.node_id(), apply_feed.applied(), replica.commit());
        lag_tracker.record(now, id, applied, replica.commit());
        lag_tracker.judge(now, id, replica)
    }

    /// Handles a peer's request for part of a checkpoint delta. Transfers survive leader changes.
    fn on_delta_request(
        &mut self,
        now: Nanos,
        to: NodeId,
        index: Index,
        since: Index,
        offset: u64,
    ) {
        self.replica.on_fetch_progress(now, to, index);

        if let Some(root) = self.snapshots.root(index) {
            let part = offset / PART_BYTES as u64;
            self.channels.send_to_checkpoint(CheckpointIn::SendDeltaPart { to, root, since, part });
        }
    }

    // Input from the apply stage.

    fn drain_apply_events(&mut self, now: Nanos) {
        while let Some(event) = self.channels.recv_from_apply() {
            self.on_apply_event(now, event);
        }
    }

    fn on_apply_event(&mut self, now: Nanos, event: ApplyOut) {
        let Order { replica, channels, .. } = self;
        let node_id = replica.node_id();
        match event {
            ApplyOut::Applied { index, applied_sequences, state_size } => {
                self.disk_space.set_state_size(state_size);
                self.on_applied(now, index, &applied_sequences);
            }
            ApplyOut::Loaded { base, applied, is_replaced } => {
                self.on_loaded(now, base, applied, is_replaced);
            }
            ApplyOut::TimerCommands { count, commands } => {
                self.proposer.on_timer_commands(now, count, commands, replica);
            }
            ApplyOut::Losses(report) => self.proposer.on_loss_report(now, report, replica),

            ApplyOut::Expired { to, ids } if to == node_id => {
                channels.notify_edges(|| EdgeOut::Expired(ids.clone()));
            }
            ApplyOut::Expired { to, ids } => channels.send_to_node(to, Msg::Expired { ids }),
            ApplyOut::LeaseReply { to, id, reply, work } if to == node_id => {
                self.reads.on_lease_reply(id, reply, work, channels);
            }
            ApplyOut::LeaseReply { to, id, reply, work } => {
                channels.send_to_node(to, Msg::LeaseReply { id, reply, work });
            }

            ApplyOut::Digest { index, digest } => {
                channels.broadcast(replica, &Msg::Digest { index, digest });
                self.health.on_digest(node_id, index, digest, channels);
            }
            ApplyOut::FeatureLevel(level) => self.proposer.on_level_applied(level, replica),
            ApplyOut::Halt(error) => self.health.on_apply_error(&error, channels),
        }
    }

    fn on_applied(&mut self, now: Nanos, index: Index, applied_sequences: &[(u8, u64)]) {
        self.apply_feed.on_applied(index);
        self.replica.applied = self.apply_feed.applied();
        self.timings.on_applied(now, index, self.disk_space.io_pacer());

        for &(edge_id, up_to) in applied_sequences {
            self.proposer.on_applied(edge_id, up_to);
        }
    }

    fn on_loaded(&mut self, now: Nanos, base: Base, applied: Index, is_replaced: bool) {
        self.apply_feed.on_loaded(applied, is_replaced);
        self.replica.applied = applied;

        self.loader.on_loaded();
        self.snapshots.on_started(base.index, self.replica.log().bytes_above(base.index));
        self.channels.send_to_checkpoint(CheckpointIn::KeepRoot(base.index));

        self.replica.on_snapshot_loaded(now, base);
        self.execute_effects(now);
    }

    // Input from the checkpoint stage.

    fn drain_checkpoint_events(&mut self, now: Nanos) {
        while let Some(event) = self.channels.recv_from_checkpoint() {
            // The event may refer to a load or a batch that the apply stage has only just reported.
            self.drain_apply_events(now);
            self.on_checkpoint_event(now, event);
            self.execute_effects(now);
        }
    }

    fn on_checkpoint_event(&mut self, now: Nanos, event: CheckpointOut) {
        let Order { replica, channels, disk_space, .. } = self;
        match event {
            CheckpointOut::CheckpointStarted { index } => self.on_checkpoint_started(now, index),
            CheckpointOut::CheckpointSaved { base, root } => {
                self.snapshots.on_saved(root);
                disk_space.postpone_transfer(now);
                replica.on_snapshot_saved(now, base);
            }
            CheckpointOut::CheckpointFailed => {
                self.snapshots.on_failed(now.plus(disk_space.snapshot_backoff()));
                replica.on_snapshot_failed();
                disk_space.transfer_if_full(now, replica);
            }
            CheckpointOut::Pacing(pacing) => channels.send_to_wal(WalIn::Pacing(pacing)),
            CheckpointOut::DiskFull(is_full) => disk_space.set_lacks_checkpoint_space(is_full),

            CheckpointOut::LoadFailed { base, error, has_dropped_state } => {
                if has_dropped_state {
                    replica.on_state_dropped(now);
                }
                self.on_load_failed(now, base, &error);
            }
            CheckpointOut::ReceiveProgress(attempt_id, event) => {
                self.loader.on_receive_event(now, attempt_id, event, replica);
            }

            CheckpointOut::DeltaPart { to, index, part, bytes } => {
                let epoch = replica.promised();
                let offset = part * PART_BYTES as u64;
                channels.send_to_node(to, Msg::SnapshotPart { epoch, index, offset, bytes });
            }
            CheckpointOut::CheckpointUnreadable { index } => {
                replica.on_unreadable_snapshot(now, index);
            }
            CheckpointOut::LeafRequest { id, request } => {
                channels.broadcast(replica, &Msg::LeafRequest { id, request });
            }
            CheckpointOut::LeafResponse { to, id, bytes } => {
                channels.send_to_node(to, Msg::LeafResponse { id, bytes });
            }
        }
    }

    fn on_checkpoint_started(&mut self, now: Nanos, index: Index) {
        self.snapshots.on_started(index, self.replica.log().bytes_above(index));
        self.replica.on_snapshot_started(index);
        self.execute_effects(now);

        let is_sole_voter = self.replica.config().majority() == 1;
        self.channels.send_to_checkpoint(CheckpointIn::CheckpointConfirmed { is_sole_voter });
    }

    /// Loads the newest snapshot that has not been tried yet. The committed batches after it are
    /// then replayed. Returns false if no snapshot is left.
    fn load_next_snapshot(&mut self) -> bool {
        let Some(load) = self.loader.next_local(self.replica.log().base().index) else {
            return false;
        };
        self.begin_load(load);
        true
    }

    fn begin_load(&mut self, Load { base, root, kind }: Load) {
        self.snapshots.add(root.clone());
        self.apply_feed.set_loading(true);
        self.channels.send_to_checkpoint(CheckpointIn::Load { base, root, kind });
    }

    /// Falls back to an older local snapshot, to a replay of the whole log, or to a peer's
    /// snapshot.
    fn on_load_failed(&mut self, now: Nanos, base: Base, error: &LoadError) {
        let error = format!("the checkpoint at {} cannot be loaded: {error}", base.index);
        self.snapshots.remove(base.index);
        if self.replica.is_loading_state() && self.load_next_snapshot() {
            tracing::error!("{error}; loading an older checkpoint, or what is readable");
            return;
        }

        tracing::error!("{error}; the state will be rebuilt from the log or fetched from a peer");
        if self.replica.is_loading_state() && self.replica.log().base().index == Index(0) {
            self.replica.on_snapshot_loaded(now, Base::default());
        } else {
            self.replica.on_load_failed(now, base.index, &error);
        }
        self.apply_feed.set_loading(self.replica.is_stateless());
    }

    // Input from the admin port.

    fn drain_admin_requests(&mut self, now: Nanos, wall_ms: u64) {
        while let Some((id, request)) = self.channels.recv_from_admin() {
            if let Some(response) = self.on_admin_request(now, wall_ms, id, request) {
                self.channels.respond_to_admin(id, response);
            }
        }
    }

    /// Returns the response, or `None` if it follows in a later step.
    fn on_admin_request(
        &mut self,
        now: Nanos,
        wall_ms: u64,
        id: u64,
        request: AdminRequest,
    ) -> Option<AdminResponse> {
        let replica = &mut self.replica;
        Some(match request {
            AdminRequest::Status => AdminResponse::Status(Box::new(self.status(now))),
            AdminRequest::Traces(query) => AdminResponse::Traces(self.timings.traces(&query)),
            AdminRequest::TransferLeadership(to) => {
                member_changes::transfer_leadership(now, to, replica)
            }
            AdminRequest::ChangeMembers(steps) => {
                let error =
                    self.member_changes.begin_plan(now, wall_ms, id, steps, replica).err()?;
                AdminResponse::Rejected(error.to_string())
            }
            AdminRequest::Freeze(result_slot) => {
                self.channels.send_to_apply(ApplyIn::Freeze(result_slot));
                AdminResponse::Done
            }
            AdminRequest::ReadLog(from) => {
                let (log_reads, source, channels) = self.borrow_log_reads();
                log_reads.on_request(now, id, from, &source, channels)?
            }
            AdminRequest::Drop(ranges, before) => {
                losses::propose_drop(now, wall_ms, ranges, before, replica)
            }
            AdminRequest::Snapshot if self.proposer.has_lost_history() => {
                AdminResponse::Rejected("old versions of keys are lost; see `quorate lost`".into())
            }
            AdminRequest::Snapshot => {
                match replica.propose(now, wall_ms, BatchBuilder::default(), flag::SNAPSHOT) {
                    Ok(index) => AdminResponse::ProposedAt(index),
                    Err(error) => AdminResponse::Rejected(error.to_string()),
                }
            }
        })
    }

    fn borrow_log_reads(&mut self) -> (&mut LogReads, LogSource<'_>, &mut Channels) {
        let source = LogSource {
            replica: &self.replica,
            digests: self.health.digests(),
            applied: self.apply_feed.applied(),
            is_healthy: self.announcer.is_serving() && self.outages.outage().is_none(),
        };
        (&mut self.log_reads, source, &mut self.channels)
    }

    // Maintenance.

    /// Runs at the end of each turn. Announces changes of the cluster to the other stages, pings
    /// other members, checks the disk space, requests a checkpoint if one is due, and compacts the
    /// log.
    fn maintain(&mut self, now: Nanos) {
        let Order { replica, channels, announcer, disk_space, .. } = self;
        announcer.announce_commit(now, replica, channels);
        announcer.announce_serving(now, replica, channels);
        announcer.announce_contention(replica, channels);
        self.outages.advance(now, replica);
        announcer.announce_cluster_view(
            self.proposer.level(),
            self.outages.outage(),
            replica,
            channels,
        );

        self.handover.track_leader(now, replica);
        self.pinger.advance(
            now,
            self.timings.lags(now),
            self.apply_feed.applied(),
            replica,
            channels,
        );

        replica.set_capacity(disk_space.capacity());
        if now >= disk_space.next_check_at() {
            repair::publish_sources(disk_space.volume(), replica);
            disk_space.check(
                now,
                self.snapshots.is_proposed(),
                &mut self.limits,
                replica,
                channels,
            );
        }
        if let Some((index, lag)) = self.timings.oldest_unwritten(now) {
            self.health.warn_of_slow_disk(now, index, lag, replica);
        }
        repair::forward_damage_reports(disk_space.volume(), channels);
        self.reclaim_space(now);
        self.log_reads.expire(now);

        self.proposer.raise_level(now, &self.limits, &self.replica);
        let unsaved_bytes = self.disk_space.volume().unsaved_bytes.read();
        self.snapshots.request_checkpoint_if_due(&self.limits, unsaved_bytes, &mut self.channels);
        self.compact_log(now);
    }

    fn announce_members(&mut self, now: Nanos) {
        if self.announcer.announce_members(&self.replica, &mut self.channels) {
            self.proposer.on_config_changed(now, &self.replica, &mut self.channels);
        }
    }

    /// Runs a round that returns unused disk space, if one is due.
    fn reclaim_space(&mut self, now: Nanos) {
        if !self.disk_space.is_reclaim_due(now) || self.apply_feed.is_catching_up() {
            return;
        }
        let has_newest_checkpoint = self.snapshots.newest() == self.replica.last_index();
        let plan = self.disk_space.plan_reclaim(now, &self.limits, has_newest_checkpoint);

        if plan.needs_checkpoint {
            self.replica.request_new_snapshot();
        }
        if plan.shrinks_log {
            self.channels.send_to_wal(WalIn::Reclaim);
        }
        if plan.needs_checkpoint || plan.shrinks_log {
            self.execute_effects(now);
        }
        if plan.shrinks_page_files {
            self.channels.send_to_checkpoint(CheckpointIn::Reclaim);
        }
    }

    /// Compacts the log by moving its base to a newer checkpoint.
    fn compact_log(&mut self, now: Nanos) {
        let floors = self.snapshots.compaction_floors(&self.limits);
        self.replica.set_retention_floors(floors.lagging, floors.transfer);

        // When space runs out, retain nothing for lagging members. They must fetch a snapshot
        // instead.
        let lacks_space = self.disk_space.lacks_space();
        let retained_batches = if lacks_space || self.disk_space.wants_short_log() {
            0
        } else {
            let retained_bytes = self.limits.retained_bytes.min(RETAINED_BYTES_MAX);
            self.replica.log().tail_len_within(self.limits.retained_batches, retained_bytes)
        };

        if !self.snapshots.is_rebasing()
            && let Some(base) = self.replica.next_base(retained_batches, !lacks_space)
        {
            self.replica.rebase(now, base);
            self.execute_effects(now);
        }
    }

    // Shutdown.

    /// Begins a graceful shutdown.
    pub fn stop(&mut self, now: Nanos) {
        let applied = self.applied();
        let is_large = self.disk_space.state_size() > self.limits.shutdown_checkpoint_bytes;
        let checkpoint_target = (is_large && applied > self.snapshots.newest()).then_some(applied);

        let Order { replica, channels, .. } = self;
        self.shutdown = Some(Shutdown::begin(now, checkpoint_target, replica, channels));
    }

    pub fn is_stopped(&self, now: Nanos) -> bool {
        self.shutdown
            .is_some_and(|shutdown| shutdown.is_done(now, self.snapshots.newest(), &self.replica))
    }

    fn is_writing_final_checkpoint(&self) -> bool {
        self.shutdown.is_some_and(|shutdown| shutdown.blocks_proposals(&self.replica))
    }

    // Status.

    pub fn replica(&self) -> &Replica {
        &self.replica
    }

    #[cfg(feature = "testing")]
    pub fn take_trace(&mut self) -> Vec<quorate_replica::TraceEvent> {
        self.replica.take_trace()
    }

    pub fn cluster_view(&self) -> &ClusterView {
        self.announcer.cluster_view()
    }

    /// The feature level as of this node's applied index.
    pub fn level(&self) -> u16 {
        self.proposer.level()
    }

    pub fn applied(&self) -> Index {
        self.apply_feed.applied()
    }

    /// The number of local proposals that are not yet applied.
    pub fn unapplied_count(&self) -> usize {
        self.proposer.unapplied_count()
    }

    pub fn halt_reason(&self) -> Option<&str> {
        self.health.halt_reason()
    }

    /// Whether damaged data caused the halt, so that a restart would not help.
    pub fn is_data_damaged(&self) -> bool {
        self.health.is_data_damaged()
    }

    /// Whether the log accepts only batches that request a snapshot.
    pub fn is_log_full(&self) -> bool {
        self.disk_space.is_log_full()
    }

    /// The shared statistics through which the runtime reports disk space.
    pub fn volume(&self) -> Arc<VolumeStats> {
        self.disk_space.volume().clone()
    }

    pub fn latencies(&self) -> [(&'static str, SharedHistogram); 3] {
        self.timings.latencies()
    }

    pub fn status(&self, now: Nanos) -> Status {
        let log = self.replica.log();
        let volume = self.disk_space.volume();
        let (_, committed_config) = log.config_for(self.replica.commit());
        let members = || log.config().members().iter().map(|member| member.member_id());
        let rolled_back_members =
            members().filter(|member| self.replica.rejects_messages_from(*member));

        Status {
            node: self.replica.node_id(),
            cluster: self.replica.cluster(),
            leader: self.replica.leader(),
            epoch: self.replica.promised(),
            commit: self.replica.commit(),
            serving: self.announcer.is_serving(),
            outage: self.outages.outage(),
            is_bootstrapped: !committed_config.has_unknown_incarnations(),
            is_stateless: self.replica.is_stateless(),
            leader_commit: self.replica.leader_commit(),
            applied: self.apply_feed.applied(),
            durable: self.replica.durable(),
            last_index: log.last_index(),
            base: log.base().index,
            snapshot: self.snapshots.newest(),
            config: log.config().clone(),
            incarnation: self.replica.incarnation(),
            boot: self.replica.boot(),
            level: self.level(),
            max_level: self.replica.max_level(),
            unknown_slots: log.unknown_count(),
            election_deadlock: self.replica.election_deadlock().map(str::to_owned),
            halt_reason: self.halt_reason().map(str::to_owned),
            removed: self.replica.is_removed(),
            rolled_back_members: rolled_back_members.map(|member| member.id).collect(),
            known_boots: members()
                .map(|member| (member.id, self.replica.known_boot(member)))
                .collect(),
            disk: self.disk_space.status(&self.replica),
            checkpoint_metrics: volume.checkpoints.all().collect(),
            damaged_leaves: volume.damage().locations.clone(),
            reachable_index: Index(volume.reachable_index.read()),
            loss_report: self.proposer.loss_report().clone(),
            unwritten_bytes: self.replica.unwritten_bytes() as u64,
            disk_lag: self.timings.disk_lag(now),
            leader_change: self.replica.leader_change(),
            margin: self.replica.margin(),
            slow_members: self.handover.slow_members(now, self.timings.lags(now), &self.replica),
            replica_stats: self.replica.stats,
        }
    }

    /// Describes the stage's pending work, to help diagnose a node that is stuck.
    pub fn describe_progress(&self) -> String {
        format!(
            "order: {:?}, {} messages queued, {}, log full {}",
            self.apply_feed,
            self.proposer.queued_count(),
            self.reads.describe(),
            self.disk_space.is_log_full()
        )
    }
}
