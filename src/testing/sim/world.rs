//! The simulator's event loop. A `World` takes each event from the timeline, passes it to the part
//! that handles it, and decides when a phase ends.
//!
//! A run has three main phases. In the fault phase, faults are injected, and no acknowledged write
//! may be lost. In the healing phase, the faults have ended, and the cluster must serve clients
//! again within a time limit. In the converging phase, the clients stop, and all members must reach
//! the same state.

use anyhow::{Result, ensure};
use quorate_base::{Nanos, NodeId, Rng};

use crate::datacenters::{GATEWAY, Gateway};
use crate::door_clients::DoorClients;
use crate::environment::Environment;
use crate::epilogue::Epilogue;
use crate::event::Event;
use crate::faults::{NO_MEMORY_SEEDS, SwarmConfig};
use crate::host::IoEvent;
use crate::inject::{self, FaultInjector, membership, traps};
use crate::net::{NetTask, OwnedNetEvent, as_caller, as_outsider, as_session_client, caller_id};
use crate::outsiders::{self, Outsiders};
use crate::phases::Phase;
use crate::turn::{self, TurnResult};
use crate::{data_loss, final_checks, probes, resources, service};

/// The time limit for each phase after the faults, in virtual time.
const RECOVERY_TIMEOUT: Nanos = Nanos(20_000_000_000);
/// The extra time that the converging phase gets for the last Consul sessions to expire.
const CONSUL_EXPIRY_GRACE: Nanos = Nanos(22_000_000_000);
/// The interval at which the pending membership changes are sent to the leader.
const MEMBER_CHANGE_INTERVAL: Nanos = Nanos(50_000_000);

/// An environment and the actors that work on it. No part refers to the world.
pub struct World {
    pub env: Environment,
    pub door_clients: DoorClients,
    injector: FaultInjector,
    outsiders: Outsiders,
    epilogue: Epilogue,
    /// The other datacenter, which this world drives.
    remote: Option<Box<World>>,
    /// Passes on the other datacenter's requests, if this world is the remote one.
    gateway: Gateway,
}

impl World {
    /// Creates a world with the faults and parameters in `swarm`, and schedules the start of the
    /// nodes, the clients and the faults.
    pub fn new(seed: u64, mut swarm: SwarmConfig, rng: Rng) -> World {
        if NO_MEMORY_SEEDS.contains(&seed) {
            swarm.zero_memory_budget();
        }
        let mut env = Environment::new(seed, swarm, rng);

        env.bootstrap();
        for client in 0..env.clients.len() {
            let delay = Nanos(env.fault_rng.below(200_000_000));
            env.schedule(delay, Event::Client(client));
        }
        env.schedule(MEMBER_CHANGE_INTERVAL, Event::MemberChanges);
        inject::schedule_next_fault(&mut env);

        World {
            env,
            door_clients: DoorClients::default(),
            injector: FaultInjector::default(),
            outsiders: Outsiders::default(),
            epilogue: Epilogue::default(),
            remote: None,
            gateway: Gateway::default(),
        }
    }

    pub fn add_remote_datacenter(&mut self, mut remote: World) {
        remote.env.net.start(caller_id(GATEWAY));
        self.remote = Some(Box::new(remote));
    }

    /// Runs to the end, or to the first failure.
    pub fn run(&mut self) {
        while self.step() {}
        self.env.end_trace_check();
        self.finish_remote_datacenter();
    }

    /// Handles the events up to `time`, unless the run has ended.
    pub fn advance_to(&mut self, time: Nanos) {
        self.env.schedule_io();
        while !self.env.has_ended() && self.env.timeline.has_event_until(time) {
            self.step();
        }

        self.env.timeline.skip_to(time);
        self.env.net.now = self.env.now();
    }

