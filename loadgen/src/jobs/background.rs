//! Sends writes at a fixed rate alongside a job. Their latency shows how the job affects other
//! clients.

use hdrhistogram::Histogram;

use super::context::JobContext;
use super::result::JobResult;
use crate::load::pool::{ClientEvent, ClientPool, ClientProtocol, Event, Request};
use crate::load::record::{histogram, record};
use crate::plan::Plan;
use crate::results::metrics::{Metrics, millis};

/// The request tag of the first background write. Jobs must use lower tags for their own requests.
const FIRST_TAG: u32 = 1 << 24;

pub struct BackgroundWriter {
    client: usize,
    key: String,
    start: u64,
    interval: u64,
    sent_count: u64,
    completed_count: u64,
    /// Writes that were due before this time are not measured.
    measure_from: u64,
    latency: Histogram<u64>,
    errors: u64,
}

impl BackgroundWriter {
    pub fn new(
        plan: &Plan,
        client: usize,
        key: &str,
        start: u64,
        measure_from: u64,
    ) -> BackgroundWriter {
        BackgroundWriter {
            client,
            key: key.into(),
            start,
            interval: plan.schedule().interval(),
            sent_count: 0,
            completed_count: 0,
            measure_from,
            latency: histogram(),
            errors: 0,
        }
    }

    fn due_time(&self, index: u64) -> u64 {
        self.start + index * self.interval
    }

    /// Sends the writes that are due. Returns the due time of the next write.
    pub fn send_due<T: ClientProtocol>(&mut self, pool: &mut ClientPool<T>, now: u64) -> u64 {
        while self.due_time(self.sent_count) <= now {
            pool.send(self.client, Request::Put(&self.key), FIRST_TAG + self.sent_count as u32);
            self.sent_count += 1;
        }
        self.due_time(self.sent_count)
    }

    /// Records the response to a background write. Ignores all other events.
    pub fn on_event(&mut self, client_event: &ClientEvent) {
        let Event::Done { tag: tag @ FIRST_TAG.., code, .. } = client_event.event else { return };
        if client_event.client != self.client {
            return;
        }

        self.completed_count += 1;
        let due_time = self.due_time(u64::from(tag - FIRST_TAG));
        if due_time >= self.measure_from {
            record(&mut self.latency, client_event.time - due_time);
            self.errors += u64::from(code != 0);
        }
    }

    /// Waits for the outstanding writes, so that the slowest writes are measured too. Writes that
    /// time out count as errors.
    pub fn drain<T: ClientProtocol>(&mut self, ctx: &mut JobContext<'_, T>) {
        let deadline = ctx.clock.now() + ctx.plan.clients().timeout_ns();
        if self.completed_count < self.sent_count {
            let _ = ctx.run_until(deadline, |_, client_event| {
                self.on_event(&client_event);
                Ok(self.completed_count == self.sent_count)
            });
        }
        self.errors += self.sent_count - self.completed_count;
    }

    /// Completes a job's result with the latency and the errors of the writes.
    pub fn into_result(self, mut metrics: Metrics, problems: Vec<String>) -> JobResult {
        metrics.set("stall_ms", millis(self.latency.max()));
        metrics.set("errors", self.errors);
        JobResult { metrics, latency: self.latency, problems }
    }
}
