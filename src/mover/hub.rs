//! The state that the mover's tasks share, and their ways to wait.

use std::cell::{Cell, Ref, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;

use futures_lite::future::or;
use quorate_base::Nanos;
use quorate_door::exchange::{Exchange, ToLane, ToMover, View};
use quorate_realms::kv::Picture;
use quorate_realms::kv::source::{Move, Source};
use quorate_realms::reply::{Reply, Status};

use crate::compare::Samples;
use crate::config::Config;
use crate::desk::Desk;
use crate::links::Links;
use crate::old::Member;
use crate::proof::Contact;
use crate::relay::Barrier;
use crate::snapshot::Spool;

pub type Result<T, E = String> = std::result::Result<T, E>;

pub const fn ms(millis: u64) -> Nanos {
    Nanos(millis * 1_000_000)
}

/// What the driver provides, apart from connections.
pub struct Services {
    /// The name and password of a user with the role root, if the old cluster has authentication on.
    pub user: Option<(String, String)>,
    pub random: fn() -> u64,
    /// Creates an empty temporary file.
    pub spool: Box<dyn Fn() -> io::Result<Box<dyn Spool>>>,
}

/// The leader's own knowledge of the move. A new leader starts without it.
#[derive(Default)]
pub struct Work {
    /// The number of this mover's claim, or 0 if the claim has been lost.
    pub owner: u64,
    /// The latest error of each task that is failing.
    pub troubles: BTreeMap<&'static str, String>,
    /// The step of a load, its bytes so far, and its total.
    pub load: (&'static str, u64, u64),
    /// An order needs the tasks of the phase to stop.
    pub is_paused: bool,
    /// The latest measured lag, and the start of the measurement that is under way.
    pub lag: Option<Nanos>,
    pub lags_since: Option<Nanos>,
    /// The lag in milliseconds, once a second.
    pub lags: VecDeque<Option<u64>>,
    /// The member that serves the watch.
    pub watching: Option<usize>,
    /// The leases of the copy, while etcd leads.
    pub copied: Option<std::collections::BTreeSet<u64>>,
    /// The leases on etcd with the time of their next renewal, while they are kept alive from here.
    pub kept: Option<BTreeMap<u64, Nanos>>,
    /// The revision that etcd has confirmed while this cluster leads.
    pub fed: Option<u64>,
    /// Counts the requests to bring etcd's leases up to date. `settled` is the last one done, with its revision.
    pub settles: u64,
    pub settled: (u64, u64),
    /// Counts the events after which a proof has to be made anew.
    pub doubts: u64,
    /// The contacts during which this mover has made its last proof.
    pub proven: Vec<Contact>,
    /// The last revision of which the copy had any change when the watch began.
    pub resumed_at: u64,
    /// etcd's alarms that are not this mover's.
    pub alarms: Vec<String>,
}

/// The reply to a command that took effect.
#[derive(Clone, Copy, Debug)]
pub struct Done {
    pub revision: u64,
    pub flags: u16,
}

type Slot = Rc<RefCell<Option<ToMover>>>;

pub struct Hub {
    pub config: Config,
    pub services: Services,
    pub exchange: Arc<Exchange>,
    pub desk: Arc<Desk>,
    pub links: Rc<RefCell<Links>>,
    pub members: RefCell<Vec<Member>>,
    /// The auth token for etcd, or empty.
    pub token: RefCell<Vec<u8>>,
    pub login: Lock,
    /// Held while leases, compaction and users are copied, so that a switch sees no older copy arrive.
    pub chores: Lock,
    pub work: RefCell<Work>,
    pub barrier: RefCell<Barrier>,
    pub samples: RefCell<Samples>,
    view: RefCell<View>,
    /// The newest record that the view or a reply has shown.
    source: RefCell<Source>,
    slots: RefCell<BTreeMap<u32, Slot>>,
    last_slot: Cell<u32>,
    now: Cell<Nanos>,
    pub wall_ms: Cell<u64>,
    turns: Cell<u64>,
    wake_at: Cell<Nanos>,
    /// A task has stopped waiting in this pass, so it may have changed what another one waits for.
    has_progress: Cell<bool>,
}

impl Hub {
    pub fn new(config: Config, services: Services, exchange: Arc<Exchange>, desk: Arc<Desk>) -> Hub {
        Hub {
            links: Rc::new(RefCell::new(Links::new(&config))),
            members: RefCell::new(config.servers.iter().map(|_| Member::default()).collect()),
            config,
            services,
            exchange,
            desk,
            token: RefCell::default(),
            login: Lock::default(),
            chores: Lock::default(),
            work: RefCell::default(),
            barrier: RefCell::default(),
            samples: RefCell::default(),
            view: RefCell::default(),
            source: RefCell::default(),
            slots: RefCell::default(),
            last_slot: Cell::new(0),
            now: Cell::new(Nanos(0)),
            wall_ms: Cell::new(0),
            turns: Cell::new(0),
            wake_at: Cell::new(Nanos::MAX),
            has_progress: Cell::new(false),
        }
    }

    pub fn begin_turn(&self, now: Nanos, wall_ms: u64) {
        self.now.set(now);
        self.wall_ms.set(wall_ms);
        self.turns.set(self.turns.get() + 1);
        let view = self.exchange.view();
        self.learn(&view.source);
        self.view.replace(view);
    }

    /// Repeats `pass` until no task goes on. Returns the earliest time that a task waits for.
    pub fn poll_until_idle(&self, mut pass: impl FnMut()) -> Nanos {
        loop {
            self.wake_at.set(Nanos::MAX);
            pass();
            if !self.has_progress.take() {
                return self.wake_at.get();
            }
        }
    }

    fn learn(&self, source: &Source) {
        if source.version > self.source.borrow().version {
            self.source.replace(source.clone());
        }
    }

    pub fn on_answer(&self, answer: ToMover) {
        if let ToMover::Outcome { id, .. } | ToMover::Picture { id, .. } = answer
            && let Some(slot) = self.slots.borrow_mut().remove(&id)
        {
            slot.replace(Some(answer));
        }
    }

    pub fn now(&self) -> Nanos {
        self.now.get()
    }

    /// This node's applied state.
    pub fn view(&self) -> Ref<'_, View> {
        self.view.borrow()
    }

    pub fn source(&self) -> Ref<'_, Source> {
        self.source.borrow()
    }

    pub fn random<const N: usize>(&self) -> [u8; N] {
        let words: Vec<u8> =
            (0..N.div_ceil(8)).flat_map(|_| (self.services.random)().to_le_bytes()).collect();
        std::array::from_fn(|at| words[at])
    }

    /// Waits until `look` returns a value.
    pub async fn find<T>(&self, mut look: impl FnMut() -> Option<T>) -> T {
        let found = poll_fn(|_| look().map_or(Poll::Pending, Poll::Ready)).await;
        self.has_progress.set(true);
        found
    }

    pub async fn until(&self, mut holds: impl FnMut() -> bool) {
        self.find(|| holds().then_some(())).await;
    }

    /// Whether the time has come. If not, a turn is scheduled for it.
    pub fn is_past(&self, time: Nanos) -> bool {
        if time > self.now() {
            self.wake_at.set(self.wake_at.get().min(time));
        }
        time <= self.now()
    }

    pub async fn sleep(&self, span: Nanos) {
        let end = self.now().plus(span);
        self.until(|| self.is_past(end)).await;
    }

    /// Lets the driver serve the connections between two slices of a long computation.
    pub async fn pause(&self) {
        let turn = self.turns.get();
        self.until(|| {
            self.wake_at.set(self.now());
            self.turns.get() != turn
        })
        .await;
    }

    /// Runs `task` for at most `span`.
    pub async fn within<T>(&self, span: Nanos, task: impl Future<Output = T>) -> Option<T> {
        let limit = async {
            self.sleep(span).await;
            None
        };
        or(async { Some(task.await) }, limit).await
    }

    /// Repeats `task` for ever, with `rest` in between. The status shows its error until it succeeds or calls `is_well`.
    pub async fn repeat(&self, name: &'static str, rest: Nanos, mut task: impl AsyncFnMut() -> Result<()>) {
        loop {
            let Err(why) = task().await else {
                self.is_well(name);
                self.sleep(rest).await;
                continue;
            };
            if self.work.borrow_mut().troubles.insert(name, why.clone()).is_none() {
                tracing::warn!("move: {name} has failed, and is tried again: {why}");
            }
            self.sleep(ms(100)).await;
        }
    }

    pub fn is_well(&self, name: &'static str) {
        self.work.borrow_mut().troubles.remove(name);
    }

    fn ask_lane(&self, item: impl FnOnce(u32) -> ToLane) -> impl Future<Output = ToMover> {
        let (id, slot) = (self.last_slot.get().wrapping_add(1).max(1), Slot::default());
        self.last_slot.set(id);
        self.slots.borrow_mut().insert(id, slot.clone());
        self.exchange.tell_lane(0, item(id));
        self.find(move || slot.take())
    }

    /// A picture of the keys that shows all commands whose reply has arrived.
    pub async fn picture(&self) -> Result<Arc<Picture>> {
        match self.ask_lane(|id| ToLane::Picture { id }).await {
            ToMover::Picture { picture, .. } => Ok(picture),
            _ => Err("this node has not returned a picture of its keys".into()),
        }
    }

    /// Proposes a command that needs no claim, and ignores its outcome.
    pub fn propose_blindly(&self, command: &Move) {
        self.exchange.tell_lane(0, ToLane::Write { id: 0, payload: command.encode(0) });
    }

    /// Proposes a command at once, and returns a future for its reply. Commands take effect in the order of these calls.
    pub fn commit<'a>(&'a self, command: &Move) -> impl Future<Output = Result<Done>> + use<'a> {
        let (owner, is_claim) = (self.work.borrow().owner, *command == Move::Claim);
        let payload = command.encode(owner);
        let answer = self.ask_lane(|id| ToLane::Write { id, payload });
        async move {
            let bytes = if let ToMover::Outcome { reply, .. } = answer.await { reply } else { None };
            let reply = bytes.as_deref().and_then(|mut bytes| Reply::take(&mut bytes));
            let source = reply.and_then(|reply| Source::decode(reply.body));
            source.iter().for_each(|source| self.learn(source));
            let work = &mut *self.work.borrow_mut();
            match (reply, source) {
                (Some(Reply { status: Status::DiskFull, .. }), _) => Err(Status::DiskFull.to_string()),
                (Some(Reply { status: Status::Ok, revision, flags, .. }), Some(source)) => {
                    work.owner = if is_claim { source.owner } else { work.owner };
                    Ok(Done { revision, flags })
                }
                (Some(Reply { status, .. }), Some(source)) if source.owner == owner => Err(match status {
                    Status::Stale => "the step does not fit the phase or the revision of this cluster".into(),
                    other => other.to_string(),
                }),
                _ => {
                    work.owner = 0;
                    Err("another node has taken over the move".into())
                }
            }
        }
    }
}

/// Runs all tasks at once, and returns their results in order.
pub async fn all<T>(tasks: impl IntoIterator<Item = impl Future<Output = T>>) -> Vec<T> {
    let mut tasks: Vec<_> = tasks.into_iter().map(|task| (Box::pin(task), None)).collect();
    poll_fn(|context| {
        for (task, result) in tasks.iter_mut().filter(|(_, result)| result.is_none()) {
            if let Poll::Ready(value) = task.as_mut().poll(context) {
                *result = Some(value);
            }
        }
        if tasks.iter().all(|(_, result)| result.is_some()) { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
    tasks.into_iter().filter_map(|(_, result)| result).collect()
}

/// Mutual exclusion between tasks.
#[derive(Default)]
pub struct Lock(Cell<bool>);

pub struct Held<'a>(&'a Lock);

impl Lock {
    pub async fn take(&self, hub: &Hub) -> Held<'_> {
        hub.until(|| !self.0.replace(true)).await;
        Held(self)
    }
}

impl Drop for Held<'_> {
    fn drop(&mut self) {
        self.0.0.set(false);
    }
}
