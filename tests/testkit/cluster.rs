//! A `quorate dev` cluster for black-box tests, with helpers to query, kill and restart its nodes.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use super::seccomp::forbid_io_uring;
use super::small_disk::SmallDisk;
use super::{poll_until, ports};

pub const QUORATE: &str = env!("CARGO_BIN_EXE_quorate");

/// The timeout for a node to start and catch up. It is generous, because it only serves to end tests that hang.
const TIMEOUT: Duration = Duration::from_secs(120);

/// The timeout for one response from an admin port.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Debug)]
pub struct Node {
    pub id: u64,
    pub pid: i32,
    pub native: String,
    pub admin: SocketAddr,
    pub zk: Option<SocketAddr>,
}

/// A running cluster. Dropping it kills its processes, and removes its directory unless the test has failed.
pub struct Cluster {
    pub dir: PathBuf,
    dev: Child,
    /// A file system that a test has mounted for one node. It is unmounted after the processes have exited.
    pub disk: Option<SmallDisk>,
    /// The file systems that `on_small_disks` has mounted, in node order.
    pub disks: Vec<SmallDisk>,
    /// The current step of the test, for failure messages.
    step: String,
}

impl Cluster {
    pub fn start(name: &str) -> Cluster {
        Cluster::start_with_binary(name, Path::new(QUORATE))
    }

    /// Starts a cluster with another build's binary and the configuration that this binary writes.
    pub fn start_with_binary(name: &str, program: &Path) -> Cluster {
        Cluster::spawn(name, || Command::new(program), &[], 3, None).expect("that takes no mounts")
    }

    /// Starts a cluster of three nodes, and passes `flags` to `quorate dev`.
    pub fn start_with(name: &str, flags: &[&str]) -> Cluster {
        Cluster::spawn(name, || Command::new(QUORATE), flags, 3, None).expect("that takes no mounts")
    }

    pub fn start_without_io_uring(name: &str) -> Cluster {
        let program = || {
            let mut command = Command::new(QUORATE);
            forbid_io_uring(&mut command);
            command
        };
        Cluster::spawn(name, program, &[], 3, None).expect("that takes no mounts")
    }

    /// Gives each node its own file system of this size. Returns `None` if this user or machine cannot mount one.
    pub fn on_small_disks(name: &str, nodes: u8, megabytes: u64) -> Option<Cluster> {
        Cluster::spawn(name, || Command::new(QUORATE), &[], nodes, Some(megabytes))
    }

    fn spawn(
        name: &str,
        program: impl Fn() -> Command,
        flags: &[&str],
        nodes: u8,
        megabytes: Option<u64>,
    ) -> Option<Cluster> {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("target/blackbox");
        std::fs::create_dir_all(&root).unwrap();
        let dir = root.join(format!("{name}-{}", std::process::id()));
        let _ = std::fs::remove_dir_all(&dir);
        for _ in 0..20 {
            let offset = free_offset().to_string();
            let disk = |id: u8| {
                SmallDisk::new(&dir.join(format!("node-{id}")), &dir.join(format!("disk-{id}.img")), megabytes?)
            };
            let disks: Vec<SmallDisk> = (1..=nodes).map_while(disk).collect();
            if megabytes.is_some() && disks.len() < usize::from(nodes) {
                return None;
            }
            let mut command = program();
            let count = nodes.to_string();
            command.args(["dev", "--nodes", &count, "--port-offset", &offset, "--data"]).arg(&dir).args(flags);
            let dev = command.stdout(Stdio::null()).spawn().unwrap();
            let mut cluster = Cluster { dir: dir.clone(), dev, disk: None, disks, step: "starting".into() };
            let ready = poll_until(TIMEOUT, || match cluster.dev.try_wait().unwrap() {
                Some(_) => Some(false),
                None => dir.join("cluster.json").exists().then_some(true),
            });
            match ready {
                Some(true) => return Some(cluster),
                Some(false) => drop(cluster), // Another program listens on one of the ports.
                None => panic!("three nodes were not ready after {TIMEOUT:?}"),
            }
            let _ = std::fs::remove_dir_all(&dir);
        }
        panic!("three nodes did not start, twenty times");
    }

    /// Describes the next step of the test, for failure messages.
    pub fn set_step(&mut self, description: impl Into<String>) {
        self.step = description.into();
    }

    pub fn nodes(&self) -> Vec<Node> {
        let text = std::fs::read_to_string(self.dir.join("cluster.json")).unwrap();
        let value: serde_json::Value = serde_json::from_str(&text).unwrap();
        let node = |node: &serde_json::Value| Node {
            id: node["id"].as_u64().unwrap(),
            pid: node["pid"].as_i64().unwrap() as i32,
            native: node["native"].as_str().unwrap().into(),
            admin: node["admin"].as_str().unwrap().parse().unwrap(),
            zk: node["zk"].as_str().and_then(|addr| addr.parse().ok()),
        };
        value["nodes"].as_array().unwrap().iter().map(node).collect()
    }

