//! Starts a system under test with empty data directories and stops it after the run. quorate is started with `quorate dev`, the
//! other systems with `scripts/peers`.

use std::ffi::OsString;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use clap::ValueEnum;
use rustix::process::{Pid, Signal, kill_process};
use serde::Serialize;
use serde_json::Value;

use crate::types::Protocol;

const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// The `--port-offset` for `quorate dev`. It avoids the ports of clusters that were started by hand.
const PORT_OFFSET: &str = "18200";

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum System {
    QuorateNative,
    QuorateZk,
    QuorateEtcd,
    QuorateConsul,
    Zookeeper,
    Etcd,
    Consul,
}

/// The locations of the servers' programs and data.
#[derive(clap::Args, Clone, Debug)]
pub struct ProgramPaths {
    /// Directory for the data of the clusters that loadgen starts. The data is removed when they stop
    #[arg(long, value_name = "DIR", default_value = "loadgen-data")]
    pub data: PathBuf,
    /// The quorate binary [default: in the same directory as loadgen]
    #[arg(long, value_name = "FILE")]
    pub quorate_bin: Option<PathBuf>,
    /// The script that starts ZooKeeper, etcd and Consul
    #[arg(long, value_name = "FILE", default_value = "scripts/peers")]
    pub peers: PathBuf,
    /// Overrides the server binary. For ZooKeeper, this is the directory that contains `lib`.
    #[arg(skip)]
    pub program: Option<PathBuf>,
}

impl System {
    pub fn protocol(self) -> Protocol {
        match self {
            System::QuorateNative => Protocol::Native,
            System::QuorateZk | System::Zookeeper => Protocol::Zk,
            System::QuorateEtcd | System::Etcd => Protocol::Etcd,
            System::QuorateConsul | System::Consul => Protocol::Consul,
        }
    }

    fn is_quorate(self) -> bool {
        matches!(self, System::QuorateNative | System::QuorateZk | System::QuorateEtcd | System::QuorateConsul)
    }

    pub fn name(self) -> &'static str {
        match self {
            System::QuorateNative => "quorate-native",
            System::QuorateZk => "quorate-zk",
            System::QuorateEtcd => "quorate-etcd",
            System::QuorateConsul => "quorate-consul",
            System::Zookeeper => "zookeeper",
            System::Etcd => "etcd",
            System::Consul => "consul",
        }
    }

    /// Returns the name of the server program and its version, or `None` if the version cannot be determined.
    pub fn version(self, paths: &ProgramPaths) -> Option<(&'static str, Value)> {
        let stdout_of = |command: &mut Command| {
            let output = command.stderr(Stdio::null()).output().ok().filter(|output| output.status.success())?;
            String::from_utf8(output.stdout).ok()
        };
        if self.is_quorate() {
            let output = stdout_of(Command::new(paths.quorate_program().ok()?).arg("--version"))?;
            return Some(("quorate", output.trim().trim_start_matches("quorate ").into()));
        }
        let output =
            stdout_of(Command::new(&paths.peers).args(["versions", self.name()]).args(paths.peer_flags(self)))?;
        Some((self.name(), serde_json::from_str(&output).ok()?))
    }
}

impl ProgramPaths {
    /// Returns the flags that make `scripts/peers` start `self.program`, or no flags if that is unset.
    fn peer_flags(&self, system: System) -> Vec<OsString> {
        let flag_suffix = if system == System::Zookeeper { "home" } else { "bin" };
        let to_flags = |program: &PathBuf| vec![format!("--{}-{flag_suffix}", system.name()).into(), program.into()];
        self.program.as_ref().map_or(Vec::new(), to_flags)
    }

    fn quorate_program(&self) -> Result<PathBuf> {
        match self.program.as_ref().or(self.quorate_bin.as_ref()) {
            Some(program) => Ok(program.clone()),
            None => {
                Ok(std::env::current_exe().context("cannot find the loadgen executable")?.with_file_name("quorate"))
            }
        }
    }
}

/// A running three-node cluster. Dropping it stops the nodes and removes their data.
pub struct RunningCluster {
    system: System,
    child: Option<Child>,
    peers_script: PathBuf,
    peer_flags: Vec<OsString>,
    data_dir: PathBuf,
}

impl RunningCluster {
    pub fn start(system: System, paths: &ProgramPaths) -> Result<RunningCluster> {
        let data_dir = paths.data.join(format!("{}-{}", system.name(), std::process::id()));
        if data_dir.exists() {
            bail!("{} already exists; remove it, or pass another --data", data_dir.display());
        }
        fs::create_dir_all(&data_dir).with_context(|| format!("cannot create {}", data_dir.display()))?;
        let (peers_script, peer_flags) = (paths.peers.clone(), paths.peer_flags(system));
        let mut cluster = RunningCluster { system, child: None, peers_script, peer_flags, data_dir };
        if system.is_quorate() {
            cluster.start_quorate(paths)?;
        } else {
            cluster.run_peers_script("start", &["--nodes", "3"])?;
        }
        Ok(cluster)
    }

    pub fn cluster_file(&self) -> PathBuf {
        self.data_dir.join("cluster.json")
    }

    fn start_quorate(&mut self, paths: &ProgramPaths) -> Result<()> {
        let program = paths.quorate_program()?;
        let log_path = self.data_dir.join("dev.log");
        let log_file = File::create(&log_path).with_context(|| format!("cannot create {}", log_path.display()))?;
        let child = Command::new(&program)
            .args(["dev", "--nodes", "3", "--port-offset", PORT_OFFSET, "--data"])
            .arg(&self.data_dir)
            .stdin(Stdio::null())
            .stdout(log_file.try_clone()?)
            .stderr(log_file)
            .spawn()
            .map_err(|error| anyhow!("{}: {error}; build it, or pass --quorate-bin", program.display()))?;
        let child = self.child.insert(child);
        let start = Instant::now();
        while !self.data_dir.join("cluster.json").exists() {
            let has_exited = child.try_wait()?.is_some();
            if has_exited || start.elapsed() > READY_TIMEOUT {
                let log_text = fs::read_to_string(&log_path).unwrap_or_default();
                bail!("quorate did not start: {}", log_text.lines().last().unwrap_or("it printed nothing"));
            }
            thread::sleep(Duration::from_millis(50));
        }
        Ok(())
    }

    fn run_peers_script(&self, subcommand: &str, flags: &[&str]) -> Result<()> {
        let status = Command::new(&self.peers_script)
            .args([subcommand, self.system.name(), "--data"])
            .arg(&self.data_dir)
            .args(flags)
            .args(&self.peer_flags)
            .stdout(Stdio::null())
            .status()
            .map_err(|error| anyhow!("{}: {error}; pass --peers", self.peers_script.display()))?;
        ensure!(status.success(), "{} {subcommand} failed", self.peers_script.display());
        Ok(())
    }
}

impl Drop for RunningCluster {
    fn drop(&mut self) {
        if let Some(child) = &mut self.child {
            let _ = kill_process(Pid::from_child(child), Signal::TERM);
            let _ = child.wait();
        } else {
            let _ = self.run_peers_script("stop", &[]);
        }
        let _ = fs::remove_dir_all(&self.data_dir);
        // Also remove the parent directory if it is empty.
        let _ = self.data_dir.parent().map_or(Ok(()), |parent: &Path| fs::remove_dir(parent));
    }
}
