//! Carries out what the replica decides, feeds `apply` from the log, recycles the log, and compares replicas.

use std::net::Ipv4Addr;
use std::sync::Arc;

use quorate_base::planted::{self, Bug};
use quorate_base::{Epoch, Fingerprint, Index, MemberId, Nanos, NodeId, Origin, PAGE, Role, Step};
use quorate_journal::parcel::StoreIn;
use quorate_journal::{Batch, BatchHead, flag};
use quorate_observe::{Published, Trace};
use quorate_realms::core;
use quorate_replica::{self as replica, Effect, Msg};
use quorate_state::{Envelope, RealmId};

use crate::order::digests::Verdict;
use crate::order::{FOR_APPLY, Order, OrderLimits, Piece, StageSpans};
use crate::parcel::{Answer, ApplyIn, EdgeOut, Member, Standing};
use crate::peer::{PeerIn, Roll};

/// Log reads in flight for apply at a time. Together they are half of what is read ahead.
const FETCHES: usize = 8;
/// The least time between two commit points that the store is told.
const NOTE_EVERY: Nanos = Nanos(100_000_000);

impl Order {
    /// Whether the log accepts only batches that ask for a snapshot.
    pub fn is_full(&self) -> bool {
        self.full
    }

    pub fn latencies(&self) -> [(&'static str, Published); 3] {
        let StageSpans { commit, disk, apply } = &self.spans;
        [("commit", commit), ("disk", disk), ("apply", apply)].map(|(name, spans)| (name, spans.published()))
    }

    /// Whether no node waits for the messages that the last turn gave to the peers.
    pub fn says_only_news(&self) -> bool {
        self.only_news
    }

    /// Sets the key of this node's data directory.
    pub fn note_key(&mut self, key: Fingerprint) {
        self.replica.note_key(self.replica.voice(), key);
    }

    pub(super) fn on_hello(
        &mut self,
        now: Nanos,
        from: MemberId,
        standing: replica::Standing,
        key: Option<Fingerprint>,
    ) {
        key.into_iter().for_each(|key| self.replica.note_key(from, key));
        if let Err(why) = self.replica.on_hello(from, standing)
            && let Some(more) = self.repeats.say(now, "hello", from.id)
        {
            tracing::error!(more, "not listened to: {why}");
        }
    }

    pub(super) fn carry_out(&mut self, now: Nanos) {
        let mut effects = std::mem::take(&mut self.effects);
        effects.extend(self.replica.poll_effects());
        for effect in effects.drain(..) {
            match effect {
                Effect::Send { to, msg: Msg::Offer { epoch, leads, base, config, config_at, .. } } => {
                    // Without a file there is nothing to offer yet; the follower is probed again.
                    if let Some(length) = self.snapshots.length(base.index) {
                        self.outbox.push((to, Msg::Offer { epoch, leads, base, length, config, config_at }));
                    }
                }
                Effect::Send { to, msg } => self.outbox.push((to, msg)),
                Effect::Store(work) => {
                    if let StoreIn::Append { batch, .. } = &work {
                        self.spans.disk.begin(batch.index().0, now);
                        self.traces.begin(now, trace(batch, self.replica.is_leader()));
                    }
                    self.lanes.store.0.post(work);
                }
                Effect::Committed(_) => {}
                Effect::Leading { epoch } => self.on_leading(now, epoch),
                Effect::Following { leader } => self.on_following(leader),
                Effect::ReadReady { id, index } => {
                    if let Some(reads) = self.reads.ready(id) {
                        self.lanes.apply.0.post(ApplyIn::ReadAt { index, reads });
                    }
                }
                Effect::ReadFailed { id } => self.reads.failed(id),
                Effect::Load { base, length } => {
                    self.snapshots.add(base.index, length);
                    self.loading = true;
                    self.lanes.apply.0.post(ApplyIn::Load { base, length });
                }
                Effect::Rebased { base, old } => self.snapshots.on_rebased(base, old),
                Effect::Drop(index) => {
                    self.snapshots.remove(index);
                    self.lanes.store.0.post(StoreIn::SnapshotRemove { index });
                }
                Effect::Discard(index) => {
                    self.snapshots.remove(index);
                    self.lanes.store.0.post(StoreIn::SnapshotDrop { index });
                }
                Effect::Tell(what) => tracing::warn!(node = %self.replica.me(), "{what}"),
                Effect::Alarm(why) => tracing::error!(node = %self.replica.me(), "{why}"),
                Effect::Halt(why) => self.halt(why),
            }
        }
        self.effects = effects;
    }

    /// The state of a new member is empty, and clients must not take it for the cluster's. Its local reads wait until it has
    /// applied all that was decided when it first heard from a leader.
    fn meet_leader(&mut self) {
        if !std::mem::replace(&mut self.knows, true) {
            let index = self.replica.decided().max(Index(1));
            self.lanes.apply.0.post(ApplyIn::OpenAt(index));
        }
    }

    pub(super) fn on_leading(&mut self, now: Nanos, epoch: Epoch) {
        self.meet_leader();
        tracing::info!(node = %self.replica.me(), %epoch, "leading");
        self.queue.clear();
        self.next.clear();
        self.snapshots.asked = false;
        self.proposed_level = self.level;
        self.look_at = now;
        self.spans.commit.forget();
        self.lanes.apply.0.post(ApplyIn::Leading(Some(epoch)));
        self.lanes.apply.0.post(ApplyIn::Clock { at: now, ticks: self.replica.cluster_time(now) });
        self.resubmit();
    }

    pub(super) fn on_following(&mut self, leader: Option<NodeId>) {
        self.queue.clear();
        self.next.clear();
        self.spans.commit.forget();
        self.lanes.apply.0.post(ApplyIn::Leading(None));
        if let Some(leader) = leader {
            tracing::info!(node = %self.replica.me(), %leader, epoch = %self.replica.promised(), "following");
            self.meet_leader();
            self.resubmit();
        }
    }

    /// Hands decided batches to apply, from memory or, after a restart or for a long lag, from the disk.
    pub(super) fn feed_apply(&mut self, now: Nanos) {
        let last = self.replica.last();
        let commit = if planted::is(Bug::ApplyUncommitted) { last } else { self.replica.commit() };
        self.sated = false;
        while self.fed < commit && !self.loading && self.lanes.apply.0.room() > 8 {
            let from = self.fed.next();
            let upto = commit.0.min(self.fed.0 + self.limits.feed as u64);
            let batches: Vec<Batch> =
                (from.0..=upto).map_while(|index| self.replica.batch(Index(index)).cloned()).collect();
            if batches.is_empty() {
                self.read_ahead(commit);
                break;
            }
            for batch in &batches {
                self.spans.apply.begin(batch.index().0, now);
                if batch.has(flag::SNAPSHOT) {
                    self.snapshots.on_due(batch.index(), self.replica.log().bytes_above(batch.index()));
                }
            }
            self.fed = Index(self.fed.0 + batches.len() as u64);
            self.lanes.apply.0.post(ApplyIn::Committed(batches));
        }
        self.replica.evict(self.fed);
    }

    /// Reads ahead in the log for apply, several pieces at a time: if they were read one by one, the disk would be idle in
    /// between. Batches that did not come, since something was damaged or cut, are asked for again when no read is in flight any
    /// more.
    fn read_ahead(&mut self, commit: Index) {
        self.asked = if self.fetches == 0 { self.fed } else { self.asked.max(self.fed) };
        let log = self.replica.log();
        let length =
            |index| log.head(index).map_or(PAGE, |head| (head.length as usize).next_multiple_of(PAGE));
        let missing = |index| {
            index > log.base().index
                && log.batch(index).is_none()
                && !log.is_unknown(index)
                && index <= commit
        };
        let piece = self.limits.feed_bytes / (2 * FETCHES);
        let mut ahead = log.bytes(self.applied, self.asked);
        while self.fetches < FETCHES && ahead < self.limits.feed_bytes && missing(self.asked.next()) {
            let (from, mut bytes) = (self.asked.next(), 0);
            while missing(self.asked.next()) && (bytes == 0 || bytes + length(self.asked.next()) <= piece) {
                self.asked = self.asked.next();
                bytes += length(self.asked);
            }
            ahead += bytes;
            self.fetches += 1;
            self.lanes.store.0.post(StoreIn::Fetch { ticket: FOR_APPLY, from, bytes });
        }
        self.sated = ahead >= self.limits.feed_bytes;
    }

    /// The store records the commit point with its next write, so that this node knows it after a restart, also without a
    /// leader. It is told every 100 ms at most, not for every batch.
    fn note_commit(&mut self, now: Nanos) {
        if let Some(commit) = self.replica.lasting_commit()
            && commit > self.noted.0
            && now.since(self.noted.1) >= NOTE_EVERY
        {
            self.noted = (commit, now);
            self.lanes.store.0.post(StoreIn::Decided(commit));
        }
    }

    pub(super) fn tend(&mut self, now: Nanos) {
        self.note_commit(now);
        let serving = self.replica.is_serving(now) || (planted::is(Bug::ServeCutOff) && self.serving);
        if serving != self.serving {
            self.serving = serving;
            self.tell_edges(|| EdgeOut::Serving(serving));
        }
        self.standing.pulse.heard.set(self.replica.heard().0);
        self.standing.pulse.followers.set(self.replica.peers_up() as u64);
        let told = (self.replica.leader(), self.replica.promised(), self.level, self.greeted);
        if self.told.as_ref() != Some(&told) {
            self.told = Some(told);
            self.standing = Arc::new(self.look_around());
            let standing = self.standing.clone();
            self.tell_edges(|| EdgeOut::Standing(standing.clone()));
            self.lanes.apply.0.post(ApplyIn::Standing(standing));
        }
        self.replica.set_capacity(self.capacity());
        if now >= self.look_at {
            self.look_at = now.plus(Nanos::from_millis(10));
            if self.replica.is_leader() {
                self.weigh(now);
                if self.full && !self.snapshots.asked && now >= self.way_at {
                    self.make_way(now);
                }
            }
        }
        self.tell_lag(now);
        self.raise_level(now);
        let (behind, fetching) = self.snapshots.floors(&self.limits);
        self.replica.set_floor(behind, fetching);
        // If there is no room for more log, members that lag have to fetch a snapshot.
        let OrderLimits { keep, keep_bytes, .. } = self.limits;
        let keep = if self.full { 0 } else { self.replica.log().last_within(keep, keep_bytes) };
        if !self.snapshots.is_rebasing()
            && let Some(base) = self.replica.next_base(keep, !self.full)
        {
            self.replica.rebase(now, base);
            self.carry_out(now);
        }
    }

    /// Leader: once all members run builds that know the next feature level, it is raised through the log. Until then every build
    /// behaves as the oldest one does: so a cluster can be upgraded node by node, and downgraded if need be.
    fn raise_level(&mut self, now: Nanos) {
        self.replica.level = self.level;
        let next = self.level + 1;
        if self.proposed_level < next && self.replica.leads().is_some() && self.replica.all_know(next) {
            self.proposed_level = next;
            let envelope = Envelope {
                realm: RealmId::Core as u8,
                kind: core::RAISE,
                feature: next, // Builds that do not know it stop here, with a message.
                ..Envelope::default()
            };
            let mut commands = Vec::new();
            envelope.write(&next.to_le_bytes(), &mut commands);
            self.queue.push_back(Piece {
                origin: Origin(0),
                first: 0,
                count: 1,
                commands: Arc::new(commands),
                came: now,
            });
        }
    }

    /// The superblock holds `base`: log and snapshots below it can be removed.
    pub(super) fn recycle(&mut self, base: Index) {
        while let Some((new, old)) = self.snapshots.recycle(base) {
            self.lanes.store.0.post(StoreIn::Recycle { below: new.index.next() });
            old.into_iter().for_each(|index| self.lanes.store.0.post(StoreIn::SnapshotRemove { index }));
        }
    }

    pub(super) fn tell_edges(&mut self, parcel: impl Fn() -> EdgeOut) {
        self.lanes.edges.iter_mut().for_each(|edge| edge.tx.post(parcel()));
    }

    /// The members of the current configuration. A learner that will vote as soon as it has caught up is shown as a voter.
    pub(super) fn members(&self) -> Vec<Member> {
        let planned = &self.replica.config().plan.steps;
        let member = |member: &quorate_base::Member| Member {
            node: member.id,
            votes: member.role == Role::Voter || planned.contains(&Step::Voter { id: member.id }),
            address: member.address.clone(),
        };
        self.replica.config().members().iter().map(member).collect()
    }

    fn look_around(&self) -> Standing {
        Standing {
            cluster: self.replica.cluster(),
            me: self.replica.me(),
            leader: self.replica.leader(),
            epoch: self.replica.promised(),
            level: self.level,
            members: self.members(),
            pulse: self.standing.pulse.clone(),
        }
    }

    pub(super) fn greet_members(&mut self) {
        if self.greeted == self.replica.met() {
            return;
        }
        self.greeted = self.replica.met();
        let addresses = self.replica.contacts().into_iter().filter_map(|member| {
            let (id, address) = (member.id, &member.address);
            if !address.contains(':') {
                tracing::error!(node = %id, address, "this member's address is not of the form host:port");
                return None;
            }
            Some((id, address.clone()))
        });
        let others = addresses.collect();
        let own = self.replica.config().member(self.replica.me());
        let own = own.and_then(|member| {
            let port = || member.address.rsplit_once(':')?.1.parse().ok();
            // The called node sees the caller's IP address: only the port has to be known.
            member.address.parse().ok().or_else(|| Some((Ipv4Addr::UNSPECIFIED, port()?).into()))
        });
        let (roll, keys) = (Roll(self.replica.config().clone()), self.replica.keys());
        self.lanes.peer.0.post(PeerIn::Members { others, own, roll, keys });
        let is_member = self.replica.config().names(self.replica.voice());
        let was_member = std::mem::replace(&mut self.is_member, is_member);
        if is_member && !was_member {
            self.resubmit(); // The leader has ignored its commands so far. (Worlds with native clients, seed 42.)
        }
    }

    /// Digests of several replicas for one index must be equal. A replica that differs from two others, which agree, stops.
    pub(super) fn compare(&mut self, from: NodeId, index: Index, digest: u128) {
        match self.digests.compare(self.replica.me(), from, index, digest) {
            Verdict::Fine => {}
            Verdict::Differ => tracing::error!(%index, "replicas disagree about the state"),
            Verdict::Alone(others) => self.halt(format!(
                "after batch {index} this replica's state differs from that of {others} others; it is quarantined. \
                 Keep its data directory for analysis, wipe it and let the node join anew"
            )),
        }
    }

    pub(super) fn halt(&mut self, why: String) {
        tracing::error!(node = %self.replica.me(), "{why}");
        if self.halted.is_none() {
            self.halted = Some(why);
            self.lanes.peer.0.post(PeerIn::Leave);
            self.tell_edges(|| EdgeOut::Serving(false));
        }
    }
}

/// The trace of a batch that has just been appended.
fn trace(batch: &Batch, leads: bool) -> Trace {
    let &BatchHead { index, epoch, wall_ms, count, length, .. } = batch.head();
    Trace { index, epoch, wall_ms, commands: count, bytes: length, leads, ..Trace::default() }
}

impl From<Result<(), quorate_replica::Refusal>> for Answer {
    fn from(result: Result<(), quorate_replica::Refusal>) -> Answer {
        match result {
            Ok(()) => Answer::Done,
            Err(refusal) => Answer::Refused(refusal.to_string()),
        }
    }
}

#[cfg(test)]
mod tests;
