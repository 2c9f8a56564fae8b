//! Records the traffic of workloads on a real server, and replays it.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::{ChildStdout, Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};

use quorate_codecs::client::GrpcClient;
use quorate_codecs::etcd::{WatchCreateRequest, WatchRequest, header_revision, rpc};
use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;
use testkit::certificates::Authority;
use testkit::etcd::EtcdClient;
use testkit::{Process, Server, http};

use crate::{LOADGEN, NullServer, assert_output, json, loadgen_in, run};

struct Recorder {
    process: Process,
    output: BufReader<ChildStdout>,
    address: String,
}

impl Recorder {
    fn start(dir: &Path, args: &str) -> Recorder {
        let mut command = Command::new(LOADGEN);
        command.current_dir(dir).args(["record", "--listen", "127.0.0.1:0"]);
        let mut process =
            Process::spawn(command.args(args.split_whitespace()).stdout(Stdio::piped()));

        let mut output = BufReader::new(process.0.stdout.take().unwrap());
        let mut line = String::new();
        output.read_line(&mut line).unwrap();
        let address = line.trim().strip_prefix("listening on ").expect("it has started").into();
        Recorder { process, output, address }
    }

    /// Returns the summary.
    fn stop(mut self) -> String {
        self.process.signal(Signal::INT);
        let mut summary = String::new();
        self.output.read_to_string(&mut summary).unwrap();
        assert!(self.process.await_exit().success(), "{summary}");
        summary
    }
}

/// One node with all protocols.
struct Fixture {
    server: Server,
    dir: TempDir,
}

impl Fixture {
    fn start() -> Fixture {
        let dir = tempfile::tempdir().unwrap();
        let mut server = Server::new(&dir.path().join("data"));
        server.listen("zk").listen("etcd").listen("consul").start();
        Fixture { server, dir }
    }

    fn address(&self, protocol: &str) -> String {
        self.server.address(protocol).to_string()
    }

    /// Records one run of loadgen with each of these flags in the file `trace`.
    fn record(&self, protocol: &str, runs: &[&str]) {
        let args = format!("trace --target {protocol} --servers {}", self.address(protocol));
        let recorder = Recorder::start(self.dir.path(), &args);
        for flags in runs {
            assert_output(&run(protocol, &recorder.address, &format!("--secs 1 {flags}")), 0, &[]);
        }
        recorder.stop();
    }

    fn replay(&self, protocol: &str, flags: &str) -> std::process::Output {
        let target = format!("--target {protocol} --servers {}", self.address(protocol));
        loadgen_in(self.dir.path(), &format!("run --json --trace trace {target} {flags}"))
    }

    fn describe(&self) -> Value {
        json(&loadgen_in(self.dir.path(), "describe --json trace"))
    }

    fn consul(&self, call: &str, body: &str) -> Value {
        http::request(self.server.address("consul"), None, call, "", body.as_bytes())
            .unwrap()
            .json()
    }
}

/// Asserts that each of these kinds was replayed, and that no outcome differs.
#[track_caller]
fn assert_same_outcomes(output: &std::process::Output, kinds: &[&str]) -> Value {
    let result = json(output);
    let replay = &result["replay"];
    assert!(result["errors"] == 0 && replay["differing_percent"] == 0.0, "{replay:#}");
    for kind in kinds {
        assert!(replay["outcomes"][kind]["compared"].as_u64() > Some(0), "{kind}: {replay:#}");
    }
    result
}

/// The keys have versions from before the recording. The replay is too fast for its requests to be
/// in order by chance.
#[test]
fn conditional_writes_keep_their_outcomes_at_any_speed() {
    let kinds = [("zk", "set-data"), ("etcd", "txn-if"), ("consul", "kv-cas")];
    std::thread::scope(|scope| {
        for (protocol, kind) in kinds {
            scope.spawn(move || {
                let fixture = Fixture::start();
                let flags = "--workload etcd-stm --clients 1 --rate 100 --secs 1";
                run(protocol, &fixture.address(protocol), flags);
                fixture.record(protocol, &[&flags.replace("--secs 1", "--no-preload")]);
                let summary = fixture.describe();
                assert!(summary["state"]["keys"].as_u64() >= Some(10));
                let row = summary["mix"].as_array().unwrap().iter().find(|row| row["name"] == kind);
                let count = row.unwrap()["count"].as_u64().unwrap();

                let output = fixture.replay(protocol, "--speed 100 --copies 3 --threads 2");
                let result = assert_same_outcomes(&output, &[kind]);
                assert_eq!(result["replay"]["outcomes"][kind]["compared"], 3 * count, "{protocol}");
            });
        }
    });
}

