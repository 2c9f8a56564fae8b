//! The invariants of elections: promises, votes and leadership.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, bail, ensure};
use quorate_base::{Epoch, Incarnation, Index, Member, MemberId, NodeId, Role};
use quorate_replica::{LastEntry, Replica};

use crate::cluster::Cluster;
use crate::disk::VirtualDisk;
use crate::durability::DurabilityRecord;
use crate::oracles::Oracles;

/// The record of all elections so far.
#[derive(Default)]
pub struct Elections {
    pub leaders: BTreeMap<Epoch, NodeId>,
    /// Each candidate's last log entry when it began to campaign. The entry does not change during
    /// the election.
    candidacies: BTreeMap<(Epoch, NodeId), LastEntry>,
    /// The member ids that have appeared in any configuration.
    known_members: BTreeSet<MemberId>,
    /// The nodes whose incarnation no configuration has recorded yet.
    unbound_nodes: BTreeSet<NodeId>,
}

impl Elections {
    /// Whether a configuration has named this node.
    fn may_vote(&self, replica: &Replica) -> bool {
        let node_id = replica.node_id();
        // A learner whose incarnation is not recorded yet may vote. Its vote does not count until
        // the log lists that incarnation as a voter (seed 2352).
        let is_unbound_learner = |member: &Member| {
            member.id == node_id
                && member.role == Role::Learner
                && member.incarnation == Incarnation::UNKNOWN
        };

        self.known_members.contains(&replica.member_id())
            || self.unbound_nodes.contains(&node_id)
            || replica.config().members().iter().any(is_unbound_learner)
    }
}

impl Oracles {
    /// Invariant 6: a node's promised epoch and boot count never decrease.
    pub(super) fn check_promise(
        &mut self,
        replica: &Replica,
        own_disk: &VirtualDisk,
    ) -> Result<()> {
        let node_id = replica.node_id();
        let view = self.views.entry(node_id).or_default();
        let promised = replica.promised();
        let durable_promise = own_disk.durability.promised;
        ensure!(
            promised >= durable_promise,
            "6: node {node_id} has promised {promised}, but had saved {durable_promise}"
        );

        let boot = replica.boot().0;
        if view.is_first_check && boot <= view.boot {
            bail!("6: node {node_id} started with boot count {boot} after {}", view.boot);
        }
        view.boot = boot;
        Ok(())
    }

    /// Adds the members of all configurations in the replica's log to `known_members` or
    /// `unbound_nodes`.
    pub(super) fn record_members(&mut self, replica: &Replica) {
        let view = self.views.entry(replica.node_id()).or_default();
        let config_version = Some((replica.log().config_index(), replica.log().configs().len()));
        if view.config_version == config_version {
            return;
        }
        view.config_version = config_version;

        for member in replica.log().configs().iter().flat_map(|(_, config)| config.members()) {
            if member.incarnation != Incarnation::UNKNOWN {
                self.elections.known_members.insert(member.member_id());
            } else if !self
                .elections
                .known_members
                .iter()
                .any(|member_id| member_id.id == member.id)
            {
                self.elections.unbound_nodes.insert(member.id);
            }
        }

        let known_members = &self.elections.known_members;
        self.elections
            .unbound_nodes
            .retain(|id| !known_members.iter().any(|member_id| member_id.id == *id));
    }

    /// Invariant 5: a candidate reports its last entry correctly. Invariant 6: a node votes once
    /// per epoch, and only if a configuration lists its incarnation. Invariant 4: a node never
    /// votes for a candidate whose log is behind its own durable log. A leader therefore holds
    /// every batch that a majority holds.
    pub(super) fn check_votes(&mut self, replica: &Replica, own_disk: &VirtualDisk) -> Result<()> {
        let node_id = replica.node_id();
        if let Some((epoch, first, second)) = own_disk.durability.double_vote {
            bail!("6: node {node_id} voted for {first} and for {second} in epoch {epoch}");
        }
        self.check_candidacy(replica, own_disk)?;

        let view = self.views.get_mut(&node_id).expect("checked before");
        let vote = replica.vote().map(|member_id| (replica.promised(), member_id));
        if std::mem::replace(&mut view.vote, vote) == vote || view.is_first_check {
            return Ok(());
        }
        let Some((epoch, candidate)) = vote else { return Ok(()) };

        if !self.elections.may_vote(replica) {
            bail!(
                "6: node {} votes in epoch {epoch}, and no configuration names it: an earlier disk \
                 with its id may have voted, too",
                replica.member_id()
            );
        }

        let candidacy = self.elections.candidacies.get(&(epoch, candidate.id));
        if let Some(&last_entry) =
            candidacy.filter(|last_entry| **last_entry < view.highest_durable)
        {
            let candidate = candidate.id;
            let own_entry = view.highest_durable;
            bail!(
                "4: node {node_id} votes for {candidate} in epoch {epoch}: {last_entry:?} against \
                 {own_entry:?}"
            );
        }
        Ok(())
    }

