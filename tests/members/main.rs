//! Equal members: each way to create or replace a state is followed by a comparison of the digests of three processes.
//! `QUORATE_SEED` chooses the random writes. `tests/upgrade.rs` makes the same comparison between different builds.

#[allow(dead_code, reason = "each binary of tests uses its part")]
#[path = "../support/mod.rs"]
mod support;
mod trio;

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use clap::CommandFactory;
use flate2::read::GzDecoder;
use quorate::tools::Cli;
use support::cluster::QUORATE;
use trio::{ALL, Trio, succeed, text};

const CONSUL_SNAPSHOT: &str = "bench/src/fuzz/captured/consul.snap";

fn source(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(path)
}

/// Restarts one member, which rebuilds its state from its disk while the others keep theirs. The writes that follow reveal
/// differences in data that snapshots do not contain, such as indexes.
fn check(trio: &mut Trio) -> PathBuf {
    trio.compare("start");
    trio.write(1);
    trio.kill(&[3]);
    trio.start(&[3]);
    trio.write(3);
    trio.compare("restart")
}

/// Replaces node 3 by an empty one. The log must begin with a snapshot, so that the node has to fetch it.
fn check_fetch(trio: &mut Trio) {
    trio.kill(&[3]);
    trio.change_members(&["remove", "3"]);
    fs::remove_dir_all(trio.data(3)).unwrap();
    trio.join(3);
    trio.write(3);
    assert!(trio.has_fetched_a_snapshot(3));
    trio.compare("fetch");
}

fn import(system: &str) -> Trio {
    let mut trio = Trio::new(&format!("import {system}"));
    match system {
        "consul" => trio.found(&["import", system, text(&source(CONSUL_SNAPSHOT)), "--sessions"]),
        "etcd" => {
            let mut database = GzDecoder::new(File::open(source("src/bolt/captured/fresh.db.gz")).unwrap());
            std::io::copy(&mut database, &mut File::create(trio.file("etcd.db")).unwrap()).unwrap();
            trio.found(&["import", system, "etcd.db"]);
        }
        "zookeeper" => trio.found(&["import", system, text(&source("src/tools/import/zookeeper/captured"))]),
        _ => panic!("`quorate import {system}` has no sample data: add some to this function"),
    }
    trio
}

#[test]
fn founding_members_import_the_same_state() {
    for command in Cli::command().find_subcommand("import").unwrap().get_subcommands() {
        let mut imported = import(command.get_name());
        let snapshot = check(&mut imported);
        imported.kill(&ALL);
        let mut restored = Trio::new(&format!("snapshot restore of import {}", command.get_name()));
        restored.found(&["snapshot", "restore", text(&snapshot)]);
        restored.compare("start");
        check_fetch(&mut restored);
    }
}

/// Each founder of the new cluster replays the log of a different member of the old one.
#[test]
fn a_replayed_log_gives_the_state_that_the_members_had() {
    let mut old = Trio::new("format");
    old.found(&["format"]);
    old.write(1);
    fs::copy(old.compare("start"), old.file("earlier")).unwrap();
    old.write(2);
    old.kill(&ALL);
    old.start(&ALL);
    old.write(3);
    let expected = support::digests::trailer(&old.compare("restart of all")).unwrap();
    old.kill(&ALL);

    let mut new = Trio::new("snapshot replay");
    for id in ALL {
        let replayed = new.data(id).with_extension("snapshot");
        let mut replay = Command::new(QUORATE);
        replay.args(["snapshot", "replay", text(&old.file("earlier")), "--log", text(&old.data(id))]);
        succeed(replay.args(["--until", &expected.index.to_string(), "--to", text(&replayed)]));
        assert_eq!(support::digests::trailer(&replayed).unwrap().data, expected.data, "the log of node {id}");
        succeed(&mut new.command(id, &["snapshot", "restore", text(&replayed)]));
    }
    new.start(&ALL);
    check(&mut new);
}

#[test]
fn a_restore_through_the_consul_port_leaves_the_members_equal() {
    let mut trio = Trio::new("PUT /v1/snapshot");
    trio.found(&["format"]);
    trio.write(1);
    let own = trio.consul(1, "GET /v1/snapshot", b"");
    trio.consul(2, "PUT /v1/snapshot", &fs::read(source(CONSUL_SNAPSHOT)).unwrap());
    check(&mut trio);
    trio.kill(&[3]);
    trio.consul(1, "PUT /v1/snapshot", &own);
    trio.start(&[3]);
    trio.compare("catching up");
}

/// The kept directories are of single nodes, so two members join each.
#[test]
fn members_that_join_a_directory_of_an_earlier_release_get_its_state() {
    for line in fs::read_to_string(source("tests/old/releases")).unwrap().lines() {
        let version = line.split(' ').next().unwrap();
        let mut trio = Trio::new(&format!("a directory of {version}"));
        let archive = source(&format!("tests/old/{version}.tar.gz"));
        succeed(Command::new("tar").args(["-xzf", text(&archive), "-C", text(&trio.file("."))]));
        fs::rename(trio.file("data"), trio.data(1)).unwrap();
        trio.cluster = None;
        trio.start(&[1]);
        trio.join(2);
        trio.change_members(&["promote", "2"]);
        trio.join(3);
        check(&mut trio);
    }
}
