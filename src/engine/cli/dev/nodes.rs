//! The nodes of a local cluster: their configurations and their processes.

use std::fs::OpenOptions;
use std::io::Write;
use std::net::SocketAddr;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::LazyLock;

use anyhow::{Context, Result, anyhow, bail};
use quorate_runtime::{self as runtime};
use quorate_server::Registry;
use quorate_server::admin::token;
use quorate_server::config::{Config, RawConfig, Size};
use rustix::process::{Pid, Signal, kill_process};

use super::options::{Args, PluginSettings, path_error};
use crate::{config_file, doctor, private_file};

/// The program whose nodes run.
#[derive(Clone, Copy)]
pub struct Program<'a> {
    pub name: &'a str,
    pub registry: &'a Registry,
    pub settings: &'a PluginSettings,
}

impl Program<'_> {
    /// Returns the name of each listener, with the port number that the first node uses.
    fn listeners(&self) -> impl Iterator<Item = (&'static str, u16)> {
        let doors = self.registry.protocols.listeners();
        let doors = doors.filter_map(|(_, spec)| Some((spec.name, spec.dev_port?)));
        doors.chain([("admin", 7470), ("peer", 7400)])
    }

    /// Returns the ports of node `id`.
    fn ports(&self, id: u8, offset: u16, has_peers: bool) -> Result<Vec<(&'static str, u16)>> {
        let shift = |(door, base): (&'static str, u16)| {
            let port =
                base.checked_add(offset).and_then(|port| port.checked_add(u16::from(id) - 1));
            port.map(|port| (door, port))
                .with_context(|| format!("--port-offset {offset}: ports end at 65535"))
        };
        self.listeners().filter(|(door, _)| has_peers || *door != "peer").map(shift).collect()
    }
}

/// The maximum number of nodes. The nodes use consecutive port numbers for each listener, so with
/// more nodes, the port ranges of two listeners would overlap.
const NODES_MAX: u8 = 9;

#[derive(Clone)]
pub struct NodeSpec {
    pub id: u8,
    pub ports: Vec<(&'static str, u16)>,
    pub config: PathBuf,
    pub log: PathBuf,
    /// The cores reserved for this node. If empty, the node shares all cores with the others.
    cores: Vec<usize>,
    /// The value of `--cores`, which overrides the number of cores for which the node starts
    /// threads.
    core_count: Option<usize>,
    max_connections: Option<usize>,
    serve_flags: Vec<String>,
    /// The node's disk limit, an equal share of the cluster's total.
    disk_bytes: u64,
    /// The node's memory budget. A limit in the node's configuration file takes precedence.
    memory_bytes: u64,
}

impl NodeSpec {
    pub fn admin_address(&self) -> SocketAddr {
        SocketAddr::from((
            [127, 0, 0, 1],
            self.port("admin").expect("every node has an admin port"),
        ))
    }

    fn port(&self, name: &str) -> Option<u16> {
        self.ports.iter().find(|(door, _)| *door == name).map(|(_, port)| *port)
    }

    fn load_config(&self, registry: &Registry) -> Result<Config> {
        let keys = config_file::read_args_file(registry, Some(&self.config), "--config")?;
        keys.check(quorate_server::detect_topology())
            .with_context(|| self.config.display().to_string())
    }

