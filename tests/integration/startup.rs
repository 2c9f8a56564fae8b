//! Tests of startup errors caused by the environment. Each error must state what is missing, where, and how to fix it.

#[allow(dead_code, reason = "each binary of tests uses its part")]
mod support;

use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use support::cluster::QUORATE;
use support::poll_until;
use support::ports::free_port;
use support::seccomp::forbid_io_uring;

/// The time limit for each wait, long enough for a slow machine.
const TIMEOUT: Duration = Duration::from_secs(120);

fn temp_dir() -> tempfile::TempDir {
    tempfile::tempdir_in(concat!(env!("CARGO_MANIFEST_DIR"), "/target")).unwrap()
}

fn serve(program: &[&str], data: &Path, extra_args: &[&str]) -> Command {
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
    command.arg(data).args(extra_args);
    if !extra_args.contains(&"--admin") {
        command.args(["--admin", &free_port().to_string()]);
    }
    command.stdin(Stdio::null());
    command
}

/// Returns the error output of a command that must fail soon, with exit status 1.
fn expect_failure(command: &mut Command) -> String {
    expect_exit(1, command)
}

fn expect_exit(status: i32, command: &mut Command) -> String {
    let mut child = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    if poll_until(TIMEOUT, || child.try_wait().unwrap()).is_none() {
        child.kill().unwrap();
        child.wait().unwrap();
        panic!("{command:?} has not given up");
    }
    let output = child.wait_with_output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(status), "{command:?}: {stderr}");
    assert!(!stderr.contains("panicked"), "{stderr}");
    stderr
}

fn assert_contains(stderr: &str, fragments: &[&str]) {
    fragments.iter().for_each(|fragment| assert!(stderr.contains(fragment), "no {fragment:?} in: {stderr}"));
}

struct ChildGuard(Child);

impl Drop for ChildGuard {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn a_port_or_directory_in_use_is_reported() {
    let tmp = temp_dir();
    let data = tmp.path().join("data");
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = listener.local_addr().unwrap().to_string();
    let stderr = expect_failure(&mut serve(&[QUORATE], &data, &["--admin", &addr]));
    assert_contains(&stderr, &[&addr, "admin door is taken", "ss -lntup", "--admin"]);

    let output = Command::new(QUORATE).args(["format", "--data"]).arg(&data).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let admin = free_port().to_string();
    let first = &mut serve(&[QUORATE], &data, &["--admin", &admin]);
    let server = ChildGuard(first.stderr(Stdio::null()).spawn().unwrap());
    // Wait until the server listens, which shows that it has locked the directory.
    poll_until(TIMEOUT, || std::net::TcpStream::connect(&admin).ok()).expect("a door that listens");
    let stderr = expect_failure(&mut serve(&[QUORATE], &data, &[]));
    let pid = server.0.id().to_string();
    assert_contains(&stderr, &["in use by process", &pid, "--data"]);
    drop(server);

    let file = tmp.path().join("file");
    std::fs::write(&file, "no directory").unwrap();
    assert_contains(&expect_failure(&mut serve(&[QUORATE], &file, &[])), &["file", "--data"]);
    let missing = tmp.path().join("missing.toml");
    let stderr = expect_exit(2, &mut serve(&[QUORATE], &data, &["--config", missing.to_str().unwrap()]));
    assert_contains(&stderr, &["missing.toml", "--config"]);
}

fn format(data: &Path, args: &[&str]) {
    let output = Command::new(QUORATE).args(["format", "--data"]).arg(data).args(args).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

#[test]
fn an_invalid_configuration_exits_with_status_2() {
    let tmp = temp_dir();
    let data = tmp.path().join("data");
    assert_contains(&expect_exit(2, &mut serve(&[QUORATE], &data, &["--node", "0"])), &["not a valid id"]);
    assert_contains(&expect_exit(2, &mut serve(&[QUORATE], &data, &[])), &["quorate format"]);
    format(&data, &[]);
    assert_contains(&expect_exit(2, &mut serve(&[QUORATE], &data, &["--node", "2"])), &["belongs to node 1"]);
    expect_exit(2, Command::new(QUORATE).args(["etcd", "--heartbeat-interval=often"]));
    expect_exit(2, Command::new(QUORATE).args(["consul", "agent", "-server", "-config-file=missing.hcl"]));
}

#[test]
fn damaged_data_exits_with_status_3() {
    let tmp = temp_dir();
    let data = tmp.path().join("data");
    format(&data, &[]);
    // Damage every copy of the superblock.
    let mut superblock = std::fs::read(data.join("super")).unwrap();
    superblock.iter_mut().skip(100).step_by(512).for_each(|byte| *byte ^= 0xff);
    std::fs::write(data.join("super"), superblock).unwrap();
    assert_contains(&expect_exit(3, &mut serve(&[QUORATE], &data, &[])), &["damaged"]);
    expect_exit(3, Command::new(QUORATE).args(["etcd", "--data-dir"]).arg(&data));
}

#[test]
fn a_removed_member_exits_with_status_4() {
    let tmp = temp_dir();
    let members = format!("1={},2={}", free_port(), free_port());
    let [(_first, first_admin), (mut second, second_admin)] = ["1", "2"].map(|node| {
        let (data, admin, cluster) = (tmp.path().join(node), free_port().to_string(), "1".repeat(32));
        let args = ["--node", node, "--members", &members, "--cluster", &cluster, "--admin", &admin];
        format(&data, &args);
        let child = serve(&[QUORATE], &data, &args).arg("--exit-on-removal").stderr(Stdio::null()).spawn().unwrap();
        (ChildGuard(child), admin)
    });
    let admins = format!("{first_admin},{second_admin}");
    let status = poll_until(TIMEOUT, || {
        Command::new(QUORATE).args(["member", "remove", "2", "--admin", &admins]).output().unwrap();
        second.0.try_wait().unwrap()
    });
    assert_eq!(status.expect("the removed node still runs").code(), Some(4));
}

#[test]
fn a_low_locked_memory_limit_is_reported_with_the_figure() {
    let tmp = temp_dir();
    let limits = ["prlimit", "--memlock=65536:65536", QUORATE];
    let stderr = expect_failure(&mut serve(&limits, &tmp.path().join("data"), &["--runtime", "io_uring"]));
    assert_contains(&stderr, &["locked memory", "the limit is 64", "ulimit -l", "LimitMEMLOCK"]);
}

#[test]
fn a_filtered_io_uring_is_distinguished_from_an_old_kernel() {
    let tmp = temp_dir();
    let mut command = serve(&[QUORATE], &tmp.path().join("data"), &["--runtime", "io_uring"]);
    let stderr = expect_failure(forbid_io_uring(&mut command));
    assert_contains(&stderr, &["io_uring is filtered", "seccomp", "io_uring_setup"]);
}

#[test]
fn a_file_system_without_direct_writes_is_reported() {
    let tmp = temp_dir();
    let mount_point = tmp.path().join("ramfs");
    std::fs::create_dir(&mount_point).unwrap();
    let mounted = Command::new("mount").args(["-t", "ramfs", "none"]).arg(&mount_point).stderr(Stdio::null()).status();
    if !mounted.is_ok_and(|status| status.success()) {
        return println!("skipped: mounting takes root");
    }
    let stderr = std::panic::catch_unwind(|| expect_exit(2, &mut serve(&[QUORATE], &mount_point.join("data"), &[])));
    assert!(Command::new("umount").arg(&mount_point).status().unwrap().success());
    assert_contains(&stderr.unwrap(), &["O_DIRECT", "--data", "ext4"]);
}
