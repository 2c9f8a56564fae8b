//! Runs one turn of a node's process, and decides what happens to the process afterwards.

use quorate_base::{Nanos, NodeId};
use quorate_replica::Replica;

use crate::cores::timed::TimedTurn;
use crate::data_loss;
use crate::environment::Environment;
use crate::phases::Phase;

pub struct TurnResult {
    pub has_more_work: bool,
    /// Whether an edge has sent bytes to a client.
    pub has_sent_bytes: bool,
    /// The world's time at which the process wants its next turn.
    deadline: Nanos,
}

/// Runs a turn. Returns `None` if the node is paused or down, or has failed the run with a busy
/// loop (invariant 36).
pub fn run(env: &mut Environment, node: NodeId) -> Option<TurnResult> {
    let now = env.now();
    let host = &mut env.cluster[node];
    if host.scheduler.is_paused(now) {
        env.wake(node, Nanos(0));
        return None;
    }
    if !host.is_running() {
        return None;
    }

    env.net.now = now;
    let local_now = host.clock.local(now);
    let (process, mut ports) = host.process_with_ports(now, &mut env.net)?;
    let sends_before = process.send_count();
    let TimedTurn { turn, duration } = process.turn(local_now, &mut ports, env.timeline.rng());
    let has_sent_bytes = process.send_count() > sends_before;

    let level = process.core.order.level();
    let replica = process.replica();
    env.timeline.mix(replica.commit().0 << 32 ^ replica.last_index().0 << 8 ^ u64::from(node.0));
    env.timeline.log_state(node, || describe(replica));
    env.cluster.on_feature_level(level);
    env.io_delay = duration;

    let host = &mut env.cluster[node];
    host.scheduler.count_turn(turn.has_more_work || turn.deadline <= local_now);
    if host.scheduler.is_in_busy_loop() {
        let status = host.describe_progress();
        env.fail(format!("36: node {node} is in a busy loop: {status}"));
        return None;
    }

    let deadline = host.clock.global(turn.deadline);
    Some(TurnResult { has_more_work: turn.has_more_work, has_sent_bytes, deadline })
}

pub fn schedule_next(env: &mut Environment, node: NodeId, result: &TurnResult) {
    if result.has_more_work {
        let slowdown_factor = env.cluster[node].scheduler.slowdown_factor();
        wake_after_work(env, node, slowdown_factor.max(env.swarm.turn_time_factor));
    } else if result.deadline < Nanos(u64::MAX / 2) {
        env.wake(node, result.deadline.since(env.now()));
    }
}

/// Schedules a turn after a random processing time of 1 to 10 µs, multiplied by `time_factor`.
pub fn wake_after_work(env: &mut Environment, node: NodeId, time_factor: u64) {
    let processing_time = Nanos(1_000 * env.timeline.rng().between(1, 10) * time_factor);
    env.wake(node, processing_time);
}

/// Restarts a node that has halted for a valid reason. Any other halt fails the run, and so does an
/// outdated build that goes on.
pub fn handle_halt(env: &mut Environment, node: NodeId) {
    let host = &env.cluster[node];
    let Some(process) = &host.process else { return };
    if process.core.order.level() > host.max_level {
        return env
            .fail(format!("node {node} runs at a feature level that its build does not support"));
    }

    let Some(error) = process.core.order.halt_reason().map(str::to_owned) else { return };
    env.log(|| format!("node {node} halts: {error}"));

    if host.max_level == env.swarm.feature_level && error.contains("start the newer release") {
        // The cluster has raised its feature level, so this node must restart with the newer build.
        env.cluster.on_feature_level(env.swarm.feature_level + 1);
        env.stats.outdated_builds += 1;
    } else if env.phase() == Phase::DataLoss {
        env.cluster.on_loss_report(error);
    } else if data_loss::has_unrecoverable_batch(env, node) {
        // It is correct for the node to report the loss and halt, but the run cannot continue.
        env.stats.uncommitted_batches_lost += 1;
        return env.enter_phase(Phase::Finished);
    } else if host.disk.extent_store.is_restart_requested() {
        env.stats.damaged_leaf_restarts += 1;
    } else if !host.has_disk_failed_since_start() {
        let status = host.describe_progress();
        return env.fail(format!(
            "node {node} halted although its disk has not failed since it started: {error}; \
             {status}"
        ));
    }

    env.stats.halts += 1;
    let delay = Nanos::from_millis(env.fault_rng.between(20, 500));
    env.restart(node, delay);
}

/// Describes a replica's state in one line.
fn describe(replica: &Replica) -> String {
    let role = match replica.leader() {
        Some(leader) if leader == replica.node_id() => "leads".into(),
        Some(leader) => format!("follows {leader}"),
        None => "has no leader".into(),
    };
    let voters: Vec<_> = replica.config().voters().map(|member| member.id.to_string()).collect();

    let log = replica.log();
    format!(
        "{}epoch {} {role} base {} commit {} durable {} last {} unknown {:?} config {} at {}",
        if replica.is_stateless() { "stateless, " } else { "" },
        replica.promised(),
        log.base().index,
        replica.commit(),
        replica.durable(),
        log.last_index(),
        log.first_unknown().map(|index| index.0),
        voters.join(","),
        log.config_index(),
    )
}
