//! Tests the admin port of a real node: which identity may make which calls, which errors denied callers get, and what the audit
//! log records. Also tests that slow clients do not block others.

#[allow(dead_code, reason = "each binary of tests uses its part")]
mod support;

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use quorate_base::Permission;
use quorate_doors::zk::pages::COMMANDS;
use quorate_runtime::admin::ENDPOINTS;
use quorate_tls::{self as tls, Socket};
use support::cluster::{QUORATE, get};
use support::pki::{Authority, Credentials};
use support::poll_until;
use support::ports::free_port;

const TIMEOUT: Duration = Duration::from_secs(120);

struct Server {
    child: Child,
    admin: SocketAddr,
    log: PathBuf,
}

impl Server {
    fn start(dir: &Path, extra_args: &[&str]) -> Server {
        let (native, admin, log) = (free_port().to_string(), free_port(), dir.join("log"));
        let (data, addr) = (dir.join("data"), admin.to_string());
        let mut args = vec!["--data", data.to_str().unwrap(), "--native", &native, "--admin", &addr, "--cores", "1"];
        args.extend(["--log", "error"]); // Audit lines are logged at any level.
        args.extend(extra_args);
        if !data.exists() {
            assert!(Command::new(QUORATE).arg("format").args(&args).output().unwrap().status.success());
        }
        let out = std::fs::File::create(&log).unwrap();
        let mut command = Command::new(QUORATE);
        let child = command.arg("serve").args(&args).stdout(Stdio::null()).stderr(out).spawn().unwrap();
        Server { child, admin, log }
    }

    fn read_log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap_or_default()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        if std::thread::panicking() {
            eprintln!("{}", self.read_log());
        }
    }
}

fn temp_dir() -> tempfile::TempDir {
    tempfile::tempdir_in(concat!(env!("CARGO_MANIFEST_DIR"), "/target")).unwrap()
}

/// A caller with or without a certificate, and its permissions.
struct Caller {
    subject: &'static str,
    credentials: Option<Credentials>,
    permissions: Vec<Permission>,
}

/// Sends a request over TLS and returns the status code and body.
fn request(addr: SocketAddr, ca: &Path, credentials: Option<&Credentials>, call: &str) -> (u16, Vec<u8>) {
    let stream = TcpStream::connect(addr).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    let identity = credentials.map(|credentials| (&*credentials.cert, &*credentials.key));
    let mut socket = Socket::new(stream, "127.0.0.1", Some(&tls::client_config(ca, identity).unwrap())).unwrap();
    write!(socket, "{call} HTTP/1.1\r\nConnection: close\r\n\r\n").unwrap();
    let mut response = Vec::new();
    socket.read_to_end(&mut response).unwrap();
    let end = response.windows(4).position(|part| part == b"\r\n\r\n").expect("a head") + 4;
    let code = std::str::from_utf8(&response[9..12]).unwrap().parse().unwrap();
    (code, response.split_off(end))
}

