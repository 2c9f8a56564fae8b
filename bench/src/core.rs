//! *core*: sends commands through order, store, peer and apply on three nodes. A generator replaces the edge stage, so the cost
//! of doors and clients is not included.

use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use quorate_base::ports::{DiskEvent, Listener, NetEvent, Turn};
use quorate_base::{
    BootCount, ClusterId, Incarnation, Member, MemberId, Membership, Nanos, NodeId, Origin, Role,
};
use quorate_drive::config::Runtime;
use quorate_drive::{self as drive, Dir, Doorbell, Files, Setup};
use quorate_journal::{Expect, Params, format, open};
use quorate_pipeline::edge::Lanes;
use quorate_pipeline::node::{Core, Tuning};
use quorate_pipeline::parcel::{EdgeIn, EdgeOut, Intake};
use quorate_pipeline::station::{Ports, Station};
use quorate_realms::register;
use quorate_state::{Envelope, RealmId};

#[derive(clap::Args)]
pub struct Args {
    /// Folder for the nodes' logs; created, and removed at the end.
    #[arg(long, default_value = "core-bench-data")]
    data: PathBuf,
    #[arg(long, default_value_t = 3)]
    nodes: u8,
    /// Outstanding commands, over all nodes.
    #[arg(long, default_value_t = 1024)]
    outstanding: u64,
    /// Payload bytes of a command.
    #[arg(long, default_value_t = 128)]
    bytes: usize,
    #[arg(long, default_value_t = 5)]
    secs: u64,
    /// Batches that may be undecided at the same time.
    #[arg(long, default_value_t = 4)]
    in_flight: u64,
}

struct Bench {
    core: Core,
    lanes: Lanes,
    origin: Origin,
    sent: u64,
    done: Arc<AtomicU64>,
    stop: Arc<AtomicU64>,
    outstanding: u64,
    payload: Vec<u8>,
    finished: bool,
}

impl Bench {
    fn generate(&mut self) {
        while let Some(news) = self.lanes.from_apply.take() {
            if let EdgeOut::Outcomes(outcomes) = news {
                self.done.fetch_add(outcomes.items.len() as u64, Ordering::Relaxed);
            }
        }
        while self.lanes.from_order.take().is_some() {}
        let missing = self.outstanding - (self.sent - self.done.load(Ordering::Relaxed));
        if missing == 0 || self.lanes.to_order.room() == 0 {
            return;
        }
        let first = self.sent + 1;
        let mut commands = Vec::with_capacity(missing as usize * (self.payload.len() + 64));
        for _ in 0..missing {
            self.sent += 1;
            let envelope = Envelope {
                realm: RealmId::Register as u8,
                kind: register::WRITE,
                origin: self.origin,
                sequence: self.sent,
                ..Envelope::default()
            };
            envelope.write(&self.payload, &mut commands);
        }
        let intake = Intake { origin: self.origin, first, count: missing as u32, commands };
        self.lanes.to_order.send(EdgeIn::Intake(intake));
    }
}

impl Station for Bench {
    fn on_net<P: Ports>(&mut self, now: Nanos, event: NetEvent<'_>, ports: &mut P) {
        self.core.stages(None).on_net(now, event, ports);
    }

    fn on_disk<P: Ports>(&mut self, now: Nanos, event: DiskEvent, ports: &mut P) {
        self.core.stages(None).on_disk(now, event, ports);
    }

    fn turn<P: Ports>(&mut self, now: Nanos, ports: &mut P) -> Turn {
        self.generate();
        let turn = self.core.stages(None).round(now, ports);
        self.generate();
        self.finished = self.stop.load(Ordering::Relaxed) != 0 || self.core.order.halted().is_some();
        Turn { deadline: turn.deadline.min(now.plus(Nanos::from_millis(50))), ..turn }
    }

    fn on_bell(&mut self) {}

    fn is_quiet(&mut self) -> bool {
        false
    }

    fn awaits_sent(&self) -> bool {
        true
    }

    fn on_stop(&mut self, _now: Nanos) {
        self.finished = true;
    }

    fn is_done(&self) -> bool {
        self.finished
    }
}

