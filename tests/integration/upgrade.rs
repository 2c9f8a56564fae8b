//! Tests a cluster whose members run different builds, under load. The cluster is upgraded,
//! downgraded, and upgraded again. It is also upgraded to a feature level that exists only in
//! tests.
//!
//! `scripts/upgrade` builds the binaries and passes their paths in `QUORATE_OLD` (the previous
//! release), `QUORATE_NEW` (this release) and `QUORATE_NEXT` (this release with the feature
//! `next`).

use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Command;

use quorate_api::level::{FEATURE_LEVEL, TEST_FEATURE_LEVEL};
use quorate_client::{Compare, CompareOp, Error, Node, Put, Step, Target, Txn};
use testkit::writers::{WriterPool, audit};
use testkit::{Cluster, path_str, put_op, wait_for, wait_until};

use crate::failover::check_expiry_of_a_waiting_write;

const HELD_LEVEL_BUILD: &str = "QUORATE_NEW with a held level";

fn binary_path(name: &str) -> PathBuf {
    std::env::var_os(name)
        .unwrap_or_else(|| panic!("{name} names a binary; run scripts/upgrade"))
        .into()
}

/// Kills the nodes `ids` one at a time, and restarts each with another build. `build` is
/// `HELD_LEVEL_BUILD`, or the name of the environment variable that holds the binary's path.
fn rolling_restart(
    cluster: &mut Cluster,
    writers: &WriterPool,
    build: &str,
    ids: std::ops::RangeInclusive<u64>,
) {
    let program =
        if build == HELD_LEVEL_BUILD { held_level_script(cluster) } else { binary_path(build) };
    for id in ids {
        cluster.set_step(format!("starting node {id} as {build}"));
        writers.time_to_ack();
        cluster.kill(&[id]);
        writers.time_to_ack();
        cluster.restart_with(id, &["--program", path_str(&program)]);
        cluster.await_ready(&[id]);
        writers.time_to_ack();
    }
    writers.while_paused(|| cluster.assert_equal_states());
    println!(
        "rolled to {build}; feature levels {:?}; {} writes acknowledged",
        feature_levels(cluster),
        writers.acks()
    );
}

/// Writes a script that runs this release with `--hold-feature-level`. The option cannot go into
/// the configuration file, because the previous release's `quorate dev` would reject it.
fn held_level_script(cluster: &Cluster) -> PathBuf {
    let script = cluster.dir.join("held");
    let new_binary = binary_path("QUORATE_NEW");
    let level = feature_levels(cluster)[2].expect("node 3 runs");
    let text = format!("#!/bin/sh\nexec {new_binary:?} \"$@\" --hold-feature-level {level}\n");
    std::fs::write(&script, text).unwrap();
    std::fs::set_permissions(&script, PermissionsExt::from_mode(0o755)).unwrap();
    script
}

fn feature_levels(cluster: &Cluster) -> [Option<u64>; 3] {
    [1, 2, 3].map(|id| cluster.node(id).status()["level"].as_u64())
}

/// Waits until the cluster reaches the feature level `level`. Then checks that node 3 refuses to
/// start with `older_build` and logs the reason, and restarts the node with `newer_build`.
fn assert_level_raised(
    cluster: &mut Cluster,
    writers: &WriterPool,
    level: u16,
    newer_build: &str,
    older_build: &str,
) {
    cluster.set_step(format!("waiting for feature level {level}"));
    wait_until("the level is raised", || feature_levels(cluster) == [Some(level.into()); 3]);
    writers.time_to_ack();

    cluster.kill(&[3]);
    cluster.restart_with(3, &["--program", path_str(&binary_path(older_build))]);
    cluster.node(3).await_log("this build knows levels up to");
    wait_until("the older build exits", || !cluster.node(3).is_running());
    cluster.restart_with(3, &["--program", path_str(&binary_path(newer_build))]);
    cluster.await_ready(&[3]);
    writers.time_to_ack();
}

#[test]
#[ignore = "manual: scripts/upgrade"]
fn a_cluster_is_upgraded_downgraded_and_upgraded_again() {
    let mut cluster = Cluster::start_with(Command::new(binary_path("QUORATE_OLD")), &[]);
    let writers = WriterPool::start(&cluster.nodes(), 6, 11);
    // As long as one member runs the older release, the other members can be downgraded to that
    // release.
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

/// Starts a cluster of the previous release, and upgrades only node 3.
fn start_mixed_cluster() -> Cluster {
    let cluster = Cluster::start_with(Command::new(binary_path("QUORATE_OLD")), &[]);

    cluster.kill(&[3]);
    cluster.restart_with(3, &["--program", path_str(&binary_path("QUORATE_NEW"))]);
    cluster.await_ready(&[3]);
    cluster
}

#[test]
#[ignore = "manual: scripts/upgrade"]
fn older_members_accept_the_entry_of_an_expired_write() {
    let cluster = start_mixed_cluster();
    cluster.make_leader(1);
    check_expiry_of_a_waiting_write(&cluster, 3);
}

#[test]
#[ignore = "manual: scripts/upgrade"]
fn all_members_agree_on_a_compare_of_many_keys() {
    let cluster = start_mixed_cluster();
    let mut client = cluster.node(3).client();
    let puts: Vec<_> = (0..5_000).map(|key| put_op(format!("many/{key}"), "")).collect();
    wait_for("the keys are written", || client.batch(&puts).ok());

    let compare = Compare {
        key: b"many/".into(),
        end: b"many0".into(),
        op: CompareOp::Greater,
        target: Target::Version(0),
    };
    let put = Step::Put(Put { key: b"compared".into(), ..Put::default() });
    let txn =
        Txn { nodes: vec![Node { compares: vec![compare], then: vec![put], otherwise: vec![] }] };

    // The outcome depends on the feature level, and must be the same on all members.
    let outcome = client.txn(txn);
    assert!(
        matches!(outcome, Ok(_) | Err(Error::Rejected(_))),
        "the transaction has no outcome: {outcome:?}"
    );
    println!("at feature levels {:?}: {outcome:?}", feature_levels(&cluster));
    cluster.assert_equal_states();
}
