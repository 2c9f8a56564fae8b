//! The nodes of a local cluster: their configurations and their processes.

use std::fs::{File, OpenOptions};
use std::io::Write;
use std::net::SocketAddr;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::LazyLock;

use quorate_doors as doors;
use quorate_drive as drive;
use quorate_drive::admin::token;
use quorate_drive::config;

use crate::tools::dev::at;
use crate::tools::private_file;
use crate::tools::serve;

/// The doors and the ports that every node has, with the port numbers of the first node.
fn listeners() -> impl Iterator<Item = (&'static str, u16)> {
    let doors = doors::listeners().filter_map(|(_, spec)| Some((spec.name, spec.dev_port?)));
    doors.chain([("admin", 7470), ("peer", 7400)])
}

/// With more nodes, their ports would overlap with those of the next door.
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
    /// The cores reserved for this node; empty: it shares all cores with the other nodes.
    cores: Vec<usize>,
    /// The number of cores for which the node starts threads, regardless of the available cores.
    pub divided_for: Option<usize>,
    connections: Option<usize>,
    /// The space for its data directory: an equal share of that for all nodes.
    disk: u64,
    /// Its memory budget, unless its configuration has one.
    pub memory: u64,
}

impl NodeSpec {
    pub fn admin(&self) -> SocketAddr {
        let port = self.ports.iter().find(|(door, _)| *door == "admin").expect("every node has one").1;
        SocketAddr::from(([127, 0, 0, 1], port))
    }
}

impl Cluster {
    /// Returns the cluster in `dir`, or a new one.
    pub fn prepare(
        dir: &Path,
        wanted: Option<u8>,
        offset: Option<u16>,
        connections: Option<usize>,
        disk: Option<u64>,
    ) -> Result<Cluster, String> {
        let config = |id: u8| dir.join(format!("node-{id}.toml"));
        let held = (1..=NODES_MAX).take_while(|id| config(*id).exists()).count() as u8;
        // Without configurations a new cluster is founded, over the remains of an interrupted start. A log file shows that nodes
        // have run: then their data must not be removed.
        if held == 0
            && let Some(log) =
                (1..=NODES_MAX).map(|id| dir.join(format!("node-{id}.log"))).find(|log| log.exists())
        {
            return Err(format!(
                "{} is missing, but {} shows that nodes have run here; put it back, or pass another --data",
                config(1).display(),
                log.display()
            ));
        }
        let count = match (held, wanted) {
            (0, wanted) => wanted.unwrap_or(1),
            (held, Some(wanted)) if wanted != held => {
                return Err(format!(
                    "{} holds a cluster of {held}; pass --nodes {held}, or another --data for one of {wanted}",
                    dir.display()
                ));
            }
            (held, _) => held,
        };
        if !(1..=NODES_MAX).contains(&count) {
            return Err(format!("--nodes {count}: from 1 to {NODES_MAX}"));
        }
        let disk = match disk {
            Some(disk) => disk / u64::from(count),
            None => drive::room::shared(dir, count.into()).map_err(|e| at(dir, e))?,
        };
        let shift = offset.unwrap_or(0);
        let online = std::thread::available_parallelism().map_or(1, usize::from);
        let share = if count > 1 { online / usize::from(count) } else { 0 };
        let spec = |id: u8| {
            let port = |(door, base): (&'static str, u16)| {
                let port = base.checked_add(shift).and_then(|port| port.checked_add(u16::from(id) - 1));
                port.map(|port| (door, port))
                    .ok_or_else(|| format!("--port-offset {shift}: ports end at 65535"))
            };
            let doors = listeners().filter(|(door, _)| count > 1 || *door != "peer");
            let first = usize::from(id - 1) * share;
            Ok::<_, String>(NodeSpec {
                id,
                ports: doors.map(port).collect::<Result<_, _>>()?,
                config: config(id),
                log: dir.join(format!("node-{id}.log")),
                cores: (first..first + share).collect(),
                divided_for: None,
                connections,
                disk,
                memory: (drive::budget::default() / u64::from(count)).max(drive::budget::LEAST),
            })
        };
        let mut spec = Cluster { nodes: (1..=count).map(spec).collect::<Result<_, _>>()? };
        if held == 0 {
            spec.found(dir)?
        } else {
            spec.take_ports(dir, offset)?
        }
        Ok(spec)
    }

