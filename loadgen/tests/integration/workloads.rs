//! Runs every workload of `loadgen list` for one second against three quorate nodes or a null
//! server, and checks its request mix. Speed is not checked, so the test also passes on a slow
//! machine. Set the environment variable `QUORATE_CASE` to run only the workloads whose name
//! contains its value.

use std::collections::BTreeSet;
use std::process::Command;
use std::sync::Mutex;
use std::thread;
use std::time::Instant;

use serde_json::Value;
use testkit::{Cluster, Node, program};

use crate::{LOADGEN, NullServer};

/// The errors that a slow machine can cause even if the servers work correctly.
const SLOW_ERRORS: [&str; 2] = ["not sent at the end", "unanswered at the end"];

/// The server that a case runs against.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Target {
    Native,
    Zk,
    Etcd,
    /// A null Consul server instead of the quorate cluster.
    NullConsul,
}

use Target::{Etcd, Native, NullConsul, Zk};

/// A condition that a result must meet.
enum Condition {
    /// The samples of the listed operation kinds are divided among those kinds in the given
    /// percentages.
    Shares(&'static [(&'static str, f64)]),
    /// The metric with the given name lies between the given minimum and maximum, inclusive.
    Within(&'static str, f64, f64),
}

use Condition::{Shares, Within};

struct Case {
    name: &'static str,
    target: Target,
    flags: &'static str,
    /// The number of concurrent requests. The count of each operation kind may be off by this many,
    /// because the run ends while they are in flight.
    in_flight: f64,
    conditions: &'static [Condition],
    /// Whether the case injects a fault. Such a case runs alone and may lose requests. Nodes that
    /// it killed are restarted afterwards.
    injects_fault: bool,
}

const fn case(
    name: &'static str,
    target: Target,
    flags: &'static str,
    in_flight: f64,
    conditions: &'static [Condition],
) -> Case {
    Case { name, target, flags, in_flight, conditions, injects_fault: false }
}

const fn fault_case(
    name: &'static str,
    target: Target,
    flags: &'static str,
    conditions: &'static [Condition],
) -> Case {
    Case { name, target, flags, in_flight: 2000.0, conditions, injects_fault: true }
}

const HAS_NEIGHBOUR: Condition = Within("lone_ops_per_s", 1.0, f64::INFINITY);
const HAS_RATE: Condition = Within("ops_per_s", 1.0, f64::INFINITY);
const ALL_READS: Condition = Shares(&[("read", 100.0), ("write", 0.0)]);
const ALL_WRITES: Condition = Shares(&[("read", 0.0), ("write", 100.0)]);
const HALF_READS: Condition = Shares(&[("read", 50.0), ("write", 50.0)]);
const MOSTLY_READS: Condition = Shares(&[("read", 95.0), ("write", 5.0)]);
const HAS_SAMPLES: Condition = Within("samples", 1.0, f64::INFINITY);
/// An open loop at 1,000/s records every scheduled operation, however slow the responses are.
const THOUSAND_SAMPLES: Condition = Within("samples", 998.0, 1001.0);
const PHASE_CONDITIONS: &[Condition] = &[
    Within("create/samples", 1000.0, 1000.0),
    Within("set/samples", 1000.0, 1000.0),
    Within("get/samples", 1000.0, 1000.0),
    Within("delete/samples", 1000.0, 1000.0),
    Within("create_ephemeral/samples", 1000.0, 1000.0),
    Within("watch/samples", 1000.0, 1000.0),
    Within("delete_ephemeral/samples", 1000.0, 1000.0),
];

