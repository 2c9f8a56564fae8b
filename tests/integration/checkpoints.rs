//! Tests with a state large enough that a node serves clients before it has loaded all leaves. They cover kills, damaged pages,
//! backups, a small memory budget, and a lagging member.

#[allow(dead_code, reason = "each binary of tests uses its part")]
mod support;

use std::fs::{self, File};
use std::net::SocketAddr;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use quorate_client::{Client, Config};
use support::cluster::{Cluster, QUORATE, get, request_bytes, signal};
use support::digests::admin_json;
use support::poll_until;
use support::ports::free_port;

const TIMEOUT: Duration = Duration::from_secs(120);

/// Enough keys to slightly exceed `CheckpointLimits::large_state_bytes`.
const KEYS: u32 = 560;

fn value(key: u32, round: u8) -> Vec<u8> {
    [key.to_le_bytes(), [round; 4]].concat().repeat(64 << 10)
}

fn write(client: &mut Client, keys: impl Iterator<Item = u32>, round: u8) {
    keys.for_each(|key| _ = client.put(&key.to_be_bytes(), &value(key, round)).unwrap());
}

/// Verifies all values. Keys below `rewritten` must have their value from the second round.
fn check(client: &mut Client, rewritten: u32) {
    for key in 0..KEYS {
        let stored = client.get(&key.to_be_bytes()).unwrap().expect("the key was written");
        assert!(stored.value == value(key, u8::from(key < rewritten)), "key {key}");
    }
}

fn counter(admin: SocketAddr, name: &str) -> u64 {
    admin_json(admin, "GET", "/status")["checkpoint"][name]
        .as_u64()
        .unwrap_or_else(|| panic!("no {name} in the status"))
}

/// Makes a checkpoint, and waits until the node at `admin` has it.
fn make_checkpoint(leader: SocketAddr, admin: SocketAddr) {
    let index = admin_json(leader, "POST", "/snapshot")["index"].as_u64();
    poll_until(TIMEOUT, || (admin_json(admin, "GET", "/status")["snapshot"].as_u64() >= index).then_some(()))
        .expect("a checkpoint");
}

/// Damages a leaf from the first checkpoint, which all later ones share.
fn corrupt_leaf(data: &Path) {
    let file = File::options().write(true).open(data.join("pages-00000")).unwrap();
    file.write_all_at(b"rot", 100 << 20).unwrap();
}

/// Damages every copy of one value. After many small checkpoints, a fixed offset may hold a copy that is no longer used.
fn corrupt_value(data: &Path, key: u32) {
    let file = File::options().read(true).write(true).open(data.join("pages-00000")).unwrap();
    let (needle, mut bytes) = (&value(key, 0)[..32], [0; 64]);
    for offset in (0..file.metadata().unwrap().len()).step_by(64 << 10) {
        file.read_exact_at(&mut bytes, offset).unwrap();
        if let Some(start) = bytes.windows(needle.len()).position(|stored| stored == needle) {
            file.write_all_at(b"rot", offset + start as u64).unwrap();
        }
    }
}

