//! The leader: broadcast, acknowledgements, commit, reads, transfer of leadership.

use std::collections::VecDeque;

use quorate_base::planted::{self, Bug};
use quorate_base::{Epoch, Index, Member, MemberId, Membership, Nanos, NodeId};
use quorate_journal::parcel::StoreIn;
use quorate_journal::{Builder, flag};

use crate::Msg;
use crate::core::{Effect, Replica, State};
use crate::lease::Lease;
use crate::member::config_batch;
use crate::msg::{Append, LogPoint};
use crate::peer::{Mode, Peer};
use crate::reads::Read;

/// The maximum number of bytes of batches in a message, unless a single batch is larger.
const MESSAGE_BYTES: usize = 1 << 20;

/// The state of a leader in its epoch.
#[derive(Clone, Debug)]
pub(super) struct LeaderState {
    /// The index of the batch that opened the epoch. No batch counts as newly committed before this one is.
    pub start: Index,
    pub tick_at: Nanos,
    /// Cluster time, and this node's clock, when the epoch began.
    ticks: Nanos,
    pub(super) since: Nanos,
    /// Number of the last probe. A read waits until a quorum has answered a probe that was sent after the read arrived.
    pub(super) probe: u64,
    /// The probe was sent with some append: a later read needs a new number.
    pub(super) probe_sent: bool,
    pub(super) lease: Lease,
    pub reads: VecDeque<Read>,
    /// Reads that arrived before the opening batch was committed.
    pub early: Vec<(MemberId, u64)>,
    /// Leadership is being transferred to this node; given up at that time.
    pub heir: Option<(NodeId, Nanos)>,
    /// The durable index of this node's disk, and since when the disk has been behind the log.
    disk_behind_since: Option<(Index, Nanos)>,
    /// The commit point, and since when it has not advanced although the log has more.
    stuck_since: Option<(Index, Nanos)>,
}

impl LeaderState {
    /// Gives probes sent from now on a new number, if the current one has been sent.
    pub(super) fn renumber_probe(&mut self) {
        if self.probe_sent {
            self.probe += 1;
            self.probe_sent = false;
        }
    }
}

/// Why a proposal is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("this node does not lead")]
    NotLeader,
    #[error("the leader has not committed anything in its epoch yet; try again shortly")]
    TooEarly,
    #[error("another membership change is under way; wait until it is committed")]
    Pending,
    #[error("a plan takes at most {} steps; ask for fewer changes at once", quorate_base::STEPS_MAX)]
    TooLong,
    #[error("a cluster has at most {} members", quorate_base::MEMBERS_MAX)]
    TooMany,
    #[error("members change one voter at a time, and one must remain")]
    TwoAtOnce,
    #[error("the log is full; wait for the snapshot that makes room, and see /status if it is delayed")]
    Full,
    #[error("leadership is being handed over")]
    Leaving,
    #[error("no such member, or it is not ready")]
    NotReady,
    #[error("too few of the remaining voters respond; start them first, or remove one that is down")]
    TooFewLeft,
}

impl Replica {
    pub(super) fn become_leader(&mut self, now: Nanos) {
        assert!(self.log.first_unknown().is_none() && !self.disk.is_cutting());
        assert!(self.promise.has_durable_vote_for(self.member_id()));
        self.counts.led = self.promised();
        let next = self.log.last().next();
        self.peers.iter_mut().for_each(|peer| peer.begin(next, now));
        // If a fetched state is being loaded, its file is still needed: the snapshot before it may be damaged.
        if !self.loading() {
            self.abandon_install();
        }
        self.following.set_leader(self.options.me);
        self.state = State::Leader(LeaderState {
            start: next,
            tick_at: now,
            ticks: self.log.ticks(),
            since: now,
            probe: 1,
            probe_sent: false,
            lease: Lease::default(),
            reads: VecDeque::new(),
            early: Vec::new(),
            heir: None,
            disk_behind_since: None,
            stuck_since: None,
        });
        let batch = self.seal(Builder::default(), flag::OPEN, 0, self.cluster_time(now));
        self.append(batch);
    }

