//! The phases of a run, with their time limits and transition conditions.

use quorate_base::Nanos;

use crate::world::World;

/// The time limit for each phase after the faults, in virtual time.
const RECOVERY_TIMEOUT: Nanos = Nanos(20_000_000_000);
/// The extra time that the converging phase gets for the last Consul sessions to expire.
const CONSUL_EXPIRY_GRACE: Nanos = Nanos(22_000_000_000);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    /// A script drives the world. No random faults are injected.
    Script,
    /// Faults are injected while clients run.
    Faults,
    /// The faults have ended, and the cluster must serve clients again.
    Healing,
    /// The clients have stopped, and all members must reach the same state.
    Converging,
    /// Every copy of one batch, or every snapshot, is damaged. A node must report the loss, and no
    /// node may lead.
    DataLoss,
    Finished,
}

impl World {
    pub(super) fn advance_phase(&mut self) {
        let elapsed = self.now.since(self.phase_started_at);
        if self.phase != Phase::Faults && self.stats.events.is_multiple_of(64) {
            self.configure_trusted_peers();
        }
        match self.phase {
            Phase::Faults => {
                let is_complete = self.stats.faults >= self.swarm.fault_count
                    && self.stats.crashes > 0
                    && self.clients.acked_count >= self.swarm.ops_min / 5 * 4;
                if is_complete || elapsed > self.swarm.fault_phase_max {
                    self.stop_faults();
                    self.faults_ended_at = self.now;
                    self.capture_disk_image();
                    self.enter_phase(Phase::Healing);
                }
            }
            Phase::Healing => {
                let served_ops = self.clients.acked_count - self.acked_before_phase;
                self.capture_late_image(served_ops);
                if self.advance_script(self.has_enough_acks() && self.pending_changes.is_empty()) {
                    self.enter_phase(Phase::Converging);
                } else if elapsed > RECOVERY_TIMEOUT && !self.end_if_unrecoverable() {
                    let leader = self.leader().map(|leader| self.describe_node(leader));
                    self.fail(format!(
                        "32: {served_ops} operations served in {} s without faults; pending \
                         membership changes: {:?}; {}; the leader: {}",
                        elapsed.0 / 1_000_000_000,
                        self.pending_changes,
                        self.busy_reason(),
                        leader.unwrap_or_default()
                    ));
                }
            }
            Phase::Converging => {
                self.check_restored_disk();
                self.stop_one_server(elapsed);
                if self.stats.events.is_multiple_of(16)
                    && self.has_converged()
                    && !self.step_epilogue()
                {
                    self.finish();
                    let has_data_loss = self.swarm.loses_all_copies
                        && self.failure.is_none()
                        && self.lose_all_copies();
                    self.enter_phase(if has_data_loss { Phase::DataLoss } else { Phase::Finished });
                } else if elapsed > self.convergence_timeout() && !self.end_if_unrecoverable() {
                    self.fail(format!(
                        "32: the members have not converged: {}",
                        self.busy_reason()
                    ));
                }
            }
            Phase::DataLoss => self.check_loss_reported(elapsed > RECOVERY_TIMEOUT),
            Phase::Script | Phase::Finished => {}
        }
    }

    fn convergence_timeout(&self) -> Nanos {
        let has_consul_sessions = self.swarm.has_consul_clients || self.swarm.has_lock_recipes;
        if has_consul_sessions {
            RECOVERY_TIMEOUT.plus(CONSUL_EXPIRY_GRACE)
        } else {
            RECOVERY_TIMEOUT
        }
    }

    pub(super) fn has_enough_acks(&self) -> bool {
        let acked_count = self.clients.acked_count;
        let ops_min = self.swarm.ops_min;
        acked_count >= ops_min && acked_count - self.acked_before_phase >= ops_min / 5
    }

    pub(super) fn enter_phase(&mut self, phase: Phase) {
        self.log(|| format!("{phase:?}, {} operations acknowledged", self.clients.acked_count));
        self.phase = phase;
        self.phase_started_at = self.now;
        self.acked_before_phase = self.clients.acked_count;
    }
}
