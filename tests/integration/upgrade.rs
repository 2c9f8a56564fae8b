//! Tests a cluster of mixed builds under load. The cluster is upgraded, downgraded, upgraded again, and raised to a feature level
//! that exists only in tests.
//!
//! `scripts/upgrade` builds the binaries and passes their paths in `QUORATE_OLD` (the previous release), `QUORATE_NEW` (this
//! release) and `QUORATE_NEXT` (this release with the feature `next`).

use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Command;

use quorate_realms::machine::{FEATURE_LEVEL, TEST_FEATURE_LEVEL};
use testkit::writers::{WriterPool, audit};
use testkit::{Cluster, path_str, wait_until};

const HELD_LEVEL_BUILD: &str = "QUORATE_NEW with a held level";

fn binary_path(name: &str) -> PathBuf {
    std::env::var_os(name).unwrap_or_else(|| panic!("{name} names a binary; run scripts/upgrade")).into()
}

/// Kills these nodes in turn, and restarts each with another build.
fn rolling_restart(cluster: &mut Cluster, writers: &WriterPool, name: &str, ids: std::ops::RangeInclusive<u64>) {
    let program = if name == HELD_LEVEL_BUILD { held_level_script(cluster) } else { binary_path(name) };
    for id in ids {
        cluster.set_step(format!("starting node {id} as {name}"));
        writers.time_to_ack();
        cluster.kill(&[id]);
        writers.time_to_ack();
        cluster.restart_with(id, &["--program", path_str(&program)]);
        cluster.await_ready(&[id]);
        writers.time_to_ack();
    }
    writers.while_paused(|| cluster.assert_equal_states());
    println!("rolled to {name}; feature levels {:?}; {} writes acknowledged", levels(cluster), writers.acks());
}

/// Writes a script that runs this release with `--hold-feature-level`. The older `quorate dev` would reject that key in the
/// configuration.
fn held_level_script(cluster: &Cluster) -> PathBuf {
    let (script, new_binary) = (cluster.dir.join("held"), binary_path("QUORATE_NEW"));
    let text = format!("#!/bin/sh\nexec {new_binary:?} \"$@\" --hold-feature-level {}\n", FEATURE_LEVEL - 1);
    std::fs::write(&script, text).unwrap();
    std::fs::set_permissions(&script, PermissionsExt::from_mode(0o755)).unwrap();
    script
}

/// Removes the keys that `quorate dev` of 0.3 writes and that were renamed since, so that both releases accept the files.
fn remove_renamed_keys(cluster: &Cluster) {
    for id in 1..=3 {
        let file = cluster.config_file(id);
        let text = std::fs::read_to_string(&file).unwrap();
        std::fs::write(&file, text.replace("zk-words = [\"*\"]\nzk-per-address = 0\n", "")).unwrap();
    }
}

fn levels(cluster: &Cluster) -> [Option<u64>; 3] {
    [1, 2, 3].map(|id| cluster.node(id).status()["level"].as_u64())
}

/// Waits until the cluster reaches `level`, which all its nodes must support. Then checks that `older_build` fails to start
/// and logs the reason.
fn assert_level_raised(cluster: &mut Cluster, writers: &WriterPool, level: u16, newer_build: &str, older_build: &str) {
    cluster.set_step(format!("waiting for feature level {level}"));
    wait_until("the level is raised", || levels(cluster) == [Some(level.into()); 3]);
    writers.time_to_ack();

    cluster.kill(&[3]);
    cluster.restart_with(3, &["--program", path_str(&binary_path(older_build))]);
    let expected_line = format!("the cluster is at feature level {level}, this build knows levels up to");
    cluster.node(3).await_log(&expected_line);
    wait_until("the older build exits", || !cluster.node(3).is_running());
    cluster.restart_with(3, &["--program", path_str(&binary_path(newer_build))]);
    cluster.await_ready(&[3]);
    writers.time_to_ack();
}

#[test]
#[ignore = "manual: scripts/upgrade"]
fn a_cluster_is_upgraded_downgraded_and_upgraded_again() {
    let mut cluster = Cluster::start_with(Command::new(binary_path("QUORATE_OLD")), &[]);
    remove_renamed_keys(&cluster);
    let writers = WriterPool::start(&cluster.nodes(), 6, 11);
    // As long as one member runs the older release, the other members can be downgraded to that release.
    rolling_restart(&mut cluster, &writers, "QUORATE_NEW", 1..=2);
    rolling_restart(&mut cluster, &writers, "QUORATE_OLD", 1..=2);
    // With a held feature level, all members can be upgraded and then downgraded.
    rolling_restart(&mut cluster, &writers, HELD_LEVEL_BUILD, 1..=3);
    rolling_restart(&mut cluster, &writers, "QUORATE_OLD", 1..=3);
    rolling_restart(&mut cluster, &writers, "QUORATE_NEW", 1..=3);
    assert_level_raised(&mut cluster, &writers, FEATURE_LEVEL, "QUORATE_NEW", "QUORATE_OLD");
    writers.while_paused(|| cluster.assert_equal_states());
    audit(&cluster.nodes(), &writers.finish());
}

#[test]
#[ignore = "manual: scripts/upgrade"]
fn this_release_can_be_upgraded_to_a_later_one() {
    let mut cluster = Cluster::start_with(Command::new(binary_path("QUORATE_NEW")), &[]);
    let writers = WriterPool::start(&cluster.nodes(), 6, 12);
    rolling_restart(&mut cluster, &writers, "QUORATE_NEXT", 1..=3);
    assert_level_raised(&mut cluster, &writers, TEST_FEATURE_LEVEL, "QUORATE_NEXT", "QUORATE_NEW");
    writers.while_paused(|| cluster.assert_equal_states());
    audit(&cluster.nodes(), &writers.finish());
}
