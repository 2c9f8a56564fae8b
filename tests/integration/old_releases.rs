//! Tests that this build opens the data directories of every release since 0.4.0.
//! `tests/old/VERSION.tar.gz` holds a small data directory that a single node of that release has
//! written.
//!
//! To add a new release, run `QUORATE_KEEP=0.4.1 cargo test --release --test integration --
//! --ignored create_release_archive`. Then add the release and its commit to `tests/old/releases`.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use quorate_api::level::{BASE_LEVEL, FEATURE_LEVEL};
use quorate_client::{Client, Grant, Put, Range, Session};
use testkit::zk::ZkClient;
use testkit::{
    Server, TempDir, path_str, put_op, quorate, run_failing, run_ok, temp_dir, wait_for,
};

/// The number of keys in an archived directory. `write_archived_data` writes each key twice, with a
/// snapshot between the two rounds.
const KEYS: u64 = 300;
const LEASE: u64 = 77;

fn value(key: u64, round: u64) -> Vec<u8> {
    format!("value {key} of round {round} ").repeat(1 + key as usize % 7).into_bytes()
}

fn start(data: &Path, flags: &[(&str, &str)]) -> Server {
    let mut server = Server::new(data);
    for (flag, value) in flags {
        server.set(flag, value);
    }
    server.listen("zk").start();
    server
}

fn zk_client(server: &Server) -> ZkClient {
    ZkClient::connect(server.address("zk")).expect("a session")
}

fn write_archived_data(server: &Server) {
    let mut client = server.client();
    client.grant(Grant { lease: LEASE, ttl_s: 1_000_000_000 }).unwrap();
    for round in 0..2 {
        for key in 0..KEYS {
            let lease = if key == 5 { LEASE } else { 0 };
            let value = value(key, round);
            let key = format!("key/{key:04}").into_bytes();
            client.put_with(Put { key, value, lease, ..Put::default() }).unwrap();
        }
        if round == 0 {
            client.compact(KEYS / 2).unwrap();
            // Take a snapshot halfway, so that the directory holds both a snapshot and a log after
            // it.
            let snapshot = server.data.with_extension("saved");
            let admin = server.admin_address();
            run_ok(&mut quorate(&["snapshot", "save", path_str(&snapshot), "--admin", &admin]));
            let session = Session { window: 4, ttl: Duration::from_secs(80_000) };
            let mut session_client =
                Client::connect(server.client_config().exactly_once(session)).unwrap();
            let ops: Vec<_> = (0..50).map(|key| put_op(format!("exact/{key}"), "")).collect();
            session_client.batch(&ops).unwrap();
        }
    }
    client.delete(b"key/0007").unwrap();
    assert_eq!(zk_client(server).create("/old", "a znode"), Some(0));
}

fn check_archived_data(server: &Server) {
    let mut client = server.client();
    let result = client
        .range(Range { key: b"key/".to_vec(), end: b"key0".to_vec(), ..Range::default() })
        .unwrap();
    assert_eq!(result.kvs.len() as u64, KEYS - 1);
    for kv in &result.kvs {
        let key: u64 = String::from_utf8_lossy(&kv.key[4..]).parse().unwrap();
        assert!(kv.value == value(key, 1) && kv.version == 2 && key != 7, "key {key}: {kv:?}");
    }
    // The history must have been preserved too.
    assert!(client.get(b"key/0007").unwrap().is_none());
    let revision = result.kvs[7].modified - 1;
    let old_version =
        client.range(Range { key: b"key/0007".to_vec(), revision, ..Range::default() }).unwrap();
    assert_eq!(old_version.kvs[0].value, value(7, 1));
    assert!(client.lease(LEASE, true).unwrap().keys.contains(&b"key/0005".to_vec()));
    let session_keys =
        Range { key: b"exact/".to_vec(), end: b"exact0".to_vec(), ..Range::default() };
    assert_eq!(client.range(session_keys).unwrap().kvs.len(), 50);
    assert_eq!(zk_client(server).get("/old", false), Some(Ok("a znode".into())));
}

