//! Restores a whole cluster.

use quorate_client::{Error, Grant, Range, Status};
use quorate_zookeeper::realm::ops::op;
use testkit::zk::{self, ZkClient};
use testkit::{Node, Server, assert_contains, http, path_str, quorate, run_failing, run_ok};

use super::{Archive, Setup, new_server};

/// Writes with each protocol. Returns the revisions and the ids that the clients get.
fn take_tokens(node: &Node, name: &str) -> [u64; 5] {
    let mut client = node.client();
    let revision = client.put(name.as_bytes(), b"value").unwrap();
    let (lease, _) = client.grant(Grant { lease: 0, ttl_s: 600 }).unwrap();

    let mut zk = ZkClient::connect(node.address("zk")).unwrap();
    let mut record =
        zk::create_record(&format!("/{name}"), "", quorate_zookeeper::realm::acl::OPEN);
    *record.last_mut().unwrap() = 1; // The znode is ephemeral, so its stat has the session's id.
    let (_, body) = zk.call(op::CREATE2, &record).unwrap();
    let stat = &body[body.len() - 68..];
    let [zxid, session] =
        [0, 44].map(|at| u64::from_be_bytes(stat[at..at + 8].try_into().unwrap()));

    let consul = |call: &str| http::request(node.address("consul"), None, call, "", b"").unwrap();
    consul(&format!("PUT /v1/kv/{name}"));
    let index = consul(&format!("GET /v1/kv/{name}")).json()[0]["ModifyIndex"].as_u64().unwrap();

    [revision, zxid, index, session & ((1 << 56) - 1), lease]
}

#[test]
fn a_restored_cluster_repeats_no_revision_and_no_id() {
    let Setup { archive, server, archiver } = Setup::start(Archive::in_folder().encrypted());
    let [kept_revision, ..] = take_tokens(&server, "kept");
    let batch = archive.await_state(&server);
    let lost_tokens = take_tokens(&server, "lost");
    archive.await_state(&server);

    let mut members = Server::cluster(&archive.dir, 3);
    for member in &mut members {
        member.listen("zk").listen("consul").set("disk", "200M");
        let error = run_failing(&mut member.command(&archive.args("restore --at latest")));
        assert_contains(&error, &["all members need the same state; pass --at"]);

        archive.restore(member, &format!("--at {batch}"));
        let error = run_failing(&mut member.command(&archive.args("restore --at 999999")));
        assert_contains(&error, &["already"]);
        member.spawn();
    }
    members.iter_mut().for_each(Server::await_ready);

    let mut client = members[1].client();
    assert_eq!(client.get(b"kept").unwrap().unwrap().modified, kept_revision);
    assert_eq!(client.get(b"lost"), Ok(None));
    let old_read = Range { key: b"kept".into(), revision: kept_revision, ..Range::default() };
    assert_eq!(client.range(old_read).err(), Some(Error::Rejected(Status::Compacted)));

    let new_tokens = take_tokens(&members[1], "new");
    let [new_counters @ .., new_lease] = new_tokens;
    assert!(new_counters.iter().zip(lost_tokens).all(|(new, lost)| *new > lost + 1_000_000_000));
    assert_ne!(new_lease, lost_tokens[4]);

    let nodes = Vec::from_iter(members.iter().map(Server::node));
    testkit::digests::assert_equal_states(&nodes, "the restore");

    archiver.stop();
    let error = archive.error(&format!("follow --admin {}", members[0].admin_address()));
    assert_contains(&error, &["belongs to cluster", "name a new archive"]);
}

#[test]
fn a_saved_state_equals_the_snapshot_of_a_node() {
    let Setup { archive, server, .. } = &Setup::start(Archive::in_folder());
    take_tokens(server, "key");

    let [from_node, from_archive] =
        ["node", "archive"].map(|name| archive.dir.join(format!("{name}.snapshot")));
    std::fs::write(&from_node, server.admin("GET /snapshot").unwrap().body).unwrap();
    let expected = testkit::digests::trailer(&from_node).unwrap();
    archive.await_state(server);

    let file = path_str(&from_archive);
    archive.run(&format!("save --at {} --bump-revision 0 --to {file}", expected.index));
    assert_eq!(testkit::digests::trailer(&from_archive).unwrap().data_hash, expected.data_hash);

    std::fs::remove_file(file).unwrap();
    archive.run(&format!("save --at latest --to {file}"));
    run_ok(&mut quorate(&["snapshot", "verify", file]));

    let mut restored = new_server(&archive.dir.join("restored"));
    run_ok(&mut restored.command(&["snapshot", "restore", file]));
    restored.start();
    assert!(restored.client().put(b"key", b"").unwrap() > 1_000_000_000_000);
}
