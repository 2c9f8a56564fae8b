//! Answers operators' requests from the admin door, and reports the status of this node.

use quorate_base::Nanos;
use quorate_journal::{Builder, flag};
use quorate_replica::Progress;

use super::Order;
use crate::parcel::{Answer, ApplyIn, Ask, Status};

/// A warning is logged if the disk takes this long for a batch.
const SLOW_DISK: Nanos = Nanos(1_000_000_000);

impl Order {
    pub fn status(&self, now: Nanos) -> Status {
        let log = self.replica.log();
        Status {
            node: self.replica.me(),
            cluster: self.replica.cluster(),
            leader: self.replica.leader(),
            epoch: self.replica.promised(),
            commit: self.replica.commit(),
            serving: self.announced.is_serving(),
            founded: !log.config_of(self.replica.commit()).1.is_open(),
            decided: self.replica.decided(),
            applied: self.feed.applied(),
            durable: self.replica.durable(),
            last: log.last(),
            base: log.base().index,
            snapshot: self.snapshots.newest(),
            config: log.config().clone(),
            incarnation: self.replica.incarnation(),
            boot: self.replica.boot(),
            level: self.level.current(),
            newest: self.replica.newest(),
            unknown: log.unknown_count(),
            impasse: self.replica.impasse().map(str::to_owned),
            halted: self.halted.clone(),
            removed: self.replica.is_removed(),
            room: self.room_status(),
            checkpoint: self.volume().checkpoints.all().collect(),
            damaged: self.volume().damage().places.clone(),
            owes: self.replica.unwritten_bytes() as u64,
            disk_lag: self.timings.disk_lag(now).1,
            counts: self.replica.counts,
        }
    }

    pub(super) fn take_admin(&mut self, now: Nanos, wall_ms: u64) {
        while self.lanes.answers.room() > 0
            && let Some((id, ask)) = self.lanes.asks.take()
        {
            let answer = match ask {
                Ask::Status => Answer::Status(Box::new(self.status(now))),
                Ask::Traces(wanted) => Answer::Traces(self.timings.traces(&wanted)),
                Ask::Transfer(to) => match to.or_else(|| self.replica.best_heir()) {
                    Some(heir) => self.replica.transfer(now, heir).into(),
                    None => Answer::Refused("no follower is ready to lead".into()),
                },
                Ask::Members(steps) => match self.replica.begin_plan(now, wall_ms, steps) {
                    Ok(since) => {
                        self.planned.push((id, since));
                        continue;
                    }
                    Err(refusal) => Answer::Refused(refusal.to_string()),
                },
                Ask::Freeze(pickup) => {
                    self.lanes.apply.0.post(ApplyIn::Freeze(pickup));
                    Answer::Done
                }
                Ask::Snapshot => match self.replica.propose(now, wall_ms, Builder::default(), flag::SNAPSHOT)
                {
                    Ok(index) => Answer::At(index),
                    Err(refusal) => Answer::Refused(refusal.to_string()),
                },
            };
            self.lanes.answers.send((id, answer));
        }
    }

    /// Answers the operators whose plans have ended.
    pub(super) fn answer_planned(&mut self) {
        let (replica, lanes) = (&self.replica, &mut self.lanes);
        self.planned.retain(|&(id, since)| {
            if lanes.answers.room() == 0 {
                return true;
            }
            let answer = match replica.plan_progress(since) {
                Progress::New | Progress::Begun => return true,
                Progress::Done => Answer::Done,
                Progress::Replaced => Answer::Refused(
                    "the plan was abandoned, or lost in a leader change; /status shows the current members"
                        .into(),
                ),
            };
            lanes.answers.send((id, answer));
            false
        });
    }

    /// Warns of a slow disk. No client waits for the disk of a follower, so the operator would not notice otherwise.
    pub(super) fn warn_of_slow_disk(&mut self, now: Nanos) {
        let (index, lag) = self.timings.disk_lag(now);
        if lag >= SLOW_DISK
            && let Some(more) = self.throttle.event(now, "disk", self.replica.me())
        {
            tracing::warn!(
                node = %self.replica.me(),
                more,
                "this disk lags: batch {index} has waited for {} ms, {} KiB wait in all. Check the device under the data \
                 directory",
                lag.as_millis(),
                self.replica.unwritten_bytes() >> 10
            );
        }
    }

    /// Describes the work in progress.
    pub fn doing(&self) -> String {
        let (tickets, unasked) = self.reads.counts();
        format!(
            "order: {:?}, {} parcels queued, {} tickets, {} reads without one, log full {}",
            self.feed,
            self.queue.len(),
            tickets,
            unasked,
            self.space.is_log_full()
        )
    }

    /// Parcels of this node's clients that are not applied yet.
    pub fn owes(&self) -> usize {
        self.unapplied.len()
    }
}