/// Starts a node on the directory, checks the archived data, adds a key, and stops the node.
fn check_and_write(data: &Path) {
    let mut server = start(data, &[]);
    check_archived_data(&server);
    server.client().put(b"new", b"written by this build").unwrap();
    server.stop();
}

fn archive_path(version: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/old/{version}.tar.gz"))
}

fn unpack(version: &str) -> TempDir {
    let tmp = temp_dir();
    run_ok(Command::new("tar").arg("-xzf").arg(archive_path(version)).arg("-C").arg(tmp.path()));
    tmp
}

/// Checks that this build opens the data directory of every supported release, and finds all its
/// data.
#[test]
fn directories_of_all_releases_open() {
    let releases =
        std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/old/releases"))
            .unwrap();
    assert!(!releases.is_empty());
    for line in releases.lines() {
        let version = line.split(' ').next().unwrap();
        println!("a directory of {version}");
        let tmp = unpack(version);
        let data = tmp.join("data");
        (0..2).for_each(|_| check_and_write(&data));
    }
}

/// A young cluster has no checkpoint. Its log begins at feature level 3, and has commands of
/// several realms there.
#[test]
fn the_log_of_0_4_is_replayed_from_its_beginning() {
    let tmp = unpack("0.4.1");
    let data = tmp.join("data");
    for name in ["snapshot-00000000000000000310", "pages-00000"] {
        std::fs::remove_file(data.join(name)).unwrap();
    }
    check_and_write(&data);
}

#[test]
fn a_directory_of_0_3_is_refused_and_left_unchanged() {
    let tmp = unpack("0.3.1-restored");
    let data = tmp.join("data");
    let superblock = std::fs::read(data.join("super")).unwrap();

    let message = run_failing(&mut Server::new(&data).command(&["serve"]));
    assert!(message.contains("to 0.4.1 first"), "{message}");
    assert!(std::fs::read(data.join("super")).unwrap() == superblock);
}

/// A restore of release 0.3.1 copied the backup unchanged into the data directory.
#[test]
fn a_backup_of_0_3_is_restored() {
    let tmp = unpack("0.3.1-restored");
    let data = tmp.join("new");
    let mut files = std::fs::read_dir(tmp.join("data")).unwrap().map(|entry| entry.unwrap());
    let backup = files.find(|file| file.file_name().to_string_lossy().starts_with("snapshot-"));

    let mut restore = quorate(&["snapshot", "restore", path_str(&backup.unwrap().path())]);
    run_ok(restore.args(["--disk", "200M", "--data", path_str(&data)]));
    (0..2).for_each(|_| check_and_write(&data));
}

/// Checks that `hold-feature-level` keeps the level from rising, so that a rollback stays possible,
/// and that it does not lower a level that is already higher.
#[test]
fn a_held_feature_level_neither_rises_nor_falls() {
    let tmp = unpack("0.4.0");
    let hold_flags = [("hold-feature-level", "5")];
    for (flags, level) in
        [(&hold_flags[..], BASE_LEVEL), (&[], FEATURE_LEVEL), (&hold_flags, FEATURE_LEVEL)]
    {
        let mut server = start(&tmp.join("data"), flags);
        // Write before checking the level. A leader proposes a higher level as early as it can, so
        // a wrong proposal would be committed before these writes.
        for _ in 0..20 {
            server.client().put(b"new", b"written by this build").unwrap();
        }
        let reached_level = wait_for("the level", || {
            server.status()["level"].as_u64().filter(|actual| *actual >= level.into())
        });
        assert_eq!(reached_level, u64::from(level), "with {flags:?}");
        check_archived_data(&server);
        server.stop();
    }
}

#[test]
#[ignore = "manual: writes an archive to tests/old"]
fn create_release_archive() {
    let version = std::env::var("QUORATE_KEEP").expect("QUORATE_KEEP names the release");
    let tmp = temp_dir();
    let data = tmp.join("data");
    let mut server = start(&data, &[("disk", "200M")]);
    write_archived_data(&server);
    check_archived_data(&server);
    server.stop();
    run_ok(
        Command::new("tar")
            .arg("-czf")
            .arg(archive_path(&version))
            .arg("-C")
            .arg(tmp.path())
            .arg("data"),
    );
}
