//! Two faults that replication cannot mask: a disk is restored from an old copy, or every copy of
//! one batch is damaged. The world injects these faults after the cluster has converged. The nodes
//! must detect and report the damage instead of guessing.

use std::collections::BTreeSet;

use quorate_base::ports::{BlockingDisk, File};
use quorate_base::{Index, MemberId, Nanos, NodeId, Role};
use quorate_wal::message::Base;
use quorate_wal::{self as wal, BatchHeader, flag};

use crate::disk::DiskImage;
use crate::machine::{Machine, expected_owner};
use crate::oracles::decode_root;
use crate::phases::Phase;
use crate::world::{Event, World};

/// The time within which the leader must reject a node whose disk was restored from an old copy.
const DETECTION_TIME_MAX: Nanos = Nanos(5_000_000_000);

/// The state of the unmaskable faults that are injected at the end of a run.
#[derive(Debug, Default)]
pub struct Epilogue {
    backup: Option<DiskBackup>,
    /// Whether `backup` was taken late, about halfway through the healing phase.
    has_late_backup: bool,
    /// The member whose disk was restored, and when.
    restored_member: Option<(MemberId, Nanos)>,
    /// The index of the batch of which no intact copy remains. 0 means that all snapshots are
    /// damaged instead.
    lost_index: Index,
    /// The message with which a node reported the loss.
    pub loss_report: Option<String>,
}

/// A copy of a disk, taken after the fault phase.
#[derive(Debug)]
struct DiskBackup {
    node: NodeId,
    disk_serial: u32,
    /// The node's durable index at the time of the copy.
    last_index: Index,
    image: DiskImage,
}

impl World {
    /// In a world with three voters, takes a new disk backup once the clients have been served 60
    /// times, as counted by `served_count`. `restore_and_damage_snapshots` needs a copy so recent
    /// that the other nodes' logs still reach back to it.
    pub(super) fn capture_late_image(&mut self, served_count: u64) {
        let is_enabled = self.swarm.restores_old_disk && self.swarm.voter_count == 3;
        if is_enabled && served_count >= 60 && !self.epilogue.has_late_backup {
            self.epilogue.has_late_backup = true;
            self.capture_disk_image();
        }
    }

    pub(super) fn capture_disk_image(&mut self) {
        if !self.swarm.restores_old_disk {
            return;
        }
        let running_founders = self.machines.ids_where(|machine| {
            machine.id.0 <= self.swarm.voter_count && machine.process.is_some()
        });
        if running_founders.is_empty() {
            return;
        }
        let node = *self.fault_rng.pick(&running_founders);
        let machine = &self.machines[node];
        let last_index = machine.replica().expect("the node is running").durable();
        let disk_serial = machine.disk.serial;
        let image = machine.disk.capture_image();
        self.epilogue.backup = Some(DiskBackup { node, disk_serial, last_index, image });
        // Sometimes restart the node now. The cluster then sees a higher boot count than the
        // backup's before the backup is restored.
        if self.fault_rng.chance(0.5) {
            self.kill(node, false);
            self.start_after(node, Nanos::from_millis(50));
        }
    }

    /// Called once the cluster has converged. Restores the old disk if possible, and returns
    /// whether the run must continue.
    pub(super) fn step_epilogue(&mut self) -> bool {
        if !self.pending_changes.is_empty() || self.epilogue.restored_member.is_some() {
            return true;
        }
        let Some(backup) = self.epilogue.backup.take() else { return false };
        let DiskBackup { node, last_index, .. } = backup;
        let Some(leader) = self.leader() else { return true };
        let machine = &self.machines[node];
        let Some(replica) = machine.replica() else { return false };
        let member = replica.member_id();
        let is_voter = replica.config().is_voter(member);
        // The leader must know that this node has acknowledged more batches than the backup holds,
        // and must be able to lead without this node.
        let is_outdated = machine.disk.serial == backup.disk_serial
            && last_index.0 + 2 < self.oracles.commit_index().0;
        if is_voter
            && is_outdated
            && self.epilogue.has_late_backup
            && self.restore_and_damage_snapshots(&backup)
        {
            return true;
        }
        let can_replace_disk = self.swarm.wipeable_node.is_none_or(|wipeable| wipeable == node);
        if node == leader || !is_voter || !is_outdated || !can_replace_disk {
            return false;
        }
        let acked_commit =
            self.machines[leader].replica().map(|replica| replica.acked_commit(member));
        if acked_commit.is_none_or(|index| index <= last_index) {
            self.epilogue.backup = Some(backup); // Wait until the leader knows of later batches.
            return true;
        }
        self.log(|| {
            format!("an old copy of node {node}'s disk is restored: its log ended at {last_index}")
        });
        self.kill(node, true);
        self.oracles.forget(node);
        self.end_trace_check();
        self.machines[node].disk.restore(backup.image);
        self.start_after(node, Nanos::from_millis(50));
        self.stats.disks_restored += 1;
        match self.fault_rng.chance(0.5) {
            true => self.restart_other_members(node),
            false => self.epilogue.restored_member = Some((member, self.now)),
        }
        true
    }

