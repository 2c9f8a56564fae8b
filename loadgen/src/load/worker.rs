//! A load thread. It connects, preloads its share of the keys, and runs its engine through the warm-up and the measurement
//! window.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use quorate_base::Rng;

use crate::check::history::HistoryWriter;
use crate::clock::{Clock, SECOND};
use crate::cluster::detect;
use crate::load::engine::{Engine, EngineSettings};
use crate::load::error::RunError;
use crate::load::record::{GapTracker, code_name};
use crate::load::recorder::{Recorder, Tick};
use crate::load::shared::Shared;
use crate::load::source::{ClosedLoop, NextOp, OpGenerator, OpList, OpenLoop, Source, StampGenerator};
use crate::plan::Plan;
use crate::plan::keys::KeyPicker;
use crate::wire::{Driver, Op, OpKind, RequestSpec, Verdict};
use std::path::PathBuf;
use std::sync::mpsc::Sender;

const CONNECT_TIMEOUT: u64 = 5 * SECOND;
/// How long after the measurement window an operation may still be sent, if it was due earlier but no request slot was free.
const UNSENT_GRACE: u64 = SECOND;
/// The maximum number of attempts to preload a key.
const PREPARE_ATTEMPTS: usize = 5;

/// The number of set-up steps: connect, create the parent nodes, and create the keys. All threads finish a step before the next
/// begins.
pub const SETUP_STEPS: usize = 3;

pub struct Worker<'a, D> {
    pub plan: &'a Plan,
    pub spec: Arc<RequestSpec>,
    pub clock: Clock,
    /// The index among the threads of all processes.
    pub thread: usize,
    pub shared: &'a Shared,
    pub engine: Option<Engine<D>>,
}

