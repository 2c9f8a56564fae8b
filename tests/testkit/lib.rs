//! Helpers for tests of real `quorate` processes.
//!
//! [`Cluster`] runs `quorate dev`, and [`Server`] runs one `quorate serve` with the flags that a
//! test chooses. Dropping either one kills its processes. The modules [`writers`] and [`counters`]
//! generate load and check every response.
//!
//! Timing on test machines is unreliable, so a test should wait for a condition with [`wait_for`]
//! instead of sleeping for a fixed time. It may sleep to outlast a lease, or to give a forbidden
//! event the chance to happen, because a slow machine cannot make such a test fail.

pub mod certificates;
pub mod cluster;
pub mod connection;
pub mod counters;
pub mod delay_proxy;
pub mod digests;
pub mod etcd;
pub mod freezing_proxy;
pub mod http;
pub mod lan;
pub mod node;
mod ports;
mod process;
pub mod s3;
pub mod seccomp;
mod server;
pub mod slow_disk;
pub mod small_disk;
pub mod writers;
pub mod zk;

use std::fmt::Debug;
use std::io;
use std::net::{SocketAddr, TcpStream};
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

pub use cluster::Cluster;
pub use node::Node;
pub use ports::{free_offset, free_port};
pub use process::{Output, Process, Signal, run, run_failing, run_ok, signal};
use quorate_client::{Op, Put};
use quorate_tls::Socket;
pub use server::{CLUSTER_ID, Server};

/// The time limit of `wait_for` and similar functions. It is generous, because its only purpose is
/// to end tests that hang.
pub const TIMEOUT: Duration = Duration::from_secs(120);

pub type TlsConfig = Arc<rustls::ClientConfig>;

/// The directory of the running test's build profile, such as `target/debug`.
fn build_dir() -> PathBuf {
    let test_program = std::env::current_exe().unwrap();
    let artifacts = test_program.ancestors().find(|dir| dir.ends_with("build"));
    artifacts.and_then(Path::parent).expect("Cargo keeps tests in PROFILE/build").to_owned()
}

/// The `quorate` binary that Cargo has built with the running test, unless `QUORATE_PROGRAM` names
/// another one.
pub fn program() -> PathBuf {
    let program = std::env::var_os("QUORATE_PROGRAM")
        .map_or_else(|| build_dir().join("quorate"), PathBuf::from);
    assert!(program.exists(), "{} does not exist; run `cargo build` first", program.display());
    program
}

/// Builds a command whose nodes replace a leader only after the election timeout. The tests run many
/// clusters on a few cores, so leaders really stall, and most tests need a leader that stays.
pub fn quorate(args: &[&str]) -> Command {
    let mut command = Command::new(program());
    command.args(args).env("QUORATE_SUSPICION_MARGIN_MS", "0");
    command
}

/// A temporary directory that is kept if the test fails.
pub struct TempDir(tempfile::TempDir);

/// Creates a directory in `target/tmp`. The system's temporary directory often does not support
/// direct I/O.
pub fn temp_dir() -> TempDir {
    TempDir::new_in(&build_dir().with_file_name("tmp"))
}

impl TempDir {
    pub fn new_in(parent: &Path) -> TempDir {
        std::fs::create_dir_all(parent).unwrap();
        TempDir(tempfile::TempDir::with_prefix_in("test-", parent).unwrap())
    }

    pub fn keep(&mut self) {
        self.0.disable_cleanup(true);
    }

    pub fn path(&self) -> &Path {
        self.0.path()
    }
}

impl Deref for TempDir {
    type Target = Path;

    fn deref(&self) -> &Path {
        self.path()
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.keep();
            eprintln!("the data and the logs are kept in {}", self.path().display());
        }
    }
}

pub fn path_str(path: &Path) -> &str {
    path.to_str().expect("the path is UTF-8")
}

/// Builds a put operation without a lease or flags, as `Pipe::start_write` takes it.
pub fn put_op(key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) -> Op {
    Op::Put(Put { key: key.into(), value: value.into(), ..Put::default() })
}

/// Opens a blocking connection. `timeout` limits the connection attempt and each read.
pub fn connect(
    address: SocketAddr,
    tls: Option<&TlsConfig>,
    timeout: Duration,
) -> io::Result<Socket> {
    let stream = TcpStream::connect_timeout(&address, timeout)?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(timeout))?;
    Socket::new(stream, &address.ip().to_string(), tls)
}

/// Calls `poll` until it returns `Some`. Returns `None` after `timeout`.
pub fn poll_until<T>(timeout: Duration, mut poll: impl FnMut() -> Option<T>) -> Option<T> {
    let start = Instant::now();
    loop {
        if let Some(value) = poll() {
            return Some(value);
        }
        if start.elapsed() >= timeout {
            return None;
        }
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Calls `poll` until it returns `Some`. Panics after [`TIMEOUT`].
#[track_caller]
pub fn wait_for<T>(description: &str, poll: impl FnMut() -> Option<T>) -> T {
    let Some(value) = poll_until(TIMEOUT, poll) else {
        panic!("timed out waiting for {description}")
    };
    value
}

/// Calls `attempt` until it succeeds. Panics with the last error after [`TIMEOUT`].
#[track_caller]
pub fn wait_for_ok<T, E: Debug>(description: &str, mut attempt: impl FnMut() -> Result<T, E>) -> T {
    let mut last_error = None;
    let result = poll_until(TIMEOUT, || attempt().map_err(|error| last_error = Some(error)).ok());
    let Some(value) = result else { panic!("timed out waiting for {description}: {last_error:?}") };
    value
}

/// Calls `condition` until it returns true. Panics after [`TIMEOUT`].
#[track_caller]
pub fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    let is_met = poll_until(TIMEOUT, || condition().then_some(())).is_some();
    assert!(is_met, "timed out waiting until {description}");
}

#[track_caller]
pub fn assert_contains(text: &str, fragments: &[&str]) {
    for fragment in fragments {
        assert!(text.contains(fragment), "no {fragment:?} in: {text}");
    }
}

/// Reads a number from an environment variable, or returns `default` if the variable is not set.
pub fn env_or(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| {
        text.parse().unwrap_or_else(|_| panic!("{name}={text} is not a number"))
    })
}
