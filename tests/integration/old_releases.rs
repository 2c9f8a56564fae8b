//! Tests that this build opens the data directories of every release. `tests/old/VERSION.tar.gz` holds a small directory of one
//! node.
//!
//! To add a new release, run `QUORATE_KEEP=0.3.0 cargo test --release --test old -- --ignored`. Then add the release and its
//! commit to `tests/old/releases`.

#[allow(dead_code, reason = "each binary of tests uses its part")]
mod support;

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use quorate_client::{Client, Config, Grant, Op, Put, Range, Session};
use quorate_realms::machine::FEATURE_LEVEL;
use support::cluster::{QUORATE, get};
use support::poll_until;
use support::ports::free_port;
use support::zk_client::ZkClient;

const TIMEOUT: Duration = Duration::from_secs(120);

/// The number of keys in an archived directory. `fill` writes each key twice, with a snapshot between the two rounds.
const KEYS: u64 = 300;
const LEASE: u64 = 77;

fn value(key: u64, round: u64) -> Vec<u8> {
    format!("value {key} of round {round} ").repeat(1 + key as usize % 7).into_bytes()
}

/// A single-node server process.
struct Server {
    child: Child,
    native: String,
    zk: String,
    admin: std::net::SocketAddr,
}

impl Server {
    fn start(data: &Path) -> Server {
        Server::start_with(data, &[])
    }

    fn start_with(data: &Path, flags: &[&str]) -> Server {
        let [native, zk, admin] = [(); 3].map(|()| free_port().to_string());
        let mut command = Command::new(QUORATE);
        command.args(["serve", "--cores", "1", "--native", &native, "--zk", &zk, "--admin", &admin, "--data"]);
        let child = command.arg(data).args(flags).stdin(Stdio::null()).stdout(Stdio::null()).spawn().unwrap();
        let server = Server { child, native, zk, admin: admin.parse().unwrap() };
        let ready = poll_until(TIMEOUT, || get(server.admin, "/readyz").starts_with("HTTP/1.1 200 ").then_some(()));
        ready.expect("a node alone is soon ready");
        server
    }

    fn level(&self) -> Option<u64> {
        let response = get(self.admin, "/status");
        serde_json::from_str::<serde_json::Value>(response.split_once("\r\n\r\n")?.1).ok()?["level"].as_u64()
    }

    fn client(&self) -> Client {
        Client::connect(Config::new([self.native.clone()])).unwrap()
    }

    /// Stops the node cleanly, so that nothing more is written until the next start.
    fn stop(mut self) {
        support::cluster::signal(self.child.id() as i32, libc::SIGTERM);
        assert!(self.child.wait().unwrap().success());
    }

