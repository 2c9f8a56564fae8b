//! The simulator's event loop: a queue of events ordered by virtual time, and their handlers.
//!
//! A run has three main phases. In the fault phase, faults are injected, and no acknowledged write
//! may be lost. In the healing phase, the faults have ended, and the cluster must serve clients
//! again within a time limit. In the converging phase, the clients stop, and all members must reach
//! the same state.

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Display;

use anyhow::{Result, anyhow, bail, ensure};
use quorate_base::{
    BootCount, ConnId, Incarnation, Member, MemberId, Membership, Nanos, NodeId, Rng, Role,
};
use quorate_wal as wal;

use crate::atlas::FaultAtlas;
use crate::callers::Callers;
use crate::callers::first_seconds::FirstSeconds;
use crate::clients::{ClientOptions, Clients};
use crate::datacenters::{GATEWAY, Wan};
use crate::disk::VirtualDisk;
use crate::epilogue::Epilogue;
use crate::faults::{NO_MEMORY_SEEDS, SwarmConfig, exponential};
use crate::final_checks::describe;
use crate::inject::FaultStep;
use crate::machine::{CLUSTER, IoEvent, Machine, Machines, VirtualPorts};
use crate::net::{
    NetTask, OwnedNetEvent, VirtualNet, address, as_caller, as_outsider, as_session_client,
    caller_id, session_client_id,
};
use crate::oracles::Oracles;
use crate::outsiders::{FORGED_EPOCH_MIN, Outsiders};
use crate::phases::Phase;
use crate::probes::PendingProbe;
use crate::run::Scenario;
use crate::sessions::SessionClients;
use crate::stats::Stats;
use crate::targeted_faults::{FaultAction, Trap};
use crate::trace_check::TraceCheck;

/// A node that runs more than this many turns without sleeping counts as being in a busy loop.
const BUSY_TURNS_MAX: u32 = 20_000;
/// The salt for the seeds of worlds with session clients, which makes them differ from plain
/// worlds.
const SESSIONS_SEED_SALT: u64 = 0x7a6b << 32;
/// The salt for the seeds of worlds with `Callers`, the simulated clients of the doors.
const CALLERS_SEED_SALT: u64 = 0x6b76 << 32;
/// The number of extra machines that may join the initial members.
pub const SPARE_MACHINES: u8 = 2;

#[derive(Debug)]
pub enum Event {
    Turn { node: NodeId, boot: u64, due_at: Nanos },
    Disk { node: NodeId, boot: u64, op_id: u64 },
    Net(NetTask),
    Client(usize),
    SessionClient(usize),
    Caller(usize),
    Outsider(usize),
    Probe { node: NodeId, boot: u64, probe: Box<PendingProbe> },
    Disconnect(usize, ConnId),
    Fault,
    FaultStep(FaultStep),
    Start { node: NodeId, boot: u64 },
    Resume { node: NodeId, boot: u64 },
    TargetedFault { node: NodeId, boot: u64, action: FaultAction },
    LeaderFault(FaultAction),
    MemberChanges,
    FirstSeconds,
}

/// A running hash of all events. If `is_printed` is set, the run also prints the events.
#[derive(Debug, Default)]
pub struct Trace {
    pub hash: u64,
    pub is_printed: bool,
    /// The last printed state of each node.
    last_printed_states: [String; 16],
}

impl Trace {
    fn mix(&mut self, number: u64) {
        self.hash = (self.hash.rotate_left(5) ^ number).wrapping_mul(0x517c_c1b7_2722_0a95);
    }
}

