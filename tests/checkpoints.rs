//! A state that is large enough to be served before all of it is read: kills, damaged pages, and backups.

#[allow(dead_code, reason = "each binary of tests uses its part")]
mod support;

use std::fs::{self, File};
use std::net::SocketAddr;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use quorate_client::{Client, Config};
use support::cluster::{Cluster, QUORATE, get, signal};
use support::digests::admin_json;
use support::ports::free_port;
use support::within;

const PATIENCE: Duration = Duration::from_secs(120);

/// Together a little more than `CheckpointLimits::large`.
const KEYS: u32 = 560;

fn value(key: u32, round: u8) -> Vec<u8> {
    [key.to_le_bytes(), [round; 4]].concat().repeat(64 << 10)
}

fn write(client: &mut Client, keys: impl Iterator<Item = u32>, round: u8) {
    keys.for_each(|key| _ = client.put(&key.to_be_bytes(), &value(key, round)).unwrap());
}

/// Keys below `rewritten` are of the second round.
fn check(client: &mut Client, rewritten: u32) {
    for key in 0..KEYS {
        let found = client.get(&key.to_be_bytes()).unwrap().expect("the key was written");
        assert!(found.value == value(key, u8::from(key < rewritten)), "key {key}");
    }
}

fn counter(admin: SocketAddr, name: &str) -> u64 {
    admin_json(admin, "GET", "/status")["checkpoint"][name]
        .as_u64()
        .unwrap_or_else(|| panic!("no {name} in the status"))
}

/// Makes a checkpoint, and waits until the node at `admin` has it.
fn save(leader: SocketAddr, admin: SocketAddr) {
    let index = admin_json(leader, "POST", "/snapshot")["index"].as_u64();
    within(PATIENCE, || (admin_json(admin, "GET", "/status")["snapshot"].as_u64() >= index).then_some(()))
        .expect("a checkpoint");
}

/// Damages a leaf from the first checkpoint, which all later ones share.
fn rot(data: &Path) {
    File::options()
        .write(true)
        .open(data.join("pages-00000"))
        .unwrap()
        .write_all_at(b"rot", 100 << 20)
        .unwrap();
}

fn tool(args: &[&str]) -> (bool, String) {
    let output = Command::new(QUORATE).args(args).output().unwrap();
    (output.status.success(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
}

struct Server {
    child: Child,
    native: String,
    admin: SocketAddr,
}

impl Server {
    fn spawn(data: &Path) -> Server {
        let [native, admin] = [(); 2].map(|()| free_port().to_string());
        let mut command = Command::new(QUORATE);
        command.args(["serve", "--native", &native, "--zk", "off", "--admin", &admin, "--data"]).arg(data);
        let log = File::create(data.with_extension("log")).unwrap();
        let child =
            command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap();
        Server { child, native, admin: admin.parse().unwrap() }
    }

    fn start(data: &Path) -> (Server, Client) {
        let server = Server::spawn(data);
        within(PATIENCE, || get(server.admin, "/readyz").starts_with("HTTP/1.1 200 ").then_some(()))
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
fn a_lone_node_writes_what_has_changed_and_names_a_damaged_page() {
    let dir = tempfile::tempdir_in(concat!(env!("CARGO_MANIFEST_DIR"), "/target")).unwrap();
    let (data, saved) = (dir.path().join("node"), dir.path().join("saved"));
    assert!(tool(&["format", "--data", data.to_str().unwrap()]).0);
    let (server, mut client) = Server::start(&data);
    write(&mut client, 0..KEYS, 0);
    save(server.admin, server.admin);
    let before = counter(server.admin, "written_bytes");
    write(&mut client, 0..10, 1);
    save(server.admin, server.admin);
    let written = counter(server.admin, "written_bytes") - before;
    assert!((10 << 20..12 << 20).contains(&written), "ten values and their history took {written} bytes");
    assert!(get(server.admin, "/metrics").contains("quorate_checkpoint_completed_total"));

    // The replay after a kill needs leaves that are still on disk.
    write(&mut client, 10..20, 1);
    drop(server);
    let (mut server, mut client) = Server::start(&data);
    check(&mut client, 20);
    assert_eq!((counter(server.admin, "missing_leaves"), counter(server.admin, "blocking_reads")), (0, 0));

    // A stop leaves nothing to replay, and the directory alone yields a snapshot.
    signal(server.child.id() as i32, libc::SIGTERM);
    assert!(server.child.wait().unwrap().success());
    let (data_text, saved_text) = (data.to_str().unwrap(), saved.to_str().unwrap());
    let (is_done, said) = tool(&["snapshot", "replay", "--log", data_text, "--to", saved_text]);
    assert!(is_done && said.contains(", 0 batches after"), "{said}");
    assert!(
        tool(&["snapshot", "verify", saved_text]).0
            && fs::metadata(&saved).unwrap().len() > u64::from(KEYS) << 19
    );

    rot(&data);
    let (is_sound, said) = tool(&["log", "inspect", data_text]);
    assert!(!is_sound && said.contains("fails its checksum"), "{said}");
    let mut server = Server::spawn(&data);
    assert!(!within(PATIENCE, || server.child.try_wait().unwrap()).expect("the node stops").success());
    let log = fs::read_to_string(data.with_extension("log")).unwrap();
    assert!(log.contains("starting again") && log.contains("restore a backup"), "{log}");
}

#[test]
fn a_member_with_a_damaged_page_fetches_the_state_from_a_peer() {
    let cluster = Cluster::start("checkpoints");
    let (leader, follower) = (cluster.leader(), cluster.follower());
    let admin = |id| cluster.node(id).admin;
    let connect = |id| Client::connect(Config::new([cluster.node(id).native])).unwrap();
    write(&mut connect(leader), 0..KEYS, 0);
    // After these, the log no longer begins below the first checkpoint.
    for _ in 0..2 {
        save(admin(leader), admin(follower));
        write(&mut connect(leader), 0..80, 1);
    }
    save(admin(leader), admin(follower));
    cluster.kill(&[follower]);
    rot(&cluster.data_of(follower));
    cluster.restart(follower);
    let has_fetched = || get(admin(follower), "/metrics").contains("\nquorate_installs 1\n").then_some(());
    within(PATIENCE, has_fetched).unwrap_or_else(|| panic!("{}", cluster.log_of(follower)));
    cluster.await_ready(&[follower]);
    check(&mut connect(follower), 80);

    // Its next checkpoint is its own again.
    save(admin(cluster.leader()), admin(follower));
    cluster.kill(&[follower]);
    cluster.restart(follower);
    cluster.await_ready(&[follower]);
    cluster.assert_equal_states();
}
