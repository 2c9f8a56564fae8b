//! Tests of `top`, `doctor` and configuration reloads. `top` must fail over when the node that it
//! queries dies. The archive that `doctor` writes must contain no secret.

use std::io::{BufRead, BufReader};
use std::sync::mpsc;

use testkit::certificates::Authority;
use testkit::http;

use super::*;

#[test]
fn top_fails_over_to_another_member() {
    let mut cluster = Cluster::start();
    let queried_id = cluster.follower();
    let admin = cluster.node(queried_id).admin_address();
    let output = retry_until_output(&["top", "--once", "--admin", &admin], "leader");
    assert!(
        output.contains(&format!("as seen by node {queried_id}."))
            && output.contains("peer address"),
        "{output}"
    );

    let mut command = testkit::quorate(&["top", "--json", "--admin", &admin]);
    let mut top = Process::spawn(command.stdout(Stdio::piped()).stderr(Stdio::null()));
    let lines = BufReader::new(top.0.stdout.take().unwrap()).lines();
    let (tx, rx) = mpsc::channel();
    std::thread::spawn(move || lines.map_while(Result::ok).try_for_each(|line| tx.send(line)));
    let next_report = || -> serde_json::Value {
        serde_json::from_str(&rx.recv_timeout(TIMEOUT).expect("another report")).unwrap()
    };
    assert_eq!(next_report()["queried_node"], queried_id);
    cluster.set_step(format!("killing node {queried_id}, which is asked"));
    cluster.kill(&[queried_id]);
    let report_after_kill = wait_for("a report from another node", || {
        Some(next_report()).filter(|report| report["queried_node"] != queried_id)
    });
    let expected_finding = format!("Node {queried_id} is unreachable");
    assert!(
        report_after_kill["findings"].to_string().contains(&expected_finding),
        "{report_after_kill}"
    );
}

/// Runs `quorate doctor`. Returns the archive as text, the findings, and the exit status.
fn doctor(cluster: &Cluster, extra_args: &[&str]) -> (String, serde_json::Value, Option<i32>) {
    let config = cluster.config_file(1);
    let bundle = cluster.dir.join("bundle.tar");
    let args = ["doctor", "--json", "--config", path_str(&config), "--bundle", path_str(&bundle)];
    let output = quorate(&[&args, extra_args].concat());
    let archive = String::from_utf8_lossy(&std::fs::read(&bundle).unwrap()).into_owned();
    (archive, parse_json(&output), output.status.code())
}

