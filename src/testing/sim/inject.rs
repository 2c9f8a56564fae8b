//! Injects faults and ends them.

mod disks;
pub mod membership;
pub mod network;
pub mod processes;
mod targeted;
pub mod traps;

use quorate_base::{Nanos, NodeId};
use quorate_pipeline::message::AdminRequest;
use traps::Traps;

use crate::environment::Environment;
use crate::event::{Event, FaultStep};
use crate::faults::Fault;
use crate::random::exponential;

/// Injects faults only in the fault phase. Afterwards it only ends them.
#[derive(Default)]
pub struct FaultInjector {
    traps: Traps,
    /// The node whose last batch was corrupted. The other disks must not fail, because one of them
    /// may hold the only copy of that batch (seed 9313).
    corrupted_node: Option<NodeId>,
}

/// What a fault may affect. It is drawn in the same way for all kinds of faults.
struct Target {
    running_nodes: Vec<NodeId>,
    /// One of the running nodes.
    node: NodeId,
    /// The leader, or `node` if there is none.
    leader: NodeId,
    duration: Nanos,
}

pub fn schedule_next_fault(env: &mut Environment) {
    let delay_us = 1_000 + exponential(&mut env.fault_rng, env.swarm.fault_interval_us);
    env.schedule(Nanos(delay_us * 1_000), Event::Fault);
}

impl FaultInjector {
    /// Injects one of this world's faults, chosen at random.
    pub fn inject(&mut self, env: &mut Environment) {
        let fault = *env.fault_rng.pick(&env.swarm.enabled_faults);
        let running_nodes = env.cluster.running_nodes();
        if running_nodes.is_empty() {
            return;
        }

        let node = *env.fault_rng.pick(&running_nodes);
        let leader = env.cluster.leader().unwrap_or(node);
        env.log(|| format!("fault: {fault:?} (node {node}, leader {leader})"));
        env.stats.faults += 1;

        // In a third of the worlds, the faults meet nodes that are shrinking their files.
        if env.swarm.fault_count % 3 == 1 && env.stats.faults.is_multiple_of(3) {
            running_nodes.iter().for_each(|node| env.defragment(*node));
        }

        let duration_ms = env.fault_rng.between(1, env.swarm.election_timeout_ms * 6);
        let duration = Nanos::from_millis(duration_ms);
        self.begin(env, fault, Target { running_nodes, node, leader, duration });
    }

    fn begin(&mut self, env: &mut Environment, fault: Fault, target: Target) {
        let Target { running_nodes, node, leader, duration } = target;
        let traps = &mut self.traps;
        match fault {
            Fault::Crash => processes::crash(env, node),
            Fault::PowerLoss => processes::cut_power(env, node),
            Fault::CrashAll => {
                running_nodes.into_iter().for_each(|node| processes::cut_power(env, node));
            }
            Fault::CrashInRecovery => processes::cut_power_twice(env, node),
            Fault::Pause => processes::pause(env, node, duration),
            Fault::SlowCore => processes::slow_down(env, node, duration),
            Fault::WallJump => processes::jump_wall_clock(env, node),
            Fault::ClockDrift => processes::drift_clock(env, node, duration),

            Fault::Isolate => network::isolate(env, &[node], duration),
            Fault::IsolateLeader => network::isolate(env, &[leader], duration),
            Fault::Minority => network::isolate_minority(env, running_nodes, duration),
            Fault::RingPartition => network::form_ring(env, &running_nodes, duration),
            Fault::BridgePartition => network::form_bridge(env, &running_nodes, duration),
            Fault::OneWayCut => network::cut_one_way(env, node, &running_nodes, duration),
            Fault::Flap => network::begin_flapping(env, node, &running_nodes),
            Fault::StallLinks => network::stall_links(env, &running_nodes, duration),
            Fault::CloseLeaderLinks => network::reset_connections(env, &[leader]),
            Fault::RefuseConnections => network::refuse_connections(env, leader, duration),
            Fault::ResetStorm => self.run_step(env, FaultStep::ResetConnections(5)),

            Fault::FlipBit | Fault::BadSector | Fault::StalePage => {
                disks::corrupt_page(env, node, fault, duration);
            }
            Fault::DeadDisk if self.corrupted_node.is_some_and(|other| other != node) => {}
            Fault::DeadDisk => disks::fail(env, node, duration),
            Fault::FullDisk => disks::fill(env, node, duration),
            Fault::SlowDisk => disks::slow_down(env, node, duration),
            Fault::CorruptTail => self.corrupt_tail(env, node),
            Fault::CorruptBodyAndFrame => disks::corrupt_body_and_frame(env, node),
            Fault::CorruptSnapshot => self.run_step(env, FaultStep::CorruptSnapshot(50)),
            Fault::LoseLastBatch => self.lose_last_batch(env, 50),

            Fault::Transfer => targeted::transfer_leadership(env, leader),
            Fault::Snapshot => env.send_admin_request(leader, AdminRequest::Snapshot),
            Fault::ChangeMembers => membership::plan_replacement(env, traps),
            Fault::Wipe => membership::wipe_disk(env),

            Fault::AtTrigger => traps.set_random(env),
            Fault::ShortEpochs => traps.set_for_new_leaders(env),
            Fault::IsolateLeaderSlowDisk => targeted::isolate_with_unsynced_tail(env, leader),
            Fault::IsolateLeaderStalledDisk => {
                targeted::isolate_with_stalled_disk(env, traps, leader);
            }
            Fault::TwoLeaders => targeted::create_two_leaders(env, traps, leader),
            Fault::ForgottenLease => targeted::begin_lease_fault(env, leader),
            Fault::LateMessages => targeted::delay_follower_messages(env, node, leader),
            Fault::LateWrite => targeted::delay_leader_writes(env),
        }
    }

