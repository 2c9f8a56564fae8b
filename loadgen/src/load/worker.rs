//! A load thread. It connects, preloads its share of the keys, and runs its engine through the
//! warm-up and the measurement window.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::Sender;
use std::thread::Scope;

use quorate_base::Rng;

use crate::check::history::HistoryWriter;
use crate::clock::{Clock, SECOND};
use crate::cluster::detect;
use crate::drivers::{
    Driver, Op, OpKind, RequestSpec, Verdict, consul, dns, etcd, native, rivals, zk,
};
use crate::load::engine::{Engine, EngineSettings};
use crate::load::error::RunError;
use crate::load::record::{GapTracker, code_name};
use crate::load::recorder::{Recorder, SecondReport};
use crate::load::shared::SharedState;
use crate::load::source::{
    ClosedLoop, NextOp, OpGenerator, OpList, OpenLoop, Source, StampGenerator,
};
use crate::plan::Plan;
use crate::plan::keys::KeyPicker;
use crate::types::Protocol;

const CONNECT_TIMEOUT: u64 = 5 * SECOND;
/// How long after the end of the measurement window an overdue operation may still be sent.
const UNSENT_GRACE_PERIOD: u64 = SECOND;
/// The maximum number of attempts for an unmeasured operation, such as the creation of a key before
/// the run.
const PREPARE_ATTEMPTS_MAX: usize = 5;

/// The number of set-up steps: connect, create the keys' parent znodes, and create the keys. All
/// threads finish a step before the next step begins.
pub const SETUP_STEPS: usize = 3;

/// The parameters and the shared state of a run, as all threads of one process see them.
#[derive(Clone, Copy)]
pub struct RunContext<'a> {
    pub plan: &'a Plan,
    /// The path from which the names of the threads' history files are derived.
    pub history_path: Option<&'a Path>,
    pub clock: Clock,
    pub gap_tracker: &'a Arc<GapTracker>,
    pub shared: &'a SharedState,
}

pub fn history_part_path(history_path: &Path, thread: usize) -> PathBuf {
    history_path.with_extension(format!("part{thread}"))
}

/// Starts the load threads of this process. `threads` contains their indexes among the threads of
/// all processes.
pub fn spawn_workers<'a>(
    scope: &'a Scope<'a, '_>,
    run: RunContext<'a>,
    threads: Range<usize>,
    reports: &Sender<SecondReport>,
) {
    let run_thread = match run.plan.target {
        Protocol::Zk => run_worker::<zk::ZkDriver>,
        Protocol::Native => run_worker::<native::NativeDriver>,
        Protocol::Etcd => run_worker::<etcd::EtcdDriver>,
        Protocol::Consul => run_worker::<consul::ConsulDriver>,
        Protocol::Dns => run_worker::<dns::DnsDriver>,
        Protocol::Nats => run_worker::<rivals::NatsDriver>,
        Protocol::Frames => run_worker::<rivals::FrameDriver>,
    };
    for thread in threads {
        let reports = reports.clone();
        scope.spawn(move || run_thread(run, thread, reports));
    }
}

fn run_worker<D: Driver>(run: RunContext<'_>, thread: usize, reports: Sender<SecondReport>) {
    let shared = run.shared;
    let mut worker = match Worker::<D>::connect(run, thread, reports) {
        Ok(worker) => worker,
        Err(error) => {
            shared.finish_step(Err(error));
            return;
        }
    };
    let is_prepared = shared.finish_step(Ok(()))
        && shared.finish_step(worker.prepare_roots())
        && shared.finish_step(worker.prepare_keys());
    // Take part in one more step, which ends when the main thread has chosen the start time.
    if is_prepared
        && shared.finish_step(Ok(()))
        && let Err(error) = worker.measure(shared)
    {
        shared.set_error(error);
    }
}

/// Gives this thread real-time priority.
fn raise_priority() -> Result<(), String> {
    let thread_id = rustix::thread::gettid().as_raw_nonzero().to_string();
    let output =
        std::process::Command::new("chrt").args(["--fifo", "--pid", "1", &thread_id]).output();
    let output = output.map_err(|error| format!("cannot run chrt: {error}"))?;
    if output.status.success() {
        Ok(())
    } else {
        Err(String::from_utf8_lossy(&output.stderr).trim().into())
    }
}

