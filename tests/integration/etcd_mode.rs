//! Tests of `quorate etcd` as a drop-in replacement for etcd. They start real processes with the
//! command lines that tools such as kubeadm generate for etcd, changing only the ports.

mod flags;

use std::fs::File;
use std::net::SocketAddr;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::Command;

use quorate_tls as tls;
use serde_json::{Value, json};
use testkit::certificates::{Authority, Credentials};
use testkit::http::{self, Response};
use testkit::seccomp::forbid_io_uring;
use testkit::{
    Process, TIMEOUT, TlsConfig, assert_contains, free_port, program, quorate, run_failing, run_ok,
    temp_dir, wait_for, wait_until,
};

/// Starts a node that logs to a file beside its data directory.
fn start(flags: &[String]) -> Process {
    let data = flags.iter().find_map(|flag| flag.strip_prefix("--data-dir=")).unwrap();
    Process::spawn_logged(quorate(&["etcd"]).args(flags), &Path::new(data).with_extension("log"))
}

/// Runs a node that must exit with an error, and returns its stderr.
fn expect_failure(flags: &[String]) -> String {
    run_failing(quorate(&["etcd"]).args(flags))
}

/// Calls etcd's HTTP gateway, and returns the JSON response. Returns `None` if the call fails.
fn call(addr: SocketAddr, tls: Option<&TlsConfig>, path: &str, body: Value) -> Option<Value> {
    Some(
        http::request(addr, tls, &format!("POST {path}"), "", body.to_string().as_bytes())?
            .ok()?
            .json(),
    )
}

fn put(addr: SocketAddr, tls: Option<&TlsConfig>) -> Option<Value> {
    call(addr, tls, "/v3/kv/put", json!({ "key": "YQ==", "value": "Yg==" }))
}

fn await_write(addr: SocketAddr, tls: Option<&TlsConfig>) {
    wait_for("a write", || put(addr, tls));
}

fn get(addr: SocketAddr) -> Option<Value> {
    call(addr, None, "/v3/kv/range", json!({ "key": "YQ==" }))
}

/// The name and peer URL of each member.
fn members(addr: SocketAddr) -> Option<Vec<(String, String)>> {
    let list = call(addr, None, "/v3/cluster/member/list", json!({}))?;
    let as_string = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let entries = list["members"].as_array()?.iter();
    let mut entries: Vec<_> = entries
        .map(|member| (as_string(&member["name"]), as_string(&member["peerURLs"][0])))
        .collect();
    entries.sort();
    Some(entries)
}

