//! Injects faults and ends them.

use quorate_base::ports::File;
use quorate_base::{Incarnation, Membership, Nanos, NodeId, PAGE, Role, Step};
use quorate_pipeline::layout::Stage;
use quorate_pipeline::message::{AdminRequest, EdgeIn};
use quorate_replica::Replica;

use crate::faults::Fault;
use crate::net::address;
use crate::phases::Phase;
use crate::targeted_faults::FaultAction;
use crate::world::{Event, World};

/// A scheduled action that ends or continues a fault.
#[derive(Debug)]
pub enum FaultStep {
    /// Restores these links.
    RestoreLinks(Vec<(NodeId, NodeId)>),
    /// Ends `Fault::RefuseConnections`: the node accepts connections again.
    AcceptConnections,
    /// Partitions this node, with a probability of one half.
    MaybeIsolate(NodeId),
    RestoreSpeed(NodeId),
    RestoreDisk(NodeId),
    RestoreClock(NodeId),
    /// Cuts or restores the link between the two nodes, and repeats that the given number of times.
    Flap(NodeId, NodeId, u32),
    /// Resets all connections this many more times.
    ResetConnections(u32),
    /// Corrupts a snapshot as soon as no other node has lost data. The field is the number of
    /// attempts that remain.
    CorruptSnapshot(u32),
    /// Requests a transfer of leadership to this node.
    TransferBack(NodeId),
    /// The second step of `Fault::ForgottenLease`. The fields are the leader and the follower that
    /// loses contact with it.
    PartitionFollower(NodeId, NodeId),
    /// The third step of `Fault::ForgottenLease`, with the same fields as `PartitionFollower`.
    RestartFollowers(NodeId, NodeId),
    /// Tries `Fault::LoseLastBatch` again. The field is the number of attempts that remain.
    LoseLastBatch(u32),
    /// Restores a page's old contents, unless the disk has been replaced since.
    Rollback {
        node: NodeId,
        disk_serial: u32,
        file: File,
        page: usize,
        old_bytes: Vec<u8>,
    },
}

impl World {
    /// Makes a running node return its unused disk space.
    pub fn defragment(&mut self, node: NodeId) {
        let to_order =
            &mut self.machines[node].process.as_mut().expect("the node is running").edges[0]
                .to_order;
        if to_order.free_slots() > 0 {
            to_order.send(EdgeIn::Defragment);
            self.wake(node, Nanos(0));
        }
    }

