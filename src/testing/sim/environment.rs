//! Everything that faults and clients act on, and the operations that affect several parts at once:
//! formatting a disk, and starting, waking, pausing and killing a process.

use std::fmt::Display;

use quorate_base::{
    BootCount, Incarnation, Member, MemberId, Membership, Nanos, NodeId, Rng, Role,
};
use quorate_pipeline::layout::Stage;
use quorate_pipeline::message::{AdminRequest, EdgeIn};
use quorate_wal::{self as wal, OpenError, RecoveryReport};

use crate::atlas::FaultAtlas;
use crate::clients::{ClientOptions, Clients, InFlight};
use crate::cluster::Cluster;
use crate::disk::VirtualDisk;
use crate::event::Event;
use crate::faults::SwarmConfig;
use crate::host::{CLUSTER, Host};
use crate::net::{VirtualNet, address};
use crate::oracles::Oracles;
use crate::phases::{Phase, Phases};
use crate::stats::Stats;
use crate::timeline::Timeline;
use crate::trace_check::TraceCheck;

/// The number of extra hosts that may join the initial members.
const SPARE_HOSTS: u8 = 2;

/// The parts that every kind of world has. The world lends them to one actor at a time, such as the
/// fault injector or the clients of the doors. The environment knows none of the actors.
pub struct Environment {
    pub seed: u64,
    pub swarm: SwarmConfig,
    pub timeline: Timeline,
    pub phases: Phases,
    pub cluster: Cluster,
    pub net: VirtualNet,
    /// The clients of the register realm. They belong here because they notice at once when a
    /// process dies.
    pub clients: Clients,
    pub oracles: Oracles,
    /// The generator for faults and their timing.
    pub fault_rng: Rng,
    pub stats: Stats,
    /// How long the current event keeps its node busy. Its I/O begins that much later.
    pub io_delay: Nanos,
    trace_check: Option<TraceCheck>,
    failure: Option<String>,
}

impl Environment {
    pub fn new(seed: u64, swarm: SwarmConfig, mut rng: Rng) -> Environment {
        let mut net = VirtualNet::new(rng.fork());
        net.options = swarm.net_options.clone();

        let founders: Vec<NodeId> = swarm.founders().collect();
        let client_options = ClientOptions::random(&mut rng, swarm.client_count);
        let clients = Clients::new(rng.fork(), client_options, &founders);

        let nodes = (1..=swarm.voter_count + SPARE_HOSTS).map(NodeId);
        let hosts = nodes.map(|node| new_host(node, seed, &swarm, &mut rng)).collect();

        let fault_rng = rng.fork();
        Environment {
            seed,
            swarm,
            timeline: Timeline::new(rng),
            phases: Phases::default(),
            cluster: Cluster::new(hosts),
            net,
            clients,
            oracles: Oracles::default(),
            fault_rng,
            stats: Stats::default(),
            io_delay: Nanos(0),
            trace_check: None,
            failure: None,
        }
    }

    pub fn now(&self) -> Nanos {
        self.timeline.now()
    }

    pub fn schedule(&mut self, delay: Nanos, event: impl Into<Event>) {
        self.timeline.schedule(delay, event.into());
    }

    pub fn log(&self, message: impl FnOnce() -> String) {
        self.timeline.log(message);
    }

    /// Ends the run. Only the first failure is kept.
    pub fn fail(&mut self, error: impl Display) {
        self.failure.get_or_insert_with(|| error.to_string());
    }

    pub fn fail_on_error(&mut self, result: anyhow::Result<()>) {
        if let Err(error) = result {
            self.fail(error);
        }
    }

    pub fn failure(&self) -> Option<&str> {
        self.failure.as_deref()
    }

    pub fn has_ended(&self) -> bool {
        self.phase() == Phase::Finished || self.failure.is_some()
    }

    pub fn phase(&self) -> Phase {
        self.phases.current()
    }

    pub fn is_fault_phase(&self) -> bool {
        self.phase() == Phase::Faults
    }

    pub fn enter_phase(&mut self, phase: Phase) {
        let acked_count = self.clients.acked_count;
        self.log(|| format!("{phase:?}, {acked_count} operations acknowledged"));
        self.phases.enter(phase, self.timeline.now(), acked_count);
    }

    /// The number of operations that were acknowledged in the current phase.
    pub fn acked_in_phase(&self) -> u64 {
        self.clients.acked_count - self.phases.acked_at_start()
    }

    pub fn has_enough_acks(&self) -> bool {
        let ops_min = self.swarm.ops_min;
        self.clients.acked_count >= ops_min && self.acked_in_phase() >= ops_min / 5
    }

    /// Schedules the disk and network operations that the nodes have started.
    pub fn schedule_io(&mut self) {
        let delay = std::mem::take(&mut self.io_delay);
        for host in self.cluster.iter_mut() {
            for (due_at, op_id) in host.disk.take_started_ops() {
                let event = Event::Disk { node: host.id, boot: host.boot, op_id };
                self.timeline.schedule_at(due_at.plus(delay), event);
            }
        }

        for (due_at, task) in std::mem::take(&mut self.net.outbox) {
            self.timeline.schedule_at(due_at.plus(delay), Event::Net(task));
        }
    }

