//! The leader's side of replication: it sends batches and heartbeats, and records the responses in
//! each follower's `Progress`.

use quorate_base::{Epoch, Index, MemberId, Nanos, NodeId};
use quorate_wal::Batch;
use quorate_wal::message::WalIn;

use super::Replica;
use crate::effect::Effect;
use crate::msg::{Append, LogPosition, Msg};
use crate::parts::{LeaderState, Progress, ReplicationMode};

/// The maximum total size of the batches in one message. A larger batch is sent alone.
const MESSAGE_BYTES_MAX: usize = 1 << 20;
/// How long the commit index for a follower without clients waits for the next batch.
const COMMIT_NOTICE_DELAY: Nanos = Nanos(10_000_000);
/// The interval between heartbeats for as long after a proposal. It lets the followers notice a
/// silent leader sooner while clients are writing, and costs one message at the end of a burst.
const ACTIVE_HEARTBEAT: Nanos = Nanos(20_000_000);

/// The positions that a follower reports in a `Msg::AppendResponse`.
pub(super) struct Ack {
    pub read_round: u64,
    pub received: Index,
    pub durable: Index,
    pub snapshot: Index,
    pub has_clients: bool,
}

impl Replica {
    /// Sends every follower the batches that it lacks, as far as the limits on unacknowledged
    /// batches allow.
    pub(super) fn broadcast(&mut self, now: Nanos) {
        let has_lease = self.has_lease(now);
        self.track_fetches(now);

        for peer_index in 0..self.peers.len() {
            if self.peers[peer_index].is_connected() {
                self.replicate_to(now, peer_index, has_lease);
            }
        }

        self.maybe_send_timeout_now(now);
    }

    fn replicate_to(&mut self, now: Nanos, peer_index: usize, has_lease: bool) {
        let progress = self.peers[peer_index].progress();
        if progress.next_index() <= self.log.base().index && !progress.is_fetching_snapshot() {
            self.offer_snapshot(now, peer_index);
        }

        let Some(leader) = self.election.as_leader() else { return };
        let needed_round = leader.pending_reads().back().map_or(0, |read| read.read_round);
        let peer = &self.peers[peer_index];
        let is_heartbeat_due = now >= peer.progress().heartbeat_at();
        let needs_read_ack = peer.read_round_sent() < needed_round
            && !has_lease
            && self.is_in_read_quorum(now, leader, peer);
        let needs_response = is_heartbeat_due || needs_read_ack;

        if peer.progress().mode() != ReplicationMode::Streaming {
            if needs_response {
                self.send_membership(peer.id());
                self.send_append(now, peer_index, Vec::new(), true);
            }
            return;
        }

        while self.send_batches(now, peer_index, needs_response) {}

        // Send an empty append if the follower lacks a heartbeat, a read round or the commit index.
        let lacks_commit = self.is_commit_notice_due(now, peer_index);
        let peer = &self.peers[peer_index];
        let lacks_heartbeat = now >= peer.progress().heartbeat_at();
        let lacks_read_round = needs_read_ack && peer.read_round_sent() < needed_round;
        if lacks_heartbeat || lacks_read_round || lacks_commit {
            self.send_append(now, peer_index, Vec::new(), needs_response);
        }
    }

    pub(super) fn shorten_heartbeats(&mut self, now: Nanos) {
        if self.options.timing.margin_min.is_some()
            && let Some(leader) = self.election.as_leader_mut()
        {
            leader.active_until = now.plus(ACTIVE_HEARTBEAT);
        }
    }

    /// When the first follower needs a heartbeat.
    pub(super) fn heartbeat_deadline(&self) -> Nanos {
        let deadlines = self.peers.connected().map(|peer| peer.progress().heartbeat_at());
        deadlines.min().unwrap_or(Nanos::MAX)
    }

    /// When the append after one that is sent now is due. Without proposals, that is the tick after
    /// the next one.
    fn next_heartbeat_at(&self, now: Nanos, leader: &LeaderState) -> Nanos {
        let idle_time = leader.tick_at().max(now).plus(self.options.timing.tick_interval());
        let is_active = now < leader.active_until;
        if is_active { idle_time.min(now.plus(ACTIVE_HEARTBEAT)) } else { idle_time }
    }

