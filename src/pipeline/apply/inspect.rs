//! What diagnostics and the simulator ask of the apply stage.

use quorate_journal::Batch;
use quorate_realms::Stamp;
use quorate_state::{Command, Envelope};

use super::Apply;

impl Apply {
    /// Applies a command that is in no batch, so that this state differs from the others'.
    pub fn tamper(&mut self) {
        use quorate_realms::register;
        let envelope = Envelope {
            realm: quorate_state::RealmId::Register as u8,
            kind: register::WRITE,
            ..Envelope::default()
        };
        let command = Command { envelope, payload: &register::write(0, u64::MAX) };
        let stamp = Stamp { index: self.applied, wall_ms: 0, ticks: self.ticks, ..Stamp::default() };
        let _ = self
            .machine
            .apply(&stamp, &command, false, &mut self.effects)
            .expect("a command of this release");
    }

    /// Describes what took most of this round.
    pub fn effort(&self) -> String {
        let (_, bytes, Envelope { realm, kind, origin, session, .. }) = self.largest;
        format!(
            "the largest command was of {} KiB with its effects, of realm {realm}, kind {kind}, session {session:x}, from \
             node {}",
            bytes >> 10,
            origin.node()
        )
    }

    /// Describes the work in progress.
    pub fn doing(&self) -> String {
        format!(
            "applied {}, {} batches queued, stateless {}, loading {:?}, saving {:?}, halted {}",
            self.applied,
            self.queue.len(),
            self.stateless,
            self.loading.as_ref().map(|loading| loading.base().index),
            self.saving.as_ref().map(|saving| saving.base().index).or(self.checkpointer.running()),
            self.halted
        )
    }

    /// Returns the batches begun since the last call. None are recorded before the first call, which returns none.
    pub fn take_witnessed(&mut self) -> Vec<Batch> {
        self.witnessed.replace(Vec::new()).unwrap_or_default()
    }
}
