//! Lock contention jobs. In the chain variant, each contender watches its predecessor's key, so a
//! release wakes one contender. In the herd variant, all contenders watch the same key, so a
//! release wakes all of them.

use hdrhistogram::Histogram;

use super::context::{JobContext, SESSION_MS, WaitError, connection_problems};
use super::meter::Window;
use super::result::JobResult;
use crate::clock::unique_run_id;
use crate::load::error::RunError;
use crate::load::pool::{
    ClientEvent, ClientPool, ClientProtocol, Event, LOCK_HELD, Request, WATCH_KEY_MISSING,
};
use crate::load::record::{histogram, record};
use crate::plan::Plan;
use crate::results::metrics::round;

const TAG_ENQUEUE: u32 = 1;
const TAG_WATCH: u32 = 2;
const TAG_RELEASE: u32 = 3;
const TAG_ACQUIRE: u32 = 4;

/// Statistics of the lock handovers within the measurement window.
struct HandoverStats<'a> {
    window: Window<'a>,
    request_count: u64,
    errors: u64,
    /// For each handover, how long the new holder had waited.
    wait_times: Vec<u64>,
    latency: Histogram<u64>,
}

impl HandoverStats<'_> {
    fn new(window: Window<'_>) -> HandoverStats<'_> {
        HandoverStats {
            window,
            request_count: 0,
            errors: 0,
            wait_times: Vec::new(),
            latency: histogram(),
        }
    }

    /// Advances the window to `now`. When the warm-up ends, the request count restarts from zero.
    fn advance(&mut self, now: u64) {
        if self.window.advance(now) {
            self.request_count = 0;
        }
    }

    fn on_handover(&mut self, now: u64, released_at: u64, waiting_since: u64) {
        if self.window.contains(now) {
            record(&mut self.latency, now - released_at);
            self.wait_times.push(now - waiting_since);
        }
    }

    fn into_result(self, result: Result<(), WaitError>) -> JobResult {
        let handover_count = self.wait_times.len() as u64;
        let per_handover = |total: u64| total as f64 / handover_count.max(1) as f64;
        let mean_wait = per_handover(self.wait_times.iter().sum());
        let max_wait = self.wait_times.iter().max().copied().unwrap_or(0) as f64;
        let unfairness = if mean_wait > 0.0 { max_wait / mean_wait } else { 0.0 };

        let mut metrics = self.window.finish(handover_count, self.errors);
        metrics.set("asked_per_handover", round(per_handover(self.request_count)));
        metrics.set("max_wait_over_mean", round(unfairness));

        let mut problems = connection_problems(result);
        if handover_count == 0 {
            problems.push("the lock was never handed over".into());
        }
        JobResult { metrics, latency: self.latency, problems }
    }
}

/// The queue of contenders in the `LockChain` job. It derives the lock's holder from the servers'
/// responses. A holder releases the lock immediately and rejoins the end of the queue.
struct LockQueue {
    contenders: Vec<Contender>,
    next_sequence: u64,
    /// The sequence number of the contender that last released the lock.
    released_sequence: u64,
    last_releaser: usize,
    released_at: u64,
    /// Whether the deletion of the last holder's key has been acknowledged.
    is_key_deleted: bool,
    /// The contender that is next in line, if its watch request completed after the release. Such a
    /// watch may never fire, so this contender gets the lock when the deletion is acknowledged.
    late_watcher: Option<usize>,
}

#[derive(Clone, Copy)]
struct Contender {
    sequence: u64,
    waiting_since: u64,
    is_watching: bool,
}

#[derive(Debug, PartialEq, Eq)]
enum LockAction {
    /// The contender with this index now holds the lock.
    Acquire(usize),
    /// The contender must watch its predecessor's key.
    Watch,
    Wait,
}

impl LockQueue {
    /// Creates a queue of `count` contenders whose sequence numbers begin at `next_sequence`.
    fn new(count: usize, next_sequence: u64, now: u64) -> LockQueue {
        LockQueue {
            contenders: vec![
                Contender { sequence: 0, waiting_since: now, is_watching: false };
                count
            ],
            next_sequence,
            released_sequence: next_sequence - 1,
            last_releaser: usize::MAX,
            released_at: now,
            is_key_deleted: true,
            late_watcher: None,
        }
    }