    // Disks.

    /// Formats the initial members' disks, and schedules the start of these nodes.
    pub fn bootstrap(&mut self) {
        // In half of the worlds, the initial configuration lists the members' incarnations. In the
        // others, the members must learn them from each other before the first election.
        let pins_incarnations = self.seed % 4 < 2 || self.swarm.has_outsiders;
        let initial_member = |id: NodeId| {
            let incarnation =
                if pins_incarnations { self.next_incarnation(id) } else { Incarnation::UNKNOWN };
            Member::new(id, incarnation, Role::Voter, address(id).to_string())
        };
        let config = Membership::new(self.swarm.founders().map(initial_member).collect());
        self.trace_check = Some(TraceCheck::new(&config));

        for node in self.swarm.founders() {
            self.format(node, config.clone());
            let delay = Nanos(self.fault_rng.below(5_000_000));
            self.start_after(node, delay);
        }
    }

    /// Gives a node an empty disk, with which it can join the cluster.
    pub fn replace_disk(&mut self, node: NodeId) {
        self.oracles.forget(node);
        self.format(node, Membership::default());
    }

    /// Formats a new disk for a member. A joining member gets an empty configuration.
    pub fn format(&mut self, node: NodeId, config: Membership) {
        let incarnation = self.next_incarnation(node);
        let member = MemberId { id: node, incarnation };
        self.cluster.set_incarnation(node, incarnation);

        // Derive the first boot count from the random incarnation. It may thus be lower than that
        // of the previous disk, as if the wall clock had gone back.
        let boot = BootCount(incarnation.0 >> 20);
        let disk = &mut self.cluster[node].disk;
        disk.wipe();
        let options = std::mem::take(&mut disk.options);
        wal::format(disk, CLUSTER, member, config, boot, &self.swarm.params)
            .expect("formatting an empty disk without faults succeeds");
        disk.options = options;
        disk.durability.incarnation = incarnation;

        if let Some(check) = &mut self.trace_check {
            check.on_format(member);
        }
    }

    /// The incarnation that a disk gets if it is formatted now.
    fn next_incarnation(&self, node: NodeId) -> Incarnation {
        let mut rng = Rng::new(self.seed ^ u64::from(node.0) << 56 ^ self.now().0.rotate_left(8));
        Incarnation(rng.next_u64().max(1))
    }

    // Processes.

    pub fn start_after(&mut self, node: NodeId, delay: Nanos) {
        let boot = self.cluster[node].boot;
        self.schedule(delay, Event::Start { node, boot });
    }

    /// Starts a node's process. If that succeeds, calls `on_started` before it schedules the first
    /// turn.
    pub fn start(&mut self, node: NodeId, on_started: impl FnOnce(&mut Environment)) {
        let now = self.now();
        let seed = self.fault_rng.next_u64();
        let max_level = self.pick_build_level(node);
        let peer_addresses = self.cluster.peer_addresses();

        let host = &mut self.cluster[node];
        host.max_level = max_level;
        host.boot += 1;
        let misdirected_before = host.disk.fault_stats.misdirected_ops;
        let result = host.open(now, &self.swarm, seed, peer_addresses);
        self.log(|| format!("node {node} starts: {result:?}"));
        let report = match result {
            Ok(report) => report,
            Err(error) => return self.on_open_error(node, error),
        };

        self.stats.add_recovery(&report);
        self.oracles.on_restart(node);
        self.check_trace(node, true);
        // Skip the check if an I/O operation was misdirected during startup, because it may have
        // hit a frame that recovery repaired.
        if self.cluster[node].disk.fault_stats.misdirected_ops == misdirected_before
            && let Err(error) = self.check_recovery(node, &report)
        {
            return self.fail(error);
        }

        self.net.start(node);
        on_started(self);
        self.wake(node, Nanos(0));
    }

    /// Picks the feature level of the build with which a node starts. A node may switch between the
    /// old and the new build until the cluster raises its feature level. Until then, both builds
    /// must behave alike. Afterwards some starts still use the old build, which must halt.
    fn pick_build_level(&mut self, node: NodeId) -> u16 {
        let old_level = self.swarm.feature_level;
        let new_level = self.swarm.feature_level + 1;
        let host = &self.cluster[node];
        let previous_level = host.max_level.clamp(old_level, new_level);
        let is_late_downgrade = previous_level == new_level && host.boot.is_multiple_of(3);
        let is_level_raised = self.cluster.feature_level() > old_level;

        match self.swarm.has_upgrades {
            false => old_level,
            true if is_level_raised => new_level - u16::from(is_late_downgrade),
            true if self.fault_rng.chance(0.5) => old_level + new_level - previous_level,
            true => previous_level,
        }
    }

    fn check_recovery(&self, node: NodeId, report: &RecoveryReport) -> anyhow::Result<()> {
        let host = &self.cluster[node];
        let process = host.process.as_ref().expect("the node has just started");
        self.oracles.check_recovery(node, process.core.wal.log(), report.watermark, &host.disk)
    }

