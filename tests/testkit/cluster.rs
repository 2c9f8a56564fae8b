//! A `quorate dev` cluster, with helpers to query, kill and restart its nodes.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use quorate_client::Config;
use serde_json::Value;

use crate::node::leader_of;
use crate::small_disk::SmallDisk;
use crate::{
    Node, Process, Signal, TIMEOUT, TempDir, free_offset, path_str, poll_until, quorate, run,
    signal, temp_dir, wait_for, wait_for_ok, wait_until,
};

/// How long `Cluster::make_leader` waits for a transfer before it requests another.
const TRANSFER_TIME: Duration = Duration::from_millis(500);

/// A running cluster. The order of the fields matters: the processes must end before the file
/// systems are unmounted, and those before the directory is removed.
pub struct Cluster {
    dev: Process,
    /// The file systems that the test has mounted for the nodes.
    pub disks: Vec<SmallDisk>,
    pub dir: TempDir,
    /// The current step of the test, for failure messages.
    step: String,
}

impl Cluster {
    /// Starts three nodes with 1 GB of disk space each. A node fills its first segments with zeros,
    /// and this limit keeps them small.
    pub fn start() -> Cluster {
        Cluster::start_with(quorate(&[]), &["--disk", "3G"])
    }

    /// Starts three nodes that may use all free disk space.
    pub fn start_large() -> Cluster {
        Cluster::start_with(quorate(&[]), &[])
    }

    /// Starts three nodes with `program` as the `quorate` binary, and passes `flags` to
    /// `quorate dev`.
    pub fn start_with(program: Command, flags: &[&str]) -> Cluster {
        Cluster::spawn(program, flags, 3, temp_dir(), Vec::new())
    }

    /// Starts `nodes` nodes, each on its own file system of `megabytes` MiB. Needs root.
    pub fn on_small_disks(nodes: u8, megabytes: u64) -> Cluster {
        let dir = temp_dir();
        let disks = (1..=nodes)
            .map(|id| SmallDisk::new(&dir.join(format!("node-{id}")), megabytes))
            .collect();
        Cluster::spawn(quorate(&[]), &[], nodes, dir, disks)
    }

    fn spawn(
        mut command: Command,
        flags: &[&str],
        nodes: u8,
        dir: TempDir,
        disks: Vec<SmallDisk>,
    ) -> Cluster {
        command.args([
            "dev",
            "--nodes",
            &nodes.to_string(),
            "--port-offset",
            &free_offset().to_string(),
        ]);
        let log = dir.join("dev.log");
        let dev = Process::spawn_logged(command.arg("--data").arg(dir.path()).args(flags), &log);
        let mut cluster = Cluster { dev, disks, dir, step: "starting".into() };
        wait_until("the cluster is ready", || {
            assert!(
                cluster.dev.exit_status().is_none(),
                "{}",
                std::fs::read_to_string(&log).unwrap()
            );
            cluster.file().exists()
        });
        cluster
    }

    /// Describes the next step of the test, for failure messages.
    pub fn set_step(&mut self, description: impl Into<String>) {
        self.step = description.into();
    }

    /// The path of the file that lists the nodes, as the `--cluster` flag expects it.
    pub fn file(&self) -> PathBuf {
        self.dir.join("cluster.json")
    }

    pub fn config_file(&self, id: u64) -> PathBuf {
        self.dir.join(format!("node-{id}.toml"))
    }

    pub fn nodes(&self) -> Vec<Node> {
        read_nodes(self.dir.path()).expect("the cluster runs")
    }

    pub fn node(&self, id: u64) -> Node {
        self.nodes().swap_remove(id as usize - 1)
    }

    /// The configuration of a native client that uses all nodes. It does not leave a node that a
    /// busy machine has stalled for a moment.
    pub fn client_config(&self) -> Config {
        Config::new(self.nodes().iter().map(|node| node.address("native").to_string()))
            .failover_timeout(Duration::from_secs(10))
    }

