//! Three nodes, each in a network namespace of its own, on a bridge that this test's own namespace can reach.
//!
//! Partitions last until `heal`. Packets are sent to a nonexistent MAC address, so they are lost without an error, even in the
//! sender's kernel.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use super::cluster::{Node, QUORATE};
use super::poll_until;

const TIMEOUT: Duration = Duration::from_secs(120);
const NODES: u8 = 3;

/// A MAC address that no device has.
const BLACKHOLE_MAC: &str = "02:de:ad:00:00:01";

/// The number of clusters that this process has started, used to give each cluster unique names and addresses.
static STARTED: AtomicU32 = AtomicU32::new(0);

pub struct Lan {
    pub dir: PathBuf,
    /// A unique prefix for the names of this cluster's namespaces and devices.
    tag: String,
    subnet: String,
    children: Vec<Option<Child>>,
    step: String,
}

impl Lan {
    /// Starts the cluster. Returns `None` if this user or machine cannot create network namespaces.
    pub fn start(name: &str) -> Option<Lan> {
        let (pid, index) = (std::process::id(), STARTED.fetch_add(1, Ordering::SeqCst));
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("target/blackbox");
        let dir = root.join(format!("{name}-{pid}-{index}"));
        let _ = std::fs::remove_dir_all(&dir);
        std::fs::create_dir_all(&dir).unwrap();
        let subnet_index = pid + index * 251;
        let subnet = format!("10.{}.{}", 150 + subnet_index / 250 % 64, subnet_index % 250);
        let tag = format!("q{pid:x}_{index:x}");
        let children = (0..NODES).map(|_| None).collect();
        let lan = Lan { dir, tag, subnet, children, step: "starting".into() };
        lan.create_network().then_some(lan).map(|mut lan| {
            (1..=NODES).for_each(|id| lan.format(id));
            (1..=NODES).for_each(|id| lan.launch(id));
            lan.await_ready(&[1, 2, 3]);
            lan
        })
    }

    /// Creates a bridge, and for each node a namespace that is connected to the bridge by a veth pair.
    fn create_network(&self) -> bool {
        let Lan { tag, subnet, .. } = self;
        let bridge = format!("{tag}b");
        let mut succeeded = ip(&["link", "add", &bridge, "type", "bridge"])
            && ip(&["addr", "add", &format!("{subnet}.254/24"), "dev", &bridge])
            && ip(&["link", "set", &bridge, "up"]);
        for id in 1..=NODES {
            let (namespace, bridge_end, node_end) = (self.namespace(id), self.bridge_veth(id), self.node_veth(id));
            succeeded = succeeded
                && ip(&["netns", "add", &namespace])
                && ip(&["link", "add", &bridge_end, "type", "veth", "peer", "name", &node_end])
                && ip(&["link", "set", &bridge_end, "master", &bridge, "up"])
                && ip(&["link", "set", &node_end, "netns", &namespace])
                && ip(&["-n", &namespace, "addr", "add", &format!("{subnet}.{id}/24"), "dev", &node_end])
                && ip(&["-n", &namespace, "link", "set", &node_end, "up"])
                && ip(&["-n", &namespace, "link", "set", "lo", "up"]);
        }
        succeeded
    }

    fn namespace(&self, id: u8) -> String {
        format!("{}n{id}", self.tag)
    }

    /// The bridge's end of a node's veth pair.
    fn bridge_veth(&self, id: u8) -> String {
        format!("{}v{id}", self.tag)
    }

    /// The node's end of its veth pair.
    fn node_veth(&self, id: u8) -> String {
        format!("{}x{id}", self.tag)
    }

    fn address(&self, id: u8) -> String {
        format!("{}.{id}", self.subnet)
    }

    fn config(&self, id: u8) -> PathBuf {
        self.dir.join(format!("node-{id}.toml"))
    }

    fn format(&self, id: u8) {
        let host = self.address(id);
        let members = (1..=NODES).map(|id| format!("\"{id}={}:7400\"", self.address(id)));
        let members = members.collect::<Vec<_>>().join(", ");
        let secret = self.dir.join("peer.secret");
        std::fs::write(&secret, "known to the three of this test").unwrap();
        let text = format!(
            "node = {id}\ndata = {:?}\ncluster = \"{:032x}\"\nmembers = [{members}]\ncores = 1\npin = \"no\"\n\
             native = \"{host}:7411\"\ndisk = \"300M\"\nadmin = \"{host}:7470\"\nzk = \"off\"\nplaintext = true\n\
             peer-secret = {secret:?}\nadmin-viewers = [\"anybody\"]\n",
            self.dir.join(format!("node-{id}")),
            0x1a4
        );
        std::fs::write(self.config(id), text).unwrap();
        let mut command = Command::new(QUORATE);
        command.arg("format").arg("--config").arg(self.config(id)).stdout(Stdio::null());
        assert!(command.status().unwrap().success());
    }

