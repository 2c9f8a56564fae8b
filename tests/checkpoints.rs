//! A state that is large enough to be served before all of it is read: kills, damaged pages, backups, a small memory
//! budget, and a member that was away.

#[allow(dead_code, reason = "each binary of tests uses its part")]
mod support;

use std::fs::{self, File};
use std::net::SocketAddr;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use quorate_client::{Client, Config};
use support::cluster::{Cluster, QUORATE, ask_for_bytes, get, signal};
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
    let file = File::options().write(true).open(data.join("pages-00000")).unwrap();
    file.write_all_at(b"rot", 100 << 20).unwrap();
}

/// Damages every copy of one value. After many small checkpoints, a fixed offset may hold a copy that is no longer used.
fn rot_value(data: &Path, key: u32) {
    let file = File::options().read(true).write(true).open(data.join("pages-00000")).unwrap();
    let (wanted, mut bytes) = (&value(key, 0)[..32], [0; 64]);
    for at in (0..file.metadata().unwrap().len()).step_by(64 << 10) {
        file.read_exact_at(&mut bytes, at).unwrap();
        if let Some(start) = bytes.windows(wanted.len()).position(|found| found == wanted) {
            file.write_all_at(b"rot", at + start as u64).unwrap();
        }
    }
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
    fn spawn(data: &Path, flags: &[&str]) -> Server {
        let [native, admin] = [(); 2].map(|()| free_port().to_string());
        let mut command = Command::new(QUORATE);
        command
            .args(["serve", "--native", &native, "--zk", "off", "--admin", &admin, "--data"])
            .arg(data)
            .args(flags);
        let log = File::create(data.with_extension("log")).unwrap();
        let child =
            command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap();
        Server { child, native, admin: admin.parse().unwrap() }
    }

    fn start(data: &Path, flags: &[&str]) -> (Server, Client) {
        let server = Server::spawn(data, flags);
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
    let (server, mut client) = Server::start(&data, &[]);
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
    let (mut server, mut client) = Server::start(&data, &[]);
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

    restore_into_small_memory(&saved, &dir.path().join("small"));

    rot(&data);
    let (is_sound, said) = tool(&["log", "inspect", data_text]);
    assert!(!is_sound && said.contains("fails its checksum"), "{said}");
    let (mut server, mut client) = Server::start(&data, &[]);
    within(PATIENCE, || (counter(server.admin, "damaged_leaves") == 1).then_some(()))
        .expect("the damage is found");
    assert!(
        admin_json(server.admin, "GET", "/status")["damaged"][0]
            .as_str()
            .unwrap()
            .starts_with("pages-00000 at offset 104")
    );
    // The node serves the other keys. It gives up when a client needs the damaged one.
    let served = (0..KEYS).take_while(|key| client.get(&key.to_be_bytes()).is_ok()).count();
    assert!((150..250).contains(&served), "{served}");
    assert!(!within(PATIENCE, || server.child.try_wait().unwrap()).expect("the node stops").success());
    let log = fs::read_to_string(data.with_extension("log")).unwrap();
    assert!(log.contains("starting again") && log.contains("restore a backup"), "{log}");
}

/// The state is twice as large as the budget.
fn restore_into_small_memory(saved: &Path, data: &Path) {
    let flags = ["--memory", "140M"];
    let (is_done, said) = tool(
        &[&["snapshot", "restore", saved.to_str().unwrap(), "--data", data.to_str().unwrap()], &flags[..]]
            .concat(),
    );
    assert!(is_done, "{said}");
    for rewritten in [20, KEYS] {
        let (server, mut client) = Server::start(data, &flags);
        check(&mut client, rewritten);
        write(&mut client, 20..KEYS, 1);
        assert!(ask_for_bytes(server.admin, "GET", "/snapshot").len() > (KEYS as usize) << 19);
        assert!(counter(server.admin, "missing_leaves") > u64::from(KEYS) / 2);
        let status = fs::read_to_string(format!("/proc/{}/status", server.child.id())).unwrap();
        let peak = status
            .lines()
            .find_map(|line| line.strip_prefix("VmHWM:")?.split_whitespace().next()?.parse::<u64>().ok());
        assert!(peak.unwrap() >> 10 <= 147, "{peak:?} KiB were resident");
    }
}

#[test]
fn a_member_gets_a_damaged_leaf_and_the_changes_that_it_has_missed_from_a_peer() {
    let cluster = Cluster::start_with("checkpoints", &["--disk", "4500M", "--memory", "200M"]);
    let (leader, follower) = (cluster.leader(), cluster.follower());
    let admin = |id| cluster.node(id).admin;
    let connect = |id| Client::connect(Config::new([cluster.node(id).native])).unwrap();
    write(&mut connect(leader), 0..KEYS, 0);
    save(admin(leader), admin(follower));
    cluster.kill(&[follower]);
    rot_value(&cluster.data_of(follower), 200);
    cluster.restart(follower);
    cluster.await_ready(&[follower]);
    // A backup is the first to meet the damage, and waits for the repair.
    assert!(ask_for_bytes(admin(follower), "GET", "/snapshot").len() > (KEYS as usize) << 19);
    assert_eq!(counter(admin(follower), "repaired_leaves"), 1, "{}", cluster.log_of(follower));
    check(&mut connect(follower), 0);

    write(&mut connect(leader), 0..1, 1);
    save(admin(leader), admin(follower));
    let last = admin_json(admin(follower), "GET", "/status")["last"].as_u64();
    cluster.kill(&[follower]);
    while admin_json(admin(leader), "GET", "/status")["base"].as_u64() <= last {
        write(&mut connect(leader), (0..80).map(|nth| nth % 20), 1);
        save(admin(leader), admin(leader));
    }
    cluster.restart(follower);
    let has_fetched = || get(admin(follower), "/metrics").contains("\nquorate_installs 1\n").then_some(());
    within(PATIENCE, has_fetched).unwrap_or_else(|| panic!("{}", cluster.log_of(follower)));
    let received = counter(admin(follower), "received_bytes");
    assert!(received < 50 << 20, "twenty values and the history took {received} bytes");
    check(&mut connect(follower), 20);
    cluster.assert_equal_states();
}
