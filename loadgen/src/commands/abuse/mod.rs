//! Runs misbehaving clients beside good ones, and judges the servers by what the good clients notice. `mob` runs the
//! crowd, `words` has its requests, `servers` measures the servers, `verdict` judges.

mod mob;
mod servers;
mod verdict;
mod words;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};

use clap::{Args, ValueEnum};
use mob::{Deeds, Mob, Orders};
use serde::Serialize;
use servers::Servers;
use verdict::Findings;

use crate::cluster::systems::Where;
use crate::load::crowd::{consul, etcd, native, zk};
use crate::load::record::Tally;
use crate::load::run::{self, Watch};
use crate::plan::args::{Load, Place};
use crate::plan::{Phase, Plan};
use crate::results::{self, output};
use crate::words::Protocol;
use crate::words::{Exit, Failure};

const CROWD_MAX: usize = 100_000;
const PACE_MAX: f64 = 100_000.0;
const SECS_MAX: u64 = 3600;

#[derive(Args, Clone, Debug)]
#[command(
    mut_arg("secs", |secs| secs.default_value("30").help("How long the crowd stays, in seconds")),
    mut_arg("rate", |rate| rate.default_value("5000").help("Requests a second of the good clients")),
    mut_arg("reads", |reads| reads.default_value("50"))
)]
pub struct Abuse {
    /// How the crowd misbehaves
    #[arg(long, value_enum)]
    pub kind: Kind,
    /// Connections that the crowd holds at once [default: by kind, 10 to 10,000]
    #[arg(long, value_name = "N")]
    pub crowd: Option<usize>,
    /// Connections that the crowd opens per second, at first and to replace those it loses [default: by kind, 10 to
    /// 1,000]
    #[arg(long, value_name = "N")]
    pub pace: Option<f64>,
    /// Seconds with the good clients alone, before the crowd comes and again after it has gone
    #[arg(long, value_name = "S", default_value_t = 10)]
    pub quiet: u64,
    /// Seconds after the crowd has gone in which latencies may still be worse
    #[arg(long, value_name = "S", default_value_t = 10)]
    pub settle: u64,
    /// Report harm if the p99 grows by more than this factor after the crowd arrives
    #[arg(long, value_name = "TIMES", default_value_t = 2.0)]
    pub worse: f64,
    /// Report harm if a server's resident memory grows by more than this
    #[arg(long, value_name = "MB", default_value_t = 256)]
    pub memory_mb: u64,
    /// Allow servers on other hosts. Pass it only if they are yours and have no other users
    #[arg(long)]
    pub beyond_loopback: bool,

    #[command(flatten)]
    pub place: Place,
    #[command(flatten)]
    pub load: Load,
    #[command(flatten)]
    pub programs: Where,
    /// Write result.json, histogram logs, percentiles and the series into this new folder
    #[arg(long, value_name = "DIR")]
    pub results: Option<PathBuf>,
    /// Print one JSON object instead of a table
    #[arg(long)]
    pub json: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    /// Connections that send nothing, half of them after a handshake
    Idle,
    /// Requests that are sent byte by byte, one byte a second
    Slow,
    /// Clients that watch and send requests, but never read
    Deaf,
    /// Malformed frames, half of them after a handshake; each on a connection of its own
    Frames,
    /// The most expensive valid requests, one after the other on each connection
    Costly,
    /// Connections that are closed as soon as they are open, half of them after a handshake
    Flood,
}

impl Kind {
    /// The defaults of `--crowd` and `--pace`.
    fn crowd(self) -> (usize, f64) {
        match self {
            Kind::Idle => (10_000, 1000.0),
            Kind::Slow => (1000, 500.0),
            Kind::Deaf => (500, 100.0),
            Kind::Frames => (500, 500.0),
            Kind::Costly => (10, 10.0),
            Kind::Flood => (1000, 1000.0),
        }
    }
}

/// The checked arguments.
struct Siege {
    orders: Orders,
    plan: Plan,
    worse: f64,
    memory_mb: u64,
}

