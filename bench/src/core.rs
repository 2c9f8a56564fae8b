//! `bench core`: sends commands through the stages `order`, `wal_writer`, `peer` and `apply`, by
//! default on three nodes. A load generator replaces the `edge` stage, so the result excludes the
//! cost of doors and clients.

use std::net::TcpListener;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use quorate_api::register::{self, Registers};
use quorate_base::ports::{DiskEvent, Listener, NetEvent, Turn};
use quorate_base::{
    BootCount, ClusterId, Incarnation, Member, MemberId, Membership, Nanos, NodeId, Origin, Role,
};
use quorate_pipeline::edge::EdgeChannels;
use quorate_pipeline::message::{EdgeIn, EdgeOut, Proposals};
use quorate_pipeline::node::{CoreStages, Tuning};
use quorate_pipeline::stage_group::{Ports, StageGroup};
use quorate_runtime::{self as runtime, DataDir, FileDisk, LoopSetup, LoopWaker, Runtime};
use quorate_tables::Envelope;
use quorate_wal::{ExpectedOwner, Params, format, open};

use crate::cpu_time;

#[derive(clap::Args)]
pub struct Args {
    /// Directory for the nodes' logs. It is created at the start and removed at the end.
    #[arg(long, default_value = "core-bench-data")]
    data: PathBuf,
    #[arg(long, default_value_t = 3)]
    nodes: u8,
    /// Total number of outstanding commands across all nodes.
    #[arg(long, default_value_t = 1024)]
    outstanding: u64,
    /// Payload size of a command in bytes.
    #[arg(long, default_value_t = 128)]
    bytes: usize,
    #[arg(long, default_value_t = 5)]
    secs: u64,
    /// Maximum number of uncommitted batches.
    #[arg(long, default_value_t = 4)]
    in_flight: u64,
}

struct BenchNode {
    core: CoreStages,
    channels: EdgeChannels,
    origin: Origin,
    sent_count: u64,
    completed_count: Arc<AtomicU64>,
    stop_flag: Arc<AtomicBool>,
    outstanding_max: u64,
    payload: Vec<u8>,
    is_finished: bool,
}

impl BenchNode {
    fn generate_load(&mut self) {
        while let Some(message) = self.channels.from_apply.try_recv() {
            if let EdgeOut::Outcomes(outcomes) = message {
                self.completed_count.fetch_add(outcomes.items.len() as u64, Ordering::Relaxed);
            }
        }
        while self.channels.from_order.try_recv().is_some() {}

        let free_slots =
            self.outstanding_max - (self.sent_count - self.completed_count.load(Ordering::Relaxed));
        if free_slots == 0 || self.channels.to_order.free_slots() == 0 {
            return;
        }

        let first_sequence = self.sent_count + 1;
        let mut commands = Vec::with_capacity(free_slots as usize * (self.payload.len() + 64));
        for _ in 0..free_slots {
            self.sent_count += 1;
            let envelope = Envelope {
                realm: Registers::ID,
                kind: register::WRITE,
                origin: self.origin,
                sequence: self.sent_count,
                ..Envelope::default()
            };
            envelope.write(&self.payload, &mut commands);
        }

        let proposals =
            Proposals { origin: self.origin, first_sequence, count: free_slots as u32, commands };
        self.channels.to_order.send(EdgeIn::Proposals(proposals));
    }
}

impl StageGroup for BenchNode {
    fn on_net<P: Ports>(&mut self, now: Nanos, event: NetEvent<'_>, ports: &mut P) {
        self.core.stages(None).on_net(now, event, ports);
    }

    fn on_disk<P: Ports>(&mut self, now: Nanos, event: DiskEvent, ports: &mut P) {
        self.core.stages(None).on_disk(now, event, ports);
    }

    fn turn<P: Ports>(&mut self, now: Nanos, ports: &mut P) -> Turn {
        self.generate_load();
        let turn = self.core.stages(None).run_round(now, ports);
        self.generate_load();
        self.is_finished =
            self.stop_flag.load(Ordering::Relaxed) || self.core.order.halt_reason().is_some();
        Turn { deadline: turn.deadline.min(now.plus(Nanos::from_millis(50))), ..turn }
    }

    fn on_wake(&mut self) {}

    fn is_quiet(&mut self) -> bool {
        false
    }

    fn is_blocked_on_send(&self) -> bool {
        true
    }

    fn on_stop(&mut self, _now: Nanos) {
        self.is_finished = true;
    }

    fn is_done(&self) -> bool {
        self.is_finished
    }
}

