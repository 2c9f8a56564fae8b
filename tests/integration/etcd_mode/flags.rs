//! Tests of the etcd flags and commands that few installations use.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use super::*;

/// Starts a cluster of one member, and waits until it accepts writes. Returns its process and its
/// client address.
fn start_single(dir: &Path, extra_args: &[&str]) -> (Process, SocketAddr) {
    let member = Member::new("a");
    let process = start(&member.flags(dir, &[member], extra_args));
    await_write(member.client_addr, None);
    (process, member.client_addr)
}

/// Checks that with `--force-new-cluster`, the surviving member keeps its data and continues alone
/// under a new cluster id. Neither a former member nor a restart with the flag still set may
/// disturb it.
#[test]
fn a_forced_cluster_has_the_data_and_a_new_identity() {
    let tmp = temp_dir();
    let dir = tmp.path();
    let cluster = ["a", "b"].map(Member::new);
    let [lost_member, survivor] = cluster;
    let addr = survivor.client_addr;
    let log = dir.join("b.log");
    let survivor_node = start(&survivor.flags(dir, &cluster, &[]));
    let waiting_line = format!("waiting for node 1 at localhost:{}", lost_member.peer_addr.port());
    wait_for("a log line", || {
        std::fs::read_to_string(&log).ok().filter(|text| text.contains(&waiting_line))
    });
    let lost_node = start(&lost_member.flags(dir, &cluster, &[]));
    await_write(addr, None);
    let read_before_force = wait_for("a read", || get(addr));
    drop((lost_node, survivor_node));

    let forced_flags = survivor.flags(dir, &cluster, &["--force-new-cluster"]);
    let survivor_node = start(&forced_flags);
    let read_after_force = wait_for("a read without the other member", || get(addr));
    assert_eq!(read_after_force["kvs"], read_before_force["kvs"]);
    assert_ne!(read_after_force["header"]["cluster_id"], read_before_force["header"]["cluster_id"]);
    let _lost_node = start(&lost_member.flags(dir, &cluster, &[]));
    await_write(addr, None);
    assert_eq!(members(addr).unwrap().len(), 1);
    assert_eq!(put(lost_member.client_addr, None), None, "the old member has no majority");
    let read_before_crash = wait_for("a read", || get(addr));
    drop(survivor_node);

    // Simulate a crash in the last step of `--force-new-cluster`.
    let data = dir.join("b");
    let staging_dir = dir.join("b/forced-in");
    std::fs::create_dir(&staging_dir).unwrap();
    let files = std::fs::read_dir(&data).unwrap().map(Result::unwrap);
    for file in files
        .filter(|file| file.file_name().to_string_lossy().starts_with("segment"))
        .collect::<Vec<_>>()
    {
        std::fs::rename(file.path(), staging_dir.join(file.file_name())).unwrap();
    }
    let _survivor_node = start(&forced_flags);
    let read_after_crash = wait_for("a read", || get(addr));
    assert_eq!(
        (&read_after_crash["kvs"], &read_after_crash["header"]["cluster_id"]),
        (&read_before_crash["kvs"], &read_before_crash["header"]["cluster_id"])
    );
}

#[test]
fn a_unix_socket_is_reusable_after_a_kill() {
    // Use the system's temporary directory, because a socket's path must be short.
    let dir = tempfile::tempdir().unwrap();
    let member = Member::new("a");
    let tmp = temp_dir();
    let socket = dir.path().join("socket");
    let mut flags = member.flags(tmp.path(), &[member], &[]);
    flags.extend(
        ["listen", "advertise"]
            .map(|kind| format!("--{kind}-client-urls=unix://{}", socket.display())),
    );
    for _ in 0..2 {
        let _node = start(&flags);
        let request = |call| {
            Some(http::request_on(UnixStream::connect(&socket).ok()?, call, "", b"")?.text())
        };
        wait_for("a healthy node", || {
            request("GET /health").filter(|body| body.contains("\"true\""))
        });
        assert_contains(&request("GET /debug/vars").unwrap(), &["StateLeader"]);
    }
}

