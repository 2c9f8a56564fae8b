//! The predefined workloads that `loadgen list` shows, grouped by the benchmark or paper that they
//! come from.

use anyhow::{Context, Result};

use crate::plan::keys::Distribution;
use crate::plan::mix::MixFile;
use crate::plan::workload::{LoadSpec, Workload, WorkloadKind};
use crate::types::{FaultKind, HeavyLoad, Job, ReadMode, ServerSelection, WriteKind};

const fn load(conns: usize, depth: usize, keys: u64, value_size: usize) -> LoadSpec {
    LoadSpec {
        conns,
        depth,
        keys,
        value_size,
        reads: None,
        dist: Distribution::Uniform,
        read_mode: None,
        spread: ServerSelection::All,
        ignores_scale: false,
        rate: 0.0,
        fault_kind: None,
        writes: WriteKind::Update,
        key_size: None,
        watchers: None,
    }
}

const LINEARIZABLE: ReadMode = ReadMode::Linearizable;
const LOCAL: ReadMode = ReadMode::Local;
const SOURCE_ZK10: &str = "Hunt et al., ZooKeeper, USENIX ATC 2010, section 5";
const SOURCE_SMOKETEST: &str = "phunt/zk-smoketest";
const SOURCE_ETCD_DOCS: &str = "etcd docs, op-guide/performance (3.2.0, 3 x 8 vCPU)";
const SOURCE_ETCD_BENCH: &str = "etcd-io/etcd, tools/benchmark";
const SOURCE_DBTESTER: &str = "etcd-io/dbtester (3 x 16 vCPU)";
const SOURCE_YCSB: &str = "brianfrankcooper/YCSB, workloads/";
const SOURCE_K8S: &str = "kubernetes/apiserver, etcd robustness tests";
const SOURCE_KEEPER: &str = "ClickHouse/ClickHouse, programs/keeper-bench";
const SOURCE_QUORATE: &str = "ours";

const fn read_write(name: &'static str, source: &'static str, load: LoadSpec) -> Workload {
    Workload {
        name,
        description: "",
        source,
        published_results: None,
        kind: WorkloadKind::LoadSpec(load),
    }
}

const fn job(name: &'static str, source: &'static str, job: Job, clients: usize) -> Workload {
    Workload {
        name,
        description: "",
        source,
        published_results: None,
        kind: WorkloadKind::Job(job, clients),
    }
}

/// The workload that `loadgen/workloads/NAME.toml` defines.
macro_rules! workload_file {
    ($name:literal, $source:expr) => {
        Workload {
            name: $name,
            description: "",
            source: $source,
            published_results: None,
            kind: WorkloadKind::File(include_str!(concat!("../../workloads/", $name, ".toml"))),
        }
    };
}

/// Returns a load in which every operation creates a new key with a value of 1 KB, as in etcd's
/// dbtester benchmark.
const fn insert_load(conns: usize, keys: u64) -> LoadSpec {
    load(conns, 1, keys, 1024).reads(0.0).writes(WriteKind::Insert)
}

/// Returns a load that updates the keys in ascending order with compare-and-swap, as Kubernetes
/// does.
const fn cas_load(keys: u64, value_size: usize) -> LoadSpec {
    load(32, 32, keys, value_size)
        .reads(0.0)
        .dist(Distribution::Sequential)
        .writes(WriteKind::CompareAndSwap)
}

const ZK10_LOAD: LoadSpec = load(250, 100, 10_000, 1024).read_mode(LOCAL);
const ETCD_ONE_CLIENT: LoadSpec = load(1, 1, 10_000, 256);
const ETCD_MANY_CLIENTS: LoadSpec = load(100, 10, 100_000, 256);
const YCSB_LOAD: LoadSpec = load(100, 1, 100_000, 1000).dist(Distribution::Zipfian);
/// The load of `suites/failover.toml`: nine writers with one outstanding write each.
const FAILOVER_LOAD: LoadSpec = load(9, 1, 1000, 100).reads(0.0).ignores_scale();
const CATCH_UP_LOAD: LoadSpec = load(9, 16, 1000, 1024)
    .reads(0.0)
    .rate(1000.0)
    .ignores_scale()
    .at_leader()
    .fault_kind(FaultKind::FollowerOutage);

