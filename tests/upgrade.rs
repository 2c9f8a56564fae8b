//! Processes of several builds in one cluster, under load: upgraded, downgraded, upgraded again, and raised to a feature level
//! that exists only in tests.
//!
//! `scripts/upgrade` builds them and names them in `QUORATE_OLD` (the release before), `QUORATE_NEW` (this one) and
//! `QUORATE_NEXT` (this one with the feature `next`).

#[allow(dead_code, reason = "each binary of tests uses its part")]
mod support;

use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::time::Duration;

use quorate_realms::machine::{FEATURE, FEATURE_OF_TESTS};
use support::cluster::Cluster;
use support::crowd::{Crowd, audit};
use support::within;

const RESUMES: Duration = Duration::from_secs(120);
const HELD: &str = "QUORATE_NEW with a held level";

fn build(name: &str) -> PathBuf {
    std::env::var_os(name).unwrap_or_else(|| panic!("{name} names a binary; run scripts/upgrade")).into()
}

/// Kills these nodes in turn, and restarts each with another build.
fn roll(cluster: &mut Cluster, crowd: &Crowd, name: &str, ids: std::ops::RangeInclusive<u64>) {
    let program = if name == HELD { held(cluster) } else { build(name) };
    for id in ids {
        cluster.doing(format!("starting node {id} as {name}"));
        crowd.time_to_ack(RESUMES);
        cluster.kill(&[id]);
        crowd.time_to_ack(RESUMES);
        cluster.restart_as(id, Some(&program));
        cluster.await_ready(&[id]);
        crowd.time_to_ack(RESUMES);
    }
    crowd.while_paused(|| cluster.assert_equal_states());
    println!("rolled to {name}; feature levels {:?}; {} writes acknowledged", levels(cluster), crowd.acks());
}

/// This release with `--hold-feature-level`. The older `quorate dev` would refuse that key in the configuration.
fn held(cluster: &Cluster) -> PathBuf {
    let (script, new) = (cluster.dir.join("held"), build("QUORATE_NEW"));
    let text = format!("#!/bin/sh\nexec {new:?} \"$@\" --hold-feature-level {}\n", FEATURE - 1);
    std::fs::write(&script, text).unwrap();
    std::fs::set_permissions(&script, PermissionsExt::from_mode(0o755)).unwrap();
    script
}

fn levels(cluster: &Cluster) -> [Option<u64>; 3] {
    [1, 2, 3].map(|id| cluster.node(id).status().and_then(|status| status["level"].as_u64()))
}

/// All nodes run a build that knows this level. Once it is raised, an older build cannot start any more, and says why.
fn is_raised(cluster: &mut Cluster, crowd: &Crowd, level: u16, newer: &str, older: &str) {
    cluster.doing(format!("waiting for feature level {level}"));
    let raised = within(RESUMES, || (levels(cluster) == [Some(level.into()); 3]).then_some(()));
    raised.expect("all members know the next level, and it is never in force");
    crowd.time_to_ack(RESUMES);

    cluster.kill(&[3]);
    cluster.restart_as(3, Some(&build(older)));
    let why = format!("the cluster is at feature level {level}, this build knows levels up to");
    let said = within(RESUMES, || cluster.log_of(3).contains(&why).then_some(()));
    said.unwrap_or_else(|| panic!("an older build does not say why it cannot go on:\n{}", cluster.log_of(3)));
    within(RESUMES, || (!support::cluster::is_node(cluster.node(3).pid, &cluster.dir)).then_some(()))
        .expect("it stops");
    cluster.restart_as(3, Some(&build(newer)));
    cluster.await_ready(&[3]);
    crowd.time_to_ack(RESUMES);
}

#[test]
#[ignore = "scripts/upgrade builds what it needs"]
fn a_cluster_is_upgraded_downgraded_and_upgraded_again() {
    let mut cluster = Cluster::start_by("upgrade", &build("QUORATE_OLD"));
    let crowd = Crowd::start(cluster.servers(), 6, 11);
    // As long as one member runs the older release, the others can be downgraded to it.
    roll(&mut cluster, &crowd, "QUORATE_NEW", 1..=2);
    roll(&mut cluster, &crowd, "QUORATE_OLD", 1..=2);
    // With a held level, all of them can.
    roll(&mut cluster, &crowd, HELD, 1..=3);
    roll(&mut cluster, &crowd, "QUORATE_OLD", 1..=3);
    roll(&mut cluster, &crowd, "QUORATE_NEW", 1..=3);
    is_raised(&mut cluster, &crowd, FEATURE, "QUORATE_NEW", "QUORATE_OLD");
    crowd.while_paused(|| cluster.assert_equal_states());
    audit(&cluster.nodes(), &crowd.finish());
}

#[test]
#[ignore = "scripts/upgrade builds what it needs"]
fn this_release_can_be_upgraded_to_a_later_one() {
    let mut cluster = Cluster::start_by("upgrade-next", &build("QUORATE_NEW"));
    let crowd = Crowd::start(cluster.servers(), 6, 12);
    roll(&mut cluster, &crowd, "QUORATE_NEXT", 1..=3);
    is_raised(&mut cluster, &crowd, FEATURE_OF_TESTS, "QUORATE_NEXT", "QUORATE_NEW");
    crowd.while_paused(|| cluster.assert_equal_states());
    audit(&cluster.nodes(), &crowd.finish());
}