    /// Injects one of this world's faults, chosen at random.
    pub fn inject(&mut self) {
        let fault = *self.fault_rng.pick(&self.swarm.enabled_faults);
        let running_nodes = self.machines.ids_where(|machine| machine.process.is_some());
        if running_nodes.is_empty() {
            return;
        }
        let node = *self.fault_rng.pick(&running_nodes);
        let leader = self.leader().unwrap_or(node);
        self.log(|| format!("fault: {fault:?} (node {node}, leader {leader})"));
        self.stats.faults += 1;
        // In a third of the worlds, the faults meet nodes that are shrinking their files.
        if self.swarm.fault_count % 3 == 1 && self.stats.faults.is_multiple_of(3) {
            running_nodes.iter().for_each(|node| self.defragment(*node));
        }
        let duration =
            Nanos::from_millis(self.fault_rng.between(1, self.swarm.election_timeout_ms * 6));
        match fault {
            Fault::Crash => self.crash(node, false, false),
            Fault::PowerLoss => self.crash(node, true, false),
            Fault::CrashAll => {
                running_nodes.into_iter().for_each(|node| self.crash(node, true, false))
            }
            Fault::CrashInRecovery => self.crash(node, true, true),
            Fault::Pause => self.pause(node, duration),
            Fault::SlowCore => {
                self.net.record_disturbance(node);
                self.machines[node].slowdown_factor = 100;
                self.schedule(duration, Event::FaultStep(FaultStep::RestoreSpeed(node)));
            }
            Fault::Isolate => self.isolate(&[node], duration),
            Fault::IsolateLeader => self.isolate(&[leader], duration),
            Fault::Minority => {
                let minority_size = (running_nodes.len().saturating_sub(1)) / 2;
                let mut group = running_nodes;
                while group.len() > minority_size {
                    group.swap_remove(self.fault_rng.below(group.len() as u64) as usize);
                }
                self.isolate(&group, duration);
            }
            Fault::RingPartition => {
                let node_count = running_nodes.len();
                let should_cut = |a: usize, b: usize| {
                    a != b && (a + 1) % node_count != b && (b + 1) % node_count != a
                };
                self.cut_links_where(&running_nodes, duration, should_cut);
            }
            Fault::BridgePartition => {
                let bridge = self.fault_rng.below(running_nodes.len() as u64) as usize;
                let should_cut = |a, b| a != bridge && b != bridge && (a < bridge) != (b < bridge);
                self.cut_links_where(&running_nodes, duration, should_cut);
            }
            Fault::OneWayCut => {
                let other_node = *self.fault_rng.pick(&running_nodes);
                self.cut_links(vec![(node, other_node)], duration);
            }
            Fault::Flap => {
                let other_node = *self.fault_rng.pick(&running_nodes);
                self.run_fault_step(FaultStep::Flap(node, other_node, 6));
            }
            Fault::StallLinks => self.stall_links(&running_nodes, duration),
            Fault::CloseLeaderLinks => self.reset_connections(&[leader]),
            Fault::RefuseConnections => {
                self.net.refusing_node = Some(leader);
                self.reset_connections(&[leader]);
                self.schedule(duration, Event::FaultStep(FaultStep::AcceptConnections));
            }
            Fault::ResetStorm => self.run_fault_step(FaultStep::ResetConnections(5)),
            Fault::FlipBit | Fault::BadSector | Fault::StalePage => {
                self.corrupt_page(node, fault, duration)
            }
            // Do not fail a disk that may hold the only copy of data that another disk has lost.
            Fault::DeadDisk if self.machines[node].disk.persists_all_writes => {}
            Fault::DeadDisk if self.corrupted_node.is_some_and(|other| other != node) => {}
            Fault::DeadDisk => {
                self.machines[node].disk.options.is_dead = true;
                self.schedule(duration, Event::FaultStep(FaultStep::RestoreDisk(node)));
            }
            Fault::FullDisk => {
                self.machines[node].disk.options.is_full = true;
                self.schedule(duration, Event::FaultStep(FaultStep::RestoreDisk(node)));
            }
            Fault::SlowDisk => {
                self.machines[node].disk.options.latency_factor = 100;
                // In every third world, the disk stays slow until the fault phase ends.
                if !self.seed.is_multiple_of(3) {
                    self.schedule(duration, Event::FaultStep(FaultStep::RestoreDisk(node)));
                }
            }
            Fault::WallJump => {
                let years = *self.fault_rng.pick(&[-10, -1, 1, 10]);
                let jump_ms = if self.fault_rng.chance(0.5) {
                    years * 31_557_600_000
                } else {
                    years * 360_000
                };
                self.machines[node].clock.jump(jump_ms);
            }
            Fault::ClockDrift => {
                self.machines[node].clock.drift(self.now, self.fault_rng.between(900, 1100));
                self.schedule(duration, Event::FaultStep(FaultStep::RestoreClock(node)));
                self.wake(node, Nanos(0));
            }
            Fault::Transfer => {
                self.send_admin_request(leader, AdminRequest::TransferLeadership(None));
                // The leader may be partitioned before it learns the result.
                let delay = Nanos(1000 * self.fault_rng.between(1, 20_000));
                self.schedule(delay, Event::FaultStep(FaultStep::MaybeIsolate(leader)));
            }
            Fault::Snapshot => self.send_admin_request(leader, AdminRequest::Snapshot),
            Fault::ChangeMembers => self.plan_member_change(),
            Fault::Wipe => self.replace_disk(),
            Fault::CorruptTail => self.corrupt_tail(node),
            Fault::CorruptBodyAndFrame => self.corrupt_body_and_frame(node),
            Fault::CorruptSnapshot => self.run_fault_step(FaultStep::CorruptSnapshot(50)),
            Fault::IsolateLeaderSlowDisk => self.isolate_with_unsynced_tail(leader),
            Fault::AtTrigger => self.set_random_trap(),
            Fault::ShortEpochs => self.trap_new_leaders(),
            Fault::IsolateLeaderStalledDisk => self.isolate_with_stalled_disk(leader),
            Fault::TwoLeaders => self.inject_two_leaders(leader),
            Fault::ForgottenLease => self.begin_lease_fault(leader),
            Fault::LateMessages => self.delay_follower_messages(node, leader),
            Fault::LateWrite => self.inject_late_write(),
            Fault::LoseLastBatch => self.lose_last_batch(50),
        }
    }

