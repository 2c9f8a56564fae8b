//! `bench hollow`: a baseline that does only the minimum work for a durable write on three nodes. A
//! fixed leader packs commands into batches in the server's format. Every node runs the server's
//! event loop, and writes each batch and its log frame with synced direct writes. Two durable
//! copies form a quorum. The nodes parse only the headers of requests, keep no state but the log,
//! and hold no elections. The difference between this baseline and the server shows what the
//! server's other work costs.
//!
//! The nodes use the framing of the native protocol and respond to every read with the same record.

mod links;
mod log;
mod node;

use std::net::{SocketAddr, TcpListener};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use quorate_base::ports::{BlockingDisk, Listener};
use quorate_native::door as native;
use quorate_runtime::{self as runtime, DataDir, FileDisk, LoopSetup, LoopWaker, Runtime};

const NODE_COUNT: u8 = 3;
const NATIVE_PORT: u16 = 7411;
const PEER_PORT: u16 = 7400;
const LEADER: u8 = 1;

#[derive(clap::Args)]
pub struct Args {
    /// Directory for the nodes' logs. It is created if missing, and existing logs are deleted.
    #[arg(long)]
    data: PathBuf,
    /// Offset added to every port number.
    #[arg(long, default_value_t = 0)]
    port_offset: u16,
    /// Run only the node with this id. Node 1 is the leader.
    #[arg(long)]
    node: Option<u8>,
    /// That node's address for clients.
    #[arg(long, requires = "node")]
    listen: Option<SocketAddr>,
    /// The leader's address for its followers.
    #[arg(long, requires = "node")]
    leader: Option<SocketAddr>,
}

impl Args {
    fn address(&self, base_port: u16, node: u8) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], base_port + self.port_offset + u16::from(node) - 1))
    }

    fn dir(&self, node: u8) -> PathBuf {
        self.data.join(format!("node-{node}"))
    }
}

pub fn run(args: Args) -> Result<()> {
    match args.node {
        Some(node) => serve(&args, node),
        None => run_cluster(&args),
    }
}

/// Starts the nodes and writes their addresses to `cluster.json`. Stops the nodes when SIGINT or
/// SIGTERM arrives.
fn run_cluster(args: &Args) -> Result<()> {
    block_stop_signals();
    let cluster_file = args.data.join("cluster.json");
    let _ = std::fs::remove_file(&cluster_file);
    let mut nodes: Vec<Child> = Vec::new();
    let mut entries = Vec::new();
    for node in 1..=NODE_COUNT {
        let _ = std::fs::remove_dir_all(args.dir(node));
        std::fs::create_dir_all(args.dir(node))
            .with_context(|| format!("cannot create {}", args.dir(node).display()))?;
        let child = spawn_node(args, node).with_context(|| format!("cannot start node {node}"))?;
        let native_address = args.address(NATIVE_PORT, node);
        entries
            .push(format!(r#"{{"id":{node},"pid":{},"native":"{native_address}"}}"#, child.id()));
        nodes.push(child);
    }
    let started_at = Instant::now();
    let is_ready = |node| args.dir(node).join("ready").exists();
    while !(1..=NODE_COUNT).all(is_ready) {
        let has_exited =
            nodes.iter_mut().any(|node| node.try_wait().is_ok_and(|status| status.is_some()));
        if has_exited || started_at.elapsed() > Duration::from_secs(30) {
            kill_nodes(&mut nodes);
            bail!("a node did not become ready; if a port is in use, pass another --port-offset");
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    let temp_path = args.data.join("cluster.json.new");
    let text = format!("{{\"nodes\":[{}]}}\n", entries.join(","));
    std::fs::write(&temp_path, text)
        .and_then(|()| std::fs::rename(&temp_path, &cluster_file))
        .with_context(|| format!("cannot write {}", cluster_file.display()))?;
    println!("ready; {} lists the nodes; Ctrl-C stops them", cluster_file.display());
    wait_for_stop_signal();
    let _ = std::fs::remove_file(&cluster_file);
    kill_nodes(&mut nodes);
    Ok(())
}

fn spawn_node(args: &Args, node: u8) -> std::io::Result<Child> {
    let mut command = Command::new("/proc/self/exe");
    command.arg("hollow").arg("--data").arg(&args.data).stdin(Stdio::null()).process_group(0);
    command
        .arg("--port-offset")
        .arg(args.port_offset.to_string())
        .arg("--node")
        .arg(node.to_string());
    // SAFETY: the closure runs between fork and exec and makes only one system call.
    unsafe {
        command.pre_exec(|| {
            libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL);
            Ok(())
        });
    }
    command.spawn()
}

fn kill_nodes(nodes: &mut [Child]) {
    for node in nodes {
        let _ = node.kill();
        let _ = node.wait();
    }
}

fn serve(args: &Args, node: u8) -> Result<()> {
    let bind = |address: SocketAddr| {
        TcpListener::bind(address).with_context(|| format!("cannot bind {address}"))
    };
    let dir = Arc::new(DataDir::open(&args.dir(node))?);
    FileDisk::new(dir.clone()).create(log::FILE, log::FILE_BYTES)?;
    let leader_address = args.leader.unwrap_or(args.address(PEER_PORT, LEADER));
    let mut listeners =
        vec![(native::LISTENER, bind(args.listen.unwrap_or(args.address(NATIVE_PORT, node)))?)];
    if node == LEADER {
        listeners.push((Listener::PEERS, bind(leader_address)?));
    }
    let waker = LoopWaker::new()?;
    let setup = LoopSetup { listeners, dir: Some(dir), ..LoopSetup::new(waker) };
    let ready_file = args.dir(node).join("ready");
    let stage_group = node::Node::new(node, leader_address, ready_file);
    runtime::run(Runtime::IoUring, setup, stage_group)?;
    Ok(())
}

fn stop_signals() -> libc::sigset_t {
    // SAFETY: sigemptyset initialises the set before sigaddset changes it.
    unsafe {
        let mut set = std::mem::zeroed();
        libc::sigemptyset(&mut set);
        [libc::SIGTERM, libc::SIGINT]
            .iter()
            .for_each(|signal| assert_eq!(libc::sigaddset(&mut set, *signal), 0));
        set
    }
}

fn block_stop_signals() {
    // SAFETY: the set outlives the call, which only reads it.
    assert_eq!(
        unsafe { libc::pthread_sigmask(libc::SIG_BLOCK, &stop_signals(), std::ptr::null_mut()) },
        0
    );
}

fn wait_for_stop_signal() {
    let mut signal = 0;
    // SAFETY: both pointers refer to values that outlive the call.
    unsafe { libc::sigwait(&stop_signals(), &mut signal) };
}
