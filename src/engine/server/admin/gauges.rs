//! This node's status, as `/metrics` shows it.

use quorate_observe::{MetricsWriter, date};
use quorate_pipeline::message::Status;
use quorate_tls::CertInfo;

/// Writes the node's status as Prometheus metrics.
pub fn write_gauges(text: &mut MetricsWriter, status: &Status) {
    write_replica_gauges(text, status);
    write_disk_gauges(text, status);
    write_replica_counters(text, status);
    status.checkpoint_metrics.iter().for_each(|metric| text.metric("checkpoint", *metric, &[]));
}

fn write_replica_gauges(text: &mut MetricsWriter, status: &Status) {
    let leader_id = status.leader.map_or(0, |id| u64::from(id.0));
    let is_leader = status.leader == Some(status.node);
    let is_halted = status.halt_reason.is_some();

    for (name, help, value) in [
        ("leader_id", "The leader's id, 0 without one.", leader_id),
        ("is_leader", "1 if this node is the leader.", u64::from(is_leader)),
        ("epoch", "The current epoch (the term in Raft).", status.epoch.0),
        ("commit_index", "The last batch known to be committed.", status.commit.0),
        ("applied_index", "The last batch applied.", status.applied.0),
        ("durable_index", "The last batch on this node's disk.", status.durable.0),
        ("last_index", "The last batch of this node's log.", status.last_index.0),
        ("base_index", "The checkpoint after which the log begins.", status.base.0),
        (
            "damaged_batches",
            "Damaged batches of the log that wait for repair from a peer.",
            status.unknown_slots,
        ),
        (
            "damaged_superblocks",
            "Copies of the superblock that were damaged when this node started.",
            status.replica_stats.bad_superblocks,
        ),
        ("halted", "1 if this node has stopped permanently.", u64::from(is_halted)),
        ("removed", "1 if this node has been removed from the cluster.", u64::from(status.removed)),
    ] {
        text.gauge(name, help, &[], value);
    }
}

fn write_disk_gauges(text: &mut MetricsWriter, status: &Status) {
    let disk = &status.disk;
    for (name, help, value) in [
        ("disk_limit_bytes", "Size limit of the data directory.", disk.limit_bytes),
        ("disk_used_bytes", "Space used by the data directory.", disk.used_bytes),
        ("state_bytes", "Size of a snapshot of the current state.", disk.state_bytes),
        (
            "state_max_bytes",
            "Size of the largest state that fits on this node's disk.",
            disk.state_bytes_max,
        ),
        (
            "disk_rejects_writes",
            "1 on a leader that rejects writes that add data, because no majority has disk space \
             for them.",
            u64::from(disk.rejects_writes),
        ),
        (
            "disk_full",
            "1 on a node whose disk had no space for the last file that it needed.",
            disk.is_full.into(),
        ),
        (
            "log_pending_bytes",
            "Size of the batches that wait in memory for this node's disk.",
            status.unwritten_bytes,
        ),
        ("boot_count", "Times that this node has started on its data directory.", status.boot.0),
    ] {
        text.gauge(name, help, &[], value);
    }

    let help = "How long the oldest batch has waited for this node's disk.";
    text.gauge("disk_lag_seconds", help, &[], status.disk_lag.0 as f64 / 1e9);
}

fn write_replica_counters(text: &mut MetricsWriter, status: &Status) {
    let stats = &status.replica_stats;
    for (name, help, value) in [
        ("elections", "Elections that this node has started.", stats.elections),
        (
            "leader_suspicions",
            "Pre-votes that this node has started because its leader was late.",
            stats.suspicions,
        ),
        ("repaired_batches", "Damaged batches that were repaired from peers.", stats.repairs),
        (
            "state_transfers",
            "Times that this node has installed the state of a peer.",
            stats.installs,
        ),
        ("resent_batches", "Batches that were sent to a peer again.", stats.resends),
        (
            "ignored_responses",
            "Responses that were ignored because their sender is not a member.",
            stats.outsider_messages,
        ),
    ] {
        text.counter(name, help, &[], value);
    }
}

/// Writes the expiry times of certificates and revocation lists as gauges, for alerting.
pub fn write_expiry_gauges(text: &mut MetricsWriter, certificates: &[CertInfo]) {
    let help = "Expiry time of a loaded certificate or revocation list, in seconds since 1970.";
    for cert in certificates {
        let Some(expiry_ms) = date::parse(&cert.expires_at) else { continue };
        let file = cert.file.display().to_string();
        let labels = [("kind", cert.kind), ("file", &file)];
        text.gauge("certificate_expiry_seconds", help, &labels, expiry_ms / 1000);
    }
}
