//! The nodes of a local cluster: their configurations and their processes.

use std::fs::{File, OpenOptions};
use std::io::Write;
use std::net::SocketAddr;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::LazyLock;

use anyhow::{Context, Result, anyhow, bail};
use quorate_doors as doors;
use quorate_runtime as runtime;
use quorate_runtime::admin::token;
use quorate_runtime::config;

use crate::tools::config_file;
use crate::tools::dev::path_error;
use crate::tools::private_file;

/// Returns the name of each listener, with the port number that the first node uses.
fn listeners() -> impl Iterator<Item = (&'static str, u16)> {
    let doors = doors::listeners().filter_map(|(_, spec)| Some((spec.name, spec.dev_port?)));
    doors.chain([("admin", 7470), ("peer", 7400)])
}

/// The maximum number of nodes. They use consecutive ports for each door, so more nodes would run into the ports of the next
/// door.
const NODES_MAX: u8 = 9;

pub struct Cluster {
    pub nodes: Vec<NodeSpec>,
}

#[derive(Clone)]
pub struct NodeSpec {
    pub id: u8,
    pub ports: Vec<(&'static str, u16)>,
    pub config: PathBuf,
    pub log: PathBuf,
    /// The cores reserved for this node. If empty, the node shares all cores with the others.
    cores: Vec<usize>,
    /// The number of cores for which the node starts threads, regardless of the available cores.
    pub core_count: Option<usize>,
    connections: Option<usize>,
    /// The node's disk limit, an equal share of the cluster's total.
    disk: u64,
    /// The node's memory budget, unless its configuration sets one.
    pub memory: u64,
}

impl NodeSpec {
    pub fn admin_address(&self) -> SocketAddr {
        let port = self.ports.iter().find(|(door, _)| *door == "admin").expect("every node has an admin port").1;
        SocketAddr::from(([127, 0, 0, 1], port))
    }
}

impl Cluster {
    /// Loads the cluster in `dir`, or bootstraps a new one.
    pub fn prepare(
        dir: &Path,
        requested: Option<u8>,
        offset: Option<u16>,
        connections: Option<usize>,
        disk: Option<u64>,
    ) -> Result<Cluster> {
        let config = |id: u8| dir.join(format!("node-{id}.toml"));
        let existing = (1..=NODES_MAX).take_while(|id| config(*id).exists()).count() as u8;
        // Without configuration files, `bootstrap` runs and deletes any data left by an interrupted attempt. A log file proves
        // that nodes have run here, so their data must not be deleted.
        if existing == 0
            && let Some(log) = (1..=NODES_MAX).map(|id| dir.join(format!("node-{id}.log"))).find(|log| log.exists())
        {
            bail!(
                "{} is missing, but {} shows that nodes have run here; put it back, or pass another --data",
                config(1).display(),
                log.display()
            );
        }
        let count = match (existing, requested) {
            (0, requested) => requested.unwrap_or(1),
            (existing, Some(requested)) if requested != existing => {
                bail!(
                    "{} holds a cluster of {existing}; pass --nodes {existing}, or another --data for one of {requested}",
                    dir.display()
                );
            }
            (existing, _) => existing,
        };
        if !(1..=NODES_MAX).contains(&count) {
            bail!("--nodes {count}: from 1 to {NODES_MAX}");
        }
        let disk = match disk {
            Some(disk) => disk / u64::from(count),
            None => runtime::disk_space::space_per_node(dir, count.into()).map_err(|e| path_error(dir, e))?,
        };
        let port_offset = offset.unwrap_or(0);
        let online_cores = std::thread::available_parallelism().map_or(1, usize::from);
        let cores_per_node = if count > 1 { online_cores / usize::from(count) } else { 0 };
        let spec = |id: u8| {
            let port = |(door, base): (&'static str, u16)| {
                let port = base.checked_add(port_offset).and_then(|port| port.checked_add(u16::from(id) - 1));
                port.map(|port| (door, port))
                    .with_context(|| format!("--port-offset {port_offset}: ports end at 65535"))
            };
            let doors = listeners().filter(|(door, _)| count > 1 || *door != "peer");
            let first_core = usize::from(id - 1) * cores_per_node;
            anyhow::Ok(NodeSpec {
                id,
                ports: doors.map(port).collect::<Result<_, _>>()?,
                config: config(id),
                log: dir.join(format!("node-{id}.log")),
                cores: (first_core..first_core + cores_per_node).collect(),
                core_count: None,
                connections,
                disk,
                memory: (runtime::budget::default() / u64::from(count)).max(runtime::budget::BUDGET_MIN),
            })
        };
        let mut cluster = Cluster { nodes: (1..=count).map(spec).collect::<Result<_, _>>()? };
        if existing == 0 {
            cluster.bootstrap(dir)?
        } else {
            cluster.load_ports(dir, offset)?
        }
        Ok(cluster)
    }

