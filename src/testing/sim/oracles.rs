//! Invariants that are checked after every turn by inspecting the nodes and their disks.
//! `README.md` lists the invariants by number, and the planted bug that each check detects.

mod checkpoints;
mod elections;
mod snapshots;

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, anyhow, bail, ensure};
pub use checkpoints::decode_root;
use elections::Elections;
use quorate_base::ports::File;
use quorate_base::{Chain, Epoch, Index, Member, MemberId, Membership, Nanos, NodeId};
use quorate_replica::{LastEntry, Replica};
use quorate_wal::{Batch, BatchHeader, Log};
use snapshots::SnapshotRecord;

use crate::cluster::Cluster;
use crate::disk::VirtualDisk;
use crate::host::Host;

/// The lowest of the very high epochs that outsiders send. Real elections never reach it, so a node
/// that promises such an epoch has accepted an outsider's message.
pub const FORGED_EPOCH_MIN: u64 = 1 << 31;

/// The oracles' record of one node, kept across restarts.
#[derive(Clone, Debug, Default)]
struct NodeView {
    /// The node's commit index, durable index, last index and base at the last check.
    commit_index: Index,
    durable_index: Index,
    last_index: Index,
    base: Index,
    /// The node has durably held all committed batches up to this index, and must never lose them.
    retained_commit: Index,
    boot: u64,
    /// Whether the current process has not been checked yet.
    is_first_check: bool,
    snapshots: SnapshotRecord,
    /// The index of the newest checkpoint that `check_checkpoints` has examined.
    checkpoint_index: Index,
    /// The furthest durable log position since the last truncation.
    highest_durable: LastEntry,
    /// The total number of truncations, snapshot installations and replaced slots at the last
    /// check.
    log_reset_count: u64,
    vote: Option<(Epoch, MemberId)>,
    /// On a leader, the epoch and match index of each other member at the last check.
    match_indexes: BTreeMap<MemberId, (Epoch, Index)>,
    /// Damaged slots, each with the disk's fault count when the damage was first seen.
    damaged_slots: BTreeMap<Index, u64>,
    /// The index of the newest configuration and the number of configurations at the last check.
    config_version: Option<(Index, usize)>,
}

#[derive(Default)]
pub struct Oracles {
    /// The chain and epoch of each committed batch, from index 1 on.
    committed_batches: Vec<(Chain, Epoch)>,
    elections: Elections,
    /// The batches that were appended by the leader of the batch's epoch.
    proposed_batches: BTreeSet<(Index, Chain)>,
    views: BTreeMap<NodeId, NodeView>,
    /// For each node whose disk was replaced, the last base of the old disk's log. Delayed messages
    /// may still refer to that base.
    replaced_bases: BTreeMap<NodeId, Index>,
    /// The index of the newest snapshot that each node has had. The snapshot still counts after the
    /// disk is replaced.
    newest_snapshots: BTreeMap<NodeId, Index>,
    /// Configurations that some leader has used for quorums, by log index.
    configs: BTreeMap<Index, Membership>,
    /// For each node, a read-only view of its table of registers, and the number of checkpoints
    /// since the view was taken. The view is taken while some of the table's pages are evicted from
    /// memory.
    read_views: BTreeMap<NodeId, Option<(quorate_tables::Table, u8)>>,
    /// The first state digest that was seen at each index, and the node that reported it.
    digests: BTreeMap<Index, (NodeId, u128)>,
}

impl Oracles {
    pub fn commit_index(&self) -> Index {
        Index(self.committed_batches.len() as u64)
    }

    /// The number of epochs that have had a leader.
    pub fn leader_count(&self) -> usize {
        self.elections.leaders.len()
    }

    pub fn epoch(&self, index: Index) -> Option<Epoch> {
        self.committed_batches.get((index.0 as usize).checked_sub(1)?).map(|(_, epoch)| *epoch)
    }

    pub fn chain(&self, index: Index) -> Option<Chain> {
        self.committed_batches.get((index.0 as usize).checked_sub(1)?).map(|(chain, _)| *chain)
    }

