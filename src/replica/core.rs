//! The replica: its state, the dispatch of messages to their handlers, and the work at the end of every step.

use quorate_base::planted::{self, Bug};
use quorate_base::{Epoch, Fingerprint, Index, MemberId, Nanos, NodeId};
use quorate_journal::parcel::{Base, Marks, StoreIn};
use quorate_journal::{Batch, Builder};

use crate::admission::Admission;
use crate::counts::Counts;
use crate::election::Ballot;
use crate::impasse::Losses;
use crate::incarnations::Incarnations;
use crate::install::Install;
use crate::leader::LeaderState;
use crate::lease::LeaseContact;
use crate::log::Log;
use crate::member::config_of;
use crate::parts::{
    BatchRequests, Disk, ElectionTimer, Following, ForwardedReads, Promise, Retention, Snapshots, Space,
    Superblock,
};
use crate::peer::Peers;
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
    /// Apply must write the checkpoint at this base from a peer's difference. The caller then calls `on_receiving`.
    Receive(Base),
    /// The next part of that difference.
    Part(Vec<u8>),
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
    /// Dial these members and the trusted peers, and pass their responses to `on_key_report`.
    LookUpKeys {
        members: Vec<(NodeId, String)>,
    },
    /// Close the connections from this node. It then sends again what was ignored before its key was known.
    Disconnect(NodeId),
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
    /// Collecting pre-votes.
    PreCandidate(Ballot),
    /// Asking for votes, or, if this log has unknown slots, only for promises.
    Candidate(Ballot),
    Leader(LeaderState),
}

/// One node's side of the consensus algorithm. The crate's documentation explains how to drive it.
// The simulator's exhaustive search identifies a state by its `Debug` output, so every part must print all its fields.
#[derive(Clone, Debug)]
pub struct Replica {
    pub(super) options: Options,
    /// The fingerprint of this directory's key, if it has one.
    pub(super) key: Option<Fingerprint>,

    // Elections.
    pub(super) state: State,
    pub(super) promise: Promise,
    pub(super) following: Following,
    pub(super) timer: ElectionTimer,
    pub(super) lease_contact: LeaseContact,

    // The log and its storage.
    pub(super) log: Log,
    pub(super) commit: Index,
    pub(super) disk: Disk,
    pub(super) superblock: Superblock,
    pub(super) space: Space,
    pub(super) snapshots: Snapshots,
    pub(super) retention: Retention,
    pub(super) install: Option<Install>,
    pub(super) losses: Losses,

    // Other nodes.
    pub(super) peers: Peers,
    pub(super) incarnations: Incarnations,
    pub(super) admission: Admission,
    pub(super) forwarded_reads: ForwardedReads,
    pub(super) batch_requests: BatchRequests,

