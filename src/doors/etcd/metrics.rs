//! The door's metrics. They have etcd's names, so that etcd's dashboards and alerts work.

use quorate_base::Nanos;
use quorate_door::{Counted, Standing};
use quorate_observe::{Buckets, Counter, Kind, Text, counters};
use quorate_realms::reply::Reply;

use crate::codec::calls::{METHODS, Method};
use crate::codec::grpc::code;
use crate::codec::records::{Header, cluster_id, member_id};
use crate::config::{VERSION, minor};
use crate::realm::Totals;

/// The label values for gRPC status codes, indexed by code.
const CODES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

counters!(
    /// One lane's usage of its limits.
    Limits {
        /// Calls in progress.
        streams: Gauge,
        /// Calls refused because their connection had 10,000 in progress.
        streams_refused: Total,
        /// Watches of etcd clients.
        watches: Gauge,
        /// Watches refused because there were 10,000 on their connection or 200,000 on the lane.
        watches_refused: Total,
        /// Connections refused because there were too many from their address.
        connections_refused: Total,
    }
);

/// The latency buckets of gRPC's standard metrics, from 5 ms to 10 s.
const BOUNDS: &[Nanos] = &[
    Nanos(5_000_000),
    Nanos(10_000_000),
    Nanos(25_000_000),
    Nanos(50_000_000),
    Nanos(100_000_000),
    Nanos(250_000_000),
    Nanos(500_000_000),
    Nanos(1_000_000_000),
    Nanos(2_500_000_000),
    Nanos(5_000_000_000),
    Nanos(10_000_000_000),
];

/// One lane's counters.
#[derive(Debug)]
pub struct Counts {
    calls: [Calls; METHODS.len()],
    /// Message bytes, excluding HTTP/2 framing.
    pub received: Counter,
    pub sent: Counter,
    pub limits: Limits,
    /// Leader changes. The first lane counts them for the whole node.
    pub leaders: Counter,
}

/// The counters of one method.
#[derive(Debug)]
struct Calls {
    started: Counter,
    /// Finished calls, by status code.
    ended: [Counter; CODES.len()],
    took: Buckets,
}

impl Default for Counts {
    fn default() -> Counts {
        let calls = std::array::from_fn(|_| Calls {
            started: Counter::default(),
            ended: Default::default(),
            took: Buckets::new(BOUNDS),
        });
        let [received, sent, leaders] = std::array::from_fn(|_| Counter::default());
        Counts { calls, received, sent, leaders, limits: Limits::default() }
    }
}

impl Counts {
    pub fn start(&self, method: Method) {
        self.calls[method as usize].started.add(1);
        self.limits.streams.set(self.limits.streams.read() + 1);
    }

    pub fn end(&self, method: Method, code: u8, took: Option<Nanos>) {
        if let Some(took) = took {
            self.calls[method as usize].took.record(took);
        }
        self.calls[method as usize].ended[usize::from(code).min(CODES.len() - 1)].add(1);
        self.limits.streams.set(self.limits.streams.read().saturating_sub(1));
    }
}

/// The node's state at the time of a scrape.
#[derive(Debug)]
pub struct Scrape {
    has_leader: bool,
    leads: bool,
    learns: bool,
    member: u64,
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

/// Writes the counters of all lanes.
pub fn write(text: &mut Text, lanes: &[std::sync::Arc<Counts>]) {
    let sum = |counter: &dyn Fn(&Counts) -> &Counter| -> u64 {
        lanes.iter().map(|lane| counter(lane).read()).sum()
    };
    for (kind, name, help, value) in [
        (
            Kind::Total,
            "server_leader_changes_seen_total",
            "Leader changes that this node has seen.",
            sum(&|lane| &lane.leaders),
        ),
        (
            Kind::Total,
            "network_client_grpc_received_bytes_total",
            "Message bytes received from clients.",
            sum(&|lane| &lane.received),
        ),
        (
            Kind::Total,
            "network_client_grpc_sent_bytes_total",
            "Message bytes sent to clients.",
            sum(&|lane| &lane.sent),
        ),
        (
            Kind::Gauge,
            "debugging_mvcc_watcher_total",
            "Number of watches.",
            sum(&|lane| &lane.limits.watches),
        ),
    ] {
        text.named(kind, &format!("etcd_{name}"), help, &[], value);
    }
    for (nth, lane) in lanes.iter().enumerate() {
        let label = [("lane", &*nth.to_string())];
        lane.limits.all().for_each(|number| text.number("etcd", number, &label));
    }
    for (method, service, name) in METHODS {
        let at = *method as usize;
        let kind = match method {
            _ if method.is_stream() => "bidi_stream",
            _ if method.is_poured() => "server_stream",
            _ => "unary",
        };
        let mut labels = vec![("grpc_method", *name), ("grpc_service", *service), ("grpc_type", kind)];
        let started = sum(&|lane| &lane.calls[at].started);
        text.named(Kind::Total, "grpc_server_started_total", "Calls started.", &labels, started);
        if started == 0 {
            continue; // Series for unused methods would fill most of the page.
        }
        let took = lanes.iter().map(|lane| &lane.calls[at].took);
        text.bounded("grpc_server_handling_seconds", "Duration of calls.", &labels, took);
        labels.insert(0, ("grpc_code", ""));
        for (code, name) in CODES.iter().enumerate() {
            labels[0].1 = name;
            let ended = sum(&|lane| &lane.calls[at].ended[code]);
            text.named(Kind::Total, "grpc_server_handled_total", "Calls completed.", &labels, ended);
        }
    }
}

/// Writes the pipeline's metrics. This server has no separate backend, so the backend commit duration is the time to apply a
/// batch.
pub fn write_node(text: &mut Text, node: &Counted) {
    let fsync = "Time that a batch waits for this node's disk.";
    text.buckets("etcd_disk_wal_fsync_duration_seconds", fsync, &node.disk);
    let commit = "Time that a batch waits until it is applied.";
    text.buckets("etcd_disk_backend_commit_duration_seconds", commit, &node.apply);
    for (id, trip) in (0..=u8::MAX).zip(node.trips.iter()) {
        let name = "etcd_network_peer_round_trip_time_seconds";
        let to = format!("{:x}", member_id(cluster_id(node.cluster), id));
        let help = "Round-trip time from the leader to a member.";
        text.bounded(name, help, &[("To", &to)], std::iter::once(trip));
    }
    let all = (node.totals)();
    for (kind, name, help, value) in [
        (Kind::Gauge, "server_proposals_pending", "Pending writes.", all.writes_pending),
        (Kind::Total, "server_proposals_failed_total", "Writes with an unknown outcome.", all.writes_unknown),
        (
            Kind::Total,
            "server_read_indexes_failed_total",
            "Reads that no quorum confirmed.",
            all.reads_failed,
        ),
        (Kind::Total, "network_peer_received_bytes_total", "Bytes from peers.", all.peer_bytes_in),
        (Kind::Total, "network_peer_sent_bytes_total", "Bytes to peers.", all.peer_bytes_out),
        (
            Kind::Total,
            "network_peer_sent_failures_total",
            "Links to peers that were lost.",
            all.peer_links_lost,
        ),
    ] {
        text.named(kind, &format!("etcd_{name}"), help, &[], value);
    }
}

const _: () = assert!(CODES.len() == code::UNAUTHENTICATED as usize + 1);
