//! Three nodes of quorate for load tests. Tests that use them have their own harness, and their program also runs the
//! nodes.

use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;
use std::process::{Child, Command, ExitCode, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::Value;

use super::PATIENCE;

/// Runs quorate if this program was started as a node. Returns its exit code.
pub fn as_quorate() -> Option<ExitCode> {
    let verb = std::env::args().nth(1)?;
    if !["dev", "serve", "format", "snapshot"].contains(&verb.as_str()) {
        return None;
    }
    Some(quorate::tools::run(clap::Parser::parse()).unwrap_or_else(|(status, why)| {
        eprintln!("quorate: {why}");
        status
    }))
}

/// Three running nodes. They stop when this is dropped.
pub struct Cluster {
    dir: tempfile::TempDir,
    dev: Child,
}

/// The answer of an admin door; empty if there is none.
fn ask(at: SocketAddr, path: &str) -> String {
    let mut all = String::new();
    let asked = TcpStream::connect_timeout(&at, PATIENCE).and_then(|mut stream| {
        stream.set_read_timeout(Some(PATIENCE))?;
        write!(stream, "GET {path} HTTP/1.1\r\nHost: {at}\r\nConnection: close\r\n\r\n")?;
        stream.read_to_string(&mut all)
    });
    if asked.is_ok() { all } else { String::new() }
}

fn quorate() -> PathBuf {
    std::env::current_exe().expect("a file")
}

impl Cluster {
    pub fn start() -> Cluster {
        let mut offset = 10_000 + std::process::id() % 8_000;
        for _ in 0..20 {
            let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("scratch");
            let log = fs::File::create(dir.path().join("dev.log")).expect("a file");
            let dev = Command::new(quorate())
                .args(["dev", "--nodes", "3", "--port-offset", &offset.to_string(), "--data"])
                .arg(dir.path().join("data"))
                .stdout(log.try_clone().expect("a file"))
                .stderr(log)
                .spawn()
                .expect("this program starts");
            let mut cluster = Cluster { dir, dev };
            let since = Instant::now();
            while since.elapsed() < PATIENCE {
                if cluster.file().exists() {
                    return cluster;
                }
                if cluster.dev.try_wait().expect("ours").is_some() {
                    break; // One of the ports was in use.
                }
                thread::sleep(Duration::from_millis(20));
            }
            eprintln!("{}", fs::read_to_string(cluster.dir.path().join("dev.log")).unwrap_or_default());
            offset = 10_000 + (offset + 97) % 8_000;
        }
        panic!("three nodes do not start");
    }

    fn data(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    pub fn file(&self) -> PathBuf {
        self.data().join("cluster.json")
    }

    /// Replaces names in flags by the commands that they stand for.
    pub fn flags(&self, flags: &str) -> Vec<String> {
        let (program, data) = (quorate().display().to_string(), self.data().display().to_string());
        let restart = format!("{program} dev restart $LOADGEN_NODE --data {data}");
        let command = |word: &str| match word {
            "RESTART" => restart.clone(),
            "RESTART-ALL" => {
                format!("for id in 1 2 3; do {program} dev restart $id --data {data} & done; wait")
            }
            "REJOIN" => {
                format!("{}/../scripts/rejoin {data} $LOADGEN_NODE {program}", env!("CARGO_MANIFEST_DIR"))
            }
            "SNAPSHOT" => format!(
                "rm -f {data}/saved && {program} snapshot save --cluster {data}/cluster.json {data}/saved"
            ),
            other => other.into(),
        };
        flags.split_whitespace().map(command).collect()
    }

    fn nodes(&self) -> Vec<SocketAddr> {
        let text = fs::read_to_string(self.file()).expect("written by rename: never half");
        let value: Value = serde_json::from_str(&text).expect("JSON");
        let nodes = value["nodes"].as_array().expect("a list").iter();
        nodes.map(|node| node["admin"].as_str().expect("a door").parse().expect("an address")).collect()
    }

    /// Waits until all nodes run and have a leader. They may have lost it since the start.
    pub fn await_ready(&self) -> Result<(), String> {
        let since = Instant::now();
        loop {
            let nodes = self.nodes();
            let waits: Vec<String> = nodes.iter().map(|at| ask(*at, "/readyz")).collect();
            if waits.iter().all(|said| said.starts_with("HTTP/1.1 200 ")) {
                return Ok(());
            }
            if since.elapsed() > PATIENCE {
                return Err(format!("the nodes are not ready: {waits:?}"));
            }
            thread::sleep(Duration::from_millis(20));
        }
    }

    /// How often each node has lost its leader, by its own counter. Also identifies each node's boot, because a restart resets
    /// the counter.
    pub fn leaderless(&self) -> Vec<Vec<String>> {
        let wanted = ["quorate_edge_leaderless_total", "quorate_life "];
        let of = |page: String| {
            page.lines()
                .filter(|line| wanted.iter().any(|name| line.starts_with(name)))
                .map(str::to_string)
                .collect()
        };
        self.nodes().into_iter().map(|at| of(ask(at, "/metrics"))).collect()
    }

    /// Restarts the nodes that are dead. For those that run, the command only fails.
    pub fn heal(&self) {
        for id in ["1", "2", "3"] {
            let mut restart = Command::new(quorate());
            restart.args(["dev", "restart", id, "--data"]).arg(self.data());
            let _ = restart.stdout(Stdio::null()).stderr(Stdio::null()).status();
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let _ = Command::new("kill").arg(self.dev.id().to_string()).status();
        let _ = self.dev.wait();
    }
}
