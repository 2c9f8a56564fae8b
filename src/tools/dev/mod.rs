//! `quorate dev`: a cluster of local processes, which end with this one.
//!
//! The directory has a configuration, a log file and a data directory for each node. While the nodes run, it also has
//! `cluster.json`, and a socket on which this process listens for `quorate dev restart`.

mod control;
mod nodes;

use std::fs::{DirBuilder, File, OpenOptions, TryLockError};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use control::Control;
use nodes::{Cluster, Node};

use crate::tools::http;

#[derive(clap::Args)]
pub struct Args {
    #[command(subcommand)]
    action: Option<Action>,
    /// Number of nodes [default: as many as DIR has, 1 for a new cluster]
    #[arg(long)]
    nodes: Option<u8>,
    /// Directory of the cluster; an existing cluster continues.
    #[arg(long, default_value = "./quorate-data", global = true)]
    data: PathBuf,
    /// Number to add to every port.
    #[arg(long)]
    port_offset: Option<u16>,
    /// Client connections of each node [default: as in its configuration]
    #[arg(long)]
    connections: Option<usize>,
    /// Number of cores among which each node divides its work [default: its share of the machine's]
    #[arg(long)]
    cores: Option<usize>,
    /// Disk space for all nodes together, such as 20G [default: the space of the file system]
    #[arg(long)]
    disk: Option<quorate_drive::config::Size>,
    /// Memory for each node, such as 2G [default: an equal share of four fifths of the machine's]
    #[arg(long)]
    memory: Option<quorate_drive::config::Size>,
}

#[derive(clap::Subcommand)]
enum Action {
    /// Start a node of a running `quorate dev` again after it has died.
    Restart {
        /// The node's id.
        id: u8,
        /// The binary to start, for example to try another release on one node [default: the one that runs the others]
        #[arg(long)]
        program: Option<PathBuf>,
    },
}

/// The time limit for a killed process to disappear.
const DEATH_PATIENCE: Duration = Duration::from_secs(1);

/// The time limit for a cluster to elect a leader.
const READY_PATIENCE: Duration = Duration::from_secs(60);

/// The time limit for a node to hand over and to stop.
const STOP_PATIENCE: Duration = Duration::from_secs(10);

/// How often this process checks its children, requests and signals.
const ROUND: Duration = Duration::from_millis(50);

pub fn run(args: Args) -> Result<(), String> {
    if let Some(Action::Restart { id, program }) = args.action {
        let program = program.map(|path| path.canonicalize().map_err(|e| format!("{}: {e}", path.display())));
        let program = program.transpose()?.unwrap_or_default();
        let request = format!("restart {id} {}", program.display());
        return control::ask(&args.data, request.trim()).map(|answer| println!("{answer}"));
    }
    block_signals();
    let dir = args.data;
    DirBuilder::new().recursive(true).mode(0o700).create(&dir).map_err(|e| at(&dir, e))?;
    let dir = dir.canonicalize().map_err(|e| at(&dir, e))?;
    let _lock = lock(&dir)?;
    let _ = std::fs::remove_file(dir.join("cluster.json"));
    let mut spec =
        Cluster::prepare(&dir, args.nodes, args.port_offset, args.connections, args.disk.map(|size| size.0))?;
    for node in &mut spec.nodes {
        (node.divided_for, node.memory) = (args.cores, args.memory.map_or(node.memory, |size| size.0));
    }
    let control = Control::open(&dir)?;

    let mut nodes = Vec::new();
    for at in &spec.nodes {
        nodes.push(Node::start(at, nodes::OWN_IMAGE)?);
    }
    if let Err(why) = await_ready(&mut nodes) {
        stop(&mut nodes);
        return Err(why);
    }
    write_cluster(&dir, &nodes)?;
    print!("{}", table(&nodes));
    println!("dashboard: http://{}/#token={}", nodes[0].spec.admin(), *nodes::TOKEN);
    println!("ready; {} lists them; Ctrl-C stops them", dir.join("cluster.json").display());
    while !signalled(ROUND) {
        for node in &mut nodes {
            if let Some(how) = node.poll_death() {
                eprintln!(
                    "node {} has died ({how}); its log is {}; start it with `quorate dev restart {} --data {}`",
                    node.spec.id,
                    node.spec.log.display(),
                    node.spec.id,
                    dir.display()
                );
            }
        }
        control.serve(|request| restart(&dir, &mut nodes, request));
    }
    let _ = std::fs::remove_file(dir.join("cluster.json"));
    stop(&mut nodes);
    Ok(())
}

