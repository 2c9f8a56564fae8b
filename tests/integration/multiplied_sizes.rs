//! Requests that multiply two legal sizes must neither exhaust the memory of a node nor stall other
//! clients. Each case runs against three new processes, and prints one line of CSV.
//!
//! `QUORATE_CASE` selects the cases whose names contain it.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use quorate_base::Rng;
use quorate_calls::responses::percent_encode;
use quorate_codecs::client::{GrpcClient, GrpcEvent};
use quorate_codecs::etcd::{LeaseGrantRequest, PutRequest, WatchRequest, rpc};
use quorate_codecs::protobuf::{Message, put_field};
use quorate_zookeeper::realm::acl::OPEN;
use quorate_zookeeper::realm::ops::op;
use serde_json::{Value, json};
use testkit::etcd::{self, EtcdClient};
use testkit::zk::{self, ZkClient};
use testkit::{Cluster, Node, Signal, http, poll_until, quorate, signal};

const WAIT_MAX: Duration = Duration::from_millis(250);
/// The time limit of a response, and of a restart.
const TIMEOUT: Duration = Duration::from_secs(40);
/// The interval of the watchdog, and the pause between two writes of the other client.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

const PARENTS: usize = 330;
const EPHEMERAL: i32 = 1;

/// Sends the expensive requests, and waits for their result.
type Attack = Box<dyn FnOnce() -> Result<()>>;

struct Case {
    name: &'static str,
    budget_mib: u64,
    /// Builds the state through the leader.
    prepare: fn(Node) -> Result<Attack>,
}

const CASES: [Case; 8] = [
    Case { name: "zk-close-session", budget_mib: 128, prepare: close_session },
    Case { name: "zk-pipelined-creates", budget_mib: 128, prepare: pipelined_creates },
    Case { name: "consul-destroy-session", budget_mib: 128, prepare: destroy_session },
    Case { name: "consul-aliases", budget_mib: 128, prepare: aliases },
    Case { name: "etcd-progress", budget_mib: 128, prepare: progress_requests },
    Case { name: "consul-filter", budget_mib: 128, prepare: filter },
    Case { name: "dns-instances", budget_mib: 128, prepare: dns_query },
    Case { name: "etcd-leased-keys", budget_mib: 256, prepare: leased_keys },
];

#[test]
#[ignore = "manual: needs an optimised server; run scripts/test-system sizes"]
fn multiplied_sizes_neither_exhaust_memory_nor_stall_writes() {
    let selection = std::env::var("QUORATE_CASE").unwrap_or_default();
    println!("case,budget_mib,peak_mib,restart_peak_mib,seconds,wait_ms,failed_writes,result");

    let cases = CASES.iter().filter(|case| case.name.contains(&selection));
    let failed_cases: Vec<_> = cases.filter(|case| !passes(case)).map(|case| case.name).collect();
    assert!(failed_cases.is_empty(), "these cases have failed: {failed_cases:?}");
}

fn passes(case: &Case) -> bool {
    let memory = format!("{}M", case.budget_mib);
    let cluster = Cluster::start_with(quorate(&[]), &["--memory", &memory, "--disk", "9G"]);
    let leader = cluster.node(cluster.leader());

    let mut duration = Duration::ZERO;
    let mut writes = Writes::default();
    let (result, peak_mib) = with_watchdog(&cluster, case.budget_mib, || {
        let attack = (case.prepare)(leader.clone()).context("cannot build the state")?;
        let start = Instant::now();
        let result;
        (result, writes) = with_writer(&leader, attack);
        duration = start.elapsed();
        result?;
        await_write_on_all(&cluster)
    });

    cluster.kill(&[1, 2, 3]);
    let (restart_result, restart_peak_mib) = with_watchdog(&cluster, case.budget_mib, || {
        (1..=3).for_each(|id| cluster.restart(id));
        await_write_on_all(&cluster).context("after the restart")
    });

    let result = result.and(restart_result);
    println!(
        "{},{},{peak_mib},{restart_peak_mib},{:.2},{},{},{:?}",
        case.name,
        case.budget_mib,
        duration.as_secs_f64(),
        writes.longest_wait.as_millis(),
        writes.failures,
        result.as_ref().map_or_else(|error| format!("{error:#}"), |()| "ok".into()),
    );

    let fits = peak_mib.max(restart_peak_mib) <= case.budget_mib / 4 * 5;
    result.is_ok() && fits && writes.longest_wait <= WAIT_MAX && writes.failures == 0
}

