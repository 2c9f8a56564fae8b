//! Faults that hit a node at a critical moment. Randomly timed faults would rarely hit such
//! moments.

use quorate_base::ports::File;
use quorate_base::{Epoch, Index, Nanos, NodeId, PAGE};
use quorate_pipeline::message::AdminRequest;
use quorate_replica::Replica;

use crate::atlas::Region;
use crate::faults::SwarmConfig;
use crate::inject::FaultStep;
use crate::machine::Machine;
use crate::world::{Event, World};

/// A state transition of a node, at which a `Trap` can inject a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trigger {
    /// The node has truncated its log.
    Truncated,
    /// The first batch after a truncation is durable.
    DurableAfterTruncation,
    /// A peer's snapshot has replaced the node's log.
    SnapshotInstalled,
    /// The node has promised a higher epoch, perhaps not yet durably.
    Promised,
    /// The node is requesting votes.
    Campaigning,
    /// The node has won an election.
    Elected,
    /// The leader has committed a batch in its own epoch.
    CommittedInEpoch,
    /// The leader has proposed a membership change.
    ChangeProposed,
    /// The node has verified a snapshot.
    SnapshotSaved,
    /// The leader has sent `TimeoutNow` to the target of a leadership transfer.
    TimeoutNowSent,
}

/// The triggers that `Fault::AtTrigger` chooses from. A trigger that is listed twice is twice as
/// likely.
const TRIGGERS: [Trigger; 8] = [
    Trigger::Truncated,
    Trigger::DurableAfterTruncation,
    Trigger::DurableAfterTruncation,
    Trigger::SnapshotInstalled,
    Trigger::Promised,
    Trigger::Elected,
    Trigger::ChangeProposed,
    Trigger::SnapshotSaved,
];

/// The fault to inject at a `Trigger`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultAction {
    PowerLoss,
    Crash,
    Isolate,
    /// Partitions every other node that still considers itself the leader.
    IsolateOldLeaders,
    /// Pauses the given node for a while.
    Pause(NodeId),
}

/// A pending fault that is injected when any node reaches `trigger`.
#[derive(Clone, Debug)]
pub struct Trap {
    trigger: Trigger,
    action: FaultAction,
    /// How many more times the trap fires.
    remaining_count: u32,
    /// The maximum delay between the trigger and the fault.
    max_delay_us: u64,
}

/// A replica's state at the last check. A comparison with the current state detects the triggers.
#[derive(Clone, Debug, Default)]
pub struct ObservedState {
    boot: u64,
    truncations: u64,
    /// The index of the first batch that the last truncation removed.
    /// `Trigger::DurableAfterTruncation` occurs when the log is durable up to this index again.
    truncated_at: Option<Index>,
    installs: u64,
    promised: Epoch,
    campaign_epoch: Option<Epoch>,
    leader_epoch: Option<Epoch>,
    committed_epoch: Option<Epoch>,
    pending_config: Option<Index>,
    snapshot: Option<Index>,
    transfer_epoch: Option<Epoch>,
}

impl ObservedState {
    fn new(boot: u64, replica: &Replica) -> ObservedState {
        let pending_config = Some(replica.log().config_index())
            .filter(|index| replica.is_leader() && *index > replica.commit());
        ObservedState {
            boot,
            truncations: replica.stats.truncations,
            truncated_at: None,
            installs: replica.stats.installs,
            promised: replica.promised(),
            campaign_epoch: replica.candidate_epoch(),
            leader_epoch: replica.is_leader().then(|| replica.promised()),
            committed_epoch: replica.leader_epoch(),
            pending_config,
            snapshot: replica.snapshots().last().map(|base| base.index),
            transfer_epoch: replica.has_sent_timeout_now().then(|| replica.promised()),
        }
    }

