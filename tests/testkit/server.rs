//! One `quorate serve` process, with the flags that a test chooses.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::SocketAddr;
use std::ops::Deref;
use std::path::Path;
use std::process::{Command, ExitStatus};

use crate::certificates::Credentials;
use crate::{Node, Process, Signal, free_port, quorate, run_ok, wait_until};

/// The cluster id that [`Server::cluster`] configures.
pub const CLUSTER_ID: &str = "0123456789abcdef0123456789abcdef";

/// A node that the test starts and stops. It is killed on drop. Its output goes to a `.log` file
/// next to its data directory.
pub struct Server {
    node: Node,
    flags: BTreeMap<String, String>,
    /// Creates the `Command` that runs `quorate`, without arguments. A test can replace it to use
    /// another binary or a wrapper.
    pub launcher: Box<dyn Fn() -> Command + Send + Sync>,
    process: Option<Process>,
}

impl Server {
    /// Configures a single node with one core, a native port and an admin port.
    pub fn new(data: &Path) -> Server {
        let node = Node { id: 1, pid: 0, data: data.into(), addresses: BTreeMap::new() };
        let mut server = Server {
            node,
            flags: BTreeMap::new(),
            launcher: Box::new(|| quorate(&[])),
            process: None,
        };
        server.set("data", data.display()).set("cores", 1).set("pin", "no").set("zk", "off");
        server.listen("native").listen("admin");
        server
    }

    /// Configures the initial members of a cluster. Their data directories are `node-1`, `node-2`
    /// and so on in `dir`.
    pub fn cluster(dir: &Path, count: u64) -> Vec<Server> {
        let new_member = |id| {
            let mut server = Server::new(&dir.join(format!("node-{id}")));
            server.node.id = id;
            server.set("node", id).set("cluster", CLUSTER_ID).listen("peer");
            server
        };
        let mut servers: Vec<Server> = (1..=count).map(new_member).collect();
        Server::set_members(&mut servers, |server| server.address("peer"));
        servers
    }

    /// Sets the flag `--members` on all `servers`. `address_of` returns the address at which the
    /// others reach a server.
    pub fn set_members(servers: &mut [Server], address_of: impl Fn(&Server) -> SocketAddr) {
        let members: Vec<String> =
            servers.iter().map(|server| format!("{}={}", server.id, address_of(server))).collect();
        for server in servers {
            server.set("members", members.join(","));
        }
    }

    /// Sets a command-line flag, given without its dashes, for all commands that this server runs
    /// from now on.
    pub fn set(&mut self, flag: &str, value: impl Display) -> &mut Server {
        self.flags.insert(flag.into(), value.to_string());
        self
    }

    pub fn unset(&mut self, flag: &str) -> &mut Server {
        self.flags.remove(flag);
        self
    }

    /// Adds a listener on a free port.
    pub fn listen(&mut self, listener: &str) -> &mut Server {
        self.listen_at(listener, free_port())
    }

    pub fn listen_at(&mut self, listener: &str, address: SocketAddr) -> &mut Server {
        self.node.addresses.insert(listener.into(), address);
        self.set(listener, address)
    }

    pub fn set_tls(&mut self, credentials: &Credentials, ca: &Path) -> &mut Server {
        self.set("tls-cert", credentials.cert.display()).set("tls-key", credentials.key.display());
        self.set("tls-ca", ca.display())
    }

    /// Builds a `quorate` command with `args` and the node's flags. It runs in the parent of the
    /// data directory.
    pub fn command(&self, args: &[&str]) -> Command {
        let mut command = (self.launcher)();
        command.current_dir(self.data.parent().unwrap()).args(args);
        command
            .args(self.flags.iter().flat_map(|(flag, value)| [format!("--{flag}"), value.clone()]));
        command
    }

    /// Starts the process. Formats the data directory first if it does not exist.
    pub fn spawn(&mut self) {
        if !self.data.exists() {
            run_ok(&mut self.command(&["format"]));
        }
        let process =
            Process::spawn_logged(&mut self.command(&["serve"]), &self.data.with_extension("log"));
        self.node.pid = process.pid();
        self.process = Some(process);
    }

    /// Starts the process and waits until it is ready. The admin port must not use TLS.
    pub fn start(&mut self) {
        self.spawn();
        self.await_ready();
    }

    pub fn await_ready(&mut self) {
        wait_until("the node is ready", || {
            self.check().unwrap_or_else(|error| panic!("{error}"));
            self.is_ready()
        });
    }

    /// Fails if the process has exited although the test did not stop it.
    pub fn check(&mut self) -> anyhow::Result<()> {
        match self.process.as_mut().and_then(Process::exit_status) {
            Some(status) => {
                anyhow::bail!("node {} has exited ({status}):\n{}", self.id, self.log_tail())
            }
            None => Ok(()),
        }
    }

    /// Kills the process if it is running, and waits until it has exited.
    pub fn kill(&mut self) {
        self.process = None;
    }

    /// Stops the process with SIGTERM, and asserts that it exits cleanly.
    pub fn stop(&mut self) {
        crate::signal(self.pid, Signal::TERM);
        assert!(self.await_exit().success(), "{}", self.log_tail());
    }

    pub fn await_exit(&mut self) -> ExitStatus {
        self.process.take().expect("the node was started").await_exit()
    }

    pub fn node(&self) -> Node {
        self.node.clone()
    }
}

impl Deref for Server {
    type Target = Node;

    fn deref(&self) -> &Node {
        &self.node
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("the log of node {} ends with:\n{}", self.id, self.log_tail());
        }
    }
}