/// Goal: test every call with every identity. The calls come from the node's own list, so that none is forgotten.
#[test]
fn each_call_requires_its_permission() {
    let tmp = temp_dir();
    let dir = tmp.path();
    let authority = Authority::new(dir, "ours");
    let issue = |name: &str| authority.issue(name, &format!("/O=acme/CN={name}"), "DNS:somebody.example", 10);
    let server = authority.issue("server", "/CN=server", "IP:127.0.0.1,DNS:node-1.quorate", 10);
    let callers = [
        Caller { subject: "anybody", credentials: None, permissions: vec![] },
        Caller { subject: "CN=eve,O=acme", credentials: Some(issue("eve")), permissions: vec![] },
        Caller { subject: "CN=server", credentials: Some(server.clone()), permissions: vec![] },
        Caller {
            subject: "CN=watcher,O=acme",
            credentials: Some(issue("watcher")),
            permissions: vec![Permission::View],
        },
        Caller {
            subject: "CN=ann,O=acme",
            credentials: Some(issue("ann")),
            permissions: vec![Permission::View, Permission::Operate],
        },
        Caller {
            subject: "CN=backup,O=acme",
            credentials: Some(issue("backup")),
            permissions: vec![Permission::View, Permission::ReadAll],
        },
    ];
    let text = |path: &Path| path.to_str().unwrap().to_owned();
    let zk = free_port().to_string();
    let (cert, key, ca) = (text(&server.cert), text(&server.key), text(&authority.ca));
    let node = Server::start(
        dir,
        &[
            "--zk",
            &zk,
            "--tls-cert",
            &cert,
            "--tls-key",
            &key,
            "--tls-ca",
            &ca,
            "--admin-viewers",
            "CN=watcher,O=acme",
            "--admin-operators",
            "CN=ann,O=acme",
            "--admin-readers",
            "CN=backup,O=acme",
        ],
    );
    let addr = node.admin;
    poll_until(TIMEOUT, || TcpStream::connect(addr).ok()).expect("the node listens");
    let ready = || (request(addr, &authority.ca, None, "GET /readyz").0 == 200).then_some(());
    poll_until(TIMEOUT, ready).expect("the node is ready");
    // Create a snapshot, so that an unauthorized download would have something to return.
    poll_until(TIMEOUT, || {
        request(addr, &authority.ca, callers[5].credentials.as_ref(), "POST /snapshot");
        (request(addr, &authority.ca, callers[5].credentials.as_ref(), "GET /snapshot").0 == 200).then_some(())
    })
    .expect("a snapshot");

    let (_, metrics) = request(addr, &authority.ca, callers[3].credentials.as_ref(), "GET /metrics");
    let metrics = String::from_utf8_lossy(&metrics).into_owned();
    assert!(metrics.contains("quorate_certificate_expiry_seconds{kind=\"certificate\",file="), "{metrics}");

    let calls = ENDPOINTS.iter().map(|call| (call.name.replace("ID", "9"), call.permission));
    let pages = COMMANDS.iter().map(|(name, _, permission)| (format!("GET /commands/{name}"), Some(*permission)));
    let list = ("GET /commands".to_owned(), Some(Permission::View));
    for (call, permission) in calls.chain([list]).chain(pages) {
        for caller in &callers {
            let is_allowed = permission.is_none_or(|permission| caller.permissions.contains(&permission));
            let (code, body) = request(addr, &authority.ca, caller.credentials.as_ref(), &call);
            let body = String::from_utf8_lossy(&body);
            let case = format!("{call} by {}: {code} {body}", caller.subject);
            let log = node.read_log();
            let line = |result: &str| {
                let line = format!("audit user=\"{}\" from=127.0.0.1:", caller.subject);
                let rest = format!(" protocol=admin action=\"{call}\" result={result}");
                log.lines().any(|output| output.contains(&line) && output.contains(&rest))
            };
            if !is_allowed {
                let key = permission.unwrap().config_key();
                assert!(code == 403 && body.contains(key) && body.len() < 400, "{case}");
                assert!(!body.contains("\"node\"") && line("denied"), "{case}");
                continue;
            }
            assert_ne!(code, 403, "{case}");
            match permission {
                None if !caller.permissions.contains(&Permission::View) => {
                    assert!(matches!(&*body, "ok\n" | "ready\n" | "not ready\n"), "{case}");
                }
                None | Some(Permission::View) => assert!(!line("done"), "{case}"),
                // The admin port rejects an invalid call with a 400 before it runs, so such a call needs no audit line.
                Some(_) => assert!(code == 400 || line("done") || line("failed"), "{case}"),
            }
        }
    }

    // A certificate from another CA is rejected, and the rejection is logged.
    let foreign_cert = Authority::new(dir, "theirs").issue("stranger", "/CN=stranger", "DNS:x.example", 10);
    let config = tls::client_config(&authority.ca, Some((&foreign_cert.cert, &foreign_cert.key))).unwrap();
    let mut socket = Socket::new(TcpStream::connect(addr).unwrap(), "127.0.0.1", Some(&config)).unwrap();
    let _ = socket.write_all(b"GET /status HTTP/1.1\r\n\r\n").and_then(|()| socket.read(&mut [0; 64]));
    let is_logged = || node.read_log().contains("action=\"TLS handshake\" result=denied").then_some(());
    poll_until(TIMEOUT, is_logged).expect("a line for it");

    // The tools' errors state the caller's identity and the configuration key that grants the missing permission.
    let tool = |caller: &Caller, args: &[&str]| {
        let mut command = Command::new(QUORATE);
        command.args(args).args(["--admin", &addr.to_string(), "--tls-ca", &ca]).stdin(Stdio::null());
        if let Some(credentials) = &caller.credentials {
            command.arg("--tls-cert").arg(&credentials.cert).arg("--tls-key").arg(&credentials.key);
        }
        let Output { status, stderr, .. } = command.output().unwrap();
        (status.code(), String::from_utf8_lossy(&stderr).into_owned())
    };
    let snapshot = text(&dir.join("saved"));
    for (caller, args, fragments) in [
        (1, vec!["status"], ["CN=eve,O=acme", "admin-viewers"]),
        (0, vec!["status"], ["--tls-cert", "admin-viewers"]),
        (3, vec!["transfer", "2"], ["CN=watcher,O=acme", "admin-operators"]),
        (3, vec!["member", "add", "2", "127.0.0.1:9"], ["CN=watcher,O=acme", "admin-operators"]),
        (4, vec!["snapshot", "save", &snapshot], ["CN=ann,O=acme", "admin-readers"]),
        (4, vec!["snapshot", "save", &snapshot, "--stale"], ["CN=ann,O=acme", "admin-readers"]),
    ] {
        let (code, output) = tool(&callers[caller], &args);
        assert!(
            code == Some(1) && fragments.iter().all(|fragment| output.contains(fragment)),
            "{args:?}: {code:?} {output}"
        );
    }
    assert_eq!(tool(&callers[5], &["snapshot", "save", &snapshot]).0, Some(0));
}