    pub fn node(&self, id: u64) -> Node {
        self.nodes().into_iter().find(|node| node.id == id).unwrap()
    }

    /// The address of one of a node's listeners.
    pub fn address(&self, id: u64, listener: &str) -> SocketAddr {
        let text = std::fs::read_to_string(self.dir.join("cluster.json")).unwrap();
        let value: serde_json::Value = serde_json::from_str(&text).unwrap();
        value["nodes"][id as usize - 1][listener].as_str().unwrap().parse().unwrap()
    }

    pub fn servers(&self) -> Vec<String> {
        self.nodes().into_iter().map(|node| node.native).collect()
    }

    /// The node among `ids` that reports itself as the leader. If several do, returns the node with the highest epoch.
    pub fn leader_among(&self, ids: &[u64]) -> Option<u64> {
        let nodes = self.nodes().into_iter().filter(|node| ids.contains(&node.id));
        let leaders = nodes.filter_map(|node| {
            let status = node.status()?;
            (status["leader"].as_u64() == Some(node.id)).then(|| (status["epoch"].as_u64(), node.id))
        });
        leaders.max().map(|(_, id)| id)
    }

    pub fn leader(&self) -> u64 {
        poll_until(TIMEOUT, || self.leader_among(&[1, 2, 3])).expect("a leader")
    }

    pub fn follower(&self) -> u64 {
        let leader = self.leader();
        (1..=3).find(|id| *id != leader).unwrap()
    }

    /// Kills nodes with SIGKILL and waits until they have exited.
    pub fn kill(&self, ids: &[u64]) {
        let pids: Vec<i32> = ids.iter().map(|id| self.node(*id).pid).collect();
        pids.iter().filter(|pid| is_node(**pid, &self.dir)).for_each(|pid| signal(*pid, libc::SIGKILL));
        let exited = poll_until(TIMEOUT, || (!pids.iter().any(|pid| is_node(*pid, &self.dir))).then_some(()));
        exited.expect("killed processes end");
    }

    pub fn restart(&self, id: u64) {
        self.restart_as(id, None);
    }

    /// Restarts a node, with another build's binary if `program` is given.
    pub fn restart_as(&self, id: u64, program: Option<&Path>) {
        let mut stderr = String::new();
        let started = poll_until(TIMEOUT, || {
            let mut command = Command::new(QUORATE);
            command.args(["dev", "restart", &id.to_string(), "--data"]).arg(&self.dir);
            if let Some(program) = program {
                command.arg("--program").arg(program);
            }
            let output = command.output().unwrap();
            stderr = String::from_utf8_lossy(&output.stderr).into_owned();
            output.status.success().then_some(())
        });
        started.unwrap_or_else(|| panic!("node {id} was not started again: {stderr}"));
    }

    pub fn await_ready(&self, ids: &[u64]) {
        for id in ids {
            let ready = poll_until(TIMEOUT, || self.node(*id).is_ready().then_some(()));
            ready.unwrap_or_else(|| panic!("node {id} is not ready after {TIMEOUT:?}; its log:\n{}", self.log_of(*id)));
        }
    }

    pub fn assert_equal_states(&self) {
        let members: Vec<_> = self.nodes().iter().map(|node| (node.admin, self.data_dir(node.id))).collect();
        super::digests::assert_equal_states(&members, &self.step);
    }

    pub fn data_dir(&self, id: u64) -> PathBuf {
        self.dir.join(format!("node-{id}"))
    }

    /// Requests a leadership transfer to node `id`. The leader may reject the request.
    pub fn transfer_to(&self, id: u64) {
        request(self.node(self.leader()).admin, "POST", &format!("/transfer?to={id}"));
    }

    /// Sends a POST request to a node's admin port. Waits at most `RESPONSE_TIMEOUT` for the response.
    pub fn post(&self, id: u64, path: &str) -> String {
        request(self.node(id).admin, "POST", path)
    }

    pub fn log_of(&self, id: u64) -> String {
        std::fs::read_to_string(self.dir.join(format!("node-{id}.log"))).unwrap_or_default()
    }
}