    /// Forgets a node whose disk the world replaces. The resulting data loss is not the node's
    /// fault.
    pub fn forget(&mut self, node: NodeId) {
        if let Some(view) = self.views.remove(&node) {
            self.replaced_bases.insert(node, view.base);
        }
    }

    /// Resets the record of a node's volatile state when its process starts.
    pub fn on_restart(&mut self, node: NodeId) {
        self.read_views.remove(&node);
        let view = self.views.entry(node).or_default();
        *view = NodeView {
            retained_commit: view.retained_commit,
            boot: view.boot,
            base: view.base,
            highest_durable: view.highest_durable,
            snapshots: view.snapshots.after_restart(),
            is_first_check: true,
            ..NodeView::default()
        };
    }

    /// Checks a node after its turn.
    pub fn check_turn(&mut self, cluster: &Cluster, node: NodeId, now: Nanos) -> Result<()> {
        let Host { process: Some(process), disk, .. } = &cluster[node] else { return Ok(()) };
        let replica = process.replica();
        self.check_replica(replica, cluster)?;
        self.check_repairs(replica, process.core.wal.log(), disk)?;
        self.check_checkpoints(&process.core, disk)?;
        replica.check_invariants().map_err(|error| anyhow!("A: node {node}: {error}"))?;

        if let Some(conflict) = disk.write_conflict() {
            bail!("7: node {node} writes to {conflict} while an earlier write to it is in flight");
        }
        if let Some(old_leader) = find_stale_leaseholder(cluster, replica, now) {
            bail!("9: node {node} leads, but node {old_leader} still has a valid lease");
        }

        let epoch = replica.promised();
        ensure!(
            epoch.0 < FORGED_EPOCH_MIN,
            "6: node {node} has promised epoch {epoch}, which came from a non-member"
        );
        Ok(())
    }

    fn check_replica(&mut self, replica: &Replica, cluster: &Cluster) -> Result<()> {
        let node_id = replica.node_id();
        let own_disk = &cluster[node_id].disk;

        self.check_promise(replica, own_disk)?;
        self.record_members(replica);
        self.check_votes(replica, own_disk)?;
        self.check_leadership(replica, cluster)?;
        self.check_last_entry(replica)?;
        self.check_match_indexes(replica, cluster)?;
        self.check_durability(replica, own_disk)?;
        self.check_commit(replica, cluster)?;
        self.check_config(replica)?;
        self.check_committed_retained(replica)?;
        self.check_base(replica, cluster)?;

        self.views.get_mut(&node_id).expect("checked above").is_first_check = false;
        Ok(())
    }

    /// Invariants 7 and 16: the disk has completed the body and frame of every batch that the node
    /// considers durable. Also records the leaders' proposals for invariant 3.
    fn check_durability(&mut self, replica: &Replica, own_disk: &VirtualDisk) -> Result<()> {
        let node_id = replica.node_id();
        let log = replica.log();
        let view = self.views.entry(node_id).or_default();

        let checked_index = view.durable_index.min(replica.durable()).max(log.base().index);
        for index in (checked_index.0 + 1..=replica.durable().0).map(Index) {
            let Some(chain) = log.chain(index) else {
                bail!("7: node {node_id} reports the unknown batch {index} as durable");
            };
            if let Some(part) = own_disk.durability.missing_part(index, chain) {
                bail!(
                    "16: node {node_id} reports batch {index} as durable before its {part} is \
                     written"
                );
            }
        }
        view.durable_index = replica.durable();

        // Include batches that a leader appended in the turn in which it stepped down.
        let checked_index = view.last_index.min(log.last_index()).max(log.base().index);
        for index in (checked_index.0 + 1..=log.last_index().0).map(Index) {
            if let (Some(header), Some(prev_chain)) = (log.header(index), log.chain(index.prev()))
                && header.prev != prev_chain
            {
                bail!("2: node {node_id} has a batch {index} that does not continue its log");
            }
            if let (Some(epoch), Some(chain)) = (log.epoch(index), log.chain(index))
                && self.elections.leaders.get(&epoch) == Some(&node_id)
            {
                self.proposed_batches.insert((index, chain));
            }
        }
        view.last_index = log.last_index();
        Ok(())
    }