/// The workload learns revisions from deletes that must fail, and it cancels watches.
#[test]
fn a_workload_file_replays_with_its_outcomes() {
    let fixture = Fixture::start();
    let path = fixture.dir.path().join("workload.toml");
    let workload = r#"keys.a.count = 5
        groups = [
          { clients = 1, rate = 50, operations = [{ op = "update" }] },
          { clients = 1, rate = 50, operations = [{ op = "list", then_watch = true }] },
        ]"#;
    fs::write(&path, workload).unwrap();

    fixture.record("etcd", &[&format!("--workload {}", path.display())]);
    assert_same_outcomes(&fixture.replay("etcd", "--speed 100"), &["txn-if", "list", "watch"]);
}

#[test]
fn a_replay_maps_sequential_names_and_removes_its_znodes() {
    let fixture = Fixture::start();
    let args = format!("trace --target zk --servers {}", fixture.address("zk"));
    let recorder = Recorder::start(fixture.dir.path(), &args);

    let mut client = testkit::zk::ZkClient::connect(recorder.address.parse().unwrap()).unwrap();
    let mut create = testkit::zk::create_record("/lock-", "", &testkit::zk::acl("world", "anyone"));
    *create.last_mut().unwrap() = 2;
    for _ in 0..3 {
        let path = testkit::zk::data_of(&client.call(1, &create).unwrap().1);
        assert_eq!(client.create(&format!("{path}/child"), "value"), Some(0));
        assert!(client.get(&format!("{path}/child"), true).unwrap().is_ok());
    }
    recorder.stop();

    assert_same_outcomes(
        &fixture.replay("zk", "--speed 1000 --prefix /replay"),
        &["create", "get-data"],
    );
    let mut client = testkit::zk::ZkClient::connect(fixture.server.address("zk")).unwrap();
    assert_eq!(client.get("/replay", false), Some(Err(-101)));
}

#[test]
fn a_replay_maps_leases_and_gets_the_recorded_events() {
    let fixture = Fixture::start();
    let runs = [
        "--workload etcd-lease-keepalive --clients 1",
        "--keys 5 --conns 1 --rate 50 --watchers 2",
    ];
    fixture.record("etcd", &runs);

    let result = assert_same_outcomes(&fixture.replay("etcd", ""), &["lease-renew", "watch"]);
    let [events, recorded] =
        ["events", "recorded_events"].map(|name| result["replay"][name].as_u64().unwrap());
    // On a busy machine, the last events arrive after the window.
    assert!(events > 0 && events <= 100 && recorded > 0, "{events} of {recorded}");

    // The watches are now due before the server has created their keys, but must not see that.
    let result = json(&fixture.replay("etcd", "--speed 10"));
    assert!(result["replay"]["events"].as_u64() <= Some(100), "{:#}", result["replay"]);
}

#[test]
fn a_watch_gets_no_events_for_the_starting_state() {
    let fixture = Fixture::start();
    let connect = |address: &str| EtcdClient::connect(address.parse().unwrap(), None).unwrap();
    let mut client = connect(&fixture.address("etcd"));
    for number in (0..20).rev() {
        client.put(format!("key/{number:02}").as_bytes(), b"value").unwrap();
    }

    let args = format!("trace --target etcd --servers {}", fixture.address("etcd"));
    let recorder = Recorder::start(fixture.dir.path(), &args);
    let mut client = connect(&recorder.address);
    let list = client.call(rpc::RANGE.path, b"\x0a\x01k").unwrap();

    let create = WatchCreateRequest {
        key: "key/".into(),
        range_end: "key0".into(),
        start_revision: header_revision(&list) + 1,
        ..Default::default()
    };
    let (path, watch) =
        rpc::WATCH.encode(&WatchRequest { create: Some(create), ..Default::default() });
    let mut grpc = GrpcClient::default();
    let mut bytes = grpc.connect();
    grpc.call(&mut bytes, path, &watch);
    let mut watcher = TcpStream::connect(&recorder.address).unwrap();
    watcher.write_all(&bytes).unwrap();

    for _ in 0..5 {
        client.put(b"other", b"value").unwrap();
    }
    recorder.stop();
    let result = assert_same_outcomes(&fixture.replay("etcd", ""), &["watch"]);
    assert_eq!(result["replay"]["events"], 0);
}