pub struct World {
    pub seed: u64,
    pub swarm: SwarmConfig,
    pub now: Nanos,
    /// The scheduled events, ordered by time, then by a random tie-breaker, then by insertion.
    events: BTreeMap<(Nanos, u32, u64), Event>,
    event_sequence: u64,
    /// The generator for the tie-breakers between simultaneous events, and for the duration of
    /// turns.
    pub(super) rng: Rng,
    /// The generator for faults and their timing.
    pub fault_rng: Rng,
    pub machines: Machines,
    pub net: VirtualNet,
    pub clients: Clients,
    pub session_clients: Option<Box<SessionClients>>,
    pub callers: Option<Box<Callers>>,
    pub first_seconds: Option<Box<FirstSeconds>>,
    pub outsiders: Option<Outsiders>,
    pub wan: Wan,
    pub oracles: Oracles,
    pub trace_check: Option<TraceCheck>,
    pub stats: Stats,
    pub trace: Trace,
    pub phase: Phase,
    pub(super) phase_started_at: Nanos,
    pub(super) faults_ended_at: Nanos,
    pub(super) acked_before_phase: u64,
    /// The highest feature level that any node has reached.
    pub feature_level: u16,
    /// Pending membership changes, in order. Each entry gives a node's new role, or `None` to
    /// remove the node.
    pub pending_changes: VecDeque<(NodeId, Option<Role>)>,
    /// The node whose last batch was corrupted. The other disks must not fail, because one of them
    /// may hold the only copy of that batch (seed 9313).
    pub(super) corrupted_node: Option<NodeId>,
    /// Clients start no operations before this time.
    pub clients_paused_until: Nanos,
    /// Faults that wait for a node to reach a `Trigger`.
    pub traps: Vec<Trap>,
    pub epilogue: Epilogue,
    pub failure: Option<String>,
}

impl World {
    pub fn new(seed: u64) -> World {
        let mut rng = Rng::new(seed);
        let swarm = SwarmConfig::random(&mut rng);
        World::from_swarm(seed, swarm, rng)
    }

    /// Creates a world with ZooKeeper clients that test sessions.
    pub fn with_session_clients(seed: u64) -> World {
        let mut rng = Rng::new(seed ^ SESSIONS_SEED_SALT);
        let swarm = SessionClients::random_swarm(&mut rng);
        let session_clients = SessionClients::new(&mut rng, &swarm);
        let mut world = World::from_swarm(seed, swarm, rng);
        for index in 0..session_clients.client_count() {
            world.net.start(session_client_id(index));
            world.schedule(Nanos::from_millis(300), Event::SessionClient(index));
        }
        world.session_clients = Some(Box::new(session_clients));
        world
    }

    /// Creates a world with callers: native clients and, depending on `scenario`, clients of other
    /// doors.
    pub fn with_callers(seed: u64, scenario: Scenario) -> World {
        let mut rng = Rng::new(seed ^ CALLERS_SEED_SALT);
        let mut swarm = Callers::random_swarm(&mut rng);
        swarm.has_zk_clients = scenario == Scenario::Native && seed % 3 == 2;
        swarm.has_etcd_clients = scenario == Scenario::Etcd;
        swarm.has_consul_clients = scenario == Scenario::Consul;
        if scenario == Scenario::FirstSeconds {
            swarm.adapt_to_first_seconds();
        }
        World::from_swarm_with_callers(seed, swarm, rng)
    }

    pub(super) fn from_swarm_with_callers(seed: u64, swarm: SwarmConfig, mut rng: Rng) -> World {
        let callers = Callers::new(&mut rng, &swarm);
        let mut world = World::from_swarm(seed, swarm, rng);
        for index in callers.machines() {
            world.net.start(caller_id(index));
            world.schedule(Nanos::from_millis(100), Event::Caller(index));
        }
        world.callers = Some(Box::new(callers));
        world
    }

    /// Creates a world with the faults and parameters in `swarm`.
    pub fn from_swarm(seed: u64, mut swarm: SwarmConfig, mut rng: Rng) -> World {
        if NO_MEMORY_SEEDS.contains(&seed) {
            swarm.zero_memory_budget();
        }
        let voter_count = swarm.voter_count;
        let mut net = VirtualNet::new(rng.fork());
        net.options = swarm.net_options.clone();
        let nodes: Vec<NodeId> = (1..=voter_count).map(NodeId).collect();
        let client_options = ClientOptions {
            count: swarm.client_count.unwrap_or_else(|| rng.between(4, 24) as usize),
            register_count: rng.between(1, 6) as u32,
            read_chance: 0.1 + 0.6 * rng.next_f64(),
            swap_chance: rng.next_f64(),
            local_read_chance: 0.3 * rng.next_f64(),
            think_time_us: 1 << rng.between(2, 14),
            timeout: Nanos::from_millis(rng.between(200, 2_000)),
            retry_chance: if rng.chance(0.5) { rng.next_f64() } else { 0.0 },
        };

        let clients = Clients::new(rng.fork(), client_options, &nodes);
        let new_machine = |id| {
            let atlas = FaultAtlas::new(NodeId(id), voter_count, seed, swarm.wipeable_node);
            let mut disk = VirtualDisk::new(rng.fork(), atlas);
            disk.options = swarm.disk_options.clone();
            Machine {
                should_run: id <= voter_count,
                ..Machine::new(NodeId(id), disk, Nanos(rng.below(1 << 40)))
            }
        };
        let machines = Machines((1..=voter_count + SPARE_MACHINES).map(new_machine).collect());

        let mut world = World {
            seed,
            now: Nanos(1),
            events: BTreeMap::new(),
            event_sequence: 0,
            fault_rng: rng.fork(),
            rng,
            machines,
            net,
            clients,
            session_clients: None,
            callers: None,
            first_seconds: None,
            outsiders: None,
            wan: Wan::default(),
            oracles: Oracles::default(),
            trace_check: None,
            stats: Stats::default(),
            trace: Trace::default(),
            phase: Phase::Faults,
            phase_started_at: Nanos(0),
            faults_ended_at: Nanos(0),
            acked_before_phase: 0,
            feature_level: 1,
            pending_changes: VecDeque::new(),
            corrupted_node: None,
            clients_paused_until: Nanos(0),
            traps: Vec::new(),
            epilogue: Epilogue::default(),
            failure: None,
            swarm,
        };
        world.bootstrap();
        world
    }

