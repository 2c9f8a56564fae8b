//! Measures the time from a write to its notification, with many watchers of one key and one writer
//! at a constant rate.

use super::context::{JobContext, SESSION_MS};
use super::fanout::set_watches;
use super::meter::Window;
use super::result::JobResult;
use crate::clock::SECOND;
use crate::load::error::RunError;
use crate::load::pool::{ClientEvent, ClientProtocol, Event, Request};
use crate::load::record::OpStats;
use crate::plan::Plan;
use crate::results::metrics::round;

const SETTLE_TIME: u64 = SECOND / 3;
const TAG_WATCH: u32 = 1;
const TAG_WRITE: u32 = 2;

/// Matches the notifications with the writes that caused them.
struct Deliveries {
    write_interval: u64,
    /// The due time of each write so far.
    write_times: Vec<u64>,
    /// For each watcher, the number of writes that it has been notified of.
    seen_writes: Vec<usize>,
    merged_writes: u64,
    stats: OpStats,
}

impl Deliveries {
    /// Sends the writes that are due. Returns the due time of the next, if the window has one more.
    fn send_due(&mut self, window: &Window<'_>, now: u64, mut write: impl FnMut()) -> Option<u64> {
        loop {
            let due_at = window.warmup_start + self.write_times.len() as u64 * self.write_interval;
            if due_at >= window.end {
                return None;
            }
            if due_at > now {
                return Some(due_at);
            }

            self.write_times.push(due_at);
            write();
        }
    }

    /// Returns false if the watcher has already been notified of all writes.
    fn on_notification<T: ClientProtocol>(
        &mut self,
        watcher: usize,
        now: u64,
        window: &Window<'_>,
    ) -> bool {
        let seen_writes = &mut self.seen_writes[watcher];
        let Some(&oldest_write_time) = self.write_times.get(*seen_writes) else { return false };
        if window.contains(oldest_write_time) {
            self.stats.add(now - oldest_write_time, true);
        }

        *seen_writes += 1;
        if !T::REPORTS_EVERY_CHANGE {
            // One notification covers all writes so far.
            self.merged_writes += (self.write_times.len() - *seen_writes) as u64;
            *seen_writes = self.write_times.len();
        }
        true
    }

    fn into_result<T: ClientProtocol>(
        self,
        window: Window<'_>,
        mut problems: Vec<String>,
    ) -> JobResult {
        let missing: usize =
            self.seen_writes.iter().map(|seen| self.write_times.len() - seen).sum();
        if missing > 0 && problems.is_empty() && T::REPORTS_EVERY_CHANGE {
            problems.push(format!("{missing} notifications did not arrive"));
        }

        let mut result = window.into_result(self.stats, problems);
        result.metrics.set("writes_per_s", round(1e9 / self.write_interval as f64));
        result.metrics.set("merged", self.merged_writes);
        result
    }
}

pub fn run<T: ClientProtocol>(plan: &Plan) -> Result<JobResult, RunError> {
    let mut ctx = JobContext::<T>::new(plan, SESSION_MS)?;
    let writer = ctx.connect_client()?;
    let key = format!("{}/wake", ctx.create_root()?);
    ctx.call(writer, Request::create(&key), "create the key")?;

    let watchers = ctx.connect_clients(plan.clients().conns())?;
    set_watches(&mut ctx, watchers.clone(), Request::Watch(&key))?;
    ctx.pause(SETTLE_TIME);

    let mut window = Window::new(plan, ctx.clock);
    let end = window.end + SECOND;
    let mut deliveries = Deliveries {
        write_interval: plan.schedule().interval(),
        write_times: Vec::new(),
        seen_writes: vec![0; watchers.len()],
        merged_writes: 0,
        stats: OpStats::default(),
    };
    while ctx.clock.now() < end {
        let now = ctx.clock.now();
        window.advance(now);
        let write = || ctx.pool.send(writer, Request::Put(&key), TAG_WRITE);
        let next_write_at = deliveries.send_due(&window, now, write);

        for ClientEvent { client, event, time } in ctx.poll(next_write_at.unwrap_or(end))? {
            match event {
                Event::WatchFired => {
                    let is_new =
                        deliveries.on_notification::<T>(client - watchers.start, time, &window);
                    if is_new && T::HAS_ONE_SHOT_WATCHES {
                        ctx.pool.send(client, Request::Watch(&key), TAG_WATCH);
                    }
                }
                Event::Done { code, .. } => deliveries.stats.errors += u64::from(code != 0),
                Event::Disconnected => {
                    return Ok(deliveries.into_result::<T>(window, vec![ctx.lost_connection()]));
                }
                _ => {}
            }
        }
    }
    Ok(deliveries.into_result::<T>(window, Vec::new()))
}
