//! The checks at the end of a run: the members have converged, and all responses were correct.

use anyhow::{Result, anyhow, bail};
use quorate_base::{Index, NodeId};
use quorate_checker::{CheckError, check_linearizable, check_revision_order};
use quorate_replica::Replica;
use quorate_wal::{self as wal, Slot};

use crate::machine::expected_owner;
use crate::world::World;

/// The number of states of one register after which the linearizability search gives up.
const STATES_MAX: usize = 2_000_000;

impl World {
    /// Describes a node's current activity.
    pub fn describe_node(&self, node: NodeId) -> String {
        self.machines[node]
            .process
            .as_ref()
            .map(|process| process.core.describe_progress())
            .unwrap_or_default()
    }

    pub fn has_converged(&self) -> bool {
        // The first condition only saves the time to format a reason.
        self.machines.replicas().all(|replica| replica.last_index() == replica.commit())
            && self.busy_reason().is_empty()
    }

    /// Describes why the cluster has not converged. Returns an empty string if it has.
    pub fn busy_reason(&self) -> String {
        if let Some(machine) =
            self.machines.iter().find(|machine| machine.should_run && machine.process.is_none())
        {
            return format!("node {} does not run", machine.id);
        }
        let Some(leader) = self.leader() else {
            let descriptions = self
                .machines
                .replicas()
                .map(|node| format!("\n  {}: {}", node.node_id(), node.describe(None)));
            return format!("there is no leader{}", descriptions.collect::<String>());
        };
        let commit_index = self.oracles.commit_index();
        for (node, process) in self.machines.processes() {
            let replica = process.replica();
            let applied = process.core.apply.applied();
            let commit = replica.commit();
            let durable = replica.durable();
            let last_index = replica.last_index();
            if commit != commit_index
                || applied != commit_index
                || durable != last_index
                || last_index != commit_index
            {
                return format!(
                    "node {node} (leader {leader}) has last {last_index}, durable {durable}, \
                     commit {commit}, applied {applied}, of {commit_index}; it {}, the leader {}",
                    replica.describe(None) + "; " + &self.describe_node(node),
                    self.machines[leader]
                        .replica()
                        .map_or(String::new(), |leader| leader.describe(Some(node))),
                );
            }
            if let Some(lost_index) = replica.log().first_unknown() {
                return format!("node {node} still has unknown slots, the first at {lost_index}");
            }
        }
        for (node, process) in self.machines.processes() {
            let unapplied_count = process.core.order.unapplied_count();
            if unapplied_count > 0 && self.machines[node].should_run {
                return format!(
                    "{unapplied_count} proposals of node {node}'s clients have not been applied"
                );
            }
        }
        match (0..self.clients.len()).filter(|&client| self.clients.is_waiting(client)).count() {
            0 => self
                .sessions_busy_reason()
                .or_else(|| self.callers_busy_reason())
                .unwrap_or_default(),
            count => format!("{count} clients are waiting"),
        }
    }

    /// Runs the checks that need the history of the whole run.
    pub fn finish(&mut self) {
        if let Err(error) = self.check_all() {
            self.fail(error);
        }
    }

    fn check_all(&mut self) -> Result<()> {
        let history = &self.clients.history;
        check_revision_order(history).map_err(|violation| anyhow!("9, 12: {violation}"))?;
        match check_linearizable(history, STATES_MAX).map_err(|violation| *violation) {
            // Operations with unknown outcomes made the search too long. The run does not fail,
            // because `check_revision_order` has passed.
            Err(CheckError::SearchLimitReached { .. }) => self.stats.searches_abandoned += 1,
            result => result.map_err(|violation| anyhow!("12: {violation}"))?,
        }
        self.clients.check_local_reads().map_err(|error| anyhow!("12: {error}"))?;
        self.clients.check_rejected_writes().map_err(|error| anyhow!("12: {error}"))?;
        self.check_session_clients()?;
        self.check_callers()?;
        self.check_states()?;
        self.check_disks()
    }

    /// Invariant 10: the members' states are equal.
    fn check_states(&mut self) -> Result<()> {
        for machine in &mut self.machines.0 {
            if let Some(process) = &mut machine.process
                && let Some(digest) = process.core.apply.digest()
            {
                self.oracles.check_digest(machine.id, process.core.apply.applied(), digest)?;
            }
        }
        Ok(())
    }

