//! Tests of `top`, which must fail over when the node that it queries dies, of `doctor`, whose archive must contain no secret,
//! and of configuration reloads.

use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::sync::mpsc;

use support::cluster::request;
use support::pki::Authority;

use super::*;

#[test]
fn top_fails_over_to_another_member() {
    let mut cluster = Cluster::start("top");
    let contact = cluster.follower();
    let admin = cluster.node(contact).admin.to_string();
    let output = retry_until_output(&["top", "--once", "--admin", &admin], "leader");
    assert!(output.contains(&format!("as seen by node {contact}.")) && output.contains("peer address"), "{output}");

    let mut command = Command::new(QUORATE);
    command.args(["top", "--json", "--admin", &admin]).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut top = Server(command.spawn().unwrap());
    let lines = BufReader::new(top.0.stdout.take().unwrap()).lines();
    let (tx, rx) = mpsc::channel();
    std::thread::spawn(move || lines.map_while(Result::ok).try_for_each(|line| tx.send(line)));
    let next =
        || -> serde_json::Value { serde_json::from_str(&rx.recv_timeout(TIMEOUT).expect("another look")).unwrap() };
    assert_eq!(next()["queried_node"], contact);
    cluster.set_step(format!("killing node {contact}, which is asked"));
    cluster.kill(&[contact]);
    let after = poll_until(TIMEOUT, || Some(next()).filter(|report| report["queried_node"] != contact))
        .expect("another is asked");
    let unreachable = format!("Node {contact} is unreachable");
    assert!(after["findings"].to_string().contains(&unreachable), "{after}");
}

/// Runs `quorate doctor`. Returns the archive as text, the findings, and the exit status.
fn doctor(cluster: &Cluster, extra_args: &[&str]) -> (String, serde_json::Value, Option<i32>) {
    let (config, bundle) = (cluster.dir.join("node-1.toml"), cluster.dir.join("bundle.tar"));
    let args = ["doctor", "--json", "--config", path_str(&config), "--bundle", path_str(&bundle)];
    let Output { status, stdout, stderr } = quorate(&[&args, extra_args].concat());
    let report = serde_json::from_slice(&stdout);
    let report = report.unwrap_or_else(|error| panic!("{error}: {}", String::from_utf8_lossy(&stderr)));
    (String::from_utf8_lossy(&std::fs::read(&bundle).unwrap()).into_owned(), report, status.code())
}