    /// Formats a startup error. `DiskTooSmall` reports the space for one node, so it is scaled to match `--disk`, which covers
    /// all nodes.
    fn describe_error(&self, error: runtime::StartError) -> anyhow::Error {
        match (error, self.nodes.len() as u64) {
            (runtime::StartError::DiskTooSmall { available_mib, required_mib, .. }, count @ 2..) => anyhow!(
                "each of the {count} nodes gets {available_mib} MiB, but an empty node needs {required_mib}: pass --disk {}M or more, \
                 on a file system with that much free space",
                required_mib * count
            ),
            (error, _) => error.into(),
        }
    }

    /// Bootstraps a new cluster by formatting the data directories and writing the configurations. The first node's configuration
    /// is written last and marks completion, so an interrupted bootstrap starts over.
    fn bootstrap(&self, dir: &Path) -> Result<()> {
        let cluster = format!("{:016x}{:016x}", runtime::random(), runtime::random());
        let members: Vec<String> = self
            .nodes
            .iter()
            .filter_map(|node| {
                let (_, port) = node.ports.iter().find(|(door, _)| *door == "peer")?;
                Some(format!("\"{}=127.0.0.1:{port}\"", node.id))
            })
            .collect();
        let secret = dir.join("peer.secret");
        if !members.is_empty() {
            let random_secret: String = (0..4).map(|_| format!("{:016x}", runtime::random())).collect();
            let file = private_file::create(&secret);
            file.and_then(|mut file| writeln!(file, "{random_secret}")).map_err(|e| path_error(&secret, e))?;
        }
        for node in self.nodes.iter().rev() {
            let data_dir = dir.join(format!("node-{}", node.id));
            let mut text = format!("node = {}\ndata = {:?}\ncluster = \"{cluster}\"\n", node.id, data_dir);
            if !members.is_empty() {
                // Each node gets only its share of the cores: with more loops, the nodes of one host would compete for them.
                text += &format!(
                    "members = [{}]\npeer-secret = {secret:?}\ncores = {}\npin = \"no\"\n",
                    members.join(", "),
                    node.cores.len().max(1)
                );
            }
            for (door, port) in node.ports.iter().filter(|(door, _)| *door != "peer") {
                text += &format!("{door} = \"127.0.0.1:{port}\"\n");
            }
            // In a development cluster, allow all four-letter words. Disable the per-address limit, because all clients have the
            // same address.
            text += "zk-four-letter-words = [\"*\"]\nzk-max-conns-per-address = 0\n";
            let _ = std::fs::remove_dir_all(&data_dir);
            let args = config::Args::from_toml(&text)?;
            let args = config::Args { disk: Some(config::Size(node.disk)), ..args };
            let node_config = args.check(1)?;
            runtime::format(&node_config, false).map_err(|e| self.describe_error(e))?;
            std::fs::write(&node.config, text).map_err(|e| path_error(&node.config, e))?;
        }
        Ok(())
    }

