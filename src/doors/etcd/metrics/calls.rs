//! The metrics that the lanes count.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_observe::{Buckets, Counter, Kind, Text};

use super::{CODES, Calls, Counts};
use crate::codec::calls::{METHODS, Method};

/// etcd's names for the requests that pass through its log.
const LOGGED: [(Method, &str); 8] = [
    (Method::Put, "Put"),
    (Method::DeleteRange, "DeleteRange"),
    (Method::Txn, "Txn"),
    (Method::Compact, "Compaction"),
    (Method::Grant, "LeaseGrant"),
    (Method::Revoke, "LeaseRevoke"),
    (Method::Alarm, "Alarm"),
    (Method::Authenticate, "Authenticate"),
];

/// Histograms that are the durations of one method's successful calls.
const DURATIONS: [(Method, &str); 4] = [
    (Method::Hash, "etcd_mvcc_hash_duration_seconds"),
    (Method::HashKv, "etcd_mvcc_hash_rev_duration_seconds"),
    (Method::Snapshot, "etcd_disk_backend_snapshot_duration_seconds"),
    (Method::Defragment, "etcd_disk_backend_defrag_duration_seconds"),
];

struct Lanes<'a>(&'a [Arc<Counts>]);

impl Lanes<'_> {
    fn sum(&self, counter: impl Fn(&Counts) -> &Counter) -> u64 {
        self.0.iter().map(|lane| counter(lane).read()).sum()
    }

    fn of(&self, method: Method, counter: impl Fn(&Calls) -> &Counter) -> u64 {
        self.sum(|lane| counter(&lane.calls[method as usize]))
    }

    fn started(&self, method: Method) -> u64 {
        self.of(method, |calls| &calls.started)
    }

    fn running(&self, method: Method) -> u64 {
        let ended = (0..CODES.len()).map(|code| self.of(method, |calls| &calls.ended[code])).sum();
        self.started(method).saturating_sub(ended)
    }

    fn took(&self, method: Method, has_succeeded: bool) -> impl Iterator<Item = &Buckets> + Clone {
        self.0.iter().map(move |lane| &lane.calls[method as usize].took[usize::from(has_succeeded)])
    }
}

/// Writes the counters of all lanes.
pub fn write(text: &mut Text, lanes: &[Arc<Counts>]) {
    for (nth, lane) in lanes.iter().enumerate() {
        let label = [("lane", &*nth.to_string())];
        lane.limits.all().for_each(|number| text.number("etcd", number, &label));
    }
    let lanes = Lanes(lanes);
    let succeeded = |method| lanes.of(method, |calls| &calls.ended[0]);
    let (within, reads, _) = Buckets::read(lanes.took(Method::Range, true));
    let slow_reads = reads - within.iter().find(|bucket| bucket.0 >= 0.5).map_or(reads, |bucket| bucket.1);
    for (name, help, value) in [
        (
            "server_leader_changes_seen_total",
            "Leader changes that this node has seen.",
            lanes.sum(|lane| &lane.leaders),
        ),
        (
            "network_client_grpc_received_bytes_total",
            "Message bytes from clients.",
            lanes.sum(|lane| &lane.received),
        ),
        ("network_client_grpc_sent_bytes_total", "Message bytes to clients.", lanes.sum(|lane| &lane.sent)),
        ("debugging_mvcc_events_total", "Events sent to watchers.", lanes.sum(|lane| &lane.events)),
        (
            "mvcc_range_total",
            "Ranges that this member has served.",
            succeeded(Method::Range) + succeeded(Method::RangeStream),
        ),
        ("mvcc_txn_total", "Transactions of this member's clients.", succeeded(Method::Txn)),
        ("server_slow_read_indexes_total", "Ranges that took more than half a second.", slow_reads),
        (
            "server_learner_promote_successes",
            "Promotions by this member's clients.",
            succeeded(Method::MemberPromote),
        ),
    ] {
        text.named(Kind::Total, &format!("etcd_{name}"), help, &[], value);
    }
    let readers = [Method::Range, Method::RangeStream, Method::Hash, Method::HashKv, Method::Snapshot];
    for (name, help, value) in [
        ("debugging_mvcc_watcher_total", "Number of watches.", lanes.sum(|lane| &lane.limits.watches)),
        ("debugging_mvcc_watch_stream_total", "Number of watch streams.", lanes.running(Method::Watch)),
        (
            "mvcc_db_open_read_transactions",
            "Reads in progress.",
            readers.map(|method| lanes.running(method)).iter().sum(),
        ),
    ] {
        text.foreign(&format!("etcd_{name}"), help, value);
    }
    write_durations(text, &lanes);
    write_methods(text, &lanes);
    write_probes(text, &lanes);
}

