//! The metrics of the state, the pipeline and the links to peers.

use quorate_api::door::{ClusterView, NodeMetrics};
use quorate_base::NodeId;
use quorate_frames::reply::Reply;
use quorate_kv::activity::{Activity, TTL_BUCKETS};
use quorate_observe::{Buckets, Kind, MetricsWriter};

use crate::door::codec::records::{Header, member_id};
use crate::door::config::{VERSION, cluster_version};
use crate::door::realm::Totals;

/// etcd metrics that do not apply to this server. They are exported as 0 so that queries that refer
/// to them still work.
const ALWAYS_ZERO_METRICS: [(Kind, &str, &str); 3] = [
    (Kind::Gauge, "etcd_disk_defrag_inflight", "Always 0: defragmentation blocks no request."),
    (Kind::Gauge, "etcd_debugging_mvcc_pending_events_total", "Always 0: events are not queued."),
    (
        Kind::Total,
        "etcd_server_heartbeat_send_failures_total",
        "Always 0: heartbeats never wait for the disk.",
    ),
];

/// The node's state at the time of a scrape.
#[derive(Debug)]
pub struct Scrape {
    has_leader: bool,
    is_leader: bool,
    is_learner: bool,
    header: Header,
    nodes: Vec<NodeId>,
    applied_index: u64,
    revision: u64,
    /// The revision of the last compaction.
    compact_revision: u64,
    key_count: u64,
    lease_count: u64,
    /// The total size of all versions of all keys.
    db_size_bytes: u64,
    quota_bytes: u64,
}

impl Scrape {
    /// Captures the node's state. `totals` is the realm's reply to `Query::Totals`.
    pub fn new(cluster_view: &ClusterView, applied_index: u64, mut totals: &[u8]) -> Scrape {
        let reply = Reply::decode(&mut totals);
        let totals = Totals::new(reply.map_or(&[], |reply| reply.body));
        let local_id = cluster_view.node_id;
        let header = Header::new(cluster_view);
        Scrape {
            has_leader: cluster_view.leader.is_some(),
            is_leader: cluster_view.leader == Some(local_id),
            is_learner: cluster_view
                .members
                .iter()
                .any(|member| member.node == local_id && !member.is_voter),
            header,
            nodes: cluster_view.members.iter().map(|member| member.node).collect(),
            applied_index,
            revision: reply.map_or(0, |reply| reply.revision),
            compact_revision: totals.word(Totals::COMPACT_REVISION),
            key_count: totals.word(Totals::KEYS),
            lease_count: totals.word(Totals::LEASES),
            db_size_bytes: totals.word(Totals::DB_SIZE),
            quota_bytes: totals.word(Totals::QUOTA),
        }
    }

    /// Writes the node's gauges.
    pub fn write(&self, writer: &mut MetricsWriter) {
        let member = format!("{:x}", self.header.member);
        let minor_version = cluster_version();
        let minor_version = minor_version.strip_suffix(".0").unwrap_or(&minor_version);
        for (name, help, label) in [
            ("etcd_server_id", "The id of this member.", ("server_id", &member[..])),
            ("etcd_server_version", "The compatible etcd release.", ("server_version", VERSION)),
            (
                "etcd_cluster_version",
                "The compatible etcd minor version.",
                ("cluster_version", minor_version),
            ),
        ] {
            writer.unprefixed(Kind::Gauge, name, help, &[label], 1);
        }

        let size = self.db_size_bytes;
        for (name, help, value) in [
            ("server_has_leader", "1 if this node has a leader.", u64::from(self.has_leader)),
            ("server_is_leader", "1 if this member is the leader.", u64::from(self.is_leader)),
            ("server_is_learner", "1 if this member is a learner.", u64::from(self.is_learner)),
            (
                "server_proposals_committed_total",
                "Batches of the log that this node has applied.",
                self.applied_index,
            ),
            (
                "server_proposals_applied_total",
                "Batches of the log that this node has applied.",
                self.applied_index,
            ),
            ("mvcc_db_total_size_in_bytes", "Size of the keys and their history.", size),
            (
                "mvcc_db_total_size_in_use_in_bytes",
                "Equal to the total size: there is no fragmentation.",
                size,
            ),
            ("server_quota_backend_bytes", "The size quota, or 0 for no limit.", self.quota_bytes),
            ("debugging_mvcc_keys_total", "Number of keys.", self.key_count),
            ("debugging_mvcc_current_revision", "The newest revision.", self.revision),
            (
                "debugging_mvcc_compact_revision",
                "The revision of the last compaction.",
                self.compact_revision,
            ),
        ] {
            writer.unprefixed_gauge(&format!("etcd_{name}"), help, value);
        }
        writer.gauge("etcd_leases", "Number of leases.", &[], self.lease_count);
    }
}

