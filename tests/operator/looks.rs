//! `top`, which continues when the node that it asks dies, and `doctor`, whose archive contains no secret.

use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::sync::mpsc;

use support::cluster::ask;
use support::pki::Authority;

use super::*;

#[test]
fn the_overview_fails_over_to_another_member() {
    let mut cluster = Cluster::start("top");
    let asked = cluster.follower();
    let admin = cluster.node(asked).admin.to_string();
    let once = at_last(&["top", "--once", "--admin", &admin], "leader");
    assert!(once.contains(&format!("as seen by node {asked}.")) && once.contains("peer address"), "{once}");

    let mut command = Command::new(QUORATE);
    command.args(["top", "--json", "--admin", &admin]).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut top = Server(command.spawn().unwrap());
    let lines = BufReader::new(top.0.stdout.take().unwrap()).lines();
    let (tell, told) = mpsc::channel();
    std::thread::spawn(move || lines.map_while(Result::ok).try_for_each(|line| tell.send(line)));
    let next = || -> serde_json::Value {
        serde_json::from_str(&told.recv_timeout(PATIENCE).expect("another look")).unwrap()
    };
    assert_eq!(next()["asked"], asked);
    cluster.doing(format!("killing node {asked}, which is asked"));
    cluster.kill(&[asked]);
    let after =
        within(PATIENCE, || Some(next()).filter(|seen| seen["asked"] != asked)).expect("another is asked");
    let silent = format!("Node {asked} is silent");
    assert!(after["findings"].to_string().contains(&silent), "{after}");
}

/// The archive as text, the findings, and the exit status.
fn doctor(cluster: &Cluster, more: &[&str]) -> (String, serde_json::Value, Option<i32>) {
    let (config, bundle) = (cluster.dir.join("node-1.toml"), cluster.dir.join("bundle.tar"));
    let args = ["doctor", "--json", "--config", text(&config), "--bundle", text(&bundle)];
    let Output { status, stdout, stderr } = quorate(&[&args, more].concat());
    let found = serde_json::from_slice(&stdout);
    let found = found.unwrap_or_else(|why| panic!("{why}: {}", String::from_utf8_lossy(&stderr)));
    (String::from_utf8_lossy(&std::fs::read(&bundle).unwrap()).into_owned(), found, status.code())
}

#[test]
fn doctor_finds_problems_and_leaks_no_secrets() {
    let mut cluster = Cluster::start("doctor");
    let secret = std::fs::read_to_string(cluster.dir.join("peer.secret")).unwrap();
    let (archive, found, _) = doctor(&cluster, &[]);
    let about = |found: &serde_json::Value, about: &str| -> Vec<String> {
        let all = found["findings"].as_array().unwrap().iter().filter(|one| one["about"] == about);
        all.map(|one| format!("{}: {}", one["grade"].as_str().unwrap(), one["what"].as_str().unwrap()))
            .collect()
    };
    for what in ["node", "disk", "space", "clock", "io_uring", "open files", "ports", "secret", "cluster"] {
        assert!(!about(&found, what).is_empty(), "nothing about {what}: {found:#}");
    }
    assert!(about(&found, "ports")[0].starts_with("good: the node listens at"), "{found:#}");
    // Another user cannot see which process has locked the data directory. The node's own ports were once reported as taken then.
    let (_, found, _) = doctor(&cluster, &["--data", text(&cluster.dir.join("elsewhere"))]);
    assert!(about(&found, "node")[0].starts_with("good: node 1 runs here, as process"), "{found:#}");
    assert!(about(&found, "ports")[0].starts_with("good: the node listens at"), "{found:#}");
    for part in ["quorate_commit_index", "\"commit\":", "admin door at", "members = ["] {
        assert!(archive.contains(part), "no {part:?} in the archive");
    }
    assert!(!archive.contains(secret.trim()));

    // A log with secrets in it, and certificates.
    let papers = Authority::new(&cluster.dir, "ours").issue("n1", "/CN=n1", "DNS:node-1.quorate", 5);
    let key = std::fs::read_to_string(&papers.key).unwrap();
    let log = cluster.dir.join("worst.log");
    std::fs::write(&log, format!("a line\nauth with password=hunter2, secret {secret}\n{key}the end\n"))
        .unwrap();
    let ca = papers.cert.with_file_name("ca.pem");
    let (cert, key_file) = (text(&papers.cert), text(&papers.key));
    let flags = ["--logs", text(&log), "--tls-cert", cert, "--tls-key", key_file, "--tls-ca", text(&ca)];
    let (archive, found, _) = doctor(&cluster, &flags);
    assert!(
        archive.contains("a line\nauth with password=") && archive.contains("\nthe end"),
        "no log is there"
    );
    let key = key.lines().nth(1).unwrap();
    for what in ["hunter2", secret.trim(), key, "PRIVATE KEY"] {
        assert!(!archive.contains(what), "{what} is in the archive");
    }
    assert!(about(&found, "certificates").iter().any(|one| one.starts_with("warning")), "{found:#}");

    cluster.doing("taking a port of a node that is down");
    let native = cluster.node(1).native;
    cluster.kill(&[1]);
    let _other = within(PATIENCE, || TcpListener::bind(&native).ok()).expect("the port is free");
    let (_, found, status) = doctor(&cluster, &[]);
    let taken = format!("taken by process {}", std::process::id());
    assert!(
        about(&found, "ports").iter().any(|one| one.starts_with("bad") && one.contains(&taken)),
        "{found:#}"
    );
    assert_eq!(status, Some(1));
}

/// A node reads the rights at the admin door again when its configuration changes, unless the new one is invalid.
#[test]
fn a_running_node_reloads_its_configuration() {
    let scratch = tempfile::tempdir_in(concat!(env!("CARGO_MANIFEST_DIR"), "/target")).unwrap();
    let (file, data) = (scratch.path().join("node.toml"), scratch.path().join("data"));
    let admin = free_port();
    let write_at = |admin: SocketAddr, more: &str| {
        let own = format!(
            "data = {data:?}\nadmin = \"{admin}\"\nnative = \"{}\"\nzk = \"off\"\ncores = 1\n",
            free_port()
        );
        std::fs::write(&file, format!("{own}{more}\n")).unwrap();
    };
    let write = |more: &str| write_at(admin, &format!("may-see = [\"anybody\"]\n{more}"));
    write("");
    let _server = Server::start(&["--config", text(&file)]);
    let plan =
        |code: &str| ask(admin, "DELETE", "/plan").starts_with(&format!("HTTP/1.1 {code} ")).then_some(());
    let refused = || plan("403");
    within(PATIENCE, refused).expect("operations are refused");
    // On loopback no rights are needed, if none are given. But this file is for another address.
    write_at(free_port(), "");
    let told = || get(admin, "/status").contains("changes the address").then_some(());
    within(PATIENCE, told).expect("the status says why nothing changes");
    refused().expect("operations are still refused");
    write("may-operate = [\"anybody\"]");
    let allowed = || plan("200").or_else(|| plan("409"));
    within(PATIENCE, allowed).expect("the new file is in force");
    write("may-operate = [\"anybody\"]\nmay-fly = true");
    let told = || get(admin, "/status").contains("unknown field `may-fly`").then_some(());
    within(PATIENCE, told).expect("the status says why the newest is not");
    allowed().expect("the one before stays in force");
}
