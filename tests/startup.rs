//! Startup errors on a machine that lacks something: each error says what is missing, where, and what to do.

#[allow(dead_code, reason = "each binary of tests uses its part")]
mod support;

use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use support::cluster::QUORATE;
use support::filter::forbid_io_uring;
use support::ports::free_port;
use support::within;

/// Long enough for a slow machine.
const PATIENCE: Duration = Duration::from_secs(120);

fn scratch() -> tempfile::TempDir {
    tempfile::tempdir_in(concat!(env!("CARGO_MANIFEST_DIR"), "/target")).unwrap()
}

fn serve(program: &[&str], data: &Path, more: &[&str]) -> Command {
    let mut command = Command::new(program[0]);
    command.args(&program[1..]).args([
        "serve",
        "--native",
        &free_port().to_string(),
        "--zk",
        "off",
        "--cores",
        "1",
        "--data",
    ]);
    command.arg(data).args(more);
    if !more.contains(&"--admin") {
        command.args(["--admin", &free_port().to_string()]);
    }
    command.stdin(Stdio::null());
    command
}

/// Returns the error output of a command that must fail soon, with exit status 1.
fn refusal(command: &mut Command) -> String {
    let mut child = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    if within(PATIENCE, || child.try_wait().unwrap()).is_none() {
        child.kill().unwrap();
        child.wait().unwrap();
        panic!("{command:?} has not given up");
    }
    let output = child.wait_with_output().unwrap();
    let said = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(1), "{command:?}: {said}");
    assert!(!said.contains("panicked"), "{said}");
    said
}

fn assert_says(said: &str, words: &[&str]) {
    words.iter().for_each(|word| assert!(said.contains(word), "no {word:?} in: {said}"));
}

struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn a_port_or_directory_in_use_is_reported() {
    let scratch = scratch();
    let data = scratch.path().join("data");
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let at = taken.local_addr().unwrap().to_string();
    let said = refusal(&mut serve(&[QUORATE], &data, &["--admin", &at]));
    assert_says(&said, &[&at, "admin door is taken", "ss -lntup", "--admin"]);

    let made = Command::new(QUORATE).args(["format", "--data"]).arg(&data).output().unwrap();
    assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
    let admin = free_port().to_string();
    let first = &mut serve(&[QUORATE], &data, &["--admin", &admin]);
    let running = Running(first.stderr(Stdio::null()).spawn().unwrap());
    // It listens once it has locked the directory.
    within(PATIENCE, || std::net::TcpStream::connect(&admin).ok()).expect("a door that listens");
    let said = refusal(&mut serve(&[QUORATE], &data, &[]));
    let pid = running.0.id().to_string();
    assert_says(&said, &["in use by process", &pid, "--data"]);
    drop(running);

    let file = scratch.path().join("file");
    std::fs::write(&file, "no directory").unwrap();
    assert_says(&refusal(&mut serve(&[QUORATE], &file, &[])), &["file", "--data"]);
    let missing = scratch.path().join("missing.toml");
    let said = refusal(&mut serve(&[QUORATE], &data, &["--config", missing.to_str().unwrap()]));
    assert_says(&said, &["missing.toml", "--config"]);
}

#[test]
fn a_low_locked_memory_limit_is_reported_with_the_figure() {
    let scratch = scratch();
    let limits = ["prlimit", "--memlock=65536:65536", QUORATE];
    let said = refusal(&mut serve(&limits, &scratch.path().join("data"), &["--runtime", "ring"]));
    assert_says(&said, &["locked memory", "the limit is 64", "ulimit -l", "LimitMEMLOCK"]);
}

#[test]
fn a_filtered_io_uring_is_distinguished_from_an_old_kernel() {
    let scratch = scratch();
    let mut command = serve(&[QUORATE], &scratch.path().join("data"), &["--runtime", "ring"]);
    let said = refusal(forbid_io_uring(&mut command));
    assert_says(&said, &["io_uring is filtered", "seccomp", "io_uring_setup"]);
}

#[test]
fn a_file_system_without_direct_writes_is_reported() {
    let scratch = scratch();
    let at = scratch.path().join("ramfs");
    std::fs::create_dir(&at).unwrap();
    let mounted = Command::new("mount").args(["-t", "ramfs", "none"]).arg(&at).stderr(Stdio::null()).status();
    if !mounted.is_ok_and(|status| status.success()) {
        return println!("skipped: mounting takes root");
    }
    let said = std::panic::catch_unwind(|| refusal(&mut serve(&[QUORATE], &at.join("data"), &[])));
    assert!(Command::new("umount").arg(&at).status().unwrap().success());
    assert_says(&said.unwrap(), &["O_DIRECT", "--data", "ext4"]);
}