/// Health probes must get a prompt response while many clients send their requests very slowly.
#[test]
fn slow_connections_do_not_delay_probes() {
    let tmp = temp_dir();
    let node = Server::start(tmp.path(), &["--zk", "off"]);
    poll_until(TIMEOUT, || TcpStream::connect(node.admin).ok()).expect("the node listens");
    poll_until(TIMEOUT, || get(node.admin, "/readyz").contains("200 OK").then_some(())).expect("the node is ready");
    let probe = |path: &str| {
        let sent_at = Instant::now();
        let mut stream = TcpStream::connect(node.admin).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        let mut response = String::new();
        write!(stream, "GET {path} HTTP/1.1\r\nConnection: close\r\n\r\n").unwrap();
        stream.read_to_string(&mut response).unwrap();
        assert!(response.contains("200 OK"), "{path}: {response}");
        sent_at.elapsed()
    };
    let mut slow: Vec<TcpStream> = (0..400).map(|_| TcpStream::connect(node.admin).unwrap()).collect();
    let mut latencies = Vec::new();
    for byte in b"GET /status HTTP/1.1\r\nX: ".iter().chain([b'x'; 100].iter()) {
        for stream in &mut slow {
            let _ = stream.write_all(&[*byte]);
        }
        latencies.extend(["/healthz", "/readyz", "/status"].map(probe));
        std::thread::sleep(Duration::from_millis(100));
    }
    // Without a reserved connection slot, a probe would wait for the slow clients' timeout of ten seconds.
    let worst = latencies.iter().max().unwrap();
    assert!(*worst < Duration::from_secs(5), "a probe took {worst:?}");
    // Each slow client sent ten bytes per second, which must not extend its request timeout.
    for mut stream in slow {
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        let is_open = matches!(stream.read(&mut [0; 64]), Err(e) if e.kind() == std::io::ErrorKind::WouldBlock);
        assert!(!is_open, "it is still waited for");
    }
}