impl Siege {
    fn of(args: &Abuse) -> Result<Siege, String> {
        let (crowd, pace) = args.kind.crowd();
        let (crowd, pace) = (args.crowd.unwrap_or(crowd), args.pace.unwrap_or(pace));
        if crowd == 0 || crowd > CROWD_MAX {
            return Err(format!("--crowd {crowd} is not between 1 and {CROWD_MAX}"));
        }
        if !(0.1..=PACE_MAX).contains(&pace) {
            return Err(format!("--pace {pace} is not between 0.1 and {PACE_MAX}"));
        }
        let mut load = args.load.clone();
        if !load.phases.is_empty() || load.rate <= 0.0 {
            return Err(
                "well-behaved clients need a single --rate, because the run has its own phases: before, during and after the abuse".into(),
            );
        }
        if load.secs == 0 || load.secs > SECS_MAX || args.quiet == 0 || args.settle == 0 {
            return Err(format!("--secs must be 1 to {SECS_MAX}, --quiet and --settle at least 1"));
        }
        let rate = std::mem::take(&mut load.rate);
        load.phases =
            [args.quiet, load.secs, args.settle, args.quiet].map(|secs| Phase { secs, rate }).into();
        let plan = run::choose_servers(Plan::of(&args.place, &load)?)?;
        if plan.job.is_some() || plan.harm.is_some() {
            return Err("this workload is scripted; choose a plain read/write workload".into());
        }
        let far = plan.servers.iter().find(|server| !server.ip().is_loopback());
        if let (Some(far), false) = (far, args.beyond_loopback) {
            return Err(format!(
                "{far} is not on this machine; if it is your own server and may be disrupted, pass --beyond-loopback"
            ));
        }
        mob::allow_files(crowd + plan.conns)?;
        let orders = Orders::new(args.kind, crowd, pace, &plan);
        Ok(Siege { orders, plan, worse: args.worse, memory_mb: args.memory_mb })
    }
}

/// The crowd's thread.
struct Crowd {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<Result<Deeds, String>>,
}

impl Crowd {
    fn start(orders: Orders) -> Crowd {
        let stop = Arc::new(AtomicBool::new(false));
        let told = stop.clone();
        let thread = thread::spawn(move || {
            let gone = || told.load(Ordering::Relaxed) || run::stop_flag().load(Ordering::Relaxed);
            match orders.target {
                Protocol::Zk => Mob::<zk::Zk>::stay(orders, gone),
                Protocol::Native => Mob::<native::Native>::stay(orders, gone),
                Protocol::Etcd => Mob::<etcd::Etcd>::stay(orders, gone),
                Protocol::Consul => Mob::<consul::Consul>::stay(orders, gone),
                Protocol::Dns => return Err("abuse does not support DNS; choose another --target".into()),
            }
            .map_err(|error| format!("the crowd: {error}"))
        });
        Crowd { stop, thread }
    }

    fn end(self) -> Result<Deeds, String> {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().unwrap_or_else(|_| Err("the crowd's thread died".into()))
    }
}

/// Starts and stops the crowd at set seconds of the good clients' run, and measures the servers.
struct Gate {
    orders: Option<Orders>,
    /// Seconds of the run, warm-up included, after which the crowd comes and goes.
    comes: u64,
    goes: u64,
    crowd: Option<Crowd>,
    deeds: Option<Result<Deeds, String>>,
    servers: Servers,
}

impl Watch for Gate {
    fn on_second(&mut self, _: &Plan, done: u64, _: &Tally) {
        self.servers.look(self.orders.is_some());
        if done >= self.comes
            && let Some(orders) = self.orders.take()
        {
            self.servers.note_term();
            self.crowd = Some(Crowd::start(orders));
        }
        if done >= self.goes {
            self.end();
        }
    }
}

impl Gate {
    fn end(&mut self) {
        if let Some(crowd) = self.crowd.take() {
            self.deeds = Some(crowd.end());
        }
    }
}

pub fn command(args: &Abuse) -> Result<Exit, Failure> {
    let usage = |why: String| Failure::new(Exit::Usage, why);
    let siege = Siege::of(args).map_err(usage)?;
    if let Some(dir) = &args.results {
        results::claim(dir).map_err(usage)?;
    }
    let (plan, orders) = (&siege.plan, siege.orders.clone());
    let comes = plan.warmup + args.quiet;
    let servers = Servers::of(plan);
    let mut gate =
        Gate { orders: Some(orders), comes, goes: comes + args.load.secs, crowd: None, deeds: None, servers };
    let measured = run::run(plan, None, &mut gate);
    gate.end();
    let measured = measured.map_err(Failure::from)?;
    let deeds = gate.deeds.unwrap_or_else(|| Err("the run ended before the abuse began".into()));
    let findings = Findings::of(&siege, &measured, deeds, gate.servers.report());
    let mut json = output::json(plan, &measured, None);
    json["abuse"] = findings.json(&siege);
    if let Some(dir) = &args.results
        && let Err(error) = results::write(dir, plan, &measured, &json)
    {
        eprintln!("loadgen: {}: {error}; the printed figures were not saved completely", dir.display());
        return Ok(Exit::Partial);
    }
    if args.json {
        println!("{json}");
    } else {
        print!("{}", findings.text(&siege, &json));
    }
    Ok(findings.exit())
}