/// Calls `poll` on another thread until `work` returns, and once more afterwards.
fn while_polling<T>(mut poll: impl FnMut() + Send, work: impl FnOnce() -> T) -> T {
    struct StopOnDrop<'a>(&'a AtomicBool);

    impl Drop for StopOnDrop<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::SeqCst);
        }
    }

    let is_stopping = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_stopping.load(Ordering::SeqCst) {
                poll();
                std::thread::sleep(POLL_INTERVAL);
            }
            poll();
        });
        let _stop = StopOnDrop(&is_stopping);
        work()
    })
}

/// Runs `work`, and kills each node that exceeds twice its budget, as a container would. Also
/// returns the highest resident memory of any node, in MiB.
fn with_watchdog<T>(cluster: &Cluster, budget_mib: u64, work: impl FnOnce() -> T) -> (T, u64) {
    let peak_mib = AtomicU64::new(0);
    let directory = cluster.dir.path();
    let watch = || {
        let nodes = testkit::cluster::read_nodes(directory).unwrap_or_default();
        for node in nodes.iter().filter(|node| node.is_running()) {
            let mib = peak_resident_mib(node).unwrap_or(0);
            peak_mib.fetch_max(mib, Ordering::SeqCst);
            if mib > 2 * budget_mib {
                signal(node.pid, Signal::KILL);
            }
        }
    };
    (while_polling(watch, work), peak_mib.into_inner())
}

/// Returns `None` if the node has just exited.
fn peak_resident_mib(node: &Node) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{}/status", node.pid)).ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"))?;
    Some(line.trim().strip_suffix(" kB")?.parse::<u64>().ok()? >> 10)
}

#[derive(Default)]
struct Writes {
    longest_wait: Duration,
    failures: u64,
}

/// Runs the attack while another client writes new keys at the same node.
fn with_writer(node: &Node, attack: Attack) -> (Result<()>, Writes) {
    let mut writes = Writes::default();
    let mut client = EtcdClient::connect(node.address("etcd"), None);
    let mut count = 0;
    let write = || {
        count += 1;
        let key = format!("other/{count}");
        let start = Instant::now();
        let is_written =
            client.as_mut().is_ok_and(|client| client.put(key.as_bytes(), b"").is_ok());
        writes.longest_wait = writes.longest_wait.max(start.elapsed());
        writes.failures += u64::from(!is_written);
    };
    (while_polling(write, attack), writes)
}

/// Waits until each node has acknowledged a write, and has therefore applied all earlier ones.
fn await_write_on_all(cluster: &Cluster) -> Result<()> {
    for id in 1..=3 {
        let write = || {
            let node = cluster.node(id);
            if !node.is_running() {
                return Some(false);
            }
            let mut client = EtcdClient::connect(node.address("etcd"), None).ok()?;
            client.put(b"last", b"").ok().map(|()| true)
        };
        let is_written = poll_until(TIMEOUT, write).context("a node accepts no writes")?;
        ensure!(is_written, "a node was killed");
    }
    Ok(())
}

// ZooKeeper.

fn expect_zk_success(response: Option<(i32, Vec<u8>)>) -> Result<()> {
    let (code, _) = response.context("the connection has ended")?;
    ensure!(code == 0, "error {code}");
    Ok(())
}

fn create_parents(node: &Node) -> Result<ZkClient> {
    let mut client = ZkClient::connect(node.address("zk")).context("no session")?;
    let data = "x".repeat(1_000_000);
    for index in 0..PARENTS {
        let record = zk::create_record(&format!("/p{index}"), &data, OPEN);
        expect_zk_success(client.call(op::CREATE, &record))?;
    }
    Ok(client)
}

