//! Exports the per-edge call metrics.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_observe::{Buckets, Counter, Kind, MetricsWriter};

use super::{CODE_NAMES, CheckResults, EdgeMetrics, MethodMetrics};
use crate::door::codec::methods::{METHODS, Method};

/// The methods that write to the log, each with the name that etcd's metrics use for it.
const LOGGED_METHODS: [(Method, &str); 8] = [
    (Method::Put, "Put"),
    (Method::DeleteRange, "DeleteRange"),
    (Method::Txn, "Txn"),
    (Method::Compact, "Compaction"),
    (Method::Grant, "LeaseGrant"),
    (Method::Revoke, "LeaseRevoke"),
    (Method::Alarm, "Alarm"),
    (Method::Authenticate, "Authenticate"),
];

/// etcd histograms that are derived from the latency of one method's successful calls.
const DURATION_METRICS: [(Method, &str); 4] = [
    (Method::Hash, "etcd_mvcc_hash_duration_seconds"),
    (Method::HashKv, "etcd_mvcc_hash_rev_duration_seconds"),
    (Method::Snapshot, "etcd_disk_backend_snapshot_duration_seconds"),
    (Method::Defragment, "etcd_disk_backend_defrag_duration_seconds"),
];

struct AllEdges<'a>(&'a [Arc<EdgeMetrics>]);

impl AllEdges<'_> {
    fn sum(&self, counter: impl Fn(&EdgeMetrics) -> &Counter) -> u64 {
        self.0.iter().map(|edge| counter(edge).read()).sum()
    }

    fn method_sum(&self, method: Method, counter: impl Fn(&MethodMetrics) -> &Counter) -> u64 {
        self.sum(|edge| counter(&edge.calls[method]))
    }

    fn started_count(&self, method: Method) -> u64 {
        self.method_sum(method, |calls| &calls.calls_started)
    }

    fn finished_count(&self, method: Method, code: usize) -> u64 {
        self.method_sum(method, |calls| &calls.calls_finished[code])
    }

    fn in_flight_count(&self, method: Method) -> u64 {
        let finished_count =
            (0..CODE_NAMES.len()).map(|code| self.finished_count(method, code)).sum();
        self.started_count(method).saturating_sub(finished_count)
    }

    fn durations(
        &self,
        method: Method,
        has_succeeded: bool,
    ) -> impl Iterator<Item = &Buckets> + Clone {
        self.0.iter().map(move |edge| &edge.calls[method].durations[usize::from(has_succeeded)])
    }
}

/// Writes the counters of all edges.
pub fn write(writer: &mut MetricsWriter, edges: &[Arc<EdgeMetrics>]) {
    for (index, edge) in edges.iter().enumerate() {
        let label = [("edge", &*index.to_string())];
        edge.limits.all().for_each(|metric| writer.metric("etcd", metric, &label));
    }

    let edges = AllEdges(edges);
    write_totals(writer, &edges);
    write_gauges(writer, &edges);
    write_durations(writer, &edges);
    write_methods(writer, &edges);
    write_probes(writer, &edges);
}

fn write_totals(writer: &mut MetricsWriter, edges: &AllEdges<'_>) {
    let count_successes = |method| edges.finished_count(method, 0);
    let (buckets, read_count, _) = Buckets::aggregate(edges.durations(Method::Range, true));
    let fast_bucket = buckets.iter().find(|(bound_s, _)| *bound_s >= 0.5);
    let slow_reads = read_count - fast_bucket.map_or(read_count, |(_, count)| *count);

    let mut write_total = |name: &str, help, value: u64| {
        writer.unprefixed(Kind::Total, &format!("etcd_{name}"), help, &[], value)
    };
    let leader_changes = edges.sum(|edge| &edge.leader_changes);
    write_total(
        "server_leader_changes_seen_total",
        "Leader changes that this node has seen.",
        leader_changes,
    );
    let received_bytes = edges.sum(|edge| &edge.received_bytes);
    write_total(
        "network_client_grpc_received_bytes_total",
        "Message bytes from clients.",
        received_bytes,
    );
    write_total(
        "network_client_grpc_sent_bytes_total",
        "Message bytes to clients.",
        edges.sum(|edge| &edge.sent_bytes),
    );
    write_total(
        "debugging_mvcc_events_total",
        "Events sent to watchers.",
        edges.sum(|edge| &edge.events),
    );
    let range_count = count_successes(Method::Range) + count_successes(Method::RangeStream);
    write_total("mvcc_range_total", "Ranges that this member has served.", range_count);
    write_total(
        "mvcc_txn_total",
        "Transactions of this member's clients.",
        count_successes(Method::Txn),
    );
    write_total(
        "server_slow_read_indexes_total",
        "Ranges that took more than half a second.",
        slow_reads,
    );
    let promotion_count = count_successes(Method::MemberPromote);
    write_total(
        "server_learner_promote_successes",
        "Promotions by this member's clients.",
        promotion_count,
    );
}

fn write_gauges(writer: &mut MetricsWriter, edges: &AllEdges<'_>) {
    let read_methods =
        [Method::Range, Method::RangeStream, Method::Hash, Method::HashKv, Method::Snapshot];
    let open_reads = read_methods.map(|method| edges.in_flight_count(method)).iter().sum();
    for (name, help, value) in [
        (
            "debugging_mvcc_watcher_total",
            "Number of watches.",
            edges.sum(|edge| &edge.limits.watches),
        ),
        (
            "debugging_mvcc_watch_stream_total",
            "Number of watch streams.",
            edges.in_flight_count(Method::Watch),
        ),
        ("mvcc_db_open_read_transactions", "Reads in progress.", open_reads),
    ] {
        writer.unprefixed_gauge(&format!("etcd_{name}"), help, value);
    }
}

