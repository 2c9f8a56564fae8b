//! Transfers the leadership away from a leader that is slow or does not reach all voters, and keeps
//! the leadership from flapping.
//!
//! Every member learns why each leader was elected, so all members keep the same waiting times.

use std::collections::BTreeMap;

use quorate_base::{Epoch, Nanos, NodeId};
use quorate_observe::Throttle;
use quorate_replica::{ChangeReason, LeaderChange, Ping, Replica};

use super::member_reports::{Lags, MemberReports};
use crate::message::SlowMember;

const SECOND: u64 = 1_000_000_000;

/// A better leader must exist for this long. After a pause of its own, the leader first reads old
/// reports.
const CONFIRMATION_TIME: Nanos = Nanos(SECOND / 4);
/// Long commands make all members respond late at random, and the one with their clients most often.
/// For `BUSY_TIME` after such a command, a slow leader needs more evidence.
const BUSY_CONFIRMATION_TIME: Nanos = Nanos(5 * SECOND);
const BUSY_TIME: Nanos = Nanos(2 * SECOND);
/// The time between two hand-overs doubles within these limits, because the load that makes a
/// leader slow may follow the leadership. It starts again after a quiet `INTERVAL_MAX`.
const INTERVAL_MIN: Nanos = Nanos(10 * SECOND);
const INTERVAL_MAX: Nanos = Nanos(600 * SECOND);
/// The first wait after a transfer that has failed. It doubles too, because writes wait during each
/// attempt.
const RETRY_DELAY_MIN: Nanos = Nanos(SECOND);
/// A replaced leader is no successor for this long.
const EXCLUSION_TIME: Nanos = Nanos(60 * SECOND);
/// For this long, only a partition undoes an operator's transfer.
const OPERATOR_HOLD_TIME: Nanos = Nanos(600 * SECOND);

#[derive(Debug, Default)]
pub struct Handover {
    reports: MemberReports,
    /// Since when a better leader has existed.
    flawed_since: Option<Nanos>,
    /// Until when long commands may explain a slow leader.
    busy_until: Nanos,
    limits: Limits,
    /// The epoch of the last leader that this node has known.
    epoch: Epoch,
    /// The result of the last check, so that each change is logged once.
    slow_members: Vec<SlowMember>,
    log_throttle: Throttle<NodeId>,
}

/// When, and to whom, this node may hand over.
#[derive(Debug, Default)]
struct Limits {
    interval: Backoff,
    retry: Backoff,
    operator_hold_until: Nanos,
    excluded_until: BTreeMap<NodeId, Nanos>,
}

/// A waiting time that doubles.
#[derive(Debug, Default)]
struct Backoff {
    delay: Nanos,
    ends_at: Nanos,
}

impl Backoff {
    fn restart(&mut self, now: Nanos, delay_min: Nanos) {
        let was_quiet = now.since(self.ends_at) >= INTERVAL_MAX;
        let doubled = if was_quiet { Nanos(0) } else { self.delay.plus(self.delay) };
        self.delay = doubled.clamp(delay_min, INTERVAL_MAX);
        self.ends_at = now.plus(self.delay);
    }
}

impl Limits {
    fn on_leader_change(&mut self, now: Nanos, change: LeaderChange) {
        use ChangeReason::{Partition, Requested, Silence, SlowApply, SlowDisk, SlowResponses};

        self.retry = Backoff::default();
        self.operator_hold_until =
            if change.reason == Requested { now.plus(OPERATOR_HOLD_TIME) } else { Nanos(0) };

        if matches!(change.reason, SlowResponses | SlowApply | Partition) {
            self.interval.restart(now, INTERVAL_MIN);
        }
        if matches!(change.reason, SlowResponses | SlowApply | SlowDisk | Silence) {
            self.excluded_until.insert(change.previous_leader, now.plus(EXCLUSION_TIME));
        }
    }

    /// A partition leaves clients without service, so it has fewer limits.
    fn allows(&self, now: Nanos, successor: NodeId, reason: ChangeReason) -> bool {
        let excluded_until = self.excluded_until.get(&successor).copied().unwrap_or_default();
        let is_welcome = now >= self.operator_hold_until.max(excluded_until);

        now >= self.interval.ends_at.max(self.retry.ends_at)
            && (is_welcome || reason == ChangeReason::Partition)
    }
}

impl Handover {
    /// Notices a new leader, and logs why it was elected.
    pub fn track_leader(&mut self, now: Nanos, replica: &Replica) {
        let Some(leader) = replica.leader().filter(|_| replica.promised() > self.epoch) else {
            return;
        };
        self.epoch = replica.promised();
        self.reports.clear();
        self.flawed_since = None;

        if let Some(change) = replica.leader_change() {
            tracing::info!(node = %replica.node_id(), "node {leader} leads because {change}");
            self.limits.on_leader_change(now, change);
        }
    }

    /// The time is 0 if this node has applied no long command.
    pub fn set_long_command_at(&mut self, time: Nanos) {
        if time > Nanos(0) {
            self.busy_until = time.plus(BUSY_TIME);
        }
    }