    fn enqueue(&mut self, index: usize, now: u64) -> u64 {
        self.contenders[index] =
            Contender { sequence: self.next_sequence, waiting_since: now, is_watching: false };
        self.next_sequence += 1;
        self.contenders[index].sequence
    }

    fn release(&mut self, index: usize, now: u64) -> u64 {
        self.released_sequence = self.contenders[index].sequence;
        self.last_releaser = index;
        self.released_at = now;
        self.is_key_deleted = false;
        self.late_watcher = None;
        self.released_sequence
    }

    fn on_event(&mut self, index: usize, event: Event, now: u64) -> LockAction {
        let contender = &mut self.contenders[index];
        let is_next = contender.sequence == self.released_sequence + 1;

        match event {
            Event::Done { tag: TAG_ENQUEUE | TAG_WATCH, .. } if is_next && self.is_key_deleted => {
                LockAction::Acquire(index)
            }
            Event::Done { tag: TAG_ENQUEUE, .. } => LockAction::Watch,
            // The predecessor's key does not exist yet.
            Event::Done { tag: TAG_WATCH, code: WATCH_KEY_MISSING, .. } if !is_next => {
                LockAction::Watch
            }
            Event::Done { tag: TAG_WATCH, code, .. } => {
                contender.is_watching = code != WATCH_KEY_MISSING;
                if is_next {
                    self.late_watcher = Some(index);
                }
                LockAction::Wait
            }
            Event::Done { tag: TAG_RELEASE, .. } if index == self.last_releaser => {
                self.is_key_deleted = true;
                self.late_watcher.take().map_or(LockAction::Wait, LockAction::Acquire)
            }
            // Ignore a stale watch from the contender's previous place in the queue.
            Event::WatchFired if !contender.is_watching => LockAction::Wait,
            Event::WatchFired if is_next && now >= self.released_at => LockAction::Acquire(index),
            // A lagging server has reported the creation of the predecessor's key, not its
            // deletion.
            Event::WatchFired => {
                contender.is_watching = false;
                LockAction::Watch
            }
            _ => LockAction::Wait,
        }
    }
}

/// Connects the contenders and opens their sessions or leases. Returns the context and the parent
/// path of the lock's keys.
fn connect_contenders<T: ClientProtocol>(
    plan: &Plan,
) -> Result<(JobContext<'_, T>, String), RunError> {
    let mut ctx = JobContext::<T>::connect(plan, SESSION_MS)?;
    let root = ctx.create_root()?;
    ctx.open_sessions(ctx.own_clients())?;
    Ok((ctx, root))
}

pub fn run_chain<T: ClientProtocol>(plan: &Plan) -> Result<JobResult, RunError> {
    let (mut ctx, root) = connect_contenders::<T>(plan)?;
    let clock = ctx.clock;
    let key = |sequence: u64| format!("{root}/chain-{sequence:010}");
    let join = |pool: &mut ClientPool<T>, queue: &mut LockQueue, client| {
        let sequence = queue.enqueue(client, clock.now());
        pool.send(client, Request::create_ephemeral(&key(sequence)), TAG_ENQUEUE);
    };

    let mut queue = LockQueue::new(plan.clients().conns(), unique_run_id(), clock.now());
    ctx.own_clients().for_each(|client| join(&mut ctx.pool, &mut queue, client));

    let mut stats = HandoverStats::new(Window::new(plan, clock));
    let result = ctx.run_until(stats.window.end, |pool, ClientEvent { client, event, time }| {
        stats.advance(time);
        match event {
            // A failed watch, for example on a missing key, is not an error.
            Event::Done { tag: TAG_WATCH, .. } => {}
            Event::Done { code, .. } if code != 0 => {
                stats.errors += 1;
                return Ok(false);
            }
            Event::Disconnected => return Err(()),
            _ => {}
        }

        match queue.on_event(client, event, time) {
            LockAction::Acquire(index) => {
                stats.on_handover(time, queue.released_at, queue.contenders[index].waiting_since);
                let sequence = queue.release(index, clock.now());
                pool.send(index, Request::Delete(&key(sequence)), TAG_RELEASE);
                join(pool, &mut queue, index);
                stats.request_count += 3;
            }
            LockAction::Watch => {
                let predecessor = queue.contenders[client].sequence - 1;
                pool.send(client, Request::WatchOnce(&key(predecessor)), TAG_WATCH);
                stats.request_count +=
                    u64::from(!matches!(event, Event::Done { tag: TAG_ENQUEUE, .. }));
            }
            LockAction::Wait => {}
        }
        Ok(false)
    });

    Ok(stats.into_result(result))
}