/// Writes the counts of key and lease operations that this process has applied. `auth_revision` is
/// the number of changes to users and roles.
pub fn write_activity(writer: &mut MetricsWriter, activity: &Activity, auth_revision: u64) {
    let grant_count = activity.leases_granted.iter().sum();
    for (name, help, value) in [
        ("mvcc_put_total", "Keys that were put.", activity.puts),
        ("mvcc_delete_total", "Keys that were deleted.", activity.deletions),
        (
            "debugging_mvcc_db_compaction_keys_total",
            "Versions that compactions have freed.",
            activity.freed_versions,
        ),
        ("debugging_lease_granted_total", "Leases that were granted.", grant_count),
        ("debugging_lease_renewed_total", "Renewals of leases.", activity.leases_renewed),
        (
            "debugging_lease_revoked_total",
            "Leases that were revoked or have expired.",
            activity.leases_ended,
        ),
        (
            "debugging_server_lease_expired_total",
            "Leases that have expired.",
            activity.leases_expired,
        ),
    ] {
        writer.unprefixed(Kind::Total, &format!("etcd_{name}"), help, &[], value);
    }

    writer.unprefixed_gauge(
        "etcd_debugging_mvcc_total_put_size_in_bytes",
        "Bytes of all puts.",
        activity.put_bytes,
    );
    writer.unprefixed_gauge(
        "etcd_debugging_auth_revision",
        "The revision of users and roles.",
        auth_revision,
    );

    let bucket_at =
        |index: usize| ((1u64 << index) as f64, activity.leases_granted[..=index].iter().sum());
    let ttl_histogram =
        ((0..TTL_BUCKETS - 1).map(bucket_at).collect(), grant_count, activity.ttl_sum_s as f64);
    writer.cumulative_histogram(
        "etcd_debugging_lease_ttl_total",
        "The TTLs of granted leases, in seconds.",
        &[],
        ttl_histogram,
    );
}

/// Writes the pipeline's metrics under etcd's names. This server has nothing like etcd's backend
/// database, so it reports the latency of applying a batch as the backend's commit duration. The
/// WAL write and fsync durations are equal, because every write to the log is synced.
pub fn write_node(writer: &mut MetricsWriter, node: &NodeMetrics, scrape: &Scrape) {
    write_latencies(writer, node);
    write_pipeline_totals(writer, node);
    ALWAYS_ZERO_METRICS
        .iter()
        .for_each(|(kind, name, help)| writer.unprefixed(*kind, name, help, &[], 0));
    scrape.nodes.iter().for_each(|id| write_peer(writer, node, scrape, *id));
}

fn write_latencies(writer: &mut MetricsWriter, node: &NodeMetrics) {
    for name in ["etcd_disk_wal_fsync_duration_seconds", "etcd_disk_wal_write_duration_seconds"] {
        writer.unprefixed_latency(
            name,
            "Time that a batch waits for this node's disk.",
            &node.disk_latency,
        );
    }
    let commit_help = "Time that a batch waits until it is applied.";
    writer.unprefixed_latency(
        "etcd_disk_backend_commit_duration_seconds",
        commit_help,
        &node.apply_latency,
    );

    for name in [
        "etcd_debugging_snap_save_total_duration_seconds",
        "etcd_snap_db_save_total_duration_seconds",
    ] {
        let durations = Buckets::aggregate(std::iter::once(&*node.checkpoints));
        writer.cumulative_histogram(
            name,
            "Time that a checkpoint takes, beside the writes.",
            &[],
            durations,
        );
    }
}

