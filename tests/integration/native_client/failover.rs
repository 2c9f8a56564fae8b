//! The client leaves a server that has vanished or has lost its peers, and its watches resume
//! without a gap.

use std::time::{Duration, Instant};

use futures_lite::future::block_on;
use quorate_client::{AsyncClient, Client, Config, Error, HistoryQuery, Pipe, Session, Status};
use testkit::freezing_proxy::FreezingProxy;
use testkit::lan::Lan;
use testkit::node::leader_of;
use testkit::{
    Cluster, Node, Server, Signal, TIMEOUT, put_op, signal, temp_dir, wait_for, wait_for_ok,
};

use super::{SingleNode, config_of, watch_of};

/// The time within which the client must serve again, on an idle machine.
const FAILOVER_TIME_MAX: Duration = Duration::from_secs(2);

/// Lets `fail` disable the node `victim` while four clients use it: a reader and a watcher, each
/// blocking and async. Returns the time until all of them are served again. Checks that the
/// watchers miss no write.
fn measure_failover(nodes: &[Node], victim: u64, fail: impl FnOnce()) -> Duration {
    let mut nodes = nodes.to_vec();
    nodes.sort_by_key(|node| node.id != victim);
    let config = config_of(nodes.iter().map(|node| node.address("native")));
    let others = config_of(nodes[1..].iter().map(|node| node.address("native")));

    let mut writer = Client::connect(others.exactly_once(Session::default())).unwrap();
    let mut put = || wait_for_ok("a write", || writer.put(b"k", b"v"));
    let first_revision = put();
    let query = HistoryQuery { revision: first_revision, ..watch_of(b"k") };

    let [mut reader, mut watcher] = [(); 2].map(|()| Client::connect(config.clone()).unwrap());
    let [async_reader, async_watcher] =
        [(); 2].map(|()| block_on(AsyncClient::connect(config.clone())).unwrap());
    let watch = watcher.watch(query.clone()).unwrap();
    let mut async_watch = block_on(async_watcher.watch(query)).unwrap();
    assert_eq!(watcher.next_changes(watch, TIMEOUT).unwrap().unwrap().revision, first_revision);
    assert_eq!(block_on(async_watch.changes()).unwrap().revision, first_revision);

    fail();
    let failed_at = Instant::now();
    let expected_revisions = first_revision + 1..=first_revision + 3;
    std::thread::scope(|threads| {
        threads.spawn(|| expected_revisions.clone().for_each(|_| _ = put()));
        threads.spawn(|| wait_for_ok("a read", || reader.get(b"k")));
        threads.spawn(|| wait_for_ok("an async read", || block_on(async_reader.get(b"k"))));
        threads.spawn(|| {
            for revision in expected_revisions.clone() {
                assert_eq!(
                    watcher
                        .next_changes(watch, TIMEOUT)
                        .unwrap()
                        .expect("the watch is silent")
                        .revision,
                    revision
                );
            }
        });
        for revision in expected_revisions.clone() {
            assert_eq!(block_on(async_watch.changes()).unwrap().revision, revision);
        }
    });
    failed_at.elapsed()
}

fn failover_from_paused_node(cluster: &Cluster, victim: u64) -> Duration {
    let pid = cluster.node(victim).pid;
    let time = measure_failover(&cluster.nodes(), victim, || signal(pid, Signal::STOP));
    signal(pid, Signal::CONT);
    cluster.await_ready(&[1, 2, 3]);
    time
}

#[test]
fn reads_and_watches_leave_a_paused_server() {
    let cluster = Cluster::start();
    failover_from_paused_node(&cluster, cluster.follower());
    failover_from_paused_node(&cluster, cluster.leader());
}

#[test]
fn reads_and_watches_leave_a_server_without_peers() {
    let dir = temp_dir();
    let mut servers = Server::cluster(&dir, 3);
    let proxies: Vec<_> =
        servers.iter().map(|server| FreezingProxy::start(server.address("peer"))).collect();
    Server::set_members(&mut servers, |server| proxies[server.id as usize - 1].address);
    servers.iter_mut().for_each(Server::spawn);
    servers.iter_mut().for_each(Server::await_ready);
    let nodes: Vec<Node> = servers.iter().map(Server::node).collect();
    let leader = wait_for("a leader", || leader_of(nodes.clone()));
    let follower = nodes.iter().find(|node| node.id != leader.id).unwrap();

    measure_failover(&nodes, follower.id, || proxies[follower.id as usize - 1].freeze());

    // A client without an alternative keeps its connection, and still gets local reads.
    let mut client = Client::connect(config_of([follower.address("native")])).unwrap();
    client.local_reads(true);
    let started_at = Instant::now();
    while started_at.elapsed() < Duration::from_secs(2) {
        client.get(b"k").unwrap();
        std::thread::sleep(Duration::from_millis(20));
    }
    assert_eq!(client.pipe().reconnects(), 0);
}

