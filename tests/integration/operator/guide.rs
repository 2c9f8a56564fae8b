//! Tests that the settings of `docs/operations.md` work, and that the commands give its advice
//! after the loss of a disk.

use serde_json::Value;
use testkit::certificates::Authority;
use testkit::http;

use super::*;

const GUIDE: &str = include_str!("../../../docs/operations.md");

/// Starts a node with TLS and with the guide's permissions. Returns the node and its certificate
/// authority.
fn start_with_permissions_of_guide(dir: &Path) -> (Server, Authority) {
    let settings = Vec::from_iter(GUIDE.lines().filter(|line| line.starts_with("admin-")));
    let config = dir.join("quorate.toml");
    std::fs::write(&config, settings.join("\n").replace("$HOSTNAME", "node-1")).unwrap();

    let authority = Authority::new(dir, "pki");
    let credentials =
        authority.issue("node-1", "/O=example/CN=node-1", &["node-1.quorate", "127.0.0.1"], 25);
    let mut server = Server::new(&dir.join("data"));
    server.set("config", config.display()).set_tls(&credentials, &authority.ca).spawn();

    let tls = authority.client_config(None);
    wait_for("a ready node", || {
        http::request(server.address("admin"), Some(&tls), "GET /readyz", "", b"")?.ok()
    });
    (server, authority)
}

#[test]
fn the_operator_can_list_connections_and_lost_keys() {
    let dir = temp_dir();
    let (server, authority) = start_with_permissions_of_guide(&dir);
    let operator = authority.issue("operator", "/O=example/CN=operator", &["operator"], 25);
    let tls = authority.client_config(Some(&operator));

    for call in ["GET /connections", "GET /top/keys", "GET /lost"] {
        let response =
            wait_for(call, || http::request(server.address("admin"), Some(&tls), call, "", b""));
        assert_ne!(response.status, 403, "{}", response.text());
    }
}

/// The findings of `quorate doctor` on the cluster, one per line. Those on the host depend on the
/// machine.
fn cluster_findings(server: &Server) -> String {
    let report = testkit::run(&mut server.command(&["doctor"])).stdout;
    Vec::from_iter(report.lines().filter(|line| line.contains(" cluster: "))).join("\n")
}

#[test]
fn doctor_does_not_warn_of_a_healthy_node() {
    let dir = temp_dir();
    let (mut server, authority) = start_with_permissions_of_guide(&dir);
    wait_until("doctor reports a healthy cluster", || cluster_findings(&server).starts_with("ok "));

    server.set_tls(&authority.issue_node("unlisted", 1), &authority.ca);
    let findings = wait_for("a denial", || {
        Some(cluster_findings(&server)).filter(|text| text.contains("view the"))
    });
    assert!(findings.starts_with("info "), "{findings}");
}

fn start_cluster(dir: &Path) -> Vec<Server> {
    let mut servers = Server::cluster(dir, 3);
    servers.iter_mut().for_each(Server::spawn);
    servers.iter_mut().for_each(Server::await_ready);
    servers
}

/// Waits until `quorate status` at `server` reports that the members ignore node 3, and returns the
/// finding.
fn await_finding_on_node_3(server: &Server) -> Value {
    wait_for_ok("a finding on node 3", || {
        let output = quorate(&["status", "--json", "--admin", &server.admin_address()]);
        let status: Value = serde_json::from_str(&output.stdout).unwrap_or_default();
        let mut findings = status["findings"].as_array().into_iter().flatten();
        let finding =
            findings.find(|finding| finding["message"].to_string().contains("ignore node 3"));
        finding.cloned().ok_or(status["findings"].clone())
    })
}

#[test]
fn the_advice_after_a_lost_disk_restores_the_member() {
    let dir = temp_dir();
    let mut servers = start_cluster(&dir);
    servers[2].kill();
    std::fs::remove_dir_all(&servers[2].data).unwrap();
    let error = testkit::run_failing(&mut servers[2].command(&["serve"]));

    // This formats the directory without `--join`.
    servers[2].spawn();
    for server in [&servers[0], &servers[2]] {
        let finding = await_finding_on_node_3(server).to_string();
        assert_contains(&finding, &["quorate member remove 3", "quorate format --join"]);
    }
    assert_contains(&await_finding_on_node_3(&servers[0]).to_string(), &["one more voter fails"]);
    assert_contains(&error, &["lost its disk", "quorate format --join"]);

    let admins = format!("{},{}", servers[0].admin_address(), servers[1].admin_address());
    retry_until_output(&["member", "remove", "3", "--admin", &admins], "");
    servers[2].kill();
    std::fs::remove_dir_all(&servers[2].data).unwrap();
    let output = testkit::run_ok(&mut servers[2].command(&["format", "--join"]));
    assert_contains(&output, &["quorate member add 3"]);
    servers[2].spawn();
    retry_until_output(
        &["member", "add", "3", &servers[2].address("peer").to_string(), "--admin", &admins],
        "",
    );
    retry_until_output(&["member", "promote", "3", "--admin", &admins], "");
    retry_until_output(&["status", "--admin", &admins], "all is well");
}

#[test]
fn status_reports_an_old_copy_of_a_data_directory() {
    let dir = temp_dir();
    let mut servers = start_cluster(&dir);
    let copy = dir.join("copy");
    servers[2].kill();
    testkit::run_ok(std::process::Command::new("cp").arg("-a").arg(&servers[2].data).arg(&copy));

    // The members compare the boot counts.
    for _ in 0..2 {
        servers[2].start();
        servers[2].kill();
    }
    std::fs::remove_dir_all(&servers[2].data).unwrap();
    std::fs::rename(&copy, &servers[2].data).unwrap();
    servers[2].spawn();

    assert_contains(
        &await_finding_on_node_3(&servers[0]).to_string(),
        &["old copy", "quorate format --join"],
    );
}