#[test]
fn doctor_finds_problems_and_leaks_no_secrets() {
    let mut cluster = Cluster::start();
    let secret = std::fs::read_to_string(cluster.dir.join("peer.secret")).unwrap();
    let (archive, report, _) = doctor(&cluster, &[]);
    let findings = |report: &serde_json::Value, topic: &str| -> Vec<String> {
        let findings = report["findings"]
            .as_array()
            .unwrap()
            .iter()
            .filter(|finding| finding["topic"] == topic);
        findings
            .map(|finding| {
                ["severity", "message"].map(|key| finding[key].as_str().unwrap()).join(": ")
            })
            .collect()
    };
    for item in
        ["node", "disk", "space", "clock", "io_uring", "open files", "ports", "secret", "cluster"]
    {
        assert!(!findings(&report, item).is_empty(), "nothing about {item}: {report:#}");
    }
    assert!(findings(&report, "ports")[0].starts_with("ok: the node listens at"), "{report:#}");
    // Regression test: a different user cannot see which process has locked the data directory, and
    // `doctor` used to report the node's own ports as taken in that case. A wrong `--data` has the
    // same effect.
    let (_, report, _) = doctor(&cluster, &["--data", path_str(&cluster.dir.join("elsewhere"))]);
    assert!(
        findings(&report, "node")[0].starts_with("ok: node 1 runs here, as process"),
        "{report:#}"
    );
    assert!(findings(&report, "ports")[0].starts_with("ok: the node listens at"), "{report:#}");
    assert_contains(
        &archive,
        &["quorate_commit_index", "\"commit\":", "admin port at", "members = ["],
    );
    assert!(!archive.contains(secret.trim()));

    // Add certificates and a log that contains secrets.
    let credentials =
        Authority::new(cluster.dir.path(), "ours").issue("n1", "/CN=n1", &["node-1.quorate"], 5);
    let key = std::fs::read_to_string(&credentials.key).unwrap();
    let log = cluster.dir.join("worst.log");
    std::fs::write(
        &log,
        format!("a line\nauth with password=hunter2, secret {secret}\n{key}the end\n"),
    )
    .unwrap();
    let ca = credentials.cert.with_file_name("ca.pem");
    let cert = path_str(&credentials.cert);
    let key_file = path_str(&credentials.key);
    let flags = [
        "--logs",
        path_str(&log),
        "--tls-cert",
        cert,
        "--tls-key",
        key_file,
        "--tls-ca",
        path_str(&ca),
    ];
    let (archive, report, _) = doctor(&cluster, &flags);
    assert!(
        archive.contains("a line\nauth with password=") && archive.contains("\nthe end"),
        "no log is there"
    );
    let key = key.lines().nth(1).unwrap();
    for item in ["hunter2", secret.trim(), key, "PRIVATE KEY"] {
        assert!(!archive.contains(item), "{item} is in the archive");
    }
    assert!(
        findings(&report, "certificates").iter().any(|finding| finding.starts_with("warning")),
        "{report:#}"
    );

    cluster.set_step("taking a port of a node that is down");
    let native_addr = cluster.node(1).address("native");
    cluster.kill(&[1]);
    let _port_holder = wait_for("a free port", || TcpListener::bind(native_addr).ok());
    let (_, report, status) = doctor(&cluster, &[]);
    let owner_text = format!("in use by process {}", std::process::id());
    let names_owner =
        |finding: &String| finding.starts_with("critical") && finding.contains(&owner_text);
    assert!(findings(&report, "ports").iter().any(names_owner), "{report:#}");
    assert_eq!(status, Some(1));
}

/// A node reloads the admin permissions when its configuration file changes, unless the new file is
/// invalid.
#[test]
fn a_running_node_reloads_its_configuration() {
    let tmp = temp_dir();
    let file = tmp.join("node.toml");
    let data = tmp.join("data");
    let admin = free_port();
    let write_config_with_admin = |admin: std::net::SocketAddr, extra_config: &str| {
        let base_config = format!(
            "data = {data:?}\nadmin = \"{admin}\"\nnative = \"{}\"\nzk = \"off\"\ncores = 1\n",
            free_port()
        );
        std::fs::write(&file, format!("{base_config}{extra_config}\n")).unwrap();
    };
    let write_config = |extra_config: &str| {
        write_config_with_admin(admin, &format!("admin-viewers = [\"anybody\"]\n{extra_config}"))
    };
    write_config("");
    run_ok(&["format", "--config", path_str(&file)]);
    let _server = Process::spawn_logged(
        testkit::quorate(&["serve", "--config"]).arg(&file),
        &tmp.join("log"),
    );
    let delete_plan =
        |code: u16| http::admin(admin, "DELETE /plan").filter(|response| response.status == code);
    let status_contains = |text: &str| {
        http::admin(admin, "GET /status").is_some_and(|status| status.text().contains(text))
    };
    let denied_response = || delete_plan(403);
    wait_for("a denied operation", denied_response);
    // Applying this file would remove the settings for admin permissions. But it also changes the
    // admin address, which a reload cannot do, so the node must reject the whole file.
    write_config_with_admin(free_port(), "");
    wait_until("the status reports the invalid file", || status_contains("changes the address"));
    denied_response().expect("operations are still refused");
    write_config("admin-operators = [\"anybody\"]");
    let allowed_response = || delete_plan(200).or_else(|| delete_plan(409));
    wait_for("an allowed operation", allowed_response);
    write_config("admin-operators = [\"anybody\"]\nmay-fly = true");
    wait_until("the status reports the invalid file", || {
        status_contains("unknown field `may-fly`")
    });
    allowed_response().expect("the previous file still applies");
}
