//! Diagnostics and simulator hooks of the apply stage.

use quorate_journal::Batch;
use quorate_realms::ApplyContext;
use quorate_state::{Command, Envelope};

use super::Apply;

impl Apply {
    /// Applies a command that is not in the log, so that this node's state diverges from the other replicas.
    pub fn tamper(&mut self) {
        use quorate_realms::register;
        let envelope =
            Envelope { realm: quorate_state::RealmId::Register as u8, kind: register::WRITE, ..Envelope::default() };
        let command = Command { envelope, payload: &register::encode_write(0, u64::MAX) };
        let ctx = ApplyContext { index: self.applied, wall_ms: 0, ticks: self.ticks, ..ApplyContext::default() };
        let _ = self.machine.apply(&ctx, &command, false, &mut self.effects).expect("a command of this release");
    }

    /// Lets a test prepare the state directly.
    pub fn machine_mut(&mut self) -> &mut quorate_realms::Machine {
        &mut self.machine
    }

    /// Describes the largest command of this round, to help diagnose a slow round.
    pub fn describe_largest_command(&self) -> String {
        let (_, bytes, Envelope { realm, kind, origin, session, .. }) = self.largest_command;
        format!(
            "the largest command was of {} KiB with its effects, of realm {realm}, kind {kind}, session {session:x}, from \
             node {}",
            bytes >> 10,
            origin.node()
        )
    }

    /// Describes the work in progress.
    pub fn describe_progress(&self) -> String {
        format!(
            "applied {}, {} batches queued, stateless {}, loading {:?}, saving {:?}, halted {}",
            self.applied,
            self.queue.len(),
            self.stateless,
            self.loader.as_ref().map(|loader| loader.base.index),
            self.checkpointer.active_index(),
            self.halted
        )
    }

    /// Returns the batches started since the last call. The first call enables recording and returns an empty list.
    pub fn take_recorded_batches(&mut self) -> Vec<Batch> {
        self.recorded_batches.replace(Vec::new()).unwrap_or_default()
    }
}