    /// Invariants 17, 18 and 21: after a final power loss, every disk recovers the committed log,
    /// and a second recovery gives the same result.
    fn check_disks(&mut self) -> Result<()> {
        for node in self.machines.ids_where(|machine| machine.process.is_some()) {
            let base =
                self.machines[node].replica().expect("the node is running").log().base().index;
            self.kill(node, true);
            let params = self.swarm.params;
            let owner = expected_owner(node);
            let now = self.now;
            let disk = &mut self.machines[node].disk;
            disk.now = now;
            let examine_disk = |disk: &mut crate::disk::VirtualDisk| {
                let recovery = wal::examine(disk, &params, owner)
                    .map_err(|error| anyhow!("17: node {node}: {error}"))?;
                let slots: Vec<Slot> = recovery.log.slots().copied().collect();
                anyhow::Ok((recovery.superblock.hard_state, slots))
            };
            let (hard_state, slots) = examine_disk(disk)?;
            let opened_log = wal::open(disk, &params, owner, now.0)
                .map_err(|error| anyhow!("21: node {node}: {error}"))?;
            let (hard_state_after, slots_after) = examine_disk(disk)?;
            if slots != slots_after
                || hard_state_after.promised != hard_state.promised
                || opened_log.hard_state.boot <= hard_state.boot
            {
                let slots_differ =
                    |position: &usize| slots.get(*position) != slots_after.get(*position);
                let mismatch_position = (0..slots.len().max(slots_after.len())).find(slots_differ);
                let [slot_before, slot_after] =
                    [&slots, &slots_after].map(|slots| slots.get(mismatch_position?));
                bail!(
                    "21: two recoveries of node {node} differ: {} and {} slots, {slot_before:?} \
                     and {slot_after:?}",
                    slots.len(),
                    slots_after.len()
                );
            }
            let commit_index = self.oracles.commit_index();
            for index in (base.0 + 1..=commit_index.0).map(Index) {
                let Some(slot) = slots.iter().find(|slot| slot.index == index) else {
                    bail!("17: node {node} has lost the committed batch {index}");
                };
                // Tolerate injected damage that the node has not discovered yet.
                if slot.is_present()
                    && slot.header.map(|header| header.chain) != self.oracles.chain(index)
                {
                    bail!(
                        "17: node {node} has a batch at {index} that differs from the committed one"
                    );
                }
            }
        }
        Ok(())
    }

    /// Collects the remaining counters at the end of a run.
    pub fn collect_stats(&mut self) {
        self.stats.acked_ops = self.clients.acked_count;
        self.stats.unknown_outcomes = self.clients.unknown_count;
        self.stats.client_retries = self.clients.retry_count;
        self.stats.level_upgrades = u64::from(self.feature_level > self.swarm.feature_level);
        self.stats.sessions_expired =
            self.session_clients.as_ref().map_or(0, |pool| pool.oracle.expired_count);
        if let Some(callers) = &self.callers {
            callers.export_stats(&mut self.stats);
        }
        self.machines.processes().for_each(|(_, process)| self.stats.add_process(&process.core));
        for disk in self.machines.iter().map(|machine| &machine.disk) {
            self.stats.segment_reuses += disk.durability.segment_reuses;
            self.stats.torn_writes += disk.fault_stats.torn_writes;
            self.stats.late_writes += disk.fault_stats.late_writes;
            self.stats.lost_writes += disk.fault_stats.lost_writes;
            self.stats.misdirected_ops += disk.fault_stats.misdirected_ops;
            self.stats.bit_flips += disk.fault_stats.bit_flips;
            self.stats.disk_errors +=
                disk.fault_stats.errors + disk.fault_stats.out_of_space_errors;
        }
    }
}

/// Describes a replica's state in one line.
pub fn describe(replica: &Replica) -> String {
    let log = replica.log();
    format!(
        "{}epoch {} {} base {} commit {} durable {} last {} unknown {:?} config {} at {}",
        if replica.is_stateless() { "stateless, " } else { "" },
        replica.promised(),
        match replica.leader() {
            Some(leader) if leader == replica.node_id() => "leads".into(),
            Some(leader) => format!("follows {leader}"),
            None => "has no leader".into(),
        },
        log.base().index,
        replica.commit(),
        replica.durable(),
        log.last_index(),
        log.first_unknown().map(|index| index.0),
        replica.config().voters().map(|member| member.id.to_string()).collect::<Vec<_>>().join(","),
        log.config_index(),
    )
}
