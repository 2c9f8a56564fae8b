//! Tests of `quorate dev` with real processes and ports.

use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Stdio};

use testkit::cluster::read_nodes;
use testkit::{
    Node, Output, Process, Signal, assert_contains, free_offset, path_str, quorate, run,
    run_failing, signal, temp_dir, wait_for, wait_until,
};

fn dev_command(dir: &Path, args: &[&str]) -> Command {
    quorate(&[&["dev", "--data", path_str(dir)], args].concat())
}

fn start_dev(dir: &Path, args: &[&str]) -> Process {
    Process::spawn(dev_command(dir, args).stdout(Stdio::null()))
}

fn restart_node(dir: &Path, id: &str) -> Output {
    run(&mut quorate(&["dev", "restart", id, "--data", path_str(dir)]))
}

/// Starts three nodes, kills and restarts one of them, stops them all, and checks that the cluster
/// resumes from its data.
#[test]
fn a_local_cluster_starts_stops_and_resumes() {
    let tmp = temp_dir();
    let offset = free_offset();
    let dir = &tmp.join("dev");
    let mut process = start_dev(dir, &["--nodes", "3", "--port-offset", &offset.to_string()]);
    let nodes = wait_for("three ready nodes", || read_nodes(dir));
    assert_eq!(nodes.len(), 3);
    let third_address = |base: u16| SocketAddr::from(([127, 0, 0, 1], base + offset + 2));
    for (listener, base) in
        [("native", 7411), ("admin", 7470), ("etcd", 2379), ("consul", 8500), ("consul_dns", 8600)]
    {
        assert_eq!(nodes[2].address(listener), third_address(base));
    }
    wait_until("all nodes are ready", || nodes.iter().all(Node::is_ready));
    assert_contains(&run_failing(&mut dev_command(dir, &[])), &["another `quorate dev`"]);

    assert!(!restart_node(dir, "2").status.success(), "a running node was started again");
    signal(nodes[1].pid, Signal::KILL);
    let restarted_nodes = wait_for("a new process", || {
        restart_node(dir, "2").status.success().then(|| read_nodes(dir)).flatten()
    });
    assert!(restarted_nodes[1].pid != nodes[1].pid && restarted_nodes[0].pid == nodes[0].pid);
    wait_until("the restarted node is ready", || restarted_nodes[1].is_ready());

    process.signal(Signal::TERM);
    assert!(process.await_exit().success());
    assert!(!restarted_nodes.iter().any(Node::is_running) && read_nodes(dir).is_none());

    // Restart the same cluster without specifying its size or ports. Then kill `quorate dev`, which
    // must end its nodes too.
    let process = start_dev(dir, &[]);
    let nodes = wait_for("three ready nodes again", || read_nodes(dir));
    assert_eq!(nodes[2].address("native"), third_address(7411));
    assert!(
        wait_for("a status", || nodes[0].status()["epoch"].as_u64()) > 1,
        "the first boot's epoch was forgotten"
    );
    drop(process);
    wait_until("the nodes exit", || !nodes.iter().any(Node::is_running));
}

#[test]
fn one_node_needs_no_peers() {
    let tmp = temp_dir();
    let dir = &tmp.join("dev");
    let _dev = start_dev(dir, &["--port-offset", &free_offset().to_string()]);
    let nodes = wait_for("a ready node", || read_nodes(dir));
    assert_eq!(nodes.len(), 1);
    assert!(!nodes[0].addresses.contains_key("peer"));
}

/// If `--disk` is too small, the size that the error message suggests must work. The flag gives the
/// space for all nodes together, so the suggestion must be the total.
#[test]
fn the_advice_for_a_small_disk_works() {
    let tmp = temp_dir();
    let offset = free_offset().to_string();
    let dir = &tmp.join("dev");
    let flags = |disk| ["--nodes", "3", "--port-offset", offset.as_str(), "--disk", disk];
    let output = run_failing(&mut dev_command(dir, &flags("8M")));
    let advised_size =
        output.split_whitespace().skip_while(|word| *word != "--disk").nth(1).expect("a size");
    let mut process = start_dev(dir, &flags(advised_size));
    wait_for("a ready cluster", || {
        assert!(process.exit_status().is_none(), "the advice does not work: {output}");
        read_nodes(dir)
    });
}

/// Another node already uses the ports and reports that it is ready. `quorate dev` must not mistake
/// that node for its own.
#[test]
fn a_foreign_node_on_the_same_ports_is_detected() {
    let tmp = temp_dir();
    let offset = free_offset().to_string();
    let first_dir = tmp.join("first");
    let second_dir = tmp.join("second");
    let _dev = start_dev(&first_dir, &["--port-offset", &offset]);
    wait_for("a ready node", || read_nodes(&first_dir));
    assert_contains(
        &run_failing(&mut dev_command(&second_dir, &["--port-offset", &offset])),
        &["is in use"],
    );
    assert!(read_nodes(&second_dir).is_none());
}