    /// Pauses the node's process, if it is running. A restart ends the pause.
    pub(super) fn pause(&mut self, node: NodeId, duration: Nanos) {
        if self.machines[node].process.is_none() {
            return;
        }
        self.net.record_disturbance(node);
        self.machines[node].paused_until = self.now.plus(duration);
        let boot = self.machines[node].boot;
        self.schedule(duration, Event::Resume { node, boot });
    }

    pub fn is_fault_phase(&self) -> bool {
        self.phase == Phase::Faults
    }

    pub fn run_fault_step(&mut self, step: FaultStep) {
        self.net.now = self.now;
        match step {
            FaultStep::RestoreLinks(links) => {
                links.into_iter().for_each(|(a, b)| self.net.set_cut(a, b, false))
            }
            FaultStep::AcceptConnections => self.net.refusing_node = None,
            FaultStep::RestoreSpeed(node) => self.machines[node].slowdown_factor = 1,
            FaultStep::RestoreDisk(node) => {
                let stall_chance =
                    if self.is_fault_phase() { self.swarm.disk_options.stall_chance } else { 0.0 };
                let options = &mut self.machines[node].disk.options;
                options.is_dead = false;
                options.is_full = false;
                options.latency_factor = 1;
                options.stall_chance = stall_chance;
                options.delay_writes_until = None;
            }
            FaultStep::RestoreClock(node) => {
                self.machines[node].clock.drift(self.now, 1000);
                self.wake(node, Nanos(0));
            }
            FaultStep::Flap(a, b, remaining_count) => {
                let is_cut =
                    remaining_count > 0 && self.phase == Phase::Faults && !self.net.is_cut(a, b);
                self.net.set_cut(a, b, is_cut);
                self.net.set_cut(b, a, is_cut);
                if remaining_count > 0 {
                    let delay = Nanos::from_millis(
                        self.fault_rng.between(1, self.swarm.election_timeout_ms),
                    );
                    self.schedule(
                        delay,
                        Event::FaultStep(FaultStep::Flap(a, b, remaining_count - 1)),
                    );
                }
            }
            // The remaining steps continue a fault, which must not outlast the fault phase.
            _ if !self.is_fault_phase() => {}
            FaultStep::MaybeIsolate(node) => {
                if self.fault_rng.chance(0.5) {
                    let duration = Nanos::from_millis(
                        self.fault_rng.between(1, 2 * self.swarm.election_timeout_ms),
                    );
                    self.isolate(&[node], duration);
                }
            }
            FaultStep::ResetConnections(0)
            | FaultStep::CorruptSnapshot(0)
            | FaultStep::LoseLastBatch(0) => {}
            FaultStep::ResetConnections(remaining_count) => {
                self.reset_connections(&self.machines.ids());
                let delay = Nanos::from_millis(self.fault_rng.between(1, 60));
                self.schedule(
                    delay,
                    Event::FaultStep(FaultStep::ResetConnections(remaining_count - 1)),
                );
            }
            FaultStep::CorruptSnapshot(remaining_count) => {
                if !self.corrupt_snapshot() {
                    self.schedule(
                        Nanos::from_millis(20),
                        Event::FaultStep(FaultStep::CorruptSnapshot(remaining_count - 1)),
                    );
                }
            }
            FaultStep::TransferBack(node) => self.transfer_back(node),
            FaultStep::LoseLastBatch(remaining_count) => self.lose_last_batch(remaining_count - 1),
            FaultStep::PartitionFollower(leader, follower) => {
                self.partition_follower(leader, follower)
            }
            FaultStep::RestartFollowers(leader, follower) => {
                self.restart_followers(leader, follower)
            }
            FaultStep::Rollback { node, disk_serial, file, page, old_bytes } => {
                let disk = &mut self.machines[node].disk;
                if disk.serial == disk_serial
                    && disk.can_damage(file, (page * PAGE) as u64, PAGE)
                    && let Some(image) = disk.contents_mut().get_mut(&file)
                    && let Some(page_bytes) = image.get_mut(page * PAGE..(page + 1) * PAGE)
                {
                    let is_changed = *page_bytes != old_bytes;
                    page_bytes.copy_from_slice(&old_bytes);
                    disk.fault_stats.bit_flips += 1;
                    if is_changed {
                        disk.corrupted_files.insert(file);
                        self.log(|| format!("  {file}, page {page} of node {node} is rolled back"));
                    }
                }
            }
        }
    }

