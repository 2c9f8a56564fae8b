//! The order stage: gathers commands into batches, runs agreement, and passes each decision to the stages that wait for it.
//!
//! A batch holds the commands that arrived while earlier batches were in flight; a small one waits for more, for a millisecond at
//! most. Commands from this node's edges are kept until they are applied here, and sent again to every new leader: `apply` drops
//! duplicates by origin and sequence.

mod announced;
mod changes;
mod commands;
mod decisions;
mod digests;
mod feed;
mod level;
mod loading;
mod queue;
mod reads;
mod room;
mod snapshots;
mod status;
mod stopping;
mod timings;
mod transfers;

use std::sync::Arc;

use quorate_base::planted::{self, Bug};
use quorate_base::ports::Turn;
use quorate_base::{Index, MemberId, Nanos, NodeId};
use quorate_journal::Params;
use quorate_journal::parcel::{StoreIn, StoreOut};
use quorate_observe::Throttle;
use quorate_replica::{Effect, Msg, PART, Replica};

use self::announced::Announced;
use self::changes::{Request, Requester};
use self::digests::Digests;
use self::feed::Feed;
use self::level::Level;
use self::queue::{Piece, Queue, Unapplied};
use self::reads::WaitingReads;
use self::room::Space;
use self::snapshots::Snapshots;
use self::stopping::Stopping;
use self::timings::Timings;
use self::transfers::Transfers;
use crate::lane::{self, Rx, Tx};
use crate::parcel::{Answer, ApplyIn, ApplyOut, Ask, EdgeIn, EdgeOut, Standing};
use crate::peer::{PeerIn, PeerOut};
use crate::snapshot_files::Found;
use crate::volume::Volume;

/// Limits of the order stage. Some depend on the size of the log.
#[derive(Clone, Copy, Debug)]
pub struct OrderLimits {
    /// A batch is closed at this size; one larger parcel alone may exceed it.
    pub batch_bytes: usize,
    /// The maximum number of batches that are not decided yet. A lower limit makes batches larger, a higher one keeps them coming
    /// while the disk is slow with one.
    pub in_flight: u64,
    /// Log bytes between two snapshots, or six times the size of the last snapshot, if that is more: so snapshots add a fifth at
    /// most to what is written for the log.
    pub snapshot_bytes: u64,
    /// The upper limit on the log between two snapshots, so that the log does not fill up.
    pub snapshot_most: u64,
    /// Batches that stay in the log below a snapshot, for members that lag.
    pub keep: u64,
    /// Log that is kept below newer snapshots as long as a member lacks it: missing batches are fetched faster than a whole
    /// snapshot, and a member that is still fetching a snapshot cannot help a new leader to commit.
    pub keep_bytes: u64,
    /// The same for a member that is fetching a snapshot: that snapshot, and the log above it.
    pub hold_bytes: u64,
    /// Batches handed to apply at once.
    pub feed: usize,
    /// Bytes of the log read ahead of apply.
    pub feed_bytes: usize,
    /// A node with a larger state makes a checkpoint before it stops, so that its next start replays little.
    pub save_at_stop: u64,
    /// Linearizable reads give up after this long without a leader.
    pub read_patience: Nanos,
}

impl Default for OrderLimits {
    fn default() -> OrderLimits {
        OrderLimits::of(&Params::default())
    }
}

impl OrderLimits {
    /// For a log of these sizes.
    pub fn of(log: &Params) -> OrderLimits {
        let room = log.usable_bytes();
        // Room for what arrives while a snapshot is written. With less than half of a small log, the log would be full at times.
        let beside_snapshot = (room / 2).min(512 << 20).max(room / 8 * 3);
        OrderLimits {
            batch_bytes: 512 << 10,
            in_flight: 8,
            snapshot_bytes: 512 << 20,
            snapshot_most: room - beside_snapshot,
            keep: 1024,
            keep_bytes: room / 4,
            hold_bytes: room / 2,
            feed: 64,
            feed_bytes: 16 << 20,
            save_at_stop: 64 << 20,
            read_patience: Nanos::from_millis(5_000),
        }
    }
}

/// Lanes of one edge.
#[derive(Debug)]
pub struct EdgeLanes {
    pub rx: Rx<EdgeIn>,
    pub tx: Tx<EdgeOut>,
}

