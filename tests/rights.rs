//! The admin door of a real node: which identity may make which calls, which errors refused callers get, and what the log
//! records.
//! Also: slow clients must not block others.

#[allow(dead_code, reason = "each binary of tests uses its part")]
mod support;

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use quorate_base::Right;
use quorate_doors::zk::pages::COMMANDS;
use quorate_drive::admin::CALLS;
use quorate_tls::{self as tls, Socket};
use support::cluster::{QUORATE, get};
use support::pki::{Authority, Papers};
use support::ports::free_port;
use support::within;

const PATIENCE: Duration = Duration::from_secs(120);

struct Server {
    child: Child,
    admin: SocketAddr,
    log: PathBuf,
}

impl Server {
    fn start(dir: &Path, more: &[&str]) -> Server {
        let (native, admin, log) = (free_port().to_string(), free_port(), dir.join("log"));
        let (data, at) = (dir.join("data"), admin.to_string());
        let mut args =
            vec!["--data", data.to_str().unwrap(), "--native", &native, "--admin", &at, "--cores", "1"];
        args.extend(["--log", "error"]); // Audit lines are logged at any level.
        args.extend(more);
        if !data.exists() {
            assert!(Command::new(QUORATE).arg("format").args(&args).output().unwrap().status.success());
        }
        let out = std::fs::File::create(&log).unwrap();
        let mut command = Command::new(QUORATE);
        let child = command.arg("serve").args(&args).stdout(Stdio::null()).stderr(out).spawn().unwrap();
        Server { child, admin, log }
    }

    fn said(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap_or_default()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        if std::thread::panicking() {
            eprintln!("{}", self.said());
        }
    }
}

fn scratch() -> tempfile::TempDir {
    tempfile::tempdir_in(concat!(env!("CARGO_MANIFEST_DIR"), "/target")).unwrap()
}

/// A caller with or without a certificate, and the rights that it was given.
struct Somebody {
    subject: &'static str,
    papers: Option<Papers>,
    has: Vec<Right>,
}

/// Status code and body.
fn ask(at: SocketAddr, ca: &Path, papers: Option<&Papers>, call: &str) -> (u16, Vec<u8>) {
    let stream = TcpStream::connect(at).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    let own = papers.map(|papers| (&*papers.cert, &*papers.key));
    let mut socket = Socket::new(stream, "127.0.0.1", Some(&tls::client(ca, own).unwrap())).unwrap();
    write!(socket, "{call} HTTP/1.1\r\nConnection: close\r\n\r\n").unwrap();
    let mut answer = Vec::new();
    socket.read_to_end(&mut answer).unwrap();
    let end = answer.windows(4).position(|part| part == b"\r\n\r\n").expect("a head") + 4;
    let code = std::str::from_utf8(&answer[9..12]).unwrap().parse().unwrap();
    (code, answer.split_off(end))
}