#[test]
fn idle_tokens_expire_and_streams_are_limited() {
    let tmp = temp_dir();
    let (_node, addr) =
        start_single(tmp.path(), &["--auth-token-ttl=3", "--max-concurrent-streams=77"]);
    let mut stream = TcpStream::connect(addr).unwrap();
    let mut settings = [0; 21];
    stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").unwrap();
    stream.read_exact(&mut settings).unwrap();
    assert_eq!(settings[15..], [0, 3, 0, 0, 0, 77]);

    let log_in = enable_auth(addr);
    let idle_token = log_in();
    let used_token = log_in();
    let is_accepted = |token: &str| {
        let header = format!("Authorization: {token}\r\n");
        http::request(addr, None, "POST /v3/kv/range", &header, br#"{"key":"YQ=="}"#)
            .unwrap()
            .status
            == 200
    };
    // Asking whether the idle token has expired would renew it, so the test outlasts its TTL.
    let started_at = Instant::now();
    while started_at.elapsed() < Duration::from_secs(5) {
        assert!(is_accepted(&used_token));
        std::thread::sleep(Duration::from_millis(200));
    }
    assert!(!is_accepted(&idle_token));
}

/// Enables authentication. Returns a function that logs in as root and returns the token.
fn enable_auth(addr: SocketAddr) -> impl Fn() -> String {
    let call_auth =
        move |path: &str, body| call(addr, None, &format!("/v3/auth/{path}"), body).expect(path);
    let root_login = json!({ "name": "root", "password": "secret" });
    call_auth("user/add", root_login.clone());
    call_auth("user/grant", json!({ "user": "root", "role": "root" }));
    call_auth("enable", json!({}));
    move || call_auth("authenticate", root_login.clone())["token"].as_str().unwrap().to_owned()
}

/// Checks that a self-signed certificate (`openssl req -x509`) is accepted from a client only if
/// the trusted CA file contains it. Such a certificate can also serve as the public key for JSON
/// Web Tokens.
#[test]
fn self_signed_certificates_are_accepted_where_they_are_trusted() {
    let tmp = temp_dir();
    let member = Member::new("a");
    let tls_addr = free_port();
    let dir = tmp.path();
    let plain_addr = member.client_addr;
    let [trusted_ca, untrusted_ca] = ["known", "unknown"].map(|name| Authority::new(dir, name));
    let server_credentials = trusted_ca.issue("server", "/CN=server", &["127.0.0.1"], 30);
    let Credentials { cert: jwt_cert, key: jwt_key } = untrusted_ca.credentials();
    let mut flags = member.flags(dir, &[member], &["--client-cert-auth"]);
    flags.extend([
        format!("--listen-client-urls=http://{plain_addr},https://{tls_addr}"),
        format!("--cert-file={}", server_credentials.cert.display()),
        format!("--key-file={}", server_credentials.key.display()),
        format!("--trusted-ca-file={}", trusted_ca.ca.display()),
        format!(
            "--auth-token=jwt,sign-method=ES256,pub-key={},priv-key={}",
            jwt_cert.display(),
            jwt_key.display()
        ),
    ]);
    let _node = start(&flags);
    let client_config_for =
        |identity: &Authority| trusted_ca.client_config(Some(&identity.credentials()));
    wait_for("a write", || put(tls_addr, Some(&client_config_for(&trusted_ca))));
    assert_eq!(put(tls_addr, Some(&client_config_for(&untrusted_ca))), None);
    assert_eq!(enable_auth(plain_addr)().split('.').count(), 3);
}

#[test]
fn gateway_skips_dead_members() {
    let tmp = temp_dir();
    let dead_addr = free_port();
    let (_node, addr) = start_single(tmp.path(), &[]);
    for command in ["gateway", "grpc-proxy"] {
        let proxy_addr = free_port();
        let flags = [
            format!("--listen-addr={proxy_addr}"),
            format!("--endpoints={dead_addr},http://{addr}"),
        ];
        let _proxy = Process::spawn_logged(
            quorate(&["etcd", command, "start"]).args(flags),
            &tmp.join("proxy.log"),
        );
        wait_for("the proxy", || TcpStream::connect(proxy_addr).ok());
        assert!((0..4).all(|_| put(proxy_addr, None).is_some()));
    }
    assert!(
        expect_failure(&["grpc-proxy", "start", "--namespace=a"].map(String::from))
            .contains("--namespace")
    );
}
