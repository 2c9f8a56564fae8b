//! Tests of `quorate consul agent` as a drop-in replacement for Consul.

use super::flags::request_via_socket;
use super::*;

/// Goal: a reload adds and removes the services that the agent's configuration files define. An invalid file changes nothing.
#[test]
fn a_reload_reads_the_configuration_directory_again() {
    let (dir, data) = (tempfile::tempdir().unwrap(), temp_dir());
    let (socket, file) = (dir.path().join("socket"), |name: &str| dir.path().join(format!("{name}.json")));
    let define = |name: &str, port: u16| {
        std::fs::write(
            file(name),
            json!({ "service": { "name": name, "id": format!("{name} 1"), "port": port } }).to_string(),
        )
        .unwrap();
    };
    let agent = json!({
        "server": true,
        "data_dir": data.path(),
        "addresses": { "http": format!("unix://{}", socket.display()) },
        "ports": { "dns": -1, "https": 8501 },
        "acl": { "enabled": true, "default_policy": "deny", "tokens": { "master": "secret" } },
    });
    std::fs::write(file("agent"), agent.to_string()).unwrap();
    define("web", 80);
    let node = Node(Command::new(QUORATE).args(["consul", "agent", "-config-dir"]).arg(dir.path()).spawn().unwrap());
    let await_services = |filter: &str, expected: &str| {
        let path = format!("/v1/catalog/services?token=secret&filter={filter}");
        wait_for(expected, || request_via_socket(&socket, "GET", &path).filter(|response| response.contains(expected)));
    };
    await_services("", r#"{"consul":[],"web":[]}"#);

    define("db", 5432);
    assert!(request_via_socket(&socket, "PUT", "/v1/agent/reload").unwrap().starts_with("HTTP/1.1 403"));
    assert!(request_via_socket(&socket, "PUT", "/v1/agent/reload?token=secret").unwrap().starts_with("HTTP/1.1 200"));
    await_services("", r#"{"consul":[],"db":[],"web":[]}"#);
    await_services("ServicePort==80", r#"{"web":[]}"#);

    let send_sighup = || support::cluster::signal(node.0.id() as i32, libc::SIGHUP);
    std::fs::write(file("web"), "{").unwrap();
    send_sighup();
    std::thread::sleep(Duration::from_millis(500));
    await_services("", r#"{"consul":[],"db":[],"web":[]}"#);
    std::fs::remove_file(file("web")).unwrap();
    send_sighup();
    await_services("", r#"{"consul":[],"db":[]}"#);
}
