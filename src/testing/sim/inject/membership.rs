//! Does what an operator does: replaces members and disks, and helps members that are stuck.

use quorate_base::{Incarnation, Member, Membership, Nanos, NodeId, Role, Step};
use quorate_pipeline::message::AdminRequest;

use super::traps::Traps;
use crate::cluster::{Cluster, PlannedChange};
use crate::environment::Environment;
use crate::event::{Event, FaultAction};
use crate::net::address;

/// Restarts `SwarmConfig::wipeable_node` with an empty disk and adds it to the cluster again.
pub fn wipe_disk(env: &mut Environment) {
    let Some(node) = env.swarm.wipeable_node else { return };
    if env.cluster.is_changing_members() || !env.cluster[node].is_running() {
        return; // Make one membership change at a time.
    }
    if !env.cluster.are_others_healthy(node) {
        return; // This disk may hold the only copy of data that another node has lost.
    }

    env.stats.crashes += 1;
    env.kill(node, true);
    env.replace_disk(node);
    let delay = Nanos::from_millis(env.fault_rng.between(1, 500));
    env.start_after(node, delay);

    env.cluster.plan_join(node);
    protect_last_copies(env);

    if env.fault_rng.chance(0.5) {
        // Force an election, so that the node receives vote requests before any configuration lists
        // its new incarnation.
        let fault_delay = delay.plus(Nanos(env.fault_rng.below(50_000_000)));
        env.schedule(fault_delay, Event::LeaderFault(FaultAction::PowerLoss));
    }
}

/// Prevents torn writes on the other disks while a lost disk is being replaced. Those disks may
/// hold the last copies of a batch. If such a copy were torn, no node could determine whether the
/// batch was acknowledged. With five voters, one more disk may still tear writes.
fn protect_last_copies(env: &mut Environment) {
    let pending_changes = env.cluster.pending_changes();
    let is_joining = |&node: &NodeId| pending_changes.contains(&(node, Some(Role::Voter)));
    let wiped_node = env.swarm.wipeable_node.filter(is_joining);

    for host in env.cluster.iter_mut() {
        host.disk.persists_all_writes = wiped_node.is_some_and(|wiped_node| {
            let can_tear = env.swarm.voter_count > 3 && host.id.0 == wiped_node.0 % 5 + 1;
            host.id != wiped_node && !can_tear
        });
    }
}

/// Plans to replace the highest-numbered initial member with a new node, or to undo an earlier
/// replacement.
pub fn plan_replacement(env: &mut Environment, traps: &mut Traps) {
    if env.cluster.is_changing_members() {
        return;
    }

    let old_node = NodeId(env.swarm.voter_count);
    let new_node = NodeId(env.swarm.voter_count + 1);
    if env.swarm.wipeable_node.is_some_and(|node| node == old_node || node == new_node) {
        return;
    }
    let (leaving_node, joining_node) =
        if env.cluster[old_node].should_run { (old_node, new_node) } else { (new_node, old_node) };

    env.replace_disk(joining_node);
    env.cluster[joining_node].should_run = true;
    env.start_after(joining_node, Nanos(0));
    if env.fault_rng.chance(0.5) {
        traps.set_for_member_change(env);
    }

    env.cluster.plan_join(joining_node);
    env.cluster.plan_removal(leaving_node);
}

/// Completes the pending changes that are committed. If there are none, sends the pending changes
/// to the leader.
pub fn submit_changes(env: &mut Environment) {
    protect_last_copies(env);
    if !env.cluster.is_changing_members() {
        return;
    }

    let Some(leader) = env.cluster.leader() else { return };
    let Some(replica) = env.cluster[leader].replica() else { return };
    if replica.leader_epoch().is_none() || replica.log().config_index() > replica.commit() {
        return;
    }

    let changes: Vec<PlannedChange> = env.cluster.pending_changes().iter().copied().collect();
    let is_done = |&count: &usize| are_applied(env, replica.config(), &changes[..count]);
    match (1..=changes.len()).rev().find(is_done) {
        Some(done_count) => complete_changes(env, &changes, done_count),
        None => request_changes(env, leader, &changes),
    }
}