    /// Handles events until `condition` holds. `goal` describes it in the trace and in the error.
    pub fn run_until(
        &mut self,
        goal: &str,
        timeout: Nanos,
        condition: impl Fn(&World) -> bool,
    ) -> Result<()> {
        self.env.log(|| format!("waiting until {goal}"));
        let deadline = self.env.now().plus(timeout);
        while !condition(self) {
            ensure!(
                self.step() && self.env.now() < deadline,
                "{goal}: timed out; {}",
                self.busy_reason()
            );
        }
        Ok(())
    }

    /// Handles the next event. Returns false when the run has ended.
    pub fn step(&mut self) -> bool {
        let Some(event) = self.env.timeline.next_event() else {
            self.env.fail("the event queue is empty");
            return false;
        };
        self.env.stats.events += 1;

        self.handle_event(event);
        self.step_remote_datacenter();
        self.env.schedule_io();
        self.door_clients.track_partitions(&self.env);
        self.advance_phase();
        !self.env.has_ended()
    }

    fn handle_event(&mut self, event: Event) {
        let env = &mut self.env;
        if event.process().is_some_and(|(node, boot)| env.cluster[node].boot != boot) {
            return; // That process has ended.
        }

        match event {
            Event::Start { node, .. } => self.on_start_due(node),
            Event::Turn { node, due_at, .. } => self.on_turn_due(node, due_at),
            Event::Resume { node, .. } => self.resume(node),
            Event::Disk { node, op_id, .. } => self.complete_disk_op(node, op_id),
            Event::Net(task) => self.run_net_task(task),
            Event::Probe { node, probe, .. } => {
                let oracle = self.door_clients.catalog_oracle(&env.swarm);
                probes::complete(env, oracle.as_deref(), node, *probe);
            }

            Event::Client(client) => {
                service::step_client(env, client, self.door_clients.are_writes_paused());
            }
            Event::SessionClient(index) => self.door_clients.step_session_client(env, index),
            Event::Caller(index) => self.door_clients.step_caller(env, index),
            Event::FirstSeconds => self.door_clients.step_first_seconds(env),
            Event::Outsider(index) => self.outsiders.step(env, &mut self.injector, index),
            Event::Disconnect(index, conn) => self.outsiders.disconnect(env, index, conn),

            Event::Fault => self.on_fault_due(),
            Event::FaultStep(step) => self.injector.run_step(env, step),
            Event::TargetedFault { node, action, .. } => traps::apply(env, node, action),
            Event::LeaderFault(action) => {
                if let Some(leader) = env.cluster.leader() {
                    traps::apply(env, leader, action);
                }
            }
            Event::MemberChanges => {
                membership::submit_changes(env);
                env.schedule(MEMBER_CHANGE_INTERVAL, Event::MemberChanges);
            }
        }
    }

    fn on_fault_due(&mut self) {
        if !self.env.is_fault_phase() {
            return;
        }

        if !self.door_clients.step_outage(&mut self.env) {
            self.injector.inject(&mut self.env);
        }
        inject::schedule_next_fault(&mut self.env);
    }

    // Delivering I/O.

    fn complete_disk_op(&mut self, node: NodeId, op_id: u64) {
        if let Some(event) = self.env.cluster[node].disk.complete(op_id) {
            self.env.timeline.mix(op_id);
            self.deliver(node, IoEvent::Disk(event));
        }
    }

    fn run_net_task(&mut self, task: NetTask) {
        let env = &mut self.env;
        env.net.now = env.now();
        let Some((node, event)) = env.net.run_task(task) else { return };
        env.timeline.mix(u64::from(node.0));

        match (as_session_client(node), as_caller(node), as_outsider(node)) {
            (Some(index), ..) => self.door_clients.on_session_client_event(env, index, event),
            (_, Some(GATEWAY), _) => self.gateway.on_event(event),
            (_, Some(index), _) => self.door_clients.on_caller_event(env, index, event),
            (.., Some(index)) => self.outsiders.on_event(env, index, event),
            _ => self.deliver(node, IoEvent::Net(event)),
        }
    }

