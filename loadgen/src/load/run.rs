//! One run: connect, prepare the keys, warm up, measure, wait for late answers.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Barrier, Mutex, OnceLock};
use std::thread;

use serde::{Deserialize, Serialize};
use signal_hook::consts::{SIGINT, SIGTERM};

use crate::check::history::Scribe;
use crate::clock::{Clock, MILLI, SECOND};
use crate::cluster::leader::leader;
use crate::cluster::procfs::{self, Machine, Usage};
use crate::load::audience::{Audience, Told};
use crate::load::book::{Book, Tick};
use crate::load::ceiling::Ceiling;
use crate::load::fault;
use crate::load::fold::{Fold, Second};
use crate::load::packed::Packed;
use crate::load::part::Crew;
use crate::load::probe;
use crate::load::record::{Gap, Tally};
use crate::load::worker::{STEPS, Worker};
use crate::plan::Plan;
use crate::wire::Driver;
use crate::wire::consul::Consul;
use crate::wire::dns::Dns;
use crate::wire::etcd::Etcd;
use crate::wire::native::Native;
use crate::wire::zk::Zk;
use crate::words::{Exit, Failure, Protocol, Spread};

#[derive(Debug, Serialize, Deserialize)]
pub enum Trouble {
    Connect(String),
    Prepare(String),
    /// A failure on this machine, for example of a file or of epoll.
    Local(String),
}

impl Trouble {
    pub fn why(self) -> String {
        match self {
            Trouble::Connect(why) | Trouble::Prepare(why) | Trouble::Local(why) => why,
        }
    }
}

impl From<Trouble> for Failure {
    fn from(trouble: Trouble) -> Failure {
        match trouble {
            Trouble::Connect(why) | Trouble::Prepare(why) => Failure::new(Exit::CannotConnect, why),
            Trouble::Local(why) => Failure::new(Exit::Partial, why),
        }
    }
}

/// Set by SIGINT or SIGTERM: the run ends early, and what it has measured is kept. A second signal ends it at once.
pub fn stop_flag() -> Arc<AtomicBool> {
    static FLAG: OnceLock<Arc<AtomicBool>> = OnceLock::new();
    let make = || {
        let flag = Arc::new(AtomicBool::new(false));
        for signal in [SIGINT, SIGTERM] {
            // If signals cannot be caught, they end the program as usual.
            let _ = signal_hook::flag::register_conditional_shutdown(signal, 130, flag.clone());
            let _ = signal_hook::flag::register(signal, flag.clone());
        }
        flag
    };
    FLAG.get_or_init(make).clone()
}

/// Sleeps until then, or until the run is stopped.
fn sleep(clock: Clock, until: u64, stopped: &impl Fn() -> bool) {
    while clock.now() < until && !stopped() {
        clock.sleep_until(until.min(clock.now() + 50 * MILLI));
    }
}

#[derive(Debug)]
pub struct Measured {
    /// Length of the window.
    pub secs: f64,
    pub total: Tally,
    /// One for each phase of the plan.
    pub phases: Vec<Tally>,
    pub series: Vec<Second>,
    /// Each second's histograms. The last entry holds the operations that ended after the window.
    pub packed: Vec<(u64, Packed)>,
    /// `None` without writes.
    pub max_gap: Option<u64>,
    /// When the longest gap began, from the beginning of the window.
    pub gap_at: u64,
    /// All long intervals without an acknowledged write. Recorded only if a fault is injected.
    pub without_writes: Vec<(u64, u64)>,
    /// Per pid, before and after.
    pub servers: Vec<(u32, Usage, Usage)>,
    /// Each second, the sum of all servers.
    pub server_series: Vec<Usage>,
    pub client_cpu_us: u64,
    /// The use of the servers' disk and the loopback interface, by all processes of the machine.
    pub machine: Machine,
    /// The same for each second.
    pub machine_series: Vec<Machine>,
    /// The fault that was injected, or why that failed.
    pub fault: Option<Result<fault::Done, String>>,
    /// The events that the watchers received meanwhile.
    pub told: Option<Told>,
    pub ceiling: Option<Ceiling>,
    /// Parts of the history, one for each thread.
    pub history: Vec<PathBuf>,
    /// The last failure of a connection.
    pub last_trouble: Option<String>,
    /// Why the result is incomplete.
    pub notes: Vec<String>,
}