    /// Leader only: records a member's report, and hands over if that is due.
    pub fn on_ping(
        &mut self,
        now: Nanos,
        from: NodeId,
        ping: Ping,
        lags: Lags,
        replica: &mut Replica,
    ) {
        self.reports.insert(now, from, ping);
        self.log_slow_members(now, lags, replica);

        let successors = self.reports.view(now, lags, replica).successors();
        self.flawed_since = self.flawed_since.or(Some(now)).filter(|_| !successors.is_empty());

        let is_due = |(id, reason): &(NodeId, ChangeReason)| {
            self.is_confirmed(now, *reason) && self.limits.allows(now, *id, *reason)
        };
        if replica.can_propose()
            && let Some((successor, reason)) = successors.into_iter().find(is_due)
        {
            self.transfer(now, successor, reason, replica);
        }
    }

    fn is_confirmed(&self, now: Nanos, reason: ChangeReason) -> bool {
        let may_be_busy = now < self.busy_until && reason != ChangeReason::Partition;
        let time_min = if may_be_busy { BUSY_CONFIRMATION_TIME } else { CONFIRMATION_TIME };
        self.flawed_since.is_some_and(|time| now.since(time) >= time_min)
    }

    fn transfer(&mut self, now: Nanos, to: NodeId, reason: ChangeReason, replica: &mut Replica) {
        let node = replica.node_id();
        let change = LeaderChange { previous_leader: node, reason };
        tracing::warn!(%node, "{change}; transferring leadership to node {to}");

        self.limits.retry.restart(now, RETRY_DELAY_MIN);
        let _ = replica.transfer_leadership(now, to, reason);
    }

    /// The members that are slow or unreachable. Only the leader knows them.
    pub fn slow_members(&self, now: Nanos, lags: Lags, replica: &Replica) -> Vec<SlowMember> {
        if !replica.is_leader() {
            return Vec::new();
        }
        self.reports.view(now, lags, replica).slow_members()
    }

    fn log_slow_members(&mut self, now: Nanos, lags: Lags, replica: &Replica) {
        let slow_members = self.slow_members(now, lags, replica);
        for member in &slow_members {
            let kind = member.slowness.name();
            let is_same = |old: &SlowMember| old.node == member.node && old.slowness.name() == kind;

            if !self.slow_members.iter().any(is_same)
                && let Some(suppressed) = self.log_throttle.record(now, kind, member.node)
            {
                let node = replica.node_id();
                tracing::warn!(%node, suppressed, "{} {}", member.message(), member.remedy());
            }
        }
        self.slow_members = slow_members;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE_1: NodeId = NodeId(1);
    const NODE_2: NodeId = NodeId(2);

    /// The first whole second from `start_s` on at which the limits allow a hand-over.
    fn allowed_at(limits: &Limits, start_s: u64, to: NodeId, reason: ChangeReason) -> u64 {
        (start_s..).find(|time_s| limits.allows(Nanos(time_s * SECOND), to, reason)).unwrap()
    }

    fn replace_node_1(limits: &mut Limits, time_s: u64, reason: ChangeReason) {
        let change = LeaderChange { previous_leader: NODE_1, reason };
        limits.on_leader_change(Nanos(time_s * SECOND), change);
    }

    #[test]
    fn the_time_between_hand_overs_doubles() {
        let mut limits = Limits::default();
        let mut time_s = 0;
        for expected_s in [10, 30, 70, 150, 310, 630, 1230, 1830] {
            replace_node_1(&mut limits, time_s, ChangeReason::SlowResponses);
            time_s = allowed_at(&limits, time_s, NODE_2, ChangeReason::SlowResponses);
            assert_eq!(time_s, expected_s);
        }

        replace_node_1(&mut limits, 3000, ChangeReason::SlowResponses);
        assert_eq!(allowed_at(&limits, 3000, NODE_2, ChangeReason::SlowResponses), 3010);
        assert_eq!(allowed_at(&limits, 3000, NODE_1, ChangeReason::SlowResponses), 3060);
    }

    #[test]
    fn long_commands_delay_a_hand_over_but_do_not_prevent_it() {
        use ChangeReason::{Partition, SlowApply, SlowResponses};

        // The leader has a flaw from second 10 on, and applies long commands until `load_end_s`.
        let confirmed_at = |load_end_s: u64, reason| {
            let mut handover =
                Handover { flawed_since: Some(Nanos(10 * SECOND)), ..Handover::default() };
            (10..).find(|time_s| {
                handover.set_long_command_at(Nanos(load_end_s.min(*time_s) * SECOND));
                handover.is_confirmed(Nanos(time_s * SECOND), reason)
            })
        };

        assert_eq!(confirmed_at(0, SlowResponses), Some(11));
        assert_eq!(confirmed_at(11, SlowResponses), Some(13));
        assert_eq!(confirmed_at(99, SlowApply), Some(15));
        assert_eq!(confirmed_at(99, Partition), Some(11));
    }

    #[test]
    fn only_a_partition_undoes_an_operators_transfer() {
        let mut limits = Limits::default();
        replace_node_1(&mut limits, 5, ChangeReason::Requested);
        assert_eq!(allowed_at(&limits, 5, NODE_2, ChangeReason::SlowResponses), 605);
        assert_eq!(allowed_at(&limits, 5, NODE_2, ChangeReason::Partition), 5);
    }
}
