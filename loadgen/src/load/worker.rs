//! A load thread. It connects, preloads its share of the keys, and runs its engine through the
//! warm-up and the measurement window.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::Sender;
use std::thread::Scope;

use quorate_base::Rng;

use crate::check::history::HistoryWriter;
use crate::clock::{Clock, SECOND};
use crate::cluster::detect;
use crate::drivers::codes::is_overload;
use crate::drivers::{
    Driver, Op, OpKind, RequestSpec, Verdict, consul, dns, etcd, map, native, rivals, zk,
};
use crate::hosts::raise_priority;
use crate::load::engine::{Engine, EngineSettings};
use crate::load::error::RunError;
use crate::load::gaps::GapTracker;
use crate::load::mix;
use crate::load::record::code_name;
use crate::load::recorder::{FailedOp, Recorder, SecondReport};
use crate::load::replay;
use crate::load::shared::SharedState;
use crate::load::source::{
    Arrivals, ClosedLoop, NextOp, OpGenerator, OpList, OpenLoop, Source, StampGenerator,
};
use crate::plan::Plan;
use crate::types::Protocol;

const CONNECT_TIMEOUT: u64 = 5 * SECOND;
/// How long after the end of the measurement window an overdue operation may still be sent.
pub const UNSENT_GRACE_PERIOD: u64 = SECOND;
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
    let run_thread = match run.plan.protocol() {
        _ if run.plan.replay().is_some() => replay::run_worker,
        _ if run.plan.mix().is_some() => mix::run_worker,
        Protocol::Zk => run_worker::<zk::ZkDriver>,
        Protocol::Native => run_worker::<native::NativeDriver>,
        Protocol::Etcd => run_worker::<etcd::EtcdDriver>,
        Protocol::Consul => run_worker::<consul::ConsulDriver>,
        Protocol::Dns => run_worker::<dns::DnsDriver>,
        Protocol::Nats => run_worker::<rivals::NatsDriver>,
        Protocol::Frames => run_worker::<rivals::FrameDriver>,
        Protocol::Map => run_worker::<map::MapDriver>,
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

/// Derives a thread's random numbers from the seed of the run.
pub fn thread_rng(plan: &Plan, thread: usize) -> Rng {
    let mut seed_rng = Rng::new(plan.seed());
    (0..=thread).map(|_| seed_rng.fork()).last().expect("at least one")
}

/// Prepares the calling thread and its recorder for the warm-up.
pub fn start_recording(plan: &Plan, shared: &SharedState, recorder: &mut Recorder) {
    if plan.explains_tail() {
        recorder.keep_slowest_writes();
    }
    recorder.begin(shared.warmup_start(), plan.schedule().window(shared.warmup_start()));

    if plan.clients().wants_realtime()
        && plan.schedule().is_open_loop()
        && let Err(error) = raise_priority(1)
    {
        shared.incidents().on_realtime_error(error);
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
        let create_history = |path| {
            let path = history_part_path(path, thread);
            HistoryWriter::create(&path, plan.ops().read_mode())
                .map_err(|error| RunError::Local(format!("{}: {error}", path.display())))
        };
        let history_writer = history_path.map(create_history).transpose()?;
        let is_open_loop = plan.schedule().is_open_loop();
        let recorder = Recorder::new(is_open_loop, reports, gap_tracker.clone(), history_writer);

        let spec = plan.request_spec(history_path.is_some());
        let settings = EngineSettings {
            servers: plan.servers().addresses().to_vec(),
            tls: plan.servers().security().tls.clone(),
            conns: plan.clients().conns_of(thread),
            depth: plan.clients().depth(),
            timeout: plan.clients().timeout_ns(),
            stop_flag: shared.stop_flag(),
        };
        let mut engine = Engine::new(clock, settings, &spec, recorder).map_err(RunError::epoll)?;

        if let Err(error) = engine.connect(CONNECT_TIMEOUT) {
            let text = detect::explain(
                error.to_string(),
                error.server,
                plan.protocol(),
                plan.servers().uses_tls(),
            );
            return Err(RunError::Connect(text));
        }
        Ok(Worker { plan, spec, clock, thread, engine })
    }

    fn prepare_roots(&mut self) -> Result<(), RunError> {
        if !self.plan.keys().needs_preload() || self.thread > 0 {
            return Ok(());
        }
        (0..D::root_count(&self.spec))
            .try_for_each(|key| self.run_ops(vec![Op { kind: OpKind::CreateRoot, key, stamp: 0 }]))
    }

    /// Creates this thread's share of the keys. If a history is recorded, each key is also
    /// overwritten, so that every value read has a write in the history.
    fn prepare_keys(&mut self) -> Result<(), RunError> {
        if !self.plan.keys().needs_preload() || self.plan.ops().is_insert_only() {
            return Ok(());
        }

        self.run_on_own_keys(OpKind::Create, || 0)?;
        if self.spec.records_history {
            let mut stamp_generator =
                StampGenerator::new(self.thread + self.plan.clients().total_threads());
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
        let own_keys = (self.thread as u64..self.plan.keys().count())
            .step_by(self.plan.clients().total_threads());
        self.run_ops(own_keys.map(|key| Op { kind, key, stamp: next_stamp() }).collect())
    }

    /// Runs unmeasured operations that must all succeed. Operations with an unknown outcome are
    /// retried. Those that a busy server has rejected are retried as long as others succeed.
    fn run_ops(&mut self, mut ops: Vec<Op>) -> Result<(), RunError> {
        self.engine.set_depth(None);
        let mut attempt_count = 0;
        while attempt_count < PREPARE_ATTEMPTS_MAX {
            let op_count = ops.len();
            let failures = self.attempt(OpList::new(ops))?;
            match failures.first() {
                None => return Ok(()),
                Some(&FailedOp { op, verdict: Verdict::Failed(code) }) => {
                    if !is_overload(self.plan.protocol(), code) || failures.len() == op_count {
                        return Err(self.rejection_error(op, code));
                    }
                }
                Some(_) => attempt_count += 1,
            }
            ops = failures.iter().map(|failure| StampGenerator::restamp(failure.op)).collect();
        }

        let error = self.last_error();
        Err(RunError::Prepare(format!(
            "keys could not be created in {PREPARE_ATTEMPTS_MAX} attempts; last: {error}"
        )))
    }

    /// Sends each operation once, and returns those that failed.
    fn attempt(&mut self, mut source: OpList) -> Result<Vec<FailedOp>, RunError> {
        self.engine.recorder().collect_failures();

        // The timeout limits the time without progress, not the total time.
        let timeout = self.plan.clients().timeout_ns() + SECOND;
        loop {
            let finished_before = self.engine.finished_op_count();
            let give_up_at = self.clock.now() + timeout;
            self.engine.run(&mut source, u64::MAX, give_up_at).map_err(RunError::epoll)?;

            let Some(Op { key, .. }) = source.peek() else { break };
            if self.engine.finished_op_count() == finished_before {
                let error = self.last_error();
                return Err(RunError::Prepare(format!("key {key} could not be prepared; {error}")));
            }
        }

        self.engine.abandon();
        Ok(self.engine.recorder().take_failures())
    }

    fn rejection_error(&self, op: Op, code: i32) -> RunError {
        let action = match op.kind {
            OpKind::CreateRoot => "create the parent of the keys".into(),
            OpKind::VerifyRead => format!("read key {}", op.key),
            _ => format!("write key {}", op.key),
        };
        let code = code_name(self.plan.protocol(), code);
        RunError::Prepare(format!("cannot {action}: the server responded with {code}"))
    }

    fn last_error(&self) -> String {
        self.engine.last_error().unwrap_or("no response".into())
    }

    fn measure(&mut self, shared: &SharedState) -> Result<(), RunError> {
        let plan = self.plan;
        let clients = plan.clients();
        let warmup_start = shared.warmup_start();
        let window = plan.schedule().window(warmup_start);

        let mut rng = thread_rng(plan, self.thread);
        let pacing_rng = rng.fork();
        let generator = self.generator(rng);

        self.engine.set_depth(Some(clients.depth()));
        self.engine.set_busy_poll(clients.busy_poll_ns());
        start_recording(plan, shared, self.engine.recorder());

        self.clock.sleep_until(warmup_start);
        if plan.schedule().is_open_loop() {
            let mut source = self.open_loop(generator, pacing_rng, warmup_start);
            let issue_until = window.end + UNSENT_GRACE_PERIOD.min(clients.timeout_ns());
            self.run_source(&mut source, issue_until, window.end)?;
        } else {
            let mut source = ClosedLoop { generator, until: window.end };
            self.run_source(&mut source, window.end, window.end)?;
        }

        self.engine.recorder().end();
        if let Some(error) = self.engine.last_error() {
            shared.incidents().on_connection_error(error);
        }
        self.finish_history(shared);
        Ok(())
    }

    fn generator(&self, rng: Rng) -> OpGenerator {
        let plan = self.plan;
        let shard = self.thread as u64;
        let shard_count = plan.clients().total_threads() as u64;
        let picker = plan.keys().picker(shard, shard_count);

        let generator = OpGenerator::new(
            rng,
            picker,
            plan.ops().read_percent(),
            StampGenerator::new(self.thread),
        );
        generator.with_writes(
            plan.ops().write_kind(),
            shard,
            shard_count,
            plan.clients().count() as u64,
        )
    }

    fn open_loop(&self, generator: OpGenerator, pacing_rng: Rng, warmup_start: u64) -> OpenLoop {
        let share = 1.0 / self.plan.clients().total_threads() as f64;
        let turn = (self.thread as f64 + 0.5) * share;
        let arrivals =
            Arrivals::of_share(self.plan.schedule(), warmup_start, share, turn, pacing_rng);
        OpenLoop { generator, arrivals }
    }

    /// Reads all keys back to expose lost writes, and closes the history. A failure only adds a
    /// note to the result, because the measurements remain valid even if the history is incomplete.
    fn finish_history(&mut self, shared: &SharedState) {
        if self.spec.records_history
            && let Err(error) = self.run_on_own_keys(OpKind::VerifyRead, || 0)
        {
            shared.add_note(format!("the keys could not be read back: {error}"));
        }
        if let Err(error) = self.engine.recorder().finish_history() {
            shared.add_note(format!("the history is incomplete: {error}"));
        }
    }

    fn run_source<S: Source>(
        &mut self,
        source: &mut S,
        issue_until: u64,
        window_end: u64,
    ) -> Result<(), RunError> {
        let give_up_at = window_end + self.plan.clients().timeout_ns();
        self.engine.run(source, issue_until, give_up_at).map_err(RunError::epoll)?;
        self.engine.abandon();

        while let NextOp::Op(op, intended_at) = source.next(u64::MAX) {
            self.engine.recorder().on_unsent(&op, intended_at, self.clock.now());
        }
        Ok(())
    }
}