const CASES: &[Case] = &[
    case(
        "zk10-ratio",
        Zk,
        "--clients 2 --reads 20",
        200.0,
        &[Shares(&[("read", 20.0), ("write", 80.0)])],
    ),
    case(
        "zk10-leader",
        Zk,
        "--clients 2 --reads 80",
        200.0,
        &[Shares(&[("read", 80.0), ("write", 20.0)])],
    ),
    case("zk10-create", Zk, "", 20.0, &[HAS_SAMPLES]),
    case("zkdoc-ratio", Zk, "--clients 2 --reads 50", 200.0, &[HALF_READS]),
    case("zklat-sync", Zk, "", 1.0, PHASE_CONDITIONS),
    case("zklat-async", Native, "", 1.0, PHASE_CONDITIONS),
    case("etcd-put-1", Native, "", 1.0, &[ALL_WRITES]),
    case("etcd-put-1k-leader", Native, "--clients 3", 30.0, &[ALL_WRITES]),
    case("etcd-put-1k-all", Native, "--clients 3", 30.0, &[ALL_WRITES]),
    case("etcd-get-1-lin", Native, "", 1.0, &[ALL_READS]),
    case("etcd-get-1-ser", Native, "", 1.0, &[ALL_READS]),
    case("etcd-get-1k-lin", Zk, "--clients 3", 30.0, &[ALL_READS]),
    case("etcd-get-1k-ser", Zk, "--clients 3", 30.0, &[ALL_READS]),
    case("etcd-guarded", Etcd, "--clients 4", 128.0, &[ALL_WRITES]),
    case("etcd-txn-mixed", Native, "--clients 8", 8.0, &[HALF_READS]),
    case("etcd-txn-put", Etcd, "--clients 8", 8.0, &[ALL_WRITES]),
    case("etcd-stm", Etcd, "--clients 4", 4.0, &[ALL_WRITES]),
    case(
        "etcd-watch",
        Etcd,
        "--clients 2",
        20.0,
        &[ALL_WRITES, Within("events_per_s", 1.0, f64::INFINITY)],
    ),
    case("etcd-watch-latency", Native, "--clients 8", 8.0, &[Within("samples", 1.0, 808.0)]),
    case("etcd-lease-keepalive", Native, "--clients 8", 8.0, &[HAS_SAMPLES]),
    case("dbt-write-sweep", Native, "--clients 10", 10.0, &[ALL_WRITES]),
    case("dbt-write-best", Native, "--clients 10", 10.0, &[ALL_WRITES]),
    case("dbt-write-qps", Native, "", 10.0, &[ALL_WRITES, THOUSAND_SAMPLES]),
    case("dbt-write-3m", Native, "--clients 10 --no-preload", 10.0, &[ALL_WRITES]),
    case("dbt-read-best", Native, "--clients 10", 10.0, &[ALL_READS]),
    case("dbt-write-1k", Native, "--clients 10 --no-preload", 10.0, &[ALL_WRITES]),
    case("dbt-write-1", Native, "--no-preload", 1.0, &[ALL_WRITES]),
    case("dbt-read-1k", Zk, "--clients 10", 10.0, &[ALL_READS]),
    case(
        "kb-read",
        Zk,
        "--clients 8",
        8.0,
        // The workload's weights (20, 2, 2 and 75) add up to 99, so the percentages are slightly
        // higher.
        &[Shares(&[
            ("kinds/list", 20.2),
            ("kinds/create", 2.02),
            ("kinds/set", 2.02),
            ("kinds/multi", 75.76),
        ])],
    ),
    case(
        "kb-write70",
        Native,
        "--clients 8",
        8.0,
        &[Shares(&[
            ("kinds/list", 20.0),
            ("kinds/create", 5.0),
            ("kinds/set", 5.0),
            ("kinds/multi", 70.0),
        ])],
    ),
    case("ycsb-a", Native, "", 10.0, &[HALF_READS]),
    case("ycsb-b", Zk, "", 10.0, &[MOSTLY_READS]),
    case("ycsb-c", Native, "", 10.0, &[ALL_READS]),
    case("ycsb-d", Native, "", 10.0, &[MOSTLY_READS]),
    case("ycsb-e", Native, "", 10.0, &[MOSTLY_READS]),
    case("ycsb-f", Native, "", 10.0, &[HALF_READS]),
    case(
        "consul-bench",
        NullConsul,
        "--reads 30",
        64.0,
        &[Shares(&[("read", 30.0), ("write", 70.0)])],
    ),
    // Each client alternates between registering and deregistering.
    case(
        "consul-catalog",
        NullConsul,
        "--clients 8",
        8.0,
        &[Shares(&[("kinds/register", 50.0), ("kinds/deregister", 50.0)])],
    ),
    case(
        "consul-register",
        NullConsul,
        "--clients 8",
        8.0,
        &[Shares(&[("kinds/register", 50.0), ("kinds/deregister", 50.0)])],
    ),
    // The null server reports one passing instance for every service, and responds to blocking
    // queries immediately.
    case("consul-ttl", NullConsul, "--clients 1 --rate 10", 1.0, &[Within("samples", 10.0, 10.0)]),
    case("consul-fanout", NullConsul, "--clients 8", 8.0, &[Within("samples", 8.0, 8.0)]),
    case("consul-scale-10k", NullConsul, "--clients 8", 8.0, &[Within("samples", 8.0, 8.0)]),
    case("consul-services", NullConsul, "--clients 8", 8.0, &[Within("samples", 8.0, 8.0)]),
    case(
        "consul-failover",
        NullConsul,
        "--clients 1",
        1.0,
        &[
            Within("looks", 1.0, 11.0),
            Within("sessions_ended_early", 0.0, 0.0),
            Within("checks_flapped", 0.0, 0.0),
        ],
    ),
    case("consul-watch", Native, "--clients 8", 8.0, &[Within("samples", 1.0, 808.0)]),
    case(
        "k8s-mix",
        Native,
        "--clients 8",
        8.0,
        &[
            Shares(&[("kinds/update", 90.0), ("kinds/delete", 5.0), ("kinds/create", 5.0)]),
            Shares(&[("kinds/list", 85.0), ("kinds/get", 15.0)]),
        ],
    ),
    case(
        "k8s-churn",
        Native,
        "--clients 8",
        8.0,
        &[Shares(&[("kinds/delete", 40.0), ("kinds/create", 60.0)]), ALL_WRITES],
    ),
    case("k8s-events", Etcd, "--clients 8", 8.0, &[HAS_SAMPLES]),
    case(
        "k8s-leases",
        Native,
        "--clients 4 --no-preload",
        128.0,
        &[ALL_WRITES, Within("events_per_s", 1.0, f64::INFINITY)],
    ),
    case(
        "k8s-list-storm",
        Etcd,
        "",
        32.0,
        &[Within("samples", 1.0, 1.0), Within("objects", 1e3, 1e3)],
    ),
    // These loads would disturb the other cases, so they run alone.
    fault_case("neighbour-lists", Etcd, "--clients 3", &[HAS_SAMPLES, HAS_NEIGHBOUR]),
    fault_case("neighbour-txns", Zk, "--clients 1", &[HAS_SAMPLES]),
    fault_case("neighbour-flood", Native, "--clients 1", &[HAS_SAMPLES, HAS_NEIGHBOUR]),
    fault_case("neighbour-watchers", Etcd, "--clients 2", &[HAS_SAMPLES, HAS_NEIGHBOUR]),
    fault_case("neighbour-reconnects", Zk, "--clients 3", &[HAS_SAMPLES, HAS_NEIGHBOUR]),
    fault_case("heavy-lists", Zk, "--clients 3", &[HAS_RATE]),
    fault_case("heavy-txns", Native, "--clients 1", &[HAS_RATE]),
    fault_case("heavy-flood", Etcd, "--clients 1", &[HAS_RATE]),
    fault_case("heavy-watchers", Native, "--clients 2", &[HAS_RATE]),
    fault_case("heavy-reconnects", Etcd, "--clients 3", &[HAS_RATE]),
    fault_case("shared-lists", Native, "--clients 3", &[Within("lesser_over_greater", 0.01, 1.0)]),
    fault_case("shared-txns", Etcd, "--clients 3", &[Within("lesser_over_greater", 0.01, 1.0)]),
    fault_case("surge", Etcd, "--clients 3", &[HAS_SAMPLES, Within("sessions_lost", 0.0, 0.0)]),
    // In `lock-chain`, a handover causes requests from the next contender only. In `lock-herd`, all
    // contenders send requests.
    case(
        "lock-chain",
        Native,
        "--clients 20",
        20.0,
        &[HAS_SAMPLES, Within("asked_per_handover", 1.0, 8.0)],
    ),
    case(
        "lock-herd",
        Native,
        "--clients 20",
        20.0,
        &[HAS_SAMPLES, Within("asked_per_handover", 15.0, 60.0)],
    ),
    // This case runs `lock-herd` again, while the key and the sessions of the first run still
    // exist.
    case("lock-herd", Native, "--clients 2", 2.0, &[HAS_SAMPLES]),
    case("elect", Native, "", 10.0, &[HAS_SAMPLES, Within("elections", 1.0, f64::INFINITY)]),
    case(
        "fanout",
        Zk,
        "--clients 50",
        50.0,
        &[Within("samples", 50.0, 50.0), Within("writes", 1.0, 1.0)],
    ),
    case("fanout", Etcd, "--clients 50 --connections 5", 50.0, &[Within("samples", 50.0, 50.0)]),
    // Each second, a third of the sessions or leases are renewed.
    case("idle-sessions", Zk, "--clients 60", 60.0, &[Within("samples", 1.0, 21.0)]),
    case(
        "lease-renew",
        Etcd,
        "--clients 300 --connections 3",
        300.0,
        &[Within("samples", 1.0, 101.0)],
    ),
    case(
        "lease-expiry",
        Etcd,
        "--clients 20 --connections 2",
        20.0,
        &[Within("early", 0.0, 0.0), Within("gone_after_due_ms", 0.0, 60_000.0), HAS_SAMPLES],
    ),
    // The metric `gone_after_due_ms` exists only if the watcher has seen the deletion of every key.
    case(
        "lease-expiry-large",
        Etcd,
        "--clients 2",
        2.0,
        &[Within("early", 0.0, 0.0), Within("gone_after_due_ms", 0.0, 60_000.0)],
    ),
    case(
        "etcd-failover",
        Etcd,
        "--clients 10 --connections 2",
        10.0,
        // The job makes 200 writes per second, and has three watchers.
        &[
            Within("acknowledged", 1.0, 201.0),
            Within("samples", 3.0, 603.0),
            Within("missed_events", 0.0, 0.0),
        ],
    ),
    case(
        "discover",
        Native,
        "--clients 60",
        60.0,
        // Each instance sends a heartbeat every three seconds, and the job makes ten changes per
        // second.
        &[Within("heartbeat/samples", 1.0, 40.0), Within("samples", 1.0, 11.0)],
    ),
    case("session-churn", Zk, "--clients 8", 8.0, &[HAS_SAMPLES]),
    case(
        "expire-mass",
        Zk,
        "--clients 20",
        20.0,
        &[Within("all_gone_ms", 5_000.0, 60_000.0), HAS_SAMPLES],
    ),
    fault_case(
        "failover-pause",
        Native,
        "--fault pause --pause-secs 0.3 --fault-at 0.2",
        &[ALL_WRITES],
    ),
    fault_case(
        "compact-load",
        Native,
        "--fault-cmd SNAPSHOT --fault-at 0.3",
        &[HALF_READS, THOUSAND_SAMPLES],
    ),
    fault_case("failover-kill", Zk, "--fault kill --fault-at 0.2 --timeout-ms 1000", &[ALL_WRITES]),
    fault_case(
        "zk10-faults",
        Zk,
        "--clients 3 --restart-cmd RESTART",
        &[Within("fault/whole_after_ms", 1.0, 1e6)],
    ),
    fault_case(
        "rolling",
        Native,
        "--restart-cmd RESTART",
        &[ALL_WRITES, Within("fault/whole_after_ms", 1.0, 1e6)],
    ),
    fault_case(
        "reconnect-storm",
        Native,
        "--clients 60",
        &[Within("held", 20.0, 20.0), Within("sessions_lost", 0.0, 0.0)],
    ),
    fault_case(
        "catchup-log",
        Zk,
        "--pause-secs 0.3 --restart-cmd RESTART",
        &[ALL_WRITES, THOUSAND_SAMPLES, Within("fault/in_sync_ms", 0.1, 1e6)],
    ),
    fault_case(
        "restart-log",
        Zk,
        "--clients 3 --restart-cmd RESTART-ALL",
        &[Within("writes_after_ms", 1.0, 1e6)],
    ),
    fault_case(
        "restart-snap",
        Native,
        "--clients 3 --restart-cmd RESTART-ALL --snapshot-cmd SNAPSHOT",
        &[Within("reads_after_ms", 1.0, 1e6)],
    ),
    fault_case(
        "catchup-snap",
        Native,
        "--pause-secs 0.3 --restart-cmd REJOIN",
        &[ALL_WRITES, Within("fault/in_sync_ms", 0.1, 1e6)],
    ),
];

