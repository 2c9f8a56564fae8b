//! The replica: its state, the dispatch of messages to their handlers, and the work at the end of every step.

use std::collections::VecDeque;

use quorate_base::planted::{self, Bug};
use quorate_base::{BootCount, Epoch, Fingerprint, Incarnation, Index, Member, MemberId, Nanos, NodeId, Rng};
use quorate_journal::parcel::{Base, Marks, StoreIn};
use quorate_journal::{Batch, Builder};

use crate::admission::{ConfigPoint, Unheard};
use crate::counts::Counts;
use crate::election::Ballot;
use crate::impasse::Impasse;
use crate::incarnations::Incarnations;
use crate::install::Install;
use crate::leader::LeaderState;
use crate::lease::Heard;
use crate::log::Log;
use crate::member::config_of;
use crate::peer::{Met, Peer};
use crate::{Found, Msg, Options};

/// Requests to the caller, to be carried out in order.
#[derive(Clone, Debug)]
pub enum Effect {
    Send {
        to: NodeId,
        msg: Msg,
    },
    Store(StoreIn),
    /// Every batch up to here is committed.
    Committed(Index),
    /// This node now leads; cluster time starts here.
    Leading {
        epoch: Epoch,
    },
    /// This node now follows `leader`; `None` during an election.
    Following {
        leader: Option<NodeId>,
    },
    /// The linearizable reads with this id may be answered at this index.
    ReadReady {
        id: u64,
        index: Index,
    },
    /// No leader could confirm these reads; ask again.
    ReadFailed {
        id: u64,
    },
    /// A fetched snapshot is on this disk: apply must load it, and the caller then calls `on_loaded`.
    Load {
        base: Base,
        length: u64,
    },
    /// The log now starts at this snapshot; older snapshots may be deleted once the superblock says so.
    Rebased {
        base: Base,
        old: Vec<Index>,
    },
    /// This snapshot is no longer needed.
    Drop(Index),
    /// Discard what was fetched of this snapshot. A file for it that the disk had before stays.
    Discard(Index),
    /// A line for the operator's log.
    Tell(String),
    /// A problem that the operator must see. The node keeps trying.
    Alarm(String),
    /// As `Alarm`, and the node stops.
    Halt(String),
}

#[derive(Clone, Debug)]
pub(super) enum State {
    Follower {
        leader: Option<NodeId>,
    },
    /// Asking other voters whether they would vote for this node.
    Asking(Ballot),
    /// Asking for votes, or, if this log has unknown slots, only for promises.
    Candidate(Ballot),
    Leader(LeaderState),
}