fn await_ready(nodes: &mut [Node]) -> Result<(), String> {
    let begin = Instant::now();
    let mut ready = vec![false; nodes.len()];
    while ready.contains(&false) {
        if signalled(ROUND) {
            return Err("stopped before every node was ready".into());
        }
        if begin.elapsed() > READY_PATIENCE {
            let late: Vec<_> = nodes.iter().zip(&ready).filter(|(_, ready)| !**ready).collect();
            let late: Vec<_> = late.iter().map(|(node, _)| node.spec.log.display().to_string()).collect();
            return Err(format!("not ready after {READY_PATIENCE:?}; see {}", late.join(", ")));
        }
        for (node, ready) in nodes.iter_mut().zip(&mut ready) {
            if let Some(how) = node.poll_death() {
                return Err(format!("node {} did not start ({how}): {}", node.spec.id, node.last_words()));
            }
            let answer =
                http::ask(&http::Door::plain(node.spec.admin()), "GET", "/readyz", Duration::from_secs(2));
            *ready = *ready || answer.is_ok_and(|(code, _)| code == 200) && node.has_its_port();
        }
    }
    Ok(())
}

/// Carries out a request of `quorate dev restart`, and returns the answer.
fn restart(dir: &Path, nodes: &mut [Node], request: &str) -> Result<String, String> {
    let wanted = request.strip_prefix("restart ").unwrap_or_default();
    let (id, program) = wanted.split_once(' ').unwrap_or((wanted, nodes::OWN_IMAGE));
    let id = id.parse::<u8>().ok();
    let node = nodes.iter_mut().find(|node| Some(node.spec.id) == id);
    let node = node.ok_or_else(|| format!("no such node: {request}"))?;
    // Waits for a process that was just killed: it takes a moment to free its memory.
    let begin = Instant::now();
    while node.poll_death().is_none() && node.is_alive() {
        if begin.elapsed() > DEATH_PATIENCE {
            return Err(format!("node {} runs as process {}; end it first", node.spec.id, node.pid()));
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    *node = Node::start(&node.spec, program)?;
    let answer = format!("node {} runs as process {}", node.spec.id, node.pid());
    write_cluster(dir, nodes)?;
    Ok(answer)
}

/// Sends TERM first, so that leaders hand over and clients are notified. Nodes that do not stop in time are killed.
fn stop(nodes: &mut [Node]) {
    nodes.iter().filter(|node| node.is_alive()).for_each(|node| node.signal(libc::SIGTERM));
    let begin = Instant::now();
    while nodes.iter_mut().any(|node| node.poll_death().is_none() && node.is_alive()) {
        if begin.elapsed() > STOP_PATIENCE {
            nodes.iter().filter(|node| node.is_alive()).for_each(|node| {
                eprintln!("node {} does not stop; killing it", node.spec.id);
                node.signal(libc::SIGKILL);
            });
        }
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Replaces the file atomically: readers see either the old or the new one.
fn write_cluster(dir: &Path, nodes: &[Node]) -> Result<(), String> {
    let (part, whole) = (dir.join("cluster.json.new"), dir.join("cluster.json"));
    let list: Vec<_> = nodes.iter().map(Node::json).collect();
    let text = format!("{:#}\n", serde_json::json!({ "nodes": list }));
    std::fs::write(&part, text).and_then(|()| std::fs::rename(&part, &whole)).map_err(|e| at(&whole, e))
}

fn table(nodes: &[Node]) -> String {
    let mut text = String::from("node      pid");
    nodes[0].spec.ports.iter().for_each(|(door, _)| text += &format!("  {door:>6}"));
    for node in nodes {
        text += &format!("\n{:>4} {:>8}", node.spec.id, node.pid());
        node.spec.ports.iter().for_each(|(door, port)| text += &format!("  {port:>0$}", door.len().max(6)));
    }
    text + "\n"
}

/// Only one `quorate dev` may run in a directory.
fn lock(dir: &Path) -> Result<File, String> {
    let path = dir.join("dev.lock");
    let file =
        OpenOptions::new().write(true).create(true).truncate(false).open(&path).map_err(|e| at(&path, e))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => {
            Err(format!("another `quorate dev` runs in {}; stop it or pass another --data", dir.display()))
        }
        Err(TryLockError::Error(e)) => Err(at(&path, e)),
    }
}

fn at(path: &Path, why: impl std::fmt::Display) -> String {
    format!("{}: {why}; check --data", path.display())
}

const SIGNALS: [libc::c_int; 3] = [libc::SIGTERM, libc::SIGINT, libc::SIGHUP];

fn signal_set() -> libc::sigset_t {
    // SAFETY: sigemptyset initialises the set before sigaddset changes it.
    unsafe {
        let mut set = std::mem::zeroed();
        libc::sigemptyset(&mut set);
        SIGNALS.iter().for_each(|signal| assert_eq!(libc::sigaddset(&mut set, *signal), 0));
        set
    }
}

fn block_signals() {
    // SAFETY: the set is live and only read.
    let result = unsafe { libc::pthread_sigmask(libc::SIG_BLOCK, &signal_set(), std::ptr::null_mut()) };
    assert_eq!(result, 0);
}

/// Waits for a signal to stop, for at most `span`.
fn signalled(span: Duration) -> bool {
    let limit = libc::timespec { tv_sec: span.as_secs() as i64, tv_nsec: i64::from(span.subsec_nanos()) };
    // SAFETY: set and limit are live and only read; no info is asked for.
    unsafe { libc::sigtimedwait(&signal_set(), std::ptr::null_mut(), &limit) > 0 }
}