/// Whether `config` is the result of `changes`.
fn are_applied(env: &Environment, config: &Membership, changes: &[PlannedChange]) -> bool {
    let is_applied = |&(node, role): &PlannedChange| {
        let incarnation = env.cluster[node].incarnation;
        let member = config.member(node);
        member.map(|member| member.role) == role
            && (role.is_none()
                || role == Some(Role::Learner) && !env.swarm.has_outsiders
                || member.is_some_and(|member| member.incarnation == incarnation))
    };

    // Several steps may have completed since the last call, so check only each node's last step.
    let last_change_of = |node| changes.iter().rev().find(|(other, _)| *other == node);
    changes.iter().all(|&(node, _)| last_change_of(node).is_some_and(is_applied))
}

/// Forgets the first `done_count` of `changes`, and stops the nodes that have left.
fn complete_changes(env: &mut Environment, changes: &[PlannedChange], done_count: usize) {
    env.cluster.on_changes_committed(done_count);

    for &(node, role) in &changes[..done_count] {
        env.log(|| format!("member {node} is now {role:?}"));
        let also_joins = changes.iter().any(|(other, role)| *other == node && role.is_some());
        if role.is_none() && !also_joins {
            env.cluster[node].should_run = false;
            env.kill(node, false);
        }
    }
}

/// Sends all changes at once or only the first, depending on the seed.
fn request_changes(env: &mut Environment, leader: NodeId, changes: &[PlannedChange]) {
    let to_step = |&(id, role): &PlannedChange| match role {
        Some(Role::Learner) => {
            let is_pinned = env.swarm.has_outsiders;
            let incarnation =
                if is_pinned { env.cluster[id].incarnation } else { Incarnation::UNKNOWN };
            Step::AddLearner { id, incarnation, address: address(id).to_string() }
        }
        Some(Role::Voter) => Step::Promote { id },
        None => Step::Remove { id },
    };
    let step_count = if env.seed.is_multiple_of(2) { 1 } else { changes.len() };
    let steps: Vec<Step> = changes[..step_count].iter().map(to_step).collect();

    // An operator may repeat the request.
    let request_count = if env.fault_rng.chance(0.3) { 2 } else { 1 };
    for _ in 0..request_count {
        env.send_admin_request(leader, AdminRequest::ChangeMembers(steps.clone()));
    }
}

/// Sets `trusted-peers` on the members that need an operator's help. Such a member either knows
/// none of the other current members, or has lost a batch while the cluster has no leader.
pub fn configure_trusted_peers(cluster: &mut Cluster) {
    let latest_replica = cluster.replicas().max_by_key(|node| node.commit());
    let Some(current_config) = latest_replica.map(|node| node.config().clone()) else { return };
    let has_leader = cluster.leader().is_some();

    // A member whose disk was replaced can confirm nothing.
    let incarnations = Vec::from_iter(cluster.iter().map(|host| host.incarnation));
    let is_wiped = |member: &Member| {
        member.incarnation != Incarnation::UNKNOWN && !incarnations.contains(&member.incarnation)
    };

    for id in cluster.ids() {
        let Some(node) = cluster[id].replica() else { continue };
        let other_members = || current_config.members().iter().filter(|member| member.id != id);
        let is_known =
            |member: &Member| node.config().contains(member.member_id()) && !is_wiped(member);

        let addresses = if !has_leader && node.log().first_unknown().is_some() {
            cluster.peer_addresses()
        } else if !node.is_joining() && !other_members().any(is_known) {
            other_members().map(|member| member.address.clone()).collect()
        } else {
            continue;
        };

        let process = cluster[id].process.as_mut().expect("the node is running");
        process.core.peers.set_trusted_peers(addresses);
    }
}
