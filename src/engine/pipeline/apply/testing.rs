//! Hooks of the apply stage for tests and the simulator.

use quorate_api::register::{self, Registers};
use quorate_api::{ApplyContext, Machine};
use quorate_tables::{Command, Envelope};
use quorate_wal::Batch;

use super::Apply;

impl Apply {
    /// Applies a command that is not in the log, so that this node's state diverges from the other
    /// replicas.
    pub fn tamper(&mut self) {
        let envelope =
            Envelope { realm: Registers::ID, kind: register::WRITE, ..Envelope::default() };
        let command = Command { envelope, payload: &register::encode_write(0, u64::MAX) };
        let ctx = ApplyContext {
            index: self.applied(),
            wall_ms: 0,
            ticks: self.leader.ticks(),
            ..ApplyContext::default()
        };

        let result = self.outcomes.run(&mut self.cx.machine, &ctx, &command);
        let _ = result.expect("a command of this release");
    }

    /// Sets the node's memory budget, and the function that reports the memory in use.
    pub fn set_memory(&mut self, budget: u64, used: fn() -> u64) {
        self.cx.config.limits.memory_budget = budget;
        self.cx.config.limits.memory_used = used;
    }

    /// Executes the requests of the checkpoint stage, without the rest of a turn.
    pub fn execute_checkpoint_requests(&mut self) {
        self.execute_state_requests();
    }

    /// Closes the views of the edges, as the first write of a turn does.
    pub fn close_views(&mut self) {
        self.cx.machine.close_views();
    }

    /// Lets a test prepare the state directly.
    pub fn machine_mut(&mut self) -> &mut Machine {
        &mut self.cx.machine
    }

    /// Returns the batches started since the last call. The first call enables recording and
    /// returns an empty list.
    pub fn take_recorded_batches(&mut self) -> Vec<Batch> {
        self.cx.batches.take_recorded()
    }
}