struct Worker<'a, D> {
    plan: &'a Plan,
    spec: Arc<RequestSpec>,
    clock: Clock,
    /// This thread's index among the threads of all processes.
    thread: usize,
    engine: Engine<D>,
}

impl<'a, D: Driver> Worker<'a, D> {
    fn connect(
        run: RunContext<'a>,
        thread: usize,
        reports: Sender<SecondReport>,
    ) -> Result<Worker<'a, D>, RunError> {
        let RunContext { plan, history_path, clock, gap_tracker, shared } = run;
        let history_writer = history_path.map(|path| history_part_path(path, thread)).map(|path| {
            HistoryWriter::create(&path, plan.read_mode)
                .map_err(|error| RunError::Local(format!("{}: {error}", path.display())))
        });
        let recorder = Recorder::new(
            plan.is_open_loop(),
            reports,
            gap_tracker.clone(),
            history_writer.transpose()?,
        );
        let spec = plan.request_spec(history_path.is_some());
        let first_conn = |index: usize| plan.conns * index / plan.total_threads();
        let settings = EngineSettings {
            servers: plan.servers.clone(),
            tls: plan.security.tls.clone(),
            conns: first_conn(thread + 1) - first_conn(thread),
            first_conn: first_conn(thread),
            depth: plan.depth,
            timeout: plan.timeout_ns(),
            stop_flag: shared.stop_flag.clone(),
        };
        let mut engine = Engine::new(clock, settings, &spec, recorder).map_err(RunError::epoll)?;
        engine.connect(CONNECT_TIMEOUT).map_err(|error| {
            RunError::Connect(detect::explain(
                error.to_string(),
                error.server,
                plan.target,
                plan.security.tls.is_some(),
            ))
        })?;
        Ok(Worker { plan, spec, clock, thread, engine })
    }

    fn prepare_roots(&mut self) -> Result<(), RunError> {
        if !self.plan.preload || self.thread > 0 {
            return Ok(());
        }
        (0..D::root_count(&self.spec))
            .try_for_each(|key| self.run_ops(vec![Op { kind: OpKind::CreateRoot, key, stamp: 0 }]))
    }

    /// Creates this thread's share of the keys. If a history is recorded, each key is also
    /// overwritten, so that every value read has a write in the history.
    fn prepare_keys(&mut self) -> Result<(), RunError> {
        if !self.plan.preload || self.plan.is_insert_only() {
            return Ok(());
        }
        self.run_on_own_keys(OpKind::Create, || 0)?;
        if self.spec.records_history {
            let mut stamp_generator = StampGenerator::new(self.thread + self.plan.total_threads());
            self.run_on_own_keys(OpKind::Write, || stamp_generator.next())?;
        }
        Ok(())
    }

    /// Runs one operation of the given kind on each key that is assigned to this thread.
    fn run_on_own_keys(
        &mut self,
        kind: OpKind,
        mut next_stamp: impl FnMut() -> u64,
    ) -> Result<(), RunError> {
        let own_keys = (self.thread as u64..self.plan.keys).step_by(self.plan.total_threads());
        self.run_ops(own_keys.map(|key| Op { kind, key, stamp: next_stamp() }).collect())
    }

    /// Runs unmeasured operations that must all succeed. Operations with an unknown outcome are
    /// retried.
    fn run_ops(&mut self, mut ops: Vec<Op>) -> Result<(), RunError> {
        let engine = &mut self.engine;
        engine.set_depth(None);
        let timeout = self.plan.timeout_ns() + SECOND;
        for _ in 0..PREPARE_ATTEMPTS_MAX {
            engine.recorder.failures = Some(Vec::new());
            let mut source = OpList(ops.into_iter().peekable());
            // The timeout limits the time without progress, not the total time.
            loop {
                let finished_before = engine.finished_op_count();
                engine
                    .run(&mut source, u64::MAX, self.clock.now() + timeout)
                    .map_err(RunError::epoll)?;
                if source.0.peek().is_none() || engine.finished_op_count() == finished_before {
                    break;
                }
            }
            if let Some(op) = source.0.next() {
                let error = engine.last_error().unwrap_or("no response".into());
                return Err(RunError::Prepare(format!(
                    "key {} could not be prepared; {error}",
                    op.key
                )));
            }
            engine.abandon();
            let failures = engine.recorder.failures.take().expect("set above");
            let Some(first_failure) = failures.first() else { return Ok(()) };
            if let Verdict::Failed(code) = first_failure.verdict {
                let action = match first_failure.op.kind {
                    OpKind::CreateRoot => "create the parent of the keys".into(),
                    OpKind::VerifyRead => format!("read key {}", first_failure.op.key),
                    _ => format!("write key {}", first_failure.op.key),
                };
                let code = code_name(self.plan.target, code);
                return Err(RunError::Prepare(format!(
                    "cannot {action}: the server responded with {code}"
                )));
            }
            ops = failures.iter().map(|failure| StampGenerator::restamp(failure.op)).collect();
        }
        let error = engine.last_error().unwrap_or("no response".into());
        Err(RunError::Prepare(format!(
            "keys could not be created in {PREPARE_ATTEMPTS_MAX} attempts; last: {error}"
        )))
    }

    fn measure(&mut self, shared: &SharedState) -> Result<(), RunError> {
        let plan = self.plan;
        let warmup_start = shared.warmup_start.load(Ordering::SeqCst);
        let window_start = warmup_start + plan.warmup * SECOND;
        let window_end = window_start + plan.secs * SECOND;
        let mut seed_rng = Rng::new(plan.seed);
        let mut rng = (0..=self.thread).map(|_| seed_rng.fork()).last().expect("at least one");
        let pacing_rng = rng.fork();
        let shard = self.thread as u64;
        let shard_count = plan.total_threads() as u64;
        let picker = KeyPicker::new(plan.dist, plan.keys, shard, shard_count);
        let generator = OpGenerator::new(rng, picker, plan.reads, StampGenerator::new(self.thread));
        let generator =
            generator.with_writes(plan.writes, shard, shard_count, plan.client_count() as u64);
        self.engine.set_depth(Some(plan.depth));
        self.engine.busy_poll = 1_000 * u64::from(plan.busy_poll_us);
        self.engine.recorder.slowest_writes = plan.explain.then(Default::default);
        self.engine.recorder.begin(warmup_start, (window_start, window_end));
        if plan.realtime
            && plan.is_open_loop()
            && let Err(error) = raise_priority()
        {
            *shared.realtime_error.lock().expect("not poisoned") = Some(error);
        }
        self.clock.sleep_until(warmup_start);
        if plan.is_open_loop() {
            // The threads take turns in one common schedule.
            let segments = plan.rate_segments(warmup_start);
            let start = warmup_start
                + (segments[0].interval * (shard as f64 + 0.5) / shard_count as f64) as u64;
            let source = OpenLoop::new(generator, pacing_rng, segments, plan.poisson, start);
            let mut source = source.with_tick(1_000 * u64::from(plan.tick_us));
            self.run_source(
                &mut source,
                window_end + UNSENT_GRACE_PERIOD.min(plan.timeout_ns()),
                window_end,
            )?;
        } else {
            self.run_source(
                &mut ClosedLoop { generator, until: window_end },
                window_end,
                window_end,
            )?;
        }
        self.engine.recorder.end();
        if let Some(error) = self.engine.last_error() {
            *shared.last_error.lock().expect("not poisoned") = Some(error);
        }
        // Read all keys back to expose lost writes. A failure here only adds a note to the result,
        // because the measurements remain valid even if the history is incomplete.
        if self.spec.records_history
            && let Err(error) = self.run_on_own_keys(OpKind::VerifyRead, || 0)
        {
            shared.add_note(format!("the keys could not be read back: {error}"));
        }
        if let Some(Err(error)) =
            self.engine.recorder.history_writer.take().map(HistoryWriter::finish)
        {
            shared.add_note(format!("the history is incomplete: {error}"));
        }
        Ok(())
    }

    fn run_source<S: Source>(
        &mut self,
        source: &mut S,
        issue_until: u64,
        window_end: u64,
    ) -> Result<(), RunError> {
        self.engine
            .run(source, issue_until, window_end + self.plan.timeout_ns())
            .map_err(RunError::epoll)?;
        self.engine.abandon();
        while let NextOp::Op(op, intended_at) = source.next(u64::MAX) {
            self.engine.recorder.on_unsent(&op, intended_at, self.clock.now());
        }
        Ok(())
    }
}
