//! Looks into the past, and restores one prefix, with each protocol.

use std::process::Command;

use quorate_base::prefix_range_end;
use quorate_client::{Client, Delete, Grant, Op, Put};
use quorate_codecs::etcd::{DeleteRangeRequest, rpc};
use quorate_codecs::protobuf::Message;
use quorate_zookeeper::realm::acl::OPEN;
use quorate_zookeeper::realm::ops::op;
use testkit::etcd::{EtcdClient, encode_pair};
use testkit::freezing_proxy::FreezingProxy;
use testkit::zk::{self, ZkClient};
use testkit::{Process, assert_contains, http, put_op, run, run_failing, run_ok, wait_until};

use super::{Archive, Setup};

fn delete_prefix(client: &mut Client, prefix: &str) {
    let (key, end) = (prefix.into(), prefix_range_end(prefix.as_bytes()));
    client.delete_range(Delete { key, end, ..Delete::default() }).unwrap();
}

fn value_of(client: &mut Client, key: &str) -> Option<String> {
    client.get(key.as_bytes()).unwrap().map(|kv| String::from_utf8(kv.value).unwrap())
}

/// The lines of `changes` without their times and batches.
fn changes(setup: &Setup, keys: &str, since: u64) -> Vec<String> {
    setup.archive.await_state(&setup.server);
    let output = setup.archive.run(&format!("changes {keys} --since {since}"));
    output.lines().map(|line| line.splitn(3, '\t').last().unwrap().replace('\t', " ")).collect()
}

/// The commands of the page, without the block that sets its variables.
fn script_of_guide() -> String {
    let blocks = include_str!("../../../docs/deleted-keys.md").split("```sh\n").skip(2);
    blocks.map(|block| block.split("```").next().unwrap()).collect()
}

#[test]
fn the_guide_brings_back_a_deleted_prefix_and_names_who_deleted_it() {
    let Setup { archive, server, .. } = &Setup::start(Archive::in_folder().encrypted());
    let mut client = server.client();
    let (lease, _) = client.grant(Grant { lease: 0x1f, ttl_s: 600 }).unwrap();
    client.put_with(Put { key: "/prod/leader".into(), lease, ..Put::default() }).unwrap();
    for key in ["/prod/db/host", "/prod/db/port", "/prod/flags", "/other"] {
        client.put(key.as_bytes(), b"old").unwrap();
    }

    let mut etcd = EtcdClient::connect(server.address("etcd"), None).unwrap();
    etcd.call(rpc::USER_ADD.path, &encode_pair(b"root", b"secret")).unwrap();
    etcd.call(rpc::ROLE_ADD.path, &encode_pair(b"root", b"")).unwrap();
    etcd.call(rpc::USER_GRANT_ROLE.path, &encode_pair(b"root", b"root")).unwrap();
    etcd.call(rpc::AUTH_ENABLE.path, &[]).unwrap();
    etcd.log_in("root", "secret").unwrap();

    let deletion = DeleteRangeRequest { key: "/".into(), range_end: "0".into(), prev_kv: false };
    etcd.call(rpc::DELETE_RANGE.path, &deletion.encode_to_vec()).unwrap();
    etcd.put(b"/prod/flags", b"new").unwrap();
    archive.await_state(server);

    let program_dir = testkit::program().parent().unwrap().display().to_string();
    let mut shell = Command::new("bash");
    shell.args(["-euc", &script_of_guide()]).current_dir(archive.dir.path()).envs([
        ("PATH", format!("{program_dir}:{}", std::env::var("PATH").unwrap())),
        ("ARCHIVE", "archive --key-file key".into()),
        ("KEYS", "/prod/ --protocol etcd".into()),
        ("SERVER", format!("--server {}", server.address("etcd"))),
    ]);
    assert_contains(&run_failing(&mut shell), &["user name is empty"]);

    let output = run_ok(shell.env("QUORATE_USER", "root:secret"));
    assert_contains(
        &output,
        &[
            "delete\t/prod/db/host\tuser root\n",
            "/prod/leader\t\tbelongs to lease 1f\n",
            "skip\t/prod/leader\tit belonged to lease 1f\n",
            "plan: create 2, overwrite 0, keep 1, skip 1; 0 are as they were\n2 of 2 keys written\n",
        ],
    );
    let values =
        ["/prod/db/port", "/prod/flags", "/other"].map(|key| etcd.get(key.as_bytes()).unwrap());
    assert_eq!(values, [&b"old"[..], b"new", b""]);
}

