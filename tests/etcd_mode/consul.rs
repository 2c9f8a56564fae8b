//! `quorate consul agent` in Consul's place.

use super::flags::ask_socket;
use super::*;

/// Goal: a reload adds and removes the services of the agent files. A faulty file changes nothing.
#[test]
fn a_reload_reads_the_configuration_directory_again() {
    let (dir, data) = (tempfile::tempdir().unwrap(), scratch());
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
    let node =
        Node(Command::new(QUORATE).args(["consul", "agent", "-config-dir"]).arg(dir.path()).spawn().unwrap());
    let lists = |filter: &str, wanted: &str| {
        let path = format!("/v1/catalog/services?token=secret&filter={filter}");
        until(wanted, || ask_socket(&socket, "GET", &path).filter(|said| said.contains(wanted)));
    };
    lists("", r#"{"consul":[],"web":[]}"#);

    define("db", 5432);
    assert!(ask_socket(&socket, "PUT", "/v1/agent/reload").unwrap().starts_with("HTTP/1.1 403"));
    assert!(ask_socket(&socket, "PUT", "/v1/agent/reload?token=secret").unwrap().starts_with("HTTP/1.1 200"));
    lists("", r#"{"consul":[],"db":[],"web":[]}"#);
    lists("ServicePort==80", r#"{"web":[]}"#);

    let hang_up = || support::cluster::signal(node.0.id() as i32, libc::SIGHUP);
    std::fs::write(file("web"), "{").unwrap();
    hang_up();
    std::thread::sleep(Duration::from_millis(500));
    lists("", r#"{"consul":[],"db":[],"web":[]}"#);
    std::fs::remove_file(file("web")).unwrap();
    hang_up();
    lists("", r#"{"consul":[],"db":[]}"#);
}