/// The contenders in the `LockHerd` job.
struct Herd {
    key: String,
    holder: Option<usize>,
    released_at: u64,
    is_watching: Vec<bool>,
    waiting_since: Vec<u64>,
}

impl Herd {
    fn acquire<T: ClientProtocol>(&self, pool: &mut ClientPool<T>, client: usize) {
        pool.send(client, Request::Acquire(&self.key), TAG_ACQUIRE);
    }

    fn on_event<T: ClientProtocol>(
        &mut self,
        pool: &mut ClientPool<T>,
        ClientEvent { client, event, time }: ClientEvent,
        stats: &mut HandoverStats<'_>,
    ) {
        match event {
            Event::Done { tag: TAG_ACQUIRE, code: 0, .. } => {
                self.holder = Some(client);
                stats.on_handover(time, self.released_at, self.waiting_since[client]);
                self.waiting_since[client] = time;
            }
            Event::Done { tag: TAG_ACQUIRE, code: LOCK_HELD, .. } => {
                stats.request_count += 1;
                pool.send(client, Request::WatchOnce(&self.key), TAG_WATCH);
            }
            Event::Done { tag: TAG_WATCH, code: 0, .. } => self.is_watching[client] = true,
            // The watch has failed, because the holder released the lock after this client's
            // attempt to acquire it.
            Event::Done { tag: TAG_WATCH, .. } => {
                stats.request_count += 1;
                self.acquire(pool, client);
            }
            Event::WatchFired => {
                stats.request_count += 1;
                self.is_watching[client] = false;
                self.acquire(pool, client);
            }
            Event::Done { code, .. } => stats.errors += u64::from(code != 0),
            _ => {}
        }
    }

    /// Releases the lock if all other contenders are watching, so that every release wakes the same
    /// number of them.
    fn release_if_all_wait<T: ClientProtocol>(
        &mut self,
        pool: &mut ClientPool<T>,
        stats: &mut HandoverStats<'_>,
    ) {
        let Some(holder) = self.holder else { return };
        let watcher_count = self.is_watching.iter().filter(|is_watching| **is_watching).count();
        if watcher_count + 1 != self.is_watching.len() {
            return;
        }

        self.holder = None;
        self.released_at = pool.clock.now();
        self.is_watching.fill(false);

        stats.request_count += 2;
        pool.send(holder, Request::Delete(&self.key), TAG_RELEASE);
        self.acquire(pool, holder);
    }
}