/// Checks that quorate runs with the flags of kubeadm's static etcd pod, that the pod's health
/// probes succeed, and that the metrics port exposes no keys.
#[test]
fn the_kubeadm_pod_runs_with_only_the_program_replaced() {
    let dir = temp_dir();
    let authority = Authority::new(dir.path(), "etcd-ca");
    let server_credentials =
        authority.issue("server", "/CN=cp1", &["cp1", "localhost", "127.0.0.1"], 30);
    let peer_credentials =
        authority.issue("peer", "/CN=cp1", &["cp1", "localhost", "127.0.0.1"], 30);
    let client_credentials =
        authority.issue("apiserver-etcd-client", "/CN=kube-apiserver", &["client"], 30);
    let client_addr = free_port();
    let second_addr = free_port();
    let peer_addr = free_port();
    let metrics_addr = free_port();
    let ca = authority.ca.display();
    let data = dir.join("data");
    let flags = [
        format!("--advertise-client-urls=https://{client_addr}"),
        format!("--cert-file={}", server_credentials.cert.display()),
        "--client-cert-auth=true".into(),
        format!("--data-dir={}", data.display()),
        "--experimental-initial-corrupt-check=true".into(),
        "--experimental-watch-progress-notify-interval=5s".into(),
        format!("--initial-advertise-peer-urls=https://{peer_addr}"),
        format!("--initial-cluster=cp1=https://{peer_addr}"),
        format!("--key-file={}", server_credentials.key.display()),
        format!("--listen-client-urls=https://{client_addr},https://{second_addr}"),
        format!("--listen-metrics-urls=http://{metrics_addr}"),
        format!("--listen-peer-urls=https://{peer_addr}"),
        "--name=cp1".into(),
        format!("--peer-cert-file={}", peer_credentials.cert.display()),
        "--peer-client-cert-auth=true".into(),
        format!("--peer-key-file={}", peer_credentials.key.display()),
        format!("--peer-trusted-ca-file={ca}"),
        "--snapshot-count=10000".into(),
        format!("--trusted-ca-file={ca}"),
    ];
    let _node = start(&flags);
    let probe = |path: &str| {
        http::request(metrics_addr, None, &format!("GET {path}"), "", b"").and_then(Response::ok)
    };
    wait_for("readiness", || probe("/readyz"));
    probe("/livez").expect("it is alive");
    let health = probe("/health?exclude=NOSPACE&serializable=false").expect("the node is healthy");
    assert_eq!(health.text().trim(), r#"{"health":"true","reason":""}"#);
    assert_contains(
        &probe("/metrics").expect("a metrics page").text(),
        &["etcd_server_has_leader 1"],
    );
    let response =
        http::request(metrics_addr, None, "POST /v3/kv/range", "", br#"{"key":"YQ=="}"#).unwrap();
    assert_eq!(response.status, 404, "the metrics port must not serve keys");

    let tls_config = authority.client_config(Some(&client_credentials));
    for addr in [client_addr, second_addr] {
        await_write(addr, Some(&tls_config));
    }
    let anonymous_tls = authority.client_config(None);
    assert!(put(client_addr, Some(&anonymous_tls)).is_none() && put(client_addr, None).is_none());

    let file = dir.join("state.db");
    let mut export_command = quorate(&["export", "etcd"]);
    export_command.arg(&file).args(["--endpoint", &client_addr.to_string()]);
    export_command
        .arg("--tls-ca")
        .arg(&authority.ca)
        .arg("--tls-cert")
        .arg(&client_credentials.cert)
        .arg("--tls-key")
        .arg(&client_credentials.key);
    run_ok(&mut export_command);
    assert_eq!(file.metadata().unwrap().len() % 512, 32, "a data file, and its checksum");
}

/// Checks that the server runs, and keeps its data across a kill, when io_uring is forbidden.
/// Container runtimes forbid it by default.
#[test]
fn a_container_needs_no_custom_seccomp_profile() {
    let dir = temp_dir();
    let member = Member::new("only");
    let flags = member.flags(dir.path(), &[member], &[]);
    let run = || {
        Process::spawn_logged(forbid_io_uring(quorate(&["etcd"]).args(&flags)), &dir.join("log"))
    };
    let node = run();
    await_write(member.client_addr, None);
    drop(node); // Sends SIGKILL.
    let _node = run();
    let result = wait_for("a read", || get(member.client_addr));
    assert_eq!(result["kvs"][0]["value"], "Yg==", "{result}");
}

/// Starts the server as Debian's systemd unit does: under the name `etcd`, and configured by
/// environment variables. The server must notify systemd when it is ready.
#[test]
fn systemd_is_notified_when_the_node_serves() {
    let dir = temp_dir();
    let link = dir.join("etcd");
    let notify_path = dir.join("notify");
    std::os::unix::fs::symlink(program(), &link).unwrap();
    let socket = UnixDatagram::bind(&notify_path).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    let client_addr = free_port();
    let peer_addr = free_port();
    let mut command = Command::new(link);
    command
        .env("ETCD_NAME", "host")
        .env("ETCD_DATA_DIR", dir.join("default"))
        .env("NOTIFY_SOCKET", notify_path);
    command.env("ETCD_LISTEN_CLIENT_URLS", format!("http://{client_addr}"));
    command.env("ETCD_ADVERTISE_CLIENT_URLS", format!("http://{client_addr}"));
    command.env("ETCD_LISTEN_PEER_URLS", format!("http://{peer_addr}"));
    command.env("ETCD_INITIAL_ADVERTISE_PEER_URLS", format!("http://{peer_addr}"));
    let _node = Process::spawn_logged(&mut command, &dir.join("log"));
    let mut output = [0; 64];
    let length = socket.recv(&mut output).expect("it says that it is ready");
    assert_eq!(&output[..length], b"READY=1");
    put(client_addr, None).expect("a ready node accepts writes");
    assert_eq!(members(client_addr).unwrap(), [("host".to_owned(), format!("http://{peer_addr}"))]);
}

#[derive(Clone, Copy)]
struct Member {
    name: &'static str,
    peer_addr: SocketAddr,
    client_addr: SocketAddr,
}

impl Member {
    fn new(name: &'static str) -> Member {
        Member { name, peer_addr: free_port(), client_addr: free_port() }
    }

    /// The advertised peer URL, which uses a host name.
    fn peer_url(&self) -> String {
        format!("http://localhost:{}", self.peer_addr.port())
    }

    /// The etcd flags that start this member. `cluster` lists the initial members.
    fn flags(&self, dir: &Path, cluster: &[Member], extra_args: &[&str]) -> Vec<String> {
        let Member { name, peer_addr, client_addr } = self;
        let peer_urls = Vec::from_iter(
            cluster.iter().map(|member| format!("{}={}", member.name, member.peer_url())),
        );
        let mut flags = vec![
            format!("--name={name}"),
            format!("--data-dir={}", dir.join(name).display()),
            format!("--initial-cluster={}", peer_urls.join(",")),
            format!("--initial-advertise-peer-urls={}", self.peer_url()),
            format!("--listen-peer-urls=http://{peer_addr}"),
            format!("--listen-client-urls=http://{client_addr}"),
            format!("--advertise-client-urls=http://{client_addr}"),
        ];
        flags.extend(extra_args.iter().map(|flag| flag.to_string()));
        flags
    }
}

/// Checks that the initial members find each other by host name, that an added member joins, and
/// that a member that has lost its disk cannot rejoin under its old identity.
#[test]
fn members_bootstrap_a_cluster_and_others_join() {
    let dir = &temp_dir();
    let mut cluster = ["c", "a", "b"].map(Member::new).to_vec();
    let first_member = cluster[0];
    let mut nodes: Vec<Process> =
        cluster.iter().map(|member| start(&member.flags(dir, &cluster, &[]))).collect();
    cluster.iter().for_each(|member| await_write(member.client_addr, None));
    let await_member_list = |addr, cluster: &[Member]| {
        let mut expected_members = Vec::from_iter(
            cluster.iter().map(|member| (member.name.to_owned(), member.peer_url())),
        );
        expected_members.sort();
        wait_for("the names of all members", || {
            members(addr).filter(|list| *list == expected_members)
        });
    };
    await_member_list(first_member.client_addr, &cluster);

    let joining_member = Member::new("d");
    cluster.push(joining_member);
    let join_flags = joining_member.flags(dir, &cluster, &["--initial-cluster-state=existing"]);
    let advice = format!("etcdctl member add d --peer-urls={}", joining_member.peer_url());
    assert_contains(&expect_failure(&join_flags), &[&advice]);
    // As in etcd, adding a member requires that the members have been connected for five seconds.
    let add_member = || {
        call(
            first_member.client_addr,
            None,
            "/v3/cluster/member/add",
            json!({ "peerURLs": [joining_member.peer_url()] }),
        )
    };
    assert_eq!(
        wait_for("the addition of a member", add_member)["member"]["peerURLs"][0],
        joining_member.peer_url()
    );
    nodes.push(start(&join_flags));
    await_write(joining_member.client_addr, None);
    await_member_list(joining_member.client_addr, &cluster);

    // A removed member exits by itself.
    let member_list = call(first_member.client_addr, None, "/v3/cluster/member/list", json!({}))
        .expect("the members");
    let added_member =
        member_list["members"].as_array().unwrap().iter().find(|member| member["name"] == "d");
    let removal = json!({ "ID": added_member.expect("the member has published its name")["ID"] });
    call(first_member.client_addr, None, "/v3/cluster/member/remove", removal)
        .expect("the member is removed");
    assert!(nodes.pop().unwrap().await_exit().success());

    // An initial member loses its disk. It must not restart empty, because it might then vote twice
    // in one epoch.
    drop(nodes.remove(0));
    std::fs::remove_dir_all(dir.join("c")).unwrap();
    for state in ["new", "existing"] {
        let flags =
            first_member.flags(dir, &cluster[..3], &[&format!("--initial-cluster-state={state}")]);
        assert_contains(&expect_failure(&flags), &["is member 3 already"]);
    }
}

/// Checks that members verify the host names in each other's certificates, as etcd's members do.
#[test]
fn peer_certificates_must_match_their_hosts() {
    let tmp = temp_dir();
    let authority = Authority::new(tmp.path(), "peers");
    let valid_cert = authority.issue("own", "/CN=member", &["localhost"], 30);
    let wrong_cert = authority.issue("other", "/CN=member", &["other.example"], 30);
    let cluster @ [a, b] = ["a", "b"].map(Member::new);
    let run = |member: Member, credentials: &Credentials| {
        let files =
            [("cert", &credentials.cert), ("key", &credentials.key), ("trusted-ca", &authority.ca)];
        let files = files.map(|(kind, file)| format!("--peer-{kind}-file={}", file.display()));
        let flags = member.flags(tmp.path(), &cluster, &files.each_ref().map(String::as_str));
        let is_peer_flag =
            |flag: &str| flag.contains("peer-urls") || flag.starts_with("--initial-cluster=");
        let to_https =
            |flag: String| if is_peer_flag(&flag) { flag.replace("http:", "https:") } else { flag };
        start(&flags.into_iter().map(to_https).collect::<Vec<_>>())
    };
    let _first = run(a, &valid_cert);
    let impostor = run(b, &wrong_cert);
    wait_until("the links in both directions are rejected", || {
        let log = std::fs::read_to_string(tmp.join("a.log")).unwrap();
        log.contains("does not name the dialled node") && log.contains("or that node's host")
    });
    drop(impostor);
    let _second = run(b, &valid_cert);
    cluster.iter().for_each(|member| await_write(member.client_addr, None));
}

/// Checks that `--auto-tls` generates certificates that survive a restart, and that web pages from
/// origins not listed in `--cors` get no access.
#[test]
fn auto_tls_creates_certificates_and_browser_origins_are_checked() {
    let tmp = temp_dir();
    let cluster @ [a, b] = ["a", "b"].map(Member::new);
    let plain_addr = free_port();
    let run = |member: Member| {
        let extra_args = [
            "--auto-tls",
            "--peer-auto-tls",
            "--cors=http://ours.example",
            "--host-whitelist=ours.example",
        ];
        let to_https = |flag: String| {
            if flag.contains("cors") { flag } else { flag.replace("http:", "https:") }
        };
        let mut flags = Vec::from_iter(
            member.flags(tmp.path(), &cluster, &extra_args).into_iter().map(to_https),
        );
        if member.name == "a" {
            let listen_flag =
                flags.iter_mut().find(|flag| flag.starts_with("--listen-client-urls")).unwrap();
            *listen_flag += &format!(",http://{plain_addr}");
        }
        start(&flags)
    };
    let first_node = run(a);
    let _second = run(b);
    let cert_path = tmp.join("a/fixtures/client/cert.pem");
    wait_for("a certificate", || cert_path.exists().then_some(()));
    let tls_config =
        wait_for("a complete certificate", || tls::client_config(&cert_path, None).ok());
    wait_for("a write in TLS", || put(a.client_addr, Some(&tls_config)));
    let original_cert = std::fs::read(&cert_path).unwrap();
    drop(first_node);
    let _first = run(a);
    wait_for("a write after a restart", || put(a.client_addr, Some(&tls_config)));
    assert_eq!(std::fs::read(&cert_path).unwrap(), original_cert);

    let get_version = |host: &str, origin: &str| {
        http::request(
            plain_addr,
            None,
            "GET /version",
            &format!("Host: {host}:1\r\nOrigin: {origin}\r\n"),
            b"",
        )
        .unwrap()
    };
    let allow_origin_header = "Access-Control-Allow-Origin: http://ours.example\r\n";
    let response = get_version("ours.example", "http://ours.example");
    assert!(
        response.status == 200 && response.head.contains(allow_origin_header),
        "{}",
        response.head
    );
    assert!(!get_version("ours.example", "http://other.example").head.contains("Access-Control"));
    let rebinding_response = get_version("other.example", "http://other.example");
    assert_eq!(rebinding_response.status, 421);
    assert_contains(&rebinding_response.text(), &["--host-whitelist \"other.example\""]);
}

/// Checks that a node refuses to start in a directory with etcd's data, and that the command
/// suggested in the error message imports that data.
#[test]
fn existing_etcd_data_must_be_imported_and_is_never_ignored() {
    let tmp = temp_dir();
    let member_dir = tmp.join("a/member/snap");
    std::fs::create_dir_all(&member_dir).unwrap();
    let gzip_file = File::open(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/src/protocols/etcd/bolt/captured/once.db.gz"
    ))
    .unwrap();
    let file = member_dir.join("db");
    std::io::copy(&mut flate2::read::GzDecoder::new(gzip_file), &mut File::create(&file).unwrap())
        .unwrap();
    let member = Member::new("a");
    let flags = member.flags(tmp.path(), &[member], &[]);
    assert_contains(&expect_failure(&flags), &[&format!("quorate import etcd {}", file.display())]);
    assert_eq!(std::fs::read_dir(tmp.join("a")).unwrap().count(), 1, "the node has created files");

    run_ok(quorate(&["import", "etcd"]).arg(&file).arg("--").args(&flags));
    let _node = start(&flags);
    let count_request = json!({ "key": "AA==", "range_end": "AA==", "count_only": true });
    let result = wait_for("the keys", || {
        call(member.client_addr, None, "/v3/kv/range", count_request.clone())
    });
    assert!(result["count"].as_str().is_some_and(|count| count != "0"), "{result}");
}