#[derive(Debug)]
pub struct OrderLanes {
    pub edges: Vec<EdgeLanes>,
    pub store: (Tx<StoreIn>, Rx<StoreOut>),
    pub apply: (Tx<ApplyIn>, Rx<ApplyOut>),
    pub peer: (Tx<PeerIn>, Rx<PeerOut>),
    pub answers: Tx<(u64, Answer)>,
    pub asks: Rx<(u64, Ask)>,
}

/// The ticket of fetches for this node's own apply. For a peer, the ticket is the peer's id.
const FOR_APPLY: u64 = 0;

/// The order stage. It owns the node's [`Replica`] and connects it to the other stages.
#[derive(Debug)]
pub struct Order {
    replica: Replica,
    limits: OrderLimits,
    lanes: OrderLanes,

    // Pending requests.
    queue: Queue,
    unapplied: Unapplied,
    reads: WaitingReads,
    /// Operators' requests for a plan, which are answered when its last step is committed.
    planned: Vec<(u64, Index)>,
    /// Clients' requests to change the members or the leader.
    changes: Vec<Request>,

    // The state machine and the disk.
    feed: Feed,
    level: Level,
    digests: Digests,
    snapshots: Snapshots,
    transfers: Transfers,
    space: Space,

    // Output.
    /// A buffer for the replica's effects.
    effects: Vec<Effect>,
    outbox: Vec<(NodeId, Msg)>,
    /// The number of `PeerOut::Up` events so far.
    links_seen: u64,
    /// This turn's messages to the peers only announce the commit point, so they are sent last.
    only_commit_notices: bool,
    announced: Announced,
    timings: Timings,
    throttle: Throttle<NodeId>,

    /// The time of the next periodic check of timeouts and disk space.
    check_at: Nanos,
    halted: Option<String>,
    stopping: Option<Stopping>,
}

impl Order {
    /// `snapshot_files`: snapshots that the state can be loaded from, the newest last.
    pub fn new(
        replica: Replica,
        limits: OrderLimits,
        lanes: OrderLanes,
        snapshot_files: Vec<Found>,
    ) -> Order {
        let base = replica.log().base();
        let newest = snapshot_files.last().map(|(base, ..)| base.index);
        let mut order = Order {
            limits,
            lanes,
            queue: Queue::default(),
            unapplied: Unapplied::default(),
            reads: WaitingReads::new(replica.boot()),
            planned: Vec::new(),
            changes: Vec::new(),
            feed: Feed::new(base.index),
            level: Level::FIRST,
            digests: Digests::default(),
            snapshots: Snapshots::new(snapshot_files, replica.log().bytes_above(base.index)),
            transfers: Transfers::default(),
            space: Space::new(),
            effects: Vec::new(),
            outbox: Vec::new(),
            links_seen: 0,
            only_commit_notices: false,
            announced: Announced::new(replica.commit()),
            timings: Timings::new(replica.log().last()),
            throttle: Throttle::default(),
            check_at: Nanos(0),
            halted: None,
            stopping: None,
            replica,
        };
        if let Some(newest) = newest.filter(|_| order.load_next()) {
            order.replica.begin_loading(newest);
        }
        order
    }

    pub fn replica(&self) -> &Replica {
        &self.replica
    }

    pub fn standing(&self) -> &Standing {
        self.announced.standing()
    }

    /// The feature level in force, as far as this node has applied the log.
    pub fn level(&self) -> u16 {
        self.level.current()
    }

    pub fn halted(&self) -> Option<&str> {
        self.halted.as_deref()
    }

    /// Where the drive reports the disk space.
    pub fn volume(&self) -> Arc<Volume> {
        self.space.volume()
    }

    pub fn applied(&self) -> Index {
        self.feed.applied()
    }

    /// Whether a lane has input, or has room again for waiting parcels. Apply asks for a turn itself if order has to act on its
    /// news.
    pub fn pending(&self) -> bool {
        let OrderLanes { edges, store, apply, peer, asks, .. } = &self.lanes;
        !(store.1.is_empty() && peer.1.is_empty() && asks.is_empty())
            || store.0.may_settle()
            || apply.0.may_settle()
            || peer.0.may_settle()
            || edges.iter().any(|edge| !edge.rx.is_empty() || edge.tx.may_settle())
    }

    /// Whether there is anything to do in the next turn.
    pub fn has_news(&self) -> bool {
        self.pending() || !self.lanes.apply.1.is_empty()
    }

    /// Whether apply has made progress that the next reads of the log wait for.
    pub fn can_resume_feed(&self) -> bool {
        self.feed.waits_for_apply() && !self.lanes.apply.1.is_empty()
    }