pub fn run(args: Args) -> Result<()> {
    let listeners: Vec<TcpListener> =
        (0..args.nodes).map(|_| TcpListener::bind("127.0.0.1:0")).collect::<Result<_, _>>()?;
    let mut members = Vec::new();
    for (id, listener) in (1u8..).zip(&listeners) {
        members.push(Member::new(
            NodeId(id),
            Incarnation(id.into()),
            Role::Voter,
            listener.local_addr()?.to_string(),
        ));
    }
    let membership = Membership::new(members);

    let shared = Arc::new(Shared {
        completed_counts: listeners.iter().map(|_| Arc::default()).collect(),
        stop_flag: Arc::default(),
        membership,
        args,
    });
    let mut threads = Vec::new();
    for (id, listener) in (1u8..).zip(listeners) {
        let shared = shared.clone();
        threads.push(std::thread::spawn(move || {
            run_node(NodeId(id), listener, &shared).core.order.status(runtime::now())
        }));
    }

    let Shared { args, stop_flag, .. } = &*shared;
    let (commands_per_s, cpu_per_command) = shared.measure();
    stop_flag.store(true, Ordering::Relaxed);

    let mut batch_count = 0;
    for thread in threads {
        let status = thread.join().expect("node thread");
        batch_count = batch_count.max(status.commit.0);
        if let Some(error) = status.halt_reason {
            bail!("a node halted: {error}");
        }
    }

    let cpu_us = cpu_per_command.as_secs_f64() * 1e6;
    let batch_size = shared.total_completed() as f64 / batch_count as f64;
    println!("{commands_per_s:.0} commands/s, {cpu_us:.2} us CPU each over all nodes");
    println!("{batch_count} batches in all, {batch_size:.0} commands each");
    std::fs::remove_dir_all(&args.data)
        .with_context(|| format!("cannot remove {}", args.data.display()))
}

/// What the main thread shares with the nodes.
struct Shared {
    args: Args,
    membership: Membership,
    /// The number of commands that each node has completed.
    completed_counts: Vec<Arc<AtomicU64>>,
    stop_flag: Arc<AtomicBool>,
}

impl Shared {
    fn total_completed(&self) -> u64 {
        self.completed_counts.iter().map(|count| count.load(Ordering::Relaxed)).sum()
    }

    /// Waits until the cluster has served for a second. Then returns the commands per second, and
    /// the CPU time of each.
    fn measure(&self) -> (f64, Duration) {
        let start = Instant::now();
        while self.total_completed() == 0 && start.elapsed() < Duration::from_secs(10) {
            std::thread::sleep(Duration::from_millis(10));
        }
        std::thread::sleep(Duration::from_secs(1));

        let ops_before = self.total_completed();
        let cpu_before = cpu_time::process();
        let start = Instant::now();
        std::thread::sleep(Duration::from_secs(self.args.secs));

        let ops = (self.total_completed() - ops_before) as f64;
        let cpu = cpu_time::process() - cpu_before;
        (ops / start.elapsed().as_secs_f64(), cpu.div_f64(ops.max(1.0)))
    }
}

/// Formats a node's log and runs the node until the stop flag is set.
fn run_node(id: NodeId, listener: TcpListener, shared: &Shared) -> BenchNode {
    let args = &shared.args;
    let path = args.data.join(format!("node-{id}"));
    let dir = Arc::new(DataDir::open(&path).expect("data directory"));
    let mut disk = FileDisk::new(dir.clone());

    let params = Params::default();
    let member = MemberId { id, incarnation: Incarnation(id.0.into()) };
    let membership = shared.membership.clone();
    format(&mut disk, ClusterId(1), member, membership, BootCount(0), &params).expect("format");
    let wal = open(&mut disk, &params, ExpectedOwner::default(), 0).expect("open");
    let origin = Origin::new(id, 0, wal.hard_state.boot);

    let mut tuning = Tuning { seed: u64::from(id.0), ..Tuning::default() };
    tuning.order.in_flight_max = args.in_flight;
    let (core, mut edge_channels, _admin) = CoreStages::new(
        runtime::now(),
        wal,
        &mut disk,
        &tuning,
        &quorate_all_protocols::realms(),
        1,
    )
    .expect("the stages start");

    let mut payload = register::encode_write(7, 7);
    payload.resize(args.bytes, 0);
    let node = BenchNode {
        core,
        channels: edge_channels.remove(0),
        origin,
        sent_count: 0,
        completed_count: shared.completed_counts[usize::from(id.0) - 1].clone(),
        stop_flag: shared.stop_flag.clone(),
        outstanding_max: args.outstanding / u64::from(args.nodes),
        payload,
        is_finished: false,
    };

    let setup = LoopSetup {
        listeners: vec![(Listener::PEERS, listener)],
        dir: Some(dir),
        ..LoopSetup::new(LoopWaker::new().expect("an eventfd"))
    };
    runtime::run(Runtime::IoUring, setup, node).expect("loop")
}
