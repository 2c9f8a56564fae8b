//! Handles operator requests from the admin port, and reports the status of this node.

use quorate_base::Nanos;
use quorate_replica::{PlanProgress, ProposeError};
use quorate_wal::{BatchBuilder, flag};

use super::Order;
use crate::message::{AdminRequest, AdminResponse, ApplyIn, Status};

/// A warning is logged if a batch waits this long to be written to disk.
const SLOW_DISK_THRESHOLD: Nanos = Nanos(1_000_000_000);

impl Order {
    pub fn status(&self, now: Nanos) -> Status {
        let log = self.replica.log();
        let members = || log.config().members().iter().map(|member| member.member_id());
        let rolled_back_members =
            members().filter(|member| self.replica.rejects_messages_from(*member));
        Status {
            node: self.replica.node_id(),
            cluster: self.replica.cluster(),
            leader: self.replica.leader(),
            epoch: self.replica.promised(),
            commit: self.replica.commit(),
            serving: self.announced.is_serving(),
            is_bootstrapped: !log.config_for(self.replica.commit()).1.has_unknown_incarnations(),
            is_stateless: self.replica.is_stateless(),
            leader_commit: self.replica.leader_commit(),
            applied: self.apply_feed.applied,
            durable: self.replica.durable(),
            last_index: log.last_index(),
            base: log.base().index,
            snapshot: self.snapshots.newest(),
            config: log.config().clone(),
            incarnation: self.replica.incarnation(),
            boot: self.replica.boot(),
            level: self.level.current(),
            max_level: self.replica.max_level(),
            unknown_slots: log.unknown_count(),
            election_deadlock: self.replica.election_deadlock().map(str::to_owned),
            halt_reason: self.halt_reason.clone(),
            removed: self.replica.is_removed(),
            rolled_back_members: rolled_back_members.map(|member| member.id).collect(),
            known_boots: members()
                .map(|member| (member.id, self.replica.known_boot(member)))
                .collect(),
            disk: self.disk_status(),
            checkpoint_metrics: self.volume().checkpoints.all().collect(),
            damaged_leaves: self.volume().damage().locations.clone(),
            reachable_index: quorate_base::Index(self.disk_space.volume.reachable_index.read()),
            loss_report: self.losses.report.clone(),
            unwritten_bytes: self.replica.unwritten_bytes() as u64,
            disk_lag: self.timings.disk_lag(now).1,
            replica_stats: self.replica.stats,
        }
    }

    pub(super) fn handle_admin_requests(&mut self, now: Nanos, wall_ms: u64) {
        let reject = |error: ProposeError| AdminResponse::Rejected(error.to_string());
        while self.channels.admin_responses.free_slots() > 0
            && let Some((id, request)) = self.channels.admin_requests.try_recv()
        {
            let response = match request {
                AdminRequest::Status => AdminResponse::Status(Box::new(self.status(now))),
                AdminRequest::Traces(query) => {
                    AdminResponse::Traces(self.timings.traces.query(&query))
                }
                AdminRequest::TransferLeadership(to) => {
                    match to.or_else(|| self.replica.best_transferee()) {
                        Some(transferee) => self
                            .replica
                            .transfer_leadership(now, transferee)
                            .map_or_else(reject, |()| AdminResponse::Done),
                        None => AdminResponse::Rejected(
                            "no follower is ready to become the leader".into(),
                        ),
                    }
                }
                AdminRequest::ChangeMembers(steps) => {
                    match self.replica.begin_plan(now, wall_ms, steps) {
                        Ok(plan_index) => {
                            self.plan_waiters.push((id, plan_index));
                            continue;
                        }
                        Err(error) => reject(error),
                    }
                }
                AdminRequest::Freeze(result_slot) => {
                    self.send_to_apply(ApplyIn::Freeze(result_slot));
                    AdminResponse::Done
                }
                AdminRequest::Drop(ranges, before) => {
                    self.propose_drop(now, wall_ms, ranges, before)
                }
                AdminRequest::Snapshot
                    if self.losses.report.losses.iter().any(|loss| loss.range.is_history()) =>
                {
                    AdminResponse::Rejected(
                        "old versions of keys are lost; see `quorate lost`".into(),
                    )
                }
                AdminRequest::Snapshot => {
                    let result =
                        self.replica.propose(now, wall_ms, BatchBuilder::default(), flag::SNAPSHOT);
                    result.map_or_else(reject, AdminResponse::ProposedAt)
                }
            };
            self.channels.admin_responses.send((id, response));
        }
    }

    /// Responds to the admin requests whose membership plans have completed or been replaced.
    pub(super) fn respond_to_plan_waiters(&mut self) {
        let replica = &self.replica;
        let channels = &mut self.channels;
        self.plan_waiters.retain(|&(id, plan_index)| {
            if channels.admin_responses.free_slots() == 0 {
                return true;
            }
            let response = match replica.plan_progress(plan_index) {
                PlanProgress::New | PlanProgress::Started => return true,
                PlanProgress::Done => AdminResponse::Done,
                PlanProgress::Replaced => AdminResponse::Rejected(
                    "the plan was abandoned, or lost in a leader change; /status shows the current \
                     members".into(),
                ),
            };
            channels.admin_responses.send((id, response));
            false
        });
    }

    /// Logs a warning if the disk is slow. An operator might not notice a slow follower otherwise,
    /// because no client waits for its disk.
    pub(super) fn warn_of_slow_disk(&mut self, now: Nanos) {
        let (index, lag) = self.timings.disk_lag(now);
        if lag >= SLOW_DISK_THRESHOLD
            && let Some(suppressed) = self.log_throttle.record(now, "disk", self.replica.node_id())
        {
            tracing::warn!(
                node = %self.replica.node_id(),
                suppressed,
                "this disk is slow: batch {index} has waited for {} ms, {} KiB wait in all. Check \
                 the device under the data directory",
                lag.as_millis(),
                self.replica.unwritten_bytes() >> 10
            );
        }
    }

    /// Describes the stage's pending work, to help diagnose a node that is stuck.
    pub fn describe_progress(&self) -> String {
        let (in_flight, unsent) = self.reads.counts();
        format!(
            "order: {:?}, {} messages queued, {in_flight} read index requests, {unsent} reads \
             without one, log full {}",
            self.apply_feed,
            self.queue.len(),
            self.disk_space.is_log_full
        )
    }

    /// The number of local proposals that are not yet applied.
    pub fn unapplied_count(&self) -> usize {
        self.unapplied.len()
    }
}