fn child_record(index: usize, flags: i32) -> Vec<u8> {
    zk::record(&format!("/p{index}/c"), &[&zk::string(""), OPEN, &flags.to_be_bytes()].concat())
}

fn close_session(node: Node) -> Result<Attack> {
    let mut client = create_parents(&node)?;
    for index in 0..PARENTS {
        expect_zk_success(client.call(op::CREATE, &child_record(index, EPHEMERAL)))?;
    }
    Ok(Box::new(move || expect_zk_success(client.call(op::CLOSE_SESSION, &[]))))
}

fn pipelined_creates(node: Node) -> Result<Attack> {
    let mut client = create_parents(&node)?;
    Ok(Box::new(move || {
        for index in 0..PARENTS {
            client.send(op::CREATE, &child_record(index, 0)).context("the connection has ended")?;
        }
        (0..PARENTS).try_for_each(|_| expect_zk_success(client.receive()))
    }))
}

// Consul.

fn consul_request(node: &Node, call: &str, body: &str) -> Result<http::Response> {
    let socket = testkit::connect(node.address("consul"), None, TIMEOUT)?;
    http::request_on(socket, call, "Host: localhost\r\n", body.as_bytes()).context("no response")
}

fn consul(node: &Node, call: &str, body: &str) -> Result<http::Response> {
    let response = consul_request(node, call, body)?;
    ensure!(response.status == 200, "status {}: {:.100}", response.status, response.text());
    Ok(response)
}

/// Registers a service or checks on the catalog's node `target`.
fn register(node: &Node, field: &str, value: Value) -> Result<()> {
    let body = json!({ "Node": "target", "Address": "192.0.2.1", field: value });
    consul(node, "PUT /v1/catalog/register", &body.to_string()).map(drop)
}

