//! Simulates a live move under faults. A second simulated cluster acts as the source etcd, through
//! its etcd door.

mod clients;
mod movers;
mod operator;
mod oracle;
mod requests;
mod restore;

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use clients::Client;
use movers::Movers;
use oracle::Oracle;
use quorate_base::{ClusterId, Nanos, Rng};
use quorate_etcd::mover::{MoveCommand, Overrides};
use quorate_kv::Kv;
use quorate_kv::move_state::{MoveState, Phase};

use crate::cluster::simulated::SimCluster;
use crate::cluster::{Cluster, INITIAL_NODES, Settings, common_digest};
use crate::on_new_thread;

/// Indexes into `World::clusters`.
const SOURCE: usize = 0;
const TARGET: usize = 1;
const TARGET_ID: u128 = 2;

/// How long faults are injected. After that, the move must reach each goal within `TIMEOUT`.
const FAULT_DURATION: Nanos = Nanos(30_000_000_000);
const TIMEOUT: Nanos = Nanos(40_000_000_000);
const SWITCH: MoveCommand =
    MoveCommand::Switch { overrides: Overrides::IGNORE_CLIENTS, pause_max: MoveCommand::PAUSE_MAX };

#[derive(clap::Args)]
pub struct Args {
    /// The first seed.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// The number of worlds.
    #[arg(long, default_value_t = 1)]
    seeds: u64,
    /// Print commands, faults and phases.
    #[arg(long)]
    trace: bool,
    /// Simulate an operator who makes mistakes, instead of crashes and network faults.
    #[arg(long)]
    mistakes: bool,
}

/// The number of times that each kind of event has occurred, by its label in the final report.
type Stats = BTreeMap<String, u64>;

pub fn run(args: &Args) -> Result<()> {
    let mut stats = Stats::new();
    for seed in args.seed..args.seed + args.seeds {
        let result = on_new_thread(|| {
            let world = World::new(seed, args.trace, &mut stats)?;
            if args.mistakes { operator::run(world) } else { world.run() }
        });
        result.map_err(|error| {
            anyhow!("{error:#}\n  to repeat the run, pass --seed {seed} --trace")
        })?;
    }
    stats.iter().for_each(|(label, count)| println!("{count:>9} {label}"));
    ensure!(
        args.seeds < 10 || stats.keys().any(|label| label.ends_with("Leading")),
        "no world has switched"
    );
    println!("no violation in {} worlds", args.seeds);
    Ok(())
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    /// A node of the cluster `side` is killed, and restarts when the fault ends.
    Kill { side: usize, node: u8 },
    /// One node of each cluster is killed.
    KillBoth { source: u8, target: u8 },
    /// The node is partitioned from its peers, but its mover still reaches the source.
    Isolate(u8),
    /// The node is partitioned, and its mover is paused until the fault ends.
    Freeze(u8),
    /// Connections to the source are closed, and new connections fail.
    Disconnect,
    /// Traffic between the clusters is delayed by this many milliseconds.
    Delay(u64),
    /// One watch response is lost.
    DropWatchEvent,
}

struct World<'a> {
    rng: Rng,
    now: Nanos,
    clusters: [SimCluster; 2],
    movers: Movers,
    clients: Vec<Client>,
    oracle: Oracle,
    /// The active fault and its end time.
    fault: Option<(Fault, Nanos)>,
    next_fault_at: Nanos,
    phase: Phase,
    is_tracing: bool,
    stats: &'a mut Stats,
}

fn new_cluster(id: u128, seed: u64, has_movers: bool) -> Result<SimCluster> {
    let settings = Settings {
        doors_toml: "etcd = \"127.0.0.1:2379\"".into(),
        files: Vec::new(),
        peer_secret: "s".repeat(32),
    };
    SimCluster::new(ClusterId(id), settings, seed, has_movers)
}