/// State that the threads of a run share.
pub struct Shared {
    barrier: Barrier,
    failed: AtomicBool,
    pub trouble: Mutex<Option<Trouble>>,
    /// When the warm-up begins.
    pub origin: AtomicU64,
    pub stop: Arc<AtomicBool>,
    pub last_trouble: Mutex<Option<String>>,
    pub notes: Mutex<Vec<String>>,
}

impl Shared {
    pub fn new(members: usize) -> Shared {
        Shared {
            barrier: Barrier::new(members),
            failed: AtomicBool::new(false),
            trouble: Mutex::new(None),
            origin: AtomicU64::new(0),
            stop: stop_flag(),
            last_trouble: Mutex::new(None),
            notes: Mutex::new(Vec::new()),
        }
    }

    /// Waits until all members have finished a step. `false`: a member has failed, and all give up.
    pub fn meet(&self, step: Result<(), Trouble>) -> bool {
        self.meet_and(step, |_| Ok(()))
    }

    /// Like `meet`, for the one member that also talks to the parent process: `last_word` runs when all have arrived, and
    /// may still fail the step.
    pub fn meet_and(
        &self,
        step: Result<(), Trouble>,
        last_word: impl FnOnce(bool) -> Result<(), Trouble>,
    ) -> bool {
        self.fail_if(step);
        self.barrier.wait();
        self.fail_if(last_word(!self.failed.load(Ordering::SeqCst)));
        self.barrier.wait();
        let go = !self.failed.load(Ordering::SeqCst);
        self.barrier.wait(); // No member may fail the next step before all have read the flag.
        go
    }

    fn fail_if(&self, step: Result<(), Trouble>) {
        if let Err(trouble) = step {
            self.trouble.lock().expect("no thread panics with it").get_or_insert(trouble);
            self.failed.store(true, Ordering::SeqCst);
        }
    }

    pub fn note(&self, note: String) {
        self.notes.lock().expect("no thread panics with it").push(note);
    }
}

/// Receives each second of a run, to show its progress.
pub trait Watch {
    fn on_second(&mut self, plan: &Plan, done: u64, tally: &Tally);
}

/// If clients shall use the leader alone, or only followers, finds the leader and keeps those servers.
pub fn choose_servers(mut plan: Plan) -> Result<Plan, String> {
    if plan.spread != Spread::All && plan.servers.len() > 1 {
        plan.nodes = plan.all_nodes();
        let leader = leader(plan.target, &plan.nodes, &plan.access)?.address;
        plan.servers.retain(|&address| (address == leader) == (plan.spread == Spread::Leader));
    }
    Ok(plan)
}

/// If `history` is given, each thread records its history in a file derived from that path.
pub fn run(plan: &Plan, history: Option<&PathBuf>, watch: &mut dyn Watch) -> Result<Measured, Trouble> {
    match plan.target {
        Protocol::Zk => run_with::<Zk>(plan, history, watch),
        Protocol::Native => run_with::<Native>(plan, history, watch),
        Protocol::Etcd => run_with::<Etcd>(plan, history, watch),
        Protocol::Consul => run_with::<Consul>(plan, history, watch),
        Protocol::Dns => {
            if plan.preload {
                probe::register_instances(plan)?;
            }
            run_with::<Dns>(&Plan { preload: false, ..plan.clone() }, history, watch)
        }
    }
}