    pub fn turn(&mut self, now: Nanos, wall_ms: u64) -> Turn {
        if self.halted.is_some() {
            return Turn::IDLE;
        }
        self.settle();
        self.announce_members();
        self.take_peers(now);
        self.take_store(now);
        self.take_apply(now);
        self.take_edges(now);
        self.take_admin(now, wall_ms);
        if now >= self.replica.deadline() {
            self.replica.on_tick(now);
        }
        self.carry_out(now);
        self.replica.advance_plan(now, wall_ms);
        self.propose(now, wall_ms);
        self.answer_planned();
        self.advance_changes(now, wall_ms);
        self.request_tickets(now);
        self.replica.flush(now);
        self.carry_out(now);
        self.feed_apply(now);
        self.maintain(now);
        self.announce_members(); // The peer stage must have new keys before the next caller comes.
        self.timings.on_committed(now, self.replica.commit());
        let publish = self.timings.publish(now);
        self.only_commit_notices = self.outbox.iter().all(|(_, msg)| msg.is_commit_notice());
        if !self.outbox.is_empty() {
            let messages = std::mem::take(&mut self.outbox);
            self.lanes.peer.0.post(PeerIn::Send {
                messages,
                standing: self.replica.standing(),
                links_seen: self.links_seen,
            });
        }
        let waiting = self.reads.has_unasked() || !self.changes.is_empty();
        let look = if waiting { self.check_at } else { Nanos::MAX };
        let retry = if self.settle() { Nanos::MAX } else { now.plus(lane::RETRY) };
        let others = [publish, self.gathers_until(now)].into_iter().flatten().min().unwrap_or(Nanos::MAX);
        let deadline = self.replica.deadline().min(look).min(others).min(retry);
        Turn { again: false, deadline }
    }

    /// Moves parcels that did not fit into the lanes. Ten thousand clients of a follower can cause one parcel each.
    fn settle(&mut self) -> bool {
        let lanes = &mut self.lanes;
        let edges = lanes.edges.iter_mut().fold(true, |all, edge| edge.tx.settle() & all);
        lanes.store.0.settle() & lanes.apply.0.settle() & lanes.peer.0.settle() & edges
    }

    // Input from the lanes.

    fn take_peers(&mut self, now: Nanos) {
        while let Some(news) = self.lanes.peer.1.take() {
            match news {
                PeerOut::Message { from, key, msg } => {
                    // Many other callers can make the replica forget the key from the hello.
                    key.into_iter().for_each(|key| self.replica.note_key(from, key));
                    self.on_message(now, from, msg);
                }
                PeerOut::Keys(report) => self.replica.on_key_report(now, report),
                PeerOut::Up(id) => {
                    self.links_seen += 1;
                    self.replica.on_link_up(now, id);
                    if self.replica.leader() == Some(id) {
                        self.outbox.retain(|(_, msg)| !matches!(msg, Msg::Forward { .. }));
                        self.resubmit(); // Messages on the old link may be lost.
                    }
                }
                PeerOut::Down { id, refused } => self.replica.on_link_down(now, id, refused),
                PeerOut::Hello { from, standing, key } => self.on_hello(now, from, standing, key),
            }
            self.carry_out(now);
        }
    }

    fn on_message(&mut self, now: Nanos, sender: MemberId, msg: Msg) {
        let from = sender.id;
        if let Msg::Appended { durable, .. } = msg {
            self.timings.on_follower(now, from, durable);
        }
        let Some(msg) = self.replica.on_message(now, sender, msg) else { return };
        match msg {
            Msg::Forward { epoch, origin, first, count, commands } => {
                let piece = Piece { origin, first, count, commands, arrived: now };
                if epoch == self.replica.promised() && self.replica.is_leader() && piece.is_well_formed() {
                    self.queue.admit(piece);
                }
            }
            Msg::Touches { ids } if self.replica.is_leader() => {
                let at = self.replica.cluster_time(now);
                self.lanes.apply.0.post(ApplyIn::Touches { from, at, ids });
            }
            Msg::Touches { .. } => {}
            Msg::Change { id, change } => self.take_change(now, Requester::Node { node: from, id }, change),
            Msg::Changed { id, verdict } => self.on_changed(id, verdict),
            Msg::Gone { ids } => self.notify_edges(|| EdgeOut::Gone(ids.clone())),
            Msg::Digest { index, digest } => self.compare(from, index, digest),
            Msg::Want { index, offset, .. } => self.on_want(now, from, index, offset),
            Msg::Pull { index, since, offset, .. } => self.on_pull(now, from, (index, since), offset),
            Msg::AskLeaf { at, request } => self.lanes.apply.0.post(ApplyIn::AskLeaf { from, at, request }),
            Msg::HaveLeaf { at, bytes } => self.lanes.apply.0.post(ApplyIn::Leaf { from, at, bytes }),
            msg => unreachable!("the replica handles {msg:?}"),
        }
    }

