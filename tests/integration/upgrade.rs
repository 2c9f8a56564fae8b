//! Tests a cluster of mixed builds under load. The cluster is upgraded, downgraded, upgraded again, and raised to a feature level
//! that exists only in tests.
//!
//! `scripts/upgrade` builds the binaries and passes their paths in `QUORATE_OLD` (the previous release), `QUORATE_NEW` (this
//! release) and `QUORATE_NEXT` (this release with the feature `next`).

#[allow(dead_code, reason = "each binary of tests uses its part")]
mod support;

use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::time::Duration;

use quorate_realms::machine::{FEATURE_LEVEL, TEST_FEATURE_LEVEL};
use support::cluster::Cluster;
use support::poll_until;
use support::writers::{WriterPool, audit};

const RECOVERY_TIMEOUT: Duration = Duration::from_secs(120);
const HELD_LEVEL_BUILD: &str = "QUORATE_NEW with a held level";

fn binary_path(name: &str) -> PathBuf {
    std::env::var_os(name).unwrap_or_else(|| panic!("{name} names a binary; run scripts/upgrade")).into()
}

/// Kills these nodes in turn, and restarts each with another build.
fn rolling_restart(cluster: &mut Cluster, writers: &WriterPool, name: &str, ids: std::ops::RangeInclusive<u64>) {
    let program = if name == HELD_LEVEL_BUILD { held_level_script(cluster) } else { binary_path(name) };
    for id in ids {
        cluster.set_step(format!("starting node {id} as {name}"));
        writers.time_to_ack(RECOVERY_TIMEOUT);
        cluster.kill(&[id]);
        writers.time_to_ack(RECOVERY_TIMEOUT);
        cluster.restart_as(id, Some(&program));
        cluster.await_ready(&[id]);
        writers.time_to_ack(RECOVERY_TIMEOUT);
    }
    writers.while_paused(|| cluster.assert_equal_states());
    println!("rolled to {name}; feature levels {:?}; {} writes acknowledged", levels(cluster), writers.acks());
}

/// Writes a script that runs this release with `--hold-feature-level`. The older `quorate dev` would reject that key in the
/// configuration.
fn held_level_script(cluster: &Cluster) -> PathBuf {
    let (script, new) = (cluster.dir.join("held"), binary_path("QUORATE_NEW"));
    let text = format!("#!/bin/sh\nexec {new:?} \"$@\" --hold-feature-level {}\n", FEATURE_LEVEL - 1);
    std::fs::write(&script, text).unwrap();
    std::fs::set_permissions(&script, PermissionsExt::from_mode(0o755)).unwrap();
    script
}

fn levels(cluster: &Cluster) -> [Option<u64>; 3] {
    [1, 2, 3].map(|id| cluster.node(id).status().and_then(|status| status["level"].as_u64()))
}

/// Waits until the cluster reaches `level`, which all its nodes must support. Then checks that the `older` build fails to start
/// and logs the reason.
fn assert_level_raised(cluster: &mut Cluster, writers: &WriterPool, level: u16, newer: &str, older: &str) {
    cluster.set_step(format!("waiting for feature level {level}"));
    let raised = poll_until(RECOVERY_TIMEOUT, || (levels(cluster) == [Some(level.into()); 3]).then_some(()));
    raised.expect("all members know the next level, and it is never in force");
    writers.time_to_ack(RECOVERY_TIMEOUT);

    cluster.kill(&[3]);
    cluster.restart_as(3, Some(&binary_path(older)));
    let expected = format!("the cluster is at feature level {level}, this build knows levels up to");
    let logged = poll_until(RECOVERY_TIMEOUT, || cluster.log_of(3).contains(&expected).then_some(()));
    logged.unwrap_or_else(|| panic!("an older build does not say why it cannot go on:\n{}", cluster.log_of(3)));
    poll_until(RECOVERY_TIMEOUT, || (!support::cluster::is_node(cluster.node(3).pid, &cluster.dir)).then_some(()))
        .expect("it stops");
    cluster.restart_as(3, Some(&binary_path(newer)));
    cluster.await_ready(&[3]);
    writers.time_to_ack(RECOVERY_TIMEOUT);
}

#[test]
#[ignore = "scripts/upgrade builds what it needs"]
fn a_cluster_is_upgraded_downgraded_and_upgraded_again() {
    let mut cluster = Cluster::start_with_binary("upgrade", &binary_path("QUORATE_OLD"));
    let writers = WriterPool::start(cluster.servers(), 6, 11);
    // As long as one member runs the older release, the others can be downgraded to it.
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
#[ignore = "scripts/upgrade builds what it needs"]
fn this_release_can_be_upgraded_to_a_later_one() {
    let mut cluster = Cluster::start_with_binary("upgrade-next", &binary_path("QUORATE_NEW"));
    let writers = WriterPool::start(cluster.servers(), 6, 12);
    rolling_restart(&mut cluster, &writers, "QUORATE_NEXT", 1..=3);
    assert_level_raised(&mut cluster, &writers, TEST_FEATURE_LEVEL, "QUORATE_NEXT", "QUORATE_NEW");
    writers.while_paused(|| cluster.assert_equal_states());
    audit(&cluster.nodes(), &writers.finish());
}
