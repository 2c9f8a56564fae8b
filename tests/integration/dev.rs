//! Tests of `quorate dev` with real processes and ports.

#[allow(dead_code, reason = "each binary of tests uses its part")]
mod support;

use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use support::cluster::{QUORATE, free_offset, get, is_node, signal};
use support::poll_until;

struct DevProcess(Child);

impl Drop for DevProcess {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn temp_dir() -> tempfile::TempDir {
    tempfile::tempdir_in(concat!(env!("CARGO_MANIFEST_DIR"), "/target")).unwrap()
}

fn start(dir: &Path, extra_args: &[&str]) -> DevProcess {
    let mut command = Command::new(QUORATE);
    command.args(["dev", "--data"]).arg(dir).args(extra_args).stdout(Stdio::null());
    DevProcess(command.spawn().unwrap())
}

fn restart(dir: &Path, id: &str) -> Output {
    Command::new(QUORATE).args(["dev", "restart", id, "--data"]).arg(dir).output().unwrap()
}

fn wait_for<T>(description: &str, poll: impl FnMut() -> Option<T>) -> T {
    poll_until(Duration::from_secs(120), poll).unwrap_or_else(|| panic!("timed out waiting for: {description}"))
}

fn read_nodes(dir: &Path) -> Option<Vec<serde_json::Value>> {
    let text = std::fs::read_to_string(dir.join("cluster.json")).ok()?;
    let value: serde_json::Value = serde_json::from_str(&text).expect("written by rename: never half");
    Some(value["nodes"].as_array().unwrap().clone())
}

fn pids(nodes: &[serde_json::Value]) -> Vec<i32> {
    nodes.iter().map(|node| node["pid"].as_i64().unwrap() as i32).collect()
}

fn is_ready(node: &serde_json::Value) -> bool {
    get(admin(node), "/readyz").starts_with("HTTP/1.1 200 ")
}

fn admin(node: &serde_json::Value) -> std::net::SocketAddr {
    node["admin"].as_str().unwrap().parse().unwrap()
}

/// Goal: three nodes start as a cluster, one is killed and restarted, all stop together, and the cluster resumes from its data.
#[test]
fn a_local_cluster_starts_stops_and_resumes() {
    let (tmp, offset) = (temp_dir(), free_offset());
    let dir = &tmp.path().join("dev");
    let mut dev = start(dir, &["--nodes", "3", "--port-offset", &offset.to_string()]);
    let nodes = wait_for("three ready nodes", || read_nodes(dir));
    assert_eq!(nodes.len(), 3);
    let third_address = |base: u16| serde_json::Value::from(format!("127.0.0.1:{}", base + offset + 2));
    assert_eq!((&nodes[2]["native"], &nodes[2]["admin"]), (&third_address(7411), &third_address(7470)));
    assert_eq!(nodes[2]["etcd"], third_address(2379));
    assert_eq!((&nodes[2]["consul"], &nodes[2]["consul_dns"]), (&third_address(8500), &third_address(8600)));
    nodes.iter().for_each(|node| wait_for("readiness", || is_ready(node).then_some(())));
    let second = Command::new(QUORATE).args(["dev", "--data"]).arg(dir).output().unwrap();
    assert!(!second.status.success() && String::from_utf8_lossy(&second.stderr).contains("another `quorate dev`"));

    let before = pids(&nodes);
    let rejected = restart(dir, "2");
    assert!(!rejected.status.success(), "a node that runs was started again");
    signal(before[1], libc::SIGKILL);
    let restarted = wait_for("a new process", || restart(dir, "2").status.success().then(|| read_nodes(dir)).flatten());
    assert!(pids(&restarted)[1] != before[1] && pids(&restarted)[0] == before[0]);
    wait_for("its return", || is_ready(&restarted[1]).then_some(()));

    signal(dev.0.id() as i32, libc::SIGTERM);
    assert!(wait_for("its end", || dev.0.try_wait().unwrap()).success());
    assert!(!pids(&restarted).iter().any(|pid| is_node(*pid, dir)) && read_nodes(dir).is_none());

    // Restart the same cluster without specifying its size or ports. Its nodes must not outlive a killed `dev`.
    let mut dev = start(dir, &[]);
    let nodes = wait_for("three ready nodes again", || read_nodes(dir));
    assert_eq!(nodes[2]["native"], third_address(7411));
    let epoch = wait_for("a status", || {
        let response = get(admin(&nodes[0]), "/status");
        serde_json::from_str::<serde_json::Value>(response.split_once("\r\n\r\n")?.1).ok()?["epoch"].as_u64()
    });
    assert!(epoch > 1, "the first boot's epoch was forgotten");
    dev.0.kill().unwrap();
    wait_for("the nodes' end", || (!pids(&nodes).iter().any(|pid| is_node(*pid, dir))).then_some(()));
}

#[test]
fn one_node_needs_no_peers() {
    let tmp = temp_dir();
    let dir = &tmp.path().join("dev");
    let _dev = start(dir, &["--port-offset", &free_offset().to_string()]);
    let nodes = wait_for("a ready node", || read_nodes(dir));
    assert_eq!(nodes.len(), 1);
    assert!(nodes[0].get("peer").is_none());
}

/// `--disk` is the space for all nodes together, so the error message must suggest the total.
#[test]
fn the_advice_for_a_small_disk_works() {
    let (tmp, offset) = (temp_dir(), free_offset().to_string());
    let dir = &tmp.path().join("dev");
    let flags = |disk| ["--nodes", "3", "--port-offset", offset.as_str(), "--disk", disk];
    let rejected = Command::new(QUORATE).args(["dev", "--data"]).arg(dir).args(flags("8M")).output().unwrap();
    let output = String::from_utf8_lossy(&rejected.stderr);
    let advice = output.split_whitespace().skip_while(|word| *word != "--disk").nth(1).expect("a size");
    let mut dev = start(dir, &flags(advice));
    wait_for("a ready cluster", || {
        assert!(dev.0.try_wait().unwrap().is_none(), "the advice does not work: {output}");
        read_nodes(dir)
    });
}

/// Another node that already uses the ports reports ready. `quorate dev` must not mistake it for its own node.
#[test]
fn a_foreign_node_on_the_same_ports_is_detected() {
    let (tmp, offset) = (temp_dir(), free_offset().to_string());
    let (first, second) = (tmp.path().join("first"), tmp.path().join("second"));
    let _dev = start(&first, &["--port-offset", &offset]);
    wait_for("a ready node", || read_nodes(&first));
    let mut command = Command::new(QUORATE);
    command.args(["dev", "--port-offset", &offset, "--data"]).arg(&second);
    let mut second_dev = DevProcess(command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap());
    let status = wait_for("an end, or a cluster.json", || {
        assert!(read_nodes(&second).is_none(), "it is called ready, and does not run");
        second_dev.0.try_wait().unwrap()
    });
    let mut output = String::new();
    std::io::Read::read_to_string(&mut second_dev.0.stderr.take().unwrap(), &mut output).unwrap();
    assert!(!status.success() && output.contains("is taken"), "{output}");
}
