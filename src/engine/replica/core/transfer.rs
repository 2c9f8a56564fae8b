//! Leadership transfer (Raft dissertation, section 3.10). The leader stops taking proposals, waits
//! until the transferee has the whole log, and then tells it to campaign.

use quorate_base::{Index, Nanos, NodeId};

use super::Replica;
use crate::effect::Effect;
use crate::error::ProposeError;
use crate::leader_change::ChangeReason;
use crate::msg::Msg;
use crate::parts::{LeaderState, Peer};

/// A leader without a snapshot steps down after this many election timeouts.
const STATELESS_LEADER_TIMEOUTS: u64 = 16;

impl Replica {
    /// Transfers leadership to `transferee` once that node has the whole log. The leader rejects
    /// proposals during the transfer.
    pub fn transfer_leadership(
        &mut self,
        now: Nanos,
        transferee: NodeId,
        reason: ChangeReason,
    ) -> Result<(), ProposeError> {
        let is_ready = self.voter_peers().any(|peer| peer.id() == transferee && peer.can_lead());
        let deadline = now.plus(self.options.timing.election_timeout);
        let leader = self.election.as_leader_mut().ok_or(ProposeError::NotLeader)?;
        if !is_ready {
            return Err(ProposeError::MemberNotReady);
        }

        leader.begin_transfer(transferee, reason, deadline);
        self.finish_step(now);
        Ok(())
    }

    /// Sends `TimeoutNow` once the transferee has the whole log, at most once for each transfer.
    pub(super) fn maybe_send_timeout_now(&mut self, now: Nanos) {
        let Some(leader) = self.election.as_leader_mut() else { return };
        let Some((transferee, reason)) = leader.transferee() else { return };
        let Some(peer) = self.peers.find(transferee) else { return };

        if peer.is_connected() && peer.match_index() == self.log.last_index() {
            leader.on_timeout_now_sent(now.plus(self.options.timing.election_timeout));
            self.send(transferee, Msg::TimeoutNow { epoch: self.promised(), reason });
        }
    }

    /// Whether a leadership transfer has sent `TimeoutNow` and is still pending.
    pub fn has_sent_timeout_now(&self) -> bool {
        self.election.as_leader().is_some_and(LeaderState::has_sent_timeout_now)
    }

    // Choosing the transferee.

    /// The best target for a leadership transfer. Voters that still respond are preferred, then
    /// those with free disk space, and among them the one with the highest match index.
    pub fn best_transferee(&self) -> Option<NodeId> {
        self.pick_transferee(|_| true).map(Peer::id)
    }

    /// Like `best_transferee`, but considers only voters that have reported in this epoch that
    /// their disk can hold a state of size `bytes`.
    pub fn transferee_with_capacity(&self, bytes: u64) -> Option<NodeId> {
        let has_room =
            |peer: &Peer| peer.match_index() > Index(0) && peer.capacity() >= bytes.max(1);
        self.pick_transferee(has_room).map(Peer::id)
    }

    /// Whether a voter could take over at once.
    pub fn is_ready_to_lead(&self, id: NodeId) -> bool {
        let is_ready = |peer: &Peer| peer.id() == id && peer.can_lead() && peer.capacity() > 0;
        self.voter_peers().any(is_ready) && self.is_caught_up(id)
    }

    fn pick_transferee(&self, is_suitable: impl Fn(&Peer) -> bool) -> Option<&Peer> {
        let last_response_at = self.voter_peers().map(Peer::last_contact).max()?;
        let timeout = Nanos(2 * self.options.timing.heartbeat.0);
        let responds = |peer: &Peer| peer.is_active(last_response_at, timeout);

        self.voter_peers()
            .filter(|peer| peer.can_lead() && is_suitable(peer))
            .max_by_key(|peer| (responds(peer), peer.capacity() > 0, peer.match_index(), peer.id()))
    }

    fn voter_peers(&self) -> impl Iterator<Item = &Peer> {
        self.config().voters().filter_map(|voter| self.peers.find_member(voter))
    }

    // Transfers that the leader starts by itself.

    /// Transfers leadership if the local disk stalls, or keeps lagging, for longer than an election
    /// timeout.
    pub(super) fn transfer_if_disk_stalls(&mut self, now: Nanos) {
        let timeout = self.options.timing.election_timeout;
        let durable = self.durable();
        let is_lagging = self.unwritten_bytes() > self.options.unwritten_bytes_max / 2;
        let Some(leader) = self.election.as_leader_mut() else { return };
        let waited = leader.track_disk(now, durable, self.log.last_index(), is_lagging);
        if waited <= timeout || leader.is_transferring() {
            return;
        }

        // Transfer only to a node whose disk is ahead. If all disks are slow, a transfer does not
        // help.
        let best_peer = self.pick_transferee(|_| true).filter(|peer| peer.match_index() > durable);
        let Some(transferee) = best_peer.map(Peer::id) else { return };
        self.output.push(Effect::Log(format!(
            "batch {} has waited {} ms for this disk, the election timeout is {} ms; transferring \
             leadership to node {transferee}. Check the device under the data directory",
            durable.next(),
            waited.as_millis(),
            timeout.as_millis()
        )));
        let _ = self.transfer_leadership(now, transferee, ChangeReason::SlowDisk);
    }

    /// On a leader that has lost its snapshot, transfers leadership to another voter once that
    /// voter has the whole log. Returns false if the transfer has not succeeded within
    /// `STATELESS_LEADER_TIMEOUTS` of this leader's election.
    pub(super) fn transfer_to_stateful_node(&mut self, now: Nanos) -> bool {
        let Some(leader) = self.election.as_leader() else { return true };
        let time_limit = self.options.timing.election_timeouts(STATELESS_LEADER_TIMEOUTS);
        if now.since(leader.elected_at()) > time_limit {
            self.election.data_loss_mut().allow_stateless_leader(false);
            return false;
        }

        if !leader.is_transferring()
            && let Some(peer) = self.pick_transferee(|_| true)
            && peer.match_index() == self.log.last_index()
        {
            let transferee = peer.id();
            self.output.push(Effect::Log(format!(
                "the checkpoint at the start of this log is damaged; transferring leadership to \
                 node {transferee}, which has both the state and the log"
            )));
            let _ = self.transfer_leadership(now, transferee, ChangeReason::DamagedCheckpoint);
        }
        true
    }
}