    /// Whether a follower needs a message only for the commit index. Without clients it can wait
    /// briefly for the next batch, which carries that index too. The commit of a membership change
    /// does not wait, because it may end this leadership.
    fn is_commit_notice_due(&mut self, now: Nanos, peer_index: usize) -> bool {
        let commit = self.commit();
        let config_index = self.log.config_index();
        let progress = self.peers[peer_index].progress_mut();
        if progress.commit_sent() >= commit {
            return false;
        }

        progress.has_clients()
            || progress.commit_sent() < config_index
            || progress.defer_commit_notice(now.plus(COMMIT_NOTICE_DELAY)) <= now
    }

    /// When the first deferred message with the commit index is due.
    pub(super) fn commit_notice_deadline(&self) -> Nanos {
        let deadlines =
            self.peers.connected().filter_map(|peer| peer.progress().commit_notice_at());
        deadlines.min().unwrap_or(Nanos::MAX)
    }

    /// Sends one message with batches. Returns false if nothing more can be sent now.
    fn send_batches(&mut self, now: Nanos, peer_index: usize, needs_response: bool) -> bool {
        let progress = self.peers[peer_index].progress();
        if progress.next_index() > self.log.last_index() {
            return false;
        }

        let batches = self.next_batches(progress);
        let Some(last_index) = batches.last().map(Batch::index) else {
            self.prefetch_if_evicted(peer_index);
            return false;
        };

        // Request an immediate response once half of the allowed bytes or batches are
        // unacknowledged. Otherwise a slow disk on the follower would delay the response and stall
        // replication.
        let in_flight_bytes = self.log.bytes_between(progress.received(), last_index);
        let in_flight_count = (last_index.0 - progress.received().0) as usize;
        let is_half_full = 2 * in_flight_bytes > self.options.window_bytes
            || 2 * in_flight_count > self.options.window_count;

        self.send_append(now, peer_index, batches, needs_response || is_half_full);
        self.peers[peer_index].progress_mut().on_batches_sent(now, last_index.next());
        true
    }

    /// The batches for the next message to a follower, as far as they are in memory.
    fn next_batches(&self, progress: &Progress) -> Vec<Batch> {
        let mut batches = Vec::new();
        let mut bytes = 0;
        let mut index = progress.next_index();

        while let Some(batch) = self.batch_for(progress, index) {
            bytes += batch.block().len();
            let is_message_full = !batches.is_empty() && bytes > MESSAGE_BYTES_MAX;
            if is_message_full || !self.is_in_window(progress, index) {
                break;
            }
            batches.push(batch.clone());
            index = index.next();
        }
        batches
    }

    fn batch_for<'a>(&'a self, progress: &'a Progress, index: Index) -> Option<&'a Batch> {
        self.log.batch(index).or_else(|| progress.prefetched_batch(index))
    }

    /// Whether flow control allows sending the batch at `index`.
    ///
    /// A follower receives new batches even if its disk is slow, so that its clients see a write as
    /// soon as it commits. Its unwritten bytes are still limited, because they occupy memory.
    fn is_in_window(&self, progress: &Progress, index: Index) -> bool {
        let in_flight_bytes = self.log.bytes_between(progress.received(), index);
        let in_flight_count = (index.0 - progress.received().0) as usize;
        let exceeds_window = in_flight_bytes > self.options.window_bytes
            || in_flight_count > self.options.window_count;
        let is_window_full = exceeds_window && in_flight_count > 1;

        let unwritten_bytes = self.log.bytes_between(progress.match_index(), index);
        let is_backlogged = unwritten_bytes > self.options.unwritten_bytes_max
            && progress.match_index() < index.prev();

        !is_window_full && !is_backlogged
    }