fn write_pipeline_totals(writer: &mut MetricsWriter, node: &NodeMetrics) {
    let totals = (node.totals)();
    let apply_latency = node.apply_latency.read();
    let slow_apply_count = apply_latency.len() - apply_latency.count_between(0, 100_000_000);
    let is_receiving_state = totals.is_receiving_state.into();

    for (kind, name, help, value) in [
        (Kind::Gauge, "server_proposals_pending", "Pending writes.", totals.writes_pending),
        (
            Kind::Total,
            "server_proposals_failed_total",
            "Writes with an unknown outcome.",
            totals.writes_unknown,
        ),
        (
            Kind::Total,
            "server_read_indexes_failed_total",
            "Reads that no quorum confirmed.",
            totals.reads_failed,
        ),
        (
            Kind::Total,
            "server_slow_apply_total",
            "Batches that waited more than 100 ms to be applied.",
            slow_apply_count,
        ),
        (
            Kind::Gauge,
            "disk_wal_write_bytes_total",
            "Bytes of log that this node has applied.",
            totals.disk_bytes,
        ),
        (
            Kind::Gauge,
            "server_snapshot_apply_in_progress_total",
            "1 while a peer sends its state.",
            is_receiving_state,
        ),
    ] {
        writer.unprefixed(kind, &format!("etcd_{name}"), help, &[], value);
    }
}

fn write_peer(writer: &mut MetricsWriter, node: &NodeMetrics, scrape: &Scrape, id: NodeId) {
    let Header { cluster, member, .. } = scrape.header;
    let [local_id, peer_id] =
        [member, member_id(cluster, id.0)].map(|member| format!("{member:x}"));
    let link_labels = [("Local", &*local_id), ("Remote", &*peer_id)];
    writer.unprefixed(
        Kind::Gauge,
        "etcd_network_known_peers",
        "1 for each member.",
        &link_labels,
        1,
    );

    if peer_id != local_id {
        write_link(writer, node, id, &peer_id, link_labels);
    }
}

fn write_link(
    writer: &mut MetricsWriter,
    node: &NodeMetrics,
    id: NodeId,
    peer_id: &str,
    link_labels: [(&str, &str); 2],
) {
    let round_trips = Buckets::aggregate(std::iter::once(&node.round_trips[usize::from(id.0)]));
    let to_label = [("To", peer_id)];
    let from_label = [("From", peer_id)];
    let help = "Round-trip time from the leader to a member.";
    writer.cumulative_histogram(
        "etcd_network_peer_round_trip_time_seconds",
        help,
        &to_label,
        round_trips,
    );

    let traffic = &node.traffic[usize::from(id.0)];
    for (kind, name, help, labels, value) in [
        (Kind::Gauge, "active_peers", "1 while the link is up.", &link_labels[..], &traffic.is_up),
        (
            Kind::Total,
            "disconnected_peers_total",
            "Times that the link was lost.",
            &link_labels,
            &traffic.links_lost,
        ),
        (
            Kind::Total,
            "peer_sent_failures_total",
            "Times that the link was lost.",
            &to_label,
            &traffic.links_lost,
        ),
        (
            Kind::Total,
            "peer_sent_bytes_total",
            "Bytes to the member.",
            &to_label,
            &traffic.bytes_out,
        ),
        (
            Kind::Total,
            "peer_received_bytes_total",
            "Bytes from the member.",
            &from_label,
            &traffic.bytes_in,
        ),
    ] {
        writer.unprefixed(kind, &format!("etcd_network_{name}"), help, labels, value.read());
    }
}
