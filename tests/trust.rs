//! Which nodes members trust at their peer ports: removed nodes still have the cluster's secret.

#[allow(dead_code, reason = "each binary of tests uses its part")]
mod support;

use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use quorate_base::{Membership, NodeId};
use quorate_drive::{Whom, ask};
use quorate_pipeline::peer::{DirKey, Question, Roll, Secrets};
use serde_json::Value;
use support::cluster::{self, Cluster};
use support::keeper::Keeper;
use support::within;

const PATIENCE: Duration = Duration::from_secs(60);

fn members_of(cluster: &Cluster, id: u64) -> Vec<Value> {
    let status = cluster.node(id).status().unwrap_or_default();
    status["members"].as_array().cloned().unwrap_or_default()
}

/// Waits until the configuration records the keys of `count` members.
fn await_keys(cluster: &Cluster, count: usize) {
    let is_keyed = |id| {
        let members = members_of(cluster, id);
        members.len() == count && members.iter().all(|member| member["key"].is_string())
    };
    within(PATIENCE, || [1, 2].into_iter().all(is_keyed).then_some(())).expect("keys are recorded");
}

fn peer_address(cluster: &Cluster, id: u64) -> std::net::SocketAddr {
    let members = members_of(cluster, 1);
    let member = members.iter().find(|member| member["id"] == id).expect("a member");
    member["address"].as_str().unwrap().parse().unwrap()
}

fn dir_key(data: &Path) -> DirKey {
    DirKey::from_seed(&std::fs::read(data.join("key")).unwrap().try_into().unwrap())
}

fn secrets(cluster: &Cluster) -> Secrets {
    Secrets::new(&std::fs::read(cluster.dir.join("peer.secret")).unwrap(), false).unwrap()
}

#[test]
fn a_removed_member_cannot_remove_others() {
    let mut cluster = Cluster::start("trust");
    await_keys(&cluster, 3);
    cluster.transfer_to(1);
    within(PATIENCE, || (cluster.leader() == 1).then_some(())).expect("node 1 leads");
    let (at, secrets) = (peer_address(&cluster, 1), secrets(&cluster));
    let say = |data: &Path, page: &str| -> Value {
        let key = dir_key(data);
        let whom = Whom {
            at,
            host: "127.0.0.1",
            tls: None,
            secrets: Some(&secrets),
            node: NodeId(1),
            key: Some(&key),
        };
        let said = ask(&whom, &Question::Page(page.into()), PATIENCE).unwrap();
        serde_json::from_slice(&said).unwrap()
    };
    cluster.doing("removing node 3");
    let former = cluster.data_of(3);
    assert_eq!(say(&former, "node")["status"]["node"], 1, "it is a member still");
    let removed = cluster::ask(cluster.node(1).admin, "DELETE", "/member/3");
    assert!(removed.starts_with("HTTP/1.1 200 "), "{removed}");

    cluster.doing("asking as node 3");
    for page in ["order DELETE /member/2", "node"] {
        let refused = say(&former, page);
        assert!(refused["error"].as_str().is_some_and(|why| why.contains("only members")), "{refused}");
    }
    assert_eq!(members_of(&cluster, 1).len(), 2);
    let log = cluster.log_of(1);
    assert!(log.contains("result=refused why=\"the configuration does not record its key\""), "{log}");

    cluster.doing("asking as node 2");
    let done = say(&cluster.data_of(2), "order POST /snapshot");
    assert_eq!(done["code"], 200, "{done}");
    let log = cluster.log_of(1);
    assert!(log.contains("who=\"node 2\"") && log.contains("what=\"POST /snapshot\" result=done"), "{log}");
}

/// As described in `docs/security.md`. In a `quorate dev` cluster all nodes share one file, and each reads it again at its own
/// time.
#[test]
fn the_secret_is_replaced_and_no_client_notices() {
    let mut cluster = Cluster::start("secret");
    await_keys(&cluster, 3);
    let file = cluster.dir.join("peer.secret");
    let old = std::fs::read_to_string(&file).unwrap().trim().to_owned();
    let new = "f".repeat(64);
    let has = |secret: &str| {
        let secrets = Secrets::new(secret.as_bytes(), false).unwrap();
        let at = peer_address(&cluster, 2);
        let whom =
            Whom { at, host: "127.0.0.1", tls: None, secrets: Some(&secrets), node: NodeId(2), key: None };
        let answer = ask(&whom, &Question::Members, PATIENCE).ok()?;
        Roll::decode(&answer).ok().map(|(_, members): (_, Membership)| members.members().len())
    };
    assert_eq!((has(&old), has(&new)), (Some(3), None));

    let (is_over, writes) = (AtomicBool::new(false), AtomicU64::new(0));
    let doors: Vec<_> = (1..=3).map(|id| keeper_door(&cluster, id)).collect();
    std::thread::scope(|scope| {
        for (id, door) in doors.iter().enumerate() {
            let (is_over, writes) = (&is_over, &writes);
            scope.spawn(move || {
                let mut keeper = Keeper::connect(*door).expect("it serves");
                for nth in 0.. {
                    if is_over.load(Ordering::Relaxed) {
                        break;
                    }
                    let made = keeper.create(&format!("/of-{id}-{nth}"), "");
                    assert_eq!(made, Some(0), "a client of node {} lost its connection", id + 1);
                    writes.fetch_add(1, Ordering::Relaxed);
                    std::thread::sleep(Duration::from_millis(2));
                }
            });
        }
        let steps = [format!("{old}\n{new}\n"), format!("{new}\n{old}\n"), format!("{new}\n")];
        for (nth, text) in steps.iter().enumerate() {
            std::fs::write(&file, text).unwrap();
            let read = |id| cluster.log_of(id).matches("secret(s) between members").count() > nth;
            let all = within(PATIENCE, || (1..=3).all(read).then_some(()));
            if all.is_none() {
                is_over.store(true, Ordering::Relaxed);
                panic!("step {nth} is not read: {}", cluster.log_of(1));
            }
        }
        let before = writes.load(Ordering::Relaxed);
        within(PATIENCE, || (writes.load(Ordering::Relaxed) > before + 100).then_some(()));
        is_over.store(true, Ordering::Relaxed);
        assert!(writes.load(Ordering::Relaxed) > before + 100, "nothing is written any more");
    });
    assert_eq!((has(&old), has(&new)), (None, Some(3)));

    // New links need the new secret.
    cluster.doing("starting node 3 again");
    cluster.kill(&[3]);
    cluster.restart(3);
    cluster.await_ready(&[3]);
}

/// The address of its ZooKeeper door, from the configuration that `quorate dev` wrote.
fn keeper_door(cluster: &Cluster, id: u64) -> std::net::SocketAddr {
    let text = std::fs::read_to_string(cluster.dir.join(format!("node-{id}.toml"))).unwrap();
    let line = text.lines().find_map(|line| line.strip_prefix("zk = ")).expect("a ZooKeeper door");
    line.trim_matches('"').parse().unwrap()
}
