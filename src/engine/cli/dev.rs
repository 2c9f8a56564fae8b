//! `quorate dev` runs a local cluster as child processes, which exit with the parent.
//!
//! The cluster's directory contains a configuration file, a log file and a data directory for each
//! node. While the nodes run, it also contains `cluster.json`, and a socket on which the parent
//! listens for `quorate dev restart`.

mod control;
mod nodes;
mod options;

use std::fs::{DirBuilder, File, TryLockError};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use control::ControlSocket;
use nodes::{Node, Program};
use options::{Action, path_error};

pub use options::{Args, PluginSettings};
use quorate_server::Registry;
use rustix::process::Signal;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

use crate::http::{self, AdminEndpoint};
use crate::signals;

/// How long `restart` waits for a killed process to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);

/// How long to wait for all nodes to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a node may take to transfer leadership and stop before it is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// How often `quorate dev` checks for exited nodes, restart requests and signals.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// `name` is the program's name.
pub fn run(name: &str, registry: &Registry, settings: &PluginSettings, args: &Args) -> Result<()> {
    if let Some(Action::Restart { id, program }) = &args.action {
        return request_restart(&args.data, *id, program.as_deref());
    }

    let stop_requested = signals::register_flag(&[SIGTERM, SIGINT, SIGHUP])?;
    let dir = DirBuilder::new().recursive(true).mode(0o700).create(&args.data);
    let dir = dir.and_then(|()| args.data.canonicalize()).map_err(|e| path_error(&args.data, e))?;
    let _lock = lock(&dir)?;
    let cluster_file = dir.join("cluster.json");
    let _ = std::fs::remove_file(&cluster_file);

    let program = Program { name, registry, settings };
    let specs = nodes::prepare_cluster(program, &dir, args)?;
    let control = ControlSocket::open(&dir)?;

    let nodes = specs.iter().map(|spec| Node::start(program, spec, nodes::SELF_EXE));
    let mut nodes = nodes.collect::<Result<Vec<_>>>()?;
    if let Err(error) = await_ready(&mut nodes, &stop_requested) {
        stop(&mut nodes);
        return Err(error);
    }

    write_cluster_file(&dir, &nodes)?;
    print!("{}", format_table(&nodes));
    println!("dashboard: http://{}/#token={}", nodes[0].spec.admin_address(), *nodes::TOKEN);
    println!("ready; {} lists them; Ctrl-C stops them", cluster_file.display());

    while !stop_requested.load(Ordering::Relaxed) {
        report_exits(name, &dir, &mut nodes);
        control.serve(|request| restart(program, &dir, &mut nodes, request));
        std::thread::sleep(POLL_INTERVAL);
    }

    let _ = std::fs::remove_file(&cluster_file);
    stop(&mut nodes);
    Ok(())
}

/// Asks the `quorate dev` that runs in `dir` to restart a node, optionally with another binary.
fn request_restart(dir: &Path, id: u8, binary: Option<&Path>) -> Result<()> {
    let binary = binary.map(|path| path.canonicalize().with_context(|| path.display().to_string()));
    let binary = binary.transpose()?.unwrap_or_default();

    let request = format!("restart {id} {}", binary.display());
    println!("{}", control::send_request(dir, request.trim())?);
    Ok(())
}

fn report_exits(program_name: &str, dir: &Path, nodes: &mut [Node]) {
    for node in nodes {
        let Some(exit_status) = node.poll_exit() else { continue };
        let id = node.spec.id;
        let log = node.spec.log.display();
        let dir = dir.display();
        eprintln!(
            "node {id} has died ({exit_status}); its log is {log}; start it with `{program_name} \
             dev restart {id} --data {dir}`"
        );
    }
}