    pub fn leader_among(&self, ids: &[u64]) -> Option<u64> {
        leader_of(ids.iter().map(|id| self.node(*id))).map(|node| node.id)
    }

    pub fn leader(&self) -> u64 {
        wait_for("a leader", || leader_of(self.nodes())).id
    }

    pub fn follower(&self) -> u64 {
        if self.leader() == 1 { 2 } else { 1 }
    }

    /// Kills nodes with SIGKILL and waits until they have exited.
    pub fn kill(&self, ids: &[u64]) {
        let nodes: Vec<Node> =
            ids.iter().map(|id| self.node(*id)).filter(Node::is_running).collect();
        nodes.iter().for_each(|node| signal(node.pid, Signal::KILL));
        wait_until("the killed nodes exit", || !nodes.iter().any(Node::is_running));
    }

    pub fn restart(&self, id: u64) {
        self.restart_with(id, &[]);
    }

    /// Restarts stopped nodes, and waits until they are ready.
    pub fn restart_and_wait(&self, ids: &[u64]) {
        ids.iter().for_each(|id| self.restart(*id));
        self.await_ready(ids);
    }

    /// Restarts a stopped node, and does not wait until it is ready. Passes `flags` to
    /// `quorate dev restart`.
    pub fn restart_with(&self, id: u64, flags: &[&str]) {
        let mut command =
            quorate(&["dev", "restart", &id.to_string(), "--data", path_str(self.dir.path())]);
        command.args(flags);
        wait_for_ok("the restart of a node", || {
            let output = run(&mut command);
            output.status.success().then_some(()).ok_or(output)
        });
    }

    pub fn await_ready(&self, ids: &[u64]) {
        for id in ids {
            let wait_result = poll_until(TIMEOUT, || self.node(*id).is_ready().then_some(()));
            assert!(
                wait_result.is_some(),
                "node {id} is not ready after {TIMEOUT:?}:\n{}",
                self.node(*id).log_tail()
            );
        }
    }

    pub fn assert_equal_states(&self) {
        crate::digests::assert_equal_states(&self.nodes(), &self.step);
    }

    /// Requests a leadership transfer to node `id`. The leader may reject the request.
    pub fn transfer_to(&self, id: u64) {
        self.node(self.leader()).admin(&format!("POST /transfer?to={id}"));
    }

    /// Requests transfers until node `id` leads.
    pub fn make_leader(&self, id: u64) {
        wait_until(&format!("node {id} leads"), || {
            self.transfer_to(id);
            poll_until(TRANSFER_TIME, || self.leader_among(&[id])).is_some()
        });
    }
}

impl Drop for Cluster {
    /// Kills `quorate dev`, which also ends its nodes.
    fn drop(&mut self) {
        let nodes = read_nodes(self.dir.path()).unwrap_or_default();
        let _ = self.dev.0.kill();
        poll_until(TIMEOUT, || (!nodes.iter().any(Node::is_running)).then_some(()));
        if std::thread::panicking() {
            eprintln!("failed while {}", self.step);
        }
    }
}

/// Reads the `cluster.json` that `quorate dev` keeps in `dir` while its nodes run.
pub fn read_nodes(dir: &Path) -> Option<Vec<Node>> {
    let text = std::fs::read_to_string(dir.join("cluster.json")).ok()?;
    let file: Value = serde_json::from_str(&text).expect("cluster.json is replaced atomically");
    let parse_node = |node: &Value| {
        let fields = node.as_object().unwrap().iter();
        Node {
            id: node["id"].as_u64().unwrap(),
            pid: node["pid"].as_i64().unwrap() as i32,
            data: dir.join(format!("node-{}", node["id"])),
            addresses: fields
                .filter_map(|(key, value)| Some((key.clone(), value.as_str()?.parse().ok()?)))
                .collect(),
        }
    };
    Some(file["nodes"].as_array().unwrap().iter().map(parse_node).collect())
}