#[derive(Clone, Debug)]
pub struct Replica {
    pub(super) options: Options,
    pub(super) rng: Rng,
    pub(super) state: State,
    /// Raised in memory at once; messages that bind this node are held until `marked` has caught up.
    pub(super) promised: Epoch,
    pub(super) vote: Option<MemberId>,
    /// `promised` and `vote` as they are on the disk.
    pub(super) marked: (Epoch, Option<MemberId>),
    /// Since when a promise or vote has been waiting for the disk.
    pub(super) binding: Option<Nanos>,
    pub(super) marks_dirty: bool,
    /// The index of the configuration that was last written to the superblock.
    pub(super) noted: Index,
    /// Identifies this data directory, and counts how often it was opened.
    pub(super) incarnation: Incarnation,
    pub(super) boot: BootCount,
    /// The fingerprint of this directory's key, if it has one.
    pub(super) key: Option<Fingerprint>,
    /// What is known of the incarnations of other nodes.
    pub(super) incarnations: Incarnations,
    pub(super) unheard: Unheard,
    /// The newest configuration that another node has shown: its place, and its members.
    pub(super) elsewhere: (ConfigPoint, Vec<Member>),
    /// This node was a member, and has been removed.
    pub(super) removed: bool,
    pub(super) log: Log,
    /// Every batch up to here is durable on this disk: see `settle_durable`.
    pub(super) durable: Index,
    /// The end of what the store has written, regardless of damaged slots.
    pub(super) written: Index,
    /// The base in the superblock. A newer base makes up for missing batches only once the superblock names it.
    pub(super) marked_base: Index,
    pub(super) commit: Index,
    /// The highest commit point that a leader has reported, even if this log does not reach it.
    pub(super) decided: Index,
    /// Up to here the logs of this node and of this epoch's leader are known to be equal.
    pub(super) verified: Index,
    /// The leader's latest probe, to be returned in answers.
    pub(super) probe: u64,
    /// A cut in progress: nothing is appended until the store answers.
    pub(super) cutting: Option<Index>,
    /// The log has no spare segment: only batches that help to free space are taken.
    pub(super) full: bool,
    /// Since when batches have been refused because of that, and when a snapshot was last requested instead.
    pub(super) refusing: Option<(Nanos, Nanos)>,
    /// How many bytes of state this disk has room for.
    pub(super) capacity: u64,
    /// On the leader: a follower needs a snapshot that does not exist yet.
    pub(super) snapshot_wanted: bool,
    pub(super) install: Option<Install>,
    /// After a fetched snapshot could not be written or was damaged, none is fetched before this time. On a full disk
    /// each attempt would fail at once.
    pub(super) install_rest: Nanos,
    /// The index of the own snapshot that is being written.
    pub(super) saving: Option<Index>,
    /// This node has no state until it has loaded a peer's snapshot: it votes and acknowledges, but does not lead.
    pub(super) stateless: bool,
    /// The state is being loaded from this disk.
    pub(super) starting: bool,
    /// Snapshots that were on the disk when it was opened. Until a state is loaded, any of them may be the only usable
    /// one.
    pub(super) debris: Vec<Index>,
    /// The index that apply has reached, as it reports.
    pub applied: Index,
    /// The feature level in force at the index that apply has reached.
    pub level: u16,
    /// Own snapshots that were read back and verified, oldest first; and the index up to which a majority has verified
    /// snapshots, as the leader reports.
    pub(super) snapshots: Vec<Base>,
    pub(super) recycle: Index,
    /// `kept`: the leader reports that a member lacks the log above this index. `floor`: this node has room to keep the
    /// log above this index.
    pub(super) kept: Index,
    pub(super) floor: Index,
    /// On the leader: the oldest snapshot that a follower is fetching; and the index above which there is room to keep
    /// the log meanwhile.
    pub(super) fetched: Option<Index>,
    pub(super) far_floor: Index,
    pub(super) peers: Vec<Peer>,
    /// The configurations for which `peers` was made.
    pub(super) met: Option<Met>,
    /// The nodes with a connection, members or not: a later configuration may name them again.
    pub(super) links: Vec<NodeId>,
    /// When a leader was last heard from, and when this node stops waiting for one.
    pub(super) heard: Nanos,
    pub(super) patience: Nanos,
    /// The same for the lease: this node promised not to help another candidate. After a start it counts as just heard.
    pub(super) listened: Heard,
    /// The leader whose process has ended: its port refused a connection, or it said so. This node then neither waits
    /// for it nor refuses other candidates. Messages that it sent before may still arrive, and must not count as signs
    /// of life.
    pub(super) hinted: Option<NodeId>,
    /// The leader that this node has followed in the promised epoch.
    pub(super) heeded: Option<NodeId>,
    /// Set if no voter is fit to lead.
    pub(super) impasse: Option<Impasse>,
    /// A batch of which no voter has an intact copy, and since when that is known.
    pub(super) lost_since: Option<(Index, Nanos)>,
    /// No voter is fit to lead, and this node has a whole log but lost its state: it may lead until a node with a state
    /// has the log.
    pub(super) stands_in: bool,
    /// Batches that peers have asked for and that are being read from the disk.
    pub(super) wanted: Vec<(NodeId, Index)>,
    /// Reads sent to a leader and not yet answered, with their times.
    pub(super) asked: VecDeque<(u64, Nanos)>,
    pub(super) out: Vec<Effect>,
    /// Answers held until the promise that they depend on is durable.
    pub(super) held: Vec<(NodeId, Msg)>,
    pub counts: Counts,
}