impl Condition {
    /// Returns a description of how `result` violates this condition, or `None` if it does not. The
    /// maximum of `Within` applies to a run of one second, so it is multiplied by `secs`.
    fn violation(&self, result: &Value, secs: u32, in_flight: f64) -> Option<String> {
        let metric =
            |name: &str| name.split('/').try_fold(result, |value, part| value.get(part))?.as_f64();
        match self {
            Within(name, min, max) => {
                let value = metric(name);
                let max = max * f64::from(secs);
                (!value.is_some_and(|value| (*min..=max).contains(&value)))
                    .then(|| format!("{name} is {value:?}, not {min} to {max}"))
            }
            Shares(shares) => {
                let count =
                    |op_name: &str| metric(&format!("{op_name}/samples")).unwrap_or(f64::NAN);
                let total: f64 = shares.iter().map(|(op_name, _)| count(op_name)).sum();
                if total.is_nan() || total <= 0.0 {
                    return Some(format!("nothing in {shares:?}"));
                }
                shares.iter().find_map(|(op_name, percent)| {
                    let share = percent / 100.0;
                    // Allow six standard deviations of the binomial distribution. A correct
                    // workload deviates further only once in 500 million runs.
                    let tolerance = 6.0 * (total * share * (1.0 - share)).sqrt();
                    let max_deviation = if tolerance > 0.0 { tolerance + in_flight } else { 0.0 };
                    let deviation = (count(op_name) - share * total).abs();
                    (deviation.is_nan() || deviation > max_deviation).then(|| {
                        format!("{} of {total} are {op_name}, not {percent} %", count(op_name))
                    })
                })
            }
        }
    }
}