    /// Stores the new state and returns the triggers reached since the last check.
    fn update(&mut self, current_state: ObservedState, replica: &Replica) -> Vec<Trigger> {
        let mut truncated_at =
            self.truncated_at.filter(|index| *index <= replica.last_index().next());
        let is_durable_again = truncated_at.is_some_and(|index| replica.durable() >= index);
        if current_state.truncations > self.truncations {
            truncated_at = Some(replica.last_index().next());
        } else if is_durable_again {
            truncated_at = None;
        }
        let conditions = [
            (Trigger::Truncated, current_state.truncations > self.truncations),
            (Trigger::DurableAfterTruncation, is_durable_again),
            (Trigger::SnapshotInstalled, current_state.installs > self.installs),
            (Trigger::Promised, current_state.promised > self.promised),
            (Trigger::Campaigning, current_state.campaign_epoch > self.campaign_epoch),
            (Trigger::Elected, current_state.leader_epoch > self.leader_epoch),
            (Trigger::CommittedInEpoch, current_state.committed_epoch > self.committed_epoch),
            (Trigger::ChangeProposed, current_state.pending_config > self.pending_config),
            (Trigger::SnapshotSaved, current_state.snapshot > self.snapshot),
            (Trigger::TimeoutNowSent, current_state.transfer_epoch > self.transfer_epoch),
        ];
        let is_same_boot = current_state.boot == self.boot;
        *self = ObservedState { truncated_at, ..current_state };
        conditions
            .into_iter()
            .filter(|(_, has_fired)| *has_fired && is_same_boot)
            .map(|(trigger, _)| trigger)
            .collect()
    }
}

impl World {
    fn set_trap(&mut self, trigger: Trigger, action: FaultAction, remaining_count: u32) {
        let max_delay_us = 1 << self.fault_rng.between(0, 12);
        self.traps.push(Trap { trigger, action, remaining_count, max_delay_us });
    }

    /// Fires the traps for the triggers that this node has just reached.
    pub(super) fn fire_traps(&mut self, node: NodeId) {
        let machine = &mut self.machines[node];
        let Some(process) = &machine.process else { return };
        let replica = process.replica();
        let triggers =
            machine.observed_state.update(ObservedState::new(machine.boot, replica), replica);
        let boot = machine.boot;
        for trigger in triggers {
            let Some(index) = self.traps.iter().position(|trap| trap.trigger == trigger) else {
                continue;
            };
            let Trap { action, max_delay_us, .. } = self.traps[index];
            self.traps[index].remaining_count -= 1;
            if self.traps[index].remaining_count == 0 {
                self.traps.remove(index);
            }
            self.log(|| format!("node {node} has reached {trigger:?}: {action:?}"));
            let delay = Nanos(1_000 * self.fault_rng.below(max_delay_us));
            if matches!(action, FaultAction::IsolateOldLeaders | FaultAction::Pause(_)) {
                // Inject the fault before the node's message is delivered.
                self.apply_fault(node, boot, action);
            } else {
                self.schedule(delay, Event::TargetedFault { node, boot, action });
            }
        }
    }

    pub(super) fn apply_fault(&mut self, node: NodeId, boot: u64, action: FaultAction) {
        if self.machines[node].boot != boot
            || self.machines[node].process.is_none()
            || !self.is_fault_phase()
        {
            return;
        }
        let duration = self.random_election_window();
        match action {
            FaultAction::PowerLoss => self.crash(node, true, false),
            FaultAction::Crash => self.crash(node, false, false),
            FaultAction::Isolate => self.isolate(&[node], duration),
            FaultAction::Pause(transferee) => {
                let SwarmConfig { heartbeat_ms, election_timeout_ms, .. } = self.swarm;
                let pause_ms = self
                    .fault_rng
                    .between(heartbeat_ms, (election_timeout_ms / 2).max(heartbeat_ms));
                self.pause(transferee, Nanos::from_millis(pause_ms));
            }
            FaultAction::IsolateOldLeaders => {
                let is_old_leader = |machine: &Machine| {
                    machine.id != node && machine.replica().is_some_and(Replica::is_leader)
                };
                let old_leaders = self.machines.ids_where(is_old_leader);
                self.isolate(&old_leaders, duration);
            }
        }
    }