pub fn run(args: Args) -> Result<(), String> {
    let text = |e: &dyn std::fmt::Display| e.to_string();
    let listeners: Vec<TcpListener> = (0..args.nodes)
        .map(|_| TcpListener::bind("127.0.0.1:0"))
        .collect::<Result<_, _>>()
        .map_err(|e| text(&e))?;
    let addresses: Vec<SocketAddr> = listeners.iter().map(|l| l.local_addr().expect("bound")).collect();
    let members = addresses.iter().enumerate();
    let config = Membership::new(
        members
            .map(|(at, a)| {
                let id = at as u8 + 1;
                Member::new(NodeId(id), Incarnation(id.into()), Role::Voter, a.to_string())
            })
            .collect(),
    );
    let stop = Arc::new(AtomicU64::new(0));
    let mut counts = Vec::new();
    let mut threads = Vec::new();
    for (at, listener) in listeners.into_iter().enumerate() {
        let id = NodeId(at as u8 + 1);
        let done = Arc::new(AtomicU64::new(0));
        counts.push(done.clone());
        let (stop, config) = (stop.clone(), config.clone());
        let path = args.data.join(format!("node-{id}"));
        let (nodes, bytes, in_flight) = (u64::from(args.nodes), args.bytes, args.in_flight);
        let outstanding = args.outstanding / nodes;
        threads.push(std::thread::spawn(move || {
            let dir = Arc::new(Dir::open(&path).expect("data directory"));
            let mut files = Files::new(dir.clone());
            let params = Params::default();
            format(
                &mut files,
                ClusterId(1),
                MemberId { id, incarnation: Incarnation(id.0.into()) },
                config,
                BootCount(0),
                &params,
            )
            .expect("format");
            let opened = open(&mut files, &params, Expect::default(), 0).expect("open");
            let origin = Origin::new(id, 0, opened.marks.boot);
            let mut tuning = Tuning { seed: u64::from(id.0), ..Tuning::default() };
            tuning.order.in_flight = in_flight;
            let (core, mut ends, _admin) =
                Core::new(drive::now(), opened, &mut files, &tuning, 1).expect("wire");
            let bell = Doorbell::new().expect("doorbell");
            let setup =
                Setup { listeners: vec![(Listener::PEERS, listener)], dir: Some(dir), ..Setup::new(bell) };
            let mut payload = register::write(7, 7);
            payload.resize(bytes, 0);
            let lanes = ends.remove(0);
            let bench =
                Bench { core, lanes, origin, sent: 0, done, stop, outstanding, payload, finished: false };
            let bench = drive::run(Runtime::Ring, setup, bench).expect("loop");
            let status = bench.core.order.status(drive::now());
            (status, cpu_seconds())
        }));
    }
    let total = || counts.iter().map(|count| count.load(Ordering::Relaxed)).sum::<u64>();
    let began = Instant::now();
    while total() == 0 && began.elapsed() < Duration::from_secs(10) {
        std::thread::sleep(Duration::from_millis(10));
    }
    std::thread::sleep(Duration::from_secs(1));
    let (before, cpu, at) = (total(), process_cpu(), Instant::now());
    std::thread::sleep(Duration::from_secs(args.secs));
    let (ops, cpu, secs) = (total() - before, process_cpu() - cpu, at.elapsed().as_secs_f64());
    stop.store(1, Ordering::Relaxed);
    let mut batches = 0;
    for thread in threads {
        let (status, _) = thread.join().expect("node thread");
        batches = batches.max(status.commit.0);
        if let Some(why) = status.halted {
            return Err(why);
        }
    }
    println!("{:.0} commands/s, {:.2} us CPU each over all nodes", ops as f64 / secs, cpu * 1e6 / ops as f64);
    println!("{batches} batches in all, {:.0} commands each", total() as f64 / batches as f64);
    std::fs::remove_dir_all(&args.data).map_err(|e| text(&e))
}

fn cpu_seconds() -> f64 {
    clock(libc::CLOCK_THREAD_CPUTIME_ID)
}

fn process_cpu() -> f64 {
    clock(libc::CLOCK_PROCESS_CPUTIME_ID)
}

fn clock(id: libc::clockid_t) -> f64 {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` is a timespec that outlives the call.
    unsafe { libc::clock_gettime(id, &mut time) };
    time.tv_sec as f64 + time.tv_nsec as f64 * 1e-9
}