/// The maximum number of attempts per case. A leader change can make an attempt fail.
const ATTEMPTS_MAX: usize = 5;

/// The error messages that clients report when a server has lost its leader.
const LEADERLESS_ERRORS: [&str; 4] = [
    "connection lost",
    "the server closed the connection",
    "the outcome is unknown",
    "no quorum confirmed the read",
];

/// The reason why a run did not meet its conditions.
enum CaseError {
    /// Requests failed with errors that suggest a lost leader.
    LeaderLost(String),
    /// The run had neither responses nor errors.
    NoResponse(String),
    Failed(String),
}

/// Splits `flags` into arguments and replaces placeholders such as RESTART with shell commands.
fn expand_flags(cluster: &Cluster, flags: &str) -> Vec<String> {
    let program = program().display().to_string();
    let dir = cluster.dir.path().display();
    let expand = |word: &str| match word {
        "RESTART" => format!("{program} dev restart $LOADGEN_NODE --data {dir}"),
        "RESTART-ALL" => {
            format!("for id in 1 2 3; do {program} dev restart $id --data {dir} & done; wait")
        }
        "REJOIN" => format!(
            "{}/../scripts/rejoin {dir} $LOADGEN_NODE {program}",
            env!("CARGO_MANIFEST_DIR")
        ),
        "SNAPSHOT" => format!(
            "rm -f {dir}/saved && {program} snapshot save --cluster {dir}/cluster.json {dir}/saved"
        ),
        other => other.into(),
    };
    flags.split_whitespace().map(expand).collect()
}

