//! A running node as a test sees it: its addresses, and ways to query its status and its output.

use std::collections::BTreeMap;
use std::fs::{self, DirEntry};
use std::net::SocketAddr;
use std::path::PathBuf;

use quorate_client::{Client, Config};
use serde_json::Value;

use crate::http::{self, Response};
use crate::{Signal, TIMEOUT, poll_until, signal, wait_for, wait_for_ok, wait_until};

#[derive(Clone, Debug)]
pub struct Node {
    pub id: u64,
    pub pid: i32,
    pub data: PathBuf,
    /// The address of each listener, by its configuration key.
    pub addresses: BTreeMap<String, SocketAddr>,
}

impl Node {
    pub fn address(&self, listener: &str) -> SocketAddr {
        self.addresses[listener]
    }

    /// The configuration of a native client that uses only this node.
    pub fn client_config(&self) -> Config {
        Config::new([self.address("native").to_string()])
    }

    pub fn client(&self) -> Client {
        wait_for("a native connection", || Client::connect(self.client_config()).ok())
    }

    /// The address of the admin port, for the flag `--admin`.
    pub fn admin_address(&self) -> String {
        self.address("admin").to_string()
    }

    /// Sends a request such as `POST /snapshot` to the admin port.
    pub fn admin(&self, call: &str) -> Option<Response> {
        http::admin(self.address("admin"), call)
    }

    /// The node's status page, or JSON `null` if the node does not respond.
    pub fn status(&self) -> Value {
        self.admin("GET /status").map(|response| response.json()).unwrap_or_default()
    }

    /// The metrics page, or an empty string if the node does not respond.
    pub fn metrics(&self) -> String {
        self.admin("GET /metrics").map(|response| response.text()).unwrap_or_default()
    }

    /// The entry for the member `id` in this node's status page.
    pub fn member(&self, id: u64) -> Option<Value> {
        self.status()["members"].as_array()?.iter().find(|member| member["id"] == id).cloned()
    }

    pub fn is_ready(&self) -> bool {
        self.admin("GET /readyz").and_then(Response::ok).is_some()
    }

    /// Whether the node's process is running. A zombie, or another process that has reused the pid,
    /// does not count.
    pub fn is_running(&self) -> bool {
        let command_line = fs::read(format!("/proc/{}/cmdline", self.pid)).unwrap_or_default();
        String::from_utf8_lossy(&command_line).contains(&*self.data.to_string_lossy())
    }

    /// Sends SIGSTOP, and waits until the node's threads have stopped.
    pub fn pause(&self) {
        signal(self.pid, Signal::STOP);

        let has_stopped = |thread: DirEntry| match fs::read_to_string(thread.path().join("stat")) {
            // The kernel's io_uring workers run none of the node's code.
            Ok(stat) => stat.contains(") T ") || stat.contains("(iou-"),
            Err(_) => true, // The thread has exited.
        };
        wait_until("the node has stopped", || {
            fs::read_dir(format!("/proc/{}/task", self.pid)).unwrap().flatten().all(has_stopped)
        });
    }

    pub fn log(&self) -> String {
        fs::read_to_string(self.data.with_extension("log")).unwrap_or_default()
    }

    pub fn log_tail(&self) -> String {
        let log = self.log();
        let lines: Vec<&str> = log.lines().collect();
        lines[lines.len().saturating_sub(8)..].join("\n")
    }

    #[track_caller]
    pub fn await_log(&self, expected: &str) {
        let wait_result = poll_until(TIMEOUT, || self.log().contains(expected).then_some(()));
        assert!(
            wait_result.is_some(),
            "node {} has not logged {expected:?}:\n{}",
            self.id,
            self.log_tail()
        );
    }

    /// Reads a memory field, such as `VmRSS`, from the process's `/proc/PID/status`. The result is
    /// in KiB.
    pub fn memory_kib(&self, field: &str) -> u64 {
        let status = fs::read_to_string(format!("/proc/{}/status", self.pid)).unwrap_or_default();
        let line = status.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'));
        line.expect("the node is running").trim().trim_end_matches(" kB").parse().unwrap()
    }
}

/// The node that reports itself as the leader. If several nodes claim to lead, returns the node
/// with the highest epoch.
pub fn leader_of(nodes: impl IntoIterator<Item = Node>) -> Option<Node> {
    let statuses = nodes.into_iter().map(|node| (node.status(), node));
    let leaders = statuses.filter(|(status, node)| status["leader"] == node.id);
    leaders.max_by_key(|(status, _)| status["epoch"].as_u64()).map(|(_, node)| node)
}

/// Waits until all nodes have committed and applied the same log. No client may write meanwhile.
pub fn await_agreement(nodes: &[Node]) {
    let read_state = |node: &Node| {
        let status = node.status();
        ["applied", "commit", "damaged_batches", "leader"].map(|key| status[key].as_u64())
    };
    wait_for_ok("agreement on the applied index, commit index, damaged batches and leader", || {
        let states: Vec<_> = nodes.iter().map(read_state).collect();
        let [applied, commit, damaged_batches, leader] = states[0];
        let is_settled = applied.is_some()
            && applied == commit
            && damaged_batches == Some(0)
            && leader.is_some();
        if is_settled && states.iter().all(|state| *state == states[0]) {
            Ok(())
        } else {
            Err(states)
        }
    });
}

/// Extracts the new disk's incarnation from the output of `quorate format --join`.
pub fn incarnation_in(output: &str) -> String {
    let (_, rest) =
        output.split_once("this is its incarnation ").expect("the output names the incarnation");
    rest.chars().take_while(char::is_ascii_hexdigit).collect()
}

/// Asks the leader to record the new incarnation of the member `id`, whose disk was replaced.
/// Returns `None` if the member is not a voter again yet, so that the caller can poll.
pub fn readmit(nodes: &[Node], id: u64, incarnation: &str) -> Option<()> {
    let leader = leader_of(nodes.to_vec())?;
    let member = leader.member(id)?;
    leader.admin(&format!(
        "POST /member/{id}?address={}&incarnation={incarnation}",
        member["address"].as_str()?
    ));
    let member = leader.member(id)?;
    (member["role"] == "voter" && member["incarnation"] == incarnation).then_some(())
}