    /// Restarts all members except `node`, so that none of them remembers what the restored disk
    /// held before. `node` must then rejoin, catch up and serve its clients, without repeating a
    /// boot count that the cluster has already seen.
    fn restart_other_members(&mut self, node: NodeId) {
        for id in self.machines.ids_where(|machine| machine.should_run && machine.id != node) {
            self.kill(id, false);
            self.start_after(id, Nanos::from_millis(50));
        }
        self.stats.restored_disks_admitted += 1;
        self.enter_phase(Phase::Healing);
        for client in 0..self.clients.len() {
            self.schedule(Nanos::from_millis(100), Event::Client(client));
        }
    }

    /// Cuts the power of all nodes. One node restarts from `backup`, and so has a shorter log. The
    /// other nodes restart with damaged base snapshots. Together they still have all data, so the
    /// cluster must recover (invariant 32). Returns false, and does nothing, if the membership or
    /// the logs do not allow this scenario.
    fn restore_and_damage_snapshots(&mut self, backup: &DiskBackup) -> bool {
        let DiskBackup { node, last_index, .. } = *backup;
        let nodes = self.machines.members();
        let bases =
            self.machines.replicas().map(|replica| (replica.node_id(), replica.log().base().index));
        let other_bases: Vec<(NodeId, Index)> = bases.filter(|(id, _)| *id != node).collect();
        let has_same_config =
            self.machines.replicas().all(|replica| replica.log().config_index() <= last_index);
        if nodes.len() != 3
            || !has_same_config
            || other_bases.iter().any(|(_, base)| base.0 == 0 || *base > last_index)
        {
            return false;
        }
        self.log(|| {
            format!(
                "an old copy of node {node}'s disk is restored, and {other_bases:?} \
            lose their snapshots"
            )
        });
        nodes.iter().for_each(|&id| self.kill(id, true));
        self.oracles.forget(node);
        self.end_trace_check();
        self.machines[node].disk.restore(backup.image.clone());
        for (id, base) in other_bases {
            self.machines[id].disk.damage_root(File::Snapshot(base), 0, 0);
        }
        nodes.iter().for_each(|&id| self.start_after(id, Nanos::from_millis(50)));
        self.stats.states_lost += 1;
        self.enter_phase(Phase::Converging);
        true
    }

    /// Invariant 6: a leader must reject a node whose disk holds less than that node has
    /// acknowledged. The disk is then replaced.
    pub(super) fn check_restored_disk(&mut self) {
        let Some((member, since)) = self.epilogue.restored_member else { return };
        let leader_process = self.leader().and_then(|id| self.machines[id].process.as_ref());
        // If the leader has seen a higher boot count, its peer stage rejects the node before any
        // message reaches the replica.
        let boot = self.machines[member.id].replica().map(|replica| replica.boot());
        let is_older_boot = |latest| boot.is_some_and(|boot| boot < latest);
        if leader_process.is_some_and(|process| {
            process.replica().rejects_messages_from(member)
                || process.core.peers.latest_boot(member).is_some_and(is_older_boot)
        }) {
            let node = member.id;
            self.log(|| format!("node {node} is rejected, and gets a new disk"));
            self.epilogue.restored_member = None;
            self.kill(node, true);
            self.oracles.forget(node);
            self.format(node, quorate_base::Membership::default());
            self.start_after(node, Nanos::from_millis(50));
            self.pending_changes.push_back((node, Some(Role::Learner)));
            self.pending_changes.push_back((node, Some(Role::Voter)));
            self.enter_phase(Phase::Converging); // Restart the timeout for convergence.
        } else if self.now.since(since) > DETECTION_TIME_MAX {
            self.fail(format!(
                "6: node {} was restored from an old disk and is not rejected",
                member.id
            ));
        }
    }