    /// Invariant 2: all nodes commit the same batches. Invariants 4, 8 and 16: a committed batch is
    /// durable on a majority of the configuration in force at its index.
    fn check_commit(&mut self, replica: &Replica, cluster: &Cluster) -> Result<()> {
        let node_id = replica.node_id();
        let log = replica.log();
        let prev_commit = self.views[&node_id].commit_index;
        if replica.is_leader() && replica.commit() > prev_commit {
            let epoch = replica.promised();
            let commit_index = replica.commit();
            // As in Raft (section 5.4.2), a leader may advance the commit index only to a batch of
            // its own epoch.
            if commit_index > log.base().index && log.epoch(commit_index) != Some(epoch) {
                bail!(
                    "4: node {node_id} leads epoch {epoch} and commits batch {commit_index} of an \
                     older epoch"
                );
            }
        }

        let checked_index = prev_commit.max(log.base().index);
        for index in (checked_index.0 + 1..=replica.commit().0).map(Index) {
            self.check_committed_batch(replica, cluster, index)?;
        }

        if log.base().index.0 > 0
            && let Some(chain) = self.chain(log.base().index)
            && chain != log.base().chain
        {
            bail!(
                "20: node {node_id} has a base at {} that belongs to another log",
                log.base().index
            );
        }

        let view = self.views.get_mut(&node_id).expect("checked above");
        view.commit_index = view.commit_index.max(replica.commit());
        Ok(())
    }

    /// Checks one batch that a node has committed. Records it if no node has committed it before.
    fn check_committed_batch(
        &mut self,
        replica: &Replica,
        cluster: &Cluster,
        index: Index,
    ) -> Result<()> {
        let node_id = replica.node_id();
        let log = replica.log();
        let (Some(chain), Some(epoch)) = (log.chain(index), log.epoch(index)) else {
            bail!("2: node {node_id} commits the unknown batch {index}");
        };

        if let Some(&(committed_chain, committed_epoch)) =
            self.committed_batches.get(index.0 as usize - 1)
        {
            if committed_chain != chain {
                bail!(
                    "2: at {index} node {node_id} commits a batch of epoch {epoch}, \
                     but one of epoch {committed_epoch} is committed"
                );
            }
            return Ok(());
        }

        if self.commit_index().next() != index {
            bail!(
                "2: node {node_id} commits {index}, but no node has committed {}",
                self.commit_index().next()
            );
        }
        if !self.proposed_batches.contains(&(index, chain)) {
            bail!(
                "3: at {index} node {node_id} commits a batch that no leader of epoch {epoch} \
                 proposed"
            );
        }
        self.check_quorum(replica, cluster, index, chain, epoch)?;

        self.committed_batches.push((chain, epoch));
        self.proposed_batches = self.proposed_batches.split_off(&(index, Chain(0)));
        Ok(())
    }

    /// Checks that a newly committed batch is durable on a majority.
    fn check_quorum(
        &self,
        replica: &Replica,
        cluster: &Cluster,
        index: Index,
        chain: Chain,
        epoch: Epoch,
    ) -> Result<()> {
        let node_id = replica.node_id();
        let log = replica.log();
        let (_, config) = log.config_for(index);
        let has_batch = |member: &&Member| {
            let record = cluster[member.id].disk.durability.for_member(member);
            record.is_some_and(|record| record.has_batch(index, chain))
                || self.views.get(&member.id).is_some_and(|view| view.base >= index)
        };
        let copy_count = config.voters().filter(has_batch).count();

        // A majority of a later configuration may have committed the batch.
        let mut later_configs = log
            .configs()
            .iter()
            .filter(|(log_index, _)| *log_index > index && *log_index <= replica.commit());
        let has_later_quorum = later_configs
            .any(|(_, config)| config.voters().filter(has_batch).count() >= config.majority());
        if copy_count < config.majority() && !has_later_quorum {
            let voter_count = config.voters().count();
            bail!(
                "8: node {node_id} commits {index} of epoch {epoch}; {copy_count} of \
                 {voter_count} voters have it on disk"
            );
        }
        Ok(())
    }