fn run_with<D: Driver>(
    plan: &Plan,
    history: Option<&PathBuf>,
    watch: &mut dyn Watch,
) -> Result<Measured, Trouble> {
    let clock = Clock::start();
    let gap = Arc::new(if plan.fault.is_some() { Gap::keeping() } else { Gap::default() });
    let (send, ticks) = channel();
    let parts: Vec<PathBuf> = (0..plan.parts())
        .filter_map(|thread| history.map(|path| path.with_extension(format!("part{thread}"))))
        .collect();
    let crew = match plan.procs {
        1 => None,
        _ => Some(Crew::hire(plan, history, clock).map_err(Trouble::Local)?),
    };
    let shared = Shared::new(1 + if crew.is_some() { plan.procs } else { plan.threads });
    thread::scope(|scope| {
        match &crew {
            Some(crew) => crew.lead(scope, &shared, &send),
            None => {
                for thread in 0..plan.threads {
                    let (gap, send, shared) = (gap.clone(), send.clone(), &shared);
                    scope.spawn(move || labour::<D>(plan, history, clock, thread, gap, send, shared));
                }
            }
        }
        drop(send);
        let measured = conduct(plan, clock, &shared, &gap, &ticks, crew.as_ref(), watch);
        if let (None, Some(crew)) = (&measured, &crew) {
            crew.dismiss();
        }
        measured.map(|measured| Measured { history: parts.clone(), ..measured })
    })
    .ok_or_else(|| {
        let trouble = shared.trouble.lock().expect("no thread panics with it").take();
        trouble.unwrap_or_else(|| Trouble::Local("a thread ended early".into()))
    })
}

/// One thread of load, from the first connection to the last answer. `thread` counts over all processes.
pub fn labour<D: Driver>(
    plan: &Plan,
    history: Option<&PathBuf>,
    clock: Clock,
    thread: usize,
    gap: Arc<Gap>,
    send: Sender<Tick>,
    shared: &Shared,
) {
    let scribe = history.map(|path| path.with_extension(format!("part{thread}"))).map(|path| {
        Scribe::create(&path, plan.read_mode)
            .map_err(|error| Trouble::Local(format!("{}: {error}", path.display())))
    });
    let (scribe, made) = match scribe.transpose() {
        Ok(scribe) => (scribe, Ok(())),
        Err(trouble) => (None, Err(trouble)),
    };
    let book = Book::new(plan.is_open(), send, gap, scribe);
    let shape = plan.shape(history.is_some());
    Worker::<D> { plan, shape, clock, thread, shared, engine: None }.work(book, made);
}

