//! `loadgen start`: runs a system of `systems.toml` on this machine, for other programs to use.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::{Context, Result, ensure};

use crate::cluster::deployment::Deployment;
use crate::cluster::leader::has_leader;
use crate::cluster::system::{NODES_MAX, System};
use crate::commands::cluster::check_interrupt;
use crate::hosts::SshArgs;
use crate::hosts::inventory::{HostArgs, Inventory};
use crate::load::shared::is_interrupted;
use crate::types::{Exit, Failure, OrExit};

const READY_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(clap::Args, Debug)]
pub struct StartArgs {
    /// The system: quorate-native, quorate-zk, quorate-etcd, quorate-consul, zookeeper, etcd or
    /// consul. NAME@PROGRAM selects its binary, and $SERVER_FLAGS adds flags or lines of zoo.cfg
    #[arg(value_parser = System::parse)]
    system: System,
    /// Write the addresses, pids and directories of the nodes to this file once all serve
    #[arg(long, value_name = "FILE")]
    cluster: PathBuf,
    /// The number of nodes [default: 3]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=i64::from(NODES_MAX)))]
    nodes: Option<u16>,
    /// The first port. Each node takes ten
    #[arg(long, value_name = "PORT", default_value_t = 25600)]
    #[arg(value_parser = clap::value_parser!(u16).range(1..64500))]
    first_port: u16,
    /// Where loadgen makes the temporary directory for the servers' data
    #[arg(long, value_name = "DIR", default_value = ".")]
    data: String,
}

pub fn run_command(args: &StartArgs) -> Result<Exit, Failure> {
    let ssh = SshArgs { data: Some(args.data.clone()), ..SshArgs::default() };
    let hosts = HostArgs { first_port: args.first_port, ssh, ..HostArgs::default() };
    let system = System { nodes: args.nodes.unwrap_or(args.system.nodes), ..args.system.clone() };

    // This also installs the signal handlers, so that a signal from now on stops the servers.
    check_interrupt()?;
    let inventory = Inventory::connect(&hosts, true)?;
    let cluster = Deployment::start(&system, &inventory).or_exit(Exit::CannotConnect)?;
    wait_until_ready(&cluster).or_exit(Exit::CannotConnect)?;

    write_cluster_file(&args.cluster, &cluster).or_exit(Exit::Usage)?;
    println!("{} is running; see {}. Ctrl-C removes it.", system.name, args.cluster.display());
    while !is_interrupted() {
        thread::sleep(POLL_INTERVAL);
    }

    _ = fs::remove_file(&args.cluster);
    Ok(Exit::Success)
}

/// Writes nothing and opens no session, so that the caller gets servers in their initial state.
fn wait_until_ready(cluster: &Deployment) -> Result<()> {
    let System { name, protocol, .. } = &cluster.system;
    let start = Instant::now();

    for node in cluster.nodes(*protocol)? {
        while !has_leader(*protocol, &node) {
            cluster.check_running()?;
            ensure!(!is_interrupted(), "interrupted");
            ensure!(start.elapsed() < READY_TIMEOUT, "node {} of {name} does not serve", node.id);
            thread::sleep(POLL_INTERVAL);
        }
    }

    // A node that could not bind its port has exited, although another program may answer there.
    cluster.check_running()
}

/// The file appears at once, because callers wait for it.
fn write_cluster_file(path: &Path, cluster: &Deployment) -> Result<()> {
    let temp_path = path.with_extension("new");
    fs::write(&temp_path, format!("{:#}\n", cluster.describe()?))
        .and_then(|()| fs::rename(&temp_path, path))
        .with_context(|| format!("cannot write {}", path.display()))
}
