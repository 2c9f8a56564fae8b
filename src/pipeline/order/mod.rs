//! The order stage: gathers commands into batches, runs agreement, and passes each decision to the stages that wait for it.
//!
//! A batch holds the commands that arrived while earlier batches were in flight; a small one waits for more, for a millisecond at
//! most. Commands from this node's edges are kept until they are applied here, and sent again to every new leader: `apply` drops
//! duplicates by origin and sequence.

mod changes;
mod commands;
mod decisions;
mod digests;
mod loading;
mod reads;
mod room;
mod snapshots;
mod status;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use changes::{Asked, Asker};
use digests::Digests;
use quorate_base::planted::{self, Bug};
use quorate_base::ports::Turn;
use quorate_base::{Epoch, Index, MemberId, Nanos, NodeId, Origin};
use quorate_journal::Params;
use quorate_journal::parcel::{Base, StoreIn, StoreOut};
use quorate_observe::{Repeats, Spans, Traces};
use quorate_replica::{Effect, Met, Msg, PART, Replica};
use reads::WaitingReads;
use snapshots::Snapshots;

use crate::lane::{self, Rx, Tx};
use crate::parcel::{Answer, ApplyIn, ApplyOut, Ask, EdgeIn, EdgeOut, Standing};
use crate::peer::{PeerIn, PeerOut};
use crate::volume::Volume;