    /// The index that apply has reached. The caller sets it.
    pub applied: Index,
    /// The feature level in force at `applied`. The caller sets it.
    pub level: u16,
    pub counts: Counts,
    pub(super) out: Vec<Effect>,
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
        let disk = Disk::recover(marks.base.index, log.last(), log.first_missing());
        let promise = Promise::recover(marks.promised, marks.vote, log.epoch(log.last()).unwrap_or_default());
        let mut superblock = Superblock::new(marks.incarnation, marks.boot, marks.config_at);
        if !promise.is_durable() {
            superblock.set_dirty();
        }
        let mut replica = Replica {
            key: None,
            state: State::Follower { leader: None },
            promise,
            following: Following::default(),
            timer: ElectionTimer::new(options.seed),
            lease_contact: LeaseContact::at_start(if options.timing.lease { now } else { Nanos(0) }),
            log,
            commit: marks.commit.max(marks.base.index).min(disk.durable()),
            disk,
            superblock,
            space: Space::unlimited(),
            snapshots: Snapshots::recover(marks.base, found.stateless, found.debris),
            retention: Retention::default(),
            install: None,
            losses: Losses::default(),
            peers: Peers::default(),
            incarnations: Incarnations::default(),
            admission: Admission::default(),
            forwarded_reads: ForwardedReads::default(),
            batch_requests: BatchRequests::default(),
            applied: Index(0),
            level: 1,
            counts: Counts::default(),
            out: Vec::new(),
            options,
        };
        replica.reset_election_timer(now);
        replica.recognize_founder();
        replica.update_peers(now);
        if replica.config().is_alone(replica.member_id()) {
            replica.timer.expire_at(now); // A single voter does not wait for a leader.
        }
        replica
    }

    /// Removes batches from the cache that were passed to apply.
    pub fn evict(&mut self, upto: Index) {
        self.log.evict(upto.min(self.durable()), self.options.cache_bytes);
    }

    /// Drops a durable batch from memory, ahead of its turn. It is read from the disk when it is needed.
    pub fn forget(&mut self, index: Index) {
        if index <= self.durable() {
            self.log.forget(index);
        }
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
    pub fn on_message(&mut self, now: Nanos, sender: MemberId, msg: Msg) -> Option<Msg> {
        if !self.admits(now, sender, &msg) {
            return None;
        }
        if let Msg::Forward { .. }
        | Msg::Touches { .. }
        | Msg::Gone { .. }
        | Msg::Digest { .. }
        | Msg::Change { .. }
        | Msg::Changed { .. }
        | Msg::AskLeaf { .. }
        | Msg::HaveLeaf { .. }
        | Msg::Pull { .. }
        | Msg::Want { .. } = msg
        {
            return Some(msg);
        }
        self.settle_lease_contact(now);
        let (from, counts) = (sender.id, self.register_sender(sender, &msg));
        match msg {
            Msg::PreVote { epoch, last_entry } => self.on_pre_vote(now, from, epoch, last_entry),
            Msg::Vote(vote) => self.on_vote(now, sender, vote),
            Msg::PreVoted { .. }
            | Msg::Voted { .. }
            | Msg::Appended { .. }
            | Msg::Mismatch { .. }
            | Msg::Alive { .. }
                if !counts =>
            {
                self.counts.strangers += 1; // No configuration in force names this incarnation: its answer does not count.
            }
            Msg::PreVoted { epoch, granted } => self.on_pre_voted(now, sender, epoch, granted),
            Msg::Voted { epoch, granted, report } => self.on_voted(now, sender, epoch, granted, report),
            Msg::Append(append) => self.on_append(now, from, append),
            Msg::Appended { epoch, probe, received, durable, snapshot, binds, capacity } => {
                self.bound_by(from, epoch, binds);
                self.note_capacity(from, epoch, capacity);
                self.on_appended(now, sender, epoch, probe, received, durable, snapshot);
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
            Msg::Have { batch } => self.on_have(now, sender, batch),
            Msg::ReadIndex { epoch, id } => self.on_read_index(now, sender, epoch, id),
            Msg::ReadIndexed { epoch, id, index } => self.on_read_indexed(epoch, id, index),
            Msg::Alive { epoch, probe, binds } => {
                self.bound_by(from, epoch, binds);
                self.on_alive(now, from, epoch, probe);
            }
            Msg::Leaving => self.on_leader_gone(now, from),
            Msg::TakeOver { epoch } => self.on_take_over(now, from, epoch),
            Msg::AskMembership => self.show_membership(from),
            Msg::Membership { epoch, at, config } => self.on_membership(now, sender, (epoch, at), &config),
            Msg::Forward { .. }
            | Msg::Touches { .. }
            | Msg::Gone { .. }
            | Msg::Digest { .. }
            | Msg::Change { .. }
            | Msg::Changed { .. }
            | Msg::AskLeaf { .. }
            | Msg::HaveLeaf { .. }
            | Msg::Pull { .. }
            | Msg::Want { .. } => {
                unreachable!("returned to the caller above")
            }
        }
        self.finish_step(now);
        None
    }

    /// Does what is due. Must be called at `deadline` at the latest.
    pub fn on_tick(&mut self, now: Nanos) {
        self.settle_lease_contact(now);
        match &self.state {
            State::Leader(state) if now < state.tick_at => {}
            State::Leader(_) => self.tick_leader(now),
            _ if now >= self.timer.deadline() => self.on_election_timeout(now),
            _ => {}
        }
        self.finish_step(now);
    }

    pub fn deadline(&self) -> Nanos {
        match &self.state {
            State::Leader(state) => state.tick_at.min(self.lease_deadline()).min(self.reads_deadline()),
            _ => self.timer.deadline().min(self.lease_contact_deadline()),
        }
    }

    /// The superblock now contains `marks`.
    pub fn on_marked(&mut self, now: Nanos, marks: &Marks) {
        self.promise.on_marked(marks);
        if self.disk.on_base_marked(marks.base.index) {
            self.update_durable();
        }
        if self.promise.is_durable() {
            let (held, pending_since) = self.promise.release();
            self.out.extend(held.into_iter().map(|(to, msg)| Effect::Send { to, msg }));
            if let Some(since) = pending_since
                && self.leader().is_none()
            {
                // Other voters' disks may take as long to answer.
                self.reset_election_timer(now);
                self.timer.extend(now.since(since));
            }
            self.count_own_vote(now);
        }
        self.finish_step(now);
    }

    pub fn on_cut_done(&mut self, now: Nanos, after: Index) {
        self.disk.end_cut(after);
        if planted::is(Bug::FillAbsentSlot)
            && self.leader().is_none()
            && let (Some(epoch), Some(prev)) = (self.log.epoch(after), self.log.chain(after))
        {
            let (cluster, ticks) = (self.options.cluster, self.log.ticks());
            self.append(Builder::default().seal(cluster, epoch, after.next(), prev, 0, 0, ticks));
        }
        self.report_log_end();
        self.finish_step(now);
    }

    // Shared by the handlers.

    /// Sends a message. One that binds this node is held until the promise that it depends on is durable.
    pub(super) fn send(&mut self, to: NodeId, msg: Msg) {
        let binds = !matches!(
            msg,
            Msg::PreVote { .. }
                | Msg::PreVoted { .. }
                | Msg::Ask { .. }
                | Msg::Have { .. }
                | Msg::Membership { .. }
                | Msg::AskMembership
        );
        let early = planted::is(Bug::PromiseBeforeFlush);
        if binds && !early && !self.promise.is_durable() {
            self.promise.hold_message(to, msg);
        } else {
            self.out.push(Effect::Send { to, msg });
        }
    }

    /// Promises a higher epoch, and becomes a follower without a leader.
    pub(super) fn raise(&mut self, now: Nanos, epoch: Epoch) {
        self.promise.raise(now, epoch);
        self.superblock.set_dirty();
        self.following.begin_epoch();
        self.follow(now, None);
    }

    pub(super) fn follow(&mut self, now: Nanos, leader: Option<NodeId>) {
        if matches!(&self.state, State::Follower { leader: current } if *current == leader) {
            return;
        }
        if !matches!(self.state, State::Follower { .. }) {
            self.reset_election_timer(now);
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
        self.fail_forwarded_reads();
        self.state = State::Follower { leader };
        self.out.push(Effect::Following { leader });
    }

    /// Reads that were sent to a leader stay unanswered when the leader changes.
    pub(super) fn fail_forwarded_reads(&mut self) {
        self.out.extend(self.forwarded_reads.take_all().map(|id| Effect::ReadFailed { id }));
    }

    pub(super) fn reset_election_timer(&mut self, now: Nanos) {
        self.timer.reset(now, self.options.timing.patience);
    }

    /// Records a sign of life of the leader.
    pub(super) fn on_leader_contact(&mut self, now: Nanos) {
        self.following.on_contact(now);
        self.note_lease_contact(now);
        self.reset_election_timer(now);
        // A read or its response may be lost with a connection while the leader stays the same. Only this timeout detects that.
        if self.forwarded_reads.has_timed_out(now, self.options.timing.patience) {
            self.fail_forwarded_reads();
        }
    }

    /// Whether this node believes that a leader is alive. If so, it rejects candidates.
    pub(super) fn is_leader_alive(&self, now: Nanos) -> bool {
        match &self.state {
            State::Leader(_) => true, // A leader steps down by itself when its quorum does not answer.
            State::Follower { leader: Some(_) } => {
                self.following.is_leader_alive(now, self.options.timing.patience)
            }
            _ => false,
        }
    }

    pub(super) fn append(&mut self, batch: Batch) {
        let config = batch.has(quorate_journal::flag::CONFIG);
        self.log.push(batch.clone());
        self.out.push(Effect::Store(StoreIn::Append { epoch: self.promised(), batch }));
        self.counts.configs += config as u64;
    }

    /// Seals the commands in `builder` as the next batch of this leader's epoch.
    pub(super) fn seal(&self, builder: Builder, flags: u16, wall_ms: u64, ticks: Nanos) -> Batch {
        let last = self.log.last();
        let prev = self.log.chain(last).expect("a leader's log has no unknown slots");
        let ticks = ticks.max(self.log.ticks());
        builder.seal(self.options.cluster, self.promised(), last.next(), prev, flags, wall_ms, ticks)
    }

    pub(super) fn cut(&mut self, after: Index) {
        assert!(
            after >= self.commit,
            "a cut must not remove committed batches (commit {}, cut {after})",
            self.commit
        );
        self.counts.cuts += 1;
        self.log.cut(after);
        self.disk.begin_cut(after);
        self.update_durable();
        self.out.push(Effect::Store(StoreIn::Cut { epoch: self.promised(), after }));
    }

    pub(super) fn raise_commit(&mut self, commit: Index) {
        if commit > self.commit {
            self.commit = commit;
            self.abandon_obsolete_install();
            self.out.push(Effect::Committed(commit));
        }
    }

    /// Ends every step: commits, confirms reads, and writes the superblock if needed.
    pub(super) fn finish_step(&mut self, now: Nanos) {
        self.update_peers(now);
        if self.leader().is_some() {
            self.losses.on_leader(self.is_leader());
        }
        if matches!(self.state, State::Leader(_)) {
            self.try_commit(now);
            self.renew_lease(now);
            self.confirm_reads(now);
        }
        // A committed change of members must survive a restart: removed members may be gone by then, and proving the
        // commit again takes a majority of the earlier members. The superblock records it once the change is durable on
        // this disk.
        self.superblock.require_config(self.log.config_of(self.commit.min(self.durable())).0);
        if self.superblock.is_dirty() && !self.restarting() {
            let marks = self.marks();
            self.superblock.begin_write(marks.config_at);
            self.out.push(Effect::Store(StoreIn::Mark(marks)));
        }
        debug_assert_eq!(self.invariants(), Ok(()), "node {}", self.options.me);
    }
}