fn run_tool(args: &[&str]) -> (bool, String) {
    let output = Command::new(QUORATE).args(args).output().unwrap();
    (output.status.success(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
}

struct Server {
    child: Child,
    native: String,
    admin: SocketAddr,
}

impl Server {
    fn spawn(data: &Path, flags: &[&str]) -> Server {
        let [native, admin] = [(); 2].map(|()| free_port().to_string());
        let mut command = Command::new(QUORATE);
        command.args(["serve", "--native", &native, "--zk", "off", "--admin", &admin, "--data"]).arg(data).args(flags);
        let log = File::create(data.with_extension("log")).unwrap();
        let child = command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap();
        Server { child, native, admin: admin.parse().unwrap() }
    }

    fn start(data: &Path, flags: &[&str]) -> (Server, Client) {
        let server = Server::spawn(data, flags);
        poll_until(TIMEOUT, || get(server.admin, "/readyz").starts_with("HTTP/1.1 200 ").then_some(()))
            .expect("the node is ready");
        let client = Client::connect(Config::new([server.native.clone()])).unwrap();
        (server, client)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = (self.child.kill(), self.child.wait());
    }
}

#[test]
fn single_node_checkpoints_incrementally_and_reports_damage() {
    let dir = tempfile::tempdir_in(concat!(env!("CARGO_MANIFEST_DIR"), "/target")).unwrap();
    let (data, snapshot) = (dir.path().join("node"), dir.path().join("saved"));
    assert!(run_tool(&["format", "--data", data.to_str().unwrap()]).0);
    let (server, mut client) = Server::start(&data, &[]);
    write(&mut client, 0..KEYS, 0);
    make_checkpoint(server.admin, server.admin);
    let before = counter(server.admin, "written_bytes");
    write(&mut client, 0..10, 1);
    make_checkpoint(server.admin, server.admin);
    let written = counter(server.admin, "written_bytes") - before;
    assert!((10 << 20..12 << 20).contains(&written), "ten values and their history took {written} bytes");
    assert!(get(server.admin, "/metrics").contains("quorate_checkpoint_completed_total"));

    // Write after the checkpoint and kill the node. Replaying these writes then needs leaves that the node has not loaded yet.
    write(&mut client, 10..20, 1);
    drop(server);
    let (mut server, mut client) = Server::start(&data, &[]);
    check(&mut client, 20);
    assert_eq!((counter(server.admin, "disk_only_leaves"), counter(server.admin, "blocking_reads")), (0, 0));

    // A clean shutdown leaves nothing to replay, and a snapshot can be built from the data directory alone.
    signal(server.child.id() as i32, libc::SIGTERM);
    assert!(server.child.wait().unwrap().success());
    let (data_text, saved_text) = (data.to_str().unwrap(), snapshot.to_str().unwrap());
    let (succeeded, output) = run_tool(&["snapshot", "replay", "--log", data_text, "--to", saved_text]);
    assert!(succeeded && output.contains(", 0 batches after"), "{output}");
    assert!(
        run_tool(&["snapshot", "verify", saved_text]).0
            && fs::metadata(&snapshot).unwrap().len() > u64::from(KEYS) << 19
    );

    restore_into_small_memory(&snapshot, &dir.path().join("small"));

    corrupt_leaf(&data);
    let (is_intact, output) = run_tool(&["log", "inspect", data_text]);
    assert!(!is_intact && output.contains("fails its checksum"), "{output}");
    let (mut server, mut client) = Server::start(&data, &[]);
    poll_until(TIMEOUT, || (counter(server.admin, "damaged_leaves") == 1).then_some(())).expect("the damage is found");
    assert!(
        admin_json(server.admin, "GET", "/status")["damaged"][0]
            .as_str()
            .unwrap()
            .starts_with("pages-00000 at offset 104")
    );
    // The node serves the other keys, and exits when a client needs the damaged key.
    let served = (0..KEYS).take_while(|key| client.get(&key.to_be_bytes()).is_ok()).count();
    assert!((150..250).contains(&served), "{served}");
    assert!(!poll_until(TIMEOUT, || server.child.try_wait().unwrap()).expect("the node stops").success());
    let log = fs::read_to_string(data.with_extension("log")).unwrap();
    assert!(log.contains("starting again") && log.contains("restore a backup"), "{log}");
}

/// Restores the snapshot and serves it with a memory budget of half the state's size.
fn restore_into_small_memory(snapshot: &Path, data: &Path) {
    let flags = ["--memory", "140M"];
    let (succeeded, output) = run_tool(
        &[&["snapshot", "restore", snapshot.to_str().unwrap(), "--data", data.to_str().unwrap()], &flags[..]].concat(),
    );
    assert!(succeeded, "{output}");
    for rewritten in [20, KEYS] {
        let (server, mut client) = Server::start(data, &flags);
        check(&mut client, rewritten);
        write(&mut client, 20..KEYS, 1);
        assert!(request_bytes(server.admin, "GET", "/snapshot").len() > (KEYS as usize) << 19);
        assert!(counter(server.admin, "disk_only_leaves") > u64::from(KEYS) / 2);
        let status = fs::read_to_string(format!("/proc/{}/status", server.child.id())).unwrap();
        let peak =
            status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.split_whitespace().next()?.parse::<u64>().ok());
        assert!(peak.unwrap() >> 10 <= 147, "{peak:?} KiB were resident");
    }
}

#[test]
fn member_fetches_damaged_leaf_and_delta_from_a_peer() {
    let cluster = Cluster::start_with("checkpoints", &["--disk", "4500M", "--memory", "200M"]);
    let (leader, follower) = (cluster.leader(), cluster.follower());
    let admin = |id| cluster.node(id).admin;
    let connect = |id| Client::connect(Config::new([cluster.node(id).native])).unwrap();
    write(&mut connect(leader), 0..KEYS, 0);
    make_checkpoint(admin(leader), admin(follower));
    cluster.kill(&[follower]);
    corrupt_value(&cluster.data_dir(follower), 200);
    cluster.restart(follower);
    cluster.await_ready(&[follower]);
    // The backup hits the damaged leaf first, and waits for the repair.
    assert!(request_bytes(admin(follower), "GET", "/snapshot").len() > (KEYS as usize) << 19);
    assert_eq!(counter(admin(follower), "repaired_leaves"), 1, "{}", cluster.log_of(follower));
    check(&mut connect(follower), 0);

    write(&mut connect(leader), 0..1, 1);
    make_checkpoint(admin(leader), admin(follower));
    let last = admin_json(admin(follower), "GET", "/status")["last"].as_u64();
    cluster.kill(&[follower]);
    while admin_json(admin(leader), "GET", "/status")["base"].as_u64() <= last {
        write(&mut connect(leader), (0..80).map(|index| index % 20), 1);
        make_checkpoint(admin(leader), admin(leader));
    }
    cluster.restart(follower);
    let has_fetched = || get(admin(follower), "/metrics").contains("\nquorate_state_transfers_total 1\n").then_some(());
    poll_until(TIMEOUT, has_fetched).unwrap_or_else(|| panic!("{}", cluster.log_of(follower)));
    let received = counter(admin(follower), "received_bytes");
    assert!(received < 50 << 20, "twenty values and the history took {received} bytes");
    check(&mut connect(follower), 20);
    cluster.assert_equal_states();
}