    fn take_store(&mut self, now: Nanos) {
        while let Some(news) = self.lanes.store.1.take() {
            match news {
                StoreOut::Durable { upto, taken, .. } => {
                    self.snapshots.on_log(taken);
                    self.timings.on_durable(now, upto);
                    self.replica.on_durable(now, upto);
                }
                StoreOut::Marked(marks) => {
                    self.replica.on_marked(now, &marks);
                    self.recycle(marks.base.index);
                }
                StoreOut::CutDone { after, .. } => self.replica.on_cut_done(now, after),
                StoreOut::Fetched { ticket, batches, damaged } => {
                    if ticket == FOR_APPLY {
                        self.feed.on_fetched();
                    }
                    if let Some(index) = damaged {
                        tracing::error!(%index, "a batch of the log is damaged on the disk: it needs a peer's copy");
                        self.replica.on_damage(now, index);
                    }
                    self.replica.on_fetched(now, ticket, &batches);
                }
                StoreOut::Repaired { index } => self.replica.on_repaired(now, index),
                StoreOut::Restarted { .. } => self.replica.on_restarted(now),
                StoreOut::Rooted(root) => self.on_rooted(now, root),
                StoreOut::SnapshotSealed { index, verified } => self.on_sealed(now, index, verified),
                StoreOut::SnapshotWritten { index, ease } => {
                    self.replica.on_part_written(index);
                    self.lanes.apply.0.post(ApplyIn::SnapshotWritten { index, ease });
                }
                StoreOut::StripWritten { index } => self.lanes.apply.0.post(ApplyIn::StripWritten { index }),
                StoreOut::StripDamaged(strip) => self.lanes.apply.0.post(ApplyIn::StripDamaged(strip)),
                StoreOut::PagesBytes { ticket, bytes } => {
                    self.lanes.apply.0.post(ApplyIn::PagesBytes { ticket, bytes })
                }
                StoreOut::SnapshotBytes { ticket: FOR_APPLY, index, offset, block } => {
                    self.lanes.apply.0.post(ApplyIn::SnapshotBytes { index, offset, block });
                }
                StoreOut::SnapshotBytes { ticket, index, offset, block } if block.is_empty() => {
                    tracing::error!(%index, offset, peer = ticket, "this snapshot cannot be read for a peer");
                    self.replica.on_unreadable_snapshot(now, index);
                }
                StoreOut::SnapshotBytes { ticket, index, offset, block } => {
                    let epoch = self.replica.promised();
                    let part = Msg::Part { epoch, index, offset, bytes: block.to_vec() };
                    self.outbox.push((NodeId(ticket as u8), part));
                }
                StoreOut::Full(full) => {
                    self.space.set_log_full(now, full);
                    self.replica.on_full(now, full);
                }
                StoreOut::Crowded(crowded) => self.space.set_crowded(crowded),
                StoreOut::Failed(fault) => {
                    self.halt(format!("{fault}; the node stops, check the disk and start it again"));
                }
            }
            self.carry_out(now);
        }
    }

