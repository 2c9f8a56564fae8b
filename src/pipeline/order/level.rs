//! Raises the feature level through the log once the builds of all members support the next one. Until then every build
//! behaves like the oldest, so a cluster can be upgraded node by node, and downgraded if necessary.

use quorate_base::Nanos;
use quorate_realms::core;
use quorate_realms::machine::CHECKPOINT_LEVEL;
use quorate_state::{Envelope, RealmId};

use super::Order;

/// The feature level. A leader proposes each level at most once in its epoch, and only after the previous one is applied.
#[derive(Debug)]
pub struct FeatureLevel {
    current: u16,
    proposed: u16,
}

impl FeatureLevel {
    pub const INITIAL: FeatureLevel = FeatureLevel { current: 1, proposed: 1 };

    pub fn current(&self) -> u16 {
        self.current
    }

    pub fn on_applied(&mut self, level: u16) {
        self.current = level;
    }

    /// Allows the next level to be proposed again, because an earlier epoch's proposal may have been lost.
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
            kind: core::RAISE_LEVEL,
            feature: next, // A build that does not support this level stops here, with a message.
            ..Envelope::default()
        };
        let mut command = Vec::new();
        envelope.write(&next.to_le_bytes(), &mut command);
        Some(command)
    }
}

impl Order {
    /// Whether the feature level enables checkpoints, which each node schedules independently.
    pub(super) fn uses_checkpoints(&self) -> bool {
        self.level.current() >= CHECKPOINT_LEVEL
    }

    pub(super) fn raise_level(&mut self, now: Nanos) {
        self.replica.feature_level = self.level.current();
        let is_allowed = |next| self.replica.leader_epoch().is_some() && self.replica.all_support_level(next);
        if let Some(command) = self.level.propose_next(is_allowed) {
            self.queue.push_internal(now, 1, command);
        }
    }
}