fn write_durations(text: &mut Text, lanes: &Lanes<'_>) {
    let help = "From the arrival of a request to its response.";
    for (has_succeeded, success) in [(true, "true"), (false, "false")] {
        let took = |method| lanes.took(method, has_succeeded);
        text.bounded(
            "etcd_server_range_duration_seconds",
            help,
            &[("success", success)],
            took(Method::Range),
        );
        for (method, op) in LOGGED {
            let labels = [("op", op), ("success", success), ("version", "v3")];
            text.bounded("etcd_server_apply_duration_seconds", help, &labels, took(method));
        }
        for (method, kind) in LOGGED.into_iter().chain([(Method::Range, "Range")]) {
            let labels = [("success", success), ("type", kind)];
            text.bounded("etcd_server_request_duration_seconds", help, &labels, took(method));
        }
    }
    for (method, name) in DURATIONS {
        text.cumulative(name, help, &[], Buckets::read(lanes.took(method, true)));
    }
}

fn write_methods(text: &mut Text, lanes: &Lanes<'_>) {
    let mut requests = [0; 2];
    for &(method, service, name) in METHODS {
        let kind = match method {
            _ if method.is_stream() => "bidi_stream",
            _ if method.is_poured() => "server_stream",
            _ => "unary",
        };
        let mut labels = vec![("grpc_method", name), ("grpc_service", service), ("grpc_type", kind)];
        let started = lanes.started(method);
        requests[usize::from(kind != "unary")] += started;
        for (name, help, value) in [
            ("grpc_server_started_total", "Calls started.", started),
            (
                "grpc_server_msg_received_total",
                "Messages received.",
                lanes.of(method, |calls| &calls.received),
            ),
            ("grpc_server_msg_sent_total", "Messages sent.", lanes.of(method, |calls| &calls.sent)),
        ] {
            text.named(Kind::Total, name, help, &labels, value);
        }
        if started == 0 {
            continue; // Series for unused methods would fill most of the page.
        }
        let took = lanes.took(method, true).chain(lanes.took(method, false));
        text.bounded("grpc_server_handling_seconds", "Duration of calls.", &labels, took);
        labels.insert(0, ("grpc_code", ""));
        for (code, name) in CODES.iter().enumerate() {
            labels[0].1 = name;
            let ended = lanes.of(method, |calls| &calls.ended[code]);
            text.named(Kind::Total, "grpc_server_handled_total", "Calls completed.", &labels, ended);
        }
    }
    for (kind, count) in ["unary", "stream"].into_iter().zip(requests) {
        let labels = [("client_api_version", "unknown"), ("type", kind)];
        text.named(Kind::Total, "etcd_server_client_requests_total", "Calls of clients.", &labels, count);
    }
}

fn write_probes(text: &mut Text, lanes: &Lanes<'_>) {
    let mut all = BTreeMap::<_, (bool, [u64; 2])>::from([(("health", ""), Default::default())]);
    for lane in lanes.0 {
        for &(page, check, has_passed, [failed, passed]) in
            lane.probes.lock().expect("the lock is not poisoned").iter()
        {
            let sum = all.entry((page, check)).or_default();
            *sum = (has_passed, [sum.1[0] + failed, sum.1[1] + passed]);
        }
    }
    for ((page, check), (has_passed, [failed, passed])) in all {
        if page == "health" {
            text.named(
                Kind::Total,
                "etcd_server_health_success",
                "Requests for /health that passed.",
                &[],
                passed,
            );
            text.named(
                Kind::Total,
                "etcd_server_health_failures",
                "Requests for /health that failed.",
                &[],
                failed,
            );
            continue;
        }
        let labels = [("name", check), ("type", page)];
        text.named(
            Kind::Gauge,
            "etcd_server_healthcheck",
            "1 if the check passed last.",
            &labels,
            u8::from(has_passed),
        );
        for (status, count) in [("success", passed), ("error", failed)] {
            let labels = [("name", check), ("status", status), ("type", page)];
            text.named(
                Kind::Total,
                "etcd_server_healthchecks_total",
                "Results of the check.",
                &labels,
                count,
            );
        }
    }
}
