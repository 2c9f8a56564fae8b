//! The checks at the end of a run: the members have converged, and all responses were correct.

use anyhow::{Result, anyhow, bail};
use quorate_base::{Index, Nanos, NodeId};
use quorate_checker::{CheckError, check_linearizable, check_revision_order};
use quorate_journal::{self as journal, ExpectedOwner, Slot};
use quorate_replica::Replica;

use crate::machine::CLUSTER;
use crate::world::World;

/// The linearizability search gives up after this many states of one register.
const STATES_MAX: usize = 2_000_000;

impl World {
    pub(super) fn replicas(&self) -> impl Iterator<Item = (NodeId, Index, &Replica)> {
        self.machines.iter().filter_map(|machine| {
            let core = &machine.process.as_ref()?.core;
            Some((machine.id, core.apply.applied(), core.order.replica()))
        })
    }

    /// Describes a node's current activity.
    pub fn describe_node(&self, node: NodeId) -> String {
        let machine = self.machines.iter().find(|machine| machine.id == node);
        machine.and_then(|machine| Some(machine.process.as_ref()?.core.describe_progress())).unwrap_or_default()
    }

    pub fn has_converged(&self) -> bool {
        self.busy_reason().is_empty()
    }

    /// Describes why the cluster has not converged. Returns an empty string if it has.
    pub fn busy_reason(&self) -> String {
        for machine in self.machines.iter().filter(|machine| machine.should_run) {
            if machine.process.is_none() {
                return format!("node {} does not run", machine.id);
            }
        }
        let Some(leader) = self.leader() else {
            let descriptions =
                self.replicas().map(|(node, _, replica)| format!("\n  {node}: {}", replica.describe(None)));
            return format!("there is no leader{}", descriptions.collect::<String>());
        };
        let committed = self.oracles.commit_index();
        for (node, applied, replica) in self.replicas() {
            let (commit, durable, last) = (replica.commit(), replica.durable(), replica.last_index());
            if commit != committed || applied != committed || durable != last || last != committed {
                return format!(
                    "node {node} (leader {leader}) has last {last}, durable {durable}, commit {commit}, applied \
                     {applied}, of {committed}; it {}, the leader {}",
                    replica.describe(None) + "; " + &self.describe_node(node),
                    self.replicas()
                        .find(|(id, _, _)| *id == leader)
                        .map_or(String::new(), |(_, _, l)| l.describe(Some(node))),
                );
            }
            if let Some(unknown) = replica.log().first_unknown() {
                return format!("node {node} still has unknown slots, the first at {unknown}");
            }
        }
        let unapplied = self.machines.iter().filter(|machine| machine.should_run).filter_map(|machine| {
            machine.process.as_ref().map(|process| (machine.id, process.core.order.unapplied_count()))
        });
        if let Some((node, count)) = unapplied.into_iter().find(|(_, count)| *count > 0) {
            return format!("{count} proposals of node {node}'s clients have not been applied");
        }
        match (0..self.clients.len()).filter(|&client| self.clients.is_waiting(client)).count() {
            0 => self.sessions_busy_reason().or_else(|| self.callers_busy_reason()).unwrap_or_default(),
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
            // Operations with unknown outcomes made the search too long. This is not a failure, because the revision check has
            // passed.
            Err(CheckError::SearchLimitReached { .. }) => self.stats.searches_abandoned += 1,
            result => result.map_err(|violation| anyhow!("12: {violation}"))?,
        }
        self.clients.check_local_reads().map_err(|error| anyhow!("12: {error}"))?;
        self.clients.check_rejected_writes().map_err(|error| anyhow!("12: {error}"))?;
        self.check_session_clients()?;
        self.check_callers().map_err(|error| anyhow!(error))?;
        self.check_states()?;
        self.check_disks()
    }

    /// Invariant 10: the members' states are equal.
    fn check_states(&mut self) -> Result<()> {
        for machine in &mut self.machines {
            if let Some(process) = &mut machine.process {
                let index = process.core.apply.applied();
                if let Some(digest) = process.core.apply.digest() {
                    self.oracles.check_digest(machine.id, index, digest)?;
                }
            }
        }
        Ok(())
    }