    /// Reads a follower's next batches from disk, if they are not in memory.
    fn prefetch_if_evicted(&mut self, peer_index: usize) {
        let progress = self.peers[peer_index].progress();
        let from = progress.next_index();
        if self.batch_for(progress, from).is_some() {
            return;
        }

        let peer = &mut self.peers[peer_index];
        if peer.progress_mut().begin_prefetch() {
            let request_id = u64::from(peer.id().0);
            let request = WalIn::Fetch { request_id, from, bytes: MESSAGE_BYTES_MAX };
            self.output.push(Effect::Wal(request));
        }
    }

    pub(super) fn send_append(
        &mut self,
        now: Nanos,
        peer_index: usize,
        batches: Vec<Batch>,
        needs_response: bool,
    ) {
        let Some(leader) = self.election.as_leader() else { return };
        let heartbeat_at = self.next_heartbeat_at(now, leader);
        let Some(leader) = self.election.as_leader_mut() else { return };
        let read_round = leader.send_read_round(now, self.options.timing.lease);
        let commit = self.commit();

        let peer = &self.peers[peer_index];
        let append = Append {
            epoch: self.promised(),
            read_round,
            commit,
            prev: self.position_before(peer.progress().next_index()),
            recyclable: self.recyclable(),
            min_match: self.min_match(),
            needs_response,
            next_within: self.options.timing.margin_min.map(|_| heartbeat_at.since(now)),
            leader_change: self.election.leader_change,
            batches,
        };
        self.send(peer.id(), Msg::Append(append));

        let peer = &mut self.peers[peer_index];
        peer.progress_mut().on_append_sent(commit, heartbeat_at);
        if needs_response {
            peer.on_read_round_sent(now, read_round);
        }
    }

    /// The position of the batch before `next_index`, or of the log's base if that is later.
    fn position_before(&self, next_index: Index) -> LogPosition {
        let index = next_index.prev().max(self.log.base().index);
        LogPosition {
            index,
            epoch: self.log.epoch(index).expect("a leader's log has no unknown slots"),
            chain: self.log.chain(index).expect("a leader's log has no unknown slots"),
        }
    }

    // Responses.

    pub(super) fn on_append_response(
        &mut self,
        now: Nanos,
        from: MemberId,
        epoch: Epoch,
        ack: Ack,
    ) {
        if epoch > self.promised() {
            return self.advance_epoch(now, epoch);
        }
        if !self.is_leader() {
            return;
        }
        if epoch != self.promised() {
            return; // Ignore responses from earlier epochs.
        }

        let Ack { read_round, received, durable, snapshot, has_clients } = ack;
        self.record_ack(from, durable);
        let Some(peer) = self.peers.find_mut(from.id) else { return };
        peer.on_response(now, read_round);
        peer.on_snapshot_report(snapshot);

        let last_index = self.log.last_index();
        assert!(
            durable <= last_index,
            "node {from} acknowledges batch {durable}, the log ends at {last_index}"
        );
        let progress = peer.progress_mut();
        progress.on_ack(now, received, durable);
        progress.set_has_clients(has_clients);
        if progress.update_mode(now, received, last_index, self.options.timing.election_timeout) {
            self.stats.resends += 1;
        }
    }

    /// A heartbeat response carries no log position. It counts only for the leader's quorum check
    /// and for reads.
    pub(super) fn on_heartbeat_response(
        &mut self,
        now: Nanos,
        from: NodeId,
        epoch: Epoch,
        read_round: u64,
    ) {
        if self.is_leader()
            && epoch == self.promised()
            && let Some(peer) = self.peers.find_mut(from)
        {
            peer.on_response(now, read_round);
        }
    }

    pub(super) fn on_append_rejected(
        &mut self,
        now: Nanos,
        from: NodeId,
        epoch: Epoch,
        read_round: u64,
        hint: Index,
        hint_epoch: Epoch,
    ) {
        if epoch > self.promised() {
            return self.advance_epoch(now, epoch);
        }
        if !self.is_leader() || epoch != self.promised() {
            return;
        }

        let Some(peer) = self.peers.find_mut(from) else { return };
        let common_index = self.log.find_conflict_by_epoch(hint, hint_epoch);
        peer.on_response(now, read_round);
        peer.progress_mut().retry_from(now, common_index.next());
    }
}
