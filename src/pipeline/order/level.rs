//! Raises the feature level through the log once the builds of all members support the next one. Until then every build
//! behaves like the oldest, so a cluster can be upgraded node by node, and downgraded if necessary.

use quorate_base::Nanos;
use quorate_realms::core;
use quorate_realms::machine::CHECKPOINT_LEVEL;
use quorate_state::{Envelope, RealmId};

use super::Order;

/// The feature level. A leader proposes each level at most once in its epoch, and only after the previous one is applied.
#[derive(Debug)]
pub struct Level {
    current: u16,
    proposed: u16,
}

impl Level {
    pub const FIRST: Level = Level { current: 1, proposed: 1 };

    pub fn current(&self) -> u16 {
        self.current
    }

    pub fn on_applied(&mut self, level: u16) {
        self.current = level;
    }

    /// The proposal of an earlier epoch may have been lost.
    pub fn begin_epoch(&mut self) {
        self.proposed = self.current;
    }

    /// Returns the command that raises the level by one, if that level is allowed and not yet proposed.
    fn propose_next(&mut self, is_allowed: impl Fn(u16) -> bool) -> Option<Vec<u8>> {
        let next = self.current + 1;
        if self.proposed >= next || !is_allowed(next) {
            return None;
        }
        self.proposed = next;
        let envelope = Envelope {
            realm: RealmId::Core as u8,
            kind: core::RAISE,
            feature: next, // A build that does not support this level stops here, with a message.
            ..Envelope::default()
        };
        let mut command = Vec::new();
        envelope.write(&next.to_le_bytes(), &mut command);
        Some(command)
    }
}

impl Order {
    /// Whether this node writes checkpoints. It then decides itself when one is due.
    pub(super) fn has_checkpoints(&self) -> bool {
        self.level.current() >= CHECKPOINT_LEVEL
    }

    pub(super) fn raise_level(&mut self, now: Nanos) {
        self.replica.level = self.level.current();
        let is_allowed = |next| self.replica.leads().is_some() && self.replica.all_know(next);
        if let Some(command) = self.level.propose_next(is_allowed) {
            self.queue.push_internal(now, 1, command);
        }
    }
}