/// Regression: every process on loopback could operate the node, and fetch a snapshot with protected znodes.
#[test]
fn admin_token_is_required_if_no_permissions_are_configured() {
    let tmp = temp_dir();
    let node = Server::start(tmp.path(), &["--zk", "off"]);
    poll_until(TIMEOUT, || get(node.admin, "/readyz").contains("200 OK").then_some(())).expect("the node is ready");
    let response = |call: &str, headers: &str| {
        let (method, path) = call.split_once(' ').unwrap();
        String::from_utf8_lossy(&support::cluster::request_with_headers(node.admin, method, path, headers)).into_owned()
    };
    let is_denied = |call: &str, headers: &str| response(call, headers).starts_with("HTTP/1.1 403");
    for call in &ENDPOINTS {
        for headers in ["", "Authorization: Bearer \r\n", "Authorization: Bearer wrong\r\n"] {
            let needs_token = call.permission.is_some_and(|permission| permission != Permission::View);
            assert_eq!(is_denied(call.name, headers), needs_token, "{}", call.name);
        }
        assert_eq!(is_denied(call.name, "X-Quorate-Check: 1\r\n"), call.permission.is_some(), "{}", call.name);
    }
    let challenge: serde_json::Value = serde_json::from_str(response("GET /log", "").lines().last().unwrap()).unwrap();
    let token = std::fs::read_to_string(challenge["token_file"].as_str().unwrap()).unwrap();
    assert!(ENDPOINTS.iter().all(|call| !is_denied(call.name, &format!("Authorization: Bearer {token}\r\n"))));
    assert!(!is_denied(&format!("GET /data/keys?token={token}"), ""));
    let log = get(node.admin, "/log");
    assert!(log.contains("GET /data/keys") && !log.contains(&token), "{log}");
}

/// Regression: a process at the admin port of a stopped node received `QUORATE_ADMIN_TOKEN` from any command.
#[test]
fn a_command_does_not_send_the_admin_token() {
    let impostor = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let (addr, (requests, receiver)) = (impostor.local_addr().unwrap().to_string(), std::sync::mpsc::channel());
    std::thread::spawn(move || {
        for mut stream in impostor.incoming().flatten() {
            let (mut request, body) = ([0; 4096], r#"{"error":"no","token_file":"/none","nonce":"1"}"#);
            let length = stream.read(&mut request).unwrap();
            requests.send(String::from_utf8_lossy(&request[..length]).into_owned()).unwrap();
            write!(stream, "HTTP/1.1 403 Forbidden\r\nContent-Length: {}\r\n\r\n{body}", body.len()).unwrap();
        }
    });
    let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_quorate"));
    command.args(["status", "--admin", &addr]).env("QUORATE_ADMIN_TOKEN", "lasting").output().unwrap();
    let requests: String = receiver.try_iter().collect();
    assert!(requests.contains("Bearer proof.1.") && !requests.contains("lasting"), "{requests}");
}

/// Regression: a process on loopback, where no limit per address applies, could take all connections and keep other clients out.
#[test]
fn a_client_that_fills_the_connection_table_does_not_keep_others_out() {
    let (tmp, etcd) = (temp_dir(), free_port());
    let node = Server::start(tmp.path(), &["--zk", "off", "--etcd", &etcd.to_string(), "--max-connections", "32"]);
    poll_until(TIMEOUT, || get(node.admin, "/readyz").contains("200 OK").then_some(())).expect("the node is ready");
    let is_served = |mut stream: &TcpStream| {
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        stream.write_all(b"GET /version HTTP/1.1\r\n\r\n").is_ok()
            && stream.read(&mut [0; 4096]).is_ok_and(|length| length > 0)
    };
    let connect = |index| Some(TcpStream::connect(etcd).unwrap()).filter(|new| is_served(new)).ok_or(index);
    let streams: Vec<TcpStream> = (0..200).map(connect).collect::<Result<_, _>>().expect("each new client is served");
    let open: Vec<usize> = (0..200).filter(|index| is_served(&streams[*index])).collect();
    assert_eq!(open, Vec::from_iter((0..28).chain(196..200)));
}
