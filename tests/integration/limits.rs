//! Tests of small requests that expand, and of clients that try to take more than their share.

use std::io::Write;
use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use quorate_client::{Client, Error, Session, Status};
use quorate_kv::ops::{Grant, Node, Op, Put, Range, Step, Txn, flag};
use quorate_zookeeper::realm::ops::op;
use rustix::process::Resource;
use serde_json::{Value, json};
use testkit::http::Response;
use testkit::zk::{self, ZkClient};
use testkit::{Server, TempDir, quorate, temp_dir, wait_for, wait_for_ok};

use crate::attacks::payloads::{SECRET, multi};
use crate::startup::with_limit;

fn consul_server(dir: &TempDir) -> Server {
    let mut server = Server::new(&dir.join("node"));
    let token_file = dir.join("token");
    std::fs::write(&token_file, SECRET).unwrap();
    server
        .listen("consul")
        .set("consul-acl", "deny")
        .set("consul-acl-initial-management", testkit::path_str(&token_file));
    server
}

fn start_consul_server(dir: &TempDir) -> Server {
    let mut server = consul_server(dir);
    server.start();
    wait_for("the management token", || call(&server, SECRET, "PUT /v1/kv/a", &json!(1)).ok());
    server
}

fn call(server: &Server, token: &str, call: &str, body: &Value) -> Response {
    let stream = testkit::connect(server.address("consul"), None, testkit::TIMEOUT).unwrap();
    testkit::http::request_on(
        stream,
        call,
        &format!("X-Consul-Token: {token}\r\n"),
        body.to_string().as_bytes(),
    )
    .unwrap()
}

/// Sends a blocking query for the datacenter `dc2`.
fn forward(server: &Server, token: &str, body_bytes: usize) -> TcpStream {
    let mut stream = TcpStream::connect(server.address("consul")).unwrap();
    let headers =
        format!("Host: localhost\r\nX-Consul-Token: {token}\r\nContent-Length: {body_bytes}\r\n");
    _ = stream.write_all(
        format!("GET /v1/kv/a?dc=dc2&index=9 HTTP/1.1\r\n{headers}\r\n{}", " ".repeat(body_bytes))
            .as_bytes(),
    );
    stream
}

#[test]
fn kept_values_cannot_fill_the_disk() {
    let dir = temp_dir();
    let mut server = Server::new(&dir.join("node"));
    server.set("kv-auto-compact", false).start();
    server.client().put(b"key", &vec![1; 1_000_000]).unwrap();
    _ = server.client().batch(&vec![
        Op::Put(Put {
            key: b"key".into(),
            flags: flag::KEEP_VALUE,
            ..Put::default()
        });
        100
    ]);
    assert_eq!(server.client().get(b"key").unwrap().unwrap().version, 9);
}

#[test]
fn a_multi_cannot_expand_to_many_large_acls() {
    const INVALID_ACL: i32 = -114;
    let dir = temp_dir();
    let mut server = Server::new(&dir.join("node"));
    server.listen("zk").start();
    let mut client = wait_for("a session", || ZkClient::connect(server.address("zk")));
    for (id_count, expected_code) in [(2, 0), (80, INVALID_ACL)] {
        (0..id_count).for_each(|number| _ = client.log_in(&number.to_string(), "password"));
        let creates = (0..100).map(|number| {
            (op::CREATE, zk::create_record(&format!("/{number}"), "", &zk::acl("auth", "")))
        });
        assert_eq!(client.call(op::MULTI, &multi(creates)).unwrap().0, expected_code);
    }
}

#[test]
fn a_check_has_few_headers() {
    let dir = temp_dir();
    let server = start_consul_server(&dir);
    for (count, status) in [(64, 200), (65, 400)] {
        let check = json!({
            "Name": "c",
            "HTTP": "http://127.0.0.1:9",
            "Interval": "1h",
            "Header": { "a": vec![""; count] },
        });
        assert_eq!(call(&server, SECRET, "PUT /v1/agent/check/register", &check).status, status);
    }
}

#[test]
fn anonymous_consul_writes_are_not_logged() {
    let dir = temp_dir();
    let server = start_consul_server(&dir);
    let node = json!({ "Node": "db", "Address": "127.0.0.9" });
    call(&server, SECRET, "PUT /v1/catalog/register", &node);
    let session = call(
        &server,
        SECRET,
        "PUT /v1/session/create",
        &json!({ "Node": "db", "Checks": [], "NodeChecks": [] }),
    );
    let query = json!({ "Session": session.json()["ID"], "Service": { "Service": "web" } });
    assert_eq!(call(&server, SECRET, "POST /v1/query", &query).status, 200);
    let txn = json!([{ "Node": { "Verb": "set", "Node": node } }]);
    let logged_counts =
        [("POST /v1/query", query), ("PUT /v1/txn", txn), ("PUT /v1/acl/bootstrap", json!({}))]
            .map(|(path, body)| {
                let last_index = server.status()["last"].as_u64().unwrap();
                (0..20).for_each(|_| _ = call(&server, "", path, &body));
                server.status()["last"].as_u64().unwrap() - last_index
            });
    assert!(logged_counts.iter().all(|count| *count < 10), "{logged_counts:?}");
}