    /// Formats the initial members' disks, and schedules the start of the nodes, the clients and
    /// the faults.
    fn bootstrap(&mut self) {
        // In half of the worlds, the initial configuration lists the members' incarnations. In the
        // others, the members must learn them from each other before the first election.
        let pins_incarnations = self.seed % 4 < 2 || self.swarm.has_outsiders;
        let initial_member = |id: NodeId| {
            let incarnation =
                if pins_incarnations { self.next_incarnation(id) } else { Incarnation::UNKNOWN };
            Member::new(id, incarnation, Role::Voter, address(id).to_string())
        };
        let config =
            Membership::new((1..=self.swarm.voter_count).map(NodeId).map(initial_member).collect());
        self.trace_check = Some(TraceCheck::new(&config));
        for id in (1..=self.swarm.voter_count).map(NodeId) {
            self.format(id, config.clone());
            let delay = Nanos(self.fault_rng.below(5_000_000));
            self.start_after(id, delay);
        }
        for client in 0..self.clients.len() {
            let client_delay = Nanos(self.fault_rng.below(200_000_000));
            self.schedule(client_delay, Event::Client(client));
        }
        self.schedule(Nanos::from_millis(50), Event::MemberChanges);
        self.schedule_next_fault();
    }

    /// Formats a new disk for a member. A joining member gets an empty configuration.
    pub fn format(&mut self, node: NodeId, config: Membership) {
        let params = self.swarm.params;
        let incarnation = self.next_incarnation(node);
        // Derive the first boot count from the random incarnation. It may thus be lower than that
        // of the previous disk, as if the wall clock had gone back.
        let boot = BootCount(incarnation.0 >> 20);
        let previous_incarnation =
            std::mem::replace(&mut self.machines[node].incarnation, incarnation);
        self.record_former_member(MemberId { id: node, incarnation: previous_incarnation });
        let disk = &mut self.machines[node].disk;
        disk.wipe();
        let options = std::mem::take(&mut disk.options);
        wal::format(disk, CLUSTER, MemberId { id: node, incarnation }, config, boot, &params)
            .expect("formatting an empty disk without faults succeeds");
        disk.options = options;
        disk.durability.incarnation = incarnation;
        self.trace_check
            .iter_mut()
            .for_each(|check| check.on_format(MemberId { id: node, incarnation }));
    }

    /// The incarnation that a disk gets if it is formatted now.
    fn next_incarnation(&self, node: NodeId) -> Incarnation {
        let mut rng = Rng::new(self.seed ^ u64::from(node.0) << 56 ^ self.now.0.rotate_left(8));
        Incarnation(rng.next_u64().max(1))
    }

    /// The node with the highest epoch among those that consider themselves the leader.
    pub fn leader(&self) -> Option<NodeId> {
        let leaders = self.machines.replicas().filter(|replica| replica.is_leader());
        leaders.max_by_key(|replica| replica.promised()).map(|replica| replica.node_id())
    }

    pub fn schedule(&mut self, delay: Nanos, event: Event) {
        let due_at = self.now.plus(delay);
        self.event_sequence += 1;
        let tie_breaker = self.rng.next_u64() as u32;
        self.events.insert((due_at, tie_breaker, self.event_sequence), event);
    }