    /// Cluster time: the leader's clock, continued from the last batch.
    pub fn cluster_time(&self, now: Nanos) -> Nanos {
        match &self.state {
            State::Leader(state) => state.ticks.plus(now.since(state.since)),
            _ => self.log.ticks(),
        }
    }

    /// Bytes in memory that wait for this node's disk.
    pub fn unwritten_bytes(&self) -> usize {
        self.log.bytes(self.durable(), self.log.last())
    }

    /// The disks of other nodes can commit without this one, but a leader must not get too far ahead of its own disk.
    pub fn outruns_disk(&self) -> bool {
        self.unwritten_bytes() > self.options.owed_bytes
    }

    /// The number of batches in the log that are not committed.
    pub fn uncommitted(&self) -> u64 {
        self.log.last().0 - self.commit.0
    }

    /// The memory that these take, in bytes.
    pub fn uncommitted_bytes(&self) -> usize {
        self.log.bytes(self.commit, self.log.last())
    }

    pub fn may_propose(&self) -> bool {
        matches!(&self.state, State::Leader(state) if state.heir.is_none()) && !self.is_stateless()
    }

    /// Appends a body of commands as the next batch.
    pub fn propose(&mut self, now: Nanos, wall_ms: u64, body: Builder, flags: u16) -> Result<Index, Refusal> {
        match &self.state {
            State::Leader(_) if self.may_propose() => {}
            State::Leader(_) => return Err(Refusal::Leaving),
            _ => return Err(Refusal::NotLeader),
        }
        let batch = self.seal(body, flags, wall_ms, self.cluster_time(now));
        let index = batch.index();
        if flags & flag::SNAPSHOT != 0 {
            self.snapshots.on_proposed();
        }
        self.append(batch);
        self.finish_step(now);
        Ok(index)
    }

    /// Proposes a configuration. It is in force as soon as it is appended, and committed when a majority of it has it.
    pub fn propose_config(
        &mut self,
        now: Nanos,
        wall_ms: u64,
        config: &Membership,
    ) -> Result<Index, Refusal> {
        if self.leads().is_none() {
            return Err(if self.is_leader() { Refusal::TooEarly } else { Refusal::NotLeader });
        }
        if self.log.config_at() > self.commit && !planted::is(Bug::TwoChangesAtOnce) {
            return Err(Refusal::Pending);
        }
        if !config.follows(self.config()) {
            return Err(Refusal::TwoAtOnce);
        }
        if self.space.is_full() {
            return Err(Refusal::Full); // The remaining space is for the batch that makes a snapshot.
        }
        let index = self.propose(now, wall_ms, config_batch(config), flag::CONFIG)?;
        self.end_lease(false); // From now on other nodes may elect a leader.
        Ok(index)
    }

    /// Transfers leadership to `heir` once its log is complete. Nothing is proposed meanwhile.
    pub fn transfer(&mut self, now: Nanos, heir: NodeId) -> Result<(), Refusal> {
        let ready =
            self.config().voters().any(|m| m.id == heir && self.peer_of(m).is_some_and(Peer::may_lead));
        let until = now.plus(self.options.timing.patience);
        let State::Leader(state) = &mut self.state else { return Err(Refusal::NotLeader) };
        if !ready {
            return Err(Refusal::NotReady);
        }
        state.heir = Some((heir, until));
        self.finish_step(now);
        Ok(())
    }

