//! Tests that all members end up with the same state, however that state was created or replaced.
//! Each test compares the state digests of three processes. `QUORATE_SEED` seeds the random writes.
//! `upgrade.rs` compares different builds in the same way.

mod cluster;

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use cluster::{ALL_NODES, TestCluster};
use flate2::read::GzDecoder;
use testkit::digests::trailer;
use testkit::{path_str, quorate, run_ok};

const CONSUL_SNAPSHOT: &str = "bench/src/fuzz/captured/consul.snap";

fn source_path(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(path)
}

/// Restarts one member, so that it rebuilds its state from disk while the others keep theirs in
/// memory, and compares the states. The writes after the restart reveal differences in derived data
/// that snapshots omit, such as indexes. Returns the path of a snapshot.
fn check_restart(cluster: &mut TestCluster) -> PathBuf {
    cluster.compare_states("start");
    cluster.write(1);
    cluster.kill(&[3]);
    cluster.start(&[3]);
    cluster.write(3);
    cluster.compare_states("restart")
}

/// Replaces node 3 with an empty node, and compares the states. The cluster's log must no longer
/// start at the first index, so that the new node has to fetch a snapshot.
fn check_fetch(cluster: &mut TestCluster) {
    cluster.kill(&[3]);
    cluster.change_members(&["remove", "3"]);
    fs::remove_dir_all(&cluster.member(3).data).unwrap();
    cluster.join(3);
    cluster.write(3);
    assert!(cluster.has_fetched_a_snapshot(3));
    cluster.compare_states("fetch");
}

/// Returns the subcommands that `quorate import --help` lists.
fn importable_systems() -> Vec<String> {
    let help = String::from_utf8(quorate(&["import", "--help"]).output().unwrap().stdout).unwrap();
    let lines = help.lines().skip_while(|line| *line != "Commands:").skip(1);
    let names = lines.map_while(|line| line.split_whitespace().next());

    let systems: Vec<String> = names.take_while(|name| *name != "help").map(Into::into).collect();
    assert!(!systems.is_empty(), "{help}");
    systems
}

fn import(system: &str) -> TestCluster {
    let mut cluster = TestCluster::new(&format!("import {system}"));
    match system {
        "consul" => cluster.bootstrap(&[
            "import",
            system,
            path_str(&source_path(CONSUL_SNAPSHOT)),
            "--sessions",
        ]),
        "etcd" => {
            let mut database = GzDecoder::new(
                File::open(source_path("src/protocols/etcd/bolt/captured/fresh.db.gz")).unwrap(),
            );
            std::io::copy(&mut database, &mut File::create(cluster.dir.join("etcd.db")).unwrap())
                .unwrap();
            cluster.bootstrap(&["import", system, "etcd.db"]);
        }
        "zookeeper" => cluster.bootstrap(&[
            "import",
            system,
            path_str(&source_path("src/protocols/zookeeper/cli/import/captured")),
        ]),
        _ => panic!("`quorate import {system}` has no sample data: add some to this function"),
    }
    cluster
}

#[test]
#[ignore = "slow: starts six clusters"]
fn initial_members_import_the_same_state() {
    for system in importable_systems() {
        let mut imported_cluster = import(&system);
        let snapshot = check_restart(&mut imported_cluster);
        imported_cluster.kill(&ALL_NODES);
        let mut restored_cluster =
            TestCluster::new(&format!("snapshot restore of import {system}"));
        restored_cluster.bootstrap(&["snapshot", "restore", path_str(&snapshot)]);
        restored_cluster.compare_states("start");
        check_fetch(&mut restored_cluster);
    }
}

/// Each initial member of the new cluster replays the log of a different member of the old cluster.
#[test]
fn a_replayed_log_gives_the_state_that_the_members_had() {
    let mut old_cluster = TestCluster::new("format");
    old_cluster.bootstrap(&["format"]);
    old_cluster.write(1);
    fs::copy(old_cluster.compare_states("start"), old_cluster.dir.join("earlier")).unwrap();
    old_cluster.write(2);
    old_cluster.kill(&ALL_NODES);
    old_cluster.start(&ALL_NODES);
    old_cluster.write(3);
    let expected_trailer = trailer(&old_cluster.compare_states("restart of all")).unwrap();
    old_cluster.kill(&ALL_NODES);

    let mut new_cluster = TestCluster::new("snapshot replay");
    for id in ALL_NODES {
        let replayed_snapshot = new_cluster.member(id).data.with_extension("snapshot");
        let mut replay_command =
            quorate(&["snapshot", "replay", path_str(&old_cluster.dir.join("earlier"))]);
        replay_command.arg("--log").arg(&old_cluster.member(id).data);
        run_ok(replay_command.args([
            "--until",
            &expected_trailer.index.to_string(),
            "--to",
            path_str(&replayed_snapshot),
        ]));
        assert_eq!(
            trailer(&replayed_snapshot).unwrap().data_hash,
            expected_trailer.data_hash,
            "the log of node {id}"
        );
        run_ok(&mut new_cluster.member(id).command(&[
            "snapshot",
            "restore",
            path_str(&replayed_snapshot),
        ]));
    }
    new_cluster.start(&ALL_NODES);
    check_restart(&mut new_cluster);
}

#[test]
fn a_restore_through_the_consul_port_leaves_the_members_equal() {
    let mut cluster = TestCluster::new("PUT /v1/snapshot");
    cluster.bootstrap(&["format"]);
    cluster.write(1);
    let own_snapshot = cluster.consul(1, "GET /v1/snapshot", b"");
    cluster.consul(2, "PUT /v1/snapshot", &fs::read(source_path(CONSUL_SNAPSHOT)).unwrap());
    check_restart(&mut cluster);
    cluster.kill(&[3]);
    cluster.consul(1, "PUT /v1/snapshot", &own_snapshot);
    cluster.start(&[3]);
    cluster.compare_states("catching up");
}

/// The releases whose data directories are archived, oldest first.
fn archived_releases() -> Vec<String> {
    let list = fs::read_to_string(source_path("tests/old/releases")).unwrap();
    list.lines().map(|line| line.split(' ').next().unwrap().to_owned()).collect()
}

#[test]
fn members_that_join_a_directory_of_an_earlier_release_get_its_state() {
    check_join_of_archived_directory(archived_releases().last().unwrap());
}

#[test]
#[ignore = "extended: starts a cluster for each release"]
fn members_can_join_the_directories_of_all_older_releases() {
    for version in archived_releases().iter().rev().skip(1) {
        check_join_of_archived_directory(version);
    }
}

/// Starts a node on the archived data directory of a release, adds two members, and checks that all
/// three states are equal.
fn check_join_of_archived_directory(version: &str) {
    let mut cluster = TestCluster::new(&format!("a directory of {version}"));
    let archive = source_path(&format!("tests/old/{version}.tar.gz"));
    run_ok(Command::new("tar").args([
        "-xzf",
        path_str(&archive),
        "-C",
        path_str(&cluster.dir.join(".")),
    ]));
    fs::rename(cluster.dir.join("data"), cluster.dir.join("node-1")).unwrap();
    // The node reads both from its data directory.
    cluster.member(1).unset("cluster").unset("members");
    cluster.start(&[1]);
    cluster.join(2);
    cluster.change_members(&["promote", "2"]);
    cluster.join(3);
    check_restart(&mut cluster);
}