    /// A random duration that is long enough for an election.
    fn random_election_window(&mut self) -> Nanos {
        let timeout_ms = self.swarm.election_timeout_ms;
        Nanos::from_millis(self.fault_rng.between(2 * timeout_ms, 6 * timeout_ms))
    }

    pub(super) fn set_random_trap(&mut self) {
        let trigger = *self.fault_rng.pick(&TRIGGERS);
        let action = *self.fault_rng.pick(&[
            FaultAction::PowerLoss,
            FaultAction::Crash,
            FaultAction::Isolate,
        ]);
        self.set_trap(trigger, action, 1);
    }

    pub(super) fn trap_new_leaders(&mut self) {
        let trigger = *self.fault_rng.pick(&[Trigger::Elected, Trigger::CommittedInEpoch]);
        let action = *self.fault_rng.pick(&[FaultAction::PowerLoss, FaultAction::Isolate]);
        let remaining_count = self.fault_rng.between(1, 3) as u32;
        self.set_trap(trigger, action, remaining_count);
    }

    /// Sets a trap that may partition a leader, or cut its power, before it commits a membership
    /// change.
    pub(super) fn trap_member_change(&mut self) {
        let action = *self.fault_rng.pick(&[
            FaultAction::Isolate,
            FaultAction::Isolate,
            FaultAction::PowerLoss,
        ]);
        self.set_trap(Trigger::ChangeProposed, action, 1);
    }

    pub(super) fn isolate_with_stalled_disk(&mut self, leader: NodeId) {
        let duration = self.random_election_window();
        let disk = &mut self.machines[leader].disk;
        disk.options.stall_chance = disk.options.stall_chance.max(0.3);
        self.isolate(&[leader], duration);
        self.schedule(
            duration.plus(Nanos::from_millis(20)),
            Event::FaultStep(FaultStep::RestoreDisk(leader)),
        );
        if self.fault_rng.chance(0.5) {
            self.trap_new_leaders();
        }
        if self.fault_rng.chance(0.5) {
            // Kill the new leader just when the old leader returns.
            self.schedule(duration, Event::LeaderFault(FaultAction::PowerLoss));
        }
    }

    pub(super) fn isolate_with_unsynced_tail(&mut self, leader: NodeId) {
        let timeout_ms = self.swarm.election_timeout_ms;
        let duration =
            Nanos::from_millis(self.fault_rng.between(timeout_ms * 3 / 2, timeout_ms * 3));
        let tears_writes = self.fault_rng.chance(0.5);
        let options = &mut self.machines[leader].disk.options;
        if tears_writes {
            options.latency_factor = 30;
            options.tear_chance = 1.0;
        } else {
            options.stall_chance = 1.0;
        }
        self.isolate(&[leader], duration);
        self.schedule(
            duration.plus(Nanos::from_millis(20)),
            Event::FaultStep(FaultStep::RestoreDisk(leader)),
        );
        if tears_writes {
            let boot = self.machines[leader].boot;
            let delay = Nanos(1_000 * self.fault_rng.between(500, 8_000));
            self.schedule(
                delay,
                Event::TargetedFault { node: leader, boot, action: FaultAction::PowerLoss },
            );
        }
    }

    pub(super) fn inject_late_write(&mut self) {
        let Some(leader) = self.leader() else { return };
        let timeout_ms = self.swarm.election_timeout_ms;
        let duration =
            Nanos::from_millis(self.fault_rng.between(timeout_ms * 5 / 2, timeout_ms * 4));
        let delay = Nanos::from_millis(self.fault_rng.between(timeout_ms / 2, timeout_ms * 2));
        self.machines[leader].disk.options.delay_writes_until =
            Some(self.now.plus(duration).plus(delay));
        self.isolate(&[leader], duration);
        self.schedule(duration, Event::FaultStep(FaultStep::RestoreDisk(leader)));
    }