    /// Prevents torn writes on the other disks while a lost disk is being replaced. Those disks may
    /// hold the last copies of a batch. If such a copy were torn, no node could determine whether
    /// the batch was acknowledged. With five voters, one more disk may still tear writes.
    fn protect_last_copies(&mut self) {
        let wiped_node = self
            .swarm
            .wipeable_node
            .filter(|&node| self.pending_changes.contains(&(node, Some(Role::Voter))));
        for machine in &mut self.machines.0 {
            let can_tear = self.swarm.voter_count > 3
                && wiped_node.is_some_and(|wiped_node| machine.id.0 == wiped_node.0 % 5 + 1);
            machine.disk.persists_all_writes =
                wiped_node.is_some_and(|wiped_node| wiped_node != machine.id) && !can_tear;
        }
    }

    pub fn crash(&mut self, node: NodeId, is_power_loss: bool, crashes_in_recovery: bool) {
        self.stats.crashes += 1;
        self.kill(node, is_power_loss);
        if crashes_in_recovery {
            let write_count = self.fault_rng.below(8) as u32;
            self.machines[node].disk.writes_until_crash = Some(write_count);
        }
        let delay =
            Nanos::from_millis(self.fault_rng.between(1, self.swarm.election_timeout_ms * 3));
        self.start_after(node, delay);
    }

    // Network faults.

    pub(super) fn cut_links(&mut self, links: Vec<(NodeId, NodeId)>, duration: Nanos) {
        self.net.now = self.now;
        for &(a, b) in &links {
            self.net.set_cut(a, b, true);
        }
        self.schedule(duration, Event::FaultStep(FaultStep::RestoreLinks(links)));
    }

    pub(super) fn isolate(&mut self, group: &[NodeId], duration: Nanos) {
        let all_nodes = self.machines.ids();
        let is_in_group = |index: usize| group.contains(&all_nodes[index]);
        self.cut_links_where(&all_nodes, duration, |a, b| is_in_group(a) != is_in_group(b));
    }

    /// Cuts links between `nodes` for `duration`. `should_cut` selects each link by the indexes of
    /// its two ends in `nodes`.
    fn cut_links_where(
        &mut self,
        nodes: &[NodeId],
        duration: Nanos,
        should_cut: impl Fn(usize, usize) -> bool,
    ) {
        let mut links = Vec::new();
        for (from_index, a) in nodes.iter().enumerate() {
            links.extend(
                nodes
                    .iter()
                    .enumerate()
                    .filter(|(to_index, _)| should_cut(from_index, *to_index))
                    .map(|(_, b)| (*a, *b)),
            );
        }
        self.cut_links(links, duration);
    }

    /// Stalls every link for a random time.
    fn stall_links(&mut self, nodes: &[NodeId], duration: Nanos) {
        for a in nodes {
            for b in nodes.iter().filter(|b| *b != a) {
                let stalled_until =
                    self.now.plus(Nanos(self.fault_rng.below(duration.0.max(1)) + 1));
                self.net.stall(*a, *b, stalled_until);
            }
        }
    }

    /// Resets the connections of these nodes, which keep running.
    fn reset_connections(&mut self, nodes: &[NodeId]) {
        self.net.now = self.now;
        let all_nodes = self.machines.ids();
        for &a in nodes {
            for &b in all_nodes.iter().filter(|&&b| b != a) {
                self.net.reset(a, b);
            }
        }
    }

