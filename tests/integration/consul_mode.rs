//! Tests of `quorate consul agent` as a drop-in replacement for Consul.

use std::os::unix::net::UnixStream;

use serde_json::json;
use testkit::{Process, Signal, http, quorate, temp_dir, wait_for, wait_until};

/// Checks that a reload adds and removes services according to the agent's configuration files, and
/// that an invalid file changes nothing.
#[test]
fn a_reload_reads_the_configuration_directory_again() {
    let dir = tempfile::tempdir().unwrap();
    let data = temp_dir();
    let socket = dir.path().join("socket");
    let config_path = |name: &str| dir.path().join(format!("{name}.json"));
    let define_service = |name: &str, port: u16| {
        let config =
            json!({ "service": { "name": name, "id": format!("{name} 1"), "port": port } });
        std::fs::write(config_path(name), config.to_string()).unwrap();
    };
    let agent_config = json!({
        "server": true,
        "data_dir": data.join("agent"),
        "addresses": { "http": format!("unix://{}", socket.display()) },
        "ports": { "dns": -1, "https": 8501 },
        "acl": { "enabled": true, "default_policy": "deny", "tokens": { "master": "secret" } },
    });
    std::fs::write(config_path("agent"), agent_config.to_string()).unwrap();
    define_service("web", 80);
    let node = Process::spawn_logged(
        quorate(&["consul", "agent", "-config-dir"]).arg(dir.path()),
        &data.join("log"),
    );
    let request = |call: &str| http::request_on(UnixStream::connect(&socket).ok()?, call, "", b"");
    let await_services = |filter: &str, expected: &str| {
        let call = format!("GET /v1/catalog/services?token=secret&filter={filter}");
        wait_for(expected, || request(&call).filter(|response| response.text().contains(expected)));
    };
    await_services("", r#"{"consul":[],"web":[]}"#);

    define_service("db", 5432);
    assert_eq!(request("PUT /v1/agent/reload").unwrap().status, 403);
    assert_eq!(request("PUT /v1/agent/reload?token=secret").unwrap().status, 200);
    await_services("", r#"{"consul":[],"db":[],"web":[]}"#);
    await_services("ServicePort==80", r#"{"web":[]}"#);

    std::fs::write(config_path("web"), "{").unwrap();
    node.signal(Signal::HUP);
    wait_until("the node rejects the file", || {
        std::fs::read_to_string(data.join("log"))
            .unwrap()
            .contains("keeps using the previous files")
    });
    await_services("", r#"{"consul":[],"db":[],"web":[]}"#);
    std::fs::remove_file(config_path("web")).unwrap();
    node.signal(Signal::HUP);
    await_services("", r#"{"consul":[],"db":[]}"#);
}
