//! The predefined workloads that `loadgen list` shows, grouped by source.

use crate::plan::keys::Distribution;
use crate::plan::workload::{LoadSpec, Workload, WorkloadKind};
use crate::types::{FaultKind, Job, ReadMode, ServerSelection, WriteKind};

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
        unscaled: false,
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
pub const UNPUBLISHED: &str = "-";

const fn entry(
    name: &'static str,
    description: &'static str,
    source: &'static str,
    published: &'static str,
    kind: WorkloadKind,
) -> Workload {
    Workload { name, description, source, published, kind }
}

const ZK10_LOAD: LoadSpec = load(250, 100, 10_000, 1024).read_mode(LOCAL);
const ETCD_ONE_CLIENT: LoadSpec = load(1, 1, 10_000, 256);
const ETCD_MANY_CLIENTS: LoadSpec = load(100, 10, 100_000, 256);
const YCSB_LOAD: LoadSpec = load(100, 1, 100_000, 1000).dist(Distribution::Zipfian);
/// The load of `scripts/bench failover`: nine writers with one outstanding write each.
const FAILOVER_LOAD: LoadSpec = load(9, 1, 1000, 100).reads(0.0).unscaled();

pub const WORKLOADS: &[Workload] = &[
    entry(
        "zk10-ratio",
        "250 clients, 100 outstanding each, 1 KB; vary the read percentage with --reads",
        SOURCE_ZK10,
        "3 servers: 87k/s all reads, 21k/s all writes",
        ZK10_LOAD.build(),
    ),
    entry(
        "zk10-leader",
        "zk10-ratio with all clients at the leader",
        SOURCE_ZK10,
        "a figure only",
        ZK10_LOAD.at_leader().build(),
    ),
    entry(
        "zk10-create",
        "synchronous create of 1 KB, then an asynchronous delete; --clients 1 or 10",
        SOURCE_ZK10,
        "3 servers: 776/s one worker, 2,074/s ten",
        WorkloadKind::Job(Job::Create, 10),
    ),
    entry(
        "zk10-faults",
        "30 % writes; the followers, then the leader, are killed and restarted (--cluster, --restart-cmd)",
        SOURCE_ZK10,
        "5 servers: election under 200 ms, throughput never sampled as zero",
        ZK10_LOAD.reads(70.0).fault_kind(FaultKind::RollingKill).build(),
    ),
    entry(
        "zkdoc-ratio",
        "910 clients, 1 KB; vary the read percentage with --reads",
        "ZooKeeper overview page (3.2, 3 servers)",
        "about 23k/s at 0 %, 41k/s at 50 %, 88k/s at 100 % reads (read off a chart)",
        load(910, 100, 10_000, 1024).read_mode(LOCAL).build(),
    ),
    entry(
        "zklat-sync",
        "create, set, get, delete, then ephemerals: create, watch, delete; 1,000 nodes (full: 10,000) of 25 B, one at a time",
        SOURCE_SMOKETEST,
        "5 servers, 100 B: create 1.42 to 1.77 ms, set 1.35 to 1.41, get 0.19 to 0.22, delete 1.33 to 1.35",
        WorkloadKind::Job(Job::ZkLatencySync, 1),
    ),
    entry(
        "zklat-async",
        "like zklat-sync, with all requests of a phase in flight at once (etcd: 100, Consul: 16)",
        SOURCE_SMOKETEST,
        UNPUBLISHED,
        WorkloadKind::Job(Job::ZkLatencyAsync, 1),
    ),
    entry(
        "etcd-put-1",
        "one client at the leader, 256 B",
        SOURCE_ETCD_DOCS,
        "583/s, 1.6 ms",
        ETCD_ONE_CLIENT.reads(0.0).dist(Distribution::Sequential).at_leader().build(),
    ),
    entry(
        "etcd-put-1k-leader",
        "1,000 clients on 100 connections at the leader, 256 B",
        SOURCE_ETCD_DOCS,
        "44,341/s, 22 ms",
        ETCD_MANY_CLIENTS.reads(0.0).dist(Distribution::Sequential).at_leader().build(),
    ),
    entry(
        "etcd-put-1k-all",
        "1,000 clients on 100 connections, 256 B",
        SOURCE_ETCD_DOCS,
        "50,104/s, 20 ms",
        ETCD_MANY_CLIENTS.reads(0.0).dist(Distribution::Sequential).build(),
    ),
    entry(
        "etcd-get-1-lin",
        "one client, linearizable",
        SOURCE_ETCD_DOCS,
        "1,353/s, 0.7 ms",
        ETCD_ONE_CLIENT.reads(100.0).read_mode(LINEARIZABLE).build(),
    ),
    entry(
        "etcd-get-1-ser",
        "one client, serializable",
        SOURCE_ETCD_DOCS,
        "2,909/s, 0.3 ms",
        ETCD_ONE_CLIENT.reads(100.0).read_mode(LOCAL).build(),
    ),
    entry(
        "etcd-get-1k-lin",
        "1,000 clients on 100 connections, linearizable",
        SOURCE_ETCD_DOCS,
        "141,578/s, 5.5 ms",
        ETCD_MANY_CLIENTS.reads(100.0).read_mode(LINEARIZABLE).build(),
    ),
    entry(
        "etcd-get-1k-ser",
        "1,000 clients on 100 connections, serializable",
        SOURCE_ETCD_DOCS,
        "185,758/s, 2.2 ms",
        ETCD_MANY_CLIENTS.reads(100.0).read_mode(LOCAL).build(),
    ),
    entry(
        "etcd-guarded",
        "updates as Kubernetes writes them, 100 B: one transaction that puts if the revision is unchanged, and otherwise gets (etcd, native)",
        SOURCE_K8S,
        UNPUBLISHED,
        load(32, 32, 10_000, 100)
            .reads(0.0)
            .dist(Distribution::Sequential)
            .writes(WriteKind::CompareAndSwap)
            .unscaled()
            .build(),
    ),
    entry(
        "etcd-txn-mixed",
        "transactions that read 100 records or write one, 50 % reads by default (--reads); keys and values of 256 B",
        "etcd-io/etcd, tools/benchmark and tools/rw-heatmaps",
        UNPUBLISHED,
        WorkloadKind::Job(Job::TxnMixed, 100),
    ),
    entry(
        "etcd-txn-put",
        "transactions that write one record; keys and values of 256 B (etcd, native)",
        SOURCE_ETCD_BENCH,
        UNPUBLISHED,
        WorkloadKind::Job(Job::TxnPut, 100),
    ),
    entry(
        "etcd-stm",
        "100 clients on 100 keys, 8 B: read a key, then write it if it has not changed, otherwise retry",
        SOURCE_ETCD_BENCH,
        UNPUBLISHED,
        load(100, 1, 100, 8).reads(0.0).writes(WriteKind::Rmw).build(),
    ),
    entry(
        "etcd-watch",
        "puts of 32 B at full speed, and ten --watchers that each receive all of them: see events_per_s (etcd, native)",
        SOURCE_ETCD_BENCH,
        UNPUBLISHED,
        load(100, 10, 10_000, 32).reads(0.0).watchers(10).build(),
    ),
    entry(
        "etcd-watch-latency",
        "100 watchers of one key, 100 puts/s of 32 B: the latency from each put to each notification",
        SOURCE_ETCD_BENCH,
        UNPUBLISHED,
        WorkloadKind::Job(Job::WatchLatency, 100),
    ),
    entry(
        "etcd-lease-keepalive",
        "one lease (zk: session) per client, kept alive in a loop, by --clients",
        SOURCE_ETCD_BENCH,
        UNPUBLISHED,
        WorkloadKind::Job(Job::KeepAlive, 100),
    ),
    entry(
        "dbt-write-sweep",
        "creates (zk) or puts of new keys, each key once, 1 KB, by --clients 1 to 1,000",
        SOURCE_DBTESTER,
        "2017Q2, read off a chart, at 10/100/1,000: etcd 1.8k/10.7k/36.1k, ZooKeeper 2.9k/17.8k/12.5k, \
         Consul 1.7k/7.7k/5.8k",
        load(1000, 1, 1_000_000, 1024).reads(0.0).writes(WriteKind::Insert).build(),
    ),
    entry(
        "dbt-write-best",
        "each key created once, 1 KB, with the best client count for etcd; pass --clients 700 for ZooKeeper, 500 for Consul",
        SOURCE_DBTESTER,
        "2018Q1: etcd 3.3.0 35,258/s, ZooKeeper 3.5.3-beta 16,842/s, Consul 1.0.2 5,588/s",
        load(1000, 1, 1_000_000, 1024).reads(0.0).writes(WriteKind::Insert).build(),
    ),
    entry(
        "dbt-write-qps",
        "100 clients, each key created once, 1 KB, at 1,000/s",
        SOURCE_DBTESTER,
        "2017Q2, mean: etcd 4.6 ms, ZooKeeper 2.8 ms, Consul 49.6 ms",
        load(100, 1, 1_000_000, 1024).reads(0.0).writes(WriteKind::Insert).rate(1000.0).build(),
    ),
    entry(
        "dbt-write-3m",
        "1,000 clients (ZooKeeper, Consul: --clients 500), each key created once, 1 KB; set --secs to reach three million keys",
        SOURCE_DBTESTER,
        "2017Q1: etcd 3.1 21,738/s, ZooKeeper 3.4.9 906/s, Consul 0.7.4 1,270/s",
        load(1000, 1, 3_000_000, 1024).reads(0.0).writes(WriteKind::Insert).build(),
    ),
    entry(
        "dbt-read-best",
        "1,000 clients (ZooKeeper 700, Consul 500: --clients) read one key, linearizable",
        SOURCE_DBTESTER,
        "2017Q2: etcd 117,348/s, ZooKeeper 89,830/s, Consul 70,124/s",
        load(1000, 1, 1, 1024).reads(100.0).read_mode(LINEARIZABLE).build(),
    ),
    entry(
        "dbt-write-1k",
        "1,000 clients, each key created once, 1 KB",
        SOURCE_DBTESTER,
        "etcd 3.1 27,390/s, ZooKeeper 3.4.9 16,854/s, Consul 0.7.4 8,588/s",
        load(1000, 1, 1_000_000, 1024).reads(0.0).writes(WriteKind::Insert).build(),
    ),
    entry(
        "dbt-write-1",
        "one client, each key created once, 1 KB",
        SOURCE_DBTESTER,
        "etcd 3.3.0 571/s, ZooKeeper 3.5.3-beta 517/s",
        load(1, 1, 100_000, 1024).reads(0.0).writes(WriteKind::Insert).build(),
    ),
    entry(
        "dbt-read-1k",
        "1,000 clients read one key, linearizable",
        SOURCE_DBTESTER,
        UNPUBLISHED,
        load(1000, 1, 1, 1024).reads(100.0).read_mode(LINEARIZABLE).build(),
    ),
    entry(
        "kb-read",
        "20 lists, 2 creates, 2 sets, 75 multis of ten gets (of 99); small nodes",
        SOURCE_KEEPER,
        UNPUBLISHED,
        WorkloadKind::Job(Job::KeeperRead, 30),
    ),
    entry(
        "kb-write70",
        "20 lists, 5 creates, 5 sets, 70 multis of two writes, creates and sets alike",
        SOURCE_KEEPER,
        UNPUBLISHED,
        WorkloadKind::Job(Job::KeeperWrite, 30),
    ),
    entry("ycsb-a", "50 % reads, zipfian, 1 KB", SOURCE_YCSB, UNPUBLISHED, YCSB_LOAD.reads(50.0).build()),
    entry("ycsb-b", "95 % reads, zipfian, 1 KB", SOURCE_YCSB, UNPUBLISHED, YCSB_LOAD.reads(95.0).build()),
    entry("ycsb-c", "100 % reads, zipfian, 1 KB", SOURCE_YCSB, UNPUBLISHED, YCSB_LOAD.reads(100.0).build()),
    entry(
        "ycsb-d",
        "95 % reads of the latest, 5 % inserts, 1 KB",
        SOURCE_YCSB,
        UNPUBLISHED,
        YCSB_LOAD.reads(95.0).dist(Distribution::Latest).writes(WriteKind::Insert).build(),
    ),
    entry(
        "ycsb-e",
        "95 % scans of 1 to 100 keys, 5 % inserts; zipfian, 1 KB (zk: children and gets; Consul: recurse over 100)",
        SOURCE_YCSB,
        UNPUBLISHED,
        YCSB_LOAD.reads(95.0).writes(WriteKind::ScanInsert).build(),
    ),
    entry(
        "ycsb-f",
        "50 % reads, 50 % read-modify-writes; zipfian, 1 KB",
        SOURCE_YCSB,
        UNPUBLISHED,
        YCSB_LOAD.reads(50.0).writes(WriteKind::Rmw).build(),
    ),
    entry(
        "consul-bench",
        "64 connections, one key, 36 B; puts, or gets with --reads 100",
        "hashicorp/consul, bench/results-0.7.1.md (3 x 8 cores)",
        "put 3,780/s, p99 48.9 ms; get 7,525/s, p99 22.8 ms",
        load(64, 1, 1, 36).build(),
    ),
    entry(
        "consul-catalog",
        "--clients instances that register and deregister, each in turn (consul)",
        "hashicorp/consul, docs, architecture/scale",
        UNPUBLISHED,
        WorkloadKind::Job(Job::Catalog, 100),
    ),
    entry(
        "consul-register",
        "like consul-catalog, with a health check for each instance (consul)",
        SOURCE_QUORATE,
        UNPUBLISHED,
        WorkloadKind::Job(Job::CatalogWithChecks, 100),
    ),
    entry(
        "consul-ttl",
        "--clients checks with a TTL of 30 s on 100 connections, each renewed every 10 s on schedule (consul)",
        SOURCE_QUORATE,
        UNPUBLISHED,
        WorkloadKind::Job(Job::CheckRenewal, 10_000),
    ),
    entry(
        "consul-fanout",
        "--clients blocking queries for one service's health, spread over the servers; one of ten instances fails or recovers each second (consul)",
        SOURCE_QUORATE,
        UNPUBLISHED,
        WorkloadKind::Job(Job::CheckFailure, 10_000),
    ),
    entry(
        "consul-scale-10k",
        "--clients nodes with 17 instances each, and as many blocking queries for one more service, in which one instance deregisters or registers each second; published with 10,000 (consul)",
        "hashicorp/consul-global-scale-benchmark (5 servers, 10,000 virtual machines)",
        "under 1 s until all know",
        WorkloadKind::Job(Job::Deregistration, 1000),
    ),
    entry(
        "consul-services",
        "--clients services with three checks each: the time to register all of them, and their memory (consul)",
        SOURCE_QUORATE,
        UNPUBLISHED,
        WorkloadKind::Job(Job::BulkRegistration, 5000),
    ),
    entry(
        "consul-failover",
        "run during a failover with --spread followers: counts the --clients renewed sessions and checks that expire anyway (consul)",
        SOURCE_QUORATE,
        UNPUBLISHED,
        WorkloadKind::Job(Job::ConsulFailover, 100),
    ),
    entry(
        "consul-watch",
        "--clients blocking queries (watches) of one key, 100 puts/s: the latency from the oldest unreported put to the notification",
        "hashicorp/consul, docs",
        UNPUBLISHED,
        WorkloadKind::Job(Job::WatchLatency, 100),
    ),
    entry(
        "k8s-mix",
        "2 kB objects; half of the clients write conditionally on the last seen revision (90 updates, 5 deletes, 5 creates), half list, watch and get (etcd, native)",
        SOURCE_K8S,
        UNPUBLISHED,
        WorkloadKind::Job(Job::Kube, 100),
    ),
    entry(
        "k8s-churn",
        "60 creates and 40 deletes of 2 kB objects, conditional on the last seen revision (etcd, native)",
        SOURCE_K8S,
        UNPUBLISHED,
        WorkloadKind::Job(Job::KubeChurn, 100),
    ),
    entry(
        "k8s-events",
        "creates of 1 kB, with up to 1,000 keys on each lease (etcd)",
        SOURCE_K8S,
        UNPUBLISHED,
        WorkloadKind::Job(Job::KubeEvents, 100),
    ),
    entry(
        "k8s-leases",
        "a million nodes renew their Lease objects: keys of 60 B, values of 350 B, put if the revision is unchanged; one client watches all keys (etcd, native)",
        SOURCE_K8S,
        UNPUBLISHED,
        load(32, 32, 1_000_000, 350)
            .reads(0.0)
            .dist(Distribution::Sequential)
            .writes(WriteKind::CompareAndSwap)
            .key_size(60)
            .watchers(1)
            .build(),
    ),
    entry(
        "k8s-list-storm",
        "1,000 objects (full: 100,000) of 2 kB, all listed once a second, alternately streamed and paginated; one more client requests the list and never reads it (etcd)",
        SOURCE_K8S,
        UNPUBLISHED,
        WorkloadKind::Job(Job::KubeLists, 32),
    ),
    entry(
        "lock-chain",
        "--clients contenders on one lock, released at once; each watches its predecessor (loadgen assigns the sequence numbers)",
        SOURCE_QUORATE,
        UNPUBLISHED,
        WorkloadKind::Job(Job::LockChain, 100),
    ),
    entry(
        "lock-herd",
        "--clients contenders on one lock, all watching one key; the holder releases it when all others are waiting",
        SOURCE_QUORATE,
        UNPUBLISHED,
        WorkloadKind::Job(Job::LockHerd, 100),
    ),
    entry(
        "elect",
        "--clients candidates; the holder resigns, or crashes and its 5 s session expires (Consul: resigns only)",
        SOURCE_QUORATE,
        UNPUBLISHED,
        WorkloadKind::Job(Job::Election, 10),
    ),
    entry(
        "fanout",
        "one key, --clients watchers spread over the servers, a write of 256 B each second; etcd: several on each of --connections",
        SOURCE_QUORATE,
        UNPUBLISHED,
        WorkloadKind::Job(Job::Fanout, 1000),
    ),
    entry(
        "discover",
        "--clients instances, ten per service, with heartbeats every 3 s and a TTL of 10 s; 10 changes/s: the time until each service's subscriber is notified",
        SOURCE_QUORATE,
        UNPUBLISHED,
        WorkloadKind::Job(Job::ServiceDiscovery, 1000),
    ),
    entry(
        "session-churn",
        "connect, one ephemeral, close, by --clients at a time (zk)",
        SOURCE_QUORATE,
        UNPUBLISHED,
        WorkloadKind::Job(Job::SessionChurn, 100),
    ),
    entry(
        "expire-mass",
        "--clients sessions x 10 ephemerals, half of them disconnected at once; another client writes 1,000/s (zk)",
        SOURCE_QUORATE,
        UNPUBLISHED,
        WorkloadKind::Job(Job::SessionExpiry, 10_000),
    ),
    entry(
        "lease-renew",
        "--clients leases on 100 connections, each renewed every 3 s on schedule (etcd)",
        SOURCE_QUORATE,
        UNPUBLISHED,
        WorkloadKind::Job(Job::LeaseRenewal, 10_000),
    ),
    entry(
        "lease-expiry",
        "--clients leases with 10 keys each expire at once; another client writes 1,000/s (etcd)",
        SOURCE_QUORATE,
        UNPUBLISHED,
        WorkloadKind::Job(Job::LeaseExpiry, 10_000),
    ),
    entry(
        "lease-expiry-large",
        "like lease-expiry, with 1,000 keys on each lease, as for Kubernetes events (etcd)",
        SOURCE_K8S,
        UNPUBLISHED,
        WorkloadKind::Job(Job::LeaseExpiryLarge, 10),
    ),
    entry(
        "etcd-failover",
        "run during a failover: counts missed and duplicate watch events, and which of --clients leases expire early (etcd)",
        SOURCE_QUORATE,
        UNPUBLISHED,
        WorkloadKind::Job(Job::EtcdFailover, 100),
    ),
    entry(
        "reconnect-storm",
        "--clients sessions or leases over all servers, a follower is killed (--cluster): the time until 99 % have reconnected",
        SOURCE_QUORATE,
        UNPUBLISHED,
        WorkloadKind::Job(Job::ReconnectStorm, 3000),
    ),
    entry(
        "failover-kill",
        "nine writers; with --fault kill --fault-at S the leader is killed",
        SOURCE_QUORATE,
        "ZooKeeper elects in under 200 ms (its paper of 2010)",
        FAILOVER_LOAD.build(),
    ),
    entry(
        "failover-pause",
        "like failover-kill, with --fault pause: the leader is stopped",
        SOURCE_QUORATE,
        UNPUBLISHED,
        FAILOVER_LOAD.build(),
    ),
    entry(
        "rolling",
        "nine writers; all servers are stopped and started in turn (--cluster, --restart-cmd)",
        SOURCE_QUORATE,
        UNPUBLISHED,
        FAILOVER_LOAD.fault_kind(FaultKind::RollingRestart).build(),
    ),
    entry(
        "restart-log",
        "a log of --secs of writes, all servers killed, then --restart-cmd: the time until the first read and write",
        SOURCE_QUORATE,
        UNPUBLISHED,
        WorkloadKind::Job(Job::Restart, 32),
    ),
    entry(
        "restart-snap",
        "like restart-log, but --snapshot-cmd makes every server take a snapshot before they are killed (ZooKeeper, etcd: by count alone)",
        SOURCE_QUORATE,
        UNPUBLISHED,
        WorkloadKind::Job(Job::Restart, 32),
    ),
    entry(
        "catchup-log",
        "1,000 writes/s at the leader; a follower is down for --pause-secs: the time until it has caught up (--cluster, --restart-cmd)",
        SOURCE_QUORATE,
        "etcd docs: 100 MB in 15 s at 10 MB/s",
        load(9, 16, 1000, 1024)
            .reads(0.0)
            .rate(1000.0)
            .unscaled()
            .at_leader()
            .fault_kind(FaultKind::FollowerOutage)
            .build(),
    ),
    entry(
        "catchup-snap",
        "like catchup-log, with a --restart-cmd that wipes the follower's data first and has it join again",
        SOURCE_QUORATE,
        UNPUBLISHED,
        load(9, 16, 1000, 1024)
            .reads(0.0)
            .rate(1000.0)
            .unscaled()
            .at_leader()
            .fault_kind(FaultKind::FollowerOutage)
            .build(),
    ),
    entry(
        "compact-load",
        "1,000 operations/s, half of them writes, while --fault-cmd compacts at --fault-at: p99.9 before and after (ZooKeeper has no compaction request)",
        SOURCE_QUORATE,
        UNPUBLISHED,
        load(9, 16, 10_000, 1024).reads(50.0).rate(1000.0).unscaled().build(),
    ),
];
