//! The nodes of a local cluster: their configurations and their processes.

use std::fs::OpenOptions;
use std::io::Write;
use std::net::SocketAddr;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::LazyLock;

use anyhow::{Context, Result, anyhow, bail};
use quorate_doors as doors;
use quorate_runtime as runtime;
use quorate_runtime::admin::token;
use quorate_runtime::config;
use rustix::process::{Pid, Signal, kill_process};

use crate::tools::config_file::ConfigArgs;
use crate::tools::dev::{Args, path_error};
use crate::tools::{doctor, private_file};

/// Returns the name of each listener, with the port number that the first node uses.
fn listeners() -> impl Iterator<Item = (&'static str, u16)> {
    let doors = doors::listeners().filter_map(|(_, spec)| Some((spec.name, spec.dev_port?)));
    doors.chain([("admin", 7470), ("peer", 7400)])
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

    fn load_config(&self) -> Result<config::Config> {
        ConfigArgs { config: Some(self.config.clone()), ..ConfigArgs::default() }.load()
    }

    /// Reads the ports from the node's configuration. An existing cluster must keep its ports,
    /// because its log records the members' addresses. If `must_match` is set, a configured port
    /// that differs from the requested one is an error.
    fn load_ports(&mut self, dir: &Path, must_match: bool) -> Result<()> {
        let config = self.load_config()?;
        let address_of = |name: &str| {
            let listener =
                config.listen.iter().find(|(listener, _)| runtime::door_name(*listener) == name);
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
pub fn prepare_cluster(dir: &Path, args: &Args) -> Result<Vec<NodeSpec>> {
    let config_path = |id: u8| dir.join(format!("node-{id}.toml"));
    let log_path = |id: u8| dir.join(format!("node-{id}.log"));
    let existing_count = (1..=NODES_MAX).take_while(|id| config_path(*id).exists()).count() as u8;
    // If there are no configuration files, `bootstrap` runs below and deletes any data that an
    // interrupted attempt has left. A log file proves that nodes have run here, in which case their
    // data must not be deleted.
    if existing_count == 0
        && let Some(log) = (1..=NODES_MAX).map(log_path).find(|log| log.exists())
    {
        let [config, log] = [config_path(1), log].map(|path| path.display().to_string());
        bail!(
            "{config} is missing, but {log} shows that nodes have run here; put it back, or pass \
             another --data"
        );
    }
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
    let disk_bytes = match args.disk {
        Some(size) => size.0 / u64::from(count),
        None => runtime::disk_space::space_per_node(dir, count.into())
            .map_err(|e| path_error(dir, e))?,
    };
    let memory_share =
        (runtime::budget::default() / u64::from(count)).max(runtime::budget::BUDGET_MIN);
    let port_offset = args.port_offset.unwrap_or(0);
    let topology = runtime::detect_topology();
    let cpus = topology.physical_cores(usize::MAX).concat();
    let cores_per_node =
        if count > 1 { topology.quota.unwrap_or(cpus.len()) / usize::from(count) } else { 0 };
    let build_spec = |id: u8| {
        let port = |(door, base): (&'static str, u16)| {
            let port =
                base.checked_add(port_offset).and_then(|port| port.checked_add(u16::from(id) - 1));
            port.map(|port| (door, port))
                .with_context(|| format!("--port-offset {port_offset}: ports end at 65535"))
        };
        let doors = listeners().filter(|(door, _)| count > 1 || *door != "peer");
        let first_core = usize::from(id - 1) * cores_per_node;
        anyhow::Ok(NodeSpec {
            id,
            ports: doors.map(port).collect::<Result<_, _>>()?,
            config: config_path(id),
            log: log_path(id),
            cores: cpus[first_core..][..cores_per_node].to_vec(),
            core_count: args.cores,
            max_connections: args.max_connections,
            serve_flags: args.serve_flags.clone(),
            disk_bytes,
            memory_bytes: args.memory.map_or(memory_share, |size| size.0),
        })
    };
    let mut specs = (1..=count).map(build_spec).collect::<Result<Vec<_>>>()?;
    match existing_count {
        0 => bootstrap(dir, &specs)?,
        _ => specs
            .iter_mut()
            .try_for_each(|spec| spec.load_ports(dir, args.port_offset.is_some()))?,
    }
    Ok(specs)
}

/// Converts a startup error for display. `DiskTooSmall` reports the space that one node needs. The
/// message multiplies it by `node_count`, because `--disk` covers all nodes together.
fn describe_error(error: runtime::StartError, node_count: u64) -> anyhow::Error {
    match error {
        runtime::StartError::DiskTooSmall { available_mib, required_mib, .. } if node_count > 1 => {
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
fn bootstrap(dir: &Path, nodes: &[NodeSpec]) -> Result<()> {
    let cluster = format!("{:032x}", runtime::random_cluster_id().0);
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
        // In a development cluster, allow all of ZooKeeper's four-letter commands. Disable the
        // limit of connections per address, because all clients have the same address.
        text += "zk-four-letter-words = [\"*\"]\nzk-max-conns-per-address = 0\n";
        let _ = std::fs::remove_dir_all(&data_dir);
        let args = config::Args {
            disk: Some(config::Size(node.disk_bytes)),
            ..config::Args::from_toml(&text)?
        };
        runtime::format(&args.check(runtime::detect_topology())?, false)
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
    pub fn start(spec: &NodeSpec, program: &str) -> Result<Node> {
        let log = OpenOptions::new().create(true).append(true).open(&spec.log);
        let log = log.map_err(|e| path_error(&spec.log, e))?;
        let log_copy = log.try_clone().map_err(|e| path_error(&spec.log, e))?;
        let mut command = Command::new(program);
        command
            .arg0("quorate")
            .arg("serve")
            .arg("--config")
            .arg(&spec.config)
            .args(&spec.serve_flags);
        if let Some(connections) = spec.max_connections {
            command.arg("--max-connections").arg(connections.to_string());
        }
        if let Some(cores) = spec.core_count {
            command.arg("--cores").arg(cores.to_string());
        }
        // A limit that the user has written into the configuration takes precedence.
        let config = spec.load_config()?;
        command.arg("--disk").arg(config.disk_limit.unwrap_or(spec.disk_bytes).to_string());
        if program == SELF_EXE {
            // Pass these flags only if the node runs the same binary as this process, because
            // another release may not support them.
            command.args(["--admin-write", "--consul-loopback-checks=true"]);
            command
                .arg("--memory")
                .arg(config.memory_limit.unwrap_or(spec.memory_bytes).to_string());
        }
        command.envs([runtime::tunables_env()]).env(token::ENV_VAR, &*TOKEN);
        command.stdin(Stdio::null()).stdout(log_copy).stderr(log);
        // Ctrl-C in a terminal must reach only this process, which then stops the nodes.
        command.process_group(0);
        let parent_pid = std::process::id();
        let cores = spec.cores.clone();
        // SAFETY: between fork and exec, the closure only makes system calls and allocates no
        // memory.
        unsafe {
            command.pre_exec(move || {
                libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL);
                if libc::getppid() as u32 != parent_pid {
                    // The parent died before the call to prctl, so no signal would end this
                    // process.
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
        let child = command
            .spawn()
            .with_context(|| format!("node {} does not start from {program}", spec.id))?;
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