pub fn run_herd<T: ClientProtocol>(plan: &Plan) -> Result<JobResult, RunError> {
    let (mut ctx, root) = connect_contenders::<T>(plan)?;
    let mut stats = HandoverStats::new(Window::new(plan, ctx.clock));

    let now = ctx.clock.now();
    let mut herd = Herd {
        key: format!("{root}/herd-{}", unique_run_id()),
        holder: None,
        released_at: now,
        is_watching: vec![false; plan.clients().conns()],
        waiting_since: vec![now; plan.clients().conns()],
    };
    ctx.own_clients().for_each(|client| herd.acquire(&mut ctx.pool, client));

    let result = ctx.run_until(stats.window.end, |pool, client_event| {
        stats.advance(client_event.time);
        if client_event.event == Event::Disconnected {
            return Err(());
        }

        herd.on_event(pool, client_event, &mut stats);
        herd.release_if_all_wait(pool, &mut stats);
        Ok(false)
    });
    Ok(stats.into_result(result))
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn done(tag: u32) -> Event {
        Event::Done { tag, code: 0, value: 0 }
    }

    /// Returns a queue of three contenders with sequence numbers 5, 6 and 7. The first contender
    /// has acquired the lock at time 10, released it at time 11, and rejoined the queue with
    /// number 8.
    fn queue_of_three() -> LockQueue {
        let mut queue = LockQueue::new(3, 5, 0);
        (0..3).for_each(|index| assert_eq!(queue.enqueue(index, 0), 5 + index as u64));
        assert_eq!(queue.on_event(0, done(TAG_ENQUEUE), 10), LockAction::Acquire(0));
        assert_eq!((queue.release(0, 11), queue.enqueue(0, 11)), (5, 8));
        queue
    }

    #[test]
    fn a_waiter_takes_the_lock_when_notified_of_its_release() {
        let mut queue = queue_of_three();
        // These responses arrive before the first contender's key is deleted.
        assert_eq!(queue.on_event(1, done(TAG_ENQUEUE), 10), LockAction::Watch);
        assert_eq!(queue.on_event(1, done(TAG_WATCH), 10), LockAction::Wait);
        assert_eq!(queue.on_event(2, done(TAG_ENQUEUE), 10), LockAction::Watch);
        assert_eq!(queue.on_event(2, done(TAG_WATCH), 10), LockAction::Wait);
        assert_eq!(queue.on_event(1, Event::WatchFired, 20), LockAction::Acquire(1));
        queue.release(1, 21);
        queue.enqueue(1, 21);
        assert_eq!(
            queue.on_event(0, done(TAG_RELEASE), 22),
            LockAction::Wait,
            "contender 1 was already notified"
        );
        assert_eq!(queue.on_event(0, done(TAG_ENQUEUE), 22), LockAction::Watch);
        assert_eq!(queue.on_event(2, Event::WatchFired, 30), LockAction::Acquire(2));
    }

    /// A notification that arrived before the release must not count as the handover, whose
    /// duration would then be negative.
    #[test]
    fn an_event_from_before_the_release_does_not_grant_the_lock() {
        let mut queue = queue_of_three();
        assert_eq!(queue.on_event(1, done(TAG_ENQUEUE), 9), LockAction::Watch);
        assert_eq!(queue.on_event(1, done(TAG_WATCH), 9), LockAction::Wait);
        assert_eq!(
            queue.on_event(1, Event::WatchFired, 10),
            LockAction::Watch,
            "the event reports the key's creation"
        );
        assert_eq!(
            queue.on_event(1, Event::WatchFired, 12),
            LockAction::Wait,
            "no watch is active"
        );
        assert_eq!(queue.on_event(1, done(TAG_WATCH), 12), LockAction::Wait);
        assert_eq!(queue.on_event(1, Event::WatchFired, 13), LockAction::Acquire(1));
    }

    #[test]
    fn a_waiter_without_a_watch_polls_until_the_preceding_key_exists() {
        let mut queue = queue_of_three();
        let key_missing = Event::Done { tag: TAG_WATCH, code: WATCH_KEY_MISSING, value: 0 };
        assert_eq!(queue.on_event(2, done(TAG_ENQUEUE), 12), LockAction::Watch);
        assert_eq!(queue.on_event(2, key_missing, 13), LockAction::Watch);
        assert_eq!(queue.on_event(1, done(TAG_ENQUEUE), 14), LockAction::Watch);
        assert_eq!(
            queue.on_event(1, key_missing, 15),
            LockAction::Wait,
            "the preceding key is gone"
        );
        assert_eq!(queue.on_event(0, done(TAG_RELEASE), 16), LockAction::Acquire(1));
    }

    #[test]
    fn a_waiter_whose_watch_was_set_too_late_still_takes_the_lock() {
        let mut queue = queue_of_three();
        assert_eq!(queue.on_event(1, done(TAG_ENQUEUE), 12), LockAction::Watch);
        assert_eq!(queue.on_event(1, done(TAG_WATCH), 13), LockAction::Wait);
        assert_eq!(queue.on_event(0, done(TAG_RELEASE), 14), LockAction::Acquire(1));
        queue.release(1, 15);
        queue.enqueue(1, 15);
        assert_eq!(queue.on_event(1, done(TAG_RELEASE), 16), LockAction::Wait);
        assert_eq!(
            queue.on_event(2, done(TAG_ENQUEUE), 17),
            LockAction::Acquire(2),
            "the preceding key is deleted"
        );
    }
}