#[test]
fn forwarded_requests_have_a_share_of_the_threads_and_the_memory() {
    // The first limit allows 64 threads. The second allows 256, but their requests would not fit
    // into the memory.
    for (file_limit, body_bytes) in [(4096, 0), (16384, 500_000)] {
        let dir = temp_dir();
        let datacenter = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut server = consul_server(&dir);
        let file_limit = rustix::process::getrlimit(Resource::Nofile)
            .maximum
            .unwrap_or(u64::MAX)
            .min(file_limit);
        server.launcher = Box::new(move || with_limit(quorate(&[]), Resource::Nofile, file_limit));
        server
            .set("memory", "128M")
            .set("consul-datacenters", format!("dc2={}", datacenter.local_addr().unwrap()))
            .start();
        let _streams = Vec::from_iter((0..70).map(|_| forward(&server, "", body_bytes)));
        let _first_call = datacenter.accept().unwrap();
        std::thread::sleep(Duration::from_millis(500));
        datacenter.set_nonblocking(true).unwrap();
        let calls = Vec::from_iter(datacenter.incoming().map_while(Result::ok));
        assert!(calls.len() < 32, "{} calls with {body_bytes} bytes", calls.len());
    }
}

/// Adds about 800 KB that cannot be evicted, because a lease keeps the names of its keys in memory.
fn put_leased_keys(client: &mut Client, lease: u64, round: u32) {
    let put = |number: u32| {
        let key = (round * 100 + number).to_be_bytes().repeat(1000);
        Op::Put(Put { key, lease, ..Put::default() })
    };
    _ = client.batch(&Vec::from_iter((0..100).map(put)));
}

#[test]
fn a_history_of_large_values_makes_no_write_fail() {
    let dir = temp_dir();
    let mut server = Server::new(&dir.join("node"));
    server.set("memory", "128M").set("kv-auto-compact", false).start();
    let mut client = server.client();

    let put = Op::Put(Put { key: b"key".into(), value: vec![1; 32_000], ..Put::default() });
    for _ in 0..100 {
        _ = client.batch(&vec![put.clone(); 30]);
    }
    assert_eq!(client.get(b"key").unwrap().unwrap().version, 3000);
}

#[test]
fn a_client_that_fills_the_memory_is_rejected_before_the_others() {
    let dir = temp_dir();
    let mut server = consul_server(&dir);
    server.set("memory", "128M").start();
    let mut client = server.client();
    let lease = client.grant(Grant { ttl_s: 1000, ..Grant::default() }).unwrap().0;

    let error = (0..100).find_map(|round| {
        put_leased_keys(&mut client, lease, round);
        client.put(b"small", b"").err()
    });
    assert_eq!(error, Some(Error::Rejected(Status::DiskFull)));
    server.await_log("client \"127.0.0.1\" has added");

    // A token has an account of its own.
    let service = json!({ "Name": "web" });
    for _ in 0..2 {
        assert_eq!(call(&server, SECRET, "PUT /v1/agent/service/register", &service).status, 200);
    }

    _ = client.batch(&[Op::Revoke { lease }]);
    wait_for_ok("writes resume", || client.put(b"small", b""));
}

#[test]
#[ignore = "slow: fills the memory"]
fn long_keys_with_their_own_leaves_reach_the_quota_before_the_memory_is_full() {
    let dir = temp_dir();
    let mut server = consul_server(&dir);
    server.set("memory", "128M").start();
    let mut client = server.client();

    let put = |number: u32| {
        let key = format!("{number:k>600}").into_bytes();
        Op::Put(Put { key, value: vec![1; 1500], ..Put::default() })
    };
    let error = (0..1000).find_map(|round| {
        _ = client.batch(&Vec::from_iter((100 * round..100 * (round + 1)).map(put)));
        client.put(b"small", b"").err()
    });
    assert_eq!(error, Some(Error::Rejected(Status::DiskFull)));

    server.await_log("client \"127.0.0.1\" has added");
    assert_eq!(call(&server, SECRET, "PUT /v1/kv/a", &json!(1)).status, 200);
}

#[test]
fn stored_results_count_towards_the_quota() {
    let dir = temp_dir();
    let mut server = consul_server(&dir);
    server.set("memory", "128M").start();
    server.client().put(b"large", &[1; 15_000]).unwrap();

    // Each request adds no data, but its session keeps the value as the result.
    let get = Step::Range(Range { key: b"large".into(), ..Range::default() });
    let ops = [Op::Txn(Txn { nodes: vec![Node { then: vec![get], ..Node::default() }] })];

    let config = server.client_config().exactly_once(Session::default());
    let connect = |_| Client::connect(config.clone().timeout(Duration::from_secs(3))).unwrap();
    let mut clients = Vec::from_iter((0..16).map(connect));
    let mut results = (0..4000).map(|number| clients[number % 16].batch(&ops));
    assert!(results.any(|result| result.is_err()));

    server.await_log("client \"127.0.0.1\" has added");
    assert_eq!(call(&server, SECRET, "PUT /v1/kv/a", &json!(1)).status, 200);
}

#[test]
#[ignore = "slow: fills the memory"]
fn data_that_cannot_be_evicted_is_rejected_at_the_budget() {
    let dir = temp_dir();
    let mut server = Server::new(&dir.join("node"));
    server.set("memory", "1G").start();
    let mut client = server.client();
    let lease = client.grant(Grant { ttl_s: 1000, ..Grant::default() }).unwrap().0;
    (0..130).for_each(|round| put_leased_keys(&mut client, lease, round));

    server.stop();
    server.set("memory", "128M").start();
    server.await_log("has memory for more data");
    let mut client = server.client();
    assert_eq!(client.put(b"other", b"").err(), Some(Error::Rejected(Status::DiskFull)));

    _ = client.batch(&[Op::Revoke { lease }]);
    wait_for_ok("writes resume", || client.put(b"other", b""));
}