    /// Restarts the node later if an injected fault explains the error. An unexpected error fails
    /// the run.
    fn on_open_error(&mut self, node: NodeId, error: OpenError) {
        let retry_delay = Nanos::from_millis(self.fault_rng.between(20, 200));
        let expects_loss = self.phase() == Phase::DataLoss;

        let disk = &mut self.cluster[node].disk;
        if disk.countdown.has_crashed() {
            self.stats.crashes_in_recovery += 1;
            disk.crash(true);
        } else if expects_loss && matches!(error, OpenError::BatchLost { .. }) {
            return self.cluster.on_loss_report(error.to_string());
        } else if !disk.options.is_dead && !matches!(error, OpenError::Disk(_)) {
            return self.fail(format!("node {node} failed to start: {error}"));
        }

        self.cluster[node].boot += 1;
        self.start_after(node, retry_delay);
    }

    /// Schedules a turn of the node after the given delay.
    pub fn wake(&mut self, node: NodeId, delay: Nanos) {
        let host = &mut self.cluster[node];
        if let Some(due_at) = host.scheduler.request_turn(self.timeline.now(), delay) {
            self.timeline.schedule_at(due_at, Event::Turn { node, boot: host.boot, due_at });
        }
    }

    /// Pauses the node's process. A restart ends the pause.
    pub fn pause(&mut self, node: NodeId, duration: Nanos) {
        let host = &mut self.cluster[node];
        host.scheduler.pause_until(self.timeline.now().plus(duration));
        self.timeline.schedule(duration, Event::Resume { node, boot: host.boot });
    }

    /// Kills the node's process. With `is_power_loss`, the host also loses power.
    pub fn kill(&mut self, node: NodeId, is_power_loss: bool) {
        let now = self.now();
        let Some(process) = self.cluster[node].kill(now, is_power_loss) else { return };
        self.stats.add_process(&process.core);

        self.net.now = now;
        self.net.stop(node, is_power_loss);
        if is_power_loss {
            self.cluster.on_power_loss(now);
        }

        let members = self.cluster.members();
        for request in process.in_flight.iter().flat_map(InFlight::pending_requests) {
            if self.clients.on_unknown_outcome(request, &members) {
                self.schedule(Nanos::from_millis(1), Event::Client(request.client));
            }
        }

        let suffix = if is_power_loss { ", and loses power" } else { "" };
        self.log(|| format!("node {node} is killed{suffix}"));
    }

    /// Kills the node's process without a power loss, and starts it again after `delay`.
    pub fn restart(&mut self, node: NodeId, delay: Nanos) {
        self.kill(node, false);
        self.start_after(node, delay);
    }

    /// Sends a request as an operator would, unless the node is down or its channel is full.
    pub fn send_admin_request(&mut self, node: NodeId, request: AdminRequest) {
        let Some(process) = &mut self.cluster[node].process else { return };
        while process.admin.responses.try_recv().is_some() {}

        if process.admin.requests.free_slots() > 0 {
            process.admin.requests.send((0, request));
            process.wake(&[Stage::Order]);
            self.wake(node, Nanos(0));
        }
    }

    /// Makes a running node return its unused disk space.
    pub fn defragment(&mut self, node: NodeId) {
        let process = self.cluster[node].process.as_mut().expect("the node is running");
        let to_order = &mut process.edges[0].to_order;
        if to_order.free_slots() > 0 {
            to_order.send(EdgeIn::Defragment);
            self.wake(node, Nanos(0));
        }
    }

    // The trace check.

    /// Checks the steps that a node has taken since the previous call, or else its start.
    pub fn check_trace(&mut self, node: NodeId, is_start: bool) {
        let Some(process) = &mut self.cluster[node].process else { return };
        let events = process.core.order.take_trace();
        let Some(check) = &mut self.trace_check else { return };

        let result = check.check_steps(process.replica(), events, is_start);
        self.stats.checked_steps = check.step_count();
        if let Err(error) = result {
            self.trace_check = None;
            self.fail(format!("50: node {node} {error}"));
        }
    }

    /// Evaluates the safety properties, and checks no further steps. The specification excludes
    /// disks that go back in time.
    pub fn end_trace_check(&mut self) {
        if let Some(name) = self.trace_check.take().and_then(|check| check.violated_property()) {
            self.fail(format!("50: the allowed steps violate \"{name}\""));
        }
    }
}

fn new_host(node: NodeId, seed: u64, swarm: &SwarmConfig, rng: &mut Rng) -> Host {
    let atlas = FaultAtlas::new(node, swarm.voter_count, seed, swarm.wipeable_node);
    let mut disk = VirtualDisk::new(rng.fork(), atlas);
    disk.options = swarm.disk_options.clone();

    let uptime = Nanos(rng.below(1 << 40));
    let mut host = Host::new(node, disk, uptime);
    host.should_run = node.0 <= swarm.voter_count;
    host
}