    pub fn run_step(&mut self, env: &mut Environment, step: FaultStep) {
        env.net.now = env.now();
        match step {
            FaultStep::RestoreLinks(links) => network::restore_links(env, &links),
            FaultStep::AcceptConnections => env.net.refusing_node = None,
            FaultStep::RestoreSpeed(node) => env.cluster[node].scheduler.set_slowdown_factor(1),
            FaultStep::RestoreDisk(node) => disks::restore(env, node),
            FaultStep::RestoreClock(node) => processes::restore_clock(env, node),
            FaultStep::Flap(a, b, remaining_count) => network::flap(env, a, b, remaining_count),

            // The remaining steps continue a fault, which must not outlast the fault phase.
            _ if !env.is_fault_phase() => {}
            FaultStep::ResetConnections(0)
            | FaultStep::CorruptSnapshot(0)
            | FaultStep::LoseLastBatch(0) => {}
            FaultStep::ResetConnections(count) => network::reset_all_connections(env, count - 1),
            FaultStep::CorruptSnapshot(count) => disks::corrupt_snapshot(env, count - 1),
            FaultStep::LoseLastBatch(count) => self.lose_last_batch(env, count - 1),
            FaultStep::MaybeIsolate(node) => network::maybe_isolate(env, node),
            FaultStep::TransferBack(node) => targeted::transfer_back(env, node),
            FaultStep::PartitionFollower(leader, follower) => {
                targeted::partition_follower(env, leader, follower);
            }
            FaultStep::RestartFollowers(leader, follower) => {
                targeted::restart_followers(env, leader, follower);
            }
            FaultStep::Rollback(stale_page) => disks::roll_back(env, stale_page),
        }
    }

    fn corrupt_tail(&mut self, env: &mut Environment, node: NodeId) {
        if disks::corrupt_tail(env, node) {
            self.corrupted_node = Some(node);
        }
    }

    fn lose_last_batch(&mut self, env: &mut Environment, remaining_attempts: u32) {
        if let Some(node) = disks::lose_last_batch(env, remaining_attempts) {
            self.corrupted_node = Some(node);
        }
    }

    /// Injects `Fault::ChangeMembers`.
    pub fn plan_member_change(&mut self, env: &mut Environment) {
        membership::plan_replacement(env, &mut self.traps);
    }

    /// Fires the traps for the triggers that this node has just reached.
    pub fn fire_traps(&mut self, env: &mut Environment, node: NodeId) {
        self.traps.fire(env, node);
    }

    /// Ends all faults. Existing damage remains.
    pub fn stop(&mut self, env: &mut Environment) {
        let now = env.now();
        env.net.now = now;
        env.net.heal();
        self.traps.clear();

        for host in env.cluster.iter_mut() {
            host.disk.options.clear_faults();
            host.disk.countdown.cancel();
            host.clock.drift(now, 1000);
            host.scheduler.set_slowdown_factor(1);
        }

        for node in env.cluster.ids_where(|host| host.should_run && !host.is_running()) {
            env.start_after(node, Nanos::from_millis(10));
        }
    }
}