/// Returns the metric lines that count how often each node has lost its leader. The boot counts are
/// included, because a restart resets the loss counters.
fn leader_loss_counters(cluster: &Cluster) -> Vec<String> {
    let pages: String = cluster.nodes().iter().map(Node::metrics).collect();
    let is_selected = |line: &&str| {
        line.starts_with("quorate_edge_leader_losses_total")
            || line.starts_with("quorate_boot_count ")
    };
    pages.lines().filter(is_selected).map(str::to_string).collect()
}

fn restart_dead_nodes(cluster: &Cluster) {
    cluster
        .nodes()
        .iter()
        .filter(|node| !node.is_running())
        .for_each(|node| cluster.restart(node.id));
}

/// Runs a case, with retries. On a busy machine, a node may lose its leader and disconnect its
/// clients. If the nodes' counters confirm that, the case is retried with new keys. A run without
/// any response or watch event is retried with a longer duration. Any other error fails the case.
fn run_case(case: &Case, cluster: &Cluster, consul: &str) -> anyhow::Result<()> {
    let mut errors = Vec::new();
    let mut secs = 1;
    for attempt in 0..ATTEMPTS_MAX {
        cluster.await_ready(&[1, 2, 3]);
        let counters_before = leader_loss_counters(cluster);
        let reason = match run_case_once(case, attempt, secs, cluster, consul) {
            Ok(()) => return Ok(()),
            Err(CaseError::LeaderLost(reason))
                if leader_loss_counters(cluster) != counters_before =>
            {
                format!("a leader was lost: {reason}")
            }
            Err(CaseError::NoResponse(reason)) if secs < 32 => {
                secs *= 4;
                reason
            }
            Err(
                CaseError::LeaderLost(reason)
                | CaseError::NoResponse(reason)
                | CaseError::Failed(reason),
            ) => {
                anyhow::bail!(reason);
            }
        };
        println!("{:<22} again, after try {}: {reason}", case.name, attempt + 1);
        errors.push(reason);
        if case.injects_fault {
            restart_dead_nodes(cluster);
        }
    }
    anyhow::bail!(errors.join("; "))
}