    /// Ends the run. Only the first failure is kept.
    pub fn fail(&mut self, error: impl Display) {
        self.failure.get_or_insert_with(|| error.to_string());
    }

    pub fn log(&self, message: impl FnOnce() -> String) {
        if self.trace.is_printed {
            println!("{:>14.6} {}", self.now.0 as f64 / 1e9, message());
        }
    }

    /// Runs to the end, or to the first failure.
    pub fn run(&mut self) {
        while self.step() {}
        self.end_trace_check();
        self.finish_remote_datacenter();
    }

    /// Handles the events up to `time`, unless the run has ended.
    pub fn advance_to(&mut self, time: Nanos) {
        self.schedule_io();
        let is_due = |world: &World| {
            world.events.first_key_value().is_some_and(|((due_at, ..), _)| *due_at <= time)
        };
        while self.phase != Phase::Finished && self.failure.is_none() && is_due(self) {
            self.step();
        }
        self.now = self.now.max(time);
        self.net.now = self.now;
    }

    /// Handles the next event. Returns false when the run has ended.
    pub fn step(&mut self) -> bool {
        let Some(((time, ..), event)) = self.events.pop_first() else {
            self.fail("the event queue is empty");
            return false;
        };
        self.now = self.now.max(time);
        self.stats.events += 1;
        self.trace.mix(self.now.0);
        self.handle_event(event);
        self.step_remote_datacenter();
        self.schedule_io();
        self.track_partitions();
        self.advance_phase();
        self.phase != Phase::Finished && self.failure.is_none()
    }

    fn handle_event(&mut self, event: Event) {
        match event {
            Event::Turn { node, boot, due_at } => {
                let machine = &mut self.machines[node];
                if machine.boot == boot && machine.wake_at == due_at {
                    self.turn(node);
                }
            }
            Event::Disk { node, boot, op_id } => {
                let machine = &mut self.machines[node];
                if machine.boot == boot
                    && let Some(io_event) = machine.disk.complete(op_id)
                {
                    self.trace.mix(op_id);
                    self.deliver(node, IoEvent::Disk(io_event));
                }
            }
            Event::Net(task) => {
                self.net.now = self.now;
                if let Some((node, io_event)) = self.net.run_task(task) {
                    self.trace.mix(u64::from(node.0));
                    match (as_session_client(node), as_caller(node), as_outsider(node)) {
                        (Some(index), ..) => self.on_session_client_event(index, io_event),
                        (_, Some(GATEWAY), _) => self.wan.gateway_events.push(io_event),
                        (_, Some(index), _) => self.deliver_to_reader_or_caller(index, io_event),
                        (.., Some(index)) => self.on_outsider_event(index, io_event),
                        _ => self.deliver(node, IoEvent::Net(io_event)),
                    }
                }
            }
            Event::Client(client) => self.step_client(client),
            Event::SessionClient(index) => self.step_session_client(index),
            Event::Caller(index) => self.step_caller(index),
            Event::FirstSeconds => self.step_first_seconds(),
            Event::Outsider(index) => self.step_outsider(index),
            Event::Probe { node, boot, probe } if self.machines[node].boot == boot => {
                self.complete_probe(node, *probe)
            }
            Event::Probe { .. } => {}
            Event::Disconnect(index, conn) => self.disconnect_outsider(index, conn),
            Event::Fault => {
                if self.phase == Phase::Faults {
                    if !self.step_outage() {
                        self.inject();
                    }
                    self.schedule_next_fault();
                }
            }
            Event::FaultStep(step) => self.run_fault_step(step),
            Event::Start { node, boot } => {
                let machine = &mut self.machines[node];
                if machine.boot == boot && machine.process.is_none() && machine.should_run {
                    self.start(node);
                }
            }
            Event::Resume { node, boot } => {
                let machine = &mut self.machines[node];
                if machine.boot == boot && machine.paused_until <= self.now {
                    for io_event in std::mem::take(&mut machine.backlog) {
                        self.deliver(node, io_event);
                    }
                    self.wake(node, Nanos(0));
                }
            }
            Event::TargetedFault { node, boot, action } => self.apply_fault(node, boot, action),
            Event::LeaderFault(action) => {
                if let Some(leader) = self.leader() {
                    let boot = self.machines[leader].boot;
                    self.apply_fault(leader, boot, action);
                }
            }
            Event::MemberChanges => {
                self.submit_member_changes();
                self.schedule(Nanos::from_millis(50), Event::MemberChanges);
            }
        }
    }

