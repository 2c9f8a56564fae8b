//! The checks at the end of a run: the members have converged, and all responses were correct.

use anyhow::{Result, anyhow, bail};
use quorate_base::{Index, Nanos, NodeId};
use quorate_checker::{CheckError, check_linearizable, check_revision_order};
use quorate_wal::{self as wal, Params, Slot};

use crate::disk::VirtualDisk;
use crate::door_clients::DoorClients;
use crate::environment::Environment;
use crate::host::{Process, expected_owner};
use crate::oracles::Oracles;

/// The number of states of one register after which the linearizability search gives up.
const STATES_MAX: usize = 2_000_000;

/// Describes why the members or the clients of the register realm keep the run from ending, or
/// returns `None` if they do not.
pub fn busy_reason(env: &Environment) -> Option<String> {
    let cluster = &env.cluster;
    if let Some(host) = cluster.iter().find(|host| host.should_run && !host.is_running()) {
        return Some(format!("node {} does not run", host.id));
    }

    let Some(leader) = cluster.leader() else {
        let descriptions = cluster
            .replicas()
            .map(|node| format!("\n  {}: {}", node.node_id(), node.describe(None)));
        return Some(format!("there is no leader{}", descriptions.collect::<String>()));
    };

    let mut processes = cluster.processes();
    if let Some(lag) = processes.find_map(|(_, process)| describe_lag(env, process, leader)) {
        return Some(lag);
    }

    for (node, process) in cluster.processes() {
        let count = process.core.order.unapplied_count();
        if count > 0 && cluster[node].should_run {
            return Some(format!(
                "{count} proposals of node {node}'s clients have not been applied"
            ));
        }
    }

    let count = (0..env.clients.len()).filter(|&client| env.clients.is_waiting(client)).count();
    (count > 0).then(|| format!("{count} clients are waiting"))
}

/// Describes how a node's log or state differs from the committed log, if it does.
fn describe_lag(env: &Environment, process: &Process, leader: NodeId) -> Option<String> {
    let replica = process.replica();
    let node = replica.node_id();
    let commit_index = env.oracles.commit_index();
    let applied = process.core.apply.applied();
    let commit = replica.commit();
    let durable = replica.durable();
    let last_index = replica.last_index();

    if [last_index, durable, commit, applied] != [commit_index; 4] {
        let leader_view = env.cluster[leader].replica().map(|leader| leader.describe(Some(node)));
        return Some(format!(
            "node {node} (leader {leader}) has last {last_index}, durable {durable}, commit \
             {commit}, applied {applied}, of {commit_index}; it {}; {}, the leader {}",
            replica.describe(None),
            process.core.describe_progress(),
            leader_view.unwrap_or_default(),
        ));
    }

    let lost_index = replica.log().first_unknown()?;
    Some(format!("node {node} still has unknown slots, the first at {lost_index}"))
}

/// Runs the checks that need the history of the whole run. They stop all nodes.
pub fn check_all(env: &mut Environment, door_clients: &DoorClients) -> Result<()> {
    check_history(env)?;
    door_clients.check_final_state(env)?;
    check_states(env)?;
    check_disks(env)
}

/// Invariants 9 and 12: the clients of the register realm have seen a linearizable history.
fn check_history(env: &mut Environment) -> Result<()> {
    let history = &env.clients.history;
    check_revision_order(history).map_err(|violation| anyhow!("9, 12: {violation}"))?;
    match check_linearizable(history, STATES_MAX).map_err(|violation| *violation) {
        // Operations with unknown outcomes made the search too long. The run does not fail,
        // because `check_revision_order` has passed.
        Err(CheckError::SearchLimitReached { .. }) => env.stats.searches_abandoned += 1,
        result => result.map_err(|violation| anyhow!("12: {violation}"))?,
    }

    env.clients.check_local_reads().map_err(|error| anyhow!("12: {error}"))?;
    env.clients.check_rejected_writes().map_err(|error| anyhow!("12: {error}"))
}

