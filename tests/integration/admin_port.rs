//! Tests the admin port of a real node: which identity may make which calls, which errors denied
//! callers get, and what the audit log records. Also tests that slow clients do not block other
//! clients.

use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::time::{Duration, Instant};

use quorate_base::Permission;
use quorate_server::admin::{self, Endpoint};
use quorate_zookeeper::door::pages::COMMANDS;
use testkit::certificates::{Authority, Credentials};
use testkit::{
    Output, Server, TIMEOUT, assert_contains, http, path_str, quorate, run, temp_dir, wait_for,
};

fn endpoints() -> impl Iterator<Item = Endpoint> {
    admin::endpoints().chain(quorate_etcd_cli::ENDPOINTS)
}

fn new_server(dir: &Path) -> Server {
    let mut server = Server::new(&dir.join("data"));
    server.set("log", "error"); // Audit lines are logged at any level.
    server
}

/// A client of the admin port: its identity, its certificate if it has one, and the permissions
/// that it should have.
struct Caller {
    subject: String,
    credentials: Option<Credentials>,
    permissions: Vec<Permission>,
}

/// Checks that each call is allowed or denied, and audited, according to the caller's permissions.
/// The calls come from the node's own table, so that none is missed.
#[test]
fn each_call_requires_its_permission() {
    let dir = &temp_dir();
    let authority = Authority::new(dir, "ours");
    let new_caller = |name: &str, permissions: &[Permission]| Caller {
        subject: format!("CN={name},O=acme"),
        credentials: Some(authority.issue(
            name,
            &format!("/O=acme/CN={name}"),
            &["somebody.example"],
            10,
        )),
        permissions: permissions.into(),
    };
    let server_credentials = authority.issue_node("server", 1);
    let callers = [
        Caller { subject: "anybody".into(), credentials: None, permissions: vec![] },
        new_caller("eve", &[]),
        Caller {
            subject: "CN=server".into(),
            credentials: Some(server_credentials.clone()),
            permissions: vec![],
        },
        new_caller("watcher", &[Permission::View]),
        new_caller("ann", &[Permission::View, Permission::Operate]),
        new_caller("backup", &[Permission::View, Permission::ReadAll]),
    ];
    let mut node = new_server(dir);
    node.set("admin-viewers", "CN=watcher,O=acme")
        .set("admin-operators", "CN=ann,O=acme")
        .set("admin-readers", "CN=backup,O=acme");
    node.listen("zk").set_tls(&server_credentials, &authority.ca).spawn();
    let addr = node.address("admin");
    let request = |caller: &Caller, call: &str| {
        http::request(
            addr,
            Some(&authority.client_config(caller.credentials.as_ref())),
            call,
            "",
            b"",
        )
    };
    wait_for("a ready node", || request(&callers[0], "GET /readyz")?.ok());
    // Create a snapshot, so that an unauthorized download would have something to return.
    wait_for("a snapshot", || {
        request(&callers[5], "POST /snapshot");
        request(&callers[5], "GET /snapshot")?.ok()
    });

    let metrics = request(&callers[3], "GET /metrics").unwrap().text();
    assert_contains(&metrics, &["quorate_certificate_expiry_seconds{kind=\"certificate\",file="]);

    let calls = endpoints().map(|call| (call.name.replace("ID", "9"), call.permission));
    let pages = COMMANDS
        .iter()
        .map(|(name, _, permission)| (format!("GET /commands/{name}"), Some(*permission)));
    let list_call = ("GET /commands".to_owned(), Some(Permission::View));
    for (call, permission) in calls.chain([list_call]).chain(pages) {
        for caller in &callers {
            let is_allowed =
                permission.is_none_or(|permission| caller.permissions.contains(&permission));
            let response = request(caller, &call).expect(&call);
            let code = response.status;
            let body = response.text();
            let context = format!("{call} by {}: {code} {body}", caller.subject);
            let log = node.log();
            let is_audited = |result: &str| {
                let line_prefix = format!("audit user=\"{}\" from=127.0.0.1:", caller.subject);
                let line_suffix = format!(" protocol=admin action=\"{call}\" result={result}");
                log.lines()
                    .any(|output| output.contains(&line_prefix) && output.contains(&line_suffix))
            };
            if !is_allowed {
                let key = permission.unwrap().config_key();
                assert!(code == 403 && body.contains(key) && body.len() < 400, "{context}");
                assert!(!body.contains("\"node\"") && is_audited("denied"), "{context}");
                continue;
            }
            assert_ne!(code, 403, "{context}");
            match permission {
                None if !caller.permissions.contains(&Permission::View) => {
                    assert!(matches!(&*body, "ok\n" | "ready\n" | "not ready\n"), "{context}");
                }
                None | Some(Permission::View) => assert!(!is_audited("done"), "{context}"),
                // The admin port rejects an invalid call with status 400 before running it, so such
                // a call needs no audit line.
                Some(_) => {
                    assert!(code == 400 || is_audited("done") || is_audited("failed"), "{context}")
                }
            }
        }
    }

    // A certificate from another CA is rejected, and the rejection is logged.
    let foreign_cert =
        Authority::new(dir, "theirs").issue("stranger", "/CN=stranger", &["x.example"], 10);
    let response = http::request(
        addr,
        Some(&authority.client_config(Some(&foreign_cert))),
        "GET /status",
        "",
        b"",
    );
    assert!(response.is_none());
    node.await_log("action=\"TLS handshake\" result=denied");

    // The errors of the command-line tools name the caller, and the configuration key that grants
    // the missing permission.
    let run_tool = |caller: &Caller, args: &[&str]| {
        let mut command = quorate(args);
        command.args(["--admin", &addr.to_string(), "--tls-ca", path_str(&authority.ca)]);
        if let Some(credentials) = &caller.credentials {
            command.arg("--tls-cert").arg(&credentials.cert).arg("--tls-key").arg(&credentials.key);
        }
        run(&mut command)
    };
    let snapshot = dir.join("saved").display().to_string();
    for (caller_index, args, expected_texts) in [
        (1, vec!["status"], ["CN=eve,O=acme", "admin-viewers"]),
        (0, vec!["status"], ["--tls-cert", "admin-viewers"]),
        (3, vec!["transfer", "2"], ["CN=watcher,O=acme", "admin-operators"]),
        (3, vec!["member", "add", "2", "127.0.0.1:9"], ["CN=watcher,O=acme", "admin-operators"]),
        (4, vec!["snapshot", "save", &snapshot], ["CN=ann,O=acme", "admin-readers"]),
        (4, vec!["snapshot", "save", &snapshot, "--stale"], ["CN=ann,O=acme", "admin-readers"]),
    ] {
        let Output { status, stderr, .. } = run_tool(&callers[caller_index], &args);
        assert_eq!(status.code(), Some(1), "{args:?}: {stderr}");
        assert_contains(&stderr, &expected_texts);
    }
    assert!(run_tool(&callers[5], &["snapshot", "save", &snapshot]).status.success());
}