impl<'a> World<'a> {
    fn new(seed: u64, is_tracing: bool, stats: &'a mut Stats) -> Result<World<'a>> {
        let mut rng = Rng::new(seed);
        let clusters =
            [new_cluster(1, rng.next_u64(), false)?, new_cluster(TARGET_ID, rng.next_u64(), true)?];
        let movers = Movers::new(&clusters[TARGET]);
        let clients = clients::create_all(&mut rng);
        let (now, oracle, fault, next_fault_at) = Default::default();
        let phase = Phase::None;
        Ok(World {
            rng,
            now,
            clusters,
            movers,
            clients,
            oracle,
            fault,
            next_fault_at,
            phase,
            is_tracing,
            stats,
        })
    }

    fn record(&mut self, label: String, detail: impl std::fmt::Debug) {
        if self.is_tracing {
            println!("{:>6} ms  {label} {detail:?}", self.now.as_millis());
        }
        *self.stats.entry(label).or_default() += 1;
    }

    fn move_state(&self) -> &MoveState {
        self.clusters[TARGET].newest_state().realm::<Kv>().move_state()
    }

    /// Advances the simulation by one millisecond.
    fn step(&mut self) -> Result<()> {
        self.now = self.now.plus(Nanos::from_millis(1));
        self.clusters.iter_mut().try_for_each(|cluster| cluster.wait(Duration::from_millis(1)))?;
        let error_context = || format!("after {} ms", self.now.as_millis());
        self.oracle.check(&self.clusters).with_context(error_context)?;
        self.movers.step(self.now, &mut self.clusters);
        for client in &mut self.clients {
            client
                .step(self.now, &mut self.clusters, &mut self.oracle)
                .with_context(error_context)?;
        }
        let phase = self.move_state().phase;
        if std::mem::replace(&mut self.phase, phase) != phase {
            self.record(
                format!("times in the phase {phase:?}"),
                self.clusters[TARGET].newest_state().realm::<Kv>().revision(),
            );
        }
        Ok(())
    }

    fn send_command(&mut self, command: MoveCommand) {
        if self.movers.send_command(command) && self.is_tracing {
            println!("{:>6} ms  {command:?}", self.now.as_millis());
        }
    }

    /// The command that advances the move from its current phase to the next one.
    fn next_command(&self) -> MoveCommand {
        match self.phase {
            Phase::Following => SWITCH,
            Phase::Leading => MoveCommand::BACK,
            _ => MoveCommand::Start { restart: false },
        }
    }

    fn run(mut self) -> Result<()> {
        let mut next_command_at = Nanos::from_millis(2500);
        while self.now < FAULT_DURATION || self.fault.is_some() {
            self.step()?;
            if self.now >= next_command_at {
                let command = match self.rng.below(20) {
                    0 => MoveCommand::Rehearse,
                    1 => MoveCommand::Start { restart: true },
                    2 => MoveCommand::Compare { sample_interval: 2 },
                    _ => self.next_command(),
                };
                self.send_command(command);
                let max_pause_ms = *self.rng.pick(&[300, 1000, 3000, 12_000]);
                next_command_at =
                    self.now.plus(Nanos::from_millis(self.rng.between(1, max_pause_ms)));
            }
            self.update_faults()?;
        }
        // Without faults, the move must make progress from any phase, in both directions.
        for phase in [Phase::Following, Phase::Leading, Phase::Following] {
            self.run_until(
                &format!("the phase {phase:?}"),
                |world| world.phase == phase,
                World::next_command,
            )?;
        }
        self.clients.iter_mut().for_each(Client::stop);
        // A reconnect makes the mover verify the data again.
        self.movers.is_disconnected = true;
        self.step()?;
        self.movers.is_disconnected = false;
        let is_finished = |world: &World<'_>| {
            let [source, target] =
                world.clusters.each_ref().map(|cluster| cluster.newest_state().realm::<Kv>());
            (source.counts().1, target.counts().1, source.revision()) == (0, 0, target.revision())
                && world.move_state().verification.is_some()
                && !source.is_auth_enabled()
        };
        let goal = "the expiry of all leases and the removal of the source's write lock";
        self.run_until(goal, is_finished, |_| MoveCommand::Start { restart: false })?;
        let comparison = self.clusters[TARGET].newest_state().realm::<Kv>().comparison();
        if let Some(difference) = comparison.differences.first() {
            bail!("a sampled read differs: {difference}");
        }
        for (label, count) in
            self.oracle.finish()?.into_iter().chain([("reads compared", comparison.reads)])
        {
            *self.stats.entry(label.into()).or_default() += count;
        }
        common_digest(&mut self.clusters[TARGET], &Vec::from_iter(1..=INITIAL_NODES))?;
        let outage = *self.rng.pick(&restore::Outage::ALL);
        self.restore_source(outage)
    }

