//! Raises the feature level through the log once the builds of all members support the next level.
//! Until then every build behaves like the oldest build, so a cluster can be upgraded node by node,
//! and downgraded if necessary.

use quorate_api::core;
use quorate_api::level::{BASE_LEVEL, OLDEST_LEVEL};
use quorate_base::Nanos;
use quorate_replica::Replica;
use quorate_tables::{Envelope, RealmId};

use super::limits::OrderLimits;
use super::queue::ProposalQueue;

/// The feature level. A leader proposes each level at most once in its epoch, and only after the
/// previous level is applied.
#[derive(Debug)]
pub struct FeatureLevel {
    /// The level of the applied state. It is below `OLDEST_LEVEL` while the state is loading, and
    /// at the beginning of the log.
    applied: u16,
    proposed: u16,
    has_proposed_limits: bool,
}

impl FeatureLevel {
    pub const INITIAL: FeatureLevel =
        FeatureLevel { applied: 1, proposed: 1, has_proposed_limits: false };

    pub fn current(&self) -> u16 {
        self.applied.max(OLDEST_LEVEL)
    }

    /// Allows the next level to be proposed again, because an earlier epoch's proposal may have
    /// been lost.
    pub fn begin_epoch(&mut self) {
        self.proposed = self.applied;
        self.has_proposed_limits = false;
    }

    pub fn on_applied(&mut self, level: u16, replica: &Replica) {
        tracing::info!(node = %replica.node_id(), "the cluster is at feature level {level}");
        self.applied = level;
    }

    /// The leader queues the command for the next level, and its work limits once per epoch.
    pub fn raise(
        &mut self,
        now: Nanos,
        limits: &OrderLimits,
        replica: &Replica,
        queue: &mut ProposalQueue,
    ) {
        // Clients' commands are queued from the election on, so `BASE_LEVEL` cannot wait for the
        // epoch's first commit.
        let all_support =
            |next| replica.leader_epoch().is_some() && replica.all_support_level(next);
        if replica.is_leader()
            && let Some(command) = self.propose_next(all_support)
        {
            queue.push_internal(now, 1, command);
        }

        if let Some(limits) = limits.work_limits
            && replica.leader_epoch().is_some()
            && !std::mem::replace(&mut self.has_proposed_limits, true)
        {
            let envelope =
                Envelope { realm: RealmId::CORE, kind: core::SET_LIMITS, ..Envelope::default() };
            let mut command = Vec::new();
            envelope.write(&limits.encode(), &mut command);
            queue.push_internal(now, 1, command);
        }
    }

    /// Returns the command that raises the level, if all members support the next level and it is
    /// not yet proposed.
    fn propose_next(&mut self, all_support: impl Fn(u16) -> bool) -> Option<Vec<u8>> {
        // A faulty member can log any level.
        let next_level = self.applied.checked_add(1)?.max(BASE_LEVEL);
        if self.proposed >= next_level || next_level > BASE_LEVEL && !all_support(next_level) {
            return None;
        }
        self.proposed = next_level;

        let envelope = Envelope {
            realm: RealmId::CORE,
            kind: core::RAISE_LEVEL,
            // A build that does not support this level halts when it reaches this command.
            feature: next_level,
            ..Envelope::default()
        };
        let mut command = Vec::new();
        envelope.write(&next_level.to_le_bytes(), &mut command);
        Some(command)
    }
}