    #[expect(clippy::too_many_arguments, reason = "the fields of one message")]
    pub(super) fn on_appended(
        &mut self,
        now: Nanos,
        from: MemberId,
        epoch: Epoch,
        probe: u64,
        received: Index,
        durable: Index,
        snapshot: Index,
    ) {
        if epoch > self.promised() {
            return self.raise(now, epoch);
        }
        let State::Leader(_) = self.state else { return };
        let last = self.log.last();
        if epoch != self.promised() && !planted::is(Bug::SkipAckEpoch) {
            return; // An answer of another epoch does not count.
        }
        let patience = self.options.timing.patience;
        self.remember_held(from, durable);
        let Some(peer) = self.peer_mut(from.id) else { return };
        peer.last_contact = now;
        peer.lacks = peer.lacks.saturating_sub(1);
        peer.answer(now, probe);
        peer.snapshot = snapshot; // Its current value: a replaced disk has no snapshot.
        if durable > peer.matched || peer.mode == Mode::Streaming && received > peer.received {
            peer.moved_at = now;
        }
        if durable > peer.matched {
            assert!(durable <= last, "node {from} acknowledges batch {durable}, the log ends at {last}");
            peer.matched = durable;
        }
        // The follower answers heartbeats but makes no progress: something was lost on the way. (While it fetches a snapshot,
        // it only reports that it is alive.) Batches that it has received are not sent again, even if they are not durable
        // there.
        let lacks = match peer.mode {
            Mode::Streaming => received.next() < peer.next,
            _ => peer.matched < last,
        };
        match peer.mode {
            Mode::Probing => peer.stream_after(received),
            Mode::Snapshot(index) if received >= index => peer.stream_after(received),
            _ if lacks && now.since(peer.moved_at) > patience && !planted::is(Bug::NeverResend) => {
                peer.moved_at = now;
                peer.probe_from(received.next());
                self.counts.resends += 1;
            }
            Mode::Streaming => peer.received = received.min(peer.next.prev()).max(peer.received),
            Mode::Snapshot(_) => {}
        }
    }

    /// The answer says nothing about its log, but the node follows: it counts for this leader's quorum and for reads.
    pub(super) fn on_alive(&mut self, now: Nanos, from: NodeId, epoch: Epoch, probe: u64) {
        if self.is_leader()
            && epoch == self.promised()
            && let Some(peer) = self.peer_mut(from)
        {
            peer.last_contact = now;
            peer.answer(now, probe);
        }
    }

    pub(super) fn on_mismatch(
        &mut self,
        now: Nanos,
        from: NodeId,
        epoch: Epoch,
        probe: u64,
        hint: Index,
        hint_epoch: Epoch,
    ) {
        if epoch > self.promised() {
            return self.raise(now, epoch);
        }
        if !self.is_leader() || epoch != self.promised() || planted::is(Bug::NeverResend) {
            return;
        }
        let agree = self.log.last_at_most(hint, hint_epoch);
        let Some(peer) = self.peer_mut(from) else { return };
        peer.last_contact = now;
        peer.answer(now, probe);
        peer.moved_at = now;
        peer.probe_from(agree.next());
    }

    /// Commits what a majority of the configuration in force at each index holds, if that includes the opening batch. On a
    /// leader, nothing else commits.
    pub(super) fn try_commit(&mut self, now: Nanos) {
        let State::Leader(state) = &self.state else { return };
        let start = state.start;
        // A configuration is only proposed when the one before it is committed, with everything below it. So at most the last
        // two must be counted. A node that joined later could not count the oldest ones anyway: the founding configuration is
        // in no log.
        let configs = self.log.configs();
        let newest = configs.len() - 1;
        let first = newest.saturating_sub(1);
        let mut target = configs[first].0.min(self.log.last()).max(self.commit);
        for (place, (at, config)) in configs.iter().enumerate().skip(first) {
            let next = configs.get(place + 1).map(|next| next.0);
            if next.is_some_and(|next| next <= self.commit) {
                continue; // An older configuration need not count committed batches again.
            }
            let before = &self.log.config_of(self.commit).1;
            let counts = if planted::is(Bug::CountWrongConfig) { before } else { config };
            let reach = counts.quorum_index(|member| self.matched(member));
            if place > first && reach < *at {
                break;
            }
            // The entry that brings in a configuration also needs a majority of the previous one, in which a replaced disk
            // still counts as a voter, though it cannot answer.
            target = target.max(next.map_or(reach, |next| reach.min(next.prev())));
            if next.is_some_and(|next| reach < next) {
                break;
            }
        }
        if (target >= start || planted::is(Bug::CountOldEpochs)) && target > self.commit {
            self.raise_commit(target);
            let State::Leader(state) = &mut self.state else { return };
            for (from, id) in std::mem::take(&mut state.early) {
                self.take_read(now, from, id);
            }
            if self.log.config_at() <= self.commit && !self.config().is_voter(self.member_id()) {
                // This node was removed, and the removal is committed: the others continue without it.
                self.broadcast(now);
                self.follow(now, None);
            }
        }
    }

