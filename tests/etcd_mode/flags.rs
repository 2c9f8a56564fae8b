//! Flags and commands that few installations use.

use std::os::unix::net::UnixStream;

use super::*;

fn get(at: SocketAddr) -> Option<Value> {
    call(at, None, "/v3/kv/range", json!({ "key": "YQ==" }))
}

/// Returns the response to a request without a body. `None`: nothing listens there.
pub fn ask_socket(socket: &Path, method: &str, path: &str) -> Option<String> {
    let (mut stream, mut answer) = (UnixStream::connect(socket).ok()?, String::new());
    write!(stream, "{method} {path} HTTP/1.1\r\nConnection: close\r\nContent-Length: 0\r\n\r\n").ok()?;
    stream.read_to_string(&mut answer).ok().map(|_| answer)
}

fn start_logging(flags: &[String], log: &Path) -> Node {
    let mut command = Command::new(QUORATE);
    Node(command.arg("etcd").args(flags).stderr(std::fs::File::create(log).unwrap()).spawn().unwrap())
}

/// Goal: the last member keeps its data and goes on alone, and neither old members nor a forgotten flag disturb it.
#[test]
fn a_forced_cluster_has_the_data_and_a_new_identity() {
    let scratch = scratch();
    let (dir, all) = (scratch.path(), ["a", "b"].map(|name| (name, free_port(), free_port())));
    let (at, log) = (all[1].2, dir.join("log"));
    let b = start_logging(&member(dir, "b", &all, &[]), &log);
    let waits = format!("waiting for node 1 at localhost:{}", all[0].1.port());
    until("a line about the other founder", || {
        std::fs::read_to_string(&log).unwrap().contains(&waits).then_some(())
    });
    let a = start(&member(dir, "a", &all, &[]));
    until("a write", || put(at, None));
    let before = until("a read", || get(at));
    drop((a, b));

    let forced = member(dir, "b", &all, &["--force-new-cluster"]);
    let b = start(&forced);
    let after = until("a read without the other member", || get(at));
    assert_eq!(after["kvs"], before["kvs"]);
    assert_ne!(after["header"]["cluster_id"], before["header"]["cluster_id"]);
    let _a = start(&member(dir, "a", &all, &[]));
    until("a write", || put(at, None));
    assert_eq!(members(at).unwrap().len(), 1);
    assert_eq!(put(all[0].2, None), None, "the old member has no majority");
    let last = until("a read", || get(at));
    drop(b);

    // As if the last stage had been interrupted.
    let (data, entering) = (dir.join("b"), dir.join("b/forced-in"));
    std::fs::create_dir(&entering).unwrap();
    let files = std::fs::read_dir(&data).unwrap().map(Result::unwrap);
    for file in
        files.filter(|file| file.file_name().to_string_lossy().starts_with("segment")).collect::<Vec<_>>()
    {
        std::fs::rename(file.path(), entering.join(file.file_name())).unwrap();
    }
    let _b = start(&forced);
    let again = until("a read", || get(at));
    assert_eq!(
        (&again["kvs"], &again["header"]["cluster_id"]),
        (&last["kvs"], &last["header"]["cluster_id"])
    );
}

#[test]
fn a_unix_socket_serves_also_after_a_kill() {
    let (dir, peers) = (tempfile::tempdir().unwrap(), free_port()); // The path of a socket must be short.
    let (scratch, socket) = (scratch(), dir.path().join("socket"));
    let mut flags = member(scratch.path(), "a", &[("a", peers, peers)], &[]);
    flags.extend(
        ["listen", "advertise"].map(|what| format!("--{what}-client-urls=unix://{}", socket.display())),
    );
    for _ in 0..2 {
        let _node = start(&flags);
        until("health", || ask_socket(&socket, "GET", "/health").filter(|said| said.contains("\"true\"")));
        assert!(ask_socket(&socket, "GET", "/debug/vars").unwrap().contains("StateLeader"));
    }
}