const WORKLOADS: &[Workload] = &[
    read_write("zk10-ratio", SOURCE_ZK10, ZK10_LOAD)
        .description(
            "250 clients, 100 outstanding each, 1 KB; vary the read percentage with --reads",
        )
        .published("3 servers: 87k/s all reads, 21k/s all writes"),
    read_write("zk10-leader", SOURCE_ZK10, ZK10_LOAD.at_leader())
        .description("zk10-ratio with all clients at the leader")
        .published("a figure only"),
    job("zk10-create", SOURCE_ZK10, Job::Create, 10)
        .description("synchronous create of 1 KB, then an asynchronous delete; --clients 1 or 10")
        .published("3 servers: 776/s one worker, 2,074/s ten"),
    read_write(
        "zk10-faults",
        SOURCE_ZK10,
        ZK10_LOAD.reads(70.0).fault_kind(FaultKind::RollingKill),
    )
    .description(
        "30 % writes; the followers, then the leader, are killed and restarted (--cluster, \
             --restart-cmd)",
    )
    .published("5 servers: election under 200 ms, throughput never sampled as zero"),
    read_write(
        "zkdoc-ratio",
        "ZooKeeper overview page (3.2, 3 servers)",
        load(910, 100, 10_000, 1024).read_mode(LOCAL),
    )
    .description("910 clients, 1 KB; vary the read percentage with --reads")
    .published("about 23k/s at 0 %, 41k/s at 50 %, 88k/s at 100 % reads (read off a chart)"),
    job("zklat-sync", SOURCE_SMOKETEST, Job::ZkLatencySync, 1)
        .description(
            "create, set, get, delete, then ephemerals: create, watch, delete; 1,000 nodes \
             (full: 10,000) of 25 B, one at a time",
        )
        .published(
            "5 servers, 100 B: create 1.42 to 1.77 ms, set 1.35 to 1.41, get 0.19 to 0.22, \
             delete 1.33 to 1.35",
        ),
    job("zklat-async", SOURCE_SMOKETEST, Job::ZkLatencyAsync, 1).description(
        "like zklat-sync, with all requests of a phase in flight at once (etcd: 100, \
             Consul: 16)",
    ),
    read_write(
        "etcd-put-1",
        SOURCE_ETCD_DOCS,
        ETCD_ONE_CLIENT.reads(0.0).dist(Distribution::Sequential).at_leader(),
    )
    .description("one client at the leader, 256 B")
    .published("583/s, 1.6 ms"),
    read_write(
        "etcd-put-1k-leader",
        SOURCE_ETCD_DOCS,
        ETCD_MANY_CLIENTS.reads(0.0).dist(Distribution::Sequential).at_leader(),
    )
    .description("1,000 clients on 100 connections at the leader, 256 B")
    .published("44,341/s, 22 ms"),
    read_write(
        "etcd-put-1k-all",
        SOURCE_ETCD_DOCS,
        ETCD_MANY_CLIENTS.reads(0.0).dist(Distribution::Sequential),
    )
    .description("1,000 clients on 100 connections, 256 B")
    .published("50,104/s, 20 ms"),
    read_write(
        "etcd-get-1-lin",
        SOURCE_ETCD_DOCS,
        ETCD_ONE_CLIENT.reads(100.0).read_mode(LINEARIZABLE),
    )
    .description("one client, linearizable")
    .published("1,353/s, 0.7 ms"),
    read_write("etcd-get-1-ser", SOURCE_ETCD_DOCS, ETCD_ONE_CLIENT.reads(100.0).read_mode(LOCAL))
        .description("one client, serializable")
        .published("2,909/s, 0.3 ms"),
    read_write(
        "etcd-get-1k-lin",
        SOURCE_ETCD_DOCS,
        ETCD_MANY_CLIENTS.reads(100.0).read_mode(LINEARIZABLE),
    )
    .description("1,000 clients on 100 connections, linearizable")
    .published("141,578/s, 5.5 ms"),
    read_write(
        "etcd-get-1k-ser",
        SOURCE_ETCD_DOCS,
        ETCD_MANY_CLIENTS.reads(100.0).read_mode(LOCAL),
    )
    .description("1,000 clients on 100 connections, serializable")
    .published("185,758/s, 2.2 ms"),
    read_write("etcd-guarded", SOURCE_K8S, cas_load(10_000, 100).ignores_scale()).description(
        "updates as Kubernetes writes them, 100 B: one transaction that puts if the \
             revision is unchanged, and otherwise gets (etcd, native)",
    ),
    workload_file!("etcd-txn-mixed", "etcd-io/etcd, tools/benchmark and tools/rw-heatmaps"),
    workload_file!("etcd-txn-put", SOURCE_ETCD_BENCH),
    read_write(
        "etcd-stm",
        SOURCE_ETCD_BENCH,
        load(100, 1, 100, 8).reads(0.0).writes(WriteKind::Rmw),
    )
    .description(
        "100 clients on 100 keys, 8 B: read a key, then write it if it has not changed, \
             otherwise retry",
    ),
    read_write("etcd-watch", SOURCE_ETCD_BENCH, load(100, 10, 10_000, 32).reads(0.0).watchers(10))
        .description(
            "puts of 32 B at full speed, and ten --watchers that each receive all of them: see \
             events_per_s (etcd, native)",
        ),
    job("etcd-watch-latency", SOURCE_ETCD_BENCH, Job::WatchLatency, 100).description(
        "100 watchers of one key, 100 puts/s of 32 B: the latency from each put to each \
             notification",
    ),
    workload_file!("etcd-lease-keepalive", SOURCE_ETCD_BENCH),
    read_write("dbt-write-sweep", SOURCE_DBTESTER, insert_load(1000, 1_000_000))
        .description(
            "creates (zk) or puts of new keys, each key once, 1 KB, by --clients 1 to 1,000",
        )
        .published(
            "2017Q2, read off a chart, at 10/100/1,000: etcd 1.8k/10.7k/36.1k, ZooKeeper \
             2.9k/17.8k/12.5k, Consul 1.7k/7.7k/5.8k",
        ),
    read_write("dbt-write-best", SOURCE_DBTESTER, insert_load(1000, 1_000_000))
        .description(
            "each key created once, 1 KB, with the best client count for etcd; pass --clients \
             700 for ZooKeeper, 500 for Consul",
        )
        .published(
            "2018Q1: etcd 3.3.0 35,258/s, ZooKeeper 3.5.3-beta 16,842/s, Consul 1.0.2 5,588/s",
        ),
    read_write("dbt-write-qps", SOURCE_DBTESTER, insert_load(100, 1_000_000).rate(1000.0))
        .description("100 clients, each key created once, 1 KB, at 1,000/s")
        .published("2017Q2, mean: etcd 4.6 ms, ZooKeeper 2.8 ms, Consul 49.6 ms"),
    read_write("dbt-write-3m", SOURCE_DBTESTER, insert_load(1000, 3_000_000))
        .description(
            "1,000 clients (ZooKeeper, Consul: --clients 500), each key created once, 1 KB; \
             set --secs to reach three million keys",
        )
        .published("2017Q1: etcd 3.1 21,738/s, ZooKeeper 3.4.9 906/s, Consul 0.7.4 1,270/s"),
    read_write(
        "dbt-read-best",
        SOURCE_DBTESTER,
        load(1000, 1, 1, 1024).reads(100.0).read_mode(LINEARIZABLE),
    )
    .description("1,000 clients (ZooKeeper 700, Consul 500: --clients) read one key, linearizable")
    .published("2017Q2: etcd 117,348/s, ZooKeeper 89,830/s, Consul 70,124/s"),
    read_write("dbt-write-1k", SOURCE_DBTESTER, insert_load(1000, 1_000_000))
        .description("1,000 clients, each key created once, 1 KB")
        .published("etcd 3.1 27,390/s, ZooKeeper 3.4.9 16,854/s, Consul 0.7.4 8,588/s"),
    read_write("dbt-write-1", SOURCE_DBTESTER, insert_load(1, 100_000))
        .description("one client, each key created once, 1 KB")
        .published("etcd 3.3.0 571/s, ZooKeeper 3.5.3-beta 517/s"),
    read_write(
        "dbt-read-1k",
        SOURCE_DBTESTER,
        load(1000, 1, 1, 1024).reads(100.0).read_mode(LINEARIZABLE),
    )
    .description("1,000 clients read one key, linearizable"),
    workload_file!("kb-read", SOURCE_KEEPER),
    workload_file!("kb-write70", SOURCE_KEEPER),
    read_write("ycsb-a", SOURCE_YCSB, YCSB_LOAD.reads(50.0))
        .description("50 % reads, zipfian, 1 KB"),
    read_write("ycsb-b", SOURCE_YCSB, YCSB_LOAD.reads(95.0))
        .description("95 % reads, zipfian, 1 KB"),
    read_write("ycsb-c", SOURCE_YCSB, YCSB_LOAD.reads(100.0))
        .description("100 % reads, zipfian, 1 KB"),
    read_write(
        "ycsb-d",
        SOURCE_YCSB,
        YCSB_LOAD.reads(95.0).dist(Distribution::Latest).writes(WriteKind::Insert),
    )
    .description("95 % reads of the latest, 5 % inserts, 1 KB"),
    read_write("ycsb-e", SOURCE_YCSB, YCSB_LOAD.reads(95.0).writes(WriteKind::ScanInsert))
        .description(
            "95 % scans of 1 to 100 keys, 5 % inserts; zipfian, 1 KB (zk: children and gets; \
             Consul: recurse over 100)",
        ),
    read_write("ycsb-f", SOURCE_YCSB, YCSB_LOAD.reads(50.0).writes(WriteKind::Rmw))
        .description("50 % reads, 50 % read-modify-writes; zipfian, 1 KB"),
    read_write(
        "consul-bench",
        "hashicorp/consul, bench/results-0.7.1.md (3 x 8 cores)",
        load(64, 1, 1, 36),
    )
    .description("64 connections, one key, 36 B; puts, or gets with --reads 100")
    .published("put 3,780/s, p99 48.9 ms; get 7,525/s, p99 22.8 ms"),
    workload_file!("consul-catalog", "hashicorp/consul, docs, architecture/scale"),
    workload_file!("consul-register", SOURCE_QUORATE),
    workload_file!("consul-ttl", SOURCE_QUORATE),
    job("consul-fanout", SOURCE_QUORATE, Job::CheckFailure, 10_000).description(
        "--clients blocking queries for one service's health, spread over the servers; one \
             of ten instances fails or recovers each second (consul)",
    ),
    job(
        "consul-scale-10k",
        "hashicorp/consul-global-scale-benchmark (5 servers, 10,000 virtual machines)",
        Job::Deregistration,
        1000,
    )
    .description(
        "--clients nodes with 17 instances each, and as many blocking queries for one more \
             service, in which one instance deregisters or registers each second; published \
             with 10,000 (consul)",
    )
    .published("under 1 s until all know"),
    job("consul-services", SOURCE_QUORATE, Job::BulkRegistration, 5000).description(
        "--clients services with three checks each: the time to register all of them, and \
             their memory (consul)",
    ),
    job("consul-failover", SOURCE_QUORATE, Job::ConsulFailover, 100).description(
        "run during a failover with --spread followers: counts the --clients renewed \
             sessions and checks that expire anyway (consul)",
    ),
    job("consul-watch", "hashicorp/consul, docs", Job::WatchLatency, 100).description(
        "--clients blocking queries (watches) of one key, 100 puts/s: the latency from the \
             oldest unreported put to the notification",
    ),
    workload_file!("k8s-mix", SOURCE_K8S),
    workload_file!("k8s-churn", SOURCE_K8S),
    workload_file!("k8s-events", SOURCE_K8S),
    read_write("k8s-leases", SOURCE_K8S, cas_load(1_000_000, 350).key_size(60).watchers(1))
        .description(
            "a million nodes renew their Lease objects: keys of 60 B, values of 350 B, put if \
             the revision is unchanged; one client watches all keys (etcd, native)",
        ),
    job("k8s-list-storm", SOURCE_K8S, Job::KubeLists, 32).description(
        "1,000 objects (full: 100,000) of 2 kB, all listed once a second, alternately \
             streamed and paginated; one more client requests the list and never reads it \
             (etcd)",
    ),
    job("lock-chain", SOURCE_QUORATE, Job::LockChain, 100).description(
        "--clients contenders on one lock, released at once; each watches its predecessor \
             (loadgen assigns the sequence numbers)",
    ),
    job("lock-herd", SOURCE_QUORATE, Job::LockHerd, 100).description(
        "--clients contenders on one lock, all watching one key; the holder releases it \
             when all others are waiting",
    ),
    job("elect", SOURCE_QUORATE, Job::Election, 10).description(
        "--clients candidates; the holder resigns, or crashes and its 5 s session expires \
             (Consul: resigns only)",
    ),
    job("fanout", SOURCE_QUORATE, Job::Fanout, 1000).description(
        "one key, --clients watchers spread over the servers, a write of 256 B each \
             second; etcd: several on each of --connections",
    ),
    job("discover", SOURCE_QUORATE, Job::ServiceDiscovery, 1000).description(
        "--clients instances, ten per service, with heartbeats every 3 s and a TTL of 10 \
             s; 10 changes/s: the time until each service's subscriber is notified",
    ),
    job("session-churn", SOURCE_QUORATE, Job::SessionChurn, 100)
        .description("connect, one ephemeral, close, by --clients at a time (zk)"),
    workload_file!("idle-sessions", SOURCE_QUORATE),
    job("expire-mass", SOURCE_QUORATE, Job::SessionExpiry, 10_000).description(
        "--clients sessions x 10 ephemerals, half of them disconnected at once; another \
             client writes 1,000/s (zk)",
    ),
    workload_file!("lease-renew", SOURCE_QUORATE),
    job("lease-expiry", SOURCE_QUORATE, Job::LeaseExpiry, 10_000).description(
        "--clients leases with 10 keys each expire at once; another client writes 1,000/s \
             (etcd)",
    ),
    job("lease-expiry-large", SOURCE_K8S, Job::LeaseExpiryLarge, 10).description(
        "like lease-expiry, with 1,000 keys on each lease, as for Kubernetes events (etcd)",
    ),
    job("etcd-failover", SOURCE_QUORATE, Job::EtcdFailover, 100).description(
        "run during a failover: counts missed and duplicate watch events, and which of \
             --clients leases expire early (etcd)",
    ),
    job("reconnect-storm", SOURCE_QUORATE, Job::ReconnectStorm, 3000).description(
        "--clients sessions or leases over all servers, a follower is killed (--cluster): \
             the time until 99 % have reconnected",
    ),
    job("neighbour-lists", SOURCE_QUORATE, Job::Neighbour(HeavyLoad::Lists), 30).description(
        "two light clients send 200 writes/s each, alone and beside --clients connections that \
             list 10,000 keys",
    ),
    job("neighbour-txns", SOURCE_QUORATE, Job::Neighbour(HeavyLoad::Transactions), 30).description(
        "the same beside the largest transactions: 10,000 writes for ZooKeeper, 128 for etcd \
             and the native protocol, and 64 for Consul",
    ),
    job("neighbour-flood", SOURCE_QUORATE, Job::Neighbour(HeavyLoad::Flood), 30)
        .description("the same beside 512 pending small writes on each connection"),
    job("neighbour-watchers", SOURCE_QUORATE, Job::Neighbour(HeavyLoad::Watchers), 100).description(
        "the same beside writes to a key that each connection watches 1,000 times (etcd, native)",
    ),
    job("neighbour-reconnects", SOURCE_QUORATE, Job::Neighbour(HeavyLoad::Reconnects), 300)
        .description("the same beside connections that write once, close, and connect again"),
    job("heavy-lists", SOURCE_QUORATE, Job::Heavy(HeavyLoad::Lists), 30)
        .description("the heavy client of neighbour-lists alone"),
    job("heavy-txns", SOURCE_QUORATE, Job::Heavy(HeavyLoad::Transactions), 30)
        .description("the heavy client of neighbour-txns alone"),
    job("heavy-flood", SOURCE_QUORATE, Job::Heavy(HeavyLoad::Flood), 30)
        .description("the heavy client of neighbour-flood alone"),
    job("heavy-watchers", SOURCE_QUORATE, Job::Heavy(HeavyLoad::Watchers), 100)
        .description("the heavy client of neighbour-watchers alone"),
    job("heavy-reconnects", SOURCE_QUORATE, Job::Heavy(HeavyLoad::Reconnects), 300)
        .description("the heavy client of neighbour-reconnects alone"),
    job("shared-lists", SOURCE_QUORATE, Job::Shared(HeavyLoad::Lists), 100).description(
        "two clients of one server send lists, with one connection and with --clients (not Consul)",
    ),
    job("shared-txns", SOURCE_QUORATE, Job::Shared(HeavyLoad::Transactions), 100)
        .description("the same with transactions"),
    job("surge", SOURCE_QUORATE, Job::Surge, 30).description(
        "five times as many expensive transactions as the servers can do, with a timeout of 2 s \
             and one retry; each connection has a session or lease of 4 s (not Consul)",
    ),
    read_write("failover-kill", SOURCE_QUORATE, FAILOVER_LOAD)
        .description("nine writers; with --fault kill --fault-at S the leader is killed")
        .published("ZooKeeper elects in under 200 ms (its paper of 2010)"),
    read_write("failover-pause", SOURCE_QUORATE, FAILOVER_LOAD)
        .description("like failover-kill, with --fault pause: the leader is stopped"),
    read_write("rolling", SOURCE_QUORATE, FAILOVER_LOAD.fault_kind(FaultKind::RollingRestart))
        .description(
            "nine writers; all servers are stopped and started in turn (--cluster, \
             --restart-cmd)",
        ),
    job("restart-log", SOURCE_QUORATE, Job::Restart, 32).description(
        "a log of --secs of writes, all servers killed, then --restart-cmd: the time until \
             the first read and write",
    ),
    job("restart-snap", SOURCE_QUORATE, Job::Restart, 32).description(
        "like restart-log, but --snapshot-cmd makes every server take a snapshot before \
             they are killed (ZooKeeper, etcd: by count alone)",
    ),
    read_write("catchup-log", SOURCE_QUORATE, CATCH_UP_LOAD)
        .description(
            "1,000 writes/s at the leader; a follower is down for --pause-secs: the time until \
             it has caught up (--cluster, --restart-cmd)",
        )
        .published("etcd docs: 100 MB in 15 s at 10 MB/s"),
    read_write("catchup-snap", SOURCE_QUORATE, CATCH_UP_LOAD).description(
        "like catchup-log, with a --restart-cmd that wipes the follower's data first and \
             has it join again",
    ),
    read_write(
        "compact-load",
        SOURCE_QUORATE,
        load(9, 16, 10_000, 1024).reads(50.0).rate(1000.0).ignores_scale(),
    )
    .description(
        "1,000 operations/s, half of them writes, while --fault-cmd compacts at \
             --fault-at: p99.9 before and after (ZooKeeper has no compaction request)",
    ),
];

