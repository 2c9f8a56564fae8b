//! `quorate-search attacks` is a soak test of real processes. It runs the permission search,
//! replays the corpus of the cost search and restarts members, all at the same time. Meanwhile,
//! well-behaved clients must get correct responses in time.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use testkit::connection::{Protocol, Target};
use testkit::counters::Clients;

use crate::cluster::Port;
use crate::cluster::processes::ProcessCluster;
use crate::cost::corpus;
use crate::permissions::fixture;
use crate::permissions::roles::Role;
use crate::permissions::{Coverage, MEMBERS, Scanner, Search, should_stop, with_coverage};

/// The time after a member is killed during which errors and latencies are ignored.
const OUTAGE_DURATION: Duration = Duration::from_secs(5);

#[derive(clap::Args)]
pub struct Args {
    /// The `quorate` binary.
    #[arg(long)]
    server: PathBuf,
    /// How long the test lasts.
    #[arg(long, default_value_t = 3600)]
    seconds: u64,
    /// The seed of the generated clients.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// The seconds between two restarts of a member.
    #[arg(long, default_value_t = 45)]
    restart_every: u64,
    /// The limit for the p99 latency of the well-behaved clients, in milliseconds.
    #[arg(long, default_value_t = 100)]
    p99_ms: u64,
}

pub fn run(args: Args) -> Result<()> {
    with_coverage(|coverage| {
        let mut cluster = ProcessCluster::new(&args.server, &fixture::settings())?;
        attack(&mut cluster, &args, coverage).map_err(|error| cluster.keep_files(error))
    })
}

fn attack(cluster: &mut ProcessCluster, args: &Args, coverage: &mut Coverage) -> Result<()> {
    let ports = [
        (Protocol::Etcd, Port::Etcd),
        (Protocol::Consul, Port::ConsulTls),
        (Protocol::Zk, Port::ZkTls),
    ];
    let account = Role::Workload.account();
    let targets = ports.map(|(protocol, port)| Target {
        protocol,
        addresses: MEMBERS.map(|node| cluster.address(node, port)).into(),
        tls: Some(cluster.anonymous_tls.clone()),
        login: Some((account.name.clone(), account.secret.clone())),
    });
    let corpus = corpus::streams(&Role::Tenant.account().secret);
    ensure!(!corpus.is_empty(), "the corpus of the cost search is empty");
    let scanner = Scanner::new(Role::Tenant);
    let mut search = Search::new(cluster, coverage, args.seed, &[])?;
    let clients = Clients::start(targets.into());
    let started_at = Instant::now();
    let mut restarted_at = Instant::now();
    let mut rounds = 0;
    let mut replayed_bytes = 0;
    while !should_stop(started_at, args.seconds, search.coverage) {
        if restarted_at.elapsed().as_secs() >= args.restart_every {
            clients.expect_outage(OUTAGE_DURATION);
            search.restart()?;
            restarted_at = Instant::now();
        }
        // Each round picks one recorded connection from the corpus, and sends its bytes to every
        // member.
        let (port_name, bytes) = &corpus[rounds % corpus.len()];
        let port = Port::ALL.into_iter().find(|port| port.config_key() == *port_name);
        let port =
            port.with_context(|| format!("the corpus names the unknown port {port_name}"))?;
        let conns = MEMBERS.map(|node| search.owner.cluster.connect(node, port));
        conns.iter().for_each(|conn| search.owner.cluster.send(*conn, bytes));
        search.run_round()?;
        for conn in conns {
            let mut input = search.owner.cluster.receive(conn).unwrap_or_default();
            scanner.scan(&mut input).with_context(|| {
                format!("a replay at the {port_name} port has received a secret")
            })?;
            search.owner.cluster.close(conn);
        }
        clients.check()?;
        rounds += 1;
        replayed_bytes += bytes.len();
    }
    let reports = clients.stop()?;
    reports.iter().for_each(|report| println!("well-behaved {report}"));
    println!(
        "cost corpus of {} connections: {rounds} replays of {replayed_bytes} bytes at each member",
        corpus.len()
    );
    println!("all members have the digest {:032x}", search.finish()?);
    reports.iter().try_for_each(|report| report.check(Duration::from_millis(args.p99_ms)))
}
