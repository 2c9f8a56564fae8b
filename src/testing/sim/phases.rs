//! The phases of a run.

use quorate_base::Nanos;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    /// A script drives the world. No random faults are injected.
    Script,
    /// Faults are injected while clients run.
    #[default]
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

/// The current phase. Its start time and its count of operations always change together with it.
#[derive(Default)]
pub struct Phases {
    current: Phase,
    started_at: Nanos,
    acked_at_start: u64,
    faults_ended_at: Nanos,
}

impl Phases {
    pub fn current(&self) -> Phase {
        self.current
    }

    /// Begins a phase, or begins the current phase again.
    pub fn enter(&mut self, phase: Phase, now: Nanos, acked_count: u64) {
        if self.current == Phase::Faults {
            self.faults_ended_at = now;
        }

        self.current = phase;
        self.started_at = now;
        self.acked_at_start = acked_count;
    }

    pub fn elapsed(&self, now: Nanos) -> Nanos {
        now.since(self.started_at)
    }

    /// The number of operations that were acknowledged before the current phase.
    pub fn acked_at_start(&self) -> u64 {
        self.acked_at_start
    }

    /// When the fault phase ended, or `None` during that phase.
    pub fn faults_ended_at(&self) -> Option<Nanos> {
        (self.current != Phase::Faults).then_some(self.faults_ended_at)
    }
}
