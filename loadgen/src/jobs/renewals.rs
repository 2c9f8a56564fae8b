//! Renews leases, sessions or health checks on a fixed schedule.

use crate::clock::SECOND;
use crate::jobs::context::JobContext;
use crate::jobs::meter::Window;
use crate::jobs::result::JobResult;
use crate::load::error::RunError;
use crate::load::pool::{ClientEvent, ClientPool, ClientProtocol, Event};
use crate::load::record::OpStats;

/// The response to a renewal.
pub struct Renewal {
    /// The index of the lease, session or check.
    pub index: usize,
    pub is_alive: bool,
}

impl Renewal {
    /// Reads the response to a renewal that was sent with its index as the tag.
    pub fn from_tag(event: Event) -> Option<Renewal> {
        let Event::Done { tag, code, .. } = event else { return None };
        Some(Renewal { index: tag as usize, is_alive: code == 0 })
    }
}

/// Calls `renew` for each logical client every `interval` nanoseconds. `parse_renewal` recognizes
/// the responses.
pub fn renew_on_schedule<T: ClientProtocol>(
    ctx: &mut JobContext<'_, T>,
    interval: u64,
    renew: impl Fn(&mut ClientPool<T>, usize),
    parse_renewal: impl Fn(Event) -> Option<Renewal>,
) -> Result<JobResult, RunError> {
    let count = ctx.plan.clients().count();
    let mut window = Window::new(ctx.plan, ctx.clock);
    let start = window.warmup_start;
    let due_time = |renewal: u64| start + renewal * interval / count as u64;

    // The due time of each client's outstanding renewal.
    let mut pending_due_times = vec![None; count];
    let mut next_renewal = 0;
    let mut stats = OpStats::default();
    let mut problems = Vec::new();
    'window: while ctx.clock.now() < window.end {
        let now = ctx.clock.now();
        window.advance(now);
        while due_time(next_renewal) <= now {
            let index = next_renewal as usize % count;
            pending_due_times[index].get_or_insert(due_time(next_renewal));
            renew(&mut ctx.pool, index);
            next_renewal += 1;
        }

        for ClientEvent { event, time, .. } in ctx.poll(due_time(next_renewal).min(window.end))? {
            if event == Event::Disconnected {
                problems.push(format!("a connection was lost: {}", ctx.pool.take_error()));
                break 'window;
            }
            if let Some(Renewal { index, is_alive }) = parse_renewal(event)
                && let Some(due_at) = pending_due_times[index].take()
                && due_at >= window.start
            {
                stats.add(time - due_at, is_alive);
            }
        }
    }

    // A renewal that has been pending for over a second counts as an error, with its age as its
    // latency.
    let now = ctx.clock.now();
    let is_overdue = |due_at: &u64| *due_at >= window.start && *due_at + SECOND < now;
    for due_at in pending_due_times.into_iter().flatten().filter(is_overdue) {
        stats.add(now - due_at, false);
    }

    if stats.errors > 0 {
        problems.push(format!("{} renewals failed or timed out", stats.errors));
    }
    Ok(window.into_result(stats, problems))
}