#[test]
fn idle_tokens_end_and_streams_are_limited() {
    let (scratch, at) = (scratch(), free_port());
    let more = ["--auth-token-ttl=3", "--max-concurrent-streams=77"];
    let _node = start(&member(scratch.path(), "a", &[("a", free_port(), at)], &more));
    until("a write", || put(at, None));
    let (mut stream, mut settings) = (TcpStream::connect(at).unwrap(), [0; 21]);
    stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").unwrap();
    stream.read_exact(&mut settings).unwrap();
    assert_eq!(settings[15..], [0, 3, 0, 0, 0, 77]);

    let log_in = enable_auth(at, None);
    let (used, idle) = (log_in(), log_in());
    let works = |token: &str| {
        let head = format!("POST /v3/kv/range HTTP/1.1\r\nAuthorization: {token}\r\nConnection: close\r\n");
        request(at, None, &format!("{head}Content-Length: 14\r\n\r\n{{\"key\":\"YQ==\"}}"))
            .unwrap()
            .starts_with("HTTP/1.1 200")
    };
    for _ in 0..25 {
        assert!(works(&used));
        std::thread::sleep(Duration::from_millis(200));
    }
    assert!(!works(&idle));
}

/// Returns a function that logs in as root.
fn enable_auth(at: SocketAddr, tls: Option<&Trust>) -> impl Fn() -> String {
    let auth = move |path: &str, body| call(at, tls, &format!("/v3/auth/{path}"), body).expect(path);
    let root = json!({ "name": "root", "password": "secret" });
    auth("user/add", root.clone());
    auth("user/grant", json!({ "user": "root", "role": "root" }));
    auth("enable", json!({}));
    move || auth("authenticate", root.clone())["token"].as_str().unwrap().to_owned()
}

/// Goal: a certificate made by `openssl req -x509` serves as a client's if the authority file has it, and as the key of tokens.
#[test]
fn self_signed_certificates_are_accepted_where_they_are_trusted() {
    let (scratch, plain, secure) = (scratch(), free_port(), free_port());
    let dir = scratch.path();
    let [known, unknown] = ["known", "unknown"].map(|name| Authority::new(dir, name));
    let server = known.issue("server", "/CN=server", "IP:127.0.0.1", 30);
    let key_of = |authority: &Authority| authority.ca.with_extension("key");
    let mut flags = member(dir, "a", &[("a", free_port(), plain)], &["--client-cert-auth"]);
    flags.extend([
        format!("--listen-client-urls=http://{plain},https://{secure}"),
        format!("--cert-file={}", server.cert.display()),
        format!("--key-file={}", server.key.display()),
        format!("--trusted-ca-file={}", known.ca.display()),
        format!(
            "--auth-token=jwt,sign-method=ES256,pub-key={},priv-key={}",
            unknown.ca.display(),
            key_of(&unknown).display()
        ),
    ]);
    let _node = start(&flags);
    let as_client = |own: &Authority| tls::client(&known.ca, Some((&own.ca, &key_of(own)))).unwrap();
    until("a write", || put(secure, Some(&as_client(&known))));
    assert_eq!(put(secure, Some(&as_client(&unknown))), None);
    assert_eq!(enable_auth(plain, None)().split('.').count(), 3);
}

#[test]
fn the_gateway_passes_over_dead_members() {
    let (scratch, at, dead) = (scratch(), free_port(), free_port());
    let _node = start(&member(scratch.path(), "a", &[("a", free_port(), at)], &[]));
    until("a write", || put(at, None));
    for command in ["gateway", "grpc-proxy"] {
        let proxy = free_port();
        let flags = [
            command.into(),
            "start".into(),
            format!("--listen-addr={proxy}"),
            format!("--endpoints={dead},http://{at}"),
        ];
        let _proxy = start(&flags);
        until("the proxy", || TcpStream::connect(proxy).ok());
        assert!((0..4).all(|_| put(proxy, None).is_some()));
    }
    assert!(fails(&["grpc-proxy", "start", "--namespace=a"].map(String::from)).contains("--namespace"));
}