    // Timers and sending.

    pub(super) fn has_active_quorum(&self, now: Nanos, config: &Membership) -> bool {
        let lives = |member: &&Member| match member.id == self.options.me {
            true => member.is(self.incarnation()),
            false => self
                .peer_of(member)
                .is_some_and(|peer| now.since(peer.last_contact) < self.options.timing.patience),
        };
        config.voters().filter(lives).count() >= config.majority()
    }

    pub(super) fn tick_leader(&mut self, now: Nanos) {
        let timing = self.options.timing;
        if !self.has_active_quorum(now, self.config()) {
            return self.follow(now, None); // No majority answers: another node may lead by now.
        }
        if self.is_stateless() && !self.transfer_to_stateful_node(now) {
            return self.follow(now, None);
        }
        let (durable, commit, last) = (self.durable(), self.commit, self.log.last());
        let fetching = self.peers.iter().any(|peer| matches!(peer.mode, Mode::Snapshot(_)));
        let State::Leader(state) = &mut self.state else { return };
        // The followers answer but append nothing. For example, their logs are full, only a snapshot would free space, and
        // this leader's last batches come before it. Another node's log may lack these batches, so another node should lead.
        state.stuck_since = match state.stuck_since {
            _ if commit == last || fetching => None,
            Some((at, since)) if at == commit => Some((at, since)),
            _ => Some((commit, now)),
        };
        if state.stuck_since.is_some_and(|(_, since)| now.since(since) > Nanos(8 * timing.patience.0)) {
            return self.follow(now, None);
        }
        state.tick_at = now.plus(Nanos(timing.heartbeat.0 / 2));
        if timing.lease {
            state.renumber_probe(); // The answers renew the lease.
        }
        if state.heir.is_some_and(|(_, until)| now >= until) {
            state.heir = None;
        }
        // A disk that makes no progress for this long is as good as failed, and so is one that keeps falling behind: another
        // node should lead.
        let lags = self.log.bytes(durable, last) > self.options.owed_bytes / 2;
        state.disk_behind_since = match state.disk_behind_since {
            _ if durable == last => None,
            Some((at, since)) if at == durable || lags => Some((durable, since)),
            _ => Some((durable, now)),
        };
        let owed = state.disk_behind_since.filter(|(_, since)| now.since(*since) > timing.patience);
        // If no other disk has written the batch either, all disks are slow, and no other node would lead better.
        if let Some((at, since)) = owed
            && state.heir.is_none()
            && let Some(heir) = self.best_heir()
            && self.peer(heir).is_some_and(|peer| peer.matched > at)
        {
            let (first, ms) = (at.next(), now.since(since).as_millis());
            self.out.push(Effect::Tell(format!(
                "batch {first} has waited {ms} ms for this disk, the election timeout is {} ms; transferring leadership to \
                 node {heir}. Check the device under the data directory",
                timing.patience.as_millis()
            )));
            let _ = self.transfer(now, heir);
        }
    }

    /// Sends every follower the batches that it lacks, as far as its window allows.
    pub(super) fn broadcast(&mut self, now: Nanos) {
        let heartbeat = self.options.timing.heartbeat;
        let last = self.log.last();
        let leased = self.has_lease(now);
        self.track_fetches(now);
        for place in 0..self.peers.len() {
            if !self.peers[place].link {
                continue;
            }
            if self.peers[place].next <= self.log.base().index
                && !matches!(self.peers[place].mode, Mode::Snapshot(_))
            {
                self.offer_snapshot(now, place);
            }
            let State::Leader(state) = &self.state else { return };
            let awaited = state.reads.back().map_or(0, |read| read.probe);
            let peer = &self.peers[place];
            let due = now.since(peer.sent_at) >= heartbeat || peer.sent_at == Nanos(0);
            let wants_probe = peer.probe_sent < awaited && !leased && self.is_witness(now, peer);
            match peer.mode {
                Mode::Streaming => {
                    while self.peers[place].next <= last && self.send_batches(now, place, due || wants_probe)
                    {
                    }
                    let peer = &self.peers[place];
                    let news = peer.commit_sent < self.commit;
                    if due && peer.sent_at != now || wants_probe && peer.probe_sent < awaited || news {
                        self.send_append(now, place, Vec::new(), due || wants_probe);
                    }
                }
                Mode::Probing | Mode::Snapshot(_) => {
                    if due || wants_probe {
                        self.show_membership(self.peers[place].id);
                        self.send_append(now, place, Vec::new(), true);
                    }
                }
            }
        }
        self.hand_over(now);
    }