    fn launch(&mut self, id: u8) {
        let log = self.dir.join(format!("node-{id}.log"));
        let log = std::fs::File::options().create(true).append(true).open(log).unwrap();
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.namespace(id), QUORATE, "serve", "--config"]).arg(self.config(id));
        command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log);
        self.children[usize::from(id) - 1] = Some(command.spawn().unwrap());
    }

    pub fn set_step(&mut self, description: impl Into<String>) {
        self.step = description.into();
    }

    pub fn nodes(&self) -> Vec<Node> {
        let endpoint = |id: u8, port: u16| format!("{}:{port}", self.address(id));
        let node = |id: u8| Node {
            zk: None,
            id: u64::from(id),
            pid: self.children[usize::from(id) - 1].as_ref().map_or(0, |child| child.id() as i32),
            native: endpoint(id, 7411),
            admin: endpoint(id, 7470).parse::<SocketAddr>().unwrap(),
        };
        (1..=NODES).map(node).collect()
    }

    /// The node among `ids` that reports itself as the leader. If several do, returns the node with the highest epoch.
    pub fn leader_among(&self, ids: &[u8]) -> Option<u8> {
        let nodes = self.nodes().into_iter().filter(|node| ids.contains(&(node.id as u8)));
        let leaders = nodes.filter_map(|node| {
            let status = node.status()?;
            (status["leader"].as_u64() == Some(node.id)).then(|| (status["epoch"].as_u64(), node.id as u8))
        });
        leaders.max().map(|(_, id)| id)
    }

    pub fn leader(&self) -> u8 {
        poll_until(TIMEOUT, || self.leader_among(&[1, 2, 3])).expect("a leader")
    }

    /// Kills a node's process and waits until it has exited. Its namespace remains.
    pub fn kill(&mut self, id: u8) {
        let mut child = self.children[usize::from(id) - 1].take().expect("the process runs");
        child.kill().and_then(|()| child.wait()).expect("a process of ours");
    }

    pub fn await_ready(&self, ids: &[u8]) {
        for id in ids {
            let node = &self.nodes()[usize::from(*id) - 1];
            let ready = poll_until(TIMEOUT, || node.is_ready().then_some(()));
            ready.unwrap_or_else(|| panic!("node {id} is not ready after {TIMEOUT:?}"));
        }
    }

    /// Drops everything that `from` sends to `to`. Packets from `to` still arrive.
    pub fn drop_packets(&self, from: u8, to: u8) {
        let (namespace, address, device) = (self.namespace(from), self.address(to), self.node_veth(from));
        let neighbour = ["neigh", "replace", &address, "lladdr", BLACKHOLE_MAC, "nud", "permanent", "dev", &device];
        assert!(ip(&[&["-n", &namespace][..], &neighbour].concat()));
    }

    /// Drops everything between these two nodes. Clients still reach both.
    pub fn partition(&self, a: u8, b: u8) {
        self.drop_packets(a, b);
        self.drop_packets(b, a);
    }

    /// Disconnects a node from its peers and from clients.
    pub fn unplug(&self, id: u8) {
        assert!(ip(&["link", "set", &self.bridge_veth(id), "down"]));
    }

    /// Restores all connections.
    pub fn heal(&self) {
        for id in 1..=NODES {
            assert!(ip(&["link", "set", &self.bridge_veth(id), "up"]));
            for other in (1..=NODES).filter(|other| *other != id) {
                let (namespace, address, device) = (self.namespace(id), self.address(other), self.node_veth(id));
                let mut command = Command::new("ip");
                command.args(["-n", &namespace, "neigh", "del", &address, "dev", &device]);
                let _ = command.stderr(Stdio::null()).status(); // This fails harmlessly if the entry does not exist.
            }
        }
    }
}

impl Drop for Lan {
    fn drop(&mut self) {
        for child in self.children.iter_mut().flatten() {
            let _ = child.kill();
            let _ = child.wait();
        }
        for id in 1..=NODES {
            let _ = Command::new("ip").args(["netns", "del", &self.namespace(id)]).status();
            let _ = Command::new("ip").args(["link", "del", &self.bridge_veth(id)]).stderr(Stdio::null()).status();
        }
        let _ = Command::new("ip").args(["link", "del", &format!("{}b", self.tag)]).status();
        if std::thread::panicking() {
            eprintln!("failed while {}; the data is kept in {}", self.step, self.dir.display());
        } else {
            let _ = std::fs::remove_dir_all(&self.dir);
        }
    }
}

/// Runs the `ip` command with `args`, and returns whether it succeeded.
fn ip(args: &[&str]) -> bool {
    Command::new("ip").args(args).status().is_ok_and(|status| status.success())
}
