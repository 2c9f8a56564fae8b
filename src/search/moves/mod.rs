//! Simulates a live move under faults. A second simulated cluster plays etcd through its etcd door, byte by byte.

mod clients;
mod movers;
mod oracle;
mod restore;

use std::collections::BTreeMap;
use std::time::Duration;

use clients::Client;
use movers::Movers;
use oracle::Oracle;
use quorate_base::planted::Bug;
use quorate_base::{Nanos, Rng};
use quorate_mover::Order;
use quorate_realms::kv::source::{Phase, Source};

use crate::cluster::simulated::Simulated;
use crate::cluster::{Cluster, FOUNDERS, Settings};
use crate::{on_new_thread, parse_bug};

/// The two clusters.
const OLD: usize = 0;
const NEW: usize = 1;

/// The time with faults, and the limit for each step afterwards.
const STORM: Nanos = Nanos(30_000_000_000);
const PATIENCE: Nanos = Nanos(40_000_000_000);
const SWITCH: Order =
    Order::Switch { leaves_clients: true, is_port_closed: false, pause_max: Order::PAUSE_MAX };

#[derive(clap::Args)]
pub struct Args {
    /// The first seed.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// The number of worlds.
    #[arg(long, default_value_t = 1)]
    seeds: u64,
    /// Print orders, faults and phases.
    #[arg(long)]
    trace: bool,
    /// Plant this bug in the server. Needs a build with the feature `planted`.
    #[arg(long, value_parser = parse_bug)]
    bug: Option<Bug>,
}

/// How often each thing has happened.
type Tally = BTreeMap<String, u64>;

pub fn run(args: &Args) -> Result<(), String> {
    let mut tally = Tally::new();
    for seed in args.seed..args.seed + args.seeds {
        let result = on_new_thread(args.bug, || World::new(seed, args.trace, &mut tally)?.run());
        result.map_err(|why| format!("{why}\n  to repeat the run, pass --seed {seed} --trace"))?;
    }
    tally.iter().for_each(|(what, count)| println!("{count:>9} {what}"));
    println!("no violation in {} worlds", args.seeds);
    Ok(())
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    Kill {
        side: usize,
        node: u8,
    },
    KillBoth {
        old: u8,
        new: u8,
    },
    /// The node loses its peers, but its mover still reaches the old cluster.
    Isolate(u8),
    /// The node is isolated, and its mover stands still. It continues where it was.
    Freeze(u8),
    /// Connections to the old cluster end, and new ones are refused.
    Cut,
    /// Bytes between the clusters wait for this many milliseconds.
    Delay(u64),
    /// One response of a watch is lost.
    Gap,
}

struct World<'a> {
    rng: Rng,
    now: Nanos,
    sides: [Simulated; 2],
    movers: Movers,
    clients: Vec<Client>,
    oracle: Oracle,
    /// The current fault and its end, and the earliest time for the next one.
    fault: Option<(Fault, Nanos)>,
    calm_until: Nanos,
    phase: Phase,
    traces: bool,
    tally: &'a mut Tally,
}

impl<'a> World<'a> {
    fn new(seed: u64, traces: bool, tally: &'a mut Tally) -> Result<World<'a>, String> {
        let mut rng = Rng::new(seed);
        let settings = Settings {
            doors: "etcd = \"127.0.0.1:2379\"".into(),
            files: Vec::new(),
            peer_secret: "s".repeat(32),
        };
        let sides =
            [Simulated::new(settings.clone(), rng.next_u64())?, Simulated::moving(settings, rng.next_u64())?];
        let (movers, clients) = (Movers::new(&sides[NEW]), clients::all(&mut rng));
        let (now, oracle, phase) = (Nanos(0), Oracle::default(), Phase::None);
        Ok(World {
            rng,
            now,
            sides,
            movers,
            clients,
            oracle,
            fault: None,
            calm_until: now,
            phase,
            traces,
            tally,
        })
    }

    fn note(&mut self, what: String, detail: impl std::fmt::Debug) {
        if self.traces {
            println!("{:>6} ms  {what} {detail:?}", self.now.as_millis());
        }
        *self.tally.entry(what).or_default() += 1;
    }

    fn source(&self) -> &Source {
        self.sides[NEW].newest().kv().source()
    }

    /// Lets one millisecond pass.
    fn step(&mut self) -> Result<(), String> {
        self.now = self.now.plus(Nanos::from_millis(1));
        self.sides.iter_mut().try_for_each(|side| side.wait(Duration::from_millis(1)))?;
        let at = |why: String| format!("after {} ms: {why}", self.now.as_millis());
        self.oracle.look(&self.sides).map_err(at)?;
        self.movers.step(self.now, &mut self.sides);
        for client in &mut self.clients {
            client.step(self.now, &mut self.sides, &mut self.oracle).map_err(at)?;
        }
        let phase = self.source().phase;
        if std::mem::replace(&mut self.phase, phase) != phase {
            self.note(format!("times in the phase {phase:?}"), self.sides[NEW].newest().kv().revision());
        }
        Ok(())
    }

    fn order(&mut self, order: Order) {
        if self.movers.order(order) && self.traces {
            println!("{:>6} ms  {order:?}", self.now.as_millis());
        }
    }

    /// The order that leads to the next phase.
    fn next_order(&self) -> Order {
        match self.phase {
            Phase::Following => SWITCH,
            Phase::Leading => Order::BACK,
            _ => Order::Start { again: false },
        }
    }

    fn run(mut self) -> Result<(), String> {
        let mut order_at = Nanos::from_millis(2500);
        while self.now < STORM || self.fault.is_some() {
            self.step()?;
            if self.now >= order_at {
                let order = match self.rng.below(20) {
                    0 => Order::Rehearse,
                    1 => Order::Start { again: true },
                    2 => Order::Compare { one_in: 2 },
                    _ => self.next_order(),
                };
                self.order(order);
                let rest = *self.rng.pick(&[300, 1000, 3000, 12_000]);
                order_at = self.now.plus(Nanos::from_millis(self.rng.between(1, rest)));
            }
            self.disturb()?;
        }
        // Without faults, the move must go on from any phase, in both directions.
        for phase in [Phase::Following, Phase::Leading, Phase::Following] {
            self.reach(&format!("the phase {phase:?}"), |world| world.phase == phase, World::next_order)?;
        }
        self.clients.iter_mut().for_each(Client::stop);
        let is_over = |world: &World<'_>| {
            let [old, new] = world.sides.each_ref().map(|side| side.newest().kv());
            (old.counts().1, new.counts().1, old.revision()) == (0, 0, new.revision())
                && world.source().proof.is_some()
                && !old.has_users()
        };
        self.reach("the end of all leases, and of the seal", is_over, |_| Order::Check)?;
        let comparison = self.sides[NEW].newest().kv().comparison();
        if let Some(difference) = comparison.differences.first() {
            return Err(format!("a sampled read differs: {difference}"));
        }
        for (what, count) in self.oracle.finish()?.into_iter().chain([("reads compared", comparison.reads)]) {
            *self.tally.entry(what.into()).or_default() += count;
        }
        let nodes: Vec<u8> = (1..=FOUNDERS).collect();
        let digests = self.sides[NEW].digests(&nodes)?;
        if digests.iter().any(|digest| *digest != digests[0]) {
            return Err("the members' digests differ".into());
        }
        let outage = *self.rng.pick(&restore::Outage::ALL);
        self.restore_old(outage)
    }