impl<D: Driver> Worker<'_, D> {
    pub fn run(mut self, recorder: Recorder, setup_result: Result<(), RunError>) {
        let connected = setup_result.and_then(|()| self.connect(recorder));
        if !self.shared.finish_step(connected) {
            return;
        }
        let roots = self.prepare_roots();
        if !self.shared.finish_step(roots) {
            return;
        }
        let keys = self.prepare_keys();
        if !self.shared.finish_step(keys) {
            return;
        }
        // Waits until the main thread has chosen the start time.
        if !self.shared.finish_step(Ok(())) {
            return;
        }
        let result = self.measure();
        if let Err(error) = result {
            self.shared.error.lock().expect("not poisoned").get_or_insert(error);
        }
    }

    fn engine(&mut self) -> &mut Engine<D> {
        self.engine.as_mut().expect("`connect` has created the engine")
    }

    fn connect(&mut self, recorder: Recorder) -> Result<(), RunError> {
        let (plan, thread) = (self.plan, self.thread);
        let first_conn = |index: usize| plan.conns * index / plan.total_threads();
        let settings = EngineSettings {
            servers: plan.servers.clone(),
            tls: plan.access.tls.clone(),
            conns: first_conn(thread + 1) - first_conn(thread),
            first_conn: first_conn(thread),
            depth: plan.depth,
            timeout: plan.timeout(),
            stop: self.shared.stop.clone(),
        };
        let mut engine = Engine::new(self.clock, settings, &self.spec, recorder)
            .map_err(|error| RunError::Local(format!("epoll: {error}")))?;
        engine.connect(CONNECT_TIMEOUT).map_err(|error| {
            let tls = plan.access.tls.is_some();
            RunError::Connect(detect::explain(error.to_string(), error.server, plan.target, tls))
        })?;
        self.engine = Some(engine);
        Ok(())
    }

    fn prepare_roots(&mut self) -> Result<(), RunError> {
        if !self.plan.preload || self.thread > 0 {
            return Ok(());
        }
        for key in 0..D::root_count(&self.spec) {
            self.run_ops(vec![Op { kind: OpKind::CreateRoot, key, stamp: 0 }])?;
        }
        Ok(())
    }

    /// Creates this thread's share of the keys. If a history is recorded, each key is also overwritten, so that every value read
    /// has a write in the history.
    fn prepare_keys(&mut self) -> Result<(), RunError> {
        if !self.plan.preload || self.plan.is_insert_only() {
            return Ok(());
        }
        let own_keys = (self.thread as u64..self.plan.keys).step_by(self.plan.total_threads());
        self.run_ops(own_keys.clone().map(|key| Op { kind: OpKind::Create, key, stamp: 0 }).collect())?;
        if self.spec.records_history {
            let mut stamps = StampGenerator::new(self.thread + self.plan.total_threads());
            self.run_ops(own_keys.map(|key| Op { kind: OpKind::Write, key, stamp: stamps.next() }).collect())?;
        }
        Ok(())
    }

    fn run_ops(&mut self, mut ops: Vec<Op>) -> Result<(), RunError> {
        self.engine().set_depth(None);
        self.engine().recorder.failures = Some(Vec::new());
        let (clock, target) = (self.clock, self.plan.target);
        let timeout = self.plan.timeout() + SECOND;
        for _ in 0..PREPARE_ATTEMPTS {
            let engine = self.engine();
            let mut source = OpList(ops.drain(..).peekable());
            loop {
                let finished_before = engine.finished_ops();
                engine
                    .run(&mut source, u64::MAX, clock.now() + timeout)
                    .map_err(|error| RunError::Local(format!("epoll: {error}")))?;
                if source.0.peek().is_none() || engine.finished_ops() == finished_before {
                    break;
                }
            }
            if let Some(op) = source.0.next() {
                let error = engine.last_error().unwrap_or("no response".into());
                return Err(RunError::Prepare(format!("key {} could not be prepared; {error}", op.key)));
            }
            drop(source);
            engine.abandon();
            let failures = std::mem::take(engine.recorder.failures.as_mut().expect("set above"));
            let Some(first_failure) = failures.first() else {
                engine.recorder.failures = None;
                return Ok(());
            };
            if let Verdict::Failed(code) = first_failure.verdict {
                return Err(RunError::Prepare(format!(
                    "cannot {}: the server responded with {}",
                    match first_failure.op.kind {
                        OpKind::CreateRoot => "create the parent of the keys".into(),
                        OpKind::VerifyRead => format!("read key {}", first_failure.op.key),
                        _ => format!("write key {}", first_failure.op.key),
                    },
                    code_name(target, code)
                )));
            }
            ops = failures.iter().map(|failure| StampGenerator::restamp(failure.op)).collect();
        }
        let error = self.engine().last_error().unwrap_or("no response".into());
        Err(RunError::Prepare(format!("keys could not be created in {PREPARE_ATTEMPTS} attempts; last: {error}")))
    }

    fn measure(&mut self) -> Result<(), RunError> {
        let plan = self.plan;
        let origin = self.shared.origin.load(Ordering::SeqCst);
        let start = origin + plan.warmup * SECOND;
        let end = start + plan.secs * SECOND;
        let mut seeds = Rng::new(plan.seed);
        let mut rng = (0..=self.thread).map(|_| seeds.fork()).last().expect("at least one");
        let pacing_rng = rng.fork();
        let picker = KeyPicker::new(plan.dist, plan.keys, self.thread as u64, plan.total_threads() as u64);
        let in_flight = (plan.conns * plan.depth) as u64;
        let generator = OpGenerator::new(rng, picker, plan.reads, StampGenerator::new(self.thread)).with_writes(
            plan.writes,
            self.thread as u64,
            plan.total_threads() as u64,
            in_flight,
        );
        let engine = self.engine();
        engine.set_depth(Some(plan.depth));
        engine.recorder.begin(origin, (start, end));
        self.clock.sleep_until(origin);
        let result = if plan.is_open_loop() {
            let source = OpenLoop::new(generator, pacing_rng, plan.paces(origin), plan.poisson, origin);
            let mut source = source.with_tick(1_000 * u64::from(plan.tick_us));
            self.run_source(&mut source, end + UNSENT_GRACE.min(plan.timeout()), end)
        } else {
            self.run_source(&mut ClosedLoop { generator, until: end }, end, end)
        };
        result?;
        let records_history = self.spec.records_history;
        self.engine().recorder.end();
        if let Some(error) = self.engine().last_error() {
            *self.shared.last_error.lock().expect("not poisoned") = Some(error);
        }
        // Report these failures only as notes, because the measurements remain valid even if the history is incomplete.
        if records_history && let Err(error) = self.read_all() {
            self.shared.add_note(format!("the keys could not be read back: {}", error.into_message()));
        }
        if let Some(Err(error)) = self.engine().recorder.history_writer.take().map(HistoryWriter::finish) {
            self.shared.add_note(format!("the history is incomplete: {error}"));
        }
        Ok(())
    }

    fn run_source<S: Source>(&mut self, source: &mut S, issue_until: u64, end: u64) -> Result<(), RunError> {
        let (clock, timeout) = (self.clock, self.plan.timeout());
        let engine = self.engine();
        engine.run(source, issue_until, end + timeout).map_err(|error| RunError::Local(format!("epoll: {error}")))?;
        engine.abandon();
        while let NextOp::Op(op, intended_at) = source.next(u64::MAX) {
            engine.recorder.on_unsent(&op, intended_at, clock.now());
        }
        Ok(())
    }

    /// Reads back this thread's share of the keys after the run, to expose lost writes.
    fn read_all(&mut self) -> Result<(), RunError> {
        let own_keys = (self.thread as u64..self.plan.keys).step_by(self.plan.total_threads());
        self.run_ops(own_keys.map(|key| Op { kind: OpKind::VerifyRead, key, stamp: 0 }).collect())
    }
}

/// Runs one load thread to completion. `thread` is its index among the threads of all processes.
pub fn run_worker<D: Driver>(
    plan: &Plan,
    history: Option<&PathBuf>,
    clock: Clock,
    thread: usize,
    gap_tracker: Arc<GapTracker>,
    tick_tx: Sender<Tick>,
    shared: &Shared,
) {
    let history_writer = history.map(|path| path.with_extension(format!("part{thread}"))).map(|path| {
        HistoryWriter::create(&path, plan.read_mode)
            .map_err(|error| RunError::Local(format!("{}: {error}", path.display())))
    });
    let (history_writer, setup_result) = match history_writer.transpose() {
        Ok(history_writer) => (history_writer, Ok(())),
        Err(error) => (None, Err(error)),
    };
    let recorder = Recorder::new(plan.is_open_loop(), tick_tx, gap_tracker, history_writer);
    let spec = plan.request_spec(history.is_some());
    Worker::<D> { plan, spec, clock, thread, shared, engine: None }.run(recorder, setup_result);
}