fn await_ready(nodes: &mut [Node], stop_requested: &AtomicBool) -> Result<()> {
    let started_at = Instant::now();
    let mut is_ready = vec![false; nodes.len()];

    while is_ready.contains(&false) {
        std::thread::sleep(POLL_INTERVAL);
        if stop_requested.load(Ordering::Relaxed) {
            bail!("stopped before every node was ready");
        }
        if started_at.elapsed() > READY_TIMEOUT {
            let unready_nodes: Vec<_> =
                nodes.iter().zip(&is_ready).filter(|(_, is_ready)| !**is_ready).collect();
            let log_paths: Vec<_> =
                unready_nodes.iter().map(|(node, _)| node.spec.log.display().to_string()).collect();
            bail!("not ready after {READY_TIMEOUT:?}; see {}", log_paths.join(", "));
        }

        for (node, is_ready) in nodes.iter_mut().zip(&mut is_ready) {
            if let Some(exit_status) = node.poll_exit() {
                bail!(
                    "node {} did not start ({exit_status}): {}",
                    node.spec.id,
                    node.last_log_line()
                );
            }

            let endpoint = AdminEndpoint::plain(node.spec.admin_address());
            let response = http::request(&endpoint, "GET", "/readyz", Duration::from_secs(2));
            *is_ready =
                *is_ready || response.is_ok_and(|(code, _)| code == 200) && node.owns_admin_port();
        }
    }
    Ok(())
}

/// Handles a request from `quorate dev restart` and returns the response.
fn restart(program: Program<'_>, dir: &Path, nodes: &mut [Node], request: &str) -> Result<String> {
    let arguments = request.strip_prefix("restart ").unwrap_or_default();
    let (id, binary) = arguments.split_once(' ').unwrap_or((arguments, nodes::SELF_EXE));
    let id = id.parse::<u8>().ok();
    let node = nodes.iter_mut().find(|node| Some(node.spec.id) == id);
    let node = node.with_context(|| format!("no such node: {request}"))?;

    // The process may just have been killed, and needs a moment to free its memory before it exits.
    let started_at = Instant::now();
    while node.poll_exit().is_none() && node.is_alive() {
        if started_at.elapsed() > EXIT_TIMEOUT {
            bail!("node {} runs as process {}; end it first", node.spec.id, node.pid());
        }
        std::thread::sleep(Duration::from_millis(10));
    }

    *node = Node::start(program, &node.spec, binary)?;
    let response = format!("node {} runs as process {}", node.spec.id, node.pid());
    write_cluster_file(dir, nodes)?;
    Ok(response)
}

/// Stops all nodes with SIGTERM, so that the leader transfers leadership and clients are notified.
/// Nodes that do not stop in time are killed.
fn stop(nodes: &mut [Node]) {
    nodes.iter().filter(|node| node.is_alive()).for_each(|node| node.signal(Signal::TERM));

    let started_at = Instant::now();
    while nodes.iter_mut().any(|node| node.poll_exit().is_none() && node.is_alive()) {
        if started_at.elapsed() > STOP_TIMEOUT {
            for node in nodes.iter().filter(|node| node.is_alive()) {
                eprintln!("node {} does not stop; killing it", node.spec.id);
                node.signal(Signal::KILL);
            }
        }
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Replaces `cluster.json` atomically, so that readers never see a partial file.
fn write_cluster_file(dir: &Path, nodes: &[Node]) -> Result<()> {
    let temp_path = dir.join("cluster.json.new");
    let path = dir.join("cluster.json");
    let node_objects: Vec<_> = nodes.iter().map(Node::to_json).collect();
    let text = format!("{:#}\n", serde_json::json!({ "nodes": node_objects }));
    std::fs::write(&temp_path, text)
        .and_then(|()| std::fs::rename(&temp_path, &path))
        .map_err(|e| path_error(&path, e))
}

fn format_table(nodes: &[Node]) -> String {
    let mut text = String::from("node      pid");
    nodes[0].spec.ports.iter().for_each(|(door, _)| text += &format!("  {door:>6}"));
    for node in nodes {
        text += &format!("\n{:>4} {:>8}", node.spec.id, node.pid());
        node.spec
            .ports
            .iter()
            .for_each(|(door, port)| text += &format!("  {port:>0$}", door.len().max(6)));
    }
    text + "\n"
}

/// Locks the directory, so that only one `quorate dev` runs in it.
fn lock(dir: &Path) -> Result<File> {
    let path = dir.join("dev.lock");
    let file = File::options()
        .write(true)
        .create(true)
        .truncate(false)
        .open(&path)
        .map_err(|e| path_error(&path, e))?;

    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => {
            bail!("another `quorate dev` runs in {}; stop it or pass another --data", dir.display())
        }
        Err(TryLockError::Error(e)) => Err(path_error(&path, e)),
    }
}
