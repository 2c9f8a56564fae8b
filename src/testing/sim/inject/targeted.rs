//! Faults that consist of several steps, and aim at one weakness of a consensus protocol.

use quorate_base::{Nanos, NodeId};
use quorate_pipeline::message::AdminRequest;

use super::network::{cut_links, isolate};
use super::traps::{Traps, Trigger, random_election_window};
use crate::environment::Environment;
use crate::event::{Event, FaultAction, FaultStep};

pub fn transfer_leadership(env: &mut Environment, leader: NodeId) {
    env.send_admin_request(leader, AdminRequest::TransferLeadership(None));

    // The leader may be partitioned before it learns the result.
    let delay = Nanos(1000 * env.fault_rng.between(1, 20_000));
    env.schedule(delay, FaultStep::MaybeIsolate(leader));
}

pub fn isolate_with_stalled_disk(env: &mut Environment, traps: &mut Traps, leader: NodeId) {
    let duration = random_election_window(env);
    let options = &mut env.cluster[leader].disk.options;
    options.stall_chance = options.stall_chance.max(0.3);

    isolate(env, &[leader], duration);
    env.schedule(duration.plus(Nanos::from_millis(20)), FaultStep::RestoreDisk(leader));

    if env.fault_rng.chance(0.5) {
        traps.set_for_new_leaders(env);
    }
    if env.fault_rng.chance(0.5) {
        // Kill the new leader just when the old leader returns.
        env.schedule(duration, Event::LeaderFault(FaultAction::PowerLoss));
    }
}

pub fn isolate_with_unsynced_tail(env: &mut Environment, leader: NodeId) {
    let timeout_ms = env.swarm.election_timeout_ms;
    let duration = Nanos::from_millis(env.fault_rng.between(timeout_ms * 3 / 2, timeout_ms * 3));
    let tears_writes = env.fault_rng.chance(0.5);

    let options = &mut env.cluster[leader].disk.options;
    if tears_writes {
        options.latency_factor = 30;
        options.tear_chance = 1.0;
    } else {
        options.stall_chance = 1.0;
    }

    isolate(env, &[leader], duration);
    env.schedule(duration.plus(Nanos::from_millis(20)), FaultStep::RestoreDisk(leader));

    if tears_writes {
        let boot = env.cluster[leader].boot;
        let action = FaultAction::PowerLoss;
        let delay = Nanos(1_000 * env.fault_rng.between(500, 8_000));
        env.schedule(delay, Event::TargetedFault { node: leader, boot, action });
    }
}

/// Injects `Fault::LateWrite`.
pub fn delay_leader_writes(env: &mut Environment) {
    let Some(leader) = env.cluster.leader() else { return };
    let timeout_ms = env.swarm.election_timeout_ms;
    let duration = Nanos::from_millis(env.fault_rng.between(timeout_ms * 5 / 2, timeout_ms * 4));
    let delay = Nanos::from_millis(env.fault_rng.between(timeout_ms / 2, timeout_ms * 2));

    let delayed_until = env.now().plus(duration).plus(delay);
    env.cluster[leader].disk.options.delay_writes_until = Some(delayed_until);
    isolate(env, &[leader], duration);
    env.schedule(duration, FaultStep::RestoreDisk(leader));
}

pub fn create_two_leaders(env: &mut Environment, traps: &mut Traps, leader: NodeId) {
    traps.set(env, Trigger::Campaigning, FaultAction::IsolateOldLeaders, 1);

    // In half of the cases, pause the transferee before it can take over.
    let other_voters: Vec<NodeId> = env.swarm.founders().filter(|&id| id != leader).collect();
    let candidate = *env.fault_rng.pick(&other_voters);
    let transferee = env.fault_rng.chance(0.5).then_some(candidate);
    if let Some(transferee) = transferee {
        traps.set(env, Trigger::TimeoutNowSent, FaultAction::Pause(transferee), 1);
    }

    env.send_admin_request(leader, AdminRequest::TransferLeadership(transferee));
}

/// Delays `node`'s messages to the leader while the other nodes hold two elections.
pub fn delay_follower_messages(env: &mut Environment, node: NodeId, leader: NodeId) {
    if node == leader {
        return;
    }

    let duration = random_election_window(env);
    let stalled_until = env.now().plus(duration);
    env.net.stall(node, leader, stalled_until);

    let other_nodes = env.cluster.ids_where(|host| host.id != node);
    let outbound_links = other_nodes.iter().filter(|&&id| id != leader).map(|&id| (node, id));
    let links = other_nodes.iter().map(|&id| (id, node)).chain(outbound_links).collect();
    let cut_duration = duration.plus(Nanos::from_millis(env.swarm.election_timeout_ms));
    cut_links(env, links, cut_duration);

    env.send_admin_request(leader, AdminRequest::TransferLeadership(None));
    env.schedule(Nanos(duration.0 / 2), FaultStep::TransferBack(leader));
}

pub fn transfer_back(env: &mut Environment, node: NodeId) {
    if let Some(leader) = env.cluster.leader().filter(|&leader| leader != node) {
        env.send_admin_request(leader, AdminRequest::TransferLeadership(Some(node)));
    }
}

/// Step 1 of `Fault::ForgottenLease`: pauses the clients, so that all logs become equal.
pub fn begin_lease_fault(env: &mut Environment, leader: NodeId) {
    let is_running_follower = |&id: &NodeId| id != leader && env.cluster[id].is_running();
    let followers: Vec<NodeId> = env.swarm.founders().filter(is_running_follower).collect();
    if followers.len() + 1 < usize::from(env.swarm.voter_count) {
        return;
    }

    let follower = *env.fault_rng.pick(&followers);
    let pause = Nanos::from_millis(50 + 5 * env.swarm.election_timeout_ms);
    env.clients.paused_until = env.now().plus(pause);
    env.schedule(Nanos::from_millis(50), FaultStep::PartitionFollower(leader, follower));
}

/// Step 2 of `Fault::ForgottenLease`: partitions one follower from the leader. That follower will
/// campaign, and the other followers will reject its vote requests.
pub fn partition_follower(env: &mut Environment, leader: NodeId, follower: NodeId) {
    let timeout_ms = env.swarm.election_timeout_ms;
    let links = vec![(leader, follower), (follower, leader)];
    cut_links(env, links, Nanos::from_millis(4 * timeout_ms));

    let step = FaultStep::RestartFollowers(leader, follower);
    env.schedule(Nanos::from_millis(5 * timeout_ms / 2), step);
}

/// Step 3 of `Fault::ForgottenLease`: restarts the other followers and partitions the leader.
pub fn restart_followers(env: &mut Environment, leader: NodeId, follower: NodeId) {
    if env.cluster.leader() != Some(leader) {
        return;
    }

    let running_nodes = env.cluster.running_nodes();
    for node in running_nodes.into_iter().filter(|&node| node != leader && node != follower) {
        env.stats.crashes += 1;
        let delay = Nanos(1_000 * env.fault_rng.between(100, 3_000));
        env.restart(node, delay);
    }

    let duration = Nanos::from_millis(2 * env.swarm.election_timeout_ms);
    isolate(env, &[leader], duration);
}
