//! Tests of startup errors caused by the environment. Each error must state what is missing, where,
//! and how to fix it.

use std::io::Write;
use std::net::{TcpListener, TcpStream};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use rustix::process::{Resource, Rlimit, setrlimit};
use testkit::seccomp::forbid_io_uring;
use testkit::{
    Output, Process, Server, assert_contains, path_str, quorate, run, run_ok, temp_dir, wait_for,
};

fn serve_command(data: &Path, extra_args: &[&str]) -> Command {
    Server::new(data).command(&[&["serve"], extra_args].concat())
}

pub fn with_limit(mut command: Command, resource: Resource, limit: u64) -> Command {
    // SAFETY: the closure makes one system call and does not allocate, so it may run between fork
    // and exec.
    unsafe {
        command.pre_exec(move || {
            Ok(setrlimit(resource, Rlimit { current: Some(limit), maximum: Some(limit) })?)
        })
    };
    command
}

/// Runs a command that must exit with the code `status` and without a panic. Returns its stderr.
fn expect_exit(status: i32, command: &mut Command) -> String {
    let Output { status: actual, stderr, .. } = run(command);
    assert_eq!(actual.code(), Some(status), "{command:?}: {stderr}");
    assert!(!stderr.contains("panicked"), "{stderr}");
    stderr
}

#[test]
fn a_port_or_directory_in_use_is_reported() {
    let tmp = temp_dir();
    let data = tmp.join("data");
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = listener.local_addr().unwrap();
    run_ok(quorate(&["format", "--data"]).arg(&data));
    let stderr =
        expect_exit(1, &mut Server::new(&data).listen_at("admin", addr).command(&["serve"]));
    assert_contains(
        &stderr,
        &[&addr.to_string(), "the admin port", "is in use", "ss -lntup", "--admin"],
    );

    let mut server = Server::new(&data);
    server.start();
    let stderr = expect_exit(1, &mut serve_command(&data, &[]));
    assert_contains(&stderr, &["in use by process", &server.pid.to_string(), "--data"]);
    drop(server);

    let file = tmp.join("file");
    std::fs::write(&file, "no directory").unwrap();
    assert_contains(&expect_exit(1, &mut serve_command(&file, &[])), &["file", "--data"]);
    let stderr = expect_exit(
        2,
        &mut serve_command(&data, &["--config", path_str(&tmp.join("missing.toml"))]),
    );
    assert_contains(&stderr, &["missing.toml", "--config"]);
}

#[test]
fn an_invalid_configuration_exits_with_status_2() {
    let tmp = temp_dir();
    let data = tmp.join("data");
    assert_contains(
        &expect_exit(2, &mut serve_command(&data, &["--node", "0"])),
        &["not a valid id"],
    );
    assert_contains(&expect_exit(2, &mut serve_command(&data, &[])), &["quorate format"]);
    run_ok(quorate(&["format", "--data"]).arg(&data));
    assert_contains(
        &expect_exit(2, &mut serve_command(&data, &["--node", "2"])),
        &["belongs to node 1"],
    );
    expect_exit(2, &mut quorate(&["etcd", "--heartbeat-interval=often"]));
    expect_exit(2, &mut quorate(&["consul", "agent", "-server", "-config-file=missing.hcl"]));
}

#[test]
fn a_wrong_data_directory_is_left_unchanged() {
    let tmp = temp_dir();
    let data = tmp.join("documents");
    assert_contains(&expect_exit(2, &mut serve_command(&data, &[])), &["never formatted"]);
    assert!(!data.exists());

    std::fs::create_dir(&data).unwrap();
    std::fs::write(data.join("notes.new"), "text").unwrap();
    let permissions = || data.metadata().unwrap().permissions();
    let permissions_before = permissions();
    assert_contains(&expect_exit(2, &mut serve_command(&data, &[])), &["never formatted"]);
    assert_eq!((permissions(), data.read_dir().unwrap().count()), (permissions_before, 1));
    run_ok(quorate(&["format", "--data"]).arg(&data));
    assert!(data.join("notes.new").exists(), "a node removes only its own temporary files");
}

#[test]
fn damaged_data_exits_with_status_3() {
    let tmp = temp_dir();
    let data = tmp.join("data");
    run_ok(quorate(&["format", "--data"]).arg(&data));
    // Damage every copy of the superblock.
    let mut superblock = std::fs::read(data.join("super")).unwrap();
    superblock.iter_mut().skip(100).step_by(512).for_each(|byte| *byte ^= 0xff);
    std::fs::write(data.join("super"), superblock).unwrap();
    assert_contains(&expect_exit(3, &mut serve_command(&data, &[])), &["damaged"]);
    expect_exit(3, quorate(&["etcd", "--data-dir"]).arg(&data));
}

#[test]
fn a_removed_member_exits_with_status_4() {
    let tmp = temp_dir();
    let mut servers = Server::cluster(tmp.path(), 2);
    servers[0].spawn();
    run_ok(&mut servers[1].command(&["format"]));
    let mut second_node = Process::spawn_logged(
        &mut servers[1].command(&["serve", "--exit-on-removal"]),
        &tmp.join("log"),
    );
    let admin_addresses =
        format!("{},{}", servers[0].address("admin"), servers[1].address("admin"));
    let status = wait_for("the removed node to exit", || {
        run(&mut quorate(&["member", "remove", "2", "--admin", &admin_addresses]));
        second_node.exit_status()
    });
    assert_eq!(status.code(), Some(4));
}