fn destroy_session(node: Node) -> Result<Attack> {
    let create = || consul(&node, "PUT /v1/session/create", r#"{"NodeChecks":[]}"#).ok();
    let session = poll_until(TIMEOUT, create).context("no session")?.json();
    let id = session["ID"].as_str().context("no id")?.to_owned();

    let value = "x".repeat(500_000);
    for index in 0..660 {
        let response = consul(&node, &format!("PUT /v1/kv/k{index}?acquire={id}"), &value)?;
        ensure!(response.json() == true, "a lock is not free");
    }
    Ok(Box::new(move || consul(&node, &format!("PUT /v1/session/destroy/{id}"), "").map(drop)))
}

fn aliases(node: Node) -> Result<Attack> {
    const SERVICES: usize = 72;
    const ALIASES_PER_SERVICE: usize = 256;

    let output = "x".repeat(500_000);
    register(&node, "Check", json!({ "Name": "large", "Status": "critical", "Output": output }))?;
    Ok(Box::new(move || {
        let checks = vec![json!({ "Name": "alias", "AliasNode": "target" }); ALIASES_PER_SERVICE];
        for index in 0..SERVICES {
            let service = json!({ "Name": format!("s{index}"), "Checks": checks });
            consul(&node, "PUT /v1/agent/service/register", &service.to_string())?;
        }

        for index in 0..SERVICES {
            let is_evaluated = || {
                let Ok(response) = consul(&node, &format!("GET /v1/health/checks/s{index}"), "")
                else {
                    return Some(false);
                };
                (response.text().matches("failing").count() == ALIASES_PER_SERVICE).then_some(true)
            };
            ensure!(poll_until(TIMEOUT, is_evaluated) == Some(true), "an alias has no result");
        }
        Ok(())
    }))
}

fn filter(node: Node) -> Result<Attack> {
    let mut rng = Rng::new(1);
    for index in 0..64 {
        let output: String = (0..16_000).map(|_| *rng.pick(&['a', 'b'])).collect();
        register(&node, "Check", json!({ "Name": format!("c{index}"), "Output": output }))?;
    }

    // Each pattern has too many states for a deterministic automaton, and matches nothing.
    let term = |index| format!("Output matches `[ab]*a[ab]{{100}}c{index}`");
    let filter = percent_encode(Vec::from_iter((0..16).map(term)).join(" or ").as_bytes());
    // The node may reject a filter that is this expensive, but it must respond.
    let call = format!("GET /v1/health/state/any?filter={filter}");
    Ok(Box::new(move || consul_request(&node, &call, "").map(drop)))
}

fn dns_query(node: Node) -> Result<Attack> {
    for index in 0..2048 {
        register(&node, "Service", json!({ "Service": "web", "ID": format!("web{index}") }))?;
    }
    for batch in 0..100 {
        let check = |index| json!({ "Name": format!("c{batch}-{index}"), "Status": "passing" });
        register(&node, "Checks", (0..200).map(check).collect())?;
    }

    let query = b"\0\x01\x01\0\0\x01\0\0\0\0\0\0\x03web\x07service\x06consul\0\0\x01\0\x01";
    Ok(Box::new(move || {
        let mut socket = testkit::connect(node.address("consul_dns"), None, TIMEOUT)?;
        socket.write_all(&[&(query.len() as u16).to_be_bytes()[..], query].concat())?;

        let mut start = [0; 10];
        socket.read_exact(&mut start)?;
        let [.., flags, _, _, count_high, count_low] = start;
        ensure!(flags & 0x0f == 0 && [count_high, count_low] != [0, 0], "no answer: {start:?}");
        Ok(())
    }))
}

// etcd.

struct WatchStream {
    socket: TcpStream,
    grpc: GrpcClient,
    stream: u32,
}

impl WatchStream {
    /// Sends `count` copies of a request at once, and waits for as many responses.
    fn exchange(&mut self, variant: u64, body: &[u8], count: usize) -> Result<()> {
        let mut request = Vec::new();
        put_field(&mut request, variant, body);
        let mut out = Vec::new();
        (0..count).for_each(|_| self.grpc.write_message(&mut out, self.stream, &request, false));

        let mut buffer = vec![0; 64 << 10];
        let mut response_count = 0;
        while response_count < count {
            self.socket.write_all(&std::mem::take(&mut out))?;
            let len = self.socket.read(&mut buffer)?;
            ensure!(len > 0, "the connection has ended");

            for event in self.grpc.receive(&buffer[..len], &mut out)? {
                ensure!(!matches!(event, GrpcEvent::Ended(..)), "the stream has ended: {event:?}");
                response_count += usize::from(matches!(event, GrpcEvent::Message(..)));
            }
        }
        Ok(self.socket.write_all(&out)?)
    }
}

fn progress_requests(node: Node) -> Result<Attack> {
    let mut socket = TcpStream::connect(node.address("etcd"))?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    let mut grpc = GrpcClient::default();
    let mut out = grpc.connect();
    let stream = grpc.start_call(&mut out, rpc::WATCH.path);
    socket.write_all(&out)?;

    let mut watches = WatchStream { socket, grpc, stream };
    for _ in 0..10 {
        watches.exchange(WatchRequest::CREATE, &etcd::encode_pair(b"watched", b""), 1000)?;
    }
    Ok(Box::new(move || watches.exchange(WatchRequest::PROGRESS, &[], 4000)))
}

fn leased_keys(node: Node) -> Result<Attack> {
    const LEASE: u64 = 7;
    let mut client = EtcdClient::connect(node.address("etcd"), None)?;
    let grant = LeaseGrantRequest { ttl: 3600, id: LEASE };
    client.call(rpc::LEASE_GRANT.path, &grant.encode_to_vec())?;

    Ok(Box::new(move || {
        (0..2250).try_for_each(|index| {
            let key = format!("{index:k>16000}").into_bytes();
            let request = PutRequest { key, lease: LEASE, ..PutRequest::default() };
            client.call(etcd::PUT, &request.encode_to_vec()).map(drop)
        })
    }))
}