    /// Sends one message with batches. Returns false if nothing more can be sent now.
    ///
    /// A follower gets new batches even if its disk is slow, so that its clients see every write as soon as a majority has
    /// it. Only the amount that waits for the disk is limited, since it waits in memory.
    fn send_batches(&mut self, now: Nanos, place: usize, answer: bool) -> bool {
        let (bytes_max, count_max) = (self.options.window_bytes, self.options.window_count);
        let peer = &self.peers[place];
        let (mut bytes, mut batches) = (0, Vec::new());
        let mut next = peer.next;
        while let Some(batch) = self.log.batch(next).or_else(|| peer.read_ahead(next)) {
            let length = batch.block().len();
            let under_way = (self.log.bytes(peer.received, next), (next.0 - peer.received.0) as usize);
            let full = (under_way.0 > bytes_max || under_way.1 > count_max) && under_way.1 > 1;
            let owes =
                self.log.bytes(peer.matched, next) > self.options.owed_bytes && peer.matched < next.prev();
            if full || owes || (!batches.is_empty() && bytes + length > MESSAGE_BYTES) {
                break;
            }
            bytes += length;
            batches.push(batch.clone());
            next = next.next();
        }
        if batches.is_empty() {
            let here = self.log.batch(next).is_some() || peer.read_ahead(next).is_some();
            if next <= self.log.last() && !here && !peer.fetching {
                let ticket = u64::from(peer.id.0);
                self.peers[place].fetching = true;
                self.out.push(Effect::Store(StoreIn::Fetch { ticket, from: next, bytes: MESSAGE_BYTES }));
            }
            return false;
        }
        let peer = &mut self.peers[place];
        if peer.has_all_sent() {
            peer.moved_at = now; // From here on it has batches to acknowledge.
        }
        // Its disk may be slow. Ask for an answer when the window is half full, so that it does not fill up for lack of one.
        let half = 2 * self.log.bytes(peer.received, next.prev()) > bytes_max
            || 2 * (next.0 - peer.received.next().0) as usize > count_max;
        self.send_append(now, place, batches, answer || half);
        self.peers[place].continue_from(next);
        true
    }

    pub(super) fn send_append(
        &mut self,
        now: Nanos,
        place: usize,
        batches: Vec<quorate_journal::Batch>,
        answer: bool,
    ) {
        let State::Leader(state) = &mut self.state else { return };
        let probe = state.probe;
        state.probe_sent = true;
        self.note_probe(now);
        let to = self.peers[place].id;
        let index = self.peers[place].next.prev().max(self.log.base().index);
        let prev = LogPoint {
            index,
            epoch: self.log.epoch(index).expect("a leader's log has no unknown slots"),
            chain: self.log.chain(index).expect("a leader's log has no unknown slots"),
        };
        let (epoch, commit) = (self.promised(), self.commit);
        let (recycle, kept) = (self.recyclable(), self.kept());
        self.send(to, Msg::Append(Append { epoch, probe, commit, prev, recycle, kept, answer, batches }));
        let peer = &mut self.peers[place];
        peer.sent_at = now;
        if answer {
            peer.ask(now, probe);
        }
        peer.commit_sent = commit;
    }

    fn hand_over(&mut self, now: Nanos) {
        let (last, epoch) = (self.log.last(), self.promised());
        let State::Leader(state) = &mut self.state else { return };
        let Some((heir, until)) = state.heir else { return };
        if self.peers.iter().any(|peer| peer.id == heir && peer.matched == last && peer.link) {
            // Sent once; if the transfer fails, the leader resumes at `until`.
            state.heir = Some((NodeId(0), until.min(now.plus(self.options.timing.patience))));
            self.end_lease(true); // The heir may campaign at once: followers release it from the lease.
            self.send(heir, Msg::TakeOver { epoch });
        }
    }
}
