//! Kills the leader of three nodes while a client is working. The client writes through each member in turn, and reads each write
//! back through the next member. There is one test per protocol.

use testkit::connection::{Protocol, Target};
use testkit::counters::Clients;
use testkit::zk::ZkClient;
use testkit::{Cluster, wait_for, wait_until};

fn check_leader_kill(protocol: Protocol, listener: &str) {
    let mut cluster = Cluster::start();
    if protocol == Protocol::Zk {
        wait_for("the parent znode", || ZkClient::connect(cluster.node(1).address("zk"))?.create("/good", ""));
    }
    let addresses = cluster.nodes().iter().map(|node| node.address(listener)).collect();
    let clients = Clients::start(vec![Target { protocol, addresses, tls: None, login: None }]);
    let await_writes = |count: u64| {
        let writes_before = clients.confirmed_writes();
        wait_until("writes are read back", || {
            clients.check().unwrap();
            clients.confirmed_writes() >= writes_before + count
        });
    };
    await_writes(6);

    cluster.set_step("writing without the old leader");
    let leader = cluster.leader();
    cluster.kill(&[leader]);
    await_writes(2); // The first write may have been in flight during the kill.

    cluster.set_step("writing after the old leader has returned");
    cluster.restart_and_wait(&[leader]);
    await_writes(6);
    clients.stop().unwrap();
    cluster.assert_equal_states();
}

#[test]
fn native_writes_survive_a_leader_kill() {
    check_leader_kill(Protocol::Native, "native");
}

#[test]
fn zookeeper_writes_survive_a_leader_kill() {
    check_leader_kill(Protocol::Zk, "zk");
}

#[test]
fn etcd_writes_survive_a_leader_kill() {
    check_leader_kill(Protocol::Etcd, "etcd");
}

#[test]
fn consul_writes_survive_a_leader_kill() {
    check_leader_kill(Protocol::Consul, "consul");
}