#[test]
fn a_restore_shows_its_plan_and_continues_after_an_interruption() {
    const KEY_COUNT: usize = 3000;
    let setup @ Setup { archive, server, .. } = &Setup::start(Archive::in_folder());
    let mut client = server.client();
    let puts = Vec::<Op>::from_iter(
        (0..KEY_COUNT).map(|n| put_op(format!("p/{n}"), format!("value-{n}."))),
    );
    puts.chunks(100).for_each(|puts| _ = client.batch(puts).unwrap());
    let before = archive.await_state(server);

    // So many keys become a range tombstone, which has no events.
    delete_prefix(&mut client, "p/");
    client.put(b"p/7", b"newer").unwrap();
    let lines = changes(setup, "p/ --protocol native", before);
    assert_eq!(lines.iter().filter(|line| line.starts_with("delete p/")).count(), KEY_COUNT);
    assert!(lines.len() == KEY_COUNT + 1 && lines[KEY_COUNT] == "create p/7 a client of node 1");

    let restore = |address, flags| {
        archive.command(&format!(
            "restore-prefix p/ --protocol native --at {before} --server {address} {flags}"
        ))
    };
    let address = server.address("native");
    let plan = run(&mut restore(address, ""));
    assert_contains(
        &plan.stdout,
        &["plan: create 2999, overwrite 0, keep 1,", "nothing was written"],
    );
    assert_eq!((plan.status.code(), value_of(&mut client, "p/0")), (Some(3), None));

    let proxy = FreezingProxy::start(address);
    proxy.freeze_before(b"value-1500.");
    let interrupted =
        Process::spawn_logged(&mut restore(proxy.address, "--yes"), &archive.dir.join("log"));
    wait_until("the write is held back", || proxy.is_frozen());
    drop(interrupted);
    assert_eq!(value_of(&mut client, "p/1500"), None);

    wait_until("all keys are back", || run(&mut restore(address, "--yes")).status.success());
    assert_contains(&run_ok(&mut restore(address, "")), &["keep 1, skip 0; 2999 are as they were"]);
    assert_eq!(value_of(&mut client, "p/7").unwrap(), "newer");

    run_ok(&mut restore(address, "--yes --overwrite"));
    assert_eq!(value_of(&mut client, "p/7").unwrap(), "value-7.");
}

#[test]
fn a_key_that_changes_after_the_plan_is_not_overwritten() {
    let Setup { archive, server, .. } = &Setup::start(Archive::in_folder());
    let mut client = server.client();
    let mut zk = ZkClient::connect(server.address("zk")).unwrap();
    let consul = |call: &str, body: &str| {
        http::request(server.address("consul"), None, call, "", body.as_bytes()).unwrap().text()
    };

    zk.create("/k", "");
    let mut write_all = |value: &str| {
        client.put(b"/k", value.as_bytes()).unwrap();
        zk.call(op::SET_DATA, &zk::set_record("/k", value)).unwrap();
        consul("PUT /v1/kv/k", value);
    };
    write_all("archived");
    let before = archive.await_state(server);

    for (protocol, listener) in
        [("native", "native"), ("etcd", "etcd"), ("zookeeper", "zk"), ("consul", "consul")]
    {
        write_all("planned");
        let proxy = FreezingProxy::start(server.address(listener));
        proxy.freeze_before(b"archived");

        let flags = format!("--protocol {protocol} --server {} --at {before}", proxy.address);
        let mut command = archive.command(&format!("restore-prefix /k {flags} --yes --overwrite"));
        let output = std::thread::scope(|threads| {
            let restore = threads.spawn(|| run(&mut command));
            wait_until("the write is held back", || proxy.is_frozen());
            write_all("newest");
            proxy.thaw();
            restore.join().unwrap()
        });
        assert_contains(&output.stdout, &["it has changed since the plan", "0 of 1 keys written"]);
        assert_eq!(output.status.code(), Some(3));
    }
}