fn run_case_once(
    case: &Case,
    attempt: usize,
    secs: u32,
    cluster: &Cluster,
    consul: &str,
) -> Result<(), CaseError> {
    let mut command = Command::new(LOADGEN);
    command.args([
        "run",
        "--json",
        "--warmup",
        "0",
        "--workload",
        case.name,
        "--secs",
        &secs.to_string(),
    ]);
    let (protocol, prefix) = match case.target {
        Native => ("native", ""),
        Zk => ("zk", "/"),
        Etcd => ("etcd", ""),
        NullConsul => ("consul", ""),
    };
    command.args(["--target", protocol, "--prefix", &format!("{prefix}{}-{attempt}/k", case.name)]);
    match case.target {
        NullConsul => command.args(["--servers", consul]),
        _ => command.arg("--cluster").arg(cluster.file()),
    };

    let output = command.args(expand_flags(cluster, case.flags)).output().expect("loadgen starts");
    let stderr = String::from_utf8_lossy(&output.stderr);
    let is_leaderless = |text: &str| LEADERLESS_ERRORS.iter().any(|message| text.contains(message));
    let result: Value = serde_json::from_slice(&output.stdout).map_err(|error| {
        let reason = format!("no result ({error}): {stderr}");
        if is_leaderless(&stderr) {
            CaseError::LeaderLost(reason)
        } else {
            CaseError::Failed(reason)
        }
    })?;

    // An open loop reports errors for operations that a slow machine did not send or complete in
    // time. Tolerate those errors.
    let codes = result["error_codes"].as_object().cloned().unwrap_or_default();
    let slow_error_count: u64 =
        SLOW_ERRORS.iter().filter_map(|code| codes.get(*code)?.as_u64()).sum();
    let errors = result["errors"].as_u64().unwrap_or(0);
    if !case.injects_fault && errors > slow_error_count {
        let reason = format!("{errors} errors: {} {}", result["error_codes"], result["last_error"]);
        // Jobs report no error codes, but some report their last error.
        let error_names = codes.keys().map(String::as_str).chain(result["last_error"].as_str());
        let is_unexpected =
            error_names.filter(|kind| !SLOW_ERRORS.contains(kind)).any(|kind| !is_leaderless(kind));
        return Err(if is_unexpected {
            CaseError::Failed(reason)
        } else {
            CaseError::LeaderLost(reason)
        });
    }

    let violation = case
        .conditions
        .iter()
        .find_map(|condition| condition.violation(&result, secs, case.in_flight));
    violation.map_or(Ok(()), |reason| {
        let reason = format!("{reason}; partial: {}; {stderr}", result["partial"]);
        let has_no_response =
            errors == 0 && (result["samples"] == 0 || result["events_per_s"] == 0.0);
        Err(if has_no_response { CaseError::NoResponse(reason) } else { CaseError::Failed(reason) })
    })
}

#[test]
fn each_listed_workload_has_a_case() {
    let text = testkit::run_ok(Command::new(LOADGEN).arg("list"));
    let listed_names: BTreeSet<&str> = text.lines().filter(|line| !line.starts_with(' ')).collect();
    assert_eq!(listed_names, CASES.iter().map(|case| case.name).collect());
}

#[test]
#[ignore = "slow: runs 70 workloads, and needs curl and jq"]
fn each_workload_has_its_request_mix() {
    let filter = &std::env::var("QUORATE_CASE").unwrap_or_default();
    let cluster = Cluster::start_large();
    let consul = NullServer::start("consul");
    let failures = Mutex::new(Vec::new());
    let check = |case: &Case| {
        let start = Instant::now();
        let result = run_case(case, &cluster, &consul.address);
        let verdict = if result.is_ok() { "ok" } else { "failed" };
        println!("{:<22} {:>5} ms {verdict}", case.name, start.elapsed().as_millis());
        if let Err(reason) = result {
            failures
                .lock()
                .expect("the mutex is not poisoned")
                .push(format!("{}: {reason}", case.name));
        }
    };
    let select_cases = |injects_fault: bool| {
        CASES
            .iter()
            .filter(move |case| case.injects_fault == injects_fault && case.name.contains(filter))
    };
    let queue = Mutex::new(select_cases(false).rev());
    let next_case = || queue.lock().expect("the mutex is not poisoned").next();
    thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| std::iter::from_fn(next_case).for_each(check));
        }
    });
    for case in select_cases(true) {
        check(case);
        restart_dead_nodes(&cluster);
    }
    let failures = failures.into_inner().expect("the mutex is not poisoned");
    assert!(failures.is_empty(), "{failures:#?}");
}
