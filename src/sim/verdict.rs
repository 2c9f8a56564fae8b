//! The checks at the end of a run: the members have converged, and all responses were correct.

use std::collections::BTreeMap;

use quorate_base::ports::File;
use quorate_base::{Index, Nanos, NodeId};
use quorate_checker::{Refusal, in_order_of_revisions, linearizable};
use quorate_journal::pages::Root;
use quorate_journal::parcel::Marks;
use quorate_journal::snapshot::{Checked, Trailer};
use quorate_journal::{self as journal, Expect, Slot};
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
    pub fn doing(&self, node: NodeId) -> String {
        let machine = self.machines.iter().find(|machine| machine.id == node);
        machine.and_then(|machine| Some(machine.process.as_ref()?.core.doing())).unwrap_or_default()
    }

    pub fn is_at_rest(&self) -> bool {
        self.unrest().is_empty()
    }

    /// Describes why the world is not at rest. Empty if it is.
    pub fn unrest(&self) -> String {
        for machine in self.machines.iter().filter(|machine| machine.wanted) {
            if machine.process.is_none() {
                return format!("node {} does not run", machine.id);
            }
        }
        let Some(leader) = self.leader() else {
            let all =
                self.replicas().map(|(node, _, replica)| format!("\n  {node}: {}", replica.doing(None)));
            return format!("there is no leader{}", all.collect::<String>());
        };
        let decided = self.oracles.decided();
        for (node, applied, replica) in self.replicas() {
            let (commit, durable, last) = (replica.commit(), replica.durable(), replica.last());
            if commit != decided || applied != decided || durable != last || last != decided {
                return format!(
                    "node {node} (leader {leader}) has last {last}, durable {durable}, commit {commit}, applied \
                     {applied}, of {decided}; it {}, the leader {}",
                    replica.doing(None) + "; " + &self.doing(node),
                    self.replicas()
                        .find(|(id, _, _)| *id == leader)
                        .map_or(String::new(), |(_, _, l)| l.doing(Some(node))),
                );
            }
            if let Some(unknown) = replica.log().first_unknown() {
                return format!("node {node} still has unknown slots, the first at {unknown}");
            }
        }
        let orders = self.machines.iter().filter(|machine| machine.wanted).filter_map(|machine| {
            machine.process.as_ref().map(|process| (machine.id, process.core.order.owes()))
        });
        if let Some((node, count)) = orders.into_iter().find(|(_, count)| *count > 0) {
            return format!("{count} parcels of node {node}'s clients are never applied");
        }
        match (0..self.clients.len()).filter(|&client| self.clients.waits(client)).count() {
            0 => self.guests_unrest().or_else(|| self.callers_unrest()).unwrap_or_default(),
            count => format!("{count} clients wait"),
        }
    }

    /// All checks that need the whole run.
    pub fn finish(&mut self) {
        if let Err(why) = self.judge_all() {
            self.fail(why);
        }
    }

    fn judge_all(&mut self) -> Result<(), String> {
        let history = &self.clients.history;
        in_order_of_revisions(history).map_err(|refusal| format!("9, 12: {refusal}"))?;
        match linearizable(history, STATES_MAX).map_err(|refusal| *refusal) {
            // The revision check has passed. Operations with unknown outcomes made the search too long.
            Err(Refusal::TooHard { .. }) => self.tally.searches_given_up += 1,
            result => result.map_err(|refusal| format!("12: {refusal}"))?,
        }
        self.clients.judge_locals().map_err(|why| format!("12: {why}"))?;
        self.clients.judge_refused().map_err(|why| format!("12: {why}"))?;
        self.judge_guests()?;
        self.judge_callers()?;
        self.judge_states()?;
        self.judge_snapshots()?;
        self.judge_disks()
    }

    /// Invariant 10: the members' states are equal.
    fn judge_states(&mut self) -> Result<(), String> {
        for machine in &mut self.machines {
            if let Some(process) = &mut machine.process {
                let index = process.core.apply.applied();
                if let Some(digest) = process.core.apply.digest() {
                    self.oracles.digest(machine.id, index, digest)?;
                }
            }
        }
        Ok(())
    }

    /// Invariant 20: all intact snapshots of the same index have the same contents.
    fn judge_snapshots(&mut self) -> Result<(), String> {
        let mut seen: BTreeMap<Index, (NodeId, Trailer)> = BTreeMap::new();
        for machine in &mut self.machines {
            let files: Vec<File> = machine.disk.platter().keys().copied().collect();
            for file in files {
                // Skip unfinished snapshots. Compare the trailers, whose hash covers the data but not the padding.
                let Some(index) = file.snapshot() else { continue };
                // Checkpoints differ from node to node. Their states were compared when they were made.
                let has_root = |file| {
                    machine.disk.platter().get(&file).is_some_and(|image| Root::length_of(image).is_some())
                };
                if has_root(File::Snapshot(index)) || has_root(File::Twin(index)) {
                    continue;
                }
                let checked = journal::snapshot::check(&mut machine.disk, CLUSTER, index, |_| {});
                let Ok(Checked { trailer, .. }) = checked else { continue };
                let (other, known) = seen.entry(index).or_insert((machine.id, trailer));
                if *known != trailer {
                    let (other, node) = (*other, machine.id);
                    return Err(format!(
                        "20: snapshots at {index} of nodes {other} and {node} differ: {known:?}, {trailer:?}"
                    ));
                }
            }
        }
        Ok(())
    }

    /// Invariants 17, 18 and 21: after a final power loss, every disk recovers the committed log, and a second recovery gives the
    /// same result.
    fn judge_disks(&mut self) -> Result<(), String> {
        let nodes: Vec<NodeId> = self.replicas().map(|(node, ..)| node).collect();
        for &node in &nodes {
            let base = self.machine(node).process.as_ref().map(|p| p.core.order.replica().log().base());
            let base = base.expect("listed because it runs").index;
            self.kill(node, true);
            let params = self.swarm.params;
            let expect = Expect { cluster: Some(CLUSTER), node: Some(node) };
            let now = self.now;
            let disk = &mut self.machine(node).disk;
            disk.now = now;
            let look = |disk: &mut crate::disk::VirtualDisk| {
                let found = journal::examine(disk, &params, expect)
                    .map_err(|why| format!("17: node {node}: {why}"))?;
                let slots = found.log.slots().copied().collect();
                Ok::<(Marks, Vec<Slot>), String>((found.sup.marks, slots))
            };
            let (marks, slots) = look(disk)?;
            let opened = journal::open(disk, &params, expect, now.0)
                .map_err(|why| format!("21: node {node}: {why}"))?;
            let (again, after) = look(disk)?;
            if slots != after || again.promised != marks.promised || opened.marks.boot <= marks.boot {
                let differs = |n: &usize| slots.get(*n) != after.get(*n);
                let at = (0..slots.len().max(after.len())).find(differs);
                let (first, second) = (at.and_then(|n| slots.get(n)), at.and_then(|n| after.get(n)));
                return Err(format!(
                    "21: two recoveries of node {node} differ: {} and {} slots, {first:?} and {second:?}",
                    slots.len(),
                    after.len()
                ));
            }
            let decided = self.oracles.decided();
            for index in (base.0 + 1..=decided.0).map(Index) {
                let slot = slots.iter().find(|slot| slot.index == index);
                let chain = slot.and_then(|slot| slot.head).map(|head| head.chain);
                let whole = slot.is_some_and(|slot| slot.is_present());
                // Tolerate injected damage that the node has not discovered yet.
                if chain != self.oracles.chain(index) && whole {
                    return Err(format!("17: node {node} has another batch at {index} than was decided"));
                }
                if slot.is_none() {
                    return Err(format!("17: node {node} has lost the decided batch {index}"));
                }
            }
        }
        Ok(())
    }

    /// Collects the remaining counters at the end of a run.
    pub fn close_books(&mut self) {
        let nodes: Vec<NodeId> = self.machines.iter().map(|machine| machine.id).collect();
        self.tally.acked = self.clients.acked;
        self.tally.unknown = self.clients.unknown;
        self.tally.resent = self.clients.resent;
        self.tally.raised = u64::from(self.level > self.swarm.level);
        self.close_guests();
        if let Some(callers) = &self.callers {
            callers.close(&mut self.tally);
        }
        for node in nodes {
            self.now = self.now.max(Nanos(1));
            if let Some(process) = &self.machines[usize::from(node.0) - 1].process {
                self.tally.ended(&process.core);
            }
            let disk = &self.machines[usize::from(node.0) - 1].disk;
            self.tally.wraps += disk.notes.wraps;
            self.tally.torn_writes += disk.misdeeds.torn;
            self.tally.late_writes += disk.misdeeds.late;
            self.tally.lost_writes += disk.misdeeds.lost;
            self.tally.misdirected += disk.misdeeds.misdirected;
            self.tally.flipped += disk.misdeeds.flipped;
            self.tally.disk_errors += disk.misdeeds.errors + disk.misdeeds.full;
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
            Some(leader) if leader == replica.me() => "leads".into(),
            Some(leader) => format!("follows {leader}"),
            None => "seeks".into(),
        },
        log.base().index,
        replica.commit(),
        replica.durable(),
        log.last(),
        log.first_unknown().map(|index| index.0),
        replica.config().voters().map(|member| member.id.to_string()).collect::<Vec<_>>().join(","),
        log.config_at(),
    )
}
