//! The metrics of the state, the pipeline and the links to peers.

use quorate_base::NodeId;
use quorate_door::{Counted, Standing};
use quorate_observe::{Buckets, Kind, Text};
use quorate_realms::kv::activity::{Activity, TTL_CLASSES};
use quorate_realms::reply::Reply;

use crate::codec::records::{Header, member_id};
use crate::config::{VERSION, minor};
use crate::realm::Totals;

/// Counters and gauges of things that never happen here. They stay at 0, so that queries which combine them with others work.
const NEVER: [(Kind, &str, &str); 3] = [
    (Kind::Gauge, "etcd_disk_defrag_inflight", "Always 0: there is nothing to defragment."),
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
    leads: bool,
    learns: bool,
    member: u64,
    cluster: u64,
    nodes: Vec<NodeId>,
    applied: u64,
    revision: u64,
    /// This field and the following ones come from `Query::Totals`.
    compacted: u64,
    keys: u64,
    leases: u64,
    /// The size of all versions of all keys.
    bytes: u64,
    quota: u64,
}

impl Scrape {
    /// `totals` is the realm's reply to `Query::Totals`.
    pub fn new(standing: &Standing, applied: u64, mut totals: &[u8]) -> Scrape {
        let reply = Reply::take(&mut totals);
        let said = Totals::of(reply.map_or(&[], |reply| reply.body));
        let me = standing.me;
        Scrape {
            has_leader: standing.leader.is_some(),
            leads: standing.leader == Some(me),
            learns: standing.members.iter().any(|member| member.node == me && !member.votes),
            member: member_id(Header::of(standing).cluster, me.0),
            cluster: Header::of(standing).cluster,
            nodes: standing.members.iter().map(|member| member.node).collect(),
            applied,
            revision: reply.map_or(0, |reply| reply.revision),
            compacted: said.word(0),
            keys: said.word(1),
            leases: said.word(4),
            bytes: said.word(6),
            quota: said.word(7),
        }
    }

    /// Writes the node's gauges.
    pub fn write(&self, text: &mut Text) {
        let (member, minor) = (format!("{:x}", self.member), minor());
        let minor = minor.strip_suffix(".0").unwrap_or(&minor);
        for (name, help, label) in [
            ("etcd_server_id", "The id of this member.", ("server_id", &member[..])),
            ("etcd_server_version", "The compatible etcd release.", ("server_version", VERSION)),
            ("etcd_cluster_version", "The compatible etcd minor version.", ("cluster_version", minor)),
        ] {
            text.named(Kind::Gauge, name, help, &[label], 1);
        }
        let size = self.bytes;
        for (name, help, value) in [
            ("server_has_leader", "1 if this node has a leader.", u64::from(self.has_leader)),
            ("server_is_leader", "1 on the leader.", u64::from(self.leads)),
            ("server_is_learner", "1 on a learner.", u64::from(self.learns)),
            (
                "server_proposals_committed_total",
                "Batches of the log that this node has applied.",
                self.applied,
            ),
            (
                "server_proposals_applied_total",
                "Batches of the log that this node has applied.",
                self.applied,
            ),
            ("mvcc_db_total_size_in_bytes", "Size of the keys and their history.", size),
            (
                "mvcc_db_total_size_in_use_in_bytes",
                "Equal to the total size: there is no fragmentation.",
                size,
            ),
            ("server_quota_backend_bytes", "The size quota, or 0 for no limit.", self.quota),
            ("debugging_mvcc_keys_total", "Number of keys.", self.keys),
            ("debugging_mvcc_current_revision", "The newest revision.", self.revision),
            ("debugging_mvcc_compact_revision", "The revision of the last compaction.", self.compacted),
        ] {
            text.foreign(&format!("etcd_{name}"), help, value);
        }
        text.gauge("etcd_leases", "Number of leases.", &[], self.leases);
    }
}

