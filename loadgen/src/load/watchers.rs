//! Clients that watch all keys of the workload during a run. They reveal the cost of notifications,
//! and whether the servers deliver them all in time.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::channel;
use std::thread::{self, JoinHandle};

use crate::clock::{Clock, MILLI, SECOND};
use crate::load::error::RunError;
use crate::load::pool::etcd::EtcdClient;
use crate::load::pool::native::NativeClient;
use crate::load::pool::{ClientEvent, ClientPool, ClientProtocol, ClientSettings, Event, Request};
use crate::plan::Plan;
use crate::types::Protocol;

const SETUP_TIMEOUT: u64 = 60 * SECOND;
const SESSION_MS: u32 = 30_000;
const POLL_INTERVAL: u64 = 50 * MILLI;

/// The totals of all watchers for the measurement window.
#[derive(Clone, Debug, Default)]
pub struct WatcherStats {
    pub event_count: u64,
    /// The error that stopped the watchers, if any.
    pub error: Option<String>,
}

#[derive(Default)]
struct Window {
    start: AtomicU64,
    end: AtomicU64,
    is_over: AtomicBool,
}

pub struct WatcherPool {
    window: Arc<Window>,
    thread: JoinHandle<WatcherStats>,
}

impl WatcherPool {
    /// Connects the plan's watchers, if it has any, and waits until all their watches are
    /// established.
    pub fn start(plan: &Plan, clock: Clock) -> Result<Option<WatcherPool>, RunError> {
        match plan.protocol() {
            _ if plan.clients().watchers() == 0 => Ok(None),
            Protocol::Native => WatcherPool::spawn::<NativeClient>(plan, clock).map(Some),
            Protocol::Etcd => WatcherPool::spawn::<EtcdClient>(plan, clock).map(Some),
            other => Err(RunError::Prepare(format!("{other:?} does not support prefix watches"))),
        }
    }

    fn spawn<T: ClientProtocol>(plan: &Plan, clock: Clock) -> Result<WatcherPool, RunError> {
        let window = Arc::new(Window::default());
        let plan = plan.clone();
        let thread_window = window.clone();
        let (ready_tx, ready_rx) = channel();

        // The pool is not `Send`, so the new thread creates it.
        let thread = thread::spawn(move || match connect_watchers::<T>(&plan, clock) {
            Ok(mut pool) => {
                let _ = ready_tx.send(Ok(()));
                count_events(&mut pool, &thread_window)
            }
            Err(error) => {
                let _ = ready_tx.send(Err(error));
                WatcherStats::default()
            }
        });

        let thread_died = |_| Err(RunError::Local("the watchers' thread panicked".into()));
        ready_rx.recv().unwrap_or_else(thread_died).map(|()| WatcherPool { window, thread })
    }

    /// Sets the measurement window. Events that arrive outside it are not counted.
    pub fn set_window(&self, start: u64, end: u64) {
        self.window.start.store(start, Ordering::Relaxed);
        self.window.end.store(end, Ordering::Relaxed);
    }

    /// Disconnects all watchers and returns their statistics.
    pub fn stop(self) -> WatcherStats {
        self.window.is_over.store(true, Ordering::Relaxed);
        self.thread.join().unwrap_or_else(|_| WatcherStats {
            event_count: 0,
            error: Some("the thread panicked".into()),
        })
    }
}

/// Connects all watchers, and sets their watches.
fn connect_watchers<T: ClientProtocol>(
    plan: &Plan,
    clock: Clock,
) -> Result<ClientPool<T>, RunError> {
    let settings = ClientSettings {
        value: Vec::new(),
        session_ms: SESSION_MS,
        security: plan.servers().security().clone(),
    };
    let mut pool = ClientPool::<T>::new(clock, settings).map_err(RunError::epoll)?;
    for index in 0..plan.clients().watchers() {
        pool.add(plan.servers().address_for(index));
    }

    let key_dir = plan.keys().parent().unwrap_or_default();
    let mut remaining_watches = plan.clients().watchers();
    let mut events = Vec::new();
    let deadline = clock.now() + SETUP_TIMEOUT;
    while remaining_watches > 0 {
        pool.turn(deadline, &mut events).map_err(RunError::epoll)?;
        for ClientEvent { client, event, .. } in events.drain(..) {
            match event {
                Event::Ready => {
                    pool.send(client, Request::WatchPrefix { key: key_dir, is_one_shot: false }, 1)
                }
                Event::Done { code: 0, .. } => remaining_watches -= 1,
                Event::Done { .. } | Event::Disconnected => {
                    return Err(RunError::Prepare(pool.take_error()));
                }
                _ => {}
            }
        }

        if clock.now() >= deadline {
            let reason = format!("{remaining_watches} watches were not established in time");
            return Err(RunError::Prepare(reason));
        }
    }
    Ok(pool)
}

fn count_events<T: ClientProtocol>(pool: &mut ClientPool<T>, window: &Window) -> WatcherStats {
    let mut stats = WatcherStats::default();
    let mut events = Vec::new();
    while !window.is_over.load(Ordering::Relaxed) && stats.error.is_none() {
        if let Err(error) = pool.turn(pool.clock.now() + POLL_INTERVAL, &mut events) {
            stats.error = Some(error.to_string());
        }

        let start = window.start.load(Ordering::Relaxed);
        let end = window.end.load(Ordering::Relaxed);
        for ClientEvent { event, time, .. } in events.drain(..) {
            match event {
                Event::WatchFired if start > 0 => {
                    stats.event_count += u64::from((start..end).contains(&time))
                }
                Event::Disconnected => stats.error = Some(pool.take_error()),
                _ => {}
            }
        }
    }
    stats
}