    /// Reads the ports from the nodes' configurations. An existing cluster must keep its ports, because its log records the
    /// members' addresses.
    fn load_ports(&mut self, dir: &Path, offset: Option<u16>) -> Result<()> {
        for node in &mut self.nodes {
            let node_config =
                config_file::load_config(Some(&node.config), config::Args::default(), config::Args::default())?;
            // A cluster created by an older release may have fewer doors.
            let has_listener =
                |name: &str| node_config.listen.iter().any(|(listener, _)| runtime::door_name(*listener) == name);
            node.ports.retain(|(door, _)| ["admin", "peer"].contains(door) || has_listener(door));
            for (door, port) in &mut node.ports {
                let existing = match *door {
                    "admin" => node_config.admin,
                    _ => node_config
                        .listen
                        .iter()
                        .find(|(listener, _)| runtime::door_name(*listener) == *door)
                        .map(|(_, address)| *address),
                };
                let existing = existing.with_context(|| format!("{}: no {door} port", node.config.display()))?.port();
                if offset.is_some() && existing != *port {
                    bail!(
                        "{} holds a cluster whose {door} port is {existing}; leave out --port-offset, or pass another --data",
                        dir.display()
                    );
                }
                *port = existing;
            }
        }
        Ok(())
    }
}

/// The binary of this process, even if its file has been replaced by a build.
pub const SELF_EXE: &str = "/proc/self/exe";

/// An admin token that all nodes accept, so that the dashboard can move between them.
pub static TOKEN: LazyLock<String> = LazyLock::new(|| token::from_environment().unwrap_or_else(token::generate));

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
        let copy = |log: &File| log.try_clone().map_err(|e| path_error(&spec.log, e));
        let mut command = Command::new(program);
        command.arg0("quorate").arg("serve").arg("--config").arg(&spec.config);
        if let Some(connections) = spec.connections {
            command.arg("--max-connections").arg(connections.to_string());
        }
        if let Some(cores) = spec.core_count {
            command.arg("--cores").arg(cores.to_string());
        }
        // A limit that the user has written into the configuration takes precedence.
        let configured =
            config_file::load_config(Some(&spec.config), config::Args::default(), config::Args::default())?;
        command.arg("--disk").arg(configured.disk_limit.unwrap_or(spec.disk).to_string());
        if program == SELF_EXE {
            // Pass these flags only to this binary, because another release may not support them.
            command.args(["--admin-write", "--consul-loopback-checks=true"]);
            command.arg("--memory").arg(configured.memory_limit.unwrap_or(spec.memory).to_string());
        }
        command.envs([runtime::tunables_env()]).env(token::ENV_VAR, &*TOKEN);
        command.stdin(Stdio::null()).stdout(copy(&log)?).stderr(log);
        // Ctrl-C in a terminal must reach only this process, which then stops the nodes.
        command.process_group(0);
        let (parent, cores) = (std::process::id(), spec.cores.clone());
        // SAFETY: between fork and exec, the closure only makes system calls and allocates no memory.
        unsafe {
            command.pre_exec(move || {
                libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL);
                if libc::getppid() as u32 != parent {
                    libc::_exit(1); // The parent died before the call to prctl, so no signal would end this process.
                }
                let mut empty_set: libc::sigset_t = std::mem::zeroed();
                libc::sigemptyset(&mut empty_set);
                libc::pthread_sigmask(libc::SIG_SETMASK, &empty_set, std::ptr::null_mut());
                if !cores.is_empty() {
                    let mut set: libc::cpu_set_t = std::mem::zeroed();
                    cores.iter().for_each(|core| libc::CPU_SET(*core, &mut set));
                    libc::sched_setaffinity(0, size_of::<libc::cpu_set_t>(), &set);
                }
                Ok(())
            });
        }
        let child = command.spawn().with_context(|| format!("node {} does not start from {program}", spec.id))?;
        Ok(Node { spec: spec.clone(), child, has_exited: false })
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    pub fn is_alive(&self) -> bool {
        !self.has_exited
    }

    /// Whether the listener on the node's admin port belongs to this child rather than to an older process.
    pub fn owns_admin_port(&self) -> bool {
        const TCP_LISTEN: &str = "0A";
        let port = format!(":{:04X}", self.spec.admin_address().port());
        let sockets = std::fs::read_to_string("/proc/net/tcp").unwrap_or_default();
        let lines = sockets.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
        let listening =
            lines.filter(|fields| fields.len() > 9 && fields[1].ends_with(&port) && fields[3] == TCP_LISTEN);
        let listening: Vec<String> = listening.map(|fields| format!("socket:[{}]", fields[9])).collect();
        let Ok(files) = std::fs::read_dir(format!("/proc/{}/fd", self.pid())) else { return false };
        let mut open_files = files.flatten().filter_map(|file| std::fs::read_link(file.path()).ok());
        open_files.any(|link| listening.iter().any(|socket| link.as_os_str() == socket.as_str()))
    }

    /// Returns the exit status if the process has exited. The status is returned only once.
    pub fn poll_exit(&mut self) -> Option<String> {
        if self.has_exited {
            return None;
        }
        let status = self.child.try_wait().ok()??;
        self.has_exited = true;
        Some(status.to_string())
    }

    pub fn signal(&self, signal: libc::c_int) {
        // SAFETY: no pointers. The child has not been reaped, so its pid cannot have been reused.
        unsafe { libc::kill(self.child.id() as libc::pid_t, signal) };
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