#[test]
fn a_replay_maps_sessions_and_leaves_other_data_alone() {
    let fixture = Fixture::start();
    fixture.consul("PUT /v1/agent/service/register", r#"{"Name": "web", "Check": {"TTL": "1h"}}"#);
    let args =
        format!("trace --keep-names --target consul --servers {}", fixture.address("consul"));
    let recorder = Recorder::start(fixture.dir.path(), &args);

    let call = |call: &str| {
        http::request(recorder.address.parse().unwrap(), None, call, "", b"").unwrap().json()
    };
    let session = call("PUT /v1/session/create")["ID"].as_str().unwrap().to_owned();
    assert_eq!(call(&format!("PUT /v1/kv/lock?acquire={session}")), true);
    call("PUT /v1/agent/check/pass/service:web");
    call("DELETE /v1/kv/?recurse");
    recorder.stop();

    fixture.consul("PUT /v1/kv/mine/key", "value");
    fixture.consul("PUT /v1/agent/service/register", r#"{"Name": "web-cache"}"#);
    let state = || {
        ["kv/?recurse", "session/list", "agent/services"]
            .map(|path| fixture.consul(&format!("GET /v1/{path}"), ""))
    };
    let state_before = state();
    assert_same_outcomes(
        &fixture.replay("consul", ""),
        &["kv-acquire", "check-update", "kv-delete"],
    );
    assert_same_outcomes(&fixture.replay("consul", "--prefix web"), &["kv-acquire"]);
    assert_output(&fixture.replay("consul", "--prefix mine"), 3, &["already has data under mine"]);
    assert_eq!(state(), state_before);
}

#[test]
fn the_proxy_speaks_tls_on_both_sides() {
    let dir = tempfile::tempdir().unwrap();
    let authority = Authority::new(dir.path(), "ca");
    let identity = authority.issue("proxy", "/CN=proxy", &["127.0.0.1"], 2);
    let [ca, cert, key] = [&authority.ca, &identity.cert, &identity.key].map(|path| path.display());
    let client = format!("--tls-ca {ca} --tls-cert {cert} --tls-key {key}");
    let listener = format!("--listen-tls-ca {ca} --listen-tls-cert {cert} --listen-tls-key {key}");

    // One recorder provides the TLS server for the other.
    let server = NullServer::start("etcd");
    let common = format!("--no-state --target etcd {listener}");
    let inner =
        Recorder::start(dir.path(), &format!("inner {common} --servers {}", server.address));
    let outer = Recorder::start(
        dir.path(),
        &format!("outer {common} {client} --servers {}", inner.address),
    );

    let load = "--secs 1 --keys 10 --conns 1 --rate 50 --value-size 40000";
    assert_output(&run("etcd", &outer.address, &format!("{load} {client}")), 0, &[]);
    assert_output(&run("etcd", &outer.address, &format!("{load} --tls-ca {ca}")), 3, &[]);
    testkit::assert_contains(&outer.stop(), &["60 requests", "reached no server"]);
}

/// The server reads nothing until the client has been blocked, and replies after the client's end.
#[test]
fn unknown_bytes_pass_through_unchanged() {
    let dir = tempfile::tempdir().unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let servers = format!("127.0.0.1:1,{}", listener.local_addr().unwrap());
    let recorder =
        Recorder::start(dir.path(), &format!("trace --no-state --target zk --servers {servers}"));

    let mut client = TcpStream::connect(&recorder.address).unwrap();
    client.set_write_timeout(Some(std::time::Duration::from_millis(200))).unwrap();
    let mut sent = Vec::new();
    let piece = Vec::from_iter((0..50_000).map(|index| !(index % 251) as u8));
    while let Ok(len) = client.write(&piece) {
        sent.extend_from_slice(&piece[..len]);
        assert!(sent.len() < 100 << 20, "the proxy buffers without a limit");
    }
    client.shutdown(Shutdown::Write).unwrap();

    let read_all = |mut stream: &TcpStream| {
        let mut bytes = Vec::new();
        stream.read_to_end(&mut bytes).map(|_| bytes).unwrap()
    };
    let mut server = listener.accept().unwrap().0;
    assert!(read_all(&server) == sent);
    server.write_all(b"imok").unwrap();
    drop(server);
    assert_eq!(read_all(&client), b"imok");

    recorder.stop();
    assert_output(
        &loadgen_in(dir.path(), "describe trace"),
        0,
        &["1 connections used another protocol"],
    );
}

#[test]
fn each_mistake_has_a_clear_error() {
    let dir = tempfile::tempdir().unwrap();
    let trace = fs::read(concat!(env!("CARGO_MANIFEST_DIR"), "/traces/kafka.trace")).unwrap();
    let mut damaged = trace.clone();
    damaged[trace.len() / 2] ^= 1;
    let files = [
        ("good", &trace[..]),
        ("short", &trace[..trace.len() / 2]),
        ("damaged", &damaged),
        ("text", b"a"),
    ];
    files.iter().for_each(|(name, bytes)| fs::write(dir.path().join(name), bytes).unwrap());

    let consul = NullServer::start("consul");
    let run = "run --servers 127.0.0.1:1 --target";
    let record = format!("record --listen 127.0.0.1:0 --servers {} --target", consul.address);
    for (args, code, fragments) in [
        (format!("{run} zk --trace short"), 2, ["short: it is truncated at byte", "--secs"]),
        (format!("{run} zk --trace damaged"), 2, ["checksum is wrong", "--secs"]),
        (format!("{run} etcd --trace good"), 2, ["has zk traffic", "speaks etcd"]),
        ("describe text".into(), 2, ["not a trace", "loadgen record"]),
        (format!("{record} consul good"), 2, ["cannot create the new file good", "exists"]),
        (format!("{record} native new"), 2, ["--target must be", "consul"]),
        (format!("{record} etcd new"), 3, ["Consul answers there", "--target consul"]),
    ] {
        assert_output(&loadgen_in(dir.path(), &args), code, &fragments);
    }
    assert!(!dir.path().join("new").exists());
    assert_output(&loadgen_in(dir.path(), "describe short --secs 1"), 0, &["hot prefixes"]);
}

#[test]
fn a_suite_replays_a_trace_whose_pauses_are_no_gaps() {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir(dir.path().join("suites")).unwrap();
    let fixture = Fixture::start();
    let args = format!("suites/t.trace --target etcd --servers {}", fixture.address("etcd"));
    let recorder = Recorder::start(dir.path(), &args);

    let mut client = EtcdClient::connect(recorder.address.parse().unwrap(), None).unwrap();
    client.put(b"key", b"value").unwrap();
    std::thread::sleep(std::time::Duration::from_secs(2));
    client.put(b"key", b"value").unwrap();
    recorder.stop();

    let suite = r#"title = "t"
        rounds = 1
        systems = [{ name = "null", base = "null", protocol = "etcd" }]
        workloads = [{ name = "w", flags = "--trace t.trace" }]"#;
    fs::write(dir.path().join("suites/suite.toml"), suite).unwrap();
    assert_output(
        &loadgen_in(dir.path(), "suite suites/suite.toml --results out --first-port 26510"),
        0,
        &[],
    );

    let result = fs::read(dir.path().join("out/runs/w/null/1/result.json")).unwrap();
    let result: Value = serde_json::from_slice(&result).unwrap();
    assert!(result["ops"] == 2 && result["max_gap_ms"].as_f64() < Some(1900.0), "{result}");
}

/// Responds to each request of one connection with the status that `status_of` gives its first line.
fn serve_http(stream: TcpStream, status_of: impl Fn(&str) -> u16) {
    for line in BufReader::new(&stream).lines().map_while(Result::ok) {
        if line.contains(" /v1/") {
            let _ = write!(&stream, "HTTP/1.1 {} X\r\nContent-Length: 0\r\n\r\n", status_of(&line));
        }
    }
}

/// Starts an HTTP server that rejects the first write of a key.
fn start_busy_server() -> SocketAddr {
    let put_count = &*Box::leak(Box::new(AtomicUsize::new(0)));
    let status_of = move |line: &str| match line.contains("PUT /v1/") {
        true if put_count.fetch_add(1, Ordering::Relaxed) == 0 => 429,
        true => 200,
        false if line.contains("/v1/status/") => 200,
        false => 404,
    };

    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            std::thread::spawn(move || serve_http(stream, status_of));
        }
    });
    address
}

#[test]
fn a_rejected_write_of_the_starting_state_is_repeated() {
    let fixture = Fixture::start();
    fixture.consul("PUT /v1/kv/key", "");
    let flags = "--conns 1 --rate 5 --value-size 0";
    fixture.record("consul", &[&format!("--keys 1 --no-preload {flags}")]);

    let target = format!("--target consul --servers {}", start_busy_server());
    let args = format!("run --json --trace trace --speed 10 {target}");
    assert_same_outcomes(&loadgen_in(fixture.dir.path(), &args), &["kv-put"]);

    let address = start_busy_server().to_string();
    assert_output(&run("consul", &address, &format!("--keys 2 --secs 1 {flags}")), 0, &[]);
}