    /// Repeats an order until the goal is reached.
    fn reach(
        &mut self,
        goal: &str,
        is_reached: impl Fn(&Self) -> bool,
        order: impl Fn(&Self) -> Order,
    ) -> Result<(), String> {
        let end = self.now.plus(PATIENCE);
        while !is_reached(self) {
            if self.now > end {
                return Err(format!("{goal} is not reached without faults: {:#}", self.movers.report()));
            }
            if self.now.as_millis().is_multiple_of(500) {
                self.order(order(self));
            }
            self.step()?;
        }
        Ok(())
    }

    /// Begins and ends faults, one at a time. The short phases get their share of them.
    fn disturb(&mut self) -> Result<(), String> {
        if let Some((fault, _)) = self.fault.take_if(|(_, end)| *end <= self.now) {
            self.calm_until = self.now.plus(Nanos::from_millis(2000));
            return self.set(fault, false);
        }
        let is_brief = matches!(self.phase, Phase::Loading | Phase::Fencing | Phase::Returning);
        if self.fault.is_some()
            || self.now < self.calm_until
            || !self.rng.chance(if is_brief { 0.03 } else { 0.0004 })
        {
            return Ok(());
        }
        let [old, new] = [OLD, NEW].map(|side| match self.sides[side].leader() {
            Some(leader) if self.rng.chance(0.8) => leader,
            _ => self.rng.between(1, FOUNDERS.into()) as u8,
        });
        let faults = [
            Fault::Kill { side: OLD, node: old },
            Fault::Kill { side: NEW, node: new },
            Fault::KillBoth { old, new },
            Fault::Isolate(new),
            Fault::Freeze(new),
            Fault::Cut,
            Fault::Delay(200),
            Fault::Delay(900),
            Fault::Gap,
        ];
        let fault = *self.rng.pick(&faults);
        // A longer loss of the link lets leases expire on the old cluster, which closes the way back by design.
        let is_harmless = matches!(fault, Fault::Cut) && self.phase == Phase::Following;
        let span = self.rng.between(100, if is_harmless { 6000 } else { 2500 });
        self.fault = Some((fault, self.now.plus(Nanos::from_millis(span))));
        self.note(format!("faults in the phase {:?}", self.phase), (fault, span));
        self.set(fault, true)
    }

    fn set(&mut self, fault: Fault, is_on: bool) -> Result<(), String> {
        match fault {
            Fault::Kill { side, node } => {
                match is_on {
                    true => self.sides[side].kill(node),
                    false => self.sides[side].start(node)?,
                }
                if side == NEW {
                    self.movers.restart(node, &mut self.sides);
                }
            }
            Fault::KillBoth { old, new } => {
                self.set(Fault::Kill { side: OLD, node: old }, is_on)?;
                self.set(Fault::Kill { side: NEW, node: new }, is_on)?;
            }
            Fault::Isolate(node) => self.sides[NEW].isolate(node, is_on),
            Fault::Freeze(node) => {
                self.sides[NEW].isolate(node, is_on);
                self.movers.frozen = is_on.then_some(node);
            }
            Fault::Cut => self.movers.is_cut = is_on,
            Fault::Delay(millis) => self.movers.delay = Nanos::from_millis(if is_on { millis } else { 0 }),
            Fault::Gap => self.movers.drops_event = is_on,
        }
        Ok(())
    }
}
