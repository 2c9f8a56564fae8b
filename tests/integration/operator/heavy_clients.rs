//! Tests that `quorate top`, the metrics and the log name a heavy client, and that they show its
//! keys only to those who may read them.
//!
//! Each light client has its own loopback address. The heavy client has 127.0.0.1.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use quorate_frames::ops::{Query, Range};
use quorate_frames::wire::{self, Hello, RequestKind};
use quorate_zookeeper::realm::ops::op;
use rustix::net::{self, AddressFamily, SocketType};
use serde_json::Value;
use testkit::connection::{Connection, Protocol, Target, consul_request};
use testkit::etcd::{EtcdClient, encode_pair};
use testkit::zk::{self, ZkClient};
use testkit::{Node, http};

use super::*;

const HEAVY_CLIENT: &str = "127.0.0.1";
const PROTOCOLS: [(Protocol, &str); 4] = [
    (Protocol::Zk, "zk"),
    (Protocol::Etcd, "etcd"),
    (Protocol::Consul, "consul"),
    (Protocol::Native, "native"),
];

/// Repeats `step` on another thread while `test` runs.
fn while_repeating(mut step: impl FnMut() + Send, test: impl FnOnce()) {
    struct Stop<'a>(&'a AtomicBool);

    impl Drop for Stop<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }

    let is_stopped = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _stop = Stop(&is_stopped);
        scope.spawn(|| {
            while !is_stopped.load(Ordering::Relaxed) {
                step();
            }
        });
        test();
    });
}

/// Writes large values to three keys. Reconnects after a failure, such as a change of leader.
struct HeavyWriter {
    target: Target,
    keys: [String; 3],
    connection: Option<Connection>,
}

impl HeavyWriter {
    fn new(node: &Node, (protocol, listener): (Protocol, &str)) -> HeavyWriter {
        let addresses = vec![node.address(listener)];
        HeavyWriter {
            target: Target { protocol, addresses, tls: None, login: None },
            keys: hot_keys(listener),
            connection: None,
        }
    }

    fn write(&mut self) {
        let open = || Connection::open(&self.target, self.target.addresses[0]).ok();
        let Some(mut connection) = self.connection.take().or_else(open) else { return };

        let value = "v".repeat(64 << 10);
        if self.keys.iter().all(|key| connection.put(key, &value).is_ok()) {
            self.connection = Some(connection);
        }
    }
}

fn hot_keys(listener: &str) -> [String; 3] {
    [1, 2, 3].map(|number| format!("hot-{listener}-{number}"))
}

/// A connection that reads one key whenever it is asked to, and ignores the content of responses.
struct LightReader {
    stream: TcpStream,
    request: Vec<u8>,
}

impl LightReader {
    fn connect(number: u32, node: &Node, (protocol, listener): (Protocol, &str)) -> LightReader {
        let source = Ipv4Addr::from_bits(Ipv4Addr::new(127, 1, 0, 1).to_bits() + number);
        let socket = net::socket(AddressFamily::INET, SocketType::STREAM, None).unwrap();
        net::bind(&socket, &SocketAddr::from((source, 0))).unwrap();
        net::connect(&socket, &node.address(listener)).unwrap();

        let (handshake, request) = light_messages(protocol);
        let mut reader = LightReader { stream: socket.into(), request };
        reader.stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        if !handshake.is_empty() {
            reader.stream.write_all(&handshake).unwrap();
            reader.receive();
        }
        reader
    }

    fn receive(&mut self) {
        assert!(self.stream.read(&mut [0; 4096]).unwrap() > 0, "the node has disconnected");
    }

    fn read_all(readers: &mut [LightReader]) {
        readers.iter_mut().for_each(|reader| reader.stream.write_all(&reader.request).unwrap());
        readers.iter_mut().for_each(LightReader::receive);
    }
}