#[test]
fn znodes_come_back_with_their_acls_and_ancestors() {
    let setup @ Setup { archive, server, .. } = &Setup::start(Archive::in_folder());
    let mut zk = ZkClient::connect(server.address("zk")).unwrap();
    zk.log_in("ann", "secret");
    let mut call = |opcode, record: &[u8]| zk.call(opcode, record).unwrap();

    let private = zk::acl("auth", "");
    let znodes = [
        ("/app", op::CREATE, OPEN, 0),
        ("/app/db", op::CREATE, &private, 0),
        ("/app/db/queue", op::CREATE_CONTAINER, OPEN, 4),
        ("/app/db/queue/item", op::CREATE, OPEN, 0),
        ("/app/db/owner", op::CREATE, OPEN, 1),
        ("/app/db-other", op::CREATE, OPEN, 0),
    ];
    for (path, opcode, acl, flags) in znodes {
        let mut record = zk::create_record(path, path, acl);
        *record.last_mut().unwrap() = flags;
        assert_eq!(call(opcode, &record).0, 0);
    }
    let since = archive.await_state(server);
    let any_version = (-1i32).to_be_bytes();
    call(op::SET_ACL, &zk::record("/app/db/queue/item", &[&private[..], &any_version].concat()));

    let show = |point| archive.run(&format!("show /app/db --protocol zookeeper --at {point}"));
    let before = archive.await_state(server);
    let old_znodes = show(before);
    assert_contains(
        &old_znodes,
        &["/app/db\t/app/db\tACL digest:ann:cdrwa\n", "belongs to session 0x"],
    );

    for (path, ..) in znodes.iter().rev() {
        assert_eq!(call(op::DELETE, &zk::record(path, &any_version)).0, 0);
    }
    let lines = changes(setup, "/app/db/ --protocol zookeeper", since);
    assert!(
        lines.len() == 5 && lines[0].starts_with("update /app/db/queue/item session 0x"),
        "{lines:?}"
    );
    assert!(
        lines[4].starts_with("delete /app/db ") && lines[4].ends_with(", ip 127.0.0.1, digest ann")
    );

    let line = format!(
        "restore-prefix /app/db --protocol zookeeper --at {before} --server {} --yes",
        server.address("zk")
    );
    let anonymous = run(&mut archive.command(&line));
    assert_contains(
        &anonymous.stdout,
        &["create\t/app\n", "skip\t/app/db/owner", "an ACL forbids it", "2 of 4"],
    );
    assert_contains(&archive.run(&format!("{line} --user ann:secret")), &["2 of 2 keys written"]);

    let persistent = old_znodes.lines().filter(|line| !line.contains("/owner"));
    assert!(show(archive.await_state(server)).lines().eq(persistent));
    assert_eq!(zk.get("/app/db-other", false), Some(Err(-101)));
    assert_contains(
        &server.admin("GET /data/znode?at=/app/db/queue").unwrap().text(),
        &["container"],
    );
}

#[test]
fn consul_keys_come_back_with_their_flags() {
    let setup @ Setup { archive, server, .. } = &Setup::start(Archive::in_folder());
    let consul = |call: &str, body: &[u8]| {
        http::request(server.address("consul"), None, call, "", body).unwrap()
    };

    let session =
        testkit::wait_for("a session", || consul("PUT /v1/session/create", b"").ok()).json();
    consul(&format!("PUT /v1/kv/app/lock?acquire={}", session["ID"].as_str().unwrap()), b"");
    consul("PUT /v1/kv/app/a%20b%3F?flags=18446744073709551615", b"\xff\n");
    consul("PUT /v1/kv/app/large", &[b'x'; 512 << 10]);
    consul("PUT /v1/kv/app/folder/", b"");
    let before = archive.await_state(server);

    consul("DELETE /v1/kv/?recurse", b"");
    assert_eq!(
        changes(setup, "app/l --protocol consul", before),
        ["delete app/large a client of node 1", "delete app/lock a client of node 1"]
    );

    let address = server.address("consul");
    let output = archive.run(&format!(
        "restore-prefix app/ --protocol consul --at {before} --server {address} --yes"
    ));
    assert_contains(&output, &["skip\tapp/lock\tit belonged to session ", "3 of 3 keys written"]);

    let show = |point| archive.run(&format!("show app/ --protocol consul --json --at {point}"));
    let new_keys = show(archive.await_state(server));
    assert!(new_keys.lines().eq(show(before).lines().filter(|line| !line.contains("app/lock"))));
    assert_contains(&new_keys, &["flags 18446744073709551615", r#""value_base64":"/wo=""#]);
}

/// The batch does not exist, so these errors must come before the replay.
#[test]
fn a_wrong_port_is_reported_before_the_replay() {
    let Setup { archive, server, .. } = &Setup::start(Archive::in_folder());

    for (protocol, listener) in [("etcd", "zk"), ("zookeeper", "etcd"), ("consul", "admin")] {
        let address = server.address(listener).to_string();
        let flags = format!("--protocol {protocol} --server {address} --at 999999");
        assert_contains(&archive.error(&format!("restore-prefix /k {flags}")), &[&address]);
    }
}

/// A conditional write is a little longer than the plain write of the same key.
#[test]
fn a_key_that_the_server_refuses_does_not_stop_the_others() {
    let Setup { archive, server, .. } = &Setup::start(Archive::in_folder());
    let mut etcd = EtcdClient::connect(server.address("etcd"), None).unwrap();
    let value = vec![b'x'; 3 << 19];
    let long_key = format!("p/{}", "a".repeat(1000));

    etcd.put(long_key.as_bytes(), &value[1100..]).unwrap();
    etcd.put(b"p/large", &value[1100..]).unwrap();
    let before = archive.await_state(server);
    delete_prefix(&mut server.client(), "p/");

    let flags = format!("--protocol etcd --server {} --at {before}", server.address("etcd"));
    let output = run(&mut archive.command(&format!("restore-prefix p/ {flags} --yes")));
    assert_contains(&output.stdout, &["aaa\tetcdserver: request is too large", "1 of 2 keys"]);
    assert_eq!(etcd.get(b"p/large").unwrap(), value[1100..]);
}