#[test]
fn doctor_finds_problems_and_leaks_no_secrets() {
    let mut cluster = Cluster::start("doctor");
    let secret = std::fs::read_to_string(cluster.dir.join("peer.secret")).unwrap();
    let (archive, report, _) = doctor(&cluster, &[]);
    let about = |report: &serde_json::Value, about: &str| -> Vec<String> {
        let findings = report["findings"].as_array().unwrap().iter().filter(|finding| finding["topic"] == about);
        findings
            .map(|finding| {
                format!("{}: {}", finding["severity"].as_str().unwrap(), finding["message"].as_str().unwrap())
            })
            .collect()
    };
    for item in ["node", "disk", "space", "clock", "io_uring", "open files", "ports", "secret", "cluster"] {
        assert!(!about(&report, item).is_empty(), "nothing about {item}: {report:#}");
    }
    assert!(about(&report, "ports")[0].starts_with("ok: the node listens at"), "{report:#}");
    // Regression: another user cannot see which process has locked the data directory, so the node's own ports were reported as
    // taken.
    let (_, report, _) = doctor(&cluster, &["--data", path_str(&cluster.dir.join("elsewhere"))]);
    assert!(about(&report, "node")[0].starts_with("ok: node 1 runs here, as process"), "{report:#}");
    assert!(about(&report, "ports")[0].starts_with("ok: the node listens at"), "{report:#}");
    for part in ["quorate_commit_index", "\"commit\":", "admin door at", "members = ["] {
        assert!(archive.contains(part), "no {part:?} in the archive");
    }
    assert!(!archive.contains(secret.trim()));

    // Add certificates and a log that contains secrets.
    let credentials = Authority::new(&cluster.dir, "ours").issue("n1", "/CN=n1", "DNS:node-1.quorate", 5);
    let key = std::fs::read_to_string(&credentials.key).unwrap();
    let log = cluster.dir.join("worst.log");
    std::fs::write(&log, format!("a line\nauth with password=hunter2, secret {secret}\n{key}the end\n")).unwrap();
    let ca = credentials.cert.with_file_name("ca.pem");
    let (cert, key_file) = (path_str(&credentials.cert), path_str(&credentials.key));
    let flags = ["--logs", path_str(&log), "--tls-cert", cert, "--tls-key", key_file, "--tls-ca", path_str(&ca)];
    let (archive, report, _) = doctor(&cluster, &flags);
    assert!(archive.contains("a line\nauth with password=") && archive.contains("\nthe end"), "no log is there");
    let key = key.lines().nth(1).unwrap();
    for item in ["hunter2", secret.trim(), key, "PRIVATE KEY"] {
        assert!(!archive.contains(item), "{item} is in the archive");
    }
    assert!(about(&report, "certificates").iter().any(|finding| finding.starts_with("warning")), "{report:#}");

    cluster.set_step("taking a port of a node that is down");
    let native = cluster.node(1).native;
    cluster.kill(&[1]);
    let _other = poll_until(TIMEOUT, || TcpListener::bind(&native).ok()).expect("the port is free");
    let (_, report, status) = doctor(&cluster, &[]);
    let taken = format!("in use by process {}", std::process::id());
    assert!(
        about(&report, "ports").iter().any(|finding| finding.starts_with("critical") && finding.contains(&taken)),
        "{report:#}"
    );
    assert_eq!(status, Some(1));
}

/// A node reloads the admin permissions when its configuration file changes, unless the new file is invalid.
#[test]
fn a_running_node_reloads_its_configuration() {
    let tmp = tempfile::tempdir_in(concat!(env!("CARGO_MANIFEST_DIR"), "/target")).unwrap();
    let (file, data) = (tmp.path().join("node.toml"), tmp.path().join("data"));
    let admin = free_port();
    let write_at = |admin: SocketAddr, extra_config: &str| {
        let base_config =
            format!("data = {data:?}\nadmin = \"{admin}\"\nnative = \"{}\"\nzk = \"off\"\ncores = 1\n", free_port());
        std::fs::write(&file, format!("{base_config}{extra_config}\n")).unwrap();
    };
    let write = |extra_config: &str| write_at(admin, &format!("admin-viewers = [\"anybody\"]\n{extra_config}"));
    write("");
    let _server = Server::start(&["--config", path_str(&file)]);
    let delete_plan =
        |code: &str| request(admin, "DELETE", "/plan").starts_with(&format!("HTTP/1.1 {code} ")).then_some(());
    let is_denied = || delete_plan("403");
    poll_until(TIMEOUT, is_denied).expect("operations are refused");
    // Applying this file would remove the permission settings. It also changes the admin address, so the node must reject the
    // whole file.
    write_at(free_port(), "");
    let is_reported = || get(admin, "/status").contains("changes the address").then_some(());
    poll_until(TIMEOUT, is_reported).expect("the status says why nothing changes");
    is_denied().expect("operations are still refused");
    write("admin-operators = [\"anybody\"]");
    let is_allowed = || delete_plan("200").or_else(|| delete_plan("409"));
    poll_until(TIMEOUT, is_allowed).expect("the new file is in force");
    write("admin-operators = [\"anybody\"]\nmay-fly = true");
    let is_reported = || get(admin, "/status").contains("unknown field `may-fly`").then_some(());
    poll_until(TIMEOUT, is_reported).expect("the status says why the newest is not");
    is_allowed().expect("the one before stays in force");
}