    // Disk faults.

    /// Corrupts a random stored page, if `VirtualDisk::can_damage` allows that damage.
    fn corrupt_page(&mut self, node: NodeId, fault: Fault, duration: Nanos) {
        for _ in 0..20 {
            let disk = &self.machines[node].disk;
            let files: Vec<(File, usize)> =
                disk.contents().iter().map(|(file, image)| (*file, image.len() / PAGE)).collect();
            let (file, page_count) = *self.fault_rng.pick(&files);
            if page_count == 0 {
                continue;
            }
            let page = self.fault_rng.below(page_count as u64) as usize;
            if !disk.can_damage(file, (page * PAGE) as u64, PAGE) {
                continue;
            }
            let image = &disk.contents()[&file][page * PAGE..(page + 1) * PAGE];
            if image.iter().all(|&byte| byte == 0) && self.fault_rng.chance(0.9) {
                continue; // Prefer pages that hold data.
            }
            self.log(|| format!("  {file}, page {page} of node {node}"));
            match fault {
                Fault::StalePage => {
                    let step = FaultStep::Rollback {
                        node,
                        disk_serial: disk.serial,
                        file,
                        page,
                        old_bytes: image.to_vec(),
                    };
                    return self.schedule(duration, Event::FaultStep(step));
                }
                Fault::BadSector => self.machines[node].disk.mark_unreadable(file, page),
                _ => {
                    let bit = self.fault_rng.below(PAGE as u64 * 8) as usize;
                    self.machines[node].disk.flip_bit(
                        file,
                        (page * PAGE * 8 + bit) as u64 / 8,
                        bit % 8,
                    );
                }
            }
            return;
        }
    }

    /// Restarts `wipeable_node` with an empty disk and adds it to the cluster again.
    fn replace_disk(&mut self) {
        let Some(node) = self.swarm.wipeable_node else { return };
        if !self.pending_changes.is_empty() || self.machines[node].process.is_none() {
            return; // Make one membership change at a time.
        }
        if !self.are_others_healthy(node) {
            return; // This disk may hold the only copy of data that another node has lost.
        }
        self.stats.crashes += 1;
        self.kill(node, true);
        self.oracles.forget(node);
        self.format(node, Membership::default());
        let delay = Nanos::from_millis(self.fault_rng.between(1, 500));
        self.start_after(node, delay);
        self.pending_changes.push_back((node, Some(Role::Learner)));
        self.pending_changes.push_back((node, Some(Role::Voter)));
        self.protect_last_copies();
        if self.fault_rng.chance(0.5) {
            // Force an election, so that the node receives vote requests before any configuration
            // lists its new incarnation.
            let fault_delay = Nanos(delay.0 + self.fault_rng.below(50_000_000));
            self.schedule(fault_delay, Event::LeaderFault(FaultAction::PowerLoss));
        }
    }

    /// Whether all other members are running and have lost no data.
    pub(super) fn are_others_healthy(&self, node: NodeId) -> bool {
        let mut other_members =
            self.machines.iter().filter(|machine| machine.should_run && machine.id != node);
        // Bootstrap needs all initial members. Until it completes, a membership change cannot
        // replace a lost member.
        let is_healthy = |replica: &Replica| {
            let is_bootstrapped = !replica.config().has_unknown_incarnations();
            let is_config_committed = replica.log().config_index() <= replica.commit();
            is_bootstrapped
                && is_config_committed
                && replica.log().first_missing().is_none()
                && !replica.is_stateless()
        };
        other_members.all(|machine| machine.replica().is_some_and(is_healthy))
    }

    // Membership changes.

    pub(super) fn send_admin_request(&mut self, node: NodeId, request: AdminRequest) {
        let Some(process) = &mut self.machines[node].process else { return };
        while process.admin.responses.try_recv().is_some() {}
        if process.admin.requests.free_slots() > 0 {
            process.admin.requests.send((0, request));
            process.wake(&[Stage::Order]);
            self.wake(node, Nanos(0));
        }
    }