pub fn find(name: &str) -> Result<&'static Workload> {
    let workload = WORKLOADS.iter().find(|workload| workload.name == name);
    workload.with_context(|| {
        format!(
            "there is no workload {name}; `loadgen list` shows all workloads, and the name of a \
             workload file ends in .toml"
        )
    })
}

/// Returns the file that a value of `--workload` stands for, unless the workload is not a file.
pub fn file(workload: &str) -> Result<Option<MixFile>> {
    if MixFile::is_path(workload) {
        return MixFile::read(workload).map(Some);
    }

    let WorkloadKind::File(text) = find(workload)?.kind else { return Ok(None) };
    Ok(Some(MixFile { name: format!("workloads/{workload}.toml"), text: text.into() }))
}

/// Returns the description of a value of `--workload`, if it has one.
pub fn description(workload: &str) -> Option<String> {
    let description = match file(workload).ok()? {
        Some(file) => file.parse().ok()?.description,
        None => find(workload).ok()?.description.into(),
    };
    Some(description).filter(|text| !text.is_empty())
}

pub fn list() -> String {
    let describe = |workload: &Workload| {
        let Workload { name, source, .. } = workload;
        let description = description(name).unwrap_or_default();
        let size = workload.kind.describe_size();
        let results = workload.published_results.unwrap_or("-");
        format!(
            "{name}\n    {description}\n    {size}\n    source: {source}; published: {results}\n"
        )
    };
    WORKLOADS.iter().map(describe).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::workload::Scale;

    #[test]
    fn names_are_unique_and_the_small_scale_is_a_tenth() {
        for (index, workload) in WORKLOADS.iter().enumerate() {
            assert!(
                WORKLOADS[index + 1..].iter().all(|other| other.name != workload.name),
                "{}",
                workload.name
            );
        }
        let small_load = |name: &str| match find(name).expect("it is in the catalogue").kind {
            WorkloadKind::LoadSpec(load) => load.scaled(Scale::Small),
            other => panic!("{other:?}"),
        };
        let ratio_load = small_load("zk10-ratio");
        assert_eq!((ratio_load.conns, ratio_load.depth, ratio_load.keys), (25, 100, 1000));
        assert_eq!((small_load("etcd-put-1").conns, small_load("failover-kill").conns), (1, 9));
        assert!(find("nothing").is_err_and(|error| error.to_string().contains("no workload")));
        let text = list();
        assert!(text.contains(
            "    small: 25 connections x 100, 1000 keys; full: 250 connections x 100, 10000 keys\n"
        ));
        assert!(text.contains("discover\n"));
    }
}
