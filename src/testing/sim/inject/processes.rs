//! Faults of processes and clocks.

use quorate_base::{Nanos, NodeId};

use crate::environment::Environment;
use crate::event::FaultStep;

/// Kills the node's process, and restarts it later.
pub fn crash(env: &mut Environment, node: NodeId) {
    env.stats.crashes += 1;
    env.kill(node, false);
    start_later(env, node);
}

/// Like `crash`, and the host loses power.
pub fn cut_power(env: &mut Environment, node: NodeId) {
    env.stats.crashes += 1;
    env.kill(node, true);
    start_later(env, node);
}

/// Like `cut_power`, and the host loses power again during recovery.
pub fn cut_power_twice(env: &mut Environment, node: NodeId) {
    env.stats.crashes += 1;
    env.kill(node, true);

    let write_count = env.fault_rng.below(8) as u32;
    env.cluster[node].disk.countdown.start(write_count);
    start_later(env, node);
}

fn start_later(env: &mut Environment, node: NodeId) {
    let delay_ms = env.fault_rng.between(1, env.swarm.election_timeout_ms * 3);
    env.start_after(node, Nanos::from_millis(delay_ms));
}

/// Pauses the node's process, if it is running.
pub fn pause(env: &mut Environment, node: NodeId, duration: Nanos) {
    if env.cluster[node].is_running() {
        env.net.record_disturbance(node);
        env.pause(node, duration);
    }
}

pub fn slow_down(env: &mut Environment, node: NodeId, duration: Nanos) {
    env.net.record_disturbance(node);
    env.cluster[node].scheduler.set_slowdown_factor(100);
    env.schedule(duration, FaultStep::RestoreSpeed(node));
}

/// Moves the wall clock by one or ten years, or by six minutes or an hour.
pub fn jump_wall_clock(env: &mut Environment, node: NodeId) {
    let unit_count = *env.fault_rng.pick(&[-10, -1, 1, 10]);
    let unit_ms = if env.fault_rng.chance(0.5) { 31_557_600_000 } else { 360_000 };
    env.cluster[node].clock.jump(unit_count * unit_ms);
}

pub fn drift_clock(env: &mut Environment, node: NodeId, duration: Nanos) {
    let rate_per_mille = env.fault_rng.between(900, 1100);
    env.cluster[node].clock.drift(env.timeline.now(), rate_per_mille);
    env.schedule(duration, FaultStep::RestoreClock(node));
    env.wake(node, Nanos(0));
}

pub fn restore_clock(env: &mut Environment, node: NodeId) {
    env.cluster[node].clock.drift(env.timeline.now(), 1000);
    env.wake(node, Nanos(0));
}