impl Replica {
    pub fn new(options: Options, found: Found, now: Nanos) -> Replica {
        let marks = found.marks;
        // Release 0.2.0 leaves members' keys out of the superblock, but the log still has them.
        let logged = found.configs.iter().find(|batch| batch.index() == marks.config_at);
        let config = logged.map_or(marks.config, config_of);
        let mut log = Log::new(marks.base, marks.config_at, config);
        for (head, state) in found.heads {
            log.restore(head, state);
        }
        for batch in &found.configs {
            if batch.index() > marks.config_at {
                log.note_config(batch);
            }
        }
        let durable = log.first_missing().map_or(log.last(), Index::prev);
        // A batch of an epoch can reach the disk before the promise of that epoch does; it binds this node as well.
        let history = log.epoch(log.last()).unwrap_or_default();
        let promised = marks.promised.max(history);
        let vote = marks.vote.filter(|_| promised == marks.promised);
        let mut replica = Replica {
            rng: Rng::new(options.seed),
            state: State::Follower { leader: None },
            promised,
            vote,
            marked: (marks.promised, marks.vote),
            binding: None,
            marks_dirty: promised != marks.promised,
            noted: marks.config_at,
            incarnation: marks.incarnation,
            boot: marks.boot,
            incarnations: Incarnations::default(),
            unheard: Unheard::default(),
            elsewhere: Default::default(),
            removed: false,
            commit: marks.commit.max(marks.base.index).min(durable),
            decided: Index(0),
            stateless: found.stateless,
            snapshots: if marks.base.index.0 > 0 && !found.stateless { vec![marks.base] } else { Vec::new() },
            starting: false,
            debris: found.debris,
            written: log.last(),
            marked_base: marks.base.index,
            applied: Index(0),
            level: 1,
            key: None,
            recycle: Index(0),
            kept: Index(0),
            floor: Index(0),
            fetched: None,
            far_floor: Index(0),
            verified: Index(0),
            probe: 0,
            log,
            durable,
            cutting: None,
            full: false,
            refusing: None,
            capacity: u64::MAX,
            snapshot_wanted: false,
            install: None,
            install_rest: Nanos(0),
            saving: None,
            peers: Vec::new(),
            met: None,
            links: Vec::new(),
            heard: Nanos(0),
            patience: Nanos(0),
            listened: Heard::at_start(if options.timing.lease { now } else { Nanos(0) }),
            hinted: None,
            heeded: None,
            impasse: None,
            lost_since: None,
            stands_in: false,
            wanted: Vec::new(),
            asked: VecDeque::new(),
            out: Vec::new(),
            held: Vec::new(),
            counts: Counts::default(),
            options,
        };
        replica.be_patient(now);
        replica.meet_peers(now);
        if replica.config().is_alone(replica.voice()) {
            replica.patience = now; // A single voter does not wait for a leader.
        }
        replica
    }

    /// Removes batches from the cache that were passed to apply.
    pub fn evict(&mut self, upto: Index) {
        self.log.evict(upto.min(self.durable), self.options.cache_bytes);
    }