/// Invariant 10: the members' states are equal.
fn check_states(env: &mut Environment) -> Result<()> {
    for host in env.cluster.iter_mut() {
        if let Some(process) = &mut host.process
            && let Some(digest) = process.core.apply.digest()
        {
            env.oracles.check_digest(host.id, process.core.apply.applied(), digest)?;
        }
    }
    Ok(())
}

/// Invariants 17, 18 and 21: after a final power loss, every disk recovers the committed log, and a
/// second recovery gives the same result.
fn check_disks(env: &mut Environment) -> Result<()> {
    let now = env.now();
    for node in env.cluster.running_nodes() {
        let base = env.cluster[node].replica().expect("the node is running").log().base().index;
        env.kill(node, true);

        let slots = recover_twice(&mut env.cluster[node].disk, node, &env.swarm.params, now)?;
        check_committed_slots(&env.oracles, node, base, &slots)?;
    }
    Ok(())
}

/// Recovers a disk before and after a start. Returns its slots if both results agree.
fn recover_twice(
    disk: &mut VirtualDisk,
    node: NodeId,
    params: &Params,
    now: Nanos,
) -> Result<Vec<Slot>> {
    disk.now = now;
    let owner = expected_owner(node);
    let examine_disk = |disk: &mut VirtualDisk| {
        let recovery = wal::examine(disk, params, owner)
            .map_err(|error| anyhow!("17: node {node}: {error}"))?;
        let slots: Vec<Slot> = recovery.log.slots().copied().collect();
        anyhow::Ok((recovery.superblock.hard_state, slots))
    };

    let (hard_state, slots) = examine_disk(disk)?;
    let opened_log = wal::open(disk, params, owner, now.0)
        .map_err(|error| anyhow!("21: node {node}: {error}"))?;
    let (hard_state_after, slots_after) = examine_disk(disk)?;

    if slots != slots_after
        || hard_state_after.promised != hard_state.promised
        || opened_log.hard_state.boot <= hard_state.boot
    {
        let slots_differ = |position: &usize| slots.get(*position) != slots_after.get(*position);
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
    Ok(slots)
}

/// Checks that `slots` has all committed batches above `base`.
fn check_committed_slots(
    oracles: &Oracles,
    node: NodeId,
    base: Index,
    slots: &[Slot],
) -> Result<()> {
    for index in (base.0 + 1..=oracles.commit_index().0).map(Index) {
        let Some(slot) = slots.iter().find(|slot| slot.index == index) else {
            bail!("17: node {node} has lost the committed batch {index}");
        };
        // Tolerate injected damage that the node has not discovered yet.
        if slot.is_present() && slot.header.map(|header| header.chain) != oracles.chain(index) {
            bail!("17: node {node} has a batch at {index} that differs from the committed one");
        }
    }
    Ok(())
}

/// Collects the remaining counters at the end of a run.
pub fn collect_stats(env: &mut Environment, door_clients: &DoorClients) {
    env.stats.acked_ops = env.clients.acked_count;
    env.stats.unknown_outcomes = env.clients.unknown_count;
    env.stats.client_retries = env.clients.retry_count;
    env.stats.level_upgrades = u64::from(env.cluster.feature_level() > env.swarm.feature_level);
    door_clients.export_stats(env);

    env.cluster.processes().for_each(|(_, process)| env.stats.add_process(&process.core));
    for disk in env.cluster.iter().map(|host| &host.disk) {
        env.stats.segment_reuses += disk.durability.segment_reuses;
        env.stats.torn_writes += disk.fault_stats.torn_writes;
        env.stats.late_writes += disk.fault_stats.late_writes;
        env.stats.lost_writes += disk.fault_stats.lost_writes;
        env.stats.misdirected_ops += disk.fault_stats.misdirected_ops;
        env.stats.bit_flips += disk.fault_stats.bit_flips;
        env.stats.disk_errors += disk.fault_stats.errors + disk.fault_stats.out_of_space_errors;
    }
}