    fn schedule_next_fault(&mut self) {
        let delay_us = 1_000 + exponential(&mut self.fault_rng, self.swarm.fault_interval_us);
        self.schedule(Nanos(delay_us * 1_000), Event::Fault);
    }

    /// Schedules the disk and network operations that the nodes have started.
    fn schedule_io(&mut self) {
        for index in 0..self.machines.0.len() {
            let machine = &mut self.machines.0[index];
            let node = machine.id;
            let boot = machine.boot;
            for (due_at, op_id) in std::mem::take(&mut machine.disk.outbox) {
                self.schedule(
                    Nanos(due_at.0.saturating_sub(self.now.0)),
                    Event::Disk { node, boot, op_id },
                );
            }
        }
        for (due_at, task) in std::mem::take(&mut self.net.outbox) {
            self.schedule(Nanos(due_at.0.saturating_sub(self.now.0)), Event::Net(task));
        }
    }

    // Running the nodes' processes.

    pub(super) fn deliver(&mut self, node: NodeId, io_event: IoEvent) {
        let now = self.now;
        let machine = &mut self.machines[node];
        if machine.paused_until > now {
            return machine.backlog.push_back(io_event);
        }
        if let IoEvent::Net(OwnedNetEvent::Bytes { conn, .. }) = &io_event
            && let Some((index, is_current_conn)) = self.net.session_client_of(node, *conn)
        {
            self.record_session_contact(node, index, is_current_conn);
        }
        let machine = &mut self.machines[node];
        let Some(process) = &mut machine.process else { return };
        let local_now = machine.clock.local(now);
        machine.disk.now = now;
        let wall_ms = machine.clock.wall_ms(now);
        let mut ports =
            VirtualPorts { disk: &mut machine.disk, net: self.net.for_node(node), wall_ms };
        process.on_event(local_now, io_event, &mut ports);
        let processing_time =
            Nanos(1_000 * self.rng.between(1, 10) * self.machines[node].slowdown_factor);
        self.wake(node, processing_time);
    }

    /// Schedules a turn of the node after the given delay.
    pub fn wake(&mut self, node: NodeId, delay: Nanos) {
        let now = self.now;
        let machine = &mut self.machines[node];
        let due_at = now.plus(delay).max(machine.paused_until);
        if machine.wake_at <= due_at && machine.wake_at >= now {
            return; // An earlier turn is already scheduled.
        }
        machine.wake_at = due_at;
        let boot = machine.boot;
        self.schedule(Nanos(due_at.0 - now.0), Event::Turn { node, boot, due_at });
    }

    fn turn(&mut self, node: NodeId) {
        self.measure_resources(node);
        let now = self.now;
        let machine = &mut self.machines[node];
        machine.wake_at = Nanos::MAX;
        if machine.paused_until > now {
            return self.wake(node, Nanos(0));
        }
        let Some(process) = &mut machine.process else { return };
        let local_now = machine.clock.local(now);
        machine.disk.now = now;
        self.net.now = now;
        let wall_ms = machine.clock.wall_ms(now);
        let mut ports =
            VirtualPorts { disk: &mut machine.disk, net: self.net.for_node(node), wall_ms };
        let sends_before = process.send_count();
        let turn = process.turn(local_now, &mut ports, &mut self.rng);
        let has_sent_bytes = process.send_count() > sends_before;
        self.feature_level = self.feature_level.max(process.core.order.level());
        let replica = process.replica();
        let commit = replica.commit().0;
        let last_index = replica.last_index().0;
        self.trace.mix(commit << 32 ^ last_index << 8 ^ u64::from(node.0));
        if self.trace.is_printed {
            let text = describe(replica);
            if self.trace.last_printed_states[usize::from(node.0)] != text {
                println!("{:>14.6}   node {node}: {text}", now.0 as f64 / 1e9);
                self.trace.last_printed_states[usize::from(node.0)] = text;
            }
        }
        machine.busy_turn_count = if turn.has_more_work || turn.deadline <= local_now {
            machine.busy_turn_count + 1
        } else {
            0
        };
        if machine.busy_turn_count > BUSY_TURNS_MAX {
            let error = format!("36: node {node} is in a busy loop: {}", self.describe_node(node));
            return self.fail(error);
        }
        let deadline = machine.clock.global(turn.deadline);
        self.check_trace(node, false);
        self.schedule_probes(node);
        self.update_model(node);
        self.check_catalog(node);
        self.check_recipes(node);
        self.check_command_work(node);
        match self.check_invariants(node) {
            Ok(()) => self.check_halt(node),
            Err(error) => self.fail(error),
        }
        self.check_admin_commands(node);
        self.check_sessions(node, has_sent_bytes);
        self.track_stale_writes(node, !turn.has_more_work);
        self.collect_responses(node);
        self.fire_traps(node);
        if turn.has_more_work {
            let time_factor = self.machines[node].slowdown_factor.max(self.swarm.turn_time_factor);
            let processing_time = Nanos(1_000 * self.rng.between(1, 10) * time_factor);
            self.wake(node, processing_time);
        } else if deadline < Nanos(u64::MAX / 2) {
            self.wake(node, Nanos(deadline.0.saturating_sub(now.0)));
        }
    }