    /// The effects since the last call, to be carried out in order.
    pub fn poll_effects(&mut self) -> std::vec::Drain<'_, Effect> {
        self.out.drain(..)
    }

    /// On the leader: sends every follower the batches that it lacks. Called once per turn, after all input, so that a
    /// single message carries the new batches, the commit point and the probe.
    pub fn flush(&mut self, now: Nanos) {
        if self.is_leader() {
            self.broadcast(now);
        }
    }

    // Input.

    /// Handles a message. Returns those that are for the order stage.
    pub fn on_message(&mut self, now: Nanos, voice: MemberId, msg: Msg) -> Option<Msg> {
        if !self.hears(now, voice, &msg) {
            return None;
        }
        if let Msg::Forward { .. }
        | Msg::Touches { .. }
        | Msg::Gone { .. }
        | Msg::Digest { .. }
        | Msg::Change { .. }
        | Msg::Changed { .. }
        | Msg::Want { .. } = msg
        {
            return Some(msg);
        }
        self.pass_time(now);
        let (from, counts) = (voice.id, self.counts(voice, &msg));
        match msg {
            Msg::PreVote { epoch, last_entry } => self.on_pre_vote(now, from, epoch, last_entry),
            Msg::Vote(vote) => self.on_vote(now, voice, vote),
            Msg::PreVoted { .. }
            | Msg::Voted { .. }
            | Msg::Appended { .. }
            | Msg::Mismatch { .. }
            | Msg::Alive { .. }
                if !counts =>
            {
                self.counts.strangers += 1; // No configuration in force names this incarnation: its answer does not count.
            }
            Msg::PreVoted { epoch, granted } => self.on_pre_voted(now, voice, epoch, granted),
            Msg::Voted { epoch, granted, word } => self.on_voted(now, voice, epoch, granted, word),
            Msg::Append(append) => self.on_append(now, from, append),
            Msg::Appended { epoch, probe, received, durable, snapshot, binds, capacity } => {
                self.bound_by(from, epoch, binds);
                self.note_capacity(from, epoch, capacity);
                self.on_appended(now, voice, epoch, probe, received, durable, snapshot);
            }
            Msg::Mismatch { epoch, probe, hint, hint_epoch } => {
                self.on_mismatch(now, from, epoch, probe, hint, hint_epoch);
            }
            Msg::Offer { epoch, leads, base, length, config, config_at } => {
                let offer = Install::new(from, base, length, config, config_at);
                self.on_offer(now, from, epoch, leads, offer);
            }
            Msg::Need { epoch, above } => self.on_need(now, from, epoch, above),
            Msg::Part { epoch, index, offset, bytes } => self.on_part(now, from, epoch, index, offset, bytes),
            Msg::Ask { index } => self.on_ask(from, index),
            Msg::Have { batch } => self.on_have(now, voice, batch),
            Msg::ReadIndex { epoch, id } => self.on_read_index(now, voice, epoch, id),
            Msg::ReadIndexed { epoch, id, index } => self.on_read_indexed(epoch, id, index),
            Msg::Alive { epoch, probe, binds } => {
                self.bound_by(from, epoch, binds);
                self.on_alive(now, from, epoch, probe);
            }
            Msg::Leaving => self.on_leader_gone(now, from),
            Msg::TakeOver { epoch } => self.on_take_over(now, from, epoch),
            Msg::Membership { epoch, at, config } => self.on_membership(now, voice, (epoch, at), &config),
            Msg::Forward { .. }
            | Msg::Touches { .. }
            | Msg::Gone { .. }
            | Msg::Digest { .. }
            | Msg::Change { .. }
            | Msg::Changed { .. }
            | Msg::Want { .. } => {
                unreachable!("given back above")
            }
        }
        self.tidy(now);
        None
    }

    /// Does what is due. Must be called at `deadline` at the latest.
    pub fn on_tick(&mut self, now: Nanos) {
        self.pass_time(now);
        match &self.state {
            State::Leader(state) if now < state.tick_at => {}
            State::Leader(_) => self.tick_leader(now),
            _ if now >= self.patience => self.lose_patience(now),
            _ => {}
        }
        self.tidy(now);
    }

    pub fn deadline(&self) -> Nanos {
        match &self.state {
            State::Leader(state) => state.tick_at.min(self.lease_deadline()).min(self.reads_deadline()),
            _ => self.patience.min(self.heard_deadline()),
        }
    }

    /// The superblock now contains `marks`.
    pub fn on_marked(&mut self, now: Nanos, marks: &Marks) {
        self.marked = (marks.promised, marks.vote);
        if marks.base.index > self.marked_base {
            self.marked_base = marks.base.index;
            self.written = self.written.max(self.marked_base);
            self.settle_durable();
        }
        if self.marked == (self.promised, self.vote) {
            for (to, msg) in std::mem::take(&mut self.held) {
                self.out.push(Effect::Send { to, msg });
            }
            if let Some(since) = self.binding.take()
                && self.leader().is_none()
            {
                // Other voters' disks may take as long to answer.
                self.be_patient(now);
                self.patience = self.patience.plus(now.since(since));
            }
            self.count_own_vote(now);
        }
        self.tidy(now);
    }

    pub fn on_cut_done(&mut self, now: Nanos, after: Index) {
        assert_eq!(self.cutting, Some(after), "one cut at a time");
        self.cutting = None;
        if planted::is(Bug::FillAbsentSlot)
            && self.leader().is_none()
            && let (Some(epoch), Some(prev)) = (self.log.epoch(after), self.log.chain(after))
        {
            let (cluster, ticks) = (self.options.cluster, self.log.ticks());
            self.append(Builder::default().seal(cluster, epoch, after.next(), prev, 0, 0, ticks));
        }
        self.point_out();
        self.tidy(now);
    }

    // Shared by the handlers.

    /// Sends a message. One that binds this node is held until the promise that it depends on is durable.
    pub(super) fn say(&mut self, to: NodeId, msg: Msg) {
        let binds = !matches!(
            msg,
            Msg::PreVote { .. }
                | Msg::PreVoted { .. }
                | Msg::Ask { .. }
                | Msg::Have { .. }
                | Msg::Membership { .. }
        );
        let early = planted::is(Bug::PromiseBeforeFlush);
        if binds && !early && self.marked != (self.promised, self.vote) {
            self.held.push((to, msg));
        } else {
            self.out.push(Effect::Send { to, msg });
        }
    }

    /// Promises a higher epoch, and becomes a follower without a leader.
    pub(super) fn raise(&mut self, now: Nanos, epoch: Epoch) {
        assert!(epoch > self.promised, "promises only grow");
        self.promised = epoch;
        self.vote = None;
        self.heeded = None;
        self.hinted = None;
        self.marks_dirty = true;
        self.binding = Some(now);
        self.held.clear(); // They were for the previous epoch.
        self.verified = Index(0);
        self.probe = 0;
        self.follow(now, None);
    }

    pub(super) fn follow(&mut self, now: Nanos, leader: Option<NodeId>) {
        if matches!(&self.state, State::Follower { leader: current } if *current == leader) {
            return;
        }
        if !matches!(self.state, State::Follower { .. }) {
            self.be_patient(now);
        }
        if let State::Leader(state) = &mut self.state {
            let reads = std::mem::take(&mut state.reads).into_iter().map(|read| (read.from, read.id));
            let all: Vec<(MemberId, u64)> = reads.chain(std::mem::take(&mut state.early)).collect();
            self.counts.reads_refused += all.len() as u64;
            for (_, id) in all.into_iter().filter(|(from, _)| from.id == self.options.me) {
                self.out.push(match planted::is(Bug::SkipReadEpoch) {
                    false => Effect::ReadFailed { id },
                    true => Effect::ReadReady { id, index: self.commit },
                });
            }
        }
        self.fail_asked();
        self.state = State::Follower { leader };
        self.out.push(Effect::Following { leader });
    }

    /// Reads that were sent to a leader stay unanswered when the leader changes.
    pub(super) fn fail_asked(&mut self) {
        let asked = std::mem::take(&mut self.asked);
        self.out.extend(asked.into_iter().map(|(id, _)| Effect::ReadFailed { id }));
    }

    pub(super) fn be_patient(&mut self, now: Nanos) {
        let patience = self.options.timing.patience.0;
        self.patience = Nanos(now.0 + self.rng.between(patience, 2 * patience));
    }

    /// Records a sign of life of the leader.
    pub(super) fn hear_leader(&mut self, now: Nanos) {
        self.heard = now;
        self.listen(now);
        self.hinted = None;
        self.be_patient(now);
        // A question or its answer was lost with a connection, and the leader is the same: nothing else would detect
        // that.
        let patience = self.options.timing.patience;
        if self.asked.front().is_some_and(|(_, since)| now.since(*since) > patience) {
            self.fail_asked();
        }
    }

    /// Whether this node believes that a leader is alive. Until it does not, it refuses candidates.
    pub(super) fn leader_lives(&self, now: Nanos) -> bool {
        match &self.state {
            State::Leader(_) => true, // A leader steps down by itself when its quorum does not answer.
            State::Follower { leader: Some(_) } => {
                self.hinted.is_none() && now.since(self.heard) < self.options.timing.patience
            }
            _ => false,
        }
    }

    pub(super) fn append(&mut self, batch: Batch) {
        let config = batch.has(quorate_journal::flag::CONFIG);
        self.log.push(batch.clone());
        self.out.push(Effect::Store(StoreIn::Append { epoch: self.promised, batch }));
        self.counts.configs += config as u64;
    }

    /// Seals the commands in `builder` as the next batch of this leader's epoch.
    pub(super) fn seal(&self, builder: Builder, flags: u16, wall_ms: u64, ticks: Nanos) -> Batch {
        let last = self.log.last();
        let prev = self.log.chain(last).expect("a leader's log has no unknown slots");
        let ticks = ticks.max(self.log.ticks());
        builder.seal(self.options.cluster, self.promised, last.next(), prev, flags, wall_ms, ticks)
    }

    pub(super) fn cut(&mut self, after: Index) {
        assert!(after >= self.commit, "what is committed is never cut (commit {}, cut {after})", self.commit);
        self.counts.cuts += 1;
        self.log.cut(after);
        self.written = self.written.min(after);
        self.settle_durable();
        self.cutting = Some(after);
        self.out.push(Effect::Store(StoreIn::Cut { epoch: self.promised, after }));
    }

    pub(super) fn raise_commit(&mut self, commit: Index) {
        if commit > self.commit {
            self.commit = commit;
            self.shed_install();
            self.out.push(Effect::Committed(commit));
        }
    }

    /// Ends every step: commits, confirms reads, and writes the superblock if needed.
    pub(super) fn tidy(&mut self, now: Nanos) {
        self.meet_peers(now);
        if self.leader().is_some() {
            self.impasse = None;
            self.stands_in &= self.is_leader();
        }
        if matches!(self.state, State::Leader(_)) {
            self.try_commit(now);
            self.renew_lease(now);
            self.confirm_reads(now);
        }
        // A committed change of members must survive a restart: removed members may be gone by then, and proving the
        // commit again takes a majority of the earlier members. The superblock records it once the change is durable on
        // this disk.
        self.marks_dirty |= self.log.config_of(self.commit.min(self.durable)).0 > self.noted;
        if self.marks_dirty && !self.restarting() {
            self.marks_dirty = false;
            let marks = self.marks();
            self.noted = marks.config_at;
            self.out.push(Effect::Store(StoreIn::Mark(marks)));
        }
        debug_assert_eq!(self.invariants(), Ok(()), "node {}", self.options.me);
    }
}