/// Writes what this process has applied. `auth_revision` counts the changes of users and roles.
pub fn write_activity(text: &mut Text, activity: &Activity, auth_revision: u64) {
    let granted = activity.leases_granted.iter().sum();
    for (name, help, value) in [
        ("mvcc_put_total", "Keys that were put.", activity.puts),
        ("mvcc_delete_total", "Keys that were deleted.", activity.deletions),
        ("debugging_mvcc_db_compaction_keys_total", "Versions that compactions have freed.", activity.freed),
        ("debugging_lease_granted_total", "Leases that were granted.", granted),
        ("debugging_lease_renewed_total", "Renewals of leases.", activity.leases_renewed),
        ("debugging_lease_revoked_total", "Leases that were revoked or have expired.", activity.leases_ended),
        ("debugging_server_lease_expired_total", "Leases that have expired.", activity.leases_expired),
    ] {
        text.named(Kind::Total, &format!("etcd_{name}"), help, &[], value);
    }
    text.foreign("etcd_debugging_mvcc_total_put_size_in_bytes", "Bytes of all puts.", activity.put_bytes);
    text.foreign("etcd_debugging_auth_revision", "The revision of users and roles.", auth_revision);
    let within = |class: usize| ((1u64 << class) as f64, activity.leases_granted[..=class].iter().sum());
    let ttls = ((0..TTL_CLASSES - 1).map(within).collect(), granted, activity.ttl_sum_s as f64);
    text.cumulative("etcd_debugging_lease_ttl_total", "The TTLs of granted leases, in seconds.", &[], ttls);
}

/// Writes the pipeline's metrics. This server has no separate backend, so the backend commit duration is the time to apply a
/// batch. Its log is written and synced in one call.
pub fn write_node(text: &mut Text, node: &Counted, scrape: &Scrape) {
    for name in ["etcd_disk_wal_fsync_duration_seconds", "etcd_disk_wal_write_duration_seconds"] {
        text.buckets(name, "Time that a batch waits for this node's disk.", &node.disk);
    }
    let commit = "Time that a batch waits until it is applied.";
    text.buckets("etcd_disk_backend_commit_duration_seconds", commit, &node.apply);
    for name in
        ["etcd_debugging_snap_save_total_duration_seconds", "etcd_snap_db_save_total_duration_seconds"]
    {
        let took = Buckets::read(std::iter::once(&*node.checkpoints));
        text.cumulative(name, "Time that a checkpoint takes, beside the writes.", &[], took);
    }
    let (all, applied) = ((node.totals)(), node.apply.read());
    let slow = applied.len() - applied.count_between(0, 100_000_000);
    for (kind, name, help, value) in [
        (Kind::Gauge, "server_proposals_pending", "Pending writes.", all.writes_pending),
        (Kind::Total, "server_proposals_failed_total", "Writes with an unknown outcome.", all.writes_unknown),
        (
            Kind::Total,
            "server_read_indexes_failed_total",
            "Reads that no quorum confirmed.",
            all.reads_failed,
        ),
        (Kind::Total, "server_slow_apply_total", "Batches that waited more than 100 ms to be applied.", slow),
        (
            Kind::Gauge,
            "disk_wal_write_bytes_total",
            "Bytes of log that this node has applied.",
            all.disk_bytes,
        ),
        (
            Kind::Gauge,
            "server_snapshot_apply_in_progress_total",
            "1 while a peer sends its state.",
            all.is_receiving_state.into(),
        ),
    ] {
        text.named(kind, &format!("etcd_{name}"), help, &[], value);
    }
    NEVER.iter().for_each(|(kind, name, help)| text.named(*kind, name, help, &[], 0));
    scrape.nodes.iter().for_each(|id| write_peer(text, node, scrape, *id));
}

fn write_peer(text: &mut Text, node: &Counted, scrape: &Scrape, id: NodeId) {
    let [me, it] = [scrape.member, member_id(scrape.cluster, id.0)].map(|member| format!("{member:x}"));
    let both = [("Local", &*me), ("Remote", &*it)];
    text.named(Kind::Gauge, "etcd_network_known_peers", "1 for each member.", &both, 1);
    if it == me {
        return;
    }
    let (traffic, trips) =
        (&node.traffic[usize::from(id.0)], std::iter::once(&node.trips[usize::from(id.0)]));
    let (to, from) = ([("To", &*it)], [("From", &*it)]);
    let help = "Round-trip time from the leader to a member.";
    text.cumulative("etcd_network_peer_round_trip_time_seconds", help, &to, Buckets::read(trips));
    for (kind, name, help, labels, value) in [
        (Kind::Gauge, "active_peers", "1 while the link is up.", &both[..], &traffic.is_up),
        (
            Kind::Total,
            "disconnected_peers_total",
            "Times that the link was lost.",
            &both,
            &traffic.links_lost,
        ),
        (Kind::Total, "peer_sent_failures_total", "Times that the link was lost.", &to, &traffic.links_lost),
        (Kind::Total, "peer_sent_bytes_total", "Bytes to the member.", &to, &traffic.bytes_out),
        (Kind::Total, "peer_received_bytes_total", "Bytes from the member.", &from, &traffic.bytes_in),
    ] {
        text.named(kind, &format!("etcd_network_{name}"), help, labels, value.read());
    }
}