    /// Finds an old leader whose lease is still valid although `node` has committed in a later
    /// epoch.
    fn find_stale_leaseholder(&self, node: NodeId) -> Option<NodeId> {
        let epoch = self.machines[node].replica()?.leader_epoch()?;
        let has_stale_lease = |machine: &&Machine| {
            let now = machine.clock.local(self.now);
            machine.replica().is_some_and(|other| other.promised() < epoch && other.has_lease(now))
        };
        self.machines.iter().find(has_stale_lease).map(|machine| machine.id)
    }

    /// Checks the invariants after a turn of `node`.
    fn check_invariants(&mut self, node: NodeId) -> Result<()> {
        let Machine { process: Some(process), disk, .. } = &self.machines[node] else {
            return Ok(());
        };
        let replica = process.replica();
        self.oracles.check_node(replica, &self.machines)?;
        self.oracles.check_repairs(replica, process.core.wal.log(), disk)?;
        self.oracles.check_checkpoints(&process.core, disk)?;
        replica.check_invariants().map_err(|error| anyhow!("A: node {node}: {error}"))?;
        if let Some(conflict) = &disk.write_conflict {
            bail!("7: node {node} writes to {conflict} while an earlier write to it is in flight");
        }
        if let Some(old_leader) = self.find_stale_leaseholder(node) {
            bail!("9: node {node} leads, but node {old_leader} still has a valid lease");
        }
        let epoch = replica.promised();
        ensure!(
            epoch.0 < FORGED_EPOCH_MIN,
            "6: node {node} has promised epoch {epoch}, which came from a non-member"
        );
        Ok(())
    }

    /// Restarts a node that has halted for a valid reason. Any other halt fails the run, and so
    /// does an outdated build that goes on.
    fn check_halt(&mut self, node: NodeId) {
        let machine = &self.machines[node];
        let Some(process) = &machine.process else { return };
        if process.core.order.level() > machine.max_level {
            return self.fail(format!(
                "node {node} runs at a feature level that its build does not support"
            ));
        }
        let Some(error) = process.core.order.halt_reason().map(str::to_owned) else { return };
        self.log(|| format!("node {node} halts: {error}"));
        if machine.max_level == self.swarm.feature_level
            && error.contains("start the newer release")
        {
            // The cluster has raised its feature level, so this node must restart with the newer
            // build.
            self.feature_level = self.swarm.feature_level + 1;
            self.stats.outdated_builds += 1;
        } else if self.phase == Phase::DataLoss {
            self.epilogue.loss_report = Some(error);
        } else if self.has_unrecoverable_batch(node) {
            // It is correct for the node to report the loss and halt, but the run cannot continue.
            self.stats.uncommitted_batches_lost += 1;
            return self.enter_phase(Phase::Finished);
        } else if machine.disk.extent_store.is_restart_requested() {
            self.stats.damaged_leaf_restarts += 1;
        } else if machine.disk.fault_stats.errors == machine.disk_errors_at_start {
            let status = self.describe_node(node);
            return self.fail(format!(
                "node {node} halted although its disk has not failed since it started: {error}; \
                 {status}"
            ));
        }
        self.stats.halts += 1;
        self.kill(node, false);
        let delay = Nanos::from_millis(self.fault_rng.between(20, 500));
        self.start_after(node, delay);
    }
}