/// Goal: test every call with every identity. The calls come from the node's own list, so that none is forgotten.
#[test]
fn each_call_requires_its_right() {
    let scratch = scratch();
    let dir = scratch.path();
    let ours = Authority::new(dir, "ours");
    let issue = |name: &str| ours.issue(name, &format!("/O=acme/CN={name}"), "DNS:somebody.example", 10);
    let server = ours.issue("server", "/CN=server", "IP:127.0.0.1,DNS:node-1.quorate", 10);
    let everybody = [
        Somebody { subject: "anybody", papers: None, has: vec![] },
        Somebody { subject: "CN=eve,O=acme", papers: Some(issue("eve")), has: vec![] },
        Somebody { subject: "CN=server", papers: Some(server.clone()), has: vec![] },
        Somebody { subject: "CN=watcher,O=acme", papers: Some(issue("watcher")), has: vec![Right::See] },
        Somebody {
            subject: "CN=ann,O=acme",
            papers: Some(issue("ann")),
            has: vec![Right::See, Right::Operate],
        },
        Somebody {
            subject: "CN=backup,O=acme",
            papers: Some(issue("backup")),
            has: vec![Right::See, Right::ReadAll],
        },
    ];
    let text = |path: &Path| path.to_str().unwrap().to_owned();
    let zk = free_port().to_string();
    let (cert, key, ca) = (text(&server.cert), text(&server.key), text(&ours.ca));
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
            "--may-see",
            "CN=watcher,O=acme",
            "--may-operate",
            "CN=ann,O=acme",
            "--may-read-all",
            "CN=backup,O=acme",
        ],
    );
    let at = node.admin;
    within(PATIENCE, || TcpStream::connect(at).ok()).expect("the node listens");
    let ready = || (ask(at, &ours.ca, None, "GET /readyz").0 == 200).then_some(());
    within(PATIENCE, ready).expect("the node is ready");
    // There has to be a snapshot that could be stolen.
    within(PATIENCE, || {
        ask(at, &ours.ca, everybody[5].papers.as_ref(), "POST /snapshot");
        (ask(at, &ours.ca, everybody[5].papers.as_ref(), "GET /snapshot").0 == 200).then_some(())
    })
    .expect("a snapshot");

    let (_, metrics) = ask(at, &ours.ca, everybody[3].papers.as_ref(), "GET /metrics");
    let metrics = String::from_utf8_lossy(&metrics).into_owned();
    assert!(metrics.contains("quorate_certificate_ends_seconds{what=\"certificate\",file="), "{metrics}");

    let calls = CALLS.iter().map(|call| (call.name.replace("ID", "9"), call.right));
    let pages = COMMANDS.iter().map(|(name, _, right)| (format!("GET /commands/{name}"), Some(*right)));
    let list = ("GET /commands".to_owned(), Some(Right::See));
    for (call, right) in calls.chain([list]).chain(pages) {
        for who in &everybody {
            let may = right.is_none_or(|right| who.has.contains(&right));
            let (code, body) = ask(at, &ours.ca, who.papers.as_ref(), &call);
            let body = String::from_utf8_lossy(&body);
            let case = format!("{call} by {}: {code} {body}", who.subject);
            let log = node.said();
            let line = |result: &str| {
                let line = format!("audit who=\"{}\" from=127.0.0.1:", who.subject);
                let rest = format!(" door=admin what=\"{call}\" result={result}");
                log.lines().any(|said| said.contains(&line) && said.contains(&rest))
            };
            if !may {
                let key = right.unwrap().key();
                assert!(code == 403 && body.contains(key) && body.len() < 400, "{case}");
                assert!(!body.contains("\"node\"") && line("refused"), "{case}");
                continue;
            }
            assert_ne!(code, 403, "{case}");
            match right {
                None if !who.has.contains(&Right::See) => {
                    assert!(matches!(&*body, "ok\n" | "ready\n" | "not ready\n"), "{case}");
                }
                None | Some(Right::See) => assert!(!line("done"), "{case}"),
                // An invalid call gets a 400 and never reaches the node.
                Some(_) => assert!(code == 400 || line("done") || line("failed"), "{case}"),
            }
        }
    }

    // A certificate of another authority is refused, and that is logged, too.
    let theirs = Authority::new(dir, "theirs").issue("stranger", "/CN=stranger", "DNS:x.example", 10);
    let config = tls::client(&ours.ca, Some((&theirs.cert, &theirs.key))).unwrap();
    let mut socket = Socket::new(TcpStream::connect(at).unwrap(), "127.0.0.1", Some(&config)).unwrap();
    let _ = socket.write_all(b"GET /status HTTP/1.1\r\n\r\n").and_then(|()| socket.read(&mut [0; 64]));
    let told = || node.said().contains("what=\"TLS handshake\" result=refused").then_some(());
    within(PATIENCE, told).expect("a line for it");

    // The tools name the missing right, the identity, and where the right is given.
    let tool = |who: &Somebody, args: &[&str]| {
        let mut command = Command::new(QUORATE);
        command.args(args).args(["--admin", &at.to_string(), "--tls-ca", &ca]).stdin(Stdio::null());
        if let Some(papers) = &who.papers {
            command.arg("--tls-cert").arg(&papers.cert).arg("--tls-key").arg(&papers.key);
        }
        let Output { status, stderr, .. } = command.output().unwrap();
        (status.code(), String::from_utf8_lossy(&stderr).into_owned())
    };
    let saved = text(&dir.join("saved"));
    for (who, args, words) in [
        (1, vec!["status"], ["CN=eve,O=acme", "may-see"]),
        (0, vec!["status"], ["--tls-cert", "may-see"]),
        (3, vec!["transfer", "2"], ["CN=watcher,O=acme", "may-operate"]),
        (3, vec!["member", "add", "2", "127.0.0.1:9"], ["CN=watcher,O=acme", "may-operate"]),
        (4, vec!["snapshot", "save", &saved], ["CN=ann,O=acme", "may-read-all"]),
        (4, vec!["snapshot", "save", &saved, "--existing"], ["CN=ann,O=acme", "may-read-all"]),
    ] {
        let (code, said) = tool(&everybody[who], &args);
        assert!(code == Some(1) && words.iter().all(|word| said.contains(word)), "{args:?}: {code:?} {said}");
    }
    assert_eq!(tool(&everybody[5], &["snapshot", "save", &saved]).0, Some(0));
}

