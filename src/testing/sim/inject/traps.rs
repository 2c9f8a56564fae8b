//! Faults that hit a node at a critical moment. Randomly timed faults would rarely hit such
//! moments.

use std::collections::BTreeMap;

use quorate_base::{Epoch, Index, Nanos, NodeId};
use quorate_replica::Replica;

use super::{network, processes};
use crate::environment::Environment;
use crate::event::{Event, FaultAction};
use crate::faults::SwarmConfig;
use crate::host::Host;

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

/// A pending fault that is injected when any node reaches `trigger`.
#[derive(Clone, Debug)]
struct Trap {
    trigger: Trigger,
    action: FaultAction,
    /// How many more times the trap fires.
    remaining_count: u32,
    /// The maximum delay between the trigger and the fault.
    max_delay_us: u64,
}

/// A replica's state at the last check. A comparison with the current state detects the triggers.
#[derive(Clone, Debug, Default)]
struct ObservedState {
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

/// The faults that wait for a trigger. Each trap has at least one firing left.
#[derive(Default)]
pub struct Traps {
    traps: Vec<Trap>,
    observed_states: BTreeMap<NodeId, ObservedState>,
}

impl Traps {
    pub fn set(
        &mut self,
        env: &mut Environment,
        trigger: Trigger,
        action: FaultAction,
        remaining_count: u32,
    ) {
        let max_delay_us = 1 << env.fault_rng.between(0, 12);
        self.traps.push(Trap { trigger, action, remaining_count, max_delay_us });
    }

    pub fn set_random(&mut self, env: &mut Environment) {
        let trigger = *env.fault_rng.pick(&TRIGGERS);
        let action = *env.fault_rng.pick(&[
            FaultAction::PowerLoss,
            FaultAction::Crash,
            FaultAction::Isolate,
        ]);
        self.set(env, trigger, action, 1);
    }

    pub fn set_for_new_leaders(&mut self, env: &mut Environment) {
        let trigger = *env.fault_rng.pick(&[Trigger::Elected, Trigger::CommittedInEpoch]);
        let action = *env.fault_rng.pick(&[FaultAction::PowerLoss, FaultAction::Isolate]);
        let remaining_count = env.fault_rng.between(1, 3) as u32;
        self.set(env, trigger, action, remaining_count);
    }

    /// Sets a trap that may partition a leader, or cut its power, before it commits a membership
    /// change.
    pub fn set_for_member_change(&mut self, env: &mut Environment) {
        let action = *env.fault_rng.pick(&[
            FaultAction::Isolate,
            FaultAction::Isolate,
            FaultAction::PowerLoss,
        ]);
        self.set(env, Trigger::ChangeProposed, action, 1);
    }

    pub fn clear(&mut self) {
        self.traps.clear();
    }

    /// Fires the traps for the triggers that this node has just reached.
    pub fn fire(&mut self, env: &mut Environment, node: NodeId) {
        let boot = env.cluster[node].boot;
        let Some(replica) = env.cluster[node].replica() else { return };
        let observed_state = self.observed_states.entry(node).or_default();
        let triggers = observed_state.update(ObservedState::new(boot, replica), replica);

        for trigger in triggers {
            let Some(Trap { action, max_delay_us, .. }) = self.take(trigger) else { continue };
            env.log(|| format!("node {node} has reached {trigger:?}: {action:?}"));

            let delay = Nanos(1_000 * env.fault_rng.below(max_delay_us));
            if matches!(action, FaultAction::IsolateOldLeaders | FaultAction::Pause(_)) {
                // Inject the fault before the node's message is delivered.
                apply(env, node, action);
            } else {
                env.schedule(delay, Event::TargetedFault { node, boot, action });
            }
        }
    }

    /// Uses up one firing of the oldest trap for this trigger.
    fn take(&mut self, trigger: Trigger) -> Option<Trap> {
        let index = self.traps.iter().position(|trap| trap.trigger == trigger)?;
        let trap = &mut self.traps[index];
        trap.remaining_count -= 1;
        Some(if trap.remaining_count == 0 { self.traps.remove(index) } else { trap.clone() })
    }
}

/// Injects a fault at a node, unless the node is down or the fault phase has ended.
pub fn apply(env: &mut Environment, node: NodeId, action: FaultAction) {
    if !env.cluster[node].is_running() || !env.is_fault_phase() {
        return;
    }

    let duration = random_election_window(env);
    match action {
        FaultAction::PowerLoss => processes::cut_power(env, node),
        FaultAction::Crash => processes::crash(env, node),
        FaultAction::Isolate => network::isolate(env, &[node], duration),
        FaultAction::Pause(transferee) => {
            let SwarmConfig { heartbeat_ms, election_timeout_ms, .. } = env.swarm;
            let max_pause_ms = (election_timeout_ms / 2).max(heartbeat_ms);
            let pause_ms = env.fault_rng.between(heartbeat_ms, max_pause_ms);
            processes::pause(env, transferee, Nanos::from_millis(pause_ms));
        }
        FaultAction::IsolateOldLeaders => {
            let is_old_leader =
                |host: &Host| host.id != node && host.replica().is_some_and(Replica::is_leader);
            let old_leaders = env.cluster.ids_where(is_old_leader);
            network::isolate(env, &old_leaders, duration);
        }
    }
}

/// A random duration that is long enough for an election.
pub fn random_election_window(env: &mut Environment) -> Nanos {
    let timeout_ms = env.swarm.election_timeout_ms;
    Nanos::from_millis(env.fault_rng.between(2 * timeout_ms, 6 * timeout_ms))
}