    fn take_apply(&mut self, now: Nanos) {
        while let Some(news) = self.lanes.apply.1.take() {
            match news {
                ApplyOut::Applied { index, own, size } => {
                    self.space.set_state_size(size);
                    self.feed.on_applied(index);
                    self.replica.applied = self.feed.applied();
                    self.timings.on_applied(now, index);
                    own.into_iter().for_each(|(lane, upto)| self.unapplied.on_applied(lane, upto));
                }
                ApplyOut::Due { count, commands } => {
                    if self.replica.is_leader() {
                        self.queue.push_internal(now, count, commands);
                    }
                }
                ApplyOut::Store(work) => {
                    if let StoreIn::SnapshotChunk { index, offset: 0, .. } = work {
                        self.replica.on_saving(index);
                        self.carry_out(now);
                    }
                    self.lanes.store.0.post(work);
                }
                ApplyOut::Saving { index } => {
                    self.snapshots.on_due(index, self.replica.log().bytes_above(index));
                    self.replica.on_saving(index);
                    self.carry_out(now);
                }
                ApplyOut::Receiving(life, news) => self.on_receiving(now, life, news),
                ApplyOut::Part { to, index, part, bytes } => {
                    let (epoch, offset) = (self.replica.promised(), part * PART as u64);
                    self.outbox.push((to, Msg::Part { epoch, index, offset, bytes }));
                }
                ApplyOut::Converted(root) => self.snapshots.add(root.index, root.bytes(), Some(root)),
                ApplyOut::CannotGive { index } => self.replica.on_unreadable_snapshot(now, index),
                ApplyOut::AskLeaf { at, request } => self.send_to_others(&Msg::AskLeaf { at, request }),
                ApplyOut::Leaf { to, at, bytes } => self.outbox.push((to, Msg::HaveLeaf { at, bytes })),
                ApplyOut::StateDropped => self.replica.on_state_dropped(now),
                ApplyOut::Snapshot { base, length, root } => {
                    self.snapshots.add(base.index, length, root);
                    self.snapshots.end_request();
                    self.space.postpone_transfer(now);
                    self.lanes.store.0.post(StoreIn::SnapshotKeep { index: base.index });
                    self.replica.on_snapshot(now, base);
                }
                ApplyOut::SnapshotLost { index } => {
                    self.snapshots.end_request();
                    self.snapshots.pause_until(now.plus(self.space.snapshot_pause()));
                    self.replica.on_snapshot_lost();
                    self.transfer_if_full(now);
                    self.lanes.store.0.post(StoreIn::SnapshotDrop { index });
                }
                ApplyOut::Loaded { base, applied, is_replaced } => {
                    self.feed.on_loaded(applied, is_replaced);
                    self.replica.applied = applied;
                    self.snapshots.end_loading();
                    if self.has_checkpoints() {
                        self.snapshots.on_due(base.index, self.replica.log().bytes_above(base.index));
                    }
                    self.lanes.store.0.post(StoreIn::SnapshotKeep { index: base.index });
                    self.replica.on_loaded(now, base);
                }
                ApplyOut::LoadFailed { why, foreign: true, .. } => self.halt(why),
                ApplyOut::LoadFailed { base, why, .. } => self.on_load_failed(now, base, &why),
                ApplyOut::Gone { to, ids } if to == self.replica.me() => {
                    self.notify_edges(|| EdgeOut::Gone(ids.clone()));
                }
                ApplyOut::Gone { to, ids } => self.outbox.push((to, Msg::Gone { ids })),
                ApplyOut::Digest { index, digest } => {
                    self.send_to_others(&Msg::Digest { index, digest });
                    self.compare(self.replica.me(), index, digest);
                }
                ApplyOut::Level(level) => {
                    tracing::info!(node = %self.replica.me(), "the cluster is at feature level {level}");
                    self.level.on_applied(level);
                }
                ApplyOut::Halt(why) => self.halt(why),
            }
        }
    }

    fn take_edges(&mut self, now: Nanos) {
        for lane in 0..self.lanes.edges.len() {
            while let Some(parcel) = self.lanes.edges[lane].rx.take() {
                match parcel {
                    EdgeIn::Intake(intake) => {
                        for piece in queue::pieces(intake, self.limits.batch_bytes, now) {
                            self.unapplied.push(piece.clone());
                            self.submit(piece);
                        }
                    }
                    EdgeIn::Reads(reads) => self.reads.push(reads),
                    EdgeIn::Change { tag, change } => {
                        self.take_change(now, Requester::Client { lane: lane as u8, tag }, change);
                    }
                    EdgeIn::Touches(ids) => self.reads.touch(ids),
                }
            }
        }
        let touches = self.reads.gather(now);
        self.touch(now, touches);
    }

    /// Tells the leader that these sessions and leases are alive.
    fn touch(&mut self, now: Nanos, ids: Vec<(u8, u64)>) {
        let me = self.replica.me();
        match self.replica.leader().filter(|_| !ids.is_empty()) {
            Some(leader) if leader == me => {
                let at = self.replica.cluster_time(now);
                self.lanes.apply.0.post(ApplyIn::Touches { from: me, at, ids });
            }
            Some(_) if planted::is(Bug::LoseTouches) => {}
            Some(leader) => self.outbox.push((leader, Msg::Touches { ids })),
            None => {} // Without a leader nothing expires.
        }
    }
}
