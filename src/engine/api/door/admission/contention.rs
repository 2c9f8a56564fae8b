//! Decides whether the cluster must keep its queues short.
//!
//! Long queues give the highest throughput, and harm nobody while one client is alone. An edge
//! therefore looks for a connection that would suffer from them. It finds one if:
//!
//! - its node has a second client; or
//! - a connection sends small requests, and does far less work than the heaviest one; or
//! - a connection sends small requests while its node is not busy. The load of another member could
//!   delay them.
//!
//! The order stage tells the other members.

use std::mem::{swap, take};

use quorate_base::{ConnId, Nanos};

use super::{LARGE_WORK, NodeAdmission};
use crate::accounts::ClientId;

/// The cluster is contended for this long after the request of such a connection.
pub const CONTENTION_TIME: Nanos = Nanos(2_000_000_000);

/// The requests of an interval are judged at the end of the next one. By then, the connections of a
/// load that has just begun show their work.
const INTERVAL: Nanos = Nanos(100_000_000);

/// Recorded work halves after this many intervals.
const HALF_LIFE: u32 = 5;

/// A light connection does less than this part of the heaviest one's work.
const LIGHT_DIVISOR: u32 = 4;

/// An amount of work that decays.
#[derive(Clone, Copy, Debug, Default)]
struct RecentWork {
    work: u32,
    /// The number of the half-life in which `work` is valid.
    period: u32,
}

impl RecentWork {
    #[inline]
    fn at(self, period: u32) -> u32 {
        self.work.checked_shr(period.wrapping_sub(self.period)).unwrap_or(0)
    }
}

/// What one connection has done lately.
#[derive(Debug, Default)]
pub struct Activity {
    work: RecentWork,
    /// The last interval in which it has sent a request.
    request_interval: u32,
    is_last_request_small: bool,
}

impl Activity {
    #[inline]
    pub(crate) fn set_last_request(&mut self, estimated_work: u32) {
        self.is_last_request_small = u64::from(estimated_work) < LARGE_WORK;
    }
}

#[derive(Debug, Default)]
pub struct ContentionDetector {
    /// The number of the current interval and of the current half-life.
    interval: u32,
    period: u32,
    interval_end: Nanos,
    /// The connections that have sent requests in this interval, and in the previous one.
    requesters: Vec<ConnId>,
    earlier_requesters: Vec<ConnId>,
    heaviest_work: RecentWork,
}

impl ContentionDetector {
    #[inline]
    pub fn add_work(&mut self, activity: &mut Activity, work: usize) {
        let period = self.period;
        let work = activity.work.at(period).saturating_add(work.try_into().unwrap_or(u32::MAX));
        activity.work = RecentWork { work, period };
        self.heaviest_work.work = self.heaviest_work.work.max(work);
    }

    #[inline]
    pub fn on_request(&mut self, now: Nanos, conn: ConnId, activity: &mut Activity) {
        if self.is_idle() {
            self.begin_interval(now);
        }
        if std::mem::replace(&mut activity.request_interval, self.interval) != self.interval {
            self.requesters.push(conn);
        }
    }

    #[inline]
    fn is_idle(&self) -> bool {
        self.requesters.is_empty() && self.earlier_requesters.is_empty()
    }

    /// When `end_interval` is due.
    #[inline]
    pub fn deadline(&self) -> Nanos {
        if self.is_idle() { Nanos::MAX } else { self.interval_end }
    }

    /// Returns whether a request of the previous interval shows contention. `describe` returns the
    /// client and the activity of an open connection.
    pub fn end_interval<'a>(
        &mut self,
        now: Nanos,
        node: &NodeAdmission,
        describe: impl Fn(ConnId) -> Option<(&'a ClientId, &'a Activity)>,
    ) -> bool {
        let is_busy = node.lock().was_busy_since(now.since(Nanos(2 * INTERVAL.0)));
        let light_work = if is_busy { self.heaviest_work.work / LIGHT_DIVISOR } else { u32::MAX };
        let is_light = |activity: &Activity| {
            activity.is_last_request_small && activity.work.at(self.period) < light_work
        };

        let mut judged = take(&mut self.earlier_requesters);
        let mut connections = judged.iter().filter_map(|conn| describe(*conn));
        let is_contended = connections.next().is_some_and(|(first_client, activity)| {
            node.lock().is_second_client(now, first_client)
                || is_light(activity)
                || connections
                    .any(|(client, activity)| client != first_client || is_light(activity))
        });

        judged.clear();
        self.earlier_requesters = judged;
        swap(&mut self.requesters, &mut self.earlier_requesters);
        self.begin_interval(now);
        is_contended
    }

    fn begin_interval(&mut self, now: Nanos) {
        self.interval = self.interval.wrapping_add(1);
        self.interval_end = now.plus(INTERVAL);

        let period = (now.0 / (INTERVAL.0 * u64::from(HALF_LIFE))) as u32;
        self.period = period;
        self.heaviest_work = RecentWork { work: self.heaviest_work.at(period), period };
    }
}