    fn zk_client(&self) -> ZkClient {
        ZkClient::connect(self.zk.parse().unwrap()).expect("a node that is ready")
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn fill(server: &Server) {
    let mut client = server.client();
    client.grant(Grant { lease: LEASE, ttl_s: 1_000_000_000 }).unwrap();
    for round in 0..2 {
        for key in 0..KEYS {
            let lease = if key == 5 { LEASE } else { 0 };
            let (key, value) = (format!("key/{key:04}").into_bytes(), value(key, round));
            client.put_with(Put { key, value, lease, ..Put::default() }).unwrap();
        }
        if round == 0 {
            client.compact(KEYS / 2).unwrap();
            // Take a snapshot halfway, so that the directory holds both a snapshot and a log after it.
            let snapshot = temp_dir().path().join("saved");
            std::fs::create_dir_all(snapshot.parent().unwrap()).unwrap();
            let save = ["snapshot", "save", snapshot.to_str().unwrap(), "--admin", &server.admin.to_string()];
            let output = Command::new(QUORATE).args(save).output().unwrap();
            assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
            std::fs::remove_dir_all(snapshot.parent().unwrap()).unwrap();
            let mut session_client = Client::connect(
                Config::new([server.native.clone()])
                    .exactly_once(Session { window: 4, ttl: Duration::from_secs(80_000) }),
            )
            .unwrap();
            let ops: Vec<Op> = (0..50u64)
                .map(|key| Op::Put(Put { key: format!("exact/{key}").into_bytes(), ..Put::default() }))
                .collect();
            session_client.batch(&ops).unwrap();
        }
    }
    client.delete(b"key/0007").unwrap();
    assert_eq!(server.zk_client().create("/old", "a znode"), Some(0));
}

fn check(server: &Server) {
    let mut client = server.client();
    let result = client.range(Range { key: b"key/".to_vec(), end: b"key0".to_vec(), ..Range::default() }).unwrap();
    assert_eq!(result.kvs.len() as u64, KEYS - 1);
    for kv in &result.kvs {
        let key: u64 = String::from_utf8_lossy(&kv.key[4..]).parse().unwrap();
        assert!(kv.value == value(key, 1) && kv.version == 2 && key != 7, "key {key}: {kv:?}");
    }
    // The history must have been preserved too.
    let deleted = client.get(b"key/0007").unwrap();
    assert!(deleted.is_none());
    let revision = result.kvs[7].modified - 1;
    let old_version = client.range(Range { key: b"key/0007".to_vec(), revision, ..Range::default() }).unwrap();
    assert_eq!(old_version.kvs[0].value, value(7, 1));
    assert!(client.lease(LEASE, true).unwrap().keys.contains(&b"key/0005".to_vec()));
    assert_eq!(
        client.range(Range { key: b"exact/".to_vec(), end: b"exact0".to_vec(), ..Range::default() }).unwrap().kvs.len(),
        50
    );
    assert_eq!(server.zk_client().get("/old", false), Some(Ok("a znode".into())));
}

fn archive(version: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/old/{version}.tar.gz"))
}

fn temp_dir() -> tempfile::TempDir {
    tempfile::tempdir_in(concat!(env!("CARGO_MANIFEST_DIR"), "/target")).unwrap()
}

fn unpack(version: &str) -> tempfile::TempDir {
    let tmp = temp_dir();
    let unpacked = Command::new("tar").arg("-xzf").arg(archive(version)).arg("-C").arg(tmp.path()).status();
    assert!(unpacked.unwrap().success());
    tmp
}

/// Goal: this build opens the directory of any earlier release, and finds all data.
#[test]
fn directories_of_all_releases_open() {
    let releases = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/old/releases")).unwrap();
    assert!(!releases.is_empty());
    for line in releases.lines() {
        let version = line.split(' ').next().unwrap();
        println!("a directory of {version}");
        let tmp = unpack(version);
        let data = tmp.path().join("data");
        for _ in 0..2 {
            let server = Server::start(&data);
            check(&server);
            server.client().put(b"new", b"written by this build").unwrap();
            server.stop();
        }
    }
}

/// This build must open a directory on which release 0.3.0 panics at each start. Its log holds a put of `a`, and then an etcd
/// role whose name has 33,000 bytes.
#[test]
fn a_log_with_an_overlong_name_is_replayed() {
    let tmp = unpack("0.3.0-long-name");
    let server = Server::start(&tmp.path().join("data"));
    server.client().put(b"new", b"written by this build").unwrap();
    assert_eq!(server.client().get(b"a").unwrap().unwrap().value, b"b");
    server.stop();
}

/// Goal: holding the feature level keeps a rollback possible, and a hold below the current level is harmless.
#[test]
fn a_held_feature_level_neither_rises_nor_falls() {
    let (tmp, hold) = (unpack("0.2.1"), ["--hold-feature-level", "2"]);
    for (flags, level) in [(&hold[..], 2), (&[], FEATURE_LEVEL), (&hold, FEATURE_LEVEL)] {
        let server = Server::start_with(&tmp.path().join("data"), flags);
        // Write first, so that a wrong rise of the level would be visible below. A leader proposes a new level as early as
        // possible, so any such proposal precedes these writes.
        for _ in 0..20 {
            server.client().put(b"new", b"written by this build").unwrap();
        }
        let reached_level = poll_until(TIMEOUT, || server.level().filter(|actual| *actual >= level.into()));
        assert_eq!(reached_level, Some(level.into()), "with {flags:?}");
        check(&server);
        server.stop();
    }
}

#[test]
#[ignore = "makes a directory to be kept"]
fn create_release_archive() {
    let version = std::env::var("QUORATE_KEEP").expect("QUORATE_KEEP names the release");
    let tmp = temp_dir();
    let data = tmp.path().join("data");
    let output = Command::new(QUORATE).args(["format", "--disk", "200M", "--data"]).arg(&data).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let server = Server::start(&data);
    fill(&server);
    check(&server);
    server.stop();
    let packed = Command::new("tar").arg("-czf").arg(archive(&version)).arg("-C").arg(tmp.path()).arg("data").status();
    assert!(packed.unwrap().success());
}