#[test]
#[ignore = "needs root and iproute2"]
fn failover_takes_at_most_two_seconds() {
    let check = |fault: &str, measure: &dyn Fn() -> Duration| {
        let mut times = [(); 3].map(|()| measure());
        times.sort();
        println!("{fault}: {times:.2?}");
        // The median tolerates one stall of the test machine.
        assert!(times[1] <= FAILOVER_TIME_MAX, "{fault}: {times:?}");
    };

    let cluster = Cluster::start();
    check("a paused follower", &|| failover_from_paused_node(&cluster, cluster.follower()));
    check("a paused leader", &|| failover_from_paused_node(&cluster, cluster.leader()));
    drop(cluster);

    let lan = Lan::start();
    let measure = |victim: u64, fail: &dyn Fn(u64)| {
        let time = measure_failover(&lan.nodes(), victim, || fail(victim));
        lan.heal();
        for node in lan.nodes() {
            wait_for_ok("a healed node", || node.client().put(b"healed", b""));
        }
        time
    };
    let unplug = |victim| lan.unplug(victim);
    let isolate =
        |victim| (1..=3).filter(|id| *id != victim).for_each(|other| lan.partition(victim, other));
    check("an unplugged follower", &|| measure(lan.leader() % 3 + 1, &unplug));
    check("an unplugged leader", &|| measure(lan.leader(), &unplug));
    check("a follower without peers", &|| measure(lan.leader() % 3 + 1, &isolate));
    check("a leader without peers", &|| measure(lan.leader(), &isolate));
}

#[test]
fn a_silent_server_delays_neither_a_new_client_nor_a_full_pipeline() {
    let node = SingleNode::start();
    let proxy = FreezingProxy::start(node.address());
    let config =
        Config { connect_timeout: TIMEOUT * 10, ..config_of([proxy.address, node.address()]) };
    let mut pipe = Pipe::connect(config.clone().exactly_once(Session::default())).unwrap();
    proxy.freeze();

    // These writes exceed the buffers of the sockets.
    let requests: Vec<_> =
        (0..24).map(|_| pipe.start_write(&[put_op("k", vec![0; 900_000])]).unwrap()).collect();
    requests.into_iter().for_each(|request| drop(pipe.finish(request).unwrap()));

    assert_eq!(Client::connect(config).unwrap().get(b"k").unwrap().unwrap().version, 24);
}

#[test]
fn a_quiet_watch_resumes_after_a_compaction() {
    let node = SingleNode::start();
    let proxy = FreezingProxy::start(node.address());
    let mut writer = node.client();
    let mut watcher = Client::connect(config_of([proxy.address, node.address()])).unwrap();
    let watch = watcher.watch(watch_of(b"quiet")).unwrap();
    writer.put(b"quiet", b"old").unwrap();
    watcher.next_changes(watch, TIMEOUT).unwrap().unwrap();

    writer.put(b"other", b"").unwrap();
    let revision = writer.put(b"other", b"").unwrap();
    writer.compact(revision).unwrap();
    // In each round, the client sends a ping and then receives the watch's progress before the
    // result of the read.
    for _ in 0..3 {
        assert_eq!(watcher.next_changes(watch, Duration::from_millis(600)), Ok(None));
        watcher.totals().unwrap();
    }

    proxy.freeze();
    let revision = writer.put(b"quiet", b"new").unwrap();
    assert_eq!(watcher.next_changes(watch, TIMEOUT).unwrap().unwrap().revision, revision);
}

#[test]
fn a_watch_reports_changes_that_it_has_lost_to_a_compaction() {
    let node = SingleNode::start();
    let [first_proxy, second_proxy] = [(); 2].map(|()| FreezingProxy::start(node.address()));
    second_proxy.freeze();
    let mut writer = node.client();
    let mut watcher =
        Client::connect(config_of([first_proxy.address, second_proxy.address])).unwrap();
    let watch = watcher.watch(watch_of(b"k")).unwrap();

    first_proxy.freeze();
    writer.put(b"k", b"missed").unwrap();
    let revision = writer.put(b"other", b"").unwrap();
    writer.compact(revision).unwrap();
    second_proxy.thaw();

    assert_eq!(watcher.next_changes(watch, TIMEOUT), Err(Error::Rejected(Status::Compacted)));
}