    /// Passes an I/O event to a node's process, and schedules its next turn.
    pub fn deliver(&mut self, node: NodeId, event: IoEvent) {
        let env = &mut self.env;
        let now = env.now();
        let scheduler = &mut env.cluster[node].scheduler;
        if scheduler.is_paused(now) {
            return scheduler.defer(event);
        }

        if let IoEvent::Net(OwnedNetEvent::Bytes { conn, .. }) = &event {
            self.door_clients.on_bytes_received(env, node, *conn);
        }

        let host = &mut env.cluster[node];
        let local_now = host.clock.local(now);
        let Some((process, mut ports)) = host.process_with_ports(now, &mut env.net) else { return };
        process.on_event(local_now, event, &mut ports);

        let time_factor = host.scheduler.slowdown_factor();
        turn::wake_after_work(env, node, time_factor);
    }

    // Running the nodes' processes.

    fn on_start_due(&mut self, node: NodeId) {
        let host = &self.env.cluster[node];
        if host.should_run && !host.is_running() {
            self.start(node);
        }
    }

    pub fn start(&mut self, node: NodeId) {
        self.env.start(node, |env| self.door_clients.on_node_started(env, node));
    }

    fn resume(&mut self, node: NodeId) {
        let now = self.env.now();
        let scheduler = &mut self.env.cluster[node].scheduler;
        if scheduler.is_paused(now) {
            return; // A later fault has extended the pause.
        }

        for event in scheduler.take_backlog() {
            self.deliver(node, event);
        }
        self.env.wake(node, Nanos(0));
    }

    fn on_turn_due(&mut self, node: NodeId, due_at: Nanos) {
        if !self.env.cluster[node].scheduler.take_turn(due_at) {
            return;
        }

        resources::measure(&mut self.env, node);
        let Some(result) = turn::run(&mut self.env, node) else { return };
        self.check_turn(node, &result);

        service::track_stale_writes(&mut self.env, node, !result.has_more_work);
        service::collect_responses(&mut self.env, node);
        self.injector.fire_traps(&mut self.env, node);
        turn::schedule_next(&mut self.env, node, &result);
    }

    /// Shows the effects of a node's turn to all oracles.
    fn check_turn(&mut self, node: NodeId, result: &TurnResult) {
        let env = &mut self.env;
        env.check_trace(node, false);
        let oracle = self.door_clients.catalog_oracle(&env.swarm);
        probes::schedule(env, oracle, node);
        self.door_clients.check_models(env, node);
        resources::check_command_work(env, node);

        match env.oracles.check_turn(&env.cluster, node, env.timeline.now()) {
            Ok(()) => turn::handle_halt(env, node),
            Err(error) => env.fail(error),
        }

        outsiders::check_admin_commands(env, node);
        self.door_clients.check_sessions(env, node, result.has_sent_bytes);
    }

    // The other datacenter.

    fn step_remote_datacenter(&mut self) {
        if let Some(remote) = &mut self.remote {
            remote.advance_to(self.env.now());
            remote.gateway.step(&mut remote.env.net, self.env.now());
        }
    }

    fn finish_remote_datacenter(&mut self) {
        let Some(mut remote) = self.remote.take() else { return };
        if remote.env.phase() != Phase::Finished {
            remote.run();
        }

        if let Some(failure) = remote.env.failure() {
            self.env.fail(format!("{failure} (in dc2)"));
        }
    }

    // The phases.

    fn advance_phase(&mut self) {
        let env = &mut self.env;
        if !env.is_fault_phase() && env.stats.events.is_multiple_of(64) {
            membership::configure_trusted_peers(&mut env.cluster);
        }

        let elapsed = env.phases.elapsed(env.now());
        match env.phase() {
            Phase::Faults => self.advance_faults(elapsed),
            Phase::Healing => self.advance_healing(elapsed),
            Phase::Converging => self.advance_converging(elapsed),
            Phase::DataLoss => self.epilogue.check_loss_reported(env, elapsed > RECOVERY_TIMEOUT),
            Phase::Script | Phase::Finished => {}
        }
    }