    /// A node names the space that it needs alone, but `--disk` is the space for all nodes.
    fn explain(&self, error: drive::StartError) -> String {
        match (error, self.nodes.len() as u64) {
            (drive::StartError::TooSmall { have, needs, .. }, count @ 2..) => format!(
                "each of the {count} nodes gets {have} MiB, but an empty node needs {needs}: pass --disk {}M or more, \
                 on a file system with that much free space",
                needs * count
            ),
            (error, _) => error.to_string(),
        }
    }

    /// Founds a new cluster: writes configurations and empty logs. The first node's configuration is written last: without it the
    /// directory has no cluster, and an interrupted start is repeated.
    fn found(&self, dir: &Path) -> Result<(), String> {
        let cluster = format!("{:016x}{:016x}", drive::random(), drive::random());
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
            let drawn: String = (0..4).map(|_| format!("{:016x}", drive::random())).collect();
            let file = private_file::create(&secret);
            file.and_then(|mut file| writeln!(file, "{drawn}")).map_err(|e| at(&secret, e))?;
        }
        for node in self.nodes.iter().rev() {
            let data = dir.join(format!("node-{}", node.id));
            let mut text = format!("node = {}\ndata = {:?}\ncluster = \"{cluster}\"\n", node.id, data);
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
            // A development cluster: all four-letter words are allowed, and all clients have the same address.
            text += "zk-words = [\"*\"]\nzk-per-address = 0\n";
            let _ = std::fs::remove_dir_all(&data);
            let keys = config::Args::from_toml(&text).map_err(|e| e.to_string())?;
            let keys = config::Args { disk: Some(config::Size(node.disk)), ..keys };
            let spec = keys.check(1).map_err(|e| e.to_string())?;
            drive::format(&spec, false).map_err(|e| self.explain(e))?;
            std::fs::write(&node.config, text).map_err(|e| at(&node.config, e))?;
        }
        Ok(())
    }

    /// An existing cluster keeps its ports, since its log has the members' addresses.
    fn take_ports(&mut self, dir: &Path, offset: Option<u16>) -> Result<(), String> {
        for node in &mut self.nodes {
            let spec = serve::checked(Some(&node.config), config::Args::default(), config::Args::default())?;
            // A cluster that was founded by an older release may have fewer doors.
            let listens =
                |name: &str| spec.listen.iter().any(|(listener, _)| drive::door_name(*listener) == name);
            node.ports.retain(|(door, _)| ["admin", "peer"].contains(door) || listens(door));
            for (door, port) in &mut node.ports {
                let held = match *door {
                    "admin" => spec.admin,
                    _ => spec.listen.iter().find(|(d, _)| drive::door_name(*d) == *door).map(|(_, at)| *at),
                };
                let held = held.ok_or_else(|| format!("{}: no {door} port", node.config.display()))?.port();
                if offset.is_some() && held != *port {
                    return Err(format!(
                        "{} holds a cluster whose {door} port is {held}; leave out --port-offset, or pass another --data",
                        dir.display()
                    ));
                }
                *port = held;
            }
        }
        Ok(())
    }
}

/// The binary of this process, even if its file has been replaced by a build.
pub const OWN_IMAGE: &str = "/proc/self/exe";

/// An admin token that all nodes accept, so that the dashboard can move between them.
pub static TOKEN: LazyLock<String> = LazyLock::new(|| token::from_environment().unwrap_or_else(token::draw));

/// The process of a node.
pub struct Node {
    pub spec: NodeSpec,
    child: Child,
    dead: bool,
}

