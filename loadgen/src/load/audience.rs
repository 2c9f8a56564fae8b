//! Clients that watch all keys under load: shows what the notifications cost, and whether the servers keep up.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::channel;
use std::thread::{self, JoinHandle};

use crate::clock::{Clock, MILLI, SECOND};
use crate::load::crowd::etcd::Etcd;
use crate::load::crowd::native::Native;
use crate::load::crowd::{Ask, Crowd, Event, Heard, Settings, Talk};
use crate::load::run::Trouble;
use crate::plan::Plan;
use crate::words::Protocol;

const PATIENCE: u64 = 60 * SECOND;
const SESSION_MS: u32 = 30_000;
const TURN: u64 = 50 * MILLI;

/// The events that all watchers received in the window.
#[derive(Clone, Debug, Default)]
pub struct Told {
    pub events: u64,
    /// Why a watcher stopped receiving events.
    pub lost: Option<String>,
}

#[derive(Default)]
struct Window {
    from: AtomicU64,
    until: AtomicU64,
    is_over: AtomicBool,
}

pub struct Audience {
    window: Arc<Window>,
    thread: JoinHandle<Told>,
}

impl Audience {
    /// Connects the plan's watchers, if it has any, and returns when all of them watch.
    pub fn gather(plan: &Plan, clock: Clock) -> Result<Option<Audience>, Trouble> {
        match plan.target {
            _ if plan.watchers == 0 => Ok(None),
            Protocol::Native => Audience::of::<Native>(plan, clock).map(Some),
            Protocol::Etcd => Audience::of::<Etcd>(plan, clock).map(Some),
            other => Err(Trouble::Prepare(format!("{other:?} does not support prefix watches"))),
        }
    }

    fn of<T: Talk>(plan: &Plan, clock: Clock) -> Result<Audience, Trouble> {
        let (window, plan) = (Arc::new(Window::default()), plan.clone());
        let (seen, (ready, waits)) = (window.clone(), channel());
        // A crowd cannot move between threads, so the new thread creates it.
        let thread = thread::spawn(move || match seat::<T>(&plan, clock) {
            Ok(mut crowd) => {
                let _ = ready.send(Ok(()));
                listen(&mut crowd, &seen)
            }
            Err(trouble) => {
                let _ = ready.send(Err(trouble));
                Told::default()
            }
        });
        let died = |_| Err(Trouble::Local("the watchers' thread died".into()));
        waits.recv().unwrap_or_else(died).map(|()| Audience { window, thread })
    }

    /// Counts only events that arrive in this time.
    pub fn count_between(&self, from: u64, until: u64) {
        self.window.from.store(from, Ordering::Relaxed);
        self.window.until.store(until, Ordering::Relaxed);
    }

    /// Disconnects all watchers, and returns what they received.
    pub fn leave(self) -> Told {
        self.window.is_over.store(true, Ordering::Relaxed);
        self.thread.join().unwrap_or_else(|_| Told { events: 0, lost: Some("their thread died".into()) })
    }
}

/// Connects all watchers, and sets their watches.
fn seat<T: Talk>(plan: &Plan, clock: Clock) -> Result<Crowd<T>, Trouble> {
    let local = |error: std::io::Error| Trouble::Local(format!("epoll: {error}"));
    let settings = Settings { value: Vec::new(), session_ms: SESSION_MS, access: plan.access.clone() };
    let mut crowd = Crowd::<T>::new(clock, settings).map_err(local)?;
    (0..plan.watchers).for_each(|nth| _ = crowd.add(plan.servers[nth % plan.servers.len()]));
    let folder = plan.prefix.rsplit_once('/').map_or("", |(folder, _)| folder);
    let (mut missing, mut heard) = (plan.watchers, Vec::new());
    let until = clock.now() + PATIENCE;
    while missing > 0 {
        crowd.turn(until, &mut heard).map_err(local)?;
        for Heard { member, event, .. } in heard.drain(..) {
            match event {
                Event::Ready => crowd.ask(member, Ask::WatchBelow { key: folder, once: false }, 1),
                Event::Done { code: 0, .. } => missing -= 1,
                Event::Done { .. } | Event::Lost => return Err(Trouble::Prepare(crowd.trouble())),
                _ => {}
            }
        }
        if clock.now() >= until {
            return Err(Trouble::Prepare(format!("{missing} watchers wait for their watch")));
        }
    }
    Ok(crowd)
}

fn listen<T: Talk>(crowd: &mut Crowd<T>, window: &Window) -> Told {
    let (mut told, mut heard) = (Told::default(), Vec::new());
    while !window.is_over.load(Ordering::Relaxed) && told.lost.is_none() {
        if let Err(error) = crowd.turn(crowd.clock.now() + TURN, &mut heard) {
            told.lost = Some(error.to_string());
        }
        let (from, until) = (window.from.load(Ordering::Relaxed), window.until.load(Ordering::Relaxed));
        for Heard { event, now, .. } in heard.drain(..) {
            match event {
                Event::Fired if from > 0 => told.events += u64::from((from..until).contains(&now)),
                Event::Lost => told.lost = Some(crowd.trouble()),
                _ => {}
            }
        }
    }
    told
}