/// The handshake of a light client, and its request.
fn light_messages(protocol: Protocol) -> (Vec<u8>, Vec<u8>) {
    let zk_frame = |parts: &[&[u8]]| {
        let body = parts.concat();
        [&(body.len() as u32).to_be_bytes()[..], &body].concat()
    };
    let native_frame = |kind: RequestKind, body: &[u8]| {
        let mut frame = Vec::new();
        wire::put_frame(&mut frame, kind as u8, 1, body);
        frame
    };

    match protocol {
        Protocol::Zk => {
            let timeout_ms = 40_000_i32.to_be_bytes();
            let handshake = zk_frame(&[&[0; 12], &timeout_ms, &[0; 8], &zk::string("")]);
            let opcode = op::GET_DATA.to_be_bytes();
            (handshake, zk_frame(&[&[0, 0, 0, 1], &opcode, &zk::record("/light", &[0])]))
        }
        Protocol::Etcd => {
            (Vec::new(), consul_request("POST /v3/kv/range", "", r#"{"key":"bGlnaHQ="}"#))
        }
        Protocol::Consul => (Vec::new(), consul_request("GET /v1/kv/light", "", "")),
        Protocol::Native => {
            let hello = Hello { session: 0, ttl_ms: 0, last_seen_revision: 0 }.encode();
            let query = Query::Range(Range { key: "light".into(), ..Range::default() }).encode();
            (native_frame(RequestKind::Hello, &hello), native_frame(RequestKind::Read, &query))
        }
    }
}

fn top(node: &Node) -> Value {
    let output = quorate(&["top", "--once", "--json", "--admin", &node.admin_address()]);
    parse_json(&output)["top"].take()
}

fn rows(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Whether `list` gives all hot keys of a protocol to the heavy client.
fn has_hot_keys(list: &Value, listener: &str) -> bool {
    let is_row_of = |row: &Value, key: &str| {
        let name = row["key"].as_str().unwrap().trim_start_matches('/');
        name == key && row["protocol"] == listener && row["client"] == HEAVY_CLIENT
    };
    hot_keys(listener).iter().all(|key| rows(list).any(|row| is_row_of(row, key)))
}

/// Repeats `request` until `top` shows a client whose name begins with `name`, and for which
/// `is_complete` holds. Returns the whole ranking.
fn await_client(
    node: &Node,
    name: &str,
    mut request: impl FnMut(),
    is_complete: impl Fn(&Value) -> bool,
) -> Value {
    wait_for_ok(&format!("the client {name:?}"), || {
        request();
        let ranking = top(node);
        let has_name = |row: &&Value| row["client"].as_str().unwrap().starts_with(name);
        let is_found = rows(&ranking["clients"]).filter(has_name).any(&is_complete);
        if is_found { Ok(ranking) } else { Err(ranking) }
    })
}

fn has_key(client: &Value, key: &str) -> bool {
    rows(&client["keys"]).any(|row| row["key"] == key)
}

#[test]
fn top_shows_the_heavy_client_of_all_protocols_and_members() {
    let cluster = Cluster::start();
    cluster.await_ready(&[1, 2, 3]);
    let queried = cluster.node(1);
    let writer_of = |(id, protocol)| HeavyWriter::new(&cluster.node(id), protocol);
    let mut writers = Vec::from_iter([2, 3, 2, 3].into_iter().zip(PROTOCOLS).map(writer_of));

    let write_all = || writers.iter_mut().for_each(HeavyWriter::write);
    while_repeating(write_all, || {
        let ranking = wait_for_ok("the hot keys", || {
            let ranking = top(&queried);
            let is_found = PROTOCOLS.iter().all(|(_, name)| has_hot_keys(&ranking["keys"], name));
            if is_found { Ok(ranking) } else { Err(ranking) }
        });
        let heaviest = &ranking["clients"][0];
        assert_eq!(heaviest["client"], HEAVY_CLIENT, "{ranking}");
        assert!(heaviest["nodes"].to_string().ends_with("2,3]"), "{heaviest}");
        for field in ["work", "requests", "bytes_in", "bytes_out"] {
            assert!(heaviest[field].as_f64().unwrap() > 0.0, "{field}: {heaviest}");
        }
        retry_until_output(&["top", "--once", "--admin", &queried.admin_address()], "hot-");

        // A viewer sees the client, but none of its keys.
        let view = |call| http::request(queried.address("admin"), None, call, "", b"").unwrap();
        assert_eq!(view("GET /top/keys").status, 403);
        for page in [view("GET /top").text(), cluster.node(2).metrics()] {
            assert!(page.contains(HEAVY_CLIENT) && !page.contains("hot-"), "{page}");
        }
    });
}

#[test]
#[ignore = "extended: opens 1,000 connections for each protocol"]
fn top_finds_the_heavy_client_among_a_thousand_within_five_seconds() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }).unwrap();

    for protocol @ (_, listener) in PROTOCOLS {
        let cluster = Cluster::start();
        cluster.await_ready(&[1, 2, 3]);
        let nodes = cluster.nodes();
        let connect = |number| LightReader::connect(number, &nodes[number as usize % 3], protocol);
        let mut readers = Vec::from_iter((0..1000).map(connect));

        let read_all = || {
            LightReader::read_all(&mut readers);
            std::thread::sleep(Duration::from_millis(200));
        };
        while_repeating(read_all, || {
            wait_until("all light clients have an account", || {
                let ranking = top(&nodes[0]);
                let counts = rows(&ranking["nodes"]).filter_map(|node| node["clients"].as_u64());
                counts.sum::<u64>() >= 1000
            });

            let mut writer = HeavyWriter::new(&nodes[1], protocol);
            while_repeating(|| writer.write(), || assert_found_in_time(&nodes[0], listener));
        });

        let metrics = nodes[1].metrics();
        assert_eq!(metrics.matches("quorate_top_requests_total{").count(), 20, "{listener}");
    }
}

