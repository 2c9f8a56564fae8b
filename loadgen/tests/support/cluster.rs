//! A three-node quorate cluster for load tests. Such tests need a custom harness, because the test binary also acts as the
//! server.

use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;
use std::process::{Child, Command, ExitCode, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::Value;

use super::TIMEOUT;

/// Runs quorate if this program was started as a node. Returns its exit code.
pub fn run_if_node() -> Option<ExitCode> {
    let subcommand = std::env::args().nth(1)?;
    if !["dev", "serve", "format", "snapshot"].contains(&subcommand.as_str()) {
        return None;
    }
    Some(quorate::tools::run(clap::Parser::parse()).unwrap_or_else(quorate::tools::report_failure))
}

/// A running three-node cluster. Dropping it stops the nodes.
pub struct Cluster {
    dir: tempfile::TempDir,
    dev_process: Child,
}

/// Sends a GET request to an admin port. Returns the raw response, or an empty string on failure.
fn http_get(address: SocketAddr, path: &str) -> String {
    let mut response = String::new();
    let result = TcpStream::connect_timeout(&address, TIMEOUT).and_then(|mut stream| {
        stream.set_read_timeout(Some(TIMEOUT))?;
        write!(stream, "GET {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n")?;
        stream.read_to_string(&mut response)
    });
    if result.is_ok() { response } else { String::new() }
}

fn quorate_program() -> PathBuf {
    std::env::current_exe().expect("a file")
}

impl Cluster {
    pub fn start() -> Cluster {
        let mut offset = 10_000 + std::process::id() % 8_000;
        for _ in 0..20 {
            let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("scratch");
            let log = fs::File::create(dir.path().join("dev.log")).expect("a file");
            let dev_process = Command::new(quorate_program())
                .args(["dev", "--nodes", "3", "--port-offset", &offset.to_string(), "--data"])
                .arg(dir.path().join("data"))
                .stdout(log.try_clone().expect("a file"))
                .stderr(log)
                .spawn()
                .expect("this program starts");
            let mut cluster = Cluster { dir, dev_process };
            let start = Instant::now();
            while start.elapsed() < TIMEOUT {
                if cluster.cluster_file().exists() {
                    return cluster;
                }
                if cluster.dev_process.try_wait().expect("ours").is_some() {
                    break; // One of the ports was in use.
                }
                thread::sleep(Duration::from_millis(20));
            }
            eprintln!("{}", fs::read_to_string(cluster.dir.path().join("dev.log")).unwrap_or_default());
            offset = 10_000 + (offset + 97) % 8_000;
        }
        panic!("three nodes do not start");
    }

    fn data_dir(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    pub fn cluster_file(&self) -> PathBuf {
        self.data_dir().join("cluster.json")
    }

    /// Splits `flags` into arguments and replaces placeholders such as RESTART with shell commands.
    pub fn expand_flags(&self, flags: &str) -> Vec<String> {
        let (program, data_dir) = (quorate_program().display().to_string(), self.data_dir().display().to_string());
        let restart = format!("{program} dev restart $LOADGEN_NODE --data {data_dir}");
        let command = |word: &str| match word {
            "RESTART" => restart.clone(),
            "RESTART-ALL" => {
                format!("for id in 1 2 3; do {program} dev restart $id --data {data_dir} & done; wait")
            }
            "REJOIN" => {
                format!("{}/../scripts/rejoin {data_dir} $LOADGEN_NODE {program}", env!("CARGO_MANIFEST_DIR"))
            }
            "SNAPSHOT" => format!(
                "rm -f {data_dir}/saved && {program} snapshot save --cluster {data_dir}/cluster.json {data_dir}/saved"
            ),
            other => other.into(),
        };
        flags.split_whitespace().map(command).collect()
    }

    fn admin_addresses(&self) -> Vec<SocketAddr> {
        let text = fs::read_to_string(self.cluster_file()).expect("written by rename: never half");
        let value: Value = serde_json::from_str(&text).expect("JSON");
        let nodes = value["nodes"].as_array().expect("a list").iter();
        nodes.map(|node| node["admin"].as_str().expect("a door").parse().expect("an address")).collect()
    }

    /// Waits until all nodes are running and have a leader.
    pub fn await_ready(&self) -> Result<(), String> {
        let start = Instant::now();
        loop {
            let nodes = self.admin_addresses();
            let responses: Vec<String> = nodes.iter().map(|address| http_get(*address, "/readyz")).collect();
            if responses.iter().all(|response| response.starts_with("HTTP/1.1 200 ")) {
                return Ok(());
            }
            if start.elapsed() > TIMEOUT {
                return Err(format!("the nodes are not ready: {responses:?}"));
            }
            thread::sleep(Duration::from_millis(20));
        }
    }

    /// Returns each node's count of lost leaders. The boot count is included because a restart resets that counter.
    pub fn leaderless_counters(&self) -> Vec<Vec<String>> {
        let metric_names = ["quorate_edge_leader_losses_total", "quorate_boot_count "];
        let select_lines = |page: String| {
            page.lines()
                .filter(|line| metric_names.iter().any(|name| line.starts_with(name)))
                .map(str::to_string)
                .collect()
        };
        self.admin_addresses().into_iter().map(|address| select_lines(http_get(address, "/metrics"))).collect()
    }

    /// Restarts all dead nodes. For a running node, the command fails harmlessly.
    pub fn restart_dead_nodes(&self) {
        for id in ["1", "2", "3"] {
            let mut restart = Command::new(quorate_program());
            restart.args(["dev", "restart", id, "--data"]).arg(self.data_dir());
            let _ = restart.stdout(Stdio::null()).stderr(Stdio::null()).status();
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let _ = Command::new("kill").arg(self.dev_process.id().to_string()).status();
        let _ = self.dev_process.wait();
    }
}