/// Waits until all nodes have committed and applied the same log. No client may write meanwhile.
pub fn await_agreement(nodes: &[Node]) {
    let mut states = Vec::new();
    let agreed = poll_until(TIMEOUT, || {
        let state = |node: &Node| {
            let status = node.status()?;
            let number = |key: &str| status[key].as_u64();
            Some((number("applied")?, number("commit")?, number("damaged_batches")?, number("leader")?))
        };
        states = nodes.iter().map(state).collect();
        let first = states[0]?;
        (states.iter().all(|other| *other == Some(first)) && first.2 == 0 && first.0 == first.1).then_some(())
    });
    agreed.unwrap_or_else(|| panic!("nodes do not agree: applied, commit, unknown, leader are {states:?}"));
}

impl Node {
    pub fn status(&self) -> Option<serde_json::Value> {
        let response = get(self.admin, "/status");
        serde_json::from_str(response.split_once("\r\n\r\n")?.1).ok()
    }

    pub fn is_ready(&self) -> bool {
        get(self.admin, "/readyz").starts_with("HTTP/1.1 200 ")
    }

    /// A field of the process's status, such as `VmRSS`, in KiB.
    pub fn memory_kib(&self, field: &str) -> u64 {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.pid)).unwrap_or_default();
        let line = status.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'));
        line.expect("the node is running").trim().trim_end_matches(" kB").parse().unwrap()
    }

    pub fn signal(&self, number: i32) {
        signal(self.pid, number);
    }
}

impl Drop for Cluster {
    /// Kills `quorate dev`, which also ends its nodes.
    fn drop(&mut self) {
        let text = std::fs::read_to_string(self.dir.join("cluster.json")).unwrap_or_default();
        let pids = if text.is_empty() { Vec::new() } else { self.nodes().iter().map(|n| n.pid).collect() };
        let _ = self.dev.kill();
        let _ = self.dev.wait();
        poll_until(TIMEOUT, || (!pids.iter().any(|pid| is_node(*pid, &self.dir))).then_some(()));
        drop(self.disk.take());
        self.disks.clear();
        if std::thread::panicking() {
            eprintln!("failed while {}; the data is kept in {}", self.step, self.dir.display());
        } else {
            let _ = std::fs::remove_dir_all(&self.dir);
        }
    }
}

/// Returns a port offset for which all of `quorate dev`'s ports are free, and reserves them until this process exits.
pub fn free_offset() -> u16 {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    for _ in 0..160 {
        let index = std::process::id().wrapping_mul(7).wrapping_add(NEXT.fetch_add(1, Ordering::Relaxed));
        let offset = 8_000 + 100 * (index % 160) as u16;
        let bases = [2181, 2379, 7400, 7411, 7470, 8500, 8600];
        if ports::reserve(bases.into_iter().flat_map(|base| base + offset..base + offset + 3)) {
            return offset;
        }
    }
    panic!("no free ports");
}

pub fn signal(pid: i32, number: i32) {
    // SAFETY: `kill` takes no pointers. Callers pass only processes that their test has started.
    unsafe { libc::kill(pid, number) };
}

/// Whether `pid` is a running node of the cluster in `dir`, rather than a zombie or a process that reused the pid.
pub fn is_node(pid: i32, dir: &Path) -> bool {
    let line = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    let dir = dir.canonicalize().unwrap_or(dir.into());
    String::from_utf8_lossy(&line).contains(&*dir.to_string_lossy())
}

pub fn get(addr: SocketAddr, path: &str) -> String {
    request(addr, "GET", path)
}

/// Sends an HTTP request and returns the whole response, or an empty string on failure.
pub fn request(addr: SocketAddr, method: &str, path: &str) -> String {
    String::from_utf8(request_bytes(addr, method, path)).unwrap_or_default()
}

/// Sends an HTTP request, and retries with the admin token if the node requires it.
pub fn request_bytes(addr: SocketAddr, method: &str, path: &str) -> Vec<u8> {
    let response = request_with_headers(addr, method, path, "");
    let token = || {
        let (_, body) = str::from_utf8(response.strip_prefix(b"HTTP/1.1 403")?).ok()?.split_once("\r\n\r\n")?;
        std::fs::read_to_string(serde_json::from_str::<serde_json::Value>(body).ok()?["token_file"].as_str()?).ok()
    };
    match token() {
        Some(token) => request_with_headers(addr, method, path, &format!("Authorization: Bearer {token}\r\n")),
        None => response,
    }
}

pub fn request_with_headers(addr: SocketAddr, method: &str, path: &str, headers: &str) -> Vec<u8> {
    let mut response = Vec::new();
    let result = TcpStream::connect_timeout(&addr, RESPONSE_TIMEOUT).and_then(|mut stream| {
        stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
        write!(stream, "{method} {path} HTTP/1.1\r\n{headers}Content-Length: 0\r\nConnection: close\r\n\r\n")?;
        stream.read_to_end(&mut response)
    });
    if result.is_ok() { response } else { Vec::new() }
}