    /// Runs the simulation until `is_reached` returns true, and sends `command` every 500 ms.
    /// `goal` is used in the error message.
    fn run_until(
        &mut self,
        goal: &str,
        is_reached: impl Fn(&Self) -> bool,
        command: impl Fn(&Self) -> MoveCommand,
    ) -> Result<()> {
        let deadline = self.now.plus(TIMEOUT);
        while !is_reached(self) {
            ensure!(
                self.now <= deadline,
                "{goal} is not reached without faults: {:#}",
                self.movers.report()
            );
            if self.now.as_millis().is_multiple_of(500) {
                self.send_command(command(self));
            }
            self.step()?;
        }
        Ok(())
    }

    /// Ends the active fault when it is due, or randomly starts a new one. Faults are more likely
    /// during the short phases of a move, which would otherwise rarely see one.
    fn update_faults(&mut self) -> Result<()> {
        if let Some((fault, _)) = self.fault.take_if(|(_, deadline)| *deadline <= self.now) {
            self.next_fault_at = self.now.plus(Nanos::from_millis(2000));
            return self.set_fault(fault, false);
        }
        let is_short_phase =
            matches!(self.phase, Phase::Loading | Phase::Fencing | Phase::Returning);
        let probability = if is_short_phase { 0.03 } else { 0.0004 };
        if self.fault.is_some() || self.now < self.next_fault_at || !self.rng.chance(probability) {
            return Ok(());
        }
        let [source, target] = [SOURCE, TARGET].map(|side| match self.clusters[side].leader() {
            Some(leader) if self.rng.chance(0.8) => leader,
            _ => self.rng.between(1, INITIAL_NODES.into()) as u8,
        });
        let faults = [
            Fault::Kill { side: SOURCE, node: source },
            Fault::Kill { side: TARGET, node: target },
            Fault::KillBoth { source, target },
            Fault::Isolate(target),
            Fault::Freeze(target),
            Fault::Disconnect,
            Fault::Delay(200),
            Fault::Delay(900),
            Fault::DropWatchEvent,
        ];
        let fault = *self.rng.pick(&faults);
        // Keep most faults short. A longer outage lets leases expire on the source, and the mover
        // then refuses to switch back.
        let is_harmless = matches!(fault, Fault::Disconnect) && self.phase == Phase::Following;
        let duration_ms = self.rng.between(100, if is_harmless { 6000 } else { 2500 });
        self.fault = Some((fault, self.now.plus(Nanos::from_millis(duration_ms))));
        self.record(format!("faults in the phase {:?}", self.phase), (fault, duration_ms));
        self.set_fault(fault, true)
    }

    fn set_fault(&mut self, fault: Fault, is_active: bool) -> Result<()> {
        match fault {
            Fault::Kill { side, node } => {
                match is_active {
                    true => self.clusters[side].kill(node),
                    false => self.clusters[side].start(node)?,
                }
                if side == TARGET {
                    self.movers.restart(node, &mut self.clusters);
                }
            }
            Fault::KillBoth { source, target } => {
                self.set_fault(Fault::Kill { side: SOURCE, node: source }, is_active)?;
                self.set_fault(Fault::Kill { side: TARGET, node: target }, is_active)?;
            }
            Fault::Isolate(node) => self.clusters[TARGET].isolate(node, is_active),
            Fault::Freeze(node) => {
                self.clusters[TARGET].isolate(node, is_active);
                self.movers.frozen_node = is_active.then_some(node);
            }
            Fault::Disconnect => self.movers.is_disconnected = is_active,
            Fault::Delay(millis) => {
                self.movers.delay = Nanos::from_millis(if is_active { millis } else { 0 })
            }
            Fault::DropWatchEvent => self.movers.should_drop_event = is_active,
        }
        Ok(())
    }
}
