//! Tests of authentication on the peer port. Knowing the peer secret must not be enough, because a
//! removed node still knows it.

use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use quorate_base::{Membership, NodeId};
use quorate_pipeline::peer::{DirKey, MemberList, PeerQuery, Secrets};
use quorate_server::{QueryTarget, query_peer};
use serde_json::Value;
use testkit::zk::ZkClient;
use testkit::{Cluster, Node, TIMEOUT, poll_until, wait_for, wait_for_ok, wait_until};

fn members_of(cluster: &Cluster, id: u64) -> Vec<Value> {
    cluster.node(id).status()["members"].as_array().cloned().unwrap_or_default()
}

/// Waits until the cluster has `count` members, and nodes 1 and 2 have recorded the public key of
/// each.
fn await_keys(cluster: &Cluster, count: usize) {
    let has_keys = |id| {
        let members = members_of(cluster, id);
        members.len() == count && members.iter().all(|member| member["key"].is_string())
    };
    wait_until("the keys are recorded", || [1, 2].into_iter().all(has_keys));
}

fn dir_key(data: &Path) -> DirKey {
    DirKey::from_seed(&std::fs::read(data.join("key")).unwrap().try_into().unwrap())
}

/// Sends a query to a node's peer port. The caller authenticates with the peer secret `secret`, and
/// signs with `key` if given.
fn query(node: &Node, secret: &[u8], key: Option<&DirKey>, query: &PeerQuery) -> Option<Vec<u8>> {
    let secrets = Secrets::new(secret, false).unwrap();
    let address = node.address("peer");
    let node = NodeId(node.id as u8);
    let target =
        QueryTarget { address, host: "127.0.0.1", tls: None, secrets: Some(&secrets), node, key };
    query_peer(&target, query, TIMEOUT).ok()
}

#[test]
fn a_removed_member_cannot_remove_others() {
    let mut cluster = Cluster::start();
    await_keys(&cluster, 3);
    cluster.make_leader(1);
    let leader = cluster.node(1);
    let secret = std::fs::read(cluster.dir.join("peer.secret")).unwrap();
    let query_as = |data: &Path, page: &str| -> Value {
        let response = query(&leader, &secret, Some(&dir_key(data)), &PeerQuery::Page(page.into()));
        serde_json::from_slice(&response.expect("the node responds")).unwrap()
    };
    cluster.set_step("removing node 3");
    // A new leader must commit before it changes the members.
    wait_for_ok("a write", || leader.client().put(b"key", b""));
    let removed_dir = cluster.node(3).data;
    assert_eq!(query_as(&removed_dir, "node")["status"]["node"], 1, "it is a member still");
    let response = cluster.node(1).admin("DELETE /member/3").unwrap();
    assert_eq!(response.status, 200, "{}", response.text());

    cluster.set_step("asking as node 3");
    for page in ["order DELETE /member/2", "node"] {
        let rejection = query_as(&removed_dir, page);
        assert!(
            rejection["error"].as_str().is_some_and(|error| error.contains("only to members")),
            "{rejection}"
        );
    }
    assert_eq!(members_of(&cluster, 1).len(), 2);
    let log = cluster.node(1).log();
    assert!(
        log.contains("result=denied reason=\"the configuration does not record its key\""),
        "{log}"
    );

    cluster.set_step("asking as node 2");
    let response = query_as(&cluster.node(2).data, "order POST /snapshot");
    assert_eq!(response["code"], 200, "{response}");
    let log = cluster.node(1).log();
    assert!(
        log.contains("user=\"node 2\"") && log.contains("action=\"POST /snapshot\" result=done"),
        "{log}"
    );
}

/// Rotates the peer secret as described in `docs/security.md`, and checks that no client loses its
/// connection. All nodes of a `quorate dev` cluster share one secret file, and each reloads it
/// independently.
#[test]
fn the_secret_is_replaced_and_no_client_notices() {
    let mut cluster = Cluster::start();
    await_keys(&cluster, 3);
    let file = cluster.dir.join("peer.secret");
    let old_secret = std::fs::read_to_string(&file).unwrap().trim().to_owned();
    let new_secret = "f".repeat(64);
    let query_with = |secret: &str| {
        let response = query(&cluster.node(2), secret.as_bytes(), None, &PeerQuery::Members)?;
        MemberList::decode(&response)
            .ok()
            .map(|(_, members): (_, Membership)| members.members().len())
    };
    assert_eq!((query_with(&old_secret), query_with(&new_secret)), (Some(3), None));

    let is_stopping = AtomicBool::new(false);
    let write_count = AtomicU64::new(0);
    let zk_addresses: Vec<_> = (1..=3).map(|id| cluster.node(id).address("zk")).collect();
    std::thread::scope(|scope| {
        for (id, address) in zk_addresses.iter().enumerate() {
            let is_stopping = &is_stopping;
            let write_count = &write_count;
            scope.spawn(move || {
                let mut zk_client = wait_for("a session", || ZkClient::connect(*address));
                for index in (0..).take_while(|_| !is_stopping.load(Ordering::Relaxed)) {
                    let result = zk_client.create(&format!("/of-{id}-{index}"), "");
                    assert_eq!(result, Some(0), "a client of node {} lost its connection", id + 1);
                    write_count.fetch_add(1, Ordering::Relaxed);
                    std::thread::sleep(Duration::from_millis(2));
                }
            });
        }
        let secret_files = [
            format!("{old_secret}\n{new_secret}\n"),
            format!("{new_secret}\n{old_secret}\n"),
            format!("{new_secret}\n"),
        ];
        for (index, text) in secret_files.iter().enumerate() {
            std::fs::write(&file, text).unwrap();
            let has_reloaded =
                |id| cluster.node(id).log().matches("peer secret(s)").count() > index;
            let reload_result = poll_until(TIMEOUT, || (1..=3).all(has_reloaded).then_some(()));
            if reload_result.is_none() {
                is_stopping.store(true, Ordering::Relaxed);
                panic!("step {index} is not read: {}", cluster.node(1).log());
            }
        }
        let writes_before = write_count.load(Ordering::Relaxed);
        poll_until(TIMEOUT, || {
            (write_count.load(Ordering::Relaxed) > writes_before + 100).then_some(())
        });
        is_stopping.store(true, Ordering::Relaxed);
        assert!(
            write_count.load(Ordering::Relaxed) > writes_before + 100,
            "nothing is written any more"
        );
    });
    assert_eq!((query_with(&old_secret), query_with(&new_secret)), (None, Some(3)));

    // Restart a node, to check that it can open new peer links with the new secret.
    cluster.set_step("starting node 3 again");
    cluster.kill(&[3]);
    cluster.restart_and_wait(&[3]);
}
