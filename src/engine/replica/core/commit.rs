//! The commit index. The leader derives it from the match indexes, and followers learn it from the
//! leader.

use quorate_base::{Index, Member, Nanos};

use super::Replica;
use crate::effect::Effect;
use crate::parts::Peer;
use crate::trace::TraceEvent;

impl Replica {
    /// On the leader, commits the batches that are durable on a quorum. `finish_step` calls this
    /// method after each acknowledgement, and after each write of the leader's own disk.
    pub(super) fn try_commit(&mut self, now: Nanos) {
        let Some(leader) = self.election.as_leader() else { return };
        let start_index = leader.start_index();
        let new_commit = self.quorum_match_index();

        // A later leader may still replace a batch of an older epoch, even if a majority has it.
        // Such a batch therefore commits only together with a batch of this epoch (Raft, section
        // 5.4.2).
        if new_commit >= start_index && new_commit > self.commit() {
            assert_eq!(
                self.log.epoch(new_commit),
                Some(self.promised()),
                "batch {new_commit} is of an older epoch"
            );
            self.commit_as_leader(now, new_commit);
        }
    }

    /// The highest index that is durable on a majority of the configuration in effect there.
    /// Unless a membership change is pending, this is `quorum_index` of the newest configuration.
    fn quorum_match_index(&self) -> Index {
        // A configuration is proposed only after its predecessor is committed, so only the last two
        // configurations matter. A node that joined later does not even know the founding
        // configuration, which is in no log.
        let configs = self.log.configs();
        let configs = &configs[configs.len().saturating_sub(2)..];
        let (first_index, _) = configs[0];
        let mut reached = first_index.min(self.log.last_index()).max(self.commit());

        for (position, (index, config)) in configs.iter().enumerate() {
            let next_index = configs.get(position + 1).map(|&(next_index, _)| next_index);
            if next_index.is_some_and(|next_index| next_index <= self.commit()) {
                continue; // All batches of this configuration are already committed.
            }

            let quorum_index = config.quorum_index(|member| self.match_index(member));
            if position > 0 && quorum_index < *index {
                break;
            }
            let Some(next_index) = next_index else { return reached.max(quorum_index) };

            // Stop before the next configuration's entry, which needs a majority of both
            // configurations. A member whose disk was replaced still counts as a voter in the older
            // configuration, although it cannot respond.
            reached = reached.max(quorum_index.min(next_index.prev()));
            if quorum_index < next_index {
                break;
            }
        }
        reached
    }

    /// The highest index known to be durable on `member` in this epoch. Zero if the node now runs
    /// as a different incarnation.
    pub(super) fn match_index(&self, member: &Member) -> Index {
        match member.id == self.options.node_id {
            true if member.has_incarnation(self.incarnation()) => self.durable(),
            true => Index(0),
            false => self.peers.find_member(member).map_or(Index(0), Peer::match_index),
        }
    }

    fn commit_as_leader(&mut self, now: Nanos, commit: Index) {
        self.advance_commit(commit);
        if let Some(leader) = self.election.as_leader_mut() {
            leader.on_commit(now, commit);
        }

        if self.log.config_index() <= commit && !self.config().is_voter(self.member_id()) {
            // This node's removal is committed. Broadcast the commit index and step down.
            self.broadcast(now);
            self.become_follower(now, None);
        }
    }

    /// The index up to which batches may be applied. A single member applies a membership change
    /// only when its superblock has it. No peer could supply that batch, so no snapshot may hide
    /// it.
    pub fn applicable_index(&self) -> Index {
        for pair in self.log.configs().windows(2) {
            let [(_, before), (change_index, _)] = pair else { continue };
            let is_unsaved = *change_index > self.superblock.saved_config_index();
            if is_unsaved && before.is_sole_voter(self.member_id()) {
                return self.commit().min(change_index.prev());
            }
        }
        self.commit()
    }

    /// Raises the commit index, and tells the caller. Ignores an index that is already committed.
    pub(super) fn advance_commit(&mut self, commit: Index) {
        if self.log.commit_to(commit) {
            self.output.trace(|| TraceEvent::Committed(commit));
            self.abandon_obsolete_install();
            self.output.push(Effect::Committed(commit));
        }
    }
}