fn write_durations(writer: &mut MetricsWriter, edges: &AllEdges<'_>) {
    let help = "From the arrival of a request to its response.";
    for (has_succeeded, success) in [(true, "true"), (false, "false")] {
        let durations_of = |method| edges.durations(method, has_succeeded);
        let labels = [("success", success)];
        writer.merged_histogram(
            "etcd_server_range_duration_seconds",
            help,
            &labels,
            durations_of(Method::Range),
        );
        for (method, op) in LOGGED_METHODS {
            let labels = [("op", op), ("success", success), ("version", "v3")];
            writer.merged_histogram(
                "etcd_server_apply_duration_seconds",
                help,
                &labels,
                durations_of(method),
            );
        }
        for (method, kind) in LOGGED_METHODS.into_iter().chain([(Method::Range, "Range")]) {
            let labels = [("success", success), ("type", kind)];
            writer.merged_histogram(
                "etcd_server_request_duration_seconds",
                help,
                &labels,
                durations_of(method),
            );
        }
    }

    for (method, name) in DURATION_METRICS {
        writer.cumulative_histogram(
            name,
            help,
            &[],
            Buckets::aggregate(edges.durations(method, true)),
        );
    }
}

fn write_methods(writer: &mut MetricsWriter, edges: &AllEdges<'_>) {
    let mut request_counts = [0; 2];
    for &(method, service, name) in METHODS {
        let kind = match method {
            _ if method.is_bidi_stream() => "bidi_stream",
            _ if method.is_server_stream() => "server_stream",
            _ => "unary",
        };
        let labels = [("grpc_method", name), ("grpc_service", service), ("grpc_type", kind)];

        let started_count = edges.started_count(method);
        request_counts[usize::from(kind != "unary")] += started_count;
        let messages_received = edges.method_sum(method, |calls| &calls.messages_received);
        for (name, help, value) in [
            ("grpc_server_started_total", "Calls started.", started_count),
            ("grpc_server_msg_received_total", "Messages received.", messages_received),
            (
                "grpc_server_msg_sent_total",
                "Messages sent.",
                edges.method_sum(method, |calls| &calls.messages_sent),
            ),
        ] {
            writer.unprefixed(Kind::Total, name, help, &labels, value);
        }

        // Series for unused methods would fill most of the page.
        if started_count > 0 {
            write_finished_calls(writer, edges, method, &labels);
        }
    }

    for (kind, count) in ["unary", "stream"].into_iter().zip(request_counts) {
        let labels = [("client_api_version", "unknown"), ("type", kind)];
        writer.unprefixed(
            Kind::Total,
            "etcd_server_client_requests_total",
            "Calls of clients.",
            &labels,
            count,
        );
    }
}

fn write_finished_calls(
    writer: &mut MetricsWriter,
    edges: &AllEdges<'_>,
    method: Method,
    labels: &[(&str, &str)],
) {
    let durations = edges.durations(method, true).chain(edges.durations(method, false));
    writer.merged_histogram(
        "grpc_server_handling_seconds",
        "Duration of calls.",
        labels,
        durations,
    );

    for (code, name) in CODE_NAMES.iter().enumerate() {
        let labels = [&[("grpc_code", *name)], labels].concat();
        let count = edges.finished_count(method, code);
        writer.unprefixed(
            Kind::Total,
            "grpc_server_handled_total",
            "Calls completed.",
            &labels,
            count,
        );
    }
}

fn write_probes(writer: &mut MetricsWriter, edges: &AllEdges<'_>) {
    let mut totals = BTreeMap::from([(("health", ""), CheckResults::default())]);
    for edge in edges.0 {
        for (key, results) in edge.probes.lock().expect("the lock is not poisoned").iter() {
            let total = totals.entry(*key).or_default();
            total.has_last_check_passed = results.has_last_check_passed;
            total.pass_count += results.pass_count;
            total.fail_count += results.fail_count;
        }
    }

    for ((endpoint, check), CheckResults { has_last_check_passed, pass_count, fail_count }) in
        totals
    {
        if endpoint == "health" {
            let mut write_total =
                |name, help, count: u64| writer.unprefixed(Kind::Total, name, help, &[], count);
            write_total(
                "etcd_server_health_success",
                "Requests for /health that passed.",
                pass_count,
            );
            write_total(
                "etcd_server_health_failures",
                "Requests for /health that failed.",
                fail_count,
            );
            continue;
        }

        let labels = [("name", check), ("type", endpoint)];
        let help = "1 if the check passed last.";
        writer.unprefixed(
            Kind::Gauge,
            "etcd_server_healthcheck",
            help,
            &labels,
            u8::from(has_last_check_passed),
        );
        for (status, count) in [("success", pass_count), ("error", fail_count)] {
            let labels = [("name", check), ("status", status), ("type", endpoint)];
            writer.unprefixed(
                Kind::Total,
                "etcd_server_healthchecks_total",
                "Results of the check.",
                &labels,
                count,
            );
        }
    }
}