    /// Invariant 8: truncating a batch also removes its configuration, and a leader has at most one
    /// pending membership change.
    fn check_config(&mut self, replica: &Replica) -> Result<()> {
        let node_id = replica.node_id();
        let log = replica.log();
        let config_index = log.config_index();
        let last_index = log.last_index();
        // A committed configuration from a snapshot or superblock may be ahead of the log.
        if config_index > last_index && config_index > self.commit_index() {
            bail!(
                "8: node {node_id} uses the configuration at {config_index}, but its log ends at \
                 {last_index}"
            );
        }

        if replica.is_leader()
            && self
                .configs
                .last_key_value()
                .is_none_or(|(recorded_index, _)| *recorded_index != config_index)
        {
            self.configs.insert(config_index, log.config().clone());
        }

        let pending_count = log
            .configs()
            .iter()
            .filter(|(config_index, _)| *config_index > replica.commit())
            .count();
        if replica.is_leader()
            && log.epoch(config_index) == Some(replica.promised())
            && pending_count > 1
        {
            bail!("8: node {node_id} leads with {pending_count} uncommitted membership changes");
        }
        Ok(())
    }

    /// Invariants 5, 17 and 19: a node keeps each committed batch that it has stored, or knows that
    /// the batch is damaged.
    fn check_committed_retained(&mut self, replica: &Replica) -> Result<()> {
        let node_id = replica.node_id();
        let log = replica.log();
        let view = self.views.get_mut(&node_id).expect("checked above");
        let retained_index = view.retained_commit;
        let last_index = log.last_index();
        ensure!(
            last_index >= retained_index,
            "5: node {node_id} held the committed batch {retained_index}, but its log now ends at \
             {last_index}"
        );

        if let Some(chain) = log.chain(view.retained_commit)
            && view.retained_commit > log.base().index
            && self.committed_batches[view.retained_commit.0 as usize - 1].0 != chain
        {
            bail!("5: node {node_id} replaced the committed batch {}", view.retained_commit);
        }

        // A base replaces the batches below it only after the superblock records that base (seed
        // 333 of `--native`).
        view.retained_commit = view
            .retained_commit
            .max(replica.durable_base().min(Index(self.committed_batches.len() as u64)));
        while let Some(&(chain, _)) = self.committed_batches.get(view.retained_commit.0 as usize)
            && view.retained_commit < replica.durable()
            && log.chain(view.retained_commit.next()) == Some(chain)
        {
            view.retained_commit = view.retained_commit.next();
        }
        Ok(())
    }

    /// Invariant 20: the log is discarded only below a snapshot that a majority of the disks have.
    fn check_base(&mut self, replica: &Replica, cluster: &Cluster) -> Result<()> {
        let node_id = replica.node_id();
        let host = &cluster[node_id];

        // Snapshot files sort last, so search the files in reverse order.
        let files = host.disk.contents().keys().rev();
        if let Some(newest) = files.map_while(|file| file.snapshot_index()).max() {
            let recorded_index = self.newest_snapshots.entry(node_id).or_default();
            *recorded_index = newest.max(*recorded_index);
        }

        let view = self.views.get_mut(&node_id).expect("checked above");
        view.snapshots.check(replica, host, view.is_first_check)?;

        let base = replica.log().base().index;
        if base <= view.base {
            return Ok(());
        }
        view.base = base;
        self.check_new_base(replica, base)
    }

