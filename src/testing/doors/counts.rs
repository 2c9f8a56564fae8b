//! Bounds what writes and a start cost a cluster: disk requests, bytes, messages, allocations and
//! virtual time. These counts do not depend on the machine. `--nocapture` prints them.

mod cluster;
mod disk;

use cluster::{Cluster, HOP_TIME};
use disk::DiskModel;
use quorate_base::{Nanos, PAGE};

fn three_nodes(disk: DiskModel) -> Cluster {
    let mut cluster = Cluster::new(3, disk);
    cluster.connect_to_leader();
    cluster
}

/// Writes 20 MB in 20,000 keys.
fn fill(cluster: &mut Cluster) {
    cluster.client.key_count = 20_000;
    cluster.client.value_bytes = 1000;
    cluster.client.is_sequential = true;
    cluster.run_closed_loop(256, 20_000);
    cluster.client.is_sequential = false;
}

/// A single node whose checkpoint has the keys of `fill`.
fn node_with_checkpoint() -> Cluster {
    let mut cluster = Cluster::new(1, DiskModel::CLOUD);
    cluster.connect_to_leader();
    fill(&mut cluster);

    cluster.request_checkpoint();
    cluster.run_until("write a checkpoint", |cluster| cluster.checkpoint_count() == 1);
    cluster
}

#[test]
fn a_lone_write_takes_two_disk_writes_on_each_node_and_four_messages() {
    let mut cluster = three_nodes(DiskModel::CLOUD);
    cluster.run_closed_loop(1, 100);
    let report = cluster.run_closed_loop(1, 500);
    println!("one writer: {report}");

    let counts = report.counts;
    assert!(report.per_batch(counts.disk_writes) < 6.1, "{report}");
    assert!(report.per_batch(counts.written_bytes) < 6.1 * PAGE as f64, "{report}");
    assert!(report.per_batch(counts.messages) < 4.2, "{report}");
    assert!(report.per_batch(counts.allocations) < 70.0, "{report}");
}

#[test]
fn writes_in_large_batches_share_their_costs() {
    let mut cluster = three_nodes(DiskModel::CLOUD);
    cluster.run_closed_loop(512, 5000);
    let report = cluster.run_closed_loop(512, 10_000);
    println!("512 writers: {report}");

    assert!(report.per_batch(report.counts.disk_writes) < 6.1, "{report}");
    assert!(report.counts.written_bytes < 3 * 320 * report.writes(), "{report}");
    assert!(report.counts.allocations < 5 * report.writes(), "{report}");
}

#[test]
fn a_follower_with_a_client_learns_each_commit_at_once() {
    let direct = three_nodes(DiskModel::CLOUD).run_closed_loop(1, 100);

    let mut cluster = Cluster::new(3, DiskModel::CLOUD);
    cluster.connect_to_follower();
    let report = cluster.run_closed_loop(1, 100);
    println!("one writer at a follower: {report}");

    let detour_us = 4 * HOP_TIME.0 / 1000;
    assert!(report.percentile_us(100) <= direct.percentile_us(100) + detour_us, "{report}");
    assert!(report.per_batch(report.counts.messages) < 6.3, "{report}");
}

#[test]
fn a_light_load_does_not_wait_for_batches() {
    let mut cluster = three_nodes(DiskModel::CLOUD);
    let lone_us = cluster.run_closed_loop(1, 50).percentile_us(50);
    let report = cluster.run_open_loop(1000, 1000);
    println!("1,000/s: {report}");

    assert!(report.percentile_us(50) <= lone_us + lone_us / 20, "{report}");
}

#[test]
fn at_a_low_rate_most_commits_travel_with_the_next_batch() {
    let report = three_nodes(DiskModel::CLOUD).run_open_loop(200, 400);
    println!("200/s: {report}");

    assert!(report.per_batch(report.counts.messages) < 4.8, "{report}");
}

/// A disk may be fast until it reaches its quota.
#[test]
fn a_high_rate_stays_within_the_quota_of_a_fast_disk() {
    let disk = DiskModel { latency: Nanos(200_000), iops: 100_000, ..DiskModel::CLOUD };
    let report = three_nodes(disk).run_open_loop(10_000, 10_000);
    println!("10,000/s on a fast disk: {report}");

    assert!(report.counts.disk_writes <= 3 * 2700, "{report}");
}

#[test]
fn a_high_rate_leaves_a_tenth_of_the_disk_requests_unused() {
    let mut cluster = three_nodes(DiskModel::CLOUD);
    let report = cluster.run_open_loop(10_000, 10_000);
    println!("10,000/s: {report}");

    assert!(report.counts.disk_writes <= 3 * 2700, "{report}");
    assert!(report.percentile_us(50) <= 1400, "{report}");
}

#[test]
fn sequential_writers_share_their_batches() {
    for writers in [2, 8, 64] {
        let mut cluster = three_nodes(DiskModel::CLOUD);
        let report = cluster.run_closed_loop(writers, 100 * writers);
        println!("{writers} writers: {report}");
        assert!(report.percentile_us(50) <= 1500, "{report}");
    }
}

#[test]
fn a_slow_disk_serves_a_high_rate_beside_a_checkpoint() {
    let mut cluster = three_nodes(DiskModel { iops: 500, ..DiskModel::CLOUD });
    fill(&mut cluster);
    cluster.client.value_bytes = 100;
    let report = cluster.run_open_loop(10_000, 5000);
    println!("10,000/s at 500 IOPS: {report}");
    assert!(report.percentile_us(50) <= 10_000, "{report}");

    cluster.request_checkpoint();
    let report = cluster.run_open_loop(10_000, 10_000);
    println!("the same beside a checkpoint: {report}");
    assert!(report.percentile_us(100) <= 100_000, "{report}");
    cluster.run_until("write a checkpoint", |cluster| cluster.checkpoint_count() == 1);
}

#[test]
fn a_start_after_scattered_writes_reads_whole_extents() {
    let mut cluster = node_with_checkpoint();
    cluster.run_closed_loop(256, 14_000);

    let counts = cluster.restart();
    println!("a start after scattered writes: {counts:?}");
    assert!(counts.disk_reads < 400, "{counts:?}");
}

#[test]
fn a_start_after_writes_to_few_keys_reads_only_their_leaves() {
    let mut cluster = node_with_checkpoint();
    cluster.client.key_count = 20;
    cluster.client.value_bytes = 10;
    cluster.run_closed_loop(256, 14_000);

    let counts = cluster.restart();
    println!("a start after writes to few keys: {counts:?}");
    assert!(counts.read_bytes < 10 << 20, "{counts:?}");
}