    /// Plans to replace the highest-numbered initial member with a new node, or to undo an earlier
    /// replacement.
    pub(super) fn plan_member_change(&mut self) {
        if !self.pending_changes.is_empty() {
            return;
        }
        let old_node = NodeId(self.swarm.voter_count);
        let new_node = NodeId(self.swarm.voter_count + 1);
        let (leaving_node, joining_node) = if self.machines[old_node].should_run {
            (old_node, new_node)
        } else {
            (new_node, old_node)
        };
        if self.swarm.wipeable_node == Some(leaving_node)
            || self.swarm.wipeable_node == Some(joining_node)
        {
            return;
        }
        self.oracles.forget(joining_node);
        self.format(joining_node, Membership::default());
        self.machines[joining_node].should_run = true;
        self.start_after(joining_node, Nanos(0));
        if self.fault_rng.chance(0.5) {
            self.trap_member_change();
        }
        self.pending_changes.push_back((joining_node, Some(Role::Learner)));
        self.pending_changes.push_back((joining_node, Some(Role::Voter)));
        self.pending_changes.push_back((leaving_node, None));
    }

    /// Removes the committed membership changes from `pending_changes`. If there were none, sends
    /// the pending changes to the leader: all at once or only the first, depending on the seed.
    pub fn submit_member_changes(&mut self) {
        self.protect_last_copies();
        if self.pending_changes.is_empty() {
            return;
        }
        let Some(leader) = self.leader() else { return };
        let Some(replica) = self.machines[leader].replica() else { return };
        if replica.leader_epoch().is_none() || replica.log().config_index() > replica.commit() {
            return;
        }
        let config = replica.config();
        let is_applied = |&(node, role): &(NodeId, Option<Role>)| {
            let incarnation = self.machines[node].incarnation;
            let member = config.member(node);
            member.map(|member| member.role) == role
                && (role.is_none()
                    || role == Some(Role::Learner) && !self.swarm.has_outsiders
                    || member.is_some_and(|member| member.incarnation == incarnation))
        };
        // Several steps may have completed since the last call, so check only each node's last
        // step.
        let changes: Vec<(NodeId, Option<Role>)> = self.pending_changes.iter().copied().collect();
        let is_done = |count: &usize| {
            let first_changes = &changes[..*count];
            first_changes.iter().all(|(node, _)| {
                first_changes.iter().rev().find(|item| item.0 == *node).is_some_and(is_applied)
            })
        };
        if let Some(done_count) = (1..=changes.len()).rev().find(is_done) {
            for (node, role) in self.pending_changes.drain(..done_count).collect::<Vec<_>>() {
                self.log(|| format!("member {node} is now {role:?}"));
                if role.is_none()
                    && !changes.iter().any(|(other, role)| *other == node && role.is_some())
                {
                    self.machines[node].should_run = false;
                    self.kill(node, false);
                }
            }
            return;
        }
        let to_step = |&(id, role): &(NodeId, Option<Role>)| match role {
            Some(Role::Learner) => {
                let incarnation = if self.swarm.has_outsiders {
                    self.machines[id].incarnation
                } else {
                    Incarnation::UNKNOWN
                };
                Step::AddLearner { id, incarnation, address: address(id).to_string() }
            }
            Some(Role::Voter) => Step::Promote { id },
            None => Step::Remove { id },
        };
        let step_count = if self.seed.is_multiple_of(2) { 1 } else { changes.len() };
        let steps: Vec<Step> = changes[..step_count].iter().map(to_step).collect();
        // Simulate an operator who repeats the request.
        for _ in 0..if self.fault_rng.chance(0.3) { 2 } else { 1 } {
            self.send_admin_request(leader, AdminRequest::ChangeMembers(steps.clone()));
        }
    }

    /// Ends all faults. Existing damage remains.
    pub fn stop_faults(&mut self) {
        self.net.now = self.now;
        self.net.heal();
        self.traps.clear();
        for machine in &mut self.machines.0 {
            machine.disk.options.clear_faults();
            machine.disk.writes_until_crash = None;
            machine.clock.drift(self.now, 1000);
            machine.slowdown_factor = 1;
        }
        let stopped_nodes =
            self.machines.ids_where(|machine| machine.should_run && machine.process.is_none());
        stopped_nodes.into_iter().for_each(|node| self.start_after(node, Nanos::from_millis(10)));
    }
}
