//! `quorate dev` as a user starts it: real processes, real ports.

#[allow(dead_code, reason = "each binary of tests uses its part")]
mod support;

use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use support::cluster::{QUORATE, free_offset, get, is_node, signal};
use support::within;

struct Dev(Child);

impl Drop for Dev {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn scratch() -> tempfile::TempDir {
    tempfile::tempdir_in(concat!(env!("CARGO_MANIFEST_DIR"), "/target")).unwrap()
}

fn start(dir: &Path, more: &[&str]) -> Dev {
    let mut command = Command::new(QUORATE);
    command.args(["dev", "--data"]).arg(dir).args(more).stdout(Stdio::null());
    Dev(command.spawn().unwrap())
}

fn restart(dir: &Path, id: &str) -> Output {
    Command::new(QUORATE).args(["dev", "restart", id, "--data"]).arg(dir).output().unwrap()
}

fn until<T>(what: &str, look: impl FnMut() -> Option<T>) -> T {
    within(Duration::from_secs(120), look).unwrap_or_else(|| panic!("timed out waiting for: {what}"))
}

fn cluster(dir: &Path) -> Option<Vec<serde_json::Value>> {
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

/// Goal: three nodes start as a cluster, one is killed and returns, all stop together, and the cluster continues.
#[test]
fn a_local_cluster_starts_stops_and_resumes() {
    let (scratch, offset) = (scratch(), free_offset());
    let dir = &scratch.path().join("dev");
    let mut dev = start(dir, &["--nodes", "3", "--port-offset", &offset.to_string()]);
    let nodes = until("three ready nodes", || cluster(dir));
    assert_eq!(nodes.len(), 3);
    let third = |base: u16| serde_json::Value::from(format!("127.0.0.1:{}", base + offset + 2));
    assert_eq!((&nodes[2]["native"], &nodes[2]["admin"]), (&third(7411), &third(7470)));
    assert_eq!(nodes[2]["etcd"], third(2379));
    assert_eq!((&nodes[2]["consul"], &nodes[2]["consul_dns"]), (&third(8500), &third(8600)));
    nodes.iter().for_each(|node| until("readiness", || is_ready(node).then_some(())));
    let second = Command::new(QUORATE).args(["dev", "--data"]).arg(dir).output().unwrap();
    assert!(
        !second.status.success() && String::from_utf8_lossy(&second.stderr).contains("another `quorate dev`")
    );

    let before = pids(&nodes);
    let refused = restart(dir, "2");
    assert!(!refused.status.success(), "a node that runs was started again");
    signal(before[1], libc::SIGKILL);
    let again = until("a new process", || restart(dir, "2").status.success().then(|| cluster(dir)).flatten());
    assert!(pids(&again)[1] != before[1] && pids(&again)[0] == before[0]);
    until("its return", || is_ready(&again[1]).then_some(()));

    signal(dev.0.id() as i32, libc::SIGTERM);
    assert!(until("its end", || dev.0.try_wait().unwrap()).success());
    assert!(!pids(&again).iter().any(|pid| is_node(*pid, dir)) && cluster(dir).is_none());

    // Start the same cluster again, without naming its size or ports. Its nodes must not outlive a killed `dev`.
    let mut dev = start(dir, &[]);
    let nodes = until("three ready nodes again", || cluster(dir));
    assert_eq!(nodes[2]["native"], third(7411));
    let epoch = until("a status", || {
        let answer = get(admin(&nodes[0]), "/status");
        serde_json::from_str::<serde_json::Value>(answer.split_once("\r\n\r\n")?.1).ok()?["epoch"].as_u64()
    });
    assert!(epoch > 1, "the first boot's epoch was forgotten");
    dev.0.kill().unwrap();
    until("the nodes' end", || (!pids(&nodes).iter().any(|pid| is_node(*pid, dir))).then_some(()));
}

#[test]
fn one_node_needs_no_peers() {
    let scratch = scratch();
    let dir = &scratch.path().join("dev");
    let _dev = start(dir, &["--port-offset", &free_offset().to_string()]);
    let nodes = until("a ready node", || cluster(dir));
    assert_eq!(nodes.len(), 1);
    assert!(nodes[0].get("peer").is_none());
}

/// `--disk` is the space for all nodes together, so the advice must name their sum.
#[test]
fn the_advice_for_a_small_disk_works() {
    let (scratch, offset) = (scratch(), free_offset().to_string());
    let dir = &scratch.path().join("dev");
    let flags = |disk| ["--nodes", "3", "--port-offset", offset.as_str(), "--disk", disk];
    let refused = Command::new(QUORATE).args(["dev", "--data"]).arg(dir).args(flags("8M")).output().unwrap();
    let said = String::from_utf8_lossy(&refused.stderr);
    let advice = said.split_whitespace().skip_while(|word| *word != "--disk").nth(1).expect("a size");
    let mut dev = start(dir, &flags(advice));
    until("a ready cluster", || {
        assert!(dev.0.try_wait().unwrap().is_none(), "the advice does not work: {said}");
        cluster(dir)
    });
}

/// A node that already has the ports answers as ready, but it is not the node that was started.
#[test]
fn a_foreign_node_on_the_same_ports_is_detected() {
    let (scratch, offset) = (scratch(), free_offset().to_string());
    let (first, second) = (scratch.path().join("first"), scratch.path().join("second"));
    let _dev = start(&first, &["--port-offset", &offset]);
    until("a ready node", || cluster(&first));
    let mut command = Command::new(QUORATE);
    command.args(["dev", "--port-offset", &offset, "--data"]).arg(&second);
    let mut late = Dev(command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap());
    let ended = until("an end, or a cluster.json", || {
        assert!(cluster(&second).is_none(), "it is called ready, and does not run");
        late.0.try_wait().unwrap()
    });
    let mut said = String::new();
    std::io::Read::read_to_string(&mut late.0.stderr.take().unwrap(), &mut said).unwrap();
    assert!(!ended.success() && said.contains("is taken"), "{said}");
}