    pub(super) fn inject_two_leaders(&mut self, leader: NodeId) {
        self.set_trap(Trigger::Campaigning, FaultAction::IsolateOldLeaders, 1);
        let other_voters: Vec<NodeId> =
            (1..=self.swarm.voter_count).map(NodeId).filter(|&id| id != leader).collect();
        let transferee = self.fault_rng.pick(&other_voters);
        // In half of the cases, pause the transferee before it can take over.
        let transferee = Some(*transferee).filter(|_| self.fault_rng.chance(0.5));
        if let Some(transferee) = transferee {
            self.set_trap(Trigger::TimeoutNowSent, FaultAction::Pause(transferee), 1);
        }
        self.send_admin_request(leader, AdminRequest::TransferLeadership(transferee));
    }

    /// Delays `node`'s messages to the leader while the other nodes hold two elections.
    pub(super) fn delay_follower_messages(&mut self, node: NodeId, leader: NodeId) {
        if node == leader {
            return;
        }
        let duration = self.random_election_window();
        let stalled_until = self.now.plus(duration);
        self.net.stall(node, leader, stalled_until);
        let other_nodes = self.machines.ids_where(|machine| machine.id != node);
        let outbound_links = other_nodes.iter().filter(|&&id| id != leader).map(|&id| (node, id));
        let links = other_nodes.iter().map(|&id| (id, node)).chain(outbound_links).collect();
        self.cut_links(links, duration.plus(Nanos::from_millis(self.swarm.election_timeout_ms)));
        self.send_admin_request(leader, AdminRequest::TransferLeadership(None));
        self.schedule(Nanos(duration.0 / 2), Event::FaultStep(FaultStep::TransferBack(leader)));
    }

    /// Step 1 of `Fault::ForgottenLease`: pauses the clients, so that all logs become equal.
    pub(super) fn begin_lease_fault(&mut self, leader: NodeId) {
        let is_running_follower =
            |id: &NodeId| *id != leader && self.machines[*id].process.is_some();
        let followers: Vec<NodeId> =
            (1..=self.swarm.voter_count).map(NodeId).filter(is_running_follower).collect();
        if followers.len() + 1 < usize::from(self.swarm.voter_count) {
            return;
        }
        let follower = *self.fault_rng.pick(&followers);
        self.clients_paused_until =
            self.now.plus(Nanos::from_millis(50 + 5 * self.swarm.election_timeout_ms));
        self.schedule(
            Nanos::from_millis(50),
            Event::FaultStep(FaultStep::PartitionFollower(leader, follower)),
        );
    }

    /// Step 2 of `Fault::ForgottenLease`: partitions one follower from the leader. That follower
    /// will campaign, and the other followers will reject its vote requests.
    pub(super) fn partition_follower(&mut self, leader: NodeId, follower: NodeId) {
        let timeout_ms = self.swarm.election_timeout_ms;
        self.cut_links(
            vec![(leader, follower), (follower, leader)],
            Nanos::from_millis(4 * timeout_ms),
        );
        let step = FaultStep::RestartFollowers(leader, follower);
        self.schedule(Nanos::from_millis(5 * timeout_ms / 2), Event::FaultStep(step));
    }

    /// Step 3 of `Fault::ForgottenLease`: restarts the other followers and partitions the leader.
    pub(super) fn restart_followers(&mut self, leader: NodeId, follower: NodeId) {
        if self.leader() != Some(leader) {
            return;
        }
        for node in self.machines.ids_where(|machine| {
            machine.process.is_some() && ![leader, follower].contains(&machine.id)
        }) {
            self.stats.crashes += 1;
            self.kill(node, false);
            let delay = Nanos(1_000 * self.fault_rng.between(100, 3_000));
            self.start_after(node, delay);
        }
        self.isolate(&[leader], Nanos::from_millis(2 * self.swarm.election_timeout_ms));
    }