/// Limits of the order stage. Some depend on the size of the log.
#[derive(Clone, Copy, Debug)]
pub struct OrderLimits {
    /// A batch is closed at this size; one larger parcel alone may exceed it.
    pub batch_bytes: usize,
    /// The most batches that are not decided yet. A lower limit makes batches larger, a higher one keeps them coming while the
    /// disk is slow with one.
    pub in_flight: u64,
    /// Log bytes between two snapshots, or six times the size of the last snapshot, if that is more: so snapshots add a fifth at
    /// most to what is written for the log.
    pub snapshot_bytes: u64,
    /// The upper limit of both, so that the log does not get full.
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

/// A parcel of commands on its way into the log.
#[derive(Clone, Debug)]
struct Piece {
    origin: Origin,
    first: u64,
    count: u32,
    commands: Arc<Vec<u8>>,
    /// When it reached this node's order stage.
    came: Nanos,
}

/// The ticket of fetches for this node's own apply. For a peer, the ticket is the peer's id.
const FOR_APPLY: u64 = 0;

#[derive(Debug)]
pub struct Order {
    replica: Replica,
    limits: OrderLimits,
    lanes: OrderLanes,
    /// Leader: commands for the next batches, and the next sequence expected from each origin in this epoch.
    queue: VecDeque<Piece>,
    next: BTreeMap<Origin, u64>,
    /// Own commands that are not applied yet, by lane.
    unapplied: BTreeMap<u8, VecDeque<Piece>>,
    reads: WaitingReads,
    fed: Index,
    /// Apply is loading a snapshot: batches that it was given before are void, and it gets no more until the snapshot is loaded.
    loading: bool,
    applied: Index,
    /// Log reads in flight for apply, the last index asked for, and whether the next read waits for progress of apply.
    fetches: usize,
    asked: Index,
    sated: bool,
    snapshots: Snapshots,
    /// The store has no spare segment.
    full: bool,
    /// Leader: if there is still no spare segment by then, another node should lead.
    way_at: Nanos,
    /// The file system is full, although the data directory has not reached its bound.
    crowded: bool,
    /// This node has learned a commit point, so `apply` knows when it may answer local reads.
    knows: bool,
    /// The last commit point that the store was told, and when.
    noted: (Index, Nanos),
    /// Disk space, as measured by the drive.
    volume: Arc<Volume>,
    /// Bytes that a snapshot of the state would take.
    size: u64,
    /// Leader: the largest state that a majority has room for, and whether commands that add data are refused.
    room: u64,
    refuses: bool,
    outbox: Vec<(NodeId, Msg)>,
    /// Suppresses log lines that repeat.
    repeats: Repeats<NodeId>,
    /// This turn's messages to the peers only announce the commit point: everything else goes first.
    only_news: bool,
    /// A buffer for the replica's effects.
    effects: Vec<Effect>,
    /// The configurations for which the links were made.
    greeted: Option<Met>,
    /// What the edges were last told: leader, epoch, feature level, members.
    told: Option<(Option<NodeId>, Epoch, u16, Option<Met>)>,
    /// The same, as doors see it.
    standing: Arc<Standing>,
    /// The configuration names this node's disk.
    is_member: bool,
    /// Operators' requests for a plan, which are answered when its last step is committed.
    planned: Vec<(u64, Index)>,
    /// Clients' requests to change the members or the leader.
    changes: Vec<Asked>,
    serving: bool,
    /// When it next checks what no event reports.
    look_at: Nanos,
    /// The feature level in force, and the one that this epoch has proposed.
    level: u16,
    proposed_level: u16,
    digests: Digests,
    halted: Option<String>,
    stopping: Option<Nanos>,
    spans: StageSpans,
    traces: Traces,
}

/// How long batches take from proposal to commit, on the way to the disk, and in `apply`.
#[derive(Debug, Default)]
struct StageSpans {
    commit: Spans,
    disk: Spans,
    apply: Spans,
}

impl Order {
    /// `snapshot_files`: snapshots that the state can be loaded from, the newest last.
    pub fn new(
        replica: Replica,
        limits: OrderLimits,
        lanes: OrderLanes,
        snapshot_files: Vec<(Base, u64)>,
    ) -> Order {
        let base = replica.log().base();
        let newest = snapshot_files.last().map(|(base, _)| base.index);
        let mut order = Order {
            fed: base.index,
            loading: base.index.0 > 0,
            applied: base.index,
            limits,
            lanes,
            queue: VecDeque::new(),
            next: BTreeMap::new(),
            unapplied: BTreeMap::new(),
            reads: WaitingReads::new(replica.boot()),
            fetches: 0,
            asked: base.index,
            sated: false,
            snapshots: Snapshots::new(snapshot_files, replica.log().bytes_above(base.index)),
            full: false,
            way_at: Nanos(0),
            crowded: false,
            knows: replica.commit().0 > 0,
            noted: (replica.commit(), Nanos(0)),
            volume: Arc::default(),
            size: 0,
            room: u64::MAX,
            refuses: false,
            outbox: Vec::new(),
            only_news: false,
            effects: Vec::new(),
            greeted: None,
            told: None,
            standing: Arc::default(),
            is_member: false,
            planned: Vec::new(),
            changes: Vec::new(),
            serving: false,
            look_at: Nanos(0),
            level: 1,
            proposed_level: 1,
            digests: Digests::default(),
            halted: None,
            repeats: Repeats::default(),
            stopping: None,
            spans: StageSpans::default(),
            traces: Traces::default(),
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
        &self.standing
    }

    /// The feature level in force, as far as this node has applied the log.
    pub fn level(&self) -> u16 {
        self.level
    }

    pub fn halted(&self) -> Option<&str> {
        self.halted.as_deref()
    }

    /// Where the drive reports the disk space.
    pub fn volume(&self) -> Arc<Volume> {
        self.volume.clone()
    }

    pub fn applied(&self) -> Index {
        self.applied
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
    pub fn hears_apply(&self) -> bool {
        self.sated && !self.lanes.apply.1.is_empty()
    }

    pub fn turn(&mut self, now: Nanos, wall_ms: u64) -> Turn {
        if self.halted.is_some() {
            return Turn::IDLE;
        }
        self.settle();
        self.greet_members();
        self.take_peers(now);
        self.take_store(now);
        self.take_apply(now);
        self.take_edges(now);
        self.take_admin(now, wall_ms);
        if now >= self.replica.deadline() {
            self.replica.on_tick(now);
        }
        self.carry_out(now);
        self.replica.go_on_with_plan(now, wall_ms);
        self.propose(now, wall_ms);
        self.answer_planned();
        self.go_on_with_changes(now, wall_ms);
        self.ask_tickets(now);
        self.replica.flush(now);
        self.carry_out(now);
        self.feed_apply(now);
        self.tend(now);
        self.spans.commit.end(self.replica.commit().0, now);
        self.traces.on_decided(now, self.replica.commit());
        let StageSpans { commit, disk, apply } = &mut self.spans;
        let publish = [commit, disk, apply].map(|spans| spans.publish(now)).into_iter().min();
        self.only_news = self.outbox.iter().all(|(_, msg)| msg.is_news());
        if !self.outbox.is_empty() {
            let messages = std::mem::take(&mut self.outbox);
            self.lanes.peer.0.post(PeerIn::Send { messages, standing: self.replica.standing() });
        }
        let waiting = self.reads.has_unasked() || !self.changes.is_empty();
        let look = if waiting { self.look_at } else { Nanos::MAX };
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

    /// Begins to stop: hands leadership over first. Stopped once this node does not lead or no peer is connected, or after a
    /// second.
    pub fn stop(&mut self, now: Nanos) {
        self.stopping = Some(now.plus(Nanos::from_millis(1_000)));
        if self.replica.is_leader()
            && let Some(heir) = self.replica.best_heir()
        {
            let _ = self.replica.transfer(now, heir);
        }
    }

    pub fn is_stopped(&self, now: Nanos) -> bool {
        self.stopping
            .is_some_and(|until| now >= until || !self.replica.is_leader() || self.replica.peers_up() == 0)
    }

    // Input from the lanes.

    fn take_peers(&mut self, now: Nanos) {
        while let Some(news) = self.lanes.peer.1.take() {
            match news {
                PeerOut::Message { from, msg } => self.on_message(now, from, msg),
                PeerOut::Up(id) => {
                    self.replica.on_link_up(now, id);
                    if self.replica.leader() == Some(id) {
                        self.resubmit(); // Messages on the old link may be lost.
                    }
                }
                PeerOut::Down { id, refused } => self.replica.on_link_down(now, id, refused),
                PeerOut::Hello { from, standing, key } => self.on_hello(now, from, standing, key),
            }
            self.carry_out(now);
        }
    }

    fn on_message(&mut self, now: Nanos, voice: MemberId, msg: Msg) {
        let from = voice.id;
        if let Msg::Appended { durable, .. } = msg {
            self.traces.on_follower(now, from, durable);
        }
        let Some(msg) = self.replica.on_message(now, voice, msg) else { return };
        match msg {
            Msg::Forward { epoch, origin, first, count, commands } => {
                if epoch == self.replica.promised() && self.replica.is_leader() {
                    self.admit(Piece { origin, first, count, commands, came: now });
                }
            }
            Msg::Touches { ids } if self.replica.is_leader() => {
                let at = self.replica.cluster_time(now);
                self.lanes.apply.0.post(ApplyIn::Touches { from, at, ids });
            }
            Msg::Touches { .. } => {}
            Msg::Change { id, change } => self.take_change(now, Asker::Node { node: from, id }, change),
            Msg::Changed { id, verdict } => self.on_changed(id, verdict),
            Msg::Gone { ids } => self.tell_edges(|| EdgeOut::Gone(ids.clone())),
            Msg::Digest { index, digest } => self.compare(from, index, digest),
            // Snapshots of the same index have the same bytes, whichever node leads by now.
            Msg::Want { index, offset, .. } => {
                self.replica.on_want(now, from, index);
                if let Some(length) = self.snapshots.length(index).filter(|&length| offset < length) {
                    let len = PART.min((length - offset) as usize);
                    let ticket = u64::from(from.0);
                    self.lanes.store.0.post(StoreIn::SnapshotRead { ticket, index, offset, len });
                }
            }
            msg => unreachable!("agreement keeps {msg:?}"),
        }
    }

    fn take_store(&mut self, now: Nanos) {
        while let Some(news) = self.lanes.store.1.take() {
            match news {
                StoreOut::Durable { upto, taken, .. } => {
                    self.snapshots.on_log(taken);
                    self.spans.disk.end(upto.0, now);
                    self.traces.on_durable(now, upto);
                    self.replica.on_durable(now, upto);
                }
                StoreOut::Marked(marks) => {
                    self.replica.on_marked(now, &marks);
                    self.recycle(marks.base.index);
                }
                StoreOut::CutDone { after, .. } => self.replica.on_cut_done(now, after),
                StoreOut::Fetched { ticket, batches, damaged } => {
                    self.fetches -= usize::from(ticket == FOR_APPLY);
                    if let Some(index) = damaged {
                        tracing::error!(%index, "a batch of the log is damaged on the disk: it needs a peer's copy");
                        self.replica.on_damage(now, index);
                    }
                    self.replica.on_fetched(now, ticket, &batches);
                }
                StoreOut::Repaired { index } => self.replica.on_repaired(now, index),
                StoreOut::Restarted { .. } => self.replica.on_restarted(now),
                StoreOut::SnapshotSealed { index, verified } => {
                    if !self.replica.on_fetched_snapshot(now, index, verified) {
                        self.lanes.apply.0.post(ApplyIn::SnapshotSealed { index, verified });
                    }
                }
                StoreOut::SnapshotWritten { index, ease } => {
                    self.replica.on_part_written(index);
                    self.lanes.apply.0.post(ApplyIn::SnapshotWritten { index, ease });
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
                    tracing::warn!(full, "no spare segment is left for the log");
                    (self.full, self.way_at) = (full, now.plus(self.snapshot_pause()));
                    self.replica.on_full(now, full);
                }
                StoreOut::Crowded(crowded) => self.crowded = crowded,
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
                    self.size = size;
                    self.applied = self.applied.max(index);
                    self.replica.applied = self.applied;
                    self.spans.apply.end(index.0, now);
                    self.traces.on_applied(now, index);
                    own.into_iter().for_each(|(lane, upto)| self.forget(lane, upto));
                }
                ApplyOut::Due { count, commands } => {
                    if self.replica.is_leader() {
                        let commands = Arc::new(commands);
                        let piece = Piece { origin: Origin(0), first: 0, count, commands, came: now };
                        self.queue.push_back(piece);
                    }
                }
                ApplyOut::Store(work) => {
                    if let StoreIn::SnapshotChunk { index, offset: 0, .. } = work {
                        self.replica.on_saving(index);
                        self.carry_out(now);
                    }
                    self.lanes.store.0.post(work);
                }
                ApplyOut::Snapshot { base, length } => {
                    self.snapshots.add(base.index, length);
                    self.snapshots.asked = false;
                    self.way_at = now.plus(self.snapshot_pause());
                    self.lanes.store.0.post(StoreIn::SnapshotKeep { index: base.index });
                    self.replica.on_snapshot(now, base);
                }
                ApplyOut::SnapshotLost { index } => {
                    self.snapshots.asked = false;
                    self.snapshots.not_before = now.plus(self.snapshot_pause());
                    self.replica.on_snapshot_lost();
                    self.make_way(now);
                    self.lanes.store.0.post(StoreIn::SnapshotDrop { index });
                }
                ApplyOut::Loaded { base, applied } => {
                    self.loading = false;
                    if applied == base.index {
                        self.fed = base.index;
                    }
                    self.applied = applied;
                    self.replica.applied = applied;
                    self.snapshots.end_loading();
                    self.lanes.store.0.post(StoreIn::SnapshotKeep { index: base.index });
                    self.replica.on_loaded(now, base);
                }
                ApplyOut::LoadFailed { why, foreign: true, .. } => self.halt(why),
                ApplyOut::LoadFailed { base, why, .. } => self.on_load_failed(now, base, &why),
                ApplyOut::Gone { to, ids } if to == self.replica.me() => {
                    self.tell_edges(|| EdgeOut::Gone(ids.clone()));
                }
                ApplyOut::Gone { to, ids } => self.outbox.push((to, Msg::Gone { ids })),
                ApplyOut::Digest { index, digest } => {
                    let me = self.replica.me();
                    let others = self.replica.config().members().iter().map(|m| m.id).filter(|&id| id != me);
                    self.outbox.extend(others.map(|id| (id, Msg::Digest { index, digest })));
                    self.compare(me, index, digest);
                }
                ApplyOut::Level(level) => {
                    tracing::info!(node = %self.replica.me(), "the cluster is at feature level {level}");
                    self.level = level;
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
                        let lane = intake.origin.lane();
                        for piece in commands::pieces(intake, self.limits.batch_bytes, now) {
                            self.unapplied.entry(lane).or_default().push_back(piece.clone());
                            self.submit(piece);
                        }
                    }
                    EdgeIn::Reads(reads) => self.reads.push(reads),
                    EdgeIn::Change { tag, change } => {
                        self.take_change(now, Asker::Client { lane: lane as u8, tag }, change);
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