/// The main thread's part. `None`: a thread failed, its trouble is in `shared`.
fn conduct(
    plan: &Plan,
    clock: Clock,
    shared: &Shared,
    gap: &Gap,
    ticks: &Receiver<Tick>,
    crew: Option<&Crew>,
    watch: &mut dyn Watch,
) -> Option<Measured> {
    for _ in 0..STEPS {
        if !shared.meet(Ok(())) {
            return None;
        }
    }
    let audience = Audience::gather(plan, clock);
    let origin = clock.now() + 20 * MILLI;
    let (start, end) = (origin + plan.warmup * SECOND, origin + (plan.warmup + plan.secs) * SECOND);
    gap.on_write(start);
    shared.origin.store(origin, Ordering::SeqCst);
    let (audience, gathered) = match audience {
        Ok(audience) => (audience, Ok(())),
        Err(trouble) => (None, Err(trouble)),
    };
    if !shared.meet(gathered) {
        return None;
    }
    if let Some(audience) = &audience {
        audience.count_between(start, end);
    }

    let mut fold = Fold::new(plan, plan.parts(), origin);
    let stopped = || shared.stop.load(Ordering::Relaxed);
    for second in 1..=plan.warmup {
        sleep(clock, origin + second * SECOND, &stopped);
        fold.take(ticks, watch);
    }
    sleep(clock, start, &stopped);
    let before: Vec<Option<Usage>> = plan.pids.iter().map(|&pid| procfs::usage(pid)).collect();
    let client_cpu = || procfs::own_cpu_us() + crew.map_or(0, Crew::cpu_us);
    let client_before = client_cpu();
    let machine_before = Machine::now(plan.disk.as_deref());
    let fault = plan.fault.clone().map(|fault| {
        let plan = plan.clone();
        thread::spawn(move || {
            clock.sleep_until(start + (fault.at * 1e9) as u64);
            fault::act(&fault, &plan, (clock.now() - start) as f64 / 1e9)
        })
    });
    let (mut server_series, mut machine_series, mut machine_last) = (Vec::new(), Vec::new(), machine_before);
    let mut last = before.clone();
    for second in 1..=plan.secs {
        sleep(clock, start + second * SECOND, &stopped);
        for (seen, &pid) in last.iter_mut().zip(&plan.pids) {
            // A server that has died keeps its last figures.
            *seen = procfs::usage(pid).or(*seen);
        }
        server_series.push(sum(&last));
        let machine_now = Machine::now(plan.disk.as_deref());
        machine_series.push(machine_now.since(&machine_last));
        machine_last = machine_now;
        if stopped() {
            break;
        }
        if second < plan.secs {
            fold.take(ticks, watch);
        }
    }
    let client_cpu_us = client_cpu() - client_before;
    let machine = Machine::now(plan.disk.as_deref()).since(&machine_before);
    let now = clock.now();
    if stopped() && now < end {
        if now < start + MILLI {
            let nothing = Trouble::Local("it was ended before anything was measured".into());
            shared.trouble.lock().expect("no thread panics with it").get_or_insert(nothing);
            return None;
        }
        if let Some(audience) = &audience {
            audience.count_between(start, now);
        }
        shared.note(format!("it was ended after {:.1} of {} s", (now - start) as f64 / 1e9, plan.secs));
        if let Some(crew) = crew {
            crew.interrupt();
        }
    }
    let end = end.min(now);
    gap.on_write(end);
    // The channel closes when all threads have waited for late answers.
    while let Ok(tick) = ticks.recv() {
        fold.add(tick, watch);
    }
    fold.finish(watch);
    let (longest, since) = crew.map_or((gap.longest(), gap.since()), Crew::longest_gap);
    let told = audience.map(Audience::leave);
    if let Some(why) = told.as_ref().and_then(|told| told.lost.as_ref()) {
        shared.note(format!("a watcher was lost: {why}"));
    }
    let notes = std::mem::take(&mut *shared.notes.lock().expect("no thread panics with it"));
    let servers = plan.pids.iter().zip(before).zip(last);
    Some(Measured {
        secs: (end - start) as f64 / 1e9,
        total: fold.total,
        phases: fold.phases,
        series: fold.series,
        packed: fold.packed,
        max_gap: (plan.reads < 100.0).then_some(longest),
        gap_at: since.saturating_sub(start),
        without_writes: crew.map_or_else(|| gap.kept(), Crew::gaps),
        servers: servers.filter_map(|((&pid, before), after)| Some((pid, before?, after?))).collect(),
        server_series,
        client_cpu_us,
        machine,
        machine_series,
        fault: fault.map(|thread| thread.join().unwrap_or_else(|_| Err("the fault's thread died".into()))),
        told,
        ceiling: None,
        history: Vec::new(),
        last_trouble: shared.last_trouble.lock().expect("no thread panics with it").take(),
        notes,
    })
}

fn sum(all: &[Option<Usage>]) -> Usage {
    all.iter().flatten().fold(Usage::default(), |sum, one| Usage {
        cpu_us: sum.cpu_us + one.cpu_us,
        rss_kb: sum.rss_kb + one.rss_kb,
        disk_write_bytes: sum.disk_write_bytes + one.disk_write_bytes,
        context_switches: sum.context_switches + one.context_switches,
    })
}