    /// Reads the ports from the node's configuration. An existing cluster must keep its ports,
    /// because its log records the members' addresses. If `must_match` is set, a configured port
    /// that differs from the requested one is an error.
    fn load_ports(&mut self, registry: &Registry, dir: &Path, must_match: bool) -> Result<()> {
        let config = self.load_config(registry)?;
        let address_of = |name: &str| {
            let listener =
                config.listen.iter().find(|(listener, _)| config.listener_name(*listener) == name);
            if name == "admin" { config.admin } else { listener.map(|(_, address)| *address) }
        };

        // A cluster created by an older release may have fewer doors.
        self.ports
            .retain(|(door, _)| ["admin", "peer"].contains(door) || address_of(door).is_some());
        for (door, port) in &mut self.ports {
            let configured_port = address_of(door)
                .with_context(|| format!("{}: no {door} port", self.config.display()))?
                .port();
            if must_match && configured_port != *port {
                bail!(
                    "{} holds a cluster whose {door} port is {configured_port}; leave out \
                     --port-offset, or pass another --data",
                    dir.display()
                );
            }
            *port = configured_port;
        }
        Ok(())
    }
}

/// Loads the cluster in `dir`, or bootstraps a new cluster.
pub fn prepare_cluster(program: Program<'_>, dir: &Path, args: &Args) -> Result<Vec<NodeSpec>> {
    let existing_count = count_existing_nodes(dir)?;
    let count = args.nodes.unwrap_or(existing_count.max(1));
    if existing_count != 0 && count != existing_count {
        bail!(
            "{} holds a cluster of {existing_count}; pass --nodes {existing_count}, or another \
             --data for one of {count}",
            dir.display()
        );
    }
    if !(1..=NODES_MAX).contains(&count) {
        bail!("--nodes {count}: from 1 to {NODES_MAX}");
    }

    let mut specs = divide_host(program, dir, args, count)?;
    if existing_count == 0 {
        bootstrap(program, dir, &specs)?;
    } else {
        for spec in &mut specs {
            spec.load_ports(program.registry, dir, args.port_offset.is_some())?;
        }
    }
    Ok(specs)
}

fn config_path(dir: &Path, id: u8) -> PathBuf {
    dir.join(format!("node-{id}.toml"))
}

fn log_path(dir: &Path, id: u8) -> PathBuf {
    dir.join(format!("node-{id}.log"))
}

fn count_existing_nodes(dir: &Path) -> Result<u8> {
    let count = (1..=NODES_MAX).take_while(|id| config_path(dir, *id).exists()).count() as u8;

    // If there are no configuration files, `bootstrap` deletes any data that an interrupted attempt
    // has left. A log file proves that nodes have run here, so their data must not be deleted.
    let mut logs = (1..=NODES_MAX).map(|id| log_path(dir, id));
    if count == 0
        && let Some(log) = logs.find(|log| log.exists())
    {
        bail!(
            "{} is missing, but {} shows that nodes have run here; put it back, or pass another \
             --data",
            config_path(dir, 1).display(),
            log.display()
        );
    }
    Ok(count)
}

/// Gives each of `count` nodes its ports, and its share of the disk, the memory and the cores.
fn divide_host(program: Program<'_>, dir: &Path, args: &Args, count: u8) -> Result<Vec<NodeSpec>> {
    let disk_bytes = match args.disk {
        Some(Size(bytes)) => bytes / u64::from(count),
        None => quorate_server::disk_space::space_per_node(dir, count.into())
            .map_err(|e| path_error(dir, e))?,
    };
    let memory_bytes = match args.memory {
        Some(Size(bytes)) => bytes,
        None => (runtime::budget::default() / u64::from(count)).max(runtime::budget::BUDGET_MIN),
    };

    let topology = quorate_server::detect_topology();
    let cpus = topology.physical_cores(usize::MAX).concat();
    let cores_per_node =
        if count > 1 { topology.quota.unwrap_or(cpus.len()) / usize::from(count) } else { 0 };

    let build_spec = |id: u8| {
        let first_core = usize::from(id - 1) * cores_per_node;
        Ok(NodeSpec {
            id,
            ports: program.ports(id, args.port_offset.unwrap_or(0), count > 1)?,
            config: config_path(dir, id),
            log: log_path(dir, id),
            cores: cpus[first_core..][..cores_per_node].to_vec(),
            core_count: args.cores,
            max_connections: args.max_connections,
            serve_flags: args.serve_flags.clone(),
            disk_bytes,
            memory_bytes,
        })
    };
    (1..=count).map(build_spec).collect()
}

/// Converts a startup error for display. `DiskTooSmall` reports the space that one node needs. The
/// message multiplies it by `node_count`, because `--disk` covers all nodes together.
fn describe_error(error: quorate_server::StartError, node_count: u64) -> anyhow::Error {
    match error {
        quorate_server::StartError::DiskTooSmall { available_mib, required_mib, .. }
            if node_count > 1 =>
        {
            anyhow!(
                "each of the {node_count} nodes gets {available_mib} MiB, but an empty node needs \
                 {required_mib}: pass --disk {}M or more, on a file system with that much free \
                 space",
                required_mib * node_count
            )
        }
        error => error.into(),
    }
}

/// Bootstraps a new cluster by formatting the data directories and writing the configuration files.
/// The file of the first node is written last, so that an interrupted bootstrap can be detected and
/// repeated.
fn bootstrap(program: Program<'_>, dir: &Path, nodes: &[NodeSpec]) -> Result<()> {
    let cluster = format!("{:032x}", quorate_server::random_cluster_id().0);
    let member_entry =
        |node: &NodeSpec| Some(format!("\"{}=127.0.0.1:{}\"", node.id, node.port("peer")?));
    let members = nodes.iter().filter_map(member_entry).collect::<Vec<_>>().join(", ");

    let secret_path = dir.join("peer.secret");
    if !members.is_empty() {
        let secret: String = (0..4).map(|_| format!("{:016x}", runtime::random())).collect();
        let file = private_file::create(&secret_path);
        file.and_then(|mut file| writeln!(file, "{secret}"))
            .map_err(|e| path_error(&secret_path, e))?;
    }

    for node in nodes.iter().rev() {
        let data_dir = dir.join(format!("node-{}", node.id));
        let mut text =
            format!("node = {}\ndata = {:?}\ncluster = \"{cluster}\"\n", node.id, data_dir);
        if !members.is_empty() {
            // Each node gets only its share of the cores. With more event loops, the nodes would
            // compete for the host's cores.
            let cores = node.cores.len().max(1);
            text += &format!(
                "members = [{members}]\npeer-secret = {secret_path:?}\ncores = {cores}\npin = \
                 \"no\"\n"
            );
        }
        for (door, port) in node.ports.iter().filter(|(door, _)| *door != "peer") {
            text += &format!("{door} = \"127.0.0.1:{port}\"\n");
        }
        text += &program.settings.config;

        let _ = std::fs::remove_dir_all(&data_dir);
        let mut keys = RawConfig::from_toml(program.registry, &text)?;
        keys.engine.disk = Some(Size(node.disk_bytes));
        quorate_server::format(&keys.check(quorate_server::detect_topology())?, false)
            .map_err(|error| describe_error(error, nodes.len() as u64))?;
        std::fs::write(&node.config, text).map_err(|e| path_error(&node.config, e))?;
    }
    Ok(())
}

/// A path to the binary of this process. It stays valid even if a build has replaced the file.
pub const SELF_EXE: &str = "/proc/self/exe";

/// An admin token that all nodes accept, so that the dashboard can fail over from one node to
/// another.
pub static TOKEN: LazyLock<String> =
    LazyLock::new(|| token::from_environment().unwrap_or_else(token::generate));

/// The process of a node.
pub struct Node {
    pub spec: NodeSpec,
    child: Child,
    has_exited: bool,
}

impl Node {
    /// Starts the node from the executable file `binary`.
    pub fn start(program: Program<'_>, spec: &NodeSpec, binary: &str) -> Result<Node> {
        let log = OpenOptions::new().create(true).append(true).open(&spec.log);
        let log = log.map_err(|e| path_error(&spec.log, e))?;
        let log_copy = log.try_clone().map_err(|e| path_error(&spec.log, e))?;

        let mut command = serve_command(program, spec, binary)?;
        command.envs([runtime::tunables_env()]).env(token::ENV_VAR, &*TOKEN);
        command.stdin(Stdio::null()).stdout(log_copy).stderr(log);
        confine(&mut command, spec.cores.clone());

        let child = command
            .spawn()
            .with_context(|| format!("node {} does not start from {binary}", spec.id))?;
        Ok(Node { spec: spec.clone(), child, has_exited: false })
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    pub fn is_alive(&self) -> bool {
        !self.has_exited
    }

    /// Whether the listener on the node's admin port belongs to this child rather than to an older
    /// process.
    pub fn owns_admin_port(&self) -> bool {
        doctor::has_socket(self.pid(), &doctor::listening_sockets(self.spec.admin_address().port()))
    }

    /// Returns the exit status if the process has exited. The status is returned only once.
    pub fn poll_exit(&mut self) -> Option<ExitStatus> {
        if self.has_exited {
            return None;
        }
        let status = self.child.try_wait().ok()??;
        self.has_exited = true;
        Some(status)
    }

    /// Sends a signal. The node must be alive, because the id of a reaped process can be reused.
    pub fn signal(&self, signal: Signal) {
        let _ = kill_process(Pid::from_child(&self.child), signal);
    }

    pub fn last_log_line(&self) -> String {
        let text = std::fs::read_to_string(&self.spec.log).unwrap_or_default();
        text.lines().last().unwrap_or("it printed nothing").to_owned()
    }

    pub fn to_json(&self) -> serde_json::Value {
        let mut value = serde_json::json!({ "id": self.spec.id, "pid": self.child.id() });
        for (door, port) in &self.spec.ports {
            value[door.replace('-', "_")] = format!("127.0.0.1:{port}").into();
        }
        value
    }
}

fn serve_command(program: Program<'_>, spec: &NodeSpec, binary: &str) -> Result<Command> {
    let mut command = Command::new(binary);
    command.arg0(program.name).args(["serve", "--config"]).arg(&spec.config);
    command.args(&spec.serve_flags);
    if let Some(connections) = spec.max_connections {
        command.arg("--max-connections").arg(connections.to_string());
    }
    if let Some(cores) = spec.core_count {
        command.arg("--cores").arg(cores.to_string());
    }

    // A limit that the user has written into the configuration takes precedence.
    let config = spec.load_config(program.registry)?;
    command.arg("--disk").arg(config.disk_limit.unwrap_or(spec.disk_bytes).to_string());

    // Pass these flags only if the node runs the same binary as this process, because another
    // release may not support them.
    if binary == SELF_EXE {
        command.arg("--admin-write").args(&program.settings.flags);
        command.arg("--memory").arg(config.memory_limit.unwrap_or(spec.memory_bytes).to_string());
    }
    Ok(command)
}

/// Makes the child end with this process, and run only on `cores`, unless that list is empty.
fn confine(command: &mut Command, cores: Vec<usize>) {
    // Ctrl-C in a terminal must reach only this process, which then stops the nodes.
    command.process_group(0);

    let parent_pid = std::process::id();
    // SAFETY: between fork and exec, the closure only makes system calls and allocates no memory.
    unsafe {
        command.pre_exec(move || {
            libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL);
            if libc::getppid() as u32 != parent_pid {
                // The parent died before the call to prctl, so no signal would end this process.
                libc::_exit(1);
            }

            if !cores.is_empty() {
                let mut set: libc::cpu_set_t = std::mem::zeroed();
                cores.iter().for_each(|core| libc::CPU_SET(*core, &mut set));
                libc::sched_setaffinity(0, size_of::<libc::cpu_set_t>(), &set);
            }
            Ok(())
        });
    }
}
