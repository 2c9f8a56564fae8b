//! Starts a cluster for a command, and waits until it serves.

use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};

use super::args::LoadLine;
use crate::cluster::deployment::Deployment;
use crate::cluster::leader::is_leader;
use crate::cluster::system::System;
use crate::drivers::OpKind;
use crate::hosts::inventory::Inventory;
use crate::hosts::link::last_lines;
use crate::load::observer::NoopObserver;
use crate::load::shared::is_interrupted;
use crate::load::{probe, run};
use crate::plan::Plan;
use crate::plan::args::TargetArgs;
use crate::types::{Exit, Failure, OrExit, Protocol};

const READY_TIMEOUT: Duration = Duration::from_secs(120);

pub fn check_interrupt() -> Result<(), Failure> {
    if is_interrupted() { Err(anyhow!("interrupted")).or_exit(Exit::Partial) } else { Ok(()) }
}

/// Makes `target` refer to the inventory's load hosts, and to the cluster if there is one.
pub fn attach(
    target: &TargetArgs,
    inventory: &Inventory,
    cluster: Option<&Deployment>,
) -> Result<TargetArgs> {
    let mut target = TargetArgs {
        load_hosts: inventory.load.clone(),
        ssh: inventory.ssh.clone(),
        ..target.clone()
    };
    if let Some(cluster) = cluster {
        target.nodes = cluster.nodes(*target.target.get_or_insert(cluster.system.protocol))?;
        cluster.add_certificates(&mut target.credentials);
    }
    Ok(target)
}

/// Starts a system with empty data, and warms it up.
pub fn start(system: &System, inventory: &Inventory) -> Result<Deployment, Failure> {
    check_interrupt()?;
    let mut cluster = Deployment::start(system, inventory).or_exit(Exit::CannotConnect)?;

    let result = prepare(&cluster, inventory).map(|time| cluster.startup_time = time);
    check_interrupt()?;

    // A node that could not bind its port has exited, although another program may answer there.
    cluster.check_running().and(result).map(|()| cluster).or_exit(Exit::CannotConnect)
}

/// Waits until the cluster serves, and warms it up. Returns how long the first of these took.
fn prepare(cluster: &Deployment, inventory: &Inventory) -> Result<Duration> {
    let plan = warmup_plan(cluster, inventory)?;
    let startup_time = wait_until_ready(cluster, &plan)?;

    let System { name, warmup_secs, .. } = &cluster.system;
    if *warmup_secs > 0 {
        run::run(&plan.choose_servers()?, None, &mut NoopObserver)
            .with_context(|| format!("cannot warm up {name}"))?;
    }
    Ok(startup_time)
}

fn warmup_plan(cluster: &Deployment, inventory: &Inventory) -> Result<Plan> {
    let System { protocol, flags, warmup_secs, .. } = &cluster.system;
    let depth = if *protocol == Protocol::Consul { 1 } else { 32 };
    let reads = if protocol.has_reads() { 50 } else { 0 };
    let flags =
        format!("--prefix warm/k --keys 1000 --depth {depth} --reads {reads} {flags} --warmup 0");

    let (target, mut args) = LoadLine::parse_for(*protocol, &flags)?;
    args.load.secs = (*warmup_secs).max(1);
    Plan::from_args(&attach(&target, inventory, Some(cluster))?, &args.load)
}

fn wait_until_ready(cluster: &Deployment, plan: &Plan) -> Result<Duration> {
    let System { name, protocol, .. } = &cluster.system;
    let write = if *protocol == Protocol::Zk { OpKind::CreateRoot } else { OpKind::Create };
    let accepts_writes = |server: &SocketAddr| probe::is_serving(&plan.for_server(*server), write);
    let has_leader = || {
        let servers = plan.servers();
        servers.nodes().iter().any(|node| is_leader(*protocol, node, servers.security()))
    };
    let is_ready = || match cluster.system.is_leader {
        Some(_) => has_leader() && do_chosen_servers_listen(plan),
        None => plan.servers().addresses().iter().all(accepts_writes),
    };

    let start = Instant::now();
    while !is_ready() {
        cluster.check_running()?;
        ensure!(
            start.elapsed() < READY_TIMEOUT && !is_interrupted(),
            "{name} accepts no writes from this machine at {:?}; check the firewalls. Node 1 says: \
             {}",
            plan.servers().addresses(),
            last_lines(&cluster.logs()[0])
        );

        let pause = start.elapsed() / 10;
        std::thread::sleep(pause.clamp(Duration::from_millis(5), Duration::from_millis(200)));
    }
    Ok(start.elapsed())
}

/// A client that a server refuses would move to the next one, and stay there for the whole run.
fn do_chosen_servers_listen(plan: &Plan) -> bool {
    let listens = |server: &_| TcpStream::connect_timeout(server, Duration::from_secs(1)).is_ok();
    plan.clone().choose_servers().is_ok_and(|plan| plan.servers().addresses().iter().all(listens))
}