#[test]
fn a_low_locked_memory_limit_is_reported_with_the_figure() {
    let tmp = temp_dir();
    let mut command = serve_command(&tmp.join("data"), &["--runtime", "io_uring"]);
    command = with_limit(command, Resource::Memlock, 64 << 10);
    assert_contains(
        &expect_exit(1, &mut command),
        &["locked memory", "the limit is 64", "ulimit -l", "LimitMEMLOCK"],
    );
}

/// Connections without credentials once took all descriptors, and the node halted when it opened
/// the next segment of its log.
#[test]
fn idle_connections_leave_descriptors_for_the_log() {
    let tmp = temp_dir();
    let mut server = Server::cluster(tmp.path(), 1).remove(0);
    server.launcher = Box::new(|| with_limit(quorate(&[]), Resource::Nofile, 1024));
    server.listen("etcd").set("disk", "200M").start();
    let mut client = server.client();
    let mut streams = Vec::new();
    for (listener, count) in [("etcd", 520), ("admin", 128), ("peer", 450)] {
        for _ in 0..count {
            streams.push(TcpStream::connect(server.address(listener)).unwrap());
            // A faster client would overflow the listener's backlog.
            std::thread::sleep(Duration::from_micros(300));
        }
    }
    let open_count = std::fs::read_dir(format!("/proc/{}/fd", server.pid)).unwrap().count();
    assert!(open_count < 950, "{open_count} descriptors are open");
    (0..40).for_each(|_| _ = client.put(b"key", &[7; 500_000]).unwrap());
}

#[test]
fn other_sockets_leave_descriptors_for_new_clients() {
    let tmp = temp_dir();
    let silent_datacenter = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut server = Server::cluster(tmp.path(), 1).remove(0);
    server.launcher = Box::new(|| with_limit(quorate(&[]), Resource::Nofile, 1024));
    let datacenters = format!("dc2={}", silent_datacenter.local_addr().unwrap());
    server.listen("consul").listen("etcd").set("consul-datacenters", datacenters).start();
    let mut streams = Vec::new();
    for (listener, count) in [("admin", 128), ("peer", 64), ("consul", 100), ("etcd", 500)] {
        for _ in 0..count {
            let mut stream = TcpStream::connect(server.address(listener)).unwrap();
            if listener == "consul" {
                _ = stream.write_all(
                    b"GET /v1/kv/a?dc=dc2&index=9&wait=5m HTTP/1.1\r\nHost: localhost\r\n\r\n",
                );
            }
            streams.push(stream);
            std::thread::sleep(Duration::from_millis(1));
        }
    }
    let mut stream = TcpStream::connect(server.address("consul")).unwrap();
    let mut status = [0; 12];
    stream.write_all(b"GET /v1/status/leader HTTP/1.1\r\nHost: localhost\r\n\r\n").unwrap();
    std::io::Read::read_exact(&mut stream, &mut status).unwrap();
    assert_eq!(&status, b"HTTP/1.1 200");
}

/// The kernel does not apply the limit to root, so the test can count how many threads the node
/// tries to use.
#[test]
#[ignore = "needs root"]
fn forwarded_requests_leave_threads_for_the_log() {
    let tmp = temp_dir();
    let silent_datacenter = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut server = Server::new(&tmp.join("data"));
    server.launcher = Box::new(|| with_limit(quorate(&[]), Resource::Nproc, 80));
    let datacenters = format!("dc2={}", silent_datacenter.local_addr().unwrap());
    server.listen("consul").set("consul-datacenters", datacenters).start();
    let streams = [(); 100].map(|()| TcpStream::connect(server.address("consul")).unwrap());
    for mut stream in &streams {
        stream
            .write_all(b"GET /v1/kv/a?dc=dc2&index=9&wait=5m HTTP/1.1\r\nHost: localhost\r\n\r\n")
            .unwrap();
        stream.set_nonblocking(true).unwrap();
    }
    wait_for("errors for the requests beyond a quarter of the limit", || {
        (streams.iter().filter(|stream| stream.peek(&mut [0]).is_ok()).count() >= 80).then_some(())
    });
    assert!(std::fs::read_dir(format!("/proc/{}/task", server.pid)).unwrap().count() < 80);
}

#[test]
fn a_filtered_io_uring_is_distinguished_from_an_old_kernel() {
    let tmp = temp_dir();
    let mut command = serve_command(&tmp.join("data"), &["--runtime", "io_uring"]);
    let stderr = expect_exit(1, forbid_io_uring(&mut command));
    assert_contains(&stderr, &["io_uring is filtered", "seccomp", "io_uring_setup"]);
}

#[test]
#[cfg(feature = "glommio")]
fn glommio_refuses_buffered_io() {
    let tmp = temp_dir();
    run_ok(quorate(&["format", "--data"]).arg(tmp.join("data")));
    let mut command = serve_command(&tmp.join("data"), &["--runtime", "glommio"]);
    assert_contains(&expect_exit(1, command.env("QUORATE_BUFFERED_IO", "1")), &["needs O_DIRECT"]);
}

#[test]
#[ignore = "needs root"]
fn a_file_system_without_direct_writes_is_reported() {
    let tmp = temp_dir();
    let mount_point = tmp.join("ramfs");
    std::fs::create_dir(&mount_point).unwrap();
    run_ok(Command::new("mount").args(["-t", "ramfs", "none"]).arg(&mount_point));
    let output = quorate(&["doctor", "--data"]).arg(mount_point.join("data")).output();
    run_ok(Command::new("umount").arg(&mount_point));
    assert_contains(
        &String::from_utf8_lossy(&output.unwrap().stdout),
        &["O_DIRECT is not available", "ext4"],
    );
}