/// Health probes must get a prompt response while many clients send their requests very slowly.
#[test]
#[ignore = "extended: outlasts a timeout of ten seconds, and limits a latency"]
fn slow_connections_do_not_delay_probes() {
    let tmp = temp_dir();
    let mut node = new_server(tmp.path());
    node.start();
    let admin = node.address("admin");
    let probe = |path: &str| {
        let sent_at = Instant::now();
        assert_eq!(
            http::request(admin, None, &format!("GET {path}"), "", b"").expect(path).status,
            200,
            "{path}"
        );
        sent_at.elapsed()
    };
    let mut slow_streams: Vec<TcpStream> =
        (0..400).map(|_| TcpStream::connect(admin).unwrap()).collect();
    let mut latencies = Vec::new();
    for byte in b"GET /status HTTP/1.1\r\nX: ".iter().chain([b'x'; 100].iter()) {
        for stream in &mut slow_streams {
            let _ = stream.write_all(&[*byte]);
        }
        latencies.extend(["/healthz", "/readyz", "/status"].map(probe));
        std::thread::sleep(Duration::from_millis(100));
    }
    // Without a reserved connection slot, a probe would wait for the slow clients' timeout of ten
    // seconds.
    let max_latency = latencies.iter().max().unwrap();
    assert!(*max_latency < Duration::from_secs(5), "a probe took {max_latency:?}");
    // Each slow client has kept sending ten bytes per second. That must not extend its request
    // timeout, so it must be closed.
    for mut stream in slow_streams {
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        let is_open = stream.read(&mut [0; 64]).is_err_and(|e| e.kind() == ErrorKind::WouldBlock);
        assert!(!is_open, "a slow connection is still open");
    }
}

