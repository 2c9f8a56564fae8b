//! The state that the mover's tasks share, and their timers and wait primitives.

use std::cell::{Cell, Ref, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::poll_fn;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;

use futures_lite::future::or;
use quorate_api::Meter;
use quorate_base::Nanos;
use quorate_frames::reply::{Reply, Status};
use quorate_kv::ReadView;
use quorate_kv::move_state::{MoveOp, MoveState};

use crate::exchange::{AppliedState, MoverChannels, ToEdge, ToMover};
use crate::mover::compare::Samples;
use crate::mover::config::Config;
use crate::mover::error::{Error, Result};
use crate::mover::feed::Feed;
use crate::mover::links::Links;
use crate::mover::mailbox::Mailbox;
use crate::mover::monitor::Findings;
use crate::mover::ms;
use crate::mover::relay::{ReadBarrier, ResponseBudget};
use crate::mover::snapshot::Spool;
use crate::mover::source::SourceMember;
use crate::mover::verification::Verified;

/// What the driver of the mover (the runtime or the simulator) provides in addition to connections.
pub struct Services {
    /// The name and password of a user with the root role, if the source cluster has authentication
    /// enabled.
    pub user: Option<(String, String)>,
    pub random: fn() -> u64,
    /// Creates the meter for one step of the mover. The mover has its own thread, like a job.
    pub new_meter: fn() -> Meter,
    /// Creates an empty temporary file.
    pub create_spool: Box<dyn Fn() -> io::Result<Box<dyn Spool>>>,
}

/// The leader's in-memory state of the move. It is not replicated, so a new leader starts with the
/// defaults.
#[derive(Default)]
pub struct LeaderState {
    /// The number under which this mover has claimed the move (see `commands::claim`), or 0 if it
    /// holds no claim.
    pub owner: u64,
    /// The latest error of each task that is failing.
    pub task_errors: BTreeMap<&'static str, String>,
    pub load_progress: LoadProgress,
    /// Whether an operator command has paused the tasks of the current phase.
    pub is_paused: bool,
    /// The latest measured replication lag.
    pub lag: Option<Nanos>,
    /// The start time of the lag measurement in progress.
    pub lagging_since: Option<Nanos>,
    /// The lag in milliseconds, sampled once per second.
    pub lag_history: VecDeque<Option<u64>>,
    /// The index of the etcd member on which the mover watches all keys.
    pub watch_member: Option<usize>,
    /// The ids of the leases in the local copy, cached while etcd is the primary.
    pub copied_leases: Option<BTreeSet<u64>>,
    /// The next renewal time of each lease that the mover keeps alive on etcd. `Nanos::MAX` marks a
    /// lease that has expired there.
    pub lease_renewals: Option<BTreeMap<u64, Nanos>>,
    /// The highest revision that etcd has confirmed during reverse replication.
    pub replicated_revision: Option<u64>,
    /// The number of requests so far to make etcd's leases match those of this cluster.
    pub lease_sync_requests: u64,
    pub last_lease_sync: LeaseSync,
    /// The number of failed watches. Each of them invalidates the last verification.
    pub restart_count: u64,
    /// This mover's last successful verification. It outlasts a switch and a rollback.
    pub verified: Option<Verified>,
    /// Whether hashes are being computed.
    pub is_verifying: bool,
    pub findings: Findings,
    /// The watch that a load hands over to the next phase.
    pub feed: Option<Feed>,
    /// The highest revision that the copy had applied, fully or in part, when the watch started.
    pub resume_revision: u64,
    /// The alarms on etcd that the mover did not raise.
    pub foreign_alarms: Vec<String>,
}

/// The progress of the snapshot load.
#[derive(Clone, Copy, Default)]
pub struct LoadProgress {
    pub step: &'static str,
    pub bytes: u64,
    pub total_bytes: u64,
}

/// A completed synchronization of etcd's leases.
#[derive(Clone, Copy, Default)]
pub struct LeaseSync {
    /// The value of `LeaderState::lease_sync_requests` when the synchronization began.
    pub request: u64,
    pub revision: u64,
}

/// The reply to a command that took effect.
#[derive(Clone, Copy, Debug)]
pub struct CommitReply {
    pub revision: u64,
    pub flags: u16,
}

type ReplySlot = Rc<RefCell<Option<ToMover>>>;

pub struct Shared {
    pub config: Config,
    pub services: Services,
    pub channels: Arc<MoverChannels>,
    pub mailbox: Arc<Mailbox>,
    pub links: Rc<RefCell<Links>>,
    pub members: RefCell<Vec<SourceMember>>,
    /// The mover's auth token for etcd. It is empty if the mover has not logged in.
    pub token: RefCell<Vec<u8>>,
    pub login_lock: Lock,
    /// The lock that is held while leases, the compaction revision or users are copied from etcd. A
    /// switch holds it too, so that no stale copy can be committed during the switch.
    pub copy_lock: Lock,
    pub leader: RefCell<LeaderState>,
    pub barrier: RefCell<ReadBarrier>,
    pub response_budget: ResponseBudget,
    pub samples: RefCell<Samples>,
    applied: RefCell<AppliedState>,
    /// The newest `MoveState` that the mover has seen, either in the applied state or in the reply
    /// to a command.
    move_state: RefCell<MoveState>,
    reply_slots: RefCell<BTreeMap<u32, ReplySlot>>,
    last_request_id: Cell<u32>,
    now: Cell<Nanos>,
    pub wall_ms: Cell<u64>,
    turn_count: Cell<u64>,
    wake_at: Cell<Nanos>,
    /// Whether a task has resumed during the current pass over all tasks. It may have unblocked
    /// another task, so another pass is needed.
    has_progress: Cell<bool>,
}

impl Shared {
    pub fn new(
        config: Config,
        services: Services,
        channels: Arc<MoverChannels>,
        mailbox: Arc<Mailbox>,
    ) -> Shared {
        Shared {
            links: Rc::new(RefCell::new(Links::new(&config))),
            members: RefCell::new(config.servers.iter().map(|_| SourceMember::default()).collect()),
            response_budget: ResponseBudget(config.forward_budget.clone()),
            samples: RefCell::new(Samples::new(config.queue_bytes_max())),
            config,
            services,
            channels,
            mailbox,
            token: RefCell::default(),
            login_lock: Lock::default(),
            copy_lock: Lock::default(),
            leader: RefCell::default(),
            barrier: RefCell::default(),
            applied: RefCell::default(),
            move_state: RefCell::default(),
            reply_slots: RefCell::default(),
            last_request_id: Cell::new(0),
            now: Cell::new(Nanos(0)),
            wall_ms: Cell::new(0),
            turn_count: Cell::new(0),
            wake_at: Cell::new(Nanos::MAX),
            has_progress: Cell::new(false),
        }
    }

    pub fn begin_turn(&self, now: Nanos, wall_ms: u64) {
        self.now.set(now);
        self.wall_ms.set(wall_ms);
        self.turn_count.set(self.turn_count.get() + 1);
        let applied_state = self.channels.state();
        self.update_move_state(&applied_state.move_state);
        self.applied.replace(applied_state);
    }

    /// Calls `poll_tasks` until no task makes progress. Returns the earliest deadline of any task.
    pub fn poll_until_idle(&self, mut poll_tasks: impl FnMut()) -> Nanos {
        loop {
            self.wake_at.set(Nanos::MAX);
            poll_tasks();
            if !self.has_progress.take() {
                return self.wake_at.get();
            }
        }
    }

    fn update_move_state(&self, move_state: &MoveState) {
        if move_state.version > self.move_state.borrow().version {
            self.move_state.replace(move_state.clone());
        }
    }

    pub fn on_response(&self, response: ToMover) {
        if let ToMover::Outcome { id, .. } | ToMover::ReadView { id, .. } = response
            && let Some(slot) = self.reply_slots.borrow_mut().remove(&id)
        {
            slot.replace(Some(response));
        }
    }

    pub fn now(&self) -> Nanos {
        self.now.get()
    }

    /// This node's applied state.
    pub fn applied(&self) -> Ref<'_, AppliedState> {
        self.applied.borrow()
    }

    pub fn move_state(&self) -> Ref<'_, MoveState> {
        self.move_state.borrow()
    }

    pub fn new_meter(&self) -> Meter {
        (self.services.new_meter)()
    }

    pub fn random_bytes<const N: usize>(&self) -> [u8; N] {
        let bytes: Vec<u8> =
            (0..N.div_ceil(8)).flat_map(|_| (self.services.random)().to_le_bytes()).collect();
        std::array::from_fn(|index| bytes[index])
    }

    /// Waits until `poll` returns a value.
    pub async fn wait_for<T>(&self, mut poll: impl FnMut() -> Option<T>) -> T {
        let value = poll_fn(|_| poll().map_or(Poll::Pending, Poll::Ready)).await;
        self.has_progress.set(true);
        value
    }

    pub async fn wait_until(&self, mut condition: impl FnMut() -> bool) {
        self.wait_for(|| condition().then_some(())).await;
    }

    /// Whether `time` has been reached. If not, schedules a turn for that time.
    pub fn is_past(&self, time: Nanos) -> bool {
        if time > self.now() {
            self.wake_at.set(self.wake_at.get().min(time));
        }
        time <= self.now()
    }

    pub async fn sleep(&self, duration: Nanos) {
        let deadline = self.now().plus(duration);
        self.wait_until(|| self.is_past(deadline)).await;
    }

    /// Yields until the next turn, so that the driver can serve connections during a long
    /// computation.
    pub async fn yield_now(&self) {
        let start_turn = self.turn_count.get();
        self.wait_until(|| {
            self.wake_at.set(self.now());
            self.turn_count.get() != start_turn
        })
        .await;
    }

    /// Runs `task`, and returns `None` if it has not finished within `duration`.
    pub async fn timeout<T>(&self, duration: Nanos, task: impl Future<Output = T>) -> Option<T> {
        let timer = async {
            self.sleep(duration).await;
            None
        };
        or(async { Some(task.await) }, timer).await
    }

    /// Runs `task` again and again, with a pause of `interval` after each successful run. The
    /// status report shows the task's last error under `name`, until the task succeeds or calls
    /// `clear_error`.
    pub async fn run_periodically(
        &self,
        name: &'static str,
        interval: Nanos,
        mut task: impl AsyncFnMut() -> Result<()>,
    ) {
        loop {
            let Err(error) = task().await else {
                self.clear_error(name);
                self.sleep(interval).await;
                continue;
            };
            if self.leader.borrow_mut().task_errors.insert(name, error.to_string()).is_none() {
                tracing::warn!("move: {name} has failed, and will be retried: {error}");
            }
            self.sleep(ms(100)).await;
        }
    }

    pub fn clear_error(&self, name: &'static str) {
        self.leader.borrow_mut().task_errors.remove(name);
    }

    fn call_edge(&self, make_request: impl FnOnce(u32) -> ToEdge) -> impl Future<Output = ToMover> {
        let id = self.last_request_id.get().wrapping_add(1).max(1);
        let slot = ReplySlot::default();
        self.last_request_id.set(id);
        self.reply_slots.borrow_mut().insert(id, slot.clone());
        self.channels.send_to_edge(0, make_request(id));
        self.wait_for(move || slot.take())
    }

    /// Returns a read view of the keys that reflects all commands whose reply has arrived.
    pub async fn read_view(&self) -> Result<Arc<ReadView>> {
        match self.call_edge(|id| ToEdge::ReadView { id }).await {
            ToMover::ReadView { view, .. } => Ok(view),
            _ => Err(Error::NoReadView),
        }
    }

    /// Proposes a command that any node may propose without having claimed the move, and ignores
    /// its outcome.
    pub fn propose_detached(&self, command: &MoveOp) {
        self.channels.send_to_edge(0, ToEdge::Write { id: 0, payload: command.encode(0) });
    }

    /// Proposes a command immediately, and returns a future for its reply. Commands take effect in
    /// the order of the calls.
    pub fn commit<'a>(
        &'a self,
        command: &MoveOp,
    ) -> impl Future<Output = Result<CommitReply>> + use<'a> {
        let owner = self.leader.borrow().owner;
        let is_claim = *command == MoveOp::Claim;
        let payload = command.encode(owner);
        let response = self.call_edge(|id| ToEdge::Write { id, payload });

        async move {
            let bytes =
                if let ToMover::Outcome { reply, .. } = response.await { reply } else { None };
            let reply = bytes.as_deref().and_then(|mut bytes| Reply::decode(&mut bytes));
            let move_state = reply.and_then(|reply| MoveState::decode(reply.body));
            move_state.iter().for_each(|move_state| self.update_move_state(move_state));

            let leader = &mut *self.leader.borrow_mut();
            match (reply, move_state) {
                (Some(Reply { status: Status::DiskFull, .. }), _) => {
                    Err(Error::Rejected(Status::DiskFull))
                }
                (Some(Reply { status: Status::Ok, revision, flags, .. }), Some(move_state)) => {
                    leader.owner = if is_claim { move_state.owner } else { leader.owner };
                    Ok(CommitReply { revision, flags })
                }
                (Some(Reply { status, .. }), Some(move_state)) if move_state.owner == owner => {
                    Err(match status {
                        Status::Stale => Error::StaleCommand,
                        other => Error::Rejected(other),
                    })
                }
                _ => {
                    leader.owner = 0;
                    Err(Error::ClaimLost)
                }
            }
        }
    }
}

/// Runs all tasks concurrently, and returns their results in order.
pub async fn join_all<T>(tasks: impl IntoIterator<Item = impl Future<Output = T>>) -> Vec<T> {
    let mut tasks: Vec<_> = tasks.into_iter().map(|task| (Box::pin(task), None)).collect();
    poll_fn(|context| {
        for (task, result) in tasks.iter_mut().filter(|(_, result)| result.is_none()) {
            if let Poll::Ready(value) = task.as_mut().poll(context) {
                *result = Some(value);
            }
        }
        if tasks.iter().all(|(_, result)| result.is_some()) {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    })
    .await;
    tasks.into_iter().filter_map(|(_, result)| result).collect()
}

/// A mutex for the mover's tasks, which all run on one thread.
#[derive(Default)]
pub struct Lock(Cell<bool>);

pub struct LockGuard<'a>(&'a Lock);

impl Lock {
    pub async fn lock(&self, shared: &Shared) -> LockGuard<'_> {
        shared.wait_until(|| !self.0.replace(true)).await;
        LockGuard(self)
    }
}

impl Drop for LockGuard<'_> {
    fn drop(&mut self) {
        self.0.0.set(false);
    }
}