fn assert_found_in_time(node: &Node, listener: &str) {
    let started_at = Instant::now();
    wait_for_ok(&format!("the heavy client of {listener}"), || {
        let heaviest = top(node)["clients"][0].take();
        let is_found = heaviest["client"] == HEAVY_CLIENT;
        if is_found && has_hot_keys(&heaviest["keys"], listener) { Ok(()) } else { Err(heaviest) }
    });

    let elapsed = started_at.elapsed();
    assert!(elapsed <= Duration::from_secs(5), "{listener} took {elapsed:?}");
}

#[test]
fn only_verified_users_are_clients_and_no_secret_is_shown() {
    const SECRET: &str = "5ec2e700-0000-4000-8000-00000000c0de";
    let dir = temp_dir();
    let token_file = dir.join("token");
    std::fs::write(&token_file, SECRET).unwrap();
    let mut server = Server::new(&dir.join("data"));
    server.set("consul-acl", "deny").set("consul-acl-initial-management", token_file.display());
    server.listen("zk").listen("etcd").listen("consul").start();
    let node = server.node();

    // ZooKeeper accepts a digest login with any password, so its name proves nothing.
    let mut zk = wait_for("a session", || ZkClient::connect(node.address("zk")));
    assert_eq!(zk.log_in("victim", "guess"), Some(0));
    let read_znode = || drop(zk.get("/digest", false));
    let ranking = await_client(&node, HEAVY_CLIENT, read_znode, |row| has_key(row, "/digest"));
    assert!(!ranking.to_string().contains("victim"), "{ranking}");

    let header = format!("X-Consul-Token: {SECRET}\r\n");
    let read_service = || {
        http::request(node.address("consul"), None, "GET /v1/health/service/web", &header, b"");
    };
    let ranking = await_client(&node, "consul token ", read_service, |row| has_key(row, "web"));
    assert!(!(ranking.to_string() + &node.metrics()).contains(SECRET), "{ranking}");

    let mut etcd = EtcdClient::connect(node.address("etcd"), None).unwrap();
    for (method, second_field) in [("UserAdd", "secret"), ("UserGrantRole", "root")] {
        let request = encode_pair(b"root", second_field.as_bytes());
        etcd.call(&format!("/etcdserverpb.Auth/{method}"), &request).unwrap();
    }
    etcd.call("/etcdserverpb.Auth/AuthEnable", b"").unwrap();
    etcd.log_in("root", "secret").unwrap();
    let write_key = || etcd.put(b"\x1b[2J\n\xff", b"v").unwrap();
    await_client(&node, "etcd user root", write_key, |row| has_key(row, r"\u{1b}[2J\n\xff"));
}

#[test]
fn watchers_and_senders_of_datagrams_pay() {
    let dir = temp_dir();
    let mut server = Server::new(&dir.join("data"));
    server.listen("consul").listen("consul-dns").start();
    let node = server.node();

    // The watcher sends nothing after its watch has begun.
    let mut watcher = LightReader::connect(0, &node, (Protocol::Native, "native"));
    let watch = quorate_frames::ops::HistoryQuery { key: "watched".into(), ..Default::default() };
    let mut frame = Vec::new();
    wire::put_frame(&mut frame, RequestKind::Watch as u8, 2, &watch.encode());
    watcher.stream.write_all(&frame).unwrap();
    watcher.receive();

    let mut writer = node.client();
    let write = || drop(writer.put(b"watched", &[0; 64 << 10]));
    await_client(&node, "127.1.0.1", write, |row| {
        let number = |field: &str| row[field].as_f64().unwrap();
        number("bytes_out") > 10_000.0 && number("work") > 1e-6 && number("memory") > 0.0
    });

    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let query = b"\0\x01\0\0\0\x01\0\0\0\0\0\0\x03web\x07service\x06consul\0\0\x01\0\x01";
    let look_up = || drop(socket.send_to(query, node.address("consul-dns")));
    await_client(&node, "udp 127.0.0.1", look_up, |row| has_key(row, "web"));
}

#[test]
#[ignore = "extended: reads 20 MB in one request"]
fn the_log_names_an_expensive_request_once_and_omits_its_key() {
    let dir = temp_dir();
    let mut server = Server::new(&dir.join("data"));
    server.listen("consul").start();
    let node = server.node();
    let call = |line: &str, body: &[u8]| {
        wait_for(line, || http::request(node.address("consul"), None, line, "", body)?.ok());
    };

    for number in 0..40 {
        call(&format!("PUT /v1/kv/private/{number}"), &vec![b'v'; 500_000]);
    }
    for _ in 0..2 {
        call("GET /v1/kv/private/?recurse", b"");
    }

    let is_list = |row: &&Value| row["operation"] == "GET /v1/kv/" && row["key"] == "private/";
    wait_until("top lists both", || rows(&top(&node)["expensive"]).filter(is_list).count() == 2);

    let line = "expensive request: client=\"127.0.0.1\" protocol=consul operation=\"GET /v1/kv/\"";
    let log = node.log();
    assert!(log.matches(line).count() == 1 && !log.contains("private"), "{log}");
}