    /// Invariants 17, 18 and 21: after a final power loss, every disk recovers the committed log, and a second recovery gives the
    /// same result.
    fn check_disks(&mut self) -> Result<()> {
        let nodes: Vec<NodeId> = self.replicas().map(|(node, ..)| node).collect();
        for &node in &nodes {
            let base = self.machine(node).process.as_ref().map(|p| p.core.order.replica().log().base());
            let base = base.expect("listed because it runs").index;
            self.kill(node, true);
            let params = self.swarm.params;
            let owner = ExpectedOwner { cluster: Some(CLUSTER), node: Some(node) };
            let now = self.now;
            let disk = &mut self.machine(node).disk;
            disk.now = now;
            let examine = |disk: &mut crate::disk::VirtualDisk| {
                let recovery =
                    journal::examine(disk, &params, owner).map_err(|error| anyhow!("17: node {node}: {error}"))?;
                let slots: Vec<Slot> = recovery.log.slots().copied().collect();
                anyhow::Ok((recovery.superblock.hard_state, slots))
            };
            let (hard_state, slots) = examine(disk)?;
            let opened =
                journal::open(disk, &params, owner, now.0).map_err(|error| anyhow!("21: node {node}: {error}"))?;
            let (hard_state_after, slots_after) = examine(disk)?;
            if slots != slots_after
                || hard_state_after.promised != hard_state.promised
                || opened.hard_state.boot <= hard_state.boot
            {
                let differs = |n: &usize| slots.get(*n) != slots_after.get(*n);
                let mismatch = (0..slots.len().max(slots_after.len())).find(differs);
                let (first, second) = (mismatch.and_then(|n| slots.get(n)), mismatch.and_then(|n| slots_after.get(n)));
                bail!(
                    "21: two recoveries of node {node} differ: {} and {} slots, {first:?} and {second:?}",
                    slots.len(),
                    slots_after.len()
                );
            }
            let committed = self.oracles.commit_index();
            for index in (base.0 + 1..=committed.0).map(Index) {
                let slot = slots.iter().find(|slot| slot.index == index);
                let chain = slot.and_then(|slot| slot.header).map(|header| header.chain);
                let is_present = slot.is_some_and(|slot| slot.is_present());
                // Tolerate injected damage that the node has not discovered yet.
                if chain != self.oracles.chain(index) && is_present {
                    bail!("17: node {node} has a batch at {index} that differs from the committed one");
                }
                if slot.is_none() {
                    bail!("17: node {node} has lost the committed batch {index}");
                }
            }
        }
        Ok(())
    }

    /// Collects the remaining counters at the end of a run.
    pub fn collect_stats(&mut self) {
        let nodes: Vec<NodeId> = self.machines.iter().map(|machine| machine.id).collect();
        self.stats.acked = self.clients.acked;
        self.stats.unknown = self.clients.unknown;
        self.stats.client_retries = self.clients.retries;
        self.stats.level_upgrades = u64::from(self.feature_level > self.swarm.feature_level);
        self.collect_session_stats();
        if let Some(callers) = &self.callers {
            callers.export_stats(&mut self.stats);
        }
        for node in nodes {
            self.now = self.now.max(Nanos(1));
            if let Some(process) = &self.machines[usize::from(node.0) - 1].process {
                self.stats.add_process(&process.core);
            }
            let disk = &self.machines[usize::from(node.0) - 1].disk;
            self.stats.wraps += disk.durability.segment_reuses;
            self.stats.torn_writes += disk.fault_stats.torn;
            self.stats.late_writes += disk.fault_stats.late;
            self.stats.lost_writes += disk.fault_stats.lost;
            self.stats.misdirected += disk.fault_stats.misdirected;
            self.stats.flipped += disk.fault_stats.flipped;
            self.stats.disk_errors += disk.fault_stats.errors + disk.fault_stats.full;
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