    /// Checks and records the last entry with which a node requests votes.
    fn check_candidacy(&mut self, replica: &Replica, own_disk: &VirtualDisk) -> Result<()> {
        let node_id = replica.node_id();
        let log = replica.log();
        let last_index = log.last_index();
        let actual_last_entry =
            LastEntry { epoch: log.epoch(last_index).unwrap_or_default(), index: last_index };
        if replica.is_campaigning()
            && log.first_unknown().is_none()
            && replica.last_entry() != actual_last_entry
        {
            let claimed_entry = replica.last_entry();
            bail!(
                "5: node {node_id} requests votes with {claimed_entry:?}, but its log ends with \
                 {actual_last_entry:?}"
            );
        }

        if self.views[&node_id].is_first_check {
            // Forget candidacies that were not durable before the restart. No other node has seen
            // them.
            self.elections
                .candidacies
                .retain(|(epoch, id), _| *id != node_id || *epoch <= own_disk.durability.promised);
        }
        if let Some(epoch) = replica.candidate_epoch() {
            self.elections.candidacies.entry((epoch, node_id)).or_insert(actual_last_entry);
        }
        Ok(())
    }

    /// Invariant 1: each epoch has at most one leader, and a majority of the voters have durably
    /// promised that epoch.
    pub(super) fn check_leadership(&mut self, replica: &Replica, cluster: &Cluster) -> Result<()> {
        // Include a leader that was elected and deposed in one turn, because its first batch may be
        // committed later.
        let node_id = replica.node_id();
        let epoch = replica.stats.last_led_epoch;
        if epoch == Epoch(0) {
            return Ok(());
        }
        if let Some(&other) = self.elections.leaders.get(&epoch) {
            ensure!(other == node_id, "1: nodes {other} and {node_id} both lead epoch {epoch}");
            return Ok(());
        }

        // The leader's first batch does not change the membership, so the configuration is still
        // that of the election.
        let config = replica.config();
        let has_promised = |member: &&Member| {
            let record = cluster[member.id].disk.durability.for_member(member);
            record.is_some_and(|record| record.promised >= epoch)
        };
        let promise_count = config.voters().filter(has_promised).count();
        ensure!(
            promise_count >= config.majority(),
            "1: node {node_id} leads epoch {epoch} with only {promise_count} durable promises"
        );

        self.elections.leaders.insert(epoch, node_id);
        Ok(())
    }

    /// Invariants 4 and 7: a leader counts a follower's acknowledgement only for batches of the
    /// leader's log that are on the follower's disk, and only after the follower has promised the
    /// leader's epoch. Acknowledgements from earlier epochs do not count.
    pub(super) fn check_match_indexes(
        &mut self,
        replica: &Replica,
        cluster: &Cluster,
    ) -> Result<()> {
        let node_id = replica.node_id();
        let epoch = replica.promised();
        let log = replica.log();
        for (member_id, match_index) in replica.match_indexes() {
            let view = self.views.get_mut(&node_id).expect("checked before");
            let last_seen = view.match_indexes.entry(member_id).or_default();
            if match_index == Index(0)
                || std::mem::replace(last_seen, (epoch, match_index)) == (epoch, match_index)
            {
                continue;
            }

            let peer = member_id.id;
            let record = &cluster[peer].disk.durability;
            let any_record = |predicate: &dyn Fn(&DurabilityRecord) -> bool| {
                record.any_for_incarnation(member_id.incarnation, &predicate)
            };
            if !any_record(&|record| record.promised >= epoch) {
                bail!(
                    "4: node {node_id} counts batch {match_index} of node {peer}, which has not \
                     promised {epoch}"
                );
            }

            let base = self.views.get(&peer).map_or(Index(0), |view| view.base);
            let base = base.max(self.replaced_bases.get(&peer).copied().unwrap_or_default());
            let Some(chain) = log.chain(match_index).filter(|_| match_index > base) else {
                continue;
            };
            if !any_record(&|record| record.has_batch(match_index, chain)) {
                bail!(
                    "7: node {node_id} counts batch {match_index} of node {peer}, which is not \
                     durable there"
                );
            }
        }
        Ok(())
    }

    /// Invariant 19: a node keeps reporting every batch that was once durable on its disk, unless a
    /// leader truncated the batch or the voters agreed to replace it. A damaged batch is never
    /// treated as absent, even if it was not committed.
    pub(super) fn check_last_entry(&mut self, replica: &Replica) -> Result<()> {
        let node_id = replica.node_id();
        let log = replica.log();
        let view = self.views.get_mut(&node_id).expect("checked before");
        let stats = &replica.stats;
        let log_reset_count = stats.truncations + stats.installs + stats.lost_slots_replaced;
        if log_reset_count != view.log_reset_count || replica.is_resetting_log() {
            view.log_reset_count = log_reset_count;
            view.highest_durable = LastEntry::default();
        }

        let claimed_entry = replica.last_entry();
        let highest_durable = view.highest_durable;
        if claimed_entry < highest_durable && !replica.is_resetting_log() {
            bail!(
                "19: node {node_id} reports {claimed_entry:?}, but its disk has held \
                 {highest_durable:?}"
            );
        }

        if let Some(last_epoch) = log.epoch(replica.durable()) {
            view.highest_durable =
                highest_durable.max(LastEntry { epoch: last_epoch, index: replica.durable() });
        }
        Ok(())
    }
}