    pub(super) fn transfer_back(&mut self, node: NodeId) {
        if let Some(leader) = self.leader().filter(|&leader| leader != node) {
            self.send_admin_request(leader, AdminRequest::TransferLeadership(Some(node)));
        }
    }

    // Disk faults.

    pub(super) fn corrupt_tail(&mut self, node: NodeId) {
        // Damage only a committed batch. An uncommitted batch may have no other copy, and the
        // cluster could then never determine whether it was committed.
        let commit_index = self.oracles.commit_index();
        let index =
            self.machines[node].replica().map(|replica| replica.durable().min(commit_index));
        if index.is_some_and(|index| self.corrupt_batch(node, index, false)) {
            self.corrupted_node = Some(node);
            self.crash(node, true, false);
        }
    }

    pub(super) fn corrupt_body_and_frame(&mut self, node: NodeId) {
        let durable_index = self.machines[node].disk.durability.durable_index;
        let Some(replica) = self.machines[node].replica() else { return };
        let base = replica.log().base().index;
        let up_to = replica.durable().min(durable_index);
        for _ in 0..20 {
            let index = Index(self.fault_rng.between(base.0, up_to.0.max(base.0)));
            if self.corrupt_batch(node, index, true) {
                if self.fault_rng.chance(0.5) {
                    self.crash(node, true, false);
                }
                return;
            }
        }
    }

    /// Corrupts a node's base snapshot, if the disk's `FaultAtlas` allows that damage and all other
    /// nodes are healthy. Returns false if no node qualifies.
    pub(super) fn corrupt_snapshot(&mut self) -> bool {
        let base_of = |node: NodeId| {
            Some(self.machines[node].replica()?.log().base().index).filter(|index| index.0 > 0)
        };
        let is_eligible = |&(node, index): &(NodeId, Index)| {
            let disk = &self.machines[node].disk;
            disk.can_damage(File::Snapshot(index), 0, PAGE) && self.are_others_healthy(node)
        };
        let all_nodes = (1..=self.swarm.voter_count).map(NodeId);
        let eligible_snapshots: Vec<(NodeId, Index)> =
            all_nodes.filter_map(|node| Some((node, base_of(node)?))).filter(is_eligible).collect();
        if eligible_snapshots.is_empty() {
            return false;
        }
        let (node, index) = *self.fault_rng.pick(&eligible_snapshots);
        let offset = self.fault_rng.below(64);
        self.machines[node].disk.damage_root(File::Snapshot(index), offset, 3);
        self.log(|| format!("  snapshot {index} of node {node}"));
        self.crash(node, true, false);
        true
    }

    /// Flips a bit in a batch's body, and optionally in its frame, if the disk's `FaultAtlas`
    /// allows that damage. Returns whether the batch was corrupted.
    pub(super) fn corrupt_batch(
        &mut self,
        node: NodeId,
        index: Index,
        include_frame: bool,
    ) -> bool {
        let machine = &mut self.machines[node];
        let location =
            machine.process.as_ref().and_then(|process| process.core.store.log().location(index));
        let Some(location) = location else { return false };
        let atlas = &machine.disk.atlas;
        let is_allowed = atlas.allows_region(Region::Body(index.0))
            && (!include_frame || atlas.allows_region(Region::Frame(index.0)));
        if is_allowed {
            let file = File::Segment(location.file);
            let disk = &mut machine.disk;
            disk.flip_bit(file, location.body_offset() + self.fault_rng.below(64), 3);
            if include_frame {
                disk.flip_bit(file, location.frame_offset() + self.fault_rng.below(64), 5);
            }
            self.log(|| format!("  batch {index} of node {node}"));
        }
        is_allowed
    }
}