impl Node {
    pub fn start(spec: &NodeSpec, program: &str) -> Result<Node, String> {
        let log = OpenOptions::new().create(true).append(true).open(&spec.log);
        let log = log.map_err(|e| at(&spec.log, e))?;
        let copy = |log: &File| log.try_clone().map_err(|e| at(&spec.log, e));
        let mut command = Command::new(program);
        command.arg0("quorate").arg("serve").arg("--config").arg(&spec.config);
        if let Some(connections) = spec.connections {
            command.arg("--connections").arg(connections.to_string());
        }
        if let Some(cores) = spec.divided_for {
            command.arg("--cores").arg(cores.to_string());
        }
        // The configuration's value wins: the user has written it there.
        let said = serve::checked(Some(&spec.config), config::Args::default(), config::Args::default())?;
        command.arg("--disk").arg(said.disk.unwrap_or(spec.disk).to_string());
        if program == OWN_IMAGE {
            // A development cluster. Another release may not know these flags.
            command.args(["--admin-write", "--consul-loopback-checks=true"]);
            command.arg("--memory").arg(said.memory.unwrap_or(spec.memory).to_string());
        }
        command.envs([drive::tuning()]).env(token::VARIABLE, &*TOKEN);
        command.stdin(Stdio::null()).stdout(copy(&log)?).stderr(log);
        // Ctrl-C in a terminal must reach only this process, which then stops the nodes.
        command.process_group(0);
        let (parent, cores) = (std::process::id(), spec.cores.clone());
        // SAFETY: between fork and exec there are only system calls, on memory that existed before.
        unsafe {
            command.pre_exec(move || {
                libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL);
                if libc::getppid() as u32 != parent {
                    libc::_exit(1); // The parent died before the call to prctl, so no signal would end this process.
                }
                let mut none: libc::sigset_t = std::mem::zeroed();
                libc::sigemptyset(&mut none);
                libc::pthread_sigmask(libc::SIG_SETMASK, &none, std::ptr::null_mut());
                if !cores.is_empty() {
                    let mut set: libc::cpu_set_t = std::mem::zeroed();
                    cores.iter().for_each(|core| libc::CPU_SET(*core, &mut set));
                    libc::sched_setaffinity(0, size_of::<libc::cpu_set_t>(), &set);
                }
                Ok(())
            });
        }
        let child =
            command.spawn().map_err(|e| format!("node {} does not start from {program}: {e}", spec.id))?;
        Ok(Node { spec: spec.clone(), child, dead: false })
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    pub fn is_alive(&self) -> bool {
        !self.dead
    }

    /// Whether this process listens at its admin port, and not an older one.
    pub fn has_its_port(&self) -> bool {
        const LISTENS: &str = "0A";
        let port = format!(":{:04X}", self.spec.admin().port());
        let sockets = std::fs::read_to_string("/proc/net/tcp").unwrap_or_default();
        let lines = sockets.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
        let there = lines.filter(|part| part.len() > 9 && part[1].ends_with(&port) && part[3] == LISTENS);
        let there: Vec<String> = there.map(|part| format!("socket:[{}]", part[9])).collect();
        let Ok(files) = std::fs::read_dir(format!("/proc/{}/fd", self.pid())) else { return false };
        let mut open = files.flatten().filter_map(|file| std::fs::read_link(file.path()).ok());
        open.any(|link| there.iter().any(|socket| link.as_os_str() == socket.as_str()))
    }

    /// Returns how the process ended, once.
    pub fn poll_death(&mut self) -> Option<String> {
        if self.dead {
            return None;
        }
        let status = self.child.try_wait().ok()??;
        self.dead = true;
        Some(status.to_string())
    }

    pub fn signal(&self, signal: libc::c_int) {
        // SAFETY: no pointers. The child has not been waited for, so its number is still its own.
        unsafe { libc::kill(self.child.id() as libc::pid_t, signal) };
    }

    /// The last line of its log.
    pub fn last_words(&self) -> String {
        let text = std::fs::read_to_string(&self.spec.log).unwrap_or_default();
        text.lines().last().unwrap_or("it printed nothing").to_owned()
    }

    pub fn json(&self) -> serde_json::Value {
        let mut value = serde_json::json!({ "id": self.spec.id, "pid": self.child.id() });
        for (door, port) in &self.spec.ports {
            value[door.replace('-', "_")] = format!("127.0.0.1:{port}").into();
        }
        value
    }
}
