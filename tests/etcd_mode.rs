//! `quorate etcd` in place of etcd: real processes, with the command lines that other tools write, unchanged except for the
//! ports.

#[allow(dead_code, reason = "each binary of tests uses its part")]
mod support;

#[path = "etcd_mode/consul.rs"]
mod consul;
#[path = "etcd_mode/flags.rs"]
mod flags;

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use quorate_tls::{self as tls, Socket};
use serde_json::{Value, json};
use support::cluster::QUORATE;
use support::filter::forbid_io_uring;
use support::pki::Authority;
use support::ports::free_port;
use support::within;

/// Killed at the end of the test.
struct Node(Child);

impl Drop for Node {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn scratch() -> tempfile::TempDir {
    tempfile::tempdir_in(concat!(env!("CARGO_MANIFEST_DIR"), "/target")).unwrap()
}

fn start(flags: &[String]) -> Node {
    Node(Command::new(QUORATE).arg("etcd").args(flags).stdout(Stdio::null()).spawn().unwrap())
}

/// Runs a node that must fail by itself, and returns its error output.
fn fails(flags: &[String]) -> String {
    let mut command = Command::new(QUORATE);
    let mut node = Node(command.arg("etcd").args(flags).stderr(Stdio::piped()).spawn().unwrap());
    let status = until("its end", || node.0.try_wait().unwrap());
    let mut said = String::new();
    node.0.stderr.take().unwrap().read_to_string(&mut said).unwrap();
    assert!(!status.success(), "{said}");
    said
}

fn until<T>(what: &str, look: impl FnMut() -> Option<T>) -> T {
    within(Duration::from_secs(120), look).unwrap_or_else(|| panic!("timed out waiting for: {what}"))
}

type Trust = Arc<rustls::ClientConfig>;

/// Returns the answer to a request. `None`: nothing listens there, or the connection is refused.
fn request(at: SocketAddr, tls: Option<&Trust>, text: &str) -> Option<String> {
    let stream = TcpStream::connect(at).ok()?;
    stream.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
    let mut socket = Socket::new(stream, "127.0.0.1", tls).unwrap();
    socket.write_all(text.as_bytes()).ok()?;
    let mut answer = String::new();
    socket.read_to_string(&mut answer).ok()?;
    Some(answer)
}

/// Status code and body.
fn ask(at: SocketAddr, tls: Option<&Trust>, method: &str, path: &str, body: &str) -> Option<(u16, String)> {
    let length = body.len();
    let text =
        format!("{method} {path} HTTP/1.1\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{body}");
    let answer = request(at, tls, &text)?;
    let (head, body) = answer.split_once("\r\n\r\n")?;
    Some((head.split(' ').nth(1)?.parse().ok()?, body.to_owned()))
}

/// Calls the gateway; returns `None` unless the call succeeds.
fn call(at: SocketAddr, tls: Option<&Trust>, path: &str, body: Value) -> Option<Value> {
    let (code, body) = ask(at, tls, "POST", path, &body.to_string())?;
    (code == 200).then(|| serde_json::from_str(&body).unwrap())
}

fn put(at: SocketAddr, tls: Option<&Trust>) -> Option<Value> {
    call(at, tls, "/v3/kv/put", json!({ "key": "YQ==", "value": "Yg==" }))
}

/// The name and peer URL of each member.
fn members(at: SocketAddr) -> Option<Vec<(String, String)>> {
    let list = call(at, None, "/v3/cluster/member/list", json!({}))?;
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let all = list["members"].as_array()?.iter();
    let mut all: Vec<_> = all.map(|member| (text(&member["name"]), text(&member["peerURLs"][0]))).collect();
    all.sort();
    Some(all)
}

/// Goal: the static pod of a control plane runs with this program, its probes succeed, and the port for probes exposes no keys.
#[test]
fn the_kubeadm_pod_runs_with_only_the_program_replaced() {
    let (dir, authority) = (scratch(), |dir: &Path| Authority::new(dir, "etcd-ca"));
    let authority = authority(dir.path());
    let server = authority.issue("server", "/CN=cp1", "DNS:cp1,DNS:localhost,IP:127.0.0.1", 30);
    let peer = authority.issue("peer", "/CN=cp1", "DNS:cp1,DNS:localhost,IP:127.0.0.1", 30);
    let client = authority.issue("apiserver-etcd-client", "/CN=kube-apiserver", "DNS:client", 30);
    let (clients, second, peers, metrics) = (free_port(), free_port(), free_port(), free_port());
    let (ca, data) = (authority.ca.display(), dir.path().join("data"));
    let flags = [
        format!("--advertise-client-urls=https://{clients}"),
        format!("--cert-file={}", server.cert.display()),
        "--client-cert-auth=true".into(),
        format!("--data-dir={}", data.display()),
        "--experimental-initial-corrupt-check=true".into(),
        "--experimental-watch-progress-notify-interval=5s".into(),
        format!("--initial-advertise-peer-urls=https://{peers}"),
        format!("--initial-cluster=cp1=https://{peers}"),
        format!("--key-file={}", server.key.display()),
        format!("--listen-client-urls=https://{clients},https://{second}"),
        format!("--listen-metrics-urls=http://{metrics}"),
        format!("--listen-peer-urls=https://{peers}"),
        "--name=cp1".into(),
        format!("--peer-cert-file={}", peer.cert.display()),
        "--peer-client-cert-auth=true".into(),
        format!("--peer-key-file={}", peer.key.display()),
        format!("--peer-trusted-ca-file={ca}"),
        "--snapshot-count=10000".into(),
        format!("--trusted-ca-file={ca}"),
    ];
    let _node = start(&flags);
    let probe = |path: &str| ask(metrics, None, "GET", path, "").filter(|(code, _)| *code == 200);
    until("readiness", || probe("/readyz"));
    probe("/livez").expect("it is alive");
    let (_, health) = probe("/health?exclude=NOSPACE&serializable=false").expect("the node is healthy");
    assert_eq!(health.trim(), r#"{"health":"true","reason":""}"#);
    let (_, metrics_page) = probe("/metrics").expect("a page for Prometheus");
    assert!(metrics_page.contains("etcd_server_has_leader 1"), "{metrics_page}");
    let (code, _) = ask(metrics, None, "POST", "/v3/kv/range", r#"{"key":"YQ=="}"#).unwrap();
    assert_eq!(code, 404, "the port for probes has no keys");

    let trust = tls::client(&authority.ca, Some((&client.cert, &client.key))).unwrap();
    for at in [clients, second] {
        until("a write", || put(at, Some(&trust)));
    }
    let nobody = tls::client(&authority.ca, None).unwrap();
    assert!(put(clients, Some(&nobody)).is_none() && put(clients, None).is_none());

    let file = dir.path().join("state.db");
    let mut export = Command::new(QUORATE);
    export.args(["export", "etcd"]).arg(&file).args(["--endpoint", &clients.to_string()]);
    export
        .arg("--tls-ca")
        .arg(&authority.ca)
        .arg("--tls-cert")
        .arg(&client.cert)
        .arg("--tls-key")
        .arg(&client.key);
    assert!(export.status().unwrap().success());
    assert_eq!(file.metadata().unwrap().len() % 512, 32, "a data file, and its checksum");
}

/// Goal: the server runs in a container whose runtime forbids io_uring, as all do by default, and loses no data there.
#[test]
fn a_container_needs_no_custom_seccomp_profile() {
    let (dir, peers, clients) = (scratch(), free_port(), free_port());
    let flags = member(dir.path(), "only", &[("only", peers, clients)], &[]);
    let run = || {
        let mut command = Command::new(QUORATE);
        Node(forbid_io_uring(command.arg("etcd").args(&flags)).spawn().unwrap())
    };
    let node = run();
    until("a write", || put(clients, None));
    drop(node); // With SIGKILL.
    let _node = run();
    let found = until("a read", || call(clients, None, "/v3/kv/range", json!({ "key": "YQ==" })));
    assert_eq!(found["kvs"][0]["value"], "Yg==", "{found}");
}

/// Goal: Debian's unit starts the server under the name `etcd`, with environment variables, and waits until it serves.
#[test]
fn systemd_is_notified_when_the_node_serves() {
    let dir = scratch();
    let (program, notified) = (dir.path().join("etcd"), dir.path().join("notify"));
    std::os::unix::fs::symlink(QUORATE, &program).unwrap();
    let socket = UnixDatagram::bind(&notified).unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(120))).unwrap();
    let (clients, peers) = (free_port(), free_port());
    let mut command = Command::new(program);
    command
        .env("ETCD_NAME", "host")
        .env("ETCD_DATA_DIR", dir.path().join("default"))
        .env("NOTIFY_SOCKET", notified);
    command.env("ETCD_LISTEN_CLIENT_URLS", format!("http://{clients}"));
    command.env("ETCD_ADVERTISE_CLIENT_URLS", format!("http://{clients}"));
    command.env("ETCD_LISTEN_PEER_URLS", format!("http://{peers}"));
    command.env("ETCD_INITIAL_ADVERTISE_PEER_URLS", format!("http://{peers}"));
    let _node = Node(command.spawn().unwrap());
    let mut said = [0; 64];
    let length = socket.recv(&mut said).expect("it says that it is ready");
    assert_eq!(&said[..length], b"READY=1");
    put(clients, None).expect("a ready node accepts writes");
    assert_eq!(members(clients).unwrap(), [("host".to_owned(), format!("http://{peers}"))]);
}

fn url(peers: SocketAddr) -> String {
    format!("http://localhost:{}", peers.port())
}

/// The flags of one of several members, whose addresses are host names.
fn member(dir: &Path, name: &str, cluster: &[(&str, SocketAddr, SocketAddr)], more: &[&str]) -> Vec<String> {
    let (_, peers, clients) = cluster.iter().find(|(known, ..)| *known == name).unwrap();
    let all: Vec<String> = cluster.iter().map(|(name, peers, _)| format!("{name}={}", url(*peers))).collect();
    let mut flags = vec![
        format!("--name={name}"),
        format!("--data-dir={}", dir.join(name).display()),
        format!("--initial-cluster={}", all.join(",")),
        format!("--initial-advertise-peer-urls={}", url(*peers)),
        format!("--listen-peer-urls=http://{peers}"),
        format!("--listen-client-urls=http://{clients}"),
        format!("--advertise-client-urls=http://{clients}"),
    ];
    flags.extend(more.iter().map(|flag| flag.to_string()));
    flags
}

/// Goal: founders find each other by host names, an added member joins, and a node with a new disk cannot pose as a member.
#[test]
fn members_found_a_cluster_and_others_join_it() {
    let scratch = scratch();
    let dir = scratch.path();
    let mut all: Vec<_> = ["c", "a", "b"].map(|name| (name, free_port(), free_port())).to_vec();
    let mut nodes: Vec<Node> = all.iter().map(|(name, ..)| start(&member(dir, name, &all, &[]))).collect();
    until("a write by each founder", || {
        all.iter().try_for_each(|(_, _, clients)| put(*clients, None).map(drop))
    });
    let known = |all: &[(&str, SocketAddr, SocketAddr)]| {
        let member = |(name, peers, _): &(&str, SocketAddr, _)| (name.to_string(), url(*peers));
        let mut known: Vec<_> = all.iter().map(member).collect();
        known.sort();
        known
    };
    until("all names", || (members(all[0].2)? == known(&all)).then_some(()));

    all.push(("d", free_port(), free_port()));
    let (_, peers, clients) = all[3];
    let joins = member(dir, "d", &all, &["--initial-cluster-state=existing"]);
    let why = fails(&joins);
    assert!(why.contains(&format!("etcdctl member add d --peer-urls={}", url(peers))), "{why}");
    // As in etcd, the members must have been linked for five seconds.
    let add = || call(all[0].2, None, "/v3/cluster/member/add", json!({ "peerURLs": [url(peers)] }));
    assert_eq!(until("a member more", add)["member"]["peerURLs"][0], url(peers));
    nodes.push(start(&joins));
    until("a write by the newcomer, and its name", || {
        put(clients, None)?;
        (members(clients)? == known(&all)).then_some(())
    });

    // A removed member ends by itself.
    let list = call(all[0].2, None, "/v3/cluster/member/list", json!({})).expect("the members");
    let found = list["members"].as_array().unwrap().iter().find(|member| member["name"] == "d");
    let removal = json!({ "ID": found.expect("the member has published its name")["ID"] });
    call(all[0].2, None, "/v3/cluster/member/remove", removal).expect("a member less");
    let mut removed = nodes.pop().unwrap();
    assert!(until("its end", || removed.0.try_wait().unwrap()).success());

    // A founder's disk is lost. A new node in its place might vote again where the old one has already voted.
    drop(nodes.remove(0));
    std::fs::remove_dir_all(dir.join("c")).unwrap();
    for state in ["new", "existing"] {
        let why = fails(&member(dir, "c", &all[..3], &[&format!("--initial-cluster-state={state}")]));
        assert!(why.contains("is member 3 already"), "{why}");
    }
}

/// Goal: members accept each other's certificates by the hosts that these name, as etcd does.
#[test]
fn peers_show_certificates_of_their_hosts() {
    let scratch = scratch();
    let authority = Authority::new(scratch.path(), "peers");
    let own = authority.issue("own", "/CN=member", "DNS:localhost", 30);
    let other = authority.issue("other", "/CN=member", "DNS:other.example", 30);
    let all = ["a", "b"].map(|name| (name, free_port(), free_port()));
    let run = |name: &str, papers: &support::pki::Papers| {
        let files = [("cert", &papers.cert), ("key", &papers.key), ("trusted-ca", &authority.ca)];
        let files = files.map(|(what, file)| format!("--peer-{what}-file={}", file.display()));
        let flags = member(scratch.path(), name, &all, &files.each_ref().map(String::as_str));
        let is_of_peers = |flag: &str| flag.contains("peer-urls") || flag.starts_with("--initial-cluster=");
        let secure = |flag: String| if is_of_peers(&flag) { flag.replace("http:", "https:") } else { flag };
        start(&flags.into_iter().map(secure).collect::<Vec<_>>())
    };
    let (_first, stranger) = (run("a", &own), run("b", &other));
    std::thread::sleep(Duration::from_secs(3));
    assert!(put(all[0].2, None).is_none(), "a certificate for another host was accepted");
    drop(stranger);
    let _second = run("b", &own);
    until("a write by each", || all.iter().try_for_each(|(_, _, clients)| put(*clients, None).map(drop)));
}

/// Goal: without certificates, the node creates some and keeps them over a restart; pages of other sites get no access.
#[test]
fn auto_tls_creates_certificates_and_browser_origins_are_checked() {
    let scratch = scratch();
    let all = ["a", "b"].map(|name| (name, free_port(), free_port()));
    let clear = free_port();
    let run = |name: &str| {
        let more =
            ["--auto-tls", "--peer-auto-tls", "--cors=http://ours.example", "--host-whitelist=ours.example"];
        let mut flags: Vec<String> = member(scratch.path(), name, &all, &more)
            .into_iter()
            .map(|flag| match flag.contains("cors") {
                true => flag,
                false => flag.replace("http:", "https:"),
            })
            .collect();
        if name == "a" {
            let listen = flags.iter_mut().find(|flag| flag.starts_with("--listen-client-urls")).unwrap();
            *listen += &format!(",http://{clear}");
        }
        start(&flags)
    };
    let (first, _second) = (run("a"), run("b"));
    let made = scratch.path().join("a/fixtures/client/cert.pem");
    until("a certificate", || made.exists().then_some(()));
    let trust = until("a whole one", || tls::client(&made, None).ok());
    until("a write in TLS", || put(all[0].2, Some(&trust)));
    let before = std::fs::read(&made).unwrap();
    drop(first);
    let _first = run("a");
    until("a write after a restart", || put(all[0].2, Some(&trust)));
    assert_eq!(std::fs::read(&made).unwrap(), before);

    let ask = |host: &str, origin: &str| {
        let text = format!(
            "GET /version HTTP/1.1\r\nHost: {host}:1\r\nOrigin: {origin}\r\nConnection: close\r\n\r\n"
        );
        request(clear, None, &text).unwrap()
    };
    let allowed = "Access-Control-Allow-Origin: http://ours.example\r\n";
    let ours = ask("ours.example", "http://ours.example");
    assert!(ours.starts_with("HTTP/1.1 200") && ours.contains(allowed), "{ours}");
    assert!(!ask("ours.example", "http://other.example").contains("Access-Control"));
    let rebound = ask("other.example", "http://other.example");
    assert!(
        rebound.starts_with("HTTP/1.1 421") && rebound.contains("--host-whitelist \"other.example\""),
        "{rebound}"
    );
}

/// Goal: a node never starts beside data that etcd wrote, and the command that its error message names imports that data.
#[test]
fn existing_etcd_data_must_be_imported_and_is_never_ignored() {
    let scratch = scratch();
    let member_dir = scratch.path().join("a/member/snap");
    std::fs::create_dir_all(&member_dir).unwrap();
    let packed = std::fs::read(concat!(env!("CARGO_MANIFEST_DIR"), "/src/bolt/captured/once.db.gz")).unwrap();
    let mut unpacked = Vec::new();
    flate2::read::GzDecoder::new(&packed[..]).read_to_end(&mut unpacked).unwrap();
    let file = member_dir.join("db");
    std::fs::write(&file, unpacked).unwrap();
    let flags = member(scratch.path(), "a", &[("a", free_port(), free_port())], &[]);
    let why = fails(&flags);
    assert!(why.contains(&format!("quorate import etcd {}", file.display())), "{why}");
    assert_eq!(std::fs::read_dir(scratch.path().join("a")).unwrap().count(), 1, "nothing was begun");

    let mut import = Command::new(QUORATE);
    assert!(import.args(["import", "etcd"]).arg(&file).arg("--").args(&flags).status().unwrap().success());
    let _node = start(&flags);
    let clients = flags.last().unwrap().rsplit_once('/').unwrap().1.parse().unwrap();
    let all = json!({ "key": "AA==", "range_end": "AA==", "count_only": true });
    let found = until("the keys", || call(clients, None, "/v3/kv/range", all.clone()));
    assert!(found["count"].as_str().is_some_and(|count| count != "0"), "{found}");
}