    fn advance_faults(&mut self, elapsed: Nanos) {
        let env = &mut self.env;
        let is_complete = env.stats.faults >= env.swarm.fault_count
            && env.stats.crashes > 0
            && env.clients.acked_count >= env.swarm.ops_min / 5 * 4;

        if is_complete || elapsed > env.swarm.fault_phase_max {
            self.injector.stop(env);
            self.epilogue.capture_disk_image(env);
            env.enter_phase(Phase::Healing);
        }
    }

    fn advance_healing(&mut self, elapsed: Nanos) {
        let env = &mut self.env;
        let served_ops = env.acked_in_phase();
        self.epilogue.capture_late_image(env, served_ops);

        let has_recovered = env.has_enough_acks() && !env.cluster.is_changing_members();
        if self.door_clients.advance_script(env, has_recovered) {
            env.enter_phase(Phase::Converging);
        } else if elapsed > RECOVERY_TIMEOUT && !self.end_if_unrecoverable() {
            let cluster = &self.env.cluster;
            let leader = cluster.leader().map(|leader| cluster[leader].describe_progress());
            let error = format!(
                "32: {served_ops} operations served in {} s without faults; pending membership \
                 changes: {:?}; {}; the leader: {}",
                elapsed.0 / 1_000_000_000,
                cluster.pending_changes(),
                self.busy_reason(),
                leader.unwrap_or_default()
            );
            self.env.fail(error);
        }
    }

    fn advance_converging(&mut self, elapsed: Nanos) {
        self.epilogue.check_restored_disk(&mut self.env);
        self.door_clients.stop_one_server(&mut self.env, elapsed);

        let has_converged = self.env.stats.events.is_multiple_of(16) && self.has_converged();
        if has_converged && !self.epilogue.step(&mut self.env) {
            self.finish();
        } else if elapsed > self.convergence_timeout() && !self.end_if_unrecoverable() {
            let reason = self.busy_reason();
            self.env.fail(format!("32: the members have not converged: {reason}"));
        }
    }

    fn convergence_timeout(&self) -> Nanos {
        let swarm = &self.env.swarm;
        let has_consul_sessions = swarm.has_consul_clients || swarm.has_lock_recipes;
        if has_consul_sessions {
            RECOVERY_TIMEOUT.plus(CONSUL_EXPIRY_GRACE)
        } else {
            RECOVERY_TIMEOUT
        }
    }

    fn has_converged(&self) -> bool {
        // The first condition only saves the time to format a reason.
        self.env.cluster.replicas().all(|replica| replica.last_index() == replica.commit())
            && self.busy_reason().is_empty()
    }

    /// Describes why the cluster has not converged. Returns an empty string if it has.
    pub fn busy_reason(&self) -> String {
        final_checks::busy_reason(&self.env)
            .or_else(|| self.door_clients.busy_reason(&self.env))
            .unwrap_or_default()
    }

    /// Runs the checks that need the history of the whole run. Some worlds then lose data.
    fn finish(&mut self) {
        let env = &mut self.env;
        let result = final_checks::check_all(env, &self.door_clients);
        env.fail_on_error(result);

        let has_data_loss = env.swarm.loses_all_copies
            && env.failure().is_none()
            && self.epilogue.lose_all_copies(env);
        env.enter_phase(if has_data_loss { Phase::DataLoss } else { Phase::Finished });
    }

    /// Ends the run if there is no leader and committed data is missing from all disks. For
    /// example, one disk has lost a batch, another has lost the snapshot that covers it, and the
    /// third never had either. The run passes only if a node reports the election deadlock.
    fn end_if_unrecoverable(&mut self) -> bool {
        if !data_loss::is_cluster_blocked(&mut self.env) {
            return false;
        }

        if data_loss::is_reported(&self.env.cluster) {
            self.env.stats.election_deadlocks += 1;
            self.env.enter_phase(Phase::Finished);
        } else {
            let reason = self.busy_reason();
            self.env.fail(format!(
                "19: committed data is lost and no node can lead, but none reports it: {reason}"
            ));
        }
        true
    }
}