    fn check_new_base(&self, replica: &Replica, base: Index) -> Result<()> {
        let node_id = replica.node_id();
        if base > replica.commit() || base > self.commit_index() {
            bail!("20: node {node_id} has its base at {base}, which is not committed");
        }

        let has_snapshot = |member: &&Member| {
            self.newest_snapshots.get(&member.id).is_some_and(|newest_index| *newest_index >= base)
        };
        // The leader may have used a configuration that this node has not received yet.
        let local_configs = replica.log().configs().iter().map(|(_, config)| config);
        let config_index = replica.log().config_for(base).0;
        let mut configs =
            local_configs.chain(self.configs.range(config_index..).map(|(_, config)| config));
        let has_quorum =
            |config: &Membership| config.voters().filter(has_snapshot).count() >= config.majority();

        // A node may discard a damaged log that its own snapshot covers, because such a log is
        // useless and prevents the node from leading.
        let was_damaged = self.views[&node_id].damaged_slots.range(..=base).next().is_some();
        // Check only voters. A learner or a new node may not know the other members yet, and relies
        // on the leader.
        if replica.config().is_voter(replica.member_id())
            && !was_damaged
            && !configs.any(has_quorum)
        {
            let snapshots = &self.newest_snapshots;
            bail!(
                "20: node {node_id} discards the log up to {base}, but no majority has a snapshot: \
                 {snapshots:?}"
            );
        }
        Ok(())
    }

    /// Invariant 19: every batch that recovery reports as present is intact on disk. Batches up to
    /// `watermark`, the index that the disk had recorded as durable, are exempt. Recovery trusts
    /// their frames, and the node detects damage only when it reads them.
    pub fn check_recovery(
        &self,
        node: NodeId,
        log: &Log,
        watermark: Index,
        disk: &VirtualDisk,
    ) -> Result<()> {
        for slot in log.slots().filter(|slot| slot.is_present() && slot.index > watermark) {
            if slot.header.is_some_and(|header| is_corrupt(disk, log, slot.index, &header)) {
                bail!(
                    "19: node {node} reports batch {} as present, but it is not intact on disk",
                    slot.index
                );
            }
        }
        Ok(())
    }

    /// Invariant 18: a batch that the node considers repaired is intact on disk, unless the disk
    /// has had another fault since.
    fn check_repairs(&mut self, replica: &Replica, log: &Log, disk: &VirtualDisk) -> Result<()> {
        let node_id = replica.node_id();
        let fault_count = disk.fault_stats.total();
        let view = self.views.entry(node_id).or_default();

        let is_missing =
            |index: Index| replica.log().is_unknown(index) || replica.log().is_repairing(index);
        let repaired_slots: Vec<_> =
            view.damaged_slots.extract_if(.., |index, _| !is_missing(*index)).collect();
        for index in replica.log().all_missing() {
            view.damaged_slots.entry(index).or_insert(fault_count);
        }

        for (index, faults_before) in repaired_slots {
            let header = replica.log().header(index).filter(|_| faults_before == fault_count);
            if header.is_some_and(|header| is_corrupt(disk, log, index, header)) {
                bail!(
                    "18: node {node_id} reports batch {index} as repaired, but it is not intact on \
                     disk"
                );
            }
        }
        Ok(())
    }

    /// Invariant 10: all nodes have the same state at the same index.
    pub fn check_digest(&mut self, node: NodeId, index: Index, digest: u128) -> Result<()> {
        let (other_node, first_digest) = *self.digests.entry(index).or_insert((node, digest));
        ensure!(
            digest == first_digest,
            "10: at {index} the states of nodes {other_node} and {node} differ"
        );
        Ok(())
    }
}

/// Whether the disk holds anything other than the intact batch with `header` at the location that
/// `log` gives for `index`. False if `log` has no such location.
fn is_corrupt(disk: &VirtualDisk, log: &Log, index: Index, header: &BatchHeader) -> bool {
    let Some(location) = log.location(index) else { return false };
    let image = disk.contents().get(&File::Segment(location.file));
    let start = location.body_offset() as usize;
    let stored_bytes = image.and_then(|image| image.get(start..start + header.length as usize));
    stored_bytes.and_then(|bytes| Batch::verify(bytes).ok()).as_ref() != Some(header)
}

/// Finds an old leader whose lease is still valid although `leader` has committed in a later epoch.
fn find_stale_leaseholder(cluster: &Cluster, leader: &Replica, now: Nanos) -> Option<NodeId> {
    let epoch = leader.leader_epoch()?;
    let has_stale_lease = |host: &&Host| {
        let now = host.clock.local(now);
        host.replica().is_some_and(|other| other.promised() < epoch && other.has_lease(now))
    };
    cluster.iter().find(has_stale_lease).map(|host| host.id)
}