    /// Damages either all snapshots or every copy of one batch. The batch must be durable on all
    /// disks, and no snapshot may cover it. Returns false if nothing could be damaged.
    pub(super) fn lose_all_copies(&mut self) -> bool {
        let nodes = self.machines.members();
        let params = self.swarm.params;
        let commit_index = self.oracles.commit_index();
        let mut low_index = Index(0);
        let mut high_index = commit_index;
        let mut logs = Vec::new();
        for &node in &nodes {
            let disk = &mut self.machines[node].disk;
            let Ok(recovery) = wal::examine(disk, &params, expected_owner(node)) else {
                return false;
            };
            if !recovery.report.unknown_slots.is_empty() {
                return false; // The node would have to resolve the unknown slot first.
            }
            // The batch must come after the last membership change. Otherwise the nodes would wait
            // for a former member's copy.
            let is_config_change = |header: &BatchHeader| header.flags & flag::CONFIG != 0;
            let last_config =
                recovery.log.slots().filter_map(|slot| slot.header).filter(is_config_change).last();
            let base = recovery.superblock.hard_state.base.index;
            low_index =
                low_index.max(base).max(last_config.map_or(Index(0), |header| header.index));
            // The batch must also come after the newest snapshot, which would make the batch
            // unnecessary.
            low_index = low_index.max(recovery.snapshots.last().copied().unwrap_or_default());
            high_index = high_index.min(recovery.report.watermark);
            logs.push((node, base, recovery.log));
        }
        let all_have_snapshots = logs.iter().all(|(_, base, _)| base.0 > 0);
        if all_have_snapshots && self.fault_rng.chance(0.5) {
            self.lose_all_snapshots(&nodes);
            return true;
        }
        if low_index >= high_index {
            return false;
        }
        let lost_index = Index(self.fault_rng.between(low_index.0 + 1, high_index.0));
        self.log(|| format!("every copy of batch {lost_index} is damaged"));
        for (node, _, log) in &logs {
            let Some(location) = log.location(lost_index) else { return false };
            let disk = &mut self.machines[*node].disk;
            disk.flip_bit(File::Segment(location.file), location.body_offset(), 0);
        }
        for node in nodes {
            self.start_after(node, Nanos::from_millis(10));
        }
        self.epilogue.lost_index = lost_index;
        self.stats.all_copies_lost += 1;
        true
    }

    /// Damages every snapshot, whether or not it is the base of a log.
    fn lose_all_snapshots(&mut self, nodes: &[NodeId]) {
        self.log(|| "every snapshot is damaged".into());
        for &node in nodes {
            let disk = &mut self.machines[node].disk;
            for file in disk.snapshot_files() {
                // Flip bit 1, because an earlier fault may have flipped bit 0, and a second flip
                // would repair it.
                disk.damage_root(file, 0, 1);
            }
            self.start_after(node, Nanos::from_millis(10));
        }
        self.epilogue.lost_index = Index(0);
        self.stats.all_snapshots_lost += 1;
    }

    /// Invariants 5 and 19: after every copy of a batch or snapshot is damaged, no node leads, no
    /// node drops the lost batch from its log, and some node reports the loss.
    pub(super) fn check_loss_reported(&mut self, has_timed_out: bool) {
        let lost_index = self.epilogue.lost_index;
        let lost_item =
            if lost_index.0 == 0 { "snapshot".into() } else { format!("batch {lost_index} ") };
        if let Some(message) = &self.epilogue.loss_report {
            if !(message.contains(&lost_item)
                || lost_index.0 == 0 && message.contains("checkpoint"))
            {
                let message = format!(
                    "19: every copy of {lost_item} is damaged, but the report is: {message}"
                );
                return self.fail(message);
            }
            return self.enter_phase(Phase::Finished);
        }
        let violation = self.machines.processes().find_map(|(node, process)| {
            let replica = process.replica();
            let last_index = process.replica().last_index();
            // A node that is still loading its state, or has not applied the log up to the batch,
            // has not found the damage yet.
            let is_leader = replica.is_leader()
                && !replica.is_loading_state()
                && process.core.apply.applied() >= lost_index;
            let role = if is_leader { "leads" } else { "does not lead" };
            (is_leader || last_index < lost_index)
                .then(|| format!("node {node} {role}, and its log ends at {last_index}"))
        });
        if let Some(violation) = violation {
            self.fail(format!("19: every copy of {lost_item} is damaged; {violation}"));
        } else if has_timed_out {
            self.fail(format!("19: every copy of {lost_item} is damaged, and no node reports it"));
        }
    }

