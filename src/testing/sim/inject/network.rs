//! Faults of links and connections.

use quorate_base::{Nanos, NodeId};

use crate::environment::Environment;
use crate::event::FaultStep;

pub fn cut_links(env: &mut Environment, links: Vec<(NodeId, NodeId)>, duration: Nanos) {
    env.net.now = env.now();
    for &(from, to) in &links {
        env.net.set_cut(from, to, true);
    }
    env.schedule(duration, FaultStep::RestoreLinks(links));
}

pub fn restore_links(env: &mut Environment, links: &[(NodeId, NodeId)]) {
    for &(from, to) in links {
        env.net.set_cut(from, to, false);
    }
}

/// Cuts links between `nodes` for `duration`. `should_cut` selects each link by the indexes of its
/// two ends in `nodes`.
fn cut_links_where(
    env: &mut Environment,
    nodes: &[NodeId],
    duration: Nanos,
    should_cut: impl Fn(usize, usize) -> bool,
) {
    let mut links = Vec::new();
    for (from_index, &from) in nodes.iter().enumerate() {
        for (to_index, &to) in nodes.iter().enumerate() {
            if should_cut(from_index, to_index) {
                links.push((from, to));
            }
        }
    }
    cut_links(env, links, duration);
}

pub fn isolate(env: &mut Environment, group: &[NodeId], duration: Nanos) {
    let all_nodes = env.cluster.ids();
    let is_in_group = |index: usize| group.contains(&all_nodes[index]);
    cut_links_where(env, &all_nodes, duration, |a, b| is_in_group(a) != is_in_group(b));
}

pub fn maybe_isolate(env: &mut Environment, node: NodeId) {
    if env.fault_rng.chance(0.5) {
        let duration_ms = env.fault_rng.between(1, 2 * env.swarm.election_timeout_ms);
        isolate(env, &[node], Nanos::from_millis(duration_ms));
    }
}

pub fn isolate_minority(env: &mut Environment, mut nodes: Vec<NodeId>, duration: Nanos) {
    let minority_size = nodes.len().saturating_sub(1) / 2;
    while nodes.len() > minority_size {
        nodes.swap_remove(env.fault_rng.below(nodes.len() as u64) as usize);
    }
    isolate(env, &nodes, duration);
}

pub fn form_ring(env: &mut Environment, nodes: &[NodeId], duration: Nanos) {
    let next = |index: usize| (index + 1) % nodes.len();
    cut_links_where(env, nodes, duration, |a, b| a != b && next(a) != b && next(b) != a);
}

pub fn form_bridge(env: &mut Environment, nodes: &[NodeId], duration: Nanos) {
    let bridge = env.fault_rng.below(nodes.len() as u64) as usize;
    let should_cut = |a, b| a != bridge && b != bridge && (a < bridge) != (b < bridge);
    cut_links_where(env, nodes, duration, should_cut);
}

/// Cuts the link from `node` to one of `nodes`.
pub fn cut_one_way(env: &mut Environment, node: NodeId, nodes: &[NodeId], duration: Nanos) {
    let other_node = *env.fault_rng.pick(nodes);
    cut_links(env, vec![(node, other_node)], duration);
}

/// Makes the link between `node` and one of `nodes` flap.
pub fn begin_flapping(env: &mut Environment, node: NodeId, nodes: &[NodeId]) {
    let other_node = *env.fault_rng.pick(nodes);
    env.net.now = env.now();
    flap(env, node, other_node, 6);
}

/// Cuts or restores a link, and schedules the next change. The last change restores it.
pub fn flap(env: &mut Environment, a: NodeId, b: NodeId, remaining_count: u32) {
    let is_cut = remaining_count > 0 && env.is_fault_phase() && !env.net.is_cut(a, b);
    env.net.set_cut(a, b, is_cut);
    env.net.set_cut(b, a, is_cut);

    if remaining_count > 0 {
        let delay = Nanos::from_millis(env.fault_rng.between(1, env.swarm.election_timeout_ms));
        env.schedule(delay, FaultStep::Flap(a, b, remaining_count - 1));
    }
}

/// Stalls every link for a random time.
pub fn stall_links(env: &mut Environment, nodes: &[NodeId], duration: Nanos) {
    for &from in nodes {
        for &to in nodes.iter().filter(|&&to| to != from) {
            let stall = Nanos(env.fault_rng.below(duration.0.max(1)) + 1);
            env.net.stall(from, to, env.timeline.now().plus(stall));
        }
    }
}

/// Resets the connections of these nodes, which keep running.
pub fn reset_connections(env: &mut Environment, nodes: &[NodeId]) {
    env.net.now = env.now();
    let all_nodes = env.cluster.ids();
    for &a in nodes {
        for &b in all_nodes.iter().filter(|&&b| b != a) {
            env.net.reset(a, b);
        }
    }
}

/// Resets all connections now, and `remaining_count` more times.
pub fn reset_all_connections(env: &mut Environment, remaining_count: u32) {
    let all_nodes = env.cluster.ids();
    reset_connections(env, &all_nodes);

    let delay = Nanos::from_millis(env.fault_rng.between(1, 60));
    env.schedule(delay, FaultStep::ResetConnections(remaining_count));
}

pub fn refuse_connections(env: &mut Environment, node: NodeId, duration: Nanos) {
    env.net.refusing_node = Some(node);
    reset_connections(env, &[node]);
    env.schedule(duration, FaultStep::AcceptConnections);
}