/// Regression test: any local process used to be able to operate the node, and to fetch a snapshot
/// with protected znodes.
#[test]
fn admin_token_is_required_if_no_permissions_are_configured() {
    let tmp = temp_dir();
    let mut node = new_server(tmp.path());
    node.start();
    let admin = node.address("admin");
    let send_request =
        |call: &str, headers: &str| http::request(admin, None, call, headers, b"").expect(call);
    let is_denied = |call: &str, headers: &str| send_request(call, headers).status == 403;
    for call in endpoints() {
        for headers in ["", "Authorization: Bearer \r\n", "Authorization: Bearer wrong\r\n"] {
            let needs_token =
                call.permission.is_some_and(|permission| permission != Permission::View);
            assert_eq!(is_denied(call.name, headers), needs_token, "{}", call.name);
        }
        assert_eq!(
            is_denied(call.name, "X-Quorate-Check: 1\r\n"),
            call.permission.is_some(),
            "{}",
            call.name
        );
    }
    let challenge = send_request("GET /log", "").json();
    let token = std::fs::read_to_string(challenge["token_file"].as_str().unwrap()).unwrap();
    assert!(
        endpoints()
            .all(|call| !is_denied(call.name, &format!("Authorization: Bearer {token}\r\n")))
    );
    assert!(!is_denied(&format!("GET /data/keys?token={token}"), ""));
    let log = node.admin("GET /log").unwrap().text();
    assert!(log.contains("GET /data/keys") && !log.contains(&token), "{log}");
}

/// Regression test: commands used to send `QUORATE_ADMIN_TOKEN` to whichever process listened on
/// the admin port, even if the node had stopped and an impostor had taken the port.
#[test]
fn a_command_does_not_send_the_admin_token() {
    let impostor = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = impostor.local_addr().unwrap().to_string();
    let (requests, receiver) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        for mut stream in impostor.incoming().flatten() {
            let mut request = [0; 4096];
            let body = r#"{"error":"no","token_file":"/none","nonce":"1"}"#;
            let length = stream.read(&mut request).unwrap();
            requests.send(String::from_utf8_lossy(&request[..length]).into_owned()).unwrap();
            write!(
                stream,
                "HTTP/1.1 403 Forbidden\r\nContent-Length: {}\r\n\r\n{body}",
                body.len()
            )
            .unwrap();
        }
    });
    run(quorate(&["status", "--admin", &addr]).env("QUORATE_ADMIN_TOKEN", "lasting"));
    let requests: String = receiver.try_iter().collect();
    assert!(requests.contains("Bearer proof.1.") && !requests.contains("lasting"), "{requests}");
}

/// Regression test: a local process used to be able to take all connections and keep other clients
/// out, because the limit per address does not apply to loopback.
#[test]
fn a_client_that_fills_the_connection_table_does_not_keep_others_out() {
    let tmp = temp_dir();
    let mut node = new_server(tmp.path());
    node.listen("etcd").set("max-connections", 32).start();
    let etcd = node.address("etcd");
    let is_served = |mut stream: &TcpStream| {
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        stream.write_all(b"GET /version HTTP/1.1\r\n\r\n").is_ok()
            && stream.read(&mut [0; 4096]).is_ok_and(|length| length > 0)
    };
    let connect = |index| {
        Some(TcpStream::connect(etcd).unwrap()).filter(|stream| is_served(stream)).ok_or(index)
    };
    let streams: Vec<TcpStream> =
        (0..200).map(connect).collect::<Result<_, _>>().expect("each new client is served");
    let open_indexes: Vec<usize> = (0..200).filter(|index| is_served(&streams[*index])).collect();
    assert_eq!(open_indexes, Vec::from_iter((0..28).chain(196..200)));
}
