//! Kills the leader of three real processes while a client writes.

use std::path::Path;
use std::process::{Child, Command};
use std::sync::mpsc;

use quorate_engine::{Client, ClientError};

const PROGRAM: &str = env!("CARGO_BIN_EXE_map");
const PEER_PORT: u16 = 17400;
const CLIENT_PORT: u16 = 17430;
const ADMIN_PORT: u16 = 17470;

#[test]
fn no_acknowledged_write_is_lost_when_the_leader_is_killed() {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let mut nodes = [1, 2, 3].map(|id| Node::start(id, dir.path()));
    let mut reader = Client::new([1, 2, 3].map(|id| address(id, CLIENT_PORT)));
    reader.query("get 0").expect("the cluster elects a leader");

    // The writer starts at the leader, so it loses its connection too.
    let leader = find_leader();
    let writer = Client::new([leader, 1, 2, 3].map(|id| address(id, CLIENT_PORT)));
    let (sender, acknowledged) = mpsc::sync_channel(0);
    let writer = std::thread::spawn(move || write_keys(writer, sender));

    let mut keys: Vec<u64> = acknowledged.iter().take(50).collect();
    nodes[usize::from(leader) - 1].process.kill().unwrap();
    keys.extend(acknowledged.into_iter().take(50));
    writer.join().unwrap();

    for key in keys {
        let reply = reader.query(format!("get {key}")).unwrap();
        assert_eq!(String::from_utf8_lossy(&reply), format!("found value-{key}"));
    }
}

/// Writes one key after another, and reports the acknowledged ones until nobody listens.
fn write_keys(mut client: Client, acknowledged: mpsc::SyncSender<u64>) {
    for key in 0.. {
        match client.command(format!("put {key} value-{key}")) {
            Err(ClientError::OutcomeUnknown { .. }) => continue,
            result => assert_eq!(result.unwrap(), b"ok"),
        }
        if acknowledged.send(key).is_err() {
            return;
        }
    }
}

fn find_leader() -> u16 {
    let admins = [1, 2, 3].map(|id| address(id, ADMIN_PORT)).join(",");
    let leaders = (0..100).map(|_| {
        let output = Command::new(PROGRAM).args(["status", "--json", "--admin", &admins]).output();
        let status: serde_json::Value = serde_json::from_slice(&output.unwrap().stdout).ok()?;
        status["leader"].as_u64()
    });
    leaders.flatten().next().expect("a node knows the leader") as u16
}

/// Each test process has its own loopback address, so that fixed ports cannot collide.
fn address(id: u16, first_port: u16) -> String {
    let [_, a, b, c] = std::process::id().to_be_bytes();
    format!("127.{}.{b}.{c}:{}", a + 1, first_port + id)
}

struct Node {
    process: Child,
}

impl Node {
    fn start(id: u16, dir: &Path) -> Node {
        let members = [1, 2, 3].map(|id| format!("{id}={}", address(id, PEER_PORT))).join(",");
        let command = |name: &str| {
            let mut command = Command::new(PROGRAM);
            command.args([name, "--node", &id.to_string(), "--members", &members]);
            command.args(["--cluster", "0123456789abcdef0123456789abcdef"]);
            command.args(["--listen", &address(id, CLIENT_PORT)]);
            command.args(["--admin", &address(id, ADMIN_PORT)]);
            command.args(["--cores", "1", "--disk", "128M", "--log", "error"]);
            command.arg("--data").arg(dir.join(id.to_string()));
            command
        };

        let formatted = command("format").output().unwrap();
        assert!(formatted.status.success(), "{}", String::from_utf8_lossy(&formatted.stderr));
        Node { process: command("serve").spawn().unwrap() }
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        _ = self.process.kill();
        _ = self.process.wait();
    }
}