/// Many clients send their requests very slowly, or never: a probe must still be answered at once.
#[test]
fn slow_connections_do_not_delay_probes() {
    let scratch = scratch();
    let node = Server::start(scratch.path(), &["--zk", "off"]);
    within(PATIENCE, || TcpStream::connect(node.admin).ok()).expect("the node listens");
    within(PATIENCE, || get(node.admin, "/readyz").contains("200 OK").then_some(()))
        .expect("the node is ready");
    let probe = |path: &str| {
        let asked = Instant::now();
        let mut stream = TcpStream::connect(node.admin).unwrap();
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        let mut answer = String::new();
        write!(stream, "GET {path} HTTP/1.1\r\nConnection: close\r\n\r\n").unwrap();
        stream.read_to_string(&mut answer).unwrap();
        assert!(answer.contains("200 OK"), "{path}: {answer}");
        asked.elapsed()
    };
    let mut slow: Vec<TcpStream> = (0..400).map(|_| TcpStream::connect(node.admin).unwrap()).collect();
    let mut took = Vec::new();
    for byte in b"GET /status HTTP/1.1\r\nX: ".iter().chain([b'x'; 100].iter()) {
        for stream in &mut slow {
            let _ = stream.write_all(&[*byte]);
        }
        took.extend(["/healthz", "/readyz", "/status"].map(probe));
        std::thread::sleep(Duration::from_millis(100));
    }
    // Without a reserved place, a probe would wait as long as slow clients may take: ten seconds.
    let worst = took.iter().max().unwrap();
    assert!(*worst < Duration::from_secs(5), "a probe took {worst:?}");
    // Each of them sent a byte ten times a second: that must not extend the time that a request may take.
    for mut stream in slow {
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        let held = matches!(stream.read(&mut [0; 64]), Err(e) if e.kind() == std::io::ErrorKind::WouldBlock);
        assert!(!held, "it is still waited for");
    }
}

/// Regression: every process on loopback could operate the node, and fetch a snapshot with protected znodes.
#[test]
fn without_configured_rights_data_and_changes_need_the_admin_token() {
    let scratch = scratch();
    let node = Server::start(scratch.path(), &["--zk", "off"]);
    within(PATIENCE, || get(node.admin, "/readyz").contains("200 OK").then_some(()))
        .expect("the node is ready");
    let response = |call: &str, headers: &str| {
        let (method, path) = call.split_once(' ').unwrap();
        String::from_utf8_lossy(&support::cluster::ask_with(node.admin, method, path, headers)).into_owned()
    };
    let is_denied = |call: &str, headers: &str| response(call, headers).starts_with("HTTP/1.1 403");
    for call in &CALLS {
        for headers in ["", "Authorization: Bearer \r\n", "Authorization: Bearer wrong\r\n"] {
            let needs_token = call.right.is_some_and(|right| right != Right::See);
            assert_eq!(is_denied(call.name, headers), needs_token, "{}", call.name);
        }
        assert_eq!(is_denied(call.name, "X-Quorate-Check: 1\r\n"), call.right.is_some(), "{}", call.name);
    }
    let challenge: serde_json::Value =
        serde_json::from_str(response("GET /log", "").lines().last().unwrap()).unwrap();
    let token = std::fs::read_to_string(challenge["token_file"].as_str().unwrap()).unwrap();
    assert!(CALLS.iter().all(|call| !is_denied(call.name, &format!("Authorization: Bearer {token}\r\n"))));
    assert!(!is_denied(&format!("GET /data/keys?token={token}"), ""));
    let log = get(node.admin, "/log");
    assert!(log.contains("GET /data/keys") && !log.contains(&token), "{log}");
}

/// Regression: a process at the admin port of a stopped node received `QUORATE_ADMIN_TOKEN` from any command.
#[test]
fn a_command_does_not_send_the_admin_token() {
    let impostor = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let (at, (requests, received)) = (impostor.local_addr().unwrap().to_string(), std::sync::mpsc::channel());
    std::thread::spawn(move || {
        for mut stream in impostor.incoming().flatten() {
            let (mut request, body) = ([0; 4096], r#"{"error":"no","token_file":"/none","nonce":"1"}"#);
            let length = stream.read(&mut request).unwrap();
            requests.send(String::from_utf8_lossy(&request[..length]).into_owned()).unwrap();
            write!(stream, "HTTP/1.1 403 Forbidden\r\nContent-Length: {}\r\n\r\n{body}", body.len()).unwrap();
        }
    });
    let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_quorate"));
    command.args(["status", "--admin", &at]).env("QUORATE_ADMIN_TOKEN", "lasting").output().unwrap();
    let requests: String = received.try_iter().collect();
    assert!(requests.contains("Bearer proof.1.") && !requests.contains("lasting"), "{requests}");
}

/// Regression: a process on loopback, where no limit per address applies, could take all connections and keep other clients out.
#[test]
fn a_client_that_fills_the_connection_table_does_not_keep_others_out() {
    let (scratch, etcd) = (scratch(), free_port());
    let node =
        Server::start(scratch.path(), &["--zk", "off", "--etcd", &etcd.to_string(), "--connections", "32"]);
    within(PATIENCE, || get(node.admin, "/readyz").contains("200 OK").then_some(()))
        .expect("the node is ready");
    let is_served = |mut stream: &TcpStream| {
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        stream.write_all(b"GET /version HTTP/1.1\r\n\r\n").is_ok()
            && stream.read(&mut [0; 4096]).is_ok_and(|length| length > 0)
    };
    let connect = |nth| Some(TcpStream::connect(etcd).unwrap()).filter(|new| is_served(new)).ok_or(nth);
    let all: Vec<TcpStream> =
        (0..200).map(connect).collect::<Result<_, _>>().expect("each new client is served");
    let open: Vec<usize> = (0..200).filter(|nth| is_served(&all[*nth])).collect();
    assert_eq!(open, Vec::from_iter((0..28).chain(196..200)));
}