    /// Ends the run if there is no leader and committed data is missing from all disks. For
    /// example, one disk has lost a batch, another has lost the snapshot that covers it, and the
    /// third never had either. The run passes only if a node reports the election deadlock.
    pub(super) fn end_if_unrecoverable(&mut self) -> bool {
        // If only some leaves are lost, a node can lead, and the cluster waits for `quorate lost`.
        let reports_lost_keys = self
            .machines
            .processes()
            .any(|(_, process)| process.core.order.volume().checkpoints.lost_ranges.read() > 0);
        if self.leader().is_some() && !reports_lost_keys || self.is_recoverable() {
            return false;
        }
        if reports_lost_keys
            || self.machines.replicas().any(|replica| replica.election_deadlock().is_some())
        {
            self.stats.election_deadlocks += 1;
            self.enter_phase(Phase::Finished);
        } else {
            let message = self.busy_reason();
            self.fail(format!(
                "19: committed data is lost and no node can lead, but none reports it: {message}"
            ));
        }
        true
    }

    /// Whether the disks together hold all committed batches after the newest intact snapshot, or
    /// from index 1 on if there is no such snapshot.
    fn is_recoverable(&mut self) -> bool {
        let params = self.swarm.params;
        let mut newest_snapshot = Index(0);
        let mut intact_indexes = BTreeSet::new();
        for machine in &mut self.machines.0 {
            let Ok(recovery) = wal::examine(&mut machine.disk, &params, expected_owner(machine.id))
            else {
                continue;
            };
            // Batches up to the base are no longer part of the log.
            let base = recovery.superblock.hard_state.base.index;
            let present_slots =
                recovery.log.slots().filter(|slot| slot.is_present() && slot.index > base);
            intact_indexes.extend(present_slots.map(|slot| slot.index));
            let files: Vec<File> = machine.disk.contents().keys().copied().collect();
            for file in files {
                let Some(index) = file.snapshot_index() else { continue };
                let disk = &mut machine.disk;
                let is_intact = decode_root(&disk.contents()[&file]).is_some_and(|root| {
                    let base = Base { index, ..Base::default() };
                    quorate_checkpoint::load(base, &root, |file, offset, buf| {
                        BlockingDisk::read(disk, file, offset, buf)
                    })
                    .is_ok()
                });
                newest_snapshot =
                    newest_snapshot.max(if is_intact { index } else { newest_snapshot });
            }
        }
        (newest_snapshot.0 + 1..=self.oracles.commit_index().0)
            .all(|index| intact_indexes.contains(&Index(index)))
    }

    /// Whether this node lacks an uncommitted batch that no node can recover. This happens when the
    /// only complete copy is damaged, and any other copies were torn by a power loss.
    pub(super) fn has_unrecoverable_batch(&self, node: NodeId) -> bool {
        let Some(replica) = self.machines[node].replica() else { return false };
        let Some(lost_index) = replica.log().first_unknown() else { return false };
        // A truncated batch from an older epoch cannot replace the lost batch.
        let epoch = replica.log().header(lost_index).map(|header| header.epoch);
        let has_batch = |machine: &Machine| match &machine.process {
            None => machine.disk.has_batch(lost_index, epoch),
            // On a running node, look only at the batch's location in the log, so that leftovers in
            // a reused segment do not count.
            Some(process) => process.core.wal.log().location(lost_index).is_some_and(|location| {
                machine.disk.has_batch_at(
                    File::Segment(location.file),
                    location.page as usize,
                    lost_index,
                    epoch,
                )
            }),
        };
        lost_index > self.oracles.commit_index() && !self.machines.iter().any(has_batch)
    }
}
